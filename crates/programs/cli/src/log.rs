//! Log lines on standard error, in the formats of etcd's tools: JSON for `etcdctl`, plain text for `etcdutl`.

use std::panic::Location;
use std::time::SystemTime;

use gocompat::zap::{Line, Style};
use serde_json::Value;

use crate::screen::{self, Stream};

/// The fields of a log line, in order.
pub(crate) type Fields<'a> = &'a [(&'a str, Value)];

/// Logs a JSON line as `etcdctl` does, unless standard error is a terminal, where we show a progress bar instead.
#[track_caller]
pub(crate) fn json_info(text: &str, fields: Fields<'_>) {
    if !Stream::Error.is_terminal() {
        write(Style::Json, "info", text, fields);
    }
}

/// Logs a line of `etcdutl`.
#[track_caller]
pub(crate) fn info(text: &str, fields: Fields<'_>) {
    write(Style::Console, "info", text, fields);
}

/// Logs a warning of `etcdutl`.
#[track_caller]
pub(crate) fn warn(text: &str, fields: Fields<'_>) {
    write(Style::Console, "warn", text, fields);
}

/// Logs an error of `etcdutl`.
#[track_caller]
pub(crate) fn error(text: &str, fields: Fields<'_>) {
    write(Style::Console, "error", text, fields);
}

#[track_caller]
fn write(style: Style, level: &str, text: &str, fields: Fields<'_>) {
    let mut line = Line::new(style, level, SystemTime::now(), Location::caller(), text);
    for (name, value) in fields {
        line.field(name, value);
    }
    screen::write_error(&line.finish());
}
