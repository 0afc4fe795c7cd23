//! `--auto-restore`: turns the newest state in the backup target into a cluster with one member.
//!
//! Nobody is there to confirm anything, so this is stricter than `mainstay recover`. If the target is damaged or holds
//! several unrelated clusters, the restore fails and leaves the choice to the operator.

use std::error::Error;
use std::path::Path;

use auto_cluster::Backups;
use backup::age::Identity;
use backup::{Archive, Location, Moment, OnProgress, Restorer, Successor, format_time};
use bbolt::Db;
use config::AutoCluster;
use logging::Log;
use recovery::{Directories, new_cluster};
use types::Revision;

use super::record::Record;
use crate::bootstrap::StartError;

/// The directory that receives the empty files which the restored ones replace. It is deleted afterwards.
pub const REPLACED: &str = "replaced-by-restore";

/// Restored files that are ready to be installed.
pub struct Staged {
    old_cluster_id: u64,
    old_revision: Revision,
    old_time: i64,
    revision: Revision,
    notes: Vec<String>,
}

/// Finds out whether the target has backups.
pub fn look(location: &Location) -> Backups {
    // Other code treats a missing directory as empty, but here it may be a volume that hasn't been mounted.
    if let Some(dir) = location.url.strip_prefix("file://")
        && !Path::new(dir).is_dir()
    {
        return Backups::Unknown(format!(
            "{dir} is not a directory; mount it, or create it for a new cluster"
        ));
    }
    match location.clusters() {
        Ok(clusters) if clusters.is_empty() => Backups::Absent,
        Ok(_) => Backups::Present,
        Err(error) => Backups::Unknown(error.to_string()),
    }
}

/// Writes the files of a new cluster, whose only member is `member`, to the staging directories.
pub fn stage(
    backups: &backup::Settings,
    settings: &AutoCluster,
    dirs: &Directories,
    member: &state_machine::Member,
    progress: OnProgress<'_>,
) -> Result<Staged, Box<dyn Error>> {
    let archive = newest_cluster(&backups.location)?;
    let identities = match settings.restore_key_file.as_str() {
        "" if !backups.options.recipients.is_empty() => {
            return Err("the backups are encrypted, so set --auto-restore-key-file".into());
        }
        "" => Vec::new(),
        path => Identity::read_file(path)?,
    };
    let restorer = Restorer {
        archive: &archive,
        inventory: &archive.inventory()?,
        identities: &identities,
        work_dir: &backups.work_dir,
        progress,
    };
    let restored = restorer.restore(&Moment::Latest)?;
    if restored.is_partial {
        let notes = restored.notes.join(" ");
        return Err(format!(
            "the newest writes can't be restored. {notes} To accept that, run 'mainstay recover --at=latest'"
        )
        .into());
    }
    dirs.prepare()?;
    let path = dirs.staged_snap_dir().join("db");
    restored.snapshot.save_data_file(&path)?;
    let db = Db::open(&dirs.disk, &path, bbolt::Options::default())?;
    let old_revision = new_cluster::revision_of(&db.snapshot())?;
    // An earlier restore may have served clients and then lost its disks before its first backup.
    let successors = archive.successors()?;
    let known = successors
        .iter()
        .map(|successor| successor.revision)
        .fold(old_revision, Revision::max);
    if known > old_revision.max(Revision(mvcc::REVISION_MAX.0 / 2)) {
        return Err(format!(
            "a record in the target's folder 'successors' has the impossible revision {known}"
        )
        .into());
    }
    let revision = new_cluster::first_revision(known, backup::now());
    new_cluster::stage(dirs, &db, member, revision)?;
    archive.add_successor(&Successor {
        cluster_id: state_machine::cluster_id([member.id]),
        peer_urls: member.peer_urls.clone(),
        revision,
    })?;
    Ok(Staged {
        old_cluster_id: archive.cluster_id,
        old_revision,
        old_time: restored.time,
        revision,
        notes: restored.notes,
    })
}

impl Staged {
    /// Makes the staged files the member's files, and logs which writes may have been lost.
    pub fn install(self, dirs: &Directories, log: &Log) -> Result<(), StartError> {
        let mut record = Record::read(&*dirs.disk, &dirs.data);
        record.is_only_copy = true;
        record
            .write(&*dirs.disk, &dirs.data)
            .map_err(StartError::Settings)?;
        let installed = dirs
            .commit(REPLACED)
            .and_then(|()| dirs.finish())
            .and_then(|_| dirs.delete_old(REPLACED));
        installed.map_err(|error| StartError::Settings(error.to_string()))?;
        log.warn("restored the cluster from its backups")
            .text("restored-cluster-id", format!("{:x}", self.old_cluster_id))
            .num("restored-revision", self.old_revision.0)
            .text("restored-until", format_time(self.old_time))
            .text("writes-may-be-lost-until", format_time(backup::now()))
            .num("new-revision", self.revision.0)
            .list("notes", &self.notes)
            .emit();
        Ok(())
    }
}

/// Chooses the cluster to restore.
fn newest_cluster(location: &Location) -> Result<Archive, Box<dyn Error>> {
    let (newest, url) = (location.latest_clusters()?, &location.url);
    match newest[..] {
        [cluster_id] => Ok(Archive { location: location.clone(), cluster_id }),
        [] => Err(format!("{url} has files of a cluster, but no complete backup; move them away to start an empty cluster").into()),
        _ => Err(format!(
            "{url} has backups of the unrelated clusters {newest:016x?}; move the folders of the others away, or choose \
             one with 'mainstay recover --cluster-id'"
        )
        .into()),
    }
}
