//! Provokes every refusal with real files, a real backup target and imitations of the other members.

use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;

use api::etcdserverpb::{AlarmMember, AlarmType};
use backup::{Archive, Draft, Location, Loss, MemberHash, StoreOptions, Voter};
use bbolt::{Batch, Db};
use disk::RealDisk;
use installation::Search;
use mvcc::schema;
use prost::Message;
use state_machine::{Member, Membership};
use types::{LogIndex, MemberId, Revision, Term};

use super::*;
use crate::new_cluster;

/// Nothing listens on the low ports that we use for stopped members.
const OWN_URL: &str = "http://127.0.0.1:1";

/// How another member responds.
#[derive(Clone, Copy, PartialEq)]
enum Peer {
    Stopped,
    /// Another program has its addresses.
    Stranger,
    Leaderless,
    /// It still calls itself the leader, but can't confirm a read.
    Deposed,
    /// It leads the old cluster, and has committed this many entries.
    Leads(u64),
    /// It leads another cluster, which has started empty.
    Foreign,
    /// It has kept the cluster ID, but lists only itself.
    Forced,
}

impl Peer {
    /// Returns a URL at which a member with these IDs responds in this way.
    fn serve(self, cluster_id: u64, id: u64) -> String {
        if self == Peer::Stopped {
            return format!("http://127.0.0.1:{id}");
        }
        let (cluster_id, id) = if self == Peer::Foreign {
            (0xf0, 0xf1)
        } else {
            (cluster_id, id)
        };
        let leads = u8::from(self != Peer::Leaderless);
        let commit = if let Peer::Leads(commit) = self { commit } else { 0 };
        let revision = 1;
        let metrics = format!(
            "etcd_debugging_mvcc_current_revision {revision}\netcd_server_id{{server_id=\"{id:x}\"}} 1\netcd_server_version{{server_version=\"3.7.0\"}} 1\n\
             etcd_server_has_leader {leads}\netcd_server_is_leader {leads}\netcd_server_proposals_committed_total {commit}\n"
        );
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let alone = format!(r#"[{{"id":{id},"peerURLs":["{url}"],"clientURLs":["{url}"]}}]"#);
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let request: String = lines.take_while(|line| !line.is_empty()).collect();
                let (status, body) = match (self, request.split(' ').nth(1)) {
                    (Peer::Stranger, _) | (_, None) => continue,
                    (_, Some("/metrics")) => (200, metrics.as_str()),
                    (Peer::Forced, Some("/members")) => (200, alone.as_str()),
                    (_, Some("/members")) => (200, "[]"),
                    (Peer::Leaderless | Peer::Deposed, _) => (503, ""),
                    _ => (200, ""),
                };
                let head = format!(
                    "X-Etcd-Cluster-ID: {cluster_id:x}\r\nContent-Length: {}",
                    body.len()
                );
                let _ = write!(stream, "HTTP/1.1 {status} X\r\n{head}\r\n\r\n{body}");
            }
        });
        url
    }
}

/// A data file, as the source of a backup.
struct DataFile(Db);

impl backup::Cluster for DataFile {
    fn copy(&self, to: &mut dyn Write) -> io::Result<()> {
        backup::write_snapshot(self.0.snapshot().stream(), to).map(drop)
    }

    fn voters(&self) -> Vec<Voter> {
        Vec::new()
    }

    fn hash(&self, _: &Voter, _: Revision) -> Result<MemberHash, String> {
        unreachable!("there are no voters")
    }
}

/// The machine of the member m1, and the command that the operator runs on it.
struct Rig {
    dir: tempfile::TempDir,
    own_id: MemberId,
    membership: Membership,
    /// The server's flags.
    flags: Vec<String>,
    options: Options,
    /// What the operator answers when `rejoin` asks.
    confirmed_id: Option<ClusterId>,
}

/// What a run has told the operator.
#[derive(Debug)]
struct Told {
    result: Result<(), Error>,
    findings: String,
    advice: String,
}

