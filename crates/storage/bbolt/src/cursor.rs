//! Iterates over the keys of a bucket in a snapshot.
//!
//! Leaves have no links to their neighbours, so a cursor keeps its path from the root and climbs back up to reach the
//! next leaf. During a long forward scan it reads ahead and bypasses the cache, which saves system calls and keeps the
//! scan from evicting other readers' pages.

use bytes::Bytes;

use crate::Error;
use crate::page::{BucketRoot, Page};
use crate::snapshot::{Snapshot, Wait};
use crate::tree::DEPTH_MAX;

/// An iterator over the keys of a bucket, in both directions.
///
/// The returned keys and values are slices that keep their page in memory. During a long scan, a slice can keep a whole
/// read-ahead buffer of up to 64 KiB alive, so copy any data that you want to hold on to.
///
/// A call that fails leaves the cursor where it was. So does calling `next` at the last key, which means that a
/// following `prev` returns the second-to-last key.
pub struct Cursor {
    snapshot: Snapshot,
    /// `None` if the bucket does not exist.
    root: Option<BucketRoot>,
    wait: Wait,
    /// The path from the root to a leaf. Empty before the first call that positions the cursor.
    frames: Vec<Frame>,
    ahead: Ahead,
}

/// The cursor's read-ahead state. A long scan fetches many leaves with one system call, and keeps them here so that
/// they don't fill the shared cache.
#[derive(Default)]
struct Ahead {
    /// The number of leaves that the cursor has moved through since it last jumped or moved backwards.
    run: u32,
    /// Page numbers and pages in reverse order, so that `pop` returns the next leaf.
    pages: Vec<(u64, Page)>,
}

/// Reading ahead starts after this many leaves.
const AHEAD_AFTER_LEAVES: u32 = 2;
/// Limits on the size of a single read-ahead.
const AHEAD_PAGES_MAX: u64 = 64;
const AHEAD_BYTES_MAX: u64 = 64 << 10;

#[derive(Clone)]
struct Frame {
    page: Page,
    at: usize,
}

/// Which key of a subtree to go to.
#[derive(Clone, Copy)]
enum Toward<'a> {
    First,
    Last,
    Key(&'a [u8]),
}

impl Cursor {
    pub(crate) fn new(snapshot: Snapshot, root: Option<BucketRoot>, wait: Wait) -> Cursor {
        Cursor {
            snapshot,
            root,
            wait,
            frames: Vec::new(),
            ahead: Ahead::default(),
        }
    }

    /// Moves to the first key that is greater than or equal to `key`.
    pub fn seek(&mut self, key: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        self.go(Toward::Key(key), true)
    }

    /// Moves to the first key.
    pub fn first(&mut self) -> Result<Option<(Bytes, Bytes)>, Error> {
        self.go(Toward::First, true)
    }

    /// Moves to the last key.
    pub fn last(&mut self) -> Result<Option<(Bytes, Bytes)>, Error> {
        self.go(Toward::Last, false)
    }

    /// Moves to the next key. Returns `None` after the last key, and if the cursor has no position.
    #[expect(clippy::should_implement_trait, reason = "it can fail, and prev is its twin")]
    pub fn next(&mut self) -> Result<Option<(Bytes, Bytes)>, Error> {
        self.step(true)
    }

    /// Moves to the previous key. Returns `None` before the first key, and if the cursor has no position.
    pub fn prev(&mut self) -> Result<Option<(Bytes, Bytes)>, Error> {
        self.step(false)
    }

    /// Sets whether further reads may wait for the device.
    pub fn set_wait(&mut self, wait: Wait) {
        self.wait = wait;
    }

    /// Whether the cursor is at a nested bucket. If so, the value at this position is the stored bucket header. etcd
    /// doesn't use nested buckets.
    #[must_use]
    pub fn is_at_bucket(&self) -> bool {
        self.frames
            .last()
            .is_some_and(|frame| frame.at < frame.page.len() && frame.page.is_bucket(frame.at))
    }

    fn go(&mut self, toward: Toward, forward: bool) -> Result<Option<(Bytes, Bytes)>, Error> {
        let Some(root) = &self.root else { return Ok(None) };
        let root = self.snapshot.root_page(root, self.wait)?;
        self.ahead = Ahead::default();
        let frames = self.descend(Vec::new(), root, toward)?;
        let before = std::mem::replace(&mut self.frames, frames);
        if self.has_key() {
            return Ok(self.row());
        }
        // The leaf has no suitable key, because it is empty or all its keys are below the key that we seek. Continue in
        // the neighbouring leaf.
        match self.step(forward) {
            Ok(row) => Ok(row),
            Err(error) => {
                self.frames = before;
                Err(error)
            }
        }
    }

