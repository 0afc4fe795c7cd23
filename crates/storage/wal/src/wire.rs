//! Converts records to and from their framed protobuf encoding. The codec is mostly hand-written, so that decoded
//! payloads are slices of the input rather than copies.
//!
//! The encoder writes every scalar field, even if it is zero, as etcd 3.5 and 3.6 do. etcd 3.7 omits such fields, so
//! the decoder treats a missing field as zero.

use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{decode_varint, encode_varint};
use types::{LogIndex, MemberId, Term};

use crate::{ConfState, Entry, EntryKind, HardState, SnapshotRecord};

pub(crate) const METADATA: i64 = 1;
pub(crate) const ENTRY: i64 = 2;
pub(crate) const STATE: i64 = 3;
pub(crate) const CRC: i64 = 4;
pub(crate) const SNAPSHOT: i64 = 5;

/// The size of the length field before each record.
pub(crate) const LENGTH_BYTES: u64 = 8;

/// The size of a sync point with its length field and its padding.
pub(crate) const SYNC_POINT_BYTES: usize = 24;

/// The key of the field that makes a checksum record a sync point: field 100, which etcd doesn't know, with 32 bits.
const SYNC_POINT_KEY: [u8; 2] = [0xa5, 0x06];

/// The nesting limit for unknown protobuf groups, which keeps a damaged record from overflowing the stack.
const GROUP_DEPTH_MAX: u32 = 64;

/// The bytes are not a valid message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Malformed;

/// A record whose data is not decoded yet.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RawRecord {
    pub(crate) kind: i64,
    pub(crate) crc: u32,
    /// The position of the data in the record.
    pub(crate) data: Range<usize>,
}

/// Splits a length field into the sizes of the record and of its padding.
pub(crate) fn frame_size(field: u64) -> (u64, u64) {
    let padding = if field >> 63 == 1 { field >> 56 & 7 } else { 0 };
    (field & (u64::MAX >> 8), padding)
}

pub(crate) fn decode_record(bytes: &[u8]) -> Result<RawRecord, Malformed> {
    let mut record = RawRecord::default();
    let mut fields = Fields::new(bytes);
    while let Some((number, value)) = fields.next()? {
        match (number, value) {
            (1, Value::Varint(kind)) => record.kind = kind as i64,
            (2, Value::Varint(crc)) => record.crc = crc as u32,
            (3, Value::Bytes(range)) => record.data = range,
            (1..=3, _) => return Err(Malformed),
            _ => {}
        }
    }
    Ok(record)
}

/// Whether `frame` is a sync point that was written at `offset`, whatever its length field says. A copy of a WAL in a
/// client's value has its sync points at other offsets.
pub(crate) fn is_sync_point(frame: &[u8], offset: u64) -> bool {
    let record = &frame[LENGTH_BYTES as usize..];
    let field = sync_point_field(offset);
    record.starts_with(&[1 << 3, CRC as u8]) && record.windows(field.len()).any(|found| found == field)
}

fn sync_point_field(offset: u64) -> [u8; 6] {
    let [a, b] = SYNC_POINT_KEY;
    let [c, d, e, f, ..] = offset.to_le_bytes();
    [a, b, c, d, e, f]
}

/// Decodes the start of a record whose length is unknown. The returned data range may extend beyond `bytes`.
pub(crate) fn decode_record_head(bytes: &[u8]) -> Option<RawRecord> {
    let mut fields = Fields::new(bytes);
    let mut field = |key| {
        fields
            .varint()
            .ok()
            .filter(|found| *found == key)
            .and(fields.varint().ok())
    };
    let kind = field(1 << 3)?;
    let crc = field(2 << 3)?;
    let len = field(3 << 3 | 2)?;
    Some(RawRecord {
        kind: kind as i64,
        crc: crc as u32,
        data: fields.at..fields.at + u32::try_from(len).ok()? as usize,
    })
}

