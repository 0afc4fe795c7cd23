//! Replaces a damaged data file with a good copy while the member runs, so that the cluster never loses its vote.
//!
//! The driver gets and checks the copy (see `recovery::repair`). Background jobs then apply the entries that the copy lacks,
//! which they read from the WAL, in rounds that get shorter. Once the entries since the start of a round fit into memory, another
//! job exchanges the files. The stage goes on with its old store all along, though it commits nothing during the exchange.
//! Finally it applies the entries in memory to the copy too, and switches over.
//!
//! Until the exchange, the copy is a temporary file that the next start removes. The stage takes no Raft snapshots during a
//! repair, because a start needs a data file that is at least as new as the newest of them.

use std::path::PathBuf;
use std::time::Duration;

use api::clock::Instant;
use state_machine::{Effect, Machine};
use types::{LogIndex, Revision, Term};

use super::compaction::Compaction;
use super::data_file::log_space;
use super::good_copy::{BATCH_COST_MAX, Failure, cost};
use super::{ApplyStage, Installing};
use crate::convert::{committed, raft_conf_state};
use crate::data_file_opening::{membership_repair, repair_membership, storage_version};
use crate::error::{ApplyError, Fatal};
use crate::message::{JobDone, JobResult, LoadedCopy, ToApply};
use crate::router::{Job, JobKind, Router};

/// How often we look whether the WAL has synced the entries for the next round.
const POLL_EVERY: Duration = Duration::from_millis(10);

/// A repair that is under way.
pub(super) struct Repair {
    path: PathBuf,
    /// The copy, unless a job has it.
    copy: Option<Box<LoadedCopy>>,
    round: Round,
    is_exchanging: bool,
    /// Whether a snapshot from the leader is replacing the damaged file, or has done so.
    is_overtaken: bool,
}

struct Round {
    /// The entry with which it ends.
    goal: (LogIndex, Term),
    /// The member's own revision at that entry, or at the last one that it has applied if it is sidelined.
    revision: Revision,
    /// The entries that have arrived since, unless there have been too many.
    backlog: Option<Vec<raft::Entry>>,
    backlog_cost: usize,
}

impl Repair {
    pub(super) fn is_exchanging(&self) -> bool {
        self.is_exchanging
    }

    pub(super) fn next_wake(&self, now: Instant) -> Option<Instant> {
        self.copy.as_ref().map(|_| now + POLL_EVERY)
    }

    /// Takes note of an input that the stage is about to process.
    pub(super) fn observe(&mut self, input: &ToApply) {
        let round = &mut self.round;
        match (input, &mut round.backlog) {
            (ToApply::Committed(batch), Some(backlog)) => {
                backlog.extend_from_slice(&batch.entries);
                round.backlog_cost += batch.entries.iter().map(cost).sum::<usize>();
                if round.backlog_cost > BATCH_COST_MAX && !self.is_exchanging {
                    round.backlog = None;
                }
            }
            (ToApply::Install(_), _) => self.is_overtaken = true,
            _ => {}
        }
    }
}

impl ApplyStage {
    pub(super) fn begin_repair(&mut self, path: PathBuf, router: &dyn Router) {
        assert!(self.repair.is_none(), "repairs must not overlap");
        let (disk, config) = (self.disk.clone(), self.config.clone());
        let options = self.replica.machine.options().clone();
        self.repair = Some(Repair {
            path: path.clone(),
            copy: None,
            round: self.next_round(),
            is_exchanging: false,
            is_overtaken: self.is_file_leaving() || self.data_file().damage().is_none(),
        });
        self.commits.hold_snapshots(true);
        copy_job(router, move || {
            LoadedCopy::open(&disk, &config, &path, options).map(Box::new)
        });
    }

    fn next_round(&mut self) -> Round {
        Round {
            goal: self.last_entry,
            revision: self.replica.machine.store().revision(),
            backlog: Some(Vec::new()),
            backlog_cost: 0,
        }
    }

    /// Takes the copy back from a job.
    pub(super) fn copy_advanced(&mut self, copy: Result<Box<LoadedCopy>, String>, router: &dyn Router) {
        match (copy, &mut self.repair) {
            (Ok(copy), Some(repair)) => repair.copy = Some(copy),
            (result, _) => self.end_repair(result.map(drop), router),
        }
    }

    pub(super) fn step_repair(&mut self, router: &dyn Router) {
        let Some(mut repair) = self.repair.take() else {
            return;
        };
        match self.use_copy(&mut repair, router) {
            Ok(()) => self.repair = Some(repair),
            Err(reason) => self.end_repair(Err(reason), router),
        }
    }

