//! The names, numbers and types of the fields of Kubernetes objects.
//!
//! interop/kubernetes/schema generates `schema.txt`. Its lines are sorted, and have one of two forms:
//!
//! ```text
//! @API-VERSION/KIND MESSAGE
//! MESSAGE NUMBER:NAME:TYPE NUMBER:NAME:TYPE ...
//! ```
//!
//! A type may begin with `[]` (a list) or `{}` (a map). It may end with `?` (a zero value is left out) or `!` (a
//! missing value is `null`). A field without a name is a message whose fields appear in its parent.

use std::collections::BTreeMap;
use std::sync::LazyLock;

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let mut schema = Schema::default();
    for line in include_str!("schema.txt").lines().skip(1) {
        let (name, rest) = line.split_once(' ').unwrap_or((line, ""));
        if let Some(kind) = name.strip_prefix('@') {
            schema.kinds.insert(kind, rest);
            let kind = kind.rsplit('/').next().unwrap_or(kind);
            schema.resources.insert(plural(kind), kind);
        } else {
            schema
                .messages
                .insert(name, rest.split(' ').filter_map(Field::parse).collect());
        }
    }
    schema
});

#[derive(Default)]
struct Schema {
    kinds: BTreeMap<&'static str, &'static str>,
    resources: BTreeMap<String, &'static str>,
    messages: BTreeMap<&'static str, Vec<Field>>,
}

/// A field of a message.
pub(crate) struct Field {
    pub number: u64,
    pub name: &'static str,
    /// The name of a scalar type or of a message.
    pub element: &'static str,
    pub is_list: bool,
    pub is_map: bool,
    pub omits_zero: bool,
    pub is_null_if_missing: bool,
}

impl Field {
    fn parse(text: &'static str) -> Option<Field> {
        let (number, rest) = text.split_once(':')?;
        let (name, form) = rest.split_once(':')?;
        Some(Field {
            number: number.parse().ok()?,
            name,
            element: form.trim_matches(['[', ']', '{', '}', '?', '!']),
            is_list: form.starts_with('['),
            is_map: form.starts_with('{'),
            omits_zero: form.ends_with('?'),
            is_null_if_missing: form.ends_with('!'),
        })
    }
}

/// The name of the protobuf message for a Kubernetes kind.
pub(crate) fn message_of(api_version: &str, kind: &str) -> Option<&'static str> {
    SCHEMA
        .kinds
        .get(format!("{api_version}/{kind}").as_str())
        .copied()
}

/// The fields of a message. An unknown message has none.
pub(crate) fn fields_of(message: &str) -> &'static [Field] {
    SCHEMA.messages.get(message).map_or(&[], Vec::as_slice)
}

/// The kind of a resource, such as `Pod` for `pods`.
pub(crate) fn kind_of(resource: &str) -> Option<&'static str> {
    SCHEMA.resources.get(resource).copied()
}

fn plural(kind: &str) -> String {
    let kind = kind.to_ascii_lowercase();
    match kind.strip_suffix('y') {
        Some(stem) => format!("{stem}ies"),
        None if kind.ends_with('s') => kind + "es",
        None => kind + "s",
    }
}
