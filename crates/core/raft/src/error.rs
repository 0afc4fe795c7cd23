//! The core's errors, grouped by how the caller should react.

use thiserror::Error;
use types::{LogIndex, MemberId};

/// Why a proposal or read request was refused. It had no effect, and the caller may try again later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Dropped {
    /// This member knows no leader. Try again after a change of [`crate::SoftState`].
    #[error("there is no leader")]
    NoLeader,
    /// The leader is transferring its leadership. Try again when the transfer has ended.
    #[error("leadership is being transferred")]
    Transferring,
    /// Too many proposals are not committed yet. Try again after the next commit.
    #[error("too many bytes are proposed and not yet committed")]
    Uncommitted,
    /// The proposal is bound to a term in which this member no longer leads. Its sender will find that out by itself.
    #[error("the proposal is bound to a term that has ended")]
    TermEnded,
    /// Too many read requests are waiting. Try again after the next heartbeat.
    #[error("too many read requests are waiting")]
    Reads,
    /// This member is still the leader, but was removed from the cluster.
    #[error("the leader is no longer a member")]
    Removed,
}

/// An error after which the member must stop. Its raft log and commit index have not changed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Fatal {
    /// The log or a snapshot uses joint consensus (`ConfChangeV2`), which etcd never writes.
    #[error("a joint configuration or ConfChangeV2 at index {index}: written by something that is not etcd")]
    JointConsensus {
        /// The index of the entry or the snapshot.
        index: LogIndex,
    },
    /// The leader's commit index shows that this member has lost entries that it had acknowledged. Either the disk lost
    /// writes, or the data directory is an old copy. The member must be replaced: see docs/runbooks/lost-member.md.
    #[error(
        "commit {commit} is beyond the last entry {last}: the log was damaged, truncated or lost; replace the member \
         (mainstay rejoin)"
    )]
    LogLost {
        /// The commit index that the leader sent.
        commit: LogIndex,
        /// The last entry that this member has.
        last: LogIndex,
    },
    /// The leader sent an entry that contradicts a committed entry of this member: two clusters were mixed, or a disk
    /// lost acknowledged writes.
    #[error("entry {index} of the leader contradicts a committed entry (commit {commit})")]
    CommittedConflict {
        /// The first entry that differs.
        index: LogIndex,
        /// The commit index of this member.
        commit: LogIndex,
    },
    /// A committed membership change would leave the cluster without voters.
    #[error("the membership change would remove the last voter {}", .id.0)]
    LastVoter {
        /// The ID of the last voter.
        id: MemberId,
    },
}

/// The errors of all calls.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Error {
    /// The settings contradict each other, which is an error of the caller.
    #[error("raft configuration: {0}")]
    Config(&'static str),
    /// Hard state, snapshot and entries do not match: the WAL is damaged.
    #[error("restored log: {0}")]
    Restore(String),
    /// The proposal or read request was not taken. The caller may try again later.
    #[error("dropped: {0}")]
    Dropped(#[from] Dropped),
    /// A response came from an unknown member and was ignored. This is normal after a member has been removed.
    #[error("response from {0:x}, which is not a member")]
    UnknownPeer(MemberId),
    /// A message that no correct member sends. It was ignored and changed nothing.
    #[error("message from {from:x} makes no sense: {what}")]
    PeerMisbehaved {
        /// The ID of the sender.
        from: MemberId,
        /// The rule that the message breaks.
        what: &'static str,
    },
    /// The member must stop.
    #[error("fatal: {0}")]
    Fatal(#[from] Fatal),
}

impl Error {
    /// Whether the member must stop. Any other error from [`crate::Raft::step`] can be ignored, or logged at debug
    /// level.
    pub fn is_fatal(&self) -> bool {
        matches!(self, Error::Fatal(_))
    }
}
