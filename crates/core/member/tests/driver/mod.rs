//! A test driver that runs a member on a single thread with virtual time. A seed decides which stage runs next, and
//! tests can freeze individual stages to force a particular interleaving.

pub mod requests;
pub mod trio;

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use api::error::Status;
use api::etcdserverpb::{InternalRaftRequest, RequestHeader};
use api::version::ReleaseLine;
use bytes::Bytes;
use disk::mem::MemDisk;
use disk::{Disk, Open};
use gocompat::log::{Log, LogLine};
use member::frontend::{ApplyRequest, FrontendEvent, LeaderRequest, Origin, RaftRequest};
use member::{
    Config, Error, Fatal, Job, Member, RequestIds, Router, ToApply, ToBackend, ToFront, ToJournal, ToPeer,
    ToRaft, ToWal,
};
use prost::Message;
use types::{LeaseId, Revision};

/// The default configuration, with the data directory `/data`.
pub fn config() -> Config {
    Config {
        data_dir: PathBuf::from("/data"),
        ..Config::default()
    }
}

pub fn config_of(line: ReleaseLine) -> Config {
    Config { line, ..config() }
}

/// Copies the etcd data directory `tests/golden/<name>` to an in-memory disk.
pub fn load_golden(name: &str) -> MemDisk {
    let disk = MemDisk::new();
    let golden = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(name);
    for part in ["snap", "wal"] {
        let to = Path::new("/data/member").join(part);
        disk.create_dir_all(&to).unwrap();
        for entry in std::fs::read_dir(golden.join(part)).unwrap() {
            let entry = entry.unwrap();
            let file = disk.open(&to.join(entry.file_name()), Open::CreateNew).unwrap();
            file.write_at(&std::fs::read(entry.path()).unwrap(), 0).unwrap();
        }
    }
    disk.settle();
    disk
}

/// The hash of all keys in a view, for comparing members.
pub fn hash(view: &mvcc::View) -> u32 {
    let mut hash = view.hash_kv(Revision::ZERO).unwrap();
    loop {
        if let Some(hash) = hash.step(100, mvcc::Wait::Block).unwrap() {
            return hash.hash;
        }
    }
}

/// The queues between the stages.
#[derive(Default)]
pub struct Queues {
    raft: RefCell<Vec<ToRaft>>,
    wal: RefCell<Vec<ToWal>>,
    apply: RefCell<Vec<ToApply>>,
    backend: RefCell<Vec<ToBackend>>,
    front: RefCell<Vec<ToFront>>,
    jobs: RefCell<VecDeque<Job>>,
    pub peers: RefCell<Vec<ToPeer>>,
    pub journal: RefCell<Vec<ToJournal>>,
    pub log: RefCell<Vec<LogLine>>,
    pub fatal: RefCell<Option<Fatal>>,
    pub stopped: RefCell<bool>,
    pub repaired: RefCell<Option<Result<(), String>>>,
}

impl Log for Queues {
    fn log(&self, line: LogLine) {
        self.log.borrow_mut().push(line);
    }
}

impl Router for Queues {
    fn to_raft(&self, message: ToRaft) {
        self.raft.borrow_mut().push(message);
    }
    fn to_wal(&self, message: ToWal) {
        self.wal.borrow_mut().push(message);
    }
    fn to_apply(&self, message: ToApply) {
        self.apply.borrow_mut().push(message);
    }
    fn to_backend(&self, message: ToBackend) {
        self.backend.borrow_mut().push(message);
    }
    fn to_front(&self, _front: usize, message: ToFront) {
        self.front.borrow_mut().push(message);
    }
    fn to_peer(&self, message: ToPeer) {
        self.peers.borrow_mut().push(message);
    }
    fn to_journal(&self, message: ToJournal) {
        self.journal.borrow_mut().push(message);
    }
    fn job(&self, job: Job) {
        self.jobs.borrow_mut().push_back(job);
    }
    fn fatal(&self, fatal: Fatal) {
        self.fatal.borrow_mut().get_or_insert(fatal);
    }
    fn repair_ended(&self, result: Result<(), String>) {
        *self.repaired.borrow_mut() = Some(result);
    }
    fn stopped(&self) {
        *self.stopped.borrow_mut() = true;
    }
}

/// A member and its queues.
pub struct Driver {
    pub member: Member,
    pub queues: Queues,
    pub now: Instant,
    pub answers: BTreeMap<u64, Result<Bytes, Status>>,
    pub events: Vec<FrontendEvent>,
    /// Whether writes to the WAL disk are blocked.
    pub wal_is_frozen: bool,
    /// Whether the raft stage is paused.
    pub raft_is_frozen: bool,
    /// Whether the apply stage is paused.
    pub apply_is_frozen: bool,
    /// Whether the thread pool is paused.
    pub jobs_are_frozen: bool,
    /// A kind of job that isn't run.
    pub frozen_jobs: Option<member::JobKind>,
    /// Whether writes to the disk of the data file are blocked.
    pub file_is_frozen: bool,
    ids: RequestIds,
    tick: Duration,
    ticked: Instant,
    rng: fastrand::Rng,
}

