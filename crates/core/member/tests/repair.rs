//! A running member replaces its damaged data file with a good copy, while writes, renewals and snapshots keep arriving.

use std::time::Duration;

use api::etcdserverpb::{AuthUserAddRequest, Compare, InternalRaftRequest, TxnRequest, compare};
use api::membershippb::{ClusterVersionSetRequest, DowngradeInfoSetRequest};
use disk::mem::{CrashMode, MemDisk};
use disk::{Disk, Open};
use member::{ApplyRequest, Config, JobKind, Router, ToApply};

use crate::driver::requests::{grant, put_sized};
use crate::driver::trio::{Trio, others};
use crate::driver::{Driver, config, hash};

const SECOND: Duration = Duration::from_secs(1);

/// Writes one value that fills several pages. The spacers keep later writes off those pages.
pub fn large_value() -> impl Iterator<Item = InternalRaftRequest> {
    let spacers = (0..6).map(|_| put_sized("spacer", 3000));
    [put_sized("large", 20_000)].into_iter().chain(spacers)
}

/// Flips a bit in every page that the large value fills.
fn flip_large_value(disk: &MemDisk, config: &Config) {
    let file = disk.open(&config.db_path(), Open::Read).unwrap();
    for offset in (0..file.len().unwrap()).step_by(4096) {
        let mut page = [0; 4096];
        file.read_at(&mut page, offset).unwrap();
        if page == [b'x'; 4096] {
            disk.flip(&config.db_path(), offset, 1).unwrap();
        }
    }
}

/// Damages a member, and waits for a scrub to notice.
pub fn damage(trio: &mut Trio, at: usize) {
    flip_large_value(&trio.disks[at], &trio.configs[at]);
    trio.until("a scrub finds the damage", |trio| {
        trio.logged(at, "the data file is damaged") == 1
    });
}

fn start() -> (Trio, usize) {
    let mut trio = Trio::start(|config| {
        config.data_check_interval = SECOND;
        (config.snapshot_count, config.snapshot_catchup_entries) = (10, 2);
    });
    let leader = trio.leader();
    large_value().for_each(|request| trio.call(leader, request));
    trio.pass(SECOND);
    (trio, leader)
}

/// Copies the data file of `source` to the disk of the member that has `config`.
fn copy_of(source: &Driver, disk: &MemDisk, config: &Config) -> ToApply {
    let chunks = source.member.views.load().db.stream().into_chunks();
    let path = config.snap_dir().join("db.tmp.copy");
    let file = disk.open(&path, Open::Truncate).unwrap();
    (file.write_at(&Vec::from_iter(chunks.map(Result::unwrap)).concat(), 0)).unwrap();
    ToApply::Repair(path)
}

fn begin(trio: &mut Trio, at: usize, source: usize) {
    let copy = copy_of(&trio.members[source], &trio.disks[at], &trio.configs[at]);
    trio.members[at].queues.to_apply(copy);
}

fn result(trio: &mut Trio, at: usize) -> Result<(), String> {
    trio.members[at].frozen_jobs = None;
    trio.until("the repair ends", |trio| {
        trio.members[at].queues.repaired.borrow().is_some()
    });
    trio.members[at].queues.repaired.take().unwrap()
}

fn assert_is_sound(trio: &mut Trio, at: usize) {
    for _ in ["running", "restarted"] {
        trio.pass(5 * SECOND);
        trio.call(at, put_sized("after", 10));
        trio.pass(SECOND);
        let views = [at, others(at)[0]].map(|at| trio.members[at].member.views.load());
        assert!(views[0].db.damage().is_none());
        assert_eq!(views[0].revision, views[1].revision);
        assert_eq!(hash(&views[0]), hash(&views[1]));
        drop(views);
        trio.restart(at);
    }
}

#[test]
fn a_leader_serves_during_every_step_of_its_repair_and_keeps_its_timers() {
    let (mut trio, leader) = start();
    damage(&mut trio, leader);
    trio.call(leader, grant(1, 100));
    trio.members[leader].frozen_jobs = Some(JobKind::Repair);
    begin(&mut trio, leader, others(leader)[0]);
    (0..18).for_each(|_| trio.call(leader, put_sized("meanwhile", 1 << 20)));

    // That is too much to keep in memory, so the copy has it before the exchange begins.
    trio.members[leader].frozen_jobs = Some(JobKind::Exchange);
    trio.until("the exchange", |trio| {
        trio.members[leader].has_job(JobKind::Exchange)
    });
    let copy = trio.configs[leader].snap_dir().join("db.tmp.copy");
    assert!(trio.disks[leader].metadata(&copy).unwrap().unwrap().len > 18 << 20);
    trio.call(leader, put_sized("during the exchange", 10));
    trio.pass(5 * SECOND);

    assert_eq!(result(&mut trio, leader), Ok(()));
    assert_eq!(trio.leader(), leader);
    assert!(trio.remaining(leader, 1).is_some_and(|left| left <= 95));
    assert_is_sound(&mut trio, leader);
}

