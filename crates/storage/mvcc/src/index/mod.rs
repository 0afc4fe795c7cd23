//! The in-memory key index, which maps each key to its revisions since the last compaction.
//!
//! The data file is ordered by revision, so reads need this index to find a key's row. The index is a copy-on-write B+
//! tree: a clone takes constant time and shares all nodes, and a later change copies only the path from the root to one
//! leaf. That is what lets every view have its own index without locking. Each branch also stores the [`Totals`] of its
//! children, so counting the current keys or bytes in a range visits only the nodes at its two ends.
//!
//! Generations and compaction behave as in etcd (server/storage/mvcc/key_index.go), with one exception. Suppose that a
//! transaction deletes a key and puts it again, which etcd allows only if the deleted range is open-ended, and that a
//! compaction at exactly this revision follows. etcd then drops the put and panics on the next read of the key, whereas
//! this index keeps the put.

mod branch;
mod builder;
mod history;
mod leaf;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use types::Revision;

use branch::{Branch, Node};
pub(crate) use leaf::VERSION_LIMIT;
pub use leaf::common_len;
use leaf::{FirstRevision, Leaf};

pub(crate) use builder::{IndexBuilder, Row, SortedBuilder};

use crate::{Rev, RevKey};

/// The state of a key at a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyInfo {
    /// The revision of the newest put.
    pub modified: Rev,
    /// The main revision of the put that created the key.
    pub create: Revision,
    /// The number of puts since the key was created.
    pub version: i64,
    /// Whether the newest put had a lease. Always `false` for older revisions.
    pub leased: bool,
    /// The length of the key plus that of its newest value. Always 0 for older revisions.
    pub bytes: u32,
}

/// An amount of data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// The number of keys.
    pub keys: u64,
    /// The length of those keys and their values.
    pub bytes: u64,
}

impl Size {
    /// What the data file needs for each row besides its key and value: the revision, the other fields and a header.
    const ROW_BYTES: u64 = 48;

    /// The least that this data takes in the data file, in bytes. Partly filled pages can double that.
    pub fn stored_bytes(self) -> u64 {
        self.bytes + self.keys * Size::ROW_BYTES
    }
}

impl std::ops::Add for Size {
    type Output = Size;

    fn add(self, other: Size) -> Size {
        Size {
            keys: self.keys + other.keys,
            bytes: self.bytes + other.bytes,
        }
    }
}

impl std::ops::Sub for Size {
    type Output = Size;

    fn sub(self, other: Size) -> Size {
        Size {
            keys: self.keys - other.keys,
            bytes: self.bytes - other.bytes,
        }
    }
}

/// What the index keeps about a key's newest put, but not about older ones.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Newest {
    pub leased: bool,
    /// See [`KeyInfo::bytes`]. It is 0 for a tombstone.
    pub bytes: u32,
}

impl Newest {
    pub(crate) fn of(record: &crate::Record<'_>) -> Newest {
        Newest {
            leased: record.lease != types::LeaseId::NONE,
            bytes: u32::try_from(record.key.len() + record.value.len()).unwrap_or(u32::MAX),
        }
    }
}

/// Summary statistics for the keys of a subtree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Totals {
    /// The number of keys that currently exist, which excludes deleted keys.
    live: u64,
    /// The sum of their [`KeyInfo::bytes`].
    bytes: u64,
    /// The number of keys that a compaction could affect, because they are deleted or have older revisions.
    compactable: u64,
    /// The highest main revision.
    newest: Revision,
}

impl Totals {
    fn size(self) -> Size {
        Size {
            keys: self.live,
            bytes: self.bytes,
        }
    }

    fn add(&mut self, other: Totals) {
        self.live += other.live;
        self.bytes += other.bytes;
        self.compactable += other.compactable;
        self.newest = self.newest.max(other.newest);
    }
}