impl Rig {
    /// A machine without files, in a cluster with these other members.
    fn empty(peers: &[Peer]) -> Rig {
        let ids = || (1..).map(MemberId).take(peers.len() + 1);
        let cluster_id = state_machine::cluster_id(ids());
        let member = |(id, peer): (MemberId, &Peer)| {
            let url = || vec![peer.serve(cluster_id, id.0)];
            let name = format!("m{}", id.0);
            (
                id,
                Member {
                    id,
                    name,
                    peer_urls: url(),
                    client_urls: url(),
                    ..Member::default()
                },
            )
        };
        let members = ids()
            .zip([Peer::Stopped].iter().chain(peers))
            .map(member)
            .collect();
        let timeout = Duration::from_secs(30);
        let client = client::Config {
            endpoints: Vec::new(),
            dial_timeout: timeout,
            keepalive: client::Keepalive {
                time: Duration::ZERO,
                timeout,
                without_calls: false,
            },
            security: client::Security::default(),
            identity: None,
            receive_bytes_max: 1 << 20,
        };
        Rig {
            dir: tempfile::tempdir().unwrap(),
            own_id: MemberId(1),
            membership: Membership {
                members,
                ..Membership::default()
            },
            flags: vec![
                "--name=m1".to_owned(),
                format!("--initial-advertise-peer-urls={OWN_URL}"),
            ],
            confirmed_id: None,
            options: Options {
                goal: Goal::Newest,
                is_dry_run: false,
                accepts_loss: false,
                purpose: Some(Purpose::Replacement),
                unrelated_urls: Vec::new(),
                backup_target: None,
                backup_cluster: None,
                key_file: None,
                client,
                has_client_tls: false,
                timeout,
            },
        }
    }

    /// A stopped member at revision 10. Its log has one entry for each member.
    fn member(peers: &[Peer]) -> Rig {
        Rig::empty(peers).with(|rig| rig.write_member())
    }

    /// A member that could recover its cluster, because the other two are stopped.
    fn survivor() -> Rig {
        Rig::member(&[Peer::Stopped; 2])
    }

    fn with(mut self, change: impl FnOnce(&mut Rig)) -> Rig {
        change(&mut self);
        self
    }

    fn goal(self, goal: Goal) -> Rig {
        self.with(|rig| rig.options.goal = goal)
    }

    fn rejoin(self) -> Rig {
        self.goal(Goal::Rejoin(Vec::new()))
    }

    /// Creates an empty file in the data directory, or empties an existing one.
    fn touch(self, name: &str) -> Rig {
        let path = self.path("data").join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "").unwrap();
        self
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn data_file(&self) -> PathBuf {
        self.path("data/member/snap/db")
    }

    fn write_data_file(&self, path: &Path, index: u64, revision: i64) -> Db {
        let db = open(path);
        new_cluster::clear(&db, &schema::BUCKETS).unwrap();
        let mut batch = Batch::new();
        new_cluster::put_members(&mut batch, &self.membership);
        new_cluster::put_consistent_index(&mut batch, LogIndex(index), Term(1));
        new_cluster::raise_revision(&mut batch, Revision(revision));
        db.commit(&batch).unwrap();
        db
    }

    fn write_member(&self) {
        let (snap_dir, wal_dir) = (self.path("data/member/snap"), self.path("data/member/wal"));
        fs::create_dir_all(&snap_dir).unwrap();
        self.write_data_file(&self.data_file(), self.membership.members.len() as u64, 10);
        new_cluster::write_wal(
            &RealDisk::shared(),
            &self.membership,
            self.own_id,
            &wal_dir,
            &snap_dir,
        )
        .unwrap();
    }

    /// Replaces the WAL by one whose only entry reads a future revision, which releases of etcd apply differently.
    fn begin_with_failing_transaction(&self) {
        use api::etcdserverpb::{
            InternalRaftRequest, Metadata, RangeRequest, RequestOp, request_op::Request,
        };
        let (disk, dir) = (RealDisk::shared(), self.path("data/member/wal"));
        let identity = Metadata {
            node_id: Some(self.own_id.0),
            cluster_id: Some(1),
        };
        fs::remove_dir_all(&dir).unwrap();
        let mut wal = wal::Wal::create(&disk, &dir, &identity.encode_to_vec()).unwrap();
        let state = wal::HardState {
            term: Term(1),
            commit: LogIndex(1),
            ..Default::default()
        };
        let read = RangeRequest {
            revision: 1000,
            ..Default::default()
        };
        let mut request = InternalRaftRequest {
            id: 1,
            ..Default::default()
        };
        let op = RequestOp {
            request: Some(Request::RequestRange(read)),
        };
        request.txn.get_or_insert_default().success.push(op);
        let entry = wal::Entry {
            index: state.commit,
            term: state.term,
            kind: wal::EntryKind::Normal,
            data: request.encode_to_vec().into(),
        };
        wal.save(Some(&state), &[entry]).unwrap();
    }

