//! Formats keys, ranges and clients for display. Text is escaped, and key names that are themselves secrets are masked.

use std::hash::{DefaultHasher, Hash, Hasher};

use serde_json::{Value, json};
use usage_stats::{Client, KeyRange};

use crate::wire::{Id, Key, escape};

pub(super) fn key_text(key: &[u8]) -> String {
    match console_values::has_secret_name(key) {
        true => escape(usage_stats::prefix::of(key)) + "‹masked›",
        false => escape(key),
    }
}

/// The JSON form of a key or prefix. It includes the exact bytes, unless the key name is itself a secret.
pub(super) fn key(key: &[u8]) -> Value {
    match console_values::has_secret_name(key) {
        true => json!({"text": key_text(key), "b64": null}),
        false => json!(Key(key.to_vec().into())),
    }
}

pub(super) fn prefix_name(prefix: &[u8]) -> String {
    match prefix {
        [] => "(no prefix)".to_owned(),
        _ => key_text(prefix),
    }
}

pub(crate) fn range(range: &KeyRange) -> String {
    match range {
        KeyRange::Key(key) => key_text(key),
        KeyRange::Prefix(prefix) if prefix.is_empty() => "all keys".to_owned(),
        KeyRange::Prefix(prefix) => format!("all of {}", key_text(prefix)),
        KeyRange::From(key) => format!("all from {}", key_text(key)),
        KeyRange::Between(key, end) => format!("from {} to {}", key_text(key), key_text(end)),
    }
}

/// Replaces secret key names by their prefix and a `*`, so that [`range`] still shows them as masked.
pub(super) fn remove_secrets(range: &mut KeyRange) {
    let keys = match range {
        KeyRange::Key(key) | KeyRange::Prefix(key) | KeyRange::From(key) => vec![key],
        KeyRange::Between(key, end) => vec![key, end],
    };
    for key in keys
        .into_iter()
        .filter(|key| console_values::has_secret_name(key))
    {
        key.truncate(usage_stats::prefix::of(key).len());
        key.push(b'*');
    }
}

pub(super) fn client_id(client: &Client) -> Id {
    let mut hasher = DefaultHasher::new();
    client.hash(&mut hasher);
    Id(hasher.finish())
}

/// Escapes a text for display. Returns `None` if the text is empty.
pub(super) fn text(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| escape(text.as_bytes()))
}

pub(super) fn client(client: &Client) -> Value {
    json!({
        "id": client_id(client),
        "label": text(&client.to_string()),
        "user": text(&client.user),
        "address": client.address,
        "agent": text(&client.agent),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_for_another_member_has_no_token_and_looks_the_same() {
        let between = |name| {
            let [key, end] =
                console_values::SECRET_NAME_PREFIXES.map(|prefix| format!("{prefix}{name}").into_bytes());
            KeyRange::Between(key, end)
        };
        let mut sent = between("to/ken");
        remove_secrets(&mut sent);
        assert_eq!(sent, between("*"));
        assert_eq!(range(&sent), range(&between("to/ken")));
    }
}
