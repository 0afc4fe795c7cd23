//! The file `member/journal`, which marks a data directory as the cache of a journal and serves as its lock.
//!
//! It records the last row that the member has confirmed. With that, the next process can find where its data file
//! continues in the log, and can prove that the journal has lost rows. The data file never depends on it: if this file
//! is torn or out of date, the member loads a snapshot instead.
//!
//! ```text
//! cluster ID │ member ID │ row │ index │ term │ leader │ bytes (8 each, big-endian) │ chain hash (32) │ SHA-256 (32)
//! ```

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, BufMut};
use disk::{Disk, File, Lock, Open};
use journal_protocol::Position;
use sha2::{Digest, Sha256};
use types::{LogIndex, MemberId, Term};

use crate::error::Error;

const BODY_BYTES: usize = 7 * 8 + 32;

/// The content of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) cluster_id: u64,
    /// The process that wrote it, or `MemberId::NONE` before the first start.
    pub(crate) member: MemberId,
    pub(crate) position: Position,
}

/// The open file. It stays locked until the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Marker {
    file: Arc<dyn File>,
    pub(crate) path: PathBuf,
    syncs: bool,
}

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("member/journal")
}

/// Whether `data_dir` is the cache of a journal's member, rather than the directory of a member with a WAL.
pub fn is_cache(disk: &dyn Disk, data_dir: &Path) -> bool {
    matches!(disk.metadata(&path(data_dir)), Ok(Some(_)))
}

impl Marker {
    /// Opens or creates the file, and locks it.
    pub(crate) fn lock(disk: &dyn Disk, data_dir: &Path, syncs: bool) -> Result<Marker, Error> {
        let path = path(data_dir);
        let failed = |error| Error::io(&path, error);
        let file = disk.open(&path, Open::WriteOrCreate).map_err(failed)?;
        if !file.try_lock(Lock::Exclusive).map_err(failed)? {
            return Err(Error::Locked { path });
        }
        // A data file without this file would be taken for one that has lost its WAL.
        disk::sync_parent(disk, &path).map_err(failed)?;
        Ok(Marker { file, path, syncs })
    }

    /// Returns `None` if the file is empty or damaged.
    pub(crate) fn read(&self) -> Option<Record> {
        let mut bytes = [0; BODY_BYTES + 32];
        self.file.read_at(&mut bytes, 0).ok()?;
        let (mut body, digest) = bytes.split_at(BODY_BYTES);
        (Sha256::digest(body)[..] == *digest).then_some(())?;
        Some(Record {
            cluster_id: body.get_u64(),
            member: MemberId(body.get_u64()),
            position: Position {
                row: body.get_u64(),
                index: LogIndex(body.get_u64()),
                term: Term(body.get_u64()),
                leader: MemberId(body.get_u64()),
                bytes: body.get_u64(),
                chain: body.try_into().ok()?,
            },
        })
    }

    pub(crate) fn write(&self, record: &Record) -> io::Result<()> {
        let at = &record.position;
        let mut bytes = Vec::new();
        let ids = [record.cluster_id, record.member.0];
        for number in ids
            .into_iter()
            .chain([at.row, at.index.0, at.term.0, at.leader.0, at.bytes])
        {
            bytes.put_u64(number);
        }
        bytes.put_slice(&at.chain);
        let digest = Sha256::digest(&bytes);
        bytes.put_slice(&digest);
        self.file.write_at(&bytes, 0)?;
        match self.syncs {
            true => self.file.sync_data(),
            false => Ok(()),
        }
    }

    /// Declares the data file useless.
    pub(crate) fn clear(&self) -> Result<(), Error> {
        let cleared = self.file.set_len(0).and_then(|()| self.file.sync_all());
        cleared.map_err(|error| Error::io(&self.path, error))
    }
}
