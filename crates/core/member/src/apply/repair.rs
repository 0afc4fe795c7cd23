//! Replaces a damaged data file with a good copy while the member runs, so that a repair never costs the cluster a vote.
//!
//! The driver gets and checks the copy (see `recovery::repair`). Background jobs then apply the entries that the copy lacks,
//! which they read from the WAL, in rounds that get shorter. Meanwhile the stage goes on as before. It only *pauses* for the
//! last round and for the exchange of the files, and to the rest of the member that pause looks like any other short stall.
//!
//! Until the exchange, the copy is a temporary file that the next start removes.

use std::collections::VecDeque;
use std::time::Duration;

use api::clock::Instant;
use state_machine::Machine;
use types::{LogIndex, Term};

use super::compaction::Compaction;
use super::data_file::log_space;
use super::good_copy::{COMMIT_COST, Failure, cost, exchange};
use super::{ApplyStage, Installing};
use crate::convert::raft_conf_state;
use crate::data_file_opening::{membership_repair, repair_membership, storage_version};
use crate::error::{ApplyError, Error, Fatal};
use crate::message::{GoodCopy, JobDone, JobResult, LoadedCopy, ToApply};
use crate::router::{Job, JobKind, Router};

/// How often we look whether the WAL has synced the entries for the next round.
const POLL_EVERY: Duration = Duration::from_millis(5);

/// A repair that is under way.
pub(super) struct Repair {
    source: GoodCopy,
    /// The copy, unless a job has it.
    copy: Option<Box<LoadedCopy>>,
    /// The entry with which the current round ends.
    goal: (LogIndex, Term),
    /// The [`cost`] of the entries that have arrived after `goal`.
    backlog: usize,
    pause: Option<Pause>,
}

struct Pause {
    since: Instant,
    /// The inputs that have arrived since then.
    held: VecDeque<ToApply>,
}

impl ApplyStage {
    pub(super) fn begin_repair(&mut self, source: GoodCopy, router: &dyn Router) {
        let (disk, config, path) = (self.disk.clone(), self.config.clone(), source.path.clone());
        let options = self.replica.machine.options().clone();
        assert!(
            self.repair.is_none(),
            "the driver waits for the end of each repair"
        );
        self.repair = Some(Repair {
            source,
            copy: None,
            goal: self.last_entry,
            backlog: 0,
            pause: None,
        });
        copy_job(JobKind::Repair, router, move || {
            LoadedCopy::open(&disk, &config, &path, options).map(Box::new)
        });
    }

    pub(super) fn is_paused(&self) -> bool {
        self.repair.as_ref().is_some_and(|repair| repair.pause.is_some())
    }

    pub(super) fn next_repair_wake(&self) -> Option<Instant> {
        self.repair.as_ref()?.copy.as_ref()?;
        Some(self.now + POLL_EVERY)
    }

    /// Returns `input`, unless it has to wait for the end of the pause.
    pub(super) fn unless_paused(&mut self, input: ToApply) -> Option<ToApply> {
        let Some(repair) = &mut self.repair else {
            return Some(input);
        };
        match (&mut repair.pause, &input) {
            (_, ToApply::JobDone(JobDone(JobResult::CopyAdvanced(_) | JobResult::Exchanged(_)))) => {}
            (Some(pause), _) => {
                pause.held.push_back(input);
                return None;
            }
            (None, ToApply::Committed(batch)) => {
                repair.backlog += batch.entries.iter().map(cost).sum::<usize>()
            }
            (None, _) => {}
        }
        Some(input)
    }

    /// Takes the copy back from a job.
    pub(super) fn copy_advanced(&mut self, copy: Result<Box<LoadedCopy>, String>, router: &dyn Router) {
        match (copy, &mut self.repair) {
            (Ok(copy), Some(repair)) => repair.copy = Some(copy),
            (result, _) => self.end_repair(result.map(drop), router),
        }
    }

