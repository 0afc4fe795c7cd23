//! Tests signed tokens for every signing method against golden tokens, which were generated with golang-jwt v5.3.1 in
//! the same way as etcd generates its tokens. The golden tokens all have the same claims.

#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::sync::{Arc, Mutex};

use api::auth::{Claims, Secrets};
use api::error::{AUTH_FAILED, Code};
use credentials::{Error, Settings};
use gocompat::log::{Log, LogLine};

/// The time at which the golden tokens expire.
const EXPIRES_S: u64 = 4_102_444_800;

/// Each JWT signing method, with the file names of its private key and its public key.
const METHODS: [(&str, &str, &str); 13] = [
    ("RS256", "rsa.key", "rsa.pub"),
    ("RS384", "rsa-pkcs8.key", "rsa-pkcs1.pub"),
    ("RS512", "rsa.key", "rsa.crt"),
    ("PS256", "rsa.key", "rsa.pub"),
    ("PS384", "rsa-pkcs8.key", "rsa-pkcs1.pub"),
    ("PS512", "rsa.key", "rsa.crt"),
    ("ES256", "ec256.key", "ec256.pub"),
    ("ES384", "ec384.key", "ec384.pub"),
    ("ES512", "ec512.key", "ec512.pub"),
    ("EdDSA", "ed.key", "ed.pub"),
    ("HS256", "hmac.key", "hmac.key"),
    ("HS384", "hmac.key", "hmac.key"),
    ("HS512", "hmac.key", "hmac.key"),
];

#[derive(Default)]
struct Lines(Mutex<Vec<LogLine>>);

impl Log for Lines {
    fn log(&self, line: LogLine) {
        self.0.lock().unwrap().push(line);
    }
}

impl Lines {
    fn text(&self) -> String {
        let lines = self.0.lock().unwrap();
        let lines = lines
            .iter()
            .map(|line| format!("{} {:?}\n", line.msg, line.fields));
        lines.collect()
    }
}

fn open(auth_token: &str, log: &Arc<Lines>) -> Result<Arc<dyn Secrets>, Error> {
    let settings = Settings {
        auth_token,
        bcrypt_cost: 4,
    };
    // Set the clock so that new tokens, with the default lifetime of five minutes, expire at the same time as the
    // golden tokens.
    credentials::open(settings, || (EXPIRES_S - 300) * 1000, log.clone())
}

fn golden(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(name);
    path.display().to_string()
}

fn alice() -> Claims {
    Claims {
        user: "alice".to_owned(),
        revision: 7,
        binding: None,
    }
}

/// The golden token of a method.
fn token_of_go(method: &str) -> String {
    let all = std::fs::read_to_string(golden("tokens")).unwrap();
    let found = all
        .lines()
        .find_map(|line| line.strip_prefix(&format!("{method} ")));
    found.unwrap().to_owned()
}

#[test]
fn tokens_of_go_are_valid_with_either_key() {
    let log = Arc::new(Lines::default());
    for (method, private, public) in METHODS {
        let token = token_of_go(method);
        let mut options = vec![format!("priv-key={}", golden(private))];
        if !method.starts_with("HS") {
            options.push(format!("pub-key={}", golden(public)));
            options.push(options.join(","));
        }
        for keys in options {
            let secrets = open(&format!("jwt,{keys},sign-method={method}"), &log).unwrap();
            assert_eq!(secrets.verify(&token), Some(alice()), "{method} {keys}");
            let mut forged = token.clone().into_bytes();
            let at = token.rfind('.').unwrap() + 1;
            forged[at] = if forged[at] == b'A' { b'B' } else { b'A' };
            let forged = String::from_utf8(forged).unwrap();
            assert_eq!(secrets.verify(&forged), None, "{method} {keys}");
        }
    }
}

/// PS and ES signatures are randomized, but all other tokens must be byte-identical to Go's.
#[test]
fn signed_tokens_are_the_same_as_those_of_go() {
    let log = Arc::new(Lines::default());
    for (method, private, public) in METHODS {
        let signer = format!("jwt,priv-key={},sign-method={method}", golden(private));
        let signer = open(&signer, &log).unwrap();
        let token = signer.sign(&alice()).unwrap();
        if !method.starts_with("PS") && !method.starts_with("ES") {
            assert_eq!(token, token_of_go(method), "{method}");
        }
        let option = if method.starts_with("HS") {
            "priv-key"
        } else {
            "pub-key"
        };
        let checker = format!("jwt,{option}={},sign-method={method}", golden(public));
        let checker = open(&checker, &log).unwrap();
        assert_eq!(checker.verify(&token), Some(alice()), "{method}");
        assert!(!log.text().contains(&token), "{}", log.text());
    }
    assert!(log.text().contains("token-fingerprint"), "{}", log.text());
}

#[test]
fn a_member_with_only_a_public_key_cannot_sign() {
    let text = format!("jwt,pub-key={},sign-method=RS256", golden("rsa.pub"));
    let secrets = open(&text, &Arc::default()).unwrap();
    let error = secrets.sign(&alice()).unwrap_err();
    assert_eq!(
        (error.code, error.message.as_ref()),
        (
            Code::Unknown,
            "auth: token signing attempted with verify-only key"
        )
    );
}

