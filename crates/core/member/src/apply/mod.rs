//! The apply stage, which applies committed entries to the replicated state machine, publishes the new state to
//! readers, and then replies to clients. Publishing first ensures that a client can read its own write.
//!
//! The stage is the only owner of the state machine, so it also drives the timed work that depends on that state: lease
//! expiry, automatic compaction, version changes, snapshots and corruption checks. Each of these has a submodule that
//! extends `ApplyStage`.
//!
//! The stage may block to read a page of the data file, but never waits for a sync. Commits go to the backend stage,
//! and slow work such as scans and hashing runs in background jobs.

mod alarms;
mod checkpoints;
mod commit_schedule;
mod compaction;
mod comparison;
mod corruption_check;
mod data_file;
pub(crate) mod defrag;
mod good_copy;
mod internal_proposals;
mod journal;
mod key_check;
mod leader_requests;
mod leases;
mod membership;
mod proposals;
mod quota_guard;
mod readiness;
mod repair;
mod replica;
mod replies;
mod retention;
mod scrubbing;
mod sidelined;
mod snapshot_install;
mod storage_version;
mod version_window;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use api::error::{self, Status};
use api::etcdserverpb::AlarmType;
use api::version::Version;
use bytes::Bytes;
use disk::Disk;
use failpoint::failpoint;
use gocompat::log::{Level, LogLine};
use state_machine::{Effect, Machine, OpKind, ReplyAfter};
use types::{LogIndex, MemberId, Term};

use crate::config::{AutoCompaction, Config};
use crate::convert::committed;
use crate::error::{ApplyError, Fatal, invariant};
use crate::measure::{AppliedBatch, AppliedEntry, Measure, Work};
use crate::message::{
    ApplyRequest, FrontendEvent, HashPurpose, JobDone, JobResult, JournalEvent, Leadership, ToApply, ToFront,
    ToRaft,
};
use crate::policy::compactor::Compactor;
use crate::policy::version_monitor::VersionMonitor;
use crate::router::{Job, JobKind, Router, fail};
use crate::shared::void_entries::VoidEntries;
use crate::shared::{ClusterInfo, Shared};

use alarms::AlarmChecks;
use checkpoints::Checkpoints;
use commit_schedule::{CommitSchedule, Waiting};
use comparison::Comparison;
use corruption_check::CorruptionCheck;
use defrag::Defrag;
use internal_proposals::{InternalProposal, InternalProposals};
use journal::JournalProgress;
use key_check::KeyCheck;
use leader_requests::{PendingRequest, PendingRequests};
use readiness::Readiness;
use repair::Repair;
use replica::Replica;
use replies::{Held, Replies};
use retention::Retention;
use scrubbing::Scrubbing;
use snapshot_install::Installing;
pub(crate) use version_window::VersionWindow;

/// A large batch is published in parts of this many entries.
const PUBLISH_EVERY: usize = 1024;

/// The time between two searches for files that are no longer needed (etcd: purgeFileInterval).
const PURGE_EVERY: Duration = Duration::from_secs(30);
/// A gap longer than this between two calls of `handle` counts as a stall, during which lease renewals may have been
/// stuck in the queue.
const LEASE_DELAY_MIN: Duration = Duration::from_secs(1);

