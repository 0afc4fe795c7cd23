//! The clocks that the member's timestamps come from.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use api::clock::Instant;

/// A monotonic clock that counts from the start of the process.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start: std::time::Instant,
}

impl Clock {
    /// Starts the clock.
    pub fn start() -> Clock {
        Clock {
            start: std::time::Instant::now(),
        }
    }

    pub fn now(self) -> Instant {
        Instant::from_start(self.start.elapsed())
    }

    /// Converts to the standard library's type, for timers.
    pub fn to_std(self, at: Instant) -> std::time::Instant {
        self.start + at.since_start()
    }
}

/// The wall-clock time in milliseconds since 1970.
pub fn unix_ms() -> u64 {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or(Duration::ZERO);
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Converts an instant to nanoseconds since the clock started, so that it fits in an atomic.
pub fn nanos(at: Instant) -> u64 {
    u64::try_from(at.since_start().as_nanos()).unwrap_or(u64::MAX)
}
