//! gRPC message framing and gzip compression. [`Joiner`] reassembles incoming bytes into messages, and [`Piece`] adds
//! the length prefix to an outgoing message without copying it. On the wire, a message looks like this:
//!
//! ```text
//!  compressed (1) | length (4, big-endian) | message
//! ```

use std::collections::VecDeque;
use std::io::{IoSlice, Write};

use api::error::{Code, Status};
use bytes::{Buf, Bytes, BytesMut};
use zlib_rs::{Inflate, InflateFlush};

/// Messages longer than this are sent uncompressed, because compressing them would hold up the thread's other
/// connections.
const COMPRESSED_MAX: usize = 1 << 20;

/// The size of the prefix before each gRPC message: a one-byte compression flag and a four-byte length.
pub const PREFIX_LEN: usize = 5;

/// Reassembles received chunks into gRPC messages. A message that lies within a single chunk is not copied.
#[derive(Debug, Default)]
pub struct Joiner {
    /// The beginning of a message that spans several received chunks.
    partial: BytesMut,
    /// The unprocessed part of a received chunk, which may contain whole messages.
    piece: Bytes,
}

impl Joiner {
    /// Adds a received chunk. Call `next` until it returns `None` before pushing another.
    pub fn push(&mut self, piece: Bytes) {
        if self.partial.is_empty() && self.piece.is_empty() {
            self.piece = piece;
        } else {
            self.partial.extend_from_slice(&self.piece);
            self.piece = Bytes::new();
            self.partial.extend_from_slice(&piece);
        }
    }

    /// Returns the next message, or `None` if it is incomplete. Messages longer than `bytes_max` are an error.
    /// `encoding` is the value of the header `grpc-encoding`.
    pub fn next(&mut self, bytes_max: usize, encoding: Option<&str>) -> Result<Option<Bytes>, Status> {
        let bytes: &[u8] = if self.partial.is_empty() {
            &self.piece
        } else {
            &self.partial
        };
        let Some(prefix) = bytes.first_chunk::<PREFIX_LEN>() else {
            return Ok(None);
        };
        let [flag, length @ ..] = *prefix;
        let length = u32::from_be_bytes(length) as usize;
        if length > bytes_max {
            return Err(Status::with(
                Code::ResourceExhausted,
                format!("grpc: received message larger than max ({length} vs. {bytes_max})"),
            ));
        }
        if bytes.len() - PREFIX_LEN < length {
            if self.partial.is_empty() {
                self.partial.reserve(PREFIX_LEN + length);
                self.partial.extend_from_slice(&self.piece);
                self.piece = Bytes::new();
            }
            return Ok(None);
        }
        check_flag(flag, encoding)?;
        let message = self.split(length);
        match flag {
            0 => Ok(Some(message)),
            _ => unzip(&message, bytes_max).map(Some),
        }
    }

    fn split(&mut self, length: usize) -> Bytes {
        if self.partial.is_empty() {
            self.piece.advance(PREFIX_LEN);
            return self.piece.split_to(length);
        }
        self.partial.advance(PREFIX_LEN);
        let message = self.partial.split_to(length).freeze();
        if !self.partial.is_empty() {
            self.piece = self.partial.split().freeze();
        }
        message
    }

    /// The number of buffered bytes that haven't been returned as a message yet.
    pub fn left(&self) -> usize {
        self.partial.len() + self.piece.len()
    }
}

fn check_flag(flag: u8, encoding: Option<&str>) -> Result<(), Status> {
    match (flag, encoding) {
        (0, _) | (1, Some("gzip")) => Ok(()),
        (1, None | Some("" | "identity")) => Err(Status::new(
            Code::Internal,
            "grpc: compressed flag set with identity or empty encoding",
        )),
        (1, Some(encoding)) => Err(no_decompressor(encoding)),
        (flag, _) => Err(Status::with(
            Code::Internal,
            format!("grpc: received unexpected payload format {flag}"),
        )),
    }
}

/// The gzip compression level: the fastest one that still adapts its Huffman codes to the data.
pub const GZIP_LEVEL: u32 = 2;

