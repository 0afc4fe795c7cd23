//! Keeps two clusters that stem from the same data from both accepting writes.
//!
//! A member is *fenced* while it has reason to believe that its clients belong with another cluster. It then refuses
//! writes, lease renewals and linearizable reads, but keeps running and leaves its data in place. The evidence comes from
//! the other members on the `--auto-cluster` list, and from the backup target. [`Position`] tells separate clusters
//! apart, and [`Fence`] decides which of them continues.
//!
//! The crate has no I/O. docs/decisions/fencing.md explains the design.

mod decisions;
mod history;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::{MemberId, Revision};

pub use decisions::{Decision, unreplaced};
pub use history::{Difference, Position};

/// The limit for each collection in a [`Standing`], which peers and the backup target can add to.
const ENTRIES_MAX: usize = 256;

/// Everything that decides whether a member is fenced. It is stored, so that a restart doesn't lift the fence.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Fence {
    /// What all members of the cluster have in common.
    pub standing: Standing,
    /// The listed members that belong to a separate cluster, by peer URL.
    pub rivals: BTreeMap<String, Rival>,
    /// Why the member hasn't been able to confirm, since it started, that `--auto-restore` hasn't replaced its cluster.
    #[serde(skip)]
    pub unconfirmed: Option<String>,
    /// Whether half or more of the voters run etcd or version 1.1.0. The loss of one disk could then make the cluster forget
    /// that it was kept, and give way to a twin that doesn't exist.
    #[serde(skip)]
    pub has_old_majority: bool,
}

/// The decisions that have been made between this cluster and others.
///
/// A recovery decides that the new cluster replaces the old one, and an operator can reverse that. The decisions between
/// two clusters are numbered, and the highest number holds. Merging only ever adds entries and raises numbers, so
/// members can pass on what they know in any order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Standing {
    /// For each cluster ID, the number of the last decision that our cluster replaces that one. Separate clusters can
    /// have the same ID, so our own may be among them.
    pub replaces: BTreeMap<u64, u64>,
    /// For each cluster ID, the number of the last decision that it replaces our cluster.
    pub replaced_by: BTreeMap<u64, u64>,
    /// The members that `--force-new-cluster` has removed from our cluster.
    pub evicted: Vec<MemberId>,
    /// The members of the cluster that ours replaces, if a recovery couldn't find out that cluster's ID.
    pub predecessors: Vec<MemberId>,
    /// The cluster that ours was restored from at other addresses, unless the operator has asked for a copy. Keeping our
    /// cluster turns that restore into a replacement.
    pub original: Option<u64>,
    /// The number of the last decision in the backup target between clusters that both have our ID. It doesn't say which
    /// of them was kept. See [`Standing::is_passed_over`].
    pub last_kept: u64,
}

/// A member of a separate cluster, as it last described itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rival {
    /// Its name.
    pub name: String,
    /// Its cluster ID.
    pub cluster_id: u64,
    /// Its member ID.
    pub id: MemberId,
    /// The revision of its store, unless it runs version 1.1.0.
    pub revision: Option<Revision>,
    /// One of its client URLs, unless it runs version 1.1.0.
    pub client_url: Option<String>,
    /// The peer URLs in its list, if it lists us or has our cluster ID.
    pub listed: BTreeSet<String>,
    /// Whether it knows that its cluster has been replaced.
    pub is_replaced: bool,
    /// Whether nothing but our own list connects it with our cluster, so that it may be somebody else's.
    pub is_unrelated: bool,
    /// Whether it has a quorum and accepts writes.
    pub is_serving: bool,
    /// Whether our cluster has had a majority of the listed members since this rival last accepted writes.
    pub is_outvoted: bool,
}

/// Why a member is fenced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    /// The cluster with this ID has replaced ours.
    Replaced(u64),
    /// The listed members are separate clusters, and ours doesn't have most of them.
    Split,
    /// See [`Fence::unconfirmed`].
    Unconfirmed(String),
}

impl Fence {
    /// Why the member must refuse writes, if it must.
    pub fn reason(&self) -> Option<Reason> {
        let is_undecided = |rival: &Rival| {
            !rival.is_outvoted && !rival.is_replaced && self.standing.against(rival.cluster_id).is_le()
        };
        match self.standing.successors().next() {
            Some(id) => Some(Reason::Replaced(id)),
            None if self.rivals.values().any(is_undecided) => Some(Reason::Split),
            None => self.unconfirmed.clone().map(Reason::Unconfirmed),
        }
    }

