//! Simulates `--auto-cluster` by running its state machines on machines that crash, move and lose their disks.
//!
//! The rest of the simulator checks raft, so this scenario replaces it with a model: a cluster has a leader while a
//! majority of its voters can talk, and the leader's changes reach the members that it can talk to. Questions are
//! delayed or lost, and processes pause between a decision and its effect.
//!
//! A run is one of three kinds. In a *disaster*, the list is fixed, and any disk can be lost at any time, most often
//! right after a decision. In a *long life*, the operator grows, shrinks and moves the cluster, and the new list reaches
//! the machines one by one. The following must hold in both:
//!
//! - All disks that have data belong to the same cluster, and no empty cluster forms while there is a backup.
//! - No member ID is used by two disks.
//! - A voter that still has its disk is only removed if the operator has dropped it from the list.
//! - Once the faults end, the voters come to match the list. If too much was lost for that, every machine says why.
//!
//! In the third kind, the operator's `mistakes` create separate clusters. Then no member may give up its data unless its
//! own cluster has removed it, and only a replacement may stop a cluster that has served. Once the network is calm,
//! replaced clusters refuse writes, and if several others accept them, each of those reports the split.

mod mistakes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::clock::Instant;
use auto_cluster::{
    Action, Answer, Backups, Change, Empty, List, Member, Newcomer, Reconciler, Reply, Report, Running,
    Start, State, Step, Survey, Target,
};
use fence::Fence;
use types::{ClusterId, LogIndex, MemberId};

use crate::coverage::Counter;
use crate::plan::Plan;
use crate::trace::Trace;

const MACHINES: usize = 6;
/// Times are in milliseconds.
const FAULTY_MS: u64 = 40_000;
const CALM_MS: u64 = 120_000;
/// How long the members get to notice a split, and again to follow the operator's choice.
const SPLIT_MS: u64 = 30_000;
const TICK_MS: u64 = 200;
/// Much longer than in the server, because safety must not depend on it.
const TIMEOUT_MS: u64 = 6_000;

