//! A follower receives a snapshot while a commit, a defragmentation, a compaction or another installation is under way.

use std::path::{Path, PathBuf};
use std::time::Duration;

use api::raftpb::{ConfChange, ConfChangeType};
use disk::Disk;
use disk::mem::{CrashMode, MemDisk};
use member::frontend::{ApplyRequest, RaftRequest};
use member::{Config, Router, ToPeer, ToRaft};
use types::{LogIndex, MemberId, Revision};

use crate::driver::requests::{compaction, put_sized};
use crate::driver::trio::{Trio, others};
use crate::driver::{Driver, hash};

const SECOND: Duration = Duration::from_secs(1);

/// Keeps so few entries in memory that a follower which misses some receives a snapshot.
fn short_logs(config: &mut Config) {
    config.snapshot_count = 10;
    config.snapshot_catchup_entries = 2;
}

fn write(trio: &mut Trio, at: usize) {
    (0..40).for_each(|n| trio.call(at, put_sized(&format!("k{n}"), 10)));
}

fn transfer(trio: &mut Trio, from: usize, to: usize) {
    let id = trio.id(to);
    let ask = ToRaft::Requests(vec![RaftRequest::TransferLeader { to: id }]);
    trio.members[from].queues.to_raft(ask);
    trio.until("the other one leads", |trio| {
        trio.leader_of(from) == Some(to) && trio.leader_of(to) == Some(to)
    });
}

/// The number of data files that member `at` has received in snapshots but hasn't installed yet.
fn received(trio: &Trio, at: usize) -> usize {
    let names = trio.disks[at].list(&trio.configs[at].snap_dir()).unwrap();
    let is_received = |name: &str| name.ends_with(".snap.db");
    names.iter().filter(|entry| is_received(&entry.name)).count()
}

fn received_path(trio: &Trio, at: usize) -> PathBuf {
    let snap_dir = trio.configs[at].snap_dir();
    let names = trio.disks[at].list(&snap_dir).unwrap();
    let mut received = names.iter().filter(|entry| entry.name.ends_with(".snap.db"));
    snap_dir.join(&received.next().unwrap().name)
}

/// The consistent index of a data file.
fn index(disk: &MemDisk, path: &Path) -> LogIndex {
    let db = bbolt::Db::open(&disk.shared(), path, bbolt::Options::default()).unwrap();
    mvcc::schema::consistent_index(&db.snapshot()).unwrap().0
}

fn set_index(disk: &MemDisk, path: &Path, index: LogIndex) {
    let db = bbolt::Db::open(&disk.shared(), path, bbolt::Options::default()).unwrap();
    let mut batch = bbolt::Batch::new();
    let index = index.0.to_be_bytes().to_vec();
    batch.put(b"meta", b"consistent_index".as_slice().into(), index.into());
    db.commit(&batch).unwrap();
}

/// While a follower is slowly installing a snapshot, a new leader takes over. That leader no longer has the entries
/// that follow the snapshot, so it sends a second snapshot.
#[test]
fn a_newer_snapshot_may_arrive_during_an_installation() {
    let mut trio = Trio::start(short_logs);
    let first = trio.leader();
    let [behind, second] = others(first);
    trio.paused.insert(behind);
    write(&mut trio, first);
    trio.paused.remove(&behind);
    trio.members[behind].jobs_are_frozen = true;
    let arrived = |trio: &Trio| trio.logged(behind, "applying snapshot");
    trio.until("a snapshot arrives", |trio| arrived(trio) == 1);
    trio.pass(SECOND);

    trio.paused.insert(behind);
    transfer(&mut trio, first, second);
    write(&mut trio, second);
    trio.paused.remove(&behind);
    trio.until("a newer snapshot arrives", |trio| arrived(trio) == 2);
    trio.pass(SECOND);
    assert_eq!(received(&trio, behind), 2);

    trio.members[behind].jobs_are_frozen = false;
    trio.until("it catches up", |trio| {
        let applied = |at: usize| trio.members[at].member.shared.applied();
        applied(behind) == applied(second)
    });
    trio.call(behind, put_sized("after", 10));
    trio.pass(SECOND);
    let views = [second, behind].map(|at| trio.members[at].member.views.load());
    assert_eq!(views[0].revision, views[1].revision);
    assert_eq!(hash(&views[0]), hash(&views[1]));
    assert_eq!(trio.logged(behind, "applied snapshot"), 1);
    assert_eq!(received(&trio, behind), 0);
    let (disk, path) = (trio.disks[behind].clone(), trio.configs[behind].db_path());
    drop((views, trio));
    let db = bbolt::Db::open(&disk.shared(), &path, bbolt::Options::default()).unwrap();
    assert!(db.check().is_empty());
}

