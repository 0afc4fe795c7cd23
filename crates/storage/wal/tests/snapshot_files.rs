//! The files of the `snap` directory: how they are written, read and removed.

use std::path::{Path, PathBuf};

use disk::Disk;
use disk::mem::{CrashMode, MemDisk};
use types::LogIndex;
use wal::Error;
use wal::snapfile;

use crate::common::*;

fn dir() -> &'static Path {
    Path::new("/data")
}

fn written(list: &[(u64, u64)]) -> MemDisk {
    let memory = memory();
    for &(term, index) in list {
        snapfile::write(&memory, dir(), &snapshot(term, index, "{}")).unwrap();
    }
    memory
}

/// The term and the index of the newest file that can be read.
fn newest(memory: &MemDisk) -> Option<(u64, u64)> {
    let mut files = snapshot_files(memory);
    files.reverse();
    let mut read = files
        .iter()
        .flat_map(|name| snapfile::read(memory, &dir().join(name)));
    read.next().map(|snapshot| (snapshot.term.0, snapshot.index.0))
}

fn snapshot_files(memory: &MemDisk) -> Vec<String> {
    let mut files = names(memory, dir());
    files.retain(|name| name.ends_with(".snap"));
    files
}

fn file_names(paths: &[PathBuf]) -> Vec<&str> {
    paths
        .iter()
        .map(|path| path.file_name().unwrap().to_str().unwrap())
        .collect()
}

#[test]
fn a_snapshot_is_durable_under_its_final_name() {
    let memory = memory();
    let path = snapfile::write(&memory, dir(), &snapshot(0x1f, 0xabc, "{}")).unwrap();
    assert_eq!(path, dir().join("000000000000001f-0000000000000abc.snap"));
    let after = memory.crash(0, CrashMode::LoseUnsynced);
    assert_eq!(
        snapfile::read(&after, &path).unwrap(),
        snapshot(0x1f, 0xabc, "{}")
    );
}

#[test]
fn the_error_about_a_damaged_file_names_the_defect() {
    let name = "0000000000000002-0000000000000009.snap";
    let path = dir().join(name);
    let good = {
        let memory = written(&[(2, 9)]);
        read(&memory, &path)
    };
    let flipped = |at: usize| {
        let mut bytes = good.clone();
        bytes[at] ^= 1;
        bytes
    };
    let no_crc = [&b"\x08\x00"[..], &good[6..]].concat();
    for (what, bytes) in [
        ("the file is empty", vec![]),
        ("checksum", flipped(good.len() - 1)),
        ("checksum", flipped(3)),
        ("envelope", good[..good.len() - 1].to_vec()),
        ("envelope", flipped(0)),
        ("no snapshot", vec![0x08, 1]),
        ("no snapshot", no_crc),
        ("content", b"\x08\xf8\x85\xd7\xef\x04\x12\x01\x0a".to_vec()),
    ] {
        let memory = memory();
        put(&memory, &path, &bytes);
        let error = snapfile::read(&memory, &path).unwrap_err();
        if what != "content" {
            assert!(error.to_string().contains(what), "{what}: {error}");
        }
        assert!(error.to_string().contains(name));
    }
}

#[test]
fn purge_removes_the_oldest_snapshot_files_and_no_received_data_file() {
    let memory = written(&[(1, 1), (1, 2), (2, 1), (2, 3)]);
    for index in 1..=3 {
        put(&memory, &snapfile::db_path(dir(), LogIndex(index)), b"db");
    }
    for other in ["db", "0000000000000001-0000000000000001.snap.broken"] {
        put(&memory, &dir().join(other), b"other");
    }
    assert!(snapfile::purge(&memory, dir(), 0).unwrap().is_empty());
    assert!(snapfile::purge(&memory, dir(), 4).unwrap().is_empty());
    let removed = snapfile::purge(&memory, dir(), 2).unwrap();
    let want = [
        "0000000000000001-0000000000000001.snap",
        "0000000000000001-0000000000000002.snap",
    ];
    assert_eq!(file_names(&removed), want);
    let released = snapfile::release_db(&memory, dir(), LogIndex(3)).unwrap();
    assert_eq!(
        file_names(&released),
        ["0000000000000001.snap.db", "0000000000000002.snap.db"]
    );
    assert_eq!(names(&memory, dir()).len(), 5);
}

