//! HPACK header compression (RFC 7541). The decoder for requests supports the whole format. The encoder for responses
//! never uses the dynamic table, so a header block can be encoded once and then sent on any connection.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::ops::Deref;
use std::rc::Rc;

use crate::error::{Error, Reason};
use crate::huffman;

/// The size limit of the dynamic table. It is the default of the protocol.
const TABLE_BYTES_MAX: usize = 4096;
/// The fixed overhead that is added to a field's name and value when computing its size (RFC 7541, 4.1).
const FIELD_OVERHEAD_BYTES: usize = 32;
/// The instruction that sets the size of the dynamic table to 0.
pub(crate) const NO_DYNAMIC_TABLE: u8 = 0x20;

const UNDECODABLE: Error = Error::new(Reason::Compression, "a header block cannot be decoded");

/// The encoded headers or trailers of a response.
#[derive(Clone, Debug, Default)]
pub struct HeaderBlock(pub(crate) Vec<u8>);

impl HeaderBlock {
    /// Starts the headers of a response with this HTTP status. To build trailers, start from [`HeaderBlock::default`]
    /// instead.
    pub fn response(status: u16) -> HeaderBlock {
        HeaderBlock::default().with(":status", status.to_string())
    }

    /// Adds a field. The name must be in lower case, and the value must have no control characters.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl AsRef<[u8]>) -> HeaderBlock {
        let value = value.as_ref();
        match STATIC_TABLE.iter().position(|known| known.0 == name) {
            Some(at) if STATIC_TABLE[at].1.as_bytes() == value => {
                self.put_integer(0x80, 7, at + 1);
                return self;
            }
            Some(at) => self.put_integer(0, 4, at + 1),
            None => {
                self.0.push(0);
                self.put_string(name.as_bytes());
            }
        }
        self.put_string(value);
        self
    }

    fn put_string(&mut self, text: &[u8]) {
        self.put_integer(0, 7, text.len());
        self.0.extend_from_slice(text);
    }

    fn put_integer(&mut self, instruction: u8, prefix_bits: u32, value: usize) {
        let prefix_max = (1 << prefix_bits) - 1;
        self.0.push(instruction | value.min(prefix_max) as u8);
        if let Some(mut rest) = value.checked_sub(prefix_max) {
            while rest >= 0x80 {
                self.0.push(rest as u8 | 0x80);
                rest >>= 7;
            }
            self.0.push(rest as u8);
        }
    }
}

/// A header field of a request.
#[derive(Clone)]
pub(crate) struct Field {
    pub name: Text,
    pub value: Text,
}

impl Field {
    pub(crate) fn is_valid(&self) -> bool {
        !matches!(self.name, Text::Invalid(_)) && !matches!(self.value, Text::Invalid(_))
    }

    pub(crate) fn bytes(&self) -> usize {
        self.name.len() + self.value.len() + FIELD_OVERHEAD_BYTES
    }
}

/// A header name or value. It is copied and validated only once, however often the client refers to it through the
/// HPACK table.
#[derive(Clone)]
pub(crate) enum Text {
    Static(&'static str),
    Valid(Rc<[u8]>),
    /// A name or value with a forbidden character. We keep it because it still takes up space in HPACK's dynamic table.
    Invalid(Rc<[u8]>),
}

impl Deref for Text {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Text::Static(text) => text.as_bytes(),
            Text::Valid(text) | Text::Invalid(text) => text,
        }
    }
}

/// Decodes the header blocks of one connection, and maintains its dynamic table.
pub(crate) struct Decoder {
    /// HPACK's dynamic table, with the newest field first.
    table: VecDeque<Field>,
    table_bytes: usize,
    table_bytes_max: usize,
}

impl Decoder {
    pub(crate) fn new() -> Decoder {
        Decoder {
            table: VecDeque::new(),
            table_bytes: 0,
            table_bytes_max: TABLE_BYTES_MAX,
        }
    }

