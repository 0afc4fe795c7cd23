//! Writes and checks the new member's files in staging directories, and then commits the swap with the old files. Up to
//! that point, the old files are only read.

use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;
use std::thread;
use std::time::Duration;

use api::etcdserverpb::AlarmType;
use backup::{CopyOf, Replayer, Rules, Successor};
use bbolt::Db;
use fence::Fence;
use recovery::snapshot::{SnapshotFile, copy_verified, has_digest};
use recovery::{Error, Plan, Source, new_cluster, state_file};
use types::{MemberId, Revision};

use super::{Recovery, dialog};
use crate::ops::backup::failed;
use crate::{Failure, text};

const BATCH_ENTRIES: usize = 1000;

/// How long we wait after unlocking the old data file, before the files are swapped. If etcd was started during the
/// recovery, it tries to lock that file every 50 ms. The pause lets it take the lock, so that the swap notices the
/// running etcd.
const LOCK_PAUSE: Duration = Duration::from_millis(300);

impl Recovery<'_> {
    /// Runs `work` with empty staging directories for the new files. The directories are removed again unless `work`
    /// commits the swap with the old files.
    pub(super) fn with_staging<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let (data, is_new) = (&self.dirs.data, !self.dirs.data.exists());
        let parent = doctor_host::existing_ancestor(data);
        disk::create_dir_synced(&*self.dirs.disk, data).map_err(Error::at(data))?;
        match self.installation.owner {
            _ if !is_new => {}
            Some(owner) if rustix::process::geteuid().is_root() => {
                lchown(data, Some(owner.uid), Some(owner.gid)).map_err(Error::at(data))?;
            }
            _ => copy_owner(&parent, data)?,
        }
        self.lock()?;
        if let (Some(archive), Some(id)) = (&self.sources.archive, self.seen.local.abandoned_id) {
            let _ = archive.remove_successor(id);
        }
        self.dirs.prepare()?;
        self.set_owner(&self.dirs.data.join("member"))?;
        self.set_owner(&self.dirs.wal_dir())?;
        let done = work(self);
        let _ = self.dirs.discard();
        done
    }

    /// Writes the new cluster's files to the staging directories. Returns a record of the new cluster, along with
    /// advice about any well-known client applications whose keys are in its store.
    pub(super) fn stage(&mut self, plan: &Plan) -> Result<(Successor, Vec<&'static str>), Failure> {
        let source = plan.source;
        let path = self.dirs.staged_snap_dir().join("db");
        let snapshot = self.sources.snapshot.take().filter(|_| source == Source::Backup);
        match (self.seen.local.survivor(), source, snapshot) {
            (Some(survivor), Source::Survivor, _) => {
                self.copy(&survivor.data_file, &path)?;
                self.replay(&survivor.entries, &path)?;
            }
            (_, _, Some(snapshot)) => {
                self.check_room(snapshot.content.bytes)?;
                snapshot.save_data_file(&path).map_err(failed)?;
                if let Some(remains) = &self.sources.remains {
                    self.replay(&remains.entries, &path)?;
                }
            }
            _ => self.copy(Path::new(self.context.parsed.text("snapshot")), &path)?,
        }
        let db = Db::open(&self.dirs.disk, &path, bbolt::Options::default()).map_err(failed)?;
        if let Some(violation) = db.check().first() {
            return Err(failed(format!("the data is invalid at {violation}")).with_tip(self.other_sources()));
        }
        let alarms = mvcc::schema::alarms(&db.snapshot()).map_err(failed)?;
        // Find the alarms that may concern this member. That includes alarms with member ID 0, which the corruption
        // check uses when it can't tell which member has the wrong data.
        let mut own = alarms.iter().filter(|alarm| {
            [Some(MemberId::NONE), self.seen.local.member_id].contains(&Some(alarm.member_id))
        });
        if source == Source::Survivor && own.any(|alarm| alarm.kind == AlarmType::Corrupt as i32) {
            let tip = format!(
                "the alarm names the minority, which is not always wrong. If you have checked that this member has the right \
                 data, add --snapshot={}. Otherwise recover on another member, or from the backup by --at=latest",
                self.dirs.data_file().display()
            );
            return Err(failed("this member has the alarm CORRUPT; nothing was changed").with_tip(tip));
        }
        let mut peer_urls = self.seen.peer_urls.clone();
        peer_urls.sort();
        let member = state_machine::Member {
            id: MemberId(fastrand::u64(1..)),
            name: self.config.name.clone(),
            peer_urls,
            ..state_machine::Member::default()
        };
        let revision = self.first_revision(&db)?;
        new_cluster::stage(&self.dirs, &db, &member, revision)?;
        let fence = Fence {
            standing: self.standing(plan),
            ..Fence::default()
        };
        let fence_file = state_file::of_fence(&self.dirs.data, member.id);
        state_file::write(&*self.dirs.disk, &fence_file, &fence)?;
        self.set_owner(&fence_file)?;
        let listed = self
            .config
            .auto_cluster
            .iter()
            .flat_map(|settings| settings.list.values());
        let copy = self.copies_backups(plan).then(|| CopyOf {
            listed_urls: listed
                .chain(&member.peer_urls)
                .filter(|_| self.seen.is_copy != Some(true))
                .cloned()
                .collect(),
            original_urls: self.seen.members.peer_urls(),
            last_active: self.sources.last_active,
        });
        let successor = Successor {
            copy,
            cluster_id: state_machine::cluster_id([member.id]),
            peer_urls: member.peer_urls,
            revision,
        };
        Ok((successor, dialog::advice_for_clients(&db)?))
    }

    fn replay(&self, entries: &[wal::Entry], path: &Path) -> Result<(), Failure> {
        let replay = || {
            // No minimum TTL is needed here, because the member applies its own when it starts.
            let rules = Rules {
                min_ttl: 0,
                checkpoint_persist: self.config.gates.is_on("LeaseCheckpointPersist"),
                ..Rules::default()
            };
            let mut replayer = Replayer::open(path, rules)?;
            entries
                .chunks(BATCH_ENTRIES)
                .try_for_each(|entries| replayer.apply(entries))?;
            replayer.finish()
        };
        replay().map_err(|error| failed(error).with_tip(self.other_sources()))
    }

    pub(super) fn copy(&self, from: &Path, to: &Path) -> Result<(), Failure> {
        let file = SnapshotFile::open(from, &std::env::temp_dir())?;
        let bytes = file.path.metadata().map_err(Error::at(from))?.len();
        self.check_room(bytes)?;
        let mut progress = crate::progress::Progress::of_bytes("reading", 0);
        Ok(copy_verified(
            &file.path,
            to,
            !has_digest(bytes),
            &mut |done, total| progress.set(done, total),
        )?)
    }

    pub(super) fn check_room(&self, data_bytes: u64) -> Result<(), Failure> {
        let needed = data_bytes + wal::SEGMENT_BYTES;
        match doctor_host::of_directories(&self.dirs.data, None)
            .file_systems
            .first()
        {
            Some(system) if system.free_bytes.part < needed => Err(failed(format!(
                "the new files need {} in {}, and {} are free; nothing was changed",
                text::bytes(needed),
                system.path,
                text::bytes(system.free_bytes.part)
            ))
            .with_tip("make room, or move the data directory to a larger disk")),
            _ => Ok(()),
        }
    }

    fn first_revision(&self, db: &Db) -> Result<Revision, Failure> {
        let staged = new_cluster::revision_of(&db.snapshot())?.max(Revision(1));
        let local = self
            .seen
            .local
            .db
            .as_ref()
            .and_then(|db| new_cluster::revision_of(&db.snapshot()).ok());
        let highest = local
            .max(self.sources.newest.as_ref().map(|newest| newest.revision))
            .unwrap_or(Revision::ZERO);
        // We chose the source with the higher log index, but that doesn't prove that its data is newer. A cluster that
        // loses all its data and restarts keeps its ID and reuses the same indexes. So we also fail if the other source
        // has a higher revision.
        //
        // This check isn't needed if the local WAL continues the backup. Both then have the same history, and the plan
        // has already told the operator which entries are lost.
        if staged < highest && !self.seen.backup_is_selected && !self.seen.wal_continues_backup {
            let text = format!(
                "this member and the backup have different histories, with revisions {staged} and {highest}"
            );
            return Err(failed(text)
                .with_tip("select the backup by --at=latest or --from, or this member by --no-backup"));
        }
        let successors = self.sources.successors.iter().map(|successor| successor.revision);
        let known = successors.fold(highest.max(staged), Revision::max);
        // Refuse an implausibly high revision. The new cluster would start near the maximum revision, and would soon
        // refuse to open its own data file.
        if known > staged.max(Revision(mvcc::REVISION_MAX.0 / 2)) {
            let text = format!(
                "a file claims the revision {known}, which no cluster can reach; nothing was changed"
            );
            return Err(failed(text).with_tip(
                "search the file names of the target and the records in its folders 'successors' for this number, and move that \
                 file away; if there is none, move the local data file away",
            ));
        }
        Ok(new_cluster::first_revision(known, backup::now()))
    }

    /// Gives the staged files the same owner as the old files, and commits the swap.
    pub(super) fn commit(&mut self) -> Result<(), Failure> {
        let dirs = &self.dirs;
        for dir in [dirs.staged_snap_dir(), dirs.staged_wal_dir()] {
            for entry in dirs.disk.list(&dir).map_err(Error::at(&dir))? {
                self.set_owner(&dir.join(entry.name))?;
            }
            self.set_owner(&dir)?;
        }
        dirs.commit(aside::Reason::Recovery, unix_ms()).map_err(|error| {
            failed(error).with_tip("the WAL directory must be on the same disk as its parent; if it is a link, give its target as --wal-dir")
        })?;
        self.seen.local.db = None;
        thread::sleep(LOCK_PAUSE);
        Ok(())
    }

    /// Gives a file the same owner as the old data file, or as the data directory if that file is missing.
    pub(super) fn set_owner(&self, path: &Path) -> Result<(), Error> {
        let old = self.dirs.data_file();
        copy_owner(if old.exists() { &old } else { &self.dirs.data }, path)
    }
}

pub(super) fn unix_ms() -> u64 {
    backup::now().unsigned_abs() * 1000
}

/// Copies a file's owner when we run as root, so that the unprivileged member can use the files we create.
fn copy_owner(from: &Path, to: &Path) -> Result<(), Error> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    from.metadata()
        .and_then(|old| lchown(to, Some(old.uid()), Some(old.gid())))
        .map_err(Error::at(to))
}
