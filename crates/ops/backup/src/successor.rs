//! Records which clusters were recovered from this one, in `<cluster ID>/successors/` in the target. Each recovery
//! writes its own file before listing the folder, so if two recoveries run at once, at least one notices the other.
//!
//! A restore drill and a real disaster both create a *successor*, but only the second replaces the cluster. That takes a
//! further record, `<successor ID>.<number>.replaces`, which is only written once the successor's files are in place, and
//! which fences the old cluster. A successor that is meant as a copy says so. Version 1.1.0 recorded neither.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use fence::Standing;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use types::{LogIndex, Revision};

use crate::archive::Archive;
use crate::catalog::State;
use crate::error::Error;
use crate::location::Location;

const RECORD_BYTES_MAX: u64 = 16 << 10;
const REPLACES: &str = ".replaces";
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
    /// Set if it is only a copy, which leaves the original in charge.
    pub copy: Option<CopyOf>,
}

/// The circumstances in which a copy was made.
#[derive(Debug, Serialize, Deserialize)]
pub struct CopyOf {
    /// The peer URLs of all members that the copy was meant to have.
    pub listed_urls: BTreeSet<String>,
    /// The original's [`Archive::last_active`] at the time.
    pub last_active: LastActive,
}

/// See [`Archive::last_active`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LastActive {
    heartbeat: Option<u64>,
    index: Option<LogIndex>,
}

/// The record of a decision that one cluster replaces another. It repeats what its path says, so that a file that was
/// copied or created by accident has no effect.
#[derive(PartialEq, Serialize, Deserialize)]
struct Replacement {
    replaced: u64,
    by: u64,
    /// See [`Standing`].
    decision: u64,
}

impl Replacement {
    fn name(&self) -> String {
        format!("{:016x}.{}{REPLACES}", self.by, self.decision)
    }
}

impl Location {
    /// The IDs of the clusters that have backups and haven't been superseded. Every recovery creates a new cluster ID,
    /// so a target may hold a whole line of clusters, of which this returns the last one that has made a backup.
    ///
    /// `here` has the peer URLs of the members that want to restore, if they are known. A copy only supersedes its
    /// original for the copy's own members, and only if the original hasn't run since. In case of doubt, both are returned.
    pub fn latest_clusters(&self, here: Option<&BTreeSet<String>>) -> Result<Vec<u64>, Error> {
        let archive = |cluster_id| self.archive(cluster_id);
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
        let is_here = |url: &String| here.is_none_or(|here| here.contains(url));
        let mut excluded = BTreeSet::new();
        for (&id, &(_, end)) in &lives {
            let (standing, _) = archive(id).standing(&Standing::default())?;
            let mut is_superseded = standing.successors().any(|other| lives.contains_key(&other));
            for other in archive(id).heirs()? {
                // Without a decision, we only trust a successor at our own address. And if the cluster went on after
                // its successor had begun, each of them has writes that the other lacks.
                is_superseded |= !standing.replaced_by.contains_key(&other.cluster_id)
                    && other.peer_urls.iter().any(is_here)
                    && lives
                        .get(&other.cluster_id)
                        .is_some_and(|(begin, _)| end <= *begin);
            }
            for other in archive(id).direct_successors()? {
                let Some(copy) = &other.copy else { continue };
                let has_run = archive(id).last_active()? != copy.last_active;
                if here == Some(&copy.listed_urls) {
                    is_superseded |= !has_run && lives.contains_key(&other.cluster_id);
                } else if has_run || !copy.listed_urls.iter().any(is_here) {
                    excluded.insert(other.cluster_id);
                    excluded.extend(
                        archive(other.cluster_id)
                            .successors()?
                            .iter()
                            .map(|next| next.cluster_id),
                    );
                }
            }
            excluded.extend(is_superseded.then_some(id));
        }
        Ok(lives.into_keys().filter(|id| !excluded.contains(id)).collect())
    }

    /// The files of one cluster.
    pub fn archive(&self, cluster_id: u64) -> Archive {
        Archive {
            location: self.clone(),
            cluster_id,
        }
    }
}

impl Archive {
    /// Lists this cluster's successors, their successors, and so on. A record that can't be parsed is still listed,
    /// with only its cluster ID filled in.
    pub fn successors(&self) -> Result<Vec<Successor>, Error> {
        self.descendants(|_| true)
    }

    /// Like [`Archive::successors`], but without copies and the clusters that were made from them.
    pub fn heirs(&self) -> Result<Vec<Successor>, Error> {
        self.descendants(|successor| successor.copy.is_none())
    }

