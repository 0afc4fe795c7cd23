//! Busy runs, in which many extra clients send a burst of requests around each fault, with fast disks and a fast
//! network. Only these runs put enough load on a leader to make it batch proposals.

use std::time::Duration;

use api::clock::Instant;

/// The first seed of a campaign. From here on every second seed is a busy run, compared with one in thirty below it.
pub const CAMPAIGN_SEED_MIN: u64 = 1_000_000;

/// A burst begins this long before a fault.
const BEFORE_FAULT: Duration = Duration::from_millis(15);
/// A burst ends this long after a fault.
const AFTER_FAULT: Duration = Duration::from_millis(5);
/// The longest normal sync or message latency. Anything slower is due to a fault and is not sped up.
const NORMAL_LATENCY_MAX: Duration = Duration::from_millis(2);
/// Disks and network are this many times as fast as in other runs.
const SPEEDUP: u32 = 5;

/// The bursts of a run.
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
