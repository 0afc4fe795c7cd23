//! A small HTTP server that takes the member's place while the process waits for its cluster, its journal or a repair.
//! Without it, connections would hang, and neither a probe nor `doctor` could tell a waiting server from a frozen one.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use client::page::WAITING;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use listener::{Listener, ListenerKind, ListenerSocket, Protocol, handshake};
use logging::Log;
use rafthttp::HttpResponse;
use tokio::io::AsyncWriteExt;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::{LocalSet, spawn_local};

use crate::peers::codec::{AUTO_CLUSTER_BYTES_MAX, AUTO_CLUSTER_PATH};

/// How long a connection to the stand-in may last, and how many each listener may have.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECTIONS_MAX: usize = 128;
const HEAD_BYTES_MAX: usize = 16 << 10;

/// A metric on the stand-in's `/metrics` page.
pub struct Gauge {
    pub name: &'static str,
    pub help: &'static str,
    pub value: u8,
}

const NO_LEADER: Gauge = Gauge {
    name: "etcd_server_has_leader",
    help: "Whether this member knows of a leader.",
    value: 0,
};

/// The process that waits.
pub trait Waiter: Send + Sync {
    /// What it is waiting for.
    fn reason(&self) -> String;

    /// The words with which clients recognize the kind of wait, and the gauge for its alert.
    fn kind(&self) -> (&'static str, Gauge) {
        let gauge = Gauge {
            name: "mainstay_auto_cluster_waiting",
            help: "1 while a member without data waits for its cluster.",
            value: 1,
        };
        (WAITING, gauge)
    }

    /// How much longer clients should stay in the backlog, because the wait is likely to be over by then.
    fn delay(&self) -> Duration {
        Duration::ZERO
    }

    /// Replies to a question of `--auto-cluster`, if it takes part in that.
    fn reply(&self, _question: &[u8]) -> Option<HttpResponse> {
        None
    }

    /// Learns that a member with data, which has these peer URLs, has sent it a Raft request.
    fn handle_raft_request(&self, _peer_urls: &[u8]) {}
}

/// Serves until it is dropped.
pub struct StandIn(Option<(oneshot::Sender<()>, thread::JoinHandle<()>)>);

impl StandIn {
    /// Starts to accept connections on `listeners`.
    pub fn start<'a>(
        listeners: impl IntoIterator<Item = &'a Listener>,
        waiter: Arc<dyn Waiter>,
        log: &Log,
    ) -> io::Result<StandIn> {
        let listeners: Vec<Listener> = listeners.into_iter().map(duplicate).collect::<io::Result<_>>()?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let log = log.clone();
        let (stop, stopped) = oneshot::channel();
        let thread = thread::Builder::new().name("stand-in".into()).spawn(move || {
            LocalSet::new().block_on(&runtime, async {
                for listener in listeners {
                    spawn_local(accept(listener, waiter.clone(), log.clone()));
                }
                let _ = stopped.await;
            });
            runtime.shutdown_background();
        })?;
        Ok(StandIn(Some((stop, thread))))
    }
}

