//! Reads, writes and purges snapshot files (`.snap`).
//!
//! Despite its name, a snapshot file contains no keys. It holds only the index, term and membership of a raft snapshot,
//! protected by a checksum. The keys are in the data file, which this module never opens.
//!
//! ```text
//! <term>-<index>.snap = snappb.Snapshot { 1 crc: CRC-32C of data, 2 data: raftpb.Snapshot }
//! raftpb.Snapshot     = { 1 data: v2 store JSON, 2 metadata { 1 conf_state, 2 index, 3 term } }
//! ```

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use disk::{Dir, Disk, Open};
use prost::Message;
use types::{LogIndex, Term};

use crate::error::{At, poisoned};
use crate::{ConfState, Error};

const DB_SUFFIX: &str = ".snap.db";

/// The content of a snapshot file.
#[derive(Clone, Debug, PartialEq)]
pub struct Snapshot {
    /// The last index that the snapshot covers.
    pub index: LogIndex,
    /// The term of the entry at that index.
    pub term: Term,
    /// The voters and learners at that index.
    pub conf_state: ConfState,
    /// The names and URLs of the members: the JSON document of etcd's v2 store.
    pub data: Bytes,
}

/// Writes a snapshot file and makes both its content and its name durable. If writing fails, the incomplete file is
/// removed.
///
/// The file is written directly under its final name, so a crash can leave it incomplete. For that reason, save the
/// matching snapshot record in the WAL only after this function has returned successfully.
pub fn write(disk: &dyn Disk, dir: &Path, snapshot: &Snapshot) -> Result<PathBuf, Error> {
    let path = dir.join(format!("{:016x}-{:016x}.snap", snapshot.term, snapshot.index));
    let dir_handle = disk.open_dir(dir).at("open", dir)?;
    // If the file already exists with the same content, leave it in place. The WAL's newest snapshot record may depend
    // on the file, and a failed overwrite would destroy it. For the same reason, we return an error instead of
    // overwriting a file that an I/O error keeps us from reading.
    let existing = match disk.metadata(&path).at("look at", &path)? {
        Some(_) => match read(disk, &path) {
            Err(Error::BadSnapshot { .. }) => None,
            read => Some(read?),
        },
        None => None,
    };
    if existing.is_some_and(|old| old == complete(snapshot)) {
        // Sync the existing file and its directory, because the process that wrote the file may have been killed before
        // doing so.
        let file = disk.open(&path, Open::Write).at("open", &path)?;
        file.sync_all().map_err(|error| poisoned(&path, &error))?;
        dir_handle.sync().map_err(|error| poisoned(dir, &error))?;
        return Ok(path);
    }
    let result = write_and_sync(disk, dir, &*dir_handle, &path, &encode(snapshot));
    if result.is_err() {
        let _ = disk.remove_file(&path);
    }
    result.map(|()| path)
}

fn write_and_sync(
    disk: &dyn Disk,
    dir: &Path,
    dir_handle: &dyn Dir,
    path: &Path,
    bytes: &[u8],
) -> Result<(), Error> {
    let file = disk.open(path, Open::Truncate).at("create", path)?;
    file.write_at(bytes, 0).at("write", path)?;
    file.sync_all().map_err(|error| poisoned(path, &error))?;
    // Unlike etcd, we sync the directory too. Otherwise a crash could lose this file but keep the WAL's snapshot record
    // for it, and etcd 3.5 and 3.6 can't start in that state.
    dir_handle.sync().map_err(|error| poisoned(dir, &error))
}

/// Returns a copy of `snapshot` in which a missing `auto_leave` is set to `false`, because snapshot files always
/// contain that field.
fn complete(snapshot: &Snapshot) -> Snapshot {
    let mut complete = snapshot.clone();
    complete.conf_state.auto_leave.get_or_insert(false);
    complete
}

fn encode(snapshot: &Snapshot) -> Vec<u8> {
    let complete = complete(snapshot);
    let inner = api::raftpb::Snapshot {
        data: Some(complete.data),
        metadata: Some(api::raftpb::SnapshotMetadata {
            conf_state: Some(complete.conf_state),
            index: Some(complete.index.0),
            term: Some(complete.term.0),
        }),
    };
    let data = inner.encode_to_vec();
    let envelope = api::snappb::Snapshot {
        crc: Some(crc32c::crc32c(&data)),
        data: Some(data.into()),
    };
    envelope.encode_to_vec()
}