/// The apply stage.
pub struct ApplyStage {
    /// Whether the member was fenced or outvoted at the last look at the leases. It then expires and compacts nothing.
    is_suspended: bool,
    /// The time of the latest input.
    now: Instant,
    shared: Arc<Shared>,
    config: Arc<Config>,
    disk: Arc<dyn Disk>,
    /// Publishes views of the store to readers. It is kept outside the store so that readers stay connected when a
    /// snapshot from the leader replaces the store.
    views: mvcc::ViewSource,
    replica: Replica,
    /// The entry after which the next committed one must follow. After a restart, raft may deliver entries again that the
    /// store already contains, and the term is zero until the first has arrived.
    last_entry: (LogIndex, Term),
    leadership: Leadership,
    replies: Replies,
    proposals: InternalProposals,
    commits: CommitSchedule,
    versions: VersionMonitor,
    readiness: Readiness,
    leader_requests: PendingRequests,
    journal: JournalProgress,
    compactor: Option<Compactor>,
    retention: Retention,
    quota_guard: quota_guard::QuotaGuard,
    corruption: CorruptionCheck,
    comparison: Comparison,
    key_check: KeyCheck,
    scrubbing: Scrubbing,
    defrag: Defrag,
    checkpoints: Checkpoints,
    alarms: AlarmChecks,
    installing: Installing,
    repair: Option<Repair>,
    purge_at: Instant,
    /// The size of the entries that have been applied since the last purge.
    unpurged_bytes: u64,
    /// When to next check that the data file is still in place. This check also runs on an idle member.
    file_check_at: Instant,
    /// When a damaged data file may next be tried as a snapshot.
    damaged_snapshot_at: Instant,
    /// The requests that wait for an entry which a follower may have acknowledged already, but only until a deadline.
    postponed: Vec<(LogIndex, Instant, ApplyRequest)>,
    stopping: bool,
    failed: bool,
}

pub(crate) struct Parts {
    pub(crate) machine: Machine,
    pub(crate) views: mvcc::ViewSource,
    pub(crate) shared: Arc<Shared>,
    pub(crate) config: Arc<Config>,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) window: VersionWindow,
    pub(crate) storage_version: Option<Version>,
    /// The index of the newest snapshot file.
    pub(crate) snapshot_index: LogIndex,
    /// The total size of the entries applied since that snapshot.
    pub(crate) applied_bytes: u64,
    pub(crate) is_restored: bool,
    /// The index checkpoint from which the store was opened.
    pub(crate) checkpoint: Option<crate::side_files::index_checkpoints::Saved>,
}

impl ApplyStage {
    pub(crate) fn new(mut parts: Parts, now: Instant) -> ApplyStage {
        let shared = parts.shared;
        let config = parts.config;
        let revision = parts.machine.store().revision();
        let comparison = Comparison::new(&config, &shared, &parts.views.peek().db, now).resumed(
            &*parts.disk,
            &config,
            &shared,
            now,
        );
        let alarms = AlarmChecks::new(&mut parts.machine);
        let mut versions =
            VersionMonitor::new(shared.member_id, config.line, config.downgrade_check_time, now);
        versions.must_repeat = parts.is_restored;
        ApplyStage {
            is_suspended: false,
            now,
            replica: Replica::new(
                parts.machine,
                parts.window,
                parts.storage_version,
                &config,
                &shared,
                now,
            ),
            last_entry: (shared.applied(), Term::ZERO),
            views: parts.views,
            leadership: Leadership::default(),
            replies: Replies::new(shared.clone()),
            proposals: InternalProposals::new(shared.ids(shared.fronts), config.request_timeout()),
            commits: CommitSchedule::new(&config, parts.snapshot_index, parts.applied_bytes),
            versions,
            readiness: Readiness::new(now),
            leader_requests: PendingRequests::default(),
            journal: JournalProgress::default(),
            compactor: match config.auto_compaction {
                AutoCompaction::Off => None,
                AutoCompaction::Periodic(period) => Some(Compactor::periodic(period, revision, now)),
                AutoCompaction::Revision(count) => Some(Compactor::revision(count, revision, now)),
            },
            retention: Retention::new(now),
            quota_guard: Default::default(),
            corruption: CorruptionCheck::new(&config, now),
            comparison,
            key_check: KeyCheck::default(),
            scrubbing: Scrubbing::new(&config, now),
            defrag: Defrag::default(),
            checkpoints: Checkpoints::new(parts.checkpoint),
            alarms,
            installing: Installing::Idle,
            repair: None,
            // Purge old files right after startup. Otherwise a member that restarts frequently would never purge them.
            purge_at: now,
            unpurged_bytes: 0,
            file_check_at: now,
            damaged_snapshot_at: now,
            postponed: Vec::new(),
            stopping: false,
            failed: false,
            disk: parts.disk,
            shared,
            config,
        }
    }