    /// Selects a snapshot file of the cluster.
    fn snapshot(self) -> Rig {
        let path = self.path("snapshot");
        self.write_data_file(&path, 9, 20);
        self.goal(Goal::Snapshot(path))
    }

    /// Gives the cluster a backup target, which is empty at first.
    fn target(mut self) -> Rig {
        fs::create_dir_all(self.path("target")).unwrap();
        self.options.backup_target = Some(self.path("target").display().to_string());
        self
    }

    fn archive(&self) -> Archive {
        let location = Location::open(self.options.backup_target.as_ref().unwrap()).unwrap();
        location.archive(state_machine::cluster_id(self.membership.members.keys().copied()))
    }

    /// Stores a backup, and returns the path of its data. Backups with a higher index are newer.
    fn store(&self, db: Db) -> PathBuf {
        let mut draft = Draft::take(&DataFile(db), self.dir.path(), &|_, _, _| ()).unwrap();
        draft.time -= 100 - draft.snapshot.content.index.0 as i64;
        let entry = self
            .archive()
            .store(&draft, &StoreOptions::default(), &|_, _, _| ())
            .unwrap();
        let folder = self.path(&format!("target/{:016x}/full", self.archive().cluster_id));
        let mut paths = fs::read_dir(folder).unwrap().map(|file| file.unwrap().path());
        let name = format!("{}.db", entry.id);
        paths.find(|path| path.to_string_lossy().contains(&name)).unwrap()
    }

    fn back_up(&self, index: u64, revision: i64) -> PathBuf {
        self.store(self.write_data_file(&self.path(&format!("backup-{index}")), index, revision))
    }

    fn backup(self, index: u64, revision: i64) -> Rig {
        self.target().with(|rig| drop(rig.back_up(index, revision)))
    }

    /// Records that the cluster went on without the newest backup.
    fn loss(self, was_emptied: bool, is_accepted: bool) -> Rig {
        let archive = self.archive();
        let (end, cluster_id) = (archive.inventory().unwrap().newest().unwrap(), archive.cluster_id);
        archive
            .record_loss(Loss {
                end,
                cluster_id,
                was_emptied,
                is_accepted,
            })
            .unwrap();
        self
    }

    /// Records that the cluster `ab` has replaced ours.
    fn replaced(self) -> Rig {
        let old = self.archive();
        let standing = Standing::replacing([ClusterId(old.cluster_id)]);
        old.location.archive(0xab).write_records(&standing).unwrap();
        self
    }

    fn confirmed(self) -> Rig {
        let cluster_id = state_machine::cluster_id(self.membership.members.keys().copied());
        self.with(|rig| rig.confirmed_id = Some(ClusterId(cluster_id)))
    }

    /// Runs `work`, and checks that it has left the member's data file alone if it fails.
    fn call(&self, work: impl FnOnce(&mut Recovery<'_>) -> Result<(), Error>) -> Told {
        let mut args = self.flags.clone();
        args.push(format!("--data-dir={}", self.path("data").display()));
        let search = Search {
            args,
            env: Vec::new(),
            root: self.path("root"),
            default_host: || None,
        };
        let installation = search.given().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let findings = std::cell::RefCell::new(String::new());
        let observer = |event: Event<'_>| {
            if let Event::Finding(_, text) = event {
                findings.borrow_mut().extend([text, "\n"]);
            }
        };
        let mut recovery = Recovery::new(&installation, &self.options, &runtime, &observer);
        let before = fs::read(self.data_file()).ok();
        let result = work(&mut recovery);
        assert!(result.is_ok() || before.is_none() || before == fs::read(self.data_file()).ok());
        let advice = result.as_ref().err().map(|error| recovery.advice(error));
        Told {
            result,
            findings: findings.take(),
            advice: advice.unwrap_or_default(),
        }
    }

    /// Runs the whole command. `meanwhile` is called at the prompt, and may change the correct answers.
    fn run_with(&self, meanwhile: impl FnOnce(&Rig, &mut Answers)) -> Told {
        self.call(|recovery| {
            let (action, mut answers) = (recovery.plan()?, Answers::default());
            if let Action::Replace(plan) = &action {
                (answers.gone, answers.cluster_id) = (&plan.others | &plan.successors, Some(plan.cluster_id));
            }
            if let Action::Rejoin(_) = action {
                answers.cluster_id = self.confirmed_id;
            }
            meanwhile(self, &mut answers);
            recovery.carry_out(&action, &answers).map(drop)
        })
    }

