//! The threads and files with which the crates in `ops` run beside a member.
//!
//! `backups` takes scheduled backups and archives the log, `auto_cluster` forms and resizes the cluster, and `fencing` stops
//! the writes of a cluster that was replaced. `repair` replaces a damaged data file. `auditor` records who changed what,
//! `usage_host` counts space and traffic, and `replica_downloads` keeps a slow read replica from holding up the writes.

pub(crate) mod auditor;
pub(crate) mod auto_cluster;
pub(crate) mod backups;
pub(crate) mod fencing;
pub(crate) mod repair;
pub(crate) mod replica_downloads;
pub(crate) mod usage_host;
