//! The messages that the stages, the front threads and other members exchange. They are plain data, and many carry a
//! whole batch. A write takes this path:
//!
//! ```text
//! front ──Requests──▶ raft ──Save──▶ WAL ──Persisted──▶ raft ──Committed──▶ apply ──Published, Events──▶ front
//!                                     ▲                                        │
//!                                     └────────────── Snapshot ────────────────┤
//!                                                       backend ◀── Commit ────┘
//! ```

mod frontend;
mod journal;
mod peer;

use std::collections::BTreeMap;
use std::sync::Arc;

use api::clock::Instant;
use api::version::Version;
use bytes::Bytes;
use mvcc::{EventBatch, HashKv, KeyValueHash, View};
use state_machine::Machine;
use types::{LogIndex, MemberId, Term};

use crate::policy::hash_comparison::PeerHashResponse;

pub use frontend::{ApplyRequest, FrontendEvent, LeaseInfo, Origin, RaftRequest};
pub(crate) use journal::{Event, Expiry, Task};
pub use journal::{FromJournal, JournalEvent, JournalTask};
pub use peer::{LeaderRequest, LeaderResponse, SnapshotTransfer, ToPeer};

/// A message for the raft stage, or for the journal stage that stands in for it.
pub enum ToRaft {
    /// Requests from the front threads, or from the apply stage on the member's own behalf. Proposals enter the raft
    /// log in the order of this list.
    Requests(Vec<RaftRequest>),
    /// One heartbeat interval has passed.
    Tick,
    /// The WAL write numbered `write` and all earlier writes are durable.
    Persisted {
        /// The number that raft gave the write.
        write: u64,
    },
    /// All entries up to this index are applied.
    Applied {
        /// The index.
        index: LogIndex,
    },
    /// The apply stage has accepted or refused a membership change. These arrive in the order of the raft log.
    ConfApplied {
        /// The index of the entry.
        index: LogIndex,
        /// The membership change. If it was refused, its node ID is `MemberId::NONE`.
        change: raft::ConfChange,
    },
    /// An applied entry has lowered the cluster version.
    ClusterVersionLowered,
    /// Whether a disk is full. Proposals are refused while one is.
    DiskFull(FullDisk, bool),
    /// Whether too much applied data is waiting in memory to be committed to the data file. Proposals are refused while
    /// this is true.
    Overloaded(bool),
    /// A message from another member. For a snapshot, `peer::accept_snapshot` must already have accepted its data file.
    Peer(Box<raft::Message>),
    /// A snapshot was refused because its data file belongs to a different history than this member's store.
    ForeignSnapshot {
        /// The sender.
        from: MemberId,
        /// The term in which the sender is the leader.
        term: Term,
    },
    /// A message to a member was dropped, or the connection to it broke.
    Unreachable {
        /// The member.
        id: MemberId,
    },
    /// A member's process has probably ended: all connections to it have closed, and its port refuses new ones.
    Down {
        /// The member.
        id: MemberId,
    },
    /// The transfer of a snapshot has ended.
    SnapshotSent {
        /// The receiver.
        id: MemberId,
        /// Whether all of it arrived.
        arrived: bool,
    },
    /// Entries from the WAL for a follower that lags behind.
    CatchUpEntries(Box<CatchUpEntries>),
    /// A snapshot from the leader has been installed.
    Installed {
        /// The index of the snapshot.
        index: LogIndex,
    },
    /// A message from the journal's engine.
    Journal(FromJournal),
    /// A message that only the journal stage understands.
    ForJournal(JournalTask),
    /// Begin a graceful shutdown: refuse new proposals, apply what is committed, and write everything to disk.
    Stop,
}

/// Which disk is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FullDisk {
    /// The disk of the WAL.
    Wal,
    /// The disk of the data file.
    DataFile,
}

/// Entries from the WAL for a follower that lags behind.
pub struct CatchUpEntries {
    pub(crate) wanted: raft::CatchUpRead,
    pub(crate) entries: Vec<raft::Entry>,
}

