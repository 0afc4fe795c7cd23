//! The page allocator, which tracks free pages in memory.
//!
//! A page that a commit replaces cannot be reused straight away, because readers of older states may still need it. It
//! stays pending until a later commit finds that no such reader is left. Allocation always picks the lowest run that
//! fits, which keeps the data near the start of the file and lets `shrink` truncate the end.

use std::collections::{BTreeMap, HashMap};

/// A run of adjacent pages, as `(first page, number of pages)`.
pub(crate) type Run = (u64, u64);

/// We remember where to start searching for `n` consecutive free pages, separately for each `n` up to this value.
const HINTED_MAX: usize = 32;

/// A set of page numbers.
#[derive(Clone, Debug)]
pub(crate) struct PageSet {
    words: Vec<u64>,
    count: u64,
    /// Where to start a search for consecutive pages: the set has no `n` consecutive pages that begin below `hints[n]`.
    /// The last entry is also used for all larger `n`.
    hints: [u64; HINTED_MAX + 1],
}

impl Default for PageSet {
    fn default() -> PageSet {
        PageSet {
            words: Vec::new(),
            count: 0,
            hints: [0; HINTED_MAX + 1],
        }
    }
}

impl PageSet {
    pub(crate) fn len(&self) -> u64 {
        self.count
    }

    pub(crate) fn contains(&self, id: u64) -> bool {
        self.words
            .get((id / 64) as usize)
            .is_some_and(|word| word & (1 << (id % 64)) != 0)
    }

    /// Adds a page. Returns `false` if the set already has it.
    pub(crate) fn insert(&mut self, id: u64) -> bool {
        let word = (id / 64) as usize;
        if word >= self.words.len() {
            self.words.resize(word + 1, 0);
        }
        let bit = 1 << (id % 64);
        if self.words[word] & bit != 0 {
            return false;
        }
        self.words[word] |= bit;
        self.count += 1;
        // The new page may complete a sequence of `length` consecutive pages that starts up to `length - 1` pages
        // earlier. Lower each search hint so that the next search doesn't miss that sequence.
        for (length, hint) in self.hints.iter_mut().enumerate() {
            *hint = (*hint).min((id + 1).saturating_sub(length.max(1) as u64));
        }
        true
    }

    pub(crate) fn remove(&mut self, id: u64) {
        if self.contains(id) {
            self.words[(id / 64) as usize] &= !(1 << (id % 64));
            self.count -= 1;
        }
    }

    /// Adds a range of consecutive pages. Returns `false` if any of them was already in the set.
    pub(crate) fn insert_run(&mut self, run: Run) -> bool {
        let mut fresh = true;
        for id in run.0..run.0 + run.1 {
            fresh &= self.insert(id);
        }
        fresh
    }

    /// Finds the first `length` consecutive pages in the set that are all below page `limit`, and returns the first
    /// page number.
    fn find(&mut self, length: u64, limit: u64) -> Option<u64> {
        let hint = (length as usize).min(HINTED_MAX);
        let mut from = self.hints[1..=hint].iter().copied().max().unwrap_or(0);
        loop {
            let start = self.next(from, true)?;
            if start + length > limit {
                return None;
            }
            let end = self.next(start, false).unwrap_or(self.words.len() as u64 * 64);
            if end - start >= length {
                self.hints[hint] = self.hints[hint].max(if length as usize == hint { start } else { 0 });
                return Some(start);
            }
            from = end;
            if length as usize == hint {
                self.hints[hint] = end;
            }
        }
    }

    /// Finds the first page at or after `from` that is in the set. If `present` is `false`, finds the first page that
    /// is missing from the set instead.
    fn next(&self, from: u64, present: bool) -> Option<u64> {
        let mut word = (from / 64) as usize;
        let mut mask = u64::MAX << (from % 64);
        while word < self.words.len() {
            let bits = if present {
                self.words[word]
            } else {
                !self.words[word]
            } & mask;
            if bits != 0 {
                return Some(word as u64 * 64 + u64::from(bits.trailing_zeros()));
            }
            mask = u64::MAX;
            word += 1;
        }
        None
    }
}

