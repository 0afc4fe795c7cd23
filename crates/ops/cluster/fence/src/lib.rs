//! Decides whether a member may accept writes, given that another cluster may have grown out of the same data.
//!
//! A *fenced* member refuses writes, lease renewals and linearizable reads, but keeps running and leaves its data in
//! place. There are two [`Reason`]s for that, and only the first can stop a member that is serving:
//!
//! - A person has declared that another cluster replaces this one.
//! - The member has never served with `--auto-cluster`, and its cluster has too few voters for its list.
//!
//! [`Position`] tells separate clusters apart, so that they can be reported. The crate has no I/O, and
//! docs/decisions/fencing.md explains the design.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod position;
mod stored;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::{ClusterId, MemberId, Revision};

pub use position::{Difference, Position};

/// The limit for each collection in a [`Standing`], which peers and the backup target can add to.
const ENTRIES_MAX: usize = 256;

/// Everything that decides whether a member is fenced. It is stored, so that a restart doesn't lift the fence.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "stored::Fence")]
pub struct Fence {
    /// What all members of the cluster have in common.
    pub standing: Standing,
    /// Whether the member has been let in with `--auto-cluster` before, or was made by `mainstay recover`.
    pub has_served: bool,
    /// Whether the member runs with `--auto-cluster`.
    #[serde(skip)]
    pub has_list: bool,
}

/// What a cluster knows of its relatives. It only ever grows, so members can pass it on in any order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "stored::Standing", into = "stored::Standing")]
pub struct Standing {
    replaces: BTreeSet<ClusterId>,
    /// The records of the clusters that ours replaces, which can no longer pass them on themselves.
    inherited: BTreeSet<Record>,
    /// The clusters that are recorded as replacing ours, and whether an operator has told us to disregard that.
    replaced_by: BTreeMap<ClusterId, bool>,
    /// The members that `--force-new-cluster` has removed from our cluster.
    pub evicted: Vec<MemberId>,
    /// Whether our cluster was recovered as a copy, so that its original may still be wanted.
    pub is_copy: bool,
}

/// A person's word that one cluster replaces another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Record {
    /// The ID of the cluster that must refuse writes.
    pub old: ClusterId,
    /// The ID of its replacement.
    pub new: ClusterId,
}

/// A member of a separate cluster that is in our `--auto-cluster` list, or that serves clients and has us in its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rival {
    /// Its name.
    pub name: String,
    /// Its cluster ID.
    pub cluster_id: ClusterId,
    /// The revision of its store.
    pub revision: Option<Revision>,
    /// One of its client URLs.
    pub client_url: Option<String>,
    /// Whether it is in our list.
    pub is_listed: bool,
    /// Whether it has a quorum and accepts writes.
    pub is_serving: bool,
}

/// Why a member is fenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    /// The cluster with this ID has replaced ours.
    Replaced(ClusterId),
    /// The other listed members could be a cluster without us, for example if a snapshot was restored on each volume.
    Minority,
}

impl Fence {
    /// Why the member must refuse writes, if it must.
    pub fn reason(&self) -> Option<Reason> {
        if let Some(id) = self.standing.replacements().next() {
            Some(Reason::Replaced(id))
        } else if self.has_list && !self.has_served {
            Some(Reason::Minority)
        } else {
            None
        }
    }

    /// Lets the member in for good, if its cluster's `voters` are a majority of the `listed` members. Evicted voters don't
    /// count, because the member may not have applied their removal yet.
    pub fn note_voters(&mut self, voters: impl IntoIterator<Item = MemberId>, listed: usize) {
        let voters = voters
            .into_iter()
            .filter(|id| !self.standing.evicted.contains(id));
        self.has_served |= 2 * voters.count() > listed;
    }

    /// Takes note of the members that `--force-new-cluster` has removed. That makes a new cluster, which hasn't served.
    pub fn note_forced(&mut self, evicted: &[MemberId]) {
        let before = self.standing.evicted.len();
        self.standing.note_evicted(evicted);
        if self.standing.evicted.len() > before {
            self.has_served = false;
        }
    }

    /// Lifts the fence on an operator's word. This affects no other cluster, and a later replacement counts again.
    pub fn lift(&mut self) {
        for is_disregarded in self.standing.replaced_by.values_mut() {
            *is_disregarded = true;
        }
        self.has_served |= self.has_list;
    }
}

impl Standing {
    /// The standing of a new cluster that replaces these clusters.
    pub fn replacing(ids: impl IntoIterator<Item = ClusterId>) -> Standing {
        Standing {
            replaces: ids.into_iter().take(ENTRIES_MAX).collect(),
            ..Standing::default()
        }
    }

    /// Takes over records, unchanged, so that a cluster that disregards one of them goes on doing so.
    pub fn inherit(&mut self, records: impl IntoIterator<Item = Record>) {
        for record in records {
            if self.inherited.len() < ENTRIES_MAX {
                self.inherited.insert(record);
            }
        }
    }

    /// The records that our cluster, which has the ID `own`, has to pass on.
    pub fn records(&self, own: ClusterId) -> impl Iterator<Item = Record> {
        let direct = self
            .replaces
            .iter()
            .map(move |old| Record { old: *old, new: own });
        let all = direct.chain(self.inherited.iter().copied());
        all.filter(move |record| record.old != own)
    }

