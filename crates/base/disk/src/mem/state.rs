//! The state of an in-memory disk. Every file and directory has a live version that reads see, a durable version that
//! survives a crash, and a list of unsynced changes that lead from the durable version to the live one.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io;
use std::ops::Range;
use std::path::{Component, Path, PathBuf};

use super::content::{Content, PAGE_BYTES};
use crate::Lock;

pub(super) const ROOT: u64 = 0;

/// A change to a file that hasn't been synced yet.
#[derive(Clone)]
pub(super) enum Op {
    Write { offset: u64, data: Vec<u8> },
    SetLen(u64),
}

/// A change to a directory entry that hasn't been synced yet.
#[derive(Clone)]
pub(super) enum NameOp {
    Link {
        dir: u64,
        name: String,
        id: u64,
    },
    Unlink {
        dir: u64,
        name: String,
    },
    Rename {
        from: (u64, String),
        to: (u64, String),
        id: u64,
    },
}

impl NameOp {
    fn touches(&self, wanted: u64) -> bool {
        match self {
            NameOp::Link { dir, .. } | NameOp::Unlink { dir, .. } => *dir == wanted,
            NameOp::Rename { from, to, .. } => from.0 == wanted || to.0 == wanted,
        }
    }

    /// Applies the change to the durable directory entries, skipping directories that no longer exist.
    pub(super) fn apply(&self, nodes: &mut BTreeMap<u64, Node>) {
        match self {
            NameOp::Link { dir, name, id } => {
                durable_names(nodes, *dir, |names| names.insert(name.clone(), *id));
            }
            NameOp::Unlink { dir, name } => {
                durable_names(nodes, *dir, |names| names.remove(name));
            }
            NameOp::Rename { from, to, id } => {
                durable_names(nodes, from.0, |names| names.remove(&from.1));
                durable_names(nodes, to.0, |names| names.insert(to.1.clone(), *id));
            }
        }
    }
}

fn durable_names(
    nodes: &mut BTreeMap<u64, Node>,
    dir: u64,
    change: impl FnOnce(&mut BTreeMap<String, u64>) -> Option<u64>,
) {
    if let Some(Node::Dir(found)) = nodes.get_mut(&dir) {
        change(&mut found.durable);
    }
}

#[derive(Clone, Default)]
pub(super) struct FileNode {
    pub(super) live: Content,
    pub(super) durable: Content,
    pub(super) pending: Vec<Op>,
    pub(super) locks: Vec<(u64, Lock)>,
    /// Space is reserved up to this offset.
    pub(super) reserved: u64,
    pub(super) links: usize,
    pub(super) handles: usize,
}

impl FileNode {
    fn used_bytes(&self) -> u64 {
        let reserved_pages = self.reserved.div_ceil(PAGE_BYTES);
        (reserved_pages + self.live.pages_from(reserved_pages)) * PAGE_BYTES
    }

    /// Whether a write to this page takes space that the file does not have yet.
    fn page_is_new(&self, page: u64) -> bool {
        page >= self.reserved.div_ceil(PAGE_BYTES) && !self.live.has_page(page)
    }

    pub(super) fn settle(&mut self) {
        for op in std::mem::take(&mut self.pending) {
            match op {
                Op::Write { offset, data } => self.durable.write(&data, offset),
                Op::SetLen(len) => self.durable.set_len(len),
            }
        }
    }
}

#[derive(Clone, Default)]
pub(super) struct DirNode {
    pub(super) live: BTreeMap<String, u64>,
    pub(super) durable: BTreeMap<String, u64>,
}

#[derive(Clone)]
pub(super) enum Node {
    File(FileNode),
    Dir(DirNode),
}

/// How a disk operation fails when a test injects an error.
#[derive(Clone, Copy)]
pub(super) enum Failure {
    /// The operation is half done when it fails with this errno.
    Halfway(i32),
    /// The operation fails with this errno and changes nothing.
    Refused(i32),
}

/// A fault that a test injects into one particular sync.
#[derive(Clone, Copy)]
pub(super) enum SyncFault {
    Skip,
    Fail(i32),
}