    fn run(&self) -> Told {
        self.run_with(|_, _| ())
    }

    fn repair(&self) -> Told {
        self.call(|recovery| recovery.repair().map(drop))
    }
}

fn open(path: &Path) -> Db {
    Db::open(&RealDisk::shared(), path, bbolt::Options::default()).unwrap()
}

fn put(db: &Db, bucket: &str, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
    let mut batch = Batch::new();
    batch.put(bucket.as_bytes(), key.into().into(), value.into().into());
    db.commit(&batch).unwrap();
}

/// Puts two rows out of order, which only a check of all pages notices.
fn damage_page(path: &Path) {
    new_cluster::clear(&open(path), &["unread"]).unwrap();
    for key in ["row-a", "row-b"] {
        put(&open(path), "unread", key, [0; 1500]);
    }
    let mut bytes = fs::read(path).unwrap();
    let at = bytes.windows(5).position(|window| window == b"row-b").unwrap();
    bytes[at] = b'a';
    fs::write(path, bytes).unwrap();
}

impl Told {
    fn refusal(&self) -> Option<&Refusal> {
        match self.result.as_ref().err()? {
            Error::OptionalTarget(cause) => match &**cause {
                Error::Refused(refusal) => Some(refusal),
                _ => None,
            },
            Error::Refused(refusal) => Some(refusal),
            _ => None,
        }
    }
}

/// Each row has a refusal, a part of its advice, and a run that must end in it. A refusal without a row doesn't compile.
macro_rules! check_all {
    ($($refusal:pat, $advice:literal => $run:expr;)*) => {
        let _has_all_rows = |refusal: Refusal| match refusal { $($refusal => (),)* };
        let mut wrong = Vec::new();
        $(
            let told = $run;
            if !matches!(told.refusal(), Some($refusal)) || !told.advice.contains($advice) {
                wrong.push(format!("{}: {told:?}", stringify!($refusal)));
            }
        )*
        assert!(wrong.is_empty(), "{wrong:#?}");
    };
}

