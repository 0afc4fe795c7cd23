//! A bounded table that keeps its heaviest rows, using the Space-Saving algorithm (Metwally, Agrawal and El Abbadi,
//! 2005).
//!
//! A new row inherits the rank of the heaviest dropped row, which gives it a chance to overtake older rows. Its
//! counters still start at zero, so the reported counts are never too high.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::counts::Counts;

/// A table that grows to twice `ROWS` rows, and is cut back to `ROWS` by [`Top::trim`].
pub(crate) struct Top<K, const ROWS: usize> {
    rows: BTreeMap<K, (u64, Counts)>,
    floor: u64,
}

impl<K, const ROWS: usize> Default for Top<K, ROWS> {
    fn default() -> Self {
        Top {
            rows: BTreeMap::new(),
            floor: 0,
        }
    }
}

impl<K: Ord + Clone, const ROWS: usize> Top<K, ROWS> {
    /// Builds a table from exact counts, keeping only the heaviest rows.
    pub(crate) fn of(rows: impl Iterator<Item = (K, Counts)>) -> Self {
        let mut top = Self::default();
        rows.for_each(|(key, counts)| top.add(key, counts));
        top.trim();
        top
    }

    fn add(&mut self, key: K, counts: Counts) {
        self.rows
            .entry(key)
            .or_insert((self.floor, Counts::default()))
            .1
            .add(counts);
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        other
            .rows()
            .for_each(|(key, counts)| self.add(key.clone(), counts));
        if self.rows.len() > 2 * ROWS {
            self.trim();
        }
    }

    pub(crate) fn trim(&mut self) {
        if self.rows.len() <= ROWS {
            return;
        }
        let rank = |(_, (start, counts)): &(K, (u64, Counts))| start.saturating_add(counts.weight());
        let mut rows: Vec<_> = std::mem::take(&mut self.rows).into_iter().collect();
        self.floor = rank(rows.select_nth_unstable_by_key(ROWS, |row| Reverse(rank(row))).1);
        rows.truncate(ROWS);
        self.rows = rows.into_iter().collect();
    }

    pub(crate) fn rows(&self) -> impl Iterator<Item = (&K, Counts)> {
        self.rows.iter().map(|(key, (_, counts))| (key, *counts))
    }
}
