//! The interface for hashing passwords and signing auth tokens. It is a trait so that the code that uses it doesn't
//! depend on cryptography or randomness. The `credentials` crate has the real implementation.

use std::fmt::Debug;

use crate::error::{self, Status};

/// The content of a signed token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claims {
    /// The user name.
    pub user: String,
    /// The revision of the auth store when the token was issued. Any later change to users or roles invalidates the
    /// token.
    pub revision: u64,
    /// The cluster ID and a fingerprint of the user's password hash. etcd ignores this claim, and its tokens lack it.
    pub binding: Option<String>,
}

/// Makes and checks passwords and tokens.
pub trait Secrets: Debug + Send + Sync {
    /// Returns a salted bcrypt hash (`$2a$...`). Hashing is deliberately slow, so only call this from a background job.
    fn hash_password(&self, password: &str) -> Result<String, Status>;

    /// Whether `password` matches `hash`. This is as slow as `hash_password`.
    fn is_password(&self, password: &str, hash: &[u8]) -> bool;

    /// Generates the random prefix for a token of etcd's `simple` (unsigned) type. Returns `None` if signed (JWT)
    /// tokens are configured instead.
    fn token_prefix(&self) -> Option<String>;

    /// Signs a token that expires after the configured TTL. This can take a millisecond, so only call it from a
    /// background job.
    fn sign(&self, claims: &Claims) -> Result<String, Status>;

    /// The content of a signed token. `None` if the signature is wrong or the token has expired.
    fn verify(&self, token: &str) -> Option<Claims>;

    /// Called when a request with this token is rejected. Implementations may log the event, but never the token.
    fn on_refused(&self, _token: &str) {}
}

/// Refuses every password and every token, so only clients with certificates can authenticate.
#[derive(Debug)]
pub struct NoSecrets;

impl Secrets for NoSecrets {
    fn hash_password(&self, _: &str) -> Result<String, Status> {
        Err(error::AUTH_FAILED)
    }

    fn is_password(&self, _: &str, _: &[u8]) -> bool {
        false
    }

    fn token_prefix(&self) -> Option<String> {
        None
    }

    fn sign(&self, _: &Claims) -> Result<String, Status> {
        Err(error::AUTH_FAILED)
    }

    fn verify(&self, _: &str) -> Option<Claims> {
        None
    }
}
