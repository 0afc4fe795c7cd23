//! Replication on leaders and followers: proposals, appends and their responses, heartbeats, snapshots and commits.
//!
//! The rules are those of go.etcd.io/raft/v3 raft.go (maybeSendAppend, stepLeader, handleAppendEntries, handleSnapshot,
//! restore).

use types::{LogIndex, MemberId, Term};

use crate::core::Raft;
use crate::error::{Dropped, Error, Fatal};
use crate::message::{Entry, EntryKind, Message, MessageKind, Snapshot};
use crate::output::{PeerState, Role};

impl Raft {
    /// Appends the entries to the raft log if this member is the leader, and forwards them to the leader otherwise.
    pub(crate) fn handle_propose(&mut self, from: MemberId, mut entries: Vec<Entry>) -> Result<(), Dropped> {
        match self.role {
            Role::Leader => {}
            Role::Follower if self.leader != MemberId::NONE => {
                let mut message = Message::new(MessageKind::Propose, self.leader, from, Term::ZERO);
                if self.binds
                    && from == self.config.id
                    && entries.iter().all(|it| it.kind == EntryKind::Normal)
                {
                    // Mainstay 1.2 reads `log_term`. etcd ignores any message with an old `term` (raft.go, Step), which
                    // matters if the leader's binary is swapped while the proposal is on its way. It would panic if it
                    // had to forward one with the current term, but a former leader knows no other leader of that term.
                    (message.term, message.log_term) = (self.term, self.term);
                }
                message.entries = entries;
                self.send(message);
                return Ok(());
            }
            _ => return Err(Dropped::NoLeader),
        }
        if self.position(self.config.id).is_none() {
            return Err(Dropped::Removed);
        }
        if self.transferee != MemberId::NONE {
            return Err(Dropped::Transferring);
        }
        // This step may replace a membership change with an empty entry, so it must come before the size check.
        let pending_conf_index = self.gate_conf_changes(&mut entries);
        // Enforce the limit on uncommitted bytes. As exceptions, accept a proposal of any size if nothing else is
        // uncommitted, and always accept empty entries.
        let bytes: u64 = entries.iter().map(|entry| entry.data.len() as u64).sum();
        let total = self.uncommitted_bytes.saturating_add(bytes);
        if self.uncommitted_bytes > 0 && bytes > 0 && total > self.config.uncommitted_bytes_max {
            return Err(Dropped::Uncommitted);
        }
        self.pending_conf_index = pending_conf_index;
        self.append_own(entries);
        self.broadcast_append();
        Ok(())
    }

    /// Replaces each membership change with an empty entry if an earlier change hasn't been applied yet. Returns the
    /// new `pending_conf_index`, which the caller only stores if it appends the entries. (etcd's Go implementation
    /// stores the index even if it then drops the entries.)
    fn gate_conf_changes(&self, entries: &mut [Entry]) -> LogIndex {
        let mut pending = self.pending_conf_index;
        for (index, entry) in (self.log.last() + 1).until(LogIndex::MAX).zip(entries) {
            if entry.kind == EntryKind::Normal {
                continue;
            }
            if pending > self.log.applied() {
                *entry = Entry::default();
            } else {
                pending = index;
            }
        }
        pending
    }

    /// Appends entries in this leader's term. They count for the quorum as soon as [`Raft::persisted`] covers them.
    pub(crate) fn append_own(&mut self, entries: Vec<Entry>) {
        for mut entry in entries {
            entry.term = self.term;
            entry.index = self.log.last() + 1;
            self.uncommitted_bytes = self.uncommitted_bytes.saturating_add(entry.data.len() as u64);
            self.log.append(entry);
        }
    }

    /// Records how much of the leader's own log is durable, so that those entries count towards the quorum.
    pub(crate) fn acknowledge_own_log(&mut self) {
        let durable = self.log.durable();
        if let Some(position) = self.position(self.config.id)
            && self.peers[position].update(durable)
            && self.maybe_commit()
        {
            self.after_commit();
        }
        self.announce();
    }

    /// Advances the commit index to the last entry that a quorum has stored, provided that this entry is from the
    /// current term. Returns whether the commit index has moved.
    ///
    /// It isn't safe to commit an entry from an earlier term just because a quorum has it (Raft paper, section 5.4.2).
    pub(crate) fn maybe_commit(&mut self) -> bool {
        let reached = LogIndex(self.reached(|peer| peer.matched.0));
        let before = self.log.commit();
        if reached <= before || !self.log.matches(reached, self.term) {
            return false;
        }
        self.log.commit_to(reached);
        let committed = self.log.payload_bytes(before, reached, self.term);
        self.uncommitted_bytes = self.uncommitted_bytes.saturating_sub(committed);
        true
    }

