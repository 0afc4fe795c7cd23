//! Turns a copy of a data file into the files of a new cluster. `snapshot restore` shares these steps.

use std::path::Path;
use std::sync::Arc;

use api::raftpb::ConfChange;
use api::version::{ReleaseLine, Version};
use bbolt::{Batch, Db, Wait};
use bytes::Bytes;
use disk::Disk;
use mvcc::schema::{self, Rows};
use prost::Message;
use state_machine::{Member, Membership};
use types::{ClusterId, LogIndex, MemberId, Revision, Term};
use wal::{Entry, EntryKind, HardState, SnapshotRecord, Wal};

use crate::error::Error;
use crate::exchange::Directories;
use crate::refusal::Refusal;

const TERM: Term = Term(1);

/// The revision bump that etcd's disaster recovery guide recommends for Kubernetes.
pub(crate) const REVISION_STEP: i64 = 2 * doctor::RECOVERY_LEAP;
/// We assume that no cluster has averaged more than this many revisions per second since `REVISION_EPOCH`, which is
/// 2026-01-01 as a Unix time.
const REVISIONS_PER_SECOND: i64 = 10_000;
const REVISION_EPOCH: i64 = 1_767_225_600;

/// A cluster that a recovery has made.
#[derive(Clone, Copy, Debug)]
pub struct NewCluster {
    /// Its ID.
    pub id: ClusterId,
    /// Its first revision.
    pub revision: Revision,
}

/// Turns the staged data file `db` into a new cluster whose only member is `member`.
///
/// `elsewhere` is the highest revision in the data that isn't being used. We also leave room for the `earlier` replacements
/// of the same cluster, because each may have served clients and then lost its disks before its first backup.
pub(crate) fn stage_new_cluster(
    dirs: &Directories,
    db: &Db,
    member: &Member,
    elsewhere: Revision,
    earlier: usize,
) -> Result<NewCluster, Error> {
    let staged = revision_of(&db.snapshot())?.max(Revision(1));
    let revision =
        first_revision(staged, elsewhere, backup::now())?.saturating_add(REVISION_STEP * earlier as i64);
    stage(dirs, db, member, revision)?;
    Ok(NewCluster {
        id: ClusterId(state_machine::cluster_id([member.id])),
        revision,
    })
}

/// Chooses a revision higher than any that clients of the old cluster can have seen. The surviving data may be very old,
/// so we also derive a lower bound from `now`, which is in seconds since 1970.
fn first_revision(staged: Revision, others: Revision, now: i64) -> Result<Revision, Refusal> {
    // Refuse an implausibly high revision. The new cluster would start near the maximum revision, and would soon
    // refuse to open its own data file.
    if others > staged.max(Revision(mvcc::REVISION_MAX.0 / 2)) {
        return Err(Refusal::ImpossibleRevision(others));
    }
    let by_time = Revision((now - REVISION_EPOCH).saturating_mul(REVISIONS_PER_SECOND));
    Ok(staged.max(others).saturating_add(REVISION_STEP).max(by_time))
}

/// Adds `--bump-revision` to a revision, unless the result would be too large.
pub fn bumped(latest: Revision, bump: i64) -> Result<Revision, Error> {
    let room = mvcc::REVISION_MAX.0.saturating_sub(latest.0);
    match bump > room {
        true => Err(Error::BumpTooLarge { bump, latest, room }),
        false => Ok(latest + bump),
    }
}

/// The current revision of a data file.
pub fn revision_of(rows: &bbolt::Snapshot) -> Result<Revision, Error> {
    Ok(aside::revision_of(rows)?)
}

/// Makes `member` the only member in the staged data file `db`, and stages a matching WAL. The new cluster starts at
/// `revision`. Alarms are cleared, because they belong to members that no longer exist, while keys, leases, users and
/// the cluster version are kept.
pub(crate) fn stage(dirs: &Directories, db: &Db, member: &Member, revision: Revision) -> Result<(), Error> {
    let membership = Membership {
        members: [(member.id, member.clone())].into(),
        version: version_for_snapshot_file(db)?,
        ..Membership::default()
    };
    clear(db, &[schema::MEMBERS, schema::MEMBERS_REMOVED, schema::ALARM])?;
    let mut batch = Batch::new();
    raise_revision(&mut batch, revision);
    let conf_state = schema::encode_conf_state(&schema::ConfState {
        voters: vec![member.id],
        ..Default::default()
    });
    batch.put(schema::META.as_bytes(), "confState".into(), conf_state.into());
    write_wal(
        &dirs.disk,
        &membership,
        member.id,
        &dirs.staged_wal_dir(),
        &dirs.staged_snap_dir(),
    )?;
    put_members(&mut batch, &membership);
    db.commit(&batch)?;
    Ok(())
}

