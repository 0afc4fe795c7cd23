//! The `Disk` implementation for the real file system. It never buffers writes, and never retries a failed sync because
//! the kernel may already have discarded the data.

use std::cell::Cell;
use std::fs;
use std::io::{self, IoSliceMut};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{FallocateFlags, FlockOperation};
use rustix::io::Errno;

use crate::{Dir, Disk, Entry, File, Lock, Metadata, Open};

const FILE_MODE: u32 = 0o600;
const DIR_MODE: u32 = 0o700;

thread_local! {
    static BEFORE_READ: Cell<fn()> = const { Cell::new(|| {}) };
}

/// Registers `hook` to run on this thread before every read that may block, which gives long jobs a place to pause.
pub fn call_before_reads(hook: fn()) {
    BEFORE_READ.set(hook);
}

/// The file system of the operating system.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl RealDisk {
    /// Returns the real disk as the `Arc<dyn Disk>` that other crates expect.
    pub fn shared() -> Arc<dyn Disk> {
        Arc::new(RealDisk)
    }
}

impl Disk for RealDisk {
    fn free_bytes(&self, dir: &Path) -> Option<u64> {
        let space = rustix::fs::statvfs(dir).ok().filter(|space| space.f_blocks > 0)?;
        Some(space.f_bavail.saturating_mul(space.f_frsize))
    }

    fn open(&self, path: &Path, open: Open) -> io::Result<Arc<dyn File>> {
        let mut options = fs::OpenOptions::new();
        options.read(true).mode(FILE_MODE);
        match open {
            Open::Read => &mut options,
            Open::Write => options.write(true),
            Open::WriteOrCreate => options.write(true).create(true),
            Open::CreateNew => options.write(true).create_new(true),
            Open::Truncate => options.write(true).create(true).truncate(true),
        };
        let file = options.open(path)?;
        if open != Open::Read {
            skip_access_times(&file);
        }
        Ok(Arc::new(RealFile(file)))
    }

