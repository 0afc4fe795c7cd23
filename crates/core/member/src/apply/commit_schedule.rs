//! Decides when to commit applied changes to the data file and when to write a snapshot file.
//!
//! Entries are already durable in the WAL, so changes are batched in memory and committed after an interval, when the
//! batch grows large, or when something needs an up-to-date file (see `Waiting`). This module only makes the decisions,
//! which keeps it easy to test. The `data_file` module carries them out.

use std::time::Duration;

use api::clock::Instant;
use mvcc::{CommitJob, Pending};
use types::{LogIndex, Revision};

use crate::config::Config;
use crate::message::SnapshotFile;

/// A batch that reaches this many bytes is committed early, because uncommitted changes are held in memory.
const COMMIT_BYTES: usize = 32 << 20;

/// Without `--backend-batch-interval`, changes are committed after this long, as in etcd, unless they are part of a
/// trickle.
const INTERVAL: Duration = Duration::from_millis(100);
/// A steady trickle of writes may wait this long, as long as it stays below `TRICKLE_BYTES_MAX`. That pays off because
/// every commit rewrites some branch pages and syncs twice. The trickle ends with a pause of `INTERVAL`: the WAL only
/// records with the next write that an entry was committed, so the last write depends on the data file for that.
const TRICKLE_INTERVAL: Duration = Duration::from_secs(1);
const TRICKLE_BYTES_MAX: usize = 1 << 20;

/// Backpressure limit: proposals are refused while more than this many bytes are waiting to be committed.
const PENDING_BYTES_MAX: usize = 512 << 20;

/// Take a snapshot after this many bytes of entries, however few entries that is. This bounds memory at the next start,
/// which loads every entry after the snapshot.
const SNAPSHOT_BYTES: u64 = 64 << 20;

/// How long to wait before the next attempt on a full disk.
const FULL_RETRY: Duration = Duration::from_secs(1);

pub(super) struct CommitSchedule {
    limits: Limits,
    /// The earliest time for the next snapshot. It is pushed back after a failed attempt.
    snapshot_at: Instant,
    /// When the pending changes must be committed.
    due: Option<Instant>,
    /// Until when further writes may postpone `due`, and the number of pending changes when that last happened.
    trickle: (Instant, usize),
    /// Work that is waiting for the next commit.
    waiting: Vec<Waiting>,
    /// Work that is waiting for the commit in progress.
    in_flight: Vec<Waiting>,
    /// Set while the data file is being replaced. No commit may begin in that time.
    frozen: bool,
    /// Set while a snapshot has to wait for the end of a repair.
    holds_snapshots: bool,
    /// A commit that is held back until the local WAL is durable up to the given index.
    gated: Option<(LogIndex, CommitJob)>,
    /// Whether the last commit found the disk full.
    full: bool,
    /// Whether proposals are refused because too many bytes are pending.
    overloaded: bool,
    snapshot_index: LogIndex,
    /// The total size of the entries applied since the newest snapshot file.
    applied_bytes: u64,
    /// The part of `applied_bytes` that the next snapshot file covers.
    covered_bytes: u64,
    snapshot: SnapshotState,
}

#[derive(Clone, Copy, Debug)]
struct Limits {
    interval: Option<Duration>,
    ops_max: usize,
    snapshot_count: u64,
}

#[derive(Debug)]
enum SnapshotState {
    Idle,
    /// A snapshot will be taken with the next commit.
    Wanted,
    /// The snapshot has been taken, and waits for the commit that brings the data file up to the snapshot's index.
    Committing(Box<SnapshotFile>),
    /// The WAL stage is writing the snapshot file.
    Saving,
}

/// Something that waits for a commit.
pub(super) enum Waiting {
    /// A client request that reads the data file itself.
    Pin(u64),
    /// The replies to a physical compaction, which wait until the compaction's deletions are in the data file.
    Compacted(Revision),
    Defragment,
    /// A snapshot for a follower.
    SendSnapshot(Box<raft::Message>),
    /// A snapshot for the journal.
    JournalSnapshot,
    /// Somebody who may want to copy the data file: a member that is repairing itself, or the operator of a halted journal.
    Copy,
    /// A graceful shutdown, which waits for the final commit.
    Stop,
}

