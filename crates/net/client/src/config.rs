//! Client configuration: endpoints, timeouts, keepalive and credentials.

use std::time::Duration;

use crate::security::{Security, scheme};

/// The settings of a client.
#[derive(Clone, Debug)]
pub struct Config {
    /// `host:port`, `http(s)://host:port` or `unix(s)://path`.
    pub endpoints: Vec<String>,
    /// The timeout for connecting to a single endpoint. Zero means no timeout.
    pub dial_timeout: Duration,
    /// The pings that detect a dead connection.
    pub keepalive: Keepalive,
    /// The TLS settings.
    pub security: Security,
    /// The credentials to authenticate with. With `None`, calls carry no auth token.
    pub identity: Option<Identity>,
    /// The largest response message, in bytes.
    pub receive_bytes_max: usize,
}

impl Config {
    /// Whether logging in at `url`, which a member has advertised, would expose a password or a token that the operator
    /// has only entrusted to TLS.
    pub fn would_expose_login(&self, url: &str) -> bool {
        self.identity.is_some()
            && scheme(url).0 == "http"
            && self.endpoints.iter().all(|endpoint| endpoint != url)
            && self.security.uses_tls(&self.endpoints)
    }

    /// The settings for connecting to URLs that members have advertised. They have no identity if one of those URLs
    /// [would expose it](Config::would_expose_login).
    #[must_use]
    pub fn for_advertised(&self, urls: Vec<String>) -> Config {
        let is_exposed = urls.iter().any(|url| self.would_expose_login(url));
        Config {
            endpoints: urls,
            identity: self.identity.clone().filter(|_| !is_exposed),
            ..self.clone()
        }
    }
}

/// Settings for the HTTP/2 keepalive pings that detect a dead connection.
#[derive(Clone, Copy, Debug)]
pub struct Keepalive {
    /// The interval between pings, or 0 to send none. As in grpc-go, a shorter interval than ten seconds is raised to
    /// ten seconds, because servers disconnect clients that ping too often.
    pub time: Duration,
    /// How long the response to a ping may take. The connection is closed after that.
    pub timeout: Duration,
    /// Whether to keep pinging while no call is open. Use this with care, because servers disconnect an idle client
    /// that pings too often.
    pub without_calls: bool,
}

/// The credentials that a client authenticates with.
#[derive(Clone)]
pub enum Identity {
    /// A name and a password. Each connection exchanges them for a token.
    User(String, String),
    /// A token that the client already has.
    Token(String),
}

impl std::fmt::Debug for Identity {
    /// Formats the identity without revealing the password or the token.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Identity::User(name, _) => write!(f, "user {name:?}"),
            Identity::Token(_) => f.write_str("token"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_for_tls_is_not_sent_to_a_plain_url_that_a_member_advertises() {
        for (endpoints, url, logs_in) in [
            ("https://a:1", "https://b:1", true),
            ("https://a:1", "http://127.0.0.1:1", false),
            ("https://a:1,http://b:1", "http://b:1", true),
            ("http://a:1", "http://b:1", true),
        ] {
            let config = Config {
                endpoints: endpoints.split(',').map(str::to_owned).collect(),
                dial_timeout: Duration::ZERO,
                keepalive: Keepalive {
                    time: Duration::ZERO,
                    timeout: Duration::ZERO,
                    without_calls: false,
                },
                security: Security::default(),
                identity: Some(Identity::Token("secret".into())),
                receive_bytes_max: 0,
            };
            let identity = config.for_advertised(vec![url.to_owned()]).identity;
            assert_eq!(identity.is_some(), logs_in, "{endpoints} {url}");
        }
    }
}
