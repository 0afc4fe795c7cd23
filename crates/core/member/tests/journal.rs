//! Members of a journal on the reference engine. These tests stage one situation each, and the simulator mixes them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use api::error;
use api::etcdserverpb::{
    AlarmRequest, AlarmType, DeleteRangeRequest, InternalRaftRequest, alarm_request::AlarmAction,
};
use aside::Reason;
use disk::mem::MemDisk;
use disk::{Disk, Open};
use journal_protocol::{Engine, ErrorKind, Founding, Position, Request, Tables, Upload};
use member::{Config, Error, FromJournal, Router, ToJournal, ToRaft};
use types::{ClusterId, LeaseId, LogIndex, MemberId, Term};

use crate::driver::requests::{grant, put};
use crate::driver::{Driver, Queues, config, hash};

const STEP: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    LoseRequest,
    LoseResponse,
}

struct Node {
    driver: Driver,
    disk: Arc<dyn Disk>,
    /// What happens to the next requests, last first.
    faults: Vec<Fault>,
    is_cut_off: bool,
    /// Whether its appends fail, as on a full database.
    is_read_only: bool,
}

struct Cluster {
    tables: Tables,
    nodes: Vec<Node>,
    starts: u64,
}

fn settings() -> Config {
    Config {
        journal_snapshot_bytes: 1,
        ..config()
    }
}

/// A snapshot is due when the log has outgrown the data, so this entry is long but adds no data.
fn filler() -> InternalRaftRequest {
    InternalRaftRequest {
        delete_range: Some(DeleteRangeRequest {
            key: vec![b'x'; 100_000].into(),
            ..DeleteRangeRequest::default()
        }),
        ..InternalRaftRequest::default()
    }
}

fn found(tables: &mut Tables, cluster_id: u64) {
    let disk = MemDisk::new().shared();
    let db = bbolt::Db::open(&disk, Path::new("/db"), bbolt::Options::default()).unwrap();
    let (mut store, _) = mvcc::Store::open(db.clone(), mvcc::StoreOptions::default()).unwrap();
    store.set_consistent(LogIndex(1), Term(1));
    let done = store.take_commit(true).unwrap().run();
    store.committed(done).unwrap();
    let mut upload = Upload::begin(
        tables,
        cluster_id,
        Position::first(ClusterId(cluster_id), LogIndex(1), Term(1)),
    )
    .unwrap();
    for chunk in db.snapshot().stream().into_chunks() {
        upload.put(tables, &chunk.unwrap()).unwrap();
    }
    let founding = Founding {
        cluster_id: ClusterId(cluster_id),
        min_ttl: 2,
        snapshot: upload.snapshot(),
        replaces: true,
    };
    assert!(tables.found(&founding).unwrap());
}

impl Cluster {
    fn of(members: usize) -> Cluster {
        let mut cluster = Cluster {
            tables: Tables::default(),
            nodes: Vec::new(),
            starts: 0,
        };
        found(&mut cluster.tables, 7);
        for _ in 0..members {
            cluster.join(MemDisk::new().shared());
        }
        cluster
    }

    fn start(&mut self, disk: Arc<dyn Disk>) -> Result<(), Error> {
        let name = format!("m{}", self.nodes.len());
        let (queues, config) = (Queues::default(), Config { name, ..settings() });
        self.starts += 1;
        let cache = member::journal::prepare(&disk, &config, &mut self.tables, 1, &queues)?;
        let member = member::journal::open(
            &disk,
            &config,
            &cache,
            Instant::default(),
            1,
            self.starts,
            &queues,
        )?;
        self.nodes.push(Node {
            driver: Driver::start(member, queues, &config, self.starts),
            disk,
            faults: Vec::new(),
            is_cut_off: false,
            is_read_only: false,
        });
        Ok(())
    }

    fn join(&mut self, disk: Arc<dyn Disk>) {
        self.start(disk).unwrap();
        self.until(|cluster| cluster.nodes.last().unwrap().driver.member.shared.is_ready());
    }

    fn kill(&mut self, node: usize) -> Arc<dyn Disk> {
        self.nodes.remove(node).disk
    }

