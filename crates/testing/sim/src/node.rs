//! A simulated machine, with a disk, a clock and a member process. The process consists of the same stages as in the
//! server, but they have no threads and never block. Instead, the simulation runs one stage at a time for a "turn", in
//! which the stage handles its queued input.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use api::version::ReleaseLine;
use disk::Disk;
use disk::mem::MemDisk;
use gocompat::log::{Log, LogLine};
use member::frontend::{Context, Frontend, FrontendEvent, Outcome, Output, RaftRequest, Token};
use member::{
    Config, Error, Fatal, InitialMember, Job, Member, Router, ToApply, ToBackend, ToFront, ToJournal, ToPeer,
    ToRaft, ToWal,
};
use types::{LogIndex, MemberId};

use crate::actor::Caller;
use crate::client::PendingRequest;
use crate::client_memory::ClientMemory;
use crate::corruption_scenario::DiskHealth;
use crate::coverage::Counter;
use crate::job_pool::JobPool;
use crate::late_writes::LateWrites;
use crate::old_data_file::OldDataFile;
use crate::wall_clock::WallClock;
use crate::write_checker::WriteChecker;

/// How many of a member's front (client-serving) threads the simulation sends clients to. Any others stay idle and are
/// never run.
pub const FRONTS: usize = 2;

/// The minimum duration of a turn.
const TURN_MIN: Duration = Duration::from_micros(5);

/// A part of a process that runs on its own thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    Raft,
    Wal,
    Apply,
    Backend,
    /// The thread pool.
    Job,
    /// A front thread, which serves client requests.
    Front(usize),
    /// Background work that the front thread with this index has handed to the thread pool.
    FrontJob(usize),
}

impl Stage {
    pub const ALL: [Stage; 5 + 2 * FRONTS] = [
        Stage::Raft,
        Stage::Wal,
        Stage::Apply,
        Stage::Backend,
        Stage::Job,
        Stage::Front(0),
        Stage::FrontJob(0),
        Stage::Front(1),
        Stage::FrontJob(1),
    ];
}

