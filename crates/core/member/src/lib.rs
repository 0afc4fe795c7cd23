//! One member of a cluster, without sockets, clock or threads.
//!
//! A write passes through four stages: [`RaftStage`] replicates it, [`WalStage`] syncs it, [`ApplyStage`] applies it to
//! the store in memory, and [`BackendStage`] commits it to the data file. [`Job`]s do the work that may take long.
//!
//! Each stage takes a batch of messages by `handle(inputs, now, router)`, and sends what follows from it through the
//! [`Router`]. So the stages are wired once, here. A driver only decides which thread runs a stage, and the simulator
//! which stage has the next turn.
//!
//! Time and randomness are arguments, and files are reached only through `disk`.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod apply;
mod backend_stage;
mod catch_up_reader;
mod compaction_guard;
pub mod compactor;
mod config;
mod convert;
pub mod counters;
mod data_file_opening;
mod error;
pub mod frontend;
mod hash_comparison;
mod heartbeats;
mod ids;
mod inflight_commit;
mod inflight_writes;
pub mod lessor;
mod measure;
mod message;
mod open;
mod password_sources;
pub mod peer;
mod raft_stage;
mod raft_status;
mod router;
mod shared;
mod tokens;
mod version_monitor;
mod wal_stage;

pub use apply::ApplyStage;
pub use backend_stage::BackendStage;
pub use config::{AutoCompaction, Config, InitialMember, Join};
pub use error::{Error, Fatal};
pub use gocompat::human_bytes;
pub use hash_comparison::{PeerHash, PeerHashResponse};
pub use ids::{IdOrigin, IdSource, RequestIds};
pub use measure::{AppliedBatch, AppliedEntry, Author, Cause, Measure, Work};
pub use message::{
    ApplyRequest, CatchUpEntries, CommittedBatch, FrontendEvent, FullDisk, JobDone, LeaderRequest,
    LeaderResponse, Leadership, LeaseInfo, Origin, RaftRequest, SaveBatch, SnapshotFile, SnapshotTransfer,
    ToApply, ToBackend, ToFront, ToPeer, ToRaft, ToWal,
};
pub use open::{FrontendParts, Member, check_empty, open, release_line, release_line_in_wal};
pub use raft_stage::RaftStage;
pub use raft_status::RaftStatus;
pub use router::{Job, JobKind, Router};
pub use shared::{ClusterInfo, MemberInfo, Shared};
pub use wal_stage::WalStage;
