//! The struct [`Raft`] with its public methods. The rules behind them are in `election`, `replication`, `read_index`,
//! `membership` and `step`.

use bytes::Bytes;
use types::{LogIndex, MemberId, Term};

use crate::config::{Config, Restored};
use crate::error::{Dropped, Error};
use crate::jitter::Jitter;
use crate::log::Log;
use crate::message::{ConfState, Entry, EntryKind, HardState, Message, MessageKind};
use crate::output::{CatchUpRead, Outgoing, Output, PeerStatus, ReadState, Role, SoftState, Status};
use crate::progress::{Inflights, Progress};
use crate::read_queue::ReadQueue;

/// The state of a follower that has evidence that its leader is down. A message from the leader ends it.
#[derive(Debug, Clone, Hash, Default)]
pub(crate) struct Vacancy {
    /// The member whose early pre-vote we have granted since the last tick. Meanwhile we don't stand ourselves.
    pub(crate) backed: Option<MemberId>,
    /// For this many more ticks, the member that we have backed may ask for our real vote, so we ignore the leader.
    pub(crate) promised_ticks: u8,
    /// Whether the leader has been heard again, so that only the promise is left.
    pub(crate) is_ending: bool,
}

/// The consensus state of one member. The [crate documentation](crate) lists the duties of the caller.
///
/// You can make several calls before one [`Raft::poll`], and their changes will share one WAL write. No call blocks.
#[derive(Debug, Clone, Hash)]
pub struct Raft {
    pub(crate) config: Config,
    pub(crate) term: Term,
    pub(crate) vote: MemberId,
    /// The term of the last durable hard state. A member may only lead once this has caught up with `term`.
    pub(crate) durable_term: Term,
    pub(crate) leader: MemberId,
    pub(crate) role: Role,
    pub(crate) log: Log,
    /// The members, sorted by ID. Those that are not learners are voters.
    pub(crate) peers: Vec<Progress>,
    /// The index of the last snapshot received from a leader, which replaced the membership. Membership changes up to
    /// this index are ignored.
    pub(crate) members_index: LogIndex,

    /// The number of ticks since the last election timeout, or since the last message from the leader.
    pub(crate) election_elapsed: u32,
    pub(crate) heartbeat_elapsed: u32,
    /// The election timeout with its jitter. Drawn again with each change of role or term.
    pub(crate) election_timeout: u32,
    jitter: Jitter,
    /// Set on a follower that has evidence that its leader is down.
    pub(crate) vacancy: Option<Vacancy>,
    /// The highest index that this follower has acknowledged to its current leader.
    pub(crate) acknowledged: LogIndex,
    /// The highest commit index in the current leader's appends.
    pub(crate) told_commit: LogIndex,
    /// The last entry that this follower's leader has announced as synced.
    pub(crate) announced: LogIndex,
    /// Whether this follower's leader has offered to bind proposals to its term.
    pub(crate) binds: bool,
    /// The answers to this follower's reads whose index isn't committed yet.
    pub(crate) held_reads: Vec<ReadState>,

    pub(crate) is_announcing: bool,
    pub(crate) is_disk_slow: bool,
    /// The member that leadership is being transferred to.
    pub(crate) transferee: MemberId,
    /// An upper bound on the index of the last membership change in the log. The leader accepts no new membership
    /// change until this index has been applied.
    pub(crate) pending_conf_index: LogIndex,
    /// The total size of the uncommitted proposals that this leader has accepted in its term.
    pub(crate) uncommitted_bytes: u64,
    pub(crate) reads: ReadQueue,
    /// A reusable buffer that saves [`Raft::reached`] from allocating.
    pub(crate) scratch: Vec<u64>,

    /// Outgoing messages, each with a flag that says whether it must be held back until the WAL is synced (see
    /// [`Raft::send_durably`]).
    pub(crate) messages: Vec<(Message, bool)>,
    pub(crate) read_states: Vec<ReadState>,
    /// Whether the caller supports catch-up reads, which fetch entries from the WAL for a follower that lags behind.
    pub(crate) catch_up_enabled: bool,
    /// The catch-up reads that the caller has not taken yet.
    pub(crate) catch_up_reads: Vec<CatchUpRead>,
    /// The states last reported by `poll`, for detecting changes.
    reported_hard_state: HardState,
    reported_soft_state: SoftState,
}

