//! The files that a member keeps beside etcd's, and that etcd ignores. `docs/reference/files.md` lists them.

pub(crate) mod index_checkpoints;
pub(crate) mod journal_marker;
pub(crate) mod limits_file;