impl Driver {
    pub fn open(disk: &Arc<dyn Disk>, config: &Config, seed: u64) -> Result<Driver, Error> {
        Driver::open_at(disk, config, seed, 1_700_000_000_000)
    }

    pub fn open_at(disk: &Arc<dyn Disk>, config: &Config, seed: u64, unix_ms: u64) -> Result<Driver, Error> {
        let queues = Queues::default();
        let member = member::open(disk, config, Instant::default(), unix_ms, seed, &queues)?;
        Ok(Driver::start(member, queues, config, seed))
    }

    pub fn start(mut member: Member, queues: Queues, config: &Config, seed: u64) -> Driver {
        let now = Instant::default();
        member.start(now, &queues);
        let ids = member.shared.ids(0);
        Driver {
            member,
            queues,
            now,
            answers: BTreeMap::new(),
            events: Vec::new(),
            wal_is_frozen: false,
            raft_is_frozen: false,
            apply_is_frozen: false,
            jobs_are_frozen: false,
            frozen_jobs: None,
            file_is_frozen: false,
            ids,
            tick: config.tick,
            ticked: now,
            rng: fastrand::Rng::with_seed(seed),
        }
    }

    /// Runs one of the member's stages (raft, WAL, apply and so on), picked at random from those that have work to do.
    /// Returns false if all of them are idle.
    pub fn turn(&mut self) -> bool {
        let queues = &self.queues;
        let due = |wake: Option<Instant>| wake.is_some_and(|at| at <= self.now);
        let mut runnable_jobs = Vec::from_iter(0..queues.jobs.borrow().len());
        runnable_jobs.retain(|at| Some(queues.jobs.borrow()[*at].kind) != self.frozen_jobs);
        let ready = [
            !self.raft_is_frozen && !queues.raft.borrow().is_empty(),
            !self.wal_is_frozen && (!queues.wal.borrow().is_empty() || due(self.member.wal.next_wake())),
            !self.apply_is_frozen
                && (!queues.apply.borrow().is_empty() || due(self.member.apply.next_wake())),
            !self.file_is_frozen && !queues.backend.borrow().is_empty(),
            !queues.front.borrow().is_empty(),
            !self.jobs_are_frozen && !runnable_jobs.is_empty(),
        ];
        let choices: Vec<usize> = (0..ready.len()).filter(|&stage| ready[stage]).collect();
        let Some(&stage) = self.rng.choice(&choices) else {
            return false;
        };
        match stage {
            0 => {
                let mut inputs = queues.raft.take();
                self.member.raft.handle(&mut inputs, self.now, queues);
            }
            1 => {
                let mut inputs = queues.wal.take();
                self.member.wal.handle(&mut inputs, self.now, queues);
            }
            2 => {
                let mut inputs = queues.apply.take();
                self.member.apply.handle(&mut inputs, self.now, queues);
            }
            3 => {
                let mut inputs = queues.backend.take();
                self.member.backend.handle(&mut inputs, queues);
            }
            4 => self.take_front(),
            _ => {
                // The pool has several threads, so jobs may overtake each other.
                let at = runnable_jobs[self.rng.usize(..runnable_jobs.len())];
                let job = queues.jobs.borrow_mut().remove(at);
                if let Some(job) = job {
                    job.run(queues);
                }
            }
        }
        true
    }

    fn take_front(&mut self) {
        for message in self.queues.front.take() {
            let ToFront::Events(events) = message else {
                continue;
            };
            for event in events {
                match event {
                    FrontendEvent::Done(id, result) => {
                        self.answers.insert(id, result);
                    }
                    event => self.events.push(event),
                }
            }
        }
    }

    /// Runs until there is nothing to do at this moment, or the member has failed.
    pub fn settle(&mut self) {
        let mut turns = 0;
        while self.queues.fatal.borrow().is_none() && self.turn() {
            turns += 1;
            assert!(
                turns < 1_000_000,
                "the member never sleeps: now {:?}, apply wakes at {:?}, wal at {:?}",
                self.now,
                self.member.apply.next_wake(),
                self.member.wal.next_wake()
            );
        }
    }

    /// Lets time pass in ticks, and runs what is due.
    pub fn advance(&mut self, span: Duration) {
        let end = self.now + span;
        self.settle();
        while self.now < end && self.queues.fatal.borrow().is_none() {
            self.now = (self.now + Duration::from_millis(10)).min(end);
            if self.now - self.ticked >= self.tick {
                self.ticked = self.now;
                self.queues.to_raft(ToRaft::Tick);
            }
            self.settle();
        }
    }

