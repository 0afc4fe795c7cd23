//! The simple auth tokens that this member accepts.
//!
//! Tokens are granted through the raft log but kept only in memory, so a member knows just those granted since it
//! started, or shortly before. Each member tracks expiry by itself, and every use of a token extends its life there.
//!
//! etcd: `server/auth/simple_token.go`.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock};
use std::time::Duration;

use api::clock::Instant;
use bytes::Bytes;

/// Expired tokens are removed whenever the number of tokens has doubled since the last sweep, but only if there are at
/// least this many.
const SWEEP_MIN: usize = 1024;

/// The granted tokens. The apply stage writes them, and all front threads read them.
#[derive(Debug)]
pub struct Tokens {
    pub(crate) ttl: Duration,
    granted: RwLock<Granted>,
}

#[derive(Debug, Default)]
struct Granted {
    by_text: HashMap<String, Grant>,
    sweep_at: usize,
}

#[derive(Debug)]
struct Grant {
    user: Bytes,
    /// When the token expires, in milliseconds since the start of the process.
    expires_ms: AtomicU64,
}

impl Tokens {
    /// A token lives for `ttl` after its last use.
    pub fn new(ttl: Duration) -> Tokens {
        Tokens {
            ttl,
            granted: RwLock::default(),
        }
    }

    fn expiry_ms(&self, now: Instant) -> u64 {
        millis(now + self.ttl)
    }

    /// Makes `token` a valid token for `user`.
    pub fn grant(&self, user: Bytes, token: String, now: Instant) {
        let mut granted = self.granted.write().unwrap_or_else(PoisonError::into_inner);
        if granted.by_text.len() >= granted.sweep_at.max(SWEEP_MIN) {
            let now_ms = millis(now);
            granted
                .by_text
                .retain(|_, grant| *grant.expires_ms.get_mut() > now_ms);
            granted.sweep_at = 2 * granted.by_text.len();
        }
        let expires_ms = AtomicU64::new(self.expiry_ms(now));
        granted.by_text.insert(token, Grant { user, expires_ms });
    }

    /// Invalidates the tokens of one user, or of all users.
    pub fn revoke(&self, user: Option<&Bytes>) {
        let mut granted = self.granted.write().unwrap_or_else(PoisonError::into_inner);
        match user {
            Some(user) => granted.by_text.retain(|_, grant| grant.user != user),
            None => granted.by_text.clear(),
        }
    }

    /// Returns the token's user and extends the token's lifetime. Returns `None` if the token is unknown or has
    /// expired.
    pub fn use_token(&self, token: &str, now: Instant) -> Option<Bytes> {
        let granted = self.granted.read().unwrap_or_else(PoisonError::into_inner);
        let grant = granted.by_text.get(token)?;
        if grant.expires_ms.load(Ordering::Relaxed) <= millis(now) {
            return None;
        }
        grant.expires_ms.store(self.expiry_ms(now), Ordering::Relaxed);
        Some(grant.user.clone())
    }
}

fn millis(at: Instant) -> u64 {
    u64::try_from(at.since_start().as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(300);

    fn at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    #[test]
    fn each_use_extends_the_life_of_a_token() {
        let tokens = Tokens::new(TTL);
        tokens.grant("a".into(), "x.1".to_owned(), at(0));
        for now in [299, 598] {
            assert_eq!(tokens.use_token("x.1", at(now)), Some("a".into()));
        }
        assert_eq!(tokens.use_token("x.1", at(898)), None);
        assert_eq!(tokens.use_token("x.2", at(0)), None);
    }

    #[test]
    fn revoked_tokens_are_refused() {
        let tokens = Tokens::new(TTL);
        for (user, token) in [("a", "x.1"), ("a", "y.2"), ("b", "z.3")] {
            tokens.grant(user.into(), token.to_owned(), at(0));
        }
        tokens.revoke(Some(&"a".into()));
        let users = ["x.1", "y.2", "z.3"].map(|token| tokens.use_token(token, at(1)));
        assert_eq!(users, [None, None, Some("b".into())]);
        tokens.revoke(None);
        assert_eq!(tokens.use_token("z.3", at(1)), None);
    }

    #[test]
    fn expired_tokens_are_removed_from_memory() {
        let tokens = Tokens::new(TTL);
        for n in 0..100_000 {
            tokens.grant("a".into(), format!("x.{n}"), at(n));
        }
        assert!(tokens.granted.read().unwrap().by_text.len() <= SWEEP_MIN);
    }
}