    /// Sends the new commit index to all members, and continues the reads that have waited for a commit.
    pub(crate) fn after_commit(&mut self) {
        self.release_reads();
        self.broadcast_append();
        if self.config.shortcuts {
            self.confirm_reads();
        }
    }

    /// Whether this leader has committed an entry in its own term. Until it has, its commit index may lag behind what
    /// earlier leaders committed.
    pub(crate) fn has_committed_in_term(&self) -> bool {
        self.log.term(self.log.commit()) == Some(self.term)
    }

    pub(crate) fn broadcast_append(&mut self) {
        for position in 0..self.peers.len() {
            if self.peers[position].id != self.config.id {
                self.send_append(position, true);
            }
        }
    }

    /// Sends a member the entries that it lacks, falling back to a catch-up read or a snapshot if they are no longer in
    /// memory. With `even_empty`, sends an append even if there are no entries. Returns whether a message was sent.
    pub(crate) fn send_append(&mut self, position: usize, even_empty: bool) -> bool {
        let peer = &self.peers[position];
        if peer.is_paused() {
            return false;
        }
        let previous = peer.next - 1;
        let Some(previous_term) = self.log.term(previous) else {
            return self.send_catch_up(position, even_empty);
        };
        // If the limit on in-flight messages has been reached, send an append without entries. Its response lets
        // replication resume even if all the in-flight messages were lost.
        let entries = if peer.state == PeerState::Replicate && peer.inflights.is_full() {
            Vec::new()
        } else {
            self.log.from(peer.next, self.config.message_bytes_max)
        };
        if entries.is_empty() && !even_empty {
            return false;
        }
        self.send_entries(position, previous_term, entries);
        true
    }

    /// Asks the caller to send a snapshot, unless the member has been unresponsive.
    ///
    /// The message only names the last applied index. The caller attaches a snapshot at that index or later, along with
    /// the matching membership. We can't supply the membership here, because the core's may already reflect a later
    /// entry.
    pub(crate) fn send_snapshot(&mut self, position: usize) -> bool {
        if !self.peers[position].recent_active {
            return false;
        }
        let index = self.log.applied();
        let Some(term) = self.log.term(index) else {
            return false;
        };
        // A new leader delays sending snapshots until it has applied an entry of its own term. That is because catch-up
        // reads from the WAL are only allowed after a snapshot from the current term (see below). The leader waits for
        // at most half an election timeout, because it may need this very follower to commit that entry.
        if self.catch_up_enabled
            && term != self.term
            && self.election_elapsed < self.config.election_ticks / 2
        {
            return false;
        }
        self.peers[position].become_snapshot(index);
        // Only allow catch-up reads within this leader's term. For earlier terms, the WAL may hold several versions of
        // an entry.
        self.peers[position].catch_up_from = (term == self.term).then_some(index);
        let mut message = self.message(MessageKind::Snapshot, self.peers[position].id);
        message.snapshot = Some(Snapshot {
            index,
            term,
            ..Snapshot::default()
        });
        self.send(message);
        true
    }

    pub(crate) fn send_heartbeats(&mut self, to_learners: bool) {
        let context = self.reads.heartbeat_context();
        for position in 0..self.peers.len() {
            let peer = &mut self.peers[position];
            if peer.id == self.config.id || (peer.learner && !to_learners) {
                continue;
            }
            // The follower may not have all committed entries yet, so cap the commit index at the last entry that it is
            // known to have.
            let commit = peer.matched.min(self.log.commit());
            peer.sent_commit(commit);
            let mut message = self.message(MessageKind::Heartbeat, self.peers[position].id);
            message.commit = commit;
            message.context = context.clone();
            self.send(message);
        }
    }

