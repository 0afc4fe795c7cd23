//! The handle to the server log, its lines, and the queue behind it. The calling thread formats a line, and a separate
//! thread writes it. Callers never wait for the outputs: if the queue is full, lines are dropped and counted.

use std::fmt::Display;
use std::panic::Location;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use gocompat::log::{Level, LogLine, LogValue};
use gocompat::zap::{self, Style};
use serde::Serialize;

use crate::config::LogConfig;
use crate::sink::Sink;

/// The length of the queue in lines.
const LINES_MAX: usize = 8192;

/// The maximum time that `Log::flush` waits. Without a limit, it would hang if an output is a pipe that nobody reads.
const FLUSH_MAX: Duration = Duration::from_secs(2);
const FLUSH_RETRY: Duration = Duration::from_millis(5);

/// The name of a level in the server log.
fn name_of(level: Level) -> &'static str {
    match level {
        Level::Debug => "debug",
        Level::Info => "info",
        Level::MinorWarn | Level::Warn => "warn",
        Level::Error => "error",
        Level::Fatal => "fatal",
    }
}

enum Message {
    Line(Level, Vec<u8>),
    Flush(SyncSender<()>),
}

#[derive(Debug)]
struct Shared {
    level: Level,
    style: Style,
    queue: SyncSender<Message>,
    dropped: Arc<AtomicU64>,
    last_write: Arc<Mutex<Result<(), String>>>,
}

/// A handle to the server log. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct Log {
    shared: Arc<Shared>,
}

impl Log {
    /// Opens the outputs and starts the writer thread. The error texts are etcd's.
    pub fn start(config: &LogConfig) -> Result<Log, String> {
        let sink = Sink::open(&config.outputs, config.rotation)?;
        Log::with_sink(config, sink).map_err(|error| format!("cannot start the log thread: {error}"))
    }

    fn with_sink(config: &LogConfig, mut sink: Sink) -> std::io::Result<Log> {
        let (queue, lines) = sync_channel(LINES_MAX);
        let dropped = Arc::new(AtomicU64::new(0));
        let last_write = Arc::new(Mutex::new(Ok(())));
        let log = Log {
            shared: Arc::new(Shared {
                level: config.level,
                style: config.style,
                queue,
                dropped: dropped.clone(),
                last_write: last_write.clone(),
            }),
        };
        let style = config.style;
        let mut write = move |level, line: &[u8]| {
            let written = sink
                .write(level, line)
                .map_err(|error| gocompat::of_system(&error));
            *mutex::lock(&last_write) = written;
        };
        thread::Builder::new().name("log".into()).spawn(move || {
            // The loop ends when the last `Log` handle is dropped, which closes the channel.
            while let Ok(message) = lines.recv() {
                match message {
                    Message::Line(level, line) => write(level, &line),
                    Message::Flush(done) => drop(done.send(())),
                }
                match dropped.swap(0, Ordering::Relaxed) {
                    0 => {}
                    count => write(Level::Warn, &dropped_line(style, count)),
                }
            }
        })?;
        Ok(log)
    }

    /// Creates a log for use at startup, before the settings have been parsed. It writes JSON to standard error.
    pub fn early() -> Result<Log, String> {
        Log::start(&LogConfig {
            level: Level::Info,
            style: Style::Json,
            outputs: vec!["stderr".to_string()],
            rotation: None,
        })
    }

    /// Whether the latest line has reached every output.
    pub fn last_write(&self) -> Result<(), String> {
        mutex::lock(&self.shared.last_write).clone()
    }

