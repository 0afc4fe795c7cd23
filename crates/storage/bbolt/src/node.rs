//! The content of new pages while a commit is building them.
//!
//! A node combines elements from old pages with writes from the batch, and can be of any size. Leaf nodes only refer to
//! their keys and values, which are not copied until the node is encoded. This module decides where to split a node
//! into pages and encodes those pages, while `tree` does the reading and allocates the page numbers.

use bytes::Bytes;

use crate::page::{
    BRANCH, BUCKET, BUCKET_BYTES, ELEMENT_BYTES, HEADER_BYTES, LEAF, Page, is_tree, pages_for, write_header,
};
use crate::seal::{self, Link, SEAL_BYTES, Seal};

/// How full pages get, in tenths, when keys arrive in ascending order.
const APPEND_FILL_TENTHS: usize = 9;
/// The approximate fill, in quarters of a page, when a node is split into equal parts.
const SPLIT_FILL_QUARTERS: usize = 3;
/// The maximum number of pages in a run that several key-value pairs share. A pair that is larger than a page is stored
/// in a run of consecutive pages, and its neighbours may be stored in the same run. Sharing saves space, but a change
/// to any of the pairs rewrites the whole run.
const SHARED_RUN_PAGES_MAX: usize = 4;
/// The same for just two pairs. bbolt never leaves a pair alone (node.go, splitIndex), and a quota must hold as much as it does
/// in etcd. Beyond this length, the difference is at most 3%.
const RUN_OF_TWO_PAGES_MAX: usize = 32;

/// One write to a B+ tree. If the key names a bucket, the value is that bucket's header.
pub(crate) struct Op<'a> {
    pub(crate) key: &'a Bytes,
    /// `None` removes the key.
    pub(crate) value: Option<&'a Bytes>,
    /// The flags of the leaf element.
    pub(crate) flags: u32,
    /// The seal of the root, if the value is the header of a bucket that has a tree.
    pub(crate) seal: Seal,
    /// If set, no element changes, but the leaf that covers the key is moved to a new page. Adjacent leaves that are
    /// rewritten in this way are packed together.
    pub(crate) rewrite: bool,
}

impl<'a> Op<'a> {
    /// Creates an operation that moves the leaf covering `key` to a new page, without changing its content.
    pub(crate) fn rewrite(key: &'a Bytes) -> Op<'a> {
        Op {
            key,
            value: None,
            flags: 0,
            seal: Seal::None,
            rewrite: true,
        }
    }
}

/// A reference to a leaf element.
#[derive(Clone, Copy)]
struct Element {
    /// Where the element's data is: an index into [`Leaf::pages`] if it comes from an existing page, or [`FROM_OPS`] if
    /// it comes from the commit's writes.
    source: u32,
    at: u32,
    /// The size including the element header.
    size: usize,
}

const FROM_OPS: u32 = u32::MAX;

/// The elements of one or more new leaves.
#[derive(Default)]
pub(crate) struct Leaf {
    elements: Vec<Element>,
    pages: Vec<Page>,
    bytes: usize,
    /// Whether an element was removed or became smaller, so that the leaf may be underfull.
    shrunk: bool,
    /// Whether all new keys are above the existing ones.
    append: bool,
    /// Whether the leaf is rewritten to save space: see [`Op::rewrite`].
    pack: bool,
}

/// A child of a branch.
#[derive(Clone, Debug)]
pub(crate) struct Child {
    pub(crate) key: Bytes,
    pub(crate) link: Link,
}

/// The children of one or more new branches.
#[derive(Default)]
pub(crate) struct Branch {
    pub(crate) children: Vec<Child>,
    pub(crate) shrunk: bool,
    pub(crate) append: bool,
}

/// A leaf or branch that a commit has built in memory but not yet assigned to a page.
pub(crate) enum Node {
    Leaf(Leaf),
    Branch(Branch),
}

impl Leaf {
    /// Merges the writes `ops[from..to]` into a leaf, or returns `None` if they change nothing. If a write would
    /// replace a bucket with a plain value or the reverse, returns its key as the error.
    pub(crate) fn merge(page: &Page, ops: &[Op], from: usize, to: usize) -> Result<Option<Leaf>, Bytes> {
        let mut leaf = Leaf {
            pages: vec![page.clone()],
            append: true,
            ..Leaf::default()
        };
        leaf.elements.reserve(page.len() + to - from);
        let mut at = 0;
        let mut changed = false;
        let mut inserted = false;
        for (index, op) in ops.iter().enumerate().take(to).skip(from) {
            if op.rewrite {
                leaf.pack = true;
                changed = true;
                continue;
            }
            let found = page.search(at, op.key);
            let place = found.unwrap_or_else(|place| place);
            leaf.append &= !inserted || (place == at && found.is_err());
            leaf.keep(page, at, place);
            at = place;
            if found.is_ok() {
                if page.flags(place) != op.flags {
                    return Err(op.key.clone());
                }
                at += 1;
                changed = true;
                leaf.shrunk |= op.value.is_none_or(|value| value.len() < page.sizes(place).1);
            }
            if let Some(value) = op.value {
                let size = ELEMENT_BYTES + op.key.len() + value.len();
                leaf.elements.push(Element {
                    source: FROM_OPS,
                    at: index as u32,
                    size,
                });
                leaf.bytes += size;
                inserted |= found.is_err();
                changed = true;
            }
        }
        leaf.append &= inserted && at == page.len();
        leaf.keep(page, at, page.len());
        Ok(changed.then_some(leaf))
    }