    /// Whether [`Fence::keep`] would stop a working cluster that may be somebody else's.
    pub fn has_unrelated_rival(&self) -> bool {
        let standing = &self.standing;
        self.rivals.values().any(|rival| {
            let id = rival.cluster_id;
            let is_known = standing.replaces.contains_key(&id) || standing.replaced_by.contains_key(&id);
            rival.is_unrelated && rival.is_serving && !is_known && standing.original != Some(id)
        })
    }

    /// Lifts the fence, because the operator has chosen this cluster over all others that it knows of, and over any
    /// `twin`, which is a separate cluster with our own ID. Those clusters are fenced in turn when they hear of it.
    ///
    /// The decision is numbered as in a hybrid logical clock. It overrules every decision that we have heard of whatever
    /// the time is, and `unix_ms` orders it among the others.
    pub fn keep(&mut self, twin: Option<u64>, unix_ms: u64) {
        let standing = &mut self.standing;
        let known = standing
            .replaced_by
            .keys()
            .chain(standing.replaces.keys())
            .copied();
        let rivals = self.rivals.values().map(|rival| rival.cluster_id);
        for id in Vec::from_iter(known.chain(rivals).chain(standing.original).chain(twin)) {
            let last = number(&standing.replaced_by, id).max(standing.last_kept);
            standing.note_replaces(id, last.saturating_add(1).max(unix_ms));
        }
        self.unconfirmed = None;
    }
}

impl Standing {
    /// The standing of a new cluster that replaces these clusters.
    pub fn replacing(ids: impl IntoIterator<Item = u64>) -> Standing {
        let mut standing = Standing::default();
        ids.into_iter().for_each(|id| standing.note_replaces(id, 1));
        standing
    }

    /// The IDs of the clusters that have replaced ours.
    pub fn successors(&self) -> impl Iterator<Item = u64> {
        self.replaced_by
            .keys()
            .copied()
            .filter(|id| self.against(*id).is_lt())
    }

    /// Whether any cluster has replaced ours.
    pub fn is_replaced(&self) -> bool {
        self.successors().next().is_some()
    }

    /// Takes note of a decision that our cluster replaces the cluster `id`.
    pub fn note_replaces(&mut self, id: u64, decision: u64) {
        // A full map must never keep the operator from reversing a decision.
        let has_room = self.replaces.len() < ENTRIES_MAX || self.replaced_by.contains_key(&id);
        raise(&mut self.replaces, id, decision, has_room);
    }

    /// Takes note of a decision that the cluster `id` replaces ours.
    pub fn note_replaced_by(&mut self, id: u64, decision: u64) {
        let has_room = self.replaced_by.len() < ENTRIES_MAX;
        raise(&mut self.replaced_by, id, decision, has_room);
    }

    /// Takes note of members that `--force-new-cluster` has removed.
    pub fn note_evicted(&mut self, ids: &[MemberId]) {
        extend(&mut self.evicted, ids);
    }

    /// Whether the target records that a cluster with our ID, `own`, was kept, and we haven't heard that it was ours.
    pub fn is_passed_over(&self, own: u64) -> bool {
        self.last_kept > number(&self.replaces, own)
    }

    /// Adds what a member of a separate cluster knows about the decisions between its cluster and ours.
    pub fn hear_rival(&mut self, own: &Position<'_>, rival: &Position<'_>, theirs: &Standing) {
        self.note_replaced_by(rival.cluster_id, number(&theirs.replaces, own.cluster_id));
        if own.cluster_id != rival.cluster_id {
            if theirs.predecessors.contains(&own.id) {
                self.note_replaced_by(rival.cluster_id, 1);
            }
            if self.predecessors.contains(&rival.id) {
                self.note_replaces(rival.cluster_id, 1);
            }
        }
    }

    /// Adds what another member of our own cluster knows.
    pub fn merge(&mut self, other: &Standing) {
        for (id, decision) in &other.replaced_by {
            self.note_replaced_by(*id, *decision);
        }
        for (id, decision) in &other.replaces {
            self.note_replaces(*id, *decision);
        }
        self.note_evicted(&other.evicted);
        extend(&mut self.predecessors, &other.predecessors);
        self.original = self.original.or(other.original);
        self.last_kept = self.last_kept.max(other.last_kept);
    }

    /// `Greater` if the last decision between our cluster and the cluster `id` was in our favour.
    fn against(&self, id: u64) -> std::cmp::Ordering {
        number(&self.replaces, id).cmp(&number(&self.replaced_by, id))
    }
}

