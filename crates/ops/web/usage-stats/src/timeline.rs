//! The times at which recent batches of entries were synced, committed and applied.
//!
//! This lets us break down a write's latency without attaching timestamps to requests. The revision in a response
//! identifies its batch, and only slow or sampled requests look it up. Each pipeline stage takes the lock once per
//! batch.
//!
//! ```text
//! start                       committed         applied           end
//!   ├─── WAL ───┬─ replication ───┼───── apply ─────┼─── respond ───┤
//! ```

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use api::clock::Instant;
use member::AppliedBatch;
use mutex::lock;
use types::{LogIndex, Revision};

use crate::stages::{Stage, Stages};

/// This many batches of each stage are remembered.
const BATCHES_MAX: usize = 512;

/// The recent reports from the WAL, commit and apply stages.
#[derive(Default)]
pub struct Timeline(Mutex<Reports>);

/// Each queue has the oldest batch first, and `index` is always that of a batch's last entry.
#[derive(Default)]
struct Reports {
    /// The WAL write in progress: the index of its last entry, and the time at which it started.
    syncing: Option<(LogIndex, Instant)>,
    syncs: VecDeque<Sync>,
    commits: VecDeque<Commit>,
    applied: VecDeque<Applied>,
}

struct Sync {
    index: LogIndex,
    start: Instant,
    end: Instant,
}

struct Commit {
    index: LogIndex,
    at: Instant,
}

struct Applied {
    index: LogIndex,
    revision: Revision,
    at: Instant,
}

impl Timeline {
    /// Records that the WAL stage has begun to write the entries up to `index`.
    pub fn sync_begins(&self, index: LogIndex, now: Instant) {
        lock(&self.0).syncing = Some((index, now));
    }

    /// Records that the WAL stage has finished syncing the entries that it announced with `sync_begins`.
    pub fn sync_ends(&self, end: Instant) {
        let mut reports = lock(&self.0);
        if let Some((index, start)) = reports.syncing.take() {
            // A new leader may have replaced entries, so forget the earlier syncs that reached this index or beyond.
            while reports.syncs.back().is_some_and(|sync| sync.index >= index) {
                reports.syncs.pop_back();
            }
            push(&mut reports.syncs, Sync { index, start, end });
        }
    }

    /// The entries up to `index` are committed.
    pub fn committed(&self, index: LogIndex, now: Instant) {
        push(&mut lock(&self.0).commits, Commit { index, at: now });
    }

    /// Records that a batch of entries was applied.
    pub fn applied(&self, batch: &AppliedBatch, at: Instant) {
        let index = batch.index;
        let revision = batch.revision;
        push(&mut lock(&self.0).applied, Applied { index, revision, at });
    }

    /// Breaks down the latency of a write whose response has `revision`. Returns `None` if its batch is no longer
    /// remembered.
    ///
    /// If the write created no revision (`is_new` is false), it could be in any batch that ends at this revision, and
    /// we assume the last.
    pub(crate) fn stages(
        &self,
        revision: Revision,
        is_new: bool,
        start: Instant,
        end: Instant,
    ) -> Option<Stages> {
        let reports = lock(&self.0);
        let batch = reports.batch_of(revision, is_new, start, end)?;
        // Different threads have taken these times, so force them into order.
        let applied = batch.at.min(end).max(start);
        let committed = reports.commit_time(batch.index)?.clamp(start, applied);
        let wal = reports.wal_delay(batch.index, start, committed);
        Some(Stages::of(&[
            (Stage::Wal, wal),
            (Stage::Replication, committed.saturating_since(start + wal)),
            (Stage::Apply, applied.saturating_since(committed)),
            (Stage::Respond, end.saturating_since(applied)),
        ]))
    }
}

impl Reports {
    /// The batch that holds a write. The arguments are those of [`Timeline::stages`].
    fn batch_of(&self, revision: Revision, is_new: bool, start: Instant, end: Instant) -> Option<&Applied> {
        let batches = &self.applied;
        let first_possible = batches.partition_point(|batch| batch.revision < revision || batch.at < start);
        if is_new {
            return batches.get(first_possible);
        }
        let too_late = batches.partition_point(|batch| batch.revision <= revision && batch.at <= end);
        let last_possible = too_late.saturating_sub(1);
        batches.get(last_possible.max(first_possible))
    }

    /// When the entry at `index` was committed, if we still know.
    fn commit_time(&self, index: LogIndex) -> Option<Instant> {
        let position = self.commits.partition_point(|commit| commit.index < index);
        let may_be_forgotten = position == 0 && self.commits.len() == BATCHES_MAX;
        if may_be_forgotten {
            return None;
        }
        Some(self.commits.get(position)?.at)
    }

    /// How long the entry at `index` waited for our WAL between `start` and `committed`.
    fn wal_delay(&self, index: LogIndex, start: Instant, committed: Instant) -> Duration {
        let own = self.syncs.partition_point(|sync| sync.index < index);
        if self.syncs.get(own).is_none_or(|sync| sync.end > committed) {
            // The other members formed a quorum before our own sync finished.
            return Duration::ZERO;
        }
        // The entry may have had to wait for the previous sync, before its own could begin.
        let both = self.syncs.range(own.saturating_sub(1)..=own);
        both.map(|sync| sync.end.saturating_since(sync.start.max(start)))
            .sum()
    }
}

fn push<T>(batches: &mut VecDeque<T>, batch: T) {
    if batches.len() == BATCHES_MAX {
        batches.pop_front();
    }
    batches.push_back(batch);
}