    fn step(&mut self) {
        for node in &mut self.nodes {
            node.driver.advance(STEP);
            let queues = &node.driver.queues;
            for message in queues.journal.take() {
                let request = match message {
                    ToJournal::Request(request, _) => request,
                    ToJournal::Transfer(mut transfer) => {
                        while transfer.step(&mut self.tables, queues) {}
                        continue;
                    }
                };
                let appends = matches!(&*request, Request::Round(round) if round.append.is_some());
                let is_lost = node.is_cut_off || node.is_read_only && appends;
                let fault = node.faults.pop().or(is_lost.then_some(Fault::LoseRequest));
                let response = (fault != Some(Fault::LoseRequest)).then(|| match &*request {
                    Request::Resume(resume) => self.tables.resume(resume).unwrap(),
                    Request::Round(round) => self.tables.round(round),
                });
                let lost = journal_protocol::Error::new(ErrorKind::Unavailable, "the connection broke");
                let result = response.filter(|_| fault.is_none()).ok_or(lost);
                queues.to_raft(ToRaft::Journal(FromJournal::Response(result)));
            }
            node.driver.settle();
        }
    }

    /// Returns the time that has passed.
    fn until(&mut self, done: impl Fn(&Cluster) -> bool) -> Duration {
        for steps in 0..2000 {
            if done(self) {
                return STEP * steps;
            }
            self.step();
        }
        panic!("it does not happen: {:?}", self.nodes[0].driver.log_texts());
    }

    fn wait(&mut self, seconds: u64) {
        (0..seconds * 20).for_each(|_| self.step());
    }

    fn call(&mut self, node: usize, request: InternalRaftRequest) -> Result<(), error::Status> {
        let id = self.nodes[node].driver.propose(request);
        self.until(|cluster| cluster.nodes[node].driver.answers.contains_key(&id));
        self.nodes[node].driver.answers.remove(&id).unwrap().map(drop)
    }

    fn id(&self, node: usize) -> MemberId {
        self.nodes[node].driver.member.shared.member_id
    }

    fn leader(&self, node: usize) -> MemberId {
        self.nodes[node].driver.member.shared.raft_status.leader()
    }

    fn members(&self, node: usize) -> usize {
        self.nodes[node].driver.member.shared.cluster_info().members.len()
    }

    fn revision(&self, node: usize) -> i64 {
        self.nodes[node].driver.member.views.load().revision.0
    }

    fn has_lease(&self, node: usize, lease: i64) -> bool {
        self.nodes[node]
            .driver
            .member
            .leases()
            .get(LeaseId(lease))
            .is_some()
    }

    fn remaining(&mut self, node: usize, lease: i64) -> Option<i64> {
        let asked = self.nodes[node].driver.ask_remaining(lease);
        self.until(|cluster| cluster.nodes[node].driver.remaining(asked).is_some());
        self.nodes[node].driver.remaining(asked)?
    }

    fn has_logged(&self, node: usize, text: &str) -> bool {
        let lines = self.nodes[node].driver.log_texts();
        lines.iter().any(|line| line.contains(text))
    }

    fn copies(&self, node: usize) -> Vec<Reason> {
        let copies = aside::list(&self.nodes[node].disk, &settings().data_dir, None).unwrap();
        copies.iter().map(|copy| copy.reason).collect()
    }

    fn fatal(&self, node: usize) -> Option<String> {
        let fatal = self.nodes[node].driver.queues.fatal.borrow();
        fatal.as_ref().map(ToString::to_string)
    }

    /// Writes until the log before this point has been trimmed.
    fn fill_log(&mut self) {
        let row = self.tables.describe().unwrap().last.row;
        for _ in 0..3 {
            self.call(0, filler()).unwrap();
            self.wait(3);
        }
        assert!(self.tables.describe().unwrap().first_row > row);
    }
}

#[test]
fn a_write_is_applied_once_whichever_message_is_lost() {
    let mut cluster = Cluster::of(2);
    for fault in [Fault::LoseRequest, Fault::LoseResponse] {
        cluster.until(|cluster| cluster.nodes[0].driver.queues.journal.borrow().is_empty());
        let before = cluster.revision(0);
        cluster.nodes[0].faults = vec![fault];
        cluster.call(0, put("k", "v")).unwrap();
        cluster.wait(2);
        assert_eq!(
            (cluster.revision(0), cluster.revision(1)),
            (before + 1, before + 1)
        );
    }
}

#[test]
fn a_leader_that_stops_hands_over_and_leaves() {
    let mut cluster = Cluster::of(2);
    cluster.wait(3);
    assert_eq!((cluster.leader(1), cluster.members(1)), (cluster.id(0), 2));
    cluster.nodes[0].driver.queues.stop();
    cluster.until(|cluster| *cluster.nodes[0].driver.queues.stopped.borrow());
    let journal = cluster.tables.describe().unwrap();
    assert_eq!((journal.last.leader, journal.members.len()), (cluster.id(1), 1));
    cluster.until(|cluster| cluster.members(1) == 1);
}

