//! The format of index checkpoints: copies of the key index that spare a restart from reading the whole data file.
//!
//! A checkpoint is a sequence of blocks. Each has the length of its payload and a CRC-32C over all payloads so far, both
//! as little-endian `u32`. The first payload is the header, the last is empty, and the others hold rows in key order.
//! All their numbers are varints:
//!
//! ```text
//! header   format | revision | scheduled compaction | finished compaction
//! row      length of the prefix shared with the previous key | length of the rest | the rest of the key
//!          | sub * 4 + leased * 2 + tombstone | main | main - create | version | size | lease ID, if leased
//! ```
//!
//! The caller is responsible for matching a checkpoint with its data file, for which it can use the last checksum. See
//! docs/decisions/index-checkpoints.md.

use std::collections::HashMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bbolt::{Snapshot, Wait};
use bytes::Bytes;
use prost::encoding::{decode_varint, encode_varint};
use types::{LeaseId, Revision};

use crate::index::{KeyIndex, Newest, Row, SortedBuilder, VERSION_LIMIT, common_len};
use crate::schema::{self, KEY};
use crate::{Error, Record, Rev, RevKey, View};

const FORMAT: u64 = 2;
/// A block ends after the row that takes it to this size.
const BLOCK_BYTES: usize = 256 << 10;
/// Indexing a row at startup takes about as long as reading this many bytes.
pub(crate) const ROW_COST: u64 = 1024;

/// A key index that has been loaded for [`crate::Store::open_from`].
#[derive(Default)]
pub struct Checkpoint {
    pub(crate) header: Header,
    pub(crate) index: KeyIndex,
    /// The keys that had a lease, each with its newest revision.
    pub(crate) leased: Vec<(LeaseId, Rev, Bytes)>,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Header {
    /// The index has all changes up to this revision.
    pub revision: Revision,
    /// The index may lack the revisions that a compaction at this revision discards.
    scheduled: Revision,
    /// The index has none of the revisions that a compaction at this revision discards.
    pub finished: Revision,
}

/// Why a checkpoint can't be written or used. Only `Store` says anything about the data file.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    /// The checkpoint's own file has failed, or is incomplete.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The checkpoint isn't the one that was written.
    #[error("it is damaged, or belongs to another data file or version")]
    Damaged,
    /// The checkpoint is intact, but can't be brought up to the state of the data file.
    #[error("{0}")]
    Stale(&'static str),
    /// The data file can't be read.
    #[error(transparent)]
    Store(#[from] Error),
}

/// Returns the path of the empty file that says that `db`, the data file in `data_dir`, has failed the comparison with
/// its checkpoint. Every program that judges a data file has to look for that marker, because a scan of the file alone
/// would accept a row whose key has changed. Returns `None` if `db` names no checkpoint.
///
/// The name contains the file's stamp, so it doesn't apply to a data file from another member or from a backup.
pub fn damage_marker(data_dir: &Path, db: &bbolt::Db) -> Option<PathBuf> {
    let stamp = db.stamp()?;
    Some(data_dir.join(format!("member/index/{stamp:016x}.damaged")))
}

/// Writes a checkpoint of `view` by passing its blocks to `out`, and returns its checksum. May wait for the disk,
/// because the lease IDs come from the data file, unless `leases` has those of all keys.
pub fn write_checkpoint(
    view: &View,
    leases: Option<&HashMap<Bytes, LeaseId>>,
    out: &mut dyn FnMut(&[u8]) -> io::Result<()>,
) -> Result<u32, CheckpointError> {
    let finished = schema::compactions(&view.db)?.finished.unwrap_or_default();
    let mut checksum = 0;
    let mut block = vec![0; 8];
    let mut end_block = |block: &mut Vec<u8>| {
        checksum = crc32c::crc32c_append(checksum, &block[8..]);
        let len = block.len() as u32 - 8;
        block[..4].copy_from_slice(&len.to_le_bytes());
        block[4..8].copy_from_slice(&checksum.to_le_bytes());
        out(block).map(|()| block.truncate(8))
    };
    encode_varint(FORMAT, &mut block);
    for revision in [view.revision, view.compact_revision.max(Revision::ZERO), finished] {
        encode_varint(revision.0 as u64, &mut block);
    }
    end_block(&mut block)?;
    let reader = view.reader();
    let mut previous = Vec::new();
    view.index.try_for_rows(|key, row| {
        let shared = common_len(&previous, key);
        previous.truncate(shared);
        previous.extend_from_slice(&key[shared..]);
        encode_varint(shared as u64, &mut block);
        encode_varint((key.len() - shared) as u64, &mut block);
        block.extend_from_slice(&key[shared..]);
        let leased = row.newest.leased && !row.tombstone;
        for number in [
            u64::from(row.sub) * 4 + u64::from(leased) * 2 + u64::from(row.tombstone),
            row.main.0 as u64,
            row.main.0.wrapping_sub(row.create.0) as u64,
            row.version as u64,
            row.newest.bytes.into(),
        ] {
            encode_varint(number, &mut block);
        }
        if let Some(leases) = leases.filter(|_| leased) {
            encode_varint(leases.get(key).map_or(0, |lease| lease.0 as u64), &mut block);
        } else if leased {
            let rev = Rev::new(row.main, row.sub.into());
            let record = reader.record(rev, Wait::Block)?;
            let record = Record::decode(&record)
                .ok_or_else(|| Error::corrupt(KEY, &rev.to_bytes(), "the value is not a key-value pair"))?;
            encode_varint(record.lease.0 as u64, &mut block);
        }
        if block.len() >= BLOCK_BYTES {
            end_block(&mut block)?;
        }
        Ok::<(), CheckpointError>(())
    })?;
    if block.len() > 8 {
        end_block(&mut block)?;
    }
    end_block(&mut block)?;
    Ok(checksum)
}

impl Checkpoint {
    /// Reads the checkpoint with this checksum, which must have been written from an earlier state of `db`.
    pub fn read(input: &mut dyn Read, checksum: u32, db: &Snapshot) -> Result<Checkpoint, CheckpointError> {
        let mut blocks = Blocks {
            input,
            payload: Vec::new(),
            checksum: 0,
        };
        let header = Header::decode(blocks.next()?).ok_or(CheckpointError::Damaged)?;
        header.check_against(db)?;
        let mut rows = Rows::default();
        while let mut rest @ [_, ..] = blocks.next()? {
            while !rest.is_empty() {
                rows.take(&mut rest, header.revision)
                    .ok_or(CheckpointError::Damaged)?;
            }
        }
        if blocks.checksum != checksum {
            return Err(CheckpointError::Damaged);
        }
        Ok(Checkpoint {
            header,
            index: rows.builder.finish(),
            leased: rows.leased,
        })
    }

    /// The revision of the store when the checkpoint was taken.
    pub fn revision(&self) -> Revision {
        self.header.revision
    }
}

impl Header {
    fn decode(mut rest: &[u8]) -> Option<Header> {
        let mut number = || decode_varint(&mut rest).ok();
        number().filter(|format| *format == FORMAT)?;
        let mut revision = || Some(Revision(number().filter(|it| *it < i64::MAX as u64)? as i64));
        Some(Header {
            revision: revision()?,
            scheduled: revision()?,
            finished: revision()?,
        })
    }

    /// Checks that the rows of `db` after our revision are exactly the changes that the checkpoint lacks.
    fn check_against(&self, db: &Snapshot) -> Result<(), CheckpointError> {
        let compactions = schema::compactions(db)?;
        let compacted = compactions
            .scheduled
            .max(compactions.finished)
            .unwrap_or_default();
        // Such a compaction removes tombstones that the checkpoint hasn't seen, and their keys would come back.
        if compacted > self.revision {
            return Err(CheckpointError::Stale("a compaction has passed it"));
        }
        let last = db
            .cursor(KEY.as_bytes(), Wait::Block)
            .and_then(|mut rows| rows.last());
        let last = match last.map_err(Error::from)? {
            Some((row, _)) => RevKey::decode(&row)?.rev.main,
            None => Revision(1),
        };
        if last.max(compacted) < self.revision || compacted < self.scheduled {
            return Err(CheckpointError::Stale("it is ahead of the data file"));
        }
        Ok(())
    }
}

struct Blocks<'a> {
    input: &'a mut dyn Read,
    payload: Vec<u8>,
    checksum: u32,
}

impl Blocks<'_> {
    fn next(&mut self) -> Result<&[u8], CheckpointError> {
        let mut number = || {
            let mut bytes = [0; 4];
            self.input
                .read_exact(&mut bytes)
                .map(|()| u32::from_le_bytes(bytes))
        };
        let len = number()?;
        let expected = number()?;
        self.payload.clear();
        // The buffer only grows as data arrives, so a damaged length can't allocate more than the file's size.
        self.input.take(len.into()).read_to_end(&mut self.payload)?;
        self.checksum = crc32c::crc32c_append(self.checksum, &self.payload);
        match self.checksum == expected && self.payload.len() == len as usize {
            true => Ok(&self.payload),
            false => Err(CheckpointError::Damaged),
        }
    }
}

