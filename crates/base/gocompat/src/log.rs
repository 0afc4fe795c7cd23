//! Log lines as plain data, so that code without I/O can produce them and leave formatting and writing to a [`Log`].

use std::borrow::Cow;
use std::panic::Location;

use types::{LogIndex, Revision, Term};

/// The severity of a log line. The levels follow those of zap, etcd's logging library.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Details for debugging.
    Debug,
    /// Normal operation.
    Info,
    /// A warning that is hidden when logging to a terminal, such as production advice or details of another warning.
    MinorWarn,
    /// Needs the attention of an operator, but not at once.
    Warn,
    /// Something failed.
    Error,
    /// The member stops.
    Fatal,
}

/// The value of a log field. Each type is formatted as etcd's logging library (zap) would format it.
#[derive(Clone, Debug, PartialEq)]
pub enum LogValue {
    /// Text.
    Text(String),
    /// A signed number.
    Int(i64),
    /// An unsigned number.
    Uint(u64),
    /// A truth value.
    Bool(bool),
    /// A list of texts.
    List(Vec<String>),
    /// A duration, printed as Go prints a `time.Duration`.
    Span(std::time::Duration),
}

/// A line for the server log. Use etcd's exact message wherever scripts might search for it.
#[derive(Clone, Debug, PartialEq)]
pub struct LogLine {
    /// The severity.
    pub level: Level,
    /// The text.
    pub msg: Cow<'static, str>,
    /// Names and values, in the order in which they are printed.
    pub fields: Vec<(&'static str, LogValue)>,
    /// The source location that logged the line.
    pub caller: &'static Location<'static>,
}

impl LogLine {
    /// A line without fields.
    #[track_caller]
    pub fn new(level: Level, msg: impl Into<Cow<'static, str>>) -> LogLine {
        LogLine {
            level,
            msg: msg.into(),
            fields: Vec::new(),
            caller: Location::caller(),
        }
    }

    /// An `info` line.
    #[track_caller]
    pub fn info(msg: impl Into<Cow<'static, str>>) -> LogLine {
        LogLine::new(Level::Info, msg)
    }

    /// A `warn` line.
    #[track_caller]
    pub fn warn(msg: impl Into<Cow<'static, str>>) -> LogLine {
        LogLine::new(Level::Warn, msg)
    }

    /// Adds a field.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: impl Into<LogValue>) -> LogLine {
        self.fields.push((name, value.into()));
        self
    }

    /// Adds the ID of a member or a cluster, in hexadecimal.
    #[must_use]
    pub fn with_id(self, name: &'static str, id: impl std::fmt::LowerHex) -> LogLine {
        self.with(name, format!("{id:x}"))
    }
}

/// A destination for log lines. Implementations must never block, and should count and drop lines when overloaded.
pub trait Log {
    /// Logs one line.
    fn log(&self, line: LogLine);
}

impl From<&str> for LogValue {
    fn from(text: &str) -> LogValue {
        LogValue::Text(text.to_owned())
    }
}

impl From<String> for LogValue {
    fn from(text: String) -> LogValue {
        LogValue::Text(text)
    }
}

impl From<i64> for LogValue {
    fn from(number: i64) -> LogValue {
        LogValue::Int(number)
    }
}

impl From<u64> for LogValue {
    fn from(number: u64) -> LogValue {
        LogValue::Uint(number)
    }
}

impl From<bool> for LogValue {
    fn from(value: bool) -> LogValue {
        LogValue::Bool(value)
    }
}

impl From<Vec<String>> for LogValue {
    fn from(list: Vec<String>) -> LogValue {
        LogValue::List(list)
    }
}

impl From<std::time::Duration> for LogValue {
    fn from(span: std::time::Duration) -> LogValue {
        LogValue::Span(span)
    }
}

impl From<LogIndex> for LogValue {
    fn from(index: LogIndex) -> LogValue {
        index.0.into()
    }
}

impl From<Term> for LogValue {
    fn from(term: Term) -> LogValue {
        term.0.into()
    }
}

impl From<Revision> for LogValue {
    fn from(revision: Revision) -> LogValue {
        revision.0.into()
    }
}
