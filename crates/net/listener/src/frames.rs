//! Reads the headers of HTTP/2 frames in a stream of bytes, because the HTTP libraries do not report pings. It never changes
//! the bytes that pass.

use std::io::IoSlice;

use bytes::{BufMut, Bytes, BytesMut};

use crate::socket::PREFACE;

/// Frame types (RFC 9113, 6).
pub mod kind {
    /// A part of a message.
    pub const DATA: u8 = 0;
    /// The beginning of a request or a response, or its trailers.
    pub const HEADERS: u8 = 1;
    /// The end of a stream before its last message.
    pub const RST_STREAM: u8 = 3;
    /// A ping, or with [`super::ACK`] the response to one.
    pub const PING: u8 = 6;
    /// The end of the connection.
    pub const GOAWAY: u8 = 7;
}

/// The flag of responses to pings.
pub const ACK: u8 = 1;
/// The flag of the last frame that one side sends on a stream.
pub const END_STREAM: u8 = 1;

const HEADER_LEN: usize = 9;

/// Finds the frame headers in a stream of bytes, however it is divided.
///
/// ```text
///  length (3, big-endian) | type (1) | flags (1) | stream (4, top bit reserved) | payload
/// ```
#[derive(Debug)]
pub struct FrameScanner {
    skip: usize,
    header: [u8; HEADER_LEN],
    have: usize,
}

impl FrameScanner {
    /// Scans the bytes of a client, which begin with the connection preface.
    pub fn of_client() -> FrameScanner {
        FrameScanner::after(PREFACE.len())
    }

    /// Scans the bytes of a server.
    pub fn of_server() -> FrameScanner {
        FrameScanner::after(0)
    }

    fn after(skip: usize) -> FrameScanner {
        FrameScanner {
            skip,
            header: [0; HEADER_LEN],
            have: 0,
        }
    }

    /// Whether the scanned bytes end with a whole frame.
    pub fn is_between_frames(&self) -> bool {
        self.skip == 0 && self.have == 0
    }

    /// Calls `see` with the type, the flags and the stream of each frame that begins in `bytes`.
    pub fn scan(&mut self, mut bytes: &[u8], mut see: impl FnMut(u8, u8, u32)) {
        while !bytes.is_empty() {
            let skipped = self.skip.min(bytes.len());
            self.skip -= skipped;
            bytes = &bytes[skipped..];
            let wanted = (HEADER_LEN - self.have).min(bytes.len());
            if self.skip > 0 || wanted == 0 {
                continue;
            }
            self.header[self.have..self.have + wanted].copy_from_slice(&bytes[..wanted]);
            self.have += wanted;
            bytes = &bytes[wanted..];
            if self.have == HEADER_LEN {
                let [l0, l1, l2, kind, flags, s0, s1, s2, s3] = self.header;
                self.skip = u32::from_be_bytes([0, l0, l1, l2]) as usize;
                self.have = 0;
                see(kind, flags, u32::from_be_bytes([s0 & 0x7f, s1, s2, s3]));
            }
        }
    }

    /// Scans the first `count` bytes of several slices.
    pub fn scan_slices(&mut self, bufs: &[IoSlice<'_>], mut count: usize, mut see: impl FnMut(u8, u8, u32)) {
        for buf in bufs {
            let part = &buf[..count.min(buf.len())];
            count -= part.len();
            self.scan(part, &mut see);
        }
    }
}

/// The GOAWAY frame with the reason `too_many_pings`. Go clients look for this text, and the h2 crate cannot send it.
/// `last_stream` is the last stream that the client has opened.
pub fn too_many_pings(last_stream: u32) -> Bytes {
    const ENHANCE_YOUR_CALM: u32 = 11;
    const TEXT: &[u8] = b"too_many_pings";
    let length = 8 + TEXT.len();
    let mut frame = BytesMut::with_capacity(HEADER_LEN + length);
    frame.put_uint(length as u64, 3);
    frame.put_slice(&[kind::GOAWAY, 0, 0, 0, 0, 0]);
    frame.put_u32(last_stream);
    frame.put_u32(ENHANCE_YOUR_CALM);
    frame.put_slice(TEXT);
    frame.freeze()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// An encoded frame.
    pub(crate) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let mut out = u32::try_from(payload.len()).unwrap().to_be_bytes()[1..].to_vec();
        out.extend_from_slice(&[kind, flags]);
        out.extend_from_slice(&stream.to_be_bytes());
        out.extend_from_slice(payload);
        out
    }

    #[test]
    fn frame_headers_are_found_however_the_bytes_are_divided() {
        let mut bytes = PREFACE.to_vec();
        bytes.extend(frame(4, 0, 0, &[]));
        bytes.extend(frame(1, 4, 1, &[7; 300]));
        bytes.extend(frame(6, 0, 0, &[6; 8]));
        bytes.extend(frame(6, 1, 0, &[6; 8]));
        bytes.extend(frame(1, 5, 0x8000_0003, &[1; 20]));
        let expect = [(4, 0, 0), (1, 4, 1), (6, 0, 0), (6, 1, 0), (1, 5, 3)];
        for piece in [1, 2, 7, 9, 64, 10_000] {
            let (mut scanner, mut seen) = (FrameScanner::of_client(), Vec::new());
            for part in bytes.chunks(piece) {
                scanner.scan(part, |kind, flags, stream| seen.push((kind, flags, stream)));
            }
            assert_eq!(seen, expect, "pieces of {piece}");
            assert!(scanner.is_between_frames());
        }
    }

    /// Clients may send any bytes.
    #[test]
    fn the_scanner_accepts_any_bytes() {
        let mut random = fastrand::Rng::with_seed(7);
        for _ in 0..200 {
            let mut scanner = FrameScanner::of_server();
            let bytes: Vec<u8> = (0..random.usize(..2000)).map(|_| random.u8(..)).collect();
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                let (part, tail) = rest.split_at(random.usize(1..=rest.len()));
                scanner.scan(part, |_, _, stream| assert!(stream < 1 << 31));
                rest = tail;
            }
        }
    }
}
