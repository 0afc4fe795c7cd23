//! Examines the messages that the server sends before `tokio-postgres` does, which trusts them with its memory and its
//! stack. The formats are in the section "Message Formats" of PostgreSQL's manual.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, AtomicUsize, Ordering};

use journal_protocol::{BATCH_BYTES_MAX, ENTRY_BYTES_MAX};
use tokio_postgres::types::Type;

/// The most that the server may send before we write again. A response ends with the row that exceeds its size.
const RESPONSE_BYTES_MAX: usize = ENTRY_BYTES_MAX + 4 * BATCH_BYTES_MAX;
/// The largest message that isn't a row. It also limits the sum of all parameter reports, which are kept for good.
const OTHER_BYTES_MAX: usize = 1 << 20;
/// What it costs to keep a message, besides its bytes.
const MESSAGE_BYTES: usize = 1 << 10;

/// A message begins with one byte for its kind, and then its length, which counts itself.
const HEADER_BYTES: usize = 1 + LENGTH_BYTES;
const LENGTH_BYTES: usize = 4;
/// The description of a column has this many bytes after its name, and its type is at this offset in them.
const COLUMN_BYTES: usize = 18;
const COLUMN_TYPE_OFFSET: usize = 6;

const KEY_DATA: u8 = b'K';
const PARAMETER: u8 = b'S';
const ROW: u8 = b'D';
const COLUMNS: u8 = b'T';

/// Follows the messages of one connection.
#[derive(Default)]
pub(crate) struct Meter {
    /// What we have of the current message. It ends after the header unless we want to read the body.
    message: Vec<u8>,
    /// The bytes of the current message's body that are still to come.
    left: usize,
    response_bytes: usize,
    parameter_bytes: usize,
    /// The process ID that the server has given at the login. A pooler makes one up.
    pub(crate) pid: Arc<AtomicI32>,
    /// How many bytes of rows have arrived so far.
    pub(crate) row_bytes: Arc<AtomicUsize>,
}

impl Meter {
    pub(crate) fn handle_write(&mut self) {
        self.response_bytes = 0;
    }

    /// Fails as soon as a message announces too much.
    pub(crate) fn handle_read(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let used = if self.has_header() {
                self.read_body(bytes)
            } else {
                self.read_header(bytes)?
            };
            bytes = &bytes[used..];
            if self.has_header() && self.left == 0 {
                self.end()?;
            }
        }
        Ok(())
    }

    fn has_header(&self) -> bool {
        self.message.len() >= HEADER_BYTES
    }

    /// Returns how many of `bytes` belong to the header.
    fn read_header(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let used = bytes.len().min(HEADER_BYTES - self.message.len());
        self.message.extend(&bytes[..used]);
        if let Some(&[kind, length @ ..]) = self.message.first_chunk::<HEADER_BYTES>() {
            self.begin(kind, u32::from_be_bytes(length) as usize)?;
        }
        Ok(used)
    }

    /// Returns how many of `bytes` belong to the body.
    fn read_body(&mut self, bytes: &[u8]) -> usize {
        let used = bytes.len().min(self.left);
        if matches!(self.message[0], KEY_DATA | COLUMNS) {
            self.message.extend(&bytes[..used]);
        } else if self.message[0] == ROW {
            self.row_bytes.fetch_add(used, Ordering::Relaxed);
        }
        self.left -= used;
        used
    }

    fn begin(&mut self, kind: u8, length: usize) -> io::Result<()> {
        self.left = length.saturating_sub(LENGTH_BYTES);
        let counted = length.min(RESPONSE_BYTES_MAX);
        self.response_bytes += counted + MESSAGE_BYTES;
        if kind == PARAMETER {
            self.parameter_bytes += counted;
        }
        if self.response_bytes > RESPONSE_BYTES_MAX
            || self.parameter_bytes > OTHER_BYTES_MAX
            || (kind != ROW && length > OTHER_BYTES_MAX)
        {
            return Err(io::Error::other(
                "the response is larger than any that a journal sends",
            ));
        }
        Ok(())
    }

    fn end(&mut self) -> io::Result<()> {
        debug_assert!(self.has_header());
        let message = std::mem::take(&mut self.message);
        let kind = message[0];
        let body = &message[HEADER_BYTES..];
        if kind == KEY_DATA
            && let Some(pid) = body.first_chunk()
        {
            self.pid.store(i32::from_be_bytes(*pid), Ordering::Relaxed);
        }
        // The library would ask the server about any other type, and then about that type's parts, without a limit.
        if kind == COLUMNS && !has_only_known_types(body) {
            return Err(io::Error::other("the response has a type that no journal uses"));
        }
        Ok(())
    }
}

/// Examines a list of columns. It begins with their number, and each column begins with a name that ends with a zero.
fn has_only_known_types(body: &[u8]) -> bool {
    let mut columns = body.get(size_of::<u16>()..).unwrap_or_default();
    while let Some(name_end) = columns.iter().position(|byte| *byte == 0) {
        let Some((fields, rest)) = columns[name_end + 1..].split_first_chunk::<COLUMN_BYTES>() else {
            return false;
        };
        let oid = fields[COLUMN_TYPE_OFFSET..]
            .first_chunk()
            .expect("the offset leaves room for a type");
        if Type::from_oid(u32::from_be_bytes(*oid)).is_none() {
            return false;
        }
        columns = rest;
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(kind: u8, body: &[u8]) -> Vec<u8> {
        [&[kind], &(body.len() as u32 + 4).to_be_bytes()[..], body].concat()
    }

    #[test]
    fn messages_may_arrive_in_any_pieces() {
        let columns = |oid: u32| {
            message(
                COLUMNS,
                &[&b"\0\x01a\0\0\0\0\0\0\0"[..], &oid.to_be_bytes(), &[0; 8]].concat(),
            )
        };
        let mut meter = Meter::default();
        let good = [
            message(b'n', b""),
            message(ROW, b"KKKK"),
            message(KEY_DATA, b"\0\0\0\x07keys"),
            columns(20),
        ];
        for byte in good.concat() {
            meter.handle_read(&[byte]).unwrap();
        }
        assert_eq!(meter.pid.load(Ordering::Relaxed), 7);
        meter.handle_read(&columns(99_999)).unwrap_err();
    }

    #[test]
    fn each_kind_of_message_has_its_limit() {
        for (kind, bytes, writes_between, accepted) in [
            (ROW, RESPONSE_BYTES_MAX / 8, false, 7),
            (ROW, RESPONSE_BYTES_MAX / 8, true, 10),
            (PARAMETER, OTHER_BYTES_MAX / 4, true, 3),
            (b'E', OTHER_BYTES_MAX, true, 0),
        ] {
            let mut meter = Meter::default();
            let message = message(kind, &vec![0; bytes]);
            let passes = (0..10).take_while(|_| {
                if writes_between {
                    meter.handle_write();
                }
                meter.handle_read(&message).is_ok()
            });
            assert_eq!(passes.count(), accepted, "{}", char::from(kind));
        }
    }
}
