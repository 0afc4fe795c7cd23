//! Encodes strings as Go's `encoding/json` does.

use std::fmt::Write;

/// Appends a JSON string. Like Go, this also escapes `<`, `>`, `&`, U+2028 and U+2029, so that our rows and files match
/// etcd's byte for byte.
pub fn push_go_string(out: &mut String, text: &str) {
    out.push('"');
    for symbol in text.chars() {
        match symbol {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            '\0'..='\u{1f}' | '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
                write!(out, "\\u{:04x}", symbol as u32).expect("writing to a String cannot fail");
            }
            _ => out.push(symbol),
        }
    }
    out.push('"');
}

/// Appends a JSON array of strings.
pub(super) fn push_go_strings(out: &mut String, texts: &[String]) {
    out.push('[');
    for (position, text) in texts.iter().enumerate() {
        if position > 0 {
            out.push(',');
        }
        push_go_string(out, text);
    }
    out.push(']');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_characters_are_escaped_as_by_go() {
        let mut out = String::new();
        push_go_string(&mut out, "a\"\\\n\u{1}\u{7f}<&>\u{2028}é");
        assert_eq!(out, "\"a\\\"\\\\\\n\\u0001\u{7f}\\u003c\\u0026\\u003e\\u2028é\"");
    }
}
