//! Tests with data directories that etcd created. A member must serve the same data from them as etcd did, or refuse
//! them without changing anything.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::Metadata;
use api::raftpb::{ConfChange, ConfChangeType};
use api::version::ReleaseLine;
use disk::mem::MemDisk;
use disk::{Disk, Open};
use member::Config;
use member::frontend::{ApplyRequest, FrontendEvent};
use prost::Message;
use types::{LeaseId, MemberId, Revision};

use crate::driver::requests::put;
use crate::driver::{Driver, config_of, load_golden};

/// The contents of all files in the snapshot and WAL directories.
fn files(disk: &dyn Disk) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for dir in ["/data/member/snap", "/data/member/wal"] {
        for entry in disk.list(Path::new(dir)).unwrap() {
            let path = Path::new(dir).join(entry.name);
            let file = disk.open(&path, Open::Read).unwrap();
            let mut bytes = vec![0; file.len().unwrap() as usize];
            file.read_at(&mut bytes, 0).unwrap();
            files.insert(path, bytes);
        }
    }
    files
}

/// The revision, hash and compact revision that etcd reported for this directory.
fn hash_of(name: &str) -> (Revision, u32, Revision) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(name)
        .join("hashkv.json");
    let json: serde_json::Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    let answer = &json[0]["HashKV"];
    (
        Revision(answer["header"]["revision"].as_i64().unwrap()),
        answer["hash"].as_u64().unwrap() as u32,
        Revision(answer["compact_revision"].as_i64().unwrap_or(-1)),
    )
}

fn hash(driver: &Driver, revision: Revision) -> (Revision, u32, Revision) {
    let mut hash = driver.member.views.load().hash_kv(revision).unwrap();
    loop {
        if let Some(hash) = hash.step(100, mvcc::Wait::Block).unwrap() {
            return (hash.revision, hash.hash, hash.compact_revision);
        }
    }
}

fn leases(driver: &mut Driver) -> Vec<LeaseId> {
    driver.ask(|id| ApplyRequest::Leases {
        id,
        caller: state_machine::Caller::default(),
    });
    let mut found = None;
    driver.advance_until(|driver| {
        for event in driver.events.drain(..) {
            if let FrontendEvent::Leases(_, Ok(leases)) = event {
                found = Some(leases);
            }
        }
        found.is_some()
    });
    found.unwrap()
}

/// Starts a member of release `line` on the golden directory `name`, checks that its hash matches etcd's, writes to it
/// and stops it. Does all this twice, and returns the final cluster and storage versions.
fn check_opens(name: &str, line: ReleaseLine) -> (Option<String>, Option<String>) {
    let disk = load_golden(name);
    let shared: Arc<dyn Disk> = disk.shared();
    let mut versions = (None, None);
    for round in 1..=2 {
        let mut driver = Driver::open(&shared, &config_of(line), round).unwrap();
        driver.until_ready();
        let expected = hash_of(name);
        assert_eq!(hash(&driver, expected.0), expected, "{name} as {line:?}");
        assert_eq!(leases(&mut driver).len(), 1);
        let info = driver.member.shared.cluster_info();
        assert_eq!(info.members.len(), 1);
        assert_eq!(info.members[0].name, "default");
        driver.call(put("new", "ours")).unwrap().unwrap();
        driver.advance(Duration::from_secs(5));
        let info = driver.member.shared.cluster_info();
        let text = |version: Option<api::version::Version>| version.map(|version| version.to_string());
        versions = (text(info.cluster_version), text(info.storage_version));
        driver.stop();
    }
    let db = bbolt::Db::open(
        &shared,
        Path::new("/data/member/snap/db"),
        bbolt::Options::default(),
    )
    .unwrap();
    assert_eq!(db.check(), []);
    wal::check(&*shared, Path::new("/data/member/wal")).unwrap();
    versions
}

