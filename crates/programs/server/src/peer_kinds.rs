//! Finds out whether all members follow Mainstay's rules for locks and elections, which backup formats they read, and
//! whether they know read replicas.
//!
//! When a lock or campaign call is cancelled, we delete its key if that is safe. If some members may be running etcd,
//! it is safe in fewer cases (see [`recipes::Cluster`]), so we need to know. Likewise, we compress backups only if
//! every member can read them. Members announce all this with headers in their `/version` response.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::clock::Instant;
use backup::Format;
use member::Shared;
use mutex::lock;
use rafthttp::{Call, Transport};
use recipes::Cluster;
use types::MemberId;

/// The header with which a member announces that it follows Mainstay's rules for locks and elections. It is sent in
/// `/version` responses on peer URLs. Neither etcd nor Mainstay 1.0.0 sends it.
pub const LOCK_RULES_HEADER: &str = "x-mainstay-lock-rules";
/// The header with the number of the newest backup format that a member agrees to. Neither etcd nor Mainstay 1.0.0
/// sends it.
pub const BACKUP_FORMAT_HEADER: &str = "x-mainstay-backup-format";
/// The header with the [`backup::Location::digest`] of a backup target that the member knows to have been used.
pub const BACKUP_TARGET_HEADER: &str = "x-mainstay-backup-target";
/// The header with which a member announces that it knows read replicas. Neither etcd nor Mainstay 1.0.0 sends it.
pub const REPLICAS_HEADER: &str = "x-mainstay-replicas";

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
    /// The answer on the connection `asked_for`, once it has arrived.
    backup_format: Option<Format>,
    attempts: usize,
}

impl PeerKinds {
    /// Whether all members are known to follow Mainstay's rules for locks and elections. A member that has never
    /// answered is assumed to be etcd, unless it is a read replica or the member of a journal.
    pub fn cluster(&self, shared: &Shared) -> Cluster {
        let (info, peers) = (shared.cluster_info(), lock(&self.0));
        let follows_rules = |id: MemberId| match peers.get(&id).and_then(|peer| peer.follows_rules) {
            Some(follows) => follows,
            None => id == shared.member_id || id.is_replica() || shared.journal.is_some(),
        };
        match info.members.iter().all(|member| follows_rules(member.id)) {
            true => Cluster::Uniform,
            false => Cluster::Mixed,
        }
    }

    /// The newest backup format that each member agrees to, where `own` is this member's. An answer only counts while
    /// the connection that it was given for lasts, because the member may come back with an older binary. Silent
    /// read replicas are left out.
    pub fn backup_formats(&self, shared: &Shared, own: Format) -> BTreeMap<MemberId, Option<Format>> {
        let (info, peers) = (shared.cluster_info(), lock(&self.0));
        // A journal's members have no peers to ask, but every release that has journals reads compressed backups.
        let format = |id| match id == shared.member_id || shared.journal.is_some() {
            true => Some(own),
            false => {
                peers
                    .get(&id)
                    .filter(|peer| peer.asked_for == shared.active_since(id))?
                    .backup_format
            }
        };
        info.members
            .iter()
            .map(|member| (member.id, format(member.id)))
            .filter(|(id, format)| format.is_some() || !id.is_replica())
            .collect()
    }

    /// Sends a `/version` request to each member that has connected since the last call.
    pub fn refresh(&self, shared: &Arc<Shared>, transport: &Transport) {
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
                (peer.asked_for, peer.backup_format, peer.attempts) = (since, None, peer.attempts + 1);
                urls[peer.attempts % urls.len()].clone()
            };
            let (peers, shared) = (self.0.clone(), shared.clone());
            transport.call(
                url,
                Call::get("/version", REQUEST_TIMEOUT),
                move |response| match (
                    lock(&peers).get_mut(&id).filter(|peer| peer.asked_for == since),
                    response,
                ) {
                    (Some(peer), Ok(response)) => {
                        peer.follows_rules = Some(response.header(LOCK_RULES_HEADER).is_some());
                        if let Some(since) = since {
                            shared.set_knows_replicas(id, since, response.header(REPLICAS_HEADER).is_some());
                        }
                        let number = response
                            .header(BACKUP_FORMAT_HEADER)
                            .and_then(|text| text.parse().ok());
                        peer.backup_format = Some(number.map_or(Format::V1, Format::up_to));
                    }
                    (Some(peer), Err(_)) => peer.asked_for = None,
                    (None, _) => {}
                },
            );
        }
    }
}
