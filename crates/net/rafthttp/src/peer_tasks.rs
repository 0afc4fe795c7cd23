//! The peers whose tasks run. Requests to start and stop them come from two threads, and can overtake each other.

use std::collections::BTreeMap;
use std::sync::Arc;

use types::MemberId;

use crate::peer::Peer;
use crate::shared::Shared;

/// The handles of the tasks of each peer.
#[derive(Default)]
pub(crate) struct PeerTasks<Handles>(BTreeMap<MemberId, (Arc<Peer>, Handles)>);

impl<Handles> PeerTasks<Handles> {
    /// Calls `start`, unless the peer has been replaced or removed: its start would stop its successor. Returns the earlier
    /// peer with this ID, whose tasks the caller must stop.
    pub(crate) fn start(
        &mut self,
        shared: &Shared,
        peer: &Arc<Peer>,
        start: impl FnOnce() -> Handles,
    ) -> Option<(Arc<Peer>, Handles)> {
        shared
            .peer(peer.id)
            .filter(|current| Arc::ptr_eq(current, peer))?;
        self.0.insert(peer.id, (peer.clone(), start()))
    }

    /// Takes the handles of a peer. Returns `None` if it was never started, or if its successor was.
    pub(crate) fn remove(&mut self, peer: &Arc<Peer>) -> Option<Handles> {
        self.0
            .get(&peer.id)
            .filter(|(running, _)| Arc::ptr_eq(running, peer))?;
        self.0.remove(&peer.id).map(|(_, handles)| handles)
    }

    pub(crate) fn into_all(self) -> impl Iterator<Item = (Arc<Peer>, Handles)> {
        self.0.into_values()
    }
}
