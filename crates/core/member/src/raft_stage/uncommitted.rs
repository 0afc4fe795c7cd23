//! Finds out which of this member's proposals were lost with a leader, so that their clients needn't wait for a timeout.
//!
//! We only follow proposals that are [bound to a term](raft::Raft::binding_term). The terms in a log never decrease, so once
//! an entry of a later term is committed, a bound proposal that we haven't seen committed never will be. That is the only
//! proof that we accept. Whenever we lack it, the proposal is forgotten, and its client waits for the timeout as with etcd.

use api::clock::Instant;
use types::Term;

use crate::ids::IdMap;

/// The bound proposals that raft has accepted, and that we haven't seen committed.
#[derive(Default)]
pub(super) struct Uncommitted {
    proposals: IdMap<u64, Bound>,
    committed_term: Term,
}

struct Bound {
    term: Term,
    /// When it came from its front thread.
    since: Instant,
}

impl Uncommitted {
    pub(super) fn insert(&mut self, id: u64, term: Term, since: Instant) {
        self.proposals.insert(id, Bound { term, since });
    }

    /// Forgets the proposals for whose time of arrival `has_expired` holds.
    pub(super) fn expire(&mut self, has_expired: impl Fn(Instant) -> bool) {
        self.proposals.retain(|_, bound| !has_expired(bound.since));
    }

    /// When the oldest proposal arrived.
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.proposals.values().map(|bound| bound.since).min()
    }

    /// Must see every output of raft. Returns the ID and time of arrival of each proposal that can no longer be committed,
    /// in the order of their IDs.
    pub(super) fn take_lost(&mut self, output: &raft::Output) -> Vec<(u64, Instant)> {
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
        let mut lost = Vec::from_iter(lost.map(|(id, bound)| (id, bound.since)));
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
            let mut uncommitted = Uncommitted::default();
            uncommitted.insert(7, Term(2), Instant::default());
            let lost = uncommitted.take_lost(&output);
            assert_eq!(lost == [(7, Instant::default())], is_lost, "{case}");
        }
    }
}
