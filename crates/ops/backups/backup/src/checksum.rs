//! Computes SHA-256 checksums while streaming. In etcd's format, a snapshot is a data file followed by its SHA-256
//! (etcd: v3rpc/maintenance.go).

use std::io::{self, BufReader, Read, Write};

use aws_lc_rs::digest::{self, Context, SHA256};
use gocompat::hex;

pub(crate) const CHECKSUM_BYTES: u64 = 32;
const COPY_BYTES: usize = 128 << 10;

/// A progress callback. Its arguments are the step's name, the bytes processed since the last call, and the step's
/// total bytes.
pub type OnProgress<'a> = &'a dyn Fn(&'static str, u64, u64);

/// Counts and hashes the bytes of a reader.
pub(crate) struct Hashing<'a, R> {
    inner: R,
    context: Context,
    on_bytes: &'a dyn Fn(u64),
    pub(crate) bytes: u64,
    /// Whether the last read from `inner` failed. Callers use this to tell its errors from those of the code that
    /// consumes the bytes.
    pub(crate) has_failed: bool,
}

impl<'a, R> Hashing<'a, R> {
    pub(crate) fn new(inner: R, on_bytes: &'a dyn Fn(u64)) -> Hashing<'a, R> {
        Hashing {
            inner,
            context: Context::new(&SHA256),
            on_bytes,
            bytes: 0,
            has_failed: false,
        }
    }

    pub(crate) fn sha256(self) -> String {
        hex(self.context.finish())
    }
}

impl<R: Read> Read for Hashing<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buffer);
        self.has_failed = read.is_err();
        let count = read?;
        self.context.update(&buffer[..count]);
        self.bytes += count as u64;
        (self.on_bytes)(count as u64);
        Ok(count)
    }
}

pub(crate) fn sha256(bytes: &[u8]) -> String {
    hex(digest::digest(&SHA256, bytes))
}

pub(crate) fn copy(from: &mut dyn Read, to: &mut dyn Write) -> io::Result<u64> {
    io::copy(&mut BufReader::with_capacity(COPY_BYTES, from), to)
}

/// Writes a data file followed by its checksum. Errors in reading the data file have the kind [`io::ErrorKind::Other`].
pub fn write_snapshot(mut stream: bbolt::Stream, to: &mut dyn Write) -> io::Result<()> {
    let mut context = Context::new(&SHA256);
    while let Some(chunk) = stream.next_chunk().map_err(io::Error::other)? {
        context.update(&chunk);
        to.write_all(&chunk)?;
    }
    to.write_all(context.finish().as_ref())
}

/// Copies a snapshot that should be `bytes` long, and fails with [`io::ErrorKind::InvalidData`] if its size or checksum
/// is wrong.
pub(crate) fn copy_snapshot(from: &mut dyn Read, bytes: u64, to: &mut dyn Write) -> io::Result<()> {
    let mut data = Hashing::new((&mut *from).take(bytes.saturating_sub(CHECKSUM_BYTES)), &|_| {});
    copy(&mut data, to)?;
    let expected = data.context.finish();
    let mut rest = Vec::new();
    from.take(CHECKSUM_BYTES + 1).read_to_end(&mut rest)?;
    if rest != expected.as_ref() {
        let text = "the snapshot does not match the checksum at its end";
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    to.write_all(&rest)
}
