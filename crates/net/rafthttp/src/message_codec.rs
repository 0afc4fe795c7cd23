//! The general-purpose wire format for raft messages (etcd: rafthttp/msg_codec.go). It is used on the "message" stream,
//! and for the message that precedes a snapshot's data file. Each frame is a length-prefixed protobuf:
//!
//! ```text
//! | u64, big endian: size of the message | message, protobuf |
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use raft::Message;

use crate::protobuf::{self, Malformed, Received};
use crate::receive_buffer::ReceiveBuffer;

/// The size limit for a message on a stream (etcd: rafthttp/msg_codec.go, readBytesLimit).
pub const MESSAGE_BYTES_MAX: u64 = 512 << 20;
/// The size limit for the raft message that precedes the data file in a snapshot transfer (etcd: rafthttp/http.go,
/// snapshotLimitByte).
pub const SNAPSHOT_MESSAGE_BYTES_MAX: u64 = 64 << 20;

/// Why a stream cannot be read any further.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The frame is longer than any member would send. The error message matches etcd's.
    #[error("rafthttp: error limit exceeded")]
    TooLong,
    /// The frame has an unknown type. The error message matches etcd's.
    #[error("failed to parse type {0} in msgappv2 stream")]
    Kind(u8),
    /// The frame does not contain a valid message.
    #[error(transparent)]
    Malformed(#[from] Malformed),
}

/// Adds a message to the end of `out`.
pub fn encode(message: &Message, out: &mut BytesMut) {
    protobuf::put_message(message, out);
}

/// Appends a link heartbeat to `out`, in the same encoding as etcd 3.7. This message only keeps an idle connection
/// alive, and is unrelated to raft's heartbeats.
pub fn encode_heartbeat(out: &mut BytesMut) {
    const HEARTBEAT: [u8; 2] = [0x08, 0x08];
    out.put_u64(HEARTBEAT.len() as u64);
    out.put_slice(&HEARTBEAT);
}

/// An incremental decoder, which accepts the stream in chunks of any size.
#[derive(Debug)]
pub struct Decoder {
    buffer: ReceiveBuffer,
    bytes_max: u64,
    /// The length of the next message. `None` until its length prefix has arrived.
    len: Option<usize>,
}

impl Decoder {
    /// Starts to read a stream whose messages have at most `bytes_max` bytes.
    pub fn new(bytes_max: u64) -> Decoder {
        Decoder {
            buffer: ReceiveBuffer::default(),
            bytes_max,
            len: None,
        }
    }

    /// Adds the next bytes of the stream.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.push(bytes);
    }

    /// Returns the next message, or `None` if it is not complete yet.
    ///
    /// # Errors
    /// If the bytes are not a valid frame. The rest of the stream cannot be read then.
    pub fn next_message(&mut self) -> Result<Option<Received>, FrameError> {
        let len = match self.len {
            Some(len) => len,
            None => {
                let Some(field) = self.buffer.take_u64() else {
                    return Ok(None);
                };
                let len = usize::try_from(field).ok().filter(|_| field <= self.bytes_max);
                let len = len.ok_or(FrameError::TooLong)?;
                self.len = Some(len);
                len
            }
        };
        let Some(bytes) = self.buffer.take(len) else {
            return Ok(None);
        };
        self.len = None;
        Ok(Some(protobuf::decode(bytes)?))
    }

    /// Whether the stream may end here: all received messages are complete.
    pub fn is_between_messages(&self) -> bool {
        self.len.is_none() && self.buffer.is_empty()
    }

    /// Takes the bytes after the last message.
    pub fn take_rest(&mut self) -> Bytes {
        self.buffer.take_rest()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft::MessageKind;
    use types::{LogIndex, MemberId, Term};

    #[test]
    fn messages_are_read_from_chunks_of_any_size() {
        let messages: Vec<Message> = (1..40)
            .map(|number| {
                let mut message = Message::new(
                    MessageKind::HeartbeatResponse,
                    MemberId(2),
                    MemberId(1),
                    Term(number),
                );
                message.context = Bytes::from(vec![7; usize::try_from(number).unwrap()]);
                message
            })
            .collect();
        let mut bytes = BytesMut::new();
        for message in &messages {
            encode(message, &mut bytes);
            encode_heartbeat(&mut bytes);
        }
        for size in [1, 2, 7, 8, 9, 100, bytes.len()] {
            let mut decoder = Decoder::new(MESSAGE_BYTES_MAX);
            let mut found = Vec::new();
            let mut heartbeats = 0;
            for piece in bytes.chunks(size) {
                decoder.push(piece);
                while let Some(received) = decoder.next_message().unwrap() {
                    match received {
                        Received::Message(message) => found.push(message),
                        Received::LinkHeartbeat => heartbeats += 1,
                        Received::Ignored(kind) => panic!("{kind}"),
                    }
                }
            }
            assert!(decoder.is_between_messages());
            assert_eq!((found, heartbeats), (messages.clone(), messages.len()), "{size}");
        }
    }

    #[test]
    fn lengths_above_the_limit_are_errors() {
        for (field, error) in [
            (MESSAGE_BYTES_MAX + 1, Some(FrameError::TooLong)),
            (0x007f_0000_0002_0000, Some(FrameError::TooLong)),
            (u64::MAX, Some(FrameError::TooLong)),
            // A length of exactly the limit is allowed. No memory is allocated for the message until its bytes arrive.
            (MESSAGE_BYTES_MAX, None),
        ] {
            let mut decoder = Decoder::new(MESSAGE_BYTES_MAX);
            decoder.push(&field.to_be_bytes());
            assert_eq!(decoder.next_message().err(), error, "{field}");
            assert!(!decoder.is_between_messages() || error.is_some());
        }
    }

    #[test]
    fn the_bytes_after_a_snapshot_message_are_its_data_file() {
        let mut bytes = BytesMut::new();
        let mut message = Message::new(MessageKind::Snapshot, MemberId(2), MemberId(1), Term(3));
        message.snapshot = Some(raft::Snapshot {
            index: LogIndex(7),
            ..raft::Snapshot::default()
        });
        encode(&message, &mut bytes);
        bytes.put_slice(b"the file");
        let mut decoder = Decoder::new(SNAPSHOT_MESSAGE_BYTES_MAX);
        decoder.push(&bytes);
        assert_eq!(decoder.next_message(), Ok(Some(Received::Message(message))));
        assert_eq!(decoder.take_rest(), "the file");
        assert!(decoder.is_between_messages());
    }
}
