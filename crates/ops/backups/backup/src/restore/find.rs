//! Searches a target for the changes to a key range. Where there are log files, a replay dates each change to the
//! second. Elsewhere the changes are inferred from the backups, and dated by the first backup that contains them.

use types::{LogIndex, Revision};

use super::replay::Goal;
use super::{Restorer, skip_damage};
use crate::catalog::{Entry, State};
use crate::changes::{Change, ChangeTracker, Search, Values};
use crate::error::Error;
use crate::inventory::{Inventory, Span};
use crate::snapshot::KeyRange;

const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;
/// How many seconds the first rounds of a search go back.
const SEARCH_PERIODS: [i64; 3] = [HOUR, DAY, 14 * DAY];

impl Inventory {
    /// The values of [`Search::since`] to try in turn, when looking for the last changes before the time `until`. Replaying
    /// is slow, so each round goes further back than the one before. The last value is `i64::MIN`, which covers everything.
    pub fn search_starts(&self, until: i64) -> Vec<i64> {
        let mut starts = SEARCH_PERIODS.map(|period| until.saturating_sub(period)).to_vec();
        starts.retain(|since| self.catalog.entries.iter().any(|entry| entry.id.time < *since));
        starts.push(i64::MIN);
        starts
    }
}

impl Restorer<'_> {
    /// Calls `found` for each change that `search` selects, oldest first. `found` also receives an upper bound on the
    /// time of the change. Damaged files are skipped, and a warning is returned for each of them.
    pub fn changes(
        &self,
        search: Search<'_>,
        found: &mut dyn FnMut(i64, Change),
    ) -> Result<Vec<String>, Error> {
        let tracker = match search.values {
            Values::Included => ChangeTracker::with_values(),
            Values::Omitted => ChangeTracker::default(),
        };
        self.search(tracker, search.range, search.since, &mut |time, mut change| {
            // etcd doesn't stamp its entries, but the log archive knows roughly when they were applied. A full backup
            // only knows that a change came before it.
            if change.origin.unix_ms.is_none() && !change.is_inferred {
                change.origin.unix_ms = u64::try_from(time)
                    .ok()
                    .and_then(|seconds| seconds.checked_mul(1000));
                change.origin.is_approximate = true;
            }
            if search.only.is_none_or(|kind| kind == change.kind) {
                found(time, change);
            }
        })
    }

    /// Like [`Restorer::changes`], for all changes in a range and without their values.
    pub(crate) fn find(
        &self,
        range: KeyRange<'_>,
        since: i64,
        found: &mut dyn FnMut(i64, Change),
    ) -> Result<Vec<String>, Error> {
        let search = Search {
            range,
            since,
            only: None,
            values: Values::Omitted,
        };
        self.changes(search, found)
    }

    fn search(
        &self,
        mut tracker: ChangeTracker,
        range: KeyRange<'_>,
        since: i64,
        found: &mut dyn FnMut(i64, Change),
    ) -> Result<Vec<String>, Error> {
        let spans = self.inventory.spans();
        let entries = self.inventory.in_log_order();
        let mut notes = Vec::new();
        let mut report = |time, change| {
            if time >= since {
                found(time, change);
            }
        };
        // Choose the backup at which the search starts. It must not be a manual backup from a period that log files
        // cover. A replay can't start from such a backup, so we would miss the exact times in the log files after it.
        let is_start = |entry: &Entry| match base_of(&spans, entry) {
            Some((_, point)) => point.time < since,
            None => {
                entry.id.time < since
                    && entry.manifest().is_some()
                    && !spans.iter().any(|span| is_within(span, entry))
            }
        };
        let mut replayed: Option<(&Span<'_>, LogIndex)> = None;
        let start = entries.iter().copied().rposition(is_start).unwrap_or(0);
        for &entry in &entries[start..] {
            let base = base_of(&spans, entry);
            let is_covered = replayed.is_some_and(|(span, index)| {
                entry.id.index <= index
                    && base.map_or_else(|| is_within(span, entry), |(own, _)| own.chain == span.chain)
            });
            if is_covered || matches!(entry.state, State::Unfinished) {
                continue;
            }
            let Some(snapshot) = skip_damage(self.fetch(entry), &mut notes)? else {
                continue;
            };
            for mut change in tracker.advance(&snapshot, range)? {
                change.is_inferred = true;
                report(entry.id.time, change);
            }
            if let Some((span, point)) = base {
                let goal = Goal::index(span.to.index);
                let mut replay = self.replay(span, point, snapshot, goal)?;
                replay.replayer.origins = Some(Default::default());
                let outcome = replay.run(goal, &mut |time, event, origin| {
                    if let Some(mut change) = tracker.record(event, range) {
                        change.origin = origin.cloned().unwrap_or_default();
                        report(time, change);
                    }
                });
                skip_damage(outcome, &mut notes)?;
                replayed = Some((span, replay.reached.index));
            }
        }
        Ok(notes)
    }

    /// Finds the time and revision of a key's last change. The search starts at the newest backup, and each further
    /// round goes back twice as many backups as the round before.
    pub(super) fn last_change(&self, key: &[u8]) -> Result<(i64, Revision), Error> {
        let entries = self.inventory.in_log_order().into_iter().rev().zip(1usize..);
        let starts = entries.filter(|(_, number)| number.is_power_of_two());
        let starts = starts.map(|(entry, _)| {
            entry
                .manifest()
                .and_then(|manifest| manifest.point)
                .unwrap_or(entry.point())
                .time
        });
        let refuse = |text: &str| {
            Err(Error::Unreachable(format!(
                "{text}; 'mainstay history KEY --since=7d' shows the known changes"
            )))
        };
        for since in starts.map(|time| time.saturating_add(1)).chain([i64::MIN]) {
            let mut last = None;
            let damage = self.find((key, &[]), since, &mut |time, change| {
                last = Some((time, change.revision))
            })?;
            match last {
                _ if !damage.is_empty() || self.inventory.stranded().is_some() => {
                    return refuse("a damaged or missing file may hide the last change of the key");
                }
                Some((time, Some(revision))) => return Ok((time, revision)),
                Some((_, None)) => return refuse("the log archive does not have the last change of the key"),
                None => {}
            }
        }
        refuse("the target has no change of the key")
    }
}

/// Finds the newest span that can be replayed from the backup `entry`, and the point at which that replay begins.
fn base_of<'a, 'b>(spans: &'a [Span<'b>], entry: &Entry) -> Option<(&'a Span<'b>, crate::point::Point)> {
    let span = spans
        .iter()
        .rfind(|span| span.bases.iter().any(|(_, base)| base.id == entry.id))?;
    Some((span, entry.manifest()?.point?))
}

fn is_within(span: &Span<'_>, entry: &Entry) -> bool {
    (span.from.index..=span.to.index).contains(&entry.id.index)
        && (span.bases[0].1.id.time..=span.to.time).contains(&entry.id.time)
}