    fn metadata(&self, path: &Path) -> io::Result<Option<Metadata>> {
        match fs::metadata(path) {
            Ok(found) => Ok(Some(Metadata {
                len: found.len(),
                is_dir: found.is_dir(),
                mode: found.permissions().mode() & 0o7777,
            })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(DIR_MODE).create(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for found in fs::read_dir(dir)? {
            let found = found?;
            // Skip file names that aren't UTF-8, since neither etcd nor Mainstay creates such files.
            let Ok(name) = found.file_name().into_string() else {
                continue;
            };
            // Follow symbolic links, because `--wal-dir` may be a link. A dangling link is listed as a file, so the
            // caller gets a useful error when it tries to open it.
            let is_dir = fs::metadata(found.path()).is_ok_and(|meta| meta.is_dir());
            entries.push(Entry { name, is_dir });
        }
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        match fs::remove_dir_all(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }

    fn open_dir(&self, dir: &Path) -> io::Result<Arc<dyn Dir>> {
        Ok(Arc::new(RealDir(fs::File::open(dir)?)))
    }
}

struct RealDir(fs::File);

impl Dir for RealDir {
    fn sync(&self) -> io::Result<()> {
        self.0.sync_all()
    }
}

struct RealFile(fs::File);

impl File for RealFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        use io::ErrorKind::{NotADirectory, NotFound};
        let by_metadata = || {
            let own = self.0.metadata()?;
            let found = fs::metadata(path)?;
            Ok((found.dev(), found.ino()) == (own.dev(), own.ino()))
        };
        let is_same: io::Result<bool> = match is_same_inode(&self.0, path) {
            Err(Errno::NOSYS) => by_metadata(),
            result => result.map_err(io::Error::from),
        };
        match is_same {
            Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(false),
            result => result,
        }
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        BEFORE_READ.get()();
        let mut done = 0;
        while done < buf.len() {
            match self.0.read_at(&mut buf[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(n) => done += n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    fn try_read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<Option<usize>> {
        let mut done = 0;
        while done < buf.len() {
            match read_nowait(&self.0, &mut buf[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(n) => done += n,
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => return Ok(None),
                // This file system can't tell us whether a read would block, so fall back to a normal read.
                Err(Errno::OPNOTSUPP | Errno::NOSYS) => return self.read_at(buf, offset).map(Some),
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(Some(done))
    }

    fn read_from_device(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        match read_direct(&self.0, buf, offset) {
            Err(error) if !crate::is_bad_sector(&error) => self.read_at(buf, offset),
            read => read,
        }
    }

    #[cfg(target_os = "linux")]
    fn advise(&self, advice: crate::Advice) {
        let advice = match advice {
            crate::Advice::NoReadAhead => rustix::fs::Advice::Random,
            crate::Advice::Evict => rustix::fs::Advice::DontNeed,
        };
        let _ = rustix::fs::fadvise(&self.0, 0, None, advice);
    }

    fn next_data(&self, offset: u64) -> io::Result<Option<u64>> {
        // Moving the file cursor is harmless, because all other operations use explicit offsets.
        match seek_data(&self.0, offset) {
            Ok(found) => Ok(Some(found)),
            Err(Errno::NXIO) => Ok(None),
            Err(Errno::INVAL | Errno::OPNOTSUPP) if offset < self.len()? => Ok(Some(offset)),
            Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(buf, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        if len == 0 {
            return Ok(());
        }
        match rustix::fs::fallocate(&self.0, FallocateFlags::empty(), 0, len) {
            Ok(()) => Ok(()),
            // etcd falls back to ftruncate for these errors as well: client/pkg/fileutil/preallocate.go.
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INTR) if self.len()? < len => self.0.set_len(len),
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INTR) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    #[cfg(target_os = "linux")]
    fn fill_with_zeros(&self, range: std::ops::Range<u64>) {
        use crate::BLOCK_BYTES;
        if !overwrites_in_place(&self.0) {
            return;
        }
        let end = range.end.min(self.len().unwrap_or(0));
        // Write one block at a time. Linux would cache a longer write as one large unit (a folio), and every small append
        // would then mark that whole unit as dirty. We can't bypass the cache either, or appends would have to read
        // their block from the disk first.
        let mut blocks = range.start.div_ceil(BLOCK_BYTES)..end / BLOCK_BYTES;
        if blocks.all(|block| {
            self.write_at(&[0; BLOCK_BYTES as usize], block * BLOCK_BYTES)
                .is_ok()
        }) {
            start_writeback(&self.0, range.start);
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.0.sync_all()
    }

    fn try_lock(&self, lock: Lock) -> io::Result<bool> {
        match lock {
            Lock::Segment => match lock_description(&self.0) {
                // Some kernels and file systems lack these locks. etcd uses flock there:
                // client/pkg/fileutil/lock_linux.go.
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
                    try_flock(&self.0, FlockOperation::NonBlockingLockExclusive)
                }
                other => other,
            },
            Lock::Exclusive => try_flock(&self.0, FlockOperation::NonBlockingLockExclusive),
            Lock::Shared => try_flock(&self.0, FlockOperation::NonBlockingLockShared),
        }
    }
}

/// Whether the file is on ext4 or XFS. A copy-on-write file system, such as Btrfs or ZFS, takes a new block for each
/// write, so nothing is gained by writing a block in advance.
#[cfg(target_os = "linux")]
fn overwrites_in_place(file: &fs::File) -> bool {
    // From linux/magic.h.
    const EXT4: rustix::fs::FsWord = 0xef53;
    const XFS: rustix::fs::FsWord = 0x5846_5342;
    rustix::fs::fstatfs(file).is_ok_and(|found| matches!(found.f_type, EXT4 | XFS))
}

/// Starts writing the pages after `offset` to the disk, so that the next sync has less to wait for. We don't wait for
/// the result, so any error is left for that sync to report.
#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
fn start_writeback(file: &fs::File, offset: u64) {
    use std::os::fd::AsRawFd;
    // SAFETY: the call takes no pointers, and the descriptor is open as long as `file` lives.
    unsafe {
        libc::sync_file_range(
            file.as_raw_fd(),
            offset.cast_signed(),
            0,
            libc::SYNC_FILE_RANGE_WRITE,
        )
    };
}

/// Compares inodes without requesting their timestamps. Since Linux 6.13, reading a timestamp forces the next write to
/// update it, which would add a file system journal entry to every WAL sync.
#[cfg(target_os = "linux")]
fn is_same_inode(file: &fs::File, path: &Path) -> Result<bool, Errno> {
    use rustix::fs::{AtFlags, CWD, Statx, StatxFlags, statx};
    let id = |found: Statx| (found.stx_dev_major, found.stx_dev_minor, found.stx_ino);
    let own = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::INO)?;
    Ok(id(own) == id(statx(CWD, path, AtFlags::empty(), StatxFlags::INO)?))
}

#[cfg(not(target_os = "linux"))]
fn is_same_inode(_file: &fs::File, _path: &Path) -> Result<bool, Errno> {
    Err(Errno::NOSYS)
}

/// Turns off access time updates, since even with `relatime` the first read after each write would dirty the inode.
/// This is only an optimisation and only the file's owner may do it, so failure is ignored.
#[cfg(target_os = "linux")]
fn skip_access_times(file: &fs::File) {
    let _ = rustix::fs::fcntl_setfl(file, rustix::fs::OFlags::NOATIME);
}

#[cfg(not(target_os = "linux"))]
fn skip_access_times(_file: &fs::File) {}

/// Reads with direct I/O, which unlike `posix_fadvise` also works for a small part of a large folio, and leaves the page
/// cache as it is. It needs a descriptor of its own, because the flag would apply to all users of `file`.
#[cfg(target_os = "linux")]
fn read_direct(file: &fs::File, buf: &mut [u8], offset: u64) -> io::Result<usize> {
    use std::os::fd::AsRawFd;
    const ALIGNMENT: usize = 4096;
    let mut options = fs::OpenOptions::new();
    let direct = (options.read(true).custom_flags(libc::O_DIRECT))
        .open(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    let skipped = (offset % ALIGNMENT as u64) as usize;
    let length = (skipped + buf.len()).next_multiple_of(ALIGNMENT);
    let mut room = vec![0; length + ALIGNMENT];
    let start = room.as_ptr().addr().wrapping_neg() % ALIGNMENT;
    let aligned = &mut room[start..start + length];
    if direct.read_at(aligned, offset - skipped as u64)? < skipped + buf.len() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    buf.copy_from_slice(&aligned[skipped..skipped + buf.len()]);
    Ok(buf.len())
}

#[cfg(not(target_os = "linux"))]
fn read_direct(_file: &fs::File, _buf: &mut [u8], _offset: u64) -> io::Result<usize> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(target_os = "linux")]
fn seek_data(file: &fs::File, offset: u64) -> Result<u64, Errno> {
    rustix::fs::seek(file, rustix::fs::SeekFrom::Data(offset))
}

#[cfg(not(target_os = "linux"))]
fn seek_data(_file: &fs::File, _offset: u64) -> Result<u64, Errno> {
    Err(Errno::INVAL)
}

#[cfg(target_os = "linux")]
fn read_nowait(file: &fs::File, buf: &mut [u8], offset: u64) -> Result<usize, Errno> {
    rustix::io::preadv2(
        file,
        &mut [IoSliceMut::new(buf)],
        offset,
        rustix::io::ReadWriteFlags::NOWAIT,
    )
}

#[cfg(not(target_os = "linux"))]
fn read_nowait(_file: &fs::File, _buf: &mut [u8], _offset: u64) -> Result<usize, Errno> {
    let _ = IoSliceMut::new(&mut []);
    Err(Errno::OPNOTSUPP)
}

/// Takes an open file description (OFD) write lock on the whole file. These locks also conflict within one process,
/// which stops the WAL purge from removing a segment that this process is still using.
#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
fn lock_description(file: &fs::File) -> io::Result<bool> {
    use std::os::fd::AsRawFd;
    // SAFETY: all-zero bytes are a valid `flock`: it is a plain C struct of integers.
    let mut request: libc::flock = unsafe { std::mem::zeroed() };
    request.l_type = libc::F_WRLCK as libc::c_short;
    request.l_whence = libc::SEEK_SET as libc::c_short;
    // SAFETY: the descriptor is open as long as `file` lives, and the kernel reads the struct only
    // during the call.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_SETLK, &raw const request) };
    if result == 0 {
        return Ok(true);
    }
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        Some(libc::EAGAIN | libc::EACCES) => Ok(false),
        _ => Err(error),
    }
}

#[cfg(not(target_os = "linux"))]
fn lock_description(_file: &fs::File) -> io::Result<bool> {
    Err(io::Error::from_raw_os_error(libc::EINVAL))
}

fn try_flock(file: &fs::File, operation: FlockOperation) -> io::Result<bool> {
    match rustix::fs::flock(file, operation) {
        Ok(()) => Ok(true),
        Err(Errno::WOULDBLOCK) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}
