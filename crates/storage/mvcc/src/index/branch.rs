//! The inner nodes of the key index, and the recursive functions behind the methods of `KeyIndex`.
//!
//! A branch stores summary `Totals` next to each child, which lets counts, range scans and compactions skip whole
//! subtrees. Children are shared between clones of the index through `Arc`, and are copied on write.

use std::ops::Range;
use std::sync::Arc;

use types::Revision;

use super::leaf::{Leaf, common_len};
use super::{End, KeyInfo, KeyRange, Size, Totals};
use crate::Rev;

/// The maximum number of children of a branch. We keep it low because copying a branch has to update the reference
/// count of every child.
pub(super) const CHILDREN_MAX: usize = 24;
/// The maximum total size of the separator keys that a branch stores between its children. Branches with three children
/// or fewer may exceed it.
const SEPARATOR_BYTES_MAX: usize = 64 << 10;

/// A node of the tree. All leaves are at the same depth, except where a compaction has removed nodes.
#[derive(Clone, Debug)]
pub(super) enum Node {
    Leaf(Leaf),
    Branch(Branch),
}

impl Default for Node {
    fn default() -> Node {
        Node::Leaf(Leaf::default())
    }
}

#[derive(Clone, Debug)]
struct Child {
    totals: Totals,
    node: Arc<Node>,
    /// The offset in `Branch::separators` at which this child's separator key (the lower bound of its keys) ends. The
    /// first child's separator is empty.
    separator_end: u32,
}

/// An inner node of the tree, with its children in key order.
///
/// Each child has a separator key that routes lookups. The separator is greater than every key in the previous child,
/// and less than or equal to every key in its own child.
#[derive(Clone, Debug)]
pub(super) struct Branch {
    children: Vec<Child>,
    separators: Vec<u8>,
}

impl Node {
    pub(super) fn totals(&self) -> Totals {
        match self {
            Node::Leaf(leaf) => leaf.totals(),
            Node::Branch(branch) => {
                let mut totals = Totals::default();
                branch.children.iter().for_each(|child| totals.add(child.totals));
                totals
            }
        }
    }
}

impl Branch {
    pub(super) fn above(left: Arc<Node>, right: Split) -> Branch {
        let mut branch = Branch::new();
        branch.push(&[], left);
        branch.push(&right.separator, right.node);
        branch
    }

