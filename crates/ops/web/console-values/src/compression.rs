//! Decompresses gzip, and the frames in which Kubernetes 1.38 and newer can store objects (Kubernetes:
//! apiserver/pkg/storage/value/compression/format.go):
//!
//! ```text
//!  00 "k8s" | 00 | checksum (4) | the object
//!  00 "k8s" | 01 | checksum (4) | the object's length (varint) | raw DEFLATE stream
//! ```
//!
//! The checksum is the little-endian CRC32C of the rest of the frame. Kubernetes encrypts after it compresses, so an
//! object that has been through both looks like any other encrypted object.

use std::io::Read;

use flate2::{Decompress, FlushDecompress, Status};
use prost::encoding::decode_varint;

/// The first bytes of gzip (RFC 1952).
pub(crate) const GZIP_MAGIC: &[u8] = b"\x1f\x8b\x08";
/// The first bytes of a Kubernetes frame.
pub(crate) const FRAME_MAGIC: &[u8] = b"\0k8s";

// The algorithms of a frame.
const VERBATIM: u8 = 0;
const DEFLATE: u8 = 1;

/// How a value was compressed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Compression {
    Gzip,
    Kubernetes,
}

/// Removes one layer of compression, and leaves the result in `out`. Returns `None` if there is no such layer or if we
/// can't read it. Even then, the length of `out` says how much work was done.
///
/// We never inflate more than one byte beyond `bytes_max`, so a result that exceeds this limit may be incomplete.
pub(crate) fn decompress(stored: &[u8], bytes_max: usize, out: &mut Vec<u8>) -> Option<Compression> {
    if stored.starts_with(GZIP_MAGIC) {
        let mut input = flate2::bufread::MultiGzDecoder::new(stored).take(bytes_max as u64 + 1);
        return input.read_to_end(out).is_ok().then_some(Compression::Gzip);
    }
    let frame = Frame::parse(stored.strip_prefix(FRAME_MAGIC)?)?;
    match frame.algorithm {
        VERBATIM => frame.body.clone_into(out),
        DEFLATE => inflate(frame.body, bytes_max, out)?,
        _ => return None,
    }
    Some(Compression::Kubernetes)
}

/// Whether these bytes have the checksum of a frame, which identifies one even if its first bytes are damaged.
pub(crate) fn has_frame_checksum(bytes: &[u8]) -> bool {
    bytes.get(FRAME_MAGIC.len()..).and_then(Frame::parse).is_some()
}

struct Frame<'a> {
    algorithm: u8,
    body: &'a [u8],
}

impl Frame<'_> {
    /// Reads what follows [`FRAME_MAGIC`], if its checksum is right.
    fn parse(bytes: &[u8]) -> Option<Frame<'_>> {
        let (&algorithm, rest) = bytes.split_first()?;
        let (checksum, body) = rest.split_first_chunk()?;
        let covered = [FRAME_MAGIC, &[algorithm], body];
        let actual = covered.into_iter().fold(0, crc32c::crc32c_append);
        (actual == u32::from_le_bytes(*checksum)).then_some(Frame { algorithm, body })
    }
}

/// Fails unless the stream has exactly the announced length and nothing follows it.
fn inflate(mut body: &[u8], bytes_max: usize, out: &mut Vec<u8>) -> Option<()> {
    let length = decode_varint(&mut body).ok()?;
    if length > bytes_max as u64 {
        return None;
    }
    *out = vec![0; length as usize];
    let mut stream = Decompress::new(false);
    let status = stream.decompress(body, out, FlushDecompress::Finish).ok()?;
    let is_exact = stream.total_out() == length && stream.total_in() == body.len() as u64;
    (status == Status::StreamEnd && is_exact).then_some(())
}