    /// Starts the next round or the exchange, if the copy is ready for that.
    fn use_copy(&mut self, repair: &mut Repair, router: &dyn Router) -> Result<(), String> {
        let Some(mut copy) = repair.copy.take() else {
            return Ok(());
        };
        if repair.is_overtaken || self.stopping {
            return Err("the member is stopping, or has received a snapshot".to_owned());
        }
        let (end, _) = copy.machine.store().consistent();
        // The copy of another member may be ahead of us.
        if end > repair.round.goal.0 || (end == repair.round.goal.0 && repair.round.backlog.is_none()) {
            repair.round = self.next_round();
        }
        let Round { goal, revision, .. } = repair.round;
        // A round reads the WAL, and a data file that is ahead of the WAL would keep the member from starting after a crash.
        let is_durable = self.shared.durable() >= goal.0;
        if end < goal.0 && is_durable {
            copy_job(router, move || copy.advance(goal).map(|()| copy));
        } else if end != goal.0 || !is_durable || self.is_file_in_use() {
            repair.copy = Some(copy);
        } else {
            let copied = copy.machine.store().revision();
            if copied < revision || (copied > revision && !self.shared.is_sidelined()) {
                return Err(format!(
                    "the copy leads to revision {copied}, but the member has {revision}"
                ));
            }
            repair.is_exchanging = true;
            self.begin_exchange(copy.machine, repair.path.clone(), router);
        }
        Ok(())
    }

    fn begin_exchange(&mut self, machine: Machine, path: PathBuf, router: &dyn Router) {
        self.interrupt_defragment();
        self.commits.freeze(true);
        let (disk, data_file) = (self.disk.clone(), self.config.db_path());
        router.job(Job::new(JobKind::Exchange, move |router: &dyn Router| {
            let renamed = disk.rename(&path, &data_file);
            let exchanged = renamed
                .and_then(|()| disk::sync_parent(&*disk, &data_file))
                .map(|()| Box::new(machine));
            router.to_apply(ToApply::JobDone(JobDone(JobResult::Exchanged(exchanged))));
        }));
    }

    /// Goes on with the store of the copy, if that has become the data file.
    pub(super) fn exchanged(
        &mut self,
        machine: std::io::Result<Box<Machine>>,
        router: &dyn Router,
    ) -> Result<(), ApplyError> {
        let backlog = self.repair.take().and_then(|repair| repair.round.backlog);
        self.commits.freeze(!matches!(self.installing, Installing::Idle));
        let result = match machine {
            Ok(machine) => {
                // The old store has lost its file, so not even a damaged page may merely sideline the member.
                self.switch_to(*machine, backlog.unwrap_or_default(), router)
                    .map_err(|error| error.into_fatal(&self.shared.data_file))?;
                Ok(())
            }
            Err(error) => {
                // We can only go on with the damaged file if that is still in its place.
                self.check_data_file()?;
                Err(format!("the files can't be exchanged: {error}"))
            }
        };
        self.end_repair(result, router);
        Ok(())
    }

    fn switch_to(
        &mut self,
        mut machine: Machine,
        backlog: Vec<raft::Entry>,
        router: &dyn Router,
    ) -> Result<(), ApplyError> {
        // Watchers have to get the events of the old store from there, since the new one publishes none for them.
        self.publish(router);
        for entry in backlog {
            machine.apply(&committed(entry), |_| false)?;
        }
        let conf_state = raft_conf_state(&self.replica.machine.membership().conf_state());
        let differences = membership_repair(&machine, &conf_state);
        repair_membership(&mut machine, &differences, router);
        machine.store().take_over_readers(&self.views);
        let version = storage_version(machine.store().db(), &self.config)
            .map_err(|error| Fatal::new(&self.shared.data_file, &error))?;
        if self.shared.is_sidelined() {
            let window = std::mem::take(&mut self.replica.window);
            let versions = (self.replica.machine.membership().version).zip(machine.membership().version);
            self.replace_replica(machine, window, version, router);
            // The new replica reflects all other effects of the entries that we have skipped.
            if let Some((from, to)) = versions.filter(|(from, to)| to < from) {
                let lowered = Effect::ClusterVersionLowered { from, to };
                self.take_effect(self.last_entry.0, lowered, router);
            }
        } else {
            // The state is the same, so the leases keep their timers.
            machine.take_over_logins(&self.replica.machine);
            self.replica.machine = machine;
            self.replica.compaction = Compaction::new(self.now);
            self.replica.storage_version = version;
        }
        if self.commits.has_space() {
            log_space(router);
        }
        self.serve_new_file(router);
        Ok(())
    }

    fn end_repair(&mut self, result: Result<(), String>, router: &dyn Router) {
        self.repair = None;
        self.commits.hold_snapshots(false);
        router.repair_ended(result);
    }
}

/// Runs `work` in a job, and sends the copy back to the stage.
fn copy_job(router: &dyn Router, work: impl FnOnce() -> Result<Box<LoadedCopy>, Failure> + Send + 'static) {
    router.job(Job::new(JobKind::Repair, move |router: &dyn Router| {
        let result = JobResult::CopyAdvanced(work().map_err(|error| error.to_string()));
        router.to_apply(ToApply::JobDone(JobDone(result)));
    }));
}
