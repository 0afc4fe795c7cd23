//! A disk in memory that can crash, tear writes, run out of space, and ignore syncs. It is deterministic: it
//! reads no clock, and all random choices come from seeds.
//!
//! Every change (a write, a sync, a new name, a rename ...) is a numbered step. A typical test counts the
//! steps of its workload, and then runs the workload once per step: it stops the disk at that step, takes a
//! crash image with [`MemDisk::crash`], and checks what can be opened from the image.

mod content;
mod crash;
mod state;

use std::fmt;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use content::PAGE_BYTES;
use state::{DirNode, Failure, FileNode, Node, Op, State, Stopped, SyncFault, errno};

use crate::{Dir, Disk, Entry, File, Lock, Metadata, Open};

/// How a crash treats changes that were not synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashMode {
    /// Loses all unsynced changes.
    LoseUnsynced,
    /// Keeps all unsynced changes.
    KeepAll,
    /// Keeps or loses each write and each directory change as a whole, at random.
    Subset,
    /// Tears writes: each 512-byte sector ends up with its content from some moment since the last sync. Directory
    /// changes are kept or lost at random.
    Torn,
    /// Picks one of the other modes at random for each file. Directory changes are kept or lost at random.
    Any,
}

impl CrashMode {
    /// All modes, for tests that try each of them.
    pub const ALL: [CrashMode; 5] = [
        CrashMode::LoseUnsynced,
        CrashMode::KeepAll,
        CrashMode::Subset,
        CrashMode::Torn,
        CrashMode::Any,
    ];
}

/// A disk in memory. Clones are handles to the same disk.
///
/// File content and length are durable after `sync_data` or `sync_all` on any handle of the file. A name
/// (new, removed or renamed) is durable after a sync of its directory. Renames are atomic. As on Linux, a
/// failed sync loses the changes that it should have made durable, and a later sync succeeds without them.
#[derive(Clone)]
pub struct MemDisk(Arc<Mutex<State>>);

impl Default for MemDisk {
    fn default() -> MemDisk {
        MemDisk::new()
    }
}

impl fmt::Debug for MemDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MemDisk(step {})", self.steps())
    }
}

impl MemDisk {
    /// An empty disk. Relative paths begin at its root directory.
    pub fn new() -> MemDisk {
        MemDisk(Arc::new(Mutex::new(State::new())))
    }

    /// Returns this disk as the `Arc<dyn Disk>` that other crates expect.
    pub fn shared(&self) -> Arc<dyn Disk> {
        Arc::new(self.clone())
    }

    /// The disk as it would be after a crash now. This disk does not change. The new disk has no locks and no
    /// faults, and its step count starts at zero.
    pub fn crash(&self, seed: u64, mode: CrashMode) -> MemDisk {
        MemDisk(Arc::new(Mutex::new(crash::crash(&self.state(), seed, mode))))
    }

    /// The number of steps (operations that change the disk) so far.
    pub fn steps(&self) -> u64 {
        self.state().steps
    }

    /// The number of file and directory syncs so far.
    pub fn syncs(&self) -> u64 {
        self.state().syncs
    }

    /// Stops the disk at this step, counted from 1. From then on every operation fails, reads included, with
    /// an error that [`is_stopped`] recognises. The code under test unwinds, and the test then takes a crash
    /// image.
    pub fn stop_at(&self, step: u64) {
        self.state().stop_at = Some(step);
    }

    /// Restarts a stopped disk with all its changes intact, including unsynced changes. This simulates a process that
    /// died while the machine kept running.
    pub fn resume(&self) {
        let mut state = self.state();
        state.stopped = false;
        state.stop_at = None;
    }

    /// Whether the disk was stopped.
    pub fn stopped(&self) -> bool {
        self.state().stopped
    }

    /// Makes the disk operation with the number `step` fail with `errno`. If that operation is a write, the first half
    /// of its data is still written.
    pub fn fail_at(&self, step: u64, errno: i32) {
        self.state().failures.insert(step, Failure::Halfway(errno));
    }

