//! Repairs a data file whose members differ from those of raft. Finds the differences; the caller changes the file.
//!
//! Some releases of etcd 3.5 have written such files. The members are compared at each start and after a received
//! snapshot, before the member serves clients. etcd 3.5 keeps them in two stores. It must compare them again after each
//! membership change (server/etcdserver/server.go, apply; membership/cluster.go, UpdateAttributes), and serves the
//! other store in the meantime. Here, one repair in memory and in the data file is enough.

use std::collections::{BTreeMap, BTreeSet};

use types::MemberId;

/// The changes that make the members of a data file the same as those of raft at the same entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MembershipRepair {
    /// Learners of the data file that are voters: releases before 3.5.20 did not store promotions (etcd issue 19557).
    pub promoted: Vec<MemberId>,
    /// Members of the data file that raft does not know. Removals and restorations by some releases of 3.5 left them
    /// there (etcd: membership/cluster.go, CleanupZombieMembersIfNeeded).
    pub zombies: Vec<MemberId>,
}

impl MembershipRepair {
    /// Compares `members`, given by ID and whether each is a learner, with those of raft at the same entry. If raft has
    /// a member that the data file lacks, perhaps because an addition was refused, no zombies are reported: the two may
    /// belong to different clusters.
    pub fn find(
        members: impl IntoIterator<Item = (MemberId, bool)>,
        voters: &BTreeSet<MemberId>,
        learners: &BTreeSet<MemberId>,
    ) -> MembershipRepair {
        let members: BTreeMap<MemberId, bool> = members.into_iter().collect();
        let mut counted = voters.iter().chain(learners);
        let is_whole = !voters.is_empty() && counted.all(|id| members.contains_key(id));
        let mut repair = MembershipRepair::default();
        for (id, is_learner) in members {
            if is_learner && voters.contains(&id) {
                repair.promoted.push(id);
            } else if is_whole && !voters.contains(&id) && !learners.contains(&id) {
                repair.zombies.push(id);
            }
        }
        repair
    }

    /// Whether there is nothing to repair.
    pub fn is_empty(&self) -> bool {
        self.promoted.is_empty() && self.zombies.is_empty()
    }
}
