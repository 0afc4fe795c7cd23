//! The reference model of the store, built by applying the committed raft log. The checkers compare members and
//! responses with it.
//!
//! The model is kept as simple as possible and shares no code with the members, so that it cannot share their bugs. It
//! keeps every version of every key, even after a compaction, which lets a checker ask about any past revision.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::rc::Rc;

use api::error::Status;
use api::etcdserverpb as pb;
use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use prost::Message;
use types::{LeaseId, LogIndex, MemberId, Revision};

use crate::auth_model::{Caller, Users};
use crate::membership_model::{Membership, MembershipChange};

/// The shortest TTL of a lease in seconds: one and a half election timeouts of 1 s, rounded up.
const TTL_MIN: i64 = 2;

/// The kinds of alarms in the protocol.
const NOSPACE: i32 = 1;
pub(crate) const CORRUPT: i32 = 2;

/// One version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The revision of the write.
    pub revision: Revision,
    /// `None` for a deletion.
    pub value: Option<Vec<u8>>,
    /// The revision at which the key was created.
    pub create: Revision,
    /// The number of writes since the creation.
    pub version: i64,
    /// The ID of the lease, or 0.
    pub lease: LeaseId,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    /// The lease's TTL in seconds.
    pub ttl: i64,
    pub keys: BTreeSet<Vec<u8>>,
}

/// All state other than the keys. A copy is kept for every entry, so unchanged parts are shared through `Rc`.
#[derive(Clone, Debug, Default)]
pub struct ClusterState {
    pub leases: Rc<BTreeMap<LeaseId, Lease>>,
    /// The active alarms, by kind and member.
    pub alarms: Rc<BTreeSet<(i32, MemberId)>>,
    pub membership: Rc<Membership>,
    pub users: Rc<Users>,
}

/// The effects of an entry that the simulation counts or checks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Effect {
    pub membership_change: Option<MembershipChange>,
    /// The ID of the revoked lease.
    pub revoked: Option<LeaseId>,
    /// The ID of the granted lease, and its TTL.
    pub granted: Option<(LeaseId, i64)>,
    /// If the entry raised or cleared an alarm, the alarm's kind and whether it is now active.
    pub alarm: Option<(i32, bool)>,
    /// Whether users, roles or permissions changed.
    pub users: bool,
    /// The error, if the entry failed authentication or a permission check.
    pub refused: Option<Status>,
}

#[derive(Clone, Debug)]
pub struct Model {
    keys: BTreeMap<Vec<u8>, Vec<Version>>,
    /// For each revision, the keys that it changed, in the order of the changes.
    events: BTreeMap<Revision, Vec<Vec<u8>>>,
    pub cluster: ClusterState,
    /// The state after each entry, by index. Index 0 is the initial state.
    history: Vec<ClusterState>,
    pub revision: Revision,
    /// The revision of the last compaction.
    pub compacted: Revision,
    /// The revision after each entry, by index. Index 0 is the initial revision.
    pub revision_at: Vec<Revision>,
}

impl Default for Model {
    fn default() -> Model {
        Model {
            keys: BTreeMap::new(),
            events: BTreeMap::new(),
            cluster: ClusterState::default(),
            history: vec![ClusterState::default()],
            revision: Revision(1),
            compacted: Revision(-1),
            revision_at: vec![Revision(1)],
        }
    }
}

/// Collects the key changes that one request makes to the model.
struct Change<'a> {
    model: &'a mut Model,
    revision: Revision,
    changed: bool,
}

impl Model {
    /// Applies the next entry of the raft log.
    pub fn apply(&mut self, kind: raft::EntryKind, data: &[u8]) -> Effect {
        let mut effect = Effect::default();
        match kind {
            raft::EntryKind::Normal => {
                if let Ok(request) = pb::InternalRaftRequest::decode(data) {
                    self.request(&request, &mut effect);
                }
            }
            _ => effect.membership_change = Some(self.membership().change(data)),
        }
        self.revision_at.push(self.revision);
        self.history.push(self.cluster.clone());
        effect
    }

