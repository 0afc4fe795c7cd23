//! The compact wire format of the "msgappv2" stream, which carries only log appends. When an append directly follows
//! the previous one, the fields that the receiver can infer are omitted (etcd: rafthttp/msgappv2_codec.go, unchanged
//! from 3.5 to 3.7).
//!
//! ```text
//! | 0 |                                                           heartbeat of the connection
//! | 1 | u64 count | count times: u64 length, entry | u64 commit |  entries that follow the previous append
//! | 2 | u64 length | message |                                    any append, as a whole message
//! ```
//!
//! Both sides remember the term of the last append and the index of its last entry. Both are zero at the start of a
//! connection.

use bytes::{BufMut, BytesMut};
use raft::{Entry, Message, MessageKind};
use types::{LogIndex, MemberId, Term};

use crate::message_codec::{FrameError, MESSAGE_BYTES_MAX};
use crate::protobuf::{self, Malformed, Received};
use crate::receive_buffer::ReceiveBuffer;

const HEARTBEAT: u8 = 0;
const ENTRIES: u8 = 1;
const MESSAGE: u8 = 2;

/// The maximum number of entries in one message. `protobuf.rs` has the same limit, and explains it.
const ENTRIES_MAX: u64 = 1 << 20;

/// The term of the last append message on this connection, and the index of its last entry. The encoder and the decoder
/// both track this position, so compact frames can leave it out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Position {
    term: Term,
    index: LogIndex,
}

impl Position {
    fn after(message: &Message) -> Position {
        Position {
            term: message.term,
            index: message.entries.last().map_or(message.index, |last| last.index),
        }
    }
}

/// Writes a stream.
#[derive(Debug, Default)]
pub struct Encoder {
    position: Position,
}

impl Encoder {
    /// Encodes an append message at the end of `out`.
    pub fn encode(&mut self, message: &Message, out: &mut BytesMut) {
        let position = Position {
            term: message.log_term,
            index: message.index,
        };
        if position == self.position && message.log_term == message.term {
            out.put_u8(ENTRIES);
            out.put_u64(message.entries.len() as u64);
            for entry in &message.entries {
                protobuf::put_entry(entry, out);
            }
            out.put_u64(message.commit.0);
            self.position.index += message.entries.len() as u64;
        } else {
            out.put_u8(MESSAGE);
            protobuf::put_message(message, out);
            self.position = Position::after(message);
        }
    }

    /// Appends a link heartbeat, which keeps an idle connection alive.
    pub fn encode_heartbeat(out: &mut BytesMut) {
        out.put_u8(HEARTBEAT);
    }
}

/// The part of a frame that the decoder reads next.
#[derive(Clone, Copy, Debug)]
enum Expected {
    Kind,
    Count,
    EntryLength { left: u64 },
    Entry { left: u64, len: usize },
    Commit,
    MessageLength,
    Message { len: usize },
}

/// An incremental decoder, which accepts the stream in chunks of any size.
#[derive(Debug)]
pub struct Decoder {
    buffer: ReceiveBuffer,
    /// The sender and receiver, which compact frames omit.
    route: (MemberId, MemberId),
    position: Position,
    expected: Expected,
    /// The entries of the current frame so far, and their size.
    entries: Vec<Entry>,
    entry_bytes: u64,
}

impl Decoder {
    /// Starts to read a stream from member `from` to member `to`.
    pub fn new(from: MemberId, to: MemberId) -> Decoder {
        Decoder {
            buffer: ReceiveBuffer::default(),
            route: (from, to),
            position: Position::default(),
            expected: Expected::Kind,
            entries: Vec::new(),
            entry_bytes: 0,
        }
    }