pub(super) struct State {
    pub(super) nodes: BTreeMap<u64, Node>,
    pub(super) next_id: u64,
    pub(super) next_handle: u64,
    pub(super) names: Vec<NameOp>,
    pub(super) steps: u64,
    pub(super) syncs: u64,
    pub(super) opens: u64,
    pub(super) stop_at: Option<u64>,
    pub(super) stopped: bool,
    pub(super) failures: BTreeMap<u64, Failure>,
    /// The errno to inject into specific opens, keyed by the open's sequence number.
    pub(super) failed_opens: BTreeMap<u64, i32>,
    pub(super) all_opens_fail: Option<i32>,
    /// Step numbers at which to inject ENOSPC. Each entry causes one failure, in the first operation at or after that
    /// step that allocates space.
    pub(super) enospc_from: BTreeSet<u64>,
    /// How many changes have failed because of `enospc_from`.
    pub(super) enospc_count: u64,
    pub(super) sync_faults: BTreeMap<u64, SyncFault>,
    pub(super) all_syncs_fail: Option<i32>,
    pub(super) lies_below: Option<PathBuf>,
    pub(super) space_bytes: Option<u64>,
    /// Whether overwriting a page takes a new page.
    pub(super) copies_on_write: bool,
    pub(super) bad_reads: Vec<(u64, Range<u64>)>,
    pub(super) cold: bool,
    pub(super) trace: Option<Vec<String>>,
}

/// The error that every operation returns after a test has stopped the disk.
#[derive(Debug)]
pub(super) struct Stopped;

impl std::fmt::Display for Stopped {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the disk was stopped here on purpose")
    }
}

impl std::error::Error for Stopped {}

pub(super) fn errno(code: i32) -> io::Error {
    io::Error::from_raw_os_error(code)
}

impl State {
    pub(super) fn new() -> State {
        State {
            nodes: BTreeMap::from([(ROOT, Node::Dir(DirNode::default()))]),
            next_id: ROOT + 1,
            next_handle: 0,
            names: Vec::new(),
            steps: 0,
            syncs: 0,
            opens: 0,
            stop_at: None,
            stopped: false,
            failures: BTreeMap::new(),
            failed_opens: BTreeMap::new(),
            all_opens_fail: None,
            enospc_from: BTreeSet::new(),
            enospc_count: 0,
            sync_faults: BTreeMap::new(),
            all_syncs_fail: None,
            lies_below: None,
            space_bytes: None,
            copies_on_write: false,
            bad_reads: Vec::new(),
            cold: false,
            trace: None,
        }
    }

    /// Fails if the disk was stopped.
    pub(super) fn check_running(&self) -> io::Result<()> {
        if self.stopped {
            return Err(io::Error::other(Stopped));
        }
        Ok(())
    }

    /// Counts a change as one step, and applies any stop or failure that the test scheduled for it. `Ok(Some(error))`
    /// tells the caller to perform half of the change and then return `error`.
    pub(super) fn step(&mut self, what: impl FnOnce() -> String) -> io::Result<Option<io::Error>> {
        self.check_running()?;
        if self.stop_at == Some(self.steps + 1) {
            self.stopped = true;
            return Err(io::Error::other(Stopped));
        }
        self.steps += 1;
        if let Some(trace) = &mut self.trace {
            trace.push(format!("{} {}", self.steps, what()));
        }
        match self.failures.get(&self.steps) {
            Some(&Failure::Refused(code)) => Err(errno(code)),
            Some(&Failure::Halfway(code)) => Ok(Some(errno(code))),
            None => Ok(None),
        }
    }

    /// Counts an attempt to open a file or directory, and fails if the test has injected an error for it. This doesn't
    /// advance the step counter.
    pub(super) fn take_descriptor(&mut self) -> io::Result<()> {
        self.check_running()?;
        self.opens += 1;
        match self
            .failed_opens
            .get(&self.opens)
            .copied()
            .or(self.all_opens_fail)
        {
            Some(code) => Err(errno(code)),
            None => Ok(()),
        }
    }

    /// Like `whole_step`, but for an operation that allocates disk space and can therefore also get an injected ENOSPC.
    pub(super) fn allocating_step(&mut self, what: impl FnOnce() -> String) -> io::Result<()> {
        self.whole_step(what)?;
        match self.injects_enospc() {
            true => Err(errno(libc::ENOSPC)),
            false => Ok(()),
        }
    }

    /// Whether the test has asked for the current operation to fail with ENOSPC. Call this only for operations that
    /// allocate space.
    pub(super) fn injects_enospc(&mut self) -> bool {
        let due = self.enospc_from.first().is_some_and(|from| *from <= self.steps);
        if due {
            self.enospc_from.pop_first();
            self.enospc_count += 1;
        }
        due
    }

