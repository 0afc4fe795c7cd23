//! Keeps a read replica out of every quorum, even the quorum of a member that takes it for a voter.
//!
//! Nothing stops an operator from starting etcd in a cluster that has replicas. Such a member may
//! count a replica as a voter, and could then commit an entry that no majority of the real voters has. So a replica
//! never answers a vote request, and only talks to a leader whose heartbeats say that it knows replicas. The other
//! member's quorums then consist of real voters, and a majority of its larger set is also a majority of the real one.

use gocompat::log::{Log, LogLine};
use raft::{Message, MessageKind};
use types::{MemberId, Term};

use crate::raft_extensions;

/// Filters the messages that a read replica receives.
#[derive(Default)]
pub(super) struct ReplicaGate {
    /// The sender and term of the last marked heartbeat. A restart ends a leader's term, so its binary can't have been
    /// swapped within that term.
    followed: Option<(MemberId, Term)>,
    /// The last term whose leader we have warned about.
    warned: Term,
}

impl ReplicaGate {
    /// Whether raft may see the message. The leader sends again whatever we drop before its first heartbeat.
    pub(super) fn admits(&mut self, message: &Message, log: &dyn Log) -> bool {
        let sender = Some((message.from, message.term));
        match message.kind {
            MessageKind::Vote | MessageKind::PreVote => return false,
            MessageKind::Heartbeat if raft_extensions::knows_replicas(message) => self.followed = sender,
            MessageKind::Heartbeat if self.warned < message.term => {
                self.warned = message.term;
                log.log(
                    LogLine::warn("this read replica cannot follow a leader that runs etcd")
                        .with_id("leader-id", message.from)
                        .with("advice", "upgrade that member, or remove the replicas"),
                );
            }
            _ => {}
        }
        self.followed == sender
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Silent;

    impl Log for Silent {
        fn log(&self, _: LogLine) {}
    }

    #[test]
    fn a_replica_never_votes_and_only_follows_a_leader_that_knows_it() {
        use MessageKind::*;
        let mut gate = ReplicaGate::default();
        for (kind, term, knows_replicas, expected) in [
            (Append, 2, true, false),
            (Heartbeat, 2, true, true),
            (Append, 2, true, true),
            (PreVote, 2, true, false),
            (Vote, 3, true, false),
            // The same member leads again, after its binary was swapped.
            (Heartbeat, 3, false, false),
            (Append, 3, false, false),
            (Snapshot, 3, false, false),
            (Heartbeat, 4, true, true),
        ] {
            let mut message = Message::new(kind, MemberId(2).to_replica(), MemberId(1), Term(term));
            if knows_replicas {
                message.log_term = message.term;
            }
            assert_eq!(
                gate.admits(&message, &Silent),
                expected,
                "{kind:?} in term {term}"
            );
        }
    }
}
