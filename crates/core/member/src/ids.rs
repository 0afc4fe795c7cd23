//! Request IDs, which match an applied entry with the call that is waiting for it.
//!
//! An ID must not repeat across restarts, or a new call could receive the reply to an old request. `IdSource` picks a
//! safe starting point, and threads reserve IDs from it in blocks. Remembering who reserved each block lets the stages
//! send a reply straight to the right front thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use types::{LeaseId, MemberId};

/// A hash map with a fast, fixed hasher. Use it only for keys that this member generates, since clients could otherwise
/// force collisions. Iteration order is arbitrary, so sort the keys wherever order matters.
pub(crate) type IdMap<K, V> = std::collections::HashMap<K, V, foldhash::fast::FixedState>;

/// Mask for the counter part of an ID. The bits above it come from the member ID.
const NUMBER: u64 = (1 << 48) - 1;

/// Threads reserve IDs in blocks of this size. The clock-based starting point advances by one block per millisecond.
const BLOCK: u64 = 1 << 8;

/// The length of `IdSource::takers`. We remember the reserving thread for this many of the most recent blocks.
const TAKERS: u64 = 1 << 12;

/// How many IDs we assume that an earlier process may have used beyond the newest request ID in the WAL. IDs of reads
/// never reach the WAL, and neither do those of requests that were lost or are still in transit.
const UNSEEN_MAX: u64 = 1 << 24;

/// If the clock cannot be trusted, a process picks its first block of IDs at random from this many candidates.
const STARTS: u64 = 1 << 24;

/// If the ID derived from the clock is further than this (4 years' worth of IDs) ahead of the newest ID in the WAL, we
/// assume that the clock was in fact set back. The counter wraps every 35 years, so a clock that was reset to 1970 can
/// appear to be ahead.
const AHEAD_MAX: u64 = 1 << 45;

/// Returns an ID that cannot collide with any request of `member`, because it has a different prefix.
pub(crate) fn unused_id(member: MemberId) -> u64 {
    !(member.0 << NUMBER.count_ones())
}

/// The source of one process's request IDs. As in etcd (`pkg/idutil/id.go`), an ID consists of the low 16 bits of the
/// member ID followed by a 48-bit counter that is seeded from the time in milliseconds.
///
/// All threads share the counter. It stays behind the clock as long as the member averages fewer than 256,000 requests
/// per second, so the next process starts above every ID that this process used.
///
/// If the clock was set back, or the counter overtook it, the process instead starts a random distance above the newest
/// ID in the WAL. The distance is random because the previous process may have started from the same WAL without adding
/// an ID of its own.
#[derive(Debug)]
pub struct IdSource {
    prefix: u64,
    /// The counter value of this process's first ID.
    first: u64,
    /// How far above the newest known ID this process starts if the clock cannot be trusted. It is chosen at random.
    distance: u64,
    /// The number of reserved blocks.
    blocks: AtomicU64,
    /// A ring buffer that records which thread reserved each of the most recent blocks of IDs. Each slot packs the
    /// block number together with the thread number.
    takers: Vec<AtomicU64>,
}

/// The thread of this process that made an ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdOrigin {
    /// The thread with this number.
    Thread(usize),
    /// The ID is from this process, but too old for its thread to be remembered.
    AnyThread,
}

impl IdSource {
    /// Creates the ID source for a process that started at `unix_ms`. `newest` is the newest request ID of this member
    /// in its WAL, and `seed` is the source of randomness.
    pub fn new(member_id: MemberId, unix_ms: u64, newest: Option<u64>, seed: u64) -> IdSource {
        let by_clock = IdSource::number_at(unix_ms);
        let distance = UNSEEN_MAX + scatter(seed) % STARTS * BLOCK;
        let first = match newest {
            Some(newest) if by_clock.wrapping_sub(newest + 1) & NUMBER > AHEAD_MAX => {
                (newest & NUMBER) + distance
            }
            _ => by_clock,
        };
        IdSource {
            prefix: member_id.0 << 48,
            first: first & NUMBER,
            distance,
            blocks: AtomicU64::new(0),
            takers: (0..TAKERS).map(|_| AtomicU64::new(u64::MAX)).collect(),
        }
    }

    /// Moves the starting point above the newest lease ID that this member generated.
    ///
    /// A generated lease ID is the low 63 bits of a request ID. A lease can outlive its WAL entries, so checking only
    /// the WAL could repeat a lease ID after the clock is set back. We start a random distance above the lease ID,
    /// because the previous process may have started above the same lease.
    ///
    /// Clients can also choose lease IDs that look like ours. We ignore such IDs if they are far ahead, because jumping
    /// that far would make it impossible to tell which of two IDs is newer on a counter that wraps around.
    pub fn above_leases(mut self, leases: impl Iterator<Item = LeaseId>) -> IdSource {
        const AHEAD_MAX: u64 = NUMBER / 4;
        let of_leases = !NUMBER & i64::MAX as u64;
        let newest = leases
            .filter(|&lease| (lease.0 as u64 ^ self.prefix) & of_leases == 0)
            .map(|lease| (lease.0 as u64).wrapping_sub(self.first) & NUMBER)
            .filter(|&ahead| ahead <= AHEAD_MAX)
            .max();
        if let Some(ahead) = newest {
            self.first = (self.first + ahead + self.distance) & NUMBER;
        }
        self
    }

