//! A parsed JSON, YAML or protobuf document, represented as a tree. Secrets are replaced by masked nodes, which can be
//! compared with each other but never reveal their content.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde::{Serialize, Serializer};

use crate::text;

/// The maximum number of nodes in one document.
pub(crate) const NODES_MAX: usize = 100_000;
/// The deepest nesting in YAML and protobuf. The JSON parser has its own limit of 128.
pub(crate) const DEPTH_MAX: usize = 64;

/// A part of a document.
#[derive(PartialEq)]
pub(crate) enum Node {
    Null,
    Bool(bool),
    Number(serde_json::Number),
    Text(String),
    List(Vec<Node>),
    /// Fields in their stored order. Duplicate names are kept, so that each occurrence is checked for secrets.
    Map(Vec<(String, Node)>),
    Masked(Masked),
}

/// A secret, and the text that is shown in its place.
#[derive(PartialEq)]
pub(crate) struct Masked {
    pub shown: String,
    secret: Vec<u8>,
}

impl Node {
    /// Parses JSON. Returns `None` if it is invalid, or if an upper estimate of its number of nodes exceeds
    /// `NODES_MAX`.
    pub(crate) fn from_json(bytes: &[u8]) -> Option<Node> {
        if json_nodes_max(bytes) > NODES_MAX {
            return None;
        }
        serde_json::from_slice(bytes).ok()
    }

    /// Creates a masked node. It is displayed as the text in `before`, followed by a placeholder that reveals only the
    /// length of `secret`.
    pub(crate) fn masked(before: &str, secret: &[u8]) -> Node {
        let unit = if secret.len() == 1 { "byte" } else { "bytes" };
        Node::Masked(Masked {
            shown: format!("{before}‹masked, {} {unit}›", secret.len()),
            secret: secret.to_vec(),
        })
    }

    /// Masks the whole node.
    pub(crate) fn mask(&mut self) {
        *self = match &*self {
            Node::Masked(_) => return,
            Node::Text(text) => Node::masked("", text.as_bytes()),
            other => Node::masked("", &serde_json::to_vec(other).unwrap_or_default()),
        };
    }

    /// The fields of a map. Other nodes have none.
    pub(crate) fn fields(&self) -> &[(String, Node)] {
        match self {
            Node::Map(fields) => fields,
            _ => &[],
        }
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Node> {
        Some(&self.fields().iter().find(|field| field.0 == name)?.1)
    }

    pub(crate) fn get_mut(&mut self, name: &str) -> Option<&mut Node> {
        let Node::Map(fields) = self else { return None };
        Some(&mut fields.iter_mut().find(|field| field.0 == name)?.1)
    }

    /// The text of the field `name`. `None` if the field is missing, masked or not a string.
    pub(crate) fn text_of(&self, name: &str) -> Option<&str> {
        match self.get(name)? {
            Node::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Counts the scalars in this tree for which `wanted` returns true.
    pub(crate) fn count(&self, wanted: fn(&Node) -> bool) -> usize {
        match self {
            Node::List(items) => items.iter().map(|item| item.count(wanted)).sum(),
            Node::Map(fields) => fields.iter().map(|field| field.1.count(wanted)).sum(),
            scalar => usize::from(wanted(scalar)),
        }
    }

    pub(crate) fn masked_count(&self) -> usize {
        self.count(|node| matches!(node, Node::Masked(_)))
    }

    /// An estimate of the size of this tree in JSON or YAML, if its lines begin with `indent` spaces.
    pub(crate) fn rendered_bytes(&self, indent: usize) -> usize {
        let inner = |node: &Node| node.rendered_bytes(indent + 2);
        let content = match self {
            Node::List(items) => indent + items.iter().map(inner).sum::<usize>(),
            Node::Map(fields) => {
                let sizes = fields
                    .iter()
                    .map(|(name, node)| text::escaped_bytes(name) + inner(node));
                indent + sizes.sum::<usize>()
            }
            Node::Text(text) | Node::Masked(Masked { shown: text, .. }) => {
                // YAML's block style indents every line, but we only use it if that adds at most four times the text.
                let indentation = (text.matches('\n').count() * indent).min(4 * text.len());
                text::escaped_bytes(text) + indentation
            }
            _ => 0,
        };
        indent + content + r#""": "","#.len()
    }

    /// Sorts all maps by name, as kubectl does.
    pub(crate) fn sort(&mut self) {
        match self {
            Node::List(items) => items.iter_mut().for_each(Node::sort),
            Node::Map(fields) => {
                fields.sort_by(|a, b| a.0.cmp(&b.0));
                fields.iter_mut().for_each(|field| field.1.sort());
            }
            _ => {}
        }
    }
}

/// An upper limit for the number of nodes below the root of a JSON document.
pub(crate) fn json_nodes_max(bytes: &[u8]) -> usize {
    bytes
        .iter()
        .filter(|byte| matches!(byte, b',' | b'[' | b'{'))
        .count()
}

impl Serialize for Node {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Node::Null => out.serialize_unit(),
            Node::Bool(value) => value.serialize(out),
            Node::Number(number) => number.serialize(out),
            Node::Text(text) | Node::Masked(Masked { shown: text, .. }) => text.serialize(out),
            Node::List(items) => items.serialize(out),
            Node::Map(fields) => out.collect_map(fields.iter().map(|(name, node)| (name, node))),
        }
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Node, D::Error> {
        input.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Node, E> {
        Ok(Node::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Node, E> {
        Ok(Node::Number(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Node, E> {
        Ok(Node::Number(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Node, E> {
        Ok(serde_json::Number::from_f64(value).map_or(Node::Null, Node::Number))
    }

    fn visit_str<E>(self, value: &str) -> Result<Node, E> {
        Ok(Node::Text(value.to_string()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<Node, A::Error> {
        let items = std::iter::from_fn(|| input.next_element().transpose());
        items.collect::<Result<_, _>>().map(Node::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<Node, A::Error> {
        let fields = std::iter::from_fn(|| input.next_entry().transpose());
        fields.collect::<Result<_, _>>().map(Node::Map)
    }
}
