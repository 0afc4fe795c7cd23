//! The journal stage, which takes the place of the raft stage, the WAL and the peer transport when an external database
//! keeps the log. It takes the same requests and produces the same committed entries, and like the raft stage it does
//! no I/O.
//!
//! One request is in flight at a time, and whatever arrives meanwhile shares the next round. After any failure, the
//! stage resumes under a new epoch and reads to the end of the log, which tells it whether its last batch has arrived.
//!
//! ```text
//!            ┌─────── failure, or a check of the engine fails ───────┐
//!            ▼                                                       │
//! start ─▶ resume ──Resumed──▶ round ─▶ round ─▶ round ─▶ ... ───────┘
//!           │ ▲
//!           ▼ │  the gate is closed, a snapshot is needed, or the journal is halted
//!           wait
//! ```
//!
//! `outbox` builds the batches, `session` times the retries, `roster` and `membership` deal with the other members, and
//! `snapshots` keeps the log short. docs/decisions/journal.md explains why the protocol is correct.

mod membership;
mod outbox;
mod roster;
mod session;
pub(crate) mod snapshot_transfer;
mod snapshots;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use api::error::{self, Status};
use disk::Disk;
use gocompat::log::{Level, LogLine};
use journal_protocol::{
    Append, Appended, Caller, CompactionHash, Confirmed, Damage, ENTRY_BYTES_MAX, ErrorKind, Halt, MemberRow,
    Position, Profile, Report, Request, Response, Resume, Round, Row, retry_pause,
};
use mvcc::ViewSource;
use types::{ClusterId, LeaseId, LogIndex, MemberId, Term};
use wal::EntryKind;

use crate::config::Config;
use crate::convert::raft_entry;
use crate::error::Fatal;
use crate::measure::Measure;
use crate::message::{
    CommittedBatch, Event, Expiry, FromJournal, FrontendEvent, JournalEvent, JournalTask, Leadership,
    RaftRequest, Task, ToApply, ToBackend, ToFront, ToRaft,
};
use crate::raft_stage::{Unapplied, answer_read, refuse};
use crate::router::{Router, ToJournal, fail};
use crate::shared::journal_state::State;
use crate::shared::{ClusterInfo, Shared};

use outbox::{LeaseRequest, Outbox, Proposal};
use roster::Roster;
use session::Session;
use snapshots::Snapshots;

/// A member without a confirmed round for this long reports that it has no leader, unless rounds are always slow.
const LEADERLESS_AFTER: Duration = Duration::from_secs(3);
/// A reconnection to the same server counts as an outage if the last contact is longer ago than this. Shorter breaks
/// only postpone the leases that are about to expire, or a load balancer that often closes connections would keep them
/// alive for ever.
const OUTAGE_AFTER: Duration = Duration::from_secs(2);
/// A round that takes longer than this may have held up renewals.
const SLOW_ROUND: Duration = Duration::from_millis(500);
/// A lost write is only sent again within this many election timeouts, because its client may have left unnoticed. A follower
/// of etcd can deliver a write even later.
const RESEND_TIMEOUTS: u32 = 3;
/// The time between two resumes while the journal is halted or a snapshot is loading. They serve as heartbeats.
const WAIT: Duration = Duration::from_secs(1);
/// How long a member that is stopping may take to send its last writes and leave the cluster.
const STOP_WITHIN: Duration = Duration::from_secs(3);
/// A problem that persists is logged this often.
const REPEAT_WARNING_AFTER: Duration = Duration::from_secs(30);
/// An apply stage that leaves an entry waiting for this long is stuck.
const STUCK_AFTER: Duration = Duration::from_secs(5);
/// The stage reads no more rows while entries of this size are waiting for the apply stage.
const READ_AHEAD_BYTES: usize = 32 << 20;

/// What the stage starts from.
pub(crate) struct Start {
    /// The row at which the data file ends.
    pub(crate) position: Position,
    /// Whether `position` is missing from the log. It is then only evidence, and the data file may end before it.
    pub(crate) is_lost: bool,
    /// Whether the data file is merely one of the journal's snapshots, although `position` is lost.
    pub(crate) is_only_evidence: bool,
    pub(crate) predecessor: Option<MemberId>,
    /// The cluster IDs of the journals that ours has replaced, oldest first.
    pub(crate) replaced: Vec<u64>,
    pub(crate) seed: u64,
    pub(crate) unix_ms: u64,
}

