//! The compaction guard, a last resort for clusters that nobody compacts. Without it, history would grow until the
//! store reached its quota and refused all writes.
//!
//! When the quota is nearly used up and no client has compacted for an hour, the guard asks for a compaction that keeps
//! an hour of history, or ten minutes if that does not free enough. It only decides: `apply::retention` supplies the
//! time and makes the proposal.

use std::collections::VecDeque;
use std::time::Duration;

use api::clock::Instant;
use types::Revision;

/// The guard acts once this percentage of the quota is in use.
const USED_PERCENT_MIN: u64 = 90;
/// The guard stays out of the way for this long after anyone else has compacted.
const IDLE_MIN: Duration = Duration::from_secs(60 * 60);
/// How much history the guard keeps when it first compacts.
const KEPT_FIRST: Duration = Duration::from_secs(60 * 60);
/// The guard always keeps at least this much history.
const KEPT_MIN: Duration = Duration::from_secs(10 * 60);
/// If the store is nearly full again this soon after a compaction, the guard concludes that the compaction freed too
/// little. This is also the pause between compactions that keep only [`KEPT_MIN`] of history, which is needed because
/// each compaction reads the whole data file.
const PAUSE: Duration = Duration::from_secs(5 * 60);

/// The compaction guard of a member.
#[derive(Debug)]
pub(crate) struct CompactionGuard {
    /// The revisions seen during the last hour, plus one older revision, each with the time it was first seen.
    revisions: VecDeque<(Instant, Revision)>,
    compact_revision: Revision,
    /// When we last saw a compaction that this guard did not propose.
    foreign_at: Option<Instant>,
    proposed: Option<Compaction>,
    /// When the guard's last compaction finished, and how much history it kept.
    finished: Option<(Instant, Duration)>,
    was_compacting: bool,
}

/// The state of the store at a check.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    pub(crate) revision: Revision,
    pub(crate) compact_revision: Revision,
    pub(crate) is_compacting: bool,
    /// The percentage of the quota that is in use.
    pub(crate) used_percent: u64,
}

/// A compaction to propose.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Compaction {
    pub(crate) revision: Revision,
    /// The compaction keeps at least this much history.
    pub(crate) kept: Duration,
}

impl CompactionGuard {
    pub(crate) fn new() -> CompactionGuard {
        CompactionGuard {
            revisions: VecDeque::new(),
            // Compaction times are not stored on disk. Starting at zero makes the first check treat any earlier
            // compaction as if it had just happened.
            compact_revision: Revision::ZERO,
            foreign_at: None,
            proposed: None,
            finished: None,
            was_compacting: false,
        }
    }

    /// Records the state of the store, and returns a compaction if one is due. All members call this about twice a
    /// minute, so that a new leader knows the age of the revisions. If the proposal for a compaction is lost, a later
    /// call asks for a compaction again.
    pub(crate) fn check(&mut self, usage: Usage, is_leader: bool, now: Instant) -> Option<Compaction> {
        self.record_revision(usage.revision, now);
        let is_settled = self.record_compaction(usage, now);
        let is_idle = self.foreign_at.is_none_or(|at| now - at >= IDLE_MIN);
        if !is_leader || !is_settled || !is_idle || usage.used_percent < USED_PERCENT_MIN {
            return None;
        }
        let due = match self.finished.filter(|(at, _)| now - *at < PAUSE) {
            Some((_, kept)) if kept == KEPT_MIN => None,
            Some(_) => self.keeping(KEPT_MIN, now),
            None => self
                .keeping(KEPT_FIRST, now)
                .or_else(|| self.keeping(KEPT_MIN, now)),
        }?;
        self.proposed = Some(due);
        Some(due)
    }

    fn record_revision(&mut self, revision: Revision, now: Instant) {
        if self.revisions.back().is_none_or(|(_, last)| *last != revision) {
            self.revisions.push_back((now, revision));
        }
        while self
            .revisions
            .get(1)
            .is_some_and(|(at, _)| now - *at >= KEPT_FIRST)
        {
            self.revisions.pop_front();
        }
    }

