//! Crash tests: the disk stops at every step of a series of commits, and a crash loses, tears or keeps
//! unsynced writes. The file must then hold the last acknowledged commit, or the complete next one.

use std::ops::RangeInclusive;
use std::path::Path;

use bbolt::{Batch, Db, Error, Options, Shrink};
use bytes::Bytes;
use disk::mem::{CrashMode, MemDisk};

use crate::common::{self, Model, dump};

const PATH: &str = "/data/db";
const COMMITS: usize = 8;
const SEEDS: u64 = 6;
const EIO: i32 = 5;
const ENOSPC: i32 = 28;
const EMFILE: i32 = 24;

fn options() -> Options {
    Options {
        page_size: Some(1024),
        growth_bytes: 8 << 10,
        ..Options::default()
    }
}

fn new_disk() -> MemDisk {
    let disk = MemDisk::new();
    disk.shared().create_dir_all(Path::new("/data")).unwrap();
    disk.settle();
    disk
}

/// The batches of the workload, and the expected content after each. The first model is the empty file.
fn workload() -> (Vec<Batch>, Vec<Model>) {
    let mut random = fastrand::Rng::with_seed(3);
    let mut models = vec![Model::new()];
    let mut batches = Vec::new();
    for commit in 0..COMMITS {
        let mut model = models[commit].clone();
        let mut batch = Batch::new();
        for name in [&b"key"[..], b"meta"] {
            batch.create_bucket(name);
            model.entry(name.to_vec()).or_default();
        }
        for _ in 0..25 {
            let key = common::key(random.u64(0..60));
            let rows = model.entry(b"key".to_vec()).or_default();
            if random.u8(0..3) == 0 {
                batch.delete(b"key", Bytes::from(key.clone()));
                rows.remove(&key);
            } else {
                let value =
                    vec![commit as u8; random.usize(0..150) * (1 + 12 * usize::from(random.u8(0..12) == 0))];
                batch.put(b"key", Bytes::from(key.clone()), Bytes::from(value.clone()));
                rows.insert(key, value);
            }
        }
        // As a member does, write the index of the last applied entry in the same commit as the keys.
        let index = vec![commit as u8; 8];
        batch.put(
            b"meta",
            Bytes::from_static(b"consistent_index"),
            Bytes::from(index.clone()),
        );
        model
            .entry(b"meta".to_vec())
            .or_default()
            .insert(b"consistent_index".to_vec(), index);
        batches.push(batch);
        models.push(model);
    }
    (batches, models)
}

/// Runs the workload until the disk stops. Returns the number of acknowledged commits.
fn run(disk: &MemDisk, batches: &[Batch]) -> usize {
    run_with(disk, batches, |_| Ok(()))
}

/// Like `run`, and calls `between` before each commit.
fn run_with(disk: &MemDisk, batches: &[Batch], between: impl Fn(&Db) -> Result<(), Error>) -> usize {
    let Ok(db) = Db::open(&disk.shared(), Path::new(PATH), options()) else {
        return 0;
    };
    // A snapshot in the middle of the run keeps some pages from being reused.
    let mut held = None;
    for (at, batch) in batches.iter().enumerate() {
        if at == 3 {
            held = Some(db.snapshot());
        }
        if at == 6 {
            held = None;
        }
        if between(&db).and_then(|()| db.commit(batch)).is_err() {
            return at;
        }
    }
    drop(held);
    batches.len()
}

/// Makes the file as small as possible.
fn shrink(db: &Db) -> Result<(), Error> {
    let mut shrink = Shrink::new(db);
    while !shrink.is_done() {
        shrink.step(3)?;
    }
    Ok(())
}

