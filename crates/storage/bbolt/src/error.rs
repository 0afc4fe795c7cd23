//! Errors from a data file.
//!
//! The right way to recover from damage depends on whether the file belongs to a member or is a backup. This crate
//! cannot know that, so callers check [`Error::is_damage`] and add their own advice.

use std::io;
use std::path::PathBuf;

/// Why a call on a data file failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The operating system reported an error. If it happened during a commit, nothing has changed, and the
    /// same batch can be committed again (see [`Error::is_out_of_space`]).
    #[error("{}: cannot {action}: {source}", file.display())]
    Io {
        /// The data file.
        file: PathBuf,
        /// The operation that failed.
        action: &'static str,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The file was deleted, moved or modified from outside while it was open, so a restart would not find the commits
    /// made to it.
    #[error(
        "{}: the data file was {how} while it was in use; if it was only moved or unmounted, put it back and start \
         the member again",
        file.display()
    )]
    Displaced {
        /// The data file.
        file: PathBuf,
        /// What happened to it.
        how: &'static str,
    },
    /// A page violates the format, fails its checksum, or has a sector that the disk can't read.
    #[error("{}: page {page} is damaged: {what}", file.display())]
    Corrupt {
        /// The data file.
        file: PathBuf,
        /// The page number.
        page: u64,
        /// The violation.
        what: &'static str,
    },
    /// Neither meta page is valid: the file is not a bbolt file, or both pages were destroyed.
    #[error("{}: neither meta page is valid (page 0: {meta0}; page 1: {meta1}); this is not a bbolt file or it was overwritten", file.display())]
    BadMetas {
        /// The data file.
        file: PathBuf,
        /// The problem with page 0.
        meta0: &'static str,
        /// The problem with page 1.
        meta1: &'static str,
    },
    /// The file is shorter than its meta page says. It may also have been truncated while it was open.
    #[error("{}: the file was cut short: it has {has} bytes and needs {needs}", file.display())]
    Truncated {
        /// The data file.
        file: PathBuf,
        /// The file size, in bytes, that is needed to hold the pages.
        needs: u64,
        /// The size of the file.
        has: u64,
    },
    /// Another process has locked the file. Try again later.
    #[error("{}: another process holds the lock of the file", file.display())]
    Locked {
        /// The data file.
        file: PathBuf,
    },
    /// The page is not in memory, and the caller passed [`crate::Wait::Refuse`] to avoid waiting for the disk. Repeat
    /// the read with [`crate::Wait::Block`] on a thread that may wait.
    #[error("the page is not in memory")]
    WouldBlock,
    /// The sync of a commit, or the write of its meta page, failed. It is unknown whether the commit is
    /// durable, and all further commits are refused. Stop the process: a restart uses what is on the disk.
    #[error("{}: cannot make a commit durable: {source}; the process must be restarted", file.display())]
    SyncFailed {
        /// The data file.
        file: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// An earlier commit ended with [`Error::SyncFailed`].
    #[error("{}: an earlier commit could not be made durable; the process must be restarted", file.display())]
    Poisoned {
        /// The data file.
        file: PathBuf,
    },
    /// The caller tried to commit to a file that was opened read-only.
    #[error("{}: opened for reading only", file.display())]
    ReadOnly {
        /// The data file.
        file: PathBuf,
    },
    /// The page size is not a power of two from 1,024 to 65,536.
    #[error("page size {0} is not a power of two from 1024 to 65536")]
    PageSize(u32),
    /// The batch writes to a bucket that neither exists in the file nor is created by the batch.
    #[error("{}: there is no bucket {}", file.display(), name.escape_ascii())]
    BucketMissing {
        /// The data file.
        file: PathBuf,
        /// The bucket.
        name: Vec<u8>,
    },
    /// A plain key was found where a bucket was expected, or the reverse. Either the caller made a mistake or the file
    /// is damaged. [`crate::compact()`] also returns this error for a nested bucket.
    #[error("{}: {} is a bucket where a key was meant or a key where a bucket was meant: the file is damaged, or not etcd's",
            file.display(), name.escape_ascii())]
    Incompatible {
        /// The data file.
        file: PathBuf,
        /// The bucket or key.
        name: Vec<u8>,
    },
    /// A key is empty or longer than 32,768 bytes, or a value is longer than 2^31 - 2 bytes.
    #[error("a key of {key_bytes} bytes with a value of {value_bytes} bytes cannot be stored")]
    Size {
        /// The length of the key.
        key_bytes: usize,
        /// The length of the value.
        value_bytes: usize,
    },
}

impl Error {
    /// Whether the file is damaged or missing, so that another attempt would fail in the same way.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Error::Displaced { .. }
                | Error::Corrupt { .. }
                | Error::BadMetas { .. }
                | Error::Truncated { .. }
                | Error::Incompatible { .. }
        )
    }

    /// Whether the disk is full. The operation can be repeated when there is space again.
    #[must_use]
    pub fn is_out_of_space(&self) -> bool {
        matches!(self, Error::Io { source, .. } if is_out_of_space(source))
    }
}

pub(crate) fn is_out_of_space(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge)
}

/// A violation of the format, as [`crate::Db::check`] reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The page number.
    pub page: u64,
    /// A description of the violation.
    pub what: String,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "page {}: {}", self.page, self.what)
    }
}
