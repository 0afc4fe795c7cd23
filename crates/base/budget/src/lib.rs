//! Tracks the memory that a server holds on behalf of its clients, and decides who is refused when it runs short.
//!
//! The server has one root [`Budget`], and each connection has a child. Any memory held for a client is covered by a
//! [`Reservation`], which counts against both budgets until it is dropped. This crate only does the accounting, and
//! never allocates that memory or waits for it.
//!
//! The more a connection already holds, the sooner it is refused, so a greedy client always leaves room for the others.
//! (Network switches share their packet buffers this way, and call it dynamic thresholds.) A connection counts as
//! *large* once it holds more than roughly 1/256 of the limit. In the table, `total` is the memory held by all
//! connections, and `own` is the memory held by the connection that is asking for more.
//!
//! | share of the limit | compared with | what happens beyond it |
//! |---|---|---|
//! | 10/16 | `total + own` | A large connection gets no large reservations, and its optional work waits. |
//! | 12/16 | `total + own` | A large connection gets no reservations at all. |
//! | 14/16 | `total` | The optional work of small connections waits too. |
//! | 15/16 | `total` | The largest connections are evicted, until the others hold at most 13/16. |
//! | 16/16 | `total` | Small connections are refused too. |
//!
//! Eviction handles a client that spreads its load over many small connections. The same rules are applied a second
//! time to the connections that haven't logged in, using a quarter of the limit, so that anonymous clients can't crowd
//! out authenticated ones. docs/decisions/memory.md explains the design.

#![cfg_attr(test, allow(clippy::unwrap_used))]

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicIsize, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::task::Poll;

use atomic_waker::AtomicWaker;
use bytes::Bytes;
use mutex::lock;

/// The thresholds from the table in the crate documentation, in sixteenths of the limit.
const BULK: usize = 10;
const LARGE_CONNECTION: usize = 12;
const AFTER_EVICTION: usize = 13;
const SHORTAGE: usize = 14;
const EVICTION: usize = 15;
const FULL: usize = 16;

/// The limit of a budget that refuses nothing. It is small enough that adding a few such values cannot overflow.
const UNLIMITED: usize = usize::MAX / 16;
/// A reservation counts as large once it grows beyond this many bytes.
const SMALL_RESERVATION_BYTES: usize = 16 << 10;
/// A connection that holds at most this many bytes always counts as small, and so is among the last to be refused
/// memory. The usual threshold is 1/256 of the limit, but with a low limit that wouldn't be enough for even a few
/// calls.
const SMALL_CONNECTION_BYTES: usize = 64 << 10;
/// When a connection holds more than this many bytes, [`Budget::is_crowded`] tells the caller to reset its stalled
/// streams, however high the memory limit is. Otherwise its stalled watchers would soon hold up its healthy watchers.
const CROWDED_BYTES: usize = 192 << 20;
/// The bit in [`Connection::state`] that is set once the client has logged in.
const HAS_LOGIN: usize = 1 << (usize::BITS - 1);

/// A handle to the memory budget of a whole server, or of one connection. Clones refer to the same budget.
///
/// The default value tracks nothing and never refuses. It is meant for the server's own work, such as health checks.
#[derive(Clone, Debug, Default)]
pub struct Budget(Option<Arc<Account>>);

/// What memory is held for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Purpose {
    /// Connections and their buffers.
    #[default]
    Connections,
    /// Open calls and streams, with their headers and messages.
    Requests,
    /// Write requests that are waiting in a queue.
    Writes,
    /// Responses that their clients have not received.
    Responses,
    /// Watchers.
    Watchers,
    /// Watch events.
    Events,
}

impl Purpose {
    /// All purposes, with their names in metrics.
    pub const ALL: [(Purpose, &str); 6] = [
        (Purpose::Connections, "connections"),
        (Purpose::Requests, "requests"),
        (Purpose::Writes, "writes"),
        (Purpose::Responses, "responses"),
        (Purpose::Watchers, "watchers"),
        (Purpose::Events, "events"),
    ];
}

/// The budget has no room for a reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refused;

#[derive(Debug)]
struct Account {
    root: Arc<Root>,
    /// The connection that this account charges. The root budget charges its own reservations to a dummy connection,
    /// which has ID 0 and is never evicted.
    connection: Arc<Connection>,
}

#[derive(Debug, Default)]
struct Root {
    limit: usize,
    /// The bytes of all connections, indexed by [`Purpose`].
    used: [AtomicUsize; Purpose::ALL.len()],
    /// The bytes held by all connections that haven't logged in. The count can briefly be negative while a connection
    /// is logging in.
    anonymous: AtomicIsize,
    last_id: AtomicU64,
    connections: Mutex<BTreeMap<u64, Arc<Connection>>>,
    refusals: AtomicU64,
    evictions: AtomicU64,
}

