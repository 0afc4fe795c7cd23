//! The output format for `-w json`, which matches Go's encoding/json. Fields are named as in the .proto files, 64-bit
//! integers and enums are written as numbers, bytes are base64-encoded, and fields with a zero value are omitted.

use std::sync::LazyLock;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use prost_reflect::{DescriptorPool, DynamicMessage, SerializeOptions};
use serde_json::{Map, Value};
use types::LeaseId;

use crate::text::hex_lease_id;
use crate::{EXIT_ERROR, Failure};

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(api::DESCRIPTORS).expect("the descriptors are compiled in"));

/// Converts an encoded message of the API to JSON.
pub(crate) fn message(name: &str, encoded: &[u8]) -> Result<Value, Failure> {
    let name = format!("etcdserverpb.{name}");
    let descriptor = POOL
        .get_message_by_name(&name)
        .ok_or_else(|| Failure::new(EXIT_ERROR, format!("no message {name}")))?;
    let message = DynamicMessage::decode(descriptor, encoded).map_err(|error| {
        Failure::new(
            EXIT_ERROR,
            format!("the server's {name} cannot be decoded: {error}"),
        )
    })?;
    let options = SerializeOptions::new()
        .stringify_64_bit_integers(false)
        .use_proto_field_name(true)
        .use_enum_numbers(true);
    message
        .serialize_with_options(serde_json::value::Serializer, &options)
        .map_err(|error| Failure::new(EXIT_ERROR, error.to_string()))
}

/// A line of JSON. Escapes `<`, `>` and `&` as Go does.
pub(crate) fn line(value: &Value) -> String {
    value
        .to_string()
        .replace('<', "\\u003c")
        .replace('>', "\\u003e")
        .replace('&', "\\u0026")
}

/// Builds a JSON object with the header's fields at the top level, as in the lease responses of Go's client.
pub(crate) fn with_flat_header(header: &Value, fields: Vec<(&str, Value)>) -> Value {
    let mut out: Map<String, Value> = header.as_object().cloned().unwrap_or_default();
    for (name, value) in fields {
        out.insert(name.to_string(), value);
    }
    Value::Object(out)
}

/// Adds bytes to an object: as text under `name` if they are text, and otherwise in base64 under `name` with the suffix
/// `_base64`.
pub(crate) fn insert_bytes(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    let is_text = |text: &&str| !text.contains(|c: char| c.is_control() && !"\n\r\t".contains(c));
    match str::from_utf8(bytes).ok().filter(is_text) {
        Some(text) => object.insert(name.to_owned(), text.into()),
        None => object.insert(format!("{name}_base64"), BASE64.encode(bytes).into()),
    };
}

/// Rewrites a response from etcdctl's JSON for people and for `jq`. Keys and values become text where possible. IDs
/// become hexadecimal strings, which is how flags take them, and which no JSON parser rounds.
pub(crate) fn readable(value: Value) -> Value {
    let fields = match value {
        Value::Array(items) => return items.into_iter().map(readable).collect(),
        Value::Object(fields) => fields,
        other => return other,
    };
    let mut object = Map::new();
    for (name, value) in fields {
        let bytes = value.as_str().and_then(|text| BASE64.decode(text).ok());
        let value = match (name.as_str(), bytes, value.as_i64(), value.as_u64()) {
            ("key" | "value", Some(bytes), ..) => {
                insert_bytes(&mut object, &name, &bytes);
                continue;
            }
            ("lease", _, Some(id), _) => hex_lease_id(LeaseId(id)).into(),
            ("cluster_id" | "member_id", _, _, Some(id)) => format!("{id:x}").into(),
            _ => readable(value),
        };
        object.insert(name, value);
    }
    object.into()
}
