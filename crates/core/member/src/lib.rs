//! A complete cluster member, without sockets, threads or a clock. Time and randomness are passed in, and all file
//! access goes through the `disk` crate, so the server and the deterministic simulator run the same code. Whichever of
//! them runs the member is called the *driver*.
//!
//! Client requests arrive on *front threads*. From there a write passes through four stages: [`RaftStage`] replicates
//! it, [`WalStage`] syncs it to the write-ahead log, [`ApplyStage`] applies it to the store in memory, and
//! [`BackendStage`] commits it to the data file. The stages are separate so that a slow sync delays neither heartbeats
//! nor reads. Each stage handles a batch of messages at a time and sends its results through the [`Router`], so a
//! driver only has to decide which stage runs next, and on which thread. Slow work leaves a stage as a background
//! [`Job`].
//!
//! # Modules
//!
//! Start with `message`, which defines everything that the stages say to each other, and then pick your subject:
//!
//! - `open` starts a member from its data directory, and checks that the WAL and the data file fit together.
//! - `frontend` is the client side of a front thread. Follow a request from `frontend::calls`, a linearizable read
//!   through `frontend::linearizable`, and a watch through `frontend::watch`.
//! - `raft_stage` drives the Raft core, batches proposals, and transfers leadership when the leader's disk stalls.
//! - `wal_stage` and `backend_stage` write the WAL and the data file.
//! - `journal_stage` takes the place of both `raft_stage` and `wal_stage` when an external database keeps the log, and
//!   `stages` is the seam between the two modes.
//! - `leader_check` keeps a member from following a leader that has the same cluster ID but different data.
//! - `apply` runs committed entries through the state machine. It also schedules data file commits, compaction,
//!   defragmentation and corruption checks, and installs snapshots from the leader.
//! - `policy` has the decisions that need no I/O: when leases expire (`lessor`), when to compact (`compactor`), and when
//!   the cluster version changes (`version_monitor`).
//! - `shared` holds the state that every thread can read without asking a stage, including the member's `availability`,
//!   and which requests (`request_failures`) and background jobs (`chores`) keep failing.
//! - `side_files` reads and writes the files that etcd doesn't have, such as index checkpoints.
//! - `peer` checks the snapshots that other members send, and `raft_extensions` lists what we add to etcd's Raft messages.
//!
//! # Limits
//!
//! The queues between stages are unbounded, so the member applies backpressure where work enters them. When a limit is
//! reached, further requests are refused unless the table says otherwise.
//!
//! | what is limited | limit | module |
//! |---|---|---|
//! | writes in flight, per front thread | about 256 operations; the rest are queued | `frontend::write_queue` |
//! | memory that clients make the member hold | `--client-memory-limit` | the `budget` crate |
//! | queued writes | an eighth of that memory; 2 s of waiting per connection | `frontend::write_queue` |
//! | proposals waiting for a leader | 10,000 | `raft_stage` |
//! | proposals that are not yet in the WAL | 128 MiB | `raft_stage` |
//! | entries committed but not yet applied | 5,000; half as many bytes as the client memory | `frontend::calls`, `raft_stage::unapplied` |
//! | changes applied but not yet in the data file | 512 MiB | `apply::commit_schedule` |
//! | unsent watch events | 1 MiB per stream, 32 MiB per connection; watchers catch up later | `frontend::watch` |
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod apply;
mod backend_stage;
mod config;
mod convert;
mod data_file_opening;
mod error;
pub mod frontend;
mod ids;
mod journal_stage;
mod leader_check;
mod measure;
mod message;
mod open;
pub mod peer;
mod policy;
mod raft_extensions;
mod raft_stage;
mod router;
mod shared;
mod side_files;
mod stages;
mod wal_stage;

/// What a driver needs to run a member whose log is in a journal.
pub mod journal {
    pub use crate::journal_stage::JournalStage;
    pub use crate::open::journal::{Cache, open, prepare};
    pub use crate::shared::journal_state::{Counters, State, Status};
    pub use crate::side_files::journal_marker::is_cache;
}

pub use apply::ApplyStage;
pub use backend_stage::BackendStage;
pub use config::{AutoCompaction, Config, InitialMember, Join};
pub use error::{Error, Fatal};
pub use gocompat::human_bytes;
pub use ids::{IdOrigin, IdSource, RequestIds};
pub use measure::{AppliedBatch, AppliedEntry, Measure, Work};
pub use message::{
    ApplyRequest, CatchUpEntries, CommittedBatch, FromJournal, FrontendEvent, FullDisk, JobDone,
    JournalEvent, JournalTask, LeaderRequest, LeaderResponse, Leadership, LeaseInfo, Origin, RaftRequest,
    SaveBatch, SnapshotFile, SnapshotTransfer, ToApply, ToBackend, ToFront, ToPeer, ToRaft, ToWal,
};
pub use open::{
    FrontendParts, Member, check_empty, last_release_line, open, release_line, release_line_in_wal,
};
pub use policy::compactor;
pub use policy::hash_comparison::{PeerHash, PeerHashResponse};
pub use policy::lessor;
pub use raft_stage::RaftStage;
pub use router::{Job, JobKind, Router, ToJournal, Transfer};
pub use shared::availability::Availability;
pub use shared::chores::Chores;
pub use shared::counters;
pub use shared::raft_status::RaftStatus;
pub use shared::request_failures::{Failing, RequestFailures};
pub use shared::{ClusterInfo, LimitsReport, MemberInfo, Shared};
pub use stages::{ConsensusStage, LogStage};
pub use wal_stage::WalStage;
