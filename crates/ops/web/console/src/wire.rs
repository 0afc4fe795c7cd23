//! The JSON forms of keys and IDs.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use types::LeaseId;

/// A key or a prefix in JSON. A response has both `text`, which is escaped for display, and `b64`, which holds the
/// exact bytes. A request may give either field or a plain string, and its text is taken literally, without unescaping.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key(pub Bytes);

/// An ID that is sent as a hexadecimal string, because JavaScript numbers hold only 53 bits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id(pub u64);

impl From<LeaseId> for Id {
    fn from(id: LeaseId) -> Id {
        Id(id.0 as u64)
    }
}

impl Serialize for Key {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map([
            ("text", escape(&self.0)),
            ("b64", URL_SAFE_NO_PAD.encode(&self.0)),
        ])
    }
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Key, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "a key must be a string, or have the field b64 or text")]
        enum Given {
            Exact { b64: String },
            Text { text: String },
            Plain(String),
        }
        Ok(Key(match Given::deserialize(deserializer)? {
            Given::Exact { b64 } => URL_SAFE_NO_PAD
                .decode(b64.trim_end_matches('='))
                .map_err(D::Error::custom)?
                .into(),
            Given::Text { text } | Given::Plain(text) => text.into(),
        }))
    }
}

impl Serialize for Id {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{:x}", self.0))
    }
}

impl<'de> Deserialize<'de> for Id {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Id, D::Error> {
        u64::from_str_radix(&String::deserialize(deserializer)?, 16)
            .map(Id)
            .map_err(D::Error::custom)
    }
}

/// Converts bytes to text for display. Invalid UTF-8, invisible characters and text-direction controls become visible
/// escapes, so that one key can't pose as another.
pub fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '"' | '\'' => text.push(c),
                _ if c.is_ascii_control() => text += &format!("\\x{:02x}", u32::from(c)),
                _ => text.extend(c.escape_debug()),
            }
        }
        text.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02x}")));
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_key_keeps_its_bytes_and_shows_deceptive_characters() {
        let key = Key(["/ä\"\\\n\u{202e}\u{200b}".as_bytes(), b"\xff"].concat().into());
        assert_eq!(json!(key)["text"], r#"/ä"\\\x0a\u{202e}\u{200b}\xff"#);
        assert_eq!(from_value::<Key>(json!(key)).unwrap(), key);
        assert_eq!(from_value::<Key>(json!("a\\x")).unwrap().0, "a\\x");
        assert!(from_value::<Key>(json!({"b64": "!", "text": "a"})).is_err());
    }
}
