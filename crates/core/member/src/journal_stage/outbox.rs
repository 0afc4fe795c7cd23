//! Holds what this member wants to append, and makes sure that nothing is appended twice.
//!
//! At most one batch is *unsettled*: sent, but not yet seen in a confirmed row. Its content only returns to the queue
//! when the engine has refused it, or when it is absent from the whole log although a later epoch is in force.

use std::collections::{BTreeSet, VecDeque};

use api::clock::Instant;
use api::etcdserverpb::InternalRaftRequest;
use bytes::Bytes;
use journal_protocol::{Append, BATCH_BYTES_MAX, Batch, Expiries};
use prost::Message;
use types::{LeaseId, MemberId, Term};
use wal::EntryKind;

use crate::message::Expiry;

/// Proposals are refused while this many are queued, or this many bytes.
const PROPOSALS_MAX: usize = 10_000;
const BYTES_MAX: usize = 128 << 20;

/// The first byte of an entry that grants a lease: field 8 of `InternalRaftRequest`, which precedes the header.
const GRANT_FIRST: u8 = 0x42;

/// An entry on its way to the log.
pub(super) struct Proposal {
    pub(super) id: u64,
    pub(super) kind: EntryKind,
    pub(super) data: Bytes,
    /// When nobody waits for it any more.
    pub(super) until: Instant,
    /// The term in which this member must lead, if any.
    pub(super) term: Option<Term>,
    pub(super) expiry: Option<Expiry>,
}

impl Proposal {
    fn granted_lease(&self) -> Option<LeaseId> {
        if self.kind != EntryKind::Normal || self.data.first() != Some(&GRANT_FIRST) {
            return None;
        }
        let request = InternalRaftRequest::decode(self.data.clone()).ok()?;
        Some(LeaseId(request.lease_grant?.id))
    }
}

/// A renewal, or without a lease, a query that must see all earlier renewals.
pub(super) struct LeaseRequest {
    pub(super) id: u64,
    pub(super) lease: Option<LeaseId>,
    pub(super) until: Instant,
}

struct Unsettled {
    number: u64,
    data: Bytes,
    proposals: Vec<Proposal>,
    renewals: Vec<LeaseRequest>,
    /// Whether a resume has succeeded since it was sent, so that it can no longer be appended.
    is_fenced: bool,
}

pub(super) struct Outbox {
    author: MemberId,
    batches: u64,
    proposals: VecDeque<Proposal>,
    bytes: usize,
    renewals: Vec<LeaseRequest>,
    unsettled: Option<Unsettled>,
}

