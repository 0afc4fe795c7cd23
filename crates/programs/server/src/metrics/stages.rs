//! Measures the work of the member's stages. The stages only report when each piece of work begins and ends, and this
//! module turns those reports into durations.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api::clock::Instant;
use logging::{Log, request};
use member::{AppliedEntry, Measure, Work};
use state_machine::OpKind;

use super::calls::{REQUESTS, RequestKind};
use super::histogram::{APPLY, COMPACTION, DEFRAG, Histogram, INDEX_PAUSE, ROW_PAUSE, USUAL};
use crate::clock::{nanos, unix_ms};

const WORKS: usize = Work::SaveSnapshot as usize + 1;

/// Durations and counters of the stages.
#[derive(Debug)]
pub struct StageMetrics {
    /// `etcd_server_apply_duration_seconds`, indexed by operation and then as `[refused, successful]`.
    pub apply: Vec<[Histogram; 2]>,
    /// Durations of the member's internal proposals, indexed by request kind and then as `[failed, successful]`.
    pub own_requests: Vec<[Histogram; 2]>,
    /// The slow writes counted in `etcd_server_slow_apply_total`. The front threads count the slow reads.
    pub slow_applies: AtomicU64,
    /// Commits to the data file.
    pub commit: Histogram,
    /// The time that a commit spent waiting for the disk.
    pub commit_write: Histogram,
    /// The time that a commit spent preparing pages.
    pub commit_spill: Histogram,
    /// Always 0, because the time spent merging underfull pages is included in `commit_spill`.
    pub commit_rebalance: Histogram,
    /// Defragmentations.
    pub defrag: Histogram,
    /// 1 while the data file is being defragmented.
    pub defrag_inflight: AtomicU64,
    /// The duration of each compaction step in the key index.
    pub compact_index: Histogram,
    /// The duration of each compaction step in the data file.
    pub compact_rows: Histogram,
    /// The total duration of each compaction.
    pub compaction: Histogram,
    /// When the last compaction ended, in seconds since 1970.
    pub compaction_last: AtomicU64,
    /// How long it took to write snapshot files.
    pub snap_save: Histogram,
    /// How long it took to encode snapshot files.
    pub snap_marshal: Histogram,
    /// Confirmed rounds to the journal.
    pub journal_round: Histogram,
    /// When each kind of work last began or ended, in nanoseconds since the clock started.
    began: [AtomicU64; WORKS],
}

impl Default for StageMetrics {
    fn default() -> StageMetrics {
        let usual = || Histogram::new(USUAL);
        StageMetrics {
            apply: (0..OpKind::ALL.len())
                .map(|_| [Histogram::new(APPLY), Histogram::new(APPLY)])
                .collect(),
            own_requests: (0..REQUESTS).map(|_| [usual(), usual()]).collect(),
            slow_applies: AtomicU64::new(0),
            commit: usual(),
            commit_write: usual(),
            commit_spill: usual(),
            commit_rebalance: usual(),
            defrag: Histogram::new(DEFRAG),
            defrag_inflight: AtomicU64::new(0),
            compact_index: Histogram::new(INDEX_PAUSE),
            compact_rows: Histogram::new(ROW_PAUSE),
            compaction: Histogram::new(COMPACTION),
            compaction_last: AtomicU64::new(0),
            snap_save: usual(),
            snap_marshal: usual(),
            journal_round: usual(),
            began: std::array::from_fn(|_| AtomicU64::new(0)),
        }
    }
}

impl StageMetrics {
    /// Records `now` as the latest timestamp of `work`, and returns the time since its previous timestamp.
    fn begin(&self, work: Work, now: Instant) -> Duration {
        let now = nanos(now);
        let began = self.began[work as usize].swap(now, Ordering::Relaxed);
        Duration::from_nanos(now.saturating_sub(began))
    }

    /// Records a report from a stage. `disk` tells how much of a commit was spent on I/O. Entries that take longer than
    /// `apply_max` to apply are logged.
    pub fn measure(
        &self,
        measure: Measure<'_>,
        now: Instant,
        disk: &super::DiskMetrics,
        log: &Log,
        apply_max: Duration,
    ) {
        match measure {
            Measure::Begins(work) => {
                self.begin(work, now);
                match work {
                    Work::Commit => {
                        disk.take_data_time();
                    }
                    Work::Defragment => self.defrag_inflight.store(1, Ordering::Relaxed),
                    _ => {}
                }
            }
            Measure::Ends(work) => self.end(work, now, disk),
            Measure::Applied(entry) => {
                let took = self.begin(Work::Applying, now);
                self.applied(&entry, took, log, apply_max);
            }
            Measure::AppliedBatch(_) | Measure::Changed(_) | Measure::Installed(_) => {}
            Measure::Compacted { took } => {
                self.compaction.observe(took);
                let seconds = unix_ms() / 1000;
                self.compaction_last.store(seconds, Ordering::Relaxed);
            }
            Measure::JournalRound { took } => self.journal_round.observe(took),
            Measure::InternalProposal { op, took, answered } => {
                let kind = RequestKind::Op(op).number();
                self.own_requests[kind][usize::from(answered)].observe(took);
            }
        }
    }

    fn end(&self, work: Work, now: Instant, disk: &super::DiskMetrics) {
        let took = self.begin(work, now);
        match work {
            Work::Applying => {}
            Work::Commit => {
                let waited = disk.take_data_time().min(took);
                self.commit.observe(took);
                self.commit_write.observe(waited);
                self.commit_spill.observe(took - waited);
                self.commit_rebalance.observe(Duration::ZERO);
            }
            Work::Defragment => {
                self.defrag_inflight.store(0, Ordering::Relaxed);
                self.defrag.observe(took);
            }
            Work::CompactIndex => self.compact_index.observe(took),
            Work::CompactRows => self.compact_rows.observe(took),
            Work::MarshalSnapshot => self.snap_marshal.observe(took),
            Work::SaveSnapshot => self.snap_save.observe(took),
        }
    }

    /// Records an applied entry, and logs it if it was slow or failed (etcd: apply/uber_applier.go, dispatch, and
    /// txn/util.go).
    fn applied(&self, entry: &AppliedEntry<'_>, took: Duration, log: &Log, apply_max: Duration) {
        let done = entry
            .refused
            .is_none_or(|status| *status == api::error::COMPACTED);
        self.apply[entry.op as usize][usize::from(done)].observe_alone(took);
        let slow = took > apply_max;
        if !slow && done {
            return;
        }
        let text = request::entry(entry.data);
        let response = entry
            .answer_bytes
            .map(|bytes| format!("size:{bytes}"))
            .unwrap_or_default();
        if slow {
            self.slow_applies.fetch_add(1, Ordering::Relaxed);
            let line = log
                .warn("apply request took too long")
                .span("took", took)
                .span("expected-duration", apply_max)
                .text("prefix", "")
                .text("request", &text)
                .text("response", &response);
            match entry.refused {
                Some(status) => line.error(&status.message).emit(),
                None => line.emit(),
            }
        }
        if let Some(status) = entry.refused.filter(|_| !done) {
            log.warn("failed to apply request")
                .span("took", took)
                .text("request", &text)
                .text("response", &response)
                .error(&status.message)
                .emit();
        }
    }
}
