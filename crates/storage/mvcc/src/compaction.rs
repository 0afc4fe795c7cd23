//! Discards old revisions after a compaction, in small steps so that the store can apply entries in between.
//!
//! A compaction has three phases:
//!
//! 1. Remove the old revisions from the in-memory index.
//! 2. Wait for a commit to record the compaction in the data file, so that a restart can resume it if the member
//!    crashes during phase 3.
//! 3. Scan the rows up to the compaction revision, hashing them and deleting those that are no longer in the index.
//!
//! etcd: server/storage/mvcc/kvstore_compaction.go.

use std::collections::VecDeque;

use bbolt::{Snapshot, Wait};
use bytes::{Bytes, BytesMut};
use failpoint::failpoint;
use types::Revision;

use crate::hash::KvHasher;
use crate::index::KeyIndex;
use crate::schema::{Compactions, FINISHED_COMPACT, KEY, META, SCHEDULED_COMPACT};
use crate::{Backend, Error, KeyValueHash, Rev, RevKey};

/// The number of keys that one step compacts in the index.
const INDEX_STEP_KEYS: usize = 2000;

/// The next step of the current compaction.
pub enum CompactionNext {
    /// There is no compaction.
    Idle,
    /// A step was done in memory. Call again for the next one.
    Again,
    /// The compaction can't continue until the next commit has happened, or until a running scan has finished.
    Waits,
    /// Run this scan on a thread that may wait, then pass it to [`crate::Store::compaction_scanned`].
    Scan(Box<CompactionScan>),
}

/// A step that scans rows of the data file.
pub struct CompactionScan {
    progress: ScanProgress,
    db: Snapshot,
    deleted: Vec<Bytes>,
    kept_bytes: usize,
}

/// A finished compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompactionDone {
    /// The revision of the compaction.
    pub revision: Revision,
    /// The hash of the scanned rows.
    pub hash: KeyValueHash,
    /// Whether `hash` covers all the rows that it should. This is `false` if an earlier compaction was unfinished when
    /// this compaction was scheduled, because the earlier compaction may have deleted some of those rows.
    pub covers_all: bool,
    /// The number of deleted rows.
    pub deleted: u64,
}

/// The state of a compaction between two scans.
struct ScanProgress {
    /// The revision of the compaction.
    at: Revision,
    batch_rows: usize,
    covers_all: bool,
    /// The key index after compaction. The first scan takes it and uses it to fill `kept`.
    index: Option<KeyIndex>,
    /// The revisions up to `at` that are kept, in ascending order.
    kept: Vec<Rev>,
    /// The position in `kept` that the scans have reached.
    passed: usize,
    hasher: KvHasher,
    /// The first revision of the next scan.
    from: Rev,
    deleted: u64,
    finished: bool,
}

impl CompactionScan {
    /// A scan ends early once it has this many [`rewritten_bytes`](Self::rewritten_bytes).
    pub const REWRITTEN_BYTES_MAX: usize = 2 << 20;

    /// The size of the values that stay among the deleted rows. A commit may have to copy them all to new pages.
    pub fn rewritten_bytes(&self) -> usize {
        if self.has_deletions() { self.kept_bytes } else { 0 }
    }

    pub(crate) fn has_deletions(&self) -> bool {
        !self.deleted.is_empty()
    }

    /// Scans the next rows, and may wait for the disk. An error changes nothing, so the scan can be repeated.
    pub fn run(&mut self) -> Result<(), Error> {
        let progress = &mut self.progress;
        failpoint!("compactAfterCommitScheduledCompact" if progress.index.is_some());
        failpoint!("compactAfterCommitBatch" if progress.index.is_none());
        failpoint!("compactAfterAcquiredBatchTxLock");
        if let Some(index) = progress.index.take() {
            index.visit_kept(&[], progress.at, usize::MAX, |rev, _| progress.kept.push(rev));
            progress.kept.sort_unstable();
            progress.hasher.keeps_any = !progress.kept.is_empty();
        }
        let mut cursor = self.db.cursor(KEY.as_bytes(), Wait::Block)?;
        let mut next = cursor.seek(&progress.from.to_bytes())?;
        let mut from = progress.from;
        let mut passed = progress.passed;
        let (mut rows, mut kept_bytes, mut has_more) = (0, 0, false);
        let mut hasher = progress.hasher.clone();
        let mut deleted = Vec::new();
        let mut copies = BytesMut::with_capacity(16 << 10);
        while let Some((key, value)) = next.take() {
            let at = RevKey::decode(&key)?;
            if at.rev.main > progress.at {
                break;
            }
            passed += progress.kept[passed..]
                .iter()
                .take_while(|kept| **kept < at.rev)
                .count();
            let is_kept = progress.kept.get(passed) == Some(&at.rev);
            if is_kept {
                kept_bytes += value.len();
            } else {
                // The key is copied, because a slice would keep its page in memory.
                copies.extend_from_slice(&key);
                deleted.push(copies.split().freeze());
            }
            hasher.row(at, is_kept, &key, &value);
            from = Rev::new(at.rev.main, at.rev.sub.saturating_add(1));
            rows += 1;
            has_more =
                rows == progress.batch_rows || kept_bytes >= Self::REWRITTEN_BYTES_MAX && !deleted.is_empty();
            if has_more {
                break;
            }
            next = cursor.next()?;
        }
        (progress.from, progress.passed, progress.hasher) = (from, passed, hasher);
        progress.deleted += deleted.len() as u64;
        progress.finished = !has_more;
        (self.deleted, self.kept_bytes) = (deleted, kept_bytes);
        Ok(())
    }
}

