//! Applies a commit's writes to a B+ tree by copy-on-write.
//!
//! The sorted writes are divided among the children of each branch, so only the paths to affected leaves are visited.
//! On the way back up, underfull nodes are merged, oversized nodes are split, and every changed node gets a new page.
//! Nothing is written to the file here: the new pages are collected in `dirty` for `db` to write.

use bytes::Bytes;

use crate::allocator::Space;
use crate::node::{Branch, Child, Leaf, Node, Op};
use crate::page::{BUCKET, BUCKET_BYTES, BucketRoot, Page};
use crate::pager::{Dirty, Pager};
use crate::seal::{Link, Seal};
use crate::{Error, Wait};

/// The maximum depth of a valid tree. Even with only two children per branch, a deeper tree would need 2^64 pages.
pub(crate) const DEPTH_MAX: usize = 64;

/// The changes of one commit: allocated pages, freed pages and the content of new pages.
pub(crate) struct Edit<'a> {
    pub(crate) pager: &'a Pager,
    /// The file's high-water mark (the first page ID that has never been allocated) before this commit.
    pub(crate) high_water: u64,
    pub(crate) space: &'a mut Space,
    pub(crate) dirty: Vec<Dirty>,
}

/// A child of a branch during a commit: either an existing page that stays as it is, or a changed node that still needs
/// a page.
enum Piece {
    Kept(Child),
    New(Node),
}

impl Piece {
    fn is_packed(&self) -> bool {
        matches!(self, Piece::New(node) if node.is_packed())
    }
}

/// A bucket's entry in its parent.
pub(crate) struct Header {
    value: Bytes,
    seal: Seal,
}

impl Header {
    /// The header of a bucket that has its own tree, as opposed to an inline bucket.
    pub(crate) fn of_tree(root: Link, sequence: u64) -> Header {
        let mut value = vec![0; BUCKET_BYTES];
        value[..8].copy_from_slice(&root.id.to_le_bytes());
        value[8..].copy_from_slice(&sequence.to_le_bytes());
        Header {
            value: Bytes::from(value),
            seal: root.seal,
        }
    }

    /// The write that stores a bucket's header, or removes the bucket.
    pub(crate) fn op<'a>(name: &'a Bytes, header: Option<&'a Header>) -> Op<'a> {
        Op {
            key: name,
            value: header.map(|header| &header.value),
            flags: BUCKET,
            seal: header.map_or(Seal::None, |header| header.seal),
            rewrite: false,
        }
    }
}

