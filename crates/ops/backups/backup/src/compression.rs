//! zstd streams with bounded memory.

use std::io::{self, BufRead, ErrorKind, Read};

/// zstd's default level. Its window is 2 MiB, however long the input is.
const LEVEL: i32 = 3;
/// We refuse files that need a window of more than 8 MiB, so that a hostile file can't make us allocate more.
const WINDOW_LOG_MAX: u32 = 23;

/// Returns a reader that compresses `plain` into one zstd frame with a checksum.
pub(crate) fn compress<R: Read>(plain: R) -> io::Result<impl Read + use<R>> {
    let mut encoder = zstd::stream::read::Encoder::new(plain, LEVEL)?;
    encoder.include_checksum(true)?;
    Ok(encoder)
}

/// Returns a reader that decompresses a zstd stream, and reports damage as [`ErrorKind::InvalidData`]. A few bytes can
/// expand to gigabytes, so the caller must limit how much it reads.
pub(crate) fn decompress<R: BufRead>(compressed: R) -> io::Result<impl Read + use<R>> {
    let mut decoder = zstd::stream::read::Decoder::with_buffer(compressed)?;
    decoder.window_log_max(WINDOW_LOG_MAX)?;
    Ok(Decompressing(decoder))
}

struct Decompressing<R>(R);

impl<R: Read> Read for Decompressing<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| match error.kind() {
            ErrorKind::Other | ErrorKind::UnexpectedEof => io::Error::new(ErrorKind::InvalidData, error),
            _ => error,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_needs_a_large_window_is_refused() {
        // A frame with one empty block. Its sixth byte holds the binary logarithm of the window size, minus 10.
        let read = |window_log: u8| {
            let frame = [0x28, 0xb5, 0x2f, 0xfd, 0, (window_log - 10) << 3, 1, 0, 0];
            io::copy(&mut decompress(&frame[..]).unwrap(), &mut io::sink()).map_err(|error| error.kind())
        };
        assert_eq!([read(23), read(24)], [Ok(0), Err(ErrorKind::InvalidData)]);
    }
}
