//! The decoded forms of WAL records. The `wire` module converts them to and from bytes.

use bytes::Bytes;
use types::{LogIndex, MemberId, Term};

/// The voters and learners of a cluster, as raft stores them.
pub type ConfState = api::raftpb::ConfState;

/// The kind of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum EntryKind {
    /// A client request, or the empty entry with which a new leader begins its term.
    Normal = 0,
    /// A membership change that affects one member.
    ConfChange = 1,
    /// A membership change that can affect several members.
    ConfChangeV2 = 2,
}

/// One entry of the raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The kind of the payload.
    pub kind: EntryKind,
    /// The term in which the entry was proposed.
    pub term: Term,
    /// The position in the raft log.
    pub index: LogIndex,
    /// The payload.
    pub data: Bytes,
}

/// The part of a member's raft state that must survive a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The newest term that the member has seen.
    pub term: Term,
    /// The candidate that got the member's vote in that term, or 0.
    pub vote: MemberId,
    /// The highest index that the member knows to be committed.
    pub commit: LogIndex,
}

/// A snapshot record: the data file covers all entries up to `index`, so reading can begin after it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SnapshotRecord {
    /// The last index that the snapshot covers.
    pub index: LogIndex,
    /// The term of the entry at that index.
    pub term: Term,
    /// The cluster's members as of the snapshot's index. This is `None` for the initial record at index 0, and in
    /// records written by etcd 3.4.
    pub conf_state: Option<ConfState>,
}

/// One record of the WAL.
#[derive(Clone, Debug, PartialEq)]
pub enum Record {
    /// The IDs of the member and its cluster: an encoded `etcdserverpb.Metadata`. It is compared byte by byte.
    Metadata(Bytes),
    /// An entry. It replaces all earlier entries from its index on.
    Entry(Entry),
    /// A hard state, which supersedes all earlier hard states.
    State(HardState),
    /// The checksum at the end of the previous segment.
    Crc(u32),
    /// A snapshot record.
    Snapshot(SnapshotRecord),
}
