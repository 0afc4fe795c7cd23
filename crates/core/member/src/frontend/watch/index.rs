//! Finds the watchers of a key. Watchers of single keys are kept in a hash map, and watchers of ranges in an interval
//! tree. The index knows nothing about revisions, which the watch hub tracks.

use std::cmp::Ordering;
use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;

/// Identifies a watcher within a front thread.
pub(super) type WatcherId = u64;

/// The keys that a watcher watches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Span {
    /// One key.
    Key(Bytes),
    /// From the first key up to the second, which is not included. `None` means that there is no upper bound.
    Range(Bytes, Option<Bytes>),
}

impl Span {
    /// Bytes with which every key in the span begins.
    pub(super) fn prefix(&self) -> &[u8] {
        match self {
            Span::Key(key) => key,
            Span::Range(_, None) => &[],
            Span::Range(start, Some(end)) => {
                let common = mvcc::common_len(start, end);
                // Clients watch a prefix by incrementing its last byte, as in the range from `/pods/` to `/pods0`.
                let is_next = matches!((&start[common..], &end[common..]), ([a, ..], [b]) if b - a == 1);
                &start[..common + usize::from(is_next)]
            }
        }
    }

    /// The key and the range end of an equivalent request.
    pub(super) fn to_request(&self) -> (Bytes, Bytes) {
        match self {
            Span::Key(key) => (key.clone(), Bytes::new()),
            Span::Range(start, None) => (start.clone(), Bytes::from_static(&[0])),
            Span::Range(start, Some(end)) => (start.clone(), end.clone()),
        }
    }
}

/// Watchers by their keys.
#[derive(Debug)]
pub(super) struct Index {
    /// The watchers of single keys. Never iterate over this map, because its order is random.
    keys: HashMap<Bytes, BTreeSet<WatcherId>>,
    ranges: IntervalTree,
}

impl Index {
    /// `seed` must be secret from clients, who could otherwise choose ranges that degrade the tree into a list.
    pub(super) fn new(seed: u64) -> Index {
        Index {
            keys: HashMap::new(),
            ranges: IntervalTree {
                root: NIL,
                nodes: Vec::new(),
                free: Vec::new(),
                sequence: scramble(seed),
            },
        }
    }

    pub(super) fn insert(&mut self, span: &Span, id: WatcherId) {
        match span {
            Span::Key(key) => {
                self.keys.entry(key.clone()).or_default().insert(id);
            }
            Span::Range(start, end) => self.ranges.insert(start, end.as_ref(), id),
        }
    }

    pub(super) fn remove(&mut self, span: &Span, id: WatcherId) {
        match span {
            Span::Key(key) => {
                if let Some(ids) = self.keys.get_mut(key) {
                    ids.remove(&id);
                    if ids.is_empty() {
                        self.keys.remove(key);
                    }
                }
            }
            Span::Range(start, end) => self.ranges.remove(start, end.as_ref(), id),
        }
    }

    /// Calls `found` for each watcher of `key`, always in the same order.
    pub(super) fn for_each(&self, key: &[u8], mut found: impl FnMut(WatcherId)) {
        if let Some(ids) = self.keys.get(key) {
            ids.iter().copied().for_each(&mut found);
        }
        self.ranges.for_each(key, &mut found);
    }
}

type NodeId = u32;
const NIL: NodeId = NodeId::MAX;

/// An interval tree, implemented as a treap ordered by (start, end). Each node stores the greatest range end in its
/// subtree.
#[derive(Debug)]
struct IntervalTree {
    root: NodeId,
    nodes: Vec<Node>,
    free: Vec<NodeId>,
    /// The state from which the nodes' pseudo-random priorities are generated.
    sequence: u64,
}

#[derive(Debug)]
struct Node {
    start: Bytes,
    end: Option<Bytes>,
    /// The greatest range end in this subtree.
    furthest: Option<Bytes>,
    ids: BTreeSet<WatcherId>,
    priority: u64,
    left: NodeId,
    right: NodeId,
}

/// Compares two range ends. `None` means that there is no upper bound, so it sorts last.
fn compare_ends(a: Option<&Bytes>, b: Option<&Bytes>) -> Ordering {
    match (a, b) {
        (Some(a), Some(b)) => a.cmp(b),
        (None, None) => Ordering::Equal,
        (None, Some(_)) => Ordering::Greater,
        (Some(_), None) => Ordering::Less,
    }
}

