//! Disk failures that once harmed etcd's users, reproduced by simulated clusters: each test runs seeds until enough of them
//! contain the failure. docs/contributing/bug-history.md lists these defects.

use std::time::Duration;

use crate::Counter;

/// The maximum number of seeds that a test tries. This leaves a wide margin, because each kind of disk failure occurs
/// once in every ten to twenty seeds.
const SEEDS_MAX: u64 = 150;

/// Runs seeds until the disk failure counted by `failure` has occurred in `wanted` of them. Every seed must pass the
/// simulator's checks.
#[track_caller]
fn check(failure: Counter, wanted: u64) {
    let mut found = 0;
    for seed in 5001..5001 + SEEDS_MAX {
        let report = crate::run(seed, Duration::from_secs(20));
        let timeline = report.timeline.join("\n");
        assert_eq!(report.violation, None, "seed {seed}\n{timeline}");
        found += u64::from(report.counts.get(&failure).is_some_and(|count| *count > 0));
        if found == wanted {
            return;
        }
    }
    panic!("{}: in {found} of {SEEDS_MAX} seeds", failure.text());
}

/// The damaged member exits with an error that names the file. Once it is replaced, all members serve again.
#[test]
fn etcd_14102_a_damaged_disk_stops_one_member_which_is_replaced() {
    check(Counter::StartsRefusedForDamage, 2);
}

/// The cluster keeps every acknowledged write, and the operator replaces the member.
#[test]
fn bbolt_562_writes_lost_by_a_disk_that_ignores_syncs_stay_in_the_cluster() {
    check(Counter::CrashesWhileLying, 2);
}
