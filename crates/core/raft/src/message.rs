//! Plain data types for the messages between members and the state that a member persists.
//!
//! The fields mirror etcd's raftpb, so that the transport can exchange messages with etcd members, but the encoding
//! happens outside this crate. Entry payloads are [`Bytes`], so they are shared instead of copied.

use bytes::Bytes;
use types::{LogIndex, MemberId, Term};

/// The kind of an entry (raftpb.EntryType).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum EntryKind {
    /// Data of the application. A leader begins its term with an entry that has no data.
    #[default]
    Normal,
    /// A membership change. The caller decodes it and passes it to [`crate::Raft::apply_conf_change`].
    ConfChange,
    /// A joint-consensus membership change. etcd never writes these, so encountering one is fatal
    /// ([`crate::Fatal::JointConsensus`]).
    ConfChangeV2,
}

impl EntryKind {
    /// The number on the wire and in the WAL.
    pub fn wire(self) -> u8 {
        self as u8
    }

    /// The kind with this number on the wire and in the WAL, if there is one.
    pub fn from_wire(number: u64) -> Option<EntryKind> {
        match number {
            0 => Some(EntryKind::Normal),
            1 => Some(EntryKind::ConfChange),
            2 => Some(EntryKind::ConfChangeV2),
            _ => None,
        }
    }
}

/// One entry of the raft log.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Entry {
    /// Whether the entry holds application data or a membership change.
    pub kind: EntryKind,
    /// The term of the leader that appended it; 0 while it is a forwarded proposal.
    pub term: Term,
    /// The index in the raft log, counted from 1; 0 while it is a forwarded proposal.
    pub index: LogIndex,
    /// The payload, shared and never copied.
    pub data: Bytes,
}

impl Entry {
    /// The entry's size when encoded as protobuf, computed as in etcd's Go library. Size limits are checked against
    /// this value.
    pub fn encoded_bytes(&self) -> u64 {
        let field = |number: u64| if number == 0 { 0 } else { 1 + varint_bytes(number) };
        let data = self.data.len() as u64;
        let data = if data == 0 {
            0
        } else {
            1 + varint_bytes(data) + data
        };
        field(u64::from(self.kind.wire())) + field(self.term.0) + field(self.index.0) + data
    }
}

/// The length of a number as a protobuf varint.
fn varint_bytes(number: u64) -> u64 {
    u64::from((64 - (number | 1).leading_zeros()).div_ceil(7))
}

/// The state that a member must remember over a restart, in addition to its raft log (raftpb.HardState).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct HardState {
    /// The latest term that the member has seen.
    pub term: Term,
    /// The candidate that this member voted for in `term`, or [`MemberId::NONE`].
    pub vote: MemberId,
    /// The commit index. The stored value may lag, because a change to it alone doesn't trigger a sync.
    pub commit: LogIndex,
}

/// The cluster's membership as of a particular log entry (raftpb.ConfState). When this crate builds one, its lists are
/// sorted and have no duplicates.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct ConfState {
    /// The IDs of the members that vote.
    pub voters: Vec<MemberId>,
    /// The IDs of the members that only receive the raft log.
    pub learners: Vec<MemberId>,
    /// Must be empty. It is only used in joint configurations, which etcd never creates.
    pub voters_outgoing: Vec<MemberId>,
    /// Must be empty. It is only used in joint configurations, which etcd never creates.
    pub learners_next: Vec<MemberId>,
    /// Must be false. It is only used in joint configurations, which etcd never creates.
    pub auto_leave: bool,
}

impl ConfState {
    /// Whether this is a joint configuration: two overlapping quorums, which are not supported.
    pub fn is_joint(&self) -> bool {
        !self.voters_outgoing.is_empty() || !self.learners_next.is_empty() || self.auto_leave
    }

    /// Whether the member is a voter or a learner.
    pub fn contains(&self, id: MemberId) -> bool {
        self.voters.contains(&id) || self.learners.contains(&id)
    }
}

/// The kind of a membership change. The variants have the same numeric values as in `raftpb.ConfChangeType`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum ConfChangeKind {
    /// Adds a voter, or promotes a learner to a voter.
    #[default]
    AddNode,
    /// Removes the member.
    RemoveNode,
    /// Updates a member's details, such as its URLs. Only the application stores those, so this crate ignores the
    /// change.
    UpdateNode,
    /// Adds a learner, or demotes a voter to a learner.
    AddLearnerNode,
}

