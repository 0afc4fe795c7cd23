//! The rows of all buckets except `key`: meta, leases, alarms, members and auth. They are few and rarely written.

use std::sync::Arc;

use bbolt::{Batch, Snapshot, Wait};
use bytes::Bytes;

use crate::Error;
use crate::schema::{BUCKETS, KEY};

/// The rows of all buckets except `key`. Reads include the writes that are not committed yet, and may wait for the
/// disk.
pub struct Backend {
    /// The writes that no commit has taken. They include the deletions of compacted rows in the bucket `key`.
    pending: Batch,
    /// The writes of an unfinished commit.
    in_flight: Option<Arc<Batch>>,
    /// The data file after the last commit.
    snapshot: Snapshot,
}

impl Backend {
    /// The rows of a data file. The first commit will create missing buckets.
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

    /// Deletes a row of the bucket `key` after a compaction.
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

    /// Ends a failed commit. Its writes are pending again. Later writes to the same rows replace them.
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

    /// The key index would not know of such a row.
    #[test]
    #[should_panic(expected = "only a transaction writes to the bucket `key`")]
    fn writing_to_the_bucket_of_the_keys_is_a_bug() {
        let disk = MemDisk::new().shared();
        let db = bbolt::Db::open(&disk, Path::new("/db"), bbolt::Options::default()).unwrap();
        Backend::new(db.snapshot()).unwrap().put(KEY, b"k", b"v");
    }
}