    /// Drains and processes `inputs`, runs the timers that are due, and sends the resulting messages through `router`.
    /// `inputs` may be empty if only time has passed.
    pub fn handle(&mut self, inputs: &mut Vec<ToApply>, now: Instant, router: &dyn Router) {
        if now > self.now + LEASE_DELAY_MIN {
            self.replica
                .lessor
                .excuse_delay(self.now, now, self.config.election_timeout());
        }
        self.now = now;
        let inputs: VecDeque<ToApply> = inputs.drain(..).collect();
        if self.failed {
            return;
        }
        if let Err(error) = self.handle_all(inputs, router) {
            let fatal = error.into_fatal(&self.shared.data_file);
            self.failed = true;
            router.log(LogLine::new(Level::Error, "failed to apply").with("error", fatal.reason.clone()));
            fail(&self.shared, router, fatal);
        }
    }

    fn handle_all(&mut self, inputs: VecDeque<ToApply>, router: &dyn Router) -> Result<(), ApplyError> {
        for input in inputs {
            if let Some(repair) = &mut self.repair {
                repair.observe(&input);
            }
            let taken = match self.shared.is_sidelined() {
                true => self.take_sidelined(input, router),
                false => self.take(input, router),
            };
            taken.or_else(|error| self.sideline_for(error, router))?;
        }
        self.step_repair(router);
        if self.shared.is_sidelined() {
            self.step_install(router);
            return Ok(());
        }
        self.publish(router);
        self.resume_postponed(router);
        self.watch_data_file(router)?;
        self.run_timers(router);
        // The timers may just have set the cluster or storage version. Publish again, so that the first clients see
        // these versions if the member becomes ready now.
        self.publish(router);
        self.check_readiness();
        if !self.stopping {
            self.step_corruption_check(router);
        }
        match self.is_file_leaving() {
            true => self.step_install(router),
            false => self.step_compaction(router),
        }
        self.step_checkpoints(router);
        self.step_commits(router)
    }

    pub(crate) fn data_file(&mut self) -> &bbolt::Db {
        self.replica.machine.store().db()
    }

    pub(crate) fn leases(&self) -> &state_machine::Leases {
        self.replica.machine.leases()
    }

    /// When to call `handle` even if no message has come.
    pub fn next_wake(&self) -> Option<Instant> {
        if self.failed {
            return None;
        }
        let repair = self.repair.as_ref().and_then(|repair| repair.next_wake(self.now));
        if self.shared.is_sidelined() {
            return repair;
        }
        if self.stopping {
            return self.commits.next_wake();
        }
        let timers = [
            Some(self.purge_at),
            Some(self.file_check_at),
            self.postponed.first().map(|(_, until, _)| *until),
            Some(self.versions.next_wake()),
            self.proposals.next_wake(),
            self.commits.next_wake(),
            // Compaction is suspended if the store is about to be replaced.
            self.replica
                .compaction
                .next_wake()
                .filter(|_| !self.is_file_leaving()),
            self.corruption.next_wake(),
            self.comparison.next_wake(),
            self.scrubbing.next_wake().filter(|_| !self.is_file_leaving()),
            self.leader_requests.next_wake(),
            self.replica.lessor.next_wake().filter(|_| !self.is_suspended),
            // A member with lease timers wakes up regularly even when idle. A long gap between calls of `handle` then always
            // means that the stage was stalled.
            (self.replica.lessor.is_timing() && !self.replica.lessor.is_empty())
                .then(|| self.now + LEASE_DELAY_MIN / 2),
            self.readiness.next_wake(),
            self.defrag.next_wake(),
            self.alarms.next_wake(),
            repair,
            self.compactor.as_ref().and_then(Compactor::next_wake),
        ];
        timers.into_iter().flatten().min()
    }