/// Opens the file after a crash. It must pass the consistency check, match one of the `models` in the range `expected`,
/// and accept another commit.
fn check_image(disk: &MemDisk, expected: RangeInclusive<usize>, models: &[Model]) -> Result<(), String> {
    let db = Db::open(&disk.shared(), Path::new(PATH), options()).map_err(|error| error.to_string())?;
    let violations = db.check();
    if !violations.is_empty() {
        return Err(format!("{violations:?}"));
    }
    let found = dump(&db.snapshot());
    let mut at = (0..models.len()).filter(|at| models[*at] == found);
    if !at.clone().any(|at| expected.contains(&at)) {
        return Err(format!("state {:?} instead of {expected:?}", at.next()));
    }
    let mut batch = Batch::new();
    batch.create_bucket(b"after");
    db.commit(&batch).map_err(|error| error.to_string())?;
    let violations = db.check();
    if violations.is_empty() {
        Ok(())
    } else {
        Err(format!("{violations:?}"))
    }
}

/// Stops the workload at every step, and checks what a crash leaves. `prepare` adds faults to the disk.
fn stop_at_every_step(prepare: impl Fn(&MemDisk)) -> Result<(), String> {
    stop_runs(prepare, run)
}

/// Like `stop_at_every_step`, but runs the workload with the given function.
fn stop_runs(prepare: impl Fn(&MemDisk), run: impl Fn(&MemDisk, &[Batch]) -> usize) -> Result<(), String> {
    let (batches, models) = workload();
    let whole = new_disk();
    prepare(&whole);
    assert_eq!(run(&whole, &batches), COMMITS);
    for step in 1..=whole.steps() + 1 {
        let disk = new_disk();
        prepare(&disk);
        disk.stop_at(step);
        let acknowledged = run(&disk, &batches);
        for mode in [
            CrashMode::LoseUnsynced,
            CrashMode::KeepAll,
            CrashMode::Subset,
            CrashMode::Torn,
        ] {
            for seed in 0..SEEDS {
                check_image(&disk.crash(seed, mode), acknowledged..=acknowledged + 1, &models)
                    .map_err(|what| format!("step {step} {mode:?} seed {seed}: {what}"))?;
            }
        }
    }
    Ok(())
}

#[test]
fn a_crash_at_any_step_loses_no_acknowledged_commit() {
    stop_at_every_step(|_| ()).unwrap();
}

#[test]
fn a_crash_while_the_file_shrinks_loses_no_acknowledged_commit() {
    stop_runs(|_| (), |disk, batches| run_with(disk, batches, shrink)).unwrap();
}

#[test]
fn leaving_out_any_sync_loses_data() {
    let (batches, _) = workload();
    let disk = new_disk();
    run(&disk, &batches);
    let before = new_disk().syncs();
    for sync in before + 1..=disk.syncs() {
        let seen = stop_at_every_step(|disk| disk.skip_sync(sync));
        assert!(
            seen.is_err(),
            "nothing fails without sync {sync} of {}",
            disk.syncs()
        );
    }
}

/// Runs the workload repeatedly, failing a different disk operation with `errno` each time. If a commit fails before
/// its meta page is written, retrying it must succeed.
fn fail_everywhere(errno: i32) {
    let (batches, models) = workload();
    let whole = new_disk();
    let db = Db::open(&whole.shared(), Path::new(PATH), options()).unwrap();
    for batch in &batches {
        db.commit(batch).unwrap();
    }
    let (mut retried, mut poisoned) = (0, 0);
    for step in 1..=whole.steps() {
        let disk = new_disk();
        disk.fail_at(step, errno);
        let Ok(db) = Db::open(&disk.shared(), Path::new(PATH), options()) else {
            continue;
        };
        for (at, batch) in batches.iter().enumerate() {
            match db.commit(batch) {
                Ok(_) => {}
                Err(Error::Io { .. }) => {
                    retried += 1;
                    assert!(db.check().is_empty(), "step {step}");
                    assert!(dump(&db.snapshot()) == models[at], "step {step}");
                    db.commit(batch).unwrap();
                }
                Err(Error::SyncFailed { .. }) => {
                    poisoned += 1;
                    for batch in &batches {
                        assert!(
                            matches!(db.commit(batch), Err(Error::Poisoned { .. })),
                            "step {step}"
                        );
                    }
                    assert!(
                        dump(&db.snapshot()) == models[at],
                        "step {step}: readers keep the state before"
                    );
                    assert!(db.check().is_empty(), "step {step}");
                    break;
                }
                Err(other) => panic!("step {step}: {other}"),
            }
            assert!(db.check().is_empty(), "step {step}");
            assert!(dump(&db.snapshot()) == models[at + 1], "step {step}");
        }
    }
    assert!(
        retried >= COMMITS && poisoned == 3 * COMMITS,
        "{retried} {poisoned}"
    );
}

