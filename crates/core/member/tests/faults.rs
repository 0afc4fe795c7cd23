//! Tests of a member on disks that fill up, fail or lose writes, of directories that it must refuse, and of downgrades.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::error;
use api::etcdserverpb::{DowngradeVersionTestRequest, InternalRaftRequest, RangeRequest, RequestHeader};
use api::membershippb::DowngradeInfoSetRequest;
use api::method::Method;
use api::version::ReleaseLine;
use disk::mem::MemDisk;
use disk::{Disk, Open};
use member::frontend::{ApplyRequest, Context, Frontend, FrontendEvent, Outcome, Output, Token};
use member::{Config, Error, InitialMember};
use prost::Message;
use types::{LogIndex, MemberId, Revision, Term};

use crate::driver::requests::{compaction, put_sized};
use crate::driver::trio::Trio;
use crate::driver::{Driver, config};

const EIO: i32 = 5;

/// Returns a configuration in which the member takes a snapshot after each applied entry.
fn always_snapshots() -> Config {
    Config {
        snapshot_count: 0,
        ..config()
    }
}

fn ready(disk: &MemDisk, config: &Config) -> Driver {
    let mut driver = Driver::open(&disk.shared(), config, 1).unwrap();
    assert!(driver.until_ready());
    driver
}

fn revision(driver: &Driver) -> Revision {
    driver.member.views.load().revision
}

#[test]
fn a_failed_wal_sync_ends_the_member_without_a_reply() {
    let disk = MemDisk::new();
    let mut driver = ready(&disk, &config());
    driver.call(put_sized("a", 10)).unwrap().unwrap();
    // Wait for the data file to be committed, so that the sync that we make fail is a WAL sync.
    driver.advance(Duration::from_secs(5));
    disk.fail_sync(disk.syncs() + 1, EIO);
    assert_eq!(driver.call(put_sized("b", 10)), None, "no answer");
    let fatal = driver.queues.fatal.borrow().clone().expect("it ends");
    assert!(fatal.to_string().contains("/data/member/wal"), "{fatal}");
    assert!(driver.member.shared.raft_status.is_stopped());
    // Although the disk works again, a member that has seen a failed sync must not acknowledge any more writes.
    *driver.queues.fatal.borrow_mut() = None;
    let id = driver.propose(put_sized("c", 10));
    driver.advance(Duration::from_secs(10));
    assert!(!matches!(driver.answers.get(&id), Some(Ok(_))));
    assert_eq!(revision(&driver), Revision(2));
}

#[test]
fn a_frozen_wal_disk_does_not_fill_the_memory() {
    let disk = MemDisk::new();
    let mut driver = ready(&disk, &config());
    driver.wal_is_frozen = true;
    let bytes = 4 << 20;
    let ids: Vec<u64> = (0..40)
        .map(|n| driver.propose(put_sized(&format!("k{n}"), bytes)))
        .collect();
    driver.settle();
    let refused = ids.iter().filter(|id| driver.answers.contains_key(id)).count();
    assert_eq!(
        refused, 8,
        "32 entries of 4 MiB and their overhead exceed 128 MiB"
    );
    assert!(
        driver
            .answers
            .values()
            .all(|answer| *answer == Err(error::REQUEST_TOO_MANY_REQUESTS))
    );
    driver.wal_is_frozen = false;
    driver.settle();
    assert!(ids.iter().all(|id| driver.answers.contains_key(id)));
    assert_eq!(revision(&driver), Revision(1 + 32));
    driver.call(put_sized("after", 1)).unwrap().unwrap();
}

/// Proposals that a follower forwards count towards the same memory limit on the leader as the leader's own proposals.
/// Forwarded proposals that exceed the limit are dropped without a reply.
#[test]
fn a_leader_with_a_frozen_disk_limits_forwarded_proposals() {
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    let follower = (leader + 1) % 3;
    trio.members[leader].wal_is_frozen = true;
    // Cut the link from the leader to the follower. Otherwise the new entries would count towards the follower's own
    // memory limit, and we only want to test the leader's.
    trio.cut.insert((leader, follower));
    let revision = |trio: &Trio| revision(&trio.members[leader]);
    let before = revision(&trio);
    let ids: Vec<u64> = (0..40)
        .map(|n| {
            let id = trio.members[follower].propose(put_sized(&format!("k{n}"), 4 << 20));
            trio.settle();
            id
        })
        .collect();
    assert!(trio.members[follower].answers.is_empty());
    trio.members[leader].wal_is_frozen = false;
    trio.cut.clear();
    trio.pass(Duration::from_secs(1));
    assert_eq!(trio.leader(), leader);
    assert_eq!(
        revision(&trio),
        before + 32,
        "32 entries of 4 MiB and their overhead exceed 128 MiB"
    );
    let answers = &trio.members[follower].answers;
    let answered = |id: &u64| answers.get(id).map(Result::is_ok);
    assert!(ids[..32].iter().all(|id| answered(id) == Some(true)));
    assert!(ids[32..].iter().all(|id| answered(id).is_none()));
    trio.call(follower, put_sized("after", 1));
}

#[test]
fn a_failed_sync_of_the_data_file_ends_the_member() {
    let disk = MemDisk::new();
    let mut driver = ready(&disk, &config());
    driver.advance(Duration::from_secs(5));
    driver.call(put_sized("a", 10)).unwrap().unwrap();
    disk.fail_syncs(Some(EIO));
    driver.advance(Duration::from_secs(1));
    let fatal = driver.queues.fatal.borrow().clone().expect("it ends");
    assert!(fatal.to_string().contains("/data/member/snap/db"), "{fatal}");
    drop(driver);
    disk.fail_syncs(None);
    let driver = ready(&disk.crash(1, disk::mem::CrashMode::LoseUnsynced), &config());
    assert_eq!(revision(&driver), Revision(2));
}

