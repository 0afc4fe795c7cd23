//! An open data file, shared by one writer and any number of readers.
//!
//! Each commit produces a new immutable state, identified by its txid. A reader pins a state by taking a snapshot,
//! which keeps the allocator from reusing that state's pages. Readers and the writer use separate locks, so
//! a reader never waits for a commit's I/O.
//!
//! This module also enforces the order that makes commits atomic: sync the new pages, write the meta page, sync again,
//! and only then show the new state to readers. A failed sync leaves the content of the disk unknown, so it poisons the
//! `Db`, which refuses all further commits.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use bytes::Bytes;
use disk::{Disk, File};
use mutex::lock;

use crate::allocator::{Run, Space};
use crate::batch::BucketBatch;
use crate::check::Checker;
use crate::error::is_out_of_space;
use crate::meta::{META_BYTES, Meta, write_stamp};
use crate::node::Op;
use crate::open::{self, FoundMeta};
use crate::page::Page;
use crate::pager::{Dirty, Pager};
use crate::reachable;
use crate::seal::{Link, Seal};
use crate::snapshot::Snapshot;
use crate::stream::Stream;
use crate::tree::{Edit, Header};
use crate::{Batch, Error, Violation, Wait};

/// The maximum length of a key (bbolt: bucket.go, MaxKeySize).
const KEY_BYTES_MAX: usize = 32_768;
/// The maximum length of a value (bbolt: bucket.go, MaxValueSize).
const VALUE_BYTES_MAX: usize = (1 << 31) - 2;
/// The maximum number of bytes to truncate in one call. Syncs of other files may stall while the device discards them.
const TRUNCATE_BYTES_MAX: u64 = 4 << 20;

/// Options for opening a data file.
#[derive(Clone, Debug)]
pub struct Options {
    /// The page size of a new file in bytes. The default is 4,096. An existing file keeps its page size.
    pub page_size: Option<u32>,
    /// The size limit of the page cache.
    pub cache_bytes_max: usize,
    /// Refuses commits, takes only a shared lock, and never creates a file.
    pub read_only: bool,
    /// Whether commits are synced. `false` is etcd's `--unsafe-no-fsync`.
    pub sync: bool,
    /// The file grows in steps of this size. etcd uses 16 MiB.
    pub growth_bytes: u64,
    /// Postpones the scan for free pages until [`Db::find_free_pages`] is called. The scan is only needed if the file
    /// has no stored freelist.
    ///
    /// With this option, a large file opens as quickly as a small file. The drawback is that most commits before the
    /// scan grow the file, since they don't know which pages are free.
    pub find_free_pages_later: bool,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            page_size: None,
            cache_bytes_max: 64 << 20,
            read_only: false,
            sync: true,
            growth_bytes: 16 << 20,
            find_free_pages_later: false,
        }
    }
}

/// An open data file. Clones share it. The file is closed, and its lock released, when the last clone and the
/// last snapshot are dropped.
#[derive(Clone)]
pub struct Db {
    pub(crate) inner: Arc<Inner>,
}

/// The result of a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Commit {
    /// The commit's transaction ID, which increases by one with each commit.
    pub txid: u64,
    /// The size of all written pages except the meta page.
    pub bytes_written: u64,
    /// The number of pages that the new state does not use any more.
    pub pages_freed: u64,
}

pub(crate) struct Inner {
    pub(crate) pager: Pager,
    options: Options,
    current: Mutex<Current>,
    writer: Mutex<Writer>,
    poisoned: AtomicBool,
    /// Whether the commit that we found when opening the file is known to be durable. See [`Db::is_settled`].
    settled: AtomicBool,
    /// The stamp of the newest commit, or 0.
    stamp: AtomicU64,
    /// The stamp for the following commits, or 0.
    next_stamp: AtomicU64,
    /// Whether the next commit records that the content is [confirmed](Db::confirm).
    pub(crate) confirms: AtomicBool,
}

/// Tracks the newest committed state of the file, and which states readers are still using.
struct Current {
    state: Arc<State>,
    /// The number of readers per state, by txid.
    pins: BTreeMap<u64, usize>,
}

