//! Lets a follower commit an entry without waiting to be told, if it and the leader are a quorum.
//!
//! Whenever the leader has synced entries that aren't committed yet, it *announces* its last durable index in a
//! heartbeat. A follower that has synced the same entries then knows that a quorum has them. That saves a round trip.
//!
//! The price is that a follower may have answered a client before the leader knows of the commit. A read index must
//! therefore cover everything that was announced, except to followers that have since reported that they hadn't synced
//! it. `docs/decisions/early-commit.md` has the argument in full.
//!
//! Only fields that etcd leaves at zero are used: `index` in a heartbeat is the announcement, and so is `commit` in a read
//! index response. In a heartbeat response, `index` is the last durable entry, and `reject` declines announcements.

use types::{LogIndex, MemberId};

use crate::core::Raft;
use crate::message::{Message, MessageKind};
use crate::output::{PeerState, ReadState};
use crate::progress::Progress;

impl Raft {
    /// Sets whether this member announces its synced entries while it leads. That is the default with
    /// [`Config::shortcuts`](crate::Config::shortcuts), but isn't worth its messages while commits are very fast.
    pub fn set_announcing(&mut self, is_announcing: bool) {
        self.is_announcing = is_announcing && self.config.shortcuts;
    }

    /// Sets whether this member declines announcements, because reads would have to wait for its syncs.
    pub fn set_disk_slow(&mut self, is_slow: bool) {
        self.is_disk_slow = is_slow;
    }

    /// Measures each member's lag: we note the log's last index, count the ticks until the member has it, and repeat.
    pub(crate) fn tick_lags(&mut self) {
        for Progress { lag, matched, .. } in &mut self.peers {
            lag.ticks = lag.ticks.saturating_add(1);
            if *matched >= lag.goal {
                lag.goal = self.log.last();
                lag.previous_ticks = std::mem::take(&mut lag.ticks);
            }
        }
    }

    /// Whether a follower wants announcements, and can be expected to commit them soon.
    pub(crate) fn is_prompt(&self, peer: &Progress) -> bool {
        peer.commits_early && peer.state == PeerState::Replicate && self.keeps_up(peer.id)
    }

    /// Whether a follower keeps up, and is known not to have a [slow disk](Raft::set_disk_slow).
    pub fn has_fit_disk(&self, id: MemberId) -> bool {
        self.peer(id).is_some_and(|peer| self.is_prompt(peer))
    }

    /// Whether a follower has lately stored this leader's entries within about a third of the election timeout.
    pub fn keeps_up(&self, id: MemberId) -> bool {
        let ticks_max = self.config.election_ticks.div_ceil(3);
        self.peer(id)
            .is_some_and(|peer| peer.lag.ticks.max(peer.lag.previous_ticks) <= ticks_max)
    }

    /// Tells the followers that can use it how far this leader has synced.
    pub(crate) fn announce(&mut self) {
        let durable = self.log.durable();
        let commit = self.log.commit();
        let own = self.config.id;
        // No membership change may be pending, because an announcement must not outlive its quorum. And every voter must be
        // prompt: reads wait until the announced entry is committed, even if the follower that was told of it dies.
        let is_allowed = self.is_announcing
            && durable > commit
            && self.pending_conf_index <= self.log.applied()
            && self
                .peers
                .iter()
                .all(|peer| peer.learner || peer.id == own || self.is_prompt(peer));
        if !is_allowed {
            return;
        }
        for position in 0..self.peers.len() {
            let peer = &self.peers[position];
            let id = peer.id;
            let matched = peer.matched;
            if id != own && peer.announced < durable && self.is_quorum_with(id) {
                self.peers[position].announced = durable;
                let mut message = self.message(MessageKind::Heartbeat, id);
                message.index = durable;
                message.commit = matched.min(commit);
                self.send(message);
            }
        }
    }

    /// The commit index, or on a leader, the last entry that any member may have committed in its term.
    pub fn committed_anywhere(&self) -> LogIndex {
        let announced = self.peers.iter().map(|peer| peer.announced);
        announced.fold(self.log.commit(), LogIndex::max)
    }

    /// The newest read request that began when no follower can have committed more than this leader has by now.
    pub(crate) fn reads_covered_by_commit(&self) -> u64 {
        let ahead = self
            .peers
            .iter()
            .filter(|peer| peer.announced > self.log.commit());
        ahead.map(|peer| peer.level_ack).min().unwrap_or(u64::MAX)
    }

    /// Notes the leader's announcement, and commits the entries that are on both its disk and ours.
    pub(crate) fn commit_early(&mut self, announced: LogIndex) {
        self.announced = self.announced.max(announced);
        let on_both_disks = self.announced.min(self.log.durable());
        // An entry of another term isn't necessarily the leader's, and can be replaced even if a quorum has it.
        if self.log.matches(on_both_disks, self.term) {
            self.log.commit_to(on_both_disks);
        }
    }

    /// Takes the leader's answer to a read. If its index was only announced, we hold it back until that entry is
    /// committed, because a new leader may never fill that index.
    pub(crate) fn handle_read_response(&mut self, message: &Message) {
        let Ok(context) = message.entries[0].data[..].try_into() else {
            return;
        };
        let read = ReadState {
            context: u64::from_be_bytes(context),
            index: message.index,
        };
        if !self.config.shortcuts || message.commit == LogIndex::ZERO {
            self.read_states.push(read);
        } else if self.held_reads.len() < self.config.reads_max {
            self.held_reads.push(read);
            self.commit_early(message.commit);
        }
    }

    pub(crate) fn release_held_reads(&mut self) {
        let commit = self.log.commit();
        let ready = self.held_reads.extract_if(.., |read| read.index <= commit);
        self.read_states.extend(ready);
    }
}