    /// The counter value of this process's first ID.
    pub(crate) fn first_number(&self) -> u64 {
        self.first
    }

    /// The first counter value for a process that starts at time `unix_ms`, if that value is derived from the clock
    /// alone.
    pub fn number_at(unix_ms: u64) -> u64 {
        unix_ms.wrapping_mul(BLOCK)
    }

    /// Whether request ID `id` has the prefix of member `member_id`, regardless of which of the member's processes
    /// generated it.
    pub fn is_of(member_id: MemberId, id: u64) -> bool {
        id & !NUMBER == member_id.0 << 48
    }

    /// The thread that made an ID. `None` for IDs of another member or an earlier process.
    pub fn origin(&self, id: u64) -> Option<IdOrigin> {
        if id & !NUMBER != self.prefix {
            return None;
        }
        let block = (id.wrapping_sub(self.first) & NUMBER) / BLOCK;
        if block >= self.blocks.load(Ordering::Acquire) {
            return None;
        }
        let taker = self.takers[(block % TAKERS) as usize].load(Ordering::Acquire);
        Some(match taker >> 16 == block {
            true => IdOrigin::Thread((taker & 0xffff) as usize),
            false => IdOrigin::AnyThread,
        })
    }

    fn take_block(&self, thread: usize) -> u64 {
        let block = self.blocks.fetch_add(1, Ordering::AcqRel);
        let taker = block << 16 | thread as u64 & 0xffff;
        self.takers[(block % TAKERS) as usize].store(taker, Ordering::Release);
        block
    }
}

/// Returns the later of two IDs from one member. The counter wraps at 2^48, so the later ID is the one that is ahead by
/// less than half of that range.
pub fn later(a: u64, b: u64) -> u64 {
    if a.wrapping_sub(b) & NUMBER <= NUMBER / 2 {
        a
    } else {
        b
    }
}

/// Distributes similar seeds evenly (splitmix64).
pub(crate) fn scatter(seed: u64) -> u64 {
    let mut mixed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ mixed >> 31
}

/// Generates request IDs for one thread.
#[derive(Clone, Debug)]
pub struct RequestIds {
    source: Arc<IdSource>,
    thread: usize,
    block: u64,
    /// How many IDs of the current block have been used.
    used: u64,
}

impl RequestIds {
    /// Creates the generator for `thread`. No block is reserved until the first ID is needed.
    pub fn new(source: Arc<IdSource>, thread: usize) -> RequestIds {
        RequestIds {
            source,
            thread,
            block: 0,
            used: BLOCK,
        }
    }

