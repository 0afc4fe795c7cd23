//! Records which clusters were recovered from this one, in `<cluster ID>/successors/` in the target. Each recovery
//! writes its own file before listing the folder, so if two recoveries run at once, at least one notices the other.

use std::collections::BTreeMap;
use std::io::Read;

use serde::{Deserialize, Serialize};
use types::Revision;

use crate::archive::Archive;
use crate::catalog::State;
use crate::error::Error;
use crate::location::Location;

const RECORD_BYTES_MAX: u64 = 16 << 10;
const SUCCESSORS_MAX: usize = 1000;

/// A cluster that `recover` created from another cluster.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Successor {
    /// The ID of the new cluster. It is stored as the name of this record's file, not in the file's content.
    #[serde(skip)]
    pub cluster_id: u64,
    /// The peer URLs of its first member.
    pub peer_urls: Vec<String>,
    /// Its first revision.
    pub revision: Revision,
}

impl Location {
    /// The IDs of the clusters that have backups and haven't been superseded. Every recovery creates a new cluster ID,
    /// so a target may hold a whole line of clusters, of which this returns the last one that has made a backup.
    pub fn latest_clusters(&self) -> Result<Vec<u64>, Error> {
        let archive = |cluster_id| Archive {
            location: self.clone(),
            cluster_id,
        };
        // The times of each cluster's first backup and of its newest state.
        let mut lives = BTreeMap::new();
        for id in self.clusters()? {
            // A damaged backup counts, because skipping its cluster would silently select older data.
            let inventory = archive(id).inventory()?;
            let mut entries = inventory.catalog.entries.iter();
            if let Some(first) = entries.find(|entry| !matches!(entry.state, State::Unfinished)) {
                lives.insert(
                    id,
                    (first.id.time, inventory.newest().map_or(0, |newest| newest.time)),
                );
            }
        }
        let mut latest = Vec::new();
        for (&id, &(_, end)) in &lives {
            // If the cluster went on after its successor had begun, each of them has writes that the other lacks.
            let has_taken_over = |other: &Successor| {
                lives
                    .get(&other.cluster_id)
                    .is_some_and(|(begin, _)| end <= *begin)
            };
            if !archive(id).successors()?.iter().any(has_taken_over) {
                latest.push(id);
            }
        }
        Ok(latest)
    }
}

impl Archive {
    /// Lists this cluster's successors, their successors, and so on. A record that can't be parsed is still listed,
    /// with only its cluster ID filled in.
    pub fn successors(&self) -> Result<Vec<Successor>, Error> {
        let (mut all, mut pending) = (Vec::<Successor>::new(), vec![self.cluster_id]);
        while let Some(cluster_id) = pending.pop() {
            let archive = Archive {
                location: self.location.clone(),
                cluster_id,
            };
            for found in archive.direct_successors()? {
                let id = found.cluster_id;
                if id == self.cluster_id || all.iter().any(|known| known.cluster_id == id) {
                    continue;
                }
                if all.len() == SUCCESSORS_MAX {
                    return Err(Error::Settings(format!(
                        "the target records more than {SUCCESSORS_MAX} recoveries; delete old files in its folders 'successors'"
                    )));
                }
                pending.push(id);
                all.push(found);
            }
        }
        Ok(all)
    }

    fn direct_successors(&self) -> Result<Vec<Successor>, Error> {
        let (location, folder) = (&self.location, format!("{:016x}/successors/", self.cluster_id));
        let listing = location
            .target
            .list(&folder)
            .map_err(location.failed("list", &folder))?;
        let id = |(name, _): &(String, u64)| u64::from_str_radix(name.strip_suffix(".json")?, 16).ok();
        let read = |cluster_id| {
            let path = self.successor_path(cluster_id);
            let file = location
                .target
                .read(&path)
                .map_err(location.failed("read", &path))?;
            let content = serde_json::from_reader(file.take(RECORD_BYTES_MAX)).unwrap_or_default();
            Ok(Successor {
                cluster_id,
                ..content
            })
        };
        listing.files.iter().filter_map(id).map(read).collect()
    }

    /// Records a successor.
    pub fn add_successor(&self, successor: &Successor) -> Result<(), Error> {
        let path = self.successor_path(successor.cluster_id);
        let text = serde_json::json!(successor).to_string();
        self.location
            .target
            .write(&path, &mut text.as_bytes())
            .map_err(self.location.failed("write", &path))
    }

    /// Deletes the record of a recovery that was given up.
    pub fn remove_successor(&self, cluster_id: u64) -> Result<(), Error> {
        let path = self.successor_path(cluster_id);
        self.location
            .target
            .delete(&path)
            .map_err(self.location.failed("delete", &path))
    }

    fn successor_path(&self, cluster_id: u64) -> String {
        format!("{:016x}/successors/{cluster_id:016x}.json", self.cluster_id)
    }
}
