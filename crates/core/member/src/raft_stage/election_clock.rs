//! Decides which ticks count towards the election timeout, so that we sit out a slow disk as etcd does.
//!
//! etcd takes its ticks from the loop that also syncs the WAL, and only one tick can wait for that loop (etcd:
//! server/etcdserver/raft.go, start). On a slow disk, its election timeout is therefore several times as long as the
//! configured one, and it sits out network faults that would otherwise cause an election. Our raft stage never waits for
//! the disk, so it has to leave those ticks out on purpose.
//!
//! Unlike etcd, we go on sending heartbeats meanwhile, which keep the others from electing a new leader. So our patience
//! must have an end, or a leader whose disk is stuck could stay in office without a quorum.

pub(super) struct ElectionClock {
    election_ticks: u32,
    /// The ticks that have counted in the current period. A period ends after two election timeouts, which is the longest
    /// that raft takes to notice that it has lost its leader or its quorum.
    counted: u32,
    /// The ticks that were left out in the current period, and in the previous one.
    skipped: u32,
    skipped_before: u32,
}

impl ElectionClock {
    pub(super) fn new(election_ticks: u32) -> ElectionClock {
        ElectionClock {
            election_ticks,
            counted: 0,
            skipped: 0,
            skipped_before: 0,
        }
    }

    /// Returns whether a tick counts. `sync_ticks` is the number of ticks during the current WAL sync, including this one.
    /// Ticks count again once it exceeds `patience`.
    pub(super) fn tick(&mut self, sync_ticks: u64, patience: u64) -> bool {
        // The first tick of a sync counts, like the one that can wait for etcd's loop.
        if (2..=patience).contains(&sync_ticks) {
            self.skipped = self.skipped.saturating_add(1);
            return false;
        }
        self.counted += 1;
        if self.counted == 2 * self.election_ticks {
            self.counted = 0;
            self.skipped_before = std::mem::take(&mut self.skipped);
        }
        true
    }

    /// The length of the election timeout, including the ticks that were left out. The last two timeouts together have taken
    /// at most twice this long.
    pub(super) fn timeout_ticks(&self) -> u32 {
        let skipped = self.skipped.saturating_add(self.skipped_before);
        self.election_ticks.saturating_add(skipped.div_ceil(2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_tick_counts_for_each_sync_unless_the_disk_is_stuck() {
        for (sync_ticks, expected) in [(1, 120), (2, 60), (3, 40), (40, 3), (120, 51)] {
            let mut clock = ElectionClock::new(10);
            let mut counted_at = Vec::new();
            for now in 0..120 {
                if clock.tick(u64::from(now % sync_ticks + 1), 70) {
                    counted_at.push(now);
                }
                let two_timeouts_ago = counted_at.iter().nth_back(19).unwrap_or(&0);
                assert!(now - two_timeouts_ago < 2 * clock.timeout_ticks());
            }
            assert_eq!(counted_at.len(), expected, "syncs of {sync_ticks} ticks");
            (0..40).for_each(|_| assert!(clock.tick(0, 70)));
            assert_eq!(clock.timeout_ticks(), 10);
        }
    }
}
