//! Tests normal WAL operations on a healthy disk, checking both the records that are read back and the files on disk.

use disk::Disk;
use disk::mem::MemDisk;
use types::{LogIndex, Term};
use wal::{Error, HardState, Record, Records, SEGMENT_BYTES, SnapshotRecord, Tail, Wal};

use crate::common::*;

/// The metadata and initial records that etcd writes for member 8e9e05c52164694d in cluster cdf818194e3a8c32.
const METADATA: &[u8] =
    b"\x08\xcd\xd2\x91\x8b\xd2\xb8\x81\xcf\x8e\x01\x10\xb2\x98\xea\xf1\x94\x83\x86\xfc\xcd\x01";
const FIRST_RECORDS: &[u8] = b"\x04\0\0\0\0\0\0\x84\x08\x04\x10\0\0\0\0\0\
    \x20\0\0\0\0\0\0\0\x08\x01\x10\xbb\x81\xc7\xfc\x05\x1a\x16\
    \x08\xcd\xd2\x91\x8b\xd2\xb8\x81\xcf\x8e\x01\x10\xb2\x98\xea\xf1\x94\x83\x86\xfc\xcd\x01\
    \x0e\0\0\0\0\0\0\x82\x08\x05\x10\x94\xbb\xc7\xed\x0e\x1a\x04\x08\0\x10\0\0\0";

#[test]
fn a_new_wal_has_the_same_bytes_as_one_of_etcd() {
    let disk = memory().shared();
    let wal = Wal::create(&disk, dir(), METADATA).unwrap();
    assert_eq!(FIRST_RECORDS.len(), 80);
    assert_eq!(content(&*disk, &segment(FIRST)), FIRST_RECORDS);
    let meta = disk.metadata(&segment(FIRST)).unwrap().unwrap();
    assert_eq!(meta.len, SEGMENT_BYTES);
    assert_eq!(names(&*disk, dir()), [FIRST]);
    assert!(matches!(
        Wal::create(&disk, dir(), METADATA),
        Err(Error::Exists { .. })
    ));
    drop(wal);
    let (wal, recovered) = open(&disk).unwrap();
    assert_eq!(&recovered.metadata[..], METADATA);
    assert_eq!(&wal.metadata()[..], METADATA);
    assert!(recovered.snapshot_record_found && recovered.entries.is_empty());
}

#[test]
fn saved_records_are_read_back() {
    let disk = memory().shared();
    let mut wal = Wal::create(&disk, dir(), METADATA).unwrap();
    let entries = [
        entry(1, 1, ""),
        entry(1, 2, "a"),
        entry(2, 3, payload(3, 100_000)),
        entry(u64::MAX, 4, vec![0; 5000]),
    ];
    let saved = wal.save(Some(&state(2, 7, 1)), &entries).unwrap();
    assert!(saved.synced && !saved.cut);
    assert_eq!(wal.last_index(), LogIndex(4));
    drop(wal);
    let (mut wal, recovered) = open(&disk).unwrap();
    assert_eq!(recovered.entries, entries);
    assert_eq!(recovered.hard_state, state(2, 7, 1));
    assert_eq!(recovered.repaired, None);
    // Writing continues after reopening, and a new leader's entry replaces the entries from its index onwards.
    wal.save(None, &[entry(3, 3, "new")]).unwrap();
    drop(wal);
    let (_, recovered) = open(&disk).unwrap();
    let want = [entries[0].clone(), entries[1].clone(), entry(3, 3, "new")];
    assert_eq!(recovered.entries, want);
}

