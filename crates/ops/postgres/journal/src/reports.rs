//! What the driver reports besides the responses of the protocol.

use std::time::Duration;

use journal_protocol::{Error, Response};
use serde::Serialize;

/// Something that has happened on a member's main connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The outcome of a request.
    Response(Result<Response, Error>),
    /// A connection has been opened for the request whose response follows.
    Connected {
        /// How long that took, including the name lookup and the login.
        took: Duration,
    },
    /// Another member has probably appended a row.
    Notified {
        /// The number of the row. It is only a hint, since any role in the database can send a notification.
        row: u64,
    },
}

/// The state of the primary, for `mainstay journal status`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ServerStatus {
    /// The host and port from the URL, or the path of the Unix socket.
    pub host: String,
    /// The version of PostgreSQL, such as `15.4`.
    pub version: String,
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
    /// The setting of that name.
    pub synchronous_standby_names: String,
    /// The standbys that are connected.
    pub standbys: Vec<Standby>,
    /// The size of the journal's tables and indexes on disk.
    pub table_bytes: u64,
    /// Problems with the server's setup, each with what to do about it.
    pub warnings: Vec<String>,
    /// Like `warnings`, for problems that endanger the data or are about to stop all writes.
    pub errors: Vec<String>,
}

/// A row of `pg_stat_replication`. Unless the role is a member of `pg_read_all_stats`, it can only see the name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Standby {
    /// The standby's `application_name`.
    pub name: String,
    /// For example `streaming` or `catchup`.
    pub state: Option<String>,
    /// `sync`, `quorum`, `potential` or `async`.
    pub sync_state: Option<String>,
}
