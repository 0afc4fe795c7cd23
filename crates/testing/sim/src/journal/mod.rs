//! A scenario for members whose log is in a journal. The members are real, and the database is a model with every trap
//! that docs/decisions/journal.md describes.
//!
//! A run has up to three parts. First, clients work while members and the database fail. Then the faults end, and the
//! members must recover and agree. Finally, the database may break its contract and lose confirmed rows, which must
//! halt the journal.
//!
//! `database` models the servers and `link` the connections to them. `clients` and `leases` are the workload, `faults`
//! injects the faults, and `checks` runs the last two parts.

mod checks;
mod clients;
mod database;
mod faults;
mod leases;
mod link;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use api::clock::Instant;
use api::version::ReleaseLine;
use bytes::Bytes;
use disk::mem::{CrashMode, MemDisk};
use journal_protocol::{Engine, Founding, Position, Upload};
use member::{Error, Router, ToRaft};
use types::{ClusterId, LogIndex, MemberId, Revision, Term};

use crate::client::Client;
use crate::coverage::Counter;
use crate::job_pool::JobTiming;
use crate::linearizability::Histories;
use crate::node::{FRONTS, Node, Running};
use crate::plan::Plan;
use crate::slow_member::NO_SPACE;
use crate::state_checker::StateChecker;
use crate::trace::Trace;
use crate::watcher::Watcher;

use database::{Connection, Server};
use leases::Leases;
use link::{Commit, Link};

/// How long the faults last, as a share of the plan's span.
const FAULTY_SHARE: f64 = 0.6;
/// A run with more events than this is in an endless loop.
const EVENTS_MAX: u64 = 3_000_000;
const CLUSTER_ID: ClusterId = ClusterId(0xc1);
const START_UNIX_MS: u64 = 1_800_000_000_000;

/// Runs the scenario for every third seed, which keeps it cheap, and returns the first violation.
pub(crate) fn run_share(plan: &Plan, trace: &mut Trace) -> Result<(), String> {
    match plan.seed.is_multiple_of(3) {
        true => run(plan, trace),
        false => Ok(()),
    }
}

fn run(plan: &Plan, trace: &mut Trace) -> Result<(), String> {
    let mut world = World::new(plan);
    world.begin_work();
    world.begin_faults();
    world.run_for(plan.span.mul_f64(FAULTY_SHARE));
    if let Err(violation) = world.check() {
        world.fail(violation);
    }
    for (counter, count) in &world.counts {
        trace.count_many(*counter, *count);
    }
    trace.hash(&world.trace.digest().to_string());
    let Some(violation) = world.violation else {
        return Ok(());
    };
    trace.append_timeline(world.trace);
    Err(format!("journal: {violation}"))
}

type Event = Box<dyn FnOnce(&mut World)>;

/// What the checks remember about a process.
#[derive(Clone, Copy, Default)]
struct Process {
    /// The applied index at the last check.
    checked: LogIndex,
    /// The highest revision that it has returned for a serializable read.
    serializable: Revision,
    /// Whether it has prepared its cache with the help of a replaced primary.
    has_stale_start: bool,
    /// Whether it has been silent for so long that the leader may remove it.
    may_be_removed: bool,
}

struct World {
    now: Instant,
    rng: fastrand::Rng,
    events: BTreeMap<(Instant, u64), Event>,
    sequence: u64,
    trace: Trace,
    counts: BTreeMap<Counter, u64>,
    violation: Option<String>,

    /// The last node stays vacant until a check needs a new member.
    nodes: Vec<Node>,
    processes: Vec<Process>,
    links: Vec<Link>,

    /// Every primary that the database has had. The last one is the current one.
    servers: Vec<Server>,
    commits: Vec<Commit>,
    /// The number of requests that members have sent to the database.
    requests: u64,
    latency: Duration,
    notifies: bool,
    /// Stands in for the size limit of a read, which the small rows of a simulation would never reach.
    read_bytes_max: usize,

