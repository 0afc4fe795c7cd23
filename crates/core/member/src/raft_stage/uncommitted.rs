//! Finds out which of this member's proposals were lost with a leader, so that their clients needn't wait for a timeout.
//!
//! We only follow proposals that are [bound to a term](raft::Raft::binding_term). The terms in a log never decrease, so once
//! an entry of a later term is committed, a bound proposal that we haven't seen committed never will be. That is the only
//! proof that we accept. Whenever we lack it, the proposal is forgotten, and its client waits for the timeout as with etcd.
//!
//! A lost write may only be sent again if its client is known to be waiting. So we must have learned of the new term
//! [in time](crate::policy::out_of_touch), or the former leader must have [returned](super::returns) the proposal.

use std::time::Duration;

use api::clock::Instant;
use types::Term;

use crate::ids::IdMap;

/// The bound proposals that raft has accepted, and that we haven't seen committed.
pub(super) struct Uncommitted {
    patience: Duration,
    proposals: IdMap<u64, Bound>,
    term: Term,
    committed_term: Term,
}

struct Bound {
    term: Term,
    /// Whether we lead in `term`, so that nobody else can return it.
    is_own: bool,
    /// When it came from its front thread.
    since: Instant,
    /// When its client stops waiting at the latest.
    until: Instant,
    may_send_again: bool,
}

/// A proposal that can no longer be committed.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Lost {
    pub(super) id: u64,
    pub(super) may_send_again: bool,
}

impl Uncommitted {
    pub(super) fn new(patience: Duration) -> Uncommitted {
        Uncommitted {
            patience,
            proposals: IdMap::default(),
            term: Term::ZERO,
            committed_term: Term::ZERO,
        }
    }

    /// Follows a proposal that has come from its front thread at `since`. `leads` says whether we lead in `term`.
    pub(super) fn insert(&mut self, id: u64, term: Term, leads: bool, since: Instant, until: Instant) {
        let bound = Bound {
            term,
            is_own: leads,
            since,
            until,
            may_send_again: false,
        };
        self.proposals.insert(id, bound);
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.proposals.retain(|_, bound| bound.until > now);
    }

    /// Notes that these proposals have been returned. The result has those that we already know to be lost.
    pub(super) fn take_returned(&mut self, ids: impl Iterator<Item = u64>) -> Vec<Lost> {
        for id in ids {
            self.proposals
                .entry(id)
                .and_modify(|bound| bound.may_send_again = true);
        }
        self.extract_lost()
    }

    /// Must see every output of raft, with raft's current `term`. Returns the lost proposals in the order of their IDs.
    pub(super) fn take_lost(&mut self, output: &raft::Output, term: Term, now: Instant) -> Vec<Lost> {
        let before = std::mem::replace(&mut self.term, term);
        if before != term {
            for bound in self.proposals.values_mut().filter(|bound| bound.term == before) {
                bound.may_send_again |= now <= bound.since + self.patience;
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
        match output.committed.last() {
            Some(last) if last.term > self.committed_term => {
                self.committed_term = last.term;
                self.extract_lost()
            }
            _ => Vec::new(),
        }
    }

    /// Removes the lost proposals, except those that may yet be returned.
    fn extract_lost(&mut self) -> Vec<Lost> {
        let is_settled =
            |bound: &Bound| bound.term < self.committed_term && (bound.may_send_again || bound.is_own);
        let lost = self.proposals.extract_if(|_, bound| is_settled(bound));
        let mut lost = Vec::from_iter(lost.map(|(id, bound)| Lost {
            id,
            may_send_again: bound.may_send_again,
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
    fn a_proposal_is_only_sent_again_after_a_quick_failover_or_a_return() {
        // Each row says whether we led, when we learn of the next term, and whether the proposal is returned before or
        // after that term's first commit. `None` means that we go on waiting.
        for (leads, new_term_ms, returns, may_send_again) in [
            (true, 900, [false, false], Some(true)),
            (true, 1100, [false, false], Some(false)),
            (false, 900, [false, false], Some(true)),
            (false, 1100, [false, false], None),
            (false, 3000, [true, false], Some(true)),
            (false, 3000, [false, true], Some(true)),
        ] {
            let mut uncommitted = with_one_proposal(leads);
            let mut output = raft::Output::default();
            assert_eq!(uncommitted.take_lost(&output, Term(3), at(new_term_ms)), []);
            assert_eq!(uncommitted.take_returned(returns[0].then_some(7).into_iter()), []);
            output.committed.push(raft::Entry {
                term: Term(3),
                ..raft::Entry::default()
            });
            let mut lost = uncommitted.take_lost(&output, Term(3), at(4000));
            lost.extend(uncommitted.take_returned(returns[1].then_some(7).into_iter()));
            let expected = may_send_again.map(|may_send_again| Lost {
                id: 7,
                may_send_again,
            });
            assert_eq!(lost, Vec::from_iter(expected), "{new_term_ms} ms, {returns:?}");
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