/// The journal stage.
pub struct JournalStage {
    shared: Arc<Shared>,
    config: Arc<Config>,
    disk: Arc<dyn Disk>,
    views: ViewSource,
    profile: Profile,
    /// The previous process on this data directory.
    predecessor: Option<MemberId>,
    is_lost: bool,
    is_only_evidence: bool,
    /// The journals that ours has replaced, and that we haven't looked for yet.
    replaced: Vec<u64>,
    /// The one that we are looking for, because ours is gone. It is back if the database has lost an import.
    earlier_journal: Option<u64>,
    /// When the stage started, on both clocks.
    started: (Instant, u64),
    /// The last row that we have confirmed.
    position: Position,
    /// The end of the log, as of the last round.
    last: Position,
    session: Session,
    in_flight: Option<InFlight>,
    outbox: Outbox,
    roster: Roster,
    snapshots: Snapshots,
    unapplied: Unapplied,
    /// The read index requests for the next round.
    reads: Vec<u64>,
    /// The lease queries for the next round.
    queries: Vec<LeaseRequest>,
    /// The lease queries that can be answered once we have confirmed the given row.
    answerable: Vec<(u64, LeaseRequest)>,
    /// The term to end, and the leader of the next one.
    election: Option<(Term, MemberId)>,
    /// The highest row that we were notified of since the last round began.
    notified: u64,
    poll_at: Instant,
    report_at: Instant,
    /// When the last round was confirmed. `None` once that is so long ago that we have no leader.
    confirmed_at: Option<Instant>,
    /// When we sent the last round that read to the end of the log. All later rows were appended after that.
    read_all_at: Option<Instant>,
    failed_appends: Option<FailedAppends>,
    /// The applied index, and since when the entry after it has been waiting.
    applying: (LogIndex, Instant),
    /// When we last handed the leadership over because of our disk.
    handed_over_at: Option<Instant>,
    interruptions: Interruptions,
    announced: Leadership,
    is_listed: bool,
    has_joined: bool,
    halt: Option<Halt>,
    warned_at: Option<Instant>,
    /// Since when the current commit of the data file has been running.
    commit_since: Instant,
    file_full: bool,
    overloaded: bool,
    /// The deadline of a graceful shutdown.
    stop_by: Option<Instant>,
    /// Whether the stage has finished its shutdown or has failed.
    is_done: bool,
}

struct InFlight {
    sent_at: Instant,
    /// Our row at that time.
    row: u64,
    is_round: bool,
    appends: bool,
    reads: Vec<u64>,
    queries: Vec<LeaseRequest>,
    /// For a round with a report, the membership when it was sent.
    joined: Option<Arc<ClusterInfo>>,
    is_last: bool,
}

/// The failures since our last append that succeeded. A database that is full, locked or short of a privilege still
/// confirms every round that only reads.
#[derive(Clone, Copy)]
struct FailedAppends {
    since: Instant,
    retry_at: Instant,
}

/// Tracks the times at which clients couldn't renew their leases through this member.
struct Interruptions {
    count: u64,
    /// When the engine last let us go on.
    contact_at: Instant,
    /// The server whose log we have followed since the last resume. `None` at the start, and once we need a snapshot.
    server: Option<u64>,
    was_slow: bool,
}

fn tell_apply(event: Event, router: &dyn Router) {
    router.to_apply(ToApply::Journal(JournalEvent(event)));
}

impl JournalStage {
    pub(crate) fn new(
        start: Start,
        shared: Arc<Shared>,
        config: Arc<Config>,
        disk: Arc<dyn Disk>,
        views: ViewSource,
        now: Instant,
    ) -> JournalStage {
        JournalStage {
            profile: Profile {
                name: config.name.clone(),
                client_urls: config.advertise_client_urls.clone(),
                version: config.line.version(),
            },
            predecessor: start.predecessor,
            is_lost: start.is_lost,
            is_only_evidence: start.is_only_evidence,
            replaced: start.replaced,
            earlier_journal: None,
            started: (now, start.unix_ms),
            position: start.position,
            last: start.position,
            session: Session::new(now),
            in_flight: None,
            outbox: Outbox::new(shared.member_id),
            roster: Roster::default(),
            snapshots: Snapshots::new(shared.cluster_info().cluster_version, start.seed, now),
            unapplied: Unapplied::new(config.client_memory_bytes.min(2 * READ_AHEAD_BYTES)),
            reads: Vec::new(),
            queries: Vec::new(),
            answerable: Vec::new(),
            election: None,
            notified: 0,
            poll_at: now,
            report_at: now,
            confirmed_at: None,
            read_all_at: None,
            failed_appends: None,
            applying: (LogIndex::ZERO, now),
            handed_over_at: None,
            interruptions: Interruptions {
                count: 0,
                contact_at: now,
                server: None,
                was_slow: false,
            },
            announced: Leadership {
                term: start.position.term,
                leader: MemberId::NONE,
            },
            is_listed: false,
            has_joined: false,
            halt: None,
            warned_at: None,
            commit_since: now,
            file_full: false,
            overloaded: false,
            stop_by: None,
            is_done: false,
            shared,
            config,
            disk,
            views,
        }
    }