    /// The next ID.
    pub fn next_id(&mut self) -> u64 {
        // `takers` only remembers who reserved the most recent blocks. A thread that rarely needs IDs must therefore
        // move to a new block before its current one is forgotten.
        let is_old = self.source.blocks.load(Ordering::Relaxed) - self.block > TAKERS / 2;
        if self.used == BLOCK || is_old {
            self.block = self.source.take_block(self.thread);
            self.used = 0;
        }
        let number = self.source.first + self.block * BLOCK + self.used;
        self.used += 1;
        self.source.prefix | number & NUMBER
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const MEMBER: MemberId = MemberId(0xabcd_1234);
    const NOW_MS: u64 = 1_700_000_000_123;

    fn process(unix_ms: u64, newest: Option<u64>) -> Arc<IdSource> {
        Arc::new(IdSource::new(MEMBER, unix_ms, newest, 1))
    }

    #[test]
    fn each_id_is_unique_and_names_its_thread() {
        // With the last of these start times (7 September 2039), the counter wraps around after a few IDs.
        for start in [0, NOW_MS, 2 * (NUMBER >> 8) + 1] {
            let source = process(start, None);
            let mut threads: Vec<_> = (0..256).map(|n| RequestIds::new(source.clone(), n)).collect();
            let mut seen = BTreeSet::new();
            for turn in 0..300 {
                for (n, ids) in threads
                    .iter_mut()
                    .enumerate()
                    .filter(|(n, _)| turn % (n + 1) == 0)
                {
                    let id = ids.next_id();
                    assert!(IdSource::is_of(MEMBER, id));
                    assert_eq!(source.origin(id), Some(IdOrigin::Thread(n)));
                    assert!(seen.insert(id), "{id:x} made twice");
                }
            }
        }
    }

    #[test]
    fn a_busy_thread_stays_behind_the_clock_on_any_number_of_cores() {
        let source = process(NOW_MS, None);
        let mut idle: Vec<_> = (1..256).map(|n| RequestIds::new(source.clone(), n)).collect();
        for ids in &mut idle {
            ids.next_id();
        }
        let mut busy = RequestIds::new(source, 0);
        let last = (0..100_000).map(|_| busy.next_id()).last().unwrap();
        // Restart one second later, after the first process has generated 100,000 IDs.
        let next = process(NOW_MS + 1000, None);
        assert_eq!(next.origin(last), None);
        let first = RequestIds::new(next, 0).next_id();
        assert!(last < first, "{last:x} and then {first:x}");
    }

    #[test]
    fn ids_start_above_the_newest_one_in_the_wal_if_the_clock_was_set_back() {
        let mut before = RequestIds::new(process(NOW_MS, None), 0);
        let newest = (0..1000).map(|_| before.next_id()).last().unwrap();
        for clock in [0, NOW_MS - 3_600_000, NOW_MS] {
            let next = process(clock, Some(newest));
            assert_eq!(next.origin(newest), None);
            assert!(RequestIds::new(next, 0).next_id() > newest + UNSEEN_MAX / 2);
        }
    }

    /// Covers a process that is killed after forwarding requests to the leader, but before any of them reaches its WAL.
    #[test]
    fn a_process_without_entries_in_the_wal_shares_no_ids_with_the_next() {
        let newest = Some(RequestIds::new(process(NOW_MS, None), 0).next_id());
        let mut seen = BTreeSet::new();
        for seed in 0..100 {
            // The clock is right, and the process is restarted after half a second.
            let by_clock = IdSource::new(MEMBER, NOW_MS + 500 * (seed + 1), newest, 1);
            // The clock is wrong, and shows the same time after every boot.
            let by_log = IdSource::new(MEMBER, NOW_MS * (seed % 2), newest, seed);
            for source in [by_clock, by_log] {
                let block = RequestIds::new(Arc::new(source), 0).next_id() / BLOCK;
                assert!((block..block + 4).all(|used| seen.insert(used)), "{seed}");
            }
        }
    }

    #[test]
    fn ids_start_above_the_newest_lease_if_the_wal_is_short() {
        // A lease ID drops the top bit of the request ID, so use a member ID that sets that bit.
        let member = MemberId(MEMBER.0 | 1 << 15);
        let first_after = |unix_ms, leases: &[i64]| {
            let source =
                IdSource::new(member, unix_ms, None, 1).above_leases(leases.iter().copied().map(LeaseId));
            RequestIds::new(Arc::new(source), 0).next_id()
        };
        let lease = |unix_ms| (first_after(unix_ms, &[]) & i64::MAX as u64) as i64;
        let old = lease(NOW_MS - 1000);
        let new = lease(NOW_MS);
        let back = NOW_MS - 3_600_000;
        for leases in [[old, new], [new, old]] {
            let first = first_after(back, &leases);
            assert!(first & i64::MAX as u64 > new as u64 + UNSEEN_MAX / 2);
        }
        // Clients may choose any lease ID. IDs that this member can't have generated must not move the starting point.
        let others = [0, 1, -1, i64::MAX, i64::MIN, new ^ 1 << 48, new ^ 1 << 47];
        assert_eq!(first_after(back, &others), first_after(back, &[]));
    }

    #[test]
    fn the_thread_of_an_old_block_is_forgotten() {
        let source = process(NOW_MS, None);
        let mut quiet = RequestIds::new(source.clone(), 0);
        let mut busy = RequestIds::new(source.clone(), 1);
        let old = quiet.next_id();
        for _ in 0..TAKERS * BLOCK {
            busy.next_id();
        }
        assert_eq!(source.origin(old), Some(IdOrigin::AnyThread));
        assert_eq!(source.origin(quiet.next_id()), Some(IdOrigin::Thread(0)));
    }

    #[test]
    fn the_later_id_is_found_after_a_wraparound() {
        for (older, newer) in [(5, 6), (NUMBER - 5, 3), (NUMBER / 2, NUMBER - 1)] {
            assert_eq!((later(older, newer), later(newer, older)), (newer, newer));
        }
    }

    #[test]
    fn ids_of_other_members_and_processes_have_no_origin() {
        let source = process(NOW_MS, None);
        let id = RequestIds::new(source.clone(), 0).next_id();
        let earlier = RequestIds::new(process(NOW_MS - 1000, None), 0).next_id();
        for foreign in [id + BLOCK, id ^ 1 << 48, earlier, 0, u64::MAX] {
            assert_eq!(source.origin(foreign), None, "{foreign:x}");
        }
    }
}
