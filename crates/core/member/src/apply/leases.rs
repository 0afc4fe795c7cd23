//! Carries out the decisions of the lessor and of the automatic compactor, and answers requests about leases.

use api::authpb::permission::Type;
use api::error::{self, Status};
use api::etcdserverpb::{
    InternalRaftRequest, LeaseCheckpoint, LeaseCheckpointRequest, LeaseRevokeRequest, RequestHeader,
};
use gocompat::log::LogLine;
use state_machine::Caller;
use types::{LeaseId, Revision};

use super::ApplyStage;
use super::internal_proposals::InternalProposal;
use super::leader_requests::PendingRequest;
use crate::config::AutoCompaction;
use crate::message::{FrontendEvent, LeaseInfo};
use crate::policy::lessor::Renewal;
use crate::router::Router;

impl ApplyStage {
    pub(super) fn renew(&mut self, pending: PendingRequest, lease: LeaseId, router: &dyn Router) {
        let id = pending.id;
        self.follow_suspension();
        let result = match self.replica.lessor.renew(lease, self.now) {
            Renewal::Renewed(ttl) => {
                self.shared.counters.leases_renewed.add(1);
                Ok(Some(ttl))
            }
            Renewal::NotFound => Ok(None),
            Renewal::NotPrimary => Err(error::LEADER_CHANGED),
            Renewal::Expired => match self.replica.lessor.wait(lease, pending) {
                None => return,
                Some(_) => Ok(None),
            },
            Renewal::ClearFirst => {
                let request = checkpoint(&[(lease, 0)]);
                let own = InternalProposal::ClearCheckpoint { pending, lease };
                return self.propose(own, request, router);
            }
        };
        self.replies.push(id, FrontendEvent::Renewed(id, result));
    }

    pub(super) fn time_to_live(&mut self, id: u64, lease: LeaseId, keys: bool) {
        let found = self
            .replica
            .lessor
            .time_to_live(lease, self.now)
            .map(|times| LeaseInfo {
                remaining_seconds: times.remaining_seconds,
                granted_seconds: times.granted_seconds,
                keys: match self.replica.machine.leases().get(lease) {
                    Some(found) if keys => found.keys.iter().cloned().collect(),
                    _ => Vec::new(),
                },
            });
        self.replies.push(id, FrontendEvent::Lease(id, Ok(found)));
    }

    /// Lists all leases, provided that the user may read every key attached to them.
    pub(super) fn list_leases(&mut self, id: u64, caller: &Caller) {
        let keys = self
            .replica
            .machine
            .leases()
            .iter()
            .flat_map(|(_, lease)| &lease.keys);
        let permitted = self
            .replica
            .machine
            .auth()
            .check_lease_keys(caller, keys, Type::Read);
        let result = permitted.map(|()| self.replica.lessor.list());
        self.replies.push(id, FrontendEvent::Leases(id, result));
    }

    pub(super) fn lease_revoked(&mut self, lease: LeaseId) {
        self.shared.counters.leases_revoked.add(1);
        for PendingRequest { id, .. } in self.replica.lessor.revoked(lease) {
            self.replies.push(id, FrontendEvent::Renewed(id, Ok(None)));
        }
    }

    /// Takes over lease expiry and automatic compaction. Called once this member leads and has applied every entry that
    /// earlier leaders committed.
    pub(super) fn promote(&mut self, router: &dyn Router) {
        self.replica
            .lessor
            .promote(self.now, self.config.election_timeout());
        if let Some(compactor) = &mut self.compactor {
            compactor.resume();
        }
        self.leader_known(router);
    }

    pub(super) fn demote(&mut self, router: &dyn Router) {
        for pending in self.replica.lessor.demote() {
            self.route(pending, router);
        }
        if let Some(compactor) = &mut self.compactor {
            compactor.pause();
        }
    }