    /// Like `fail_at`, but a failing write changes nothing. File systems that reserve space before they write
    /// behave like this.
    pub fn refuse_at(&self, step: u64, errno: i32) {
        self.state().failures.insert(step, Failure::Refused(errno));
    }

    /// The number of files and directories opened, and directories listed, so far.
    pub fn opens(&self) -> u64 {
        self.state().opens
    }

    /// Makes the n-th open (counted from 1) fail with `errno`.
    pub fn fail_open(&self, nth: u64, errno: i32) {
        self.state().failed_opens.insert(nth, errno);
    }

    /// Makes every attempt to open a file or directory fail with `errno`. Pass `None` to let them succeed again.
    pub fn fail_opens(&self, errno: Option<i32>) {
        self.state().all_opens_fail = errno;
    }

    /// Simulates a disk that is full for a moment. Starting at operation number `step`, the first operation that can
    /// allocate space fails with ENOSPC. If that operation is a write, the complete pages in the first half of its data
    /// are still written.
    pub fn lack_room_from(&self, step: u64) {
        self.state().enospc_from.insert(step);
    }

    /// Cancels any pending failures from [`MemDisk::lack_room_from`].
    pub fn lack_no_room(&self) {
        self.state().enospc_from.clear();
    }

    /// The number of changes that failed because of [`MemDisk::lack_room_from`] since the last call.
    pub fn take_lacked(&self) -> u64 {
        std::mem::take(&mut self.state().enospc_count)
    }

    /// Makes the n-th sync (counted from 1) fail with `errno`.
    pub fn fail_sync(&self, nth: u64, errno: i32) {
        let mut state = self.state();
        state.sync_faults.insert(nth, SyncFault::Fail(errno));
    }

    /// Makes every sync fail with `errno` from now on. Pass `None` to let syncs succeed again.
    pub fn fail_syncs(&self, errno: Option<i32>) {
        self.state().all_syncs_fail = errno;
    }

    /// Makes the n-th sync (counted from 1) succeed without syncing.
    pub fn skip_sync(&self, nth: u64) {
        let mut state = self.state();
        state.sync_faults.insert(nth, SyncFault::Skip);
    }

    /// Makes all syncs of `dir` and of anything inside it report success without making any data durable, as a broken
    /// device would. Pass `None` to make syncs work again.
    pub fn lie_below(&self, dir: Option<&Path>) {
        self.state().lies_below = dir.map(Path::to_path_buf);
    }

    /// Limits the total size of all files, in bytes. Space is allocated in whole pages of 4,096 bytes. A write that
    /// exceeds the limit stores the part that fits and then fails with ENOSPC.
    pub fn set_space(&self, bytes: Option<u64>) {
        self.state().space_bytes = bytes;
    }

    /// Sets whether overwriting a page needs a free page, as on copy-on-write file systems.
    pub fn set_copy_on_write(&self, copies: bool) {
        self.state().copies_on_write = copies;
    }

    /// The total size of all files, in bytes. Space is allocated in whole pages of 4,096 bytes.
    pub fn used_bytes(&self) -> u64 {
        self.state().used_bytes()
    }

    /// The part of `used_bytes` that belongs to files which were removed while they are still open.
    pub fn removed_bytes(&self) -> u64 {
        self.state().removed_bytes()
    }

    /// Makes reads that touch this range of a file fail with EIO.
    pub fn fail_reads(&self, path: &Path, range: Range<u64>) -> io::Result<()> {
        let mut state = self.state();
        let id = state.must_lookup(path)?;
        state.bad_reads.push((id, range));
        Ok(())
    }

    /// Clears the read failures injected by `fail_reads`.
    pub fn heal_reads(&self) {
        self.state().bad_reads.clear();
    }

    /// Clears the failures injected by `fail_reads`, `fail_at` and `refuse_at`. Other faults remain.
    pub fn heal(&self) {
        self.heal_reads();
        self.state().failures.clear();
    }

    /// Simulates a cold page cache, so that `try_read_at` reports that it would have to wait.
    pub fn set_cold(&self, cold: bool) {
        self.state().cold = cold;
    }

