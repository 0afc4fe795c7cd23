//! Reads WAL records in order and verifies their checksums.
//!
//! The hard part is to tell an interrupted write from damage. An interrupted write was never acknowledged and can be
//! dropped, whereas dropping a damaged record could lose acknowledged data. A bad record therefore counts as
//! interrupted only if it is in the last segment and either runs past the end of the file or has a sector that is still
//! all zeros. Even then it is damage if a sync point follows, which proves that the record had been synced.
//!
//! This module never writes, and a corrupt length cannot make it allocate more than the size of the file.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use disk::{Disk, File, Open};
use types::{LogIndex, MemberId, Term};

use crate::error::At;
use crate::segment_name::{SegmentName, check_sequence, segments, segments_from};
use crate::wire::{self, LENGTH_BYTES, RawRecord, SYNC_POINT_BYTES};
use crate::{EntryKind, Error, Record};

/// How many bytes are read at a time. Payloads are slices of such a chunk, so one small entry can keep a whole chunk
/// in memory.
const CHUNK_BYTES: u64 = 256 * 1024;

/// A device writes a sector completely or not at all (etcd: server/storage/wal/decoder.go minSectorSize).
const SECTOR_BYTES: u64 = 512;

/// A record and its position.
#[derive(Clone, Debug)]
pub struct Located {
    /// The segment.
    pub path: Arc<Path>,
    /// Where the frame of the record begins.
    pub offset: u64,
    /// The type of the record, as a number.
    pub(crate) kind: i64,
    pub(crate) crc: u32,
    pub(crate) data: Bytes,
}

impl Located {
    /// Decodes the record.
    pub fn record(&self) -> Result<Record, Error> {
        let failed = |what| move |_| self.undecodable(what);
        Ok(match self.kind {
            wire::METADATA => Record::Metadata(self.data.clone()),
            wire::ENTRY => Record::Entry(wire::decode_entry(&self.data).map_err(failed("the entry"))?),
            wire::STATE => Record::State(wire::decode_state(&self.data).map_err(failed("the hard state"))?),
            wire::CRC => Record::Crc(self.crc),
            wire::SNAPSHOT => {
                Record::Snapshot(wire::decode_snapshot(&self.data).map_err(failed("the snapshot record"))?)
            }
            kind => {
                return Err(Error::UnknownRecord {
                    path: self.path.to_path_buf(),
                    offset: self.offset,
                    kind,
                });
            }
        })
    }

    /// Like `record`, but also detects a corrupted type field. `last_index` is the index of the preceding entry.
    ///
    /// The checksum doesn't cover the record type, and the type numbers of an entry and a hard state differ by a single
    /// bit. If that bit flips, an empty entry is decoded as a hard state with a vote in term 0. Conversely, a hard
    /// state is decoded as an empty membership change that overwrites earlier entries. A healthy WAL contains neither
    /// of these, so we report them as damage.
    pub(crate) fn record_after(&self, last_index: LogIndex) -> Result<Record, Error> {
        let record = self.record()?;
        let is_damaged = match &record {
            Record::State(state) => state.term == Term::ZERO && state.vote != MemberId::NONE,
            Record::Entry(entry) => {
                entry.kind != EntryKind::Normal && entry.data.is_empty() && entry.index <= last_index
            }
            _ => false,
        };
        match is_damaged {
            true => Err(self.undecodable("the type of the record")),
            false => Ok(record),
        }
    }

    pub(crate) fn undecodable(&self, what: &'static str) -> Error {
        Error::Undecodable {
            path: self.path.to_path_buf(),
            offset: self.offset,
            what,
        }
    }
}

/// How the last segment ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tail {
    /// The last record is complete and ends at this offset. It is followed by a zero length or the end of the file.
    Clean(u64),
    /// A record whose write was interrupted begins at this offset.
    Torn(u64),
}

/// A place from which a scan can resume: the start of a record and the running checksum up to that point.
#[derive(Clone)]
pub(crate) struct Position {
    pub(crate) path: Arc<Path>,
    pub(crate) offset: u64,
    pub(crate) crc: u32,
}

