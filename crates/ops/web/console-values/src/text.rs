//! Helpers for displaying untrusted text safely, and for formatting times and binary data.

use std::fmt::Write;

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Whether a character is a control character, is invisible, or changes the direction of text.
pub fn is_deceptive(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{ad}' | '\u{34f}' | '\u{61c}' | '\u{180e}' | '\u{200b}'..='\u{200f}'
            | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{3164}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}'
            | '\u{e0000}'..='\u{e007f}')
}

/// A key as text. It is quoted if it is empty or has spaces or unusual bytes.
pub fn shown(key: &[u8]) -> String {
    let is_plain =
        |text: &&str| !text.is_empty() && text.chars().all(|c| c.is_ascii_graphic() || c.is_alphanumeric());
    (str::from_utf8(key).ok().filter(is_plain)).map_or_else(|| gocompat::quote(key), str::to_owned)
}

/// A number with its noun, such as "1 key" or "3 keys".
pub fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// At most `chars_max` characters of the first line. An ellipsis stands for the rest.
pub fn shorten(text: &str, chars_max: usize) -> String {
    let mut short: String = text.chars().take(chars_max).take_while(|c| *c != '\n').collect();
    if short.len() < text.trim_end().len() {
        short.push('…');
    }
    visible(&short)
}

/// Whether [`visible`] replaces this character.
pub(crate) fn needs_escape(character: char) -> bool {
    is_deceptive(character) && !matches!(character, '\n' | '\t')
}

/// Replaces deceptive characters by escapes. Line feeds and tabs stay.
pub(crate) fn visible(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for character in text.chars() {
        match needs_escape(character) {
            true => out.extend(character.escape_default()),
            false => out.push(character),
        }
    }
    out
}

/// An upper bound on the text's size in bytes after escaping.
pub(crate) fn escaped_bytes(text: &str) -> usize {
    text.len() + 9 * text.matches(needs_escape).count()
}

/// The bytes as text, unless they look binary.
pub(crate) fn as_text(bytes: &[u8]) -> Option<&str> {
    let is_binary = bytes
        .iter()
        .any(|byte| *byte < b' ' && !matches!(byte, b'\n' | b'\r' | b'\t'));
    std::str::from_utf8(bytes).ok().filter(|_| !is_binary)
}

/// Whether a text could be a Kubernetes name, label or time, judging by its length and characters.
pub(crate) fn is_name(text: &str) -> bool {
    text.len() <= 320
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_./:".contains(&byte))
}

/// Unix seconds in the form of RFC 3339.
pub(crate) fn timestamp(seconds: i64) -> Option<String> {
    OffsetDateTime::from_unix_timestamp(seconds)
        .ok()?
        .format(&Rfc3339)
        .ok()
}

/// Formats a hex dump. Each line shows an offset, up to 16 bytes in hex, and the same bytes as ASCII characters.
pub(crate) fn hex_dump(bytes: &[u8]) -> String {
    let mut out = String::new();
    for (line, chunk) in bytes.chunks(16).enumerate() {
        let _ = write!(out, "{:08x} ", line * 16);
        for byte in chunk {
            let _ = write!(out, " {byte:02x}");
        }
        out.extend(std::iter::repeat_n(' ', 50 - 3 * chunk.len()));
        out.extend(chunk.iter().map(|&byte| match byte {
            b' '..=b'~' => char::from(byte),
            _ => '.',
        }));
        out.push('\n');
    }
    out
}
