//! The compaction guard, which keeps history from filling the store.
//!
//! The guard knows how many bytes each revision has made obsolete, and so what a compaction would free. When the quota is
//! nearly used up, it picks the longest period of history that leaves enough room. It only decides: `apply::retention`
//! supplies the time and makes the proposal.

use std::collections::VecDeque;
use std::time::Duration;

use api::clock::Instant;
use types::Revision;

/// The periods of history to choose from, in seconds. Only the first two are allowed unless writes are about to fail.
const KEPT_SECONDS: [u64; 9] = [3600, 600, 300, 120, 60, 30, 15, 5, 2];
/// Under [`Policy::IfNobodyCompacts`], the guard stays out of the way for this long after anyone else has compacted.
const IDLE_MIN: Duration = Duration::from_secs(60 * 60);
const SAMPLE_EVERY: Duration = Duration::from_secs(1);
/// A compaction takes time, so we expect as many more bytes as have been written in this period, but at most this share
/// of the quota.
const FORECAST: Duration = Duration::from_secs(10);
const FORECAST_SHARE_MAX: f64 = 0.15;

/// What the guard may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Policy {
    Nothing,
    /// Keep at least ten minutes of history, and leave the store alone if anyone else compacts it.
    IfNobodyCompacts,
    /// Discard as much history as it takes to keep writes going.
    WhenFull,
}

/// The state of the store at a check. Its sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    pub(crate) revision: Revision,
    pub(crate) compact_revision: Revision,
    /// Whether `used` may still include rows that a compaction is deleting.
    pub(crate) is_compacting: bool,
    pub(crate) has_alarm: bool,
    pub(crate) quota: u64,
    /// The part of the data file that is in use.
    pub(crate) used: u64,
    /// The least that the current keys need.
    pub(crate) live: u64,
    /// The size of all rows that have been written since the store was opened.
    pub(crate) written: u64,
}

/// A compaction to propose.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Compaction {
    pub(crate) revision: Revision,
    /// The compaction keeps at least this much history.
    pub(crate) kept: Duration,
    /// Whether that is less than ten minutes.
    pub(crate) is_emergency: bool,
}

/// The compaction guard of a member.
#[derive(Debug, Default)]
pub(crate) struct CompactionGuard {
    /// The states of the last hour, plus an older one.
    samples: VecDeque<Sample>,
    /// The revision of the last finished compaction, and [`Sample::obsolete`] at that revision.
    compacted: Option<(Revision, i64)>,
    /// When we last saw a compaction that this guard did not propose.
    foreign_at: Option<Instant>,
    proposed: Revision,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    revision: Revision,
    written: u64,
    /// The bytes that have been overwritten or deleted so far. Only differences between samples have a meaning.
    obsolete: i64,
}

impl Usage {
    fn obsolete(&self) -> i64 {
        self.written as i64 - self.live as i64
    }
}

impl CompactionGuard {
    /// Records the state of the store. All members call this about once a second, so that a new leader knows the age of
    /// the revisions.
    pub(crate) fn record(&mut self, usage: Usage, now: Instant) {
        let is_due = |last: &Sample| last.revision != usage.revision && now - last.at >= SAMPLE_EVERY;
        if self.samples.back().is_none_or(is_due) {
            self.samples.push_back(Sample {
                at: now,
                revision: usage.revision,
                written: usage.written,
                obsolete: usage.obsolete(),
            });
        }
        while self
            .samples
            .get(1)
            .is_some_and(|sample| (now - sample.at).as_secs() >= KEPT_SECONDS[0])
        {
            self.samples.pop_front();
        }
        // Nothing on disk says how old the history is, or when it was compacted. So after a start, we take everything
        // but the current keys for new history, and any compaction for a recent one.
        let (revision, obsolete) = self.compacted.get_or_insert_with(|| {
            let unknown = usage.used.saturating_sub(usage.live);
            (Revision::ZERO, usage.obsolete() - unknown as i64)
        });
        if usage.compact_revision > *revision && !usage.is_compacting {
            *revision = usage.compact_revision;
            if let Some(sample) = self.samples.iter().rfind(|sample| sample.revision <= *revision) {
                *obsolete = sample.obsolete;
            }
            self.foreign_at = Some(now)
                .filter(|_| *revision != self.proposed)
                .or(self.foreign_at);
        }
    }

    /// How many bytes a compaction of all history would free. Until the first compaction after a start, this
    /// includes the unused ends of pages.
    pub(crate) fn history_bytes(&self, usage: Usage) -> u64 {
        self.freed_at(usage.obsolete(), usage)
    }

    fn freed_at(&self, obsolete: i64, usage: Usage) -> u64 {
        let freed = self.compacted.map_or(0, |(_, before)| obsolete - before);
        (freed.max(0) as u64).min(usage.used.saturating_sub(usage.live))
    }

