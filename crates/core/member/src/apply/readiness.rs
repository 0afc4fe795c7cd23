//! Decides when a member that has just started begins to serve clients.
//!
//! As in etcd, the member first publishes its name and client URLs through raft, and applying that entry proves that it
//! has caught up. If it cannot get that far, for example without a quorum, it accepts connections anyway after a while
//! so that operators can query its status.
//!
//! etcd: `server/etcdserver/server.go`, `publishV3`.

use std::time::Duration;

use api::clock::Instant;
use api::error::Status;
use api::etcdserverpb::InternalRaftRequest;
use api::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use api::version::ReleaseLine;
use bytes::Bytes;
use failpoint::failpoint;
use gocompat::log::LogLine;
use types::{LogIndex, MemberId};

use super::ApplyStage;
use super::internal_proposals::InternalProposal;
use crate::router::Router;

/// How long to wait after a failed attempt to publish this member's attributes (its name and client URLs).
const PUBLISH_RETRY: Duration = Duration::from_millis(500);

/// How long we leave our attributes overwritten. The other process may be doing the same as we do.
const REPUBLISH_AFTER: Duration = Duration::from_secs(5);

/// How long a cluster's first leader waits for the cluster and storage versions to be set before it serves anyway.
const VERSIONS_PATIENCE: Duration = Duration::from_secs(1);

/// If a member still has no leader or no disk space after this long, it accepts clients anyway, so that they can query
/// its status.
const READABLE_AFTER: Duration = Duration::from_secs(5);

/// A member that has a leader but applies nothing for this long is considered stuck, for example because the leader's
/// disk is full.
const STUCK_AFTER: Duration = Duration::from_secs(20);

pub(super) struct Readiness {
    /// Whether an entry proposed by this process has been applied. If so, all entries that follow were created after
    /// the process started.
    pub(super) has_caught_up: bool,
    /// When to next try to publish this member's name and client URLs.
    publish_at: Option<Instant>,
    /// Set once this member's name and client URLs are published. The member then becomes ready as soon as the cluster
    /// and storage versions are set, or at this deadline if that comes first.
    ready_by: Option<Instant>,
    readable_at: Option<Instant>,
    /// The applied index, and the time at which we first saw it at that value.
    progress: (LogIndex, Instant),
}

impl Readiness {
    pub(super) fn new(now: Instant) -> Readiness {
        Readiness {
            has_caught_up: false,
            publish_at: None,
            ready_by: None,
            readable_at: Some(now + READABLE_AFTER),
            progress: (LogIndex::ZERO, now),
        }
    }

    pub(super) fn next_wake(&self) -> Option<Instant> {
        let timers = [self.publish_at, self.ready_by, self.readable_at];
        timers.into_iter().flatten().min()
    }
}

impl ApplyStage {
    /// Proposes this member's name and client URLs. We stop waiting for any earlier such proposal, because it may have
    /// been lost in a leader change. If both proposals end up being applied, that is harmless.
    pub(super) fn publish_attributes(&mut self, router: &dyn Router) {
        failpoint!("beforePublishing");
        self.proposals.forget(&InternalProposal::Attributes);
        let request = InternalRaftRequest {
            cluster_member_attr_set: Some(ClusterMemberAttrSetRequest {
                member_id: self.shared.member_id.0,
                member_attributes: Some(Attributes {
                    name: self.config.name.clone(),
                    client_urls: self.config.advertise_client_urls.clone(),
                }),
            }),
            ..InternalRaftRequest::default()
        };
        self.propose(InternalProposal::Attributes, request, router);
    }

    pub(super) fn attributes_done(&mut self, result: Result<Bytes, Status>, router: &dyn Router) {
        let member_id = format!("{:x}", self.shared.member_id);
        match result {
            Ok(_) => {
                self.readiness.has_caught_up = true;
                self.readiness.ready_by = Some(self.now + VERSIONS_PATIENCE);
                let attributes = format!(
                    "{{Name:{} ClientURLs:[{}]}}",
                    self.config.name,
                    self.config.advertise_client_urls.join(" ")
                );
                router.log(
                    LogLine::info("published local member to cluster through raft")
                        .with("local-member-id", member_id)
                        .with("local-member-attributes", attributes)
                        .with_id("cluster-id", self.shared.cluster_id)
                        .with("publish-timeout", self.config.request_timeout()),
                );
            }
            Err(status) => {
                router.log(
                    LogLine::warn("failed to publish local member to cluster through raft")
                        .with("local-member-id", member_id)
                        .with("error", status.message.to_string()),
                );
                self.readiness.publish_at = Some(self.now + PUBLISH_RETRY);
            }
        }
    }

    pub(super) fn retry_attributes(&mut self, router: &dyn Router) {
        if self.readiness.publish_at.take_if(|at| *at <= self.now).is_some() {
            self.publish_attributes(router);
        } else if self.readiness.has_caught_up && self.readiness.publish_at.is_none() {
            // A copy of our data directory may have run elsewhere under our ID, and published its own attributes.
            let own = self
                .replica
                .machine
                .membership()
                .members
                .get(&self.shared.member_id);
            if own.is_some_and(|own| {
                own.name != self.config.name || own.client_urls != self.config.advertise_client_urls
            }) {
                self.readiness.publish_at = Some(self.now + REPUBLISH_AFTER);
            }
        }
    }

    /// Starts accepting clients when the member is ready. A cluster's first leader waits until the cluster and storage
    /// versions are set, so that even the earliest client sees them.
    pub(super) fn check_readiness(&mut self) {
        // The journal stage may have admitted clients already, and its decision about the data must stand.
        if self.shared.is_ready() || self.shared.is_readable() {
            self.readiness.readable_at = None;
        } else if self.readiness.readable_at.take_if(|at| *at <= self.now).is_some() {
            // Don't accept clients while we are still catching up, so that clients with several endpoints use another
            // member.
            let status = &self.shared.raft_status;
            let progress = &mut self.readiness.progress;
            if progress.0 != self.shared.applied() {
                *progress = (self.shared.applied(), self.now);
            }
            let is_stuck = self.now >= progress.1 + STUCK_AFTER;
            // A new member may be halfway through the log, so its clients wait until it is ready, as they do with etcd.
            let own_id = self.shared.member_id;
            let revision = self.replica.machine.store().revision();
            let members = &self.replica.machine.membership().members;
            let has_served = members
                .get(&own_id)
                .is_some_and(|own| !own.client_urls.is_empty());
            let is_restored = revision.0 > 1
                && members.contains_key(&own_id)
                && members.values().all(|member| member.client_urls.is_empty());
            let is_new = !has_served && !is_restored;
            match !is_new && (status.leader() == MemberId::NONE || status.a_disk_is_full() || is_stuck) {
                true => self.shared.set_readable(self.config.serves_before_ready),
                false => self.readiness.readable_at = Some(self.now + READABLE_AFTER),
            }
        }
        let Some(until) = self.readiness.ready_by.filter(|_| !self.stopping) else {
            return;
        };
        let versions_follow = self.is_leader()
            && self.config.line >= ReleaseLine::V3_6
            && self.replica.storage_version.is_none();
        if !versions_follow || until <= self.now {
            self.readiness.ready_by = None;
            self.shared.set_ready();
        }
    }
}
