//! Tests the repair of data files whose member list disagrees with the raft configuration. Some etcd 3.5 releases left
//! such files behind. The tests use directories that etcd created.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::version::ReleaseLine;
use bbolt::{Batch, Db};
use disk::Disk;
use gocompat::log::LogLine;
use member::ToPeer;
use mvcc::schema;
use types::MemberId;

use crate::driver::requests::put;
use crate::driver::trio::Trio;
use crate::driver::{Driver, config_of, load_golden};

const A: MemberId = MemberId(0x60f9_8d3b_71ac_64f3);
const B: MemberId = MemberId(0x06cd_56ff_80cd_4b00);
const C: MemberId = MemberId(0xda22_26dc_de18_f0a5);
const ZOMBIE: MemberId = MemberId(0xdead);

const DB: &str = "/data/member/snap/db";

/// Loads a golden directory and overwrites the given members in its data file. Each row is `(id, is_learner)`.
fn load(name: &str, rows: &[(MemberId, bool)]) -> Arc<dyn Disk> {
    let disk = load_golden(name).shared();
    write_members(&disk, Path::new(DB), rows);
    disk
}

fn write_members(disk: &Arc<dyn Disk>, path: &Path, rows: &[(MemberId, bool)]) {
    let db = Db::open(disk, path, bbolt::Options::default()).unwrap();
    let members = schema::members(&db.snapshot()).unwrap();
    let mut batch = Batch::new();
    for &(id, is_learner) in rows {
        let member = schema::Member {
            id,
            peer_urls: Some(vec![format!("http://10.0.0.1:{}", id.0 % 1000)]),
            ..schema::Member::default()
        };
        let old = members.iter().find(|member| member.id == id);
        let member = schema::Member {
            is_learner,
            ..old.cloned().unwrap_or(member)
        };
        let key = format!("{id:x}");
        batch.put(schema::MEMBERS.as_bytes(), key.into(), member.to_json().into());
    }
    db.commit(&batch).unwrap();
}

/// The voters, learners and removed members in the data file.
fn stored(disk: &Arc<dyn Disk>) -> [Vec<MemberId>; 3] {
    let db = Db::open(disk, Path::new(DB), bbolt::Options::default()).unwrap();
    let rows = db.snapshot();
    let members = schema::members(&rows).unwrap();
    let of = |learners: bool| {
        let of_kind = members.iter().filter(|member| member.is_learner == learners);
        let mut ids: Vec<MemberId> = of_kind.map(|member| member.id).collect();
        ids.sort_unstable();
        ids
    };
    [of(false), of(true), schema::removed_members(&rows).unwrap()]
}

/// The voters and learners that clients see.
fn served(driver: &Driver) -> [Vec<MemberId>; 2] {
    let info = driver.member.shared.cluster_info();
    let of = |learners: bool| {
        let of_kind = info.members.iter().filter(|member| member.is_learner == learners);
        of_kind.map(|member| member.id).collect()
    };
    [of(false), of(true)]
}

/// Lets an election timeout pass. Returns the members that were asked for their votes.
fn asked_for_votes(driver: &mut Driver) -> Vec<MemberId> {
    driver.advance(Duration::from_secs(5));
    let mut asked: Vec<MemberId> = driver.queues.peers.borrow().iter().flat_map(asks).collect();
    asked.sort_unstable();
    asked.dedup();
    asked
}

fn asks(message: &ToPeer) -> Option<MemberId> {
    let ToPeer::Message(message) = message else {
        return None;
    };
    let asks = matches!(message.kind, raft::MessageKind::PreVote | raft::MessageKind::Vote);
    asks.then_some(message.to)
}

/// The members named in the first field of each log line whose message is `msg`.
fn logged_members(driver: &Driver, msg: &str) -> Vec<String> {
    let log = driver.queues.log.borrow();
    let of = |line: &LogLine| (line.msg == msg).then(|| line.fields[0].1.clone());
    let texts = log.iter().filter_map(of).map(|value| match value {
        gocompat::log::LogValue::Text(text) => text,
        value => panic!("{value:?}"),
    });
    texts.collect()
}

