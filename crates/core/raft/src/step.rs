//! Handles messages from other members. It rejects malformed messages, deals with those whose term differs from ours,
//! and dispatches the rest by message kind and by our role.
//!
//! The rules are those of go.etcd.io/raft/v3 raft.go (Step, stepLeader, stepCandidate, stepFollower). The Go
//! implementation trusts its peers, whereas we reject any message that a correct member would never send, before it
//! changes any state.

use types::{LogIndex, MemberId, Term};

use crate::config::NUMBER_MAX;
use crate::core::Raft;
use crate::error::{Dropped, Error};
use crate::message::{EntryKind, Message, MessageKind, Snapshot};
use crate::output::Role;

/// The maximum number of members in a snapshot. etcd recommends up to seven; a message with a thousand is broken.
const MEMBERS_MAX: usize = 1024;

/// Marks a vote request as part of a leadership transfer, so that members don't ignore it even though they have
/// recently heard from a leader (raft.go, campaignTransfer).
pub(crate) const TRANSFER_CONTEXT: &[u8] = b"CampaignTransfer";

impl Message {
    /// The term of the election, if this message belongs to a leadership transfer.
    pub fn transfer_term(&self) -> Option<Term> {
        match self.kind {
            MessageKind::TimeoutNow => self.term.checked_add(1),
            MessageKind::Vote if self.context == TRANSFER_CONTEXT => Some(self.term),
            _ => None,
        }
    }
}

impl Raft {
    /// Handles a message for [`Raft::step`].
    pub(crate) fn handle(&mut self, message: Message) -> Result<(), Error> {
        if let Err(what) = self.validate(&message) {
            return Err(Error::PeerMisbehaved {
                from: message.from,
                what,
            });
        }
        if message.kind.is_response() && self.position(message.from).is_none() {
            return Err(Error::UnknownPeer(message.from));
        }
        match message.kind {
            // Forwarded proposals and reads never change our term.
            MessageKind::Propose => {
                let bound_to = message.term.max(message.log_term);
                if bound_to != Term::ZERO && (bound_to != self.term || self.role != Role::Leader) {
                    return Err(Dropped::TermEnded.into());
                }
                self.handle_propose(message.from, message.entries)?;
                return Ok(());
            }
            MessageKind::ReadIndex => {
                let context = message
                    .entries
                    .into_iter()
                    .next()
                    .expect("one entry was checked")
                    .data;
                self.handle_read_index(message.from, context)?;
                return Ok(());
            }
            _ if message.is_early_pre_vote() => {
                self.handle_early_pre_vote(&message);
                return Ok(());
            }
            _ => {}
        }
        if !self.settle_term(&message) {
            return Ok(());
        }
        match message.kind {
            MessageKind::Vote | MessageKind::PreVote => {
                self.handle_vote_request(&message);
                Ok(())
            }
            MessageKind::TransferLeader => {
                self.transfer(message.from);
                Ok(())
            }
            _ => match self.role {
                Role::Leader => self.step_leader(message),
                Role::Follower | Role::Candidate | Role::PreCandidate => self.step_other(message),
            },
        }
    }

    fn step_leader(&mut self, message: Message) -> Result<(), Error> {
        match message.kind {
            MessageKind::AppendResponse => self.handle_append_response(&message),
            MessageKind::HeartbeatResponse => {
                self.handle_heartbeat_response(&message);
                Ok(())
            }
            MessageKind::Append | MessageKind::Heartbeat | MessageKind::Snapshot => {
                Err(Error::PeerMisbehaved {
                    from: message.from,
                    what: "a second leader in the term",
                })
            }
            _ => Ok(()),
        }
    }