/// The file after one commit.
pub(crate) struct State {
    pub(crate) meta: Meta,
    /// The number of pages that the tree does not use, or `None` until the search for free pages has run.
    free_pages: Option<u64>,
    /// How many of the free pages cannot be reused yet because a reader of an older state still needs them.
    held_pages: u64,
    /// The root page of the tree, cached here because every lookup starts from it.
    pub(crate) root: OnceLock<Page>,
}

pub(crate) struct Writer {
    pub(crate) space: Space,
    pub(crate) file_bytes: u64,
    /// The pages of the stored freelist. The next commit frees them.
    old_freelist: Option<Run>,
    /// Whether we still have to scan the file for free pages, which is necessary when it has no stored freelist.
    pub(crate) free_pages_unknown: bool,
    /// The meta page that we found when opening the file, if a full disk has so far kept us from making it durable.
    /// This becomes `None` once the page is known to be durable.
    unsettled: Option<FoundMeta>,
    /// Whether a commit may declare the file's checksums complete. Merely having rewritten all its pages isn't enough,
    /// because their content may have been damaged before.
    pub(crate) may_vouch: bool,
}

/// A reader's hold on one committed state of the file. Commits don't reuse that state's pages while the `Pin` exists.
pub(crate) struct Pin {
    pub(crate) inner: Arc<Inner>,
    pub(crate) state: Arc<State>,
}

impl Db {
    /// Opens the file, and creates it if it does not exist. [`Error::Locked`] means that another process has
    /// the file open; try again later.
    pub fn open(disk: &Arc<dyn Disk>, path: &Path, options: Options) -> Result<Db, Error> {
        Db::open_as(disk, path, path, options)
    }

    /// Like [`Db::open`], for a file that is going to be renamed to `name`. Later errors call it that.
    pub fn open_as(disk: &Arc<dyn Disk>, path: &Path, name: &Path, options: Options) -> Result<Db, Error> {
        let mut opened = open::open(disk, path, &options)?;
        opened.pager.path = name.to_owned();
        let is_new = opened.meta.txid <= 1;
        let free_pages_unknown = opened.meta.freelist.is_none() && !options.read_only;
        let mut space = Space::new(opened.meta.high_water);
        opened.free.iter().for_each(|id| space.add_free(*id));
        let state = State {
            meta: opened.meta,
            free_pages: (!free_pages_unknown).then(|| space.free_pages()),
            held_pages: 0,
            root: OnceLock::new(),
        };
        let later = options.find_free_pages_later;
        let settled = opened.unsettled.is_none();
        let db = Db {
            inner: Arc::new(Inner {
                pager: opened.pager,
                options,
                current: Mutex::new(Current {
                    state: Arc::new(state),
                    pins: BTreeMap::new(),
                }),
                writer: Mutex::new(Writer {
                    space,
                    file_bytes: opened.file_bytes,
                    old_freelist: opened.freelist_run,
                    free_pages_unknown,
                    unsettled: opened.unsettled,
                    may_vouch: is_new,
                }),
                poisoned: AtomicBool::new(false),
                confirms: AtomicBool::new(is_new || opened.meta.is_confirmed),
                settled: AtomicBool::new(settled),
                stamp: AtomicU64::new(opened.stamp.map_or(0, NonZeroU64::get)),
                next_stamp: AtomicU64::new(0),
            }),
        };
        if !later {
            db.find_free_pages()?;
        }
        Ok(db)
    }

