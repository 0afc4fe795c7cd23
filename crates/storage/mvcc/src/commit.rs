//! Writes the store's pending changes to the data file.
//!
//! The store packages a commit as a self-contained job, so it can keep applying entries while another thread waits for
//! the disk. Each commit stores the index of the last applied raft entry (the consistent index) atomically with the
//! data, which tells a restarted member exactly where to resume replaying its WAL.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bbolt::{Batch, Db, Snapshot, Stream};
use bytes::{Bytes, BytesMut};
use failpoint::failpoint;
use types::{LogIndex, Revision, Term};

use crate::recent::RecentRevisions;
use crate::schema::{KEY, META};
use crate::{Rev, RevKey, schema};

/// One commit of the data file. It writes the revisions and rows since the last commit, together with the raft index
/// and term of the last applied entry. It can run on any thread.
pub struct CommitJob {
    db: Db,
    rows: Arc<Batch>,
    recent: RecentRevisions,
    revisions: RangeInclusive<Revision>,
    consistent: (LogIndex, Term),
    ops: usize,
    copies_if_full: bool,
}

/// The result of [`CommitJob::run`].
pub struct CommitDone {
    pub(crate) result: Result<Snapshot, bbolt::Error>,
    copy: Option<Stream>,
}

impl CommitJob {
    pub(crate) fn new(
        db: Db,
        rows: Arc<Batch>,
        recent: RecentRevisions,
        revisions: RangeInclusive<Revision>,
        consistent: (LogIndex, Term),
        ops: usize,
    ) -> CommitJob {
        let ops = ops + rows.len();
        CommitJob {
            db,
            rows,
            recent,
            revisions,
            consistent,
            ops,
            copies_if_full: false,
        }
    }

    /// Makes the job produce a fallback copy if the disk is too full for the commit. The copy is a stream of the data
    /// file as it would look after the commit, and is available from [`CommitDone::take_copy`].
    #[must_use]
    pub fn copying_if_full(self) -> CommitJob {
        CommitJob {
            copies_if_full: true,
            ..self
        }
    }

    /// The index of the last raft entry that this commit includes (etcd's "consistent index").
    pub fn index(&self) -> LogIndex {
        self.consistent.0
    }

    /// The number of rows that are written or deleted.
    pub fn ops(&self) -> usize {
        self.ops
    }

    /// Runs the commit, and waits for the disk. Pass the result to [`crate::Store::committed`].
    pub fn run(self) -> CommitDone {
        let batch = self.batch();
        failpoint!("beforeCommit");
        let result = self.db.commit(&batch).map(|_| self.db.snapshot());
        failpoint!("afterCommit");
        let is_full = matches!(&result, Err(error) if error.is_out_of_space());
        let copy = (is_full && self.copies_if_full).then(|| self.db.stream_with(&batch).ok());
        CommitDone {
            result,
            copy: copy.flatten(),
        }
    }

    /// Builds the batch that this commit writes: the pending rows, the new revisions and the consistent index.
    pub fn batch(&self) -> Batch {
        failpoint!("beforeStartDBTxn");
        let mut batch = Batch::clone(&self.rows);
        failpoint!("afterStartDBTxn");
        let mut row_keys = BytesMut::with_capacity(self.ops.min(1 << 16) * (RevKey::LEN + 1));
        let from = Rev::new(*self.revisions.start(), 0);
        for recent in self
            .recent
            .iter_from(from)
            .take_while(|recent| recent.key.rev.main <= *self.revisions.end())
        {
            batch.put(
                KEY.as_bytes(),
                row_key(&mut row_keys, recent.key),
                recent.record.clone(),
            );
        }
        failpoint!("commitBeforePreCommitHook");
        let (index, term) = self.consistent;
        for (key, number) in [(schema::CONSISTENT_INDEX, index.0), (schema::TERM, term.0)] {
            // An index or term of 0 means "unknown", so we never write it (etcd: server/storage/schema/cindex.go).
            if index > LogIndex::ZERO && number > 0 {
                let value = Bytes::copy_from_slice(&number.to_be_bytes());
                batch.put(META.as_bytes(), Bytes::from_static(key), value);
            }
        }
        failpoint!("commitAfterPreCommitHook");
        batch
    }
}

fn row_key(arena: &mut BytesMut, key: RevKey) -> Bytes {
    arena.extend_from_slice(&key.rev.to_bytes());
    if key.tombstone {
        arena.extend_from_slice(b"t");
    }
    arena.split().freeze()
}

impl CommitDone {
    /// Takes the copy that was requested with [`CommitJob::copying_if_full`]. A copy only exists if the disk was full.
    pub fn take_copy(&mut self) -> Option<Stream> {
        self.copy.take()
    }

    /// Whether the commit succeeded.
    pub fn is_ok(&self) -> bool {
        self.result.is_ok()
    }
}
