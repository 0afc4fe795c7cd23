//! Counts the pages and bytes of each bucket. Reads every page once, without the cache.

use bytes::Bytes;

use crate::allocator::PageSet;
use crate::meta::Meta;
use crate::page::{BucketRoot, Page};
use crate::pager::Pager;
use crate::seal::Link;
use crate::{Error, Wait};

/// The maximum nesting depth of buckets. Real files have only a few levels, but a damaged file could have as many
/// levels as it has pages.
const NESTING_MAX: usize = 100;

/// Statistics for one bucket, excluding the pages of its nested buckets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BucketUsage {
    /// The bucket's name, which is empty for the top-level tree.
    pub name: Bytes,
    /// The index of the parent bucket in the returned list, or `None` for the top-level tree.
    pub parent: Option<usize>,
    /// The number of keys, not counting those that name a nested bucket.
    pub keys: u64,
    /// The number of nested buckets.
    pub buckets: u64,
    /// The number of pages from the root to a leaf.
    pub levels: u64,
    /// The branch pages.
    pub branches: PageUsage,
    /// The pages with keys and values.
    pub leaves: PageUsage,
}

/// Page and byte counts for either the branch pages or the leaf pages of a bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PageUsage {
    /// The number of pages, excluding overflow pages.
    pub pages: u64,
    /// The number of overflow pages.
    pub overflow: u64,
    /// The bytes that hold data.
    pub bytes: u64,
}

impl PageUsage {
    fn add(&mut self, page: &Page, page_size: usize) {
        self.pages += 1;
        self.overflow += (page.byte_len() / page_size) as u64 - 1;
        self.bytes += page.used() as u64;
    }
}

/// Collects statistics for all buckets. Parents come before their children, and siblings are sorted by name.
pub(crate) fn of(pager: &Pager, meta: &Meta) -> Result<Vec<BucketUsage>, Error> {
    let mut reached = PageSet::default();
    let mut found = vec![BucketUsage::default()];
    let mut roots = vec![(BucketRoot::Tree(meta.root), 0)];
    let mut at = 0;
    while at < roots.len() {
        let (root, nesting) = roots[at].clone();
        if nesting > NESTING_MAX {
            return Err(pager.corrupt(meta.root.id, "buckets are nested deeper than 100 levels"));
        }
        let mut inner = Vec::new();
        match root {
            BucketRoot::Inline(page) => {
                found[at].keys = page.len() as u64;
                found[at].levels = 1;
            }
            BucketRoot::Tree(root) => {
                inner = tree(pager, meta, root, &mut reached, &mut found[at])?;
            }
        }
        for (name, root) in inner {
            found.push(BucketUsage {
                name,
                parent: Some(at),
                ..BucketUsage::default()
            });
            roots.push((root, nesting + 1));
        }
        at += 1;
    }
    Ok(found)
}

/// Reads a tree level by level, so that the leaves come in the order of their keys. Returns the nested buckets.
fn tree(
    pager: &Pager,
    meta: &Meta,
    root: Link,
    reached: &mut PageSet,
    usage: &mut BucketUsage,
) -> Result<Vec<(Bytes, BucketRoot)>, Error> {
    let mut inner = Vec::new();
    let mut level = vec![root];
    while !level.is_empty() {
        usage.levels += 1;
        let mut next = Vec::new();
        for link @ Link { id, .. } in level {
            let page = pager.page_from_file(link, meta.high_water, Wait::Block)?;
            if !reached.insert_run((id, (page.byte_len() / pager.page_size) as u64)) {
                return Err(pager.corrupt(id, "reached in two ways"));
            }
            if !page.is_leaf() {
                usage.branches.add(&page, pager.page_size);
                next.extend((0..page.len()).map(|at| page.child(at)));
                continue;
            }
            usage.leaves.add(&page, pager.page_size);
            for at in 0..page.len() {
                if !page.is_bucket(at) {
                    usage.keys += 1;
                    continue;
                }
                usage.buckets += 1;
                let (root, _) = page
                    .bucket(at, meta.high_water)
                    .map_err(|what| pager.corrupt(id, what))?;
                // Copy the name so that it doesn't keep the whole page in memory.
                inner.push((Bytes::copy_from_slice(page.key(at)), root));
            }
        }
        level = next;
    }
    Ok(inner)
}