#[test]
fn tokens_expire_after_the_configured_lifetime() {
    let text = format!("jwt,priv-key={},sign-method=HS256,ttl=1h", golden("hmac.key"));
    let hour = open(&text, &Arc::default()).unwrap();
    let token = hour.sign(&alice()).unwrap();
    let later = |unix_ms: fn() -> u64| {
        let settings = Settings {
            auth_token: &text,
            bcrypt_cost: 4,
        };
        let secrets = credentials::open(settings, unix_ms, Arc::new(Lines::default()));
        secrets.unwrap().verify(&token)
    };
    assert_eq!(later(|| (EXPIRES_S + 3_299) * 1000), Some(alice()));
    assert_eq!(later(|| (EXPIRES_S + 3_300) * 1000), None);
}

#[test]
fn wrong_settings_are_refused_with_the_errors_of_etcd() {
    let at = |name: &str| golden(name);
    let (rsa, other) = (at("rsa.key"), at("rsa-1024.pub"));
    let (ec, ec_384) = (at("ec256.key"), at("ec384.pub"));
    let empty = tempfile::NamedTempFile::new().unwrap();
    let empty = empty.path().display();
    let options = "auth: invalid auth options";
    for (text, error, logged) in [
        ("x".to_owned(), options, "unknown token type"),
        ("simple,".to_owned(), options, "invalid token option"),
        ("jwt,ttl".to_owned(), options, "invalid token option"),
        ("jwt,ttl=1=2".to_owned(), options, "invalid token option"),
        ("jwt,ttl=1s,ttl=2s".to_owned(), options, "duplicate-parameter"),
        ("jwt".to_owned(), options, "auth: invalid auth signature method"),
        (
            "jwt,sign-method=none".to_owned(),
            options,
            "auth: invalid auth signature method",
        ),
        (
            "jwt,sign-method=HS256,ttl=5".to_owned(),
            options,
            "time: invalid duration",
        ),
        (
            "jwt,sign-method=HS256,priv-key=/nope".to_owned(),
            options,
            "problem loading JWT options",
        ),
        ("jwt,sign-method=HS256".to_owned(), "auth: missing key data", ""),
        (
            format!("jwt,sign-method=HS256,pub-key={rsa}"),
            "auth: missing key data",
            "",
        ),
        (
            format!("jwt,sign-method=EdDSA,priv-key={empty}"),
            "auth: missing key data",
            "",
        ),
        (
            "jwt,sign-method=RS256,x=y".to_owned(),
            "auth: missing key data",
            "unknown JWT options",
        ),
        (
            format!(
                "jwt,sign-method=ES256,priv-key={ec},pub-key={}",
                at("ec-other.pub")
            ),
            "auth: public and private keys don't match",
            "",
        ),
        (
            format!("jwt,sign-method=ES384,priv-key={ec},pub-key={ec_384}"),
            "no private key for sign-method=ES384, which takes a key on the curve P-384",
            "",
        ),
        (
            format!("jwt,sign-method=RS256,pub-key={other}"),
            "no public key for sign-method=RS256, which takes an RSA key of 2048",
            "",
        ),
        (
            format!("jwt,sign-method=EdDSA,pub-key={}", at("ec256.pub")),
            "no public key for sign-method=EdDSA",
            "",
        ),
        (
            format!("jwt,sign-method=RS256,priv-key={}", at("tokens")),
            "no private key for sign-method=RS256",
            "",
        ),
    ] {
        let log = Arc::new(Lines::default());
        let refused = open(&text, &log).map(|_| ()).unwrap_err().to_string();
        assert!(refused.contains(error), "{text}: {refused}");
        assert!(log.text().contains(logged), "{text}: {}", log.text());
    }
}

#[test]
fn simple_tokens_have_a_random_prefix_and_no_signature() {
    let log = Arc::new(Lines::default());
    let simple = open("simple", &log).unwrap();
    assert_eq!(simple.token_prefix().map(|prefix| prefix.len()), Some(16));
    assert!(
        log.text()
            .contains("simple token is not cryptographically signed")
    );
    let none = open("", &log).unwrap();
    assert_eq!(none.token_prefix(), None);
    for secrets in [simple, none] {
        assert_eq!(secrets.sign(&alice()), Err(AUTH_FAILED));
        assert_eq!(secrets.verify(&token_of_go("HS256")), None);
        let hash = secrets.hash_password("secret").unwrap();
        assert!(secrets.is_password("secret", hash.as_bytes()));
    }
}

#[test]
fn a_flood_of_refused_tokens_logs_one_line_per_second_without_the_token() {
    let log = Arc::new(Lines::default());
    let secrets = open("simple", &log).unwrap();
    for _ in 0..100 {
        secrets.on_refused("token");
    }
    let text = log.text();
    let refusals: Vec<&str> = text.lines().filter(|line| line.starts_with("invalid")).collect();
    let expected = "invalid auth token [(\"token-fingerprint\", Text(\"3c469e9d6c58\"))]";
    assert_eq!(refusals, [expected]);
}
