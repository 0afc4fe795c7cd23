//! Calls to other members: keeps idle connections for the next call, and limits the calls in flight. A call goes to one
//! URL. It is sent again only if no byte of it was sent.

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
use crate::sync::Permit;

/// The most calls in flight for one purpose and URL, and so the most connections for them. Renewals begin with this limit.
const IN_FLIGHT_MAX: usize = 16;
/// While renewals wait for a connection, their limit rises by one in this time. A distant leader needs hundreds, and as many
/// TLS handshakes at once would delay the heartbeats on this thread.
const GROWTH_INTERVAL: Duration = Duration::from_millis(10);
/// The most idle connections, to all members together, in addition to the higher limit of renewals.
const IDLE_CONNECTIONS_MAX: usize = 64;
/// The most lease renewals for one URL, in flight or waiting. A member may have as many of them waiting for its leader.
const RENEWALS_MAX: usize = 10_000;
/// The same limit for calls of another purpose.
const OTHER_CALLS_MAX: usize = 256;

/// See the module. It is used on the transport's thread only.
#[derive(Default)]
pub(crate) struct Pool {
    idle: Rc<IdleConnections>,
    limiters: RefCell<BTreeMap<(Purpose, Url), Rc<Limiter>>>,
}

/// Limits the calls of one purpose to one URL, so that a member that does not respond blocks only these.
struct Limiter {
    in_flight: Semaphore,
    /// Calls that are in flight or wait for a permit.
    admitted: AtomicUsize,
    /// The permits above [`IN_FLIGHT_MAX`].
    added: Cell<usize>,
    grown_at: Cell<Instant>,
}

impl Default for Limiter {
    fn default() -> Limiter {
        Limiter {
            in_flight: Semaphore::new(IN_FLIGHT_MAX),
            admitted: AtomicUsize::new(0),
            added: Cell::new(0),
            grown_at: Cell::new(Instant::now()),
        }
    }
}

impl Limiter {
    /// Adds a permit if calls wait for one.
    fn grow(&self, added_max: usize) {
        let added = self.added.get();
        let has_queue = self.admitted.load(Ordering::SeqCst) > IN_FLIGHT_MAX + added;
        if has_queue && added < added_max && self.grown_at.get().elapsed() >= GROWTH_INTERVAL {
            self.added.set(added + 1);
            self.grown_at.set(Instant::now());
            self.in_flight.add_permits(1);
        }
    }
}

/// Connections that wait for the next call.
#[derive(Default)]
struct IdleConnections {
    /// The connection that was used last is at the end.
    connections: RefCell<VecDeque<(Url, HttpConnection)>>,
    is_sweeping: Cell<bool>,
    /// How many connections renewals may have above [`IN_FLIGHT_MAX`].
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

    /// Closes connections that have been idle for too long. The task ends with the last idle connection, so that it
    /// does not wake a member that makes no calls.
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
    pub(crate) fn new(renewals_in_flight_max: usize) -> Pool {
        Pool {
            idle: Rc::new(IdleConnections {
                added_max: renewals_in_flight_max.saturating_sub(IN_FLIGHT_MAX),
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
        let limiter = self.limiters.borrow_mut().entry(key.clone()).or_default().clone();
        let response = self.call_within(&limiter, dialer, url, call).await;
        if limiter.admitted.load(Ordering::SeqCst) == 0 {
            self.limiters.borrow_mut().remove(&key);
        }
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
        let is_renewal = call.purpose == Purpose::Renewal;
        let response = timeout(call.timeout, async {
            // This cannot fail, because the semaphore is never closed.
            let _permit = limiter.in_flight.acquire().await;
            self.exchange(dialer, url, call).await
        });
        let response = response
            .await
            .map_err(|_| CallError::Timeout)?
            .map_err(CallError::Failed)?;
        if is_renewal {
            limiter.grow(self.idle.added_max);
        }
        Ok(response)
    }

    async fn exchange(&self, dialer: &Dialer, url: &Url, call: Call) -> Result<HttpResponse, String> {
        let mut request = client::request_for(url, call)?;
        while let Some(mut connection) = self.idle.take(url) {
            match connection.try_send(request).await {
                Ok(response) => return self.finish(url, connection, response).await,
                Err(error) => match error.unsent {
                    // The peer closed the idle connection.
                    Some(unsent) => request = unsent,
                    None => return Err(error.reason),
                },
            }
        }
        let mut connection = HttpConnection::open(dialer, url, READ_TIMEOUT).await?;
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

/// Sends a call to `url` and blocks until it has a response. A member uses this before it has a transport.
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
