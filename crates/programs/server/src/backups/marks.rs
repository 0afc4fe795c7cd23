//! The time marks of the entries that are not in the log archive yet. They come from samples of the published view, so
//! the write path does nothing for them. Reads no clock.

use std::collections::VecDeque;

use backup::{FILE_MARKS_MAX, Mark, Point};
use types::LogIndex;

/// Three days of seconds with changes, in 10 MB. Later changes share the last mark.
const MARKS_MAX: usize = 1 << 18;
/// A member that was paused or without a leader for longer may apply old entries, for about as long.
const ABSENT_SECONDS_MAX: i64 = 3;

#[derive(Default)]
pub(super) struct Marks {
    waiting: VecDeque<Mark>,
    /// The marks up to this index were dropped.
    archived: LogIndex,
    /// The time of the last sample at which the member was ready and had a leader.
    connected_at: Option<i64>,
    late_until: i64,
}

impl Marks {
    /// Takes a sample. The last one of each second stays.
    pub(super) fn observe(&mut self, mut mark: Mark, is_connected: bool) {
        if self
            .connected_at
            .is_some_and(|at| mark.time - at > ABSENT_SECONDS_MAX)
        {
            self.late_until = mark.time + ABSENT_SECONDS_MAX;
        }
        let is_full = self.waiting.len() == MARKS_MAX;
        mark.is_late = is_full || self.connected_at.is_none() || mark.time < self.late_until;
        self.connected_at = is_connected.then_some(mark.time).or(self.connected_at);
        if mark.index <= self.waiting.back().map_or(self.archived, |last| last.index) {
            return;
        }
        match self.waiting.back_mut() {
            Some(last) if last.time == mark.time || is_full => {
                *last = Mark {
                    is_late: last.is_late || mark.is_late,
                    ..mark
                }
            }
            _ => self.waiting.push_back(mark),
        }
    }

    /// The first mark at or after an index.
    pub(super) fn first_from(&self, index: LogIndex) -> Option<Mark> {
        self.waiting
            .get(self.waiting.partition_point(|mark| mark.index < index))
            .copied()
    }

    /// Drops the marks up to the end of the log archive.
    pub(super) fn set_archived(&mut self, index: LogIndex) {
        self.waiting
            .drain(..self.waiting.partition_point(|mark| mark.index <= index));
        if let Some(first) = self.waiting.front_mut() {
            // The target has lost a file whose marks were dropped.
            first.is_late |= index < self.archived;
        }
        self.archived = index;
    }

    /// The marks of the file that follows `from`. Their times never go back, whatever the clocks of the members do.
    pub(super) fn of_next_file(&self, from: &Point, durable: LogIndex) -> Vec<Mark> {
        let mut time = from.time;
        let marks = self
            .waiting
            .iter()
            .take(FILE_MARKS_MAX)
            .take_while(|mark| mark.index <= durable);
        let raise = |mark: &Mark| {
            time = time.max(mark.time);
            Mark {
                time,
                is_late: mark.is_late || time - mark.time > ABSENT_SECONDS_MAX,
                ..*mark
            }
        };
        marks.map(raise).collect()
    }
}

#[cfg(test)]
mod tests {
    use types::{Revision, Term};

    use super::*;

    #[test]
    fn marks_are_late_after_a_start_a_pause_and_a_step_of_the_clock() {
        let mut marks = Marks::default();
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
            marks.observe(
                Mark {
                    time,
                    index: LogIndex(index),
                    term: Term(1),
                    revision: Revision(1),
                    is_late: false,
                },
                true,
            );
        }
        let from = Point {
            index: LogIndex::ZERO,
            revision: Revision(1),
            time: 0,
            fingerprint: 0,
        };
        let found: Vec<_> = marks
            .of_next_file(&from, LogIndex(6))
            .iter()
            .map(|mark| (mark.time, mark.index.0, mark.is_late))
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
    }
}
