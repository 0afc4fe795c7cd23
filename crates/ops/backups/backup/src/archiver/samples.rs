//! Records when entries were applied, and keeps those times until the entries have been uploaded to the log archive.
//!
//! Raft entries have no timestamps, but a restore by time needs them. The archiver therefore samples the member's
//! applied index on every tick and keeps one [`TimeSample`] for each second in which that index changed. Sampling adds no
//! work to the write path.

use std::collections::VecDeque;

use api::clock::Instant;
use types::LogIndex;

use super::protocol::{Observation, Time};
use crate::log::format::{FILE_SAMPLES_MAX, TimeSample};
use crate::point::Point;

/// The limit on time samples that wait to be uploaded. It allows for three days of continuous changes, and takes 16 MB.
/// Beyond this limit, new changes are merged into the last sample.
const SAMPLES_MAX: usize = 1 << 18;
/// If a member was paused or had no leader for more than this many seconds, it may have to catch up on old entries
/// afterwards. The times at which it applies those entries say little about when they were written. Its time samples are
/// therefore flagged as late after the absence, again for about this many seconds.
const ABSENT_SECONDS_MAX: i64 = 3;

#[derive(Default)]
pub(super) struct Samples {
    waiting: VecDeque<Waiting>,
    /// The last index in the log archive. Samples up to this index have been dropped.
    archived: LogIndex,
    /// The value of [`Observation::applied_bytes`] at the last time sample that has been archived and dropped.
    archived_bytes: u64,
    /// The time of the last tick at which the member was ready and had a leader.
    connected_at: Option<i64>,
    late_until: i64,
}

#[derive(Clone, Copy)]
pub(super) struct Waiting {
    pub(super) sample: TimeSample,
    /// When we first saw one of the changes that this sample covers.
    pub(super) since: Instant,
    applied_bytes: u64,
}

impl Samples {
    /// Samples the member's progress. Within one second, each sample replaces the previous one.
    pub(super) fn observe(&mut self, seen: &Observation, now: Time) {
        let time = now.unix_seconds + 1;
        if self.connected_at.is_some_and(|at| time - at > ABSENT_SECONDS_MAX) {
            self.late_until = time + ABSENT_SECONDS_MAX;
        }
        // A clock that has jumped ahead may have returned.
        self.late_until = self.late_until.min(time + ABSENT_SECONDS_MAX);
        let is_full = self.waiting.len() == SAMPLES_MAX;
        let is_late = is_full || self.connected_at.is_none() || time < self.late_until;
        self.connected_at = seen.is_connected().then_some(time).or(self.connected_at);
        let sampled = self.waiting.back().map(|last| last.sample.index);
        // A log file with a wrong revision would look like another history to the other members, and to a restore.
        if seen.distrusts_data || seen.applied <= sampled.unwrap_or(self.archived) {
            return;
        }
        let mut next = Waiting {
            sample: TimeSample {
                time,
                index: seen.applied,
                term: seen.applied_term,
                revision: seen.revision,
                is_late,
            },
            since: now.monotonic,
            applied_bytes: seen.applied_bytes,
        };
        match self.waiting.back_mut() {
            Some(last) if last.sample.time == time || is_full => {
                next.sample.is_late |= last.sample.is_late;
                next.since = last.since;
                *last = next;
            }
            _ => self.waiting.push_back(next),
        }
    }

    /// Makes the state of an idle member wait for an upload again.
    pub(super) fn reopen(&mut self, seen: &Observation, now: Time) {
        (self.archived, self.connected_at) = (LogIndex::ZERO, None);
        self.observe(seen, now);
    }

    pub(super) fn oldest(&self) -> Option<Waiting> {
        self.waiting.front().copied()
    }

    /// The total size of the entries that are waiting to be uploaded.
    pub(super) fn backlog_bytes(&self) -> u64 {
        let newest = self.waiting.back().map_or(0, |last| last.applied_bytes);
        newest.saturating_sub(self.archived_bytes)
    }

    /// Of the time samples that are waiting to be uploaded, returns the first whose index is at least `index`.
    pub(super) fn first_from(&self, index: LogIndex) -> Option<TimeSample> {
        let position = self
            .waiting
            .partition_point(|waiting| waiting.sample.index < index);
        self.waiting.get(position).map(|waiting| waiting.sample)
    }

    /// Records that the log archive now ends at `index`, and drops the time samples up to there.
    pub(super) fn set_archived(&mut self, index: LogIndex) {
        let count = self
            .waiting
            .partition_point(|waiting| waiting.sample.index <= index);
        if let Some(last) = self.waiting.drain(..count).next_back() {
            self.archived_bytes = last.applied_bytes;
        }
        if let Some(first) = self.waiting.front_mut() {
            // If the end of the archive has moved back, the backup target has lost a file. We have already dropped the
            // time samples of that file's entries, so the first remaining sample has to cover those entries too. That
            // sample's time is later than their real time, so we flag the sample as late.
            first.sample.is_late |= index < self.archived;
        }
        self.archived = index;
    }

    /// Returns the samples for the log file that starts at `from`. Times are raised where necessary so that they never
    /// decrease, even if the members' clocks disagree.
    pub(super) fn of_next_file(&self, from: &Point, durable: LogIndex) -> Vec<TimeSample> {
        let mut time = from.time;
        let samples = self
            .waiting
            .iter()
            .map(|waiting| waiting.sample)
            .take(FILE_SAMPLES_MAX);
        let raise = |sample: TimeSample| {
            time = time.max(sample.time);
            TimeSample {
                time,
                is_late: sample.is_late || time - sample.time > ABSENT_SECONDS_MAX,
                ..sample
            }
        };
        samples
            .take_while(|sample| sample.index <= durable)
            .map(raise)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use types::{MemberId, Revision};

    use super::*;

    #[test]
    fn samples_are_late_after_a_start_a_pause_and_a_step_of_the_clock() {
        let mut samples = Samples::default();
        for (time, index) in [
            (10, 1),
            (11, 2),
            (11, 3),
            (12, 3),
            (30, 4),
            (33, 5),
            (20, 6),
            (21, 7),
        ] {
            let seen = Observation {
                applied: LogIndex(index),
                is_ready: true,
                leader: MemberId(1),
                ..Observation::default()
            };
            let now = Time {
                unix_seconds: time - 1,
                ..Time::default()
            };
            samples.observe(&seen, now);
        }
        let from = Point {
            index: LogIndex::ZERO,
            revision: Revision(1),
            time: 0,
            fingerprint: 0,
        };
        let found: Vec<_> = samples
            .of_next_file(&from, LogIndex(6))
            .iter()
            .map(|sample| (sample.time, sample.index.0, sample.is_late))
            .collect();
        assert_eq!(
            found,
            [
                (10, 1, true),
                (11, 3, false),
                (30, 4, true),
                (33, 5, false),
                (33, 6, true)
            ]
        );
        assert!(samples.late_until <= 21 + ABSENT_SECONDS_MAX);
    }
}
