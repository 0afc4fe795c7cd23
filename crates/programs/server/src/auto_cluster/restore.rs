//! `--auto-restore`: turns the newest state in the backup target into a cluster with one member.
//!
//! Nobody is there to confirm anything, so this is stricter than `mainstay recover`. If the target is damaged or holds
//! several unrelated clusters, the restore fails and leaves the choice to the operator.

use std::collections::BTreeSet;
use std::error::Error;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::thread;
use std::time::Duration;

use auto_cluster::Activity;
use backup::age::Identity;
use backup::{Archive, CopyOf, Location, Moment, OnProgress, Restorer, Successor, format_time};
use bbolt::Db;
use config::AutoCluster;
use fence::{Fence, Standing};
use logging::Log;
use recovery::{Directories, Members, new_cluster, state_file};
use types::{Lookup, MemberId, Revision};

use super::record::Record;
use crate::bootstrap::StartError;

/// How often we expect a cluster to write to the target if neither its heartbeats nor our own settings say so.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(60);

/// Restored files that are ready to be installed.
pub struct Staged {
    archive: Archive,
    old_revision: Revision,
    old_time: i64,
    successor: Successor,
    id: MemberId,
    fence: Fence,
    notes: Vec<String>,
}

/// Finds out whether the target has backups. If we would restore them at the peer URLs `here`, this also collects the
/// signs of life of the cluster that we would restore, and of those that may have replaced it.
pub fn look(backups: &backup::Settings, here: Option<&BTreeSet<String>>) -> Lookup<Activity> {
    let location = &backups.location;
    let own_interval = backups
        .log_schedule
        .map_or(DEFAULT_INTERVAL, |schedule| schedule.interval());
    let look = || -> Result<_, backup::Error> {
        if location.clusters()?.is_empty() {
            return Ok(None);
        }
        let (mut mark, mut interval) = (DefaultHasher::new(), Duration::ZERO);
        for id in here.map_or(Ok(Vec::new()), |_| location.latest_clusters(here))? {
            let heirs = location.archive(id).heirs()?;
            for id in BTreeSet::from_iter(heirs.iter().map(|heir| heir.cluster_id).chain([id])) {
                let archive = location.archive(id);
                let heartbeat = archive.last_heartbeat()?;
                interval = interval.max(
                    heartbeat
                        .as_ref()
                        .map_or(own_interval, |heartbeat| heartbeat.interval),
                );
                (id, archive.last_active()?).hash(&mut mark);
            }
        }
        Ok(Some(Activity {
            mark: mark.finish(),
            interval,
        }))
    };
    look().into()
}

/// Reads the private keys for encrypted backups. A server also calls this when it starts, because a mistake in these
/// settings shouldn't stay hidden until the day they are needed.
pub fn identities(backups: &backup::Settings, settings: &AutoCluster) -> Result<Vec<Identity>, String> {
    let recipients = &backups.options.recipients;
    let identities = match settings.restore_key_file.as_str() {
        "" if recipients.is_empty() => Vec::new(),
        "" => {
            return Err("--auto-restore needs --backup-key-file to read encrypted backups".to_owned());
        }
        path => Identity::read_file(path).map_err(|error| format!("invalid --backup-key-file: {error}"))?,
    };
    let is_recipient = |identity: &Identity| {
        recipients
            .iter()
            .any(|key| key.to_string() == identity.recipient().to_string())
    };
    match recipients.is_empty() || identities.iter().any(is_recipient) {
        true => Ok(identities),
        false => Err("--backup-key-file has no private key for --backup-encrypt-to".to_owned()),
    }
}

/// Warns, from a thread of its own, if a restore would have to choose between our cluster and an unrelated one.
pub fn warn_of_other_clusters(archive: Archive, settings: &AutoCluster, log: &Log) -> std::io::Result<()> {
    let (log, here) = (log.clone(), settings.list.values().cloned().collect());
    let check = move || -> Result<(), backup::Error> {
        let Archive { location, cluster_id } = &archive;
        let leads_to = |from, to| {
            location
                .archive(from)
                .successors()
                .map(|all| all.iter().any(|next| next.cluster_id == to))
        };
        for other in location.latest_clusters(Some(&here))? {
            if other != *cluster_id && !leads_to(other, *cluster_id)? && !leads_to(*cluster_id, other)? {
                log.warn("--auto-restore will not work until you move another cluster's folder out of the backup target")
                    .text("folder", format!("{}/{other:016x}", location.url))
                    .emit();
            }
        }
        Ok(())
    };
    thread::Builder::new()
        .name("other-clusters".into())
        .spawn(move || drop(check()))
        .map(drop)
}

