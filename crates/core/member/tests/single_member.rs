//! A cluster of one member: it elects itself, writes, replies, stops and starts again.

use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{AlarmRequest, AlarmType, InternalRaftRequest, PutResponse};
use disk::Disk;
use disk::mem::MemDisk;
use member::Config;
use prost::Message;
use types::MemberId;

use crate::driver::requests::{compaction, grant, put};
use crate::driver::{Driver, config};

/// Guards against a busy loop in which the apply stage keeps waking up with nothing to do.
#[test]
fn a_member_sleeps_while_a_compaction_waits_for_a_scan() {
    let disk = MemDisk::new().shared();
    let mut driver = Driver::open(&disk, &config(), 1).unwrap();
    assert!(driver.until_ready());
    for n in 0..10 {
        driver.call(put("a", n.to_string())).unwrap().unwrap();
    }
    driver.advance(Duration::from_secs(1));
    driver.jobs_are_frozen = true;
    driver.call(compaction(5, false)).unwrap().unwrap();
    driver.advance(Duration::from_secs(1));
    driver.call(compaction(8, false)).unwrap().unwrap();
    driver.advance(Duration::from_secs(1));
    driver.jobs_are_frozen = false;
    let ended = |driver: &mut Driver| {
        let texts = driver.log_texts();
        let ended = texts
            .iter()
            .filter(|text| *text == "finished scheduled compaction");
        ended.count() == 2
    };
    assert!(driver.advance_until(ended));
}

fn revision(answer: Option<Result<bytes::Bytes, api::error::Status>>) -> i64 {
    let bytes = answer.expect("an answer").expect("a good one");
    let response = PutResponse::decode(bytes).expect("a put response");
    response.header.expect("a header").revision
}

fn values(driver: &Driver, key: &str) -> Vec<String> {
    let view = driver.member.views.load();
    let options = mvcc::RangeOptions {
        key: key.as_bytes(),
        range_end: &[],
        ..mvcc::RangeOptions::default()
    };
    let result = view.range(&options, mvcc::Wait::Block).expect("readable");
    let kvs = result.kvs.into_iter();
    kvs.map(|kv| {
        let kv = api::mvccpb::KeyValue::decode(kv).expect("a stored pair");
        String::from_utf8_lossy(&kv.value).into_owned()
    })
    .collect()
}

fn no_space(member_id: u64, action: AlarmAction) -> InternalRaftRequest {
    InternalRaftRequest {
        alarm: Some(AlarmRequest {
            action: action.into(),
            member_id,
            alarm: AlarmType::Nospace.into(),
        }),
        ..InternalRaftRequest::default()
    }
}

#[test]
fn a_member_removes_its_own_alarm_when_there_is_space() {
    for (quota_backend_bytes, auto_disarm, is_removed) in [
        (1 << 20, true, true),
        (1 << 20, false, false),
        (8192, true, false),
    ] {
        let config = Config {
            quota_backend_bytes,
            auto_disarm,
            ..config()
        };
        let mut driver = Driver::open(&MemDisk::new().shared(), &config, 1).unwrap();
        assert!(driver.until_ready());
        let own = driver.member.fronts[0].config.member_id.0;
        for member in [own, 0] {
            driver
                .call(no_space(member, AlarmAction::Activate))
                .unwrap()
                .unwrap();
        }
        let raised = |driver: &Driver| {
            let info = driver.member.shared.cluster_info();
            let members = info.alarms.iter().map(|alarm| alarm.member_id);
            members.collect::<Vec<u64>>()
        };
        driver.advance(Duration::from_secs(9));
        assert_eq!(raised(&driver), [0, own], "not before 10 seconds");
        driver.advance(Duration::from_secs(11));
        let expected = if is_removed { vec![0] } else { vec![0, own] };
        assert_eq!(raised(&driver), expected, "{quota_backend_bytes} {auto_disarm}");
    }
}

