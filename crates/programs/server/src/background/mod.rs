//! The threads and files with which the crates in `ops` run beside a member.

pub(crate) mod auditor;
pub(crate) mod auto_cluster;
pub(crate) mod backups;
pub(crate) mod fencing;
pub(crate) mod repair;
pub(crate) mod replica_downloads;
pub(crate) mod usage_host;
