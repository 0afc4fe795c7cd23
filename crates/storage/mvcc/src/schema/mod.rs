//! etcd's schema for the data file: its buckets and the format of their rows. The `key` bucket is covered separately by
//! [`crate::RevKey`] and [`crate::Record`], and docs/reference/files.md describes all buckets.
//!
//! The functions that read accept any [`Rows`], so they work both on the [`Backend`] of a running store and on a
//! snapshot of an offline data file. A row that etcd could not have written is reported as [`Error::Corrupt`].

mod cluster;
mod json;
mod lease;
mod meta;
mod storage_version;

use api::version::Version;
use bytes::Bytes;

use crate::{Backend, Error};

pub use cluster::{
    Alarm, Downgrade, Member, alarms, auth_enabled, cluster_version, delete_alarm, delete_member, downgrade,
    forget_removed_member, member_id_text, members, put_alarm, put_auth_enabled, put_cluster_version,
    put_downgrade, put_member, removed_members,
};
pub use json::push_go_string;
pub use lease::{Lease, delete_lease, leases, put_lease};
pub(crate) use meta::{CONSISTENT_INDEX, FINISHED_COMPACT, SCHEDULED_COMPACT, TERM};
pub use meta::{
    Compactions, ConfState, compactions, conf_state, consistent_index, encode_conf_state, put_conf_state,
};
pub(crate) use storage_version::STORAGE_VERSION;
pub use storage_version::{
    UnsupportedVersion, migrate, migration, put_storage_version, storage_version, stored_version,
};

/// All revisions of all keys.
pub const KEY: &str = "key";
/// The bucket for the index and term of the last applied raft entry, the raft configuration, the storage version and
/// the progress of compactions.
pub const META: &str = "meta";
/// Leases.
pub const LEASE: &str = "lease";
/// Active alarms.
pub const ALARM: &str = "alarm";
/// The bucket for the cluster version and the state of any downgrade.
pub const CLUSTER: &str = "cluster";
/// Members.
pub const MEMBERS: &str = "members";
/// The IDs of removed members. They can never join again.
pub const MEMBERS_REMOVED: &str = "members_removed";
/// Whether authentication is enabled, and its revision.
pub const AUTH: &str = "auth";
/// Users.
pub const AUTH_USERS: &str = "authUsers";
/// Roles.
pub const AUTH_ROLES: &str = "authRoles";

/// All buckets. A member creates them at its first start.
pub const BUCKETS: [&str; 10] = [
    KEY,
    META,
    LEASE,
    ALARM,
    CLUSTER,
    MEMBERS,
    MEMBERS_REMOVED,
    AUTH,
    AUTH_USERS,
    AUTH_ROLES,
];

/// Gives access to the rows of a data file.
pub trait Rows {
    /// The value of a row.
    fn row(&self, bucket: &'static str, key: &[u8]) -> Result<Option<Bytes>, Error>;
    /// All rows of a bucket, in ascending order.
    fn rows(&self, bucket: &'static str) -> Result<Vec<(Bytes, Bytes)>, Error>;
}

impl Rows for Backend {
    fn row(&self, bucket: &'static str, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.get(bucket, key)
    }

    fn rows(&self, bucket: &'static str) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.scan(bucket)
    }
}

impl Rows for bbolt::Snapshot {
    fn row(&self, bucket: &'static str, key: &[u8]) -> Result<Option<Bytes>, Error> {
        Ok(self.get(bucket.as_bytes(), key, bbolt::Wait::Block)?)
    }

    fn rows(&self, bucket: &'static str) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let mut cursor = self.cursor(bucket.as_bytes(), bbolt::Wait::Block)?;
        let mut rows = Vec::new();
        let mut row = cursor.first()?;
        while let Some(found) = row {
            rows.push(found);
            row = cursor.next()?;
        }
        Ok(rows)
    }
}

/// Decodes a row that holds one big-endian number.
fn decode_u64(bucket: &'static str, key: &[u8], value: &[u8]) -> Result<u64, Error> {
    let bytes = value
        .try_into()
        .map_err(|_| Error::corrupt(bucket, key, "a number has 8 bytes"))?;
    Ok(u64::from_be_bytes(bytes))
}

/// Reads a row that holds a version as text.
fn version_row(rows: &impl Rows, bucket: &'static str, key: &[u8]) -> Result<Option<Version>, Error> {
    let Some(value) = rows.row(bucket, key)? else {
        return Ok(None);
    };
    let text = std::str::from_utf8(&value).unwrap_or_default();
    text.parse()
        .map(Some)
        .map_err(|_| Error::corrupt(bucket, key, "not a version"))
}
