//! Encrypts and decrypts backups with the `age` crate (<https://age-encryption.org/v1>), using X25519 keys.
//!
//! This module adds what the archive needs on top of the crate: encryption as a reader, a limit on the size of the
//! header, and a single error kind for all forms of damage.

mod keys;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Cursor, ErrorKind, Read, Write};
use std::rc::Rc;

use age::stream::{StreamReader, StreamWriter};
use age::{DecryptError, Decryptor, Encryptor};

pub use keys::{Identity, Recipient};

const HEADER_BYTES_MAX: u64 = 64 << 10;
/// The limit on the number of lines in an age header. Each recipient takes two lines, and our files have at most 101
/// recipients.
const HEADER_LINES_MAX: usize = 512;
/// The length of the header's last line: `--- `, the MAC in base64, and a line break.
const MAC_LINE_BYTES: usize = 48;
const CHUNK_BYTES: usize = 64 << 10;

/// Returns a reader that encrypts `plain`. Any recipient's private key can decrypt the result.
pub fn encrypt<R: Read>(plain: R, recipients: &[Recipient]) -> io::Result<impl Read + use<R>> {
    let encryptor = Encryptor::with_recipients(recipients.iter().map(|key| &key.0 as _));
    let output = Pipe::default();
    Ok(Encrypting {
        plain: BufReader::with_capacity(CHUNK_BYTES, plain),
        writer: Some(encryptor.map_err(io::Error::other)?.wrap_output(output.clone())?),
        output,
    })
}

/// Returns a reader that decrypts the stream, or `None` if it wasn't encrypted for any of the identities.
///
/// # Errors
/// [`ErrorKind::InvalidData`], here or from the reader, if the stream was changed or cut off.
pub fn decrypt<R: Read>(encrypted: R, identities: &[Identity]) -> io::Result<Option<impl Read + use<R>>> {
    let mut input = BufReader::new(encrypted);
    let header = Cursor::new(read_header(&mut input)?);
    let plain = Decryptor::new_buffered(header.chain(input))
        .and_then(|file| file.decrypt(identities.iter().map(|key| &key.0 as _)));
    match plain {
        Ok(plain) => Ok(Some(Decrypting(plain))),
        Err(DecryptError::NoMatchingKeys) => Ok(None),
        Err(DecryptError::Io(error)) if error.kind() != ErrorKind::UnexpectedEof => Err(error),
        Err(_) => Err(invalid_header()),
    }
}

/// Checks that the header ends within our limits before `age` sees it. The crate buffers a header of any size and parses
/// it again after each line, so a hostile file could otherwise take unlimited memory and quadratic time.
fn read_header(input: &mut dyn BufRead) -> io::Result<Vec<u8>> {
    let mut input = input.take(HEADER_BYTES_MAX);
    let mut header = Vec::new();
    for _ in 0..HEADER_LINES_MAX {
        let start = header.len();
        input.read_until(b'\n', &mut header)?;
        // The MAC line ends the header. We only accept a MAC line of full length, because `age` would keep reading past
        // a shorter one.
        let line = &header[start..];
        if line.len() == MAC_LINE_BYTES && line.starts_with(b"--- ") && line.ends_with(b"\n") {
            return Ok(header);
        }
    }
    Err(invalid_header())
}

fn invalid_header() -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        "the header of the encrypted file is invalid",
    )
}

/// Adapts the encrypting writer of the `age` crate to `Read`, because storage backends take a reader for the data that
/// they upload.
struct Encrypting<R> {
    plain: BufReader<R>,
    /// `None` once the last chunk has been written.
    writer: Option<StreamWriter<Pipe>>,
    output: Pipe,
}

impl<R: Read> Read for Encrypting<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.output.0.borrow().is_empty()
            && let Some(writer) = &mut self.writer
        {
            let bytes = writer.write(self.plain.fill_buf()?)?;
            if bytes > 0 {
                self.plain.consume(bytes);
            } else if let Some(writer) = self.writer.take() {
                // The input has ended, so write the last chunk.
                writer.finish()?;
            }
        }
        self.output.0.borrow_mut().read(buffer)
    }
}

/// Encrypted bytes that have not been read yet. The buffer is shared because [`StreamWriter`] owns its output.
#[derive(Clone, Default)]
struct Pipe(Rc<RefCell<VecDeque<u8>>>);

impl Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.borrow_mut().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A decrypting reader that reports both altered and truncated data as [`ErrorKind::InvalidData`]. Callers use that
/// error kind to tell a damaged file from a failing disk.
struct Decrypting<R>(StreamReader<R>);

impl<R: Read> Read for Decrypting<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| match error.kind() {
            ErrorKind::InvalidData | ErrorKind::UnexpectedEof => io::Error::new(
                ErrorKind::InvalidData,
                "the encrypted data was changed or cut off",
            ),
            _ => error,
        })
    }
}
