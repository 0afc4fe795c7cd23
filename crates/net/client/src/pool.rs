//! A connection pool that spreads calls over several endpoints in round-robin order.
//!
//! Connections are opened on demand. A call prefers endpoints that are already connected, while the others reconnect in
//! the background, so a dead member doesn't slow it down. A call fails over to another endpoint only before it has sent
//! a message, which means that no request is ever sent twice.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::error::{Code, Status};
use api::method::Method;
use mutex::lock;
use tls::ClientSide;
use tokio::time::Instant;

use crate::BoxFuture;
use crate::config::Config;
use crate::connect::{Client, REQUIRE_LEADER};
use crate::dial::{CONNECTION_WINDOW_BYTES, DialError, SMALL_WINDOW_BYTES, WINDOW_BYTES};
use crate::error::Error;
use crate::stream::Stream;

/// How long to wait after a failed connection attempt before dialing that endpoint again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long a call waits while no endpoint can be reached. etcd's client waits until the call's deadline.
const CONNECTION_PATIENCE: Duration = Duration::from_secs(60);
/// The same for a call that requires a leader or asks for the status, whose client would rather try elsewhere.
const PROBE_PATIENCE: Duration = Duration::from_secs(1);
/// The maximum number of long-lived calls per connection. At this number, the calls' flow-control
/// windows add up to half of the connection's window. Calls whose responses go unread therefore can't use up the
/// connection's window and block other calls.
const LASTING_CALLS_MAX: usize = (CONNECTION_WINDOW_BYTES / SMALL_WINDOW_BYTES / 2) as usize;
/// A connection with this many unsent bytes gets no new calls. h2 only discards a cancelled call's request when it can
/// write to the socket again, so the requests for a member that hangs would otherwise pile up without limit.
const BACKLOG_BYTES_MAX: usize = 32 << 20;

/// A kind of call. Each has its own connections, so that it can't use up the streams or the flow-control window of another.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// Calls that end soon. At the server's limit on concurrent streams, they wait for each other.
    Short,
    /// Calls that may never end, such as watches. When their connection is full, the pool opens another.
    Lasting,
    /// Like `Lasting`, but for lease renewals, which mustn't queue behind events.
    Renewals,
}

/// Connections to several endpoints. A pool must always be used from the same tokio runtime.
pub struct Pool {
    config: Arc<Config>,
    tls: Option<Arc<ClientSide>>,
    endpoints: Mutex<Arc<[Arc<Endpoint>]>>,
    /// Counts each lane's calls, to rotate the endpoint that is tried first.
    calls: [AtomicUsize; 3],
    /// Wakes the calls that wait for any connection.
    dialed: Arc<tokio::sync::Notify>,
}

struct Endpoint {
    url: String,
    /// Indexed by [`Lane`].
    connected: Mutex<[Option<Arc<Client>>; 3]>,
    /// The time and error of the last failed attempt. The lock is held while connecting, so only one call dials at a
    /// time.
    failed: tokio::sync::Mutex<Option<(Instant, String)>>,
}

impl Pool {
    /// Makes a pool for the endpoints of `config`, and connects to none of them yet. Ignores the user in `config`.
    ///
    /// # Errors
    /// If the TLS settings cannot be used.
    pub fn new(config: Config) -> Result<Pool, Error> {
        let tls = config.security.for_endpoints(&config.endpoints, "h2")?;
        let endpoints = config.endpoints.iter().map(|url| Endpoint::new(url)).collect();
        Ok(Pool {
            config: Arc::new(config),
            tls,
            endpoints: Mutex::new(endpoints),
            calls: Default::default(),
            dialed: Arc::default(),
        })
    }

    /// The current endpoints.
    pub fn endpoints(&self) -> Vec<String> {
        let endpoints = lock(&self.endpoints).clone();
        endpoints.iter().map(|endpoint| endpoint.url.clone()).collect()
    }

    /// Replaces the endpoint list, keeping the connections to endpoints that are still in it. TLS settings don't
    /// change.
    pub fn set_endpoints(&self, urls: &[String]) {
        let mut endpoints = lock(&self.endpoints);
        let known = |url: &String| endpoints.iter().find(|endpoint| endpoint.url == *url).cloned();
        let new = urls
            .iter()
            .map(|url| known(url).unwrap_or_else(|| Endpoint::new(url)))
            .collect();
        *endpoints = new;
    }

