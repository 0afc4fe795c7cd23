//! The results of applying an entry: a reply for a waiting client, and effects. The machine only describes effects; the
//! member carries them out, in the given order.

use std::sync::Arc;

use api::error::Status;
use api::raftpb;
use api::version::Version;
use bytes::Bytes;
use types::{LeaseId, Revision, Term};

use crate::membership::Membership;
use crate::op::OpKind;

/// The result of applying one entry.
#[derive(Debug, Default)]
pub struct Applied {
    /// The reply, if a client of this member waits for it.
    pub reply: Option<Reply>,
    /// The effects that the member must carry out, in this order.
    pub effects: Vec<Effect>,
    /// The kind of request, or `None` if the entry contains no request or was skipped as a replay.
    pub op: Option<OpKind>,
    /// The error if the request was refused. This is set even when no client is waiting.
    pub refused: Option<Status>,
}

/// The reply to a request.
#[derive(Debug)]
pub struct Reply {
    /// The ID of the request, which identifies the waiting client.
    pub id: u64,
    /// The encoded response, including its header, or an error for the client.
    ///
    /// The response is empty for the members' internal requests. For a membership change it contains the header and the
    /// member list (fields 1 and 2), which is the format of the MemberRemove, MemberUpdate and MemberPromote responses.
    pub result: Result<Bytes, Status>,
    /// The event that must happen before the reply may be sent.
    pub after: ReplyAfter,
}

/// The event after which a reply may be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReplyAfter {
    /// The reply can be sent once the entry has been applied and its effects are visible to readers.
    #[default]
    Apply,
    /// The compaction up to this revision is finished and committed to the data file (a physical compaction).
    Compaction(Revision),
    /// The alarm requested by the entry's [`Effect::RaiseNoSpace`] has been raised, or its proposal was refused.
    NoSpaceAlarm,
}

/// An action that the member must take because of an entry.
#[derive(Debug, Clone, PartialEq)]
#[allow(missing_docs)]
pub enum Effect {
    /// The first entry of a term was applied, so the new leader has applied everything that earlier leaders committed.
    /// It can now take over the job of expiring leases (`Lessor::promote`).
    TermStarted {
        term: Term,
    },
    /// Pass this membership change to `raft.apply_conf_change`. A refused change is passed on too, with node ID 0,
    /// because otherwise raft would never accept another change.
    ConfChange(raftpb::ConfChange),
    /// Something has changed in the member list, a member's URLs or name, the cluster version or the downgrade state.
    MembershipChanged(Arc<Membership>),
    /// This member was removed from the cluster. It must stop, but only after the other members have had time to
    /// receive the entry.
    SelfRemoved,
    /// The cluster version was lowered. Write a snapshot at once, so that older releases need not read the entries
    /// before this one.
    ClusterVersionLowered {
        from: Version,
        to: Version,
    },
    /// A request exceeded the quota while the alarm was off. Propose the NOSPACE alarm for this member.
    RaiseNoSpace,
    AlarmsChanged,
    /// Users or roles have changed, or authentication was switched on or off.
    AuthChanged,
    /// A user has a new token, which is valid on every member.
    TokenGranted {
        user: Bytes,
        token: String,
    },
    /// The tokens of one user, or of all users, are no longer valid.
    TokensRevoked {
        /// `None` for all users.
        user: Option<Bytes>,
    },
    /// A lease was granted.
    LeaseGranted {
        id: LeaseId,
        /// In seconds.
        ttl: i64,
    },
    /// A lease was revoked, and its keys were deleted.
    LeaseRevoked {
        id: LeaseId,
    },
    /// The remaining TTL of a lease was recorded.
    LeaseCheckpointed {
        id: LeaseId,
        /// The remaining TTL in seconds. 0 clears the recorded value.
        remaining: i64,
    },
    /// A compaction was scheduled. Run the compaction job of the store, in bounded batches.
    CompactionScheduled {
        /// The compact revision.
        revision: Revision,
    },
}
