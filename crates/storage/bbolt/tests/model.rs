//! Compares random commits with a map in memory, on the real file system.

use std::collections::BTreeMap;

use bbolt::{Batch, Db, Options, Shrink, Snapshot, Wait};
use bytes::Bytes;

use crate::common::{self, Model, dump, open};

/// The parameters of a run.
#[derive(Clone, Copy)]
struct Shape {
    page_size: u32,
    commits: usize,
    writes_max: usize,
    keys: u64,
    value_bytes_max: usize,
    delete_percent: u8,
}

fn check(seed: u64, shape: Shape) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let mut random = fastrand::Rng::with_seed(seed);
    let options = Options {
        page_size: Some(shape.page_size),
        growth_bytes: 1 << 16,
        cache_bytes_max: 1 << 18,
        sync: false,
        ..Options::default()
    };
    let mut db = open(&path, options.clone());
    let mut model = Model::default();
    let mut held: Vec<(Snapshot, Model, Vec<u8>)> = Vec::new();
    for commit in 0..shape.commits {
        let batch = random_batch(&mut random, shape, &mut model);
        let before = db.snapshot().txid();
        let done = db.commit(&batch).unwrap();
        assert_eq!(
            done.txid,
            before + u64::from(!batch.is_empty()),
            "seed {seed} commit {commit}"
        );
        common::assert_sound(&db, &format!("seed {seed} commit {commit}"));
        assert_eq!(dump(&db.snapshot()), model, "seed {seed} commit {commit}");
        if random.u8(0..4) == 0 {
            let mut shrink = Shrink::new(&db);
            for _ in 0..random.usize(1..12) {
                shrink.step(random.u64(1..40)).unwrap();
                common::assert_sound(&db, &format!("seed {seed} commit {commit}: while it shrinks"));
            }
            assert_eq!(dump(&db.snapshot()), model, "seed {seed} commit {commit}: shrunk");
        }
        look_up(&mut random, &db.snapshot(), &model, shape);
        if random.u8(0..5) == 0 {
            let snapshot = db.snapshot();
            let bytes = common::stream(&snapshot);
            held.push((snapshot, model.clone(), bytes));
        }
        if held.len() > 3 {
            let (snapshot, then, bytes) = held.swap_remove(random.usize(0..held.len()));
            assert_eq!(
                dump(&snapshot),
                then,
                "seed {seed} commit {commit}: a snapshot changed"
            );
            common::assert_reachable_unchanged(&snapshot, &bytes);
        }
        if random.u8(0..8) == 0 {
            held.clear();
            drop(db);
            let later = random.bool();
            db = open(
                &path,
                Options {
                    find_free_pages_later: later,
                    ..options.clone()
                },
            );
            assert_eq!(
                dump(&db.snapshot()),
                model,
                "seed {seed} commit {commit}: after reopening"
            );
            if later {
                db.commit(&random_batch(&mut random, shape, &mut model)).unwrap();
                db.find_free_pages().unwrap();
            }
            common::assert_sound(&db, &format!("seed {seed} commit {commit}: after reopening"));
        }
    }
}

fn random_batch(random: &mut fastrand::Rng, shape: Shape, model: &mut Model) -> Batch {
    let mut batch = Batch::new();
    for _ in 0..random.usize(1..4) {
        let name: &[u8] = [&b"key"[..], b"meta", b"lease"][random.usize(0..3)];
        let percent = random.u8(0..100);
        if percent < 3 {
            batch.delete_bucket(name);
            model.remove(name);
        }
        batch.create_bucket(name);
        let rows = model.entry(name.to_vec()).or_default();
        let delete_percent = if percent < 15 { 95 } else { shape.delete_percent };
        let sequential = random.bool();
        let mut next = random.u64(0..shape.keys);
        for _ in 0..random.usize(0..shape.writes_max) {
            next = if sequential {
                next + 1
            } else {
                random.u64(0..shape.keys)
            };
            let key = common::key(next);
            if random.u8(0..100) < delete_percent {
                batch.delete(name, Bytes::from(key.clone()));
                rows.remove(&key);
            } else {
                let most = if random.u8(0..40) == 0 {
                    shape.value_bytes_max * 20
                } else {
                    shape.value_bytes_max
                };
                let value = vec![random.u8(..); random.usize(0..most)];
                batch.put(name, Bytes::from(key.clone()), Bytes::from(value.clone()));
                rows.insert(key, value);
            }
        }
    }
    batch
}

