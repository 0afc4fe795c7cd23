//! The history of a key, comparisons between revisions, and the Watch page. Watching works by polling from a revision,
//! so the member keeps no state for it.

use std::collections::BTreeMap;

use console_values::Format;
use serde::Deserialize;
use serde_json::{Value as Json, json};
use types::{LeaseId, Revision};

use super::parts;
use super::store::{Change, Rev, Span, Store};
use crate::context::Context;
use crate::error::{Error, Kind};
use crate::wire::{Key, escape};

const HISTORY_ROWS_MAX: usize = 50;
/// Limits on the number of events in one response and on the total size of their keys. Further events are only counted.
const EVENTS_MAX: usize = 2000;
const EVENT_KEY_BYTES_MAX: usize = 256 << 10;
/// At most this many events in one response come with a summary of what changed.
const SUMMARIES_MAX: usize = 100;
/// Events that don't fit into a response are counted by prefix. These are the limits on the number of such prefixes and
/// on their length.
const COUNTED_PREFIXES_MAX: usize = 50;
const COUNTED_PREFIX_BYTES_MAX: usize = 512;

#[derive(Deserialize)]
pub(crate) struct HistoryRequest {
    key: Key,
    /// The paging cursor from the previous response, which says where to continue in the key's history.
    before: Option<Revision>,
}

#[derive(Deserialize)]
pub(crate) struct CompareRequest {
    key: Key,
    from: Revision,
    to: Option<Revision>,
    /// Edited text to compare with, instead of the value at `to`.
    text: Option<String>,
}

#[derive(Deserialize)]
pub(crate) struct WatchRequest {
    prefix: Option<Key>,
    key: Option<Key>,
    /// The first revision to report. If it is missing, the watch begins after the current revision.
    from: Option<Revision>,
}

/// The stored changes of a key, newest first.
pub(crate) fn history(context: &Context<'_>, request: HistoryRequest) -> Result<Json, Error> {
    let store = Store::new(context);
    let key = &request.key.0;
    let mut rows = Vec::new();
    let mut next = None;
    // Unlike a listing, this fails if the user may not read the key, or if a compaction has overtaken the cursor.
    if let Some(mut change) = store.change(key, request.before)? {
        rows.push(row(context, &store, &change, true)?);
        let earlier = Rev::new(Revision::ZERO, 0)..Rev::new(change.revision, 0);
        for rev in store.newest_changes(&Span::of_range(key, &[]), earlier, false, HISTORY_ROWS_MAX - 1) {
            if store.is_exhausted() {
                break;
            }
            change = store.read_change(rev)?;
            rows.push(row(context, &store, &change, true)?);
        }
        next = store.older(&change);
    }
    let compacted = Some(store.compact_revision()).filter(|revision| *revision > Revision::ZERO);
    let compacted = compacted.map(|at| json!({"revision": at, "time": parts::origin(context, at)["time"]}));
    Ok(json!({"rows": rows, "cursor": next, "compacted": compacted}))
}

pub(crate) fn compare(context: &Context<'_>, request: CompareRequest) -> Result<Json, Error> {
    let store = Store::new(context);
    let key = &request.key.0;
    let value = |put: Option<&Change>| put.map_or_else(|| store.decode(b"", b""), |put| store.value(put));
    let base = store.change(key, Some(request.from))?.filter(Change::is_put);
    let mut old = value(base.as_ref());
    let mut warnings = Vec::new();
    let new = if let Some(text) = &request.text {
        let source = old
            .editable()
            .map_err(|why| Error::new(Kind::Invalid, why))?
            .to_owned();
        if let Err(refusal) = store.complete(key, base.as_ref(), text) {
            warnings.push(refusal.message);
        } else if console_values::count_placeholders(text) < console_values::count_placeholders(&source) {
            warnings.push("The change removes or replaces a masked field.".to_owned());
        }
        // Compare the text with what the editor started from, and not with the stored value. Otherwise a user could
        // test guesses against a masked secret.
        old = store.decode(key, source.as_bytes());
        if old.format() == Format::Json
            && let Err(error) = serde_json::from_str::<serde::de::IgnoredAny>(text)
        {
            warnings.push(format!("The text is not valid JSON: {error}."));
        }
        if source.ends_with('\n') != text.ends_with('\n') {
            let verb = if text.ends_with('\n') {
                "adds a"
            } else {
                "removes the"
            };
            warnings.push(format!("The change {verb} line break at the end."));
        }
        let new = store.decode(key, text.as_bytes());
        if old.format() == Format::Yaml && new.format() != Format::Yaml {
            warnings.push("The edited text no longer looks like YAML.".to_owned());
        }
        new
    } else {
        let put = store.change(key, request.to)?.filter(Change::is_put);
        let expires = |put: &Change| put.lease != LeaseId::NONE;
        if let Some(put) = put
            .as_ref()
            .filter(|put| expires(put) != base.as_ref().is_some_and(expires))
        {
            let fate = if expires(put) {
                "expires with its lease"
            } else {
                "no longer expires"
            };
            warnings.push(format!(
                "With the value of revision {}, the key {fate}.",
                put.revision
            ));
        }
        value(put.as_ref())
    };
    let mut response = json!(console_values::compare(&old, &new));
    response["warnings"] = json!(warnings);
    Ok(response)
}

