//! Decides which writes go to the raft log first when clients send more than the member can apply.
//!
//! An entry waits for all earlier entries, so the backlog must stay here, where the order can still change. A window
//! limits the in-flight writes, and connections get equal shares of it (self-clocked fair queueing). No write waits
//! while the window has space. See docs/decisions/overload.md.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use api::clock::Instant;
use api::error::{self, Status};
use bytes::Bytes;

use crate::message::RaftRequest;

/// The cost of the in-flight writes of one front thread. An operation costs 1, so this is a few milliseconds of work.
const WINDOW_COST: u64 = 512;
/// This many bytes of an entry cost as much as an operation.
const BYTES_PER_COST: usize = 4 << 10;
/// Each connection may exceed its share by this cost. A client with few small writes therefore never waits.
const ALLOWANCE_COST: u64 = 4;
/// If no write has left the queue for this long and all committed entries are applied, one more window leaves it. The
/// in-flight writes then wait for a disk or the network, and a fixed window would only limit the throughput.
const IDLE_INTERVAL: Duration = Duration::from_millis(2);
/// The most connections whose position is kept. A forgotten one gets more than its share once.
const CONNECTIONS_MAX: usize = 1 << 16;
/// The memory of the queued writes of all front threads.
const QUEUED_BYTES_MAX: usize = 256 << 20;
/// The memory of a queued write without its request and its entry.
const OVERHEAD_BYTES: usize = 2 << 10;
/// After a write has waited this long, the queue does not grow. A refusal is better than a timeout, after which the
/// client cannot know whether its write was applied.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// The writes of one front thread that are not proposed yet.
pub(super) struct WriteQueue {
    /// By position and request ID.
    queued: BTreeMap<(u64, u64), Queued>,
    /// The position of the last write that has received space in the window. Positions have the unit of costs.
    position: u64,
    /// The position of the last write of each connection, since the window became full.
    last_positions: BTreeMap<u64, u64>,
    in_flight_cost: u64,
    /// When [`IDLE_INTERVAL`] ends.
    idle_at: Instant,
    /// While writes wait too long: the highest distance from `position` that a new one may have.
    distance_max: Option<u64>,
    member_bytes: Arc<AtomicUsize>,
}

/// A write of a client.
pub(super) struct Write {
    pub id: u64,
    pub connection: u64,
    pub operations: usize,
    pub entry: Bytes,
}

/// Identifies a queued or in-flight write for [`WriteQueue::remove`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Admission {
    position: u64,
    cost: u64,
}

struct Queued {
    entry: Bytes,
    cost: u64,
    since: Instant,
    /// Its distance from the position of the queue when it arrived.
    distance: u64,
}

impl WriteQueue {
    /// All front threads count their memory in `member_bytes`.
    pub(super) fn new(member_bytes: Arc<AtomicUsize>) -> WriteQueue {
        WriteQueue {
            queued: BTreeMap::new(),
            position: 0,
            last_positions: BTreeMap::new(),
            in_flight_cost: 0,
            idle_at: Instant::default(),
            distance_max: None,
            member_bytes,
        }
    }

    /// Adds a write to `to_raft` or to the queue, or refuses it with etcd's error for overload.
    pub(super) fn push(
        &mut self,
        write: Write,
        now: Instant,
        to_raft: &mut Vec<RaftRequest>,
    ) -> Result<Admission, Status> {
        let Write {
            id,
            connection,
            operations,
            entry,
        } = write;
        let cost = (operations.max(1) + entry.len() / BYTES_PER_COST) as u64;
        if self.queued.is_empty() {
            (self.idle_at, self.distance_max) = (now + IDLE_INTERVAL, None);
            if self.in_flight_cost < WINDOW_COST {
                self.last_positions.clear();
                return Ok(self.propose(id, entry, cost, to_raft));
            }
        }
        let last = self.last_positions.get(&connection).copied().unwrap_or(0);
        let distance = last.saturating_sub(self.position) + cost;
        let is_full = self.member_bytes.load(Ordering::Relaxed) >= QUEUED_BYTES_MAX;
        if distance > ALLOWANCE_COST && (is_full || self.distance_max.is_some_and(|max| distance > max)) {
            return Err(error::REQUEST_TOO_MANY_REQUESTS);
        }
        let position = self.position + distance;
        if self.last_positions.len() >= CONNECTIONS_MAX {
            self.last_positions.pop_first();
        }
        self.last_positions.insert(connection, position);
        if distance <= ALLOWANCE_COST {
            return Ok(self.propose(id, entry, cost, to_raft));
        }
        self.member_bytes.fetch_add(memory_of(&entry), Ordering::Relaxed);
        self.queued.insert(
            (position, id),
            Queued {
                entry,
                cost,
                since: now,
                distance,
            },
        );
        Ok(Admission { position, cost })
    }

    /// Forgets a write whose call has ended. If it is still queued, it is never proposed.
    pub(super) fn remove(&mut self, id: u64, admission: Admission) {
        if let Some(queued) = self.queued.remove(&(admission.position, id)) {
            self.member_bytes
                .fetch_sub(memory_of(&queued.entry), Ordering::Relaxed);
        } else {
            self.in_flight_cost -= admission.cost;
        }
    }

    /// When to call [`WriteQueue::release`] at the latest. `None` if no write is queued.
    pub(super) fn next_release(&self) -> Option<Instant> {
        (!self.queued.is_empty()).then_some(self.idle_at)
    }

    /// Moves the writes that may be proposed now to `to_raft`. `is_idle` says whether all committed entries are applied.
    pub(super) fn release(&mut self, now: Instant, is_idle: bool, to_raft: &mut Vec<RaftRequest>) {
        let mut cost_max = WINDOW_COST;
        if now >= self.idle_at {
            self.idle_at = now + IDLE_INTERVAL;
            if is_idle {
                cost_max += self.in_flight_cost;
            }
        }
        while self.in_flight_cost < cost_max
            && let Some(((position, id), queued)) = self.queued.pop_first()
        {
            let Queued {
                entry,
                cost,
                since,
                distance,
            } = queued;
            (self.position, self.idle_at) = (position, now + IDLE_INTERVAL);
            if now >= since + WAIT_MAX {
                self.distance_max = Some(self.distance_max.map_or(distance, |max| max.min(distance)));
            } else if now < since + WAIT_MAX / 2 && self.distance_max.is_some_and(|max| 2 * distance > max) {
                // The member has become faster, for example after a pause of its disk.
                self.distance_max = None;
            }
            self.member_bytes.fetch_sub(memory_of(&entry), Ordering::Relaxed);
            self.propose(id, entry, cost, to_raft);
        }
    }

    fn propose(&mut self, id: u64, data: Bytes, cost: u64, to_raft: &mut Vec<RaftRequest>) -> Admission {
        self.in_flight_cost += cost;
        to_raft.push(RaftRequest::Propose { id, data });
        Admission { position: 0, cost }
    }
}

/// The server keeps the request for its statistics, so the bytes exist twice.
fn memory_of(entry: &Bytes) -> usize {
    OVERHEAD_BYTES + 2 * entry.len()
}
