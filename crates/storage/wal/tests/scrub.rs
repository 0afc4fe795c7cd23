//! Sync points, and the scrub that finds damage while the WAL is open.

use disk::mem::MemDisk;
use disk::{Disk, Open};
use types::{LogIndex, Term};
use wal::{ConfState, Error, Salvaged, Scrubbed, SnapshotRecord, Wal};

use crate::common::*;

const ENTRIES: u64 = 12;

fn sample(segment_bytes: u64) -> (MemDisk, Wal) {
    let memory = memory();
    let mut wal = Wal::create(&memory.shared(), dir(), b"metadata").unwrap();
    wal.enable_sync_points();
    wal.set_segment_bytes(segment_bytes);
    (1..=ENTRIES).for_each(|index| save(&mut wal, index));
    (memory, wal)
}

fn save(wal: &mut Wal, index: u64) {
    wal.save(Some(&state(1, 1, index)), &[entry(1, index, payload(index, 700))])
        .unwrap();
}

fn zero_sector(memory: &MemDisk, name: &str, offset: u64) {
    let file = memory.open(&segment(name), Open::Write).unwrap();
    file.write_at(&[0; 512], offset).unwrap();
}

fn scrub(wal: &Wal) -> Scrubbed {
    let mut scrub = wal.scrub().unwrap();
    loop {
        match scrub.step(1000).unwrap() {
            Scrubbed::Paused => {}
            end => return end,
        }
    }
}

#[test]
fn a_lost_sector_before_a_sync_point_is_damage() {
    for sector in 1.. {
        let (memory, mut wal) = sample(wal::SEGMENT_BYTES);
        wal.write_sync_point().unwrap();
        drop(wal);
        if (sector + 1) * 512 + 24 > content(&memory, &segment(FIRST)).len() as u64 {
            return assert!(sector > ENTRIES);
        }
        zero_sector(&memory, FIRST, sector * 512);
        let before = content(&memory, &segment(FIRST));
        assert!(
            matches!(wal::check(&memory, dir()), Err(Error::Lost { .. })),
            "{sector}"
        );
        assert!(
            matches!(open(&memory.shared()), Err(Error::Lost { .. })),
            "{sector}"
        );
        assert!(content(&memory, &segment(FIRST)) == before);
    }
}

#[test]
fn a_sync_point_whose_length_is_lost_too_still_reveals_the_damage() {
    let (memory, mut wal) = sample(wal::SEGMENT_BYTES);
    let start = content(&memory, &segment(FIRST)).len();
    save(&mut wal, ENTRIES + 1);
    wal.write_sync_point().unwrap();
    drop(wal);
    // Only the last sync point's record remains, which has 16 bytes.
    let end = content(&memory, &segment(FIRST)).len() - 16;
    let file = memory.open(&segment(FIRST), Open::Write).unwrap();
    file.write_at(&vec![0; end - start], start as u64).unwrap();
    assert!(matches!(wal::check(&memory, dir()), Err(Error::Lost { .. })));
}

#[test]
fn a_lost_sector_in_unsynced_writes_is_not_damage_even_if_a_value_has_sync_points() {
    for sector in 1..20 {
        let (memory, mut wal) = sample(wal::SEGMENT_BYTES);
        let synced = content(&memory, &segment(FIRST));
        // One of these copies of the WAL is aligned like a real one.
        for shift in 0..8 {
            let value = [&[1; 8][..shift], &synced[..]].concat();
            wal.append(None, &[entry(1, ENTRIES + 1 + shift as u64, value)])
                .unwrap();
            wal.write_sync_point().unwrap();
        }
        drop(wal);
        zero_sector(&memory, FIRST, (synced.len() as u64 / 512 + sector) * 512);
        let (_, recovered) = open(&memory.shared()).unwrap();
        assert!(recovered.entries.len() as u64 >= ENTRIES && recovered.torn);
    }
}

#[test]
fn salvaging_finds_no_gap_at_a_sync_point() {
    let (memory, _wal) = sample(3000);
    wal::salvage(&memory, dir(), &mut |found| {
        assert!(!matches!(found, Salvaged::Gap))
    })
    .unwrap();
}

#[test]
fn the_scrub_finds_any_lost_sector_and_a_snapshot_gets_rid_of_it() {
    let names = |memory: &MemDisk| {
        let names = memory.list(dir()).unwrap().into_iter().map(|entry| entry.name);
        Vec::from_iter(names.filter(|name| name.ends_with(".wal")))
    };
    let (intact, wal) = sample(3500);
    assert!(matches!(scrub(&wal), Scrubbed::Intact));
    assert_eq!(names(&intact).len(), 3);
    for name in names(&intact) {
        for offset in (0..content(&intact, &segment(&name)).len() as u64).step_by(512) {
            let (memory, mut wal) = sample(3500);
            zero_sector(&memory, &name, offset);
            let Scrubbed::Damaged(path, _) = scrub(&wal) else {
                panic!("{name} at {offset}")
            };
            let needed = wal.discard(&path).unwrap().expect("the segment is still needed");
            let last = needed.0.max(ENTRIES) + 1;
            (ENTRIES + 1..=last).for_each(|index| save(&mut wal, index));
            let snapshot = SnapshotRecord {
                index: needed,
                term: Term(1),
                conf_state: Some(ConfState::default()),
            };
            wal.save_snapshot_record(&snapshot).unwrap();
            wal.release_to(needed);
            let files = memory.list(dir()).unwrap().len();
            assert_eq!(wal.discard(&path).unwrap(), None);
            assert_eq!(
                memory.list(dir()).unwrap().len(),
                files,
                "it may be the last copy"
            );
            assert!(matches!(scrub(&wal), Scrubbed::Intact));
            drop(wal);
            wal::check(&memory, dir()).unwrap();
            let (_, recovered) = Wal::open(&memory.shared(), dir(), &snapshot).unwrap();
            assert_eq!(recovered.hard_state, state(1, 1, last));
            assert_eq!(recovered.entries.last().unwrap().index, LogIndex(last));
        }
    }
}

#[test]
fn a_segment_that_was_set_aside_is_read_on_either_side_of_its_damage() {
    let (memory, mut wal) = sample(1 << 20);
    wal.discard(&segment(FIRST)).unwrap();
    save(&mut wal, ENTRIES + 1);
    // This is in the middle of entry 3.
    memory.flip(&segment(FIRST), 2000, 1).unwrap();
    memory
        .rename(&segment(FIRST), &segment(&format!("{FIRST}.broken")))
        .unwrap();
    for (first, last, expected) in [(1, 2, Some(2)), (4, 13, Some(10)), (2, 4, None), (3, 13, None)] {
        let mut reader = wal::CommittedReader::new(memory.shared(), dir().to_owned());
        let read = reader.read(LogIndex(first), (LogIndex(last), Term(1))).unwrap();
        assert_eq!(read.map(Iterator::count), expected, "{first} to {last}");
    }
}
