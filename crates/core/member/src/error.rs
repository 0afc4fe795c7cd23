//! The two ways in which a member fails: [`Error`] when it cannot start, and [`Fatal`] when it must stop.

use std::path::{Path, PathBuf};

use api::version::Version;

/// Like [`assert!`], but the message also tells the operator what to do.
///
/// The check stays on in release builds, where a panic ends the process, so use it only for rules that no client, peer
/// or file can break. Report bad input with an [`Error`] or a [`Fatal`].
macro_rules! invariant {
    ($holds:expr, $($rule:tt)+) => {
        assert!(
            $holds,
            "{}. This is a bug, and the member stops to protect its data. Start it again. If it stops again, replace it \
             or restore it from a snapshot, and report this message.",
            format_args!($($rule)+)
        )
    };
}
pub(crate) use invariant;

/// The advice appended to errors about damaged files. It points to `recover`, the only tool that can compare the files
/// with the other members and with the backups.
pub(crate) const REPAIR: &str = "Run 'mainstay recover --dry-run' on this machine to see what can be saved or rebuilt, before you \
                                 replace the member (mainstay rejoin)";

/// Why a member could not be opened. Each message names the file and says what to do next.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another process has locked the data directory. The caller should keep trying, and log a warning after 10 s as
    /// etcd does.
    #[error("{} is in use by another process", path.display())]
    Locked {
        /// The locked file.
        path: PathBuf,
    },
    /// The directory is intact, but this member must not open it, or the configuration cannot be used. Nothing was
    /// written. The text says why, and what to do.
    #[error("{0}")]
    Refused(String),
    /// The cluster has removed this member. Nothing was written. The text says what to do.
    #[error("{0}")]
    Removed(String),
    /// The cluster runs a newer release than this member emulates. Nothing was written.
    #[error(
        "{}: invalid downgrade; server version is lower than determined cluster version \
         (current-server-version {server}, determined-cluster-version {}.{}): run a release of the cluster's version \
         (--emulated-version), or downgrade the cluster first",
        path.display(), cluster.major, cluster.minor
    )]
    BelowCluster {
        /// The file that contains the cluster version.
        path: PathBuf,
        /// The release that this member emulates.
        server: Version,
        /// The cluster version.
        cluster: Version,
    },
    /// The directory is damaged. Nothing was overwritten.
    #[error("{}: {reason}. {REPAIR}", path.display())]
    Damaged {
        /// The damaged file.
        path: PathBuf,
        /// The damage.
        reason: String,
    },
    /// A received snapshot belongs to a different history than this member's store. The caller should report this with
    /// [`crate::ToRaft::ForeignSnapshot`].
    #[error("the snapshot has another history than the data of this member, and would overwrite that data")]
    ForeignSnapshot,
    /// A running member of a journal needs a snapshot that has all its writes, but the disk can't hold both.
    #[error(
        "the disk has no room for the journal's snapshot beside this member's outdated cache. Start the member again, and \
         it will delete the cache first"
    )]
    NoRoomForBoth,
    /// The journal's engine has failed. The text says what to do.
    #[error("{0}")]
    Journal(journal_protocol::Error),
    /// The WAL or a snapshot file cannot be read. Nothing was overwritten. The text names the file and says what to do.
    #[error("{}", with_repair(.0.to_string(), .0.is_damage()))]
    Log(wal::Error),
    /// A directory of the member cannot be created or written to.
    #[error(
        "cannot access data directory: {}: {source}; make it and let this user write to it, or choose another by --data-dir",
        path.display()
    )]
    Directory {
        /// The directory, or a file in it.
        path: PathBuf,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// The operating system refused an operation.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: std::io::Error,
    },
}

/// Why a running member must stop. It acknowledges nothing more, and its process must exit with a code other than 0.
/// The operation is never retried: after a failed sync, the content of the disk is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what}: {reason}")]
pub struct Fatal {
    /// The file or the part of the member that failed.
    pub what: String,
    /// The reason.
    pub reason: String,
}

impl Error {
    /// The error for a file that contains v2 API keys. `place` is `WAL` or `content`, to match etcd 3.6's message.
    pub(crate) fn v2_data(path: &Path, place: &str) -> Error {
        Error::Refused(format!(
            "{} has keys or writes of the v2 API, which would be lost; delete all v2 keys with etcd 3.5, and then restart \
             each member of etcd once with --snapshot-count=1 (detected disallowed v2 {place})",
            path.display()
        ))
    }

    pub(crate) fn io(path: &std::path::Path, source: std::io::Error) -> Error {
        Error::Io {
            path: path.to_path_buf(),
            source,
        }
    }

    /// Reports `path` as damaged. The message has the file name, then `error`, then the repair advice.
    pub(crate) fn damaged(path: &std::path::Path, error: impl std::fmt::Display) -> Error {
        Error::Damaged {
            path: path.to_path_buf(),
            reason: without_name(&path.display().to_string(), &error),
        }
    }
}

impl From<wal::Error> for Error {
    /// WAL errors already name their file, so no path is added.
    fn from(error: wal::Error) -> Error {
        Error::Log(error)
    }
}

impl Fatal {
    /// `what` is the file or the part of the member that failed.
    pub(crate) fn new(what: &str, error: &impl std::fmt::Display) -> Fatal {
        Fatal {
            what: what.to_owned(),
            reason: without_name(what, error),
        }
    }

    /// Adds the advice for damaged files if damage is the cause.
    pub(crate) fn with_repair(self, is_damage: bool) -> Fatal {
        Fatal {
            reason: with_repair(self.reason, is_damage),
            ..self
        }
    }
}

/// Why the apply stage cannot continue.
pub(crate) enum ApplyError {
    /// An entry cannot be applied, or the data file has failed.
    State(state_machine::Error),
    /// Another failure.
    Other(Fatal),
}

impl ApplyError {
    pub(crate) fn into_fatal(self, data_file: &str) -> Fatal {
        match self {
            ApplyError::State(state_machine::Error::Store(error)) => {
                Fatal::new(data_file, &error).with_repair(error.is_damage())
            }
            ApplyError::State(error) => Fatal::new("apply", &error),
            ApplyError::Other(fatal) => fatal,
        }
    }
}

impl From<state_machine::Error> for ApplyError {
    fn from(error: state_machine::Error) -> ApplyError {
        ApplyError::State(error)
    }
}

impl From<mvcc::Error> for ApplyError {
    fn from(error: mvcc::Error) -> ApplyError {
        ApplyError::State(error.into())
    }
}

impl From<Fatal> for ApplyError {
    fn from(fatal: Fatal) -> ApplyError {
        ApplyError::Other(fatal)
    }
}

fn with_repair(text: String, is_damage: bool) -> String {
    match is_damage {
        true => format!("{text}. {REPAIR}"),
        false => text,
    }
}

/// Formats `error` without a leading `name: `, so that the file name is not printed twice.
fn without_name(name: &str, error: &impl std::fmt::Display) -> String {
    let text = error.to_string();
    let rest = text.strip_prefix(name).and_then(|rest| rest.strip_prefix(": "));
    rest.map_or_else(|| text.clone(), str::to_owned)
}
