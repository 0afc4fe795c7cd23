//! Measures the space used by each prefix by scanning the store in the background, which adds no work to writes.
//!
//! A scan, also called a count, normally reads only the rows added since the last scan, but has to read all rows after
//! a compaction. It runs in short steps and holds no store view between them. Scans draw on a budget whose unit is
//! about a microsecond of CPU time, so a very large or busy store is simply scanned less often.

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

/// The rate at which the CPU budget for scans refills. A unit is about a microsecond, so this is about 0.4% of one
/// core.
const UNITS_PER_MS: i64 = 4;
/// The initial budget, which is enough to keep a small store up to date from the start.
const UNITS_AT_START: i64 = 100_000;
/// The upper limit on the accumulated CPU budget.
const UNITS_MAX: i64 = 20_000_000;
/// The minimum interval between scans while someone is asking for the results.
const WANTED_PAUSE: Duration = Duration::from_secs(1);
/// The minimum interval between background scans, and the delay before the first.
const IDLE_PAUSE: Duration = Duration::from_secs(60);

/// The database's size in use must change by more than this before a scan's results count as outdated.
const OUTDATED_BYTES_MIN: u64 = 512 << 10;

/// The space by prefix.
pub struct Space {
    /// The result of the last complete scan.
    pub census: Option<Arc<Census>>,
    /// The progress of the running scan from 0 to 1, if there is one.
    pub progress: Option<f64>,
    /// Whether the store has grown or shrunk so much since the last complete scan that its results would be misleading.
    pub is_outdated: bool,
}

/// Decides when to scan the store.
pub(crate) struct Counter {
    census: Arc<Census>,
    scan: Option<Scan>,
    /// The remaining CPU budget for scans. It is negative if the last scan cost more than was available.
    units: i64,
    units_at: Instant,
    /// The database's size in use at the start of the last complete scan, and at the start of the running scan.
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

    /// Starts a scan if one is due, and runs one step of it.
    ///
    /// `is_wanted` means that a user is waiting for the result. Such a call only runs the first step of a new scan, and
    /// leaves all further steps to the background calls.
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
                // Abandon the scan. If a compaction caused the error, the next scan will start over. We needn't report
                // an I/O error here, because client requests will report it.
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
            // If the store's size has changed a lot, scan regardless of the CPU budget. The writes that caused such a
            // change cost far more than the scan does.
            true if self.is_outdated(view) => true,
            true => self.units > 0 && (!census.is_counted || now >= census.at + pause),
            // Only scan in the background if that leaves enough budget for a scan that a user asks for.
            false => now >= census.at + pause && self.units >= (2 * scan::cost(census, view)).min(UNITS_MAX),
        }
    }
}
