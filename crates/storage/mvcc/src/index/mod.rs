//! The key index: the revisions of each key since the last compaction.
//!
//! The index is a persistent B+-tree. A clone takes constant time and shares all nodes. A change after it copies the
//! path from the root to one leaf. Each branch has the [`Totals`] of its children, so counting the keys of a range
//! needs only the nodes at both ends. Generations and compaction have the semantics of etcd
//! (server/storage/mvcc/key_index.go).
//!
//! One case differs from etcd:
//!
//! 1. A transaction deletes a key and puts it again. etcd allows this only if the deleted range has no end.
//! 2. A compaction at exactly this revision follows.
//! 3. etcd drops the put, and panics at the next read of the key. This index keeps the put.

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
use leaf::{FirstRevision, Leaf};

pub(crate) use builder::{IndexBuilder, Row};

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
}

/// Sums over the keys of a subtree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Totals {
    /// Keys that exist.
    live: u64,
    /// Keys that a compaction may change: they are deleted, or have older revisions.
    compactable: u64,
    /// The highest main revision.
    newest: Revision,
}

impl Totals {
    fn add(&mut self, other: Totals) {
        self.live += other.live;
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
    /// The range of a request. [`crate::RangeOptions::range_end`] defines `range_end`.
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
    pub(crate) fn put(&mut self, key: &[u8], rev: (Revision, u32), leased: bool) -> Option<KeyInfo> {
        let first = FirstRevision {
            create: rev.0,
            version: 1,
            leased,
            tombstone: false,
        };
        let mut previous = None;
        self.change(key, |leaf, position| match position {
            Ok(position) => {
                previous = leaf.current(position);
                leaf.put(position, rev, leased);
            }
            Err(position) => leaf.insert(position, key, rev, first),
        });
        previous
    }

    /// Deletes a key. Returns its previous state, or `None` if the key did not exist.
    pub(crate) fn delete(&mut self, key: &[u8], rev: (Revision, u32)) -> Option<KeyInfo> {
        let previous = self.get(key, Revision::MAX)?;
        self.change(key, |leaf, position| {
            leaf.delete(position.expect("the key exists"), rev);
        });
        Some(previous)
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

    /// The number of keys of the range in leaves with a revision above `newer_than`, counted up to `keys_max`.
    /// Includes deleted keys. Reads only the sizes of the leaves.
    pub(crate) fn walk_len(&self, range: KeyRange<'_>, newer_than: Revision, keys_max: usize) -> usize {
        if range.end == End::Single {
            return 1.min(keys_max);
        }
        let mut left = keys_max;
        branch::walk(&self.root, self.root.totals(), range, newer_than, &mut left);
        keys_max - left
    }

    /// Finds the revisions up to `at` that a compaction at `at` keeps. Calls `kept` with each of them, and with
    /// whether it is a tombstone. Processes up to `keys_max` keys from `from` on, and returns the key for the next
    /// call.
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

    /// Removes the revisions that a compaction at `at` removes. Processes about `keys_max` keys from `from` on, and
    /// returns the key for the next call. Leaves without anything to compact are skipped and not counted.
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
