//! Two history retention rules that etcd does not have.
//!
//! The compaction guard compacts a store that is about to hit its quota and has no automatic compaction configured. The
//! second rule pauses automatic compaction while a Kubernetes API server is compacting the store itself. Both run from
//! the apply stage's existing timers.

use std::time::Duration;

use api::clock::Instant;
use api::etcdserverpb::{CompactionRequest, InternalRaftRequest};
use gocompat::log::LogLine;
use state_machine::Quota;
use types::Revision;

use super::ApplyStage;
use super::internal_proposals::InternalProposal;
use crate::compaction_guard::{CompactionGuard, Usage};
use crate::config::{AutoCompaction, Config};
use crate::router::Router;

/// The API server of Kubernetes writes this key before each compaction (k8s.io/apiserver: pkg/storage/etcd3/compact.go).
const KUBERNETES_KEY: &[u8] = b"compact_rev_key";

/// Kubernetes counts as inactive after this long without a compaction. This is three times its default compaction
/// interval.
const KUBERNETES_IDLE: Duration = Duration::from_secs(15 * 60);

/// Automatic compaction normally pauses while Kubernetes compacts the store, but it resumes once this percentage of the
/// quota is used. The operator may have chosen a short retention precisely because the history that Kubernetes keeps
/// does not fit.
const YIELD_PERCENT_MAX: u64 = 50;

/// The state of the compaction guard, and of the rule that pauses automatic compaction for Kubernetes.
pub(super) struct Retention {
    guard: Option<CompactionGuard>,
    /// The last change of [`KUBERNETES_KEY`], and when this member first saw it.
    kubernetes: Option<(mvcc::Rev, Instant)>,
    is_yielding: bool,
}

impl Retention {
    pub(super) fn new(config: &Config) -> Retention {
        let is_guarded =
            config.auto_compaction_guard && matches!(config.auto_compaction, AutoCompaction::Off);
        Retention {
            guard: is_guarded.then(CompactionGuard::new),
            kubernetes: None,
            is_yielding: false,
        }
    }
}

impl ApplyStage {
    /// Records the state of the store, and proposes a compaction if the guard asks for one.
    pub(super) fn check_retention(&mut self, router: &dyn Router) {
        self.observe_kubernetes();
        let (used_percent, is_leader) = (self.used_percent(), self.is_leader());
        let store = self.replica.machine.store();
        let usage = Usage {
            revision: store.revision(),
            compact_revision: store.compact_revision(),
            is_compacting: store.is_compacting(),
            used_percent,
        };
        let guard = self.retention.guard.as_mut();
        let Some(due) = guard.and_then(|guard| guard.check(usage, is_leader, self.now)) else {
            return;
        };
        router.log(
            LogLine::warn("the quota is almost used up; compacting old revisions")
                .with("revision", due.revision)
                .with("history-kept", due.kept)
                .with("quota-used-percent", used_percent)
                .with(
                    "advice",
                    "set --auto-compaction-retention, or keep all history with --auto-compaction-guard=false",
                ),
        );
        self.propose_compaction(InternalProposal::GuardCompaction, due.revision, router);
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
            .info(KUBERNETES_KEY, store.revision())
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
