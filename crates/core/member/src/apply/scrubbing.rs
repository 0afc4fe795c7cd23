//! The two slow passes over the data file. One adds the checksums that a file from etcd lacks. The other, the *scrub*,
//! reads the file from the device about once a day, so that damage is found while there is still a good copy.
//!
//! Damage doesn't stop the member, because every read is verified anyway. We only tell the driver, which gets a
//! good copy for the repair.

use std::time::Duration;

use api::clock::Instant;
use api::etcdserverpb::AlarmType;
use api::etcdserverpb::alarm_request::AlarmAction;
use bbolt::{Protect, Scrub};
use gocompat::log::{Level, LogLine};
use types::{LogIndex, MemberId};

use super::ApplyStage;
use super::internal_proposals::InternalProposal;
use crate::config::Config;
use crate::error::ApplyError;
use crate::message::{JobDone, JobResult, Pass, ToApply};
use crate::router::{Job, JobKind, Router};

/// The pages in one step, and the shortest pause after it. With 4 KiB pages, a scrub reads at most 1 MiB per second.
const SCRUB_PAGES: u64 = 256;
const SCRUB_PAUSE: Duration = Duration::from_secs(1);
const PROTECT_PAGES: u64 = 1024;
const PROTECT_PAUSE: Duration = Duration::from_millis(50);
/// With a short `--data-check-interval`, a scrub's pauses shrink so that this many fit into it.
const SCRUB_STEPS_MIN: u32 = 1000;
/// A pause is at least this many times as long as its step, so that a slow disk is mostly left to the clients.
const PAUSE_FACTOR: u32 = 9;
const RETRY_AFTER: Duration = Duration::from_secs(60);
pub(super) const TASK: &str = "check the data file";

pub(super) struct Scrubbing {
    /// The pass that continues at `step_at`. Without one, a new scrub begins then.
    paused: Option<Box<Pass>>,
    step_at: Option<Instant>,
    /// When the running step began.
    stepping_since: Option<Instant>,
    scrub_began: Instant,
    /// Whether the next step begins to add checksums, in place of any paused pass.
    wants_protect: bool,
    has_reported_damage: bool,
}

impl Scrubbing {
    pub(super) fn new(config: &Config, now: Instant) -> Scrubbing {
        Scrubbing {
            paused: None,
            step_at: config.first_data_check().map(|after| now + after),
            stepping_since: None,
            scrub_began: now,
            wants_protect: false,
            has_reported_damage: false,
        }
    }

    pub(super) fn is_stepping(&self) -> bool {
        self.stepping_since.is_some()
    }

    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.step_at.filter(|_| !self.is_stepping())
    }

    /// Lets the data file get its checksums, now that we have no reason to doubt its content.
    pub(super) fn add_checksums(&mut self, now: Instant) {
        if !matches!(self.paused.as_deref(), Some(Pass::Protect(_))) {
            self.wants_protect = true;
            self.step_at = Some(now);
        }
    }
}

impl ApplyStage {
    /// Tells the driver, once for each data file, that somebody has come across a damaged page.
    pub(super) fn report_damage(&mut self, router: &dyn Router) {
        let damage = self.replica.machine.store().db().damage();
        self.shared
            .counters
            .data_file_damaged
            .set(damage.is_some().into());
        if let Some(damage) = damage
            && !std::mem::replace(&mut self.scrubbing.has_reported_damage, true)
        {
            router.log(
                LogLine::new(Level::Error, "the data file is damaged").with("error", damage.to_string()),
            );
            self.checkpoints.save_soon(self.now);
            router.damaged();
        }
    }

