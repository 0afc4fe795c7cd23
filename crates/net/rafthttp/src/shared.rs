//! The state that all parts of the transport share, on every thread.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use api::url::Url;
use disk::Disk;
use gocompat::log::LogLine;
use raft::Message;
use types::MemberId;

use crate::callbacks::{Count, RaftHandler};
use crate::dial::Dialer;
use crate::headers::Identity;
use crate::peer::Peer;
use crate::receive_budget::ReceiveBudget;

/// The transport's configuration, peers and counters, shared between threads.
pub(crate) struct Shared {
    pub(crate) handler: Arc<dyn RaftHandler>,
    pub(crate) identity: Identity,
    pub(crate) dialer: Dialer,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) snap_dir: PathBuf,
    peers: RwLock<BTreeMap<MemberId, Arc<Peer>>>,
    /// Received messages that were dropped because raft's queue was full.
    dropped: AtomicU64,
    /// The most recent ID handed out by `next_id`.
    last_id: AtomicU64,
    pub(crate) budget: ReceiveBudget,
    /// Snapshots that are being sent.
    pub(crate) sending: AtomicUsize,
    /// The senders whose snapshots are being received. The value is true if the sender isn't a known member.
    pub(crate) receiving: Mutex<BTreeMap<MemberId, bool>>,
}

impl Shared {
    pub(crate) fn new(
        handler: Arc<dyn RaftHandler>,
        identity: Identity,
        dialer: Dialer,
        disk: Arc<dyn Disk>,
        snap_dir: PathBuf,
    ) -> Shared {
        Shared {
            handler,
            identity,
            dialer,
            disk,
            snap_dir,
            peers: RwLock::default(),
            dropped: AtomicU64::new(0),
            last_id: AtomicU64::new(0),
            budget: ReceiveBudget::default(),
            sending: AtomicUsize::new(0),
            receiving: Mutex::default(),
        }
    }

    pub(crate) fn log(&self, line: LogLine) {
        self.handler.log(line);
    }

    pub(crate) fn count(&self, count: Count) {
        self.handler.count(count);
    }

    /// Passes messages to raft. As in etcd, messages that don't fit into raft's queue are dropped (rafthttp/stream.go,
    /// decodeLoop). We log only the 1st, 2nd, 4th, 8th ... dropped message, so that a lasting problem doesn't flood the
    /// server log.
    pub(crate) fn deliver(&self, messages: &mut Vec<Message>) {
        self.handler.deliver(messages);
        for message in messages.drain(..) {
            self.count(Count::ReceiveFailed(format!("{:x}", message.from)));
            let dropped = self.dropped.fetch_add(1, Ordering::Relaxed) + 1;
            if dropped.is_power_of_two() {
                let text =
                    "dropped internal Raft message since receiving buffer is full (overloaded network)";
                let is_active = self
                    .peer(message.from)
                    .is_some_and(|peer| peer.active_since().is_some());
                self.log(
                    LogLine::warn(text)
                        .with("message-type", message.kind.name())
                        .with_id("local-member-id", self.identity.id)
                        .with_id("from", message.from)
                        .with_id("remote-peer-id", message.from)
                        .with("remote-peer-active", is_active)
                        .with("dropped", dropped),
                );
            }
        }
    }

    /// Whether to accept a message: it must be addressed to this member, and its sender must not have been removed.
    pub(crate) fn is_for_this_member(&self, message: &Message) -> bool {
        let (text, name, id) = if self.handler.is_removed(message.from) {
            let text = "rejected Raft message from removed member";
            (text, "removed-member-id", message.from)
        } else if message.to != self.identity.id {
            let text = "rejected Raft message to mismatch member";
            (text, "mismatch-member-id", message.to)
        } else {
            return true;
        };
        let line = LogLine::warn(text).with_id("local-member-id", self.identity.id);
        self.log(line.with_id(name, id));
        false
    }

    /// Returns a new ID for a stream or a received file.
    pub(crate) fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Creates a `Peer`, without adding it to the table of peers. `urls` must not be empty.
    pub(crate) fn new_peer(&self, id: MemberId, urls: Vec<Url>, is_remote: bool) -> Arc<Peer> {
        Arc::new(Peer::new(
            id,
            urls,
            is_remote,
            self.identity.id,
            self.handler.clone(),
        ))
    }

    /// Adds a cluster member to the table of peers. If we already knew it as a remote (a sender that wasn't a member
    /// yet), returns that replaced entry. Callers must expect this, because the transport's thread can add a remote at
    /// any time.
    pub(crate) fn add_member(&self, member: Arc<Peer>) -> Option<Arc<Peer>> {
        let mut peers = self.peers_mut();
        let remote = peers.insert(member.id, member)?;
        // The old entry and the new one have the same member ID. Stop the old entry from reporting whether that member
        // is active before other threads can see the new entry.
        remote.forget();
        Some(remote)
    }

    pub(crate) fn peers(&self) -> RwLockReadGuard<'_, BTreeMap<MemberId, Arc<Peer>>> {
        self.peers.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn peers_mut(&self) -> RwLockWriteGuard<'_, BTreeMap<MemberId, Arc<Peer>>> {
        self.peers.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn peer(&self, id: MemberId) -> Option<Arc<Peer>> {
        self.peers().get(&id).cloned()
    }
}