    /// A snapshot of the newest state.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        let mut current = lock(&self.inner.current);
        let state = Arc::clone(&current.state);
        *current.pins.entry(state.meta.txid).or_default() += 1;
        Snapshot {
            pin: Arc::new(Pin {
                inner: Arc::clone(&self.inner),
                state,
            }),
        }
    }

    /// Whether the newest commit that the file contained when it was opened is known to be durable. Opening the file
    /// normally makes that commit durable, but a full disk can prevent this.
    ///
    /// While this returns `false`, the caller must keep everything that is needed to rebuild that commit's state, such
    /// as WAL entries. It becomes `true` when a commit succeeds, and committing an empty batch is enough.
    ///
    /// With [`Options::read_only`] or without [`Options::sync`], nothing is made durable and this always returns
    /// `true`.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.inner.settled.load(Ordering::Acquire)
    }

    /// The stamp of the newest commit. See [`Db::set_stamp`].
    #[must_use]
    pub fn stamp(&self) -> Option<NonZeroU64> {
        NonZeroU64::new(self.inner.stamp.load(Ordering::Acquire))
    }

    /// Makes the following commits record `stamp` in an unused part of their meta page.
    ///
    /// Any other writer erases the stamp with its first commit: bbolt, a copy from [`Snapshot::stream`], and even a
    /// `Db` on which this method hasn't been called. A stamp that is still there on opening therefore proves that only
    /// its author has changed the file, which lets the author trust what it has cached elsewhere.
    pub fn set_stamp(&self, stamp: Option<NonZeroU64>) {
        let stamp = stamp.map_or(0, NonZeroU64::get);
        self.inner.next_stamp.store(stamp, Ordering::Release);
    }

    /// Writes the batch atomically and makes it durable. Concurrent calls are serialised. An empty batch does not
    /// create a new state.
    pub fn commit(&self, batch: &Batch) -> Result<Commit, Error> {
        let inner = &*self.inner;
        check_sizes(batch)?;
        let mut writer = inner.writer()?;
        let snapshot = self.snapshot();
        if batch.is_empty() {
            return Ok(Commit {
                txid: snapshot.txid(),
                bytes_written: 0,
                pages_freed: 0,
            });
        }
        inner.write_state(&mut writer, &snapshot, |space| {
            build_tree(&inner.pager, space, &snapshot, batch)
        })
    }

    /// Streams the file as it would look after committing `batch`, without writing anything. Use this to get a complete
    /// copy when the disk is too full for the commit. The new pages stay in memory until the stream is dropped.
    pub fn stream_with(&self, batch: &Batch) -> Result<Stream, Error> {
        check_sizes(batch)?;
        let snapshot = self.snapshot();
        let before = snapshot.pin.state.meta;
        // A fresh allocator has no free pages, so it places all new pages after the existing ones.
        let mut space = Space::new(before.high_water);
        let (root, dirty) = build_tree(&self.inner.pager, &mut space, &snapshot, batch)?;
        let page_bytes = self.inner.pager.page_size;
        let mut unwritten = vec![0; (space.high_water() - before.high_water) as usize * page_bytes];
        for run in dirty {
            let at = (run.id - before.high_water) as usize * page_bytes;
            unwritten[at..at + run.bytes.len()].copy_from_slice(&run.bytes);
        }
        let meta = Meta {
            root,
            freelist: None,
            high_water: space.high_water(),
            txid: before.txid + 1,
            ..before
        };
        Ok(Stream::with_unwritten(snapshot, meta, unwritten.into()))
    }

    /// Makes the next commit record that the content is known to be right, as that of a new file is. The record lasts
    /// until another program commits, which includes Mainstay 1.2.0.
    pub fn confirm(&self) {
        self.inner.confirms.store(true, Ordering::SeqCst);
    }

    /// Makes the next commit erase the record of [`Db::confirm`]. The checksums stay.
    pub fn withdraw_confirmation(&self) {
        self.inner.confirms.store(false, Ordering::SeqCst);
    }

    /// Searches the file for free pages, if it was opened with `find_free_pages_later`. Commits continue
    /// during the search, so it can run on any thread. Further calls do nothing. [`Error::Corrupt`] means
    /// that the tree is damaged: the caller must stop using the file, unless it has checksums.
    pub fn find_free_pages(&self) -> Result<(), Error> {
        let (snapshot, known) = {
            let writer = lock(&self.inner.writer);
            if !writer.free_pages_unknown {
                return Ok(());
            }
            (self.snapshot(), writer.space.unused())
        };
        // We are looking for pages that were freed before the file was opened. Those pages are neither reachable from
        // this snapshot nor in `known`. The walk needs no lock, because concurrent commits can't allocate these pages
        // until we add them to the allocator below.
        let high_water = snapshot.pin.state.meta.high_water;
        let reached = reachable::reached(&self.inner.pager, &snapshot.pin.state.meta)?;
        let mut writer = lock(&self.inner.writer);
        if std::mem::take(&mut writer.free_pages_unknown) {
            for id in (2..high_water).filter(|id| !reached.contains(*id) && !known.contains(*id)) {
                writer.space.add_free(id);
            }
            let mut current = lock(&self.inner.current);
            current.state = Arc::new(State {
                meta: current.state.meta,
                free_pages: Some(writer.space.free_pages()),
                held_pages: writer.space.held_pages(),
                root: current.state.root.clone(),
            });
        }
        Ok(())
    }

    /// The size in bytes of all pages allocated so far, including free pages. etcd reports this as the "db size". The
    /// file on disk can be longer.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.inner.size(&lock(&self.inner.current).state)
    }

    /// `size` without the free pages.
    #[must_use]
    pub fn size_in_use(&self) -> u64 {
        self.inner.size_in_use(&lock(&self.inner.current).state)
    }

    /// Like [`Db::size_in_use`], but also counts free pages that cannot be reused yet because a reader needs them.
    /// Returns `None` until the search for free pages has finished. It is also `None` for a damaged file, whose old rows may
    /// be impossible to delete, so that its size says nothing about the data.
    #[must_use]
    pub fn size_occupied(&self) -> Option<u64> {
        self.inner.size_occupied(&lock(&self.inner.current).state)
    }

    /// [`Db::size_in_use`], unless it is unknown for the same reasons as [`Db::size_occupied`].
    #[must_use]
    pub fn size_of_data(&self) -> Option<u64> {
        self.inner.size_of_data(&lock(&self.inner.current).state)
    }

    /// Updates [`Db::size_occupied`] to account for dropped snapshots, which otherwise happens only during a commit.
    /// Returns whether the size changed. Does nothing while a commit is in progress.
    pub fn recount_held_pages(&self) -> bool {
        let Ok(writer) = self.inner.writer.try_lock() else {
            return false;
        };
        let mut current = lock(&self.inner.current);
        let pins: Vec<u64> = current.pins.keys().copied().collect();
        let held_pages = writer.space.held_by(&pins);
        if held_pages >= current.state.held_pages {
            return false;
        }
        current.state = Arc::new(State {
            meta: current.state.meta,
            free_pages: current.state.free_pages,
            held_pages,
            root: current.state.root.clone(),
        });
        true
    }

    /// Whether a snapshot of a state before commit `txid` still exists.
    pub(crate) fn has_reader_before(&self, txid: u64) -> bool {
        lock(&self.inner.current).pins.range(..txid).next().is_some()
    }

    /// Checks that reopening `path` would find the newest state. Must not be called while a commit is in progress.
    ///
    /// # Errors
    /// Returns [`Error::Displaced`] if the file is gone or its content has changed. An I/O error during the check
    /// proves nothing either way. An invalid or unreadable meta page only counts as [`Db::damage`].
    pub fn check_in_place(&self, path: &Path) -> Result<(), Error> {
        let file = &*self.inner.pager.file;
        let own = lock(&self.inner.current).state.meta;
        let page_bytes = self.inner.pager.page_size as u64;
        // An I/O error counts as finding what we expect.
        let [first, second] = [0, page_bytes].map(|at| {
            let mut bytes = [0; META_BYTES];
            let read = self.inner.pager.read(&mut bytes, at, Wait::Block);
            read.map_or(Some(own), |()| Meta::decode(&bytes).ok())
        });
        let is_own = |found: Meta| (found.txid, found.root.id) == (own.txid, own.root.id);
        let how = if matches!(file.is_at(path), Ok(false)) {
            "deleted, moved or replaced"
        } else if file.len().is_ok_and(|len| len < own.high_water * page_bytes) {
            "cut short"
        } else if first.is_some_and(is_own) || second.is_some_and(is_own) {
            return Ok(());
        } else if first
            .xor(second)
            .is_some_and(|older| older.txid.checked_add(1) == Some(own.txid))
        {
            self.inner
                .pager
                .corrupt(first.is_some().into(), "the newer meta page is invalid");
            return Ok(());
        } else {
            "overwritten"
        };
        let file = path.to_path_buf();
        Err(Error::Displaced { file, how })
    }

    /// The first damaged page that anybody has come across since the file was opened, whether in a read, a commit, a
    /// copy or a check.
    #[must_use]
    pub fn damage(&self) -> Option<Error> {
        self.inner.pager.damage()
    }

    /// The page size in bytes.
    #[must_use]
    pub fn page_size(&self) -> u32 {
        self.inner.pager.page_size as u32
    }

    /// Reads every page and returns all violations of the format: those that `bbolt check` finds,
    /// elements out of bounds and wrong checksums. Commits wait until the check is done.
    #[must_use]
    pub fn check(&self) -> Vec<Violation> {
        self.check_with_progress(&mut |_| ())
    }

    /// Like [`Db::check`], but calls `progress` with the size in bytes of each page that it reads.
    #[must_use]
    pub fn check_with_progress(&self, progress: &mut dyn FnMut(u64)) -> Vec<Violation> {
        let writer = lock(&self.inner.writer);
        let snapshot = self.snapshot();
        let unreached =
            (!self.inner.options.read_only && !writer.free_pages_unknown).then(|| writer.space.unused());
        let checker = Checker::new(&self.inner.pager, snapshot.pin.state.meta, progress);
        checker.run(unreached, writer.old_freelist)
    }
}

