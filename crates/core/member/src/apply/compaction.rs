//! Runs MVCC compactions in small steps so that applying entries is never held up for long. Rows are scanned in a
//! background job, with a short pause after each batch. etcd instead pauses for a fixed 10 ms
//! after each batch, because its batches block all writes.

use std::time::Duration;

use api::clock::Instant;
use gocompat::human_bytes;
use gocompat::log::LogLine;
use state_machine::ReplyAfter;
use types::Revision;

use super::ApplyStage;
use super::commit_schedule::Waiting;
use crate::error::ApplyError;
use crate::measure::{Measure, Work};
use crate::message::{JobDone, JobResult, ToApply};
use crate::router::{Job, JobKind, Router};

/// The longest pause between two scans, unless `--compaction-sleep-interval` is set.
const PAUSE_MAX: Duration = Duration::from_millis(10);
/// Scans wait for a running commit once this many rows are pending, so that their deletions can't pile up.
const PENDING_ROWS_MAX: usize = 5_000;
/// When to try a damaged page again. A disk that couldn't read it may have recovered.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// The progress of the current compaction.
pub(super) struct Compaction {
    /// When the next step is due. `None` while waiting for a scan or a commit, or if no compaction is running.
    next: Option<Instant>,
    /// Whether a background job is scanning rows.
    scanning: bool,
    /// The last compaction that has finished, as long as its deletions aren't in the data file.
    uncommitted: Option<Revision>,
    /// The [`mvcc::CompactionScan::rewritten_bytes`] of the next commit, for which the file may have to grow.
    rewritten_bytes: usize,
    started: Instant,
    scan_started: Instant,
}

impl Compaction {
    /// Schedules a step immediately, to resume any compaction that was interrupted by a restart.
    pub(super) fn new(now: Instant) -> Compaction {
        Compaction {
            next: Some(now),
            scanning: false,
            uncommitted: None,
            rewritten_bytes: 0,
            started: now,
            scan_started: now,
        }
    }

    /// When the next compaction step is due. Returns `None` during a scan, so a newly requested compaction waits until
    /// the scan has ended.
    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.next.filter(|_| !self.scanning)
    }

    pub(super) fn is_scanning(&self) -> bool {
        self.scanning
    }

    pub(super) fn is_uncommitted(&self) -> bool {
        self.uncommitted.is_some()
    }

    pub(super) fn committed(&mut self, revision: Revision) {
        self.uncommitted.take_if(|last| *last <= revision);
    }

    pub(super) fn scheduled(&mut self, now: Instant) {
        self.next = Some(now);
        self.started = now;
    }

    /// Wakes the compaction after a commit, in case it was waiting for that commit.
    pub(super) fn file_committed(&mut self, now: Instant) {
        if !self.scanning && self.next.is_none() {
            self.next = Some(now);
        }
    }
}

impl ApplyStage {
    pub(super) fn step_compaction(&mut self, router: &dyn Router) {
        let compaction = &self.replica.compaction;
        if self.stopping || compaction.next_wake().is_none_or(|next| next > self.now) {
            return;
        }
        let store = self.replica.machine.store();
        // Deletions are urgent until a commit has taken them.
        if !store.pending().urgent {
            self.replica.compaction.rewritten_bytes = 0;
        }
        if store.is_committing() && store.pending().ops >= PENDING_ROWS_MAX
            || self.replica.compaction.rewritten_bytes >= mvcc::CompactionScan::REWRITTEN_BYTES_MAX
        {
            self.replica.compaction.next = None;
            return;
        }
        router.measure(Measure::Begins(Work::CompactIndex));
        let next = self.replica.machine.store().compaction_next();
        // Report the duration only if the step just worked on the in-memory index (`Again`). In the other cases, the
        // measured time would include a scan or a wait.
        if matches!(next, mvcc::CompactionNext::Again) {
            router.measure(Measure::Ends(Work::CompactIndex));
        }
        self.replica.compaction.next = match next {
            mvcc::CompactionNext::Idle | mvcc::CompactionNext::Waits => None,
            mvcc::CompactionNext::Again => Some(self.now),
            mvcc::CompactionNext::Scan(mut scan) => {
                self.replica.compaction.scanning = true;
                self.replica.compaction.scan_started = self.now;
                router.job(Job::new(JobKind::Compact, move |router: &dyn Router| {
                    router.measure(Measure::Begins(Work::CompactRows));
                    let result = scan.run();
                    router.measure(Measure::Ends(Work::CompactRows));
                    router.to_apply(ToApply::JobDone(JobDone(JobResult::Scanned(scan, result))));
                }));
                None
            }
        };
    }

    pub(super) fn compaction_scanned(
        &mut self,
        scan: mvcc::CompactionScan,
        result: Result<(), mvcc::Error>,
        router: &dyn Router,
    ) -> Result<(), ApplyError> {
        self.replica.compaction.scanning = false;
        let is_blocked = result.as_ref().is_err_and(mvcc::Error::is_damaged_page);
        if is_blocked {
            router.log(LogLine::warn(
                "compactions have to wait for the repair, so the data file will grow",
            ));
            for held in self
                .replies
                .release(|after| matches!(after, ReplyAfter::Compaction(_)))
            {
                self.reply(held.id, Err(api::error::RESPONSE_DAMAGED), router);
            }
        } else {
            result?;
        }
        self.replica.compaction.rewritten_bytes += scan.rewritten_bytes();
        if let Some(done) = self.replica.machine.store().compaction_scanned(scan)? {
            let took = self.now - self.replica.compaction.started;
            router.measure(Measure::Compacted { took });
            self.shared.counters.compacted_rows.add(done.deleted);
            let db = self.replica.machine.store().db();
            let size = db.size();
            let size_in_use = db.size_in_use();
            // Keep the field order, because scripts parse this line by position.
            router.log(
                LogLine::info("finished scheduled compaction")
                    .with("compact-revision", done.revision)
                    .with("took", took)
                    .with("number-of-keys-compacted", done.deleted)
                    .with("hash", u64::from(done.hash.hash))
                    .with("current-db-size-bytes", size)
                    .with("current-db-size", human_bytes(size))
                    .with("current-db-size-in-use-bytes", size_in_use)
                    .with("current-db-size-in-use", human_bytes(size_in_use)),
            );
            if done.covers_all {
                router.log(
                    LogLine::info("storing new hash")
                        .with("hash", u64::from(done.hash.hash))
                        .with("revision", done.revision)
                        .with("compact-revision", done.hash.compact_revision),
                );
            }
            self.replica.compaction.uncommitted = Some(done.revision);
            self.commits.wait(Waiting::Compacted(done.revision));
        }
        let pause = match self.config.compaction_sleep_interval {
            _ if is_blocked => RETRY_AFTER,
            Duration::ZERO => PAUSE_MAX.min((self.now - self.replica.compaction.scan_started) / 3),
            pause => pause,
        };
        self.replica.compaction.next = Some(self.now + pause);
        Ok(())
    }
}
