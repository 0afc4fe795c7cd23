//! The messages between the front threads and the stages.

use api::error::Status;
use bytes::Bytes;
use state_machine::Caller;
use types::{LeaseId, LogIndex, MemberId, Term};

use super::LeaderRequest;
use crate::shared::MemberInfo;

/// A request for the raft stage.
#[derive(Clone, Debug, PartialEq)]
pub enum RaftRequest {
    /// Append an encoded `InternalRaftRequest` to the raft log.
    ///
    /// A [`FrontendEvent::Done`] with `id` follows: from the apply stage when the entry is applied, or from the raft
    /// stage if the proposal is refused. If it vanishes with a leader, [`FrontendEvent::Lost`] may follow instead. If its
    /// fate is unknown, no event follows, and the request times out.
    Propose {
        /// The request ID, which is also encoded in the header of `data`.
        id: u64,
        /// The encoded request.
        data: Bytes,
    },
    /// Like `Propose`, but the proposal is dropped unless this member is the leader in `term`. It is never forwarded to
    /// another leader, because a former leader's decision, such as expiring a lease, may be out of date.
    ProposeAsLeader {
        /// The request ID, which is also encoded in the header of `data`.
        id: u64,
        /// The term in which this member, as leader, decided to make the proposal.
        term: Term,
        /// The encoded request.
        data: Bytes,
    },
    /// Like `Propose`, but for a membership change.
    ProposeConfChange {
        /// The request ID, which is also encoded in `change`.
        id: u64,
        /// The change.
        change: api::raftpb::ConfChange,
    },
    /// Like `ProposeConfChange`, but for promoting a learner. Only the leader proposes it, and only once the learner
    /// has caught up.
    Promote {
        /// The request ID, which is also encoded in `change`.
        id: u64,
        /// The change.
        change: api::raftpb::ConfChange,
        /// If set, the promotion is refused with this error even if the learner has caught up.
        refusal: Option<Status>,
    },
    /// The client has stopped waiting for a proposal. Drop the proposal if we are still holding it until there is a
    /// leader, because the client may have retried the write through another member in the meantime.
    Withdraw {
        /// The request ID of the proposal.
        id: u64,
    },
    /// Find out from the leader (which may be this member) which index linearizable reads must wait for. The reply is a
    /// [`FrontendEvent::ReadIndex`]. The request may be lost, in which case the front thread repeats it with a new
    /// `id`.
    ReadIndex {
        /// Unique among all front threads and attempts (etcd issue 20418).
        id: u64,
    },
    /// Look for new entries now, because a watcher has asked for progress. Raft doesn't need this hint.
    CatchUp,
    /// Transfer leadership to another voter. There is no reply, so the front thread has to watch for the leader to
    /// change.
    TransferLeader {
        /// The member that should become the leader.
        to: MemberId,
    },
}

/// A request for the apply stage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApplyRequest {
    /// A request that only the leader can answer. The reply is a [`FrontendEvent::Renewed`], [`FrontendEvent::Lease`]
    /// or [`FrontendEvent::Promoted`].
    Leader {
        /// The request ID, which the reply repeats.
        id: u64,
        /// The request.
        request: LeaderRequest,
        /// Where the request came from, which decides whether it may be forwarded to the leader.
        origin: Origin,
        /// For a lease renewal, the client's user, who must be allowed to write the keys attached to the lease.
        caller: Caller,
        /// For a learner promotion, the client's auth token, which the leader checks again.
        auth_token: Option<String>,
    },
    /// The client has stopped waiting for a `Leader` request, so don't send it to a leader again. There is no reply.
    Withdraw {
        /// The request ID.
        id: u64,
    },
    /// List all leases. The reply is a [`FrontendEvent::Leases`].
    Leases {
        /// The request ID, which the reply repeats.
        id: u64,
        /// The user, who must be allowed to read the keys of all leases.
        caller: Caller,
    },
    /// Commit all applied entries to the data file, and pin that version of the file so that later writes don't change
    /// it. The `Snapshot` and `Hash` calls need this, because they read the file itself. The reply is a
    /// [`FrontendEvent::Pinned`].
    Pin {
        /// The request ID, which the reply repeats.
        id: u64,
    },
    /// Compare the members' data. The reply is a [`FrontendEvent::Done`] with [`api::comparison::Reports`].
    Compare {
        /// The request ID, which the reply repeats.
        id: u64,
    },
    /// Defragment the data file. The reply is a [`FrontendEvent::Done`] with an empty message.
    Defragment {
        /// The request ID, which the reply repeats.
        id: u64,
    },
}