impl Inner {
    pub(crate) fn size(&self, state: &State) -> u64 {
        state.meta.high_water * self.pager.page_size as u64
    }

    pub(crate) fn size_in_use(&self, state: &State) -> u64 {
        let free = state.free_pages.unwrap_or(0);
        (state.meta.high_water - free) * self.pager.page_size as u64
    }

    pub(crate) fn size_of_data(&self, state: &State) -> Option<u64> {
        self.size_occupied(state).map(|_| self.size_in_use(state))
    }

    pub(crate) fn size_occupied(&self, state: &State) -> Option<u64> {
        let free_pages = state
            .free_pages
            .filter(|_| self.pager.first_damage.get().is_none())?;
        let reusable = free_pages.saturating_sub(state.held_pages);
        Some((state.meta.high_water - reusable) * self.pager.page_size as u64)
    }

    /// Makes the meta page that we found when opening the file durable, if a full disk has prevented that so far.
    ///
    /// This must happen before any commit. If a crash lost that meta page, the file would fall back to the previous
    /// state, whose pages a new commit may already have overwritten.
    fn settle(&self, writer: &mut Writer) -> Result<(), Error> {
        let Some(found) = &writer.unsettled else {
            return Ok(());
        };
        let rewritten = found.rewrite(&*self.pager.file);
        rewritten.map_err(|source| self.pager.io("make durable what was found in it", source))?;
        self.sync().map_err(|source| self.poison(source))?;
        writer.unsettled = None;
        self.settled.store(true, Ordering::Release);
        Ok(())
    }

