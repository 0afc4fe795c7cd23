//! The messages that only exist when the log is in a journal.

use std::time::Duration;

use api::clock::Instant;
use api::error::Status;
use journal_protocol::{Error, Position, Response};
use types::{LeaseId, LogIndex};

use super::RaftRequest;

/// A message from the main connection to the journal's engine.
#[derive(Clone, Debug)]
pub enum FromJournal {
    /// The outcome of the request in flight.
    Response(Result<Response, Error>),
    /// A new connection has been opened.
    Connected {
        /// How long that took.
        took: Duration,
    },
    /// Another member has probably appended this row. Notifications may be lost, late or wrong.
    Notified {
        /// The number of the row.
        row: u64,
    },
}

/// A message for the journal stage from another part of the member.
pub struct JournalTask(pub(crate) Task);

pub(crate) enum Task {
    /// Renews `lease`, or without one, only finds the end of the log. The answer is in a later [`Event::Advanced`] or
    /// [`Event::Refused`].
    Lease { id: u64, lease: Option<LeaseId> },
    /// Proposes the revocation of a lease that has expired.
    Expire(RaftRequest, Expiry),
    /// The reply to [`Event::Pin`]: the data file and its index, or `None` if the disk is full.
    Pinned(Option<Box<(LogIndex, bbolt::Stream)>>),
    /// The data file that was to be stored has this damage.
    Damaged(String),
    /// A snapshot has been stored at this position, or couldn't be.
    Stored(Result<Position, String>),
    /// A snapshot at this position is ready to be installed, or couldn't be loaded.
    Loaded(Result<Position, crate::error::Error>),
}

/// What the apply stage knew when it found that a lease had expired.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expiry {
    pub(crate) lease: LeaseId,
    /// The last row that it had applied.
    pub(crate) row: u64,
    /// The number of the last [`Event::Interrupted`] that it had seen.
    pub(crate) interruption: u64,
}

/// A message from the journal stage for the apply stage.
pub struct JournalEvent(pub(crate) Event);

pub(crate) enum Event {
    /// All entries up to the end of `row` have been sent. `renewals` are the leases that those rows renew, and `answers`
    /// are the lease requests that were waiting for them.
    Advanced {
        row: u64,
        /// A time before which none of the new rows existed, if we know one.
        appended_after: Option<Instant>,
        renewals: Vec<LeaseId>,
        answers: Vec<u64>,
    },
    /// A lease request has failed.
    Refused { id: u64, status: Status },
    /// This proposal to revoke an expired lease was dropped, because the lease has been renewed.
    Spared { id: u64 },
    /// Renewals may have been held up since this time, so earlier decisions about expiry are void. After an outage, all
    /// leases get their full time again.
    Interrupted {
        number: u64,
        since: Instant,
        is_outage: bool,
    },
    /// Commit everything that has been applied, and send the data file with [`Task::Pinned`].
    Pin,
    /// The journal is halted. Commit everything that has been applied, because the operator may import the data file,
    /// and the import compares its index with the one that we have reported.
    Halted,
    /// We have skipped rows that were trimmed, and any lease may have been renewed in them.
    MissedRenewals,
}
