//! The files that a member keeps beside etcd's, and that etcd ignores. `docs/reference/files.md` lists them.
//!
//! `index_checkpoints` saves the key index for a fast restart, `journal_marker` says that the directory is the cache of a
//! journal, and `limits_file` follows `--limits-file`. The files that say why a member mustn't serve belong to the `doubts`
//! crate, because the recovery tools read them too.

pub(crate) mod index_checkpoints;
pub(crate) mod journal_marker;
pub(crate) mod limits_file;
