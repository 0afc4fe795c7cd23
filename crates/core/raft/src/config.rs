//! The settings of a member, and the state that it restores from its disk.

use types::{LogIndex, MemberId, Term};

use crate::error::{Error, Fatal};
use crate::message::{ConfState, Entry, EntryKind, HardState};

/// The highest term or index accepted from a peer. It leaves enough headroom that adding such numbers can't overflow.
pub(crate) const NUMBER_MAX: u64 = u64::MAX >> 2;

/// A member's Raft settings. [`Config::new`] returns etcd's defaults.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Config {
    /// The ID of this member; never [`MemberId::NONE`].
    pub id: MemberId,
    /// The election timeout in ticks. If this is `n`, a member campaigns after a random number of ticks without a
    /// leader, between `n` and `2n - 1`.
    pub election_ticks: u32,
    /// The number of ticks between two heartbeats of a leader; less than `election_ticks`.
    pub heartbeat_ticks: u32,
    /// Whether a member asks for pre-votes first, so that it does not disturb a working cluster with a new term.
    pub pre_vote: bool,
    /// Whether a leader steps down if it has not heard from a quorum for an election timeout. Members then also refuse
    /// to vote while they hear from a leader.
    pub check_quorum: bool,
    /// The seed for the jitter of election timeouts. Members should have different seeds.
    pub seed: u64,
    /// The maximum size of the entries in one append message. One entry may exceed it.
    pub message_bytes_max: u64,
    /// The maximum size of the committed entries in one [`crate::Output`]. One entry may exceed it.
    pub committed_bytes_max: u64,
    /// The maximum number of in-flight append messages to one follower.
    pub inflight_messages_max: usize,
    /// The maximum size of the in-flight entries to one follower; at least `message_bytes_max`.
    pub inflight_bytes_max: u64,
    /// The maximum total size of uncommitted proposals. The leader drops proposals beyond it.
    pub uncommitted_bytes_max: u64,
    /// The maximum number of waiting read requests. The leader drops requests beyond it.
    pub reads_max: usize,
    /// Whether to take the [shortcuts](crate#shortcuts) that etcd's library doesn't know. Members with different settings
    /// can share a cluster.
    pub shortcuts: bool,
}

impl Config {
    /// The settings of etcd: election after 10 ticks, heartbeat on each tick, pre-vote, check-quorum, 1 MiB per
    /// message, 512 in-flight messages, and no limit for uncommitted proposals (server/etcdserver/bootstrap.go,
    /// raftConfig).
    pub fn new(id: MemberId, seed: u64) -> Config {
        Config {
            id,
            election_ticks: 10,
            heartbeat_ticks: 1,
            pre_vote: true,
            check_quorum: true,
            seed,
            message_bytes_max: 1 << 20,
            committed_bytes_max: 1 << 20,
            inflight_messages_max: 512,
            inflight_bytes_max: u64::MAX,
            uncommitted_bytes_max: u64::MAX,
            reads_max: 1 << 16,
            shortcuts: false,
        }
    }

    /// Rejects settings that contradict each other.
    pub(crate) fn validate(&self) -> Result<(), Error> {
        let refuse = |what| Err(Error::Config(what));
        if self.id == MemberId::NONE {
            return refuse("the id must not be 0");
        }
        if self.heartbeat_ticks == 0 {
            return refuse("heartbeat_ticks must not be 0");
        }
        if self.election_ticks <= self.heartbeat_ticks {
            return refuse("election_ticks must be greater than heartbeat_ticks");
        }
        if self.election_ticks > ELECTION_TICKS_MAX {
            return refuse("election_ticks is too large");
        }
        if self.inflight_messages_max == 0 {
            return refuse("inflight_messages_max must not be 0");
        }
        if self.inflight_bytes_max < self.message_bytes_max {
            return refuse("inflight_bytes_max must not be less than message_bytes_max");
        }
        if self.reads_max == 0 {
            return refuse("reads_max must not be 0");
        }
        Ok(())
    }
}

