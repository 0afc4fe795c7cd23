//! Keeps track of session tokens and editing tokens, and rate-limits sign-in attempts.
//!
//! These tokens live only in this member's memory, and no other part of the server accepts them.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv6Addr};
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

const ATTEMPT_WINDOW: Duration = Duration::from_secs(60);
/// The limit on recent failed sign-in attempts for one user. It is counted separately for each client address, so that
/// an attacker on another machine can't lock the user out.
const ATTEMPTS_PER_USER_MAX: usize = 5;
const ATTEMPTS_PER_ADDRESS_MAX: usize = 30;
const ATTEMPTS_MAX: usize = 4096;

#[derive(Default)]
pub(crate) struct Sessions {
    pub signed_in: Tokens,
    pub editing: Tokens,
    pub attempts: Attempts,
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
        let has_many = self.0.values().filter(|grant| grant.user == user).count() >= TOKENS_PER_USER_MAX;
        if has_many || self.0.len() >= TOKENS_MAX {
            let candidates = self.0.iter().filter(|(_, grant)| !has_many || grant.user == user);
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

/// The recent sign-in attempts that have failed or are still in progress. For each one, we keep its time, the client's
/// network address and a hash of the user name.
#[derive(Default)]
pub(crate) struct Attempts {
    recent: VecDeque<(Instant, Option<IpAddr>, u64)>,
    hasher: RandomState,
}

impl Attempts {
    /// Counts an attempt. Returns false if it exceeds a limit.
    pub fn admit(&mut self, address: Option<IpAddr>, user: &str, now: Instant) -> bool {
        let address = address.map(network_of);
        self.recent.retain(|(at, ..)| now - *at < ATTEMPT_WINDOW);
        let user = self.hasher.hash_one(user);
        let of_address = self.recent.iter().filter(|(_, from, _)| *from == address);
        let of_user = of_address.clone().filter(|(.., name)| *name == user);
        if of_user.count() >= ATTEMPTS_PER_USER_MAX || of_address.count() >= ATTEMPTS_PER_ADDRESS_MAX {
            return false;
        }
        if self.recent.len() == ATTEMPTS_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back((now, address, user));
        true
    }

    pub fn succeeded(&mut self, address: Option<IpAddr>, user: &str) {
        let address = address.map(network_of);
        let user = self.hasher.hash_one(user);
        self.recent
            .retain(|(_, from, name)| (*from, *name) != (address, user));
    }
}

/// The address under which a client's sign-in attempts are counted. For IPv6 this is the /64 network, because a host
/// can usually choose the last 64 bits of its address.
pub(crate) fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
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
            let (mut tokens, start) = (Tokens::default(), Instant::now());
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
        let (mut tokens, start) = (Tokens::default(), Instant::now());
        let token = tokens.grant(Some("root".into()), Bytes::new(), SESSION_MAX, start);
        for _ in 0..=TOKENS_MAX {
            tokens.grant(
                Some("eve".into()),
                Bytes::new(),
                SESSION_MAX,
                start + ATTEMPT_WINDOW,
            );
        }
        assert!(tokens.find(&token, false, start).is_some());
        assert_eq!(tokens.0.len(), TOKENS_PER_USER_MAX + 1);
    }

    #[test]
    fn the_addresses_of_an_ipv6_network_share_their_attempts() {
        let (mut attempts, now) = (Attempts::default(), Instant::now());
        let mut admit = |address: String| attempts.admit(address.parse().ok(), "root", now);
        assert_eq!((0..99).filter(|n| admit(format!("2001:db8::{n}"))).count(), 5);
        assert!(admit("2001:db8:0:1::1".to_owned()));
        assert!((0..99).all(|n| admit(format!("::ffff:10.0.0.{n}"))));
    }

    #[test]
    fn attempts_are_limited_by_user_and_by_address() {
        let (mut attempts, now) = (Attempts::default(), Instant::now());
        assert_eq!((0..99).filter(|_| attempts.admit(None, "root", now)).count(), 5);
        attempts.succeeded(None, "eve");
        assert_eq!(
            (0..99)
                .filter(|n| attempts.admit(None, &n.to_string(), now))
                .count(),
            25
        );
        assert!(attempts.admit(Some([10, 0, 0, 1].into()), "root", now));
        assert!(attempts.admit(None, "root", now + ATTEMPT_WINDOW));
    }
}
