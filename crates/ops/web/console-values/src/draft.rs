//! Lets a user edit a JSON or YAML document without seeing its secrets.
//!
//! The editor gets a [`Draft`]: the stored text, with a numbered placeholder such as `‹masked 1›` in place of each
//! masked field. When the user saves, `edit` puts the stored bytes back. Both steps work on the text rather
//! than on the parsed tree, so formatting and long numbers are preserved.

use std::ops::Range;

use serde::de::IgnoredAny;
use yaml_rust2::parser::{Event, Parser};
use yaml_rust2::scanner::{Marker, TScalarStyle};

use crate::node::Node;

/// How every placeholder begins.
pub(crate) const PLACEHOLDER_START: &str = "‹masked";
/// The limits for a document with secrets. Finding and replacing the secrets takes time in proportion to their product.
const BYTES_MAX: usize = 64 << 10;
const SECRETS_MAX: usize = 100;

/// The text of a document with placeholders for its secrets.
pub(crate) struct Draft {
    pub text: String,
    pub secrets: Vec<Secret>,
}

pub(crate) struct Secret {
    /// Where the stored text has the secret, including any quotes.
    pub range: Range<usize>,
    /// How the console displays the secret. For a URL with a password, this includes the part before the password.
    pub shown: String,
    pub placeholder: String,
}

/// The languages in which we can locate a secret.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Syntax {
    Json,
    Yaml,
}

impl Draft {
    /// Makes the draft of `source`, whose masked form is `tree`. Returns `None` unless every secret can be cut out.
    pub(crate) fn new(syntax: Syntax, source: &str, tree: &Node) -> Option<Draft> {
        if source.len() > BYTES_MAX
            || source.contains(PLACEHOLDER_START)
            || tree.masked_count() > SECRETS_MAX
            || matches!(tree, Node::Masked(_))
        {
            return None;
        }
        let mut found = Vec::new();
        let quote = match syntax {
            Syntax::Json => find_in_json(source, &mut 0, tree, &mut found).map(|()| "\""),
            Syntax::Yaml => {
                let mut parser = Parser::new_from_str(source);
                // The first two events start the stream and the document.
                let mut events = std::iter::from_fn(|| parser.next_token().ok()).skip(2);
                find_in_yaml(source, &mut events, tree, &mut found).map(|()| "")
            }
        }?;
        let mut text = String::new();
        let mut secrets = Vec::new();
        let mut end = 0;
        for (number, (range, shown)) in (1..).zip(found) {
            let placeholder = format!("{quote}{PLACEHOLDER_START} {number}›{quote}");
            text += source.get(end..range.start)?;
            text += &placeholder;
            end = range.end;
            secrets.push(Secret {
                range,
                shown: shown.to_owned(),
                placeholder,
            });
        }
        text += source.get(end..)?;
        // The masked view leaves out YAML comments, but the draft would have them, and one may well hold an old secret.
        let has_comment = text.split_whitespace().any(|word| word.starts_with('#'));
        (syntax == Syntax::Json || !has_comment).then_some(Draft { text, secrets })
    }
}

/// A secret's position in the source, and how it is displayed.
type Found<'a> = Vec<(Range<usize>, &'a str)>;

/// Finds the secrets of `node`, which is the next JSON value at or after the offset `at`, and moves `at` past it.
fn find_in_json<'a>(source: &str, at: &mut usize, node: &'a Node, found: &mut Found<'a>) -> Option<()> {
    // The source has already been parsed, so we can skip its separators without checking them.
    let skip_separators = |at: &mut usize| {
        *at += source.get(*at..)?.find(|c| !" \t\r\n,:".contains(c))?;
        Some(())
    };
    skip_separators(at)?;
    match node {
        Node::Map(fields) => {
            *at += 1;
            for (_, value) in fields {
                // The first call skips the field's name.
                find_in_json(source, at, &Node::Null, found)?;
                find_in_json(source, at, value, found)?;
            }
        }
        Node::List(items) => {
            *at += 1;
            items
                .iter()
                .try_for_each(|item| find_in_json(source, at, item, found))?;
        }
        _ => {
            let mut values = serde_json::Deserializer::from_str(source.get(*at..)?).into_iter::<IgnoredAny>();
            values.next()?.ok()?;
            let range = *at..*at + values.byte_offset();
            *at = range.end;
            if let Node::Masked(masked) = node {
                found.push((range, &masked.shown));
            }
            return Some(());
        }
    }
    // Skip the closing bracket.
    skip_separators(at)?;
    *at += 1;
    Some(())
}

/// Finds the secrets of `node`, which the next events describe. The parser only tells us where a scalar begins, so this
/// fails for a secret that is a map or a list, spans several lines, or has escapes.
fn find_in_yaml<'a>(
    source: &str,
    events: &mut dyn Iterator<Item = (Event, Marker)>,
    node: &'a Node,
    found: &mut Found<'a>,
) -> Option<()> {
    match (node, events.next()?) {
        (Node::Map(fields), _) => {
            for (_, value) in fields {
                events.next()?;
                find_in_yaml(source, events, value, found)?;
            }
            events.next()?;
        }
        (Node::List(items), _) => {
            items
                .iter()
                .try_for_each(|item| find_in_yaml(source, events, item, found))?;
            events.next()?;
        }
        (Node::Masked(masked), (Event::Scalar(text, style, ..), marker)) => {
            let written = match style {
                TScalarStyle::Plain => text,
                TScalarStyle::SingleQuoted if !text.contains('\'') => format!("'{text}'"),
                TScalarStyle::DoubleQuoted if !text.contains(['"', '\\']) => format!("\"{text}\""),
                _ => return None,
            };
            let lines = source.split_inclusive('\n').take(marker.line().checked_sub(1)?);
            let line_start: usize = lines.map(str::len).sum();
            let start = line_start + source[line_start..].char_indices().nth(marker.col())?.0;
            source[start..].strip_prefix(&written)?;
            found.push((start..start + written.len(), &masked.shown));
        }
        (Node::Masked(_), _) => return None,
        _ => {}
    }
    Some(())
}