/// The changes since a revision, oldest first. Every change is either listed, counted in `omitted`, or covered by `gap`
/// because it was compacted.
pub(crate) fn watch(context: &Context<'_>, request: WatchRequest) -> Result<Json, Error> {
    let store = Store::new(context);
    request.key.iter().try_for_each(|key| store.check_key(&key.0))?;
    let is_single = request.key.is_some();
    let prefix = request.key.or(request.prefix).unwrap_or_default().0;
    let asked = request
        .from
        .filter(|from| *from > Revision::ZERO)
        .unwrap_or(store.revision() + 1);
    let from = asked.max(store.compact_revision());
    let mut listed = 0;
    let mut key_bytes = 0;
    let mut omitted = BTreeMap::new();
    let (changes, next) = store.changes(from, Revision::MAX, |key| {
        if !key.starts_with(&prefix) || is_single && key != prefix {
            return false;
        }
        if listed == EVENTS_MAX || key_bytes >= EVENT_KEY_BYTES_MAX {
            count_by_prefix(&mut omitted, key, &prefix);
            return false;
        }
        listed += 1;
        key_bytes += key.len();
        true
    })?;
    let mut events = Vec::new();
    for change in changes.iter().rev() {
        let mut event = row(
            context,
            &store,
            change,
            events.len() < SUMMARIES_MAX && !store.is_exhausted(),
        )?;
        event["key"] = json!(parts::key(&change.key));
        event["title"] = json!(console_values::title(&change.key));
        events.push(event);
    }
    events.reverse();
    let omitted = omitted
        .iter()
        .map(|(prefix, count)| json!({"prefix": escape(prefix), "count": count}));
    Ok(json!({
        "next": next,
        "more": next <= store.revision(),
        "gap": (asked < from).then(|| json!({"from": asked, "to": from - 1})),
        "events": events,
        "omitted": omitted.collect::<Vec<_>>(),
    }))
}

/// Counts an event that was omitted from the response. Events are grouped in `counts` by the key's folder one level
/// below the `watched` prefix, or under `watched` itself if there is no such folder or a limit is exceeded.
fn count_by_prefix(counts: &mut BTreeMap<Vec<u8>, u64>, key: &[u8], watched: &[u8]) {
    let end = parts::folder_end(key, watched.len() + 1, b"/").filter(|end| *end <= COUNTED_PREFIX_BYTES_MAX);
    let prefix = end.map(|end| &key[..end]);
    let prefix = prefix.filter(|prefix| counts.len() < COUNTED_PREFIXES_MAX || counts.contains_key(*prefix));
    *counts.entry(prefix.unwrap_or(watched).to_vec()).or_default() += 1;
}

fn row(context: &Context<'_>, store: &Store<'_>, change: &Change, has_summary: bool) -> Result<Json, Error> {
    let older = store.older(change);
    let previous = if has_summary && change.is_put() {
        store.replaced_by(change)?
    } else {
        None
    };
    let kind = match change.version {
        0 => "delete",
        1 => "create",
        _ => "update",
    };
    Ok(json!({
        "revision": change.revision,
        "kind": kind,
        "bytes": change.bytes(),
        "origin": parts::origin(context, change.revision),
        "summary": previous.map(|previous| console_values::summary(&store.value(&previous), &store.value(change))),
        "older": older,
    }))
}
