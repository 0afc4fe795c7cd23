//! Tests in which greedy, modest and anonymous clients compete for a memory budget of 1 GiB.

use std::pin::pin;
use std::task::{Context, Wake, Waker};

use super::*;

const MIB: usize = 1 << 20;
const LIMIT: usize = 1024 * MIB;

fn logged_in(root: &Budget) -> Budget {
    let connection = root.child();
    connection.log_in();
    connection
}

/// Reserves `step` bytes at a time until the connection is refused or evicted.
fn fill(connection: &Budget, step: usize) -> Vec<Reservation> {
    let reserve = || connection.try_reserve(Purpose::Requests, step).ok();
    std::iter::from_fn(|| reserve().filter(|_| !connection.is_evicted())).collect()
}

#[test]
fn a_hog_is_refused_and_leaves_room_for_others() {
    let root = Budget::new(LIMIT);
    let hog = logged_in(&root);
    let bulk = fill(&hog, MIB);
    assert_eq!(hog.used(), 320 * MIB);
    let small = fill(&hog, 8 << 10);
    assert_eq!(hog.used(), 384 * MIB, "its small requests go on for longer");
    assert!(!hog.has_room());
    let other = logged_in(&root);
    assert!(other.has_room() && other.try_reserve(Purpose::Requests, 100 * MIB).is_ok());
    drop((bulk, small));
    assert_eq!((root.used(), root.refusals(), root.evictions()), (0, 2, 0));
}

#[test]
fn many_hogs_are_evicted_before_a_small_connection_is_refused() {
    let root = Budget::new(LIMIT);
    let modest = logged_in(&root);
    let _held = modest.reserve(Purpose::Watchers, 100 << 10);
    let mut hogs = Vec::new();
    for _ in 0..1000 {
        let hog = logged_in(&root);
        hogs.push((fill(&hog, MIB), hog));
        assert!(modest.try_reserve(Purpose::Requests, 2 * MIB).is_ok());
        assert!(root.used() <= LIMIT && !modest.is_evicted());
        hogs.retain(|(_, hog)| !hog.is_evicted());
    }
    assert!(hogs.len() > 200 && root.evictions() > 700);
}

#[test]
fn anonymous_connections_cannot_take_the_memory_of_users() {
    let root = Budget::new(LIMIT);
    let user = logged_in(&root);
    let _held = user.reserve(Purpose::Watchers, 100 * MIB);
    let mut hogs = Vec::new();
    for _ in 0..1000 {
        let hog = root.child();
        hogs.push((fill(&hog, 256 << 10), hog));
        hogs.retain(|(_, hog)| !hog.is_evicted());
        assert!(root.used() <= (100 + 256) * MIB);
    }
    assert!(!user.is_evicted() && user.try_reserve(Purpose::Requests, 50 * MIB).is_ok());
    // A new client can still send its login request, after which its memory no longer counts as anonymous.
    let new = root.child();
    let login = new.try_reserve(Purpose::Requests, 10 << 10).unwrap();
    assert!(new.try_reserve(Purpose::Requests, 20 * MIB).is_err());
    new.log_in();
    assert!(new.try_reserve(Purpose::Requests, 20 * MIB).is_ok());
    drop((login, hogs));
    assert_eq!(root.root().unwrap().anonymous.load(Relaxed), 0);
    assert_eq!(lock(&root.root().unwrap().connections).len(), 2);
}

#[test]
fn an_eviction_wakes_the_largest_connection() {
    #[derive(Default)]
    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Relaxed);
        }
    }

    let root = Budget::new(LIMIT);
    let (large, small, woken) = (logged_in(&root), logged_in(&root), Arc::<Woken>::default());
    let waker = Waker::from(woken.clone());
    let poll = || pin!(large.evicted()).poll(&mut Context::from_waker(&waker));
    let _held = [(&large, 600), (&small, 300)].map(|(of, size)| of.reserve(Purpose::Events, size * MIB));
    assert!(poll().is_pending() && small.is_short());
    small.make_room();
    small.make_room();
    assert!(woken.0.load(Relaxed) && poll().is_ready() && !small.is_evicted());
}

#[test]
fn a_response_counts_until_its_last_slice_is_dropped_and_a_huge_one_can_be_sent() {
    let root = Budget::new(8 * MIB);
    let connection = logged_in(&root);
    for (length, counted) in [(100, 0), (50_000, 50_000), (20 * MIB, MIB)] {
        let tail = connection.try_hold(vec![0; length].into()).unwrap().slice(90..);
        assert_eq!(root.total_for(Purpose::Responses), counted);
        drop(tail);
        assert_eq!(root.used(), 0);
    }
}

#[test]
fn the_default_limit_follows_the_memory() {
    for (memory, limit) in [(64, 32), (512, 128), (4096, 1024), (16_384, 1024), (65_536, 2048)] {
        assert_eq!(default_limit(memory * MIB), limit * MIB);
    }
}
