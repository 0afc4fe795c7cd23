//! The raft stage, which drives the Raft core. It takes proposals, ticks and peer messages, and produces entries for
//! the WAL stage to save, committed entries for the apply stage, and messages for peers. It never does I/O, so a slow
//! disk cannot delay heartbeats or elections.
//!
//! The stage also applies backpressure by refusing proposals when a disk is full or too much data is waiting in memory.
//! Its submodules batch and queue proposals, move leadership away from a failing disk, and warn about stalls.

pub(crate) mod catch_up_reader;
mod election_clock;
mod fenced;
mod gathering;
pub(crate) mod heartbeats;
pub(crate) mod inflight_writes;
mod leadership_transfer;
mod proposal_queue;
mod replica_gate;
mod returns;
mod silence;
mod unapplied;
mod uncommitted;
mod wal_holds;
mod warnings;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use api::error::{self, Status};
use api::raftpb;
use bytes::Bytes;
use failpoint::failpoint;
use gocompat::log::{Level, LogLine};
use prost::Message;
use raft::{EntryKind, Raft};
use types::{LogIndex, MemberId, Term};

use crate::config::Config;
use crate::convert::{wal_entry, wal_hard_state};
use crate::error::Fatal;
use crate::leader_check::{Guard, Verdict};
use crate::message::{
    CommittedBatch, FrontendEvent, FullDisk, Leadership, RaftRequest, SaveBatch, ToApply, ToFront, ToRaft,
    ToWal,
};
use crate::peer;
use crate::raft_extensions;
use crate::raft_stage::catch_up_reader::CatchUpReader;
use crate::raft_stage::heartbeats::Heartbeats;
use crate::raft_stage::inflight_writes::InflightWrites;
use crate::router::{Job, JobKind, Router, fail};
use crate::shared::Shared;

use election_clock::ElectionClock;
use gathering::{Gathering, LeaderLog};
use leadership_transfer::{DiskFullTransfer, Removal};
use proposal_queue::{ProposalQueue, Target};
use replica_gate::ReplicaGate;
use returns::Returns;
use silence::Silence;
pub(crate) use unapplied::Unapplied;
use wal_holds::WalHolds;
use warnings::Warnings;

/// The share of the leader's raft log, in percent, that a learner must have before it may become a voter (etcd:
/// server.go, readyPercentThreshold).
const LEARNER_READY_PERCENT: u64 = 90;

/// The limit on the total size of proposals that are waiting for a leader or for the local WAL. A quorum of followers
/// can commit entries that the leader has not written yet, so without this limit a leader with a frozen disk would run
/// out of memory.
const INFLIGHT_BYTES_MAX: u64 = 128 << 20;

/// A cluster of one member keeps only this many applied entries in memory, because no follower needs them.
const LONE_ENTRIES_KEPT: u64 = 64;

/// If a learner is at most this many entries behind, a request to promote it waits for it to catch up.
const LEARNER_LAG_MAX: u64 = 64;

/// How long a promotion waits for a learner that is within `LEARNER_LAG_MAX` entries.
const LEARNER_PATIENCE: Duration = Duration::from_millis(500);

/// The in-memory log is compacted whenever it holds more than this many applied entries. If `--snapshot-count` is
/// lower, that number applies instead.
const COMPACT_EVERY_MAX: u64 = 1024;

/// The in-memory log is also compacted once this many bytes of entries have been committed since its last compaction.
const COMPACT_EVERY_BYTES: u64 = 4 << 20;

/// The first election is only hastened if the peers connect within this time (etcd: rafthttp.ConnReadTimeout).
const TICK_ADVANCE_WINDOW: Duration = Duration::from_secs(5);

