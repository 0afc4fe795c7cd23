//! Tracks the WAL writes that are not durable yet, so that the raft stage can limit their memory and detect a stalled
//! disk.

use std::collections::VecDeque;
use std::time::Duration;

use api::clock::Instant;

use crate::error::invariant;

/// The approximate memory overhead of an entry in bytes, on top of its data.
const ENTRY_BYTES: u64 = 64;

/// Writes that are not durable yet. Time is measured in ticks, so that a suspended process is not mistaken for a
/// stalled disk.
#[derive(Debug, Default)]
pub(crate) struct InflightWrites {
    writes: VecDeque<Write>,
    bytes: u64,
    /// The number of ticks so far.
    now: u64,
    /// When the last write ended.
    last_ended: u64,
    /// The disk does not count as stalled before this tick.
    snoozed_until: u64,
    /// How long the last write has taken.
    last_duration: Duration,
}

#[derive(Debug)]
struct Write {
    number: u64,
    bytes: u64,
    began: u64,
    began_at: Instant,
}

impl InflightWrites {
    pub(crate) fn began(&mut self, number: u64, entries: &[raft::Entry], now: Instant) {
        let bytes = entries.iter().map(|entry| cost(entry.data.len())).sum();
        self.writes.push_back(Write {
            number,
            bytes,
            began: self.now,
            began_at: now,
        });
        self.bytes += bytes;
    }

    /// Records that all writes up to and including write `number` are now durable.
    pub(crate) fn ended(&mut self, number: u64, now: Instant) {
        let ends = self.writes.front().zip(self.writes.back());
        invariant!(
            ends.is_some_and(|(oldest, newest)| (oldest.number..=newest.number).contains(&number)),
            "the WAL stage must report only writes that are in flight, but has reported write {number}"
        );
        while self.writes.front().is_some_and(|write| write.number <= number) {
            self.last_ended = self.now;
            let write = self.writes.pop_front().expect("just looked at");
            self.bytes -= write.bytes;
            self.last_duration = now - write.began_at;
        }
    }

    pub(crate) fn tick(&mut self) {
        self.now += 1;
    }

    /// How long the last write has taken, or the oldest one in flight if that is longer.
    pub(crate) fn latency(&self, now: Instant) -> Duration {
        let waiting = self.writes.front().map(|write| now - write.began_at);
        waiting.unwrap_or_default().max(self.last_duration)
    }

    /// For how many ticks the oldest write has been waiting.
    pub(crate) fn oldest_ticks(&self) -> u64 {
        self.writes.front().map_or(0, |write| self.now - write.began)
    }

    /// The memory that the writes occupy.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether writes have been waiting for more than `timeout` ticks without any finishing. A slow disk that still
    /// completes writes does not count.
    pub(crate) fn is_stalled(&self, timeout: u64) -> bool {
        self.now >= self.snoozed_until && self.stalled_ticks() > timeout
    }

    /// The number of ticks for which writes have been waiting without any of them finishing.
    pub(crate) fn stalled_ticks(&self) -> u64 {
        let stands = |write: &Write| self.now - write.began.max(self.last_ended);
        self.writes.front().map_or(0, stands)
    }

    /// Suppresses stall detection for `ticks`, to give a leadership transfer time to finish.
    pub(crate) fn snooze(&mut self, ticks: u64) {
        self.snoozed_until = self.now + ticks;
    }
}

/// The memory that an entry with this much data occupies.
pub(crate) fn cost(data_bytes: usize) -> u64 {
    data_bytes as u64 + ENTRY_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_stalled_while_writes_wait_and_none_ends() {
        let entry = raft::Entry::default();
        let now = Instant::default();
        let mut writes = InflightWrites::default();
        let pass = |writes: &mut InflightWrites, ticks: u64| (0..ticks).for_each(|_| writes.tick());
        pass(&mut writes, 50);
        assert!(!writes.is_stalled(10), "no write is in flight");
        writes.began(1, std::slice::from_ref(&entry), now);
        pass(&mut writes, 10);
        writes.began(2, std::slice::from_ref(&entry), now);
        assert!(!writes.is_stalled(10));
        pass(&mut writes, 1);
        assert!(writes.is_stalled(10));
        writes.snooze(20);
        pass(&mut writes, 19);
        assert!(!writes.is_stalled(10));
        pass(&mut writes, 1);
        assert!(writes.is_stalled(10));
        // The disk is slow, but works.
        writes.ended(1, now);
        writes.began(3, &[], now);
        assert!(!writes.is_stalled(10));
        pass(&mut writes, 11);
        assert!(writes.is_stalled(10));
        writes.ended(2, now);
        assert!(!writes.is_stalled(10));
        assert_eq!(writes.bytes(), 0);
    }
}
