//! Tests unusual states of a WAL: long segments, received snapshots, markers, odd records, and errors during a repair.

use disk::mem::{CrashMode, MemDisk};
use disk::{Disk, Open};
use types::{LogIndex, MemberId};
use wal::{Error, SEGMENT_BYTES, SnapshotRecord, Wal};

use crate::common::*;

const MIB: u64 = 1 << 20;
const EIO: i32 = 5;

fn create() -> (MemDisk, Wal) {
    let memory = memory();
    let wal = Wal::create(&memory.shared(), dir(), b"metadata").unwrap();
    (memory, wal)
}

#[test]
fn open_makes_all_of_a_long_segment_durable_after_a_failed_sync() {
    let (memory, mut wal) = create();
    let entries = [entry(1, 1, vec![7; 3 * MIB as usize])];
    memory.fail_syncs(Some(EIO));
    wal.save(None, &entries).unwrap_err();
    drop(wal);
    memory.fail_syncs(None);
    assert!(open(&memory.shared()).unwrap().1.entries == entries);
    let crashed = memory.crash(1, CrashMode::LoseUnsynced);
    assert!(open(&crashed.shared()).unwrap().1.entries == entries);
}

#[test]
fn open_erases_a_byte_far_behind_the_last_record_and_keeps_the_reserved_space() {
    let (memory, _) = create();
    let file = memory.open(&segment(FIRST), Open::Write).unwrap();
    file.write_at(&[1], 3 * MIB).unwrap();
    file.set_len(SEGMENT_BYTES + 3).unwrap();
    assert!(open(&memory.shared()).unwrap().1.erased);
    assert_eq!(file.len().unwrap(), SEGMENT_BYTES);
    file.set_len(SEGMENT_BYTES + 3).unwrap();
    assert!(!open(&memory.shared()).unwrap().1.erased);
    assert_eq!(file.len().unwrap(), SEGMENT_BYTES);
}

#[test]
fn open_reports_an_io_error_at_each_step_of_a_repair() {
    let damaged = || {
        let (memory, _) = create();
        memory
            .open(&segment(FIRST), Open::Write)
            .unwrap()
            .write_at(&[1], 2000)
            .unwrap();
        memory
    };
    let memory = damaged();
    let first = memory.steps() + 1;
    let _wal = open(&memory.shared()).unwrap();
    for step in first..=memory.steps() {
        let memory = damaged();
        memory.fail_at(step, EIO);
        let Err(error) = open(&memory.shared()) else {
            panic!("the error at step {step} was ignored")
        };
        assert!(!error.is_no_space() && !error.is_no_descriptor(), "{error}");
    }
}

#[test]
fn a_replay_cannot_start_before_a_received_snapshot() {
    let (memory, mut wal) = create();
    let start = |index| {
        wal::snapshot_record_before(&memory, dir(), LogIndex(index))
            .unwrap()
            .map(|record| record.index.0)
    };
    wal.save(
        Some(&state(3, 1, 3)),
        &[entry(1, 1, "a"), entry(2, 2, "b"), entry(3, 3, "c")],
    )
    .unwrap();
    wal.save_snapshot_record(&snapshot_record(2, 2)).unwrap();
    // A replay can't start from a data file at index 1. That entry has term 1, so such a data file could have come from
    // restoring a backup, and its history could differ from the WAL's.
    assert_eq!([0, 1, 2, 3].map(start), [Some(0), None, Some(2), Some(2)]);
    wal.save_snapshot_record(&snapshot_record(4, 9)).unwrap();
    wal.save(Some(&state(4, 1, 9)), &[]).unwrap();
    assert_eq!([0, 8, 9].map(start), [None, None, Some(9)]);
}

#[test]
fn a_replay_cannot_start_before_a_restore() {
    let (memory, mut wal) = create();
    let start = |index| wal::snapshot_record_before(&memory, dir(), LogIndex(index)).unwrap();
    wal.save(Some(&state(1, 1, 2)), &[entry(1, 1, "a"), entry(1, 2, "b")])
        .unwrap();
    assert!(start(0).is_some(), "a new cluster");
    wal.save_snapshot_record(&snapshot_record(1, 2)).unwrap();
    assert_eq!((start(0), start(2)), (None, Some(snapshot_record(1, 2))));
    wal.save(Some(&state(2, 1, 4)), &[entry(2, 3, "c"), entry(2, 4, "d")])
        .unwrap();
    wal.save_snapshot_record(&snapshot_record(2, 4)).unwrap();
    assert_eq!(
        start(3),
        None,
        "a data file from before the restore can have this index"
    );
}

#[test]
fn an_index_needs_its_segment_and_the_later_ones() {
    let memory = memory();
    for (sequence, index) in [(0, 0), (1, 10), (2, 20)] {
        put(
            &memory,
            &segment(&format!("{sequence:016x}-{index:016x}.wal")),
            b"",
        );
    }
    let segments = wal::Segments::list(&memory, dir()).unwrap();
    assert_eq!(
        [9, 10, 25].map(|index| segments.since(LogIndex(index))),
        [3, 2, 1]
    );
    // A segment created after the listing must not cause a needed segment to be purged.
    put(&memory, &segment(&format!("{:016x}-{:016x}.wal", 3, 30)), b"");
    let removed = segments.purge(&memory, segments.since(LogIndex(10)));
    assert_eq!(removed.unwrap().len(), 1);
}