impl Outbox {
    pub(super) fn new(author: MemberId) -> Outbox {
        Outbox {
            author,
            batches: 0,
            proposals: VecDeque::new(),
            bytes: 0,
            renewals: Vec::new(),
            unsettled: None,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.proposals.len() >= PROPOSALS_MAX || self.bytes > BYTES_MAX
    }

    pub(super) fn is_unsettled(&self) -> bool {
        self.unsettled.is_some()
    }

    pub(super) fn push(&mut self, proposal: Proposal) {
        self.bytes += proposal.data.len();
        self.proposals.push_back(proposal);
    }

    pub(super) fn renew(&mut self, renewal: LeaseRequest) {
        self.renewals.push(renewal);
    }

    /// Makes sure that proposal `id` isn't sent, or sent again, from now on.
    pub(super) fn withdraw(&mut self, id: u64) {
        if let Some(at) = self.proposals.iter().position(|proposal| proposal.id == id) {
            self.bytes -= self
                .proposals
                .remove(at)
                .map_or(0, |proposal| proposal.data.len());
        } else if let Some(unsettled) = &mut self.unsettled {
            unsettled.proposals.retain(|proposal| proposal.id != id);
        }
    }

    /// Removes the queued proposals for which `is_unwanted` holds, and returns their IDs.
    pub(super) fn drop_proposals(&mut self, is_unwanted: impl Fn(&Proposal) -> bool) -> Vec<u64> {
        let mut dropped = Vec::new();
        self.proposals.retain(|proposal| {
            let is_unwanted = is_unwanted(proposal);
            if is_unwanted {
                self.bytes -= proposal.data.len();
                dropped.push(proposal.id);
            }
            !is_unwanted
        });
        dropped
    }

    /// Removes the queued renewals for which `is_unwanted` holds, and returns their IDs.
    pub(super) fn drop_renewals(&mut self, is_unwanted: impl Fn(&LeaseRequest) -> bool) -> Vec<u64> {
        let dropped = self.renewals.extract_if(.., |renewal| is_unwanted(renewal));
        dropped.map(|renewal| renewal.id).collect()
    }

    /// Removes the expiries of leases that a queued request grants or renews, and returns their IDs. The engine makes
    /// the same check against earlier rows, but doesn't look into the batch itself.
    pub(super) fn drop_overtaken_expiries(&mut self) -> Vec<u64> {
        if self.proposals.iter().all(|proposal| proposal.expiry.is_none()) {
            return Vec::new();
        }
        let living = living_leases(self.proposals.iter(), &self.renewals);
        self.drop_proposals(|proposal| {
            proposal
                .expiry
                .is_some_and(|expiry| living.contains(&expiry.lease))
        })
    }

    /// Sends the oldest proposals and all renewals, if there are any.
    pub(super) fn send_queued(&mut self) -> Option<Append> {
        let mut bytes = 0;
        let fitting = self.proposals.iter().enumerate().take_while(|(at, proposal)| {
            bytes += proposal.data.len();
            *at == 0 || bytes <= BATCH_BYTES_MAX
        });
        let count = fitting.count();
        if count == 0 && self.renewals.is_empty() {
            return None;
        }
        let proposals: Vec<Proposal> = self.proposals.drain(..count).collect();
        self.bytes -= proposals
            .iter()
            .map(|proposal| proposal.data.len())
            .sum::<usize>();
        let renewals = std::mem::take(&mut self.renewals);
        let renewed: BTreeSet<LeaseId> = renewals.iter().filter_map(|renewal| renewal.lease).collect();
        let batch = Batch {
            renewals: renewed.into_iter().collect(),
            entries: proposals
                .iter()
                .map(|entry| (entry.kind, entry.data.clone()))
                .collect(),
            ..Batch::default()
        };
        let term = proposals.iter().find_map(|proposal| proposal.term);
        Some(self.send(batch, term, proposals, renewals))
    }

    /// Sends membership changes of the member's own. They aren't queued again if they get lost.
    pub(super) fn send_changes(&mut self, changes: impl IntoIterator<Item = Bytes>) -> Append {
        let batch = Batch {
            entries: changes
                .into_iter()
                .map(|data| (EntryKind::ConfChange, data))
                .collect(),
            ..Batch::default()
        };
        self.send(batch, None, Vec::new(), Vec::new())
    }

    /// Ends `term`, unless somebody else does so first, and makes `leader` the leader of the next one.
    pub(super) fn send_election(&mut self, term: Term, leader: MemberId) -> Append {
        let batch = Batch {
            new_leader: Some(leader),
            entries: vec![(EntryKind::Normal, Bytes::new())],
            ..Batch::default()
        };
        self.send(batch, Some(term), Vec::new(), Vec::new())
    }

    fn send(
        &mut self,
        mut batch: Batch,
        term: Option<Term>,
        proposals: Vec<Proposal>,
        renewals: Vec<LeaseRequest>,
    ) -> Append {
        assert!(self.unsettled.is_none(), "only one batch may be unsettled");
        self.batches += 1;
        (batch.author, batch.number) = (self.author, self.batches);
        let data = batch.encode();
        let expiries = || proposals.iter().filter_map(|proposal| proposal.expiry);
        let append = Append {
            digest: Batch::digest(&data),
            data: data.clone(),
            entries: batch.entries.len() as u32,
            leases: living_leases(proposals.iter(), &renewals).into_iter().collect(),
            term,
            new_leader: batch.new_leader,
            expiries: expiries()
                .map(|expiry| expiry.row)
                .min()
                .map(|decided_at| Expiries {
                    leases: expiries().map(|expiry| expiry.lease).collect(),
                    decided_at,
                }),
        };
        self.unsettled = Some(Unsettled {
            number: batch.number,
            data,
            proposals,
            renewals,
            is_fenced: false,
        });
        append
    }

    /// The data of the unsettled batch, which the engine doesn't send back.
    pub(super) fn unsettled_data(&self) -> Option<Bytes> {
        self.unsettled.as_ref().map(|unsettled| unsettled.data.clone())
    }

    /// Records that a confirmed row holds our batch `number`, and returns the IDs of its renewals.
    pub(super) fn settle(&mut self, number: u64) -> impl Iterator<Item = u64> + use<> {
        let settled = self.unsettled.take_if(|unsettled| unsettled.number == number);
        settled
            .into_iter()
            .flat_map(|batch| batch.renewals)
            .map(|renewal| renewal.id)
    }

    /// Records that a resume has succeeded.
    pub(super) fn fence(&mut self) {
        if let Some(unsettled) = &mut self.unsettled {
            unsettled.is_fenced = true;
        }
    }

    pub(super) fn is_fenced(&self) -> bool {
        self.unsettled
            .as_ref()
            .is_some_and(|unsettled| unsettled.is_fenced)
    }

    /// Returns the unsettled batch to the front of the queue. It must be certain that it will never be in the log.
    pub(super) fn take_back(&mut self) {
        let Some(unsettled) = self.unsettled.take() else {
            return;
        };
        for proposal in unsettled.proposals.into_iter().rev() {
            self.bytes += proposal.data.len();
            self.proposals.push_front(proposal);
        }
        self.renewals.splice(..0, unsettled.renewals);
    }

    /// Removes the proposals that time out before `until` from the unsettled batch, and returns their IDs.
    pub(super) fn drop_unsettled(&mut self, until: Instant) -> Vec<u64> {
        let proposals = self
            .unsettled
            .iter_mut()
            .map(|unsettled| &mut unsettled.proposals);
        let dropped =
            proposals.flat_map(|proposals| proposals.extract_if(.., |proposal| proposal.until < until));
        dropped.map(|proposal| proposal.id).collect()
    }

    /// Gives up on learning the outcome of the unsettled batch. Its clients time out, except that renewals are queued
    /// again, since repeating them does no harm.
    pub(super) fn abandon(&mut self) {
        if let Some(unsettled) = &mut self.unsettled {
            unsettled.proposals.clear();
        }
        self.take_back();
    }
}

/// The leases that these requests grant or renew.
fn living_leases<'a>(
    proposals: impl Iterator<Item = &'a Proposal>,
    renewals: &[LeaseRequest],
) -> BTreeSet<LeaseId> {
    let granted = proposals.filter_map(Proposal::granted_lease);
    granted
        .chain(renewals.iter().filter_map(|renewal| renewal.lease))
        .collect()
}
