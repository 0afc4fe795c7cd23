//! Load bursts for "busy" simulation runs. In these runs, many extra clients send requests around the time of each
//! fault, and the disks and network are faster than usual. Only this much load makes a leader batch its proposals.

use std::time::Duration;

use api::clock::Instant;

/// The first seed used by campaigns (long series of runs). From this seed on, every second run is a busy run with load
/// bursts. Below it, only one in thirty is.
pub const CAMPAIGN_SEED_MIN: u64 = 1_000_000;

/// A burst begins this long before a fault.
const BEFORE_FAULT: Duration = Duration::from_millis(15);
/// A burst ends this long after a fault.
const AFTER_FAULT: Duration = Duration::from_millis(5);
/// The longest sync or message latency that counts as normal. Busy runs speed up normal latencies only, because longer
/// ones are injected faults.
const NORMAL_LATENCY_MAX: Duration = Duration::from_millis(2);
/// In busy runs, disks and the network are this many times faster than usual.
const SPEEDUP: u32 = 5;

/// The timing of the request bursts that extra clients send around each fault.
pub struct Bursts {
    /// The number of clients that send bursts. It is 0 unless the run is busy or overloaded.
    pub clients: usize,
    last_fault: Instant,
    next_fault: Instant,
}

impl Bursts {
    pub fn draw(seed: u64, mut rng: fastrand::Rng) -> Bursts {
        let is_busy = seed.is_multiple_of(if seed < CAMPAIGN_SEED_MIN { 30 } else { 2 });
        Bursts {
            clients: match (is_busy, crate::overload::is_overloaded(seed)) {
                (true, _) => rng.usize(16..128),
                (false, true) => rng.usize(16..48),
                (false, false) => 0,
            },
            last_fault: Instant::default(),
            next_fault: Instant::default(),
        }
    }

    pub fn fault_scheduled(&mut self, at: Instant) {
        self.last_fault = std::mem::replace(&mut self.next_fault, at);
    }

    /// The time until the next burst. It is zero during a burst.
    pub fn pause(&self, now: Instant) -> Duration {
        match now < self.last_fault + AFTER_FAULT {
            true => Duration::ZERO,
            false => self.next_fault.saturating_since(now + BEFORE_FAULT),
        }
    }

    /// Scales a sync or message latency for this run, given its `usual` value.
    pub fn latency(&self, usual: Duration) -> Duration {
        match self.clients > 0 && usual <= NORMAL_LATENCY_MAX {
            true => usual / SPEEDUP,
            false => usual,
        }
    }
}