/// Iterates over the records of several segments, and verifies their checksums.
pub struct Records {
    waiting: VecDeque<Segment>,
    current: Option<Segment>,
    last: Option<(PathBuf, Arc<dyn File>)>,
    crc: u32,
    tail: Option<Tail>,
}

impl Records {
    /// Reads all segments of the directory. Takes no lock.
    pub fn open(disk: &dyn Disk, dir: &Path) -> Result<Records, Error> {
        let names = segments(disk, dir)?;
        if names.is_empty() {
            return Err(Error::NoSegment {
                dir: dir.to_path_buf(),
                index: LogIndex::ZERO,
            });
        }
        check_sequence(dir, &names)?;
        Records::from_names(disk, dir, &names)
    }

    /// Starts reading at the segment that holds the entry after `index`. This doesn't lock any files.
    pub fn open_from(disk: &dyn Disk, dir: &Path, index: LogIndex) -> Result<Records, Error> {
        let names = segments_from(disk, dir, index)?;
        Records::from_names(disk, dir, &names)
    }

    /// Starts reading at `at`, the position of a record that an earlier scan found.
    pub(crate) fn open_at(disk: &dyn Disk, dir: &Path, at: &Position) -> Result<Records, Error> {
        let mut names = segments(disk, dir)?;
        names.retain(|name| *dir.join(name.to_string()) >= *at.path);
        check_sequence(dir, &names)?;
        let mut records = Records::from_names(disk, dir, &names)?;
        match &mut records.current {
            Some(segment) if segment.path == at.path && at.offset <= segment.len => {
                segment.offset = at.offset
            }
            _ => return Err(std::io::Error::from(std::io::ErrorKind::NotFound)).at("open", &at.path),
        }
        records.crc = at.crc;
        Ok(records)
    }

    fn from_names(disk: &dyn Disk, dir: &Path, names: &[SegmentName]) -> Result<Records, Error> {
        let mut files = Vec::new();
        for name in names {
            let path = dir.join(name.to_string());
            let file = disk.open(&path, Open::Read).at("open", &path)?;
            files.push((path, file));
        }
        Records::from_files(files)
    }

    pub(crate) fn from_files(files: Vec<(PathBuf, Arc<dyn File>)>) -> Result<Records, Error> {
        // Read-ahead would fill the page cache with the preallocated zeros, in folios of up to 2 MiB. Each small append
        // would then dirty a whole folio, and be counted as a write of that size.
        files
            .iter()
            .for_each(|(_, file)| file.advise(disk::Advice::NoReadAhead));
        let mut waiting = VecDeque::new();
        let last = files.last().cloned();
        for (path, file) in files {
            waiting.push_back(Segment::new(path, file)?);
        }
        Ok(Records {
            current: waiting.pop_front(),
            waiting,
            last,
            crc: 0,
            tail: None,
        })
    }

    /// The next record, or `None` at the end. An interrupted write is not an error: [`Records::tail`] reports it.
    #[allow(clippy::should_implement_trait)] // With an `Iterator` of results, it is easy to skip an error.
    pub fn next(&mut self) -> Result<Option<Located>, Error> {
        while let Some(segment) = &mut self.current {
            let last = self.waiting.is_empty();
            let offset = segment.offset;
            match segment.next_frame()? {
                Frame::Record(record) => return self.accept(record, last),
                Frame::End if last => {
                    self.tail = Some(Tail::Clean(offset));
                    self.current = None;
                }
                Frame::End => self.current = self.waiting.pop_front(),
                Frame::Short if last => return self.torn(offset),
                Frame::Short => {
                    return Err(Error::Truncated {
                        path: segment.path.to_path_buf(),
                        offset,
                    });
                }
            }
        }
        Ok(None)
    }

    /// How the last segment ends. `None` until `next` has returned `None`.
    pub fn tail(&self) -> Option<Tail> {
        self.tail
    }