    /// Takes the writer lock, waiting for any commit in progress, and then calls `settle` to make sure that the current
    /// state is durable. Fails if the file is read-only or an earlier commit has poisoned it.
    pub(crate) fn writer(&self) -> Result<MutexGuard<'_, Writer>, Error> {
        let file = || self.pager.path.clone();
        if self.options.read_only {
            return Err(Error::ReadOnly { file: file() });
        }
        let mut writer = lock(&self.writer);
        if self.poisoned.load(Ordering::Acquire) {
            return Err(Error::Poisoned { file: file() });
        }
        self.settle(&mut writer)?;
        Ok(writer)
    }

    /// Makes a new state durable and publishes it. `build` allocates the new pages and returns them along with the new
    /// root. `snapshot` must be a snapshot of the newest state.
    pub(crate) fn write_state(
        &self,
        writer: &mut Writer,
        snapshot: &Snapshot,
        build: impl FnOnce(&mut Space) -> Result<(Link, Vec<Dirty>), Error>,
    ) -> Result<Commit, Error> {
        let before = &snapshot.pin.state.meta;
        let pins: Vec<u64> = lock(&self.current).pins.keys().copied().collect();
        writer.space.begin(before.txid, &pins);
        let written = build(&mut writer.space)
            .and_then(|(mut root, dirty)| {
                if !writer.may_vouch && !before.root.seal.covers_tree() {
                    root.seal = root.seal.sum().map_or(Seal::None, Seal::Page);
                }
                self.write_pages(writer, before, root, dirty)
            })
            .and_then(|(meta, dirty)| self.make_durable(&meta).map(|()| (meta, dirty)));
        match written {
            Ok((meta, dirty)) => Ok(self.publish(writer, meta, dirty)),
            Err(error) => {
                writer.space.rollback();
                Err(error)
            }
        }
    }

    /// Writes all pages of the new state except the meta page.
    fn write_pages(
        &self,
        writer: &mut Writer,
        before: &Meta,
        root: Link,
        mut dirty: Vec<Dirty>,
    ) -> Result<(Meta, Vec<Dirty>), Error> {
        if let Some(run) = writer.old_freelist
            && !writer.space.free_run(run)
        {
            return Err(self.pager.corrupt(run.0, "the stored freelist is in use twice"));
        }
        self.grow(writer)?;
        self.pager.write(&mut dirty)?;
        let meta = Meta {
            root,
            freelist: None,
            high_water: writer.space.high_water(),
            txid: before.txid + 1,
            is_confirmed: self.confirms.load(Ordering::SeqCst),
            ..*before
        };
        Ok((meta, dirty))
    }

    /// Grows the file to hold all pages plus one extra page, as bbolt does (tx.go Commit).
    fn grow(&self, writer: &mut Writer) -> Result<(), Error> {
        let needed = (writer.space.high_water() + 1) * self.pager.page_size as u64;
        if needed <= writer.file_bytes {
            return Ok(());
        }
        let roomy = needed.next_multiple_of(self.options.growth_bytes.max(self.pager.page_size as u64));
        let grown = match self.pager.file.allocate(roomy) {
            Ok(()) => Ok(roomy),
            // There may be no room for a whole growth step, so try to grow by only as much as we need.
            Err(_) if roomy > needed => self.pager.file.allocate(needed).map(|()| needed),
            Err(error) => Err(error),
        };
        writer.file_bytes = grown.map_err(|source| self.pager.io("grow it", source))?;
        Ok(())
    }

    /// Truncates the unused end of the file, keeping every page that a reader or either of the two meta pages may need.
    /// `previous` is the state before the newest state.
    pub(crate) fn truncate(&self, writer: &mut Writer, previous: &Meta) {
        let current = lock(&self.current);
        // Don't truncate while a reader holds a state older than `previous`. That state may use pages beyond the end of
        // both the newest state and `previous`.
        if current.pins.keys().any(|txid| *txid < previous.txid) {
            return;
        }
        let high_water = current.state.meta.high_water.max(previous.high_water);
        // Truncating can be slow, so don't block readers meanwhile. This is safe because new readers get the newest
        // state.
        drop(current);
        let needed = (high_water + 1) * self.pager.page_size as u64;
        let roomy = needed.next_multiple_of(self.options.growth_bytes.max(self.pager.page_size as u64));
        // If truncating fails, we simply stop. The only consequence is that the file stays longer than necessary.
        while roomy < writer.file_bytes {
            let shorter = roomy.max(writer.file_bytes.saturating_sub(TRUNCATE_BYTES_MAX));
            if self.pager.file.set_len(shorter).is_err() {
                return;
            }
            writer.file_bytes = shorter;
        }
    }

    /// Syncs the new pages, writes the meta page, and syncs again.
    ///
    /// Any failure poisons the file, because a retry is unsafe as long as the meta page could still reach the disk:
    ///
    /// 1. Commit 7 writes its pages and its meta page, but reports an error.
    /// 2. The retry has a different batch, and writes different content to the same pages.
    /// 3. The machine crashes. The meta page from step 1 is valid, but now points to the pages from step 2.
    ///
    /// The one exception is a disk that was too full to write any part of the meta page. This happens on copy-on-write
    /// file systems, where even overwriting takes space. We allow a retry only if the meta page reads the same before
    /// and after the failed write, since data that cannot be read back cannot reach the disk later. A partial write
    /// would be noticed, because writes proceed from front to back and the meta fields are in the first sector.
    fn make_durable(&self, meta: &Meta) -> Result<(), Error> {
        let before = lock(&self.current).state.meta.txid;
        assert!(meta.txid > before, "commit {} follows commit {before}", meta.txid);
        self.sync().map_err(|source| self.poison(source))?;
        let file = &*self.pager.file;
        let slot = meta.txid % 2;
        let at = slot * self.pager.page_size as u64;
        let before = FoundMeta::read(file, at);
        let mut page = meta.encode(slot);
        let stamp = self.next_stamp.load(Ordering::Acquire);
        if let Some(stamp) = NonZeroU64::new(stamp) {
            write_stamp(&mut page, stamp);
        }
        match file.write_at(&page, at) {
            Ok(()) => {
                self.sync().map_err(|source| self.poison(source))?;
                self.stamp.store(stamp, Ordering::Release);
                Ok(())
            }
            Err(source) if is_out_of_space(&source) && is_unchanged(file, at, before) => {
                Err(self.pager.io("write its meta page", source))
            }
            Err(source) => Err(self.poison(source)),
        }
    }

    /// Makes all further commits fail, because we no longer know what is on the disk.
    fn poison(&self, source: std::io::Error) -> Error {
        self.poisoned.store(true, Ordering::Release);
        Error::SyncFailed {
            file: self.pager.path.clone(),
            source,
        }
    }

    /// Publishes the new state, which is durable now, to readers.
    fn publish(&self, writer: &mut Writer, meta: Meta, dirty: Vec<Dirty>) -> Commit {
        let pages_freed = writer.space.commit(meta.txid);
        writer.old_freelist = None;
        let mut bytes_written = 0;
        for run in dirty {
            bytes_written += run.bytes.len() as u64;
            // These page numbers may have been used before, so remove their old content from the cache. No reader needs
            // that content any more.
            for id in run.id..run.id + (run.bytes.len() / self.pager.page_size) as u64 {
                self.pager.cache.remove(id);
            }
            let page = Page::trusted(run.bytes.freeze(), run.sum);
            // Cache only the branches and the root, which is read after every commit. The leaves of a large commit
            // would flood the cache, and the kernel's page cache has them anyway.
            if !page.is_leaf() || run.id == meta.root.id {
                self.pager.cache.insert(run.id, page);
            }
        }
        let state = State {
            meta,
            free_pages: (!writer.free_pages_unknown).then(|| writer.space.free_pages()),
            held_pages: writer.space.held_pages(),
            root: OnceLock::new(),
        };
        lock(&self.current).state = Arc::new(state);
        Commit {
            txid: meta.txid,
            bytes_written,
            pages_freed,
        }
    }

    /// Syncs writes that were made outside a commit. A failure poisons the file.
    pub(crate) fn sync_or_poison(&self) -> Result<(), Error> {
        self.sync().map_err(|source| self.poison(source))
    }

    fn sync(&self) -> std::io::Result<()> {
        if self.options.sync {
            self.pager.file.sync_data()
        } else {
            Ok(())
        }
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut current = lock(&self.inner.current);
        let txid = self.state.meta.txid;
        if let Some(count) = current.pins.get_mut(&txid) {
            *count -= 1;
            if *count == 0 {
                current.pins.remove(&txid);
            }
        }
    }
}

