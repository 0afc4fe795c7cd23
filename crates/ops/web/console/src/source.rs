//! The interface through which the console reaches the server, so that this crate doesn't depend on the server.

use std::net::IpAddr;
use std::sync::Arc;

use api::error::Status;
use api::method::Method;
use bytes::Bytes;
use gocompat::log::LogLine;
use member::MemberInfo;
use serde::Serialize;
use survey::inside::Examined;

use crate::backup_status::Backups;

/// The member that serves the console. The methods may block, and only [`Member::call`] checks permissions.
pub trait Member: Sync {
    /// The settings of the server.
    fn config(&self) -> &config::Config;

    /// IDs, the state of raft, the member list and counters.
    fn shared(&self) -> &member::Shared;

    /// The newest local view of the store. Reading it needs no quorum, so it may be stale.
    fn view(&self) -> Arc<mvcc::View>;

    /// The usage statistics by key prefix and by client.
    fn usage(&self) -> &usage_stats::Usage;

    /// The time and author of each revision.
    fn authors(&self) -> &audit::Authors;

    /// `None` without `--audit-log`.
    fn audit_log(&self) -> Option<&audit::Log>;

    /// Milliseconds since 1970.
    fn now_ms(&self) -> u64;

    /// Writes to the server log.
    fn log(&self, line: LogLine);

    /// The facts from the last run of this member's own `doctor` checks. `None` if they are too old.
    fn examined(&self) -> Option<Examined>;

    /// The cluster as this member sees it, from [`survey::inside::cluster`].
    fn cluster(&self) -> doctor::Cluster;

    /// The current values for the time series.
    fn reading(&self) -> Reading;

    /// What this member knows about saved snapshots and backups.
    fn snapshots(&self) -> Snapshots;

    /// The member's backup settings, and what it last found in the backup target. `None` if it has no target.
    ///
    /// This never waits for the target. It asks for a new listing in the background, at a limited rate.
    fn backups(&self) -> Option<Backups>;

    /// Whether the certificate that this member presents to clients is valid for `host`.
    fn has_certificate_for(&self, host: &str) -> bool;

    /// Runs a unary gRPC call, with the usual permission checks, as a user that the console has authenticated.
    ///
    /// # Errors
    /// Any error of the call. Without a leader, it fails immediately.
    fn call(&self, user: Option<Arc<str>>, method: Method, request: Bytes) -> Result<Bytes, Status>;

    /// Asks another member for the result of its [`crate::Console::report`].
    ///
    /// # Errors
    /// If it has no console, refuses, or does not respond in time.
    fn ask_peer(&self, peer: &MemberInfo, name: &str) -> Result<Bytes, PeerState>;
}

/// One sample for the time series: counters since the member started, and current values.
#[derive(Clone, Debug, Default)]
pub struct Reading {
    /// The durations of the puts, deletes and write transactions that this member's clients requested.
    pub writes: doctor::Buckets,
    /// The requests per second of this member's clients, as the Traffic page counts them.
    pub rates: usage_stats::Counts<f64>,
    /// The durations of WAL syncs, or of the rounds to a journal.
    pub wal_syncs: doctor::Buckets,
    /// The number of bytes in the data file that count towards the quota.
    pub used_bytes: u64,
    /// The number of watchers.
    pub watchers: u64,
    /// Resident memory.
    pub memory_bytes: u64,
}

/// What a member knows about saved snapshots and backups, as returned by [`Member::snapshots`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Snapshots {
    /// The number of snapshots that clients have received completely.
    pub sent: u64,
    /// The time of the newest backup in `--backup-target`.
    pub last_backup_ms: Option<u64>,
}

/// The facts about a client that come from its connection, never from a header.
#[derive(Clone, Debug, Default)]
pub struct Connection {
    /// Whether the connection is encrypted.
    pub tls: bool,
    /// The client's IP address, or `None` on a Unix socket.
    pub address: Option<IpAddr>,
    /// The common name of the verified client certificate. Only set with `--client-cert-auth`.
    pub common_name: Option<Arc<str>>,
    /// Whether a proxy may have made the connection. Its certificate is then recorded, but signs nobody in.
    pub may_be_proxy: bool,
    /// The memory budget of the connection. The server charges it for each response.
    pub memory: budget::Budget,
    /// What the member has made of the password or token in the current request.
    pub login: Option<Login>,
}

/// Credentials that the member has checked, with the code and the limits of the etcd API.
#[derive(Clone, Debug)]
pub enum Login {
    /// A password.
    Password {
        /// The name that the client has given.
        user: Arc<str>,
        /// The stored hash that the password has matched.
        hash: Result<Bytes, Status>,
    },
    /// The caller that a token stands for. A refused token stands for nobody.
    Token(::state_machine::Caller),
}

impl Connection {
    /// Whether a password on this connection is hidden from the network.
    pub(crate) fn is_private(&self) -> bool {
        self.tls
            || self
                .address
                .is_none_or(|address| address.to_canonical().is_loopback())
    }
}

/// The outcome of the last request to another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum PeerState {
    /// The member sent its report.
    Reported,
    /// The member runs etcd, or its console is off.
    NotReported,
    /// The member refuses to send key and user names, because its peer URLs don't require a certificate.
    Refused,
    /// The member did not respond.
    Unreachable,
    /// The member wasn't asked, because the members of a journal have no connections to each other.
    NoPeers,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remote_connection_is_private_only_with_tls() {
        for (address, tls, is_private) in [
            ("10.0.0.1", false, false),
            ("10.0.0.1", true, true),
            ("::ffff:127.0.0.1", false, true),
        ] {
            let connection = Connection {
                login: None,
                tls,
                address: Some(address.parse().unwrap()),
                common_name: None,
                may_be_proxy: false,
                memory: budget::Budget::default(),
            };
            assert_eq!(connection.is_private(), is_private, "{address}");
        }
    }
}