fn extend(known: &mut Vec<MemberId>, ids: &[MemberId]) {
    for id in ids {
        if known.len() < ENTRIES_MAX && !known.contains(id) {
            known.push(*id);
        }
    }
}

fn number(decisions: &BTreeMap<u64, u64>, id: u64) -> u64 {
    decisions.get(&id).copied().unwrap_or(0)
}

fn raise(decisions: &mut BTreeMap<u64, u64>, id: u64, decision: u64, has_room: bool) {
    if decision > number(decisions, id) && (has_room || decisions.contains_key(&id)) {
        decisions.insert(id, decision);
    }
}

impl std::fmt::Display for Reason {
    /// A clause that can follow "because".
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Reason::Replaced(id) => write!(
                f,
                "a recovery, a restore or an operator has replaced its cluster with a separate one (cluster ID {id:x})"
            ),
            Reason::Split => write!(
                f,
                "the listed members are separate clusters, and its own doesn't have a majority of them"
            ),
            Reason::Unconfirmed(why) => write!(
                f,
                "--auto-restore may have replaced its cluster while all members were down, and the backup target can't \
                 tell it: {why}"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_decision_holds_and_a_majority_only_counts_without_one() {
        for (replaces, replaced_by, lacks_majority, wanted) in [
            (0, 0, false, None),
            (0, 0, true, Some(Reason::Split)),
            (1, 0, true, None),
            (0, 1, false, Some(Reason::Replaced(7))),
            (2, 1, true, None),
            (1, 1, true, Some(Reason::Split)),
            (0, u64::MAX, false, Some(Reason::Replaced(7))),
        ] {
            let rival = Rival {
                cluster_id: 7,
                is_outvoted: !lacks_majority,
                ..Rival::default()
            };
            let mut fence = Fence {
                rivals: [(String::new(), rival)].into(),
                ..Fence::default()
            };
            fence.standing.note_replaces(7, replaces);
            fence.standing.note_replaced_by(7, replaced_by);
            assert_eq!(fence.reason(), wanted, "{fence:?}");
            let mut peer = fence.clone();
            fence.keep(None, 0);
            fence.standing.merge(&peer.standing);
            peer.standing.merge(&fence.standing);
            assert_eq!((fence.reason(), peer.reason()), (None, None), "{fence:?}");
        }
    }

    /// Lets two members of separate clusters hear each other, and returns which of them are fenced.
    fn meet(fences: &mut [Fence; 2], cluster_ids: [u64; 2]) -> [bool; 2] {
        let position = |at: usize| Position {
            cluster_id: cluster_ids[at],
            id: MemberId(at as u64 + 1),
            ..Position::default()
        };
        [(0, 1), (1, 0)].map(|(own, other)| {
            let theirs = fences[other].standing.clone();
            let fence = &mut fences[own];
            fence
                .standing
                .hear_rival(&position(own), &position(other), &theirs);
            fence.rivals.entry(String::new()).or_default().cluster_id = cluster_ids[other];
            fence.reason().is_some()
        })
    }

    #[test]
    fn the_clock_only_orders_decisions_that_were_unaware_of_each_other() {
        for ids in [[7, 7], [7, 8]] {
            let mut fences = <[Fence; 2]>::default();
            assert_eq!(meet(&mut fences, ids), [true, true]);
            fences[0].keep(Some(ids[0]), 1000);
            fences[1].keep(Some(ids[1]), 2000);
            assert_eq!(meet(&mut fences, ids), [true, false]);
            fences[0].keep(Some(ids[0]), 5);
            assert_eq!(meet(&mut fences, ids), [false, true]);
        }
    }

    #[test]
    fn a_cluster_of_unknown_id_is_recognised_by_its_members() {
        let mut fences = <[Fence; 2]>::default();
        fences[0].standing.predecessors.push(MemberId(2));
        assert_eq!(meet(&mut fences, [7, 8]), [false, true]);
        assert_eq!(fences[1].reason(), Some(Reason::Replaced(7)));
        fences[1].keep(None, 0);
        assert_eq!(meet(&mut fences, [7, 8]), [true, false]);
    }

    #[test]
    fn a_flood_of_records_can_still_be_overruled() {
        let mut fence = Fence {
            standing: Standing::replacing(1000..2000),
            ..Fence::default()
        };
        (0..1000).for_each(|id| fence.standing.note_replaced_by(id, 1));
        assert_eq!(fence.standing.replaced_by.len(), ENTRIES_MAX);
        fence.keep(None, 0);
        assert_eq!(fence.reason(), None);
    }
}
