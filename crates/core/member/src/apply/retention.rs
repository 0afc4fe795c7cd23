//! What keeps the store from filling up, beyond etcd's automatic compaction.
//!
//! The compaction guard discards history when the quota is nearly used up, and the reserve stops a Kubernetes resource
//! whose live objects would use it up. Automatic compaction pauses while Kubernetes compacts the store itself. All of
//! this runs from the apply stage's existing timers.

use std::time::Duration;

use api::clock::Instant;
use api::etcdserverpb::{AlarmType, CompactionRequest, InternalRaftRequest};
use gocompat::log::LogLine;
use limits::Reserve;
use limits::kubernetes::COMPACTION_KEY;
use mvcc::Size;
use state_machine::Quota;
use types::Revision;

use super::ApplyStage;
use super::internal_proposals::InternalProposal;
use crate::compaction_guard::{CompactionGuard, Policy, Usage};
use crate::config::AutoCompaction;
use crate::limits_file::LimitsFile;
use crate::message::{FrontendEvent, JobDone, JobResult, ToApply};
use crate::router::{Job, JobKind, Router};

/// How often a busy member looks at its size. An idle one does so whenever it wakes up, which is once a second.
const CHECK_EVERY: Duration = Duration::from_millis(50);
/// A member also looks whenever this percentage of its quota has been written, so that no client can outrun the clock.
const CHECK_EVERY_PERCENT: u64 = 1;
/// The pause after the guard has proposed a compaction, in case that proposal fails at once.
const PROPOSE_EVERY: Duration = Duration::from_millis(500);
const REFRESH_EVERY: Duration = Duration::from_millis(900);

/// Kubernetes counts as inactive after this long without a compaction. This is three times its default compaction
/// interval.
const KUBERNETES_IDLE: Duration = Duration::from_secs(15 * 60);

/// Automatic compaction normally pauses while Kubernetes compacts the store, but it resumes once this percentage of the
/// quota is used. The operator may have chosen a short retention precisely because the history that Kubernetes keeps
/// does not fit.
const YIELD_PERCENT_MAX: u64 = 50;

/// etcd's quota counts its whole file, whose free pages are too scattered to be reused in full. With an etcd member, we
/// therefore act as if the quota were only this many percent of what it is.
const ETCD_USABLE_PERCENT: u64 = 80;
/// We repack the pages once this percentage of the quota is needed, if their unused parts have grown by the second one.
const REPACK_FROM_PERCENT: u64 = 70;
const REPACK_GAIN_PERCENT: u64 = 15;
/// We end snapshot downloads once this percentage of the quota is occupied, if readers hold the second one.
const EVICT_FROM_PERCENT: u64 = 95;
const EVICT_HELD_PERCENT: u64 = 10;

pub(super) struct Retention {
    check_at: Instant,
    /// The value of [`Usage::written`] at which the next check is due, even before `check_at`.
    check_at_written: u64,
    guard: CompactionGuard,
    /// The earliest time at which the guard may propose another compaction. This is separate from `check_at`, because the
    /// reserve must keep watching a store that is nearly full.
    propose_at: Instant,
    reserve: Reserve,
    /// What the current keys take in the data file beyond [`Usage::live`].
    overhead_bytes: u64,
    /// The part of that which the last repacking hasn't removed. `None` while it is running.
    packed_overhead_bytes: Option<u64>,
    /// The last change of [`COMPACTION_KEY`], and when this member first saw it.
    kubernetes: Option<(mvcc::Rev, Instant)>,
    is_yielding: bool,
    /// `None` while a job has it.
    pub(super) limits_file: Option<Box<LimitsFile>>,
    refresh_at: Instant,
}

impl Retention {
    pub(super) fn new(now: Instant) -> Retention {
        Retention {
            check_at: now,
            check_at_written: u64::MAX,
            guard: CompactionGuard::default(),
            propose_at: now,
            reserve: Reserve::default(),
            overhead_bytes: 0,
            packed_overhead_bytes: Some(0),
            kubernetes: None,
            is_yielding: false,
            limits_file: Some(Box::default()),
            refresh_at: now,
        }
    }

    /// Forgets the sizes of a store that a snapshot has replaced.
    pub(super) fn store_replaced(&mut self) {
        self.guard = CompactionGuard::default();
    }
}