#[test]
fn files_of_interrupted_operations_are_removed() {
    let memory = written(&[(1, 1)]);
    for name in ["db", "db.tmp.123", "tmp42", "0000000000000001.snap.db"] {
        put(&memory, &dir().join(name), b"x");
    }
    let removed = snapfile::remove_leftovers(&memory, dir()).unwrap();
    assert_eq!(file_names(&removed), ["db.tmp.123", "tmp42"]);
}

#[test]
fn a_failed_write_leaves_no_file() {
    let memory = memory();
    memory.set_space(Some(0));
    let error = snapfile::write(&memory, dir(), &snapshot(1, 1, "{}")).unwrap_err();
    assert!(error.is_no_space(), "{error}");
    assert!(snapshot_files(&memory).is_empty());
    memory.set_space(None);
    snapfile::write(&memory, dir(), &snapshot(1, 1, "{}")).unwrap();
}

#[test]
fn a_write_that_lacks_a_file_descriptor_can_be_repeated() {
    for errno in [libc::EMFILE, libc::ENFILE] {
        let memory = memory();
        memory.fail_at(memory.steps() + 1, errno);
        let error = snapfile::write(&memory, dir(), &snapshot(1, 1, "{}")).unwrap_err();
        assert!(error.is_no_descriptor() && !error.is_poison(), "{error}");
        snapfile::write(&memory, dir(), &snapshot(1, 1, "{}")).unwrap();
    }
}

/// The newest snapshot record may depend on the existing file, which a failed overwrite would destroy.
#[test]
fn a_file_that_cannot_be_read_is_not_overwritten() {
    let memory = written(&[(1, 1)]);
    let name = dir().join("0000000000000001-0000000000000001.snap");
    memory.fail_reads(&name, 0..1).unwrap();
    let error = snapfile::write(&memory, dir(), &snapshot(1, 1, "{}")).unwrap_err();
    assert!(matches!(error, Error::Io { .. }), "{error}");
    memory.heal_reads();
    // Fail the second open, which is for the existing file (the first is for the directory).
    memory.fail_open(memory.opens() + 2, libc::EMFILE);
    memory.fail_at(memory.steps() + 2, libc::ENOSPC);
    snapfile::write(&memory, dir(), &snapshot(1, 1, "{}")).unwrap_err();
    assert_eq!(newest(&memory), Some((1, 1)));
}

#[test]
fn a_crash_during_a_write_keeps_the_older_snapshot_file() {
    let run = |memory: &MemDisk| -> Result<(), Error> {
        snapfile::write(memory, dir(), &snapshot(1, 2, "{}"))?;
        // Writing the same snapshot again must not damage the existing file.
        snapfile::write(memory, dir(), &snapshot(1, 2, "{}"))?;
        snapfile::write(memory, dir(), &snapshot(1, 1, "{}")).map(drop)
    };
    let counting = written(&[(1, 1)]);
    counting.settle();
    let (first, _) = (counting.steps(), run(&counting).unwrap());
    let mut durable = 0;
    for step in first + 1..=counting.steps() + 1 {
        let memory = written(&[(1, 1)]);
        memory.settle();
        memory.stop_at(step);
        let result = run(&memory);
        for seed in 0..20 {
            let after = memory.crash(seed, CrashMode::Any);
            let found = newest(&after);
            assert!(found >= Some((1, 1)), "step {step} seed {seed}: {found:?}");
            if result.is_ok() {
                assert_eq!(found, Some((1, 2)));
                durable += 1;
            }
        }
    }
    assert!(durable > 0);
}

#[test]
fn leaving_out_any_sync_loses_the_file() {
    for nth in 1..=2 {
        let lost = (0..20).any(|seed| {
            let memory = memory();
            memory.skip_sync(nth);
            snapfile::write(&memory, dir(), &snapshot(1, 2, "{}")).unwrap();
            assert_eq!(memory.syncs(), 2);
            newest(&memory.crash(seed, CrashMode::Any)).is_none()
        });
        assert!(lost, "no crash loses the file without sync {nth}");
    }
}

#[test]
fn a_failed_sync_is_final() {
    for nth in 1..=2 {
        let memory = memory();
        memory.fail_sync(nth, 5);
        let error = snapfile::write(&memory, dir(), &snapshot(1, 2, "{}")).unwrap_err();
        assert!(error.is_poison(), "{error}");
        assert!(memory.list(dir()).unwrap().is_empty());
    }
}
