//! Opens a WAL for appending: reads and verifies all needed records, then removes an interrupted write from the end.
//! Never changes a damaged file.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use disk::{Disk, File, Lock, Open};
use types::{LogIndex, Term};

use crate::error::{At, poisoned};
use crate::scan::{Located, Records, Tail};
use crate::segment_name::segments_from;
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
    /// Whether the WAL has the snapshot record from which it was opened. etcd opens it without the record, too.
    pub snapshot_record_found: bool,
    /// Whether an incomplete record was removed from the end.
    pub torn: bool,
    /// The copy of the last segment as it was before that. `None` if the disk was too full.
    pub repaired: Option<PathBuf>,
    /// Whether bytes after the last record were erased: they were not zero.
    pub erased: bool,
    /// The copy of the last segment as it was before that. `None` if the disk was too full.
    pub erased_copy: Option<PathBuf>,
}

impl Wal {
    /// Opens a WAL for appending, and returns its content after the snapshot record `from`. Locks every segment that
    /// it reads.
    ///
    /// If there is an incomplete record at the end, or other bytes after the last record, the last segment is first
    /// copied to `<name>.broken`, unless the disk is full. Then these bytes are removed (etcd:
    /// server/storage/wal/repair.go; etcd makes a copy only in the first case). An empty last segment gets its first
    /// records. All other records stay as they are, but those of the last segment are written again and synced. If
    /// the disk is too full for that, it happens with the next sync of new records.
    pub fn open(disk: &Arc<dyn Disk>, dir: &Path, from: &SnapshotRecord) -> Result<(Wal, Recovered), Error> {
        let dir_handle = disk.open_dir(dir).at("open", dir)?;
        let parent = disk::parent(dir);
        let parent_handle = match disk.open_dir(&parent) {
            // Another user may own the parent directory, and allow access to its subdirectories only. Then that user
            // has created `dir`, and no rename into the parent directory has to be made durable.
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
        // A segment gets its name after its first records are complete. If these are incomplete, the reason is damage
        // and not an interrupted write. An empty last segment can be repaired, if another one has the metadata.
        let lacks_metadata = replay.metadata_in.as_deref() != Some(&tail_path);
        let end = records.tail().unwrap_or(Tail::Clean(0));
        let (Tail::Clean(offset) | Tail::Torn(offset)) = end;
        if replay.metadata_in.is_none() || (lacks_metadata && end != Tail::Clean(0)) {
            return Err(Error::Truncated {
                path: tail_path,
                offset,
            });
        }
        records.check_tail()?;
        let mut recovered = replay.recovered;
        recovered.metadata = wal.metadata.clone();
        wal.offset = offset;
        wal.crc = records.crc();
        wal.state = recovered.hard_state;
        wal.last_index = replay.last_index.max(from.index);
        wal.dirty = true;
        wal.to_rewrite = 0..offset;
        match wal.rewrite_tail() {
            // On a copy-on-write file system, overwriting takes space. A full disk must not keep the member from
            // starting. The next sync tries again.
            Err(error) if error.is_no_space() => {}
            result => result?,
        }
        if end == Tail::Torn(offset) {
            recovered.torn = true;
            recovered.repaired = wal.cut_torn_end()?;
        } else {
            // A write may have lost its beginning and kept complete records after it. New records must not make them
            // reachable again, so they are erased (etcd: ZeroToEnd). The file must not end within a length field
            // either.
            let file = &wal.tail().file;
            let len = file.len().at("read the length of", &tail_path)?;
            recovered.erased = !zero_from(file, &tail_path, offset)?;
            wal.tail_has_garbage = len % LENGTH_BYTES != 0 || recovered.erased;
            if recovered.erased {
                // If the disk has lost only the length of one record, the records after it may have been
                // acknowledged.
                recovered.erased_copy = wal.copy_tail()?;
            }
            wal.clean_tail()?;
        }
        if offset == 0 {
            wal.restore_head()?;
        }
        // The caller relies on the content from now on. A process that was killed may not have synced all of it.
        let to_rewrite = std::mem::take(&mut wal.to_rewrite);
        wal.sync()?;
        wal.to_rewrite = to_rewrite;
        wal.sync_dir()?;
        if let Some(parent_handle) = parent_handle {
            parent_handle.sync().map_err(|error| poisoned(&parent, &error))?;
        }
        Ok((wal, recovered))
    }

    /// Writes the records of the last segment again, unchanged.
    ///
    /// 1. A sync fails in an earlier process. The kernel marks the pages as clean, although they are not on the disk.
    /// 2. This process reads them from the page cache. A later sync would not write them.
    /// 3. The machine crashes, and the records are lost.
    ///
    /// Earlier segments need no rewrite: each was synced before the next one was created.
    pub(crate) fn rewrite_tail(&mut self) -> Result<(), Error> {
        if self.to_rewrite.is_empty() {
            return Ok(());
        }
        let (path, file) = (self.tail().path.clone(), self.tail().file.clone());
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
        let (path, file) = (&self.tail().path, &self.tail().file);
        file.set_len(self.offset).at("shorten", path)?;
        Ok(copy)
    }

    /// Copies the last segment to `<name>.broken`, durably. Makes no copy if the disk is full, because that must not
    /// keep the member from starting.
    fn copy_tail(&mut self) -> Result<Option<PathBuf>, Error> {
        let (path, file) = (self.tail().path.clone(), self.tail().file.clone());
        let mut copy = path.as_os_str().to_owned();
        copy.push(".broken");
        let copy = PathBuf::from(copy);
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

/// Whether all bytes of the file from `offset` on are zero.
fn zero_from(file: &Arc<dyn File>, path: &Path, mut offset: u64) -> Result<bool, Error> {
    let mut buf = vec![0; COPY_BYTES];
    while let Some(data) = file.next_data(offset).at("search", path)? {
        let n = file.read_at(&mut buf, data).at("read", path)?;
        if buf[..n].iter().any(|&byte| byte != 0) {
            return Ok(false);
        }
        if n == 0 {
            break;
        }
        offset = data + n as u64;
    }
    Ok(true)
}

/// Applies the records of a WAL in order, and so finds its content (etcd: server/storage/wal/wal.go ReadAll).
pub(crate) struct Replay {
    /// Index and term of the snapshot record after which the content begins.
    from: (LogIndex, Term),
    /// The term of the entry at that index, if the WAL has one.
    term_at_from: Option<Term>,
    pub(crate) recovered: Recovered,
    metadata: Bytes,
    /// The last segment that has a metadata record.
    metadata_in: Option<Arc<Path>>,
    /// The index of the last entry, or of a snapshot record after it, if that is higher.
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

    /// The term of an entry after the snapshot record, if the records so far have it.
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
                    // The member received this snapshot from its leader, because its raft log differed. The entries
                    // after the snapshot are from the old raft log, and were never committed.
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
            // The entry replaces all later ones, including those after the snapshot record. etcd keeps the latter.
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
        // The entry of a new leader replaces all earlier entries from its index on.
        entries.truncate(position as usize);
        entries.push(entry);
        Ok(())
    }
}
