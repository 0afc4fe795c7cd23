//! The output of the core: work for the caller, and the status of a member.

use types::{LogIndex, MemberId, Term};

use crate::message::{Entry, HardState, Message, Snapshot};

/// A read of old entries from the WAL for one follower.
///
/// All of these entries are from the current leader's term. A leader never replaces its own entries, so the WAL has
/// only one version of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct CatchUpRead {
    /// The ID of the follower.
    pub id: MemberId,
    /// The term of the entries, and of the entry before them.
    pub term: Term,
    /// The index before the first entry to read.
    pub previous: LogIndex,
    /// The last entry to read. The caller may return fewer entries.
    pub last: LogIndex,
    /// The limit on the total size of the entries, in bytes. A single entry may exceed it.
    pub bytes_max: u64,
}

/// The role of a member in its term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Role {
    /// Follows a leader, or waits for one to be elected.
    #[default]
    Follower,
    /// Asks the other voters whether they would vote for it (pre-vote).
    PreCandidate,
    /// Asks the other voters for their votes.
    Candidate,
    /// Appends entries to the raft log and replicates them.
    Leader,
}

/// Leader and role. They are not persisted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct SoftState {
    /// The leader's ID, or [`MemberId::NONE`] if it is unknown.
    pub leader: MemberId,
    /// The role of this member.
    pub role: Role,
}

/// The answer to a read request of this member. The read may be served as soon as `index` is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ReadState {
    /// The number that was passed to [`crate::Raft::read_index`].
    pub context: u64,
    /// The index that must be applied first.
    pub index: LogIndex,
}

/// A message to another member, and the write that it has to wait for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outgoing {
    /// The message.
    pub message: Message,
    /// The message must not be sent until the write with this number and all earlier writes are durable. 0 means that
    /// it can be sent at once. The thread that syncs the WAL may send the message itself, without waiting for
    /// [`crate::Raft::persisted`].
    pub after: u64,
}

/// Work for the caller, returned by [`crate::Raft::poll`]. Empty fields require no action.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Output {
    /// The write's number, counting from 1, if the WAL must be synced because of `snapshot`, `entries`, or a new term
    /// or vote. After the sync, pass it to [`crate::Raft::persisted`].
    ///
    /// If this is `None` but `hard_state` is set, only the commit index has moved. Write the hard state in order as
    /// usual, but there is no need to sync or report it.
    pub write: Option<u64>,
    /// A snapshot that replaces the whole raft log. Save it before `entries`, install it in the application, then call
    /// [`crate::Raft::snapshot_installed`].
    pub snapshot: Option<Snapshot>,
    /// Entries to append to the raft log. If it already has an entry at the first index, that entry and all after it
    /// are replaced.
    pub entries: Vec<Entry>,
    /// Must be written after `entries`, because its commit index may refer to them.
    pub hard_state: Option<HardState>,
    /// Messages to other members, in the order in which they should leave.
    pub messages: Vec<Outgoing>,
    /// Entries to apply, in order and exactly once. A lone voter only gets them after [`crate::Raft::persisted`]. Any
    /// other member, including a learner, may get them before they are on its own disk, so their effects must not
    /// become durable until [`crate::Raft::durable_index`] has reached them.
    pub committed: Vec<Entry>,
    /// Reads whose index is now known.
    pub read_states: Vec<ReadState>,
    /// Leader and role, if one of them has changed.
    pub soft_state: Option<SoftState>,
}

/// How the leader replicates to a follower.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum PeerState {
    /// Sends one message at a time, to find the last entry that both raft logs have.
    #[default]
    Probe,
    /// Sends entries without waiting for responses.
    Replicate,
    /// The leader sends no entries until the snapshot transfer to the follower has succeeded or failed.
    Snapshot,
}

/// The replication state of one member, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerStatus {
    /// The member's ID.
    pub id: MemberId,
    /// Whether the member is a learner.
    pub learner: bool,
    /// The last entry that is known to be on the member's disk.
    pub matched: LogIndex,
    /// The index of the next entry to send.
    pub next: LogIndex,
    /// How the leader replicates to the member.
    pub state: PeerState,
    /// Whether the member has responded since the leader last checked for a quorum.
    pub recent_active: bool,
    /// Whether entries are held back until the member responds.
    pub paused: bool,
    /// The index of the snapshot that is being sent to the member; 0 if there is none.
    pub pending_snapshot: LogIndex,
    /// The number of in-flight append messages.
    pub inflight_messages: usize,
}

/// The status of a member, for people, metrics and tests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The member's ID.
    pub id: MemberId,
    /// Term, vote and commit.
    pub hard_state: HardState,
    /// Leader and role.
    pub soft_state: SoftState,
    /// The applied index.
    pub applied: LogIndex,
    /// The index of the last entry.
    pub last_index: LogIndex,
    /// The member that leadership is being transferred to; [`MemberId::NONE`] if there is no transfer.
    pub transferee: MemberId,
    /// The number of ticks without a leader after which the member campaigns. Includes the random part.
    pub election_timeout: u32,
    /// The members, sorted by ID. Only a leader keeps their progress up to date.
    pub peers: Vec<PeerStatus>,
}