    /// Adds the next bytes of the stream.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.push(bytes);
    }

    /// Whether the stream may end here: all received messages are complete.
    pub fn is_between_messages(&self) -> bool {
        matches!(self.expected, Expected::Kind) && self.buffer.is_empty()
    }

    /// Returns the next message, or `None` if it is not complete yet.
    ///
    /// # Errors
    /// If the bytes are not a valid frame. The rest of the stream cannot be read then.
    pub fn next_message(&mut self) -> Result<Option<Received>, FrameError> {
        while let Some((next, received)) = self.step()? {
            self.expected = next;
            if received.is_some() {
                return Ok(received);
            }
        }
        Ok(None)
    }

    /// Reads one part of a frame. Returns `None` if it is not complete yet.
    fn step(&mut self) -> Result<Option<(Expected, Option<Received>)>, FrameError> {
        let next = match self.expected {
            Expected::Kind => self.buffer.take_u8().map(after_kind).transpose()?,
            Expected::Count => match self.buffer.take_u64() {
                Some(count) if count > ENTRIES_MAX => return Err(Malformed::Entries.into()),
                count => count.map(|left| (entry_or_commit(left), None)),
            },
            Expected::EntryLength { left } => match self.buffer.take_u64() {
                Some(field) => {
                    self.entry_bytes = self.entry_bytes.saturating_add(field);
                    let len = length(self.entry_bytes, field)?;
                    Some((Expected::Entry { left, len }, None))
                }
                None => None,
            },
            Expected::Entry { left, len } => match self.buffer.take(len) {
                Some(bytes) => {
                    self.entries.push(protobuf::decode_entry(bytes)?);
                    Some((entry_or_commit(left - 1), None))
                }
                None => None,
            },
            Expected::Commit => self
                .buffer
                .take_u64()
                .map(|commit| (Expected::Kind, Some(self.finish_entries(LogIndex(commit))))),
            Expected::MessageLength => match self.buffer.take_u64() {
                Some(field) => {
                    let len = length(field, field)?;
                    Some((Expected::Message { len }, None))
                }
                None => None,
            },
            Expected::Message { len } => match self.buffer.take(len) {
                Some(bytes) => {
                    let received = protobuf::decode(bytes)?;
                    if let Received::Message(message) = &received {
                        self.position = Position::after(message);
                    }
                    Some((Expected::Kind, Some(received)))
                }
                None => None,
            },
        };
        Ok(next)
    }

    fn finish_entries(&mut self, commit: LogIndex) -> Received {
        let (from, to) = self.route;
        let mut message = Message::new(MessageKind::Append, to, from, self.position.term);
        message.log_term = self.position.term;
        message.index = self.position.index;
        message.commit = commit;
        message.entries = std::mem::take(&mut self.entries);
        self.entry_bytes = 0;
        // An index near the maximum may wrap around; raft rejects such a message.
        self.position.index = LogIndex(self.position.index.0.wrapping_add(message.entries.len() as u64));
        Received::Message(message)
    }
}

fn after_kind(kind: u8) -> Result<(Expected, Option<Received>), FrameError> {
    match kind {
        HEARTBEAT => Ok((Expected::Kind, Some(Received::LinkHeartbeat))),
        ENTRIES => Ok((Expected::Count, None)),
        MESSAGE => Ok((Expected::MessageLength, None)),
        kind => Err(FrameError::Kind(kind)),
    }
}

fn entry_or_commit(left: u64) -> Expected {
    match left {
        0 => Expected::Commit,
        left => Expected::EntryLength { left },
    }
}

