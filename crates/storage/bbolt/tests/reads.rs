//! Tests reading during commits, reading without waiting for the disk, and reading from a failing disk.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use bbolt::{Batch, Db, Error, Options, Wait};
use bytes::Bytes;
use disk::mem::MemDisk;

use crate::common;

const PATH: &str = "/db";

fn options() -> Options {
    Options {
        page_size: Some(1024),
        growth_bytes: 64 << 10,
        ..Options::default()
    }
}

fn filled(disk: &MemDisk, rows: u64, options: Options) -> Db {
    let db = Db::open(&disk.shared(), Path::new(PATH), options).unwrap();
    let mut batch = Batch::new();
    batch.create_bucket(b"key");
    for n in 0..rows {
        batch.put(
            b"key",
            Bytes::from(common::key(n)),
            Bytes::from(vec![n as u8; 50]),
        );
    }
    db.commit(&batch).unwrap();
    db
}

/// Each commit writes the same value to all keys, so a reader must never see two different values.
#[test]
fn readers_see_one_state_while_a_writer_reuses_pages() {
    const ROWS: u64 = 400;
    let disk = MemDisk::new();
    let db = filled(
        &disk,
        0,
        Options {
            cache_bytes_max: 64 << 10,
            ..options()
        },
    );
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let readers: Vec<_> = (0..2)
            .map(|_| {
                scope.spawn(|| {
                    let mut walks = 0;
                    while !done.load(Ordering::Relaxed) || walks < 3 {
                        let snapshot = db.snapshot();
                        let rows = common::dump(&snapshot).remove(&b"key"[..]).unwrap();
                        let Some(first) = rows.values().next() else {
                            continue;
                        };
                        assert_eq!(rows.len() as u64, ROWS);
                        assert!(
                            rows.values().all(|value| value == first),
                            "state {}",
                            snapshot.txid()
                        );
                        for n in (0..ROWS).step_by(37) {
                            let value = snapshot
                                .get(b"key", &common::key(n), Wait::Block)
                                .unwrap()
                                .unwrap();
                            assert_eq!(value, first);
                        }
                        walks += 1;
                    }
                })
            })
            .collect();
        for round in 0..200u64 {
            let mut batch = Batch::new();
            for n in 0..ROWS {
                batch.put(
                    b"key",
                    Bytes::from(common::key(n)),
                    Bytes::from(vec![round as u8; 10 + round as usize]),
                );
            }
            db.commit(&batch).unwrap();
        }
        done.store(true, Ordering::Relaxed);
        for reader in readers {
            reader.join().unwrap();
        }
    });
    common::assert_sound(&db, "after all");
    assert!(db.size() < 20 * 200 * ROWS, "pages are used again: {}", db.size());
}

#[test]
fn a_refused_read_can_be_repeated_with_waiting() {
    let disk = MemDisk::new();
    drop(filled(&disk, 2000, options()));
    let db = Db::open(&disk.shared(), Path::new(PATH), options()).unwrap();
    let snapshot = db.snapshot();
    let key = common::key(1000);
    disk.set_cold(true);
    let refused = |result: Result<(), Error>| assert!(matches!(result, Err(Error::WouldBlock)));
    refused(snapshot.get(b"key", &key, Wait::Refuse).map(drop));
    refused(snapshot.get_many(b"key", &[&key], Wait::Refuse, |_, _, _| true));
    refused(snapshot.cursor(b"key", Wait::Refuse).map(drop));
    assert!(snapshot.get(b"key", &key, Wait::Block).unwrap().is_some());
    // The cache now holds the leaf page that contains this key and the branch pages above it, but no other leaves.
    assert!(snapshot.get(b"key", &key, Wait::Refuse).unwrap().is_some());
    refused(snapshot.get(b"key", &common::key(3), Wait::Refuse).map(drop));
    let mut cursor = snapshot.cursor(b"key", Wait::Refuse).unwrap();
    let mut next = cursor.seek(&key);
    // A `WouldBlock` error must leave the cursor where it was, so retrying with `Wait::Block` returns the next key.
    for at in 1000..2000 {
        if matches!(next, Err(Error::WouldBlock)) {
            cursor.set_wait(Wait::Block);
            next = cursor.next();
            cursor.set_wait(Wait::Refuse);
        }
        assert_eq!(next.unwrap().unwrap().0, common::key(at));
        next = cursor.next();
    }
    assert_eq!(next.unwrap(), None);
}

#[test]
fn read_errors_and_a_truncated_file_are_reported() {
    let disk = MemDisk::new();
    drop(filled(&disk, 2000, options()));
    let options = Options {
        find_free_pages_later: true,
        cache_bytes_max: 0,
        ..options()
    };
    let db = Db::open(&disk.shared(), Path::new(PATH), options).unwrap();
    let path = Path::new(PATH);
    let snapshot = db.snapshot();
    disk.fail_reads(path, 2048..u64::MAX).unwrap();
    assert!(matches!(
        snapshot.get(b"key", b"x", Wait::Block),
        Err(Error::Corrupt { .. })
    ));
    assert!(matches!(db.find_free_pages(), Err(Error::Corrupt { .. })));
    assert!(!db.check().is_empty());
    disk.heal_reads();
    db.find_free_pages().unwrap();
    common::assert_sound(&db, "healed");
    let file = disk.shared().open(path, disk::Open::Write).unwrap();
    file.set_len(20 << 10).unwrap();
    let error = common::try_dump(&snapshot).expect_err("most pages are gone");
    assert!(matches!(error, Error::Truncated { .. }), "{error}");
    let mut stream = snapshot.stream();
    let end = std::iter::from_fn(|| stream.next_chunk().transpose()).find_map(Result::err);
    assert!(matches!(end, Some(Error::Truncated { .. })));
}

