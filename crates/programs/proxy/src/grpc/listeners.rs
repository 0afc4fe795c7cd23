//! The listeners of the proxy. gRPC and HTTP pages share a port, and HTTP/1 and HTTP/2 as well.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::header::CONTENT_TYPE;
use http::{Request, Response, Version};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use listener::handshake::{DETECT_PROTOCOL_MAX, admit};
use listener::limits::{HEADERS_MAX, RESETS_MAX, STREAMS_MAX};
use listener::pings::{PingLimit, Strikes};
use listener::{ConnectionLimit, Listener, ListenerKind, ListenerSocket, ListenerTls, Protocol, accept_all};
use logging::Log;
use tokio::task::spawn_local;

use crate::grpc::flags::Settings;
use crate::grpc::pages::Pages;
use crate::grpc::reply::Reply;
use crate::grpc::services::Services;

/// How long a client may take to send the head of an HTTP/1 request.
const HEAD_MAX: Duration = Duration::from_secs(60);
/// How many bytes a client may send before the proxy reads them: for one call, and for one connection.
const CALL_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;

/// Runs the tasks of a connection on the thread of the proxy.
#[derive(Clone, Copy)]
struct LocalExecutor;

impl<F: Future + 'static> hyper::rt::Executor<F> for LocalExecutor {
    fn execute(&self, future: F) {
        spawn_local(async { drop(future.await) });
    }
}

/// Serves the connections of all listeners.
pub struct Server {
    http: Builder<LocalExecutor>,
    /// `--grpc-keepalive-min-time`
    ping_interval_min: Duration,
    services: Rc<Services>,
    pages: Pages,
    log: Log,
}

impl Server {
    pub fn new(settings: &Settings, services: Rc<Services>, pages: Pages, log: Log) -> Rc<Server> {
        let mut http = Builder::new(LocalExecutor);
        http.http1()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_MAX);
        let interval = settings.grpc_keepalive_interval;
        let timeout = match settings.grpc_keepalive_timeout {
            // As in grpc-go, 0 stands for the default.
            Duration::ZERO => Duration::from_secs(20),
            timeout => timeout,
        };
        http.http2()
            .timer(TokioTimer::new())
            .keep_alive_interval((!interval.is_zero()).then_some(interval))
            .keep_alive_timeout(timeout)
            .max_concurrent_streams(match settings.max_concurrent_streams {
                0 => STREAMS_MAX,
                given => given.min(STREAMS_MAX),
            })
            .max_header_list_size(HEADERS_MAX)
            .max_pending_accept_reset_streams(RESETS_MAX)
            .max_local_error_reset_streams(RESETS_MAX)
            .initial_stream_window_size(CALL_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        Rc::new(Server {
            http,
            ping_interval_min: settings.grpc_keepalive_min_time,
            services,
            pages,
            log,
        })
    }

    /// Accepts connections until the process ends.
    pub async fn accept(self: Rc<Self>, listener: Listener) {
        let log = self.log.clone();
        accept_all(&log, listener, |incoming, acceptor| {
            let (kind, tls) = (acceptor.kind, acceptor.tls.clone());
            spawn_local(self.clone().serve(incoming, kind, tls));
        })
        .await;
    }

    async fn serve(
        self: Rc<Self>,
        incoming: listener::Incoming,
        kind: ListenerKind,
        tls: Option<Arc<ListenerTls>>,
    ) {
        let Ok(plain) = incoming.register() else { return };
        let peer = plain.addresses().map(|(_, remote)| remote);
        let Some(mut socket) = admit(&self.log, plain, tls.as_deref()).await else {
            return;
        };
        let Ok(Ok(protocol)) = tokio::time::timeout(DETECT_PROTOCOL_MAX, socket.detect_protocol()).await
        else {
            return;
        };
        let server = self.clone();
        let service = service_fn(move |request| {
            let server = server.clone();
            async move { Ok::<_, Infallible>(server.respond(request, kind, peer).await) }
        });
        // An error concerns only this client, which has gone or does not speak HTTP.
        let _ = match protocol {
            Protocol::Http1 => self.http.serve_connection(TokioIo::new(socket), service).await,
            Protocol::Http2 => {
                let socket = PingLimit::new(socket, Strikes::new(self.ping_interval_min));
                self.http.serve_connection(TokioIo::new(socket), service).await
            }
        };
    }

    async fn respond(
        &self,
        request: Request<Incoming>,
        kind: ListenerKind,
        peer: Option<SocketAddr>,
    ) -> Response<Reply> {
        let content = request.headers().get(CONTENT_TYPE);
        let is_grpc = request.version() == Version::HTTP_2
            && content.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        match kind {
            ListenerKind::Client { .. } if is_grpc => self.services.clone().call(request, peer).await,
            _ => self.pages.respond(request).await,
        }
    }
}

/// Opens a port. An address without a host stands for all addresses of the machine.
pub fn open(
    address: &str,
    kind: ListenerKind,
    tls: Option<Arc<ListenerTls>>,
    limit: ConnectionLimit,
) -> Result<Listener, String> {
    let socket = listener::listen_tcp(address, false)
        .map_err(|error| format!("listen tcp {address}: bind: {}", gocompat::of_system(&error)))?;
    Ok(Listener {
        kind,
        address: address.to_owned(),
        tls,
        limit,
        socket: ListenerSocket::Tcp(socket),
    })
}
