//! The inputs and outputs of the [`crate::Archiver`].

use std::collections::BTreeSet;
use std::time::Duration;

use api::clock::Instant;
use fence::Standing;
use types::{LogIndex, MemberId, Revision, Term};

use crate::catalog::Catalog;
use crate::error::Error;
use crate::heartbeat::Heartbeat;
use crate::inventory::{Gap, Inventory};
use crate::log::format::TimeSample;
use crate::log::name::{Folder, LogFile};
use crate::loss::Loss;
use crate::manifest::Comparison;
use crate::name::BackupId;
use crate::point::Point;
use crate::rate_limit::RateLimit;
use crate::schedule::Schedule;
use crate::settings::Settings;

/// The pause before retrying after the first failure. The pause doubles with each further failure.
pub(super) const RETRY_PAUSE_MIN: Duration = Duration::from_secs(1);

/// The settings that the archiver's decisions depend on.
#[derive(Clone, Debug)]
pub struct ArchiverOptions {
    /// The cluster ID, which determines the offset of the backup periods.
    pub cluster_id: u64,
    /// The schedule for full backups.
    pub schedule: Schedule,
    /// The schedule for log uploads, or `None` if the log archive is turned off.
    pub log_schedule: Option<Schedule>,
    /// How many bytes of unarchived entries trigger an early upload. Members take turns to upload, and a member with a
    /// later turn uses a higher threshold, up to twice this value for the last member.
    pub backlog_bytes: u64,
    /// The limit on the transfers of full backups.
    pub rate_limit: Option<RateLimit>,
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
    /// Derives the archiver's options from a member's backup settings.
    pub fn of(settings: &Settings, cluster_id: u64) -> ArchiverOptions {
        ArchiverOptions {
            cluster_id,
            schedule: settings.schedule,
            log_schedule: settings.log_schedule,
            // Members take turns to upload, and the last in line waits for twice this threshold. We use a quarter of
            // the WAL space that may be retained, so that even the last member starts its upload when only half of that
            // space is used.
            backlog_bytes: settings.log_hold_bytes.max(wal::SEGMENT_BYTES) / 4,
            rate_limit: settings.rate_limit,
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

/// A reading of the monotonic clock and the wall clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct Time {
    /// Monotonic time, used for all delays and timeouts.
    pub monotonic: Instant,
    /// Wall-clock time, used to date backups and changes. It may jump in either direction, and may differ between
    /// members.
    pub unix_seconds: i64,
}

/// The state of the member.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// The index of the last applied entry. It must be read from the same store view as `applied_term` and `revision`.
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
    /// Whether the member serves reads despite not being ready, which it does after a while without a leader.
    pub is_readable: bool,
    /// Whether the member is sidelined or outvoted, so that `revision` may be wrong.
    pub distrusts_data: bool,
    /// Whether the member has stopped applying entries.
    pub is_stopped: bool,
    /// This member's ID.
    pub own: MemberId,
    /// The leader, or [`MemberId::NONE`].
    pub leader: MemberId,
    /// The other members that this member is connected to.
    pub running: Vec<MemberId>,
    /// Whether the cluster has other members, running or not.
    pub has_peers: bool,
    /// The member's election timeout, including the time that slow syncs have recently added to it.
    pub election_timeout: Duration,
}

impl Observation {
    /// Whether the member is ready and has a leader. If not, its data may be stale, so it skips its turns.
    pub(super) fn is_connected(&self) -> bool {
        self.is_ready && self.leader != MemberId::NONE
    }
}

/// The kinds of work that the archiver does. They run independently, so that a long backup does not delay log
/// uploads, and neither delays a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Log files.
    Log,
    /// Backups and retention.
    Backup,
    /// Heartbeats.
    Heartbeat,
}

/// An event for the archiver to handle.
#[derive(Debug)]
#[allow(clippy::large_enum_variant)] // Inputs are handled one at a time, and never stored.
pub enum Input {
    /// Time has passed.
    Tick,
    /// A lane's action has finished. An action that failed or timed out may still take effect later.
    Done(Lane, Result<Outcome, Error>),
    /// The member has stopped, and its last changes should be uploaded. The archiver emits [`Output::Stopped`] when it
    /// is done.
    Stop,
}

/// Something that the code running the archiver has to do or report.
#[derive(Debug)]
pub enum Output {
    /// Run an action.
    Run(Lane, Action),
    /// The WAL must keep the entries from this index on. The archiver no longer needs earlier entries.
    HoldWal(LogIndex),
    /// The log archive is known to be intact up to this point.
    Archived(Point),
    /// This member has begun a new chain of log files at this point in the log.
    ChainStarted(Point),
    /// The log archive has a gap.
    Gap(Gap),
    /// The log archive cannot continue without a new backup.
    BackupNeeded,
    /// An attempt has failed, and will be repeated after this pause.
    Failed(Lane, Error, Duration),
    /// An attempt has ended without an error.
    Succeeded(Lane),
    /// The final upload after [`Input::Stop`] has finished. An error explains why changes may be missing from the
    /// archive.
    Stopped(Result<(), String>),
}