    fn take(&mut self, input: ToApply, router: &dyn Router) -> Result<(), ApplyError> {
        match input {
            ToApply::Committed(batch) => {
                router.measure(Measure::Begins(Work::Applying));
                let bytes = batch.entries.iter().map(|entry| entry.data.len() as u64).sum();
                self.shared.counters.applied_bytes.add(bytes);
                self.unpurged_bytes += bytes;
                let mut entries = batch.entries.into_iter();
                while let Some(entry) = entries.next() {
                    self.commits.entry_applied(entry.data.len());
                    if let Err(error) = self.apply_entry(entry, batch.is_foreign, router) {
                        self.sideline_for(error, router)?;
                        return self.follow_members(entries, router);
                    }
                    if self.replica.unpublished >= PUBLISH_EVERY {
                        router.measure(Measure::AppliedBatch(self.position()));
                        self.publish(router);
                        router.measure(Measure::Begins(Work::Applying));
                    }
                }
                router.measure(Measure::AppliedBatch(self.position()));
            }
            ToApply::Leadership(leadership) => self.set_leadership(leadership, router),
            ToApply::Requests(requests) => {
                for request in requests {
                    self.take_or_postpone(request, router);
                }
                self.leader_requests.drop_withdrawn();
            }
            ToApply::FileCommitted(done) => self.file_committed(done, router)?,
            ToApply::JobDone(JobDone(result)) => match result {
                JobResult::Scanned(scan, result) => self.compaction_scanned(*scan, result, router)?,
                JobResult::Shrunk(result) => self.shrunk(result, router)?,
                JobResult::Hashed(hashed) => match hashed.purpose {
                    HashPurpose::CorruptionCheck(round) => self.own_hashed(hashed, round, router),
                    HashPurpose::KeyCheck(id) => self.keys_hashed(hashed, id, router),
                },
                JobResult::Digested(done) => self.digested(*done, router),
                JobResult::Scrubbed(pass, is_done) => self.scrubbed(pass, is_done, router)?,
                JobResult::Checkpoint(done) => self.checkpoint_job_done(done, router)?,
                JobResult::LimitsRefreshed(file) => self.retention.limits_file = Some(file),
                JobResult::Installed(machine) => self.installed(machine, router)?,
                JobResult::CopyAdvanced(copy) => self.copy_advanced(copy, router),
                JobResult::Exchanged(machine) => self.exchanged(machine, router)?,
            },
            ToApply::SendSnapshot(message) => self.send_snapshot(message, router),
            ToApply::Install(snapshot) => self.install(snapshot, router),
            ToApply::Repair(copy) => self.begin_repair(copy, router),
            ToApply::PeerVersions(others) => self.peer_versions(others, router),
            ToApply::PeerHash(answer) => {
                self.peer_hash(&answer, router);
                self.voter_hashed(&answer, router);
            }
            ToApply::LeaderResponse { id, response } => self.leader_responded(id, response),
            ToApply::ReadConfirmed { id, index } => {
                self.read_confirmed(id, index);
                self.leadership_confirmed(id, index, router);
            }
            ToApply::Durable => self.send_gated_commit(router),
            ToApply::Dropped { id } => self.proposal_done(id, Err(error::TIMEOUT), router),
            ToApply::SnapshotSaved { index, saved } => self.snapshot_saved(index, saved, router),
            ToApply::Compare => self.comparison.hurry(self.now),
            ToApply::Commit => self.commits.wait(Waiting::Copy),
            ToApply::WantSnapshot(index) => self.want_snapshot_at(index, router),
            ToApply::Journal(JournalEvent(event)) => self.take_journal_event(event, router),
            ToApply::Stop => self.stop(),
        }
        Ok(())
    }