    /// Opens a call at the next endpoint. This sends only the headers.
    ///
    /// # Errors
    /// If no endpoint can be reached in time. In that case nothing has been sent.
    pub fn stream<'a>(
        &'a self,
        lane: Lane,
        method: &'a str,
        metadata: &'a [(&'a str, &'a str)],
    ) -> BoxFuture<'a, Result<Stream, Status>> {
        Box::pin(self.open(lane, method, metadata))
    }

    async fn open(&self, lane: Lane, method: &str, metadata: &[(&str, &str)]) -> Result<Stream, Status> {
        let first = self.calls[lane as usize].fetch_add(1, Ordering::Relaxed);
        let is_probe = metadata.contains(&REQUIRE_LEADER) || method == Method::Status.path();
        let began = Instant::now();
        loop {
            let dialed = self.dialed.notified();
            let endpoints = lock(&self.endpoints).clone();
            let count = endpoints.len();
            for endpoint in (0..count).map(|at| &endpoints[first.wrapping_add(at) % count]) {
                if let Some(client) = endpoint.client(lane) {
                    match client.stream(method, metadata).await {
                        Ok(stream) => return Ok(stream),
                        Err(status) if status.code != Code::Unavailable => return Err(status),
                        Err(_) => endpoint.forget(lane, &client),
                    }
                }
                self.connect_in_background(endpoint, lane);
            }
            let patience = match is_probe && endpoints.iter().all(|endpoint| endpoint.last_error().is_some())
            {
                true => PROBE_PATIENCE,
                false => CONNECTION_PATIENCE,
            };
            if began.elapsed() >= patience {
                let last = endpoints.iter().find_map(|endpoint| endpoint.last_error());
                let last = last.as_deref().unwrap_or("none has answered");
                let text = format!("no endpoint can be reached, the last error is: {last}");
                return Err(Status::with(Code::Unavailable, text));
            }
            drop(tokio::time::timeout(RETRY_PAUSE, dialed).await);
        }
    }

    fn connect_in_background(&self, endpoint: &Arc<Endpoint>, lane: Lane) {
        // If `failed` is locked, another call is already connecting to this endpoint.
        if endpoint.failed.try_lock().is_err() {
            return;
        }
        let endpoint = endpoint.clone();
        let config = self.config.clone();
        let tls = self.tls.clone();
        let dialed = self.dialed.clone();
        tokio::spawn(async move {
            if endpoint.connect(lane, &config, tls.as_deref()).await {
                dialed.notify_waiters();
            }
        });
    }
}

impl Endpoint {
    fn new(url: &str) -> Arc<Endpoint> {
        Arc::new(Endpoint {
            url: url.to_owned(),
            connected: Mutex::default(),
            failed: tokio::sync::Mutex::new(None),
        })
    }

    fn client(&self, lane: Lane) -> Option<Arc<Client>> {
        // Don't return a connection that has no room for more calls, so that the caller opens a new connection. The
        // full connection stays open until its last call ends.
        let client = lock(&self.connected)[lane as usize].clone();
        let client = client.filter(|client| client.backlog_bytes() < BACKLOG_BYTES_MAX);
        client.filter(|client| lane == Lane::Short || !client.is_full(LASTING_CALLS_MAX))
    }

    fn last_error(&self) -> Option<String> {
        let (_, error) = self.failed.try_lock().ok()?.clone()?;
        Some(format!("{}: {error}", self.url))
    }

    /// Connects to the endpoint, unless another task has just tried. Returns whether there is a new connection.
    async fn connect(&self, lane: Lane, config: &Config, tls: Option<&ClientSide>) -> bool {
        let mut failed = self.failed.lock().await;
        if self.client(lane).is_some() || failed.as_ref().is_some_and(|(at, _)| at.elapsed() < RETRY_PAUSE) {
            return false;
        }
        let window_bytes = match lane {
            Lane::Short => WINDOW_BYTES,
            Lane::Lasting | Lane::Renewals => SMALL_WINDOW_BYTES,
        };
        *failed = match Client::dial(config, &self.url, tls, window_bytes, false).await {
            Ok(client) => {
                lock(&self.connected)[lane as usize] = Some(Arc::new(client));
                None
            }
            Err(DialError::Permanent(error) | DialError::Temporary(error)) => Some((Instant::now(), error)),
        };
        failed.is_none()
    }

    /// Forgets a broken connection, unless another call has already replaced it. The other lanes take no new calls on theirs
    /// either, because an idle connection sends no pings, and wouldn't notice that the machine has died.
    fn forget(&self, lane: Lane, client: &Arc<Client>) {
        let mut connected = lock(&self.connected);
        if connected[lane as usize]
            .as_ref()
            .is_some_and(|current| Arc::ptr_eq(current, client))
        {
            *connected = Default::default();
        }
    }
}
