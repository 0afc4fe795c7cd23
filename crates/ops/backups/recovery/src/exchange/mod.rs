//! Swaps a member's files for new ones. It never deletes old data, and never renames the data directory, which may be a
//! mount point.
//!
//! No single rename replaces both the data file and a WAL on another disk. A member that starts between two renames would
//! mix old and new files, or begin an empty cluster. So the exchange has three steps:
//!
//! 1. The caller writes the new files to the staging directories. A member still starts with the old files.
//! 2. [`Directories::commit`] renames [`wal::EXCHANGE_MARKER`] into the WAL directory. No member can start after that.
//! 3. [`Directories::finish`] moves the files, and then removes the marker. It can be repeated after an interruption.

#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use aside::{Folder, Reason};
use disk::{Disk, Lock, Open};
use wal::EXCHANGE_MARKER;

use crate::error::Error;

/// The directory in which `snapshot restore` builds what will become `member`. The next restore deletes it, so its
/// name must not be one that an operator would choose.
pub const RESTORE_STAGING: &str = "mainstay-unfinished-restore";

const STAGING: &str = "recovery.tmp";
/// A file in each staging directory that reserves room for the folders and the record which the last step creates. A full
/// disk then stops the exchange before its commit, while the member can still start.
const BALLAST: &str = "ballast";
const BALLAST_BYTES: usize = 64 << 10;
const NO_SUCH_FILE: &str = "mainstay-no-such-file";

/// The directories of a member. Only one process at a time may change them.
#[derive(Clone)]
pub struct Directories {
    /// The file system.
    pub disk: Arc<dyn Disk>,
    /// `--data-dir`.
    pub data: PathBuf,
    /// `--wal-dir`.
    pub wal: Option<PathBuf>,
}

impl Directories {
    /// The directory of the WAL.
    pub fn wal_dir(&self) -> PathBuf {
        self.wal.clone().unwrap_or_else(|| self.data.join("member/wal"))
    }

    /// The data file.
    pub fn data_file(&self) -> PathBuf {
        self.data.join("member/snap/db")
    }

    /// A member's data directory one level below this one, which suggests a wrong `--data-dir` or mount point. Folders
    /// that we can't read, such as `lost+found`, can't have been ours.
    pub fn nested_data_dir(&self) -> Option<PathBuf> {
        let names = self
            .names(&self.data)
            .ok()?
            .into_iter()
            .filter(|name| name != STAGING);
        names.map(|name| self.data.join(name)).find(|path| {
            Folder::at(path, None).is_none() && self.exists(&path.join("member")).unwrap_or(false)
        })
    }

    /// The directory for the new data file and snapshot file.
    pub fn staged_snap_dir(&self) -> PathBuf {
        self.data.join(STAGING).join("snap")
    }

    /// The directory for the new WAL. The caller creates it.
    pub fn staged_wal_dir(&self) -> PathBuf {
        self.wal_staging().join("wal")
    }

    /// Creates the staging directories and the missing directories of the member. Removes the files of an earlier attempt.
    pub fn prepare(&self) -> Result<(), Error> {
        self.discard()?;
        let all = [
            self.staged_snap_dir(),
            self.wal_staging(),
            self.data.join("member"),
            self.wal_dir(),
        ];
        let reserve = |path: &PathBuf| {
            let file = self.disk.open(path, Open::Truncate);
            file.and_then(|file| file.write_at(&vec![0; BALLAST_BYTES], 0))
                .map_err(Error::at(path))
        };
        (all.iter().try_for_each(|dir| self.create(dir)))
            .and_then(|()| self.ballast().iter().try_for_each(reserve))
            .inspect_err(|_| drop(self.discard()))
    }

    /// The two paths are the same unless the WAL has a directory of its own.
    fn ballast(&self) -> [PathBuf; 2] {
        [self.data.join(STAGING), self.wal_staging()].map(|dir| dir.join(BALLAST))
    }

