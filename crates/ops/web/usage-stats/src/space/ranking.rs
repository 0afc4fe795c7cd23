//! A ranking of the top keys by one measure, such as their size or their number of revisions.

use mvcc::Rev;

use crate::client::cut;
use crate::message::KEY_BYTES_MAX;

const SHOWN: usize = 50;
/// We keep more keys than we show, so that there are replacements when shown keys are changed or deleted.
const KEPT: usize = 2 * SHOWN;

/// A key and its measure.
#[derive(Clone, Debug)]
pub struct RankedKey {
    /// The key, or its beginning.
    pub key: Vec<u8>,
    /// Whether `key` was truncated, and so holds only the beginning of the real key.
    pub is_cut: bool,
    /// Bytes or revisions.
    pub value: u64,
    rev: Rev,
}

#[derive(Clone, Default)]
pub(super) struct Ranking {
    /// Highest first.
    keys: Vec<RankedKey>,
    /// An upper bound on the values of all keys that are not in `keys`.
    floor: u64,
}

impl Ranking {
    pub(super) fn admits(&self, value: u64) -> bool {
        value > self.floor || value == self.floor && self.keys.len() < KEPT
    }

    pub(super) fn add(&mut self, key: &[u8], rev: Rev, value: u64) {
        if !self.admits(value) {
            return;
        }
        let is_cut = key.len() > KEY_BYTES_MAX;
        let key = cut(key, KEY_BYTES_MAX).to_vec();
        let position = self.keys.partition_point(|known| known.value >= value);
        self.keys.insert(
            position,
            RankedKey {
                key,
                is_cut,
                value,
                rev,
            },
        );
        if self.keys.len() > KEPT {
            self.floor = self.keys.remove(KEPT).value;
        }
    }

    pub(super) fn remove(&mut self, rev: Rev) {
        self.keys.retain(|known| known.rev != rev);
    }

    /// Whether so many keys were removed that only a full scan can refill the list.
    pub(super) fn is_exhausted(&self) -> bool {
        self.keys.len() < SHOWN && self.floor > 0
    }

    pub(super) fn shown(&self) -> &[RankedKey] {
        &self.keys[..self.keys.len().min(SHOWN)]
    }
}
