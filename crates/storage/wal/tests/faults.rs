//! Tests how the WAL copes with a full or failing disk, a shortage of file descriptors, and locks held by another
//! process.

use disk::RealDisk;
use disk::mem::MemDisk;
use types::{LogIndex, Term};
use wal::{Error, SEGMENT_BYTES, Wal};

use crate::common::*;

fn created() -> (MemDisk, Wal) {
    let memory = memory();
    let mut wal = Wal::create(&memory.shared(), dir(), b"metadata").unwrap();
    wal.set_segment_bytes(2000);
    (memory, wal)
}

/// Checks that the WAL accepts nothing after a failed sync, even if the disk works again.
fn check_poison(nth: u64, run: fn(&mut Wal) -> Result<(), Error>) {
    let (memory, mut wal) = created();
    memory.fail_sync(memory.syncs() + nth, libc::EIO);
    let error = run(&mut wal).unwrap_err();
    assert!(error.is_poison(), "{error}");
    assert!(error.to_string().contains(DIR), "{error}");
    let (steps, before) = (memory.steps(), wal.last_index());
    for result in [
        wal.append(None, &[entry(9, 9, "x")]).map(drop),
        wal.append(Some(&state(9, 9, 9)), &[]).map(drop),
        wal.sync(),
        wal.save(None, &[entry(9, 9, "x")]).map(drop),
        wal.save_snapshot_record(&snapshot_record(1, 1)),
    ] {
        let again = result.unwrap_err();
        assert_eq!(again.to_string(), error.to_string());
    }
    assert_eq!(
        (memory.steps(), wal.last_index()),
        (steps, before),
        "no I/O after the failure"
    );
    wal.close().unwrap_err();
}

#[test]
fn after_a_failed_sync_nothing_is_accepted() {
    let save = |wal: &mut Wal| wal.save(None, &[entry(1, 1, "a")]).map(drop);
    check_poison(1, save);
    let snapshot = |wal: &mut Wal| wal.save_snapshot_record(&snapshot_record(1, 1));
    check_poison(1, snapshot);
    let append_and_sync = |wal: &mut Wal| {
        wal.append(Some(&state(1, 1, 1)), &[entry(1, 1, "a")])?;
        wal.sync()
    };
    check_poison(1, append_and_sync);
    // This save syncs three times: the entry, the new segment's header, and the directory.
    let cut = |wal: &mut Wal| wal.save(None, &[entry(1, 1, payload(1, 3000))]).map(drop);
    for nth in 1..=3 {
        check_poison(nth, cut);
    }
}

/// After a failed sync, the records may be only in the page cache. The next process relies on them, so `Wal::open`
/// must make them durable.
#[test]
fn records_read_after_a_failed_sync_are_durable() {
    for ends_with_snapshot in [false, true] {
        let (memory, mut wal) = created();
        wal.append(Some(&state(1, 1, 1)), &[entry(1, 1, "a")]).unwrap();
        memory.fail_sync(memory.syncs() + 1, libc::EIO);
        let failed = match ends_with_snapshot {
            true => wal.save_snapshot_record(&snapshot_record(1, 1)),
            false => wal.sync(),
        };
        assert!(failed.is_err_and(|error| error.is_poison()));
        drop(wal);
        let (_wal, recovered) = open(&memory.shared()).unwrap();
        assert_eq!(recovered.entries.len(), 1);
        let after = memory.crash(0, disk::mem::CrashMode::LoseUnsynced);
        let (_, recovered) = open(&after.shared()).unwrap();
        assert_eq!(
            recovered.entries.len(),
            1,
            "ends with a snapshot record: {ends_with_snapshot}"
        );
    }
}

/// On a full copy-on-write file system, `Wal::open` cannot rewrite records whose sync failed earlier. They must become
/// durable with the next entry instead.
#[test]
fn records_read_after_a_failed_sync_on_a_full_disk_are_durable_with_the_next_entry() {
    let (memory, mut wal) = created();
    wal.append(Some(&state(1, 1, 1)), &[entry(1, 1, "a")]).unwrap();
    memory.fail_sync(memory.syncs() + 1, libc::EIO);
    assert!(wal.sync().is_err_and(|error| error.is_poison()));
    drop(wal);
    memory.lack_room_from(memory.steps() + 1);
    let (mut wal, _) = open(&memory.shared()).unwrap();
    assert_eq!(memory.take_lacked(), 1);
    wal.save(None, &[entry(1, 2, "b")]).unwrap();
    let after = memory.crash(0, disk::mem::CrashMode::LoseUnsynced);
    let (_, recovered) = open(&after.shared()).unwrap();
    assert_eq!(recovered.entries.len(), 2);
}

#[test]
fn close_removes_the_rest_of_a_write_that_found_no_space() {
    let (memory, mut wal) = created();
    wal.save(Some(&state(1, 1, 1)), &[entry(1, 1, "a")]).unwrap();
    memory.fail_at(memory.steps() + 1, libc::ENOSPC);
    let refused = wal.save(None, &[entry(1, 2, payload(2, 900))]);
    assert!(refused.is_err_and(|error| error.is_no_space()));
    wal.close().unwrap();
    let (_, recovered) = open(&memory.shared()).unwrap();
    assert_eq!((recovered.entries.len(), recovered.repaired), (1, None));
}