/// Fills the disk while a member writes, and then frees it. Requests are refused with the right error, no acknowledged
/// write is lost, and the member recovers by itself.
fn check_full_disk(room: u64, value_bytes: usize, segment_bytes: u64) {
    let config = Config {
        segment_bytes,
        ..config()
    };
    let disk = MemDisk::new();
    let mut driver = ready(&disk, &config);
    // Write past the first segment, so that a WAL with small segments releases the space it preallocated.
    for n in 0..4 {
        driver
            .call(put_sized(&format!("before{n}"), value_bytes))
            .unwrap()
            .unwrap();
    }
    driver.advance(Duration::from_secs(1));
    disk.set_space(Some(disk.used_bytes() + room));
    let mut refused = 0;
    let mut pending = Vec::new();
    for n in 0..60 {
        let id = driver.propose(put_sized(&format!("key{n}"), value_bytes));
        driver.advance(Duration::from_millis(300));
        match driver.answers.get(&id) {
            Some(Ok(_)) => {}
            Some(Err(status)) => {
                assert_eq!(*status, error::NO_SPACE);
                refused += 1;
            }
            None => pending.push(id),
        }
    }
    let sizes = (disk.used_bytes(), disk.metadata(&config.db_path()).unwrap());
    assert!(
        refused > 0,
        "the disk was never full: {sizes:?} {:?}",
        driver.log_texts()
    );
    assert_eq!(*driver.queues.fatal.borrow(), None);
    disk.set_space(None);
    driver.advance(Duration::from_secs(3));
    for id in pending {
        assert!(matches!(driver.answers.get(&id), Some(Ok(_))), "it was only late");
    }
    driver.call(put_sized("after", 10)).unwrap().unwrap();
    let before = revision(&driver);
    let answered = driver.answers.values().filter(|answer| answer.is_ok()).count();
    assert_eq!(before.0 as usize, 1 + 4 + answered + 1);
    driver.stop();
    let driver = ready(&disk, &config);
    assert_eq!(revision(&driver), before);
}

/// Writes that are waiting for space were never acknowledged, so a shutdown may drop them.
#[test]
fn a_member_with_a_full_wal_disk_stops_in_order() {
    let config = Config {
        segment_bytes: 30_000,
        ..config()
    };
    let disk = MemDisk::new();
    let mut driver = ready(&disk, &config);
    // Write past the first segment, whose preallocated space would otherwise keep the WAL from filling up.
    for n in 0..4 {
        driver
            .call(put_sized(&format!("before{n}"), 10_000))
            .unwrap()
            .unwrap();
    }
    disk.set_space(Some(disk.used_bytes() + 20_000));
    let late: Vec<u64> = (0..20)
        .map(|n| driver.propose(put_sized(&format!("key{n}"), 10_000)))
        .collect();
    driver.advance(Duration::from_secs(1));
    let waits = late.iter().filter(|id| !driver.answers.contains_key(id)).count();
    assert!(waits > 0, "the WAL never was full");
    let acknowledged = driver.answers.values().filter(|answer| answer.is_ok()).count();
    let lines = driver.stop();
    assert!(
        lines
            .iter()
            .any(|line| line.msg.starts_with("stopping without space"))
    );
    disk.set_space(None);
    let driver = ready(&disk.crash(1, disk::mem::CrashMode::LoseUnsynced), &config);
    assert!(revision(&driver).0 as usize > 4 + acknowledged, "{acknowledged}");
}

#[test]
fn a_full_disk_refuses_requests_and_loses_no_write() {
    // In this case the WAL segment still has room, and the data file runs out of space.
    check_full_disk(40_000, 500_000, wal::SEGMENT_BYTES);
    // In this case the WAL runs out of space, because it needs a new segment.
    check_full_disk(70_000, 10_000, 30_000);
}

/// Fills and frees the disk twice. Each time, the messages `failed` and `works` must both be logged exactly once.
fn check_logged_once(config: &Config, room: u64, value_bytes: usize, failed: &str, works: &str) {
    let disk = MemDisk::new();
    let mut driver = ready(&disk, config);
    let count = |driver: &Driver, text: &str| driver.log_texts().iter().filter(|line| *line == text).count();
    // Write past the first segment, so that a WAL with small segments releases the space it preallocated.
    for _ in 0..4 {
        driver.call(put_sized("before", value_bytes)).unwrap().unwrap();
    }
    for episode in 1..=2 {
        driver.advance(Duration::from_secs(3));
        disk.set_space(Some(disk.used_bytes() + room));
        for n in 0..30 {
            driver.propose(put_sized(&format!("key{n}"), value_bytes));
            driver.advance(Duration::from_millis(300));
        }
        assert_eq!(
            count(&driver, failed),
            episode,
            "{failed}: {:?}",
            driver.log_texts()
        );
        let before = count(&driver, works);
        disk.set_space(None);
        driver.advance(Duration::from_secs(3));
        driver.call(put_sized("after", value_bytes)).unwrap().unwrap();
        driver.advance(Duration::from_secs(3));
        assert!(
            count(&driver, works) > before,
            "{works}: {:?}",
            driver.log_texts()
        );
    }
}

#[test]
fn a_failure_on_a_full_disk_is_logged_once() {
    let small = Config {
        segment_bytes: 30_000,
        ..config()
    };
    // The disk has enough space for the last segment to grow, but not enough for a new segment.
    let segment = ("failed to begin a new WAL segment", "created a new WAL segment");
    check_logged_once(&small, 28_000, 10_000, segment.0, segment.1);
    let spare = "failed to preallocate a WAL segment";
    check_logged_once(&small, 28_000, 10_000, spare, segment.1);
    // The existing files have room, so only creating the snapshot file fails.
    let snapshots = Config {
        snapshot_count: 5,
        ..config()
    };
    let snapshot = "failed to save a snapshot file";
    check_logged_once(&snapshots, 0, 10, snapshot, "saved snapshot to disk");
}

