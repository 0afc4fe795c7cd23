//! The errors that can occur while files are read, checked, restored or replaced. Scripts match the messages of
//! `etcdutl`, so those that it has too keep its wording, and our own advice is separate.

use std::io;
use std::path::{Path, PathBuf};

use gocompat::of_system;
use types::Revision;

use crate::refusal::Refusal;

/// Advice about a file that should be a snapshot, but doesn't begin like one.
pub const NOT_A_SNAPSHOT: &str =
    "if a backup tool has packed or encrypted the file, undo that first; otherwise use another backup";

/// Why files could not be read, written or replaced.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)] // The error messages document most variants.
pub enum Error {
    /// An operation on this path has failed.
    #[error("{}: {}", .0.display(), of_system(.1))]
    Io(PathBuf, io::Error),
    /// Another process has locked this data file.
    #[error("a member uses {}; stop it, and run the command again", .0.display())]
    InUse(PathBuf),
    /// The files are damaged or don't belong together. The text says how.
    #[error("{0}")]
    Damaged(String),
    /// A temporary copy of a data file couldn't be written to this path.
    #[error("{}: {}", .0.display(), of_system(.1))]
    Scratch(PathBuf, io::Error),
    /// An error of the WAL.
    #[error(transparent)]
    Wal(#[from] wal::Error),
    /// An error in the pages of a data file.
    #[error(transparent)]
    Pages(#[from] bbolt::Error),
    /// An error in the rows of a data file.
    #[error(transparent)]
    Rows(#[from] mvcc::Error),

    // `mainstay recover`.
    #[error("{0}; nothing was changed")]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Backup(#[from] backup::Error),
    /// The backup target can't be used, but the recovery could do without it.
    #[error(transparent)]
    OptionalTarget(Box<Error>),
    /// The data directory can't be opened in order to lock it.
    #[error("{}: {}", .0.display(), of_system(.1))]
    Lock(PathBuf, io::Error),
    /// The entries of the WAL can't be applied to the copy of the data.
    #[error(transparent)]
    Replay(backup::Error),
    /// A copy contradicts the damaged data file that it should replace. The text is a clause about the copy.
    #[error("{0}")]
    Contradiction(String),
    /// The swap has begun, and has to be finished before the member can start.
    #[error(transparent)]
    Finish(Box<Error>),

    // Snapshot files.
    #[error("open {}: {}", .0.display(), of_system(.1))]
    Open(PathBuf, io::Error),
    #[error("{} is a directory", .0.display())]
    IsDirectory(PathBuf),
    #[error("cannot unpack {} into {}: {}", .0.display(), .1.display(), of_system(.2))]
    Unpack(PathBuf, PathBuf, io::Error),
    #[error("{} is {format}", path.display())]
    Packed {
        path: PathBuf,
        format: &'static str,
        remedy: &'static str,
    },
    #[error("{} has {} bytes of other output before the snapshot", .0.display(), .1)]
    Preamble(PathBuf, usize),
    #[error("{} is empty", .0.display())]
    EmptyFile(PathBuf),
    #[error("{} has changed since the plan was shown", .0.display())]
    FileChanged(PathBuf),
    #[error("{} is not a snapshot", .0.display())]
    NotASnapshot(PathBuf),
    #[error("{} is not a snapshot, or it is damaged: {}", .0.display(), .1)]
    DamagedSnapshot(PathBuf, Box<bbolt::Error>),
    #[error("{} is damaged: {}", .0.display(), .1)]
    WrongChecksum(PathBuf, Box<bbolt::Error>),
    /// Holds one of the next three variants, which says why.
    #[error("snapshot missing hash but --skip-hash-check=false: {0}")]
    MissingHash(Box<Error>),
    #[error("{} is a copy of a data file, which has none", .0.display())]
    PlainDataFile(PathBuf),
    #[error("{} does not end with its hash, but none of its pages is missing", .0.display())]
    HashCutOff(PathBuf),
    #[error("{} is incomplete", .0.display())]
    Incomplete(PathBuf),
    #[error("expected sha256 {}, got {}", go_bytes(expected), go_bytes(found))]
    WrongHash { expected: [u8; 32], found: [u8; 32] },

    // `snapshot restore`.
    /// The name, the peer URLs and the initial cluster are invalid, or contradict each other. The text says how.
    #[error("{0}")]
    InitialCluster(String),
    #[error("data-dir {:?} not empty or could not be read", dir.display())]
    NotEmpty { dir: PathBuf, reason: String },
    #[error("wal-dir {0:?} exists")]
    WalDirExists(PathBuf),
    #[error("--wal-dir must be a directory of its own")]
    WalDirShared,
    #[error("the snapshot is in {}, which the restore would delete", .0.display())]
    SnapshotInTheWay(PathBuf),
    #[error("--bump-revision {bump} is too large: no member could start")]
    BumpTooLarge { bump: i64, latest: Revision, room: i64 },

    // Data directories that can't be checked.
    #[error("'snapshot restore' has not finished with {}; run it again", .0.display())]
    UnfinishedRestore(PathBuf),
    #[error("{} has no directory \"member\": give the directory that the member has as --data-dir", .0.display())]
    NotADataDir(PathBuf),
    #[error("{} is only the cache of a journal, and has no WAL to check", .0.display())]
    JournalCache(PathBuf),
    #[error(
        "a member runs on {}: stop it first, or check a copy of its data (etcdctl snapshot save, then etcdutl snapshot \
         status)",
        .0.display()
    )]
    Running(PathBuf),
}

impl Error {
    /// What the operator can do about the error, unless the message already says so.
    pub fn advice(&self) -> Option<String> {
        let text = match self {
            Error::Backup(error) if !error.advice().is_empty() => error.advice(),
            Error::Scratch(..) => "set TMPDIR to a directory with room for the data file",
            Error::Lock(..) => "run the command as root",
            Error::Finish(_) => "the member does not start until this command has succeeded",
            Error::IsDirectory(_) => {
                "name the snapshot file in it. In a data directory that is member/snap/db, which 'snapshot restore' \
                 accepts with --skip-hash-check, but which may lack the newest writes"
            }
            Error::Unpack(..) => "if that directory is the problem, unpack the file elsewhere with 'gzip -d'",
            Error::Packed { remedy, .. } => &format!("{remedy}, and run this command on the result"),
            Error::Preamble(_, bytes) => &format!(
                "remove them with 'tail -c +{}', and run this command on the result",
                bytes + 1
            ),
            Error::NotASnapshot(_) => NOT_A_SNAPSHOT,
            Error::MissingHash(why) => return why.advice(),
            Error::PlainDataFile(_) => "add --skip-hash-check to restore it",
            Error::HashCutOff(_) => {
                "the hash was cut off, or other output follows it. Copy the file again, or restore it with \
                 'snapshot restore --skip-hash-check'"
            }
            Error::Incomplete(_) => "copy the file again, or use another backup",
            Error::WrongHash { .. } => {
                "the file is damaged or incomplete; use another backup. If there is none, \
                 'snapshot restore --skip-hash-check' may still save its keys"
            }
            Error::WrongChecksum(..) => {
                "use another backup. If there is none, and you accept that some key or value is wrong, restore the copy \
                 that bbolt's own tool makes with 'bbolt compact -o COPY FILE', which has no checksums"
            }
            Error::NotEmpty { reason, .. } => reason,
            Error::SnapshotInTheWay(_) => "move the snapshot out of that directory first",
            Error::BumpTooLarge { latest, room, .. } => &format!(
                "the snapshot is at revision {latest}, which can grow by {room}; 1000000000 is usually enough"
            ),
            Error::JournalCache(_) => {
                "the member checks its cache when it starts, and replaces it if it is damaged. To check the journal, run \
                 'mainstay journal status'"
            }
            _ => return None,
        };
        Some(text.to_owned())
    }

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

/// Bytes as Go prints a slice: `[1 2 3]`.
fn go_bytes(bytes: &[u8]) -> String {
    format!("{bytes:?}").replace(',', "")
}
