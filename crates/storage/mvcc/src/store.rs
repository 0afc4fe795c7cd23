//! The single writer that applies all changes and holds those that are not in the data file yet.
//!
//! The owner applies each raft entry through a [`WriteTxn`], records its index with [`Store::set_consistent`], and
//! calls [`Store::publish`] to show the result to readers. Commits and compaction scans need the disk, so the store
//! hands them out as jobs and takes their results back later. It can keep applying entries while a job runs, and only
//! one commit is in progress at a time.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use types::{LeaseId, LogIndex, Revision, Term};

use crate::checkpoint::{Checkpoint, ROW_COST};
use crate::compaction::Compactor;
use crate::index::KeyIndex;
use crate::recent::RecentWriter;
use crate::restore::{Restored, restore, restore_without_keys};
use crate::{
    Backend, CommitDone, CommitJob, CompactionDone, CompactionNext, CompactionScan, Error, Event, EventBatch,
    Extra, KeyValueHash, OpCounts, Reader, View, ViewSource, WriteTxn,
};

/// Settings of a store.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// How many bytes of revisions stay in memory after they were written to the data file.
    pub recent_bytes_max: usize,
    /// The number of rows that one step of a compaction scans (`--compaction-batch-limit`).
    pub compaction_batch: usize,
}

impl Default for StoreOptions {
    fn default() -> StoreOptions {
        StoreOptions {
            recent_bytes_max: 4 << 20,
            compaction_batch: 1000,
        }
    }
}

/// The result of [`Store::publish`].
pub struct Published {
    /// The new view. [`ViewSource::load`] returns it as well.
    pub view: Arc<View>,
    /// The events since the previous call of `publish`.
    pub events: Arc<EventBatch>,
}

/// How much is waiting to be committed to the data file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pending {
    /// The number of written or deleted rows.
    pub ops: usize,
    /// The size of the new revisions.
    pub bytes: usize,
    /// Whether the next commit should come soon, because a compaction waits for it.
    pub urgent: bool,
}

/// Describes the commit that is in progress. If the commit succeeds, we use this to record what the data file now
/// contains. If it fails, we use it to mark the changes as pending again.
struct InFlight {
    revision: Revision,
    consistent: (LogIndex, Term),
    schedule: Option<Revision>,
    pending: Pending,
    /// The bytes that were in use when the commit began, or `None` if the free pages weren't known yet.
    size_before: Option<u64>,
    is_stamp_due: bool,
}

/// The store, which holds all revisions of all keys, as well as the rows of the data file's other buckets. It is owned
/// by a single thread.
pub struct Store {
    db: bbolt::Db,
    options: StoreOptions,
    source: ViewSource,
    pub(crate) index: KeyIndex,
    pub(crate) recent: RecentWriter,
    backend: Backend,
    /// The data file after the last commit. It has all revisions up to `committed_revision`.
    snapshot: bbolt::Snapshot,
    committed_revision: Revision,
    committed_consistent: (LogIndex, Term),
    pub(crate) revision: Revision,
    compact_revision: Revision,
    consistent: (LogIndex, Term),
    /// Counts the revisions that have not been handed to a commit job yet. Rows of other buckets are counted by
    /// `backend`.
    pub(crate) pending: Pending,
    in_flight: Option<InFlight>,
    compactor: Compactor,
    /// The revision of the newest compaction that is recorded in the data file.
    durable_schedule: Option<Revision>,
    hashes: Arc<Vec<KeyValueHash>>,
    pub(crate) events: Vec<Event>,
    /// A buffer in which key-value pairs are encoded, so that many small pairs can share one allocation.
    pub(crate) arena: BytesMut,
    extra: Extra,
    attached: Vec<(LeaseId, Bytes)>,
    pub(crate) counts: OpCounts,
    bytes_since_checkpoint: u64,
    /// Whether the data file needs a commit to record a new stamp.
    is_stamp_due: bool,
}

impl Store {
    /// Opens a store on a data file, rebuilding the key index and resuming any unfinished compaction. Missing buckets
    /// are created by the first commit.
    pub fn open(db: bbolt::Db, options: StoreOptions) -> Result<(Store, ViewSource), Error> {
        Store::open_from(db, options, None)
    }

    /// Like [`Store::open`], but only scans the rows after `checkpoint`, which must have been read for this file. The
    /// caller should then check the earlier rows with [`crate::verify_rows`].
    pub fn open_from(
        db: bbolt::Db,
        options: StoreOptions,
        checkpoint: Option<Checkpoint>,
    ) -> Result<(Store, ViewSource), Error> {
        let restored = restore(&db.snapshot(), checkpoint)?;
        let mut store = Store::build(db, options, restored)?;
        if store.resume_compaction()? {
            store.publish();
        }
        let source = store.source.clone();
        Ok((store, source))
    }

