//! Errors from the WAL and from snapshot files.
//!
//! The messages name the affected file. The right way to recover from damage depends on the caller, which can recognise
//! such errors with [`Error::is_damage`].

use std::io;
use std::path::{Path, PathBuf};

use types::{LogIndex, Term};

/// An error of the WAL or of a snapshot file.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file system operation failed, for example because the disk is full, read-only or faulty, or access was denied.
    /// No data was lost, and the operation can be retried.
    #[error("{op} {}: {source}", path.display())]
    Io {
        /// The operation.
        op: &'static str,
        /// Its file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A sync failed, or a new segment could not be renamed. Unsynced data may have been lost, even if a later sync
    /// succeeds. The process has to exit, so that the next start can read what is really on disk.
    ///
    /// A [`crate::Wal`] that has returned this error refuses all further writes. If the error comes from
    /// [`crate::purge()`] or [`crate::snapfile`], the `Wal` doesn't know about it, so the caller has to stop writing.
    #[error("{}: a sync failed ({reason}); nothing more is accepted, restart the member", path.display())]
    Poisoned {
        /// The file or directory whose sync failed.
        path: PathBuf,
        /// The error of that sync.
        reason: String,
    },
    /// A segment was deleted, moved or modified from outside while the WAL was open, so a restart would not find the
    /// records written to it.
    #[error(
        "{}: the segment was {how} while the member was running, so further writes would be lost; if it was only \
         moved or unmounted, put it back and start the member again",
        path.display()
    )]
    Displaced {
        /// The segment.
        path: PathBuf,
        /// What happened to it.
        how: &'static str,
    },
    /// The directory contains [`crate::EXCHANGE_MARKER`], which means that `mainstay recover` has not finished.
    #[error("{}: 'mainstay recover' has not finished; run it again", .0.display())]
    Exchanging(PathBuf),
    /// The directory contains [`crate::JOIN_MARKER`], which means that the member has to join the cluster again.
    #[error("{}: 'mainstay rejoin' has moved the data away; start the member with --join or ETCD_JOIN", .0.display())]
    MustJoin(PathBuf),
    /// `create` found an existing WAL.
    #[error("{}: a WAL exists already; remove the directory to create a new one", dir.display())]
    Exists {
        /// The directory of the WAL.
        dir: PathBuf,
    },
    /// No segment contains the first entry that is needed. Either segments were removed, or this is the wrong
    /// directory.
    #[error("{}: no WAL segment covers index {index}; restore the missing segments if you can", dir.display())]
    NoSegment {
        /// The directory of the WAL.
        dir: PathBuf,
        /// The first needed index.
        index: LogIndex,
    },
    /// A segment is missing between two others.
    #[error("{}: WAL segment {expected:016x} is missing before {found}; restore it if you can", dir.display())]
    MissingSegment {
        /// The directory of the WAL.
        dir: PathBuf,
        /// The missing sequence number.
        expected: u64,
        /// The name of the segment that follows the gap.
        found: String,
    },
    /// Another process has opened the WAL for writing, or this process has opened it twice.
    #[error("{}: the WAL segment is locked by another process; stop it first", path.display())]
    Locked {
        /// The locked segment.
        path: PathBuf,
    },
    /// A record has the wrong checksum in a way that an interrupted write cannot explain, so the file is damaged.
    #[error("{} at byte {offset}: checksum mismatch (stored {stored:08x}, computed {computed:08x}); the file is damaged", path.display())]
    Checksum {
        /// The damaged segment.
        path: PathBuf,
        /// Where the record begins.
        offset: u64,
        /// The checksum in the file.
        stored: u32,
        /// The checksum of the data in the file.
        computed: u32,
    },
    /// A segment ends in the middle of a record. An interrupted write cannot explain this, either because another
    /// segment follows or because the record is part of the segment's header.
    #[error("{} at byte {offset}: the file is cut short", path.display())]
    Truncated {
        /// The segment.
        path: PathBuf,
        /// Where the incomplete record begins.
        offset: u64,
    },
    /// A record is missing or incomplete, although it is known to have been written completely.
    #[error("{} at byte {offset}: a record that had been synced is no longer there; the file is damaged", path.display())]
    Lost {
        /// The segment.
        path: PathBuf,
        /// Where the record began.
        offset: u64,
    },
    /// A record cannot be decoded, and an interrupted write cannot be the reason.
    #[error("{} at byte {offset}: {what} cannot be decoded; the file is damaged or from a newer version", path.display())]
    Undecodable {
        /// The file.
        path: PathBuf,
        /// Where the record begins.
        offset: u64,
        /// The part that cannot be decoded.
        what: &'static str,
    },
    /// A record has an unknown type.
    #[error("{} at byte {offset}: unexpected record type {kind}; the file is damaged or from a newer version", path.display())]
    UnknownRecord {
        /// The segment.
        path: PathBuf,
        /// Where the record begins.
        offset: u64,
        /// The type.
        kind: i64,
    },
    /// The directory holds segments of different members or clusters.
    #[error("{} at byte {offset}: the segment belongs to another member or cluster than those before it", path.display())]
    MetadataConflict {
        /// The first segment that differs.
        path: PathBuf,
        /// Where its metadata record begins.
        offset: u64,
    },
    /// The caller asked to read from a snapshot, but the WAL's snapshot record at that index has a different term.
    #[error("{} at byte {offset}: the WAL has a snapshot at index {index} of term {found}, not {wanted}: WAL and data file do not belong together", path.display())]
    SnapshotRecordMismatch {
        /// The segment.
        path: PathBuf,
        /// Where the record begins.
        offset: u64,
        /// The index from which to read.
        index: LogIndex,
        /// The term that the caller expects there.
        wanted: Term,
        /// The term in the WAL.
        found: Term,
    },
    /// There is a gap in the indexes of the entries.
    #[error("{} at byte {offset}: entry {found} follows entry {last}: entries are missing", path.display())]
    Gap {
        /// The segment.
        path: PathBuf,
        /// The byte offset of the first entry record after the gap.
        offset: u64,
        /// The last index before the gap.
        last: LogIndex,
        /// The first index after the gap.
        found: LogIndex,
    },
    /// The caller tried to save a snapshot record above index 0 without a `conf_state` (etcd:
    /// ValidateSnapshotForWrite).
    #[error("snapshot record {index} does not name the members; this is a bug")]
    SnapshotRecordIncomplete {
        /// The index of the record.
        index: LogIndex,
    },
    /// A snapshot file is damaged.
    #[error("{}: not a valid snapshot file: {what}", path.display())]
    BadSnapshot {
        /// The file.
        path: PathBuf,
        /// The defect.
        what: &'static str,
    },
}

