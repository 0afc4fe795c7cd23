//! Reports that the stages make about their work, for metrics and logging. Stages never read the clock, so the driver
//! timestamps each report as it arrives. Reporting has no effect on what a stage does.

use std::time::Duration;

use api::error::Status;
use state_machine::OpKind;
use types::{LogIndex, Revision};

/// Work with a beginning and an end. The same thread reports both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// Applying entries. Each [`Measure::Applied`] marks the end of one entry and the start of the next.
    Applying,
    /// Committing a transaction to the data file.
    Commit,
    /// A defragmentation that a client requested.
    Defragment,
    /// Removing old revisions of some keys from the index.
    CompactIndex,
    /// Scanning and deleting a batch of rows for a compaction.
    CompactRows,
    /// Encoding the content of a snapshot file.
    MarshalSnapshot,
    /// Writing a snapshot file and its snapshot record.
    SaveSnapshot,
}

/// A report.
#[derive(Debug)]
pub enum Measure<'a> {
    /// The work begins now.
    Begins(Work),
    /// The work has just ended, whether or not it succeeded.
    Ends(Work),
    /// An entry was applied now.
    Applied(AppliedEntry<'a>),
    /// A batch of entries was applied now. Its replies have not been sent yet.
    AppliedBatch(AppliedBatch),
    /// An entry of any kind has changed the state. Entries that a restart merely replays are left out.
    Changed(state_machine::author::Change<'a>),
    /// A snapshot has brought the store to this entry and revision.
    Installed(AppliedBatch),
    /// A compaction has ended.
    Compacted {
        /// The time since it was scheduled, including the pauses between its steps.
        took: Duration,
    },
    /// The journal has confirmed a round.
    JournalRound {
        /// The time since it was sent.
        took: Duration,
    },
    /// A proposal that the member made on its own behalf was answered or abandoned.
    InternalProposal {
        /// The kind of request.
        op: OpKind,
        /// The time since it was proposed.
        took: Duration,
        /// Whether a reply came.
        answered: bool,
    },
}

/// A batch of entries that was just applied.
#[derive(Debug)]
pub struct AppliedBatch {
    /// The index of the last entry.
    pub index: LogIndex,
    /// The revision of the store after this batch was applied.
    pub revision: Revision,
}

/// An entry that was just applied.
#[derive(Debug)]
pub struct AppliedEntry<'a> {
    /// The kind of request.
    pub op: OpKind,
    /// The encoded entry, for the warning about slow requests.
    pub data: &'a [u8],
    /// The size of the reply in bytes, if a client of this member is waiting for it.
    pub answer_bytes: Option<usize>,
    /// Why the request was refused.
    pub refused: Option<&'a Status>,
}
