//! Extracts the intact records from a damaged WAL. A member never starts directly from them.
//!
//! Normal reading stops at the first damaged record. It is possible to continue, however, because every record stores
//! the running checksum: once we find another complete frame, its checksum lets us verify the record after it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use disk::{Disk, Open};
use types::LogIndex;

use crate::error::At;
use crate::scan::Located;
use crate::segment_name::segments;
use crate::wire::{self, LENGTH_BYTES, RawRecord};
use crate::{Error, Record};

/// Segments are read in blocks of this size, so a bad sector makes us lose only one block.
const BLOCK_BYTES: usize = 4096;

/// Frames begin at multiples of this many bytes.
const FRAME_ALIGNMENT: usize = LENGTH_BYTES as usize;

/// When we trim the unused zeros from the end of a segment, we keep this many in case the last record itself ends in
/// zeros. The value exceeds the default request size limit.
const TRAILING_ZEROS_MAX: u64 = 2 << 20;

/// An item reported by [`salvage`].
#[derive(Debug)]
pub enum Salvaged {
    /// A record with a valid checksum.
    Record(Record),
    /// Any number of records may be missing here.
    Gap,
}

/// What precedes the position that we are reading.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Preceding {
    /// The running checksum, with which we can verify the next record.
    Checksum(u32),
    /// A gap that the caller already knows of. The next record can't be verified, and only provides a checksum.
    ReportedGap,
}

/// Passes every record that can be verified to `found`, in the order of writing. Takes no lock and changes nothing.
///
/// Only one segment is loaded at a time, but an entry that the caller keeps holds its whole segment in memory.
///
/// # Errors
/// Fails if the directory or a segment cannot be opened. Unreadable bytes within a segment are treated as damage.
pub fn salvage(disk: &dyn Disk, dir: &Path, found: &mut dyn FnMut(Salvaged)) -> Result<(), Error> {
    let paths = segments(disk, dir)?
        .into_iter()
        .map(|name| dir.join(name.to_string()));
    salvage_files(disk, paths, found)
}

/// Like [`salvage`], for these consecutive segments.
pub(crate) fn salvage_files(
    disk: &dyn Disk,
    paths: impl Iterator<Item = PathBuf>,
    found: &mut dyn FnMut(Salvaged),
) -> Result<(), Error> {
    let mut preceding = Preceding::Checksum(0);
    let mut last_index = LogIndex::ZERO;
    for path in paths.map(Arc::<Path>::from) {
        let (bytes, used) = read_used(disk, &path)?;
        let mut offset = 0;
        if bytes.is_empty() {
            preceding = Preceding::ReportedGap;
            found(Salvaged::Gap);
        }
        while offset < used {
            let Some((raw, next)) = frame(&bytes, offset) else {
                if preceding != Preceding::ReportedGap {
                    preceding = Preceding::ReportedGap;
                    found(Salvaged::Gap);
                }
                offset = next_possible_frame(&bytes, offset);
                continue;
            };
            let located = Located {
                path: path.clone(),
                offset: offset as u64,
                kind: raw.kind,
                crc: raw.crc,
                data: bytes.slice(raw.data),
            };
            let is_valid = match preceding {
                Preceding::Checksum(crc) => crc32c::crc32c_append(crc, &located.data) == raw.crc,
                Preceding::ReportedGap => false,
            };
            match located.record_after(last_index) {
                Ok(record) if is_valid => {
                    if let Record::Entry(entry) = &record {
                        last_index = entry.index;
                    }
                    found(Salvaged::Record(record));
                }
                _ => found(Salvaged::Gap),
            }
            // Move past the whole frame even if its record is invalid. If we searched inside the frame, we could
            // mistake the bytes of a client's value for WAL records.
            offset = next;
            preceding = Preceding::Checksum(raw.crc);
        }
    }
    Ok(())
}

/// The next aligned position after `offset`, skipping length fields that are all zeros.
fn next_possible_frame(bytes: &[u8], offset: usize) -> usize {
    let aligned = (offset + 1).next_multiple_of(FRAME_ALIGNMENT).min(bytes.len());
    let zeros = bytes[aligned..].iter().take_while(|byte| **byte == 0).count();
    let empty_fields = zeros / FRAME_ALIGNMENT;
    aligned + empty_fields * FRAME_ALIGNMENT
}

/// Parses the frame at `offset`. Returns its record, whose data range refers to `bytes`, and the next frame's offset.
fn frame(bytes: &[u8], offset: usize) -> Option<(RawRecord, usize)> {
    let start = offset + LENGTH_BYTES as usize;
    let (len, padding) = wire::frame_size(u64::from_le_bytes(bytes.get(offset..start)?.try_into().ok()?));
    let next = start.checked_add(usize::try_from(len + padding).ok()?)?;
    if !next.is_multiple_of(FRAME_ALIGNMENT) {
        return None;
    }
    let padded = bytes.get(start..next)?;
    let record = &padded[..len as usize];
    // The record's data field must end where the frame ends. We accept a record without a data field only if it is very
    // short, because only checksum records and empty snapshot records lack that field.
    let mut raw = match wire::decode_record_head(record) {
        Some(raw) if raw.data.end == record.len() => raw,
        None if len <= 2 * LENGTH_BYTES => wire::decode_record(record).ok()?,
        _ => return None,
    };
    raw.data = start + raw.data.start..start + raw.data.end;
    (wire::METADATA..=wire::SNAPSHOT)
        .contains(&raw.kind)
        .then_some((raw, next))
}

/// Reads a segment, leaving out most of the preallocated space at its end. Unreadable blocks are filled with 0xff,
/// which never parses as a frame. Also returns the offset from which all bytes are zero.
fn read_used(disk: &dyn Disk, path: &Path) -> Result<(Bytes, usize), Error> {
    let file = disk.open(path, Open::Read).at("open", path)?;
    let len = file.len().at("read the length of", path)?;
    let mut bytes = Vec::new();
    let mut offset = 0;
    // Skip the holes in the file. The space that was preallocated but never written is usually a hole.
    // If the search for data fails, we assume that there is no hole.
    while let Some(data_offset) = file.next_data(offset).unwrap_or(Some(offset))
        && data_offset < len
    {
        let block_start = data_offset - data_offset % BLOCK_BYTES as u64;
        offset = offset.max(block_start);
        let mut block = [0; BLOCK_BYTES];
        let size = (len - offset).min(BLOCK_BYTES as u64) as usize;
        if file.read_at(&mut block[..size], offset).is_err() {
            block.fill(0xff);
        }
        if block != [0; BLOCK_BYTES] {
            bytes.resize(offset as usize, 0);
            bytes.extend_from_slice(&block[..size]);
        }
        offset += BLOCK_BYTES as u64;
    }
    let used = bytes
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |last| last + 1);
    // Add back some of the trailing zeros, because they may be part of the last record, for example if a client's value
    // ends in zeros. In a debug build, `resize` would write them one at a time.
    if !bytes.is_empty() {
        static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
        let end = len.min(bytes.len() as u64 + TRAILING_ZEROS_MAX) as usize;
        bytes.reserve_exact(end - bytes.len());
        while bytes.len() < end {
            bytes.extend_from_slice(&ZEROS[..BLOCK_BYTES.min(end - bytes.len())]);
        }
    }
    Ok((bytes.into(), used))
}