    fn descendants(&self, is_wanted: fn(&Successor) -> bool) -> Result<Vec<Successor>, Error> {
        let (mut all, mut pending) = (Vec::<Successor>::new(), vec![self.cluster_id]);
        while let Some(cluster_id) = pending.pop() {
            for found in self
                .location
                .archive(cluster_id)
                .direct_successors()?
                .into_iter()
                .filter(is_wanted)
            {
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
        let read = |cluster_id| {
            let content = self.read_record(&successor_name(cluster_id))?.unwrap_or_default();
            Ok(Successor {
                cluster_id,
                ..content
            })
        };
        self.record_names()?
            .iter()
            .filter_map(|name| successor_id(name))
            .map(read)
            .collect()
    }

    /// The number of the cluster's last heartbeat and the index of its newest state. They stay the same for as long as
    /// the cluster doesn't run. Version 1.1.0 wrote no heartbeats, so it only shows life when it has new writes.
    pub fn last_active(&self) -> Result<LastActive, Error> {
        Ok(LastActive {
            heartbeat: self.last_heartbeat()?.map(|heartbeat| heartbeat.number),
            index: self.inventory()?.newest().map(|newest| newest.index),
        })
    }

    /// Adds to `known` the recorded decisions that another cluster replaces this one, and those that have reversed them.
    /// Also returns the URLs of the records that are unreadable, or leave open whether a successor is a replacement.
    pub fn standing(&self, known: &Standing) -> Result<(Standing, Vec<String>), Error> {
        let (mut standing, mut unclear) = (known.clone(), Vec::new());
        let names = self.record_names()?;
        for name in names.iter().filter(|name| name.ends_with(REPLACES)) {
            match self.read_replacement(name)? {
                Some(record) => standing.note_replaced_by(record.by, record.decision),
                None => unclear.push(name),
            }
        }
        for other in Vec::from_iter(standing.successors()) {
            let (other, own) = (self.location.archive(other), format!("{:016x}.", self.cluster_id));
            for name in other.record_names()?.iter().filter(|name| name.starts_with(&own)) {
                if let Some(record) = other.read_replacement(name)? {
                    standing.note_replaces(record.replaced, record.decision);
                }
            }
        }
        for name in &names {
            if successor_id(name).is_some_and(|id| !standing.replaced_by.contains_key(&id))
                && self
                    .read_record::<Successor>(name)?
                    .is_none_or(|record| record.copy.is_none())
            {
                unclear.push(name);
            }
        }
        let url = |name: &String| format!("{}/{}", self.location.url, self.record_path(name));
        Ok((standing, unclear.into_iter().map(url).collect()))
    }

    /// Records that this cluster replaces the cluster `replaced`, which will then refuse writes. Does nothing if that
    /// cluster has our own ID, or has never used this target and isn't being overruled.
    pub fn record_replacement_of(&self, replaced: u64, decision: u64) -> Result<(), Error> {
        let (other, record) = (
            self.location.archive(replaced),
            Replacement {
                replaced,
                by: self.cluster_id,
                decision,
            },
        );
        let is_needed = replaced != self.cluster_id
            && (decision > 1 || self.location.clusters()?.contains(&replaced))
            && !other.record_names()?.contains(&record.name());
        if is_needed {
            other.write_record(&record.name(), &record)
        } else {
            Ok(())
        }
    }

    /// Records a successor.
    pub fn add_successor(&self, successor: &Successor) -> Result<(), Error> {
        self.write_record(&successor_name(successor.cluster_id), successor)
    }

    /// Deletes the record of a recovery that was given up.
    pub fn remove_successor(&self, cluster_id: u64) -> Result<(), Error> {
        let path = self.record_path(&successor_name(cluster_id));
        self.location
            .target
            .delete(&path)
            .map_err(self.location.failed("delete", &path))
    }

    fn record_names(&self) -> Result<Vec<String>, Error> {
        let files = self.location.list(&self.record_path(""))?.files;
        Ok(files.into_iter().map(|(name, _)| name).collect())
    }

    fn read_replacement(&self, name: &str) -> Result<Option<Replacement>, Error> {
        let record = self.read_record::<Replacement>(name)?;
        Ok(record.filter(|record| {
            record.replaced == self.cluster_id && record.by != self.cluster_id && record.name() == name
        }))
    }

    /// Returns `None` if the content is invalid.
    fn read_record<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Error> {
        let (path, mut text) = (self.record_path(name), Vec::new());
        let file = self.location.target.read(&path);
        let read = file.and_then(|file| file.take(RECORD_BYTES_MAX).read_to_end(&mut text));
        read.map_err(self.location.failed("read", &path))?;
        Ok(serde_json::from_slice(&text).ok())
    }

    fn write_record(&self, name: &str, record: &impl Serialize) -> Result<(), Error> {
        let (path, text) = (self.record_path(name), serde_json::json!(record).to_string());
        let written = self.location.target.write(&path, &mut text.as_bytes());
        written.map_err(self.location.failed("write", &path))
    }

    fn record_path(&self, name: &str) -> String {
        format!("{:016x}/successors/{name}", self.cluster_id)
    }
}

fn successor_name(cluster_id: u64) -> String {
    format!("{cluster_id:016x}.json")
}

fn successor_id(name: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_suffix(".json")?, 16)
        .ok()
        .filter(|id| successor_name(*id) == name)
}
