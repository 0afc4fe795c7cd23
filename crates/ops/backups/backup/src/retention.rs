//! The retention policy, which decides which backups to keep. It is a pure function of the backups and the current
//! time. docs/concepts/backups.md explains the rules.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::name::calendar;
use crate::schedule::{DAY, parse_seconds};

/// The retention settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// The retention period, within which all backups are kept.
    pub(crate) retention_seconds: u32,
    /// For each calendar unit, the number of periods for which one backup is kept, such as 14 for `daily=14`. Periods
    /// in which no backup was taken don't count towards the number.
    keep: BTreeMap<Unit, u32>,
}

/// A unit of the calendar, in UTC. Weeks begin on Monday.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Unit {
    Hourly,
    Daily,
    Weekly,
    Monthly,
    Yearly,
}

/// Why a backup is kept: `named`, `recent`, `last-verified`, or a unit such as `daily`.
pub type Reason = &'static str;

/// The facts about a backup that retention needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) time: i64,
    pub(crate) is_named: bool,
    pub(crate) is_verified: bool,
}

impl Policy {
    /// Parses `--backup-retention` (`7d`) and `--backup-keep` (`daily=14,monthly=6`, or `none`).
    pub fn parse(retention: &str, keep: &str) -> Result<Policy, Error> {
        let seconds = parse_seconds(retention).and_then(|seconds| u32::try_from(seconds).ok());
        let retention_seconds = seconds.ok_or_else(|| {
            Error::Settings(format!(
                "invalid --backup-retention {retention:?}: use a duration such as 7d or 36h"
            ))
        })?;
        let rule = |rule: &str| {
            let (name, count) = rule.trim().split_once('=')?;
            Some((
                Unit::ALL.into_iter().find(|unit| unit.name() == name)?,
                count.parse().ok()?,
            ))
        };
        let rules: Option<_> = keep.split(',').filter(|_| keep != "none").map(rule).collect();
        let keep = rules.ok_or_else(|| {
            Error::Settings(format!(
                "invalid --backup-keep {keep:?}: use none, or a list such as hourly=48,daily=14,weekly=8,monthly=12,yearly=3"
            ))
        })?;
        Ok(Policy {
            retention_seconds,
            keep,
        })
    }

    /// Returns the reasons to keep each backup. `backups` must be sorted by time. A backup with no reasons can be
    /// deleted.
    pub(crate) fn reasons(&self, backups: &[Candidate], now: i64) -> Vec<Vec<Reason>> {
        // A backup dated in the future comes from a wrong clock. Keep it, but don't let it displace other backups.
        let past = &backups[..backups.partition_point(|backup| backup.time <= now)];
        // Count back from the newest backup, so that nothing expires while backups are failing.
        let start = past.last().map_or(now, |newest| newest.time) - i64::from(self.retention_seconds);
        // Also keep the last backup before the retention period, which is needed to restore the period's start.
        let first_recent = past.iter().rposition(|backup| backup.time <= start).unwrap_or(0);
        let last_verified = past.iter().rposition(|backup| backup.is_verified);
        let mut reasons = vec![Vec::new(); backups.len()];
        for (at, backup) in backups.iter().enumerate() {
            reasons[at].extend(backup.is_named.then_some("named"));
            reasons[at].extend((at >= first_recent).then_some("recent"));
            reasons[at].extend((Some(at) == last_verified).then_some("last-verified"));
        }
        for (unit, count) in &self.keep {
            let mut end = past.len();
            let groups = past.chunk_by(|a, b| unit.number(a.time) == unit.number(b.time));
            for group in groups.rev().take(*count as usize) {
                end -= group.len();
                let best = group.iter().rposition(|backup| backup.is_verified);
                reasons[end + best.unwrap_or(group.len() - 1)].push(unit.name());
            }
        }
        reasons
    }
}

impl Unit {
    const ALL: [Unit; 5] = [
        Unit::Hourly,
        Unit::Daily,
        Unit::Weekly,
        Unit::Monthly,
        Unit::Yearly,
    ];

