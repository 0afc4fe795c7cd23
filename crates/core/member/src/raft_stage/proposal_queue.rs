//! The proposals that the raft stage has admitted, but that are not on their way into the raft log yet.
//!
//! Normally a proposal leaves this queue as soon as it arrives, but it has to wait while there is no leader, or during a
//! leadership transfer. Nothing ever returns to the queue. If a proposal is lost with a leader, we tell the front thread,
//! because only that thread knows whether the client is still waiting.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use api::error::{self, Status};
use bytes::Bytes;
use raft::{EntryKind, Raft};
use types::{MemberId, Term};

use super::refuse;
use super::uncommitted::{Lost, Uncommitted};
use crate::error::invariant;
use crate::message::{FrontendEvent, ToApply, ToFront};
use crate::raft_stage::inflight_writes::cost;
use crate::router::Router;
use crate::shared::Shared;

/// When this many proposals are waiting, further ones are refused.
const WAITING_MAX: usize = 10_000;

/// The leaders that may receive a proposal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    AnyLeader,
    /// Only this member. If raft does not accept the proposal at once, it is refused rather than kept.
    ThisMember,
}

pub(super) struct Proposal {
    id: u64,
    kind: EntryKind,
    data: Bytes,
    target: Target,
    since: Instant,
}

pub(super) struct ProposalQueue {
    shared: Arc<Shared>,
    /// How long a proposal may wait for a leader.
    timeout: Duration,
    queue: Vec<Proposal>,
    /// The memory used by `queue`, in bytes.
    bytes: u64,
    /// Whether `queue` has grown since it was last offered to raft.
    has_new: bool,
    /// The IDs that were withdrawn since `propose_new` last ran. A closed connection can withdraw thousands at once.
    withdrawn: BTreeSet<u64>,
    uncommitted: Uncommitted,
    /// While this is set, raft is offered nothing.
    pub(super) is_held: bool,
}

