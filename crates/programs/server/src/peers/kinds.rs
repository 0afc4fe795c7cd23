//! Finds out whether all members follow Mainstay's rules for locks and elections, whether they know read replicas, and
//! which quota they guard.
//!
//! When a lock or campaign call is cancelled, we delete its key if that is safe. If some members may be running etcd,
//! it is safe in fewer cases (see [`recipes::Cluster`]), so we need to know.
//! Members announce this with headers in their `/version` response.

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
/// `/version` responses on peer URLs. etcd doesn't send it.
pub const LOCK_RULES_HEADER: &str = "x-mainstay-lock-rules";
/// The header with the [`backup::Location::digest`] of a backup target that the member knows to have been used.
pub const BACKUP_TARGET_HEADER: &str = "x-mainstay-backup-target";
/// The header with which a member announces that it knows read replicas. etcd doesn't send it.
pub const REPLICAS_HEADER: &str = "x-mainstay-replicas";
/// The header with a member's [`Shared::own_guarded_quota`], or `off`.
pub const QUOTA_GUARD_HEADER: &str = "x-mainstay-quota-guard";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Remembers each peer's last answer.
#[derive(Clone, Default)]
pub struct PeerKinds(Arc<Mutex<BTreeMap<MemberId, Peer>>>);

#[derive(Default)]
struct Peer {
    /// The time at which the peer connection that we last asked on was established. This serves to identify that
    /// connection: we ask again after each reconnection, because the member's binary may have been swapped.
    asked_for: Option<Instant>,
    follows_rules: Option<bool>,
    attempts: usize,
}

impl PeerKinds {
    /// Whether all members are known to follow Mainstay's rules for locks and elections. A member that has never
    /// answered is assumed to be etcd, unless it is a read replica or the member of a journal.
    pub fn cluster(&self, shared: &Shared) -> Cluster {
        let info = shared.cluster_info();
        let peers = lock(&self.0);
        let follows_rules = |id: MemberId| match peers.get(&id).and_then(|peer| peer.follows_rules) {
            Some(follows) => follows,
            None => id == shared.member_id || id.is_replica() || shared.journal.is_some(),
        };
        match info.members.iter().all(|member| follows_rules(member.id)) {
            true => Cluster::Uniform,
            false => Cluster::Mixed,
        }
    }

    /// Sends a `/version` request to each member that has connected since the last call.
    pub fn refresh(&self, shared: &Arc<Shared>, transport: &Transport) {
        let info = shared.cluster_info();
        lock(&self.0).retain(|id, _| info.members.iter().any(|member| member.id == *id));
        for id in info.members.iter().map(|member| member.id) {
            let since = shared.active_since(id);
            let urls = transport.urls_of(id);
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
            let shared = shared.clone();
            transport.call(
                url,
                Call::get("/version", REQUEST_TIMEOUT),
                move |response| match (
                    lock(&peers).get_mut(&id).filter(|peer| peer.asked_for == since),
                    response,
                ) {
                    (Some(peer), Ok(response)) => {
                        peer.follows_rules = Some(response.header(LOCK_RULES_HEADER).is_some());
                        let quota = response
                            .header(QUOTA_GUARD_HEADER)
                            .and_then(|text| text.parse().ok());
                        shared.set_guarded_quota_of(id, quota);
                        if let Some(since) = since {
                            shared.set_knows_replicas(id, since, response.header(REPLICAS_HEADER).is_some());
                        }
                    }
                    (Some(peer), Err(_)) => peer.asked_for = None,
                    (None, _) => {}
                },
            );
        }
    }
}