impl ApplyStage {
    pub(super) fn step_retention(&mut self, router: &dyn Router) {
        if self.now < self.retention.check_at && self.written_bytes() < self.retention.check_at_written {
            return;
        }
        self.retention.check_at = self.now + CHECK_EVERY;
        self.retention.check_at_written = u64::MAX;
        self.observe_kubernetes();
        if let Some(usage) = self.usage() {
            self.retention.check_at_written = usage.written + usage.quota / 100 * CHECK_EVERY_PERCENT;
            self.retention.guard.record(usage, self.now);
            // While a compaction runs, we don't know how much of the history is left. The overhead was known before it.
            if !usage.is_compacting {
                let needed = usage.used - self.retention.guard.history_bytes(usage);
                self.retention.overhead_bytes = needed.saturating_sub(usage.live);
            }
            let is_kubernetes = limits::kubernetes::uses(&self.replica.machine.store().reader());
            let must_have_room =
                self.config.auto_compaction_guard && (is_kubernetes || self.config.auto_compaction_when_full);
            let members = &self.replica.machine.membership().members;
            let has_etcd = members
                .keys()
                .any(|id| self.shared.knows_replicas(*id) == Some(false));
            let quota = usage.quota / 100 * ETCD_USABLE_PERCENT;
            let usable = if has_etcd && (is_kubernetes || must_have_room) {
                Usage {
                    quota: quota.max(1),
                    ..usage
                }
            } else {
                usage
            };
            if must_have_room {
                self.free_pages(usage, router);
            }
            self.check_reserve(usable, router);
            self.check_guard(usable, must_have_room, router);
        }
        self.refresh_limits(router);
    }

