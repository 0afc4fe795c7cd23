//! Elections: timeouts, campaigns, votes and changes of role.
//!
//! The rules are those of go.etcd.io/raft/v3 raft.go (tickElection, tickHeartbeat, hup, campaign, become*, reset).

use bytes::Bytes;
use types::{LogIndex, MemberId, Term};

use crate::config::NUMBER_MAX;
use crate::core::Raft;
use crate::message::{Entry, Message, MessageKind};
use crate::output::Role;
use crate::quorum::{VoteResult, vote_result};
use crate::step::TRANSFER_CONTEXT;

/// The kind of a campaign.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Campaign {
    /// Asks for pre-votes, without leaving the current term.
    Pre,
    /// Asks for votes in a new term.
    Election,
    /// Asks for votes in a new term, because the current leader is transferring its leadership to this member.
    Transfer,
}

impl Raft {
    pub(crate) fn tick_election(&mut self) {
        self.election_elapsed = self.election_elapsed.saturating_add(1);
        if self.election_elapsed >= self.election_timeout && self.is_promotable() {
            self.election_elapsed = 0;
            self.hup(false);
        } else if self.election_elapsed >= self.election_timeout && self.config.id.is_replica() {
            // An ordinary learner names its last leader for ever. A read replica has clients, who must learn that it
            // is cut off.
            self.leader = MemberId::NONE;
        }
    }

    pub(crate) fn tick_leader(&mut self) {
        self.election_elapsed += 1;
        if self.election_elapsed >= self.config.election_ticks {
            self.election_elapsed = 0;
            if self.config.check_quorum {
                self.check_quorum();
            }
            // A leadership transfer has one election timeout to succeed.
            self.transferee = MemberId::NONE;
        }
    }

    pub(crate) fn tick_heartbeat(&mut self) {
        self.tick_lags();
        self.heartbeat_elapsed += 1;
        if self.heartbeat_elapsed >= self.config.heartbeat_ticks {
            self.heartbeat_elapsed = 0;
            self.send_heartbeats(true);
        }
    }

    /// Steps down if no quorum has responded since the last check.
    fn check_quorum(&mut self) {
        let own = self.config.id;
        // The leader always counts itself as active, since it sends no messages to itself.
        let heard = self.peers.iter().filter(|peer| !peer.learner);
        let active =
            vote_result(heard.map(|peer| Some(peer.recent_active || peer.id == own))) == VoteResult::Won;
        if !active {
            self.become_follower(self.term, MemberId::NONE);
        }
        for peer in &mut self.peers {
            peer.recent_active = false;
        }
    }

    /// Whether this member may become leader: it is a voter, and no snapshot is being installed.
    fn is_promotable(&self) -> bool {
        self.peer(self.config.id).is_some_and(|own| !own.learner) && !self.log.is_restoring()
    }

    /// Whether this member is eligible. It must first apply all committed membership changes, or it would count the
    /// votes of the wrong members.
    pub(crate) fn may_campaign(&self) -> bool {
        self.role != Role::Leader && self.is_promotable() && !self.log.has_unapplied_conf_change()
    }

    /// Starts a campaign if this member is eligible.
    pub(crate) fn hup(&mut self, transfer: bool) {
        if !self.may_campaign() {
            return;
        }
        self.start(match (transfer, self.config.pre_vote) {
            (true, _) => Campaign::Transfer,
            (false, true) => Campaign::Pre,
            (false, false) => Campaign::Election,
        });
    }

    /// Asks for real votes, once a quorum has granted its pre-votes.
    pub(crate) fn start_election(&mut self) {
        self.start(Campaign::Election);
    }

    fn start(&mut self, campaign: Campaign) {
        if self.term.0 >= NUMBER_MAX {
            return;
        }
        let (kind, term) = if campaign == Campaign::Pre {
            self.become_pre_candidate();
            (MessageKind::PreVote, self.term + 1)
        } else {
            self.become_candidate();
            (MessageKind::Vote, self.term)
        };
        for position in 0..self.peers.len() {
            let id = self.peers[position].id;
            let learner = self.peers[position].learner;
            if learner || id == self.config.id {
                continue;
            }
            let mut message = Message::new(kind, id, self.config.id, term);
            message.index = self.log.last();
            message.log_term = self.log.last_term();
            if campaign == Campaign::Transfer {
                message.context = Bytes::from_static(TRANSFER_CONTEXT);
            }
            self.send_durably(message);
        }
        if campaign == Campaign::Pre {
            // A pre-vote promises nothing, so the member's own pre-vote counts at once. Its real vote only counts once
            // `persisted` has reported it as durable.
            self.record_vote(self.config.id, true);
            self.count_votes();
        }
    }

    /// Counts this member's own vote, once the vote is durable.
    pub(crate) fn acknowledge_own_vote(&mut self) {
        if self.durable_term == self.term {
            self.record_vote(self.config.id, true);
            self.count_votes();
        }
    }

    pub(crate) fn handle_vote_response(&mut self, message: &Message) {
        self.record_vote(message.from, !message.reject);
        self.count_votes();
    }

