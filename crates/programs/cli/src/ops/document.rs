//! The file format of `export` and `import`, as JSON and as YAML.
//!
//! ```yaml
//! prefix: "app/"
//! keys:
//!   - key: "app/greeting"
//!     value: "hello"
//!   - key: "app/logo"
//!     value_base64: "iVBORw0KGgo="
//! ```
//!
//! `import` also reads the output of `get -w json`, which people tend to have as a dump.
//!
//! In YAML, every scalar is taken as the text that it spells, so `value: 010` stores three bytes and `value: no` two.
//!
//! YAML that is cut off is often still valid. An export therefore begins with a comment that announces another one at its
//! end. Being comments, they bother neither older releases nor other tools, and a file that is written by hand needs none.

use std::io::{self, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value};
use yaml_rust2::parser::{Event, Parser};

use crate::json::insert_bytes;
use crate::terminal::{count, shown};

const HEADER: &str = "# Exported by Mainstay. Keep the last line, which shows that the file is complete.";
const TRAILER: &str = "# End of export.";
/// What the lines of a block scalar begin with in an export.
const BLOCK_INDENT: &str = "      ";
/// The depth of an entry in YAML, below the document and its list of keys. Anything deeper must be a scalar.
const ENTRY_DEPTH: usize = 2;

/// A key and its value.
pub(super) type Pair = (Vec<u8>, Vec<u8>);

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Document {
    /// What all keys begin with. A file that was written by hand need not say.
    pub(super) prefix: Option<String>,
    /// Sorted by key, without duplicates.
    pub(super) pairs: Vec<Pair>,
    /// Whether the file shows that it is complete, as JSON and the YAML of an export do.
    pub(super) has_end: bool,
}

#[derive(Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a list of keys, as 'mainstay export' writes it"
)]
struct Fields {
    prefix: Option<String>,
    keys: Vec<Item>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an entry with a key and a value")]
struct Item {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
}

impl Item {
    /// Decodes the entry, and checks that its key begins with the file's prefix.
    fn into_pair(self, prefix: &str) -> Result<Pair, String> {
        let key = text_or_base64("key", self.key, self.key_base64)?;
        if key.is_empty() {
            return Err("the key is empty".to_owned());
        } else if !key.starts_with(prefix.as_bytes()) {
            return Err(format!(
                "the key {} doesn't begin with the file's prefix, {}",
                shown(&key),
                shown(prefix.as_bytes())
            ));
        }
        Ok((key, text_or_base64("value", self.value, self.value_base64)?))
    }
}

/// The output of `get -w json`, which leaves out whatever is empty or zero.
#[derive(Deserialize)]
struct Dump {
    #[serde(rename = "header")]
    _header: IgnoredAny,
    #[serde(default)]
    kvs: Vec<DumpedKey>,
    #[serde(default)]
    more: bool,
}

#[derive(Deserialize)]
struct DumpedKey {
    key: String,
    value: Option<String>,
    lease: Option<IgnoredAny>,
}

impl Dump {
    /// Leaves out the keys with a lease, as `export` does, because they would never expire again.
    fn into_fields(mut self) -> Result<Fields, String> {
        if self.more {
            return Err(
                "this output of 'get' is incomplete, so repeat that command without --limit".to_owned(),
            );
        } else if !self.kvs.is_empty() && self.kvs.iter().all(|kv| kv.value.is_none()) {
            return Err(
                "this output of 'get' has no values, so repeat that command without --keys-only, or use 'export' if \
                 the values really are empty"
                    .to_owned(),
            );
        }
        let leased = self.kvs.extract_if(.., |kv| kv.lease.is_some()).count();
        if leased > 0 {
            note!("Leaving out {} with a lease.", count(leased, "key"));
        }
        let item = |kv: DumpedKey| Item {
            key: None,
            key_base64: Some(kv.key),
            value: None,
            value_base64: Some(kv.value.unwrap_or_default()),
        };
        let keys = self.kvs.into_iter().map(item).collect();
        Ok(Fields { prefix: None, keys })
    }
}

impl Document {
    /// Parses JSON if the text begins with a brace, and YAML otherwise. An error says what is wrong and where.
    pub(super) fn parse(bytes: &[u8]) -> Result<Document, String> {
        let text = str::from_utf8(bytes).map_err(|_| "the file is not UTF-8 text")?;
        let text = text.trim_start_matches('\u{feff}');
        let has_end = text.trim_start().starts_with('{') || find_end(text)?;
        let fields: Result<Fields, _> = match text.trim_start().chars().next() {
            None => return Err("the file is empty".to_owned()),
            Some('{') => match serde_json::from_str::<Dump>(text) {
                Ok(dump) => Ok(dump.into_fields()?),
                Err(_) => serde_json::from_str(text),
            },
            Some(_) => serde_json::from_value(parse_yaml(text)?),
        };
        let Fields { prefix, keys } = fields.map_err(|error| {
            // serde quotes a value of the wrong type, which may be a secret.
            let text = error.to_string();
            match text.rsplit_once(", expected ") {
                Some((_, what)) if text.starts_with("invalid type") => format!("expected {what}"),
                _ => text,
            }
        })?;
        let pairs = keys.into_iter().zip(1..).map(|(item, number)| {
            item.into_pair(prefix.as_deref().unwrap_or_default())
                .map_err(|problem| format!("entry {number}: {problem}"))
        });
        let mut pairs: Vec<Pair> = pairs.collect::<Result<_, _>>()?;
        pairs.sort();
        match pairs.windows(2).find(|two| two[0].0 == two[1].0) {
            Some(two) => Err(format!("the key {} appears twice", shown(&two[0].0))),
            None => Ok(Document {
                prefix,
                pairs,
                has_end,
            }),
        }
    }

