//! Runs backups and log archiving in a fraction of the runs.
//!
//! Each process gets the real [`Archiver`], which reads the member's WAL and writes the real file formats to an
//! in-memory target. In addition to the usual faults, the target fails and hangs, and the members' wall clocks disagree
//! and jump. At the end of the run, `archive_checker` restores from the target and checks the result.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use backup::{
    Action, Archive, Archiver, ArchiverOptions, Cluster, Error, Input, Lane, Location, MemberHash,
    Observation, Outcome, Output, Policy, Rules, Schedule, Settings, StoreOptions, Time, Voter, Worker,
};
use types::{LogIndex, Revision, Term};
use wal::CommittedReader;

use crate::backup_target::MemTarget;
use crate::coverage::Counter;
use crate::node::Node;
use crate::simulation::{Event, Simulation};

/// Only one in this many runs has backups. The checker tries a point-in-time restore for each second of the run, which
/// roughly doubles the run's duration.
const RUNS_ONE_IN: u8 = 6;
pub(crate) const TICK: Duration = Duration::from_millis(100);
/// The true time of day when a run begins. It must be in the past, because restores distrust files from the future.
pub(crate) const EPOCH_SECONDS: i64 = 1_705_651_200;

/// The backup and log archiving state of one simulation run.
pub(crate) struct Archiving {
    rng: fastrand::Rng,
    pub(crate) target: Arc<MemTarget>,
    pub(crate) settings: Settings,
    /// `None` until a member has started, because the archive needs the cluster ID.
    pub(crate) archive: Option<Archive>,
    backlog_bytes: u64,
    /// Indexed by node.
    pub(crate) machines: Vec<Machine>,
    /// Upper bound on the error of any member's wall clock.
    pub(crate) skew_seconds_max: i64,
    has_target_faults: bool,
    /// Simulates a hanging backup target: the archivers' actions make no progress until this time.
    pub(crate) hangs_until: Instant,
    /// The progress of the cluster at each tick.
    pub(crate) progress: Vec<Progress>,
    /// Every Unix second that a member's clock has shown during the run. The checker tries a restore to each of them.
    pub(crate) seconds: BTreeSet<i64>,
    /// The highest index that a member has uploaded or found in the target.
    archived: LogIndex,
}

#[derive(Clone, Copy)]
pub(crate) struct Progress {
    pub(crate) committed: LogIndex,
    /// The highest log index that every member's archiver has seen, or 0 if any of those members is down.
    pub(crate) seen_by_all: LogIndex,
}

pub(crate) struct Machine {
    pub(crate) has_target: bool,
    clock_error_ms: i64,
    process: Option<Process>,
}

struct Process {
    incarnation: u64,
    archiver: Archiver,
    wal: CommittedReader,
    /// The running actions, each with the time at which it takes effect.
    actions: Vec<(Instant, Lane, Action)>,
    /// The actions that have taken effect, each with the time at which the member learns the result.
    results: Vec<(Instant, Lane, Result<Outcome, Error>)>,
}

