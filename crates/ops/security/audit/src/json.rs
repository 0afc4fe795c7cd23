//! Writes one line of the audit log. Changes are formatted on the apply stage's thread, so this writes JSON by hand.

use std::io::Write;
use std::net::IpAddr;
use std::time::{Duration, UNIX_EPOCH};

use console_values::{SECRET_NAME_PREFIXES, is_deceptive};

use crate::txn::Touched;

/// Longer keys and names are cut off.
pub(crate) const TEXT_BYTES_MAX: usize = 512;
/// How many keys of one change are listed. That is enough for every key that a default transaction can name.
const KEYS_MAX: usize = 128;
/// A list also ends once it has this many bytes, so that a line fits into a datagram for systemd's journal.
const LIST_BYTES_MAX: usize = 32 << 10;
/// The end of the year 9999. A forged stamp may be beyond it.
const UNIX_SECONDS_MAX: u64 = 253_402_300_799;

/// Formats times, and remembers the last second to save work.
#[derive(Default)]
pub(crate) struct Times {
    second: Option<u64>,
    /// That second, up to and including the decimal point.
    text: String,
}

impl Times {
    fn append(&mut self, out: &mut Vec<u8>, unix_ms: u64) {
        let second = (unix_ms / 1000).min(UNIX_SECONDS_MAX);
        if self.second != Some(second) {
            self.second = Some(second);
            self.text = gocompat::zap::timestamp(UNIX_EPOCH + Duration::from_secs(second));
            self.text.truncate("2026-12-18T09:30:00.".len());
        }
        out.extend_from_slice(self.text.as_bytes());
        // The three digits of the milliseconds.
        out.extend([100, 10, 1].map(|unit| b'0' + (unix_ms / unit % 10) as u8));
        out.push(b'Z');
    }
}

/// One JSON object, which is being appended to a buffer.
pub(crate) struct Line<'a> {
    pub out: &'a mut Vec<u8>,
}

impl<'a> Line<'a> {
    pub fn begin(out: &'a mut Vec<u8>, times: &mut Times, unix_ms: u64, op: &str) -> Line<'a> {
        out.extend_from_slice(b"{\"time\":\"");
        times.append(out, unix_ms);
        out.push(b'"');
        let mut line = Line { out };
        line.text("op", op.as_bytes());
        line
    }

    pub fn end(&mut self) {
        self.out.extend_from_slice(b"}\n");
    }

    fn name(&mut self, name: &str) {
        for part in [",\"", name, "\":"] {
            self.out.extend_from_slice(part.as_bytes());
        }
    }

    pub fn number(&mut self, name: &str, number: u64) -> &mut Self {
        self.name(name);
        self.digits(number);
        self
    }

    fn digits(&mut self, number: u64) {
        if number > 9 {
            self.digits(number / 10);
        }
        self.out.push(b'0' + (number % 10) as u8);
    }

    pub fn flag(&mut self, name: &str) {
        self.name(name);
        self.out.extend_from_slice(b"true");
    }

    /// Adds a string, unless it is empty.
    pub fn text(&mut self, name: &str, text: &[u8]) -> &mut Self {
        if !text.is_empty() {
            self.name(name);
            self.string(text);
        }
        self
    }

    pub fn id(&mut self, name: &str, id: u64) -> &mut Self {
        self.text(name, format!("{id:x}").as_bytes())
    }

    /// Writes a JSON string. If it is too long, or names a secret token, it is cut off and ends in `\...`.
    fn string(&mut self, bytes: &[u8]) {
        let secret = SECRET_NAME_PREFIXES
            .iter()
            .find(|prefix| bytes.starts_with(prefix.as_bytes()));
        let bytes_max = secret.map_or(TEXT_BYTES_MAX, |prefix| prefix.len());
        let shown = &bytes[..bytes.len().min(bytes_max)];
        let is_plain = |byte: &u8| matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\');
        self.out.push(b'"');
        if shown.iter().all(is_plain) {
            self.out.extend_from_slice(shown);
        } else {
            self.escaped(shown);
        }
        if shown.len() < bytes.len() {
            self.out.extend_from_slice(b"\\\\...");
        }
        self.out.push(b'"');
    }

    /// Writes bytes that aren't harmless text as `\xNN`, as well as the backslash itself.
    fn escaped(&mut self, bytes: &[u8]) {
        for chunk in bytes.utf8_chunks() {
            for character in chunk.valid().chars() {
                let mut buffer = [0; 4];
                let encoded = character.encode_utf8(&mut buffer).as_bytes();
                match character {
                    '"' => self.out.extend_from_slice(b"\\\""),
                    _ if character == '\\' || is_deceptive(character) => self.hex(encoded),
                    _ => self.out.extend_from_slice(encoded),
                }
            }
            self.hex(chunk.invalid());
        }
    }

    fn hex(&mut self, bytes: &[u8]) {
        for byte in bytes {
            drop(write!(self.out, "\\\\x{byte:02x}"));
        }
    }

    pub fn address(&mut self, address: Option<IpAddr>) {
        let Some(address) = address else { return };
        self.name("address");
        self.out.push(b'"');
        match address.to_canonical() {
            IpAddr::V4(address) => {
                for (at, part) in address.octets().into_iter().enumerate() {
                    if at > 0 {
                        self.out.push(b'.');
                    }
                    self.digits(part.into());
                }
            }
            address => drop(write!(self.out, "{address}")),
        }
        self.out.push(b'"');
    }

    /// Adds the single keys among `touched` as `keys`, and the others as `ranges`, which are pairs of a start and an end.
    pub fn touched(&mut self, touched: &[Touched]) {
        let (keys, ranges): (Vec<_>, Vec<_>) = touched.iter().partition(|one| one.range_end.is_empty());
        self.list("keys", keys.iter().map(|one| &one.key[..]));
        if !ranges.is_empty() {
            self.name("ranges");
            for (at, range) in ranges.into_iter().enumerate() {
                self.out.extend_from_slice(if at == 0 { b"[[" } else { b",[" });
                self.string(&range.key);
                self.out.push(b',');
                self.string(&range.range_end);
                self.out.push(b']');
            }
            self.out.push(b']');
        }
    }

    /// Adds an array of as many keys as the limits allow, unless there are none.
    pub fn list<'k>(&mut self, name: &str, keys: impl Iterator<Item = &'k [u8]>) {
        let mut keys = keys.take(KEYS_MAX).peekable();
        if keys.peek().is_some() {
            self.name(name);
            let end = self.out.len() + LIST_BYTES_MAX;
            for (at, key) in keys.enumerate() {
                if self.out.len() > end {
                    break;
                }
                self.out.push(if at == 0 { b'[' } else { b',' });
                self.string(key);
            }
            self.out.push(b']');
        }
    }
}
