//! Converts raft messages to and from etcd's `raftpb` protobuf format. Validating their meaning is left to raft, but
//! messages that would take far more memory than their encoded size are rejected before decoding.
//!
//! etcd 3.5 and 3.6 write fields whose value is zero, while 3.7 omits them. All versions can read both forms.

use api::raftpb;
use bytes::{BufMut, Bytes, BytesMut};
use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use raft::{ConfState, Entry, EntryKind, Message, MessageKind, Snapshot};
use types::{LogIndex, MemberId, Term};

/// The maximum number of entries in a message. etcd stays well below this limit, because it stops adding entries to a
/// message at about 1 MiB, and each entry takes at least four bytes.
const ENTRIES_MAX: usize = 1 << 20;
/// The maximum encoded size of a snapshot's metadata, in bytes. It needs a limit because the member IDs in it take more
/// memory once they are decoded.
const METADATA_BYTES_MAX: usize = 1 << 20;

/// Why bytes are not a valid message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// The bytes aren't valid protobuf, or a field has the wrong type.
    #[error("the bytes are not a raft message")]
    Bytes,
    /// There are more entries than any member sends.
    #[error("the message has more than {ENTRIES_MAX} entries")]
    Entries,
    /// An entry has a kind that raft does not know.
    #[error("the message has an entry of unknown kind {0}")]
    EntryKind(i32),
    /// A snapshot's member list is larger than any real cluster's could be.
    #[error("the message has a membership of more than {METADATA_BYTES_MAX} bytes")]
    Metadata,
    /// The message has a field that raft uses only inside a member.
    #[error("the message has fields that never leave a member")]
    Local,
}

/// A message from another member.
#[allow(clippy::large_enum_variant)] // Nearly all are messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Received {
    /// A message for raft.
    Message(Message),
    /// A link heartbeat, which only keeps the connection alive (etcd: rafthttp/stream.go, linkHeartbeatMessage).
    LinkHeartbeat,
    /// A message of an unknown kind, or of a kind that members send only to themselves. Go drops these, too.
    Ignored(i32),
}

/// Encodes a message.
pub fn encode(message: &Message) -> Vec<u8> {
    to_wire(message).encode_to_vec()
}

/// Decodes a message.
///
/// # Errors
/// If the bytes are not a valid message, or if the message would take far more memory than it has bytes.
pub fn decode(bytes: Bytes) -> Result<Received, Malformed> {
    check_fields(&bytes)?;
    let wire = raftpb::Message::decode(bytes).map_err(|_| Malformed::Bytes)?;
    let number = wire.r#type.unwrap_or_default();
    let kind = u64::try_from(number).ok().and_then(MessageKind::from_wire);
    let Some(kind) = kind else {
        return Ok(Received::Ignored(number));
    };
    let from = MemberId(wire.from());
    let to = MemberId(wire.to());
    if kind == MessageKind::Heartbeat && from == MemberId::NONE && to == MemberId::NONE {
        return Ok(Received::LinkHeartbeat);
    }
    let mut message = Message::new(kind, to, from, Term(wire.term()));
    message.log_term = Term(wire.log_term());
    message.index = LogIndex(wire.index());
    message.commit = LogIndex(wire.commit());
    message.reject = wire.reject();
    message.reject_hint = LogIndex(wire.reject_hint());
    message.context = wire.context.unwrap_or_default();
    message.entries = wire
        .entries
        .into_iter()
        .map(entry_from_wire)
        .collect::<Result<_, _>>()?;
    // Keep the `snapshot` field only for snapshot messages, because etcd 3.5 puts an empty snapshot into every other
    // message.
    if kind == MessageKind::Snapshot {
        message.snapshot = wire.snapshot.map(snapshot_from_wire);
    }
    Ok(Received::Message(message))
}

/// Appends a message's length as a big-endian `u64`, and then the message.
pub(crate) fn put_message(message: &Message, out: &mut BytesMut) {
    put_with_length(&to_wire(message), out);
}

/// Like [`put_message`], for an entry.
pub(crate) fn put_entry(entry: &Entry, out: &mut BytesMut) {
    put_with_length(&entry_to_wire(entry), out);
}

fn put_with_length(wire: &impl prost::Message, out: &mut BytesMut) {
    out.put_u64(wire.encoded_len() as u64);
    wire.encode(out).expect("the buffer grows as needed");
}