    /// A fenced or outvoted member refuses renewals, so its leases stand still, and start afresh afterwards as they do
    /// after an election.
    fn follow_suspension(&mut self) {
        let was_suspended = std::mem::replace(
            &mut self.is_suspended,
            self.shared.is_fenced() || self.shared.is_outvoted(),
        );
        if was_suspended && !self.is_suspended && self.replica.lessor.is_timing() {
            self.replica
                .lessor
                .restart_timers(self.now, self.config.election_timeout());
        }
    }

    /// Proposes the revocations and checkpoints that are due.
    pub(super) fn step_leases(&mut self, router: &dyn Router) {
        self.follow_suspension();
        if self.is_suspended {
            return;
        }
        let proposals = self.replica.lessor.poll(self.now);
        // When authentication is enabled, revoking a lease requires write permission on its keys, so we propose
        // revocations as root (etcd: server/auth/store.go, WithRoot).
        let root = self.replica.machine.auth().is_enabled().then(|| RequestHeader {
            username: "root".to_owned(),
            auth_revision: self.replica.machine.auth().revision(),
            ..RequestHeader::default()
        });
        for lease in proposals.revokes {
            let request = InternalRaftRequest {
                header: root.clone(),
                lease_revoke: Some(LeaseRevokeRequest { id: lease.0 }),
                ..InternalRaftRequest::default()
            };
            let proposal = InternalProposal::RevokeLease(lease);
            let term = self.leadership.term;
            let request =
                self.proposals
                    .propose(proposal, request, term, (self.now, self.shared.unix_ms(self.now)));
            self.send_expiry(request, lease, router);
        }
        for leases in proposals.checkpoints {
            self.propose(InternalProposal::Checkpoint, checkpoint(&leases), router);
        }
    }

    /// Proposes an automatic compaction if one is due.
    pub(super) fn step_compactor(&mut self, router: &dyn Router) {
        let revision = self.replica.machine.store().revision();
        let Some(compactor) = &mut self.compactor else {
            return;
        };
        let Some(target) = compactor.poll(revision, self.now) else {
            return;
        };
        if self.is_suspended || self.yields_to_kubernetes(router) {
            if let Some(compactor) = &mut self.compactor {
                compactor.finished(false, revision, self.now);
            }
            return;
        }
        let mode = self.compactor_mode();
        router.log(LogLine::info(format!("starting auto {mode} compaction")).with("revision", target));
        self.propose_compaction(InternalProposal::Compaction(target), target, router);
    }

    pub(super) fn compaction_answered(
        &mut self,
        target: Revision,
        status: Option<Status>,
        router: &dyn Router,
    ) {
        let mode = self.compactor_mode();
        let revision = self.replica.machine.store().revision();
        let is_ok = status.as_ref().is_none_or(|status| *status == error::COMPACTED);
        router.log(match (is_ok, status) {
            (false, Some(status)) => LogLine::warn(format!("failed auto {mode} compaction"))
                .with("revision", target)
                .with("error", status.message.to_string()),
            _ => LogLine::info(format!("completed auto {mode} compaction")).with("revision", target),
        });
        if let Some(compactor) = &mut self.compactor {
            compactor.finished(is_ok, revision, self.now);
        }
    }

    fn compactor_mode(&self) -> &'static str {
        match self.config.auto_compaction {
            AutoCompaction::Periodic(_) => "periodic",
            AutoCompaction::Revision(_) | AutoCompaction::Off => "revision",
        }
    }
}

pub(super) fn checkpoint(leases: &[(LeaseId, i64)]) -> InternalRaftRequest {
    let checkpoints = leases.iter().map(|&(id, remaining_ttl)| LeaseCheckpoint {
        id: id.0,
        remaining_ttl,
    });
    InternalRaftRequest {
        lease_checkpoint: Some(LeaseCheckpointRequest {
            checkpoints: checkpoints.collect(),
        }),
        ..InternalRaftRequest::default()
    }
}