    fn name(self) -> &'static str {
        ["hourly", "daily", "weekly", "monthly", "yearly"][self as usize]
    }

    /// Numbers the periods of this unit (hours, days and so on), and returns the number of the period that contains
    /// `time`.
    fn number(self, time: i64) -> i64 {
        match self {
            Unit::Hourly => time.div_euclid(3600),
            Unit::Daily => time.div_euclid(DAY),
            // 1 January 1970 was a Thursday.
            Unit::Weekly => (time + 3 * DAY).div_euclid(7 * DAY),
            Unit::Monthly => Unit::Yearly.number(time) * 12 + calendar(time).month() as i64,
            Unit::Yearly => calendar(time).year().into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::name::format_time;

    fn prune(policy: &Policy, backups: &mut Vec<Candidate>, now: i64) {
        let mut reasons = policy.reasons(backups, now).into_iter();
        backups.retain(|_| !reasons.next().unwrap().is_empty());
    }

    /// A simple model of the rules in docs/concepts/backups.md. Given every backup ever taken, returns the times of
    /// those that must remain.
    fn model(all: &[Candidate], retention: i64, counts: [usize; 5]) -> Vec<i64> {
        let times = |wanted: &dyn Fn(&Candidate) -> bool| -> Vec<i64> {
            all.iter()
                .filter(|backup| wanted(backup))
                .map(|backup| backup.time)
                .collect()
        };
        let start = all.last().unwrap().time - retention;
        let mut kept = BTreeSet::from_iter(times(&|backup| backup.is_named || backup.time > start));
        kept.extend(times(&|backup| backup.time <= start).last());
        kept.extend(times(&|backup| backup.is_verified).last());
        for (count, length) in counts.into_iter().zip([13, 10, 0, 7, 4]) {
            let mut groups: BTreeMap<String, Vec<(bool, i64)>> = BTreeMap::new();
            for backup in all {
                let (year, week, _) = calendar(backup.time).to_iso_week_date();
                let label = match length {
                    0 => format!("{year}-{week:02}"),
                    _ => format_time(backup.time)[..length].to_owned(),
                };
                groups
                    .entry(label)
                    .or_default()
                    .push((backup.is_verified, backup.time));
            }
            kept.extend(
                groups
                    .values()
                    .rev()
                    .take(count)
                    .map(|group| group.iter().max().unwrap().1),
            );
        }
        kept.into_iter().collect()
    }

    #[test]
    fn pruning_after_each_backup_of_a_year_keeps_what_the_model_keeps() {
        for seed in 0..32 {
            let mut random = fastrand::Rng::with_seed(seed);
            // Each bit of the seed turns one unit (such as weekly) on or off, so the seeds cover every combination.
            let counts: [usize; 5] =
                std::array::from_fn(|unit| (seed as usize >> unit & 1) * random.usize(1..15));
            let days = random.i64(0..9);
            let verified_percent = random.choice([2, 50, 95]).unwrap();
            let keep = Unit::ALL.map(|unit| format!("{}={}", unit.name(), counts[unit as usize]));
            let policy = Policy::parse(&format!("{days}d"), &keep.join(",")).unwrap();
            let mut all = Vec::new();
            let mut kept = Vec::new();
            let mut time = 1_790_000_000;
            while time < 1_790_000_000 + 400 * DAY {
                time += match random.u8(..100) {
                    0 => 20 * DAY,
                    1..30 => 1200,
                    _ => 12 * 3600,
                };
                // Time passing without a new backup must not delete anything.
                let before = kept.clone();
                prune(&policy, &mut kept, time);
                assert_eq!(kept, before, "seed {seed}");
                all.push(Candidate {
                    time,
                    is_named: random.u8(..) == 0,
                    is_verified: random.u8(..100) < verified_percent,
                });
                kept.extend(all.last());
                prune(&policy, &mut kept, time);
                if all.len() % 67 == 0 {
                    let times: Vec<i64> = kept.iter().map(|backup| backup.time).collect();
                    assert_eq!(times, model(&all, days * DAY, counts), "seed {seed}");
                }
            }
        }
    }

    #[test]
    fn a_backup_from_the_future_replaces_no_other() {
        let backups = [1, 2, 900].map(|day| Candidate {
            time: day * DAY,
            is_named: false,
            is_verified: true,
        });
        let reasons = Policy::parse("0", "daily=2").unwrap().reasons(&backups, 3 * DAY);
        assert_eq!(
            reasons,
            [
                vec!["daily"],
                vec!["recent", "last-verified", "daily"],
                vec!["recent"]
            ]
        );
    }

    #[test]
    fn wrong_settings_are_refused() {
        for (retention, keep) in [
            ("7", "none"),
            ("-1d", "none"),
            ("7d", ""),
            ("7d", "dayly=1"),
            ("7d", "daily=-1"),
        ] {
            assert!(Policy::parse(retention, keep).is_err(), "{retention} {keep}");
        }
    }
}
