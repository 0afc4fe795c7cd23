//! The age of the commit that is on its way to the data file. Never touches the disk.

use std::sync::atomic::{AtomicU64, Ordering};

/// The apply stage begins and ends commits, and the raft stage counts their ticks. No tick passes while the whole
/// process is stopped, so the disk is not blamed for that.
#[derive(Debug, Default)]
pub(crate) struct InflightCommit {
    /// The number of the commit's next tick; 0 without a commit.
    next_tick: AtomicU64,
}

impl InflightCommit {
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
