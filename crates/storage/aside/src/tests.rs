//! Compares made-up histories, and sets files aside on a disk that crashes.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bbolt::{Batch, Db};
use disk::mem::{CrashMode, MemDisk};
use disk::{Disk, Open};
use mvcc::{Record, Rev, schema};
use types::Revision;

use super::*;

/// Writes a data file. In `story`, a small letter puts that key, a capital deletes it, `|` compacts, a digit adds
/// that user and becomes the revision of the users, and `!` enables authentication.
fn data_file(disk: &Arc<dyn Disk>, path: &str, story: &str) -> Db {
    let mut batch = Batch::new();
    for bucket in schema::BUCKETS {
        batch.create_bucket(bucket.as_bytes());
    }
    let (mut rows, mut live, mut at) = (Vec::new(), BTreeMap::new(), Rev::new(Revision(1), 0));
    for step in story.bytes() {
        let key = [step.to_ascii_lowercase()];
        let mut record = Record {
            key: &key,
            ..Record::default()
        };
        at.main += i64::from(step.is_ascii_alphabetic());
        let row = at.to_bytes().to_vec();
        match step {
            b'|' => {
                rows.retain(|(row, _)| live.values().any(|(_, last)| last == row));
                batch.put(schema::META.as_bytes(), "finishedCompactRev".into(), row.into());
            }
            b'!' => {
                batch.put(schema::AUTH.as_bytes(), "authEnabled".into(), vec![1].into());
            }
            b'1'..=b'9' => {
                batch.put(schema::AUTH_USERS.as_bytes(), vec![step].into(), "user".into());
                batch.put(
                    schema::AUTH.as_bytes(),
                    "authRevision".into(),
                    vec![step; 8].into(),
                );
            }
            b'A'..=b'Z' => {
                live.remove(&key);
                rows.push((at.to_tombstone_bytes().to_vec(), record.to_bytes()));
            }
            _ => {
                record.create = live.get(&key).map_or(at.main, |(create, _)| *create);
                live.insert(key, (record.create, row.clone()));
                rows.push((row, record.to_bytes()));
            }
        }
    }
    for (row, value) in rows {
        batch.put(schema::KEY.as_bytes(), row.into(), value);
    }
    disk::create_dir_synced(&**disk, &disk::parent(Path::new(path))).unwrap();
    let db = Db::open(disk, Path::new(path), bbolt::Options::default()).unwrap();
    db.commit(&batch).unwrap();
    db
}

#[test]
fn a_higher_revision_does_not_prove_that_writes_are_included() {
    let lacks = |changes, key: &str| Comparison::Lacks {
        changes,
        key: key.into(),
    };
    let unknown = |what: &str| Comparison::Unknown(what.into());
    for (old, new, expected) in [
        ("", "ab", Comparison::Included),
        ("ab", "ab", Comparison::Included),
        ("ab", "abBc1", Comparison::Included),
        ("aab", "aabc|", Comparison::Included),
        ("tos", "ttst|", unknown("the key \"o\"")),
        ("1", "12!", Comparison::Included),
        ("1", "1!", Comparison::Included),
        ("1", "23", unknown("the user \"1\"")),
        ("1!", "1", Comparison::Differs),
        ("1!", "12", unknown("the command \"auth enable\"")),
        ("aabB|", "aabBc", Comparison::Included),
        ("ab", "abb|", Comparison::Superseded),
        ("abB", "abBc|", Comparison::Superseded),
        ("ab", "aaa|", unknown("the key \"b\"")),
        ("abc", "a", lacks(2, "b")),
        ("abc", "axcdef", lacks(1, "b")),
        ("abB", "ab", lacks(1, "b")),
        ("abB|", "ab", Comparison::Differs),
        ("ab", "axb|", Comparison::Differs),
        ("ab", "axxb|", Comparison::Differs),
        ("a1", "ab", Comparison::Differs),
    ] {
        let disk = MemDisk::new().shared();
        let files = [data_file(&disk, "/old", old), data_file(&disk, "/new", new)];
        let [one, other] = files.each_ref().map(Db::snapshot);
        let found = compare(History::of(&one).unwrap(), History::of(&other).unwrap()).unwrap();
        assert_eq!(found, expected, "{old} in {new}");
    }
}

const DB: &str = "/data/member/snap/db";

fn set_aside(disk: &Arc<dyn Disk>) -> std::io::Result<()> {
    let folder = Folder::unused(&**disk, Path::new("/data"), None, Reason::LostWrites, 61_000)?;
    folder.take_data_file(disk, Path::new(DB)).map(drop)
}

#[test]
fn neither_a_crash_nor_a_stopped_clock_loses_a_copy() {
    let initial = MemDisk::new();
    data_file(&initial.shared(), DB, "a");
    set_aside(&initial.shared()).unwrap();
    data_file(&initial.shared(), DB, "ab");
    initial.settle();
    for step in 1.. {
        let memory = initial.crash(0, CrashMode::KeepAll);
        memory.stop_at(step);
        let is_done = set_aside(&memory.shared()).is_ok();
        for mode in CrashMode::ALL {
            let disk = memory.crash(step, mode).shared();
            if disk.metadata(Path::new(DB)).unwrap().is_some() {
                set_aside(&disk).unwrap();
            }
            let copies = list(&disk, Path::new("/data"), None).unwrap();
            let mut revisions: Vec<_> = copies
                .iter()
                .map(|copy| copy.extent.revision.unwrap().0)
                .collect();
            revisions.dedup();
            assert_eq!(revisions, [2, 3], "step {step}, {mode:?}");
            assert_eq!(copies[1].time.as_deref(), Some("1970-01-01T00:01:01Z"));
        }
        if is_done {
            return;
        }
    }
}

#[test]
fn the_copies_of_earlier_releases_are_listed_and_only_blank_ones_removed() {
    let disk = MemDisk::new().shared();
    for (path, story) in [
        ("before-20260102030405.2/db", "a"),
        ("before-upgrade/db", "a"),
        ("removed-member/member/snap/db", "ab"),
        ("replaced-by-restore/member/snap/db", ""),
        ("member/snap/db.lost-7", "abc"),
    ] {
        data_file(&disk, &format!("/data/{path}"), story);
    }
    disk.open(Path::new("/data/member/snap/x.snap.broken"), Open::CreateNew)
        .unwrap();
    for name in ["/data/removed-member", "/data/replaced-by-restore"] {
        Folder::at(Path::new(name), None)
            .unwrap()
            .remove_if_blank(&disk)
            .unwrap();
    }
    let copies = list(&disk, Path::new("/data"), None).unwrap();
    let found: Vec<_> = copies
        .iter()
        .map(|copy| (copy.reason, copy.extent.revision))
        .collect();
    let expected = [
        (Reason::Recovery, Some(Revision(2))),
        (Reason::Removed, Some(Revision(3))),
        (Reason::LostWrites, Some(Revision(4))),
        (Reason::Damaged, None),
    ];
    assert_eq!(found, expected);
}
