//! Collects the writes for one commit in memory. A batch yields its writes in key order, which lets the commit merge
//! them into each tree in a single pass.

use std::collections::BTreeMap;

use bytes::Bytes;

/// Puts and deletes for the next commit. The last write to a key wins. Keys that arrive in ascending order
/// are appended to a vector, which is cheaper than a map.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    buckets: BTreeMap<Bytes, BucketBatch>,
}

/// A value, or `None` for a delete.
pub(crate) type Write = Option<Bytes>;

/// The changes to one bucket. A commit applies `clear` first, then `create`, and then the writes.
#[derive(Clone, Debug, Default)]
pub(crate) struct BucketBatch {
    /// Whether to remove the bucket and its content before the other changes are applied.
    pub(crate) clear: bool,
    /// Creates the bucket if it does not exist.
    pub(crate) create: bool,
    /// A new value for the bucket's sequence counter. This is a bbolt feature that etcd doesn't use.
    pub(crate) sequence: Option<u64>,
    /// Writes whose keys arrived in strictly ascending order.
    ascending: Vec<(Bytes, Write)>,
    /// Writes whose keys arrived out of order. None of these keys is in `ascending`.
    scattered: BTreeMap<Bytes, Write>,
}

impl Batch {
    /// An empty batch.
    #[must_use]
    pub fn new() -> Batch {
        Batch::default()
    }

    /// Creates the bucket if it does not exist.
    pub fn create_bucket(&mut self, bucket: &[u8]) {
        self.bucket(bucket).create = true;
    }

    /// Removes the bucket with its content, including earlier writes of this batch.
    pub fn delete_bucket(&mut self, bucket: &[u8]) {
        *self.bucket(bucket) = BucketBatch {
            clear: true,
            ..BucketBatch::default()
        };
    }

    /// Writes a key. The bucket must exist or be created by this batch.
    pub fn put(&mut self, bucket: &[u8], key: Bytes, value: Bytes) {
        self.bucket(bucket).write(key, Some(value));
    }

    /// Removes a key. A missing key is not an error.
    pub fn delete(&mut self, bucket: &[u8], key: Bytes) {
        self.bucket(bucket).write(key, None);
    }

    /// Looks up what this batch does to a key: `None` if it leaves the key alone, `Some(None)` if it deletes the key,
    /// and `Some(Some(value))` if it writes a value. Deleting a bucket counts as deleting all its keys, except those
    /// that the batch writes afterwards.
    #[must_use]
    pub fn get(&self, bucket: &[u8], key: &[u8]) -> Option<Option<&Bytes>> {
        let pending = self.buckets.get(bucket)?;
        match pending.find(key) {
            Some(write) => Some(write.as_ref()),
            None => pending.clear.then_some(None),
        }
    }

    /// The writes to a bucket from key `start` on, in key order. `(key, None)` is a delete.
    pub fn range<'a>(
        &'a self,
        bucket: &[u8],
        start: &[u8],
    ) -> impl Iterator<Item = (&'a Bytes, Option<&'a Bytes>)> + use<'a> {
        self.buckets
            .get(bucket)
            .map(|pending| pending.iter_from(start))
            .into_iter()
            .flatten()
    }

    /// Merges a later batch into this batch. Where both write the same key, `later` wins.
    pub fn merge(&mut self, later: Batch) {
        for (name, newer) in later.buckets {
            let older = self.buckets.entry(name).or_default();
            if newer.clear {
                *older = newer;
                continue;
            }
            older.create |= newer.create;
            older.sequence = newer.sequence.or(older.sequence);
            let BucketBatch {
                ascending, scattered, ..
            } = newer;
            for (key, write) in ascending.into_iter().chain(scattered) {
                older.write(key, write);
            }
        }
    }

    /// The number of keys that are written or deleted.
    #[must_use]
    pub fn len(&self) -> usize {
        self.buckets
            .values()
            .map(|bucket| bucket.ascending.len() + bucket.scattered.len())
            .sum()
    }

    /// Whether a commit of this batch would change nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.buckets.values().all(BucketBatch::is_empty)
    }

    pub(crate) fn buckets(&self) -> impl Iterator<Item = (&Bytes, &BucketBatch)> {
        self.buckets.iter()
    }

    pub(crate) fn set_sequence(&mut self, bucket: &[u8], sequence: u64) {
        self.bucket(bucket).sequence = Some(sequence);
    }

    fn bucket(&mut self, name: &[u8]) -> &mut BucketBatch {
        // Look the bucket up twice instead of using `entry`, which would allocate a copy of the name for every write.
        if !self.buckets.contains_key(name) {
            self.buckets
                .insert(Bytes::copy_from_slice(name), BucketBatch::default());
        }
        self.buckets
            .get_mut(name)
            .expect("inserted above if it was missing")
    }
}

