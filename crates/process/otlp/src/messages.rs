//! The messages of the OpenTelemetry protocol that carry spans: `collector/trace/v1` and the packages that it uses. Only the
//! fields that a member sends or reads are here.

#![allow(missing_docs)] // The specification describes the fields.

use prost::{Message, Oneof};

/// The kind of a span within a process.
pub const INTERNAL: i32 = 1;
/// The kind of a span for a request from another process.
pub const SERVER: i32 = 2;

/// The status code of a span that failed.
pub const ERROR: i32 = 2;

/// The longest text in an attribute. Keys can have more than a megabyte.
const TEXT_BYTES_MAX: usize = 1024;

#[derive(Clone, PartialEq, Message)]
pub struct ExportRequest {
    #[prost(message, repeated, tag = "1")]
    pub resource_spans: Vec<ResourceSpans>,
}

#[derive(Clone, PartialEq, Message)]
pub struct ResourceSpans {
    #[prost(message, optional, tag = "1")]
    pub resource: Option<Resource>,
    #[prost(message, repeated, tag = "2")]
    pub scope_spans: Vec<ScopeSpans>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Resource {
    #[prost(message, repeated, tag = "1")]
    pub attributes: Vec<Attribute>,
}

#[derive(Clone, PartialEq, Message)]
pub struct ScopeSpans {
    #[prost(message, optional, tag = "1")]
    pub scope: Option<Scope>,
    #[prost(message, repeated, tag = "2")]
    pub spans: Vec<Span>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Scope {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub version: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct Span {
    #[prost(bytes = "vec", tag = "1")]
    pub trace_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub span_id: Vec<u8>,
    #[prost(string, tag = "3")]
    pub trace_state: String,
    #[prost(bytes = "vec", tag = "4")]
    pub parent_span_id: Vec<u8>,
    #[prost(fixed32, tag = "16")]
    pub flags: u32,
    #[prost(string, tag = "5")]
    pub name: String,
    #[prost(int32, tag = "6")]
    pub kind: i32,
    #[prost(fixed64, tag = "7")]
    pub start_unix_nanos: u64,
    #[prost(fixed64, tag = "8")]
    pub end_unix_nanos: u64,
    #[prost(message, repeated, tag = "9")]
    pub attributes: Vec<Attribute>,
    #[prost(message, optional, tag = "15")]
    pub status: Option<Status>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Status {
    #[prost(string, tag = "2")]
    pub message: String,
    #[prost(int32, tag = "3")]
    pub code: i32,
}

#[derive(Clone, PartialEq, Message)]
pub struct Attribute {
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(message, optional, tag = "2")]
    pub value: Option<AnyValue>,
}

#[derive(Clone, PartialEq, Message)]
pub struct AnyValue {
    #[prost(oneof = "Value", tags = "1, 2, 3")]
    pub value: Option<Value>,
}

#[derive(Clone, PartialEq, Oneof)]
pub enum Value {
    #[prost(string, tag = "1")]
    Text(String),
    #[prost(bool, tag = "2")]
    Flag(bool),
    #[prost(int64, tag = "3")]
    Number(i64),
}

#[derive(Clone, PartialEq, Message)]
pub struct ExportResponse {
    #[prost(message, optional, tag = "1")]
    pub partial_success: Option<PartialSuccess>,
}

#[derive(Clone, PartialEq, Message)]
pub struct PartialSuccess {
    #[prost(int64, tag = "1")]
    pub rejected_spans: i64,
    #[prost(string, tag = "2")]
    pub error_message: String,
}

impl Attribute {
    pub fn new(key: &str, value: impl Into<Value>) -> Attribute {
        let value = Some(value.into());
        Attribute {
            key: key.to_owned(),
            value: Some(AnyValue { value }),
        }
    }
}

impl From<&[u8]> for Value {
    /// Collectors reject texts that are not UTF-8, so invalid bytes are replaced.
    fn from(text: &[u8]) -> Value {
        let text = text.get(..TEXT_BYTES_MAX).unwrap_or(text);
        Value::Text(String::from_utf8_lossy(text).into_owned())
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Value {
        text.as_bytes().into()
    }
}

impl From<bool> for Value {
    fn from(flag: bool) -> Value {
        Value::Flag(flag)
    }
}

impl From<i64> for Value {
    fn from(number: i64) -> Value {
        Value::Number(number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encoded with the official library for Go, go.opentelemetry.io/proto/otlp v1.10.0.
    const REQUEST: &str = "0ab9010a180a160a0c736572766963652e6e616d6512060a0465746364129c010a0e0a0573636f706512\
        05312e322e331289010a100102030405060708090a0b0c0d0e0f10120801020304050607081a03613d622208090a0b0c0d0e0f102a05\
        72616e676530023901000000000000004102000000000000004a0a0a036b657912030a016b4a140a056c696d6974120b18ffffffffff\
        ffffffff014a0f0a096b6579735f6f6e6c79120210017a0812046c6174651802850101030000";
    const RESPONSE: &str = "0a06080312026e6f";

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn messages_are_encoded_as_by_the_official_library() {
        let id: Vec<u8> = (1..=16).collect();
        let span = Span {
            trace_id: id.clone(),
            span_id: id[..8].into(),
            trace_state: "a=b".to_owned(),
            parent_span_id: id[8..].into(),
            flags: 0x301,
            name: "range".to_owned(),
            kind: SERVER,
            start_unix_nanos: 1,
            end_unix_nanos: 2,
            attributes: vec![
                Attribute::new("key", "k"),
                Attribute::new("limit", -1),
                Attribute::new("keys_only", true),
            ],
            status: Some(Status {
                message: "late".to_owned(),
                code: ERROR,
            }),
        };
        let scope = Scope {
            name: "scope".to_owned(),
            version: "1.2.3".to_owned(),
        };
        let request = ExportRequest {
            resource_spans: vec![ResourceSpans {
                resource: Some(Resource {
                    attributes: vec![Attribute::new("service.name", "etcd")],
                }),
                scope_spans: vec![ScopeSpans {
                    scope: Some(scope),
                    spans: vec![span],
                }],
            }],
        };
        assert_eq!(hex(&request.encode_to_vec()), REQUEST);
        let response = ExportResponse {
            partial_success: Some(PartialSuccess {
                rejected_spans: 3,
                error_message: "no".to_owned(),
            }),
        };
        assert_eq!(hex(&response.encode_to_vec()), RESPONSE);
    }

    #[test]
    fn texts_are_valid_and_bounded() {
        assert_eq!(Value::from(&b"a\xff"[..]), Value::Text("a\u{fffd}".to_owned()));
        let long = "x".repeat(TEXT_BYTES_MAX + 1);
        assert_eq!(Value::from(&long[..]), Value::Text(long[1..].to_owned()));
    }
}