    /// Writes one line for each key, so that two exports are easy to compare.
    pub(super) fn write_json(&self, out: &mut dyn Write) -> io::Result<()> {
        write!(
            out,
            "{{\n  \"prefix\": {},\n  \"keys\": [",
            Value::from(self.prefix.clone())
        )?;
        for (at, pair) in self.pairs.iter().enumerate() {
            let fields: Vec<_> = fields(pair)
                .iter()
                .map(|(name, text)| format!("\"{name}\": {text}"))
                .collect();
            write!(
                out,
                "{}\n    {{{}}}",
                if at > 0 { "," } else { "" },
                fields.join(", ")
            )?;
        }
        writeln!(out, "\n  ]\n}}")
    }

    pub(super) fn write_yaml(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "{HEADER}")?;
        if let Some(prefix) = &self.prefix {
            writeln!(out, "prefix: {}", quoted(prefix))?;
        }
        writeln!(out, "keys:{}", if self.pairs.is_empty() { " []" } else { "" })?;
        for pair in &self.pairs {
            for ((name, text), start) in fields(pair).iter().zip(["  - ", "    "]) {
                let text = text.as_str().unwrap_or_default();
                writeln!(
                    out,
                    "{start}{name}: {}",
                    block(text).unwrap_or_else(|| quoted(text))
                )?;
            }
        }
        writeln!(out, "{TRAILER}")
    }
}

/// Whether YAML has the end marker of an export. Fails if the text was evidently cut off.
fn find_end(text: &str) -> Result<bool, String> {
    let has = |marker| text.lines().any(|line| line.trim_end() == marker);
    if has(TRAILER) {
        return Ok(true);
    }
    // Version 1.1.0 wrote no markers, but none of its exports ends before a value or within a line of a block.
    let is_old_export = text.starts_with("prefix: \"") && text.contains("\"\nkeys:\n  - key");
    let last = text.lines().next_back().unwrap_or_default();
    let is_cut = match last.trim() {
        "value: |" | "value: |-" => true,
        _ if text.ends_with('\n') => false,
        "" | "value:" | "value_base64:" => true,
        _ => last.starts_with(BLOCK_INDENT),
    };
    match has(HEADER) || (is_old_export && is_cut) {
        true => Err(format!(
            "the export was cut off, so copy or export it again. If you know that it is complete, add the line \"{TRAILER}\""
        )),
        false => Ok(false),
    }
}

fn fields((key, value): &Pair) -> Map<String, Value> {
    let mut fields = Map::new();
    insert_bytes(&mut fields, "key", key);
    insert_bytes(&mut fields, "value", value);
    fields
}

fn text_or_base64(name: &str, text: Option<String>, base64: Option<String>) -> Result<Vec<u8>, String> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into_bytes()),
        (None, Some(base64)) => {
            (BASE64.decode(base64)).map_err(|_| format!("{name}_base64 is not valid base64"))
        }
        _ => Err(format!("it needs exactly one of {name} and {name}_base64")),
    }
}

