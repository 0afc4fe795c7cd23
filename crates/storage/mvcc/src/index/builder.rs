//! Bulk-loads the key index from the rows of the data file at startup.
//!
//! Rows arrive in revision order, so inserting them one by one would jump all over the tree. Instead, the builder
//! buffers a run of rows and sorts it by key. The first run is built into a tree from the bottom up. A run is limited
//! in size to bound memory use, and any further runs are inserted into that tree in key order.

use std::sync::Arc;

use types::Revision;

use super::branch::{Branch, Node, separator};
use super::leaf::{FirstRevision, LEAF_KEYS_MAX, Leaf};
use super::{KeyIndex, Newest};

/// The maximum number of rows that we buffer and sort at a time. Each row takes about 70 bytes, including its key.
const RUN_ROWS_MAX: usize = 1 << 20;
/// How many keys we put in each new leaf, and how many children in each new branch. Both leave some room, so that the
/// first inserts don't immediately split the nodes.
const LEAF_FILL: usize = LEAF_KEYS_MAX * 7 / 8;
const BRANCH_FILL: usize = 20;

/// The fields of a row in the bucket `key` that the index needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Row {
    pub main: Revision,
    pub sub: u32,
    pub create: Revision,
    pub version: i64,
    pub newest: Newest,
    pub tombstone: bool,
}

/// Builds a [`KeyIndex`].
#[derive(Default)]
pub(crate) struct IndexBuilder {
    keys: Vec<u8>,
    /// For each buffered row: the offset of its key in `keys`, the length of the key, and the row's other fields.
    rows: Vec<(u64, u32, Row)>,
    index: KeyIndex,
}

impl IndexBuilder {
    /// A builder that adds newer rows to an existing index.
    pub(crate) fn on(index: KeyIndex) -> IndexBuilder {
        IndexBuilder {
            index,
            ..IndexBuilder::default()
        }
    }

    /// Adds a row. The rows must come in the order of their revisions.
    pub(crate) fn push(&mut self, key: &[u8], row: Row) {
        if self.rows.len() == RUN_ROWS_MAX {
            self.flush();
        }
        self.rows.push((self.keys.len() as u64, key.len() as u32, row));
        self.keys.extend_from_slice(key);
    }

    pub(crate) fn finish(mut self) -> KeyIndex {
        self.flush();
        self.index
    }

    fn flush(&mut self) {
        let rows = std::mem::take(&mut self.rows);
        let keys = std::mem::take(&mut self.keys);
        let key_of = |row: &(u64, u32, Row)| &keys[row.0 as usize..row.0 as usize + row.1 as usize];
        // Find the prefix that all keys share. To speed up the sort, we compare the 16 bytes after that prefix as a
        // single integer, and only compare whole keys in the rare case of a tie.
        let shared = rows.split_first().map_or(0, |(first, rest)| {
            let first = key_of(first);
            rest.iter().fold(first.len(), |len, row| {
                first[..len]
                    .iter()
                    .zip(key_of(row))
                    .take_while(|(a, b)| a == b)
                    .count()
            })
        });
        let mut order: Vec<(u128, u32)> = (0u32..)
            .zip(&rows)
            .map(|(position, row)| {
                let tail = &key_of(row)[shared..];
                let mut head = [0; 16];
                let len = tail.len().min(16);
                head[..len].copy_from_slice(&tail[..len]);
                (u128::from_be_bytes(head), position)
            })
            .collect();
        order.sort_unstable_by(|a, b| {
            let complete_keys = || key_of(&rows[a.1 as usize]).cmp(key_of(&rows[b.1 as usize]));
            a.0.cmp(&b.0).then_with(complete_keys).then_with(|| a.1.cmp(&b.1))
        });
        let sorted = order.iter().map(|&(_, position)| {
            let row = &rows[position as usize];
            (key_of(row), row.2)
        });
        if self.index.root.totals() == super::Totals::default() {
            let mut builder = SortedBuilder::default();
            sorted.for_each(|(key, row)| builder.push(key, row));
            self.index = builder.finish();
        } else {
            for (key, row) in sorted {
                self.index
                    .change(key, |leaf, position| restore(leaf, position, key, row));
            }
        }
    }
}

/// Adds a row to a leaf by etcd's rules (server/storage/mvcc/kvstore.go restoreIntoIndex).
fn restore(leaf: &mut Leaf, position: Result<usize, usize>, key: &[u8], row: Row) {
    let rev = (row.main, row.sub);
    match position {
        Err(position) => {
            // If a key's first row is a tombstone, its earlier revisions were compacted and its create revision is
            // unknown.
            let (create, version) = if row.tombstone {
                (Revision::ZERO, 1)
            } else {
                (row.create, row.version)
            };
            let first = FirstRevision {
                create,
                version,
                newest: row.newest,
                tombstone: row.tombstone,
            };
            leaf.insert(position, key, rev, first);
        }
        Ok(position) if !row.tombstone => leaf.put(position, rev, row.newest),
        // Ignore a tombstone for a key that is already deleted.
        Ok(position) if leaf.current(position).is_some() => leaf.delete(position, rev),
        Ok(_) => {}
    }
}

/// Builds a [`KeyIndex`] from the bottom up, from rows that are ordered by key and then by revision.
#[derive(Default)]
pub(crate) struct SortedBuilder {
    /// The finished leaves, each with its separator.
    level: Vec<(Vec<u8>, Arc<Node>)>,
    leaf: Leaf,
    /// The separator of `leaf`.
    before: Vec<u8>,
}

impl SortedBuilder {
    pub(crate) fn push(&mut self, key: &[u8], row: Row) {
        let leaf = &self.leaf;
        let last = leaf.len().checked_sub(1).filter(|&last| leaf.is_at(last, key));
        if last.is_none() && (leaf.len() >= LEAF_FILL || leaf.is_overfull()) {
            let next = separator(&leaf.key(leaf.len() - 1), key).to_vec();
            self.end_leaf(next);
        }
        let position = last.ok_or(self.leaf.len());
        restore(&mut self.leaf, position, key, row);
    }

    fn end_leaf(&mut self, next: Vec<u8>) {
        let mut leaf = std::mem::replace(&mut self.leaf, Leaf::with_capacity(LEAF_FILL));
        leaf.shrink();
        let before = std::mem::replace(&mut self.before, next);
        self.level.push((before, Arc::new(Node::Leaf(leaf))));
    }

    pub(crate) fn finish(mut self) -> KeyIndex {
        self.end_leaf(Vec::new());
        let mut level = self.level;
        while level.len() > 1 {
            level = level_above(level);
        }
        let root = level.pop().map_or_else(Arc::default, |(_, root)| root);
        KeyIndex { root }
    }
}

fn level_above(level: Vec<(Vec<u8>, Arc<Node>)>) -> Vec<(Vec<u8>, Arc<Node>)> {
    let mut above = Vec::with_capacity(level.len() / BRANCH_FILL + 1);
    let mut before = Vec::new();
    let mut branch = Branch::new();
    let mut len = 0;
    for (separator, node) in level {
        if len >= BRANCH_FILL || branch.is_full() {
            above.push((
                before,
                Arc::new(Node::Branch(std::mem::replace(&mut branch, Branch::new()))),
            ));
            before = separator.clone();
            len = 0;
        }
        branch.push(&separator, node);
        len += 1;
    }
    above.push((before, Arc::new(Node::Branch(branch))));
    above
}