    pub(crate) fn handle_append_response(&mut self, message: &Message) -> Result<(), Error> {
        if message.index > self.log.last() {
            let what = "an answer about entries that were never sent";
            return Err(Error::PeerMisbehaved {
                from: message.from,
                what,
            });
        }
        let Some(position) = self.position(message.from) else {
            return Ok(());
        };
        self.peers[position].recent_active = true;
        if message.reject {
            self.handle_rejection(position, message);
            return Ok(());
        }
        let first = self.log.first();
        let peer = &mut self.peers[position];
        let news = peer.update(message.index);
        // A follower in the probe state may confirm only entries that we already knew it had. That still ends the
        // probing, because it shows where the logs match.
        let probed = peer.matched == message.index && peer.state == PeerState::Probe;
        if !news && !probed {
            return Ok(());
        }
        match peer.state {
            PeerState::Probe => peer.become_replicate(),
            PeerState::Snapshot if peer.matched + 1 >= first => {
                // The follower has caught up far enough that the entries it needs next are in memory, so normal
                // replication can resume.
                peer.become_probe();
                peer.become_replicate();
            }
            PeerState::Snapshot => {}
            PeerState::Replicate => peer.inflights.free_to(message.index),
        }
        if self.maybe_commit() {
            self.after_commit();
        } else if self.peers[position].can_bump_commit(self.log.commit()) {
            self.send_append(position, true);
        }
        // The response may have made room for several messages.
        while self.send_append(position, false) {}
        let caught_up = self.peers[position].matched == self.log.last();
        if message.from == self.transferee && caught_up {
            self.send_timeout_now(message.from);
        }
        Ok(())
    }

    fn handle_rejection(&mut self, position: usize, message: &Message) {
        // The follower's entry at `reject_hint` has the term `log_term`, so none of its earlier entries has a higher
        // term. Our entries with higher terms therefore can't match, and we skip them instead of probing each one.
        let hint = if message.log_term > Term::ZERO {
            self.log
                .find_conflict_by_term(message.reject_hint, message.log_term)
                .0
        } else {
            message.reject_hint
        };
        let peer = &mut self.peers[position];
        if peer.decrease(message.index, hint) {
            if peer.state == PeerState::Replicate {
                peer.become_probe();
            }
            self.send_append(position, true);
        }
    }

    pub(crate) fn handle_heartbeat_response(&mut self, message: &Message) {
        let Some(position) = self.position(message.from) else {
            return;
        };
        let peer = &mut self.peers[position];
        peer.recent_active = true;
        peer.paused = false;
        peer.commits_early = message.index > LogIndex::ZERO && !message.reject;
        // Send an append to a member in the probe state even if it lacks nothing, because its response ends the
        // probing.
        if peer.matched < self.log.last() || peer.state == PeerState::Probe {
            self.send_append(position, true);
        }
        if let Some(number) = self.reads.parse_ack(&message.context) {
            let peer = &mut self.peers[position];
            peer.read_ack = peer.read_ack.max(number);
            if (LogIndex(1)..=self.log.commit()).contains(&message.index) {
                peer.level_ack = peer.level_ack.max(number);
            }
            self.confirm_reads();
        }
    }

    pub(crate) fn handle_append(&mut self, message: Message) -> Result<(), Error> {
        if let Some(entry) = message
            .entries
            .iter()
            .find(|entry| entry.kind == EntryKind::ConfChangeV2)
        {
            return Err(Fatal::JointConsensus { index: entry.index }.into());
        }
        self.log.refuse_conflict(&message)?;
        let mut response = self.message(MessageKind::AppendResponse, message.from);
        if message.index < self.log.commit() {
            // This append starts within our committed entries, which must match the leader's. Reply with our commit
            // index so that the leader continues from there.
            response.index = self.log.commit();
            self.send_durably(response);
            return Ok(());
        }
        let told = self.told_commit;
        let is_empty = message.entries.is_empty();
        match self
            .log
            .maybe_append(message.index, message.log_term, message.entries, message.commit)
        {
            Some(last) => {
                // If our earlier response was lost, the leader asks again with each heartbeat. It gets an answer once
                // the commit index has stopped moving, which it must if the leader depends on us.
                self.told_commit = told.max(message.commit.min(last));
                let is_known = is_empty && last <= self.acknowledged && self.told_commit > told;
                if self.config.shortcuts && is_known {
                    return Ok(());
                }
                self.acknowledged = self.acknowledged.max(last);
                response.index = last;
            }
            None => {
                let from = message.index.min(self.log.last());
                (response.reject_hint, response.log_term) =
                    self.log.find_conflict_by_term(from, message.log_term);
                response.index = message.index;
                response.reject = true;
            }
        }
        self.send_durably(response);
        Ok(())
    }

