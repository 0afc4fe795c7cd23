//! Makes large reads yield the CPU regularly, so that they don't delay small requests.
//!
//! When all cores are busy, a thread that wakes up may have to wait milliseconds for another thread's time slice to
//! end, and a single put wakes several threads. Large reads therefore work in short *turns* and yield in between. See
//! docs/decisions/large-reads.md.

use std::cell::Cell;
use std::thread;
use std::time::{Duration, Instant};

use super::pool::Work;

/// The minimum and maximum time for which a large read runs before it yields the CPU.
const TURN_MIN: Duration = Duration::from_micros(150);
const TURN_MAX: Duration = Duration::from_millis(10);
/// After yielding the CPU, a large read runs for the time that the yield took, divided by this number. The read thus
/// keeps a share of the CPU even if other threads are busy.
///
/// The divisor must be above 1, or two pool threads that yield to each other would run for longer and longer turns.
const YIELD_DIVISOR: u32 = 3;

thread_local! {
    static TURN_END: Cell<Instant> = Cell::new(Instant::now());
    /// How much time the previous job on this thread had left before it would have yielded. The next job starts with
    /// that time.
    static TURN_LEFT: Cell<Duration> = const { Cell::new(TURN_MIN) };
}

/// Wraps a large-read job so that it regularly yields the CPU between its reads from the data file.
pub(super) fn job(work: impl FnOnce() + Send + 'static) -> Work {
    Box::new(|| {
        disk::call_before_reads(yield_if_due);
        TURN_END.set(Instant::now() + TURN_LEFT.get());
        yield_if_due();
        work();
        TURN_LEFT.set(TURN_END.get().saturating_duration_since(Instant::now()));
    })
}

fn yield_if_due() {
    let before = Instant::now();
    if before >= TURN_END.get() {
        thread::yield_now();
        let after = Instant::now();
        TURN_END.set(after + ((after - before) / YIELD_DIVISOR).clamp(TURN_MIN, TURN_MAX));
    }
}
