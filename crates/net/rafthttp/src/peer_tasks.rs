//! Tracks which peers have running tasks. Start and stop commands come from two threads and can arrive out of order, so
//! each command is checked against the current `Peer` instance rather than just its ID.

use std::collections::BTreeMap;
use std::sync::Arc;

use types::MemberId;

use crate::peer::Peer;
use crate::shared::Shared;

/// The handles of the tasks of each peer.
#[derive(Default)]
pub(crate) struct PeerTasks<Handles>(BTreeMap<MemberId, (Arc<Peer>, Handles)>);

impl<Handles> PeerTasks<Handles> {
    /// Starts the tasks for `peer`. If an earlier `Peer` with the same ID still has tasks, returns that `Peer` and its
    /// task handles, and the caller must stop those tasks.
    ///
    /// Does nothing if `peer` has been replaced or removed in the meantime, because its tasks would push out those of
    /// the newer `Peer`.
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

    /// Takes the task handles of `peer`. Returns `None` if it was never started, or if a successor has taken its place.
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
