//! Removes old WAL segments.

use std::path::{Path, PathBuf};

use disk::{Disk, Lock, Open};
use types::LogIndex;

use crate::Error;
use crate::error::{At, poisoned};
use crate::segment_name::SegmentName;

/// The segments of a WAL at one moment.
///
/// Count the segments to keep and purge the rest with the same listing. If a new segment began between two listings,
/// the count would be one too small, and the purge would remove a segment that is still needed.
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
            // etcd counts every name that ends in `wal`, too (client/pkg/fileutil/purge.go).
            names: names.filter(|name| name.ends_with("wal")).collect(),
        })
    }

    /// The number of segments that must stay for the entries from `index` on.
    pub fn since(&self, index: LogIndex) -> usize {
        let may_have_it = |name: &String| SegmentName::parse(name).is_some_and(|name| name.index <= index);
        self.names.len() - self.names.iter().rposition(may_have_it).unwrap_or(0)
    }

    /// Removes all but the newest `max` of the listed segments, and returns their paths. It stops at the first segment
    /// that an open WAL still holds. With `max` 0, nothing is removed.
    ///
    /// # Errors
    /// After [`Error::Poisoned`], the process must end. The failed sync may have dropped other changes to the directory,
    /// such as the name of a new segment, and a further purge could leave a gap between the segments after a crash.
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
            // One sync for each file: a crash must not bring back an older segment without the one after it. etcd reads
            // all segments, and would refuse the gap.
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
