//! Automatic compaction, which keeps either a period of history or a number of revisions.
//!
//! The compactor only decides when to compact and to which revision. The apply stage supplies the time and makes the
//! proposal. On a follower the compactor is paused but keeps sampling revisions, so that it is ready to take over.
//!
//! etcd: `etcdserver/api/v3compactor`.

use std::collections::VecDeque;
use std::time::Duration;

use api::clock::Instant;
use types::Revision;

/// The time between two compactions in revision mode.
const REVISION_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The longest interval between two compactions of the periodic mode.
const PERIOD_MAX: Duration = Duration::from_secs(60 * 60);
/// The periodic mode records a revision this many times per period.
const STEPS: u32 = 10;

/// An automatic compactor.
#[derive(Debug)]
pub struct Compactor {
    mode: Mode,
    is_paused: bool,
    /// When to next check whether a compaction is due. Unused while a proposed compaction is in flight.
    next: Instant,
    /// The revision of a compaction whose outcome is not known yet.
    proposed: Option<Revision>,
    /// The revision of the last compaction.
    last: Revision,
}

#[derive(Debug)]
enum Mode {
    Periodic {
        period: Duration,
        /// The revision sampled at each recent step. After a full period, the first sample is one period old.
        revisions: VecDeque<Revision>,
        last_success: Instant,
        /// How long after `last_success` the next compaction is due.
        base: Duration,
    },
    Revision {
        retention: i64,
    },
}

impl Compactor {
    /// Creates a compactor that keeps `period` of history. `revision` is the store's current revision.
    pub fn periodic(period: Duration, revision: Revision, now: Instant) -> Compactor {
        let mode = Mode::Periodic {
            period,
            revisions: VecDeque::new(),
            last_success: now,
            base: period,
        };
        Compactor::start(mode, revision, now)
    }

    /// Keeps the last `retention` revisions.
    pub fn revision(retention: i64, revision: Revision, now: Instant) -> Compactor {
        Compactor::start(Mode::Revision { retention }, revision, now)
    }

    fn start(mode: Mode, revision: Revision, now: Instant) -> Compactor {
        let mut compactor = Compactor {
            mode,
            is_paused: true,
            next: now,
            proposed: None,
            last: Revision::ZERO,
        };
        compactor.next_step(revision, now);
        compactor
    }

    /// Stops proposing compactions until [`Compactor::resume`] is called. Call this when the member stops being the
    /// leader. A new compactor starts out paused.
    pub fn pause(&mut self) {
        self.is_paused = true;
    }

    /// Allows compactions again. Call this when the member has become the leader.
    pub fn resume(&mut self) {
        self.is_paused = false;
    }

    /// When to call [`Compactor::poll`] next. `None` while a proposed compaction is in flight.
    pub fn next_wake(&self) -> Option<Instant> {
        self.proposed.is_none().then_some(self.next)
    }

    /// Returns the revision to compact to now, if any, given the store's current `revision`. The caller must report the
    /// outcome with [`Compactor::finished`], even if the proposal times out.
    pub fn poll(&mut self, revision: Revision, now: Instant) -> Option<Revision> {
        if self.proposed.is_some() || now < self.next {
            return None;
        }
        let due = if self.is_paused {
            None
        } else {
            self.due(revision, now)
        };
        match due {
            Some(target) => self.proposed = Some(target),
            None => self.next_step(revision, now),
        }
        due
    }

    /// Reports the outcome of a proposed compaction. `is_ok` should also be true if the proposal failed only because
    /// its revision had already been compacted. `revision` is the store's current revision.
    pub fn finished(&mut self, is_ok: bool, revision: Revision, now: Instant) {
        let Some(target) = self.proposed.take() else {
            return;
        };
        if is_ok {
            self.last = target;
            if let Mode::Periodic { last_success, .. } = &mut self.mode {
                *last_success = now;
            }
        }
        self.next_step(revision, now);
    }

    fn due(&mut self, revision: Revision, now: Instant) -> Option<Revision> {
        match &mut self.mode {
            Mode::Periodic {
                period,
                revisions,
                last_success,
                base,
            } => {
                let target = *revisions.front()?;
                if now - *last_success < *base || target == self.last {
                    return None;
                }
                // The first compaction waits for the whole period, later ones for at most an hour.
                *base = (*period).min(PERIOD_MAX);
                Some(target)
            }
            Mode::Revision { retention } => {
                let target = revision.saturating_sub(*retention);
                (target > Revision::ZERO && target != self.last).then_some(target)
            }
        }
    }