    /// Flips bits of one byte, in the current and in the durable content.
    pub fn flip(&self, path: &Path, offset: u64, mask: u8) -> io::Result<()> {
        let mut state = self.state();
        let id = state.must_lookup(path)?;
        let file = state.file_mut(id)?;
        for content in [&mut file.live, &mut file.durable] {
            let mut byte = [0];
            if content.read(&mut byte, offset) == 1 {
                content.write(&[byte[0] ^ mask], offset);
            }
        }
        Ok(())
    }

    /// Makes everything on the disk durable, without advancing the step counter. Tests use this to set up their initial
    /// state.
    pub fn settle(&self) {
        let mut state = self.state();
        let state = &mut *state;
        for op in std::mem::take(&mut state.names) {
            op.apply(&mut state.nodes);
        }
        for node in state.nodes.values_mut() {
            if let Node::File(file) = node {
                file.settle();
            }
        }
    }

    /// Starts to record all steps.
    pub fn start_trace(&self) {
        self.state().trace = Some(Vec::new());
    }

    /// Adds a comment line to the trace.
    pub fn note(&self, text: &str) {
        if let Some(trace) = &mut self.state().trace {
            trace.push(format!("# {text}"));
        }
    }

    /// The steps since `start_trace`, one per line: number, operation, path and sizes.
    pub fn trace(&self) -> Vec<String> {
        self.state().trace.clone().unwrap_or_default()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // The lock is poisoned only if a test has panicked, and then the test has already failed.
        self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

/// Whether an error comes from a disk that [`MemDisk::stop_at`] has stopped.
pub fn is_stopped(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<Stopped>())
}

impl Disk for MemDisk {
    fn free_bytes(&self, _: &Path) -> Option<u64> {
        let state = self.state();
        Some(state.space_bytes?.saturating_sub(state.used_bytes()))
    }

    fn open(&self, path: &Path, open: Open) -> io::Result<Arc<dyn File>> {
        let mut state = self.state();
        state.take_descriptor()?;
        let id = match (state.lookup(path)?, open) {
            (Some(_), Open::CreateNew) => return Err(errno(libc::EEXIST)),
            (Some(id), Open::Truncate) => {
                if state.file(id)?.live.len() > 0 {
                    state.whole_step(|| format!("truncate {}", path.display()))?;
                    cut(state.file_mut(id)?, 0);
                }
                id
            }
            (Some(id), _) => id,
            (None, Open::Read | Open::Write) => return Err(errno(libc::ENOENT)),
            (None, _) => {
                let (dir, name) = state.parent_of(path)?;
                state.allocating_step(|| format!("create {}", path.display()))?;
                state.link(dir, name, Node::File(FileNode::default()))
            }
        };
        state.file_mut(id)?.handles += 1;
        state.next_handle += 1;
        Ok(Arc::new(MemFile {
            disk: self.clone(),
            id,
            handle: state.next_handle,
            writable: open != Open::Read,
            path: path.display().to_string(),
        }))
    }