#[derive(Debug, Default)]
struct Connection {
    id: u64,
    /// The number of bytes that the connection holds, combined with the [`HAS_LOGIN`] flag.
    ///
    /// Both a login and a release of memory subtract bytes from [`Root::anonymous`], and they can race. Keeping the
    /// count and the flag in one atomic ensures that each byte is subtracted exactly once.
    state: AtomicUsize,
    is_evicted: AtomicBool,
    /// The task that closes the connection after an eviction.
    waker: AtomicWaker,
}

/// A set of connections that share a memory limit. One pool contains all connections, and a second pool contains only
/// those that haven't logged in.
#[derive(Clone, Copy)]
struct Pool {
    limit: usize,
    total: usize,
    is_anonymous: bool,
}

/// The default budget limit for a process that may use `memory_bytes` of memory.
///
/// The limit is normally a quarter of that memory, because the index, the data file's cache and the Raft log need the
/// rest. It is never below 32 MiB. Since few healthy workloads need more than 1 GiB, it is capped at 1 GiB or 1/32 of
/// the memory, whichever is larger.
pub fn default_limit(memory_bytes: usize) -> usize {
    (memory_bytes / 4).clamp(32 << 20, 1 << 30).max(memory_bytes / 32)
}

impl Budget {
    /// Creates the root budget of a server.
    pub fn new(limit_bytes: usize) -> Budget {
        let root = Arc::new(Root {
            limit: limit_bytes.min(UNLIMITED),
            ..Root::default()
        });
        let connection = Arc::default();
        let budget = Budget(Some(Arc::new(Account { root, connection })));
        budget.log_in();
        budget
    }

    /// Creates the budget of a new, anonymous connection. Close the connection when it is [evicted](Self::evicted).
    pub fn child(&self) -> Budget {
        Budget(self.root().cloned().map(|root| {
            let connection = Arc::new(Connection {
                id: root.last_id.fetch_add(1, Relaxed) + 1,
                ..Connection::default()
            });
            lock(&root.connections).insert(connection.id, connection.clone());
            Arc::new(Account { root, connection })
        }))
    }

    /// A number that no other connection has, or 0 if this is not the budget of a connection.
    pub fn id(&self) -> u64 {
        self.connection().map_or(0, |connection| connection.id)
    }

    /// Exempts the connection from the stricter limit for anonymous clients. Also call this if authentication is
    /// disabled.
    pub fn log_in(&self) {
        let Some(account) = &self.0 else { return };
        let state = account.connection.state.fetch_or(HAS_LOGIN, Relaxed);
        if state & HAS_LOGIN == 0 {
            account.root.anonymous.fetch_sub(state as isize, Relaxed);
        }
    }

    /// Whether this is the budget of a connection that has not [logged in](Self::log_in).
    pub fn is_anonymous(&self) -> bool {
        self.connection().is_some_and(Connection::is_anonymous)
    }

    /// Reserves memory unconditionally, for example because it is already allocated. This may evict connections.
    pub fn reserve(&self, purpose: Purpose, bytes: usize) -> Reservation {
        let mut reservation = Reservation {
            budget: self.clone(),
            purpose,
            bytes: 0,
        };
        reservation.set(bytes);
        reservation
    }

    /// Reserves memory if the connection's share allows it. The check isn't atomic, so concurrent callers may
    /// overshoot.
    pub fn try_reserve(&self, purpose: Purpose, bytes: usize) -> Result<Reservation, Refused> {
        let mut reservation = self.reserve(purpose, 0);
        reservation.try_set(bytes)?;
        Ok(reservation)
    }

    /// Charges `response` to this budget until the returned buffer and all its slices have been dropped. [Very
    /// small](Self::negligible_bytes) responses aren't charged.
    pub fn hold(&self, response: Bytes) -> Bytes {
        if response.len() < self.negligible_bytes() {
            return response;
        }
        let bytes = self.cap(response.len());
        self.reserve(Purpose::Responses, bytes).attach(response)
    }

    /// Like [`hold`](Self::hold), but fails if the budget has no room for the response. Use it for requests that
    /// changed nothing, whose response can safely be replaced by an error.
    pub fn try_hold(&self, response: Bytes) -> Result<Bytes, Refused> {
        if response.len() < self.negligible_bytes() {
            return Ok(response);
        }
        let bytes = self.cap(response.len());
        Ok(self.try_reserve(Purpose::Responses, bytes)?.attach(response))
    }