/// The raft stage.
pub struct RaftStage {
    raft: Raft,
    leader_check: Guard,
    replica_gate: ReplicaGate,
    catch_up_reader: CatchUpReader,
    shared: Arc<Shared>,
    wal_holds: WalHolds,
    /// The name of the WAL, which is reported as the source of raft's fatal errors.
    fatal_source: String,
    /// How long a proposal may wait for a leader.
    request_timeout: Duration,
    /// `request_timeout` in ticks.
    request_ticks: u64,
    tick: Duration,
    election_ticks: u64,
    election_clock: ElectionClock,
    returns: Returns,
    /// The number of applied entries to keep in memory for slow followers.
    catchup_entries: u64,
    /// The in-memory log is compacted whenever it holds more than this many applied entries.
    compact_every: u64,
    /// The total size of the entries committed after the last compaction of the in-memory log.
    committed_bytes: u64,
    /// Whether the cluster version has been lowered. If so, the log may still contain the earlier entry that set the
    /// higher version.
    was_downgraded: bool,
    heartbeats: Heartbeats,
    /// The role and the term that were logged last.
    logged_role: (raft::Role, Term),
    /// Holds back proposals on a busy leader so that they are replicated in larger batches, before they enter
    /// `proposals`.
    gathering: Gathering,
    proposals: ProposalQueue,
    /// The commit index at startup. A sole voter starts an election as soon as it has applied this index.
    campaign_at: Option<LogIndex>,
    /// How much longer `--initial-election-tick-advance` waits for peers to connect.
    tick_advance_left: Duration,
    /// The leader that was announced last.
    leader: MemberId,
    /// For this many more ticks, we expect a successor for a leader that another member's election has taken from us.
    /// Calls that require a leader wait meanwhile, because etcd wouldn't have had an early election to fail them.
    succession_ticks: u64,
    /// The last term whose leader we know to have been Mainstay, which asks a quorum before it renews a lease.
    mainstay_term: Option<Term>,
    silence: Option<Silence>,
    /// When this stage last ran.
    ran_at: Option<Instant>,
    /// Until when a leader that was paused holds proposals back.
    wary_until: Instant,
    wal_full: bool,
    file_full: bool,
    overloaded: bool,
    unapplied: Unapplied,
    inflight_writes: InflightWrites,
    disk_full_transfer: DiskFullTransfer,
    /// The voters to which this member has handed over since it was sidelined, with the ticks until it may do so again.
    recent_transferees: BTreeMap<MemberId, u64>,
    warnings: Warnings,
    /// Promotion requests that are waiting for the learner to catch up.
    promotions: Vec<Promotion>,
    stop_state: StopState,
}

/// A promotion that waits for its learner to catch up.
struct Promotion {
    id: u64,
    change: raftpb::ConfChange,
    refusal: Option<Status>,
    until: Instant,
}

/// The progress of a graceful shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StopState {
    Running,
    /// The member refuses proposals, and is trying to hand leadership to another voter.
    Transferring {
        until: Instant,
        transferee: Option<MemberId>,
        removal: Removal,
    },
    /// Proposals are refused. The stage waits until the WAL holds all entries.
    Draining,
    /// The last committed entry has been sent to the apply stage.
    Done,
}

impl RaftStage {
    /// `committed_bytes` is the size of the applied entries that `raft` holds.
    pub(crate) fn new(
        mut raft: Raft,
        leader_check: Guard,
        catch_up_reader: CatchUpReader,
        shared: Arc<Shared>,
        config: &Config,
        committed_bytes: u64,
    ) -> RaftStage {
        let campaign_at = Some(raft.commit_index());
        raft.enable_catch_up_reads();
        RaftStage {
            raft,
            leader_check,
            replica_gate: ReplicaGate::default(),
            catch_up_reader,
            proposals: ProposalQueue::new(
                shared.clone(),
                config.request_timeout(),
                crate::policy::out_of_touch::patience(config),
            ),
            shared,
            wal_holds: WalHolds::default(),
            fatal_source: format!("raft, WAL in {}", config.wal_dir().display()),
            request_timeout: config.request_timeout(),
            request_ticks: (config.request_timeout().as_nanos() / config.tick.as_nanos().max(1)).max(1)
                as u64,
            tick: config.tick,
            election_ticks: u64::from(config.election_ticks),
            election_clock: ElectionClock::new(config.election_ticks),
            returns: Returns::new(crate::policy::out_of_touch::patience(config)),
            catchup_entries: config.snapshot_catchup_entries,
            compact_every: config.snapshot_count.clamp(1, COMPACT_EVERY_MAX),
            committed_bytes,
            was_downgraded: false,
            heartbeats: Heartbeats::new(config.tick),
            logged_role: (raft::Role::Follower, Term::ZERO),
            gathering: Gathering::default(),
            campaign_at,
            tick_advance_left: match config.initial_election_tick_advance {
                true => TICK_ADVANCE_WINDOW,
                false => Duration::ZERO,
            },
            leader: MemberId::NONE,
            succession_ticks: 0,
            mainstay_term: None,
            silence: config
                .notices_silence
                .then(|| Silence::new(config.election_timeout())),
            ran_at: None,
            wary_until: Instant::default(),
            wal_full: false,
            file_full: false,
            overloaded: false,
            unapplied: Unapplied::new(config.client_memory_bytes),
            inflight_writes: InflightWrites::default(),
            disk_full_transfer: DiskFullTransfer::new(u64::from(config.election_ticks)),
            recent_transferees: BTreeMap::new(),
            warnings: Warnings::default(),
            promotions: Vec::new(),
            stop_state: StopState::Running,
        }
    }

