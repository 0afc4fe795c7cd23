//! Defines `Point`, a position in the Raft log. A log file continues a backup or another log file if it starts at the
//! point where that one ends.

use std::fmt;

use serde::{Deserialize, Serialize};
use types::{LogIndex, Revision};

use crate::name::{compact_time, format_time, parse_compact_time};

/// The state of a cluster after one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Point {
    /// The index of the entry.
    pub index: LogIndex,
    /// The revision after the entry.
    pub revision: Revision,
    /// An upper bound on the time at which the entry was committed, in Unix seconds.
    pub time: i64,
    /// The [`crate::fingerprint`] of the entry, or 0 if it is unknown.
    pub fingerprint: u64,
}

impl Point {
    pub(crate) fn parse(text: &str) -> Option<Point> {
        let mut parts = text.split('.');
        Some(Point {
            time: parse_compact_time(parts.next()?)?,
            index: LogIndex(parts.next()?.strip_prefix('i')?.parse().ok()?),
            revision: Revision(parts.next()?.strip_prefix('r')?.parse().ok()?),
            fingerprint: u64::from_str_radix(parts.next()?, 16).ok()?,
        })
    }

    /// Whether this state belongs to the history that ends at `end`, judging by the index and the time.
    pub(crate) fn leads_to(&self, end: Point) -> bool {
        // Times in the log archive are rounded up, whereas those of backups are rounded down.
        self.time <= end.time + 1 && self.index <= end.index
    }

    pub(crate) fn name(&self) -> String {
        let time = compact_time(self.time);
        format!(
            "{time}.i{}.r{}.{:012x}",
            self.index, self.revision, self.fingerprint
        )
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (revision {})", format_time(self.time), self.revision)
    }
}