    /// Responses smaller than this many bytes aren't charged to the budget individually. The fixed amount that the
    /// caller reserves for each stream must be large enough to cover them.
    pub fn negligible_bytes(&self) -> usize {
        (self.limit() / 1024).min(4 << 10)
    }

    /// Returns how many bytes to charge for a message of `bytes` bytes that can't be split up. The charge is capped at
    /// an eighth of the limit that applies to this connection, because a very large message could otherwise never be
    /// sent.
    pub fn cap(&self, bytes: usize) -> usize {
        bytes.min(self.limit() / if self.is_anonymous() { 32 } else { 8 })
    }

    /// Whether the connection may begin optional work whose size is not known in advance, such as reading ahead.
    pub fn has_room(&self) -> bool {
        self.allows(0, SHORTAGE, BULK)
    }

    /// Whether this is a large connection that already holds half the memory it may use before
    /// [`has_room`](Self::has_room) becomes false. If so, the caller should reset the connection's stalled streams,
    /// before their memory causes its other calls to be refused.
    pub fn is_crowded(&self) -> bool {
        let own = self.own();
        let is_crowded = |pool: Pool| !pool.is_small(own) && !pool.is_within(3 * own, BULK);
        own > SMALL_CONNECTION_BYTES && (own > CROWDED_BYTES || self.pools().any(is_crowded))
    }

    /// Whether memory is so short that [`has_room`](Self::has_room) is false even for connections that hold very
    /// little.
    pub fn is_short(&self) -> bool {
        !self.pools().all(|pool| pool.is_within(0, SHORTAGE))
    }

    /// Evicts the largest connections if memory [is short](Self::is_short). Call it when optional work has waited too long.
    pub fn make_room(&self) {
        self.evict_beyond(SHORTAGE);
    }

    /// Whether the connection must be closed to free its memory.
    pub fn is_evicted(&self) -> bool {
        self.connection()
            .is_some_and(|connection| connection.is_evicted.load(Relaxed))
    }

