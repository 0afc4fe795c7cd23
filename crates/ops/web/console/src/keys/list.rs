//! Lists and searches keys. Each call returns one page, and a cursor for the next.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};
use types::{LeaseId, Revision};

use super::parts;
use super::store::{Change, SENT_BYTE_COST, Span, Store, shortest_after};
use crate::context::Context;
use crate::error::{Error, Kind};
use crate::wire::{Key, escape};

const ROWS_DEFAULT: usize = 200;
const ROWS_MAX: usize = 500;
/// The size limit for values that are shown in a list. Larger values would take too long to decode and mask.
const PREVIEW_BYTES_MAX: usize = 4 << 10;
const SEPARATOR_BYTES_MAX: usize = 16;
const QUERY_BYTES_MAX: usize = 512;
/// The length of a search result's excerpt in characters, and how many of those characters may come before the match.
const EXCERPT_CHARS: usize = 160;
const EXCERPT_LEAD_CHARS: usize = 40;

#[derive(Deserialize)]
pub(crate) struct ListRequest {
    prefix: Option<Key>,
    /// The separator between the folders in a key, which is `/` by default. An empty separator gives a flat list.
    separator: Option<String>,
    revision: Option<Revision>,
    cursor: Option<String>,
    limit: Option<usize>,
}

#[derive(Deserialize)]
pub(crate) struct SearchRequest {
    /// Text to find in the name or the value. `*` matches anything, and ASCII letters match in either case.
    query: String,
    prefix: Option<Key>,
    values: Option<bool>,
    revision: Option<Revision>,
    cursor: Option<String>,
}

/// A key, or a prefix with the `count` of its keys.
#[derive(Default, Serialize)]
struct Row {
    key: Key,
    name: String,
    title: Option<String>,
    count: Option<i64>,
    bytes: Option<usize>,
    revision: Option<Revision>,
    version: Option<i64>,
    leased: bool,
    excerpt: Option<String>,
    /// The start of the value on one line, with any secrets masked.
    value: Option<String>,
    /// When the key was last written, if this member remembers that.
    changed_ms: Option<u64>,
}

impl Row {
    fn named(store: &Store<'_>, key: &[u8], name_start: usize) -> Row {
        store.spend(key.len() * SENT_BYTE_COST);
        Row {
            key: parts::key(key),
            name: escape(&key[name_start..]),
            ..Row::default()
        }
    }

    fn of(store: &Store<'_>, put: &Change, name_start: usize) -> Row {
        // Kubernetes objects have a title instead of a preview, because their first line is always the same.
        let title = console_values::title(&put.key);
        let has_preview = title.is_none() && put.bytes() <= Some(PREVIEW_BYTES_MAX);
        Row {
            title,
            value: has_preview.then(|| store.value(put).preview()).flatten(),
            changed_ms: store.time_of(put),
            bytes: put.bytes(),
            revision: Some(put.revision),
            version: Some(put.version),
            leased: put.lease != LeaseId::NONE,
            ..Row::named(store, &put.key, name_start)
        }
    }
}

/// Lists one level of the key tree. Counts come from the index, so the keys inside a folder are not read.
pub(crate) fn list(context: &Context<'_>, request: ListRequest) -> Result<Json, Error> {
    let store = Store::new(context);
    let at = store.resolve(request.revision)?;
    let prefix = request.prefix.unwrap_or_default().0;
    let separator = request.separator.as_deref().unwrap_or("/").as_bytes();
    check_length("separator", separator.len(), SEPARATOR_BYTES_MAX)?;
    let limit = request.limit.unwrap_or(ROWS_DEFAULT).clamp(1, ROWS_MAX);
    let mut rows = Vec::new();
    let mut next = Some(read_cursor(request.cursor)?);
    while let Some(start) = next.take_if(|_| rows.len() < limit && !store.is_exhausted()) {
        let mut folder = None;
        next = store.visit(&Span::of(&prefix).starting_at(start), at, |entry| {
            folder =
                parts::folder_end(entry.key, prefix.len(), separator).map(|end| Span::of(&entry.key[..end]));
            if folder.is_none() {
                rows.push(Row::of(&store, &entry.read()?, prefix.len()));
            }
            Ok(folder.is_none() && rows.len() < limit)
        })?;
        if let Some(folder) = folder {
            rows.push(Row {
                count: Some(store.count(&folder, at)),
                ..Row::named(&store, &folder.start, prefix.len())
            });
            next = None;
            if let Some(end) = folder.end {
                store.visit(&Span::of(&prefix).starting_at(end), at, |entry| {
                    next = Some(shortest_after(&folder.start, entry.key));
                    Ok(false)
                })?;
            }
        }
    }
    let whole = Span::of(&prefix);
    Ok(json!({
        "revision": at,
        "count": store.count(&whole, at),
        "restricted": context.check_read(&prefix, &whole.range_end().to_vec().into()).is_err(),
        "path": parts::path(&prefix, separator),
        "rows": rows,
        "cursor": next.map(|key| BASE64_URL_SAFE_NO_PAD.encode(key)),
    }))
}

