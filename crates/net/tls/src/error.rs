//! Errors in TLS settings and files, worded like those of etcd and Go's standard library.

use std::path::{Path, PathBuf};

/// Why a TLS configuration could not be built.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// There is a certificate without a key, or a key without a certificate.
    #[error("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]")]
    Half {
        /// The key's file.
        key: String,
        /// The certificate's file.
        cert: String,
    },
    /// The client certificate has no key, or the reverse. The stray bracket in the message is copied from etcd.
    #[error(
        "ClientKeyFile and ClientCertFile must both be present or both absent: key: {key}, cert: {cert}]"
    )]
    ClientHalf {
        /// The key's file.
        key: String,
        /// The certificate's file.
        cert: String,
    },
    /// A file cannot be read.
    #[error("{operation} {}: {reason}", path.display())]
    File {
        /// The operation that failed: "read" if the path is a directory, and otherwise "open".
        operation: &'static str,
        /// The file.
        path: PathBuf,
        /// The reason, in Go's words.
        reason: String,
        /// Whether the file does not exist.
        missing: bool,
    },
    /// The content of a file is invalid, or two files do not match.
    #[error("{0}")]
    Content(
        /// The error message, worded as in Go.
        String,
    ),
    /// The settings are invalid.
    #[error("{0}")]
    Settings(
        /// What is wrong with the settings.
        String,
    ),
}

impl Error {
    /// Converts an I/O error on `path`, wording the message as Go does.
    pub(crate) fn file(path: &Path, error: &std::io::Error) -> Error {
        use std::io::ErrorKind;
        Error::File {
            operation: match error.kind() {
                ErrorKind::IsADirectory => "read",
                _ => "open",
            },
            path: path.to_path_buf(),
            reason: gocompat::of_system(error),
            missing: error.kind() == ErrorKind::NotFound,
        }
    }

    /// Whether the error is that a file doesn't exist. etcd logs that case differently from other errors.
    pub fn is_missing_file(&self) -> bool {
        matches!(self, Error::File { missing: true, .. })
    }
}