fn sorted<const N: usize>(mut ids: [MemberId; N]) -> Vec<MemberId> {
    ids.sort_unstable();
    ids.to_vec()
}

const PROMOTED: &str = "Syncing member in v3store";
const REMOVED: &str = "Removing zombie member from v3store";

/// In these golden directories, member B was promoted from learner to voter before the last snapshot, and member C
/// after it.
#[test]
fn etcd_19557_a_promoted_learner_is_a_voter_even_if_the_data_file_says_otherwise() {
    for line in [ReleaseLine::V3_5, ReleaseLine::V3_6] {
        for (name, others) in [("3.5-promoted-a", [B, C]), ("3.5-promoted-b", [A, C])] {
            let disk = load(name, &[(B, true), (C, true)]);
            assert_eq!(stored(&disk), [vec![A], sorted([B, C]), vec![]]);
            let mut driver = Driver::open(&disk, &config_of(line), 1).unwrap();
            assert_eq!(served(&driver), [sorted([A, B, C]), vec![]], "{name} as {line:?}");
            assert_eq!(logged_members(&driver, PROMOTED).len(), 2);
            // The member must campaign among all three voters, instead of leading alone or waiting forever as a
            // learner.
            assert_eq!(asked_for_votes(&mut driver), sorted(others), "{name} as {line:?}");
            assert_eq!(driver.member.shared.raft_status.leader(), MemberId::NONE);
            driver.stop();
            assert_eq!(stored(&disk), [sorted([A, B, C]), vec![], vec![]]);
            let driver = Driver::open(&disk, &config_of(line), 2).unwrap();
            assert!(logged_members(&driver, PROMOTED).is_empty());
        }
    }
}

/// etcd before 3.5.20 never updated a member in the data file, so the file lacks the names and client URLs that were
/// published later, and has the old peer URLs of a member that has moved.
#[test]
fn names_and_urls_are_taken_from_the_snapshot_and_the_wal_in_a_3_5_cluster() {
    let rows = |disk: &Arc<dyn Disk>| {
        let db = Db::open(disk, Path::new(DB), bbolt::Options::default()).unwrap();
        schema::members(&db.snapshot()).unwrap()
    };
    let disk = load("3.5-promoted-a", &[]);
    let expected = rows(&disk);
    let mut batch = Batch::new();
    for id in [A, B, C] {
        let member = schema::Member {
            id,
            peer_urls: Some(vec![format!("http://old:{}", id.0 % 1000)]),
            ..schema::Member::default()
        };
        batch.put(
            schema::MEMBERS.as_bytes(),
            format!("{id:x}").into(),
            member.to_json().into(),
        );
    }
    let db = Db::open(&disk, Path::new(DB), bbolt::Options::default()).unwrap();
    db.commit(&batch).unwrap();
    drop(db);
    Driver::open(&disk, &config_of(ReleaseLine::V3_5), 1)
        .unwrap()
        .stop();
    assert_eq!(rows(&disk), expected);
}

/// Without a snapshot, the promotions are found by reading the WAL from its first entry.
#[test]
fn promotions_are_found_without_a_snapshot() {
    const FIRST: MemberId = MemberId(11_662_769_606_973_678_950);
    let ids = stored(&load("3.7-three", &[]))[0].clone();
    let others: Vec<MemberId> = ids.iter().copied().filter(|id| *id != FIRST).collect();
    let disk = load("3.7-three", &[(others[0], true), (others[1], true)]);
    let mut driver = Driver::open(&disk, &config_of(ReleaseLine::V3_7), 1).unwrap();
    assert_eq!(served(&driver), [ids.clone(), vec![]]);
    assert_eq!(asked_for_votes(&mut driver), others);
    driver.stop();
    assert_eq!(stored(&disk), [ids, vec![], vec![]]);
}