/// Searches key names or, if `request.values` is set, the text of the values with any secrets hidden.
pub(crate) fn search(context: &Context<'_>, request: SearchRequest) -> Result<Json, Error> {
    let store = Store::new(context);
    let at = store.resolve(request.revision)?;
    let prefix = request.prefix.unwrap_or_default().0;
    check_length("search text", request.query.len(), QUERY_BYTES_MAX)?;
    let query = request.query.to_ascii_lowercase();
    let pattern: Vec<&str> = query.split('*').filter(|piece| !piece.is_empty()).collect();
    let mut rows = Vec::new();
    let mut searched = 0;
    let rest = Span::of(&prefix).starting_at(read_cursor(request.cursor)?);
    let next = store.visit(&rest, at, |entry| {
        searched += 1;
        store.spend(6 + (entry.key.len() + query.len()) / 16);
        if request.values == Some(true) {
            let put = entry.read()?;
            let text = store.value(&put).searchable_text();
            if let Some(offset) = find(&text, &pattern) {
                rows.push(Row {
                    excerpt: Some(excerpt(&text, offset)),
                    ..Row::of(&store, &put, 0)
                });
            }
        } else if find(&String::from_utf8_lossy(entry.key), &pattern).is_some() {
            rows.push(Row::of(&store, &entry.read()?, 0));
        }
        Ok(rows.len() < ROWS_DEFAULT)
    })?;
    Ok(json!({
        "revision": at,
        "rows": rows,
        "searched": searched,
        "count": store.count(&Span::of(&prefix), at),
        "cursor": next.map(|key| BASE64_URL_SAFE_NO_PAD.encode(key)),
    }))
}

/// If `text` contains all of `pieces` in order, returns the offset of the first piece.
fn find(text: &str, pieces: &[&str]) -> Option<usize> {
    let text = text.to_ascii_lowercase();
    let mut first = None;
    let mut end = 0;
    for piece in pieces {
        let start = end + text[end..].find(piece)?;
        first.get_or_insert(start);
        end = start + piece.len();
    }
    first.or(Some(0))
}

fn excerpt(text: &str, offset: usize) -> String {
    let lead = text[..offset].char_indices().rev().take(EXCERPT_LEAD_CHARS);
    let start = lead
        .take_while(|(_, c)| *c != '\n')
        .last()
        .map_or(offset, |(at, _)| at);
    console_values::shorten(
        text[start..].trim_start().lines().next().unwrap_or_default(),
        EXCERPT_CHARS,
    )
}

fn read_cursor(cursor: Option<String>) -> Result<Vec<u8>, Error> {
    let key = BASE64_URL_SAFE_NO_PAD.decode(cursor.unwrap_or_default());
    key.map_err(|_| Error::new(Kind::Invalid, "The cursor is malformed. Load the list again."))
}

fn check_length(name: &str, bytes: usize, bytes_max: usize) -> Result<(), Error> {
    match bytes <= bytes_max {
        true => Ok(()),
        false => Err(Error::new(
            Kind::Invalid,
            format!("The {name} can be at most {bytes_max} bytes long."),
        )),
    }
}
