//! Records which clusters were recovered from this one, in `<cluster ID>/successors/` in the target. Each recovery
//! writes its own file before listing the folder, so if two recoveries run at once, at least one notices the other.
//!
//! A restore drill and a real disaster both create a *successor*, but only the second replaces the cluster. That takes a
//! *decision*, an empty file that is only written once the successor's files are in place, and which fences the old
//! cluster. Decisions are kept in a folder of their own, so that they outlast the old cluster's backups. A successor that
//! is meant as a copy says so. Version 1.1.0 recorded neither.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use fence::{Decision, Standing};
use serde::{Deserialize, Serialize};
use types::{LogIndex, Revision};

use crate::archive::Archive;
use crate::catalog::State;
use crate::error::Error;
use crate::location::Location;

const RECORD_BYTES_MAX: u64 = 16 << 10;
const DECISIONS: &str = "decisions/";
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
    /// The peer URLs of the original's members.
    pub original_urls: BTreeSet<String>,
    /// The peer URLs of all members that the copy was meant to have. Empty if the operator has asked for a copy. Otherwise
    /// it may really be a recovery at new addresses.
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

/// What a cluster's own files say about it.
#[derive(Clone, Debug, Default)]
struct Life {
    /// The time of its first backup.
    begin: i64,
    /// The time of its newest state.
    end: i64,
    /// The peer URLs in its newest backup that has any.
    urls: BTreeSet<String>,
}

/// How a copy and its original have fared since the copy was made. Each includes the clusters that have continued it.
#[derive(Clone, Copy, Debug, Default)]
struct Fates {
    /// Whether the operator has asked for a copy.
    is_deliberate: bool,
    is_original_here: bool,
    is_copy_here: bool,
    /// Whether the copy has moved to the addresses that the original had.
    has_moved_in: bool,
    has_original_run: bool,
    has_copy_backups: bool,
    has_copy_outlived_original: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Side {
    Original,
    Copy,
}

impl Fates {
    /// The cluster that the members here certainly don't want back, if there is one.
    fn ruled_out(self) -> Option<Side> {
        let is_copys_place =
            self.is_copy_here && (!self.is_original_here || self.has_moved_in && !self.is_deliberate);
        if is_copys_place {
            // Two clusters that have both run each have writes that the other lacks.
            let is_sole_heir = self.has_copy_backups && !self.has_original_run && !self.is_deliberate;
            return is_sole_heir.then_some(Side::Original);
        }
        let is_originals_place = self.is_original_here && !self.is_copy_here;
        let was_a_drill = self.is_deliberate || self.has_original_run && !self.has_copy_outlived_original;
        (is_originals_place || was_a_drill).then_some(Side::Copy)
    }
}

impl Location {
    /// The IDs of the clusters that haven't been superseded. Every recovery creates a new cluster ID,
    /// so a target may hold a whole line of clusters, of which this returns the last one, even if it lacks a backup.
    ///
    /// `here` has the peer URLs of the members that want to restore, if they are known. They decide between a copy and its
    /// original, together with the addresses at which each has last run. In case of doubt, both are returned.
    pub fn latest_clusters(&self, here: Option<&BTreeSet<String>>) -> Result<Vec<u64>, Error> {
        let archive = |cluster_id| self.archive(cluster_id);
        let mut lives = BTreeMap::new();
        let (clusters, (decisions, _)) = (self.clusters()?, self.decisions()?);
        for &id in &clusters {
            lives.extend(archive(id).life()?.map(|life| (id, life)));
        }
        let lives_of = |ids: &[u64]| Vec::from_iter(ids.iter().filter_map(|id| lives.get(id)));
        let urls_of = |ids: &[u64], first: &BTreeSet<String>| {
            let later = lives_of(ids).into_iter().flat_map(|life| &life.urls);
            BTreeSet::from_iter(later.chain(first).cloned())
        };
        let is_here = |urls: &BTreeSet<String>| here.is_some_and(|here| !here.is_disjoint(urls));
        let (mut candidates, mut excluded) = (BTreeSet::from_iter(lives.keys().copied()), BTreeSet::new());
        for (&id, life) in &lives {
            for other in archive(id).heirs()? {
                // Without a decision, we only trust a successor at our own address. And if the cluster went on after
                // its successor had begun, each of them has writes that the other lacks.
                let urls = urls_of(&[other.cluster_id], &other.peer_urls.into_iter().collect());
                let is_superseded = fence::unreplaced(id, &decisions)
                    != fence::unreplaced(other.cluster_id, &decisions)
                    && (here.is_none() || is_here(&urls))
                    && lives
                        .get(&other.cluster_id)
                        .is_some_and(|next| life.end <= next.begin);
                excluded.extend(is_superseded.then_some(id));
            }
        }
        let line =
            |id, rest: Vec<Successor>| Vec::from_iter(rest.iter().map(|next| next.cluster_id).chain([id]));
        for id in clusters {
            for other in archive(id).direct_successors()? {
                let Some(copy) = &other.copy else { continue };
                candidates.insert(id);
                // A decision between the two says more than any of this.
                let has_lost = decisions
                    .iter()
                    .any(|it| (it.replaced, it.by) == (id, other.cluster_id));
                if has_lost {
                    continue;
                }
                let originals = line(id, archive(id).heirs()?);
                let copies = line(other.cluster_id, archive(other.cluster_id).successors()?);
                let copy_urls = urls_of(&copies, &copy.listed_urls);
                let end = |ids: &[u64]| lives_of(ids).iter().map(|life| life.end).max();
                let fates = Fates {
                    is_deliberate: copy.listed_urls.is_empty(),
                    is_original_here: is_here(&urls_of(&originals, &copy.original_urls)),
                    is_copy_here: is_here(&copy_urls),
                    has_moved_in: !copy_urls.is_disjoint(&copy.original_urls),
                    has_original_run: archive(id).last_active()? != copy.last_active
                        || decisions.iter().any(|it| it.replaced == id && it.by != id),
                    has_copy_backups: end(&copies).is_some(),
                    has_copy_outlived_original: end(&copies) > end(&[id]),
                };
                match fates.ruled_out() {
                    Some(Side::Original) => excluded.extend([id]),
                    Some(Side::Copy) => excluded.extend(copies),
                    None => {}
                }
            }
        }
        let latest = candidates
            .difference(&excluded)
            .flat_map(|id| fence::unreplaced(*id, &decisions));
        Ok(BTreeSet::from_iter(latest)
            .difference(&excluded)
            .copied()
            .collect())
    }

