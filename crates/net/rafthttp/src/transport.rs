//! [`Transport`], the handle through which the rest of the member uses this crate.
//!
//! All connections live on one thread with a single-threaded tokio runtime. Other threads put raft messages straight
//! into the peers' queues, and send everything else to that thread as commands, so only [`Transport::stop`] blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Instant;

use api::url::{self, Url};
use api::version::Version;
use disk::Disk;
use gocompat::log::LogLine;
use mutex::lock;
use raft::Message;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::{AbortHandle, LocalSet, spawn_local};
use types::MemberId;

use crate::callbacks::{HttpResponse, RaftHandler};
use crate::client::{Call, CallError};
use crate::dial::Dialer;
use crate::headers::Identity;
use crate::io::Connection;
use crate::peer::{Peer, StreamKind};
use crate::peer_tasks::PeerTasks;
use crate::pool::Pool;
use crate::remotes::Remotes;
use crate::shared::Shared;
use crate::snapshot_sender::SnapshotTransfer;
use crate::{pipeline, prober, serve, snapshot_sender, stream_reader};

/// The settings of a transport.
pub struct Options {
    /// The ID of this member.
    pub member_id: MemberId,
    /// The ID of its cluster.
    pub cluster_id: u64,
    /// The version that this member reports to its peers.
    pub version: Version,
    /// This member's advertised peer URLs.
    pub peer_urls: Vec<String>,
    /// Opens connections to its peers.
    pub dialer: Dialer,
    /// The disk that received snapshots are written to.
    pub disk: Arc<dyn Disk>,
    /// The directory for received snapshots.
    pub snap_dir: PathBuf,
    /// The maximum number of concurrent calls made on behalf of clients, per [`Purpose`](crate::Purpose) and URL. Each
    /// call needs its own connection.
    pub calls_in_flight_max: usize,
}

/// A member's connections to its peers. Dropping the transport closes them.
pub struct Transport {
    shared: Arc<Shared>,
    /// The peers that were passed to `join` and haven't appeared in our raft log yet. `set_members` must keep these
    /// peers, even though its member list doesn't include them.
    joined: Mutex<BTreeSet<MemberId>>,
    commands: UnboundedSender<Command>,
    thread: Mutex<Option<thread::JoinHandle<()>>>,
}

/// Serves accepted connections on the peer port, on the transport's thread.
#[derive(Clone)]
pub struct PeerAcceptor {
    shared: Arc<Shared>,
    remotes: Remotes,
}

impl PeerAcceptor {
    /// Serves a connection until it ends. `address` is the peer's address, if it has one.
    pub async fn serve(&self, socket: impl Connection + 'static, address: Option<SocketAddr>) {
        serve::serve(self.shared.clone(), self.remotes.clone(), socket, address).await;
    }
}

/// A task for the transport's thread, such as one that accepts connections. It ends with the transport.
pub type TransportTask = Box<dyn FnOnce(PeerAcceptor) -> std::pin::Pin<Box<dyn Future<Output = ()>>> + Send>;

type Then = Box<dyn FnOnce(Result<HttpResponse, CallError>) + Send>;

enum Command {
    Start(Arc<Peer>),
    Stop(Arc<Peer>),
    /// Retires a remote (a sender that we didn't know as a member), now that it has been added as a member. The
    /// messages in the remote's queue are still sent.
    Retire(Arc<Peer>),
    SendSnapshot(Arc<Peer>, Box<SnapshotTransfer>),
    Call(Box<(Url, Call, Then)>),
    Spawn(TransportTask),
    Quit,
}

impl Transport {
    /// Starts the transport's thread. At first, the transport has no peers and accepts no connections.
    ///
    /// # Errors
    /// If the thread or its tokio runtime cannot be created.
    pub fn start(options: Options, handler: Arc<dyn RaftHandler>) -> io::Result<Transport> {
        let identity = Identity {
            id: options.member_id,
            cluster_id: options.cluster_id,
            version: options.version,
            peer_urls: options.peer_urls,
        };
        let shared = Arc::new(Shared::new(
            handler,
            identity,
            options.dialer,
            options.disk,
            options.snap_dir,
        ));
        let (commands, queue) = unbounded_channel();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .enable_time()
            .build()?;
        let starter = commands.clone();
        let remotes = Remotes::new(shared.clone(), move |peer| {
            let _ = starter.send(Command::Start(peer));
        });
        let acceptor = PeerAcceptor {
            shared: shared.clone(),
            remotes,
        };
        let thread = thread::Builder::new().name("transport".into()).spawn(move || {
            let set = LocalSet::new();
            set.block_on(
                &runtime,
                run(acceptor, queue, Pool::new(options.calls_in_flight_max)),
            );
            drop(set);
        })?;
        Ok(Transport {
            shared,
            joined: Mutex::default(),
            commands,
            thread: Mutex::new(Some(thread)),
        })
    }

    /// Runs a task on the transport's thread.
    pub fn spawn(&self, task: TransportTask) {
        let _ = self.commands.send(Command::Spawn(task));
    }

