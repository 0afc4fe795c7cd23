//! The proposals that the raft stage has admitted, but that are not on their way into the raft log yet.
//!
//! Normally a proposal leaves this queue as soon as it arrives. It has to wait while there is no leader, during a
//! leadership transfer, or if the transport or a former leader hands it back. They only do so if it can't have reached a
//! log, so we can send the proposal to the next leader without the risk of applying it twice.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use api::error::{self, Status};
use bytes::Bytes;
use raft::{EntryKind, Raft};
use types::{MemberId, Term};

use super::forwarded::{Forwarded, Sent};
use super::refuse;
use crate::error::invariant;
use crate::inflight_writes::cost;
use crate::message::{FrontendEvent, ToApply, ToFront};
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
    /// The proposal has already failed to reach the given leader in the given term, so it must wait for another leader
    /// or another term.
    Except(MemberId, Term),
}

pub(super) struct Proposal {
    id: u64,
    kind: EntryKind,
    data: Bytes,
    target: Target,
    until: Instant,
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
    /// The deadlines of the proposals that we have resent, by request ID. If the transport hands such a proposal back
    /// again, it keeps its original deadline.
    deadlines: BTreeMap<u64, Instant>,
    /// The IDs of proposals whose clients have stopped waiting, each with the time at which we can forget it. We
    /// remember them because the transport may still hand them back as unsent, and they must not be resent then.
    withdrawn: BTreeMap<u64, Instant>,
    pub(super) forwarded: Forwarded,
}

impl ProposalQueue {
    pub(super) fn new(shared: Arc<Shared>, timeout: Duration) -> ProposalQueue {
        ProposalQueue {
            shared,
            timeout,
            queue: Vec::new(),
            bytes: 0,
            has_new: false,
            deadlines: BTreeMap::new(),
            withdrawn: BTreeMap::new(),
            forwarded: Forwarded::default(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn push(&mut self, id: u64, kind: EntryKind, data: Bytes, target: Target, now: Instant) {
        let until = self.deadlines.remove(&id).unwrap_or(now + self.timeout);
        self.bytes += cost(data.len());
        self.queue.push(Proposal {
            id,
            kind,
            data,
            target,
            until,
        });
        self.has_new = true;
    }

    /// Takes back the proposals of a message that the transport could not send.
    pub(super) fn take_back(&mut self, message: raft::Message, term: Term, now: Instant) {
        for entry in message.entries {
            let id = state_machine::request_id(&entry.data).unwrap_or_default();
            self.forwarded.remove(id);
            self.push(id, entry.kind, entry.data, Target::Except(message.to, term), now);
        }
    }

    /// Takes back the bound proposals that a leader has returned, unless we have given up on them.
    pub(super) fn take_returned(&mut self, message: raft::Message, now: Instant) {
        for entry in message.entries {
            let id = state_machine::request_id(&entry.data).unwrap_or_default();
            if let Some(sent) = self.forwarded.take(id, message.term) {
                self.deadlines.insert(id, sent.until);
                self.push(
                    id,
                    entry.kind,
                    entry.data,
                    Target::Except(sent.leader, sent.term),
                    now,
                );
            }
        }
    }

    /// Starts to follow our clients' uncommitted entries, since this leader is about to be deposed.
    pub(super) fn follow_uncommitted(&mut self, raft: &Raft, now: Instant) {
        let (leader, term, until) = (raft.id(), raft.term(), now + self.timeout);
        for entry in raft.entries(raft.commit_index() + 1, u64::MAX) {
            let id =
                state_machine::request_id(&entry.data).filter(|id| !self.shared.fronts_of(*id).is_empty());
            if let Some(id) = id {
                self.forwarded.insert(id, Sent { leader, term, until });
            }
        }
    }

    /// Marks a proposal whose client has stopped waiting, so that it is not sent to a later leader.
    pub(super) fn withdraw(&mut self, id: u64, now: Instant) {
        self.withdrawn.insert(id, now + 2 * self.timeout);
    }

    /// Stops the wait for the proposals that have gone to a leader that has been replaced since.
    pub(super) fn give_up_orphans(&mut self, now: Instant, router: &dyn Router) {
        for id in self.forwarded.take_orphans() {
            self.withdraw(id, now);
            for front in self.shared.fronts_of(id) {
                router.to_front(front, ToFront::Events(vec![FrontendEvent::Orphaned(id)]));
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
        if !std::mem::take(&mut self.has_new) {
            return;
        }
        self.propose(raft, router);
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
    pub(super) fn propose(&mut self, raft: &mut Raft, router: &dyn Router) -> bool {
        let (leader, term) = (raft.soft_state().leader, raft.term());
        if self.queue.is_empty() || leader == MemberId::NONE {
            return false;
        }
        let mut withdrawn = std::mem::take(&mut self.withdrawn);
        self.refuse_where(router, |_, proposal| {
            withdrawn.remove(&proposal.id).map(|_| error::TIMEOUT)
        });
        self.withdrawn = withdrawn;
        // Proposals that have already failed to reach this leader move to the back, and wait for the next one.
        let is_held = |proposal: &Proposal| proposal.target == Target::Except(leader, term);
        self.queue.sort_by_key(is_held);
        let ready = &self.queue[..self.queue.partition_point(|proposal| !is_held(proposal))];
        let mut accepted = 0;
        for batch in ready.chunk_by(|a, b| a.kind == EntryKind::Normal && b.kind == EntryKind::Normal) {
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
            if raft.binds_proposals() && proposal.kind == EntryKind::Normal {
                let until = proposal.until;
                self.forwarded.insert(proposal.id, Sent { leader, term, until });
            }
            if let Target::Except(..) = proposal.target {
                self.deadlines.insert(proposal.id, proposal.until);
            }
        }
        accepted > 0
    }

    /// Refuses the proposals that have waited too long.
    pub(super) fn expire(&mut self, now: Instant, router: &dyn Router) {
        self.withdrawn.retain(|_, until| *until > now);
        self.forwarded.tick(now);
        self.deadlines.retain(|_, until| *until > now);
        self.refuse_where(router, |_, proposal| {
            (proposal.until <= now).then_some(error::TIMEOUT)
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
