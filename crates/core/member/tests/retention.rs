//! Tests the quota guard, automatic compaction alongside Kubernetes, and recovery from a full store, in virtual
//! time.

use std::time::Duration;

use disk::mem::MemDisk;
use member::{AutoCompaction, Config};
use types::Revision;

use crate::driver::Driver;
use crate::driver::requests::{compaction, put};
use crate::driver::trio::Trio;

/// A member with a quota of 2 MiB.
fn start(auto_compaction: AutoCompaction, quota_guard: bool) -> Driver {
    let config = Config {
        data_dir: "/data".into(),
        quota_backend_bytes: 2 << 20,
        auto_compaction,
        quota_guard,
        ..Config::default()
    };
    let mut driver = Driver::open(&MemDisk::new().shared(), &config, 1).unwrap();
    assert!(driver.until_ready());
    driver
}

/// Puts a key, and lets a minute pass. Returns whether the put succeeded.
fn minute(driver: &mut Driver, key: &'static str, value_bytes: usize) -> bool {
    let result = driver.call(put(key, vec![0; value_bytes]));
    for _ in 0..60 {
        driver.now = driver.now + Duration::from_secs(1);
        driver.settle();
    }
    result.unwrap().is_ok()
}

/// How many minutes of history the last compaction has kept, given that the test writes one revision per minute.
/// Returns `None` before the first compaction.
fn history(driver: &Driver) -> Option<i64> {
    let view = driver.member.fronts[0].views.load();
    (view.compact_revision > Revision::ZERO).then(|| view.revision - view.compact_revision + 1)
}

#[test]
fn history_only_goes_when_it_would_fill_a_store_of_kubernetes() {
    let day = AutoCompaction::Periodic(Duration::from_secs(24 * 3600));
    for (first_key, retention, guard, is_guarded) in [
        ("compact_rev_key", day, true, true),
        ("compact_rev_key", AutoCompaction::Off, true, true),
        ("compact_rev_key", day, false, false),
        (
            "/registry/namespaces/kube-system",
            AutoCompaction::Off,
            true,
            false,
        ),
    ] {
        let mut driver = start(retention, guard);
        assert!(minute(&mut driver, first_key, 1));
        // Thirty of these values take 90% of the quota.
        assert!((0..30).all(|_| minute(&mut driver, "a", 60_000)));
        assert_eq!(history(&driver), None);
        let is_writable = (0..30).all(|_| {
            assert!(history(&driver).is_none_or(|minutes| is_guarded && minutes >= 15));
            minute(&mut driver, "a", 60_000)
        });
        assert_eq!(is_writable, is_guarded, "{first_key}");
    }
}

#[test]
fn the_guard_sees_a_burst_that_takes_no_time() {
    let mut driver = start(AutoCompaction::Off, true);
    assert!((0..3).all(|_| minute(&mut driver, "compact_rev_key", 10_000)));
    // Only front threads refuse writes, and the driver bypasses them. So we wait until the member decides to refuse.
    let count = (1..28).find(|n| {
        let key: &str = format!("/registry/secrets/default/{n}").leak();
        driver.call(put(key, vec![0; 70_000])).unwrap().unwrap();
        let (rows, _) = driver
            .member
            .shared
            .limits
            .report(&driver.member.views.load(), driver.now);
        !rows.is_empty()
    });
    // Twenty-seven objects take 90% of the quota.
    assert!(count.is_some_and(|count| (24..27).contains(&count)), "{count:?}");
}

#[test]
fn a_full_store_of_kubernetes_recovers_once_its_last_voter_has_the_guard() {
    let mut trio = Trio::start(|config| config.quota_backend_bytes = 1 << 20);
    trio.call(0, put("compact_rev_key", "0"));
    for _ in 0..30 {
        trio.members[0].propose(put("a", vec![0; 60_000]));
    }
    trio.pass(Duration::from_millis(500));
    trio.members[0].propose(put("a", vec![0; 60_000]));
    trio.pass(Duration::from_millis(500));
    let alarms = |trio: &Trio| trio.members[0].member.shared.cluster_info().alarms.len();
    assert!(alarms(&trio) > 0);
    (0..3).for_each(|at| trio.restart(at));
    // The first member stands for etcd, which never acts, and at first announces nothing.
    for announcing in [1..3, 0..3] {
        assert!(alarms(&trio) > 0);
        for other in &trio.members[announcing] {
            for driver in &trio.members[1..] {
                driver
                    .member
                    .shared
                    .set_guarded_quota_of(other.member.shared.member_id, Some(1 << 20));
            }
        }
        trio.pass(Duration::from_secs(29));
    }
    assert_eq!(alarms(&trio), 0);
}

#[test]
fn a_member_that_is_behind_with_its_compactions_raises_no_alarm() {
    let mut trio = Trio::start(|config| {
        config.quota_backend_bytes = 1 << 20;
        if config.name == "m2" {
            config.compaction_batch_limit = 1;
            config.compaction_sleep_interval = Duration::from_secs(60);
        }
    });
    for _ in 0..8 {
        (0..4).for_each(|_| trio.call(0, put("a", vec![0; 60_000])));
        let revision = trio.members[0].member.views.load().revision;
        trio.call(0, compaction(revision.0, false));
        trio.pass(Duration::from_secs(2));
    }
    assert!(trio.members[2].member.views.load().db.size_in_use() > 1 << 20);
    assert!(trio.members[0].member.shared.cluster_info().alarms.is_empty());
}

#[test]
fn automatic_compaction_pauses_for_15_minutes_after_one_by_kubernetes() {
    for retention in [
        AutoCompaction::Periodic(Duration::from_secs(60)),
        AutoCompaction::Revision(1),
    ] {
        let mut driver = start(retention, true);
        for at in 0..34 {
            let key = if at % 5 == 0 && at <= 20 {
                "compact_rev_key"
            } else {
                "a"
            };
            assert!(minute(&mut driver, key, 1));
        }
        assert_eq!(history(&driver), None);
        assert!((0..7).all(|_| minute(&mut driver, "a", 1)));
        assert!(history(&driver).is_some());
    }
}

#[test]
fn automatic_compaction_does_not_yield_until_the_store_is_full() {
    let mut driver = start(AutoCompaction::Periodic(Duration::from_secs(60)), true);
    assert!((0..30).all(|_| minute(&mut driver, "compact_rev_key", 200_000)));
}

#[test]
fn three_full_members_accept_writes_within_30_seconds_of_a_compaction() {
    let mut trio = Trio::start(|config| config.quota_backend_bytes = 1 << 20);
    let alarms = |trio: &Trio| trio.members[0].member.shared.cluster_info().alarms.len();
    for _ in 0..30 {
        trio.members[0].propose(put("a", vec![0; 60_000]));
        trio.pass(Duration::from_millis(200));
    }
    trio.pass(Duration::from_secs(30));
    assert_eq!(alarms(&trio), 3);
    let revision = trio.members[0].member.views.load().revision;
    trio.call(1, compaction(revision.0, false));
    trio.pass(Duration::from_secs(29));
    (0..3).for_each(|at| trio.call(at, put("b", vec![0; 60_000])));
    assert_eq!(alarms(&trio), 0);
}