    /// Fails if the scan stopped early because of damage that looks like the end, and otherwise returns whether only
    /// zeros follow the last record. Call this after `next` has returned `None`.
    pub(crate) fn check_tail(&self) -> Result<bool, Error> {
        let (Some((path, file)), Some(Tail::Clean(offset) | Tail::Torn(offset))) = (&self.last, self.tail)
        else {
            return Ok(true);
        };
        let path = path.clone();
        if has_damaged_length(&**file, offset, self.crc).at("read", &path)? {
            let what = "the length of the record";
            return Err(Error::Undecodable { path, offset, what });
        }
        if next_nonzero(&**file, offset).at("read", &path)?.is_none() {
            return Ok(true);
        }
        if !has_sync_point_after(&**file, offset).at("read", &path)? {
            return Ok(false);
        }
        // A running member may have written both the record and the sync point since we looked.
        let mut again = Records::from_files(vec![(path.clone(), file.clone())])?;
        again.crc = self.crc;
        again
            .current
            .iter_mut()
            .for_each(|segment| segment.offset = offset.min(segment.len));
        again.next()?.map(|_| false).ok_or(Error::Lost { path, offset })
    }

    /// Reads one segment from the device instead of the page cache. `crc` is the checksum at the end of the previous
    /// segment, or zero if that is unknown.
    pub(crate) fn from_device(path: PathBuf, file: Arc<dyn File>, crc: u32) -> Result<Records, Error> {
        let mut records = Records::from_files(vec![(path, file)])?;
        records.crc = crc;
        records
            .current
            .iter_mut()
            .for_each(|segment| segment.reads_device = true);
        Ok(records)
    }

    /// Where the next record begins.
    pub(crate) fn offset(&self) -> u64 {
        match (&self.current, self.tail) {
            (Some(segment), _) => segment.offset,
            (None, Some(Tail::Clean(offset) | Tail::Torn(offset))) => offset,
            (None, None) => 0,
        }
    }

    /// The checksum after the last record.
    pub(crate) fn crc(&self) -> u32 {
        self.crc
    }

    fn torn(&mut self, offset: u64) -> Result<Option<Located>, Error> {
        self.tail = Some(Tail::Torn(offset));
        self.current = None;
        Ok(None)
    }

    fn accept(&mut self, frame: RawFrame, last: bool) -> Result<Option<Located>, Error> {
        let path = match &self.current {
            Some(segment) => segment.path.clone(),
            None => return Ok(None),
        };
        let torn = || last && is_torn(&frame.padded, frame.offset + LENGTH_BYTES);
        let Ok(raw) = wire::decode_record(&frame.padded[..frame.len]) else {
            if torn() {
                return self.torn(frame.offset);
            }
            return Err(Error::Undecodable {
                path: path.to_path_buf(),
                offset: frame.offset,
                what: "the record",
            });
        };
        let RawRecord { kind, crc, data } = raw;
        let data = frame.padded.slice(data);
        let mismatch = |computed| Error::Checksum {
            path: path.to_path_buf(),
            offset: frame.offset,
            stored: crc,
            computed,
        };
        if kind == wire::CRC {
            // A checksum record repeats the running checksum from the end of the previous segment, so the two must
            // match. We skip the comparison at the start of a scan (`self.crc` is zero), because we haven't read the
            // previous segment.
            if self.crc != 0 && self.crc != crc {
                return Err(mismatch(self.crc));
            }
            self.crc = crc;
        } else {
            let computed = crc32c::crc32c_append(self.crc, &data);
            if computed != crc {
                if torn() {
                    return self.torn(frame.offset);
                }
                return Err(mismatch(computed));
            }
            self.crc = computed;
        }
        Ok(Some(Located {
            path,
            offset: frame.offset,
            kind,
            crc,
            data,
        }))
    }
}

