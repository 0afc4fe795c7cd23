//! Small JSON files in which a member keeps what etcd's formats have no place for. etcd ignores them.

use std::io;
use std::path::{Path, PathBuf};

use disk::{Disk, Open};
use serde::Serialize;
use serde::de::DeserializeOwned;
use types::{Lookup, MemberId};

use crate::error::Error;

const FILE_BYTES_MAX: usize = 256 << 10;

/// The file that holds a member's fence. Its name has the member ID, so that a recovery can write the new member's file
/// in advance, and a member that rejoins doesn't inherit the old one.
pub fn of_fence(data_dir: &Path, id: MemberId) -> PathBuf {
    data_dir.join(format!("member/fence-{id:x}.json"))
}

/// Reads a file of up to 256 KiB.
pub fn read<T: DeserializeOwned>(disk: &dyn Disk, path: &Path) -> Lookup<T> {
    let read = || {
        let mut text = vec![0; FILE_BYTES_MAX];
        let length = disk.open(path, Open::Read)?.read_at(&mut text, 0)?;
        Ok::<T, io::Error>(serde_json::from_slice(&text[..length])?)
    };
    match read() {
        Ok(content) => Lookup::Found(content),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Lookup::Absent,
        Err(error) => Lookup::Unknown(format!("cannot read {}: {error}", path.display())),
    }
}

/// Replaces a file atomically and durably.
pub fn write(disk: &dyn Disk, path: &Path, content: &impl Serialize) -> Result<(), Error> {
    let temporary = path.with_extension("tmp");
    let write = || {
        let file = disk.open(&temporary, Open::Truncate)?;
        file.write_at(&serde_json::to_vec(content)?, 0)?;
        file.sync_all()?;
        disk.rename(&temporary, path)?;
        disk::sync_parent(disk, path)
    };
    write().map_err(Error::at(path))
}