impl CatchUpEntries {
    /// Whether the WAL holds none of the wanted entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

/// A message for the WAL stage.
pub enum ToWal {
    /// Entries and hard state to append.
    Save(SaveBatch),
    /// Write a snapshot file and its record in the WAL, then remove the older files that this makes obsolete.
    Snapshot(SnapshotFile),
    /// A snapshot from the leader has been installed, so remove the older files that it makes obsolete.
    Installed {
        /// The index of the snapshot.
        index: LogIndex,
    },
    /// The result of a job that preallocated a spare WAL segment.
    Spare(Result<wal::Spare, wal::Error>),
    /// The result of a job that ran one step of a scrub.
    Scrubbed(Box<wal::Scrub>, Result<wal::Scrubbed, wal::Error>),
    /// The member is shutting down, so stop retrying writes that fail on a full disk. A leader keeps retrying up to the
    /// time in `until`, so that it can transfer leadership first.
    Stopping {
        /// The deadline for the leadership transfer.
        until: Instant,
    },
    /// The last message: write what is pending, then call [`crate::Router::stopped`].
    Stop,
}

/// A batch that raft wants appended to the WAL.
#[derive(Clone, Debug)]
pub struct SaveBatch {
    /// The number to report in [`ToRaft::Persisted`].
    pub(crate) write: Option<u64>,
    pub(crate) hard_state: Option<wal::HardState>,
    pub(crate) entries: Vec<wal::Entry>,
    /// A snapshot received from the leader. Its file and its snapshot record are written before the entries.
    pub(crate) snapshot: Option<Box<raft::Snapshot>>,
    /// Messages to other members. They may only be sent once this batch and all earlier batches are durable.
    pub(crate) messages: Vec<raft::Message>,
}

impl SaveBatch {
    /// The entries to append.
    pub fn entries(&self) -> &[wal::Entry] {
        &self.entries
    }

    /// The index of the last entry, if there is one.
    pub fn last_index(&self) -> Option<LogIndex> {
        self.entries.last().map(|entry| entry.index)
    }

    /// Whether anything is waiting for this batch. The driver need not wake the WAL thread for a batch that only
    /// advances the commit index.
    pub fn is_urgent(&self) -> bool {
        self.write.is_some() || !self.messages.is_empty()
    }
}

/// The content of a `.snap` file.
#[derive(Clone, Debug)]
pub struct SnapshotFile {
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
    pub(crate) conf_state: api::raftpb::ConfState,
    /// The v2 store as JSON.
    pub(crate) data: Bytes,
}

/// A message for the apply stage.
pub enum ToApply {
    /// Committed entries, in the order of the raft log.
    Committed(CommittedBatch),
    /// The leader or the term has changed.
    Leadership(Leadership),
    /// Requests of front threads.
    Requests(Vec<ApplyRequest>),
    /// The backend stage has committed a batch to the data file, or has failed to.
    FileCommitted(mvcc::CommitDone),
    /// A job of the apply stage has ended.
    JobDone(JobDone),
    /// A proposal that the member made on its own behalf was dropped before it reached the raft log, or was lost
    /// with a leader. Both count as a timeout.
    Dropped {
        /// The request ID.
        id: u64,
    },
    /// The WAL stage has finished writing a snapshot file and its snapshot record.
    SnapshotSaved {
        /// The index of the snapshot.
        index: LogIndex,
        /// False if the file could not be written, for example on a full disk, or if a restart could not have used it.
        saved: bool,
    },
    /// The WAL has a damaged segment, which a snapshot at this index or later would make obsolete.
    WantSnapshot(LogIndex),
    /// Compare this member's data with the others now, because another member wants to copy it.
    Compare,
    /// Commit even if no row has changed, so that a copy of the data file ends with the newest entry.
    Commit,
    /// A follower needs a snapshot instead of entries. The apply stage adds the snapshot's content to this message and
    /// sends it.
    SendSnapshot(Box<raft::Message>),
    /// Install a snapshot from the leader. The WAL stage has already synced its record of the snapshot.
    Install(Box<raft::Snapshot>),
    /// Rename this temporary file over the damaged data file beside it, once it has been brought up to date. It must be checked
    /// and synced, and have this member's history. The stage answers with [`crate::Router::repair_ended`], and mustn't get
    /// another copy until then.
    Repair(std::path::PathBuf),
    /// The versions reported by those other members that responded.
    PeerVersions(BTreeMap<MemberId, Version>),
    /// The leader has answered a request ([`ToPeer::LeaderRequest`]).
    LeaderResponse {
        /// The ID of the request.
        id: u64,
        /// The answer.
        response: LeaderResponse,
    },
    /// Another member has answered a request for its hash ([`ToPeer::HashRequest`]).
    PeerHash(PeerHashResponse),
    /// The answer to a read index request from the apply stage. It confirms that this member is still the leader.
    ReadConfirmed {
        /// The ID of the request.
        id: u64,
        /// The commit index when the request was made.
        index: LogIndex,
    },
    /// This member's WAL is now durable up to the index that the apply stage passed to `Shared::ask_durable`.
    Durable,
    /// A message from the journal stage.
    Journal(JournalEvent),
    /// Begin a graceful shutdown. No more `Committed` messages follow.
    Stop,
}

/// Committed entries, in the order of the raft log.
#[derive(Clone, Debug)]
pub struct CommittedBatch {
    pub(crate) entries: Vec<raft::Entry>,
    /// Whether other processes are known to have proposed them all. Their request IDs then mean nothing here, even if
    /// they look like ours.
    pub(crate) is_foreign: bool,
}

impl CommittedBatch {
    /// The entries to apply.
    pub fn entries(&self) -> &[raft::Entry] {
        &self.entries
    }
}

/// Which member leads in which term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    pub(crate) term: Term,
    /// 0 if no leader is known.
    pub(crate) leader: MemberId,
}