#[test]
fn no_alarm_is_removed_while_a_member_is_corrupt() {
    let config = Config {
        auto_disarm: true,
        ..config()
    };
    let mut driver = Driver::open(&MemDisk::new().shared(), &config, 1).unwrap();
    assert!(driver.until_ready());
    for kind in [AlarmType::Nospace, AlarmType::Corrupt] {
        let mut request = no_space(driver.member.shared.member_id.0, AlarmAction::Activate);
        request.alarm.as_mut().unwrap().alarm = kind.into();
        driver.call(request).unwrap().unwrap();
    }
    driver.advance(Duration::from_secs(60));
    assert_eq!(driver.member.shared.cluster_info().alarms.len(), 2);
}

/// The threads that serve clients can't write to the log, so the apply stage logs the quota alarm. It must do so once
/// each time the alarm is raised.
#[test]
fn an_exhausted_quota_is_logged_once() {
    let mut driver = Driver::open(&MemDisk::new().shared(), &config(), 1).unwrap();
    assert!(driver.until_ready());
    let own = driver.member.fronts[0].config.member_id.0;
    let mut lines_after = |member, action| {
        driver.call(no_space(member, action)).unwrap().unwrap();
        let texts = driver.log_texts();
        let is_told = |text: &&String| *text == "database space exceeded; raising the alarm";
        texts.iter().filter(is_told).count()
    };
    assert_eq!(lines_after(own + 1, AlarmAction::Activate), 0);
    assert_eq!(lines_after(own, AlarmAction::Activate), 1);
    assert_eq!(lines_after(own, AlarmAction::Activate), 1);
    assert_eq!(lines_after(own, AlarmAction::Deactivate), 1);
    assert_eq!(lines_after(own, AlarmAction::Activate), 2);
}

#[test]
fn a_member_starts_writes_stops_and_starts_again() {
    check_life(&MemDisk::new().shared(), &config());
    let dir = tempfile::tempdir().expect("a directory");
    let real = Config {
        data_dir: dir.path().join("default.etcd"),
        ..config()
    };
    check_life(&(Arc::new(disk::RealDisk) as Arc<dyn Disk>), &real);
}

fn check_life(disk: &Arc<dyn Disk>, config: &Config) {
    let mut driver = Driver::open(disk, config, 1).expect("a new member");
    assert!(driver.until_ready());
    // The cluster and storage versions must be known as soon as the member is ready, because a client may ask for them
    // immediately.
    let info = driver.member.shared.cluster_info();
    assert!(info.cluster_version.is_some() && info.storage_version.is_some());
    assert_eq!(revision(driver.call(put("a", "1"))), 2);
    assert_eq!(revision(driver.call(put("b", "2"))), 3);
    driver.advance(Duration::from_secs(5));
    let info = driver.member.shared.cluster_info();
    assert_eq!(
        info.cluster_version.map(|v| v.to_string()).as_deref(),
        Some("3.7.0")
    );
    assert_eq!(
        info.storage_version.map(|v| v.to_string()).as_deref(),
        Some("3.7.0")
    );
    assert_eq!(info.members.len(), 1);
    assert_eq!(info.members[0].id, MemberId(0x8e9e_05c5_2164_694d));
    assert_eq!(info.members[0].client_urls, ["http://localhost:2379"]);
    assert!(driver.member.shared.raft_status.read_index().is_some());
    driver.stop();

    for round in 0..3 {
        let mut driver = Driver::open(disk, config, 2).expect("the member");
        assert_eq!(values(&driver, "a"), ["1"]);
        assert!(driver.until_ready());
        let expected = 4 + round;
        assert_eq!(revision(driver.call(put("c", round.to_string()))), expected);
        assert_eq!(values(&driver, "c"), [round.to_string()]);
        driver.stop();
    }
}