/// Writes the files of a new cluster, whose only member is `member`, to the staging directories. `here` has the peer
/// URLs of all listed members.
pub fn stage(
    backups: &backup::Settings,
    settings: &AutoCluster,
    dirs: &Directories,
    member: &state_machine::Member,
    here: &BTreeSet<String>,
    progress: OnProgress<'_>,
) -> Result<Staged, Box<dyn Error>> {
    let archive = newest_cluster(&backups.location, here)?;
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
    let mut members = Members::default();
    members.add_file(&restored.snapshot.rows())?;
    let is_copy = is_copy(&members, here)?;
    dirs.prepare()?;
    let path = dirs.staged_snap_dir().join("db");
    restored.snapshot.save_data_file(&path)?;
    let db = Db::open(&dirs.disk, &path, bbolt::Options::default())?;
    let old_revision = new_cluster::revision_of(&db.snapshot())?;
    let staged = new_cluster::stage_successor(dirs, &db, member, Revision::ZERO, &archive.successors()?);
    let mut successor = staged.map_err(|error| match error.advice() {
        Some(advice) => format!("{error}. To go on, {advice}"),
        None => error.to_string(),
    })?;
    let mut fence = Fence::default();
    if is_copy {
        fence.standing.original = Some(archive.cluster_id);
        successor.copy = Some(CopyOf {
            original_urls: members.peer_urls(),
            listed_urls: here.clone(),
            last_active: archive.last_active()?,
        });
    } else {
        let heirs = archive.heirs()?.into_iter().map(|heir| heir.cluster_id);
        // An attempt that crashed has left a record with our own ID.
        fence.standing = Standing::replacing(
            heirs
                .filter(|id| *id != successor.cluster_id)
                .chain([archive.cluster_id]),
        );
    }
    Ok(Staged {
        archive,
        fence,
        id: member.id,
        old_revision,
        // The archive rounds times up, so writes from earlier in that second may be missing too.
        old_time: restored.time - 1,
        successor,
        notes: restored.notes,
    })
}

/// Whether a restore at the peer URLs `here` only makes a copy of the cluster with these `members`. It replaces that
/// cluster if it runs at the addresses of most of its voters, which proves that the cluster has lost its quorum.
fn is_copy(members: &Members, here: &BTreeSet<String>) -> Result<bool, Box<dyn Error>> {
    let voters = members.iter().filter(|member| !member.is_learner);
    let (listed, others): (Vec<_>, Vec<_>) =
        voters.partition(|voter| voter.peer_urls.iter().any(|url| here.contains(url)));
    if listed.is_empty() || listed.len() > others.len() {
        return Ok(listed.is_empty());
    }
    let others: Vec<String> = others.into_iter().map(recovery::label).collect();
    Err(format!(
        "the list lacks the addresses of {}, which may still have the data; correct the list, or run 'mainstay recover' \
         if those members are gone",
        others.join(" and ")
    )
    .into())
}

impl Staged {
    /// Records the new cluster in the target. Whether it replaces the old one is recorded once it runs.
    pub fn announce(&self) -> Result<(), backup::Error> {
        self.archive.add_successor(&self.successor)
    }

    /// Makes the staged files the member's files, and logs which writes may have been lost.
    pub fn install(self, dirs: &Directories, log: &Log) -> Result<(), StartError> {
        state_file::write(
            &*dirs.disk,
            &state_file::of_fence(&dirs.data, self.id),
            &self.fence,
        )
        .map_err(|error| StartError::Settings(error.to_string()))?;
        let mut record = Record::read(&*dirs.disk, &dirs.data);
        record.is_only_copy = true;
        record
            .write(&*dirs.disk, &dirs.data)
            .map_err(StartError::Settings)?;
        let installed = dirs
            .commit(aside::Reason::Restore, crate::clock::unix_ms())
            .and_then(|()| dirs.finish());
        installed.map_err(|error| StartError::Settings(error.to_string()))?;
        log.warn("restored the cluster from its backups")
            .text("restored-cluster-id", format!("{:x}", self.archive.cluster_id))
            .num("restored-revision", self.old_revision.0)
            .text("restored-until", format_time(self.old_time))
            .text("writes-may-be-lost-until", format_time(backup::now()))
            .num("new-revision", self.successor.revision.0)
            .flag("replaces-old-cluster", self.successor.copy.is_none())
            .list("notes", &self.notes)
            .emit();
        Ok(())
    }
}

/// Chooses the cluster to restore.
fn newest_cluster(location: &Location, here: &BTreeSet<String>) -> Result<Archive, Box<dyn Error>> {
    let (newest, url) = (location.latest_clusters(Some(here))?, &location.url);
    match newest[..] {
        [id] if location.archive(id).catalog()?.entries.is_empty() => Err(format!(
            "the current cluster, {id:016x}, has no backup in {url}; bring its disks back, or choose older data with \
             'mainstay recover --dry-run'"
        )
        .into()),
        [cluster_id] => Ok(location.archive(cluster_id)),
        [] => Err(format!("{url} has files of a cluster, but no complete backup; move them away to start an empty cluster").into()),
        _ => Err(format!(
            "{url} has backups of separate clusters, {newest:016x?}; move the folders of the others away, or choose \
             one with 'mainstay recover --dry-run'"
        )
        .into()),
    }
}
