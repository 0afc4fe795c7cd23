//! Parses key files and the `--backup-encrypt-to` setting. Error messages never quote a key, because the user may have
//! passed a private key by mistake.

#![expect(
    deprecated,
    reason = "`age` prefers post-quantum keys, but existing key files have X25519 keys"
)]

use std::fmt;
use std::io::Read;

use age::secrecy::ExposeSecret;
use age::x25519;
use aws_lc_rs::agreement::{self, PrivateKey, UnparsedPublicKey, X25519};
use zeroize::Zeroizing;

use crate::error::Error;

const KEYS_MAX: usize = 100;
const FILE_BYTES_MAX: u64 = 64 << 10;

/// A public key: `age1…`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recipient(pub(super) x25519::Recipient);

/// A private key: `AGE-SECRET-KEY-1…`. It implements neither `Debug` nor `Display`, so it cannot end up in a log.
pub struct Identity(pub(super) x25519::Identity);

impl Recipient {
    /// Parses `--backup-encrypt-to`, which is either a comma-separated list of public keys or the path of a file with
    /// one key per line. The values `""` and `none` turn encryption off.
    ///
    /// # Errors
    /// Fails if a key is invalid, or if the file is unreadable or contains no keys.
    pub fn parse_list(setting: &str) -> Result<Vec<Recipient>, Error> {
        let text = match setting {
            "" | "none" => return Ok(Vec::new()),
            _ if setting.starts_with("age1") => Ok(Zeroizing::new(setting.replace(',', "\n"))),
            _ => read(setting),
        };
        let keys = text.and_then(|text| parse_lines(&text, Recipient::parse));
        keys.map_err(|reason| Error::Settings(format!(
            "invalid --backup-encrypt-to: {reason}; give public keys (age1...) from 'mainstay backup keygen', or a file of them"
        )))
    }

    /// Refuses points of low order, such as the all-zero key. They have no private key, and `age` panics if it is asked
    /// to encrypt to one. AWS-LC reports an error for exactly these points, whichever private key we combine them with.
    fn parse(text: &str) -> Option<Recipient> {
        let point = UnparsedPublicKey::new(&X25519, bech32::decode(text).ok()?.1);
        let any_key = PrivateKey::from_private_key(&X25519, &[1; 32]).ok()?;
        agreement::agree(&any_key, point, (), |_| Ok(())).ok()?;
        text.to_ascii_lowercase().parse().ok().map(Recipient)
    }
}

impl fmt::Display for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Identity {
    /// Generates a key from the operating system's random number generator.
    pub fn generate() -> Identity {
        Identity(x25519::Identity::generate())
    }

    /// Reads a key file written by `backup keygen` or `age-keygen`.
    pub fn read_file(path: &str) -> Result<Vec<Identity>, Error> {
        let parse = |line: &str| {
            Zeroizing::new(line.to_ascii_uppercase())
                .parse()
                .ok()
                .map(Identity)
        };
        let keys = read(path).and_then(|text| parse_lines(&text, parse));
        keys.map_err(|reason| {
            Error::Settings(format!(
                "invalid --backup-key-file: {reason}; give the file that 'mainstay backup keygen' has written"
            ))
        })
    }

    /// Formats this key as the contents of a key file.
    pub fn to_file(&self) -> Zeroizing<String> {
        let key = self.0.to_string();
        Zeroizing::new(format!(
            "# public key: {}\n{}\n",
            self.recipient(),
            key.expose_secret()
        ))
    }

    /// The public key.
    pub fn recipient(&self) -> Recipient {
        Recipient(self.0.to_public())
    }
}

fn read(path: &str) -> Result<Zeroizing<String>, String> {
    let mut text = Zeroizing::new(String::new());
    match std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text)) {
        Ok(bytes) if bytes as u64 > FILE_BYTES_MAX => Err("the file is too long".to_owned()),
        Ok(_) => Ok(text),
        Err(error) => Err(gocompat::of_system(&error)),
    }
}

fn parse_lines<K>(text: &str, parse: fn(&str) -> Option<K>) -> Result<Vec<K>, String> {
    let mut keys = Vec::new();
    for line in text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let number = keys.len() + 1;
        keys.push(parse(line).ok_or_else(|| format!("key {number} is mistyped or of another kind"))?);
    }
    match keys.len() {
        1..=KEYS_MAX => Ok(keys),
        count => Err(format!("there are {count} keys, and not 1 to {KEYS_MAX}")),
    }
}
