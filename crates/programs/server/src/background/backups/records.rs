//! Keeps asking the backup target whether another cluster has replaced ours, and leaves our own records there.

use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use backup::{Action, Error, Input, Lane};
use logging::Log;
use mutex::lock;

use super::workers::{Common, Report, Supervisor};

/// We look once per log interval, but at least this often.
const PAUSE_MAX: Duration = Duration::from_secs(15);

pub(super) struct Records {
    supervisor: Supervisor,
    common: Arc<Common>,
    log: Log,
    /// False while a look is running, or if there is nothing to look for.
    is_idle: bool,
    /// Dropped after the first look.
    first_look: Option<Sender<()>>,
    /// Since when every look has failed.
    failing_since: Option<Instant>,
}

impl Records {
    pub(super) fn start(common: &Arc<Common>, first_look: Sender<()>, log: &Log) -> Records {
        let mut this = Records {
            supervisor: Supervisor::new(Lane::Heartbeat, common.clone()),
            common: common.clone(),
            log: log.clone(),
            is_idle: false,
            first_look: None,
            failing_since: None,
        };
        // A journal's database decides which cluster is the current one.
        if common.source.shared.journal.is_none() {
            this.first_look = Some(first_look);
            this.look(Instant::now());
        }
        this
    }

    /// Collects the result of a look at the target, and starts the next look when it is due.
    ///
    /// The worker passes what it has found to the fence by itself, because that may have to wait for the disk. An abandoned
    /// worker does so too, so giving up on a look that is merely slow loses nothing.
    pub(super) fn tick(&mut self, report: &mut Option<Report>, now: Instant) {
        if let Some(Input::Done(_, result)) = self.supervisor.poll(report, now) {
            self.track_failure(result.err(), now);
            self.is_idle = true;
            self.first_look = None;
        }
        let schedule = self.common.settings.log_schedule;
        let pause = schedule.map_or(PAUSE_MAX, |schedule| schedule.interval().min(PAUSE_MAX));
        // The pause counts from the start of the last look, so the time for which it hung isn't added on top.
        if self.is_idle && self.supervisor.elapsed() >= pause {
            self.look(now);
        }
    }

    /// Tells the log and `doctor` once a replacement could have gone unnoticed for longer than we promise.
    fn track_failure(&mut self, error: Option<Error>, now: Instant) {
        if error.is_some() {
            self.failing_since.get_or_insert(now);
        } else {
            self.failing_since = None;
        }
        let is_overdue = self.failing_since.is_some_and(|since| now >= since + PAUSE_MAX);
        let error = error.filter(|_| is_overdue);
        let cause = error.as_ref().map(Error::cause);
        let previous_cause = std::mem::replace(&mut lock(&self.common.status).records_failing, cause);
        if let Some(error) = error
            && previous_cause.is_none()
        {
            let part = "checking whether another cluster has replaced this one";
            self.log
                .error("backup failed")
                .text("part", part)
                .error(error)
                .emit();
        }
    }

    fn look(&mut self, now: Instant) {
        self.is_idle = false;
        let known = self.common.fencing.current().standing;
        self.supervisor.run(Action::ExchangeRecords(known), now);
    }
}
