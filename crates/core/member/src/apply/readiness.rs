//! When this member begins to serve clients: it publishes its name and client URLs first (etcd:
//! server/etcdserver/server.go, publishV3).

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

/// How long to wait after a failed attempt to publish the attributes.
const PUBLISH_RETRY: Duration = Duration::from_millis(500);

/// How long the first leader of a cluster waits for the versions before it serves without them.
const VERSIONS_PATIENCE: Duration = Duration::from_secs(1);

/// If a member has no leader or no disk space after this time, it accepts clients, so that they can ask for its status.
const READABLE_AFTER: Duration = Duration::from_secs(5);

/// A member that has a leader and applies no entry for this long does not catch up. The leader may have a full disk.
const STUCK_AFTER: Duration = Duration::from_secs(20);

pub(super) struct Readiness {
    /// Whether an entry that this process has proposed is applied, so that all further entries are newer than its start.
    pub(super) has_caught_up: bool,
    /// The next attempt to publish the attributes.
    publish_at: Option<Instant>,
    /// Set once the attributes are published: the member is ready when the versions are set, or at this moment.
    ready_by: Option<Instant>,
    readable_at: Option<Instant>,
    /// The applied index, and when it was first seen.
    progress: (LogIndex, Instant),
}

impl Readiness {
    /// A new member (`has_served` is false) has no data that clients could read.
    pub(super) fn new(has_served: bool, now: Instant) -> Readiness {
        Readiness {
            has_caught_up: false,
            publish_at: None,
            ready_by: None,
            readable_at: has_served.then(|| now + READABLE_AFTER),
            progress: (LogIndex::ZERO, now),
        }
    }

    pub(super) fn next_wake(&self) -> Option<Instant> {
        let timers = [self.publish_at, self.ready_by, self.readable_at];
        timers.into_iter().flatten().min()
    }
}

impl ApplyStage {
    /// Proposes the attributes. An earlier proposal may be lost with its leader, so it is not waited for. If both are
    /// applied, the second changes nothing.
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
        }
    }

    /// Lets clients in. The first leader of a cluster sets the cluster version and the storage version before that:
    /// otherwise a client that asks at once would find none.
    pub(super) fn check_readiness(&mut self) {
        if self.shared.is_ready() {
            self.readiness.readable_at = None;
        } else if self.readiness.readable_at.take_if(|at| *at <= self.now).is_some() {
            // Clients with several endpoints skip a member that catches up, as long as it accepts no connection.
            let (status, progress) = (&self.shared.raft_status, &mut self.readiness.progress);
            if progress.0 != self.shared.applied() {
                *progress = (self.shared.applied(), self.now);
            }
            let is_stuck = self.now >= progress.1 + STUCK_AFTER;
            match status.leader() == MemberId::NONE || status.a_disk_is_full() || is_stuck {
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
