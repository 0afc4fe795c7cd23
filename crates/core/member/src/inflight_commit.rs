//! The age of the commit that is on its way to the data file. Never touches the disk.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A disk that writes this fast is not stalled, however large the commit is.
const BYTES_PER_SECOND_MIN: u64 = 8 << 20;

/// The apply stage begins a commit, the backend stage ends it, and the raft stage counts its ticks. No tick passes
/// while the whole process is stopped, so the disk is not blamed for that.
#[derive(Debug, Default)]
pub(crate) struct InflightCommit {
    /// The number of the commit's next tick; 0 without a commit.
    next_tick: AtomicU64,
    bytes: AtomicU64,
}

impl InflightCommit {
    /// Notes the size of the next commit.
    pub(crate) fn set_bytes(&self, bytes: usize) {
        self.bytes.store(bytes as u64, Ordering::Relaxed);
    }

    /// The time that a slow disk needs for the bytes of the commit.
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
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, count)
            .unwrap_or(0)
    }
}