    /// Opens a damaged data file for the sake of its other buckets. The store seems to have no keys, so it must neither
    /// serve clients nor commit.
    pub fn open_without_keys(db: bbolt::Db) -> Result<(Store, ViewSource), Error> {
        let restored = restore_without_keys(&db.snapshot())?;
        let store = Store::build(db, StoreOptions::default(), restored)?;
        let source = store.source.clone();
        Ok((store, source))
    }

    /// Makes [`Store::publish`] update `source` from now on. Its readers keep seeing their old store until then.
    pub fn take_over_readers(&mut self, source: &ViewSource) {
        self.source = source.clone();
    }

    /// Continues an unfinished compaction. Returns whether there is one.
    fn resume_compaction(&mut self) -> Result<bool, Error> {
        let scheduled = self
            .durable_schedule
            .filter(|&scheduled| scheduled > self.compact_revision);
        if let Some(scheduled) = scheduled {
            self.schedule_compaction(scheduled)?;
        }
        Ok(scheduled.is_some())
    }

    fn build(db: bbolt::Db, options: StoreOptions, restored: Restored) -> Result<Store, Error> {
        let snapshot = db.snapshot();
        let backend = Backend::new(snapshot.clone())?;
        let consistent = crate::schema::consistent_index(&snapshot)?;
        let Restored {
            index,
            revision,
            compact_revision,
            compactions,
            attached,
            scanned_bytes,
        } = restored;
        let recent = RecentWriter::new(revision);
        let extra: Extra = Arc::new(());
        let hashes = Arc::new(Vec::new());
        let view = View {
            revision,
            compact_revision,
            applied_index: consistent.0,
            applied_term: consistent.1,
            db: snapshot.clone(),
            extra: extra.clone(),
            hashes: hashes.clone(),
            index: index.clone(),
            recent: recent.reader().clone(),
            committed_revision: revision,
        };
        let source = ViewSource::new(Arc::new(view));
        Ok(Store {
            db,
            source,
            index,
            recent,
            backend,
            snapshot,
            committed_revision: revision,
            committed_consistent: consistent,
            revision,
            compact_revision,
            consistent,
            pending: Pending::default(),
            in_flight: None,
            compactor: Compactor::new(compactions, options.compaction_batch),
            durable_schedule: compactions.scheduled,
            hashes,
            events: Vec::new(),
            arena: BytesMut::new(),
            extra,
            attached,
            counts: OpCounts::default(),
            bytes_since_checkpoint: scanned_bytes,
            is_stamp_due: false,
            options,
        })
    }

    /// The main revision of the last change. It is 1 in an empty store.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The number of operations since the store was opened.
    pub fn counts(&self) -> OpCounts {
        self.counts
    }

    /// Adds range reads that were served from a view to the operation counts.
    pub fn count_reads(&mut self, ranges: u64) {
        self.counts.add(OpCounts {
            ranges,
            ..OpCounts::default()
        });
    }

    /// The revision of the last compaction, or -1 if there has been none.
    pub fn compact_revision(&self) -> Revision {
        self.compact_revision
    }

    /// The raft index and term of the last applied entry.
    pub fn consistent(&self) -> (LogIndex, Term) {
        self.consistent
    }

    /// The raft index and term of the last entry that has been committed to the data file. After a crash, the member
    /// resumes from this entry. It may resume from an earlier entry if the file is not yet known to be durable
    /// ([`bbolt::Db::is_settled`]).
    pub fn committed_consistent(&self) -> (LogIndex, Term) {
        self.committed_consistent
    }

    /// Takes the keys that had a lease when the store was opened, as sorted `(lease, key)` pairs. Later calls return an
    /// empty list.
    pub fn take_attached(&mut self) -> Vec<(LeaseId, Bytes)> {
        std::mem::take(&mut self.attached)
    }

    /// The current number of keys.
    pub fn keys(&self) -> u64 {
        self.index.len()
    }

