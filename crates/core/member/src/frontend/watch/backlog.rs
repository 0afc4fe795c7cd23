//! Limits the unsent watch responses of each connection. A per-stream limit isn't enough, because one connection can
//! have thousands of streams.
//!
//! A connection is *full* when it reaches its limit or its memory budget has no room. Its streams then stop receiving
//! events and wait in a queue. Once the client has read some responses, they catch up from the store's history, so no
//! event is lost.
//!
//! A client may read some of its streams and ignore others. We detect such *stalled* streams and raise the connection's
//! limit, so that they don't block the streams that the client does read.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use api::clock::Instant;
use budget::{Budget, Purpose, Reservation};

use crate::frontend::Token;
use crate::ids::IdMap;

/// The limit on unsent bytes across all watch streams of a connection. An event counts once for each watcher that
/// receives it.
const CONNECTION_BYTES: usize = 32 << 20;
/// A connection's limit on unsent bytes is raised to make up for streams that the client isn't reading, but by at most
/// this factor.
const STALLED_FACTOR_MAX: usize = 8;
/// If none of a connection's waiting streams has resumed for this long, we assume that the connection's unsent bytes
/// belong to stalled streams, which the client isn't reading.
const STALL_INTERVAL: Duration = Duration::from_millis(250);
/// If memory has been short for this many stall checks in a row and no waiting stream has resumed, the connections that
/// use the most memory are evicted.
const SHORTAGES_BEFORE_EVICTION: u32 = 20;
/// A stream is charged at most `1 / CHARGE_DIVISOR` of the memory budget's limit. The cap is needed because a stream
/// may queue a revision of any size as long as memory isn't short. A single huge revision could otherwise exhaust the
/// budget and get a connection evicted.
const CHARGE_DIVISOR: usize = 32;

/// The connections that have watch streams, by the IDs of their budgets.
#[derive(Debug, Default)]
pub(super) struct Backlogs {
    /// See [`CONNECTION_BYTES`].
    pub(super) connection_bytes: usize,
    connections: IdMap<u64, Backlog>,
    /// A round-robin queue of the connections that have waiting streams and may now have room for them.
    ready: VecDeque<u64>,
    /// Whether any stream has had to wait for room on its connection since the last check for stalled streams.
    has_waiting: bool,
    /// How many consecutive stall checks have found memory short, without any stream resuming in between.
    shortages: u32,
    next_search: Instant,
    last_ticket: u64,
}

#[derive(Debug, Default)]
struct Backlog {
    streams: usize,
    bytes: usize,
    /// The part of `bytes` that belongs to streams that the client isn't reading. It doesn't count towards the
    /// connection's limit.
    stalled_bytes: usize,
    /// Whether there has been activity in `waiting` since the last stall check: either a stream has resumed, or the
    /// first stream has begun to wait.
    has_moved: bool,
    /// How much of `bytes` is charged to the budget (see [`CHARGE_DIVISOR`]). The reservation in `memory` is only
    /// updated when the two differ noticeably.
    charged_bytes: usize,
    memory: Reservation,
    /// The waiting streams, keyed by tickets that give their order of arrival.
    waiting: BTreeMap<u64, Token>,
    is_ready: bool,
}

/// Tracks how much of a connection's unsent bytes belong to one of its streams.
#[derive(Debug, Default)]
pub(super) struct Share {
    connection: u64,
    bytes: usize,
    /// The ticket that the stream got when it last joined its connection's queue.
    ticket: u64,
}

impl Backlogs {
    pub(super) fn new() -> Backlogs {
        Backlogs {
            connection_bytes: CONNECTION_BYTES,
            ..Backlogs::default()
        }
    }

    /// Registers a stream. The member's internal streams have no budget and are never limited.
    pub(super) fn open(&mut self, budget: &Budget) -> Share {
        let connection = budget.id();
        let backlog = self.connections.entry(connection).or_insert_with(|| Backlog {
            memory: budget.reserve(Purpose::Events, 0),
            ..Backlog::default()
        });
        backlog.streams += 1;
        Share {
            connection,
            ..Share::default()
        }
    }

    pub(super) fn close(&mut self, mut share: Share) {
        self.count(&mut share, 0);
        let backlog = self.backlog_mut(share.connection);
        backlog.waiting.remove(&share.ticket);
        backlog.streams -= 1;
        if backlog.streams == 0 {
            assert_eq!(
                backlog.bytes, 0,
                "a connection without watch streams must have no unsent watch bytes"
            );
            self.connections.remove(&share.connection);
        }
    }

    pub(super) fn budget(&self, share: &Share) -> &Budget {
        self.connections[&share.connection].memory.budget()
    }

    pub(super) fn is_full(&self, share: &Share) -> bool {
        share.connection != 0 && self.connections[&share.connection].is_full(self.connection_bytes)
    }