/// Guards against a busy loop in which the apply stage keeps waking up with nothing to do.
#[test]
fn a_member_sleeps_while_a_compaction_waits_for_an_installation() {
    let mut trio = Trio::start(|config| {
        short_logs(config);
        config.compaction_batch_limit = 1;
        config.compaction_sleep_interval = SECOND;
    });
    let leader = trio.leader();
    let [behind, _] = others(leader);
    write(&mut trio, leader);
    trio.call(leader, compaction(30, false));
    trio.pass(SECOND / 2);
    trio.paused.insert(behind);
    write(&mut trio, leader);
    trio.members[behind].jobs_are_frozen = true;
    trio.paused.remove(&behind);
    trio.until("a snapshot arrives", |trio| {
        trio.logged(behind, "applying snapshot") == 1
    });
    // This call would hang if the member were stuck in a busy loop.
    trio.pass(2 * SECOND);
    trio.members[behind].jobs_are_frozen = false;
    trio.until("it is installed", |trio| {
        trio.logged(behind, "applied snapshot") == 1
    });
}

/// A member must stop if the data file that it receives is older than the snapshot's index, because installing that
/// file would silently lose the entries in between.
#[test]
fn a_received_data_file_that_is_too_old_ends_the_member() {
    let mut trio = Trio::start(short_logs);
    let leader = trio.leader();
    let [behind, _] = others(leader);
    trio.paused.insert(behind);
    write(&mut trio, leader);
    trio.paused.remove(&behind);
    trio.members[behind].jobs_are_frozen = true;
    trio.until("a snapshot arrives", |trio| received(trio, behind) == 1);

    let path = received_path(&trio, behind);
    set_index(&trio.disks[behind], &path, LogIndex(7));

    trio.members[behind].jobs_are_frozen = false;
    let driver = &mut trio.members[behind];
    assert!(!driver.advance_until(|_| false));
    let fatal = driver.queues.fatal.borrow().clone().unwrap().to_string();
    assert!(
        fatal.contains("/data/member/snap/db") && fatal.contains("is at index 7, and should be at"),
        "{fatal}"
    );
}

/// A member crashes after recording a received snapshot in its WAL, but before installing the snapshot's data file. The
/// next start must finish the installation if that file is at the snapshot's index. If the file is older, the start
/// must fail, because entries would be missing.
#[test]
fn a_start_installs_a_received_data_file_at_the_index_of_its_snapshot_record() {
    let mut trio = Trio::start(short_logs);
    let leader = trio.leader();
    let [behind, _] = others(leader);
    trio.paused.insert(behind);
    write(&mut trio, leader);
    trio.paused.remove(&behind);
    trio.members[behind].jobs_are_frozen = true;
    trio.until("a snapshot arrives", |trio| {
        trio.logged(behind, "applying snapshot") == 1
    });
    trio.pass(SECOND);
    let path = received_path(&trio, behind);
    let config = trio.configs[behind].clone();
    // Returns a copy of the disk as a power failure at this moment would leave it.
    let left = || trio.disks[behind].crash(1, CrashMode::LoseUnsynced);
    let disk = left();
    let mark = index(&disk, &path);
    assert!(mark > LogIndex(40) && index(&disk, &config.db_path()) < mark);
    let driver = Driver::open(&disk.shared(), &config, 1).unwrap();
    assert_eq!(driver.member.shared.applied(), mark);
    assert_eq!(driver.member.views.load().revision, Revision(41));
    drop(driver);
    assert_eq!(index(&disk, &config.db_path()), mark);

    for too_old in [mark - 1, LogIndex(7), LogIndex::ZERO] {
        let disk = left();
        let before = index(&disk, &config.db_path());
        set_index(&disk, &path, too_old);
        let refused = Driver::open(&disk.shared(), &config, 1)
            .err()
            .unwrap()
            .to_string();
        let words = format!(
            "database file ({} index {too_old}) does not match with snapshot (index {mark})",
            path.display()
        );
        assert!(refused.contains(&words), "{refused}");
        // The failed start must have left both data files as they were.
        assert_eq!(index(&disk, &config.db_path()), before);
        assert_eq!(index(&disk, &path), too_old);
    }
}

