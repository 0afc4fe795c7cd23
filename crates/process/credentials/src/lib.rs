//! The cryptography behind authentication: password hashes, JWTs and the random part of simple tokens (etcd:
//! server/auth).
//!
//! Users, roles and issued tokens are stored elsewhere. The rest of the member reaches this crate through the
//! [`Secrets`] trait, which [`open`] implements according to `--auth-token` and `--bcrypt-cost`. Hashes and tokens have
//! etcd's formats, so that members running either program accept each other's. Passwords, keys and tokens are never
//! logged.
//!
//! `options` parses `--auth-token`, `jwt` signs and verifies tokens with the keys that `key` loads, `simple` generates
//! the prefix of simple tokens, and `password` wraps bcrypt.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod jwt;
mod key;
mod options;
mod password;
mod simple;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use api::auth::{Claims, Secrets};
use api::error::{self, Code, Status};
use gocompat::log::{Level, Log, LogLine};

use options::Tokens;

/// The flags for authentication.
#[derive(Clone, Copy, Debug)]
pub struct Settings<'a> {
    /// `--auth-token`.
    pub auth_token: &'a str,
    /// `--bcrypt-cost`.
    pub bcrypt_cost: u64,
}

/// The reason why `--auth-token` cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The options are invalid. The details are in the server log.
    #[error("auth: invalid auth options")]
    InvalidOptions,
    /// No key is given, or its file is empty.
    #[error("auth: missing key data")]
    MissingKey,
    /// The private and public keys aren't a pair, so other members would reject this member's tokens.
    #[error("auth: public and private keys don't match")]
    KeyMismatch,
    /// A key file has no key that fits the signing method.
    #[error("auth: {path} has no {part} key for sign-method={method}, which takes {form}")]
    Unusable {
        /// The path of the key file.
        path: String,
        /// `private` or `public`.
        part: &'static str,
        /// The value of `sign-method`.
        method: &'static str,
        /// A description of the kind of key that the signing method requires.
        form: &'static str,
    },
}

/// The server log, for use from any thread.
pub type SharedLog = Arc<dyn Log + Send + Sync>;

/// Builds a member's `Secrets`, reading the key files if there are any. `unix_ms` is the wall clock, in milliseconds
/// since 1970, against which token expiry is checked.
pub fn open(settings: Settings<'_>, unix_ms: fn() -> u64, log: SharedLog) -> Result<Arc<dyn Secrets>, Error> {
    let tokens = options::read(settings.auth_token, &*log)?;
    let bcrypt_cost = password::cost(settings.bcrypt_cost, &*log);
    Ok(Arc::new(ConfiguredSecrets {
        tokens,
        bcrypt_cost,
        unix_ms,
        log,
        parse_failures: OncePerSecond::default(),
        refused_tokens: OncePerSecond::default(),
    }))
}

struct ConfiguredSecrets {
    tokens: Tokens,
    bcrypt_cost: u32,
    unix_ms: fn() -> u64,
    log: SharedLog,
    parse_failures: OncePerSecond,
    refused_tokens: OncePerSecond,
}

/// Limits a warning to one per second. Otherwise a client with bad tokens could fill the server log.
#[derive(Default)]
struct OncePerSecond {
    /// The Unix time of the last warning, in seconds.
    last: AtomicU64,
}

impl OncePerSecond {
    fn may_log(&self, unix_ms: u64) -> bool {
        let second = unix_ms / 1000;
        self.last.swap(second, Ordering::Relaxed) != second
    }
}

impl fmt::Debug for ConfiguredSecrets {
    /// Leaves out the keys, so that they can't end up in a log.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConfiguredSecrets")
            .field("bcrypt_cost", &self.bcrypt_cost)
            .finish_non_exhaustive()
    }
}

impl Secrets for ConfiguredSecrets {
    fn hash_password(&self, password: &str) -> Result<String, Status> {
        password::hash(password, self.bcrypt_cost)
    }

    fn is_password(&self, password: &str, hash: &[u8]) -> bool {
        password::matches(password, hash)
    }

    fn token_prefix(&self) -> Option<String> {
        matches!(self.tokens, Tokens::Simple).then(simple::prefix)
    }

    fn sign(&self, claims: &Claims) -> Result<String, Status> {
        let Tokens::Signed(jwt) = &self.tokens else {
            return Err(error::AUTH_FAILED);
        };
        let token = jwt.sign(claims, (self.unix_ms)()).map_err(|error| {
            // Use the code `Unknown`, because etcd doesn't map these errors to a gRPC code (v3rpc/util.go,
            // togRPCError).
            Status::with(Code::Unknown, error.to_string())
        })?;
        self.log.log(
            LogLine::new(Level::Debug, "created/assigned a new JWT token")
                .with("user-name", claims.user.as_str())
                .with("revision", claims.revision)
                .with("token-fingerprint", jwt::fingerprint(&token)),
        );
        Ok(token)
    }

    fn verify(&self, token: &str) -> Option<Claims> {
        let Tokens::Signed(jwt) = &self.tokens else {
            return None;
        };
        match jwt.verify(token, (self.unix_ms)()) {
            Ok(claims) => Some(claims),
            Err(refusal) => {
                if self.parse_failures.may_log((self.unix_ms)()) {
                    let line = LogLine::warn("failed to parse a JWT token");
                    self.log.log(line.with("error", refusal.to_string()));
                }
                None
            }
        }
    }

    fn on_refused(&self, token: &str) {
        if self.refused_tokens.may_log((self.unix_ms)()) {
            let line = LogLine::warn("invalid auth token");
            self.log
                .log(line.with("token-fingerprint", jwt::fingerprint(token)));
        }
    }
}
