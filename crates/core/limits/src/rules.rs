//! The file of limits, and the search for the limits that apply to a key.
//!
//! ```text
//! # Each tenant gets the same, except for one.
//! /tenants/*/      bytes=100MiB keys=10000
//! /tenants/acme/   bytes=1GiB
//! /jobs/           keys=50000 warn
//! ```

use std::hash::Hasher;

use mvcc::Size;
use siphasher::sip::SipHasher13;
use smallvec::SmallVec;

/// The maximum of a rule that doesn't limit the keys, or the bytes.
pub(crate) const UNLIMITED: u64 = u64::MAX;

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
    /// Either part may be [`UNLIMITED`].
    pub max: Size,
    pub only_warns: bool,
    line: usize,
    /// The nearest earlier rule whose head is a prefix of ours.
    parent: Option<usize>,
}

/// What a rule says, regardless of how and where it is written.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Meaning<'a> {
    head: &'a [u8],
    tail: Option<&'a [u8]>,
    keys_max: u64,
    bytes_max: u64,
    only_warns: bool,
}

impl Meaning<'_> {
    /// Members of different versions compare the hash, so these bytes must not change.
    fn write_to(&self, hasher: &mut SipHasher13) {
        hasher.write(&(self.head.len() as u64).to_le_bytes());
        hasher.write(self.head);
        hasher.write(&u64::from(self.tail.is_some()).to_le_bytes());
        if let Some(tail) = self.tail {
            hasher.write(&(tail.len() as u64).to_le_bytes());
            hasher.write(tail);
        }
        hasher.write(&self.keys_max.to_le_bytes());
        hasher.write(&self.bytes_max.to_le_bytes());
        hasher.write(&[u8::from(self.only_warns)]);
    }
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
        refuse_duplicates(&sorted)?;
        link_parents(&mut sorted);
        Ok(Rules { sorted })
    }

    /// Describes the limits so that members can compare them. Comments, units and the order of lines don't matter.
    pub fn summary(&self) -> String {
        let mut hasher = SipHasher13::new();
        for rule in &self.sorted {
            rule.meaning().write_to(&mut hasher);
        }
        match self.sorted.len() {
            0 => "none".to_owned(),
            count => format!("{count} with the digest {:08x}", hasher.finish() as u32),
        }
    }

    /// The limited prefixes of `key`, each with the position of its rule. A tenant's own line overrides the patterns
    /// that give the same prefix.
    pub(crate) fn matching<'k>(&self, key: &'k [u8]) -> SmallVec<(usize, &'k [u8]), 2> {
        let mut found = SmallVec::<(usize, &[u8]), 2>::new();
        // Every head that is a prefix of the key belongs to this rule or to one of its ancestors.
        let last = self
            .sorted
            .partition_point(|rule| &rule.head[..] <= key)
            .checked_sub(1);
        for at in std::iter::successors(last, |at| self.sorted[*at].parent) {
            let Some(prefix) = self.sorted[at].prefix_of(key) else {
                continue;
            };
            let is_overridden = found
                .iter()
                .any(|(position, other)| other.len() == prefix.len() && !self.sorted[*position].is_pattern());
            if !is_overridden {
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
        let (head, tail) = match prefix.split_once('*') {
            Some((head, tail)) => (head, Some(tail)),
            None => (prefix, None),
        };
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
        if keys.is_none() && bytes.is_none() {
            return Err("the prefix needs a limit, such as bytes=100MiB or keys=1000");
        }
        Ok(Some(Rule {
            text: prefix.to_owned(),
            head: unescape(head)?,
            tail: tail.map(unescape).transpose()?,
            max: Size {
                keys: keys.unwrap_or(UNLIMITED),
                bytes: bytes.unwrap_or(UNLIMITED),
            },
            only_warns,
            line,
            parent: None,
        }))
    }

    pub fn is_pattern(&self) -> bool {
        self.tail.is_some()
    }

    pub fn meaning(&self) -> Meaning<'_> {
        Meaning {
            head: &self.head,
            tail: self.tail.as_deref(),
            keys_max: self.max.keys,
            bytes_max: self.max.bytes,
            only_warns: self.only_warns,
        }
    }

    /// The prefix of `key` that this rule limits, if any.
    pub fn prefix_of<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        let rest = key.strip_prefix(&self.head[..])?;
        let Some(tail) = &self.tail else {
            return Some(&key[..self.head.len()]);
        };
        let tenant_len = rest.iter().position(|byte| *byte == b'/')?;
        let prefix_len = self.head.len() + tenant_len + tail.len();
        rest[tenant_len..].starts_with(tail).then(|| &key[..prefix_len])
    }
}

fn refuse_duplicates(sorted: &[Rule]) -> Result<(), Error> {
    for (earlier, rule) in sorted.iter().zip(sorted.iter().skip(1)) {
        if rule.head == earlier.head && rule.tail == earlier.tail {
            return Err(Error {
                line: rule.line,
                problem: "an earlier line has the same prefix",
            });
        }
    }
    Ok(())
}

fn link_parents(sorted: &mut [Rule]) {
    debug_assert!(sorted.is_sorted_by_key(|rule| &rule.head));
    let mut ancestors: Vec<usize> = Vec::new();
    for at in 0..sorted.len() {
        while let Some(&last) = ancestors.last()
            && !sorted[at].head.starts_with(&sorted[last].head)
        {
            ancestors.pop();
        }
        sorted[at].parent = ancestors.last().copied();
        ancestors.push(at);
    }
}

fn unescape(text: &str) -> Result<Vec<u8>, &'static str> {
    let mut parts = text.split('\\');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let (byte, rest) = split_escape(part)
            .ok_or(r"a backslash must be followed by x and two hexadecimal digits, as in \x20")?;
        bytes.push(byte);
        bytes.extend(rest.as_bytes());
    }
    Ok(bytes)
}

/// Splits the text after a backslash into the byte that its `xNN` stands for, and the rest.
fn split_escape(text: &str) -> Option<(u8, &str)> {
    let (digits, rest) = text.strip_prefix('x')?.split_at_checked(2)?;
    Some((u8::from_str_radix(digits, 16).ok()?, rest))
}
