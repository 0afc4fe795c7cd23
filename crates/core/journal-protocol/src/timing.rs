//! The times on which a member and the driver of its engine have to agree.

use std::time::Duration;

/// While a request takes this much longer than usual, the driver looks for a primary that has replaced its server.
pub const OVERDUE_AFTER: Duration = Duration::from_secs(1);

/// The pause before another attempt, when attempts have been failing for this long. It stays below the time for which a
/// new primary's gate waits.
pub fn retry_pause(failing_for: Duration) -> Duration {
    (failing_for / 8).clamp(Duration::from_millis(100), Duration::from_secs(2))
}