    fn apply_entry(
        &mut self,
        entry: raft::Entry,
        is_foreign: bool,
        router: &dyn Router,
    ) -> Result<(), ApplyError> {
        failpoint!("beforeApplyOneEntryNormal" if entry.kind == raft::EntryKind::Normal);
        failpoint!("beforeApplyOneConfChange" if entry.kind != raft::EntryKind::Normal);
        // Check the order here as well. The state machine detects missing entries, but it would mistake a repeated
        // entry for the normal replay after a restart.
        invariant!(
            entry.index == self.last_entry.0 + 1,
            "entries must be applied once and in order, but entry {} came instead of {}",
            entry.index,
            self.last_entry.0 + 1
        );
        self.last_entry = (entry.index, entry.term);
        let committed = committed(entry);
        self.choose_quota();
        let replica = &mut self.replica;
        replica
            .window
            .observe(committed.index, committed.kind, &committed.data);
        let shared = &self.shared;
        let store = replica.machine.store();
        let is_new = store.consistent().0 < committed.index;
        let known_events = store.unpublished_events().len();
        let applied = replica
            .machine
            .apply(&committed, |id| !is_foreign && shared.is_local(id))?;
        replica.unpublished += 1;
        if let Some(op) = applied.op {
            router.measure(Measure::Applied(AppliedEntry {
                op,
                data: &committed.data,
                answer_bytes: applied
                    .reply
                    .as_ref()
                    .and_then(|reply| reply.result.as_ref().ok())
                    .map(Bytes::len),
                refused: applied.refused.as_ref(),
            }));
        }
        let events = &replica.machine.store().unpublished_events()[known_events..];
        let is_void = events.is_empty() && VoidEntries::is_void(&applied);
        if is_new {
            let is_change = committed.kind != state_machine::EntryKind::Normal;
            router.measure(Measure::Changed(state_machine::author::Change {
                entry: &committed,
                events,
                is_refused: applied.refused.is_some() && (is_void || is_change),
            }));
        }
        if is_void {
            self.shared.note_void_entry(committed.index);
        }
        for effect in applied.effects {
            if !matches!(effect, Effect::TokenGranted { .. }) || self.is_login_recent(&committed) {
                self.take_effect(committed.index, effect, router);
            }
        }
        if applied.op == Some(OpKind::Alarm)
            && let Some(report) = state_machine::report_in(&committed.data)
        {
            self.take_report(committed.index, report, router);
        }
        if let Some(reply) = applied.reply {
            self.take_reply(reply, router);
        }
        Ok(())
    }

    fn position(&mut self) -> AppliedBatch {
        let store = self.replica.machine.store();
        AppliedBatch {
            index: store.consistent().0,
            revision: store.revision(),
        }
    }

    fn take_reply(&mut self, reply: state_machine::Reply, router: &dyn Router) {
        let state_machine::Reply { id, result, after } = reply;
        match after {
            ReplyAfter::Apply => self.reply(id, result, router),
            ReplyAfter::Compaction(_) => {
                self.replies.push(id, FrontendEvent::Compacting { id });
                self.replies.hold(Held { after, id, result });
            }
            ReplyAfter::NoSpaceAlarm => self.replies.hold(Held { after, id, result }),
        }
    }

    /// Replies to the client, or acts on the outcome of an internal proposal.
    fn reply(&mut self, id: u64, result: Result<Bytes, Status>, router: &dyn Router) {
        let own_result = self.proposals.is_pending(id).then(|| result.clone());
        self.replies.push(id, FrontendEvent::Done(id, result));
        if let Some(result) = own_result {
            self.proposal_done(id, result, router);
        }
    }

    /// Sends each reply that was held back and whose condition, according to `ended`, is now met.
    fn release_held(&mut self, ended: impl Fn(&ReplyAfter) -> bool, router: &dyn Router) {
        for held in self.replies.release(ended) {
            self.reply(held.id, held.result, router);
        }
    }

