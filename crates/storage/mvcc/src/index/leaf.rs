//! The leaves of the key index, which store adjacent keys in a compact form.
//!
//! A leaf that is shared with a reader has to be copied before it changes, so it is laid out to need only a few
//! allocations. One vector holds the bytes of all keys, and a second holds a 36-byte slot with each key's newest
//! revision. A third holds a [`History`] for only those keys that have older revisions. The prefix that all keys share
//! is stored once:
//!
//! ```text
//! keys: | prefix | suffix of key 0 | suffix of key 1 | ...      slots[n].key_end: the end of the suffix of key n
//! ```

use std::cmp::Ordering;
use std::ops::Range;

use types::Revision;

use super::history::{History, KeyRevision};
use super::{KeyInfo, Newest, Size, Totals};
use crate::Rev;

/// The maximum number of keys in a leaf. It must be below 127, because `Slot::bits` has only 7 bits for the position of
/// a key's history within the leaf.
pub(super) const LEAF_KEYS_MAX: usize = 64;
/// The maximum total size of the keys in a leaf, unless it holds only one key.
const LEAF_BYTES_MAX: usize = 16 << 10;
/// How much spare capacity to add when a vector grows. Doubling, as `Vec` does by default, would waste memory.
const SPARE_KEYS: usize = 4;
const SPARE_BYTES: usize = 96;

const HISTORY_MASK: u64 = 0x7f;
const DELETED: u64 = 1 << 7;
const LEASED: u64 = 1 << 8;
const VERSION_SHIFT: u32 = 9;

/// A key's version must be below this limit to fit into its bit field in the index. In practice, no key is written that
/// often.
pub(crate) const VERSION_LIMIT: i64 = 1 << 54;

/// The newest revision of a key.
#[derive(Clone, Copy, Debug)]
#[repr(Rust, packed(4))]
struct Slot {
    main: Revision,
    create: Revision,
    /// Several fields packed into one word. From the highest bit down, they are the key's version, the `LEASED` flag,
    /// the `DELETED` flag and the history number. The history number is an index into `Leaf::histories` plus one, or
    /// zero if the key has no older revisions.
    bits: u64,
    sub: u32,
    key_end: u32,
    /// See [`Newest::bytes`].
    bytes: u32,
}

impl Slot {
    fn is_deleted(&self) -> bool {
        self.bits & DELETED != 0
    }

    fn version(&self) -> i64 {
        (self.bits >> VERSION_SHIFT) as i64
    }

    fn history(&self) -> Option<usize> {
        ((self.bits & HISTORY_MASK) as usize).checked_sub(1)
    }

    fn set_history(&mut self, position: Option<usize>) {
        self.bits = self.bits & !HISTORY_MASK | position.map_or(0, |position| position as u64 + 1);
    }

    fn revision(&self) -> KeyRevision {
        KeyRevision::new(
            (self.main, self.sub),
            self.create,
            self.version(),
            self.is_deleted(),
        )
    }

    fn newest(&self) -> Newest {
        Newest {
            leased: self.bits & LEASED != 0,
            bytes: self.bytes,
        }
    }

    fn is_compactable(&self) -> bool {
        self.bits & (DELETED | HISTORY_MASK) != 0
    }
}

/// The first revision of a key in the index.
#[derive(Clone, Copy, Debug)]
pub(super) struct FirstRevision {
    pub create: Revision,
    pub version: i64,
    pub newest: Newest,
    pub tombstone: bool,
}

/// Adjacent keys in ascending order.
#[derive(Debug, Default)]
pub(super) struct Leaf {
    keys: Vec<u8>,
    /// The size of the common prefix at the start of `keys`.
    prefix_len: usize,
    slots: Vec<Slot>,
    histories: Vec<History>,
    totals: Totals,
}

impl Clone for Leaf {
    fn clone(&self) -> Leaf {
        let mut keys = Vec::with_capacity(self.keys.len() + SPARE_BYTES / 2);
        keys.extend_from_slice(&self.keys);
        let mut slots = Vec::with_capacity(self.slots.len() + 1);
        slots.extend_from_slice(&self.slots);
        Leaf {
            keys,
            slots,
            histories: self.histories.clone(),
            ..*self
        }
    }
}