    /// Drains and processes `inputs`, and sends the resulting messages through `router`. `inputs` may be empty if only
    /// time has passed.
    pub fn handle(&mut self, inputs: &mut Vec<ToRaft>, now: Instant, router: &dyn Router) {
        self.unapplied.note_applied(self.shared.applied());
        // Check this first. If the process was frozen, the inputs may hold decisions that are long out of date.
        let patience = LEADERLESS_AFTER.max(self.session.longest_usual_round());
        if self.confirmed_at.is_some_and(|at| at + patience < now) {
            self.lose_touch(router);
        }
        for input in inputs.drain(..) {
            self.take(input, now, router);
        }
        if self
            .stop_by
            .is_some_and(|at| at <= now || self.confirmed_at.is_none())
        {
            self.finish(router);
        }
        if self.in_flight.is_none() && !self.is_done {
            match self.session.allows_rounds() {
                true => self.send_round(now, router),
                false => self.send_resume(now, router),
            }
        }
    }

    fn state(&self) -> &State {
        (self.shared.journal.as_ref()).expect("the member of a journal has its state")
    }

    fn take(&mut self, input: ToRaft, now: Instant, router: &dyn Router) {
        match input {
            ToRaft::Requests(requests) => {
                for request in requests {
                    self.take_request(request, None, now, router);
                }
            }
            _ if self.is_done => {}
            ToRaft::Tick => self.tick(now, router),
            ToRaft::Journal(FromJournal::Response(result)) => self.take_response(result, now, router),
            ToRaft::Journal(FromJournal::Connected { took }) => self.session.connect_time = took,
            ToRaft::Journal(FromJournal::Notified { row }) => self.notified = self.notified.max(row),
            ToRaft::ForJournal(JournalTask(task)) => match task {
                Task::Lease { id, lease } => self.take_lease_request(id, lease, now, router),
                Task::Expire(request, expiry) => self.take_request(request, Some(expiry), now, router),
                Task::Pinned(file) => self.pinned(file.map(|file| *file), now, router),
                Task::Damaged(damage) => {
                    let advice =
                        "Within --auto-repair-limit, the next start will load the data from the journal";
                    self.fail(
                        &format!("the cached data file is damaged ({damage}). {advice}"),
                        router,
                    );
                }
                Task::Stored(result) => self.stored(result, now, router),
                Task::Loaded(result) => self.loaded(result, now, router),
            },
            ToRaft::Installed { .. } => self.installed(now),
            ToRaft::DiskFull(_, is_full) => {
                self.file_full = is_full;
                self.shared.raft_status.set_full_disks(false, is_full);
            }
            ToRaft::Overloaded(overloaded) => self.overloaded = overloaded,
            ToRaft::Stop => _ = self.stop_by.get_or_insert(now + STOP_WITHIN),
            // Progress and membership are read from `Shared` when they are needed.
            ToRaft::Applied { .. } | ToRaft::ConfApplied { .. } | ToRaft::ClusterVersionLowered => {}
            // There are no peers and no WAL to send these.
            ToRaft::Persisted { .. }
            | ToRaft::Peer(_)
            | ToRaft::ForeignSnapshot { .. }
            | ToRaft::Unreachable { .. }
            | ToRaft::Down { .. }
            | ToRaft::SnapshotSent { .. }
            | ToRaft::CatchUpEntries(_) => {}
        }
    }

    fn take_request(
        &mut self,
        request: RaftRequest,
        expiry: Option<Expiry>,
        now: Instant,
        router: &dyn Router,
    ) {
        let (id, term, data) = match request {
            RaftRequest::Propose { id, data } => (id, None, data),
            RaftRequest::ProposeAsLeader { id, term, data } => (id, Some(term), data),
            RaftRequest::ProposeConfChange { id, .. } | RaftRequest::Promote { id, .. } => {
                return refuse(&self.shared, id, error::MEMBERS_OF_JOURNAL, router);
            }
            RaftRequest::Withdraw { id } => return self.outbox.withdraw(id),
            RaftRequest::ReadIndex { id } => return self.take_read(id, router),
            RaftRequest::CatchUp => return self.poll_at = now,
            RaftRequest::TransferLeader { to } => {
                return self.election = self.leads().then_some((self.position.term, to));
            }
        };
        let refusal = self.closure().or(match () {
            () if data.len() > ENTRY_BYTES_MAX => Some(error::REQUEST_TOO_LARGE),
            // Leases must expire even if there is nobody to hand over to.
            () if self.file_full && expiry.is_none() => Some(error::NO_SPACE),
            () if self.overloaded || self.outbox.is_full() => Some(error::REQUEST_TOO_MANY_REQUESTS),
            () => None,
        });
        match refusal {
            Some(status) => refuse(&self.shared, id, status, router),
            None => self.outbox.push(Proposal {
                id,
                kind: EntryKind::Normal,
                data,
                until: now + self.config.request_timeout(),
                term,
                expiry,
            }),
        }
    }

