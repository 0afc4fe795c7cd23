//! Feeds golden files and random mutations of them to the readers, which must not panic. `MAINSTAY_FUZZ_ROUNDS` sets
//! the number of mutations.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use disk::mem::MemDisk;
use disk::{Disk, RealDisk};
use types::LogIndex;
use wal::{Entry, EntryKind, Records, SnapshotRecord, Wal, snapfile};

use crate::common::*;

const ROUNDS: u64 = 300;

/// All golden files with this suffix.
fn corpus(suffix: &str) -> Vec<Vec<u8>> {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let mut files = Vec::new();
    for case in RealDisk.list(&golden).unwrap() {
        let dir = golden.join(case.name);
        for name in names(&RealDisk, &dir) {
            if name.ends_with(suffix) {
                files.push(read(&RealDisk, &dir.join(name)));
            }
        }
    }
    assert!(files.len() >= 3);
    files
}

fn rounds() -> u64 {
    let text = std::env::var("MAINSTAY_FUZZ_ROUNDS");
    text.map_or(ROUNDS, |text| text.parse().unwrap())
}

fn mutate(random: &mut fastrand::Rng, bytes: &mut Vec<u8>) {
    for _ in 0..random.usize(1..4) {
        let at = random.usize(..=bytes.len());
        match random.u8(..7) {
            0 => bytes.truncate(at),
            1 => {
                let to = (at + random.usize(..600)).min(bytes.len());
                bytes[at..to].fill(0);
            }
            2 => bytes.insert(at, random.u8(..)),
            3 => bytes.extend(std::iter::repeat_n(0, random.usize(..2000))),
            4 => {
                let from = random.usize(..=at);
                let part = bytes[from..at].to_vec();
                bytes.extend_from_slice(&part);
            }
            _ => {
                if let Some(byte) = bytes.get_mut(at) {
                    *byte ^= 1 << random.u8(..8);
                }
            }
        }
    }
}

fn check(corpus: &[Vec<u8>], body: fn(&[u8])) {
    for file in corpus {
        body(file);
    }
    for seed in 0..rounds() {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut bytes = corpus[random.usize(..corpus.len())].clone();
        mutate(&mut random, &mut bytes);
        body(&bytes);
    }
}

const FIRST_SEGMENT: &str = "w/0000000000000000-0000000000000000.wal";

/// Uses `data` as the only segment of a WAL. If that WAL opens, it must accept a new entry, and reopening it must find
/// the new entry and all earlier entries.
fn check_segment(data: &[u8]) {
    let memory = MemDisk::new();
    let disk = memory.shared();
    disk.create_dir_all(Path::new("w")).unwrap();
    put(&*disk, Path::new(FIRST_SEGMENT), data);
    if let Ok(mut records) = Records::open(&*disk, Path::new("w")) {
        while let Ok(Some(located)) = records.next() {
            let _ = located.record();
        }
    }
    let _ = wal::check(&*disk, Path::new("w"));
    let _ = wal::valid_snapshot_records(&*disk, Path::new("w"));
    let Ok((mut wal, before)) = open_any(&disk) else {
        return;
    };
    let entry = Entry {
        kind: EntryKind::Normal,
        term: before.hard_state.term,
        index: before.entries.last().map_or(LogIndex(1), |last| last.index + 1),
        data: Bytes::from_static(b"appended"),
    };
    wal.save(None, std::slice::from_ref(&entry))
        .expect("an open WAL accepts an entry");
    drop(wal);
    let (_, after) = open_any(&disk).expect("a WAL that was opened once can be opened again");
    let mut want = before.entries;
    want.push(entry);
    assert_eq!(after.entries, want);
    assert_eq!(after.hard_state, before.hard_state);
    assert_eq!(after.repaired, None, "one repair is enough");
}

fn open_any(disk: &Arc<dyn Disk>) -> Result<(Wal, wal::Recovered), wal::Error> {
    Wal::open(disk, Path::new("w"), &SnapshotRecord::default())
}

/// Uses the bytes as a snapshot file. If it can be read, writing and reading it again changes nothing.
fn check_snapshot(data: &[u8]) {
    let memory = memory();
    put(&memory, Path::new("/data/any.snap"), data);
    let Ok(mut snapshot) = snapfile::read(&memory, Path::new("/data/any.snap")) else {
        return;
    };
    let path = snapfile::write(&memory, Path::new("/data"), &snapshot).unwrap();
    snapshot.conf_state.auto_leave.get_or_insert(false);
    assert_eq!(snapfile::read(&memory, &path).unwrap(), snapshot);
}

/// CVE-2020-15106: a damaged WAL made etcd panic.
#[test]
fn cve_2020_15106_any_bytes_as_a_segment_cause_no_panic() {
    check(&corpus(".wal"), check_segment);
}

#[test]
fn any_bytes_as_a_snapshot_file_cause_no_panic() {
    check(&corpus(".snap"), check_snapshot);
}
