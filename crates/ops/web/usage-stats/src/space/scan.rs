//! One scan of the store, which reads rows in revision order and asks the key index which of them are still live.

use api::clock::Instant;
use mvcc::{Error, Reader, Record, Rev, RevKey, View, Wait};
use types::Revision;

use super::census::Census;

/// A step of a scan ends after this many units of work. Reading one row costs one unit.
const STEP_UNITS: i64 = 20_000;
/// Reading this many bytes costs one unit of work (see `STEP_UNITS`).
const BYTES_PER_UNIT: u64 = 2048;
/// The cost of finding and reading a replaced row.
const REPLACED_UNITS: i64 = 4;

pub(super) struct Scan {
    census: Census,
    /// The revision up to which the previous scan has already counted the rows, or 0 if this is a full scan.
    counted: Revision,
    /// For the first scan, this is the revision at which the member started. Growth is measured against the size of the
    /// rows up to this revision.
    initial: Revision,
    next: Rev,
    expected_units: i64,
    spent_units: i64,
}

/// Estimates the cost of the next scan, in units of work.
pub(super) fn cost(census: &Census, view: &View) -> i64 {
    cost_to_continue(census, view).unwrap_or_else(|| cost_of_all(view))
}

fn cost_of_all(view: &View) -> i64 {
    let bytes = view.db.size_in_use();
    // A restore can skip revisions, so cap the estimate by the file size. No row is smaller than 32 bytes.
    let revisions = (view.revision - view.compact_revision).min(bytes as i64 / 32);
    revisions + (view.keys() + bytes / BYTES_PER_UNIT) as i64
}

/// The cost of an incremental scan, or `None` if a full scan is necessary or cheaper.
fn cost_to_continue(census: &Census, view: &View) -> Option<i64> {
    let is_possible = census.is_counted
        && census.compacted == view.compact_revision
        && !census.largest.is_exhausted()
        && !census.most_revised.is_exhausted();
    let cost = (view.revision - census.revision).saturating_mul(1 + REPLACED_UNITS);
    (is_possible && (0..cost_of_all(view)).contains(&cost)).then_some(cost)
}

impl Scan {
    pub(super) fn new(last: &Census, view: &View, now: Instant) -> Scan {
        let mut census = last.clone();
        let counted = cost_to_continue(last, view).map_or(Revision::ZERO, |_| last.revision);
        if counted == Revision::ZERO {
            census.clear();
        }
        (census.revision, census.compacted, census.at) = (view.revision, view.compact_revision, now);
        let mut initial = if last.is_counted {
            Revision::ZERO
        } else {
            last.revision
        };
        // A store at revision 1 is empty.
        if initial > Revision(1) && view.compact_revision > initial {
            // A compaction has removed the rows needed for the baseline, so measure growth from now on.
            census = Census::new(view.revision, now);
            (census.compacted, initial) = (view.compact_revision, view.revision);
        }
        Scan {
            census,
            counted,
            initial,
            next: Rev::new(counted + 1, 0),
            expected_units: cost(last, view),
            spent_units: 0,
        }
    }

    /// Counts some rows, and subtracts their cost from `budget`. Returns whether the count is complete. Fails if a
    /// compaction has removed revisions that the count needs.
    pub(super) fn step(&mut self, view: &View, budget: &mut i64) -> Result<bool, Error> {
        let reader = view.reader();
        reader.check_revision(if self.counted > Revision::ZERO {
            self.counted
        } else {
            self.census.revision
        })?;
        let before = self.spent_units;
        let mut is_complete = true;
        if before == 0 {
            // Add the cost of cloning the table of prefixes to the scan's first step.
            self.spent_units += self.census.prefixes().len() as i64 / 8;
        }
        let read = view.rows(self.next, Wait::Block, |row, pair| {
            if row.rev.main > self.census.revision {
                return Ok(false);
            }
            if self.spent_units - before >= STEP_UNITS {
                (self.next, is_complete) = (row.rev, false);
                return Ok(false);
            }
            self.add(&reader, row, pair).map(|()| true)
        });
        *budget -= self.spent_units - before;
        read.map(|()| is_complete)
    }

    fn add(&mut self, reader: &Reader<'_>, row: RevKey, pair: &[u8]) -> Result<(), Error> {
        let rev = row.rev;
        let bytes = pair.len() as u64;
        self.spent_units += 1 + (bytes / BYTES_PER_UNIT) as i64;
        // Skip rows without a key. A restore that raises the revision writes such a row.
        let Some(record) = Record::decode(pair).filter(|record| !record.key.is_empty()) else {
            return Ok(());
        };
        let newest_at = |revision| reader.info(record.key, revision).map(|info| info.modified);
        let is_live = !row.tombstone && newest_at(self.census.revision) == Some(rev);
        let compacted = reader.compact_revision();
        if !is_live && rev.main <= compacted && newest_at(compacted) != Some(rev) {
            // Don't count this row, because a compaction is about to delete it.
            return Ok(());
        }
        if self.counted > Revision::ZERO
            && let Some(replaced) = newest_at(rev.main - 1).filter(|before| before.main <= self.counted)
            // A transaction can change a key twice. We handle the replaced row only at the last change, so that it
            // isn't counted twice.
            && newest_at(rev.main) == (!row.tombstone).then_some(rev)
        {
            self.replace(
                record.key,
                replaced,
                reader.record(replaced, Wait::Block)?.len() as u64,
            );
        }
        self.census.change(record.key, |tally| {
            let (count, size) = match is_live {
                true => (&mut tally.keys, &mut tally.bytes),
                false => (&mut tally.old_revisions, &mut tally.old_bytes),
            };
            *count += 1;
            *size += bytes;
            tally.last_revision = rev.main;
            if rev.main <= self.initial {
                tally.earlier.iter_mut().for_each(|size| *size += bytes);
            }
        });
        if is_live {
            self.rank(reader, &record, rev, bytes);
        }
        Ok(())
    }

    /// Reclassifies a row that was live in the last scan as an old revision.
    fn replace(&mut self, key: &[u8], rev: Rev, bytes: u64) {
        self.spent_units += REPLACED_UNITS + (bytes / BYTES_PER_UNIT) as i64;
        self.census.largest.remove(rev);
        self.census.most_revised.remove(rev);
        self.census.change(key, |tally| {
            tally.keys = tally.keys.saturating_sub(1);
            tally.bytes = tally.bytes.saturating_sub(bytes);
            tally.old_revisions += 1;
            tally.old_bytes += bytes;
        });
    }

    fn rank(&mut self, reader: &Reader<'_>, record: &Record<'_>, rev: Rev, bytes: u64) {
        self.census.largest.add(record.key, rev, bytes);
        if record.version > 1 && self.census.most_revised.admits(record.version as u64) {
            let oldest = reader.info(record.key, reader.compact_revision().max(record.create));
            let stored = record.version - oldest.map_or(1, |info| info.version) + 1;
            if stored > 1 {
                self.census.most_revised.add(record.key, rev, stored as u64);
            }
        }
    }

    pub(super) fn progress(&self) -> f64 {
        (self.spent_units as f64 / self.expected_units.max(1) as f64).min(0.99)
    }

    pub(super) fn finish(mut self) -> Census {
        self.census.is_counted = true;
        self.census.sample();
        self.census
    }
}