    fn take_read(&mut self, id: u64, router: &dyn Router) {
        if let Some(status) = self.halt.map(status_of) {
            for front in self.shared.fronts_of(id) {
                let event = FrontendEvent::ReadRefused(id, status.clone());
                router.to_front(front, ToFront::Events(vec![event]));
            }
        } else if self.session.allows_rounds() && !self.is_done {
            // Otherwise the request is dropped, and the front thread repeats it once we have resumed.
            self.reads.push(id);
        }
    }

    fn take_lease_request(&mut self, id: u64, lease: Option<LeaseId>, now: Instant, router: &dyn Router) {
        let until = now + self.config.request_timeout();
        match (self.closure(), lease) {
            (Some(status), _) => tell_apply(Event::Refused { id, status }, router),
            (None, Some(_)) => self.outbox.renew(LeaseRequest { id, lease, until }),
            (None, None) => self.queries.push(LeaseRequest { id, lease, until }),
        }
    }

    /// Why no new request will ever be appended.
    fn closure(&self) -> Option<Status> {
        match self.stop_by.is_some() || self.is_done {
            true => Some(error::STOPPED),
            false => self.halt.map(status_of),
        }
    }

    fn lacks_memory(&self) -> bool {
        self.overloaded || self.unapplied.is_full()
    }

    fn tick(&mut self, now: Instant, router: &dyn Router) {
        self.refuse_queued(now, &error::TIMEOUT, router);
        let commit = &self.shared.inflight_commit;
        if commit.tick() <= 1 {
            self.commit_since = now;
        }
        let is_stalled = self.commit_since + self.config.request_timeout() + commit.write_time() < now;
        self.shared.raft_status.set_data_file_stalled(is_stalled);
        let applied = self.shared.applied();
        if applied != self.applying.0 || applied >= self.position.index {
            self.applying = (applied, now);
        }
    }

    /// Whether we would expire leases late, because we can't keep up with the log.
    fn lags(&self, now: Instant) -> bool {
        self.lacks_memory() || self.applying.1 + STUCK_AFTER <= now
    }

    /// Refuses the queued requests whose deadline is at or before `until`.
    fn refuse_queued(&mut self, until: Instant, status: &Status, router: &dyn Router) {
        for id in self.outbox.drop_proposals(|proposal| proposal.until <= until) {
            refuse(&self.shared, id, status.clone(), router);
        }
        let mut ids = self.outbox.drop_renewals(|renewal| renewal.until <= until);
        let queries = self.queries.extract_if(.., |query| query.until <= until);
        let answerable = self.answerable.extract_if(.., |(_, query)| query.until <= until);
        ids.extend(
            queries
                .chain(answerable.map(|(_, query)| query))
                .map(|query| query.id),
        );
        for id in ids {
            let status = status.clone();
            tell_apply(Event::Refused { id, status }, router);
        }
    }

    fn caller(&self) -> Caller {
        Caller {
            cluster_id: ClusterId(self.earlier_journal.unwrap_or(self.shared.cluster_id)),
            member: self.shared.member_id,
            epoch: self.session.epoch(),
            // All our rows come after those of an earlier journal, so showing it our position halts it.
            position: Position {
                row: self
                    .earlier_journal
                    .map_or(self.position.row, |_| i64::MAX as u64),
                ..self.position
            },
        }
    }

    fn send_resume(&mut self, now: Instant, router: &dyn Router) {
        let Some(resumption) = self.session.resume(now) else {
            return;
        };
        let resume = Resume {
            caller: self.caller(),
            profile: self.profile.clone(),
            is_new: !self.is_listed,
            replaces: self.predecessor,
            opens_gate: resumption.opens_gate,
        };
        self.in_flight = Some(InFlight {
            sent_at: now,
            row: self.position.row,
            is_round: false,
            appends: false,
            reads: Vec::new(),
            queries: Vec::new(),
            joined: None,
            is_last: false,
        });
        router.to_journal(ToJournal::Request(
            Box::new(Request::Resume(resume)),
            resumption.timeout,
        ));
    }