/// Converts the length `field` to a `usize`. Fails if `all`, the total size of the frame, exceeds `MESSAGE_BYTES_MAX`.
/// etcd applies that limit only to the "message" stream, and has none for this stream.
fn length(all: u64, field: u64) -> Result<usize, FrameError> {
    let len = usize::try_from(field).ok().filter(|_| all <= MESSAGE_BYTES_MAX);
    len.ok_or(FrameError::TooLong)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn append(term: u64, log_term: u64, index: u64, count: u64, commit: u64) -> Message {
        let mut message = Message::new(MessageKind::Append, MemberId(2), MemberId(1), Term(term));
        message.log_term = Term(log_term);
        message.index = LogIndex(index);
        message.commit = LogIndex(commit);
        message.entries = (1..=count)
            .map(|number| Entry {
                kind: raft::EntryKind::Normal,
                term: Term(term),
                index: LogIndex(index + number),
                data: Bytes::from(vec![0xab; usize::try_from(number * 10).unwrap()]),
            })
            .collect();
        message
    }

    #[test]
    fn appends_that_follow_each_other_are_sent_as_entries_alone() {
        // Each append message is paired with true if it must be sent in full, or false if the compact form is enough.
        let messages = [
            (append(3, 2, 10, 2, 9), true),
            (append(3, 2, 10, 2, 9), true),
            (append(3, 3, 12, 0, 12), false),
            (append(3, 3, 12, 3, 12), false),
            (append(3, 3, 15, 1, 14), false),
            // An append is sent in full after a gap in the indexes. After a term change, appends are sent in full
            // until one of them follows an entry of the new term.
            (append(3, 3, 20, 1, 16), true),
            (append(4, 3, 21, 0, 16), true),
            (append(4, 3, 21, 2, 16), true),
            (append(4, 4, 23, 1, 16), false),
        ];
        let mut encoder = Encoder::default();
        let mut bytes = BytesMut::new();
        for (message, whole) in &messages {
            let before = bytes.len();
            encoder.encode(message, &mut bytes);
            let kind = if *whole { MESSAGE } else { ENTRIES };
            assert_eq!(bytes[before], kind, "{message:?}");
            Encoder::encode_heartbeat(&mut bytes);
        }
        for size in [1, 3, 8, 17, bytes.len()] {
            let mut decoder = Decoder::new(MemberId(1), MemberId(2));
            let mut found = Vec::new();
            for piece in bytes.chunks(size) {
                decoder.push(piece);
                while let Some(received) = decoder.next_message().unwrap() {
                    if let Received::Message(message) = received {
                        found.push(message);
                    }
                }
            }
            assert!(decoder.is_between_messages());
            let sent: Vec<Message> = messages.iter().map(|(message, _)| message.clone()).collect();
            assert_eq!(found, sent, "{size}");
        }
    }

    #[test]
    fn the_first_append_of_a_connection_is_sent_whole() {
        let mut bytes = BytesMut::new();
        Encoder::default().encode(&append(3, 3, 12, 1, 0), &mut bytes);
        assert_eq!(bytes[0], MESSAGE);
        // Both sides start at term 0 and index 0, so a first append at that position can already use the compact form.
        bytes.clear();
        Encoder::default().encode(&append(0, 0, 0, 0, 0), &mut bytes);
        assert_eq!(bytes[0], ENTRIES);
    }

    #[test]
    fn invalid_frames_are_errors() {
        let big = |number: u64| number.to_be_bytes().to_vec();
        let frame = |parts: &[Vec<u8>]| parts.concat();
        for (bytes, error) in [
            (vec![3], FrameError::Kind(3)),
            (frame(&[vec![1], big(u64::MAX)]), Malformed::Entries.into()),
            (frame(&[vec![1], big(ENTRIES_MAX + 1)]), Malformed::Entries.into()),
            (frame(&[vec![1], big(1), big(u64::MAX)]), FrameError::TooLong),
            (frame(&[vec![2], big(MESSAGE_BYTES_MAX + 1)]), FrameError::TooLong),
            (frame(&[vec![2], big(1), vec![0xff]]), Malformed::Bytes.into()),
            (
                frame(&[vec![1], big(1), big(2), vec![0x08, 9]]),
                Malformed::EntryKind(9).into(),
            ),
        ] {
            let mut decoder = Decoder::new(MemberId(1), MemberId(2));
            decoder.push(&bytes);
            assert_eq!(decoder.next_message(), Err(error), "{bytes:?}");
        }
    }
}
