//! The event loop, which owns the nodes, the clients and virtual time.
//!
//! Everything that happens is an event in one queue, ordered by time and then by insertion. The loop takes the next
//! event, advances the clock to it and handles it. After each turn of a member's stage, it runs the checkers on the
//! output and schedules the resulting events. Random delays vary the interleaving, and all of them derive from the
//! seed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::clock::Instant;
use bytes::Bytes;
use disk::mem::{CrashMode, MemDisk};
use member::frontend::Token;
use member::{Join, Router, ToApply, ToPeer, ToRaft};
use types::{LeaseId, LogIndex, MemberId, Revision, Term};

use crate::actor::Actor;
use crate::bursts::Bursts;
use crate::client::{Client, PendingRequest};
use crate::connections::{Connections, Link};
use crate::corruption_scenario::DiskHealth;
use crate::coverage::Counter;
use crate::faults::{Fault, Faults};
use crate::hash_requests::HashRequest;
use crate::hiccups::Hiccups;
use crate::identity::Account;
use crate::invariants::is_vote;
use crate::leader_requests::LeaderCall;
use crate::lease_client::LeaseClient;
use crate::linearizability::Histories;
use crate::network::Network;
use crate::node::{FRONTS, Node, Running, Stage};
use crate::overload::Overload;
use crate::plan::Plan;
use crate::raft_checker::{self, RaftChecker};
use crate::slow_member::JobDelays;
use crate::state_checker::StateChecker;
use crate::stream_client::StreamClient;
use crate::trace::Trace;
use crate::transport::SnapshotArrival;
use crate::watcher::Watcher;

/// A stage that takes more turns than this in one simulated second is considered to be in an endless loop.
const TURNS_MAX: u32 = 60_000;

/// In runs that enable crashes during WAL writes, each turn of the WAL stage has a 1 in N chance of crashing the
/// machine between the write and its sync. This is N.
const WAL_CRASH_ONE_IN: u16 = 60;

pub(crate) enum Event {
    Turn {
        node_index: usize,
        incarnation: u64,
        stage: Stage,
    },
    /// The clock of a member ticks.
    Tick {
        node_index: usize,
        incarnation: u64,
    },
    /// A message arrives.
    Deliver {
        to: usize,
        message: Box<raft::Message>,
    },
    /// The attempt to connect for a message in the pipeline ends.
    DialEnds(Link, Box<raft::Message>),
    /// The transfer of a snapshot ends, successfully or not.
    SnapshotArrival(Box<SnapshotArrival>),
    /// The sender of a lost message notices the loss.
    Unreachable {
        from: usize,
        incarnation: u64,
        id: MemberId,
    },
    /// Node `at` tries to reopen its streams to a process that has ended.
    PortRefuses {
        at: usize,
        about: usize,
        repeats: u8,
    },
    /// A hash request, or the response to one, arrives.
    HashRequest(Box<HashRequest>),
    /// A call that was forwarded to the leader, or the response to one, arrives.
    LeaderCall(Box<LeaderCall>),
    Act(Actor),
    /// The leader learns the result of a snapshot transfer.
    SnapshotReport {
        node_index: usize,
        incarnation: u64,
        message: Box<ToRaft>,
    },
    /// A node is cut off for some time.
    Isolate(usize, Duration),
    NextFault,
    /// A process starts.
    Start(usize),
    EndFault(Fault),
    /// The operator continues the repair of a damaged member.
    Repair(usize),
    /// The members learn each other's versions.
    ExchangeVersions,
    /// The backup archivers' periodic timer fires.
    ArchiveTick,
}