impl ConfChangeKind {
    /// The number on the wire.
    pub fn wire(self) -> u8 {
        self as u8
    }

    /// The kind with this number on the wire, if there is one.
    pub fn from_wire(number: u64) -> Option<ConfChangeKind> {
        match number {
            0 => Some(ConfChangeKind::AddNode),
            1 => Some(ConfChangeKind::RemoveNode),
            2 => Some(ConfChangeKind::UpdateNode),
            3 => Some(ConfChangeKind::AddLearnerNode),
            _ => None,
        }
    }
}

/// A membership change that the caller decoded from a committed entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ConfChange {
    /// The kind of the change.
    pub kind: ConfChangeKind,
    /// The member to change. The application sets this to [`MemberId::NONE`] to cancel a change that it refused to
    /// apply.
    pub node_id: MemberId,
}

/// The state of the application as of some entry (raftpb.Snapshot).
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Snapshot {
    /// The index of the last entry that is part of the state.
    pub index: LogIndex,
    /// The term of that entry.
    pub term: Term,
    /// The membership after that entry.
    pub conf_state: ConfState,
    /// Application data, which this crate passes on without interpreting it.
    pub data: Bytes,
}

/// The kinds of messages between members. [`MessageKind::wire`] gives their numbers in raftpb.MessageType. etcd's Go
/// library also has message types that never leave a member, such as `MsgHup` and `MsgBeat`, for which we use method
/// calls instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MessageKind {
    /// A proposal that a follower forwards to the leader. Its entries have neither term nor index. The message has no
    /// term either, unless it is [bound](crate::Raft::binding_term) to one.
    Propose,
    /// Entries that follow the entry (`index`, `log_term`), and the leader's commit index.
    Append,
    /// Confirms that the follower's log matches the leader's up to `index`, or rejects the entries. A rejection
    /// includes a hint about the last index at which the logs may still agree.
    AppendResponse,
    /// Asks for a vote in `term`. The last entry of the candidate is (`index`, `log_term`).
    Vote,
    /// Grants or rejects a vote.
    VoteResponse,
    /// Carries a snapshot, which the leader sends when it no longer has the entries that the follower lacks.
    Snapshot,
    /// Tells a follower that the leader is alive. The follower must copy `context` into its response. With an `index`, it
    /// announces that the leader has synced that entry, and needs no response.
    Heartbeat,
    /// Answers [`MessageKind::Heartbeat`]. A follower that commits early puts its last durable entry into `index`.
    HeartbeatResponse,
    /// Asks the leader to transfer leadership to `from`.
    TransferLeader,
    /// Asks a follower to campaign at once: the last step of a leadership transfer.
    TimeoutNow,
    /// Asks the leader for the read index of a linearizable read. The context of the read is in `entries[0].data`.
    ReadIndex,
    /// Answers [`MessageKind::ReadIndex`].
    ReadIndexResponse,
    /// Asks whether a vote would be granted in `term`.
    PreVote,
    /// Answers [`MessageKind::PreVote`].
    PreVoteResponse,
}

impl MessageKind {
    /// All kinds, in the order of their numbers on the wire.
    pub const ALL: [MessageKind; 14] = [
        MessageKind::Propose,
        MessageKind::Append,
        MessageKind::AppendResponse,
        MessageKind::Vote,
        MessageKind::VoteResponse,
        MessageKind::Snapshot,
        MessageKind::Heartbeat,
        MessageKind::HeartbeatResponse,
        MessageKind::TransferLeader,
        MessageKind::TimeoutNow,
        MessageKind::ReadIndex,
        MessageKind::ReadIndexResponse,
        MessageKind::PreVote,
        MessageKind::PreVoteResponse,
    ];

    /// The number on the wire.
    pub fn wire(self) -> u8 {
        match self {
            MessageKind::Propose => 2,
            MessageKind::Append => 3,
            MessageKind::AppendResponse => 4,
            MessageKind::Vote => 5,
            MessageKind::VoteResponse => 6,
            MessageKind::Snapshot => 7,
            MessageKind::Heartbeat => 8,
            MessageKind::HeartbeatResponse => 9,
            MessageKind::TransferLeader => 13,
            MessageKind::TimeoutNow => 14,
            MessageKind::ReadIndex => 15,
            MessageKind::ReadIndexResponse => 16,
            MessageKind::PreVote => 17,
            MessageKind::PreVoteResponse => 18,
        }
    }

