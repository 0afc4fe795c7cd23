//! Decides which part of a segment to fill with zeros before the records get there.
//!
//! On ext4 and XFS, the first sync of a preallocated block also commits the file system's journal, which takes a second
//! flush. By writing zeros a little way ahead, we pay for that once per step instead of once per block. See
//! docs/decisions/zero-fill.md for the measurements, and for why we don't fill whole segments.

use std::ops::Range;

/// How much is filled at a time. A sync may have to wait for this, and cloud disks treat it as a single operation.
const STEP_BYTES: u64 = 256 * 1024;

/// Filling writes each byte twice, so it only pays if the records take at least this many syncs to cover a step.
const SYNCS_PER_STEP_MIN: u64 = 8;

/// How far the filling of the last segment has come.
pub(crate) struct ZeroFill {
    /// The end of the current step, whether or not we have filled it.
    end: u64,
    /// The number of syncs since that step was planned.
    syncs: u64,
}

impl ZeroFill {
    /// Begins a segment on the assumption that syncs will be small, as they nearly always are.
    pub(crate) fn new() -> ZeroFill {
        ZeroFill {
            end: 0,
            syncs: SYNCS_PER_STEP_MIN,
        }
    }

    pub(crate) fn count_sync(&mut self) {
        self.syncs += 1;
    }

    /// The bytes to fill now that the records end at `offset`. They never begin before `offset`, and no byte is
    /// returned twice.
    pub(crate) fn next(&mut self, offset: u64) -> Option<Range<u64>> {
        if offset + STEP_BYTES / SYNCS_PER_STEP_MIN <= self.end {
            return None;
        }
        let start = self.end.max(offset).next_multiple_of(disk::BLOCK_BYTES);
        self.end = start + STEP_BYTES;
        (std::mem::take(&mut self.syncs) >= SYNCS_PER_STEP_MIN).then_some(start..self.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs syncs of these sizes, and returns the flushes per sync and the zeros per byte of records.
    fn costs(sizes: impl Iterator<Item = u64>) -> (f64, f64) {
        let mut fill = ZeroFill::new();
        let (mut offset, mut written_end) = (0, 0);
        let (mut syncs, mut flushes, mut zeros) = (0, 0, 0);
        for size in sizes {
            let mut commits_journal = false;
            if let Some(range) = fill.next(offset) {
                assert!(range.start >= written_end, "{range:?} covers written blocks");
                zeros += range.end - range.start;
                written_end = range.end;
                commits_journal = true;
            }
            offset += size;
            commits_journal |= offset > written_end;
            written_end = written_end.max(offset.next_multiple_of(disk::BLOCK_BYTES));
            fill.count_sync();
            syncs += 1;
            flushes += 1 + u32::from(commits_journal);
        }
        (
            f64::from(flushes) / f64::from(syncs),
            zeros as f64 / offset as f64,
        )
    }

    #[test]
    fn small_syncs_need_one_flush() {
        for size in [300, 4200, 12_000, 25_000] {
            let (flushes, zeros) = costs(std::iter::repeat_n(size, 100_000));
            assert!(flushes <= 1.1 && zeros < 1.01, "{size}: {flushes}, {zeros}");
        }
    }

    #[test]
    fn a_flood_of_large_values_is_not_written_twice() {
        for sizes in [&[40_000][..], &[1_000_000], &[300, 300, 1_000_000]] {
            let (_, zeros) = costs(sizes.iter().copied().cycle().take(10_000));
            assert!(zeros < 0.01, "{sizes:?}: {zeros}");
        }
    }

    #[test]
    fn filling_resumes_after_a_flood() {
        let flood = std::iter::repeat_n(1_000_000, 100);
        let (flushes, _) = costs(flood.chain(std::iter::repeat_n(4200, 10_000)));
        assert!(flushes <= 1.1, "{flushes}");
    }
}