    /// Returns a compaction if one is due. If its proposal is lost, a later call returns a compaction again.
    pub(crate) fn check(&mut self, usage: Usage, policy: Policy, now: Instant) -> Option<Compaction> {
        let share = |bytes: u64| bytes as f64 / usage.quota as f64;
        let older_than = |age: Duration| {
            let count = self.samples.partition_point(|sample| now - sample.at >= age);
            self.samples.get(count.checked_sub(1)?)
        };
        let recent = usage.written - older_than(FORECAST).or(self.samples.front())?.written;
        let (used, expected) = (
            share(usage.used),
            share(usage.used) + share(recent).min(FORECAST_SHARE_MAX),
        );
        let is_idle = self.foreign_at.is_none_or(|at| now - at >= IDLE_MIN);
        // How many periods we may choose from, and the shares of the quota that we want to free and that are worth reading
        // the whole file for. An alarm may be another member's, whose file is a little larger than ours.
        let (periods, wanted, worthwhile) = match policy {
            _ if usage.is_compacting => return None,
            Policy::WhenFull if usage.has_alarm && used >= 0.8 => (KEPT_SECONDS.len(), used - 0.75, 0.001),
            Policy::WhenFull if expected >= 0.95 => (KEPT_SECONDS.len(), expected - 0.85, 0.01),
            Policy::WhenFull if expected >= 0.9 => (2, expected - 0.85, 0.01),
            Policy::IfNobodyCompacts if is_idle && used >= 0.9 => (2, used - 0.85, 0.01),
            _ => return None,
        };
        let choices = Vec::from_iter(KEPT_SECONDS[..periods].iter().filter_map(|seconds| {
            // Revision 1 is the empty store.
            let sample = older_than(Duration::from_secs(*seconds))?;
            let is_new = sample.revision > usage.compact_revision.max(Revision(1));
            is_new.then(|| {
                (
                    *seconds,
                    sample.revision,
                    share(self.freed_at(sample.obsolete, usage)),
                )
            })
        }));
        // If we can't have what we want, half of the possible gain is a fair price for much more history.
        let enough = wanted.min(choices.last()?.2 / 2.0).max(worthwhile);
        let (seconds, revision, _) = *choices.iter().find(|(.., freed)| *freed >= enough)?;
        self.proposed = revision;
        Some(Compaction {
            revision,
            kept: Duration::from_secs(seconds),
            is_emergency: seconds < KEPT_SECONDS[1],
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUOTA: u64 = 1_000_000;

    /// Runs a store for three hours, in which one write per second makes `rate` bytes obsolete. It has `live` percent
    /// of live data, and someone else compacts it once at the second `foreign_at`. Returns the first second in which
    /// the guard compacts, the shortest history that it keeps, and the highest percentage in use.
    fn run(policy: Policy, live: u64, rate: u64, foreign_at: u64) -> (Option<u64>, Option<u64>, u64) {
        let (mut guard, mut compacted) = (CompactionGuard::default(), 0);
        let (mut first, mut kept, mut peak) = (None, None, 0);
        for second in 0..3 * 3600 {
            if second == foreign_at {
                compacted += 1;
            }
            let usage = Usage {
                revision: Revision(second as i64),
                compact_revision: Revision(compacted as i64),
                is_compacting: false,
                has_alarm: false,
                quota: QUOTA,
                used: live * QUOTA / 100 + (second - compacted) * rate,
                live: live * QUOTA / 100,
                written: second * rate,
            };
            let now = Instant::from_start(Duration::from_secs(second));
            guard.record(usage, now);
            if let Some(due) = guard.check(usage, policy, now) {
                compacted = due.revision.0 as u64;
                assert!(second - compacted >= due.kept.as_secs());
                (first, kept) = (
                    first.or(Some(second)),
                    Some(due.kept.as_secs().min(kept.unwrap_or(u64::MAX))),
                );
            }
            assert!(guard.samples.len() <= 3601);
            peak = peak.max(usage.used * 100 / QUOTA);
        }
        (first, kept, peak.min(100))
    }

    #[test]
    fn the_guard_keeps_as_much_history_as_fits_and_its_policy_demands() {
        use Policy::*;
        const NEVER: u64 = u64::MAX;
        for (policy, live, rate, foreign_at, expected) in [
            (Nothing, 0, 200, NEVER, (None, None, 100)),
            (IfNobodyCompacts, 0, 200, NEVER, (Some(4500), Some(3600), 90)),
            (IfNobodyCompacts, 0, 1000, NEVER, (Some(900), Some(600), 90)),
            (IfNobodyCompacts, 0, 10_000, NEVER, (Some(602), Some(600), 100)),
            (IfNobodyCompacts, 0, 200, 4000, (Some(7600), Some(3600), 100)),
            (WhenFull, 0, 200, 4000, (Some(4491), Some(3600), 89)),
            (WhenFull, 0, 10_000, NEVER, (Some(85), Some(60), 85)),
            (WhenFull, 85, 5000, NEVER, (Some(10), Some(5), 90)),
            // No compaction would help a store that is full of live data.
            (WhenFull, 99, 0, NEVER, (None, None, 99)),
        ] {
            assert_eq!(
                run(policy, live, rate, foreign_at),
                expected,
                "{policy:?} {live} {rate}"
            );
        }
    }
}
