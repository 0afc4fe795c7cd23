//! Decides which writes enter the raft log first when clients send more than the member can apply.
//!
//! Once a write is in the log, it has to wait for every earlier entry, so one busy client could delay all the others.
//! We therefore keep the backlog here, where it can still be reordered. A window limits the writes in flight, and
//! connections get equal shares of it through start-time fair queueing: each connection has a *position* in virtual
//! time that advances by the cost of its writes, and the lowest position goes next.
//!
//! Writes from one connection stay in order, and no write waits while the window has room. See
//! docs/decisions/overload.md.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::clock::Instant;
use api::error::{self, Status};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{RequestOp, TxnRequest};
use budget::{Budget, Purpose, Reservation};
use bytes::Bytes;
use limits::Charge;

use crate::message::RaftRequest;

/// The write window: the limit on the total cost of one front thread's in-flight writes. Each operation costs 1, so
/// this is about a millisecond of work.
const WINDOW_COST: u64 = 256;
/// Large writes cost extra. This many bytes of an entry cost as much as one operation.
const BYTES_PER_COST: usize = 4 << 10;
/// Each connection may exceed its fair share of writes by this much cost (an operation costs 1). A client that sends
/// only a few small writes therefore never waits.
const ALLOWANCE_COST: u64 = 4;
/// Limits how long a connection has to wait after sending a large write. It gets its next turn after at most this many
/// small writes from all other connections combined.
const DELAY_COST_MAX: u64 = 32 << 10;
/// If no write has left the queue for this long and all committed entries are applied, we let another window's worth of
/// writes through. In that state the in-flight writes are only waiting for a disk or the network, so holding back more
/// writes would limit throughput for no benefit.
const IDLE_INTERVAL: Duration = Duration::from_millis(2);
/// The maximum number of idle connections (those with no queued writes) whose fair-queueing state we keep.
const IDLE_CONNECTIONS_MAX: usize = 1 << 16;
/// The queued writes of all front threads together may use `1 / MEMORY_DIVISOR` of the client memory limit. A longer
/// queue wouldn't help, because the writes in it would time out.
const MEMORY_DIVISOR: usize = 8;
/// Each connection may queue writes worth `1 / CONNECTION_DIVISOR` of the client memory limit, even when other
/// connections have filled the queue.
const CONNECTION_DIVISOR: usize = 8192;
/// The bytes charged for a queued write, in addition to its request and its entry.
const OVERHEAD_BYTES: usize = 1 << 10;
/// Once a connection's oldest queued write is this old, its new writes are refused. A refusal is better than a timeout,
/// which leaves the client unsure whether the write was applied.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// How long an abandoned write holds its room under the limits if we never hear of it again.
const CHARGE_MAX: Duration = Duration::from_secs(60);

/// The writes of one front thread that are not proposed yet.
#[derive(Default)]
pub(super) struct WriteQueue {
    /// The connections that have sent writes since the write window became full, keyed by connection number.
    connections: BTreeMap<u64, Connection>,
    /// The connections with queued writes, as (position in virtual time, connection number). The first one is served
    /// next.
    turns: BTreeSet<(u64, u64)>,
    /// The current virtual time for fair queueing. It is the position that the last dispatched write had when it left
    /// the queue.
    position: u64,
    /// The sequence number of the latest write.
    sequence: u64,
    in_flight_cost: u64,
    /// In-flight writes whose calls have already ended. Maps the request ID to the write's cost, the time its call
    /// ended, and the room that it holds under the limits.
    abandoned: BTreeMap<u64, (u64, Instant)>,
    /// The room that abandoned writes hold under the limits. They may be committed long before we apply them.
    charges: BTreeMap<u64, (Instant, Charge)>,
    /// The highest ID that has had a result.
    last_finished: u64,
    /// When the queue will count as idle, because no write has left it for [`IDLE_INTERVAL`].
    idle_at: Instant,
    /// See [`WINDOW_COST`].
    pub(super) window_cost: u64,
}

/// A write of a client.
pub(super) struct Write {
    pub id: u64,
    pub connection: u64,
    pub operations: usize,
    pub entry: Bytes,
}

/// Identifies a queued or in-flight write in its [`WriteQueue`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Admission {
    connection: u64,
    sequence: u64,
    cost: u64,
}

