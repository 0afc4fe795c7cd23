//! Overloaded runs: the write window and the client memory are tiny, so writes wait, overtake those of other connections, are
//! cancelled while they wait, and are refused. Reads are sent in pieces, and connections are evicted.
//! Watchers wait for the other watchers of their connection.

use std::time::Duration;

use crate::plan::Plan;

/// Whether the run of a seed is overloaded. This is independent of busy runs and of mixed release lines.
pub fn is_overloaded(seed: u64) -> bool {
    matches!(seed % 11, 5 | 6)
}

/// The write queues and the connections of a run.
pub struct Overload {
    /// The cost of the writes in flight. `None` unless the run is overloaded.
    pub write_window: Option<u64>,
    /// The client memory of each member.
    pub memory_bytes: usize,
    /// The unsent bytes of the watchers of a connection. `None` unless the run is overloaded.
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

    /// The deadline in this run of a request of a burst. Some end while the write is queued.
    pub fn deadline(&mut self, usual: Duration) -> Duration {
        match self.write_window.is_some() && self.rng.u8(0..4) == 0 {
            true => Duration::from_micros(self.rng.u64(50..3000)),
            false => usual,
        }
    }
}
