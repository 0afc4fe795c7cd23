//! Finds the differences between the members in a data file and the members that raft knows. Some etcd 3.5 releases
//! left data files in that state, and `Machine::repair_membership` corrects them.
//!
//! The comparison runs at every start and after receiving a snapshot, before the member serves clients. etcd 3.5 keeps
//! its members in two stores, so it has to compare them again after every membership change
//! (server/etcdserver/server.go, apply; membership/cluster.go, UpdateAttributes). We have only one store, so a single
//! repair is enough.

use std::collections::{BTreeMap, BTreeSet};

use types::MemberId;

/// The changes that bring a data file's members in line with raft's members at the same entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MembershipRepair {
    /// Members that the data file lists as learners, although they are voters. etcd before 3.5.20 did not store
    /// promotions (etcd issue 19557).
    pub promoted: Vec<MemberId>,
    /// Members that the data file lists but raft doesn't know. Some etcd 3.5 releases left them behind when removing a
    /// member or restoring a backup (etcd: membership/cluster.go, CleanupZombieMembersIfNeeded).
    pub zombies: Vec<MemberId>,
}

impl MembershipRepair {
    /// Compares the data file's `members`, given as (ID, is learner), with raft's voters and learners at the same
    /// entry.
    ///
    /// As a precaution, no members are marked for removal if raft knows a member that the data file lacks. That can be
    /// the harmless result of a refused member addition, but it could also mean that the data file and the raft log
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
