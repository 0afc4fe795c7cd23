//! Keeps a recent checkpoint of the key index, so that a large store restarts quickly.
//!
//! One job runs at a time. After a start from a checkpoint, the jobs first verify the rows that the start has skipped.
//! From then on, a job writes a new checkpoint whenever one is due, the next commit names it in the data file's stamp,
//! and another job removes its predecessor.

use std::time::Duration;

use api::clock::Instant;
use gocompat::log::{Log, LogLine};
use mvcc::{CheckpointError, Rev};
use types::Revision;

use super::ApplyStage;
use crate::error::ApplyError;
use crate::message::{CheckpointDone, JobDone, JobResult, ToApply};
use crate::router::{Job, JobKind, Router};
use crate::side_files::index_checkpoints::{self as files, Saved};

/// A checkpoint is due when a restart would have to scan this many times its size. That keeps checkpoints a small part
/// of what we write, and the scan about as quick as loading the checkpoint.
const SCAN_FACTOR: u64 = 8;
/// The usual reason for a failure is a nearly full disk, which each attempt fills up for a moment.
const RETRY_AFTER: Duration = Duration::from_secs(3600);
/// A damaged file can't be loaded without a recent checkpoint, so that is worth many more attempts.
const DAMAGED_RETRY_AFTER: Duration = Duration::from_secs(3);
pub(super) const TASK: &str = "save an index checkpoint";

#[derive(Default)]
pub(super) struct Checkpoints {
    /// The checkpoint that new commits name.
    current: Option<Saved>,
    /// Where the verification continues.
    unverified: Option<Rev>,
    is_busy: bool,
    /// Whether a snapshot has replaced the store that the running job works on.
    is_outdated: bool,
    /// Whether the directory holds nothing but `current`.
    is_swept: bool,
    /// When to write the next one regardless of the usual rule, as after a failure.
    due_at: Option<Instant>,
}

impl Checkpoints {
    /// `loaded` is the checkpoint from which the store was opened.
    pub(super) fn new(loaded: Option<Saved>) -> Checkpoints {
        Checkpoints {
            current: loaded,
            unverified: loaded.map(|_| Rev::new(Revision(1), 0)),
            ..Checkpoints::default()
        }
    }

    /// Asks for a new checkpoint, with which a restart won't have to read a page that has turned out to be damaged.
    pub(super) fn save_soon(&mut self, now: Instant) {
        self.due_at = Some(now);
    }

    /// Starts over, because a snapshot has replaced the store.
    pub(super) fn replaced(&mut self) {
        *self = Checkpoints {
            is_busy: self.is_busy,
            is_outdated: self.is_busy,
            ..Checkpoints::default()
        };
    }

    /// Stops naming the current checkpoint, and has its file removed. Returns whether there was one.
    fn discard(&mut self, store: &mut mvcc::Store) -> bool {
        let had_one = self.current.take().is_some();
        if had_one {
            store.set_stamp(None);
            self.is_swept = false;
        }
        had_one
    }
}

impl ApplyStage {
    /// Starts the next job, if any. All applied entries must have been published.
    pub(super) fn step_checkpoints(&mut self, router: &dyn Router) {
        if self.checkpoints.is_busy || self.stopping || self.is_file_leaving() {
            return;
        }
        let state = &mut self.checkpoints;
        if let (Some(from), Some(loaded)) = (state.unverified, state.current) {
            return self.verify_rows(from, loaded.revision, router);
        }
        let store = self.replica.machine.store();
        // Accepting writes matters more than a quick restart, so we delete the checkpoint when the disk is full.
        // A damaged file keeps it, because the member may be unable to start without it.
        if self.commits.is_full() && store.db().damage().is_none() && state.discard(store) {
            state.due_at = Some(self.now + RETRY_AFTER);
        }
        let current = state.current;
        if store.db().stamp() != current.and_then(Saved::stamp) && current.is_some() {
            return; // Until the commit with the new stamp, a restart needs the previous checkpoint.
        }
        if !std::mem::replace(&mut state.is_swept, true) {
            return self.checkpoint_job(router, move |disk, config, log| {
                files::sweep(disk, config, current, log);
                CheckpointDone::Swept
            });
        }
        let bytes_min = self.config.index_checkpoint_bytes;
        let is_passed = current.is_some_and(|current| store.compact_revision() > current.revision);
        let scan_bytes_max = bytes_min.max(current.map_or(0, |current| SCAN_FACTOR * current.bytes));
        let is_due = match state.due_at {
            Some(at) => at <= self.now,
            None => is_passed || store.bytes_since_checkpoint() >= scan_bytes_max,
        };
        if !is_due || self.commits.is_full() {
            return;
        }
        store.checkpoint_began();
        state.due_at = None;
        if store.db().size() < bytes_min && store.db().damage().is_none() {
            state.discard(store);
            return;
        }
        let view = self.views.load();
        // A copy of the leases holds up this stage, so it is only for a file in which we may be unable to read them.
        let leases = view
            .db
            .damage()
            .map(|_| self.replica.machine.leases().by_key().clone());
        let number = current.map_or(1, |current| current.number % u32::MAX + 1);
        self.checkpoint_job(router, move |disk, config, _| {
            CheckpointDone::Saved(files::save(disk, config, &view, leases.as_ref(), number))
        });
    }

