//! A three-member cluster on a single thread, for tests that need to control each step. Messages arrive immediately or
//! never, and all members share one virtual clock. Only the order in which the stages run is random.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use api::clock::Instant;
use api::etcdserverpb::InternalRaftRequest;
use disk::mem::MemDisk;
use member::frontend::{FrontendEvent, RaftRequest};
use member::{Config, InitialMember, Router, ToApply, ToPeer, ToRaft};
use types::{LogIndex, MemberId};

use super::Driver;

const STEP: Duration = Duration::from_millis(10);

pub struct Trio {
    pub members: Vec<Driver>,
    pub disks: Vec<MemDisk>,
    pub configs: Vec<Config>,
    pub now: Instant,
    /// Members that are paused: no stage runs and no message arrives, but their clocks continue.
    pub paused: BTreeSet<usize>,
    /// Links that lose all messages.
    pub cut: BTreeSet<(usize, usize)>,
    /// Messages of this kind are lost, and the sender does not notice it.
    pub lost: Option<raft::MessageKind>,
    /// The member that is allowed to fail. It is paused when it does.
    pub may_fail: Option<usize>,
    ticked: Instant,
}

impl Trio {
    pub fn start(change: impl Fn(&mut Config)) -> Trio {
        Trio::start_with(0, change)
    }

    /// Starts a cluster, after letting `change` adjust each member's configuration. `seed` determines the order in
    /// which each member's stages run.
    pub fn start_with(seed: u64, change: impl Fn(&mut Config)) -> Trio {
        let url = |at: usize| vec![format!("http://10.0.0.{at}:2380")];
        let initial = (0..3).map(|at| InitialMember {
            name: format!("m{at}"),
            peer_urls: url(at),
        });
        let initial: Vec<InitialMember> = initial.collect();
        let configs = (0..3).map(|at| {
            let mut config = Config {
                name: format!("m{at}"),
                data_dir: PathBuf::from("/data"),
                initial_cluster: initial.clone(),
                advertise_peer_urls: url(at),
                segment_bytes: 256 << 10,
                page_cache_bytes_max: 1 << 20,
                ..Config::default()
            };
            change(&mut config);
            config
        });
        let configs: Vec<Config> = configs.collect();
        let disks: Vec<MemDisk> = (0..3).map(|_| MemDisk::new()).collect();
        let open = |(at, config): (usize, &Config)| {
            let unix_ms = 1_700_000_000_000;
            Driver::open_at(&disks[at].shared(), config, 3 * seed + at as u64 + 1, unix_ms).unwrap()
        };
        let members = configs.iter().enumerate().map(open).collect();
        let mut trio = Trio {
            members,
            disks,
            configs,
            now: Instant::default(),
            paused: BTreeSet::new(),
            cut: BTreeSet::new(),
            lost: None,
            may_fail: None,
            ticked: Instant::default(),
        };
        trio.until("all are ready", |trio| {
            trio.members.iter().all(|driver| driver.member.shared.is_ready())
        });
        // Let the one-off startup work finish.
        trio.pass(Duration::from_secs(2));
        trio
    }

    /// Kills a member and restarts it from the same disk.
    pub fn restart(&mut self, at: usize) {
        drop(self.members.remove(at));
        let disk = self.disks[at].shared();
        let again = Driver::open_at(&disk, &self.configs[at], 100 + at as u64, 1_700_000_100_000).unwrap();
        self.members.insert(at, again);
    }

    pub fn id(&self, at: usize) -> MemberId {
        self.members[at].member.shared.member_id
    }

    fn place(&self, id: MemberId) -> Option<usize> {
        (0..3).find(|&at| self.id(at) == id)
    }

    /// The member that member `at` believes to be the leader.
    pub fn leader_of(&self, at: usize) -> Option<usize> {
        self.place(self.members[at].member.shared.raft_status.leader())
    }

    /// Waits until all running members follow the same leader.
    pub fn leader(&mut self) -> usize {
        self.until("somebody leads", |trio| {
            let mut awake = (0..3).filter(|at| !trio.paused.contains(at));
            let leader = awake.next().and_then(|at| trio.leader_of(at));
            leader.is_some_and(|leader| !trio.paused.contains(&leader))
                && awake.all(|at| trio.leader_of(at) == leader)
        });
        let at = (0..3).find(|at| !self.paused.contains(at)).unwrap();
        self.leader_of(at).unwrap()
    }

    /// Runs all members until they are idle, without advancing the clock.
    pub fn settle(&mut self) {
        let mut turns = 0;
        loop {
            let mut busy = false;
            for at in (0..3).filter(|at| !self.paused.contains(at)).collect::<Vec<_>>() {
                self.members[at].now = self.now;
                if self.may_fail == Some(at) && self.members[at].queues.fatal.borrow().is_some() {
                    self.paused.insert(at);
                    continue;
                }
                assert_eq!(*self.members[at].queues.fatal.borrow(), None);
                while self.members[at].turn() {
                    busy = true;
                }
                for message in self.members[at].queues.peers.take() {
                    busy = true;
                    self.deliver(at, message);
                }
            }
            if !busy {
                return;
            }
            turns += 1;
            assert!(turns < 100_000, "the members never come to rest");
        }
    }