/// A commit that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Due {
    /// Commit even if only the consistent index has changed.
    pub(super) force: bool,
    /// Whether to also take a snapshot of the state that is being committed. See [`CommitSchedule::snapshot_taken`].
    pub(super) with_snapshot: bool,
}

/// The work that is unblocked when a commit ends.
pub(super) struct Ended {
    /// The snapshot file that can be written now.
    pub(super) snapshot: Option<SnapshotFile>,
    /// Everything that waited for this commit.
    pub(super) waiting: Vec<Waiting>,
    /// Whether a graceful shutdown was waiting and can now finish.
    pub(super) can_stop: bool,
}

impl CommitSchedule {
    /// `snapshot_index` is the index of the newest snapshot file, and `applied_bytes` is the total size of the entries
    /// applied since that snapshot.
    pub(super) fn new(config: &Config, snapshot_index: LogIndex, applied_bytes: u64) -> CommitSchedule {
        let default = Config::default();
        let limits = Limits {
            interval: Some(config.backend_batch_interval).filter(|interval| !interval.is_zero()),
            ops_max: match config.backend_batch_limit {
                0 => default.backend_batch_limit,
                limit => limit,
            },
            snapshot_count: config.snapshot_count,
        };
        CommitSchedule {
            applied_bytes,
            ..CommitSchedule::with_limits(limits, snapshot_index)
        }
    }

    fn with_limits(limits: Limits, snapshot_index: LogIndex) -> CommitSchedule {
        CommitSchedule {
            limits,
            snapshot_at: Instant::default(),
            due: None,
            trickle: Default::default(),
            waiting: Vec::new(),
            in_flight: Vec::new(),
            frozen: false,
            holds_snapshots: false,
            gated: None,
            full: false,
            overloaded: false,
            snapshot_index,
            applied_bytes: 0,
            covered_bytes: 0,
            snapshot: SnapshotState::Idle,
        }
    }

    /// The index of the newest snapshot file.
    pub(super) fn snapshot_index(&self) -> LogIndex {
        self.snapshot_index
    }

    pub(super) fn wait(&mut self, waiting: Waiting) {
        self.waiting.push(waiting);
    }

    pub(super) fn want_snapshot(&mut self) {
        if matches!(self.snapshot, SnapshotState::Idle) {
            self.snapshot = SnapshotState::Wanted;
        }
    }

    /// Counts the size of an applied entry towards the next snapshot.
    pub(super) fn entry_applied(&mut self, bytes: usize) {
        self.applied_bytes += bytes as u64;
    }

    pub(super) fn freeze(&mut self, frozen: bool) {
        self.frozen = frozen;
    }

    pub(super) fn hold_snapshots(&mut self, holds: bool) {
        self.holds_snapshots = holds;
    }

    pub(super) fn next_wake(&self) -> Option<Instant> {
        if self.frozen || !self.in_flight.is_empty() {
            return None;
        }
        self.due
    }

    /// Returns `Some(true)` when the member becomes overloaded and must refuse proposals, `Some(false)` when it
    /// recovers, and `None` if nothing has changed.
    pub(super) fn overload_change(&mut self, pending: Pending) -> Option<bool> {
        let overloaded = pending.bytes > PENDING_BYTES_MAX;
        (std::mem::replace(&mut self.overloaded, overloaded) != overloaded).then_some(overloaded)
    }