    fn metadata(&self, path: &Path) -> io::Result<Option<Metadata>> {
        let state = self.state();
        state.check_running()?;
        let found = match state.lookup(path) {
            Err(error) if error.raw_os_error() == Some(libc::ENOTDIR) => None,
            other => other?,
        };
        Ok(found.map(|id| match &state.nodes[&id] {
            Node::File(file) => Metadata {
                len: file.live.len(),
                is_dir: false,
                mode: 0o600,
            },
            Node::Dir(_) => Metadata {
                len: 0,
                is_dir: true,
                mode: 0o700,
            },
        }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.check_running()?;
        let mut above: Vec<&Path> = path.ancestors().collect();
        above.reverse();
        for dir in above {
            match state.lookup(dir)? {
                Some(id) => {
                    state.dir(id)?;
                }
                None => {
                    let (parent, name) = state.parent_of(dir)?;
                    state.whole_step(|| format!("mkdir {}", dir.display()))?;
                    state.link(parent, name, Node::Dir(DirNode::default()));
                }
            }
        }
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<Entry>> {
        let mut state = self.state();
        state.take_descriptor()?;
        let id = state.must_lookup(dir)?;
        let entries = state.dir(id)?.live.iter().map(|(name, id)| Entry {
            name: name.clone(),
            is_dir: matches!(state.nodes[id], Node::Dir(_)),
        });
        Ok(entries.collect())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.whole_step(|| format!("rename {} {}", from.display(), to.display()))?;
        let from = state.parent_of(from)?;
        let to = state.parent_of(to)?;
        state.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.whole_step(|| format!("remove {}", path.display()))?;
        let id = state.must_lookup(path)?;
        state.file(id)?;
        let (dir, name) = state.parent_of(path)?;
        state.unlink(dir, &name);
        Ok(())
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.check_running()?;
        let Some(id) = state.lookup(path)? else {
            return Ok(());
        };
        state.dir(id)?;
        state.whole_step(|| format!("remove all {}", path.display()))?;
        let (dir, name) = state.parent_of(path)?;
        remove_below(&mut state, id);
        state.unlink(dir, &name);
        Ok(())
    }

    fn open_dir(&self, dir: &Path) -> io::Result<Arc<dyn Dir>> {
        let mut state = self.state();
        state.take_descriptor()?;
        let id = state.must_lookup(dir)?;
        state.dir(id)?;
        Ok(Arc::new(MemDir {
            disk: self.clone(),
            id,
        }))
    }
}

struct MemDir {
    disk: MemDisk,
    id: u64,
}

impl Dir for MemDir {
    fn sync(&self) -> io::Result<()> {
        let mut state = self.disk.state();
        let path = state.path_of(self.id);
        let honest = state.sync_step(|| format!("sync dir {}", path.display()))?;
        if honest && !state.lies_about(&path) {
            state.settle_names(self.id);
        }
        Ok(())
    }
}

fn remove_below(state: &mut State, dir: u64) {
    let names: Vec<(String, u64)> = match state.nodes.get(&dir) {
        Some(Node::Dir(found)) => found.live.clone().into_iter().collect(),
        _ => return,
    };
    for (name, id) in names {
        remove_below(state, id);
        state.unlink(dir, &name);
    }
}

/// The number of bytes from `offset` to the last page boundary in the range.
fn whole_pages(offset: u64, len: usize) -> usize {
    let end = (offset + len as u64) / PAGE_BYTES * PAGE_BYTES;
    end.saturating_sub(offset) as usize
}

fn cut(file: &mut FileNode, len: u64) {
    file.live.set_len(len);
    file.reserved = file.reserved.min(len);
    file.pending.push(Op::SetLen(len));
}

struct MemFile {
    disk: MemDisk,
    id: u64,
    handle: u64,
    writable: bool,
    path: String,
}

impl Drop for MemFile {
    fn drop(&mut self) {
        let mut state = self.disk.state();
        if let Ok(file) = state.file_mut(self.id) {
            file.handles = file.handles.saturating_sub(1);
            file.locks.retain(|&(handle, _)| handle != self.handle);
        }
    }
}

impl MemFile {
    fn check_writable(&self) -> io::Result<()> {
        if self.writable {
            Ok(())
        } else {
            Err(errno(libc::EBADF))
        }
    }

    fn sync(&self, what: &str) -> io::Result<()> {
        let mut state = self.disk.state();
        let result = state.sync_step(|| format!("{what} {}", self.path));
        if state.stopped {
            return result.map(drop);
        }
        let lies = state.lies_about(Path::new(&self.path));
        let file = state.file_mut(self.id)?;
        match result {
            Ok(true) if !lies => file.settle(),
            Ok(_) => {}
            // Linux marks the pages as clean after a failed sync, so no later sync writes them.
            Err(_) => file.pending.clear(),
        }
        result.map(drop)
    }
}

impl File for MemFile {
    fn len(&self) -> io::Result<u64> {
        let state = self.disk.state();
        state.check_running()?;
        Ok(state.file(self.id)?.live.len())
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        let state = self.disk.state();
        state.check_running()?;
        Ok(state.lookup(path).is_ok_and(|found| found == Some(self.id)))
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let state = self.disk.state();
        state.check_running()?;
        let end = offset + buf.len() as u64;
        let bad = |range: &Range<u64>| range.start < end && offset < range.end;
        if state
            .bad_reads
            .iter()
            .any(|(id, range)| *id == self.id && bad(range))
        {
            return Err(errno(libc::EIO));
        }
        Ok(state.file(self.id)?.live.read(buf, offset))
    }

    fn try_read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<Option<usize>> {
        if self.disk.state().cold {
            return Ok(None);
        }
        self.read_at(buf, offset).map(Some)
    }

    fn next_data(&self, offset: u64) -> io::Result<Option<u64>> {
        let state = self.disk.state();
        state.check_running()?;
        Ok(state.file(self.id)?.live.next_data(offset))
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.check_writable()?;
        let mut state = self.disk.state();
        let failed = state.step(|| format!("write {} {offset}+{}", self.path, buf.len()))?;
        let room = state.fitting_bytes(self.id, offset, buf.len())?;
        let (done, error) = match failed {
            None if state.injects_enospc() => (whole_pages(offset, buf.len() / 2), Some(errno(libc::ENOSPC))),
            Some(error) => (room.min(buf.len() / 2), Some(error)),
            None if room < buf.len() => (room, Some(errno(libc::ENOSPC))),
            None => (room, None),
        };
        if done > 0 {
            let file = state.file_mut(self.id)?;
            file.live.write(&buf[..done], offset);
            file.pending.push(Op::Write {
                offset,
                data: buf[..done].to_vec(),
            });
        }
        error.map_or(Ok(()), Err)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.check_writable()?;
        let mut state = self.disk.state();
        state.whole_step(|| format!("set len {} {len}", self.path))?;
        cut(state.file_mut(self.id)?, len);
        Ok(())
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.check_writable()?;
        let mut state = self.disk.state();
        state.allocating_step(|| format!("allocate {} {len}", self.path))?;
        state.reserve(self.id, len)?;
        let file = state.file_mut(self.id)?;
        if file.live.len() < len {
            file.live.set_len(len);
            file.pending.push(Op::SetLen(len));
        }
        Ok(())
    }

    /// Unwritten pages read as zeros already. Any others are wiped, so that a test will notice a wrong range.
    fn fill_with_zeros(&self, range: Range<u64>) {
        let mut next = range.start;
        while let Some(offset) = self
            .next_data(next)
            .unwrap_or(None)
            .filter(|offset| *offset < range.end)
        {
            next = (offset + crate::BLOCK_BYTES)
                .min(range.end)
                .min(self.len().unwrap_or(offset));
            let _ = self.write_at(&vec![0; (next - offset) as usize], offset);
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        self.sync("sync data")
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync("sync all")
    }

    fn try_lock(&self, lock: Lock) -> io::Result<bool> {
        let mut state = self.disk.state();
        state.check_running()?;
        let file = state.file_mut(self.id)?;
        // As on Linux, `fcntl` locks and `flock` locks don't conflict with each other.
        let conflict = |held: Lock| match (held, lock) {
            (Lock::Segment, Lock::Segment) => true,
            (Lock::Segment, _) | (_, Lock::Segment) => false,
            (Lock::Shared, Lock::Shared) => false,
            _ => true,
        };
        let others = file.locks.iter().filter(|held| held.0 != self.handle);
        if others.into_iter().any(|&(_, held)| conflict(held)) {
            return Ok(false);
        }
        let segment = lock == Lock::Segment;
        let mine = self.handle;
        file.locks
            .retain(|&(handle, held)| handle != mine || (held == Lock::Segment) != segment);
        file.locks.push((mine, lock));
        Ok(true)
    }
}

/// A small random number generator (splitmix64). We implement it here so that the numbers for a given seed never
/// change.
struct Rng(u64);

impl Rng {
    fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }
}
