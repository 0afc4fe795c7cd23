//! Access to the buckets other than `key`, which hold metadata, leases, alarms, members and auth data.
//!
//! These rows have no revisions and don't appear in the key index. Writes are buffered until the next commit, which
//! stores them atomically with the key changes. A read therefore checks the buffered writes first, then the commit in
//! progress, and finally the data file.

use std::sync::Arc;

use bbolt::{Batch, Snapshot, Wait};
use bytes::Bytes;

use crate::Error;
use crate::schema::{BUCKETS, KEY};

/// The rows of all buckets except `key`. Reads include the writes that are not committed yet, and may wait for the
/// disk.
pub struct Backend {
    /// Writes waiting for the next commit. These include the deletions of compacted rows from the `key` bucket.
    pending: Batch,
    /// The writes of the commit in progress.
    in_flight: Option<Arc<Batch>>,
    /// The data file after the last commit.
    snapshot: Snapshot,
}

impl Backend {
    /// Creates a backend on top of a data file snapshot. The first commit will create any missing buckets.
    pub(crate) fn new(snapshot: Snapshot) -> Result<Backend, Error> {
        let existing = snapshot.buckets(Wait::Block)?;
        let mut pending = Batch::new();
        for bucket in BUCKETS
            .iter()
            .filter(|bucket| !existing.iter().any(|name| name[..] == *bucket.as_bytes()))
        {
            pending.create_bucket(bucket.as_bytes());
        }
        Ok(Backend {
            pending,
            in_flight: None,
            snapshot,
        })
    }

    /// Writes a row.
    pub fn put(&mut self, bucket: &'static str, key: &[u8], value: &[u8]) {
        assert_ne!(bucket, KEY, "only a transaction writes to the bucket `key`");
        self.pending.put(
            bucket.as_bytes(),
            Bytes::copy_from_slice(key),
            Bytes::copy_from_slice(value),
        );
    }

    /// Deletes a row, if it exists.
    pub fn delete(&mut self, bucket: &'static str, key: &[u8]) {
        assert_ne!(bucket, KEY, "only a transaction writes to the bucket `key`");
        self.pending
            .delete(bucket.as_bytes(), Bytes::copy_from_slice(key));
    }

    /// Deletes a row from the `key` bucket after a compaction has made it obsolete.
    pub(crate) fn delete_revision(&mut self, key: Bytes) {
        self.pending.delete(KEY.as_bytes(), key);
    }

    /// The value of a row.
    pub fn get(&self, bucket: &'static str, key: &[u8]) -> Result<Option<Bytes>, Error> {
        for batch in [Some(&self.pending), self.in_flight.as_deref()]
            .into_iter()
            .flatten()
        {
            if let Some(written) = batch.get(bucket.as_bytes(), key) {
                return Ok(written.cloned());
            }
        }
        Ok(self.snapshot.get(bucket.as_bytes(), key, Wait::Block)?)
    }

    /// All rows of a bucket, in ascending order.
    pub fn scan(&self, bucket: &'static str) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let mut rows = std::collections::BTreeMap::new();
        let mut cursor = self.snapshot.cursor(bucket.as_bytes(), Wait::Block)?;
        let mut row = cursor.first()?;
        while let Some((key, value)) = row {
            rows.insert(key, value);
            row = cursor.next()?;
        }
        for batch in [self.in_flight.as_deref(), Some(&self.pending)]
            .into_iter()
            .flatten()
        {
            for (key, written) in batch.range(bucket.as_bytes(), b"") {
                match written {
                    Some(value) => drop(rows.insert(key.clone(), value.clone())),
                    None => drop(rows.remove(key)),
                }
            }
        }
        Ok(rows.into_iter().collect())
    }

    /// Whether the next commit would write something.
    pub(crate) fn is_dirty(&self) -> bool {
        !self.pending.is_empty()
    }

    /// The number of rows that the next commit would write or delete.
    pub(crate) fn pending_len(&self) -> usize {
        self.pending.len()
    }

    /// Takes the pending writes for a commit.
    pub(crate) fn take(&mut self) -> Arc<Batch> {
        let batch = Arc::new(std::mem::take(&mut self.pending));
        self.in_flight = Some(batch.clone());
        batch
    }

    /// Ends a successful commit.
    pub(crate) fn committed(&mut self, snapshot: Snapshot) {
        self.in_flight = None;
        self.snapshot = snapshot;
    }

    /// Puts the writes of a failed commit back among the pending writes, where newer writes to the same rows win.
    pub(crate) fn failed(&mut self) {
        if let Some(batch) = self.in_flight.take() {
            let mut merged = Arc::unwrap_or_clone(batch);
            merged.merge(std::mem::take(&mut self.pending));
            self.pending = merged;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use disk::mem::MemDisk;

    use super::*;

    /// Writing to the `key` bucket through `Backend` must panic, because the row would be missing from the key index.
    #[test]
    #[should_panic(expected = "only a transaction writes to the bucket `key`")]
    fn writing_to_the_bucket_of_the_keys_is_a_bug() {
        let disk = MemDisk::new().shared();
        let db = bbolt::Db::open(&disk, Path::new("/db"), bbolt::Options::default()).unwrap();
        Backend::new(db.snapshot()).unwrap().put(KEY, b"k", b"v");
    }
}
