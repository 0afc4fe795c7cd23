//! The network between the nodes: decides which messages arrive, when, and how often.

use std::collections::BTreeSet;
use std::time::Duration;

/// The present state of the network.
#[derive(Clone, Debug)]
pub struct Network {
    /// The links that are cut, as `(from, to)` pairs of nodes. Each pair blocks only that direction.
    pub cut: BTreeSet<(usize, usize)>,
    /// The probability that a message is lost.
    pub loss: f64,
    /// The probability that a message is duplicated.
    pub duplicate: f64,
    /// The longest delay of an ordinary message. `slow` and `backlog` can delay a message further.
    pub delay_max: Duration,
    /// The probability that a message takes ten times as long.
    pub slow: f64,
    /// The probability that the transfer of a snapshot is cut off.
    pub snapshot_loss: f64,
    /// Half of the messages to this node are delayed by up to this long.
    pub backlog: Option<(usize, Duration)>,
}

impl Default for Network {
    fn default() -> Network {
        Network {
            cut: BTreeSet::new(),
            loss: 0.0,
            duplicate: 0.0,
            delay_max: Duration::from_millis(2),
            slow: 0.0,
            snapshot_loss: 0.0,
            backlog: None,
        }
    }
}

impl Network {
    /// The delays after which a message arrives: none if it is lost, two if it is duplicated.
    pub fn arrivals(&self, from: usize, to: usize, rng: &mut fastrand::Rng) -> Vec<Duration> {
        if self.cut.contains(&(from, to)) || rng.f64() < self.loss {
            return Vec::new();
        }
        let count = if rng.f64() < self.duplicate { 2 } else { 1 };
        let queued = match self.backlog {
            Some((node_index, most)) if node_index == to && rng.bool() => most.mul_f64(0.1 + 0.9 * rng.f64()),
            _ => Duration::ZERO,
        };
        (0..count).map(|_| queued + self.delay(rng)).collect()
    }

    pub fn delay(&self, rng: &mut fastrand::Rng) -> Duration {
        let delay = self.delay_max.mul_f64(0.1 + 0.9 * rng.f64());
        match rng.f64() < self.slow {
            true => delay * 10,
            false => delay,
        }
    }
}