#[test]
fn a_member_recovers_from_a_full_copy_on_write_disk() {
    let disk = MemDisk::new();
    let mut driver = ready(&disk, &config());
    driver.call(put_sized("a", 10)).unwrap().unwrap();
    driver.stop();
    disk.set_copy_on_write(true);
    disk.set_space(Some(disk.used_bytes()));
    let mut driver = Driver::open(&disk.shared(), &always_snapshots(), 1).unwrap();
    driver.advance(Duration::from_secs(10));
    assert_eq!(*driver.queues.fatal.borrow(), None);
    assert_eq!(revision(&driver), Revision(2), "what is there can be read");
    let (marks, _) = wal::valid_snapshot_records(&disk, &config().wal_dir()).unwrap();
    assert!(marks.iter().all(|mark| mark.index == LogIndex::ZERO), "{marks:?}");
    disk.set_space(None);
    assert!(driver.until_ready());
    driver.call(put_sized("b", 10)).unwrap().unwrap();
    driver.stop();
    assert_eq!(revision(&ready(&disk, &config())), Revision(3));
}

/// A data file commit that fails for lack of space must be retried, even if its only change is a new consistent index
/// (the index of the last applied entry).
#[test]
fn a_member_recovers_if_only_an_index_found_the_disk_full() {
    let disk = MemDisk::new();
    let mut driver = ready(&disk, &config());
    driver.advance(Duration::from_secs(5));
    driver.call(put_sized("a", 10)).unwrap().unwrap();
    driver.advance(Duration::from_secs(1));
    driver.call(compaction(99, true)).unwrap().unwrap_err();
    disk.set_copy_on_write(true);
    disk.set_space(Some(disk.used_bytes()));
    let id = driver.ask(|id| ApplyRequest::Pin { id });
    driver.advance(Duration::from_secs(5));
    let copied = |event: &FrontendEvent| match event {
        FrontendEvent::Pinned(pinned, result) if *pinned == id => {
            result.as_ref().is_ok_and(|copy| !copy.is_written())
        }
        _ => false,
    };
    assert!(driver.events.iter().any(copied), "a copy needs no space");
    assert_eq!(driver.call(put_sized("b", 10)), Some(Err(error::NO_SPACE)));
    disk.set_space(None);
    driver.advance(Duration::from_secs(3));
    driver.call(put_sized("b", 10)).unwrap().unwrap();
}

/// A physical compaction is answered only once its deletions are committed. The member must not spin while it waits.
#[test]
fn a_compaction_waits_for_disk_space() {
    let disk = MemDisk::new();
    let mut driver = ready(&disk, &config());
    for n in 0..10 {
        driver.call(put_sized("a", n)).unwrap().unwrap();
    }
    driver.advance(Duration::from_secs(5));
    let id = driver.propose(compaction(8, true));
    // Run until the compaction has finished in memory but its deletions are not committed yet.
    let finished = |driver: &Driver| {
        driver
            .log_texts()
            .contains(&"finished scheduled compaction".to_owned())
    };
    while !finished(&driver) {
        if !driver.turn() {
            driver.now = driver.now + Duration::from_millis(10);
        }
    }
    disk.set_copy_on_write(true);
    disk.set_space(Some(disk.used_bytes()));
    driver.advance(Duration::from_secs(5));
    assert!(!driver.answers.contains_key(&id));
    let is_applied =
        |event: &FrontendEvent| matches!(event, FrontendEvent::Compacting { id: of } if *of == id);
    assert!(
        driver.events.iter().any(is_applied),
        "the front thread knows that the entry is applied"
    );
    disk.set_space(None);
    driver.advance(Duration::from_secs(5));
    assert!(matches!(driver.answers.get(&id), Some(Ok(_))));
}

#[test]
fn a_read_error_of_the_data_file_does_not_panic() {
    let disk = MemDisk::new();
    let small = Config {
        page_cache_bytes_max: 0,
        ..config()
    };
    let mut driver = ready(&disk, &small);
    for n in 0..50 {
        driver.call(put_sized(&format!("key{n}"), 3000)).unwrap().unwrap();
    }
    driver.advance(Duration::from_secs(5));
    driver.stop();
    let len = disk.metadata(&small.db_path()).unwrap().unwrap().len;
    disk.fail_reads(&small.db_path(), 8192..len).unwrap();
    match Driver::open(&disk.shared(), &small, 1) {
        Ok(_) => panic!("it opens"),
        Err(error) => assert!(error.to_string().contains("/data/member/snap/db"), "{error}"),
    }
    disk.heal_reads();
    assert_eq!(revision(&ready(&disk, &small)), Revision(51));
}

#[test]
fn a_compaction_reports_an_unreadable_page_and_resumes_if_the_disk_recovers() {
    let disk = MemDisk::new();
    let uncached = Config {
        page_cache_bytes_max: 0,
        ..config()
    };
    let (mut driver, path) = (ready(&disk, &uncached), uncached.db_path());
    for n in 0..20 {
        driver
            .call(put_sized(&format!("key{n:02}"), 3000))
            .unwrap()
            .unwrap();
    }
    driver.advance(Duration::from_secs(5));
    let mut bytes = vec![0; 1 << 20];
    disk.open(&path, Open::Read)
        .unwrap()
        .read_at(&mut bytes, 0)
        .unwrap();
    for at in (0..bytes.len()).filter(|&at| bytes[at..].starts_with(b"key10")) {
        disk.fail_reads(&path, at as u64..at as u64 + 1).unwrap();
    }
    driver.call(compaction(21, false)).unwrap().unwrap();
    for is_readable in [false, true] {
        driver.advance(Duration::from_secs(61));
        let has = |text: &str| driver.log_texts().iter().any(|line| line.contains(text));
        assert!(has("the data file is damaged"));
        assert_eq!(has("finished scheduled compaction"), is_readable);
        disk.heal_reads();
    }
}

#[test]
fn a_read_of_a_damaged_page_fails_but_leaves_the_member_running() {
    let (outcome, output) = read_a_damaged_row(true);
    assert!(matches!(outcome, Outcome::Done(Err(status)) if status == api::error::DAMAGED));
    assert!(output.is_none());
}