    /// A directory of the member that the exchange couldn't move, because it is on another mount than its staging directory.
    pub(crate) fn immovable(&self) -> Option<PathBuf> {
        if self.data.starts_with(self.wal_dir()) {
            return Some(self.wal_dir());
        }
        let snap_dir = Some(self.data.join("member/snap")).filter(|dir| !dir.is_symlink());
        let wal = (self.wal_dir(), disk::parent(&self.wal_staging()).to_owned());
        let mut pairs = snap_dir
            .map(|dir| (dir, self.data.clone()))
            .into_iter()
            .chain([wal]);
        let probe = |dir: &Path| doctor_host::existing_ancestor(dir).join(NO_SUCH_FILE);
        // Device numbers don't reveal a bind mount. The kernel compares the mounts before it looks for the file.
        let crosses_mounts = |(dir, staging): &(PathBuf, PathBuf)| {
            let tried = std::fs::rename(probe(dir), probe(staging));
            tried.is_err_and(|error| error.kind() == std::io::ErrorKind::CrossesDevices)
        };
        pairs.find(crosses_mounts).map(|(dir, _)| dir)
    }

    /// Stages the files for an empty member, which will refuse to start without `--join`.
    pub fn stage_join(&self) -> Result<(), Error> {
        self.create(&self.staged_wal_dir().join(wal::JOIN_MARKER))
    }

    /// Removes the staging directories, unless the exchange is committed.
    pub fn discard(&self) -> Result<(), Error> {
        if self.is_committed()? {
            return Ok(());
        }
        for dir in [self.data.join(STAGING), self.wal_staging()] {
            self.disk.remove_dir_all(&dir).map_err(Error::at(&dir))?;
        }
        Ok(())
    }

    /// Whether an exchange has begun and is not finished.
    pub fn is_committed(&self) -> Result<bool, Error> {
        self.exists(&self.wal_dir().join(EXCHANGE_MARKER))
    }

    /// Whether the unfinished exchange, if there is one, was committed for this reason.
    pub fn is_committed_as(&self, reason: Reason) -> Result<bool, Error> {
        Ok(self.is_committed()? && self.committed_folder()?.is_some_and(|old| old.reason == reason))
    }

    /// The marker is a directory, and the name of its only entry records where the old files will go.
    fn committed_folder(&self) -> Result<Option<Folder>, Error> {
        let name = self.names(&self.wal_dir().join(EXCHANGE_MARKER))?.pop();
        Ok(name.and_then(|name| Folder::at(&self.data.join(name), self.wal.as_deref())))
    }

    pub(crate) fn unused_folder(&self, reason: Reason, unix_ms: u64) -> Result<Folder, Error> {
        Folder::unused(&*self.disk, &self.data, self.wal.as_deref(), reason, unix_ms)
            .map_err(Error::at(&self.data))
    }

    /// Commits to swapping the member's files for the staged files, which must already be durable. The old files will
    /// be set aside with this reason and time.
    ///
    /// # Errors
    ///
    /// Fails on any I/O error. Also fails, without changing anything, if the WAL directory is a mount point.
    pub fn commit(&self, reason: Reason, unix_ms: u64) -> Result<(), Error> {
        let marker = self.wal_staging().join(EXCHANGE_MARKER);
        let old = self.unused_folder(reason, unix_ms)?.path;
        self.create(&marker.join(old.file_name().expect("a folder has a name")))?;
        self.rename(&marker, &self.wal_dir().join(EXCHANGE_MARKER))
    }

