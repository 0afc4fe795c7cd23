//! Finds the pages that are in use as of one commit, so that the rest can be treated as free when the file has no
//! stored freelist.
//!
//! The walk touches every page of the tree, so it goes level by level in file order, combines nearby pages into large
//! reads, and bypasses the cache. For most leaves it only inspects the element headers, to rule out nested buckets.

use bytes::Bytes;

use crate::allocator::PageSet;
use crate::meta::Meta;
use crate::page::{
    BRANCH, BUCKET, BucketRoot, ELEMENT_BYTES, HEADER_BYTES, LEAF, read_u16, read_u32, read_u64,
};
use crate::pager::Pager;
use crate::seal::Link;
use crate::{Error, Wait};

/// Pages that are at most this far apart are fetched with a single read.
const GAP_BYTES_MAX: u64 = 64 << 10;
const WINDOW_BYTES_MAX: u64 = 1 << 20;

/// Returns all pages that are reachable from the root in `meta`. This includes overflow pages, but not the meta pages
/// or the stored freelist. Fails if a page is reached twice, or is neither a branch nor a leaf.
pub(crate) fn reached(pager: &Pager, meta: &Meta) -> Result<PageSet, Error> {
    let mut walk = Walk {
        pager,
        high_water: meta.high_water,
        reached: PageSet::default(),
        next: vec![meta.root],
    };
    while !walk.next.is_empty() {
        let mut level = std::mem::take(&mut walk.next);
        level.sort_unstable_by_key(|link| link.id);
        walk.level(&level)?;
    }
    Ok(walk.reached)
}

struct Walk<'a> {
    pager: &'a Pager,
    high_water: u64,
    reached: PageSet,
    next: Vec<Link>,
}

impl Walk<'_> {
    fn level(&mut self, links: &[Link]) -> Result<(), Error> {
        let page_bytes = self.pager.page_size as u64;
        let mut window = Vec::new();
        let mut from = 0;
        while from < links.len() {
            let mut to = from + 1;
            while to < links.len()
                && (links[to].id - links[to - 1].id) * page_bytes <= GAP_BYTES_MAX
                && (links[to].id - links[from].id + 1) * page_bytes <= WINDOW_BYTES_MAX
            {
                to += 1;
            }
            window.resize(((links[to - 1].id - links[from].id + 1) * page_bytes) as usize, 0);
            let is_read = self.pager.try_read(&mut window, links[from].id * page_bytes);
            for link in &links[from..to] {
                let offset = ((link.id - links[from].id) * page_bytes) as usize;
                let first = &mut window[offset..offset + self.pager.page_size];
                if !is_read {
                    self.pager.read(first, link.id * page_bytes, Wait::Block)?;
                }
                self.page(*link, first)?;
            }
            from = to;
        }
        Ok(())
    }

    /// Marks a page as reached and queues its children. `first` holds the page without its overflow pages.
    fn page(&mut self, link: Link, first: &[u8]) -> Result<(), Error> {
        let id = link.id;
        if read_u64(first, 0) != id {
            return Err(self.pager.corrupt(id, "it names another page number"));
        }
        let pages = self.pager.pages_in_run(id, first, self.high_water)?;
        if !self.reached.insert_run((id, pages)) {
            return Err(self.pager.corrupt(id, "reached in two ways"));
        }
        match read_u16(first, 8) {
            BRANCH => {
                let run = if pages == 1 {
                    Bytes::copy_from_slice(first)
                } else {
                    self.pager.run(id, self.high_water, Wait::Block)?
                };
                let page = self.pager.parse(run, link, self.high_water)?;
                self.next.extend((0..page.len()).map(|at| page.child(at)));
                Ok(())
            }
            LEAF if has_no_bucket(first) => Ok(()),
            LEAF => self.buckets(link),
            _ => Err(self.pager.corrupt(id, "neither branch nor leaf")),
        }
    }

    fn buckets(&mut self, link: Link) -> Result<(), Error> {
        let page = self.pager.page_from_file(link, self.high_water, Wait::Block)?;
        for at in (0..page.len()).filter(|at| page.is_bucket(*at)) {
            let (root, _) = page
                .bucket(at, self.high_water)
                .map_err(|what| self.pager.corrupt(link.id, what))?;
            if let BucketRoot::Tree(root) = root {
                self.next.push(root);
            }
        }
        Ok(())
    }
}

/// Whether a leaf certainly has no nested buckets, which is true for nearly all leaves. Returns `false` if
/// some element headers are in the overflow pages, which `first` does not contain.
fn has_no_bucket(first: &[u8]) -> bool {
    let count = usize::from(read_u16(first, 10));
    HEADER_BYTES + ELEMENT_BYTES * count <= first.len()
        && (0..count).all(|at| read_u32(first, HEADER_BYTES + ELEMENT_BYTES * at) & BUCKET == 0)
}