#[test]
fn a_missing_row_in_a_file_without_checksums_ends_the_member() {
    let (_, Some(Output::Fatal(fatal))) = read_a_damaged_row(false) else {
        panic!("the member continues");
    };
    for part in ["/data/member/snap/db: ", "its row is missing", "mainstay rejoin"] {
        assert!(fatal.to_string().contains(part), "{fatal}");
    }
}

fn read_a_damaged_row(has_checksums: bool) -> (Outcome, Option<Output>) {
    let disk = MemDisk::new();
    let uncached = Config {
        page_cache_bytes_max: 0,
        ..config()
    };
    let mut driver = ready(&disk, &uncached);
    driver.call(put_sized("key", 3000)).unwrap().unwrap();
    driver.stop();
    let path = uncached.db_path();
    if !has_checksums {
        let raw = bbolt::raw::RawFile::open(&disk, &path, Open::Write);
        raw.unwrap().drop_checksums().unwrap();
    }
    let mut driver = ready(&disk, &uncached);
    let mut bytes = vec![0; 64 << 10];
    disk.open(&path, Open::Read)
        .unwrap()
        .read_at(&mut bytes, 0)
        .unwrap();
    let revision = b"\0\0\0\0\0\0\0\x02_";
    for at in (0..bytes.len()).filter(|&at| bytes[at..].starts_with(revision)) {
        disk.flip(&path, at as u64, 1).unwrap();
    }
    let parts = driver.member.fronts.remove(0);
    let mut front = Frontend::new(parts.config, parts.shared, parts.views);
    let range = RangeRequest {
        key: "key".into(),
        ..RangeRequest::default()
    };
    let outcome = front.call(
        Token(1),
        Method::Range,
        range.encode_to_vec().into(),
        Context::default(),
        driver.now,
    );
    (outcome, front.poll())
}

fn enable_downgrade(driver: &mut Driver) {
    let enable = InternalRaftRequest {
        downgrade_info_set: Some(DowngradeInfoSetRequest {
            enabled: true,
            ver: "3.6.0".to_owned(),
        }),
        ..InternalRaftRequest::default()
    };
    driver.call(enable).unwrap().unwrap();
    driver.advance(Duration::from_secs(10));
}

/// During a downgrade, the storage version may only be lowered after a snapshot has been taken. Without that snapshot,
/// etcd 3.6 would replay the old entry that set the cluster version to 3.7, and would exit.
#[test]
fn the_storage_is_not_downgraded_before_the_snapshot() {
    let mut driver = ready(&MemDisk::new(), &config());
    driver.advance(Duration::from_secs(5));
    driver.file_is_frozen = true;
    enable_downgrade(&mut driver);
    let versions = |driver: &Driver| {
        let info = driver.member.shared.cluster_info();
        [info.cluster_version, info.storage_version].map(|version| version.unwrap().to_string())
    };
    assert_eq!(versions(&driver), ["3.6.0", "3.7.0"]);
    driver.file_is_frozen = false;
    driver.advance(Duration::from_secs(10));
    assert_eq!(versions(&driver), ["3.6.0", "3.6.0"]);
}

#[test]
fn a_single_member_can_be_downgraded() {
    let disk = MemDisk::new();
    let mut driver = ready(&disk, &config());
    driver.advance(Duration::from_secs(5));
    enable_downgrade(&mut driver);
    let info = driver.member.shared.cluster_info();
    assert_eq!(info.cluster_version.unwrap().to_string(), "3.6.0");
    assert_eq!(info.storage_version.unwrap().to_string(), "3.6.0");
    let texts = driver.log_texts();
    for text in [
        "saved snapshot to disk",
        "updated storage version",
        "The server is ready to downgrade",
    ] {
        assert!(texts.iter().any(|line| line == text), "{text}: {texts:?}");
    }
    driver.stop();
    let lower = Config {
        line: ReleaseLine::V3_6,
        ..config()
    };
    let mut driver = ready(&disk, &lower);
    driver.advance(Duration::from_secs(11));
    assert!(
        driver
            .log_texts()
            .iter()
            .any(|line| line == "the cluster has been downgraded")
    );
    let info = driver.member.shared.cluster_info();
    assert_eq!(info.downgrade_target, None);
    assert_eq!(info.cluster_version.unwrap().to_string(), "3.6.0");
    driver.stop();
    // Restart the member as 3.7, which should raise the storage version again straight away.
    let mut driver = ready(&disk, &config());
    driver.advance(Duration::from_secs(5));
    assert_eq!(
        driver
            .member
            .shared
            .cluster_info()
            .storage_version
            .unwrap()
            .to_string(),
        "3.7.0"
    );
}

/// An entry that 3.6 cannot read blocks the downgrade until a snapshot covers it.
#[test]
fn the_storage_is_downgraded_after_a_snapshot_of_newer_entries() {
    let mut driver = ready(&MemDisk::new(), &config());
    driver.advance(Duration::from_secs(5));
    let newer = InternalRaftRequest {
        downgrade_version_test: Some(DowngradeVersionTestRequest {
            ver: "3.7.0".to_owned(),
        }),
        ..InternalRaftRequest::default()
    };
    driver.call(newer).unwrap().unwrap();
    enable_downgrade(&mut driver);
    let info = driver.member.shared.cluster_info();
    assert_eq!(info.storage_version.unwrap().to_string(), "3.6.0");
    let log = driver.stop();
    let place = |text: &str| log.iter().position(|line| line.msg == text).unwrap();
    let refused = place("failed to update storage version");
    let updated = log.iter().rposition(|line| line.msg == "updated storage version");
    assert!(updated.is_some_and(|updated| refused < updated));
    // This is the message that etcd 3.7.4 logs (storage/schema/schema.go, UnsafeMigrate).
    let reason = "cannot downgrade storage, WAL contains newer entries, as the target version (3.6.0) is lower than the \
                  version (3.7.0) detected from WAL logs";
    let fields = format!("{:?}", log[refused].fields);
    assert!(fields.contains(reason), "{fields}");
}

