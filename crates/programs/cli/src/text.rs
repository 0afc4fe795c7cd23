//! Texts in Go's formats: quoted strings, durations and sizes.

pub(crate) use gocompat::{duration, format_size as bytes, human_bytes, of_system, quote};
use types::LeaseId;

/// Parses a Go string literal at the start of `text`. Returns the string and the rest of the text.
pub(crate) fn unquote(text: &str) -> Option<(Vec<u8>, &str)> {
    if let Some(raw) = text.strip_prefix('`') {
        return raw.split_once('`').map(|(body, rest)| (body.into(), rest));
    }
    let body = text.strip_prefix('"')?;
    let mut out = Vec::new();
    let mut chars = body.char_indices();
    while let Some((at, c)) = chars.next() {
        match c {
            '"' => return Some((out, &body[at + 1..])),
            '\\' => {
                let (_, escape) = chars.next()?;
                let mut number = |digits: usize, radix: u32| -> Option<u32> {
                    let mut value = 0;
                    for _ in 0..digits {
                        value = value * radix + chars.next()?.1.to_digit(radix)?;
                    }
                    Some(value)
                };
                let c = match escape {
                    '\\' | '"' | '\'' => escape,
                    'x' => {
                        out.push(u8::try_from(number(2, 16)?).ok()?);
                        continue;
                    }
                    '0'..='3' => {
                        out.push(u8::try_from(escape.to_digit(8)? * 64 + number(2, 8)?).ok()?);
                        continue;
                    }
                    'u' => char::from_u32(number(4, 16)?)?,
                    'U' => char::from_u32(number(8, 16)?)?,
                    // The escapes `\a` to `\r` stand for the consecutive ASCII codes 7 to 13.
                    _ => char::from(7 + u8::try_from("abtnvfr".find(escape)?).ok()?),
                };
                out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
            }
            c => out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    None
}

/// A key or value as `--hex` prints it: `\x61\x62`.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect()
}

/// A lease ID as Go's `%016x` prints it. Clients may choose negative IDs.
pub(crate) fn hex_lease_id(id: LeaseId) -> String {
    match id.0 < 0 {
        true => format!("-{:015x}", id.0.unsigned_abs()),
        false => format!("{id:016x}"),
    }
}

/// Splits a line into words. Single and double quotes keep words together. Returns `None` if a word is not UTF-8.
pub(crate) fn split_words(line: &str) -> Option<Vec<String>> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii_start();
    while let Some(first) = rest.chars().next() {
        if first == '"' {
            let (word, tail) = unquote(rest)?;
            words.push(String::from_utf8(word).ok()?);
            rest = tail;
        } else if let Some(body) = rest.strip_prefix('\'') {
            let end = body.find('\'')?;
            words.push(body[..end].to_string());
            rest = &body[end + 1..];
        } else {
            let end = rest.find(|c: char| c.is_ascii_whitespace()).unwrap_or(rest.len());
            words.push(rest[..end].to_string());
            rest = &rest[end..];
        }
        rest = rest.trim_ascii_start();
    }
    Some(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_strings_can_be_parsed_again() {
        for (bytes, text) in [
            (&b"a\"b\\c\n"[..], r#""a\"b\\c\n""#),
            (b"\x00\x7f\xff", r#""\x00\x7f\xff""#),
            ("grüße".as_bytes(), "\"grüße\""),
        ] {
            assert_eq!(quote(bytes), text);
            assert_eq!(unquote(&quote(bytes)), Some((bytes.to_vec(), "")));
        }
        assert_eq!(unquote("\"a"), None);
        assert_eq!(unquote(r#""\000\377""#), Some((vec![0, 255], "")));
        assert_eq!(unquote(r"`a\n`)"), Some((br"a\n".to_vec(), ")")));
    }

    #[test]
    fn lines_are_split_into_words() {
        let split = |line| split_words(line).unwrap_or_default();
        assert_eq!(
            split(r#"put key1 "over \"it\"" 'a b'"#),
            ["put", "key1", "over \"it\"", "a b"]
        );
        assert_eq!(split("del a\u{a0}z"), ["del", "a\u{a0}z"]);
        assert_eq!(split("  "), Vec::<String>::new());
        assert_eq!(split_words("put 'a"), None);
        assert_eq!(split_words(r#"del "\xff""#), None);
    }
}
