//! The log archive: committed entries of the raft log in `<cluster ID>/log/` of a target.
//!
//! A *chain* is a series of log files that begins at a backup. A member continues a chain only if its own WAL has the
//! last entry of that chain, so a chain has one history and no gap. After a gap or a fork, a new chain begins.

pub(crate) mod entries;
pub(crate) mod format;
pub(crate) mod name;
mod store;