/// Regression test for etcd issues 22425 and 9222.
#[test]
fn defragmentation_shrinks_the_file_while_writes_continue() {
    let disk = MemDisk::new();
    let mut driver = ready(&disk, &config());
    for n in 0..200 {
        driver
            .call(put_sized(&format!("key{}", n % 20), 5000))
            .unwrap()
            .unwrap();
    }
    driver.call(compaction(190, true)).unwrap().unwrap();
    driver.advance(Duration::from_secs(1));
    let before = driver.member.views.load().db.size();
    let id = driver.ask(|id| ApplyRequest::Defragment { id });
    let during = driver.propose(put_sized("during", 10));
    driver.advance_until(|driver| driver.answers.contains_key(&id) && driver.answers.contains_key(&during));
    assert!(driver.answers[&id].is_ok() && driver.answers[&during].is_ok());
    driver.advance(Duration::from_secs(1));
    let after = driver.member.views.load().db.size();
    assert!(after * 3 < before, "{before} to {after}");
    let names = disk.list(&config().snap_dir()).unwrap();
    assert!(names.iter().all(|entry| !entry.name.contains("tmp")), "{names:?}");
    let revision_before = revision(&driver);
    drop(driver);
    let driver = ready(&disk.crash(3, disk::mem::CrashMode::LoseUnsynced), &config());
    assert_eq!(revision(&driver), revision_before);
}

#[test]
fn a_defragmentation_without_space_fails_and_the_member_continues() {
    let disk = MemDisk::new();
    let mut driver = ready(&disk, &config());
    driver.advance(Duration::from_secs(1));
    driver.jobs_are_frozen = true;
    let id = driver.ask(|id| ApplyRequest::Defragment { id });
    assert!(driver.advance_until(|driver| driver.has_job(member::JobKind::Defragment)));
    disk.lack_room_from(disk.steps());
    driver.jobs_are_frozen = false;
    assert!(driver.advance_until(|driver| driver.answers.contains_key(&id)));
    assert!(driver.answers[&id].is_err());
    driver.call(put_sized("after", 10)).unwrap().unwrap();
}

/// The file shrinks by itself, without a defragment request or a restart.
#[test]
fn a_data_file_that_is_mostly_free_shrinks_in_the_background() {
    let disk = MemDisk::new();
    let mut driver = ready(&disk, &config());
    let size = |driver: &Driver| driver.member.views.load().db.size();
    for n in 0..80 {
        driver
            .call(put_sized(&format!("key{}", n % 2), 1 << 20))
            .unwrap()
            .unwrap();
    }
    driver.call(compaction(80, true)).unwrap().unwrap();
    assert!(size(&driver) > 80 << 20);
    driver.advance(Duration::from_secs(60));
    assert!(size(&driver) < 8 << 20, "{} bytes", size(&driver));
    driver.call(put_sized("after", 10)).unwrap().unwrap();
}

/// Checks that the member refuses to start, with an error that contains `expected`.
fn check_refused(disk: &MemDisk, config: &Config, expected: &str) {
    match Driver::open(&disk.shared(), config, 1) {
        Ok(_) => panic!("it opens: {expected}"),
        Err(error) => assert!(error.to_string().contains(expected), "{error}"),
    }
}

#[test]
fn an_invalid_configuration_is_refused_with_a_reason() {
    let disk = MemDisk::new();
    let member = |name: &str, url: &str| InitialMember {
        name: name.to_owned(),
        peer_urls: vec![url.to_owned()],
    };
    let own = member("default", "http://localhost:2380");
    let twice = Config {
        initial_cluster: vec![own, member("b", "http://localhost:2380")],
        ..config()
    };
    check_refused(
        &disk,
        &twice,
        "initial cluster b=http://localhost:2380,default=http://localhost:2380 has duplicate url",
    );
    let existing = Config {
        new_cluster: false,
        ..config()
    };
    check_refused(&disk, &existing, "--initial-cluster-state=existing");
    let other = Config {
        name: "other".to_owned(),
        ..config()
    };
    check_refused(&disk, &other, "couldn't find local name \"other\"");
    let urls = Config {
        advertise_peer_urls: vec!["http://x:1".to_owned()],
        ..config()
    };
    check_refused(&disk, &urls, "--initial-advertise-peer-urls=http://x:1");
    let forced = Config {
        force_new_cluster: true,
        ..config()
    };
    check_refused(&disk, &forced, "--force-new-cluster needs a directory with data");
    // The failed attempts must not have left a cluster on the disk, so a normal start should still work.
    ready(&disk, &config());
}

#[test]
fn a_locked_directory_is_reported_as_locked() {
    let disk = MemDisk::new();
    let _first = ready(&disk, &config());
    match Driver::open(&disk.shared(), &config(), 1) {
        Err(Error::Locked { path }) => assert_eq!(path, Path::new("/data/member/snap/db")),
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("it opens"),
    }
}

#[test]
fn a_restart_keeps_authentication_enabled() {
    let disk = MemDisk::new();
    let mut driver = ready(&disk, &config());
    driver.call(put_sized("a", 10)).unwrap().unwrap();
    driver.stop();
    let shared: Arc<dyn Disk> = disk.shared();
    let set_auth = |value: u8| {
        let db = bbolt::Db::open(&shared, &config().db_path(), bbolt::Options::default()).unwrap();
        let mut batch = bbolt::Batch::new();
        batch.put(b"auth", b"authEnabled".as_slice().into(), vec![value].into());
        db.commit(&batch).unwrap();
    };
    for (on, answer) in [(true, Err(error::USER_EMPTY)), (false, Ok(()))] {
        set_auth(u8::from(on));
        let mut driver = ready(&disk, &config());
        assert_eq!(driver.call(put_sized("a", 10)).unwrap().map(drop), answer);
        driver.stop();
    }
}