pub struct Simulation {
    /// The simulation's virtual time. Each process also has its own clock, which may drift from it.
    pub now: Instant,
    /// The time of day at the start of the run.
    pub(crate) start_unix_ms: u64,
    pub(crate) rng: fastrand::Rng,
    pub(crate) plan: Plan,
    /// The actors of this run.
    pub(crate) actors: Vec<Actor>,
    faults_drawn: u64,
    faults_seen: Vec<(u64, String)>,
    pub(crate) event_queue: BTreeMap<(Instant, u64), Event>,
    pub(crate) sequence: u64,
    pub(crate) nodes: Vec<Node>,
    pub(crate) node_of_member: BTreeMap<MemberId, usize>,
    pub(crate) network: Network,
    pub(crate) connections: Connections,
    pub(crate) state_checker: StateChecker,
    pub(crate) raft_checker: RaftChecker,
    /// For each node, the process incarnation, applied index and revision at the last state check.
    pub(crate) last_checked: BTreeMap<usize, (u64, LogIndex, Revision)>,
    /// The leases that clients asked to revoke.
    pub(crate) requested_revocations: BTreeSet<LeaseId>,
    /// The term in which each lease was granted.
    pub(crate) lease_grant_terms: BTreeMap<LeaseId, Term>,
    /// For each node, how many more turns with a heartbeat prove that its evidence against the leader is gone.
    pub(crate) evidence: BTreeMap<usize, u8>,
    /// When each node last answered a heartbeat.
    pub(crate) leader_heard_at: BTreeMap<usize, Instant>,
    pub(crate) hiccups: Hiccups,
    /// Whether the members have `--detect-silent-leader`.
    pub(crate) detects_silence: bool,
    /// The ID of the last known leader.
    pub(crate) last_leader: MemberId,
    pub(crate) clients: Vec<Client>,
    pub(crate) bursts: Bursts,
    pub(crate) overload: Overload,
    pub(crate) watchers: Vec<Watcher>,
    /// Forwarded calls that the leader hasn't answered yet, keyed by the leader's node, process incarnation and call
    /// token.
    pub(crate) peer_calls: BTreeMap<(usize, u64, Token), LeaderCall>,
    pub(crate) lease_clients: Vec<LeaseClient>,
    pub(crate) stream_clients: Vec<StreamClient>,
    /// The longest delay before a front thread sees a new view or job result, in microseconds. The thread keeps
    /// accepting requests during the delay.
    front_delay_us_max: u64,
    /// The history of client calls for each key that we check for linearizability.
    pub(crate) histories: Histories,
    /// The key and value of each put that got no response.
    pub(crate) unknown_writes: Vec<(Bytes, Bytes)>,
    /// The key and value of each write that was refused with a "too many requests" error.
    pub(crate) refused_writes: Vec<(Bytes, Bytes)>,
    pub(crate) crash_points: CrashPoints,
    pub(crate) job_delays: JobDelays,
    /// When all faults ended.
    pub(crate) settling_since: Instant,
    /// When the last leader was elected.
    pub(crate) leader_since: Instant,
    pub(crate) faults: Faults,
    pub(crate) trace: Trace,
    /// The highest revision that each process has returned for a serializable read, keyed by node and process
    /// incarnation.
    pub(crate) serializable_revisions: BTreeMap<(usize, u64), Revision>,
    /// For each node and stage, the current second and the number of turns taken in it.
    pub(crate) turns: BTreeMap<(usize, Stage), (u64, u32)>,
    /// Whether the run is in its final phase, in which faults and the client workload have stopped.
    pub(crate) settling: bool,
    /// Members with lost disks. Their IDs must not be used again.
    pub(crate) lost_members: BTreeSet<MemberId>,
    pub(crate) violation: Option<String>,
    /// The node with a flipped bit in a stored value.
    pub(crate) flipped_node: Option<usize>,
    /// `None` in a run without backups.
    pub(crate) archiving: Option<crate::archiving::Archiving>,
}

/// The result of a run.
#[derive(Debug, Default)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The first violation, if there was one.
    pub violation: Option<String>,
    /// The simulated time.
    pub time: Duration,
    /// The counters.
    pub counts: BTreeMap<Counter, u64>,
    /// The number and the kind of each fault that occurred.
    pub faults: Vec<(u64, String)>,
    /// The actors that took part in the run. A `Plan` can exclude some of them from a rerun.
    pub actors: Vec<Actor>,
    /// A hash of everything that happened. Equal runs have equal digests.
    pub digest: u64,
    /// The last lines of the timeline.
    pub timeline: Vec<String>,
}

/// Runs a seed with faults for the time `span`, then lets the cluster recover and checks the result.
pub fn run(seed: u64, span: Duration) -> Report {
    run_plan(&Plan::new(seed, span))
}

/// Runs a plan.
pub fn run_plan(plan: &Plan) -> Report {
    let mut sim = Simulation::new(plan.clone());
    let end = Instant::from_start(plan.span);
    sim.run_until(end);
    if sim.violation.is_none() {
        sim.settle_and_check();
    }
    for scenario in [
        crate::locks::run,
        crate::auto_cluster::run,
        crate::journal::run_share,
    ] {
        if let Err(violation) = scenario(plan, &mut sim.trace) {
            sim.violation.get_or_insert(violation);
        }
    }
    let mut counts = std::mem::take(&mut sim.trace.counts);
    counts.insert(Counter::TermsWithLeader, sim.state_checker.elections() as u64);
    counts.insert(Counter::Entries, sim.state_checker.entries() as u64);
    let ended_unix_ms = sim.start_unix_ms + sim.now.since_start().as_millis() as u64;
    counts.insert(
        Counter::RequestIdWraps,
        crate::wall_clock::wraps_around(sim.start_unix_ms, ended_unix_ms).into(),
    );
    counts.insert(Counter::EntriesReplaced, sim.raft_checker.replaced_entries());
    for watcher in &sim.watchers {
        *counts.entry(Counter::WatchEvents).or_default() += watcher.seen;
        *counts.entry(Counter::ProgressNotifications).or_default() += watcher.progress_notifications;
        *counts.entry(Counter::WatchersOverInstall).or_default() += watcher.continued_after_install;
        *counts.entry(Counter::WatchersCompacted).or_default() += watcher.compacted_away;
    }
    Report {
        seed: plan.seed,
        violation: sim.violation,
        time: sim.now.since_start(),
        counts,
        faults: sim.faults_seen,
        actors: sim.actors,
        digest: sim.trace.digest(),
        timeline: sim.trace.lines(),
    }
}

/// Which of the targeted crashes are enabled in this run. Each hits a moment that random crashes would rarely find.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CrashPoints {
    /// Kill a member right after it has sent a vote.
    after_vote: bool,
    /// Crash a machine between a WAL write and its sync.
    in_wal_write: bool,
    /// Crash a machine while it installs a received snapshot.
    pub(crate) in_snapshot_install: bool,
    /// Make a write fail with ENOSPC during a snapshot installation, instead of crashing the machine.
    pub(crate) no_space_in_install: bool,
    /// Cut off a snapshot transfer partway through.
    pub(crate) in_snapshot_transfer: bool,
}

