//! Adds checksums to a file that another program has written, while the file is in use.
//!
//! Checksums are stored in the pages above, so the leaves are only read. We rewrite just the branches, which are about
//! one page in a hundred. Each step is an ordinary commit, and the seals show where the next one has to continue.

use crate::db::Db;
use crate::node::{Branch, Child, Leaf, Node, Op};
use crate::page::{BucketRoot, Page};
use crate::seal::{Link, Seal};
use crate::tree::{DEPTH_MAX, Edit, Header};
use crate::{Error, Wait};

/// A pass that adds the missing checksums. Call [`Protect::step`] until [`Protect::is_done`] returns `true`.
///
/// The checksums vouch for whatever the pages contain at that time. If there is another copy of the data, compare the
/// two first.
pub struct Protect {
    db: Db,
    read_bytes: u64,
    is_done: bool,
}

impl Protect {
    /// Prepares to protect `db`. Nothing is written until the first step.
    #[must_use]
    pub fn new(db: &Db) -> Protect {
        Protect {
            db: db.clone(),
            read_bytes: 0,
            is_done: db.snapshot().has_checksums(),
        }
    }

    /// Whether further steps would add nothing.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// The size of the pages that have been read so far. It approaches [`Db::size_in_use`].
    #[must_use]
    pub fn read_bytes(&self) -> u64 {
        self.read_bytes
    }

    /// Adds checksums for about `pages_max` pages, while other commits wait. If this fails because the disk is full
    /// ([`Error::is_out_of_space`]), it can be retried.
    pub fn step(&mut self, pages_max: u64) -> Result<(), Error> {
        // This also finds pages that are in use twice, which we must not vouch for.
        self.db.find_free_pages()?;
        let inner = &*self.db.inner;
        let mut writer = inner.writer()?;
        writer.may_vouch = true;
        let snapshot = self.db.snapshot();
        let before = snapshot.pin.state.meta;
        let mut reads_left = pages_max;
        inner.write_state(&mut writer, &snapshot, |space| {
            let mut step = Step {
                edit: Edit::new(&inner.pager, before.high_water, space),
                reads_left: &mut reads_left,
            };
            Ok((step.protect_tree(before.root, 0)?, step.edit.dirty))
        })?;
        self.read_bytes += (pages_max - reads_left) * inner.pager.page_size as u64;
        let has_reached_end = reads_left > 0;
        // A branch without room for its trailer can't record our progress, so every step would read the same pages
        // below it. The limit keeps such a pass from going on forever.
        let has_read_too_much = self.read_bytes > 2 * snapshot.size();
        self.is_done = has_reached_end || has_read_too_much;
        Ok(())
    }
}

struct Step<'a> {
    edit: Edit<'a>,
    /// Only leaves count, so that each step reaches at least one.
    reads_left: &'a mut u64,
}

impl Step<'_> {
    fn skips(&self, link: Link) -> bool {
        link.seal.covers_tree() || *self.reads_left == 0
    }

    /// Protects as much of a tree as the step allows, and returns its new root.
    fn protect_tree(&mut self, root: Link, depth: usize) -> Result<Link, Error> {
        if self.skips(root) {
            return Ok(root);
        }
        let page = self.edit.load(root)?;
        let mut children = Vec::new();
        let key = bytes::Bytes::new();
        self.protect_page(Child { key, link: root }, &page, depth, &mut children)?;
        Ok(self.edit.root_above(children))
    }

    /// Appends what takes the place of `child` to `out`. A branch may have to be split to make room for its trailer.
    fn protect_page(
        &mut self,
        child: Child,
        page: &Page,
        depth: usize,
        out: &mut Vec<Child>,
    ) -> Result<(), Error> {
        let pager = self.edit.pager;
        let id = child.link.id;
        if depth > DEPTH_MAX {
            return Err(pager.corrupt(id, "deeper than a tree can be"));
        }
        if !page.has_links() {
            let pages = (page.byte_len() / pager.page_size) as u64;
            *self.reads_left = self.reads_left.saturating_sub(pages);
            let seal = Seal::Tree(page.sum());
            out.push(Child {
                link: Link { id, seal },
                ..child
            });
            return Ok(());
        }
        self.edit.free(id, page)?;
        if page.is_leaf() {
            return self.protect_buckets(id, page, depth, out);
        }
        let mut branch = Branch::default();
        for at in 0..page.len() {
            let child = Child::of(page, at);
            if self.skips(child.link) {
                branch.children.push(child);
                continue;
            }
            let below = self.edit.load(child.link)?;
            pager.check_child(page, at, &below, self.edit.high_water, Wait::Block)?;
            self.protect_page(child, &below, depth + 1, &mut branch.children)?;
        }
        self.edit.write_node(&Node::Branch(branch), &[], out);
        Ok(())
    }

    /// Protects the buckets in a leaf, and rewrites the leaf with their new roots.
    fn protect_buckets(
        &mut self,
        id: u64,
        page: &Page,
        depth: usize,
        out: &mut Vec<Child>,
    ) -> Result<(), Error> {
        let pager = self.edit.pager;
        let mut headers = Vec::new();
        for at in (0..page.len()).filter(|at| page.is_bucket(*at)) {
            let bucket = page.bucket(at, self.edit.high_water);
            if let (BucketRoot::Tree(root), sequence) = bucket.map_err(|what| pager.corrupt(id, what))? {
                let header = Header::of_tree(self.protect_tree(root, depth + 1)?, sequence);
                headers.push((page.key_shared(at), header));
            }
        }
        let ops = headers
            .iter()
            .map(|(name, header)| Header::op(name, Some(header)));
        let ops: Vec<Op> = ops.collect();
        let leaf = Leaf::merge(page, &ops, 0, ops.len()).map_err(|key| pager.incompatible(&key))?;
        let leaf = leaf.expect("a page with links has a bucket to replace");
        self.edit.write_node(&Node::Leaf(leaf), &ops, out);
        Ok(())
    }
}
