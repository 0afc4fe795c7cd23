//! Overloaded runs, which exercise backpressure by making the write window and client memory tiny.
//!
//! Writes then queue up, overtake writes from other connections, and are cancelled or refused. Large reads are streamed
//! in chunks, connections are evicted, and watchers have to wait for others on the same connection.

use std::time::Duration;

use crate::plan::Plan;

/// Whether the run of a seed is overloaded. This is independent of busy runs and of mixed release lines.
pub fn is_overloaded(seed: u64) -> bool {
    matches!(seed % 11, 5 | 6)
}

/// The write queues and the connections of a run.
pub struct Overload {
    /// The limit on the total cost of writes in flight. `None` unless the run is overloaded.
    pub write_window: Option<u64>,
    /// The client memory of each member.
    pub memory_bytes: usize,
    /// The limit on unsent watch bytes per connection. `None` unless the run is overloaded.
    pub watch_bytes_max: Option<usize>,
    /// The clients share this many connections to each front thread.
    connections: u64,
    rng: fastrand::Rng,
}

impl Overload {
    pub fn draw(plan: &Plan) -> Overload {
        let mut rng = plan.rng("overload");
        let write_window = 1 << rng.u32(0..3);
        let is_short = is_overloaded(plan.seed) && rng.u8(0..4) > 0;
        Overload {
            write_window: is_overloaded(plan.seed).then_some(write_window),
            memory_bytes: if is_short {
                rng.usize(16 << 10..64 << 10)
            } else {
                1 << 30
            },
            watch_bytes_max: is_overloaded(plan.seed).then_some(64 << (plan.seed / 11 % 6)),
            connections: rng.u64(1..6),
            rng,
        }
    }

    /// The connection of a client. Lease clients use the number 0.
    pub fn connection(&self, client: usize) -> u64 {
        client as u64 % self.connections
    }

    /// The deadline for a burst request. In overloaded runs, some are short enough to expire in the write queue.
    pub fn deadline(&mut self, usual: Duration) -> Duration {
        match self.write_window.is_some() && self.rng.u8(0..4) == 0 {
            true => Duration::from_micros(self.rng.u64(50..3000)),
            false => usual,
        }
    }
}
