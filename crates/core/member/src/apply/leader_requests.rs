//! Handles the requests that only the leader can answer but that bypass the raft log: lease renewals, lease TTL queries
//! and the forwarding of learner promotions.
//!
//! A follower forwards such a request to the leader, or holds it until a leader is known. The leader answers a lease
//! request once it has applied everything that was committed when the request arrived, and a quorum has confirmed that
//! it still leads. Without that confirmation, a deposed leader could renew a lease that its successor is about to
//! revoke.
//!
//! etcd: `server/etcdserver/v3_server.go`, `LeaseRenew` and `leaseTimeToLive`; `server.go`, `PromoteMember` and
//! `ensureLeadership`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use api::authpb::permission::Type;
use api::clock::Instant;
use api::error::{self, Status};
use failpoint::failpoint;
use state_machine::Caller;
use types::{LogIndex, MemberId};

use super::ApplyStage;
use crate::message::{FrontendEvent, LeaderRequest, LeaderResponse, Origin, RaftRequest, ToPeer, ToRaft};
use crate::router::Router;

/// When this many requests are pending, new ones are refused.
const PENDING_MAX: usize = 10_000;

/// How long to wait for a read index before requesting it again. Linearizable reads use the same interval (etcd:
/// server/etcdserver/read, readIndexRetryTime).
const READ_RETRY: Duration = Duration::from_millis(500);

/// A round of confirmation gets at least this many attempts, however short the election timeout is.
const ATTEMPTS_MIN: u32 = 4;

/// A leader that is cut off keeps its clients for five election timeouts, and they need about one more to move. Since they
/// renew after a third of the TTL, a lease of up to this many election timeouts could run out meanwhile.
const SHORT_LEASE_TIMEOUTS: u32 = 9;

/// The pause before a request is sent again to a leader that could not be reached (etcd: v3_server.go, LeaseRenew).
const RETRY_PAUSE: Duration = Duration::from_millis(50);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PendingRequest {
    pub(super) id: u64,
    pub(super) request: LeaderRequest,
    pub(super) origin: Origin,
    pub(super) until: Instant,
    /// For a lease renewal, the user who sent it.
    pub(super) caller: Caller,
    /// For a learner promotion, the auth token of the client who sent it.
    pub(super) auth_token: Option<String>,
}

impl PendingRequest {
    pub(super) fn refused(&self, status: Status) -> FrontendEvent {
        let id = self.id;
        match self.request {
            LeaderRequest::Renew { .. } => FrontendEvent::Renewed(id, Err(status)),
            LeaderRequest::TimeToLive { .. } => FrontendEvent::Lease(id, Err(status)),
            LeaderRequest::Promote { .. } => FrontendEvent::Promoted(id, Err(status)),
        }
    }
}

/// Pending requests, grouped by what they are waiting for.
#[derive(Default)]
pub(super) struct PendingRequests {
    /// Requests waiting for a leader to be elected. A new leader also keeps requests here until it has applied the
    /// first entry of its term.
    leader: Vec<PendingRequest>,
    /// Requests waiting for an index to be applied, because a committed but unapplied entry may grant their lease.
    applied: BTreeMap<LogIndex, Vec<PendingRequest>>,
    /// The read index request that shows whether this member still leads.
    confirming: Option<Confirming>,
    /// When the last successful round of our leadership began.
    confirmed_round_began: Option<Instant>,
    /// Requests waiting for the result of `confirming`.
    unconfirmed: Vec<PendingRequest>,
    /// Requests that arrived after the read index request in `confirming` was sent. Its answer can't prove that we
    /// still led when they arrived, so they wait for the next round.
    unconfirmed_next: Vec<PendingRequest>,
    /// Forwarded requests by ID, each with the leader it was sent to.
    forwarded: BTreeMap<u64, (PendingRequest, MemberId)>,
    /// Requests to route again at the given time.
    pausing: VecDeque<(Instant, PendingRequest)>,
    /// The IDs that were withdrawn in the current batch. A closed connection can withdraw thousands at once.
    withdrawn: BTreeSet<u64>,
}

