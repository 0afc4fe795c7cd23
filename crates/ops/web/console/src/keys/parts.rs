//! Pieces of JSON that several responses share.

use console_values::Value;
use serde_json::{Value as Json, json};
use types::Revision;

use super::store::{Change, Store};
use crate::context::Context;
use crate::wire::{Key, escape};

/// A value's text is truncated to this length, unless the user asks for all of it.
pub(super) const SHOWN_BYTES_MAX: usize = 64 << 10;
/// The length to which a value's text is truncated even if the user asks for all of it.
const WHOLE_BYTES_MAX: usize = 4 << 20;
const CUT_NOTE: &str =
    "The console shows only the first 4 MiB of a value. Use 'etcdctl get' to see all of it.";
/// Limits on the number of folders in a key's path, and on the length of their prefixes.
const PATH_STEPS_MAX: usize = 32;
const PATH_BYTES_MAX: usize = 4096;

pub(super) fn key(bytes: &[u8]) -> Key {
    Key(bytes.to_vec().into())
}

/// The JSON form of a value. `bytes` is its stored size.
pub(super) fn value(value: &Value, bytes: Option<usize>, is_whole: bool) -> Json {
    let mut text = value.text();
    let bytes_max = if is_whole {
        WHOLE_BYTES_MAX
    } else {
        SHOWN_BYTES_MAX
    };
    let end = (bytes_max..text.len()).find(|end| text.is_char_boundary(*end));
    text.truncate(end.unwrap_or(text.len()));
    json!({
        "format": value.format(),
        "label": value.label(),
        "text": text,
        "bytes": bytes,
        "cut": end.is_some(),
        "masked": value.masked_count(),
        "note": if is_whole && end.is_some() { Some(CUT_NOTE) } else { value.note() },
    })
}

/// The JSON form of the value that a put stored, or `None` if the change is a deletion.
pub(super) fn value_of(store: &Store<'_>, change: &Change) -> Option<Json> {
    change
        .is_put()
        .then(|| value(&store.value(change), change.bytes(), false))
}

/// The origin of a revision. Only the root user is shown the author's address and certificate.
pub(crate) fn visible_origin(context: &Context<'_>, revision: Revision) -> audit::Origin {
    let mut origin = context.member.authors().origin(revision);
    if !context.is_root() {
        (origin.address, origin.certificate) = (None, String::new());
    }
    origin
}

/// The JSON form of [`visible_origin`].
pub(super) fn origin(context: &Context<'_>, revision: Revision) -> Json {
    let origin = visible_origin(context, revision);
    let by = origin.author().map(|by| escape(by.as_bytes()));
    json!({"time": origin.unix_ms, "approximate": origin.is_approximate, "by": by, "cause": origin.cause.text()})
}

/// Returns the offset in `key` just past the first separator in `key[from..]`. Returns `None` if there is no separator
/// there, or if `separator` is empty.
pub(super) fn folder_end(key: &[u8], from: usize, separator: &[u8]) -> Option<usize> {
    let at = key
        .get(from..)?
        .windows(separator.len().max(1))
        .position(|window| window == separator)?;
    Some(from + at + separator.len())
}

/// The prefixes of a key that end with the separator.
pub(super) fn path(whole: &[u8], separator: &[u8]) -> Vec<Json> {
    let mut start = 0;
    let steps = std::iter::from_fn(|| {
        let end = folder_end(whole, start, separator).filter(|end| *end <= PATH_BYTES_MAX)?;
        let name = escape(&whole[std::mem::replace(&mut start, end)..end]);
        Some(json!({"name": name, "key": key(&whole[..end])}))
    });
    steps.take(PATH_STEPS_MAX).collect()
}