/// Checks that messages in this encoding can be read. Like etcd's server, this one supports only gzip.
pub fn check_encoding(encoding: Option<&str>) -> Result<(), Status> {
    match encoding {
        None | Some("" | "identity" | "gzip") => Ok(()),
        Some(encoding) => Err(no_decompressor(encoding)),
    }
}

fn no_decompressor(encoding: &str) -> Status {
    Status::with(
        Code::Unimplemented,
        format!("grpc: Decompressor is not installed for grpc-encoding {encoding:?}"),
    )
}

/// Decompresses a message, and fails if the result would be longer than `bytes_max`. The error texts are the same as
/// grpc-go's (rpc_util.go, decompress).
fn unzip(message: &[u8], bytes_max: usize) -> Result<Bytes, Status> {
    const HEADER_LEN: usize = 10;
    /// zlib's `windowBits` setting: 15 selects the largest window, and adding 16 expects a gzip header.
    const GZIP_WINDOW_BITS: u8 = 16 + 15;
    /// The minimum output, in bytes, that a decompression step must produce on average. This stops an attacker from
    /// sending a flood of tiny deflate blocks, each of which takes microseconds even if it is empty. Real encoders
    /// write blocks of many kilobytes.
    const BYTES_PER_STEP_MIN: usize = 512;
    const FREE_STEPS: usize = 32;
    let refused = match message {
        [] => Some("EOF"),
        [0x1f, 0x8b, ..] if message.len() >= HEADER_LEN => None,
        _ if message.len() >= HEADER_LEN => Some("gzip: invalid header"),
        _ => Some("unexpected EOF"),
    };
    if let Some(reason) = refused {
        let text = format!("grpc: failed to decompress the message: {reason}");
        return Err(Status::with(Code::Internal, text));
    }
    let failed = |reason| {
        Status::with(
            Code::Internal,
            format!("grpc: failed to read decompressed data: {reason}"),
        )
    };
    let mut inflate = Inflate::new(true, GZIP_WINDOW_BITS);
    let mut out = Vec::new();
    let mut buffer = [0; 16 << 10];
    for step in 0.. {
        if step > FREE_STEPS + out.len() / BYTES_PER_STEP_MIN {
            return Err(failed("gzip: too many blocks"));
        }
        let rest = &message[inflate.total_in() as usize..];
        let status = inflate.decompress(rest, &mut buffer, InflateFlush::Block);
        let status = status.map_err(|_| failed("gzip: invalid checksum"))?;
        out.extend_from_slice(&buffer[..inflate.total_out() as usize - out.len()]);
        if out.len() > bytes_max {
            let text = format!("grpc: received message after decompression larger than max {bytes_max}");
            return Err(Status::with(Code::ResourceExhausted, text));
        }
        match status {
            zlib_rs::Status::StreamEnd if inflate.total_in() as usize == message.len() => break,
            zlib_rs::Status::StreamEnd => return Err(failed("gzip: invalid header")),
            zlib_rs::Status::BufError if rest.is_empty() => return Err(failed("unexpected EOF")),
            _ => {}
        }
    }
    Ok(out.into())
}

/// An outgoing gRPC message. Its length prefix and its buffers are read as one sequence of bytes, without being copied
/// together.
#[derive(Debug)]
pub struct Piece {
    prefix: [u8; PREFIX_LEN],
    prefix_sent: usize,
    first: Bytes,
    rest: VecDeque<Bytes>,
}

impl Piece {
    /// Frames a message that is in a single buffer. Its length is assumed to fit in the prefix, which allows up to 4
    /// GiB.
    pub fn new(message: Bytes) -> Piece {
        Piece {
            prefix: prefix(message.len()),
            prefix_sent: 0,
            first: message,
            rest: VecDeque::new(),
        }
    }

    /// Creates just the length prefix for a message of `length` bytes. Send the message itself afterwards with
    /// [`Piece::raw`].
    pub fn only_prefix(length: usize) -> Piece {
        Piece::raw(Bytes::copy_from_slice(&prefix(length)))
    }

