//! The errors of the files in a recovery.

use std::io;
use std::path::{Path, PathBuf};

/// Why files could not be read, written or exchanged.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The system has refused an operation on this path.
    #[error("{}: {}", .0.display(), gocompat::of_system(.1))]
    Io(PathBuf, io::Error),
    /// Another process has locked this data file.
    #[error("a member uses {}; stop it, and run the command again", .0.display())]
    InUse(PathBuf),
    /// The content of the files is wrong, as the text says.
    #[error("{0}")]
    Damaged(String),
    /// An error of the WAL.
    #[error(transparent)]
    Wal(#[from] wal::Error),
    /// An error in the pages of a data file.
    #[error(transparent)]
    Pages(#[from] bbolt::Error),
    /// An error in the rows of a data file.
    #[error(transparent)]
    Rows(#[from] mvcc::Error),
}

impl Error {
    /// Whether this user may not read a file, which says nothing about the file's content.
    pub(crate) fn is_denied(&self) -> bool {
        matches!(
            self,
            Error::Io(_, source)
            | Error::Wal(wal::Error::Io { source, .. })
            | Error::Pages(bbolt::Error::Io { source, .. })
                if source.kind() == io::ErrorKind::PermissionDenied
        )
    }

    /// Adds a path to an error of the system.
    pub fn at(path: &Path) -> impl Fn(io::Error) -> Error {
        move |error| Error::Io(path.to_owned(), error)
    }
}