#[test]
fn every_refusal_has_its_cause_and_its_advice() {
    use Peer::*;
    use Refusal::*;
    let latest = || Goal::Moment(Moment::Latest);
    check_all! {
        HasLeader, "if a member is stopped" => Rig::member(&[Leads(3), Stopped]).run();
        DataLost { .. }, "the only copy" => Rig::member(&[Leads(2), Stopped]).run();
        OtherHistory, "the only copy" => Rig::member(&[Leads(9), Stopped]).touch("member/other-history").rejoin().run();
        HasQuorum, "doctor" => Rig::member(&[Leaderless; 2]).run();
        Running(_), "stop these" => Rig::member(&[Leaderless, Stopped]).run();
        InUse, "stop it first" => {
            let rig = Rig::survivor();
            let _running = open(&rig.data_file());
            rig.run()
        };
        Unclear(_), "--unrelated=http" => Rig::member(&[Stranger, Stopped]).run();
        OtherCluster(_), "stop all members" => Rig::member(&[Foreign, Stopped]).run();
        OnlyVoter, "start it" => Rig::member(&[]).run();
        Replica, "a voter's machine" => Rig::empty(&[]).with(|rig| {
            rig.own_id = MemberId(0x4ead_0000_0000_0001);
            rig.write_member();
        }).run();
        Damaged, "another member" => Rig::survivor().touch("member/snap/db").run();
        Forked, "--no-backup" => Rig::survivor().target().with(|rig| {
            let db = rig.write_data_file(&rig.path("forced"), 9, 20);
            put(&db, schema::MEMBERS_REMOVED, schema::member_id_text(rig.own_id), "removed");
            rig.store(db);
        }).run();
        NoData, "--snapshot" => Rig::empty(&[]).run();
        NoPurpose, "--as=copy" => Rig::survivor().backup(3, 10).with(|rig| rig.options.purpose = None).run();
        UnknownCluster, "--cluster-id" => Rig::empty(&[Stopped; 2]).snapshot().backup(3, 10).run();
        Recovered(_), "add ab" => Rig::survivor().backup(3, 10).replaced()
            .run_with(|_, answers| assert!(answers.gone.remove("ab")));
        Unconfirmed, "--gone" => Rig::survivor().run_with(|_, answers| assert!(answers.gone.remove("m2")));
        Changed, "one machine" => Rig::empty(&[Stopped; 2]).snapshot().with(|rig| rig.options.purpose = None)
            .run_with(|rig, _| rig.write_member());
        StillWrites, "network" => Rig::survivor().backup(3, 10).run_with(|rig, _| drop(rig.back_up(9, 20)));

        Journal, "journal.md" => Rig::survivor().touch("member/journal").run();
        OtherRecovery(_), "wait" => {
            let rig = Rig::survivor();
            let other = File::open(rig.path("data")).unwrap();
            other.lock().unwrap();
            rig.run()
        };
        Interrupted, "finish" => Rig::survivor().touch(&format!("member/wal/{}/old", wal::EXCHANGE_MARKER))
            .with(|rig| rig.options.is_dry_run = true).run();
        NoWalDir(_), "--wal-dir" => Rig::survivor().with(|rig| fs::remove_dir_all(rig.path("data/member/wal")).unwrap()).run();
        InsideDataDir(_), "contains it" => Rig::empty(&[]).touch("snap/db").run();
        AboveDataDir(_), "data/inner" => Rig::empty(&[]).touch("inner/member/snap/db").run();
        ForceNewCluster, "remove it" => Rig::survivor().with(|rig| rig.flags.push("--force-new-cluster".to_owned())).run();
        NoPeerUrl, "ETCD_ variables" => Rig::survivor().with(|rig| rig.flags.truncate(1)).run();
        // Every Linux machine has another mount there.
        MountPoint(_), "/proc/wal" => Rig::empty(&[]).with(|rig| rig.flags.push("--wal-dir=/proc".to_owned()))
            .call(|recovery| Ok(recovery.check_settings()?));
        NoRoom { .. }, "make room" => Rig::survivor().call(|recovery| recovery.check_room(1 << 60));

        NoTarget, "--backup-target" => Rig::survivor().goal(latest()).run();
        EmptyTarget(_), "mount" => Rig::empty(&[]).target().run();
        NoBackupOfCluster(_), "--cluster-id" => Rig::survivor().target().goal(latest()).run();
        NoSuchBackup(_), "--cluster-id" => Rig::survivor().backup(3, 10).goal(Goal::Backup("typo".to_owned())).run();
        NotArchived(_), "--revision=5" => Rig::survivor().backup(2, 5).goal(Goal::Moment(Moment::Revision(Revision(8)))).run();
        DamagedTarget { .. }, "--no-backup" => Rig::survivor().backup(5, 15).with(|rig| {
            let path = rig.back_up(9, 20);
            fs::write(&path, vec![0; fs::read(&path).unwrap().len()]).unwrap();
        }).run();
        BackupAhead { .. }, "add --at=" => Rig::member(&[]).backup(1, 20).run();

        InvalidData(_), "another member" => Rig::survivor().snapshot().with(|rig| damage_page(&rig.path("snapshot"))).run();
        Corrupt, "--snapshot=" => Rig::survivor().with(|rig| {
            let alarm = AlarmMember { member_id: 1, alarm: AlarmType::Corrupt.into() };
            put(&open(&rig.data_file()), schema::ALARM, alarm.encode_to_vec(), "");
        }).run();
        Outvoted, "--snapshot=" => Rig::survivor().with(|rig| {
            std::fs::write(rig.data_file().with_file_name("../outvoted-1"), "").unwrap();
        }).run();
        DifferentHistories { .. }, "--at=latest" => Rig::survivor().backup(3, 20).run();
        ImpossibleRevision(_), "this number" => Rig::survivor().backup(3, mvcc::REVISION_MAX.0).snapshot().run();

        Repairable, "mainstay repair" => Rig::member(&[]).touch("member/snap/0000000000000002-0000000000000003.snap").run();
        NoRepair(_), "recover --dry-run" => Rig::survivor().touch("member/snap/db").repair();
        NothingToRepair, "recover --dry-run" => Rig::survivor().repair();

        NobodyToJoin, "only member" => Rig::member(&[]).rejoin().run();
        SeveralToJoin(..), " doctor" => Rig::member(&[Forced; 2]).rejoin().run();
        NoLeaderToJoin { .. }, "has a leader" => Rig::member(&[Leaderless; 2]).rejoin().run();
        NoQuorumToJoin(_), "half or more" => Rig::empty(&[]).goal(Goal::Rejoin(vec![Deposed.serve(1, 2)])).run();
        RejoinUnconfirmed, "--confirm" => Rig::member(&[Leads(3), Stopped]).rejoin().run();
    }
}