impl Raft {
    /// Starts a member from the state on its disk. It is a follower without a leader.
    pub fn new(config: Config, restored: Restored) -> Result<Raft, Error> {
        config.validate()?;
        restored.validate()?;
        let Restored {
            hard_state,
            conf_state,
            snapshot_index,
            snapshot_term,
            entries,
            applied,
        } = restored;
        let applied = applied.max(snapshot_index);
        let commit = hard_state.commit.max(applied);
        let last_term = entries.last().map_or(snapshot_term, |entry| entry.term);
        let (term, vote) = if hard_state.term < last_term {
            (last_term, MemberId::NONE)
        } else {
            (hard_state.term, hard_state.vote)
        };
        let mut raft = Raft {
            term,
            vote,
            durable_term: hard_state.term,
            leader: MemberId::NONE,
            role: Role::Follower,
            log: Log::new((snapshot_index, snapshot_term), entries, commit, applied),
            peers: Vec::new(),
            members_index: LogIndex::ZERO,
            election_elapsed: 0,
            heartbeat_elapsed: 0,
            election_timeout: 0,
            jitter: Jitter::new(config.seed),
            vacancy: None,
            acknowledged: LogIndex::ZERO,
            told_commit: LogIndex::ZERO,
            announced: LogIndex::ZERO,
            binds: false,
            held_reads: Vec::new(),
            is_announcing: config.shortcuts,
            is_disk_slow: false,
            transferee: MemberId::NONE,
            pending_conf_index: LogIndex::ZERO,
            uncommitted_bytes: 0,
            reads: ReadQueue::default(),
            scratch: Vec::new(),
            messages: Vec::new(),
            read_states: Vec::new(),
            catch_up_enabled: false,
            catch_up_reads: Vec::new(),
            reported_hard_state: hard_state,
            reported_soft_state: SoftState::default(),
            config,
        };
        raft.restore_members(&conf_state);
        raft.become_follower(raft.term, MemberId::NONE);
        raft.check();
        Ok(raft)
    }

    /// Starts a member of a new cluster. `members` has the ID and the encoded membership change of each member.
    ///
    /// The log starts with these changes as committed entries of term 1, and they take effect in the core at once (go:
    /// bootstrap.go). The first [`Output`] asks the caller to persist them. They are also delivered as committed
    /// entries, and passing them to [`Raft::apply_conf_change`] again is harmless. [`Raft::campaign`] only works once
    /// they have been applied.
    pub fn bootstrap(config: Config, members: Vec<(MemberId, Bytes)>) -> Result<Raft, Error> {
        if members.is_empty() {
            return Err(Error::Config("a cluster begins with at least one member"));
        }
        let mut raft = Raft::new(config, Restored::default())?;
        let mut conf_state = ConfState::default();
        raft.become_follower(Term(1), MemberId::NONE);
        for (position, (id, data)) in members.into_iter().enumerate() {
            if id == MemberId::NONE || conf_state.voters.contains(&id) {
                return Err(Error::Config("the first members need ids of their own"));
            }
            conf_state.voters.push(id);
            raft.log.append(Entry {
                kind: EntryKind::ConfChange,
                term: Term(1),
                index: LogIndex(position as u64 + 1),
                data,
            });
        }
        raft.log.commit_to(raft.log.last());
        raft.restore_members(&conf_state);
        raft.check();
        Ok(raft)
    }

    /// Reports that one tick has passed.
    pub fn tick(&mut self) {
        match self.role {
            Role::Leader => self.tick_leader(),
            _ => self.tick_election(),
        }
        self.tick_without_timeout();
    }

    /// Reports a tick that doesn't count towards the election timeout. A leader still sends its heartbeats, but comes no
    /// closer to stepping down, and any other member comes no closer to a campaign.
    pub fn tick_without_timeout(&mut self) {
        match self.role {
            Role::Leader => self.tick_heartbeat(),
            _ => self.tick_vacancy(),
        }
        self.check();
    }