#[derive(Default)]
struct Connection {
    /// The connection's virtual time, which advances by the cost of each write it proposes.
    position: u64,
    /// The queued writes, by sequence number.
    queued: BTreeMap<u64, Queued>,
    bytes: usize,
}

struct Queued {
    write: Write,
    since: Instant,
    memory: Reservation,
}

impl WriteQueue {
    pub(super) fn new() -> WriteQueue {
        WriteQueue {
            window_cost: WINDOW_COST,
            ..WriteQueue::default()
        }
    }

    /// Adds a write to `to_raft` or to the queue, or refuses it with etcd's error for overload.
    pub(super) fn push(
        &mut self,
        write: Write,
        budget: &Budget,
        now: Instant,
        to_raft: &mut Vec<RaftRequest>,
    ) -> Result<Admission, Status> {
        self.sequence += 1;
        let admission = Admission {
            connection: write.connection,
            sequence: self.sequence,
            cost: write.cost(),
        };
        if self.turns.is_empty() {
            if self.in_flight_cost < self.window_cost {
                self.connections.clear();
                self.propose(write, to_raft);
                return Ok(admission);
            }
            self.idle_at = now + IDLE_INTERVAL;
        }
        if self.connections.len() >= self.turns.len() + IDLE_CONNECTIONS_MAX {
            self.connections
                .retain(|_, connection| !connection.queued.is_empty());
        }
        let connection = self.connections.entry(write.connection).or_default();
        // Move the connection up to the current virtual time, so that it can't save up turns while it is idle.
        connection.position = connection.position.max(self.position);
        let oldest = connection
            .queued
            .first_key_value()
            .map(|(_, queued)| queued.since);
        if oldest.is_none() && connection.position + write.cost() <= self.position + ALLOWANCE_COST {
            connection.position += write.cost();
            self.propose(write, to_raft);
            return Ok(admission);
        }
        let bytes = OVERHEAD_BYTES + write.entry.len();
        let is_full = connection.bytes + bytes > budget.limit() / CONNECTION_DIVISOR
            && budget.total_for(Purpose::Writes) >= budget.limit() / MEMORY_DIVISOR;
        if is_full || oldest.is_some_and(|since| now >= since + WAIT_MAX) {
            return Err(error::REQUEST_TOO_MANY_REQUESTS);
        }
        let memory = budget
            .try_reserve(Purpose::Writes, bytes)
            .map_err(|_| error::REQUEST_TOO_MANY_REQUESTS)?;
        connection.bytes += bytes;
        self.turns.insert((connection.position, write.connection));
        connection.queued.insert(
            self.sequence,
            Queued {
                write,
                since: now,
                memory,
            },
        );
        Ok(admission)
    }

    /// Frees a write's part of the window when its result arrives. `admission` is `None` if the call has already ended.
    pub(super) fn finish(&mut self, id: u64, admission: Option<Admission>) {
        self.last_finished = self.last_finished.max(id);
        if admission.is_none() {
            self.charges.remove(&id);
        }
        let cost = match admission {
            // If the write is still queued, the result must belong to an entry that another process proposed with the
            // same ID. Our write never entered the window, so there is nothing to free.
            Some(admission) if self.take(admission.connection, admission.sequence, 0).is_some() => 0,
            Some(admission) => admission.cost,
            None => self.abandoned.remove(&id).map_or(0, |(cost, ..)| cost),
        };
        self.free_window(cost);
    }

    fn free_window(&mut self, cost: u64) {
        assert!(
            cost <= self.in_flight_cost,
            "the write window must not release more than was reserved"
        );
        self.in_flight_cost -= cost;
    }

    /// Handles a write whose call has ended without a result. A write that is still queued is dropped. A write that is
    /// in flight keeps counting towards the window, because otherwise clients with short deadlines could push their
    /// whole backlog into the raft log.
    pub(super) fn abandon(&mut self, id: u64, admission: Admission, charge: Charge, now: Instant) {
        self.forget_lost(now);
        if self.take(admission.connection, admission.sequence, 0).is_none() {
            self.abandoned.insert(id, (admission.cost, now));
            self.charges
                .extend((!charge.is_empty()).then_some((id, (now, charge))));
        }
    }