    pub(super) fn new() -> Branch {
        Branch {
            children: Vec::with_capacity(CHILDREN_MAX + 1),
            separators: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, separator: &[u8], node: Arc<Node>) {
        let separator = if self.children.is_empty() { &[] } else { separator };
        self.separators.extend_from_slice(separator);
        let separator_end = self.separators.len() as u32;
        self.children.push(Child {
            totals: node.totals(),
            node,
            separator_end,
        });
    }

    fn is_overfull(&self) -> bool {
        self.children.len() > CHILDREN_MAX
            || self.separators.len() > SEPARATOR_BYTES_MAX && self.children.len() > 3
    }

    /// Whether the branch has no space for another child.
    pub(super) fn is_full(&self) -> bool {
        self.children.len() >= CHILDREN_MAX
            || self.separators.len() > SEPARATOR_BYTES_MAX && self.children.len() > 3
    }

    pub(super) fn is_empty(&self) -> bool {
        self.children.is_empty()
    }

    pub(super) fn only_child(&self) -> Option<Arc<Node>> {
        match &self.children[..] {
            [child] => Some(child.node.clone()),
            _ => None,
        }
    }

    pub(super) fn child(&self, position: usize) -> &Node {
        &self.children[position].node
    }

    fn separator(&self, position: usize) -> &[u8] {
        let start = position
            .checked_sub(1)
            .map_or(0, |before| self.children[before].separator_end as usize);
        &self.separators[start..self.children[position].separator_end as usize]
    }

    /// The position of the child that has the key, or to which it would be added.
    pub(super) fn position_of(&self, key: &[u8]) -> usize {
        let mut low = 1;
        let mut high = self.children.len();
        while low < high {
            let middle = (low + high) / 2;
            if self.separator(middle) <= key {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low - 1
    }

    fn insert(&mut self, position: usize, split: Split) {
        let start = self.children[position - 1].separator_end;
        let len = split.separator.len() as u32;
        self.separators
            .splice(start as usize..start as usize, split.separator);
        let child = Child {
            totals: split.node.totals(),
            node: split.node,
            separator_end: start,
        };
        self.children.insert(position, child);
        for child in &mut self.children[position..] {
            child.separator_end += len;
        }
    }

    /// A branch with the children from `from` to `to`.
    fn part(&self, from: usize, to: usize) -> Branch {
        let mut part = Branch::new();
        for position in from..to {
            part.push(self.separator(position), self.children[position].node.clone());
        }
        part
    }

    fn split(&mut self, position: usize) -> Split {
        let separator = self.separator(position).to_vec();
        let right = self.part(position, self.children.len());
        *self = self.part(0, position);
        Split {
            separator,
            node: Arc::new(Node::Branch(right)),
        }
    }

    /// Merges adjacent small leaves, and removes empty children.
    fn merge_children(&mut self) {
        let mut merged = Branch::new();
        for position in 0..self.children.len() {
            let child = &self.children[position].node;
            if child.is_empty() {
                continue;
            }
            let is_appended = merged.children.last_mut().is_some_and(|last| last.append(child));
            if !is_appended {
                merged.push(self.separator(position), child.clone());
            }
        }
        *self = merged;
    }
}

impl Child {
    /// Merges the right-hand neighbour `right` into this child if both are small leaves. Returns whether they were
    /// merged.
    fn append(&mut self, right: &Node) -> bool {
        let (Node::Leaf(left), Node::Leaf(right)) = (&*self.node, right) else {
            return false;
        };
        if !left.can_append(right) {
            return false;
        }
        let Node::Leaf(left) = Arc::make_mut(&mut self.node) else {
            return false;
        };
        left.append(right);
        self.totals = left.totals();
        true
    }
}

impl Node {
    fn is_empty(&self) -> bool {
        match self {
            Node::Leaf(leaf) => leaf.len() == 0,
            Node::Branch(branch) => branch.is_empty(),
        }
    }
}

/// The right half of a node that was too large.
pub(super) struct Split {
    pub separator: Vec<u8>,
    pub node: Arc<Node>,
}

/// Returns the shortest byte string that is greater than `left` and less than or equal to `right`.
pub(super) fn separator<'a>(left: &[u8], right: &'a [u8]) -> &'a [u8] {
    let common = common_len(left, right);
    &right[..(common + 1).min(right.len())]
}

/// Calls `change_leaf` on the leaf that covers `key`, first copying any shared nodes on the path to it. If `node` has
/// to be split as a result, returns its right half.
pub(super) fn change(
    node: &mut Node,
    key: &[u8],
    change_leaf: impl FnOnce(&mut Leaf, Result<usize, usize>),
) -> Option<Split> {
    let branch = match node {
        Node::Leaf(leaf) => {
            let position = leaf.find(key);
            change_leaf(leaf, position);
            return leaf.is_overfull().then(|| split_leaf(leaf, position));
        }
        Node::Branch(branch) => branch,
    };
    let position = branch.position_of(key);
    let child = &mut branch.children[position];
    let split = change(Arc::make_mut(&mut child.node), key, change_leaf);
    child.totals = child.node.totals();
    let split = split?;
    branch.insert(position + 1, split);
    if !branch.is_overfull() {
        return None;
    }
    // When keys are being appended in order, split at the end so that the left branch stays full.
    let len = branch.children.len();
    Some(branch.split(if position + 2 == len { len - 1 } else { len / 2 }))
}

fn split_leaf(leaf: &mut Leaf, inserted: Result<usize, usize>) -> Split {
    // When keys are being appended in order, split at the end so that the left leaf stays full.
    let at = match inserted {
        Err(position) if position + 1 == leaf.len() => position,
        _ => leaf.len() / 2,
    };
    let right = leaf.split_off(at);
    let separator = separator(&leaf.key(leaf.len() - 1), &right.key(0)).to_vec();
    Split {
        separator,
        node: Arc::new(Node::Leaf(right)),
    }
}

/// See [`super::KeyIndex::visit`]. Returns `false` if the walk should stop, because the range has ended or `found` has
/// returned `false`.
pub(super) fn visit(
    node: &Node,
    totals: Totals,
    range: KeyRange<'_>,
    at: Revision,
    found: &mut impl FnMut(&[u8], &KeyInfo) -> bool,
) -> bool {
    if totals.live == 0 && totals.newest <= at {
        return true;
    }
    match node {
        Node::Leaf(leaf) => {
            let (positions, ends) = positions(leaf, range);
            let continues = leaf.for_keys(positions, |position, key| {
                leaf.get(position, at).is_none_or(|info| found(key, &info))
            });
            continues && !ends
        }
        Node::Branch(branch) => {
            let first = branch.position_of(range.start);
            for position in first..branch.children.len() {
                if position > first && range.is_past(branch.separator(position)) {
                    return false;
                }
                let child = &branch.children[position];
                if !visit(&child.node, child.totals, range, at, found) {
                    return false;
                }
            }
            true
        }
    }
}

/// Returns the positions of the keys in `leaf` that lie within `range`, and whether the range ends in this leaf.
fn positions(leaf: &Leaf, range: KeyRange<'_>) -> (Range<usize>, bool) {
    let position_of = |key: &[u8]| leaf.find(key).unwrap_or_else(|position| position);
    let start = position_of(range.start);
    let end = match range.end {
        End::Before(end) => position_of(end),
        End::Open => leaf.len(),
        End::Single => leaf.find(range.start).map_or(start, |position| position + 1),
    };
    (start..end.max(start), end < leaf.len())
}

/// See [`super::KeyIndex::count`]. `left_open` and `right_open` say whether the start and the end of the range may fall
/// inside this node. If neither does, the range covers the whole node.
pub(super) fn count(
    node: &Node,
    totals: Totals,
    range: KeyRange<'_>,
    at: Revision,
    left_open: bool,
    right_open: bool,
) -> u64 {
    if totals.newest <= at && (totals.live == 0 || !left_open && !right_open) {
        return totals.live;
    }
    match node {
        Node::Leaf(leaf) => {
            let (positions, _) = positions(leaf, range);
            positions
                .filter(|&position| leaf.get(position, at).is_some())
                .count() as u64
        }
        Node::Branch(branch) => {
            let first = if left_open {
                branch.position_of(range.start)
            } else {
                0
            };
            let len = branch.children.len();
            let mut sum = 0;
            for position in first..len {
                if right_open && position > first && range.is_past(branch.separator(position)) {
                    break;
                }
                let child = &branch.children[position];
                // The range can only end inside this child if the next child starts beyond the end of the range.
                let ends_inside = position + 1 < len && !range.is_past(branch.separator(position + 1));
                let child_left = left_open && position == first;
                sum += count(
                    &child.node,
                    child.totals,
                    range,
                    at,
                    child_left,
                    right_open && !ends_inside,
                );
            }
            sum
        }
    }
}

/// See [`super::KeyIndex::size_before`].
pub(super) fn size_before(node: &Node, key: &[u8]) -> Size {
    match node {
        Node::Leaf(leaf) => {
            let end = leaf.find(key).unwrap_or_else(|position| position);
            (0..end).fold(Size::default(), |sum, position| sum + leaf.size(position))
        }
        Node::Branch(branch) => {
            let position = branch.position_of(key);
            let inside = size_before(branch.child(position), key);
            (branch.children[..position].iter()).fold(inside, |sum, child| sum + child.totals.size())
        }
    }
}

/// Calls `each` with the positions of the range in each leaf that has a revision above `newer_than`, until it returns
/// `false`. Returns `false` then, and when the range ends.
pub(super) fn walk(
    node: &Node,
    totals: Totals,
    range: KeyRange<'_>,
    newer_than: Revision,
    each: &mut impl FnMut(&Leaf, Range<usize>) -> bool,
) -> bool {
    if totals.newest <= newer_than {
        return true;
    }
    match node {
        Node::Leaf(leaf) => {
            let (positions, ends) = positions(leaf, range);
            each(leaf, positions) && !ends
        }
        Node::Branch(branch) => {
            let first = branch.position_of(range.start);
            for position in first..branch.children.len() {
                if position > first && range.is_past(branch.separator(position)) {
                    return false;
                }
                let child = &branch.children[position];
                if !walk(&child.node, child.totals, range, newer_than, each) {
                    return false;
                }
            }
            true
        }
    }
}

/// See [`super::KeyIndex::visit_kept`].
pub(super) fn visit_kept(
    node: &Node,
    from: &[u8],
    at: Revision,
    budget: &mut usize,
    kept: &mut impl FnMut(Rev, bool),
) -> Option<Vec<u8>> {
    match node {
        Node::Leaf(leaf) => {
            let start = leaf.find(from).unwrap_or_else(|position| position);
            for position in start..leaf.len() {
                if *budget == 0 {
                    return Some(leaf.key(position));
                }
                *budget -= 1;
                if let Some((rev, tombstone)) = leaf.kept(position, at) {
                    kept(rev, tombstone);
                }
            }
            None
        }
        Node::Branch(branch) => {
            let first = branch.position_of(from);
            (first..branch.children.len())
                .find_map(|position| visit_kept(branch.child(position), from, at, budget, kept))
        }
    }
}

/// Calls `each` with the leaves below `node` in key order, until it returns `false`.
pub(super) fn for_leaves(node: &Node, each: &mut impl FnMut(&Leaf) -> bool) -> bool {
    match node {
        Node::Leaf(leaf) => each(leaf),
        Node::Branch(branch) => branch.children.iter().all(|child| for_leaves(&child.node, each)),
    }
}

/// See [`super::KeyIndex::delete_range`]. Returns `false` if the range has ended. A deletion only adds a revision to a
/// key, so no node has to be split.
pub(super) fn delete_range(
    node: &mut Arc<Node>,
    range: KeyRange<'_>,
    next: &mut impl FnMut(&[u8], KeyInfo) -> (Revision, u32),
) -> bool {
    match Arc::make_mut(node) {
        Node::Leaf(leaf) => {
            let (positions, ends) = positions(leaf, range);
            leaf.delete_all(positions, next);
            !ends
        }
        Node::Branch(branch) => {
            let first = branch.position_of(range.start);
            for position in first..branch.children.len() {
                if position > first && range.is_past(branch.separator(position)) {
                    return false;
                }
                let child = &mut branch.children[position];
                if child.totals.live == 0 {
                    continue;
                }
                let continues = delete_range(&mut child.node, range, next);
                child.totals = child.node.totals();
                if !continues {
                    return false;
                }
            }
            true
        }
    }
}

/// See [`super::KeyIndex::compact`].
pub(super) fn compact(
    node: &mut Arc<Node>,
    from: &[u8],
    at: Revision,
    budget: &mut usize,
) -> Option<Vec<u8>> {
    if node.totals().compactable == 0 {
        return None;
    }
    match Arc::make_mut(node) {
        Node::Leaf(leaf) => {
            *budget = budget.saturating_sub(leaf.len());
            leaf.compact(at);
            None
        }
        Node::Branch(branch) => {
            let mut next = None;
            for position in branch.position_of(from)..branch.children.len() {
                if branch.children[position].totals.compactable == 0 {
                    continue;
                }
                if *budget == 0 {
                    next = Some(branch.separator(position).to_vec());
                    break;
                }
                let child = &mut branch.children[position];
                next = compact(&mut child.node, from, at, budget);
                child.totals = child.node.totals();
                if next.is_some() {
                    break;
                }
            }
            branch.merge_children();
            next
        }
    }
}

pub(super) fn heap_bytes(node: &Node) -> usize {
    size_of::<Node>()
        + 16
        + match node {
            Node::Leaf(leaf) => leaf.heap_bytes(),
            Node::Branch(branch) => {
                let own = branch.children.capacity() * size_of::<Child>() + branch.separators.capacity();
                own + branch
                    .children
                    .iter()
                    .map(|child| heap_bytes(&child.node))
                    .sum::<usize>()
            }
        }
}
