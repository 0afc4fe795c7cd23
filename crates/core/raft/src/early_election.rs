//! Elects a new leader without waiting for the election timeout, if a quorum believes that the leader is down.
//!
//! A follower with such evidence ([`Raft::report_down`]) sends an *early pre-vote*, which is a pre-vote with a flag in
//! its context. Only followers with evidence of their own grant it, and they put the same flag on the grant. With a
//! quorum of marked grants, an ordinary election follows, so safety never depends on the evidence.
//!
//! Unlike a pre-candidate, a member that asks for early pre-votes remains a follower, and keeps its leader and its
//! election timer. If the evidence is wrong, or the others are etcd members and know nothing of the flag, everything
//! therefore goes on as if it had never asked.
//!
//! All followers see the leader die at the same moment, so no random timeout keeps them from splitting the vote.
//! Instead, each one backs a single member per tick, and only one that outranks it. Backing is a short promise: if the
//! leader came back just then and kept our vote from the candidate, neither could lead until the election timeout. The
//! promise only has to last until the candidate announces its new term, after which nobody listens to the old leader.

use bytes::Bytes;
use types::{LogIndex, MemberId, Term};

use crate::core::{Raft, Vacancy};
use crate::message::{Message, MessageKind};
use crate::output::Role;
use crate::quorum::VoteResult;

/// The context of early pre-votes and their grants.
const FLAG: &[u8] = b"LeaderIsDown";
/// How long a grant waits to hear that the election has begun. That takes one round trip, and no sync.
const PROMISE_TICKS: u8 = 2;

impl Message {
    /// Whether this is an early pre-vote or its grant, which a follower sends once it believes that its leader is down.
    pub fn is_early_pre_vote(&self) -> bool {
        matches!(self.kind, MessageKind::PreVote | MessageKind::PreVoteResponse) && self.context == FLAG
    }
}

impl Raft {
    /// Reports that member `id` is probably down, for example because its port refuses connections. A wrong report does
    /// the log no harm, but the caller must not report a leader that relies on staying in office for an election timeout.
    pub fn report_down(&mut self, id: MemberId) {
        let is_leader = self.role == Role::Follower && id == self.leader && id != MemberId::NONE;
        if is_leader && self.vacancy.is_none() {
            self.vacancy = Some(Vacancy::default());
            self.reset_votes();
            self.ask_early(|_| true);
        }
        self.check();
    }

    /// Asks again, since messages may have been lost, or the others may have backed different members. Earlier grants
    /// no longer count, because their senders may have heard from the leader since.
    pub(crate) fn tick_vacancy(&mut self) {
        let Some(vacancy) = &mut self.vacancy else { return };
        vacancy.promised_ticks = vacancy.promised_ticks.saturating_sub(1);
        if vacancy.is_ending && vacancy.promised_ticks == 0 {
            self.vacancy = None;
        } else if vacancy.backed.take().is_none() {
            self.reset_votes();
            self.ask_early(|_| true);
        }
    }

    /// Notes a message from the leader, and returns whether we are free to handle it.
    pub(crate) fn end_vacancy(&mut self) -> bool {
        self.vacancy.take_if(|vacancy| {
            vacancy.is_ending = true;
            vacancy.promised_ticks == 0
        });
        self.vacancy.is_none()
    }

    fn stands(&self) -> bool {
        self.may_campaign() && (self.vacancy.as_ref()).is_some_and(|it| it.backed.is_none() && !it.is_ending)
    }

    fn ask_early(&mut self, is_asked: impl Fn(MemberId) -> bool) {
        if !self.stands() {
            return;
        }
        for position in 0..self.peers.len() {
            let id = self.peers[position].id;
            let learner = self.peers[position].learner;
            if !learner && id != self.config.id && id != self.leader && is_asked(id) {
                let mut message = Message::new(MessageKind::PreVote, id, self.config.id, self.term + 1);
                (message.log_term, message.index, _) = self.rank();
                message.context = Bytes::from_static(FLAG);
                self.send(message);
            }
        }
    }

    /// Tells the voters of our new term at once. The request for their votes has to wait for our disk, which may take longer
    /// than their promises last. A refused pre-vote promises nothing, and makes any member adopt its term, even etcd.
    fn announce_term(&mut self) {
        for position in 0..self.peers.len() {
            let id = self.peers[position].id;
            let learner = self.peers[position].learner;
            if !learner && id != self.config.id {
                let mut message = self.message(MessageKind::PreVoteResponse, id);
                message.reject = true;
                self.send(message);
            }
        }
    }

    /// A member only gets the votes of those whose log is no newer than its own, so the log comes first.
    fn rank(&self) -> (Term, LogIndex, MemberId) {
        (self.log.last_term(), self.log.last(), self.config.id)
    }

    /// Handles an early pre-vote or its grant. Neither ever changes our term, and a refusal is silent.
    pub(crate) fn handle_early_pre_vote(&mut self, message: &Message) {
        let (Some(vacancy), from) = (&self.vacancy, message.from) else {
            return;
        };
        let backs_another = vacancy.backed.is_some_and(|backed| backed != from);
        if message.term != self.term + 1 || backs_another || vacancy.is_ending {
            return;
        }
        if message.kind == MessageKind::PreVoteResponse {
            if self.stands() {
                self.record_vote(self.config.id, true);
                self.record_vote(from, true);
                if self.tally() == VoteResult::Won {
                    self.start_election();
                    self.announce_term();
                }
            }
        } else if self.stands() && self.rank() > (message.log_term, message.index, from) {
            // It may have ignored our request because it had no evidence yet. Now it has.
            self.ask_early(|id| id == from);
        } else if self.log.is_up_to_date(message.index, message.log_term) {
            self.vacancy = Some(Vacancy {
                backed: Some(from),
                promised_ticks: PROMISE_TICKS,
                is_ending: false,
            });
            self.reset_votes();
            let mut grant = Message::new(MessageKind::PreVoteResponse, from, self.config.id, message.term);
            grant.context = Bytes::from_static(FLAG);
            self.send(grant);
        }
    }
}
