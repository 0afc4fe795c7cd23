//! A connection pool for HTTP calls to other members, such as the lease renewals that a follower forwards to the
//! leader.
//!
//! HTTP/1.1 needs a connection for each call in flight, so concurrency is limited per purpose and URL. For calls made
//! on behalf of clients, the limit grows gradually while calls are queueing. A call is retried only if none of it was
//! sent.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use api::url::Url;
use tokio::sync::Semaphore;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::timeout;

use crate::callbacks::HttpResponse;
use crate::client::{self, Call, CallError, HttpConnection, IDLE_TIMEOUT, Purpose};
use crate::dial::Dialer;
use crate::io::READ_TIMEOUT;
use crate::permit::Permit;

/// The maximum number of concurrent calls for each combination of purpose and URL. Each call needs its own connection.
/// For calls made on behalf of clients, the limit starts here and can grow.
const IN_FLIGHT_MAX: usize = 16;
/// While calls made on behalf of clients are queued, their concurrency limit grows by one per `GROWTH_INTERVAL`. A
/// distant leader may require hundreds of connections. We add them gradually, because that many TLS handshakes at once
/// would delay the raft heartbeats on this thread.
const GROWTH_INTERVAL: Duration = Duration::from_millis(10);
/// The most that a concurrency limit can grow in one step. The limit is only raised when a response arrives, and
/// responses come in batches, so one step may have to make up for several `GROWTH_INTERVAL`s.
const GROWTH_STEP_MAX: usize = 32;
/// How many connections may be opening at once, for each purpose and URL. A handshake with a large RSA key can take longer
/// than `GROWTH_INTERVAL`, and the leader's heartbeats wait behind all that have piled up.
const OPENING_MAX: usize = 4;
/// The base limit on idle connections, for all members together. The actual limit is higher by `added_max`, the amount
/// by which a concurrency limit can grow.
const IDLE_CONNECTIONS_MAX: usize = 64;
/// The maximum number of lease renewals in flight or queued per URL.
const RENEWALS_MAX: usize = 10_000;
/// The maximum number of calls in flight or queued per URL, for each purpose other than lease renewals.
const OTHER_CALLS_MAX: usize = 256;

/// The idle connections and concurrency limits for calls. Only used on the transport's thread.
#[derive(Default)]
pub(crate) struct Pool {
    idle: Rc<IdleConnections>,
    limiters: RefCell<BTreeMap<(Purpose, Url), Rc<Limiter>>>,
}

/// Limits the calls for one purpose and URL, so that an unresponsive member doesn't hold up any other calls.
struct Limiter {
    in_flight: Semaphore,
    opening: Semaphore,
    /// Calls that are in flight or wait for a permit.
    admitted: AtomicUsize,
    /// How far the concurrency limit has grown beyond [`IN_FLIGHT_MAX`].
    added: Cell<usize>,
    grown_at: Cell<Instant>,
    used_at: Cell<Instant>,
}

impl Default for Limiter {
    fn default() -> Limiter {
        Limiter {
            in_flight: Semaphore::new(IN_FLIGHT_MAX),
            opening: Semaphore::new(OPENING_MAX),
            admitted: AtomicUsize::new(0),
            added: Cell::new(0),
            grown_at: Cell::new(Instant::now()),
            used_at: Cell::new(Instant::now()),
        }
    }
}

impl Limiter {
    /// Raises the concurrency limit if calls are waiting, by one for each `GROWTH_INTERVAL` since it last grew.
    fn grow(&self, added_max: usize, now: Instant) {
        let added = self.added.get();
        let waiting = self
            .admitted
            .load(Ordering::SeqCst)
            .saturating_sub(IN_FLIGHT_MAX + added);
        let due = (now - self.grown_at.get()).div_duration_f32(GROWTH_INTERVAL) as usize;
        let more = due.min(GROWTH_STEP_MAX).min(waiting).min(added_max - added);
        if more > 0 {
            self.added.set(added + more);
            self.grown_at.set(now);
            self.in_flight.add_permits(more);
        }
    }

    /// Whether this limiter is still needed. We keep it for as long as an idle connection would be kept, so that a
    /// concurrency limit that has grown isn't lost in a short pause.
    fn is_in_use(&self) -> bool {
        self.admitted.load(Ordering::SeqCst) > 0 || self.used_at.get().elapsed() < IDLE_TIMEOUT
    }
}

/// Connections that wait for the next call.
#[derive(Default)]
struct IdleConnections {
    /// Ordered from least to most recently used.
    connections: RefCell<VecDeque<(Url, HttpConnection)>>,
    is_sweeping: Cell<bool>,
    /// How far a concurrency limit may grow beyond [`IN_FLIGHT_MAX`]. The pool keeps up to this many extra idle
    /// connections.
    added_max: usize,
}

impl IdleConnections {
    fn put(self: &Rc<IdleConnections>, url: Url, connection: HttpConnection) {
        {
            let mut connections = self.connections.borrow_mut();
            connections.retain(|(_, connection)| connection.may_be_kept());
            if connections.len() >= IDLE_CONNECTIONS_MAX + self.added_max {
                connections.pop_front();
            }
            connections.push_back((url, connection));
        }
        if !self.is_sweeping.replace(true) {
            spawn_local(self.clone().sweep());
        }
    }

