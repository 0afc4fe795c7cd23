//! The file of limits, and the search for the limits that apply to a key.
//!
//! ```text
//! # Each tenant gets the same, except for one.
//! /tenants/*/      bytes=100MiB keys=10000
//! /tenants/acme/   bytes=1GiB
//! /jobs/           keys=50000 warn
//! ```

use std::hash::{DefaultHasher, Hash, Hasher};

use mvcc::Size;
use smallvec::SmallVec;

/// A valid file of limits.
#[derive(Debug, Default)]
pub struct Rules {
    /// Sorted by their heads.
    pub(crate) sorted: Vec<Rule>,
}

/// A mistake in the file. The text never quotes the file, which might be the wrong one and contain secrets.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct Error {
    line: usize,
    problem: &'static str,
}

#[derive(Debug)]
pub(crate) struct Rule {
    /// The prefix or pattern as it is written in the file.
    pub text: String,
    /// The prefix, or the part of a pattern before its `*`.
    pub head: Vec<u8>,
    /// The part of a pattern after its `*`, which begins with a slash.
    pub tail: Option<Vec<u8>>,
    /// `u64::MAX` stands for no limit.
    pub max: Size,
    pub only_warns: bool,
    line: usize,
    /// The nearest earlier rule whose head is a prefix of ours.
    parent: Option<usize>,
}

impl Rules {
    /// Parses the content of the file. An empty file has no limits.
    pub fn parse(file: &[u8]) -> Result<Rules, Error> {
        let mut sorted = Vec::new();
        for (line, text) in (1..).zip(file.split(|byte| *byte == b'\n')) {
            let text = str::from_utf8(text).map_err(|_| r"this isn't text. Write other bytes as in \xff");
            let rule = text.and_then(|text| Rule::parse(text.trim_start_matches('\u{feff}'), line));
            sorted.extend(rule.map_err(|problem| Error { line, problem })?);
        }
        sorted.sort_by(|one, other| (&one.head, &one.tail).cmp(&(&other.head, &other.tail)));
        let mut ancestors: Vec<usize> = Vec::new();
        for at in 0..sorted.len() {
            let rule = &sorted[at];
            if at > 0 && (&rule.head, &rule.tail) == (&sorted[at - 1].head, &sorted[at - 1].tail) {
                let (line, problem) = (rule.line, "an earlier line has the same prefix");
                return Err(Error { line, problem });
            }
            while ancestors
                .pop_if(|last| !rule.head.starts_with(&sorted[*last].head))
                .is_some()
            {}
            sorted[at].parent = ancestors.last().copied();
            ancestors.push(at);
        }
        Ok(Rules { sorted })
    }

    /// Describes the limits so that members can compare them. Comments, units and the order of lines don't matter.
    pub fn summary(&self) -> String {
        let mut hasher = DefaultHasher::new();
        for rule in &self.sorted {
            (
                &rule.head,
                &rule.tail,
                rule.max.keys,
                rule.max.bytes,
                rule.only_warns,
            )
                .hash(&mut hasher);
        }
        match self.sorted.len() {
            0 => "none".to_owned(),
            count => format!("{count} with the digest {:08x}", hasher.finish() as u32),
        }
    }

    /// The limited prefixes of `key`, each with the position of its rule. A tenant's own line overrides the patterns
    /// that give the same prefix.
    pub(crate) fn matching<'k>(&self, key: &'k [u8]) -> SmallVec<[(usize, &'k [u8]); 2]> {
        let mut found = SmallVec::<[(usize, &[u8]); 2]>::new();
        let last = self
            .sorted
            .partition_point(|rule| &rule.head[..] <= key)
            .checked_sub(1);
        for at in std::iter::successors(last, |at| self.sorted[*at].parent) {
            let prefix = self.sorted[at].prefix_of(key);
            if let Some(prefix) = prefix.filter(|prefix| {
                found
                    .iter()
                    .all(|(at, other)| other.len() != prefix.len() || self.sorted[*at].tail.is_some())
            }) {
                found.push((at, prefix));
            }
        }
        found
    }
}

impl Rule {
    fn parse(text: &str, line: usize) -> Result<Option<Rule>, &'static str> {
        if text.trim_end().contains('\r') {
            return Err("a line must end with a line feed");
        }
        let mut words = text.split_whitespace().take_while(|word| !word.starts_with('#'));
        let Some(prefix) = words.next() else {
            return Ok(None);
        };
        if prefix.starts_with(['"', '\'']) {
            return Err(r"a prefix needs no quotes. Write a space as \x20");
        }
        let (head, tail) = prefix
            .split_once('*')
            .map_or((prefix, None), |(head, tail)| (head, Some(tail)));
        if tail.is_some_and(|tail| !tail.starts_with('/') || tail.contains('*')) {
            return Err(
                "a pattern has one *, followed by a slash, as in /tenants/*/. A plain prefix needs no *",
            );
        }
        let mut keys = None;
        let mut bytes = None;
        let mut only_warns = false;
        for word in words {
            match word.split_once('=') {
                Some(("keys", number)) if keys.is_none() => {
                    keys = Some(number.parse().map_err(|_| "keys= needs a whole number")?);
                }
                Some(("bytes", size)) if bytes.is_none() => {
                    bytes = Some(
                        gocompat::parse_size(size)
                            .ok_or("bytes= needs a size such as 500KiB, 100MiB or 2GiB")?,
                    );
                }
                None if word == "warn" => only_warns = true,
                _ => return Err("only bytes=, keys= and warn may follow the prefix, each of them once"),
            }
        }
        keys.or(bytes)
            .ok_or("the prefix needs a limit, such as bytes=100MiB or keys=1000")?;
        Ok(Some(Rule {
            text: prefix.to_owned(),
            head: unescape(head)?,
            tail: tail.map(unescape).transpose()?,
            max: Size {
                keys: keys.unwrap_or(u64::MAX),
                bytes: bytes.unwrap_or(u64::MAX),
            },
            only_warns,
            line,
            parent: None,
        }))
    }

    /// The prefix of `key` that this rule limits, if any.
    pub fn prefix_of<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        let rest = key.strip_prefix(&self.head[..])?;
        let Some(tail) = &self.tail else {
            return Some(&key[..self.head.len()]);
        };
        let tenant = rest.iter().position(|byte| *byte == b'/')?;
        (rest[tenant..].starts_with(tail)).then(|| &key[..self.head.len() + tenant + tail.len()])
    }
}

fn unescape(text: &str) -> Result<Vec<u8>, &'static str> {
    let mut parts = text.split('\\');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let escape = part.strip_prefix('x').and_then(|rest| rest.split_at_checked(2));
        let escape = escape.and_then(|(digits, rest)| Some((u8::from_str_radix(digits, 16).ok()?, rest)));
        let (byte, rest) =
            escape.ok_or(r"a backslash must be followed by x and two hexadecimal digits, as in \x20")?;
        bytes.push(byte);
        bytes.extend(rest.as_bytes());
    }
    Ok(bytes)
}
