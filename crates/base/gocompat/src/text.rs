//! Quoted strings, booleans, sizes and system errors.

use std::io;

/// Quotes a text as `%q` does. Bytes that are not UTF-8 become `\xNN`.
pub fn quote(text: impl AsRef<[u8]>) -> String {
    let mut out = String::from("\"");
    for chunk in text.as_ref().utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '"' | '\\' => out.extend(['\\', c]),
                '\x07'..='\r' => out.extend(['\\', char::from(b"abtnvfr"[c as usize - 7])]),
                c if c.is_ascii_control() => out.push_str(&format!("\\x{:02x}", c as u32)),
                c if c.is_control() => out.push_str(&format!("\\u{:04x}", c as u32)),
                c => out.push(c),
            }
        }
        for byte in chunk.invalid() {
            out.push_str(&format!("\\x{byte:02x}"));
        }
    }
    out.push('"');
    out
}

/// Quotes each text of a list: `["a" "b"]`.
pub fn quote_all(texts: &[String]) -> String {
    let quoted: Vec<String> = texts.iter().map(quote).collect();
    format!("[{}]", quoted.join(" "))
}

/// Bytes as lower-case hexadecimal digits, as `%x` writes them.
pub fn hex(bytes: impl AsRef<[u8]>) -> String {
    bytes.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Parses `true`, `false` and the other spellings of `strconv.ParseBool`.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Parses a size such as `512MiB`, `4GB` or a number of bytes.
pub fn parse_size(text: &str) -> Option<u64> {
    let units = [
        ("KiB", 1 << 10),
        ("MiB", 1 << 20),
        ("GiB", 1 << 30),
        ("kB", 1_000),
        ("MB", 1_000_000),
        ("GB", 1_000_000_000),
        ("", 1),
    ];
    units
        .into_iter()
        .find_map(|(unit, bytes)| text.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(bytes))
}

/// Formats a size for our own commands and messages: `31 B`, `19.5 KiB`, `2 GiB`.
///
/// Quotas and limits are usually given in powers of 1,024, so this shows them as they were written. The console's
/// `format.js` follows the same rules.
pub fn format_size(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    let rounded = match value < 100.0 {
        true => (value * 10.0).round() / 10.0,
        false => value.round(),
    };
    format!("{rounded} {}", UNITS[unit])
}

/// A number of bytes in powers of 1000, as `humanize.Bytes` writes it: `20 kB`, `2.1 GB`. This is only for the fields of
/// log lines and for the output of etcd's commands. Everything else uses [`format_size`].
pub fn human_bytes(count: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if count < 10 {
        return format!("{count} B");
    }
    let exponent = (count as f64).log(1000.0).floor().min(6.0);
    let value = (count as f64 / 1000f64.powf(exponent) * 10.0 + 0.5).floor() / 10.0;
    let unit = UNITS[exponent as usize];
    if value < 10.0 {
        format!("{value:.1} {unit}")
    } else {
        format!("{value:.0} {unit}")
    }
}

/// Formats a system error as Go does, without its number and in lower case: `no such file or directory`.
pub fn of_system(error: &io::Error) -> String {
    let text = error.to_string();
    match text.split_once(" (os error") {
        Some((text, _)) => {
            let mut chars = text.chars();
            let first = chars.next().map(|c| c.to_ascii_lowercase());
            first.into_iter().chain(chars).collect()
        }
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_quoted_as_in_go() {
        // The expected values come from Go's `fmt.Sprintf("%q")`.
        for (bytes, text) in [
            (&b"a\"b\\c'\n"[..], r#""a\"b\\c'\n""#),
            (
                b"\x00\x07\x08\x09\x0a\x0b\x0c\x0d\x0e",
                r#""\x00\a\b\t\n\v\f\r\x0e""#,
            ),
            (b"\x7f\xff\xc2\x85", r#""\x7f\xff\u0085""#),
            ("grüße".as_bytes(), "\"grüße\""),
        ] {
            assert_eq!(quote(bytes), text);
        }
        assert_eq!(quote_all(&["a".to_owned(), "\"".to_owned()]), r#"["a" "\""]"#);
    }

    #[test]
    fn our_own_sizes_are_printed_in_powers_of_1024() {
        for (bytes, text) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (20_000, "19.5 KiB"),
            (100 << 10, "100 KiB"),
            (500_000, "488 KiB"),
            (2 << 30, "2 GiB"),
            (u64::MAX, "16777216 TiB"),
        ] {
            assert_eq!(format_size(bytes), text);
        }
    }

    #[test]
    fn sizes_are_printed_in_powers_of_1000() {
        for (count, text) in [
            (0, "0 B"),
            (9, "9 B"),
            (10, "10 B"),
            (999, "999 B"),
            (1000, "1.0 kB"),
            (20480, "20 kB"),
            (16384, "16 kB"),
            (2147483648, "2.1 GB"),
            (9949, "9.9 kB"),
            (82854982, "83 MB"),
        ] {
            assert_eq!(human_bytes(count), text);
        }
    }

    #[test]
    fn system_errors_have_the_texts_of_go() {
        for (code, text) in [
            (2, "no such file or directory"),
            (13, "permission denied"),
            (28, "no space left on device"),
        ] {
            assert_eq!(of_system(&io::Error::from_raw_os_error(code)), text);
        }
        assert_eq!(of_system(&io::Error::other("A (b)")), "A (b)");
    }
}
