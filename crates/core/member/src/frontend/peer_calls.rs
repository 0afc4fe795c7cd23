//! Handles calls from other members, such as forwarded lease renewals. The responses are client API messages, which the
//! transport wraps in the format that etcd's peers expect.

use api::clock::Instant;
use api::error::{self, Status};
use api::etcdserverpb::{LeaseKeepAliveResponse, LeaseTimeToLiveResponse, ResponseHeader};
use api::method::Method;
use bytes::Bytes;
use prost::Message;
use state_machine::Caller;
use types::{LeaseId, Revision};

use super::identity::Identity;
use super::linearizable::Read;
use super::member_calls::Reconfiguration;
use super::{ApplyRequest, Context, Frontend, LeaderRequest, LeaseInfo, Origin, Outcome, Token, WaitFor};

/// A request that doesn't come from a client, but from another member or from this member's own process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerRequest {
    /// A client request that the other member has forwarded because it believes this member is the leader. The response
    /// is a `LeaseKeepAliveResponse`, `LeaseTimeToLiveResponse` or `MemberPromoteResponse`.
    Leader(LeaderRequest),
    /// Asks for the hash of the store up to a revision. The response is a `HashKVResponse`.
    HashKv {
        /// 0 means the newest revision.
        revision: Revision,
    },
    /// Asks whether a downgrade is in progress. The response is `true` or `false`.
    DowngradeEnabled,
    /// A change that `--auto-cluster` has decided on. It needs no credentials, so it must never be built from input
    /// that came over the network.
    Reconfigure(Reconfiguration),
}

impl Frontend {
    /// Handles a request from another member. The request times out at the deadline in `context`.
    pub fn peer_call(
        &mut self,
        token: Token,
        request: PeerRequest,
        context: &Context,
        now: Instant,
    ) -> Outcome {
        self.begin(now);
        let request = match request {
            _ if self.shared.is_sidelined() => return Outcome::Done(Err(error::SIDELINED)),
            PeerRequest::Leader(_) | PeerRequest::HashKv { .. } if self.shared.is_outvoted() => {
                return Outcome::Done(Err(error::OUTVOTED));
            }
            PeerRequest::Leader(_) if self.shared.is_fenced() => return Outcome::Done(Err(error::FENCED)),
            PeerRequest::Leader(request) => request,
            PeerRequest::HashKv { revision } => {
                return self
                    .hash_kv(token, revision, context)
                    .unwrap_or_else(|status| Outcome::Done(Err(status)));
            }
            PeerRequest::Reconfigure(change) => {
                return self
                    .reconfigure(token, change, context)
                    .unwrap_or_else(|status| Outcome::Done(Err(status)));
            }
            PeerRequest::DowngradeEnabled => {
                return self.read_linearizable(token, Read::DowngradeForPeer, context);
            }
        };
        let deadline = self.consensus_deadline(context);
        let what = match request {
            LeaderRequest::Renew { lease } => WaitFor::RenewedForPeer { lease },
            LeaderRequest::TimeToLive { lease, .. } => WaitFor::LeaseForPeer { lease },
            LeaderRequest::Promote { member } => {
                return match self.authorize_promotion(context) {
                    Ok(()) => self.promote(token, member, Origin::Peer, context),
                    Err(status) => Outcome::Done(Err(status)),
                };
            }
        };
        let id = self.wait(token, what, deadline);
        self.to_apply.push(ApplyRequest::Leader {
            id,
            request,
            origin: Origin::Peer,
            caller: Caller::default(),
            auth_token: None,
        });
        Outcome::Pending
    }

    /// A forwarded promotion needs the token of a user with the root role (etcd: server.go, promoteMember).
    fn authorize_promotion(&mut self, context: &Context) -> Result<(), Status> {
        match self.identify(context, false)? {
            Identity::Known(caller) => self.authorize(Method::MemberPromote, &Bytes::new(), &caller),
            // This member hasn't applied the entry that grants the token yet. We refuse instead of waiting, because the
            // follower that forwarded the promotion will retry.
            Identity::NotKnownYet => Err(error::INVALID_AUTH_TOKEN),
        }
    }

    pub(super) fn renewed_for_peer(&mut self, id: u64, lease: LeaseId, result: Result<Option<i64>, Status>) {
        let result = result
            .and_then(|ttl| ttl.ok_or(error::LEASE_NOT_FOUND))
            .map(|ttl| {
                let response = LeaseKeepAliveResponse {
                    id: lease.0,
                    ttl,
                    ..LeaseKeepAliveResponse::default()
                };
                Bytes::from(response.encode_to_vec())
            });
        self.finish(id, result);
    }

    pub(super) fn lease_known_for_peer(
        &mut self,
        id: u64,
        lease: LeaseId,
        result: Result<Option<LeaseInfo>, Status>,
    ) {
        let result = result
            .and_then(|info| info.ok_or(error::LEASE_NOT_FOUND))
            .map(|info| {
                let response = LeaseTimeToLiveResponse {
                    header: Some(ResponseHeader::default()),
                    id: lease.0,
                    ttl: info.remaining_seconds,
                    granted_ttl: info.granted_seconds,
                    keys: info.keys,
                };
                Bytes::from(response.encode_to_vec())
            });
        self.finish(id, result);
    }

    pub(super) fn is_downgrading(&self) -> Bytes {
        match self.shared.cluster_info().downgrade_target {
            Some(_) => Bytes::from_static(b"true"),
            None => Bytes::from_static(b"false"),
        }
    }
}