/// Runs the scenario for a seed, and returns the first violation.
pub(crate) fn run(plan: &Plan, trace: &mut Trace) -> Result<(), String> {
    let mut rng = plan.rng("auto-cluster");
    let size = [1, 2, 3, 3, 3, 5][rng.usize(..6)];
    let mut world = World {
        kind: [Kind::Disaster, Kind::Disaster, Kind::LongLife, Kind::Mistakes][rng.usize(..4)],
        clusters: vec![Cluster::default()],
        has_target: rng.bool(),
        restores: rng.u8(..4) > 0,
        list: (0..size).map(|at| (name_of(at), format!("{at}.0"))).collect(),
        rng,
        ..World::default()
    };
    let result = world.run();
    for (counter, count) in &world.counts {
        trace.count_many(*counter, *count);
    }
    for (at, line) in &world.lines {
        match result {
            Ok(()) => trace.hash(line),
            Err(_) => trace.log(Instant::from_start(Duration::from_millis(*at)), line.clone()),
        }
    }
    result.map_err(|violation| format!("auto-cluster, at {} ms: {violation}", world.now))
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Kind {
    #[default]
    Disaster,
    LongLife,
    Mistakes,
}

#[derive(Default)]
struct World {
    rng: fastrand::Rng,
    kind: Kind,
    has_target: bool,
    /// Whether the operator restores the backups when all members wait for that.
    restores: bool,
    now: u64,
    /// Gives each event, ticket and address the next number.
    sequence: u64,
    events: BTreeMap<(u64, u64), Event>,
    machines: [Machine; MACHINES],
    /// The operator's newest list, and the names that the operator has ever dropped.
    list: List,
    dropped: BTreeSet<String>,
    /// A swap is the last edit, because dropping a member halfway through it would leave two machines at one address.
    has_swapped: bool,
    /// Every history that has existed, the one that is meant to run, and the one that the operator has chosen in a split.
    clusters: Vec<Cluster>,
    current: usize,
    kept: Option<usize>,
    /// The IDs of the clusters that the operator has replaced.
    replaced: BTreeSet<ClusterId>,
    has_backup: bool,
    target_is_down: bool,
    used_ids: BTreeSet<MemberId>,
    counts: BTreeMap<Counter, u64>,
    lines: Vec<(u64, String)>,
}

#[derive(Default)]
struct Cluster {
    /// The committed state.
    log: Log,
    leader: Option<usize>,
    /// The history from which the disk of one of several voters was copied.
    copy_of: Option<usize>,
    /// Whether it was forced or restored, and its voters have never been a majority of the list since.
    is_minority: bool,
}

/// The state of a cluster after a prefix of its log.
#[derive(Clone, Default)]
struct Log {
    /// The index in [`World::clusters`].
    history: usize,
    founders: BTreeSet<MemberId>,
    index: u64,
    members: Vec<Member>,
    removed: BTreeSet<MemberId>,
}

impl Log {
    fn of_founders(members: Vec<Member>) -> Log {
        Log {
            founders: members.iter().map(|member| member.id).collect(),
            index: members.len() as u64,
            members,
            ..Log::default()
        }
    }

    fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    fn has_voter(&self, id: MemberId) -> bool {
        self.voters().any(|voter| voter.id == id)
    }
}

#[derive(Default)]
struct Machine {
    list: List,
    url: String,
    /// Machines can talk if they are on the same side of the partition.
    side: u8,
    disk: Disk,
    process: Process,
    /// Counts the starts, so that the events of an earlier process are ignored.
    life: u64,
    started_at: u64,
    unanswered: usize,
}

#[derive(Default)]
struct Disk {
    ticket: Option<MemberId>,
    must_join: bool,
    data: Option<(MemberId, Log)>,
    names: BTreeSet<String>,
    fence: Fence,
}

#[derive(Default)]
enum Process {
    #[default]
    Down,
    Waiting(Box<Newcomer>),
    Running(Box<Server>),
}

#[derive(Default)]
struct Server {
    reconciler: Reconciler,
    survey: Option<Survey>,
    is_ready: bool,
    note: String,
}

enum Event {
    Tick,
    Fault,
    ChooseSide,
    Reunite,
    Boot(usize),
    LoseDisk(usize),
    NewList(usize),
    /// The leader's change takes effect, if the cluster has a leader by then.
    Commit(usize, Change),
    Question(Asker, Box<Report>),
    /// Something happens to one life of a machine's process.
    Process(usize, u64, Task),
}

/// Where an answer has to go.
struct Asker {
    machine: usize,
    life: u64,
    round: u64,
    name: String,
    url: String,
}

enum Task {
    BeginRound,
    Answer(Asker, Answer),
    EndRound,
    Act(Action),
}

fn name_of(at: usize) -> String {
    format!("m{at}")
}

impl World {
    fn run(&mut self) -> Result<(), String> {
        for at in 0..MACHINES {
            self.machines[at].list = self.list.clone();
            self.within(3_000, Event::Boot(at));
        }
        self.after(0, Event::Tick);
        self.after(0, Event::Fault);
        let mut calm_from = FAULTY_MS;
        if self.kind == Kind::Mistakes {
            calm_from += 2 * SPLIT_MS;
            self.after(FAULTY_MS + SPLIT_MS, Event::ChooseSide);
            self.after(calm_from, Event::Reunite);
        }
        while let Some(((now, _), event)) = self.events.pop_first() {
            self.now = now;
            if matches!(event, Event::Tick) && now > calm_from + 2 * TIMEOUT_MS {
                match self.is_settled() {
                    Err(violation) if now > calm_from + CALM_MS => return Err(violation),
                    Err(notes) if notes.contains("can only join if it lists") => self.list_a_voter(),
                    Err(_) => {}
                    Ok(()) => break,
                }
            }
            self.handle(event)?;
        }
        Ok(())
    }

    fn is_faulty(&self) -> bool {
        self.now < FAULTY_MS
    }

    fn number(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    fn after(&mut self, delay: u64, event: Event) {
        let key = (self.now + delay, self.number());
        self.events.insert(key, event);
    }

    fn within(&mut self, delay_max: u64, event: Event) {
        let delay = self.rng.u64(..=delay_max);
        self.after(delay, event);
    }

    /// Schedules an event after a delay that is usually short.
    fn soon(&mut self, event: Event) {
        let is_slow = self.is_faulty() && self.rng.u8(..12) == 0;
        self.within(if is_slow { TIMEOUT_MS } else { 20 }, event);
    }

    fn task(&self, at: usize, task: Task) -> Event {
        Event::Process(at, self.machines[at].life, task)
    }

    fn note(&mut self, counter: Option<Counter>, line: String) {
        counter.inspect(|counter| *self.counts.entry(*counter).or_default() += 1);
        self.lines.push((self.now, line));
    }

    fn handle(&mut self, event: Event) -> Result<(), String> {
        match event {
            Event::Tick => self.tick(),
            Event::Fault => self.fault(),
            Event::Boot(at) => self.boot(at),
            Event::LoseDisk(at) => self.lose_disk(at),
            Event::NewList(at) => self.new_list(at),
            Event::ChooseSide => return self.choose_side(),
            Event::Reunite => return self.reunite(),
            Event::Commit(history, change) => return self.commit(history, change),
            Event::Question(asker, report) => self.question(asker, &report),
            Event::Process(at, life, _) if life != self.machines[at].life => {}
            Event::Process(at, _, Task::BeginRound) => self.begin_round(at),
            Event::Process(at, _, Task::Answer(asker, answer)) => self.answer(at, asker, answer),
            Event::Process(at, _, Task::EndRound) => return self.end_round(at),
            Event::Process(at, _, Task::Act(action)) => return self.act(at, action),
        }
        Ok(())
    }

    fn fault(&mut self) {
        if !self.is_faulty() {
            self.target_is_down = false;
            for at in 0..MACHINES {
                self.machines[at].side = 0;
                self.new_list(at);
            }
            return;
        }
        self.within(4_000, Event::Fault);
        let at = self.rng.usize(
            ..if self.kind != Kind::LongLife {
                self.list.len()
            } else {
                MACHINES
            },
        );
        match self.rng.u8(..12) {
            0 | 1 => {
                self.machines[at].side = self.rng.u8(1..3);
                self.note(None, format!("m{at} is cut off"));
            }
            2..=4 => {
                self.machines.iter_mut().for_each(|machine| machine.side = 0);
                self.target_is_down = false;
                self.note(None, "the network heals".to_owned());
            }
            5 => self.target_is_down = true,
            6 => self.crash(at, 20_000),
            7 => self.crash(at, 500),
            8 => self.lose_disk(at),
            _ if self.kind == Kind::Mistakes => self.make_mistake(at),
            _ if self.kind == Kind::Disaster => {
                // Whatever has destroyed all disks may well have taken the target down too.
                self.target_is_down |= self.rng.bool();
                (0..MACHINES).for_each(|at| self.within(2_000, Event::LoseDisk(at)))
            }
            _ if self.cluster().leader.is_some() && !self.has_swapped => self.edit_list(),
            _ => {}
        }
    }

    /// Makes the operator add, drop or move some of the members, or swap two addresses.
    fn edit_list(&mut self) {
        let (kind, address) = (self.rng.u8(..4), self.number());
        let mut urls = self.list.values_mut().filter(|_| kind == 3);
        if let (Some(one), Some(other)) = (urls.next(), urls.next()) {
            std::mem::swap(one, other);
            self.has_swapped = true;
        }
        for at in 0..MACHINES {
            let (name, url) = (name_of(at), format!("{at}.{address}"));
            match (kind, self.list.contains_key(&name)) {
                _ if self.rng.bool() => {}
                (0, false) | (1, true) => drop(self.list.insert(name, url)),
                (2, true) if self.list.len() > 1 => {
                    self.list.remove(&name);
                    self.dropped.insert(name);
                }
                _ => {}
            }
            self.within(5_000, Event::NewList(at));
        }
        self.note(None, format!("the list is now {:?}", self.list));
    }

    /// Follows the advice for an operator who has replaced all members in the list at once.
    fn list_a_voter(&mut self) {
        let is_voter = |at: &usize| self.voters().any(|voter| Some(voter.id) == self.id_of(*at));
        let voters = Vec::from_iter((0..MACHINES).filter(is_voter));
        if let Some(&at) = voters.first()
            && voters.iter().all(|at| !self.list.contains_key(&name_of(*at)))
        {
            self.list.insert(name_of(at), self.machines[at].url.clone());
            (0..MACHINES).for_each(|at| self.after(0, Event::NewList(at)));
        }
    }

    fn new_list(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        machine.list = self.list.clone();
        match machine
            .list
            .get(&name_of(at))
            .is_some_and(|url| *url != machine.url)
        {
            true => self.crash(at, 500),
            false => self.boot(at),
        }
    }

    fn crash(&mut self, at: usize, down_max: u64) {
        let machine = &mut self.machines[at];
        (machine.process, machine.life) = (Process::Down, machine.life + 1);
        for cluster in &mut self.clusters {
            cluster.leader.take_if(|leader| *leader == at);
        }
        self.note(None, format!("m{at} stops"));
        self.within(down_max, Event::Boot(at));
    }

    fn lose_disk(&mut self, at: usize) {
        let disk = std::mem::take(&mut self.machines[at].disk);
        // A long life is spared the loss of the quorum, even that of a membership which is about to be committed.
        let survivors = self.voters().filter(|voter| self.has_disk(voter.id)).count();
        let is_complete = survivors + 1 >= self.voters().count() && survivors >= 2;
        if !self.is_faulty() || self.kind != Kind::Disaster && !is_complete {
            self.machines[at].disk = disk;
            return;
        }
        let is_early = disk
            .data
            .as_ref()
            .is_some_and(|(_, log)| log.index <= log.founders.len() as u64);
        self.note(
            is_early.then_some(Counter::DisksLostWhileForming),
            format!("m{at} loses its disk"),
        );
        self.crash(at, 300);
    }

    fn boot(&mut self, at: usize) {
        let (name, ticket) = (name_of(at), MemberId(self.number()));
        let machine = &mut self.machines[at];
        let is_needed =
            machine.list.contains_key(&name) || machine.disk.data.is_some() || machine.disk.ticket.is_some();
        if !matches!(machine.process, Process::Down) || !is_needed {
            return;
        }
        machine.url = machine.list.get(&name).unwrap_or(&machine.url).clone();
        machine.started_at = self.now;
        machine.disk.fence.has_list = true;
        machine.process = match machine.disk.data {
            Some(_) => Process::Running(Box::default()),
            None => {
                let own = Empty {
                    ticket: *machine.disk.ticket.get_or_insert(ticket),
                    must_join: machine.disk.must_join,
                    caller: None,
                    target: self.has_target.then(|| Target {
                        url: "target".to_owned(),
                        backups: None,
                    }),
                };
                Process::Waiting(Box::new(Newcomer::new(name, machine.url.clone(), own)))
            }
        };
        self.soon(self.task(at, Task::BeginRound));
    }

    fn clock(&self, at: usize) -> Duration {
        Duration::from_millis(self.now - self.machines[at].started_at)
    }

    fn report(&self, at: usize) -> Option<Report> {
        let machine = &self.machines[at];
        let (Process::Running(server), Some((id, log))) = (&machine.process, &machine.disk.data) else {
            return None;
        };
        let leader = self.leader_of(at);
        let dropped = machine
            .disk
            .names
            .iter()
            .filter(|name| !machine.list.contains_key(*name));
        Some(Report {
            name: name_of(at),
            url: machine.url.clone(),
            list: machine.list.clone(),
            note: server.note.clone(),
            state: State::Running(Running {
                cluster_id: ClusterId(state_machine::cluster_id(log.founders.iter().copied())),
                id: *id,
                leader: leader
                    .and_then(|leader| self.id_of(leader))
                    .unwrap_or(MemberId::NONE),
                is_ready: server.is_ready,
                applied: LogIndex(log.index),
                version: String::new(),
                members: log.members.clone(),
                has_only_founders: log
                    .members
                    .iter()
                    .map(|member| member.id)
                    .collect::<BTreeSet<_>>()
                    == log.founders,
                dropped: dropped.cloned().collect(),
                process: machine.life * MACHINES as u64 + at as u64,
                has_quorum: leader.is_some(),
                is_fenced: machine.disk.fence.reason().is_some(),
                standing: machine.disk.fence.standing.clone(),
                ..Running::default()
            }),
        })
    }

    fn begin_round(&mut self, at: usize) {
        let (own, clock) = (self.report(at), self.clock(at));
        let machine = &mut self.machines[at];
        let (round, report, peers) = match (&mut machine.process, own) {
            (Process::Waiting(newcomer), _) => {
                let round = newcomer.begin_round(machine.list.clone());
                (round.number, round.report, round.peers)
            }
            (Process::Running(server), Some(own)) => {
                machine.disk.names.extend(machine.list.keys().cloned());
                let urls = server.reconciler.urls(&own, clock);
                server.survey = Some(Survey {
                    own: own.clone(),
                    answers: BTreeMap::new(),
                    connected: BTreeSet::new(),
                    is_refused: false,
                });
                (0, own, urls.into_iter().map(|url| (url.clone(), url)).collect())
            }
            _ => return,
        };
        machine.unanswered = peers.len();
        let life = machine.life;
        if peers.is_empty() {
            self.soon(self.task(at, Task::EndRound));
        }
        for (name, url) in peers {
            let asker = Asker {
                machine: at,
                life,
                round,
                name,
                url,
            };
            self.soon(Event::Question(asker, Box::new(report.clone())));
        }
    }

    fn question(&mut self, asker: Asker, question: &Report) {
        let side = self.machines[asker.machine].side;
        let mut machines = self.machines.iter();
        let at = machines.position(|machine| machine.url == asker.url && machine.side == side);
        let reply = at.and_then(|at| {
            let (own, clock) = (self.report(at), self.clock(at));
            let machine = &mut self.machines[at];
            match &mut machine.process {
                Process::Down => None,
                Process::Waiting(newcomer) => newcomer.reply(question, clock),
                Process::Running(server) => {
                    server.reconciler.handle_question(question, clock);
                    Some(Reply {
                        report: own?,
                        asker_was_removed: machine.disk.data.as_ref()?.1.removed.contains(&question.id()),
                    })
                }
            }
        });
        let answer = reply.map_or(Answer::Silent("timeout".to_owned()), |reply| {
            Answer::Reply(Box::new(reply))
        });
        self.soon(Event::Process(
            asker.machine,
            asker.life,
            Task::Answer(asker, answer),
        ));
    }

    fn answer(&mut self, at: usize, asker: Asker, answer: Answer) {
        let machine = &mut self.machines[at];
        match &mut machine.process {
            Process::Down => {}
            Process::Waiting(newcomer) => newcomer.handle_answer(asker.round, &asker.name, answer),
            Process::Running(server) => drop(
                server
                    .survey
                    .as_mut()
                    .map(|survey| survey.answers.insert(asker.url, answer)),
            ),
        }
        machine.unanswered -= 1;
        if machine.unanswered == 0 {
            self.soon(self.task(at, Task::EndRound));
        }
    }

    fn end_round(&mut self, at: usize) -> Result<(), String> {
        let clock = self.clock(at);
        let reachable = (0..MACHINES).filter(|other| *other != at && self.can_talk(at, *other));
        let connected = reachable.filter_map(|other| self.id_of(other)).collect();
        let history = self.history_of(at).unwrap_or_default();
        let machine = &mut self.machines[at];
        let server = match &mut machine.process {
            Process::Down => return Ok(()),
            Process::Waiting(newcomer) => {
                let action = newcomer.end_round(clock);
                self.soon(self.task(at, Task::Act(action)));
                return Ok(());
            }
            Process::Running(server) => server,
        };
        let survey = server.survey.take().ok_or("a round ended twice")?;
        let step = server
            .reconciler
            .next(&Survey { connected, ..survey }, &mut machine.disk.fence, clock);
        server.note.clear();
        let pause = if step == Step::Idle { 1_000 } else { 250 };
        match step {
            Step::Idle => {}
            Step::Wait(reason) => server.note = reason,
            Step::Change(change, _) => self.soon(Event::Commit(history, change)),
            Step::Fail(error) if self.kind != Kind::Mistakes => return Err(error),
            Step::Fail(_) => {
                self.crash(at, 5_000);
                return Ok(());
            }
            Step::Leave => {
                // A copy of a disk counts as removed along with the original, unless it has become a cluster of its own.
                let has_removed =
                    |cluster: &Cluster| self.id_of(at).is_some_and(|id| cluster.log.removed.contains(&id));
                if !has_removed(&self.clusters[self.clusters[history].copy_of.unwrap_or(history)]) {
                    return Err(format!(
                        "m{at} gives up its data, although its cluster hasn't removed it"
                    ));
                }
                let disk = &mut self.machines[at].disk;
                (disk.data, disk.must_join) = (None, true);
                self.note(
                    Some(Counter::RemovedMembersSetAside),
                    format!("m{at} sets its data aside"),
                );
                self.crash(at, 100);
                return Ok(());
            }
        }
        self.after(pause, self.task(at, Task::BeginRound));
        Ok(())
    }

    fn act(&mut self, at: usize, action: Action) -> Result<(), String> {
        let fresh_ticket = MemberId(self.number());
        let machine = &mut self.machines[at];
        let Process::Waiting(newcomer) = &mut machine.process else {
            return Ok(());
        };
        let id = newcomer.ticket();
        let log_of = Log::of_founders;
        machine.disk.fence = match &action {
            Action::Start(start) => start.fence(),
            _ => Fence::default(),
        };
        let (log, counter) = match action {
            Action::Wait => {
                self.after(250, self.task(at, Task::BeginRound));
                return Ok(());
            }
            Action::DrawTicket => {
                newcomer.set_ticket(*machine.disk.ticket.insert(fresh_ticket));
                return self.act(at, Action::Wait);
            }
            Action::CheckBackups
                if self.target_is_down
                    || !(self.restores
                        && self.has_backup
                        && self.list.keys().next() == Some(&name_of(at))) =>
            {
                let action = newcomer.handle_backups(match (self.target_is_down, self.has_backup) {
                    (true, _) => Backups::Unknown("timeout".to_owned()),
                    (false, true) => Backups::Present,
                    (false, false) => Backups::Absent,
                });
                self.soon(self.task(at, Task::Act(action)));
                return Ok(());
            }
            // The operator runs `recover` beside the first member.
            Action::CheckBackups => {
                machine.disk.fence.has_served = true;
                let own = Member {
                    id,
                    name: name_of(at),
                    peer_urls: vec![machine.url.clone()],
                    ..Member::default()
                };
                (log_of(vec![own]), Some(Counter::ClustersRestored))
            }
            Action::Start(Start::Found { version: None, .. }) if self.has_backup => {
                return Err(format!(
                    "m{at} forms an empty cluster, although there is a backup"
                ));
            }
            Action::Start(Start::Found { members, version }) => (
                log_of(members),
                version.is_none().then_some(Counter::ClustersFormed),
            ),
            Action::Start(Start::Join(cluster)) => {
                let has_invited = |log: &&Log| {
                    log.removed.contains(&id) || log.members.iter().any(|member| member.id == id)
                };
                let mut logs = self
                    .clusters
                    .iter()
                    .map(|cluster| &cluster.log)
                    .filter(has_invited);
                let Some(Log {
                    founders, history, ..
                }) = logs
                    .find(|log| {
                        cluster.cluster_id
                            == ClusterId(state_machine::cluster_id(log.founders.iter().copied()))
                    })
                    .cloned()
                else {
                    return Err(format!("m{at} joins a cluster that hasn't invited it"));
                };
                // The transport knows the members from the invitation until the log arrives.
                let log = Log {
                    history,
                    founders,
                    members: cluster.members,
                    ..Log::default()
                };
                (log, None)
            }
        };
        self.start(at, id, log, counter)
    }

    /// Creates a member's files. `created` is set if that begins a cluster.
    fn start(
        &mut self,
        at: usize,
        id: MemberId,
        mut log: Log,
        created: Option<Counter>,
    ) -> Result<(), String> {
        self.note(
            created,
            format!("m{at} starts as {id:x} in the cluster of {:?}", log.founders),
        );
        if !self.used_ids.insert(id) {
            return Err(format!(
                "m{at} starts with the ID {id:x}, which another disk has had"
            ));
        }
        if created.is_some() {
            // If the operator's list has none of the members with data, the founder can only find them if their
            // questions arrive in time. The guide warns of that, and such a run ends here.
            let (listed, unlisted): (Vec<_>, Vec<_>) = (0..MACHINES)
                .filter(|other| self.id_of(*other).is_some())
                .partition(|other| self.machines[at].list.contains_key(&name_of(*other)));
            if listed.is_empty() && !unlisted.is_empty() {
                self.events.clear();
                return Ok(());
            }
            self.current = self.clusters.len();
            log.history = self.current;
            self.clusters.push(Cluster {
                log: log.clone(),
                ..Cluster::default()
            });
        } else if log.index > 0 {
            log.history = self
                .clusters
                .iter()
                .position(|cluster| cluster.log.founders == log.founders)
                .unwrap_or_default();
        }
        let disk = &mut self.machines[at].disk;
        (disk.data, disk.ticket, disk.must_join) = (Some((id, log)), None, false);
        for other in (0..MACHINES).filter(|_| self.kind != Kind::Mistakes) {
            if self
                .history_of(other)
                .is_some_and(|history| history != self.current)
            {
                return Err(format!(
                    "m{other} has the data of one cluster, but another one has been started"
                ));
            }
        }
        self.crash(at, 50);
        // The next moments are the dangerous ones, so lose a disk now more often than at other times.
        if self.kind == Kind::Disaster && self.rng.u8(..3) == 0 {
            let victim = if self.rng.bool() {
                at
            } else {
                self.rng.usize(..self.list.len())
            };
            self.within(600, Event::LoseDisk(victim));
        }
        Ok(())
    }

    fn id_of(&self, at: usize) -> Option<MemberId> {
        self.machines[at].disk.data.as_ref().map(|(id, _)| *id)
    }

    fn history_of(&self, at: usize) -> Option<usize> {
        self.machines[at].disk.data.as_ref().map(|(_, log)| log.history)
    }

    fn leader_of(&self, at: usize) -> Option<usize> {
        self.clusters[self.history_of(at)?]
            .leader
            .filter(|leader| self.can_talk(*leader, at))
    }

    fn cluster(&self) -> &Cluster {
        &self.clusters[self.current]
    }

    fn has_disk(&self, id: MemberId) -> bool {
        (0..MACHINES).any(|at| self.id_of(at).or(self.machines[at].disk.ticket) == Some(id))
    }

    fn voters(&self) -> impl Iterator<Item = &Member> {
        self.cluster().log.voters()
    }

    /// Whether raft messages pass between two members. That needs one of them to know the other's address.
    fn can_talk(&self, one: usize, other: usize) -> bool {
        let Some(history) = self
            .history_of(one)
            .filter(|history| self.history_of(other) == Some(*history))
        else {
            return false;
        };
        let knows = |from: usize, to: usize| {
            let (from, id, to) = (&self.machines[from], self.id_of(to)?, &self.machines[to]);
            let (Process::Running(server), Process::Running(_)) = (&from.process, &to.process) else {
                return None;
            };
            let stored = from
                .disk
                .data
                .as_ref()?
                .1
                .members
                .iter()
                .find(|member| member.id == id)?;
            let url = server.reconciler.moved().get(&id).or(stored.peer_urls.first())?;
            (from.side == to.side && *url == to.url).then_some(())
        };
        let is_running = matches!(self.machines[one].process, Process::Running(_));
        let is_removed = |at| {
            self.id_of(at)
                .is_some_and(|id| self.clusters[history].log.removed.contains(&id))
        };
        is_running && one == other
            || !is_removed(one) && !is_removed(other) && knows(one, other).or(knows(other, one)).is_some()
    }

    fn can_lead(&self, history: usize, at: usize) -> bool {
        let committed = &self.clusters[history].log;
        let is_voter = |at: usize| self.id_of(at).is_some_and(|id| committed.has_voter(id));
        let followers = (0..MACHINES).filter(|other| is_voter(*other) && self.can_talk(at, *other));
        (self.machines[at].disk.data.as_ref())
            .is_some_and(|(_, log)| (log.history, log.index) == (history, committed.index))
            && is_voter(at)
            && 2 * followers.count() > committed.voters().count()
    }

    /// The model of raft: each cluster elects a leader, which commits an entry and replicates its log.
    fn tick(&mut self) {
        self.after(TICK_MS, Event::Tick);
        let candidate = self.rng.usize(..MACHINES);
        for history in 0..self.clusters.len() {
            let mut candidates = self.clusters[history].leader.into_iter().chain([candidate]);
            self.clusters[history].leader = candidates.find(|at| self.can_lead(history, *at));
            self.replicate(history, self.followers(history));
        }
        if self.cluster().leader.is_some() && self.has_target && !self.target_is_down {
            self.has_backup |= self.rng.u8(..10) == 0;
        }
    }

    /// The machines that a cluster's leader can talk to, including its own.
    fn followers(&self, history: usize) -> Vec<usize> {
        let leader = self.clusters[history].leader;
        (0..MACHINES)
            .filter(|at| leader.is_some_and(|leader| self.can_talk(leader, *at)))
            .collect()
    }

    fn replicate(&mut self, history: usize, reached: Vec<usize>) {
        if reached.is_empty() {
            return;
        }
        let committed = &mut self.clusters[history].log;
        committed.index += 1;
        for at in reached {
            let Machine { disk, process, .. } = &mut self.machines[at];
            let (Some((id, log)), Process::Running(server)) = (&mut disk.data, process) else {
                continue;
            };
            if let Some(member) = committed.members.iter_mut().find(|member| member.id == *id) {
                (member.has_started, server.is_ready) = (true, true);
                member.name = name_of(at);
            }
            *log = committed.clone();
        }
    }

    fn commit(&mut self, history: usize, change: Change) -> Result<(), String> {
        if !self.clusters[history]
            .leader
            .is_some_and(|leader| self.can_lead(history, leader))
        {
            return Ok(());
        }
        let mut log = self.clusters[history].log.clone();
        let find = |id| log.members.iter().position(|member| member.id == id);
        let url_is_free = |url: &String| log.members.iter().all(|member| !member.peer_urls.contains(url));
        let counter = match change.clone() {
            Change::Add(member) => {
                let is_new = find(member.id).is_none() && !log.removed.contains(&member.id);
                let has_learner = log.members.iter().any(|member| member.is_learner);
                if !is_new || has_learner || !member.peer_urls.iter().all(url_is_free) {
                    return Ok(());
                }
                log.members.push(member);
                None
            }
            Change::Promote(id) => {
                let Some(place) = find(id) else { return Ok(()) };
                log.members[place].is_learner = false;
                None
            }
            Change::Move(id, url) => {
                let Some(place) = find(id).filter(|_| url_is_free(&url)) else {
                    return Ok(());
                };
                log.members[place].peer_urls = vec![url];
                Some(Counter::AddressesFollowed)
            }
            Change::TransferLeadership(id) => {
                self.clusters[history].leader =
                    (0..MACHINES).find(|at| self.id_of(*at) == Some(id) && self.can_lead(history, *at));
                None
            }
            Change::Remove(id) => {
                let Some(place) = find(id) else { return Ok(()) };
                let member = log.members[place].clone();
                // The real leader refuses to remove the last voter.
                if !member.is_learner && log.voters().count() == 1 {
                    return Ok(());
                }
                let is_intact_voter = !member.is_learner && self.has_disk(id);
                if is_intact_voter && self.kind != Kind::Mistakes && !self.dropped.contains(&member.name) {
                    return Err(format!(
                        "{} was removed, although it is listed and has its disk",
                        member.name
                    ));
                }
                log.members.remove(place);
                log.removed.insert(id);
                Some(if is_intact_voter {
                    Counter::ClustersShrunk
                } else {
                    Counter::LostDisksReplaced
                })
            }
        };
        self.note(counter, format!("committed {change:?}"));
        // A member is disconnected before it hears of its own removal.
        let mut reached = self.followers(history);
        reached.retain(|at| self.id_of(*at).is_some_and(|id| !log.removed.contains(&id)));
        self.clusters[history].is_minority &= 2 * log.voters().count() <= self.list.len();
        self.clusters[history].log = log;
        self.replicate(history, reached);
        Ok(())
    }

    /// Checks the state that must be reached after the faults have ended.
    fn is_settled(&self) -> Result<(), String> {
        let notes = self.machines.iter().map(|machine| match &machine.process {
            Process::Down => "",
            Process::Waiting(newcomer) => newcomer.note(),
            Process::Running(server) => &server.note,
        });
        let notes: Vec<&str> = notes.collect();
        let mut listed = (0..MACHINES).filter(|at| self.list.contains_key(&name_of(*at)));
        let has_data = |machine: &Machine| machine.disk.data.is_some();
        let survivors = self.voters().filter(|voter| self.has_disk(voter.id)).count();
        let explanation = match self.machines.iter().any(has_data) {
            true if 2 * survivors <= self.voters().count() => Some("has data"),
            false if self.machines.iter().any(|machine| machine.disk.must_join) => Some("set aside"),
            false if self.has_backup && !self.restores => Some("run 'mainstay recover'"),
            _ => None,
        };
        let is_settled = match explanation {
            Some(words) => listed
                .all(|at| notes[at].contains(words) || has_data(&self.machines[at]) && !notes[at].is_empty()),
            None => {
                let is_in_place = |at: usize| {
                    let mut voters = self.voters();
                    voters.any(|voter| {
                        Some(voter.id) == self.id_of(at)
                            && voter.peer_urls == [self.list[&name_of(at)].clone()]
                    })
                };
                // A member stays if the last disk that remembered it from an earlier list is gone.
                let is_remembered = |name: &String| {
                    (0..MACHINES)
                        .any(|at| has_data(&self.machines[at]) && self.machines[at].disk.names.contains(name))
                };
                let mut unlisted = self.voters().filter(|voter| !self.list.contains_key(&voter.name));
                self.cluster().leader.is_some()
                    && listed.all(is_in_place)
                    && unlisted.all(|voter| !is_remembered(&voter.name))
            }
        };
        match is_settled {
            true => Ok(()),
            false => Err(format!(
                "not settled: members {:?}, notes {notes:?}",
                self.cluster().log.members
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Races around the formation of a cluster are rare, so this runs more seeds than the full simulator can afford.
    #[test]
    fn no_seed_forms_a_second_cluster_or_gets_stuck() {
        let seeds = std::env::var("MAINSTAY_AUTO_CLUSTER_SEEDS").map_or(400, |count| count.parse().unwrap());
        for seed in 0..seeds {
            let mut trace = Trace::default();
            if let Err(violation) = run(&Plan::new(seed, Duration::ZERO), &mut trace) {
                panic!("{}\nseed {seed}: {violation}", trace.lines().join("\n"));
            }
        }
    }
}