#[test]
fn a_silent_leader_is_replaced_without_extending_leases_and_then_removed() {
    let mut cluster = Cluster::of(2);
    cluster.call(1, grant(1, 10)).unwrap();
    cluster.nodes[0].is_cut_off = true;
    let lifetime = cluster.until(|cluster| !cluster.has_lease(1, 1));
    assert!((10.0..11.0).contains(&lifetime.as_secs_f64()), "{lifetime:?}");
    assert_eq!(
        (cluster.leader(0), cluster.leader(1)),
        (MemberId::NONE, cluster.id(1))
    );
    assert!(cluster.until(|cluster| cluster.members(1) == 1) > Duration::from_secs(45));
    cluster.nodes[0].is_cut_off = false;
    cluster.until(|cluster| {
        cluster
            .fatal(0)
            .is_some_and(|fatal| fatal.contains("has been removed"))
    });
}

#[test]
fn a_member_that_comes_back_without_its_disk_soon_replaces_its_old_entry() {
    for size in [1, 2] {
        let mut cluster = Cluster::of(size);
        cluster.wait(3);
        cluster.kill(size - 1);
        cluster.join(MemDisk::new().shared());
        cluster.wait(8);
        assert_eq!(cluster.members(0), size);
    }
}

#[test]
fn a_renewal_at_any_member_keeps_a_lease_alive() {
    let mut cluster = Cluster::of(2);
    cluster.call(0, grant(1, 3)).unwrap();
    for _ in 0..5 {
        let asked = cluster.nodes[1].driver.ask_renewal(1);
        cluster.wait(2);
        assert_eq!(cluster.nodes[1].driver.renewal(asked), Some(Ok(Some(3))));
    }
    cluster.until(|cluster| !cluster.has_lease(1, 1));
}

#[test]
fn an_outage_ends_no_lease_but_reconnections_keep_none_alive() {
    let mut cluster = Cluster::of(1);
    cluster.call(0, grant(1, 5)).unwrap();
    cluster.nodes[0].is_cut_off = true;
    cluster.wait(15);
    cluster.nodes[0].is_cut_off = false;
    cluster.wait(5);
    assert!(cluster.has_lease(0, 1));
    for _ in 0..3 {
        cluster.nodes[0].faults = vec![Fault::LoseResponse];
        cluster.wait(2);
    }
    assert!(!cluster.has_lease(0, 1));
}

#[test]
fn after_an_outage_leases_wait_for_the_last_member_but_not_for_ever() {
    for (absence, lifetime) in [(0, 3..6), (10, 10..14), (40, 20..23)] {
        let mut cluster = Cluster::of(2);
        cluster.wait(3);
        cluster.call(0, grant(1, 3)).unwrap();
        cluster.nodes.iter_mut().for_each(|node| node.is_cut_off = true);
        cluster.wait(5);
        cluster.nodes[0].is_cut_off = false;
        let seconds = (0..40).find(|second| {
            cluster.nodes[1].is_cut_off = *second < absence;
            cluster.wait(1);
            !cluster.has_lease(0, 1)
        });
        assert!(lifetime.contains(&seconds.unwrap()), "{absence} {seconds:?}");
    }
}

#[test]
fn no_member_gives_a_lease_more_time_than_the_leader() {
    let mut cluster = Cluster::of(2);
    cluster.call(0, grant(1, 600)).unwrap();
    cluster.wait(20);
    cluster.join(MemDisk::new().shared());
    cluster.nodes[1].is_cut_off = true;
    cluster.wait(5);
    cluster.nodes[1].is_cut_off = false;
    cluster.wait(3);
    let left = [0, 1, 2].map(|node| cluster.remaining(node, 1).unwrap());
    assert!(
        (left[0] - 2..=left[0]).contains(&left[1]) && (left[0] - 20..=left[0]).contains(&left[2]),
        "{left:?}"
    );
    cluster.nodes[0].driver.ask_renewal(1);
    cluster.wait(1);
    assert!((597..600).contains(&cluster.remaining(2, 1).unwrap()));
}

