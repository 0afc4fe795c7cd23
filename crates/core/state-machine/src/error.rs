//! The errors after which a member must stop. If it skipped an entry, it would differ from the other members forever.
//! Errors of clients are a `Status` in the reply instead.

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
        /// The number of the first unknown field; 0 if there is none.
        field: u32,
    },
    /// A v2 request that is not one of the two that etcd 3.5 writes for itself.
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
    /// A membership change of the second format, which no etcd writes.
    #[error(
        "entry {index}: configuration changes of the second form are not supported by any etcd; the log is not etcd's"
    )]
    ConfChangeV2 { index: LogIndex },
    /// A membership change with a wrong context.
    #[error("entry {index}: configuration change of member {node_id:x}: {reason}")]
    ConfChange {
        index: LogIndex,
        node_id: MemberId,
        reason: String,
    },
    /// The attributes of a member that never existed.
    #[error("entry {index}: attributes of member {id:x}, which was never part of the cluster")]
    UnknownMember { index: LogIndex, id: MemberId },
    /// The cluster version is above that of this member: the data may have a format that this release cannot read.
    #[error("invalid downgrade; server version {server} is lower than determined cluster version {cluster}")]
    ClusterVersionAbove { server: Version, cluster: Version },
    /// A string that should be a version.
    #[error("entry {index}: {text:?} is not a version")]
    BadVersion { index: LogIndex, text: String },
    /// An operation of a txn failed after others had been executed. Clients cannot propose such a txn: one that keeps
    /// the value of a key which it has deleted. etcd stops at it, too.
    #[error("entry {index}: an operation failed after the txn had begun to write: {status}")]
    PartialTxn {
        index: LogIndex,
        status: api::error::Status,
    },
    /// A password that is not hashed, as before etcd 3.5. Each member would store another hash of it.
    #[error(
        "entry {index}: {what} has a password that is not hashed, as releases before etcd 3.5 wrote it; start this \
         directory with etcd until a snapshot lies behind the entry"
    )]
    PlainPassword { index: LogIndex, what: &'static str },
    /// The v2 store document of a snapshot file does not decode.
    #[error("v2 store document: {0}")]
    V2Store(String),
}
