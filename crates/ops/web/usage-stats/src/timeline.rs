//! The times at which recent batches of entries were synced, committed and applied.
//!
//! This lets us break down a write's latency without attaching timestamps to requests. The revision in a response
//! identifies its batch, and only slow or sampled requests look it up. Each pipeline stage takes the lock once per
//! batch.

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

#[derive(Default)]
struct Reports {
    /// The WAL write in progress: the index of its last entry, and the time at which it started.
    syncing: Option<(LogIndex, Instant)>,
    syncs: VecDeque<Sync>,
    /// The last index of each committed batch, and the time of the commit.
    commits: VecDeque<(LogIndex, Instant)>,
    applied: VecDeque<Applied>,
}

struct Sync {
    index: LogIndex,
    start: Instant,
    end: Instant,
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
        push(&mut lock(&self.0).commits, (index, now));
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
        let batches = &reports.applied;
        let mut position = batches.partition_point(|batch| batch.revision < revision || batch.at < start);
        if !is_new {
            let after = batches.partition_point(|batch| batch.revision <= revision && batch.at <= end);
            position = position.max(after.saturating_sub(1));
        }
        let batch = batches.get(position)?;
        let commit = reports.commits.partition_point(|(index, _)| *index < batch.index);
        if commit == 0 && reports.commits.len() == BATCHES_MAX {
            return None;
        }
        let applied = batch.at.min(end).max(start);
        let committed = reports.commits.get(commit)?.1.clamp(start, applied);
        let own = reports.syncs.partition_point(|sync| sync.index < batch.index);
        let wal = match reports.syncs.get(own) {
            // The entry may also have waited for the previous sync to finish, so count that sync as well as the entry's
            // own.
            Some(sync) if sync.end <= committed => {
                let both = reports.syncs.range(own.saturating_sub(1)..=own);
                both.map(|sync| sync.end.saturating_since(sync.start.max(start)))
                    .sum()
            }
            // The other members formed a quorum before our own sync finished, so the WAL added no delay.
            _ => Duration::ZERO,
        };
        Some(Stages::of(&[
            (Stage::Wal, wal),
            (Stage::Replication, committed.saturating_since(start + wal)),
            (Stage::Apply, applied.saturating_since(committed)),
            (Stage::Respond, end.saturating_since(applied)),
        ]))
    }
}

fn push<T>(batches: &mut VecDeque<T>, batch: T) {
    if batches.len() == BATCHES_MAX {
        batches.pop_front();
    }
    batches.push_back(batch);
}
