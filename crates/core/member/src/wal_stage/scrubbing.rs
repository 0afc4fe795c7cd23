//! Reads the WAL from the device about once a day. A damaged segment is set aside as soon as a snapshot has made it
//! obsolete, and clients notice nothing.
//!
//! This sets no timer, because the stage wakes up every second anyway.

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use api::clock::Instant;
use gocompat::log::{Level, LogLine};
use wal::{Scrub, Scrubbed};

use super::WalStage;
use crate::config::Config;
use crate::message::{ToApply, ToWal};
use crate::router::{Job, JobKind, Router};

const STEP_BYTES: u64 = 2 << 20;
const STEP_PAUSE: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_secs(60);
const TASK: &str = "check or repair the WAL";

#[derive(Default)]
pub(super) struct Scrubbing {
    interval: Duration,
    /// When the next step is due. `None` while a job is running, or if scrubs are turned off.
    step_at: Option<Instant>,
    step: Step,
    /// After a repair, no scrub begins before this time, so that a failing disk doesn't fill up with damaged segments.
    rests_until: Instant,
}

#[derive(Default)]
enum Step {
    /// Set the timer, now that we know the time.
    Wait(Duration),
    #[default]
    Begin,
    Continue(Box<Scrub>),
    Discard(PathBuf),
}

impl WalStage {
    pub(crate) fn with_scrubs(mut self, config: &Config) -> WalStage {
        if let Some(after) = config.first_data_check() {
            self.scrubbing = Scrubbing {
                interval: config.data_check_interval,
                step_at: Some(Instant::default()),
                step: Step::Wait(after),
                rests_until: Instant::default(),
            };
        }
        self
    }

    pub(super) fn step_scrubbing(&mut self, now: Instant, router: &dyn Router) {
        let state = &mut self.scrubbing;
        let counters = &self.shared.counters;
        // If the WAL is suspected of damage, the next scrub doesn't wait for the interval.
        if let (Step::Begin, Some(at)) = (&state.step, &mut state.step_at)
            && self.shared.wal_is_suspect.swap(false, Ordering::SeqCst)
        {
            *at = state.rests_until;
        }
        let is_due = state.step_at.is_some_and(|at| at <= now) && self.stopping.is_none();
        if !is_due {
            return;
        }
        let Some(wal) = self.wal.as_mut() else {
            return;
        };
        state.step_at = Some(now + STEP_PAUSE);
        let scrub = match std::mem::take(&mut state.step) {
            Step::Wait(after) => {
                state.step_at = Some(now + after);
                return;
            }
            Step::Begin => wal.scrub().map(Box::new),
            Step::Continue(scrub) => Ok(scrub),
            Step::Discard(path) => match wal.discard(&path) {
                // A restart would still need the segment, until there is a snapshot at `index`.
                Ok(Some(index)) => {
                    state.step = Step::Discard(path);
                    return router.to_apply(ToApply::WantSnapshot(index));
                }
                Ok(None) => {
                    let rest = rest_after(counters.wal_repairs.get());
                    state.rests_until = now + rest.min(state.interval);
                    state.step_at = Some(state.rests_until);
                    counters.wal_repairs.add(1);
                    counters.wal_damaged.set(0);
                    let line = LogLine::warn("set the damaged WAL segment aside; check this machine's disk");
                    return router.log(line.with("path", path.display().to_string()));
                }
                Err(error) => {
                    state.step = Step::Discard(path);
                    Err(error)
                }
            },
        };
        match scrub {
            Ok(mut scrub) => {
                state.step_at = None;
                router.job(Job::new(JobKind::Scrub, move |router: &dyn Router| {
                    let result = scrub.step(STEP_BYTES);
                    router.to_wal(ToWal::Scrubbed(scrub, result));
                }));
            }
            Err(error) => self.scrub_failed(&error, now, router),
        }
    }

    pub(super) fn scrubbed(
        &mut self,
        scrub: Box<Scrub>,
        result: Result<Scrubbed, wal::Error>,
        now: Instant,
        router: &dyn Router,
    ) {
        let (step, pause) = match result {
            Ok(Scrubbed::Paused) => (Step::Continue(scrub), STEP_PAUSE),
            Ok(Scrubbed::Intact) => (Step::Begin, self.scrubbing.interval),
            Ok(Scrubbed::Damaged(path, error)) => {
                self.shared.counters.wal_damaged.set(1);
                let line = LogLine::new(
                    Level::Error,
                    "the WAL is damaged; don't restart the member until it is repaired",
                );
                router.log(line.with("error", error.to_string()));
                (Step::Discard(path), Duration::ZERO)
            }
            Err(error) => return self.scrub_failed(&error, now, router),
        };
        self.shared.chores.succeeded(TASK, router);
        self.scrubbing.step = step;
        self.scrubbing.step_at = Some(now + pause);
    }

    fn scrub_failed(&mut self, error: &wal::Error, now: Instant, router: &dyn Router) {
        if error.is_poison() {
            return self.fail(error, router);
        }
        self.shared.chores.failed(TASK, error, router);
        self.scrubbing.step_at = Some(now + RETRY_AFTER);
    }
}

/// The rest after a repair grows tenfold with each earlier one, from a second to about a day.
fn rest_after(earlier_repairs: u64) -> Duration {
    const GROWTH: u32 = 10;
    const GROWTH_STEPS_MAX: u64 = 5;
    STEP_PAUSE * GROWTH.pow(earlier_repairs.min(GROWTH_STEPS_MAX) as u32)
}