#[test]
fn a_data_file_without_a_wal_is_refused() {
    let disk = MemDisk::new();
    let mut driver = ready(&disk, &config());
    driver.call(put_sized("a", 10)).unwrap().unwrap();
    driver.stop();
    disk.rename(Path::new("/data/member/wal"), Path::new("/data/elsewhere"))
        .unwrap();
    check_refused(&disk, &config(), "there is no WAL in /data/member/wal");
    let elsewhere = Config {
        wal_dir: Some(PathBuf::from("/data/elsewhere")),
        ..config()
    };
    assert_eq!(revision(&ready(&disk, &elsewhere)), Revision(2));
}

#[test]
fn a_missing_data_file_is_rebuilt_only_from_a_complete_wal() {
    let disk = MemDisk::new();
    let mut driver = ready(&disk, &config());
    for n in 0..5 {
        driver.call(put_sized(&format!("key{n}"), 10)).unwrap().unwrap();
    }
    drop(driver);
    disk.remove_file(&config().db_path()).unwrap();
    // The data file can be rebuilt from the WAL even if snapshots have been taken, provided that the WAL still starts
    // at the first entry.
    for _ in 0..2 {
        let driver = ready(&disk, &always_snapshots());
        assert_eq!(revision(&driver), Revision(6));
        driver.stop();
        disk.remove_file(&config().db_path()).unwrap();
    }
    let purges = Config {
        segment_bytes: 4_000,
        wals_max: 1,
        ..always_snapshots()
    };
    let mut driver = ready(&disk, &purges);
    for n in 0..10 {
        driver.call(put_sized(&format!("key{n}"), 1000)).unwrap().unwrap();
    }
    driver.advance(Duration::from_secs(31));
    driver.stop();
    disk.remove_file(&config().db_path()).unwrap();
    check_refused(&disk, &config(), "failed to find database snapshot file");
    assert_eq!(
        disk.metadata(&config().db_path()).unwrap(),
        None,
        "nothing was made"
    );
}

/// Simulates a disk that loses writes to the data file after reporting them as synced (etcd issues 12237, 11949 and
/// 13521).
#[test]
fn a_data_file_older_than_the_newest_snapshot_catches_up_from_the_wal() {
    let disk = MemDisk::new();
    // Use the default settings for the first start. With `always_snapshots`, the member would take a snapshot before
    // its first election, which would make the directory look as if it had been restored from a backup.
    let mut driver = ready(&disk, &config());
    driver.call(put_sized("early", 10)).unwrap().unwrap();
    driver.stop();
    let file = |disk: &MemDisk| disk.open(&config().db_path(), Open::Write).unwrap();
    let mut old = vec![0; usize::try_from(file(&disk).len().unwrap()).unwrap()];
    file(&disk).read_at(&mut old, 0).unwrap();
    let mut driver = ready(&disk, &always_snapshots());
    for n in 0..20 {
        driver.call(put_sized(&format!("key{n}"), 10)).unwrap().unwrap();
    }
    driver.stop();
    file(&disk).set_len(0).unwrap();
    file(&disk).write_at(&old, 0).unwrap();
    for _ in 0..2 {
        let driver = ready(&disk, &always_snapshots());
        assert_eq!(revision(&driver), Revision(22));
        driver.stop();
    }
}

/// The commit index stored in the WAL can lag behind the last acknowledged write. `--force-new-cluster` must keep the
/// writes beyond that index too (etcd issue 12285).
#[test]
fn force_new_cluster_keeps_every_acknowledged_write() {
    for forced in [false, true] {
        let disk = MemDisk::new();
        let mut driver = ready(&disk, &config());
        for n in 0..5 {
            driver.call(put_sized(&format!("key{n}"), 10)).unwrap().unwrap();
        }
        drop(driver);
        let config = Config {
            force_new_cluster: forced,
            ..config()
        };
        // Fill the disk before the member can hold an election. It must apply the acknowledged entries anyway.
        let mut driver = Driver::open(&disk.shared(), &config, 1).unwrap();
        disk.set_copy_on_write(true);
        disk.set_space(Some(0));
        driver.advance(Duration::from_secs(1));
        assert_eq!(
            revision(&driver),
            Revision(6),
            "the disk is too full to store a vote"
        );
        disk.set_space(None);
        assert!(driver.until_ready());
        assert_eq!(revision(&driver), Revision(6));
    }
}

#[test]
fn a_member_recovers_from_a_disk_that_is_full_at_the_start() {
    let disk = MemDisk::new();
    let small = Config {
        segment_bytes: 4_000,
        // Make the URL too long to fit into the space that the files already have.
        advertise_client_urls: vec!["http://localhost:2379".repeat(2000)],
        ..config()
    };
    let mut driver = ready(&disk, &small);
    for n in 0..10 {
        driver.call(put_sized(&format!("key{n}"), 1000)).unwrap().unwrap();
    }
    driver.advance(Duration::from_secs(1));
    drop(driver);
    disk.set_space(Some(disk.used_bytes()));
    let mut driver = Driver::open(&disk.shared(), &small, 1).unwrap();
    driver.advance(Duration::from_secs(30));
    assert_eq!(*driver.queues.fatal.borrow(), None);
    assert!(!driver.member.shared.is_ready());
    assert!(driver.member.shared.is_readable());
    disk.set_space(None);
    assert!(driver.until_ready());
    assert_eq!(revision(&driver), Revision(11));
}

/// etcd issue 13933. Simulates a crash after a snapshot was received but before its data file was moved into place.
#[test]
fn a_received_data_file_replaces_an_older_one() {
    let disk = MemDisk::new();
    ready(&disk, &always_snapshots()).stop();
    let snap = config().snap_dir();
    let old: Vec<u8> = {
        let file = disk.open(&config().db_path(), disk::Open::Read).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(&mut bytes, 0).unwrap();
        bytes
    };
    let mut driver = ready(&disk, &always_snapshots());
    driver.call(put_sized("a", 10)).unwrap().unwrap();
    driver.stop();
    let (marks, _) = wal::valid_snapshot_records(&disk, &config().wal_dir()).unwrap();
    let received = wal::snapfile::db_path(&snap, marks.last().unwrap().index);
    disk.rename(&config().db_path(), &received).unwrap();
    let file = disk.open(&config().db_path(), disk::Open::CreateNew).unwrap();
    file.write_at(&old, 0).unwrap();
    drop(file);
    let driver = ready(&disk, &config());
    assert!(
        driver
            .log_texts()
            .iter()
            .any(|line| line == "Recovering from snapshot backend")
    );
    assert_eq!(revision(&driver), Revision(2));
}