impl BucketBatch {
    fn write(&mut self, key: Bytes, write: Write) {
        match self.ascending.last() {
            Some((last, _)) if *last >= key => {}
            _ => return self.ascending.push((key, write)),
        }
        match self.ascending.binary_search_by(|(have, _)| have.cmp(&key)) {
            Ok(at) => self.ascending[at].1 = write,
            Err(_) => {
                self.scattered.insert(key, write);
            }
        }
    }

    fn find(&self, key: &[u8]) -> Option<&Write> {
        match self.ascending.binary_search_by(|(have, _)| have[..].cmp(key)) {
            Ok(at) => Some(&self.ascending[at].1),
            Err(_) => self.scattered.get(key),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.clear
            && !self.create
            && self.sequence.is_none()
            && self.ascending.is_empty()
            && self.scattered.is_empty()
    }

    /// All writes, in key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Bytes, Option<&Bytes>)> {
        self.iter_from(b"")
    }

    fn iter_from(&self, start: &[u8]) -> Merge<'_> {
        let from = self.ascending.partition_point(|(key, _)| key[..] < *start);
        Merge {
            ascending: self.ascending[from..].iter(),
            scattered: self
                .scattered
                .range::<[u8], _>((std::ops::Bound::Included(start), std::ops::Bound::Unbounded))
                .peekable(),
        }
    }
}

/// An iterator that merges a bucket's `ascending` and `scattered` writes into one sequence in key order.
struct Merge<'a> {
    ascending: std::slice::Iter<'a, (Bytes, Write)>,
    scattered: std::iter::Peekable<std::collections::btree_map::Range<'a, Bytes, Write>>,
}

impl<'a> Iterator for Merge<'a> {
    type Item = (&'a Bytes, Option<&'a Bytes>);

    fn next(&mut self) -> Option<Self::Item> {
        let take_scattered = match (self.ascending.as_slice().first(), self.scattered.peek()) {
            (Some((ascending, _)), Some((scattered, _))) => *scattered < ascending,
            (None, Some(_)) => true,
            (_, None) => false,
        };
        if take_scattered {
            self.scattered.next().map(|(key, write)| (key, write.as_ref()))
        } else {
            self.ascending.next().map(|(key, write)| (key, write.as_ref()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(batch: &Batch, start: &str) -> String {
        batch
            .range(b"b", start.as_bytes())
            .map(|(key, value)| {
                let value = value.map_or("-", |v| std::str::from_utf8(v).unwrap());
                format!("{}={value} ", std::str::from_utf8(key).unwrap())
            })
            .collect()
    }

    /// `script` is a list of words: `key=value` is a put, `key-` a delete.
    fn check(script: &str, start: &str, want: &str) {
        let mut batch = Batch::new();
        for word in script.split_whitespace() {
            match word.split_once('=') {
                Some((key, value)) => batch.put(
                    b"b",
                    Bytes::copy_from_slice(key.as_bytes()),
                    Bytes::copy_from_slice(value.as_bytes()),
                ),
                None => batch.delete(
                    b"b",
                    Bytes::copy_from_slice(word.trim_end_matches('-').as_bytes()),
                ),
            }
        }
        assert_eq!(rows(&batch, start).trim_end(), want, "{script}");
        assert_eq!(batch.len(), batch.range(b"b", b"").count());
    }

    #[test]
    fn the_last_write_wins_and_keys_are_in_order() {
        check("a=1 b=2 c=3", "", "a=1 b=2 c=3");
        check("c=3 a=1 b=2 d=4", "", "a=1 b=2 c=3 d=4");
        check("c=3 a=1 a- c=5 a=7", "", "a=7 c=5");
        check("c=3 a=1 b- e=5 d=4", "b", "b=- c=3 d=4 e=5");
    }

    #[test]
    fn merged_writes_of_the_later_batch_win() {
        let mut older = Batch::new();
        older.put(b"b", Bytes::from("k"), Bytes::from("old"));
        older.put(b"b", Bytes::from("m"), Bytes::from("kept"));
        let mut newer = Batch::new();
        newer.put(b"b", Bytes::from("k"), Bytes::from("new"));
        older.merge(newer);
        assert_eq!(rows(&older, ""), "k=new m=kept ");
        let mut gone = Batch::new();
        gone.delete_bucket(b"b");
        older.merge(gone);
        assert_eq!(older.get(b"b", b"k"), Some(None));
        assert_eq!(older.get(b"c", b"k"), None);
        assert!(!older.is_empty());
        assert_eq!(older.len(), 0);
    }
}