    /// The unchanged content of an existing leaf.
    pub(crate) fn from_page(page: &Page) -> Leaf {
        let mut leaf = Leaf {
            pages: vec![page.clone()],
            ..Leaf::default()
        };
        leaf.keep(page, 0, page.len());
        leaf
    }

    fn keep(&mut self, page: &Page, from: usize, to: usize) {
        for at in from..to {
            let (key, value) = page.sizes(at);
            let size = ELEMENT_BYTES + key + value;
            self.elements.push(Element {
                source: 0,
                at: at as u32,
                size,
            });
            self.bytes += size;
        }
    }

    /// Appends the elements of this leaf's right-hand neighbour.
    fn join(&mut self, right: Leaf) {
        let base = self.pages.len() as u32;
        self.pages.extend(right.pages);
        self.elements
            .extend(right.elements.into_iter().map(|element| match element.source {
                FROM_OPS => element,
                source => Element {
                    source: source + base,
                    ..element
                },
            }));
        self.bytes += right.bytes;
        self.shrunk |= right.shrunk;
        self.append = right.append;
        self.pack |= right.pack;
    }

    /// Whether the bucket is small enough to be stored inline, within its parent's leaf (bbolt: bucket.go inlineable).
    pub(crate) fn is_inlineable(&self, ops: &[Op], page_size: usize) -> bool {
        HEADER_BYTES + self.bytes <= page_size / 4 && !self.has_buckets(&self.elements, ops)
    }

    fn has_buckets(&self, elements: &[Element], ops: &[Op]) -> bool {
        elements
            .iter()
            .any(|element| self.flags(element, ops) & BUCKET != 0)
    }

    /// The seal of an element, or `None` if it doesn't point to a page.
    fn seal(&self, element: &Element, ops: &[Op]) -> Option<Seal> {
        let at = element.at as usize;
        if element.source == FROM_OPS {
            let is_link = ops[at].flags & BUCKET != 0 && ops[at].value.is_some_and(|header| is_tree(header));
            return is_link.then_some(ops[at].seal);
        }
        let page = &self.pages[element.source as usize];
        page.is_link(at).then(|| page.seal(at))
    }

