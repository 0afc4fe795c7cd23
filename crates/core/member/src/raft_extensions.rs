//! Mainstay members pass extra information in Raft messages. They use fields that etcd leaves empty and ignores, so these
//! *flags* are safe in a mixed cluster.
//!
//! | Message | Field | Meaning |
//! |---|---|---|
//! | heartbeat, vote request | `reject_hint` is 1 | The sender's log starts at entry 1, so it was never restored. |
//! | heartbeat | `reject` | Followers may bind their proposals to this term. |
//! | heartbeat to a voter | `log_term` is the next term | Followers may replace the leader early if it falls silent. |
//! | heartbeat to a replica | `log_term` repeats the term | The leader knows that replicas don't vote. |
//! | heartbeat response | `log_term` is the next term | An early election would fail none of the sender's writes. |
//! | refused vote in term 1 | `context` has request IDs | These proposals reached their leader too late. |
//!
//! The `raft` crate uses further fields of heartbeats and their responses for the early commit, and binds proposals to
//! their term. Mainstay 1.2 has another flag for early elections, so that neither version follows the other's invitation.

use raft::{Message, MessageKind, Raft};
use types::{LogIndex, MemberId, Term};

const NEVER_RESTORED: LogIndex = LogIndex(1);

/// Sets the flags of a message that `raft` is about to send.
pub(crate) fn set(message: &mut Message, raft: &Raft, allows_early_elections: bool) {
    let is_heartbeat = message.kind == MessageKind::Heartbeat;
    let is_vote_request = matches!(message.kind, MessageKind::Vote | MessageKind::PreVote);
    if (is_heartbeat || is_vote_request) && raft.first_index() == LogIndex(1) {
        message.reject_hint = NEVER_RESTORED;
    }
    // On a heartbeat, this lets followers bind their proposals to the term.
    message.reject |= is_heartbeat;
    if is_heartbeat && message.to.is_replica() {
        message.log_term = message.term;
    } else if (is_heartbeat && allows_early_elections) || message.kind == MessageKind::HeartbeatResponse {
        message.log_term = message.term + 1;
    }
}

/// Whether a heartbeat or vote request comes from a cluster that was never restored from a snapshot.
pub(crate) fn is_never_restored(message: &Message) -> bool {
    message.reject_hint == NEVER_RESTORED
}

/// Whether a heartbeat to a replica comes from a leader that knows replicas.
pub(crate) fn knows_replicas(heartbeat: &Message) -> bool {
    heartbeat.log_term == heartbeat.term
}

/// Whether the sender of a heartbeat or of its response agrees to the early replacement of a silent leader.
pub(crate) fn accepts_early_elections(message: &Message) -> bool {
    message.term.checked_add(1) == Some(message.log_term)
}

/// A message that returns proposals to the member that has forwarded them. Nobody campaigns in term 1, so etcd and Mainstay
/// 1.2 ignore it.
pub(crate) fn return_of(ids: impl IntoIterator<Item = u64>, from: MemberId, to: MemberId) -> Message {
    let mut message = Message::new(MessageKind::VoteResponse, to, from, Term(1));
    message.reject = true;
    message.context = ids.into_iter().flat_map(u64::to_be_bytes).collect();
    message
}

/// The request IDs of the proposals that a message returns, if it is a return.
pub(crate) fn returned(message: &Message) -> Option<impl Iterator<Item = u64>> {
    let is_return = message.kind == MessageKind::VoteResponse && !message.context.is_empty();
    let (ids, _) = message.context.as_chunks();
    is_return.then(|| ids.iter().copied().map(u64::from_be_bytes))
}

#[cfg(test)]
mod tests {
    use raft::{ConfState, Config, HardState, Restored};

    use super::*;

    #[test]
    fn flags_say_what_is_true_of_the_sender() {
        use MessageKind::{Append, Heartbeat, HeartbeatResponse, PreVote, Vote};
        // Each row has the sender's snapshot index and whether it allows early elections, and then the flags: never
        // restored, binding allowed and early elections accepted.
        for (kind, index, allows, expected) in [
            (Heartbeat, 0, true, (true, true, true)),
            (Heartbeat, 3, false, (false, true, false)),
            (HeartbeatResponse, 0, false, (false, false, true)),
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
                accepts_early_elections(&message),
            );
            assert_eq!(found, expected, "{kind:?} after {index}");
        }
    }
}