    /// Like `step`, for changes that happen completely or not at all.
    pub(super) fn whole_step(&mut self, what: impl FnOnce() -> String) -> io::Result<()> {
        self.step(what)?.map_or(Ok(()), Err)
    }

    /// Counts a sync. `Ok(false)` tells the caller to report success without actually syncing.
    pub(super) fn sync_step(&mut self, what: impl FnOnce() -> String) -> io::Result<bool> {
        let nth = self.syncs + 1;
        let failed = self.step(|| format!("{} (sync {nth})", what()));
        self.syncs += u64::from(!self.stopped);
        let failed = failed?;
        match (failed, self.sync_faults.get(&nth), self.all_syncs_fail) {
            (Some(error), _, _) => Err(error),
            (None, Some(&SyncFault::Fail(code)), _) | (None, None, Some(code)) => Err(errno(code)),
            (None, Some(SyncFault::Skip), _) => Ok(false),
            (None, None, None) => Ok(true),
        }
    }

    /// Whether syncs of this path succeed without syncing.
    pub(super) fn lies_about(&self, path: &Path) -> bool {
        self.lies_below.as_ref().is_some_and(|dir| path.starts_with(dir))
    }

    pub(super) fn lookup(&self, path: &Path) -> io::Result<Option<u64>> {
        let mut at = ROOT;
        for name in components(path)? {
            let Some(Node::Dir(dir)) = self.nodes.get(&at) else {
                return Err(errno(libc::ENOTDIR));
            };
            match dir.live.get(&name) {
                Some(&id) => at = id,
                None => return Ok(None),
            }
        }
        Ok(Some(at))
    }

    pub(super) fn must_lookup(&self, path: &Path) -> io::Result<u64> {
        self.lookup(path)?.ok_or_else(|| errno(libc::ENOENT))
    }

    /// Returns the ID of the parent directory of `path`, and the last component of `path`.
    pub(super) fn parent_of(&self, path: &Path) -> io::Result<(u64, String)> {
        let mut names = components(path)?;
        let name = names.pop().ok_or_else(|| errno(libc::EINVAL))?;
        let mut at = ROOT;
        for name in names {
            at = *self.dir(at)?.live.get(&name).ok_or_else(|| errno(libc::ENOENT))?;
        }
        self.dir(at)?;
        Ok((at, name))
    }

    /// The current path of a directory, or an empty path if it was removed.
    pub(super) fn path_of(&self, dir: u64) -> PathBuf {
        let mut todo = vec![(ROOT, PathBuf::from("/"))];
        while let Some((at, path)) = todo.pop() {
            if at == dir {
                return path;
            }
            if let Some(Node::Dir(found)) = self.nodes.get(&at) {
                todo.extend(found.live.iter().map(|(name, id)| (*id, path.join(name))));
            }
        }
        PathBuf::new()
    }

    pub(super) fn dir(&self, id: u64) -> io::Result<&DirNode> {
        match self.nodes.get(&id) {
            Some(Node::Dir(dir)) => Ok(dir),
            _ => Err(errno(libc::ENOTDIR)),
        }
    }

    pub(super) fn file(&self, id: u64) -> io::Result<&FileNode> {
        match self.nodes.get(&id) {
            Some(Node::File(file)) => Ok(file),
            _ => Err(errno(libc::EISDIR)),
        }
    }

    pub(super) fn file_mut(&mut self, id: u64) -> io::Result<&mut FileNode> {
        match self.nodes.get_mut(&id) {
            Some(Node::File(file)) => Ok(file),
            _ => Err(errno(libc::EISDIR)),
        }
    }

