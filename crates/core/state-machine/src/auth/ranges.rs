//! An interval tree of the key ranges that a user may read or write. It is a red-black tree that is built in exactly
//! the same shape as etcd's (pkg/adt/interval_tree.go).
//!
//! For a valid range, the shape only affects speed. However, a request may contain a range that ends before it begins,
//! and then the result of the permission check depends on the shape. All members must reach the same decision,
//! including members that run etcd.

use std::cmp::Ordering;

use bytes::Bytes;

/// The keys from `from` up to, but not including, `to`. As in etcd's tree, an empty key sorts after all others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Span {
    from: Bytes,
    to: Bytes,
}

impl Span {
    /// The range in a request or a permission.
    pub(super) fn new(key: &Bytes, range_end: &Bytes) -> Span {
        let to = match &range_end[..] {
            [] => [key, &[0][..]].concat().into(),
            [0] => Bytes::new(),
            _ => range_end.clone(),
        };
        Span {
            from: key.clone(),
            to,
        }
    }

    /// Returns `Equal` if the ranges overlap. The comparisons are made in the same order as in etcd, which matters for
    /// ranges that end before they begin.
    fn compare(&self, other: &Span) -> Ordering {
        if compare(&self.from, &other.from).is_lt() && compare(&self.to, &other.from).is_le() {
            return Ordering::Less;
        }
        match compare(&self.from, &other.to) {
            Ordering::Less => Ordering::Equal,
            _ => Ordering::Greater,
        }
    }
}

fn compare(one: &[u8], other: &[u8]) -> Ordering {
    (one.is_empty(), one).cmp(&(other.is_empty(), other))
}

/// Which side a new range is inserted on when it starts at the same key as an existing node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum TieBreak {
    /// Always to the right, as in etcd 3.6 and earlier.
    #[default]
    Right,
    /// To the left if the new range ends earlier, as in etcd 3.7.
    ByEnd,
}

/// The ranges of one user.
#[derive(Debug, Default)]
pub(super) struct Ranges {
    nodes: Vec<Node>,
    root: Option<usize>,
}

#[derive(Debug)]
struct Node {
    span: Span,
    /// The greatest range end in this subtree.
    max_end: Bytes,
    /// Indexed by `LEFT` and `RIGHT`.
    children: [Option<usize>; 2],
    is_red: bool,
}

const LEFT: usize = 0;
const RIGHT: usize = 1;

impl Ranges {
    /// Builds the tree by inserting `spans` in the given order, which determines the tree's shape.
    pub(super) fn new(spans: impl Iterator<Item = Span>, tie_break: TieBreak) -> Ranges {
        let mut ranges = Ranges::default();
        for span in spans {
            ranges.insert(span, tie_break);
        }
        // Insertion doesn't use `max_end`, so compute it once at the end.
        ranges.update_max_ends(ranges.root);
        ranges
    }

    /// Whether the ranges in the tree, taken together, cover all of `wanted`.
    pub(super) fn contains(&self, wanted: &Span) -> bool {
        let mut held: Option<Span> = None;
        let has_no_gap = self.visit(self.root, wanted, &mut |span| {
            let Some(held) = &mut held else {
                held = Some(span.clone());
                return true;
            };
            if compare(&held.to, &span.from).is_lt() {
                return false;
            }
            if compare(&span.to, &held.to).is_gt() {
                held.to = span.to.clone();
            }
            true
        });
        let is_in =
            |held: Span| compare(&held.from, &wanted.from).is_le() && compare(&held.to, &wanted.to).is_ge();
        has_no_gap && held.is_some_and(is_in)
    }

    /// Whether any range in the tree overlaps `wanted`. If `wanted` is a single key, this is the same as asking whether
    /// the key is covered. Like etcd, this follows only one path down the tree.
    pub(super) fn intersects(&self, wanted: &Span) -> bool {
        let mut at = self.root;
        while let Some(node) = at.map(|at| &self.nodes[at]) {
            if wanted.compare(&node.span).is_eq() {
                return true;
            }
            let left = node.children[LEFT];
            let reaches = |left: usize| compare(&self.nodes[left].max_end, &wanted.from).is_gt();
            at = left.filter(|left| reaches(*left)).or(node.children[RIGHT]);
        }
        false
    }