/// The cluster version to write into a new cluster's `.snap` file. Only etcd 3.5 reads the version from that file, so
/// this is `None` for all other versions.
pub fn version_for_snapshot_file(db: &Db) -> Result<Option<Version>, Error> {
    let version = schema::cluster_version(&db.snapshot())?;
    Ok(version.filter(|version| *version == ReleaseLine::V3_5.version()))
}

/// Deletes all rows of these buckets, and creates the missing buckets.
pub fn clear(db: &Db, buckets: &[&'static str]) -> Result<(), Error> {
    let rows = db.snapshot();
    let existing = rows.buckets(Wait::Block)?;
    let mut batch = Batch::new();
    for bucket in buckets {
        if !existing.iter().any(|name| name == bucket.as_bytes()) {
            batch.create_bucket(bucket.as_bytes());
            continue;
        }
        for (key, _) in rows.rows(bucket)? {
            batch.delete(bucket.as_bytes(), key);
        }
    }
    db.commit(&batch)?;
    Ok(())
}

/// Raises the store's revision and marks all earlier revisions as compacted. That way clients never see a revision
/// number reused, and their old watches fail instead of silently missing changes.
pub fn raise_revision(batch: &mut Batch, revision: Revision) {
    let row = Bytes::from([&revision.0.to_be_bytes()[..], b"_", &[0; 8]].concat());
    batch.put(schema::KEY.as_bytes(), row.clone(), Bytes::new());
    batch.put(schema::META.as_bytes(), "scheduledCompactRev".into(), row);
}

/// Adds the members to `batch`, along with the consistent index that matches the WAL which [`write_wal`] creates.
pub fn put_members(batch: &mut Batch, membership: &Membership) {
    for member in membership.members.values() {
        batch.put(
            schema::MEMBERS.as_bytes(),
            schema::member_id_text(member.id).into(),
            member.to_json().into(),
        );
    }
    put_consistent_index(batch, LogIndex(membership.members.len() as u64), TERM);
}

/// Stores the index and the term of the last entry that the data file includes.
pub fn put_consistent_index(batch: &mut Batch, index: LogIndex, term: Term) {
    for (key, value) in [("consistent_index", index.0), ("term", term.0)] {
        batch.put(
            schema::META.as_bytes(),
            key.into(),
            Bytes::copy_from_slice(&value.to_be_bytes()),
        );
    }
}

/// Writes the WAL of a new cluster: a committed entry for each member, and a snapshot record at the last one.
pub fn write_wal(
    disk: &Arc<dyn Disk>,
    membership: &Membership,
    own_id: MemberId,
    wal_dir: &Path,
    snap_dir: &Path,
) -> Result<(), wal::Error> {
    let metadata = api::etcdserverpb::Metadata {
        node_id: Some(own_id.0),
        cluster_id: Some(state_machine::cluster_id(membership.members.keys().copied())),
    };
    let mut log = Wal::create(disk, wal_dir, &metadata.encode_to_vec())?;
    let entries: Vec<Entry> = membership
        .members
        .values()
        .zip(1..)
        .map(|(member, index)| {
            let change = ConfChange {
                id: None,
                r#type: Some(api::raftpb::ConfChangeType::ConfChangeAddNode.into()),
                node_id: Some(member.id.0),
                context: Some(member.to_json().into()),
            };
            Entry {
                kind: EntryKind::ConfChange,
                term: TERM,
                index: LogIndex(index),
                data: change.encode_to_vec().into(),
            }
        })
        .collect();
    let commit = LogIndex(entries.len() as u64);
    let vote = membership
        .members
        .keys()
        .next()
        .copied()
        .unwrap_or(MemberId::NONE);
    log.save(
        Some(&HardState {
            term: TERM,
            vote,
            commit,
        }),
        &entries,
    )?;
    let conf_state = membership.conf_state();
    let snapshot = wal::snapfile::Snapshot {
        index: commit,
        term: TERM,
        conf_state: conf_state.clone(),
        data: state_machine::v2store::document(membership).into(),
    };
    wal::snapfile::write(disk.as_ref(), snap_dir, &snapshot)?;
    log.save_snapshot_record(&SnapshotRecord {
        index: commit,
        term: TERM,
        conf_state: Some(conf_state),
    })?;
    log.close()
}
