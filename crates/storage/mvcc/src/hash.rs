//! The CRC-32C hashes that members compare to detect corruption.
//!
//! [`HashKv`] covers the `key` bucket up to a revision, and [`struct@Hash`] covers all buckets. A cluster can mix etcd
//! and Mainstay members, so both hashes must include exactly the rows that etcd includes. They are computed in steps,
//! which lets the caller do other work while a large store is being hashed.
//!
//! etcd: server/storage/mvcc/hash.go, server/storage/backend/backend.go.

use bbolt::{Snapshot, Wait};
use bytes::Bytes;
use types::{LogIndex, Revision, Term};

use crate::index::KeyIndex;
use crate::recent::RecentRevisions;
use crate::restore::restore;
use crate::schema::{self, KEY, META};
use crate::{Error, Record, Rev, RevKey, View};

/// How many of the most recent compaction hashes the store remembers.
pub(crate) const HASHES_MAX: usize = 10;
/// The number of rows per step if the caller does not choose one.
const STEP_ROWS: usize = 1 << 16;

/// A hash of the bucket `key`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyValueHash {
    /// The CRC-32C.
    pub hash: u32,
    /// Rows that a compaction at this revision deletes are not hashed.
    pub compact_revision: Revision,
    /// Rows up to this revision are hashed.
    pub revision: Revision,
}

/// Hashes rows of the `key` bucket, skipping those that etcd leaves out.
#[derive(Clone, Debug)]
pub(crate) struct KvHasher {
    crc: u32,
    compact_revision: Revision,
    revision: Revision,
    /// Whether we have found any revision that a compaction would keep. If there is none, etcd includes the compacted
    /// rows in the hash, so we have to do the same.
    pub(crate) keeps_any: bool,
}

impl KvHasher {
    pub(crate) fn new(compact_revision: Revision, revision: Revision) -> KvHasher {
        KvHasher {
            crc: crc32c::crc32c(KEY.as_bytes()),
            compact_revision,
            revision,
            keeps_any: false,
        }
    }

    /// Adds a row to the hash unless it is compacted or too new. `is_kept` says whether the compaction keeps the row,
    /// and matters only up to the compact revision.
    pub(crate) fn row(&mut self, at: RevKey, is_kept: bool, key: &[u8], value: &[u8]) {
        let main = at.rev.main;
        if main > self.revision || main <= self.compact_revision && self.keeps_any && !is_kept {
            return;
        }
        // Leave a tombstone at exactly the compact revision out of the hash. etcd releases before 3.5.16 delete that
        // row, so including it would make members disagree.
        if main == self.compact_revision && at.tombstone {
            return;
        }
        self.crc = crc32c::crc32c_append(crc32c::crc32c_append(self.crc, key), value);
    }

    pub(crate) fn finish(&self) -> KeyValueHash {
        KeyValueHash {
            hash: self.crc,
            compact_revision: self.compact_revision,
            revision: self.revision,
        }
    }
}

/// Computes the hash of the bucket `key` in a view, in steps of limited length.
pub struct HashKv {
    index: KeyIndex,
    recent: RecentRevisions,
    db: Snapshot,
    committed: Revision,
    current: Revision,
    hasher: KvHasher,
    /// The revisions at or below the compact revision that survive compaction. Once they have all been collected, they
    /// are sorted in descending order so that the scan can pop them as it advances.
    kept: Vec<Rev>,
    stage: Stage,
}

enum Stage {
    /// Collecting the surviving revisions from the index, resuming at this key.
    Keys(Vec<u8>),
    /// Hashing the rows in the data file, resuming at this revision.
    File(Rev),
    /// Hashing the rows that are not in the data file yet, resuming at this revision.
    Memory(Rev),
    Done(KeyValueHash),
}

impl HashKv {
    pub(crate) fn new(view: &View, revision: Revision) -> Result<HashKv, Error> {
        // Each compaction stores a hash, and a request for exactly that compaction's revision must return the stored
        // hash. It was computed before the compaction deleted anything, so it omits only the rows that the previous
        // compaction deleted.
        let cached = view.hashes.iter().find(|hash| hash.revision == revision);
        if cached.is_none() && revision > Revision::ZERO && revision < view.compact_revision {
            return Err(Error::Compacted);
        }
        if cached.is_none() && revision > view.revision {
            return Err(Error::FutureRevision);
        }
        let up_to = if revision == Revision::ZERO {
            view.revision
        } else {
            revision
        };
        Ok(HashKv {
            index: view.index.clone(),
            recent: view.recent.clone(),
            db: view.db.clone(),
            committed: view.committed_revision,
            current: view.revision,
            hasher: KvHasher::new(view.compact_revision, up_to),
            kept: Vec::new(),
            stage: cached.map_or(Stage::Keys(Vec::new()), |hash| Stage::Done(*hash)),
        })
    }

    /// The revision of the store, for the response header.
    pub fn current_revision(&self) -> Revision {
        self.current
    }

