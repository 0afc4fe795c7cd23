//! Tests the compaction guard, automatic compaction alongside Kubernetes, and recovery from a full store, in virtual
//! time.

use std::time::Duration;

use disk::mem::MemDisk;
use member::{AutoCompaction, Config};
use types::Revision;

use crate::driver::Driver;
use crate::driver::requests::{compaction, put};
use crate::driver::trio::Trio;

/// A member with a quota of 2 MiB.
fn start(auto_compaction: AutoCompaction, auto_compaction_guard: bool) -> Driver {
    let config = Config {
        data_dir: "/data".into(),
        quota_backend_bytes: 2 << 20,
        auto_compaction,
        auto_compaction_guard,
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
fn the_guard_keeps_a_store_writable_that_no_client_compacts() {
    for (value_bytes, kept) in [(20_000, 60), (60_000, 10)] {
        let mut driver = start(AutoCompaction::Off, true);
        let histories = (0..150).filter_map(|at| {
            assert!(minute(&mut driver, "a", value_bytes), "minute {at}");
            history(&driver)
        });
        let shortest = histories.min().unwrap();
        assert!((kept..kept + 3).contains(&shortest), "{shortest}");
        assert!(
            driver
                .log_texts()
                .iter()
                .any(|text| text.contains("compacting old revisions"))
        );
    }
}

#[test]
fn the_guard_does_nothing_if_it_is_off_or_there_is_a_retention() {
    for (retention, guard) in [
        (AutoCompaction::Off, false),
        (AutoCompaction::Revision(1000), true),
    ] {
        let mut driver = start(retention, guard);
        let refused = (0..70).filter(|_| !minute(&mut driver, "a", 60_000)).count();
        assert!(refused > 30);
        assert_eq!(history(&driver), None);
    }
}

#[test]
fn history_never_keeps_a_store_of_kubernetes_full() {
    let day = AutoCompaction::Periodic(Duration::from_secs(24 * 3600));
    // The last two columns are the minutes of history that remain, and whether writes are refused.
    for (first_key, guard, value_bytes, kept, is_refused) in [
        ("compact_rev_key", true, 60_000, Some(10), false),
        ("compact_rev_key", true, 400_000, Some(2), false),
        ("compact_rev_key", false, 60_000, None, true),
        ("other", true, 60_000, None, true),
    ] {
        let mut driver = start(day, guard);
        assert!(minute(&mut driver, first_key, 1));
        let minutes =
            Vec::from_iter((0..50).map(|_| (minute(&mut driver, "a", value_bytes), history(&driver))));
        assert_eq!(
            minutes.iter().any(|(is_done, _)| !is_done),
            is_refused,
            "{minutes:?}"
        );
        let shortest = minutes.iter().filter_map(|(_, history)| *history).min();
        assert!(
            shortest >= kept && shortest <= kept.map(|kept| kept + 2),
            "{minutes:?}"
        );
    }
}

#[test]
fn the_reserve_stops_a_burst_that_has_just_caused_a_compaction() {
    let mut driver = start(AutoCompaction::Off, true);
    assert!((0..3).all(|_| minute(&mut driver, "compact_rev_key", 50_000)));
    // Only front threads refuse writes, and the driver bypasses them. So we wait until the member decides to refuse.
    let count = (1..50).find(|n| {
        driver.now = driver.now + Duration::from_millis(50);
        let key: &str = format!("/registry/secrets/default/{n}").leak();
        driver.call(put(key, vec![0; 70_000])).unwrap().unwrap();
        driver.member.shared.limits.reserved().is_some()
    });
    assert!(history(&driver).is_some());
    // Twenty-seven objects take 90% of the quota.
    assert!(count.is_some_and(|count| count < 27), "{count:?}");
}

#[test]
fn the_reserve_stops_a_burst_that_takes_no_time() {
    let mut driver = start(AutoCompaction::Off, true);
    assert!(minute(&mut driver, "compact_rev_key", 1));
    let count = (1..28).find(|n| {
        let key: &str = format!("/registry/secrets/default/{n}").leak();
        driver.call(put(key, vec![0; 70_000])).unwrap().unwrap();
        driver.member.shared.limits.reserved().is_some()
    });
    // Twenty-seven objects take 90% of the quota.
    assert!(count.is_some_and(|count| count < 27), "{count:?}");
}

#[test]
fn a_full_store_of_kubernetes_recovers_within_30_seconds_even_after_a_restart() {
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
    trio.pass(Duration::from_secs(29));
    assert_eq!(alarms(&trio), 0);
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