#[test]
fn learners_without_a_promotion_stay_learners() {
    // Member C was added as a learner after the last snapshot. With `forgotten`, the data file also lists B as a
    // learner although B was promoted, which is a state that etcd 3.5.19 could leave behind.
    for forgotten in [false, true] {
        let disk = load("3.5-learner", &[(B, forgotten)]);
        let mut driver = Driver::open(&disk, &config_of(ReleaseLine::V3_5), 1).unwrap();
        assert_eq!(served(&driver), [sorted([A, B]), vec![C]]);
        let expected = match forgotten {
            true => vec![format!("{B:x}")],
            false => Vec::new(),
        };
        assert_eq!(logged_members(&driver, PROMOTED), expected);
        assert!(logged_members(&driver, REMOVED).is_empty());
        assert_eq!(asked_for_votes(&mut driver), [B]);
        driver.stop();
        assert_eq!(stored(&disk), [sorted([A, B]), vec![C], vec![]]);
    }
}

/// etcd 3.5 releases before 3.5.26 could leave a member in the data file that is no longer part of the cluster.
#[test]
fn members_missing_in_the_raft_configuration_are_removed() {
    let disk = load("3.5-promoted-a", &[(ZOMBIE, false)]);
    let mut driver = Driver::open(&disk, &config_of(ReleaseLine::V3_5), 1).unwrap();
    assert_eq!(served(&driver), [sorted([A, B, C]), vec![]]);
    assert_eq!(logged_members(&driver, REMOVED), [format!("{ZOMBIE:x}")]);
    assert_eq!(asked_for_votes(&mut driver), sorted([B, C]));
    driver.stop();
    assert_eq!(stored(&disk), [sorted([A, B, C]), vec![], vec![ZOMBIE]]);
}

/// A snapshot sent by an etcd 3.5 leader can have an outdated member list too, so it needs the same repair as a local
/// data file (etcd issue 19557).
#[test]
fn the_members_in_a_received_data_file_are_repaired() {
    let mut trio = Trio::start(|config| {
        config.snapshot_count = 10;
        config.snapshot_catchup_entries = 5;
    });
    let leader = trio.leader();
    let far = (leader + 1) % 3;
    trio.cut.extend((0..3).flat_map(|at| [(at, far), (far, at)]));
    (0..60).for_each(|_| trio.call(leader, put("key", "")));
    trio.members[far].apply_is_frozen = true;
    trio.cut.clear();
    let snap = trio.configs[far].snap_dir();
    let received = |trio: &Trio| {
        let names = trio.disks[far].list(&snap).unwrap();
        let found = names.into_iter().find(|entry| entry.name.ends_with(".snap.db"));
        found.map(|entry| snap.join(entry.name))
    };
    trio.until("a snapshot is there", |trio| received(trio).is_some());
    let path = received(&trio).unwrap();
    let learner = trio.id((leader + 2) % 3);
    write_members(
        &trio.disks[far].shared(),
        &path,
        &[(learner, true), (trio.id(far), true), (ZOMBIE, false)],
    );
    trio.members[far].apply_is_frozen = false;
    trio.until("it has all", |trio| {
        let applied = |at: usize| trio.members[at].member.shared.applied();
        applied(far) == applied(leader)
    });
    assert_eq!(served(&trio.members[far]), served(&trio.members[leader]));
    assert_eq!(logged_members(&trio.members[far], PROMOTED).len(), 2);
    assert_eq!(logged_members(&trio.members[far], REMOVED).len(), 1);
    trio.call(far, put("after", ""));
    trio.pass(Duration::from_secs(2));
    let ids = sorted([trio.id(0), trio.id(1), trio.id(2)]);
    let (disk, db) = (trio.disks[far].shared(), trio.configs[far].db_path());
    drop(trio);
    assert_eq!(db, Path::new(DB));
    assert_eq!(stored(&disk), [ids, vec![], vec![ZOMBIE]]);
}
