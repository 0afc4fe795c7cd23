//! What a member knows about its journal, for metrics, health checks and the `doctor`.

use std::sync::{Arc, Mutex};

use journal_protocol::{Halt, MemberRow, Position};
use mutex::lock;
use types::{MemberId, Revision};

use crate::policy::hash_comparison::PeerHash;
use crate::shared::counters::Counter;

/// The part of [`crate::Shared`] that describes the journal. Only the journal stage writes it.
#[derive(Debug, Default)]
pub struct State {
    status: Mutex<Status>,
    /// The counters of the journal stage.
    pub counters: Counters,
}

/// The journal as of this member's last contact with it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The last row that this member has confirmed.
    pub position: Position,
    /// The end of the log.
    pub last: Position,
    /// The listed members. The list is refreshed about once a second.
    pub members: Vec<MemberRow>,
    /// [`Position::bytes`] of the newest snapshot.
    pub snapshot_bytes: u64,
    /// Why the journal is halted, if it is.
    pub halt: Option<Halt>,
    /// If the database has gone back to a journal that ours had replaced, the cluster ID of that journal and the position
    /// that has halted it. The next process on this data directory must show the same.
    pub evidence: Option<(u64, Position)>,
    /// Why the last request didn't lead to a confirmed round. It is cleared by the next one that does.
    pub problem: Option<String>,
    /// Why appends have been failing for several seconds. It is cleared by the next one that succeeds.
    pub write_problem: Option<String>,
}

/// Counts the work of the journal stage since the process started.
#[derive(Debug, Default)]
pub struct Counters {
    /// Confirmed rounds.
    pub rounds: Counter,
    /// Requests that failed or timed out.
    pub failures: Counter,
    /// Rows that this member has appended.
    pub rows_appended: Counter,
    /// The size of those rows in bytes.
    pub bytes_appended: Counter,
    /// Snapshots that this member has stored.
    pub snapshots_stored: Counter,
    /// Snapshots that it has failed to store.
    pub snapshots_failed: Counter,
}

impl State {
    /// A copy of the current status.
    pub fn status(&self) -> Arc<Status> {
        Arc::new(lock(&self.status).clone())
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut Status)) {
        change(&mut lock(&self.status));
    }

    /// The hash that `member` has reported, if its last compaction was at `revision`.
    pub(crate) fn hash_of(&self, member: MemberId, revision: Revision) -> Option<PeerHash> {
        let status = lock(&self.status);
        let row = status.members.iter().find(|row| row.id == member)?;
        let compaction = row.compaction.filter(|last| last.revision == revision)?;
        Some(PeerHash {
            current_revision: revision,
            compact_revision: compaction.compact_revision,
            hash: compaction.hash,
        })
    }
}