/// A range of keys.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyRange<'a> {
    start: &'a [u8],
    end: End<'a>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End<'a> {
    Single,
    Before(&'a [u8]),
    Open,
}

impl<'a> KeyRange<'a> {
    /// Builds the range from a request's key and `range_end`. See [`crate::RangeOptions::range_end`] for the special
    /// values of `range_end`.
    pub(crate) fn new(start: &'a [u8], range_end: &'a [u8]) -> KeyRange<'a> {
        let end = match range_end {
            [] => End::Single,
            [0] => End::Open,
            end => End::Before(end),
        };
        KeyRange { start, end }
    }

    fn is_past(&self, key: &[u8]) -> bool {
        match self.end {
            End::Single => key > self.start,
            End::Before(end) => key >= end,
            End::Open => false,
        }
    }
}

/// An ordered map from keys to their revisions. Cloning it takes constant time.
#[derive(Clone, Default)]
pub struct KeyIndex {
    root: Arc<Node>,
}

impl KeyIndex {
    /// The number of keys that exist.
    pub fn len(&self) -> u64 {
        self.root.totals().live
    }

    /// Whether no key exists.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The size of the existing keys that sort before `key`, or of all keys.
    pub(crate) fn size_before(&self, key: Option<&[u8]>) -> Size {
        key.map_or_else(
            || self.root.totals().size(),
            |key| branch::size_before(&self.root, key),
        )
    }

    /// The state of a key at revision `at`, if it existed.
    pub fn get(&self, key: &[u8], at: Revision) -> Option<KeyInfo> {
        let leaf = self.leaf_of(key);
        leaf.get(leaf.find(key).ok()?, at)
    }

    /// The newest put or deletion of a key up to revision `at`.
    pub(crate) fn last_change(&self, key: &[u8], at: Revision) -> Option<RevKey> {
        let leaf = self.leaf_of(key);
        let found = leaf.last_change(leaf.find(key).ok()?, at)?;
        Some(RevKey {
            rev: found.rev(),
            tombstone: found.is_tombstone(),
        })
    }

    fn leaf_of(&self, key: &[u8]) -> &Leaf {
        let mut node = &*self.root;
        loop {
            match node {
                Node::Leaf(leaf) => return leaf,
                Node::Branch(branch) => node = branch.child(branch.position_of(key)),
            }
        }
    }

    /// Puts a key. Returns its previous state.
    pub(crate) fn put(&mut self, key: &[u8], rev: (Revision, u32), newest: Newest) -> Option<KeyInfo> {
        let first = FirstRevision {
            create: rev.0,
            version: 1,
            newest,
            tombstone: false,
        };
        let mut previous = None;
        self.change(key, |leaf, position| match position {
            Ok(position) => {
                previous = leaf.current(position);
                leaf.put(position, rev, newest);
            }
            Err(position) => leaf.insert(position, key, rev, first),
        });
        previous
    }

    /// Deletes the keys of a range in ascending order. `next` receives each key with its state, and returns the revision
    /// of its tombstone.
    pub(crate) fn delete_range(
        &mut self,
        range: KeyRange<'_>,
        mut next: impl FnMut(&[u8], KeyInfo) -> (Revision, u32),
    ) {
        // Look first, because the walk copies the nodes that it enters.
        if self.count(range, Revision::MAX) > 0 {
            branch::delete_range(&mut self.root, range, &mut next);
        }
    }

    /// Deletes a key. Returns its previous state, or `None` if the key did not exist.
    #[cfg(test)]
    pub(crate) fn delete(&mut self, key: &[u8], rev: (Revision, u32)) -> Option<KeyInfo> {
        let mut previous = None;
        self.delete_range(KeyRange::new(key, &[]), |_, info| {
            previous = Some(info);
            rev
        });
        previous
    }

    /// Calls `each` with every revision of every key, ordered by key and then by revision. Only a key's newest row has
    /// `newest` set. Stops at the first error.
    pub(crate) fn try_for_rows<E>(&self, mut each: impl FnMut(&[u8], Row) -> Result<(), E>) -> Result<(), E> {
        let mut result = Ok(());
        branch::for_leaves(&self.root, &mut |leaf| {
            leaf.for_keys(0..leaf.len(), |position, key| {
                leaf.for_revisions(position, |revision, newest| {
                    let row = Row {
                        main: revision.main,
                        sub: revision.sub,
                        create: revision.create,
                        version: revision.info().map_or(1, |info| info.version),
                        newest,
                        tombstone: revision.is_tombstone(),
                    };
                    if result.is_ok() {
                        result = each(key, row);
                    }
                });
                result.is_ok()
            })
        });
        result
    }

