//! Damage in a WAL: `open` repairs what a crash can leave in the last segment, and refuses everything else.

use disk::mem::MemDisk;
use disk::{Disk, Open};
use types::LogIndex;
use wal::{Error, Wal};

use crate::common::*;

/// A WAL with three entries, the last of which has 2000 bytes. Also returns where the last record begins and ends.
fn sample() -> (MemDisk, u64, u64) {
    let memory = memory();
    let disk = memory.shared();
    let mut wal = Wal::create(&disk, dir(), b"metadata").unwrap();
    wal.save(Some(&state(1, 1, 1)), &[entry(1, 1, "a"), entry(1, 2, "b")])
        .unwrap();
    let start = content(&memory, &segment(FIRST)).len() as u64;
    wal.save(None, &[entry(1, 3, payload(3, 2000))]).unwrap();
    let end = content(&memory, &segment(FIRST)).len() as u64;
    drop(wal);
    // Cut off most of the 64 MB of preallocated space, so that the file is faster to compare.
    truncate(&memory, 100_000);
    memory.settle();
    (memory, start, end)
}

#[derive(Debug, PartialEq)]
enum Outcome {
    /// The WAL opens without any repair, and has this many entries.
    Opens(usize),
    /// Opens with this many entries, after an incomplete record was removed.
    Repaired(usize),
    /// The WAL opens with this many entries, after erasing stray bytes that followed the last record.
    Erased(usize),
    Refused(&'static str),
}

fn check(what: &str, damage: impl Fn(&MemDisk, u64, u64), want: Outcome) {
    let (memory, start, end) = sample();
    damage(&memory, start, end);
    let before = read(&memory, &segment(FIRST));
    // The read-only functions `check` and `read` must agree with `open` about what is damaged. The exception is missing
    // header records (the "truncated" error), which only `open` rejects.
    if want != Outcome::Refused("truncated") {
        let checked = wal::check(&memory, dir());
        let entries = wal::read(&memory, dir(), &Default::default());
        assert_eq!(
            [checked.is_err(), entries.is_err()],
            [matches!(want, Outcome::Refused(_)); 2],
            "{what}"
        );
    }
    let outcome = match open(&memory.shared()) {
        Ok((wal, recovered)) => {
            drop(wal);
            let n = recovered.entries.len();
            check_appends(&memory, n);
            let copy = recovered.repaired.as_ref().or(recovered.erased_copy.as_ref());
            if let Some(copy) = copy {
                assert!(read(&memory, copy) == before, "{what}: the copy is exact");
            }
            match (recovered.repaired, recovered.erased_copy) {
                (Some(_), _) => Outcome::Repaired(n),
                (None, Some(_)) => Outcome::Erased(n),
                (None, None) => Outcome::Opens(n),
            }
        }
        Err(error) => {
            let text = error.to_string();
            assert!(text.contains(DIR), "{what}: {text}");
            assert!(read(&memory, &segment(FIRST)) == before, "{what}: unchanged");
            assert_eq!(names(&memory, dir()), [FIRST], "{what}");
            Outcome::Refused(match error {
                Error::Checksum { .. } => "checksum",
                Error::Truncated { .. } => "truncated",
                Error::Undecodable { .. } => "undecodable",
                Error::UnknownRecord { .. } => "unknown record",
                _ => "other",
            })
        }
    };
    assert_eq!(outcome, want, "{what}");
}

/// Checks that the WAL opens with `n` entries and needs no further repair, and that a newly saved entry survives a
/// crash.
fn check_appends(memory: &MemDisk, n: usize) {
    let (mut wal, recovered) = open(&memory.shared()).unwrap();
    assert_eq!((recovered.entries.len(), &recovered.repaired), (n, &None));
    assert!(!recovered.erased);
    wal.save(None, &[entry(2, n as u64 + 1, payload(9, 700))])
        .unwrap();
    drop(wal);
    let (_, recovered) = open(&memory.crash(0, disk::mem::CrashMode::LoseUnsynced).shared()).unwrap();
    assert_eq!(recovered.entries.len(), n + 1);
}

fn write(memory: &MemDisk, offset: u64, bytes: &[u8]) {
    let file = memory.open(&segment(FIRST), Open::Write).unwrap();
    file.write_at(bytes, offset).unwrap();
}

fn truncate(memory: &MemDisk, len: u64) {
    memory
        .open(&segment(FIRST), Open::Write)
        .unwrap()
        .set_len(len)
        .unwrap();
}

#[test]
fn an_interrupted_write_is_removed_from_the_end() {
    use Outcome::Repaired;
    let zero_sector = |memory: &MemDisk, start: u64, _| {
        write(memory, (start / 512 + 2) * 512, &[0; 512]);
    };
    check("a sector of zeros in the record", zero_sector, Repaired(2));
    let zero_tail = |memory: &MemDisk, start: u64, end: u64| {
        let from = (start / 512 + 1) * 512;
        write(memory, from, &vec![0; (end - from) as usize]);
    };
    check("zeros from the second sector on", zero_tail, Repaired(2));
    let mid = |memory: &MemDisk, start: u64, _| truncate(memory, start + 999);
    check("truncated in the record", mid, Repaired(2));
    let in_length = |memory: &MemDisk, start: u64, _| truncate(memory, start + 3);
    check("truncated in the length", in_length, Repaired(2));
}

#[test]
fn a_wrong_length_before_an_intact_record_is_damage() {
    use Outcome::Refused;
    let zero = |memory: &MemDisk, start: u64, _| write(memory, start, &[0; 8]);
    check("a length of zero", zero, Refused("undecodable"));
    let padding = |memory: &MemDisk, start: u64, _| memory.flip(&segment(FIRST), start + 7, 1).unwrap();
    check("another padding", padding, Refused("undecodable"));
    let too_long = |memory: &MemDisk, start: u64, _| write(memory, start + 4, &[1]);
    check("a length beyond the file", too_long, Refused("undecodable"));
    let huge = |memory: &MemDisk, start: u64, _| write(memory, start, &[0xff; 8]);
    check("the largest length", huge, Refused("undecodable"));
}

#[test]
fn an_entry_and_a_hard_state_are_never_read_as_each_other() {
    for (hard_state, entries) in [
        (None, vec![entry(1, 4, "d")]),
        (None, vec![entry(1, 4, "")]),
        (Some(state(2, 1, 2)), vec![]),
    ] {
        let flip_type = |memory: &MemDisk, _, end: u64| {
            let (mut wal, _) = open(&memory.shared()).unwrap();
            wal.save(hard_state.as_ref(), &entries).unwrap();
            memory.flip(&segment(FIRST), end + 9, 1).unwrap();
        };
        check("a flipped type", flip_type, Outcome::Refused("undecodable"));
    }
}

#[test]
fn on_a_full_disk_an_interrupted_write_is_removed_without_a_copy() {
    let (memory, start, _) = sample();
    truncate(&memory, start + 999);
    memory.settle();
    memory.set_space(Some(memory.used_bytes()));
    let (wal, recovered) = open(&memory.shared()).unwrap();
    assert_eq!((recovered.entries.len(), recovered.repaired), (2, None));
    assert!(recovered.torn);
    assert_eq!(names(&memory, dir()), [FIRST]);
    drop(wal);
    memory.set_space(None);
    check_appends(&memory, 2);
}

#[test]
fn a_complete_last_record_needs_no_repair() {
    use Outcome::Opens;
    check("untouched", |_, _, _| {}, Opens(3));
    check(
        "truncated before the record",
        |memory, start, _| truncate(memory, start),
        Opens(2),
    );
    check(
        "truncated after the record",
        |memory, _, end| truncate(memory, end),
        Opens(3),
    );
    let padding = |memory: &MemDisk, _, end: u64| write(memory, end - 1, &[1]);
    check("padding that is not zero", padding, Opens(3));
}

#[test]
fn bytes_after_the_last_record_are_copied_before_they_are_erased() {
    use Outcome::Erased;
    let zero_length = |memory: &MemDisk, start: u64, _| write(memory, start, &[0; 16]);
    check("the beginning of a record is lost", zero_length, Erased(2));
    let garbage = |memory: &MemDisk, _, end: u64| write(memory, end + 8, &[7; 3000]);
    check("other bytes after a length of zero", garbage, Erased(3));
    let far = |memory: &MemDisk, _, end: u64| write(memory, end + 80_000, b"far");
    check("other bytes far behind the end", far, Erased(3));
}

#[test]
fn on_a_full_disk_bytes_after_the_last_record_are_erased_without_a_copy() {
    let (memory, start, _) = sample();
    write(&memory, start, &[0; 16]);
    memory.settle();
    memory.set_space(Some(memory.used_bytes()));
    let (wal, recovered) = open(&memory.shared()).unwrap();
    assert_eq!((recovered.entries.len(), recovered.erased), (2, true));
    assert_eq!(recovered.erased_copy, None);
    assert_eq!(names(&memory, dir()), [FIRST]);
    drop(wal);
    memory.set_space(None);
    check_appends(&memory, 2);
}

#[test]
fn a_damaged_wal_is_refused_and_not_changed() {
    use Outcome::Refused;
    let flip = |at: fn(u64, u64) -> u64| {
        move |memory: &MemDisk, start: u64, end: u64| {
            memory.flip(&segment(FIRST), at(start, end), 1).unwrap();
        }
    };
    check(
        "a flipped bit in the last entry",
        flip(|start, _| start + 1000),
        Refused("checksum"),
    );
    check(
        "a flipped bit in its checksum",
        flip(|start, _| start + 12),
        Refused("checksum"),
    );
    check(
        "a flipped bit in the metadata",
        flip(|_, _| 16 + 20),
        Refused("checksum"),
    );
    check(
        "a flipped bit in the first entry",
        flip(|_, _| 92),
        Refused("checksum"),
    );
    check(
        "a flipped bit in the wire type of a field",
        flip(|start, _| start + 8),
        Refused("undecodable"),
    );
    check(
        "truncated in the first records",
        |memory, _, _| truncate(memory, 20),
        Refused("truncated"),
    );
    check(
        "an empty file",
        |memory, _, _| truncate(memory, 0),
        Refused("truncated"),
    );
    check(
        "zeros instead of the first records",
        |memory, _, _| write(memory, 0, &[0; 64]),
        Refused("truncated"),
    );
}

/// Damages the second of several segments. `open` must refuse the WAL and change nothing.
fn check_middle(damage: impl Fn(&MemDisk, &std::path::Path), want: &str) {
    let memory = memory();
    let disk = memory.shared();
    let mut wal = Wal::create(&disk, dir(), b"metadata").unwrap();
    wal.set_segment_bytes(1000);
    for index in 1..=6 {
        wal.save(Some(&state(1, 1, index)), &[entry(1, index, payload(index, 600))])
            .unwrap();
    }
    drop(wal);
    let middle = segment("0000000000000001-0000000000000003.wal");
    damage(&memory, &middle);
    let before: Vec<_> = names(&memory, dir())
        .iter()
        .map(|name| read(&memory, &segment(name)))
        .collect();
    let error = open(&disk).map(drop).unwrap_err().to_string();
    assert!(error.contains(want), "{error}");
    let after: Vec<_> = names(&memory, dir())
        .iter()
        .map(|name| read(&memory, &segment(name)))
        .collect();
    assert!(before == after, "unchanged");
    assert!(wal::check(&memory, dir()).is_err());
    assert!(wal::valid_snapshot_records(&memory, dir()).is_err());
}

#[test]
fn a_segment_in_the_middle_is_never_repaired() {
    let second = "0000000000000001-0000000000000003.wal";
    check_middle(
        |memory, path| memory.flip(path, 300, 4).unwrap(),
        "checksum mismatch",
    );
    let zero = |memory: &MemDisk, path: &std::path::Path| {
        memory
            .open(path, Open::Write)
            .unwrap()
            .write_at(&[0; 512], 512)
            .unwrap();
    };
    check_middle(zero, "checksum mismatch");
    let shorten = |by| {
        move |memory: &MemDisk, path: &std::path::Path| {
            let file = memory.open(path, Open::Write).unwrap();
            file.set_len(file.len().unwrap() - by).unwrap();
        }
    };
    check_middle(shorten(5), &format!("{second} at byte"));
    check_middle(shorten(5), "cut short");
    // Remove the segment's last record. What remains looks valid, so only the checksum at the start of the next segment
    // reveals the loss.
    check_middle(shorten(24), "checksum mismatch");
    let foreign = |memory: &MemDisk, path: &std::path::Path| {
        let bytes = read(memory, path);
        let at = bytes.windows(8).position(|w| w == b"metadata").unwrap();
        memory
            .open(path, Open::Write)
            .unwrap()
            .write_at(b"METADATA", at as u64)
            .unwrap();
    };
    check_middle(foreign, "checksum mismatch");
}

#[test]
fn the_first_records_of_an_empty_last_segment_are_restored() {
    let memory = memory();
    let disk = memory.shared();
    let mut wal = Wal::create(&disk, dir(), b"metadata").unwrap();
    wal.set_segment_bytes(100);
    wal.save(Some(&state(1, 1, 1)), &[entry(1, 1, payload(1, 600))])
        .unwrap();
    drop(wal);
    let last = segment("0000000000000001-0000000000000002.wal");
    memory.open(&last, Open::Truncate).unwrap();
    let (mut wal, _) = open(&disk).unwrap();
    wal.save(Some(&state(1, 1, 2)), &[entry(1, 2, "b")]).unwrap();
    drop(wal);
    let (_, recovered) = Wal::open(&disk, dir(), &snapshot_record(1, 2)).unwrap();
    assert_eq!(
        recovered.hard_state,
        state(1, 1, 2),
        "the last segment has all that is needed"
    );
    assert_eq!(open(&disk).unwrap().1.entries.len(), 2);
}

#[test]
fn a_segment_of_another_member_is_refused() {
    let memory = memory();
    let disk = memory.shared();
    for (dir, metadata) in [("/data/wal", &b"metadata"[..]), ("/data/other", b"METADATA")] {
        let mut wal = Wal::create(&disk, std::path::Path::new(dir), metadata).unwrap();
        wal.set_segment_bytes(100);
        wal.save(None, &[entry(1, 1, payload(1, 600))]).unwrap();
    }
    let name = "0000000000000001-0000000000000002.wal";
    disk::copy_file(
        &memory,
        &std::path::Path::new("/data/other").join(name),
        &memory,
        &segment(name),
    )
    .unwrap();
    // The error is a checksum mismatch because the running checksum is verified before the metadata.
    let error = open(&disk).map(drop).unwrap_err();
    assert!(matches!(error, Error::Checksum { .. }), "{error}");
}

#[test]
fn a_gap_between_entries_is_refused() {
    let disk = memory().shared();
    let mut wal = Wal::create(&disk, dir(), b"metadata").unwrap();
    wal.save(None, &[entry(1, 1, "a")]).unwrap();
    wal.save_snapshot_record(&snapshot_record(1, 2)).unwrap();
    wal.save(None, &[entry(1, 3, "c")]).unwrap();
    drop(wal);
    let error = open(&disk).map(drop).unwrap_err();
    assert!(
        matches!(
            error,
            Error::Gap {
                last: LogIndex(1),
                found: LogIndex(3),
                ..
            }
        ),
        "{error}"
    );
    // Opening from the snapshot record succeeds, because the gap lies before it.
    assert_eq!(
        Wal::open(&disk, dir(), &snapshot_record(1, 2)).unwrap().1.entries,
        [entry(1, 3, "c")]
    );
}

#[test]
fn errors_name_the_file_and_the_byte() {
    let (memory, _, _) = sample();
    memory.fail_reads(&segment(FIRST), 0..1).unwrap();
    let error = open(&memory.shared()).map(drop).unwrap_err().to_string();
    assert!(error.starts_with(&format!("read {DIR}/{FIRST}: ")), "{error}");
    memory.heal_reads();

    let record = |kind: u8, data: &[u8]| {
        let mut bytes = vec![0x08, kind, 0x10, 0x00, 0x1a, data.len() as u8];
        bytes.extend_from_slice(data);
        bytes
    };
    for (bytes, want) in [
        (record(6, b"?"), "unexpected record type 6"),
        (record(2, &[0x08]), "the entry cannot be decoded"),
        (record(2, &[0x08, 0x03]), "the entry cannot be decoded"),
        (record(3, &[0x0a]), "the hard state cannot be decoded"),
        (record(5, &[0x1a, 0x7f]), "the snapshot record cannot be decoded"),
    ] {
        let (memory, _, end) = sample();
        let data = &bytes[6..];
        let crc = crc32c::crc32c_append(running_crc(&memory), data);
        let mut fixed = bytes[..3].to_vec();
        let mut rest = crc;
        while rest >= 0x80 {
            fixed.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        fixed.push(rest as u8);
        fixed.extend_from_slice(&bytes[4..]);
        let padding = (8 - fixed.len() % 8) % 8;
        let top = if padding == 0 { 0 } else { 0x80 | padding as u64 };
        let mut frame = (fixed.len() as u64 | top << 56).to_le_bytes().to_vec();
        frame.extend_from_slice(&fixed);
        write(&memory, end, &frame);
        let error = open(&memory.shared()).map(drop).unwrap_err().to_string();
        assert!(error.contains(want), "{error}");
        assert!(error.contains(&format!("{FIRST} at byte {end}")), "{error}");
    }
}

/// The checksum in the last record.
fn running_crc(memory: &MemDisk) -> u32 {
    let bytes = content(memory, &segment(FIRST));
    // Find the last record. Its checksum is a varint of up to five bytes that follows the length and the type.
    let mut records = wal::Records::open(memory, dir()).unwrap();
    let mut last = 0;
    while let Some(located) = records.next().unwrap() {
        last = located.offset as usize;
    }
    let mut crc = 0;
    for (shift, byte) in bytes[last + 11..].iter().enumerate() {
        crc |= u32::from(byte & 0x7f) << (7 * shift);
        if byte & 0x80 == 0 {
            break;
        }
    }
    crc
}
