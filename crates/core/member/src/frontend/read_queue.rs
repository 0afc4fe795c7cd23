//! Limits how many large reads run at once, so that a backlog of them is served in order.
//!
//! Responses that are sent concurrently share the CPU, so without a limit they would all miss their deadlines under
//! overload. Each large read therefore needs a permit, and connections take turns (round-robin) to get one. See
//! docs/decisions/large-reads.md.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use api::error::{REQUEST_TOO_MANY_REQUESTS, Status};

use super::GIVEN_UP;

/// A front thread has at least this many permits.
const PERMITS_MIN: usize = 4;
/// The longest a read waits for a permit, whatever the client's deadline. A waiting read holds a view, which keeps old
/// pages from being reused.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// A read must have waited this long for a permit before we blame overload. If its deadline makes us give up sooner, we
/// report a timeout instead.
const OVERLOAD_WAIT_MIN: Duration = Duration::from_millis(250);
/// How often waiting reads poll for a free permit. Polling is needed because another thread can drop a permit without
/// waking this one.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The large reads of one front thread.
#[derive(Debug)]
pub(super) struct ReadQueue {
    /// The connections that have waiting reads, in round-robin order, each with the IDs of its reads. A read that is
    /// cancelled or times out stays in the list until its turn comes.
    backlogs: VecDeque<(u64, VecDeque<u64>)>,
    /// Each permit is a clone of this `Arc`, so its reference count tells how many are in use.
    permits: Arc<()>,
    permits_max: usize,
}

/// Allows one large read to run and to send its response, until it is dropped.
pub(super) type Permit = Arc<()>;

/// Returns the time until which a read that arrives `now` may wait for a permit, and the error that it gets after that.
/// It waits for at most half of the time until its deadline, because reading and sending take time too.
pub(super) fn refusal(now: Instant, deadline: Option<Instant>) -> (Instant, Status) {
    let wait = deadline.map_or(WAIT_MAX, |at| WAIT_MAX.min(at.saturating_since(now) / 2));
    match wait < OVERLOAD_WAIT_MIN {
        true => (now + wait, GIVEN_UP),
        false => (now + wait, REQUEST_TOO_MANY_REQUESTS),
    }
}

impl ReadQueue {
    /// Creates a queue with enough permits for a single connection to keep all large-read threads busy. The member has
    /// one large-read thread for every two front threads (`fronts`).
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

    /// Returns the ID of the next waiting read and its permit, or `None` if no read is waiting or no permit is free.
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
