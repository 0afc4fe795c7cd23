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
    /// Where to continue, unless this is the last page.
    pub next: Option<[i64; 2]>,
    /// The revision of the last compaction, if that may have removed changes from the period.
    pub compacted: Option<i64>,
    /// The member's `--console-mask-prefixes` and `--console-mask-fields`, for values that the client gets elsewhere.
    pub masked: [Vec<String>; 2],
}

impl Page {
    /// The member's rules for secrets.
    pub fn mask(&self) -> Mask {
        Mask::new(&self.masked[0], &self.masked[1])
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

/// Compares two masked values in lines that begin with `+`, `-` or a space. If the old value is unknown, the new one is
/// shown with spaces.
pub fn difference(old: Option<&Value>, new: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    let mut add = |sign: char, text: &str| {
        let texts = text.lines().chain(text.is_empty().then_some(""));
        lines.extend(texts.map(|line| format!("{sign} {}", console_values::shorten(line, LINE_CHARS_MAX))));
    };
    let old_text = old.map(Value::text);
    let new_text = new.text();
    match (old, old_text.as_deref()) {
        (Some(old), Some(old_text)) if !old_text.is_empty() && !new_text.is_empty() => {
            let difference = console_values::compare(old, new);
            let is_all_noise = difference.fields.iter().all(|field| field.noise);
            for field in difference
                .fields
                .iter()
                .filter(|field| is_all_noise || !field.noise)
            {
                for (sign, text) in [('-', &field.before), ('+', &field.after)] {
                    match text {
                        Some(text) if text.trim_end().contains('\n') => {
                            add(
                                sign,
                                &format!("{}:\n  {}", field.path, text.trim_end().replace('\n', "\n  ")),
                            );
                        }
                        Some(text) => add(sign, &format!("{}: {text}", field.path)),
                        None => {}
                    }
                }
            }
            for line in &difference.lines {
                match line.op {
                    LineOp::Add => add('+', &line.text),
                    LineOp::Remove => add('-', &line.text),
                    LineOp::Same => add(' ', &line.text),
                    LineOp::Skip => add(' ', &format!("({})", line.text)),
                }
            }
            if difference.fields.is_empty() && difference.lines.is_empty() {
                add(' ', &format!("({})", difference.summary));
            }
        }
        _ => {
            let sides = [
                ('-', old_text.as_deref().unwrap_or_default()),
                (if old.is_some() { '+' } else { ' ' }, &new_text),
            ];
            sides
                .into_iter()
                .filter(|(_, text)| !text.is_empty())
                .for_each(|(sign, text)| add(sign, text));
        }
    }
    if let more @ 2.. = lines.len().saturating_sub(LINES_MAX) {
        lines.truncate(LINES_MAX);
        lines.push(format!("  ({more} more lines)"));
    }
    lines
}