pub(crate) fn decode_entry(bytes: &Bytes) -> Result<Entry, Malformed> {
    let mut kind = 0;
    let mut term = 0;
    let mut index = 0;
    let mut data = 0..0;
    let mut fields = Fields::new(bytes);
    while let Some((number, value)) = fields.next()? {
        match (number, value) {
            (1, Value::Varint(value)) => kind = value,
            (2, Value::Varint(value)) => term = value,
            (3, Value::Varint(value)) => index = value,
            (4, Value::Bytes(range)) => data = range,
            (1..=4, _) => return Err(Malformed),
            _ => {}
        }
    }
    let kind = match kind {
        0 => EntryKind::Normal,
        1 => EntryKind::ConfChange,
        2 => EntryKind::ConfChangeV2,
        _ => return Err(Malformed),
    };
    Ok(Entry {
        kind,
        term: Term(term),
        index: LogIndex(index),
        data: bytes.slice(data),
    })
}

pub(crate) fn decode_state(bytes: &[u8]) -> Result<HardState, Malformed> {
    let mut state = HardState::default();
    let mut fields = Fields::new(bytes);
    while let Some((number, value)) = fields.next()? {
        match (number, value) {
            (1, Value::Varint(value)) => state.term = Term(value),
            (2, Value::Varint(value)) => state.vote = MemberId(value),
            (3, Value::Varint(value)) => state.commit = LogIndex(value),
            // A hard state never has bytes in field 4, whereas an entry keeps its payload there. A record with bytes in
            // that field is therefore really an entry whose record type is corrupted, which the checksum cannot detect.
            (1..=3, _) | (4, Value::Bytes(_)) => return Err(Malformed),
            _ => {}
        }
    }
    Ok(state)
}

pub(crate) fn decode_snapshot(bytes: &[u8]) -> Result<SnapshotRecord, Malformed> {
    let decoded = api::walpb::Snapshot::decode(bytes).map_err(|_| Malformed)?;
    Ok(SnapshotRecord {
        index: LogIndex(decoded.index()),
        term: Term(decoded.term()),
        conf_state: decoded.conf_state,
    })
}

enum Value {
    Varint(u64),
    Bytes(Range<usize>),
    Fixed,
    Group,
}

/// Iterates over the fields of a message.
struct Fields<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Fields<'a> {
    fn new(bytes: &'a [u8]) -> Fields<'a> {
        Fields { bytes, at: 0 }
    }

    fn next(&mut self) -> Result<Option<(u64, Value)>, Malformed> {
        if self.at == self.bytes.len() {
            return Ok(None);
        }
        let key = self.varint()?;
        let number = key >> 3;
        let wire_type = key & 7;
        if number == 0 || number > 0x1fff_ffff {
            return Err(Malformed);
        }
        Ok(Some((number, self.value(number, wire_type, 0)?)))
    }

    fn value(&mut self, number: u64, wire_type: u64, depth: u32) -> Result<Value, Malformed> {
        match wire_type {
            0 => Ok(Value::Varint(self.varint()?)),
            1 => self.skip(8).map(|_| Value::Fixed),
            2 => {
                let len = self.varint()?;
                Ok(Value::Bytes(self.skip(len)?))
            }
            3 => self.skip_group(number, depth).map(|()| Value::Group),
            5 => self.skip(4).map(|_| Value::Fixed),
            _ => Err(Malformed),
        }
    }

    fn skip_group(&mut self, number: u64, depth: u32) -> Result<(), Malformed> {
        if depth == GROUP_DEPTH_MAX {
            return Err(Malformed);
        }
        loop {
            let key = self.varint()?;
            match (key >> 3, key & 7) {
                (end, 4) if end == number => return Ok(()),
                (0, _) | (_, 4) => return Err(Malformed),
                (inner, wire_type) => self.value(inner, wire_type, depth + 1)?,
            };
        }
    }

    fn skip(&mut self, len: u64) -> Result<Range<usize>, Malformed> {
        let left = self.bytes.len() - self.at;
        if len > left as u64 {
            return Err(Malformed);
        }
        let start = self.at;
        self.at += len as usize;
        Ok(start..self.at)
    }

    fn varint(&mut self) -> Result<u64, Malformed> {
        let mut rest = &self.bytes[self.at..];
        let value = decode_varint(&mut rest).map_err(|_| Malformed)?;
        self.at = self.bytes.len() - rest.len();
        Ok(value)
    }
}

