//! Deletes old WAL segments to reclaim disk space.
//!
//! An open [`crate::Wal`] holds a file lock on every segment that it still needs, so purging needs no other
//! coordination with the writer: it deletes the oldest segments first and stops at the first locked segment.

use std::path::{Path, PathBuf};

use disk::{Disk, Lock, Open};
use types::LogIndex;

use crate::Error;
use crate::error::{At, poisoned};
use crate::segment_name::SegmentName;

/// A listing of a WAL's segments at one moment.
///
/// Use the same listing for [`Segments::since`] and [`Segments::purge`]. With two listings, a segment created in
/// between would make the count too small, and the purge would remove a segment that is still needed.
pub struct Segments {
    dir: PathBuf,
    /// Oldest first.
    names: Vec<String>,
}

impl Segments {
    /// Lists a WAL directory.
    pub fn list(disk: &dyn Disk, dir: &Path) -> Result<Segments, Error> {
        let names = disk
            .list(dir)
            .at("list", dir)?
            .into_iter()
            .map(|entry| entry.name);
        Ok(Segments {
            dir: dir.to_path_buf(),
            // Like etcd, treat every file whose name ends in `wal` as a segment (client/pkg/fileutil/purge.go).
            names: names.filter(|name| name.ends_with("wal")).collect(),
        })
    }

    /// How many of the newest segments must be kept to preserve the entries from `index` onwards.
    pub fn since(&self, index: LogIndex) -> usize {
        let may_have_it = |name: &String| SegmentName::parse(name).is_some_and(|name| name.index <= index);
        self.names.len() - self.names.iter().rposition(may_have_it).unwrap_or(0)
    }

    /// Removes all but the newest `max` of the listed segments, and returns their paths. It stops at the first segment
    /// that an open WAL still holds. With `max` 0, nothing is removed.
    ///
    /// # Errors
    /// After [`Error::Poisoned`], the process must exit. The failed sync may have dropped other changes to the
    /// directory, such as the name of a new segment, and purging again could leave a gap between segments after a
    /// crash.
    pub fn purge(&self, disk: &dyn Disk, max: usize) -> Result<Vec<PathBuf>, Error> {
        let Segments { dir, names } = self;
        let mut removed = Vec::new();
        let surplus = names.len().saturating_sub(max);
        if max == 0 || surplus == 0 {
            return Ok(removed);
        }
        let dir_handle = disk.open_dir(dir).at("open", dir)?;
        for name in &names[..surplus] {
            let path = dir.join(name);
            let file = disk.open(&path, Open::Write).at("open", &path)?;
            if !file.try_lock(Lock::Segment).at("lock", &path)? {
                break;
            }
            disk.remove_file(&path).at("remove", &path)?;
            // Sync the directory after every removal. Otherwise a crash could bring back an older segment while a newer
            // segment stays deleted. That would leave a gap, and etcd would refuse to start because it reads all
            // segments.
            dir_handle.sync().map_err(|error| poisoned(dir, &error))?;
            removed.push(path);
        }
        Ok(removed)
    }
}

/// Lists the segments and calls [`Segments::purge`].
pub fn purge(disk: &dyn Disk, dir: &Path, max: usize) -> Result<Vec<PathBuf>, Error> {
    Segments::list(disk, dir)?.purge(disk, max)
}