impl ProposalQueue {
    /// `patience` comes from [`crate::policy::out_of_touch`].
    pub(super) fn new(shared: Arc<Shared>, timeout: Duration, patience: Duration) -> ProposalQueue {
        ProposalQueue {
            shared,
            timeout,
            queue: Vec::new(),
            bytes: 0,
            has_new: false,
            withdrawn: BTreeSet::new(),
            uncommitted: Uncommitted::new(patience),
            is_held: false,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn push(&mut self, id: u64, kind: EntryKind, data: Bytes, target: Target, now: Instant) {
        self.bytes += cost(data.len());
        self.queue.push(Proposal {
            id,
            kind,
            data,
            target,
            since: now,
        });
        self.has_new = true;
    }

    /// Drops a proposal whose client has stopped waiting, if we still have it. It then fails with `NO_LEADER`, which
    /// tells a lock that its key was never written.
    pub(super) fn withdraw(&mut self, id: u64) {
        if !self.queue.is_empty() {
            self.withdrawn.insert(id);
        }
    }

    /// Notes that a former leader has [returned](super::returns) proposals, and reports those that are known to be lost.
    pub(super) fn take_return(&mut self, ids: impl Iterator<Item = u64>, router: &dyn Router) {
        let lost = self.uncommitted.take_returned(ids);
        self.report(lost, router);
    }

    /// Reports the proposals that this output of raft proves to be lost.
    pub(super) fn report_lost(
        &mut self,
        output: &raft::Output,
        term: Term,
        now: Instant,
        router: &dyn Router,
    ) {
        let lost = self.uncommitted.take_lost(output, term, now);
        self.report(lost, router);
    }

    fn report(&self, lost: Vec<Lost>, router: &dyn Router) {
        for Lost { id, may_send_again } in lost {
            if !may_send_again {
                refuse(&self.shared, id, error::TIMEOUT_DUE_TO_LEADER_FAIL, router);
                continue;
            }
            for front in self.shared.fronts_of(id) {
                router.to_front(front, ToFront::Events(vec![FrontendEvent::Lost(id)]));
            }
            if self.shared.is_own(id) {
                router.to_apply(ToApply::Dropped { id });
            }
        }
    }

    /// Offers newly arrived proposals to raft, and refuses those that can neither be accepted nor wait. Call this
    /// before raft takes any other input. That input could end the term, and a proposal that is only valid under our
    /// leadership must not survive into the next term.
    pub(super) fn propose_new(&mut self, raft: &mut Raft, router: &dyn Router) {
        let withdrawn = std::mem::take(&mut self.withdrawn);
        if !withdrawn.is_empty() {
            self.refuse_where(router, |_, proposal| {
                withdrawn.contains(&proposal.id).then_some(error::NO_LEADER)
            });
        }
        if !std::mem::take(&mut self.has_new) {
            return;
        }
        self.propose(raft);
        // Raft accepts no proposals during a leadership transfer, even though we are still the leader. Answering
        // NOT_LEADER would then cause a busy loop: the front thread would look for the leader, find this member, and
        // send the request again at once.
        let leads = raft.soft_state().role == raft::Role::Leader;
        self.refuse_where(router, |position, proposal| match proposal.target {
            Target::ThisMember if leads => Some(error::LEADER_CHANGED),
            Target::ThisMember => Some(error::NOT_LEADER),
            _ => (position >= WAITING_MAX).then_some(error::REQUEST_TOO_MANY_REQUESTS),
        });
    }

    /// Offers the proposals to raft in their order, and returns whether it has accepted any.
    pub(super) fn propose(&mut self, raft: &mut Raft) -> bool {
        if self.queue.is_empty() || self.is_held || raft.soft_state().leader == MemberId::NONE {
            return false;
        }
        let mut accepted = 0;
        for batch in (self.queue).chunk_by(|a, b| a.kind == EntryKind::Normal && b.kind == EntryKind::Normal)
        {
            let result = match batch[0].kind {
                EntryKind::Normal => {
                    raft.propose(batch.iter().map(|proposal| proposal.data.clone()).collect())
                }
                _ => raft.propose_conf_change(batch[0].data.clone()),
            };
            if result.is_err() {
                break;
            }
            accepted += batch.len();
        }
        for proposal in self.queue.drain(..accepted) {
            self.bytes -= cost(proposal.data.len());
            if let Some(term) = raft.binding_term().filter(|_| proposal.kind == EntryKind::Normal) {
                let leads = raft.soft_state().role == raft::Role::Leader;
                let until = proposal.since + self.timeout;
                self.uncommitted
                    .insert(proposal.id, term, leads, proposal.since, until);
            }
        }
        accepted > 0
    }

    /// Refuses the proposals that have waited too long.
    pub(super) fn expire(&mut self, now: Instant, router: &dyn Router) {
        self.uncommitted.expire(now);
        let timeout = self.timeout;
        self.refuse_where(router, |_, proposal| {
            (proposal.since + timeout <= now).then_some(error::TIMEOUT)
        });
        // Verify the byte count. Any error in it would accumulate until the queue appeared full and the member refused
        // every write.
        let held: u64 = self.queue.iter().map(|proposal| cost(proposal.data.len())).sum();
        invariant!(held == self.bytes, "the proposal queue must count its bytes");
    }

    /// Removes and refuses each proposal for which `reason`, given its position in the queue, returns an error.
    pub(super) fn refuse_where(
        &mut self,
        router: &dyn Router,
        mut reason: impl FnMut(usize, &Proposal) -> Option<Status>,
    ) {
        let mut kept = 0;
        self.queue.retain(|proposal| {
            let Some(status) = reason(kept, proposal) else {
                kept += 1;
                return true;
            };
            self.bytes -= cost(proposal.data.len());
            refuse(&self.shared, proposal.id, status, router);
            false
        });
    }
}