/// Chooses the random settings that aren't part of `Faults`: the quota, whether to use pre-vote, and which crash points
/// to enable.
fn set_up(nodes: &mut [Node], rng: &mut fastrand::Rng) -> CrashPoints {
    let quota = if rng.u8(0..6) == 0 {
        rng.i64(300_000..1_500_000)
    } else {
        -1
    };
    let pre_vote = rng.u8(0..4) > 0;
    for node in nodes {
        node.config.quota_backend_bytes = quota;
        node.config.pre_vote = pre_vote;
    }
    CrashPoints {
        after_vote: rng.u8(0..5) == 0,
        in_wal_write: rng.u8(0..4) == 0,
        in_snapshot_install: rng.bool(),
        no_space_in_install: rng.u8(0..3) == 0,
        in_snapshot_transfer: rng.u8(0..3) == 0,
    }
}

impl Simulation {
    pub(crate) fn new(plan: Plan) -> Simulation {
        let mut rng = fastrand::Rng::with_seed(plan.seed);
        let size = match rng.u8(0..16) {
            0 => 1,
            1..5 => 5,
            _ => 3,
        };
        let faults = Faults::draw(&mut rng, size);
        // Create one spare node, on which a new member can join the cluster.
        let mut nodes: Vec<Node> = (0..=size).map(|node_index| Node::new(node_index, size)).collect();
        nodes[size].vacant = true;
        for node in &mut nodes {
            faults.configure(node, &mut rng);
        }
        let clients = (0..rng.usize(2..8))
            .map(|name| Client::new(name, rng.usize(0..size), rng.usize(0..FRONTS), &plan));
        let mut clients = clients.collect::<Vec<_>>();
        let mut chance = plan.rng("users");
        if chance.u8(0..4) == 0 {
            let mut administrator = Client::new(clients.len(), 0, 0, &plan);
            administrator.account = Account::of_administrator(&plan);
            clients.push(administrator);
        }
        let bursts = Bursts::draw(plan.seed, plan.rng("bursts"));
        for name in clients.len()..clients.len() + bursts.clients {
            let mut client = Client::new(name, name % size, name % FRONTS, &plan);
            client.sends_bursts = true;
            clients.push(client);
        }
        let front_delay_us_max = if chance.u8(0..4) == 0 { 20_000 } else { 60 };
        crate::restart::mix_releases(&mut nodes, &plan);
        crate::secrets::set_up(&mut nodes, &plan);
        let watchers = (0..rng.usize(1..6))
            .map(|_| Watcher::new(&mut rng))
            .collect::<Vec<_>>();
        let lease_clients = (0..rng.usize(1..4))
            .map(|name| LeaseClient::new(name, &plan))
            .collect();
        let stream_clients = (0..rng.usize(0..3))
            .map(|name| StreamClient::new(name, &plan))
            .collect();
        let mut crash_points = set_up(&mut nodes, &mut rng);
        let mut guard_rng = plan.rng("compaction when full");
        // With so small a quota, the history of a few seconds is enough to fill the store.
        let is_guarded = guard_rng.u8(..12) == 0;
        let quota = guard_rng.i64(40_000..120_000);
        for node in &mut nodes {
            node.config.quota_guard = is_guarded;
            if is_guarded {
                node.config.quota_backend_bytes = quota;
            }
        }
        crash_points.in_wal_write &= !faults.has_slow_member;
        crash_points.after_vote &= !faults.has_slow_member;
        let job_delays = JobDelays::draw(&mut rng);
        let start_unix_ms = crate::wall_clock::draw_start_time(&mut rng);
        let mut sim = Simulation {
            now: Instant::default(),
            start_unix_ms,
            rng,
            overload: Overload::draw(&plan),
            detects_silence: plan.rng("silence").bool(),
            plan,
            faults_drawn: 0,
            faults_seen: Vec::new(),
            actors: Vec::new(),
            flipped_node: None,
            archiving: None,
            event_queue: BTreeMap::new(),
            sequence: 0,
            nodes,
            node_of_member: BTreeMap::new(),
            network: Network::default(),
            connections: Connections::default(),
            state_checker: StateChecker::default(),
            raft_checker: RaftChecker::default(),
            last_checked: BTreeMap::new(),
            requested_revocations: BTreeSet::new(),
            lease_grant_terms: BTreeMap::new(),
            evidence: BTreeMap::new(),
            leader_heard_at: BTreeMap::new(),
            hiccups: Hiccups::default(),
            last_leader: MemberId::NONE,
            clients,
            bursts,
            watchers,
            peer_calls: BTreeMap::new(),
            lease_clients,
            stream_clients,
            front_delay_us_max,
            histories: Histories::default(),
            unknown_writes: Vec::new(),
            refused_writes: Vec::new(),
            crash_points,
            job_delays,
            settling_since: Instant::default(),
            leader_since: Instant::default(),
            faults,
            trace: Trace::default(),
            serializable_revisions: BTreeMap::new(),
            turns: BTreeMap::new(),
            settling: false,
            lost_members: BTreeSet::new(),
            violation: None,
        };
        crate::wall_clock::set_up(&mut sim);
        crate::archiving::set_up(&mut sim);
        for node_index in 0..size {
            let delay = Duration::from_millis(sim.rng.u64(0..300));
            sim.after(delay, Event::Start(node_index));
        }
        let clients = (0..sim.clients.len()).map(Actor::Client);
        let watchers = (0..sim.watchers.len()).map(Actor::Watcher);
        let lease_clients = (0..sim.lease_clients.len()).map(Actor::LeaseClient);
        let stream_clients = (0..sim.stream_clients.len()).map(Actor::StreamClient);
        for actor in clients.chain(watchers).chain(lease_clients).chain(stream_clients) {
            sim.add_actor(actor);
        }
        sim.add_disruptors();
        sim.after(Duration::from_secs(1), Event::ExchangeVersions);
        let first = sim.faults.pause(&mut sim.rng);
        sim.schedule_fault(Duration::from_secs(2) + first);
        sim
    }