    /// Brings the next election closer, as if a member without a leader had already waited for all but two ticks of the
    /// shortest election timeout. Those two ticks give an existing leader the time to send a heartbeat.
    pub fn hasten_election(&mut self) {
        if self.leader == MemberId::NONE {
            let ticks = self.config.election_ticks.saturating_sub(2);
            self.election_elapsed = self.election_elapsed.saturating_add(ticks);
        }
    }

    /// Handles a message from another member. If it returns an error that is not fatal (see [`Error::is_fatal`]), the
    /// message was ignored.
    pub fn step(&mut self, message: Message) -> Result<(), Error> {
        let result = self.handle(message);
        self.check();
        result
    }

    /// Starts an election without waiting for the election timeout. A lone voter becomes leader as soon as its vote is
    /// durable. Does nothing on a leader or a learner, or while any committed membership change is still waiting to be
    /// applied.
    pub fn campaign(&mut self) {
        self.hup(false);
        self.check();
    }

    /// Proposes one entry for each payload, in order and as a single batch. A follower forwards them to the leader.
    /// Success doesn't guarantee a commit, because the entries can be lost if the leader fails.
    pub fn propose(&mut self, data: Vec<Bytes>) -> Result<(), Dropped> {
        if data.is_empty() {
            return Ok(());
        }
        let entries = data
            .into_iter()
            .map(|data| Entry {
                data,
                ..Entry::default()
            })
            .collect();
        let result = self.handle_propose(self.config.id, entries);
        self.check();
        result
    }

    /// Proposes an encoded membership change. As in Go, the leader replaces it with an empty entry if an earlier change
    /// hasn't been applied yet.
    pub fn propose_conf_change(&mut self, data: Bytes) -> Result<(), Dropped> {
        let entry = Entry {
            kind: EntryKind::ConfChange,
            data,
            ..Entry::default()
        };
        let result = self.handle_propose(self.config.id, vec![entry]);
        self.check();
        result
    }

    /// Requests the read index for a linearizable read. The answer is a [`ReadState`] with the same context. If a
    /// message is lost or the leader fails, no answer arrives, and the caller should retry with a new context.
    pub fn read_index(&mut self, context: u64) -> Result<(), Dropped> {
        let result = self.handle_read_index(self.config.id, Bytes::copy_from_slice(&context.to_be_bytes()));
        self.check();
        result
    }

    /// A shortcut for linearizable reads in a single-voter cluster. Returns the commit index if this member is the
    /// leader and only voter, and has committed an entry in its term. If it returns `None`, use [`Raft::read_index`].
    pub fn lone_commit(&self) -> Option<LogIndex> {
        (self.role == Role::Leader && self.is_lone_voter() && self.has_committed_in_term())
            .then(|| self.log.commit())
    }

    /// Reports that the WAL write numbered `write` ([`Output::write`]) and all earlier writes are durable.
    pub fn persisted(&mut self, write: u64) {
        if let Some(term) = self.log.persisted(write) {
            self.durable_term = term;
            match self.role {
                Role::Leader => self.acknowledge_own_log(),
                Role::Candidate => self.acknowledge_own_vote(),
                Role::Follower => self.commit_early(self.announced),
                Role::PreCandidate => {}
            }
        }
        self.check();
    }

    /// Reports that the application has applied all entries up to this index.
    pub fn applied(&mut self, index: LogIndex) {
        self.log.applied_to(index);
        self.check();
    }

    /// Reports that the application has installed the snapshot with this index ([`Output::snapshot`]).
    pub fn snapshot_installed(&mut self, index: LogIndex) {
        self.log.installed(index);
        self.check();
    }

    /// Drops entries up to this index from memory, keeping any that aren't both applied and durable. Returns the index
    /// just before the first remaining entry.
    pub fn compact(&mut self, index: LogIndex) -> LogIndex {
        let base = self.log.compact(index);
        self.check();
        base
    }