#[test]
fn neither_outages_nor_restarts_keep_a_long_lease_alive() {
    for restarts in [false, true] {
        let mut cluster = Cluster::of(2);
        cluster.call(0, grant(1, 60)).unwrap();
        for round in 0..6 {
            cluster.wait(12);
            assert!(round > 2 || cluster.has_lease(1, 1), "{restarts} {round}");
            if restarts {
                cluster.kill(0);
                cluster.join(MemDisk::new().shared());
            } else {
                cluster.nodes.iter_mut().for_each(|node| node.is_cut_off = true);
                cluster.wait(4);
                cluster.nodes.iter_mut().for_each(|node| node.is_cut_off = false);
            }
        }
        assert!(!cluster.has_lease(1, 1), "{restarts}");
    }
}

#[test]
fn a_lease_outlasts_the_answer_of_a_leader_that_has_seen_an_outage() {
    let mut cluster = Cluster::of(2);
    cluster.call(0, grant(1, 100)).unwrap();
    cluster.wait(30);
    cluster.nodes[1].is_cut_off = true;
    cluster.wait(20);
    cluster.nodes[1].is_cut_off = false;
    cluster.wait(5);
    cluster.nodes[0].is_cut_off = true;
    cluster.until(|cluster| cluster.leader(1) == cluster.id(1));
    cluster.nodes[0].is_cut_off = false;
    cluster.wait(3);
    let left = cluster.remaining(1, 1).unwrap();
    cluster.kill(1);
    let lifetime = cluster.until(|cluster| !cluster.has_lease(0, 1)).as_secs() as i64;
    assert!((left..left + 5).contains(&lifetime), "{left} {lifetime}");
}

#[test]
fn a_leader_that_cannot_do_its_duties_is_replaced_by_one_that_can() {
    type Trouble = fn(&mut Node, &MemDisk);
    let troubles: [(&str, Trouble); 4] = [
        ("full disk", |_, disk| {
            disk.set_copy_on_write(true);
            disk.set_space(Some(disk.used_bytes()));
        }),
        ("hanging disk", |node, _| node.driver.file_is_frozen = true),
        ("stuck apply stage", |node, _| node.driver.apply_is_frozen = true),
        ("failing appends", |node, _| node.is_read_only = true),
    ];
    for (name, trouble) in troubles {
        let (mut cluster, disks) = (Cluster::of(0), [MemDisk::new(), MemDisk::new(), MemDisk::new()]);
        disks.iter().for_each(|disk| cluster.join(disk.shared()));
        cluster.wait(3);
        (0..2).for_each(|node| trouble(&mut cluster.nodes[node], &disks[node]));
        cluster.call(2, grant(1, 3)).unwrap();
        for number in 0..60 {
            cluster
                .call(2, put(&format!("k{number}"), vec![0; 30_000]))
                .unwrap();
            cluster.wait(1);
        }
        assert_eq!(
            (cluster.leader(2), cluster.has_lease(2, 1)),
            (cluster.id(2), false),
            "{name}"
        );
    }
}

#[test]
fn a_full_database_is_spared_a_flood_of_attempts_and_ends_no_lease() {
    let mut cluster = Cluster::of(1);
    cluster.call(0, grant(1, 5)).unwrap();
    cluster.nodes[0].is_read_only = true;
    for _ in 0..60 {
        cluster.nodes[0].driver.propose(put("k", "v"));
        cluster.wait(1);
    }
    let shared = cluster.nodes[0].driver.member.shared.clone();
    assert!(shared.journal.as_ref().unwrap().counters.failures.get() < 80);
    assert_eq!(shared.availability(), member::Availability::JournalReadOnly);
    assert!(!cluster.has_logged(0, "answers again"));
    cluster.nodes[0].is_read_only = false;
    assert!(cluster.until(|cluster| !cluster.has_lease(0, 1)) > Duration::from_secs(5));
    assert_eq!(shared.availability(), member::Availability::Available);
}

#[test]
fn a_member_that_cannot_renew_leases_delays_their_expiry_but_not_for_ever() {
    let mut cluster = Cluster::of(2);
    cluster.call(0, grant(1, 8)).unwrap();
    cluster.nodes[1].is_read_only = true;
    cluster.nodes[1].driver.ask_renewal(1);
    let lifetime = cluster.until(|cluster| !cluster.has_lease(0, 1));
    assert!((18..26).contains(&lifetime.as_secs()), "{lifetime:?}");
}

