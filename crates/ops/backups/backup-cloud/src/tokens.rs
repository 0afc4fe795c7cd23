//! Checks the credentials that come from a file or a service, before `object_store` sees them.
//!
//! The library may panic if it can't put a token into a header or a URL, or if an expiry time overflows. We make that an
//! ordinary error. The library then caches nothing, so the first request after a correction succeeds.

use std::fs::File;
use std::io::{self, Read};

use http::uri::PathAndQuery;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use serde_json::Value;

use crate::VALUE_BYTES_MAX;

/// The fields that end up in headers, in the responses of all three clouds.
const TOKEN_FIELDS: [&str; 4] = ["AccessKeyId", "SessionToken", "Token", "access_token"];
const EXPIRY_FIELDS: [&str; 2] = ["expires_in", "expires_on"];
/// Far more than any real expiry time, and far less than what overflows a clock.
const EXPIRY_SECONDS_MAX: u64 = 1 << 48;

/// A file with a token that `object_store` exchanges for AWS credentials.
pub(crate) struct TokenFile {
    path: String,
    /// Otherwise the token goes into a URL, where any character can be escaped.
    is_for_header: bool,
}

impl TokenFile {
    /// The file that is in use, if any. The order of precedence is that of [`AmazonS3Builder::build`].
    pub(crate) fn from_env() -> Option<TokenFile> {
        let builder = AmazonS3Builder::from_env();
        let get = |key| builder.get_config_value(&key);
        if get(Key::AccessKeyId).is_some() {
            return None;
        }
        if get(Key::RoleArn).is_some()
            && let Some(path) = get(Key::WebIdentityTokenFile)
        {
            return Some(TokenFile {
                path,
                is_for_header: false,
            });
        }
        let is_pod_identity = get(Key::ContainerCredentialsRelativeUri).is_none()
            && get(Key::ContainerCredentialsFullUri).is_some();
        if is_pod_identity && let Some(path) = get(Key::ContainerAuthorizationTokenFile) {
            return Some(TokenFile {
                path,
                is_for_header: true,
            });
        }
        None
    }

    /// Fails if the token is malformed. An unreadable file passes, because the library reports that itself.
    pub(crate) fn check(&self) -> io::Result<()> {
        let mut token = Vec::new();
        let _ =
            File::open(&self.path).and_then(|file| file.take(VALUE_BYTES_MAX + 1).read_to_end(&mut token));
        let is_too_long = token.len() as u64 > VALUE_BYTES_MAX;
        if is_too_long || (self.is_for_header && has_control(&token)) {
            return Err(io::Error::other(format!(
                "{} has a malformed token; make sure that it contains nothing else, not even a line break",
                self.path
            )));
        }
        Ok(())
    }
}

/// Whether the successful response to a request for `path` has credentials that the library can't handle.
pub(crate) fn is_malformed(path: &str, body: &[u8]) -> bool {
    // EC2's metadata service answers in plain text, first with a token and then with a role for the next URL.
    if path.ends_with("/latest/api/token") {
        return has_control(body);
    }
    let text = String::from_utf8_lossy(body);
    if path.ends_with("/iam/security-credentials/") {
        return PathAndQuery::try_from(format!("{path}{text}")).is_err();
    }
    if body.len() as u64 <= VALUE_BYTES_MAX
        && let Ok(json) = serde_json::from_slice::<Value>(body)
    {
        return is_malformed_json(&json);
    }
    is_malformed_xml(&text)
}

fn is_malformed_json(json: &Value) -> bool {
    let seconds_of = |value: &Value| value.as_u64().or_else(|| value.as_str()?.parse().ok());
    let mut tokens = TOKEN_FIELDS.iter().filter_map(|name| json[name].as_str());
    let mut expiries = EXPIRY_FIELDS.iter().filter_map(|name| seconds_of(&json[name]));
    tokens.any(|token| has_control(token.as_bytes())) || expiries.any(|seconds| seconds > EXPIRY_SECONDS_MAX)
}

fn is_malformed_xml(text: &str) -> bool {
    TOKEN_FIELDS
        .iter()
        .filter_map(|name| text.split_once(&format!("<{name}>"))?.1.split("</").next())
        .any(|token| quick_xml::escape::unescape(token).is_ok_and(|token| has_control(token.as_bytes())))
}

fn has_control(token: &[u8]) -> bool {
    token.iter().any(u8::is_ascii_control)
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_kind_of_response_is_checked() {
        for (path, body, flaw) in [
            ("/latest/api/token", "a@", "\n"),
            ("/latest/meta-data/iam/security-credentials/", "role@", " b"),
            ("/", "{\n\"Token\": \"a@\"}\n", "\\n"),
            ("/", r#"{"access_token": "a@"}"#, "\\u0000"),
            ("/", r#"{"expires_in": 1800@}"#, "0000000000000000"),
            ("/", r#"{"expires_on": "1800000000@"}"#, "0000000000"),
            ("/", "<A>\n<SessionToken>a&#43;@</SessionToken>\n</A>", "&#10;"),
        ] {
            let found = ["", flaw].map(|part| super::is_malformed(path, body.replace('@', part).as_bytes()));
            assert_eq!(found, [false, true], "{body}");
        }
    }
}