impl Error {
    /// Whether a file is damaged or missing, so that another attempt would fail in the same way.
    pub fn is_damage(&self) -> bool {
        !matches!(
            self,
            Error::Io { .. }
                | Error::Poisoned { .. }
                | Error::Exchanging(_)
                | Error::MustJoin(_)
                | Error::Exists { .. }
                | Error::Locked { .. }
                | Error::SnapshotRecordIncomplete { .. }
        )
    }

    /// Whether this is [`Error::Poisoned`]. If so, retrying cannot make the data durable.
    pub fn is_poison(&self) -> bool {
        matches!(self, Error::Poisoned { .. })
    }

    /// Whether the process had no file descriptor left. No data is lost, and the operation can be repeated.
    pub fn is_no_descriptor(&self) -> bool {
        matches!(self, Error::Io { source, .. } if disk::lacks_descriptor(source))
    }

    /// Whether the disk is full. No data is lost, and the operation can be repeated.
    pub fn is_no_space(&self) -> bool {
        matches!(self, Error::Io { source, .. } if is_out_of_space(source))
    }
}

/// Whether an operation failed for lack of space.
pub(crate) fn is_out_of_space(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Adds the operation and the path to an I/O error.
pub(crate) trait At<T> {
    fn at(self, op: &'static str, path: &Path) -> Result<T, Error>;
}

impl<T> At<T> for io::Result<T> {
    fn at(self, op: &'static str, path: &Path) -> Result<T, Error> {
        self.map_err(|source| Error::Io {
            op,
            path: path.to_path_buf(),
            source,
        })
    }
}

/// The error after a failed sync.
pub(crate) fn poisoned(path: &Path, error: &io::Error) -> Error {
    Error::Poisoned {
        path: path.to_path_buf(),
        reason: error.to_string(),
    }
}
