//! Encryption in the file format of age (<https://age-encryption.org/v1>), for X25519 keys only. This module has the
//! framing; all cryptographic operations are those of AWS-LC.
//!
//! ```text
//! age-encryption.org/v1
//! -> X25519 <ephemeral public key>     one stanza for each recipient
//! <encrypted file key>
//! --- <HMAC of the header up to the dashes>
//! <nonce: 16 bytes> <chunks: 64 KiB and a tag of 16 bytes each; the last one may be shorter>
//! ```

mod keys;
#[cfg(test)]
mod tests;

use std::io::{self, BufRead, BufReader, Cursor, Read};

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::{hkdf, hmac};
use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use zeroize::Zeroizing;

use keys::random;
pub use keys::{Identity, Recipient};

const VERSION: &str = "age-encryption.org/v1";
const HEADER_BYTES_MAX: usize = 64 << 10;
/// The length of a full line in the body of a stanza. A shorter line ends the body.
const COLUMNS: usize = 64;
const CHUNK_BYTES: usize = 64 << 10;
const TAG_BYTES: usize = 16;
const FILE_KEY_BYTES: usize = 16;
const NONCE_BYTES: usize = 16;

/// The encrypted form of a stream. The private key of any recipient decrypts it.
pub fn encrypt<R: Read>(plain: R, recipients: &[Recipient]) -> io::Result<impl Read + use<R>> {
    let (file_key, nonce) = (random::<FILE_KEY_BYTES>()?, random::<NONCE_BYTES>()?);
    let mut header = format!("{VERSION}\n");
    for recipient in recipients {
        let ephemeral = Identity::generate()?;
        let share = ephemeral.recipient();
        let secret = ephemeral
            .agree(recipient)
            .ok_or_else(|| invalid("a public key is invalid"))?;
        let mut body = file_key.to_vec();
        seal(
            &wrapping_key(&secret, &share, recipient),
            chunk_nonce(0, false),
            &mut body,
        )?;
        header += &format!("-> X25519 {}\n{}\n", BASE64.encode(share.0), BASE64.encode(body));
    }
    header += "---";
    let mac = hmac::sign(&header_key(&*file_key), header.as_bytes());
    header += &format!(" {}\n", BASE64.encode(mac));
    let chunks = Chunks::new(BufReader::new(plain), &*file_key, &*nonce, Direction::Encrypt);
    Ok(Cursor::new([header.as_bytes(), &*nonce].concat()).chain(chunks))
}

/// The decrypted form of a stream, or `None` if no identity fits.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`], here or from the reader, if the stream was changed or cut off.
pub fn decrypt<R: Read>(encrypted: R, identities: &[Identity]) -> io::Result<Option<impl Read + use<R>>> {
    let mut input = BufReader::new(encrypted);
    let header = Header::read(&mut input)?;
    let Some(file_key) = header.file_key(identities)? else {
        return Ok(None);
    };
    hmac::verify(&header_key(&file_key), &header.signed, &header.mac).map_err(|_| invalid_header())?;
    let mut nonce = Vec::new();
    if (&mut input).take(NONCE_BYTES as u64).read_to_end(&mut nonce)? < NONCE_BYTES {
        return Err(invalid_header());
    }
    Ok(Some(Chunks::new(input, &file_key, &nonce, Direction::Decrypt)))
}

#[derive(Default)]
struct Header {
    /// The ephemeral public key and the encrypted file key of each X25519 stanza.
    stanzas: Vec<(Recipient, [u8; FILE_KEY_BYTES + TAG_BYTES])>,
    /// The bytes that the HMAC covers.
    signed: Vec<u8>,
    mac: [u8; 32],
}

impl Header {
    fn read(input: &mut dyn BufRead) -> io::Result<Header> {
        let mut header = Header::default();
        if header.line(input)? != VERSION {
            return Err(invalid_header());
        }
        loop {
            let line = header.line(input)?;
            match line.split(' ').collect::<Vec<_>>().as_slice() {
                ["---", mac] => {
                    header.mac = decode(mac)?;
                    header
                        .signed
                        .truncate(header.signed.len() - mac.len() - " \n".len());
                    return Ok(header);
                }
                ["->", "X25519", share] => {
                    let body = decode(&header.line(input)?)?;
                    header.stanzas.push((Recipient(decode(share)?), body));
                }
                // The format forbids a passphrase together with other recipients.
                ["->", "X25519" | "scrypt", ..] => return Err(invalid_header()),
                words @ ["->", _, ..] if !words.contains(&"") => header.skip_body(input)?,
                _ => return Err(invalid_header()),
            }
        }
    }

    fn skip_body(&mut self, input: &mut dyn BufRead) -> io::Result<()> {
        loop {
            let line = self.line(input)?;
            if line.len() > COLUMNS || BASE64.decode(&line).is_err() {
                return Err(invalid_header());
            }
            if line.len() < COLUMNS {
                return Ok(());
            }
        }
    }