    injects_faults: bool,
    /// Whether the faults only ever strike the database.
    spares_members: bool,
    /// Whether a fault of the database is in progress.
    is_database_troubled: bool,
    has_upgraded: bool,
    /// The IDs of the snapshots that were damaged.
    damaged: Vec<u64>,
    /// Whether the database has broken its contract.
    has_lost_rows: bool,

    is_working: bool,
    /// Until this time, clients send large requests.
    floods_until: Instant,
    /// A node that gets no writes, so that it has no other reason than the protocol to notice a failover.
    reader: Option<usize>,
    /// The first client only sends the requests of the checks.
    clients: Vec<Client>,
    /// The result of that client's last request.
    answer: Option<Result<Bytes, api::error::Status>>,
    watchers: Vec<Watcher>,
    leases: Leases,
    histories: Histories,
    state: StateChecker,
}

/// A server with an empty journal.
fn first_server() -> Result<Server, Box<dyn std::error::Error>> {
    let db = bbolt::Db::open(
        &MemDisk::new().shared(),
        "/db".as_ref(),
        bbolt::Options::default(),
    )?;
    let (mut store, _) = mvcc::Store::open(db.clone(), mvcc::StoreOptions::default())?;
    store.set_consistent(LogIndex(1), Term(1));
    let commit = store.take_commit(true).ok_or("nothing to commit")?;
    store.committed(commit.run())?;
    let file: Vec<Bytes> = db.snapshot().stream().into_chunks().collect::<Result<_, _>>()?;
    let mut server = Server::default();
    let mut engine = Connection {
        server: &mut server,
        calls_left: usize::MAX,
    };
    let mut upload = Upload::begin(&mut engine, 1, Position::first(CLUSTER_ID, LogIndex(1), Term(1)))?;
    upload.put(&mut engine, &file.concat())?;
    engine.found(&Founding {
        cluster_id: CLUSTER_ID,
        min_ttl: 2,
        snapshot: upload.snapshot(),
        replaces: false,
    })?;
    Ok(server)
}

impl World {
    fn new(plan: &Plan) -> World {
        let mut rng = plan.rng("journal");
        let size = [1, 2, 2, 3, 3, 3][rng.usize(..6)];
        let line = [ReleaseLine::V3_5, ReleaseLine::V3_6, ReleaseLine::V3_7][rng.usize(..3)];
        let mut nodes: Vec<Node> = (0..=size).map(|node_index| Node::new(node_index, 0)).collect();
        for Node { config, .. } in &mut nodes {
            crate::restart::draw(config, &mut rng);
            (config.line, config.fronts) = (line, FRONTS);
            config.backend_batch_interval += Duration::from_millis(100);
            config.backend_batch_limit += 100;
            config.journal_snapshot_bytes = 1 << rng.u32(14..18);
        }
        nodes[size].vacant = true;
        let clients = (0..rng.usize(3..6)).map(|name| Client::new(name, name % size, name % FRONTS, plan));
        let mut world = World {
            now: Instant::default(),
            events: BTreeMap::new(),
            sequence: 0,
            trace: Trace::default(),
            counts: BTreeMap::new(),
            violation: None,
            nodes,
            processes: vec![Process::default(); size + 1],
            links: (0..=size).map(|_| Link::default()).collect(),
            servers: vec![first_server().expect("a disk in memory doesn't fail")],
            commits: Vec::new(),
            requests: 0,
            latency: Duration::from_micros(rng.u64(500..12_000)),
            notifies: rng.u8(..4) > 0,
            read_bytes_max: 1 << rng.u32(12..22),
            injects_faults: false,
            spares_members: rng.u8(..4) == 0,
            is_database_troubled: false,
            has_upgraded: false,
            damaged: Vec::new(),
            has_lost_rows: false,
            is_working: false,
            floods_until: Instant::default(),
            reader: (size > 1 && rng.bool()).then_some(size - 1),
            clients: clients.collect(),
            answer: None,
            watchers: (0..2).map(|_| Watcher::new(&mut rng)).collect(),
            leases: Leases::default(),
            histories: Histories::default(),
            state: StateChecker::default(),
            rng,
        };
        // The first snapshot stands for one empty entry.
        let first = raft::Entry {
            kind: raft::EntryKind::Normal,
            term: Term(1),
            index: LogIndex(1),
            data: Bytes::new(),
        };
        world.record_committed(MemberId::NONE, &[first]);
        for node_index in 0..size {
            world.start_within(node_index, 0..300);
        }
        world
    }

