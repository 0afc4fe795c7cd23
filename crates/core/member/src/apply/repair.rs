//! Replaces a damaged data file with a good copy while the member runs, so that a repair never costs the cluster a vote.
//!
//! The driver gets and checks the copy (see `recovery::repair`). Background jobs then apply the entries that the copy lacks,
//! which they read from the WAL, in rounds that get shorter. Meanwhile the stage goes on as before. It only *pauses* for the
//! last round and for the exchange of the files, and to the rest of the member that pause looks like any other short stall.
//!
//! Until the exchange, the copy is a temporary file that the next start removes.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use disk::Disk;
use mvcc::Store;
use state_machine::{Machine, Quota};
use types::{LogIndex, Term};
use wal::{CommittedReader, snapfile};

use super::compaction::Compaction;
use super::data_file::log_space;
use super::{ApplyStage, Installing};
use crate::config::Config;
use crate::convert::{committed, raft_conf_state, raft_entry};
use crate::data_file_opening::{
    db_options, membership_repair, repair_membership, set_aside, storage_version, store_options,
};
use crate::error::{ApplyError, Error, Fatal};
use crate::message::{GoodCopy, JobDone, JobResult, ToApply};
use crate::router::{Job, JobKind, Router};

/// How often we look whether the WAL has synced the entries for the next round.
const POLL_EVERY: Duration = Duration::from_millis(5);
/// A round commits whenever it has applied entries of this [`cost`], since larger commits would delay the syncs of the WAL.
/// The stage only pauses for a round that needs a single commit.
const COMMIT_COST: usize = 4 << 20;
/// Applying the smallest entry takes about as long as writing this many bytes.
const ENTRY_COST: usize = 512;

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

/// The store in a good copy, which no reader sees yet.
pub(crate) struct LoadedCopy {
    machine: Machine,
    reader: CommittedReader,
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
        copy_job(JobKind::Install, router, move || {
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
        if self.repair.is_none() {
            return;
        }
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
            false => copy_job(JobKind::Install, router, move || {
                copy.advance(goal, true).map(|()| copy)
            }),
        }
    }

    fn begin_exchange(&mut self, mut machine: Machine, router: &dyn Router) {
        let (own, copied) = (
            self.replica.machine.store().revision(),
            machine.store().revision(),
        );
        if own != copied && !self.shared.is_sidelined() {
            let reason = format!("the copy leads to revision {copied}, but the member has {own}");
            return self.end_repair(Err(reason), router);
        }
        self.interrupt_defragment();
        let Some(source) = self.repair.as_ref().map(|repair| repair.source.clone()) else {
            return;
        };
        let (disk, config, unix_ms) = (
            self.disk.clone(),
            self.config.clone(),
            self.shared.unix_ms(self.now),
        );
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

/// An estimate of the work that it takes to apply `entry`, in bytes.
fn cost(entry: &raft::Entry) -> usize {
    ENTRY_COST + entry.data.len()
}

/// Runs `work` on a stack that is large enough for any entry, and sends the copy back to the stage.
fn copy_job(
    kind: JobKind,
    router: &dyn Router,
    work: impl FnOnce() -> Result<Box<LoadedCopy>, Failure> + Send + 'static,
) {
    router.job(Job::new(kind, move |router: &dyn Router| {
        let thread = std::thread::Builder::new().stack_size(state_machine::APPLY_STACK_BYTES);
        let copy = (thread.spawn(work).map_err(Failure::from)).and_then(|thread| {
            thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        let result = JobResult::CopyAdvanced(copy.map_err(|error| error.to_string()));
        router.to_apply(ToApply::JobDone(JobDone(result)));
    }));
}

/// Whatever goes wrong with a copy, the member goes on without it, and only the text is reported.
type Failure = Box<dyn std::error::Error + Send + Sync>;

impl LoadedCopy {
    fn open(
        disk: &Arc<dyn Disk>,
        config: &Config,
        path: &Path,
        mut options: state_machine::Options,
    ) -> Result<LoadedCopy, Failure> {
        let db = bbolt::Db::open(disk, path, db_options(config))?;
        db.find_free_pages()?;
        options.quota = Quota::UNLIMITED;
        let (store, _) = Store::open(db, store_options(config))?;
        let mut copy = LoadedCopy {
            machine: Machine::restore(store, options)?,
            reader: CommittedReader::new(disk.clone(), config.wal_dir()),
        };
        copy.commit(true)?;
        Ok(copy)
    }

    /// Applies the entries up to `goal`, which must be committed and in the WAL. If there is no time to finish the
    /// compactions (`compacts`), the stage does that later.
    fn advance(&mut self, goal: (LogIndex, Term), compacts: bool) -> Result<(), Failure> {
        let (end, _) = self.machine.store().consistent();
        if end == goal.0 {
            return Ok(());
        }
        let entries = self.reader.read(end + 1, goal)?;
        let mut uncommitted = 0;
        for entry in entries.ok_or_else(|| format!("the WAL doesn't continue after entry {end}"))? {
            let entry = raft_entry(entry?);
            uncommitted += cost(&entry);
            self.machine.apply(&committed(entry), |_| false)?;
            if uncommitted > COMMIT_COST {
                uncommitted = 0;
                self.commit(compacts)?;
            }
        }
        Ok(self.commit(compacts)?)
    }

    fn commit(&mut self, compacts: bool) -> Result<(), mvcc::Error> {
        self.machine.publish();
        let store = self.machine.store();
        match compacts {
            true => store.commit_and_compact(),
            false => store.commit_now(),
        }
    }
}

/// Makes the copy, which ends with the entry `index`, the data file.
fn exchange(
    disk: &Arc<dyn Disk>,
    config: &Config,
    copy: &GoodCopy,
    index: LogIndex,
    unix_ms: u64,
    router: &dyn Router,
) -> Result<(), Error> {
    let rename = |from: &Path, to: PathBuf| {
        let renamed = disk
            .rename(from, &to)
            .and_then(|()| disk::sync_parent(&**disk, &to));
        renamed.map_err(|error| Error::io(&to, error)).map(|()| to)
    };
    let mut path = copy.path.clone();
    if !copy.is_own_file {
        // Under this name, a start after a crash finds the copy, and knows that the data file is missing on purpose.
        path = rename(&path, snapfile::db_path(&config.snap_dir(), index))?;
        set_aside(disk, config, aside::Reason::Repair, unix_ms, router)?;
    }
    rename(&path, config.db_path()).map(drop)
}