    /// Queues a message for its receiver. If the queue is full, the message is dropped and the handler is notified.
    pub fn send(&self, message: Box<Message>) {
        if message.to == MemberId::NONE {
            return;
        }
        match self.shared.peer(message.to) {
            Some(peer) => peer.send(message),
            None => self.shared.handler.unreachable(message.to),
        }
    }

    /// Starts to send a snapshot. The handler is notified when it has arrived or failed.
    pub fn send_snapshot(&self, transfer: Box<SnapshotTransfer>) {
        let to = transfer.message.to;
        let peer = self.shared.peer(to);
        let sent = peer.map(|peer| self.commands.send(Command::SendSnapshot(peer, transfer)));
        if !matches!(sent, Some(Ok(()))) {
            self.shared.handler.snapshot_sent(to, false);
        }
    }

    /// Sets the members of the cluster and their URLs. The transport connects to new members, and closes the
    /// connections to removed ones. `members` may include this member itself, which is skipped.
    pub fn set_members<'a>(&self, members: impl IntoIterator<Item = (MemberId, &'a [String])>) {
        let mut wanted = BTreeMap::new();
        for (id, urls) in members {
            if id == self.shared.identity.id {
                continue;
            }
            match url::parse_all(urls.iter().map(String::as_str)) {
                Ok(urls) => drop(wanted.insert(id, urls)),
                Err(error) => self.shared.log(
                    LogLine::warn("cannot connect to a member: its peer URLs are invalid")
                        .with_id("remote-peer-id", id)
                        .with("remote-peer-urls", urls.to_vec())
                        .with("error", error),
                ),
            }
        }
        let removed: Vec<Arc<Peer>> = {
            let mut joined = lock(&self.joined);
            joined.retain(|id| !wanted.contains_key(id) && !self.shared.handler.is_removed(*id));
            let stays = |peer: &Peer| wanted.contains_key(&peer.id) || joined.contains(&peer.id);
            let peers = self.shared.peers();
            let removed = peers.values().filter(|peer| !peer.is_remote && !stays(peer));
            removed.cloned().collect()
        };
        for peer in removed {
            self.remove(&peer);
        }
        for (id, urls) in wanted {
            self.set_member(id, urls);
        }
    }

    fn set_member(&self, id: MemberId, urls: Vec<Url>) {
        let texts: Vec<String> = urls.iter().map(Url::to_string).collect();
        let own = format!("{:x}", self.shared.identity.id);
        if let Some(peer) = self.shared.peer(id).filter(|peer| !peer.is_remote) {
            if peer.set_urls(urls) {
                self.shared.log(
                    LogLine::info("updated remote peer")
                        .with("local-member-id", own)
                        .with_id("updated-remote-peer-id", id)
                        .with("updated-remote-peer-urls", texts),
                );
            }
            return;
        }
        let peer = self.shared.new_peer(id, urls, false);
        self.shared
            .log(LogLine::info("starting remote peer").with_id("remote-peer-id", id));
        if let Some(remote) = self.shared.add_member(peer.clone()) {
            // Until now, this peer was a remote (a sender that isn't a known member). Let the remote's queued messages
            // still be sent, because they may include replies to the leader. etcd doesn't drop those either.
            let _ = self.commands.send(Command::Retire(remote));
        }
        let _ = self.commands.send(Command::Start(peer));
        self.shared.log(
            LogLine::info("added remote peer")
                .with("local-member-id", own)
                .with_id("remote-peer-id", id)
                .with("remote-peer-urls", texts),
        );
    }

    fn remove(&self, peer: &Arc<Peer>) {
        self.shared.peers_mut().remove(&peer.id);
        let _ = self.commands.send(Command::Stop(peer.clone()));
        self.shared.log(
            LogLine::info("removed remote peer")
                .with_id("local-member-id", self.shared.identity.id)
                .with_id("removed-remote-peer-id", peer.id),
        );
    }

    /// Connects to the existing members of a cluster that this member is joining. Our raft log doesn't list those
    /// members yet, so [`Transport::set_members`] would normally disconnect them. Instead, it keeps each of them until
    /// it has appeared in the member list, or has been removed from the cluster.
    pub fn join<'a>(&self, members: impl IntoIterator<Item = (MemberId, &'a [String])>) {
        let members: Vec<_> = members.into_iter().collect();
        self.set_members(members.iter().copied());
        lock(&self.joined).extend(members.iter().map(|(id, _)| *id));
    }

    /// When the peer became active, or `None` if it is inactive or unknown.
    pub fn active_since(&self, id: MemberId) -> Option<Instant> {
        self.shared.peer(id).and_then(|peer| peer.active_since())
    }

    /// The URLs of a peer.
    pub fn urls_of(&self, id: MemberId) -> Vec<Url> {
        self.shared.peer(id).map(|peer| peer.urls()).unwrap_or_default()
    }

    /// Sends a call to `url`. `then` gets the result on the transport's thread, so it must not block.
    pub fn call(
        &self,
        url: Url,
        call: Call,
        then: impl FnOnce(Result<HttpResponse, CallError>) + Send + 'static,
    ) {
        let command = Command::Call(Box::new((url, call, Box::new(then))));
        if let Err(unsent) = self.commands.send(command)
            && let Command::Call(unsent) = unsent.0
        {
            (unsent.2)(Err(CallError::Failed("the server is stopping".to_owned())));
        }
    }

    /// Closes all connections and waits for the transport's thread to exit. Must not be called on that thread.
    pub fn stop(&self) {
        let _ = self.commands.send(Command::Quit);
        if let Some(thread) = lock(&self.thread).take() {
            // `join` only fails if the thread has panicked, and a panic would already have ended the process.
            let _ = thread.join();
        }
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        let _ = self.commands.send(Command::Quit);
    }
}