    /// Begins a round if there is a reason for one.
    fn send_round(&mut self, now: Instant, router: &dyn Router) {
        let own = self.shared.member_id;
        let mut append = self.next_append(now, router);
        let is_last = append.is_none() && self.stop_by.is_some() && !self.outbox.is_unsettled();
        if is_last {
            let removal = self.removal_of(own);
            append = Some(self.outbox.send_changes([removal]));
        }
        let can_read = !self.lacks_memory();
        let is_behind = can_read && self.position.row < self.last.row.max(self.notified);
        let is_asked = append.is_some() || !self.reads.is_empty() || !self.queries.is_empty();
        let reports = is_last || self.report_at <= now;
        if !(is_asked || is_behind || reports || self.poll_at <= now) {
            return;
        }
        let report = reports.then(|| Report {
            applied: self.shared.applied(),
            compaction: self.views.peek().hashes.last().map(|last| CompactionHash {
                revision: last.revision,
                compact_revision: last.compact_revision,
                hash: last.hash,
            }),
            evicts: match (is_last, self.leads()) {
                (true, _) => vec![own],
                (false, true) => self.roster.overdue(),
                (false, false) => Vec::new(),
            },
        });
        let round = Round {
            caller: self.caller(),
            append,
            report,
            bytes_max: if can_read { self.session.read_bytes() } else { 0 },
        };
        let timeout = self.session.round_timeout(round.append.is_some());
        (self.notified, self.poll_at) = (0, now + self.config.journal_poll_interval);
        self.in_flight = Some(InFlight {
            sent_at: now,
            row: self.position.row,
            is_round: true,
            appends: round.append.is_some(),
            reads: std::mem::take(&mut self.reads),
            queries: std::mem::take(&mut self.queries),
            joined: reports.then(|| self.shared.cluster_info()),
            is_last,
        });
        router.to_journal(ToJournal::Request(Box::new(Request::Round(round)), timeout));
    }

    fn next_append(&mut self, now: Instant, router: &dyn Router) -> Option<Append> {
        let is_pausing = self.failed_appends.is_some_and(|failed| now < failed.retry_at);
        if self.outbox.is_unsettled() || is_pausing && self.stop_by.is_none() {
            return None;
        }
        if !self.has_joined {
            // Every member would stop at an entry that publishes the attributes of a stranger, so the join comes first.
            return (self.read_all_at.is_some() && self.stop_by.is_none()).then(|| self.join());
        }
        if let Some((term, leader)) = self.election.take() {
            return Some(self.outbox.send_election(term, leader));
        }
        self.drop_outdated(now, router);
        self.outbox.send_queued().or_else(|| {
            if self.stop_by.is_none() {
                // If no client writes, an empty batch finds out when appends work again.
                return self.failed_appends.map(|_| self.outbox.send_changes([]));
            }
            let successor = (self.last.leader == self.shared.member_id).then(|| self.heir())??;
            Some(self.outbox.send_election(self.last.term, successor))
        })
    }

    /// Drops the queued proposals that events have overtaken.
    fn drop_outdated(&mut self, now: Instant, router: &dyn Router) {
        let interruption = self.interruptions.count;
        // While a member's appends fail, its clients can't renew their leases.
        let spares_leases = self.failed_appends.is_some() || self.roster.may_hold_up_renewals(now);
        let is_void = |expiry: Expiry| expiry.interruption != interruption || spares_leases;
        let void = self
            .outbox
            .drop_proposals(|proposal| proposal.expiry.is_some_and(is_void));
        for id in void.into_iter().chain(self.outbox.drop_overtaken_expiries()) {
            tell_apply(Event::Spared { id }, router);
        }
        let leads_in = self.leads().then_some(self.last.term);
        for id in self
            .outbox
            .drop_proposals(|proposal| proposal.term.is_some() && proposal.term != leads_in)
        {
            refuse(&self.shared, id, error::NOT_LEADER, router);
        }
        for id in self.outbox.drop_proposals(|proposal| proposal.until <= now) {
            refuse(&self.shared, id, error::TIMEOUT, router);
        }
    }