    /// Whether the finished hash is the same however far a compaction has got. As in etcd, it isn't if no key is left.
    pub fn is_stable(&self) -> bool {
        self.hasher.keeps_any || self.hasher.compact_revision <= Revision::ZERO
    }

    /// Processes at most `rows_max` rows or keys, and returns the hash once all of them are done. After
    /// [`Error::WouldBlock`], repeat the call with `Wait::Block`.
    pub fn step(&mut self, rows_max: usize, wait: Wait) -> Result<Option<KeyValueHash>, Error> {
        match &self.stage {
            Stage::Keys(from) => {
                let from = from.clone();
                self.stage = self.keys(&from, rows_max);
            }
            Stage::File(from) => self.stage = self.file(*from, rows_max.max(1), wait)?,
            Stage::Memory(from) => self.stage = self.memory(*from, rows_max.max(1)),
            Stage::Done(hash) => return Ok(Some(*hash)),
        }
        match &self.stage {
            Stage::Done(hash) => Ok(Some(*hash)),
            _ => Ok(None),
        }
    }

    /// Runs all steps.
    pub fn finish(mut self, wait: Wait) -> Result<KeyValueHash, Error> {
        loop {
            if let Some(hash) = self.step(STEP_ROWS, wait)? {
                return Ok(hash);
            }
        }
    }

    fn keys(&mut self, from: &[u8], keys_max: usize) -> Stage {
        let compact_revision = self.hasher.compact_revision;
        let next = self
            .index
            .visit_kept(from, self.hasher.revision, keys_max, |rev, tombstone| {
                // Ignore tombstones here. A compaction keeps some of them, but etcd doesn't treat them as kept when it
                // computes the hash (etcd: mvcc/key_index.go Keep).
                if !tombstone {
                    self.hasher.keeps_any = true;
                    // Revisions above the compact revision are always hashed, so we needn't remember them.
                    self.kept.extend((rev.main <= compact_revision).then_some(rev));
                }
            });
        match next {
            Some(next) => Stage::Keys(next),
            None => {
                self.kept.sort_unstable_by(|a, b| b.cmp(a));
                Stage::File(Rev::default())
            }
        }
    }

    fn file(&mut self, from: Rev, rows_max: usize, wait: Wait) -> Result<Stage, Error> {
        let after = Rev::new(self.committed.saturating_add(1), 0);
        let mut cursor = self.db.cursor(KEY.as_bytes(), wait)?;
        let mut next = cursor.seek(&from.to_bytes())?;
        let mut from = from;
        for _ in 0..rows_max {
            let Some((key, value)) = next else {
                return Ok(Stage::Memory(after));
            };
            let at = RevKey::decode(&key)?;
            if at.rev.main > self.hasher.revision {
                return Ok(Stage::Done(self.hasher.finish()));
            }
            self.row(at, &key, &value);
            from = Rev::new(at.rev.main, at.rev.sub.saturating_add(1));
            next = match cursor.next() {
                Ok(next) => next,
                // Save our position, so that the next call doesn't hash the same rows again.
                Err(bbolt::Error::WouldBlock) => {
                    self.stage = Stage::File(from);
                    return Err(Error::WouldBlock);
                }
                Err(error) => return Err(error.into()),
            };
        }
        Ok(Stage::File(from))
    }

    fn memory(&mut self, from: Rev, rows_max: usize) -> Stage {
        let recent = self.recent.clone();
        let up_to = self.hasher.revision;
        let mut rows = recent
            .iter_from(from)
            .take_while(|row| row.key.rev.main <= up_to)
            .peekable();
        for _ in 0..rows_max {
            let Some(row) = rows.next() else { break };
            let key = row.key.rev.to_tombstone_bytes();
            let len = RevKey::LEN + usize::from(row.key.tombstone);
            let is_kept =
                row.key.rev.main <= self.hasher.compact_revision && is_next(&mut self.kept, row.key.rev);
            self.hasher.row(row.key, is_kept, &key[..len], &row.record);
        }
        let next = rows.peek().map(|row| row.key.rev);
        next.map_or_else(|| Stage::Done(self.hasher.finish()), Stage::Memory)
    }

    fn row(&mut self, at: RevKey, key: &[u8], value: &[u8]) {
        let is_kept = at.rev.main <= self.hasher.compact_revision && is_next(&mut self.kept, at.rev);
        self.hasher.row(at, is_kept, key, value);
    }
}

/// Whether `rev` is in `kept`, which is sorted in descending order. Pops all lower revisions, so calls must come in
/// ascending order.
fn is_next(kept: &mut Vec<Rev>, rev: Rev) -> bool {
    while kept.last().is_some_and(|kept| *kept < rev) {
        kept.pop();
    }
    kept.last() == Some(&rev)
}

