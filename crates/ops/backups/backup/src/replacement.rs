//! The records which say that one cluster replaces another. They are empty files in the target's folder `decisions`, so
//! that they outlast the old cluster's backups.
//!
//! `B-replaces-A.1` fences the cluster A. If A's operator has lifted that fence, A adds `A-disregards-B`, so that a later
//! recovery of A leaves B alone. Each cluster writes its own records again with every backup, because a target may delete
//! old files.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use fence::{Record, Standing};
use types::ClusterId;

use crate::archive::Archive;
use crate::error::Error;
use crate::location::{Location, cluster_id};
use crate::target::RECORDS_FOLDER;

/// The replacement records in a target.
#[derive(Debug, Default)]
pub struct Replacements {
    /// The records that haven't been reversed.
    records: BTreeSet<Record>,
    /// The names of all files in the folder.
    names: BTreeSet<String>,
}

impl Replacements {
    fn of(names: BTreeSet<String>) -> Replacements {
        let mut numbers = BTreeMap::new();
        for (record, number) in names.iter().filter_map(|name| parse(name)) {
            let highest = numbers.entry(record).or_insert(number);
            *highest = number.max(*highest);
        }
        // Version 1.2 reversed a record by writing the opposite one with a higher number.
        let mut records = BTreeSet::new();
        for (record, number) in &numbers {
            let opposite = Record {
                old: record.new,
                new: record.old,
            };
            if numbers.get(&opposite).is_none_or(|other| other < number) {
                records.insert(*record);
            }
        }
        Replacements { records, names }
    }

    /// The clusters that are recorded as replacing the cluster `old`.
    fn recorded_for(&self, old: u64) -> impl Iterator<Item = u64> {
        self.records
            .iter()
            .filter(move |record| record.old == ClusterId(old))
            .map(|record| record.new.0)
    }

    /// The records that have led to the cluster `id`, through any number of recoveries.
    pub fn leading_to(&self, id: u64) -> BTreeSet<Record> {
        let mut found = BTreeSet::new();
        let mut pending = vec![ClusterId(id)];
        while let Some(new) = pending.pop() {
            for record in &self.records {
                if record.new == new && found.insert(*record) {
                    pending.push(record.old);
                }
            }
        }
        found
    }

    /// The clusters that have replaced the cluster `id`, and their own replacements, except for those that it disregards.
    pub fn after(&self, id: u64) -> BTreeSet<u64> {
        let mut found = BTreeSet::new();
        let mut pending = vec![id];
        while let Some(old) = pending.pop() {
            for new in self.recorded_for(old) {
                let is_disregarded = self.names.contains(&disregard_name(old, new));
                if new != id && !is_disregarded && found.insert(new) {
                    pending.push(new);
                }
            }
        }
        found
    }
}

impl Location {
    /// Reads the target's replacement records.
    pub fn replacements(&self) -> Result<Replacements, Error> {
        let files = self.list(RECORDS_FOLDER)?.files;
        Ok(Replacements::of(
            files.into_iter().map(|(name, _)| name).collect(),
        ))
    }

    /// The IDs of the clusters that have files in the target, and that no other cluster has replaced.
    pub fn current_clusters(&self) -> Result<Vec<u64>, Error> {
        let mut clusters = self.clusters()?;
        let replacements = self.replacements()?;
        clusters.retain(|id| replacements.after(*id).is_empty());
        Ok(clusters)
    }
}

impl Archive {
    /// Adds the clusters that the target records as replacing this one to `standing`, and writes this cluster's own records
    /// if they are missing.
    ///
    /// # Errors
    /// If the records can't be listed. Writing them may fail silently, and the next call tries again.
    pub fn exchange_records(&self, mut standing: Standing) -> Result<Standing, Error> {
        let found = self.location.replacements()?;
        for new in found.recorded_for(self.cluster_id) {
            standing.note_replaced_by(ClusterId(new));
        }
        for name in self.record_names(&standing) {
            if !found.names.contains(&name) {
                let _ = self.write_record(&name);
            }
        }
        Ok(standing)
    }