    fn take_response(
        &mut self,
        result: Result<Response, journal_protocol::Error>,
        now: Instant,
        router: &dyn Router,
    ) {
        let Some(mut request) = self.in_flight.take() else {
            return;
        };
        if let Ok(Response::Confirmed(confirmed)) = result {
            if let Err(damage) = self.confirmed(request, *confirmed, now, router) {
                let advice = "Take a snapshot from a member that still runs with `mainstay snapshot save`, or from \
                              your backups, and run `mainstay journal import --replace --bump-revision 1000000000` with it";
                self.fail(&format!("{damage}. {advice}"), router);
            }
            return;
        }
        self.reads.clear();
        self.queries.append(&mut request.queries);
        self.is_listed |= matches!(
            result,
            Ok(Response::Resumed { .. } | Response::GateClosed | Response::Trimmed | Response::Halted(..))
        );
        match result {
            Err(error) => {
                self.state().counters.failures.add(1);
                if error.kind == ErrorKind::TimedOut {
                    self.session.timed_out(request.is_round, request.appends);
                }
                self.session.failed(now);
                if request.appends {
                    self.note_failed_append(&error.message, now);
                }
                self.note_problem(error.message, now, router);
            }
            Ok(Response::MustResume | Response::Confirmed(_)) => self.session.failed(now),
            Ok(Response::Halted(halt, members)) => self.halted(halt, members, now, router),
            Ok(Response::Removed | Response::Replaced) if self.stop_by.is_some() => self.finish(router),
            Ok(Response::Removed) => {
                let reason = "this member has been removed, because it was silent for a minute or another process has \
                              started on a copy of its data directory. Start it again, and it will rejoin";
                self.fail(reason, router);
            }
            Ok(Response::Replaced) => self.journal_replaced(now, router),
            Ok(Response::IdTaken) => self.fail(
                "another member has picked a similar ID. Start this one again",
                router,
            ),
            Ok(Response::Resumed { .. } | Response::GateClosed | Response::Trimmed) if self.is_lost => {
                let reason = "the server that answered at the start was out of date. Start this member again";
                self.fail(reason, router);
            }
            Ok(Response::GateClosed) => {
                self.session.gate_is_closed(now);
                let problem =
                    "the database has restarted or failed over, and not all members have checked it yet";
                self.state()
                    .update(|status| status.problem = Some(problem.to_owned()));
            }
            Ok(Response::Resumed { server }) if !self.snapshots.is_loading => {
                self.resumed(server, now, router)
            }
            // A snapshot has been loaded since we asked.
            Ok(Response::Trimmed) if request.row != self.position.row => self.session.wait_until(now),
            Ok(Response::Trimmed | Response::Resumed { .. }) => {
                self.interruptions.server = None;
                self.outbox.abandon();
                self.session.wait_until(now + WAIT);
                self.load_snapshot(now, router);
                let problem = "this member has fallen behind the log, and is loading a snapshot";
                self.state()
                    .update(|status| _ = status.problem.get_or_insert(problem.to_owned()));
            }
        }
    }

    fn resumed(&mut self, server: u64, now: Instant, router: &dyn Router) {
        self.session.resumed();
        self.outbox.fence();
        self.report_at = now;
        if self.halt.take().is_some() {
            self.state().update(|status| status.halt = None);
        }
        // However short a failover was for us, the other members may still be reconnecting.
        let is_new_server = self.interruptions.server.replace(server) != Some(server);
        let is_outage = is_new_server || self.interruptions.contact_at + OUTAGE_AFTER < now;
        self.interrupted(is_outage, now, router);
        self.tell_fronts(&FrontendEvent::FirstCommitInTerm, router);
    }

    fn journal_replaced(&mut self, now: Instant, router: &dyn Router) {
        // Being listed took a synchronous commit, so only then do we know that our journal had been confirmed.
        if let Some(earlier) = self.replaced.pop().filter(|_| self.is_listed) {
            self.earlier_journal = Some(earlier);
            self.session.wait_until(now);
        } else if self.file_full {
            self.session.wait_until(now + WAIT);
            let problem = "the journal has been replaced, and may lack this member's last writes, which its full disk can't \
                           hold. Free some space, or save them with `mainstay snapshot save` and then restart this member";
            self.note_problem(problem.to_owned(), now, router);
            self.lose_touch(router);
        } else {
            self.fail(
                "the journal has been replaced. Start this member again, and it will load the new data",
                router,
            );
        }
    }

    fn halted(&mut self, halt: Halt, mut members: Vec<MemberRow>, now: Instant, router: &dyn Router) {
        self.session.wait_until(now + WAIT);
        self.halt = Some(halt);
        let own = self.shared.member_id;
        let evidence = self.earlier_journal.map(|id| (id, self.caller().position));
        if self.state().status().evidence != evidence {
            self.state().update(|status| status.evidence = evidence);
            router.to_backend(ToBackend::RecordPosition);
        }
        tell_apply(Event::Halted, router);
        let has_lost_rows = members.iter().any(|row| row.id == own && row.has_lost_rows);
        // Of the members with the same data, the advice should name one that is running.
        self.roster.update(&members, own, now);
        let running = self.roster.active();
        members.sort_by_key(|row| row.id == own || running.contains_key(&row.id));
        let problem = format!("the journal is halted: {}", halt.explain(&members));
        if self.state().status().problem.as_ref() != Some(&problem) {
            router.log(LogLine::new(Level::Error, problem.clone()));
        }
        self.state().update(|status| {
            (status.halt, status.members, status.problem) = (Some(halt), members, Some(problem));
        });
        self.outbox.abandon();
        self.refuse_queued(now + self.config.request_timeout(), &status_of(halt), router);
        self.lose_touch(router);
        self.tell_fronts(&FrontendEvent::FirstCommitInTerm, router);
        // A member that has started on a halted journal can never become ready. If it has lost rows, it has newer data
        // than anybody could tell it about, and the operator needs to get at it. A snapshot, however, may be older
        // than the users' permissions.
        self.shared
            .set_readable((has_lost_rows && !self.is_only_evidence) || self.config.serves_before_ready);
    }