/// One round of confirming, through a read index request, that this member is still the leader.
///
/// The read index request can be lost, so we retry it. An answer to any attempt confirms the round, because every
/// attempt was sent after the requests in `unconfirmed` arrived. If we accepted only the latest attempt, a quorum that
/// is slower than the retry interval could never confirm anything.
struct Confirming {
    /// The request IDs of all attempts in this round. The list stays short, because the round ends at `until`.
    attempts: Vec<u64>,
    /// The answer, which must be applied first, because a follower may have granted a lease before we knew of its commit.
    index: Option<LogIndex>,
    began: Instant,
    retry_at: Instant,
    until: Instant,
}

impl Confirming {
    /// Whether to give up, so that clients can try another member before their leases run out. (etcd always waits for
    /// the request timeout.)
    ///
    /// We count attempts instead of reading the clock, or a slow entry in our own stage would look like a silent quorum.
    fn has_failed(&self, now: Instant, patience: Duration) -> bool {
        let is_silent = self.index.is_none() && READ_RETRY * self.attempts.len() as u32 >= patience;
        self.until <= now || (is_silent && self.retry_at <= now)
    }
}

impl PendingRequests {
    fn len(&self) -> usize {
        let applied: usize = self.applied.values().map(Vec::len).sum();
        let unconfirmed = self.unconfirmed.len() + self.unconfirmed_next.len();
        self.leader.len() + applied + unconfirmed + self.forwarded.len() + self.pausing.len()
    }

    /// Notes that a request's client has left, for [`PendingRequests::drop_withdrawn`].
    pub(super) fn withdraw(&mut self, id: u64) {
        self.withdrawn.insert(id);
    }

    /// Forgets the withdrawn requests that wait for a leader, or for its response.
    pub(super) fn drop_withdrawn(&mut self) {
        let withdrawn = std::mem::take(&mut self.withdrawn);
        if !withdrawn.is_empty() {
            self.leader.retain(|pending| !withdrawn.contains(&pending.id));
            self.pausing
                .retain(|(_, pending)| !withdrawn.contains(&pending.id));
            self.forwarded.retain(|id, _| !withdrawn.contains(id));
        }
    }

    pub(super) fn next_wake(&self) -> Option<Instant> {
        let pause = self.pausing.front().map(|(at, _)| *at);
        let confirming = self.confirming.as_ref();
        pause
            .into_iter()
            .chain(confirming.map(|confirming| confirming.retry_at.min(confirming.until)))
            .min()
    }
}

impl ApplyStage {
    pub(super) fn take_leader_request(&mut self, pending: PendingRequest, router: &dyn Router) {
        if self.pending_requests() >= PENDING_MAX {
            let is_alive = |pending: &PendingRequest| pending.until > self.now;
            self.leader_requests.leader.retain(is_alive);
            self.replica.lessor.keep_waiting(is_alive);
            if self.pending_requests() >= PENDING_MAX {
                return self.refuse(&pending, error::REQUEST_TOO_MANY_REQUESTS);
            }
        }
        // This failpoint delays only renewals, so that a test can revoke a lease while its renewal is waiting.
        failpoint!("beforeCheckpointInLeaseRenew" if matches!(pending.request, LeaderRequest::Renew { .. }), delay => {
            return self.leader_requests.pausing.push_back((self.now + delay, pending));
        });
        self.route(pending, router);
    }

    /// Counts all pending requests, including those waiting for a lease revocation or an internal proposal.
    fn pending_requests(&self) -> usize {
        self.leader_requests.len()
            + self.journal.pending.len()
            + self.replica.lessor.waiting()
            + self.proposals.len()
    }

    fn refuse(&mut self, pending: &PendingRequest, status: Status) {
        self.replies.push(pending.id, pending.refused(status));
    }

