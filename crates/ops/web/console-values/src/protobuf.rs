//! Decodes the protobuf form of Kubernetes objects into the tree of their JSON form.
//!
//! The decoder is deliberately stricter than protobuf requires. Kubernetes writes fields in ascending order and never
//! repeats a singular field, so we reject anything else. Otherwise a damaged tag or length could move a secret into a
//! field that isn't masked.

use base64::prelude::{BASE64_STANDARD, Engine};
use prost::encoding::decode_varint;

use crate::node::{DEPTH_MAX, NODES_MAX, Node};
use crate::schema::{self, Field};
use crate::text;

/// The first bytes of an object (Kubernetes: apimachinery/pkg/runtime/serializer/protobuf).
pub(crate) const MAGIC: &[u8] = b"k8s\0";

/// A message name that the schema lacks, so that all fields are unknown.
const UNKNOWN_MESSAGE: &str = "";

// Protobuf's wire types, which are the low three bits of a tag.
const VARINT: u64 = 0;
const FIXED_64: u64 = 1;
const LENGTH_DELIMITED: u64 = 2;
const FIXED_32: u64 = 5;

/// Decodes a Kubernetes object, and also returns whether we know its kind. Unknown fields are named by their field
/// numbers. Returns `None` if the object is damaged or too large.
pub(crate) fn decode(bytes: &[u8]) -> Option<(Node, bool)> {
    let mut decoder = Decoder {
        fields_left: NODES_MAX,
    };
    let envelope = decoder.split(bytes.strip_prefix(MAGIC)?)?;
    let names = decoder.split(single(&envelope, 1)?.bytes()?)?;
    let api_version = single(&names, 1)?.text()?;
    let kind = single(&names, 2)?.text()?;
    let message = schema::message_of(&api_version, &kind);
    let object = single(&envelope, 2)?.bytes()?;
    let mut fields = decoder.message(message.unwrap_or(UNKNOWN_MESSAGE), object, 0)?;
    fields.insert(0, ("kind".to_string(), Node::Text(kind)));
    fields.insert(0, ("apiVersion".to_string(), Node::Text(api_version)));
    Some((Node::Map(fields), message.is_some()))
}

/// The content of a field.
#[derive(Clone, Copy)]
enum Wire<'a> {
    Int(i64),
    Bytes(&'a [u8]),
}

impl<'a> Wire<'a> {
    fn int(self) -> Option<i64> {
        let Wire::Int(value) = self else { return None };
        Some(value)
    }

    fn bytes(self) -> Option<&'a [u8]> {
        let Wire::Bytes(bytes) = self else { return None };
        Some(bytes)
    }

    fn text(self) -> Option<String> {
        Some(String::from_utf8_lossy(self.bytes()?).into_owned())
    }
}

/// The field with this number, if there is exactly one.
fn single<'a>(fields: &[(u64, Wire<'a>)], number: u64) -> Option<Wire<'a>> {
    let mut found = fields.iter().filter(|field| field.0 == number);
    let first = found.next()?;
    found.next().is_none().then_some(first.1)
}

struct Decoder {
    fields_left: usize,
}

impl Decoder {
    /// Counts one field against the limit, or returns `None` if the object has too many.
    fn spend(&mut self) -> Option<()> {
        self.fields_left = self.fields_left.checked_sub(1)?;
        Some(())
    }

