//! Writes a large file without disturbing a member that uses the same disk. The file is synced in small steps, and
//! writes fail before they can fill the disk.

use std::fs::File;
use std::io::{self, Write};

/// Sync after this many bytes, because a WAL sync may have to wait for other files' unsynced data.
const UNSYNCED_BYTES_MAX: usize = 2 << 20;
/// The disk space left free for the WAL and the data file. The reserve is capped at a tenth of the disk.
pub(crate) const RESERVE_BYTES: u64 = 512 << 20;

pub(crate) struct PacedFile<'a> {
    file: &'a File,
    unsynced_bytes: usize,
    reserve_bytes: u64,
}

impl PacedFile<'_> {
    pub(crate) fn new(file: &File) -> PacedFile<'_> {
        PacedFile::with_reserve(file, RESERVE_BYTES)
    }

    pub(crate) fn with_reserve(file: &File, reserve_bytes: u64) -> PacedFile<'_> {
        PacedFile {
            file,
            unsynced_bytes: 0,
            reserve_bytes,
        }
    }

    fn check_space(&self) -> io::Result<()> {
        // Some network file systems do not report their size.
        let Ok(disk) = rustix::fs::fstatvfs(self.file) else {
            return Ok(());
        };
        let reserve = self
            .reserve_bytes
            .min(disk.f_blocks.saturating_mul(disk.f_frsize) / 10);
        if disk.f_bavail.saturating_mul(disk.f_frsize) >= reserve {
            return Ok(());
        }
        let text = format!(
            "less than {} would stay free on this disk",
            gocompat::format_size(reserve)
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, text))
    }
}

impl Write for PacedFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unsynced_bytes >= UNSYNCED_BYTES_MAX {
            self.file.sync_data()?;
            self.unsynced_bytes = 0;
        }
        if self.unsynced_bytes == 0 {
            self.check_space()?;
        }
        let written = self.file.write(bytes)?;
        self.unsynced_bytes += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