impl IntervalTree {
    fn node(&self, at: NodeId) -> &Node {
        &self.nodes[at as usize]
    }

    fn node_mut(&mut self, at: NodeId) -> &mut Node {
        &mut self.nodes[at as usize]
    }

    fn compare(&self, start: &Bytes, end: Option<&Bytes>, at: NodeId) -> Ordering {
        let node = self.node(at);
        start
            .cmp(&node.start)
            .then_with(|| compare_ends(end, node.end.as_ref()))
    }

    fn find(&self, start: &Bytes, end: Option<&Bytes>) -> NodeId {
        let mut at = self.root;
        while at != NIL {
            match self.compare(start, end, at) {
                Ordering::Equal => break,
                Ordering::Less => at = self.node(at).left,
                Ordering::Greater => at = self.node(at).right,
            }
        }
        at
    }

    fn insert(&mut self, start: &Bytes, end: Option<&Bytes>, id: WatcherId) {
        let found = self.find(start, end);
        if found != NIL {
            self.node_mut(found).ids.insert(id);
            return;
        }
        let new = self.new_node(start.clone(), end.cloned(), id);
        let (left, right) = self.split(self.root, start, end);
        let joined = self.join(left, new);
        self.root = self.join(joined, right);
    }

    fn new_node(&mut self, start: Bytes, end: Option<Bytes>, id: WatcherId) -> NodeId {
        self.sequence = self.sequence.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let node = Node {
            start,
            furthest: end.clone(),
            end,
            ids: BTreeSet::from([id]),
            priority: scramble(self.sequence),
            left: NIL,
            right: NIL,
        };
        if let Some(free) = self.free.pop() {
            *self.node_mut(free) = node;
            return free;
        }
        self.nodes.push(node);
        (self.nodes.len() - 1) as NodeId
    }

    fn remove(&mut self, start: &Bytes, end: Option<&Bytes>, id: WatcherId) {
        let found = self.find(start, end);
        if found == NIL || !self.node_mut(found).ids.remove(&id) || !self.node(found).ids.is_empty() {
            return;
        }
        self.root = self.unlink(self.root, start, end);
        let node = self.node_mut(found);
        (node.start, node.end, node.furthest) = (Bytes::new(), None, None);
        self.free.push(found);
    }

    /// Removes the node of an interval from the subtree `at`, and returns the new subtree.
    fn unlink(&mut self, at: NodeId, start: &Bytes, end: Option<&Bytes>) -> NodeId {
        match self.compare(start, end, at) {
            Ordering::Equal => return self.join(self.node(at).left, self.node(at).right),
            Ordering::Less => {
                let left = self.unlink(self.node(at).left, start, end);
                self.node_mut(at).left = left;
            }
            Ordering::Greater => {
                let right = self.unlink(self.node(at).right, start, end);
                self.node_mut(at).right = right;
            }
        }
        self.refresh(at);
        at
    }

    /// Splits the subtree `at` in two: the intervals that sort before or equal to `(start, end)`, and those that sort
    /// after it.
    fn split(&mut self, at: NodeId, start: &Bytes, end: Option<&Bytes>) -> (NodeId, NodeId) {
        if at == NIL {
            return (NIL, NIL);
        }
        if self.compare(start, end, at) == Ordering::Less {
            let (left, right) = self.split(self.node(at).left, start, end);
            self.node_mut(at).left = right;
            self.refresh(at);
            (left, at)
        } else {
            let (left, right) = self.split(self.node(at).right, start, end);
            self.node_mut(at).right = left;
            self.refresh(at);
            (at, right)
        }
    }

    /// Joins two trees. All intervals of `left` must come before those of `right`.
    fn join(&mut self, left: NodeId, right: NodeId) -> NodeId {
        if left == NIL {
            return right;
        }
        if right == NIL {
            return left;
        }
        if self.node(left).priority > self.node(right).priority {
            let joined = self.join(self.node(left).right, right);
            self.node_mut(left).right = joined;
            self.refresh(left);
            left
        } else {
            let joined = self.join(left, self.node(right).left);
            self.node_mut(right).left = joined;
            self.refresh(right);
            right
        }
    }

