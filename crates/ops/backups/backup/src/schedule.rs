//! Defines when backups are due, and in which order the members take their turns.
//!
//! Time is divided into periods, each of which needs one backup. The members check the target one after another, and
//! the first to find the backup missing takes it. Each member works out its own turn from the member IDs, so no
//! messages are needed.

use std::ops::Range;
use std::time::Duration;

use types::MemberId;

/// The longest time that one member gets to take a backup before it is the next member's turn. If the backup takes
/// longer, the next member starts a duplicate.
const TURN_MAX: Duration = Duration::from_secs(600);
const SECONDS_MAX: i64 = 100 * 365 * DAY;
pub(crate) const DAY: i64 = 24 * 3600;

/// A division of time into periods of equal length.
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

    /// The period that contains `time`. Periods are offset by up to a tenth of their length, depending on the cluster
    /// ID, so that an operator's clusters don't all start their backups at midnight.
    pub fn period(&self, cluster_id: u64, time: i64) -> Range<i64> {
        let offset = (cluster_id % (self.interval().as_secs() / 10).max(1)) as i64;
        let start = time - (time - offset).rem_euclid(self.interval_seconds);
        start..start + self.interval_seconds
    }

    /// Returns the time to use as the present when deciding which backups have expired. `times` are the backups' Unix
    /// times, in ascending order.
    ///
    /// Normally this is `now`. But a long gap between two backups may mean that the clock has jumped ahead, which would
    /// make all earlier backups expire at once. For a day after such a gap we therefore return the start of the gap,
    /// which gives the operator time to correct the clock.
    pub fn prune_time(&self, times: &[i64], now: i64) -> i64 {
        let mut times: Vec<i64> = times.iter().copied().filter(|time| *time <= now).collect();
        times.push(now);
        let gap_max = DAY + 2 * self.interval_seconds;
        let is_new_gap = |pair: &&[i64]| pair[1] - pair[0] > gap_max && now - pair[1] < DAY;
        times.windows(2).find(is_new_gap).map_or(now, |pair| pair[0])
    }

    /// How long the member `own` waits for its turn in each period. `running` lists the other members that it is
    /// connected to. Followers go first, in order of ID, and the leader goes last.
    pub fn delay(&self, own: MemberId, leader: MemberId, running: &[MemberId]) -> Duration {
        self.turn(running) * Schedule::place(own, leader, running)
    }

    /// How long each member's turn lasts.
    pub(crate) fn turn(&self, running: &[MemberId]) -> Duration {
        // Shorten the turns if necessary, so that the last one starts no later than halfway through the period.
        TURN_MAX.min(self.interval() / (2 * running.len().max(1)) as u32)
    }

    /// The number of members whose turn comes before that of `own`.
    pub(crate) fn place(own: MemberId, leader: MemberId, running: &[MemberId]) -> u32 {
        let order = |id: MemberId| (id == leader, id);
        running.iter().filter(|id| order(**id) < order(own)).count() as u32
    }
}

/// Parses a number of days (`7d`) or a Go duration (`1h30m`) as whole seconds, from zero to 100 years.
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
        let schedule = Schedule::parse("1d").unwrap();
        let year = 365 * DAY;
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
