//! Reads from one immutable state of the file.
//!
//! A snapshot pins its state, so commits can continue without overwriting the pages that it reads. Lookups take a
//! [`Wait`] argument, which lets a latency-sensitive thread try a read from memory and hand it to another thread if it
//! needs the disk.

use std::sync::Arc;

use bytes::Bytes;

use crate::cursor::Cursor;
use crate::db::Pin;
use crate::open::read_freelist;
use crate::page::{BucketRoot, Page};
use crate::seal::Link;
use crate::stream::Stream;
use crate::tree::DEPTH_MAX;
use crate::usage::{self, BucketUsage};
use crate::{Error, reachable};

/// The behaviour of a read when a page is not in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Returns [`Error::WouldBlock`] unless all pages are in the cache or in the page cache of the kernel.
    Refuse,
    /// Waits for the device.
    Block,
}

/// The state of the file after one commit. It never changes. Its pages are not reused until the last clone is
/// dropped.
#[derive(Clone)]
pub struct Snapshot {
    pub(crate) pin: Arc<Pin>,
}

/// Where a value is in the file, and how to recognize it there. See [`Snapshot::read_located`].
#[derive(Clone, Copy, Debug)]
pub struct Location {
    offset: u64,
    sum: u32,
}

impl Location {
    /// The location of a value for which [`Snapshot::get_many`] has reported this offset.
    #[must_use]
    pub fn new(value: &[u8], offset: u64) -> Location {
        let sum = crc32c::crc32c(value);
        Location { offset, sum }
    }
}

impl Snapshot {
    /// Returns the value of a key, or `None` if the key or the bucket does not exist. The bytes are a slice
    /// of a cached page.
    pub fn get(&self, bucket: &[u8], key: &[u8], wait: Wait) -> Result<Option<Bytes>, Error> {
        let Some((root, _)) = self.bucket(bucket, wait)? else {
            return Ok(None);
        };
        let leaf = self.leaf_for(self.root_page(&root, wait)?, key, wait)?;
        Ok(leaf
            .search(0, key)
            .ok()
            .filter(|at| !leaf.is_bucket(*at))
            .map(|at| leaf.value_shared(at)))
    }

    /// Reads a value of this snapshot again, and verifies that it is the same. That is much cheaper than reading all
    /// pages of its leaf. `value` must have the value's length. May wait for the disk.
    pub fn read_located(&self, value: &mut [u8], at: Location) -> Result<(), Error> {
        let pager = &self.pin.inner.pager;
        pager.read(value, at.offset, Wait::Block)?;
        match crc32c::crc32c(value) == at.sum {
            true => Ok(()),
            false => Err(pager.corrupt(
                at.offset / pager.page_size as u64,
                "a value has changed between two reads",
            )),
        }
    }

    /// Looks up many keys in one pass, which is fastest if they are in ascending order.
    ///
    /// Calls `found` for each key that exists, in the order of `keys`, passing the key's index in `keys`, its value, and
    /// the value's offset in the file (`None` in an inline bucket). The lookup stops if `found` returns `false`. If an
    /// error occurs, `found` may already have been called for earlier keys.
    pub fn get_many<K: AsRef<[u8]>>(
        &self,
        bucket: &[u8],
        keys: &[K],
        wait: Wait,
        mut found: impl FnMut(usize, Bytes, Option<u64>) -> bool,
    ) -> Result<(), Error> {
        let Some((root, _)) = self.bucket(bucket, wait)? else {
            return Ok(());
        };
        let mut path = Path {
            snapshot: self,
            wait,
            branches: Vec::new(),
            leaf: self.root_page(&root, wait)?,
            at: 0,
        };
        if !path.leaf.is_leaf() {
            let Some(first) = keys.first() else { return Ok(()) };
            let root = path.leaf.clone();
            path.descend(root, None, first.as_ref())?;
        }
        let mut before: &[u8] = &[];
        for (index, key) in keys.iter().enumerate() {
            let key = key.as_ref();
            if key < before {
                path.rewind(key)?;
            }
            before = key;
            path.advance(key)?;
            match path.leaf.search(path.at, key) {
                Ok(at) => {
                    path.at = at;
                    let offset = matches!(root, BucketRoot::Tree(_))
                        .then(|| path.leaf.value_offset(at, self.pin.inner.pager.page_size));
                    if !path.leaf.is_bucket(at) && !found(index, path.leaf.value_shared(at), offset) {
                        break;
                    }
                }
                Err(at) => path.at = at,
            }
        }
        Ok(())
    }