#[test]
fn acknowledged_writes_survive_a_kill() {
    let disk = MemDisk::new();
    let mut driver = Driver::open(&disk.shared(), &config(), 1).expect("a new member");
    driver.until_ready();
    for n in 0..50 {
        assert_eq!(revision(driver.call(put("a", n.to_string()))), 2 + n);
    }
    drop(driver);
    let after = disk.crash(7, disk::mem::CrashMode::LoseUnsynced);
    let mut driver = Driver::open(&after.shared(), &config(), 2).expect("the member");
    driver.until_ready();
    assert_eq!(values(&driver, "a"), ["49"]);
    assert_eq!(revision(driver.call(put("b", "x"))), 52);
}

/// The member restarts twice without writing a request to the WAL, so a stored lease ID is the only record of the IDs
/// that were used before. Both new processes must pick IDs above that lease ID. Their IDs must also differ from each
/// other, or a client could receive the response to a request that the previous process had forwarded.
#[test]
fn each_process_has_its_own_ids_above_existing_leases_after_the_clock_was_set_back() {
    let disk = MemDisk::new().shared();
    let mut driver = Driver::open(&disk, &config(), 1).unwrap();
    assert!(driver.until_ready());
    let of_lease = |id: u64| (id & i64::MAX as u64) as i64;
    let id = of_lease(driver.next_id() + (1 << 40));
    driver.call(grant(id, 1000)).unwrap().unwrap();
    driver.advance(Duration::from_secs(1));
    drop(driver);
    let [first, second] =
        [1, 2].map(|seed| of_lease(Driver::open(&disk, &config(), seed).unwrap().next_id()));
    assert!(first.min(second) > id);
    assert!(first.abs_diff(second) > 1 << 16, "{first:x} and {second:x}");
}

#[test]
fn compactions_lease_expiry_and_snapshots_need_no_client() {
    let disk = MemDisk::new();
    let config = Config {
        snapshot_count: 20,
        ..config()
    };
    let mut driver = Driver::open(&disk.shared(), &config, 1).expect("a new member");
    driver.until_ready();
    driver.call(grant(7, 3)).expect("an answer").expect("granted");
    let mut with_lease = put("leased", "x");
    with_lease.put.as_mut().expect("a put").lease = 7;
    revision(driver.call(with_lease));
    for n in 0..100 {
        revision(driver.call(put("a", n.to_string())));
    }
    driver
        .call(compaction(50, true))
        .expect("an answer")
        .expect("compacted");
    assert!(
        driver
            .log_texts()
            .contains(&"finished scheduled compaction".to_owned())
    );
    // Leases stand still while the member is fenced, and then start afresh.
    for (is_fenced, seconds) in [(true, 10), (false, 2)] {
        driver.member.shared.set_fenced(is_fenced);
        driver.advance(Duration::from_secs(seconds));
    }
    assert_eq!(values(&driver, "leased"), ["x"]);
    driver.advance(Duration::from_secs(6));
    assert_eq!(values(&driver, "leased"), Vec::<String>::new());
    assert!(driver.log_texts().contains(&"saved snapshot to disk".to_owned()));
    let names = disk.list(&config.snap_dir()).expect("a directory");
    assert!(
        names.iter().any(|entry| entry.name.ends_with(".snap")),
        "{names:?}"
    );
    driver.stop();
    let mut driver = Driver::open(&disk.shared(), &config, 1).expect("the member");
    driver.until_ready();
    assert_eq!(values(&driver, "a"), ["99"]);
}

#[test]
fn one_spare_segment_is_created_at_a_time() {
    let disk = MemDisk::new();
    let config = Config {
        segment_bytes: 5_000,
        ..config()
    };
    for seed in 0..20 {
        let mut driver = Driver::open(&disk.shared(), &config, seed).expect("a member");
        driver.until_ready();
        for n in 0..20 {
            driver
                .call(put("a", "x".repeat(100 * n)))
                .expect("an answer")
                .expect("a good one");
        }
        let texts = driver.log_texts();
        assert!(texts.iter().any(|text| text == "created a new WAL segment"));
        assert!(!texts.iter().any(|text| text.contains("failed")), "{texts:?}");
        driver.stop();
    }
}
