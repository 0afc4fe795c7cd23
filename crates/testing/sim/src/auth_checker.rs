//! Checks that clients can do exactly what their roles permit.
//!
//! Users and roles change while requests are in flight, so there is often more than one correct result. A member
//! identifies the caller from the auth state that it has applied when the request arrives, and checks permissions at
//! that log entry or a later one. The checker therefore accepts a result if the model's state at any entry between the
//! request and its response explains it.

use api::error::{self, Status};
use api::etcdserverpb as pb;
use bytes::Bytes;
use prost::Message;
use types::{LogIndex, Revision};

use crate::auth_model::{Caller, Users};
use crate::client::{Op, PendingRequest};
use crate::coverage::Counter;
use crate::identity::Identity;
use crate::model::ClusterState;
use crate::simulation::Simulation;

/// Errors that depend only on users, roles and permissions. A request that gets one of them has no effect.
const REFUSALS: [Status; 15] = [
    error::AUTH_FAILED,
    error::AUTH_NOT_ENABLED,
    error::AUTH_OLD_REVISION,
    error::INVALID_AUTH_MGMT,
    error::INVALID_AUTH_TOKEN,
    error::PERMISSION_DENIED,
    error::PERMISSION_NOT_GRANTED,
    error::ROLE_ALREADY_EXIST,
    error::ROLE_NOT_FOUND,
    error::ROLE_NOT_GRANTED,
    error::ROOT_ROLE_NOT_EXIST,
    error::ROOT_USER_NOT_EXIST,
    error::USER_ALREADY_EXIST,
    error::USER_EMPTY,
    error::USER_NOT_FOUND,
];

/// Who sent a request, and how far the cluster had progressed at that moment.
#[derive(Clone, Debug, Default)]
pub struct RequestOrigin {
    pub identity: Identity,
    /// The node that received the request.
    pub node_index: usize,
    /// The receiving member's applied index when the request was sent.
    pub applied: LogIndex,
    /// The cluster's commit index when the request was sent. A linearizable read must reflect all entries up to it.
    pub committed: LogIndex,
}

/// Whether the status is an authentication or permission error, which means that the request had no effect.
pub fn is_refusal(status: &Status) -> bool {
    REFUSALS.contains(status)
}

/// The result that the permission check should give, for the users and leases in `cluster`.
fn check(op: &Op, caller: &Caller, cluster: &ClusterState) -> Result<(), Status> {
    let (users, mut keys) = (&cluster.users, pb::InternalRaftRequest::default());
    match op {
        Op::Put(put) => keys.put = Some(put.clone()),
        Op::Delete(delete) => keys.delete_range = Some(delete.clone()),
        Op::Txn(txn) => keys.txn = Some(txn.clone()),
        Op::Read(range) => keys.range = Some(range.clone()),
        Op::Revoke(revoke) => {
            users.check_user(caller)?;
            keys.lease_revoke = Some(*revoke);
        }
        Op::Grant(_) => return users.check_user(caller),
        Op::Authenticate(request) => return users.check_password(request),
        Op::Users(_, _, entry) => return Users::clone(users).change(entry, caller).map(drop),
        Op::Compact(_) | Op::Defragment | Op::Members(..) | Op::Alarm(_) | Op::Hash(_) => {
            return users.check_root(caller);
        }
    }
    cluster.check_keys(&keys, caller)
}

impl Simulation {
    /// Records the sender and the cluster's current progress, for a request that is about to be sent to `node_index`.
    pub(crate) fn origin(&self, node_index: usize, identity: Identity) -> RequestOrigin {
        RequestOrigin {
            identity,
            node_index,
            applied: self.applied(node_index),
            committed: self.state_checker.committed(),
        }
    }

    /// The last log index whose effects are visible to reads on this node, or 0 if the node is down.
    fn applied(&self, node_index: usize) -> LogIndex {
        let running = self.nodes[node_index].running.as_ref();
        running.map_or(LogIndex::ZERO, |running| {
            running.member.views.peek().applied_index
        })
    }

    /// The running member with the lowest applied index.
    pub(crate) fn least_advanced(&mut self) -> usize {
        let up = (0..self.nodes.len()).filter(|node_index| self.nodes[*node_index].is_up());
        let up: Vec<usize> = up.collect();
        let applied = up
            .iter()
            .map(|node_index| (self.applied(*node_index), self.rng.u32(..), *node_index));
        applied.min().map_or(0, |(_, _, node_index)| node_index)
    }

