//! How `history` and `undo` read past changes and states from the backups, and learn what those lack.

use backup::{Change, Entry, Moment, Search, Snapshot};
use types::Revision;
use undo::HostError;

use super::Backups;
use crate::Failure;

impl Backups<'_> {
    /// When the last timeline began, because the cluster was restored under the same ID.
    pub(crate) fn last_fork(&self) -> Option<i64> {
        let gaps = self.inventory.gaps();
        gaps.iter()
            .rfind(|gap| gap.cause == "fork")
            .map(|gap| gap.to.time)
    }

    /// Sentences about the periods since a time whose changes the target may lack, up to the revision `compacted`.
    pub(crate) fn gaps_since(&self, since: i64, compacted: Option<i64>) -> Vec<String> {
        let only_full =
            "Full backups only have the changes that weren't compacted yet, without times or authors.";
        let start = match self.inventory.spans().first() {
            None => Some(format!(
                "There is no log archive, so changes may be missing. {only_full}"
            )),
            Some(span) if span.from.time > since && span.from.revision.0 > 1 => Some(format!(
                "The log archive begins at {}, so earlier changes may be missing. {only_full}",
                span.from
            )),
            Some(_) => None,
        };
        start
            .into_iter()
            .chain(self.later_gaps_since(since, compacted))
            .collect()
    }

    /// Like [`Backups::gaps_since`], but without the time before the oldest log file.
    fn later_gaps_since(&self, since: i64, compacted: Option<i64>) -> Vec<String> {
        let is_compacted =
            |point: &backup::Point| compacted.is_none_or(|revision| point.revision.0 < revision);
        let gaps =
            (self.inventory.gaps().into_iter()).filter(|gap| gap.to.time >= since && is_compacted(&gap.from));
        let gaps = gaps.map(|gap| format!("Changes may be missing {gap}."));
        let end = self.inventory.newest().filter(is_compacted);
        let end = end.map(|end| format!("The backups end at {end}, so later changes may be missing."));
        self.recovery_hint(since)
            .into_iter()
            .chain(gaps)
            .chain(end)
            .collect()
    }

    /// If this cluster has replaced another one since a time, says how to search the backups of that one.
    fn recovery_hint(&self, since: i64) -> Option<String> {
        let location = &self.archive.location;
        let first = self.inventory.catalog.entries.first();
        if first.is_some_and(|first| first.id.time < since) {
            return None;
        }
        let records = location.replacements().ok()?.leading_to(self.archive.cluster_id);
        let mut older = location.clusters().ok()?;
        older.retain(|id| records.iter().any(|record| record.old.0 == *id));
        let flags = Vec::from_iter(older.iter().map(|id| format!("--cluster-id={id:016x}"))).join(" or ");
        (!older.is_empty()).then(|| {
            format!("This cluster comes from a recovery. For the changes before it, run this command with {flags}.")
        })
    }

    /// The newest backup whose history contains `revision`, preferring verified backups.
    fn with_revision(&self, revision: Revision) -> Option<&Entry> {
        let fitting = self.inventory.catalog.complete().filter(|(entry, manifest)| {
            (manifest.content.compact_revision..=entry.id.revision).contains(&revision)
        });
        let (entry, _) = fitting.max_by_key(|(_, manifest)| manifest.comparison.verified)?;
        Some(entry)
    }
}

impl undo::Backups for Backups<'_> {
    fn newest_revision(&self) -> Option<Revision> {
        self.inventory.newest().map(|point| point.revision)
    }

    fn state_at(&self, moment: &Moment) -> Result<backup::Restored, HostError> {
        let since = if let Moment::Time(time) = moment {
            *time
        } else {
            i64::MIN
        };
        let restored = self.restore(moment);
        if restored.is_err()
            && let Some(text) = self.recovery_hint(since)
        {
            note!("{text}");
        }
        Ok(restored?)
    }

    fn blind_spots(&self, compacted: Revision) -> Vec<String> {
        match self.inventory.spans().is_empty() {
            true => self.gaps_since(i64::MIN, Some(compacted.0)),
            false => self.later_gaps_since(i64::MIN, Some(compacted.0)),
        }
    }

    fn state_with(&self, revision: Revision) -> Result<Snapshot, HostError> {
        match self.restore(&Moment::Revision(revision)) {
            Ok(restored) => Ok(restored.snapshot),
            Err(failure) => {
                let Some(entry) = self.with_revision(revision) else {
                    if let Some(text) = self.recovery_hint(i64::MIN) {
                        note!("{text}");
                    }
                    return Err(failure.into());
                };
                Ok(self.fetch_for_use(entry)?)
            }
        }
    }

    fn search_starts(&self, until: i64) -> Vec<i64> {
        self.inventory.search_starts(until)
    }

    fn changes(
        &self,
        search: Search<'_>,
        see: &mut dyn FnMut(i64, Change),
    ) -> Result<Vec<String>, HostError> {
        let damage = self.with_restorer(|restorer| restorer.changes(search, see));
        Ok(damage.map_err(Failure::from)?)
    }
}
