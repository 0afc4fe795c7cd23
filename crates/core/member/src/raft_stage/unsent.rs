//! Proposals for a leader that could not be reached. No part of them was sent, so they can be proposed again without
//! being stored twice. They wait for another leader.

use std::collections::BTreeMap;
use std::time::Duration;

use api::clock::Instant;
use raft::Message;
use types::{MemberId, Term};

use super::{Proposal, WAITING_MAX, Waiting};

/// The proposals, and the deadlines of those that were proposed again.
#[derive(Default)]
pub(super) struct UnsentProposals {
    waiting: Vec<Unsent>,
    /// By request ID. A proposal that comes back once more keeps its first deadline.
    deadlines: BTreeMap<u64, Instant>,
}

struct Unsent {
    waiting: Waiting,
    /// The leader that was not reached, and the term in which that became known.
    leader: (MemberId, Term),
}

impl UnsentProposals {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Keeps the entries of a message that was not sent. Returns their data size, as `cost` counts it.
    pub(super) fn keep(&mut self, message: Message, term: Term, now: Instant, timeout: Duration) -> u64 {
        let room = WAITING_MAX.saturating_sub(self.waiting.len());
        let mut bytes = 0;
        for entry in message.entries.into_iter().take(room) {
            let id = state_machine::request_id(&entry.data).unwrap_or_default();
            let until = self.deadlines.remove(&id).unwrap_or(now + timeout);
            bytes += super::cost(&entry.data);
            let proposal = Proposal {
                kind: entry.kind,
                ..Proposal::normal(id, entry.data)
            };
            self.waiting.push(Unsent {
                waiting: Waiting { proposal, until },
                leader: (message.to, term),
            });
        }
        bytes
    }

    /// Takes the proposals that may be sent to this leader, in this term.
    pub(super) fn take_for(&mut self, leader: MemberId, term: Term) -> Vec<Proposal> {
        if leader == MemberId::NONE || self.waiting.is_empty() {
            return Vec::new();
        }
        let is_ready = |unsent: &mut Unsent| unsent.leader != (leader, term);
        let ready: Vec<Unsent> = self.waiting.extract_if(.., is_ready).collect();
        let again = ready.into_iter().map(|unsent| {
            let Waiting { proposal, until } = unsent.waiting;
            self.deadlines.insert(proposal.id, until);
            proposal
        });
        again.collect()
    }

    /// Takes the proposals whose time is over.
    pub(super) fn take_expired(&mut self, now: Instant) -> Vec<Proposal> {
        self.deadlines.retain(|_, until| *until > now);
        let is_over = |unsent: &mut Unsent| unsent.waiting.until <= now;
        let expired = self.waiting.extract_if(.., is_over);
        expired.map(|unsent| unsent.waiting.proposal).collect()
    }

    /// Takes all proposals.
    pub(super) fn take_all(&mut self) -> Vec<Proposal> {
        let all = std::mem::take(&mut self.waiting);
        all.into_iter().map(|unsent| unsent.waiting.proposal).collect()
    }
}