/// Checks that a snapshot install waits for another operation on the old data file. `begin` starts that operation and
/// blocks it, and `end` lets it continue.
fn check_waits(begin: fn(&mut Trio, usize, usize), end: fn(&mut Trio, usize)) {
    for seed in 0..8 {
        let mut trio = Trio::start_with(seed, short_logs);
        let leader = trio.leader();
        let [behind, _] = others(leader);
        write(&mut trio, leader);
        trio.pass(SECOND);
        begin(&mut trio, leader, behind);
        trio.paused.insert(behind);
        write(&mut trio, leader);
        trio.paused.remove(&behind);
        trio.until("a snapshot arrives", |trio| {
            trio.logged(behind, "applying snapshot") == 1
        });
        trio.pass(SECOND);
        assert_eq!(trio.logged(behind, "applied snapshot"), 0, "seed {seed}");
        assert!(
            !trio.members[behind].has_job(member::JobKind::Install),
            "seed {seed}"
        );
        end(&mut trio, behind);
        trio.until("it catches up", |trio| {
            let applied = |at: usize| trio.members[at].member.shared.applied();
            applied(behind) == applied(leader)
        });
        assert_eq!(trio.logged(behind, "applied snapshot"), 1, "seed {seed}");
        trio.call(behind, put_sized("after", 10));
        trio.pass(SECOND);
        let views = [leader, behind].map(|at| trio.members[at].member.views.load());
        assert_eq!(hash(&views[0]), hash(&views[1]), "seed {seed}");
        let (disk, path) = (trio.disks[behind].clone(), trio.configs[behind].db_path());
        drop((views, trio));
        let db = bbolt::Db::open(&disk.shared(), &path, bbolt::Options::default()).unwrap();
        assert!(db.check().is_empty(), "seed {seed}");
    }
}

#[test]
fn an_installation_waits_for_the_commit_in_flight() {
    let begin = |trio: &mut Trio, leader: usize, behind: usize| {
        trio.members[behind].file_is_frozen = true;
        trio.call(leader, put_sized("last", 10));
        trio.until("a commit is out", |trio| trio.members[behind].is_committing());
    };
    check_waits(begin, |trio, behind| trio.members[behind].file_is_frozen = false);
}

#[test]
fn an_installation_waits_for_a_compaction_scan() {
    let begin = |trio: &mut Trio, leader: usize, behind: usize| {
        trio.members[behind].jobs_are_frozen = true;
        trio.call(leader, compaction(20, false));
        trio.until("a step is out", |trio| trio.members[behind].jobs() > 0);
    };
    check_waits(begin, |trio, behind| {
        let driver = &mut trio.members[behind];
        assert_eq!(driver.jobs(), 1, "the snapshot is not opened at the same time");
        driver.jobs_are_frozen = false;
    });
}

/// A snapshot arrives during a defragmentation (etcd issue 20271). The member must not start a commit of the old data
/// file between the end of the defragmentation and the snapshot's installation, because the result of that commit would
/// be delivered to the newly installed store.
#[test]
fn no_commit_happens_between_a_defragmentation_and_an_installation() {
    let begin = |trio: &mut Trio, leader: usize, behind: usize| {
        trio.members[behind].jobs_are_frozen = true;
        trio.members[behind].ask(|id| ApplyRequest::Defragment { id });
        trio.until("the copy is begun", |trio| trio.members[behind].jobs() > 0);
        trio.call(leader, put_sized("last", 10));
    };
    check_waits(begin, |trio, behind| {
        let driver = &mut trio.members[behind];
        driver.file_is_frozen = true;
        driver.jobs_are_frozen = false;
        while driver.jobs() > 0 {
            driver.turn();
        }
        // The defragmentation has finished copying the data file. Pause the background jobs again before the received
        // snapshot is opened.
        driver.jobs_are_frozen = true;
        trio.pass(SECOND);
        trio.members[behind].jobs_are_frozen = false;
        trio.pass(SECOND);
        trio.members[behind].file_is_frozen = false;
    });
}