    /// Creates a cursor over a bucket, not yet positioned on any key. If the bucket does not exist, the cursor finds no
    /// keys.
    pub fn cursor(&self, bucket: &[u8], wait: Wait) -> Result<Cursor, Error> {
        let root = self.bucket(bucket, wait)?.map(|(root, _)| root);
        Ok(Cursor::new(self.clone(), root, wait))
    }

    /// The names of all top-level buckets, in ascending order.
    pub fn buckets(&self, wait: Wait) -> Result<Vec<Bytes>, Error> {
        let mut cursor = self.top(wait);
        let mut names = Vec::new();
        let mut row = cursor.first()?;
        while let Some((name, _)) = row {
            if cursor.is_at_bucket() {
                names.push(name);
            }
            row = cursor.next()?;
        }
        Ok(names)
    }

    /// The number of the commit that created this state.
    #[must_use]
    pub fn txid(&self) -> u64 {
        self.pin.state.meta.txid
    }

    /// Whether every page has a checksum, because it has always had one or because [`crate::Protect`] has added it.
    #[must_use]
    pub fn has_checksums(&self) -> bool {
        self.pin.state.meta.root.seal.covers_tree()
    }

    /// Whether the file has its checksums, and its content is [confirmed](crate::Db::confirm).
    #[must_use]
    pub fn is_protected(&self) -> bool {
        self.has_checksums() && self.pin.state.meta.is_confirmed
    }

    /// See [`Db::damage`](crate::Db::damage).
    #[must_use]
    pub fn damage(&self) -> Option<Error> {
        self.pin.inner.pager.damage()
    }

    /// The size of the file up to the high-water mark.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.pin.inner.size(&self.pin.state)
    }

    /// `size` without the pages that were free when this state was created.
    #[must_use]
    pub fn size_in_use(&self) -> u64 {
        self.pin.inner.size_in_use(&self.pin.state)
    }

    /// The value that [`Db::size_occupied`](crate::Db::size_occupied) had when this snapshot's state was committed.
    #[must_use]
    pub fn size_occupied(&self) -> Option<u64> {
        self.pin.inner.size_occupied(&self.pin.state)
    }

    /// See [`Db::size_of_data`](crate::Db::size_of_data).
    #[must_use]
    pub fn size_of_data(&self) -> Option<u64> {
        self.pin.inner.size_of_data(&self.pin.state)
    }

    /// Streams the file as `Tx.WriteTo` of bbolt does. The stream has exactly [`Snapshot::size`] bytes.
    #[must_use]
    pub fn stream(&self) -> Stream {
        Stream::new(self.clone())
    }

    /// Lists the free pages of this state in ascending order. They come from the stored freelist if there is one, and
    /// otherwise from a walk of the whole tree.
    pub fn free_pages(&self) -> Result<Vec<u64>, Error> {
        let pager = &self.pin.inner.pager;
        let meta = &self.pin.state.meta;
        if let Some(id) = meta.freelist {
            let (mut free, _) = read_freelist(pager, id, meta.high_water)?;
            free.sort_unstable();
            return Ok(free);
        }
        let reached = reachable::reached(pager, meta)?;
        Ok((2..meta.high_water).filter(|id| !reached.contains(*id)).collect())
    }

    /// The number and size of the pages of each bucket.
    pub fn usage(&self) -> Result<Vec<BucketUsage>, Error> {
        usage::of(&self.pin.inner.pager, &self.pin.state.meta)
    }

    /// A cursor over the top-level buckets.
    fn top(&self, wait: Wait) -> Cursor {
        Cursor::new(
            self.clone(),
            Some(BucketRoot::Tree(self.pin.state.meta.root)),
            wait,
        )
    }

    /// The root and the sequence number of a top-level bucket.
    pub(crate) fn bucket(&self, name: &[u8], wait: Wait) -> Result<Option<(BucketRoot, u64)>, Error> {
        let meta = &self.pin.state.meta;
        let root = match self.pin.state.root.get() {
            Some(root) => root.clone(),
            None => {
                let root = self.page(meta.root, wait)?;
                self.pin.state.root.get_or_init(|| root).clone()
            }
        };
        let leaf = self.leaf_for(root, name, wait)?;
        match leaf.search(0, name) {
            Ok(at) if leaf.is_bucket(at) => leaf
                .bucket(at, meta.high_water)
                .map(Some)
                .map_err(|what| self.pin.inner.pager.corrupt(meta.root.id, what)),
            Ok(_) => Err(self.pin.inner.pager.incompatible(name)),
            Err(_) => Ok(None),
        }
    }

    pub(crate) fn root_page(&self, root: &BucketRoot, wait: Wait) -> Result<Page, Error> {
        match root {
            BucketRoot::Inline(page) => Ok(page.clone()),
            BucketRoot::Tree(root) => self.page(*root, wait),
        }
    }

    pub(crate) fn page(&self, link: Link, wait: Wait) -> Result<Page, Error> {
        self.pin
            .inner
            .pager
            .page(link, self.pin.state.meta.high_water, wait)
    }

    /// Reads a child of a branch.
    pub(crate) fn child(&self, branch: &Page, at: usize, wait: Wait) -> Result<Page, Error> {
        let pager = &self.pin.inner.pager;
        pager.child(branch, at, self.pin.state.meta.high_water, wait)
    }

    pub(crate) fn too_deep(&self, id: u64) -> Error {
        self.pin.inner.pager.corrupt(id, "deeper than a tree can be")
    }

    /// The leaf below `page` that can contain the key.
    fn leaf_for(&self, mut page: Page, key: &[u8], wait: Wait) -> Result<Page, Error> {
        let mut depth = 0;
        while !page.is_leaf() {
            let at = page.child_for(key);
            depth += 1;
            if depth > DEPTH_MAX {
                return Err(self.too_deep(page.child(at).id));
            }
            page = self.child(&page, at, wait)?;
        }
        Ok(page)
    }
}

