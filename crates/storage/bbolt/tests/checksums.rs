//! Damage to a protected file must never give different data without an error, whichever way the file is read.

use std::path::Path;
use std::sync::Arc;

use bbolt::raw::RawFile;
use bbolt::{Batch, Db, Error, Location, Options, Protect, Scrub, Shrink, Wait};
use disk::mem::MemDisk;
use disk::{Disk, Open};

use crate::common::{Model, assert_sound, dump, key, stream, try_dump};

const PAGE: usize = 1024;

fn open(disk: &Arc<dyn Disk>) -> Result<Db, Error> {
    let options = Options {
        page_size: Some(PAGE as u32),
        growth_bytes: 0,
        find_free_pages_later: true,
        ..Options::default()
    };
    Db::open(disk, Path::new("/db"), options)
}

fn disk_with(bytes: &[u8]) -> Arc<dyn Disk> {
    let disk = MemDisk::new().shared();
    overwrite(&disk, bytes, 0);
    disk
}

fn overwrite(disk: &Arc<dyn Disk>, bytes: &[u8], offset: usize) {
    let file = disk.open(Path::new("/db"), Open::WriteOrCreate).unwrap();
    file.write_at(bytes, offset as u64).unwrap();
}

/// Writes and deletes keys in buckets of all sizes: inline, a single leaf, and trees with overflow pages.
fn change(db: &Db, rng: &mut fastrand::Rng) {
    let mut batch = Batch::new();
    for (bucket, keys) in [(b"a", 2), (b"b", 12), (b"c", 60), (b"d", 900)] {
        batch.create_bucket(bucket);
        for _ in 0..keys / 2 {
            let length = if rng.u8(..50) == 0 {
                rng.usize(..3000)
            } else {
                rng.usize(..60)
            };
            match (rng.u8(..8), key(rng.u64(..keys))) {
                (0, key) => batch.delete(bucket, key.into()),
                (_, key) => batch.put(bucket, key.into(), vec![rng.u8(..); length].into()),
            }
        }
    }
    db.commit(&batch).unwrap();
}

/// A file without checksums, as another program would leave it.
fn unprotected(bytes: &[u8]) -> Arc<dyn Disk> {
    let disk = disk_with(bytes);
    let file = RawFile::open(&*disk, Path::new("/db"), Open::Write).unwrap();
    file.drop_checksums().unwrap();
    disk
}

/// A protected file, its content, and the same file as it was before the last commit.
fn sample(rng: &mut fastrand::Rng) -> (Vec<u8>, Model, Vec<u8>) {
    let db = open(&MemDisk::new().shared()).unwrap();
    db.find_free_pages().unwrap();
    (0..4).for_each(|_| change(&db, rng));
    let before = stream(&db.snapshot());
    change(&db, rng);
    assert!(db.snapshot().has_checksums());
    (stream(&db.snapshot()), dump(&db.snapshot()), before)
}

fn scrub(db: &Db, pages_max: u64) -> Result<(), Error> {
    let mut scrub = Scrub::default();
    while !scrub.step(&db.snapshot(), pages_max)? {}
    Ok(())
}

/// Returns whether the damage matters. If so, each way of reading the file must fail by itself.
fn check(bytes: &[u8], model: &Model, case: &str) -> bool {
    let disk = disk_with(bytes);
    let fails = |read: &dyn Fn(&Db) -> bool| {
        let db = open(&disk).unwrap();
        let failed = read(&db);
        assert_eq!(db.damage().is_some(), failed, "{case}");
        failed
    };
    let found = [
        fails(&|db| {
            try_dump(&db.snapshot())
                .map(|read| assert!(read == *model, "{case}"))
                .is_err()
        }),
        fails(&|db| db.snapshot().stream().into_chunks().any(|chunk| chunk.is_err())),
        fails(&|db| scrub(db, 7).is_err()),
        fails(&|db| !db.check().is_empty()),
    ];
    assert_eq!(found, [found[0]; 4], "{case}");
    found[0]
}

#[test]
fn flipped_bits_and_lost_or_misdirected_writes_are_found() {
    let mut rng = fastrand::Rng::with_seed(1);
    let (file, model, before) = sample(&mut rng);
    assert!(!check(&file, &model, "intact"));
    let (pages, mut found) = (file.len() / PAGE, [0; 4]);
    for id in 2..pages {
        let (at, other) = (id * PAGE, rng.usize(2..pages) * PAGE);
        let mut flipped = file[at..at + PAGE].to_vec();
        flipped[rng.usize(..PAGE)] ^= 1 << rng.u8(..8);
        let damages = [
            ("flipped", &flipped[..]),
            ("lost", before.get(at..at + PAGE).unwrap_or_default()),
            ("misdirected", &file[other..other + PAGE]),
            ("zeroed", &[0; 512]),
        ];
        for (count, (name, bytes)) in found.iter_mut().zip(damages) {
            let mut damaged = file.clone();
            damaged[at + PAGE - bytes.len()..at + PAGE].copy_from_slice(bytes);
            *count += usize::from(check(&damaged, &model, &format!("page {id} {name}")));
        }
    }
    assert!(found.iter().all(|count| *count > 20), "{found:?}");
}

#[test]
fn a_flipped_bit_in_the_meta_page_does_not_turn_the_checksums_off() {
    let (file, ..) = sample(&mut fastrand::Rng::with_seed(1));
    for bit in 8 * 96..8 * 105 {
        let mut damaged = file.clone();
        (0..2).for_each(|meta| damaged[meta * PAGE + bit / 8] ^= 1 << (bit % 8));
        assert!(
            open(&disk_with(&damaged)).unwrap().snapshot().has_checksums(),
            "{bit}"
        );
    }
}