    /// The decisions between the clusters in this target, and the URLs of the files in their folder that aren't valid.
    fn decisions(&self) -> Result<(BTreeSet<Decision>, Vec<String>), Error> {
        let (mut valid, mut invalid) = (BTreeSet::new(), Vec::new());
        for (name, _) in self.list(DECISIONS)?.files {
            match parse_decision(&name) {
                Some(decision) => drop(valid.insert(decision)),
                None if name.ends_with(crate::name::PART) => {}
                None => invalid.push(format!("{}/{DECISIONS}{name}", self.url)),
            }
        }
        Ok((valid, invalid))
    }

    /// Finds the cluster with this hexadecimal ID, or the target's only cluster if `wanted` is empty.
    ///
    /// # Errors
    /// If there is no such cluster. The message lists the clusters to choose from.
    pub fn choose_cluster(&self, wanted: &str) -> Result<u64, Error> {
        let all = self.clusters()?;
        let found = match (wanted, all.as_slice()) {
            ("", [only]) => Some(*only),
            _ => u64::from_str_radix(wanted, 16).ok().filter(|id| all.contains(id)),
        };
        if let Some(cluster_id) = found {
            return Ok(cluster_id);
        }
        let mut text = format!("choose one of the clusters in {}:", self.url);
        for cluster_id in all {
            let inventory = self.archive(cluster_id).inventory()?;
            let newest = match (inventory.newest(), inventory.catalog.complete().next_back()) {
                (Some(point), Some((_, manifest))) => {
                    format!("ends at {point}, member {:?}", manifest.member)
                }
                _ => "has no complete backup".to_owned(),
            };
            text += &format!("\n  --cluster-id={cluster_id:016x}   {newest}");
        }
        Err(Error::Settings(text))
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
    /// Returns `None` if the cluster has no backup. A damaged one counts, because skipping its cluster would silently
    /// select older data.
    fn life(&self) -> Result<Option<Life>, Error> {
        let inventory = self.inventory()?;
        let idle = inventory.heartbeat.as_ref().and_then(|heartbeat| heartbeat.idle);
        let end = inventory
            .newest()
            .iter()
            .chain(&idle)
            .map(|point| point.time)
            .max();
        let mut entries = inventory.catalog.entries.iter();
        let first = entries.find(|entry| !matches!(entry.state, State::Unfinished));
        Ok(first.map(|first| Life {
            begin: first.id.time,
            end: end.unwrap_or(0),
            urls: inventory.catalog.newest_voters().into_values().collect(),
        }))
    }

    /// Finds the clusters in the target that had the [`Standing::predecessors`] as their members, unless we already know one
    /// that ours replaces. Our own successors may have one of those members too, and are left out.
    pub fn find_predecessors(&self, standing: &Standing) -> Result<Vec<u64>, Error> {
        let (clusters, members) = (self.location.clusters()?, &standing.predecessors);
        if clusters
            .iter()
            .any(|id| *id != self.cluster_id && standing.replaces.contains_key(id))
        {
            return Ok(Vec::new());
        }
        let (ours, mut found) = (self.successors()?, Vec::new());
        for id in clusters {
            if id == self.cluster_id || ours.iter().any(|next| next.cluster_id == id) {
                continue;
            }
            let voters = self.location.archive(id).catalog()?.newest_voters();
            let is_known = |id: &String| members.iter().any(|member| format!("{member:x}") == *id);
            found.extend((!voters.is_empty() && voters.keys().all(is_known)).then_some(id));
        }
        Ok(found)
    }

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
        self.successor_ids()?
            .into_iter()
            .map(|id| self.read_successor(id))
            .collect()
    }

