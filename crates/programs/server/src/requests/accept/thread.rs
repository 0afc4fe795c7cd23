//! The main loop of a front thread. It serves connections until the server stops, then waits until in-flight
//! requests have ended.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::thread;

use api::error::{self, Status};
use budget::{Budget, Purpose};
use listener::handshake::{self, DETECT_PROTOCOL_MAX};
use listener::{Incoming, Listener, ListenerKind, ListenerTls, Plain, Protocol};
use member::FrontendParts;
use member::frontend::{Context, Frontend, PeerRequest};
use rafthttp::{HttpRequest, Responder};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::{LocalSet, spawn_local};

use super::door::Door;
use crate::driver::{Event, Mailbox};
use crate::requests::front_thread::{Common, Front, call};
use crate::requests::grpc::{self, ConnectionPolicy};
use crate::requests::http::{self, HttpRoutes, peer_endpoints};
use crate::requests::services::auth::Bearer;
use crate::startup::root_user::{self, RootPassword};

/// The maximum number of concurrent DNS lookups per thread. Lookups are needed to check the host names in peer
/// certificates.
const LOOKUPS_MAX: usize = 4;

/// The estimated memory of an idle connection, and the extra memory if it uses TLS.
const CONNECTION_BYTES: usize = 8 << 10;
const TLS_BYTES: usize = 24 << 10;

/// A command to a front thread.
pub enum FrontCommand {
    /// Serve this connection.
    Serve(Incoming, ListenerKind, Option<Arc<ListenerTls>>),
    /// Accept connections and spread them over all front threads.
    Accept(Vec<Listener>, Arc<Vec<CommandSender>>),
    /// Respond to a request of another member.
    PeerRequest(HttpRequest, Responder),
    /// Turn authentication on, if it is off once the member has caught up.
    EnableAuth(RootPassword),
    /// Make a request on behalf of this process, and send back whether it succeeded.
    OwnRequest(PeerRequest, Sender<Result<(), Status>>),
    /// Accept no more requests, finish those in flight, and then send [`Event::Drained`].
    Stop,
    /// After `Stop`, end the remaining streams, and send [`Event::Drained`] again once their connections are closed.
    Close,
}

impl FrontCommand {
    /// Whether a stopping thread still carries this out. A leader stays in office until its own clients have finished, so it
    /// has to go on renewing leases. Other peers get no answer, or they would count on a member that is about to leave.
    fn is_part_of_stop(&self) -> bool {
        match self {
            FrontCommand::PeerRequest(request, _) => request.path.starts_with("/leases"),
            command => matches!(command, FrontCommand::Stop | FrontCommand::Close),
        }
    }
}

/// The command channel of a front thread.
pub type CommandSender = UnboundedSender<FrontCommand>;

/// Lets a background thread make requests of its own member. They need no credentials.
pub struct OwnRequests(pub CommandSender);

impl OwnRequests {
    /// Blocks until the front thread has answered or stopped. There is no time limit besides the request's own, and
    /// `HashKv` has none.
    pub fn call(&self, request: PeerRequest) -> Result<(), Status> {
        let (sender, result) = std::sync::mpsc::channel();
        let _ = self.0.send(FrontCommand::OwnRequest(request, sender));
        result.recv().unwrap_or(Err(error::STOPPED))
    }

    /// Makes a linearizable read. If it succeeds, the member has applied every write that was acknowledged before.
    pub fn read_barrier(&self) -> Result<(), Status> {
        // We only need the wait that precedes this request's answer. It is the cheapest read, since it involves no keys.
        self.call(PeerRequest::DowngradeEnabled)
    }
}

/// Starts a front thread.
pub fn start(
    common: Arc<Common>,
    parts: FrontendParts,
    mailbox: Arc<Mailbox>,
    events: Sender<Event>,
) -> io::Result<CommandSender> {
    let (commands, queue) = unbounded_channel();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .enable_time()
        .max_blocking_threads(LOOKUPS_MAX)
        .build()?;
    let name = format!("front-{}", parts.front);
    thread::Builder::new().name(name).spawn(move || {
        let frontend = Frontend::new(parts.config, parts.shared, parts.views);
        let front = Front::new(common, frontend, mailbox);
        LocalSet::new().block_on(&runtime, run(front, queue, events));
    })?;
    Ok(commands)
}