    fn confirmed(
        &mut self,
        request: InFlight,
        confirmed: Confirmed,
        now: Instant,
        router: &dyn Router,
    ) -> Result<(), Damage> {
        self.note_round(&request, now, router);
        match &confirmed.appended {
            None | Some(Appended::Row(_)) => {}
            // The proposals for the old term are dropped before the next batch, because `last` has the new one.
            Some(Appended::TermEnded) => self.outbox.take_back(),
            Some(Appended::Renewed(leases)) => {
                self.outbox.take_back();
                let is_renewed = |expiry: Expiry| leases.contains(&expiry.lease);
                for id in self
                    .outbox
                    .drop_proposals(|proposal| proposal.expiry.is_some_and(is_renewed))
                {
                    tell_apply(Event::Spared { id }, router);
                }
            }
        }
        let row_before = self.position.row;
        let had_joined = self.has_joined;
        let last = confirmed.rows.last;
        let Read {
            batches,
            renewals,
            mut answers,
            has_own_row,
        } = self.read_rows(confirmed.rows.rows)?;
        if let Some(FailedAppends { since, .. }) = self.failed_appends.take_if(|_| has_own_row) {
            self.state().update(|status| status.write_problem = None);
            if since + OUTAGE_AFTER < now {
                self.interruptions.contact_at = since;
                self.interrupted(true, now, router);
            }
        }
        let appended_after = match confirmed.appended {
            Some(Appended::Row(row)) if row == row_before + 1 => Some(request.sent_at),
            _ => self.read_all_at,
        };
        self.last = if last.row > self.position.row {
            last
        } else {
            self.position
        };
        self.publish_position(router);
        for batch in batches {
            self.unapplied.push(&batch.entries);
            router.to_apply(ToApply::Committed(batch));
        }
        let row = self.position.row;
        self.answerable
            .extend(request.queries.into_iter().map(|query| (last.row, query)));
        let answerable = self.answerable.extract_if(.., |(needed, _)| *needed <= row);
        answers.extend(answerable.map(|(_, query)| query.id));
        if self.announce_leader(true, router) || row > row_before || !answers.is_empty() {
            tell_apply(
                Event::Advanced {
                    row,
                    appended_after,
                    renewals,
                    answers,
                },
                router,
            );
        }
        for id in request.reads {
            answer_read(&self.shared, id, self.last.index, router);
        }
        if row == self.last.row {
            self.read_all_at = Some(request.sent_at);
            if self.outbox.is_fenced() {
                let patience = self.config.election_timeout() * RESEND_TIMEOUTS;
                let until = now + self.config.request_timeout().saturating_sub(patience);
                for id in self.outbox.drop_unsettled(until) {
                    refuse(&self.shared, id, error::TIMEOUT_DUE_TO_LEADER_FAIL, router);
                }
                self.outbox.take_back();
            } else if self.outbox.is_unsettled() {
                // The two steps of the round must have reached different servers, as can happen behind a pooler.
                self.session.failed(now);
            }
        }
        if let (Some(overview), Some(joined)) = (confirmed.overview, request.joined) {
            let stored_bytes = overview.snapshot_bytes;
            self.review_members(overview, &joined, now, router);
            self.consider_snapshot(stored_bytes, request.sent_at, router);
            self.report_at = request.sent_at + self.roster.report_interval(self.last.leader);
        }
        if self.has_joined && !had_joined {
            // Find out at once whether the cluster needs a leader.
            self.report_at = now;
        }
        if request.is_last {
            self.finish(router);
        }
        Ok(())
    }