    /// Drains and processes `inputs`, and sends the resulting messages through `router`. `inputs` may be empty if only
    /// time has passed.
    pub fn handle(&mut self, inputs: &mut Vec<ToRaft>, now: Instant, router: &dyn Router) {
        let last_index = self.raft.last_index();
        self.hold_after_pause(now);
        self.unapplied.note_applied(self.shared.applied());
        self.raft.set_announcing(!self.gathering.are_commits_fast(now));
        self.raft.set_disk_slow(!self.has_fit_disk(self.tick / 4, now));
        for input in inputs.drain(..) {
            for input in self.gathering.push(input) {
                self.take(input, now, router);
            }
        }
        for input in self.gathering.take_due(self.leader_log(), now) {
            self.take(input, now, router);
        }
        for message in self.returns.release(self.awaits_leader(), now) {
            self.take_message(message, now, router);
        }
        self.promote_waiting(now, router);
        self.proposals.propose_new(&mut self.raft, router);
        if let Some(log) = self.leader_log().filter(|log| log.last_index > last_index) {
            self.gathering.appended(log.last_index, now);
        }
        self.campaign();
        self.transfer_before_stop(now, router);
        self.drain_outputs(now, router);
        self.leader_check.send_acknowledgements(router);
        self.compact(now);
        self.finish_stop(router);
    }

    /// A leader that wakes up after an election timeout has probably been replaced, so it gives the news one tick to
    /// arrive. If it appended its clients' writes first and then needed a snapshot, it couldn't tell what became of them.
    /// And it can't return the writes of etcd's followers at all.
    fn hold_after_pause(&mut self, now: Instant) {
        let timeout = self.tick * self.election_ticks as u32;
        if self
            .ran_at
            .replace(now)
            .is_some_and(|before| now > before + timeout)
            && !self.raft.is_lone_voter()
        {
            self.wary_until = now + self.tick;
        }
        self.proposals.is_held = now < self.wary_until && self.leads();
    }

    /// Whether we don't know who leads, either at all or [after a pause](Self::hold_after_pause).
    fn awaits_leader(&self) -> bool {
        self.raft.soft_state().leader == MemberId::NONE || self.proposals.is_held
    }

    /// Whether proposals are being held back for batching. The simulator counts how often this happens.
    pub fn is_gathering(&self) -> bool {
        self.gathering.has_proposals()
    }

    fn take(&mut self, input: ToRaft, now: Instant, router: &dyn Router) {
        if !matches!(input, ToRaft::Requests(_)) {
            self.proposals.propose_new(&mut self.raft, router);
        }
        match input {
            ToRaft::Requests(requests) => {
                for request in requests {
                    self.take_request(request, now, router);
                }
            }
            ToRaft::Tick => {
                self.advance_first_election();
                self.inflight_writes.tick();
                self.tick_raft();
                self.expect_leader_for(self.succession_ticks.saturating_sub(1));
                self.listen_for_leader(now, router);
                self.proposals.expire(now, router);
                self.transfer_from_stalled_disk(router);
                match self.shared.distrusts_data().is_some() {
                    true => self.transfer_from_distrusted_data(router),
                    false => self.transfer_from_unwritable_data_file(router),
                }
                self.warn(router);
                let raft = &self.raft;
                self.catch_up_reader
                    .release(|id| raft.needs_catch_up_reads(id), router);
                let oldest = self.wal_holds.update(raft.catch_up_indexes(), now);
                self.shared.hold_wal_for_follower(oldest);
            }
            ToRaft::Persisted { write } => {
                self.raft.persisted(write);
                self.inflight_writes.ended(write, now);
                if self.shared.set_durable(self.raft.durable_index()) {
                    router.to_apply(ToApply::Durable);
                }
            }
            ToRaft::Applied { index } => {
                self.unapplied.note_applied(index);
                self.raft.applied(index);
            }
            ToRaft::ConfApplied { index, change } => {
                if let Err(error) = self.raft.apply_conf_change(index, change) {
                    self.fail(&error, router);
                }
                // Publish the raft status now. If the change has promoted this member from learner to voter, it may
                // serve clients from now on.
                self.publish();
            }
            ToRaft::ClusterVersionLowered => self.was_downgraded = true,
            ToRaft::Peer(message) => self.take_message(*message, now, router),
            ToRaft::ForeignSnapshot { from, term } => {
                self.leader_check
                    .refuse_snapshot(from, term, &self.raft, now, router);
            }
            ToRaft::Unreachable { id } => self.raft.report_unreachable(id),
            ToRaft::Down { id } => self.report_down(id, now),
            ToRaft::SnapshotSent { id, arrived } => self.raft.report_snapshot(id, arrived),
            ToRaft::CatchUpEntries(fetched) => self.raft.catch_up_read_done(fetched.wanted, fetched.entries),
            ToRaft::Installed { index } => self.raft.snapshot_installed(index),
            ToRaft::DiskFull(disk, full) => {
                match disk {
                    FullDisk::Wal => self.wal_full = full,
                    FullDisk::DataFile => self.file_full = full,
                }
                let status = &self.shared.raft_status;
                status.set_full_disks(self.wal_full, self.file_full);
            }
            ToRaft::Overloaded(overloaded) => self.overloaded = overloaded,
            ToRaft::Journal(_) | ToRaft::ForJournal(_) => {}
            ToRaft::Stop => {
                if self.stop_state == StopState::Running {
                    let until = now + self.request_timeout;
                    self.stop_state = StopState::Transferring {
                        until,
                        transferee: None,
                        removal: Removal::Unannounced,
                    };
                    router.to_wal(ToWal::Stopping { until });
                    self.proposals.refuse_where(router, |_, _| Some(error::STOPPED));
                }
            }
        }
    }