    fn add_disruptors(&mut self) {
        if let choice @ 0..3 = self.plan.rng("etcd leader").u8(0..20) {
            self.faults.disable_all();
            self.crash_points = CrashPoints::default();
            return match choice {
                0 => self.add_actor(Actor::EtcdLeader),
                _ => self.add_hiccups(),
            };
        }
        let has_slow_member = self.faults.has_slow_member;
        if self.rng.u8(0..4) == 0 || has_slow_member && self.rng.u8(0..4) > 0 {
            self.add_actor(Actor::Operator);
        }
        if self.plan.rng("replicas").u8(0..4) == 0 {
            self.add_actor(Actor::ReplicaOperator);
        }
        if has_slow_member {
            self.add_actor(Actor::SlowMember);
        }
        if self.rng.u8(0..3) == 0 && !has_slow_member {
            self.add_actor(Actor::LeaderIsolation);
        }
    }

    /// Schedules an actor, unless the plan leaves it out.
    pub(crate) fn add_actor(&mut self, actor: Actor) {
        if self.plan.has(actor) {
            self.actors.push(actor);
            self.after(Duration::from_millis(1500), Event::Act(actor));
        }
    }

    pub(crate) fn schedule_fault(&mut self, delay: Duration) {
        self.bursts.fault_scheduled(self.now + delay);
        self.after(delay, Event::NextFault);
    }

    /// Returns whether the fault that was just drawn should be injected, and records it if so. The plan may exclude it
    /// when a failing run is being minimised.
    pub(crate) fn allows_fault(&mut self, kind: &dyn std::fmt::Debug) -> bool {
        let kind = format!("{kind:?}");
        let comes = self.plan.allows_fault(self.faults_drawn, &kind);
        if comes {
            self.faults_seen.push((self.faults_drawn, kind));
            let mut running = self.nodes.iter().filter_map(|node| node.running.as_ref());
            if running.any(|running| running.member.raft.is_gathering()) {
                self.trace.count(Counter::FaultsWhileGathering);
            }
        }
        comes
    }

    /// Injects the next fault with its own random number generator, so that the shrinker can remove a fault without
    /// changing the others.
    fn next_fault(&mut self) {
        self.faults_drawn += 1;
        let chance = self.plan.rng(&format!("fault {}", self.faults_drawn));
        let rng = std::mem::replace(&mut self.rng, chance);
        crate::faults::next(self);
        self.rng = rng;
    }

    pub(crate) fn after(&mut self, delay: Duration, event: Event) {
        self.at(self.now + delay, event);
    }

    pub(crate) fn at(&mut self, at: Instant, event: Event) {
        self.sequence += 1;
        self.event_queue.insert((at.max(self.now), self.sequence), event);
    }

    pub(crate) fn run_until(&mut self, end: Instant) {
        while self.violation.is_none() {
            let Some(entry) = self.event_queue.first_entry() else {
                break;
            };
            if entry.key().0 > end {
                break;
            }
            let ((at, _), event) = entry.remove_entry();
            self.now = at;
            self.handle(event);
        }
        self.now = self.now.max(end);
    }

    pub(crate) fn fail(&mut self, violation: String) {
        if self.flipped_node.is_some() {
            // Wrong answers are expected after a bit flip in a value. All we require is that the hash check finds it.
            return self
                .trace
                .log(self.now, format!("a consequence of the flipped bit: {violation}"));
        }
        self.trace.log(self.now, format!("VIOLATION: {violation}"));
        self.violation.get_or_insert(violation);
    }

    pub(crate) fn handle(&mut self, event: Event) {
        match event {
            Event::Turn {
                node_index,
                incarnation,
                stage,
            } => self.turn(node_index, incarnation, stage),
            Event::Tick {
                node_index,
                incarnation,
            } => self.tick(node_index, incarnation),
            Event::Deliver { to, message } => self.deliver(to, message),
            Event::DialEnds(link, message) => self.dial_ends(link, message),
            Event::SnapshotArrival(arrival) => self.snapshot_arrives(*arrival),
            Event::Unreachable {
                from,
                incarnation,
                id,
            } => self.send_to_raft(from, incarnation, ToRaft::Unreachable { id }),
            Event::PortRefuses { at, about, repeats } => self.port_refuses(at, about, repeats),
            Event::LeaderCall(call) => self.deliver_leader_call(*call),
            Event::HashRequest(call) => self.deliver_hash_request(*call),
            Event::Act(actor) => self.act(actor),
            Event::Isolate(node_index, span) => self.isolate(node_index, span),
            Event::SnapshotReport {
                node_index,
                incarnation,
                message,
            } => self.send_to_raft(node_index, incarnation, *message),
            Event::NextFault => self.next_fault(),
            Event::Start(node_index) => self.start(node_index),
            Event::EndFault(fault) => crate::faults::end(self, fault),
            Event::Repair(node_index) => crate::corruption_scenario::repair(self, node_index),
            Event::ExchangeVersions => crate::restart::exchange_versions(self),
            Event::ArchiveTick => crate::archiving::tick(self),
        }
    }

