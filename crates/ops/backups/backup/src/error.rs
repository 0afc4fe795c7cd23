//! The crate's error type.

use std::io;
use std::path::{Path, PathBuf};

use types::LogIndex;

/// Why a backup could not be made or read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A setting or an argument is wrong. The text says what is allowed.
    #[error("{0}")]
    Settings(String),
    /// The target has failed, or has refused a request.
    #[error("cannot {action} {path}: {}", gocompat::of_system(.source))]
    Target {
        /// The operation: `list`, `read`, `write` or `delete`. If access was denied, this is the missing permission.
        action: &'static str,
        /// The URL of the file or folder.
        path: String,
        /// The error of the target.
        source: io::Error,
    },
    /// A file in the target is not as it was written.
    #[error("{path} is damaged: {reason}")]
    Damaged {
        /// The URL of the file.
        path: String,
        /// What is wrong with the file.
        reason: String,
    },
    /// A local file could not be written or read.
    #[error("cannot keep a copy of the data in {}: {}", .dir.display(), gocompat::of_system(.source))]
    WorkDir {
        /// The directory of the file.
        dir: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The member did not deliver a valid snapshot.
    #[error("cannot copy the data of the member: {0}")]
    Source(String),
    /// The member's WAL can't be read.
    #[error("cannot copy the data of the member: {0}")]
    Wal(wal::Error),
    /// None of the given private keys can decrypt the backup. Contains the public keys listed in the manifest.
    #[error("the backup is encrypted; give --backup-key-file a file with the private key of {}", .0.join(" or "))]
    NoKey(Vec<String>),
    /// A log file does not continue the backup or the log file before it.
    #[error("the history has forked: the log file {file} follows another entry {index}")]
    Fork {
        /// The index at which the two histories have different entries.
        index: LogIndex,
        /// The name of the file.
        file: String,
    },
    /// An entry is invalid, or replaying it gave a different result than it had in the cluster.
    #[error("cannot replay the raft log: {0}")]
    Replay(String),
    /// The local data file used for a replay couldn't be read or written.
    #[error("cannot use the local copy of the data: {0}")]
    Store(String),
    /// The requested moment can't be restored from the target. The message names the closest moment that can.
    #[error("{0}")]
    Unreachable(String),
}

/// The source of an [`Error::Target`] if a directory that has been used has none of our files.
#[derive(Debug, thiserror::Error)]
#[error(
    "the backup target has been used before, but has none of its files. Check that its volume is mounted. Only if you \
     emptied or replaced the target on purpose, run '{command}' on this machine"
)]
pub(crate) struct Unmarked {
    pub(crate) command: String,
}

impl From<mvcc::Error> for Error {
    fn from(error: mvcc::Error) -> Error {
        Error::Store(error.to_string())
    }
}

impl From<state_machine::Error> for Error {
    fn from(error: state_machine::Error) -> Error {
        match error {
            state_machine::Error::Store(error) => error.into(),
            error => Error::Replay(error.to_string()),
        }
    }
}

impl Error {
    /// Whether the error is caused by the target's contents, in which case a retry would fail too.
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Error::Damaged { .. } | Error::Fork { .. } | Error::Replay(_) | Error::Unreachable(_)
        )
    }

    /// What the user of a command can do about the error, or an empty string.
    pub fn advice(&self) -> &'static str {
        match self {
            _ if self.cause() == "denied" => {
                "check the credentials and their permissions: see docs/guides/backups.md"
            }
            Error::WorkDir { .. } | Error::Store(_) => "--backup-work-dir selects another directory",
            Error::Damaged { .. } => "'mainstay backup verify --all' shows which backups are intact",
            _ => "",
        }
    }

    /// A one-word cause for use as a metric label. It never includes file or host names.
    pub fn cause(&self) -> &'static str {
        match self {
            Error::Target { source, .. } if source.kind() == io::ErrorKind::PermissionDenied => "denied",
            Error::Target { source, .. } if source.get_ref().is_some_and(|inner| inner.is::<Unmarked>()) => {
                "unmarked"
            }
            Error::Target { .. } => "target",
            Error::Damaged { .. } => "read-back",
            Error::WorkDir { .. } | Error::Store(_) => "work-dir",
            Error::Source(_)
            | Error::Wal(_)
            | Error::Fork { .. }
            | Error::Replay(_)
            | Error::Unreachable(_) => "data",
            Error::Settings(_) | Error::NoKey(_) => "settings",
        }
    }

    pub(crate) fn work_dir(dir: &Path) -> impl Fn(io::Error) -> Error {
        move |source| Error::WorkDir {
            dir: dir.to_owned(),
            source,
        }
    }
}