    /// Decodes a complete header block. Returns `None` if the fields add up to more than `bytes_max`, but still updates
    /// the dynamic table, because later blocks depend on it.
    pub(crate) fn decode(&mut self, mut block: &[u8], bytes_max: usize) -> Result<Option<Vec<Field>>, Error> {
        let mut fields = Vec::with_capacity(12);
        let mut bytes = 0usize;
        while let Some(instruction) = block.first() {
            let field = match instruction {
                0x80.. => self.indexed(take_integer(&mut block, 7)?)?,
                0x40.. => {
                    let field = self.take_literal(&mut block, 6)?;
                    self.table_bytes += field.bytes();
                    self.table.push_front(field.clone());
                    self.evict();
                    field
                }
                0x20.. => {
                    // A table size update is only allowed before the first field.
                    self.table_bytes_max = take_integer(&mut block, 5)?;
                    if bytes > 0 || self.table_bytes_max > TABLE_BYTES_MAX {
                        return Err(UNDECODABLE);
                    }
                    self.evict();
                    continue;
                }
                _ => self.take_literal(&mut block, 4)?,
            };
            bytes = bytes.saturating_add(field.bytes());
            if bytes <= bytes_max {
                fields.push(field);
            }
        }
        Ok((bytes <= bytes_max).then_some(fields))
    }

    fn indexed(&self, index: usize) -> Result<Field, Error> {
        let at = index.checked_sub(1).ok_or(UNDECODABLE)?;
        match STATIC_TABLE.get(at) {
            Some((name, value)) => Ok(Field {
                name: Text::Static(name),
                value: Text::Static(value),
            }),
            None => self
                .table
                .get(at - STATIC_TABLE.len())
                .cloned()
                .ok_or(UNDECODABLE),
        }
    }

    fn take_literal(&self, block: &mut &[u8], prefix_bits: u32) -> Result<Field, Error> {
        let name = match take_integer(block, prefix_bits)? {
            0 => take_text(block, is_name)?,
            index => self.indexed(index)?.name,
        };
        let value = take_text(block, is_value)?;
        Ok(Field { name, value })
    }

    fn evict(&mut self) {
        while self.table_bytes > self.table_bytes_max
            && let Some(oldest) = self.table.pop_back()
        {
            self.table_bytes -= oldest.bytes();
        }
    }
}

/// Decodes a prefixed integer (RFC 7541, 5.1). Five bytes are enough for any valid index or length.
fn take_integer(block: &mut &[u8], prefix_bits: u32) -> Result<usize, Error> {
    let mut next = || {
        block
            .split_off_first()
            .map(|byte| usize::from(*byte))
            .ok_or(UNDECODABLE)
    };
    let prefix_max = (1 << prefix_bits) - 1;
    let mut value = next()? & prefix_max;
    if value < prefix_max {
        return Ok(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = next()?;
        value += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Err(UNDECODABLE)
}

/// Decodes a string literal (RFC 7541, 5.2).
fn take_text(block: &mut &[u8], is_valid: fn(&[u8]) -> bool) -> Result<Text, Error> {
    let is_huffman = block.first().is_some_and(|first| first & 0x80 != 0);
    let length = take_integer(block, 7)?;
    let mut text = Cow::Borrowed(block.split_off(..length).ok_or(UNDECODABLE)?);
    if is_huffman {
        text = huffman::decode(&text).ok_or(UNDECODABLE)?.into();
    }
    Ok(match is_valid(&text) {
        true => Text::Valid(text.into()),
        false => Text::Invalid(text.into()),
    })
}

/// Whether `name` is a lower-case token (RFC 9110, 5.6.2), optionally preceded by the colon of a pseudo-header.
fn is_name(name: &[u8]) -> bool {
    let token = name.strip_prefix(b":").unwrap_or(name);
    let is_allowed =
        |byte: &u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9') || b"!#$%&'*+-.^_`|~".contains(byte);
    !token.is_empty() && token.iter().all(is_allowed)
}

fn is_value(value: &[u8]) -> bool {
    value
        .iter()
        .all(|byte| *byte == b'\t' || !byte.is_ascii_control())
}

/// HPACK's static table (RFC 7541, appendix A). On the wire, its indexes start at 1.
static STATIC_TABLE: [(&str, &str); 61] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
];