    fn act(&mut self, actor: Actor) {
        match actor {
            Actor::Client(client) => self.client_acts(client),
            Actor::Watcher(watcher) => self.watcher_acts(watcher),
            Actor::LeaseClient(client) => self.lease_client_acts(client),
            Actor::StreamClient(client) => self.stream_client_acts(client),
            Actor::Operator => self.operator_acts(),
            Actor::ReplicaOperator => self.replica_operator_acts(),
            Actor::SlowMember => self.slow_member_acts(),
            Actor::LeaderIsolation => self.leader_isolation_acts(),
            Actor::EtcdLeader => self.etcd_leader_acts(),
            Actor::Hiccups => self.hiccup(),
        }
    }

    /// Sends a message to the raft stage, unless the process has ended.
    pub(crate) fn send_to_raft(&mut self, node_index: usize, incarnation: u64, message: ToRaft) {
        let node = &self.nodes[node_index];
        if node.incarnation != incarnation {
            return;
        }
        if let Some(running) = &node.running {
            running.queues.to_raft(message);
            self.schedule_turns(node_index);
        }
    }

    pub(crate) fn apply(&mut self, node_index: usize, incarnation: u64, message: ToApply) {
        let node = &self.nodes[node_index];
        if node.incarnation != incarnation {
            return;
        }
        if let Some(running) = &node.running {
            running.queues.to_apply(message);
            self.schedule_turns(node_index);
        }
    }

    // ---- processes

    pub(crate) fn start(&mut self, node_index: usize) {
        self.nodes[node_index].config.notices_silence =
            self.detects_silence && !self.leads_like_etcd(node_index);
        let node = &mut self.nodes[node_index];
        if node.vacant || node.is_up() || node.health.is_lost() {
            return;
        }
        node.incarnation += 1;
        node.has_vanished = false;
        node.started = self.now;
        node.jumped = Duration::ZERO;
        node.stalls.clear();
        node.rate = node.next_rate;
        node.config.client_memory_bytes = self.overload.memory_bytes;
        let right_ms = self.start_unix_ms + self.now.since_start().as_millis() as u64;
        let unix_ms = node.wall_clock.unix_ms(right_ms);
        let seed = self.rng.u64(..);
        crate::disk_corruption::maybe_flip_checkpoint(&node.disk, &node.config, seed);
        node.config.expects_damage =
            matches!(node.health, DiskHealth::Damaged(_)) && !self.settling && seed.is_multiple_of(2);
        match Running::start(&node.disk, &node.config, Instant::default(), unix_ms, seed) {
            Ok(mut running) => {
                for front in &mut running.fronts {
                    if let Some(cost) = self.overload.write_window {
                        front.set_write_window(cost);
                    }
                    if let Some(bytes) = self.overload.watch_bytes_max {
                        front.set_watch_bytes_max(bytes);
                    }
                }
                crate::prefix_limits::set_up(&running, &self.plan, node_index);
                if !crate::corruption_scenario::may_run(self, node_index) {
                    return;
                }
                let node = &self.nodes[node_index];
                let shared = &running.member.shared;
                if shared.raft_status.committed() > running.member.views.peek().applied_index {
                    self.trace.count(Counter::StartsBehindWal);
                }
                let id = shared.member_id;
                let incarnation = node.incarnation;
                self.node_of_member.insert(id, node_index);
                self.nodes[node_index].running = Some(running);
                self.nodes[node_index].config.force_new_cluster = false;
                crate::archiving::on_start(self, node_index);
                self.trace.count(Counter::Starts);
                self.trace.log(
                    self.now,
                    format!("m{node_index} starts as {id:x}, process {incarnation}"),
                );
                self.after(
                    Duration::ZERO,
                    Event::Tick {
                        node_index,
                        incarnation,
                    },
                );
                self.process_output(node_index);
            }
            Err(error) => self.start_refused(node_index, error.to_string()),
        }
    }

    pub(crate) fn start_refused(&mut self, node_index: usize, reason: String) {
        self.trace
            .log(self.now, format!("m{node_index} refuses to start: {reason}"));
        let node = &mut self.nodes[node_index];
        if node.disk.stopped() {
            // The machine crashed during the start.
            return self.crash_within_write(node_index);
        }
        if self.lacked_space(node_index, &reason) || self.may_fail(node_index) {
            let delay = Duration::from_millis(self.rng.u64(100..3000));
            return self.after(delay, Event::Start(node_index));
        }
        if crate::corruption_scenario::explains_failure(self, node_index, &reason)
            || crate::restart::catches_up_with_release(self, node_index, &reason)
            || crate::restart::reverts_release_change(self, node_index, &reason)
        {
            return;
        }
        let id = self
            .node_of_member
            .iter()
            .find(|(_, at)| **at == node_index)
            .map(|(id, _)| *id);
        let was_removed = |id| self.state_checker.model.cluster.membership.removed.contains(&id);
        if id.is_some_and(|id| reason.contains("is not a member of the cluster") && was_removed(id)) {
            self.trace.count(Counter::RemovedMembersRefused);
            return self.vacate(node_index);
        }
        self.fail(format!("m{node_index} refuses to start: {reason}"));
    }

