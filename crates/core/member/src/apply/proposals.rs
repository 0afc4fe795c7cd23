//! Sends the proposals that a member makes on its own behalf (versions, alarms, lease revocations and compactions), and
//! acts on their outcome. The `internal_proposals` module tracks which of them are in flight.

use api::error::{self, Status};
use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{AlarmRequest, AlarmType, InternalRaftRequest};
use api::membershippb::{ClusterVersionSetRequest, DowngradeInfoSetRequest};
use api::version::Version;
use bytes::Bytes;
use gocompat::log::LogLine;
use state_machine::ReplyAfter;
use types::MemberId;

use super::ApplyStage;
use super::internal_proposals::{Finished, InternalProposal};
use crate::measure::Measure;
use crate::message::ToRaft;
use crate::router::Router;

impl ApplyStage {
    pub(super) fn propose(
        &mut self,
        proposal: InternalProposal,
        request: InternalRaftRequest,
        router: &dyn Router,
    ) {
        let request = self.proposals.propose(
            proposal,
            request,
            self.leadership.term,
            (self.now, self.shared.unix_ms(self.now)),
        );
        router.to_raft(ToRaft::Requests(vec![request]));
    }

    /// If this member is the leader, proposes a cluster version when one needs to be set or changed.
    pub(super) fn check_cluster_version(&mut self, router: &dyn Router) {
        let is_version =
            |proposal: &InternalProposal| matches!(proposal, InternalProposal::ClusterVersion(_));
        if self.proposals.contains(is_version) {
            return;
        }
        let membership = self.replica.machine.membership();
        let Some(version) = self
            .versions
            .cluster_version(membership, self.leadership.term, self.now)
        else {
            return;
        };
        router.log(match membership.version {
            None => LogLine::info("setting up initial cluster version using v3 API")
                .with("cluster-version", major_minor(version)),
            Some(before) => LogLine::info("updating cluster version using v3 API")
                .with("from", major_minor(before))
                .with("to", major_minor(version)),
        });
        let request = InternalRaftRequest {
            cluster_version_set: Some(ClusterVersionSetRequest {
                ver: version.to_string(),
            }),
            ..InternalRaftRequest::default()
        };
        self.propose(InternalProposal::ClusterVersion(version), request, router);
    }

    /// If this member is the leader, proposes to end the downgrade once every member runs the downgrade's target
    /// version.
    pub(super) fn check_downgrade(&mut self, router: &dyn Router) {
        let membership = self.replica.machine.membership();
        if !self.is_leader()
            || !self.versions.is_downgrade_complete(membership)
            || self
                .proposals
                .contains(|proposal| *proposal == InternalProposal::CancelDowngrade)
        {
            return;
        }
        router.log(
            LogLine::info("the cluster has been downgraded")
                .with("cluster-version", membership.downgrade.target_version.clone()),
        );
        let request = InternalRaftRequest {
            downgrade_info_set: Some(DowngradeInfoSetRequest::default()),
            ..InternalRaftRequest::default()
        };
        self.propose(InternalProposal::CancelDowngrade, request, router);
    }

    /// Proposes to raise an alarm, unless the same proposal is already in flight.
    pub(super) fn raise_alarm(
        &mut self,
        proposal: InternalProposal,
        member_id: MemberId,
        alarm: AlarmType,
        router: &dyn Router,
    ) {
        if !self.proposals.contains(|pending| *pending == proposal) {
            self.change_alarm(proposal, AlarmAction::Activate, member_id, alarm, router);
        }
    }

    pub(super) fn change_alarm(
        &mut self,
        proposal: InternalProposal,
        action: AlarmAction,
        member_id: MemberId,
        alarm: AlarmType,
        router: &dyn Router,
    ) {
        let request = InternalRaftRequest {
            alarm: Some(AlarmRequest {
                action: action as i32,
                member_id: member_id.0,
                alarm: alarm as i32,
            }),
            ..InternalRaftRequest::default()
        };
        self.propose(proposal, request, router);
    }

    /// Acts on the outcome of an internal proposal that was applied, dropped or abandoned. Does nothing if `id` belongs
    /// to a client request.
    pub(super) fn proposal_done(&mut self, id: u64, result: Result<Bytes, Status>, router: &dyn Router) {
        let Some(Finished { proposal, op, took }) = self.proposals.finish(id, self.now) else {
            return;
        };
        router.measure(Measure::InternalProposal {
            op,
            took,
            answered: result != Err(error::TIMEOUT),
        });
        match (proposal, result) {
            (InternalProposal::Attributes, result) => self.attributes_done(result, router),
            (InternalProposal::ClusterVersion(version), Ok(_)) => {
                self.versions.must_repeat = false;
                router.log(
                    LogLine::info("cluster version is updated").with("cluster-version", major_minor(version)),
                );
            }
            (InternalProposal::ClusterVersion(_), Err(status)) => router.log(
                LogLine::warn("failed to update cluster version").with("error", status.message.to_string()),
            ),
            (InternalProposal::CancelDowngrade, Ok(_)) => {}
            (InternalProposal::CancelDowngrade, Err(status)) => router
                .log(LogLine::warn("failed to cancel downgrade").with("error", status.message.to_string())),
            (InternalProposal::RevokeLease(lease), result) => {
                match result {
                    Ok(_) => self.shared.counters.leases_expired.add(1),
                    Err(status) => router.log(
                        LogLine::warn("failed to revoke lease")
                            .with("lease-id", format!("{lease:016x}"))
                            .with("error", status.message.to_string()),
                    ),
                }
                self.replica.lessor.revoke_finished(lease);
            }
            (InternalProposal::Report(report), _) if report.index == 0 => self.round_proposed(router),
            (InternalProposal::Checkpoint, Err(_)) => self.announcement_failed(),
            (
                InternalProposal::Checkpoint
                | InternalProposal::CorruptAlarm(_)
                | InternalProposal::GuardCompaction
                | InternalProposal::Report(_)
                | InternalProposal::Filler
                | InternalProposal::Disarm,
                _,
            ) => {}
            (InternalProposal::ClearCheckpoint { pending, lease }, Ok(_)) => {
                self.renew(pending, lease, router);
            }
            (InternalProposal::ClearCheckpoint { pending, .. }, Err(_)) if !self.is_leader() => {
                self.route(pending, router);
            }
            (InternalProposal::ClearCheckpoint { pending, .. }, Err(status)) => {
                self.replies.push(pending.id, pending.refused(status));
            }
            (InternalProposal::Compaction(target), result) => {
                self.compaction_answered(target, result.err(), router);
            }
            (InternalProposal::NoSpaceAlarm, _) => {
                self.release_held(|after| matches!(after, ReplyAfter::NoSpaceAlarm), router);
            }
        }
    }

    /// Fails the proposals that have timed out.
    pub(super) fn expire_proposals(&mut self, router: &dyn Router) {
        while let Some(id) = self.proposals.expired(self.now) {
            self.proposal_done(id, Err(error::TIMEOUT), router);
        }
    }
}

/// Formats a version as `X.Y`, because etcd logs cluster versions without the patch number.
fn major_minor(version: Version) -> String {
    format!("{}.{}", version.major, version.minor)
}
