//! Compares two values, field by field for structured documents and line by line otherwise. For a masked part, the
//! result only reveals whether it changed.

use std::collections::BTreeMap;

use serde::Serialize;
use similar::{Algorithm, DiffTag};

use crate::node::Node;
use crate::text::{shorten, visible};
use crate::value::Value;
use crate::yaml;

/// Limits on a difference: the number of fields or lines, and their total size in bytes.
const ROWS_MAX: usize = 2000;
const BYTES_MAX: usize = 256 << 10;
/// The character limit for one line of a diff, and for a field's old or new content.
const ROW_CHARS_MAX: usize = 4000;
/// A field whose path is longer than this is compared as a whole. Comparing its children one by one would need a copy
/// of the long path for each child.
const PATH_BYTES_MAX: usize = 1000;
/// How many lines of each side are diffed, starting near the first change. Diffing takes quadratic time in this number.
const ALIGNED_LINES_MAX: usize = 3000;
/// The number of unchanged lines to show before and after a change.
const CONTEXT_LINES: usize = 3;
/// Fields that Kubernetes updates along with most other changes, and that are therefore listed last.
const NOISE: [&str; 7] = [
    "metadata.managedFields",
    "metadata.generation",
    "last-applied-configuration",
    ".observedGeneration",
    ".lastHeartbeatTime",
    ".lastUpdateTime",
    ".lastTransitionTime",
];

/// The changes from one value to another. They are listed either in `fields` or in `lines`, never in both.
#[derive(Debug, Default, Serialize)]
pub struct Difference {
    /// See [`summary`].
    pub summary: String,
    /// The changed fields of two documents.
    pub fields: Vec<FieldChange>,
    /// The changed lines, with some context around them, for values that aren't compared by field.
    pub lines: Vec<Line>,
    /// Whether the difference was truncated because of a size limit.
    pub cut: bool,
    #[serde(skip)]
    bytes: usize,
}

/// A field that was added, removed or changed.
#[derive(Debug, Serialize)]
pub struct FieldChange {
    /// The field's path, such as `spec.containers[web].image`.
    pub path: String,
    /// The old content as YAML.
    pub before: Option<String>,
    /// The new content as YAML.
    pub after: Option<String>,
    /// Whether this is a bookkeeping field that Kubernetes updates along with other changes.
    pub noise: bool,
}

/// A line of a comparison.
#[derive(Debug, Serialize)]
pub struct Line {
    /// Whether the line is in the old value, the new value or both.
    pub op: LineOp,
    /// The line without its line feed.
    pub text: String,
}

/// Whether a line of a diff is in the old value, the new value or both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LineOp {
    /// An unchanged line.
    Same,
    /// A line that is only in the old value.
    Remove,
    /// A line that is only in the new value.
    Add,
    /// A placeholder whose text says how many unchanged lines were left out.
    Skip,
}

/// All changes from `old` to `new`.
pub fn compare(old: &Value, new: &Value) -> Difference {
    let mut difference = outline(old, new);
    if difference.fields.is_empty() {
        difference.add_lines(&old.text(), &new.text());
    }
    difference
}

/// Describes the first change in one line, such as "spec.replicas: 3 → 5". It is cheaper than [`compare`] because it
/// doesn't diff lines.
pub fn summary(old: &Value, new: &Value) -> String {
    outline(old, new).summary
}

/// Computes the summary and the changed fields, but skips the more expensive line diff.
fn outline(old: &Value, new: &Value) -> Difference {
    let mut difference = Difference::default();
    if let (Some(a @ Node::Map(_)), Some(b @ Node::Map(_)))
    | (Some(a @ Node::List(_)), Some(b @ Node::List(_))) = (&old.tree, &new.tree)
    {
        difference.add_fields("", Some(a), Some(b));
        difference.add_fields(NOISE[0], old.managed_fields.as_ref(), new.managed_fields.as_ref());
    }
    difference.fields.sort_by_key(|field| field.noise);
    let short = |text: Option<&str>| text.map_or("(none)".to_string(), |text| shorten(text, 60));
    difference.summary = if let Some((first, rest)) = difference.fields.split_first() {
        let change = match (first.before.as_deref(), first.after.as_deref()) {
            (None, Some(after)) if after.contains('\n') => "added".to_string(),
            (_, None) => "removed".to_string(),
            (before, after) if short(before) == short(after) => "changed".to_string(),
            (before, after) => format!("{} → {}", short(before), short(after)),
        };
        match (
            shorten(&first.path, 120),
            rest.iter().filter(|field| !field.noise).count(),
        ) {
            (path, 0) => format!("{path}: {change}"),
            (path, more) => format!("{path}: {change}, and {more} more"),
        }
    } else {
        let a = old.text();
        let b = new.text();
        let same = a.lines().zip(b.lines()).take_while(|(a, b)| a == b).count();
        match (a.lines().nth(same), b.lines().nth(same)) {
            (None, None) if old.tree != new.tree && old.masked_count() > 0 => {
                "A masked part changed".to_string()
            }
            (None, None) if old.source != new.source => "Only spacing or encoding changed".to_string(),
            (None, None) => "No change".to_string(),
            (a, b) if same == 0 => format!("{} → {}", short(a), short(b)),
            (a, b) => format!("line {}: {} → {}", same + 1, short(a), short(b)),
        }
    };
    difference
}