#[test]
fn a_new_commit_index_alone_is_written_with_the_next_records() {
    let memory = memory();
    let disk = memory.shared();
    let mut wal = Wal::create(&disk, dir(), METADATA).unwrap();
    wal.save(Some(&state(1, 1, 0)), &[entry(1, 1, "a")]).unwrap();
    let steps = memory.steps();
    assert!(!wal.append(Some(&state(1, 1, 1)), &[]).unwrap());
    assert!(!wal.append(Some(&HardState::default()), &[]).unwrap());
    assert_eq!(memory.steps(), steps, "deferred without I/O");
    let last_state = |disk: &MemDisk| wal::check(disk, dir()).unwrap().hard_state;
    assert_eq!(last_state(&memory), state(1, 1, 0));
    wal.save(None, &[entry(1, 2, "b")]).unwrap();
    assert_eq!(last_state(&memory), state(1, 1, 1));
    // The hard state with commit index 2 never reaches the file. Its write is postponed, and the next save supersedes
    // it.
    wal.append(Some(&state(1, 1, 2)), &[]).unwrap();
    wal.save(Some(&state(1, 1, 3)), &[entry(1, 3, "c")]).unwrap();
    let mut states = Vec::new();
    let mut records = Records::open(&memory, dir()).unwrap();
    while let Some(located) = records.next().unwrap() {
        if let Record::State(state) = located.record().unwrap() {
            states.push(state.commit.0);
        }
    }
    assert_eq!(states, [0, 1, 3]);
    wal.append(Some(&state(1, 1, 4)), &[]).unwrap();
    wal.close().unwrap();
    assert_eq!(last_state(&memory), state(1, 1, 4));
}

#[test]
fn a_new_term_or_vote_must_be_synced() {
    let memory = memory();
    let disk = memory.shared();
    let mut wal = Wal::create(&disk, dir(), METADATA).unwrap();
    for (new, want) in [
        (state(1, 0, 0), true),
        (state(1, 2, 0), true),
        (state(1, 2, 5), false),
        (state(1, 2, 5), false),
        (state(2, 2, 5), true),
    ] {
        assert_eq!(wal.append(Some(&new), &[]).unwrap(), want, "{new:?}");
        let syncs = memory.syncs();
        wal.sync().unwrap();
        wal.sync().unwrap();
        assert!(memory.syncs() <= syncs + 1, "no sync without a write");
    }
}

#[test]
fn a_full_segment_is_truncated_and_followed_by_a_new_one() {
    let memory = memory();
    let disk = memory.shared();
    let mut wal = Wal::create(&disk, dir(), METADATA).unwrap();
    wal.set_segment_bytes(4096);
    let mut all = Vec::new();
    for index in 1..=20 {
        all.push(entry(1, index, payload(index, 1000)));
        let saved = wal
            .save(Some(&state(1, 1, index)), &all[all.len() - 1..])
            .unwrap();
        assert_eq!(saved.cut, index % 4 == 0, "entry {index}");
    }
    let segments = [
        FIRST,
        "0000000000000001-0000000000000005.wal",
        "0000000000000002-0000000000000009.wal",
        "0000000000000003-000000000000000d.wal",
        "0000000000000004-0000000000000011.wal",
        "0000000000000005-0000000000000015.wal",
    ];
    assert_eq!(names(&memory, dir()), segments);
    let finished = read(&memory, &segment(segments[1]));
    assert_eq!(
        finished,
        content(&memory, &segment(segments[1])),
        "truncated to its content"
    );
    wal.save_snapshot_record(&snapshot_record(1, 10)).unwrap();
    wal.close().unwrap();
    assert_eq!(names(&memory, dir()), segments, "close removes the spare");

    let (_, recovered) = open(&disk).unwrap();
    assert_eq!(recovered.entries, all);
    let (wal, recovered) = Wal::open(&disk, dir(), &snapshot_record(1, 10)).unwrap();
    assert_eq!(recovered.entries, all[10..]);
    assert!(recovered.snapshot_record_found);
    assert_eq!(recovered.hard_state, state(1, 1, 20));
    assert_eq!(wal.last_index(), LogIndex(20));
    let unknown = Wal::open(&disk, dir(), &snapshot_record(1, 12)).map(drop);
    assert!(matches!(unknown, Err(Error::Locked { .. })));
    drop(wal);
    let (_, recovered) = Wal::open(&disk, dir(), &snapshot_record(1, 12)).unwrap();
    assert!(!recovered.snapshot_record_found);
    let mismatch = Wal::open(&disk, dir(), &snapshot_record(2, 10)).map(drop);
    assert!(matches!(
        mismatch,
        Err(Error::SnapshotRecordMismatch { found: Term(1), .. })
    ));
}

