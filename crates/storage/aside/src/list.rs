//! Finds the copies in a data directory.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use disk::Disk;

use crate::folder::{Extent, Folder, RECORD};
use crate::reason::Reason;

/// A copy that has been set aside.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kept {
    /// Its folder, or its only file.
    pub path: PathBuf,
    /// The directory of its WAL, if that is outside `path`.
    pub wal: Option<PathBuf>,
    /// Why it was set aside.
    pub reason: Reason,
    /// See [`Folder::time`].
    pub time: Option<String>,
    /// How far it goes.
    pub extent: Extent,
}

/// Lists the copies of the member with this `--data-dir` and `--wal-dir`, which may be running.
///
/// # Errors
///
/// If one of the member's directories exists but can't be listed. That doesn't mean that there are no copies.
pub fn list(disk: &Arc<dyn Disk>, data_dir: &Path, wal_dir: Option<&Path>) -> io::Result<Vec<Kept>> {
    let snap_dir = data_dir.join("member/snap");
    let default_wal_dir = data_dir.join("member/wal");
    let mut copies = Vec::new();
    for dir in [data_dir, &snap_dir, wal_dir.unwrap_or(&default_wal_dir)] {
        let entries = match disk.list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            copies.extend(Kept::at(disk, &dir.join(&entry.name), wal_dir));
        }
    }
    Ok(copies)
}

impl Kept {
    /// Describes what is at `path`, or returns `None` if that isn't a copy. `wal_dir` is its member's `--wal-dir`.
    pub fn at(disk: &Arc<dyn Disk>, path: &Path, wal_dir: Option<&Path>) -> Option<Kept> {
        match Folder::at(path, wal_dir) {
            Some(folder) => Kept::in_folder(disk, folder, wal_dir),
            None => Kept::in_file(disk, path),
        }
    }

    fn in_file(disk: &Arc<dyn Disk>, path: &Path) -> Option<Kept> {
        let (reason, extent) = match path.file_name()?.to_str()? {
            name if name.ends_with(".broken") => (Reason::Damaged, Extent::default()),
            // Version 1.1.0 kept a journal's cache under this name.
            name if name.starts_with("db.lost-") => (Reason::LostWrites, Extent::of_file(disk, path)),
            _ => return None,
        };
        Some(Kept {
            path: path.to_owned(),
            wal: None,
            reason,
            time: None,
            extent,
        })
    }

    fn in_folder(disk: &Arc<dyn Disk>, folder: Folder, wal_dir: Option<&Path>) -> Option<Kept> {
        let has_own_wal = wal_dir.is_some() && !matches!(disk.metadata(&folder.wal), Ok(None));
        // A crash can leave a folder into which nothing has been moved.
        let is_empty = disk
            .list(&folder.path)
            .is_ok_and(|entries| entries.iter().all(|entry| entry.name == RECORD));
        (has_own_wal || !is_empty).then(|| Kept {
            extent: folder.extent(disk),
            path: folder.path,
            wal: has_own_wal.then_some(folder.wal),
            reason: folder.reason,
            time: folder.time,
        })
    }
}