    /// Whether this node's member is currently allowed to exit or refuse to start, because we have injected a disk
    /// fault.
    fn may_fail(&mut self, node_index: usize) -> bool {
        self.faults.take_failed_sync(node_index) || self.nodes[node_index].may_fail_until >= self.now
    }

    /// The member that belongs to a node, whether it runs or not.
    pub(crate) fn member_id_at(&self, node_index: usize) -> Option<MemberId> {
        let known = self.node_of_member.iter().find(|(_, at)| **at == node_index);
        known.map(|(id, _)| *id)
    }

    /// The process with the highest applied index.
    pub(crate) fn most_advanced(&self) -> Option<&Running> {
        let running = self.nodes.iter().filter_map(|node| node.running.as_ref());
        running.max_by_key(|running| running.member.views.peek().applied_index)
    }

    /// Kills a node's process. If `mode` is given, the machine crashes too and may lose unsynced writes.
    pub(crate) fn crash(&mut self, node_index: usize, mode: Option<CrashMode>) {
        crate::corruption_scenario::before_crash(self, node_index, mode);
        self.end_process(node_index);
        if mode.is_none() {
            self.close_ports(node_index);
        }
        let seed = self.rng.u64(..);
        let node = &mut self.nodes[node_index];
        node.has_vanished = mode.is_some();
        match mode {
            Some(mode) => node.disk = node.disk.crash(seed, mode),
            None => node.disk.resume(),
        }
        let cold = self.faults.cold;
        self.nodes[node_index].disk.set_cold(cold);
    }

    pub(crate) fn end_process(&mut self, node_index: usize) {
        self.collect_counters(node_index);
        self.nodes[node_index].running = None;
        self.nodes[node_index].incarnation += 1;
        self.end_peer_calls(node_index);
        let here = |client: &mut Client| client.pending.take_if(|_| client.node_index == node_index);
        let unanswered: Vec<PendingRequest> = self.clients.iter_mut().filter_map(here).collect();
        for pending in unanswered {
            self.record_unknown(pending);
        }
        for watcher in &mut self.watchers {
            if watcher.stream.is_some_and(|at| at.node_index == node_index) {
                watcher.stream = None;
            }
        }
        for lease_client in &mut self.lease_clients {
            lease_client.forget(node_index);
        }
        for stream_client in &mut self.stream_clients {
            stream_client.forget(node_index);
        }
    }

    /// Adds a process's counters to the run's totals. Call it before the process ends, or they are lost.
    pub(crate) fn collect_counters(&mut self, node_index: usize) {
        let Some(running) = &self.nodes[node_index].running else {
            return;
        };
        let counters = &running.member.shared.front_counters;
        let slow = counters
            .iter()
            .map(|counters| counters.read_indexes_slow.get())
            .sum();
        self.trace.count_many(Counter::ReadIndexRetries, slow);
        let compactions = running.member.shared.counters.emergency_compactions.get();
        self.trace.count_many(Counter::EmergencyCompactions, compactions);
        self.trace
            .count_many(Counter::CatchUpReads, running.catch_up_reads);
    }

    /// Crashes a machine in the middle of a disk operation.
    pub(crate) fn crash_within_write(&mut self, node_index: usize) {
        let mode = match self.crash_points.in_wal_write && self.rng.bool() {
            true => Some(CrashMode::Torn),
            false => self.faults.crash_mode(&mut self.rng),
        };
        self.trace.count(Counter::CrashesWithinWrite);
        self.trace.log(
            self.now,
            format!("m{node_index} crashes within an I/O step: {mode:?}"),
        );
        self.crash(node_index, mode);
        let delay = Duration::from_millis(self.rng.u64(100..4000));
        self.after(delay, Event::Start(node_index));
    }

    /// Stops a node's process and wipes its disk after its member has left the cluster, so that a new member can use
    /// the node.
    pub(crate) fn vacate(&mut self, node_index: usize) {
        self.end_process(node_index);
        let node = &mut self.nodes[node_index];
        node.vacant = true;
        node.health = DiskHealth::Healthy;
        node.disk = MemDisk::new();
        self.node_of_member.retain(|_, at| *at != node_index);
    }

    /// Starts a new member on a vacant node. The member has already been added to the cluster with that node's peer
    /// URL.
    pub(crate) fn start_joining(&mut self, node_index: usize, join: Join) {
        let line = crate::restart::line_to_join(self);
        let node = &mut self.nodes[node_index];
        node.vacant = false;
        node.config.new_cluster = false;
        node.config.initial_cluster = vec![member::InitialMember {
            name: node.config.name.clone(),
            peer_urls: node.config.advertise_peer_urls.clone(),
        }];
        node.config.join = Some(join);
        node.config.line = line.unwrap_or(node.config.line);
        self.after(Duration::from_millis(50), Event::Start(node_index));
    }

    // ---- turns