/// Whether YAML parsers would reject the character, or take it for a line break (YAML 1.1, sections 5.1 and 5.4).
fn needs_escape(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}'
        )
}

/// A double-quoted YAML scalar, which is a JSON string with a few more escapes.
fn quoted(text: &str) -> String {
    let escape = |character| match needs_escape(character) {
        true => format!("\\u{:04x}", u32::from(character)),
        false => character.to_string(),
    };
    Value::from(text).to_string().chars().map(escape).collect()
}

/// A literal block scalar, for text of several lines. `None` if the text has white space that a block could lose.
fn block(text: &str) -> Option<String> {
    let body = text.strip_suffix('\n').unwrap_or(text);
    let is_plain = |line: &str| !line.contains(needs_escape) && line.trim_end() == line;
    if !body.contains('\n') || body.trim() != body || !body.split('\n').all(is_plain) {
        return None;
    }
    let lines = body
        .split('\n')
        .map(|line| format!("\n{}{line}", if line.is_empty() { "" } else { BLOCK_INDENT }));
    // `|` keeps the block's final line break, and `|-` strips it.
    let indicator = if text.ends_with('\n') { "|" } else { "|-" };
    Some(format!("{indicator}{}", lines.collect::<String>()))
}

fn parse_yaml(text: &str) -> Result<Value, String> {
    let mut parser = Parser::new_from_str(text);
    let mut documents = Vec::new();
    loop {
        match next(&mut parser)? {
            (Event::StreamStart | Event::DocumentStart | Event::DocumentEnd, _) => {}
            (Event::StreamEnd, _) => break,
            first => documents.push(node(first, &mut parser, 0)?),
        }
    }
    let [document] = documents
        .try_into()
        .map_err(|_| "the file must have exactly one YAML document")?;
    Ok(document)
}

type Events<'a> = Parser<std::str::Chars<'a>>;

/// The next event and its line number.
fn next(parser: &mut Events<'_>) -> Result<(Event, usize), String> {
    let (event, mark) = parser.next_token().map_err(|error| error.to_string())?;
    Ok((event, mark.line()))
}