    /// Calls `show` for each range in the subtree `at` that overlaps `wanted`, in order of their start keys. Stops and
    /// returns false as soon as `show` returns false.
    fn visit(&self, at: Option<usize>, wanted: &Span, show: &mut dyn FnMut(&Span) -> bool) -> bool {
        let Some(node) = at.map(|at| &self.nodes[at]) else {
            return true;
        };
        let [left, right] = node.children;
        match wanted.compare(&node.span) {
            Ordering::Less => self.visit(left, wanted, show),
            Ordering::Equal => {
                self.visit(left, wanted, show) && show(&node.span) && self.visit(right, wanted, show)
            }
            Ordering::Greater => {
                let all = Span {
                    from: node.span.from.clone(),
                    to: node.max_end.clone(),
                };
                !all.compare(wanted).is_eq()
                    || self.visit(left, wanted, show) && self.visit(right, wanted, show)
            }
        }
    }

    fn update_max_ends(&mut self, at: Option<usize>) -> Option<Bytes> {
        let at = at?;
        let below = self.nodes[at].children.map(|child| self.update_max_ends(child));
        let node = &mut self.nodes[at];
        for max_end in below.into_iter().flatten() {
            if compare(&max_end, &node.max_end).is_gt() {
                node.max_end = max_end;
            }
        }
        Some(node.max_end.clone())
    }

    fn insert(&mut self, span: Span, tie_break: TieBreak) {
        let mut path = Vec::new();
        let mut next = self.root;
        while let Some(at) = next {
            let there = &self.nodes[at].span;
            let side = match (compare(&span.from, &there.from), tie_break) {
                (Ordering::Less, _) => LEFT,
                (Ordering::Equal, TieBreak::ByEnd) if compare(&span.to, &there.to).is_lt() => LEFT,
                _ => RIGHT,
            };
            path.push((at, side));
            next = self.nodes[at].children[side];
        }
        let node = self.nodes.len();
        self.nodes.push(Node {
            max_end: span.to.clone(),
            span,
            children: [None; 2],
            is_red: true,
        });
        self.link(path.last(), node);
        self.rebalance(node, path);
        if let Some(root) = self.root {
            self.nodes[root].is_red = false;
        }
    }

    /// Attaches `node` at `above`, which is a (parent, side) pair, or makes it the root if there is no parent.
    fn link(&mut self, above: Option<&(usize, usize)>, node: usize) {
        match above {
            Some((above, side)) => self.nodes[*above].children[*side] = Some(node),
            None => self.root = Some(node),
        }
    }

    /// Restores the rule that a red node has no red parent. Changes colours upwards as long as the sibling of the
    /// parent is red, and then rotates at most twice.
    fn rebalance(&mut self, mut node: usize, mut path: Vec<(usize, usize)>) {
        while let Some((parent, inner)) = path.pop()
            && self.nodes[parent].is_red
        {
            // The parent is red, so it is not the root.
            let Some((grandparent, side)) = path.pop() else {
                return;
            };
            let uncle = self.nodes[grandparent].children[1 - side];
            if let Some(uncle) = uncle.filter(|uncle| self.nodes[*uncle].is_red) {
                self.nodes[parent].is_red = false;
                self.nodes[uncle].is_red = false;
                self.nodes[grandparent].is_red = true;
                node = grandparent;
                continue;
            }
            let mut top = parent;
            if inner != side {
                self.rotate(parent, side);
                self.nodes[grandparent].children[side] = Some(node);
                top = node;
            }
            self.nodes[top].is_red = false;
            self.nodes[grandparent].is_red = true;
            self.rotate(grandparent, 1 - side);
            self.link(path.last(), top);
            return;
        }
    }