/// The current position in the tree during `get_many`, which saves starting from the root for every key.
struct Path<'a> {
    snapshot: &'a Snapshot,
    wait: Wait,
    /// The path from the root: each branch with the index of the child that was taken.
    branches: Vec<(Page, usize)>,
    leaf: Page,
    /// The index in `leaf` from which the search for the next key starts.
    at: usize,
}

impl Path<'_> {
    /// Moves to the leaf where `key` belongs. `key` must not sort before the previous key.
    fn advance(&mut self, key: &[u8]) -> Result<(), Error> {
        // Most keys are in the same leaf as the previous key, so climb towards the root only as far as necessary. We
        // can stop at the first branch whose next child starts after `key`, because `key` then belongs to the child
        // that we are already in.
        let mut keep = self.branches.len();
        while let Some((page, at)) = keep.checked_sub(1).map(|level| &self.branches[level]) {
            if at + 1 < page.len() && *key < *page.key(at + 1) {
                break;
            }
            keep -= 1;
        }
        if keep == self.branches.len() {
            return Ok(());
        }
        let (page, at) = self.branches[keep].clone();
        self.branches.truncate(keep);
        self.descend(page, Some(at), key)
    }

    /// Restarts the search at the root, for a key that sorts before the previous key.
    fn rewind(&mut self, key: &[u8]) -> Result<(), Error> {
        self.at = 0;
        if self.branches.is_empty() {
            return Ok(());
        }
        let root = self.branches.swap_remove(0).0;
        self.branches.clear();
        self.descend(root, None, key)
    }

    fn descend(&mut self, mut page: Page, mut from: Option<usize>, key: &[u8]) -> Result<(), Error> {
        while !page.is_leaf() {
            let at = match page.search(from.take().unwrap_or(0), key) {
                Ok(at) => at,
                Err(at) => at.saturating_sub(1),
            };
            if self.branches.len() >= DEPTH_MAX {
                return Err(self.snapshot.too_deep(page.child(at).id));
            }
            let child = self.snapshot.child(&page, at, self.wait)?;
            self.branches.push((page, at));
            page = child;
        }
        self.leaf = page;
        self.at = 0;
        Ok(())
    }
}