    /// Adds a node under a name. The name becomes durable when the directory is synced.
    pub(super) fn link(&mut self, dir: u64, name: String, node: Node) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        self.nodes.insert(id, node);
        if let Some(Node::Dir(found)) = self.nodes.get_mut(&dir) {
            found.live.insert(name.clone(), id);
        }
        if let Some(Node::File(file)) = self.nodes.get_mut(&id) {
            file.links += 1;
        }
        self.names.push(NameOp::Link { dir, name, id });
        id
    }

    pub(super) fn unlink(&mut self, dir: u64, name: &str) {
        let removed = match self.nodes.get_mut(&dir) {
            Some(Node::Dir(found)) => found.live.remove(name),
            _ => None,
        };
        if let Some(id) = removed {
            self.drop_link(id);
            self.names.push(NameOp::Unlink {
                dir,
                name: name.to_owned(),
            });
        }
    }

    fn drop_link(&mut self, id: u64) {
        if let Some(Node::File(file)) = self.nodes.get_mut(&id) {
            file.links = file.links.saturating_sub(1);
        }
    }

    pub(super) fn rename(&mut self, from: (u64, String), to: (u64, String)) -> io::Result<()> {
        let id = *self
            .dir(from.0)?
            .live
            .get(&from.1)
            .ok_or_else(|| errno(libc::ENOENT))?;
        let replaced = self.dir(to.0)?.live.get(&to.1).copied();
        if replaced == Some(id) {
            return Ok(());
        }
        match (replaced.and_then(|old| self.nodes.get(&old)), &self.nodes[&id]) {
            (Some(Node::Dir(_)), Node::File(_)) => return Err(errno(libc::EISDIR)),
            (Some(Node::File(_)), Node::Dir(_)) => return Err(errno(libc::ENOTDIR)),
            (Some(Node::Dir(old)), Node::Dir(_)) if !old.live.is_empty() => {
                return Err(errno(libc::ENOTEMPTY));
            }
            _ => {}
        }
        if let Some(old) = replaced {
            self.drop_link(old);
        }
        if let Some(Node::Dir(dir)) = self.nodes.get_mut(&from.0) {
            dir.live.remove(&from.1);
        }
        if let Some(Node::Dir(dir)) = self.nodes.get_mut(&to.0) {
            dir.live.insert(to.1.clone(), id);
        }
        self.names.push(NameOp::Rename { from, to, id });
        Ok(())
    }

    /// Makes the entries of directory `dir` durable. A rename from one directory to another becomes durable as soon as
    /// either directory is synced.
    pub(super) fn settle_names(&mut self, dir: u64) {
        let (done, left): (Vec<_>, Vec<_>) = std::mem::take(&mut self.names)
            .into_iter()
            .partition(|op| op.touches(dir));
        self.names = left;
        for op in done {
            op.apply(&mut self.nodes);
        }
    }

    pub(super) fn used_bytes(&self) -> u64 {
        let files = self.nodes.values().filter_map(|node| match node {
            Node::File(file) if file.links > 0 || file.handles > 0 => Some(file.used_bytes()),
            _ => None,
        });
        files.sum()
    }

    pub(super) fn removed_bytes(&self) -> u64 {
        let files = self.nodes.values().filter_map(|node| match node {
            Node::File(file) if file.links == 0 && file.handles > 0 => Some(file.used_bytes()),
            _ => None,
        });
        files.sum()
    }

    /// How many bytes of a write fit into the free space.
    pub(super) fn fitting_bytes(&self, id: u64, offset: u64, len: usize) -> io::Result<usize> {
        let Some(space) = self.space_bytes else {
            return Ok(len);
        };
        let file = self.file(id)?;
        let mut left = space.saturating_sub(self.used_bytes()) / PAGE_BYTES;
        let end = offset + len as u64;
        for page in offset / PAGE_BYTES..end.div_ceil(PAGE_BYTES) {
            let is_new = file.page_is_new(page);
            if !is_new && !self.copies_on_write {
                continue;
            }
            if left == 0 {
                return Ok((page * PAGE_BYTES).saturating_sub(offset) as usize);
            }
            // Only a new page uses up space. A copy-on-write overwrite needs a free page too, but it releases the old
            // page straight away.
            left -= u64::from(is_new);
        }
        Ok(len)
    }

    /// Reserves space up to `len`, or fails with ENOSPC.
    pub(super) fn reserve(&mut self, id: u64, len: u64) -> io::Result<()> {
        let used = self.used_bytes();
        let space = self.space_bytes;
        let file = self.file_mut(id)?;
        if file.reserved >= len {
            return Ok(());
        }
        let before = file.used_bytes();
        let reserved = std::mem::replace(&mut file.reserved, len);
        let after = file.used_bytes();
        if space.is_some_and(|space| used - before + after > space) {
            file.reserved = reserved;
            return Err(errno(libc::ENOSPC));
        }
        Ok(())
    }
}

fn components(path: &Path) -> io::Result<Vec<String>> {
    let mut names: Vec<String> = Vec::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => names.push(utf8(name)?),
            Component::ParentDir => {
                names.pop();
            }
            Component::CurDir | Component::RootDir | Component::Prefix(_) => {}
        }
    }
    Ok(names)
}

fn utf8(name: &OsStr) -> io::Result<String> {
    name.to_str()
        .map(str::to_owned)
        .ok_or_else(|| errno(libc::EINVAL))
}
