//! Simulation runs that exercise backpressure, by setting tiny limits on writes in flight and on memory for clients.
//!
//! Under these limits, writes queue up, overtake writes from other connections, and are cancelled or refused. Large
//! reads are streamed in chunks, connections are evicted, and watchers have to wait for others on the same connection.

use std::time::Duration;

use crate::plan::Plan;

/// Whether this seed's run uses the tiny limits that exercise backpressure. The choice is independent of whether the
/// run has load bursts or mixes release lines.
pub fn is_overloaded(seed: u64) -> bool {
    matches!(seed % 11, 5 | 6)
}

/// A run's limits on writes in flight, client memory and connections.
pub struct Overload {
    /// The limit on the total cost of writes in flight. `None` unless the run is overloaded.
    pub write_window: Option<u64>,
    /// Each member's memory budget for clients, in bytes.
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

    /// The number of the connection that this client uses. Lease clients always use connection 0.
    pub fn connection(&self, client: usize) -> u64 {
        client as u64 % self.connections
    }

    /// Picks the deadline for a request that is part of a load burst. In overloaded runs, some deadlines are short
    /// enough to expire while the request waits in the write queue.
    pub fn deadline(&mut self, usual: Duration) -> Duration {
        match self.write_window.is_some() && self.rng.u8(0..4) == 0 {
            true => Duration::from_micros(self.rng.u64(50..3000)),
            false => usual,
        }
    }
}