    /// The IDs of the clusters that ours replaces.
    pub fn replaces(&self) -> &BTreeSet<ClusterId> {
        &self.replaces
    }

    /// The IDs of the clusters that have replaced ours.
    pub fn replacements(&self) -> impl Iterator<Item = ClusterId> {
        (self.replaced_by.iter()).filter_map(|(id, is_disregarded)| (!is_disregarded).then_some(*id))
    }

    /// The IDs of the clusters that were only recorded as replacements by mistake.
    pub fn disregarded(&self) -> impl Iterator<Item = ClusterId> {
        (self.replaced_by.iter()).filter_map(|(id, is_disregarded)| is_disregarded.then_some(*id))
    }

    /// Whether any cluster has replaced ours.
    pub fn is_replaced(&self) -> bool {
        self.replacements().next().is_some()
    }

    /// Takes note of a record which says that the cluster `id` replaces ours.
    pub fn note_replaced_by(&mut self, id: ClusterId) {
        self.note_record(id, false);
    }

    /// Adds what another member of our own cluster knows.
    pub fn merge(&mut self, other: &Standing) {
        for (id, is_disregarded) in &other.replaced_by {
            self.note_record(*id, *is_disregarded);
        }
        let room = ENTRIES_MAX.saturating_sub(self.replaces.len());
        let unknown = &other.replaces - &self.replaces;
        self.replaces.extend(unknown.into_iter().take(room));
        self.inherit(other.inherited.iter().copied());
        self.note_evicted(&other.evicted);
        self.is_copy |= other.is_copy;
    }

    fn note_record(&mut self, id: ClusterId, is_disregarded: bool) {
        if self.replaced_by.len() < ENTRIES_MAX || self.replaced_by.contains_key(&id) {
            *self.replaced_by.entry(id).or_default() |= is_disregarded;
        }
    }

    fn note_evicted(&mut self, ids: &[MemberId]) {
        for id in ids {
            if self.evicted.len() < ENTRIES_MAX && !self.evicted.contains(id) {
                self.evicted.push(*id);
            }
        }
    }
}

impl std::fmt::Display for Reason {
    /// A clause that can follow "because".
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Reason::Replaced(id) => write!(f, "a recovery has replaced its cluster with the cluster {id:x}"),
            Reason::Minority => write!(
                f,
                "its data comes from a cluster whose voters aren't a majority of the --auto-cluster list"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed() -> Fence {
        Fence {
            has_list: true,
            ..Fence::default()
        }
    }

    #[test]
    fn a_minority_waits_until_it_has_served_once() {
        let mut fence = listed();
        fence.note_voters([MemberId(1)], 2);
        assert_eq!(fence.reason(), Some(Reason::Minority));
        fence.note_voters([MemberId(1)], 1);
        fence.note_voters([MemberId(1)], 3);
        assert_eq!(fence.reason(), None);
        for reason in [Some(Reason::Minority), None] {
            fence.note_forced(&[MemberId(2)]);
            fence.note_voters([MemberId(1), MemberId(2)], 2);
            assert_eq!(fence.reason(), reason);
            fence.lift();
        }
    }

    #[test]
    fn a_disregarded_record_stays_so_but_a_new_one_counts() {
        let mut fence = Fence::default();
        fence.standing.note_replaced_by(ClusterId(7));
        let mut peer = fence.standing.clone();
        fence.lift();
        fence.standing.merge(&peer);
        fence.standing.note_replaced_by(ClusterId(7));
        peer.merge(&serde_json::from_str(&serde_json::to_string(&fence.standing).unwrap()).unwrap());
        assert_eq!((fence.reason(), peer.is_replaced()), (None, false));
        assert!(fence.standing.replaces().is_empty());
        fence.standing.note_replaced_by(ClusterId(8));
        assert_eq!(fence.reason(), Some(Reason::Replaced(ClusterId(8))));
    }

    #[test]
    fn the_fences_of_version_1_2_stay_in_place() {
        #[rustfmt::skip]
        let table = [
            (r#"{"standing":{},"rivals":{}}"#, None, &[][..]),
            (r#"{"standing":{"replaces":{"7":1}}}"#, None, &[ClusterId(7)]),
            (r#"{"standing":{"replaced_by":{"7":1}}}"#, Some(Reason::Replaced(ClusterId(7))), &[]),
            (r#"{"standing":{"replaced_by":{"7":1},"replaces":{"7":99}}}"#, None, &[]),
            (r#"{"standing":{"replaced_by":{"7":99},"replaces":{"7":1}}}"#, Some(Reason::Replaced(ClusterId(7))), &[]),
            (r#"{"rivals":{"http://m2":{"name":"m2"}}}"#, Some(Reason::Minority), &[]),
            (r#"{"standing":{"evicted":[2]}}"#, Some(Reason::Minority), &[]),
        ];
        for (text, reason, replaces) in table {
            let mut fence: Fence = serde_json::from_str(text).unwrap();
            for _ in 0..2 {
                fence.has_list = true;
                assert_eq!(fence.reason(), reason, "{text}");
                assert!(fence.standing.replaces().iter().eq(replaces), "{text}");
                fence = serde_json::from_str(&serde_json::to_string(&fence).unwrap()).unwrap();
            }
        }
    }
}
