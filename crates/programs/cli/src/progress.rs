//! Shows how far long work is. Writes only to a terminal, and only to standard error, so the output of a command stays
//! exact in a pipe.

use std::io::{IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::text::{bytes, duration};

/// Short work shows nothing.
const FIRST_AFTER: Duration = Duration::from_millis(500);
const EVERY: Duration = Duration::from_millis(200);

/// Whether the last line on the terminal is a progress line.
static IS_SHOWN: AtomicBool = AtomicBool::new(false);

/// Removes the progress line. Everything that prints a line calls this first.
pub(crate) fn clear() {
    if IS_SHOWN.swap(false, Ordering::Relaxed) {
        let _ = std::io::stderr().write_all(b"\r\x1b[K");
    }
}

/// The progress of one task. The line disappears when this value is dropped.
pub(crate) struct Progress {
    task: &'static str,
    /// Formats an amount.
    amount: fn(u64) -> String,
    done: u64,
    /// The expected amount, or 0 if it is unknown.
    total: u64,
    start: Instant,
    next: Instant,
    is_terminal: bool,
}

impl Progress {
    /// The progress of a task that reads or writes `total` bytes.
    pub(crate) fn of_bytes(task: &'static str, total: u64) -> Progress {
        Progress::new(task, bytes, total)
    }

    /// The progress of a task that copies keys.
    pub(crate) fn of_keys(task: &'static str) -> Progress {
        Progress::new(task, |count| format!("{count} keys"), 0)
    }

    fn new(task: &'static str, amount: fn(u64) -> String, total: u64) -> Progress {
        let start = Instant::now();
        Progress {
            task,
            amount,
            done: 0,
            total,
            start,
            next: start + FIRST_AFTER,
            is_terminal: std::io::stderr().is_terminal(),
        }
    }

    pub(crate) fn set_total(&mut self, total: u64) {
        self.total = total;
    }

    /// Counts a part of the work as done.
    pub(crate) fn add(&mut self, part: u64) {
        self.done += part;
        if !self.is_terminal {
            return;
        }
        let now = Instant::now();
        if now >= self.next {
            self.next = now + EVERY;
            IS_SHOWN.store(true, Ordering::Relaxed);
            let line = self.line(now - self.start);
            let _ = write!(std::io::stderr(), "\r\x1b[K{line}");
        }
    }

    fn line(&self, elapsed: Duration) -> String {
        let done = (self.amount)(self.done);
        if self.total <= self.done || self.done == 0 {
            return format!("{}: {done}", self.task);
        }
        let share = self.done as f64 / self.total as f64;
        let left = (elapsed.as_secs_f64() * (1.0 / share - 1.0)).ceil();
        let left = duration(Duration::from_secs(left as u64));
        let (total, percent) = ((self.amount)(self.total), (share * 100.0) as u64);
        format!("{}: {done} of {total}, {percent} %, {left} left", self.task)
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_shows_the_share_and_the_time_left() {
        let mut progress = Progress::of_bytes("copying", 4_000_000);
        progress.add(1_000_000);
        let line = |progress: &Progress| progress.line(Duration::from_secs(30));
        assert_eq!(line(&progress), "copying: 1.0 MB of 4.0 MB, 25 %, 1m30s left");
        progress.add(3_500_000);
        assert_eq!(line(&progress), "copying: 4.5 MB");
        let mut progress = Progress::of_keys("copying");
        progress.add(12);
        assert_eq!(line(&progress), "copying: 12 keys");
        progress.set_total(24);
        assert_eq!(line(&progress), "copying: 12 keys of 24 keys, 50 %, 30s left");
    }
}
