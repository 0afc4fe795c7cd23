//! The X25519 keys of age and their text form. Errors never repeat a key, because it may be a private one.

use std::fmt;
use std::io::{self, Read};

use aws_lc_rs::agreement::{self, PrivateKey, UnparsedPublicKey, X25519};
use bech32::primitives::decode::CheckedHrpstring;
use bech32::{Bech32, Hrp};
use zeroize::Zeroizing;

use crate::error::Error;

const PUBLIC: Hrp = Hrp::parse_unchecked("age");
const PRIVATE: Hrp = Hrp::parse_unchecked("age-secret-key-");
const KEYS_MAX: usize = 100;
const FILE_BYTES_MAX: u64 = 64 << 10;

/// A public key: `age1…`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recipient(pub(super) [u8; 32]);

/// A private key: `AGE-SECRET-KEY-1…`.
pub struct Identity(Zeroizing<[u8; 32]>);

impl Recipient {
    /// Parses `--backup-encrypt-to`: public keys with commas between them, or the path of a file with one on each line.
    /// The texts `""` and `none` mean no encryption.
    ///
    /// # Errors
    /// For an invalid key, and for a file without keys.
    pub fn parse_list(setting: &str) -> Result<Vec<Recipient>, Error> {
        let text = match setting {
            "" | "none" => return Ok(Vec::new()),
            _ if setting.starts_with("age1") => Ok(Zeroizing::new(setting.replace(',', "\n"))),
            _ => read(setting),
        };
        let keys = text.and_then(|text| parse_lines(&text, PUBLIC, Recipient));
        keys.map_err(|reason| Error::Settings(format!(
            "invalid --backup-encrypt-to: {reason}; give public keys (age1...) from 'mainstay backup keygen', or a file of them"
        )))
    }
}

impl fmt::Display for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        bech32::encode_lower_to_fmt::<Bech32, _>(f, PUBLIC, &self.0).map_err(|_| fmt::Error)
    }
}

impl Identity {
    /// A new key from the random numbers of the system.
    pub fn generate() -> io::Result<Identity> {
        random().map(Identity)
    }

    /// Reads a file of `backup keygen` or `age-keygen`.
    pub fn read_file(path: &str) -> Result<Vec<Identity>, Error> {
        let keys = read(path).and_then(|text| parse_lines(&text, PRIVATE, |key| Identity(key.into())));
        keys.map_err(|reason| {
            Error::Settings(format!(
                "invalid --identity: {reason}; give the file that 'mainstay backup keygen' has written"
            ))
        })
    }

    /// The content of a file with this key.
    pub fn to_file(&self) -> Zeroizing<String> {
        let key =
            Zeroizing::new(bech32::encode_upper::<Bech32>(PRIVATE, &*self.0).expect("a key is short enough"));
        Zeroizing::new(format!("# public key: {}\n{}\n", self.recipient(), *key))
    }

    /// The public key.
    pub fn recipient(&self) -> Recipient {
        let public = self
            .key()
            .compute_public_key()
            .expect("each X25519 key has a public key");
        Recipient(public.as_ref().try_into().expect("an X25519 key has 32 bytes"))
    }

    /// The shared secret. `None` for a point of low order, whose secret would be zero.
    pub(super) fn agree(&self, other: &Recipient) -> Option<Zeroizing<Vec<u8>>> {
        let other = UnparsedPublicKey::new(&X25519, other.0);
        agreement::agree(&self.key(), other, (), |secret| {
            Ok(Zeroizing::new(secret.to_vec()))
        })
        .ok()
    }

    fn key(&self) -> PrivateKey {
        PrivateKey::from_private_key(&X25519, &*self.0).expect("any 32 bytes are an X25519 key")
    }
}

pub(super) fn random<const N: usize>() -> io::Result<Zeroizing<[u8; N]>> {
    let mut bytes = Zeroizing::new([0; N]);
    aws_lc_rs::rand::fill(&mut *bytes).map_err(|_| io::Error::other("the system has no random numbers"))?;
    Ok(bytes)
}

fn read(path: &str) -> Result<Zeroizing<String>, String> {
    let mut text = Zeroizing::new(String::new());
    match std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text)) {
        Ok(bytes) if bytes as u64 > FILE_BYTES_MAX => Err("the file is too long".to_owned()),
        Ok(_) => Ok(text),
        Err(error) => Err(gocompat::of_system(&error)),
    }
}

fn parse_lines<K>(text: &str, prefix: Hrp, make: fn([u8; 32]) -> K) -> Result<Vec<K>, String> {
    let mut keys = Vec::new();
    for line in text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let checked = CheckedHrpstring::new::<Bech32>(line)
            .ok()
            .filter(|key| key.hrp() == prefix);
        let bytes = checked.map(|key| Zeroizing::new(key.byte_iter().collect::<Vec<u8>>()));
        let key = bytes.and_then(|bytes| bytes.as_slice().try_into().ok());
        keys.push(make(key.ok_or_else(|| {
            format!("key {} is mistyped or of another kind", keys.len() + 1)
        })?));
    }
    match keys.len() {
        1..=KEYS_MAX => Ok(keys),
        count => Err(format!("there are {count} keys, and not 1 to {KEYS_MAX}")),
    }
}
