//! Pauses automatic compaction while Kubernetes compacts the store itself, and keeps the limits up to date.

use std::time::Duration;

use api::clock::Instant;
use api::etcdserverpb::{CompactionRequest, InternalRaftRequest};
use gocompat::log::LogLine;
use limits::kubernetes::COMPACTION_KEY;
use state_machine::Quota;
use types::Revision;

use super::ApplyStage;
use super::internal_proposals::InternalProposal;
use crate::message::{JobDone, JobResult, ToApply};
use crate::router::{Job, JobKind, Router};
use crate::side_files::limits_file::LimitsFile;

/// This is a little less than the second after which an idle stage wakes up.
const REFRESH_EVERY: Duration = Duration::from_millis(900);

/// Kubernetes counts as inactive after this long without a compaction. This is three times its default compaction
/// interval.
const KUBERNETES_IDLE: Duration = Duration::from_secs(15 * 60);

/// Automatic compaction normally pauses while Kubernetes compacts the store, but it resumes once this percentage of the
/// quota is used. The operator may have chosen a short retention precisely because the history that Kubernetes keeps
/// does not fit.
const YIELD_PERCENT_MAX: u64 = 50;

pub(super) struct Retention {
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
            kubernetes: None,
            is_yielding: false,
            limits_file: Some(Box::default()),
            refresh_at: now,
        }
    }
}

impl ApplyStage {
    pub(super) fn step_retention(&mut self, router: &dyn Router) {
        if self.now >= self.retention.refresh_at {
            self.retention.refresh_at = self.now + REFRESH_EVERY;
            self.observe_kubernetes();
            self.refresh_limits(router);
        }
    }

    fn refresh_limits(&mut self, router: &dyn Router) {
        let shared = &self.shared;
        let config = &self.config;
        let now = self.now;
        let has_work = || {
            config.limits_file.is_some()
                || shared.limits.is_active()
                || !shared.limits_report().rows.is_empty()
        };
        let Some(mut file) = self.retention.limits_file.take_if(|_| has_work()) else {
            return;
        };
        let shared = shared.clone();
        let config = config.clone();
        let disk = self.disk.clone();
        let views = self.views.clone();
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
        let yields = is_active && self.config.quota_guard && self.used_percent() < YIELD_PERCENT_MAX;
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
    pub(super) fn used_percent(&mut self) -> u64 {
        let db = self.replica.machine.store().db();
        let in_use = db.size_of_data().unwrap_or(0);
        let quota = Quota::from_config(self.config.quota_backend_bytes).bytes_max();
        quota.map_or(0, |quota| in_use.saturating_mul(100) / quota)
    }
}