/// Whether the meta page at this offset still has its old content.
fn is_unchanged(file: &dyn File, at: u64, before: std::io::Result<FoundMeta>) -> bool {
    matches!((before, FoundMeta::read(file, at)), (Ok(before), Ok(now)) if before == now)
}

/// Builds the tree of the new state. Returns its root and the new pages.
fn build_tree(
    pager: &Pager,
    space: &mut Space,
    snapshot: &Snapshot,
    batch: &Batch,
) -> Result<(Link, Vec<Dirty>), Error> {
    let before = snapshot.pin.state.meta;
    let mut edit = Edit::new(pager, before.high_water, space);
    let mut headers = Vec::new();
    for (name, pending) in batch.buckets() {
        if let Some(header) = change_bucket(&mut edit, snapshot, name, pending)? {
            headers.push((name, header));
        }
    }
    build_top(edit, before.root, &headers)
}

/// Updates the top-level tree, which maps bucket names to bucket headers. A header of `None` removes its bucket.
/// Returns the tree's new root page, and all pages that the commit has to write.
pub(crate) fn build_top(
    mut edit: Edit,
    root: Link,
    headers: &[(&Bytes, Option<Header>)],
) -> Result<(Link, Vec<Dirty>), Error> {
    let ops: Vec<Op> = headers
        .iter()
        .map(|(name, header)| Header::op(name, header.as_ref()))
        .collect();
    let root = edit.top(root, &ops)?;
    Ok((root, edit.dirty))
}

