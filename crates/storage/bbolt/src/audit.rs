//! Verifies the checksums in a copy of the file, which is read in the order of its pages rather than from the root.
//!
//! Remembering the checksum of each page would take too much memory, since every client can ask for a copy. We only
//! remember where the pages begin, and the total of their checksums, so most damage shows when the last page is read.

use bytes::Bytes;

use crate::allocator::PageSet;
use crate::check::Checker;
use crate::page::{BucketRoot, Page};
use crate::seal::Link;
use crate::tree::DEPTH_MAX;
use crate::{Error, Snapshot};

/// What we expect of the pages that haven't been read yet.
#[derive(Clone, Default)]
pub(crate) struct Audit {
    /// The pages that have a checksum, without their overflow pages.
    starts: PageSet,
    /// The wrapping sum of their checksums. Each page that is read subtracts its own, so an intact copy ends at zero.
    total: u64,
}

impl Audit {
    /// Collects the checksums, which takes a read of all branches.
    pub(crate) fn new(snapshot: &Snapshot) -> Result<Audit, Error> {
        let pager = &snapshot.pin.inner.pager;
        let meta = &snapshot.pin.state.meta;
        let mut audit = Audit::default();
        // Each link comes with its distance from the leaves. That is unknown in the top-level tree, whose leaves we
        // have to read because they lead to the buckets.
        let mut links = vec![(meta.root, None)];
        while let Some((link, height)) = links.pop() {
            let Some(sum) = link.seal.sum() else { continue };
            if !audit.starts.insert(link.id) {
                return Err(pager.corrupt(link.id, "reached in two ways"));
            }
            audit.total = audit.total.wrapping_add(sum.into());
            if height == Some(0) {
                continue;
            }
            let page = pager.peek(link, meta.high_water)?;
            for at in 0..page.len() {
                if !page.is_leaf() {
                    links.push((page.child(at), height.map(|height| height - 1)));
                } else if page.is_bucket(at)
                    && let Ok((BucketRoot::Tree(root), _)) = page.bucket(at, meta.high_water)
                {
                    links.push((root, Some(height_of(snapshot, root)?)));
                }
            }
        }
        Ok(audit)
    }

    pub(crate) fn expects(&self, id: u64) -> bool {
        self.starts.contains(id)
    }

    /// Accounts for a page that is expected. `run` includes its overflow pages.
    pub(crate) fn add(&mut self, snapshot: &Snapshot, id: u64, run: Bytes) -> Result<(), Error> {
        let page = Page::parse(run, id, snapshot.pin.state.meta.high_water);
        let page = page.map_err(|what| snapshot.pin.inner.pager.corrupt(id, what))?;
        self.total = self.total.wrapping_sub(page.sum().into());
        Ok(())
    }

    /// Fails unless all the expected pages have been added with the right content.
    pub(crate) fn finish(&self, snapshot: &Snapshot) -> Result<(), Error> {
        if self.total == 0 {
            return Ok(());
        }
        let pager = &snapshot.pin.inner.pager;
        let meta = snapshot.pin.state.meta;
        // Walk the tree to find out which page it was. The pager remembers that.
        Checker::new(pager, meta, &mut |_| ()).run_on_tree();
        let unknown = || pager.corrupt(meta.root.id, "a page below it was read with a wrong checksum");
        Err(pager.damage().unwrap_or_else(unknown))
    }
}

fn height_of(snapshot: &Snapshot, mut link: Link) -> Result<usize, Error> {
    let pager = &snapshot.pin.inner.pager;
    let meta = &snapshot.pin.state.meta;
    for height in 0..=DEPTH_MAX {
        let page = pager.peek(link, meta.high_water)?;
        if page.is_leaf() {
            return Ok(height);
        }
        link = page.child(0);
    }
    Err(snapshot.too_deep(link.id))
}
