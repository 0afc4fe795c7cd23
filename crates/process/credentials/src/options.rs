//! Parses the flag `--auth-token` like etcd (server/auth/store.go, decomposeOpts; server/auth/options.go).

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};

use gocompat::log::{Level, Log, LogLine};

use crate::Error;
use crate::jwt::Jwt;
use crate::key::{self, Key, KeyFile};

/// The kind of tokens that a member issues.
pub enum Tokens {
    /// No tokens: clients authenticate with certificates.
    None,
    /// Random strings, which the members have to store.
    Simple,
    /// Signed tokens, which need not be stored.
    Signed(Jwt),
}

/// The default lifetime of signed tokens: five minutes (etcd: DefaultTTL).
const TTL_NANOS: i64 = 300_000_000_000;
/// The maximum size of a key file. The longest RSA key has about 7 KiB.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The options that follow the kind of token, by name.
type Given<'a> = BTreeMap<&'a str, &'a str>;

/// Parses the flag, and reads the key files that it names.
pub fn read(text: &str, log: &dyn Log) -> Result<Tokens, Error> {
    let (kind, rest) = match text.split_once(',') {
        Some((kind, rest)) => (kind, Some(rest)),
        None => (text, None),
    };
    let mut given = Given::new();
    for option in rest.into_iter().flat_map(|rest| rest.split(',')) {
        let invalid = LogLine::new(Level::Error, "invalid token option").with("option", text);
        let pair = option.split_once('=');
        let Some((name, value)) = pair.filter(|(_, value)| !value.contains('=')) else {
            log.log(invalid);
            return Err(Error::InvalidOptions);
        };
        if given.insert(name, value).is_some() {
            log.log(invalid.with("duplicate-parameter", name));
            return Err(Error::InvalidOptions);
        }
    }
    match kind {
        "" => Ok(Tokens::None),
        "simple" => {
            log.log(LogLine::new(
                Level::MinorWarn,
                "simple token is not cryptographically signed",
            ));
            Ok(Tokens::Simple)
        }
        "jwt" => signed(&given, log).map(Tokens::Signed),
        _ => {
            let line = LogLine::warn("unknown token type").with("type", kind);
            log.log(line.with("error", Error::InvalidOptions.to_string()));
            Err(Error::InvalidOptions)
        }
    }
}

fn signed(given: &Given<'_>, log: &dyn Log) -> Result<Jwt, Error> {
    let problem = |text: String| {
        let line = LogLine::new(Level::Error, "problem loading JWT options");
        log.log(line.with("error", text));
        Error::InvalidOptions
    };
    let set = |name: &str| given.get(name).copied().filter(|value| !value.is_empty());
    let ttl_nanos = match set("ttl") {
        None => TTL_NANOS,
        Some(text) => gocompat::parse_duration(text)
            .ok_or_else(|| problem(format!("time: invalid duration {text:?}")))?,
    };
    let file = |name: &str| match set(name) {
        None => Ok(None),
        Some(path) => key_file(path).map_err(|error| problem(format!("cannot read {path}: {error}"))),
    };
    let public = file("pub-key")?;
    let private = file("priv-key")?;
    let method = key::method(set("sign-method").unwrap_or_default())
        .ok_or_else(|| problem("auth: invalid auth signature method".to_owned()))?;
    let unknown = given.keys().filter(|name| !OPTIONS.contains(name));
    let unknown: Vec<String> = unknown.map(|name| (*name).to_owned()).collect();
    if !unknown.is_empty() {
        log.log(LogLine::warn("unknown JWT options").with("keys", unknown));
    }
    Ok(Jwt {
        method,
        key: Key::read(method, private, public)?,
        ttl_nanos,
    })
}

const OPTIONS: [&str; 4] = ["sign-method", "pub-key", "priv-key", "ttl"];

/// Reads a key file. An empty file counts as no key, as in etcd.
fn key_file(path: &str) -> io::Result<Option<KeyFile>> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(FILE_BYTES_MAX + 1)
        .read_to_end(&mut bytes)?;
    match bytes.len() as u64 {
        0 => Ok(None),
        1..=FILE_BYTES_MAX => Ok(Some(KeyFile {
            path: path.to_owned(),
            bytes,
        })),
        _ => Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            "a key has at most 1 MiB",
        )),
    }
}
