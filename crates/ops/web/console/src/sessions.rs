//! Keeps track of session tokens and editing tokens.
//!
//! These tokens live only in this member's memory, and no other part of the server accepts them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;

const IDLE_MAX: Duration = Duration::from_secs(30 * 60);
pub(crate) const SESSION_MAX: Duration = Duration::from_secs(8 * 60 * 60);
pub(crate) const EDITING_MAX: Duration = Duration::from_secs(15 * 60);
const TOKENS_MAX: usize = 4096;
/// A limit per user keeps one user from evicting everyone else's tokens.
const TOKENS_PER_USER_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct Sessions {
    pub signed_in: Tokens,
    pub editing: Tokens,
}

/// What a token stands for.
#[derive(Clone)]
pub(crate) struct Grant {
    /// The user to whom the token was issued, or `None` while authentication is off.
    pub user: Option<Arc<str>>,
    /// The value that the token is tied to. The token becomes invalid when this value changes. A session token is tied
    /// to the user's password hash, and an editing token to the session token.
    pub basis: Bytes,
    used: Instant,
    ends: Instant,
}

impl Grant {
    /// The time until the token expires, assuming that it isn't used again.
    pub fn remaining(&self, now: Instant) -> Duration {
        self.ends.min(self.used + IDLE_MAX).saturating_duration_since(now)
    }
}

#[derive(Default)]
pub(crate) struct Tokens(HashMap<String, Grant>);

impl Tokens {
    /// Issues a new token. If a limit has been reached, the least recently used token is revoked to make room.
    pub fn grant(
        &mut self,
        user: Option<Arc<str>>,
        basis: Bytes,
        lifetime: Duration,
        now: Instant,
    ) -> String {
        self.0.retain(|_, grant| !grant.remaining(now).is_zero());
        let is_at_user_limit =
            self.0.values().filter(|grant| grant.user == user).count() >= TOKENS_PER_USER_MAX;
        if is_at_user_limit || self.0.len() >= TOKENS_MAX {
            let candidates = self
                .0
                .iter()
                .filter(|(_, grant)| !is_at_user_limit || grant.user == user);
            if let Some((token, _)) = candidates.min_by_key(|(_, grant)| grant.used) {
                self.revoke(&token.clone());
            }
        }
        let token = random_token();
        self.0.insert(
            token.clone(),
            Grant {
                user,
                basis,
                used: now,
                ends: now + lifetime,
            },
        );
        token
    }

    /// Looks up what a token grants, unless it has expired. If `extends` is set, the token's idle timeout starts again.
    pub fn find(&mut self, token: &str, extends: bool, now: Instant) -> Option<Grant> {
        let grant = self
            .0
            .get_mut(token)
            .filter(|grant| !grant.remaining(now).is_zero())?;
        if extends {
            grant.used = now;
        }
        Some(grant.clone())
    }

    pub fn revoke(&mut self, token: &str) {
        self.0.remove(token);
    }
}

/// 192 random bits in base64url.
pub fn random_token() -> String {
    let mut bytes = [0; 24];
    aws_lc_rs::rand::fill(&mut bytes)
        .expect("the generator ends the process itself if the system has no randomness");
    URL_SAFE_NO_PAD.encode(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_expires_when_it_is_idle_or_old() {
        for (lifetime, extends, minutes) in [
            (SESSION_MAX, false, 30),
            (SESSION_MAX, true, 480),
            (EDITING_MAX, true, 15),
        ] {
            let mut tokens = Tokens::default();
            let start = Instant::now();
            let token = tokens.grant(None, Bytes::new(), lifetime, start);
            let at = |minute: u64| start + Duration::from_secs(60 * minute);
            assert_eq!(
                (0..1000).find(|minute| tokens.find(&token, extends, at(*minute)).is_none()),
                Some(minutes)
            );
            assert!(tokens.find(&token, true, at(minutes)).is_none());
        }
    }

    #[test]
    fn a_user_displaces_only_its_own_tokens() {
        let mut tokens = Tokens::default();
        let start = Instant::now();
        let token = tokens.grant(Some("root".into()), Bytes::new(), SESSION_MAX, start);
        for _ in 0..=TOKENS_MAX {
            tokens.grant(
                Some("eve".into()),
                Bytes::new(),
                SESSION_MAX,
                start + Duration::from_secs(60),
            );
        }
        assert!(tokens.find(&token, false, start).is_some());
        assert_eq!(tokens.0.len(), TOKENS_PER_USER_MAX + 1);
    }
}