impl<'a> Edit<'a> {
    pub(crate) fn new(pager: &'a Pager, high_water: u64, space: &'a mut Space) -> Edit<'a> {
        Edit {
            pager,
            high_water,
            space,
            dirty: Vec::new(),
        }
    }

    /// Applies `ops` to a bucket. Returns the bucket's new entry for the top-level tree, or `None` if nothing
    /// changed. `root` is `None` for a new bucket.
    pub(crate) fn bucket(
        &mut self,
        root: Option<&BucketRoot>,
        sequence: u64,
        ops: &[Op],
    ) -> Result<Option<Header>, Error> {
        let node = match root {
            None => self
                .merge_leaf(&empty_leaf(), ops, 0, ops.len())?
                .or(Some(Node::Leaf(Leaf::default()))),
            Some(BucketRoot::Inline(page)) => self.merge_leaf(page, ops, 0, ops.len())?,
            Some(BucketRoot::Tree(root)) => match self.root_node(*root, ops)? {
                Changed::Unchanged => None,
                Changed::New(node) => Some(node),
                Changed::Page(root) => return Ok(Some(Header::of_tree(root, sequence))),
            },
        };
        let Some(node) = node else { return Ok(None) };
        if let Node::Leaf(leaf) = &node
            && leaf.is_inlineable(ops, self.pager.page_size)
        {
            let value = leaf.encode_inline(ops, sequence);
            let seal = Seal::None;
            return Ok(Some(Header { value, seal }));
        }
        Ok(Some(Header::of_tree(self.write_root(&node, ops), sequence)))
    }

    /// Applies `ops` to the top-level tree, which maps bucket names to buckets. Returns the tree's root page
    /// afterwards.
    pub(crate) fn top(&mut self, root: Link, ops: &[Op]) -> Result<Link, Error> {
        match self.root_node(root, ops)? {
            Changed::Unchanged => Ok(root),
            Changed::Page(root) => Ok(root),
            Changed::New(node) => Ok(self.write_root(&node, ops)),
        }
    }

    /// Frees all pages of a bucket, including nested buckets.
    pub(crate) fn free_tree(&mut self, root: Link) -> Result<(), Error> {
        let mut pages = vec![root];
        while let Some(link @ Link { id, .. }) = pages.pop() {
            let page = self.pager.page_from_file(link, self.high_water, Wait::Block)?;
            // `free` fails for a page that was already freed, so a cycle in a damaged tree cannot make this loop run
            // forever.
            self.free(id, &page)?;
            for at in 0..page.len() {
                if !page.is_leaf() {
                    pages.push(page.child(at));
                } else if page.is_bucket(at) {
                    let (root, _) = page
                        .bucket(at, self.high_water)
                        .map_err(|what| self.pager.corrupt(id, what))?;
                    if let BucketRoot::Tree(root) = root {
                        pages.push(root);
                    }
                }
            }
        }
        Ok(())
    }

    fn root_node(&mut self, root: Link, ops: &[Op]) -> Result<Changed, Error> {
        let id = root.id;
        let page = self.load(root)?;
        if page.is_leaf() {
            let Some(node) = self.merge_leaf(&page, ops, 0, ops.len())? else {
                return Ok(Changed::Unchanged);
            };
            self.free(id, &page)?;
            return Ok(Changed::New(node));
        }
        let Some(mut pieces) = self.children(id, &page, ops, 0, ops.len(), 0)? else {
            return Ok(Changed::Unchanged);
        };
        if pieces.len() > 1 {
            return Ok(Changed::New(Node::Branch(self.write_pieces(pieces, ops, &page)?)));
        }
        // A root with a single child is replaced by that child, repeatedly.
        match pieces.pop() {
            None => Ok(Changed::New(Node::Leaf(Leaf::default()))),
            Some(Piece::New(Node::Branch(branch))) if branch.children.len() == 1 => {
                Ok(Changed::Page(branch.children[0].link))
            }
            Some(Piece::New(node)) => Ok(Changed::New(node)),
            Some(Piece::Kept(child)) => {
                let page = self.load(child.link)?;
                if !page.is_leaf() {
                    return Ok(Changed::Page(child.link));
                }
                // Only this leaf is left. Return its content instead of its page number, so that the caller can store
                // the bucket inline if it is now small enough.
                self.free(child.link.id, &page)?;
                Ok(Changed::New(Node::Leaf(Leaf::from_page(&page))))
            }
        }
    }

    /// Applies `ops[from..to]` to the children of a branch, and returns `None` if nothing changed. Otherwise, frees the
    /// branch's page and returns its children, after dropping empty children and merging those that are too small.
    fn children(
        &mut self,
        id: u64,
        page: &Page,
        ops: &[Op],
        from: usize,
        to: usize,
        depth: usize,
    ) -> Result<Option<Vec<Piece>>, Error> {
        let mut pieces: Vec<Piece> = Vec::with_capacity(page.len());
        let mut changed = false;
        let mut child = 0;
        let mut op = from;
        while op < to {
            let target = page.child_for(ops[op].key);
            let end = if target + 1 < page.len() {
                let bound = page.key(target + 1);
                op + ops[op..to].partition_point(|op| op.key[..] < *bound)
            } else {
                to
            };
            pieces.extend((child..target).map(|at| kept(page, at)));
            let below = self.child_at(page, target, ops[end - 1].key)?;
            match self.node(page.child(target).id, &below, ops, op, end, depth + 1)? {
                None => pieces.push(kept(page, target)),
                Some(node) => {
                    changed = true;
                    pieces.push(Piece::New(node));
                }
            }
            (child, op) = (target + 1, end);
        }
        if !changed {
            return Ok(None);
        }
        pieces.extend((child..page.len()).map(|at| kept(page, at)));
        self.free(id, page)?;
        self.balance(id, pieces).map(Some)
    }

    /// Reads child `at` of `branch`, and verifies that `key` belongs in that child. If `key` is past the child's last
    /// key, the next child is checked too. Without these checks, a commit to a damaged file could copy misplaced keys
    /// into new pages that look valid.
    fn child_at(&self, branch: &Page, at: usize, key: &[u8]) -> Result<Page, Error> {
        let child = self.load(branch.child(at))?;
        self.pager
            .check_child(branch, at, &child, self.high_water, Wait::Block)?;
        let is_behind = child
            .len()
            .checked_sub(1)
            .is_none_or(|last| *key > *child.key(last));
        if is_behind && at + 1 < branch.len() {
            self.pager.child(branch, at + 1, self.high_water, Wait::Block)?;
        }
        Ok(child)
    }

    /// Applies `ops[from..to]` to the subtree at a non-root page. Returns the page's new content, or `None` if nothing
    /// changed.
    fn node(
        &mut self,
        id: u64,
        page: &Page,
        ops: &[Op],
        from: usize,
        to: usize,
        depth: usize,
    ) -> Result<Option<Node>, Error> {
        if depth > DEPTH_MAX {
            return Err(self.pager.corrupt(id, "deeper than a tree can be"));
        }
        if page.is_leaf() {
            let merged = self.merge_leaf(page, ops, from, to)?;
            if merged.is_some() {
                self.free(id, page)?;
            }
            return Ok(merged);
        }
        match self.children(id, page, ops, from, to, depth)? {
            None => Ok(None),
            Some(pieces) => Ok(Some(Node::Branch(self.write_pieces(pieces, ops, page)?))),
        }
    }

    /// Removes the empty children from `pieces`, and merges each child that has become too small with a neighbour,
    /// preferably the left neighbour.
    fn balance(&mut self, parent: u64, pieces: Vec<Piece>) -> Result<Vec<Piece>, Error> {
        let mut out: Vec<Piece> = Vec::with_capacity(pieces.len());
        for piece in pieces {
            if matches!(&piece, Piece::New(node) if node.is_empty()) {
                continue;
            }
            out.push(piece);
            while let [.., left, right] = &out[..]
                && (self.is_underfull(left)
                    || self.is_underfull(right)
                    || (left.is_packed() && right.is_packed()))
            {
                // A small leaf does no harm, so it isn't worth failing the commit over a damaged neighbour.
                if let [.., Piece::New(Node::Leaf(_)), other] | [.., other, Piece::New(Node::Leaf(_))] =
                    &mut out[..]
                    && let Piece::Kept(child) = other
                {
                    let id = child.link.id;
                    let Ok(page) = self.load(child.link) else { break };
                    *other = Piece::New(self.take_page(id, &page)?);
                }
                let right = out.pop().expect("two pieces");
                let left = out.pop().expect("two pieces");
                let right = self.node_of(right)?;
                let mut left = self.node_of(left)?;
                if !left.join(right) {
                    return Err(self.pager.corrupt(parent, "a branch and a leaf under one parent"));
                }
                out.push(Piece::New(left));
            }
        }
        Ok(out)
    }

    fn is_underfull(&self, piece: &Piece) -> bool {
        matches!(piece, Piece::New(node) if node.is_underfull(self.pager.page_size))
    }

    /// Converts a child into a `Node` that can be modified. If the child was still unchanged, its page is freed,
    /// because the node will be written to a new page.
    fn node_of(&mut self, piece: Piece) -> Result<Node, Error> {
        match piece {
            Piece::New(node) => Ok(node),
            Piece::Kept(child) => self.take_page(child.link.id, &self.load(child.link)?),
        }
    }

    fn take_page(&mut self, id: u64, page: &Page) -> Result<Node, Error> {
        self.free(id, page)?;
        Ok(if page.is_leaf() {
            Node::Leaf(Leaf::from_page(page))
        } else {
            Node::Branch(Branch::from_page(page))
        })
    }

    /// Encodes the changed children in `pieces` into new pages, and keeps the unchanged children as they are. Returns
    /// the branch that replaces `parent`.
    fn write_pieces(&mut self, pieces: Vec<Piece>, ops: &[Op], parent: &Page) -> Result<Branch, Error> {
        let mut branch = Branch {
            children: Vec::with_capacity(pieces.len() + 2),
            ..Branch::default()
        };
        for piece in pieces {
            // If the branch only gains children at its right end, we assume that keys arrive in ascending order.
            branch.append = branch.children.len() < parent.len();
            match piece {
                Piece::Kept(child) => branch.children.push(child),
                Piece::New(node) => self.write_node(&node, ops, &mut branch.children),
            }
        }
        branch.shrunk = branch.children.len() < parent.len();
        Ok(branch)
    }

    /// Encodes a new root, and as many levels above it as are necessary.
    fn write_root(&mut self, node: &Node, ops: &[Op]) -> Link {
        let mut children = Vec::new();
        self.write_node(node, ops, &mut children);
        self.root_above(children)
    }

    /// Returns the only one of `children`, or else puts branches above them.
    pub(crate) fn root_above(&mut self, children: Vec<Child>) -> Link {
        if let [child] = &children[..] {
            return child.link;
        }
        let branch = Branch {
            children,
            append: true,
            ..Branch::default()
        };
        self.write_root(&Node::Branch(branch), &[])
    }

    /// Encodes a node as one or more new pages, which are appended to `children`.
    pub(crate) fn write_node(&mut self, node: &Node, ops: &[Op], children: &mut Vec<Child>) {
        let page_size = self.pager.page_size;
        let mut from = 0;
        for to in node.cuts(page_size, ops) {
            let pages = node.pages(from, to, page_size);
            let id = self.space.take(pages as u64);
            let mut bytes = self.pager.buffers.take(pages);
            let seal = node.encode(from, to, id, &mut bytes, pages - 1, ops);
            let sum = seal.sum().expect("a new page has a checksum");
            self.dirty.push(Dirty { id, bytes, sum });
            // Copy the key, because a slice would keep the old page in memory until the commit ends. Only an empty root
            // has no first key, and a root's key is never used.
            let key = if to > from {
                Bytes::copy_from_slice(&node.key(from, ops))
            } else {
                Bytes::new()
            };
            children.push(Child {
                key,
                link: Link { id, seal },
            });
            from = to;
        }
    }

    fn merge_leaf(&self, page: &Page, ops: &[Op], from: usize, to: usize) -> Result<Option<Node>, Error> {
        let merged = Leaf::merge(page, ops, from, to).map_err(|key| self.pager.incompatible(&key))?;
        Ok(merged.map(Node::Leaf))
    }

    pub(crate) fn load(&self, link: Link) -> Result<Page, Error> {
        self.pager.peek(link, self.high_water)
    }

    pub(crate) fn free(&mut self, id: u64, page: &Page) -> Result<(), Error> {
        let run = (id, (page.byte_len() / self.pager.page_size) as u64);
        match self.space.free_run(run) {
            true => Ok(()),
            false => Err(self.pager.corrupt(id, "in use twice, or in use and free")),
        }
    }
}

