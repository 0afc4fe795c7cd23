//! [`Client`], a gRPC connection to a single member.
//!
//! Connecting tries the configured endpoints with overlapping attempts, and keeps the first one that responds and lets
//! the user log in. The client then stays with that endpoint. A unary call is retried only when that is known to be
//! safe, which means a read that was interrupted by a leader change, or a request that was rejected because its auth
//! token was out of date.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use api::error::{
    AUTH_NOT_ENABLED, AUTH_OLD_REVISION, Code, INVALID_AUTH_TOKEN, LEADER_CHANGED, NOT_SUPPORTED_FOR_LEARNER,
    Status,
};
use api::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use bytes::Bytes;
use h2::client::SendRequest;
use http::{HeaderValue, Request};
use prost::Message as _;
use tls::ClientSide;
use tokio::time::Instant;

use crate::BoxFuture;
use crate::attempts::Attempts;
use crate::config::{Config, Identity};
use crate::dial::{self, DialError};
use crate::error::Error;
use crate::stream::{Stream, broken, frame};

/// A connection to one endpoint. It must be used within the runtime that opened it.
pub struct Client {
    sender: SendRequest<Bytes>,
    /// Tracks how many calls are open, through its strong count. Each open call holds one strong reference, and the
    /// task that drives the connection holds one more.
    calls: Weak<()>,
    /// The bytes that calls have queued for sending.
    backlog: Arc<AtomicUsize>,
    endpoint: String,
    authority: String,
    /// The token that each call sends.
    token: Mutex<Option<HeaderValue>>,
    /// The credentials to log in with. `None` if the client is anonymous, or is identified by its TLS certificate.
    identity: Option<Identity>,
    receive_bytes_max: usize,
}

/// The header that carries the auth token. It is exempt from header compression, since the compressed length could leak
/// information about the token.
const TOKEN: &str = "token";

/// The header that makes a call fail at once if its member has no leader.
pub const REQUIRE_LEADER: (&str, &str) = ("hasleader", "true");

/// Read-only methods that are retried if the leader changes during the request (etcd's client/v3/retry.go lists more).
const READS: [&str; 4] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Cluster/MemberList",
    "/etcdserverpb.Lease/LeaseTimeToLive",
    "/etcdserverpb.Lease/LeaseLeases",
];

const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// How long to wait for one endpoint before also trying the next in parallel.
const HEAD_START: Duration = Duration::from_millis(500);

/// The maximum number of retries for a unary call (etcd: client/v3/options.go, defaultUnaryMaxRetries).
const REPEATS_MAX: u32 = 100;

