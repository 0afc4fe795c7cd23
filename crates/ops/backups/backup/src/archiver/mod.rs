//! Decides when a member takes backups and uploads log files. It has no threads, no clock and no I/O, so the server and
//! the simulator run the same code.
//!
//! Members don't exchange messages about backups. Instead, each member checks the target when its turn comes, and does
//! whatever is still missing. `uploader` extends the log archive, `scheduler` takes and prunes full backups, `pulse`
//! writes heartbeats, and `worker` performs the I/O for all three. `samples` records when entries were applied, and
//! `protocol` defines the shared types.

mod protocol;
mod pulse;
mod samples;
mod scheduler;
#[cfg(test)]
mod tests;
mod uploader;
mod worker;

use types::{LogIndex, Revision};

use protocol::Context;
pub use protocol::{Action, ArchiverOptions, Input, Lane, Observation, Outcome, Output, Time};
use pulse::Pulse;
use samples::Samples;
use scheduler::Scheduler;
use uploader::Uploader;
pub use worker::Worker;

/// The state machine that drives a member's backups and log uploads.
///
/// Call [`Archiver::handle`] with [`Input::Tick`] about ten times a second, and carry out the outputs. Pass each
/// [`Output::Run`] to a [`Worker`], and pass the worker's result back as [`Input::Done`]. Each [`Lane`] has at most one
/// action at a time, and every action must get exactly one result. If the options have a log schedule, the caller must
/// not delete any WAL segment until it receives the first [`Output::HoldWal`].
pub struct Archiver {
    options: ArchiverOptions,
    samples: Samples,
    /// `None` if the log archive is turned off.
    uploader: Option<Uploader>,
    scheduler: Scheduler,
    pulse: Pulse,
    ready_revision: Option<Revision>,
    /// The [`Output::Stopped`] that is held back until a heartbeat has followed the last upload.
    stopped: Option<Output>,
}

impl Archiver {
    /// An archiver that knows nothing about the target yet.
    pub fn new(options: ArchiverOptions, now: Time) -> Archiver {
        Archiver {
            samples: Samples::default(),
            uploader: options.log_schedule.map(|schedule| Uploader::new(schedule, now)),
            scheduler: Scheduler::new(now),
            pulse: Pulse::default(),
            ready_revision: None,
            stopped: None,
            options,
        }
    }

    /// Processes one input. Read the clock *after* taking the observation, or a time sample could include a change that
    /// happened after its time.
    pub fn handle(&mut self, input: Input, seen: &Observation, now: Time) -> Vec<Output> {
        if self.uploader.is_some() {
            self.samples.observe(seen, now);
        }
        self.ready_revision = self.ready_revision.or(seen.is_ready.then_some(seen.revision));
        let cx = &mut Context {
            options: &self.options,
            seen,
            now,
            ready_revision: self.ready_revision,
            connected_since: self.pulse.observe(seen, now.monotonic),
            outputs: Vec::new(),
        };
        let may_prune = self.uploader.as_ref().is_none_or(Uploader::is_following);
        match (input, &mut self.uploader) {
            (Input::Done(Lane::Backup, result), uploader) => {
                if let (Ok(Outcome::Inventory(_)), Some(uploader)) = (&result, &mut *uploader) {
                    uploader.wake();
                }
                let request = uploader.as_mut().map(|uploader| &mut uploader.request);
                self.scheduler
                    .done(result, request.unwrap_or(&mut None), may_prune, cx);
            }
            (Input::Done(Lane::Log, result), Some(uploader)) => {
                if let Ok(Outcome::Uploaded(file)) = &result {
                    self.pulse.note_upload(file);
                }
                uploader.done(result, &mut self.samples, cx);
            }
            (Input::Done(Lane::Heartbeat, result), uploader) => {
                self.pulse
                    .done(result, uploader.as_ref().and_then(Uploader::followed_end), cx);
            }
            (Input::Stop, Some(uploader)) => uploader.stop(),
            (Input::Stop, None) => cx.outputs.push(Output::Stopped(Ok(()))),
            (Input::Tick | Input::Done(Lane::Log, _), _) => {}
        }
        if let Some(uploader) = &mut self.uploader {
            uploader.tick(&self.samples, cx);
        }
        let request = self
            .uploader
            .as_ref()
            .and_then(|uploader| uploader.request.as_ref());
        let has_forked = cx
            .outputs
            .iter()
            .any(|output| matches!(output, Output::Gap(gap) if gap.cause == "fork"));
        if std::mem::take(&mut self.pulse.has_target_changed) || has_forked {
            self.scheduler.list_soon();
        }
        self.scheduler.tick(request, may_prune, cx);
        self.pulse.tick(cx);
        if let Some(at) = cx
            .outputs
            .iter()
            .position(|output| matches!(output, Output::Stopped(_)))
        {
            self.stopped = Some(cx.outputs.remove(at));
        }
        cx.outputs
            .extend(self.stopped.take_if(|_| !self.pulse.is_owing()));
        std::mem::take(&mut cx.outputs)
    }

    /// Whether the rate limit should be lifted, because the log archive can't start until a backup is finished and the
    /// WAL is piling up. If the backup were still running when the WAL reaches its limit, the entries that follow the
    /// backup would be deleted, and we would have to start over.
    pub fn must_hurry(&self) -> bool {
        let is_waiting = self
            .uploader
            .as_ref()
            .is_some_and(|uploader| !uploader.is_following());
        is_waiting && self.samples.backlog_bytes() >= self.options.backlog_bytes
    }

    /// The time of the oldest change that is not yet archived as far as this member knows, in seconds since 1970.
    pub fn waiting_since(&self) -> Option<i64> {
        self.samples.first_from(LogIndex::ZERO).map(|oldest| oldest.time)
    }
}
