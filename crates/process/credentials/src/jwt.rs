//! JSON Web Tokens with etcd's claims (server/auth/jwt.go).
//!
//! The signing method always comes from the member's flags, and a token whose `alg` header names another method is
//! rejected. Trusting that header would let an attacker forge tokens.

use api::auth::Claims;
use aws_lc_rs::digest;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Map, Value, json};

use crate::key::{Key, Method, SignError};

/// The name of the claim for [`Claims::binding`].
const BINDING: &str = "x-mainstay-binding";
/// Mainstay 1.2 has used this name, and another format.
const OLD_BINDING: &str = "x-mainstay";

/// Signs and verifies tokens with one key.
pub struct Jwt {
    pub method: &'static Method,
    pub key: Key,
    /// The lifetime of a token.
    pub ttl_nanos: i64,
}

/// The reason why a token is invalid. Where etcd's JWT library (golang-jwt) makes the same check, we use its error
/// message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("token is malformed: token contains an invalid number of segments")]
    Segments,
    #[error("token is malformed: could not base64 decode {0}")]
    Base64(&'static str),
    #[error("token is malformed: could not JSON decode {0}")]
    Json(&'static str),
    #[error("token is unverifiable: error while executing keyfunc: invalid signing method")]
    Method,
    #[error("token signature is invalid")]
    Signature,
    #[error("token has invalid claims: token is expired")]
    Expired,
    #[error("token has invalid claims: token is not valid yet")]
    NotYet,
    #[error("token has invalid claims: {0} is invalid")]
    Claim(&'static str),
}

impl Jwt {
    /// Signs a token that expires after the configured lifetime.
    pub fn sign(&self, claims: &Claims, unix_ms: u64) -> Result<String, SignError> {
        let now = i64::try_from(unix_ms)
            .unwrap_or(i64::MAX)
            .saturating_mul(1_000_000);
        let expires = now.saturating_add(self.ttl_nanos).div_euclid(1_000_000_000);
        let header = json!({"alg": self.method.name, "typ": "JWT"});
        // List the claims in Go's alphabetical order, so the token is the same whether or not `serde_json` sorts keys.
        let mut payload = json!({"exp": expires, "revision": claims.revision, "username": claims.user});
        if let Some(binding) = &claims.binding {
            payload[BINDING] = binding.as_str().into();
        }
        let encode = |value: Value| URL_SAFE_NO_PAD.encode(value.to_string());
        let signed = format!("{}.{}", encode(header), encode(payload));
        let signature = self.key.sign(signed.as_bytes())?;
        Ok(format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    /// Checks a token, and returns its claims.
    pub fn verify(&self, token: &str, unix_ms: u64) -> Result<Claims, Refusal> {
        let (signed, signature) = token.rsplit_once('.').ok_or(Refusal::Segments)?;
        let (header, payload) = signed.split_once('.').ok_or(Refusal::Segments)?;
        if payload.contains('.') {
            return Err(Refusal::Segments);
        }
        let header = object(header, "header")?;
        if header.get("alg").and_then(Value::as_str) != Some(self.method.name) {
            return Err(Refusal::Method);
        }
        let signature = decode(signature, "signature")?;
        if !self.key.has_signed(signed.as_bytes(), &signature) {
            return Err(Refusal::Signature);
        }
        let payload = object(payload, "claim")?;
        check_times(&payload, unix_ms)?;
        let user = payload.get("username").and_then(Value::as_str);
        let revision = payload.get("revision").and_then(whole);
        Ok(Claims {
            user: user.ok_or(Refusal::Claim("username"))?.to_owned(),
            revision: revision.ok_or(Refusal::Claim("revision"))?,
            binding: payload
                .get(BINDING)
                .or(payload.get(OLD_BINDING))
                .and_then(Value::as_str)
                .map(str::to_owned),
        })
    }
}

fn decode(segment: &str, what: &'static str) -> Result<Vec<u8>, Refusal> {
    URL_SAFE_NO_PAD.decode(segment).map_err(|_| Refusal::Base64(what))
}

fn object(segment: &str, what: &'static str) -> Result<Map<String, Value>, Refusal> {
    serde_json::from_slice(&decode(segment, what)?).map_err(|_| Refusal::Json(what))
}

/// Converts a JSON number to an integer, as Go does. Issuers other than etcd may write `7.0`.
fn whole(value: &Value) -> Option<u64> {
    value
        .as_u64()
        .or_else(|| value.as_f64().map(|number| number as u64))
}

/// Checks the `nbf` and `exp` claims. As in golang-jwt, both are optional, and operators rely on that to give programs
/// tokens that never expire.
fn check_times(payload: &Map<String, Value>, unix_ms: u64) -> Result<(), Refusal> {
    let time = |name: &'static str| match payload.get(name) {
        None => Ok(None),
        Some(value) => match value.as_f64() {
            Some(0.0) => Ok(None),
            Some(seconds) => Ok(Some(seconds.trunc())),
            None => Err(Refusal::Claim(name)),
        },
    };
    let now = unix_ms as f64 / 1000.0;
    if time("exp")?.is_some_and(|expires| now >= expires) {
        return Err(Refusal::Expired);
    }
    if time("nbf")?.is_some_and(|begins| now < begins) {
        return Err(Refusal::NotYet);
    }
    Ok(())
}

/// Identifies a token in the server log, without revealing it (etcd: redactToken).
pub fn fingerprint(token: &str) -> String {
    let sum = digest::digest(&digest::SHA256, token.as_bytes());
    gocompat::hex(&sum.as_ref()[..6])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::{self, KeyFile};

    const NOW: u64 = 1_800_000_000_500;

    fn hmac(ttl_nanos: i64) -> Jwt {
        let method = key::method("HS256").unwrap();
        let secret = KeyFile {
            path: String::new(),
            bytes: b"secret".to_vec(),
        };
        let key = Key::read(method, Some(secret), None).unwrap();
        Jwt {
            method,
            key,
            ttl_nanos,
        }
    }

    fn signed(header: &str, payload: &str) -> String {
        let encode = |text: &str| URL_SAFE_NO_PAD.encode(text);
        let text = format!("{}.{}", encode(header), encode(payload));
        let signature = hmac(0).key.sign(text.as_bytes()).unwrap();
        format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature))
    }

    #[test]
    fn a_token_is_valid_until_it_expires() {
        let jwt = hmac(2_000_000_000);
        let claims = Claims {
            user: "alice".to_owned(),
            revision: u64::MAX,
            binding: Some("abc".to_owned()),
        };
        let token = jwt.sign(&claims, NOW).unwrap();
        assert_eq!(jwt.verify(&token, NOW), Ok(claims.clone()));
        assert_eq!(jwt.verify(&token, NOW + 1_499), Ok(claims.clone()));
        assert_eq!(jwt.verify(&token, NOW + 1_500), Err(Refusal::Expired));
        let longest = hmac(i64::MAX).sign(&claims, u64::MAX).unwrap();
        assert_eq!(jwt.verify(&longest, NOW), Ok(claims));
    }

    #[test]
    fn claims_are_decoded_as_in_go() {
        let header = r#"{"typ":"JWT","alg":"HS256"}"#;
        let alice = |revision| {
            Ok(Claims {
                user: "alice".to_owned(),
                revision,
                binding: None,
            })
        };
        for (payload, expected) in [
            (r#"{"username":"alice","revision":7}"#, alice(7)),
            (r#"{"username":"alice","revision":7.9,"exp":0}"#, alice(7)),
            (r#"{"username":"alice","revision":-1,"nbf":1800000000}"#, alice(0)),
            (
                r#"{"username":"alice","revision":7,"nbf":1800000001}"#,
                Err(Refusal::NotYet),
            ),
            (
                r#"{"username":"alice","revision":7,"exp":1800000000}"#,
                Err(Refusal::Expired),
            ),
            (
                r#"{"username":"alice","revision":7,"exp":"later"}"#,
                Err(Refusal::Claim("exp")),
            ),
            (
                r#"{"username":"alice","revision":"7"}"#,
                Err(Refusal::Claim("revision")),
            ),
            (r#"{"username":"alice"}"#, Err(Refusal::Claim("revision"))),
            (r#"{"revision":7}"#, Err(Refusal::Claim("username"))),
            ("[]", Err(Refusal::Json("claim"))),
        ] {
            assert_eq!(
                hmac(0).verify(&signed(header, payload), NOW),
                expected,
                "{payload}"
            );
        }
    }

    #[test]
    fn a_token_cannot_choose_its_signing_method() {
        let payload = r#"{"username":"root","revision":1}"#;
        for header in [
            r#"{"alg":"none"}"#,
            r#"{"alg":"HS512"}"#,
            r#"{"alg":"hs256"}"#,
            "{}",
        ] {
            assert_eq!(
                hmac(0).verify(&signed(header, payload), NOW),
                Err(Refusal::Method),
                "{header}"
            );
        }
        let good = signed(r#"{"alg":"HS256"}"#, payload);
        assert!(hmac(0).verify(&good, NOW).is_ok());
        let unsigned = &good[..=good.rfind('.').unwrap()];
        assert_eq!(hmac(0).verify(unsigned, NOW), Err(Refusal::Signature));
    }

    #[test]
    fn malformed_tokens_are_rejected() {
        for (text, refusal) in [
            ("", Refusal::Segments),
            ("a.b", Refusal::Segments),
            ("a.b.c.d", Refusal::Segments),
            ("ä.b.c", Refusal::Base64("header")),
            ("e30=.b.c", Refusal::Base64("header")),
            ("YQ.b.c", Refusal::Json("header")),
        ] {
            assert_eq!(hmac(0).verify(text, NOW), Err(refusal), "{text}");
        }
    }

    #[test]
    fn the_fingerprint_is_the_same_as_in_etcd() {
        // The expected value is the start of the output of `printf %s token | sha256sum`.
        assert_eq!(fingerprint("token"), "3c469e9d6c58");
    }
}