/// Applies the changes in `pending` to the bucket `name`. Returns the value to store under that name in the top-level
/// tree: `Some(Some(header))` for a changed bucket, `Some(None)` for a removed bucket, or `None` if nothing changed.
fn change_bucket(
    edit: &mut Edit,
    snapshot: &Snapshot,
    name: &Bytes,
    pending: &BucketBatch,
) -> Result<Option<Option<Header>>, Error> {
    let mut old = snapshot.bucket(name, Wait::Block)?;
    let mut cleared = false;
    if pending.clear
        && let Some((root, _)) = old.take()
    {
        cleared = true;
        if let crate::page::BucketRoot::Tree(root) = root {
            edit.free_tree(root)?;
        }
    }
    if old.is_none() && !pending.create {
        if pending.iter().any(|(_, value)| value.is_some()) {
            return Err(Error::BucketMissing {
                file: edit.pager.path.clone(),
                name: name.to_vec(),
            });
        }
        return Ok(cleared.then_some(None));
    }
    let ops: Vec<Op> = pending
        .iter()
        .map(|(key, value)| Op {
            key,
            value,
            flags: 0,
            seal: Seal::None,
            rewrite: false,
        })
        .collect();
    let sequence = pending
        .sequence
        .or(old.as_ref().map(|(_, sequence)| *sequence))
        .unwrap_or(0);
    let header = edit.bucket(old.as_ref().map(|(root, _)| root), sequence, &ops)?;
    Ok(header.map(Some))
}