/// The result of changing a root.
enum Changed {
    Unchanged,
    /// The root is now this existing page.
    Page(Link),
    New(Node),
}

fn kept(page: &Page, at: usize) -> Piece {
    Piece::Kept(Child::of(page, at))
}

fn empty_leaf() -> Page {
    let mut bytes = vec![0; crate::page::HEADER_BYTES];
    crate::page::write_header(&mut bytes, 0, crate::page::LEAF, 0, 0);
    Page::trusted(Bytes::from(bytes), 0)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use disk::mem::MemDisk;

    use super::*;
    use crate::{Batch, Db, Options};

    /// bbolt stores a bucket inline if it takes at most a quarter of a page (bucket.go inlineable). The size counts 16
    /// bytes for the page header, and 16 bytes per entry in addition to its key and value.
    #[test]
    fn buckets_up_to_a_quarter_of_a_page_are_stored_inline() {
        for page_size in [1024, 4096, 65536] {
            let options = Options {
                page_size: Some(page_size),
                ..Options::default()
            };
            let db = Db::open(&MemDisk::new().shared(), Path::new("/db"), options).unwrap();
            let room = page_size as usize / 4 - 16 - 16 - 1;
            for (value_bytes, inline) in [(room, true), (room + 1, false), (room, true), (0, true)] {
                let mut batch = Batch::new();
                batch.create_bucket(b"b");
                batch.put(b"b", Bytes::from_static(b"k"), Bytes::from(vec![1; value_bytes]));
                db.commit(&batch).unwrap();
                let (root, _) = db.snapshot().bucket(b"b", Wait::Block).unwrap().unwrap();
                assert_eq!(
                    matches!(root, BucketRoot::Inline(_)),
                    inline,
                    "{page_size} {value_bytes}"
                );
                assert!(db.check().is_empty());
            }
        }
    }
}
