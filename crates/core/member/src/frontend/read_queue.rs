//! Limits the large reads in progress, so that a backlog of them is served in order.
//!
//! Responses that are sent at the same time share the processors. Without a limit, all of them would be late under
//! overload. See docs/decisions/large-reads.md.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use api::clock::Instant;
use api::error::{self, Status};

use super::read_pace::ReadPace;
use super::unsent::Unsent;
use super::write_queue::WAIT_MAX;

/// The most pairs in a response of each size class except the last.
const CLASS_PAIRS_MAX: [u64; 3] = [2_000, 16_000, 128_000];
/// A response with more bytes than this for each possible pair is too large for its class.
const CLASS_BYTES_PER_PAIR: u64 = 8 << 10;
const CLASSES: usize = CLASS_PAIRS_MAX.len() + 1;
/// The connections of a front thread share at least this many permits in each class. Each also has one of its own.
const SHARED_PERMITS_MIN: usize = 4;
/// A connection with fewer waiting reads is not refused for their age, because the wait is the fault of others.
const WAITING_READS_MIN: usize = 16;
/// No read is refused because of its deadline until it, or an earlier one of its connection, has waited this long.
const BURST_MAX: Duration = Duration::from_millis(250);
/// How often waiting reads look for a free permit without another input. Any thread can drop a permit.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Reads of similar size. Each class has its own queue and permits, so that a page does not wait for whole lists.
#[derive(Clone, Copy, Debug)]
pub(super) struct SizeClass(usize);

impl SizeClass {
    pub(super) fn of(pairs: u64) -> SizeClass {
        SizeClass(CLASS_PAIRS_MAX.partition_point(|&max| max < pairs))
    }

    /// Whether a response of this length may keep a permit. A longer one would delay the other reads of the class.
    pub(super) fn covers(self, bytes: usize) -> bool {
        let pairs_max = CLASS_PAIRS_MAX.get(self.0);
        pairs_max.is_none_or(|pairs| bytes as u64 <= pairs * CLASS_BYTES_PER_PAIR)
    }
}

/// The large reads of one front thread.
#[derive(Debug)]
pub(super) struct ReadQueues {
    queues: [Queue; CLASSES],
    shared: Arc<Permits>,
    shared_max: usize,
    /// Counts the shared permits and those of all connections.
    all: Arc<Permits>,
}

#[derive(Debug, Default)]
struct Queue {
    /// In the order of their turns.
    backlogs: VecDeque<Backlog>,
    pace: ReadPace,
}

/// The waiting reads of one connection. There is at least one.
#[derive(Debug)]
struct Backlog {
    connection: Arc<Unsent>,
    /// Request IDs and arrival times, oldest first. Cancelled requests stay until it is their turn.
    reads: VecDeque<(u64, Instant)>,
}

impl ReadQueues {
    /// One connection may use all threads for large reads, which are half as many as the `fronts`.
    pub(super) fn new(fronts: usize) -> ReadQueues {
        ReadQueues {
            queues: Default::default(),
            shared: Arc::default(),
            shared_max: SHARED_PERMITS_MIN.max(fronts / 2),
            all: Arc::default(),
        }
    }

    /// Queues a read, or refuses it with etcd's error for overload.
    pub(super) fn push(
        &mut self,
        id: u64,
        class: SizeClass,
        connection: Arc<Unsent>,
        deadline: Option<Instant>,
        now: Instant,
    ) -> Result<(), Status> {
        let Queue { backlogs, pace } = &mut self.queues[class.0];
        let is_own = |backlog: &&mut Backlog| Arc::ptr_eq(&backlog.connection, &connection);
        if let Some(Backlog { reads, .. }) = backlogs.iter_mut().find(is_own) {
            let waited = now - reads[0].1;
            let is_hopeless =
                waited >= BURST_MAX && deadline.is_some_and(|at| pace.would_wait_too_long(now, at));
            if is_hopeless || reads.len() >= WAITING_READS_MIN && waited >= WAIT_MAX {
                return Err(error::REQUEST_TOO_MANY_REQUESTS);
            }
            reads.push_back((id, now));
        } else {
            let reads = [(id, now)].into();
            backlogs.push_back(Backlog { connection, reads });
        }
        pace.add(now);
        Ok(())
    }

    /// Returns a read that may start, and its arrival time. Its end must be reported to [`ReadQueues::pace`].
    pub(super) fn pop(&mut self) -> Option<(u64, Instant, Permit)> {
        (0..CLASSES).find_map(|class| self.pop_from(SizeClass(class)))
    }

    fn pop_from(&mut self, class: SizeClass) -> Option<(u64, Instant, Permit)> {
        let backlogs = &mut self.queues[class.0].backlogs;
        let has_own = |backlog: &Backlog| backlog.connection.read_permits.used(class) == 0;
        let (position, source) = match backlogs.iter().position(has_own) {
            Some(position) => (position, Arc::clone(&backlogs[position].connection.read_permits)),
            None if !backlogs.is_empty() && self.shared.used(class) < self.shared_max => {
                (0, Arc::clone(&self.shared))
            }
            None => return None,
        };
        let mut backlog = backlogs.remove(position)?;
        let (id, arrival) = backlog.reads.pop_front()?;
        if !backlog.reads.is_empty() {
            backlogs.push_back(backlog);
        }
        Some((id, arrival, Permit::new(class, [source, Arc::clone(&self.all)])))
    }

    /// Whether a read has waited so long that it would probably end after `deadline`, while another one could use its
    /// permit. It shares the threads with all other reads that have a permit.
    pub(super) fn would_end_late(
        &self,
        class: SizeClass,
        arrival: Instant,
        deadline: Instant,
        now: Instant,
    ) -> bool {
        let Queue { backlogs, pace } = &self.queues[class.0];
        let needed = pace.time_for(self.all.used(class) as u32);
        let has_waited = now - arrival >= BURST_MAX;
        has_waited && !backlogs.is_empty() && needed.is_some_and(|time| now + time + time / 4 > deadline)
    }

    pub(super) fn pace(&mut self, class: SizeClass) -> &mut ReadPace {
        &mut self.queues[class.0].pace
    }

    pub(super) fn next_retry(&self, now: Instant) -> Option<Instant> {
        let has_backlog = self.queues.iter().any(|queue| !queue.backlogs.is_empty());
        has_backlog.then(|| now + RETRY_INTERVAL)
    }
}

/// The number of permits in use, for each class. Only one thread takes them.
#[derive(Debug, Default)]
pub(super) struct Permits([AtomicUsize; CLASSES]);

impl Permits {
    fn used(&self, class: SizeClass) -> usize {
        self.0[class.0].load(Ordering::Relaxed)
    }
}

/// Allows one large read to run and to send its response, until it is dropped.
#[derive(Debug)]
pub(super) struct Permit {
    pub(super) class: SizeClass,
    counted_in: [Arc<Permits>; 2],
}

impl Permit {
    fn new(class: SizeClass, counted_in: [Arc<Permits>; 2]) -> Permit {
        for permits in &counted_in {
            permits.0[class.0].fetch_add(1, Ordering::Relaxed);
        }
        Permit { class, counted_in }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        for permits in &self.counted_in {
            permits.0[self.class.0].fetch_sub(1, Ordering::Relaxed);
        }
    }
}
