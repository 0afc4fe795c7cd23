//! The seam between the two ways of keeping the log. A driver runs the same four stages in both, and the rest of the
//! member sends them the same messages.

use std::ops::RangeInclusive;

use api::clock::Instant;
use types::LogIndex;

use crate::journal_stage::JournalStage;
use crate::message::{ToApply, ToRaft, ToWal};
use crate::raft_stage::RaftStage;
use crate::router::Router;
use crate::wal_stage::WalStage;

/// The stage that puts proposals in order and decides when they are committed. It never blocks.
pub enum ConsensusStage {
    /// The members agree with each other.
    Raft(Box<RaftStage>),
    /// An external database decides.
    Journal(Box<JournalStage>),
}

impl ConsensusStage {
    /// Drains and processes `inputs`, which may be empty, and sends the resulting messages through `router`.
    pub fn handle(&mut self, inputs: &mut Vec<ToRaft>, now: Instant, router: &dyn Router) {
        match self {
            ConsensusStage::Raft(stage) => stage.handle(inputs, now, router),
            ConsensusStage::Journal(stage) => stage.handle(inputs, now, router),
        }
    }

    /// The raft stage, for the simulator's checks.
    pub fn as_raft(&self) -> Option<&RaftStage> {
        match self {
            ConsensusStage::Raft(stage) => Some(stage),
            ConsensusStage::Journal(_) => None,
        }
    }

    /// See [`RaftStage::is_gathering`].
    pub fn is_gathering(&self) -> bool {
        self.as_raft().is_some_and(RaftStage::is_gathering)
    }

    /// See [`RaftStage::members`].
    ///
    /// # Panics
    ///
    /// Panics for the member of a journal, which has no raft configuration.
    pub fn members(&self) -> (raft::ConfState, RangeInclusive<LogIndex>) {
        self.as_raft().expect("only raft has a configuration").members()
    }
}

/// The stage that writes the member's own copy of the log, if it has one.
pub struct LogStage(pub(crate) Option<Box<WalStage>>);

impl LogStage {
    /// Drains and processes `inputs`. This blocks on disk I/O.
    pub fn handle(&mut self, inputs: &mut Vec<ToWal>, now: Instant, router: &dyn Router) {
        if let Some(wal) = &mut self.0 {
            return wal.handle(inputs, now, router);
        }
        for input in inputs.drain(..) {
            match input {
                // Without a WAL to cut short, there is no need for a snapshot file.
                ToWal::Snapshot(file) => router.to_apply(ToApply::SnapshotSaved {
                    index: file.index,
                    saved: true,
                }),
                ToWal::Stop => router.stopped(),
                ToWal::Save(_)
                | ToWal::Installed { .. }
                | ToWal::Spare(_)
                | ToWal::Scrubbed(..)
                | ToWal::Stopping { .. } => {}
            }
        }
    }

    /// When to call `handle` even if no message has come.
    pub fn next_wake(&self) -> Option<Instant> {
        self.0.as_ref().and_then(|wal| wal.next_wake())
    }
}