#[test]
fn errors_before_the_meta_page_can_be_retried_and_a_failed_sync_is_final() {
    fail_everywhere(EIO);
    fail_everywhere(ENOSPC);
}

/// A commit whose sync failed can still be visible after the file is reopened. Readers may then rely on that commit, so
/// a later crash must not lose it.
#[test]
fn a_state_found_after_a_failed_sync_survives_a_crash() {
    let (batches, models) = workload();
    let whole = new_disk();
    assert_eq!(run(&whole, &batches), COMMITS);
    let mut shown_after_a_failure = 0;
    for sync in 1..=whole.syncs() {
        let disk = new_disk();
        disk.fail_sync(sync, 5);
        let acknowledged = run(&disk, &batches);
        let found = match Db::open(&disk.shared(), Path::new(PATH), options()) {
            Ok(db) => dump(&db.snapshot()),
            Err(error) => panic!("sync {sync}: {error}"),
        };
        let at = models.iter().position(|model| *model == found).unwrap();
        shown_after_a_failure += usize::from(at > acknowledged);
        for seed in 0..SEEDS {
            let crashed = disk.crash(seed, CrashMode::LoseUnsynced);
            check_image(&crashed, at..=at, &models).unwrap_or_else(|what| panic!("sync {sync}: {what}"));
        }
    }
    assert!(shown_after_a_failure > 0);
}

/// Runs the workload with one failing sync, and then reopens the file on a full copy-on-write disk, where the newest
/// commit can't be made durable yet. Returns the disk, the reopened file and the number of acknowledged commits.
fn open_on_full_disk(sync: u64, batches: &[Batch]) -> (MemDisk, Db, usize) {
    let disk = new_disk();
    disk.fail_sync(sync, 5);
    let acknowledged = run(&disk, batches);
    disk.set_copy_on_write(true);
    disk.set_space(Some(disk.used_bytes()));
    let db = Db::open(&disk.shared(), Path::new(PATH), options()).unwrap();
    assert!(!db.is_settled());
    (disk, db, acknowledged)
}

/// If the disk is full when the file is opened, the state found in the file may not be durable yet. Commits must fail
/// while the disk is still full, and the first one that succeeds must make that state durable.
#[test]
fn a_state_opened_on_a_full_disk_becomes_durable_with_the_next_commit() {
    let (batches, models) = workload();
    let (fresh, whole) = (new_disk(), new_disk());
    run(&fresh, &[]);
    run(&whole, &batches);
    let mut shown_after_a_failure = 0;
    for sync in fresh.syncs() + 1..=whole.syncs() {
        let (disk, db, acknowledged) = open_on_full_disk(sync, &batches);
        let found = dump(&db.snapshot());
        let at = models.iter().position(|model| *model == found).unwrap();
        let Some(next) = batches.get(at) else { continue };
        shown_after_a_failure += usize::from(at > acknowledged);
        for batch in [&Batch::new(), next] {
            let error = db.commit(batch).expect_err("the disk is full");
            assert!(error.is_out_of_space(), "{error}");
        }
        for seed in 0..SEEDS {
            let crashed = disk.crash(seed, CrashMode::LoseUnsynced);
            check_image(&crashed, acknowledged..=at, &models)
                .unwrap_or_else(|what| panic!("sync {sync}: {what}"));
        }
        disk.set_space(None);
        db.commit(&Batch::new()).unwrap();
        assert!(db.is_settled());
        check_image(&disk.crash(0, CrashMode::LoseUnsynced), at..=at, &models).unwrap();
        drop(db);
        for step in 1.. {
            let (disk, db, _) = open_on_full_disk(sync, &batches);
            disk.set_space(None);
            disk.stop_at(disk.steps() + step);
            let done = db.commit(next).is_ok();
            let expected = if done { at + 1 } else { acknowledged }..=at + 1;
            for mode in [CrashMode::LoseUnsynced, CrashMode::Subset, CrashMode::Torn] {
                for seed in 0..SEEDS {
                    check_image(&disk.crash(seed, mode), expected.clone(), &models).unwrap_or_else(|what| {
                        panic!("sync {sync} step {step} {mode:?} seed {seed}: {what}")
                    });
                }
            }
            if done {
                break;
            }
        }
    }
    assert!(shown_after_a_failure > 0);
}