/// Decides at random whether this run has backups, and if so, picks random backup settings.
pub(crate) fn set_up(sim: &mut Simulation) {
    let mut rng = sim.plan.rng("archive");
    if rng.u8(..RUNS_ONE_IN) > 0 {
        return;
    }
    let target = Arc::new(MemTarget::new(rng.fork()));
    let mut pick = |texts: &[&'static str]| texts[rng.usize(..texts.len())];
    let (interval, log_interval) = (pick(&["10s", "36500d", "36500d"]), pick(&["1s", "1s", "4s"]));
    let policy = Policy::parse(pick(&["15s", "7d"]), "none").expect("a valid policy");
    let settings = Settings {
        location: Location {
            url: "memory:".to_owned(),
            target: target.clone(),
        },
        guard: Arc::default(),
        target: String::new(),
        schedule: Schedule::parse(interval).expect("a valid interval"),
        log_schedule: Schedule::parse(log_interval),
        // Use a multiple of the default WAL segment size, because the member divides this limit by the default size to
        // get a number of segments, even though the simulation's segments are smaller.
        log_hold_bytes: wal::SEGMENT_BYTES << rng.u32(..7),
        rate_limit: None,
        options: StoreOptions {
            policy: Some(policy),
            ..StoreOptions::default()
        },
        encrypt_to: String::new(),
        key_file: String::new(),
        prunes: true,
        work_dir: std::env::temp_dir(),
    };
    let all_have_target = rng.u8(..4) > 0;
    let machine = |node: &mut Node| {
        // Use small segments, so that the member has old segments to purge.
        node.config.segment_bytes = 16 << 10;
        Machine {
            has_target: all_have_target || rng.bool(),
            clock_error_ms: 0,
            process: None,
        }
    };
    let machines = sim.nodes.iter_mut().map(machine).collect();
    sim.archiving = Some(Archiving {
        target,
        settings,
        archive: None,
        backlog_bytes: 4 << rng.u32(10..20),
        machines,
        skew_seconds_max: [0, 0, 3, 100, 7200][rng.usize(..5)],
        has_target_faults: rng.u8(..4) > 0,
        hangs_until: Instant::default(),
        progress: Vec::new(),
        seconds: BTreeSet::new(),
        archived: LogIndex::ZERO,
        rng,
    });
    sim.after(Duration::ZERO, Event::ArchiveTick);
}

/// Calls `work` with the run's backup state. Does nothing if this run has no backups.
fn with(sim: &mut Simulation, work: impl FnOnce(&mut Archiving, &mut Simulation)) {
    if let Some(mut archiving) = sim.archiving.take() {
        work(&mut archiving, sim);
        sim.archiving = Some(archiving);
    }
}

/// Creates the archiver for a newly started process. This must happen before the process can purge WAL segments.
pub(crate) fn on_start(sim: &mut Simulation, node_index: usize) {
    with(sim, |archiving, sim| {
        let node = &sim.nodes[node_index];
        let Some(running) = node
            .running
            .as_ref()
            .filter(|_| archiving.machines[node_index].has_target)
        else {
            return;
        };
        let (shared, settings) = (&running.member.shared, &archiving.settings);
        shared.hold_wal(LogIndex::ZERO, settings.log_hold_bytes);
        archiving.archive.get_or_insert_with(|| Archive {
            location: settings.location.clone(),
            cluster_id: shared.cluster_id,
        });
        let options = ArchiverOptions {
            backlog_bytes: archiving.backlog_bytes,
            ..ArchiverOptions::of(settings, shared.cluster_id)
        };
        archiving.machines[node_index].process = Some(Process {
            incarnation: node.incarnation,
            archiver: Archiver::new(options, archiving.time(sim, node_index)),
            wal: CommittedReader::new(node.disk.shared(), node.config.wal_dir()),
            actions: Vec::new(),
            results: Vec::new(),
        });
    });
}

/// After a graceful stop, lets the member upload as many of its last changes as it can without waiting.
pub(crate) fn on_stop(sim: &mut Simulation, node_index: usize) {
    with(sim, |archiving, sim| {
        archiving.handle(sim, node_index, Input::Stop);
        archiving.advance(sim, node_index);
    });
}

pub(crate) fn tick(sim: &mut Simulation) {
    sim.after(TICK, Event::ArchiveTick);
    with(sim, |archiving, sim| {
        archiving.cause_faults(sim);
        let mut seen_by_all = LogIndex::MAX;
        for node_index in 0..sim.nodes.len() {
            let (node, machine) = (&sim.nodes[node_index], &mut archiving.machines[node_index]);
            machine
                .process
                .take_if(|process| process.incarnation != node.incarnation);
            if !machine.has_target || node.vacant {
                continue;
            }
            let Some(running) = node.running.as_ref().filter(|_| node.paused_until <= sim.now) else {
                seen_by_all = LogIndex::ZERO;
                continue;
            };
            seen_by_all = seen_by_all.min(running.member.views.peek().applied_index);
            archiving.handle(sim, node_index, Input::Tick);
            archiving.advance(sim, node_index);
        }
        let committed = sim.state_checker.committed();
        archiving.progress.push(Progress {
            committed,
            seen_by_all: if seen_by_all == LogIndex::MAX {
                LogIndex::ZERO
            } else {
                seen_by_all
            },
        });
    });
}

impl Archiving {
    /// The progress of the cluster at a true time of day.
    pub(crate) fn progress_at(&self, second: i64) -> Option<&Progress> {
        let tick = usize::try_from((second - EPOCH_SECONDS) * 1000 / TICK.as_millis() as i64).ok()?;
        self.progress.get(tick)
    }

    fn cause_faults(&mut self, sim: &mut Simulation) {
        if self.rng.u8(..20) == 0 && self.target.land_late_write() {
            sim.trace.count(Counter::LateArchiveWrites);
        }
        if sim.settling {
            self.target.set_failure_percent(0);
            self.machines
                .iter_mut()
                .for_each(|machine| machine.clock_error_ms = 0);
            return;
        }
        if self.skew_seconds_max > 0 && self.rng.u8(..30) == 0 {
            let (node_index, ms_max) = (
                self.rng.usize(..self.machines.len()),
                self.skew_seconds_max * 1000,
            );
            let error_ms = self.rng.i64(-ms_max..=ms_max) * i64::from(self.rng.bool());
            self.machines[node_index].clock_error_ms = error_ms;
            sim.trace.log(
                sim.now,
                format!("the time of day of m{node_index} is off by {error_ms} ms"),
            );
        }
        if self.has_target_faults && self.rng.u8(..40) == 0 {
            let percent = [0, 0, 10, 30, 100][self.rng.usize(..5)];
            let hang = Duration::from_millis(self.rng.u64(..8000) * u64::from(self.rng.u8(..4) == 0));
            self.target.set_failure_percent(percent);
            self.hangs_until = sim.now + hang;
            sim.trace.log(
                sim.now,
                format!("the target hangs for {hang:?}, and {percent} % of its requests fail"),
            );
        }
    }

    fn time(&self, sim: &Simulation, node_index: usize) -> Time {
        let ms = sim.now.since_start().as_millis() as i64 + self.machines[node_index].clock_error_ms;
        Time {
            monotonic: sim.nodes[node_index].local(sim.now),
            unix_seconds: EPOCH_SECONDS + ms.div_euclid(1000),
        }
    }

    /// Picks a random time for the next step of an archiver action, which is delayed while the backup target hangs.
    fn draw_time(&mut self, now: Instant) -> Instant {
        let latency = Duration::from_millis(self.rng.u64(..400) * u64::from(self.rng.u8(..4) == 0));
        self.hangs_until.max(now + latency)
    }

    /// Executes the archiver actions that are due on one member, and passes any results that are due back to its
    /// archiver.
    fn advance(&mut self, sim: &mut Simulation, node_index: usize) {
        while let Some(process) = &mut self.machines[node_index].process {
            if let Some(due) = process.results.iter().position(|(at, ..)| *at <= sim.now) {
                let (_, lane, result) = process.results.remove(due);
                self.handle(sim, node_index, Input::Done(lane, result));
            } else if let Some(due) = process.actions.iter().position(|(at, ..)| *at <= sim.now) {
                let (_, lane, action) = process.actions.remove(due);
                self.carry_out(sim, node_index, lane, action);
            } else {
                return;
            }
        }
    }

    fn carry_out(&mut self, sim: &mut Simulation, node_index: usize, lane: Lane, action: Action) {
        // Backup and log file names have random parts, so seed the global generator to keep the run reproducible.
        fastrand::seed(self.rng.u64(..));
        let (time, done_at) = (self.time(sim, node_index), self.draw_time(sim.now));
        let node = &sim.nodes[node_index];
        let (Some(running), Some(process), Some(archive)) = (
            &node.running,
            &mut self.machines[node_index].process,
            &self.archive,
        ) else {
            return;
        };
        let mut worker = Worker {
            archive,
            settings: &self.settings,
            cluster: &Source {
                node,
                view: running.member.views.load(),
                time,
            },
            wal: &mut process.wal,
            rules: Rules {
                min_ttl: member::lessor::min_ttl_seconds(node.config.election_ticks, node.config.tick),
                checkpoint_persist: node.config.lease_checkpoint_persist,
                learners_max: node.config.learners_max,
            },
            void_entries: &|| running.member.shared.void_entries(),
            progress: &|_, _, _| {},
            on_draft: &|_| {},
        };
        let result = worker.run(action);
        let event = match &result {
            Ok(Outcome::Uploaded(file)) => Some((Counter::LogFilesUploaded, format!("uploads {file}"))),
            Ok(Outcome::BackedUp { id, .. }) => {
                Some((Counter::BackupsTaken, format!("saves the backup {id}")))
            }
            Ok(Outcome::Pruned(ids)) if !ids.is_empty() => {
                Some((Counter::BackupsPruned, format!("prunes {ids:?}")))
            }
            _ => None,
        };
        let idle = match &result {
            Ok(Outcome::HeartbeatStored(beat)) => beat.idle,
            _ => None,
        };
        process.results.push((done_at, lane, result));
        if let Some(idle) = idle
            && let Some(then) = self.progress_at(idle.time - self.skew_seconds_max - 1)
            && then.seen_by_all > idle.index
        {
            sim.fail(format!(
                "m{node_index} calls the cluster idle at {idle}, but it had moved on"
            ));
        }
        if let Some((counter, text)) = event {
            crate::faults::report(sim, counter, format!("m{node_index} {text}"));
        }
    }

    fn handle(&mut self, sim: &mut Simulation, node_index: usize, input: Input) {
        let time = self.time(sim, node_index);
        let (Some(running), Some(process)) = (
            &sim.nodes[node_index].running,
            &mut self.machines[node_index].process,
        ) else {
            return;
        };
        let shared = running.member.shared.clone();
        let seen = observe(&shared, &running.member.views.load());
        let outputs = process.archiver.handle(input, &seen, time);
        self.seconds.insert(time.unix_seconds + 1);
        let takes_backup = outputs
            .iter()
            .any(|output| matches!(output, Output::Run(_, Action::BackUp)));
        for output in &outputs {
            if let Output::Archived(end) = output {
                self.archived = self.archived.max(end.index);
            }
        }
        for output in outputs {
            match output {
                Output::Run(lane, action) => {
                    let at = self.draw_time(sim.now);
                    if let Some(process) = &mut self.machines[node_index].process {
                        process.actions.push((at, lane, action));
                    }
                }
                Output::HoldWal(index) if index > self.archived && !takes_backup => sim.fail(format!(
                    "m{node_index} releases its WAL up to entry {index}, but the log archive ends at {}",
                    self.archived
                )),
                Output::HoldWal(index) => shared.hold_wal(index, self.settings.log_hold_bytes),
                Output::Gap(gap) => crate::faults::report(
                    sim,
                    Counter::ArchiveGaps,
                    format!("m{node_index} leaves a gap {gap}"),
                ),
                Output::BackupNeeded => sim.trace.log(sim.now, format!("m{node_index} asks for a backup")),
                Output::Failed(lane, error, _) => {
                    crate::faults::report(
                        sim,
                        Counter::ArchiveFailures,
                        format!("m{node_index} fails in {lane:?}: {error}"),
                    );
                }
                Output::Archived(_) | Output::ChainStarted(_) | Output::Succeeded(_) | Output::Stopped(_) => {
                }
            }
        }
    }
}

fn observe(shared: &member::Shared, view: &mvcc::View) -> Observation {
    let info = shared.cluster_info();
    let others = info
        .members
        .iter()
        .map(|member| member.id)
        .filter(|id| *id != shared.member_id);
    Observation {
        applied: view.applied_index,
        applied_term: view.applied_term,
        revision: view.revision,
        applied_bytes: shared.counters.applied_bytes.get(),
        committed: shared.raft_status.committed(),
        durable: shared.durable(),
        data_file_bytes: 0,
        is_ready: shared.is_ready() && shared.distrusts_data().is_none(),
        is_readable: shared.is_readable(),
        distrusts_data: shared.distrusts_data().is_some(),
        is_stopped: shared.raft_status.is_stopped(),
        own: shared.member_id,
        leader: shared.raft_status.leader(),
        running: others.filter(|id| shared.active_since(*id).is_some()).collect(),
        has_peers: info.members.len() > 1,
        election_timeout: shared.raft_status.election_timeout(),
    }
}

/// A member acting as the source of a backup. It verifies the backup's hash only against itself, because other checkers
/// already compare the members with each other.
struct Source<'a> {
    node: &'a Node,
    view: Arc<mvcc::View>,
    time: Time,
}