fn look_up(random: &mut fastrand::Rng, snapshot: &Snapshot, model: &Model, shape: Shape) {
    let empty = BTreeMap::new();
    for name in [&b"key"[..], b"meta", b"none"] {
        let rows = model.get(name).unwrap_or(&empty);
        let mut keys: Vec<Vec<u8>> = (0..random.usize(0..60))
            .map(|_| common::key(random.u64(0..shape.keys)))
            .collect();
        keys.sort();
        if random.u8(0..10) == 0 {
            random.shuffle(&mut keys);
        }
        let mut found = Vec::new();
        snapshot
            .get_many(name, &keys, Wait::Block, |at, value, _| {
                found.push((at, value.to_vec()));
                true
            })
            .unwrap();
        let want: Vec<(usize, Vec<u8>)> = keys
            .iter()
            .enumerate()
            .filter_map(|(at, key)| Some((at, rows.get(key)?.clone())))
            .collect();
        assert_eq!(found, want);
        for key in keys.iter().take(10) {
            assert_eq!(
                snapshot.get(name, key, Wait::Block).unwrap().map(Vec::from),
                rows.get(key).cloned()
            );
            let mut cursor = snapshot.cursor(name, Wait::Block).unwrap();
            let at = cursor.seek(key).unwrap().map(|(key, _)| key.to_vec());
            assert_eq!(at.as_ref(), rows.range(key.clone()..).next().map(|(key, _)| key));
            if let Some(at) = at {
                let before = cursor.prev().unwrap().map(|(key, _)| key.to_vec());
                assert_eq!(before.as_ref(), rows.range(..at).next_back().map(|(key, _)| key));
            }
        }
        let mut cursor = snapshot.cursor(name, Wait::Block).unwrap();
        let mut backward = Vec::new();
        let mut row = cursor.last().unwrap();
        while let Some((key, _)) = row {
            backward.push(key.to_vec());
            row = cursor.prev().unwrap();
        }
        assert!(backward.iter().rev().eq(rows.keys()));
    }
}

fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("MAINSTAY_BBOLT_SEEDS").map_or(6, |seeds| seeds.parse().unwrap())
}

#[test]
fn deep_trees_of_small_pages_agree_with_the_model() {
    for seed in seeds() {
        check(
            seed,
            Shape {
                page_size: 1024,
                commits: 60,
                writes_max: 120,
                keys: 3000,
                value_bytes_max: 60,
                delete_percent: 30,
            },
        );
    }
}

#[test]
fn values_larger_than_a_page_agree_with_the_model() {
    for seed in seeds() {
        check(
            seed,
            Shape {
                page_size: 1024,
                commits: 40,
                writes_max: 40,
                keys: 200,
                value_bytes_max: 900,
                delete_percent: 40,
            },
        );
    }
}

#[test]
fn pages_of_default_size_agree_with_the_model() {
    for seed in seeds() {
        check(
            seed,
            Shape {
                page_size: 4096,
                commits: 25,
                writes_max: 600,
                keys: 6000,
                value_bytes_max: 100,
                delete_percent: 20,
            },
        );
    }
}

#[test]
fn pages_of_the_largest_size_agree_with_the_model() {
    for seed in seeds() {
        check(
            seed,
            Shape {
                page_size: 65536,
                commits: 20,
                writes_max: 600,
                keys: 4000,
                value_bytes_max: 300,
                delete_percent: 35,
            },
        );
    }
}

#[test]
fn a_compacted_copy_has_the_same_content_in_fewer_pages() {
    let dir = tempfile::tempdir().unwrap();
    let db = open_without_sync(dir.path());
    let mut random = fastrand::Rng::with_seed(1);
    let shape = Shape {
        page_size: 4096,
        commits: 0,
        writes_max: 3000,
        keys: 5000,
        value_bytes_max: 300,
        delete_percent: 40,
    };
    let mut model = Model::default();
    for _ in 0..20 {
        db.commit(&random_batch(&mut random, shape, &mut model)).unwrap();
    }
    let copy = open(
        &dir.path().join("copy"),
        Options {
            sync: false,
            ..Options::default()
        },
    );
    bbolt::compact(&db.snapshot(), &copy, &mut |_| ()).unwrap();
    common::assert_sound(&copy, "copy");
    assert_eq!(dump(&copy.snapshot()), model);
    assert!(copy.size() < db.size(), "{} {}", copy.size(), db.size());
    let _: &Db = &copy;
}