    /// Starts a line of level debug.
    #[track_caller]
    pub fn debug(&self, text: &str) -> Line<'_> {
        self.line(Level::Debug, text)
    }

    /// Starts a line of level info.
    #[track_caller]
    pub fn info(&self, text: &str) -> Line<'_> {
        self.line(Level::Info, text)
    }

    /// Starts a line of level warn.
    #[track_caller]
    pub fn warn(&self, text: &str) -> Line<'_> {
        self.line(Level::Warn, text)
    }

    /// Starts a line of level error.
    #[track_caller]
    pub fn error(&self, text: &str) -> Line<'_> {
        self.line(Level::Error, text)
    }

    /// Starts a line of level fatal. The caller must flush the server log and exit.
    #[track_caller]
    pub fn fatal(&self, text: &str) -> Line<'_> {
        self.line(Level::Fatal, text)
    }

    /// Starts a line of any level.
    #[track_caller]
    pub fn line(&self, level: Level, text: &str) -> Line<'_> {
        self.line_from(level, text, Location::caller())
    }

    /// Starts a line that is attributed to the given source location instead of the caller's.
    pub fn line_from(&self, level: Level, text: &str, caller: &Location<'_>) -> Line<'_> {
        Line::new(self, level, SystemTime::now(), caller, text)
    }

    /// Whether lines of this level are written.
    pub fn is_on(&self, level: Level) -> bool {
        level >= self.shared.level
    }

    fn send(&self, level: Level, line: Vec<u8>) {
        match self.shared.queue.try_send(Message::Line(level, line)) {
            Ok(()) | Err(TrySendError::Disconnected(_)) => {}
            Err(TrySendError::Full(_)) => {
                self.shared.dropped.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Waits until all queued lines are written, up to a time limit.
    pub fn flush(&self) {
        let (done, wait) = sync_channel(1);
        let start = Instant::now();
        // Retry `try_send` until the time limit. A plain `send` could block forever on a full queue, which would keep
        // the process from exiting.
        while self.shared.queue.try_send(Message::Flush(done.clone())).is_err() {
            if start.elapsed() >= FLUSH_MAX {
                return;
            }
            thread::sleep(FLUSH_RETRY);
        }
        let _ = wait.recv_timeout(FLUSH_MAX.saturating_sub(start.elapsed()));
    }
}

impl gocompat::log::Log for Log {
    fn log(&self, line: LogLine) {
        let mut out = self.line_from(line.level, &line.msg, line.caller);
        for (name, value) in line.fields {
            out = match value {
                LogValue::Text(text) => out.text(name, text),
                LogValue::Int(number) => out.num(name, number),
                LogValue::Uint(number) => out.num(name, number),
                LogValue::Bool(value) => out.flag(name, value),
                LogValue::List(list) => out.list(name, list),
                LogValue::Span(span) => out.span(name, span),
            };
        }
        out.emit();
    }
}

/// A line being built. `emit` queues it. A line whose level is disabled costs nothing.
#[must_use = "a line is written by `emit`"]
#[derive(Debug)]
pub struct Line<'a> {
    log: &'a Log,
    level: Level,
    body: Option<zap::Line>,
}

impl<'a> Line<'a> {
    fn new(log: &'a Log, level: Level, time: SystemTime, caller: &Location<'_>, text: &str) -> Line<'a> {
        let body = log
            .is_on(level)
            .then(|| zap::Line::new(log.shared.style, name_of(level), time, caller, text));
        Line { log, level, body }
    }

    fn field(mut self, key: &str, value: &(impl Serialize + ?Sized)) -> Line<'a> {
        if let Some(body) = &mut self.body {
            body.field(key, value);
        }
        self
    }

    /// A text field.
    pub fn text(self, key: &str, value: impl AsRef<str>) -> Line<'a> {
        self.field(key, value.as_ref())
    }

    /// Adds a text field, formatted with the value's `Display` implementation.
    pub fn show(self, key: &str, value: impl Display) -> Line<'a> {
        match self.body {
            Some(_) => self.text(key, value.to_string()),
            None => self,
        }
    }

    /// Adds a duration field, formatted as Go prints durations.
    pub fn span(self, key: &str, value: Duration) -> Line<'a> {
        match self.body {
            Some(_) => self.text(key, gocompat::duration(value)),
            None => self,
        }
    }

    /// Adds a field named `error`.
    pub fn error(self, error: impl Display) -> Line<'a> {
        self.show("error", error)
    }

    /// A number field.
    pub fn num(self, key: &str, value: impl Into<i128>) -> Line<'a> {
        self.field(key, &value.into())
    }

    /// A boolean field.
    pub fn flag(self, key: &str, value: bool) -> Line<'a> {
        self.field(key, &value)
    }

    /// A list of texts.
    pub fn list<T: AsRef<str>>(self, key: &str, values: impl IntoIterator<Item = T>) -> Line<'a> {
        if self.body.is_none() {
            return self;
        }
        let values: Vec<T> = values.into_iter().collect();
        let texts: Vec<&str> = values.iter().map(AsRef::as_ref).collect();
        self.field(key, &texts)
    }

    /// Queues the line.
    pub fn emit(self) {
        if let Some(body) = self.body {
            self.log.send(self.level, body.finish());
        }
    }
}