    fn tick_raft(&mut self) {
        // Waiting for a disk only helps the writes that haven't timed out yet. A full disk and a leadership transfer make
        // us refuse writes, so those get less time.
        let patience = match self.wal_full || self.is_transferring() {
            true => self.election_ticks,
            false => self.request_ticks,
        };
        match (self.election_clock).tick(self.inflight_writes.stalled_ticks(), patience) {
            true => self.raft.tick(),
            false => self.raft.tick_without_timeout(),
        }
        let timeout = self.tick * self.election_clock.timeout_ticks();
        self.shared.raft_status.set_election_timeout(timeout);
    }

    /// Handles a message from another member. An invalid message is dropped. If a message shows that the cluster is
    /// broken, this member stops.
    fn take_message(&mut self, mut message: raft::Message, now: Instant, router: &dyn Router) {
        let from = message.from;
        if let Some(ids) = raft_extensions::returned(&message) {
            return self.proposals.take_return(ids, router);
        }
        if let Some(message) = self.returns.receive(&message, &self.raft, now) {
            return peer::send(message, router);
        }
        self.hear(from, now);
        if self.raft.id().is_replica() && !self.replica_gate.admits(&message, router) {
            return;
        }
        // If we are refusing proposals, drop a forwarded one without a reply. Its client is connected to the member
        // that forwarded it, and the request times out there.
        if message.kind == raft::MessageKind::Propose && self.refusal().is_some() {
            return;
        }
        if self.shared.is_fenced() && !fenced::admits(&mut message) {
            return;
        }
        // Drop appends while memory is short. The leader will resend the entries or send a snapshot.
        if message.kind == raft::MessageKind::Append && self.lacks_memory() {
            return;
        }
        let status = &self.shared.raft_status;
        let own = self.raft.id();
        if message.kind == raft::MessageKind::AppendResponse
            && (message.to, message.term, status.leader()) == (own, self.raft.term(), own)
        {
            let ahead = self.leader_check.followers_ahead(&message, &self.raft);
            status.set_follower_ahead(ahead.first().copied());
            if ahead.contains(&message.from) && message.index <= self.raft.last_index() {
                return;
            }
        }
        match self.leader_check.examine(&mut message, &self.raft, now, router) {
            Verdict::Pass => {}
            Verdict::Drop => return,
            Verdict::Stop { reason, doubt } => {
                let shared = self.shared.clone();
                let fatal = Fatal::new(&self.fatal_source, &reason);
                let write_doubt = self.leader_check.doubt_writer(doubt);
                // Record the doubt in a job, because this stage must not wait for a disk. Until the job
                // stops the member, we keep dropping this leader's messages.
                return router.job(Job::new(JobKind::Read, move |router: &dyn Router| {
                    write_doubt();
                    fail(&shared, router, fatal);
                }));
            }
        }
        if let Some(term) = message.transfer_term() {
            self.shared.raft_status.set_transfer_term(term);
        }
        if let Some(silence) = &mut self.silence {
            silence.note_flags(&message, now);
        }
        let had_leader = self.raft.soft_state().leader != MemberId::NONE;
        if message.kind == raft::MessageKind::Propose
            && self.awaits_leader()
            && self.shared.knows_replicas(from) != Some(true)
        {
            return self
                .returns
                .hold(message, now + self.tick * self.request_ticks as u32);
        }
        match self.raft.step(message) {
            Ok(()) => {}
            Err(error) if error.is_fatal() => self.fail(&error, router),
            Err(raft::Error::PeerMisbehaved { .. }) => router
                .log(LogLine::warn("dropped a message that makes no sense").with_id("remote-peer-id", from)),
            // Other errors are normal around elections and member removals. The sender either repeats the message or
            // gives up.
            Err(_) => {}
        }
        if had_leader && self.raft.soft_state().leader == MemberId::NONE {
            self.expect_leader_for(self.election_ticks);
        }
        // This very message may have told us that its sender leads.
        self.hear(from, now);
        self.note_leader_kind();
    }