/// Work that reads the WAL or uses the target.
#[derive(Clone, Debug)]
pub enum Action {
    /// Finds the last intact log file. The given file is already known to be intact, so it isn't downloaded again.
    /// Yields [`Outcome::End`].
    FindEnd(Option<LogFile>),
    /// Reads the WAL entry at the given index, and yields [`Outcome::Entry`].
    ///
    /// The sample identifies a committed entry at or after that index. The WAL reader needs such an entry to tell
    /// committed entries from those that a later leader overwrote.
    ReadEntry(LogIndex, TimeSample),
    /// Lists the full backups. Yields [`Outcome::Catalog`].
    ListBackups,
    /// Uploads the entries after `from` up to the last sample. Yields [`Outcome::Uploaded`] or [`Outcome::EntriesMissing`].
    #[allow(missing_docs)]
    Upload {
        folder: Folder,
        from: Point,
        samples: Vec<TimeSample>,
    },
    /// Lists the full backups and the log files. Yields [`Outcome::Inventory`].
    ListAll,
    /// Takes a backup. Yields [`Outcome::BackedUp`].
    BackUp,
    /// Deletes the files that have expired by the given Unix time, in seconds. Yields [`Outcome::Pruned`].
    Prune(i64),
    /// Runs [`crate::Archive::exchange_records`]. Yields [`Outcome::Standing`].
    ExchangeRecords(Standing),
    /// Records that the cluster lacks data that the target has. Yields [`Outcome::LossRecorded`].
    RecordLoss(Loss),
    /// Yields [`Outcome::LastHeartbeat`].
    FindHeartbeat,
    /// Writes a heartbeat. Yields [`Outcome::HeartbeatStored`].
    Beat(Heartbeat),
}

/// The result of an [`Action`].
#[derive(Debug)]
pub enum Outcome {
    /// The last intact log file and the folder for the next file, or `None` if there is no intact log file.
    End(Option<(LogFile, Folder)>),
    /// The entry, if the WAL still has it.
    Entry(Option<wal::Entry>),
    /// The backups.
    Catalog(Catalog),
    /// The log file is stored, and was read back.
    Uploaded(LogFile),
    /// The WAL doesn't have the entries to upload, because they were purged or the member received a snapshot instead
    /// of them.
    EntriesMissing,
    /// The backups and the log files.
    Inventory(Inventory),
    /// The backup is stored, and was read back.
    #[allow(missing_docs)]
    BackedUp {
        id: BackupId,
        bytes: u64,
        stored_bytes: u64,
        comparison: Comparison,
    },
    /// The backups that were deleted.
    Pruned(Vec<BackupId>),
    /// The cluster's standing, including what the target says about it.
    Standing(Standing),
    /// The target has a record of this loss.
    LossRecorded(Loss),
    /// The newest heartbeat in the target.
    LastHeartbeat(Option<Heartbeat>),
    /// The heartbeat is stored.
    HeartbeatStored(Heartbeat),
}

/// The log uploader's request that the scheduler take a backup early, so that a new chain of log files can start.
pub(super) struct Request {
    pub(super) since: Instant,
    /// The backups that existed at the time of the request. None of them can start a new chain, so the request is
    /// satisfied once a scheduled backup appears that isn't in this list.
    pub(super) known: Vec<BackupId>,
}

/// The inputs and outputs that the uploader and the scheduler share during one step.
pub(super) struct Context<'a> {
    pub(super) options: &'a ArchiverOptions,
    pub(super) seen: &'a Observation,
    pub(super) now: Time,
    /// The member's revision when it became ready.
    pub(super) ready_revision: Option<Revision>,
    /// Since when the member has had a leader, without being paused.
    pub(super) connected_since: Option<Instant>,
    pub(super) outputs: Vec<Output>,
}

impl Context<'_> {
    /// The record for a history that this member lacks, or `None` if no key was ever written in that history.
    pub(super) fn loss(&self, end: Point) -> Option<Loss> {
        (end.revision > Revision(1)).then_some(Loss {
            end,
            cluster_id: self.options.cluster_id,
            was_emptied: self.ready_revision <= Some(Revision(1)),
            is_accepted: false,
        })
    }

    pub(super) fn has_waited(&self, since: Instant, wait: Duration) -> bool {
        self.now.monotonic.saturating_since(since) >= wait
    }

    /// How long this member waits for its turn, or `None` if it must skip its turn because its data may be stale.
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
