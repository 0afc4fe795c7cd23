//! Runs a range of seeds. No run may violate a rule, all runs together must reach every coverage goal, and a seed must
//! repeat its run exactly. The long form is `cargo xtask sim`.

use std::collections::BTreeMap;
use std::time::Duration;

use sim::Counter;

const SPAN: Duration = Duration::from_secs(30);

/// Some coverage goals are reached by one seed in thirty.
const SEEDS: u64 = 90;
/// Each change of the product changes the runs, so further seeds run while a goal is missing.
const SEEDS_MAX: u64 = 400;

#[test]
fn no_seed_violates_a_rule_and_all_coverage_goals_are_reached() {
    let mut totals: BTreeMap<Counter, u64> = BTreeMap::new();
    for seed in 1..=SEEDS_MAX {
        if seed > SEEDS && sim::missing(&totals).is_empty() {
            break;
        }
        let report = sim::run(seed, SPAN);
        let timeline = report.timeline.join("\n");
        assert_eq!(report.violation, None, "seed {seed}\n{timeline}");
        assert!(
            report.counts[&Counter::Responses] > 0,
            "seed {seed}: no client got a response\n{timeline}"
        );
        for (counter, count) in report.counts {
            *totals.entry(counter).or_default() += count;
        }
    }
    let missing = sim::missing(&totals);
    assert!(missing.is_empty(), "never reached: {missing:?}");
}

#[test]
fn a_seed_repeats_its_run() {
    for seed in [3, 8] {
        let first = sim::run(seed, SPAN);
        let second = sim::run(seed, SPAN);
        assert_eq!(first.digest, second.digest, "seed {seed}");
        assert_eq!(first.counts, second.counts, "seed {seed}");
        assert_ne!(first.digest, sim::run(seed + 1, SPAN).digest);
    }
}

/// Seeds above `SEEDS` that once found a defect in Mainstay. A change of what the simulation draws makes them arbitrary
/// seeds: the mutants in `xtask/src/mutants/sim.rs` are the lasting tests for such defects.
#[test]
fn seeds_that_once_failed_pass() {
    for (seed, defect) in [
        (
            213,
            "a process took a meta page for durable after the sync of its predecessor had failed",
        ),
        (
            256,
            "the data file was written before the WAL had the entries that replaced durable ones",
        ),
        (
            331,
            "the end of the WAL was not written again after a failed sync, because one write found no space",
        ),
        (
            484,
            "the WAL had entries that followed an older snapshot record than the received one",
        ),
        (
            832,
            "a new member was killed before it applied its own addition, and refused to start again",
        ),
        (
            2593,
            "a flipped bit set the element count of a leaf page to zero, and a read missed a key",
        ),
        (
            5598,
            "the end of the WAL was taken for durable after a failed sync if it was a snapshot record",
        ),
        (
            1_000_029,
            "the checker compared the bytes of the first entries of 3.6 and 3.7",
        ),
        (
            1_000_301,
            "the simulation left the wake-up of a watch stream until the next input of its member",
        ),
        (
            1_005_550,
            "two processes began their request IDs at the same distance from a lease ID",
        ),
        (
            1_012_507,
            "the checker found a missing row, and its own error did not name the data file",
        ),
        (
            1_013_439,
            "the simulation let a write fail on a disk that it counted as healthy",
        ),
        (
            1_015_517,
            "the final check compared the members while the newest revision was in flight",
        ),
    ] {
        let report = sim::run(seed, SPAN);
        let timeline = report.timeline.join("\n");
        assert_eq!(report.violation, None, "seed {seed}, once: {defect}\n{timeline}");
    }
}
