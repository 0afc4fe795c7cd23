//! Crash recovery: opens an existing WAL for appending.
//!
//! Opening locks the segments that are still needed and replays their records to rebuild the raft log and the hard
//! state. Only when all records have been verified does it remove an interrupted write from the end, so a damaged file
//! is never modified. Finally it syncs what it found, because the previous process may have died before doing so.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use disk::{Disk, File, Lock, Open};
use types::{LogIndex, Term};

use crate::error::{At, poisoned};
use crate::scan::{Located, Records, Tail};
use crate::segment_name::{broken_path, segments_from};
use crate::wal::Segment;
use crate::wire::LENGTH_BYTES;
use crate::{Entry, Error, HardState, Record, SnapshotRecord, Wal};

/// The size of the buffer with which a segment is copied or searched.
const COPY_BYTES: usize = 1024 * 1024;

/// The content of a WAL, and the changes that [`Wal::open`] made to it.
#[derive(Debug, Default)]
pub struct Recovered {
    /// The IDs of the member and its cluster, as given to [`Wal::create`].
    pub metadata: Bytes,
    /// The last hard state.
    pub hard_state: HardState,
    /// The entries after the snapshot record, without gaps. A leader may still replace those above
    /// `hard_state.commit`.
    pub entries: Vec<Entry>,
    /// Whether the WAL contains the snapshot record that was passed to [`Wal::open`]. As in etcd, a missing record is
    /// not an error.
    pub snapshot_record_found: bool,
    /// Whether an incomplete record was removed from the end.
    pub torn: bool,
    /// The path of the copy made before the incomplete record was removed. `None` if nothing was removed or the disk
    /// was too full for a copy.
    pub repaired: Option<PathBuf>,
    /// Whether there were non-zero bytes after the last record, which have been erased.
    pub erased: bool,
    /// The path of the backup copy of the segment, made before the stray bytes after its last record were erased.
    /// `None` if nothing was erased or the disk was too full for a copy.
    pub erased_copy: Option<PathBuf>,
}

impl Wal {
    /// Opens a WAL for appending, and returns its content after the snapshot record `from`. Locks every segment that
    /// it reads.
    ///
    /// An incomplete record or stray bytes at the end of the last segment are removed. Unless the disk is full, the
    /// segment is first copied to [`broken_path`] (etcd: server/storage/wal/repair.go, which makes a copy only for an
    /// incomplete record). If the last segment is empty, its header records are written.
    ///
    /// All other records stay as they are. However, those in the last segment are rewritten in place and synced,
    /// because the previous process may have left them only in the page cache. If the disk is too full for the rewrite,
    /// it is postponed until new records are next synced.
    pub fn open(disk: &Arc<dyn Disk>, dir: &Path, from: &SnapshotRecord) -> Result<(Wal, Recovered), Error> {
        let dir_handle = disk.open_dir(dir).at("open", dir)?;
        let parent = disk::parent(dir);
        let parent_handle = match disk.open_dir(&parent) {
            // We normally sync the parent directory in case an earlier process of ours renamed `dir` into place. If we
            // aren't allowed to open the parent, another user owns it and must have created `dir`, so the sync isn't
            // needed.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => None,
            opened => Some(opened.at("open", &parent)?),
        };
        let segments = lock_segments(disk, dir, from.index)?;
        let files = segments
            .iter()
            .map(|segment| (segment.path.clone(), segment.file.clone()));
        let mut records = Records::from_files(files.collect())?;
        let mut replay = Replay::new(from);
        while let Some(located) = records.next()? {
            replay.apply(&located)?;
        }

        let mut wal = Wal::with_segments(disk, dir, dir_handle, segments, &replay.metadata);
        let tail_path = wal.tail().path.clone();
        // Check that the last segment has its header records. A crash can't leave them incomplete, because a segment
        // only gets its final name after they have been written, so an incomplete header means damage. The one case
        // that we repair is a completely empty last segment, provided that an earlier segment has the metadata.
        let lacks_metadata = replay.metadata_in.as_deref() != Some(&tail_path);
        let end = records.tail().unwrap_or(Tail::Clean(0));
        let (Tail::Clean(offset) | Tail::Torn(offset)) = end;
        if replay.metadata_in.is_none() || (lacks_metadata && end != Tail::Clean(0)) {
            return Err(Error::Truncated {
                path: tail_path,
                offset,
            });
        }
        let is_blank = records.check_tail()?;
        let mut recovered = replay.recovered;
        recovered.metadata = wal.metadata.clone();
        wal.offset = offset;
        wal.crc = records.crc();
        wal.state = recovered.hard_state;
        wal.last_index = replay.last_index.max(from.index);
        wal.dirty = true;
        wal.to_rewrite = 0..offset;
        match wal.rewrite_tail() {
            // The rewrite can fail on a full copy-on-write file system, where even overwriting takes space. That must
            // not keep the member from starting, so we carry on and retry the rewrite when new records are next synced.
            Err(error) if error.is_no_space() => {}
            result => result?,
        }
        if end == Tail::Torn(offset) {
            recovered.torn = true;
            recovered.repaired = wal.cut_torn_end()?;
        } else {
            // Erase any bytes after the last record (etcd: ZeroToEnd). They can be left by a crash that lost the
            // beginning of a write but kept its later records. If we left them, new records could fill the hole and
            // make those stale records readable again.
            //
            // We also clean up if the file ends in the middle of a length field.
            let file = &wal.tail().file;
            let len = file.len().at("read the length of", &tail_path)?;
            recovered.erased = !is_blank;
            wal.tail_has_garbage = len % LENGTH_BYTES != 0 || recovered.erased;
            if recovered.erased {
                // Keep a backup copy of the segment. If damage zeroed a length field, the bytes that we are about to
                // erase may be acknowledged records.
                recovered.erased_copy = wal.copy_tail()?;
            }
            wal.clean_tail()?;
        }
        if offset == 0 {
            wal.restore_head()?;
        }
        // Sync the records that we found, because the caller is about to rely on them and the previous process may have
        // been killed before syncing them. If `rewrite_tail` failed above because the disk is full, `sync` would try it
        // again and fail too, so take the pending rewrite out of `wal` during this sync.
        let to_rewrite = std::mem::take(&mut wal.to_rewrite);
        wal.sync()?;
        wal.to_rewrite = to_rewrite;
        // Another reader, such as etcd, may have left large folios where we are about to append. Records that we
        // still have to rewrite may exist only in the page cache, though.
        if wal.to_rewrite.is_empty() {
            wal.tail().file.advise(disk::Advice::Evict);
        }
        wal.sync_dir()?;
        if let Some(parent_handle) = parent_handle {
            parent_handle.sync().map_err(|error| poisoned(&parent, &error))?;
        }
        Ok((wal, recovered))
    }