    fn step(&mut self, forward: bool) -> Result<Option<(Bytes, Bytes)>, Error> {
        if let Some(leaf) = self.frames.last_mut() {
            let next = if forward {
                leaf.at + 1
            } else {
                leaf.at.wrapping_sub(1)
            };
            if next < leaf.page.len() {
                leaf.at = next;
                return Ok(self.row());
            }
        }
        // Skips empty leaves, as bbolt does.
        let mut frames = self.frames.clone();
        while let Some(found) = self.next_leaf(&frames, forward)? {
            frames = found;
            if frames.last().is_some_and(|leaf| leaf.page.len() > 0) {
                self.frames = frames;
                return Ok(self.row());
            }
        }
        Ok(None)
    }

    /// The path to the leaf after (or before) the one at the end of `frames`.
    fn next_leaf(&mut self, frames: &[Frame], forward: bool) -> Result<Option<Vec<Frame>>, Error> {
        let Some((_, branches)) = frames.split_last() else {
            return Ok(None);
        };
        for (level, frame) in branches.iter().enumerate().rev() {
            let at = if forward {
                frame.at + 1
            } else {
                frame.at.wrapping_sub(1)
            };
            if at < frame.page.len() {
                let mut path = branches[..level].to_vec();
                let page = frame.page.clone();
                let next = if !forward {
                    self.ahead = Ahead::default();
                    self.snapshot.child(&page, at, self.wait)?
                } else if level + 1 == branches.len() {
                    self.leaf_ahead(&page, at)?
                } else {
                    self.snapshot.child(&page, at, self.wait)?
                };
                path.push(Frame { page, at });
                let toward = if forward { Toward::First } else { Toward::Last };
                return self.descend(path, next, toward).map(Some);
            }
        }
        Ok(None)
    }

    /// Returns the leaf that is child `at` of `branch` during a forward scan, reading ahead where that helps.
    fn leaf_ahead(&mut self, branch: &Page, at: usize) -> Result<Page, Error> {
        let link = branch.child(at);
        let id = link.id;
        self.ahead.run += 1;
        if let Some((next, page)) = self.ahead.pages.pop()
            && next == id
        {
            let high_water = self.snapshot.pin.state.meta.high_water;
            let pager = &self.snapshot.pin.inner.pager;
            pager.check_child(branch, at, &page, high_water, self.wait)?;
            return Ok(page);
        }
        self.ahead.pages.clear();
        let pager = &self.snapshot.pin.inner.pager;
        let page_bytes = pager.page_size as u64;
        if self.wait == Wait::Refuse || self.ahead.run <= AHEAD_AFTER_LEAVES || pager.cache.contains(id) {
            return self.snapshot.child(branch, at, self.wait);
        }
        // Read ahead for as long as the children's page numbers are ascending and close together, as they usually are
        // when keys were appended.
        let pages_max = AHEAD_PAGES_MAX.min(AHEAD_BYTES_MAX / page_bytes).max(1);
        let mut links = vec![link];
        for next in (at + 1..branch.len()).map(|at| branch.child(at)) {
            if next.id <= links[links.len() - 1].id || next.id - id >= pages_max {
                break;
            }
            links.push(next);
        }
        let high_water = self.snapshot.pin.state.meta.high_water;
        if links.len() > 1 {
            self.ahead.pages = pager.pages_from_file(&links, high_water);
        }
        let page = match self.ahead.pages.pop() {
            Some((_, page)) => page,
            None => pager.page_from_file(link, high_water, self.wait)?,
        };
        pager.check_child(branch, at, &page, high_water, self.wait)?;
        Ok(page)
    }

    fn descend(&self, mut frames: Vec<Frame>, mut page: Page, toward: Toward) -> Result<Vec<Frame>, Error> {
        loop {
            let last = page.len().saturating_sub(1);
            let at = match toward {
                Toward::First => 0,
                Toward::Last => last,
                Toward::Key(key) if page.is_leaf() => page.search(0, key).unwrap_or_else(|at| at),
                Toward::Key(key) => page.child_for(key),
            };
            if page.is_leaf() {
                frames.push(Frame { page, at });
                return Ok(frames);
            }
            if frames.len() >= DEPTH_MAX {
                return Err(self.snapshot.too_deep(page.child(at).id));
            }
            let child = self.snapshot.child(&page, at, self.wait)?;
            frames.push(Frame { page, at });
            page = child;
        }
    }

    fn has_key(&self) -> bool {
        self.frames.last().is_some_and(|leaf| leaf.at < leaf.page.len())
    }

    fn row(&self) -> Option<(Bytes, Bytes)> {
        let leaf = self.frames.last()?;
        Some((leaf.page.key_shared(leaf.at), leaf.page.value_shared(leaf.at)))
    }
}
