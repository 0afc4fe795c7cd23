//! Counts the space of each prefix by reading the store in the background. Writes do no work for it.
//!
//! A count reads the rows that are new since the last one, or all rows after a compaction. It proceeds in steps, and
//! holds no view between them. The work has a budget, in units of about a microsecond of CPU: a store that is too large
//! or too busy for it is counted less often.

mod census;
mod ranking;
mod scan;

use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use mvcc::View;
use types::Revision;

pub use census::{Census, Period, Tally};
pub use ranking::RankedKey;
use scan::Scan;

/// The budget: about 0.4 % of one core.
const UNITS_PER_MS: i64 = 4;
/// The budget at the start, with which a small store is always up to date.
const UNITS_AT_START: i64 = 100_000;
/// At most this much budget is saved.
const UNITS_MAX: i64 = 20_000_000;
/// The shortest time between two counts for a reader.
const WANTED_PAUSE: Duration = Duration::from_secs(1);
/// The shortest time between two counts without a reader, and before the first one.
const IDLE_PAUSE: Duration = Duration::from_secs(60);

/// A smaller change of the size in use never outdates a count.
const OUTDATED_BYTES_MIN: u64 = 512 << 10;

/// The space by prefix.
pub struct Space {
    /// The last complete count.
    pub census: Option<Arc<Census>>,
    /// From 0 to 1, while a count runs.
    pub progress: Option<f64>,
    /// Whether the store has grown or shrunk so much since that count that its figures would mislead.
    pub is_outdated: bool,
}

/// Decides when to count.
pub(crate) struct Counter {
    census: Arc<Census>,
    scan: Option<Scan>,
    /// Negative after a count that has cost more than was saved.
    units: i64,
    units_at: Instant,
    /// The size in use when the last complete count began, and when the running one did.
    counted_bytes: u64,
    scan_bytes: u64,
}

impl Counter {
    pub(crate) fn new(revision: Revision, now: Instant) -> Counter {
        Counter {
            census: Arc::new(Census::new(revision, now)),
            scan: None,
            units: UNITS_AT_START,
            units_at: now,
            counted_bytes: 0,
            scan_bytes: 0,
        }
    }

    /// Begins a count if one is due, and takes one step. Readers (`is_wanted`) take only the first step of a count.
    pub(crate) fn step(&mut self, view: &View, now: Instant, is_wanted: bool) -> Space {
        let earned = now.saturating_since(self.units_at).as_millis() as i64 * UNITS_PER_MS;
        (self.units, self.units_at) = ((self.units + earned).min(UNITS_MAX), now);
        let scan = match self.scan {
            None => self.is_due(view, now, is_wanted).then(|| {
                self.scan_bytes = view.db.size_in_use();
                Scan::new(&self.census, view, now)
            }),
            Some(_) => self.scan.take_if(|_| !is_wanted),
        };
        if let Some(mut scan) = scan {
            match scan.step(view, &mut self.units) {
                Ok(true) => (self.census, self.counted_bytes) = (Arc::new(scan.finish()), self.scan_bytes),
                Ok(false) => self.scan = Some(scan),
                // The next count starts again after a compaction. Requests report a file that cannot be read.
                Err(_) => {}
            }
        }
        Space {
            census: self.census.is_counted.then(|| self.census.clone()),
            progress: self.scan.as_ref().map(Scan::progress),
            is_outdated: self.is_outdated(view),
        }
    }

    fn is_outdated(&self, view: &View) -> bool {
        let census = &self.census;
        census.is_counted
            && (census.revision, census.compacted) != (view.revision, view.compact_revision)
            && view.db.size_in_use().abs_diff(self.counted_bytes)
                > (self.counted_bytes / 4).max(OUTDATED_BYTES_MIN)
    }

    fn is_due(&self, view: &View, now: Instant, is_wanted: bool) -> bool {
        let census = &self.census;
        let is_current = (census.revision, census.compacted) == (view.revision, view.compact_revision);
        let pause = if is_wanted && !is_current {
            WANTED_PAUSE
        } else {
            IDLE_PAUSE
        };
        match is_wanted {
            // The budget doesn't apply, because the writes that cause such a change cost far more than the count.
            true if self.is_outdated(view) => true,
            true => self.units > 0 && (!census.is_counted || now >= census.at + pause),
            // A reader must find some budget left.
            false => now >= census.at + pause && self.units >= (2 * scan::cost(census, view)).min(UNITS_MAX),
        }
    }
}
