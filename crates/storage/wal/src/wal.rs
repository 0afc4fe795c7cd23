//! The write path of the WAL: appending records, syncing them and starting new segments.
//!
//! Failed writes and failed syncs are handled differently. A failed write can be retried once its partial bytes have
//! been erased, which lets a member survive a full disk. A failed sync is never retried, because the kernel may already
//! have dropped the unwritten data, and a second sync would then report success for data that is lost. The WAL becomes
//! poisoned instead, and refuses all further writes.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use disk::{Dir, Disk, File, Lock, Open};
use types::LogIndex;

use crate::error::{At, is_out_of_space, poisoned};
use crate::segment_name::{JOIN_MARKER, SegmentName, awaits_join, exists};
use crate::spare::{Spare, SpareJob};
use crate::wire::{Encoder, LENGTH_BYTES};
use crate::zero_fill::ZeroFill;
use crate::{Entry, Error, HardState, SEGMENT_BYTES, SnapshotRecord};

/// The buffer for encoded records is freed after a save if it is larger than this.
const BUFFER_KEPT_BYTES: usize = 4 * 1024 * 1024;

/// The number of bytes that [`Wal::check_in_place`] reads back from the end of a write.
const SAMPLE_BYTES: usize = 24;

/// An open WAL, locked and ready for appending.
///
/// [`Wal::append`] writes records, [`Wal::sync`] makes them durable, and [`Wal::cut_if_full`] starts a new segment when
/// needed. [`Wal::save`] combines all three according to etcd's rules.
///
/// A failed append can be retried, for example after a full disk. The next write erases whatever the failed append left
/// in the file, but if the member crashes before then, some of those records may be read at the next start.
///
/// A failed sync is final: every later attempt to append, sync or start a segment returns [`Error::Poisoned`].
pub struct Wal {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    /// An open handle to `dir`, kept so that we can sync the directory even when the process has run out of file
    /// descriptors.
    pub(crate) dir_handle: Arc<dyn Dir>,
    /// The locked segments, oldest first. Records are appended to the last one. Never empty.
    pub(crate) segments: Vec<Segment>,
    /// The end of the last record in the last segment.
    pub(crate) offset: u64,
    /// The running checksum up to `offset`.
    pub(crate) crc: u32,
    pub(crate) metadata: Bytes,
    /// The latest hard state, which may not have been written yet (see `state_deferred`).
    pub(crate) state: HardState,
    /// Whether `state` is still waiting to be written. We defer the write when only the commit index has changed.
    pub(crate) state_deferred: bool,
    /// The index of the last entry or of a snapshot record written after it, whichever is higher.
    pub(crate) last_index: LogIndex,
    /// Whether something was written since the last sync.
    pub(crate) dirty: bool,
    /// The part of the last segment that `rewrite_tail` must write again before the next sync.
    pub(crate) to_rewrite: Range<u64>,
    /// Whether a failed write may have left bytes after `offset`.
    pub(crate) tail_has_garbage: bool,
    pub(crate) poisoned: Option<(PathBuf, String)>,
    pub(crate) no_sync: bool,
    writes_sync_points: bool,
    pub(crate) segment_bytes: u64,
    pub(crate) spare: Option<Spare>,
    /// Whether a job returned by `spare_job` is still outstanding. Its file must not be used until the job has
    /// finished.
    pub(crate) spare_in_progress: bool,
    /// The number of jobs that `spare_job` has returned.
    pub(crate) spare_jobs: u64,
    zero_fill: ZeroFill,
    pub(crate) buf: Vec<u8>,
    /// A sample of the last bytes written to each locked segment, oldest segment first. [`Wal::check_in_place`] reads
    /// these bytes back to detect changes by other programs.
    samples: Vec<Sample>,
    /// The newest entry of `samples` at the time of the previous `check_in_place` call.
    ///
    /// Suppose that another program truncates the segment, and our next write extends it again. The bytes of that
    /// latest write are then intact, so only this older sample reveals the hole before them.
    checked_sample: Option<Sample>,
}