/// At startup, a member removes leftover files, such as the temporary file of an interrupted defragmentation (etcd
/// issue 11613).
#[test]
fn leftover_files_are_removed_at_the_start() {
    let disk = MemDisk::new();
    ready(&disk, &config()).stop();
    for name in ["tmp123", "db.tmp.7"] {
        disk.open(&config().snap_dir().join(name), disk::Open::CreateNew)
            .unwrap();
    }
    let _driver = ready(&disk, &config());
    let names = disk.list(&config().snap_dir()).unwrap();
    assert!(names.iter().all(|entry| !entry.name.contains("tmp")), "{names:?}");
}

/// Adds an extra bucket to the data file, which no request ever reads. Returns the file offset of one of the bucket's
/// pages.
fn with_unread_pages(disk: &MemDisk) -> u64 {
    ready(disk, &always_snapshots()).stop();
    let path = config().db_path();
    let db = bbolt::Db::open(&disk.shared(), &path, bbolt::Options::default()).unwrap();
    let mut batch = bbolt::Batch::new();
    batch.create_bucket(b"unread");
    for n in 0..200 {
        batch.put(b"unread", format!("{n:03}").into(), vec![b'u'; 100].into());
    }
    db.commit(&batch).unwrap();
    let pages = db.size() / 4096;
    drop(db);
    let file = disk.open(&path, disk::Open::Read).unwrap();
    let holds_rows = |page: &u64| {
        let mut bytes = [0; 4096];
        file.read_at(&mut bytes, page * 4096).unwrap();
        bytes.windows(100).any(|part| part == [b'u'; 100])
    };
    (2..pages).find(holds_rows).unwrap() * 4096
}

#[test]
fn damage_found_by_the_search_for_free_pages_only_ends_a_member_without_checksums() {
    let disk = MemDisk::new();
    let page = with_unread_pages(&disk);
    let mut driver = ready(&disk, &config());
    driver.advance(Duration::from_secs(1));
    assert_eq!(*driver.queues.fatal.borrow(), None);
    driver.stop();
    disk.flip(&config().db_path(), page, 1).unwrap();
    let mut driver = ready(&disk, &config());
    driver.call(put_sized("key", 1)).unwrap().unwrap();
    assert!(driver.member.views.peek().db.damage().is_some());
    driver.stop();
    let raw = bbolt::raw::RawFile::open(&disk, &config().db_path(), Open::Write);
    raw.unwrap().drop_checksums().unwrap();
    let mut driver = Driver::open(&disk.shared(), &config(), 1).unwrap();
    driver.advance(Duration::from_secs(1));
    let fatal = driver.queues.fatal.borrow().clone().expect("it ends");
    assert!(
        fatal.to_string().contains("/data/member/snap/db: page"),
        "{fatal}"
    );
    assert!(driver.member.shared.raft_status.is_stopped());
}

#[test]
fn a_damaged_snapshot_of_another_member_is_refused() {
    let disk = MemDisk::new();
    let page = with_unread_pages(&disk);
    let (marks, _) = wal::valid_snapshot_records(&disk, &config().wal_dir()).unwrap();
    let index = marks.last().unwrap().index;
    let mut message = raft::Message::new(raft::MessageKind::Snapshot, MemberId(1), MemberId(2), Term(1));
    message.snapshot = Some(raft::Snapshot {
        index,
        ..raft::Snapshot::default()
    });
    let received = Path::new("/data/member/snap/tmp1");
    let empty = Driver::open(&disk::mem::MemDisk::new().shared(), &config(), 1).unwrap();
    let views = empty.member.views.clone();
    let accept = |flip: bool| {
        disk::copy_file(&disk, &config().db_path(), &disk, received).unwrap();
        if flip {
            disk.flip(received, page, 1).unwrap();
        }
        member::peer::accept_snapshot(&disk.shared(), received, &mut message.clone(), &config(), &views)
    };
    let error = accept(true).unwrap_err().to_string();
    assert!(error.contains("the received snapshot is damaged"), "{error}");
    assert_eq!(disk.metadata(received).unwrap(), None);
    // If the directory sync fails, a second delivery of the same snapshot must not assume that the file is durable.
    disk.fail_sync(disk.syncs() + 1, 5);
    accept(false).unwrap_err();
    let placed = accept(false).unwrap();
    let survives = || {
        let left = disk.crash(0, disk::mem::CrashMode::LoseUnsynced);
        left.metadata(&placed).unwrap().is_some()
    };
    assert!(survives());
    // Simulate a process that was killed after renaming the file but before syncing the directory. Accepting the
    // snapshot again must make the rename durable.
    disk.remove_file(&placed).unwrap();
    disk.sync_dir(&config().snap_dir()).unwrap();
    disk::copy_file(&disk, &config().db_path(), &disk, received).unwrap();
    disk.rename(received, &placed).unwrap();
    assert!(!survives());
    accept(false).unwrap();
    assert!(survives());
    let v2_store = r#"{"Root":{"Children":{"1":{"Children":{"key":{"Value":"x"}}}}}}"#;
    message.snapshot.as_mut().unwrap().data = v2_store.into();
    let refusal =
        member::peer::accept_snapshot(&disk.shared(), received, &mut message, &config(), &views).unwrap_err();
    assert!(refusal.to_string().contains("disallowed v2 content"), "{refusal}");
}

