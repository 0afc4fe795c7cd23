//! Lets a former leader tell its followers which of their proposals reached it too late.
//!
//! etcd's former leader would pass such a proposal on to its successor. We can't, because the proposal is
//! [bound to our term](raft::Raft::binding_term). Instead we *return* its ID, which allows its follower to send it again. A
//! return doesn't prove that the first copy is dead, so the follower still waits for that proof.
//!
//! A leader that has been paused or cut off often gets the proposals just before the news of its successor. etcd's may see
//! them in either order, so we also return those that arrived [shortly](crate::policy::out_of_touch) before that news.
//!
//! An etcd follower understands no return. So like etcd (node.go, run), we *hold* its proposals until we know who leads.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use api::clock::Instant;
use raft::{Message, MessageKind, Raft, Role};
use types::{MemberId, Term};

use crate::raft_extensions;

/// Beyond this, we drop the proposals of etcd's followers.
const HELD_BYTES_MAX: usize = 16 << 20;

pub(super) struct Returns {
    patience: Duration,
    /// The bound proposals that we have lately received as the leader of `term`, oldest first.
    recent: VecDeque<Received>,
    term: Term,
    /// The held proposals, oldest first, each with the time at which its request has timed out.
    held: VecDeque<(Instant, Message)>,
    held_bytes: usize,
}

struct Received {
    at: Instant,
    from: MemberId,
    request_id: u64,
}

impl Returns {
    pub(super) fn new(patience: Duration) -> Returns {
        Returns {
            patience,
            recent: VecDeque::new(),
            term: Term::ZERO,
            held: VecDeque::new(),
            held_bytes: 0,
        }
    }

    /// Notes a message before raft sees it. If it has proposals that raft will drop, the result is their return.
    pub(super) fn receive(&mut self, message: &Message, raft: &Raft, now: Instant) -> Option<Message> {
        let is_bound_proposal = message.kind == MessageKind::Propose && message.term != Term::ZERO;
        if !is_bound_proposal {
            return None;
        }
        let ids = message
            .entries
            .iter()
            .filter_map(|entry| state_machine::request_id(&entry.data));
        if message.term != raft.term() || raft.soft_state().role != Role::Leader {
            return Some(raft_extensions::return_of(ids, raft.id(), message.from));
        }
        self.forget_old(now);
        self.term = message.term;
        self.recent.extend(ids.map(|request_id| Received {
            at: now,
            from: message.from,
            request_id,
        }));
        None
    }

    /// The returns that are due because our term has ended.
    pub(super) fn take_due(&mut self, raft: &Raft, now: Instant) -> Vec<Message> {
        self.forget_old(now);
        if self.term == raft.term() {
            return Vec::new();
        }
        let mut senders = BTreeMap::<_, Vec<_>>::new();
        for received in std::mem::take(&mut self.recent) {
            senders
                .entry(received.from)
                .or_default()
                .push(received.request_id);
        }
        Vec::from_iter(
            senders
                .into_iter()
                .map(|(to, ids)| raft_extensions::return_of(ids, raft.id(), to)),
        )
    }

    pub(super) fn hold(&mut self, message: Message, until: Instant) {
        if self.held_bytes < HELD_BYTES_MAX {
            self.held_bytes += bytes_of(&message);
            self.held.push_back((until, message));
        }
    }

    /// The held proposals whose clients may still be waiting, once there is a leader.
    pub(super) fn release(&mut self, awaits_leader: bool, now: Instant) -> Vec<Message> {
        let expired = self.held.partition_point(|(until, _)| *until <= now);
        for (_, message) in self.held.drain(..expired) {
            self.held_bytes -= bytes_of(&message);
        }
        if awaits_leader {
            return Vec::new();
        }
        self.held_bytes = 0;
        Vec::from_iter(self.held.drain(..).map(|(_, message)| message))
    }

    fn forget_old(&mut self, now: Instant) {
        let old = self
            .recent
            .partition_point(|received| received.at + self.patience < now);
        self.recent.drain(..old);
    }
}

fn bytes_of(message: &Message) -> usize {
    let entries = message
        .entries
        .iter()
        .map(|entry| size_of_val(entry) + entry.data.len());
    size_of_val(message) + message.context.len() + entries.sum::<usize>()
}