/// etcd refuses a directory without a data file, or with one that is older than the newest snapshot.
#[test]
fn a_crash_during_the_exchange_leaves_a_data_file_that_is_new_enough() {
    for seed in 0..40 {
        let (mut trio, leader) = start();
        damage(&mut trio, leader);
        trio.members[leader].frozen_jobs = Some(JobKind::Repair);
        begin(&mut trio, leader, others(leader)[0]);
        (0..15).for_each(|_| trio.call(leader, put_sized("meanwhile", 10)));
        trio.members[leader].frozen_jobs = Some(JobKind::Exchange);
        trio.until("the exchange", |trio| {
            trio.members[leader].has_job(JobKind::Exchange)
        });
        let (disk, config) = (trio.disks[leader].clone(), trio.configs[leader].clone());
        disk.stop_at(disk.steps() + 1 + seed % 3);
        trio.members[leader].frozen_jobs = None;
        trio.members[leader].turn();
        let disk = disk.crash(seed, CrashMode::Torn);
        assert!(disk.metadata(&config.db_path()).unwrap().is_some(), "seed {seed}");
        let db = bbolt::Db::open(&disk.shared(), &config.db_path(), Default::default()).unwrap();
        let (index, _) = mvcc::schema::consistent_index(&db.snapshot()).unwrap();
        let (snapshots, _) = wal::valid_snapshot_records(&disk, &config.wal_dir()).unwrap();
        assert!(
            snapshots.iter().all(|snapshot| snapshot.index <= index),
            "seed {seed}"
        );
    }
}

#[test]
fn the_exchange_waits_for_a_commit_of_the_damaged_file() {
    let (mut trio, leader) = start();
    let [at, _] = others(leader);
    damage(&mut trio, at);
    trio.members[at].file_is_frozen = true;
    trio.call(at, put_sized("stuck", 10));
    trio.pass(SECOND);
    begin(&mut trio, at, leader);
    trio.pass(SECOND);
    trio.call(at, put_sized("meanwhile", 10));
    assert_eq!(*trio.members[at].queues.repaired.borrow(), None);
    trio.members[at].file_is_frozen = false;
    assert_eq!(result(&mut trio, at), Ok(()));
    assert_is_sound(&mut trio, at);
}

#[test]
fn a_copy_that_is_ahead_waits_for_the_entries_or_gives_way_to_a_snapshot() {
    for (missed, is_installed) in [(1, true), (40, false)] {
        let (mut trio, leader) = start();
        let [at, third] = others(leader);
        damage(&mut trio, at);
        trio.cut.extend([(leader, at), (third, at)]);
        // After a minute, the leader no longer keeps entries for an absent member.
        trio.pass(70 * SECOND);
        (0..missed).for_each(|_| trio.call(leader, put_sized("missed", 10)));
        trio.pass(SECOND);
        begin(&mut trio, at, leader);
        trio.pass(SECOND);
        assert_eq!(*trio.members[at].queues.repaired.borrow(), None);
        trio.cut.clear();
        assert_eq!(result(&mut trio, at).is_ok(), is_installed);
        assert_is_sound(&mut trio, at);
    }
}

/// An entry that changes no row needs no commit, which would have to wait for the WAL too.
#[test]
fn a_copy_is_not_installed_before_the_wal_has_its_last_entry() {
    let (mut trio, leader) = start();
    let [at, _] = others(leader);
    damage(&mut trio, at);
    trio.members[at].wal_is_frozen = true;
    let txn = Some(TxnRequest::default());
    trio.call(
        leader,
        InternalRaftRequest {
            txn,
            ..Default::default()
        },
    );
    trio.members[leader].ask(|id| ApplyRequest::Pin { id });
    trio.pass(SECOND / 2);
    begin(&mut trio, at, leader);
    trio.pass(SECOND / 4);
    assert_eq!(*trio.members[at].queues.repaired.borrow(), None);
    trio.members[at].wal_is_frozen = false;
    assert_eq!(result(&mut trio, at), Ok(()));
}

#[test]
fn a_member_goes_on_with_its_damaged_file_if_the_exchange_fails() {
    let (mut trio, leader) = start();
    damage(&mut trio, leader);
    trio.members[leader].frozen_jobs = Some(JobKind::Exchange);
    begin(&mut trio, leader, others(leader)[0]);
    trio.until("the exchange", |trio| {
        trio.members[leader].has_job(JobKind::Exchange)
    });
    let (disk, snap_dir) = (trio.disks[leader].clone(), trio.configs[leader].snap_dir());
    disk.remove_file(&snap_dir.join("db.tmp.copy")).unwrap();
    assert!(result(&mut trio, leader).is_err());
    let snapshots = trio.logged(leader, "triggering snapshot");
    (0..15).for_each(|_| trio.call(leader, put_sized("meanwhile", 10)));
    trio.pass(SECOND);
    assert!(trio.logged(leader, "triggering snapshot") > snapshots);
    begin(&mut trio, leader, others(leader)[0]);
    assert_eq!(result(&mut trio, leader), Ok(()));
    assert_is_sound(&mut trio, leader);
}

