//! A file system abstraction that makes crash safety testable. Storage code opens, reads, writes, syncs, locks and
//! renames files through the [`Disk`] and [`File`] traits instead of calling the operating system directly.
//!
//! [`RealDisk`] is the operating system's file system. [`mem::MemDisk`] is an in-memory one for tests and the
//! simulator, which can crash, tear writes, run out of space and ignore syncs on demand.
//!
//! Durability is always explicit. A file's content survives a crash only after the file has been synced, and its name
//! only after its directory has been synced:
//!
//! ```
//! use std::path::Path;
//!
//! use disk::mem::{CrashMode, MemDisk};
//! use disk::{Disk, Open};
//!
//! let disk = MemDisk::new();
//! disk.create_dir_all(Path::new("/data"))?;
//! let file = disk.open(Path::new("/data/f"), Open::CreateNew)?;
//! file.write_at(b"old", 0)?;
//! file.sync_data()?;
//! disk.sync_dir(Path::new("/data"))?; // makes the name `f` durable
//! disk.sync_dir(Path::new("/"))?; // makes the name `data` durable
//! file.write_at(b"new", 0)?;
//!
//! // The power fails before the next sync.
//! let after = disk.crash(0, CrashMode::LoseUnsynced);
//! let mut bytes = [0; 3];
//! after.open(Path::new("/data/f"), Open::Read)?.read_at(&mut bytes, 0)?;
//! assert_eq!(&bytes, b"old");
//! # Ok::<(), std::io::Error>(())
//! ```

#![cfg_attr(test, allow(clippy::unwrap_used))]

#[cfg(feature = "mem")]
pub mod mem;
mod owner;
mod real;
mod user;

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use owner::Owner;
pub use real::{RealDisk, call_before_reads};
pub use user::user_of;

/// The usual size of a file system's blocks, and of the pages that cache them.
pub const BLOCK_BYTES: u64 = 4096;

/// How to open a file. New files get mode 0600.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Open {
    /// Read only. The file must exist.
    Read,
    /// Read and write. The file must exist.
    Write,
    /// Read and write. Creates the file if it is missing, and keeps the content of an existing one.
    WriteOrCreate,
    /// Read and write. Creates the file; an existing one is an error.
    CreateNew,
    /// Read and write. Creates the file if it is missing, and truncates an existing one.
    Truncate,
}

/// The locks that etcd takes on its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lock {
    /// A write lock on the whole file, taken with `fcntl(F_OFD_SETLK)`. A member locks its WAL segments this way.
    Segment,
    /// `flock(LOCK_EX)`. A process that writes a bbolt file holds it.
    Exclusive,
    /// `flock(LOCK_SH)`. A process that only reads a bbolt file holds it.
    Shared,
}

/// A directory entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The name without the directory.
    pub name: String,
    /// Whether it is a directory.
    pub is_dir: bool,
}

/// The metadata of a file or directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metadata {
    /// Length of the file in bytes.
    pub len: u64,
    /// Whether it is a directory.
    pub is_dir: bool,
    /// Permission bits.
    pub mode: u32,
}

/// A file system. All names are full paths.
pub trait Disk: Send + Sync {
    /// Opens a file, and creates it if `open` says so.
    fn open(&self, path: &Path, open: Open) -> io::Result<Arc<dyn File>>;
    /// The metadata of `path`, or `None` if it does not exist.
    fn metadata(&self, path: &Path) -> io::Result<Option<Metadata>>;
    /// Creates a directory with mode 0700, and its missing parents.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    /// The entries of a directory, sorted by name.
    fn list(&self, dir: &Path) -> io::Result<Vec<Entry>>;
    /// Renames a file or directory. An existing file at `to` is replaced.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory with its content. A missing directory is not an error.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Opens a directory so that it can be synced later. Open it before creating or renaming a file, so that running
    /// out of file descriptors can't prevent the sync afterwards.
    fn open_dir(&self, dir: &Path) -> io::Result<Arc<dyn Dir>>;
    /// Makes the directory's entries durable. An error may also come from opening the directory, in which case no sync
    /// was attempted.
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.open_dir(dir)?.sync()
    }
    /// The room that is left on the file system of a file or a directory, if that is known.
    fn free_bytes(&self, _path: &Path) -> Option<u64> {
        None
    }
}

/// An open directory. The handle stays valid when the directory is renamed.
pub trait Dir: Send + Sync {
    /// Makes the names in the directory durable. A failure is final: never retry a failed sync.
    fn sync(&self) -> io::Result<()>;
}

/// A hint for the page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Advice {
    /// Reads through this handle load only what they ask for.
    NoReadAhead,
    /// The file's clean pages are dropped.
    Evict,
}