    fn refresh(&mut self, at: NodeId) {
        let node = self.node(at);
        let mut furthest = node.end.clone();
        for child in [node.left, node.right] {
            if child != NIL {
                let theirs = &self.node(child).furthest;
                if compare_ends(theirs.as_ref(), furthest.as_ref()) == Ordering::Greater {
                    furthest.clone_from(theirs);
                }
            }
        }
        self.node_mut(at).furthest = furthest;
    }

    fn for_each(&self, key: &[u8], found: &mut impl FnMut(WatcherId)) {
        // This stack grows with the depth of the tree, which is logarithmic with overwhelming probability.
        let mut open = vec![self.root];
        while let Some(at) = open.pop() {
            if at == NIL {
                continue;
            }
            let node = self.node(at);
            let before = |end: &Option<Bytes>| end.as_ref().is_none_or(|end| key < &end[..]);
            if !before(&node.furthest) {
                continue;
            }
            open.push(node.left);
            if node.start[..] <= *key {
                open.push(node.right);
                if before(&node.end) {
                    node.ids.iter().copied().for_each(&mut *found);
                }
            }
        }
    }
}

/// The mixing function of splitmix64.
fn scramble(seed: u64) -> u64 {
    let mut z = seed;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn word(rng: &mut fastrand::Rng) -> Bytes {
        let len = rng.usize(1..4);
        Bytes::from((0..len).map(|_| rng.u8(b'a'..=b'e')).collect::<Vec<_>>())
    }

    fn wants(span: &Span, key: &[u8]) -> bool {
        match span {
            Span::Key(k) => k[..] == *key,
            Span::Range(start, end) => start[..] <= *key && end.as_ref().is_none_or(|end| *key < end[..]),
        }
    }

    /// Compares random inserts and removals with a plain list.
    #[test]
    fn finds_the_same_watchers_as_a_list() {
        for seed in 0..40 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut index = Index::new(seed);
            let mut list: Vec<(Span, WatcherId)> = Vec::new();
            for step in 0..400 {
                if rng.u8(0..3) > 0 || list.is_empty() {
                    let a = word(&mut rng);
                    let b = word(&mut rng);
                    let span = match rng.u8(0..4) {
                        0 => Span::Key(a),
                        1 => Span::Range(a, None),
                        _ => Span::Range(a.clone().min(b.clone()), Some(a.max(b))),
                    };
                    index.insert(&span, step);
                    list.push((span, step));
                } else {
                    let (span, id) = list.swap_remove(rng.usize(0..list.len()));
                    index.remove(&span, id);
                }
                let key = word(&mut rng);
                let mut found = Vec::new();
                index.for_each(&key, |id| found.push(id));
                found.sort_unstable();
                let mut expected: Vec<_> = list
                    .iter()
                    .filter(|(span, _)| wants(span, &key))
                    .map(|(_, id)| *id)
                    .collect();
                expected.sort_unstable();
                assert_eq!(found, expected, "seed {seed} step {step} key {key:?}");
            }
            assert!(index.ranges.nodes.len() <= 400);
        }
    }

    /// An insert recurses once for each level of the tree, so a degenerate tree would need one stack frame for every
    /// range.
    #[test]
    fn the_tree_stays_shallow_with_ordered_ranges_and_with_those_chosen_for_another_seed() {
        let filled = |seed, order: &[u64]| {
            let mut index = Index::new(seed);
            for i in order {
                let start = Bytes::from(format!("/registry/{i:020}/"));
                let end = Bytes::from(format!("/registry/{i:020}0"));
                index.insert(&Span::Range(start, Some(end)), *i);
            }
            index
        };
        let index = filled(1, &(0..10_000).collect::<Vec<u64>>());
        fn depth(tree: &IntervalTree, at: NodeId) -> usize {
            match at {
                NIL => 0,
                _ => 1 + depth(tree, tree.node(at).left).max(depth(tree, tree.node(at).right)),
            }
        }
        assert!(depth(&index.ranges, index.ranges.root) < 60);
        let priorities: Vec<u64> = index.ranges.nodes.iter().map(|node| node.priority).collect();
        let attacked = filled(2, &priorities[..500]).ranges;
        assert!(depth(&attacked, attacked.root) < 60);
        let mut found = Vec::new();
        index.for_each(b"/registry/00000000000000007777/x", |id| found.push(id));
        assert_eq!(found, [7777]);
    }
}