    pub(crate) fn tick(&mut self, node_index: usize, incarnation: u64) {
        crate::corruption_scenario::maybe_repair(self, node_index);
        let node = &self.nodes[node_index];
        if node.incarnation != incarnation || !node.is_up() {
            return;
        }
        let span = node.config.tick.div_f64(node.rate);
        let (now, until) = (self.now, node.paused_until);
        // A removed member learns of its removal even if it sends nothing, because its peers refuse its streams.
        let id = node
            .running
            .as_ref()
            .map(|running| running.member.shared.member_id);
        if self.rng.u8(0..10) == 0 && id.is_some_and(|id| self.is_removed(id)) {
            self.send_to_raft(node_index, incarnation, ToRaft::Stop);
        }
        self.report_connections(node_index);
        self.note_recoveries();
        self.send_to_raft(node_index, incarnation, ToRaft::Tick);
        // A paused process does not catch up on its ticks.
        let next = (now + span).max(until);
        self.at(
            next,
            Event::Tick {
                node_index,
                incarnation,
            },
        );
    }

    /// Tells a node's member which members it can currently reach, as the real server's transport does.
    fn report_connections(&mut self, node_index: usize) {
        let Some(running) = &self.nodes[node_index].running else {
            return;
        };
        let reached = |other: usize| {
            let cut = self.network.cut.contains(&(node_index, other))
                || self.network.cut.contains(&(other, node_index));
            !cut && self.nodes[other].is_up()
        };
        let ids = self.node_of_member.iter().filter(|(_, other)| reached(**other));
        let since = ids.map(|(id, _)| (*id, Instant::default())).collect();
        running.member.shared.set_active(since);
        for (id, other) in &self.node_of_member {
            let (shared, is_mainstay) = (&running.member.shared, !self.leads_like_etcd(*other));
            shared.set_knows_replicas(*id, Instant::default(), is_mainstay);
            shared.set_guarded_quota_of(*id, shared.own_guarded_quota);
        }
    }

    /// Schedules a turn for each stage that has work.
    pub(crate) fn schedule_turns(&mut self, node_index: usize) {
        self.start_jobs(node_index);
        let now = self.now;
        let node = &mut self.nodes[node_index];
        let (incarnation, sync_time) = (node.incarnation, self.bursts.latency(node.sync_time));
        let planned = node.plan_turns(now, sync_time, self.front_delay_us_max, &mut self.rng);
        for (at, stage) in planned {
            self.at(
                at,
                Event::Turn {
                    node_index,
                    incarnation,
                    stage,
                },
            );
        }
    }

    pub(crate) fn turn(&mut self, node_index: usize, incarnation: u64, stage: Stage) {
        let now = self.now;
        let node = &mut self.nodes[node_index];
        let local = node.local(now);
        let held = node.held_until(stage);
        let Some(running) = node.running.as_mut().filter(|_| node.incarnation == incarnation) else {
            return;
        };
        if running.turns.get(&stage) != Some(&now) {
            return;
        }
        if held > now {
            running.turns.remove(&stage);
            return self.schedule_turns(node_index);
        }
        running.turns.remove(&stage);
        let kills = self.crash_points.in_wal_write && !self.settling && stage == Stage::Wal;
        if kills && self.rng.u16(0..WAL_CRASH_ONE_IN) == 0 {
            // The machine crashes between the write and its sync.
            node.disk.stop_at(node.disk.steps() + 2);
        }
        running.turn(stage, now, local);
        let second = now.since_start().as_secs();
        let (of, count) = self.turns.entry((node_index, stage)).or_default();
        *count = if *of == second { *count + 1 } else { 1 };
        *of = second;
        if *count > TURNS_MAX {
            return self.fail(format!(
                "m{node_index}: the stage {stage:?} runs in an endless loop"
            ));
        }
        self.process_output(node_index);
        if stage == Stage::Raft
            && let Err(violation) = self.check_members(node_index)
        {
            self.fail(violation);
        }
    }