    /// Rewrites the records of the last segment in place, so that the next sync really writes them to disk. Without
    /// this, the following sequence would lose data:
    ///
    /// 1. A sync fails in an earlier process, and the kernel marks the pages as clean although they are not on disk.
    /// 2. This process reads the records from the page cache and relies on them, but its syncs skip the clean pages.
    /// 3. The machine crashes, and the records are gone.
    ///
    /// Earlier segments don't need this, because each was synced before its successor was created.
    pub(crate) fn rewrite_tail(&mut self) -> Result<(), Error> {
        if self.to_rewrite.is_empty() {
            return Ok(());
        }
        let path = self.tail().path.clone();
        let file = self.tail().file.clone();
        let mut buf = vec![0; COPY_BYTES];
        while !self.to_rewrite.is_empty() {
            let Range { start, end } = self.to_rewrite;
            let want = COPY_BYTES.min(usize::try_from(end - start).unwrap_or(COPY_BYTES));
            let n = file.read_at(&mut buf[..want], start).at("read", &path)?;
            file.write_at(&buf[..n], start).at("write", &path)?;
            self.to_rewrite.start = if n == 0 { end } else { start + n as u64 };
        }
        Ok(())
    }

    /// Copies the last segment, then truncates it after its last complete record.
    fn cut_torn_end(&mut self) -> Result<Option<PathBuf>, Error> {
        let copy = self.copy_tail()?;
        let path = &self.tail().path;
        let file = &self.tail().file;
        file.set_len(self.offset).at("shorten", path)?;
        Ok(copy)
    }

    /// Copies the last segment to [`broken_path`] and syncs the copy. If the disk is full, returns `None` instead of an
    /// error so that the member can still start.
    fn copy_tail(&mut self) -> Result<Option<PathBuf>, Error> {
        let path = self.tail().path.clone();
        let file = self.tail().file.clone();
        let copy = broken_path(&*self.disk, &path)?;
        let copied = match copy_segment(&*self.disk, &file, &path, &copy) {
            Err(error) if error.is_no_space() => {
                self.disk.remove_file(&copy).at("remove", &copy)?;
                false
            }
            result => result.map(|()| true)?,
        };
        self.sync_dir()?;
        Ok(copied.then_some(copy))
    }
}

fn lock_segments(disk: &Arc<dyn Disk>, dir: &Path, index: LogIndex) -> Result<Vec<Segment>, Error> {
    let mut segments = Vec::new();
    for name in segments_from(&**disk, dir, index)? {
        let path = dir.join(name.to_string());
        let file = disk.open(&path, Open::Write).at("open", &path)?;
        if !file.try_lock(Lock::Segment).at("lock", &path)? {
            return Err(Error::Locked { path });
        }
        segments.push(Segment { name, path, file });
    }
    Ok(segments)
}