    /// Whether the request arrived before the member had applied the log entry that granted the client's token. In that
    /// case the member holds the request until it has applied that entry.
    fn waits_for_token(&self, origin: &RequestOrigin) -> bool {
        let then = self.state_checker.model.cluster_state_at(origin.applied);
        let claims = origin.identity.token.as_deref().and_then(crate::secrets::claims);
        then.is_some_and(|then| {
            let is_ahead = claims.is_some_and(|claims| claims.revision > then.users.revision());
            then.users.enabled && (is_ahead || origin.identity.granted_at() > origin.applied)
        })
    }

    /// Lists the ways in which the member could legitimately have identified the request's sender, given that users
    /// change concurrently. Each item is a cluster state and the caller that the credentials resolve to in that state.
    fn callers<'a>(
        &'a self,
        pending: &'a PendingRequest,
    ) -> impl Iterator<Item = (&'a ClusterState, Caller)> {
        let origin = &pending.origin;
        // For these requests, the member first catches up with the leader (read index) and then looks up the user
        // again.
        let is_confirmed = matches!(
            pending.op,
            Op::Compact(_)
                | Op::Members(..)
                | Op::Alarm(_)
                | Op::Users(..)
                | Op::Read(pb::RangeRequest {
                    serializable: false,
                    ..
                })
        );
        let last = match is_confirmed || self.waits_for_token(origin) {
            true => self.applied(origin.node_index),
            false => origin.applied,
        };
        let cluster_states = self.state_checker.model.cluster_states(origin.applied..=last);
        cluster_states.filter_map(|cluster| Some((cluster, origin.identity.caller(&cluster.users).ok()?)))
    }

    /// Checks that the client was permitted to make a request that succeeded.
    pub(crate) fn check_response_auth(&mut self, pending: &PendingRequest, answer: &Bytes) {
        if self.waits_for_token(&pending.origin) {
            self.trace.count(Counter::TokenWaits);
        }
        if !self.may_answer(pending, answer) {
            let RequestOrigin {
                node_index, identity, ..
            } = &pending.origin;
            let op_text = pending.op.describe();
            self.fail(format!(
                "m{node_index} answers {op_text} of {identity:?} without permission"
            ));
        }
    }

    fn may_answer(&self, pending: &PendingRequest, answer: &Bytes) -> bool {
        let (origin, op, model) = (&pending.origin, &pending.op, &self.state_checker.model);
        let applied = self.applied(origin.node_index);
        let mut callers = self.callers(pending);
        let checked = match op {
            // For a serializable read, the member checks the permission first and reads afterwards. It may only respond
            // if, after the read, its auth revision equals either the revision that it checked against or the revision
            // in the caller's signed token.
            Op::Read(read) if read.serializable => {
                let now = model
                    .cluster_state_at(applied)
                    .map_or(0, |now| now.users.revision());
                return callers.any(|(then, caller)| {
                    let may_be = [then.users.revision(), caller.revision];
                    (caller.revision == 0 || may_be.contains(&now)) && check(op, &caller, then).is_ok()
                });
            }
            // A linearizable read is checked against the users and roles in the same store snapshot that it reads from.
            Op::Read(_) => {
                let header = pb::RangeResponse::decode(answer.clone())
                    .unwrap_or_default()
                    .header;
                let revision = Revision(header.map_or(0, |header| header.revision));
                let last = model.index_of(revision + 1) - 1;
                model.index_of(revision).max(origin.committed)..=last.min(applied)
            }
            _ => origin.applied..=self.state_checker.committed(),
        };
        callers.any(|(_, caller)| {
            let mut cluster_states = model.cluster_states(checked.clone());
            cluster_states.any(|cluster| check(op, &caller, cluster).is_ok())
        })
    }

    /// Checks that an authentication or permission error was justified.
    pub(crate) fn check_refusal(&mut self, pending: &PendingRequest, status: &Status) {
        let (origin, op_text) = (&pending.origin, pending.op.describe());
        let (node_index, identity) = (origin.node_index, &origin.identity);
        match &pending.op {
            _ if *status == error::INVALID_AUTH_TOKEN => self.trace.count(Counter::TokensRejected),
            Op::Read(read) if read.serializable && *status == error::AUTH_OLD_REVISION => {
                self.trace.count(Counter::OldAuthRevisionReads);
            }
            Op::Put(put) if !self.settling && self.state_checker.model.ever_had(&put.key, &put.value) => {
                return self.fail(format!(
                    "m{node_index} rejects {op_text}, which is in the raft log: {status}"
                ));
            }
            _ => {}
        }
        if !self.may_refuse(pending, status) {
            self.fail(format!(
                "m{node_index} rejects {op_text} of {identity:?} without a reason: {status}"
            ));
        }
    }

    fn may_refuse(&self, pending: &PendingRequest, status: &Status) -> bool {
        let (origin, op, model) = (&pending.origin, &pending.op, &self.state_checker.model);
        if *status == error::INVALID_AUTH_TOKEN {
            return self.may_refuse_token(origin);
        }
        self.callers(pending).any(|(_, caller)| {
            let mut cluster_states = model.cluster_states(origin.applied..=self.state_checker.committed());
            cluster_states.any(|cluster| {
                // A read may be rejected with `AUTH_OLD_REVISION` if users or roles changed while it was running, even
                // if authentication has been disabled in the meantime.
                let is_old = caller.revision != 0 && caller.revision != cluster.users.revision();
                let is_old = is_old && *status == error::AUTH_OLD_REVISION;
                is_old || check(op, &caller, cluster).as_ref() == Err(status)
            })
        })
    }

    /// Whether the member was allowed to reject the client's token. Simple tokens are kept only in memory, so a member
    /// is only required to know those that it has seen being granted, after it had caught up.
    fn may_refuse_token(&self, origin: &RequestOrigin) -> bool {
        let (granted, applied) = (origin.identity.granted_at(), self.applied(origin.node_index));
        let running = self.nodes[origin.node_index].running.as_ref();
        let knows = running.is_some_and(|running| {
            let has_seen =
                running.tokens_since < granted && !running.skipped.iter().any(|it| it.contains(&granted));
            granted == LogIndex::ZERO || running.member.shared.is_ready() && has_seen
        });
        let mut cluster_states = self
            .state_checker
            .model
            .cluster_states(granted.max(origin.applied)..=applied);
        !knows
            || granted > applied
            || cluster_states.any(|cluster| origin.identity.caller(&cluster.users).is_err())
    }

    /// Whether a watcher's user may read the watched range in this state. The token is ignored, because it only matters
    /// when the watch is created.
    fn may_watch(&self, watcher: usize, cluster: &ClusterState) -> bool {
        let user = self.watchers[watcher].origin.identity.user.clone();
        let revision = if user.is_empty() {
            0
        } else {
            cluster.users.revision()
        };
        let caller = Caller { user, revision };
        check(&self.watchers[watcher].range(), &caller, cluster).is_ok()
    }

    /// Checks what a watcher just received: events that its user may read, or a cancellation because the user lost
    /// permission.
    pub(crate) fn check_watcher(&mut self, watcher: usize) {
        let taken = &mut self.watchers[watcher];
        let (given, ended) = (taken.given.take(), taken.ended.take());
        let (watched, model) = (&self.watchers[watcher], &self.state_checker.model);
        let (origin, applied) = (&watched.origin, self.applied(watched.origin.node_index));
        let (node_index, user) = (origin.node_index, &origin.identity.user);
        if let Some(revision) = given {
            let since = model.index_of(revision);
            if !model
                .cluster_states(since..=applied)
                .any(|cluster| self.may_watch(watcher, cluster))
            {
                let op_text = watched.describe();
                return self.fail(format!(
                    "m{node_index} sends revision {revision} to the watcher of {op_text} after its user {user:?} lost permission"
                ));
            }
        }
        let Some(ended) = ended else { return };
        let Some(status) = REFUSALS
            .into_iter()
            .find(|status| status.to_string() == ended.cancel_reason)
        else {
            return;
        };
        let has_token = origin.identity.token.is_some() && status != error::PERMISSION_DENIED;
        let may_end = |cluster: &ClusterState| {
            cluster.users.enabled && (has_token || !self.may_watch(watcher, cluster))
        };
        if !model.cluster_states(origin.applied..=applied).any(may_end) {
            let op_text = watched.describe();
            return self.fail(format!(
                "m{node_index} cancels the watcher of {op_text} of user {user:?} without a reason: {status}"
            ));
        }
        if !ended.created {
            self.trace.count(Counter::WatchersWithoutPermission);
        }
    }
}