/// Where a request comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A client of this member. If another member leads, the request is forwarded to it.
    Client,
    /// Another member that believes this member is the leader. The request is not forwarded again.
    Peer,
}

/// A lease, as in a `LeaseTimeToLiveResponse`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseInfo {
    /// The remaining time to live, in whole seconds. Negative if the lease has expired but hasn't been revoked yet.
    pub remaining_seconds: i64,
    /// The time to live that was granted.
    pub granted_seconds: i64,
    /// The keys attached to the lease, sorted. Empty unless the request asked for them.
    pub keys: Vec<Bytes>,
}

/// A reply to a request, or a notification, for a front thread.
#[derive(Clone)]
pub enum FrontendEvent {
    /// The reply to a proposal: the request ID, and the encoded response message of the client API with its header.
    Done(u64, Result<Bytes, Status>),
    /// The raft entry of a compaction request with the `physical` flag has been applied. `Done` follows once all
    /// compacted revisions have been deleted.
    Compacting {
        /// The request ID.
        id: u64,
    },
    /// The reply to [`RaftRequest::ReadIndex`].
    ReadIndex {
        /// The ID of the request.
        id: u64,
        /// The reads can be served once this index has been applied.
        index: LogIndex,
    },
    /// The other reply to [`RaftRequest::ReadIndex`]: the ID of the request, and why there will be no index.
    ReadRefused(u64, Status),
    /// The reply to [`LeaderRequest::Renew`]: the request ID, and the new time to live in seconds. `None` if there is no
    /// such lease.
    Renewed(u64, Result<Option<i64>, Status>),
    /// The reply to [`LeaderRequest::TimeToLive`]: the request ID, and the lease. `None` if there is no such lease.
    Lease(u64, Result<Option<LeaseInfo>, Status>),
    /// The reply to [`LeaderRequest::Promote`]: the request ID, and the members after the promotion. Despite its name,
    /// the error `NOT_LEADER` can mean that this member has become the leader and must propose the promotion itself.
    Promoted(u64, Result<Vec<MemberInfo>, Status>),
    /// The reply to [`ApplyRequest::Leases`]: the request ID, and the lease IDs in the order of expiry.
    Leases(u64, Result<Vec<LeaseId>, Status>),
    /// The reply to [`ApplyRequest::Pin`]: the request ID, and a stream of the data file. The stream includes
    /// everything that had been applied when the request arrived, even if the disk is too full to commit those changes.
    Pinned(u64, Result<bbolt::Stream, Status>),
    /// The proposal with this request ID was lost with a leader, and can never be applied. It is safe to propose it again.
    Lost(u64),
    /// The leader or the term changed. [`crate::Shared`] has the new values.
    LeaderChanged,
    /// The first entry of the current term has been applied. Front threads then resend their unanswered read index
    /// requests.
    FirstCommitInTerm,
    /// The member has begun to withhold its data, so all streams end.
    Outvoted,
    /// The member applies no more entries, so all pending requests fail too.
    Sidelined,
    /// The store is about to fill up with old pages that readers hold, so snapshot downloads have to end.
    PagesNeeded,
    /// The member is stopping or has failed. All pending requests are refused.
    Stopped,
}
