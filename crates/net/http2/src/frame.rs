//! The layout of frames (RFC 9113, 4.1 and 6). All numbers are big-endian.
//!
//! ```text
//!  length (3) | kind (1) | flags (1) | stream (4, top bit reserved) | payload
//! ```

use crate::error::{Error, Reason};

/// The connection preface, which every client sends first (RFC 9113, 3.4).
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub(crate) const HEADER_BYTES: usize = 9;
/// The maximum frame payload in either direction. This is the protocol's default, so every client accepts it.
pub(crate) const PAYLOAD_BYTES_MAX: usize = 16 << 10;
/// The largest stream ID, and the largest flow-control window.
pub(crate) const U31_MAX: u32 = (1 << 31) - 1;

pub(crate) const WRONG_LENGTH: Error = Error::new(Reason::FrameSize, "a frame has a wrong length");

pub(crate) mod kind {
    pub const DATA: u8 = 0;
    pub const HEADERS: u8 = 1;
    pub const PRIORITY: u8 = 2;
    pub const RST_STREAM: u8 = 3;
    pub const SETTINGS: u8 = 4;
    pub const PUSH_PROMISE: u8 = 5;
    pub const PING: u8 = 6;
    pub const GOAWAY: u8 = 7;
    pub const WINDOW_UPDATE: u8 = 8;
    pub const CONTINUATION: u8 = 9;
}

pub(crate) mod flag {
    pub const ACK: u8 = 0x01;
    pub const END_STREAM: u8 = 0x01;
    pub const END_HEADERS: u8 = 0x04;
    pub const PADDED: u8 = 0x08;
    pub const PRIORITY: u8 = 0x20;
}

pub(crate) mod setting {
    pub const HEADER_TABLE_SIZE: u16 = 1;
    pub const ENABLE_PUSH: u16 = 2;
    pub const MAX_CONCURRENT_STREAMS: u16 = 3;
    pub const INITIAL_WINDOW_SIZE: u16 = 4;
    pub const MAX_FRAME_SIZE: u16 = 5;
    pub const MAX_HEADER_LIST_SIZE: u16 = 6;
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Frame<'a> {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Takes the first frame off `input`, if it is complete.
    pub(crate) fn take(input: &mut &'a [u8]) -> Result<Option<Frame<'a>>, Error> {
        let Some((header, rest)) = input.split_first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        let [high, middle, low, kind, flags, stream @ ..] = *header;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        if length > PAYLOAD_BYTES_MAX {
            return Err(WRONG_LENGTH);
        }
        let Some((payload, rest)) = rest.split_at_checked(length) else {
            return Ok(None);
        };
        *input = rest;
        Ok(Some(Frame {
            kind,
            flags,
            stream: u32::from_be_bytes(stream) & U31_MAX,
            payload,
        }))
    }

    pub(crate) fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Returns the payload of a fixed-length frame, or an error if it isn't `N` bytes long.
    pub(crate) fn exactly<const N: usize>(&self) -> Result<[u8; N], Error> {
        self.payload.try_into().map_err(|_| WRONG_LENGTH)
    }

    /// The payload of a DATA or HEADERS frame without its padding.
    pub(crate) fn unpadded(&self) -> Result<&'a [u8], Error> {
        if !self.has(flag::PADDED) {
            return Ok(self.payload);
        }
        let (padding, rest) = self.payload.split_first().ok_or(WRONG_LENGTH)?;
        let length = rest.len().checked_sub(usize::from(*padding));
        Ok(&rest[..length.ok_or(Error::protocol("the padding is longer than its frame"))?])
    }
}

pub(crate) fn header(kind: u8, flags: u8, stream: u32, payload_bytes: usize) -> [u8; HEADER_BYTES] {
    let [_, high, middle, low] = (payload_bytes as u32).to_be_bytes();
    let [a, b, c, d] = stream.to_be_bytes();
    [high, middle, low, kind, flags, a, b, c, d]
}
