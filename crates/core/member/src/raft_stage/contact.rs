//! Notices when this member is *out of touch*, which means that it hasn't heard from a quorum for an election timeout.
//!
//! A member that is cut off may have missed a client's hang-up too, and that client may have written a newer value through
//! another member. So a write that has waited for that long without any contact mustn't go to a new leader. The others need
//! at least as long to elect one.
//!
//! The leader's messages alone prove nothing, because it may be cut off along with us. Nor does its silence, because it may
//! have died. A follower that needs to know therefore [pings](raft::Raft::ping_voters) the other voters.

use std::time::Duration;

use api::clock::Instant;
use raft::Raft;
use types::{LogIndex, MemberId};

pub(super) struct Contact {
    election_timeout: Duration,
    /// When we last heard from a quorum, or learned of a commit.
    last: Instant,
    commit: LogIndex,
    /// The members that we have heard from since then, and when.
    heard: Vec<(MemberId, Instant)>,
    out_of_touch_at: Instant,
}

impl Contact {
    pub(super) fn new(election_timeout: Duration) -> Contact {
        Contact {
            election_timeout,
            last: Instant::default(),
            commit: LogIndex::ZERO,
            heard: Vec::new(),
            out_of_touch_at: Instant::default(),
        }
    }

    /// The last time at which we found that we were out of touch. The client of a call that had waited for an election
    /// timeout by then may have left unnoticed.
    pub(super) fn out_of_touch_at(&self) -> Instant {
        self.out_of_touch_at
    }

    /// Notes any message from another member.
    pub(super) fn hear(&mut self, from: MemberId, raft: &mut Raft, now: Instant) {
        self.check(now);
        let is_recent = |at: Instant| now <= at + self.election_timeout;
        self.heard.retain(|(id, at)| *id != from && is_recent(*at));
        if raft.is_voter(from) {
            self.heard.push((from, now));
        }
        if raft.is_quorum_with_all(|id| self.heard.iter().any(|(heard, _)| *heard == id)) {
            self.confirm(now);
        }
    }

    /// Notes our commit index, which only moves while a quorum reaches us through the leader.
    pub(super) fn note_commit(&mut self, commit: LogIndex, now: Instant) {
        if std::mem::replace(&mut self.commit, commit) < commit {
            self.confirm(now);
        }
    }

    /// Notes that we are in touch, which doesn't make up for an earlier gap.
    fn confirm(&mut self, now: Instant) {
        self.check(now);
        self.last = now;
        self.heard.clear();
    }

    fn check(&mut self, now: Instant) {
        if now > self.last + self.election_timeout {
            self.out_of_touch_at = now;
        }
    }

    /// Pings the voters if we would soon be out of touch, although the leader is silent or a write has been waiting since
    /// `oldest_write`. Must be called with each tick.
    pub(super) fn tick(&mut self, raft: &mut Raft, oldest_write: Option<Instant>, now: Instant) {
        let is_long_ago = |at: Instant| now >= at + self.election_timeout / 4;
        if is_long_ago(self.last) && (raft.is_leader_quiet() || oldest_write.is_some_and(is_long_ago)) {
            raft.ping_voters();
        }
    }
}

#[cfg(test)]
mod tests {
    use raft::{ConfState, Config, Restored};

    use super::*;

    #[test]
    fn only_a_quorum_keeps_a_member_in_touch() {
        // Member 1 is one of five voters, and 6 is a learner. Each row says who is heard, and how often.
        for (case, senders, every_ms, has_commits, stays_in_touch) in [
            ("a leader in a minority", &[2][..], 100, false, false),
            ("a leader and a learner", &[2, 6], 100, false, false),
            ("a leader that commits", &[2], 100, true, true),
            ("two other voters", &[3, 4], 900, false, true),
            ("two voters after a gap", &[3, 4], 1100, false, false),
            ("commits after a gap", &[2], 1100, true, false),
        ] {
            let restored = Restored {
                conf_state: ConfState {
                    voters: (1..=5).map(MemberId).collect(),
                    learners: vec![MemberId(6)],
                    ..ConfState::default()
                },
                ..Restored::default()
            };
            let mut raft = Raft::new(Config::new(MemberId(1), 0), restored).unwrap();
            let mut contact = Contact::new(Duration::from_secs(1));
            for round in 1..=20 {
                let now = Instant::from_start(Duration::from_millis(round * every_ms));
                for sender in senders {
                    contact.hear(MemberId(*sender), &mut raft, now);
                }
                contact.note_commit(LogIndex(round * u64::from(has_commits)), now);
            }
            assert_eq!(
                contact.out_of_touch_at() == Instant::default(),
                stays_in_touch,
                "{case}"
            );
        }
    }
}
