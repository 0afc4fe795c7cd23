//! Tests the individual steps of an online defragmentation, using a file whose live data is at its end. The cache is
//! disabled so that every read sees what is really in the file.

use bbolt::{Batch, Db, Options, Shrink};
use disk::mem::{CrashMode, MemDisk};

use crate::common::{self, dump};

fn open(disk: &MemDisk) -> Db {
    let options = Options {
        growth_bytes: 4096,
        cache_bytes_max: 0,
        ..Options::default()
    };
    Db::open(&disk.shared(), "/db".as_ref(), options).unwrap()
}

fn fragmented(disk: &MemDisk) -> Db {
    let (db, mut puts, mut deletions) = (open(disk), Batch::new(), Batch::new());
    puts.create_bucket(b"key");
    (0..240).for_each(|key| puts.put(b"key", vec![key].into(), vec![key; 1500].into()));
    (0..160).for_each(|key| deletions.delete(b"key", vec![key].into()));
    db.commit(&puts).unwrap();
    db.commit(&deletions).unwrap();
    db
}

/// A defragmentation step blocks commits while it runs, so it must be short (etcd issues 9222 and 22425).
#[test]
fn a_step_moves_a_limited_number_of_pages() {
    let steps = |pages_max| {
        let mut shrink = Shrink::new(&fragmented(&MemDisk::new()));
        std::iter::from_fn(|| (!shrink.is_done()).then(|| shrink.step(pages_max).unwrap())).count()
    };
    assert!(steps(2) >= steps(1000) + 15, "40 leaves have to move");
}

#[test]
fn both_meta_pages_lead_to_all_data_after_each_step() {
    let disk = MemDisk::new();
    let db = fragmented(&disk);
    let (expected, mut shrink) = (dump(&db.snapshot()), Shrink::new(&db));
    while !shrink.is_done() {
        shrink.step(16).unwrap();
        for meta_page in 0..2 {
            let damaged = disk.crash(0, CrashMode::KeepAll);
            damaged.flip("/db".as_ref(), meta_page * 4096 + 72, 1).unwrap();
            let db = open(&damaged);
            common::assert_sound(&db, "with one meta page");
            assert!(dump(&db.snapshot()) == expected);
        }
    }
}

/// Streaming a snapshot reads every page that the file had when the snapshot was taken, including free pages.
/// Defragmentation must therefore not truncate any of those pages while the snapshot exists.
#[test]
fn a_snapshot_from_between_two_steps_can_be_copied_after_the_last_step() {
    for steps_before in 0..4 {
        let db = fragmented(&MemDisk::new());
        let mut shrink = Shrink::new(&db);
        (0..steps_before).for_each(|_| shrink.step(1000).unwrap());
        let held = db.snapshot();
        let before = common::stream(&held);
        while !shrink.is_done() {
            shrink.step(1000).unwrap();
        }
        common::assert_reachable_unchanged(&held, &before);
    }
}

#[test]
fn no_deleted_value_stays_in_the_file() {
    let disk = MemDisk::new();
    let db = open(&disk);
    for value in ["secret", "public"] {
        for key in 0..200_u32 {
            let mut batch = Batch::new();
            batch.create_bucket(b"key");
            batch.put(b"key", key.to_string().into(), value.repeat(100).into());
            db.commit(&batch).unwrap();
        }
    }
    let count = shrink_and_search(&db, &disk);
    assert_eq!((count(b"secret"), count(b"public")), (0, 200 * 100));
}

/// The large value at the end of the file doesn't fit into the hole, so the hole is neither filled nor cut off.
#[test]
fn a_deleted_value_is_erased_from_pages_that_stay_free() {
    let disk = MemDisk::new();
    let db = open(&disk);
    for (name, copies) in [("secret", 20_000), ("public", 40_000)] {
        let mut batch = Batch::new();
        batch.create_bucket(name.as_bytes());
        batch.put(
            name.as_bytes(),
            "key".into(),
            name.to_uppercase().repeat(copies).into(),
        );
        db.commit(&batch).unwrap();
    }
    let mut batch = Batch::new();
    batch.delete(b"secret", "key".into());
    db.commit(&batch).unwrap();
    assert_eq!(shrink_and_search(&db, &disk)(b"SECRET"), 0);
}

/// Defragments the file, and returns a function that counts how often a text occurs in it.
fn shrink_and_search(db: &Db, disk: &MemDisk) -> impl Fn(&[u8]) -> usize {
    let mut shrink = Shrink::new(db);
    while !shrink.is_done() {
        shrink.step(8).unwrap();
    }
    let file = disk::Disk::open(disk, "/db".as_ref(), disk::Open::Read).unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_at(&mut bytes, 0).unwrap();
    move |text| bytes.windows(text.len()).filter(|window| *window == text).count()
}

/// A file in which two of every three values of 1.1 kB have been deleted.
fn thinned(disk: &MemDisk) -> Db {
    let (db, mut puts, mut deletions) = (open(disk), Batch::new(), Batch::new());
    puts.create_bucket(b"key");
    for number in 0..9000_u16 {
        let key = number.to_be_bytes().to_vec();
        puts.put(b"key", key.clone().into(), vec![0; 1100].into());
        if number % 3 > 0 {
            deletions.delete(b"key", key.into());
        }
    }
    db.commit(&puts).unwrap();
    db.commit(&deletions).unwrap();
    db
}

#[test]
fn deletions_leave_pages_half_full_without_a_defragmentation() {
    assert!(thinned(&MemDisk::new()).size_in_use() < 2 * 3000 * 1100);
}

#[test]
fn a_reader_that_arrives_during_a_pass_holds_few_pages() {
    let db = thinned(&MemDisk::new());
    let mut shrink = Shrink::new(&db);
    shrink.step(16).unwrap();
    let _reader = db.snapshot();
    while !shrink.is_blocked() {
        shrink.step(2048).unwrap();
    }
    assert!(db.size_occupied().unwrap() - db.size_in_use() < db.size() / 10);
}