#[test]
fn a_failed_create_leaves_no_wal() {
    for nth in 1..=3 {
        let memory = memory();
        memory.fail_sync(nth, libc::EIO);
        let error = Wal::create(&memory.shared(), dir(), b"metadata").map(drop);
        assert!(error.is_err_and(|error| error.is_poison()));
        assert!(!wal::exists(&memory, dir()).unwrap(), "sync {nth}");
        Wal::create(&memory.shared(), dir(), b"metadata").unwrap();
    }
    let memory = memory();
    memory.set_space(Some(SEGMENT_BYTES / 2));
    let error = Wal::create(&memory.shared(), dir(), b"metadata")
        .map(drop)
        .unwrap_err();
    assert!(error.is_no_space(), "{error}");
    assert!(names(&memory, std::path::Path::new("/data")).is_empty());
    memory.set_space(None);
    Wal::create(&memory.shared(), dir(), b"metadata").unwrap();
}

#[test]
fn a_full_disk_is_an_error_and_loses_no_data() {
    let (memory, mut wal) = created();
    wal.save(Some(&state(1, 1, 0)), &[entry(1, 1, payload(1, 1000))])
        .unwrap();
    // The first segment is preallocated with 64 MB. The second one is small and must grow.
    wal.save(None, &[entry(1, 2, payload(2, 1000))]).unwrap();
    memory.set_space(Some(memory.used_bytes()));
    let long = [entry(1, 3, "short"), entry(1, 4, payload(4, 100_000))];
    for _ in 0..3 {
        let error = wal.save(Some(&state(2, 1, 1)), &long).unwrap_err();
        assert!(error.is_no_space(), "{error}");
        assert_eq!(wal.last_index(), LogIndex(2));
        assert_eq!(wal.hard_state(), state(1, 1, 0));
    }
    // A smaller entry still fits, and replaces the leftovers of the failed write.
    wal.save(None, &[entry(1, 3, "c")]).unwrap();
    let (_, recovered) = Wal::open(
        &memory.crash(0, disk::mem::CrashMode::LoseUnsynced).shared(),
        dir(),
        &wal::SnapshotRecord::default(),
    )
    .unwrap();
    assert_eq!(recovered.entries.len(), 3);
    assert_eq!(recovered.entries[2], entry(1, 3, "c"));
    memory.set_space(None);
    let saved = wal
        .save(Some(&state(2, 1, 1)), &[entry(2, 4, payload(4, 100_000))])
        .unwrap();
    assert!(saved.synced && saved.cut);
    drop(wal);
    assert_eq!(open(&memory.shared()).unwrap().1.entries.len(), 4);
}

#[test]
fn without_space_for_a_new_segment_the_current_one_grows() {
    let (memory, mut wal) = created();
    memory.set_space(Some(memory.used_bytes()));
    for index in 1..=3 {
        let saved = wal.save(None, &[entry(1, index, payload(index, 1500))]).unwrap();
        assert!(saved.synced && !saved.cut);
        assert_eq!(saved.cut_failed.is_some(), index >= 2, "entry {index}");
    }
    assert_eq!(names(&memory, dir()), [FIRST], "the incomplete spare is removed");
    memory.set_space(None);
    assert!(wal.save(None, &[entry(1, 4, "d")]).unwrap().cut);
    drop(wal);
    assert_eq!(open(&memory.shared()).unwrap().1.entries.len(), 4);
}

/// Injects a failure into each disk operation of a save that starts a new segment. The next save must normally succeed.
/// There are two exceptions, which poison the WAL: a failed sync, and a rename that failed for any reason other than a
/// full disk.
#[test]
fn a_save_can_be_repeated_after_any_failure_except_a_failed_sync() {
    let first = [entry(1, 1, payload(1, 700))];
    let second = [entry(1, 2, payload(2, 1700))];
    let run = |memory: &MemDisk, wal: &mut Wal| -> u64 {
        let before = memory.steps();
        wal.save(Some(&state(1, 1, 0)), &first).unwrap();
        let _ = wal.save(Some(&state(1, 1, 1)), &second);
        memory.steps() - before
    };
    let (memory, mut wal) = created();
    let steps = run(&memory, &mut wal);
    let start = memory.steps() - steps;
    assert_eq!(steps, 11);
    let mut poisoned = 0;
    for step in 3..=steps {
        for errno in [libc::ENOSPC, libc::EIO] {
            let (memory, mut wal) = created();
            memory.fail_at(start + step, errno);
            run(&memory, &mut wal);
            let next = entry(1, wal.last_index().0 + 1, "next");
            match wal.save(None, std::slice::from_ref(&next)) {
                Err(error) if error.is_poison() => poisoned += 1,
                Err(error) => panic!("step {step}: {error}"),
                Ok(_) => {
                    let last = wal.last_index();
                    drop(wal);
                    let image = memory.crash(0, disk::mem::CrashMode::LoseUnsynced);
                    let (_, recovered) = open(&image.shared()).unwrap();
                    assert_eq!(recovered.entries.len() as u64, last.0, "step {step}");
                    assert_eq!(recovered.entries.last(), Some(&next));
                }
            }
        }
    }
    // Seven of the failures must poison the WAL. Each of the three syncs does so with both error codes, which makes
    // six. The seventh is the rename that fails with EIO, since it may have taken effect anyway.
    assert_eq!(poisoned, 7);
}