impl Cluster for Source<'_> {
    fn copy(&self, to: &mut dyn Write) -> io::Result<()> {
        let has_index =
            mvcc::schema::consistent_index(&self.view.db).is_ok_and(|(index, _)| index > LogIndex::ZERO);
        if !has_index || !self.node.health.is_healthy() {
            return Err(io::Error::other("its data file is empty or damaged"));
        }
        backup::write_snapshot(self.view.db.stream(), to)
    }

    fn voters(&self) -> Vec<Voter> {
        self.node
            .id()
            .into_iter()
            .map(|id| Voter::new(id, "", &[]))
            .collect()
    }

    fn hash(&self, _: &Voter, _: Revision) -> Result<MemberHash, String> {
        let found =
            mvcc::hash_kv_of_file(&self.view.db, Revision::ZERO).map_err(|error| error.to_string())?;
        Ok(MemberHash {
            hash: found.hash,
            compact_revision: found.compact_revision,
            current_revision: found.revision,
        })
    }

    fn fingerprint(&self, index: LogIndex, term: Term) -> Option<u64> {
        let mut wal = CommittedReader::new(self.node.disk.shared(), self.node.config.wal_dir());
        let entry = wal.read(index, (index, term)).ok()??.next()?.ok()?;
        Some(backup::fingerprint(&entry))
    }

    fn now(&self) -> i64 {
        self.time.unix_seconds
    }
}