    /// Takes the pending work, if there is any.
    pub fn poll(&mut self) -> Option<Output> {
        self.release_held_reads();
        // A lone voter must persist entries before applying them, because no other member could restore them after a
        // crash.
        let own_disk = self.is_lone_voter();
        let hard_state = self.hard_state();
        let soft_state = self.soft_state();
        let idle = self.messages.is_empty()
            && self.read_states.is_empty()
            && hard_state == self.reported_hard_state
            && soft_state == self.reported_soft_state
            && !self.log.has_unpersisted()
            && !self.log.has_committed(own_disk);
        if idle {
            return None;
        }
        let (snapshot, entries) = self.log.take_unpersisted();
        let before = std::mem::replace(&mut self.reported_hard_state, hard_state);
        check_successor(before, hard_state);
        let must_sync = snapshot.is_some()
            || !entries.is_empty()
            || (hard_state.term, hard_state.vote) != (before.term, before.vote);
        let write = must_sync.then(|| self.log.begin_write(hard_state.term));
        let after = self.log.unfinished_write();
        let messages = std::mem::take(&mut self.messages)
            .into_iter()
            .map(|(message, waits)| Outgoing {
                message,
                after: if waits { after } else { 0 },
            })
            .collect();
        let output = Output {
            write,
            snapshot,
            entries,
            hard_state: (hard_state != before).then_some(hard_state),
            messages,
            committed: self.log.take_committed(own_disk, self.config.committed_bytes_max),
            read_states: std::mem::take(&mut self.read_states),
            soft_state: (soft_state != self.reported_soft_state).then_some(soft_state),
        };
        self.reported_soft_state = soft_state;
        self.check();
        Some(output)
    }

    /// The ID of this member.
    pub fn id(&self) -> MemberId {
        self.config.id
    }

    /// The current term.
    pub fn term(&self) -> Term {
        self.term
    }

    /// The leader that this member knows, and its own role.
    pub fn soft_state(&self) -> SoftState {
        SoftState {
            leader: self.leader,
            role: self.role,
        }
    }

    /// The member that this leader is handing over to, or [`MemberId::NONE`].
    pub fn transferee(&self) -> MemberId {
        self.transferee
    }

    /// Term, vote and commit index.
    pub fn hard_state(&self) -> HardState {
        HardState {
            term: self.term,
            vote: self.vote,
            commit: self.log.commit(),
        }
    }

    /// The commit index.
    pub fn commit_index(&self) -> LogIndex {
        self.log.commit()
    }

    /// The applied index.
    pub fn applied_index(&self) -> LogIndex {
        self.log.applied()
    }

    /// The index of the last entry that is durable on this member's disk.
    pub fn durable_index(&self) -> LogIndex {
        self.log.durable()
    }

    /// The index of the first entry in memory: the one after the last compaction or snapshot.
    pub fn first_index(&self) -> LogIndex {
        self.log.first()
    }

    /// The index of the last entry.
    pub fn last_index(&self) -> LogIndex {
        self.log.last()
    }