    /// Takes the connection to `url` that was used last.
    fn take(&self, url: &Url) -> Option<HttpConnection> {
        let mut connections = self.connections.borrow_mut();
        connections.retain(|(_, connection)| connection.may_be_kept());
        let at = connections.iter().rposition(|(other, _)| other == url)?;
        connections.remove(at).map(|(_, connection)| connection)
    }

    /// A task that closes connections once they have been idle for too long. It exits when no idle connections are
    /// left, so that its timer doesn't keep waking up a member that makes no calls.
    async fn sweep(self: Rc<IdleConnections>) {
        loop {
            tokio::time::sleep(IDLE_TIMEOUT).await;
            let mut connections = self.connections.borrow_mut();
            connections.retain(|(_, connection)| connection.may_be_kept());
            if connections.is_empty() {
                self.is_sweeping.set(false);
                return;
            }
        }
    }
}

impl Pool {
    pub(crate) fn new(calls_in_flight_max: usize) -> Pool {
        Pool {
            idle: Rc::new(IdleConnections {
                added_max: calls_in_flight_max.saturating_sub(IN_FLIGHT_MAX),
                ..IdleConnections::default()
            }),
            ..Pool::default()
        }
    }

    /// Sends a call to `url`. The timeout of the call includes the wait for a permit.
    pub(crate) async fn call(
        &self,
        dialer: &Dialer,
        url: &Url,
        call: Call,
    ) -> Result<HttpResponse, CallError> {
        let key = (call.purpose, url.clone());
        let limiter = {
            let mut limiters = self.limiters.borrow_mut();
            limiters.retain(|_, limiter| limiter.is_in_use());
            limiters.entry(key).or_default().clone()
        };
        let response = self.call_within(&limiter, dialer, url, call).await;
        limiter.used_at.set(Instant::now());
        response
    }

    async fn call_within(
        &self,
        limiter: &Limiter,
        dialer: &Dialer,
        url: &Url,
        call: Call,
    ) -> Result<HttpResponse, CallError> {
        let admitted_max = match call.purpose {
            Purpose::Renewal => RENEWALS_MAX,
            Purpose::ClientRequest | Purpose::Internal => OTHER_CALLS_MAX,
        };
        let Some(_admission) = Permit::take(&limiter.admitted, admitted_max) else {
            return Err(CallError::Busy);
        };
        let may_grow = call.purpose != Purpose::Internal;
        let wait_max = call.timeout * 3 / 4;
        let response = timeout(call.timeout, async {
            // Spend only part of the call's timeout waiting for a permit. A call that got its permit just before the
            // timeout couldn't finish, and would only waste a connection.
            let permit = timeout(wait_max, limiter.in_flight.acquire()).await;
            let _permit = permit.map_err(|_| CallError::Timeout)?;
            self.exchange(limiter, dialer, url, call)
                .await
                .map_err(CallError::Failed)
        });
        let response = response.await.map_err(|_| CallError::Timeout)??;
        if may_grow {
            limiter.grow(self.idle.added_max, Instant::now());
        }
        Ok(response)
    }

    async fn exchange(
        &self,
        limiter: &Limiter,
        dialer: &Dialer,
        url: &Url,
        call: Call,
    ) -> Result<HttpResponse, String> {
        let mut request = client::request_for(url, call)?;
        let turn = loop {
            let mut connection = match self.idle.take(url) {
                Some(connection) => connection,
                None => {
                    let turn = limiter.opening.acquire().await;
                    // Another call may have finished meanwhile.
                    let Some(connection) = self.idle.take(url) else {
                        break turn;
                    };
                    connection
                }
            };
            match connection.try_send(request).await {
                Ok(response) => return self.finish(url, connection, response).await,
                Err(error) => match error.unsent {
                    // The peer had closed this idle connection before we sent anything, so try again on another
                    // connection.
                    Some(unsent) => request = *unsent,
                    None => return Err(error.reason),
                },
            }
        };
        let mut connection = HttpConnection::open(dialer, url, READ_TIMEOUT).await?;
        drop(turn);
        let response = connection.send(request).await?;
        self.finish(url, connection, response).await
    }

    async fn finish(
        &self,
        url: &Url,
        connection: HttpConnection,
        response: client::ResponseHead,
    ) -> Result<HttpResponse, String> {
        let response = client::read_response(response).await?;
        self.idle.put(url.clone(), connection);
        Ok(response)
    }
}

/// Sends a call to `url` and blocks until the response arrives. This is for start-up, before the transport exists.
///
/// # Errors
/// If there is no response.
pub fn call_and_wait(dialer: &Dialer, url: &Url, call: Call) -> Result<HttpResponse, CallError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .enable_time()
        .build()
        .map_err(|error| CallError::Failed(error.to_string()))?;
    let response =
        LocalSet::new().block_on(&runtime, async { Pool::default().call(dialer, url, call).await });
    runtime.shutdown_background();
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_rises_with_the_time_and_not_with_the_number_of_responses() {
        let limiter = Limiter::default();
        let start = limiter.grown_at.get();
        for (millis, admitted, permits) in [
            (5, 500, 16),
            (155, 500, 31),
            (156, 500, 31),
            (900, 33, 33),
            (2000, 500, 65),
            (3000, 500, 76),
        ] {
            limiter.admitted.store(admitted, Ordering::SeqCst);
            limiter.grow(60, start + Duration::from_millis(millis));
            assert_eq!(limiter.in_flight.available_permits(), permits, "{millis}");
        }
    }
}