    /// A login from before this process started only counts if its token can't have expired since.
    fn is_login_recent(&self, entry: &state_machine::Committed) -> bool {
        let stamp = state_machine::author::Proposal::of(entry).stamp;
        let age_ms = stamp.map(|stamp| self.shared.unix_ms(self.now).abs_diff(stamp.unix_ms));
        self.readiness.has_caught_up
            || age_ms.is_some_and(|age| u128::from(age) < self.shared.tokens.ttl.as_millis())
    }

    fn take_effect(&mut self, index: LogIndex, effect: Effect, router: &dyn Router) {
        match effect {
            Effect::TermStarted { term } => self.term_started(term, router),
            Effect::ConfChange(change) => self.conf_change_applied(index, &change, router),
            Effect::MembershipChanged(_) => {
                self.replica.cluster_info_changed = true;
                self.versions.check_at(self.now);
            }
            Effect::SelfRemoved => {
                router.log(LogLine::info(
                    "the local member has been removed from the cluster",
                ));
                router.removed();
                router.to_raft(ToRaft::Stop);
            }
            Effect::ClusterVersionLowered { from, to } => {
                router.log(
                    LogLine::info("the cluster version went down; writing a snapshot")
                        .with("from", from.to_string())
                        .with("to", to.to_string()),
                );
                self.commits.want_snapshot();
                router.to_raft(ToRaft::ClusterVersionLowered);
            }
            Effect::RaiseNoSpace => {
                let member_id = self.shared.member_id;
                self.raise_alarm(
                    InternalProposal::NoSpaceAlarm,
                    member_id,
                    AlarmType::Nospace,
                    router,
                );
            }
            Effect::AlarmsChanged => self.alarms_changed(router),
            Effect::AuthChanged => {
                let is_enabled = self.replica.machine.auth().is_enabled();
                let was_enabled = std::mem::replace(&mut self.replica.auth_enabled, is_enabled);
                self.log_auth_change(was_enabled, router);
            }
            Effect::TokenGranted { user, token } => self.shared.tokens.grant(user, token, self.now),
            Effect::TokensRevoked { user } => self.shared.tokens.revoke(user.as_ref()),
            Effect::LeaseGranted { id, ttl } => {
                self.shared.counters.lease_granted(ttl);
                self.replica.lessor.granted(id, ttl, self.now);
            }
            Effect::LeaseRevoked { id } => self.lease_revoked(id),
            Effect::LeaseCheckpointed { id, remaining } => {
                self.replica.lessor.checkpointed(id, remaining, self.now);
            }
            Effect::CompactionScheduled { .. } => self.replica.compaction.scheduled(self.now),
        }
    }

    /// Reacts to a change of alarms. A new NOSPACE alarm for this member is logged here, because the front thread that
    /// refuses the request cannot log.
    fn alarms_changed(&mut self, router: &dyn Router) {
        self.replica.cluster_info_changed = true;
        self.alarms.changed(&self.replica.machine);
        let is_raised = replica::has_no_space_alarm(&self.replica.machine, self.shared.member_id);
        let was_raised = std::mem::replace(&mut self.replica.out_of_space, is_raised);
        if is_raised && !was_raised {
            router.log(LogLine::warn("database space exceeded; raising the alarm"));
        }
    }

    fn log_auth_change(&self, was_enabled: bool, router: &dyn Router) {
        match (was_enabled, self.replica.auth_enabled) {
            (false, true) => router.log(LogLine::info("enabled authentication")),
            (true, false) => router.log(LogLine::info("disabled authentication")),
            _ => {}
        }
    }