#[test]
fn a_doubtful_replay_only_repairs_a_member_on_request() {
    let mut rig = Rig::member(&[]).touch("member/snap/db");
    rig.begin_with_failing_transaction();
    let refusal = rig.repair().result.unwrap_err().to_string();
    assert!(refusal.contains("whether entry 1 was refused"), "{refusal}");
    rig.options.accepts_loss = true;
    rig.repair().result.unwrap();
    assert_ne!(rig.data_file().metadata().unwrap().len(), 0);
}

#[test]
fn the_advice_for_a_member_that_cannot_follow_its_cluster_works() {
    const CANNOT_FOLLOW: &str = "member/cannot-follow";
    let rig = Rig::member(&[Peer::Leads(9), Peer::Stopped]).touch(CANNOT_FOLLOW);
    let told = rig.run();
    assert!(!told.findings.contains("intact"), "{told:?}");
    assert!(told.advice.contains("mainstay rejoin"), "{told:?}");
    let rig = rig.rejoin().confirmed();
    rig.run().result.unwrap();
    assert!(!rig.data_file().exists() && !rig.path("data").join(CANNOT_FOLLOW).exists());

    // The marker is no reason to give up entries that the cluster is known to lack.
    let told = Rig::member(&[Peer::Leads(2), Peer::Stopped])
        .touch(CANNOT_FOLLOW)
        .run();
    assert!(
        matches!(told.refusal(), Some(Refusal::DataLost { .. })),
        "{told:?}"
    );
}

#[test]
fn a_loss_is_named_and_the_operator_decides_whether_it_is_accepted() {
    // The member is at revision 10, and the lost history ends at the given one.
    for (revision, was_emptied, is_accepted, is_named, advice) in [
        (20, true, false, true, Some("accept-loss")),
        (20, true, true, false, None),
        (20, false, false, true, Some("--no-backup")),
        (8, true, false, true, None),
    ] {
        let mut rig = Rig::survivor().backup(2, revision).loss(was_emptied, is_accepted);
        rig.options.is_dry_run = true;
        let told = rig.call(|recovery| recovery.plan().map(drop));
        assert_eq!(
            told.findings.contains("restores that state"),
            is_named,
            "{told:?}"
        );
        assert_eq!(told.result.is_err(), advice.is_some(), "{told:?}");
        assert!(told.advice.contains(advice.unwrap_or_default()), "{told:?}");
    }
    let mut rig = Rig::member(&[Peer::Leads(9), Peer::Stopped])
        .backup(2, 20)
        .loss(true, false);
    rig.options.is_dry_run = true;
    let told = rig.run();
    assert!(told.findings.contains("restores that state"), "{told:?}");
}

#[test]
fn the_lost_data_of_an_earlier_cluster_is_only_offered_while_it_has_a_backup() {
    let mut rig = Rig::member(&[Peer::Leads(9), Peer::Stopped]).backup(2, 20);
    rig.options.is_dry_run = true;
    let archive = rig.archive();
    let loss = Loss {
        end: archive.inventory().unwrap().newest().unwrap(),
        cluster_id: 0xab,
        was_emptied: true,
        is_accepted: false,
    };
    archive.record_loss(loss).unwrap();
    let told = rig.run();
    assert!(told.findings.contains("have been deleted"), "{told:?}");

    let db = rig.write_data_file(&rig.path("earlier"), 2, 20);
    let mut draft = Draft::take(&DataFile(db), rig.dir.path(), &|_, _, _| ()).unwrap();
    draft.time = loss.end.time;
    let earlier = archive.location.archive(loss.cluster_id);
    earlier
        .store(&draft, &StoreOptions::default(), &|_, _, _| ())
        .unwrap();
    let told = rig.run();
    assert!(told.findings.contains("--cluster-id=ab --at=latest"), "{told:?}");
}

#[test]
fn no_data_is_given_up_for_another_cluster_without_a_confirmation() {
    let rig = Rig::member(&[Peer::Foreign, Peer::Stopped]);
    let told = rig.run();
    assert!(
        told.advice.contains("may be the last copy") && !told.advice.contains("--confirm"),
        "{told:?}"
    );
    let rig = rig.rejoin();
    let told = rig.call(|recovery| {
        let Action::Rejoin(plan) = recovery.plan()? else {
            unreachable!()
        };
        assert_eq!(plan.given_up.unwrap(), "0 keys at revision 10");
        Ok(())
    });
    assert!(told.result.is_ok(), "{told:?}");
    assert_eq!(rig.run().refusal(), Some(&Refusal::RejoinUnconfirmed));
    rig.confirmed().run().result.unwrap();
}

