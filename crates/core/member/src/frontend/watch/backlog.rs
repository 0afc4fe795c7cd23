//! Limits the unsent watch responses of each connection. A per-stream limit isn't enough, because one connection can
//! have thousands of streams.
//!
//! A connection is *full* when it reaches its limit or its memory budget has no room. Its streams then stop receiving
//! events and wait in a queue. Once the client has read some responses, they catch up from the store's history, so no
//! event is lost.
//!
//! Waiting streams take *turns*. If they all shared the connection evenly, a flood of watches that need history would
//! make each of them too slow for its client, so a stream keeps its place at the front until it has caught up or used up
//! its turn.
//!
//! A client may read some of its streams and ignore others. We detect such *stalled* streams and raise the connection's
//! limit, so that they don't block the streams that the client does read.

use std::cmp::Reverse;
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

/// How many bytes a stream may queue in one turn.
const TURN_BYTES: usize = 4 << 20;
/// Behind this many waiting streams, a new stream would probably be served after its client has given up. It then goes
/// ahead of them instead (adaptive LIFO).
const LONG_QUEUE: usize = 128;
/// One in this many turns goes to the stream that has waited longest, so that new streams can't starve it.
const OLDEST_EVERY: u64 = 4;

/// A stream's place in the queue of its connection, by a ticket that gives the order of arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    InTurn(u64),
    Ahead(Reverse<u64>),
    InOrder(u64),
}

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
    waiting: BTreeMap<Place, Token>,
    /// Counts the turns for which a new stream was first in line. Every [`OLDEST_EVERY`]th goes to the oldest instead.
    turns: u64,
    is_ready: bool,
}

/// Tracks how much of a connection's unsent bytes belong to one of its streams.
#[derive(Debug, Default)]
pub(super) struct Share {
    connection: u64,
    bytes: usize,
    /// The place that the stream got when it last joined its connection's queue.
    place: Option<Place>,
    /// What is left of the stream's turn, in bytes.
    turn_bytes: usize,
    /// Whether the stream has had a turn or live events.
    is_established: bool,
}

impl Share {
    /// Call this when [`Backlogs::take_next`] has returned the stream.
    pub(super) fn resume(&mut self) {
        if self.turn_bytes == 0 {
            self.turn_bytes = TURN_BYTES;
        }
        self.is_established = true;
    }

    /// Ends the stream's turn, because one of its watchers has caught up.
    pub(super) fn caught_up(&mut self) {
        (self.turn_bytes, self.is_established) = (0, true);
    }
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
        if let Some(place) = share.place {
            backlog.waiting.remove(&place);
        }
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

    /// Whether other streams of the connection are waiting, and it isn't this stream's turn.
    pub(super) fn must_wait(&self, share: &Share) -> bool {
        share.turn_bytes == 0 && !self.connections[&share.connection].waiting.is_empty()
    }

    /// Sets the unsent bytes of a stream.
    pub(super) fn count(&mut self, share: &mut Share, bytes: usize) {
        let backlog = self.backlog_mut(share.connection);
        let before = std::mem::replace(&mut share.bytes, bytes);
        share.turn_bytes = share.turn_bytes.saturating_sub(bytes.saturating_sub(before));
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
        if share
            .place
            .is_none_or(|place| !backlog.waiting.contains_key(&place))
        {
            let place = if share.turn_bytes > 0 {
                Place::InTurn(ticket)
            } else if !share.is_established && backlog.waiting.len() >= LONG_QUEUE {
                Place::Ahead(Reverse(ticket))
            } else {
                Place::InOrder(ticket)
            };
            share.place = Some(place);
            backlog.has_moved |= backlog.waiting.is_empty();
            backlog.waiting.insert(place, token);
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
        let waiting: BTreeMap<Place, u64> = self.connections.iter().filter_map(oldest).collect();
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
                && let Some(token) = backlog.pop()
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
    fn pop(&mut self) -> Option<Token> {
        let mut place = *self.waiting.keys().next()?;
        if matches!(place, Place::Ahead(_)) {
            self.turns += 1;
            let oldest = self.waiting.range(Place::InOrder(0)..).next();
            if let Some((oldest, _)) = oldest.filter(|_| self.turns.is_multiple_of(OLDEST_EVERY)) {
                place = *oldest;
            }
        }
        self.waiting.remove(&place)
    }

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiting_stream_resumes_without_a_tick_once_its_connection_has_room() {
        let mut backlogs = Backlogs::new();
        let budget = Budget::default();
        let [mut full, mut waiting] = [(); 2].map(|()| backlogs.open(&budget));
        backlogs.count(&mut full, CONNECTION_BYTES);
        backlogs.wait(&mut waiting, Token(1));
        assert_eq!(backlogs.take_next(), None);
        backlogs.count(&mut full, 0);
        assert_eq!(backlogs.take_next(), Some(Token(1)));
    }

    #[test]
    fn a_long_queue_serves_unfinished_turns_and_new_streams_first_but_starves_nobody() {
        let mut backlogs = Backlogs::new();
        let budget = Budget::default();
        let mut shares: Vec<Share> = (0..LONG_QUEUE + 10).map(|_| backlogs.open(&budget)).collect();
        for (number, share) in (0..).zip(&mut shares) {
            backlogs.wait(share, Token(number));
        }
        let newest = shares.len() - 1;
        assert_eq!(backlogs.take_next(), Some(Token(newest as u64)));
        for (queued, next) in [(TURN_BYTES - 1, newest), (TURN_BYTES, newest - 1)] {
            shares[newest].resume();
            backlogs.count(&mut shares[newest], queued);
            backlogs.wait(&mut shares[newest], Token(newest as u64));
            assert_eq!(backlogs.take_next(), Some(Token(next as u64)));
        }
        assert_eq!(backlogs.take_next(), Some(Token(newest as u64 - 2)));
        assert_eq!(backlogs.take_next(), Some(Token(0)));
    }
}