/// Appends encoded records to a buffer and updates the running checksum.
pub(crate) struct Encoder<'a> {
    pub(crate) buf: &'a mut Vec<u8>,
    pub(crate) crc: u32,
}

impl Encoder<'_> {
    pub(crate) fn crc_record(&mut self) {
        self.frame(CRC, false, &[], &[]);
    }

    pub(crate) fn sync_point(&mut self, offset: u64) {
        self.frame(CRC, false, &sync_point_field(offset), &[]);
    }

    pub(crate) fn metadata(&mut self, metadata: &[u8]) {
        self.record(METADATA, &[], metadata);
    }

    pub(crate) fn entry(&mut self, entry: &Entry) {
        let mut head = FieldBuffer::new();
        head.field(1, entry.kind as u64);
        head.field(2, entry.term.0);
        head.field(3, entry.index.0);
        if !entry.data.is_empty() {
            head.byte(4 << 3 | 2);
            head.varint(entry.data.len() as u64);
        }
        self.record(ENTRY, head.bytes(), &entry.data);
    }

    pub(crate) fn state(&mut self, state: &HardState) {
        let mut head = FieldBuffer::new();
        head.field(1, state.term.0);
        head.field(2, state.vote.0);
        head.field(3, state.commit.0);
        self.record(STATE, head.bytes(), &[]);
    }

    pub(crate) fn snapshot(&mut self, snapshot: &SnapshotRecord) {
        let mut head = FieldBuffer::new();
        head.field(1, snapshot.index.0);
        head.field(2, snapshot.term.0);
        let conf_state = snapshot.conf_state.as_ref().map(encode_conf_state);
        if let Some(encoded) = &conf_state {
            head.byte(3 << 3 | 2);
            head.varint(encoded.len() as u64);
        }
        self.record(SNAPSHOT, head.bytes(), &conf_state.unwrap_or_default());
    }

    /// Appends a record whose data is `head` followed by `tail`.
    fn record(&mut self, kind: i64, head: &[u8], tail: &[u8]) {
        self.crc = crc32c::crc32c_append(self.crc, head);
        self.crc = crc32c::crc32c_append(self.crc, tail);
        self.frame(kind, true, head, tail);
    }

    fn frame(&mut self, kind: i64, has_data: bool, head: &[u8], tail: &[u8]) {
        let mut envelope = FieldBuffer::new();
        envelope.field(1, kind as u64);
        envelope.field(2, u64::from(self.crc));
        if has_data {
            envelope.byte(3 << 3 | 2);
            envelope.varint((head.len() + tail.len()) as u64);
        }
        let len = envelope.bytes().len() + head.len() + tail.len();
        let padding = (8 - len % 8) % 8;
        let top_byte = if padding == 0 { 0 } else { 0x80 | padding as u64 };
        self.buf.reserve(8 + len + padding);
        self.buf
            .extend_from_slice(&(len as u64 | top_byte << 56).to_le_bytes());
        self.buf.extend_from_slice(envelope.bytes());
        self.buf.extend_from_slice(head);
        self.buf.extend_from_slice(tail);
        self.buf.resize(self.buf.len() + padding, 0);
    }
}

/// Encodes a raft configuration as etcd does, which means always including `auto_leave`.
pub(crate) fn encode_conf_state(conf_state: &ConfState) -> Vec<u8> {
    if conf_state.auto_leave.is_some() {
        return conf_state.encode_to_vec();
    }
    let complete = ConfState {
        auto_leave: Some(false),
        ..conf_state.clone()
    };
    complete.encode_to_vec()
}