#[test]
fn a_replacement_names_the_earlier_ones_and_a_copy_leaves_no_trace() {
    for (purpose, expected) in [(Purpose::Copy, [1, 0]), (Purpose::Replacement, [2, 1])] {
        let mut rig = Rig::survivor().backup(3, 10).replaced();
        rig.options.purpose = Some(purpose);
        let old = rig.archive();
        rig.run().result.unwrap();
        let records = old.location.replacements().unwrap();
        let counts = [old.cluster_id, 0xab].map(|id| records.after(id).len());
        assert_eq!(counts, expected);
    }
}

#[test]
fn a_second_recovery_keeps_the_record_of_the_first() {
    let rig = Rig::survivor().snapshot();
    let first_id = state_machine::cluster_id(rig.membership.members.keys().copied());
    rig.run().result.unwrap();
    // The file has no member in common with the new cluster, so nothing says what it would replace.
    assert_eq!(rig.run().refusal(), Some(&Refusal::UnknownCluster));
    let rig = rig.with(|rig| rig.options.purpose = None);
    rig.run().result.unwrap();
    let told = rig.call(|recovery| {
        recovery.examine()?;
        let standing = recovery.stored_fence().unwrap().standing;
        assert!(
            standing
                .records(ClusterId(0))
                .any(|record| record.old.0 == first_id),
            "{standing:?}"
        );
        Ok(())
    });
    told.result.unwrap();
}

#[test]
fn a_fenced_survivor_names_its_replacement_without_a_target() {
    let rig = Rig::survivor();
    let mut fence = fence::Fence::default();
    fence.standing.note_replaced_by(ClusterId(0xab));
    let path = crate::state_file::of_fence(&rig.path("data"), rig.own_id);
    crate::state_file::write(&*RealDisk::shared(), &path, &fence).unwrap();
    let told = rig.call(|recovery| {
        assert!(matches!(recovery.plan()?, Action::Replace(plan) if plan.successors.contains("ab")));
        Ok(())
    });
    told.result.unwrap();
}

#[test]
fn rejoin_does_not_leave_the_cluster_of_an_interrupted_recovery_to_be_started() {
    let rig = Rig::survivor();
    let interrupted = rig.call(|recovery| {
        let Action::Replace(plan) = recovery.plan()? else {
            unreachable!()
        };
        recovery.with_staging(|this| this.stage(&plan, &this.dirs.clone()).and_then(|_| this.commit()))
    });
    interrupted.result.unwrap();
    let rig = rig.goal(Goal::Rejoin(vec![Peer::Foreign.serve(1, 2)]));
    rig.call(|recovery| {
        assert!(matches!(recovery.plan()?, Action::Rejoin(plan) if plan.given_up.is_some()));
        Ok(())
    })
    .result
    .unwrap();
}

#[test]
fn a_repair_notices_that_the_wal_once_went_further() {
    for evidence in ["snapshot file", "closed segment"] {
        let rig = Rig::member(&[]).touch("member/snap/db");
        rig.begin_with_failing_transaction();
        let (disk, dir) = (RealDisk::shared(), rig.path("data/member/wal"));
        if evidence == "snapshot file" {
            let snapshot = wal::snapfile::Snapshot {
                index: LogIndex(9),
                term: Term(1),
                conf_state: rig.membership.conf_state(),
                data: "{}".into(),
            };
            wal::snapfile::write(&*disk, &rig.path("data/member/snap"), &snapshot).unwrap();
        } else if let wal::Tail::Clean(end) = wal::check(&*disk, &dir).unwrap().tail {
            let segment = dir.join("0000000000000000-0000000000000000.wal");
            fs::File::options()
                .write(true)
                .open(segment)
                .unwrap()
                .set_len(end)
                .unwrap();
        }
        let refusal = rig.repair().result.unwrap_err().to_string();
        assert!(refusal.contains("breaks off"), "{evidence}: {refusal}");
    }
}