impl Difference {
    /// Checks the limits before another row is added.
    fn has_room(&mut self) -> bool {
        let has_room = self.fields.len() + self.lines.len() < ROWS_MAX && self.bytes < BYTES_MAX;
        self.cut |= !has_room;
        has_room
    }

    /// Truncates and escapes a row's text, and counts its bytes towards the size limit.
    fn admit(&mut self, text: &str) -> String {
        let end = text
            .char_indices()
            .nth(ROW_CHARS_MAX)
            .map_or(text.len(), |(at, _)| at);
        self.cut |= end < text.len();
        self.bytes += end;
        visible(&text[..end])
    }

    fn add_fields(&mut self, path: &str, old: Option<&Node>, new: Option<&Node>) {
        if old == new || !self.has_room() {
            return;
        }
        let is_open = path.len() < PATH_BYTES_MAX;
        let mut pairs: BTreeMap<(usize, &str), [Option<&Node>; 2]> = BTreeMap::new();
        match (old, new) {
            (Some(Node::Map(a)), Some(Node::Map(b))) if is_open => {
                for (side, fields) in [a, b].into_iter().enumerate() {
                    for (name, node) in fields {
                        pairs.entry((0, name)).or_default()[side] = Some(node);
                    }
                }
            }
            (Some(Node::List(a)), Some(Node::List(b))) if is_open => {
                // Skip the common suffix, or an insertion would look like a change to all later items.
                let same = a
                    .iter()
                    .rev()
                    .zip(b.iter().rev())
                    .take_while(|(a, b)| a == b)
                    .count();
                for (side, items) in [a, b].into_iter().enumerate() {
                    for (index, node) in items[..items.len() - same].iter().enumerate() {
                        pairs.entry((index, "")).or_default()[side] = Some(node);
                    }
                }
            }
            _ => {
                let [before, after] = [old, new].map(|node| Some(self.admit(yaml::render(node?).trim_end())));
                let noise = path.starts_with(NOISE[0]) || NOISE.iter().any(|end| path.ends_with(end));
                let path = self.admit(path);
                self.fields.push(FieldChange {
                    path,
                    before,
                    after,
                    noise,
                });
            }
        }
        for ((index, name), [a, b]) in pairs.into_iter().filter(|(_, [a, b])| a != b) {
            let step = match (old, b.or(a).and_then(|item| item.text_of("name"))) {
                (Some(Node::List(_)), Some(name)) => format!("[{}]", shorten(name, 100)),
                (Some(Node::List(_)), None) => format!("[{index}]"),
                _ if path.is_empty() => shorten(name, 100),
                _ => format!(".{}", shorten(name, 100)),
            };
            self.add_fields(&format!("{path}{step}"), a, b);
        }
    }

    fn add_lines(&mut self, old: &str, new: &str) {
        if old == new {
            return;
        }
        let same = old.lines().zip(new.lines()).take_while(|(a, b)| a == b).count();
        let start = same.saturating_sub(CONTEXT_LINES);
        let [a, b] = [old, new].map(|text| {
            text.lines()
                .skip(start)
                .take(ALIGNED_LINES_MAX)
                .collect::<Vec<_>>()
        });
        let is_cut = a.len().max(b.len()) == ALIGNED_LINES_MAX;
        self.cut |= is_cut;
        let mut operations = similar::capture_diff_slices(Algorithm::Myers, &a, &b);
        // If the inputs were truncated, drop the changes at the end of the diff. The two inputs may have been cut at
        // different places, which would look like a change.
        while is_cut
            && operations.len() > 2
            && operations.pop_if(|last| last.tag() != DiffTag::Equal).is_some()
        {}
        let mut next = 0;
        for operation in similar::group_diff_ops(operations, CONTEXT_LINES).concat() {
            let (tag, removed, added) = operation.as_tag_tuple();
            if tag == DiffTag::Equal && start + removed.start > next {
                self.add(
                    LineOp::Skip,
                    &[&format!("{} unchanged lines", start + removed.start - next)],
                );
            }
            next = start + removed.end;
            if tag == DiffTag::Equal {
                self.add(LineOp::Same, &a[removed]);
            } else {
                self.add(LineOp::Remove, a.get(removed).unwrap_or_default());
                self.add(LineOp::Add, b.get(added).unwrap_or_default());
            }
        }
    }

    fn add(&mut self, op: LineOp, lines: &[&str]) {
        for line in lines {
            if self.has_room() {
                let text = self.admit(line);
                self.lines.push(Line { op, text });
            }
        }
    }
}