    fn line(&mut self, input: &mut dyn BufRead) -> io::Result<String> {
        let start = self.signed.len();
        input
            .take((HEADER_BYTES_MAX - start) as u64)
            .read_until(b'\n', &mut self.signed)?;
        match &self.signed[start..] {
            [line @ .., b'\n'] if line.iter().all(|byte| (b' '..=b'~').contains(byte)) => {
                Ok(String::from_utf8_lossy(line).into_owned())
            }
            _ => Err(invalid_header()),
        }
    }

    fn file_key(&self, identities: &[Identity]) -> io::Result<Option<Zeroizing<Vec<u8>>>> {
        for identity in identities {
            for (share, body) in &self.stanzas {
                let secret = identity.agree(share).ok_or_else(invalid_header)?;
                let key = wrapping_key(&secret, share, &identity.recipient());
                let mut file_key = Zeroizing::new(body.to_vec());
                if open(&key, chunk_nonce(0, false), &mut file_key).is_ok() {
                    return Ok(Some(file_key));
                }
            }
        }
        Ok(None)
    }
}

#[derive(Clone, Copy)]
enum Direction {
    Encrypt,
    Decrypt,
}

/// Encrypts or decrypts the part after the header.
struct Chunks<R> {
    input: BufReader<R>,
    key: LessSafeKey,
    direction: Direction,
    count: u64,
    has_ended: bool,
    /// Input that is not a whole chunk yet.
    pending: Vec<u8>,
    output: Cursor<Vec<u8>>,
}

impl<R: Read> Chunks<R> {
    fn new(input: BufReader<R>, file_key: &[u8], nonce: &[u8], direction: Direction) -> Chunks<R> {
        let key = cipher(&derive(file_key, nonce, "payload"));
        Chunks {
            input,
            key,
            direction,
            count: 0,
            has_ended: false,
            pending: Vec::new(),
            output: Cursor::default(),
        }
    }

    fn next_chunk(&mut self) -> io::Result<()> {
        let missing = match self.direction {
            Direction::Encrypt => CHUNK_BYTES,
            Direction::Decrypt => CHUNK_BYTES + TAG_BYTES,
        } - self.pending.len();
        self.pending.reserve(missing + TAG_BYTES);
        (&mut self.input)
            .take(missing as u64)
            .read_to_end(&mut self.pending)?;
        let is_last = self.input.fill_buf()?.is_empty();
        let (mut chunk, nonce) = (
            std::mem::take(&mut self.pending),
            chunk_nonce(self.count, is_last),
        );
        match self.direction {
            Direction::Encrypt => seal(&self.key, nonce, &mut chunk)?,
            Direction::Decrypt => open(&self.key, nonce, &mut chunk)?,
        }
        if chunk.is_empty() && self.count > 0 {
            return Err(invalid("the encrypted data ends with an empty chunk"));
        }
        (self.count, self.has_ended, self.output) = (self.count + 1, is_last, Cursor::new(chunk));
        Ok(())
    }
}

impl<R: Read> Read for Chunks<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.output.fill_buf()?.is_empty() && !self.has_ended {
            self.next_chunk()?;
        }
        self.output.read(buffer)
    }
}

/// The number of the chunk in 11 bytes, big-endian, and one byte that marks the last chunk.
fn chunk_nonce(number: u64, is_last: bool) -> Nonce {
    let mut nonce = [0; 12];
    nonce[3..11].copy_from_slice(&number.to_be_bytes());
    nonce[11] = is_last.into();
    Nonce::assume_unique_for_key(nonce)
}

fn seal(key: &LessSafeKey, nonce: Nonce, bytes: &mut Vec<u8>) -> io::Result<()> {
    key.seal_in_place_append_tag(nonce, Aad::empty(), bytes)
        .map_err(|_| io::Error::other("the encryption has failed"))
}

fn open(key: &LessSafeKey, nonce: Nonce, bytes: &mut Vec<u8>) -> io::Result<()> {
    let plain = key.open_in_place(nonce, Aad::empty(), bytes);
    let length = plain
        .map_err(|_| invalid("the encrypted data was changed or cut off"))?
        .len();
    bytes.truncate(length);
    Ok(())
}

fn wrapping_key(secret: &[u8], share: &Recipient, recipient: &Recipient) -> LessSafeKey {
    cipher(&derive(
        secret,
        &[share.0, recipient.0].concat(),
        "age-encryption.org/v1/X25519",
    ))
}

fn header_key(file_key: &[u8]) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &*derive(file_key, &[], "header"))
}

fn cipher(key: &[u8; 32]) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key).expect("ChaCha20 has keys of 32 bytes"))
}

fn derive(secret: &[u8], salt: &[u8], label: &str) -> Zeroizing<[u8; 32]> {
    let mut key = Zeroizing::new([0; 32]);
    hkdf::Salt::new(hkdf::HKDF_SHA256, salt)
        .extract(secret)
        .expand(&[label.as_bytes()], hkdf::HKDF_SHA256)
        .and_then(|output| output.fill(&mut *key))
        .expect("HKDF with SHA-256 returns 32 bytes");
    key
}

fn decode(text: &str) -> io::Result<[u8; 32]> {
    BASE64
        .decode(text)
        .ok()
        .and_then(|bytes| bytes.try_into().ok())
        .ok_or_else(invalid_header)
}

fn invalid(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

fn invalid_header() -> io::Error {
    invalid("the header of the encrypted file is invalid")
}