    fn leases(&mut self) -> &mut BTreeMap<LeaseId, Lease> {
        Rc::make_mut(&mut self.cluster.leases)
    }

    fn membership(&mut self) -> &mut Membership {
        Rc::make_mut(&mut self.cluster.membership)
    }

    /// The state after an entry.
    pub fn cluster_state_at(&self, index: LogIndex) -> Option<&ClusterState> {
        self.history.get(usize::try_from(index.0).ok()?)
    }

    /// Iterates over the cluster state after each log entry in `entries`, skipping entries that changed neither users
    /// nor leases.
    pub fn cluster_states(&self, entries: RangeInclusive<LogIndex>) -> impl Iterator<Item = &ClusterState> {
        let mut last: Option<&ClusterState> = None;
        (entries.start().through(*entries.end()))
            .map_while(|index| self.cluster_state_at(index))
            .filter(move |cluster| {
                let before = last.replace(cluster);
                before.is_none_or(|before| {
                    !Rc::ptr_eq(&before.users, &cluster.users) || !Rc::ptr_eq(&before.leases, &cluster.leases)
                })
            })
    }

    /// The index of the entry that created a revision.
    pub fn index_of(&self, revision: Revision) -> LogIndex {
        LogIndex(self.revision_at.partition_point(|made| *made < revision) as u64)
    }

    /// Whether an alarm blocks a request. CORRUPT blocks all access to data, and NOSPACE blocks requests that need
    /// space.
    fn is_stopped(&self, request: &pb::InternalRaftRequest) -> bool {
        let on = |expected: i32| self.cluster.alarms.iter().any(|(kind, _)| *kind == expected);
        let puts = |txn: &pb::TxnRequest| {
            let mut ops = txn.success.iter().chain(&txn.failure);
            ops.any(|op| matches!(op.request, Some(Request::RequestPut(_))))
        };
        let takes_space =
            request.put.is_some() || request.lease_grant.is_some() || request.txn.as_ref().is_some_and(puts);
        let is_data = takes_space
            || request.txn.is_some()
            || request.delete_range.is_some()
            || request.compaction.is_some()
            || request.lease_revoke.is_some();
        (is_data && on(CORRUPT)) || (takes_space && on(NOSPACE))
    }

    fn request(&mut self, request: &pb::InternalRaftRequest, effect: &mut Effect) {
        if self.is_stopped(request) {
            return;
        }
        let caller = request
            .header
            .clone()
            .map_or_else(Caller::default, |header| Caller {
                user: header.username,
                revision: header.auth_revision,
            });
        if let Err(status) = self.cluster.check_keys(request, &caller) {
            effect.refused = Some(status);
            return;
        }
        if let Some(put) = &request.put {
            if put.lease == 0 || self.cluster.leases.contains_key(&LeaseId(put.lease)) {
                self.change(|change| change.put(put));
            }
        } else if let Some(delete) = &request.delete_range {
            self.change(|change| {
                change.delete(&delete.key, &delete.range_end);
            });
        } else if let Some(txn) = &request.txn {
            self.txn(txn);
        } else if let Some(compaction) = &request.compaction {
            let revision = Revision(compaction.revision);
            if revision > self.compacted && revision <= self.revision {
                self.compacted = revision;
            }
        } else if let Some(grant) = &request.lease_grant {
            let id = LeaseId(grant.id);
            if id != LeaseId::NONE && !self.cluster.leases.contains_key(&id) {
                let ttl = grant.ttl.max(TTL_MIN);
                let keys = BTreeSet::new();
                self.leases().insert(id, Lease { ttl, keys });
                effect.granted = Some((id, ttl));
            }
        } else if let Some(revoke) = &request.lease_revoke {
            let id = LeaseId(revoke.id);
            if self.cluster.leases.contains_key(&id)
                && let Some(lease) = self.leases().remove(&id)
            {
                effect.revoked = Some(id);
                self.change(|change| {
                    for key in &lease.keys {
                        change.delete_one(key);
                    }
                });
            }
        } else if let Some(alarm) = &request.alarm {
            effect.alarm = self.alarm(alarm).map(|on| (alarm.alarm, on));
        } else if request.cluster_version_set.is_some() || request.cluster_member_attr_set.is_some() {
            self.membership().request(request);
        } else if let Some(authenticate) = &request.authenticate {
            let index = LogIndex(self.history.len() as u64);
            Rc::make_mut(&mut self.cluster.users).grant_token(authenticate, index);
        } else {
            match Rc::make_mut(&mut self.cluster.users).change(request, &caller) {
                Ok(changed) => effect.users = changed,
                Err(status) => effect.refused = Some(status),
            }
        }
    }

