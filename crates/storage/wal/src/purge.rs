//! Removes old WAL segments.

use std::path::{Path, PathBuf};

use disk::{Disk, Lock, Open};
use types::LogIndex;

use crate::Error;
use crate::error::{At, poisoned};

/// Removes the oldest segments until at most `max` are left, and returns their paths. It stops at the first segment
/// that an open WAL still holds. With `max` 0, nothing is removed.
pub fn purge(disk: &dyn Disk, dir: &Path, max: usize) -> Result<Vec<PathBuf>, Error> {
    let mut names: Vec<String> = disk
        .list(dir)
        .at("list", dir)?
        .into_iter()
        .map(|e| e.name)
        .collect();
    // etcd counts every name that ends in `wal`, too (client/pkg/fileutil/purge.go).
    names.retain(|name| name.ends_with("wal"));
    let mut removed = Vec::new();
    if max == 0 {
        return Ok(removed);
    }
    let surplus = names.len().saturating_sub(max);
    if surplus == 0 {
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

/// The number of segments that must stay for the entries from `index` on.
pub fn segments_since(disk: &dyn Disk, dir: &Path, index: LogIndex) -> Result<usize, Error> {
    let names = crate::segment_name::segments(disk, dir)?;
    Ok(names.len() - names.iter().rposition(|name| name.index <= index).unwrap_or(0))
}
