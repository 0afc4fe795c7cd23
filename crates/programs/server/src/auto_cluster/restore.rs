//! `--auto-restore`: turns the newest state in the backup target into a cluster with one member.
//!
//! Nobody is there to confirm anything, so this is stricter than `mainstay recover`. If the target is damaged or holds
//! several unrelated clusters, the restore fails and leaves the choice to the operator.

use std::error::Error;
use std::path::Path;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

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

/// How long a starting member waits for the backup target to say whether its cluster was replaced.
const HISTORY_PATIENCE: Duration = Duration::from_secs(5);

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

/// Reads the private keys for encrypted backups. A server also calls this when it starts, because a mistake in these
/// settings shouldn't stay hidden until the day they are needed.
pub fn identities(backups: &backup::Settings, settings: &AutoCluster) -> Result<Vec<Identity>, String> {
    let recipients = &backups.options.recipients;
    let identities = match settings.restore_key_file.as_str() {
        "" if recipients.is_empty() => Vec::new(),
        "" => {
            return Err("--auto-restore needs --auto-restore-key-file to read encrypted backups".to_owned());
        }
        path => {
            Identity::read_file(path).map_err(|error| format!("invalid --auto-restore-key-file: {error}"))?
        }
    };
    let is_recipient = |identity: &Identity| {
        recipients
            .iter()
            .any(|key| key.to_string() == identity.recipient().to_string())
    };
    match recipients.is_empty() || identities.iter().any(is_recipient) {
        true => Ok(identities),
        false => Err("--auto-restore-key-file has no private key for --backup-encrypt-to".to_owned()),
    }
}

/// Looks up a starting member's cluster in the backup target, and warns if a restore would find several clusters.
///
/// # Errors
/// If a restore has replaced the cluster. That happens when all disks were missing for a while and have come back, and
/// the old cluster would then serve revisions that clients have already left behind. If the target doesn't respond in
/// time, the member starts anyway, because an outage of the target must not keep a cluster down.
pub fn check_history(
    location: &Location,
    settings: &AutoCluster,
    cluster_id: u64,
    log: &Log,
) -> Result<(), StartError> {
    let archive = Archive {
        location: location.clone(),
        cluster_id,
    };
    let ((sender, found), log) = (mpsc::channel(), log.clone());
    thread::Builder::new().name("history".into()).spawn(move || {
        let successors = archive.successors().unwrap_or_default();
        let has_successors = !successors.is_empty();
        let _ = sender.send(successors);
        // The other folder would be a successor's, which may have the only copy of newer writes.
        if has_successors {
            return;
        }
        let is_ours = |id: &u64| {
            let earlier = Archive { cluster_id: *id, location: archive.location.clone(), };
            let successors = || earlier.successors().unwrap_or_default();
            *id == cluster_id || successors().iter().any(|successor| successor.cluster_id == cluster_id)
        };
        let latest = archive.location.latest_clusters().unwrap_or_default();
        if let Some(other) = latest.iter().find(|id| !is_ours(id)) {
            log.warn("--auto-restore will not work until you move another cluster's folder out of the backup target")
                .text("folder", format!("{}/{other:016x}", archive.location.url))
                .emit();
        }
    })?;
    // A successor at another address is a copy, for example from a restore drill, and not a replacement.
    let is_here = |successor: &Successor| {
        settings
            .list
            .values()
            .any(|url| successor.peer_urls.contains(url))
    };
    match found
        .recv_timeout(HISTORY_PATIENCE)
        .unwrap_or_default()
        .into_iter()
        .find(is_here)
    {
        None => Ok(()),
        Some(Successor { cluster_id: new, .. }) => Err(StartError::Settings(format!(
            "this member has the data of the cluster {cluster_id:x}, but a restore has replaced that cluster with {new:x}. \
             To join the new cluster, move this member's data away, and start it with an empty directory. To return to \
             the old cluster instead, and give up all writes since the restore, stop all members, and move the folders \
             {cluster_id:016x}/successors and {new:016x} out of {}",
            location.url
        ))),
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
    let identities = identities(backups, settings)?;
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
        // The archive rounds times up, so writes from earlier in that second may be missing too.
        old_time: restored.time - 1,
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
            "{url} has backups of separate clusters, {newest:016x?}; move the folders of the others away, or choose \
             one with 'mainstay recover --cluster-id'"
        )
        .into()),
    }
}