    fn successor_ids(&self) -> Result<Vec<u64>, Error> {
        let listing = self
            .location
            .list(&format!("{:016x}/successors/", self.cluster_id))?;
        let id = |(name, _): &(String, u64)| crate::location::cluster_id(name.strip_suffix(".json")?);
        Ok(listing.files.iter().filter_map(id).collect())
    }

    fn read_successor(&self, cluster_id: u64) -> Result<Successor, Error> {
        let (path, mut text) = (self.successor_path(cluster_id), Vec::new());
        let file = self.location.target.read(&path);
        let read = file.and_then(|file| file.take(RECORD_BYTES_MAX).read_to_end(&mut text));
        read.map_err(self.location.failed("read", &path))?;
        Ok(Successor {
            cluster_id,
            ..serde_json::from_slice(&text).unwrap_or_default()
        })
    }

    /// The number of the cluster's last heartbeat and the index of its newest state. They stay the same for as long as
    /// the cluster doesn't run. Version 1.1.0 wrote no heartbeats, so it only shows life when it has new writes.
    pub fn last_active(&self) -> Result<LastActive, Error> {
        Ok(LastActive {
            heartbeat: self.last_heartbeat()?.map(|heartbeat| heartbeat.number),
            index: self.inventory()?.newest().map(|newest| newest.index),
        })
    }

    /// Adds the target's decisions to `standing`, and records those in our favour that the target lacks. Also returns the
    /// URLs of the records that are invalid.
    pub fn exchange_decisions(&self, mut standing: Standing) -> Result<(Standing, Vec<String>), Error> {
        let (recorded, invalid) = self.location.decisions()?;
        standing.learn(self.cluster_id, &recorded);
        for decision in standing
            .decisions(self.cluster_id)
            .filter(|it| !recorded.contains(it))
        {
            let written = self.write_file(&format!("{DECISIONS}{}", decision_name(&decision)), "");
            // A failure must not hide that we have been replaced.
            if !standing.is_replaced() {
                written?;
            }
        }
        Ok((standing, invalid))
    }

    /// Reads the record of one successor that isn't in `examined` yet, since there may be many. Returns its URL unless
    /// the successor is known to be a copy.
    pub fn next_unclear_successor(&self, examined: &mut BTreeSet<u64>) -> Result<Option<String>, Error> {
        let Some(id) = self.successor_ids()?.into_iter().find(|id| examined.insert(*id)) else {
            return Ok(None);
        };
        let is_copy = self
            .read_successor(id)
            .is_ok_and(|successor| successor.copy.is_some());
        Ok((!is_copy).then(|| format!("{}/{}", self.location.url, self.successor_path(id))))
    }

    /// Records a successor.
    pub fn add_successor(&self, successor: &Successor) -> Result<(), Error> {
        self.write_file(
            &self.successor_path(successor.cluster_id),
            &serde_json::json!(successor).to_string(),
        )
    }

    /// Deletes the record of a recovery that was given up.
    pub fn remove_successor(&self, cluster_id: u64) -> Result<(), Error> {
        let path = self.successor_path(cluster_id);
        self.location
            .target
            .delete(&path)
            .map_err(self.location.failed("delete", &path))
    }

    fn write_file(&self, path: &str, text: &str) -> Result<(), Error> {
        let written = self.location.target.write(path, &mut text.as_bytes());
        written.map_err(self.location.failed("write", path))
    }

    fn successor_path(&self, cluster_id: u64) -> String {
        format!("{:016x}/successors/{cluster_id:016x}.json", self.cluster_id)
    }
}

fn decision_name(Decision { replaced, by, number }: &Decision) -> String {
    format!("{by:016x}-replaces-{replaced:016x}.{number}")
}

fn parse_decision(name: &str) -> Option<Decision> {
    let (by, rest) = name.split_once("-replaces-")?;
    let (replaced, number) = rest.split_once('.')?;
    let decision = Decision {
        replaced: crate::location::cluster_id(replaced)?,
        by: crate::location::cluster_id(by)?,
        number: number.parse().ok()?,
    };
    (decision_name(&decision) == name).then_some(decision)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_that_has_run_at_these_addresses_is_never_passed_over_in_silence() {
        use Side::{Copy, Original};
        // The letters are the fields of `Fates`, in the order of their declaration.
        for (letters, wanted) in [
            // The copy has moved back to the first site, or on to a third one.
            ("-OCM-BL", Some(Original)),
            ("-OCMRBL", None),
            ("--C--BL", Some(Original)),
            ("--C-RB-", None),
            // A deliberate copy has lost its disks, or has used production's addresses in a network of its own.
            ("D-C--BL", None),
            ("DOCM-BL", Some(Copy)),
            // Production has moved to the site of an old drill.
            ("-OC-RB-", Some(Copy)),
        ] {
            let has = |letter| letters.contains(letter);
            let fates = Fates {
                is_deliberate: has('D'),
                is_original_here: has('O'),
                is_copy_here: has('C'),
                has_moved_in: has('M'),
                has_original_run: has('R'),
                has_copy_backups: has('B'),
                has_copy_outlived_original: has('L'),
            };
            assert_eq!(fates.ruled_out(), wanted, "{letters}");
        }
    }
}
