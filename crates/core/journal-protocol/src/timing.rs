//! The times on which a member and the driver of its engine have to agree.

use std::time::Duration;

/// While a request takes this much longer than usual, the driver looks for a primary that has replaced its server.
pub const OVERDUE_AFTER: Duration = Duration::from_secs(1);

const RETRY_PAUSE_MIN: Duration = Duration::from_millis(100);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(2);
/// Between those limits, a pause prolongs an outage by at most one part in this many.
const RETRY_PAUSE_DIVISOR: u32 = 8;

/// The pause before another attempt, when attempts have been failing for this long. It stays below the time for which a
/// new primary's gate waits.
pub fn retry_pause(failing_for: Duration) -> Duration {
    (failing_for / RETRY_PAUSE_DIVISOR).clamp(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX)
}