#[test]
fn a_dry_run_meets_the_obstacles_of_a_real_one_and_says_what_it_has_not_seen() {
    let dry = |rig: Rig| {
        rig.with(|rig| rig.options.is_dry_run = true)
            .call(|recovery| recovery.plan().map(drop))
    };
    let told = dry(Rig::survivor().backup(3, 20));
    assert!(
        matches!(told.refusal(), Some(Refusal::DifferentHistories { .. })),
        "{told:?}"
    );
    let told = dry(Rig::survivor());
    assert!(
        told.result.is_ok() && told.findings.contains("No backup target was examined"),
        "{told:?}"
    );
}

#[test]
fn a_snapshot_that_is_replaced_at_the_prompt_is_not_restored() {
    let told = Rig::survivor().snapshot().run_with(|rig, _| {
        rig.write_data_file(&rig.path("other"), 9, 30);
        fs::rename(rig.path("other"), rig.path("snapshot")).unwrap();
    });
    assert!(matches!(told.result, Err(Error::FileChanged(_))), "{told:?}");
}

#[test]
fn a_plan_says_when_it_has_only_derived_the_cluster_id() {
    for (rig, id, warns) in [
        (Rig::empty(&[Peer::Stopped; 2]), None, true),
        (Rig::empty(&[Peer::Stopped; 2]), Some("ab"), false),
        (Rig::survivor(), None, false),
    ] {
        let mut rig = rig.snapshot();
        rig.options.purpose = None;
        rig.options.backup_cluster = id.map(str::to_owned);
        let told = rig.run();
        assert_eq!(told.findings.contains("has no cluster ID"), warns, "{told:?}");
    }
}

#[test]
fn a_directory_with_an_interrupted_restore_counts_as_empty() {
    let rig = Rig::empty(&[Peer::Stopped; 2])
        .snapshot()
        .touch("member")
        .with(|rig| rig.options.purpose = None);
    rig.run().result.unwrap();
    assert!(rig.data_file().exists());
}

#[test]
fn only_a_copy_of_a_running_members_files_may_leave_for_unknown_members() {
    // Our files belong to member 1, and don't list member 9.
    for (running, may_leave) in [(1, true), (2, false)] {
        let urls = [running, 9].map(|id| Peer::Leads(3).serve(0, id));
        let mut rig = Rig::survivor().rejoin().confirmed();
        rig.flags.push(format!("--join={}", urls.join(",")));
        let told = rig.run();
        assert_eq!(told.result.is_ok(), may_leave, "{told:?}");
    }
}

#[test]
fn writes_that_the_cluster_lacks_are_only_given_up_on_request() {
    let mut rig = Rig::member(&[Peer::Leads(2), Peer::Stopped]).rejoin().confirmed();
    let told = rig.run();
    assert!(told.advice.contains("mainstay rejoin --accept-loss"), "{told:?}");
    rig.options.accepts_loss = true;
    rig.run().result.unwrap();
}

#[test]
fn the_operator_hears_if_the_running_members_could_not_be_asked_for_the_last_write() {
    let running = [Peer::Leads(3), Peer::Stopped];
    for (rig, warnings) in [
        (Rig::member(&running), 1),
        (Rig::member(&running).rejoin(), 1),
        (Rig::survivor(), 0),
    ] {
        let told = rig.run();
        assert_eq!(told.findings.matches("last write").count(), warnings, "{told:?}");
    }
}

#[test]
fn only_members_without_auto_cluster_are_asked_for_a_join_user() {
    for has_list in [false, true] {
        let mut rig = Rig::survivor();
        if has_list {
            rig.flags.push(format!("--auto-cluster=m1={OWN_URL}"));
        }
        let db = open(&rig.data_file());
        put(&db, schema::AUTH, "authEnabled", [1]);
        let told = rig.call(|recovery| {
            let advice = recovery.advice_for_clients(&db)?.join("\n");
            assert!(advice.contains("users and passwords"), "{advice}");
            assert_eq!(advice.contains("ETCD_JOIN_USER"), !has_list, "{advice}");
            Ok(())
        });
        told.result.unwrap();
    }
}

#[test]
fn an_earlier_replacement_is_replaced_even_without_its_backups() {
    let mut rig = Rig::survivor().backup(3, 10).replaced();
    let target = rig.options.backup_target.take().unwrap();
    rig.flags.push(format!("--backup-target={target}"));
    let told = rig.run_with(|_, answers| assert!(answers.gone.remove("ab")));
    assert!(matches!(told.refusal(), Some(Refusal::Recovered(_))));
}