enum State {
    /// The next step compacts the index from this key on.
    Index(Vec<u8>),
    /// The next step is a scan.
    Ready(Box<ScanProgress>),
    /// A scan has been handed out and has not been returned yet.
    Scanning,
}

/// A queue of unfinished compactions, which run one at a time.
pub(crate) struct Compactor {
    newest: Compactions,
    batch_rows: usize,
    /// For each compaction: its revision, the previous compaction's revision, and whether its hash will cover all rows.
    queue: VecDeque<(Revision, Revision, bool)>,
    state: State,
}

impl Compactor {
    pub(crate) fn new(newest: Compactions, batch_rows: usize) -> Compactor {
        let batch_rows = batch_rows.max(1);
        Compactor {
            newest,
            batch_rows,
            queue: VecDeque::new(),
            state: State::Index(Vec::new()),
        }
    }

    pub(crate) fn schedule(&mut self, at: Revision, previous: Revision, backend: &mut Backend) {
        // The hash of this compaction is only complete if all earlier compactions have finished. An unfinished
        // compaction may have deleted rows that the hash should include.
        let covers_all = self.newest.scheduled == self.newest.finished;
        self.newest.scheduled = Some(at);
        backend.put(META, SCHEDULED_COMPACT, &Rev::new(at, 0).to_bytes());
        failpoint!("compactBeforeCommitScheduledCompact");
        self.queue.push_back((at, previous, covers_all));
    }

    pub(crate) fn is_busy(&self) -> bool {
        !self.queue.is_empty()
    }

    pub(crate) fn is_scanning(&self) -> bool {
        matches!(self.state, State::Scanning)
    }

    /// The revision of the newest compaction, finished or not.
    pub(crate) fn scheduled(&self) -> Option<Revision> {
        self.newest.scheduled
    }

    pub(crate) fn revisions(&self) -> VecDeque<Revision> {
        self.queue.iter().map(|job| job.0).collect()
    }

    pub(crate) fn next(
        &mut self,
        index: &mut KeyIndex,
        db: &Snapshot,
        durable_schedule: Option<Revision>,
    ) -> CompactionNext {
        let Some(&(at, previous, covers_all)) = self.queue.front() else {
            return CompactionNext::Idle;
        };
        match std::mem::replace(&mut self.state, State::Scanning) {
            State::Scanning => CompactionNext::Waits,
            State::Index(from) => {
                self.state = match index.compact(&from, at, INDEX_STEP_KEYS) {
                    Some(next) => State::Index(next),
                    None => State::Ready(Box::new(ScanProgress {
                        at,
                        batch_rows: self.batch_rows,
                        covers_all,
                        index: Some(index.clone()),
                        kept: Vec::new(),
                        passed: 0,
                        hasher: KvHasher::new(previous, at),
                        from: Rev::default(),
                        deleted: 0,
                        finished: false,
                    })),
                };
                CompactionNext::Again
            }
            // Don't delete any rows until the data file records this compaction and contains all revisions up to it.
            State::Ready(progress) if durable_schedule < Some(at) => {
                self.state = State::Ready(progress);
                CompactionNext::Waits
            }
            State::Ready(progress) => CompactionNext::Scan(Box::new(CompactionScan {
                progress: *progress,
                db: db.clone(),
                deleted: Vec::new(),
                kept_bytes: 0,
            })),
        }
    }

    pub(crate) fn scanned(&mut self, scan: CompactionScan, backend: &mut Backend) -> Option<CompactionDone> {
        let CompactionScan {
            progress, deleted, ..
        } = scan;
        for key in deleted {
            backend.delete_revision(key);
        }
        if !progress.finished {
            failpoint!("compactBeforeCommitBatch");
            self.state = State::Ready(Box::new(progress));
            return None;
        }
        failpoint!("compactBeforeSetFinishedCompact");
        backend.put(META, FINISHED_COMPACT, &Rev::new(progress.at, 0).to_bytes());
        failpoint!("compactAfterSetFinishedCompact");
        self.newest.finished = Some(progress.at);
        self.queue.pop_front();
        self.state = State::Index(Vec::new());
        Some(CompactionDone {
            revision: progress.at,
            hash: progress.hasher.finish(),
            covers_all: progress.covers_all,
            deleted: progress.deleted,
        })
    }
}