/// The page allocator. Each commit starts with [`Space::begin`], and ends with [`Space::commit`] or
/// [`Space::rollback`].
#[derive(Debug)]
pub(crate) struct Space {
    /// Pages that can be allocated now.
    free: PageSet,
    /// All pages that the newest state does not use. These are the pages in `free`, plus the pages in `pending` that
    /// readers may still need. During a commit, the newest state is the state being built.
    unused: PageSet,
    /// The number of pages that readers of older states still needed when the last commit began.
    held: u64,
    /// The first page that was never allocated.
    high_water: u64,
    /// Pages that have been freed but can't be reused yet. The key is `(freed, born)`, where `freed` is the txid of the
    /// commit that freed the pages and `born` is the txid of the commit that wrote them. A reader still needs the pages
    /// if its snapshot's txid is in `born..freed`.
    pending: BTreeMap<(u64, u64), Vec<Run>>,
    /// Maps the first page of each allocation to the txid of the commit that wrote it, which tells us that readers of
    /// earlier commits don't need those pages.
    ///
    /// We only track this while some reader holds an old state, and treat a missing entry as txid 0. The map is never
    /// iterated, so its random order does not matter.
    born: HashMap<u64, u64>,
    /// Whether the current commit records the pages that it writes in `born`.
    note_born: bool,
    taken: Vec<Run>,
    freed: Vec<Run>,
    high_water_before: u64,
    /// The high-water mark after [`Space::trim`] lowered it. If the current commit hasn't called `trim`, this equals
    /// `high_water_before`.
    trimmed_to: u64,
}

impl Space {
    pub(crate) fn new(high_water: u64) -> Space {
        Space {
            free: PageSet::default(),
            unused: PageSet::default(),
            high_water,
            held: 0,
            pending: BTreeMap::new(),
            born: HashMap::new(),
            note_born: false,
            taken: Vec::new(),
            freed: Vec::new(),
            high_water_before: high_water,
            trimmed_to: high_water,
        }
    }

    /// Marks a page as free. Neither the current state nor any older state that a reader holds may use it.
    pub(crate) fn add_free(&mut self, id: u64) {
        if self.unused.insert(id) {
            self.free.insert(id);
        }
    }

    /// Starts the commit that follows state `current`, and releases the pending pages that no reader needs any more.
    /// `pins` lists the txids of the states that readers hold, in ascending order.
    pub(crate) fn begin(&mut self, current: u64, pins: &[u64]) {
        let reaches = |freed: u64, born: u64| is_needed(pins, freed, born);
        if let Some((freed, _)) = self.pending.keys().next_back() {
            assert!(
                *freed <= current,
                "pages freed by commit {freed} are still in use at state {current}"
            );
        }
        let free = &mut self.free;
        self.held = 0;
        self.pending.retain(|(freed, born), runs| {
            let keep = reaches(*freed, *born);
            if keep {
                self.held += runs.iter().map(|run| run.1).sum::<u64>();
            } else {
                for run in runs {
                    assert!(free.insert_run(*run), "page {} was freed twice", run.0);
                }
            }
            keep
        });
        self.note_born = pins.first().is_some_and(|oldest| *oldest < current);
        if !self.note_born {
            self.born = HashMap::new();
        }
        self.high_water_before = self.high_water;
        self.trimmed_to = self.high_water;
    }

    /// Lowers the high-water mark to the end of the last page that is in use. Call it after [`Space::begin`].
    pub(crate) fn trim(&mut self) {
        while self.free.contains(self.high_water - 1) {
            self.high_water -= 1;
            self.free.remove(self.high_water);
            self.unused.remove(self.high_water);
        }
        self.trimmed_to = self.high_water;
    }