    /// Takes note of a message, if `from` is the leader.
    fn hear(&mut self, from: MemberId, now: Instant) {
        if from != self.raft.soft_state().leader {
            return;
        }
        if let Some(silence) = &mut self.silence {
            silence.hear(self.raft.term(), now);
        }
    }

    fn expect_leader_for(&mut self, ticks: u64) {
        self.succession_ticks = ticks;
        self.shared.raft_status.set_expects_leader(ticks > 0);
    }

    /// An election takes several syncs in a row. On a slow or full disk, it would outlast the fault that it is meant to end.
    fn has_fit_disk(&self, latency_max: Duration, now: Instant) -> bool {
        !self.file_full && !self.wal_full && self.inflight_writes.latency(now) <= latency_max
    }

    /// Even a leader that refuses connections may be alive, behind a proxy that is restarting.
    fn report_down(&mut self, id: MemberId, now: Instant) {
        // An etcd leader that is only cut off renews leases for up to two election timeouts. Its successor extends them
        // by one, so the other has to pass before the election. And an etcd follower fails its calls in any election.
        let voters = self.raft.conf_state().voters;
        let has_etcd = self.mainstay_term != Some(self.raft.term())
            || (voters.iter()).any(|voter| self.shared.knows_replicas(*voter) == Some(false));
        if !has_etcd && self.has_fit_disk(self.tick, now) {
            self.raft.report_down(id);
        }
    }

    fn listen_for_leader(&mut self, now: Instant, router: &dyn Router) {
        let term = self.raft.term();
        let leader = self.raft.soft_state().leader;
        let silent_for = self.silence.as_mut().and_then(|silence| silence.tick(term, now));
        let is_replaceable =
            leader != MemberId::NONE && !self.raft.is_learner() && self.has_fit_disk(self.tick / 4, now);
        if let Some(silent_for) = silent_for.filter(|_| is_replaceable) {
            let line = LogLine::warn("the leader has fallen silent").with_id("leader-id", leader);
            router.log(line.with("silent-for", silent_for));
            self.raft.report_down(leader);
        }
    }

    /// Remembers that the leader is Mainstay, since its answer is forgotten when its connection closes. A term's leader
    /// is a single process, so its binary can't be swapped within the term.
    fn note_leader_kind(&mut self) {
        let term = Some(self.raft.term());
        let leader = self.raft.soft_state().leader;
        // Only Mainstay knows read replicas.
        if self.mainstay_term != term && self.shared.knows_replicas(leader) == Some(true) {
            self.mainstay_term = term;
        }
    }

    fn fail(&self, error: &impl std::fmt::Display, router: &dyn Router) {
        fail(&self.shared, router, Fatal::new(&self.fatal_source, error));
    }

    fn take_request(&mut self, request: RaftRequest, now: Instant, router: &dyn Router) {
        match request {
            RaftRequest::Propose { id, data } => {
                self.admit(id, EntryKind::Normal, data, Target::AnyLeader, now, router);
            }
            RaftRequest::ProposeAsLeader { id, term, data } => {
                if !self.leads() || self.raft.term() != term {
                    return refuse(&self.shared, id, error::NOT_LEADER, router);
                }
                self.admit(id, EntryKind::Normal, data, Target::ThisMember, now, router);
            }
            RaftRequest::ProposeConfChange { id, change } => {
                let data = change.encode_to_vec().into();
                self.admit(id, EntryKind::ConfChange, data, Target::AnyLeader, now, router);
            }
            RaftRequest::Promote { id, change, refusal } => {
                let until = now + LEARNER_PATIENCE;
                self.promotions.push(Promotion {
                    id,
                    change,
                    refusal,
                    until,
                });
            }
            RaftRequest::Withdraw { id } => {
                self.promotions.retain(|promotion| promotion.id != id);
                self.proposals.withdraw(id);
            }
            // If raft drops the request, the front thread repeats it.
            RaftRequest::ReadIndex { id } => drop(self.raft.read_index(id)),
            RaftRequest::CatchUp => {}
            RaftRequest::TransferLeader { to } => self.raft.transfer(to),
        }
    }

    fn admit(
        &mut self,
        id: u64,
        kind: EntryKind,
        data: Bytes,
        target: Target,
        now: Instant,
        router: &dyn Router,
    ) {
        match self.refusal() {
            Some(status) => refuse(&self.shared, id, status, router),
            None => self.proposals.push(id, kind, data, target, now),
        }
    }

