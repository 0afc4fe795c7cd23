//! Keeps asking the backup target whether another cluster has replaced ours, and records there which ones ours replaces.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use backup::{Action, Input, Lane, Outcome};
use logging::Log;

use super::workers::{Common, Report, Supervisor};
use crate::fencing::Fencing;

/// We look once per log interval, but within these bounds. While there is news, or the member is fenced, we use the
/// shorter pause.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(15);

pub(super) struct Succession {
    supervisor: Supervisor,
    fencing: Arc<Fencing>,
    log: Log,
    pause: Duration,
    /// False while a look is running, or if there is nothing to look for.
    is_idle: bool,
    /// Dropped after the first look.
    first_look: Option<Sender<()>>,
    /// The decisions in our favour that the target is known to have.
    published: BTreeMap<u64, u64>,
    /// The successors that we have read, and the records that we have warned of.
    examined: BTreeSet<u64>,
    unclear: Vec<String>,
    /// Whether the last look has failed.
    is_blind: bool,
}

impl Succession {
    pub(super) fn start(common: &Arc<Common>, first_look: Sender<()>, log: &Log) -> Succession {
        let mut this = Succession {
            supervisor: Supervisor::new(Lane::Heartbeat, common.clone()),
            fencing: common.fencing.clone(),
            log: log.clone(),
            pause: (common.settings.log_schedule)
                .map_or(PAUSE_MAX, |schedule| schedule.interval().min(PAUSE_MAX)),
            is_idle: false,
            first_look: None,
            published: BTreeMap::new(),
            examined: BTreeSet::new(),
            unclear: Vec::new(),
            is_blind: false,
        };
        // A journal's database decides which cluster is the current one.
        if common.source.shared.journal.is_none() {
            this.first_look = Some(first_look);
            this.look(Instant::now());
        }
        this
    }

    pub(super) fn tick(&mut self, report: &mut Option<Report>, now: Instant) {
        if let Some(result) = self.supervisor.poll(report, now) {
            self.finish(result);
        }
        let fence = self.fencing.current();
        let is_urgent = fence.reason().is_some() || fence.standing.replaces != self.published;
        let pause = if is_urgent { PAUSE_MIN } else { self.pause };
        // The pause counts from the start of the last look, so the time for which it hung isn't added on top.
        if self.is_idle && self.supervisor.elapsed() >= pause {
            self.is_idle = false;
            self.look(now);
        }
    }

    fn look(&mut self, now: Instant) {
        let known = self.fencing.current().standing;
        let examined = self.examined.clone();
        self.supervisor
            .run(Action::ExchangeDecisions { known, examined }, now);
    }

    /// The worker has already passed a successful result to the fence, because that may have to wait for the disk.
    /// An abandoned worker does so too, so giving up on a look that is merely slow loses nothing.
    fn finish(&mut self, result: Input) {
        match result {
            Input::Done(
                _,
                Ok(Outcome::Decisions {
                    standing,
                    unclear,
                    examined,
                }),
            ) => {
                for url in unclear.iter().filter(|url| !self.unclear.contains(url)) {
                    let text = "the backup target records a cluster that was made from this one, but not whether it is a \
                                copy or a replacement; make sure that clients use only one of them";
                    self.log.warn(text).text("record", url).emit();
                }
                (self.unclear, self.is_blind) = (unclear, false);
                self.published = standing.replaces;
                self.examined = examined;
            }
            Input::Done(_, Err(error)) => {
                if !std::mem::replace(&mut self.is_blind, true) {
                    let text =
                        "cannot read from the backup target whether another cluster has replaced this one";
                    self.log.warn(text).error(&error).emit();
                }
                self.fencing.note_unreadable_target(error.to_string());
            }
            _ => {}
        }
        (self.is_idle, self.first_look) = (true, None);
    }
}
