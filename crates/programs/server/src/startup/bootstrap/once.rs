//! Suppresses duplicate log lines from an operation that is retried many times.

use std::collections::BTreeSet;
use std::sync::Mutex;

use gocompat::log::{Log, LogLine};
use mutex::lock;

/// How many distinct lines we remember. Once the limit is reached, new lines are logged every time.
const LINES_MAX: usize = 256;

/// A logger that forwards each distinct line only once.
pub struct Once<'a> {
    log: &'a dyn Log,
    said: Mutex<BTreeSet<String>>,
}

impl<'a> Once<'a> {
    /// Wraps `log`.
    pub fn new(log: &'a dyn Log) -> Once<'a> {
        Once {
            log,
            said: Mutex::default(),
        }
    }

    fn is_new(&self, line: &LogLine) -> bool {
        let mut said = lock(&self.said);
        let text = format!("{} {:?}", line.msg, line.fields);
        said.len() >= LINES_MAX || said.insert(text)
    }
}

impl Log for Once<'_> {
    fn log(&self, line: LogLine) {
        if self.is_new(&line) {
            self.log.log(line);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Recorder(Mutex<Vec<LogLine>>);

    impl Log for Recorder {
        fn log(&self, line: LogLine) {
            lock(&self.0).push(line);
        }
    }

    #[test]
    fn a_repeated_line_is_logged_once() {
        let recorder = Recorder::default();
        let once = Once::new(&recorder);
        let line = |mode: u64| LogLine::warn("check file permission").with("mode", mode);
        for mode in [7, 7, 5, 7, 5] {
            once.log(line(mode));
        }
        once.log(LogLine::warn("check"));
        let said = lock(&recorder.0).len();
        assert_eq!(said, 3, "two modes and another text");
    }
}
