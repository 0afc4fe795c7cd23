//! The replication state that a leader keeps for each member: how far the raft logs agree, which messages are in
//! flight, and whether the member responds.
//!
//! The rules are those of go.etcd.io/raft/v3 tracker/progress.go and tracker/inflights.go.

use std::collections::VecDeque;

use types::{LogIndex, MemberId};

use crate::output::PeerState;

/// The state of one member. The leader has one for itself, too.
#[derive(Debug, Clone, Hash)]
pub(crate) struct Progress {
    pub(crate) id: MemberId,
    pub(crate) learner: bool,
    /// The last index up to which the member's log is known to be durable and to match the leader's.
    pub(crate) matched: LogIndex,
    /// The index of the next entry to send. Invariant: `matched < next`.
    pub(crate) next: LogIndex,
    /// The commit index that was sent last.
    sent_commit: LogIndex,
    pub(crate) state: PeerState,
    /// The index of the snapshot that is being sent; 0 outside of [`PeerState::Snapshot`].
    pub(crate) pending_snapshot: LogIndex,
    /// The index of the last snapshot that was sent. Entries after it may come from the WAL; see `catch_up`.
    pub(crate) catch_up_from: Option<LogIndex>,
    /// While a WAL read for this member is in progress, the index just before the first entry being read.
    pub(crate) reading_after: Option<LogIndex>,
    /// Whether the member has responded since the last check for a quorum.
    pub(crate) recent_active: bool,
    /// Whether further append messages are held back until the member responds.
    pub(crate) paused: bool,
    pub(crate) inflights: Inflights,
    /// The member's vote in the current election, if it has answered.
    pub(crate) vote: Option<bool>,
    /// The sequence number of the newest read request for which the member has confirmed our leadership in this term.
    pub(crate) read_ack: u64,
    /// Whether the member's last heartbeat response has asked for announcements. See `early_commit`.
    pub(crate) commits_early: bool,
    pub(crate) lag: Lag,
    /// The last entry that the member may commit as soon as it has synced it.
    pub(crate) announced: LogIndex,
    /// The newest read request after whose beginning the member had synced nothing beyond the leader's commit index.
    pub(crate) level_ack: u64,
}

/// How far a follower is behind. We time how long it takes to reach the end of the log, over and over.
#[derive(Debug, Clone, Hash, Default)]
pub(crate) struct Lag {
    pub(crate) goal: LogIndex,
    pub(crate) ticks: u32,
    pub(crate) previous_ticks: u32,
}

impl Progress {
    /// Creates the state for a new member. It starts out as active, so that the leader doesn't step down because of a
    /// member that hasn't had time to respond.
    pub(crate) fn new(id: MemberId, learner: bool, last_index: LogIndex, inflights: Inflights) -> Progress {
        Progress {
            id,
            learner,
            matched: LogIndex::ZERO,
            next: last_index.max(LogIndex(1)),
            sent_commit: LogIndex::ZERO,
            state: PeerState::Probe,
            pending_snapshot: LogIndex::ZERO,
            catch_up_from: None,
            reading_after: None,
            recent_active: true,
            paused: false,
            inflights,
            vote: None,
            read_ack: 0,
            commits_early: false,
            lag: Lag::default(),
            announced: LogIndex::ZERO,
            level_ack: 0,
        }
    }

    /// Resets the state for a new term or role, keeping only the member's ID and learner flag.
    pub(crate) fn reset(&mut self, last_index: LogIndex) {
        self.matched = LogIndex::ZERO;
        self.next = last_index + 1;
        self.sent_commit = LogIndex::ZERO;
        self.enter(PeerState::Probe);
        self.catch_up_from = None;
        self.reading_after = None;
        self.recent_active = false;
        self.vote = None;
        self.read_ack = 0;
        self.commits_early = false;
        self.lag = Lag::default();
        self.announced = LogIndex::ZERO;
        self.level_ack = 0;
    }

    fn enter(&mut self, state: PeerState) {
        self.paused = false;
        self.pending_snapshot = LogIndex::ZERO;
        self.state = state;
        self.inflights.clear();
    }

    /// Switches to the probe state, in which we send one append message at a time. If the member has just received a
    /// snapshot, probing starts after the snapshot's index.
    pub(crate) fn become_probe(&mut self) {
        let after_snapshot = self.pending_snapshot;
        self.enter(PeerState::Probe);
        self.next = (self.matched + 1).max(after_snapshot + 1);
        self.sent_commit = self.sent_commit.min(self.next - 1);
    }