/// Computes the hash of all buckets, in steps of limited length.
pub struct Hash {
    db: Snapshot,
    revision: Revision,
    crc: u32,
    /// The remaining buckets in reverse order. `None` before the first step.
    buckets: Option<Vec<Bytes>>,
    /// The last hashed key in the current bucket.
    after: Option<Bytes>,
}

impl Hash {
    pub(crate) fn new(view: &View) -> Hash {
        Hash {
            db: view.db.clone(),
            revision: view.committed_revision,
            crc: 0,
            buckets: None,
            after: None,
        }
    }

    /// The newest revision that the hash covers, which is the last revision in the data file. The store may have later
    /// revisions in memory.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Hashes at most `rows_max` rows, and returns the hash once all rows are done.
    pub fn step(&mut self, rows_max: usize, wait: Wait) -> Result<Option<u32>, Error> {
        let buckets = match &mut self.buckets {
            Some(buckets) => buckets,
            none => {
                let mut names = self.db.buckets(wait)?;
                names.reverse();
                none.insert(names)
            }
        };
        let Some(bucket) = buckets.last().cloned() else {
            return Ok(Some(self.crc));
        };
        let mut cursor = self.db.cursor(&bucket, wait)?;
        let mut crc = self.crc;
        let mut next = match &self.after {
            None => {
                crc = crc32c::crc32c_append(crc, &bucket);
                cursor.first()?
            }
            Some(after) => {
                cursor.seek(after)?;
                cursor.next()?
            }
        };
        let mut after = self.after.clone();
        for _ in 0..rows_max.max(1) {
            let Some((key, value)) = next else { break };
            if !is_local(&bucket, &key) {
                crc = crc32c::crc32c_append(crc32c::crc32c_append(crc, &key), &value);
            }
            after = Some(key);
            next = cursor.next()?;
        }
        self.crc = crc;
        self.after = after;
        if next.is_none() {
            self.after = None;
            buckets.pop();
            if buckets.is_empty() {
                return Ok(Some(self.crc));
            }
        }
        Ok(None)
    }
}

/// Whether this row may differ between members that hold the same data, and so has to be left out of the hash (etcd:
/// server/storage/schema/bucket.go DefaultIgnores).
fn is_local(bucket: &[u8], key: &[u8]) -> bool {
    let local: [&[u8]; 3] = [schema::CONSISTENT_INDEX, schema::TERM, schema::STORAGE_VERSION];
    bucket == META.as_bytes() && local.contains(&key)
}

/// Computes the hash of a data file that no member has open, as `etcdutl hashkv` does. Revision 0 means the newest
/// one.
pub fn hash_kv_of_file(db: &Snapshot, revision: Revision) -> Result<KeyValueHash, Error> {
    let restored = restore(db, None)?;
    // Treat a scheduled compaction as being in effect, as a store would after opening this file.
    let scheduled = restored.compactions.scheduled.unwrap_or(Revision(-1));
    let view = View {
        revision: restored.revision,
        compact_revision: restored.compact_revision.max(scheduled),
        applied_index: LogIndex::ZERO,
        applied_term: Term::ZERO,
        db: db.clone(),
        extra: std::sync::Arc::new(()),
        hashes: std::sync::Arc::default(),
        index: restored.index,
        recent: RecentRevisions::empty(),
        committed_revision: restored.revision,
    };
    view.hash_kv(revision)?.finish(Wait::Block)
}

/// The result of [`status_of_file`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileStatus {
    /// The CRC-32C of all buckets and rows.
    pub hash: u32,
    /// The main revision of the last row in the bucket `key`, or 0.
    pub revision: Revision,
    /// The number of keys at that revision.
    pub keys: u64,
    /// The number of rows in all buckets.
    pub rows: u64,
    /// The number of rows in the bucket `key`.
    pub revisions: u64,
}

/// Reads a whole data file, as `etcdutl snapshot status` does. Decodes every row of the bucket `key`.
pub fn status_of_file(db: &Snapshot) -> Result<FileStatus, Error> {
    let mut status = FileStatus::default();
    let mut keys = std::collections::BTreeSet::new();
    for bucket in db.buckets(Wait::Block)? {
        status.hash = crc32c::crc32c_append(status.hash, &bucket);
        let mut cursor = db.cursor(&bucket, Wait::Block)?;
        let mut next = cursor.first()?;
        while let Some((key, value)) = next {
            status.hash = crc32c::crc32c_append(crc32c::crc32c_append(status.hash, &key), &value);
            status.rows += 1;
            if bucket[..] == *KEY.as_bytes() {
                let at = RevKey::decode(&key)?;
                let record = Record::decode(&value)
                    .ok_or_else(|| Error::corrupt(KEY, &key, "the value is not a key-value pair"))?;
                status.revision = at.rev.main;
                status.revisions += 1;
                if at.tombstone {
                    keys.remove(record.key);
                } else if !keys.contains(record.key) {
                    keys.insert(record.key.to_vec());
                }
            }
            next = cursor.next()?;
        }
    }
    status.keys = keys.len() as u64;
    Ok(status)
}