    fn deliver(&mut self, from: usize, message: ToPeer) {
        let reaches =
            |to: Option<usize>| to.filter(|to| !self.paused.contains(to) && !self.cut.contains(&(from, *to)));
        match message {
            ToPeer::Message(message) if self.lost == Some(message.kind) => {}
            ToPeer::Message(message) => match reaches(self.place(message.to)) {
                Some(to) => self.members[to].queues.to_raft(ToRaft::Peer(message)),
                None => {
                    let (id, queues) = (message.to, &self.members[from].queues);
                    queues.to_raft(ToRaft::Unreachable { id });
                }
            },
            ToPeer::Snapshot(transfer) if self.lost == Some(transfer.message.kind) => {}
            ToPeer::Snapshot(transfer) => {
                let id = transfer.message.to;
                let arrived = reaches(self.place(id)).is_some_and(|to| self.ship(to, *transfer));
                self.members[from]
                    .queues
                    .to_raft(ToRaft::SnapshotSent { id, arrived });
            }
            // This test cluster doesn't forward requests to the leader, so it reports that no response came. Tests send
            // such requests straight to the leader instead.
            ToPeer::LeaderRequest { id, .. } => {
                let answer = member::LeaderResponse::Silent;
                self.members[from]
                    .queues
                    .to_apply(ToApply::LeaderResponse { id, response: answer });
            }
            ToPeer::HashRequest { to, revision, .. } => {
                let answer = member::PeerHashResponse {
                    from: to,
                    revision,
                    hash: None,
                };
                self.members[from].queues.to_apply(ToApply::PeerHash(answer));
            }
        }
    }

    /// Copies a snapshot to member `to` in one go. Returns whether it arrived.
    fn ship(&mut self, to: usize, mut transfer: member::SnapshotTransfer) -> bool {
        let mut content = Vec::new();
        let mut stream = transfer.db.stream();
        while let Some(chunk) = stream.next_chunk().unwrap() {
            content.extend_from_slice(&chunk);
        }
        let (disk, config) = (self.disks[to].shared(), &self.configs[to]);
        let path = config.snap_dir().join("tmp1");
        let file = disk.open(&path, disk::Open::CreateNew).unwrap();
        file.write_at(&content, 0).unwrap();
        file.sync_all().unwrap();
        let accepted = member::peer::accept_snapshot(
            &disk,
            &path,
            &mut transfer.message,
            config,
            &self.members[to].member.views,
        );
        if let Err(member::Error::ForeignSnapshot) = accepted {
            let (from, term) = (transfer.message.from, transfer.message.term);
            self.members[to]
                .queues
                .to_raft(ToRaft::ForeignSnapshot { from, term });
        }
        if accepted.is_ok() {
            let message = Box::new(transfer.message);
            self.members[to].queues.to_raft(ToRaft::Peer(message));
        }
        accepted.is_ok()
    }

    /// How often a member has logged this text.
    pub fn logged(&self, at: usize, text: &str) -> usize {
        let lines = self.members[at].log_texts();
        lines.iter().filter(|line| *line == text).count()
    }

    /// Lets time pass.
    pub fn pass(&mut self, span: Duration) {
        let end = self.now + span;
        self.settle();
        while self.now < end {
            self.now = (self.now + STEP).min(end);
            if self.now - self.ticked >= Duration::from_millis(100) {
                self.ticked = self.now;
                for at in (0..3).filter(|at| !self.paused.contains(at)) {
                    self.members[at].queues.to_raft(ToRaft::Tick);
                }
            }
            self.settle();
        }
    }

    pub fn until(&mut self, what: &str, mut done: impl FnMut(&mut Trio) -> bool) {
        for _ in 0..6000 {
            self.settle();
            if done(self) {
                return;
            }
            self.pass(STEP);
        }
        panic!("it does not happen: {what}");
    }

    /// Proposes a request through a member, and waits for the reply.
    pub fn call(&mut self, at: usize, request: InternalRaftRequest) {
        let id = self.members[at].propose(request);
        self.until("an answer", |trio| trio.members[at].answers.contains_key(&id));
        self.members[at].answers.remove(&id).unwrap().unwrap();
    }

    pub fn transfer(&mut self, from: usize, to: usize) {
        let request = RaftRequest::TransferLeader { to: self.id(to) };
        self.members[from].queues.to_raft(ToRaft::Requests(vec![request]));
        self.until("the transfer", |trio| trio.leader_of(to) == Some(to));
    }

    /// Requests a read index from a member. `read_index` returns the result.
    pub fn ask_read(&mut self, at: usize) -> u64 {
        let id = self.members[at].ids.next_id();
        let ask = ToRaft::Requests(vec![RaftRequest::ReadIndex { id }]);
        self.members[at].queues.to_raft(ask);
        id
    }

    pub fn read_index(&self, at: usize, asked: u64) -> Option<LogIndex> {
        self.members[at].events.iter().find_map(|event| match event {
            FrontendEvent::ReadIndex { id, index } if *id == asked => Some(*index),
            _ => None,
        })
    }

    /// Requests the renewal of a lease on behalf of another member.
    pub fn ask_renewal(&mut self, at: usize, lease: i64) -> u64 {
        self.members[at].ask_renewal(lease)
    }

    /// The reply of member `at` to the lease renewal `asked`, or `None` if it hasn't arrived yet. A successful reply
    /// holds the new TTL, or `None` if the lease doesn't exist.
    pub fn renewal(&self, at: usize, asked: u64) -> Option<Result<Option<i64>, String>> {
        self.members[at].renewal(asked)
    }

    /// Asks member `at`, which must be the leader, how many seconds a lease has left.
    pub fn remaining(&mut self, at: usize, lease: i64) -> Option<i64> {
        let asked = self.members[at].ask_remaining(lease);
        self.settle();
        self.members[at].remaining(asked)?
    }
}

/// The positions of the other two members.
pub fn others(at: usize) -> [usize; 2] {
    [(at + 1) % 3, (at + 2) % 3]
}