/// The last bytes of a write and their location in a segment. We read them back later to detect whether another program
/// has changed the segment. These bytes normally include the checksum of a hard state record.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Sample {
    segment: SegmentName,
    offset: u64,
    bytes: [u8; SAMPLE_BYTES],
}

pub(crate) struct Segment {
    pub(crate) name: SegmentName,
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn File>,
}

/// The result of [`Wal::save`].
#[derive(Debug, Default)]
pub struct Saved {
    /// Whether everything passed to the WAL so far is durable.
    pub synced: bool,
    /// Whether a new segment has begun.
    pub cut: bool,
    /// The error that kept us from starting a new segment, if any. No data is lost in that case: the current segment
    /// keeps growing, and the next save tries again.
    pub cut_failed: Option<Error>,
}

impl Wal {
    /// Creates a durable WAL that contains `metadata` and a snapshot record at index 0. The name of `dir` is made
    /// durable too, but the caller is responsible for making the name of its parent directory durable.
    ///
    /// Fails if `dir` already contains a WAL, and otherwise removes any files in `dir`. As an exception, if `dir`
    /// contains [`JOIN_MARKER`], only the marker is removed.
    pub fn create(disk: &Arc<dyn Disk>, dir: &Path, metadata: &[u8]) -> Result<Wal, Error> {
        Wal::create_with(disk, dir, metadata, None, &[])
    }

    /// Like [`Wal::create`], but also writes the first entries atomically. A crash leaves either no WAL or a WAL with
    /// these entries, so a new member never has a WAL that lacks the initial membership.
    pub fn create_with(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        metadata: &[u8],
        state: Option<&HardState>,
        entries: &[Entry],
    ) -> Result<Wal, Error> {
        // Strip any trailing slash. We append `.tmp` to this path below, and with a slash the temporary directory would
        // end up inside `dir`.
        let dir = dir.components().as_path();
        if exists(&**disk, dir)? && !awaits_join(&**disk, dir) {
            return Err(Error::Exists {
                dir: dir.to_path_buf(),
            });
        }
        // The WAL is created under another name and then renamed, so that a crash leaves a complete WAL or none.
        let mut tmp = dir.as_os_str().to_owned();
        tmp.push(".tmp");
        let tmp = PathBuf::from(tmp);
        disk.remove_dir_all(&tmp).at("remove", &tmp)?;
        let result = Wal::create_in(disk, dir, &tmp, metadata, state, entries);
        if result.is_err() {
            let _ = disk.remove_dir_all(&tmp);
        }
        result
    }

    fn create_in(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        tmp: &Path,
        metadata: &[u8],
        state: Option<&HardState>,
        entries: &[Entry],
    ) -> Result<Wal, Error> {
        disk.create_dir_all(tmp).at("create", tmp)?;
        let dir_handle = disk.open_dir(tmp).at("open", tmp)?;
        let parent = disk::parent(dir);
        let parent_handle = disk.open_dir(&parent).at("open", &parent)?;
        let name = SegmentName {
            sequence: 0,
            index: LogIndex::ZERO,
        };
        let path = tmp.join(name.to_string());
        let file = disk.open(&path, Open::CreateNew).at("create", &path)?;
        if !file.try_lock(Lock::Segment).at("lock", &path)? {
            return Err(Error::Locked { path });
        }
        file.allocate(SEGMENT_BYTES).at("reserve space for", &path)?;
        let mut wal = Wal::with_segments(
            disk,
            tmp,
            dir_handle,
            vec![Segment { name, path, file }],
            metadata,
        );
        wal.encode(|encoder| {
            encoder.crc_record();
            encoder.metadata(metadata);
            encoder.snapshot(&SnapshotRecord::default());
        })?;
        wal.append(state, entries)?;
        wal.sync()?;
        wal.sync_dir()?;

        let marker = dir.join(JOIN_MARKER);
        if disk.metadata(&marker).at("look at", &marker)?.is_some() {
            return wal.replace_marker(dir, &marker);
        }
        disk.remove_dir_all(dir).at("remove", dir)?;
        disk.rename(tmp, dir).at("rename to", dir)?;
        if let Err(error) = parent_handle.sync() {
            let error = wal.poison(&parent, &error);
            // The sync failed, so a crash could still undo the rename that put the WAL in place. Move the WAL aside to
            // keep the next start from relying on it.
            let _ = crate::segment_name::broken_path(&**disk, dir).map(|broken| disk.rename(dir, &broken));
            return Err(error);
        }
        wal.dir = dir.to_path_buf();
        wal.segments[0].path = dir.join(name.to_string());
        Ok(wal)
    }