    fn set_leadership(&mut self, leadership: Leadership, router: &dyn Router) {
        // A leader that hears of a successor enters a new term.
        let is_cut_off = self.is_leader() && self.leadership.term == leadership.term;
        self.leadership = leadership;
        if !self.is_leader() {
            self.corruption.abandon();
            self.leadership_lost(is_cut_off, router);
            if self.replica.lessor.is_primary() {
                self.demote(router);
            }
        }
        if leadership.leader != MemberId::NONE {
            self.leader_known(router);
        }
        if leadership.leader != MemberId::NONE && !self.shared.is_ready() {
            self.publish_attributes(router);
        }
    }

    fn is_leader(&self) -> bool {
        self.leadership.leader == self.shared.member_id
    }

    /// Called when the first entry of a term is applied, which implies that every entry committed by earlier leaders
    /// has been applied too.
    fn term_started(&mut self, term: Term, router: &dyn Router) {
        self.replies.push_all(&FrontendEvent::FirstCommitInTerm);
        if self.is_leader() && self.leadership.term == term {
            self.begin_to_lead(router);
        }
    }

    fn begin_to_lead(&mut self, router: &dyn Router) {
        self.promote(router);
        self.versions.term_started(self.leadership.term, self.now);
        self.check_cluster_version(router);
    }

    fn peer_versions(&mut self, others: BTreeMap<MemberId, Version>, router: &dyn Router) {
        let leads_in = self.is_leader().then_some(self.leadership.term);
        let may_decide = self.versions.peers_answered(others, leads_in, self.now);
        if may_decide && self.replica.machine.membership().version.is_none() {
            self.check_cluster_version(router);
        }
    }

    /// Lists of leases and snapshots aren't linearizable, but people expect the leader's to have every acknowledged write.
    fn take_or_postpone(&mut self, request: ApplyRequest, router: &dyn Router) {
        let status = &self.shared.raft_status;
        let until = self.now + self.config.election_timeout();
        let index = status.committed_anywhere();
        if index > status.committed()
            && matches!(request, ApplyRequest::Leases { .. } | ApplyRequest::Pin { .. })
        {
            self.postponed.push((index, until, request));
        } else {
            self.take_request(request, router);
        }
    }

    fn resume_postponed(&mut self, router: &dyn Router) {
        let applied = self.shared.applied();
        let now = self.now;
        let due = (self.postponed).extract_if(.., |(index, until, _)| *index <= applied || *until <= now);
        for (_, _, request) in Vec::from_iter(due) {
            self.take_request(request, router);
        }
    }

    fn take_request(&mut self, request: ApplyRequest, router: &dyn Router) {
        match request {
            ApplyRequest::Leader {
                id,
                request,
                origin,
                caller,
                auth_token,
            } => {
                let pending = PendingRequest {
                    id,
                    request,
                    origin,
                    until: self.now + self.config.request_timeout(),
                    caller,
                    auth_token,
                };
                self.take_leader_request(pending, router);
            }
            ApplyRequest::Withdraw { id } => self.leader_requests.withdraw(id),
            ApplyRequest::Leases { id, caller } => self.list_leases(id, &caller),
            ApplyRequest::Pin { id } => self.commits.wait(Waiting::Pin(id)),
            ApplyRequest::Compare { id } => self.ask_for_reports(id),
            ApplyRequest::Defragment { id } => self.ask_defragment(id, router),
        }
    }