#[test]
fn directories_of_etcd_can_be_opened() {
    let versions = |cluster: &str, storage: &str| (Some(cluster.to_owned()), Some(storage.to_owned()));
    for how in ["kill", "term", "snap"] {
        let name = format!("3.5-{how}");
        assert_eq!(
            check_opens(&name, ReleaseLine::V3_5),
            (Some("3.5.0".to_owned()), None)
        );
        assert_eq!(check_opens(&name, ReleaseLine::V3_6), versions("3.6.0", "3.6.0"));
        assert_eq!(check_opens(&name, ReleaseLine::V3_7), versions("3.7.0", "3.7.0"));
    }
    for how in ["kill", "snap"] {
        let name = format!("3.6-{how}");
        assert_eq!(check_opens(&name, ReleaseLine::V3_6), versions("3.6.0", "3.6.0"));
        assert_eq!(check_opens(&name, ReleaseLine::V3_7), versions("3.7.0", "3.7.0"));
        assert_eq!(
            check_opens(&format!("3.7-{how}"), ReleaseLine::V3_7),
            versions("3.7.0", "3.7.0")
        );
    }
}

/// Checks that a member refuses to start on the golden directory `name` and leaves its files unchanged. The error must
/// contain every string in `expected`.
fn check_refused(name: &str, config: &Config, expected: &[&str]) {
    let disk = load_golden(name);
    let before = files(&disk);
    let error = match Driver::open(&disk.shared(), config, 1) {
        Ok(_) => panic!("{name} opens as {:?}", config.line),
        Err(error) => error,
    };
    let text = error.to_string();
    for part in expected {
        assert!(text.contains(part), "{name} as {:?}: {text}", config.line);
    }
    assert!(
        files(&disk) == before,
        "{name} as {:?}: something was written",
        config.line
    );
}

#[test]
fn a_directory_for_another_release_is_refused() {
    for how in ["kill", "snap"] {
        check_refused(
            &format!("3.7-{how}"),
            &config_of(ReleaseLine::V3_6),
            &["version \"3.7.0\" is not supported", "/data/member/snap/db"],
        );
        for name in [format!("3.6-{how}"), format!("3.7-{how}")] {
            let words = "invalid downgrade; server version is lower than determined cluster version";
            check_refused(
                &name,
                &config_of(ReleaseLine::V3_5),
                &[words, "/data/member/snap/db"],
            );
        }
    }
    // One member of a three-member cluster can open its directory without the other two, and then waits for them.
    let waiting = Driver::open(
        &load_golden("3.7-three").shared(),
        &config_of(ReleaseLine::V3_7),
        1,
    );
    assert!(waiting.is_ok());
}

#[test]
fn force_new_cluster_continues_with_one_of_three_members() {
    let disk = load_golden("3.7-three");
    let forced = Config {
        force_new_cluster: true,
        ..config_of(ReleaseLine::V3_7)
    };
    let mut driver = Driver::open(&disk.shared(), &forced, 1).unwrap();
    driver.until_ready();
    let expected = hash_of("3.7-three");
    assert_eq!(hash(&driver, expected.0), expected);
    driver.call(put("alone", "ours")).unwrap().unwrap();
    let info = driver.member.shared.cluster_info();
    assert_eq!(info.members.len(), 1);
    assert_eq!(info.members[0].id, MemberId(11_662_769_606_973_678_950));
    driver.stop();
    let mut driver = Driver::open(&disk.shared(), &config_of(ReleaseLine::V3_7), 2).unwrap();
    driver.until_ready();
    driver.call(put("again", "ours")).unwrap().unwrap();
    driver.stop();
}

/// The other members removed this member from the cluster, but were lost before it learned that the removal was
/// committed. `--force-new-cluster` must keep the entries that follow the removal, because clients may have seen them
/// acknowledged.
#[test]
fn force_new_cluster_ignores_the_removal_of_the_remaining_member() {
    let disk = load_golden("3.7-three");
    let wal_dir = Path::new("/data/member/wal");
    let (mut wal, found) = wal::Wal::open(&disk.shared(), wal_dir, &wal::SnapshotRecord::default()).unwrap();
    let member_id = Metadata::decode(found.metadata).unwrap().node_id();
    let removal = ConfChange {
        r#type: Some(ConfChangeType::ConfChangeRemoveNode as i32),
        node_id: Some(member_id),
        ..ConfChange::default()
    };
    let mut acknowledged = put("acknowledged", "ours");
    acknowledged.header.get_or_insert_default().id = 1;
    let last = found.entries.last().unwrap();
    let entry = |ahead, kind, data: Vec<u8>| wal::Entry {
        kind,
        term: last.term,
        index: last.index + ahead,
        data: data.into(),
    };
    let entries = [
        entry(1, wal::EntryKind::ConfChange, removal.encode_to_vec()),
        entry(2, wal::EntryKind::Normal, acknowledged.encode_to_vec()),
    ];
    wal.save(None, &entries).unwrap();
    wal.close().unwrap();
    let forced = Config {
        force_new_cluster: true,
        ..config_of(ReleaseLine::V3_7)
    };
    for config in [forced, config_of(ReleaseLine::V3_7)] {
        let mut driver = Driver::open(&disk.shared(), &config, 1).unwrap();
        assert!(driver.until_ready());
        let members = &driver.member.shared.cluster_info().members;
        assert_eq!(
            members.iter().map(|member| member.id).collect::<Vec<_>>(),
            [MemberId(member_id)]
        );
        assert_eq!(driver.member.views.load().revision, hash_of("3.7-three").0 + 1);
        driver.stop();
    }
}

