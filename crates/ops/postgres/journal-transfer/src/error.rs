//! Why an import or an export has failed, or is refused.

use std::env::temp_dir;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use api::error::{COMPACTED, Status};
use gocompat::of_system;
use journal_protocol::ErrorKind;
use types::{ClusterId, LogIndex};

/// An error of a callback, which we hand back as it is.
pub type HostError = Box<dyn std::error::Error>;

/// A failure or a refusal. [`Error::advice`] has the next step.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)] // The error messages document most variants.
pub enum Error {
    #[error(transparent)]
    Engine(#[from] journal_protocol::Error),
    #[error(transparent)]
    File(#[from] recovery::Error),
    #[error("{0}")]
    Host(#[from] HostError),
    #[error("{}", of_system(.0))]
    Io(#[from] io::Error),
    #[error("cannot write a temporary file in {}: {}", temp_dir().display(), of_system(.0))]
    Scratch(io::Error),
    /// A data file can't be read or changed. The text says why.
    #[error("{0}")]
    Data(String),

    // The file to import.
    #[error("{} is not a snapshot", .0.display())]
    NotASnapshot(PathBuf),
    #[error("{} is incomplete, or other output follows the snapshot", .0.display())]
    Incomplete(PathBuf),
    #[error("{} is damaged: it doesn't match its checksum", .0.display())]
    WrongChecksum(PathBuf),
    #[error("{} changed while it was being read", .0.display())]
    BeingWritten(PathBuf),
    #[error("cannot import {0}: {1}")]
    Unusable(String, Box<Error>),

    // The cluster to import.
    #[error("{0}")]
    Status(#[from] Status),
    #[error("{authority} did not respond within {timeout:?}")]
    TimedOut { authority: String, timeout: Duration },
    #[error("the answer cannot be decoded: {0}")]
    Malformed(#[from] prost::DecodeError),
    #[error("the source looks like kine, which has no snapshots of its own")]
    SourceIsKine,
    #[error("the source is still in use: {0} since the snapshot. Nothing was imported")]
    SourceInUse(String),

    // The journal that is already there.
    #[error("this schema already holds the journal of cluster {0:x}")]
    Occupied(ClusterId),
    #[error(
        "another command or member has stored a snapshot in this schema in the meantime, so nothing was changed"
    )]
    Overtaken,
    /// The last step of an import has failed, or only its response was lost. The ID is the new cluster's.
    #[error("cannot tell whether the journal of cluster {1:x} was created: {0}")]
    Unconfirmed(journal_protocol::Error, ClusterId),
    /// A rescue lacks these writes. `on_member` is set if a member has some of them.
    #[error("this import would discard {writes}. Nothing was changed")]
    WouldDiscard { writes: String, on_member: bool },
    #[error(
        "the journal's data can't be saved, so nothing was changed: {why}. The journal ends at entry {journal}, and the \
         import at entry {import}"
    )]
    OldDataUnreadable {
        why: Box<Error>,
        journal: LogIndex,
        import: LogIndex,
    },
    /// The file for the journal's old data can't be written.
    #[error("{0}")]
    OldDataNotSaved(Box<Error>),

    // Exports.
    /// Holds the result of [`lost_writes`](crate::lost_writes).
    #[error("{0}")]
    LostWrites(String),
    /// A row of the log is damaged. The text says which.
    #[error("{0}")]
    DamagedRow(String),
    #[error("the journal has no intact snapshot")]
    NoIntactSnapshot,
    #[error("the members trimmed the journal faster than it could be read")]
    Trimmed,
    #[error("the journal was replaced during the export")]
    Replaced,
    /// An export has failed after it began to seal the journal.
    #[error("{0}")]
    MaybeSealed(Box<Error>),

    // kine.
    #[error("the server is etcd or Mainstay, not kine")]
    NotKine,
    /// kine has sent something impossible. The text says what.
    #[error("{0}")]
    KineMisbehaved(String),
    #[error("{}", COMPACTED.message)]
    KineCompacted,
    #[error("kine counted {counted} keys, but listed {listed}")]
    KineListCutOff { counted: i64, listed: usize },
    /// kine has keys that none of its lists shows. The text says how we know.
    #[error("{0}, so no snapshot was saved")]
    KineHidesKeys(String),
    #[error("kine has no keys except its own, so no snapshot was saved")]
    KineEmpty,
}

impl Error {
    /// What the operator can do about the error. An error that wraps another may leave that to the inner one.
    pub fn advice(&self) -> Option<&'static str> {
        Some(match self {
            Error::Scratch(_) => "set TMPDIR to a directory with room for twice the data",
            Error::NotASnapshot(_) => {
                "'mainstay snapshot save' takes one from etcd or Mainstay, or from kine if you add --from-kine"
            }
            Error::Incomplete(_) | Error::WrongChecksum(_) => "copy the file again, or take a new snapshot",
            Error::BeingWritten(_) => {
                "a member is writing to it. Take a snapshot with 'mainstay snapshot save' instead"
            }
            Error::SourceIsKine => {
                "save its data with 'mainstay snapshot save --from-kine --endpoints=URL kine.db', and import that file"
            }
            Error::SourceInUse(_) => "stop all of its clients, and run the command again",
            Error::Occupied(_) => {
                "choose another schema with --journal-schema, or add --replace to discard that journal's data"
            }
            Error::Overtaken => "look at 'mainstay journal status', and then try again",
            Error::Unconfirmed(..) => {
                "once the database works, run 'mainstay journal status'. If it shows that cluster, the import has \
                 succeeded, and repeating it would discard the writes since then. Otherwise, repeat it"
            }
            Error::WouldDiscard { on_member: true, .. } => {
                "start that member if it has stopped, and import its data as 'mainstay journal status' explains. \
                 If this is the data file of that member and it is still running, its disk may be full: free some space \
                 first, or use 'mainstay snapshot save'. To go on without those writes, add --discard-writes"
            }
            Error::WouldDiscard { on_member: false, .. } => {
                "only one history can go on. To choose this file's, add --discard-writes, which first saves \
                 the journal's data to a file. To choose the journal's, run 'mainstay journal snapshot \
                 journal.db', and import that file with --discard-writes. See docs/runbooks/journal.md"
            }
            Error::OldDataUnreadable { .. } => {
                "if the journal is damaged, keep a pg_dump of its schema, and add --save-old=/dev/null"
            }
            Error::OldDataNotSaved(_) => {
                "choose another place for the journal's old data with --save-old=FILE"
            }
            Error::DamagedRow(_) | Error::NoIntactSnapshot | Error::Trimmed => {
                "a running member has its own copy of the data, which 'mainstay snapshot save' can save"
            }
            Error::MaybeSealed(_) => {
                "the journal may be sealed already, but it keeps all its data. Run the same command again to finish \
                 the export"
            }
            Error::NotKine => "leave out --from-kine",
            Error::KineCompacted => {
                "kine compacted its history while it was being read. Stop its clients, and try again"
            }
            Error::KineListCutOff { .. } => "look for database errors in kine's log, and try again",
            Error::KineHidesKeys(_) => {
                "its database probably doesn't sort keys by their bytes. On PostgreSQL, stop kine, run 'ALTER TABLE \
                 kine ALTER COLUMN name TYPE text COLLATE \"C\"' in its database, and try again"
            }
            Error::KineEmpty => {
                "kine creates an empty database if it finds none, so check its --endpoint and its working directory"
            }
            _ => return None,
        })
    }

    pub(crate) fn data(error: impl ToString) -> Error {
        Error::Data(error.to_string())
    }

    pub(crate) fn is_engine_timeout(&self) -> bool {
        matches!(self, Error::Engine(error) if error.kind == ErrorKind::TimedOut)
    }
}