    /// Answers a request, forwards it, or lets it wait.
    pub(super) fn route(&mut self, pending: PendingRequest, router: &dyn Router) {
        if pending.until <= self.now {
            // The front thread has already answered that the request timed out.
            return;
        }
        if self.shared.journal.is_some() {
            return self.ask_journal(pending, router);
        }
        if !self.is_leader() {
            return self.forward(pending, router);
        }
        if let LeaderRequest::Promote { .. } = pending.request {
            return self.refuse(&pending, error::NOT_LEADER);
        }
        if !self.replica.lessor.is_primary() {
            return self.leader_requests.leader.push(pending);
        }
        if let LeaderRequest::Renew { lease } = pending.request
            && self.check_renewal(&pending).is_ok()
        {
            let until = self.now + self.confirmation_patience() + READ_RETRY;
            self.replica.lessor.hold(lease, self.now, until);
        }
        let committed = self.shared.raft_status.committed();
        if committed > self.replica.machine.store().consistent().0 {
            let waiting = self.leader_requests.applied.entry(committed);
            return waiting.or_default().push(pending);
        }
        self.serve_when_confirmed(pending, router);
    }

    /// How long a round of confirmation lasts without an answer. A leader that has lost its quorum steps down by then.
    fn confirmation_patience(&self) -> Duration {
        (2 * self.shared.raft_status.election_timeout()).max(READ_RETRY * ATTEMPTS_MIN)
    }

    /// Serves a request once leadership is confirmed. The caller must have applied every entry that was committed when
    /// the request arrived.
    fn serve_when_confirmed(&mut self, pending: PendingRequest, router: &dyn Router) {
        if self.leads_alone() || self.may_reuse_round(&pending) {
            return self.serve_request(pending, router);
        }
        self.leader_requests.unconfirmed_next.push(pending);
        self.confirm_leadership(router);
    }

    /// An etcd follower forwards a client's renewals one at a time, and answers heartbeats only between its syncs. With a round
    /// for each renewal, it would fall behind until leases expire. A recent round is as good for the expiry: any successor was
    /// elected after that round began, and extends all leases by an election timeout.
    fn may_reuse_round(&self, pending: &PendingRequest) -> bool {
        let is_recent = |began| self.now < began + self.config.election_timeout() / 2;
        let machine = &self.replica.machine;
        // The successor may know leases that we don't.
        matches!(pending.request, LeaderRequest::Renew { lease } if machine.leases().get(lease).is_some())
            && pending.origin == Origin::Peer
            && self.replica.lessor.is_primary()
            && self.leader_requests.confirmed_round_began.is_some_and(is_recent)
            && (machine.membership().members.keys()).any(|id| self.shared.knows_replicas(*id) == Some(false))
    }

    /// Whether this member is the only voter, and so can skip confirming its leadership.
    ///
    /// In a larger cluster we confirm, because another member may have become leader without our knowledge,
    /// however recently we heard from a quorum. etcd only asks the quorum if its clock has stalled, so it can renew
    /// leases that another leader then revokes.
    fn leads_alone(&self) -> bool {
        self.is_leader() && self.replica.lessor.is_primary() && self.shared.raft_status.read_index().is_some()
    }

    /// Checks that the user who renews a lease may write all of its keys. Forwarded renewals are skipped, because the
    /// member that received them has already checked.
    pub(super) fn check_renewal(&self, pending: &PendingRequest) -> Result<(), Status> {
        let (LeaderRequest::Renew { lease }, Origin::Client) = (pending.request, pending.origin) else {
            return Ok(());
        };
        let auth = self.replica.machine.auth();
        let caller = &mut pending.caller.clone();
        // Only a signed token is tied to a revision. Others were valid a moment ago, and we check the current roles.
        if caller.revision != 0 && !self.shared.signs_tokens && !auth.has_replaced(caller) {
            caller.revision = auth.revision();
        }
        auth.check_user(caller)?;
        let lease = self.replica.machine.leases().get(lease);
        let keys = lease.iter().flat_map(|lease| &lease.keys);
        auth.check_lease_keys(caller, keys, Type::Write)
    }

    fn serve_request(&mut self, pending: PendingRequest, router: &dyn Router) {
        if let Err(status) = self.check_renewal(&pending) {
            return self.refuse(&pending, status);
        }
        match pending.request {
            LeaderRequest::Renew { lease } => self.renew(pending, lease, router),
            LeaderRequest::TimeToLive { lease, keys } => self.time_to_live(pending.id, lease, keys),
            LeaderRequest::Promote { .. } => self.refuse(&pending, error::NOT_LEADER),
        }
    }