#[test]
fn a_copy_does_not_take_the_last_of_the_disk() {
    let (mut trio, leader) = start();
    let [at, _] = others(leader);
    damage(&mut trio, at);
    let copy = copy_of(&trio.members[leader], &trio.disks[at], &trio.configs[at]);
    (0..16).for_each(|_| trio.call(at, put_sized("meanwhile", 1 << 19)));
    trio.pass(5 * SECOND);
    // These writes would fit into the copy, but would leave little for the WAL.
    trio.disks[at].set_space(Some(trio.disks[at].used_bytes() + (9 << 20)));
    trio.members[at].queues.to_apply(copy);
    assert!(result(&mut trio, at).is_err_and(|reason| reason.contains("would stay free")));
}

#[test]
fn a_repair_settles_no_dispute() {
    let (mut trio, leader) = start();
    let [at, third] = others(leader);
    let (member, opponent) = (trio.id(at), trio.id(third));
    let dispute = doubts::Doubt::Disputed { member, opponent };
    doubts::add(&trio.disks[at], &trio.configs[at].data_dir, dispute).unwrap();
    trio.paused.insert(third);
    trio.cut.extend([(at, leader), (leader, at)]);
    let copy = copy_of(&trio.members[at], &trio.disks[at], &trio.configs[at]);
    let ToApply::Repair(path) = copy else {
        unreachable!()
    };
    // A start would remove the copy.
    let kept = path.with_file_name("kept");
    trio.disks[at].rename(&path, &kept).unwrap();
    trio.restart(at);
    damage(&mut trio, at);
    trio.members[at].queues.to_apply(ToApply::Repair(kept));
    assert_eq!(result(&mut trio, at), Ok(()));
    trio.pass(70 * SECOND);
    assert_eq!(trio.members[at].member.shared.counters.data_differs.get(), 1);
}

/// A watch of a deleted user must not go on with the rights of a new user who has the same name.
#[test]
fn a_member_remembers_when_its_users_were_added() {
    let (mut trio, leader) = start();
    let auth_user_add = Some(AuthUserAddRequest {
        name: "user".into(),
        hashed_password: "I3B3".into(),
        ..Default::default()
    });
    trio.call(
        leader,
        InternalRaftRequest {
            auth_user_add,
            ..Default::default()
        },
    );
    trio.pass(SECOND);
    damage(&mut trio, leader);
    begin(&mut trio, leader, others(leader)[0]);
    assert_eq!(result(&mut trio, leader), Ok(()));
    let view = trio.members[leader].member.views.load();
    let earlier = state_machine::Caller {
        user: "user".into(),
        revision: 1,
    };
    assert!(
        state_machine::Shared::of(&view)
            .unwrap()
            .auth
            .has_replaced(&earlier)
    );
}

/// With nobody to hand over to, a sidelined member stays the leader, and has to take up its duties again.
#[test]
fn a_sidelined_leader_comes_back_with_the_skipped_entries_but_without_its_tokens() {
    let (disk, mut config) = (MemDisk::new(), config());
    config.page_cache_bytes_max = 0;
    let mut driver = Driver::open(&disk.shared(), &config, 1).unwrap();
    assert!(driver.until_ready());
    for request in large_value() {
        driver.call(request).unwrap().unwrap();
    }
    driver.stop();
    let mut driver = Driver::open(&disk.shared(), &config, 2).unwrap();
    assert!(driver.until_ready());
    let copy = copy_of(&driver, &disk, &config);
    flip_large_value(&disk, &config);
    driver.propose(InternalRaftRequest {
        txn: Some(TxnRequest {
            compare: vec![Compare {
                key: "large".into(),
                target: compare::CompareTarget::Value.into(),
                target_union: Some(compare::TargetUnion::Value("other".into())),
                ..Compare::default()
            }],
            ..TxnRequest::default()
        }),
        ..InternalRaftRequest::default()
    });
    driver.propose(grant(1, 5));
    driver.propose(InternalRaftRequest {
        downgrade_info_set: Some(DowngradeInfoSetRequest {
            enabled: true,
            ver: "3.6.0".into(),
        }),
        ..Default::default()
    });
    driver.propose(InternalRaftRequest {
        cluster_version_set: Some(ClusterVersionSetRequest { ver: "3.6.0".into() }),
        ..Default::default()
    });
    driver.advance(SECOND);
    assert!(driver.member.shared.is_sidelined());
    let shared = driver.member.shared.clone();
    shared.tokens.grant("user".into(), "token".into(), driver.now);
    driver.queues.to_apply(copy);
    driver.advance(SECOND);
    assert!(!shared.is_sidelined());
    assert!(
        driver
            .log_texts()
            .concat()
            .contains("the cluster version went down")
    );
    assert_eq!(shared.tokens.use_token("token", driver.now), None);
    assert_eq!(driver.member.leases().iter().count(), 1);
    assert!(driver.advance_until(|driver| driver.member.leases().iter().count() == 0));
}
