//! Scrubbing: reading every page from the device, to find damage before anybody needs the page.
//!
//! Each step uses the newest state and resumes at a key, so a slow pass doesn't keep old pages from being reused.

use bytes::Bytes;

use crate::page::BucketRoot;
use crate::seal::Link;
use crate::tree::DEPTH_MAX;
use crate::{Error, Snapshot, Wait};

/// The position of a pass over the file. The default is its beginning.
#[derive(Clone, Debug, Default)]
pub struct Scrub {
    bucket: Bytes,
    key: Bytes,
}

impl Scrub {
    /// Verifies about `pages_max` pages, bypassing our cache and the kernel's. Returns whether the pass has reached
    /// the end of the file. A page that the device can't read is reported as [`Error::Corrupt`].
    pub fn step(&mut self, snapshot: &Snapshot, pages_max: u64) -> Result<bool, Error> {
        let mut reads_left = pages_max.max(1);
        for bucket in snapshot.buckets(Wait::Block)? {
            if bucket >= self.bucket
                && let Some((BucketRoot::Tree(root), _)) = snapshot.bucket(&bucket, Wait::Block)?
            {
                let from = if bucket == self.bucket { &self.key[..] } else { &[] };
                if let Some(key) = visit(snapshot, root, from, &mut reads_left, 0)? {
                    *self = Scrub { bucket, key };
                    return Ok(false);
                }
            }
        }
        // Finish with the top-level tree, which lists the buckets.
        let top = snapshot.pin.state.meta.root;
        let mut unlimited = u64::MAX;
        visit(snapshot, top, &[], &mut unlimited, 0).map(|_| true)
    }
}

/// Reads a subtree from the key `from` on. Returns the key at which `reads_left` ran out.
fn visit(
    snapshot: &Snapshot,
    link: Link,
    from: &[u8],
    reads_left: &mut u64,
    depth: usize,
) -> Result<Option<Bytes>, Error> {
    if depth > DEPTH_MAX {
        return Err(snapshot.too_deep(link.id));
    }
    let pager = &snapshot.pin.inner.pager;
    let page = pager.page_from_device(link, snapshot.pin.state.meta.high_water)?;
    if page.is_leaf() {
        *reads_left = reads_left.saturating_sub((page.byte_len() / pager.page_size) as u64);
        return Ok(None);
    }
    for at in page.child_for(from)..page.len() {
        if *reads_left == 0 {
            return Ok(Some(page.key_shared(at)));
        }
        if let Some(key) = visit(snapshot, page.child(at), from, reads_left, depth + 1)? {
            return Ok(Some(key));
        }
    }
    Ok(None)
}