/// After nearly all keys were deleted, the file uses few pages. This holds for deletes of neighbouring keys
/// and of scattered ones.
#[test]
fn deletes_free_pages() {
    const ROWS: u64 = 20_000;
    for stride in [1, 997] {
        let dir = tempfile::tempdir().unwrap();
        let db = open_without_sync(dir.path());
        let mut batch = Batch::new();
        batch.create_bucket(b"key");
        for n in 0..ROWS {
            batch.put(b"key", Bytes::from(common::key(n)), Bytes::from(vec![1; 300]));
        }
        db.commit(&batch).unwrap();
        let full = db.size_in_use();
        // Each leaf is filled to 90%, which is ten or eleven rows, so expect at most about one page per ten rows.
        assert!(full < ROWS / 10 * 4096 * 102 / 100, "{full}");
        let gone: Vec<u64> = (0..ROWS)
            .map(|n| n * stride % ROWS)
            .filter(|n| n % 100 != 0)
            .collect();
        for part in gone.chunks(1000) {
            let mut batch = Batch::new();
            for n in part {
                batch.delete(b"key", Bytes::from(common::key(*n)));
            }
            db.commit(&batch).unwrap();
        }
        common::assert_sound(&db, "after all deletes");
        db.commit(&batch_of_one()).unwrap();
        assert!(
            db.size_in_use() * 20 < full,
            "stride {stride}: {} of {full}",
            db.size_in_use()
        );
        assert_eq!(dump(&db.snapshot())[&b"key"[..]].len() as u64, ROWS / 100 + 1);
    }
}

fn open_without_sync(dir: &std::path::Path) -> Db {
    let options = Options {
        sync: false,
        ..Options::default()
    };
    open(&dir.join("db"), options)
}

/// A batch with a single key. Committing it reclaims the pages that the previous commit freed.
fn batch_of_one() -> Batch {
    let mut batch = Batch::new();
    batch.put(b"key", Bytes::from_static(b"one more"), Bytes::new());
    batch
}

/// A long-lived snapshot only holds on to its own pages. Pages that are written and freed after it was taken must still
/// be reused.
#[test]
fn one_long_snapshot_does_not_stop_the_reuse_of_pages() {
    let dir = tempfile::tempdir().unwrap();
    let db = open_without_sync(dir.path());
    let mut batch = Batch::new();
    batch.create_bucket(b"key");
    for n in 0..500 {
        batch.put(b"key", Bytes::from(common::key(n)), Bytes::from(vec![1; 300]));
    }
    db.commit(&batch).unwrap();
    let held = db.snapshot();
    let before = dump(&held);
    let mut size = 0;
    for round in 0..300 {
        let mut batch = Batch::new();
        batch.put(
            b"key",
            Bytes::from(common::key(round % 10)),
            Bytes::from(vec![2; 300]),
        );
        db.commit(&batch).unwrap();
        if round == 20 {
            size = db.size();
        }
    }
    assert_eq!(db.size(), size);
    assert!(dump(&held) == before);
    common::assert_sound(&db, "with a reader");
}

/// The search for free pages must not reclaim pages that were freed after the file was opened and that a
/// reader still needs.
#[test]
fn a_late_search_for_free_pages_keeps_the_pages_of_readers() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let small = Options {
        growth_bytes: 1 << 16,
        cache_bytes_max: 0,
        sync: false,
        ..Options::default()
    };
    let put_all = |db: &Db, value: u8| {
        let mut batch = Batch::new();
        batch.create_bucket(b"key");
        for n in 0..300 {
            batch.put(b"key", Bytes::from(common::key(n)), Bytes::from(vec![value; 200]));
        }
        db.commit(&batch).unwrap();
    };
    let db = open(&path, small.clone());
    (0..3).for_each(|value| put_all(&db, value));
    let size = db.size();
    drop(db);
    let db = open(
        &path,
        Options {
            find_free_pages_later: true,
            ..small
        },
    );
    let held = db.snapshot();
    let before = dump(&held);
    put_all(&db, 3);
    assert!(db.size() > size, "nothing is known to be free yet");
    db.find_free_pages().unwrap();
    assert!(db.size_in_use() < db.size());
    put_all(&db, 4);
    assert!(dump(&held) == before);
    common::assert_sound(&db, "at the end");
}