    /// The term of an entry. It is only known for the entries in memory and the entry just before them.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.log.term(index)
    }

    /// The entries in memory from `from` on: as many as fit into `bytes_max`, but at least one.
    pub fn entries(&self, from: LogIndex, bytes_max: u64) -> Vec<Entry> {
        self.log.from(from.max(self.log.first()), bytes_max)
    }

    /// The current membership.
    pub fn conf_state(&self) -> ConfState {
        let ids = |learner| {
            self.peers
                .iter()
                .filter(|peer| peer.learner == learner)
                .map(|peer| peer.id)
                .collect()
        };
        ConfState {
            voters: ids(false),
            learners: ids(true),
            ..ConfState::default()
        }
    }

    /// Whether this member is a learner.
    pub fn is_learner(&self) -> bool {
        self.peer(self.config.id).is_some_and(|peer| peer.learner)
    }

    /// The only term in which the data that [`Raft::propose`] accepts now can be appended, if there is such a guarantee.
    ///
    /// A leader appends it at once. A follower can *bind* it to the current term if the leader has set `reject` in its
    /// heartbeats, and so promised to drop a bound proposal in any other term. Membership changes are never bound.
    pub fn binding_term(&self) -> Option<Term> {
        (self.role == Role::Leader || self.binds).then_some(self.term)
    }

    /// The status of this member and, on a leader, of the others.
    pub fn status(&self) -> Status {
        let peers = self.peers.iter().map(|peer| PeerStatus {
            id: peer.id,
            learner: peer.learner,
            matched: peer.matched,
            next: peer.next,
            state: peer.state,
            recent_active: peer.recent_active,
            paused: peer.is_paused(),
            pending_snapshot: peer.pending_snapshot,
            inflight_messages: peer.inflights.len(),
        });
        Status {
            id: self.config.id,
            hard_state: self.hard_state(),
            soft_state: self.soft_state(),
            applied: self.log.applied(),
            last_index: self.log.last(),
            transferee: self.transferee,
            election_timeout: self.election_timeout,
            peers: peers.collect(),
        }
    }

    pub(crate) fn peer(&self, id: MemberId) -> Option<&Progress> {
        self.position(id).map(|position| &self.peers[position])
    }

    /// The position of a member in `peers`.
    pub(crate) fn position(&self, id: MemberId) -> Option<usize> {
        self.peers.binary_search_by_key(&id, |peer| peer.id).ok()
    }

    pub(crate) fn new_progress(&self, id: MemberId, learner: bool) -> Progress {
        // Entries in flight stay in the leader's memory, and nothing waits for a read replica, so it gets less.
        const REPLICA_INFLIGHT_BYTES_MAX: u64 = 32 << 20;
        let bytes_max = match id.is_replica() {
            true => self.config.inflight_bytes_max.min(REPLICA_INFLIGHT_BYTES_MAX),
            false => self.config.inflight_bytes_max,
        };
        let inflights = Inflights::new(self.config.inflight_messages_max, bytes_max);
        Progress::new(id, learner, self.log.last(), inflights)
    }

    /// Whether this member is the lone voter of the cluster.
    pub fn is_lone_voter(&self) -> bool {
        let mut voters = self.peers.iter().filter(|peer| !peer.learner);
        voters.next().is_some_and(|peer| peer.id == self.config.id) && voters.next().is_none()
    }

    /// The highest value that a quorum of voters has reached, where `number` gives each voter's value. For example,
    /// this finds the highest index that a quorum has stored.
    pub(crate) fn reached(&mut self, number: impl Fn(&Progress) -> u64) -> u64 {
        self.scratch
            .extend(self.peers.iter().filter(|peer| !peer.learner).map(number));
        let reached = crate::quorum::reached(&mut self.scratch);
        self.scratch.clear();
        reached
    }

    /// Whether this member and `other` alone are a quorum.
    pub(crate) fn is_quorum_with(&mut self, other: MemberId) -> bool {
        let pair = [self.config.id, other];
        self.reached(|peer| pair.contains(&peer.id).into()) == 1
    }

    /// Picks a new random election timeout between n and 2n - 1 ticks, where n is `config.election_ticks`.
    pub(crate) fn draw_election_timeout(&mut self) {
        self.election_timeout = self.config.election_ticks + self.jitter.below(self.config.election_ticks);
    }

    /// Sends a message without waiting for this member's disk.
    ///
    /// This is safe for a leader's appends, because the leader's own copy only counts towards the quorum once it is
    /// durable. It is also safe for heartbeat responses, which promise nothing that a restart could break.
    pub(crate) fn send(&mut self, message: Message) {
        debug_assert_ne!(message.to, self.config.id, "a member sends no message to itself");
        self.messages.push((message, false));
    }

    /// Sends a message once all changes so far to the log, the term and the vote are durable. This is required for
    /// messages that promise that entries are stored or that this member has voted. Pre-votes and refusals promise
    /// nothing, but are treated the same way. Changes to the commit index alone are never waited for.
    ///
    /// A vote request also makes a promise: "I vote for myself in this term". Go's asynchronous mode sends it at once,
    /// which lets a member lead the same term twice:
    ///
    /// 1. The candidate asks for votes in term 5 and is elected, before its own vote is durable.
    /// 2. It appends entries in term 5 and sends them to some of the others.
    /// 3. It crashes, and restarts without knowing of term 5.
    /// 4. It campaigns in term 5 again and wins. Its raft log now has other entries for the same indexes and the same
    ///    term.
    ///
    /// etcd isn't affected, because it doesn't use that mode and always writes before sending.
    pub(crate) fn send_durably(&mut self, message: Message) {
        debug_assert_ne!(message.to, self.config.id, "a member sends no message to itself");
        self.messages.push((message, true));
    }

    /// Creates a message from this member, with its current term.
    pub(crate) fn message(&self, kind: MessageKind, to: MemberId) -> Message {
        Message::new(kind, to, self.config.id, self.term)
    }

    /// Checks the invariants that hold between any two calls. Those that protect data are cheap, so they are also
    /// checked in release builds. The rest are only checked in debug builds.
    pub(crate) fn check(&self) {
        self.log.check();
        let term = self.term;
        let durable_term = self.durable_term;
        let last_term = self.log.last_term();
        invariant!(
            durable_term <= term && last_term <= term,
            "term {term} is older than the term on disk ({durable_term}) or that of the last entry ({last_term})"
        );
        invariant!(
            self.role != Role::Leader || durable_term == term,
            "the member leads in term {term}, but only term {durable_term} is on its disk"
        );
        if cfg!(debug_assertions) {
            self.check_members();
        }
    }

    /// Runs in debug builds only.
    fn check_members(&self) {
        assert!(
            self.peers.is_sorted_by(|a, b| a.id < b.id),
            "members are sorted and differ"
        );
        assert!(
            self.vacancy.is_none() || self.role == Role::Follower,
            "only a follower has evidence about its leader"
        );
        match self.role {
            Role::Leader => {
                assert_eq!(self.leader, self.config.id, "a leader follows itself");
                for peer in &self.peers {
                    assert!(
                        peer.matched < peer.next,
                        "matched {} next {}",
                        peer.matched,
                        peer.next
                    );
                    assert!(
                        peer.matched <= self.log.last(),
                        "{:x} matches what is not there",
                        peer.id
                    );
                }
            }
            Role::Candidate => assert_eq!(self.vote, self.config.id, "a candidate votes for itself"),
            Role::PreCandidate => assert_eq!(self.leader, MemberId::NONE, "a pre-candidate has no leader"),
            Role::Follower => assert_ne!(self.leader, self.config.id, "a follower does not follow itself"),
        }
    }
}