#[test]
fn a_spare_makes_a_new_segment_cheap() {
    let memory = memory();
    let disk = memory.shared();
    let mut wal = Wal::create(&disk, dir(), METADATA).unwrap();
    wal.set_segment_bytes(1000);
    // A crash can leave behind the preallocated file for the next segment. Its old content must not end up in the new
    // segment.
    put(&memory, &segment("0.tmp"), &payload(1, 5000));
    for index in 1..=3 {
        let job = wal.spare_job().unwrap();
        wal.put_spare(job.run().unwrap());
        assert!(wal.spare_job().is_none());
        let spare = format!("{}.tmp", (index - 1) % 2);
        assert!(names(&memory, dir()).contains(&spare), "{spare}");
        let steps = memory.steps();
        wal.save(None, &[entry(1, index, payload(index, 2000))]).unwrap();
        assert_eq!(
            memory.steps() - steps,
            7,
            "write, sync, truncate, write, sync, rename, sync"
        );
    }
    let entries = reopen(wal, &disk).entries;
    assert_eq!(entries.len(), 3);
}

/// A job that prepares the next segment's file truncates that file when it runs. If the WAL had started using the file
/// as a segment in the meantime, the segment's records would be lost.
#[test]
fn a_new_segment_does_not_use_the_file_of_an_unfinished_job() {
    let memory = memory();
    let disk = memory.shared();
    let mut wal = Wal::create(&disk, dir(), METADATA).unwrap();
    wal.set_segment_bytes(1000);
    let job = wal.spare_job().unwrap();
    assert!(wal.spare_job().is_none(), "a job is unfinished");
    for index in 1..=3 {
        wal.save(None, &[entry(1, index, payload(index, 2000))]).unwrap();
        assert!(wal.cut_if_full().is_ok());
    }
    assert!(!names(&memory, dir()).contains(&"0.tmp".to_owned()));
    wal.put_spare(job.run().unwrap());
    assert!(wal.spare_job().is_none(), "there is a spare");
    wal.save(None, &[entry(1, 4, payload(4, 2000))]).unwrap();
    wal.cut_if_full().unwrap();
    assert!(wal.spare_job().is_some());
    assert!(wal.spare_job().is_none());
    wal.spare_failed();
    assert!(wal.spare_job().is_some());
    let entries = reopen(wal, &disk).entries;
    assert_eq!(entries.len(), 4);
}

fn reopen(wal: Wal, disk: &std::sync::Arc<dyn Disk>) -> wal::Recovered {
    drop(wal);
    open(disk).unwrap().1
}

#[test]
fn snapshot_records_are_valid_up_to_the_commit_index() {
    let disk = memory().shared();
    let mut wal = Wal::create(&disk, dir(), METADATA).unwrap();
    let indexes = || -> Vec<u64> {
        let (records, _) = wal::valid_snapshot_records(&*disk, dir()).unwrap();
        records.iter().map(|record| record.index.0).collect()
    };
    assert_eq!(indexes(), [0]);
    let entries: Vec<_> = (1..=9).map(|index| entry(1, index, "x")).collect();
    wal.save(Some(&state(1, 1, 0)), &entries).unwrap();
    wal.append(Some(&state(1, 1, 5)), &[]).unwrap();
    wal.save_snapshot_record(&snapshot_record(1, 5)).unwrap();
    assert_eq!(
        indexes(),
        [0, 5],
        "the deferred commit index is written before the record"
    );
    wal.save_snapshot_record(&snapshot_record(1, 7)).unwrap();
    assert_eq!(indexes(), [0, 5]);
    wal.save(Some(&state(1, 1, 8)), &[entry(1, 10, "x")]).unwrap();
    assert_eq!(indexes(), [0, 5, 7]);
    let (records, last) = wal::valid_snapshot_records(&*disk, dir()).unwrap();
    assert_eq!((&records[2], last), (&snapshot_record(1, 7), state(1, 1, 8)));
    let incomplete = SnapshotRecord {
        conf_state: None,
        ..snapshot_record(1, 8)
    };
    let refused = wal.save_snapshot_record(&incomplete);
    assert!(matches!(
        refused,
        Err(Error::SnapshotRecordIncomplete { index: LogIndex(8) })
    ));
}

