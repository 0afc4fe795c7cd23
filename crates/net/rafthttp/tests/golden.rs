//! Decodes and re-encodes traffic captured between real etcd members.
//!
//! Each `golden/<release line>/` directory was recorded from a two-member cluster of etcd 3.5.33, 3.6.14 or 3.7.1. It
//! holds the leader's and follower's streams while clients were writing keys and one was reading through the follower.
//! It also holds the snapshot that the follower joined with, cut off shortly after the data file begins.

use bytes::BytesMut;
use raft::{Message, MessageKind};
use rafthttp::protobuf::Received;
use rafthttp::{message_codec, msgappv2_codec};
use types::{LogIndex, MemberId, Term};

const LINES: [&str; 3] = ["3.5", "3.6", "3.7"];

fn golden(line: &str, name: &str) -> Vec<u8> {
    let path = format!("{}/tests/golden/{line}/{name}", env!("CARGO_MANIFEST_DIR"));
    std::fs::read(&path).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The messages of an append stream, with the bytes of each frame.
fn frames_of_appends(bytes: &[u8], ends: (MemberId, MemberId)) -> Vec<(Received, Vec<u8>)> {
    let mut decoder = msgappv2_codec::Decoder::new(ends.0, ends.1);
    let mut frames = Vec::new();
    let mut from = 0;
    for (at, byte) in bytes.iter().enumerate() {
        decoder.push(&[*byte]);
        if let Some(received) = decoder.next_message().unwrap() {
            frames.push((received, bytes[from..=at].to_vec()));
            from = at + 1;
        }
    }
    frames
}

#[test]
fn append_streams_of_all_release_lines_are_read_and_written() {
    for line in LINES {
        let bytes = golden(line, "msgapp");
        // Find out the IDs of the sender and the receiver. Compact frames omit them, but the first append is sent in
        // full.
        let whole = frames_of_appends(&bytes, (MemberId::NONE, MemberId::NONE));
        let ends = whole.iter().find_map(|(received, _)| match received {
            Received::Message(message) if message.from != MemberId::NONE => Some((message.from, message.to)),
            _ => None,
        });
        let ends = ends.unwrap();
        let mut encoder = msgappv2_codec::Encoder::default();
        let (mut heartbeats, mut short, mut last) = (0, 0, LogIndex::ZERO);
        for (received, frame) in frames_of_appends(&bytes, ends) {
            let mut written = BytesMut::new();
            match &received {
                Received::LinkHeartbeat => {
                    heartbeats += 1;
                    msgappv2_codec::Encoder::encode_heartbeat(&mut written);
                    assert_eq!(written, frame);
                }
                Received::Message(message) => {
                    assert_eq!(
                        (message.kind, message.from, message.to),
                        (MessageKind::Append, ends.0, ends.1)
                    );
                    encoder.encode(message, &mut written);
                    assert_eq!(written[0], frame[0], "{line}: {message:?}");
                    short += usize::from(frame[0] == 1);
                    // Only compact frames (type 1) from etcd 3.5 and 3.6 must match our encoding byte for byte. The
                    // other frames differ from ours in whether they include fields whose value is zero.
                    if frame[0] == 1 && line != "3.7" {
                        assert_eq!(written, frame, "{line}: {message:?}");
                    }
                    last = message.entries.last().map_or(last, |entry| entry.index.max(last));
                }
                Received::Ignored(kind) => panic!("{kind}"),
            }
        }
        assert!(
            heartbeats > 0 && short > 3 && last > LogIndex(355),
            "{line}: {heartbeats} {short} {last}"
        );
    }
}

fn messages(bytes: &[u8]) -> (Vec<Message>, usize) {
    let mut decoder = message_codec::Decoder::new(message_codec::MESSAGE_BYTES_MAX);
    decoder.push(bytes);
    let (mut messages, mut heartbeats) = (Vec::new(), 0);
    while let Some(received) = decoder.next_message().unwrap() {
        match received {
            Received::Message(message) => messages.push(message),
            Received::LinkHeartbeat => heartbeats += 1,
            Received::Ignored(kind) => panic!("{kind}"),
        }
    }
    (messages, heartbeats)
}

#[test]
fn message_streams_of_all_release_lines_are_read() {
    for line in LINES {
        let (of_leader, heartbeats) = messages(&golden(line, "message-leader"));
        assert!(heartbeats > 0, "{line}");
        let (of_follower, heartbeats) = messages(&golden(line, "message-follower"));
        assert!(heartbeats > 0, "{line}");
        let count =
            |messages: &[Message], kind| messages.iter().filter(|message| message.kind == kind).count();
        assert!(count(&of_leader, MessageKind::Heartbeat) > 5, "{line}");
        assert_eq!(count(&of_leader, MessageKind::ReadIndexResponse), 1, "{line}");
        assert!(count(&of_follower, MessageKind::AppendResponse) > 5, "{line}");
        assert!(count(&of_follower, MessageKind::HeartbeatResponse) > 5, "{line}");
        assert_eq!(count(&of_follower, MessageKind::ReadIndex), 1, "{line}");
        assert!(count(&of_follower, MessageKind::Propose) >= 1, "{line}");
        for message in of_leader.iter().chain(&of_follower) {
            assert!(
                message.from != MemberId::NONE && message.to != MemberId::NONE,
                "{line}: {message:?}"
            );
            assert_eq!(message.snapshot, None, "{line}: 3.5 sends an empty snapshot");
            // The message must be the same after it was encoded and decoded again.
            let mut written = BytesMut::new();
            message_codec::encode(message, &mut written);
            assert_eq!(messages_of(&written), std::slice::from_ref(message), "{line}");
        }
    }
}

fn messages_of(bytes: &[u8]) -> Vec<Message> {
    messages(bytes).0
}

#[test]
fn snapshots_of_all_release_lines_are_read() {
    for line in LINES {
        let mut decoder = message_codec::Decoder::new(message_codec::SNAPSHOT_MESSAGE_BYTES_MAX);
        decoder.push(&golden(line, "snapshot"));
        let Some(Received::Message(message)) = decoder.next_message().unwrap() else {
            panic!("{line}");
        };
        assert_eq!(message.kind, MessageKind::Snapshot);
        let snapshot = message.snapshot.unwrap();
        assert!(
            snapshot.index > LogIndex(350) && snapshot.term == Term(2),
            "{line}"
        );
        assert_eq!(snapshot.conf_state.voters.len(), 2, "{line}");
        assert!(!snapshot.conf_state.is_joint(), "{line}");
        let tree: serde_json::Value = serde_json::from_slice(&snapshot.data).unwrap();
        assert!(tree["Root"]["Children"]["0"].is_object(), "{line}");
        // bbolt's magic number comes after the header of the first page.
        let file = decoder.take_rest();
        assert_eq!(file[16..20], 0xED0C_DAEDu32.to_le_bytes(), "{line}");
    }
}