#[test]
fn a_commit_refused_by_a_full_disk_succeeds_later() {
    let disk = new_disk();
    let db = Db::open(&disk.shared(), Path::new(PATH), options()).unwrap();
    let (batches, models) = workload();
    db.commit(&batches[0]).unwrap();
    disk.set_space(Some(disk.used_bytes()));
    let mut full = Batch::new();
    full.put(b"key", Bytes::from_static(b"large"), Bytes::from(vec![1; 50_000]));
    for _ in 0..3 {
        let error = db.commit(&full).expect_err("the disk is full");
        assert!(error.is_out_of_space(), "{error}");
        assert!(db.check().is_empty());
        assert!(dump(&db.snapshot()) == models[1]);
    }
    disk.set_space(None);
    db.commit(&full).unwrap();
    assert!(db.check().is_empty());
    assert_eq!(
        db.snapshot()
            .get(b"key", b"large", bbolt::Wait::Block)
            .unwrap()
            .map(|value| value.len()),
        Some(50_000)
    );
}

/// Opens the file and commits all `batches` to it.
fn db_with_commits(disk: &MemDisk, batches: &[Batch]) -> Db {
    let db = Db::open(&disk.shared(), Path::new(PATH), options()).unwrap();
    for batch in batches {
        db.commit(batch).unwrap();
    }
    db
}

/// The number of the disk step that writes the last commit's meta page, which is followed only by a sync.
fn meta_step(batches: &[Batch]) -> u64 {
    let disk = new_disk();
    db_with_commits(&disk, batches);
    disk.steps() - 1
}

/// Fails a single disk operation and then crashes. No acknowledged commit may be lost, and no commit may be partly
/// visible. The file must also accept further commits, though it may have to be reopened first.
#[test]
fn a_crash_after_any_single_failure_loses_no_acknowledged_commit() {
    let (batches, models) = workload();
    let whole = new_disk();
    run(&whole, &batches);
    let mut failed = 0;
    for step in new_disk().steps() + 1..=whole.steps() {
        for (errno, halfway) in [(ENOSPC, false), (ENOSPC, true), (EIO, false), (EIO, true)] {
            let context = format!("step {step}, errno {errno}, halfway {halfway}");
            let disk = new_disk();
            match halfway {
                true => disk.fail_at(step, errno),
                false => disk.refuse_at(step, errno),
            }
            let open = || Db::open(&disk.shared(), Path::new(PATH), options());
            let mut db = open().or_else(|_| open()).unwrap();
            let mut at = 0;
            while at < COMMITS {
                let result = db.commit(&batches[at]);
                let expected = at..=at + 1;
                at += usize::from(result.is_ok());
                let expected = if result.is_ok() { at..=at } else { expected };
                if disk.steps() < step {
                    continue;
                }
                for mode in CrashMode::ALL {
                    check_image(&disk.crash(step, mode), expected.clone(), &models)
                        .unwrap_or_else(|what| panic!("{context}, {mode:?}: {what}"));
                }
                failed += usize::from(result.is_err());
                if matches!(result, Err(Error::SyncFailed { .. })) {
                    drop(db);
                    db = open().unwrap_or_else(|error| panic!("{context}: {error}"));
                    let found = dump(&db.snapshot());
                    at = expected.rev().find(|at| models[*at] == found).expect(&context);
                }
            }
            assert!(db.check().is_empty(), "{context}");
            check_image(
                &disk.crash(step, CrashMode::LoseUnsynced),
                COMMITS..=COMMITS,
                &models,
            )
            .unwrap_or_else(|what| panic!("{context}: {what}"));
        }
    }
    assert!(failed > 100, "{failed}");
}

