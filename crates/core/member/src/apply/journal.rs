//! The apply stage's part in a journal, which is mostly about leases.
//!
//! With a journal there is no leader to forward a renewal to. It travels in a row instead, every member runs the timers
//! of all leases, and the member that received the renewal answers once it has applied that row. The leader still
//! decides about expiry, but the engine refuses its decision if a row that it hadn't applied renews the lease.

use std::collections::BTreeMap;

use api::clock::Instant;
use api::error;
use types::{LeaseId, MemberId, Revision, Term};

use super::ApplyStage;
use super::commit_schedule::Waiting;
use super::internal_proposals::InternalProposal;
use super::leader_requests::PendingRequest;
use crate::message::{
    Event, Expiry, FrontendEvent, JournalTask, LeaderRequest, RaftRequest, Task, ToApply, ToPeer, ToRaft,
};
use crate::policy::hash_comparison::PeerHashResponse;
use crate::router::Router;

/// How far the apply stage has followed the journal.
#[derive(Default)]
pub(super) struct JournalProgress {
    /// The last row whose entries and renewals have all been applied.
    row: u64,
    /// The number of the last interruption.
    interruption: u64,
    /// The last term in which this member has taken up the leader's duties.
    led_in: Term,
    /// The members that we have told how much time the leases have left.
    told: Vec<MemberId>,
    /// When that may be tried again after a failure.
    tell_at: Instant,
    /// The lease requests that wait for a round, by ID. The journal stage answers or refuses each of them.
    pub(super) pending: BTreeMap<u64, PendingRequest>,
}

fn tell_journal(task: Task, router: &dyn Router) {
    router.to_raft(ToRaft::ForJournal(JournalTask(task)));
}

impl ApplyStage {
    pub(super) fn take_journal_event(&mut self, event: Event, router: &dyn Router) {
        match event {
            Event::Advanced {
                row,
                appended_after,
                renewals,
                answers,
            } => {
                for lease in renewals {
                    self.replica.lessor.renewed(lease, self.now);
                }
                self.replica.lessor.advanced(row, appended_after, self.now);
                self.journal.row = row;
                self.take_up_leadership(router);
                self.announce_leases(router);
                for id in answers {
                    self.answer_lease_request(id);
                }
            }
            Event::Refused { id, status } => {
                if let Some(pending) = self.journal.pending.remove(&id) {
                    self.replies.push(id, pending.refused(status));
                }
            }
            Event::Spared { id } => {
                let finished = self.proposals.finish(id, self.now);
                if let Some(InternalProposal::RevokeLease(lease)) = finished.map(|finished| finished.proposal)
                {
                    self.replica.lessor.reconsider(lease);
                }
            }
            Event::Interrupted {
                number,
                since,
                is_outage,
            } => {
                self.journal.interruption = number;
                let lessor = &mut self.replica.lessor;
                let grace = self.config.election_timeout();
                lessor.reconsider_all();
                match is_outage {
                    true => {
                        lessor.excuse_outage(since, self.now, grace);
                        self.journal.told.clear();
                    }
                    false => lessor.excuse_delay(since, self.now, grace),
                }
            }
            Event::MissedRenewals => {
                self.replica
                    .lessor
                    .restart_timers(self.now, self.config.election_timeout());
            }
            Event::Pin => self.commits.wait(Waiting::JournalSnapshot),
            Event::Halted => self.commits.wait(Waiting::Copy),
        }
    }

    /// Unlike a raft leader, the leader of a journal can lose touch with it and return within the same term, so there
    /// isn't always a first entry to tell it to begin.
    fn take_up_leadership(&mut self, router: &dyn Router) {
        let term = self.leadership.term;
        if self.is_leader() && !(self.replica.lessor.is_primary() && self.journal.led_in == term) {
            self.journal.led_in = term;
            self.journal.told.clear();
            self.begin_to_lead(router);
        }
    }

    /// A new member can't tell from the log how long ago a lease was granted or renewed, and no member knows which
    /// outages another has seen.
    fn announce_leases(&mut self, router: &dyn Router) {
        let others = self
            .replica
            .machine
            .membership()
            .members
            .keys()
            .filter(|id| **id != self.shared.member_id);
        if self.replica.lessor.is_primary()
            && self.journal.tell_at <= self.now
            && others.clone().any(|id| !self.journal.told.contains(id))
        {
            self.journal.told = others.copied().collect();
            for leases in self.replica.lessor.announcements(self.journal.row, self.now) {
                self.propose(
                    InternalProposal::Checkpoint,
                    super::leases::checkpoint(&leases),
                    router,
                );
            }
        }
    }

    pub(super) fn announcement_failed(&mut self) {
        (self.journal.told, self.journal.tell_at) = (Vec::new(), self.now + self.config.request_timeout());
    }

    pub(super) fn ask_journal(&mut self, pending: PendingRequest, router: &dyn Router) {
        let id = pending.id;
        let permitted = self.check_renewal(&pending);
        let lease = permitted.and(match pending.request {
            LeaderRequest::Renew { lease } => Ok(Some(lease)),
            LeaderRequest::TimeToLive { .. } => Ok(None),
            LeaderRequest::Promote { .. } => Err(error::MEMBERS_OF_JOURNAL),
        });
        match lease {
            Err(status) => self.replies.push(id, pending.refused(status)),
            Ok(lease) => {
                self.journal.pending.insert(id, pending);
                tell_journal(Task::Lease { id, lease }, router);
            }
        }
    }

    fn answer_lease_request(&mut self, id: u64) {
        match self.journal.pending.remove(&id).map(|pending| pending.request) {
            Some(LeaderRequest::Renew { lease }) => {
                let ttl = self.replica.machine.leases().get(lease).map(|lease| lease.ttl);
                self.shared.counters.leases_renewed.add(ttl.is_some().into());
                self.replies.push(id, FrontendEvent::Renewed(id, Ok(ttl)));
            }
            Some(LeaderRequest::TimeToLive { lease, keys }) => self.time_to_live(id, lease, keys),
            Some(LeaderRequest::Promote { .. }) | None => {}
        }
    }

    /// Sends the proposal to revoke `lease`, which has expired.
    pub(super) fn send_expiry(&self, request: RaftRequest, lease: LeaseId, router: &dyn Router) {
        if self.shared.journal.is_none() {
            return router.to_raft(ToRaft::Requests(vec![request]));
        }
        let expiry = Expiry {
            lease,
            row: self.journal.row,
            interruption: self.journal.interruption,
        };
        tell_journal(Task::Expire(request, expiry), router);
    }

    /// Asks member `to` for its hash at `revision`. The members of a journal can't ask each other, and only know the
    /// hash of each other's last compaction.
    pub(super) fn request_hash(&self, to: MemberId, revision: Revision, router: &dyn Router) {
        match &self.shared.journal {
            None => router.to_peer(ToPeer::HashRequest {
                to,
                revision,
                timeout: self.config.request_timeout(),
            }),
            Some(journal) => router.to_apply(ToApply::PeerHash(PeerHashResponse {
                from: to,
                revision,
                hash: journal.hash_of(to, revision),
            })),
        }
    }

    /// Answers [`Event::Pin`], after the commit that it has caused.
    pub(super) fn pin_for_journal(&mut self, is_committed: bool, router: &dyn Router) {
        let store = self.replica.machine.store();
        let file =
            is_committed.then(|| Box::new((store.committed_consistent().0, store.db().snapshot().stream())));
        tell_journal(Task::Pinned(file), router);
    }
}
