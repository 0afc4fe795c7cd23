//! Heartbeats are empty files that show that a cluster is alive, where its log archive ends, and until when it was idle.
//!
//! Their paths are `heartbeats/<cluster ID>/<number / 1000>/<number>_<interval>_<nonce>_<chain>_<end>_<idle>.beat`.
//! Each number is one more than the highest that the writer found, so their order doesn't depend on any clock, and two
//! listings find the last one even if nothing is ever deleted. They are kept outside the cluster's own folder, because
//! every release takes that folder as a sign that there is something to restore.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use crate::archive::Archive;
use crate::error::Error;
use crate::log::name::{Chain, Folder};
use crate::name::PART;
use crate::point::Point;

/// How many consecutive numbers share a folder.
const FOLDER_NUMBERS: u64 = 1000;
/// How many heartbeats survive pruning, so that a reader finds one even if its listing is slow.
const KEPT: u64 = 8;
/// We prune after every few heartbeats to save listings, and only a few files so as not to delay the next heartbeat.
const PRUNE_EVERY: u64 = 4;
const PRUNED_FILES_MAX: usize = 8;

/// A sign of life that a cluster has left in its backup target.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Heartbeat {
    pub(crate) number: u64,
    /// The last point in the log archive that a member has read back.
    pub(crate) end: Option<(Chain, Point)>,
    /// An index and a revision that were still the cluster's newest at the point's time.
    pub idle: Option<Point>,
    /// The writer's interval. If the writer fails, another member takes over within twice this time.
    pub interval: Duration,
    /// Keeps the names of simultaneous heartbeats apart. It is chosen when the heartbeat is stored.
    pub(crate) nonce: u32,
}

impl Heartbeat {
    fn name(&self) -> String {
        let chain = self.end.map(|(chain, _)| Folder { chain, part: 0 }.to_string());
        let end = self.end.map(|(_, end)| end.name());
        let idle = self.idle.map(|idle| idle.name());
        let rest = [chain, end, idle].map(Option::unwrap_or_default).join("_");
        format!(
            "{:010}_{}s_{:08x}_{rest}.beat",
            self.number,
            self.interval.as_secs(),
            self.nonce
        )
    }

    fn parse(name: &str) -> Option<Heartbeat> {
        let parts: Vec<&str> = name.strip_suffix(".beat")?.split('_').collect();
        let [number, interval, nonce, chain, end, idle] = parts[..] else {
            return None;
        };
        let interval_seconds: u32 = interval.strip_suffix('s')?.parse().ok()?;
        let chain = Folder::parse(chain).map(|folder| folder.chain);
        let beat = Heartbeat {
            number: number.parse().ok()?,
            interval: Duration::from_secs(interval_seconds.into()),
            nonce: u32::from_str_radix(nonce, 16).ok()?,
            end: chain.zip(Point::parse(end)),
            idle: Point::parse(idle),
        };
        // This tells a part that is empty from one that is malformed.
        (beat.name() == name).then_some(beat)
    }
}

impl Archive {
    /// The cluster's newest heartbeat. A different result than before means that the cluster was alive in between.
    pub fn last_heartbeat(&self) -> Result<Option<Heartbeat>, Error> {
        let folders = self.heartbeat_folders()?;
        match self.last_heartbeat_in(&folders)? {
            // The writer may have moved on to a new folder, and pruned the ones that we listed.
            None if !folders.is_empty() => self.last_heartbeat_in(&self.heartbeat_folders()?),
            found => Ok(found),
        }
    }

    fn last_heartbeat_in(&self, folders: &BTreeSet<u64>) -> Result<Option<Heartbeat>, Error> {
        for &folder in folders.iter().rev() {
            let files = self.location.list(&self.heartbeat_folder(folder))?.files;
            let beats = files.iter().filter_map(|(name, _)| Heartbeat::parse(name));
            if let Some(last) = beats.filter(|beat| beat.number / FOLDER_NUMBERS == folder).max() {
                return Ok(Some(last));
            }
        }
        Ok(None)
    }

    /// Stores a heartbeat, and returns it as readers will see it.
    pub(crate) fn store_heartbeat(&self, mut beat: Heartbeat, prunes: bool) -> Result<Heartbeat, Error> {
        beat.nonce = fastrand::u32(..);
        let path = self.heartbeat_folder(beat.number / FOLDER_NUMBERS) + &beat.name();
        let written = self.location.target.write(&path, &mut io::empty());
        written.map_err(self.location.failed("write", &path))?;
        if prunes && beat.number > KEPT && beat.number.is_multiple_of(PRUNE_EVERY) {
            // Leftovers are harmless, and a later call deletes them.
            let _ = self.prune_heartbeats(&beat, PRUNED_FILES_MAX);
        }
        Ok(beat)
    }

    /// Deletes up to `files_max` old heartbeats, but not `last` or the few before it.
    pub fn prune_heartbeats(&self, last: &Heartbeat, mut files_max: usize) -> Result<(), Error> {
        let first_kept = last.number.saturating_sub(KEPT);
        let is_old = |name: &str| {
            Heartbeat::parse(name.trim_end_matches(PART)).is_some_and(|beat| beat.number < first_kept)
        };
        for &number in self.heartbeat_folders()?.range(..=first_kept / FOLDER_NUMBERS) {
            let folder = self.heartbeat_folder(number);
            let mut files = self.location.list(&folder)?.files;
            files.sort();
            for (name, _) in files.iter().filter(|(name, _)| is_old(name)) {
                if files_max == 0 {
                    return Ok(());
                }
                files_max -= 1;
                self.delete_file(&format!("{folder}{name}"))?;
            }
            self.location.target.delete_empty_folder(&folder);
        }
        Ok(())
    }

    fn heartbeat_folders(&self) -> Result<BTreeSet<u64>, Error> {
        let listing = self
            .location
            .list(&format!("heartbeats/{:016x}/", self.cluster_id))?;
        Ok(listing
            .folders
            .iter()
            .filter_map(|name| name.parse().ok())
            .collect())
    }

    fn heartbeat_folder(&self, number: u64) -> String {
        format!("heartbeats/{:016x}/{number:07}/", self.cluster_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Location;

    #[test]
    fn the_last_heartbeat_is_found_across_folders_and_is_no_backup() {
        for (prunes, folders) in [(true, 1), (false, 2)] {
            let dir = tempfile::tempdir().unwrap();
            let location = Location::open(dir.path().to_str().unwrap()).unwrap();
            let archive = Archive {
                location,
                cluster_id: 7,
            };
            assert_eq!(archive.last_heartbeat().unwrap(), None);
            for number in 995..1010 {
                let beat = Heartbeat {
                    number,
                    end: None,
                    idle: None,
                    interval: Duration::from_secs(60),
                    nonce: 0,
                };
                let stored = archive.store_heartbeat(beat, prunes).unwrap();
                assert_eq!(archive.last_heartbeat().unwrap(), Some(stored));
            }
            assert_eq!(archive.heartbeat_folders().unwrap().len(), folders);
            assert!(archive.location.clusters().unwrap().is_empty());
        }
    }
}
