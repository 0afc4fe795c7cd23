//! The value of a row in the bucket `key`: an encoded `mvccpb.KeyValue`.
//!
//! Members compare hashes of these bytes, so our encoding must match etcd's exactly: fields are in ascending order, and
//! default values are omitted.

use bytes::{BufMut, BytesMut};
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};
use types::{LeaseId, Revision};

/// A key-value pair at one revision. It borrows from the encoded form.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Record<'a> {
    /// The key. A tombstone has no other field.
    pub key: &'a [u8],
    /// The main revision of the put that created the key.
    pub create: Revision,
    /// The main revision of this put.
    pub modified: Revision,
    /// The number of puts since the key was created.
    pub version: i64,
    /// The value.
    pub value: &'a [u8],
    /// The lease of the key, or 0.
    pub lease: LeaseId,
}

const VARINT: u8 = 0;
const FIXED64: u8 = 1;
const BYTES: u8 = 2;
const FIXED32: u8 = 5;

impl<'a> Record<'a> {
    /// Decodes a key-value pair, or returns `None` if it is not valid. As in protobuf, unknown fields are skipped, and
    /// if a field appears more than once, its last value is used.
    pub fn decode(bytes: &'a [u8]) -> Option<Record<'a>> {
        let mut record = Record::default();
        let mut rest = bytes;
        while !rest.is_empty() {
            let tag = decode_varint(&mut rest).ok()?;
            match ((tag >> 3) as u32, (tag & 7) as u8) {
                (0, _) => return None,
                (1, BYTES) => record.key = take_bytes(&mut rest)?,
                (2, VARINT) => record.create = Revision(decode_varint(&mut rest).ok()? as i64),
                (3, VARINT) => record.modified = Revision(decode_varint(&mut rest).ok()? as i64),
                (4, VARINT) => record.version = decode_varint(&mut rest).ok()? as i64,
                (5, BYTES) => record.value = take_bytes(&mut rest)?,
                (6, VARINT) => record.lease = LeaseId(decode_varint(&mut rest).ok()? as i64),
                (_, VARINT) => drop(decode_varint(&mut rest).ok()?),
                (_, FIXED64) => drop(take(&mut rest, 8)?),
                (_, BYTES) => drop(take_bytes(&mut rest)?),
                (_, FIXED32) => drop(take(&mut rest, 4)?),
                _ => return None,
            }
        }
        Some(record)
    }

    /// The size of the encoded form.
    pub fn encoded_len(&self) -> usize {
        bytes_len(self.key)
            + varint_field_len(self.create.0)
            + varint_field_len(self.modified.0)
            + varint_field_len(self.version)
            + bytes_len(self.value)
            + varint_field_len(self.lease.0)
    }

    /// Appends the encoded form.
    pub fn encode(&self, out: &mut BytesMut) {
        put_bytes(out, 1, self.key);
        put_varint_field(out, 2, self.create.0);
        put_varint_field(out, 3, self.modified.0);
        put_varint_field(out, 4, self.version);
        put_bytes(out, 5, self.value);
        put_varint_field(out, 6, self.lease.0);
    }

    /// The encoded form.
    pub fn to_bytes(&self) -> bytes::Bytes {
        let mut out = BytesMut::with_capacity(self.encoded_len());
        self.encode(&mut out);
        out.freeze()
    }
}

/// Removes the value from an encoded pair, as for a request with `keys_only`. `None` if the pair is not valid.
pub fn strip_value(bytes: &[u8]) -> Option<bytes::Bytes> {
    let record = Record::decode(bytes)?;
    Some(Record { value: &[], ..record }.to_bytes())
}

fn varint_field_len(value: i64) -> usize {
    if value == 0 {
        0
    } else {
        1 + encoded_len_varint(value as u64)
    }
}

fn bytes_len(value: &[u8]) -> usize {
    if value.is_empty() {
        0
    } else {
        1 + encoded_len_varint(value.len() as u64) + value.len()
    }
}

/// Appends a bytes field, unless it is empty. The field number must be below 16.
pub(crate) fn put_bytes(out: &mut BytesMut, field: u8, value: &[u8]) {
    if !value.is_empty() {
        out.put_u8(field << 3 | BYTES);
        encode_varint(value.len() as u64, out);
        out.put_slice(value);
    }
}

/// Appends a varint field, unless it is zero. The field number must be below 16.
pub(crate) fn put_varint_field(out: &mut BytesMut, field: u8, value: i64) {
    if value != 0 {
        out.put_u8(field << 3 | VARINT);
        encode_varint(value as u64, out);
    }
}

fn take<'a>(rest: &mut &'a [u8], len: usize) -> Option<&'a [u8]> {
    let (taken, left) = rest.split_at_checked(len)?;
    *rest = left;
    Some(taken)
}

fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = decode_varint(rest).ok()?;
    take(rest, usize::try_from(len).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::mvccpb::KeyValue;
    use prost::Message;

    fn owned(record: &Record<'_>) -> KeyValue {
        KeyValue {
            key: record.key.to_vec().into(),
            create_revision: record.create.0,
            mod_revision: record.modified.0,
            version: record.version,
            value: record.value.to_vec().into(),
            lease: record.lease.0,
        }
    }

    #[test]
    fn pairs_and_tombstones_have_the_same_bytes_as_those_of_etcd() {
        let record = Record {
            key: b"foo",
            create: Revision(2),
            modified: Revision(2),
            version: 1,
            value: b"bar",
            lease: LeaseId::NONE,
        };
        assert_eq!(
            record.to_bytes().as_ref(),
            b"\x0a\x03foo\x10\x02\x18\x02\x20\x01\x2a\x03bar"
        );
        let deleted = Record {
            key: b"foo",
            ..Record::default()
        };
        assert_eq!(deleted.to_bytes().as_ref(), b"\x0a\x03foo");
    }

    #[test]
    fn the_encoding_is_that_of_protobuf() {
        let numbers = [0, 1, 127, 128, 1 << 20, i64::MAX, -1];
        for (turn, &number) in numbers.iter().enumerate() {
            let value = vec![7; [0, 1, 127, 128, 70_000][turn % 5]];
            let record = Record {
                key: b"some key",
                create: Revision(number),
                modified: Revision(numbers[(turn + 1) % 7]),
                version: numbers[(turn + 2) % 7],
                value: &value,
                lease: LeaseId(numbers[(turn + 3) % 7]),
            };
            let bytes = record.to_bytes();
            assert_eq!(bytes.len(), record.encoded_len());
            assert_eq!(bytes, owned(&record).encode_to_vec());
            assert_eq!(Record::decode(&bytes), Some(record));
            let stripped = KeyValue {
                value: Default::default(),
                ..owned(&record)
            };
            assert_eq!(strip_value(&bytes).unwrap(), stripped.encode_to_vec());
        }
    }

    #[test]
    fn unknown_fields_are_skipped_and_invalid_ones_refused() {
        let good = b"\x10\x05\x0a\x01k\x3d1234\x39abcdefgh\x42\x02zz\x48\x80\x01\x10\x06";
        let record = Record::decode(good).unwrap();
        assert_eq!((record.key, record.create), (&b"k"[..], Revision(6)));
        for cut in 1..good.len() {
            if let Some(record) = Record::decode(&good[..cut]) {
                assert!(KeyValue::decode(&good[..cut]).is_ok(), "cut at {cut}: {record:?}");
            } else {
                assert!(KeyValue::decode(&good[..cut]).is_err(), "cut at {cut}");
            }
        }
        for bad in [
            &b"\x00"[..],
            b"\x0a\x7f",
            b"\x10\xff\xff\xff\xff\xff\xff\xff\xff\xff\x02",
            b"\x0b",
            b"\x0a",
        ] {
            assert_eq!(Record::decode(bad), None);
        }
    }
}