    /// Rotates the node `at` down towards `side`, so that its child on the other side moves up. The caller must link
    /// that child to the node's former parent.
    fn rotate(&mut self, at: usize, side: usize) {
        let Some(child) = self.nodes[at].children[1 - side] else {
            return;
        };
        self.nodes[at].children[1 - side] = self.nodes[child].children[side];
        self.nodes[child].children[side] = Some(at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The results of etcd's tree, by release line (tests/golden/permit/main.go).
    const GOLDEN: [(TieBreak, &str); 3] = [
        (TieBreak::Right, include_str!("../../tests/golden/permit/3.5.txt")),
        (TieBreak::Right, include_str!("../../tests/golden/permit/3.6.txt")),
        (TieBreak::ByEnd, include_str!("../../tests/golden/permit/3.7.txt")),
    ];

    /// A pseudo-random generator that produces the same permissions and requests as the Go program that wrote the
    /// golden files.
    struct Chance(u64);

    impl Chance {
        fn below(&mut self, n: u64) -> u64 {
            self.0 = self
                .0
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (self.0 >> 33) % n
        }

        fn key(&mut self, letters: u64) -> Vec<u8> {
            let len = self.below(3);
            let letter = |letter: u64| match letter {
                0 => 0,
                letter => b'a' + letter as u8 - 1,
            };
            (0..len).map(|_| letter(self.below(letters))).collect()
        }

        fn span(&mut self, letters: u64, tidy: bool) -> (Bytes, Bytes) {
            let mut key = self.key(letters);
            let mut end = self.key(letters);
            match self.below(12) {
                0..=3 => end.clear(),
                4 => end = vec![0],
                _ => {}
            }
            if tidy && key.is_empty() {
                key.push(0);
            }
            if tidy && !end.is_empty() && end != [0] {
                match key.cmp(&end) {
                    Ordering::Greater => std::mem::swap(&mut key, &mut end),
                    Ordering::Equal => end.clear(),
                    Ordering::Less => {}
                }
            }
            (key.into(), end.into())
        }
    }

    fn answers(seed: u64, tie_break: TieBreak) -> String {
        let mut chance = Chance(seed);
        let letters = 2 + seed % 12;
        let count = 1 + seed * 7 % (6 + seed / 3);
        let tidy = !seed.is_multiple_of(3);
        let mut read = Vec::new();
        let mut write = Vec::new();
        for _ in 0..count {
            let (key, end) = chance.span(letters, tidy);
            let kind = chance.below(3);
            if kind != 1 {
                read.push(Span::new(&key, &end));
            }
            if kind != 0 {
                write.push(Span::new(&key, &end));
            }
        }
        let trees = [read, write].map(|spans| Ranges::new(spans.into_iter(), tie_break));
        let mut answers = String::new();
        for _ in 0..40 {
            let (key, end) = chance.span(letters, seed % 3 == 2);
            let wanted = Span::new(&key, &end);
            let [read, write] = trees.each_ref().map(|tree| match end.is_empty() {
                true => tree.intersects(&wanted),
                false => tree.contains(&wanted),
            });
            answers.push(char::from(b'0' + u8::from(read) + 2 * u8::from(write)));
        }
        answers
    }

    #[test]
    fn ranges_are_permitted_as_in_etcds_tree() {
        for (tie_break, golden) in GOLDEN {
            let mut lines = 0;
            for line in golden.lines() {
                let (seed, expected) = line.split_once(' ').unwrap();
                let found = answers(seed.parse().unwrap(), tie_break);
                assert_eq!(found, expected, "seed {seed}, {tie_break:?}");
                lines += 1;
            }
            assert!(lines > 100);
        }
        // Make sure that the golden files really distinguish the two rules.
        assert_ne!(GOLDEN[1].1, GOLDEN[2].1);
    }

    #[test]
    fn adjacent_ranges_together_contain_a_longer_one() {
        let span = |(from, to): &(&'static str, &'static str)| Span::new(&(*from).into(), &(*to).into());
        let check = |ranges: &[(&'static str, &'static str)], from, to: &'static str, expected: bool| {
            let ranges = Ranges::new(ranges.iter().map(span), TieBreak::ByEnd);
            let wanted = span(&(from, to));
            let found = match to.is_empty() {
                true => ranges.intersects(&wanted),
                false => ranges.contains(&wanted),
            };
            assert_eq!(found, expected, "{ranges:?}: {from:?} to {to:?}");
        };
        check(&[("a", "c"), ("c", "f")], "b", "e", true);
        check(&[("a", "c"), ("d", "f")], "b", "e", false);
        check(&[("a", "z"), ("b", "c")], "b", "y", true);
        check(&[("b", "z")], "a", "y", false);
        check(&[("a", "\0")], "b", "\0", true);
        check(&[("a", "z")], "b", "\0", false);
        // A permission for the single key `a` covers the range from `a` to `a\0`, which contains no other key.
        check(&[("a", "")], "a", "a\0", true);
        check(&[("a", "")], "a", "b", false);
        // As in etcd's tree, the empty key sorts after all other keys.
        check(&[("a", "\0")], "", "\0", false);
        check(&[("\0", "\0")], "\0", "\0", true);
        // A range whose end comes before its start is permitted if its start key is permitted.
        check(&[("a", "c")], "b", "a", true);
        check(&[("a", "c")], "b", "", true);
        check(&[("a", "c")], "c", "", false);
        check(&[("a", "\0")], "zz", "", true);
        check(&[("\0", "\0")], "", "", false);
        check(&[], "a", "", false);
    }
}