    /// Moves the new WAL's first segment into `dir`, and only then removes the join marker. The order matters: if a
    /// crash left `dir` with neither a segment nor the marker, the next start could bootstrap an empty cluster.
    fn replace_marker(mut self, dir: &Path, marker: &Path) -> Result<Wal, Error> {
        let tmp = std::mem::replace(&mut self.dir, dir.to_path_buf());
        self.dir_handle = self.disk.open_dir(dir).at("open", dir)?;
        let path = dir.join(self.segments[0].name.to_string());
        self.disk
            .rename(&self.segments[0].path, &path)
            .at("rename to", &path)?;
        self.segments[0].path = path;
        self.sync_dir()?;
        self.disk.remove_dir_all(marker).at("remove", marker)?;
        self.sync_dir()?;
        self.disk.remove_dir_all(&tmp).at("remove", &tmp)?;
        Ok(self)
    }

    pub(crate) fn with_segments(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        dir_handle: Arc<dyn Dir>,
        segments: Vec<Segment>,
        metadata: &[u8],
    ) -> Wal {
        Wal {
            disk: disk.clone(),
            dir: dir.to_path_buf(),
            dir_handle,
            segments,
            offset: 0,
            crc: 0,
            metadata: Bytes::copy_from_slice(metadata),
            state: HardState::default(),
            state_deferred: false,
            last_index: LogIndex::ZERO,
            dirty: false,
            tail_has_garbage: false,
            poisoned: None,
            no_sync: false,
            writes_sync_points: false,
            segment_bytes: SEGMENT_BYTES,
            spare: None,
            spare_in_progress: false,
            spare_jobs: 0,
            zero_fill: ZeroFill::new(),
            to_rewrite: 0..0,
            buf: Vec::new(),
            samples: Vec::new(),
            checked_sample: None,
        }
    }

    /// Writes entries and a hard state without syncing them. Returns whether the caller must call [`Wal::sync`] before
    /// the member acknowledges them (etcd: raft/rawnode.go MustSync).
    ///
    /// If there are no entries and only the commit index has changed, the hard state is deferred until the next write
    /// or sync.
    ///
    /// # Panics
    /// If the entries would leave a gap in the log. They must either continue the log or replace some of its entries.
    pub fn append(&mut self, state: Option<&HardState>, entries: &[Entry]) -> Result<bool, Error> {
        self.check_poison()?;
        let mut last = self.last_index;
        for entry in entries {
            // Fail now, because a gap would otherwise go unnoticed until it prevented the next start.
            assert!(
                entry.index <= last.saturating_add(1),
                "entry {} cannot follow entry {last} in the WAL",
                entry.index
            );
            last = entry.index;
        }
        let state = state.copied().filter(|state| *state != HardState::default());
        let must_sync = !entries.is_empty()
            || state.is_some_and(|new| (new.term, new.vote) != (self.state.term, self.state.vote));
        if !must_sync {
            if let Some(new) = state.filter(|new| *new != self.state) {
                self.state = new;
                self.state_deferred = true;
            }
            return Ok(false);
        }
        // If an earlier call postponed writing its hard state, write that state before the entries. This isn't needed
        // if the caller has passed a newer hard state.
        let before = (state.is_none() && self.state_deferred).then_some(self.state);
        self.encode(|encoder| {
            if let Some(state) = &before {
                encoder.state(state);
            }
            for entry in entries {
                encoder.entry(entry);
            }
            if let Some(state) = &state {
                encoder.state(state);
            }
        })?;
        self.state_deferred = false;
        self.state = state.unwrap_or(self.state);
        self.last_index = last;
        Ok(true)
    }