    fn forward(&mut self, pending: PendingRequest, router: &dyn Router) {
        if pending.origin == Origin::Peer {
            // Never forward a request that was already forwarded to us. The member that sent it will look for the
            // leader itself.
            return self.refuse(&pending, error::NOT_LEADER);
        }
        if let Err(status) = self.check_renewal(&pending) {
            return self.refuse(&pending, status);
        }
        let to = self.leadership.leader;
        if to == MemberId::NONE {
            return self.leader_requests.leader.push(pending);
        }
        let id = pending.id;
        let request = pending.request;
        let auth_token = pending.auth_token.clone();
        self.leader_requests.forwarded.insert(id, (pending, to));
        router.to_peer(ToPeer::LeaderRequest {
            to,
            id,
            request,
            auth_token,
        });
    }

    /// Requests one read index for all requests in `unconfirmed_next`, unless another one is in flight.
    fn confirm_leadership(&mut self, router: &dyn Router) {
        let requests = &mut self.leader_requests;
        if requests.confirming.is_some() {
            return;
        }
        requests
            .unconfirmed_next
            .retain(|pending| pending.until > self.now);
        if requests.unconfirmed_next.is_empty() {
            return;
        }
        requests.unconfirmed.append(&mut requests.unconfirmed_next);
        requests.confirming = Some(Confirming {
            attempts: Vec::new(),
            index: None,
            began: self.now,
            retry_at: self.now,
            until: self.now + self.config.request_timeout(),
        });
        self.request_read_index(router);
    }

    fn request_read_index(&mut self, router: &dyn Router) {
        let Some(confirming) = &mut self.leader_requests.confirming else {
            return;
        };
        let id = self.proposals.next_id();
        confirming.attempts.push(id);
        confirming.retry_at = self.now + READ_RETRY;
        router.to_raft(ToRaft::Requests(vec![RaftRequest::ReadIndex { id }]));
    }

    /// Reroutes the unconfirmed requests to the next leader, because the read index they wait for will never arrive.
    /// If we have lost our quorum, the holders of short leases are sent away instead. etcd would have renewed those until now.
    pub(super) fn leadership_lost(&mut self, is_cut_off: bool, router: &dyn Router) {
        self.leader_requests.confirming = None;
        self.leader_requests.confirmed_round_began = None;
        let mut waiting = std::mem::take(&mut self.leader_requests.unconfirmed);
        waiting.append(&mut self.leader_requests.unconfirmed_next);
        for pending in waiting {
            match is_cut_off && self.renews_short_lease(&pending) {
                true => self.refuse(&pending, error::LEADER_CHANGED),
                false => self.route(pending, router),
            }
        }
    }

    fn renews_short_lease(&self, pending: &PendingRequest) -> bool {
        let LeaderRequest::Renew { lease } = pending.request else {
            return false;
        };
        let short = self.config.election_timeout() * SHORT_LEASE_TIMEOUTS;
        (self.replica.machine.leases().get(lease)).is_some_and(|lease| lease.ttl <= short.as_secs() as i64)
    }

    /// Takes the read index `id`, if it belongs to the current round of confirmation.
    pub(super) fn leadership_confirmed(&mut self, id: u64, index: LogIndex, router: &dyn Router) {
        let confirming = self.leader_requests.confirming.as_mut();
        if let Some(confirming) = confirming.filter(|confirming| confirming.attempts.contains(&id)) {
            confirming.index.get_or_insert(index);
            self.serve_confirmed(router);
        }
    }

