//! Prepares the file for the next segment, which we call the spare. Creating and preallocating a file can be slow, so
//! doing it in advance keeps a save from stalling when the current segment fills up.

use std::path::PathBuf;
use std::sync::Arc;

use disk::{Disk, File, Lock, Open};

use crate::Error;
use crate::error::At;

/// A preallocated and locked file that becomes the next segment. Its name alternates between `0.tmp` and `1.tmp`
/// (etcd: server/storage/wal/file_pipeline.go). A spare that a crash has left behind is overwritten.
pub struct Spare {
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn File>,
}

/// A job that creates a [`Spare`]. It can be slow, so run it on a different thread from the one that writes the WAL.
pub struct SpareJob {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    segment_bytes: u64,
}

impl SpareJob {
    pub(crate) fn new(disk: &Arc<dyn Disk>, path: PathBuf, segment_bytes: u64) -> SpareJob {
        SpareJob {
            disk: disk.clone(),
            path,
            segment_bytes,
        }
    }

    /// Creates and preallocates the file. If the disk is full, the file is removed again.
    pub fn run(self) -> Result<Spare, Error> {
        let path = self.path;
        let file = self.disk.open(&path, Open::Truncate).at("create", &path)?;
        if !file.try_lock(Lock::Segment).at("lock", &path)? {
            return Err(Error::Locked { path });
        }
        if let Err(error) = file.allocate(self.segment_bytes) {
            // Remove the file to release any space that we did manage to reserve, because the current segment now has
            // to keep growing. If the removal fails too, the next attempt to create a spare overwrites the file.
            let _ = self.disk.remove_file(&path);
            return Err(error).at("reserve space for", &path);
        }
        Ok(Spare { path, file })
    }
}
