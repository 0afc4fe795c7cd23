//! Client configuration: endpoints, timeouts, keepalive and credentials.

use std::time::Duration;

use crate::security::Security;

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
