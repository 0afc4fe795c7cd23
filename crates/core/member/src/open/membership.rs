//! Works out the cluster membership from the files on disk at startup.
//!
//! As in etcd 3.7, the data file is the source of truth, as of its consistent index. It has no members if it predates
//! 3.5 or if its creation was interrupted. In that case we take the members from the snapshot file and replay every
//! entry after it, as 3.5 and 3.6 do.
//!
//! Some 3.5 releases left data files whose members disagree with the raft configuration. Raft wins in that case, and
//! the data file is repaired to match the newest snapshot record plus the membership changes after it. The same
//! goes for the members' names and URLs, which releases before 3.5.20 never updated in the data file.

use std::collections::BTreeSet;

use api::raftpb;
use api::version::{ReleaseLine, Version};
use bbolt::Db;
use bytes::Bytes;
use disk::Disk;
use mvcc::schema;
use prost::Message;
use state_machine::{ChangeContext, Committed, EntryKind, Member, Membership, MembershipRepair};
use types::{LogIndex, MemberId, Term};
use wal::{HardState, SnapshotRecord, snapfile};

use crate::config::Config;
use crate::convert::raft_conf_state;
use crate::error::Error;

/// The cluster membership as recorded in this member's files.
pub(super) struct KnownMembers {
    /// The consistent index and term of the data file.
    pub(super) applied: LogIndex,
    pub(super) applied_term: Term,
    /// Raft delivers the entries after this index. The data file may already contain some of them.
    pub(super) deliver_after: LogIndex,
    /// The raft configuration as of `deliver_after`.
    pub(super) conf_state: raft::ConfState,
    /// The members to store in the data file, if it doesn't list any yet.
    pub(super) seed: Option<Membership>,
    /// The changes needed to make the data file's members match raft.
    pub(super) repair: MembershipRepair,
    /// Raft's voters and learners as of the WAL's snapshot record, or `None` if the files don't record them.
    at_start: Option<(BTreeSet<MemberId>, BTreeSet<MemberId>)>,
    /// The members and the cluster version in the data file.
    stored: (Vec<Member>, Option<Version>),
    /// The members as of the WAL's snapshot record, according to the snapshot file. `None` if that file is missing.
    recorded: Option<Membership>,
    /// The former members.
    removed: BTreeSet<MemberId>,
}

/// Reads the membership from the files on disk, without writing anything.
pub(super) fn read_members(
    disk: &dyn Disk,
    config: &Config,
    db: &Db,
    start: &SnapshotRecord,
) -> Result<KnownMembers, Error> {
    let path = config.db_path();
    let damaged = |error: mvcc::Error| Error::damaged(&path, error);
    let rows = db.snapshot();
    let (applied, applied_term) = schema::consistent_index(&rows).map_err(damaged)?;
    let members = schema::members(&rows).map_err(damaged)?;
    let removed = schema::removed_members(&rows).map_err(damaged)?;
    let snapshot = read_snapshot(disk, config, start)?;
    if members.is_empty() && applied.max(start.index) > LogIndex::ZERO {
        return from_snapshot(config, start, snapshot, applied, applied_term);
    }
    let at_start = counted_at(start, snapshot.as_ref().map(|(snapshot, _)| &snapshot.conf_state));
    let ids = |learners: bool| {
        let of_kind = members.iter().filter(move |member| member.is_learner == learners);
        let mut ids: Vec<MemberId> = of_kind.map(|member| member.id).collect();
        ids.sort_unstable();
        ids
    };
    Ok(KnownMembers {
        applied,
        applied_term,
        deliver_after: applied.max(start.index),
        conf_state: raft::ConfState {
            voters: ids(false),
            learners: ids(true),
            ..raft::ConfState::default()
        },
        seed: None,
        repair: MembershipRepair::default(),
        at_start,
        stored: (
            members.into_iter().map(Member::from_row).collect(),
            schema::cluster_version(&rows).map_err(damaged)?,
        ),
        recorded: match snapshot {
            Some((_, parsed)) => Some(parsed.membership),
            None => (start.index == LogIndex::ZERO).then(Membership::default),
        },
        removed: removed.into_iter().collect(),
    })
}

