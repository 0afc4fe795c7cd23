//! Measures the store for the quota guard, and makes room when the guard's rule ([`Fullness`]) asks for it.

use std::time::Duration;

use api::clock::Instant;
use api::etcdserverpb::AlarmType;
use gocompat::log::LogLine;
use limits::Fullness;
use mvcc::Size;
use state_machine::Quota;

use super::ApplyStage;
use super::internal_proposals::InternalProposal;
use crate::message::FrontendEvent;
use crate::policy::history_size::{HistorySize, Sample};
use crate::router::Router;

/// We measure whenever this fraction of the quota has been written, so that no client can outrun us.
const CHECKS_PER_QUOTA: u64 = 500;
/// Space is freed without any write, so we also measure after this time.
const CHECK_EVERY: Duration = Duration::from_millis(50);
/// The pause after we have proposed a compaction, in case that proposal fails at once.
const PROPOSE_EVERY: Duration = Duration::from_millis(100);
/// We repack the pages once this percentage of the quota is needed, if their unused parts have grown by the second one.
const REPACK_FROM_PERCENT: u64 = 70;
const REPACK_GAIN_PERCENT: u64 = 15;
/// We end snapshot downloads once this percentage of the quota is occupied, if readers hold the second one.
const EVICT_FROM_PERCENT: u64 = 97;
const EVICT_HELD_PERCENT: u64 = 2;

/// What we know about the current data file.
#[derive(Default)]
pub(super) struct QuotaGuard {
    check_at: Instant,
    /// The value of [`ApplyStage::written_bytes`] at which the next check is due, even before `check_at`.
    check_at_written: u64,
    propose_at: Instant,
    history: Option<HistorySize>,
    /// The last measurement, until [`ApplyStage::make_room`] has acted on it.
    unheeded: Option<Fullness>,
    /// What the current keys take in the data file beyond their own size.
    overhead_bytes: u64,
    /// The part of that which the last repacking hasn't removed.
    packed_overhead_bytes: u64,
    is_repacking: bool,
}

impl ApplyStage {
    /// Call this before writes are acknowledged, because the front threads only count them until then.
    pub(super) fn check_fullness(&mut self) {
        let is_compacting = self.is_compaction_unfinished();
        self.choose_quota();
        let written = self.written_bytes();
        let is_due = self.now >= self.quota_guard.check_at || written >= self.quota_guard.check_at_written;
        if self.stopping || !is_due {
            return;
        }
        let guarded = self.guarded_quota();
        // We measure while the guard is off too, so that it doesn't have to begin without knowing the history.
        let quota = guarded.or(Quota::from_config(self.config.quota_backend_bytes).bytes_max());
        self.quota_guard.check_at = self.now + CHECK_EVERY;
        self.quota_guard.check_at_written = written + quota.unwrap_or(u64::MAX) / CHECKS_PER_QUOTA;
        let measured = quota.and_then(|quota| self.measure(quota));
        let (Some(fullness), Some(_)) = (measured, guarded) else {
            return self.shared.limits.set_fullness(None);
        };
        // A compaction can't free the pages that a reader holds, but a write can't use them either.
        let db = self.replica.machine.store().db();
        let held = db.size_occupied().unwrap_or(0).saturating_sub(db.size_in_use());
        let used = fullness.used + held;
        // During an alarm, clients must get etcd's error.
        let has_alarm = self.replica.machine.alarms().any(AlarmType::Nospace);
        self.shared
            .limits
            .set_fullness((!has_alarm).then_some(Fullness { used, ..fullness }));

        let percent = fullness.quota / 100;
        if used >= EVICT_FROM_PERCENT * percent && held >= EVICT_HELD_PERCENT * percent {
            self.replies.push_all(&FrontendEvent::PagesNeeded);
        }
        self.quota_guard.unheeded = (!is_compacting).then_some(fullness);
    }

    /// Starts a repacking or a compaction if one is due. Unlike a check, this mustn't happen in the middle of other work.
    pub(super) fn make_room(&mut self, router: &dyn Router) {
        self.check_fullness();
        if let Some(fullness) = self.quota_guard.unheeded.take()
            && !self.is_compaction_unfinished()
            && !self.shared.is_outvoted()
        {
            self.repack_if_worthwhile(fullness, router);
            if fullness.must_compact(self.replica.machine.alarms().any(AlarmType::Nospace)) {
                self.discard_older_history(router);
            }
        }
    }

