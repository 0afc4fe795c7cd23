//! Keeps servers away from a data directory until `snapshot restore` has finished with it.
//!
//! While a restore runs, `member` is a placeholder file, and the real directory is built next to it. Neither etcd nor
//! any version of Mainstay can start on that, whatever its flags are, and a script that looks for the directory
//! `member` repeats the restore. The last step swaps the two. The data directory itself is never renamed, because it
//! may be a mount point.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use disk::{Disk, File, Lock, Open, RealDisk};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use types::Term;

use crate::exchange::RESTORE_STAGING;

/// The content of the placeholder. Just before a separate WAL directory appears, its path is appended.
const NOTICE: &[u8] = b"'snapshot restore' has not finished with this directory. Run it again.\n";
const CONTENT_BYTES_MAX: usize = 8192;

/// A data directory into which this process is restoring.
pub(crate) struct Unfinished {
    /// The open placeholder. Its lock keeps other restores out.
    file: Arc<dyn File>,
    member: PathBuf,
    /// The directory that will become `member`.
    pub(super) staged: PathBuf,
}

/// If a restore into `data_dir` is running or was killed, returns the path after its notice. That path is empty unless the
/// restore has got as far as publishing a separate WAL directory.
fn noted_wal_dir(data_dir: &Path) -> Option<Vec<u8>> {
    let mut bytes = vec![0; CONTENT_BYTES_MAX];
    let placeholder = RealDisk.open(&data_dir.join("member"), Open::Read);
    match placeholder.and_then(|file| file.read_at(&mut bytes, 0)) {
        // The notice hasn't been written yet.
        Ok(0) => Some(Vec::new()),
        Ok(len) => bytes[..len].strip_prefix(NOTICE).map(<[u8]>::to_vec),
        // `finish` has removed the placeholder, but hasn't renamed the directory yet.
        Err(error) if error.kind() == io::ErrorKind::NotFound && data_dir.join(RESTORE_STAGING).is_dir() => {
            Some(Vec::new())
        }
        Err(_) => None,
    }
}

impl Unfinished {
    /// Whether a restore into `data_dir` is running or was killed.
    pub(crate) fn is_in(data_dir: &Path) -> bool {
        noted_wal_dir(data_dir).is_some()
    }

    /// Whether that restore has created `wal_dir`, and no member has used it since.
    pub(super) fn owns(data_dir: &Path, wal_dir: &Path) -> bool {
        let is_noted =
            |path: PathBuf| noted_wal_dir(data_dir).is_some_and(|noted| noted == path.as_os_str().as_bytes());
        std::path::absolute(wal_dir).is_ok_and(is_noted)
            && wal::check(&RealDisk, wal_dir).is_ok_and(|wal| wal.hard_state.term == Term(1))
    }

    /// Removes what a killed restore has left in `data_dir`. Its data file goes to `keep`, because the snapshot may have
    /// come through a pipe.
    pub(crate) fn discard(data_dir: &Path, keep: &aside::Folder) -> io::Result<()> {
        let this = Unfinished::claim(data_dir)?;
        let data_file = this.staged.join("snap/db");
        if RealDisk.metadata(&data_file)?.is_some_and(|file| file.len > 0) {
            keep.take_data_file(&RealDisk::shared(), &data_file)?;
        }
        RealDisk.remove_dir_all(&this.staged)?;
        RealDisk.remove_file(&this.member)
    }

    /// Claims a directory that is empty or holds a killed restore.
    pub(super) fn claim(data_dir: &Path) -> io::Result<Unfinished> {
        let member = data_dir.join("member");
        let staged = data_dir.join(RESTORE_STAGING);
        disk::create_dir_synced(&RealDisk, data_dir)?;
        let file = RealDisk.open(&member, Open::WriteOrCreate)?;
        if !file.try_lock(Lock::Exclusive)? || !file.is_at(&member)? {
            return Err(io::Error::other("another 'snapshot restore' is writing to it"));
        }
        Ok(Unfinished { file, member, staged })
    }

    /// Makes the claim durable, and removes the files that a killed restore has staged.
    pub(super) fn prepare(&self) -> io::Result<()> {
        self.file.write_at(NOTICE, 0)?;
        self.file.sync_all()?;
        disk::sync_parent(&RealDisk, &self.member)?;
        RealDisk.remove_dir_all(&self.staged)
    }

    /// Renames `staged` to a separate `wal_dir`, so that a later attempt can tell that it is ours.
    pub(super) fn publish_wal(&self, staged: &Path, wal_dir: &Path) -> io::Result<()> {
        let end = NOTICE.len() as u64;
        self.file.set_len(end)?;
        self.file
            .write_at(std::path::absolute(wal_dir)?.as_os_str().as_bytes(), end)?;
        self.file.sync_all()?;
        if let Err(error) = RealDisk.rename(staged, wal_dir) {
            // Whatever is at that path isn't ours.
            let _ = self.file.set_len(end);
            return Err(error);
        }
        disk::sync_parent(&RealDisk, wal_dir)
    }

    /// Puts the staged directory in place. Its files must be durable.
    pub(super) fn finish(&self) -> io::Result<()> {
        if renameat_with(CWD, &self.staged, CWD, &self.member, RenameFlags::EXCHANGE).is_ok() {
            RealDisk.remove_file(&self.staged)?;
        } else {
            // Some file systems, such as NFS, can't swap. Between these two steps, only Mainstay refuses to start.
            RealDisk.remove_file(&self.member)?;
            RealDisk.rename(&self.staged, &self.member)?;
        }
        disk::sync_parent(&RealDisk, &self.member)
    }
}