    /// Makes all appended records durable. This takes one `fdatasync`, or none if there is nothing new.
    pub fn sync(&mut self) -> Result<(), Error> {
        self.check_poison()?;
        self.write_deferred_state()?;
        self.sync_written()
    }

    /// Fills the space for the next records with zeros where that makes their syncs quicker. Call it after each sync,
    /// once the records have been reported. It is optional, and never changes what a reader of the WAL sees.
    pub fn fill_ahead(&mut self) {
        if self.no_sync || self.tail_has_garbage || self.poisoned.is_some() {
            return;
        }
        if let Some(range) = self.zero_fill.next(self.offset) {
            self.tail().file.fill_with_zeros(range);
        }
    }

    /// Checks that a restart would find the records written so far.
    ///
    /// Writes and syncs keep succeeding even after another program has deleted or replaced a segment. Call this after
    /// each sync, before acknowledging the synced records. The check is cheap, since the kernel answers its few system
    /// calls from memory.
    ///
    /// # Errors
    /// Returns [`Error::Displaced`] if a segment that is still needed is gone or its content has changed. An I/O error
    /// during the check proves nothing either way and is ignored.
    pub fn check_in_place(&mut self) -> Result<(), Error> {
        let earlier = self
            .checked_sample
            .filter(|sample| !self.samples.contains(sample));
        for segment in &self.segments {
            let is_lost = |sample: &Sample| {
                let mut found = [0; SAMPLE_BYTES];
                let read = segment.file.read_at(&mut found, sample.offset);
                read.is_ok_and(|len| found[..len] != sample.bytes)
            };
            let samples = self.samples.iter().chain(&earlier);
            let how = if matches!(segment.file.is_at(&segment.path), Ok(false)) {
                "deleted, moved or replaced"
            } else if samples
                .filter(|sample| sample.segment == segment.name)
                .any(is_lost)
            {
                "truncated or overwritten"
            } else {
                continue;
            };
            let path = segment.path.clone();
            return Err(Error::Displaced { path, how });
        }
        self.checked_sample = self.samples.last().copied();
        Ok(())
    }

    /// Appends, syncs if necessary, and begins a new segment if the current one is full (etcd:
    /// server/storage/wal/wal.go Save).
    ///
    /// This can fail after the append has succeeded. A retry then sees an unchanged hard state and may not sync, so
    /// check [`Saved::synced`] after a retry to find out whether the records are durable.
    pub fn save(&mut self, state: Option<&HardState>, entries: &[Entry]) -> Result<Saved, Error> {
        let mut saved = Saved::default();
        if self.append(state, entries)? {
            self.sync()?;
        }
        match self.cut_if_full() {
            Ok(cut) => saved.cut = cut,
            Err(error) if error.is_poison() => return Err(error),
            Err(error) => saved.cut_failed = Some(error),
        }
        self.fill_ahead();
        saved.synced = !self.dirty && !self.state_deferred;
        Ok(saved)
    }

    /// Writes a snapshot record and makes it durable, along with everything before it.
    ///
    /// If [`Wal::append`] has postponed writing a hard state, that state is written first. This is necessary because a
    /// snapshot record is only valid once the commit index stored in the WAL has reached the snapshot's index.
    pub fn save_snapshot_record(&mut self, snapshot: &SnapshotRecord) -> Result<(), Error> {
        self.check_poison()?;
        if snapshot.index > LogIndex::ZERO && snapshot.conf_state.is_none() {
            return Err(Error::SnapshotRecordIncomplete {
                index: snapshot.index,
            });
        }
        let before = self.state_deferred.then_some(self.state);
        self.encode(|encoder| {
            if let Some(state) = &before {
                encoder.state(state);
            }
            encoder.snapshot(snapshot);
        })?;
        self.state_deferred = false;
        self.last_index = self.last_index.max(snapshot.index);
        self.sync()
    }

