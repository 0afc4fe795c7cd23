//! A progress line for long operations. It is drawn on standard error, and only if that is a terminal, so it never ends
//! up in piped output.

use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressState, ProgressStyle};

use crate::text::{bytes, duration};

/// The delay before the progress line appears, so that quick operations show none.
const FIRST_AFTER: Duration = Duration::from_millis(500);

/// We use a `MultiProgress` for a single bar because it can take the bar off the screen and show it again later.
static SCREEN: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);
static SHOWN: Mutex<Option<ProgressBar>> = Mutex::new(None);

/// Removes the progress line. Everything that prints a line calls this first.
pub(crate) fn clear() {
    show(None);
}

fn show(bar: Option<ProgressBar>) {
    let mut shown = SHOWN.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(previous) = shown.take() {
        SCREEN.remove(&previous);
        let _ = SCREEN.clear();
    }
    *shown = bar.map(|bar| SCREEN.add(bar));
}

/// The progress of one task. A total of 0 means that it is unknown. The line disappears when this value is dropped.
pub(crate) struct Progress(ProgressBar);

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
        let draw = move |state: &ProgressState, out: &mut dyn std::fmt::Write| {
            let text = describe(amount, state.pos(), state.len().unwrap_or(0), state.eta());
            let _ = write!(out, "{task}: {text}");
        };
        let style = ProgressStyle::with_template("{line}").expect("the template is valid");
        let bar = ProgressBar::hidden().with_style(style.with_key("line", draw));
        bar.set_length(total);
        Progress(bar)
    }

    pub(crate) fn set_total(&mut self, total: u64) {
        self.0.set_length(total);
    }

    /// Says how much of the work is done, and how much there is.
    pub(crate) fn set(&mut self, done: u64, total: u64) {
        self.set_total(total);
        self.0.set_position(done);
        // This shows the line if it is due.
        self.add(0);
    }

    /// Counts a part of the work as done.
    pub(crate) fn add(&mut self, part: u64) {
        if !SCREEN.is_hidden() && self.0.is_hidden() && self.0.elapsed() >= FIRST_AFTER {
            show(Some(self.0.clone()));
        }
        self.0.inc(part);
    }
}

fn describe(amount: fn(u64) -> String, done: u64, total: u64, left: Duration) -> String {
    if total <= done || done == 0 {
        return amount(done);
    }
    let percent = (done as f64 / total as f64 * 100.0) as u64;
    let left = duration(Duration::from_secs(left.as_secs().saturating_add(1)));
    format!("{} of {}, {percent} %, {left} left", amount(done), amount(total))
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
        let line = |done, total| describe(bytes, done, total, Duration::from_millis(89_500));
        assert_eq!(line(1 << 20, 4 << 20), "1 MiB of 4 MiB, 25 %, 1m30s left");
        assert_eq!(line(4_500_000, 4_000_000), "4.3 MiB");
        assert_eq!(line(4_500_000, 0), "4.3 MiB");
    }
}