    /// The number of pages below `limit` that can be allocated now.
    pub(crate) fn reusable_below(&self, limit: u64) -> u64 {
        let whole = (limit / 64) as usize;
        let rest = limit % 64;
        let words = &self.free.words[..whole.min(self.free.words.len())];
        let last = self
            .free
            .words
            .get(whole)
            .map_or(0, |word| word & ((1 << rest) - 1));
        words
            .iter()
            .chain([&last])
            .map(|word| u64::from(word.count_ones()))
            .sum()
    }

    /// Whether a run of `length` free pages ends at or below `limit`.
    pub(crate) fn has_run_below(&mut self, length: u64, limit: u64) -> bool {
        self.free.find(length, limit).is_some()
    }

    /// Allocates the lowest run of free pages that is long enough. If there is none, the run begins at the
    /// high-water mark.
    pub(crate) fn take(&mut self, length: u64) -> u64 {
        let id = self.free.find(length, self.high_water).unwrap_or(self.high_water);
        if id == self.high_water {
            self.high_water += length;
        } else {
            for id in id..id + length {
                self.free.remove(id);
                self.unused.remove(id);
            }
        }
        self.taken.push((id, length));
        id
    }

    /// Frees consecutive pages that the new state no longer uses. Returns `false` if any of them was already free,
    /// which means that the tree or the stored freelist is damaged and the commit must be rolled back.
    #[must_use]
    pub(crate) fn free_run(&mut self, run: Run) -> bool {
        if (run.0..run.0 + run.1).any(|id| self.unused.contains(id)) {
            return false;
        }
        self.unused.insert_run(run);
        self.freed.push(run);
        true
    }

    /// Ends a successful commit. Returns the number of pages that it freed.
    pub(crate) fn commit(&mut self, txid: u64) -> u64 {
        let mut pages = 0;
        for run in std::mem::take(&mut self.freed) {
            pages += run.1;
            let born = self.born.remove(&run.0).unwrap_or(0);
            self.pending.entry((txid, born)).or_default().push(run);
        }
        for (id, _) in self.taken.drain(..) {
            if self.note_born {
                self.born.insert(id, txid);
            }
        }
        pages
    }

    /// Ends a failed commit.
    pub(crate) fn rollback(&mut self) {
        for (id, length) in std::mem::take(&mut self.freed) {
            (id..id + length).for_each(|id| self.unused.remove(id));
        }
        let trimmed = (self.trimmed_to, self.high_water_before - self.trimmed_to);
        let taken = std::mem::take(&mut self.taken);
        let below = taken.into_iter().filter(|run| run.0 < self.trimmed_to);
        for run in below.chain([trimmed]) {
            self.free.insert_run(run);
            self.unused.insert_run(run);
        }
        self.high_water = self.high_water_before;
    }

    pub(crate) fn high_water(&self) -> u64 {
        self.high_water
    }

    /// Whether a commit may overwrite a page.
    pub(crate) fn is_reusable(&self, id: u64) -> bool {
        id >= self.high_water || self.free.contains(id)
    }

    /// The number of pages that the newest state does not use.
    ///
    /// bbolt counts a page as free only once the next commit may reuse it. After a deletion, the "size in use"
    /// therefore drops one write later in bbolt than it does here.
    pub(crate) fn free_pages(&self) -> u64 {
        self.unused.len()
    }

    /// The number of free pages that later commits cannot use yet, because a reader needs them.
    pub(crate) fn held_pages(&self) -> u64 {
        self.held
    }

    /// The number of freed pages that readers still need. `pins` lists the txids of the readers' snapshots in ascending
    /// order.
    pub(crate) fn held_by(&self, pins: &[u64]) -> u64 {
        let held = self
            .pending
            .iter()
            .filter(|((freed, born), _)| is_needed(pins, *freed, *born));
        held.flat_map(|(_, runs)| runs).map(|run| run.1).sum()
    }

    /// All pages that the newest state does not use.
    pub(crate) fn unused(&self) -> PageSet {
        self.unused.clone()
    }
}