    /// The name in raftpb, which the server log shows.
    pub fn name(self) -> &'static str {
        match self {
            MessageKind::Propose => "MsgProp",
            MessageKind::Append => "MsgApp",
            MessageKind::AppendResponse => "MsgAppResp",
            MessageKind::Vote => "MsgVote",
            MessageKind::VoteResponse => "MsgVoteResp",
            MessageKind::Snapshot => "MsgSnap",
            MessageKind::Heartbeat => "MsgHeartbeat",
            MessageKind::HeartbeatResponse => "MsgHeartbeatResp",
            MessageKind::TransferLeader => "MsgTransferLeader",
            MessageKind::TimeoutNow => "MsgTimeoutNow",
            MessageKind::ReadIndex => "MsgReadIndex",
            MessageKind::ReadIndexResponse => "MsgReadIndexResp",
            MessageKind::PreVote => "MsgPreVote",
            MessageKind::PreVoteResponse => "MsgPreVoteResp",
        }
    }

    /// The kind with this number on the wire. Returns `None` if the number is unknown or belongs to a type that is
    /// never sent between members, in which case the message must be dropped.
    pub fn from_wire(number: u64) -> Option<MessageKind> {
        MessageKind::ALL
            .into_iter()
            .find(|kind| u64::from(kind.wire()) == number)
    }

    /// Whether this is a response. Responses are ignored if they come from a member that is not known.
    pub fn is_response(self) -> bool {
        matches!(
            self,
            MessageKind::AppendResponse
                | MessageKind::VoteResponse
                | MessageKind::HeartbeatResponse
                | MessageKind::ReadIndexResponse
                | MessageKind::PreVoteResponse
        )
    }
}

/// One message between members (raftpb.Message). Fields that a kind does not use are zero.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Message {
    /// The kind of the message, which says what the other fields mean.
    pub kind: MessageKind,
    /// The ID of the receiver.
    pub to: MemberId,
    /// The ID of the sender; for [`MessageKind::TransferLeader`] the member that is to become leader.
    pub from: MemberId,
    /// The sender's term. In a vote request it is the election's term, and in proposals and read requests it is 0.
    pub term: Term,
    /// The term of the entry at `index`. In a response that rejects an append, it is the term of the entry at
    /// `reject_hint` instead.
    pub log_term: Term,
    /// An index in the raft log. See [`MessageKind`] for its meaning.
    pub index: LogIndex,
    /// The entries to append or to propose, or one entry with the context of a read.
    pub entries: Vec<Entry>,
    /// The index up to which the receiver may treat its log as committed.
    pub commit: LogIndex,
    /// The snapshot in a [`MessageKind::Snapshot`] message. The core only fills in the lowest acceptable index and its
    /// term. The caller must replace this with a real snapshot at that index or later.
    pub snapshot: Option<Snapshot>,
    /// Whether the response refuses the request.
    pub reject: bool,
    /// In a rejected append, the last index at which the two raft logs may still agree.
    pub reject_hint: LogIndex,
    /// Opaque bytes that a follower copies from a heartbeat into its response. In a vote request, they mark the
    /// election as part of a leadership transfer.
    pub context: Bytes,
}

impl Message {
    /// A message in which all other fields are empty.
    pub fn new(kind: MessageKind, to: MemberId, from: MemberId, term: Term) -> Message {
        Message {
            kind,
            to,
            from,
            term,
            log_term: Term::ZERO,
            index: LogIndex::ZERO,
            entries: Vec::new(),
            commit: LogIndex::ZERO,
            snapshot: None,
            reject: false,
            reject_hint: LogIndex::ZERO,
            context: Bytes::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_kinds_have_the_numbers_of_etcd() {
        let kinds = [EntryKind::Normal, EntryKind::ConfChange, EntryKind::ConfChangeV2];
        assert_eq!(kinds.map(EntryKind::wire), [0, 1, 2]);
        assert_eq!([0, 1, 2].map(EntryKind::from_wire), kinds.map(Some));
        assert_eq!(EntryKind::from_wire(3), None);
    }
}
