//! Low-level protobuf helpers for the places where generated code would do too much work: scanning the top-level fields
//! of an entry, and writing responses around bytes that are already encoded.

use bytes::{Buf, BufMut};
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint, encoded_len_varint};

/// The payload of a field: a number, or the bytes that follow the length.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Payload<'a> {
    Varint(u64),
    Bytes(&'a [u8]),
    Fixed,
}

/// Iterates over the top-level fields of a message. Ends after an error.
pub(crate) struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    pub(crate) fn of(message: &'a [u8]) -> Fields<'a> {
        Fields(message)
    }

    fn read(&mut self) -> Result<(u32, Payload<'a>), String> {
        let (number, wire) = decode_key(&mut self.0).map_err(|error| error.to_string())?;
        let payload = match wire {
            WireType::Varint => {
                Payload::Varint(decode_varint(&mut self.0).map_err(|error| error.to_string())?)
            }
            WireType::LengthDelimited => {
                let length = decode_varint(&mut self.0).map_err(|error| error.to_string())?;
                if length > self.0.remaining() as u64 {
                    return Err(format!("field {number} is cut short"));
                }
                let (content, rest) = self.0.split_at(length as usize);
                self.0 = rest;
                Payload::Bytes(content)
            }
            WireType::ThirtyTwoBit | WireType::SixtyFourBit => {
                let length = if wire == WireType::ThirtyTwoBit { 4 } else { 8 };
                if length > self.0.remaining() {
                    return Err(format!("field {number} is cut short"));
                }
                self.0.advance(length);
                Payload::Fixed
            }
            WireType::StartGroup | WireType::EndGroup => {
                return Err(format!("field {number} is a group"));
            }
        };
        Ok((number, payload))
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = Result<(u32, Payload<'a>), String>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let field = self.read();
        if field.is_err() {
            self.0 = &[];
        }
        Some(field)
    }
}

/// Appends field `number` with a varint, unless it is 0: proto3 omits default values.
#[inline]
pub fn put_u64(out: &mut Vec<u8>, number: u32, value: u64) {
    if value != 0 {
        encode_key(number, WireType::Varint, out);
        encode_varint(value, out);
    }
}

/// Appends field `number` with a signed number, unless it is 0.
#[inline]
pub fn put_i64(out: &mut Vec<u8>, number: u32, value: i64) {
    put_u64(out, number, value as u64);
}

/// Appends field `number` with a boolean, unless it is false.
#[inline]
pub fn put_bool(out: &mut Vec<u8>, number: u32, value: bool) {
    put_u64(out, number, u64::from(value));
}

/// Appends field `number` with an encoded message, even if it is empty.
#[inline]
pub fn put_message(out: &mut Vec<u8>, number: u32, message: &[u8]) {
    put_prefix(out, number, message.len());
    out.put_slice(message);
}

/// Appends the tag and the length prefix of field `number`, whose content is a message of `length` bytes.
#[inline]
pub fn put_prefix(out: &mut Vec<u8>, number: u32, length: usize) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(length as u64, out);
}

/// The number of bytes that [`put_message`] appends.
#[inline]
pub fn message_len(number: u32, length: usize) -> usize {
    encoded_len_varint(u64::from(number) << 3) + encoded_len_varint(length as u64) + length
}

/// The number of bytes that [`put_u64`] appends.
#[inline]
pub fn number_len(number: u32, value: u64) -> usize {
    match value {
        0 => 0,
        _ => encoded_len_varint(u64::from(number) << 3) + encoded_len_varint(value),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(bytes: &[u8]) -> Vec<Result<(u32, Payload<'_>), String>> {
        Fields::of(bytes).collect()
    }

    #[test]
    fn top_level_fields_are_found() {
        let mut message = Vec::new();
        put_u64(&mut message, 1, 300);
        put_message(&mut message, 100, b"ab");
        put_u64(&mut message, 5, 0);
        message.extend_from_slice(&[0x35, 1, 2, 3, 4]);
        assert_eq!(
            fields(&message),
            [
                Ok((1, Payload::Varint(300))),
                Ok((100, Payload::Bytes(b"ab"))),
                Ok((6, Payload::Fixed)),
            ]
        );
        assert_eq!(message_len(100, 2), 5);
    }

    #[test]
    fn damage_ends_the_iteration() {
        for bytes in [&[0x0a, 5, 1][..], &[0x0b], &[0xff], &[0x00, 0x01], &[0x35, 1]] {
            let seen = fields(bytes);
            assert_eq!(seen.len(), 1, "{bytes:?}");
            assert!(seen[0].is_err(), "{bytes:?}");
        }
    }
}