/// Runs the commands until [`Command::Quit`].
async fn run(acceptor: PeerAcceptor, mut queue: UnboundedReceiver<Command>, pool: Pool) {
    let shared = acceptor.shared.clone();
    let pool = Rc::new(pool);
    let mut tasks = PeerTasks::<Vec<AbortHandle>>::default();
    while let Some(command) = queue.recv().await {
        match command {
            Command::Start(peer) => {
                if let Some((before, handles)) = tasks.start(&shared, &peer, || start(&shared, &peer)) {
                    stop(&shared, &before, &handles);
                }
            }
            Command::Stop(peer) => {
                if let Some(handles) = tasks.remove(&peer) {
                    stop(&shared, &peer, &handles);
                }
            }
            Command::Retire(remote) => {
                // Close the remote's queue, so that its tasks exit once they have sent the remaining messages. If the
                // tasks were never started, start them now to send those messages.
                remote.pipeline.close();
                if tasks.remove(&remote).is_none() {
                    drop(start_pipeline(&shared, &remote));
                }
            }
            Command::SendSnapshot(peer, transfer) => {
                spawn_local(snapshot_sender::run(shared.clone(), peer, *transfer));
            }
            Command::Call(call) => {
                let shared = shared.clone();
                let pool = pool.clone();
                spawn_local(async move {
                    let (url, call, then) = *call;
                    then(pool.call(&shared.dialer, &url, call).await);
                });
            }
            Command::Spawn(task) => {
                spawn_local(task(acceptor.clone()));
            }
            Command::Quit => break,
        }
    }
    for (peer, handles) in tasks.into_all() {
        stop(&shared, &peer, &handles);
    }
}

fn start(shared: &Arc<Shared>, peer: &Arc<Peer>) -> Vec<AbortHandle> {
    let line = |text: &'static str| {
        LogLine::info(text)
            .with_id("local-member-id", shared.identity.id)
            .with_id("remote-peer-id", peer.id)
    };
    let mut handles = Vec::new();
    shared.log(line("started HTTP pipelining with remote peer"));
    handles.extend(start_pipeline(shared, peer));
    if peer.is_remote {
        return handles;
    }
    for kind in StreamKind::ALL {
        shared.log(line("started stream writer with remote peer"));
        handles.push(spawn_local(stream_reader::run(shared.clone(), peer.clone(), kind)).abort_handle());
    }
    for round_tripper in prober::ROUND_TRIPPERS {
        handles.push(spawn_local(prober::run(shared.clone(), peer.clone(), round_tripper)).abort_handle());
    }
    shared.log(LogLine::info("started remote peer").with_id("remote-peer-id", peer.id));
    handles
}

fn start_pipeline(shared: &Arc<Shared>, peer: &Arc<Peer>) -> Vec<AbortHandle> {
    let run = |_| spawn_local(pipeline::run(shared.clone(), peer.clone())).abort_handle();
    (0..pipeline::CONNECTIONS).map(run).collect()
}

fn stop(shared: &Shared, peer: &Peer, handles: &[AbortHandle]) {
    let id = format!("{:x}", peer.id);
    shared.log(LogLine::info("stopping remote peer").with("remote-peer-id", id.clone()));
    for kind in StreamKind::ALL.into_iter().filter(|_| !peer.is_remote) {
        let line = |line: LogLine| {
            line.with("stream-writer-type", kind.name())
                .with("remote-peer-id", id.clone())
        };
        if peer.stream_queue(kind).close() {
            shared.log(line(LogLine::warn(
                "closed TCP streaming connection with remote peer",
            )));
        }
        shared.log(line(LogLine::info(
            "stopped TCP streaming connection with remote peer",
        )));
    }
    for handle in handles {
        handle.abort();
    }
    let own = format!("{:x}", shared.identity.id);
    shared.log(
        LogLine::info("stopped HTTP pipelining with remote peer")
            .with("local-member-id", own.clone())
            .with("remote-peer-id", id.clone()),
    );
    for kind in StreamKind::ALL.into_iter().filter(|_| !peer.is_remote) {
        shared.log(
            LogLine::info("stopped stream reader with remote peer")
                .with("stream-reader-type", kind.name())
                .with("local-member-id", own.clone())
                .with("remote-peer-id", id.clone()),
        );
    }
    peer.forget();
    shared.log(LogLine::info("stopped remote peer").with("remote-peer-id", id));
}