/// An open file. Reads and writes take an offset, so threads can share one handle.
#[allow(clippy::len_without_is_empty)] // No caller needs it.
pub trait File: Send + Sync {
    /// Length of the file in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Whether `path` still refers to this open file. That stops being true when the file or one of its parent
    /// directories is deleted, renamed, replaced, unmounted or mounted over. Writes and syncs through the handle still
    /// succeed in those cases, so they don't reveal the problem.
    fn is_at(&self, path: &Path) -> io::Result<bool>;
    /// Reads until `buf` is full or the file ends. Returns the number of bytes read. May wait for the device.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Like `read_at`, but never waits for the device. Returns `None` if any of the data isn't in the page cache.
    fn try_read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<Option<usize>>;
    /// Like `read_at`, but bypasses the page cache where the file system allows that, in order to see what a restart
    /// of the machine would find. This is slow.
    fn read_from_device(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.read_at(buf, offset)
    }
    /// Returns the next offset at or after `offset` that may hold data, like `SEEK_DATA`. All skipped bytes are zero,
    /// and `None` means that only zeros remain. On file systems with sparse files, this lets callers avoid reading
    /// preallocated space.
    fn next_data(&self, offset: u64) -> io::Result<Option<u64>>;
    /// Tells the kernel how to cache this file, where that is possible. It has no effect on the content.
    fn advise(&self, _advice: Advice) {}
    /// Writes all of `buf`.
    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()>;
    /// Truncates or extends the file. New bytes read as zero.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Reserves space for at least `len` bytes, and extends a shorter file. New bytes read as zero.
    fn allocate(&self, len: u64) -> io::Result<()>;
    /// Writes zeros into reserved space, so that syncing later writes there needs no metadata update. The range must
    /// begin at a multiple of [`BLOCK_BYTES`], and must hold no data. This only affects speed, so it never extends the
    /// file, reports no errors, and does nothing on file systems where it wouldn't help.
    fn fill_with_zeros(&self, _range: Range<u64>) {}
    /// Makes the content and the length durable. A failure is final: never retry a failed sync.
    fn sync_data(&self) -> io::Result<()>;
    /// Like `sync_data`, and also syncs all other metadata.
    fn sync_all(&self) -> io::Result<()>;
    /// Takes a lock until the handle is dropped. Returns `false` if another handle holds it.
    fn try_lock(&self, lock: Lock) -> io::Result<bool>;
}

/// Whether an operation failed because the process or the system ran out of file descriptors. For a directory sync,
/// this means that the directory couldn't be opened, so the sync itself was never attempted.
pub fn lacks_descriptor(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
}

/// Whether a read has failed because the device or the file system can't recover the data.
pub fn is_bad_sector(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EIO | libc::EBADMSG))
}

/// Makes the name of `path` durable: syncs its parent directory.
pub fn sync_parent(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    disk.sync_dir(&parent(path))
}

/// Creates a directory and its missing parents, and makes their names durable.
pub fn create_dir_synced(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let mut missing = Vec::new();
    for above in dir.ancestors().filter(|above| !above.as_os_str().is_empty()) {
        if disk.metadata(above)?.is_some() {
            break;
        }
        missing.push(above);
    }
    disk.create_dir_all(dir)?;
    for made in missing.into_iter().rev() {
        sync_parent(disk, made)?;
    }
    Ok(())
}

/// The parent directory of `path`; `.` for a bare file name.
pub fn parent(path: &Path) -> PathBuf {
    match path.parent() {
        Some(dir) if dir != Path::new("") => dir.to_path_buf(),
        Some(_) => PathBuf::from("."),
        None => path.to_path_buf(),
    }
}

const COPY_CHUNK_BYTES: usize = 64 * 1024;

/// Copies a directory and its content from one disk to another, without syncing. Tests use this to load golden
/// directories into memory and to write crash images to the real file system. Zeros are not written, so preallocated
/// space stays sparse.
pub fn copy_tree(from: &dyn Disk, from_dir: &Path, to: &dyn Disk, to_dir: &Path) -> io::Result<()> {
    to.create_dir_all(to_dir)?;
    for entry in from.list(from_dir)? {
        let source = from_dir.join(&entry.name);
        let target = to_dir.join(&entry.name);
        if entry.is_dir {
            copy_tree(from, &source, to, &target)?;
        } else {
            copy_file(from, &source, to, &target)?;
        }
    }
    Ok(())
}

/// Copies a file without syncing it, overwriting `target` if it exists. Zeros are not written, so the copy is sparse.
pub fn copy_file(from: &dyn Disk, source: &Path, to: &dyn Disk, target: &Path) -> io::Result<()> {
    let source = from.open(source, Open::Read)?;
    let target = to.open(target, Open::Truncate)?;
    let len = source.len()?;
    target.set_len(len)?;
    let mut chunk = vec![0; COPY_CHUNK_BYTES];
    let mut offset = 0;
    while offset < len {
        let n = source.read_at(&mut chunk, offset)?;
        if n == 0 {
            break;
        }
        if chunk[..n].iter().any(|&byte| byte != 0) {
            target.write_at(&chunk[..n], offset)?;
        }
        offset += n as u64;
    }
    Ok(())
}