    /// Tracks compactions, and returns true if none has run since the last check. When it returns false, the store's
    /// size in use may still include space that a compaction is freeing.
    fn record_compaction(&mut self, usage: Usage, now: Instant) -> bool {
        let was_compacting = std::mem::replace(&mut self.was_compacting, usage.is_compacting);
        if usage.compact_revision <= self.compact_revision && !was_compacting && !usage.is_compacting {
            return true;
        }
        self.compact_revision = usage.compact_revision;
        match self.proposed.filter(|own| own.revision == usage.compact_revision) {
            Some(own) => self.finished = Some((now, own.kept)),
            None => self.foreign_at = Some(now),
        }
        false
    }

    /// Returns a compaction that keeps `kept` of history, or `None` if no history is known to be older than that.
    fn keeping(&self, kept: Duration, now: Instant) -> Option<Compaction> {
        let &(_, revision) = self.revisions.iter().rfind(|(at, _)| now - *at >= kept)?;
        // Compacting to revision 1 would free nothing, because that revision is the empty store.
        (revision > self.compact_revision.max(Revision(1))).then_some(Compaction { revision, kept })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the guard's check once a minute until minute `end`, with the store's revision equal to the minute. Before
    /// each check, `change` adjusts the usage and returns whether the member is the leader. Returns the minute and the
    /// revision of each compaction.
    fn run(end: i64, change: impl Fn(i64, &mut Usage) -> bool) -> Vec<(i64, i64)> {
        let mut guard = CompactionGuard::new();
        let mut usage = Usage {
            revision: Revision::ZERO,
            compact_revision: Revision(-1),
            is_compacting: false,
            used_percent: 95,
        };
        let mut seen = Vec::new();
        for minute in 1..=end {
            usage.revision = Revision(minute);
            let is_leader = change(minute, &mut usage);
            let now = Instant::from_start(Duration::from_secs(60 * minute as u64));
            if let Some(due) = guard.check(usage, is_leader, now) {
                usage.compact_revision = due.revision;
                seen.push((minute, due.revision.0));
            }
            assert!(guard.revisions.len() <= 61);
        }
        seen
    }

    #[test]
    fn an_hour_of_history_stays_if_that_frees_enough() {
        let seen = run(150, |minute, usage| {
            usage.used_percent = (minute - usage.compact_revision.0.max(0)) as u64;
            true
        });
        assert_eq!(seen, [(90, 30), (120, 60), (150, 90)]);
    }

    #[test]
    fn ten_minutes_of_history_stay_if_the_store_remains_full() {
        assert_eq!(
            run(110, |minute, _| minute >= 100),
            [(100, 40), (102, 92), (108, 98)]
        );
        assert_eq!(run(12, |_, _| true), [(12, 2)]);
    }

    #[test]
    fn the_second_compaction_waits_for_the_end_of_the_first() {
        let seen = run(112, |minute, usage| {
            usage.is_compacting = (101..110).contains(&minute);
            minute >= 100
        });
        assert_eq!(seen, [(100, 40), (111, 101)]);
    }

    #[test]
    fn a_lost_proposal_does_not_shorten_the_history() {
        let seen = run(102, |minute, usage| {
            usage.compact_revision = Revision(-1);
            minute >= 100
        });
        assert_eq!(seen, [(100, 40), (101, 41), (102, 42)]);
    }

    #[test]
    fn a_compaction_by_a_client_or_before_the_start_stops_the_guard_for_an_hour() {
        for (at, expected) in [(5, (65, 5)), (1, (61, 51))] {
            let seen = run(at + 60, |minute, usage| {
                if minute == at {
                    usage.compact_revision = Revision(1);
                }
                true
            });
            assert_eq!(seen, [expected]);
        }
    }
}