#[test]
fn a_leader_that_only_resumes_is_replaced() {
    let mut cluster = Cluster::of(2);
    cluster.nodes[1].is_cut_off = true;
    cluster.fill_log();
    let journal = cluster.tables.describe().unwrap();
    journal
        .snapshots
        .iter()
        .for_each(|it| cluster.tables.damage(it.position.row, true));
    cluster.nodes[1].is_cut_off = false;
    let to = cluster.id(1);
    cluster.nodes[0]
        .driver
        .queues
        .to_raft(ToRaft::Requests(vec![member::RaftRequest::TransferLeader { to }]));
    cluster.wait(20);
    let last = cluster.tables.describe().unwrap().last;
    assert_eq!(
        (last.leader, last.term.0),
        (cluster.id(0), journal.last.term.0 + 2)
    );
    let attempts = cluster.nodes[1]
        .driver
        .log_texts()
        .into_iter()
        .filter(|it| it.contains("trying the older"));
    assert!(attempts.count() <= 3);
}

#[test]
fn a_leader_stops_instead_of_storing_a_damaged_snapshot() {
    let mut cluster = Cluster::of(1);
    cluster.call(0, put("k", vec![7; 9000])).unwrap();
    cluster.wait(3);
    let stored = cluster.tables.describe().unwrap().snapshots;
    let file = cluster.nodes[0]
        .disk
        .open(&settings().db_path(), Open::Write)
        .unwrap();
    let bytes = cluster.nodes[0].driver.member.views.load().db.size();
    file.write_at(&vec![0; bytes as usize - 8192], 8192).unwrap();
    cluster.nodes[0].driver.propose(filler());
    cluster.until(|cluster| cluster.fatal(0).is_some_and(|fatal| fatal.contains("is damaged")));
    assert_eq!(cluster.tables.describe().unwrap().snapshots, stored);
}

#[test]
fn the_list_of_removed_members_stays_short() {
    let mut cluster = Cluster::of(2);
    for _ in 0..110 {
        let disk = cluster.kill(1);
        cluster.join(disk);
    }
    cluster.wait(2);
    let member = &mut cluster.nodes[0].driver.member;
    let stored = mvcc::schema::removed_members(&member.views.load().db).unwrap();
    assert_eq!(
        (member.shared.cluster_info().removed.len(), stored.len()),
        (10, 10)
    );
}

#[test]
fn an_outdated_cache_makes_room_for_the_snapshot() {
    let (mut cluster, disk) = (Cluster::of(1), MemDisk::new());
    cluster.join(disk.shared());
    cluster.call(1, put("k", vec![7; 50_000])).unwrap();
    cluster.wait(3);
    cluster.nodes[1].is_cut_off = true;
    cluster.fill_log();
    disk.set_space(Some(disk.used_bytes() + 60_000));
    cluster.nodes[1].is_cut_off = false;
    cluster.until(|cluster| cluster.fatal(1).is_some_and(|fatal| fatal.contains("no room")));
    let disk = cluster.kill(1);
    cluster.start(disk).unwrap();
    assert!(cluster.has_logged(1, "deleted the old cache"));
    cluster.until(|cluster| cluster.revision(0) == cluster.revision(1));
}

#[test]
fn a_member_behind_the_log_installs_a_snapshot() {
    let mut cluster = Cluster::of(2);
    cluster.nodes[1].is_cut_off = true;
    cluster.fill_log();
    cluster.nodes[1].is_cut_off = false;
    cluster.call(1, put("k", "v")).unwrap();
    cluster.until(|cluster| cluster.revision(0) == cluster.revision(1));
    assert!(cluster.has_logged(1, "applied snapshot"));
    assert_eq!(cluster.copies(1), []);
    let hash_of = |node: usize| hash(&cluster.nodes[node].driver.member.views.load());
    assert_eq!(hash_of(0), hash_of(1));
}

#[test]
fn a_cache_is_kept_unless_it_is_damaged_corrupt_or_too_old() {
    let mut cluster = Cluster::of(2);
    let restart = |cluster: &mut Cluster, meanwhile: &dyn Fn(&mut Cluster, &dyn Disk)| {
        cluster.call(1, put("k", "v")).unwrap();
        cluster.wait(1);
        let disk = cluster.kill(1);
        meanwhile(cluster, &*disk);
        cluster.join(disk);
        cluster.wait(2);
        assert_eq!(cluster.revision(0), cluster.revision(1));
        assert!(cluster.copies(1).iter().all(|reason| *reason == Reason::Repair));
        cluster.has_logged(1, "loading a snapshot")
    };
    assert!(!restart(&mut cluster, &|_, _| {}));
    assert_eq!(cluster.members(0), 2, "the new process has removed the old one");
    assert!(restart(&mut cluster, &|cluster, _| cluster.fill_log()));
    assert!(restart(&mut cluster, &|_, disk| {
        let file = disk.open(&settings().db_path(), Open::Write).unwrap();
        file.write_at(&vec![0xff; file.len().unwrap() as usize - 8192], 8192)
            .unwrap();
    }));
    let alarm = InternalRaftRequest {
        alarm: Some(AlarmRequest {
            action: AlarmAction::Activate as i32,
            member_id: cluster.id(1).0,
            alarm: AlarmType::Corrupt as i32,
        }),
        ..InternalRaftRequest::default()
    };
    cluster.call(1, alarm).unwrap();
    cluster.wait(1);
    let disk = cluster.kill(1);
    assert!(matches!(cluster.start(disk.clone()), Err(Error::Damaged { .. })));
    cluster.join(disk);
    assert!(cluster.has_logged(1, "loading a snapshot"));
    assert_eq!(cluster.copies(1), [Reason::Repair, Reason::Unverified]);
}

