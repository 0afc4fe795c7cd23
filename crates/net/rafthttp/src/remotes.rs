//! A *remote* is a sender that we don't know as a cluster member yet, typically because we haven't applied the log
//! entry that added it. To be able to reply anyway, we use the URLs from its request headers (etcd:
//! rafthttp/remote.go).

use std::sync::Arc;

use api::url::Url;
use gocompat::log::LogLine;
use types::MemberId;

use crate::peer::Peer;
use crate::shared::Shared;

/// The maximum number of remotes. Each one costs a few tasks, and anyone who can send a request can add one.
const REMOTES_MAX: usize = 32;

/// Registers remotes, which are senders that we don't know as cluster members yet. It can be used from any thread.
#[derive(Clone)]
pub(crate) struct Remotes {
    shared: Arc<Shared>,
    /// Starts the tasks of a peer on the transport's thread.
    start: Arc<dyn Fn(Arc<Peer>) + Send + Sync>,
}

impl Remotes {
    pub(crate) fn new(shared: Arc<Shared>, start: impl Fn(Arc<Peer>) + Send + Sync + 'static) -> Remotes {
        Remotes {
            shared,
            start: Arc::new(start),
        }
    }

    /// Registers a sender that we don't know as a member yet (a remote), so that we can reply to it. Does nothing if
    /// `id` is already known. The remote stays until it becomes a member or the transport stops (etcd:
    /// rafthttp/transport.go, `AddRemote`).
    pub(crate) fn add(&self, id: MemberId, urls: Vec<Url>) {
        let texts: Vec<String> = urls.iter().map(Url::to_string).collect();
        let peer = {
            let mut peers = self.shared.peers_mut();
            let remotes = peers.values().filter(|peer| peer.is_remote).count();
            if peers.contains_key(&id) || remotes >= REMOTES_MAX || urls.is_empty() {
                return;
            }
            let peer = self.shared.new_peer(id, urls, true);
            peers.insert(id, peer.clone());
            peer
        };
        (self.start)(peer);
        self.shared.log(
            LogLine::info("added new remote peer")
                .with_id("local-member-id", self.shared.identity.id)
                .with_id("remote-peer-id", id)
                .with("remote-peer-urls", texts),
        );
    }
}