    fn alarm(&mut self, request: &pb::AlarmRequest) -> Option<bool> {
        let alarm = (request.alarm, MemberId(request.member_id));
        let on = match request.action() {
            AlarmAction::Activate if request.alarm != 0 => true,
            AlarmAction::Deactivate => false,
            _ => return None,
        };
        if on == self.cluster.alarms.contains(&alarm) {
            return None;
        }
        let alarms = Rc::make_mut(&mut self.cluster.alarms);
        match on {
            true => alarms.insert(alarm),
            false => alarms.remove(&alarm),
        };
        Some(on)
    }

    fn txn(&mut self, txn: &pb::TxnRequest) {
        let holds = txn.compare.iter().all(|compare| self.holds(compare));
        let ops = if holds { &txn.success } else { &txn.failure };
        let refused = ops.iter().any(|op| match &op.request {
            Some(Request::RequestPut(put)) => {
                put.lease != 0 && !self.cluster.leases.contains_key(&LeaseId(put.lease))
            }
            _ => false,
        });
        if refused {
            return;
        }
        self.change(|change| {
            for op in ops {
                match &op.request {
                    Some(Request::RequestPut(put)) => change.put(put),
                    Some(Request::RequestDeleteRange(delete)) => {
                        change.delete(&delete.key, &delete.range_end);
                    }
                    _ => {}
                }
            }
        });
    }