/// Decodes an entry.
pub(crate) fn decode_entry(bytes: Bytes) -> Result<Entry, Malformed> {
    entry_from_wire(raftpb::Entry::decode(bytes).map_err(|_| Malformed::Bytes)?)
}

fn to_wire(message: &Message) -> raftpb::Message {
    let number = |number: u64| (number != 0).then_some(number);
    raftpb::Message {
        r#type: Some(i32::from(message.kind.wire())),
        to: number(message.to.0),
        from: number(message.from.0),
        term: number(message.term.0),
        log_term: number(message.log_term.0),
        index: number(message.index.0),
        entries: message.entries.iter().map(entry_to_wire).collect(),
        commit: number(message.commit.0),
        vote: None,
        snapshot: message.snapshot.as_ref().map(snapshot_to_wire),
        reject: message.reject.then_some(true),
        reject_hint: number(message.reject_hint.0),
        context: Some(message.context.clone()).filter(|context| !context.is_empty()),
        responses: Vec::new(),
    }
}

/// Converts an entry to protobuf. The kind, term and index are written even if they are zero, as every etcd release
/// does in its WAL.
fn entry_to_wire(entry: &Entry) -> raftpb::Entry {
    raftpb::Entry {
        r#type: Some(i32::from(entry.kind.wire())),
        term: Some(entry.term.0),
        index: Some(entry.index.0),
        data: Some(entry.data.clone()).filter(|data| !data.is_empty()),
    }
}

fn entry_from_wire(wire: raftpb::Entry) -> Result<Entry, Malformed> {
    let number = wire.r#type.unwrap_or_default();
    let kind = u64::try_from(number).ok().and_then(EntryKind::from_wire);
    Ok(Entry {
        kind: kind.ok_or(Malformed::EntryKind(number))?,
        term: Term(wire.term()),
        index: LogIndex(wire.index()),
        data: wire.data.unwrap_or_default(),
    })
}

fn snapshot_to_wire(snapshot: &Snapshot) -> raftpb::Snapshot {
    let state = &snapshot.conf_state;
    let ids = |ids: &[MemberId]| ids.iter().map(|id| id.0).collect();
    raftpb::Snapshot {
        data: Some(snapshot.data.clone()),
        metadata: Some(raftpb::SnapshotMetadata {
            conf_state: Some(raftpb::ConfState {
                voters: ids(&state.voters),
                learners: ids(&state.learners),
                voters_outgoing: ids(&state.voters_outgoing),
                learners_next: ids(&state.learners_next),
                // Every etcd release writes this field even if it is false, so we do too.
                auto_leave: Some(state.auto_leave),
            }),
            index: Some(snapshot.index.0),
            term: Some(snapshot.term.0),
        }),
    }
}

fn snapshot_from_wire(wire: raftpb::Snapshot) -> Snapshot {
    let metadata = wire.metadata.unwrap_or_default();
    let state = metadata.conf_state.clone().unwrap_or_default();
    let ids = |ids: Vec<u64>| ids.into_iter().map(MemberId).collect();
    Snapshot {
        index: LogIndex(metadata.index()),
        term: Term(metadata.term()),
        conf_state: ConfState {
            auto_leave: state.auto_leave(),
            voters: ids(state.voters),
            learners: ids(state.learners),
            voters_outgoing: ids(state.voters_outgoing),
            learners_next: ids(state.learners_next),
        },
        data: wire.data.unwrap_or_default(),
    }
}

/// Checks the limits on those fields that take more memory decoded than encoded. This runs before decoding, so that an
/// oversized message is rejected before we allocate memory for it.
fn check_fields(mut bytes: &[u8]) -> Result<(), Malformed> {
    const ENTRIES: u32 = 7;
    const SNAPSHOT: u32 = 9;
    const RESPONSES: u32 = 14;
    const METADATA: u32 = 2;
    let mut entries = 0;
    let mut metadata_bytes = 0;
    while !bytes.is_empty() {
        let (number, mut content) = next_field(&mut bytes).ok_or(Malformed::Bytes)?;
        match number {
            ENTRIES => entries += 1,
            SNAPSHOT => {
                while !content.is_empty() {
                    let (number, content) = next_field(&mut content).ok_or(Malformed::Bytes)?;
                    if number == METADATA {
                        metadata_bytes += content.len();
                    }
                }
            }
            RESPONSES => return Err(Malformed::Local),
            _ => {}
        }
        if entries > ENTRIES_MAX {
            return Err(Malformed::Entries);
        }
        if metadata_bytes > METADATA_BYTES_MAX {
            return Err(Malformed::Metadata);
        }
    }
    Ok(())
}