#[test]
fn a_cache_whose_damage_only_shows_when_it_is_opened_is_set_aside() {
    let mut cluster = Cluster::of(1);
    cluster.wait(3);
    let disk = cluster.kill(0);
    {
        let db = bbolt::Db::open(&disk, &settings().db_path(), bbolt::Options::default()).unwrap();
        let (mut store, _) = mvcc::Store::open(db, mvcc::StoreOptions::default()).unwrap();
        store.backend().put(mvcc::schema::MEMBERS, b"not an ID", b"{}");
        let done = store.take_commit(true).unwrap().run();
        store.committed(done).unwrap();
    }
    assert!(matches!(cluster.start(disk.clone()), Err(Error::Damaged { .. })));
    cluster.join(disk);
    assert_eq!(cluster.copies(0), [Reason::Damaged]);
}

#[test]
fn the_directories_of_other_clusters_and_modes_are_refused() {
    let refusal = |result: Result<(), Error>| result.unwrap_err().to_string();
    let mut cluster = Cluster::of(1);
    let with_wal = MemDisk::new().shared();
    Driver::open(&with_wal, &config(), 1).unwrap().stop();
    assert!(refusal(cluster.start(with_wal.clone())).contains("a member with a WAL"));
    assert!(Driver::open(&with_wal, &config(), 1).is_ok());
    assert!(refusal(cluster.start(cluster.nodes[0].disk.clone())).contains("in use"));
    let cache = cluster.kill(0);
    assert!(refusal(Driver::open(&cache, &config(), 1).map(drop)).contains("Start it with --journal"));
    let mut other = Cluster::of(0);
    other.tables = Tables::default();
    found(&mut other.tables, 8);
    assert!(refusal(other.start(cache.clone())).contains("has the data of cluster 7"));
    found(&mut cluster.tables, 9);
    cluster.join(cache);
}

#[test]
fn lost_rows_halt_the_journal_and_stay_readable_after_a_restart() {
    let mut cluster = Cluster::of(1);
    cluster.wait(3);
    let standby = cluster.tables.clone();
    cluster.call(0, put("k", "v")).unwrap();
    cluster.wait(1);
    cluster.tables = standby;
    cluster.tables.server += 1;
    let disk = cluster.kill(0);
    cluster.start(disk).unwrap();
    cluster.until(|cluster| cluster.nodes[0].driver.member.shared.is_readable());
    assert_eq!(cluster.nodes[0].driver.member.shared.withholds_data(), None);
    assert_eq!(cluster.revision(0), 2);
    assert_eq!(cluster.call(0, put("k", "w")), Err(error::CORRUPT));
    assert!(cluster.has_logged(0, "journal import --replace"));
}

#[test]
fn a_database_that_loses_imports_is_halted() {
    let mut cluster = Cluster::of(0);
    let standby = cluster.tables.clone();
    [8, 9].into_iter().for_each(|id| found(&mut cluster.tables, id));
    cluster.join(MemDisk::new().shared());
    cluster.call(0, put("k", "v")).unwrap();
    cluster.tables = standby;
    for _ in 0..2 {
        cluster.until(|cluster| cluster.has_logged(0, "The lost writes are on m0"));
        cluster.wait(1);
        assert_eq!((cluster.revision(0), cluster.fatal(0)), (2, None));
        let disk = cluster.kill(0);
        cluster.start(disk).unwrap();
    }
    found(&mut cluster.tables, 10);
    cluster.until(|cluster| cluster.fatal(0).is_some());
    let disk = cluster.kill(0);
    cluster.join(disk);
    assert_eq!(cluster.copies(0), [Reason::ReplacedJournal]);
}