    /// Bytes without a prefix, such as those of an HTTP response.
    pub fn raw(bytes: Bytes) -> Piece {
        Piece {
            prefix: [0; PREFIX_LEN],
            prefix_sent: PREFIX_LEN,
            first: bytes,
            rest: VecDeque::new(),
        }
    }

    /// A message in several parts.
    pub fn from_parts(parts: impl IntoIterator<Item = Bytes>) -> Piece {
        let mut parts = parts.into_iter();
        let first = parts.next().unwrap_or_default();
        let rest: VecDeque<Bytes> = parts.collect();
        Piece {
            prefix: prefix(first.len() + rest.iter().map(Bytes::len).sum::<usize>()),
            prefix_sent: 0,
            first,
            rest,
        }
    }
}

impl Piece {
    /// Whether the piece should be compressed, which is the case for a gRPC message that is neither empty nor very
    /// long.
    pub fn is_compressible(&self) -> bool {
        self.prefix_sent == 0 && (1..=COMPRESSED_MAX).contains(&(self.remaining() - PREFIX_LEN))
    }

    /// Compresses the message if it [is compressible](Piece::is_compressible).
    pub fn compressed(self) -> Piece {
        if !self.is_compressible() {
            return self;
        }
        let mut zip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::new(GZIP_LEVEL));
        let written = std::iter::once(&self.first)
            .chain(&self.rest)
            .try_for_each(|part| zip.write_all(part));
        let compressed = written.and_then(|()| zip.finish());
        let compressed = Bytes::from(compressed.expect("writing to memory does not fail"));
        let mut prefix = prefix(compressed.len());
        prefix[0] = 1;
        Piece {
            prefix,
            prefix_sent: 0,
            first: compressed,
            rest: VecDeque::new(),
        }
    }
}

fn prefix(length: usize) -> [u8; PREFIX_LEN] {
    let [a, b, c, d] = u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes();
    [0, a, b, c, d]
}

impl Buf for Piece {
    fn remaining(&self) -> usize {
        let rest: usize = self.rest.iter().map(Bytes::len).sum();
        PREFIX_LEN - self.prefix_sent + self.first.len() + rest
    }

    fn chunk(&self) -> &[u8] {
        if self.prefix_sent < PREFIX_LEN {
            return &self.prefix[self.prefix_sent..];
        }
        &self.first
    }

    fn chunks_vectored<'a>(&'a self, out: &mut [IoSlice<'a>]) -> usize {
        let prefix = &self.prefix[self.prefix_sent..];
        let parts = std::iter::once(&self.first)
            .chain(&self.rest)
            .map(|part| &part[..]);
        let filled = std::iter::once(prefix)
            .chain(parts)
            .filter(|part| !part.is_empty());
        let mut count = 0;
        for (slot, part) in out.iter_mut().zip(filled) {
            *slot = IoSlice::new(part);
            count += 1;
        }
        count
    }

    /// Avoids the copy if the requested bytes lie within a single part.
    fn copy_to_bytes(&mut self, count: usize) -> Bytes {
        if self.prefix_sent < PREFIX_LEN || count > self.first.len() {
            let mut copy = vec![0; count];
            self.copy_to_slice(&mut copy);
            return copy.into();
        }
        let shared = self.first.slice(..count);
        self.advance(count);
        shared
    }