/// A small stack buffer for encoding the fields that precede a payload.
struct FieldBuffer {
    bytes: [u8; 48],
    len: usize,
}

impl FieldBuffer {
    fn new() -> FieldBuffer {
        FieldBuffer {
            bytes: [0; 48],
            len: 0,
        }
    }

    fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    fn byte(&mut self, byte: u8) {
        self.bytes[self.len] = byte;
        self.len += 1;
    }

    fn varint(&mut self, value: u64) {
        let mut rest = &mut self.bytes[self.len..];
        let room = rest.len();
        encode_varint(value, &mut rest);
        self.len += room - rest.len();
    }

    fn field(&mut self, number: u8, value: u64) {
        self.byte(number << 3);
        self.varint(value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// CVE-2020-15112: a damaged WAL made etcd allocate all memory.
    #[test]
    fn cve_2020_15112_any_bytes_as_a_record_cause_no_panic() {
        let records: [&[u8]; 3] = [
            b"\x08\x02\x10\x01\x18\x05\x22\x01x",
            b"\x08\x05\x10\x94\xbb\xc7\xed\x0e\x1a\x04\x08\0\x10\0",
            b"\x08\x0b\x10\x02\x1a\x04\x08\x01\x28\x00",
        ];
        for seed in 0..1000 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut data = records[random.usize(..3)].to_vec();
            for _ in 0..random.usize(..4) {
                let at = random.usize(..data.len());
                match random.u8(..3) {
                    0 => data[at] = random.u8(..),
                    1 => data.insert(at, random.u8(..)),
                    _ => data.truncate(at + 1),
                }
            }
            if let Ok(entry) = decode_entry(&Bytes::copy_from_slice(&data)) {
                assert!(entry.data.len() <= data.len());
            }
            if let Ok(raw) = decode_record(&data) {
                assert!(raw.data.end <= data.len());
            }
            let _ = decode_state(&data);
            let _ = decode_snapshot(&data);
        }
    }

    #[test]
    fn the_top_byte_of_a_length_field_holds_the_padding() {
        for (field, want) in [
            (0, (0, 0)),
            (4 | 0x84 << 56, (4, 4)),
            (0x20, (0x20, 0)),
            (5 | 0x07 << 56, (5, 0)),
            (u64::MAX, (u64::MAX >> 8, 7)),
        ] {
            assert_eq!(frame_size(field), want);
        }
    }

    #[test]
    fn valid_protobuf_is_decoded_and_invalid_protobuf_is_an_error() {
        // This message has its fields out of order, repeats one of them (the last value counts), and includes unknown
        // fields of every wire type.
        let state = [
            0x18, 7, 0x10, 1, 0x10, 2, 0x25, 0, 0, 0, 0, 0x29, 0, 0, 0, 0, 0, 0, 0, 0, 0x33, 0x08, 1, 0x34,
            0x3a, 2, 1, 2,
        ];
        let want = HardState {
            term: Term(0),
            vote: MemberId(2),
            commit: LogIndex(7),
        };
        assert_eq!(decode_state(&state), Ok(want));
        for broken in [
            &[0x18][..],
            &[0x18, 0x80],
            &[0x1a, 1],
            &[0x1a, 0],
            &[0x00, 0],
            &[0x34],
            &[0x33, 0x3c],
            &[0x18, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 2],
        ] {
            assert_eq!(decode_state(broken), Err(Malformed), "{broken:x?}");
        }
        let deep: Vec<u8> = [0x33].repeat(100_000);
        assert_eq!(decode_state(&deep), Err(Malformed));
        let unknown_kind = Bytes::from_static(&[0x08, 3]);
        assert_eq!(decode_entry(&unknown_kind), Err(Malformed));
    }
}
