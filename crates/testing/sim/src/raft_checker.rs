//! Checks every outgoing message against raft's safety properties:
//!
//! - A member votes at most once per term, even across restarts.
//! - Logs that share an entry agree on everything before it (log matching).
//! - A leader has all committed entries (leader completeness).
//! - Only one membership change is in progress at a time.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft::{EntryKind, Message, MessageKind};
use types::{LogIndex, MemberId, Term};

use crate::coverage::Counter;
use crate::state_checker::{StateChecker, comparable_data};

/// An entry as it was sent: the term of the previous entry, the kind and the data.
type Sent = (Term, EntryKind, Bytes);

#[derive(Default)]
pub struct RaftChecker {
    /// The vote of each member in each term, by member and term.
    votes: BTreeMap<(MemberId, Term), MemberId>,
    /// The entries that were sent, by index and term.
    entries: BTreeMap<(LogIndex, Term), Sent>,
    /// The index of the newest membership change that each leader proposed, by member and term.
    membership_changes: BTreeMap<(MemberId, Term), LogIndex>,
}

/// The coverage counter that this message increments, if any.
pub fn counter_of(message: &Message) -> Option<Counter> {
    match message.kind {
        MessageKind::PreVoteResponse if message.reject => Some(Counter::PreVotesRejected),
        MessageKind::VoteResponse if message.reject => Some(Counter::VotesRejected),
        MessageKind::AppendResponse if message.reject => Some(Counter::AppendsRejected),
        MessageKind::Heartbeat if message.index > LogIndex::ZERO => Some(Counter::SyncsAnnounced),
        MessageKind::ReadIndexResponse if message.commit > LogIndex::ZERO => {
            Some(Counter::ReadsAtAnnouncement)
        }
        MessageKind::TimeoutNow => Some(Counter::LeadershipTransfers),
        _ => None,
    }
}

impl RaftChecker {
    /// Checks a message of a member whose applied index is `applied`.
    pub fn check_message(
        &mut self,
        message: &Message,
        applied: LogIndex,
        state_checker: &StateChecker,
    ) -> Result<(), String> {
        match message.kind {
            MessageKind::Vote => self.check_vote(message.from, message.term, message.from),
            MessageKind::VoteResponse if !message.reject => {
                self.check_vote(message.from, message.term, message.to)
            }
            MessageKind::Append => self.check_append(message, applied, state_checker),
            _ => Ok(()),
        }
    }

    /// Counts the log entries that were overwritten by an entry with the same index and a different term.
    pub fn replaced_entries(&self) -> u64 {
        let indices = self.entries.keys().map(|(index, _)| index);
        let next = self.entries.keys().skip(1).map(|(index, _)| index);
        indices.zip(next).filter(|(one, other)| one == other).count() as u64
    }

    /// Forgets the uncommitted entries. With `--force-new-cluster`, a single member may replace them.
    pub fn keep_committed(&mut self, committed: LogIndex) {
        self.entries.retain(|(index, _), _| *index <= committed);
    }

    fn check_vote(&mut self, member_id: MemberId, term: Term, candidate: MemberId) -> Result<(), String> {
        let before = *self.votes.entry((member_id, term)).or_insert(candidate);
        match before == candidate {
            true => Ok(()),
            false => Err(format!(
                "member {member_id:x} votes for {candidate:x} in term {term}, but has already voted for {before:x}"
            )),
        }
    }

    fn check_append(
        &mut self,
        message: &Message,
        applied: LogIndex,
        state_checker: &StateChecker,
    ) -> Result<(), String> {
        let (member_id, term) = (message.from, message.term);
        let mut before = message.log_term;
        for entry in &message.entries {
            let (index, data) = (entry.index, comparable_data(entry));
            let sent = (before, entry.kind, data);
            let is_new = !self.entries.contains_key(&(index, entry.term));
            let known = self
                .entries
                .entry((index, entry.term))
                .or_insert_with(|| sent.clone());
            if *known != sent {
                return Err(format!(
                    "leader {member_id:x} of term {term} sends a different entry {index} of term {} than \
                 another message had",
                    entry.term
                ));
            }
            // The entry was committed in an earlier term than the leader's, so the leader must have it.
            if let Some((right, committed_in)) = state_checker.entry_terms(index)
                && right != entry.term
                && committed_in < term
            {
                return Err(format!(
                    "leader {member_id:x} of term {term} has entry {index} of term {}, but that of term {right} was \
                     committed in term {committed_in}",
                    entry.term
                ));
            }
            if is_new && entry.kind != EntryKind::Normal && entry.term == term {
                self.check_membership_change(member_id, term, index, applied)?;
            }
            before = entry.term;
        }
        Ok(())
    }

