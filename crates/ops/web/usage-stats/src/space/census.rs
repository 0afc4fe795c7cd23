//! The result of scanning the store: the space used by each prefix at one revision, plus samples of earlier sizes for
//! computing growth.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use api::clock::Instant;
use types::Revision;

use super::ranking::{RankedKey, Ranking};
use crate::prefix;

/// The maximum number of prefixes in the table.
const PREFIXES_MAX: usize = 4000;
/// When the table is full, sibling prefixes are folded into their parent's row, provided that there are at least this
/// many.
const FOLDED_MIN: usize = 32;
/// How many earlier sizes we keep for each [`Period`], in order to compute growth.
const SAMPLES: usize = 5;

/// The period over which growth is measured.
#[derive(Clone, Copy, Debug)]
pub enum Period {
    /// At least 60 minutes, usually less than 75.
    Hour,
    /// At least 24 hours, usually less than 30.
    Day,
}

impl Period {
    /// The positions of this period's samples in `Tally::earlier`, oldest first.
    fn samples(self) -> Range<usize> {
        self as usize * SAMPLES..(self as usize + 1) * SAMPLES
    }

    fn step(self) -> Duration {
        Duration::from_secs([3600, 86_400][self as usize]) / (SAMPLES as u32 - 1)
    }
}

/// The space used by a set of keys. Sizes are those of the stored key-value pairs, without page overhead.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    /// The keys that exist.
    pub keys: u64,
    /// The size of their newest revisions.
    pub bytes: u64,
    /// The number of superseded revisions and tombstones, which a compaction can remove.
    pub old_revisions: u64,
    /// Their size.
    pub old_bytes: u64,
    /// The revision of the last stored change.
    pub last_revision: Revision,
    pub(super) earlier: [u64; 2 * SAMPLES],
    /// Whether this row also counts the keys of all longer prefixes that begin with its prefix.
    is_folded: bool,
}

impl Tally {
    /// The size of all revisions.
    pub fn total(&self) -> u64 {
        self.bytes + self.old_bytes
    }

    /// The change of the total since [`Census::since`].
    pub fn growth(&self, period: Period) -> i64 {
        self.total() as i64 - self.earlier[period.samples().start] as i64
    }

    /// Whether this row also counts the keys of all longer prefixes that begin with its prefix. Rows are merged in this
    /// way when the table is full.
    pub fn is_folded(&self) -> bool {
        self.is_folded
    }

    /// Adds `other`.
    pub fn add(&mut self, other: &Tally) {
        self.keys += other.keys;
        self.bytes += other.bytes;
        self.old_revisions += other.old_revisions;
        self.old_bytes += other.old_bytes;
        self.last_revision = self.last_revision.max(other.last_revision);
        self.earlier
            .iter_mut()
            .zip(other.earlier)
            .for_each(|(sum, bytes)| *sum += bytes);
    }
}

/// The result of a scan of the store. Each key is counted in exactly one row.
#[derive(Clone, Default)]
pub struct Census {
    /// The revision that was counted.
    pub revision: Revision,
    /// The time at which the store was at `revision`.
    pub at: Instant,
    /// The keys whose prefixes did not fit into the table.
    pub others: Tally,
    pub(super) compacted: Revision,
    pub(super) is_counted: bool,
    pub(super) largest: Ranking,
    pub(super) most_revised: Ranking,
    prefixes: BTreeMap<Box<[u8]>, Tally>,
    /// Whether the table is full and has no more rows that could be merged to make room.
    is_full: bool,
    sampled_at: [Instant; 2 * SAMPLES],
}

impl Census {
    pub(super) fn new(revision: Revision, at: Instant) -> Census {
        Census {
            revision,
            at,
            sampled_at: [at; 2 * SAMPLES],
            ..Census::default()
        }
    }

    /// One row for each prefix, as defined by [`prefix::of`], in key order.
    pub fn prefixes(&self) -> impl ExactSizeIterator<Item = (&[u8], &Tally)> {
        self.prefixes.iter().map(|(prefix, tally)| (&prefix[..], tally))
    }

    /// The rows, added up by their shorter [`prefix::two_segments`] prefix.
    pub fn by_two_segments(&self) -> BTreeMap<&[u8], Tally> {
        let mut sums = BTreeMap::<_, Tally>::new();
        for (prefix, tally) in self.prefixes() {
            sums.entry(prefix::two_segments(prefix)).or_default().add(tally);
        }
        sums
    }