    /// Begins a new segment if the current one is full, and returns whether it did. After an error other than
    /// [`Error::Poisoned`], the current segment stays in use.
    pub fn cut_if_full(&mut self) -> Result<bool, Error> {
        if self.offset < self.segment_bytes {
            return Ok(false);
        }
        self.cut().map(|()| true)
    }

    /// Begins a new segment (etcd: server/storage/wal/wal.go cut).
    pub(crate) fn cut(&mut self) -> Result<(), Error> {
        self.check_poison()?;
        self.prepare_spare()?;
        // This segment must be fully durable before the next one exists. Otherwise a crash could leave a gap between
        // them, which the next start would report as damage.
        self.clean_tail()?;
        self.dirty |= !self.to_rewrite.is_empty();
        self.sync_written()?;
        let tail = self.tail();
        let Some(sequence) = tail.name.sequence.checked_add(1) else {
            return Err(Error::Undecodable {
                path: tail.path.clone(),
                offset: 0,
                what: "the sequence number of its successor",
            });
        };
        let name = SegmentName {
            sequence,
            index: self.last_index.saturating_add(1),
        };
        tail.file.set_len(self.offset).at("shorten", &tail.path)?;

        // Take the preallocated file out of `self.spare` now, so that it is never used again even if one of the steps
        // below fails.
        let spare = self.spare.take().expect("a spare was just prepared");
        let (offset, crc) = self.write_head(&spare.path, &spare.file)?;
        let path = self.dir.join(name.to_string());
        if let Err(error) = self.disk.rename(&spare.path, &path) {
            if is_out_of_space(&error) {
                return Err(error).at("rename to", &path);
            }
            // The rename may have taken effect despite the error. If so, appending more records to the old segment
            // would contradict the new segment's header.
            return Err(self.poison(&path, &error));
        }
        self.sync_dir()?;
        self.segments.push(Segment {
            name,
            path,
            file: spare.file,
        });
        self.offset = offset;
        self.crc = crc;
        self.state_deferred = false;
        self.zero_fill = ZeroFill::new();
        Ok(())
    }

    /// Writes and syncs the header records of a segment: the running checksum, the metadata and the hard state. Returns
    /// the offset and the checksum after them.
    fn write_head(&mut self, path: &Path, file: &Arc<dyn File>) -> Result<(u64, u32), Error> {
        self.buf.clear();
        let mut encoder = Encoder {
            buf: &mut self.buf,
            crc: self.crc,
        };
        encoder.crc_record();
        encoder.metadata(&self.metadata);
        if self.state != HardState::default() {
            encoder.state(&self.state);
        }
        let crc = encoder.crc;
        file.write_at(&self.buf, 0).at("write", path)?;
        self.sync_file(file, path)?;
        Ok((self.buf.len() as u64, crc))
    }

    /// Writes the header records into the last segment, which recovery found empty.
    pub(crate) fn restore_head(&mut self) -> Result<(), Error> {
        let path = self.tail().path.clone();
        let file = self.tail().file.clone();
        (self.offset, self.crc) = self.write_head(&path, &file)?;
        Ok(())
    }

    /// Unlocks the segments that hold only entries below `index`, so that [`crate::purge()`] may remove them (etcd:
    /// server/storage/wal/wal.go ReleaseLockTo).
    pub fn release_to(&mut self, index: LogIndex) {
        let first_after = self
            .segments
            .iter()
            .position(|segment| segment.name.index >= index);
        let keep_from = first_after.unwrap_or(self.segments.len()).saturating_sub(1);
        self.segments.drain(..keep_from);
        let oldest = self.segments[0].name;
        self.samples.retain(|sample| sample.segment >= oldest);
    }

