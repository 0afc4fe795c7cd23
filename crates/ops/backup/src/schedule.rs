//! When backups are due, and when each member makes one. Reads no clock.
//!
//! Time is divided into periods, and each period needs one backup. The members look at the target one after another,
//! and a member makes the backup if it finds none. They exchange no messages for this.

use std::ops::Range;
use std::time::Duration;

use types::MemberId;

/// The time that one member has for a backup before the next one begins a duplicate.
const TURN_MAX: Duration = Duration::from_secs(600);
const SECONDS_MAX: i64 = 100 * 365 * DAY;
pub(crate) const DAY: i64 = 24 * 3600;

/// The periods of backups.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    interval_seconds: i64,
}

impl Schedule {
    /// Parses `--backup-interval`. `None` unless it is a duration of at least one second.
    pub fn parse(interval: &str) -> Option<Schedule> {
        let interval_seconds = parse_seconds(interval).filter(|seconds| *seconds > 0)?;
        Some(Schedule { interval_seconds })
    }

    /// The length of a period.
    pub fn interval(&self) -> Duration {
        Duration::from_secs(self.interval_seconds.unsigned_abs())
    }

    /// The period that contains a time. The cluster ID moves it by up to a tenth of its length, so that the clusters of
    /// one operator do not all begin at midnight.
    pub fn period(&self, cluster_id: u64, time: i64) -> Range<i64> {
        let offset = (cluster_id % (self.interval().as_secs() / 10).max(1)) as i64;
        let start = time - (time - offset).rem_euclid(self.interval_seconds);
        start..start + self.interval_seconds
    }

    /// The time as of which a member deletes expired backups. `times` are those of the backups, in order; all times are
    /// in seconds since 1970.
    ///
    /// A long gap between two backups may come from a clock that has jumped ahead, and all earlier backups would expire
    /// at once. So the time stays at the start of such a gap for a day, in which the clock can be corrected.
    pub fn prune_time(&self, times: &[i64], now: i64) -> i64 {
        let mut times: Vec<i64> = times.iter().copied().filter(|time| *time <= now).collect();
        times.push(now);
        let gap_max = DAY + 2 * self.interval_seconds;
        let is_new_gap = |pair: &&[i64]| pair[1] - pair[0] > gap_max && now - pair[1] < DAY;
        times.windows(2).find(is_new_gap).map_or(now, |pair| pair[0])
    }

    /// How long the member `own` waits in each period. `running` are the other members that it is connected to. The
    /// followers are first, by ID, and the leader is last.
    pub fn delay(&self, own: MemberId, leader: MemberId, running: &[MemberId]) -> Duration {
        let earlier = Schedule::place(own, leader, running);
        // The last turn begins in the first half of the period.
        TURN_MAX.min(self.interval() / (2 * running.len().max(1)) as u32) * earlier
    }

    /// The number of members whose turn comes before that of `own`.
    pub(crate) fn place(own: MemberId, leader: MemberId, running: &[MemberId]) -> u32 {
        let order = |id: MemberId| (id == leader, id);
        running.iter().filter(|id| order(**id) < order(own)).count() as u32
    }
}

/// Parses a number of days (`7d`) or a duration of Go (`1h30m`) as whole seconds, from zero to 100 years.
pub fn parse_seconds(text: &str) -> Option<i64> {
    let seconds = match text.strip_suffix('d') {
        Some(days) => days.parse::<i64>().ok()?.checked_mul(DAY)?,
        None => gocompat::parse_duration(text)?.div_euclid(1_000_000_000),
    };
    (0..=SECONDS_MAX).contains(&seconds).then_some(seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_do_not_expire_in_the_first_day_after_a_jump_of_the_clock() {
        let (schedule, year) = (Schedule::parse("1d").unwrap(), 365 * DAY);
        let times = [0, 30 * DAY, 31 * DAY, 33 * DAY, year, year + 60];
        for (now, expected, case) in [
            (33 * DAY + 5, 33 * DAY + 5, "the clock is right"),
            (year - 1, 33 * DAY, "it has jumped after the last backup"),
            (year, 33 * DAY, "it has jumped before the last backup"),
            (year + DAY - 1, 33 * DAY, "further backups change nothing"),
            (year + DAY, year + DAY, "the day is over"),
            (-year, -year, "the clock is behind"),
        ] {
            assert_eq!(schedule.prune_time(&times, now), expected, "{case}");
        }
    }

    #[test]
    fn periods_begin_at_an_offset_of_their_cluster() {
        let daily = Schedule::parse("1d").unwrap();
        assert_eq!(daily.period(0, DAY), DAY..2 * DAY);
        assert_eq!(daily.period(8640 + 7, DAY + 6), 7..DAY + 7);
        assert_eq!(Schedule::parse("1s").unwrap().period(u64::MAX, 5), 5..6);
        for wrong in ["", "0", "500ms", "-1h", "d", "9999999999999999d", "6"] {
            assert!(Schedule::parse(wrong).is_none(), "{wrong}");
        }
    }

    #[test]
    fn followers_have_their_turns_before_the_leader() {
        let delay = |interval, own, running: &[u64]| {
            let running: Vec<_> = running.iter().copied().map(MemberId).collect();
            Schedule::parse(interval)
                .unwrap()
                .delay(MemberId(own), MemberId(1), &running)
                .as_secs()
        };
        assert_eq!(delay("6h", 2, &[1, 3]), 0);
        assert_eq!(delay("6h", 3, &[1, 2]), 600);
        assert_eq!(delay("6h", 1, &[2, 3]), 1200);
        assert_eq!(delay("6h", 3, &[1]), 0);
        assert_eq!(delay("6h", 1, &[]), 0);
        assert_eq!(delay("1m", 1, &[2, 3]), 30);
    }
}
