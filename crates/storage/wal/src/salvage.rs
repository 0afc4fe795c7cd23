//! Reads whatever is left of a damaged WAL, for `recover`. A member never starts from such records.
//!
//! Each record stores the running checksum, so the damage of one record doesn't hide the later ones: any complete record
//! provides the checksum with which its successor can be verified.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use disk::{Disk, Open};
use types::LogIndex;

use crate::error::At;
use crate::scan::Located;
use crate::segment_name::segments;
use crate::wire::{self, LENGTH_BYTES, RawRecord};
use crate::{Error, Record};

/// The unit of reads. A bad sector costs this many bytes.
const BLOCK_BYTES: usize = 4096;

/// More than the default limit for a request.
const TRAILING_ZEROS_MAX: u64 = 2 << 20;

/// What [`salvage`] finds next.
#[derive(Debug)]
pub enum Salvaged {
    /// A record with a valid checksum.
    Record(Record),
    /// Any number of records may be missing here.
    Gap,
}

/// Passes all verifiable records to `found`, in the order in which they were written. Takes no lock and changes nothing.
/// It holds one segment in memory, plus those of which the caller keeps entries.
///
/// # Errors
/// If the directory or a segment cannot be opened. Bytes that cannot be read count as damage.
pub fn salvage(disk: &dyn Disk, dir: &Path, found: &mut dyn FnMut(Salvaged)) -> Result<(), Error> {
    let (mut crc, mut last_index) = (Some(0), LogIndex::ZERO);
    for name in segments(disk, dir)? {
        let path: Arc<Path> = dir.join(name.to_string()).into();
        let (bytes, mut offset) = (read_used(disk, &path)?, 0);
        if bytes.is_empty() {
            crc = None;
            found(Salvaged::Gap);
        }
        while bytes[offset..].iter().any(|byte| *byte != 0) {
            let Some((raw, next)) = frame(&bytes, offset) else {
                if crc.take().is_some() {
                    found(Salvaged::Gap);
                }
                // Frames begin at multiples of eight.
                let later = (offset + 1)
                    .next_multiple_of(LENGTH_BYTES as usize)
                    .min(bytes.len());
                let zeros = bytes[later..].iter().take_while(|byte| **byte == 0).count();
                offset = later + zeros - zeros % LENGTH_BYTES as usize;
                continue;
            };
            let located = Located {
                path: path.clone(),
                offset: offset as u64,
                kind: raw.kind,
                crc: raw.crc,
                data: bytes.slice(raw.data),
            };
            let is_valid = crc.is_some_and(|crc| crc32c::crc32c_append(crc, &located.data) == raw.crc);
            match located.record_after(last_index) {
                Ok(record) if is_valid => {
                    if let Record::Entry(entry) = &record {
                        last_index = entry.index;
                    }
                    found(Salvaged::Record(record));
                }
                _ => found(Salvaged::Gap),
            }
            // A frame is skipped as a whole even if it is invalid, because a client's value may look like records.
            (crc, offset) = (Some(raw.crc), next);
        }
    }
    Ok(())
}

/// The record at `offset`, with its data as a range of `bytes`, and the offset of the next frame.
fn frame(bytes: &[u8], offset: usize) -> Option<(RawRecord, usize)> {
    let start = offset + LENGTH_BYTES as usize;
    let (len, padding) = wire::frame_size(u64::from_le_bytes(bytes.get(offset..start)?.try_into().ok()?));
    let next = start.checked_add(usize::try_from(len + padding).ok()?)?;
    let padded = bytes
        .get(start..next)
        .filter(|_| next.is_multiple_of(LENGTH_BYTES as usize))?;
    let record = &padded[..len as usize];
    // Only the checksum record and an empty snapshot record may lack the data field.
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

/// A segment without the preallocated space at its end. Unreadable blocks are filled with bytes that form no frame.
fn read_used(disk: &dyn Disk, path: &Path) -> Result<Bytes, Error> {
    let file = disk.open(path, Open::Read).at("open", path)?;
    let len = file.len().at("read the length of", path)?;
    let (mut bytes, mut offset) = (Vec::new(), 0);
    // The preallocated space is usually a hole.
    while let Some(data) = file
        .next_data(offset)
        .unwrap_or(Some(offset))
        .filter(|data| *data < len)
    {
        offset = offset.max(data - data % BLOCK_BYTES as u64);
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
    // The last record may end with zeros, such as those of a client's value.
    if !bytes.is_empty() {
        bytes.resize(len.min(bytes.len() as u64 + TRAILING_ZEROS_MAX) as usize, 0);
    }
    Ok(bytes.into())
}
