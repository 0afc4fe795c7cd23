//! The file `member/last-start`, which records a process's first request ID and the etcd release line that it emulates.
//! The next process can read both from there, even if this one dies before writing anything to the WAL.
//!
//! The file is only a hint, so it may be missing or torn. etcd ignores it.

use std::path::{Path, PathBuf};

use api::version::ReleaseLine;
use disk::{Disk, Open};

use crate::config::Config;
use crate::error::Error;

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("member/last-start")
}

fn read(disk: &dyn Disk, data_dir: &Path) -> Option<(u64, ReleaseLine)> {
    let mut bytes = [0; 64];
    let len = disk
        .open(&path(data_dir), Open::Read)
        .ok()?
        .read_at(&mut bytes, 0)
        .ok()?;
    let (id, version) = std::str::from_utf8(&bytes[..len])
        .ok()?
        .trim_end()
        .split_once(' ')?;
    let id = u64::from_str_radix(id, 16).ok().filter(|id| id >> 48 == 0)?;
    Some((id, ReleaseLine::of(version.parse().ok()?)))
}

/// Returns the release line that the previous process emulated, if it was recorded.
pub fn last_release_line(disk: &dyn Disk, data_dir: &Path) -> Option<ReleaseLine> {
    read(disk, data_dir).map(|(_, line)| line)
}

/// Returns the counter value of the previous process's first request ID. That process's requests may still be in
/// transit, so we must not start from the same value, even if the clock shows the same time again.
pub(super) fn first_id(disk: &dyn Disk, config: &Config) -> Option<u64> {
    read(disk, &config.data_dir).map(|(id, _)| id)
}

/// Records this start. A full disk is not an error, because the member must still be able to start.
pub(super) fn record(disk: &dyn Disk, config: &Config, first_id: u64) -> Result<(), Error> {
    let path = path(&config.data_dir);
    let text = format!("{first_id:012x} {}\n", config.line.version());
    let written = disk.open(&path, Open::WriteOrCreate).and_then(|file| {
        file.write_at(text.as_bytes(), 0)?;
        Ok(file)
    });
    let Ok(file) = written else {
        return Ok(());
    };
    match file.sync_data() {
        Err(error) if error.kind() != std::io::ErrorKind::StorageFull => Err(Error::io(&path, error)),
        _ => Ok(()),
    }
}