    /// Returns a job that creates the file of the next segment, unless there is a spare or an unfinished job. Run it
    /// on any thread, then call [`Wal::put_spare`] or [`Wal::spare_failed`].
    pub fn spare_job(&mut self) -> Option<SpareJob> {
        if self.spare.is_some() || self.spare_in_progress {
            return None;
        }
        let path = self.spare_path();
        self.spare_in_progress = true;
        self.spare_jobs += 1;
        Some(SpareJob::new(&self.disk, path, self.segment_bytes))
    }

    /// Stores the preallocated file that a [`SpareJob`] has created, for use as the next segment.
    pub fn put_spare(&mut self, spare: Spare) {
        self.spare_in_progress = false;
        if self.spare.is_none() {
            self.spare = Some(spare);
        }
    }

    /// Reports that a job has failed, so that [`Wal::spare_job`] can return another.
    pub fn spare_failed(&mut self) {
        self.spare_in_progress = false;
    }

    /// Creates the file for the next segment on the calling thread, unless a spare is already available.
    pub fn prepare_spare(&mut self) -> Result<(), Error> {
        if self.spare.is_none() {
            let job = SpareJob::new(&self.disk, self.spare_path(), self.segment_bytes);
            self.spare = Some(job.run()?);
        }
        Ok(())
    }

    /// The path at which to preallocate the next segment's file. It always differs from the path that an unfinished
    /// `SpareJob` uses. Otherwise that job could truncate the file after we had turned it into a segment.
    fn spare_path(&self) -> PathBuf {
        self.dir.join(format!("{}.tmp", self.spare_jobs % 2))
    }

    /// The IDs of the member and its cluster, as given to [`Wal::create`].
    pub fn metadata(&self) -> &Bytes {
        &self.metadata
    }

    /// The index of the last entry or of a snapshot record written after it, whichever is higher.
    pub fn last_index(&self) -> LogIndex {
        self.last_index
    }

    /// The last hard state.
    pub fn hard_state(&self) -> HardState {
        self.state
    }

    /// Turns off the syncs of segment files (`--unsafe-no-fsync`). The directory is still synced for each new segment.
    pub fn set_unsafe_no_sync(&mut self) {
        self.no_sync = true;
    }

    /// Makes the first write after each sync begin with a sync point, so that later damage to the synced records can't
    /// pass for an interrupted write. Without this, the files are byte for byte what etcd would write.
    pub fn enable_sync_points(&mut self) {
        self.writes_sync_points = true;
    }

    /// Writes the sync point that is due, instead of waiting for the next records. The sync point itself needs no sync.
    pub fn write_sync_point(&mut self) -> Result<(), Error> {
        self.check_poison()?;
        match self.needs_sync_point() {
            true => self.encode(|_| {}),
            false => Ok(()),
        }
    }

    fn needs_sync_point(&self) -> bool {
        self.writes_sync_points && !self.no_sync && !self.dirty && self.to_rewrite.is_empty()
    }

    /// Overrides the default segment size of [`SEGMENT_BYTES`], for tests and the simulator. etcd can read segments of
    /// any size.
    pub fn set_segment_bytes(&mut self, bytes: u64) {
        self.segment_bytes = bytes;
    }

    /// Writes any deferred hard state and syncs. Also removes the spare and erases the leftovers of a failed write.
    pub fn close(mut self) -> Result<(), Error> {
        let mut result = self.sync().and_then(|()| self.write_sync_point());
        if !matches!(&result, Err(error) if error.is_poison()) {
            result = self.clean_tail().and(result);
        }
        if let Some(spare) = self.spare.take() {
            // If the removal fails, the next spare overwrites the file.
            let _ = self.disk.remove_file(&spare.path);
        }
        result
    }

    pub(crate) fn tail(&self) -> &Segment {
        self.segments.last().expect("a WAL always has a last segment")
    }

    fn write_deferred_state(&mut self) -> Result<(), Error> {
        if self.state_deferred {
            let state = self.state;
            self.encode(|encoder| encoder.state(&state))?;
            self.state_deferred = false;
        }
        Ok(())
    }

