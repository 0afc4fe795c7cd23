//! Fuzz targets for settings, tokens and stored values.

use std::sync::{Arc, LazyLock};

use api::auth::Secrets;
use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use console_values::{Mask, Value};
use gocompat::log::{Log, LogLine};
use types::Revision;

use crate::input::Input;

/// Fuzzes the settings parser. If the input starts with `--`, each of its lines is a flag or an environment variable.
/// Otherwise the input is a configuration file.
pub fn config(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let (mut args, mut env) = (Vec::new(), Vec::new());
    if text.starts_with("--") {
        for line in text.lines() {
            match line.split_once('=').filter(|_| line.starts_with("ETCD_")) {
                Some((name, value)) => env.push((name.to_owned(), value.to_owned())),
                None => args.push(line.to_owned()),
            }
        }
    } else {
        args.push("--config-file=file".to_owned());
    }
    let sources = config::Sources {
        args: &args,
        env: &env,
        read_file: &|_| Ok(text.to_string()),
        default_host: &|| None,
    };
    let _ = config::load(&sources, &mut Vec::new());
}

/// Fuzzes the parsers for URLs, versions, durations and retention policies, as well as Go-style string quoting. The
/// first byte of the input selects which one to run.
pub fn scalars(data: &[u8]) {
    let mut input = Input(data);
    let (kind, text) = (input.byte(), String::from_utf8_lossy(input.0));
    match kind % 6 {
        0 => _ = api::url::parse_list(&text),
        1 => _ = text.parse::<api::version::Version>(),
        2 => _ = gocompat::parse_duration(&text),
        3 => _ = backup::parse_seconds(&text),
        4 => {
            _ = text
                .split_once(' ')
                .map(|(retention, keep)| backup::Policy::parse(retention, keep))
        }
        _ => _ = gocompat::quote(input.0),
    }
}

struct NoLog;

impl Log for NoLog {
    fn log(&self, _: LogLine) {}
}

/// Fuzzes token verification. The input is either a forged token, which must be refused, or a header and claims that we
/// sign with the right key so that they reach the parser.
pub fn token(data: &[u8]) {
    const KEY_FILE: &str = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../process/credentials/tests/golden/hmac.key"
    );
    static KEY: LazyLock<hmac::Key> =
        LazyLock::new(|| hmac::Key::new(hmac::HMAC_SHA256, &std::fs::read(KEY_FILE).unwrap()));
    static SECRETS: LazyLock<Arc<dyn Secrets>> = LazyLock::new(|| {
        let settings = credentials::Settings {
            auth_token: &format!("jwt,sign-method=HS256,priv-key={KEY_FILE}"),
            bcrypt_cost: 4,
        };
        let secrets = credentials::open(settings, || 1_700_000_000_000, Arc::new(NoLog)).unwrap();
        assert!(
            secrets
                .verify(&sign(r#"{"alg":"HS256"}"#, r#"{"username":"a","revision":1}"#))
                .is_some()
        );
        secrets
    });
    fn sign(header: &str, claims: &str) -> String {
        let signed = [header, claims]
            .map(|part| URL_SAFE_NO_PAD.encode(part))
            .join(".");
        format!(
            "{signed}.{}",
            URL_SAFE_NO_PAD.encode(hmac::sign(&KEY, signed.as_bytes()))
        )
    }
    let text = String::from_utf8_lossy(data);
    match text.split_once('\n') {
        Some((header, claims)) => _ = SECRETS.verify(&sign(header, claims)),
        None => assert!(SECRETS.verify(&text).is_none()),
    }
}

/// Fuzzes the console's value viewer. The input is displayed as a stored value, and is also diffed against a copy with
/// one bit flipped.
pub fn values(data: &[u8]) {
    let mut input = Input(data);
    let key = input
        .choose(&["/a", "/registry/pods/a/b", "/registry/secrets/a/b"])
        .as_bytes();
    let changed = usize::from(input.byte());
    let mut bytes = input.0.to_vec();
    let old = Value::new(&Mask::default(), key, &bytes).with_revision(Revision(2));
    let _ = (old.label(), old.text(), old.searchable_text(), old.editable());
    if let Some(byte) = bytes.iter_mut().nth_back(changed) {
        *byte ^= 1;
        console_values::compare(&old, &Value::revealed(key, &bytes));
    }
}