/// Starting a new segment doesn't have to open anything, because the WAL keeps its directory open and the segment's
/// file was created in advance.
#[test]
fn a_new_segment_needs_no_file_descriptor() {
    for errno in [libc::EMFILE, libc::ENFILE] {
        let (memory, mut wal) = created();
        wal.prepare_spare().unwrap();
        memory.fail_opens(Some(errno));
        let saved = wal.save(None, &[entry(1, 1, payload(1, 3000))]).unwrap();
        assert!(saved.synced && saved.cut);
        let saved = wal.save(None, &[entry(1, 2, payload(2, 3000))]).unwrap();
        assert!(saved.synced && saved.cut_failed.is_some_and(|error| error.is_no_descriptor()));
        memory.fail_opens(None);
        assert!(wal.save(None, &[entry(1, 3, "c")]).unwrap().cut);
        drop(wal);
        let after = memory.crash(0, disk::mem::CrashMode::LoseUnsynced);
        assert_eq!(open(&after.shared()).unwrap().1.entries.len(), 3);
    }
}

/// An operation may open several files. Fails each of those attempts in turn, and checks that retrying the operation
/// succeeds.
#[test]
fn operations_that_lack_a_file_descriptor_can_be_repeated() {
    let check = |what: &str, prepare: &dyn Fn() -> MemDisk, run: &dyn Fn(&MemDisk) -> Result<(), Error>| {
        let whole = prepare();
        let before = whole.opens();
        run(&whole).unwrap();
        let count = whole.opens() - before;
        assert!(count > 1, "{what} opens more than one file");
        for nth in 1..=count {
            let memory = prepare();
            memory.fail_open(before + nth, libc::EMFILE);
            let error = run(&memory).expect_err(what);
            assert!(error.is_no_descriptor(), "{what}, opening {nth}: {error}");
            run(&memory).unwrap();
        }
    };
    let with_segments = || {
        let (memory, mut wal) = created();
        for index in 1..=5 {
            wal.save(None, &[entry(1, index, payload(index, 2500))]).unwrap();
        }
        memory
    };
    let create = |memory: &MemDisk| Wal::create(&memory.shared(), dir(), b"metadata").map(drop);
    check("create", &memory, &create);
    check("open", &with_segments, &|memory| open(&memory.shared()).map(drop));
    check("purge", &with_segments, &|memory| {
        wal::purge(memory, dir(), 2).map(drop)
    });
    let snapshot = wal::snapfile::Snapshot {
        index: LogIndex(3),
        term: Term(1),
        conf_state: wal::ConfState::default(),
        data: "{}".into(),
    };
    let write = |memory: &MemDisk| wal::snapfile::write(memory, dir(), &snapshot).map(drop);
    check("a snapshot file", &with_segments, &write);
    let written = || {
        let memory = with_segments();
        write(&memory).unwrap();
        memory
    };
    check("the same snapshot file", &written, &write);
}

#[test]
fn a_locked_wal_can_be_read_but_not_written() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("wal");
    let disk = RealDisk::shared();
    let wal = Wal::create(&disk, &path, b"metadata").unwrap();
    let second = || Wal::open(&disk, &path, &wal::SnapshotRecord::default()).map(drop);
    assert!(matches!(second(), Err(Error::Locked { .. })));
    wal::check(&*disk, &path).unwrap();
    wal::valid_snapshot_records(&*disk, &path).unwrap();
    assert!(wal::purge(&*disk, &path, 1).unwrap().is_empty());
    drop(wal);
    second().unwrap();
}

#[test]
fn segments_snapshots_and_purge_work_on_real_files() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("member/wal");
    let disk = RealDisk::shared();
    let mut wal = Wal::create(&disk, &path, b"metadata").unwrap();
    assert_eq!(disk.metadata(&path).unwrap().unwrap().mode, 0o700);
    wal.set_segment_bytes(100_000);
    for index in 1..=10 {
        wal.save(
            Some(&state(1, 1, index)),
            &[entry(1, index, payload(index, 50_000))],
        )
        .unwrap();
    }
    wal.save_snapshot_record(&snapshot_record(1, 8)).unwrap();
    wal.release_to(LogIndex(8));
    assert_eq!(wal::purge(&*disk, &path, 2).unwrap().len(), 3);
    wal.close().unwrap();
    let (mut wal, recovered) = Wal::open(&disk, &path, &snapshot_record(1, 8)).unwrap();
    assert_eq!(recovered.entries.len(), 2);
    assert_eq!(recovered.repaired, None);
    wal.save(None, &[entry(1, 11, "k")]).unwrap();
    drop(wal);
    let summary = wal::check(&*disk, &path).unwrap();
    assert_eq!(summary.last_index, LogIndex(11));
}