    /// Verifies confirmed rows and moves our position past them.
    fn read_rows(&mut self, rows: Vec<Row>) -> Result<Read, Damage> {
        let mut read = Read::default();
        for mut row in rows {
            if row.data.is_empty() {
                row.data = self.outbox.unsettled_data().unwrap_or_default();
            }
            let leader = self.position.leader;
            let batch = self.position.advance(&row)?;
            if batch.new_leader.is_some() && batch.author == leader {
                self.shared.raft_status.set_transfer_term(self.position.term);
            }
            let is_foreign = batch.author != self.shared.member_id;
            if !is_foreign {
                (self.has_joined, read.has_own_row) = (true, true);
                read.answers.extend(self.outbox.settle(batch.number));
                self.state().counters.rows_appended.add(1);
                self.state().counters.bytes_appended.add(row.data.len() as u64);
            }
            read.renewals.extend(&batch.renewals);
            let entries = batch.entries_at(&self.position).map(raft_entry);
            match read.batches.last_mut() {
                Some(last) if last.is_foreign == is_foreign => last.entries.extend(entries),
                _ if batch.entries.is_empty() => {}
                _ => read.batches.push(CommittedBatch {
                    entries: entries.collect(),
                    is_foreign,
                }),
            }
        }
        Ok(read)
    }

    /// Makes our position visible to the other threads, which must happen before its entries are applied.
    fn publish_position(&self, router: &dyn Router) {
        self.state()
            .update(|status| (status.position, status.last) = (self.position, self.last));
        self.shared.raft_status.set_committed(self.last.index);
        if self.shared.set_durable(self.position.index) {
            router.to_apply(ToApply::Durable);
        }
    }

    /// Records a confirmed round, and makes up for any time in which leases couldn't be renewed.
    fn note_round(&mut self, request: &InFlight, now: Instant, router: &dyn Router) {
        let took = now.saturating_since(request.sent_at);
        router.measure(Measure::JournalRound { took });
        self.state().counters.rounds.add(1);
        self.state().update(|status| status.problem = None);
        self.session.confirmed(took, request.appends);
        if self.failed_appends.is_none() && self.warned_at.take().is_some() {
            router.log(LogLine::info("the journal answers again"));
        }
        let was_out_of_touch = self.confirmed_at.replace(now).is_none();
        // Only the first of several slow rounds counts, or no lease would expire on a database that is always slow.
        let was_slow = std::mem::replace(&mut self.interruptions.was_slow, took > SLOW_ROUND);
        if was_out_of_touch || (took > SLOW_ROUND && !was_slow) {
            self.interrupted(was_out_of_touch, now, router);
        }
        self.interruptions.contact_at = now;
    }

    fn interrupted(&mut self, is_outage: bool, now: Instant, router: &dyn Router) {
        if is_outage {
            self.roster.end_outage(now);
        }
        let interruptions = &mut self.interruptions;
        interruptions.count += 1;
        let event = Event::Interrupted {
            number: interruptions.count,
            since: std::mem::replace(&mut interruptions.contact_at, now),
            is_outage,
        };
        tell_apply(event, router);
    }

    fn lose_touch(&mut self, router: &dyn Router) {
        (self.confirmed_at, self.election) = (None, None);
        self.shared.set_active(BTreeMap::new());
        self.announce_leader(false, router);
    }

    fn note_failed_append(&mut self, problem: &str, now: Instant) {
        let before = self.failed_appends;
        let since = before.map_or(now, |before| before.since);
        let retry_at = before.map_or(now, |_| now + retry_pause(now - since));
        self.failed_appends = Some(FailedAppends { since, retry_at });
        if since + LEADERLESS_AFTER <= now {
            self.state()
                .update(|status| status.write_problem = Some(problem.to_owned()));
        }
    }

    fn note_problem(&mut self, problem: String, now: Instant, router: &dyn Router) {
        if self.warned_at.is_none_or(|at| at + REPEAT_WARNING_AFTER <= now) {
            self.warned_at = Some(now);
            router.log(LogLine::warn("can't use the journal; trying again").with("error", problem.clone()));
        }
        self.state().update(|status| status.problem = Some(problem));
    }

    fn tell_fronts(&self, event: &FrontendEvent, router: &dyn Router) {
        for front in 0..self.shared.fronts {
            router.to_front(front, ToFront::Events(vec![event.clone()]));
        }
    }

    /// Ends a graceful shutdown. If we couldn't leave the cluster, the leader or our successor will remove us.
    fn finish(&mut self, router: &dyn Router) {
        if !std::mem::replace(&mut self.is_done, true) {
            router.to_apply(ToApply::Stop);
        }
    }

    fn fail(&mut self, reason: &str, router: &dyn Router) {
        self.is_done = true;
        fail(&self.shared, router, Fatal::new("journal", &reason));
    }
}

/// What the rows of one round hold.
#[derive(Default)]
struct Read {
    batches: Vec<CommittedBatch>,
    renewals: Vec<LeaseId>,
    /// The IDs of our own renewals among them.
    answers: Vec<u64>,
    has_own_row: bool,
}

/// The error for requests that need a halted journal.
fn status_of(halt: Halt) -> Status {
    match halt {
        Halt::LostRows { .. } => error::CORRUPT,
        Halt::Sealed => error::JOURNAL_SEALED,
    }
}