    /// Encodes this leaf as an inline bucket, whose keys are stored in the value of the bucket's entry in its parent.
    pub(crate) fn encode_inline(&self, ops: &[Op], sequence: u64) -> Bytes {
        let mut value = vec![0; BUCKET_BYTES + HEADER_BYTES + self.bytes];
        value[8..16].copy_from_slice(&sequence.to_le_bytes());
        self.fill(&mut value[BUCKET_BYTES..], 0, 0, &self.elements, ops);
        Bytes::from(value)
    }

    fn flags(&self, element: &Element, ops: &[Op]) -> u32 {
        match element.source {
            FROM_OPS => ops[element.at as usize].flags,
            source => self.pages[source as usize].flags(element.at as usize),
        }
    }

    fn key(&self, element: &Element, ops: &[Op]) -> Bytes {
        match element.source {
            FROM_OPS => ops[element.at as usize].key.clone(),
            source => self.pages[source as usize].key_shared(element.at as usize),
        }
    }

    /// Returns where the elements end.
    fn fill(&self, page: &mut [u8], id: u64, overflow: usize, elements: &[Element], ops: &[Op]) -> usize {
        write_header(page, id, LEAF, elements.len(), overflow);
        let mut header = HEADER_BYTES;
        let mut data = HEADER_BYTES + ELEMENT_BYTES * elements.len();
        for element in elements {
            let (flags, key_bytes) = match element.source {
                FROM_OPS => {
                    let op = &ops[element.at as usize];
                    let value = op.value.expect("a removed key leaves no element");
                    let middle = data + op.key.len();
                    page[data..middle].copy_from_slice(op.key);
                    page[middle..middle + value.len()].copy_from_slice(value);
                    (op.flags, op.key.len())
                }
                source => {
                    let old = &self.pages[source as usize];
                    let at = element.at as usize;
                    let both = old.key_and_value(at);
                    page[data..data + both.len()].copy_from_slice(both);
                    (old.flags(at), old.sizes(at).0)
                }
            };
            let size = element.size - ELEMENT_BYTES;
            for (word, value) in [flags as usize, data - header, key_bytes, size - key_bytes]
                .into_iter()
                .enumerate()
            {
                let value = u32::try_from(value).expect("a run has fewer than 2^32 bytes");
                page[header + 4 * word..header + 4 * word + 4].copy_from_slice(&value.to_le_bytes());
            }
            header += ELEMENT_BYTES;
            data += size;
        }
        data
    }
}

impl Branch {
    pub(crate) fn from_page(page: &Page) -> Branch {
        Branch {
            children: (0..page.len()).map(|at| Child::of(page, at)).collect(),
            ..Branch::default()
        }
    }

    fn bytes(&self) -> usize {
        self.children.iter().map(Child::size).sum()
    }

    /// Returns where the elements end.
    fn fill(page: &mut [u8], id: u64, overflow: usize, children: &[Child]) -> usize {
        write_header(page, id, BRANCH, children.len(), overflow);
        let mut header = HEADER_BYTES;
        let mut data = HEADER_BYTES + ELEMENT_BYTES * children.len();
        for child in children {
            let pos = u32::try_from(data - header).expect("a branch has far fewer than 2^32 bytes");
            let key_bytes = u32::try_from(child.key.len()).expect("keys have at most 32,768 bytes");
            page[header..header + 4].copy_from_slice(&pos.to_le_bytes());
            page[header + 4..header + 8].copy_from_slice(&key_bytes.to_le_bytes());
            page[header + 8..header + 16].copy_from_slice(&child.link.id.to_le_bytes());
            page[data..data + child.key.len()].copy_from_slice(&child.key);
            header += ELEMENT_BYTES;
            data += child.key.len();
        }
        data
    }
}

impl Child {
    pub(crate) fn of(branch: &Page, at: usize) -> Child {
        Child {
            key: branch.key_shared(at),
            link: branch.child(at),
        }
    }

