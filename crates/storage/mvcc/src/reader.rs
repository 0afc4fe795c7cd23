//! Reads keys and their values at a given revision.
//!
//! A read first asks the index which revision of the key applies, and then fetches that revision from memory if it is
//! recent, or otherwise from the data file. A [`Reader`] only borrows these parts, so the same code serves published
//! views and the store's unpublished state.
//!
//! A *record* is a key-value pair in its protobuf encoding. A [`Revision`] numbers a transaction, a [`Rev`] is one change
//! within it, and a [`RevKey`] also says whether that change is a deletion (a tombstone).

use std::cell::Cell;

use bytes::Bytes;
use types::Revision;

use crate::index::{KeyIndex, KeyRange};
use crate::recent::RecentRevisions;
use crate::schema::KEY;
use crate::{Error, KeyInfo, RangeOptions, RangeResult, Rev, RevKey, Size, Wait, range};

/// Reads keys and key-value pairs as of any revision between the compact revision and the current revision.
pub struct Reader<'a> {
    pub(crate) index: &'a KeyIndex,
    pub(crate) recent: &'a RecentRevisions,
    pub(crate) db: &'a bbolt::Snapshot,
    pub(crate) revision: Revision,
    pub(crate) compact_revision: Revision,
    /// How many more bytes of key-value pairs this reader may fetch from the data file. `None` means no limit.
    pub(crate) file_budget: Cell<Option<usize>>,
}

