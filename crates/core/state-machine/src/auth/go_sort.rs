//! A sort that gives exactly the same result as Go's `sort.Sort`, including the order of equal elements.
//!
//! That order is visible in the data file. etcd sorts a role's permissions by key alone, and a later grant looks only
//! at the first permission with a matching key. If we ordered equal keys differently, Mainstay and etcd members would
//! end up with different permissions.
//!
//! The algorithm is pattern-defeating quicksort (go: src/sort, since 1.19). It is only stable for up to 12 elements,
//! where it uses insertion sort.

/// Slices of up to this length are sorted by insertion.
const INSERTION_MAX: usize = 12;

/// The length from which a slice counts as long. For long slices, we choose the pivot from nine elements, and try
/// insertion sort if they look nearly sorted.
const LONG: usize = 50;

/// How many out-of-order elements we move before giving up on treating a slice as nearly sorted.
const PARTIAL_STEPS_MAX: usize = 5;

/// Sorts `data` by `less`.
pub(super) fn sort<T>(data: &mut [T], less: impl Fn(&T, &T) -> bool) {
    let bad_pivots_max = usize::BITS - data.len().leading_zeros();
    let end = data.len();
    Sorter { data, less }.quick(0, end, bad_pivots_max);
}

struct Sorter<'a, T, L> {
    data: &'a mut [T],
    less: L,
}