#[test]
fn a_bad_sector_is_damage_unless_its_page_is_free() {
    let (disk, path) = (MemDisk::new(), Path::new(PATH));
    let db = filled(&disk, 600, options());
    let mut batch = Batch::new();
    batch.put(b"key", Bytes::from(common::key(400)), Bytes::new());
    db.commit(&batch).unwrap();
    let pages = db.snapshot().size() / 1024;
    drop(db);
    let db = Db::open(&disk.shared(), path, options()).unwrap();
    let used = db.size_in_use() / 1024;
    drop(db);

    let is_damage = |bad: &u64| {
        disk.heal_reads();
        disk.fail_reads(path, bad * 1024..bad * 1024 + 512).unwrap();
        let read = Db::open(&disk.shared(), path, options()).and_then(|db| {
            common::try_dump(&db.snapshot())?;
            db.damage().map_or(Ok(()), Err)
        });
        match read {
            Ok(()) => false,
            Err(Error::Corrupt { page, .. }) if page == *bad => true,
            Err(error) => panic!("page {bad}: {error}"),
        }
    };
    assert!(used < pages);
    assert_eq!((0..pages).filter(is_damage).count() as u64, used);
}

#[test]
fn invalid_sizes_buckets_and_options_are_refused() {
    let disk = MemDisk::new();
    let db = filled(&disk, 3, options());
    let put = |bucket: &[u8], key: usize| {
        let mut batch = Batch::new();
        batch.put(bucket, Bytes::from(vec![b'k'; key]), Bytes::new());
        db.commit(&batch)
    };
    assert!(matches!(put(b"key", 0), Err(Error::Size { .. })));
    assert!(matches!(put(b"key", 32_769), Err(Error::Size { .. })));
    assert!(matches!(put(b"", 1), Err(Error::Size { .. })));
    assert!(matches!(put(b"none", 1), Err(Error::BucketMissing { .. })));
    for _ in 0..5 {
        put(b"key", 32_768).unwrap();
        put(b"key", 32_767).unwrap();
        put(b"key", 32_766).unwrap();
    }
    common::assert_sound(&db, "with the longest keys");
    let before = db.snapshot().txid();
    assert_eq!(
        db.commit(&Batch::new()).unwrap().txid,
        before,
        "an empty batch writes nothing"
    );
    assert!(matches!(
        Db::open(
            &disk.shared(),
            Path::new("/x"),
            Options {
                page_size: Some(3000),
                ..options()
            }
        ),
        Err(Error::PageSize(3000))
    ));
    let read_only = Options {
        read_only: true,
        ..options()
    };
    assert!(matches!(
        Db::open(&disk.shared(), Path::new("/x"), read_only),
        Err(Error::Io { .. })
    ));
}

/// Mixes forward scans that are long enough to trigger read-ahead with backward scans and seeks.
#[test]
fn a_cursor_moves_in_both_directions() {
    const ROWS: u64 = 3000;
    let disk = MemDisk::new();
    let db = filled(
        &disk,
        ROWS,
        Options {
            cache_bytes_max: 0,
            ..options()
        },
    );
    let snapshot = db.snapshot();
    let mut random = fastrand::Rng::with_seed(5);
    let mut cursor = snapshot.cursor(b"key", Wait::Block).unwrap();
    let mut at = random.u64(0..ROWS);
    let mut row = cursor.seek(&common::key(at)).unwrap();
    for _ in 0..300 {
        let steps = random.u64(0..200);
        match random.u8(0..8) {
            0 => {
                at = random.u64(0..ROWS);
                row = cursor.seek(&common::key(at)).unwrap();
            }
            1 | 2 => {
                for _ in 0..steps.min(at) {
                    row = cursor.prev().unwrap();
                    at -= 1;
                }
            }
            _ => {
                for _ in 0..steps.min(ROWS - 1 - at) {
                    row = cursor.next().unwrap();
                    at += 1;
                }
            }
        }
        assert_eq!(row.as_ref().unwrap().0, common::key(at));
    }
}

/// Even if the disk is too full to commit a batch, we can still stream a copy of the data file that includes the
/// batch's changes.
#[test]
fn a_stream_can_include_a_commit_that_was_not_written() {
    let disk = MemDisk::new();
    let db = filled(&disk, 2000, options());
    let before = common::dump(&db.snapshot());
    let mut batch = Batch::new();
    for n in 0..500 {
        batch.put(b"key", common::key(n * 7).into(), vec![n as u8; 300].into());
        batch.delete(b"key", common::key(n * 7 + 1).into());
    }
    let mut stream = db.stream_with(&batch).unwrap();
    assert!(!stream.is_written());
    let (mut copy, bytes) = (Vec::new(), stream.size());
    while let Some(chunk) = stream.next_chunk().unwrap() {
        copy.extend_from_slice(&chunk);
    }
    assert_eq!(copy.len() as u64, bytes);
    assert!(common::dump(&db.snapshot()) == before, "nothing was written");
    db.commit(&batch).unwrap();
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("copy"), copy).unwrap();
    let copy = common::open(&dir.path().join("copy"), Options::default());
    common::assert_sound(&copy, "copy");
    assert!(common::dump(&copy.snapshot()) == common::dump(&db.snapshot()));
}
