//! Finds out which of this member's proposals were lost with a leader, so that their clients needn't wait for a timeout.
//!
//! We only follow proposals that are [bound to a term](raft::Raft::binding_term). The terms in a log never decrease, so once
//! an entry of a later term is committed, a bound proposal that we haven't seen committed never will be. That is the only
//! proof that we accept. Whenever we lack it, the proposal is forgotten, and its client waits for the timeout as with etcd.
//!
//! A lost write may only be sent again if its client is known to be waiting. So we must never have been
//! [out of touch](crate::out_of_touch) for too long. We are in touch whenever we hear our leader, and when we learn of the new term.

use std::time::Duration;

use api::clock::Instant;
use types::Term;

use crate::ids::IdMap;
use crate::out_of_touch;

/// The bound proposals that raft has accepted, and that we haven't seen committed.
pub(super) struct Uncommitted {
    election_timeout: Duration,
    proposals: IdMap<u64, Bound>,
    term: Term,
    committed_term: Term,
    /// Whether a message from our leader has arrived since the last tick.
    has_heard_leader: bool,
}

struct Bound {
    term: Term,
    /// Until when we may assume that we would have noticed a hang-up of its client.
    in_touch_until: Instant,
    /// When its client stops waiting at the latest.
    until: Instant,
}

impl Bound {
    /// Notes that messages reach us. That doesn't make up for an earlier gap, in which a hang-up may have been lost.
    fn stay_in_touch(&mut self, now: Instant, election_timeout: Duration) {
        if now <= self.in_touch_until {
            self.in_touch_until = now + out_of_touch::patience(false, election_timeout);
        }
    }
}

/// A proposal that can no longer be committed.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Lost {
    pub(super) id: u64,
    pub(super) may_send_again: bool,
}

impl Uncommitted {
    pub(super) fn new(election_timeout: Duration) -> Uncommitted {
        Uncommitted {
            election_timeout,
            proposals: IdMap::default(),
            term: Term::ZERO,
            committed_term: Term::ZERO,
            has_heard_leader: false,
        }
    }

    /// Follows a proposal that has come from its front thread at `since`. `leads` says whether we lead in `term`.
    pub(super) fn insert(&mut self, id: u64, term: Term, leads: bool, since: Instant, until: Instant) {
        let bound = Bound {
            term,
            in_touch_until: since + out_of_touch::patience(leads, self.election_timeout),
            until,
        };
        self.proposals.insert(id, bound);
    }

    pub(super) fn hear_leader(&mut self) {
        self.has_heard_leader = true;
    }

    /// Must be called with each tick.
    pub(super) fn expire(&mut self, now: Instant) {
        self.proposals.retain(|_, bound| bound.until > now);
        if std::mem::take(&mut self.has_heard_leader) {
            for bound in self.proposals.values_mut() {
                bound.stay_in_touch(now, self.election_timeout);
            }
        }
    }

    /// Must see every output of raft, with raft's current `term`. Returns the lost proposals in the order of their IDs.
    pub(super) fn take_lost(&mut self, output: &raft::Output, term: Term, now: Instant) -> Vec<Lost> {
        let before = std::mem::replace(&mut self.term, term);
        if before != term {
            for bound in self.proposals.values_mut().filter(|bound| bound.term == before) {
                bound.stay_in_touch(now, self.election_timeout);
            }
        }
        // A snapshot replaces entries that we will never see, and any of our proposals may be among them.
        if output.snapshot.is_some() {
            self.proposals.clear();
        }
        for entry in &output.committed {
            if !self.proposals.is_empty()
                && let Some(id) = state_machine::request_id(&entry.data)
            {
                self.proposals.remove(&id);
            }
        }
        let Some(last) = (output.committed.last()).filter(|last| last.term > self.committed_term) else {
            return Vec::new();
        };
        self.committed_term = last.term;
        let lost = self.proposals.extract_if(|_, bound| bound.term < last.term);
        let mut lost = Vec::from_iter(lost.map(|(id, bound)| Lost {
            id,
            may_send_again: now <= bound.in_touch_until,
        }));
        lost.sort_unstable();
        lost
    }
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::InternalRaftRequest;
    use prost::Message;

    use super::*;

    #[test]
    fn a_proposal_is_only_lost_once_it_can_no_longer_be_committed() {
        // Proposal 7 is bound to term 2. Each row has the term and the request ID of the entries that are then committed.
        for (case, has_snapshot, committed, is_lost) in [
            (
                "a later term has begun without it",
                false,
                &[(2, 6), (3, 8)][..],
                true,
            ),
            ("the next leader may still have it", false, &[(2, 6)], false),
            ("it is committed", false, &[(2, 7), (3, 8)], false),
            ("it may be in the snapshot", true, &[(3, 8)], false),
        ] {
            let entry = |&(term, id): &(u64, u64)| {
                let mut request = InternalRaftRequest::default();
                request.header.get_or_insert_default().id = id;
                raft::Entry {
                    term: Term(term),
                    data: request.encode_to_vec().into(),
                    ..raft::Entry::default()
                }
            };
            let output = raft::Output {
                snapshot: has_snapshot.then(raft::Snapshot::default),
                committed: committed.iter().map(entry).collect(),
                ..raft::Output::default()
            };
            let lost = with_one_proposal(true).take_lost(&output, Term(3), at(0));
            assert_eq!(lost.iter().map(|lost| lost.id).eq([7]), is_lost, "{case}");
        }
    }

    #[test]
    fn a_proposal_is_only_sent_again_if_we_have_stayed_in_touch() {
        // Each row says whether we led, and when we learn of the next term and of its first commit.
        for (leads, new_term_ms, commit_ms, may_send_again) in [
            (true, 900, 2500, true),
            (true, 1100, 1100, false),
            (true, 300, 3400, false),
            (false, 2900, 3500, true),
            (false, 3100, 3100, false),
        ] {
            let mut uncommitted = with_one_proposal(leads);
            let mut output = raft::Output::default();
            uncommitted.take_lost(&output, Term(3), at(new_term_ms));
            output.committed.push(raft::Entry {
                term: Term(3),
                ..raft::Entry::default()
            });
            let lost = uncommitted.take_lost(&output, Term(3), at(commit_ms));
            assert_eq!(
                lost,
                [Lost {
                    id: 7,
                    may_send_again
                }],
                "{new_term_ms} ms"
            );
        }
    }

    fn with_one_proposal(leads: bool) -> Uncommitted {
        let mut uncommitted = Uncommitted::new(Duration::from_secs(1));
        uncommitted.take_lost(&raft::Output::default(), Term(2), at(0));
        uncommitted.insert(7, Term(2), leads, at(0), at(7000));
        uncommitted
    }

    fn at(millis: u64) -> Instant {
        Instant::from_start(Duration::from_millis(millis))
    }
}