    /// Records a vote. Only the first answer of each member counts.
    pub(crate) fn record_vote(&mut self, id: MemberId, granted: bool) {
        if let Some(position) = self.position(id) {
            self.peers[position].vote.get_or_insert(granted);
        }
    }

    pub(crate) fn tally(&self) -> VoteResult {
        let voters = self.peers.iter().filter(|peer| !peer.learner);
        vote_result(voters.map(|peer| peer.vote))
    }

    fn count_votes(&mut self) {
        match (self.tally(), self.role) {
            (VoteResult::Won, Role::PreCandidate) => self.start_election(),
            // Only become leader once `persisted` has reported our own vote as durable. The other members' votes can
            // arrive before that report, because the thread that syncs the WAL sends the vote requests right after the
            // sync.
            (VoteResult::Won, Role::Candidate) if self.durable_term == self.term => {
                self.become_leader();
                self.broadcast_append();
            }
            (VoteResult::Lost, _) => self.become_follower(self.term, MemberId::NONE),
            _ => {}
        }
    }

    /// Whether a message is a vote request that this member ignores, because it has heard from a leader within the
    /// election timeout. The exceptions are a leadership transfer, and a real vote after we have seen the leader go down.
    pub(crate) fn ignores_vote_request(&self, message: &Message) -> bool {
        matches!(message.kind, MessageKind::Vote | MessageKind::PreVote)
            && message.context[..] != *TRANSFER_CONTEXT
            && (message.kind == MessageKind::PreVote || self.vacancy.is_none())
            && self.config.check_quorum
            && self.leader != MemberId::NONE
            && self.election_elapsed < self.config.election_ticks
    }

    pub(crate) fn handle_vote_request(&mut self, message: &Message) {
        let pre = message.kind == MessageKind::PreVote;
        let free = self.vote == message.from
            || (self.vote == MemberId::NONE && self.leader == MemberId::NONE)
            || (pre && message.term > self.term);
        // Learners vote, too. A learner may have been promoted without knowing it, and its vote may be needed for the
        // quorum.
        let granted = free && self.log.is_up_to_date(message.index, message.log_term);
        let kind = if pre {
            MessageKind::PreVoteResponse
        } else {
            MessageKind::VoteResponse
        };
        // When granting a vote, reply with the request's term, because the candidate ignores responses from older
        // terms. When refusing, reply with our own term so that the candidate learns about it.
        let term = if granted { message.term } else { self.term };
        if granted && !pre {
            self.election_elapsed = 0;
            self.vote = message.from;
        }
        let mut response = Message::new(kind, message.from, self.config.id, term);
        response.reject = !granted;
        self.send_durably(response);
    }

    pub(crate) fn become_follower(&mut self, term: Term, leader: MemberId) {
        self.reset(term);
        self.role = Role::Follower;
        self.leader = leader;
    }

    fn become_candidate(&mut self) {
        debug_assert_ne!(self.role, Role::Leader, "a leader does not campaign");
        self.reset(self.term + 1);
        self.role = Role::Candidate;
        self.vote = self.config.id;
    }

    /// Unlike a candidate, a pre-candidate keeps its term and vote.
    fn become_pre_candidate(&mut self) {
        debug_assert_ne!(self.role, Role::Leader, "a leader does not campaign");
        self.reset_votes();
        self.role = Role::PreCandidate;
        self.vacancy = None;
        self.leader = MemberId::NONE;
    }

    fn become_leader(&mut self) {
        debug_assert_eq!(self.role, Role::Candidate, "only a candidate becomes leader");
        self.reset(self.term);
        self.role = Role::Leader;
        self.leader = self.config.id;
        let durable = self.log.durable();
        if let Some(position) = self.position(self.config.id) {
            let own = &mut self.peers[position];
            own.matched = durable;
            own.become_replicate();
            own.recent_active = true;
        }
        // A new leader accepts no membership change until all of its existing entries are applied, because any of them
        // could be an earlier membership change. This is cheaper than searching the log for one.
        self.pending_conf_index = self.log.last();
        // Append an empty entry, because entries from earlier terms can only be committed along with an entry of this
        // term.
        self.append_own(vec![Entry::default()]);
    }

    pub(crate) fn reset_votes(&mut self) {
        for peer in &mut self.peers {
            peer.vote = None;
        }
    }

    /// Clears the state of the previous role and term.
    fn reset(&mut self, term: Term) {
        if self.term != term {
            self.term = term;
            self.vote = MemberId::NONE;
        }
        self.leader = MemberId::NONE;
        self.vacancy = None;
        self.acknowledged = LogIndex::ZERO;
        self.told_commit = LogIndex::ZERO;
        self.announced = LogIndex::ZERO;
        self.binds = false;
        self.held_reads.clear();
        self.election_elapsed = 0;
        self.heartbeat_elapsed = 0;
        self.draw_election_timeout();
        self.transferee = MemberId::NONE;
        let last = self.log.last();
        for peer in &mut self.peers {
            peer.reset(last);
        }
        self.pending_conf_index = LogIndex::ZERO;
        self.uncommitted_bytes = 0;
        self.reads.reset();
    }
}
