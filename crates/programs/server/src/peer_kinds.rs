//! Finds out whether all members follow Mainstay's rules for locks and elections.
//!
//! A cancelled lock or campaign call deletes its key, but if any member may be etcd, there are more cases in which that
//! isn't safe (see [`recipes::Cluster`]). Members announce that they follow the rules with a header in their `/version`
//! response.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::clock::Instant;
use member::Shared;
use mutex::lock;
use rafthttp::{Call, Transport};
use recipes::Cluster;
use types::MemberId;

/// The header in `/version` responses on peer URLs that announces our rules. Neither etcd nor Mainstay 1.0.0 sends it.
pub const LOCK_RULES_HEADER: &str = "x-mainstay-lock-rules";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// What each member has said when we last asked it.
#[derive(Default)]
pub struct PeerKinds(Arc<Mutex<BTreeMap<MemberId, Peer>>>);

#[derive(Default)]
struct Peer {
    /// The start time of the connection during which we last asked the member. We ask again after each reconnection,
    /// because its binary may have been swapped.
    asked_for: Option<Instant>,
    follows_rules: bool,
    attempts: usize,
}

impl PeerKinds {
    /// Whether all members are known to follow our rules. A member that has never answered is assumed to be etcd.
    pub fn cluster(&self, shared: &Shared) -> Cluster {
        let (info, peers) = (shared.cluster_info(), lock(&self.0));
        let follows_rules =
            |id| id == shared.member_id || peers.get(&id).is_some_and(|peer| peer.follows_rules);
        match info.members.iter().all(|member| follows_rules(member.id)) {
            true => Cluster::Uniform,
            false => Cluster::Mixed,
        }
    }

    /// Asks the members that have connected since the last call.
    pub fn refresh(&self, shared: &Shared, transport: &Transport) {
        let info = shared.cluster_info();
        lock(&self.0).retain(|id, _| info.members.iter().any(|member| member.id == *id));
        for id in info.members.iter().map(|member| member.id) {
            let (since, urls) = (shared.active_since(id), transport.urls_of(id));
            let url = {
                let mut peers = lock(&self.0);
                let peer = peers.entry(id).or_default();
                if since.is_none() || urls.is_empty() || peer.asked_for == since {
                    continue;
                }
                (peer.asked_for, peer.attempts) = (since, peer.attempts + 1);
                urls[peer.attempts % urls.len()].clone()
            };
            let peers = self.0.clone();
            transport.call(
                url,
                Call::get("/version", REQUEST_TIMEOUT),
                move |response| match (lock(&peers).get_mut(&id), response) {
                    (Some(peer), Ok(response)) => {
                        peer.follows_rules = response.header(LOCK_RULES_HEADER).is_some()
                    }
                    (Some(peer), Err(_)) => peer.asked_for = None,
                    (None, _) => {}
                },
            );
        }
    }
}