    /// Checks and delivers the output of a turn: messages, responses and committed entries.
    pub(crate) fn process_output(&mut self, node_index: usize) {
        self.check_proposals(node_index);
        self.check_memory(node_index);
        let is_repaired = crate::self_repair::end_while_running(self, node_index);
        let Some(running) = &mut self.nodes[node_index].running else {
            return;
        };
        let id = running.member.shared.member_id;
        let committed = running.queues.committed.take();
        let sent = running.queues.sent.take();
        let replies = std::mem::take(&mut running.replies);
        let lines = running.queues.log.take();
        for counter in running.queues.counted.take() {
            self.trace.count(counter);
        }
        let fatal = running.queues.fatal.take();
        let stopped = running.queues.stopped.take();
        let raft_status = &running.member.shared.raft_status;
        let (term, leads) = (raft_status.term(), raft_status.leader() == id);
        let view = running.member.views.load();
        // A sidelined member serves no view, but goes on applying membership changes.
        let is_sidelined = running.member.shared.is_sidelined();
        let applied = if is_sidelined {
            *running.member.raft.members().1.start()
        } else {
            view.applied_index
        };
        for line in lines {
            let is_back = line.msg == "this member serves data again";
            if (is_back || line.msg == "published local member to cluster through raft")
                && let Some(running) = &mut self.nodes[node_index].running
            {
                running.tokens_since = view.applied_index;
            }
            if is_back {
                self.trace.count(Counter::SidelinedMembersBack);
            }
            if line.msg == "applied snapshot" {
                for watcher in &mut self.watchers {
                    watcher.has_new_snapshot |= watcher.stream.is_some_and(|at| at.node_index == node_index);
                }
                self.snapshot_installed(node_index, view.applied_index);
            }
            self.trace.log_member_line(self.now, node_index, &line);
            // No simulated fault forks the cluster's history, so a warning about "another history" must be a bug.
            // The same goes for a difference in the data, until the end of the run.
            if line.msg.contains("another history") || line.msg.contains("of another member") {
                self.fail(format!("m{node_index} raises a false alarm: {line:?}"));
            }
        }
        self.count_writes_without_space(node_index);
        match self.state_checker.record_committed(id, term, &committed) {
            Ok(effects) => {
                for (term, effect) in effects {
                    self.count_effect(term, &effect);
                }
            }
            Err(violation) => return self.fail(violation),
        }
        if leads {
            match self.state_checker.record_leader(id, term) {
                Ok(true) => self.leader_elected(node_index, id, term),
                Ok(false) => {}
                Err(violation) => return self.fail(violation),
            }
        }
        if !is_sidelined && self.flipped_node != Some(node_index) {
            let mut checked = self.check_state(node_index, &view);
            if self.rng.u16(0..2000) == 0 || is_repaired {
                checked = checked.and_then(|()| self.state_checker.check_content(id, &view));
            }
            match checked {
                Ok(()) => {}
                Err(violation) if violation.contains("cannot read") && view.db.damage().is_some() => {}
                Err(violation) => return self.check_failed(node_index, violation),
            }
        }
        let messages = sent.iter().filter_map(|message| match message {
            ToPeer::Message(message) => Some(&**message),
            _ => None,
        });
        self.check_evidence(node_index, messages);
        let mut voted = false;
        for message in sent {
            if let ToPeer::Message(message) = &message {
                if let Err(violation) = self
                    .raft_checker
                    .check_message(message, applied, &self.state_checker)
                {
                    return self.fail(violation);
                }
                if let Some(counter) = raft_checker::counter_of(message) {
                    self.trace.count(counter);
                }
            }
            voted |= is_vote(&message);
            self.send(node_index, message);
        }
        if voted && self.crash_points.after_vote && !self.settling && self.rng.u8(0..3) > 0 {
            return self.kill_voter(node_index);
        }
        for (front, token, output) in replies {
            self.reply(node_index, front, token, output);
        }
        if let Some(fatal) = fatal {
            return self.member_failed(node_index, &format!("{}: {}", fatal.what, fatal.reason));
        }
        if stopped {
            crate::archiving::on_stop(self, node_index);
            self.trace.count(Counter::Stops);
            self.trace.log(self.now, format!("m{node_index} has stopped"));
            let removed = self.state_checker.model.cluster.membership.removed.contains(&id);
            self.end_process(node_index);
            if removed {
                self.vacate(node_index);
            } else {
                let delay = Duration::from_millis(self.rng.u64(10..2000));
                self.after(delay, Event::Start(node_index));
            }
            return;
        }
        self.schedule_turns(node_index);
    }

    /// A member has installed a snapshot. It hasn't seen the logins that this covers.
    fn snapshot_installed(&mut self, node_index: usize, index: LogIndex) {
        let before = self
            .last_checked
            .get(&node_index)
            .map_or(LogIndex::ZERO, |last_checked| last_checked.1);
        if let Some(running) = &mut self.nodes[node_index].running {
            running.skipped.push(before + 1..=index);
        }
        let users = |index: LogIndex| {
            self.state_checker
                .model
                .cluster_state_at(index)
                .map(|cluster| cluster.users.revision())
        };
        if users(before) < users(index) {
            self.trace.count(Counter::AuthReceivedWithSnapshot);
        }
    }

    /// Handles a failed check of a member's store. If the check failed because a row couldn't be read, we treat the
    /// member as having exited, as it would after such an error in its own reads. The store's errors don't name the
    /// file, so we add the name, like `Frontend::fail`.
    fn check_failed(&mut self, node_index: usize, violation: String) {
        let file = self.nodes[node_index].config.db_path();
        match violation.contains("cannot read") {
            true => self.member_failed(node_index, &format!("{}: {violation}", file.display())),
            false => self.fail(violation),
        }
    }

    /// Counts the writes that failed for lack of space.
    pub(crate) fn count_writes_without_space(&mut self, node_index: usize) -> u64 {
        let refused = self.nodes[node_index].disk.take_lacked();
        if refused > 0 {
            self.trace.count_many(Counter::WritesWithoutSpace, refused);
        }
        refused
    }

    /// Whether any running member knows that the member was removed.
    pub(crate) fn is_removed(&self, id: MemberId) -> bool {
        let mut running = self.nodes.iter().filter_map(|node| node.running.as_ref());
        running.any(|running| running.member.shared.cluster_info().removed.contains(&id))
    }

    pub(crate) fn member_failed(&mut self, node_index: usize, reason: &str) {
        self.trace
            .log(self.now, format!("m{node_index} exits with an error: {reason}"));
        if self.nodes[node_index].disk.stopped() {
            return self.crash_within_write(node_index);
        }
        if !self.may_fail(node_index) {
            if crate::corruption_scenario::explains_failure(self, node_index, reason)
                || crate::restart::catches_up_with_release(self, node_index, reason)
            {
                return;
            }
            return self.fail(format!("m{node_index} exits with an error: {reason}"));
        }
        self.trace.count(Counter::StoppedForDiskFault);
        self.crash(node_index, None);
        let delay = Duration::from_millis(self.rng.u64(100..3000));
        self.after(delay, Event::Start(node_index));
    }
}