/// When a new leader replaces the entry at the snapshot's index, the old entries after that index become invalid too,
/// and must not be returned.
#[test]
fn replaced_entries_are_not_returned_after_a_snapshot_record() {
    let check = |replaced: &[wal::Entry], wanted: &[u64]| {
        let disk = memory().shared();
        let mut wal = Wal::create(&disk, dir(), METADATA).unwrap();
        let entries: Vec<_> = (1..=9).map(|index| entry(1, index, "old")).collect();
        wal.save(Some(&state(1, 1, 5)), &entries).unwrap();
        wal.save(Some(&state(2, 1, 5)), replaced).unwrap();
        wal.save(Some(&state(2, 1, 7)), &[]).unwrap();
        wal.save_snapshot_record(&snapshot_record(2, 7)).unwrap();
        drop(wal);
        let (_, recovered) = Wal::open(&disk, dir(), &snapshot_record(2, 7)).unwrap();
        let indexes: Vec<u64> = recovered.entries.iter().map(|entry| entry.index.0).collect();
        assert_eq!(indexes, wanted, "{replaced:?}");
    };
    check(&[entry(2, 6, "new"), entry(2, 7, "new")], &[]);
    check(&[entry(2, 7, "new"), entry(2, 8, "new")], &[8]);
    // In this case the leader sent only a snapshot, without any replacement entries.
    check(&[], &[]);
}

/// A failed write must erase its incomplete record straight away, because there may be no later write to clean it up.
#[test]
fn after_a_failed_write_the_wal_ends_with_a_complete_record() {
    const EIO: i32 = 5;
    let memory = memory();
    let disk = memory.shared();
    let mut wal = Wal::create(&disk, dir(), METADATA).unwrap();
    wal.save(Some(&state(1, 1, 0)), &[entry(1, 1, "whole")]).unwrap();
    memory.fail_at(memory.steps() + 1, EIO);
    wal.append(None, &[entry(1, 2, "incomplete")]).unwrap_err();
    let recovered = reopen(wal, &disk);
    assert_eq!((recovered.entries.len(), recovered.repaired), (1, None));
}

#[test]
fn released_segments_are_purged_oldest_first() {
    let memory = memory();
    let disk = memory.shared();
    let mut wal = Wal::create(&disk, dir(), METADATA).unwrap();
    wal.set_segment_bytes(1);
    for index in 1..=6 {
        wal.save(Some(&state(1, 1, index)), &[entry(1, index, "x")])
            .unwrap();
    }
    // The segments' file names now contain the indexes 0, 2, 3, 4, 5, 6 and 7.
    let purge = |max| wal::purge(&memory, dir(), max).unwrap().len();
    assert_eq!(purge(1), 0, "all segments are locked");
    wal.release_to(LogIndex::ZERO);
    wal.release_to(LogIndex(2));
    assert_eq!(purge(1), 0, "the first segment holds entry 1");
    wal.save_snapshot_record(&snapshot_record(1, 4)).unwrap();
    wal.release_to(LogIndex(4));
    assert_eq!(purge(0), 0, "0 removes nothing");
    assert_eq!(purge(6), 1);
    assert_eq!(purge(1), 1, "the segment with index 3 is locked");
    let left = names(&memory, dir());
    assert_eq!(left[0], "0000000000000002-0000000000000003.wal");
    drop(wal);
    let early = open(&disk).map(drop);
    assert!(matches!(
        early,
        Err(Error::NoSegment {
            index: LogIndex::ZERO,
            ..
        })
    ));
    let (_, recovered) = Wal::open(&disk, dir(), &snapshot_record(1, 4)).unwrap();
    assert_eq!(recovered.entries, [entry(1, 5, "x"), entry(1, 6, "x")]);
}

#[test]
fn no_replay_starts_at_a_snapshot_record_whose_entry_was_purged() {
    let memory = memory();
    let mut wal = Wal::create(&memory.shared(), dir(), METADATA).unwrap();
    wal.set_segment_bytes(1);
    for index in 1..=6 {
        wal.save(Some(&state(1, 1, index)), &[entry(1, index, "x")])
            .unwrap();
    }
    for index in [2, 6] {
        wal.save_snapshot_record(&snapshot_record(1, index)).unwrap();
    }
    wal.release_to(LogIndex(6));
    wal::purge(&memory, dir(), 1).unwrap();
    let found = wal::snapshot_record_before(&memory, dir(), LogIndex(3));
    assert_eq!(found.unwrap(), None);
}