#[test]
fn a_small_leaf_is_not_merged_with_a_damaged_neighbour() {
    let disk = MemDisk::new().shared();
    let mut batch = Batch::new();
    batch.create_bucket(b"b");
    for number in 0..12 {
        let value = if number == 0 { b"first" } else { b"later" };
        batch.put(b"b", key(number).into(), value.repeat(20).into());
    }
    open(&disk).unwrap().commit(&batch).unwrap();
    let file = stream(&open(&disk).unwrap().snapshot());
    overwrite(
        &disk,
        b"F",
        file.windows(5).position(|text| text == b"first").unwrap(),
    );
    let mut batch = Batch::new();
    (9..12).for_each(|number| batch.delete(b"b", key(number).into()));
    let db = open(&disk).unwrap();
    db.commit(&batch).unwrap();
    assert!(db.damage().is_some());
}

#[test]
fn a_commit_does_not_vouch_for_a_damaged_page() {
    let disk = MemDisk::new().shared();
    let put = |value: &'static [u8]| {
        let mut batch = Batch::new();
        batch.create_bucket(b"b");
        batch.put(b"b", value.into(), value.repeat(60).into());
        open(&disk).unwrap().commit(&batch)
    };
    put(b"first").unwrap();
    let file = stream(&open(&disk).unwrap().snapshot());
    overwrite(
        &disk,
        b"F",
        file.windows(5).rposition(|text| text == b"first").unwrap(),
    );
    assert!(put(b"second").unwrap_err().to_string().contains("checksum"));
}

#[test]
fn a_value_that_is_read_again_by_its_location_is_verified() {
    let (file, model, _) = sample(&mut fastrand::Rng::with_seed(2));
    let disk = disk_with(&file);
    let (key, value) = model[&b"d"[..]]
        .iter()
        .find(|(_, value)| !value.is_empty())
        .unwrap();
    let (snapshot, mut offset) = (open(&disk).unwrap().snapshot(), None);
    let note = |_, _, found| std::mem::replace(&mut offset, found).is_none();
    snapshot.get_many(b"d", &[key], Wait::Block, note).unwrap();
    let (location, mut again) = (Location::new(value, offset.unwrap()), vec![0; value.len()]);
    snapshot.read_located(&mut again, location).unwrap();
    assert_eq!(again, *value);
    overwrite(&disk, &[!value[0]], offset.unwrap() as usize);
    assert!(
        snapshot
            .read_located(&mut again, location)
            .unwrap_err()
            .is_damage()
    );
}

#[test]
fn a_file_becomes_protected_between_commits_restarts_and_shrinking() {
    for seed in 0..10 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let disk = unprotected(&sample(&mut rng).0);
        let mut steps = 0;
        while let db = open(&disk).unwrap()
            && !db.snapshot().has_checksums()
        {
            let (model, mut protect) = (dump(&db.snapshot()), Protect::new(&db));
            protect.step(3).unwrap();
            assert!(dump(&db.snapshot()) == model);
            assert!(db.snapshot().has_checksums() || !protect.is_done());
            match rng.u8(..16) {
                0 => change(&db, &mut rng),
                1 => Shrink::new(&db).step(4).unwrap(),
                _ => {}
            }
            assert_sound(&db, "while protecting");
            steps += 1;
            assert!(steps < 200, "seed {seed}");
        }
        assert!(steps > 1, "seed {seed}");
        let db = open(&disk).unwrap();
        let (mut file, model) = (stream(&db.snapshot()), dump(&db.snapshot()));
        let free = db.snapshot().free_pages().unwrap();
        // Byte 40 is in use in every page, except perhaps in an overflow page.
        for id in (2..file.len() / PAGE)
            .filter(|id| !free.contains(&(*id as u64)))
            .step_by(7)
        {
            let is_first = file[id * PAGE..][..8] == (id as u64).to_le_bytes();
            file[id * PAGE + 40] ^= 1;
            assert!(
                check(&file, &model, "protected") || !is_first,
                "seed {seed} page {id}"
            );
            file[id * PAGE + 40] ^= 1;
        }
    }
}

#[test]
fn old_trailers_are_ignored_once_another_program_has_written() {
    let (mut file, model, _) = sample(&mut fastrand::Rng::with_seed(3));
    let (_, value) = model[&b"d"[..]]
        .iter()
        .max_by_key(|(_, value)| value.len())
        .unwrap();
    let positions: Vec<_> = (0..file.len())
        .filter(|at| file[*at..].starts_with(value))
        .collect();
    positions.into_iter().for_each(|at| file[at + 5] ^= 1);
    assert!(check(&file, &model, "edited"));
    let db = open(&unprotected(&file)).unwrap();
    let mut protect = Protect::new(&db);
    while !protect.is_done() {
        protect.step(10).unwrap();
    }
    assert!(db.snapshot().has_checksums() && dump(&db.snapshot()) != model);
    assert_sound(&db, "edited");
}

#[test]
fn a_branch_without_room_for_its_trailer_stays_readable() {
    let db = open(&MemDisk::new().shared()).unwrap();
    let mut batch = Batch::new();
    batch.create_bucket(b"b");
    // A branch with these two keys is one byte shorter than a page.
    batch.put(b"b", vec![1; 487].into(), vec![0; 400].into());
    batch.put(b"b", vec![2; 488].into(), vec![0; 400].into());
    db.commit(&batch).unwrap();
    let mut protect = Protect::new(&db);
    let steps = (0..100).take_while(|_| protect.step(1).is_ok() && !protect.is_done());
    assert!(steps.count() < 100 && !db.snapshot().has_checksums());
    assert_sound(&db, "no room");
    assert_eq!(dump(&db.snapshot())[&b"b"[..]].len(), 2);
}
