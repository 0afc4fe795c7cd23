//! The file `member/last-start`, which holds what a process knows before it has written anything to the WAL: its first
//! request ID and its release line. The file is only a hint, so it may be missing or torn. etcd ignores it.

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

/// The release line as which the previous process served.
pub fn last_release_line(disk: &dyn Disk, data_dir: &Path) -> Option<ReleaseLine> {
    read(disk, data_dir).map(|(_, line)| line)
}

/// The number of the previous process's first request ID. Its requests may still be on their way through other members,
/// so this process must not start at the same number, even if the clock shows the same time again.
pub(super) fn first_id(disk: &dyn Disk, config: &Config) -> Option<u64> {
    read(disk, &config.data_dir).map(|(id, _)| id)
}

/// Records this start. A member must be able to start on a full disk, so it does without the record there.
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