    fn step_other(&mut self, message: Message) -> Result<(), Error> {
        match message.kind {
            MessageKind::Append | MessageKind::Heartbeat | MessageKind::Snapshot => {
                if self.role == Role::Follower {
                    if self.leader != MemberId::NONE && self.leader != message.from {
                        let what = "a second leader in the term";
                        return Err(Error::PeerMisbehaved {
                            from: message.from,
                            what,
                        });
                    }
                    self.election_elapsed = 0;
                    self.leader = message.from;
                    if !self.end_vacancy() {
                        return Ok(());
                    }
                } else {
                    self.become_follower(message.term, message.from);
                }
                match message.kind {
                    MessageKind::Append => self.handle_append(message),
                    MessageKind::Heartbeat => self.handle_heartbeat(message),
                    _ => self.handle_snapshot(message),
                }
            }
            MessageKind::VoteResponse if self.role == Role::Candidate => {
                self.handle_vote_response(&message);
                Ok(())
            }
            MessageKind::PreVoteResponse if self.role == Role::PreCandidate => {
                self.handle_vote_response(&message);
                Ok(())
            }
            MessageKind::TimeoutNow if self.role == Role::Follower => {
                // No pre-vote is needed, because the leader itself asks for the election.
                self.hup(true);
                Ok(())
            }
            MessageKind::ReadIndexResponse if self.role == Role::Follower => {
                self.handle_read_response(&message);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Compares the message's term with this member's term, and becomes a follower if a newer term has begun. Returns
    /// whether the message should be processed further.
    fn settle_term(&mut self, message: &Message) -> bool {
        let kind = message.kind;
        let from_leader = matches!(
            kind,
            MessageKind::Append | MessageKind::Heartbeat | MessageKind::Snapshot
        );
        if message.term > self.term {
            if self.ignores_vote_request(message) {
                return false;
            }
            // Pre-vote requests and grants refer to a term that hasn't started yet, so they must not raise our term.
            let future =
                kind == MessageKind::PreVote || (kind == MessageKind::PreVoteResponse && !message.reject);
            if !future {
                self.become_follower(
                    message.term,
                    if from_leader { message.from } else { MemberId::NONE },
                );
            }
            return true;
        }
        if message.term == self.term {
            return true;
        }
        let guarded = self.config.check_quorum || self.config.pre_vote;
        if guarded && matches!(kind, MessageKind::Append | MessageKind::Heartbeat) {
            // Tell the stale leader about our newer term. With pre-vote or check-quorum enabled, it has no other way to
            // find out, and this member would be stuck: it could neither win an election nor follow that leader.
            let response = self.message(MessageKind::AppendResponse, message.from);
            self.send_durably(response);
        } else if kind == MessageKind::PreVote {
            // A candidate of an older term must learn of the newer one, or it would ask for pre-votes forever.
            self.refuse_stale_candidate(MessageKind::PreVoteResponse, message.from);
        } else if kind == MessageKind::Vote && self.config.shortcuts && self.leader == MemberId::NONE {
            // etcd stays silent, and relies on its own campaigns to spread its term. But those only go to the voters that
            // we know, so a voter that was added without our knowledge might never catch up with our term.
            self.refuse_stale_candidate(MessageKind::VoteResponse, message.from);
        }
        false
    }

    fn refuse_stale_candidate(&mut self, kind: MessageKind, candidate: MemberId) {
        let mut response = self.message(kind, candidate);
        response.reject = true;
        self.send_durably(response);
    }

    /// Rejects a message that no correct member sends.
    fn validate(&self, message: &Message) -> Result<(), &'static str> {
        if message.to != self.config.id {
            return Err("it is for another member");
        }
        if message.from == MemberId::NONE {
            return Err("it has no sender");
        }
        let numbers = [
            message.term.0,
            message.log_term.0,
            message.index.0,
            message.commit.0,
            message.reject_hint.0,
        ];
        if numbers.iter().any(|number| *number > NUMBER_MAX) {
            return Err("a number is out of range");
        }
        match message.kind {
            MessageKind::Propose => {
                if message.entries.is_empty() {
                    return Err("an empty proposal");
                }
                if message
                    .entries
                    .iter()
                    .any(|entry| entry.kind == EntryKind::ConfChangeV2)
                {
                    return Err("a proposal of a ConfChangeV2");
                }
                return Ok(());
            }
            MessageKind::ReadIndex => {
                return if message.entries.len() == 1 {
                    Ok(())
                } else {
                    Err("a read request without context")
                };
            }
            _ => {}
        }
        // Reject messages that claim to come from this member. Transfer requests are exempt, because their `from` names
        // the future leader. (Forwarded proposals and reads may name this member too, but they were handled above.)
        if message.from == self.config.id && message.kind != MessageKind::TransferLeader {
            return Err("it is from this member itself");
        }
        if message.term == Term::ZERO {
            return Err("it has no term");
        }
        match message.kind {
            MessageKind::Append => validate_append(message),
            MessageKind::Snapshot => match &message.snapshot {
                Some(snapshot) => validate_snapshot(snapshot, message.term),
                None => Err("a snapshot message without snapshot"),
            },
            MessageKind::ReadIndexResponse if message.entries.len() != 1 => {
                Err("a read response without context")
            }
            // We deliberately accept a vote request whose term isn't above the term of the candidate's last entry. An
            // etcd member sends such requests after a crash that kept its new entries but lost its new term. It needs
            // an answer, or it would keep asking forever.
            _ => Ok(()),
        }
    }
}

/// Checks that the indexes are consecutive, and that terms neither decrease nor exceed the leader's.
fn validate_append(message: &Message) -> Result<(), &'static str> {
    let mut index = message.index;
    let mut term = message.log_term;
    for entry in &message.entries {
        if entry.index != index + 1 {
            return Err("entries that do not follow each other");
        }
        if entry.term < term {
            return Err("entries whose terms fall");
        }
        (index, term) = (entry.index, entry.term);
        if index.0 > NUMBER_MAX {
            return Err("a number is out of range");
        }
    }
    if term > message.term {
        return Err("an entry of a later term than its leader's");
    }
    Ok(())
}

fn validate_snapshot(snapshot: &Snapshot, term: Term) -> Result<(), &'static str> {
    if snapshot.index == LogIndex::ZERO || snapshot.index.0 > NUMBER_MAX {
        return Err("a snapshot of nothing");
    }
    if snapshot.term > term {
        return Err("a snapshot of a later term than its leader's");
    }
    let members = &snapshot.conf_state;
    if members.voters.len() + members.learners.len() > MEMBERS_MAX {
        return Err("a snapshot with too many members");
    }
    let mut ids: Vec<MemberId> = members.voters.iter().chain(&members.learners).copied().collect();
    ids.sort_unstable();
    if ids.first() == Some(&MemberId::NONE) || ids.windows(2).any(|pair| pair[0] == pair[1]) {
        return Err("a snapshot whose members make no sense");
    }
    Ok(())
}