    /// Sets the unsent bytes of a stream.
    pub(super) fn count(&mut self, share: &mut Share, bytes: usize) {
        let backlog = self.backlog_mut(share.connection);
        let before = std::mem::replace(&mut share.bytes, bytes);
        backlog.bytes = backlog.bytes + bytes - before;
        backlog.stalled_bytes = backlog.stalled_bytes.min(backlog.bytes);
        let budget = backlog.memory.budget();
        let charge = |bytes: usize| bytes.min(budget.limit() / CHARGE_DIVISOR);
        backlog.charged_bytes = backlog.charged_bytes + charge(bytes) - charge(before);
        // Update the memory budget only for noticeable changes, because all front threads share it.
        if backlog.bytes == 0
            || backlog.charged_bytes.abs_diff(backlog.memory.bytes()) >= budget.negligible_bytes()
        {
            backlog.memory.set(backlog.charged_bytes);
        }
        if !backlog.waiting.is_empty() {
            self.schedule(share.connection);
        }
    }

    /// Makes a stream wait for room on its connection, unless it is already waiting.
    pub(super) fn wait(&mut self, share: &mut Share, token: Token) {
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        let backlog = self.backlog_mut(share.connection);
        if !backlog.waiting.contains_key(&share.ticket) {
            share.ticket = ticket;
            backlog.has_moved |= backlog.waiting.is_empty();
            backlog.waiting.insert(ticket, token);
        }
        self.has_waiting = true;
        self.schedule(share.connection);
    }

    /// When to call [`Backlogs::tick`].
    pub(super) fn next_tick(&self) -> Option<Instant> {
        self.has_waiting.then_some(self.next_search)
    }

    /// Raises the limits of the connections with stalled streams, and lets streams continue if memory has become free.
    pub(super) fn tick(&mut self, now: Instant) {
        if self.next_tick().is_none_or(|at| now < at) {
            return;
        }
        self.next_search = now + STALL_INTERVAL;
        let stalled_bytes_max = self.connection_bytes.saturating_mul(STALLED_FACTOR_MAX - 1);
        let oldest = |(id, backlog): (&u64, &Backlog)| Some((*backlog.waiting.keys().next()?, *id));
        let waiting: BTreeMap<u64, u64> = self.connections.iter().filter_map(oldest).collect();
        self.has_waiting = !waiting.is_empty();
        let mut is_short = false;
        for connection in waiting.into_values() {
            let backlog = self.backlog_mut(connection);
            if !std::mem::take(&mut backlog.has_moved) {
                backlog.stalled_bytes = backlog.bytes.min(stalled_bytes_max);
            }
            let budget = self.connections[&connection].memory.budget();
            is_short |= budget.is_short();
            if self.shortages >= SHORTAGES_BEFORE_EVICTION {
                budget.make_room();
            }
            self.schedule(connection);
        }
        self.shortages = if is_short {
            self.shortages.saturating_add(1)
        } else {
            0
        };
    }

    /// Whether [`Backlogs::take_next`] may return a stream.
    pub(super) fn has_next(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Takes the first waiting stream of the next connection that has room.
    pub(super) fn take_next(&mut self) -> Option<Token> {
        while let Some(connection) = self.ready.pop_front() {
            let Some(backlog) = self.connections.get_mut(&connection) else {
                continue;
            };
            backlog.is_ready = false;
            if backlog.may_continue(self.connection_bytes)
                && let Some((_, token)) = backlog.waiting.pop_first()
            {
                backlog.has_moved = true;
                self.shortages = 0;
                self.schedule(connection);
                return Some(token);
            }
        }
        None
    }

    fn schedule(&mut self, connection: u64) {
        if let Some(backlog) = self.connections.get_mut(&connection)
            && backlog.may_continue(self.connection_bytes)
            && !std::mem::replace(&mut backlog.is_ready, true)
        {
            self.ready.push_back(connection);
        }
    }

    fn backlog_mut(&mut self, connection: u64) -> &mut Backlog {
        let backlog = self.connections.get_mut(&connection);
        backlog.expect("a connection stays until its last stream is closed")
    }
}

impl Backlog {
    fn is_full(&self, bytes_max: usize) -> bool {
        let budget = self.memory.budget();
        match self.bytes - self.stalled_bytes {
            // The connection has no unsent watch data, apart from stalled streams. Count it as full only if the whole
            // member is short of memory. If we checked the connection's own budget, its other calls could starve its
            // watchers.
            0 => budget.is_short(),
            moving => moving >= bytes_max || !budget.has_room(),
        }
    }

    fn may_continue(&self, bytes_max: usize) -> bool {
        !self.waiting.is_empty() && !self.is_full(bytes_max)
    }
}