    /// The commit that should begin now, if any. `applied` is the applied index.
    pub(super) fn poll(
        &mut self,
        applied: LogIndex,
        pending: Pending,
        is_committing: bool,
        now: Instant,
    ) -> Option<Due> {
        let new = applied.since(self.snapshot_index);
        let many = new > self.limits.snapshot_count || (new > 0 && self.applied_bytes > SNAPSHOT_BYTES);
        if many && now >= self.snapshot_at {
            self.want_snapshot();
        }
        if self.frozen || is_committing {
            return None;
        }
        if pending.ops > 0 && self.due.is_none() {
            self.due = Some(now + self.limits.interval.unwrap_or(INTERVAL));
            self.trickle = (now + TRICKLE_INTERVAL, pending.ops);
        }
        let (until, ops) = self.trickle;
        if self.limits.interval.is_none()
            && !self.full
            && pending.ops > ops
            && pending.bytes < TRICKLE_BYTES_MAX
        {
            self.due = Some(until.min(now + INTERVAL));
            self.trickle.1 = pending.ops;
        }
        let wanted = matches!(self.snapshot, SnapshotState::Wanted) && !self.holds_snapshots;
        // On a full disk, client requests and defragmentations still trigger a commit immediately, so that they fail
        // fast. Replies to a compaction can wait for the next scheduled retry.
        let urgent = |waiting: &Waiting| !self.full || !matches!(waiting, Waiting::Compacted(_));
        let asked = wanted || self.waiting.iter().any(urgent);
        let due = self.due.is_some_and(|due| due <= now);
        let large = pending.ops >= self.limits.ops_max || pending.bytes >= COMMIT_BYTES || pending.urgent;
        if !(asked || due || (large && !self.full)) {
            return None;
        }
        // If the last commit failed on a full disk, commit even if no data is pending. The failed commit may have
        // carried nothing but a new consistent index, which still has to be written.
        let force = wanted || !self.waiting.is_empty() || self.full;
        self.due = None;
        let with_snapshot = wanted && applied > self.snapshot_index;
        if wanted {
            self.snapshot = SnapshotState::Idle;
        }
        self.in_flight.append(&mut self.waiting);
        Some(Due { force, with_snapshot })
    }

    /// Stores the snapshot taken for the commit that [`Self::poll`] just returned, until that commit ends.
    pub(super) fn snapshot_taken(&mut self, file: SnapshotFile) {
        self.covered_bytes = self.applied_bytes;
        self.snapshot = SnapshotState::Committing(Box::new(file));
    }

    /// Returns the snapshot messages for followers that will be sent when the current commit ends.
    pub(super) fn outgoing_snapshots(&mut self) -> impl Iterator<Item = &mut raft::Message> {
        self.in_flight.iter_mut().filter_map(|waiting| match waiting {
            Waiting::SendSnapshot(message) => Some(&mut **message),
            _ => None,
        })
    }

    /// Holds a commit back until the WAL is durable up to `index`. If a client is waiting to read the data file, the
    /// job is also told to provide a copy of the data for that client in case the disk turns out to be full.
    pub(super) fn gate(&mut self, index: LogIndex, job: CommitJob) {
        let is_pin = |waiting: &Waiting| matches!(waiting, Waiting::Pin(_));
        let job = match self.in_flight.iter().any(is_pin) {
            true => job.copying_if_full(),
            false => job,
        };
        self.gated = Some((index, job));
    }

