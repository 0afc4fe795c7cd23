//! Catch-up reads let a leader serve a follower from the WAL after sending it a snapshot. Without them, the entries
//! written during the transfer would have to stay in memory, or the follower would need yet another snapshot.
//! A catch-up goes like this:
//!
//! 1. The leader sends a snapshot at index 100 and drops entries from memory as usual.
//! 2. The follower installs the snapshot. In the meantime, the leader has written entry 5000 and has only 4000 to 5000
//!    in memory.
//! 3. The core asks the caller for the entries from 101 on ([`Raft::take_catch_up_reads`]) and sends them, until the
//!    follower has reached entry 3999.
//!
//! etcd instead keeps these entries in memory, without a limit (etcdserver/server.go, inflightSnapshots). Catch-up
//! reads are off until [`Raft::enable_catch_up_reads`] is called.

use types::{LogIndex, MemberId, Term};

use crate::core::Raft;
use crate::message::{Entry, MessageKind};
use crate::output::{CatchUpRead, PeerState, Role};

/// The limit on in-flight messages to a follower that is catching up. It bounds the memory used by entries read from
/// the WAL.
const CATCH_UP_INFLIGHT_MAX: usize = 4;

impl Raft {
    /// Enables catch-up reads. From then on, the caller must call [`Raft::take_catch_up_reads`] after each
    /// [`Raft::poll`], and pass the result of each read to [`Raft::catch_up_read_done`].
    pub fn enable_catch_up_reads(&mut self) {
        self.catch_up_enabled = true;
    }

    /// Takes the pending WAL reads, which the caller must carry out.
    pub fn take_catch_up_reads(&mut self) -> Vec<CatchUpRead> {
        std::mem::take(&mut self.catch_up_reads)
    }

    /// Whether this member is the leader and `id`, which was sent a snapshot, still needs entries that are no longer in
    /// memory.
    #[must_use]
    pub fn needs_catch_up_reads(&self, id: MemberId) -> bool {
        let peer = self.position(id).map(|position| &self.peers[position]);
        self.role == Role::Leader
            && peer.is_some_and(|peer| peer.catch_up_from.is_some() && peer.next < self.log.first())
    }

    /// Lists the members that were sent a snapshot, each with the oldest index that it may need from the WAL. Members
    /// that haven't responded since the leader's last quorum check are left out.
    pub fn catch_up_indexes(&self) -> impl Iterator<Item = (MemberId, LogIndex)> {
        let active = self
            .peers
            .iter()
            .filter(|peer| self.role == Role::Leader && peer.recent_active);
        active.filter_map(|peer| Some((peer.id, peer.catch_up_from?.max(peer.matched))))
    }

    /// Completes a read. `entries` must be the consecutive entries that follow `read.previous`. Pass an empty list if
    /// the WAL no longer has them, and the follower will get another snapshot.
    pub fn catch_up_read_done(&mut self, read: CatchUpRead, entries: Vec<Entry>) {
        let Some(position) = self.position(read.id) else {
            return;
        };
        if self.role != Role::Leader
            || self.term != read.term
            || self.peers[position].reading_after != Some(read.previous)
        {
            return;
        }
        let peer = &mut self.peers[position];
        peer.reading_after = None;
        if entries.is_empty() {
            peer.catch_up_from = None;
        }
        let fits = peer.next == read.previous + 1 && !peer.is_paused() && !entries.is_empty();
        if fits {
            self.send_entries(position, read.term, entries);
        }
        self.send_append(position, !fits);
        self.check();
    }

    /// Serves a follower whose next entry is no longer in memory. Requests a catch-up read if that entry comes after
    /// the last snapshot sent to the follower, and sends a new snapshot otherwise. Returns whether a message was sent.
    pub(crate) fn send_catch_up(&mut self, position: usize, even_empty: bool) -> bool {
        let peer = &self.peers[position];
        let previous = peer.next - 1;
        if !self.catch_up_enabled || peer.catch_up_from.is_none_or(|from| previous < from) {
            return self.send_snapshot(position);
        }
        let is_busy = peer.state == PeerState::Replicate && peer.inflights.len() >= CATCH_UP_INFLIGHT_MAX;
        if is_busy && even_empty {
            // Send an append without entries. If all in-flight messages were lost, the follower's response tells us so.
            self.send_entries(position, self.term, Vec::new());
            self.peers[position].paused = true;
            return true;
        }
        if !is_busy && peer.reading_after.is_none() {
            let read = CatchUpRead {
                id: peer.id,
                term: self.term,
                previous,
                last: self.log.first() - 1,
                bytes_max: self.config.message_bytes_max,
            };
            self.peers[position].reading_after = Some(previous);
            self.catch_up_reads.push(read);
        }
        false
    }

    /// Sends the next entries. `previous_term` is the term of the entry before them.
    pub(crate) fn send_entries(&mut self, position: usize, previous_term: Term, entries: Vec<Entry>) {
        let commit = self.log.commit();
        let bytes = entries.iter().map(|entry| entry.data.len() as u64).sum();
        let peer = &mut self.peers[position];
        let previous = peer.next - 1;
        peer.sent_entries(entries.len() as u64, bytes);
        peer.sent_commit(commit);
        let mut message = self.message(MessageKind::Append, self.peers[position].id);
        message.index = previous;
        message.log_term = previous_term;
        message.entries = entries;
        message.commit = commit;
        self.send(message);
    }
}