impl Client {
    /// Connects to the first endpoint that responds before `deadline`, and logs in.
    ///
    /// Connection attempts start 0.5 s apart. When logging in, members that have a leader are preferred. The first
    /// attempt at each endpoint gets the whole dial timeout, and without a deadline it is the only one.
    ///
    /// # Errors
    /// Fails if no endpoint can be reached, or if the login fails.
    pub fn connect(config: &Config, deadline: Option<Instant>) -> BoxFuture<'_, Result<Client, Error>> {
        Box::pin(async move {
            let tls = config.security.for_endpoints(&config.endpoints, "h2")?;
            let try_endpoints = || Client::try_endpoints(config, tls.as_deref(), deadline);
            let mut outcome = try_endpoints().await;
            while let (Err(Error::TimedOut { .. }), Some(deadline)) = (&outcome, deadline)
                && Instant::now() + RETRY_PAUSE < deadline
            {
                tokio::time::sleep(RETRY_PAUSE).await;
                // If the deadline cuts this retry short, we report the error of the previous attempt.
                let retried = tokio::time::timeout_at(deadline, try_endpoints()).await;
                outcome = retried.unwrap_or(outcome);
            }
            outcome
        })
    }

    /// Tries each endpoint once. [`Error::TimedOut`] means that another try may succeed.
    async fn try_endpoints(
        config: &Config,
        tls: Option<&ClientSide>,
        deadline: Option<Instant>,
    ) -> Result<Client, Error> {
        let has_choice = config.endpoints.len() > 1;
        let mut last = String::new();
        let mut may_succeed = false;
        let mut attempts = Vec::new();
        for endpoint in &config.endpoints {
            attempts.push(async move {
                (
                    endpoint,
                    Client::dial(config, endpoint, tls, dial::WINDOW_BYTES, true).await,
                )
            });
        }
        let mut attempts = Attempts::new(attempts, HEAD_START);
        let mut unavailable = None;
        let mut refusal = None;
        while let Some((endpoint, dialed)) = attempts.next().await {
            match dialed {
                Ok(mut client) => {
                    client.identity = config.identity.clone();
                    // A login hangs at a member that has no leader. If there are other endpoints to try, we
                    // therefore ask the member to fail at once in that case.
                    let metadata: &[_] = if has_choice { &[REQUIRE_LEADER] } else { &[] };
                    match client.log_in_before(deadline, metadata).await {
                        Err(status) if has_choice && status.message == NOT_SUPPORTED_FOR_LEARNER.message => {
                            last = format!("{endpoint}: {}", status.message);
                        }
                        Err(status) if has_choice && status.code == Code::Unavailable => {
                            unavailable.get_or_insert(client);
                        }
                        result => return result.map(|()| client).map_err(Error::Identity),
                    }
                }
                Err(DialError::Permanent(text)) => refusal = Some(text),
                Err(DialError::Temporary(text)) => {
                    (may_succeed, last) = (true, format!("{endpoint}: {text}"));
                }
            }
        }
        if let Some(client) = unavailable {
            client
                .log_in_before(deadline, &[])
                .await
                .map_err(Error::Identity)?;
            return Ok(client);
        }
        // Include the permanent error (`refusal`) in the message. Otherwise a temporary error, such as one endpoint
        // being down, could hide a bad certificate at another endpoint.
        last = match (refusal, may_succeed) {
            (Some(refusal), true) => format!("{last}; {refusal}"),
            (Some(refusal), false) => refusal,
            (None, _) => last,
        };
        if !may_succeed && !config.endpoints.is_empty() {
            return Err(Error::Unreachable(last));
        }
        Err(Error::TimedOut { last })
    }

    /// Connects to one endpoint, without logging in.
    pub(crate) async fn dial(
        config: &Config,
        endpoint: &str,
        tls: Option<&ClientSide>,
        window_bytes: u32,
        speaks_first: bool,
    ) -> Result<Client, DialError> {
        let owner = Arc::new(());
        let calls = Arc::downgrade(&owner);
        let attempt = dial::connect(endpoint, tls, config.keepalive, window_bytes, speaks_first, owner);
        // As in etcd, 0 means no limit.
        let limit = match config.dial_timeout.is_zero() {
            true => Duration::MAX,
            false => config.dial_timeout,
        };
        let (sender, authority) = tokio::time::timeout(limit, attempt).await.unwrap_or_else(|_| {
            let text = format!("no connection within {:?}", config.dial_timeout);
            Err(DialError::Temporary(text))
        })?;
        Ok(Client {
            sender,
            calls,
            backlog: Arc::default(),
            endpoint: endpoint.to_owned(),
            authority,
            token: Mutex::new(None),
            identity: None,
            receive_bytes_max: config.receive_bytes_max,
        })
    }

    async fn log_in_before(
        &self,
        deadline: Option<Instant>,
        metadata: &[(&str, &str)],
    ) -> Result<(), Status> {
        let Some(deadline) = deadline else {
            return self.log_in(metadata).await;
        };
        let logged_in = tokio::time::timeout_at(deadline, self.log_in(metadata)).await;
        logged_in.unwrap_or(Err(Status::new(
            Code::DeadlineExceeded,
            "context deadline exceeded",
        )))
    }

    /// Obtains an auth token for the user. Succeeds without a token if the server has authentication disabled (etcd:
    /// client/v3/client.go, getToken).
    async fn log_in(&self, metadata: &[(&str, &str)]) -> Result<(), Status> {
        let token = match &self.identity {
            None => return Ok(()),
            Some(Identity::Token(token)) => token.clone(),
            Some(Identity::User(name, password)) => {
                let request = AuthenticateRequest {
                    name: name.clone(),
                    password: password.clone(),
                };
                match self
                    .send("/etcdserverpb.Auth/Authenticate", frame(&request)?, metadata)
                    .await
                {
                    Err(status) if status.message == AUTH_NOT_ENABLED.message => return Ok(()),
                    response => {
                        AuthenticateResponse::decode(response?)
                            .map_err(|error| Status::with(Code::Internal, error.to_string()))?
                            .token
                    }
                }
            }
        };
        let mut token = HeaderValue::from_str(&token).map_err(|_| {
            Status::new(
                Code::InvalidArgument,
                "the token has characters that no header may have",
            )
        })?;
        token.set_sensitive(true);
        *self.token() = Some(token);
        Ok(())
    }

    fn token(&self) -> MutexGuard<'_, Option<HeaderValue>> {
        mutex::lock(&self.token)
    }

    /// Whether a request that failed with `status` can be retried after logging in again. That is the case if its auth
    /// token had expired, or if users or roles changed in the meantime (etcd: client/v3/retry_interceptor.go,
    /// shouldRefreshToken).
    fn may_repeat(&self, status: &Status) -> bool {
        let is_old = status.message == AUTH_OLD_REVISION.message;
        match self.identity {
            None => is_old,
            Some(Identity::User(..)) => is_old || status.message == INVALID_AUTH_TOKEN.message,
            Some(Identity::Token(_)) => false,
        }
    }

    /// Whether the connection has ended, and no call is open.
    pub fn is_closed(&self) -> bool {
        self.calls.strong_count() == 0
    }

    /// The endpoint that this client is connected to, exactly as it was configured.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// The host and port of the endpoint.
    pub fn authority(&self) -> &str {
        &self.authority
    }

    /// Sends a request and returns the response.
    ///
    /// # Errors
    /// Returns the server's error status, or the error that broke the connection.
    pub fn unary<'a, M: prost::Message>(
        &'a self,
        method: &'a str,
        message: &M,
    ) -> BoxFuture<'a, Result<Bytes, Status>> {
        self.unary_framed(method, frame(message))
    }

    fn unary_framed<'a>(
        &'a self,
        method: &'a str,
        request: Result<Bytes, Status>,
    ) -> BoxFuture<'a, Result<Bytes, Status>> {
        Box::pin(async move {
            let request = request?;
            for _ in 0..REPEATS_MAX {
                match self.send(method, request.clone(), &[]).await {
                    Err(status) if status.message == LEADER_CHANGED.message && READS.contains(&method) => {}
                    Err(status) if self.may_repeat(&status) => {
                        tokio::time::sleep(RETRY_PAUSE).await;
                        self.log_in(&[]).await?;
                    }
                    result => return result,
                }
            }
            self.send(method, request, &[]).await
        })
    }

    async fn send(&self, method: &str, request: Bytes, metadata: &[(&str, &str)]) -> Result<Bytes, Status> {
        let mut stream = self.open(method, metadata).await?;
        stream.send_frame(request)?;
        stream.finish()?;
        let mut response = stream.next().await?;
        while let Some(more) = stream.next().await? {
            response = Some(more);
        }
        response.ok_or_else(|| Status::new(Code::Internal, "the response has no message"))
    }

    /// Opens a stream. This sends only the headers.
    ///
    /// # Errors
    /// Fails if the connection is broken.
    pub fn stream<'a>(
        &'a self,
        method: &'a str,
        metadata: &'a [(&'a str, &'a str)],
    ) -> BoxFuture<'a, Result<Stream, Status>> {
        Box::pin(self.open(method, metadata))
    }

    /// Whether the number of open calls has reached the server's stream limit or `calls_max`, whichever is lower.
    pub(crate) fn is_full(&self, calls_max: usize) -> bool {
        self.calls.strong_count() > self.sender.current_max_send_streams().min(calls_max)
    }

    /// The bytes that are waiting to be written to the socket, including those of cancelled calls.
    pub(crate) fn backlog_bytes(&self) -> usize {
        self.backlog.load(Ordering::Relaxed)
    }

    async fn open(&self, method: &str, metadata: &[(&str, &str)]) -> Result<Stream, Status> {
        let mut request = Request::post(format!("http://{}{method}", self.authority))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("user-agent", concat!("mainstay/", env!("CARGO_PKG_VERSION")));
        for (name, value) in metadata {
            let mut value = HeaderValue::from_str(value).map_err(|_| {
                Status::with(Code::Internal, format!("the header {name} has an invalid value"))
            })?;
            value.set_sensitive(*name == TOKEN);
            request = request.header(*name, value);
        }
        if let Some(token) = &*self.token() {
            request = request.header(TOKEN, token);
        }
        let request = request
            .body(())
            .map_err(|error| Status::with(Code::Internal, error.to_string()))?;
        let mut sender = self.sender.clone().ready().await.map_err(broken)?;
        let (response, send) = sender.send_request(request, false).map_err(broken)?;
        Ok(Stream::new(
            send,
            response,
            self.receive_bytes_max,
            self.backlog.clone(),
            self.calls.upgrade(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;
    use crate::config::Keepalive;

    fn address(listener: &TcpListener) -> String {
        listener.local_addr().unwrap().to_string()
    }

    fn config(servers: &[&TcpListener]) -> Config {
        let urls = servers.iter().map(|server| format!("http://{}", address(server)));
        Config {
            endpoints: urls.collect(),
            dial_timeout: Duration::ZERO,
            keepalive: Keepalive {
                time: Duration::ZERO,
                timeout: Duration::ZERO,
                without_calls: false,
            },
            security: crate::Security::default(),
            identity: None,
            receive_bytes_max: 1 << 20,
        }
    }

    /// The kernel accepts TCP connections even for a server that hangs, so the client must not settle on an endpoint
    /// just because it could connect.
    #[test]
    fn an_endpoint_that_hangs_is_skipped() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(async {
            let hangs = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let works = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let config = config(&[&hangs, &works]);
            let expected = address(&works);
            tokio::spawn(async move {
                let (socket, _) = works.accept().await.unwrap();
                let mut connection = h2::server::handshake(socket).await.unwrap();
                while connection.accept().await.is_some() {}
            });
            let client = Client::connect(&config, None).await.unwrap();
            assert_eq!(client.authority, expected);
        });
    }

    #[test]
    fn a_retry_that_hangs_ends_at_the_deadline_with_the_last_reason() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let config = config(&[&listener]);
            let close_once = async { drop(listener.accept().await.unwrap()) };
            let connect = Client::connect(&config, Some(Instant::now() + Duration::from_millis(500)));
            let connect = tokio::time::timeout(Duration::from_secs(60), connect);
            let (outcome, ()) = tokio::join!(connect, close_once);
            let outcome = outcome.expect("it ends by itself");
            assert!(matches!(outcome, Err(Error::TimedOut { last }) if last.contains(&address(&listener))));
        });
    }

    /// A TCP forwarder accepts connections and closes them again while the server behind it is still starting, so the
    /// client must keep trying.
    #[test]
    fn an_endpoint_that_closes_a_connection_is_tried_again() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let mut config = config(&[&listener]);
            config.endpoints = vec![format!("http://:{}/v3", listener.local_addr().unwrap().port())];
            tokio::spawn(async move {
                let (mut closed, _) = listener.accept().await.unwrap();
                closed.shutdown().await.unwrap();
                let (socket, _) = listener.accept().await.unwrap();
                let mut connection = h2::server::handshake(socket).await.unwrap();
                while connection.accept().await.is_some() {}
            });
            let deadline = Instant::now() + Duration::from_secs(60);
            Client::connect(&config, Some(deadline)).await.unwrap();
        });
    }

    /// A pool drops its `Client` once the connection can't take any more calls. The calls that are already open
    /// continue, so they still need keepalive pings to notice a dead server.
    #[test]
    fn a_call_that_outlives_its_client_notices_a_silent_server() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let mut config = config(&[&listener]);
            config.keepalive.time = Duration::from_millis(1);
            config.keepalive.timeout = Duration::from_millis(1);
            let server = tokio::spawn(async move {
                let (socket, _) = listener.accept().await.unwrap();
                let mut connection = h2::server::handshake(socket).await.unwrap();
                let call = connection.accept().await;
                (connection, call)
            });
            let client = Client::connect(&config, None).await.unwrap();
            let mut stream = client.stream("/etcdserverpb.Watch/Watch", &[]).await.unwrap();
            let _silent = server.await.unwrap();
            drop(client);
            let ended = tokio::time::timeout(Duration::from_secs(60), stream.next()).await;
            assert!(ended.expect("the connection sends a ping").is_err());
        });
    }
}