    /// Returns the commit that `gate` held back, provided that the WAL is now durable up to the commit's index.
    pub(super) fn take_gated(&mut self, is_durable: impl FnOnce(LogIndex) -> bool) -> Option<CommitJob> {
        let (index, _) = self.gated.as_ref()?;
        match is_durable(*index) {
            true => self.gated.take().map(|(_, job)| job),
            false => None,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.full
    }

    /// Records that the disk has space, and returns whether it was considered full until now.
    pub(super) fn has_space(&mut self) -> bool {
        std::mem::take(&mut self.full)
    }

    /// Records a successful commit: the file now holds everything that was applied when the commit began.
    pub(super) fn committed(&mut self) -> Ended {
        let snapshot = match std::mem::replace(&mut self.snapshot, SnapshotState::Saving) {
            SnapshotState::Committing(file) => Some(*file),
            other => {
                self.snapshot = other;
                None
            }
        };
        let mut waiting = std::mem::take(&mut self.in_flight);
        let stops = take_stop(&mut waiting);
        let can_stop = stops && matches!(self.snapshot, SnapshotState::Idle);
        if stops && !can_stop {
            self.in_flight.push(Waiting::Stop);
        }
        Ended {
            snapshot,
            waiting,
            can_stop,
        }
    }

    /// Records that a commit failed on a full disk, and schedules a retry. Nothing is lost, because the store keeps the
    /// changes for the next commit. Replies to physical compactions keep waiting for that retry.
    pub(super) fn refused(&mut self, now: Instant) -> Ended {
        self.full = true;
        self.due = Some(now + FULL_RETRY);
        if let SnapshotState::Committing(_) = self.snapshot {
            self.snapshot = SnapshotState::Idle;
            self.snapshot_at = now + FULL_RETRY;
        }
        let (compacted, mut waiting): (Vec<_>, Vec<_>) = std::mem::take(&mut self.in_flight)
            .into_iter()
            .partition(|waiting| matches!(waiting, Waiting::Compacted(_)));
        self.waiting.extend(compacted);
        Ended {
            snapshot: None,
            // Stopping without a commit is safe, because the next start replays the missing entries from the WAL.
            can_stop: take_stop(&mut waiting),
            waiting,
        }
    }

    /// Records that a commit has needed a damaged page. Its work waits for the first commit after the repair.
    pub(super) fn failed(&mut self) {
        if let SnapshotState::Committing(_) = self.snapshot {
            self.snapshot = SnapshotState::Wanted;
        }
        self.waiting.append(&mut self.in_flight);
    }

    /// Records whether the WAL stage managed to write the snapshot file. Returns when to check the versions again, and
    /// whether a graceful shutdown can now finish.
    pub(super) fn snapshot_saved(&mut self, index: LogIndex, saved: bool, now: Instant) -> (Instant, bool) {
        self.snapshot = SnapshotState::Idle;
        let next = if saved {
            self.snapshot_index = index;
            self.applied_bytes -= std::mem::take(&mut self.covered_bytes);
            now
        } else {
            self.snapshot_at = now + FULL_RETRY;
            self.snapshot_at
        };
        (next, take_stop(&mut self.in_flight))
    }

    /// Resets the schedule after the leader's snapshot at `index` has replaced the data file. Waiting work carries over
    /// to the new file. Returns whether the disk was considered full.
    pub(super) fn replaced(&mut self, index: LogIndex) -> bool {
        let new = CommitSchedule::with_limits(self.limits, index);
        let before = std::mem::replace(self, new);
        debug_assert!(before.gated.is_none(), "no commit is on its way to the old file");
        self.waiting = before.waiting;
        self.in_flight = before.in_flight;
        self.overloaded = before.overloaded;
        self.snapshot_at = before.snapshot_at;
        before.full
    }
}

fn take_stop(waiting: &mut Vec<Waiting>) -> bool {
    let before = waiting.len();
    waiting.retain(|waiting| !matches!(waiting, Waiting::Stop));
    waiting.len() < before
}

#[cfg(test)]
mod tests {
    use types::Term;

    use super::*;

    const IDLE: Pending = Pending {
        ops: 0,
        bytes: 0,
        urgent: false,
    };
    const SMALL: Pending = Pending { ops: 1, ..IDLE };

    fn at(millis: u64) -> Instant {
        Instant::from_start(Duration::from_millis(millis))
    }

    fn schedule() -> CommitSchedule {
        let config = Config {
            backend_batch_interval: Duration::from_millis(100),
            snapshot_count: 10,
            ..Config::default()
        };
        CommitSchedule::new(&config, LogIndex::ZERO, 0)
    }

    fn file(index: u64) -> SnapshotFile {
        SnapshotFile {
            index: LogIndex(index),
            term: Term(1),
            conf_state: api::raftpb::ConfState::default(),
            data: bytes::Bytes::new(),
        }
    }

    #[test]
    fn only_a_steady_trickle_of_writes_waits_for_a_whole_second() {
        // A write arrives every 50 ms until `last_ms`.
        for (last_ms, bytes_each, expected_ms) in
            [(0, 1, 100), (300, 1, 400), (5000, 1, 1000), (5000, 1 << 20, 100)]
        {
            let mut schedule = CommitSchedule::new(&Config::default(), LogIndex::ZERO, 0);
            let committed_ms = (0..).step_by(50).find(|&ms| {
                let ops = 1 + ms.min(last_ms) as usize / 50;
                let pending = Pending {
                    ops,
                    bytes: ops * bytes_each,
                    ..SMALL
                };
                schedule.poll(LogIndex(1), pending, false, at(ms)).is_some()
            });
            assert_eq!(committed_ms, Some(expected_ms));
        }
    }

    #[test]
    fn a_commit_begins_after_the_batch_interval_or_with_a_large_batch() {
        let mut schedule = schedule();
        assert_eq!(schedule.poll(LogIndex(1), IDLE, false, at(0)), None);
        assert_eq!(schedule.poll(LogIndex(1), SMALL, false, at(0)), None);
        assert_eq!(schedule.next_wake(), Some(at(100)));
        assert_eq!(
            schedule.poll(LogIndex(1), SMALL, true, at(100)),
            None,
            "another one is under way"
        );
        let due = Due {
            force: false,
            with_snapshot: false,
        };
        assert_eq!(schedule.poll(LogIndex(1), SMALL, false, at(100)), Some(due));
        let large = Pending {
            bytes: COMMIT_BYTES,
            ..SMALL
        };
        assert_eq!(schedule.poll(LogIndex(1), large, false, at(101)), Some(due));
    }

