//! Writes and checks the new member's files in staging directories, and then commits the swap with the old files. Up to
//! that point, the old files are only read.

use std::path::Path;
use std::thread;
use std::time::Duration;

use api::etcdserverpb::AlarmType;
use backup::Rules;
use bbolt::Db;
use fence::Fence;
use types::{MemberId, Revision};

use super::Recovery;
use crate::decision::{Plan, Source};
use crate::error::Error;
use crate::exchange::Directories;
use crate::new_cluster::NewCluster;
use crate::owner::{copy_owner, copy_to_tree};
use crate::refusal::Refusal;
use crate::restore::Unfinished;
use crate::snapshot::{SnapshotFile, copy_verified, has_digest};
use crate::{new_cluster, state_file};

/// How long we wait after unlocking the old data file, before the files are swapped. If etcd was started during the
/// recovery, it tries to lock that file every 50 ms. The pause lets it take the lock, so that the swap notices the
/// running etcd.
const LOCK_PAUSE: Duration = Duration::from_millis(300);

impl Recovery<'_> {
    /// Runs `work` with empty staging directories for the new files. The directories are removed again unless `work`
    /// commits the swap with the old files.
    pub(super) fn with_staging<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let member = self.dirs.data.join("member");
        let wal = self.dirs.wal_dir();
        let on_the_way = member.ancestors().chain(wal.ancestors());
        let missing = Vec::from_iter(on_the_way.filter(|dir| !dir.as_os_str().is_empty() && !dir.exists()));
        self.create_data_dir()?;
        self.lock()?;
        if Unfinished::is_in(&self.dirs.data) {
            let keep = self.dirs.unused_folder(aside::Reason::Recovery, unix_ms())?;
            Unfinished::discard(&self.dirs.data, &keep).map_err(Error::at(&self.dirs.data))?;
        }
        self.dirs.prepare()?;
        for dir in missing.into_iter().chain([&*member, &*wal]) {
            self.set_owner(dir)?;
        }
        let done = work(self);
        let _ = self.dirs.discard();
        done
    }

    /// Creates the data directory if it is missing, and gives it to the member's user, or else to the owner of its parent.
    fn create_data_dir(&self) -> Result<(), Error> {
        let data = &self.dirs.data;
        let existed = data.exists();
        let parent = doctor_host::existing_ancestor(data);
        disk::create_dir_synced(&*self.dirs.disk, data).map_err(Error::at(data))?;
        if existed {
            return Ok(());
        }
        match self.installation.owner {
            Some(owner) if rustix::process::geteuid().is_root() => {
                let owner = disk::Owner {
                    uid: owner.uid,
                    gid: Some(owner.gid),
                };
                owner.give_path(data).map_err(Error::at(data))
            }
            _ => copy_owner(&parent, data),
        }
    }

    /// Runs `work` with temporary directories on the member's disks, so that a dry run meets the same obstacles as a real one.
    pub(super) fn rehearse(
        &mut self,
        work: impl FnOnce(&mut Self, &Directories) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let scratch = |near: &Path| {
            let parent = doctor_host::existing_ancestor(near);
            tempfile::TempDir::with_prefix_in("dry-run.", &parent).map_err(Error::at(&parent))
        };
        let data = scratch(&self.dirs.data)?;
        let wal = match &self.dirs.wal {
            Some(dir) => Some(scratch(&disk::parent(dir))?),
            None => None,
        };
        let dirs = Directories {
            disk: self.dirs.disk.clone(),
            data: data.path().join("data"),
            wal: wal.as_ref().map(|dir| dir.path().join("wal")),
        };
        dirs.prepare()?;
        work(self, &dirs)
    }

    /// Writes the new cluster's files to the staging directories of `dirs`. Also returns advice about any well-known client
    /// applications whose keys are in its store.
    pub(super) fn stage(
        &mut self,
        plan: &Plan,
        dirs: &Directories,
    ) -> Result<(NewCluster, Vec<&'static str>), Error> {
        let path = dirs.staged_snap_dir().join("db");
        self.write_data_file(plan.source, &path)?;
        let db = Db::open(&self.dirs.disk, &path, bbolt::Options::default())?;
        if let Some(violation) = db.check().first() {
            return Err(Refusal::InvalidData(violation.to_string()).into());
        }
        self.check_undisputed(plan.source, &db)?;
        let mut peer_urls = self.seen.peer_urls.clone();
        peer_urls.sort();
        let member = state_machine::Member {
            id: MemberId(fastrand::u64(1..)),
            name: self.config().name.clone(),
            peer_urls,
            ..state_machine::Member::default()
        };
        let highest = self.highest_revision(&db)?;
        let cluster =
            new_cluster::stage_new_cluster(dirs, &db, &member, highest, self.seen.replacements.len())?;
        let fence = Fence {
            standing: self.standing(plan),
            has_served: true,
            ..Fence::default()
        };
        let fence_file = state_file::of_fence(&dirs.data, member.id);
        state_file::write(&*dirs.disk, &fence_file, &fence)?;
        if !self.options.is_dry_run {
            self.set_owner(&fence_file)?;
        }
        Ok((cluster, self.advice_for_clients(&db)?))
    }

    /// Copies the data of `source` to `path`, and applies the entries of the local WAL that continue it.
    fn write_data_file(&mut self, source: Source, path: &Path) -> Result<(), Error> {
        let snapshot = self.sources.snapshot.take().filter(|_| source == Source::Backup);
        match (self.seen.local.survivor(), source, snapshot) {
            (Some(survivor), Source::Survivor, _) => {
                self.copy(&survivor.data_file, path)?;
                self.replay(&survivor.entries, path)?;
            }
            (_, _, Some(snapshot)) => {
                self.check_room(snapshot.content.bytes)?;
                snapshot.save_data_file(path).map_err(Error::at(path))?;
                if let Some(remains) = &self.sources.remains {
                    self.replay(&remains.entries, path)?;
                }
            }
            _ => {
                let file = self.sources.file.as_ref().ok_or(Refusal::NoData)?;
                self.copy(&file.path, path)?;
                file.check_unchanged()?;
            }
        }
        Ok(())
    }

    /// Refuses the staged data `db` if the cluster has found this member's data to be wrong.
    fn check_undisputed(&self, source: Source, db: &Db) -> Result<(), Error> {
        let alarms = mvcc::schema::alarms(&db.snapshot())?;
        // The backups come from the other side of the dispute, so only the operator can choose them.
        if source == Source::Backup && self.seen.backup_is_selected {
            return Ok(());
        }
        let own_id = self.seen.local.member_id;
        for alarm in alarms {
            // The corruption check names no member when it can't tell which one has the wrong data.
            let may_be_ours = alarm.member_id == MemberId::NONE || Some(alarm.member_id) == own_id;
            if may_be_ours && alarm.kind == AlarmType::Corrupt as i32 {
                return Err(Refusal::Corrupt.into());
            }
        }
        if let Some(id) = own_id
            && self.dirs.has_doubt(doubts::Doubt::Outvoted(id))?
        {
            return Err(Refusal::Outvoted.into());
        }
        Ok(())
    }

    fn replay(&self, entries: &[wal::Entry], path: &Path) -> Result<(), Error> {
        // No minimum TTL is needed here, because the member applies its own when it starts.
        let rules = Rules {
            min_ttl: 0,
            checkpoint_persist: self.config().gates.is_on("LeaseCheckpointPersist"),
            ..Rules::default()
        };
        crate::replay::apply_all(path, rules, entries).map_err(Error::Replay)
    }

    fn copy(&self, from: &Path, to: &Path) -> Result<(), Error> {
        let file = SnapshotFile::open(from, &std::env::temp_dir())?;
        let bytes = file.path.metadata().map_err(Error::at(from))?.len();
        self.check_room(bytes)?;
        let skip_check = !has_digest(bytes);
        let mut reported = 0;
        copy_verified(&file.path, to, skip_check, &mut |done, total| {
            self.progress("reading", done - reported, total);
            reported = done;
        })
    }

    pub(super) fn check_room(&self, data_bytes: u64) -> Result<(), Error> {
        let needed = data_bytes + wal::SEGMENT_BYTES;
        let host = doctor_host::of_directories(&self.dirs.data, None);
        match host.file_systems.first() {
            Some(system) if system.free_bytes.part < needed => Err(Refusal::NoRoom {
                path: system.path.clone(),
                needed,
                free: system.free_bytes.part,
            }
            .into()),
            _ => Ok(()),
        }
    }

    /// The highest revision in the local data file and in the target. Refuses the staged data `db` if that shows it to be
    /// from another history.
    fn highest_revision(&self, db: &Db) -> Result<Revision, Error> {
        let staged = new_cluster::revision_of(&db.snapshot())?.max(Revision(1));
        let in_target = self.sources.newest.map(|newest| newest.revision);
        let highest = self.local_revision().max(in_target).unwrap_or(Revision::ZERO);
        // We chose the source with the higher log index, but that doesn't prove that its data is newer. A cluster that
        // loses all its data and restarts keeps its ID and reuses the same indexes. So we also fail if the other source
        // has a higher revision.
        //
        // This check isn't needed if the local WAL continues the backup. Both then have the same history, and the plan
        // has already told the operator which entries are lost.
        // Nor is it needed if we know that the higher revision belongs to members that went on without our data, or to a
        // history whose loss has been accepted.
        let is_explained = self.seen.backup_is_selected
            || self.seen.wal_continues_backup
            || self.holds_lost_data()
            || self.sources.is_newest_given_up;
        if staged < highest && !is_explained {
            return Err(Refusal::DifferentHistories { staged, highest }.into());
        }
        let replacements = self.sources.replacement_ends.iter().map(|(_, end)| end.revision);
        Ok(replacements.fold(highest, Revision::max))
    }

    /// Gives the staged files the same owner as the old files, and commits the swap.
    pub(super) fn commit(&mut self) -> Result<(), Error> {
        assert!(
            !self.options.is_dry_run,
            "a dry run leaves the old files in place"
        );
        let dirs = &self.dirs;
        for dir in [dirs.staged_snap_dir(), dirs.staged_wal_dir()] {
            for entry in dirs.disk.list(&dir).map_err(Error::at(&dir))? {
                self.set_owner(&dir.join(entry.name))?;
            }
            self.set_owner(&dir)?;
        }
        dirs.commit(aside::Reason::Recovery, unix_ms())?;
        // Closing the old data file unlocks it.
        self.seen.local.db = None;
        thread::sleep(LOCK_PAUSE);
        Ok(())
    }

    /// Gives the member's user the folder in which `old` has been set aside, so that the member can report it. That isn't
    /// worth failing for, now that the work is done.
    pub(super) fn hand_over(&self, old: &Path) {
        let folder = old.ancestors().find(|dir| dir.parent() == Some(&self.dirs.data));
        let _ = copy_to_tree(&self.dirs.data.join("member"), folder.unwrap_or(old));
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