    pub(crate) fn handle_heartbeat(&mut self, message: Message) -> Result<(), Error> {
        if message.commit > self.log.last() {
            // The leader never sends a commit index beyond what this member has acknowledged, so we must have lost
            // entries.
            return Err(Fatal::LogLost {
                commit: message.commit,
                last: self.log.last(),
            }
            .into());
        }
        self.log.commit_to(message.commit);
        self.binds |= self.config.shortcuts && message.reject;
        if self.config.shortcuts && message.index > LogIndex::ZERO {
            self.commit_early(message.index);
            return Ok(());
        }
        let mut response = self.message(MessageKind::HeartbeatResponse, message.from);
        if self.config.shortcuts {
            (response.index, response.reject) = (self.log.durable(), self.is_disk_slow);
        }
        // Echo the context without parsing it, because its format depends on the leader's version.
        response.context = message.context;
        self.send(response);
        Ok(())
    }

    pub(crate) fn handle_snapshot(&mut self, message: Message) -> Result<(), Error> {
        let snapshot = message
            .snapshot
            .expect("validated: a snapshot message has a snapshot");
        self.restore(snapshot)?;
        let mut response = self.message(MessageKind::AppendResponse, message.from);
        // If the snapshot was accepted, the commit index is now the snapshot's index.
        response.index = self.log.commit();
        self.send_durably(response);
        Ok(())
    }

    /// Replaces the raft log with a snapshot from the leader, provided that the snapshot goes beyond this member's
    /// commit index.
    fn restore(&mut self, snapshot: Snapshot) -> Result<(), Error> {
        if snapshot.index <= self.log.commit() {
            return Ok(());
        }
        if snapshot.conf_state.is_joint() {
            return Err(Fatal::JointConsensus {
                index: snapshot.index,
            }
            .into());
        }
        // Ignore a snapshot whose membership doesn't include this member. After installing such a snapshot, the member
        // could no longer take part in the cluster.
        if !snapshot.conf_state.contains(self.config.id) {
            return Ok(());
        }
        if self.log.matches(snapshot.index, snapshot.term) {
            // The raft log already has all these entries, and now they are known to be committed.
            self.log.commit_to(snapshot.index);
            return Ok(());
        }
        let conf_state = snapshot.conf_state.clone();
        self.members_index = snapshot.index;
        self.log.restore(snapshot);
        self.restore_members(&conf_state);
        Ok(())
    }

    /// Reports that the last message to a member could not be sent.
    pub fn report_unreachable(&mut self, id: MemberId) {
        if self.role == Role::Leader
            && let Some(position) = self.position(id)
            && self.peers[position].state == PeerState::Replicate
        {
            // The in-flight messages are probably lost.
            self.peers[position].become_probe();
        }
    }

    /// Reports whether the snapshot for a member was sent completely. Must be called once for each snapshot message:
    /// until then, the leader sends that member no entries.
    pub fn report_snapshot(&mut self, id: MemberId, sent: bool) {
        if self.role == Role::Leader
            && let Some(position) = self.position(id)
            && self.peers[position].state == PeerState::Snapshot
        {
            let peer = &mut self.peers[position];
            if !sent {
                // The snapshot didn't arrive, so forget its index. Otherwise `become_probe` would resume after that
                // index.
                peer.pending_snapshot = LogIndex::ZERO;
            }
            peer.become_probe();
            // Pause replication whether or not the snapshot arrived. If it did, the follower's response tells us where
            // to continue. If it didn't, we retry with the next heartbeat.
            peer.paused = true;
        }
    }

    /// Asks for leadership to be transferred to `to`. A follower forwards the request to its leader, or drops it if it
    /// has no leader. The transfer ends when another member becomes leader, or after an election timeout.
    pub fn transfer(&mut self, to: MemberId) {
        match self.role {
            Role::Leader => self.begin_transfer(to),
            Role::Follower if self.leader != MemberId::NONE && to != MemberId::NONE => {
                // In this message, `from` names the future leader instead of the sender. Naming the current leader
                // cancels a transfer that is in progress.
                let message = Message::new(MessageKind::TransferLeader, self.leader, to, self.term);
                self.send(message);
            }
            _ => {}
        }
    }

    fn begin_transfer(&mut self, to: MemberId) {
        let Some(position) = self.position(to) else { return };
        if self.peers[position].learner || self.transferee == to {
            return;
        }
        // A new transfer ends the previous one, even if the new target is this leader.
        self.transferee = MemberId::NONE;
        if to == self.config.id {
            return;
        }
        self.election_elapsed = 0;
        self.transferee = to;
        if self.peers[position].matched == self.log.last() {
            self.send_timeout_now(to);
        } else {
            self.send_append(position, true);
        }
    }

    fn send_timeout_now(&mut self, to: MemberId) {
        let message = self.message(MessageKind::TimeoutNow, to);
        self.send(message);
    }
}