/// The store in a good copy, which no reader sees yet.
pub(crate) struct LoadedCopy {
    pub(crate) machine: Machine,
    pub(crate) reader: wal::CommittedReader,
    pub(crate) reserve: wal::Reserve,
}

/// The result of a job of the apply stage.
pub struct JobDone(pub(crate) JobResult);

pub(crate) enum JobResult {
    /// A batch of rows was read for a compaction.
    Scanned(Box<mvcc::CompactionScan>, Result<(), mvcc::Error>),
    /// A step of a defragmentation has ended.
    Shrunk(Result<Box<bbolt::Shrink>, bbolt::Error>),
    Hashed(Hashed),
    Digested(Box<Digested>),
    LimitsRefreshed(Box<crate::side_files::limits_file::LimitsFile>),
    /// A step of a pass has ended. The flag says whether that was its last.
    Scrubbed(Box<Pass>, Result<bool, bbolt::Error>),
    Checkpoint(CheckpointDone),
    /// The store was loaded from a snapshot that this member received.
    Installed(Result<Box<Machine>, crate::error::Error>),
    /// The copy for a repair has been loaded, or has applied more entries.
    CopyAdvanced(Result<Box<LoadedCopy>, String>),
    /// That copy has become the data file.
    Exchanged(std::io::Result<Box<Machine>>),
}

/// A slow pass over the data file.
pub(crate) enum Pass {
    Protect(bbolt::Protect),
    Scrub(bbolt::Scrub),
}

/// The result of a job that works on index checkpoints.
pub(crate) enum CheckpointDone {
    /// Where the verification continues, or `None` at its end.
    Verified(Result<Option<mvcc::Rev>, mvcc::Error>),
    Saved(Result<crate::side_files::index_checkpoints::Saved, mvcc::CheckpointError>),
    Swept,
}

/// A step in the computation of this member's hash.
pub(crate) struct Hashed {
    pub(crate) hash: Box<HashKv>,
    /// The finished hash, or `None` if there are more rows to hash.
    pub(crate) result: Result<Option<KeyValueHash>, mvcc::Error>,
    pub(crate) purpose: HashPurpose,
}

/// A step in the computation of the digest for the comparison that began at `index`.
pub(crate) struct Digested {
    pub(crate) index: LogIndex,
    pub(crate) digester: state_machine::Digester,
    pub(crate) result: Result<Option<api::comparison::Digest>, mvcc::Error>,
}

/// What a hash is for. The number lets us ignore late results from an abandoned comparison.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum HashPurpose {
    CorruptionCheck(u64),
    KeyCheck(u64),
}

/// A message for the thread that writes the data file.
pub enum ToBackend {
    /// One transaction.
    Commit(mvcc::CommitJob),
    /// Records the position in a journal now, instead of before the next transaction.
    RecordPosition,
}

/// A message for a front thread.
#[derive(Clone)]
pub enum ToFront {
    /// Newly applied entries have become visible to readers. This message is sent before the replies to those entries,
    /// and only to front threads that have asked for it with `Shared::want_views`. The front thread passes it to
    /// `Frontend::published`.
    Published {
        /// The store after the batch.
        view: Arc<View>,
        /// The events for watchers; `None` if no key changed.
        events: Option<Arc<EventBatch>>,
        /// Whether replies for the same thread follow at once, so that one wake-up can serve both messages.
        precedes_replies: bool,
    },
    /// A snapshot from the leader has replaced the store, so watchers must read any events they missed from the new
    /// store. The front thread calls `Frontend::replaced`.
    Replaced {
        /// The new store.
        view: Arc<View>,
    },
    /// Replies and notifications, in order.
    Events(Vec<FrontendEvent>),
}
