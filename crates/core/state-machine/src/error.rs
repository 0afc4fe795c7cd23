//! Fatal errors, after which a member must stop. Skipping an entry is not an option, because the member would then
//! differ from the others forever. Errors caused by clients are returned as a `Status` in the reply instead.

use api::version::Version;
use types::{LogIndex, MemberId};

/// An entry or a stored state that cannot be applied. The member stops and leaves its files as they are.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)]
pub enum Error {
    /// The store has failed: the data file cannot be read, or a row does not decode.
    #[error("store: {0}")]
    Store(#[from] mvcc::Error),
    /// The entry has data that no release of etcd writes. The WAL is damaged, or comes from a newer release.
    #[error(
        "entry {index}: the data is not a known request ({reason}); the log is damaged or from a newer release"
    )]
    Undecodable { index: LogIndex, reason: String },
    /// An entry that decodes, but has no request that this release knows.
    #[error(
        "entry {index}: unknown request (field {field}); a newer release wrote this log, run that release"
    )]
    UnknownRequest {
        index: LogIndex,
        /// The number of the last unknown field, or 0 if none was recorded.
        field: u32,
    },
    /// A v2 request other than the internal ones that etcd 3.5 writes for itself.
    #[error(
        "entry {index}: v2 request {method} {path:?} is not supported; delete all v2 keys with etcd 3.5, and then restart it once with --snapshot-count=1"
    )]
    V2Request {
        index: LogIndex,
        method: String,
        path: String,
    },
    /// The request has no ID, neither in its own field nor in a header.
    #[error("entry {index}: the request has no header")]
    NoHeader { index: LogIndex },
    /// A membership change in raft's `ConfChangeV2` format, which etcd never writes.
    #[error(
        "entry {index}: configuration changes of the second form are not supported by any etcd; the log is not etcd's"
    )]
    ConfChangeV2 { index: LogIndex },
    /// A membership change whose type or JSON context is invalid.
    #[error("entry {index}: configuration change of member {node_id:x}: {reason}")]
    ConfChange {
        index: LogIndex,
        node_id: MemberId,
        reason: String,
    },
    /// The entry sets the attributes of a member that was never part of the cluster.
    #[error(
        "entry {index}: attributes of member {id:x}, which was never part of the cluster. If \
             the cluster has ever run with another --max-learners, see docs/reference/limits.md"
    )]
    UnknownMember { index: LogIndex, id: MemberId },
    /// The cluster version is above that of this member: the data may have a format that this release cannot read.
    #[error("invalid downgrade; server version {server} is lower than determined cluster version {cluster}")]
    ClusterVersionAbove { server: Version, cluster: Version },
    /// The entry contains a version that can't be parsed.
    #[error("entry {index}: {text:?} is not a version")]
    BadVersion { index: LogIndex, text: String },
    /// A transaction failed after it had begun to write. This happens if it deletes a key and then puts it with
    /// `ignore_value` or `ignore_lease`. Mainstay refuses to propose such a transaction, and etcd also stops when it
    /// applies one.
    #[error("entry {index}: an operation failed after the txn had begun to write: {status}")]
    PartialTxn {
        index: LogIndex,
        status: api::error::Status,
    },
    /// The entry contains a plaintext password, as written before etcd 3.5. Hashing it here would give each member a
    /// different hash.
    #[error(
        "entry {index}: {what} has a password that is not hashed, as releases before etcd 3.5 wrote it; start this \
         directory with etcd until a snapshot lies behind the entry"
    )]
    PlainPassword { index: LogIndex, what: &'static str },
    /// The v2 store document of a snapshot file does not decode.
    #[error("v2 store document: {0}")]
    V2Store(String),
}