impl Drop for StandIn {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.0.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

fn reason(waiter: &dyn Waiter) -> String {
    let (prefix, _) = waiter.kind();
    format!("{prefix}: {}", waiter.reason())
}

/// Another handle on the same socket.
pub fn duplicate(listener: &Listener) -> io::Result<Listener> {
    Ok(Listener {
        kind: listener.kind,
        address: listener.address.clone(),
        tls: listener.tls.clone(),
        limit: listener.limit.clone(),
        socket: match &listener.socket {
            ListenerSocket::Tcp(socket) => ListenerSocket::Tcp(socket.try_clone()?),
            ListenerSocket::Unix(socket) => ListenerSocket::Unix(socket.try_clone()?),
        },
    })
}

/// Serves one HTTP/1 request on each connection. A gRPC client is disconnected at once, so it tries another member.
async fn accept(listener: Listener, waiter: Arc<dyn Waiter>, log: Log) {
    tokio::time::sleep(waiter.delay()).await;
    let room = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    listener::accept_all(&log, listener, |incoming, acceptor| {
        let Ok(permit) = room.clone().try_acquire_owned() else {
            return;
        };
        let waiter = waiter.clone();
        let log = log.clone();
        let kind = acceptor.kind;
        let tls = acceptor.tls.clone();
        spawn_local(tokio::time::timeout(CONNECTION_TIMEOUT, async move {
            let _permit = permit;
            let mut socket = handshake::admit(&log, incoming.register().ok()?, tls.as_deref()).await?;
            if let Protocol::Http2 = socket.detect_protocol().await.ok()? {
                socket.write_all(&go_away(&reason(&*waiter))).await.ok()?;
                socket.shutdown().await.ok()?;
                // Closing a socket with unread input would reset the connection, and the reason could get lost.
                return tokio::io::copy(&mut socket, &mut tokio::io::sink())
                    .await
                    .ok()
                    .map(drop);
            }
            let handler =
                service_fn(async |request| Ok::<_, Infallible>(respond(&*waiter, kind, request).await));
            let mut server = http1::Builder::new();
            server.keep_alive(false).max_buf_size(HEAD_BYTES_MAX);
            server.serve_connection(TokioIo::new(socket), handler).await.ok()
        }));
    })
    .await;
}

/// An HTTP/2 GOAWAY frame with the error code REFUSED_STREAM and `reason` as its debug data (RFC 9113, section 6.8).
fn go_away(reason: &str) -> Vec<u8> {
    const GOAWAY: u8 = 7;
    const NO_FLAGS: u8 = 0;
    const NO_STREAM: [u8; 4] = [0; 4];
    const REFUSED_STREAM: u32 = 7;
    const REASON_BYTES_MAX: usize = 8 << 10;
    let reason = &reason.as_bytes()[..reason.len().min(REASON_BYTES_MAX)];
    let payload = [&NO_STREAM[..], &REFUSED_STREAM.to_be_bytes(), reason].concat();
    let length = (payload.len() as u32).to_be_bytes();
    // The frame header has only three bytes for the length.
    [&length[1..], &[GOAWAY, NO_FLAGS], &NO_STREAM, &payload[..]].concat()
}

async fn respond(
    waiter: &dyn Waiter,
    kind: ListenerKind,
    request: Request<Incoming>,
) -> Response<Full<Bytes>> {
    let reason = reason(waiter);
    let answer = match (kind, request.uri().path()) {
        (ListenerKind::Peer, AUTO_CLUSTER_PATH) => {
            let body = Limited::new(request.into_body(), AUTO_CLUSTER_BYTES_MAX)
                .collect()
                .await;
            let body = body.map(|body| body.to_bytes()).unwrap_or_default();
            waiter
                .reply(&body)
                .unwrap_or_else(|| HttpResponse::error(503, &reason))
        }
        (ListenerKind::Peer, path) => {
            // Members send their peer URLs with each Raft request (etcd: rafthttp/util.go, setPeerURLsHeader).
            if path.starts_with("/raft")
                && let Some(urls) = request.headers().get("x-peerurls")
            {
                waiter.handle_raft_request(urls.as_bytes());
            }
            HttpResponse::error(503, &reason)
        }
        // Restarting the process wouldn't end the wait, so a liveness probe must succeed.
        (_, "/livez") => HttpResponse::ok("ok"),
        // kubeadm's liveness probe, before etcd had `/livez`.
        (_, "/health") if (request.uri().query()).is_some_and(|it| it.contains("serializable=true")) => {
            HttpResponse::ok(r#"{"health":"true","reason":""}"#)
        }
        (_, "/metrics") => {
            let (_, waiting) = waiter.kind();
            let render = |Gauge { name, help, value }| {
                format!("# HELP {name} {help}\n# TYPE {name} gauge\n{name} {value}")
            };
            HttpResponse::ok(&[NO_LEADER, waiting].map(render).join("\n"))
        }
        (_, "/health") => HttpResponse::error(
            503,
            &serde_json::json!({"health": "false", "reason": reason}).to_string(),
        ),
        _ => HttpResponse::error(503, &reason),
    };
    let mut response = Response::builder().status(answer.status);
    for (name, value) in answer.headers {
        response = response.header(name, value);
    }
    response
        .body(Full::new(answer.body))
        .expect("the status and the headers are constants")
}