    /// Finishes a committed exchange, and returns the directories that hold the old files. The first is laid out as a
    /// data directory.
    ///
    /// # Errors
    /// The exchange stays committed after an error, and this function can be called again.
    pub fn finish(&self) -> Result<Vec<PathBuf>, Error> {
        let wal_dir = self.wal_dir();
        let snap_dir = self.data.join("member/snap");
        let marker = wal_dir.join(EXCHANGE_MARKER);
        let is_staged = self.exists(&self.data.join(STAGING))? && self.exists(&self.staged_wal_dir())?;
        let Some(old) = self.committed_folder()?.filter(|_| is_staged) else {
            return Err(Error::Damaged(format!(
                "the files of an interrupted recovery were deleted; move the old files back from the directories named \
                 before-* or removed-member*, remove {}, and run the command again",
                marker.display()
            )));
        };
        for path in self.ballast() {
            if self.exists(&path)? {
                self.disk.remove_file(&path).map_err(Error::at(&path))?;
            }
        }
        let old_member = old.path.join("member");
        if self.exists(&self.staged_snap_dir())? {
            self.check_unused(&self.data_file())?;
            self.move_content(&wal_dir, &old.wal)?;
            // If a member tries to start during the exchange, it recreates the snap directory, so we may have to move
            // that directory more than once.
            if self.exists(&snap_dir)? {
                self.create(&old_member)?;
                self.rename(
                    &snap_dir,
                    &old_member.join(self.unused_name(&old_member, "snap")?),
                )?;
            }
            self.rename(&self.staged_snap_dir(), &snap_dir)?;
        }
        self.move_content(&self.staged_wal_dir(), &wal_dir)?;
        // A member may have opened the old data file just before we moved it. Check that none has, because it would
        // combine that file with the new WAL.
        self.check_unused(&old_member.join("snap/db"))?;
        // A server creates an empty data file while it waits for a restore, which isn't worth the operator's attention.
        old.remove_if_blank(&self.disk).map_err(Error::at(&old.path))?;
        if self.exists(&old.path)? || self.exists(&old.wal)? {
            old.record_member(&self.disk).map_err(Error::at(&old.path))?;
        }
        // An earlier attempt may have been killed before it synced its last rename, so sync the directories again.
        for dir in [&self.data.join("member"), &wal_dir] {
            self.disk.sync_dir(dir).map_err(Error::at(dir))?;
        }
        self.rename(&marker, &self.wal_staging().join(EXCHANGE_MARKER))?;
        self.discard()?;
        let all = [old.path]
            .into_iter()
            .chain(self.wal.is_some().then_some(old.wal));
        Ok(all.filter(|dir| self.exists(dir).unwrap_or(true)).collect())
    }

    /// A path next to `--wal-dir`, if that flag is set. We can't keep files inside that directory, because etcd empties
    /// it when it creates a WAL.
    fn next_to_wal(&self, suffix: &str) -> Option<PathBuf> {
        let wal = self.wal.as_ref()?;
        Some(wal.with_file_name(format!("{}.{suffix}", wal.file_name()?.display())))
    }

    fn wal_staging(&self) -> PathBuf {
        self.next_to_wal(STAGING)
            .unwrap_or_else(|| self.data.join(STAGING))
    }

    pub(crate) fn check_unused(&self, data_file: &Path) -> Result<(), Error> {
        let lock = || self.disk.open(data_file, Open::Write)?.try_lock(Lock::Exclusive);
        match !self.exists(data_file)? || lock().map_err(Error::at(data_file))? {
            true => Ok(()),
            false => Err(Error::InUse(data_file.to_owned())),
        }
    }

    /// Moves all entries of a directory except for the marker.
    fn move_content(&self, from: &Path, to: &Path) -> Result<(), Error> {
        for name in self.names(from)?.iter().filter(|name| *name != EXCHANGE_MARKER) {
            self.create(to)?;
            self.rename(&from.join(name), &to.join(name))?;
        }
        Ok(())
    }

    fn unused_name(&self, dir: &Path, wanted: &str) -> Result<String, Error> {
        let used = self.names(dir)?;
        let numbered = (2..).map(|number| format!("{wanted}.{number}"));
        let free = [wanted.to_owned()]
            .into_iter()
            .chain(numbered)
            .find(|name| !used.contains(name));
        Ok(free.expect("a directory has a finite number of entries"))
    }

    pub(crate) fn names(&self, dir: &Path) -> Result<Vec<String>, Error> {
        let entries = self.disk.list(dir).map_err(Error::at(dir))?;
        Ok(entries.into_iter().map(|entry| entry.name).collect())
    }

    pub(crate) fn exists(&self, path: &Path) -> Result<bool, Error> {
        Ok(self.disk.metadata(path).map_err(Error::at(path))?.is_some())
    }

    pub(crate) fn has_doubt(&self, doubt: doubts::Doubt) -> Result<bool, Error> {
        let recorded = doubts::read(&*self.disk, &self.data).map_err(Error::at(&doubts::dir(&self.data)))?;
        Ok(recorded.contains(&doubt))
    }

    pub(crate) fn create(&self, dir: &Path) -> Result<(), Error> {
        disk::create_dir_synced(&*self.disk, dir).map_err(Error::at(dir))
    }

    pub(crate) fn rename(&self, from: &Path, to: &Path) -> Result<(), Error> {
        self.disk
            .rename(from, to)
            .and_then(|()| disk::sync_parent(&*self.disk, to))
            .and_then(|()| disk::sync_parent(&*self.disk, from))
            .map_err(Error::at(to))
    }
}