#[test]
fn a_snapshot_is_relabelled_if_its_data_file_is_later_and_has_the_same_members() {
    let disk = MemDisk::new();
    with_unread_pages(&disk);
    let db = bbolt::Db::open(&disk.shared(), &config().db_path(), bbolt::Options::default()).unwrap();
    let (index, term) = mvcc::schema::consistent_index(&db.snapshot()).unwrap();
    let member = mvcc::schema::members(&db.snapshot()).unwrap()[0].id;
    drop(db);
    let empty = Driver::open(&MemDisk::new().shared(), &config(), 1).unwrap();
    let accept = |index, leader_term, voters: &[MemberId]| {
        let mut message = raft::Message::new(raft::MessageKind::Snapshot, MemberId(1), member, leader_term);
        let mut snapshot = raft::Snapshot::default();
        (snapshot.index, snapshot.conf_state.voters) = (index, voters.to_vec());
        message.snapshot = Some(snapshot);
        let (received, views) = (Path::new("/data/member/snap/tmp1"), &empty.member.views);
        disk::copy_file(&disk, &config().db_path(), &disk, received).unwrap();
        let path = member::peer::accept_snapshot(&disk.shared(), received, &mut message, &config(), views);
        let snapshot = message.snapshot.unwrap();
        Some((path.ok()?, snapshot.index, snapshot.term))
    };
    let path = wal::snapfile::db_path(&config().snap_dir(), index);
    assert_eq!(accept(index - 1, term, &[member]), Some((path, index, term)));
    assert_eq!(accept(index + 1, term, &[member]), None);
    assert_eq!(accept(index - 1, Term(term.0 - 1), &[member]), None);
    assert_eq!(accept(index - 1, term, &[member, MemberId(1)]), None);
}

/// Simulates a machine whose clock shows the same time after every boot.
#[test]
fn a_member_without_requests_in_its_wal_does_not_reuse_ids() {
    let member = |name: &str, host: u8| InitialMember {
        name: name.to_owned(),
        peer_urls: vec![format!("http://10.0.0.{host}:2380")],
    };
    let config = Config {
        name: "a".to_owned(),
        initial_cluster: vec![member("a", 1), member("b", 2)],
        advertise_peer_urls: member("a", 1).peer_urls,
        ..config()
    };
    let disk = MemDisk::new().shared();
    let first_id = |seed| Driver::open(&disk, &config, seed).unwrap().next_id();
    assert_ne!(first_id(1), first_id(2));
}

/// A member starts twice at the same wall-clock time, and writes no request to the WAL in between. Neither the clock
/// nor the WAL can tell the two starts apart, so the `last-start` file is needed to give them different request IDs.
#[test]
fn the_next_start_knows_the_ids_and_the_release_line_of_the_last() {
    let (disk, config) = (
        MemDisk::new().shared(),
        Config {
            line: api::version::ReleaseLine::V3_6,
            ..config()
        },
    );
    let mut driver = Driver::open(&disk, &config, 1).unwrap();
    assert!(driver.until_ready());
    driver.stop();
    let first_id = |seed| {
        Driver::open_at(&disk, &config, seed, 1_700_000_900_000)
            .unwrap()
            .next_id()
    };
    assert_ne!(first_id(1), first_id(2));
    assert_eq!(
        member::last_release_line(&*disk, &config.data_dir),
        Some(config.line)
    );
}

/// When a new leader replaces entries, the data file commit must wait until the replacements are in the WAL. Otherwise
/// a power failure could leave the two files with different entries, and the member could not restart.
#[test]
fn a_commit_of_the_data_file_waits_for_replaced_entries() {
    let member = |name: &str, host: u8| InitialMember {
        name: name.to_owned(),
        peer_urls: vec![format!("http://10.0.0.{host}:2380")],
    };
    let config = Config {
        name: "a".to_owned(),
        initial_cluster: vec![member("a", 1), member("b", 2), member("c", 3)],
        advertise_peer_urls: member("a", 1).peer_urls,
        ..config()
    };
    let mut driver = Driver::open(&MemDisk::new().shared(), &config, 1).unwrap();
    driver.settle();
    let shared = driver.member.shared.clone();
    let members = shared.cluster_info().members.clone();
    let others: Vec<MemberId> = members.iter().map(|member| member.id).collect();
    let others = others.iter().filter(|id| **id != shared.member_id);
    // Receive entries from two successive leaders. The first leader's entries are never committed, and the second
    // leader replaces them.
    for (&leader, (term, commit)) in others.zip([(Term(2), LogIndex(3)), (Term(3), LogIndex(13))]) {
        driver.wal_is_frozen = term == Term(3);
        driver.file_is_frozen = term == Term(3);
        let mut message = raft::Message::new(raft::MessageKind::Append, shared.member_id, leader, term);
        (message.index, message.log_term, message.commit) = (LogIndex(3), Term(1), commit);
        let mut request = put_sized(&format!("k{term}"), 10);
        request.header = Some(RequestHeader::default());
        let entry = |index| raft::Entry {
            index,
            term,
            data: request.encode_to_vec().into(),
            ..raft::Entry::default()
        };
        message.entries = (4..=13).map(LogIndex).map(entry).collect();
        driver.queues.hear(message);
        driver.advance(Duration::from_millis(500));
    }
    assert_eq!(shared.applied(), LogIndex(13));
    assert!(!driver.is_committing());
    driver.wal_is_frozen = false;
    assert!(driver.advance_until(|driver| driver.is_committing()));
}

#[test]
fn a_failed_sync_in_the_purge_ends_the_member() {
    let disk = MemDisk::new();
    let purges = Config {
        segment_bytes: 4_000,
        wals_max: 1,
        ..always_snapshots()
    };
    let mut driver = ready(&disk, &purges);
    for n in 0..10 {
        driver.call(put_sized(&format!("key{n}"), 1000)).unwrap().unwrap();
    }
    driver.advance(Duration::from_secs(20));
    disk.fail_sync(disk.syncs() + 1, EIO);
    driver.advance(Duration::from_secs(11));
    let fatal = driver.queues.fatal.borrow().clone().expect("it ends");
    assert_eq!(fatal.what, "purge");
}