    /// Returns raft's current configuration, together with a range of log indexes. The range contains at least one
    /// index at which this configuration was in effect. The simulator checks that claim against the log.
    pub fn members(&self) -> (raft::ConfState, std::ops::RangeInclusive<LogIndex>) {
        // Raft adopts a received snapshot's configuration right away, even before the snapshot is applied.
        let before = self.raft.first_index().saturating_sub(1);
        let from = self.raft.applied_index().max(before);
        (self.raft.conf_state(), from..=self.raft.commit_index())
    }

    fn leads(&self) -> bool {
        self.raft.soft_state().role == raft::Role::Leader
    }

    fn leader_log(&self) -> Option<LeaderLog> {
        (self.leads() && self.raft.lone_commit().is_none()).then(|| LeaderLog {
            commit_index: self.raft.commit_index(),
            last_index: self.raft.last_index(),
        })
    }

    /// Returns the last index of our raft log, and the last index that member `id` has acknowledged. Returns `None`
    /// unless this member is the leader.
    fn progress_of(&self, id: MemberId) -> Option<(LogIndex, LogIndex)> {
        let status = self.raft.status();
        let matched = |id| {
            status
                .peers
                .iter()
                .find(|peer| peer.id == id)
                .map(|peer| peer.matched)
        };
        let has = matched(id).filter(|_| self.leads())?;
        Some((matched(status.id).unwrap_or_default(), has))
    }

    /// Whether a learner is only behind by the few entries that may be in flight. In a short log, even one or two
    /// entries can put it below `LEARNER_READY_PERCENT`.
    fn is_nearly_ready(&self, learner: MemberId) -> bool {
        self.progress_of(learner).is_some_and(|(all, has)| {
            has > LogIndex::ZERO && !is_caught_up(has, all) && all - has <= LEARNER_LAG_MAX
        })
    }

    /// Proposes or refuses each pending promotion, unless its learner is nearly ready and there is still time to wait.
    fn promote_waiting(&mut self, now: Instant, router: &dyn Router) {
        for promotion in std::mem::take(&mut self.promotions) {
            let learner = MemberId(promotion.change.node_id());
            if promotion.until > now && self.is_nearly_ready(learner) {
                self.promotions.push(promotion);
                continue;
            }
            let Promotion {
                id, change, refusal, ..
            } = promotion;
            let data = change.encode_to_vec().into();
            match self.refuse_promotion(learner, refusal, router) {
                Some(status) => refuse(&self.shared, id, status, router),
                None => self.admit(id, EntryKind::ConfChange, data, Target::ThisMember, now, router),
            }
        }
    }

    /// Returns the reason why a learner cannot be promoted now. If the learner has caught up, returns the `otherwise`
    /// argument instead (etcd: `server.go`, `isLearnerReady`).
    fn refuse_promotion(
        &self,
        learner: MemberId,
        otherwise: Option<Status>,
        router: &dyn Router,
    ) -> Option<Status> {
        if !self.leads() {
            return Some(error::NOT_LEADER);
        }
        let Some((all, has)) = self.progress_of(learner) else {
            return Some(error::MEMBER_NOT_FOUND);
        };
        if !is_caught_up(has, all) {
            router.log(
                LogLine::new(Level::Error, "rejecting promote learner: learner is not ready")
                    .with("learner-match", has)
                    .with("leader-match", all)
                    .with("ready-percent-threshold", LEARNER_READY_PERCENT),
            );
            return Some(error::LEARNER_NOT_READY);
        }
        otherwise
    }

    /// Whether too much data is waiting in memory, either to be applied or to be committed to the data file.
    fn lacks_memory(&self) -> bool {
        self.overloaded || self.unapplied.is_full()
    }

    /// Why proposals are refused now; `None` if they are accepted.
    fn refusal(&self) -> Option<Status> {
        if self.stop_state != StopState::Running {
            Some(error::STOPPED)
        } else if self.wal_full || self.file_full {
            Some(error::NO_SPACE)
        } else if self.lacks_memory()
            || self.inflight_writes.bytes() + self.proposals.bytes() > INFLIGHT_BYTES_MAX
        {
            Some(error::REQUEST_TOO_MANY_REQUESTS)
        } else {
            None
        }
    }

    /// Lets a sole voter start an election without waiting for the timeout. It must first apply the entries that were
    /// committed at startup, because one of them may add another voter.
    fn campaign(&mut self) {
        let Some(commit) = self.campaign_at else { return };
        if self.raft.applied_index() >= commit && self.raft.is_lone_voter() {
            self.campaign_at = None;
            self.raft.campaign();
        }
    }