/// Pages that only an old reader still needs are excluded from `size_in_use`. They are included in `size_occupied`,
/// because commits cannot reuse them yet.
#[test]
fn pages_held_by_a_reader_count_as_occupied() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(&dir.path().join("db"), Options::default());
    let mut batch = Batch::new();
    batch.create_bucket(b"b");
    batch.put(b"b", "large".into(), vec![1; 1 << 20].into());
    db.commit(&batch).unwrap();
    let reader = db.snapshot();
    let change = |value: &'static str| {
        let mut batch = Batch::new();
        batch.delete(b"b", "large".into());
        batch.put(b"b", "small".into(), value.into());
        db.commit(&batch).unwrap();
        (db.size_in_use(), db.size_occupied().unwrap())
    };
    change("1");
    let (in_use, occupied) = change("2");
    assert!(in_use < 1 << 18 && occupied > 1 << 20, "{in_use} {occupied}");
    drop(reader);
    let (_, occupied) = change("3");
    assert!(occupied < 1 << 18, "{occupied}");
}

fn shrink_whole(db: &Db) {
    let mut shrink = Shrink::new(db);
    for _ in 0..10_000 {
        if shrink.is_done() {
            return;
        }
        shrink.step(64).unwrap();
    }
    panic!("it does not end");
}

/// Deletes most keys of a file, and checks that shrinking it in place gives nearly the same size as a compacted copy.
fn check_shrunk(value_bytes: usize, keep: impl Fn(u64) -> bool) {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        growth_bytes: 1 << 16,
        sync: false,
        ..Options::default()
    };
    let path = dir.path().join("db");
    let db = open(&path, options.clone());
    let mut model = Model::default();
    let rows = model.entry(b"key".to_vec()).or_default();
    for range in 0..50 {
        let mut batch = Batch::new();
        batch.create_bucket(b"key");
        for n in range * 400..(range + 1) * 400 {
            let value = vec![n as u8; value_bytes];
            batch.put(b"key", Bytes::from(common::key(n)), Bytes::from(value.clone()));
            if keep(n) {
                rows.insert(common::key(n), value);
            }
        }
        db.commit(&batch).unwrap();
    }
    let mut batch = Batch::new();
    for n in (0..20_000).filter(|n| !keep(*n)) {
        batch.delete(b"key", Bytes::from(common::key(n)));
    }
    db.commit(&batch).unwrap();
    let copy = open(&dir.path().join("copy"), options);
    bbolt::compact(&db.snapshot(), &copy, &mut |_| ()).unwrap();
    let held = db.snapshot();
    let before = common::stream(&held);
    shrink_whole(&db);
    common::assert_reachable_unchanged(&held, &before);
    drop(held);
    shrink_whole(&db);
    common::assert_sound(&db, "shrunk");
    assert!(dump(&db.snapshot()) == model);
    assert!(
        db.size() * 10 <= copy.size() * 11,
        "{} bytes, and {} in the copy",
        db.size(),
        copy.size()
    );
    let file_bytes = std::fs::metadata(&path).unwrap().len();
    assert!(
        file_bytes <= db.size() + (1 << 17),
        "the file has {file_bytes} bytes"
    );
}

#[test]
fn a_file_shrinks_to_the_size_of_a_copy() {
    check_shrunk(100, |n| n % 3 == 0);
    check_shrunk(100, |n| n > 17_000);
    check_shrunk(100, |n| n % 1000 == 0);
    check_shrunk(3000, |n| n % 4 == 0);
    check_shrunk(9000, |n| n % 7 < 2);
    check_shrunk(100, |_| false);
}
