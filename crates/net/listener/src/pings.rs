//! Decides when a client pings too often.
//!
//! The rule comes from grpc-go (internal/transport/http2_server.go handlePing), but is more lenient in two ways, because
//! etcd disconnects clients that respect `--grpc-keepalive-min-time`. We allow the same rate whether or not a call is
//! open, where etcd allows an idle client one ping in two hours. And we forgive early pings, which in etcd add up over
//! the whole life of a quiet connection.

use std::time::{Duration, Instant};

/// How many early pings in a row are allowed.
const STRIKES_MAX: u32 = 2;

/// The minimum time between pings if `--grpc-keepalive-min-time` is 0. In that case etcd sets no policy, so grpc-go's
/// default applies (internal/transport/defaults.go).
const PING_INTERVAL_MIN: Duration = Duration::from_secs(5 * 60);

/// Counts the early pings of a connection.
#[derive(Debug)]
pub(crate) struct Strikes {
    interval_min: Duration,
    last: Option<Instant>,
    count: u32,
}

impl Strikes {
    /// `interval_min` is the value of `--grpc-keepalive-min-time`.
    pub(crate) fn new(interval_min: Duration) -> Strikes {
        let interval_min = match interval_min {
            Duration::ZERO => PING_INTERVAL_MIN,
            given => given,
        };
        Strikes {
            // Allow 10% slack, because pings sent at exactly the permitted rate arrive with some jitter.
            interval_min: interval_min - interval_min / 10,
            last: None,
            count: 0,
        }
    }

    /// Records a ping, and returns true if the connection must end. A ping that follows a response is never early,
    /// because clients use such pings to measure the bandwidth-delay product.
    pub(crate) fn ping(&mut self, now: Instant, sent_since_last: bool) -> bool {
        let gap = self
            .last
            .replace(now)
            .map(|last| now.saturating_duration_since(last));
        let is_early = !sent_since_last && gap.is_some_and(|gap| gap < self.interval_min);
        self.count = if is_early { self.count + 1 } else { 0 };
        self.count > STRIKES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_three_early_pings_in_a_row_end_a_connection() {
        // Columns: the flag in seconds, gaps between pings in milliseconds, whether responses are being sent, and which
        // ping ends the connection.
        for (flag, gaps, has_sent, fatal) in [
            (5, &[1000][..], false, Some(3)),
            (5, &[4000], false, Some(3)),
            (0, &[200_000], false, Some(3)),
            (5, &[5000], false, None),
            (5, &[4990], false, None),
            (5, &[8000, 2000], false, None),
            (5, &[1], true, None),
        ] {
            let (mut strikes, mut now) = (Strikes::new(Duration::from_secs(flag)), Instant::now());
            let found = gaps.iter().cycle().take(100).position(|gap| {
                now += Duration::from_millis(*gap);
                strikes.ping(now, has_sent)
            });
            assert_eq!(found, fatal, "{flag} {gaps:?}");
        }
    }
}