    /// Shortens the first election timeout once two peers are connected, unless we have heard of a leader by then (etcd:
    /// server.go, adjustTicks).
    fn advance_first_election(&mut self) {
        if self.tick_advance_left.is_zero() {
            return;
        }
        self.tick_advance_left = self.tick_advance_left.saturating_sub(self.tick);
        let is_connected = |id: &MemberId| *id != self.raft.id() && self.shared.active_since(*id).is_some();
        if self
            .raft
            .conf_state()
            .voters
            .into_iter()
            .filter(is_connected)
            .count()
            > 1
        {
            self.tick_advance_left = Duration::ZERO;
            self.raft.hasten_election();
        }
    }

    /// Dispatches raft's output and passes queued proposals to raft, repeating both until there is nothing left to do.
    fn drain_outputs(&mut self, now: Instant, router: &dyn Router) {
        loop {
            while let Some(output) = self.raft.poll() {
                self.dispatch(output, now, router);
            }
            for wanted in self.raft.take_catch_up_reads() {
                self.catch_up_reader.fetch(wanted, router);
            }
            if !self.proposals.propose(&mut self.raft) {
                return;
            }
        }
    }

    fn dispatch(&mut self, output: raft::Output, now: Instant, router: &dyn Router) {
        // The commit index must be visible before any reply that depends on it leaves this stage.
        self.publish();
        if let Some(soft_state) = output.soft_state {
            self.heartbeats.reset();
            self.announce(soft_state, router);
        }
        failpoint!("raftBeforeLeaderSend" if self.leads());
        let mut waiting = Vec::new();
        self.leader_check.observe(&output);
        self.proposals.report_lost(&output, self.raft.term(), now, router);
        for message in self.returns.take_due(&self.raft, now) {
            peer::send(message, router);
        }
        let invites = (self.silence.as_ref()).is_some_and(|silence| silence.may_invite(now));
        for raft::Outgoing { mut message, after } in output.messages {
            raft_extensions::set(&mut message, &self.raft, invites);
            if message.kind == raft::MessageKind::Heartbeat
                && let Some(late) = self.heartbeats.sent(message.to, now)
            {
                self.shared.counters.heartbeats_late.add(1);
                router.log(late);
            }
            match after {
                0 => peer::send(message, router),
                _ => waiting.push(message),
            }
        }
        failpoint!("raftBeforeSave");
        if let Some(write) = output.write {
            self.inflight_writes.began(write, &output.entries, now);
        }
        if output.write.is_some() || output.hard_state.is_some() || !waiting.is_empty() {
            let batch = SaveBatch {
                write: output.write,
                hard_state: output.hard_state.map(wal_hard_state),
                entries: output.entries.into_iter().map(wal_entry).collect(),
                snapshot: output.snapshot.map(Box::new),
                messages: waiting,
            };
            router.to_wal(ToWal::Save(batch));
        }
        if !output.committed.is_empty() {
            let entries = output.committed;
            self.committed_bytes += entries.iter().map(|entry| entry.data.len() as u64).sum::<u64>();
            self.unapplied.push(&entries);
            let is_foreign = false;
            router.to_apply(ToApply::Committed(CommittedBatch { entries, is_foreign }));
        }
        for read in output.read_states {
            let id = read.context;
            let index = read.index;
            self.note_confirmed_read(id);
            answer_read(&self.shared, id, index, router);
        }
        failpoint!("raftBeforeAdvance");
    }

    fn publish(&self) {
        let raft_status = &self.shared.raft_status;
        raft_status.set_leader(self.raft.term(), self.raft.soft_state().leader);
        raft_status.set_committed(self.raft.commit_index());
        raft_status.set_committed_anywhere(self.raft.committed_anywhere());
        raft_status.set_read_gate(self.raft.lone_commit().is_some());
        raft_status.set_learner(self.raft.is_learner());
        // Publish the durable index here too, because it goes down when a new leader overwrites our entries. A commit
        // to the data file must then wait until the replacement entries are durable.
        self.shared.set_durable(self.raft.durable_index());
    }

    fn announce(&mut self, soft_state: raft::SoftState, router: &dyn Router) {
        let id = self.raft.id();
        let term = self.raft.term();
        let leader = soft_state.leader;
        let before = std::mem::replace(&mut self.leader, leader);
        if leader != MemberId::NONE && leader != before {
            self.tick_advance_left = Duration::ZERO;
            self.shared.counters.leader_changes.add(1);
        }
        self.log_role(soft_state.role, router);
        // These messages match etcd's `raft/node.go`.
        let change = match (before, leader) {
            _ if before == leader => None,
            (MemberId::NONE, _) => Some(format!("elected leader {leader:x}")),
            (_, MemberId::NONE) => Some(format!("lost leader {before:x}")),
            _ => Some(format!("changed leader from {before:x} to {leader:x}")),
        };
        if let Some(change) = change {
            let text = format!("raft.node: {id:x} {change} at term {term}");
            router.log(LogLine::info(text).with("logger", "raft"));
        }
        router.to_apply(ToApply::Leadership(Leadership { term, leader }));
        for front in 0..self.shared.fronts {
            router.to_front(front, ToFront::Events(vec![FrontendEvent::LeaderChanged]));
        }
    }