    fn verify_rows(&mut self, from: Rev, until: Revision, router: &dyn Router) {
        let view = self.views.load();
        let db = self.replica.machine.store().db().clone();
        self.checkpoint_job(router, move |disk, config, log| {
            let verified = mvcc::verify_rows(&view, from, until);
            // Other errors than a damaged page stop the member, and the next start should fail before it serves a client.
            match &verified {
                Ok(_) => {}
                Err(error) if error.is_damaged_page() => {}
                // A full scan might accept this row, so we leave a marker. If that fails, the next run loads the same
                // checkpoint and finds the damage in the background again.
                Err(mvcc::Error::Corrupt { .. }) => {
                    if let Err(error) = files::mark_damaged(disk, config, &db) {
                        log.log(
                            LogLine::warn("failed to mark the data file as damaged")
                                .with("error", error.to_string()),
                        );
                    }
                }
                // Removing the checkpoint forces a full scan, which reads the same page and fails unless the error was
                // temporary.
                Err(_) => files::sweep(disk, config, None, log),
            }
            CheckpointDone::Verified(verified)
        });
    }

    fn checkpoint_job(
        &mut self,
        router: &dyn Router,
        work: impl FnOnce(&dyn disk::Disk, &crate::config::Config, &dyn Log) -> CheckpointDone + Send + 'static,
    ) {
        self.checkpoints.is_busy = true;
        let disk = self.disk.clone();
        let config = self.config.clone();
        router.job(Job::new(JobKind::Checkpoint, move |router: &dyn Router| {
            let done = work(&*disk, &config, router);
            router.to_apply(ToApply::JobDone(JobDone(JobResult::Checkpoint(done))));
        }));
    }

    pub(super) fn checkpoint_job_done(
        &mut self,
        done: CheckpointDone,
        router: &dyn Router,
    ) -> Result<(), ApplyError> {
        let state = &mut self.checkpoints;
        state.is_busy = false;
        if std::mem::take(&mut state.is_outdated) {
            return Ok(());
        }
        match done {
            CheckpointDone::Swept => {}
            CheckpointDone::Verified(Err(error)) if error.is_damaged_page() => state.unverified = None,
            CheckpointDone::Verified(next) => {
                state.unverified = next?;
                if state.unverified.is_none() {
                    router.log(LogLine::info(
                        "verified the data file against the index checkpoint",
                    ));
                }
            }
            CheckpointDone::Saved(Ok(saved)) => {
                (state.current, state.is_swept) = (Some(saved), false);
                self.replica.machine.store().set_stamp(saved.stamp());
                self.shared.chores.succeeded(TASK, router);
                router.log(
                    LogLine::info("saved an index checkpoint")
                        .with("revision", saved.revision)
                        .with("bytes", saved.bytes),
                );
            }
            CheckpointDone::Saved(Err(CheckpointError::Store(error))) if !error.is_damaged_page() => {
                return Err(error.into());
            }
            CheckpointDone::Saved(Err(error)) => {
                let pause = match self.shared.counters.data_file_damaged.get() {
                    0 => RETRY_AFTER,
                    _ => DAMAGED_RETRY_AFTER,
                };
                state.due_at.get_or_insert(self.now + pause);
                state.is_swept = false;
                self.shared.chores.failed(TASK, &error, router);
            }
        }
        Ok(())
    }
}
