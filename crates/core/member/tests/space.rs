//! Tests alarms and defragmentation while a long-running reader keeps old pages of the data file in use. Also tests
//! what happens to the alarms of members that have left the cluster.

use std::time::Duration;

use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{AlarmRequest, AlarmType, InternalRaftRequest};
use disk::mem::MemDisk;
use disk::{Disk, Open};
use member::Config;
use member::frontend::ApplyRequest;

use crate::driver::requests::{compaction, put, put_sized};
use crate::driver::trio::{Trio, others};
use crate::driver::{Driver, config};

fn start(disk: &MemDisk, quota_backend_bytes: i64) -> Driver {
    let config = Config {
        quota_backend_bytes,
        ..config()
    };
    let mut driver = Driver::open(&disk.shared(), &config, 1).unwrap();
    assert!(driver.until_ready());
    driver
}

fn raise(driver: &mut Driver, member_id: u64, alarm: AlarmType) {
    let alarm = Some(AlarmRequest {
        action: AlarmAction::Activate as i32,
        member_id,
        alarm: alarm as i32,
    });
    driver
        .call(InternalRaftRequest {
            alarm,
            ..Default::default()
        })
        .unwrap()
        .unwrap();
}

fn alarms_after(driver: &mut Driver, seconds: u64) -> usize {
    driver.advance(Duration::from_secs(seconds));
    driver.member.shared.cluster_info().alarms.len()
}

/// Stores a value of 950 KB, starts a reader, and compacts the value away.
fn hold_a_compacted_value(driver: &mut Driver, physical: bool) -> bbolt::Snapshot {
    driver
        .call(put("k", "secret....".repeat(95_000)))
        .unwrap()
        .unwrap();
    driver.advance(Duration::from_secs(1));
    let reader = driver.member.views.load().db.clone();
    driver.call(put_sized("k", 1)).unwrap().unwrap();
    driver.call(compaction(3, physical)).unwrap().unwrap();
    reader
}

#[test]
fn the_pages_that_a_reader_holds_do_not_count_against_the_quota() {
    let mut driver = start(&MemDisk::new(), 1_050_000);
    let reader = hold_a_compacted_value(&mut driver, true);
    let own = driver.member.shared.member_id.0;
    raise(&mut driver, own, AlarmType::Nospace);
    assert_eq!(alarms_after(&mut driver, 30), 0);
    driver.call(put_sized("k", 500_000)).unwrap().unwrap();
    drop(reader);
}

#[test]
fn a_compaction_that_rewrites_every_page_needs_little_room() {
    let mut driver = start(&MemDisk::new(), 0);
    for number in 0..300 {
        driver
            .call(put_sized(&format!("kept{number}"), 60_000))
            .unwrap()
            .unwrap();
        driver.call(put_sized("renewed", 100)).unwrap().unwrap();
    }
    driver.advance(Duration::from_secs(2));
    let before = driver.member.views.load().db.size();
    driver.call(compaction(601, true)).unwrap().unwrap();
    let growth = driver.member.views.load().db.size() - before;
    assert!(growth < before / 2, "{growth} of {before}");
}

#[test]
fn alarms_of_former_members_go_and_others_stay() {
    let mut driver = start(&MemDisk::new(), 0);
    raise(&mut driver, 77, AlarmType::Nospace);
    raise(&mut driver, 78, AlarmType::Corrupt);
    assert_eq!(alarms_after(&mut driver, 15), 0);
    let own = driver.member.shared.member_id.0;
    raise(&mut driver, own, AlarmType::Corrupt);
    raise(&mut driver, 0, AlarmType::Corrupt);
    assert_eq!(alarms_after(&mut driver, 30), 2);
}

#[test]
fn defragmentation_succeeds_only_once_the_compacted_value_is_gone() {
    let disk = MemDisk::new();
    let mut driver = start(&disk, 0);
    let reader = hold_a_compacted_value(&mut driver, false);
    let refused = driver.ask(|id| ApplyRequest::Defragment { id });
    driver.advance(Duration::from_secs(1));
    driver.now = driver.now + Duration::from_secs(3600);
    driver.advance(Duration::from_secs(1));
    assert!(driver.answers[&refused].is_err());

    let waiting = driver.ask(|id| ApplyRequest::Defragment { id });
    driver.advance(Duration::from_secs(70));
    drop(reader);
    assert!(driver.advance_until(|driver| driver.answers.contains_key(&waiting)));
    assert!(driver.answers[&waiting].is_ok());
    let synced = disk.crash(0, disk::mem::CrashMode::LoseUnsynced);
    let mut content = vec![0; 2 << 20];
    synced
        .open(&config().db_path(), Open::Read)
        .unwrap()
        .read_at(&mut content, 0)
        .unwrap();
    assert!(!content.windows(6).any(|bytes| bytes == b"secret"));
}

#[test]
fn the_leader_removes_the_alarm_of_a_member_only_while_that_member_is_down() {
    let mut trio = Trio::start(|_| {});
    let leader = trio.leader();
    let [owner, _] = others(leader);
    let alarm = Some(AlarmRequest {
        action: AlarmAction::Activate as i32,
        member_id: trio.id(owner).0,
        alarm: AlarmType::Nospace as i32,
    });
    trio.paused.insert(owner);
    let request = InternalRaftRequest {
        alarm,
        ..Default::default()
    };
    trio.call(leader, request);
    let shared = trio.members[leader].member.shared.clone();
    shared.set_active([(trio.id(owner), trio.now)].into());
    trio.pass(Duration::from_secs(20));
    assert_eq!(shared.cluster_info().alarms.len(), 1);
    shared.set_active([].into());
    trio.pass(Duration::from_secs(20));
    assert_eq!(shared.cluster_info().alarms.len(), 0);
}