#[test]
fn a_replaced_member_stays_until_its_last_writes_are_on_its_disk() {
    let (mut cluster, disk) = (Cluster::of(0), MemDisk::new());
    cluster.join(disk.shared());
    cluster.wait(3);
    disk.set_copy_on_write(true);
    disk.set_space(Some(disk.used_bytes()));
    cluster.call(0, put("k", vec![1; 1_000_000])).unwrap();
    cluster.wait(3);
    found(&mut cluster.tables, 8);
    cluster.wait(10);
    assert_eq!(cluster.fatal(0), None);
    disk.set_space(None);
    cluster.until(|cluster| cluster.fatal(0).is_some());
    let disk = cluster.kill(0);
    cluster.join(disk);
    assert_eq!(cluster.copies(0), [Reason::ReplacedJournal]);
}

#[test]
fn the_advice_for_a_rescue_begins_with_a_member_that_is_running() {
    for dead in 0..2 {
        let mut cluster = Cluster::of(2);
        cluster.wait(3);
        let standby = cluster.tables.clone();
        cluster.call(0, put("k", "v")).unwrap();
        cluster.wait(2);
        cluster.tables = standby;
        cluster.wait(3);
        cluster.kill(dead);
        cluster.start(MemDisk::new().shared()).unwrap();
        cluster.wait(5);
        for node in &cluster.nodes {
            let problem = node
                .driver
                .member
                .shared
                .journal
                .as_ref()
                .unwrap()
                .status()
                .problem
                .clone()
                .unwrap();
            assert!(
                problem.contains(&format!("are on m{} and m{dead}", 1 - dead)),
                "{problem}"
            );
        }
    }
}

#[test]
fn the_data_file_of_a_halted_member_has_the_index_that_it_reports() {
    let mut cluster = Cluster::of(1);
    cluster.wait(3);
    let (standby, mut changes_nothing) = (cluster.tables.clone(), InternalRaftRequest::default());
    changes_nothing.delete_range.get_or_insert_default().key = "missing".into();
    cluster.call(0, changes_nothing).unwrap();
    cluster.tables = standby;
    cluster.wait(3);
    let db = bbolt::Db::open(&cluster.kill(0), &settings().db_path(), bbolt::Options::default()).unwrap();
    let (index, _) = mvcc::schema::consistent_index(&db.snapshot()).unwrap();
    assert_eq!(index, cluster.tables.describe().unwrap().members[0].applied);
}

#[test]
fn lost_rows_that_are_noticed_after_a_trim_are_kept() {
    for later_writes in [0, 20] {
        let mut cluster = Cluster::of(1);
        cluster.wait(3);
        let standby = cluster.tables.clone();
        (0..10).for_each(|_| cluster.call(0, put("k", "lost")).unwrap());
        cluster.wait(1);
        let disk = cluster.kill(0);
        cluster.tables = standby;
        cluster.join(MemDisk::new().shared());
        cluster.call(0, grant(1, 100)).unwrap();
        // Renewals take rows but no indexes.
        for _ in 0..10 {
            cluster.nodes[0].driver.ask_renewal(1);
            cluster.wait(1);
        }
        (0..later_writes).for_each(|_| cluster.call(0, put("k", "new")).unwrap());
        cluster.fill_log();
        cluster.join(disk.clone());
        assert!(cluster.has_logged(1, "The old data file has been kept"));
        assert_eq!(cluster.copies(1), [Reason::LostWrites]);
        assert_eq!(cluster.revision(0), cluster.revision(1));
    }
}

#[test]
fn a_cache_with_lost_writes_survives_whatever_keeps_it_from_halting_the_journal() {
    for reason in [Reason::ReplacedJournal, Reason::Damaged, Reason::Unverified] {
        let mut cluster = Cluster::of(1);
        cluster.wait(3);
        let standby = cluster.tables.clone();
        cluster.call(0, put("k", "lost")).unwrap();
        cluster.wait(1);
        let disk = cluster.kill(0);
        cluster.tables = standby;
        cluster.tables.server += 1;
        let spoil = |name| {
            let file = disk.open(&settings().data_dir.join(name), Open::Write).unwrap();
            file.write_at(&[0xff; 8192], 0).unwrap();
        };
        match reason {
            Reason::ReplacedJournal => found(&mut cluster.tables, 9),
            Reason::Damaged => spoil("member/snap/db"),
            _ => spoil("member/journal"),
        }
        if reason == Reason::Damaged {
            // The first process dies before it can show its evidence.
            cluster.start(disk.clone()).unwrap();
            cluster.kill(0);
            cluster.start(disk.clone()).unwrap();
            cluster.until(|cluster| cluster.has_logged(0, "the journal is halted"));
            assert!(
                cluster.nodes[0].driver.member.shared.withholds_data().is_some(),
                "its users may be outdated"
            );
            cluster.kill(0);
            found(&mut cluster.tables, 9);
        }
        cluster.join(disk);
        assert_eq!(cluster.copies(0), [reason]);
    }
}

