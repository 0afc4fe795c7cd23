//! The log archive: committed Raft entries, stored in `<cluster ID>/log/` in the target.
//!
//! A *chain* is a series of log files that starts at a full backup. A member only continues a chain if its own WAL has
//! the chain's last entry, so each chain holds a single history without gaps. After a gap or a fork, the members start
//! a new chain.
//!
//! `format` defines the contents of a log file and `name` its name. `store` uploads and downloads the files, and
//! `entries` reads a chain back as one sequence.

pub(crate) mod entries;
pub(crate) mod format;
pub(crate) mod name;
mod store;
