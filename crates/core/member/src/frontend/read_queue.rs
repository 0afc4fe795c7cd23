//! Limits the large reads in progress, so that a backlog of them is served in order.
//!
//! Responses that are sent at the same time share the processors. Without a limit, all of them would be late under
//! overload. So a large read needs a permit, and the connections take turns (round-robin). See
//! docs/decisions/large-reads.md.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;

/// A front thread has at least this many permits.
const PERMITS_MIN: usize = 4;
/// The longest wait for a permit, however late the client's deadline is. A waiting read keeps old pages in use.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// How often waiting reads look for a free permit without another input. Any thread can drop a permit.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The large reads of one front thread.
#[derive(Debug)]
pub(super) struct ReadQueue {
    /// The connections with waiting reads, in the order of their turns, each with its request IDs. Requests that have
    /// ended stay until it is their turn.
    backlogs: VecDeque<(u64, VecDeque<u64>)>,
    /// Each permit is a further reference to this value.
    permits: Arc<()>,
    permits_max: usize,
}

/// Allows one large read to run and to send its response, until it is dropped.
pub(super) type Permit = Arc<()>;

/// When a read that arrives `now` is refused if it still has no permit: halfway to its deadline, since reading and
/// sending need time too.
pub(super) fn refusal_time(now: Instant, deadline: Option<Instant>) -> Instant {
    now + deadline.map_or(WAIT_MAX, |at| WAIT_MAX.min(at.saturating_since(now) / 2))
}

impl ReadQueue {
    /// One connection may use all threads for large reads, which are half as many as the `fronts`.
    pub(super) fn new(fronts: usize) -> ReadQueue {
        ReadQueue {
            backlogs: VecDeque::new(),
            permits: Arc::default(),
            permits_max: PERMITS_MIN.max(fronts / 2),
        }
    }

    pub(super) fn push(&mut self, id: u64, connection: u64) {
        match self.backlogs.iter_mut().find(|(of, _)| *of == connection) {
            Some((_, reads)) => reads.push_back(id),
            None => self.backlogs.push_back((connection, [id].into())),
        }
    }

    /// Returns a read that may start.
    pub(super) fn pop(&mut self) -> Option<(u64, Permit)> {
        if Arc::strong_count(&self.permits) > self.permits_max {
            return None;
        }
        let (connection, mut reads) = self.backlogs.pop_front()?;
        let id = reads.pop_front()?;
        if !reads.is_empty() {
            self.backlogs.push_back((connection, reads));
        }
        Some((id, self.permits.clone()))
    }

    pub(super) fn next_retry(&self, now: Instant) -> Option<Instant> {
        (!self.backlogs.is_empty()).then(|| now + RETRY_INTERVAL)
    }
}