    /// Switches to the replicate state, in which we send append messages without waiting for each response.
    pub(crate) fn become_replicate(&mut self) {
        self.enter(PeerState::Replicate);
        self.next = self.matched + 1;
    }

    /// Stops sending entries until the snapshot has arrived.
    pub(crate) fn become_snapshot(&mut self, index: LogIndex) {
        self.enter(PeerState::Snapshot);
        self.pending_snapshot = index;
        self.next = index + 1;
        self.sent_commit = index;
    }

    /// Records that an append message with `count` entries was sent.
    pub(crate) fn sent_entries(&mut self, count: u64, bytes: u64) {
        debug_assert!(
            self.state != PeerState::Snapshot,
            "no append is sent while a snapshot is on its way"
        );
        if self.state == PeerState::Replicate {
            if count > 0 {
                self.next += count;
                self.inflights.add(self.next - 1, bytes);
            }
            // When the window is full, no further message follows until a response arrives.
            self.paused = self.inflights.is_full();
        } else if count > 0 {
            self.paused = true;
        }
    }

    /// Whether sending the commit index `commit` now would let the member commit more of the entries that it was sent.
    pub(crate) fn can_bump_commit(&self, commit: LogIndex) -> bool {
        commit > self.sent_commit && self.sent_commit < self.next - 1
    }

    /// Records the commit index that was just sent to the member. It may be lower than the previously sent value,
    /// because a heartbeat's commit index is capped at the last entry that the member is known to have.
    pub(crate) fn sent_commit(&mut self, commit: LogIndex) {
        self.sent_commit = commit;
    }

    /// Records that the member's log matches the leader's up to `index`. Returns whether `matched` advanced.
    pub(crate) fn update(&mut self, index: LogIndex) -> bool {
        if index <= self.matched {
            return false;
        }
        self.matched = index;
        self.next = self.next.max(index + 1);
        self.paused = false;
        true
    }

    /// Moves `next` back after the member rejected the entries that follow `rejected`. `hint` is the last index at
    /// which the raft logs may agree. Returns false for an outdated rejection.
    pub(crate) fn decrease(&mut self, rejected: LogIndex, hint: LogIndex) -> bool {
        if self.state == PeerState::Replicate {
            if rejected <= self.matched {
                return false;
            }
            self.next = self.matched + 1;
            self.sent_commit = self.sent_commit.min(self.next - 1);
            return true;
        }
        // Only one message is in flight while probing. A rejection of any other index is outdated.
        if self.next - 1 != rejected {
            return false;
        }
        self.next = rejected.min(hint + 1).max(self.matched + 1);
        self.sent_commit = self.sent_commit.min(self.next - 1);
        self.paused = false;
        true
    }

    /// Whether sending entries to this member is currently paused.
    pub(crate) fn is_paused(&self) -> bool {
        self.state == PeerState::Snapshot || self.paused
    }
}

/// The in-flight append messages to one member: last index and size of each, oldest first.
#[derive(Debug, Clone, Hash)]
pub(crate) struct Inflights {
    window: VecDeque<(LogIndex, u64)>,
    bytes: u64,
    messages_max: usize,
    bytes_max: u64,
}

impl Inflights {
    pub(crate) fn new(messages_max: usize, bytes_max: u64) -> Inflights {
        Inflights {
            window: VecDeque::new(),
            bytes: 0,
            messages_max,
            bytes_max,
        }
    }

    pub(crate) fn add(&mut self, index: LogIndex, bytes: u64) {
        debug_assert!(!self.is_full(), "nothing is sent into a full window");
        self.window.push_back((index, bytes));
        self.bytes += bytes;
    }

