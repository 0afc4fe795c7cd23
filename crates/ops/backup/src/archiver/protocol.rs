//! The inputs and outputs of the [`crate::Archiver`].

use std::collections::BTreeSet;
use std::time::Duration;

use api::clock::Instant;
use types::{LogIndex, MemberId, Revision, Term};

use crate::catalog::Catalog;
use crate::error::Error;
use crate::inventory::{Gap, Inventory};
use crate::log::format::Mark;
use crate::log::name::{Folder, LogFile};
use crate::manifest::Comparison;
use crate::name::BackupId;
use crate::point::Point;
use crate::schedule::Schedule;
use crate::settings::Settings;

/// The pause after a first failure. It doubles with each further one.
pub(super) const RETRY_PAUSE_MIN: Duration = Duration::from_secs(1);
/// A backup or log file that is dated further ahead comes from a wrong clock.
pub(super) const FUTURE_SECONDS_MAX: i64 = 3600;

/// The settings that the decisions depend on.
#[derive(Clone, Debug)]
pub struct ArchiverOptions {
    /// Shifts the backup periods.
    pub cluster_id: u64,
    /// The backup periods.
    pub schedule: Schedule,
    /// `None` without a log archive.
    pub log_schedule: Option<Schedule>,
    /// An upload begins early once this many bytes of entries are waiting, or up to twice as many on the member whose
    /// turn is last.
    pub backlog_bytes: u64,
    /// The member name.
    pub member: String,
    /// The public keys for encryption.
    pub recipients: BTreeSet<String>,
    /// `--backup-encrypt-to`, as given.
    pub encrypt_to: String,
    /// Whether the member deletes expired files.
    pub prunes: bool,
}

impl ArchiverOptions {
    /// The options of a member with these settings.
    pub fn of(settings: &Settings, cluster_id: u64) -> ArchiverOptions {
        ArchiverOptions {
            cluster_id,
            schedule: settings.schedule,
            log_schedule: settings.log_schedule,
            // Even the last member begins while half of the held WAL is still free.
            backlog_bytes: settings.log_hold_bytes.max(wal::SEGMENT_BYTES) / 4,
            member: settings.options.member.clone(),
            recipients: settings
                .options
                .recipients
                .iter()
                .map(ToString::to_string)
                .collect(),
            encrypt_to: settings.encrypt_to.clone(),
            prunes: settings.prunes,
        }
    }
}

/// A reading of both clocks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Time {
    /// Measures all waits.
    pub monotonic: Instant,
    /// Dates backups and changes. It may step in either direction, and may differ between members.
    pub unix_seconds: i64,
}

/// The state of the member.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// The last applied entry. It comes from the same view as `applied_term` and `revision`.
    pub applied: LogIndex,
    /// The term of that entry.
    pub applied_term: Term,
    /// The revision after that entry.
    pub revision: Revision,
    /// The total size of the entries that this process has applied.
    pub applied_bytes: u64,
    /// The commit index.
    pub committed: LogIndex,
    /// The index up to which the WAL is synced.
    pub durable: LogIndex,
    /// The size of the data file.
    pub data_file_bytes: u64,
    /// Whether the member has applied everything that was committed before it started.
    pub is_ready: bool,
    /// Whether it serves reads although it is not ready, because it has had no leader for a while.
    pub is_readable: bool,
    /// Whether it has stopped applying entries.
    pub is_stopped: bool,
    /// Its own ID.
    pub own: MemberId,
    /// The leader, or [`MemberId::NONE`].
    pub leader: MemberId,
    /// The other members that it is connected to.
    pub running: Vec<MemberId>,
    /// Whether the cluster has other members, running or not.
    pub has_peers: bool,
}

impl Observation {
    /// Otherwise the member's data may be old, so it takes no turn.
    pub(super) fn is_connected(&self) -> bool {
        self.is_ready && self.leader != MemberId::NONE
    }
}

/// The two kinds of work run independently, so that a long backup does not delay the log archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Log files.
    Log,
    /// Backups and retention.
    Backup,
}