    /// Starts the next round or the exchange, if the copy is waiting for that.
    pub(super) fn step_repair(&mut self, router: &dyn Router) {
        let is_file_in_use = self.is_file_in_use();
        let store = self.replica.machine.store();
        let is_wanted = store.db().damage().is_some() && matches!(self.installing, Installing::Idle);
        let Some(repair) = &mut self.repair else { return };
        let Some(copy) = &mut repair.copy else { return };
        if !is_wanted || self.stopping {
            let reason = "the member is stopping, or has received a snapshot";
            return self.end_repair(Err(reason.to_owned()), router);
        }
        let (end, _) = copy.machine.store().consistent();
        if end >= repair.goal.0 && repair.pause.is_none() {
            let is_last_round = repair.backlog <= COMMIT_COST;
            // The copy of another member may be ahead of us. And no client should wait for work on a damaged file.
            if end > self.last_entry.0 || (is_last_round && is_file_in_use) {
                return;
            }
            (repair.goal, repair.backlog) = (self.last_entry, 0);
            repair.pause = is_last_round.then(|| Pause {
                since: self.now,
                held: VecDeque::new(),
            });
        }
        let (goal, is_paused) = (repair.goal, repair.pause.is_some());
        let Some(mut copy) = repair.copy.take_if(|_| self.shared.durable() >= goal.0) else {
            return;
        };
        match is_paused {
            true if end == goal.0 => self.begin_exchange(copy.machine, router),
            true => copy_job(JobKind::Exchange, router, move || {
                copy.advance(goal, false).map(|()| copy)
            }),
            false => copy_job(JobKind::Repair, router, move || {
                copy.advance(goal, true).map(|()| copy)
            }),
        }
    }

    fn begin_exchange(&mut self, mut machine: Machine, router: &dyn Router) {
        let own = self.replica.machine.store().revision();
        let copied = machine.store().revision();
        if own != copied && !self.shared.is_sidelined() {
            let reason = format!("the copy leads to revision {copied}, but the member has {own}");
            return self.end_repair(Err(reason), router);
        }
        self.interrupt_defragment();
        let Some(source) = self.repair.as_ref().map(|repair| repair.source.clone()) else {
            return;
        };
        let (disk, config) = (self.disk.clone(), self.config.clone());
        let unix_ms = self.shared.unix_ms(self.now);
        let (index, _) = self.last_entry;
        router.job(Job::new(JobKind::Exchange, move |router: &dyn Router| {
            let exchanged = exchange(&disk, &config, &source, index, unix_ms, router);
            let result = JobResult::Exchanged(exchanged.map(|()| Box::new(machine)));
            router.to_apply(ToApply::JobDone(JobDone(result)));
        }));
    }

    /// Goes on with the store of the copy, which has become the data file.
    pub(super) fn exchanged(
        &mut self,
        machine: Result<Box<Machine>, Error>,
        router: &dyn Router,
    ) -> Result<(), ApplyError> {
        // The damaged file may have been moved by now. The next start finishes the exchange.
        let mut machine = *machine.map_err(|error| Fatal::new("repair of the data file", &error))?;
        let conf_state = raft_conf_state(&self.replica.machine.membership().conf_state());
        let differences = membership_repair(&machine, &conf_state);
        repair_membership(&mut machine, &differences, router);
        machine.store().take_over_readers(&self.views);
        let version = storage_version(machine.store().db(), &self.config)
            .map_err(|error| Fatal::new(&self.shared.data_file, &error))?;
        if self.shared.is_sidelined() {
            let window = std::mem::take(&mut self.replica.window);
            self.replace_replica(machine, window, version, router);
        } else {
            // The state is the same, so the leases keep their timers.
            self.replica.machine = machine;
            self.replica.compaction = Compaction::new(self.now);
            self.replica.storage_version = version;
        }
        if self.commits.has_space() {
            log_space(router);
        }
        self.serve_new_file(router);
        self.end_repair(Ok(()), router);
        Ok(())
    }

    fn end_repair(&mut self, result: Result<(), String>, router: &dyn Router) {
        if let Some(pause) = self.repair.take().and_then(|repair| repair.pause) {
            let grace = self.config.election_timeout();
            self.replica.lessor.excuse_delay(pause.since, self.now, grace);
            self.inputs = pause.held.into_iter().chain(self.inputs.drain(..)).collect();
        }
        router.repair_ended(result);
    }
}

/// Runs `work` in a job, and sends the copy back to the stage.
fn copy_job(
    kind: JobKind,
    router: &dyn Router,
    work: impl FnOnce() -> Result<Box<LoadedCopy>, Failure> + Send + 'static,
) {
    router.job(Job::new(kind, move |router: &dyn Router| {
        let result = JobResult::CopyAdvanced(work().map_err(|error| error.to_string()));
        router.to_apply(ToApply::JobDone(JobDone(result)));
    }));
}