/// Parses the scalar, list or mapping that begins with the event `first`.
fn node((first, line): (Event, usize), parser: &mut Events<'_>, depth: usize) -> Result<Value, String> {
    // The `None` in these patterns means that the node has no tag.
    let mut value = match first {
        Event::Scalar(text, _, _, None) => return Ok(text.into()),
        _ if depth > ENTRY_DEPTH => {
            return Err(format!(
                "line {line}: a value must be text, so put it in quotes or after a |"
            ));
        }
        Event::SequenceStart(_, None) => Value::Array(Vec::new()),
        Event::MappingStart(_, None) => Value::Object(Map::new()),
        _ => return Err(format!("line {line}: aliases and tags are not supported")),
    };
    loop {
        match (next(parser)?, &mut value) {
            ((Event::SequenceEnd | Event::MappingEnd, _), _) => return Ok(value),
            (event, Value::Array(items)) => items.push(node(event, parser, depth + 1)?),
            ((Event::Scalar(name, ..), _), Value::Object(fields)) if !fields.contains_key(&name) => {
                fields.insert(name, node(next(parser)?, parser, depth + 1)?);
            }
            ((_, line), _) => {
                return Err(format!(
                    "line {line}: a field appears twice, or has no simple name"
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_keys_and_values_survive_both_formats() {
        let pieces = [
            "a", " ", "\n", "\n", "\r", "\t", "\"", "\\", "#", ": ", "- ", "---", "...", "|", "é", "\u{85}",
            "\u{a0}", "\u{2028}", "\u{feff}", "\u{ffff}", "\u{7f}", "🦀", "\0", "null", "010",
        ];
        let mut rng = fastrand::Rng::with_seed(1);
        let mut random = || match rng.u8(..8) {
            0 => (0..rng.usize(..6)).map(|_| rng.u8(..)).collect::<Vec<u8>>(),
            _ => (0..rng.usize(..7))
                .flat_map(|_| rng.choice(pieces).unwrap().bytes())
                .collect(),
        };
        for _ in 0..5000 {
            let pairs = [b"p0", b"p1"].map(|start| ([&start[..], &random()].concat(), random()));
            let document = Document {
                prefix: Some("p".to_owned()),
                pairs: pairs.to_vec(),
                has_end: true,
            };
            for write in [Document::write_json, Document::write_yaml] {
                let mut file = Vec::new();
                write(&document, &mut file).unwrap();
                assert_eq!(
                    Document::parse(&file).as_ref(),
                    Ok(&document),
                    "{}",
                    String::from_utf8_lossy(&file)
                );
            }
        }
    }

    #[test]
    fn the_json_of_get_is_read_without_its_leased_keys() {
        let kvs = r#"{"key":"YQ==","version":1,"value":"eA=="},{"key":"Yg=="},{"key":"Yw==","value":"eA==","lease":7}"#;
        let document =
            Document::parse(format!(r#"{{"header":{{"revision":4}},"kvs":[{kvs}],"count":3}}"#).as_bytes());
        assert_eq!(
            document.unwrap().pairs,
            [("a", "x"), ("b", "")].map(|(key, value)| (key.into(), value.into()))
        );
    }

    #[test]
    fn yaml_scalars_are_taken_as_they_are_spelled() {
        for spelled in ["010", "no", "1.50", "null", "~", ""] {
            let document = Document::parse(format!("keys:\n- key: a\n  value: {spelled}\n").as_bytes());
            assert_eq!(document.unwrap().pairs, [(b"a".to_vec(), spelled.into())]);
        }
    }

    #[test]
    fn an_error_says_what_is_wrong_with_a_file() {
        for (file, expected) in [
            (" ", "is empty"),
            (r#"{"keys": [{"key": "a", "value": "x"}"#, "line 1"),
            (r#"{"keys": [{"key": "a", "value": 5}]}"#, "expected a string"),
            (
                r#"{"keys": [{"key": "a", "vaule": ""}]}"#,
                "unknown field `vaule`",
            ),
            ("keys: [{key: a}]", "entry 1: it needs exactly one of value"),
            ("keys: [{key: '', value: x}]", "the key is empty"),
            ("keys: [{key: a, value_base64: '*'}]", "not valid base64"),
            (
                "keys: [{key: a, value: x}, {key_base64: YQ==, value: y}]",
                "a appears twice",
            ),
            ("keys: [{key: a, value: x, value: y}]", "appears twice"),
            ("keys: [{key: a, value: {x: y}}]", "must be text"),
            ("prefix: b\nkeys: [{key: a, value: x}]", "doesn't begin with"),
            ("prefix: &p a\nkeys: *p", "aliases"),
            ("keys: []\n---\nkeys: []", "one YAML document"),
            (
                r#"{"header": {}, "kvs": [{"key": "YQ==", "value": "YQ=="}], "more": true}"#,
                "without --limit",
            ),
            (
                r#"{"header": {}, "kvs": [{"key": "YQ=="}]}"#,
                "without --keys-only",
            ),
            ("PASSWORD=hunter2", "as 'mainstay export' writes it"),
        ] {
            let error = Document::parse(file.as_bytes()).unwrap_err();
            assert!(
                error.contains(expected) && !error.contains("hunter2"),
                "{file}: {error}"
            );
        }
    }

    #[test]
    fn an_export_that_is_cut_at_any_byte_is_refused() {
        let nested = format!("{HEADER}\n\né\n{TRAILER}\n");
        let pairs = [(b"pa", nested.as_bytes()), (b"pb", b"\xff"), (b"pc", b"x")];
        let document = Document {
            prefix: Some("p".to_owned()),
            pairs: pairs.map(|(key, value)| (key.to_vec(), value.to_vec())).to_vec(),
            has_end: true,
        };
        let mut file = Vec::new();
        for write in [Document::write_json, Document::write_yaml] {
            file.clear();
            write(&document, &mut file).unwrap();
            // Only the last line break can go.
            let shortest = (0..).find(|length| Document::parse(&file[..*length]).is_ok());
            assert_eq!(shortest, Some(file.len() - 1));
        }
        // In an export of version 1.1.0, a cut between two lines leaves no trace.
        let old = &file[HEADER.len() + 1..file.len() - TRAILER.len() - 1];
        assert_eq!(Document::parse(old).unwrap().pairs, document.pairs);
        for length in (1..old.len()).filter(|length| !b"\n\"".contains(&old[length - 1])) {
            assert!(Document::parse(&old[..length]).is_err(), "{length}");
        }
    }
}