    /// Removes the in-flight messages that end at or before `index`, because the member has acknowledged them.
    pub(crate) fn free_to(&mut self, index: LogIndex) {
        while let Some(&(last, bytes)) = self.window.front() {
            if last > index {
                break;
            }
            self.bytes -= bytes;
            self.window.pop_front();
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.window.len() >= self.messages_max || self.bytes >= self.bytes_max
    }

    pub(crate) fn len(&self) -> usize {
        self.window.len()
    }

    fn clear(&mut self) {
        self.window.clear();
        self.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use types::{LogIndex, MemberId};

    use super::{Inflights, Progress};
    use crate::output::PeerState;

    fn replicating(matched: u64) -> Progress {
        let mut progress = Progress::new(MemberId(2), false, LogIndex(10), Inflights::new(3, 100));
        progress.update(LogIndex(matched));
        progress.become_replicate();
        progress
    }

    #[test]
    fn the_window_is_bounded_by_messages_and_by_bytes() {
        let mut window = Inflights::new(3, 100);
        window.add(LogIndex(1), 10);
        window.add(LogIndex(2), 10);
        assert!(!window.is_full());
        window.add(LogIndex(5), 10);
        assert!(window.is_full());
        window.free_to(LogIndex(1));
        assert_eq!((window.len(), window.is_full()), (2, false));
        window.add(LogIndex(6), 80);
        window.free_to(LogIndex(4));
        assert_eq!((window.len(), window.is_full()), (2, false));
        window.add(LogIndex(7), 10);
        window.free_to(LogIndex(5));
        assert_eq!(window.len(), 2);
        window.add(LogIndex(8), 10);
        assert!(window.is_full(), "100 bytes are on their way");
        window.free_to(LogIndex(8));
        assert_eq!((window.len(), window.bytes), (0, 0));
    }

    #[test]
    fn a_full_window_pauses_until_it_is_freed() {
        let mut progress = replicating(5);
        for _ in 0..3 {
            assert!(!progress.is_paused());
            progress.sent_entries(1, 1);
        }
        assert!(progress.is_paused());
        assert_eq!(progress.next, LogIndex(9));
        progress.inflights.free_to(LogIndex(6));
        assert!(progress.update(LogIndex(6)));
        assert!(!progress.is_paused());
    }

    #[test]
    fn a_probe_sends_one_message_and_only_its_own_rejection_counts() {
        let mut progress = Progress::new(MemberId(2), false, LogIndex(10), Inflights::new(3, 100));
        assert_eq!(progress.next, LogIndex(10));
        progress.sent_entries(0, 0);
        assert!(!progress.is_paused(), "an empty probe does not pause");
        progress.sent_entries(2, 2);
        assert!(progress.is_paused());
        assert!(
            !progress.decrease(LogIndex(7), LogIndex(3)),
            "an answer to an older probe"
        );
        assert!(progress.decrease(LogIndex(9), LogIndex(3)));
        assert_eq!((progress.next, progress.is_paused()), (LogIndex(4), false));
        assert!(progress.decrease(LogIndex(3), LogIndex(9)));
        assert_eq!(progress.next, LogIndex(3), "the hint cannot move it forward");
    }

    #[test]
    fn a_rejection_in_a_stream_counts_only_beyond_what_matches() {
        let mut progress = replicating(5);
        progress.sent_entries(4, 4);
        assert!(!progress.decrease(LogIndex(5), LogIndex::ZERO));
        assert!(progress.decrease(LogIndex(9), LogIndex::ZERO));
        assert_eq!(progress.next, LogIndex(6));
    }

    #[test]
    fn probing_begins_after_a_snapshot_that_arrived() {
        let mut progress = replicating(5);
        progress.become_snapshot(LogIndex(20));
        assert!(progress.is_paused());
        assert_eq!(progress.next, LogIndex(21));
        progress.become_probe();
        assert_eq!((progress.state, progress.next), (PeerState::Probe, LogIndex(21)));
        progress.become_snapshot(LogIndex(30));
        progress.pending_snapshot = LogIndex::ZERO;
        progress.become_probe();
        assert_eq!(
            progress.next,
            LogIndex(6),
            "after a failed snapshot, probing starts where it was"
        );
    }

    #[test]
    fn the_same_commit_index_is_not_sent_twice() {
        let mut progress = replicating(5);
        progress.sent_entries(4, 4);
        assert!(progress.can_bump_commit(LogIndex(7)));
        progress.sent_commit(LogIndex(7));
        assert!(!progress.can_bump_commit(LogIndex(7)));
        assert!(progress.can_bump_commit(LogIndex(8)));
        progress.sent_commit(LogIndex(9));
        assert!(
            !progress.can_bump_commit(LogIndex(12)),
            "it cannot commit what it was not sent"
        );
    }
}