/// Whether a bad record looks like an interrupted write. Preallocated space is all zeros, so we look for a disk sector
/// in which the record's bytes are all still zero (etcd: server/storage/wal/decoder.go isTornEntry).
fn is_torn(mut record: &[u8], mut offset: u64) -> bool {
    while !record.is_empty() {
        let in_sector = (SECTOR_BYTES - offset % SECTOR_BYTES).min(record.len() as u64);
        let (part, rest) = record.split_at(in_sector as usize);
        if part.iter().all(|&byte| byte == 0) {
            return true;
        }
        record = rest;
        offset += in_sector;
    }
    false
}

/// Checks whether the last segment only appears to end at `offset` because the length field of an intact record is
/// damaged. `crc` is the running checksum up to `offset`.
///
/// etcd mistakes such damage for an interrupted write, and drops all later records.
fn has_damaged_length(file: &dyn File, offset: u64, crc: u32) -> std::io::Result<bool> {
    if !offset.is_multiple_of(LENGTH_BYTES) {
        return Ok(true);
    }
    let start = offset + LENGTH_BYTES;
    // If the length field and its record are in different sectors, a crash may have persisted the record without its
    // length. That is an ordinary interrupted write, so don't report it as damage.
    if start.is_multiple_of(SECTOR_BYTES) {
        return Ok(false);
    }
    let mut field = [0; LENGTH_BYTES as usize];
    let mut head = [0; 16];
    // Read the record before its length. In the opposite order, a record that a running member appends between the two
    // reads would appear to have lost its length.
    file.read_at(&mut head, start)?;
    file.read_at(&mut field, offset)?;
    let Some(record) = wire::decode_record_head(&head) else {
        return Ok(false);
    };
    let len = record.data.end as u64;
    let size = (len, len.next_multiple_of(LENGTH_BYTES) - len);
    if wire::frame_size(u64::from_le_bytes(field)) == size || start + len > file.len()? {
        return Ok(false);
    }
    let mut data = vec![0; record.data.len()];
    file.read_at(&mut data, start + record.data.start as u64)?;
    Ok(crc32c::crc32c_append(crc, &data) == record.crc)
}

/// The position of the first byte from `offset` on that isn't zero.
fn next_nonzero(file: &dyn File, mut offset: u64) -> std::io::Result<Option<u64>> {
    let mut buf = vec![0; CHUNK_BYTES as usize];
    while let Some(data) = file.next_data(offset)? {
        // Reserved space counts as data once it is in the page cache. If a read ended within a page, the rest of that
        // page would lead to the next read, and so on to the end of the segment.
        let to_boundary = (CHUNK_BYTES - data % CHUNK_BYTES) as usize;
        match file.read_at(&mut buf[..to_boundary], data)? {
            0 => break,
            len if buf[..len].iter().fold(0, |all, byte| all | byte) == 0 => offset = data + len as u64,
            _ => {
                let zeros = buf.iter().take_while(|&&byte| byte == 0).count();
                return Ok(Some(data + zeros as u64));
            }
        }
    }
    Ok(None)
}

/// A sync point at `offset` itself counts too, unless its length is in another sector, since that length must be damaged.
fn has_sync_point_after(file: &dyn File, offset: u64) -> std::io::Result<bool> {
    let is_split = (offset + LENGTH_BYTES).is_multiple_of(SECTOR_BYTES);
    let mut buf = vec![0; CHUNK_BYTES as usize];
    let mut next = offset + LENGTH_BYTES * u64::from(is_split);
    while let Some(data) = next_nonzero(file, next)? {
        // The damage may have zeroed the length that precedes this byte.
        let start = next.max((data - data % LENGTH_BYTES).saturating_sub(LENGTH_BYTES));
        let len = file.read_at(&mut buf, start)?;
        let mut frames = buf[..len]
            .windows(SYNC_POINT_BYTES)
            .enumerate()
            .step_by(LENGTH_BYTES as usize);
        if frames.any(|(at, frame)| wire::is_sync_point(frame, start + at as u64)) {
            return Ok(true);
        }
        if len < buf.len() {
            break;
        }
        next = start + (len - SYNC_POINT_BYTES) as u64;
    }
    Ok(false)
}

