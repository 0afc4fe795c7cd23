//! Runs a range of seeds. No run may violate a rule, all runs together must reach every coverage goal, and running a
//! seed again must give exactly the same run. To run many more seeds, use `cargo xtask sim`.

use std::collections::BTreeMap;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use crate::{Counter, Report};

const SPAN: Duration = Duration::from_secs(30);

/// The number of seeds that every `cargo test` runs.
const SEEDS: u64 = 30;
/// The fewest seeds that the test of the coverage goals runs, even if it reaches the goals sooner.
const COVERAGE_SEEDS_MIN: u64 = 90;
/// The most seeds to run while a coverage goal is still unmet. The rarest goals take a hundred or so, and any code change
/// alters what each seed does, so we need a wide margin.
const SEEDS_MAX: u64 = 400;

/// Runs the seeds on all cores. The reports come in the order of the seeds, so a test fails at the same seed on every
/// machine. The threads run only a few seeds ahead, and stop when the iterator is dropped.
fn run_seeds(seeds: Vec<u64>) -> impl Iterator<Item = Report> {
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let spawn = |first| {
        let (sender, receiver) = mpsc::sync_channel(2);
        let mut share = seeds.clone().into_iter().skip(first).step_by(threads);
        thread::spawn(move || share.all(|seed| sender.send(crate::run(seed, SPAN)).is_ok()));
        receiver
    };
    let receivers: Vec<_> = (0..threads).map(spawn).collect();
    seeds.into_iter().enumerate().map(move |(position, seed)| {
        let report = receivers[position % threads].recv();
        report.unwrap_or_else(|_| panic!("seed {seed}: the run panicked, see the message above"))
    })
}

#[track_caller]
fn check(report: &Report) {
    let (seed, timeline) = (report.seed, report.timeline.join("\n"));
    assert_eq!(report.violation, None, "seed {seed}\n{timeline}");
    assert!(
        report.counts[&Counter::Responses] > 0,
        "seed {seed}: no client got a response\n{timeline}"
    );
}

#[test]
fn no_seed_violates_a_rule() {
    run_seeds((1..=SEEDS).collect()).for_each(|report| check(&report));
}

#[test]
#[ignore = "takes minutes: run `cargo xtask verify sim/coverage`"]
fn all_coverage_goals_are_reached() {
    let mut totals: BTreeMap<Counter, u64> = BTreeMap::new();
    for report in run_seeds((1..=SEEDS_MAX).collect()) {
        check(&report);
        for (counter, count) in report.counts {
            *totals.entry(counter).or_default() += count;
        }
        if report.seed >= COVERAGE_SEEDS_MIN && crate::missing(&totals).is_empty() {
            break;
        }
    }
    let missing = crate::missing(&totals);
    assert!(missing.is_empty(), "never reached: {missing:?}");
}

#[test]
fn a_seed_repeats_its_run() {
    let reports: Vec<Report> = run_seeds(vec![3, 3, 4, 8, 8, 9]).collect();
    for [first, second, other] in reports.as_chunks().0 {
        let seed = first.seed;
        assert_eq!(first.digest, second.digest, "seed {seed}");
        assert_eq!(first.counts, second.counts, "seed {seed}");
        assert_ne!(first.digest, other.digest, "seed {seed}");
    }
}
