//! Time as an argument. The crates below `server` never read a clock: their callers pass the current [`Instant`].

use std::ops::{Add, Sub};
use std::time::Duration;

/// A moment on a monotonic clock, which starts with the process or with a simulation. Only the driver reads a real
/// clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(Duration);

impl Instant {
    /// The moment at which the clock has run for `since_start`.
    pub const fn from_start(since_start: Duration) -> Instant {
        Instant(since_start)
    }

    /// The time for which the clock has run.
    pub const fn since_start(self) -> Duration {
        self.0
    }

    /// The time from `earlier` to this moment; zero if `earlier` is later.
    pub fn saturating_since(self, earlier: Instant) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<Duration> for Instant {
    type Output = Instant;
    fn add(self, span: Duration) -> Instant {
        Instant(self.0.saturating_add(span))
    }
}

impl Sub<Instant> for Instant {
    type Output = Duration;
    fn sub(self, earlier: Instant) -> Duration {
        self.saturating_since(earlier)
    }
}