    fn count(&mut self, counter: Counter) {
        *self.counts.entry(counter).or_default() += 1;
    }

    fn log(&mut self, text: String) {
        self.trace.log(self.now, text);
    }

    fn fail(&mut self, violation: String) {
        if self.violation.is_none() {
            self.log(format!("VIOLATION: {violation}"));
            self.violation = Some(violation);
        }
    }

    fn millis(&mut self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.rng.u64(range))
    }

    fn after(&mut self, delay: Duration, event: impl FnOnce(&mut World) + 'static) {
        self.sequence += 1;
        self.events
            .insert((self.now + delay, self.sequence), Box::new(event));
    }

    /// Schedules an event after a random number of milliseconds.
    fn within(&mut self, range: Range<u64>, event: impl FnOnce(&mut World) + 'static) {
        let delay = self.millis(range);
        self.after(delay, event);
    }

    /// Schedules an event that only happens if the node's present process still runs.
    fn in_process(&mut self, node_index: usize, delay: Duration, event: impl FnOnce(&mut World) + 'static) {
        let incarnation = self.nodes[node_index].incarnation;
        self.after(delay, move |world| {
            let node = &world.nodes[node_index];
            if node.incarnation == incarnation && node.is_up() {
                event(world);
            }
        });
    }

    fn run_for(&mut self, span: Duration) {
        let end = self.now + span;
        while self.violation.is_none()
            && let Some(next) = self.events.first_entry().filter(|next| next.key().0 <= end)
        {
            let ((at, _), event) = next.remove_entry();
            self.now = at;
            event(self);
            if self.sequence > EVENTS_MAX {
                self.fail("the members are in an endless loop".to_owned());
            }
        }
        self.now = end;
    }

    /// The nodes that have a process, with that process.
    fn running(&self) -> impl Iterator<Item = (usize, &Running)> {
        let nodes = self.nodes.iter().enumerate();
        nodes.filter_map(|(node_index, node)| Some((node_index, node.running.as_ref()?)))
    }

    /// A random node other than the spare one.
    fn any_node(&mut self) -> usize {
        self.rng.usize(..self.nodes.len() - 1)
    }

    fn start_within(&mut self, node_index: usize, range: Range<u64>) {
        self.within(range, move |world| world.start(node_index));
    }

    fn start(&mut self, node_index: usize) {
        if self.nodes[node_index].is_up() {
            return;
        }
        let (at, calls_left, seed) = (self.connect(None), self.calls_left(), self.rng.u64(..));
        self.processes[node_index] = Process {
            has_stale_start: at != self.primary(),
            ..Process::default()
        };
        let (node, server) = (&mut self.nodes[node_index], &mut self.servers[at]);
        (node.started, node.paused_until) = (self.now, self.now);
        node.stalls.clear();
        let (disk, config, now) = (node.disk.shared(), &node.config, Instant::default());
        let unix_ms = START_UNIX_MS + self.now.since_start().as_millis() as u64;
        let started = Running::start_with(config, now, seed, |log| {
            let cache = member::journal::prepare(
                &disk,
                config,
                &mut Connection { server, calls_left },
                unix_ms,
                log,
            )?;
            member::journal::open(&disk, config, &cache, now, unix_ms, seed, log)
        });
        match started {
            _ if node.disk.stopped() => {
                drop(started);
                self.crash_within_write(node_index);
            }
            Ok(running) => {
                let id = running.member.shared.member_id;
                let content = self.state.check_content(id, &running.member.views.load());
                node.running = Some(running);
                self.log(format!("m{node_index} starts as {id:x}, with server {at}"));
                content.unwrap_or_else(|violation| self.fail(violation));
                self.tick(node_index);
                self.process_output(node_index);
            }
            Err(Error::Journal(error))
                if error.kind == journal_protocol::ErrorKind::LacksWrites
                    && !self.processes[node_index].has_stale_start =>
            {
                self.fail(format!("the primary takes m{node_index} for a stranger: {error}"));
            }
            Err(error) if matches!(error, Error::Journal(_)) || error.to_string().contains(NO_SPACE) => {
                self.log(format!("m{node_index} will try to start again: {error}"));
                self.start_within(node_index, 400..600);
            }
            Err(error) => self.fail(format!("m{node_index} refuses to start: {error}")),
        }
    }

    /// Ends a node's process, and starts the next one after a random number of milliseconds.
    fn restart(&mut self, node_index: usize, range: Range<u64>) {
        self.nodes[node_index].running = None;
        self.nodes[node_index].incarnation += 1;
        self.links[node_index] = Link::default();
        self.disconnect_clients(node_index);
        self.start_within(node_index, range);
    }

    /// Crashes a machine, which may lose what it hasn't synced.
    fn crash(&mut self, node_index: usize) {
        let mode = CrashMode::ALL[self.rng.usize(..CrashMode::ALL.len())];
        self.log(format!("m{node_index} crashes: {mode:?}"));
        self.restart(node_index, 10..3000);
        let node = &mut self.nodes[node_index];
        node.disk = node.disk.crash(self.rng.u64(..), mode);
    }

    fn crash_within_write(&mut self, node_index: usize) {
        self.count(Counter::JournalCrashesWithinWrite);
        self.crash(node_index);
    }

    fn tick(&mut self, node_index: usize) {
        self.tell(node_index, ToRaft::Tick);
        let node = &self.nodes[node_index];
        let delay = node.config.tick.max(node.paused_until.saturating_since(self.now));
        self.in_process(node_index, delay, move |world| world.tick(node_index));
    }

    /// Sends a message to the journal stage.
    fn tell(&mut self, node_index: usize, message: ToRaft) {
        if let Some(running) = &self.nodes[node_index].running {
            running.queues.to_raft(message);
            self.schedule_turns(node_index);
        }
    }

    fn schedule_turns(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        let Some(running) = &mut node.running else { return };
        for job in running.queues.jobs() {
            let (run, report) = (Duration::from_micros(self.rng.u64(10..20_000)), Duration::ZERO);
            running.pool.start(job, self.now, JobTiming { run, report });
        }
        for (at, stage) in node.plan_turns(self.now, node.sync_time, 200, &mut self.rng) {
            self.in_process(node_index, at - self.now, move |world| {
                let (now, node) = (world.now, &mut world.nodes[node_index]);
                let (local, is_held) = (node.local(now), node.held_until(stage) > now);
                let running = node.running.as_mut().expect("it runs");
                if running.turns.get(&stage) == Some(&now) {
                    running.turns.remove(&stage);
                    if !is_held {
                        running.turn(stage, now, local);
                    }
                    world.process_output(node_index);
                }
            });
        }
    }

    /// Checks and delivers what a process has produced.
    fn process_output(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        let Some(running) = &mut node.running else { return };
        let (queues, shared) = (&running.queues, running.member.shared.clone());
        let (lines, committed, sent) = (queues.log.take(), queues.committed.take(), queues.journal.take());
        let (fatal, has_stopped) = (queues.fatal.take(), queues.stopped.take());
        let replies = std::mem::take(&mut running.replies);
        let has_crashed = node.disk.stopped();
        for line in lines {
            self.trace.log_member_line(self.now, node_index, &line);
            match line.msg.as_ref() {
                "applied snapshot" => self.count(Counter::JournalSnapshotsInstalled),
                text if text.ends_with("trying the older one") => {
                    self.count(Counter::JournalSnapshotsSkipped)
                }
                _ => {}
            }
        }
        self.record_committed(shared.member_id, &committed);
        if has_crashed {
            return self.crash_within_write(node_index);
        }
        if let Err(violation) = self.check_member(node_index) {
            return self.fail(violation);
        }
        for message in sent {
            self.leases.note_expiries(&message, &shared);
            self.send(node_index, message);
        }
        for (front, token, output) in replies {
            self.reply(node_index, front, token, output);
        }
        if let Some(fatal) = fatal {
            let is_listed =
                (shared.cluster_info().members.iter()).any(|member| member.id == shared.member_id);
            self.exited(
                node_index,
                &format!("{}: {}", fatal.what, fatal.reason),
                is_listed,
            );
        } else if has_stopped {
            self.count(Counter::JournalStops);
            self.log(format!("m{node_index} has stopped"));
            self.restart(node_index, 10..2000);
        }
        self.schedule_turns(node_index);
    }

    fn record_committed(&mut self, member: MemberId, entries: &[raft::Entry]) {
        for entry in entries {
            match self
                .state
                .record_committed(member, entry.term, std::slice::from_ref(entry))
            {
                Ok(effects) => {
                    (effects.iter()).for_each(|(_, effect)| self.check_lease_effect(entry, effect))
                }
                Err(violation) => return self.fail(violation),
            }
        }
    }

    /// Compares a member with the model.
    fn check_member(&mut self, node_index: usize) -> Result<(), String> {
        let running = self.nodes[node_index].running.as_mut().expect("it runs");
        for checker in &mut running.write_checkers {
            checker.violation.take().map_or(Ok(()), Err)?;
        }
        let (shared, view) = (&running.member.shared, running.member.views.load());
        let (id, index) = (shared.member_id, view.applied_index);
        if shared.raft_status.leader() == id && self.state.record_leader(id, shared.raft_status.term())? {
            *self.counts.entry(Counter::JournalTerms).or_default() += 1;
        }
        if std::mem::replace(&mut self.processes[node_index].checked, index) == index {
            return Ok(());
        }
        self.state.check_revision(id, &view)?;
        let auth = &state_machine::Shared::of(&view)
            .ok_or("a view without users")?
            .auth;
        (self.state).check_cluster_state(id, index, &shared.cluster_info(), running.member.leases(), auth)
    }

    /// A member may only exit for a reason that is true. `is_listed` says whether it was in its own member list.
    fn exited(&mut self, node_index: usize, reason: &str, is_listed: bool) {
        let process = self.processes[node_index];
        let text = format!("m{node_index} exits with an error: {reason}");
        if reason.contains("has been removed") && process.may_be_removed {
            self.count(Counter::JournalMembersEvicted);
        } else if !(reason.contains("out of date") && process.has_stale_start
            // An upgrade doesn't wait for a process of the old release that hasn't joined yet.
            || reason.contains("invalid downgrade") && !is_listed
            || reason.contains("similar ID")
            || reason.contains("will delete the cache first"))
        {
            return self.fail(text);
        }
        self.log(text);
        self.restart(node_index, 10..500);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs this scenario alone, which is much quicker than running whole seeds.
    #[test]
    #[ignore = "takes a minute"]
    fn no_seed_loses_a_write_or_gets_stuck() {
        let seeds = std::env::var("MAINSTAY_JOURNAL_SEEDS").map_or(500, |count| count.parse().unwrap());
        // In the extra seed, the leader is the last to reach the new server after a quick failover.
        for seed in (0..seeds).chain([1_000_272]) {
            let mut trace = Trace::default();
            if let Err(violation) = run(&Plan::new(seed, Duration::from_secs(30)), &mut trace) {
                panic!("{}\nseed {seed}: {violation}", trace.lines().join("\n"));
            }
        }
    }
}
