//! Renders log lines in the JSON and console formats of zap (etcd's logger), or in a short format for terminals.

use std::io;
use std::num::NonZeroU8;
use std::panic::Location;
use std::time::SystemTime;

use serde::Serialize;
use serde_json::Value;
use serde_json::ser::{Formatter, Serializer};
use time::OffsetDateTime;
use time::format_description::well_known::iso8601::{Config, EncodedConfig, Iso8601, TimePrecision};

/// The output format of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// One JSON object.
    Json,
    /// zap's text form: tabs separate time, level, source location, message and fields.
    Console,
    /// Just the level, message and fields, for reading in a terminal. zap has no such format.
    Short,
}

/// A line that is being written.
#[derive(Debug)]
pub struct Line {
    out: Vec<u8>,
    style: Style,
    has_fields: bool,
}

impl Line {
    /// Starts a log line. `caller` is the place in the source code that logged it.
    pub fn new(style: Style, level: &str, time: SystemTime, caller: &Location<'_>, text: &str) -> Line {
        let time = timestamp(time);
        let file = short(caller.file());
        let number = caller.line();
        let head = match style {
            Style::Json => {
                format!("{{\"level\":\"{level}\",\"ts\":\"{time}\",\"caller\":\"{file}:{number}\",\"msg\":")
            }
            Style::Console => format!("{time}\t{level}\t{file}:{number}\t{text}"),
            Style::Short => format!("{level}: "),
        };
        let mut line = Line {
            out: head.into_bytes(),
            style,
            has_fields: false,
        };
        if style != Style::Console {
            line.value(text);
        }
        line
    }

    /// Adds a field.
    pub fn field(&mut self, key: &str, value: &(impl Serialize + ?Sized)) {
        let start: &[u8] = match (self.style, self.has_fields) {
            (Style::Json, _) => b",",
            (Style::Console, false) => b"\t{",
            (Style::Short, false) => b" (",
            (Style::Console | Style::Short, true) => b", ",
        };
        self.out.extend_from_slice(start);
        self.has_fields = true;
        self.value(key);
        self.out
            .extend_from_slice(if self.style == Style::Json { b":" } else { b": " });
        self.value(value);
    }

    fn value(&mut self, value: &(impl Serialize + ?Sized)) {
        // Ignore the result: serialising into memory can't fail for our fields, which are strings, numbers or lists of
        // those.
        let _ = match self.style {
            Style::Json => serde_json::to_writer(&mut self.out, value),
            Style::Console => value.serialize(&mut Serializer::with_formatter(&mut self.out, Spaced)),
            Style::Short => match serde_json::to_value(value) {
                // Print plain strings as they are. A string with control characters could manipulate the terminal, so
                // it falls through to be escaped.
                Ok(Value::String(text)) if !text.contains(char::is_control) => {
                    self.out.extend_from_slice(text.as_bytes());
                    Ok(())
                }
                _ => value.serialize(&mut Serializer::with_formatter(&mut self.out, Spaced)),
            },
        };
    }

    /// Ends the line.
    pub fn finish(mut self) -> Vec<u8> {
        match self.style {
            Style::Short if self.has_fields => self.out.push(b')'),
            Style::Console if self.has_fields => self.out.push(b'}'),
            Style::Json => self.out.push(b'}'),
            _ => {}
        }
        self.out.push(b'\n');
        self.out
    }
}

/// Writes lists with a space after each comma, as in zap's text form.
struct Spaced;

impl Formatter for Spaced {
    fn begin_array_value<W: ?Sized + io::Write>(&mut self, writer: &mut W, first: bool) -> io::Result<()> {
        writer.write_all(if first { b"" } else { b", " })
    }
}

/// Shortens a source path to its last directory and file name, as zap does.
fn short(path: &str) -> &str {
    path.rmatch_indices('/')
        .nth(1)
        .map_or(path, |(at, _)| &path[at + 1..])
}

const MICROSECONDS: EncodedConfig = Config::DEFAULT
    .set_time_precision(TimePrecision::Second {
        decimal_digits: NonZeroU8::new(6),
    })
    .encode();

/// Formats a time in UTC with microseconds: `2006-01-02T15:04:05.000000Z`.
pub fn timestamp(time: SystemTime) -> String {
    let time = OffsetDateTime::from(time).format(&Iso8601::<MICROSECONDS>);
    time.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, UNIX_EPOCH};

    #[test]
    fn times_are_formatted_with_the_right_date() {
        // The expected values come from `date -u -d @N`.
        for (seconds, text) in [
            (0, "1970-01-01T00:00:00.000007Z"),
            (951_782_399, "2000-02-28T23:59:59.000007Z"),
            (951_782_400, "2000-02-29T00:00:00.000007Z"),
            (4_107_542_400, "2100-03-01T00:00:00.000007Z"),
        ] {
            let time = UNIX_EPOCH + Duration::from_secs(seconds) + Duration::from_micros(7);
            assert_eq!(timestamp(time), text);
        }
    }

    #[test]
    fn lines_are_written_in_all_forms() {
        let caller = Location::caller();
        let write = |style, with_fields| {
            let mut line = Line::new(style, "info", UNIX_EPOCH, caller, "a \"text\"\n");
            if with_fields {
                line.field("path", "a<b");
                line.field("urls", &["x", "y"]);
                line.field("n", &3);
            }
            String::from_utf8(line.finish()).unwrap()
        };
        let time = timestamp(UNIX_EPOCH);
        let place = format!("src/zap.rs:{}", caller.line());
        let json = format!(r#"{{"level":"info","ts":"{time}","caller":"{place}","msg":"a \"text\"\n""#);
        assert_eq!(write(Style::Json, false), format!("{json}}}\n"));
        assert_eq!(
            write(Style::Json, true),
            format!("{json},\"path\":\"a<b\",\"urls\":[\"x\",\"y\"],\"n\":3}}\n")
        );
        let plain = format!("{time}\tinfo\t{place}\ta \"text\"\n");
        assert_eq!(write(Style::Console, false), format!("{plain}\n"));
        assert_eq!(
            write(Style::Console, true),
            format!("{plain}\t{{\"path\": \"a<b\", \"urls\": [\"x\", \"y\"], \"n\": 3}}\n")
        );
        let short = r#"info: "a \"text\"\n""#;
        assert_eq!(write(Style::Short, false), format!("{short}\n"));
        assert_eq!(
            write(Style::Short, true),
            format!("{short} (path: a<b, urls: [\"x\", \"y\"], n: 3)\n")
        );
    }
}