#[test]
fn a_cache_whose_writes_compaction_has_hidden_is_only_kept_if_the_journal_has_lost_them() {
    for (is_lost, restarts) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut cluster = Cluster::of(2);
        cluster.wait(3);
        let standby = cluster.tables.clone();
        cluster.nodes[0].is_cut_off = true;
        cluster.call(1, put("k", "v")).unwrap();
        cluster.wait(1);
        (cluster.nodes[0].is_cut_off, cluster.nodes[1].is_cut_off) = (false, true);
        if is_lost {
            cluster.tables = standby;
            cluster.call(0, put("k", "w")).unwrap();
        }
        let (mut delete, mut compact) = <(InternalRaftRequest, InternalRaftRequest)>::default();
        delete.delete_range.get_or_insert_default().key = "k".into();
        compact.compaction.get_or_insert_default().revision = 4;
        for request in [delete, put("other", "v"), compact] {
            cluster.call(0, request).unwrap();
        }
        cluster.fill_log();
        if !restarts {
            cluster.nodes[1].is_cut_off = false;
            cluster.until(|cluster| cluster.revision(1) == 4 || cluster.fatal(1).is_some());
            assert_eq!(cluster.fatal(1).is_some(), is_lost);
        }
        if restarts || is_lost {
            let disk = cluster.kill(1);
            cluster.join(disk);
        }
        let expected = Vec::from_iter(is_lost.then_some(Reason::LostWrites));
        assert_eq!(cluster.copies(1), expected, "{is_lost} {restarts}");
    }
}

#[test]
fn a_damaged_row_stops_the_member_that_reads_it() {
    let mut cluster = Cluster::of(2);
    cluster.nodes[1].is_cut_off = true;
    cluster.call(0, put("k", "v")).unwrap();
    let row = cluster.tables.describe().unwrap().last.row;
    cluster.tables.damage(row, false);
    cluster.nodes[1].is_cut_off = false;
    cluster.until(|cluster| cluster.fatal(1).is_some());
    assert!(
        cluster
            .fatal(1)
            .unwrap()
            .contains(&format!("row {row} of the journal is damaged"))
    );
    assert_eq!(cluster.revision(1), 1);
}

#[test]
fn the_next_leader_stores_the_snapshot_for_a_new_cluster_version() {
    let mut cluster = Cluster::of(2);
    assert_eq!(
        cluster.tables.describe().unwrap().snapshots.len(),
        1,
        "it is still due"
    );
    cluster.nodes[0].is_cut_off = true;
    cluster.until(|cluster| cluster.has_logged(1, "stored a snapshot"));
}

#[test]
fn a_member_that_has_run_on_a_copy_of_the_database_cannot_halt_the_original() {
    let mut cluster = Cluster::of(1);
    let mut copy = Cluster {
        tables: cluster.tables.clone(),
        nodes: Vec::new(),
        starts: 10,
    };
    copy.join(MemDisk::new().shared());
    copy.call(0, put("k", "trial")).unwrap();
    copy.wait(1);
    let started = cluster.start(copy.kill(0));
    assert!(matches!(started, Err(Error::Journal(error))
        if error.kind == ErrorKind::LacksWrites));
    cluster.call(0, put("k", "v")).unwrap();
}

#[test]
fn a_new_member_does_not_halt_a_journal_whose_old_rows_were_deleted() {
    let mut cluster = Cluster::of(1);
    cluster.call(0, put("k", "1")).unwrap();
    cluster.tables.delete_old_rows();
    let started = cluster.start(MemDisk::new().shared());
    assert!(matches!(started, Err(Error::Journal(error)) if error.kind == ErrorKind::Damaged));
    cluster.call(0, put("k", "2")).unwrap();
}

#[test]
fn frequent_outages_keep_no_short_lease_alive() {
    let mut cluster = Cluster::of(1);
    cluster.call(0, grant(1, 5)).unwrap();
    for is_cut_off in [true, false].repeat(5) {
        cluster.nodes[0].is_cut_off = is_cut_off;
        cluster.wait(4);
    }
    assert!(!cluster.has_lease(0, 1));
}
