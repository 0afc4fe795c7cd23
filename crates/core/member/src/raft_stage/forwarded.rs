//! Remembers which proposals have gone to a leader, so that their clients needn't wait for their timeout if it's replaced.
//!
//! Once an entry of a later term is committed, a proposal that isn't committed yet has almost certainly died with its
//! leader. With etcd that isn't certain, because a former leader passes on any proposal that still reaches it. A client
//! that we had told of the failure could then see that write land after its next one.
//!
//! Our leaders therefore let us *bind* proposals to their term. They either append a bound proposal in that term or return
//! it to us, so one that we have given up on can never take effect later. We never give up on any other.

use std::collections::{BTreeMap, BTreeSet};

use api::clock::Instant;
use types::{MemberId, Term};

/// How long a former leader that may be alive has to return our proposals, once its successor has committed an entry.
const RETURN_TICKS: u8 = 5;

#[derive(Default)]
pub(super) struct Forwarded {
    /// The bound proposals that we haven't seen committed, by request ID.
    proposals: BTreeMap<u64, Sent>,
    /// The members that were reported to be down, and have sent nothing since.
    down: BTreeSet<MemberId>,
    committed_term: Term,
    /// The number of ticks since `committed_term` has changed.
    committed_ticks: u8,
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

    /// Removes and returns a proposal, if we are still waiting for the leader of `term` to take it.
    pub(super) fn take(&mut self, id: u64, term: Term) -> Option<Sent> {
        self.proposals.get(&id).filter(|sent| sent.term == term)?;
        self.proposals.remove(&id)
    }

    pub(super) fn tick(&mut self, now: Instant) {
        self.proposals.retain(|_, sent| sent.until > now);
        self.committed_ticks = self.committed_ticks.saturating_add(1);
        self.has_news = true;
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
            if std::mem::replace(&mut self.committed_term, entry.term) != entry.term {
                (self.has_news, self.committed_ticks) = (true, 0);
            }
        }
    }

    /// Removes and returns the proposals whose leader has been succeeded, and is unlikely to return them.
    pub(super) fn take_orphans(&mut self) -> Vec<u64> {
        let mut orphans = Vec::new();
        if std::mem::take(&mut self.has_news) {
            self.proposals.retain(|id, sent| {
                let is_gone = self.committed_ticks >= RETURN_TICKS || self.down.contains(&sent.leader);
                let is_orphan = sent.term < self.committed_term && is_gone;
                orphans.extend(is_orphan.then_some(*id));
                !is_orphan
            });
        }
        orphans
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_proposal_is_only_given_up_once_it_can_no_longer_take_effect() {
        for (case, is_down, committed_term, ticks, is_orphan) in [
            ("the leader's process has ended", true, 3, 0, true),
            ("the successor may still have it", true, 2, 9, false),
            ("it may be on its way back", false, 3, 4, false),
            ("it hasn't come back", false, 3, 5, true),
        ] {
            let (mut forwarded, leader, term) = (Forwarded::default(), MemberId(1), Term(2));
            let until = Instant::from_start(Duration::from_secs(7));
            forwarded.insert(7, Sent { leader, term, until });
            if is_down {
                forwarded.note_down(leader);
            }
            forwarded.note_committed(&[raft::Entry {
                term: Term(committed_term),
                ..raft::Entry::default()
            }]);
            (0..ticks).for_each(|_| forwarded.tick(Instant::default()));
            assert_eq!(forwarded.take_orphans() == [7], is_orphan, "{case}");
        }
    }
}
