//! A size-limited cache of validated pages.
//!
//! Eviction uses the clock (second-chance) algorithm and favours branch pages, which every lookup passes through. To
//! keep readers from contending, the cache is split into shards, and a shard's lock is never held during I/O.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Mutex;

use mutex::lock;

use crate::page::Page;

const SHARDS: usize = 16;
/// The memory that an entry takes in addition to its page.
const ENTRY_BYTES: usize = 128;
/// How many times the eviction scan (the "clock hand") passes over a page before evicting it. Branch pages get more
/// lives than leaves, because each branch is needed to reach many leaves.
const BRANCH_LIVES: u8 = 3;
const LEAF_LIVES: u8 = 1;

/// A second-chance cache, keyed by page number.
pub(crate) struct Cache {
    shards: Vec<Mutex<Shard>>,
}

struct Shard {
    bytes_max: usize,
    bytes: usize,
    /// Maps each page number to its position in `slots`. We never iterate over this map, so its arbitrary order does
    /// not matter.
    slot_of: HashMap<u64, usize, BuildHasherDefault<PageHasher>>,
    slots: Vec<Slot>,
    hand: usize,
}

struct Slot {
    id: u64,
    lives: u8,
    page: Page,
}

impl Cache {
    pub(crate) fn new(bytes_max: usize) -> Cache {
        let shard = || {
            Mutex::new(Shard {
                bytes_max: bytes_max / SHARDS,
                bytes: 0,
                slot_of: HashMap::default(),
                slots: Vec::new(),
                hand: 0,
            })
        };
        Cache {
            shards: (0..SHARDS).map(|_| shard()).collect(),
        }
    }

    pub(crate) fn get(&self, id: u64) -> Option<Page> {
        lock(self.shard(id)).get(id)
    }

    pub(crate) fn contains(&self, id: u64) -> bool {
        lock(self.shard(id)).slot_of.contains_key(&id)
    }

    /// Adds a page to the cache, replacing any cached page with the same number.
    pub(crate) fn insert(&self, id: u64, page: Page) {
        lock(self.shard(id)).insert(id, page);
    }

    /// Removes a page whose number is about to be reused.
    pub(crate) fn remove(&self, id: u64) {
        lock(self.shard(id)).remove(id);
    }

    fn shard(&self, id: u64) -> &Mutex<Shard> {
        &self.shards[id as usize % SHARDS]
    }
}

impl Shard {
    fn get(&mut self, id: u64) -> Option<Page> {
        let place = *self.slot_of.get(&id)?;
        let slot = &mut self.slots[place];
        slot.lives = if slot.page.is_leaf() {
            LEAF_LIVES
        } else {
            BRANCH_LIVES
        };
        Some(slot.page.clone())
    }

    fn insert(&mut self, id: u64, page: Page) {
        self.remove(id);
        let cost = page.byte_len() + ENTRY_BYTES;
        if cost > self.bytes_max {
            return;
        }
        while self.bytes + cost > self.bytes_max {
            self.evict_one();
        }
        self.bytes += cost;
        self.slot_of.insert(id, self.slots.len());
        // A new leaf is evicted at the first opportunity unless it is read again. This keeps a long scan, which reads
        // each leaf only once, from pushing the useful pages out of the cache.
        let lives = if page.is_leaf() { 0 } else { BRANCH_LIVES };
        self.slots.push(Slot { id, lives, page });
    }

    fn remove(&mut self, id: u64) {
        if let Some(place) = self.slot_of.get(&id).copied() {
            self.take_out(place);
        }
    }

    /// Evicts one page from this shard, which must not be empty. The loop terminates because it decrements `lives` on
    /// each page that it skips, and evicts the first page that has no lives left.
    fn evict_one(&mut self) {
        loop {
            if self.hand >= self.slots.len() {
                self.hand = 0;
            }
            match &mut self.slots[self.hand].lives {
                0 => return self.take_out(self.hand),
                lives => *lives -= 1,
            }
            self.hand += 1;
        }
    }

    fn take_out(&mut self, place: usize) {
        let slot = self.slots.swap_remove(place);
        self.slot_of.remove(&slot.id);
        if let Some(moved) = self.slots.get(place) {
            self.slot_of.insert(moved.id, place);
        }
        self.bytes -= slot.page.byte_len() + ENTRY_BYTES;
    }
}

/// A cheap hasher for page numbers. They are small and dense, so a single multiplication spreads them well enough.
#[derive(Default)]
struct PageHasher(u64);

impl Hasher for PageHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, value: u64) {
        self.0 = (self.0 ^ value)
            .wrapping_mul(0x9E37_79B9_7F4A_7C15)
            .rotate_left(29);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::page::{BRANCH, LEAF, write_header};

    fn page(id: u64, flags: u16) -> Page {
        let mut bytes = vec![0; 1024];
        write_header(&mut bytes, id, flags, 0, 0);
        Page::trusted(Bytes::from(bytes), 0)
    }

    #[test]
    fn the_cache_respects_its_limit_and_keeps_branches_longest() {
        let room = 8;
        let cache = Cache::new(SHARDS * room * (1024 + ENTRY_BYTES));
        // These page numbers all fall into one shard.
        let ids = |from: u64| (from..from + 100).map(|n| n * SHARDS as u64);
        cache.insert(0, page(0, BRANCH));
        let mut held = 0;
        for id in ids(1) {
            cache.insert(id, page(id, LEAF));
            cache.get(0).expect("a branch that is used stays");
            held = ids(1)
                .filter(|id| lock(cache.shard(*id)).slot_of.contains_key(id))
                .count();
            assert!(held < room);
        }
        assert_eq!(held, room - 1);
        cache.remove(0);
        assert!(cache.get(0).is_none());
    }

    #[test]
    fn a_page_too_large_for_the_cache_removes_the_old_one_with_its_number() {
        let cache = Cache::new(SHARDS * 2000);
        cache.insert(5, page(5, LEAF));
        let mut large = vec![0; 4096];
        write_header(&mut large, 5, LEAF, 0, 3);
        cache.insert(5, Page::trusted(Bytes::from(large), 0));
        assert!(cache.get(5).is_none());
    }
}