    fn size(&self) -> usize {
        ELEMENT_BYTES + self.key.len()
    }
}

impl Node {
    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Node::Leaf(leaf) => leaf.elements.is_empty(),
            Node::Branch(branch) => branch.children.is_empty(),
        }
    }

    /// Whether the node is so small that it should be merged with a neighbour.
    ///
    /// That is the case for a leaf that has shrunk to half a page, and for a branch that has shrunk to a quarter or has
    /// only one child. That keeps pages about as full as etcd's (bbolt: node.go rebalance). A small node that hasn't shrunk
    /// is left alone, because appending keys naturally starts with a small node.
    pub(crate) fn is_underfull(&self, page_size: usize) -> bool {
        match self {
            Node::Leaf(leaf) => leaf.shrunk && HEADER_BYTES + leaf.bytes <= page_size / 2,
            Node::Branch(branch) => {
                branch.children.len() < 2 || (branch.shrunk && HEADER_BYTES + branch.bytes() <= page_size / 4)
            }
        }
    }

    /// Whether this is a leaf that is rewritten to save space.
    pub(crate) fn is_packed(&self) -> bool {
        matches!(self, Node::Leaf(leaf) if leaf.pack)
    }

    /// Appends the content of the right-hand neighbour. Returns `false` if one node is a leaf and the other a branch.
    pub(crate) fn join(&mut self, right: Node) -> bool {
        match (self, right) {
            (Node::Leaf(left), Node::Leaf(right)) => left.join(right),
            (Node::Branch(left), Node::Branch(right)) => {
                left.children.extend(right.children);
                left.shrunk |= right.shrunk;
                left.append = right.append;
            }
            _ => return false,
        }
        true
    }

    /// Decides where to split the node, leaving room for trailers. Returns the exclusive end index of each new page's
    /// elements.
    pub(crate) fn cuts(&self, page_size: usize, ops: &[Op]) -> Vec<usize> {
        match self {
            Node::Leaf(leaf) => {
                let seal = SEAL_BYTES * usize::from(leaf.has_buckets(&leaf.elements, ops));
                let size = |at: usize| leaf.elements[at].size + seal;
                let count = leaf.elements.len();
                let fill = match leaf.pack {
                    true => Fill::Pack,
                    false => Fill::new(leaf.append),
                };
                cuts(size, count, leaf.bytes + seal * count, page_size, 1, fill)
            }
            Node::Branch(branch) => {
                let size = |at: usize| branch.children[at].size() + SEAL_BYTES;
                let count = branch.children.len();
                let fill = Fill::new(branch.append);
                cuts(
                    size,
                    count,
                    branch.bytes() + SEAL_BYTES * count,
                    page_size,
                    2,
                    fill,
                )
            }
        }
    }

    /// The number of pages for the elements `from..to`.
    pub(crate) fn pages(&self, from: usize, to: usize, page_size: usize) -> usize {
        let bytes: usize = match self {
            Node::Leaf(leaf) => leaf.elements[from..to].iter().map(|element| element.size).sum(),
            Node::Branch(branch) => branch.children[from..to].iter().map(Child::size).sum(),
        };
        pages_for(HEADER_BYTES + bytes, page_size)
    }

    /// Encodes the elements `from..to` as page `id` with its overflow pages, and returns its seal. `page` must contain
    /// only zeros.
    pub(crate) fn encode(
        &self,
        from: usize,
        to: usize,
        id: u64,
        page: &mut [u8],
        overflow: usize,
        ops: &[Op],
    ) -> Seal {
        let mut below = Vec::new();
        let used = match self {
            Node::Leaf(leaf) => {
                let elements = &leaf.elements[from..to];
                if leaf.has_buckets(elements, ops) {
                    below.extend(elements.iter().map(|element| leaf.seal(element, ops)));
                }
                leaf.fill(page, id, overflow, elements, ops)
            }
            Node::Branch(branch) => {
                let children = &branch.children[from..to];
                below.extend(children.iter().map(|child| Some(child.link.seal)));
                Branch::fill(page, id, overflow, children)
            }
        };
        seal::finish(page, used, &below)
    }

    /// Key of an element.
    pub(crate) fn key(&self, at: usize, ops: &[Op]) -> Bytes {
        match self {
            Node::Leaf(leaf) => leaf.key(&leaf.elements[at], ops),
            Node::Branch(branch) => branch.children[at].key.clone(),
        }
    }
}

