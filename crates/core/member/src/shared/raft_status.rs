//! Leader, term and commit index, which all threads read without asking the raft stage.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use types::{LogIndex, MemberId, Term};

/// The state of raft. Only the raft stage writes it.
#[derive(Debug, Default)]
pub struct RaftStatus {
    term: AtomicU64,
    leader: AtomicU64,
    transfer_term: AtomicU64,
    committed: AtomicU64,
    committed_anywhere: AtomicU64,
    follower_ahead: AtomicU64,
    election_timeout_ms: AtomicU64,
    expects_leader: AtomicBool,
    read_gate: AtomicBool,
    learner: AtomicBool,
    stopped: AtomicBool,
    wal_full: AtomicBool,
    data_file_full: AtomicBool,
    wal_stalled: AtomicBool,
    data_file_stalled: AtomicBool,
}

impl RaftStatus {
    /// The current term.
    pub fn term(&self) -> Term {
        Term(self.term.load(Ordering::Acquire))
    }

    /// The member ID of the leader; 0 if none is known.
    pub fn leader(&self) -> MemberId {
        MemberId(self.leader.load(Ordering::Acquire))
    }

    /// Whether no leader is known, other than for the moment that it takes to replace one which we had until just now.
    pub fn is_leaderless(&self) -> bool {
        self.leader() == MemberId::NONE && !self.expects_leader.load(Ordering::Acquire)
    }

    pub(crate) fn set_expects_leader(&self, expects_leader: bool) {
        self.expects_leader.store(expects_leader, Ordering::Release);
    }

    /// The election timeout as it has recently been, which is longer than configured while WAL syncs are slow. A member
    /// notices within two such timeouts that it is cut off.
    pub fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.election_timeout_ms.load(Ordering::Acquire))
    }

    pub(crate) fn set_election_timeout(&self, timeout: Duration) {
        let ms = timeout.as_millis() as u64;
        self.election_timeout_ms.store(ms, Ordering::Release);
    }

    /// The latest term that began with a leadership transfer, as far as this member knows, or 0 if there is none.
    pub fn transfer_term(&self) -> Term {
        Term(self.transfer_term.load(Ordering::Acquire))
    }

    /// The commit index.
    pub fn committed(&self) -> LogIndex {
        LogIndex(self.committed.load(Ordering::Acquire))
    }

    /// Like [`RaftStatus::committed`], but on a leader, it includes what its followers may have committed before it.
    pub fn committed_anywhere(&self) -> LogIndex {
        LogIndex(self.committed_anywhere.load(Ordering::Acquire)).max(self.committed())
    }

    pub(crate) fn set_committed_anywhere(&self, index: LogIndex) {
        self.committed_anywhere.store(index.0, Ordering::Release);
    }

    /// Returns the index that a linearizable read must wait for, if no quorum needs to be asked. That is the case when
    /// this member is the only voter and has committed an entry in its own term.
    pub fn read_index(&self) -> Option<LogIndex> {
        self.read_gate.load(Ordering::Acquire).then(|| self.committed())
    }

    /// Whether this member is a learner.
    pub fn is_learner(&self) -> bool {
        self.learner.load(Ordering::Acquire)
    }

    /// Whether writes are refused because a disk is full.
    pub fn a_disk_is_full(&self) -> bool {
        self.wal_is_full() || self.data_file_full.load(Ordering::Acquire)
    }

    /// Whether the WAL disk is full.
    pub fn wal_is_full(&self) -> bool {
        self.wal_full.load(Ordering::Acquire)
    }

    /// Whether a WAL write or sync has been blocked for longer than a request may take.
    pub fn wal_is_stalled(&self) -> bool {
        self.wal_stalled.load(Ordering::Acquire)
    }

    /// Whether a commit of the data file has been in flight for longer than a request may take.
    pub fn data_file_is_stalled(&self) -> bool {
        self.data_file_stalled.load(Ordering::Acquire)
    }

    /// Whether the member has stopped acknowledging requests, because it is shutting down or has failed.
    pub fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    /// Records the current term and leader. Call this when either has changed.
    pub fn set_leader(&self, term: Term, leader: MemberId) {
        self.term.store(term.0, Ordering::Release);
        if self.leader.swap(leader.0, Ordering::AcqRel) != leader.0 {
            self.set_follower_ahead(None);
        }
    }

    /// A follower of this leader that has committed entries which the leader lacks.
    pub fn follower_ahead(&self) -> Option<MemberId> {
        Some(MemberId(self.follower_ahead.load(Ordering::Acquire))).filter(|id| *id != MemberId::NONE)
    }

    pub(crate) fn set_follower_ahead(&self, id: Option<MemberId>) {
        self.follower_ahead
            .store(id.map_or(0, |id| id.0), Ordering::Release);
    }

    /// Records that `term` was started by a leadership transfer.
    pub fn set_transfer_term(&self, term: Term) {
        self.transfer_term.fetch_max(term.0, Ordering::AcqRel);
    }

    /// Sets whether [`RaftStatus::read_index`] may answer without a quorum.
    pub fn set_read_gate(&self, open: bool) {
        self.read_gate.store(open, Ordering::Release);
    }

    /// Sets the commit index. Call this before passing the entries to the apply stage, so that a read that follows an
    /// acknowledged write always sees that write's index.
    pub fn set_committed(&self, index: LogIndex) {
        self.committed.store(index.0, Ordering::Release);
    }

    /// Records whether this member is a learner.
    pub fn set_learner(&self, learner: bool) {
        self.learner.store(learner, Ordering::Release);
    }

    /// Records whether the WAL's disk and the data file's disk are full.
    pub fn set_full_disks(&self, wal: bool, data_file: bool) {
        self.wal_full.store(wal, Ordering::Release);
        self.data_file_full.store(data_file, Ordering::Release);
    }

    /// Records whether a WAL write or sync is blocked.
    pub fn set_wal_stalled(&self, stuck: bool) {
        self.wal_stalled.store(stuck, Ordering::Release);
    }

    /// Records whether a commit of the data file is blocked.
    pub fn set_data_file_stalled(&self, stalled: bool) {
        self.data_file_stalled.store(stalled, Ordering::Release);
    }

    /// Marks the member as stopped. It acknowledges no requests from now on.
    pub fn set_stopped(&self) {
        self.stopped.store(true, Ordering::Release);
    }
}