    /// Takes a snapshot at `index` or later. The WAL stage asks again and again until there is one.
    pub(super) fn want_snapshot_at(&mut self, index: LogIndex, router: &dyn Router) {
        let (applied, _) = self.replica.machine.store().consistent();
        if applied >= index && applied > self.commits.snapshot_index() {
            self.commits.want_snapshot();
        } else if !self.stopping
            && !self
                .proposals
                .contains(|pending| *pending == InternalProposal::Filler)
        {
            let action = AlarmAction::Get;
            let alarm = AlarmType::None;
            self.change_alarm(InternalProposal::Filler, action, MemberId::NONE, alarm, router);
        }
    }

    pub(super) fn step_scrubbing(&mut self, router: &dyn Router) {
        if self.scrubbing.next_wake().is_none_or(|at| self.now < at) || self.is_file_leaving() {
            return;
        }
        let state = &mut self.scrubbing;
        let db = self.replica.machine.store().db();
        state.step_at = None;
        if db.damage().is_some() {
            return;
        }
        if std::mem::take(&mut state.wants_protect) {
            state.paused = Some(Box::new(Pass::Protect(Protect::new(db))));
        }
        let mut pass = match state.paused.take() {
            Some(pass) => pass,
            None => {
                state.scrub_began = self.now;
                Box::new(Pass::Scrub(Scrub::default()))
            }
        };
        state.stepping_since = Some(self.now);
        let db = db.clone();
        router.job(Job::new(JobKind::Scrub, move |router: &dyn Router| {
            let is_done = match &mut *pass {
                Pass::Protect(protect) => protect.step(PROTECT_PAGES).map(|()| protect.is_done()),
                Pass::Scrub(scrub) => scrub.step(&db.snapshot(), SCRUB_PAGES),
            };
            drop(db);
            router.to_apply(ToApply::JobDone(JobDone(JobResult::Scrubbed(pass, is_done))));
        }));
    }

    pub(super) fn scrubbed(
        &mut self,
        pass: Box<Pass>,
        is_done: Result<bool, bbolt::Error>,
        router: &dyn Router,
    ) -> Result<(), ApplyError> {
        let took = self.now - self.scrubbing.stepping_since.take().unwrap_or(self.now);
        let counters = &self.shared.counters;
        let interval = self.config.data_check_interval;
        if is_done.is_ok() {
            self.shared.chores.succeeded(TASK, router);
        }
        let pause = match (is_done, &*pass) {
            (Err(bbolt::Error::Corrupt { .. }), _) => {
                self.report_damage(router);
                return Ok(());
            }
            (Err(error @ bbolt::Error::Io { .. }), _) => {
                self.shared.chores.failed(TASK, &error, router);
                RETRY_AFTER
            }
            (Err(error), _) => return Err(mvcc::Error::Backend(error).into()),
            (Ok(false), Pass::Scrub(_)) => SCRUB_PAUSE.min(interval / SCRUB_STEPS_MIN),
            (Ok(false), Pass::Protect(protect)) => {
                counters.protected_bytes.set(protect.read_bytes());
                self.release_old_pages(router);
                PROTECT_PAUSE
            }
            (Ok(true), Pass::Scrub(_)) => {
                counters.scrubs.add(1);
                let next = self.now.max(self.scrubbing.scrub_began + interval);
                // Keep the earlier time if `add_checksums` has set one during this step.
                self.scrubbing.step_at.get_or_insert(next);
                return Ok(());
            }
            (Ok(true), Pass::Protect(_)) => {
                router.log(LogLine::info("added checksums to the data file"));
                self.release_old_pages(router);
                // If the file was confirmed during this step, it takes another one to record that.
                if !self.scrubbing.wants_protect {
                    self.scrubbing = Scrubbing::new(&self.config, self.now);
                }
                return Ok(());
            }
        };
        // A pass that is already adding checksums needn't start over.
        if matches!(*pass, Pass::Protect(_)) {
            self.scrubbing.wants_protect = false;
        }
        self.scrubbing.paused = Some(pass);
        self.scrubbing.step_at = Some(self.now + pause.max(took * PAUSE_FACTOR));
        Ok(())
    }
}
