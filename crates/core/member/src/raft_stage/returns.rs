//! Lets a former leader tell its followers which of their proposals reached it too late.
//!
//! etcd's former leader would pass such a proposal on to its successor. We can't, because the proposal is
//! [bound to our term](raft::Raft::binding_term). Instead we *return* its ID, which allows its follower to send it again. A
//! return doesn't prove that the first copy is dead, so the follower still waits for that proof.
//!
//! A leader that has been paused or cut off often gets the proposals just before the news of its successor. etcd's may see
//! them in either order, so we also return those that arrived [shortly](crate::policy::out_of_touch) before that news.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use api::clock::Instant;
use raft::{Message, MessageKind, Raft, Role};
use types::{MemberId, Term};

use crate::raft_extensions;

pub(super) struct Returns {
    patience: Duration,
    /// The bound proposals that we have lately received as the leader of `term`, oldest first.
    recent: VecDeque<Received>,
    term: Term,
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

    fn forget_old(&mut self, now: Instant) {
        let old = self
            .recent
            .partition_point(|received| received.at + self.patience < now);
        self.recent.drain(..old);
    }
}
