//! Helpers for the tests of the WAL.

pub mod checked_wal;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use disk::mem::MemDisk;
use disk::{Disk, Open};
use types::{LogIndex, MemberId, Term};
use wal::snapfile::Snapshot;
use wal::{ConfState, Entry, EntryKind, Error, HardState, Recovered, SnapshotRecord, Wal};

pub const DIR: &str = "/data/wal";
pub const FIRST: &str = "0000000000000000-0000000000000000.wal";

pub fn dir() -> &'static Path {
    Path::new(DIR)
}

/// The path of a segment of the tested WAL.
pub fn segment(name: &str) -> PathBuf {
    dir().join(name)
}

/// A disk with a durable, empty `/data`.
pub fn memory() -> MemDisk {
    let memory = MemDisk::new();
    memory.create_dir_all(Path::new("/data")).unwrap();
    memory.settle();
    memory
}

pub fn entry(term: u64, index: u64, data: impl Into<Vec<u8>>) -> Entry {
    Entry {
        kind: EntryKind::Normal,
        term: Term(term),
        index: LogIndex(index),
        data: Bytes::from(data.into()),
    }
}

/// Returns `len` non-zero pseudo-random bytes, seeded by `n`.
pub fn payload(n: u64, len: usize) -> Vec<u8> {
    let mut random = fastrand::Rng::with_seed(n);
    (0..len).map(|_| random.u8(1..)).collect()
}

pub fn state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState {
        term: Term(term),
        vote: MemberId(vote),
        commit: LogIndex(commit),
    }
}

pub fn snapshot_record(term: u64, index: u64) -> SnapshotRecord {
    SnapshotRecord {
        index: LogIndex(index),
        term: Term(term),
        conf_state: Some(ConfState {
            voters: vec![1],
            auto_leave: Some(false),
            ..ConfState::default()
        }),
    }
}

pub fn snapshot(term: u64, index: u64, data: &'static str) -> Snapshot {
    Snapshot {
        index: LogIndex(index),
        term: Term(term),
        conf_state: snapshot_record(term, index).conf_state.unwrap(),
        data: data.into(),
    }
}

pub fn open(disk: &Arc<dyn Disk>) -> Result<(Wal, Recovered), Error> {
    Wal::open(disk, dir(), &SnapshotRecord::default())
}

pub fn read(disk: &dyn Disk, path: &Path) -> Vec<u8> {
    let file = disk.open(path, Open::Read).unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    let n = file.read_at(&mut bytes, 0).unwrap();
    assert_eq!(n, bytes.len());
    bytes
}

/// The content of a segment without the zeros at its end, padded to a multiple of 8.
pub fn content(disk: &dyn Disk, path: &Path) -> Vec<u8> {
    let file = disk.open(path, Open::Read).unwrap();
    let (mut bytes, mut offset) = (Vec::new(), 0);
    while let Some(data) = file.next_data(offset).unwrap() {
        let mut page = vec![0; 4096 - (data % 4096) as usize];
        let n = file.read_at(&mut page, data).unwrap();
        bytes.resize(data as usize, 0);
        bytes.extend_from_slice(&page[..n]);
        offset = data + n as u64;
    }
    let used = bytes.iter().rposition(|&byte| byte != 0).map_or(0, |at| at + 1);
    bytes.resize(used.next_multiple_of(8), 0);
    bytes
}

/// Creates or replaces a file.
pub fn put(disk: &dyn Disk, path: &Path, bytes: &[u8]) {
    disk.create_dir_all(&disk::parent(path)).unwrap();
    let file = disk.open(path, Open::Truncate).unwrap();
    file.write_at(bytes, 0).unwrap();
}

pub fn names(disk: &dyn Disk, dir: &Path) -> Vec<String> {
    let entries = disk.list(dir).unwrap();
    entries.into_iter().map(|entry| entry.name).collect()
}

/// Formats the content of a WAL in the same way as the Go tool in `tests/go`, so that the two can be compared.
pub fn describe(recovered: &Recovered) -> String {
    let hex: String = recovered.metadata.iter().map(|b| format!("{b:02x}")).collect();
    let HardState { term, vote, commit } = recovered.hard_state;
    let mut text = format!("metadata {hex}\nstate {term} {} {commit}\n", vote.0);
    for entry in &recovered.entries {
        let (kind, crc) = (entry.kind as u8, crc32c::crc32c(&entry.data));
        let Entry {
            term, index, data, ..
        } = entry;
        text += &format!("entry {kind} {term} {index} {} {crc:08x}\n", data.len());
    }
    text
}

/// Describes valid snapshot records as `tests/go` does.
pub fn describe_snapshot_records(records: &[SnapshotRecord]) -> String {
    let line = |record: &SnapshotRecord| {
        let voters = record.conf_state.clone().unwrap_or_default().voters;
        format!("snapshot {} {} {}\n", record.term, record.index, list(&voters))
    };
    records.iter().map(line).collect()
}

/// Describes a snapshot file as `tests/go` does.
pub fn describe_snapshot(snapshot: &Snapshot) -> String {
    let voters = list(&snapshot.conf_state.voters);
    let (len, crc) = (snapshot.data.len(), crc32c::crc32c(&snapshot.data));
    let (term, index) = (snapshot.term, snapshot.index);
    format!("snap {term} {index} {voters} {len} {crc:08x}\n")
}

fn list(ids: &[u64]) -> String {
    let ids: Vec<String> = ids.iter().map(u64::to_string).collect();
    format!("[{}]", ids.join(" "))
}

/// The payload that the Go tool in `tests/go` generates for the entry at `index`.
pub fn go_payload(index: u64, len: usize) -> Vec<u8> {
    let mut x = index.wrapping_mul(2654435761).wrapping_add(1);
    let mut next = || {
        x = x
            .wrapping_mul(6364136223846793005)
            .wrapping_add(1442695040888963407);
        ((x >> 56) % 255 + 1) as u8
    };
    (0..len).map(|_| next()).collect()
}
