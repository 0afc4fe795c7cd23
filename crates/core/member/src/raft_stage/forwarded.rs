//! Remembers which proposals this member has forwarded to a leader, so that their clients needn't wait for their timeout
//! if that leader dies.
//!
//! Once an entry of a later term is committed, a proposal that isn't committed yet has almost certainly died with its
//! leader. It isn't quite certain, because a forwarded proposal carries no term, and any member that still receives it
//! passes it on. So its outcome is reported as unknown, and it is never sent again. For the same reason we only give up
//! if the leader is down: after a leadership transfer, the old leader passes on what it receives, and the write succeeds.

use std::collections::{BTreeMap, BTreeSet};

use api::clock::Instant;
use types::{MemberId, Term};

#[derive(Default)]
pub(super) struct Forwarded {
    /// The proposals that we haven't seen committed, by request ID.
    proposals: BTreeMap<u64, Sent>,
    /// The members that were reported to be down, and have sent nothing since.
    down: BTreeSet<MemberId>,
    committed_term: Term,
    /// Whether anything has happened that can turn a proposal into an orphan.
    has_news: bool,
}

pub(super) struct Sent {
    pub(super) leader: MemberId,
    pub(super) term: Term,
    /// When its client stops waiting.
    pub(super) until: Instant,
}

impl Forwarded {
    pub(super) fn insert(&mut self, id: u64, sent: Sent) {
        self.proposals.insert(id, sent);
    }

    pub(super) fn remove(&mut self, id: u64) {
        self.proposals.remove(&id);
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.proposals.retain(|_, sent| sent.until > now);
    }

    pub(super) fn note_down(&mut self, id: MemberId) {
        self.has_news |= self.down.insert(id);
    }

    pub(super) fn note_alive(&mut self, id: MemberId) {
        self.down.remove(&id);
    }

    pub(super) fn note_committed(&mut self, entries: &[raft::Entry]) {
        for entry in entries {
            if !self.proposals.is_empty()
                && let Some(id) = state_machine::request_id(&entry.data)
            {
                self.proposals.remove(&id);
            }
            self.has_news |= std::mem::replace(&mut self.committed_term, entry.term) != entry.term;
        }
    }

    /// Removes and returns the proposals whose leader is down and has been succeeded.
    pub(super) fn take_orphans(&mut self) -> Vec<u64> {
        let mut orphans = Vec::new();
        if std::mem::take(&mut self.has_news) {
            self.proposals.retain(|id, sent| {
                let is_orphan = sent.term < self.committed_term && self.down.contains(&sent.leader);
                orphans.extend(is_orphan.then_some(*id));
                !is_orphan
            });
        }
        orphans
    }
}