impl Reader<'_> {
    /// Limits how much this reader fetches from the data file. Once it has fetched `bytes` bytes of pairs, any read
    /// that needs another pair from the file fails with [`Error::OverBudget`].
    #[must_use]
    pub fn with_file_budget(self, bytes: usize) -> Self {
        self.file_budget.set(Some(bytes));
        self
    }

    /// Charges a pair that was read from the data file against the budget. The last pair may overdraw it.
    fn charge(&self, record: Bytes) -> Result<Bytes, Error> {
        match self.file_budget.get() {
            Some(0) => return Err(Error::OverBudget),
            Some(left) => self.file_budget.set(Some(left.saturating_sub(record.len()))),
            None => {}
        }
        Ok(record)
    }

    /// The current revision.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The revision of the last compaction, or -1.
    pub fn compact_revision(&self) -> Revision {
        self.compact_revision
    }

    /// Returns the revision to read. 0 or less means the current one. A compacted or future revision is an error.
    pub fn check_revision(&self, revision: Revision) -> Result<Revision, Error> {
        if revision > self.revision {
            return Err(Error::FutureRevision);
        }
        let at = if revision <= Revision::ZERO {
            self.revision
        } else {
            revision
        };
        if at < self.compact_revision {
            return Err(Error::Compacted);
        }
        Ok(at)
    }

    /// Runs a range request by etcd's rules for limit, order, filters and count.
    pub fn range(&self, options: &RangeOptions<'_>, wait: Wait) -> Result<RangeResult, Error> {
        range::execute(self, options, wait)
    }

    /// Looks up a key's metadata as of revision `at`. That revision must not have been compacted. This only uses the
    /// in-memory index.
    pub fn info(&self, key: &[u8], at: Revision) -> Option<KeyInfo> {
        self.index.get(key, at)
    }

    /// The newest put or deletion of a key at or before revision `at`. That revision must not have been compacted. This
    /// only uses the in-memory index.
    pub fn last_change(&self, key: &[u8], at: Revision) -> Option<RevKey> {
        // Hide tombstones that have already been compacted. They stay in the index until the running compaction gets to
        // their key.
        let is_kept = |found: &RevKey| !found.tombstone || found.rev.main >= self.compact_revision;
        self.index.last_change(key, at).filter(is_kept)
    }

    /// Calls `found` with each key of the range that exists at revision `at`, in ascending order, until it returns
    /// `false`. Needs no file access.
    pub fn visit(
        &self,
        key: &[u8],
        range_end: &[u8],
        at: Revision,
        found: impl FnMut(&[u8], &KeyInfo) -> bool,
    ) {
        self.index.visit(KeyRange::new(key, range_end), at, found);
    }

    /// Calls `found` with each put and deletion in the range that is newer than revision `after`, in no particular order.
    /// While a compaction is running, that can include changes whose rows are already gone. Needs no file access.
    pub fn visit_changes(&self, key: &[u8], range_end: &[u8], after: Revision, found: impl FnMut(RevKey)) {
        self.index
            .visit_changes(KeyRange::new(key, range_end), after, found);
    }

    /// The number of keys of the range that exist at revision `at`, which must not be compacted. Needs no file
    /// access.
    pub fn count(&self, key: &[u8], range_end: &[u8], at: Revision) -> i64 {
        self.index.count(KeyRange::new(key, range_end), at) as i64
    }

    /// The current size of all keys with a prefix. This takes logarithmic time, and needs no file access.
    pub fn size(&self, prefix: &[u8]) -> Size {
        self.index.size_before(range::after_prefix(prefix).as_deref()) - self.index.size_before(Some(prefix))
    }

    /// An upper bound on the number of keys that [`Reader::visit`] has to examine. Counting stops at `keys_max`.
    pub fn visit_cost(&self, key: &[u8], range_end: &[u8], keys_max: usize) -> usize {
        self.index
            .walk_len(KeyRange::new(key, range_end), Revision(i64::MIN), keys_max)
    }

    /// Estimates how many keys [`Reader::count`] has to examine, up to `keys_max`. Subtrees that have not changed since
    /// `at` cost nothing, because the index stores their key counts.
    pub fn count_cost(&self, key: &[u8], range_end: &[u8], at: Revision, keys_max: usize) -> usize {
        self.index.walk_len(KeyRange::new(key, range_end), at, keys_max)
    }

    /// Reads the encoded key-value pair that was written at exactly this revision. The revision must come from the
    /// index.
    pub fn record(&self, rev: Rev, wait: Wait) -> Result<Bytes, Error> {
        if let Some(record) = self.recent.get(rev) {
            return Ok(record.clone());
        }
        let row = rev.to_bytes();
        let record = self.db.get(KEY.as_bytes(), &row, wait)?;
        self.charge(record.ok_or_else(|| missing(rev))?)
    }

    /// Like [`Reader::record`], but also for a deletion, whose pair only has the key.
    pub fn change(&self, change: RevKey, wait: Wait) -> Result<Bytes, Error> {
        if !change.tombstone {
            return self.record(change.rev, wait);
        }
        if let Some(recent) = self.recent.iter_from(change.rev).next()
            && recent.key == change
        {
            return Ok(recent.record.clone());
        }
        let record = self
            .db
            .get(KEY.as_bytes(), &change.rev.to_tombstone_bytes(), wait)?;
        self.charge(record.ok_or_else(|| missing(change.rev))?)
    }

    /// Reads the encoded key-value pair of each revision in `revs`, in that order. No page of the data file is read
    /// more than once.
    pub fn records(&self, revs: &[Rev], wait: Wait) -> Result<Vec<Bytes>, Error> {
        let mut records = vec![Bytes::new(); revs.len()];
        self.visit_records(revs, false, wait, |position, record| {
            records[position] = record;
            true
        })?;
        Ok(records)
    }

    /// Calls `visit` for each revision in `revs`, in no particular order, passing its position in `revs` and its
    /// encoded pair. The revisions must be distinct. With `keys_only`, values are stripped from the pairs.
    ///
    /// If `visit` returns `false`, this stops early and returns `false` too.
    pub fn visit_records(
        &self,
        revs: &[Rev],
        keys_only: bool,
        wait: Wait,
        mut visit: impl FnMut(usize, Bytes) -> bool,
    ) -> Result<bool, Error> {
        self.locate_records(revs, keys_only, wait, |position, record, _| {
            visit(position, record)
        })
    }

    /// Like [`Reader::visit_records`], but also passes the offset of each pair that has come unchanged from the data
    /// file. See [`bbolt::Snapshot::read_located`].
    pub fn locate_records(
        &self,
        revs: &[Rev],
        keys_only: bool,
        wait: Wait,
        mut visit: impl FnMut(usize, Bytes, Option<u64>) -> bool,
    ) -> Result<bool, Error> {
        let mut visit = |position, record, offset| match keys_only {
            true => Ok(visit(position, range::without_value(&record)?, None)),
            false => Ok(visit(position, record, offset)),
        };
        let oldest = self.recent.oldest().unwrap_or(Rev::new(Revision::MAX, 0));
        let mut in_file: Vec<(Rev, usize)> = Vec::new();
        for (position, &rev) in revs.iter().enumerate() {
            let in_memory = if rev < oldest { None } else { self.recent.get(rev) };
            let Some(record) = in_memory else {
                in_file.push((rev, position));
                continue;
            };
            if !visit(position, record.clone(), None)? {
                return Ok(false);
            }
        }
        self.visit_in_file(in_file, wait, visit)
    }

    /// The part of [`Reader::locate_records`] that reads the data file. Each revision comes with its position for `visit`.
    fn visit_in_file(
        &self,
        mut wanted: Vec<(Rev, usize)>,
        wait: Wait,
        mut visit: impl FnMut(usize, Bytes, Option<u64>) -> Result<bool, Error>,
    ) -> Result<bool, Error> {
        // In the order of the file, so that no page is read twice.
        wanted.sort_unstable();
        let rows = Vec::from_iter(wanted.iter().map(|(rev, _)| rev.to_bytes()));
        let mut next = 0;
        let mut wants_more = Ok(true);
        self.db
            .get_many(KEY.as_bytes(), &rows, wait, |at, record, offset| {
                // `get_many` skips missing rows. We stop at the first, and report it below.
                if at != next {
                    return false;
                }
                next += 1;
                let (_, position) = wanted[at];
                wants_more = self
                    .charge(record)
                    .and_then(|record| visit(position, record, offset));
                matches!(wants_more, Ok(true))
            })?;
        if !wants_more? {
            return Ok(false);
        }
        match wanted.get(next) {
            Some(&(rev, _)) => Err(missing(rev)),
            None => Ok(true),
        }
    }

    /// Reads the encoded key-value pair for `key` as of revision `at`. That revision must not have been compacted.
    pub fn get(&self, key: &[u8], at: Revision, wait: Wait) -> Result<Option<Bytes>, Error> {
        self.info(key, at)
            .map(|info| self.record(info.modified, wait))
            .transpose()
    }
}

/// The error for a revision that is in the index, but neither in memory nor in the data file.
fn missing(rev: Rev) -> Error {
    Error::corrupt(
        KEY,
        &rev.to_bytes(),
        "the revision is in the index, but its row is missing",
    )
}
