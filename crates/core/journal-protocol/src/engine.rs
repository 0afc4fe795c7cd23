//! The blocking operations of an engine: everything except the requests of a running member.

use bytes::Bytes;
use types::{ClusterId, LogIndex, Lookup};

use crate::request::{Halt, MemberRow, Rows};
use crate::row::{Hash, Position};

/// A connection for starting a member, for snapshots and for the `journal` commands.
///
/// Each call is one short transaction with a deadline. After an error its outcome is unknown, and the next call
/// reconnects, possibly to another server. Commits are asynchronous unless a method says otherwise. [`crate::Tables`]
/// defines what each method does.
pub trait Engine {
    /// The state of the journal. Fails with [`ErrorKind::Misconfigured`] if there is no journal.
    fn describe(&mut self) -> Result<Description, Error>;

    /// Checks that `position` is in the log, and finds the last row up to there that ends at entry `index`.
    fn locate(&mut self, position: &Position, index: LogIndex) -> Result<Located, Error>;

    /// Whether `own` belongs to the same log as `snapshot`, even if their rows have been trimmed. The answer is
    /// unknown unless the engine remembers both rows, and has the log of `snapshot`.
    fn shares_log(&mut self, own: &Position, snapshot: &Position) -> Result<Lookup<()>, Error>;

    /// Reads up to [`crate::BATCH_BYTES_MAX`] of the rows after `position`, with a **synchronous** commit as in a confirm
    /// step, even if the journal is halted. Returns `None` if `position` isn't in the log.
    fn rows(&mut self, position: &Position) -> Result<Option<Rows>, Error>;

    /// Makes `id` the one upload in progress. The chunks of any earlier upload that didn't finish count as abandoned.
    fn begin_upload(&mut self, id: u64) -> Result<(), Error>;

    /// Stores a chunk. Returns false if another upload has begun since.
    fn put_chunk(&mut self, id: u64, number: u32, data: &[u8]) -> Result<bool, Error>;

    /// Reads a chunk. Returns `None` if it is missing or unreadable.
    fn chunk(&mut self, id: u64, number: u32) -> Result<Option<Bytes>, Error>;

    /// Turns the upload in progress into a snapshot. Returns false if another upload has begun, a chunk is missing, or
    /// the snapshot's position isn't in the log.
    fn commit_snapshot(&mut self, snapshot: &Snapshot) -> Result<bool, Error>;

    /// Deletes a bounded part of what is no longer needed: all but the two newest snapshots, abandoned chunks, and the
    /// rows before the older snapshot. Returns whether there may be more.
    fn trim(&mut self) -> Result<bool, Error>;

    /// Makes the upload in progress the first snapshot of a journal, with a **synchronous** commit. Returns false, and
    /// changes nothing, if the upload is incomplete or if a journal exists and mustn't be replaced.
    fn found(&mut self, founding: &Founding) -> Result<bool, Error>;

    /// Halts the journal with [`Halt::Sealed`] unless it is halted already, with a **synchronous** commit.
    fn seal(&mut self) -> Result<(), Error>;
}

/// The state of a journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// The cluster ID.
    pub cluster_id: ClusterId,
    /// The cluster IDs that `journal import --replace` has replaced. Only their caches may be discarded without asking.
    pub replaced: Vec<ClusterId>,
    /// The shortest TTL of a lease, in seconds. It affects the result of entries, so all members take it from here.
    pub min_ttl: i64,
    /// Why the journal is halted, if it is.
    pub halt: Option<Halt>,
    /// False from a restart or a failover of the server until the members have accepted its log.
    pub is_gate_open: bool,
    /// The first row that is kept.
    pub first_row: u64,
    /// The end of the log.
    pub last: Position,
    /// The snapshots, newest first.
    pub snapshots: Vec<Snapshot>,
    /// The members in ascending order of ID.
    pub members: Vec<MemberRow>,
}

/// A data file in the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The random ID of its upload.
    pub id: u64,
    /// The file holds exactly the entries up to this position.
    pub position: Position,
    /// The number of chunks.
    pub chunks: u32,
    /// The size of the file in bytes.
    pub size: u64,
    /// The SHA-256 of the file.
    pub sha256: Hash,
}

/// The result of [`Engine::locate`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Located {
    /// A data file at the index continues from this position.
    At(Position),
    /// No row that is kept ends at the index.
    Trimmed,
    /// The position is neither in the log nor trimmed.
    Missing,
}

/// The beginning of a journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Founding {
    /// A new, random cluster ID.
    pub cluster_id: ClusterId,
    /// See [`Description::min_ttl`].
    pub min_ttl: i64,
    /// The data, at [`Position::first`]. It must list no members.
    pub snapshot: Snapshot,
    /// Whether to discard an existing journal with its log, snapshots and members.
    pub replaces: bool,
}

/// A failed request. The message says what to do about it, and never contains a password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// Decides whether to try again.
    pub kind: ErrorKind,
    /// For people.
    pub message: String,
}

/// The kinds of [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// No server can take the request right now.
    Unavailable,
    /// The request's deadline has passed.
    TimedOut,
    /// Waiting won't help, as with a wrong password or a missing journal.
    Misconfigured,
    /// A snapshot is incomplete or has the wrong checksum.
    Damaged,
    /// The log lacks rows that a starting member has, and doesn't list that member.
    LacksWrites,
}

impl Error {
    /// An error of the given kind.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Error {
        let message = message.into();
        Error { kind, message }
    }
}
