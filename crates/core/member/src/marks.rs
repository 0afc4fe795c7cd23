//! Mainstay members pass extra information in Raft messages. They use fields that etcd leaves empty and ignores, so these
//! *marks* are safe in a mixed cluster.
//!
//! | Message | Field | Meaning |
//! |---|---|---|
//! | heartbeat, vote request | `reject_hint` is 1 | The sender's log starts at entry 1, so it was never restored. |
//! | heartbeat | `reject` | Followers may bind their proposals to this term. |
//! | heartbeat to a voter | `log_term` repeats the term | Followers may replace the leader early if it falls silent. |
//! | heartbeat to a replica | `log_term` repeats the term | The leader knows that replicas don't vote. |
//! | proposal | `log_term` | The term to which the proposal is bound. |
//! | heartbeat response | `entries` | These bound proposals are returned to their sender. |
//!
//! The `raft` crate uses further fields of heartbeats and their responses for the early commit.

use raft::{Message, MessageKind, Raft};
use types::LogIndex;

const NEVER_RESTORED: LogIndex = LogIndex(1);

/// Marks a message that `raft` is about to send.
pub(crate) fn set(message: &mut Message, raft: &Raft, allows_early_elections: bool) {
    let is_heartbeat = message.kind == MessageKind::Heartbeat;
    let is_claim = is_heartbeat || matches!(message.kind, MessageKind::Vote | MessageKind::PreVote);
    if is_claim && raft.first_index() == LogIndex(1) {
        message.reject_hint = NEVER_RESTORED;
    }
    if is_heartbeat {
        message.reject = true;
        if allows_early_elections || message.to.is_replica() {
            message.log_term = message.term;
        }
    }
}

/// Whether a heartbeat or vote request comes from a cluster that was never restored from a snapshot.
pub(crate) fn is_never_restored(message: &Message) -> bool {
    message.reject_hint == NEVER_RESTORED
}

/// Whether a heartbeat repeats its term in `log_term`. The table above says what that means to a voter and to a replica.
pub(crate) fn repeats_term(heartbeat: &Message) -> bool {
    heartbeat.log_term == heartbeat.term
}

/// The message that returns a bound proposal to its sender. It has the proposal's term, so the sender ignores it if its
/// binary has been swapped since.
pub(crate) fn returned(proposal: Message) -> Message {
    let kind = MessageKind::HeartbeatResponse;
    Message {
        entries: proposal.entries,
        ..Message::new(kind, proposal.from, proposal.to, proposal.log_term)
    }
}

pub(crate) fn is_returned(message: &Message) -> bool {
    message.kind == MessageKind::HeartbeatResponse && !message.entries.is_empty()
}

#[cfg(test)]
mod tests {
    use raft::{ConfState, Config, HardState, Restored};
    use types::{MemberId, Term};

    use super::*;

    #[test]
    fn marks_say_what_is_true_of_the_sender() {
        use MessageKind::{Append, Heartbeat, PreVote, Vote};
        // Each row has the sender's snapshot index and whether it allows early elections, and then the marks: never
        // restored, binding allowed and term repeated.
        for (kind, index, allows, expected) in [
            (Heartbeat, 0, true, (true, true, true)),
            (Heartbeat, 3, false, (false, true, false)),
            (Vote, 0, true, (true, false, false)),
            (PreVote, 0, true, (true, false, false)),
            (Vote, 3, true, (false, false, false)),
            (Append, 0, true, (false, false, false)),
        ] {
            let (id, index, term) = (MemberId(1), LogIndex(index), Term(index.min(1)));
            let restored = Restored {
                hard_state: HardState {
                    term,
                    commit: index,
                    ..HardState::default()
                },
                conf_state: ConfState {
                    voters: [id].into(),
                    ..ConfState::default()
                },
                snapshot_index: index,
                snapshot_term: term,
                applied: index,
                ..Restored::default()
            };
            let raft = Raft::new(Config::new(id, 0), restored).unwrap();
            let mut message = Message::new(kind, id, MemberId(2), Term(2));
            set(&mut message, &raft, allows);
            let found = (
                is_never_restored(&message),
                message.reject,
                repeats_term(&message),
            );
            assert_eq!(found, expected, "{kind:?} after {index}");
        }
    }
}