/// Something that has happened.
#[derive(Debug)]
pub enum Input {
    /// Time has passed.
    Tick,
    /// The action of a lane has ended. An action that failed or timed out may still take effect later.
    Done(Lane, Result<Outcome, Error>),
    /// The member has stopped, and its last changes should be uploaded. [`Output::Stopped`] follows.
    Stop,
}

/// Something for the driver to do or to report.
#[derive(Debug)]
pub enum Output {
    /// Run an action.
    Run(Lane, Action),
    /// From now on, keep only the WAL entries from this index on.
    HoldWal(LogIndex),
    /// The log archive is known to be intact up to here.
    Archived(Point),
    /// This member has begun a new chain of log files here.
    ChainStarted(Point),
    /// The log archive has a gap.
    Gap(Gap),
    /// The log archive cannot continue without a new backup.
    BackupNeeded,
    /// An attempt has failed, and will be repeated after this pause.
    Failed(Lane, Error, Duration),
    /// An attempt has ended without an error.
    Succeeded(Lane),
    /// The last upload has ended. The error says why changes may be missing.
    Stopped(Result<(), String>),
}

/// Work that reads the WAL or uses the target.
#[derive(Clone, Debug)]
pub enum Action {
    /// Finds the last intact log file, without checking the given one again. Yields [`Outcome::End`].
    FindEnd(Option<LogFile>),
    /// Reads the entry at an index, as one of those that lead to a mark. Yields [`Outcome::Entry`].
    ReadEntry(LogIndex, Mark),
    /// Yields [`Outcome::Catalog`].
    ListBackups,
    /// Uploads the entries after `from` up to the last mark. Yields [`Outcome::Uploaded`] or [`Outcome::EntriesMissing`].
    #[allow(missing_docs)]
    Upload {
        folder: Folder,
        from: Point,
        marks: Vec<Mark>,
    },
    /// Yields [`Outcome::Inventory`].
    ListAll,
    /// Takes a backup. Yields [`Outcome::BackedUp`].
    BackUp,
    /// Deletes what has expired at this time, in seconds since 1970. Yields [`Outcome::Pruned`].
    Prune(i64),
}

/// The result of an [`Action`].
#[derive(Debug)]
pub enum Outcome {
    /// The last intact log file and the folder for the next one, if there is any.
    End(Option<(LogFile, Folder)>),
    /// The entry, if the WAL still has it.
    Entry(Option<wal::Entry>),
    /// The backups.
    Catalog(Catalog),
    /// The log file is stored, and was read back.
    Uploaded(LogFile),
    /// The entries were purged, or the member has received a snapshot in their place.
    EntriesMissing,
    /// The backups and the log files.
    Inventory(Inventory),
    /// The backup is stored, and was read back.
    #[allow(missing_docs)]
    BackedUp {
        id: BackupId,
        bytes: u64,
        comparison: Comparison,
    },
    /// The backups that were deleted.
    Pruned(Vec<BackupId>),
}

/// The uploader's request for a backup outside the schedule.
pub(super) struct Request {
    pub(super) since: Instant,
    /// The backups that were of no use. Any other scheduled backup answers the request.
    pub(super) known: Vec<BackupId>,
}

/// What both halves of the archiver need during one step.
pub(super) struct Context<'a> {
    pub(super) options: &'a ArchiverOptions,
    pub(super) seen: &'a Observation,
    pub(super) now: Time,
    pub(super) outputs: Vec<Output>,
}

impl Context<'_> {
    pub(super) fn has_waited(&self, since: Instant, wait: Duration) -> bool {
        self.now.monotonic.saturating_since(since) >= wait
    }

    /// How long this member leaves the work of a period to the others. `None` if it must not do that work at all.
    pub(super) fn delay(&self, schedule: &Schedule) -> Option<Duration> {
        let seen = self.seen;
        seen.is_connected()
            .then(|| schedule.delay(seen.own, seen.leader, &seen.running))
    }

    /// The number of members whose turn comes before that of this member.
    pub(super) fn place(&self) -> u32 {
        Schedule::place(self.seen.own, self.seen.leader, &self.seen.running)
    }
}