    fn advance(&mut self, mut count: usize) {
        let of_prefix = count.min(PREFIX_LEN - self.prefix_sent);
        self.prefix_sent += of_prefix;
        count -= of_prefix;
        loop {
            let of_first = count.min(self.first.len());
            self.first.advance(of_first);
            count -= of_first;
            // Move on to the next part once `first` is used up, because users of `Buf` take an empty chunk to mean the
            // end of the data.
            if !self.first.is_empty() {
                return;
            }
            match self.rest.pop_front() {
                Some(next) => self.first = next,
                None => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(messages: &[&[u8]]) -> Vec<u8> {
        let mut out = Vec::new();
        for message in messages {
            let mut piece = Piece::new(Bytes::copy_from_slice(message));
            while piece.has_remaining() {
                let chunk = piece.chunk().len();
                out.extend_from_slice(piece.chunk());
                piece.advance(chunk);
            }
        }
        out
    }

    fn join(bytes: &[u8], cuts: impl Iterator<Item = usize>) -> Result<Vec<Bytes>, Status> {
        let mut joiner = Joiner::default();
        let mut out = Vec::new();
        let mut rest = bytes;
        for cut in cuts {
            let (part, tail) = rest.split_at(cut.min(rest.len()));
            rest = tail;
            joiner.push(Bytes::copy_from_slice(part));
            while let Some(message) = joiner.next(1000, None)? {
                out.push(message);
            }
            if rest.is_empty() {
                break;
            }
        }
        Ok(out)
    }

    #[test]
    fn messages_survive_any_division_into_pieces() {
        let mut random = fastrand::Rng::with_seed(3);
        for _ in 0..300 {
            let messages: Vec<Vec<u8>> = (0..random.usize(1..6))
                .map(|_| (0..random.usize(..200)).map(|_| random.u8(..)).collect())
                .collect();
            let refs: Vec<&[u8]> = messages.iter().map(Vec::as_slice).collect();
            let bytes = encode(&refs);
            let size_max = random.usize(1..300);
            let joined = join(&bytes, std::iter::repeat_with(|| random.usize(1..=size_max))).unwrap();
            assert_eq!(joined, messages);
        }
    }

    #[test]
    fn a_message_in_one_piece_is_not_copied() {
        let piece = Bytes::from(encode(&[b"hello", b"world"]));
        let mut joiner = Joiner::default();
        joiner.push(piece.clone());
        let first = joiner.next(100, None).unwrap().unwrap();
        assert_eq!(first.as_ptr(), piece[5..].as_ptr());
        assert_eq!(joiner.next(100, None).unwrap().unwrap(), "world");
        assert_eq!(joiner.left(), 0);
    }

    #[test]
    fn http_bytes_have_no_prefix() {
        let mut piece = Piece::raw(Bytes::from_static(b"{}"));
        assert_eq!((piece.remaining(), piece.chunk()), (2, &b"{}"[..]));
        piece.advance(2);
        assert!(!piece.has_remaining());
    }

    #[test]
    fn invalid_messages_get_the_errors_of_grpc_go() {
        for (bytes, encoding, code, text) in [
            (
                &[0u8, 0, 0, 4, 1][..],
                None,
                Code::ResourceExhausted,
                "grpc: received message larger than max (1025 vs. 1024)",
            ),
            (
                &[1, 0, 0, 0, 0],
                None,
                Code::Internal,
                "grpc: compressed flag set with identity or empty encoding",
            ),
            (
                &[1, 0, 0, 0, 0],
                Some("zstd"),
                Code::Unimplemented,
                "grpc: Decompressor is not installed for grpc-encoding \"zstd\"",
            ),
            (
                &[1, 0, 0, 0, 0],
                Some("gzip"),
                Code::Internal,
                "grpc: failed to decompress the message: EOF",
            ),
            (
                &[1, 0, 0, 0, 3, 1, 2, 3],
                Some("gzip"),
                Code::Internal,
                "grpc: failed to decompress the message: unexpected EOF",
            ),
            (
                &[7, 0, 0, 0, 0],
                None,
                Code::Internal,
                "grpc: received unexpected payload format 7",
            ),
        ] {
            let mut joiner = Joiner::default();
            joiner.push(Bytes::copy_from_slice(bytes));
            let error = joiner.next(1024, encoding).unwrap_err();
            assert_eq!((error.code, &*error.message), (code, text));
        }
    }

    #[test]
    fn decompression_stops_at_the_size_limit() {
        let compressed = |message: &[u8]| {
            let mut out = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            out.write_all(message).unwrap();
            out.finish().unwrap()
        };
        let read = |compressed: &[u8]| {
            let mut frame = vec![1];
            frame.extend_from_slice(&u32::try_from(compressed.len()).unwrap().to_be_bytes());
            frame.extend_from_slice(compressed);
            let mut joiner = Joiner::default();
            joiner.push(frame.into());
            joiner.next(1024, Some("gzip"))
        };
        assert_eq!(
            read(&compressed(b"hello")),
            Ok(Some(Bytes::from_static(b"hello")))
        );
        // A small message that decompresses to more than the size limit (a zip bomb) is rejected.
        let bomb = read(&compressed(&[0; 1 << 20])).unwrap_err();
        assert_eq!(bomb.code, Code::ResourceExhausted);
        assert!(
            read(&compressed(b"hello").repeat(2)).is_err(),
            "the rest must not be dropped"
        );
        let mut cut = compressed(b"hello");
        cut.truncate(cut.len() - 4);
        assert_eq!(
            read(&cut).unwrap_err().message,
            "grpc: failed to read decompressed data: unexpected EOF"
        );
    }

    #[test]
    fn a_message_of_many_short_blocks_is_refused() {
        let data: Vec<u8> = std::iter::repeat_with(|| fastrand::u8(..16))
            .take(1 << 20)
            .collect();
        let in_blocks = |level, bytes| {
            let mut out = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::new(level));
            for block in data.chunks(bytes) {
                out.write_all(block).and_then(|()| out.flush()).unwrap();
            }
            unzip(&out.finish().unwrap(), data.len())
        };
        for level in [0, 1, 6] {
            assert!(in_blocks(level, 4096).is_ok_and(|read| read == data), "{level}");
            assert!(
                in_blocks(level, data.len()).is_ok_and(|read| read == data),
                "{level}"
            );
        }
        assert!(
            in_blocks(1, 100)
                .unwrap_err()
                .message
                .ends_with("too many blocks")
        );
    }

    #[test]
    fn a_compressed_message_is_read_back_unchanged() {
        let parts = vec![Bytes::from("abcabc"), Bytes::new(), Bytes::from("abc")];
        let mut piece = Piece::from_parts(parts).compressed();
        let bytes = piece.copy_to_bytes(piece.remaining());
        assert_eq!(bytes[0], 1);
        let mut joiner = Joiner::default();
        joiner.push(bytes);
        assert_eq!(
            joiner.next(1000, Some("gzip")),
            Ok(Some(Bytes::from_static(b"abcabcabc")))
        );
        // Empty messages, very long messages and raw bytes without a gRPC prefix are never compressed.
        for piece in [
            Piece::new(Bytes::new()),
            Piece::new(Bytes::from(vec![0; COMPRESSED_MAX + 1])),
            Piece::raw(Bytes::from_static(b"{}")),
        ] {
            let length = piece.remaining();
            assert_eq!(piece.compressed().remaining(), length);
        }
    }

    /// A client can send arbitrary bytes, so `Joiner` must cope with random input, and check each length field before
    /// allocating memory for it.
    #[test]
    fn the_joiner_accepts_any_bytes() {
        let mut random = fastrand::Rng::with_seed(5);
        for _ in 0..500 {
            let bytes: Vec<u8> = (0..random.usize(..400)).map(|_| random.u8(..3)).collect();
            let cuts = std::iter::repeat_with(|| random.usize(1..50));
            if let Ok(messages) = join(&bytes, cuts) {
                assert!(messages.iter().all(|message| message.len() <= 1000));
            }
        }
    }

    #[test]
    fn parts_are_sent_as_one_message() {
        let parts = vec![Bytes::from("ab"), Bytes::new(), Bytes::from("cde")];
        for step in 1..12 {
            let mut piece = Piece::from_parts(parts.clone());
            let mut slices = [IoSlice::new(&[]); 8];
            assert_eq!(piece.chunks_vectored(&mut slices), 3);
            let mut out = Vec::new();
            while piece.has_remaining() {
                let take = step.min(piece.chunk().len());
                out.extend_from_slice(&piece.chunk()[..take]);
                piece.advance(take);
            }
            assert_eq!(out, b"\0\0\0\0\x05abcde", "steps of {step}");
        }
    }
}
