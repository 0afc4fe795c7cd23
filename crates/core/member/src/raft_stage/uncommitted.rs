//! Finds out which of this member's proposals were lost with a leader, so that their clients needn't wait for a timeout.
//!
//! We only follow proposals that are [bound to a term](raft::Raft::binding_term). The terms in a log never decrease, so once
//! an entry of a later term is committed, a bound proposal that we haven't seen committed never will be. That is the only
//! proof that we accept. Whenever we lack it, the proposal is forgotten, and its client waits for the timeout as with etcd.
//!
//! A membership change was checked against the members and their health when it arrived. Repeating it after the leader has
//! really died could cost the quorum, so we only report it as lost once that leader has shown that it is alive.

use api::clock::Instant;
use raft::EntryKind;
use types::{MemberId, Term};

use crate::ids::IdMap;

/// The bound proposals that raft has accepted, and that we haven't seen committed.
#[derive(Default)]
pub(super) struct Uncommitted {
    /// For each request ID, the term that it is bound to, and when its client stops waiting at the latest.
    proposals: IdMap<u64, (Term, Instant)>,
    /// The membership changes, of which there is rarely more than one.
    changes: Vec<Change>,
    committed_term: Term,
}

struct Change {
    id: u64,
    term: Term,
    until: Instant,
    /// The leader of `term`, unless that is this member or we have heard from it in a later term.
    missing_leader: Option<MemberId>,
}

impl Uncommitted {
    pub(super) fn insert(&mut self, id: u64, term: Term, until: Instant) {
        self.proposals.insert(id, (term, until));
    }

    /// Follows a membership change that has gone to `leader`, which is `None` for this member.
    pub(super) fn insert_change(&mut self, id: u64, term: Term, until: Instant, leader: Option<MemberId>) {
        self.changes.push(Change {
            id,
            term,
            until,
            missing_leader: leader,
        });
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.proposals.retain(|_, (_, until)| *until > now);
        self.changes.retain(|change| change.until > now);
    }

    /// Notes a message that `from` has sent in `term`.
    pub(super) fn hear(&mut self, from: MemberId, term: Term) {
        for change in self.changes.iter_mut().filter(|change| change.term < term) {
            change.missing_leader.take_if(|leader| *leader == from);
        }
    }

    /// Returns the IDs of the membership changes that can no longer be committed, although their leader is alive.
    pub(super) fn take_lost_changes(&mut self) -> Vec<u64> {
        let is_lost =
            |change: &mut Change| change.term < self.committed_term && change.missing_leader.is_none();
        Vec::from_iter(self.changes.extract_if(.., is_lost).map(|change| change.id))
    }

    /// Must see every output of raft. Returns the IDs of the writes that can no longer be committed, in ascending order.
    pub(super) fn take_lost(&mut self, output: &raft::Output) -> Vec<u64> {
        // A snapshot replaces entries that we will never see, and any of our proposals may be among them.
        if output.snapshot.is_some() {
            self.proposals.clear();
            self.changes.clear();
        }
        for entry in &output.committed {
            // Either this is our change, or ours was checked against members that are now out of date.
            if entry.kind != EntryKind::Normal {
                self.changes.clear();
            } else if !self.proposals.is_empty()
                && let Some(id) = state_machine::request_id(&entry.data)
            {
                self.proposals.remove(&id);
            }
        }
        let Some(last) = (output.committed.last()).filter(|last| last.term > self.committed_term) else {
            return Vec::new();
        };
        self.committed_term = last.term;
        let lost = self.proposals.extract_if(|_, (term, _)| *term < last.term);
        let mut ids = Vec::from_iter(lost.map(|(id, _)| id));
        ids.sort_unstable();
        ids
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
            assert_eq!(uncommitted.take_lost(&output) == [7], is_lost, "{case}");
        }
    }
}
