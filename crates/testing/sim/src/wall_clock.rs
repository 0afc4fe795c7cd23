//! Wall clock faults. A running member uses a monotonic clock, but it seeds its request IDs from the wall clock at
//! startup. These faults try to provoke duplicate IDs by making the wall clock jump between restarts, or show the same
//! time at every start.

use crate::coverage::Counter;
use crate::faults;
use crate::simulation::Simulation;

/// Request IDs wrap around after this many milliseconds, because their counter has 48 bits and each millisecond
/// accounts for 256 values.
const WRAP_MS: u64 = 1 << 40;

/// Some runs start shortly before request IDs wrap around. This is the longest time, in milliseconds, between such a
/// start and the wrap-around.
const LATE_MS: u64 = 30_000;

const HOUR_MS: i64 = 3_600_000;
const YEAR_MS: i64 = 365 * 24 * HOUR_MS;

/// Draws the wall-clock time at which a run begins, in Unix milliseconds. It is either a fixed time in 2023, the start
/// of 1970, or a time shortly before request IDs wrap around.
pub fn draw_start_time(rng: &mut fastrand::Rng) -> u64 {
    match rng.u8(0..12) {
        0 => 0,
        1 => WRAP_MS * rng.u64(1..3) - rng.u64(1..LATE_MS),
        _ => 1_700_000_000_000,
    }
}

/// Whether request IDs wrap around between two times of day.
pub fn wraps_around(from_ms: u64, to_ms: u64) -> bool {
    from_ms / WRAP_MS != to_ms / WRAP_MS
}

/// The time of day of a node when a process starts.
#[derive(Clone, Copy, Debug)]
pub enum WallClock {
    /// The true time plus this many milliseconds.
    Off(i64),
    /// The same Unix time in milliseconds at every start, as on a machine without a battery-backed clock.
    Begins(u64),
}

impl WallClock {
    pub fn unix_ms(self, right: u64) -> u64 {
        match self {
            WallClock::Off(by) => right.saturating_add_signed(by),
            WallClock::Begins(at) => at,
        }
    }
}

/// Arranges for request IDs to wrap around while the members are running. This applies to half of the runs that start
/// shortly before the wrap-around time. A process uses few IDs, so we set its clock to within a few milliseconds of
/// that time, and disable faults so that it isn't restarted first.
pub(crate) fn set_up(sim: &mut Simulation) {
    let next = sim.start_unix_ms.next_multiple_of(WRAP_MS);
    if next == 0 || next - sim.start_unix_ms > LATE_MS || sim.rng.bool() {
        return;
    }
    sim.faults.disable_all();
    for node in &mut sim.nodes {
        node.wall_clock = WallClock::Begins(next - sim.rng.u64(1..4));
    }
    sim.trace.count(Counter::RequestIdsExhausted);
}

/// Kills a node's process, and changes the wall clock that the node will have after it restarts.
pub(crate) fn set(sim: &mut Simulation, node_index: usize) {
    let rng = &mut sim.rng;
    let wall_clock = match rng.u8(0..8) {
        0 => WallClock::Off(0),
        1 => WallClock::Off(-rng.i64(1..HOUR_MS)),
        2 => WallClock::Off(rng.i64(1..HOUR_MS)),
        3 => WallClock::Off(-rng.i64(1..10 * YEAR_MS)),
        4 => WallClock::Off(rng.i64(1..10 * YEAR_MS)),
        _ => WallClock::Begins(sim.start_unix_ms),
    };
    let text = format!("the time of day of m{node_index} is set: {wall_clock:?}");
    faults::report(sim, Counter::WallClocksSet, text);
    sim.nodes[node_index].wall_clock = wall_clock;
    let mode = sim.faults.crash_mode(&mut sim.rng);
    faults::kill(sim, node_index, mode);
}