    /// Reads the current state, including unpublished changes.
    pub fn reader(&self) -> Reader<'_> {
        Reader {
            index: &self.index,
            recent: self.recent.reader(),
            db: &self.snapshot,
            revision: self.revision,
            compact_revision: self.compact_revision,
            file_budget: Default::default(),
        }
    }

    /// Begins a write transaction. Its changes take effect at once, and cannot be rolled back.
    pub fn begin(&mut self) -> WriteTxn<'_> {
        WriteTxn::new(self)
    }

    /// The rows of all buckets except `key`.
    pub fn backend(&mut self) -> &mut Backend {
        &mut self.backend
    }

    /// Sets the raft index and term of the last applied entry. The next commit writes them together with all changes
    /// of the applied entries.
    pub fn set_consistent(&mut self, index: LogIndex, term: Term) {
        // The index must never go backwards, or a restart would apply some entries twice.
        let current = self.consistent.0;
        assert!(index >= current, "consistent index {index} is below {current}");
        self.consistent = (index, term);
    }

    /// Sets the caller's own data, which is published with all subsequent views as [`View::extra`].
    pub fn set_extra(&mut self, extra: Extra) {
        self.extra = extra;
    }

    /// The events that the next call of [`Store::publish`] will return.
    pub fn unpublished_events(&self) -> &[Event] {
        &self.events
    }

    /// Makes all changes visible to readers, in one atomic step.
    pub fn publish(&mut self) -> Published {
        let view = Arc::new(View {
            revision: self.revision,
            compact_revision: self.compact_revision,
            applied_index: self.consistent.0,
            applied_term: self.consistent.1,
            db: self.snapshot.clone(),
            extra: self.extra.clone(),
            hashes: self.hashes.clone(),
            index: self.index.clone(),
            recent: self.recent.reader().clone(),
            committed_revision: self.committed_revision,
        });
        self.source.swap(view.clone());
        let events = EventBatch {
            events: std::mem::take(&mut self.events),
            revision: self.revision,
        };
        Published {
            view,
            events: Arc::new(events),
        }
    }

    /// Measures the changes that have not been handed to a commit job yet.
    pub fn pending(&self) -> Pending {
        Pending {
            ops: self.pending.ops + self.backend.pending_len(),
            ..self.pending
        }
    }

    /// About how many bytes of the data file will be in use once all changes so far are committed.
    pub fn size_in_use(&self) -> u64 {
        // A commit changes the file's size before we hear of its end.
        let committing =
            (self.in_flight.as_ref()).and_then(|it| Some(it.size_before? + it.pending.bytes as u64));
        committing.unwrap_or_else(|| self.db.size_in_use()) + self.pending.bytes as u64
    }

    /// Returns a job that writes all pending changes to the data file. Call this only between raft entries, never while
    /// an entry is partly applied.
    ///
    /// Returns `None` if another commit is in progress or nothing is pending. With `force`, a job is returned without
    /// pending changes in two cases: if the index of the last applied entry has advanced, or if the data file is not
    /// yet known to be durable ([`bbolt::Db::is_settled`]).
    pub fn take_commit(&mut self, force: bool) -> Option<CommitJob> {
        if self.in_flight.is_some() {
            return None;
        }
        let written = self.revision > self.committed_revision || self.backend.is_dirty() || self.is_stamp_due;
        let advanced = force && (self.consistent != self.committed_consistent || !self.db.is_settled());
        if !written && !advanced {
            return None;
        }
        let revision = self.revision;
        let consistent = self.consistent;
        let pending = std::mem::take(&mut self.pending);
        self.bytes_since_checkpoint += pending.bytes as u64 + pending.ops as u64 * ROW_COST;
        let job = CommitJob::new(
            self.db.clone(),
            self.backend.take(),
            self.recent.reader().clone(),
            self.committed_revision + 1..=revision,
            consistent,
            pending.ops,
        );
        let schedule = self.compactor.scheduled();
        self.in_flight = Some(InFlight {
            revision,
            consistent,
            schedule,
            pending,
            size_before: self.db.size_of_data(),
            is_stamp_due: std::mem::take(&mut self.is_stamp_due),
        });
        Some(job)
    }

    /// Takes the result of a commit job. If the commit failed, its changes become pending again and the error is
    /// returned. When the cause is a full disk ([`bbolt::Error::is_out_of_space`]), the caller can carry on and retry
    /// later.
    pub fn committed(&mut self, done: CommitDone) -> Result<(), Error> {
        let written = self.in_flight.take().expect("each commit job ends once");
        match done.result {
            Ok(snapshot) => {
                self.committed_revision = written.revision;
                self.committed_consistent = written.consistent;
                self.durable_schedule = written.schedule;
                self.backend.committed(snapshot.clone());
                self.snapshot = snapshot;
                self.recent.trim(written.revision, self.options.recent_bytes_max);
                Ok(())
            }
            Err(error) => {
                self.backend.failed();
                self.pending.ops += written.pending.ops;
                self.pending.bytes += written.pending.bytes;
                self.pending.urgent |= written.pending.urgent;
                self.is_stamp_due |= written.is_stamp_due;
                Err(Error::Backend(error))
            }
        }
    }

    /// Commits all changes and finishes all compactions on this thread. No commit job may be unfinished.
    pub fn commit_and_compact(&mut self) -> Result<(), Error> {
        loop {
            if let Some(job) = self.take_commit(true) {
                self.committed(job.run())?;
                // Publish a new view, because the previous view pins the pages that this commit replaced.
                self.publish();
            }
            if !self.is_compacting() {
                return Ok(());
            }
            if let CompactionNext::Scan(mut scan) = self.compaction_next() {
                scan.run()?;
                self.compaction_scanned(*scan)?;
            }
        }
    }

    /// Whether a commit job is unfinished.
    pub fn is_committing(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Switches to the newest snapshot of the data file.
    ///
    /// Call this after a commit that bypassed the store and changed no keys, such as a defragmentation step. Until
    /// then, the store's old snapshot keeps the replaced pages from being reused. This does nothing while a commit job
    /// is in progress, because finishing that job renews the snapshot anyway.
    pub fn renew_snapshot(&mut self) {
        if self.in_flight.is_none() {
            self.snapshot = self.db.snapshot();
            self.backend.committed(self.snapshot.clone());
        }
    }

    /// How much work a restart would have to do because the last checkpoint is out of date. This is the size of the
    /// newer rows, plus a fixed amount for each of them.
    pub fn bytes_since_checkpoint(&self) -> u64 {
        self.bytes_since_checkpoint
    }

    /// Resets [`Store::bytes_since_checkpoint`], because the caller is about to write a checkpoint.
    pub fn checkpoint_began(&mut self) {
        self.bytes_since_checkpoint = 0;
    }

    /// Sets the stamp of the data file (see [`bbolt::Db::set_stamp`]), and asks for a commit that records it.
    pub fn set_stamp(&mut self, stamp: Option<std::num::NonZeroU64>) {
        self.db.set_stamp(stamp);
        (self.is_stamp_due, self.pending.urgent) = (true, true);
    }

    /// The data file.
    pub fn db(&self) -> &bbolt::Db {
        &self.db
    }

    /// Schedules a compaction at revision `at`, after which reads of older revisions fail.
    ///
    /// The rows are deleted later, in steps driven by [`Store::compaction_next`]. Deletion only starts once a commit
    /// has recorded the compaction, and [`Pending::urgent`] asks the caller for that commit.
    pub fn schedule_compaction(&mut self, at: Revision) -> Result<(), Error> {
        if at <= self.compact_revision {
            return Err(Error::Compacted);
        }
        if at > self.revision {
            return Err(Error::FutureRevision);
        }
        self.compactor
            .schedule(at, self.compact_revision, &mut self.backend);
        self.compact_revision = at;
        self.pending.urgent = true;
        Ok(())
    }

    /// Performs the next in-memory step of the current compaction, or tells the caller what has to happen next. Pacing
    /// is up to the caller (etcd pauses for 10 ms between scans).
    pub fn compaction_next(&mut self) -> CompactionNext {
        let next = self
            .compactor
            .next(&mut self.index, &self.snapshot, self.durable_schedule);
        if matches!(next, CompactionNext::Waits) && !self.compactor.is_scanning() {
            self.pending.urgent = true;
        }
        next
    }

    /// Takes the result of a scan and queues its deletions for the next commit. Returns a summary if this scan finished
    /// the compaction.
    pub fn compaction_scanned(&mut self, scan: CompactionScan) -> Result<Option<CompactionDone>, Error> {
        // Like etcd, ask for a commit after each scan that deleted rows. A commit keeps all its changed pages in
        // memory, so letting the deletions pile up would make it use a lot of memory.
        self.pending.urgent |= scan.has_deletions();
        let done = self.compactor.scanned(scan, &mut self.backend);
        if let Some(hash) = done.filter(|done| done.covers_all).map(|done| done.hash) {
            let mut hashes = self.hashes.to_vec();
            hashes.push(hash);
            hashes.sort_by_key(|hash| hash.revision);
            hashes.drain(..hashes.len().saturating_sub(crate::hash::HASHES_MAX));
            self.hashes = Arc::new(hashes);
        }
        Ok(done)
    }

    /// Whether a compaction is unfinished.
    pub fn is_compacting(&self) -> bool {
        self.compactor.is_busy()
    }

    /// The revisions of the unfinished compactions, in order.
    pub fn compactions(&self) -> VecDeque<Revision> {
        self.compactor.revisions()
    }
}