/// The queues between the stages.
#[derive(Default)]
pub struct Queues {
    raft: RefCell<Vec<ToRaft>>,
    wal: RefCell<Vec<ToWal>>,
    apply: RefCell<Vec<ToApply>>,
    backend: RefCell<Vec<ToBackend>>,
    jobs: RefCell<Vec<Job>>,
    fronts: [RefCell<Vec<ToFront>>; FRONTS],
    /// The numbers of the front threads that have clients, ascending.
    busy: Vec<usize>,
    /// Messages to other members.
    pub sent: RefCell<Vec<ToPeer>>,
    /// Work for the database of a journal.
    pub journal: RefCell<Vec<ToJournal>>,
    /// The entries that raft reported as committed.
    pub committed: RefCell<Vec<raft::Entry>>,
    /// The server log.
    pub log: RefCell<Vec<LogLine>>,
    pub counted: RefCell<Vec<Counter>>,
    /// The reason why the member must exit.
    pub fatal: RefCell<Option<Fatal>>,
    /// Whether an orderly stop has finished.
    pub stopped: RefCell<bool>,
    /// The result of installing a copy.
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
        if let ToApply::Committed(batch) = &message {
            self.committed.borrow_mut().extend_from_slice(batch.entries());
        }
        if matches!(message, ToApply::Install(_)) && self.has_pending_membership_change() {
            self.counted
                .borrow_mut()
                .push(Counter::SnapshotsOverMembershipChanges);
        }
        self.apply.borrow_mut().push(message);
    }
    fn to_backend(&self, message: ToBackend) {
        self.backend.borrow_mut().push(message);
    }
    fn to_front(&self, front: usize, message: ToFront) {
        if let Some(position) = self.busy.iter().position(|number| *number == front) {
            self.fronts[position].borrow_mut().push(message);
        }
    }
    fn to_peer(&self, message: ToPeer) {
        self.sent.borrow_mut().push(message);
    }
    fn to_journal(&self, message: ToJournal) {
        self.journal.borrow_mut().push(message);
    }
    fn job(&self, job: Job) {
        self.jobs.borrow_mut().push(job);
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

impl Queues {
    /// Takes the jobs for the thread pool.
    pub fn jobs(&self) -> Vec<Job> {
        self.jobs.take()
    }

    /// Whether the apply stage has an unapplied membership change in its queue.
    fn has_pending_membership_change(&self) -> bool {
        let pending = self.apply.borrow();
        let entries = pending.iter().flat_map(|message| match message {
            ToApply::Committed(batch) => batch.entries(),
            _ => &[],
        });
        entries
            .into_iter()
            .any(|entry| entry.kind != raft::EntryKind::Normal)
    }
}

/// The process of a member.
pub struct Running {
    pub member: Member,
    /// Its release line. While it is stopping for an upgrade, the node's settings already have the next one.
    pub line: ReleaseLine,
    pub queues: Queues,
    pub pool: JobPool,
    /// The front threads that have clients.
    pub fronts: Vec<Frontend>,
    front_jobs: Vec<VecDeque<member::frontend::FrontendJob>>,
    /// For each front thread, maps the token of every open call to the caller that is waiting for it.
    pub callers: Vec<BTreeMap<Token, Caller>>,
    /// One checker per front thread.
    pub write_checkers: [WriteChecker; FRONTS],
    pub late_writes: LateWrites,
    pub memory: ClientMemory,
    next_token: u64,
    /// Responses and notifications of the front threads.
    pub replies: Vec<(usize, Token, FromFront)>,
    /// When each stage is next scheduled to run, in simulation time.
    pub turns: BTreeMap<Stage, Instant>,
    /// How often old entries were read from the WAL for a follower.
    pub catch_up_reads: u64,
    /// The process is only required to know simple tokens that were granted after this log index.
    pub tokens_since: LogIndex,
    /// The entries that snapshots have replaced.
    pub skipped: Vec<std::ops::RangeInclusive<LogIndex>>,
    pub installing: Option<crate::self_repair::Installing>,
}

/// The output of a front thread for a caller.
pub enum FromFront {
    /// The response of a call.
    Reply(Result<bytes::Bytes, api::error::Status>),
    /// The start of a streamed response. It holds the response with its key-value pairs left empty, because those
    /// follow in chunks.
    Begun(bytes::Bytes),
    /// A stream has new messages.
    Wake,
}

impl Running {
    /// Starts a process on a disk.
    pub fn start(
        disk: &MemDisk,
        config: &Config,
        now: Instant,
        unix_ms: u64,
        seed: u64,
    ) -> Result<Running, Error> {
        let disk: Arc<dyn Disk> = disk.shared();
        Running::start_with(config, now, seed, |log| {
            member::open(&disk, config, now, unix_ms, seed, log)
        })
    }

    /// Starts a process for the member that `open` returns.
    pub fn start_with(
        config: &Config,
        now: Instant,
        seed: u64,
        open: impl FnOnce(&dyn Log) -> Result<Member, Error>,
    ) -> Result<Running, Error> {
        let mut busy = fastrand::Rng::with_seed(seed).choose_multiple(0..config.fronts, FRONTS);
        busy.sort_unstable();
        let queues = Queues {
            busy,
            ..Queues::default()
        };
        let mut member = open(&queues)?;
        let fronts = std::mem::take(&mut member.fronts);
        let fronts = fronts
            .into_iter()
            .filter(|front| queues.busy.contains(&front.front))
            .map(|front| Frontend::new(front.config, front.shared, front.views))
            .collect();
        member.start(now, &queues);
        let tokens_since = member.views.peek().applied_index;
        Ok(Running {
            memory: ClientMemory::new(&member.shared.memory),
            member,
            line: config.line,
            queues,
            pool: JobPool::default(),
            fronts,
            front_jobs: vec![VecDeque::new(), VecDeque::new()],
            callers: vec![BTreeMap::new(); FRONTS],
            write_checkers: Default::default(),
            late_writes: LateWrites::default(),
            next_token: 1,
            replies: Vec::new(),
            turns: BTreeMap::new(),
            catch_up_reads: 0,
            tokens_since,
            skipped: Vec::new(),
            installing: None,
        })
    }

    /// Maps a client's choice to an existing front thread, since a member may have fewer than `FRONTS`.
    pub fn front(&self, choice: usize) -> usize {
        choice % self.fronts.len()
    }

    /// Creates a token for a call or stream.
    pub fn token(&mut self, front: usize, caller: Caller) -> Token {
        let token = Token(self.next_token);
        self.next_token += 1;
        self.callers[front].insert(token, caller);
        token
    }

    /// Passes the request of a client to a front thread.
    pub fn call(
        &mut self,
        front: usize,
        request: &PendingRequest,
        context: Context,
        now: Instant,
    ) -> Outcome {
        let (identity, view) = (&request.origin.identity, self.member.views.load());
        let auth_revision = state_machine::Shared::of(&view).map_or(0, |shared| shared.auth.revision());
        let claims = identity.token.as_deref().and_then(crate::secrets::claims);
        let may_wait_elsewhere = identity.granted_at() > view.applied_index
            || claims.is_some_and(|claims| claims.revision > auth_revision)
            || (identity.token.is_none() && self.fronts[front].is_auth_enabled())
            || self.fronts[front].config().quota_bytes > 0;
        let connection = (!may_wait_elsewhere).then_some(context.connection);
        let (method, message) = request.op.call();
        let outcome = self.fronts[front].call(request.token, method, message, context, now);
        if outcome == Outcome::Pending {
            self.write_checkers[front].begin(request.token, &request.op, connection);
        }
        self.drain_front(front);
        outcome
    }

    /// Returns whether a stage has input, and the local time at which its timer is due, if any.
    pub fn wants(&self, stage: Stage) -> (bool, Option<Instant>) {
        let queues = &self.queues;
        match stage {
            Stage::Raft => (!queues.raft.borrow().is_empty(), None),
            Stage::Wal => (!queues.wal.borrow().is_empty(), self.member.wal.next_wake()),
            Stage::Apply => (!queues.apply.borrow().is_empty(), self.member.apply.next_wake()),
            Stage::Backend => (!queues.backend.borrow().is_empty(), None),
            // The thread pool reports no input here, because its jobs are scheduled separately.
            Stage::Job => (false, None),
            Stage::Front(front) | Stage::FrontJob(front) if front >= self.fronts.len() => (false, None),
            Stage::Front(front) => (
                // Reading one watch stream can wake another. That wake-up is queued in `replies`, so the stage also
                // needs a turn while `replies` has entries for this front thread.
                !queues.fronts[front].borrow().is_empty() || self.replies.iter().any(|(of, ..)| *of == front),
                self.fronts[front].next_tick(),
            ),
            Stage::FrontJob(front) => (self.has_jobs(front), None),
        }
    }

    /// Lets a stage handle its queued input once. `global_now` is the simulation's time, and `now` is the time on this
    /// process's own clock.
    pub fn turn(&mut self, stage: Stage, global_now: Instant, now: Instant) {
        let queues = &self.queues;
        match stage {
            Stage::Raft => {
                let mut inputs = queues.raft.take();
                let catch_up_reads =
                    |input: &&ToRaft| matches!(input, ToRaft::CatchUpEntries(found) if !found.is_empty());
                self.catch_up_reads += inputs.iter().filter(catch_up_reads).count() as u64;
                self.late_writes.note_inputs(&inputs);
                let (sent, saved) = (queues.sent.borrow().len(), queues.wal.borrow().len());
                self.member.raft.handle(&mut inputs, now, queues);
                let (status, own) = (&self.member.shared.raft_status, self.member.shared.member_id);
                self.late_writes.check_turn(
                    &queues.sent.borrow()[sent..],
                    &queues.wal.borrow()[saved..],
                    (status.leader() == own).then(|| status.term()),
                    (self.write_checkers.iter_mut()).flat_map(|checker| checker.ended.drain(..)),
                );
                if self.member.raft.is_gathering() {
                    queues.counted.borrow_mut().push(Counter::ProposalsGathered);
                }
            }
            Stage::Wal => {
                let mut inputs = queues.wal.take();
                self.member.wal.handle(&mut inputs, now, queues);
            }
            Stage::Apply => {
                let mut inputs = queues.apply.take();
                self.member.apply.handle(&mut inputs, now, queues);
            }
            Stage::Backend => {
                let mut inputs = queues.backend.take();
                self.member.backend.handle(&mut inputs, queues);
            }
            Stage::Job => {
                self.pool.step(global_now, queues);
            }
            Stage::Front(front) => self.turn_front(front, now),
            Stage::FrontJob(front) => {
                // The pool has several threads, so jobs may finish in any order.
                let jobs = &mut self.front_jobs[front];
                let any = global_now.since_start().subsec_nanos() as usize % jobs.len().max(1);
                if let Some(job) = jobs.remove(any) {
                    let done = job.run();
                    self.fronts[front].job_done(done, now);
                    self.drain_front(front);
                }
                self.send_pieces(front);
            }
        }
    }

    /// Whether a front thread has work for the thread pool.
    pub fn has_jobs(&self, front: usize) -> bool {
        !self.front_jobs[front].is_empty()
            || self
                .memory
                .responses
                .iter()
                .any(|response| response.front == front)
    }

    fn turn_front(&mut self, front: usize, now: Instant) {
        for message in self.queues.fronts[front].take() {
            let frontend = &mut self.fronts[front];
            match message {
                ToFront::Published { view, events, .. } => frontend.published(&view, events.as_ref(), now),
                ToFront::Replaced { view } => frontend.replaced(&view, now),
                ToFront::Events(events) => {
                    for event in events {
                        if let FrontendEvent::Lost(id) = event {
                            self.write_checkers[front].lost.push(id);
                        }
                        frontend.handle(event, now);
                    }
                }
            }
        }
        if self.fronts[front].next_tick().is_some_and(|at| at <= now) {
            self.fronts[front].tick(now);
        }
        self.drain_front(front);
    }

    /// Handles the output of a front thread.
    pub fn drain_front(&mut self, front: usize) {
        let (mut entries, mut ended) = (Vec::new(), Vec::new());
        while let Some(output) = self.fronts[front].poll() {
            match output {
                Output::Reply { token, result, .. } => {
                    ended.push(token);
                    self.replies.push((front, token, FromFront::Reply(result)))
                }
                Output::Wake(token) => self.replies.push((front, token, FromFront::Wake)),
                Output::Raft(asks) => {
                    entries.extend(asks.iter().filter_map(|ask| match ask {
                        RaftRequest::Propose { data, .. } => Some(data.clone()),
                        _ => None,
                    }));
                    self.queues.to_raft(ToRaft::Requests(asks));
                }
                Output::Apply(asks) => self.queues.to_apply(ToApply::Requests(asks)),
                Output::LargeReply {
                    token,
                    outline,
                    pieces,
                } => {
                    self.replies.push((front, token, FromFront::Begun(outline)));
                    ended.push(token);
                    self.memory
                        .responses
                        .push_back(crate::client_memory::LargeResponse::new(front, token, pieces));
                }
                Output::Job(job) => self.front_jobs[front].push_back(job),
                Output::Fatal(fatal) => self.queues.fatal(fatal),
            }
        }
        self.write_checkers[front].check_output(entries, &ended);
    }
}

pub struct Node {
    pub disk: MemDisk,
    pub config: Config,
    /// Identifies the current process. Events addressed to an earlier process are dropped.
    pub incarnation: u64,
    /// The global time at which the process started.
    pub started: Instant,
    /// The speed of the process's clock relative to simulation time.
    pub rate: f64,
    /// The process's clock rate before drift was turned off at the end of the faults.
    pub rate_before: f64,
    /// The clock rate of the next process.
    pub next_rate: f64,
    /// The sum of all forward jumps of the clock.
    pub jumped: Duration,
    pub running: Option<Running>,
    /// Whether the machine is down, so that it doesn't even refuse connections.
    pub has_vanished: bool,
    /// The process is paused until this global time.
    pub paused_until: Instant,
    /// The global time until which each stage is blocked.
    pub stalls: BTreeMap<Stage, Instant>,
    /// The duration of a sync.
    pub sync_time: Duration,
    /// Whether the node has no member.
    pub vacant: bool,
    pub health: DiskHealth,
    /// An old version of the data file that will replace the present one.
    pub old_data_file: Option<OldDataFile>,
    /// Until this time, a disk fault is a valid reason for the member to exit or refuse to start.
    pub may_fail_until: Instant,
    /// The release line to go back to if the member refuses to start after an upgrade or downgrade.
    pub previous_line: Option<ReleaseLine>,
    pub wall_clock: WallClock,
}

impl Node {
    /// Creates a node with an empty disk. The cluster's initial members are the nodes `0..first`.
    pub fn new(node_index: usize, first: usize) -> Node {
        let url = |node_index: usize| vec![format!("http://10.0.0.{}:2380", node_index + 1)];
        let name = |node_index: usize| format!("m{node_index}");
        let initial_cluster = (0..first)
            .map(|node_index| InitialMember {
                name: name(node_index),
                peer_urls: url(node_index),
            })
            .collect();
        Node {
            disk: MemDisk::new(),
            config: Config {
                name: name(node_index),
                data_dir: PathBuf::from("/data"),
                initial_cluster,
                advertise_peer_urls: url(node_index),
                advertise_client_urls: vec![format!("http://10.0.0.{}:2379", node_index + 1)],
                quota_backend_bytes: -1,
                segment_bytes: 256 << 10,
                page_cache_bytes_max: 1 << 20,
                ..Config::default()
            },
            incarnation: 0,
            started: Instant::default(),
            rate: 1.0,
            next_rate: 1.0,
            rate_before: 1.0,
            jumped: Duration::ZERO,
            running: None,
            has_vanished: false,
            paused_until: Instant::default(),
            stalls: BTreeMap::new(),
            sync_time: Duration::from_micros(500),
            vacant: false,
            health: DiskHealth::Healthy,
            old_data_file: None,
            may_fail_until: Instant::default(),
            previous_line: None,
            wall_clock: WallClock::Off(0),
        }
    }

    /// Converts the simulation time `now` to the time on this process's clock, including drift and jumps.
    pub fn local(&self, now: Instant) -> Instant {
        Instant::from_start(now.saturating_since(self.started).mul_f64(self.rate) + self.jumped)
    }

    /// Turns off clock drift for the final phase of a run. Without pre-vote, members whose clocks run at different
    /// rates can disrupt each other's elections for minutes if their raft logs differ in length. That would fail the
    /// liveness check.
    pub fn keep_time(&mut self, now: Instant) {
        self.jumped = self.local(now).since_start();
        self.started = now;
        self.rate_before = self.rate;
        (self.rate, self.next_rate) = (1.0, 1.0);
    }

    /// Converts a time on this process's clock to simulation time.
    pub fn global(&self, local: Instant) -> Instant {
        let ahead = local.since_start().saturating_sub(self.jumped);
        self.started + ahead.div_f64(self.rate)
    }

    /// The simulation time until which a stage can't run, because it is stalled or its process is paused.
    pub fn held_until(&self, stage: Stage) -> Instant {
        let stalled = self.stalls.get(&stage).copied().unwrap_or_default();
        stalled.max(self.paused_until)
    }

    /// Plans a turn for each stage that has work, and returns the turns that weren't planned yet.
    pub fn plan_turns(
        &mut self,
        now: Instant,
        sync_time: Duration,
        front_delay_us_max: u64,
        rng: &mut fastrand::Rng,
    ) -> Vec<(Instant, Stage)> {
        let mut planned = Vec::new();
        for stage in Stage::ALL {
            let Some(running) = &self.running else { break };
            let (ready, wake) = running.wants(stage);
            // Find when the stage's timer is next due. Each turn is scheduled at least slightly in the future, because
            // a stage that is always due would otherwise freeze virtual time.
            let wake = match stage {
                Stage::Job => running.pool.next(),
                _ => wake.map(|wake| self.global(wake)),
            };
            let mut at = wake.map(|wake| wake.max(now + TURN_MIN));
            if ready {
                let takes = match stage {
                    Stage::Wal | Stage::Backend => sync_time.mul_f64(0.5 + rng.f64()),
                    Stage::FrontJob(_) => Duration::from_micros(rng.u64(10..front_delay_us_max.max(2000))),
                    Stage::Front(_) => Duration::from_micros(rng.u64(1..front_delay_us_max)),
                    Stage::Raft | Stage::Apply | Stage::Job => Duration::from_micros(rng.u64(1..60)),
                };
                at = Some(at.map_or(now + takes, |at| at.min(now + takes)));
            }
            let Some(mut at) = at else {
                continue;
            };
            let held = self.held_until(stage);
            if at < held {
                // Add jitter, so that the stages resume in a random order after a pause.
                at = held + Duration::from_micros(rng.u64(0..100));
            }
            let running = self.running.as_mut().expect("checked at the beginning");
            if running.turns.get(&stage).is_none_or(|planned| *planned > at) {
                running.turns.insert(stage, at);
                planned.push((at, stage));
            }
        }
        planned
    }

    /// The ID of the running member.
    pub fn id(&self) -> Option<MemberId> {
        self.running
            .as_ref()
            .map(|running| running.member.shared.member_id)
    }

    pub fn is_up(&self) -> bool {
        self.running.is_some()
    }
}