/// Decodes rows, and collects them in an index.
#[derive(Default)]
struct Rows {
    builder: SortedBuilder,
    leased: Vec<(LeaseId, Rev, Bytes)>,
    /// The key and the revision of the previous row.
    key: Vec<u8>,
    rev: Rev,
}

impl Rows {
    /// Takes one row from `rest`. Returns `None` if it is malformed or out of order.
    fn take(&mut self, rest: &mut &[u8], newest: Revision) -> Option<()> {
        let number = |rest: &mut &[u8]| decode_varint(rest).ok();
        let shared = number(rest)? as usize;
        let len = number(rest)? as usize;
        let suffix = rest.split_off(..len)?;
        let flags = number(rest)?;
        let main = Revision(number(rest)? as i64);
        let row = Row {
            main,
            sub: u32::try_from(flags / 4).ok()?,
            create: Revision(main.0.wrapping_sub(number(rest)? as i64)),
            version: number(rest)? as i64,
            newest: Newest {
                leased: flags & 2 != 0,
                bytes: u32::try_from(number(rest)?).ok()?,
            },
            tombstone: flags & 1 != 0,
        };
        let rev = Rev::new(main, row.sub.into());
        let is_valid = (suffix, rev) > (self.key.get(shared..)?, self.rev)
            && (Revision(1)..=newest).contains(&main)
            && (1..VERSION_LIMIT).contains(&row.version);
        if !is_valid {
            return None;
        }
        self.key.truncate(shared);
        self.key.extend_from_slice(suffix);
        self.rev = rev;
        if row.newest.leased {
            let lease = LeaseId(number(rest)? as i64);
            self.leased.push((lease, rev, Bytes::copy_from_slice(&self.key)));
        }
        self.builder.push(&self.key, row);
        Some(())
    }
}
