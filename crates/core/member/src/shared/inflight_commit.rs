//! Tracks how long the current data file commit has been running, so that a stalled disk can be detected.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The slowest write rate that we expect from a working disk. Large commits get extra time at this rate.
const BYTES_PER_SECOND_MIN: u64 = 8 << 20;

/// The age of the data file commit in progress, in raft ticks. The apply stage records when the commit begins, the
/// backend stage records when it ends, and the raft stage counts the ticks in between. Counting ticks instead of clock
/// time keeps a suspended process from being mistaken for a stalled disk.
#[derive(Debug, Default)]
pub(crate) struct InflightCommit {
    /// The age that the next tick will report, or 0 if no commit is running.
    next_tick: AtomicU64,
    bytes: AtomicU64,
}

impl InflightCommit {
    /// Notes the size of the next commit.
    pub(crate) fn set_bytes(&self, bytes: usize) {
        self.bytes.store(bytes as u64, Ordering::Relaxed);
    }

    /// How long a slow but working disk would need to write the commit.
    pub(crate) fn write_time(&self) -> Duration {
        Duration::from_secs(self.bytes.load(Ordering::Relaxed) / BYTES_PER_SECOND_MIN)
    }

    pub(crate) fn began(&self) {
        self.next_tick.store(1, Ordering::Relaxed);
    }

    pub(crate) fn ended(&self) {
        self.next_tick.store(0, Ordering::Relaxed);
    }

    /// Counts a tick. Returns the age of the commit in ticks, or 0 if there is none.
    pub(crate) fn tick(&self) -> u64 {
        let count = |tick| (tick > 0).then_some(tick + 1);
        self.next_tick
            .try_update(Ordering::Relaxed, Ordering::Relaxed, count)
            .unwrap_or(0)
    }
}
