//! Decides when a client is sending HTTP/2 pings too often.
//!
//! The rule comes from grpc-go (internal/transport/http2_server.go handlePing). Under that rule, etcd disconnects even
//! some clients that respect `--grpc-keepalive-min-time`, so we are more lenient in two ways. First, we allow the same
//! ping rate whether or not a call is open, whereas etcd allows an idle client only one ping in two hours. Second, a
//! ping that arrives on time resets our count of early pings, whereas etcd keeps adding them up for as long as the
//! connection is quiet.

use std::time::{Duration, Instant};

/// How many pings in a row may arrive sooner than the minimum interval allows. One more ends the connection.
const STRIKES_MAX: u32 = 2;

/// The minimum time between pings if `--grpc-keepalive-min-time` is 0. In that case etcd sets no policy, so grpc-go's
/// default applies (internal/transport/defaults.go).
const PING_INTERVAL_MIN: Duration = Duration::from_secs(5 * 60);

/// Counts how many pings in a row a client has sent sooner than the minimum interval allows.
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

    /// Records a ping, and returns true if the client pings so often that its connection must be closed. If we have
    /// sent a response since the previous ping (`sent_since_last`), this ping never counts as too early, because
    /// clients ping after responses to measure the bandwidth-delay product.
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
        // Each case has `--grpc-keepalive-min-time` in seconds, the gaps between pings in milliseconds, whether the
        // server sends responses between the pings, and the index of the ping that ends the connection.
        for (flag, gaps, has_sent, fatal) in [
            (5, &[1000][..], false, Some(3)),
            (5, &[4000], false, Some(3)),
            (0, &[200_000], false, Some(3)),
            (5, &[5000], false, None),
            (5, &[4990], false, None),
            (5, &[8000, 2000], false, None),
            (5, &[1], true, None),
        ] {
            let mut strikes = Strikes::new(Duration::from_secs(flag));
            let mut now = Instant::now();
            let found = gaps.iter().cycle().take(100).position(|gap| {
                now += Duration::from_millis(*gap);
                strikes.ping(now, has_sent)
            });
            assert_eq!(found, fatal, "{flag} {gaps:?}");
        }
    }
}