    fn change(&mut self, make: impl FnOnce(&mut Change<'_>)) {
        let mut change = Change {
            revision: self.revision + 1,
            model: self,
            changed: false,
        };
        make(&mut change);
        if change.changed {
            self.revision += 1;
        }
    }

    fn newest(&self, key: &[u8]) -> Option<&Version> {
        let version = self.keys.get(key)?.last()?;
        version.value.is_some().then_some(version)
    }

    fn holds(&self, compare: &pb::Compare) -> bool {
        let absent = Version {
            revision: Revision::ZERO,
            value: None,
            create: Revision::ZERO,
            version: 0,
            lease: LeaseId::NONE,
        };
        let found = self.newest(&compare.key).unwrap_or(&absent);
        let order = match (compare.target(), &compare.target_union) {
            (CompareTarget::Version, Some(TargetUnion::Version(expected))) => found.version.cmp(expected),
            (CompareTarget::Create, Some(TargetUnion::CreateRevision(expected))) => {
                found.create.0.cmp(expected)
            }
            (CompareTarget::Mod, Some(TargetUnion::ModRevision(expected))) => found.revision.0.cmp(expected),
            (CompareTarget::Value, Some(TargetUnion::Value(expected))) => match &found.value {
                None => return false,
                Some(value) => value.as_slice().cmp(expected.as_ref()),
            },
            _ => return false,
        };
        match compare.result() {
            CompareResult::Equal => order.is_eq(),
            CompareResult::NotEqual => order.is_ne(),
            CompareResult::Greater => order.is_gt(),
            CompareResult::Less => order.is_lt(),
        }
    }

    /// The keys of a range at a revision.
    pub fn range(&self, key: &[u8], end: &[u8], revision: Revision) -> Vec<(&[u8], &Version)> {
        let of_range = self.keys.iter().filter(|(found, _)| within(found, key, end));
        let visible = of_range.filter_map(|(found, versions)| {
            let at = versions.partition_point(|version| version.revision <= revision);
            let version = versions[..at].last()?;
            version.value.is_some().then_some((found.as_slice(), version))
        });
        visible.collect()
    }

    /// The revision of the most recent deletion among the keys that are still deleted.
    pub fn newest_deletion(&self) -> Option<Revision> {
        let newest = self.keys.values().filter_map(|versions| versions.last());
        let deleted = newest.filter(|version| version.value.is_none());
        deleted.map(|version| version.revision).max()
    }

    pub fn ever_had(&self, key: &[u8], value: &[u8]) -> bool {
        let mut versions = self.keys.get(key).into_iter().flatten();
        versions.any(|version| version.value.as_deref() == Some(value))
    }

    /// The version of `key` that was written at exactly `revision`. If a transaction wrote the key twice, returns the
    /// second version.
    pub fn version_at(&self, key: &[u8], revision: Revision) -> Option<&Version> {
        let versions = self.keys.get(key)?;
        versions.iter().rev().find(|version| version.revision == revision)
    }

    /// The version of a key just before a revision.
    pub fn before(&self, key: &[u8], revision: Revision) -> Option<&Version> {
        let versions = self.keys.get(key)?;
        let at = versions.partition_point(|version| version.revision < revision);
        let version = versions[..at].last()?;
        version.value.is_some().then_some(version)
    }

    /// Returns the revision and key of every change made to the key range during the revisions `from..=to`.
    pub fn events(&self, key: &[u8], end: &[u8], from: Revision, to: Revision) -> Vec<(Revision, &[u8])> {
        if from > to {
            return Vec::new();
        }
        let revisions = self.events.range(from..=to);
        let all =
            revisions.flat_map(|(revision, keys)| keys.iter().map(|found| (*revision, found.as_slice())));
        all.filter(|(_, found)| within(found, key, end)).collect()
    }
}

impl Change<'_> {
    fn write(&mut self, key: &[u8], version: Version) {
        let versions = self.model.keys.entry(key.to_vec()).or_default();
        versions.push(version);
        let events = self.model.events.entry(self.revision).or_default();
        events.push(key.to_vec());
        self.changed = true;
    }

    fn put(&mut self, put: &pb::PutRequest) {
        let before = self.model.newest(&put.key).cloned();
        let held = before.as_ref().map_or(LeaseId::NONE, |before| before.lease);
        let wanted = LeaseId(put.lease);
        if held != LeaseId::NONE || wanted != LeaseId::NONE {
            let leases = self.model.leases();
            if let Some(lease) = leases.get_mut(&held) {
                lease.keys.remove(put.key.as_ref());
            }
            if let Some(lease) = leases.get_mut(&wanted) {
                lease.keys.insert(put.key.to_vec());
            }
        }
        let version = Version {
            revision: self.revision,
            value: Some(put.value.to_vec()),
            create: before.as_ref().map_or(self.revision, |before| before.create),
            version: before.as_ref().map_or(1, |before| before.version + 1),
            lease: wanted,
        };
        self.write(&put.key, version);
    }

    fn delete(&mut self, key: &[u8], end: &[u8]) {
        let found = self.model.range(key, end, Revision::MAX);
        let keys: Vec<Vec<u8>> = found.into_iter().map(|(key, _)| key.to_vec()).collect();
        for key in keys {
            self.delete_one(&key);
        }
    }

    fn delete_one(&mut self, key: &[u8]) {
        let Some(before) = self.model.newest(key).cloned() else {
            return;
        };
        if before.lease != LeaseId::NONE
            && let Some(lease) = self.model.leases().get_mut(&before.lease)
        {
            lease.keys.remove(key);
        }
        let version = Version {
            revision: self.revision,
            value: None,
            create: Revision::ZERO,
            version: 0,
            lease: LeaseId::NONE,
        };
        self.write(key, version);
    }
}

/// Whether `found` is in the range `key..end`, using etcd's conventions for an empty or `\0` range end.
pub fn within(found: &[u8], key: &[u8], end: &[u8]) -> bool {
    match end {
        [] => found == key,
        [0] => found >= key,
        _ => found >= key && found < end,
    }
}
