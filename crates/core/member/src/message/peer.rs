//! The messages between members.

use api::error::Status;
use types::{LeaseId, MemberId, Revision};

use super::LeaseInfo;
use crate::shared::MemberInfo;

/// A message for the peer transport. The transport may drop messages, but must report that with
/// [`crate::ToRaft::Unreachable`]. It must also report the outcome of every snapshot with
/// [`crate::ToRaft::SnapshotSent`].
pub enum ToPeer {
    /// A raft message; it names its receiver.
    Message(Box<raft::Message>),
    /// A snapshot for a follower that needs entries which this member no longer has.
    Snapshot(Box<SnapshotTransfer>),
    /// A request to the leader on behalf of one of this member's clients. The transport always replies with a
    /// [`crate::ToApply::LeaderResponse`].
    LeaderRequest {
        /// The leader.
        to: MemberId,
        /// The request ID, which the response repeats.
        id: u64,
        /// The request.
        request: LeaderRequest,
        /// The client's auth token, if the request is to promote a learner.
        auth_token: Option<String>,
    },
    /// A request to a member for the hash of its store. The transport always replies with a
    /// [`crate::ToApply::PeerHash`].
    HashRequest {
        /// The member.
        to: MemberId,
        /// The hash covers revisions up to this one.
        revision: Revision,
        /// How long the member may take.
        timeout: std::time::Duration,
    },
}

/// A request that only the leader can answer, and that does not go through the raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderRequest {
    /// Renew a lease.
    Renew {
        /// The lease.
        lease: LeaseId,
    },
    /// Look up the remaining time of a lease.
    TimeToLive {
        /// The lease.
        lease: LeaseId,
        /// Whether to include its keys.
        keys: bool,
    },
    /// Make a learner a voter.
    Promote {
        /// The learner.
        member: MemberId,
    },
}

/// The leader's answer to a [`LeaderRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaderResponse {
    /// The lease lives for this many seconds from now.
    Renewed(i64),
    /// The times of a lease.
    Lease(LeaseInfo),
    /// There is no such lease.
    NoLease,
    /// The learner was promoted to a voter. Carries the updated member list.
    Promoted(Vec<MemberInfo>),
    /// The leader refuses. Asking again would not help.
    Refused(Status),
    /// No usable answer came back. The request may be sent again.
    Silent,
}

/// A raft message of kind snapshot, and the data file that belongs to it.
pub struct SnapshotTransfer {
    /// The message. The data of its snapshot is the v2 store as JSON, as in a `.snap` file.
    pub message: raft::Message,
    /// The data file as of the index in the message. [`bbolt::Snapshot::stream`] reads its bytes.
    pub db: bbolt::Snapshot,
}
