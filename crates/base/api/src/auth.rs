//! Passwords and signed tokens. Both need cryptography and randomness, which the `credentials` crate provides.

use std::fmt::Debug;

use crate::error::{self, Status};

/// The content of a signed token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claims {
    /// The user name.
    pub user: String,
    /// The auth revision when the token was made. A later change of users or roles invalidates the token.
    pub revision: u64,
    /// A fingerprint of the cluster ID and the user's password hash. etcd ignores this claim, and its tokens lack it.
    pub binding: Option<String>,
}

/// Makes and checks passwords and tokens.
pub trait Secrets: Debug + Send + Sync {
    /// A salted password hash in bcrypt's text form (`$2a$...`). It is slow on purpose, so only jobs call this.
    fn hash_password(&self, password: &str) -> Result<String, Status>;

    /// Whether the password has this hash. As slow as `hash_password`.
    fn is_password(&self, password: &str, hash: &[u8]) -> bool;

    /// The random letters at the beginning of a simple token. `None` if tokens are signed.
    fn token_prefix(&self) -> Option<String>;

    /// Signs a token that expires after the configured time. May take a millisecond, so only jobs call this.
    fn sign(&self, claims: &Claims) -> Result<String, Status>;

    /// The content of a signed token. `None` if the signature is wrong or the token has expired.
    fn verify(&self, token: &str) -> Option<Claims>;

    /// A request with this token was refused. The implementation may log it, but never the token itself.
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