#[test]
fn a_failed_open_can_be_repeated() {
    let (batches, models) = workload();
    let whole = new_disk();
    run(&whole, &batches);
    assert!(whole.opens() > 1);
    for nth in 1..=whole.opens() {
        let disk = new_disk();
        disk.fail_open(nth, EMFILE);
        assert_eq!(run(&disk, &batches), 0, "opening {nth}");
        assert_eq!(run(&disk, &batches), COMMITS, "opening {nth}");
        check_image(
            &disk.crash(nth, CrashMode::LoseUnsynced),
            COMMITS..=COMMITS,
            &models,
        )
        .unwrap();
    }
}

/// On a full copy-on-write file system, even overwriting the meta page can fail. The next commit reuses the failed
/// commit's pages, so the failed commit's meta page must never appear after a crash.
#[test]
fn a_commit_whose_meta_page_found_no_space_can_be_repeated() {
    let (batches, models) = workload();
    for at in 0..COMMITS {
        let mut larger = batches[at].clone();
        let mut model = models[at + 1].clone();
        for number in 100..140 {
            let (key, value) = (common::key(number), vec![7; 100]);
            larger.put(b"key", Bytes::from(key.clone()), Bytes::from(value.clone()));
            model.entry(b"key".to_vec()).or_default().insert(key, value);
        }
        let models = [models[at].clone(), model, models[at + 1].clone()];
        let meta_step = meta_step(&batches[..=at]);
        for step in 0.. {
            let disk = new_disk();
            let db = db_with_commits(&disk, &batches[..at]);
            disk.refuse_at(meta_step, ENOSPC);
            let error = db.commit(&batches[at]).unwrap_err();
            assert!(error.is_out_of_space(), "commit {at}: {error}");
            assert!(db.check().is_empty(), "commit {at}");
            assert!(dump(&db.snapshot()) == models[0], "commit {at}");
            disk.stop_at(disk.steps() + step);
            let done = step > 0 && db.commit(&larger).is_ok();
            let expected = usize::from(done)..=usize::from(step > 0);
            for mode in CrashMode::ALL {
                for seed in 0..SEEDS {
                    check_image(&disk.crash(seed, mode), expected.clone(), &models).unwrap_or_else(|what| {
                        panic!("commit {at} step {step} {mode:?} seed {seed}: {what}")
                    });
                }
            }
            if done {
                assert!(db.check().is_empty());
                break;
            }
        }
    }
}

/// If writing the meta page fails, part of it may still reach the disk, so the file must refuse all further commits.
#[test]
fn a_partly_written_meta_page_ends_all_commits() {
    let (batches, models) = workload();
    for at in 0..COMMITS {
        let disk = new_disk();
        let db = db_with_commits(&disk, &batches[..at]);
        disk.fail_at(meta_step(&batches[..=at]), ENOSPC);
        let error = db.commit(&batches[at]).unwrap_err();
        assert!(matches!(error, Error::SyncFailed { .. }), "{error}");
        let error = db.commit(&batches[at]).unwrap_err();
        assert!(matches!(error, Error::Poisoned { .. }), "{error}");
        for mode in CrashMode::ALL {
            check_image(&disk.crash(1, mode), at..=at + 1, &models).unwrap();
        }
    }
}
