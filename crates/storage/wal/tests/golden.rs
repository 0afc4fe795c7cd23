//! WALs and snapshot files that etcd 3.5, 3.6 and 3.7 have written (see `go/make-golden.sh`). They must be read as
//! etcd reads them.

use std::path::{Path, PathBuf};

use disk::mem::MemDisk;
use disk::{Disk, Open, RealDisk, copy_tree};
use wal::{SnapshotRecord, Wal, snapfile};

use crate::common::*;

fn golden(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(name)
}

fn expected(name: &str, file: &str) -> String {
    String::from_utf8(read(&RealDisk, &golden(name).join(file))).unwrap()
}

/// Copies a golden directory into memory, and restores the zeros at the end of its last segment.
fn load(name: &str) -> MemDisk {
    let memory = memory();
    copy_tree(&RealDisk, &golden(name), &memory, dir()).unwrap();
    let segments = names(&memory, dir());
    let last = segments.iter().rfind(|name| name.ends_with(".wal")).unwrap();
    let file = memory.open(&segment(last), Open::Write).unwrap();
    file.allocate(1_000_000).unwrap();
    memory.settle();
    memory
}

fn check(name: &str, from: &SnapshotRecord) {
    for line in ["3.5", "3.6", "3.7"] {
        let name = format!("{line}-{name}");
        let memory = load(&name);
        let files = || {
            let names = memory.list(dir()).unwrap().into_iter().map(|entry| entry.name);
            names
                .map(|name| (name.clone(), content(&memory, &segment(&name))))
                .collect::<Vec<_>>()
        };
        let before = files();
        let (records, _) = wal::valid_snapshot_records(&memory, dir()).unwrap();
        let (mut wal, recovered) = Wal::open(&memory.shared(), dir(), from).unwrap();
        let text = describe_snapshot_records(&records) + &describe(&recovered);
        assert_eq!(text, expected(&name, "expect"), "{name}");
        assert!(recovered.snapshot_record_found);
        assert!(files() == before, "{name}: reading changes nothing");

        let next = entry(9, wal.last_index().0 + 1, "ours");
        wal.save(Some(&state(9, 1, 1)), std::slice::from_ref(&next))
            .unwrap();
        drop(wal);
        let (_, again) = Wal::open(&memory.shared(), dir(), from).unwrap();
        let mut want = recovered.entries;
        want.push(next);
        assert_eq!(again.entries, want, "{name}");
    }
}

#[test]
fn entries_replaced_in_a_newer_term_are_read_as_by_etcd() {
    check("rewritten", &SnapshotRecord::default());
}

#[test]
fn several_segments_are_read_as_by_etcd() {
    check("segments", &SnapshotRecord::default());
}

#[test]
fn segments_after_a_snapshot_record_are_read_as_by_etcd() {
    check("from-snapshot", &snapshot_record(1, 8));
}

#[test]
fn the_wal_of_a_killed_member_is_read_as_by_etcd() {
    check("member", &SnapshotRecord::default());
}

#[test]
fn a_later_snapshot_record_needs_only_the_later_segments() {
    for line in ["3.5", "3.6", "3.7"] {
        let memory = load(&format!("{line}-segments"));
        for first in &names(&memory, dir())[..2] {
            memory.remove_file(&segment(first)).unwrap();
        }
        let (_, recovered) = Wal::open(&memory.shared(), dir(), &snapshot_record(2, 20)).unwrap();
        let all = expected(&format!("{line}-segments"), "expect");
        let after: String = describe(&recovered);
        let tail = after.lines().skip(2).collect::<Vec<_>>();
        assert_eq!(tail.len(), 4);
        assert!(all.ends_with(&(tail.join("\n") + "\n")), "{after}");
    }
}

#[test]
fn snapshot_files_of_etcd_are_read_and_written_with_the_same_bytes() {
    for line in ["3.5", "3.6", "3.7"] {
        let name = format!("{line}-member");
        let memory = load(&name);
        let (records, _) = wal::valid_snapshot_records(&memory, dir()).unwrap();
        let newest = records.last().unwrap();
        let path = dir().join(format!("{:016x}-{:016x}.snap", newest.term, newest.index));
        let snapshot = snapfile::read(&memory, &path).unwrap();
        assert_eq!(describe_snapshot(&snapshot), expected(&name, "expect-snap"));
        assert_eq!(snapshot.conf_state.auto_leave, Some(false));
        memory.create_dir_all(Path::new("/ours")).unwrap();
        let ours = snapfile::write(&memory, Path::new("/ours"), &snapshot).unwrap();
        assert_eq!(ours.file_name(), path.file_name());
        assert_eq!(read(&memory, &ours), read(&memory, &path));
    }
}

#[test]
fn records_have_the_same_bytes_as_those_of_etcd_3_6() {
    let golden = load("3.6-rewritten");
    let disk = memory().shared();
    let mut wal = Wal::create(&disk, dir(), b"metadata").unwrap();
    let entries = |term, indexes: std::ops::RangeInclusive<u64>, len| -> Vec<wal::Entry> {
        let first = *indexes.start();
        indexes
            .map(|index| wal::Entry {
                kind: match (index - first) % 3 {
                    1 => wal::EntryKind::ConfChangeV2,
                    _ => wal::EntryKind::Normal,
                },
                ..entry(term, index, go_payload(index, len))
            })
            .collect()
    };
    wal.save(Some(&state(1, 1, 2)), &entries(1, 1..=3, 100)).unwrap();
    let mut two = snapshot_record(1, 2);
    two.conf_state.as_mut().unwrap().voters = vec![1, 2];
    wal.save_snapshot_record(&two).unwrap();
    wal.save(Some(&state(2, 1, 4)), &entries(2, 3..=7, 700)).unwrap();
    wal.append(Some(&state(2, 1, 5)), &[]).unwrap();
    wal.close().unwrap();
    let ours = content(&*disk, &segment(FIRST));
    assert_eq!(ours, content(&golden, &segment(FIRST)));
}