/// How full the pages of a split node become.
#[derive(Clone, Copy)]
enum Fill {
    /// Pages of about equal size, each with room for new keys to be inserted later.
    Split,
    /// Nearly full pages, because further keys are expected at the end.
    Append,
    /// Full pages.
    Pack,
}

impl Fill {
    fn new(append: bool) -> Fill {
        if append { Fill::Append } else { Fill::Split }
    }
}

/// Splits `count` elements of `total` bytes into pages with at least `count_min` elements each.
fn cuts(
    size: impl Fn(usize) -> usize,
    count: usize,
    total: usize,
    page_size: usize,
    count_min: usize,
    fill: Fill,
) -> Vec<usize> {
    if HEADER_BYTES + total <= page_size {
        return vec![count];
    }
    // A page ends when it has `enough` bytes, or when the next element would exceed `limit`.
    let (enough, limit) = match fill {
        Fill::Append => (usize::MAX, page_size * APPEND_FILL_TENTHS / 10),
        Fill::Pack => (usize::MAX, page_size),
        Fill::Split => {
            let parts = (4 * total).div_ceil(SPLIT_FILL_QUARTERS * page_size).max(2);
            (HEADER_BYTES + total / parts, page_size)
        }
    };
    let mut ends = Vec::new();
    let mut start = 0;
    let mut bytes = HEADER_BYTES;
    for at in 0..count {
        let next = size(at);
        let full = bytes >= enough || bytes + next > limit;
        if at - start >= count_min
            && count - at >= count_min
            && full
            && !shares_run(bytes, at - start, next, page_size)
        {
            ends.push(at);
            (start, bytes) = (at, HEADER_BYTES);
        }
        bytes += next;
    }
    ends.push(count);
    ends
}

/// Whether to store the next element (`next` bytes) with the preceding `count` (`bytes` bytes) although their page is full. We
/// only do so if they need fewer pages together than apart.
fn shares_run(bytes: usize, count: usize, next: usize, page_size: usize) -> bool {
    let alone = HEADER_BYTES + next;
    let pages_max = match count {
        1 => RUN_OF_TWO_PAGES_MAX,
        _ if bytes <= page_size && alone <= page_size => return false,
        _ => SHARED_RUN_PAGES_MAX,
    };
    let together = pages_for(bytes + next, page_size);
    together <= pages_max && together < pages_for(bytes, page_size) + pages_for(alone, page_size)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(sizes: &[usize], count_min: usize, append: bool, want: &[usize]) {
        let total = sizes.iter().sum();
        assert_eq!(
            cuts(
                |at| sizes[at],
                sizes.len(),
                total,
                1024,
                count_min,
                Fill::new(append)
            ),
            want,
            "{sizes:?}"
        );
    }

    #[test]
    fn pages_are_split_by_size_and_order_of_arrival() {
        check(&[100; 10], 1, false, &[10]);
        check(&[100; 11], 1, false, &[6, 11]);
        check(&[100; 11], 1, true, &[9, 11]);
        check(&[100; 20], 1, true, &[9, 18, 20]);
        // An element that is larger than a page is stored by itself, unless storing it with its neighbours takes fewer
        // pages.
        check(&[100, 5000, 100], 1, false, &[2, 3]);
        check(&[480; 4], 1, true, &[2, 4]);
        check(&[2100; 4], 1, true, &[2, 4]);
        check(&[1300, 1300, 100], 1, false, &[3]);
        check(&[100, 1100, 100], 1, true, &[3]);
        // Each branch page keeps at least two children, however long their keys are.
        check(&[900, 900, 900, 900, 900], 2, true, &[2, 5]);
        check(&[900, 900, 900], 2, false, &[3]);
    }
}