    /// Serves the requests in `unconfirmed`, if their read index has arrived and has been applied.
    fn serve_confirmed(&mut self, router: &dyn Router) {
        let index = self
            .leader_requests
            .confirming
            .as_ref()
            .and_then(|confirming| confirming.index);
        if index.is_none_or(|index| index > self.replica.machine.store().consistent().0) {
            return;
        }
        self.leader_requests.confirmed_round_began =
            self.leader_requests.confirming.take().map(|round| round.began);
        for pending in std::mem::take(&mut self.leader_requests.unconfirmed) {
            match self.is_leader() && self.replica.lessor.is_primary() {
                true => self.serve_request(pending, router),
                false => self.route(pending, router),
            }
        }
        self.confirm_leadership(router);
    }

    /// Handles the outcome of a forwarded request: either the leader's response, or a report that the leader was
    /// unreachable.
    pub(super) fn leader_responded(&mut self, id: u64, response: LeaderResponse) {
        let Some((pending, _)) = self.leader_requests.forwarded.remove(&id) else {
            return;
        };
        let event = match (pending.request, response) {
            (LeaderRequest::Renew { .. }, LeaderResponse::Renewed(ttl)) => {
                FrontendEvent::Renewed(id, Ok(Some(ttl)))
            }
            (LeaderRequest::Renew { .. }, LeaderResponse::NoLease) => FrontendEvent::Renewed(id, Ok(None)),
            (LeaderRequest::TimeToLive { .. }, LeaderResponse::Lease(info)) => {
                FrontendEvent::Lease(id, Ok(Some(info)))
            }
            (LeaderRequest::TimeToLive { .. }, LeaderResponse::NoLease) => FrontendEvent::Lease(id, Ok(None)),
            (LeaderRequest::Promote { .. }, LeaderResponse::Promoted(members)) => {
                FrontendEvent::Promoted(id, Ok(members))
            }
            (_, LeaderResponse::Refused(status)) => pending.refused(status),
            _ => {
                let pausing = &mut self.leader_requests.pausing;
                return pausing.push_back((self.now + RETRY_PAUSE, pending));
            }
        };
        self.replies.push(id, event);
    }

    /// Routes the waiting requests again. Called when a leader becomes known or changes, and when this member has
    /// applied the first entry of its own term.
    pub(super) fn leader_known(&mut self, router: &dyn Router) {
        let mut waiting = std::mem::take(&mut self.leader_requests.leader);
        // Also reroute the requests that were forwarded to a former leader, because it may never respond.
        let leader = self.leadership.leader;
        let forwarded = std::mem::take(&mut self.leader_requests.forwarded);
        let (current, stale): (BTreeMap<_, _>, BTreeMap<_, _>) =
            forwarded.into_iter().partition(|(_, (_, to))| *to == leader);
        self.leader_requests.forwarded = current;
        waiting.extend(stale.into_values().map(|(pending, _)| pending));
        for pending in waiting {
            self.route(pending, router);
        }
    }

    /// Resumes the requests whose index has been applied or whose pause is over, and retries or times out the
    /// leadership confirmation.
    pub(super) fn step_leader_requests(&mut self, router: &dyn Router) {
        let applied = self.replica.machine.store().consistent().0;
        while let Some(entry) = self.leader_requests.applied.first_entry() {
            if *entry.key() > applied {
                break;
            }
            for pending in entry.remove() {
                // On the leader, serve the request without calling `route` again. `route` would make it wait for the
                // entries committed in the meantime, and under constant load there are always more such entries.
                match self.is_leader() && self.replica.lessor.is_primary() {
                    true => self.serve_when_confirmed(pending, router),
                    false => self.route(pending, router),
                }
            }
        }
        while self
            .leader_requests
            .pausing
            .front()
            .is_some_and(|(at, _)| *at <= self.now)
        {
            let (_, pending) = self.leader_requests.pausing.pop_front().expect("just looked at");
            self.route(pending, router);
        }
        self.serve_confirmed(router);
        let Some(confirming) = &self.leader_requests.confirming else {
            return;
        };
        if confirming.has_failed(self.now, self.confirmation_patience()) {
            self.leader_requests.confirming = None;
            for pending in std::mem::take(&mut self.leader_requests.unconfirmed) {
                self.refuse(&pending, error::LEADER_CHANGED);
            }
            self.confirm_leadership(router);
        } else if confirming.retry_at <= self.now {
            self.request_read_index(router);
        }
    }
}