    /// The sum of all keys.
    pub fn total(&self) -> Tally {
        let mut sum = self.others;
        self.prefixes.values().for_each(|tally| sum.add(tally));
        sum
    }

    /// The keys that take the most space, counting both key and value.
    pub fn largest(&self) -> &[RankedKey] {
        self.largest.shown()
    }

    /// The keys with the most stored revisions since they were created.
    pub fn most_revised(&self) -> &[RankedKey] {
        self.most_revised.shown()
    }

    /// The time from which [`Tally::growth`] is measured.
    pub fn since(&self, period: Period) -> Instant {
        self.sampled_at[period.samples().start]
    }

    /// Applies `change` to the row in which `key` is counted.
    pub(super) fn change(&mut self, key: &[u8], change: impl FnOnce(&mut Tally)) {
        let own = prefix::of(key);
        if let Some(tally) = self.prefixes.get_mut(own) {
            return change(tally);
        }
        if self.prefixes.len() >= PREFIXES_MAX && !self.is_full {
            self.fold();
        }
        let mut parent = prefix::parent(own);
        while !parent.is_empty() {
            match self.prefixes.get_mut(parent) {
                Some(tally) if tally.is_folded => return change(tally),
                _ => parent = prefix::parent(parent),
            }
        }
        change(match self.is_full {
            true => &mut self.others,
            false => self.prefixes.entry(own.into()).or_default(),
        });
    }

    /// Makes room by finding the parent with the most children and merging all its descendants into one row.
    fn fold(&mut self) {
        let mut children = BTreeMap::<&[u8], usize>::new();
        for prefix in self.prefixes.keys() {
            *children.entry(prefix::parent(prefix)).or_default() += 1;
        }
        children.retain(|parent, count| !parent.is_empty() && *count >= FOLDED_MIN);
        let Some((parent, _)) = children.into_iter().max_by_key(|(_, count)| *count) else {
            self.is_full = true;
            return;
        };
        let parent = Box::<[u8]>::from(parent);
        let mut sum = Tally::default();
        self.prefixes.retain(|prefix, tally| {
            let is_below = prefix.starts_with(&parent);
            if is_below {
                sum.add(tally);
            }
            !is_below
        });
        sum.is_folded = true;
        self.prefixes.insert(parent, sum);
    }

    /// Resets the counts in preparation for a full scan, but keeps the samples of earlier sizes. If the table is full,
    /// its smallest rows are dropped first, until a quarter of the table is free.
    pub(super) fn clear(&mut self) {
        self.prefixes.retain(|_, tally| tally.total() > 0);
        if std::mem::take(&mut self.is_full) {
            let mut rows: Vec<_> = std::mem::take(&mut self.prefixes).into_iter().collect();
            rows.sort_by_key(|(_, tally)| tally.total());
            let dropped = rows.len().saturating_sub(PREFIXES_MAX * 3 / 4);
            rows.drain(..dropped)
                .for_each(|(_, tally)| self.others.add(&tally));
            self.prefixes = rows.into_iter().collect();
        }
        for tally in self.prefixes.values_mut().chain([&mut self.others]) {
            (tally.keys, tally.bytes, tally.old_revisions, tally.old_bytes) = (0, 0, 0, 0);
        }
        (self.largest, self.most_revised) = Default::default();
    }

    /// Records the current sizes as a sample for each period whose next sample is due. If samples were missed during a
    /// long pause, they get the current sizes too.
    pub(super) fn sample(&mut self) {
        for period in [Period::Hour, Period::Day] {
            let Range { start, end } = period.samples();
            let pause = self.at.saturating_since(self.sampled_at[end - 1]);
            for _ in 0..(pause.as_secs() / period.step().as_secs()).min(SAMPLES as u64 - 1) {
                self.sampled_at.copy_within(start + 1..end, start);
                self.sampled_at[end - 1] = self.at;
                for tally in self.prefixes.values_mut().chain([&mut self.others]) {
                    tally.earlier.copy_within(start + 1..end, start);
                    tally.earlier[end - 1] = tally.total();
                }
            }
        }
    }
}