/// Reads the next field's number, and its content if it is length-delimited. This uses prost's own primitives so that
/// it can't disagree with prost's decoder about where fields are.
fn next_field<'a>(bytes: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    let (number, wire_type) = decode_key(bytes).ok()?;
    if wire_type != WireType::LengthDelimited {
        skip_field(wire_type, number, bytes, DecodeContext::default()).ok()?;
        return Some((number, &[]));
    }
    let length = usize::try_from(decode_varint(bytes).ok()?).ok()?;
    let (content, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some((number, content))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These bytes are the link heartbeats that etcd 3.5, 3.6 and 3.7 send to keep a connection alive.
    #[test]
    fn connection_heartbeats_of_all_release_lines_are_recognised() {
        for bytes in [
            &[0x08, 0x08][..],
            &[
                0x08, 0x08, 0x10, 0x00, 0x18, 0x00, 0x20, 0x00, 0x28, 0x00, 0x30, 0x00, 0x40, 0x00, 0x50,
                0x00, 0x58, 0x00, 0x68, 0x00,
            ],
            &[
                0x08, 0x08, 0x10, 0x00, 0x18, 0x00, 0x20, 0x00, 0x28, 0x00, 0x30, 0x00, 0x40, 0x00, 0x4a,
                0x0a, 0x12, 0x08, 0x0a, 0x00, 0x28, 0x00, 0x18, 0x00, 0x20, 0x00, 0x50, 0x00, 0x58, 0x00,
            ],
        ] {
            assert_eq!(decode(Bytes::copy_from_slice(bytes)), Ok(Received::LinkHeartbeat));
        }
    }

    #[test]
    fn messages_that_never_leave_a_member_are_ignored() {
        let of_kind = |kind: u8| decode(Bytes::from(vec![0x08, kind, 0x10, 1, 0x18, 2]));
        for kind in [0, 1, 10, 11, 12, 19, 20, 21, 22, 23, 99] {
            assert_eq!(of_kind(kind), Ok(Received::Ignored(i32::from(kind))));
        }
        assert!(matches!(of_kind(8), Ok(Received::Message(_))));
        // An empty message has kind 0.
        assert_eq!(decode(Bytes::new()), Ok(Received::Ignored(0)));
        // Field 14 (`responses`) nests other messages. Raft only uses it inside a member, so it is refused from a peer.
        assert_eq!(decode(Bytes::from_static(&[0x72, 0])), Err(Malformed::Local));
    }

    #[test]
    fn messages_that_take_more_memory_than_bytes_are_refused() {
        let entries = |count| Bytes::from([0x3a, 0].repeat(count));
        assert!(decode(entries(1000)).is_ok());
        assert_eq!(decode(entries(ENTRIES_MAX + 1)), Err(Malformed::Entries));
        let mut snapshot = raftpb::Snapshot::default();
        snapshot.metadata.get_or_insert_default().conf_state = Some(raftpb::ConfState {
            voters: vec![1; METADATA_BYTES_MAX],
            ..raftpb::ConfState::default()
        });
        let message = raftpb::Message {
            r#type: Some(7),
            snapshot: Some(snapshot),
            ..raftpb::Message::default()
        };
        assert_eq!(
            decode(Bytes::from(message.encode_to_vec())),
            Err(Malformed::Metadata)
        );
    }

    #[test]
    fn invalid_protobuf_is_refused() {
        for bytes in [
            // In order, these have a field that is longer than the message, a `type` field with the wrong wire type, a
            // protobuf group, and a varint of eleven bytes.
            &[0x3a, 0x05, 0x08][..],
            &[0x0a, 0x01, 0x08],
            &[0x0b, 0x0c],
            &[
                0x08, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01,
            ],
            &[0x4a, 0x02, 0x12, 0x05],
        ] {
            assert_eq!(decode(Bytes::copy_from_slice(bytes)), Err(Malformed::Bytes));
        }
        assert_eq!(
            decode(Bytes::from_static(&[0x08, 3, 0x3a, 2, 0x08, 7])),
            Err(Malformed::EntryKind(7))
        );
    }
}
