//! A monotonic timestamp that is passed in as an argument. The crates below `server` never read a clock, and take the
//! current [`Instant`] from their callers instead, which lets tests and the simulator control time.

use std::ops::{Add, Sub};
use std::time::Duration;

/// A point on a monotonic clock that starts with the process or simulation. Only the server's driver reads the real
/// clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(Duration);

impl Instant {
    /// The instant that lies `since_start` after the clock started.
    pub const fn from_start(since_start: Duration) -> Instant {
        Instant(since_start)
    }

    /// The time elapsed between the start of the clock and this instant.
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