/// Returns the voters and learners at a snapshot record. They come from the record itself (since 3.5) or else from the
/// snapshot file. At index 0 there are no members.
fn counted_at(
    start: &SnapshotRecord,
    of_snapshot: Option<&raftpb::ConfState>,
) -> Option<(BTreeSet<MemberId>, BTreeSet<MemberId>)> {
    let of = |ids: &[u64]| ids.iter().copied().map(MemberId).collect();
    let mut states = start.conf_state.iter().chain(of_snapshot);
    match states.find(|state| !state.voters.is_empty()) {
        Some(state) => Some((of(&state.voters), of(&state.learners))),
        None => (start.index == LogIndex::ZERO).then(Default::default),
    }
}

/// Reads the snapshot file that belongs to the WAL's snapshot record `start`.
fn read_snapshot(
    disk: &dyn Disk,
    config: &Config,
    start: &SnapshotRecord,
) -> Result<Option<(snapfile::Snapshot, state_machine::v2store::Parsed)>, Error> {
    if start.index == LogIndex::ZERO {
        return Ok(None);
    }
    let path = config
        .snap_dir()
        .join(format!("{:016x}-{:016x}.snap", start.term, start.index));
    let found = disk.metadata(&path).map_err(|error| Error::io(&path, error))?;
    if found.is_none() {
        return Ok(None);
    }
    let snapshot = match snapfile::read(disk, &path) {
        Ok(snapshot) => snapshot,
        // etcd 3.7 doesn't need the snapshot file, so when we emulate 3.7, a damaged file doesn't prevent the start.
        Err(_) if config.line == ReleaseLine::V3_7 => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let parsed =
        state_machine::v2store::parse(&snapshot.data).map_err(|error| Error::damaged(&path, error))?;
    if parsed.has_user_data {
        return Err(Error::v2_data(&path, "content"));
    }
    Ok(Some((snapshot, parsed)))
}

fn from_snapshot(
    config: &Config,
    start: &SnapshotRecord,
    snapshot: Option<(snapfile::Snapshot, state_machine::v2store::Parsed)>,
    applied: LogIndex,
    applied_term: Term,
) -> Result<KnownMembers, Error> {
    let (conf_state, seed) = match snapshot {
        Some((snapshot, parsed)) => (raft_conf_state(&snapshot.conf_state), parsed.membership),
        None if start.index == LogIndex::ZERO => (raft::ConfState::default(), Membership::default()),
        None => {
            return Err(Error::Damaged {
                path: config.db_path(),
                reason: format!(
                    "it names no members, and {} has no readable snapshot file of index {}",
                    config.snap_dir().display(),
                    start.index
                ),
            });
        }
    };
    Ok(KnownMembers {
        applied,
        applied_term,
        deliver_after: start.index,
        conf_state,
        repair: MembershipRepair::default(),
        at_start: None,
        stored: Default::default(),
        recorded: None,
        removed: seed.removed.clone(),
        seed: Some(seed),
    })
}

/// The membership changes among the entries. An entry that cannot be decoded will be refused when it is applied.
fn changes(entries: &[wal::Entry]) -> impl Iterator<Item = raftpb::ConfChange> {
    let changes = entries
        .iter()
        .filter(|entry| entry.kind == wal::EntryKind::ConfChange);
    changes.filter_map(|entry| raftpb::ConfChange::decode(entry.data.clone()).ok())
}

/// Whether `entry` removes the member `member_id`.
pub(super) fn removes(entry: &wal::Entry, member_id: MemberId) -> bool {
    changes(std::slice::from_ref(entry)).any(|change| {
        MemberId(change.node_id()) == member_id
            && change.r#type() == raftpb::ConfChangeType::ConfChangeRemoveNode
    })
}

/// The members that `--force-new-cluster` has removed in `entries`. In etcd as in Mainstay, such a change is the only one
/// that has no request ID, because nobody has proposed it.
pub(super) fn evicted(entries: &[wal::Entry]) -> Vec<MemberId> {
    changes(entries)
        .filter(|change| change.r#type() == raftpb::ConfChangeType::ConfChangeRemoveNode && change.id() == 0)
        .map(|change| MemberId(change.node_id()))
        .collect()
}

/// Whether an add-node change is in fact a request to promote an existing learner.
fn is_promotion(change: &raftpb::ConfChange) -> bool {
    let context = change.context.as_deref().unwrap_or_default();
    ChangeContext::from_json(context).is_ok_and(|context| context.is_promote)
}

/// Applies the membership changes in `entries` to the voters and learners. Skips any change that etcd would reject
/// based on its member ID alone, such as adding an existing member (etcd: `membership/cluster.go`,
/// `ValidateConfigurationChange`).
fn changed(
    mut voters: BTreeSet<MemberId>,
    mut learners: BTreeSet<MemberId>,
    entries: &[wal::Entry],
) -> (BTreeSet<MemberId>, BTreeSet<MemberId>) {
    use raftpb::ConfChangeType as Type;
    for change in changes(entries) {
        let id = MemberId(change.node_id());
        match change.r#type() {
            Type::ConfChangeAddNode => {
                if is_promotion(&change) == learners.contains(&id) && !id.is_replica() {
                    learners.remove(&id);
                    voters.insert(id);
                }
            }
            Type::ConfChangeAddLearnerNode => {
                if !voters.contains(&id) {
                    learners.insert(id);
                }
            }
            Type::ConfChangeRemoveNode => {
                voters.remove(&id);
                learners.remove(&id);
            }
            Type::ConfChangeUpdateNode => {}
        }
    }
    (voters, learners)
}

impl KnownMembers {
    /// Compares the data file's members with the raft configuration at the same index, and corrects them where they
    /// differ. `entries` are the entries after the snapshot record.
    pub(super) fn repair(&mut self, entries: &[wal::Entry], config: &Config) {
        let Some((voters, learners)) = self.at_start.take() else {
            return;
        };
        let applied = entries.partition_point(|entry| entry.index <= self.deliver_after);
        let (voters, learners) = changed(voters, learners, &entries[..applied]);
        let state = &mut self.conf_state;
        let of_file = state.voters.iter().map(|id| (*id, false));
        let of_file = of_file.chain(state.learners.iter().map(|id| (*id, true)));
        let mut repair = MembershipRepair::find(of_file, &voters, &learners);
        // Zombies are members that are in the data file but not in the raft configuration. Keep those that a later
        // entry mentions, because a data file written by etcd 3.4 can be ahead of its own consistent index.
        let comes =
            |id: &MemberId| changes(&entries[applied..]).any(|change| MemberId(change.node_id()) == *id);
        repair.zombies.retain(|id| !comes(id));
        state.learners.retain(|id| !repair.promoted.contains(id));
        state.voters.extend(&repair.promoted);
        state.voters.sort_unstable();
        for ids in [&mut state.voters, &mut state.learners] {
            ids.retain(|id| !repair.zombies.contains(id));
        }
        self.removed.extend(&repair.zombies);
        if let Some(recorded) = self.recorded.take() {
            let committed = entries[..applied].iter().map(|entry| Committed {
                index: entry.index,
                term: entry.term,
                kind: match entry.kind {
                    wal::EntryKind::ConfChange => EntryKind::ConfChange,
                    _ => EntryKind::Normal,
                },
                data: entry.data.clone(),
            });
            let (members, version) = &self.stored;
            repair.outdated =
                MembershipRepair::find_outdated(members, *version, recorded, committed, config.learners_max);
        }
        self.repair = repair;
    }

    /// The voters and learners after all `entries`.
    fn after(&self, entries: &[wal::Entry]) -> (BTreeSet<MemberId>, BTreeSet<MemberId>) {
        let first = entries.partition_point(|entry| entry.index <= self.deliver_after);
        let of = |ids: &[MemberId]| ids.iter().copied().collect();
        changed(
            of(&self.conf_state.voters),
            of(&self.conf_state.learners),
            &entries[first..],
        )
    }

    /// Whether the files could belong to a joining member that stopped before it had written its own addition to its
    /// WAL. In that case, the WAL mentions every member that is in the data file. It may also mention other members,
    /// whose addition was rejected.
    fn joins(&self, entries: &[wal::Entry], start: &SnapshotRecord) -> bool {
        let state = start.conf_state.iter();
        let named = state.flat_map(|state| state.voters.iter().chain(&state.learners).copied());
        let named: BTreeSet<MemberId> = named
            .chain(changes(entries).map(|change| change.node_id()))
            .map(MemberId)
            .collect();
        let mut members = self.conf_state.voters.iter().chain(&self.conf_state.learners);
        members.all(|id| named.contains(id))
    }

    fn was_removed(&self, member_id: MemberId, entries: &[wal::Entry]) -> bool {
        self.removed.contains(&member_id) || entries.iter().any(|entry| removes(entry, member_id))
    }

    /// Refuses to start if this member has been removed from the cluster, or if its files belong to different members.
    /// `entries` are the committed entries after the snapshot record.
    pub(super) fn check_member(
        &self,
        member_id: MemberId,
        entries: &[wal::Entry],
        start: &SnapshotRecord,
        config: &Config,
    ) -> Result<(), Error> {
        let (voters, learners) = self.after(entries);
        let known = voters.contains(&member_id) || learners.contains(&member_id);
        let was_removed = self.was_removed(member_id, entries);
        let joins = !was_removed && self.joins(entries, start);
        if !(known || joins) {
            let error = if was_removed {
                Error::Removed
            } else {
                Error::Refused
            };
            return Err(error(format!(
                "{}: member {member_id:x} of the WAL is not a member of the cluster in {}: \
                 it was removed, or the files belong to different members; \
                 to add it again, move its data away and start it with --join",
                config.wal_dir().display(),
                config.db_path().display()
            )));
        }
        Ok(())
    }

    /// Returns the commit index, which can be higher than `committed` if this member is the only voter. A sole voter
    /// needs no other member to commit, so all its entries count as committed, up to and including the first entry that
    /// changes the set of voters.
    pub(super) fn committed_alone(
        &self,
        member_id: MemberId,
        entries: &[wal::Entry],
        committed: LogIndex,
    ) -> LogIndex {
        let first = entries.partition_point(|entry| entry.index <= committed);
        let (mut voters, mut learners) = self.after(&entries[..first]);
        let mut committed = committed;
        for entry in &entries[first..] {
            if !voters.iter().eq([&member_id]) {
                break;
            }
            committed = entry.index;
            (voters, learners) = changed(voters, learners, std::slice::from_ref(entry));
        }
        committed
    }

    /// For `--force-new-cluster`: builds the entries that remove all other members, and advances `hard_state` to commit
    /// them. The new entries come after `entries`, which must all be committed (etcd: `server/storage/util.go`,
    /// `CreateConfigChangeEnts`).
    pub(super) fn force_single(
        &self,
        member_id: MemberId,
        hard_state: &mut HardState,
        entries: &[wal::Entry],
    ) -> Vec<wal::Entry> {
        let (voters, learners) = self.after(entries);
        let mut changes = Vec::new();
        if !voters.contains(&member_id) {
            let is_promote = learners.contains(&member_id);
            let peer_urls = match is_promote {
                true => Vec::new(),
                false => vec!["http://localhost:2380".to_owned()],
            };
            let context = ChangeContext {
                member: state_machine::Member {
                    id: member_id,
                    peer_urls,
                    ..state_machine::Member::default()
                },
                is_promote,
            };
            let context = Some(Bytes::from(context.to_json()));
            changes.push((raftpb::ConfChangeType::ConfChangeAddNode, member_id, context));
        }
        for &id in voters.iter().chain(&learners).filter(|&&id| id != member_id) {
            changes.push((raftpb::ConfChangeType::ConfChangeRemoveNode, id, None));
        }
        let forced: Vec<wal::Entry> = changes
            .into_iter()
            .zip(1..)
            .map(|((kind, node_id, context), number)| wal::Entry {
                kind: wal::EntryKind::ConfChange,
                term: hard_state.term,
                index: hard_state.commit + number,
                data: Bytes::from(
                    raftpb::ConfChange {
                        id: None,
                        r#type: Some(kind as i32),
                        node_id: Some(node_id.0),
                        context,
                    }
                    .encode_to_vec(),
                ),
            })
            .collect();
        hard_state.commit += forced.len() as u64;
        forced
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftpb::ConfChangeType as Type;

    /// Builds a membership change. `context` is extra JSON to append to the member's fields.
    fn change(kind: Type, id: u64, context: &str) -> wal::Entry {
        let change = raftpb::ConfChange {
            r#type: Some(kind as i32),
            node_id: Some(id),
            context: Some(format!("{{\"id\":{id},\"peerURLs\":null{context}}}").into()),
            ..raftpb::ConfChange::default()
        };
        wal::Entry {
            kind: wal::EntryKind::ConfChange,
            term: Term(1),
            index: LogIndex::ZERO,
            data: Bytes::from(change.encode_to_vec()),
        }
    }

    fn ids(ids: &[u64]) -> Vec<MemberId> {
        ids.iter().copied().map(MemberId).collect()
    }

    const PROMOTE: &str = ",\"isPromote\":true";

    /// Runs the membership repair on a data file at entry 12, which has voters 1 and 9 and learners 2 and 3. At entry
    /// 10, raft had voters 1 and 2 and learner 3, and `entries` follow from index 11. Returns the members that were
    /// promoted, the members that were removed as unknown to raft (zombies), and the resulting configuration.
    fn repaired(entries: Vec<wal::Entry>, at_start: bool) -> (Vec<MemberId>, Vec<MemberId>, raft::ConfState) {
        let mut entries = entries;
        for (entry, index) in entries.iter_mut().zip(11..) {
            entry.index = LogIndex(index);
        }
        let mut known = KnownMembers {
            applied: LogIndex(12),
            applied_term: Term(1),
            deliver_after: LogIndex(12),
            conf_state: raft::ConfState {
                voters: ids(&[1, 9]),
                learners: ids(&[2, 3]),
                ..raft::ConfState::default()
            },
            seed: None,
            repair: MembershipRepair::default(),
            at_start: at_start.then(|| ([1, 2].map(MemberId).into(), [MemberId(3)].into())),
            removed: BTreeSet::new(),
            stored: Default::default(),
            recorded: None,
        };
        known.repair(&entries, &Config::default());
        (known.repair.promoted, known.repair.zombies, known.conf_state)
    }

    #[test]
    fn members_are_compared_with_raft_as_of_the_consistent_index() {
        use Type::*;
        let idle = || change(ConfChangeUpdateNode, 1, "");
        let check = |entries: Vec<wal::Entry>, promoted: &[u64], zombies: &[u64]| {
            let found = repaired(entries, true);
            assert_eq!((found.0, found.1), (ids(promoted), ids(zombies)));
            found.2
        };
        let state = check(vec![idle(), idle()], &[2], &[9]);
        assert_eq!((state.voters, state.learners), (ids(&[1, 2]), ids(&[3])));
        let state = check(vec![change(ConfChangeAddNode, 3, PROMOTE), idle()], &[2, 3], &[9]);
        assert_eq!((state.voters, state.learners), (ids(&[1, 2, 3]), ids(&[])));
        // Member 3 is promoted in entry 13, which the data file (at entry 12) hasn't applied yet, so it stays a
        // learner.
        check(
            vec![idle(), idle(), change(ConfChangeAddNode, 3, PROMOTE)],
            &[2],
            &[9],
        );
        // These additions are rejected because the members already exist.
        check(vec![change(ConfChangeAddNode, 3, ""), idle()], &[2], &[9]);
        check(vec![change(ConfChangeAddLearnerNode, 2, ""), idle()], &[2], &[9]);
        // Member 2 was removed and then added again as a learner. The voter 2 in the snapshot record is the former
        // member, so the new one is not promoted.
        check(
            vec![
                change(ConfChangeRemoveNode, 2, ""),
                change(ConfChangeAddLearnerNode, 2, ""),
            ],
            &[],
            &[9],
        );
        // Member 9 is added after the snapshot record, so it must be kept. This holds even if the addition comes after
        // the data file's index, because a data file from etcd 3.4 may already contain it.
        check(vec![change(ConfChangeAddNode, 9, ""), idle()], &[2], &[]);
        check(vec![idle(), idle(), change(ConfChangeAddNode, 9, "")], &[2], &[]);
        // We cannot tell whether the addition of member 8 was rejected, so the repair removes no member from the data
        // file.
        check(vec![change(ConfChangeAddNode, 8, ""), idle()], &[2], &[]);
    }

    #[test]
    fn members_are_kept_if_the_raft_configuration_is_unknown() {
        let (promoted, zombies, state) = repaired(Vec::new(), false);
        assert!(promoted.is_empty() && zombies.is_empty());
        assert_eq!((state.voters, state.learners), (ids(&[1, 9]), ids(&[2, 3])));
    }

    #[test]
    fn the_raft_configuration_comes_from_the_snapshot_record_or_the_snapshot_file() {
        let state = |voters: &[u64], learners: &[u64]| raftpb::ConfState {
            voters: voters.to_vec(),
            learners: learners.to_vec(),
            ..raftpb::ConfState::default()
        };
        let start = |index: u64, conf_state: Option<raftpb::ConfState>| SnapshotRecord {
            index: LogIndex(index),
            term: Term(1),
            conf_state,
        };
        let of = |voters: &[u64], learners: &[u64]| {
            let of = |numbers| BTreeSet::from_iter(ids(numbers));
            Some((of(voters), of(learners)))
        };
        let file = state(&[1], &[2]);
        let full = start(5, Some(state(&[1, 2], &[])));
        assert_eq!(counted_at(&full, Some(&file)), of(&[1, 2], &[]));
        for silent in [start(5, None), start(5, Some(state(&[], &[])))] {
            assert_eq!(counted_at(&silent, Some(&file)), of(&[1], &[2]));
            assert_eq!(counted_at(&silent, None), None);
        }
        assert_eq!(counted_at(&start(0, None), None), of(&[], &[]));
    }
}