    /// Writes this cluster's records, even if they exist, so that they are as young as its newest backup.
    pub fn write_records(&self, standing: &Standing) -> Result<(), Error> {
        self.record_names(standing)
            .try_for_each(|name| self.write_record(&name))
    }

    fn record_names(&self, standing: &Standing) -> impl Iterator<Item = String> {
        let own = self.cluster_id;
        let replaced = (standing.records(ClusterId(own)))
            .map(|Record { old, new }| format!("{new:016x}-replaces-{old:016x}.1"));
        replaced.chain(standing.disregarded().map(move |new| disregard_name(own, new.0)))
    }

    fn write_record(&self, name: &str) -> Result<(), Error> {
        let path = format!("{RECORDS_FOLDER}{name}");
        let written = self.location.target.write(&path, &mut io::empty());
        written.map_err(self.location.failed("write", &path))
    }
}

fn disregard_name(old: u64, new: u64) -> String {
    format!("{old:016x}-disregards-{new:016x}")
}

/// Returns the record with this name, and its number.
fn parse(name: &str) -> Option<(Record, u64)> {
    let (new, rest) = name.split_once("-replaces-")?;
    let (old, number) = rest.split_once('.')?;
    let record = Record {
        old: ClusterId(cluster_id(old)?),
        new: ClusterId(cluster_id(new)?),
    };
    Some((record, number.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use fence::Fence;

    use super::*;

    #[test]
    fn a_record_holds_unless_it_is_disregarded_or_was_reversed() {
        let record = |new: u64, old: u64, number| format!("{new:016x}-replaces-{old:016x}.{number}");
        for (names, expected) in [
            (
                vec![record(2, 1, 1), record(3, 2, 1), record(5, 4, 1)],
                &[2, 3][..],
            ),
            (vec![record(2, 1, 1), record(3, 2, 1), disregard_name(1, 2)], &[]),
            (vec![record(2, 1, 1), record(1, 2, 99)], &[]),
            (vec![record(2, 1, 1), record(1, 2, 9), record(2, 1, 10)], &[2]),
            (
                vec![
                    record(1, 1, 9),
                    record(2, 1, 1) + ".part",
                    "2-replaces-1.1".to_owned(),
                ],
                &[],
            ),
        ] {
            let found = Replacements::of(names.iter().cloned().collect()).after(1);
            assert!(found.iter().eq(expected), "{names:?}: {found:?}");
        }
    }

    #[test]
    fn a_second_recovery_renews_the_first_record_without_overruling_a_lifted_fence() {
        let dir = tempfile::tempdir().unwrap();
        let location = Location::open(dir.path().to_str().unwrap()).unwrap();
        let exchange = |id, standing| location.archive(id).exchange_records(standing).unwrap();
        exchange(2, Standing::replacing([ClusterId(1)]));
        let mut third = Standing::replacing([ClusterId(2)]);
        third.inherit(location.replacements().unwrap().leading_to(2));
        std::fs::remove_dir_all(dir.path().join(RECORDS_FOLDER)).unwrap();
        exchange(3, third.clone());
        let mut first = Fence {
            standing: exchange(1, Standing::default()),
            ..Fence::default()
        };
        assert!(first.standing.is_replaced());
        first.lift();
        exchange(3, third);
        assert!(!exchange(1, first.standing).is_replaced());
    }

    #[test]
    fn lifting_a_fence_affects_no_other_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let location = Location::open(dir.path().to_str().unwrap()).unwrap();
        let exchange = |id, standing| location.archive(id).exchange_records(standing).unwrap();
        exchange(2, Standing::replacing([ClusterId(1)]));
        let mut fence = Fence {
            standing: exchange(1, Standing::default()),
            ..Fence::default()
        };
        assert!(fence.standing.is_replaced());
        fence.lift();
        assert!(!exchange(1, fence.standing).is_replaced());
        assert!(location.replacements().unwrap().after(1).is_empty());
        assert!(!exchange(2, Standing::replacing([ClusterId(1)])).is_replaced());
        // A copy of the old disks has the same cluster ID, but nobody has lifted its fence.
        assert!(exchange(1, Standing::default()).is_replaced());
    }
}