/// The longest allowed election timeout, in ticks. With a tick of one millisecond, this is one day. The limit keeps
/// tick arithmetic from overflowing.
const ELECTION_TICKS_MAX: u32 = 86_400_000;

/// The state that a member finds on its disk when it starts. All fields are zero for a member that joins a running
/// cluster.
///
/// Both of etcd's ways to restart a member are supported:
///
/// - etcd 3.5 and 3.6 start from the snapshot, so `conf_state` is the snapshot's membership and `applied` is its index.
///   All later committed entries are delivered again, and the caller passes each membership change to
///   [`crate::Raft::apply_conf_change`].
/// - etcd 3.7 starts from the data file, so `conf_state` is the membership at the consistent index and `applied` is
///   that index. `applied` may also be the snapshot's index, in which case the caller must only pass on the membership
///   changes after the consistent index.
///
/// This type can also describe a new cluster, as an alternative to [`crate::Raft::bootstrap`]. Entries 1 to n add the
/// members in term 1, `hard_state` has term 1, no vote and commit index n, `conf_state` has the n voters, and `applied`
/// is n.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Restored {
    /// The term, vote and commit index. A crash may have left the commit index or the term too low, so both are
    /// corrected on startup.
    ///
    /// The commit index is raised to `applied` and to the snapshot's index, since applied entries must be committed. It
    /// can lag because the WAL isn't synced when only the commit index changes.
    ///
    /// The term is raised to the last entry's term, since a crash can keep a write's entries but lose its hard state.
    /// The member can't have sent a vote in that term, because votes are only sent after the hard state is synced.
    pub hard_state: HardState,
    /// The membership at the point from which the member restarts: either the snapshot, or the last entry applied to
    /// the data file.
    pub conf_state: ConfState,
    /// The index of the snapshot. `entries` starts right after it.
    pub snapshot_index: LogIndex,
    /// The term of the entry at `snapshot_index`.
    pub snapshot_term: Term,
    /// The entries after the snapshot, without a gap. All of them are durable.
    pub entries: Vec<Entry>,
    /// The index of the last applied entry. Only later entries are delivered as committed. If this is below
    /// `snapshot_index`, we use `snapshot_index` instead.
    pub applied: LogIndex,
}

impl Restored {
    /// Rejects a state that no member can have written.
    pub(crate) fn validate(&self) -> Result<(), Error> {
        let refuse = |what: String| Err(Error::Restore(what));
        if self.conf_state.is_joint() {
            return Err(Fatal::JointConsensus {
                index: self.snapshot_index,
            }
            .into());
        }
        let mut index = self.snapshot_index;
        let mut term = self.snapshot_term;
        for entry in &self.entries {
            if index.checked_add(1) != Some(entry.index) {
                return refuse(format!("entry {} follows entry {index}", entry.index));
            }
            if entry.term < term {
                return refuse(format!(
                    "the term falls from {term} to {} at entry {}",
                    entry.term, entry.index
                ));
            }
            if entry.kind == EntryKind::ConfChangeV2 {
                return Err(Fatal::JointConsensus { index: entry.index }.into());
            }
            (index, term) = (entry.index, entry.term);
        }
        // Indexes and terms from peers are limited to `NUMBER_MAX`, but the log can keep growing from there. We
        // therefore accept up to twice that limit from our own disk.
        let term = term.max(self.hard_state.term);
        if index.0.max(term.0) > NUMBER_MAX * 2 {
            return refuse(format!("entry {index} or term {term} is out of range"));
        }
        if self.hard_state.commit > index {
            return refuse(format!(
                "commit {} is beyond the last entry {index}",
                self.hard_state.commit
            ));
        }
        if self.applied > index {
            return refuse(format!(
                "applied {} is beyond the last entry {index}",
                self.applied
            ));
        }
        Ok(())
    }
}
