//! Feeds random bytes and mutated messages to the decoders.

use bytes::{Bytes, BytesMut};
use raft::{Message, MessageKind};
use rafthttp::message_codec::{self, FrameError};
use rafthttp::msgappv2_codec;
use rafthttp::protobuf::{self, Received};
use types::{LogIndex, MemberId, Term};

use crate::common::append;

fn messages(random: &mut fastrand::Rng) -> Vec<Message> {
    (0..random.usize(1..6))
        .map(|_| {
            let kind = MessageKind::ALL[random.usize(..MessageKind::ALL.len())];
            let mut message = append(2, 1, random.u64(..9), random.u64(..4));
            message.kind = kind;
            message.term = Term(random.u64(4..7));
            message.reject = random.bool();
            message.context = vec![1; random.usize(..4)].into();
            if kind == MessageKind::Snapshot {
                message.snapshot = Some(raft::Snapshot {
                    index: LogIndex(random.u64(..9)),
                    term: Term(3),
                    conf_state: raft::ConfState {
                        voters: vec![MemberId(1), MemberId(2), MemberId(3)],
                        learners: vec![MemberId(4)],
                        ..raft::ConfState::default()
                    },
                    data: b"{}".to_vec().into(),
                });
            }
            message
        })
        .collect()
}

fn mutate(bytes: &mut Vec<u8>, random: &mut fastrand::Rng) {
    for _ in 0..random.usize(..4) {
        if bytes.is_empty() {
            return;
        }
        let at = random.usize(..bytes.len());
        match random.u8(..4) {
            0 => bytes[at] = random.u8(..),
            1 => bytes[at] ^= 1 << random.u8(..8),
            2 => bytes.truncate(at),
            _ => bytes.insert(at, random.u8(..)),
        }
    }
}

/// Decodes the bytes as a message. A valid message must be the same after it was encoded and decoded again.
fn check_message(data: &[u8]) {
    if let Ok(Received::Message(read)) = protobuf::decode(Bytes::copy_from_slice(data)) {
        let again = protobuf::decode(Bytes::from(protobuf::encode(&read)));
        assert_eq!(again, Ok(Received::Message(read)));
    }
}

/// Decodes the bytes as a stream of messages twice: all at once, and in small chunks. Both ways must give the same
/// messages, and encoding and decoding those messages again must not change them.
fn check_stream(data: &[u8]) {
    let at_once = read_stream(data, data.len().max(1));
    assert_eq!(at_once, read_stream(data, 3));
    let mut written = BytesMut::new();
    for message in &at_once.0 {
        message_codec::encode(message, &mut written);
    }
    assert_eq!(read_stream(&written, 100), (at_once.0, None));
}

/// Like `check_stream`, but for the `msgappv2` stream, which carries append messages.
fn check_msgappv2(data: &[u8]) {
    let at_once = read_msgappv2(data, data.len().max(1));
    assert_eq!(at_once, read_msgappv2(data, 3));
    // The encoder relies on what raft guarantees: an append has entries with consecutive indexes, and no unrelated
    // fields are set. Skip the decoded messages that break those rules.
    let is_append_of_raft = |message: &&Message| {
        let indices = message.entries.iter().map(|entry| entry.index);
        indices.eq(message
            .index
            .until(LogIndex::MAX)
            .skip(1)
            .take(message.entries.len()))
            && message.kind == raft::MessageKind::Append
            && (message.from, message.to) == (MemberId(1), MemberId(2))
            && !message.reject
            && message.reject_hint == LogIndex::ZERO
            && message.context.is_empty()
            && message.snapshot.is_none()
    };
    let messages: Vec<Message> = at_once.0.iter().filter(is_append_of_raft).cloned().collect();
    let mut encoder = msgappv2_codec::Encoder::default();
    let mut written = BytesMut::new();
    for message in &messages {
        encoder.encode(message, &mut written);
    }
    assert_eq!(read_msgappv2(&written, 100), (messages, None));
}

type Read = (Vec<Message>, Option<FrameError>);

fn read_stream(data: &[u8], size: usize) -> Read {
    use message_codec::Decoder;
    let decoder = Decoder::new(message_codec::MESSAGE_BYTES_MAX);
    read(decoder, Decoder::push, Decoder::next_message, data, size)
}

fn read_msgappv2(data: &[u8], size: usize) -> Read {
    use msgappv2_codec::Decoder;
    let decoder = Decoder::new(MemberId(1), MemberId(2));
    read(decoder, Decoder::push, Decoder::next_message, data, size)
}

/// Feeds a decoder with chunks of `size` bytes, up to the first error.
fn read<D>(
    mut decoder: D,
    push: fn(&mut D, &[u8]),
    next_message: fn(&mut D) -> Result<Option<Received>, FrameError>,
    data: &[u8],
    size: usize,
) -> Read {
    let mut messages = Vec::new();
    for piece in data.chunks(size) {
        push(&mut decoder, piece);
        loop {
            match next_message(&mut decoder) {
                Ok(Some(Received::Message(message))) => messages.push(message),
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(error) => return (messages, Some(error)),
            }
        }
    }
    (messages, None)
}

#[test]
fn decoders_survive_random_and_mutated_bytes() {
    for seed in 0..3000 {
        let mut random = fastrand::Rng::with_seed(seed);
        let messages = messages(&mut random);
        let mut encoder = msgappv2_codec::Encoder::default();
        let (mut stream, mut short) = (BytesMut::new(), BytesMut::new());
        for message in &messages {
            message_codec::encode(message, &mut stream);
            message_codec::encode_heartbeat(&mut stream);
            encoder.encode(message, &mut short);
        }
        let mut bodies = [
            protobuf::encode(&messages[0]),
            stream.to_vec(),
            short.to_vec(),
            (0..random.usize(..40)).map(|_| random.u8(..)).collect(),
        ];
        for body in &mut bodies {
            mutate(body, &mut random);
            check_message(body);
            check_stream(body);
            check_msgappv2(body);
        }
    }
}