#[test]
fn only_a_directory_with_the_name_of_a_marker_blocks_the_wal() {
    let (memory, _) = create();
    let open_with = |name| {
        memory.create_dir_all(&segment(name)).unwrap();
        open(&memory.shared()).err()
    };
    assert!(open_with("lost+found").is_none());
    assert!(matches!(open_with(wal::JOIN_MARKER), Some(Error::MustJoin(_))));
    assert!(matches!(
        open_with(wal::EXCHANGE_MARKER),
        Some(Error::Exchanging(_))
    ));
}

#[test]
fn a_new_segment_repeats_the_hard_state() {
    let (memory, mut wal) = create();
    wal.set_segment_bytes(100);
    assert!(wal.save(Some(&state(2, 7, 1)), &[entry(2, 1, "a")]).unwrap().cut);
    drop(wal);
    memory.remove_file(&segment(FIRST)).unwrap();
    assert_eq!(
        wal::valid_snapshot_records(&memory, dir()).unwrap().1,
        state(2, 7, 1)
    );
}

#[test]
fn a_snapshot_record_gets_the_fields_that_etcd_writes() {
    let (memory, mut wal) = create();
    wal.save_snapshot_record(&SnapshotRecord::default()).unwrap();
    let mut record = snapshot_record(1, 1);
    record.conf_state.as_mut().unwrap().auto_leave = None;
    wal.save_snapshot_record(&record).unwrap();
    wal.save(Some(&state(1, 1, 1)), &[]).unwrap();
    assert_eq!(
        wal::valid_snapshot_records(&memory, dir()).unwrap().0.pop(),
        Some(snapshot_record(1, 1))
    );
}

#[test]
fn a_commit_index_alone_and_the_unsafe_mode_cause_no_sync() {
    let (memory, mut wal) = create();
    wal.save(Some(&state(1, 1, 0)), &[entry(1, 1, "a")]).unwrap();
    let syncs = memory.syncs();
    assert!(!wal.save(Some(&state(1, 1, 1)), &[]).unwrap().synced);
    wal.set_unsafe_no_sync();
    wal.save(None, &[entry(1, 2, "b")]).unwrap();
    assert_eq!(memory.syncs(), syncs);
}

#[test]
fn a_snapshot_file_with_other_content_is_replaced() {
    let (memory, _) = create();
    for data in ["old", "new"] {
        let snapshot = snapshot(1, 1, data);
        let path = wal::snapfile::write(&memory, dir(), &snapshot).unwrap();
        assert_eq!(wal::snapfile::read(&memory, &path).unwrap(), snapshot);
    }
}

#[test]
fn a_segment_that_is_cut_at_any_byte_of_its_last_record_loses_only_that_record() {
    for len in 1..=8 {
        let (memory, mut wal) = create();
        wal.save(None, &[entry(1, 1, "a")]).unwrap();
        let start = content(&memory, &segment(FIRST)).len();
        wal.save(None, &[entry(1, 2, vec![7; len])]).unwrap();
        drop(wal);
        let mut bytes = content(&memory, &segment(FIRST));
        for end in start..bytes.len() {
            put(&memory, &segment(FIRST), &bytes[..end]);
            assert_eq!(
                open(&memory.shared()).unwrap().1.entries.len(),
                1,
                "{len} bytes, cut at {end}"
            );
        }
        // Zero the record's length field but leave the record intact. This must be reported as damage, even when the
        // record is at the very end of the file.
        bytes[start..start + 8].fill(0);
        put(&memory, &segment(FIRST), &bytes);
        assert!(open(&memory.shared()).is_err(), "{len} bytes");
    }
}

#[test]
fn data_that_claims_to_be_longer_than_its_record_is_damage() {
    let (memory, _) = create();
    let mut bytes = content(&memory, &segment(FIRST));
    let data = bytes.windows(8).position(|window| window == b"metadata").unwrap();
    bytes[data - 1] += 8;
    put(&memory, &segment(FIRST), &bytes);
    assert!(matches!(open(&memory.shared()), Err(Error::Undecodable { .. })));
}

#[test]
fn the_name_of_the_directory_may_end_with_a_slash() {
    let disk = MemDisk::new().shared();
    let wal = Wal::create(&disk, std::path::Path::new("/wal/"), b"").unwrap();
    wal.close().unwrap();
    assert!(wal::exists(&*disk, std::path::Path::new("/wal")).unwrap());
}

#[test]
fn a_wal_that_names_no_member_fits_any_data_file() {
    assert!(!wal::has_other_members(
        &SnapshotRecord::default(),
        &[],
        &[MemberId(1)]
    ));
}
