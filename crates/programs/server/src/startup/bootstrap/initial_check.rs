//! The startup corruption check (feature gate `InitialCorruptCheck`): before serving clients, the member compares the
//! hash of its store with those of the other members. The caller supplies the function that sends requests, so that
//! tests need no sockets.
//!
//! etcd: server/etcdserver/corrupt.go, InitialCheck.

use std::time::Duration;

use api::error::{COMPACTED, FUTURE_REV};
use gocompat::log::{Log, LogLine};
use member::{MemberInfo, PeerHash};
use mvcc::KeyValueHash;
use rafthttp::HttpResponse;
use types::MemberId;

use super::join::SendRequest;
use crate::peers::codec::{self, has_error};

/// The parameters of the comparison.
pub struct InitialCheck<'a> {
    /// The ID of this member.
    pub own: MemberId,
    pub cluster_id: u64,
    /// The hash of this member's store.
    pub hash: KeyValueHash,
    /// How long another member may take to respond.
    pub timeout: Duration,
    pub log: &'a dyn Log,
}

impl InitialCheck<'_> {
    /// Compares our hash with that of every member that responds.
    ///
    /// # Errors
    /// If a member has the same compact revision but a different hash. The error message matches etcd's.
    pub fn run(&self, members: &[MemberInfo], send: SendRequest<'_>) -> Result<(), String> {
        let own = format!("{:x}", self.own);
        self.log.log(
            LogLine::info("starting initial corruption check")
                .with("local-member-id", own.clone())
                .with("timeout", self.timeout),
        );
        let mut mismatches = 0;
        for member in members.iter().filter(|member| member.id != self.own) {
            if let Some(peer) = self.send(member, send) {
                mismatches += u32::from(!self.is_same(member, peer));
            }
        }
        if mismatches > 0 {
            return Err(format!("{own} found data inconsistency with peers"));
        }
        self.log.log(
            LogLine::info("initial corruption checking passed; no corruption").with("local-member-id", own),
        );
        Ok(())
    }

    fn line(&self, text: &'static str) -> LogLine {
        LogLine::warn(text)
            .with("local-member-id", format!("{:x}", self.own))
            .with("local-member-revision", self.hash.revision)
            .with("local-member-compact-revision", self.hash.compact_revision)
            .with("local-member-hash", u64::from(self.hash.hash))
    }

    fn is_same(&self, member: &MemberInfo, peer: PeerHash) -> bool {
        if peer.hash == self.hash.hash {
            return true;
        }
        let comparable = peer.compact_revision == self.hash.compact_revision;
        let text = match comparable {
            true => "found different hash values from remote peer",
            false => "found different compact revision values from remote peer",
        };
        self.log.log(
            self.line(text)
                .with("remote-peer-id", format!("{:x}", member.id))
                .with("remote-peer-endpoints", member.peer_urls.clone())
                .with("remote-peer-revision", peer.current_revision)
                .with("remote-peer-compact-revision", peer.compact_revision)
                .with("remote-peer-hash", u64::from(peer.hash)),
        );
        !comparable
    }

    fn send(&self, member: &MemberInfo, send: SendRequest<'_>) -> Option<PeerHash> {
        let revision = self.hash.revision;
        let mut refusal = None;
        for url in &member.peer_urls {
            let error = match send(url, codec::hash_call(self.cluster_id, revision, self.timeout)) {
                Ok(response) => match codec::read_hash(&response) {
                    Some(hash) => return Some(hash),
                    None => {
                        refusal = refusal_of(&response).or(refusal);
                        String::from_utf8_lossy(&response.body).trim_end().to_owned()
                    }
                },
                Err(error) => error,
            };
            self.log.log(
                LogLine::warn("failed hash kv request")
                    .with("local-member-id", format!("{:x}", self.own))
                    .with("requested-revision", revision)
                    .with("remote-peer-endpoint", url.clone())
                    .with("error", error),
            );
        }
        if let Some(text) = refusal {
            self.log.log(
                self.line(text)
                    .with("remote-peer-id", format!("{:x}", member.id))
                    .with("remote-peer-endpoints", member.peer_urls.clone()),
            );
        }
        None
    }
}

/// Returns a message for the operator that explains a peer's error response, or `None` if we don't recognize the error.
fn refusal_of(response: &HttpResponse) -> Option<&'static str> {
    match response.status {
        400 if has_error(response, &FUTURE_REV) => Some("cannot fetch hash from slow remote peer"),
        400 if has_error(response, &COMPACTED) => {
            Some("cannot fetch hash from remote peer; local member is behind")
        }
        412 => Some("cluster ID mismatch"),
        _ => None,
    }
}