    /// Makes the applied entries visible, then sends the replies to them.
    fn publish(&mut self, router: &dyn Router) {
        if self.shared.is_sidelined() {
            return;
        }
        let replica = &mut self.replica;
        if replica.unpublished > 0 {
            replica.unpublished = 0;
            if std::mem::take(&mut replica.cluster_info_changed) {
                self.shared
                    .set_cluster_info(ClusterInfo::of(&replica.machine, replica.storage_version));
            }
            failpoint!("beforeWritebackBuf" if replica.machine.store().pending().ops > 0);
            let published = replica.machine.publish();
            failpoint!("afterWritebackBuf" if replica.machine.store().pending().ops > 0);
            self.shared.counters.note_store(replica.machine.store().counts());
            let index = published.view.applied_index;
            // A sole voter serves linearizable reads at the commit index in `raft_status`. If that index were behind
            // the entries we are about to acknowledge, a later read could miss them.
            invariant!(
                index <= self.shared.raft_status.committed(),
                "the shared commit index must reach entry {index} before its reply is sent"
            );
            self.shared.set_applied(index);
            let events = (!published.events.events.is_empty()).then_some(published.events);
            for front in 0..self.shared.fronts {
                if self.shared.wants_views(front) {
                    router.to_front(
                        front,
                        ToFront::Published {
                            view: published.view.clone(),
                            events: events.clone(),
                            precedes_replies: self.replies.has_any_for(front),
                        },
                    );
                }
            }
            router.to_raft(ToRaft::Applied { index });
            self.check_fullness();
        }
        self.replies.send(router);
    }

    fn run_timers(&mut self, router: &dyn Router) {
        if self.stopping {
            return;
        }
        self.retry_attributes(router);
        self.expire_proposals(router);
        self.step_leader_requests(router);
        self.step_leases(router);
        self.step_compactor(router);
        self.step_retention(router);
        self.make_room(router);
        self.step_defragment(router);
        self.step_comparison(router);
        self.step_scrubbing(router);
        self.check_alarms(router);
        if self.versions.is_due(self.now) {
            if self.is_leader() {
                self.check_cluster_version(router);
            }
            self.check_storage_version(router);
        }
        if self.versions.is_downgrade_check_due(self.now) {
            self.check_downgrade(router);
        }
        if self.purge_at <= self.now {
            self.purge_at = self.now + PURGE_EVERY;
            self.purge(router);
            self.shrink_if_half_free(router);
        } else if self.unpurged_bytes >= crate::shared::PURGE_EVERY_BYTES {
            self.purge(router);
        }
    }

    fn purge(&mut self, router: &dyn Router) {
        self.unpurged_bytes = 0;
        let disk = self.disk.clone();
        let config = self.config.clone();
        let shared = self.shared.clone();
        let data_file_bytes = self.replica.machine.store().db().size();
        router.job(Job::new(JobKind::Purge, move |router: &dyn Router| {
            let log = |task, removed: Result<Vec<std::path::PathBuf>, wal::Error>| match removed {
                Ok(paths) => {
                    shared.chores.succeeded(task, router);
                    for path in paths {
                        router.log(LogLine::info("purged").with("path", path.display().to_string()));
                    }
                }
                // A failed directory sync is fatal even during a purge. The failure may also have lost the directory
                // entry of a new WAL segment or snapshot file.
                Err(error @ wal::Error::Poisoned { .. }) => {
                    fail(&shared, router, Fatal::new("purge", &error))
                }
                Err(error) => shared.chores.failed(task, &error, router),
            };
            if shared.is_ready() {
                crate::leader_check::forget_settled_doubts(&*disk, &config, shared.member_id);
            }
            if config.wals_max > 0 {
                log(
                    "purge files of the WAL",
                    wal::Segments::list(&*disk, &config.wal_dir()).and_then(|segments| {
                        let free_bytes = disk.free_bytes(&config.wal_dir());
                        let needed = shared.needed_segments(&segments, data_file_bytes, free_bytes);
                        segments.purge(&*disk, config.wals_max.max(needed))
                    }),
                );
            }
            log(
                "purge files of old snapshots",
                wal::snapfile::purge(&*disk, &config.snap_dir(), config.snapshots_max),
            );
        }));
    }

    /// Begins a graceful shutdown with a final commit. No more entries will arrive.
    fn stop(&mut self) {
        self.stopping = true;
        // No exchange begins any more, and the final commit may wait for a snapshot.
        self.commits.hold_snapshots(false);
        self.commits.wait(Waiting::Stop);
    }
}
