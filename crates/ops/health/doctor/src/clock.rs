//! Clock offsets, kept as a lower and an upper bound. A slow network only widens the bounds, so it can never be
//! mistaken for a wrong clock.

use std::time::{Duration, SystemTime};

/// How far a member's clock is ahead of the clock of the process that collects the facts. Negative if it is behind.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ClockOffset {
    /// The lower bound.
    pub seconds_min: f64,
    /// The upper bound.
    pub seconds_max: f64,
}

impl ClockOffset {
    /// Derives the bounds from one request. The member read the time `remote` at some point between the local times
    /// `sent` and `received`, and rounded it down by less than `resolution`.
    pub fn measured(
        sent: SystemTime,
        remote: SystemTime,
        received: SystemTime,
        resolution: Duration,
    ) -> ClockOffset {
        let ahead_of = |local| match remote.duration_since(local) {
            Ok(ahead) => ahead.as_secs_f64(),
            Err(behind) => -behind.duration().as_secs_f64(),
        };
        ClockOffset {
            seconds_min: ahead_of(received),
            seconds_max: ahead_of(sent) + resolution.as_secs_f64(),
        }
    }

    /// Narrows the bounds by combining two measurements. Returns `None` if they contradict each other, which means that
    /// a clock was adjusted in between.
    pub fn intersect(self, other: ClockOffset) -> Option<ClockOffset> {
        let both = ClockOffset {
            seconds_min: self.seconds_min.max(other.seconds_min),
            seconds_max: self.seconds_max.min(other.seconds_max),
        };
        (both.seconds_min <= both.seconds_max).then_some(both)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readings_in_whole_seconds_narrow_the_bounds() {
        let at = |ms| SystemTime::UNIX_EPOCH + Duration::from_millis(ms);
        let read = |sent, remote| {
            ClockOffset::measured(at(sent), at(remote), at(sent + 125), Duration::from_secs(1))
        };
        let both = read(10_250, 7000).intersect(read(10_500, 8000)).unwrap();
        assert_eq!((both.seconds_min, both.seconds_max), (-2.625, -2.25));
        assert_eq!(both.intersect(read(11_000, 11_000)), None);
    }
}