    /// The fields of a message, with their numbers.
    fn split<'a>(&mut self, mut rest: &'a [u8]) -> Option<Vec<(u64, Wire<'a>)>> {
        let mut fields: Vec<(u64, Wire<'a>)> = Vec::new();
        while !rest.is_empty() {
            self.spend()?;
            let tag = decode_varint(&mut rest).ok()?;
            let wire = match tag & 7 {
                VARINT => Wire::Int(decode_varint(&mut rest).ok()? as i64),
                FIXED_64 => Wire::Bytes(rest.split_off(..8)?),
                LENGTH_DELIMITED => {
                    let len = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
                    Wire::Bytes(rest.split_off(..len)?)
                }
                FIXED_32 => Wire::Bytes(rest.split_off(..4)?),
                _ => return None,
            };
            let number = tag >> 3;
            let number_min = fields.last().map_or(1, |(previous, _)| *previous);
            if number < number_min {
                return None;
            }
            fields.push((number, wire));
        }
        Some(fields)
    }

    fn message(&mut self, name: &str, bytes: &[u8], depth: usize) -> Option<Vec<(String, Node)>> {
        if depth > DEPTH_MAX {
            return None;
        }
        let known = schema::fields_of(name);
        let stored = self.split(bytes)?;
        let mut fields = Vec::new();
        for group in stored.chunk_by(|a, b| a.0 == b.0) {
            let (number, first) = group[0];
            let is_zero = matches!(group, [(_, Wire::Int(0) | Wire::Bytes([]))]);
            let Some(field) = known.iter().find(|field| field.number == number) else {
                let node = match group.len() {
                    1 if is_zero => continue,
                    1 => self.unknown(first, depth),
                    _ => Node::List(group.iter().map(|item| self.unknown(item.1, depth)).collect()),
                };
                fields.push((number.to_string(), node));
                continue;
            };
            match self.field(field, group, depth)? {
                Node::Map(inline) if field.name.is_empty() => fields.extend(inline),
                _ if field.omits_zero && is_zero && !field.is_list => {}
                node => fields.push((field.name.to_string(), node)),
            }
        }
        for field in known.iter().filter(|field| field.is_null_if_missing) {
            if !field.name.is_empty() && stored.iter().all(|other| other.0 != field.number) {
                self.spend()?;
                fields.push((field.name.to_string(), Node::Null));
            }
        }
        Some(fields)
    }

    /// Decodes a known field from `group`, which holds all its occurrences.
    fn field(&mut self, field: &Field, group: &[(u64, Wire<'_>)], depth: usize) -> Option<Node> {
        if field.is_list {
            let items = group
                .iter()
                .map(|item| self.element(field.element, item.1, depth));
            items.collect::<Option<_>>().map(Node::List)
        } else if field.is_map {
            let entries = group.iter().map(|entry| match self.split(entry.1.bytes()?)?[..] {
                [(1, name)] => Some((name.text()?, Node::Null)),
                [(1, name), (2, value)] => Some((name.text()?, self.element(field.element, value, depth)?)),
                _ => None,
            });
            entries.collect::<Option<_>>().map(Node::Map)
        } else {
            self.element(field.element, single(group, field.number)?, depth)
        }
    }

    fn element(&mut self, element: &str, wire: Wire<'_>, depth: usize) -> Option<Node> {
        Some(match element {
            "string" => Node::Text(wire.text()?),
            "bytes" => Node::Text(BASE64_STANDARD.encode(wire.bytes()?)),
            "int" => Node::Number(wire.int()?.into()),
            "bool" => Node::Bool(wire.int()? != 0),
            message if message.contains('.') => Node::Map(self.message(message, wire.bytes()?, depth + 1)?),
            special => self.special(special, wire.bytes()?)?,
        })
    }

    /// Decodes a type that has a custom JSON form, such as a time or a quantity.
    fn special(&mut self, element: &str, bytes: &[u8]) -> Option<Node> {
        let fields = self.split(bytes)?;
        let int = |number| single(&fields, number).map_or(Some(0), Wire::int);
        match element {
            "strings" => {
                let items = fields.iter().map(|item| item.1.text().map(Node::Text));
                items.collect::<Option<_>>().map(Node::List)
            }
            _ if fields.is_empty() => Some(Node::Null),
            "time" => text::timestamp(int(1)?).map(Node::Text),
            "microtime" => {
                let fraction = format!(".{:06}Z", int(2)? / 1000);
                Some(Node::Text(text::timestamp(int(1)?)?.replace('Z', &fraction)))
            }
            "quantity" => single(&fields, 1)?.text().map(Node::Text),
            // Field 1 says whether the value is the number in field 2 or the string in field 3.
            "intorstring" if int(1)? == 0 => Some(Node::Number(int(2)?.into())),
            "intorstring" => single(&fields, 3)?.text().map(Node::Text),
            _ => {
                let json = single(&fields, 1)?.bytes()?;
                self.fields_left = self.fields_left.checked_sub(crate::node::json_nodes_max(json))?;
                Some(Node::from_json(json).unwrap_or_else(|| Node::masked("", json)))
            }
        }
    }

    /// Decodes an unknown field by guessing its type. Bytes that are neither a message nor text are masked, because our
    /// masking rules can't check them for secrets.
    fn unknown(&mut self, wire: Wire<'_>, depth: usize) -> Node {
        let bytes = match wire {
            Wire::Int(value) => return Node::Number(value.into()),
            Wire::Bytes(bytes) => bytes,
        };
        let text = text::as_text(bytes);
        // Bytes that look like text starting with a line feed may really be a nested message. A line feed (0x0a) is
        // also the protobuf tag of a string in field 1.
        if text.is_none_or(|text| text.starts_with('\n'))
            && let Some(fields) = self.message(UNKNOWN_MESSAGE, bytes, depth + 1)
        {
            return Node::Map(fields);
        }
        text.map_or_else(|| Node::masked("", bytes), |text| Node::Text(text.to_string()))
    }
}
