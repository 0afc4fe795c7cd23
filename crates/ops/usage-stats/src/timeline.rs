//! The times at which recent batches of entries were synced, committed and applied.
//!
//! This lets us break down a write's latency without attaching timestamps to requests. The revision in a response
//! identifies its batch, and only slow or sampled requests look it up. Each pipeline stage takes the lock once per
//! batch.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Mutex;
use std::time::Duration;

use api::clock::Instant;
use member::{AppliedBatch, Cause};
use mutex::lock;
use types::{LogIndex, Revision};

use crate::client::{NAME_BYTES_MAX, cut};
use crate::stages::{Stage, Stages};

/// This many batches of each stage are remembered.
const BATCHES_MAX: usize = 512;
/// The maximum number of author records that may wait to be collected. Beyond it, revisions are recorded with a time
/// but no author.
const AUTHORS_MAX: usize = 4096;
/// Revisions that are applied within this span share one author record, and so one time.
const MERGE_SPAN: Duration = Duration::from_millis(10);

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
    authors: Vec<Authored>,
    /// The ID of the read index request that we wait for, and its answer.
    read: (u64, Option<LogIndex>),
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

/// A range of consecutive revisions that the same user wrote.
pub(crate) struct Authored {
    pub revisions: RangeInclusive<Revision>,
    pub at: Option<Instant>,
    pub cause: Cause,
    user: [u8; NAME_BYTES_MAX],
    user_len: usize,
}

impl Authored {
    pub(crate) fn user(&self) -> &[u8] {
        &self.user[..self.user_len]
    }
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

    /// Records that a batch of entries was applied. If the member isn't ready yet, it may be replaying old entries, so
    /// we don't record a time for their revisions.
    pub fn applied(&self, batch: &AppliedBatch<'_>, is_ready: bool, at: Instant) {
        let reports = &mut *lock(&self.0);
        let (index, revision) = (batch.index, batch.revision);
        push(&mut reports.applied, Applied { index, revision, at });
        for author in batch.authors {
            let is_full = reports.authors.len() + 1 >= AUTHORS_MAX;
            let (user, cause) = match is_full {
                false => (cut(&author.user, NAME_BYTES_MAX), author.cause),
                true => (&[][..], Cause::Request),
            };
            if let Some(last) = reports.authors.last_mut()
                && *last.revisions.end() + 1 == author.first
                && (last.user(), last.cause, last.at.is_some()) == (user, cause, is_ready)
                && (is_full || last.at.is_none_or(|first| at < first + MERGE_SPAN))
            {
                last.revisions = *last.revisions.start()..=author.last;
            } else if reports.authors.len() < AUTHORS_MAX {
                let mut padded = [0; NAME_BYTES_MAX];
                padded[..user.len()].copy_from_slice(user);
                reports.authors.push(Authored {
                    revisions: author.first..=author.last,
                    at: is_ready.then_some(at),
                    cause,
                    user: padded,
                    user_len: user.len(),
                });
            }
        }
    }

    /// Begins to wait for the answer to the read index request `id`, in place of any earlier one.
    pub fn expect_read(&self, id: u64) {
        lock(&self.0).read = (id, None);
    }

    /// Records the answer to a read index request, and returns whether it was the expected one.
    pub fn read_confirmed(&self, id: u64, index: LogIndex) -> bool {
        let (expected, answer) = &mut lock(&self.0).read;
        if *expected == id {
            *answer = Some(index);
        }
        *expected == id
    }

    /// The answer to the expected read index request, once it has arrived.
    pub fn read_index(&self) -> Option<LogIndex> {
        lock(&self.0).read.1
    }

    pub(crate) fn take_authors(&self) -> Vec<Authored> {
        std::mem::take(&mut lock(&self.0).authors)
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