fn check_sizes(batch: &Batch) -> Result<(), Error> {
    let check = |key: &Bytes, value_bytes: usize| {
        let fits = (1..=KEY_BYTES_MAX).contains(&key.len()) && value_bytes <= VALUE_BYTES_MAX;
        if fits {
            Ok(())
        } else {
            Err(Error::Size {
                key_bytes: key.len(),
                value_bytes,
            })
        }
    };
    for (name, pending) in batch.buckets() {
        check(name, 0)?;
        for (key, value) in pending.iter() {
            check(key, value.map_or(0, Bytes::len))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use disk::mem::MemDisk;

    use super::*;

    #[test]
    #[should_panic(expected = "commit 1 follows commit 1")]
    fn a_commit_without_a_higher_txid_is_a_bug() {
        let db = Db::open(&MemDisk::new().shared(), Path::new("/db"), Options::default()).unwrap();
        let same = db.snapshot().pin.state.meta;
        let _ = db.inner.make_durable(&same);
    }

    #[test]
    fn a_stamp_lasts_until_another_writer_commits() {
        let disk = MemDisk::new().shared();
        let open = || Db::open(&disk, Path::new("/db"), Options::default()).unwrap();
        let mut batch = Batch::new();
        batch.create_bucket(b"b");
        let db = open();
        let stamp = NonZeroU64::new(7);
        db.set_stamp(stamp);
        assert_eq!(db.stamp(), None);
        db.commit(&batch).unwrap();
        let copy = db.snapshot().stream().next_chunk().unwrap().unwrap();
        assert!(
            copy[META_BYTES..crate::meta::STAMPED_BYTES]
                .iter()
                .all(|byte| *byte == 0)
        );
        drop(db);
        assert_eq!(open().stamp(), stamp);
        open().commit(&batch).unwrap();
        assert_eq!(open().stamp(), None);
    }

    #[test]
    fn a_txid_that_no_file_can_reach_is_damage() {
        let disk = MemDisk::new().shared();
        let open = || Db::open(&disk, Path::new("/db"), Options::default());
        let meta = open().unwrap().snapshot().pin.state.meta;
        let txid = u64::MAX - 1;
        let page = Meta { txid, ..meta }.encode(1);
        let file = disk.open(Path::new("/db"), disk::Open::Write).unwrap();
        file.write_at(&page, 4096).unwrap();
        drop(file);
        let error = open().err().unwrap();
        assert!(error.to_string().contains("an impossible txid"), "{error}");
    }
}
