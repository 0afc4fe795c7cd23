//! Tracks the proposals that a member makes on its own behalf, such as revoking an expired lease, together with their
//! deadlines. This is only the bookkeeping: the `proposals` module sends them and acts on their outcome.

use std::collections::BTreeMap;
use std::time::Duration;

use api::clock::Instant;
use api::comparison::{REPORT_FIELD, Report};
use api::etcdserverpb::InternalRaftRequest;
use api::version::Version;
use bytes::Bytes;
use prost::Message;
use state_machine::OpKind;
use state_machine::author::Stamp;
use types::{LeaseId, MemberId, Revision, Term};

use super::leader_requests::PendingRequest;
use crate::ids::RequestIds;
use crate::message::RaftRequest;

/// The purpose of a proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum InternalProposal {
    /// Publishes this member's name and client URLs to the cluster. The member proposes this every time it starts.
    Attributes,
    /// Sets the cluster version.
    ClusterVersion(Version),
    /// Ends a downgrade.
    CancelDowngrade,
    /// Raises the NOSPACE alarm of this member.
    NoSpaceAlarm,
    /// Removes an alarm whose cause is gone.
    Disarm,
    /// Raises the CORRUPT alarm of a member.
    CorruptAlarm(MemberId),
    /// Lists the alarms, which is a way to get a new entry that changes nothing.
    Filler,
    /// The same, with a report for a comparison in its header.
    Report(Report),
    /// Revokes an expired lease.
    RevokeLease(LeaseId),
    /// Records the remaining times of leases.
    Checkpoint,
    /// Clears a lease's checkpoint (its recorded remaining time), which must happen before the `pending` renewal can
    /// proceed.
    ClearCheckpoint { pending: PendingRequest, lease: LeaseId },
    /// An automatic compaction to a revision.
    Compaction(Revision),
    /// A compaction that the compaction guard proposes because the store is close to its quota.
    GuardCompaction,
}

impl InternalProposal {
    fn op(&self) -> OpKind {
        match self {
            InternalProposal::Attributes => OpKind::ClusterMemberAttrSet,
            InternalProposal::ClusterVersion(_) => OpKind::ClusterVersionSet,
            InternalProposal::CancelDowngrade => OpKind::DowngradeInfoSet,
            InternalProposal::NoSpaceAlarm
            | InternalProposal::Disarm
            | InternalProposal::CorruptAlarm(_)
            | InternalProposal::Report(_)
            | InternalProposal::Filler => OpKind::Alarm,
            InternalProposal::RevokeLease(_) => OpKind::LeaseRevoke,
            InternalProposal::Checkpoint | InternalProposal::ClearCheckpoint { .. } => {
                OpKind::LeaseCheckpoint
            }
            InternalProposal::Compaction(_) | InternalProposal::GuardCompaction => OpKind::Compaction,
        }
    }

    /// Whether the proposal is only valid in the term of the leader that made it. For example, a lease revocation must
    /// not reach the log under a later leader, which may have renewed the lease (etcd issue 15247).
    fn needs_leadership(&self) -> bool {
        match self {
            InternalProposal::RevokeLease(_)
            | InternalProposal::Checkpoint
            | InternalProposal::ClearCheckpoint { .. }
            | InternalProposal::ClusterVersion(_)
            | InternalProposal::CancelDowngrade
            | InternalProposal::CorruptAlarm(_) => true,
            InternalProposal::Attributes
            | InternalProposal::NoSpaceAlarm
            | InternalProposal::Disarm
            | InternalProposal::Report(_)
            | InternalProposal::Filler
            | InternalProposal::GuardCompaction
            | InternalProposal::Compaction(_) => false,
        }
    }
}

/// A proposal that was applied, dropped or given up.
pub(super) struct Finished {
    pub(super) proposal: InternalProposal,
    pub(super) op: OpKind,
    pub(super) took: Duration,
}

pub(super) struct InternalProposals {
    ids: RequestIds,
    timeout: Duration,
    /// The proposals in flight and their deadlines, by request ID.
    pending: BTreeMap<u64, (InternalProposal, Instant)>,
}

impl InternalProposals {
    pub(super) fn new(ids: RequestIds, timeout: Duration) -> InternalProposals {
        InternalProposals {
            ids,
            timeout,
            pending: BTreeMap::new(),
        }
    }

    /// Returns a new request ID for the member's own use. It never collides with the IDs of client requests, which the
    /// front threads generate.
    pub(super) fn next_id(&mut self) -> u64 {
        self.ids.next_id()
    }

    pub(super) fn contains(&self, wanted: impl Fn(&InternalProposal) -> bool) -> bool {
        self.pending.values().any(|(proposal, _)| wanted(proposal))
    }

    /// Gives up a proposal. Its outcome will be ignored.
    pub(super) fn forget(&mut self, unwanted: &InternalProposal) {
        self.pending.retain(|_, (proposal, _)| proposal != unwanted);
    }

    /// The number of proposals in flight. This is normally small, but it can grow because each lease renewal may need
    /// its own [`InternalProposal::ClearCheckpoint`].
    pub(super) fn len(&self) -> usize {
        self.pending.len()
    }

    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.pending.values().map(|&(_, until)| until).min()
    }

    /// Registers a proposal and returns the request to send to the raft stage. `term` is the current term.
    #[must_use]
    pub(super) fn propose(
        &mut self,
        proposal: InternalProposal,
        mut request: InternalRaftRequest,
        term: Term,
        (now, unix_ms): (Instant, u64),
    ) -> RaftRequest {
        let needs_leadership = proposal.needs_leadership();
        let id = self.ids.next_id();
        request.header.get_or_insert_default().id = id;
        let is_stamped = matches!(
            proposal.op(),
            OpKind::LeaseRevoke | OpKind::Compaction | OpKind::Alarm
        );
        let header = request.header.take_if(|_| is_stamped);
        let mut data = request.encode_to_vec();
        if let Some(mut header) = header.map(|header| header.encode_to_vec()) {
            let stamp = Stamp {
                unix_ms,
                is_internal: true,
                ..Stamp::default()
            };
            stamp.put(&mut header);
            if let InternalProposal::Report(report) = &proposal {
                prost::encoding::message::encode(REPORT_FIELD, report, &mut header);
            }
            state_machine::wire::put_message(&mut data, 100, &header);
        }
        self.pending.insert(id, (proposal, now + self.timeout));
        let data = Bytes::from(data);
        match needs_leadership {
            true => RaftRequest::ProposeAsLeader { id, term, data },
            false => RaftRequest::Propose { id, data },
        }
    }

    pub(super) fn is_pending(&self, id: u64) -> bool {
        self.pending.contains_key(&id)
    }

    /// Removes a finished proposal. Returns `None` if `id` is a client request or the proposal was already abandoned.
    pub(super) fn finish(&mut self, id: u64, now: Instant) -> Option<Finished> {
        let (proposal, until) = self.pending.remove(&id)?;
        let began = until.since_start().saturating_sub(self.timeout);
        Some(Finished {
            op: proposal.op(),
            proposal,
            took: now.since_start().saturating_sub(began),
        })
    }

    /// Returns the ID of a proposal that has timed out, if there is one.
    pub(super) fn expired(&self, now: Instant) -> Option<u64> {
        let mut ids = self.pending.iter().filter(|(_, (_, until))| *until <= now);
        ids.next().map(|(id, _)| *id)
    }
}
