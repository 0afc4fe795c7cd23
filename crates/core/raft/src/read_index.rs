//! The read index protocol for linearizable reads. The leader notes its commit index, confirms with a round of
//! heartbeats that it is still the leader, and then answers with that index. Followers forward their requests to the
//! leader.
//!
//! The rules follow go.etcd.io/raft/v3 v3.7.0 raft.go (MsgReadIndex, MsgReadIndexResp), except that even a lone voter
//! waits for its first commit in the term. After a restart its commit index may be stale, because it comes from the
//! last hard state on disk, and a read at that index could miss acknowledged writes.

use bytes::Bytes;
use types::{LogIndex, MemberId, Term};

use crate::core::Raft;
use crate::error::Dropped;
use crate::message::{Entry, Message, MessageKind};
use crate::output::{ReadState, Role};
use crate::read_queue::ReadRequest;

impl Raft {
    pub(crate) fn handle_read_index(&mut self, from: MemberId, context: Bytes) -> Result<(), Dropped> {
        match self.role {
            Role::Leader => {}
            Role::Follower if self.leader != MemberId::NONE => {
                let mut message = Message::new(MessageKind::ReadIndex, self.leader, from, Term::ZERO);
                message.entries = vec![Entry {
                    data: context,
                    ..Entry::default()
                }];
                self.send(message);
                return Ok(());
            }
            _ => return Err(Dropped::NoLeader),
        }
        if self.reads.len() >= self.config.reads_max {
            return Err(Dropped::Reads);
        }
        let request = ReadRequest { from, context };
        if !self.has_committed_in_term() {
            self.reads.wait_for_commit(request);
        } else if self.is_confirmed_by_sender(&request) {
            self.answer_read(request, self.committed_anywhere());
        } else {
            self.begin_read(request);
            self.confirm_round();
        }
        Ok(())
    }

    /// Whether the request itself proves what a round of heartbeats would: that no leader of a later term had been
    /// elected when the read began.
    ///
    /// A follower only sends a request to the leader of its own term, after the read has begun. Terms never fall, so the
    /// follower's term was then no higher than ours is now, even if the request has been delayed or forwarded since.
    /// The follower thus hadn't voted in a later term, and neither have we. If the two of us are a quorum, nobody can
    /// have won such an election.
    ///
    /// Clients' reads have a context of eight bytes, in etcd too. Any other request gets its heartbeats, because its
    /// sender may want to know whether we have a quorum *without* it (see `history` in the `member` crate).
    fn is_confirmed_by_sender(&mut self, request: &ReadRequest) -> bool {
        // An index that is only announced suits neither a follower that ignores announcements, nor one whose disk may
        // never take the entry.
        let can_commit = self.committed_anywhere() == self.log.commit()
            || (self.peer(request.from)).is_some_and(|peer| self.is_prompt(peer));
        self.config.shortcuts
            && request.context.len() == size_of::<u64>()
            && can_commit
            && self.is_quorum_with(request.from)
    }

    /// Starts confirming the read requests that were held back until this leader had committed an entry in its term.
    pub(crate) fn release_reads(&mut self) {
        let held = self.reads.take_awaiting_commit();
        if held.is_empty() {
            return;
        }
        debug_assert!(
            self.has_committed_in_term(),
            "reads begin with a commit in the term"
        );
        for request in held {
            self.begin_read(request);
        }
        self.confirm_round();
    }

    fn begin_read(&mut self, request: ReadRequest) {
        let index = self.committed_anywhere();
        if self.is_lone_voter() {
            self.answer_read(request, index);
        } else {
            self.reads.wait_for_quorum(request, index);
        }
    }

    /// Sends a heartbeat to the other members, whose responses confirm that this member is still the leader. The leader
    /// counts its own confirmation immediately.
    fn confirm_round(&mut self) {
        let Some(newest) = self.reads.newest() else { return };
        if let Some(position) = self.position(self.config.id) {
            self.peers[position].read_ack = newest;
        }
        self.send_heartbeats(!self.config.shortcuts);
    }

    /// Answers the reads that a quorum has confirmed, once our commit index covers what followers may have committed.
    pub(crate) fn confirm_reads(&mut self) {
        let confirmed = self.reached(|peer| peer.read_ack);
        let commit = self.log.commit();
        while let Some(index) = self.reads.oldest_index() {
            let covered = if index <= commit {
                u64::MAX
            } else {
                self.reads_covered_by_commit()
            };
            let Some((request, index)) = self.reads.pop_confirmed(confirmed.min(covered)) else {
                return;
            };
            self.answer_read(request, index.min(commit));
        }
    }

    fn answer_read(&mut self, request: ReadRequest, index: LogIndex) {
        if request.from == self.config.id {
            if let Ok(context) = request.context[..].try_into() {
                self.read_states.push(ReadState {
                    context: u64::from_be_bytes(context),
                    index,
                });
            }
            return;
        }
        let mut message = self.message(MessageKind::ReadIndexResponse, request.from);
        message.index = index;
        if let Some(position) = self.position(request.from).filter(|_| index > self.log.commit()) {
            (message.commit, self.peers[position].announced) = (index, index);
        }
        message.entries = vec![Entry {
            data: request.context,
            ..Entry::default()
        }];
        self.send(message);
    }
}
