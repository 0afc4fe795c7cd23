//! The errors of backups.

use std::io;
use std::path::{Path, PathBuf};

/// Why a backup could not be made or read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A setting or an argument is wrong. The text says what is allowed.
    #[error("{0}")]
    Settings(String),
    /// The target has failed, or has refused a request.
    #[error("cannot {action} {path}: {}", gocompat::of_system(.source))]
    Target {
        /// `list`, `read`, `write` or `delete`. After a refusal, this is the missing permission.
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
        /// The difference.
        reason: String,
    },
    /// A local file could not be written or read.
    #[error("cannot keep a copy of the data in {}: {}", .dir.display(), gocompat::of_system(.source))]
    WorkDir {
        /// The directory of the file.
        dir: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
    /// The member did not deliver a valid snapshot.
    #[error("cannot copy the data of the member: {0}")]
    Source(String),
    /// None of the given private keys decrypts the backup. The field has the public keys from the manifest.
    #[error("the backup is encrypted; give --identity a file with the private key of {}", .0.join(" or "))]
    NoKey(Vec<String>),
}

impl Error {
    /// One word for the cause, without names of files or hosts. Metrics have it as a label.
    pub fn cause(&self) -> &'static str {
        match self {
            Error::Target { source, .. } if source.kind() == io::ErrorKind::PermissionDenied => "denied",
            Error::Target { .. } => "target",
            Error::Damaged { .. } => "read-back",
            Error::WorkDir { .. } => "work-dir",
            Error::Source(_) => "data",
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
