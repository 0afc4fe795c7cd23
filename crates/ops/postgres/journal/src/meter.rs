//! Examines the messages that the server sends before `tokio-postgres` does, which trusts them with its memory and its
//! stack. The formats are in the section "Message Formats" of PostgreSQL's manual.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};

use journal_protocol::{BATCH_BYTES_MAX, ENTRY_BYTES_MAX};
use tokio_postgres::types::Type;

/// The most that the server may send before we write again. A response ends with the row that exceeds its size.
const RESPONSE_BYTES_MAX: usize = ENTRY_BYTES_MAX + 4 * BATCH_BYTES_MAX;
/// The largest message that isn't a row, and the most that all reports of parameters may take, which are kept for good.
const OTHER_BYTES_MAX: usize = 1 << 20;
/// What it costs to keep a message, besides its bytes.
const MESSAGE_BYTES: usize = 1 << 10;

const HEADER_BYTES: usize = 5;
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
}

impl Meter {
    pub(crate) fn handle_write(&mut self) {
        self.response_bytes = 0;
    }

    /// Fails as soon as a message announces too much.
    pub(crate) fn handle_read(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let missing = HEADER_BYTES.saturating_sub(self.message.len());
            let part;
            (part, bytes) = bytes.split_at(bytes.len().min(if missing > 0 { missing } else { self.left }));
            if missing > 0 || matches!(self.message[0], KEY_DATA | COLUMNS) {
                self.message.extend(part);
            }
            match self.message[..] {
                _ if missing == 0 => self.left -= part.len(),
                [kind, a, b, c, d] => self.begin(kind, u32::from_be_bytes([a, b, c, d]) as usize)?,
                _ => continue,
            }
            if self.left == 0 {
                self.end()?;
            }
        }
        Ok(())
    }

    fn begin(&mut self, kind: u8, length: usize) -> io::Result<()> {
        self.left = length.saturating_sub(4);
        self.response_bytes += length.min(RESPONSE_BYTES_MAX) + MESSAGE_BYTES;
        self.parameter_bytes += if kind == PARAMETER {
            length.min(RESPONSE_BYTES_MAX)
        } else {
            0
        };
        let other_bytes = self.parameter_bytes.max(if kind == ROW { 0 } else { length });
        match self.response_bytes > RESPONSE_BYTES_MAX || other_bytes > OTHER_BYTES_MAX {
            true => Err(io::Error::other(
                "the response is larger than any that a journal sends",
            )),
            false => Ok(()),
        }
    }

    fn end(&mut self) -> io::Result<()> {
        match &std::mem::take(&mut self.message)[..] {
            [KEY_DATA, _, _, _, _, a, b, c, d, ..] => self
                .pid
                .store(i32::from_be_bytes([*a, *b, *c, *d]), Ordering::Relaxed),
            // The library would ask the server about any other type, and then about that type's parts, without a limit.
            [COLUMNS, _, _, _, _, _, _, columns @ ..] if has_only_known_types(columns).is_none() => {
                return Err(io::Error::other("the response has a type that no journal uses"));
            }
            _ => {}
        }
        Ok(())
    }
}

/// Each column has a name that ends with a zero, and then 18 bytes, of which the seventh to the tenth are its type.
fn has_only_known_types(mut columns: &[u8]) -> Option<()> {
    while let Some(end) = columns.iter().position(|byte| *byte == 0) {
        let (fields, rest) = columns[end + 1..].split_first_chunk::<18>()?;
        Type::from_oid(u32::from_be_bytes(*fields[6..].first_chunk()?))?;
        columns = rest;
    }
    Some(())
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
