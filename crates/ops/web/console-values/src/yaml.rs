//! Reads plain YAML, and writes YAML in the style of kubectl. Aliases are never expanded.

use std::fmt::Write;

use yaml_rust2::parser::{Event, Parser};
use yaml_rust2::scanner::TScalarStyle;

use crate::node::{DEPTH_MAX, NODES_MAX, Node};
use crate::text::{is_deceptive, needs_escape};

/// Longer values are treated as plain text, because the parser may buffer a token for every byte before returning any.
const PARSED_BYTES_MAX: usize = NODES_MAX;

/// Parses a single YAML document that is a map or a list. Returns `None` for any other input, and for a document with
/// anchors or tags.
pub(crate) fn parse(text: &str) -> Option<Node> {
    if text.len() > PARSED_BYTES_MAX {
        return None;
    }
    let mut parser = Parser::new_from_str(text);
    // The first two events start the stream and the document.
    let mut events = std::iter::from_fn(|| Some(parser.next_token().ok()?.0)).skip(2);
    let node = read(events.next()?, &mut events, 0)?;
    let is_whole = events.nth(1)? == Event::StreamEnd;
    (is_whole && matches!(node, Node::Map(_) | Node::List(_))).then_some(node)
}

fn read(first: Event, events: &mut dyn Iterator<Item = Event>, depth: usize) -> Option<Node> {
    let mut node = match first {
        Event::Scalar(text, style, 0, None) => {
            let typed = (style == TScalarStyle::Plain).then(|| Node::from_json(text.as_bytes()));
            return Some(typed.flatten().unwrap_or(Node::Text(text)));
        }
        Event::SequenceStart(0, None) if depth < DEPTH_MAX => Node::List(Vec::new()),
        Event::MappingStart(0, None) if depth < DEPTH_MAX => Node::Map(Vec::new()),
        _ => return None,
    };
    loop {
        match (events.next()?, &mut node) {
            (Event::SequenceEnd | Event::MappingEnd, _) => return Some(node),
            (event, Node::List(items)) => items.push(read(event, events, depth + 1)?),
            (Event::Scalar(name, ..), Node::Map(fields)) => {
                fields.push((name, read(events.next()?, events, depth + 1)?));
            }
            _ => return None,
        }
    }
}

/// The YAML of a node. Unlike kubectl, it does not fold long lines.
pub(crate) fn render(node: &Node) -> String {
    let mut out = String::new();
    write_node(&mut out, node, 0);
    out
}

/// Writes a node as YAML, starting on the current line of `out`. Any further lines are indented by `indent` spaces.
fn write_node(out: &mut String, node: &Node, indent: usize) {
    match node {
        Node::Map(fields) if !fields.is_empty() => {
            for (name, value) in fields {
                pad(out, indent);
                write_text(out, name);
                let (separator, step) = match value {
                    Node::Map(inner) if !inner.is_empty() => (":\n", 2),
                    Node::List(inner) if !inner.is_empty() => (":\n", 0),
                    _ => (": ", 2),
                };
                out.push_str(separator);
                write_node(out, value, indent + step);
            }
            return;
        }
        Node::List(items) if !items.is_empty() => {
            for item in items {
                pad(out, indent);
                out.push_str("- ");
                write_node(out, item, indent + 2);
            }
            return;
        }
        Node::Text(text) => write_value(out, text, indent),
        Node::Masked(masked) => write_value(out, &masked.shown, indent),
        other => out.push_str(&serde_json::to_string(other).unwrap_or_default()),
    }
    out.push('\n');
}

fn pad(out: &mut String, indent: usize) {
    if out.ends_with('\n') {
        out.extend(std::iter::repeat_n(' ', indent));
    }
}

fn write_value(out: &mut String, text: &str, indent: usize) {
    let breaks = text.matches('\n').count();
    let is_block = breaks > 0
        // Avoid block style if indenting many short lines would multiply the size.
        && breaks * indent <= 4 * text.len()
        && !text.starts_with(char::is_whitespace)
        && !text.ends_with("\n\n")
        && !text.contains(needs_escape);
    if !is_block {
        return write_text(out, text);
    }
    out.push_str(if text.ends_with('\n') { "|" } else { "|-" });
    for line in text.lines() {
        out.push('\n');
        pad(out, if line.is_empty() { 0 } else { indent });
        out.push_str(line);
    }
}

fn write_text(out: &mut String, text: &str) {
    if text.contains(is_deceptive) || looks_typed(text) {
        for character in serde_json::to_string(text).unwrap_or_default().chars() {
            let _ = match is_deceptive(character) {
                true => write!(out, "\\U{:08X}", u32::from(character)),
                false => out.write_char(character),
            };
        }
    } else if text.starts_with(|first| " ,[]{}#&*!|>'\"%@`?".contains(first))
        || ["- ", "---", "..."].iter().any(|start| text.starts_with(start))
        || text == "-"
        || text.ends_with([' ', ':'])
        || text.contains(": ")
        || text.contains(" #")
    {
        let _ = write!(out, "'{}'", text.replace('\'', "''"));
    } else {
        out.push_str(text);
    }
}

/// Whether YAML 1.1 may read this string, without quotes, as another type.
fn looks_typed(text: &str) -> bool {
    const WORDS: &str = " ~ << = null true false yes no y n on off .inf .nan";
    let unsigned = text
        .strip_prefix(['+', '-'])
        .filter(|rest| rest.len() > 1)
        .unwrap_or(text);
    WORDS.split(' ').any(|word| unsigned.eq_ignore_ascii_case(word))
        || text.replace(['_', ':'], "").parse::<f64>().is_ok()
        || matches!(unsigned.as_bytes(), [b'0', b'x' | b'X' | b'o' | b'O' | b'b' | b'B', rest @ ..]
            if rest.iter().all(|byte| byte.is_ascii_hexdigit() || *byte == b'_'))
        || matches!(text.as_bytes(), [b'0'..=b'9', _, _, _, b'-', b'0'..=b'9', ..])
}