    /// Logs a role change with the same messages as etcd's `raft/raft.go`. Roles that begin and end within one step are
    /// not logged.
    fn log_role(&mut self, role: raft::Role, router: &dyn Router) {
        let id = self.raft.id();
        let term = self.raft.term();
        let before = std::mem::replace(&mut self.logged_role, (role, term));
        if before == self.logged_role {
            return;
        }
        let line = |text: String| router.log(LogLine::info(text).with("logger", "raft"));
        let name = match role {
            raft::Role::Follower => "follower",
            raft::Role::PreCandidate => "pre-candidate",
            raft::Role::Candidate => "candidate",
            raft::Role::Leader => "leader",
        };
        if matches!(role, raft::Role::PreCandidate | raft::Role::Candidate)
            && before.0 == raft::Role::Follower
        {
            line(format!("{id:x} is starting a new election at term {}", before.1));
        }
        line(format!("{id:x} became {name} at term {term}"));
    }

    /// Drops applied entries from memory.
    fn compact(&mut self, now: Instant) {
        // A snapshot would fail the writes of a member that has only fallen behind through a false alarm.
        let may_lag = (self.silence.as_ref()).is_some_and(|silence| silence.may_be_false_alarm(now));
        if may_lag && self.committed_bytes < INFLIGHT_BYTES_MAX {
            return;
        }
        let applied = self.raft.applied_index();
        let first = self.raft.first_index();
        if self.was_downgraded && first == LogIndex(1) {
            // After a downgrade, drop entry 1 so that new members are sent a snapshot instead of the whole log, as in
            // etcd. A member that runs the older release would exit when it replayed the entry that set the higher
            // cluster version.
            self.raft.compact(LogIndex(1));
        }
        if applied < first + self.compact_every && self.committed_bytes < COMPACT_EVERY_BYTES {
            return;
        }
        if applied == self.raft.commit_index() {
            self.committed_bytes = 0;
        }
        let state = self.raft.conf_state();
        let alone = state.voters.len() == 1 && state.learners.is_empty();
        let kept = if alone {
            LONE_ENTRIES_KEPT
        } else {
            self.catchup_entries
        };
        // If we become the leader, the others will ask for our last entry with data, and would otherwise need a snapshot.
        let target = applied
            .saturating_sub(kept)
            .min(self.leader_check.before_witness());
        if target >= first {
            self.raft.compact(target);
        }
    }

    /// Tells the apply stage to stop. A sole voter first waits until all of its entries are committed. A member of a
    /// larger cluster doesn't wait, because its entries might never be committed, and the other members have them
    /// anyway.
    fn finish_stop(&mut self, router: &dyn Router) {
        if self.stop_state != StopState::Draining {
            return;
        }
        let alone = self.raft.is_lone_voter();
        if !alone || self.raft.commit_index() == self.raft.last_index() {
            self.stop_state = StopState::Done;
            router.to_apply(ToApply::Stop);
        }
    }
}

/// Whether a learner has enough of the leader's raft log to become a voter.
fn is_caught_up(matched: LogIndex, last: LogIndex) -> bool {
    matched.0 * 100 >= last.0 * LEARNER_READY_PERCENT
}

/// Tells whoever made the read index request `id` which index to wait for.
pub(crate) fn answer_read(shared: &Shared, id: u64, index: LogIndex, router: &dyn Router) {
    for front in shared.fronts_of(id) {
        router.to_front(
            front,
            ToFront::Events(vec![FrontendEvent::ReadIndex { id, index }]),
        );
    }
    if shared.is_own(id) {
        router.to_apply(ToApply::ReadConfirmed { id, index });
    }
}

/// Fails the proposal `id` with `status`. Only call this if the proposal will certainly never reach the raft log.
pub(crate) fn refuse(shared: &Shared, id: u64, status: Status, router: &dyn Router) {
    for front in shared.fronts_of(id) {
        let result = Err(status.clone());
        router.to_front(front, ToFront::Events(vec![FrontendEvent::Done(id, result)]));
    }
    if shared.is_own(id) {
        router.to_apply(ToApply::Dropped { id });
    }
}