    fn next_step(&mut self, revision: Revision, now: Instant) {
        let step = match &mut self.mode {
            Mode::Revision { .. } => REVISION_INTERVAL,
            Mode::Periodic {
                period, revisions, ..
            } => {
                // A step of zero would cause a busy loop.
                let step = ((*period).min(PERIOD_MAX) / STEPS).max(Duration::from_millis(1));
                let kept = period.as_nanos() / step.as_nanos() + 1;
                revisions.push_back(revision);
                if revisions.len() as u128 > kept {
                    revisions.pop_front();
                }
                step
            }
        };
        self.next = now + step;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Runs a compactor until minute `end`, with the revision always one more than the minute. Proposals succeed unless
    /// `fails` returns true. Returns the minute and target revision of each proposal.
    fn run(mut compactor: Compactor, end: u64, fails: impl Fn(u64) -> bool) -> Vec<(u64, i64)> {
        let mut seen = Vec::new();
        while let Some(now) = compactor.next_wake() {
            let minute = now.since_start().as_secs() / 60;
            if minute > end {
                break;
            }
            let revision = Revision(minute as i64 + 1);
            if let Some(target) = compactor.poll(revision, now) {
                seen.push((minute, target.0));
                assert_eq!(compactor.next_wake(), None);
                assert_eq!(compactor.poll(revision, now), None);
                compactor.finished(!fails(minute), revision, now);
            }
        }
        seen
    }

    fn started(mut compactor: Compactor) -> Compactor {
        compactor.resume();
        compactor
    }

    fn periodic(minutes: u32) -> Compactor {
        started(Compactor::periodic(
            MINUTE * minutes,
            Revision(1),
            Instant::default(),
        ))
    }

    #[test]
    fn a_short_period_is_also_the_interval_of_compactions() {
        // Each compaction uses the revision sampled nine steps (here, minutes) earlier, as in etcd's
        // TestPeriodicMinutes.
        let seen = run(periodic(10), 40, |_| false);
        assert_eq!(seen, [(10, 1), (20, 10), (30, 20), (40, 30)]);
    }

    #[test]
    fn a_long_period_compacts_every_hour() {
        let seen = run(periodic(120), 300, |_| false);
        assert_eq!(seen, [(120, 1), (180, 55), (240, 115), (300, 175)]);
    }

    #[test]
    fn a_failure_is_retried_a_step_later() {
        let seen = run(periodic(60), 140, |minute| minute == 60);
        assert_eq!(seen, [(60, 1), (66, 1), (126, 61)]);
    }

    #[test]
    fn a_compacted_revision_is_not_proposed_again() {
        let mut compactor = periodic(10);
        let mut targets = Vec::new();
        for minute in 1..=50 {
            let now = Instant::from_start(MINUTE * minute);
            if let Some(target) = compactor.poll(Revision(5), now) {
                targets.push(target.0);
                compactor.finished(true, Revision(5), now);
            }
        }
        assert_eq!(targets, [1, 5]);
    }

    #[test]
    fn a_paused_compactor_records_revisions() {
        let mut compactor = Compactor::periodic(MINUTE * 10, Revision(1), Instant::default());
        for minute in 1..=30 {
            assert_eq!(
                compactor.poll(Revision(minute + 1), Instant::from_start(MINUTE * minute as u32)),
                None
            );
        }
        compactor.resume();
        assert_eq!(
            compactor.poll(Revision(32), Instant::from_start(MINUTE * 31)),
            Some(Revision(21))
        );
        compactor.pause();
        compactor.finished(false, Revision(32), Instant::from_start(MINUTE * 31));
        assert_eq!(
            compactor.poll(Revision(33), Instant::from_start(MINUTE * 32)),
            None
        );
    }

    #[test]
    fn the_revision_mode_compacts_every_five_minutes() {
        let compactor = started(Compactor::revision(10, Revision(1), Instant::default()));
        let seen = run(compactor, 25, |minute| minute == 15);
        assert_eq!(seen, [(10, 1), (15, 6), (20, 11), (25, 16)]);
        let mut idle = started(Compactor::revision(10, Revision(1), Instant::default()));
        let mut targets = Vec::new();
        for minute in (5..=30).step_by(5) {
            let now = Instant::from_start(MINUTE * minute);
            if let Some(target) = idle.poll(Revision(15), now) {
                targets.push(target.0);
                idle.finished(true, Revision(15), now);
            }
        }
        assert_eq!(targets, [5]);
    }

    #[test]
    fn a_period_of_zero_does_not_loop_forever() {
        let compactor = started(Compactor::periodic(
            Duration::ZERO,
            Revision(1),
            Instant::default(),
        ));
        assert!(compactor.next_wake() > Some(Instant::default()));
    }
}