    /// Waits until the connection [is evicted](Self::is_evicted). Only the task that has polled last is woken.
    pub async fn evicted(&self) {
        poll_fn(|cx| {
            self.connection().inspect(|own| own.waker.register(cx.waker()));
            if self.is_evicted() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }

    /// The limit of the root, in bytes.
    pub fn limit(&self) -> usize {
        self.root().map_or(UNLIMITED, |root| root.limit)
    }

    /// The bytes that this connection holds, or for the root the bytes of all connections.
    pub fn used(&self) -> usize {
        match self.root() {
            Some(root) if self.id() == 0 => root.total(),
            _ => self.own(),
        }
    }

    /// The bytes that all connections together hold for one purpose.
    pub fn total_for(&self, purpose: Purpose) -> usize {
        self.root()
            .map_or(0, |root| root.used[purpose as usize].load(Relaxed))
    }

    /// How many reservations the root has refused.
    pub fn refusals(&self) -> u64 {
        self.root().map_or(0, |root| root.refusals.load(Relaxed))
    }

    /// How many connections the root has evicted.
    pub fn evictions(&self) -> u64 {
        self.root().map_or(0, |root| root.evictions.load(Relaxed))
    }

    fn root(&self) -> Option<&Arc<Root>> {
        Some(&self.0.as_ref()?.root)
    }

    fn connection(&self) -> Option<&Connection> {
        Some(&self.0.as_ref()?.connection)
    }

    fn own(&self) -> usize {
        self.connection().map_or(0, Connection::used)
    }

    /// Returns the pools (groups of connections with a shared limit) that this connection belongs to. The pool of
    /// anonymous connections comes first if it applies, followed by the pool of all connections.
    fn pools(&self) -> impl Iterator<Item = Pool> {
        let anonymous = self.root().filter(|_| self.is_anonymous()).map(|root| Pool {
            limit: root.limit / 4,
            total: root.anonymous.load(Relaxed).max(0) as usize,
            is_anonymous: true,
        });
        let all = self.root().map(|root| Pool {
            limit: root.limit,
            total: root.total(),
            is_anonymous: false,
        });
        anonymous.into_iter().chain(all)
    }

    /// Whether the connection may reserve `more` bytes on top of what it holds. The threshold is `if_small` if the
    /// connection would still count as small afterwards, and `if_large` otherwise. Both are in sixteenths of the limit.
    fn allows(&self, more: usize, if_small: usize, if_large: usize) -> bool {
        let own = self.own() + more;
        self.pools().all(|pool| match pool.is_small(own) {
            true => pool.is_within(more, if_small),
            false => pool.is_within(more + own, if_large),
        })
    }

    /// Adds `change`, which may be negative, to the connection and to the root.
    fn add(&self, purpose: Purpose, change: isize) {
        let Some(account) = &self.0 else { return };
        // Atomic additions wrap around, so adding the two's complement subtracts.
        account.root.used[purpose as usize].fetch_add(change as usize, Relaxed);
        if account.connection.state.fetch_add(change as usize, Relaxed) & HAS_LOGIN == 0 {
            account.root.anonymous.fetch_add(change, Relaxed);
        }
        if change > 0 {
            self.evict_beyond(EVICTION);
        }
    }

    fn evict_beyond(&self, threshold: usize) {
        for pool in self.pools().filter(|pool| !pool.is_within(0, threshold)) {
            self.root().inspect(|root| root.evict(pool));
        }
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        lock(&self.root.connections).remove(&self.connection.id);
    }
}

impl Root {
    fn total(&self) -> usize {
        self.used.iter().map(|used| used.load(Relaxed)).sum()
    }

    /// Evicts the connections that hold the most memory in `pool`. Connections that were evicted earlier are already
    /// closing, so their memory counts as free.
    fn evict(&self, pool: Pool) {
        let connections = lock(&self.connections);
        let mut excess = pool.total.saturating_sub(pool.share(AFTER_EVICTION));
        let mut candidates = Vec::new();
        for connection in connections.values() {
            if pool.is_anonymous && !connection.is_anonymous() {
                continue;
            }
            match connection.is_evicted.load(Relaxed) {
                true => excess = excess.saturating_sub(connection.used()),
                false => candidates.push((connection.used(), connection)),
            }
        }
        // The connections that were evicted earlier are about to free their memory. If that leaves only a small excess,
        // don't evict any more.
        if excess <= pool.share(SHORTAGE - AFTER_EVICTION) {
            return;
        }
        candidates.sort_by_key(|(used, _)| Reverse(*used));
        for (used, connection) in candidates {
            if excess == 0 || used == 0 {
                break;
            }
            excess = excess.saturating_sub(used);
            self.evictions.fetch_add(1, Relaxed);
            connection.is_evicted.store(true, Relaxed);
            connection.waker.wake();
        }
    }
}

impl Connection {
    fn used(&self) -> usize {
        self.state.load(Relaxed) & !HAS_LOGIN
    }

    fn is_anonymous(&self) -> bool {
        self.state.load(Relaxed) & HAS_LOGIN == 0
    }
}

impl Pool {
    fn share(self, sixteenths: usize) -> usize {
        self.limit / 16 * sixteenths
    }

    fn is_within(self, more: usize, sixteenths: usize) -> bool {
        self.total + more <= self.share(sixteenths)
    }

    fn is_small(self, own: usize) -> bool {
        own <= (self.limit / 256)
            .max(SMALL_CONNECTION_BYTES)
            .min(self.limit / 16)
    }
}

/// Counts bytes against a [`Budget`] until it is dropped. The default value belongs to no budget.
#[derive(Debug, Default)]
#[must_use = "dropping a reservation releases it"]
pub struct Reservation {
    budget: Budget,
    purpose: Purpose,
    bytes: usize,
}

impl Reservation {
    /// The reserved bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The budget that this reservation counts against.
    pub fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Changes the size, whether or not there is room. See [`Budget::reserve`].
    pub fn set(&mut self, bytes: usize) {
        let bytes = bytes.min(UNLIMITED);
        let before = std::mem::replace(&mut self.bytes, bytes);
        if bytes != before {
            self.budget.add(self.purpose, bytes as isize - before as isize);
        }
    }

    /// Resizes the reservation if the budget allows it, and otherwise leaves it unchanged. Shrinking always succeeds.
    pub fn try_set(&mut self, bytes: usize) -> Result<(), Refused> {
        let more = bytes.min(UNLIMITED).saturating_sub(self.bytes);
        let is_bulk = bytes > SMALL_RESERVATION_BYTES;
        let if_large = if is_bulk { BULK } else { LARGE_CONNECTION };
        if more > 0 && !self.budget.allows(more, FULL, if_large) {
            self.budget.root().map(|root| root.refusals.fetch_add(1, Relaxed));
            return Err(Refused);
        }
        self.set(bytes);
        Ok(())
    }

    /// Ties this reservation to `bytes`, so that it is released when the last slice of the returned buffer is dropped.
    pub fn attach(self, bytes: Bytes) -> Bytes {
        struct Attached(Bytes, #[allow(dead_code)] Reservation);

        impl AsRef<[u8]> for Attached {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }

        Bytes::from_owner(Attached(bytes, self))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.set(0);
    }
}