/// Asserts that a new hard state is a valid successor: the term and commit index must not decrease, and a vote must not
/// change within a term.
fn check_successor(before: HardState, after: HardState) {
    let keeps_vote = before.vote == MemberId::NONE || before.vote == after.vote || before.term < after.term;
    invariant!(
        before.term <= after.term && before.commit <= after.commit && keeps_vote,
        "the hard state {before:?} must not be followed by {after:?}"
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariant::tests::check_panics;

    #[test]
    fn a_hard_state_that_goes_back_stops_the_member() {
        let hard_state = |term, vote, commit| HardState {
            term: Term(term),
            vote: MemberId(vote),
            commit: LogIndex(commit),
        };
        let before = hard_state(5, 1, 7);
        for after in [before, hard_state(5, 1, 8), hard_state(6, 2, 7)] {
            check_successor(before, after);
        }
        for after in [hard_state(4, 1, 7), hard_state(5, 1, 6), hard_state(5, 2, 7)] {
            check_panics(|| check_successor(before, after), "the hard state");
        }
        let mut raft = Raft::new(Config::new(MemberId(1), 7), Restored::default()).unwrap();
        raft.reported_hard_state = before;
        check_panics(|| drop(raft.poll()), "the hard state");
    }

    #[test]
    fn a_term_that_is_not_on_disk_stops_the_member() {
        let check = |break_rule: fn(&mut Raft), expected| {
            let mut raft = Raft::new(Config::new(MemberId(1), 7), Restored::default()).unwrap();
            break_rule(&mut raft);
            check_panics(|| raft.check(), expected);
        };
        check(|raft| raft.durable_term = Term(1), "term 0 is older");
        check(
            |raft| {
                raft.log.append(Entry {
                    term: Term(1),
                    index: LogIndex(1),
                    ..Entry::default()
                });
            },
            "term 0 is older",
        );
        check(
            |raft| {
                raft.term = Term(1);
                raft.role = Role::Leader;
            },
            "leads in term 1",
        );
    }
}