/// Whether any reader still needs the pages that were written by the commit with txid `born` and freed by the commit
/// with txid `freed`. `pins` lists the txids of the readers' snapshots in ascending order.
fn is_needed(pins: &[u64], freed: u64, born: u64) -> bool {
    let at = pins.partition_point(|pin| *pin < born);
    pins.get(at).is_some_and(|pin| *pin < freed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn space(high_water: u64, free: &[u64]) -> Space {
        let mut space = Space::new(high_water);
        free.iter().for_each(|id| space.add_free(*id));
        space
    }

    #[test]
    fn the_lowest_run_that_is_long_enough_is_allocated() {
        let mut space = space(200, &[5, 7, 8, 63, 64, 65, 66, 100]);
        space.begin(1, &[]);
        assert_eq!(space.take(2), 7);
        assert_eq!(space.take(1), 5);
        assert_eq!(space.take(3), 63);
        assert_eq!(space.take(2), 200);
        assert_eq!(space.take(1), 66);
        assert_eq!(space.take(40), 202);
        assert_eq!(space.take(1), 100);
        assert_eq!((space.take(1), space.high_water()), (242, 243));
        space.rollback();
        assert_eq!((space.high_water(), space.free.len()), (200, 8));
        space.begin(1, &[]);
        assert_eq!((space.take(4), space.take(2)), (63, 7));
    }

    #[test]
    fn the_search_with_hints_agrees_with_a_plain_search() {
        for seed in 0..200 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut set = PageSet::default();
            for _ in 0..300 {
                let id = random.u64(2..500);
                match random.u8(0..3) {
                    0 => set.remove(id),
                    1 => {
                        set.insert_run((id, random.u64(1..5)));
                    }
                    _ => {
                        let length = random.u64(1..40);
                        let plain = (0..490).find(|at| (*at..at + length).all(|id| set.contains(id)));
                        let plain = plain.filter(|at| at + length <= 490);
                        assert_eq!(set.find(length, 490), plain, "seed {seed}");
                        if let Some(at) = plain {
                            (at..at + length).for_each(|id| set.remove(id));
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn a_freed_page_is_not_reused_while_a_reader_needs_it() {
        let mut space = space(10, &[]);
        space.begin(1, &[1]);
        assert!(space.free_run((5, 2)));
        assert_eq!(space.commit(2), 2);
        space.begin(2, &[1, 2]);
        assert_eq!(space.free.len(), 0);
        // Commit 3 writes the page and commit 4 frees it, while a reader still holds state 1.
        let id = space.take(1);
        space.commit(3);
        space.begin(3, &[1]);
        assert!(space.free_run((id, 1)));
        space.commit(4);
        space.begin(4, &[1, 3]);
        assert_eq!(space.free.len(), 0, "state 3 reaches it");
        space.commit(5);
        space.begin(5, &[1, 4]);
        assert_eq!(space.free.len(), 1, "state 1 never did");
        assert_eq!(space.unused().len(), 3);
        space.begin(5, &[4]);
        assert_eq!(space.free.len(), 3);
    }

    #[test]
    fn a_run_that_is_partly_free_is_not_freed_again() {
        let mut space = space(10, &[4]);
        space.begin(1, &[]);
        assert!(!space.free_run((3, 2)));
        assert!(space.free_run((5, 1)));
        assert!(!space.free_run((5, 1)));
        space.rollback();
        space.begin(1, &[]);
        assert!(space.free_run((5, 1)));
        assert_eq!((space.free.len(), space.unused().len()), (1, 2));
    }

    #[test]
    #[should_panic(expected = "page 5 was freed twice")]
    fn a_page_that_becomes_free_twice_is_a_bug() {
        let mut space = space(10, &[]);
        space.pending.insert((2, 0), vec![(5, 1), (5, 1)]);
        space.begin(2, &[]);
    }

    #[test]
    #[should_panic(expected = "pages freed by commit 3 are still in use at state 2")]
    fn reusing_a_page_of_the_newest_state_is_a_bug() {
        let mut space = space(10, &[]);
        space.begin(2, &[]);
        assert!(space.free_run((5, 1)));
        space.commit(3);
        space.begin(2, &[]);
    }
}
