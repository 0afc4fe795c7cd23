//! The proxy's listeners. A single port serves both gRPC and the HTTP pages, over HTTP/1 or HTTP/2.

use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use budget::{Budget, Purpose};
use http::Method;
use http::header::CONTENT_TYPE;
use http2::{Head, Reason, Stream};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use listener::connection::{self, Handler, Task, Turn, http_request};
use listener::handshake::{DETECT_PROTOCOL_MAX, admit};
use listener::{ConnectionLimit, Listener, ListenerKind, ListenerSocket, ListenerTls, Protocol, accept_all};
use logging::Log;
use tokio::task::spawn_local;

use crate::grpc::flags::Settings;
use crate::grpc::pages::Pages;
use crate::grpc::reply::{self, Reply};
use crate::grpc::services::Services;

/// How long a client may take to send the head of an HTTP/1 request. This also limits how long a connection may be idle,
/// so it has to be longer than the usual scrape intervals.
const HEAD_MAX: Duration = Duration::from_secs(5 * 60);

/// The memory charged for an idle connection, and for a request (excluding its headers).
const CONNECTION_BYTES: usize = 32 << 10;
const REQUEST_BYTES: usize = 8 << 10;
/// The buffer size for HTTP/1. It can be small, because HTTP/1 is only used for the metrics and health pages.
const HTTP1_BUFFER_BYTES: usize = 16 << 10;

/// Serves the connections of all listeners.
pub struct Server {
    http2: connection::Settings,
    services: Rc<Services>,
    pages: Pages,
    log: Log,
}

impl Server {
    pub fn new(settings: &Settings, services: Rc<Services>, pages: Pages, log: Log) -> Rc<Server> {
        Rc::new(Server {
            http2: connection::Settings {
                streams_max: settings.max_concurrent_streams,
                ping_interval_min: Some(settings.grpc_keepalive_min_time),
                keepalive_interval: settings.grpc_keepalive_interval,
                keepalive_timeout: match settings.grpc_keepalive_timeout {
                    // As in grpc-go, 0 stands for the default.
                    Duration::ZERO => Duration::from_secs(20),
                    timeout => timeout,
                },
            },
            services,
            pages,
            log,
        })
    }

    /// Accepts connections until the process ends.
    pub async fn accept(self: Rc<Self>, listener: Listener) {
        let log = self.log.clone();
        accept_all(&log, listener, |incoming, acceptor| {
            let kind = acceptor.kind;
            let tls = acceptor.tls.clone();
            let memory = self.services.memory.child();
            // The proxy can't verify tokens, so the memory budget treats every client as authenticated.
            memory.log_in();
            let server = self.clone();
            spawn_local(async move {
                let _reservation = memory.reserve(Purpose::Connections, CONNECTION_BYTES);
                tokio::select! {
                    () = memory.evicted() => {}
                    () = server.serve(incoming, kind, tls, memory.clone()) => {}
                }
            });
        })
        .await;
    }

    async fn serve(
        self: Rc<Self>,
        incoming: listener::Incoming,
        kind: ListenerKind,
        tls: Option<Arc<ListenerTls>>,
        memory: Budget,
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
        if protocol == Protocol::Http1 {
            let pages = &self.pages;
            let service =
                service_fn(|request| async move { Ok::<_, Infallible>(pages.respond(request).await) });
            let connection = http1::Builder::new()
                .timer(TokioTimer::new())
                .max_buf_size(HTTP1_BUFFER_BYTES)
                .header_read_timeout(HEAD_MAX)
                .serve_connection(TokioIo::new(socket), service);
            // Ignore errors. They only mean that this client has disconnected or doesn't speak HTTP.
            let _ = connection.await;
            return;
        }
        let settings = self.http2;
        let mut buffers = memory.reserve(Purpose::Connections, 0);
        let mut task = Task::new(
            socket,
            Client {
                server: self,
                kind,
                peer,
                memory,
            },
            settings,
        );
        let mut poll_turn = |cx: &mut std::task::Context<'_>| {
            let turn = task.poll_turn(cx);
            buffers.set(task.connection().buffered_bytes());
            turn
        };
        while let Ok(Turn::CutShort) = poll_fn(&mut poll_turn).await {
            tokio::task::yield_now().await;
        }
        task.close().await;
    }
}

/// The client at the other end of an HTTP/2 connection. Each of its requests runs in a separate task.
#[derive(Clone)]
struct Client {
    server: Rc<Server>,
    kind: ListenerKind,
    peer: Option<SocketAddr>,
    memory: Budget,
}

impl Handler for Client {
    fn is_crowded(&self) -> bool {
        self.memory.is_crowded()
    }

    fn open(&mut self, head: Head, stream: Stream) {
        let Ok(reservation) = self
            .memory
            .try_reserve(Purpose::Requests, REQUEST_BYTES + head.bytes())
        else {
            return stream.reset(Reason::RefusedStream);
        };
        let client = self.clone();
        let stream = Rc::new(stream);
        spawn_local(async move {
            let _reservation = reservation;
            tokio::select! {
                biased;
                () = poll_fn(|cx| stream.poll_reset(cx)) => {}
                () = client.respond(head, &stream) => {}
            }
        });
    }
}

impl Client {
    async fn respond(&self, head: Head, stream: &Rc<Stream>) {
        let Some(request) = http_request(head, ()) else {
            return stream.reset(Reason::Protocol);
        };
        let content = request.headers().get(CONTENT_TYPE);
        let is_grpc = content.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        if is_grpc && matches!(self.kind, ListenerKind::Client { .. }) {
            return self
                .server
                .services
                .clone()
                .call(request, stream, self.peer, &self.memory)
                .await;
        }
        let is_bodyless = request.method() == Method::HEAD;
        let mut response = self.server.pages.respond(request).await;
        if is_bodyless {
            *response.body_mut() = Reply::Page(None);
        }
        if let Reply::Page(page) = response.body_mut() {
            *page = page.take().map(|page| self.memory.hold(page));
        }
        reply::send(response, stream).await;
    }
}

/// Listens on the TCP address `address`. If the address has no host, listens on all addresses of the machine.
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