/// Applies `damage` to a golden directory from etcd 3.7. Checks that a member then refuses to start, with an error that
/// contains `expected`, and leaves the files unchanged.
fn check_damaged(name: &str, damage: impl FnOnce(&MemDisk), expected: &str) {
    let disk = load_golden(name);
    damage(&disk);
    disk.settle();
    let before = files(&disk);
    let error = match Driver::open(&disk.shared(), &config_of(ReleaseLine::V3_7), 1) {
        Ok(_) => panic!("{name} opens: {expected}"),
        Err(error) => error.to_string(),
    };
    assert!(error.contains(expected), "{error}");
    assert!(files(&disk) == before, "{expected}: something was written");
}

fn segment() -> PathBuf {
    PathBuf::from("/data/member/wal/0000000000000000-0000000000000000.wal")
}

/// The offset of the n-th record from the end.
fn record_from_end(disk: &MemDisk, n: usize) -> u64 {
    let mut records = wal::Records::open(disk, Path::new("/data/member/wal")).unwrap();
    let mut offsets = Vec::new();
    while let Some(located) = records.next().unwrap() {
        offsets.push(located.offset);
    }
    offsets[offsets.len() - n]
}

fn cut(disk: &MemDisk, path: &Path, len: u64) {
    disk.open(path, Open::Write).unwrap().set_len(len).unwrap();
}

#[test]
fn a_missing_data_file_is_created_from_a_complete_wal() {
    let disk = load_golden("3.7-snap");
    cut(&disk, Path::new("/data/member/snap/db"), 0);
    let mut driver = Driver::open(&disk.shared(), &config_of(ReleaseLine::V3_7), 1).unwrap();
    driver.until_ready();
    let expected = hash_of("3.7-snap");
    assert_eq!(hash(&driver, expected.0), expected);
}

#[test]
fn damaged_directories_are_refused_and_not_changed() {
    let db = Path::new("/data/member/snap/db");
    // Cut the WAL in two ways: at a record boundary, where it looks complete, and inside a record, where it looks like
    // a torn tail that could be repaired. Both must be refused.
    for (beyond, expected) in [
        (0, "exceeds the last WAL entry index"),
        (20, "mainstay recover --dry-run"),
    ] {
        check_damaged(
            "3.7-kill",
            |disk| cut(disk, &segment(), record_from_end(disk, 6) + beyond),
            expected,
        );
    }
    check_damaged(
        "3.7-kill",
        |disk| disk.flip(&segment(), record_from_end(disk, 6) + 30, 1).unwrap(),
        "0000000000000000-0000000000000000.wal",
    );
    check_damaged("3.7-snap", |disk| cut(disk, db, 5000), "/data/member/snap/db");
    check_damaged(
        "3.7-snap",
        |disk| disk.remove_file(&segment()).unwrap(),
        "there is no WAL",
    );
    check_damaged(
        "3.7-three",
        |disk| {
            let other = load_golden("3.7-kill");
            let bytes = files(&other).remove(&segment()).unwrap();
            let file = disk.open(&segment(), Open::Truncate).unwrap();
            file.write_at(&bytes, 0).unwrap();
        },
        "/data/member/",
    );
}

#[test]
fn the_wal_names_the_release_line() {
    for (name, line) in [
        ("3.5-kill", ReleaseLine::V3_5),
        ("3.6-kill", ReleaseLine::V3_6),
        ("3.7-kill", ReleaseLine::V3_7),
    ] {
        assert_eq!(
            member::release_line_in_wal(&load_golden(name), &config_of(line).wal_dir()),
            Some(line)
        );
    }
}
