//! Sends raft messages to other members, and checks the snapshots received from them. The transport is not trusted, so
//! everything that arrives is validated here or in `raft`.

use std::path::PathBuf;
use std::sync::Arc;

use disk::Disk;
use failpoint::failpoint;
use mvcc::schema;
use state_machine::Membership;
use types::LogIndex;
use wal::snapfile;

use crate::convert::raft_conf_state;
use crate::data_file_opening::{open_read_only, recorded_doubts};
use crate::error::Error;
use crate::message::{ToApply, ToPeer};
use crate::router::Router;

/// Sends a raft message to a peer. A snapshot message goes to the apply stage first, which adds the snapshot's content,
/// because raft has no access to the store.
pub(crate) fn send(message: raft::Message, router: &dyn Router) {
    match message.kind {
        raft::MessageKind::Snapshot => router.to_apply(ToApply::SendSnapshot(Box::new(message))),
        _ => router.to_peer(ToPeer::Message(Box::new(message))),
    }
}

/// Validates the data file of a received snapshot and moves it into the snapshot directory. The file at `received` must
/// be complete and synced. On success, `message` describes that file exactly. Pass it on as [`crate::ToRaft::Peer`].
///
/// # Errors
///
/// Fails if the file is damaged, does not match the message, contains v2 API keys, or has a different history than our
/// store `own`. The file is then removed, and the sender has to start over.
pub fn accept_snapshot(
    disk: &Arc<dyn Disk>,
    received: &std::path::Path,
    message: &mut raft::Message,
    config: &crate::Config,
    own: &mvcc::ViewSource,
) -> Result<PathBuf, Error> {
    let checked = check_v2_store(received, message);
    if let Some(later) = later_snapshot(disk, received, message) {
        message.snapshot = Some(later);
    }
    let index = message
        .snapshot
        .as_ref()
        .map_or(LogIndex::ZERO, |snapshot| snapshot.index);
    let checked = checked.and_then(|()| {
        // Outvoted data is no evidence against the leader. We will set it aside.
        let is_outvoted = recorded_doubts(disk, config)?.contains(&doubts::Doubt::Outvoted(message.to));
        look_at(disk, received, index, (!is_outvoted).then_some(own))
    });
    let result = checked.and_then(|()| {
        let path = snapfile::db_path(&config.snap_dir(), index);
        let failed = |error| Error::io(&path, error);
        let names = disk.open_dir(&disk::parent(&path)).map_err(failed)?;
        let sync_names = || {
            failpoint!("snapDBDirSyncError", |text: &str| std::io::Error::other(text));
            names.sync()
        };
        // If the same snapshot arrived before, keep the existing file, because it may already be being installed (etcd:
        // `snap/db.go`, `SaveDBFrom`).
        if disk.metadata(&path).map_err(failed)?.is_some() {
            drop(disk.remove_file(received));
            // Sync the directory anyway. The process that put the existing file there may have been killed before doing
            // so.
            sync_names().map_err(failed)?;
            return Ok(path);
        }
        disk.rename(received, &path).map_err(failed)?;
        failpoint!("snapDBRenameBeforeDirSync");
        if let Err(error) = sync_names() {
            // The directory sync failed, so the rename may not survive a crash. Remove the file to keep the next
            // attempt from relying on it.
            drop(disk.remove_file(&path));
            return Err(Error::io(&path, error));
        }
        Ok(path)
    });
    if result.is_err() {
        // If the file cannot be removed now, the next start removes it.
        drop(disk.remove_file(received));
    }
    result
}

/// Refuses a snapshot that contains v2 API keys, because this member's next snapshot file would lose them.
fn check_v2_store(received: &std::path::Path, message: &raft::Message) -> Result<(), Error> {
    match message
        .snapshot
        .as_ref()
        .map(|snapshot| state_machine::v2store::parse(&snapshot.data))
    {
        Some(Ok(parsed)) if parsed.has_user_data => Err(Error::v2_data(received, "content")),
        _ => Ok(()),
    }
}

/// Returns the snapshot that the file at `received` really holds, if it is a later one than `message` says.
///
/// etcd doesn't sync its commit index, so after a crash its data file is often ahead of that index. It labels its
/// snapshots with the older index until it commits another entry, which may need this member's help (etcd:
/// `snapshot_merge.go`). The entries in between have been applied, so we know that they are committed.
fn later_snapshot(
    disk: &Arc<dyn Disk>,
    received: &std::path::Path,
    message: &raft::Message,
) -> Option<raft::Snapshot> {
    let stated = message.snapshot.as_ref()?;
    let db = open_read_only(disk, received).ok()?;
    let (index, term) = schema::consistent_index(&db.snapshot()).ok()?;
    if index <= stated.index || !(stated.term..=message.term).contains(&term) || !db.check().is_empty() {
        return None;
    }
    let membership = Membership::read(&db.snapshot()).ok()?;
    // After a start, etcd 3.7 lists the members in a random order.
    let mut conf_state = stated.conf_state.clone();
    conf_state.voters.sort_unstable();
    conf_state.learners.sort_unstable();
    // If the members differ, we can't tell a later change from the stale rows that some releases of etcd leave behind.
    (conf_state == raft_conf_state(&membership.conf_state())).then(|| raft::Snapshot {
        index,
        term,
        conf_state,
        data: state_machine::v2store::document(&membership).into(),
    })
}

/// Checks that the file at `received` is an intact data file at `index`, and that it doesn't contradict the store `own`.
pub(crate) fn look_at(
    disk: &Arc<dyn Disk>,
    received: &std::path::Path,
    index: LogIndex,
    own: Option<&mvcc::ViewSource>,
) -> Result<(), Error> {
    let db = open_read_only(disk, received).map_err(|error| Error::damaged(received, error))?;
    // Check the whole file, so that damage the sender has not noticed does not spread to this member.
    if let Some(violation) = db.check().first() {
        return Err(Error::damaged(
            received,
            format!("the received snapshot is damaged: {violation}"),
        ));
    }
    let (has, _) =
        schema::consistent_index(&db.snapshot()).map_err(|error| Error::damaged(received, error))?;
    match has == index && index > LogIndex::ZERO {
        true => match own.map_or(Ok(false), |own| {
            crate::leader_check::contradicts(&db.snapshot(), index, &own.load())
        }) {
            Ok(false) => Ok(()),
            Ok(true) => Err(Error::ForeignSnapshot),
            // The received file has passed its check, so that page is one of ours. We will set our file aside.
            Err(error) if error.is_damaged_page() => Ok(()),
            Err(error) => Err(Error::damaged(received, error)),
        },
        false => Err(Error::Damaged {
            path: received.to_path_buf(),
            reason: format!(
                "the data file of the received snapshot is at index {has}, and should be at {index}"
            ),
        }),
    }
}