fn copy_segment(disk: &dyn Disk, from: &Arc<dyn File>, from_path: &Path, to: &Path) -> Result<(), Error> {
    let copy = disk.open(to, Open::Truncate).at("create", to)?;
    let len = from.len().at("read the length of", from_path)?;
    copy.set_len(len).at("extend", to)?;
    let mut buf = vec![0; COPY_BYTES];
    let mut offset = 0;
    while let Some(data) = from.next_data(offset).at("search", from_path)? {
        let n = from.read_at(&mut buf, data).at("read", from_path)?;
        if n == 0 {
            break;
        }
        copy.write_at(&buf[..n], data).at("write", to)?;
        offset = data + n as u64;
    }
    copy.sync_data().map_err(|error| poisoned(to, &error))
}

/// Rebuilds the raft log and the hard state by applying WAL records in order (etcd: server/storage/wal/wal.go ReadAll).
pub(crate) struct Replay {
    /// The index and term of the snapshot that we replay from. Only entries after this index are collected.
    from: (LogIndex, Term),
    /// The term of the WAL's entry at the index in `from`, if there is such an entry.
    term_at_from: Option<Term>,
    pub(crate) recovered: Recovered,
    metadata: Bytes,
    /// The last segment that has a metadata record.
    metadata_in: Option<Arc<Path>>,
    /// The index of the last entry or of a snapshot record written after it, whichever is higher.
    last_index: LogIndex,
}

impl Replay {
    pub(crate) fn new(from: &SnapshotRecord) -> Replay {
        Replay {
            from: (from.index, from.term),
            term_at_from: None,
            recovered: Recovered::default(),
            metadata: Bytes::new(),
            metadata_in: None,
            last_index: from.index,
        }
    }

    /// The term of the entry at `index`, if that entry comes after the starting snapshot and has been replayed.
    pub(crate) fn term_of(&self, index: LogIndex) -> Option<Term> {
        let position = usize::try_from((index > self.from.0).then(|| index - self.from.0 - 1)?).ok()?;
        self.recovered.entries.get(position).map(|entry| entry.term)
    }

    pub(crate) fn apply(&mut self, located: &Located) -> Result<(), Error> {
        match located.record_after(self.last_index)? {
            Record::Metadata(metadata) => {
                if self.metadata_in.is_some() && self.metadata != metadata {
                    return Err(Error::MetadataConflict {
                        path: located.path.to_path_buf(),
                        offset: located.offset,
                    });
                }
                self.metadata = metadata;
                self.metadata_in = Some(located.path.clone());
            }
            Record::Entry(entry) => self.apply_entry(entry, located)?,
            Record::State(state) => self.recovered.hard_state = state,
            Record::Snapshot(snapshot) => {
                let (index, term) = self.from;
                if snapshot.index == index && snapshot.term != term {
                    return Err(Error::SnapshotRecordMismatch {
                        path: located.path.to_path_buf(),
                        offset: located.offset,
                        index,
                        wanted: term,
                        found: snapshot.term,
                    });
                }
                if snapshot.index == index && !self.recovered.snapshot_record_found {
                    self.recovered.snapshot_record_found = true;
                    // If our own entry at the snapshot's index has a different term, the leader sent this snapshot to
                    // replace our conflicting log. The entries that we have collected so far belong to that old log and
                    // were never committed, so drop them.
                    if self.term_at_from.is_some_and(|written| written != term) {
                        self.recovered.entries.clear();
                    }
                }
                self.last_index = self.last_index.max(snapshot.index);
            }
            Record::Crc(_) => {}
        }
        Ok(())
    }

    fn apply_entry(&mut self, entry: Entry, located: &Located) -> Result<(), Error> {
        self.last_index = entry.index;
        if entry.index <= self.from.0 {
            // This entry is at or before the snapshot that we replay from, so we don't return it. But it still replaces
            // all entries at higher indexes, so drop the entries that we have collected. (etcd keeps them.)
            self.recovered.entries.clear();
            self.term_at_from = (entry.index == self.from.0).then_some(entry.term);
            return Ok(());
        }
        let position = entry.index - self.from.0 - 1;
        let entries = &mut self.recovered.entries;
        if position > entries.len() as u64 {
            return Err(Error::Gap {
                path: located.path.to_path_buf(),
                offset: located.offset,
                last: self.from.0 + entries.len() as u64,
                found: entry.index,
            });
        }
        // If a new leader has overwritten this index, drop the old entry and all that follow it.
        entries.truncate(position as usize);
        entries.push(entry);
        Ok(())
    }
}