/// Reads a snapshot file.
pub fn read(disk: &dyn Disk, path: &Path) -> Result<Snapshot, Error> {
    let file = disk.open(path, Open::Read).at("open", path)?;
    let len = file.len().at("read the length of", path)?;
    let mut bytes = vec![0; len as usize];
    let n = file.read_at(&mut bytes, 0).at("read", path)?;
    bytes.truncate(n);
    decode(bytes.into()).map_err(|what| Error::BadSnapshot {
        path: path.to_path_buf(),
        what,
    })
}

fn decode(bytes: Bytes) -> Result<Snapshot, &'static str> {
    if bytes.is_empty() {
        return Err("the file is empty");
    }
    let envelope = api::snappb::Snapshot::decode(bytes).map_err(|_| "the envelope cannot be decoded")?;
    let data = envelope.data.clone().unwrap_or_default();
    if data.is_empty() || envelope.crc() == 0 {
        return Err("the file holds no snapshot");
    }
    if crc32c::crc32c(&data) != envelope.crc() {
        return Err("the checksum is wrong");
    }
    let inner = api::raftpb::Snapshot::decode(data).map_err(|_| "the content cannot be decoded")?;
    let metadata = inner.metadata.unwrap_or_default();
    Ok(Snapshot {
        index: LogIndex(metadata.index()),
        term: Term(metadata.term()),
        conf_state: metadata.conf_state.unwrap_or_default(),
        data: inner.data.unwrap_or_default(),
    })
}

/// Removes the oldest snapshot files until at most `max` are left, and returns their paths. With `max` 0, nothing is
/// removed.
///
/// This doesn't touch the data files received from a leader (`.snap.db`), which [`release_db`] removes instead. etcd
/// limits their number in the same way as for snapshot files, which can delete a received file before it has been
/// installed.
pub fn purge(disk: &dyn Disk, dir: &Path, max: usize) -> Result<Vec<PathBuf>, Error> {
    let mut removed = Vec::new();
    if max == 0 {
        return Ok(removed);
    }
    let mut files = names(disk, dir)?;
    // Like etcd, match the suffix without its dot (server/etcdserver/server.go purgeFile).
    files.retain(|name| name.ends_with("snap"));
    let surplus = files.len().saturating_sub(max);
    for name in &files[..surplus] {
        remove(disk, dir.join(name), &mut removed)?;
    }
    Ok(removed)
}

/// Removes the received data files (`.snap.db`) of snapshots below `index`, and returns their paths.
pub fn release_db(disk: &dyn Disk, dir: &Path, index: LogIndex) -> Result<Vec<PathBuf>, Error> {
    let mut removed = Vec::new();
    for name in names(disk, dir)? {
        let digits = name.strip_suffix(DB_SUFFIX);
        let snapshot_index = digits.and_then(|digits| u64::from_str_radix(digits, 16).ok().map(LogIndex));
        if snapshot_index.is_some_and(|snapshot_index| snapshot_index < index) {
            remove(disk, dir.join(name), &mut removed)?;
        }
    }
    Ok(removed)
}

/// The path of the data file that was received with the snapshot at `index`.
pub fn db_path(dir: &Path, index: LogIndex) -> PathBuf {
    dir.join(format!("{index:016x}{DB_SUFFIX}"))
}

/// Removes the files of an interrupted defragmentation (`db.tmp*`) or snapshot transfer (`tmp*`), and returns their
/// paths.
pub fn remove_leftovers(disk: &dyn Disk, dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let mut removed = Vec::new();
    for entry in disk.list(dir).at("list", dir)? {
        let is_leftover = entry.name.starts_with("db.tmp") || entry.name.starts_with("tmp");
        if is_leftover && !entry.is_dir {
            remove(disk, dir.join(entry.name), &mut removed)?;
        }
    }
    Ok(removed)
}

fn names(disk: &dyn Disk, dir: &Path) -> Result<Vec<String>, Error> {
    let entries = disk.list(dir).at("list", dir)?;
    let files = entries.into_iter().filter(|entry| !entry.is_dir);
    Ok(files.map(|entry| entry.name).collect())
}

fn remove(disk: &dyn Disk, path: PathBuf, removed: &mut Vec<PathBuf>) -> Result<(), Error> {
    match disk.remove_file(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error).at("remove", &path),
        Ok(()) => {
            removed.push(path);
            Ok(())
        }
    }
}