struct RawFrame {
    offset: u64,
    /// The size of the record without its padding.
    len: usize,
    padded: Bytes,
}

enum Frame {
    Record(RawFrame),
    /// A length of zero, or the end of the file.
    End,
    /// A frame that is longer than the rest of the file.
    Short,
}

/// Reads one segment in chunks.
struct Segment {
    path: Arc<Path>,
    file: Arc<dyn File>,
    len: u64,
    offset: u64,
    chunk: Bytes,
    chunk_offset: u64,
    reads_device: bool,
}

impl Segment {
    fn new(path: PathBuf, file: Arc<dyn File>) -> Result<Segment, Error> {
        let len = file.len().at("read the length of", &path)?;
        Ok(Segment {
            path: path.into(),
            file,
            len,
            offset: 0,
            chunk: Bytes::new(),
            chunk_offset: 0,
            reads_device: false,
        })
    }

    fn next_frame(&mut self) -> Result<Frame, Error> {
        let left = self.len - self.offset;
        if left == 0 {
            return Ok(Frame::End);
        }
        if left < LENGTH_BYTES {
            return Ok(Frame::Short);
        }
        let mut field = [0; LENGTH_BYTES as usize];
        field.copy_from_slice(&self.bytes(self.offset, LENGTH_BYTES)?);
        let field = u64::from_le_bytes(field);
        if field == 0 {
            return Ok(Frame::End);
        }
        let (len, padding) = wire::frame_size(field);
        if len + padding > left - LENGTH_BYTES {
            return Ok(Frame::Short);
        }
        let offset = self.offset;
        let padded = self.bytes(offset + LENGTH_BYTES, len + padding)?;
        self.offset += LENGTH_BYTES + len + padding;
        Ok(Frame::Record(RawFrame {
            offset,
            len: len as usize,
            padded,
        }))
    }

    /// Returns a part of the file. Reads a new chunk if the current one does not have all of it.
    fn bytes(&mut self, offset: u64, len: u64) -> Result<Bytes, Error> {
        let start = offset.wrapping_sub(self.chunk_offset);
        let held = self.chunk.len() as u64;
        if offset >= self.chunk_offset && start <= held && len <= held - start {
            return Ok(self.chunk.slice(start as usize..(start + len) as usize));
        }
        let wanted = len.max(CHUNK_BYTES).min(self.len - offset);
        let mut chunk = vec![0; wanted as usize];
        let read = match self.reads_device {
            true => self.file.read_from_device(&mut chunk, offset),
            false => self.file.read_at(&mut chunk, offset),
        };
        let n = read.at("read", &self.path)?;
        chunk.truncate(n);
        if (n as u64) < len {
            // Another process has truncated the file since it was opened.
            return Err(Error::Truncated {
                path: self.path.to_path_buf(),
                offset: self.offset,
            });
        }
        self.chunk = Bytes::from(chunk);
        self.chunk_offset = offset;
        Ok(self.chunk.slice(..len as usize))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SEGMENT_BYTES;

    /// On ext4 and XFS, `next_data` reveals how much of the reserved space has been read.
    #[test]
    fn the_search_for_data_does_not_read_all_the_reserved_space() -> std::io::Result<()> {
        let folder = tempfile::tempdir()?;
        let path = folder.path().join("segment");
        std::fs::write(&path, [1; 80])?;
        let file = disk::RealDisk.open(&path, disk::Open::Write)?;
        file.allocate(SEGMENT_BYTES)?;
        file.advise(disk::Advice::NoReadAhead);
        let before = file.next_data(SEGMENT_BYTES / 2)?;
        assert_eq!(next_nonzero(&*file, 80)?, None);
        assert!(!has_sync_point_after(&*file, 40)?);
        assert_eq!(file.next_data(SEGMENT_BYTES / 2)?, before);

        file.write_at(&[1], SEGMENT_BYTES - 1)?;
        assert_eq!(next_nonzero(&*file, 80)?, Some(SEGMENT_BYTES - 1));
        Ok(())
    }
}