    /// The smallest quota of the voters, if Kubernetes uses the store and every voter is known to have the guard on.
    fn guarded_quota(&mut self) -> Option<u64> {
        if !limits::kubernetes::uses(&self.replica.machine.store().reader()) {
            return None;
        }
        let quota_of = |id| match id == self.shared.member_id || self.shared.journal.is_some() {
            true => self.shared.own_guarded_quota,
            false => self.shared.guarded_quota_of(id),
        };
        // `None` sorts first, so a single voter without the guard turns it off.
        self.voters().into_iter().map(quota_of).min()?
    }

    /// `None` until the file's free pages are known.
    fn measure(&mut self, quota: u64) -> Option<Fullness> {
        let written = self.written_bytes();
        let is_compacting = self.is_compaction_unfinished();
        let store = self.replica.machine.store();
        store.db().size_occupied()?;
        let used = store.size_in_use();
        let live = store.reader().size(b"").stored_bytes();
        let now = Sample {
            revision: store.revision(),
            obsolete: written as i64 - live as i64,
        };
        let guard = &mut self.quota_guard;
        // Until a compaction shows otherwise, we take all of a file but its current keys for history.
        let history = guard
            .history
            .get_or_insert_with(|| HistorySize::new(now, used.saturating_sub(live)));
        history.record(now, quota);
        // While a compaction runs, we don't know how much of the history is left.
        if !is_compacting {
            history.compacted(store.compact_revision());
            // The overhead is spread over all rows, and only the share of the current keys would survive a compaction.
            let row_bytes = live + history.bytes();
            let live_share = live as f64 / row_bytes.max(1) as f64;
            guard.overhead_bytes = (used.saturating_sub(row_bytes) as f64 * live_share) as u64;
        }
        let needed = live + guard.overhead_bytes;
        Some(Fullness { quota, used, needed })
    }

    pub(super) fn is_compaction_unfinished(&mut self) -> bool {
        self.replica.machine.store().is_compacting() || self.replica.compaction.is_uncommitted()
    }

    /// The space that all puts so far have taken in the data file, including what has been compacted since.
    fn written_bytes(&mut self) -> u64 {
        let counts = self.replica.machine.store().counts();
        let size = Size {
            keys: counts.puts,
            bytes: counts.put_bytes,
        };
        size.stored_bytes()
    }

    /// Frees the unused parts of pages, which no compaction can.
    fn repack_if_worthwhile(&mut self, fullness: Fullness, router: &dyn Router) {
        if self.is_defragmenting() {
            return;
        }
        let guard = &mut self.quota_guard;
        if guard.is_repacking || guard.overhead_bytes < guard.packed_overhead_bytes {
            guard.packed_overhead_bytes = guard.overhead_bytes;
        }
        let percent = fullness.quota / 100;
        let is_worthwhile = fullness.needed >= REPACK_FROM_PERCENT * percent
            && guard.overhead_bytes >= guard.packed_overhead_bytes + REPACK_GAIN_PERCENT * percent;
        let reason = "the quota is filling up with half-empty pages; repacking them";
        self.quota_guard.is_repacking = is_worthwhile && self.shrink_in_background(reason, router);
    }

    /// Each member does this for itself, because their files differ a little in size.
    fn discard_older_history(&mut self, router: &dyn Router) {
        let proposal = InternalProposal::GuardCompaction;
        if self.now < self.quota_guard.propose_at || self.proposals.contains(|pending| *pending == proposal) {
            return;
        }
        let Some(revision) = self.quota_guard.history.as_ref().and_then(HistorySize::middle) else {
            return;
        };
        router.log(
            LogLine::warn("the quota is almost used up; compacting old revisions")
                .with("revision", revision)
                .with("quota-used-percent", self.used_percent())
                .with("advice", "'mainstay top' shows who writes the most"),
        );
        self.shared.counters.emergency_compactions.add(1);
        self.propose_compaction(proposal, revision, router);
        self.quota_guard.propose_at = self.now + PROPOSE_EVERY;
    }
}