    /// Lets time pass until `done` is true or the member has failed.
    pub fn advance_until(&mut self, mut done: impl FnMut(&mut Driver) -> bool) -> bool {
        for _ in 0..3000 {
            self.settle();
            if done(self) {
                return true;
            }
            if self.queues.fatal.borrow().is_some() {
                return false;
            }
            self.advance(Duration::from_millis(10));
        }
        panic!("it does not happen");
    }

    /// Runs until the member leads and has published its attributes. Returns false if it has failed.
    pub fn until_ready(&mut self) -> bool {
        self.advance_until(|driver| driver.member.shared.is_ready())
    }

    /// Proposes a request. The reply will be in `answers`.
    pub fn propose(&mut self, mut request: InternalRaftRequest) -> u64 {
        let id = self.ids.next_id();
        request.header = Some(RequestHeader {
            id,
            ..RequestHeader::default()
        });
        let data = Bytes::from(request.encode_to_vec());
        self.queues
            .to_raft(ToRaft::Requests(vec![RaftRequest::Propose { id, data }]));
        id
    }

    /// Allocates a request ID. The reply to a request with this ID will be delivered to this driver.
    pub fn next_id(&mut self) -> u64 {
        self.ids.next_id()
    }

    pub fn ask(&mut self, ask: impl FnOnce(u64) -> ApplyRequest) -> u64 {
        let id = self.ids.next_id();
        self.queues.to_apply(ToApply::Requests(vec![ask(id)]));
        id
    }

    /// Requests the renewal of a lease on behalf of another member.
    pub fn ask_renewal(&mut self, lease: i64) -> u64 {
        self.ask(|id| ApplyRequest::Leader {
            id,
            request: LeaderRequest::Renew {
                lease: LeaseId(lease),
            },
            origin: Origin::Peer,
            caller: state_machine::Caller::default(),
            auth_token: None,
        })
    }

    pub fn ask_remaining(&mut self, lease: i64) -> u64 {
        self.ask(|id| ApplyRequest::Leader {
            id,
            request: LeaderRequest::TimeToLive {
                lease: LeaseId(lease),
                keys: false,
            },
            origin: Origin::Peer,
            caller: state_machine::Caller::default(),
            auth_token: None,
        })
    }

    /// The reply to [`Driver::ask_remaining`], if it has arrived: the seconds, unless the lease doesn't exist.
    pub fn remaining(&self, asked: u64) -> Option<Option<i64>> {
        self.events.iter().find_map(|event| match event {
            FrontendEvent::Lease(id, result) if *id == asked => {
                Some(result.clone().unwrap().map(|info| info.remaining_seconds))
            }
            _ => None,
        })
    }

    /// The reply to the lease renewal `asked`, or `None` if it hasn't arrived yet. A successful reply holds the new
    /// TTL, or `None` if the lease doesn't exist.
    pub fn renewal(&self, asked: u64) -> Option<Result<Option<i64>, String>> {
        self.events.iter().find_map(|event| match event {
            FrontendEvent::Renewed(id, result) if *id == asked => {
                Some(result.clone().map_err(|status| status.message.into_owned()))
            }
            _ => None,
        })
    }

    /// Proposes a request, and waits for the reply. Returns `None` if the member fails before it replies.
    pub fn call(&mut self, request: InternalRaftRequest) -> Option<Result<Bytes, Status>> {
        let id = self.propose(request);
        self.advance_until(|driver| driver.answers.contains_key(&id));
        self.answers.remove(&id)
    }

    /// Shuts the member down gracefully, and returns its log lines.
    pub fn stop(mut self) -> Vec<LogLine> {
        self.queues.to_raft(ToRaft::Stop);
        self.advance_until(|driver| *driver.queues.stopped.borrow());
        assert_eq!(*self.queues.fatal.borrow(), None);
        self.queues.log.take()
    }

    /// Whether a commit of the data file is in flight.
    pub fn is_committing(&self) -> bool {
        !self.queues.backend.borrow().is_empty()
    }

    /// Whether a job of this kind waits for a thread.
    pub fn has_job(&self, kind: member::JobKind) -> bool {
        self.queues.jobs.borrow().iter().any(|job| job.kind == kind)
    }

    /// The number of jobs that wait for a thread.
    pub fn jobs(&self) -> usize {
        self.queues.jobs.borrow().len()
    }

    pub fn log_texts(&self) -> Vec<String> {
        let log = self.queues.log.borrow();
        log.iter().map(|line| line.msg.to_string()).collect()
    }
}

impl Queues {
    pub fn stop(&self) {
        self.to_raft(ToRaft::Stop);
    }

    /// Delivers a message of another member.
    pub fn hear(&self, message: raft::Message) {
        self.to_raft(ToRaft::Peer(Box::new(message)));
    }
}
