//! Tracks the WAL writes that are not durable yet, so that the raft stage can limit their memory and detect a stalled
//! disk.

use std::collections::VecDeque;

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
}

#[derive(Debug)]
struct Write {
    number: u64,
    bytes: u64,
    began: u64,
}

impl InflightWrites {
    pub(crate) fn began(&mut self, number: u64, entries: &[raft::Entry]) {
        let bytes = entries.iter().map(|entry| cost(entry.data.len())).sum();
        let began = self.now;
        self.writes.push_back(Write { number, bytes, began });
        self.bytes += bytes;
    }

    /// Records that all writes up to and including write `number` are now durable.
    pub(crate) fn ended(&mut self, number: u64) {
        let ends = self.writes.front().zip(self.writes.back());
        invariant!(
            ends.is_some_and(|(oldest, newest)| (oldest.number..=newest.number).contains(&number)),
            "the WAL stage must report only writes that are in flight, but has reported write {number}"
        );
        while self.writes.front().is_some_and(|write| write.number <= number) {
            self.last_ended = self.now;
            let write = self.writes.pop_front().expect("just looked at");
            self.bytes -= write.bytes;
        }
    }

    pub(crate) fn tick(&mut self) {
        self.now += 1;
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
        let mut writes = InflightWrites::default();
        let pass = |writes: &mut InflightWrites, ticks: u64| (0..ticks).for_each(|_| writes.tick());
        pass(&mut writes, 50);
        assert!(!writes.is_stalled(10), "no write is in flight");
        writes.began(1, std::slice::from_ref(&entry));
        pass(&mut writes, 10);
        writes.began(2, std::slice::from_ref(&entry));
        assert!(!writes.is_stalled(10));
        pass(&mut writes, 1);
        assert!(writes.is_stalled(10));
        writes.snooze(20);
        pass(&mut writes, 19);
        assert!(!writes.is_stalled(10));
        pass(&mut writes, 1);
        assert!(writes.is_stalled(10));
        // The disk is slow, but works.
        writes.ended(1);
        writes.began(3, &[]);
        assert!(!writes.is_stalled(10));
        pass(&mut writes, 11);
        assert!(writes.is_stalled(10));
        writes.ended(2);
        assert!(!writes.is_stalled(10));
        assert_eq!(writes.bytes(), 0);
    }
}