#[test]
fn a_new_wal_is_created_together_with_its_first_entries() {
    let memory = memory();
    let disk = memory.shared();
    let first = [entry(1, 1, "add member")];
    let wal = Wal::create_with(&disk, dir(), METADATA, Some(&state(1, 0, 1)), &first).unwrap();
    assert_eq!(wal.last_index(), LogIndex(1));
    let crashed = memory.crash(0, disk::mem::CrashMode::LoseUnsynced).shared();
    let (_, recovered) = open(&crashed).unwrap();
    assert_eq!(recovered.entries, first);
    assert_eq!(recovered.hard_state, state(1, 0, 1));
}

#[test]
fn a_file_name_with_the_suffix_wal_makes_a_wal() {
    let memory = memory();
    assert!(!wal::exists(&memory, dir()).unwrap());
    put(&memory, &segment("0.tmp"), b"");
    assert!(!wal::exists(&memory, dir()).unwrap());
    put(&memory, &segment("any.wal"), b"");
    assert!(wal::exists(&memory, dir()).unwrap());
    let none = Records::open(&memory, dir()).map(drop);
    assert!(matches!(none, Err(Error::NoSegment { .. })));
}

#[test]
fn a_missing_segment_is_named_in_the_error() {
    let memory = memory();
    let disk = memory.shared();
    let mut wal = Wal::create(&disk, dir(), METADATA).unwrap();
    wal.set_segment_bytes(1);
    for index in 1..=3 {
        wal.save(None, &[entry(1, index, "x")]).unwrap();
    }
    drop(wal);
    let lost = segment("0000000000000001-0000000000000002.wal");
    disk.remove_file(&lost).unwrap();
    for error in [
        open(&disk).map(drop).unwrap_err(),
        wal::check(&memory, dir()).map(drop).unwrap_err(),
    ] {
        let text = error.to_string();
        assert!(text.contains("0000000000000001 is missing"), "{text}");
    }
}

#[test]
fn a_check_summarizes_the_records() {
    let memory = memory();
    let disk = memory.shared();
    let mut wal = Wal::create(&disk, dir(), METADATA).unwrap();
    wal.save(Some(&state(1, 1, 1)), &[entry(1, 1, "x"), entry(1, 2, "y")])
        .unwrap();
    wal.save_snapshot_record(&snapshot_record(1, 1)).unwrap();
    let summary = wal::check(&memory, dir()).unwrap();
    assert_eq!(
        (summary.records, summary.entries, summary.last_index),
        (7, 2, LogIndex(2))
    );
    assert_eq!(
        summary.snapshot_records,
        [SnapshotRecord::default(), snapshot_record(1, 1)]
    );
    let end = content(&memory, &segment(FIRST)).len() as u64;
    assert_eq!(summary.tail, Tail::Clean(end));
}

/// A member would be unable to restart from a WAL with a gap.
#[test]
#[should_panic(expected = "entry 3 cannot follow entry 1 in the WAL")]
fn a_gap_between_entries_is_a_bug() {
    let mut wal = Wal::create(&memory().shared(), dir(), METADATA).unwrap();
    let _ = wal.append(None, &[entry(1, 1, "a"), entry(1, 3, "c")]);
}

/// On ext4 and XFS, this really writes the zeros.
#[test]
fn filling_ahead_changes_neither_the_records_nor_the_length_of_a_segment() {
    const SHORT_SEGMENT_BYTES: u64 = 1_000_000;
    let folder = tempfile::tempdir().unwrap();
    let (disk, dir) = (disk::RealDisk::shared(), folder.path().join("wal"));
    let mut wal = Wal::create(&disk, &dir, METADATA).unwrap();
    wal.set_segment_bytes(SHORT_SEGMENT_BYTES);
    // The occasional large entry reaches beyond the zeros, and the last entries come close to the second segment's end.
    let size = |index| if index % 50 == 25 { 300_000 } else { 7000 };
    let entries = Vec::from_iter((1..=150).map(|index| entry(1, index, payload(index, size(index)))));
    for entry in entries.chunks(1) {
        wal.save(None, entry).unwrap();
    }
    wal.close().unwrap();
    let last = disk.metadata(&dir.join(&names(&*disk, &dir)[1])).unwrap();
    assert_eq!(last.unwrap().len, SHORT_SEGMENT_BYTES);
    let (_, recovered) = Wal::open(&disk, &dir, &SnapshotRecord::default()).unwrap();
    assert!(recovered.entries == entries && !recovered.torn && !recovered.erased);
}