/// The follower applies the entry that adds a learner only after receiving a snapshot in which that learner is already
/// removed. Raft must keep the snapshot's membership.
#[test]
fn a_membership_change_before_a_received_snapshot_is_ignored() {
    const LEARNER: MemberId = MemberId(0xabc);
    let mut trio = Trio::start(short_logs);
    let leader = trio.leader();
    let [behind, _] = others(leader);
    let change = |trio: &mut Trio, kind: ConfChangeType| {
        let context = state_machine::ChangeContext {
            member: state_machine::Member {
                id: LEARNER,
                peer_urls: vec!["http://10.0.0.9:2380".into()],
                is_learner: true,
                ..state_machine::Member::default()
            },
            is_promote: false,
        };
        let change = ConfChange {
            id: Some(LEARNER.0),
            r#type: Some(kind as i32),
            node_id: Some(LEARNER.0),
            context: Some(context.to_json().into()),
        };
        let ask = RaftRequest::ProposeConfChange {
            id: LEARNER.0,
            change,
        };
        trio.members[leader].queues.to_raft(ToRaft::Requests(vec![ask]));
        trio.pass(SECOND);
    };
    let count = |trio: &Trio, at: usize| trio.members[at].member.shared.cluster_info().members.len();
    trio.members[behind].apply_is_frozen = true;
    change(&mut trio, ConfChangeType::ConfChangeAddLearnerNode);
    assert_eq!((count(&trio, leader), count(&trio, behind)), (4, 3));
    let cut = (0..3).flat_map(|at| [(at, behind), (behind, at)]);
    trio.cut.extend(cut);
    change(&mut trio, ConfChangeType::ConfChangeRemoveNode);
    assert_eq!(count(&trio, leader), 3);
    write(&mut trio, leader);
    trio.cut.clear();
    trio.until("a snapshot arrives", |trio| received(trio, behind) == 1);
    trio.pass(SECOND);
    trio.members[behind].apply_is_frozen = false;
    trio.until("it catches up", |trio| {
        let applied = |at: usize| trio.members[at].member.shared.applied();
        applied(behind) == applied(leader)
    });
    assert_eq!(trio.logged(behind, "added member"), 4, "the entry was applied");

    // Make the lagging member the leader, because its heartbeats then show which members its raft configuration
    // contains.
    transfer(&mut trio, leader, behind);
    trio.members[behind].queues.to_raft(ToRaft::Tick);
    while trio.members[behind].turn() {}
    let messages = trio.members[behind].queues.peers.borrow();
    let to = |id: MemberId| {
        let is_for = |sent: &&ToPeer| matches!(sent, ToPeer::Message(message) if message.to == id);
        messages.iter().filter(is_for).count()
    };
    assert!(to(trio.id(leader)) > 0);
    assert_eq!(to(LEARNER), 0);
}

#[test]
fn an_installed_snapshot_ends_the_lack_of_space_for_the_data_file() {
    let mut trio = Trio::start(|config| {
        short_logs(config);
        config.segment_bytes = wal::SEGMENT_BYTES;
    });
    let leader = trio.leader();
    let [behind, _] = others(leader);
    let disk = trio.disks[behind].clone();
    disk.set_space(Some(disk.used_bytes() + 40_000));
    let full = "no space for the data file; requests are refused until there is";
    trio.until("the disk is full", |trio| {
        trio.call(leader, put_sized("large", 500_000));
        trio.pass(SECOND / 5);
        trio.logged(behind, full) == 1
    });
    trio.paused.insert(behind);
    write(&mut trio, leader);
    disk.set_space(None);
    // Freeze the apply stage so that it does not retry the commit before the snapshot arrives.
    trio.members[behind].apply_is_frozen = true;
    trio.paused.remove(&behind);
    trio.until("a snapshot arrives", |trio| received(trio, behind) == 1);
    trio.pass(SECOND);
    trio.members[behind].apply_is_frozen = false;
    trio.until("it is installed", |trio| {
        trio.logged(behind, "applied snapshot") == 1
    });
    trio.settle();
    trio.call(behind, put_sized("after", 10));
    assert_eq!(trio.logged(behind, "there is space for the data file again"), 1);
}
