//! The errors that can occur while a recovery reads or replaces files.

use std::io;
use std::path::{Path, PathBuf};

/// Why files could not be read, written or replaced.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An operation on this path has failed.
    #[error("{}: {}", .0.display(), gocompat::of_system(.1))]
    Io(PathBuf, io::Error),
    /// Another process has locked this data file.
    #[error("a member uses {}; stop it, and run the command again", .0.display())]
    InUse(PathBuf),
    /// The files are damaged or don't belong together. The text says how.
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
    /// Whether we lack permission to read a file, which must not be mistaken for damage.
    pub(crate) fn is_denied(&self) -> bool {
        matches!(
            self,
            Error::Io(_, source)
            | Error::Wal(wal::Error::Io { source, .. })
            | Error::Pages(bbolt::Error::Io { source, .. })
                if source.kind() == io::ErrorKind::PermissionDenied
        )
    }

    /// Returns a function for `map_err` that attaches a path to an I/O error.
    pub fn at(path: &Path) -> impl Fn(io::Error) -> Error {
        move |error| Error::Io(path.to_owned(), error)
    }
}