    /// Whether a write has not been proposed yet.
    pub(super) fn is_queued(&self, admission: Admission) -> bool {
        let connection = self.connections.get(&admission.connection);
        connection.is_some_and(|connection| connection.queued.contains_key(&admission.sequence))
    }

    /// Stops counting a write towards the window once [`WAIT_MAX`] has passed since its call ended. A proposal that a
    /// failed leader has dropped never gets a result, and would otherwise occupy the window forever.
    pub(super) fn forget_lost(&mut self, now: Instant) {
        while self.next_charge_ends().is_some_and(|end| now >= end) {
            self.charges.pop_first();
        }
        while let Some(first) = self.abandoned.first_entry()
            && now >= first.get().1 + WAIT_MAX
        {
            let (cost, ..) = first.remove();
            self.free_window(cost);
        }
    }

    /// When [`WriteQueue::forget_lost`] gives back the oldest room, for which the writes of other threads may be waiting.
    pub(super) fn next_charge_ends(&self) -> Option<Instant> {
        let (id, (abandoned, _)) = self.charges.first_key_value()?;
        // Unless a later write has overtaken it, we may merely be lagging.
        Some(
            *abandoned
                + if *id < self.last_finished {
                    WAIT_MAX
                } else {
                    CHARGE_MAX
                },
        )
    }

    /// The total cost of the in-flight writes whose calls are still open.
    pub(super) fn load(&self) -> u64 {
        let abandoned: u64 = self.abandoned.values().map(|(cost, ..)| cost).sum();
        self.in_flight_cost - abandoned
    }

    pub(super) fn is_empty(&self) -> bool {
        self.in_flight_cost == 0 && self.charges.is_empty()
    }

    /// When to call [`WriteQueue::release`] at the latest. `None` if no write is queued.
    pub(super) fn next_release(&self) -> Option<Instant> {
        (!self.turns.is_empty()).then_some(self.idle_at)
    }

    /// Moves the writes that may be proposed now to `to_raft`. `is_idle` says whether all committed entries are applied.
    pub(super) fn release(&mut self, now: Instant, is_idle: bool, to_raft: &mut Vec<RaftRequest>) {
        self.forget_lost(now);
        let mut cost_max = self.window_cost;
        if now >= self.idle_at {
            self.idle_at = now + IDLE_INTERVAL;
            if is_idle {
                cost_max += self.in_flight_cost;
            }
        }
        while self.in_flight_cost < cost_max
            && let Some(write) = self.take_next()
        {
            self.idle_at = now + IDLE_INTERVAL;
            self.propose(write, to_raft);
        }
    }

    fn take_next(&mut self) -> Option<Write> {
        let (position, number) = *self.turns.first()?;
        let (sequence, Queued { write, .. }) = self.connections.get(&number)?.queued.first_key_value()?;
        self.position = position;
        let cost_max = (DELAY_COST_MAX / self.turns.len() as u64).max(1);
        self.take(number, *sequence, write.cost().min(cost_max))
    }

    /// Takes a write out of the queue, and adds `cost` to the position of its connection.
    fn take(&mut self, number: u64, sequence: u64, cost: u64) -> Option<Write> {
        let connection = self.connections.get_mut(&number)?;
        let Queued { write, memory, .. } = connection.queued.remove(&sequence)?;
        connection.bytes -= memory.bytes();
        self.turns.remove(&(connection.position, number));
        connection.position += cost;
        if !connection.queued.is_empty() {
            self.turns.insert((connection.position, number));
        }
        Some(write)
    }

    fn propose(&mut self, write: Write, to_raft: &mut Vec<RaftRequest>) {
        self.in_flight_cost += write.cost();
        to_raft.push(RaftRequest::Propose {
            id: write.id,
            data: write.entry,
        });
    }
}

impl Write {
    fn cost(&self) -> u64 {
        (self.operations.max(1) + self.entry.len() / BYTES_PER_COST) as u64
    }
}

/// Counts the operations in the longer branch of a transaction, including nested ones.
pub(super) fn operations_of(txn: &TxnRequest) -> usize {
    let count = |op: &RequestOp| match &op.request {
        Some(Request::RequestTxn(nested)) => 1 + operations_of(nested),
        _ => 1,
    };
    usize::max(
        txn.success.iter().map(count).sum(),
        txn.failure.iter().map(count).sum(),
    )
}