impl Leaf {
    /// An empty leaf with room for this many keys.
    pub(super) fn with_capacity(keys: usize) -> Leaf {
        Leaf {
            slots: Vec::with_capacity(keys),
            ..Leaf::default()
        }
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn totals(&self) -> Totals {
        self.totals
    }

    pub(super) fn is_overfull(&self) -> bool {
        self.slots.len() > LEAF_KEYS_MAX || self.keys.len() > LEAF_BYTES_MAX && self.slots.len() > 1
    }

    /// Whether this leaf and `other` together would fill at most half a leaf.
    pub(super) fn can_append(&self, other: &Leaf) -> bool {
        self.slots.len() + other.slots.len() <= LEAF_KEYS_MAX / 2
            && self.keys.len() + other.keys.len() <= LEAF_BYTES_MAX / 2
    }

    fn prefix(&self) -> &[u8] {
        &self.keys[..self.prefix_len]
    }

    fn suffix_start(&self, position: usize) -> usize {
        position
            .checked_sub(1)
            .map_or(self.prefix_len, |before| self.slots[before].key_end as usize)
    }

    /// The key without the common prefix.
    fn suffix(&self, position: usize) -> &[u8] {
        &self.keys[self.suffix_start(position)..self.slots[position].key_end as usize]
    }

    pub(super) fn key(&self, position: usize) -> Vec<u8> {
        [self.prefix(), self.suffix(position)].concat()
    }

    /// Calls `each` with the position and the full key for every position in `positions`. Stops and returns `false` as
    /// soon as `each` returns `false`.
    pub(super) fn for_keys(
        &self,
        positions: Range<usize>,
        mut each: impl FnMut(usize, &[u8]) -> bool,
    ) -> bool {
        let mut key = self.prefix().to_vec();
        for position in positions {
            key.truncate(self.prefix_len);
            key.extend_from_slice(self.suffix(position));
            if !each(position, &key) {
                return false;
            }
        }
        true
    }

    pub(super) fn is_at(&self, position: usize, key: &[u8]) -> bool {
        key.strip_prefix(self.prefix())
            .is_some_and(|suffix| suffix == self.suffix(position))
    }

    /// The position of the key, or the position at which to insert it.
    pub(super) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let Some(suffix) = key.strip_prefix(self.prefix()) else {
            return Err(if key < self.prefix() { 0 } else { self.slots.len() });
        };
        let mut low = 0;
        let mut high = self.slots.len();
        while low < high {
            let middle = (low + high) / 2;
            match self.suffix(middle).cmp(suffix) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// The current state of the key, if it exists.
    pub(super) fn current(&self, position: usize) -> Option<KeyInfo> {
        let slot = &self.slots[position];
        let info = KeyInfo {
            modified: Rev::new(slot.main, i64::from(slot.sub)),
            create: slot.create,
            version: slot.version(),
            leased: slot.bits & LEASED != 0,
            bytes: slot.bytes,
        };
        (!slot.is_deleted()).then_some(info)
    }

    /// The current size of the key, which is nothing if it is deleted.
    pub(super) fn size(&self, position: usize) -> Size {
        let slot = &self.slots[position];
        Size {
            keys: (!slot.is_deleted()).into(),
            bytes: slot.bytes.into(),
        }
    }

    /// The state of the key at revision `at`, if it existed.
    pub(super) fn get(&self, position: usize, at: Revision) -> Option<KeyInfo> {
        let slot = &self.slots[position];
        if { slot.main } <= at {
            return self.current(position);
        }
        self.histories[slot.history()?].find(at)?.info()
    }

    /// The newest put or deletion up to `at`.
    pub(super) fn last_change(&self, position: usize, at: Revision) -> Option<KeyRevision> {
        let slot = &self.slots[position];
        if { slot.main } <= at {
            return Some(slot.revision());
        }
        self.histories[slot.history()?].find(at)
    }

    /// Returns the key's newest revision at or below `at`, provided that it survives a compaction at `at`. The boolean
    /// says whether that revision is a tombstone.
    pub(super) fn kept(&self, position: usize, at: Revision) -> Option<(Rev, bool)> {
        let revision = self.last_change(position, at)?;
        revision
            .is_kept_at(at)
            .then(|| (revision.rev(), revision.is_tombstone()))
    }

    /// Inserts a new key with its first revision.
    pub(super) fn insert(&mut self, position: usize, key: &[u8], rev: (Revision, u32), first: FirstRevision) {
        if self.slots.is_empty() {
            self.keys = key.to_vec();
            self.prefix_len = key.len();
        }
        let common = common_len(self.prefix(), key);
        if common < self.prefix_len {
            self.shorten_prefix(common);
        }
        let suffix = &key[self.prefix_len..];
        let start = self.suffix_start(position);
        if self.keys.capacity() - self.keys.len() < suffix.len() {
            self.keys.reserve_exact(suffix.len() + SPARE_BYTES);
        }
        if self.slots.capacity() == self.slots.len() {
            self.slots.reserve_exact(SPARE_KEYS);
        }
        if position == self.slots.len() {
            self.keys.extend_from_slice(suffix);
        } else {
            self.keys.splice(start..start, suffix.iter().copied());
        }
        let mut bits = (first.version as u64) << VERSION_SHIFT;
        bits |= if first.tombstone { DELETED } else { 0 } | if first.newest.leased { LEASED } else { 0 };
        let slot = Slot {
            main: rev.0,
            sub: rev.1,
            create: first.create,
            bits,
            key_end: start as u32,
            bytes: if first.tombstone { 0 } else { first.newest.bytes },
        };
        self.slots.insert(position, slot);
        for slot in &mut self.slots[position..] {
            slot.key_end += suffix.len() as u32;
        }
        self.totals.live += u64::from(!first.tombstone);
        self.totals.bytes += u64::from(slot.bytes);
        self.totals.compactable += u64::from(first.tombstone);
        self.totals.newest = self.totals.newest.max(rev.0);
    }

    fn shorten_prefix(&mut self, len: usize) {
        let grown = self.prefix_len - len;
        let mut keys = Vec::with_capacity(self.keys.len() + grown * self.slots.len() + SPARE_BYTES);
        keys.extend_from_slice(&self.keys[..len]);
        for position in 0..self.slots.len() {
            keys.extend_from_slice(&self.keys[len..self.prefix_len]);
            keys.extend_from_slice(self.suffix(position));
        }
        for (position, slot) in self.slots.iter_mut().enumerate() {
            slot.key_end += (grown * position) as u32;
        }
        self.keys = keys;
        self.prefix_len = len;
    }

    /// Records a put for a key that is already in the leaf. If the key was deleted, this creates it again.
    pub(super) fn put(&mut self, position: usize, rev: (Revision, u32), newest: Newest) {
        self.add_to_history(position);
        let slot = &mut self.slots[position];
        let version = if slot.is_deleted() { 1 } else { slot.version() + 1 };
        if slot.is_deleted() {
            slot.create = rev.0;
            self.totals.live += 1;
        }
        (slot.main, slot.sub) = rev;
        self.totals.bytes = self.totals.bytes - u64::from(slot.bytes) + u64::from(newest.bytes);
        slot.bytes = newest.bytes;
        let lease = if newest.leased { LEASED } else { 0 };
        slot.bits = slot.bits & HISTORY_MASK | lease | (version as u64) << VERSION_SHIFT;
        self.totals.newest = self.totals.newest.max(rev.0);
    }

    /// Deletes a key that exists.
    pub(super) fn delete(&mut self, position: usize, rev: (Revision, u32)) {
        self.add_to_history(position);
        let slot = &mut self.slots[position];
        let version = slot.version() + 1;
        (slot.main, slot.sub) = rev;
        slot.bits = slot.bits & HISTORY_MASK | DELETED | (version as u64) << VERSION_SHIFT;
        self.totals.live -= 1;
        self.totals.bytes -= u64::from(std::mem::take(&mut slot.bytes));
        self.totals.newest = self.totals.newest.max(rev.0);
    }

    /// Deletes the existing keys at `positions`. `next` returns the revision of each tombstone.
    pub(super) fn delete_all(
        &mut self,
        positions: Range<usize>,
        next: &mut impl FnMut(&[u8], KeyInfo) -> (Revision, u32),
    ) {
        let slots = self.slots[positions.clone()].iter();
        self.histories
            .reserve_exact(slots.filter(|slot| !slot.is_compactable()).count());
        let mut key = self.prefix().to_vec();
        for position in positions {
            if let Some(previous) = self.current(position) {
                key.truncate(self.prefix_len);
                key.extend_from_slice(self.suffix(position));
                self.delete(position, next(&key, previous));
            }
        }
    }

    /// Copies the newest revision of a key to its history.
    fn add_to_history(&mut self, position: usize) {
        let slot = &mut self.slots[position];
        let revision = slot.revision();
        self.totals.compactable += u64::from(!slot.is_compactable());
        match slot.history() {
            Some(history) => self.histories[history].push(revision),
            None => {
                slot.set_history(Some(self.histories.len()));
                if self.histories.capacity() == self.histories.len() {
                    self.histories.reserve_exact(SPARE_KEYS);
                }
                self.histories.push(History::new(revision));
            }
        }
    }

    /// Drops the revisions that a compaction at `at` discards, along with any keys that have no revisions left.
    pub(super) fn compact(&mut self, at: Revision) {
        let is_kept = |slot: &Slot| ({ slot.main } > at) || slot.revision().is_kept_at(at);
        let kept: Vec<usize> = (0..self.len())
            .filter(|&position| is_kept(&self.slots[position]))
            .collect();
        let mut compacted = Leaf::with_prefix_of(
            kept.first()
                .zip(kept.last())
                .map(|(&a, &b)| [(&*self, a), (&*self, b)]),
        );
        for position in kept {
            let slot = self.slots[position];
            let history = slot.history().filter(|_| { slot.main } > at).and_then(|history| {
                let mut history = self.histories[history].clone();
                history.compact(at).then_some(history)
            });
            compacted.push(slot, history, self.prefix(), self.suffix(position));
        }
        compacted.shrink();
        *self = compacted;
    }

    /// Creates an empty leaf, and sets its shared key prefix to the common prefix of the first and last keys that it
    /// will hold. `ends` identifies those two keys by their current leaf and position.
    fn with_prefix_of(ends: Option<[(&Leaf, usize); 2]>) -> Leaf {
        let Some([first, last]) = ends.map(|ends| ends.map(|(leaf, position)| leaf.key(position))) else {
            return Leaf::default();
        };
        let prefix_len = common_len(&first, &last);
        Leaf {
            keys: first[..prefix_len].to_vec(),
            prefix_len,
            ..Leaf::default()
        }
    }

    /// Appends a key, which consists of `prefix` and `suffix`.
    fn push(&mut self, mut slot: Slot, history: Option<History>, prefix: &[u8], suffix: &[u8]) {
        self.keys
            .extend_from_slice(&prefix[self.prefix_len.min(prefix.len())..]);
        self.keys
            .extend_from_slice(&suffix[self.prefix_len.saturating_sub(prefix.len())..]);
        slot.key_end = self.keys.len() as u32;
        slot.set_history(history.is_some().then_some(self.histories.len()));
        self.histories.extend(history);
        self.totals.live += u64::from(!slot.is_deleted());
        self.totals.bytes += u64::from(slot.bytes);
        self.totals.compactable += u64::from(slot.is_compactable());
        self.totals.newest = self.totals.newest.max(slot.main);
        self.slots.push(slot);
    }

    /// Moves the key at `position` and all later keys into a new leaf. Both leaves must end up with at least one key.
    pub(super) fn split_off(&mut self, position: usize) -> Leaf {
        let mut left = Leaf::with_prefix_of(Some([(self, 0), (self, position - 1)]));
        left.copy_from(self, 0..position);
        let mut right = Leaf::with_prefix_of(Some([(self, position), (self, self.len() - 1)]));
        right.copy_from(self, position..self.len());
        *self = left;
        right
    }

    /// Appends the keys of the next leaf.
    pub(super) fn append(&mut self, right: &Leaf) {
        if right.len() == 0 {
            return;
        }
        let first = if self.len() == 0 { (right, 0) } else { (&*self, 0) };
        let mut joined = Leaf::with_prefix_of(Some([first, (right, right.len() - 1)]));
        joined.copy_from(self, 0..self.len());
        joined.copy_from(right, 0..right.len());
        *self = joined;
    }

    fn copy_from(&mut self, other: &Leaf, positions: Range<usize>) {
        let suffix_bytes = other.suffix_start(positions.end) - other.suffix_start(positions.start);
        let prefix_bytes = other.prefix_len.saturating_sub(self.prefix_len) * positions.len();
        self.keys.reserve_exact(suffix_bytes + prefix_bytes + SPARE_BYTES);
        self.slots.reserve_exact(positions.len() + SPARE_KEYS);
        for position in positions {
            let slot = other.slots[position];
            let history = slot.history().map(|history| other.histories[history].clone());
            self.push(slot, history, other.prefix(), other.suffix(position));
        }
    }

    /// Frees unused capacity.
    pub(super) fn shrink(&mut self) {
        self.keys.shrink_to_fit();
        self.slots.shrink_to_fit();
        self.histories.shrink_to_fit();
    }

    /// The approximate heap memory used by this leaf, not counting what each `History` allocates for its revisions.
    pub(super) fn heap_bytes(&self) -> usize {
        self.keys.capacity()
            + self.slots.capacity() * size_of::<Slot>()
            + self.histories.capacity() * size_of::<History>()
    }

    /// Calls `each` with all revisions of a key, oldest first. Only the last comes with its [`Newest`].
    pub(super) fn for_revisions(&self, position: usize, mut each: impl FnMut(KeyRevision, Newest)) {
        let slot = &self.slots[position];
        if let Some(history) = slot.history() {
            let older = self.histories[history].to_vec();
            older
                .into_iter()
                .for_each(|revision| each(revision, Newest::default()));
        }
        each(slot.revision(), slot.newest());
    }

    /// All revisions of a key, oldest first.
    #[cfg(test)]
    pub(super) fn revisions(&self, position: usize) -> Vec<KeyRevision> {
        let mut revisions = Vec::new();
        self.for_revisions(position, |revision, _| revisions.push(revision));
        revisions
    }
}

/// The length of the common prefix.
pub fn common_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

const _: () = assert!(size_of::<Slot>() == 36);
const _: () = assert!(LEAF_KEYS_MAX < HISTORY_MASK as usize);
