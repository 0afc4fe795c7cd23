//! Finds out whether all members follow Mainstay's rules for locks and elections.
//!
//! When a lock or campaign call is cancelled, we delete its key if that is safe. If some members may be running etcd,
//! it is safe in fewer cases (see [`recipes::Cluster`]), so we need to know. Members announce that they follow the
//! rules with a header in their `/version` response.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::clock::Instant;
use member::Shared;
use mutex::lock;
use rafthttp::{Call, Transport};
use recipes::Cluster;
use types::MemberId;

/// The header with which a member announces that it follows Mainstay's rules for locks and elections. It is sent in
/// `/version` responses on peer URLs. Neither etcd nor Mainstay 1.0.0 sends it.
pub const LOCK_RULES_HEADER: &str = "x-mainstay-lock-rules";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Remembers for each peer whether it follows Mainstay's rules for locks and elections, according to its last answer.
#[derive(Default)]
pub struct PeerKinds(Arc<Mutex<BTreeMap<MemberId, Peer>>>);

#[derive(Default)]
struct Peer {
    /// The time at which the peer connection that we last asked on was established. This serves to identify that
    /// connection: we ask again after each reconnection, because the member's binary may have been swapped.
    asked_for: Option<Instant>,
    follows_rules: bool,
    attempts: usize,
}

impl PeerKinds {
    /// Whether all members are known to follow Mainstay's rules for locks and elections. A member that has never
    /// answered is assumed to be etcd.
    pub fn cluster(&self, shared: &Shared) -> Cluster {
        let (info, peers) = (shared.cluster_info(), lock(&self.0));
        let follows_rules =
            |id| id == shared.member_id || peers.get(&id).is_some_and(|peer| peer.follows_rules);
        match info.members.iter().all(|member| follows_rules(member.id)) {
            true => Cluster::Uniform,
            false => Cluster::Mixed,
        }
    }

    /// Asks each member that has connected since the last call whether it follows Mainstay's lock rules.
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