    /// `None` without a quota, and until the file's free pages are known.
    fn usage(&mut self) -> Option<Usage> {
        let quota = Quota::of_member(self.shared.member_id, self.config.quota_backend_bytes).bytes_max()?;
        let has_alarm = self.replica.machine.alarms().any(AlarmType::Nospace);
        let written = self.written_bytes();
        let store = self.replica.machine.store();
        store.db().size_occupied()?;
        Some(Usage {
            revision: store.revision(),
            compact_revision: store.compact_revision(),
            is_compacting: store.is_compacting() || self.replica.compaction.is_uncommitted(),
            has_alarm,
            quota: Some(quota).filter(|quota| *quota > 0)?,
            used: store.db().size_in_use() + store.pending().bytes as u64,
            live: store.reader().size(b"").stored_bytes(),
            written,
        })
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

    /// Frees the space that no compaction can: pages that are half empty, and pages that a slow download holds.
    fn free_pages(&mut self, usage: Usage, router: &dyn Router) {
        let (percent, overhead) = (usage.quota / 100, self.retention.overhead_bytes);
        if !self.is_defragmenting() && !usage.is_compacting {
            let packed = self
                .retention
                .packed_overhead_bytes
                .unwrap_or(overhead)
                .min(overhead);
            let is_worthwhile = usage.live + overhead >= REPACK_FROM_PERCENT * percent
                && overhead >= packed + REPACK_GAIN_PERCENT * percent;
            let has_begun = is_worthwhile
                && self.shrink_in_background(
                    "the quota is filling up with half-empty pages; repacking them",
                    router,
                );
            self.retention.packed_overhead_bytes = (!has_begun).then_some(packed);
        }
        let db = self.replica.machine.store().db();
        let occupied = db.size_occupied().unwrap_or(0);
        if occupied >= (EVICT_FROM_PERCENT * percent).max(db.size_in_use() + EVICT_HELD_PERCENT * percent) {
            self.replies.push_all(&FrontendEvent::PagesNeeded);
        }
    }

    fn check_reserve(&mut self, usage: Usage, router: &dyn Router) {
        if !self.config.quota_reserve {
            return;
        }
        let needed = usage.live + self.retention.overhead_bytes;
        let (reader, limits) = (self.replica.machine.store().reader(), &self.shared.limits);
        if limits.set_reserved(self.retention.reserve.check(&reader, needed, usage.quota)) {
            router.log(match limits.reserved() {
                Some(name) => {
                    LogLine::warn("one Kubernetes resource is filling the store; refusing its new objects")
                        .with("resource", name)
                }
                None => LogLine::info("accepting new objects of all Kubernetes resources again"),
            });
        }
    }

    fn check_guard(&mut self, usage: Usage, must_have_room: bool, router: &dyn Router) {
        let (config, leader) = (&self.config, self.leadership.leader);
        let is_unattended = config.auto_compaction == AutoCompaction::Off && !config.has_retention;
        // A leader that runs etcd would let the store fill up.
        let stands_in =
            || self.shared.knows_replicas(leader) == Some(false) && !self.shared.raft_status.is_learner();
        let policy = match config.auto_compaction_guard {
            true if must_have_room && (self.is_leader() || stands_in()) => Policy::WhenFull,
            true if is_unattended && self.is_leader() => Policy::IfNobodyCompacts,
            _ => Policy::Nothing,
        };
        let is_pending = self
            .proposals
            .contains(|pending| *pending == InternalProposal::GuardCompaction);
        if is_pending || self.now < self.retention.propose_at {
            return;
        }
        let Some(due) = self.retention.guard.check(usage, policy, self.now) else {
            return;
        };
        let advice = match policy {
            Policy::WhenFull => "'mainstay top' shows who writes the most",
            _ => "set --auto-compaction-retention, or keep all history with --auto-compaction-guard=false",
        };
        router.log(
            LogLine::warn("the quota is almost used up; compacting old revisions")
                .with("revision", due.revision)
                .with("history-kept", due.kept)
                .with("quota-used-percent", self.used_percent())
                .with("advice", advice),
        );
        self.shared
            .counters
            .emergency_compactions
            .add(due.is_emergency.into());
        self.propose_compaction(InternalProposal::GuardCompaction, due.revision, router);
        self.retention.propose_at = self.now + PROPOSE_EVERY;
    }

    fn refresh_limits(&mut self, router: &dyn Router) {
        let (shared, config, now) = (&self.shared, &self.config, self.now);
        let has_work = || {
            config.limits_file.is_some()
                || shared.limits.is_active()
                || !shared.limits_report().rows.is_empty()
        };
        let is_due = now >= self.retention.refresh_at;
        let Some(mut file) = self.retention.limits_file.take_if(|_| is_due && has_work()) else {
            return;
        };
        self.retention.refresh_at = now + REFRESH_EVERY;
        let (shared, config, disk, views) = (
            shared.clone(),
            config.clone(),
            self.disk.clone(),
            self.views.clone(),
        );
        router.job(Job::new(JobKind::Purge, move |router: &dyn Router| {
            file.refresh(&*disk, &config, &shared, &views, now, router);
            router.to_apply(ToApply::JobDone(JobDone(JobResult::LimitsRefreshed(file))));
        }));
    }

    pub(super) fn propose_compaction(
        &mut self,
        proposal: InternalProposal,
        revision: Revision,
        router: &dyn Router,
    ) {
        let request = InternalRaftRequest {
            compaction: Some(CompactionRequest {
                revision: revision.0,
                physical: false,
            }),
            ..InternalRaftRequest::default()
        };
        self.propose(proposal, request, router);
    }

    /// Whether to skip a due automatic compaction because Kubernetes manages the history. Compacting sooner than the
    /// API server expects would break its lists and watches.
    pub(super) fn yields_to_kubernetes(&mut self, router: &dyn Router) -> bool {
        self.observe_kubernetes();
        let is_active = self
            .retention
            .kubernetes
            .is_some_and(|(_, at)| self.now - at < KUBERNETES_IDLE);
        let yields = is_active && self.used_percent() < YIELD_PERCENT_MAX;
        if yields && !self.retention.is_yielding {
            router.log(LogLine::info(
                "Kubernetes compacts this store; pausing auto compaction",
            ));
        }
        self.retention.is_yielding = yields;
        yields
    }

    fn observe_kubernetes(&mut self) {
        let store = self.replica.machine.store();
        let changed = store
            .reader()
            .info(COMPACTION_KEY, store.revision())
            .map(|key| key.modified);
        if changed != self.retention.kubernetes.map(|(known, _)| known) {
            self.retention.kubernetes = changed.map(|changed| (changed, self.now));
        }
    }

    /// The percentage of the quota in use. Returns 0 if there is no quota or the file's free pages are not known yet.
    fn used_percent(&mut self) -> u64 {
        let db = self.replica.machine.store().db();
        let in_use = db.size_occupied().map_or(0, |_| db.size_in_use());
        let quota = Quota::from_config(self.config.quota_backend_bytes).bytes_max();
        quota.map_or(0, |quota| in_use.saturating_mul(100) / quota)
    }
}
