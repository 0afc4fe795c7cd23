//! Keeps a file of unknown final size from filling a disk that a WAL may need.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use disk::Disk;

/// The part of a disk's free space that a growing file has to leave alone.
pub struct Reserve {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    bytes: u64,
}

impl Reserve {
    /// The largest reserve, in bytes.
    pub const BYTES_MAX: u64 = 2 * crate::SEGMENT_BYTES;

    /// Reserves [`Reserve::BYTES_MAX`] on the disk of the file at `path`, or an eighth of the free space if that is less.
    pub fn new(disk: &Arc<dyn Disk>, path: &Path) -> Reserve {
        Reserve {
            disk: disk.clone(),
            path: path.to_owned(),
            bytes: Reserve::BYTES_MAX.min(disk.free_bytes(path).unwrap_or(0) / 8),
        }
    }

    /// Checks that the file may grow by this many `bytes`.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] if that would use some of the reserve.
    pub fn check(&self, bytes: usize) -> io::Result<()> {
        let needed = self.bytes + bytes as u64;
        match self.disk.free_bytes(&self.path) {
            Some(free) if free < needed => Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "too little would stay free on this disk",
            )),
            _ => Ok(()),
        }
    }
}