    /// Encodes records and appends them with one write. If the write fails, the offset and the checksum stay as they
    /// were, but some of the bytes may be in the file until `clean_tail` erases them.
    fn encode(&mut self, records: impl FnOnce(&mut Encoder<'_>)) -> Result<(), Error> {
        self.clean_tail()?;
        self.buf.clear();
        let needs_sync_point = self.needs_sync_point();
        let mut encoder = Encoder {
            buf: &mut self.buf,
            crc: self.crc,
        };
        if needs_sync_point {
            encoder.sync_point(self.offset);
        }
        records(&mut encoder);
        let crc = encoder.crc;
        let tail = self.tail();
        if let Err(error) = tail.file.write_at(&self.buf, self.offset) {
            let is_disk_full = is_out_of_space(&error);
            let result = Err(error).at("write", &tail.path);
            self.tail_has_garbage = true;
            if !is_disk_full {
                // Erase the partly written records straight away. There may be no later write to do it, and they could
                // look like damage at the next start. If erasing fails too, we report the original error, which is more
                // useful.
                let _ = self.clean_tail();
            }
            return result;
        }
        let segment = tail.name;
        self.offset += self.buf.len() as u64;
        if let Some(&bytes) = self.buf.last_chunk() {
            let offset = self.offset - SAMPLE_BYTES as u64;
            self.samples.retain(|sample| sample.segment != segment);
            self.samples.push(Sample {
                segment,
                offset,
                bytes,
            });
        }
        self.crc = crc;
        self.dirty = true;
        if self.buf.capacity() > BUFFER_KEPT_BYTES {
            self.buf = Vec::new();
        }
        Ok(())
    }

    /// Durably erases whatever a failed write left after `offset`. Otherwise a shorter write would cover only part of
    /// those bytes, and the rest could be read as further records.
    pub(crate) fn clean_tail(&mut self) -> Result<(), Error> {
        if !self.tail_has_garbage {
            return Ok(());
        }
        let tail = self.tail();
        let path = tail.path.clone();
        let file = tail.file.clone();
        let len = file.len().at("read the length of", &path)?;
        file.set_len(self.offset).at("shorten", &path)?;
        match file.allocate(len - len % LENGTH_BYTES) {
            Ok(()) => {}
            // Doing without the preallocated space is fine, because appends extend the file as needed.
            Err(error) if is_out_of_space(&error) => {}
            Err(error) => return Err(error).at("reserve space for", &path),
        }
        self.sync_file(&file, &path)?;
        self.tail_has_garbage = false;
        // The sync above also made all appended records durable, so no further sync is needed. The exception is when
        // `rewrite_tail` still has records to write again.
        self.dirty &= !self.to_rewrite.is_empty();
        Ok(())
    }

    fn sync_written(&mut self) -> Result<(), Error> {
        if self.dirty {
            self.rewrite_tail()?;
            let tail = self.tail();
            let path = tail.path.clone();
            let file = tail.file.clone();
            self.sync_file(&file, &path)?;
            self.dirty = false;
            self.zero_fill.count_sync();
        }
        Ok(())
    }

    pub(crate) fn sync_file(&mut self, file: &Arc<dyn File>, path: &Path) -> Result<(), Error> {
        if self.no_sync {
            return Ok(());
        }
        file.sync_data().map_err(|error| self.poison(path, &error))
    }

    pub(crate) fn sync_dir(&mut self) -> Result<(), Error> {
        let synced = self.dir_handle.sync();
        synced.map_err(|error| self.poison(&self.dir.clone(), &error))
    }

    fn poison(&mut self, path: &Path, error: &io::Error) -> Error {
        self.poisoned = Some((path.to_path_buf(), error.to_string()));
        poisoned(path, error)
    }

    fn check_poison(&self) -> Result<(), Error> {
        match &self.poisoned {
            None => Ok(()),
            Some((path, reason)) => Err(Error::Poisoned {
                path: path.clone(),
                reason: reason.clone(),
            }),
        }
    }
}