    fn check_membership_change(
        &mut self,
        member_id: MemberId,
        term: Term,
        index: LogIndex,
        applied: LogIndex,
    ) -> Result<(), String> {
        let before = self
            .membership_changes
            .insert((member_id, term), index)
            .unwrap_or_default();
        match before > applied {
            true => Err(format!(
                "leader {member_id:x} of term {term} changes the members at {index}, and has not applied its change at \
                 {before}"
            )),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vote(from: u64, to: u64, term: u64) -> Message {
        Message::new(
            MessageKind::VoteResponse,
            MemberId(to),
            MemberId(from),
            Term(term),
        )
    }

    fn append(from: u64, term: u64, entries: &[(u64, u64, EntryKind, &'static str)]) -> Message {
        let mut message = Message::new(MessageKind::Append, MemberId(9), MemberId(from), Term(term));
        message.entries = entries
            .iter()
            .map(|(index, term, kind, data)| raft::Entry {
                index: LogIndex(*index),
                term: Term(*term),
                kind: *kind,
                data: Bytes::from_static(data.as_bytes()),
            })
            .collect();
        message
    }

    fn check(applied: u64, messages: &[Message], wrong: Option<&str>) {
        let (mut raft_checker, mut state_checker) = (RaftChecker::default(), StateChecker::default());
        let committed = raft::Entry {
            index: LogIndex(1),
            term: Term(1),
            ..raft::Entry::default()
        };
        state_checker
            .record_committed(MemberId(1), Term(1), &[committed])
            .expect("nothing was committed before");
        let results = messages
            .iter()
            .map(|message| raft_checker.check_message(message, LogIndex(applied), &state_checker));
        let first = results.filter_map(Result::err).next();
        match (&first, wrong) {
            (Some(first), Some(wrong)) => assert!(first.contains(wrong), "{first}"),
            _ => assert_eq!(first.as_deref(), wrong),
        }
    }

    #[test]
    fn messages_that_violate_raft_are_detected() {
        const N: EntryKind = EntryKind::Normal;
        const C: EntryKind = EntryKind::ConfChange;
        check(0, &[vote(1, 2, 3), vote(1, 2, 3), vote(1, 3, 4)], None);
        check(0, &[vote(1, 2, 3), vote(1, 3, 3)], Some("already voted for 2"));
        // Requesting votes counts as voting for oneself, so member 1 can't also vote for member 3 in the same term.
        let asks = Message::new(MessageKind::Vote, MemberId(2), MemberId(1), Term(3));
        check(0, &[asks, vote(1, 3, 3)], Some("already voted for 1"));
        let good = append(1, 2, &[(1, 1, N, ""), (2, 2, N, "a")]);
        check(0, &[good.clone(), good.clone()], None);
        let other = append(1, 2, &[(1, 1, N, ""), (2, 2, N, "b")]);
        check(0, &[good, other], Some("a different entry 2"));
        check(
            0,
            &[append(3, 2, &[(1, 2, N, "")])],
            Some("was committed in term 1"),
        );
        // A leader is only required to have entries that were committed before its own term, so this message is
        // allowed.
        check(0, &[append(3, 1, &[(1, 0, N, "")])], None);
        let membership_changes = append(1, 2, &[(1, 1, N, ""), (2, 2, C, "a"), (3, 2, C, "b")]);
        check(
            0,
            std::slice::from_ref(&membership_changes),
            Some("has not applied its change at 2"),
        );
        check(2, &[membership_changes], None);
    }
}
