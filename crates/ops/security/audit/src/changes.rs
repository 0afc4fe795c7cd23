//! The messages of `mainstay history`. A member makes the rows for the changes that it still has, and the command makes
//! those from the backups.

use console_values::{LineOp, Mask, Value};
use serde::{Deserialize, Serialize};
use state_machine::author::Origin;

/// The gRPC method. It authenticates like `doctor`, and takes a [`Query`] in base64 from the metadata `query`. The
/// response is a [`Page`] as JSON.
pub const METHOD: &str = "/mainstay.Doctor/History";

/// Limits for the difference in one row.
const LINES_MAX: usize = 60;
const LINE_CHARS_MAX: usize = 1000;

/// Which changes to list.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Query {
    /// The key, or the start of a range.
    #[prost(bytes, tag = "1")]
    pub key: Vec<u8>,
    /// As in a range request.
    #[prost(bytes, tag = "2")]
    pub range_end: Vec<u8>,
    /// The start of the period, in Unix seconds.
    #[prost(int64, optional, tag = "3")]
    pub since: Option<i64>,
    /// The first second after the period.
    #[prost(int64, optional, tag = "4")]
    pub until: Option<i64>,
    /// Leaves out the puts.
    #[prost(bool, tag = "5")]
    pub only_deletions: bool,
    /// The most rows that the client wants.
    #[prost(uint64, tag = "6")]
    pub limit: u64,
    /// [`Page::next`] from the previous page.
    #[prost(int64, repeated, tag = "7")]
    pub before: Vec<i64>,
    /// Asks only for the last change of each of these keys, without a difference. The other fields are then ignored.
    #[prost(bytes, repeated, tag = "8")]
    pub last_of: Vec<Vec<u8>>,
}

/// A member's answer.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Page {
    /// Why there is no answer.
    pub error: Option<String>,
    /// The changes, newest first.
    pub rows: Vec<Row>,
    /// The revision and sub-revision before which to continue, unless this is the last page.
    pub next: Option<[i64; 2]>,
    /// The revision of the last compaction, if that may have removed changes from the period.
    pub compacted: Option<i64>,
    /// The member's `--console-mask-prefixes` and `--console-mask-fields`, for values that the client gets elsewhere.
    pub masked: [Vec<String>; 2],
}

impl Page {
    /// The member's rules for secrets.
    pub fn mask(&self) -> Mask {
        let [prefixes, fields] = &self.masked;
        Mask::new(prefixes, fields)
    }
}

/// One change of one key.
#[derive(Debug, Serialize, Deserialize)]
pub struct Row {
    /// The key.
    pub key: Vec<u8>,
    /// `None` if only the backups show that the key has disappeared at some time.
    pub revision: Option<i64>,
    /// The key's version after the change, or 0 for a deletion.
    pub version: i64,
    /// Who made the change, and when.
    pub origin: Origin,
    /// See [`difference`].
    pub difference: Vec<String>,
}

/// Describes the change that gave a key this `version`, in lines that begin with `+`, `-` or a space. The values must be
/// masked. `new` is `None` for a deletion, and `old` if the key didn't exist or its value is no longer known.
pub fn difference(version: i64, old: Option<&Value>, new: Option<&Value>) -> Vec<String> {
    let old_text = old.map(Value::text).unwrap_or_default();
    let new_text = new.map(Value::text).unwrap_or_default();
    let mut lines = Lines::default();
    match (old, new) {
        (Some(old), Some(new)) if !old_text.is_empty() && !new_text.is_empty() => lines.compare(old, new),
        // Without the overwritten value, we can't tell which lines are new.
        (None, _) if version > 1 => lines.add_lines(' ', &new_text),
        _ => {
            lines.add_lines('-', &old_text);
            lines.add_lines('+', &new_text);
        }
    }
    lines.shortened()
}

#[derive(Default)]
struct Lines(Vec<String>);

impl Lines {
    fn compare(&mut self, old: &Value, new: &Value) {
        let difference = console_values::compare(old, new);
        let is_all_noise = difference.fields.iter().all(|field| field.noise);
        for field in &difference.fields {
            if is_all_noise || !field.noise {
                self.add_field('-', &field.path, field.before.as_deref());
                self.add_field('+', &field.path, field.after.as_deref());
            }
        }
        for line in &difference.lines {
            match line.op {
                LineOp::Add => self.add('+', &line.text),
                LineOp::Remove => self.add('-', &line.text),
                LineOp::Same => self.add(' ', &line.text),
                LineOp::Skip => self.add(' ', &format!("({})", line.text)),
            }
        }
        if difference.fields.is_empty() && difference.lines.is_empty() {
            self.add(' ', &format!("({})", difference.summary));
        }
    }

    fn add_field(&mut self, sign: char, path: &str, text: Option<&str>) {
        let Some(text) = text else { return };
        if text.trim_end().contains('\n') {
            let indented = text.trim_end().replace('\n', "\n  ");
            self.add(sign, &format!("{path}:\n  {indented}"));
        } else {
            self.add(sign, &format!("{path}: {text}"));
        }
    }

    /// Adds at least one line, even for an empty text.
    fn add(&mut self, sign: char, text: &str) {
        if text.is_empty() {
            self.0.push(format!("{sign} "));
        }
        self.add_lines(sign, text);
    }

    fn add_lines(&mut self, sign: char, text: &str) {
        for line in text.lines() {
            let line = console_values::shorten(line, LINE_CHARS_MAX);
            self.0.push(format!("{sign} {line}"));
        }
    }

    fn shortened(mut self) -> Vec<String> {
        let excess = self.0.len().saturating_sub(LINES_MAX);
        // The remark takes a line too, so leaving out just one would gain nothing.
        if excess > 1 {
            self.0.truncate(LINES_MAX);
            self.0.push(format!("  ({excess} more lines)"));
            // Callers keep many rows, and a small compressed value can have a million lines.
            self.0.shrink_to_fit();
        }
        self.0
    }
}