impl<T, L: Fn(&T, &T) -> bool> Sorter<'_, T, L> {
    fn less(&self, one: usize, other: usize) -> bool {
        (self.less)(&self.data[one], &self.data[other])
    }

    fn quick(&mut self, mut from: usize, mut to: usize, mut bad_pivots_max: u32) {
        let mut balanced = true;
        let mut in_order = true;
        loop {
            let len = to - from;
            if len <= INSERTION_MAX {
                return self.insertion(from, to);
            }
            if bad_pivots_max == 0 {
                return self.heap(from, to);
            }
            if !balanced {
                self.shuffle(from, to);
                bad_pivots_max -= 1;
            }
            let (mut pivot, swaps) = self.choose_pivot(from, to);
            let falling = swaps == if len >= LONG { 12 } else { usize::MAX };
            if falling {
                self.data[from..to].reverse();
                pivot = (to - 1) - (pivot - from);
            }
            if balanced && in_order && (swaps == 0 || falling) && self.partial_insertion_sort(from, to) {
                return;
            }
            if from > 0 && !self.less(from - 1, pivot) {
                from = self.partition_equal(from, to, pivot);
                continue;
            }
            let (middle, was_partitioned) = self.partition(from, to, pivot);
            in_order = was_partitioned;
            let left = middle - from;
            let right = to - middle;
            balanced = left.min(right) >= len / 8;
            if left < right {
                self.quick(from, middle, bad_pivots_max);
                from = middle + 1;
            } else {
                self.quick(middle + 1, to, bad_pivots_max);
                to = middle;
            }
        }
    }

    fn insertion(&mut self, from: usize, to: usize) {
        for place in from + 1..to {
            self.sink_left(place, from);
        }
    }

    /// Moves an element to the left as long as it is less than its neighbour.
    fn sink_left(&mut self, mut place: usize, from: usize) {
        while place > from && self.less(place, place - 1) {
            self.data.swap(place, place - 1);
            place -= 1;
        }
    }

    /// Sorts a slice that is nearly sorted. Returns false if too many elements are out of order.
    fn partial_insertion_sort(&mut self, from: usize, to: usize) -> bool {
        let mut at = from + 1;
        for _ in 0..PARTIAL_STEPS_MAX {
            while at < to && !self.less(at, at - 1) {
                at += 1;
            }
            if at == to {
                return true;
            }
            if to - from < LONG {
                return false;
            }
            self.data.swap(at, at - 1);
            if at - from >= 2 {
                // Like Go, use 0 rather than `from` as the lower bound. This is safe because no element before `from`
                // is greater.
                self.sink_left(at - 1, 0);
            }
            let mut right = at + 1;
            while right < to && self.less(right, right - 1) {
                self.data.swap(right, right - 1);
                right += 1;
            }
        }
        false
    }

    /// Returns the pivot, and the number of swaps that were needed to find it.
    fn choose_pivot(&self, from: usize, to: usize) -> (usize, usize) {
        let len = to - from;
        let mut swaps = 0;
        let quarter = len / 4;
        let mut of = [from + quarter, from + quarter * 2, from + quarter * 3];
        if len >= LONG {
            of = of.map(|at| self.median([at - 1, at, at + 1], &mut swaps));
        }
        (self.median(of, &mut swaps), swaps)
    }

    fn median(&self, mut of: [usize; 3], swaps: &mut usize) -> usize {
        for (one, other) in [(0, 1), (1, 2), (0, 1)] {
            if self.less(of[other], of[one]) {
                *swaps += 1;
                of.swap(one, other);
            }
        }
        of[1]
    }

    /// Moves the elements that are less than the pivot to its left, and all others to its right. Returns the position
    /// of the pivot, and whether no element had to move.
    fn partition(&mut self, from: usize, to: usize, pivot: usize) -> (usize, bool) {
        self.data.swap(from, pivot);
        let mut left = from + 1;
        let mut right = to - 1;
        let mut was_partitioned = true;
        loop {
            while left <= right && self.less(left, from) {
                left += 1;
            }
            while left <= right && !self.less(right, from) {
                right -= 1;
            }
            if left > right {
                break;
            }
            was_partitioned = false;
            self.data.swap(left, right);
            left += 1;
            right -= 1;
        }
        self.data.swap(right, from);
        (right, was_partitioned)
    }

    /// Moves the elements that equal the pivot to the left and the greater ones to the right, assuming that none is
    /// smaller. Returns the index of the first greater element.
    fn partition_equal(&mut self, from: usize, to: usize, pivot: usize) -> usize {
        self.data.swap(from, pivot);
        let mut left = from + 1;
        let mut right = to - 1;
        loop {
            while left <= right && !self.less(from, left) {
                left += 1;
            }
            while left <= right && self.less(from, right) {
                right -= 1;
            }
            if left > right {
                return left;
            }
            self.data.swap(left, right);
            left += 1;
            right -= 1;
        }
    }

    /// Swaps three elements in the middle with pseudo-random ones, which depend only on the length.
    fn shuffle(&mut self, from: usize, to: usize) {
        let len = to - from;
        let mut random = len as u64;
        let mask = (1_u64 << (u64::BITS - random.leading_zeros())) - 1;
        let middle = from + len / 4 * 2;
        for place in middle - 1..=middle + 1 {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            let other = (random & mask) as usize;
            let other = if other >= len { other - len } else { other };
            self.data.swap(place, from + other);
        }
    }

    fn heap(&mut self, from: usize, to: usize) {
        let len = to - from;
        for root in (0..=(len - 1) / 2).rev() {
            self.sift_down(root, len, from);
        }
        for end in (0..len).rev() {
            self.data.swap(from, from + end);
            self.sift_down(0, end, from);
        }
    }

    fn sift_down(&mut self, mut root: usize, end: usize, from: usize) {
        loop {
            let mut child = 2 * root + 1;
            if child >= end {
                return;
            }
            if child + 1 < end && self.less(from + child, from + child + 1) {
                child += 1;
            }
            if !self.less(from + root, from + child) {
                return;
            }
            self.data.swap(from + root, from + child);
            root = child;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The results of Go's `sort.Sort`. Each line has the seed and parameters that generate an input, followed by the
    /// final order of its elements.
    const GOLDEN: &str = include_str!("../../tests/golden/go_sort.txt");

    /// The same pseudo-random numbers as in the program that made the golden file (tests/golden/go_sort.go.txt).
    fn next(state: &mut u64) -> u64 {
        *state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        *state >> 33
    }

    #[test]
    fn equal_elements_have_the_same_order_as_in_go() {
        let mut lines = 0;
        for line in GOLDEN.lines() {
            let mut words = line.split(' ').map(|word| word.parse::<u64>().unwrap());
            let seed = words.next().unwrap();
            let len = words.next().unwrap();
            let kinds = words.next().unwrap();
            let way = words.next().unwrap();
            let expected: Vec<u64> = words.collect();
            let mut state = seed;
            let mut data: Vec<(u64, u64)> = (0..len)
                .map(|number| (next(&mut state) % kinds, number))
                .collect();
            match way {
                // All elements but the last are sorted, like the permissions of a role.
                1 => data[..len as usize - 1].sort_by_key(|element| element.0),
                2 => data.sort_by_key(|element| std::cmp::Reverse(element.0)),
                _ => {}
            }
            sort(&mut data, |one, other| one.0 < other.0);
            let found: Vec<u64> = data.iter().map(|element| element.1).collect();
            assert_eq!(
                found, expected,
                "seed {seed}, {len} elements of {kinds} kinds, way {way}"
            );
            lines += 1;
        }
        assert!(lines > 100);
    }

    /// Uses an adversarial comparison function to force the fallback to heapsort (McIlroy, "A Killer Adversary for
    /// Quicksort"). Elements start with the placeholder value `len`, and the comparison assigns their real values
    /// during the sort so that every pivot turns out badly. The expected digest is printed by
    /// tests/golden/go_sort_worst.go.txt.
    #[test]
    fn the_comparisons_are_those_of_go_for_the_worst_inputs() {
        let mut digest = 0_u64;
        for (len, way) in (13..200).flat_map(|len| (0..4).map(move |way| (len, way))) {
            let value = |at: usize| {
                [
                    len,
                    (len - 1 - at) * (at % 17).min(1),
                    at * at % 5,
                    at.min(len - at),
                ][way]
            };
            let mut values = Vec::from_iter((0..len).map(value));
            let mut fixed = 0;
            let mut candidate = 0;
            let less = std::cell::RefCell::new(|one: usize, other: usize| {
                digest = digest
                    .wrapping_mul(1_000_003)
                    .wrapping_add((one * len + other) as u64);
                if values[one] == len && values[other] == len {
                    values[if other == candidate { other } else { one }] = fixed;
                    fixed += 1;
                }
                candidate = [one, other]
                    .into_iter()
                    .find(|at| values[*at] == len)
                    .unwrap_or(candidate);
                values[one] < values[other]
            });
            let mut data = Vec::from_iter(0..len);
            sort(&mut data, |one, other| less.borrow_mut()(*one, *other));
            assert!(data.is_sorted_by_key(|at| values[*at]));
        }
        assert_eq!(digest, 0x182325f7193917db);
    }
}
