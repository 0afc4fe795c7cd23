//! Makes large reads yield the CPU regularly, so that they don't delay small requests.
//!
//! When all cores are busy, a thread that wakes up may have to wait milliseconds for another thread's time slice to
//! end, and a single put wakes several threads. Large reads therefore work in short *turns* and yield in between. See
//! docs/decisions/large-reads.md.

use std::cell::Cell;
use std::thread;
use std::time::{Duration, Instant};

use super::pool::Work;

/// The shortest and longest turn.
const TURN_MIN: Duration = Duration::from_micros(150);
const TURN_MAX: Duration = Duration::from_millis(10);
/// Each turn lasts a third as long as the preceding yield took, so that other busy threads can't starve the read. With
/// a divisor of 1, two pool threads that yield to each other would take longer and longer turns.
const YIELD_DIVISOR: u32 = 3;

thread_local! {
    static TURN_END: Cell<Instant> = Cell::new(Instant::now());
    /// What was left of the turn when the previous job ended. The next job continues that turn.
    static TURN_LEFT: Cell<Duration> = const { Cell::new(TURN_MIN) };
}

/// Wraps a job for the pool of large reads. It yields between its reads of the data file.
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