    fn change(&mut self, key: &[u8], change: impl FnOnce(&mut Leaf, Result<usize, usize>)) {
        if let Some(right) = branch::change(Arc::make_mut(&mut self.root), key, change) {
            let left = std::mem::take(&mut self.root);
            self.root = Arc::new(Node::Branch(Branch::above(left, right)));
        }
    }

    /// Calls `found` with each key of the range that exists at revision `at`, in ascending order, until it returns
    /// `false`.
    pub(crate) fn visit(
        &self,
        range: KeyRange<'_>,
        at: Revision,
        mut found: impl FnMut(&[u8], &KeyInfo) -> bool,
    ) {
        if range.end == End::Single {
            if let Some(info) = self.get(range.start, at) {
                found(range.start, &info);
            }
        } else {
            branch::visit(&self.root, self.root.totals(), range, at, &mut found);
        }
    }

    /// The number of keys of the range that exist at revision `at`.
    pub(crate) fn count(&self, range: KeyRange<'_>, at: Revision) -> u64 {
        if range.end == End::Single {
            u64::from(self.get(range.start, at).is_some())
        } else {
            branch::count(&self.root, self.root.totals(), range, at, true, true)
        }
    }

    /// Estimates the cost of walking a range by counting its keys, including deleted keys, up to `keys_max`. Leaves
    /// with no revision above `newer_than` are skipped. This is cheap because it adds up leaf sizes without visiting
    /// each key.
    pub(crate) fn walk_len(&self, range: KeyRange<'_>, newer_than: Revision, keys_max: usize) -> usize {
        if range.end == End::Single {
            return 1.min(keys_max);
        }
        let mut left = keys_max;
        branch::walk(
            &self.root,
            self.root.totals(),
            range,
            newer_than,
            &mut |_, positions| {
                left = left.saturating_sub(positions.len());
                left > 0
            },
        );
        keys_max - left
    }

    /// See [`crate::Reader::visit_changes`].
    pub(crate) fn visit_changes(&self, range: KeyRange<'_>, after: Revision, mut found: impl FnMut(RevKey)) {
        branch::walk(
            &self.root,
            self.root.totals(),
            range,
            after,
            &mut |leaf, positions| {
                for position in positions {
                    leaf.for_revisions(position, |revision, _| {
                        let rev = revision.rev();
                        let tombstone = revision.is_tombstone();
                        if rev.main > after {
                            found(RevKey { rev, tombstone });
                        }
                    });
                }
                true
            },
        );
    }

    /// Calls `kept` for each revision at or below `at` that would survive a compaction at `at`. The second argument of
    /// `kept` says whether the revision is a tombstone.
    ///
    /// Processes up to `keys_max` keys starting at `from`. Returns the key to resume from, or `None` when finished.
    pub(crate) fn visit_kept(
        &self,
        from: &[u8],
        at: Revision,
        keys_max: usize,
        mut kept: impl FnMut(Rev, bool),
    ) -> Option<Vec<u8>> {
        let mut budget = keys_max.max(1);
        branch::visit_kept(&self.root, from, at, &mut budget, &mut kept)
    }

    /// Drops the revisions that a compaction at `at` discards.
    ///
    /// Processes about `keys_max` keys starting at `from`, not counting leaves that have nothing to compact. Returns
    /// the key to resume from, or `None` when finished.
    pub(crate) fn compact(&mut self, from: &[u8], at: Revision, keys_max: usize) -> Option<Vec<u8>> {
        let mut budget = keys_max.max(1);
        let next = branch::compact(&mut self.root, from, at, &mut budget);
        while let Node::Branch(branch) = &*self.root {
            match branch.only_child() {
                Some(child) => self.root = child,
                None if branch.is_empty() => self.root = Arc::default(),
                None => break,
            }
        }
        next
    }

    /// The approximate memory use. Long histories of keys are not counted.
    pub fn heap_bytes(&self) -> usize {
        branch::heap_bytes(&self.root)
    }
}