async fn run(front: Rc<Front>, mut queue: UnboundedReceiver<FrontCommand>, events: Sender<Event>) {
    spawn_local(front.clone().run_rounds());
    let door = Door::start(front.common.shared.clone());
    let mut acceptors = Vec::new();
    while let Some(command) = queue.recv().await {
        match command {
            command if front.is_stopping() && !command.is_part_of_stop() => {}
            FrontCommand::Serve(incoming, kind, listener_tls) => {
                if let Ok(plain) = incoming.register() {
                    spawn_local(serve(front.clone(), door.clone(), plain, kind, listener_tls));
                }
            }
            FrontCommand::Accept(listeners, all) => {
                for listener in listeners {
                    let accepting = accept(front.clone(), listener, all.clone());
                    acceptors.push(spawn_local(accepting));
                }
            }
            FrontCommand::PeerRequest(request, responder) => {
                spawn_local(peer_endpoints::respond(front.clone(), request, responder));
            }
            FrontCommand::EnableAuth(password) => {
                spawn_local(root_user::enable_auth(front.clone(), password));
            }
            FrontCommand::OwnRequest(request, result) => {
                let front = front.clone();
                spawn_local(async move {
                    let _ = result.send(call::peer(&front, request, Context::default()).await.map(drop));
                });
            }
            FrontCommand::Stop => {
                acceptors.drain(..).for_each(|acceptor| acceptor.abort());
                front.stop();
                spawn_local(report_drained(front.clone(), events.clone()));
            }
            FrontCommand::Close => {
                front.close();
                spawn_local(report_drained(front.clone(), events.clone()));
            }
        }
    }
}

async fn report_drained(front: Rc<Front>, events: Sender<Event>) {
    front.wait_until_empty().await;
    let _ = events.send(Event::Drained);
}

/// Accepts connections and hands them to the front threads in turn.
async fn accept(front: Rc<Front>, listener: Listener, all: Arc<Vec<CommandSender>>) {
    if listener.kind != ListenerKind::Metrics {
        root_user::until_protected(&front).await;
    }
    let mut next = 0;
    listener::accept_all(&front.common.log, listener, |incoming, acceptor| {
        let command = FrontCommand::Serve(incoming, acceptor.kind, acceptor.tls.clone());
        let _ = all[next % all.len()].send(command);
        next += 1;
    })
    .await;
}

/// Serves a connection until it ends or is evicted. No connection is refused for lack of memory, because it might
/// carry a health check or a login.
async fn serve(
    front: Rc<Front>,
    door: Rc<Door>,
    plain: Plain,
    kind: ListenerKind,
    listener_tls: Option<Arc<ListenerTls>>,
) {
    let _connection = front.open_connection();
    let memory = front.common.shared.memory.child();
    let tls_bytes = listener_tls.as_ref().map_or(0, |_| TLS_BYTES);
    let _reservation = memory.reserve(Purpose::Connections, CONNECTION_BYTES + tls_bytes);
    let remote = plain.addresses().map(|(_, remote)| remote.ip());
    tokio::select! {
        biased;
        () = memory.evicted() => front.log_eviction(remote),
        () = serve_socket(&front, &door, plain, kind, listener_tls, memory.clone()) => {}
    }
}

async fn serve_socket(
    front: &Rc<Front>,
    door: &Door,
    plain: Plain,
    kind: ListenerKind,
    listener_tls: Option<Arc<ListenerTls>>,
    memory: Budget,
) {
    let (local, remote) = plain.addresses().unzip();
    let admitted = tokio::select! {
        admitted = handshake::admit(&front.common.log, plain, listener_tls.as_deref()) => admitted,
        () = front.stopped() => return,
    };
    let Some(mut socket) = admitted else {
        return;
    };
    // Connections that haven't logged in have a stricter memory limit. If authentication is disabled, nobody can log
    // in, so we treat every client as logged in. We do so only after the TLS handshake, so that sockets without a valid
    // certificate can't use up the memory of legitimate clients.
    if !front.is_auth_enabled() {
        memory.log_in();
    }
    let tls = socket.is_tls();
    // Like etcd, ignore the name in a certificate if clients are not required to have one.
    let requires_certificate = front.common.config.client_tls.client_cert_auth;
    let common_name = socket.common_name().filter(|_| requires_certificate);
    // The console must give a connection no more than gRPC or the JSON gateway would.
    let is_direct = socket.is_direct(matches!(kind, ListenerKind::Client { .. }));
    let serves_keys = is_direct || front.common.config.enable_grpc_gateway;
    let routes = HttpRoutes::Client {
        tls,
        common_name: common_name.clone().filter(|name| !name.is_empty()),
        is_direct,
        has_console: serves_keys && front.common.config.console.mode != config::ConsoleMode::Off,
        client: remote.map(|remote| remote.ip()),
    };
    let policy = ConnectionPolicy {
        grpc: matches!(kind, ListenerKind::Client { .. }),
        http: match kind {
            ListenerKind::Client { http } => http.then_some(routes),
            ListenerKind::ClientHttp => Some(routes),
            ListenerKind::Metrics => Some(HttpRoutes::Metrics),
            // Peer connections aren't served here, because the peer transport has its own thread.
            ListenerKind::Peer => None,
        },
        tls,
        local,
        remote,
        bearer: Bearer::new(common_name),
    };
    let protocol = tokio::select! {
        protocol = tokio::time::timeout(DETECT_PROTOCOL_MAX, door.greet(&mut socket)) => protocol,
        () = front.stopped() => return,
    };
    match (protocol, policy.http.clone()) {
        (Ok(Ok(Protocol::Http2)), _) => {
            door.until_shut(grpc::serve(front.clone(), socket, policy, memory))
                .await
        }
        (Ok(Ok(Protocol::Http1)), Some(routes)) => http::serve(front.clone(), socket, routes, memory).await,
        _ => {}
    }
}