fn dropped_line(style: Style, count: u64) -> Vec<u8> {
    let mut body = zap::Line::new(
        style,
        name_of(Level::Warn),
        SystemTime::now(),
        Location::caller(),
        "log lines were dropped, the outputs are too slow",
    );
    body.field("lines", &count);
    body.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(dir: &tempfile::TempDir, style: Style) -> (LogConfig, std::path::PathBuf) {
        let path = dir.path().join("log");
        let config = LogConfig {
            level: Level::Info,
            style,
            outputs: vec![path.to_string_lossy().into_owned()],
            rotation: None,
        };
        (config, path)
    }

    #[test]
    fn lines_reach_the_file_in_order_and_with_their_fields() {
        let dir = tempfile::tempdir().unwrap();
        let (config, path) = config(&dir, Style::Json);
        let log = Log::start(&config).unwrap();
        log.debug("not written").emit();
        log.info("first \"quoted\"\n")
            .text("name", "a\u{1}b")
            .num("count", 3)
            .flag("on", true)
            .list("urls", ["x", "y"])
            .emit();
        log.error("second").text("error", "oh").emit();
        log.flush();
        let text = std::fs::read_to_string(&path).unwrap();
        let lines: Vec<serde_json::Value> = text
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        assert_eq!(lines.len(), 2);
        assert_eq!(lines[0]["msg"], "first \"quoted\"\n");
        assert_eq!(lines[0]["name"], "a\u{1}b");
        assert_eq!(lines[0]["urls"], serde_json::json!(["x", "y"]));
        assert_eq!(lines[1]["level"], "error");
        let first = text.lines().next().unwrap();
        assert!(first.starts_with("{\"level\":\"info\",\"ts\":\"20"), "{first}");
        assert!(first.contains("Z\",\"caller\":\"src/log.rs:"), "{first}");
        assert!(
            first.ends_with("\"count\":3,\"on\":true,\"urls\":[\"x\",\"y\"]}"),
            "{first}"
        );
    }

    #[test]
    fn a_failed_write_is_remembered_although_another_output_works() {
        let dir = tempfile::tempdir().unwrap();
        let (mut config, _) = config(&dir, Style::Json);
        config.outputs.insert(0, "/dev/full".to_owned());
        let log = Log::start(&config).unwrap();
        assert_eq!(log.last_write(), Ok(()));
        log.warn("a line").emit();
        log.flush();
        assert_eq!(log.last_write(), Err("no space left on device".to_owned()));
    }

    #[test]
    fn console_lines_are_separated_by_tabs() {
        let dir = tempfile::tempdir().unwrap();
        let (config, path) = config(&dir, Style::Console);
        let log = Log::start(&config).unwrap();
        log.warn("hello").text("name", "x").num("n", 1).emit();
        log.flush();
        let text = std::fs::read_to_string(&path).unwrap();
        let parts: Vec<&str> = text.trim_end().split('\t').collect();
        assert_eq!(parts[1], "warn");
        assert_eq!(&parts[3..], ["hello", "{\"name\": \"x\", \"n\": 1}"]);
    }

    #[test]
    fn a_flush_returns_although_the_queue_stays_full() {
        let (queue, _unread) = sync_channel(0);
        let shared = Arc::new(Shared {
            last_write: Arc::new(Mutex::new(Ok(()))),
            level: Level::Info,
            style: Style::Json,
            queue,
            dropped: Arc::default(),
        });
        let (done, wait) = sync_channel(1);
        thread::spawn(move || {
            Log { shared }.flush();
            done.send(())
        });
        wait.recv_timeout(FLUSH_MAX * 30).unwrap();
    }

    #[test]
    fn a_stuck_output_drops_lines_and_does_not_block_callers() {
        let (sink, release) = Sink::stuck();
        let (config, _) = config(&tempfile::tempdir().unwrap(), Style::Json);
        let log = Log::with_sink(&config, sink).unwrap();
        for _ in 0..LINES_MAX + 100 {
            log.info("x").emit();
        }
        assert!(log.shared.dropped.load(Ordering::Relaxed) >= 99);
        let written = release();
        log.flush();
        let written = written.lock().unwrap();
        let text = String::from_utf8_lossy(&written);
        assert!(
            text.contains("log lines were dropped"),
            "no line says that lines are missing"
        );
    }
}