    #[test]
    fn a_snapshot_is_taken_once_after_enough_entries() {
        let mut schedule = schedule();
        let due = schedule.poll(LogIndex(11), SMALL, false, at(0)).unwrap();
        assert!(due.with_snapshot);
        schedule.snapshot_taken(file(11));
        assert_eq!(
            schedule.committed().snapshot.map(|file| file.index),
            Some(LogIndex(11))
        );
        assert_eq!(
            schedule.poll(LogIndex(22), IDLE, false, at(1)),
            None,
            "the WAL stage still writes the first one"
        );
        assert_eq!(schedule.snapshot_saved(LogIndex(11), true, at(2)), (at(2), false));
        assert_eq!(schedule.poll(LogIndex(21), IDLE, false, at(2)), None);
        assert!(
            schedule
                .poll(LogIndex(22), IDLE, false, at(2))
                .unwrap()
                .with_snapshot
        );
    }

    #[test]
    fn a_snapshot_is_taken_after_a_few_large_entries() {
        let mut schedule = schedule();
        let takes = |schedule: &mut CommitSchedule, millis| {
            let due = schedule.poll(LogIndex(9), SMALL, false, at(millis));
            due.is_some_and(|due| due.with_snapshot)
        };
        schedule.entry_applied(64 << 20);
        assert!(!takes(&mut schedule, 1000));
        schedule.entry_applied(1);
        assert!(takes(&mut schedule, 2000));
        schedule.snapshot_taken(file(8));
        schedule.entry_applied(40 << 20);
        schedule.committed();
        schedule.snapshot_saved(LogIndex(8), false, at(2000));
        assert!(!takes(&mut schedule, 2999), "the disk is full");
        assert!(takes(&mut schedule, 4000));
        schedule.snapshot_taken(file(8));
        schedule.entry_applied(24 << 20);
        schedule.committed();
        schedule.snapshot_saved(LogIndex(8), true, at(4000));
        assert!(!takes(&mut schedule, 5000), "24 MiB are new");
        schedule.entry_applied(41 << 20);
        assert!(takes(&mut schedule, 6000));
        // `snapshot_saved` must tolerate a late report, which can arrive after the data file was replaced.
        schedule.snapshot_taken(file(9));
        schedule.committed();
        schedule.snapshot_saved(LogIndex(9), true, at(6000));
        schedule.snapshot_saved(LogIndex(9), true, at(6000));
        assert_eq!(schedule.applied_bytes, 0);
    }

    #[test]
    fn a_full_disk_fails_client_requests_at_once_and_keeps_compactions_waiting() {
        let mut schedule = schedule();
        schedule.wait(Waiting::Pin(1));
        schedule.wait(Waiting::Compacted(Revision(5)));
        assert!(schedule.poll(LogIndex(1), SMALL, false, at(0)).is_some());
        let ended = schedule.refused(at(0));
        assert!(matches!(ended.waiting[..], [Waiting::Pin(1)]));
        assert_eq!(schedule.poll(LogIndex(1), SMALL, false, at(999)), None);
        schedule.wait(Waiting::Pin(2));
        assert!(schedule.poll(LogIndex(1), SMALL, false, at(999)).unwrap().force);
        assert!(schedule.has_space());
        assert_eq!(schedule.committed().waiting.len(), 2);
    }

    #[test]
    fn pending_requests_survive_the_replacement_of_the_data_file() {
        let mut schedule = schedule();
        schedule.freeze(true);
        schedule.wait(Waiting::Pin(1));
        assert_eq!(schedule.poll(LogIndex(50), SMALL, false, at(0)), None);
        assert!(!schedule.replaced(LogIndex(50)));
        assert_eq!(schedule.snapshot_index(), LogIndex(50));
        let due = schedule.poll(LogIndex(50), IDLE, false, at(0)).unwrap();
        assert!(due.force && !due.with_snapshot);
        assert_eq!(schedule.committed().waiting.len(), 1);
    }
}
