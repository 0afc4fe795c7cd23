//! The frontend handles everything that happens to a client request before and after consensus. It validates and
//! authorizes requests, turns writes into proposals, serves reads from published views of the store, and delivers watch
//! events.
//!
//! Each front thread has its own [`Frontend`], so reads and watches scale across cores without passing through the raft
//! or apply stage. A frontend never opens a socket, reads a clock or blocks. The time is passed in as an argument,
//! callers are identified by tokens, and [`Frontend::poll`] returns the work that the thread has to carry out. This
//! lets the real server and the deterministic simulation run the same code.
//!
//! The submodules are:
//!
//! - `calls`, `auth_calls`, `member_calls`, `maintenance` and `peer_calls` handle unary calls. Start with `calls`.
//! - `streams` handles streaming calls, with help from `watch` and `snapshot`.
//! - `validate`, `identity` and `authorize` check the request, its user and that user's rights.
//! - `linearizable` schedules reads, `read` runs them, `pieces` streams large responses, and `encode` produces the
//!   bytes.
//! - `write_queue`, `read_queue` and `password_queue` keep the member fair under overload.
//! - `jobs` moves slow work to pool threads.

mod auth_calls;
mod authorize;
mod calls;
mod encode;
mod identity;
mod jobs;
mod linearizable;
mod maintenance;
mod member_calls;
mod outcomes;
mod password_queue;
mod peer_calls;
mod pieces;
mod preliminary_read;
mod read;
mod read_queue;
mod snapshot;
mod streams;
#[cfg(test)]
mod tests;
mod validate;
mod watch;
mod write_queue;

use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use api::error::{self, Code, Status};
use api::version::{ReleaseLine, Version};
use budget::Budget;
use bytes::Bytes;
use mvcc::{EventBatch, View, ViewSource};
use smallvec::SmallVec;
use state_machine::Caller;
use types::{LeaseId, LogIndex, MemberId, Revision};

use self::encode::Header;
use self::linearizable::PendingReads;
use self::read::Failure;
use self::streams::Stream;
use crate::error::Fatal;
use crate::ids::{IdMap, RequestIds};
use crate::router::JobKind;
use crate::shared::Shared;
use crate::shared::counters::FrontCounters;

pub use crate::message::{ApplyRequest, FrontendEvent, LeaderRequest, LeaseInfo, Origin, RaftRequest};
pub use identity::Credentials;
pub use jobs::{FrontendJob, FrontendJobDone};
pub use member_calls::Reconfiguration;
pub use peer_calls::PeerRequest;
pub use pieces::{Delivery, StreamedResponse};
pub use validate::is_read_only;
pub use watch::WatcherInfo;

/// Identifies a call or a stream (it has nothing to do with auth tokens). The front thread chooses the number, which
/// must be unique among the frontend's open calls and streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

/// Everything about a request other than its message: the deadline, metadata, connection and credentials.
#[derive(Clone, Debug, Default)]
pub struct Context {
    /// When the client stops waiting (`grpc-timeout`).
    pub deadline: Option<Instant>,
    /// Metadata `hasleader: true`: refuse requests and end streams while there is no leader.
    pub require_leader: bool,
    /// Identifies the gRPC connection within this front thread, or 0 if there is none. Under overload, each connection
    /// gets an equal share of the write throughput.
    pub connection: u64,
    /// Bypass the write queue even under overload, so that later writes from other connections can't overtake this one.
    pub skips_queue: bool,
    /// The connection's memory budget, which is charged for everything the frontend holds for this call. The member's
    /// internal calls use the default budget, which never refuses a reservation.
    pub memory: Budget,
    /// Whether the call can end with [`Output::LargeReply`].
    pub delivery: Delivery,
    /// Marks the member's own health checks. Learners answer these too, because in etcd they bypass the gRPC
    /// interceptors.
    pub is_health_check: bool,
    /// Metadata `mainstay-compare: true`: the caller compares the members. It wants even an outvoted member's keys, and
    /// [`api::comparison::Reports`] in place of a hash.
    pub is_comparing: bool,
    /// Makes `Authenticate` check the password against this member's own copy of the users, in any state of the cluster.
    /// It then issues no token, and responds with the stored hash, which must not reach the client.
    pub only_checks_password: bool,
    /// `None` if the client does not authenticate.
    pub credentials: Option<Arc<Credentials>>,
    /// The name in a certificate that isn't among the `credentials`. It only says who the author of a write is.
    pub certificate: Option<Arc<str>>,
    /// The client's address; `None` on a unix socket.
    pub client: Option<IpAddr>,
    /// The user agent to show in the server's statistics for a call that has no gRPC connection. The frontend itself
    /// ignores it.
    pub agent: Option<Arc<str>>,
    /// The authenticated user. The frontend fills this in from the credentials, and ignores any value passed in.
    pub caller: Caller,
}

impl Context {
    /// The client's address, and the name in its certificate.
    pub fn source(&self) -> (Option<IpAddr>, Option<&str>) {
        let name = self.credentials.as_ref().and_then(|it| it.common_name.as_deref());
        (self.client, name.or(self.certificate.as_deref()))
    }
}

/// The immediate result of a call.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// The encoded response, or an error.
    Done(Result<Bytes, Status>),
    /// The result is not known yet, and will arrive as an [`Output::Reply`].
    Pending,
}

/// How a pending call ended, as reported in the metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// A read of this member's own store.
    Read,
    /// The call's raft entry was applied, whether the request succeeded or not.
    Applied,
    /// The call's proposal timed out.
    Unanswered,
    /// Anything else.
    Other,
}

/// What the frontend has found out about a request when it carried it out, which may be well after its arrival.
#[derive(Debug)]
pub enum Attribution {
    /// A call or a stream runs as this user.
    User(Token, Bytes),
    /// A stream has asked for a watcher, and was permitted to create it or not.
    Watcher(Token, api::etcdserverpb::WatchCreateRequest, Result<(), Status>),
}

/// Something that the front thread must do.
#[derive(Debug)]
pub enum Output {
    /// A call has ended. Its token is free again.
    Reply {
        /// The token of the call.
        token: Token,
        /// The encoded response, or an error.
        result: Result<Bytes, Status>,
        /// How the call has ended.
        ending: Ending,
    },
    /// A read has ended with a response that must be sent in pieces. Its token is free again.
    LargeReply {
        /// The token of the call.
        token: Token,
        /// A copy of the response in which every key-value pair is empty. It is only for statistics, and must not be
        /// sent to the client.
        outline: Bytes,
        /// The response.
        pieces: Box<StreamedResponse>,
    },
    /// Call `stream_poll` for this stream, because it has messages to send or can accept client messages again.
    Wake(Token),
    /// Requests for the raft stage, to be sent as one batch.
    Raft(Vec<RaftRequest>),
    /// Requests for the apply stage, to be sent as one batch.
    Apply(Vec<ApplyRequest>),
    /// Work that may wait for the disk or take long. Run it on a pool thread, and pass the result to
    /// [`Frontend::job_done`].
    Job(FrontendJob),
    /// The data file cannot be read, and the member must stop.
    Fatal(Fatal),
}

/// An encoded message for a client, in parts that are sent one after the other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Frame {
    /// The parts, in order. Small pieces have already been merged.
    pub parts: SmallVec<Bytes, 1>,
}

impl Frame {
    /// The length of the message.
    pub fn len(&self) -> usize {
        self.parts.iter().map(Bytes::len).sum()
    }

    /// Whether the message has no bytes. An empty message is still a message, and must be sent.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl From<Bytes> for Frame {
    fn from(message: Bytes) -> Frame {
        Frame {
            parts: [message].into(),
        }
    }
}

/// The result of polling a stream: the messages that are ready to be sent to its client.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StreamPoll {
    /// Messages, oldest first.
    pub frames: Vec<Frame>,
    /// If set, the stream ends with this status once `frames` have been sent, and its token can be reused.
    pub end: Option<Result<(), Status>>,
    /// There are more messages. Poll again when these are sent, without waiting for a wake-up.
    pub more: bool,
    /// For a watch stream, the number of events and other messages in `frames`.
    pub counts: FrameCounts,
}

/// The number of messages of each kind in the frames of a watch stream. For the metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FrameCounts {
    /// Events.
    pub events: u32,
    /// Responses to the client's requests, such as creating or cancelling a watcher.
    pub controls: u32,
    /// Progress notifications.
    pub progress: u32,
}

/// The settings of a frontend.
#[derive(Clone, Debug)]
pub struct FrontendConfig {
    /// The release line that this member emulates.
    pub line: ReleaseLine,
    /// The cluster ID to put in response headers.
    pub cluster_id: u64,
    /// The member ID to put in response headers.
    pub member_id: MemberId,
    /// The index of this front thread.
    pub slot: usize,
    /// The time at which the process started, in milliseconds since the Unix epoch.
    pub start_unix_ms: u64,
    /// `--max-request-bytes`.
    pub request_bytes_max: usize,
    /// `--max-txn-ops`.
    pub txn_ops_max: usize,
    /// `--strict-reconfig-check`: refuse membership changes that could cost the quorum.
    pub strict_reconfig_check: bool,
    /// Whether `--auto-cluster` is set.
    pub has_auto_cluster: bool,
    /// `--quota-backend-bytes`: 0 means the default of 2 GiB; a negative value means no quota.
    pub quota_bytes: i64,
    /// How long a request may wait for consensus: 5 s and two election timeouts.
    pub request_timeout: Duration,
    /// The election timeout.
    pub election_timeout: Duration,
    /// `--watch-progress-notify-interval`: 10 minutes by default, and at least 100 ms.
    pub progress_interval: Duration,
    /// The source of randomness for jitter.
    pub seed: u64,
}

/// The allowance for gRPC overhead, in bytes (etcd: embed, grpcOverheadBytes). Watch responses are fragmented at the
/// request size limit plus this allowance.
const GRPC_OVERHEAD_BYTES: usize = 512 * 1024;

/// The shortest interval between progress notifications.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Streams whose clients asked for a leader (`hasleader` metadata) are ended after this many election timeouts without
/// a leader.
const NO_LEADER_CHECKS: u32 = 3;

/// The error for a call whose client deadline has passed.
const GIVEN_UP: Status = Status::new(Code::DeadlineExceeded, "context deadline exceeded");

/// A request that waits for something.
#[derive(Debug)]
struct PendingRequest {
    caller: Token,
    what: WaitFor,
    started: Instant,
    /// When the request times out, and with which error.
    deadline: Option<(Instant, Status)>,
    /// The entry, if the request has been proposed to raft. Its reply then depends on the outcome of that proposal.
    proposal: Option<Bytes>,
    /// Whether the request has been proposed as a membership change, which is never sent again.
    is_change: bool,
    /// Whether [`Frontend::give_up`] has been called.
    is_given_up: bool,
    admission: Option<write_queue::Admission>,
    charge: limits::Charge,
    queued_read: Option<Arc<linearizable::QueuedRead>>,
    /// The budget that is charged for the response.
    memory: Budget,
    /// [`Context::source`], for a request that is proposed later.
    source: Option<Box<Source>>,
}

type Source = (Option<IpAddr>, Option<Arc<str>>);

/// What a pending request is waiting for. Each variant describes the awaited event or result.
#[derive(Debug)]
enum WaitFor {
    /// A [`FrontendEvent::Done`], usually because its proposal is applied.
    Done,
    /// The end of a physical compaction. `given_up` is the client's deadline, which replaces the proposal timeout once
    /// the compaction's entry is applied.
    Compacted { given_up: Option<(Instant, Status)> },
    /// The proposal of a NOSPACE alarm. The write that triggered it is refused once the alarm has been raised.
    NoSpaceAlarm,
    /// The progress of a read: either its read index being applied, or its background job finishing.
    Read(linearizable::PendingRead),
    /// A [`FrontendEvent::Lease`]. If the client has asked for the lease's keys, `keys_for` holds its user, who must
    /// have permission to read them.
    Lease {
        lease: LeaseId,
        keys_for: Option<Caller>,
    },
    /// A [`FrontendEvent::Leases`].
    Leases,
    /// A [`FrontendEvent::Renewed`] that answers a lease renewal on a `LeaseKeepAlive` stream.
    Renewed,
    /// A [`FrontendEvent::Renewed`] that answers a lease renewal forwarded by another member.
    RenewedForPeer { lease: LeaseId },
    /// A [`FrontendEvent::Lease`] that answers a TTL query forwarded by another member.
    LeaseForPeer { lease: LeaseId },
    /// The promotion of a learner. If the request came from a client and another member is the leader, the request is
    /// forwarded to that member.
    Promoted(member_calls::Promotion),
    /// A [`FrontendEvent::Pinned`], which provides the data file for a `Hash` call.
    PinnedForHash(Caller),
    /// A [`FrontendEvent::Pinned`], which provides the data file for a `Snapshot` stream.
    PinnedForStream(Caller),
    /// The computation of a hash.
    Hash,
    /// The raft entry that enables or cancels a downgrade. `before` is the cluster version before that entry, which the
    /// response reports.
    Downgrade { before: Option<Version> },
    /// The addition of a member.
    Added { member: Box<api::etcdserverpb::Member> },
    /// A leadership transfer.
    Leader { to: MemberId },
    /// The raft entry that grants the auth token which this request carries.
    Grant(Box<identity::Postponed>),
    /// The application of all entries that were already committed when the call arrived. We wait for them because they
    /// may change the caller's permissions.
    CurrentUsers(Box<identity::Postponed>, preliminary_read::PreliminaryRead),
    /// A job that works on a password or a token.
    PasswordRequest(Box<auth_calls::PasswordRequest>),
    /// The `Authenticate` entry of a login whose password was correct.
    Granted(Box<auth_calls::LoginAttempt>),
}

/// The client-facing state machine of one front thread. It opens no sockets, reads no clock and never blocks: the thread
/// passes in each input together with the current time, and then carries out what [`Frontend::poll`] returns.
///
/// There are four kinds of input:
///
/// 1. **Unary calls.** [`call`](Self::call) and [`peer_call`](Self::peer_call) either return the result or
///    [`Outcome::Pending`]. A pending call ends with one [`Output::Reply`] or [`Output::LargeReply`], unless you
///    [`cancel`](Self::cancel) it first. Do not reuse its [`Token`] before that.
/// 2. **Streams.** After [`stream_open`](Self::stream_open), pass each client message to
///    [`stream_message`](Self::stream_message), but only while [`stream_is_ready`](Self::stream_is_ready) is true: this
///    is the backpressure. After an [`Output::Wake`], call [`stream_poll`](Self::stream_poll) until `more` is false. The
///    token is free once a poll returns `end`, or after [`stream_close`](Self::stream_close).
/// 3. **Messages from the stages.** Pass each [`crate::ToFront`] to [`published`](Self::published),
///    [`replaced`](Self::replaced) or [`handle`](Self::handle), once and in the order in which it was sent. Job results
///    go to [`job_done`](Self::job_done) in any order.
/// 4. **Time.** Call [`tick`](Self::tick) when [`next_tick`](Self::next_tick) is due. Time must not go backwards.
///
/// After one or more inputs, call `poll` until it returns `None`, and then ask for `next_tick` again. Proposals, read
/// index requests and jobs wait inside the frontend until you do. While watchers are catching up, `next_tick` is always
/// due and each round takes one short step, so serve the sockets between rounds.
///
/// The frontend panics if views arrive out of order, because it could otherwise serve stale reads or lose watch events.
pub struct Frontend {
    config: FrontendConfig,
    /// The time of the latest input.
    now: Instant,
    shared: Arc<Shared>,
    views: ViewSource,
    /// The applied index of the last view that the apply stage has sent.
    published_index: LogIndex,
    quota: state_machine::Quota,
    ids: RequestIds,
    /// All pending requests, by request ID.
    waiting: IdMap<u64, PendingRequest>,
    /// The request ID of each pending unary call.
    calls: IdMap<Token, u64>,
    deadlines: BTreeSet<(Instant, u64)>,
    reads: PendingReads,
    large_reads: read_queue::ReadQueue,
    writes: write_queue::WriteQueue,
    streams: IdMap<Token, Stream>,
    streams_opened: u64,
    /// The ID of the most recently registered pending request.
    last_wait: u64,
    /// `None` unless somebody takes them.
    attributions: Option<VecDeque<Attribution>>,
    hub: watch::Hub,
    outputs: VecDeque<Output>,
    to_raft: Vec<RaftRequest>,
    to_apply: Vec<ApplyRequest>,
    views_wanted: bool,
    leader: Leader,
    /// Whether lagging watchers may take another catch-up step. Each input sets this flag and each step clears it, so
    /// that requests and watchers take turns and neither starves.
    may_catch_up: bool,
    stopped: bool,
    /// Whether the data file cannot be read.
    has_failed: bool,
    /// Postponed requests that are ready for `resume` to continue.
    granted: Vec<u64>,
    verified: identity::VerifiedTokens,
    passwords: password_queue::PasswordQueue,
    /// Whether authentication was enabled, and the auth revision, when we last checked the watchers' permissions.
    checked_at: (bool, u64),
}

/// The leader, as far as this frontend knows.
#[derive(Debug, Default)]
struct Leader {
    /// The time at which this frontend first learned of the current leader.
    elected_at: Option<Instant>,
    next_check: Instant,
    absent_checks: u32,
    /// The number of open streams that require a leader.
    required_by: usize,
    /// The request IDs of the leadership transfers that clients are waiting for.
    transfers: BTreeSet<u64>,
}

impl Frontend {
    /// The frontend of front thread `config.slot`.
    pub fn new(config: FrontendConfig, shared: Arc<Shared>, views: ViewSource) -> Frontend {
        let hub = watch::Hub::new(watch::Settings {
            fragment_bytes: config.request_bytes_max.saturating_add(GRPC_OVERHEAD_BYTES),
            progress_interval: config.progress_interval.max(PROGRESS_INTERVAL_MIN),
            seed: config.seed,
            interest: shared.interests[config.slot].clone(),
        });
        Frontend {
            ids: shared.ids(config.slot),
            large_reads: read_queue::ReadQueue::new(shared.fronts),
            writes: write_queue::WriteQueue::new(),
            quota: state_machine::Quota::of_member(config.member_id, config.quota_bytes),
            config,
            now: Instant::default(),
            shared,
            views,
            published_index: LogIndex::ZERO,
            waiting: IdMap::default(),
            calls: IdMap::default(),
            deadlines: BTreeSet::new(),
            reads: PendingReads::default(),
            streams: IdMap::default(),
            streams_opened: 0,
            last_wait: 0,
            attributions: None,
            hub,
            outputs: VecDeque::new(),
            to_raft: Vec::new(),
            to_apply: Vec::new(),
            views_wanted: false,
            leader: Leader::default(),
            may_catch_up: false,
            stopped: false,
            has_failed: false,
            granted: Vec::new(),
            verified: identity::VerifiedTokens::default(),
            passwords: password_queue::PasswordQueue::default(),
            checked_at: (false, 0),
        }
    }

    /// Records the time of a new input, and allows lagging watchers to take one more catch-up step.
    fn begin(&mut self, now: Instant) {
        self.now = now;
        self.may_catch_up = true;
    }

    /// The settings.
    pub fn config(&self) -> &FrontendConfig {
        &self.config
    }

    /// Overrides the write window, which is the limit on the total cost of in-flight writes (one per operation). Only
    /// the simulation uses this. `cost` must be at least 1.
    pub fn set_write_window(&mut self, cost: u64) {
        self.writes.window_cost = cost;
    }

    /// Overrides the limit on the size of a connection's unsent watch responses. This is meant for the simulation.
    pub fn set_watch_bytes_max(&mut self, bytes: usize) {
        self.hub.set_connection_bytes_max(bytes);
    }

    /// The total cost of the in-flight writes whose calls are still open. The simulation checks that it returns to 0.
    pub fn write_load(&self) -> u64 {
        self.writes.load()
    }

    /// Whether no write is queued or in flight, not even one whose call has ended. This is meant for the simulation.
    pub fn has_no_writes(&self) -> bool {
        self.writes.is_empty() && self.waiting.is_empty()
    }

    /// The data that all threads may read.
    pub fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Whether authentication is on.
    pub fn is_auth_enabled(&self) -> bool {
        identity::auth_of(&self.views.peek()).is_ok_and(state_machine::Auth::is_enabled)
    }

    /// Begins to record who sends which request. The caller must then drain [`Frontend::next_attribution`] before it
    /// handles any result or output.
    pub fn attribute_requests(&mut self) {
        self.attributions = Some(VecDeque::new());
    }

    /// See [`Frontend::attribute_requests`].
    pub fn next_attribution(&mut self) -> Option<Attribution> {
        self.attributions.as_mut()?.pop_front()
    }

    fn attribute(&mut self, attribution: impl FnOnce() -> Attribution) {
        if let Some(attributions) = &mut self.attributions {
            attributions.push_back(attribution());
        }
    }

    /// Returns the total number of watchers, and details of up to `count_max` of them. If `key` is given, only watchers
    /// of that key are listed. Watchers that are behind come first.
    pub fn watchers(&self, key: Option<&[u8]>, count_max: usize) -> (usize, Vec<WatcherInfo>) {
        self.hub.list(key, count_max)
    }

    /// Sets the time for the methods that don't take it.
    pub fn set_time(&mut self, now: Instant) {
        self.now = self.now.max(now);
    }

    /// Cancels a pending call whose client has gone. If its entry has already reached a leader, it may still be
    /// applied.
    pub fn cancel(&mut self, token: Token) {
        if let Some(id) = self.calls.remove(&token) {
            self.withdraw(id);
            self.abandon(id);
        }
    }

    /// Like [`Frontend::cancel`], for a caller that has to clean up after its write, and so still needs the outcome. The
    /// call fails with `NO_LEADER` if its write can be held back.
    pub fn give_up(&mut self, token: Token) {
        let Some(id) = self.calls.get(&token).copied() else {
            return;
        };
        if !self.withdraw(id) {
            self.finish(id, Err(error::NO_LEADER));
        } else if let Some(waiting) = self.waiting.get_mut(&id) {
            waiting.is_given_up = true;
        }
    }

    /// Tells the stages that nobody wants a request any more, so that they don't keep it for the next leader. Returns
    /// whether the request had left this thread.
    fn withdraw(&mut self, id: u64) -> bool {
        let Some(waiting) = self.waiting.get(&id) else {
            return false;
        };
        let is_promotion = matches!(waiting.what, WaitFor::Promoted(_));
        let is_queued = (waiting.admission).is_some_and(|admission| self.writes.is_queued(admission));
        let has_left = waiting.proposal.is_some() && !is_queued || waiting.is_change || is_promotion;
        self.to_raft
            .extend(has_left.then_some(RaftRequest::Withdraw { id }));
        self.to_apply
            .extend(is_promotion.then_some(ApplyRequest::Withdraw { id }));
        has_left
    }

    /// Handles a reply or notification from the raft or apply stage.
    pub fn handle(&mut self, event: FrontendEvent, now: Instant) {
        self.begin(now);
        match event {
            FrontendEvent::Done(id, result) => self.done(id, result),
            FrontendEvent::Compacting { id } => self.compacting(id),
            FrontendEvent::ReadIndex { id, index } => self.read_index_known(id, Ok(index)),
            FrontendEvent::ReadRefused(id, status) => self.read_index_known(id, Err(status)),
            FrontendEvent::Renewed(id, result) => self.renewed(id, result),
            FrontendEvent::Lease(id, result) => self.lease_known(id, result),
            FrontendEvent::Promoted(id, result) => self.promoted(id, result),
            FrontendEvent::Leases(id, result) => self.leases_known(id, result),
            FrontendEvent::Pinned(id, result) => self.pinned(id, result),
            FrontendEvent::Lost(id) => self.lost(id),
            FrontendEvent::LeaderChanged => self.leader_changed(),
            FrontendEvent::FirstCommitInTerm => self.repeat_read_index(),
            FrontendEvent::Outvoted => self.end_streams(&error::OUTVOTED),
            FrontendEvent::Sidelined => self.fail_all(&error::SIDELINED),
            FrontendEvent::PagesNeeded => self.end_snapshots(),
            FrontendEvent::Stopped => self.stop(),
        }
        self.resume();
    }

    /// Handles a newly published view. Call this in publication order, and before passing in the replies from the same
    /// batch.
    pub fn published(&mut self, view: &Arc<View>, events: Option<&Arc<EventBatch>>, now: Instant) {
        self.begin(now);
        self.note_view(view);
        self.recheck_watchers();
        if let Some(events) = events
            && self.hub.has_watchers()
        {
            self.hub.publish(view, events);
        }
        self.serve_applied(view);
        self.resume();
    }

    /// Tells the frontend that a snapshot from the leader has replaced the store. The watch events for the revisions
    /// that the snapshot skipped will never be published, so watchers have to read them from `view`.
    pub fn replaced(&mut self, view: &Arc<View>, now: Instant) {
        self.begin(now);
        self.note_view(view);
        self.recheck_watchers();
        self.hub.replaced(view);
        self.serve_applied(view);
        self.resume();
    }

    /// Asserts that views arrive in order. We compare applied indexes because they always grow, even when a snapshot is
    /// installed. Revisions are unsuitable, because a corrupt snapshot could lower the revision.
    fn note_view(&mut self, view: &View) {
        let last = std::mem::replace(&mut self.published_index, view.applied_index);
        assert!(
            view.applied_index >= last,
            "views must never go back, but index {} follows {last}",
            view.applied_index
        );
    }

    /// Handles the result of a finished job.
    pub fn job_done(&mut self, done: FrontendJobDone, now: Instant) {
        self.begin(now);
        (done.0)(self);
    }

    /// When to call `tick`, if nothing else happens before.
    pub fn next_tick(&self) -> Option<Instant> {
        if self.hub.is_behind() && !self.has_failed {
            return Some(Instant::default());
        }
        let leader_check = (self.leader.required_by > 0).then_some(self.leader.next_check);
        [
            self.deadlines.first().map(|(at, _)| *at),
            self.reads.next_retry(),
            self.large_reads.next_retry(self.now),
            self.writes.next_release(),
            self.writes.next_charge_ends(),
            self.hub.next_tick(),
            leader_check,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Handles the deadlines, retries and progress notifications that are due.
    pub fn tick(&mut self, now: Instant) {
        self.begin(now);
        while let Some((at, id)) = self.deadlines.first().copied() {
            if at > now {
                break;
            }
            self.deadlines.pop_first();
            if self.wait_longer(id) {
                continue;
            }
            match self.waiting.get(&id).map(|waiting| &waiting.what) {
                // This request has timed out waiting for the entry that grants its auth token. Resume it for a last
                // check, which refuses the request if the token is still unknown.
                Some(WaitFor::Grant(postponed)) if postponed.deadline().is_none_or(|at| at > now) => {
                    self.granted.push(id)
                }
                _ => self.timed_out(id),
            }
        }
        self.writes.forget_lost(now);
        self.retry_read_index();
        self.resume();
        self.hub.tick(now);
        self.check_leader();
    }

    /// Returns the next thing for the thread to do, or `None` if there is nothing until the next input.
    pub fn poll(&mut self) -> Option<Output> {
        if self.writes.next_release().is_some() {
            let is_idle = self.shared.raft_status.committed() <= self.shared.applied();
            self.writes.release(self.now, is_idle, &mut self.to_raft);
        }
        if !self.to_raft.is_empty() {
            return Some(Output::Raft(std::mem::take(&mut self.to_raft)));
        }
        if !self.to_apply.is_empty() {
            return Some(Output::Apply(std::mem::take(&mut self.to_apply)));
        }
        if self.outputs.is_empty() {
            self.start_large_reads();
        }
        if self.outputs.is_empty() && self.may_catch_up && self.hub.is_behind() && !self.has_failed {
            self.may_catch_up = false;
            let view = self.views.load();
            let step = self.hub.catch_up(&view);
            self.caught_up(step);
        }
        self.outputs
            .extend(self.hub.take_wakes().into_iter().map(Output::Wake));
        let output = self.outputs.pop_front();
        if output.is_none() {
            self.hub.count(&self.shared.front_counters[self.config.slot]);
            self.shared.interests[self.config.slot]
                .reads
                .set(self.reads.wait_for_index());
        }
        if output.is_none() && self.views_wanted && !self.needs_views() {
            self.views_wanted = false;
            self.shared.want_views(self.config.slot, false);
        }
        output
    }

    fn needs_views(&self) -> bool {
        self.hub.has_watchers() || self.reads.wait_for_index()
    }

    /// Subscribes this front thread to views from the apply stage. Load the current view after this call, or a view
    /// published in between could be missed.
    fn want_views(&mut self) {
        if !self.views_wanted {
            self.views_wanted = true;
            self.shared.want_views(self.config.slot, true);
        }
    }

    fn caught_up(&mut self, step: watch::Step) {
        match step {
            watch::Step::Idle | watch::Step::More => {}
            watch::Step::Job(job) => self.push_job(JobKind::Read, move || {
                let result = job.run();
                move |frontend: &mut Frontend| {
                    let step = frontend.hub.history_done(&job, result);
                    frontend.caught_up(step);
                }
            }),
            watch::Step::Damaged(streams) => {
                for token in streams {
                    self.end_stream(token, Err(error::DAMAGED));
                }
            }
            watch::Step::Failed(error) => self.fail(&error),
        }
    }

    /// Runs `work` on a pool thread, and then the closure that it returns on this thread.
    fn push_job<D>(&mut self, kind: JobKind, work: impl FnOnce() -> D + Send + 'static)
    where
        D: FnOnce(&mut Frontend) + Send + 'static,
    {
        self.outputs.push_back(Output::Job(FrontendJob::new(kind, work)));
    }

    /// A response header without its revision.
    fn header(&self) -> Header {
        Header {
            cluster_id: self.config.cluster_id,
            member_id: self.config.member_id,
            revision: Revision::ZERO,
            raft_term: self.shared.raft_status.term(),
        }
    }

    /// Converts a read's error into the status that the client receives. A storage failure also stops the member,
    /// unless it only concerns one page.
    fn client_result<T>(&mut self, result: Result<T, impl Into<Failure>>) -> Result<T, Status> {
        result.map_err(|error| match error.into() {
            Failure::Store(mvcc::Error::Compacted) => error::COMPACTED,
            Failure::Store(mvcc::Error::FutureRevision) => error::FUTURE_REV,
            Failure::Store(error) if error.is_damaged_page() => error::DAMAGED,
            Failure::Store(error) => {
                self.fail(&error);
                Status::with(Code::Internal, format!("mainstay: {error}"))
            }
            Failure::Overloaded => error::REQUEST_TOO_MANY_REQUESTS,
            Failure::TooLarge(len) => Status::with(
                Code::ResourceExhausted,
                // This error message is the same as grpc-go's.
                format!(
                    "grpc: trying to send message larger than max ({len} vs. {})",
                    read::ANSWER_BYTES_MAX
                ),
            ),
        })
    }

    /// Reports that the data file can't be read. This emits [`Output::Fatal`], which stops the member.
    pub fn fail(&mut self, error: &mvcc::Error) {
        self.has_failed = true;
        let fatal = Fatal::new(&self.shared.data_file, error).with_repair(error.is_damage());
        self.outputs.push_back(Output::Fatal(fatal));
    }

    /// Registers a pending request.
    fn wait(&mut self, caller: Token, what: WaitFor, deadline: Option<(Instant, Status)>) -> u64 {
        let id = self.ids.next_id();
        self.wait_as(id, caller, what, deadline);
        id
    }

    fn wait_as(
        &mut self,
        id: u64,
        caller: Token,
        what: WaitFor,
        deadline: Option<(Instant, Status)>,
    ) -> &mut PendingRequest {
        self.last_wait = id;
        if let Some((at, _)) = &deadline {
            self.deadlines.insert((*at, id));
        }
        if !self.streams.contains_key(&caller) {
            self.calls.insert(caller, id);
        }
        let waiting = PendingRequest {
            caller,
            what,
            started: self.now,
            deadline,
            proposal: None,
            is_change: false,
            is_given_up: false,
            admission: None,
            charge: limits::Charge::default(),
            queued_read: None,
            memory: Budget::default(),
            source: None,
        };
        self.waiting.entry(id).insert_entry(waiting).into_mut()
    }

    /// Proposes the entry of a pending request that doesn't go through the write queue.
    fn send_proposal(&mut self, id: u64, data: Bytes) {
        self.note_proposed(id, data.clone());
        self.to_raft.push(RaftRequest::Propose { id, data });
    }

    /// Marks a pending request as proposed.
    fn note_proposed(&mut self, id: u64, entry: Bytes) {
        if let Some(waiting) = self.waiting.get_mut(&id) {
            waiting.proposal = Some(entry);
            self.counters().proposals_pending.add(1);
        }
    }

    fn counters(&self) -> &FrontCounters {
        &self.shared.front_counters[self.config.slot]
    }

    fn set_deadline(&mut self, id: u64, deadline: Option<(Instant, Status)>) {
        let Some(waiting) = self.waiting.get_mut(&id) else {
            return;
        };
        if let Some((at, _)) = &deadline {
            self.deadlines.insert((*at, id));
        }
        let before = std::mem::replace(&mut waiting.deadline, deadline);
        if let Some((at, _)) = before
            && waiting.deadline.as_ref().is_none_or(|(now, _)| *now != at)
        {
            self.deadlines.remove(&(at, id));
        }
    }

    /// Removes a request and all references to it.
    fn forget(&mut self, id: u64) -> Option<PendingRequest> {
        let mut waiting = self.waiting.remove(&id)?;
        if let Some((at, _)) = &waiting.deadline {
            self.deadlines.remove(&(*at, id));
        }
        if self.calls.get(&waiting.caller) == Some(&id) {
            self.calls.remove(&waiting.caller);
        }
        self.reads.forget(id);
        if let Some(admission) = waiting.admission {
            self.writes
                .abandon(id, admission, std::mem::take(&mut waiting.charge), self.now);
        }
        self.leader.transfers.remove(&id);
        if waiting.proposal.is_some() {
            self.counters().proposals_pending.sub(1);
        }
        Some(waiting)
    }

    /// Replies to a pending request, unless its caller has gone.
    fn finish(&mut self, id: u64, result: Result<Bytes, Status>) {
        self.finish_as(id, result, false);
    }

    fn finish_as(&mut self, id: u64, result: Result<Bytes, Status>, applied: bool) {
        let Some(waiting) = self.forget(id) else {
            return;
        };
        self.count_outcome(&waiting, result.as_ref().err());
        let token = waiting.caller;
        let ending = match (&waiting.what, waiting.proposal.is_some(), applied) {
            (_, true, true) | (WaitFor::Compacted { .. }, false, true) => Ending::Applied,
            (_, true, false) => Ending::Unanswered,
            (WaitFor::Read(..), false, _) => Ending::Read,
            _ => Ending::Other,
        };
        let result = match ending {
            // Don't charge the memory budget for a read's response here. A read reserves that memory earlier, while it
            // can still be refused.
            Ending::Read => result,
            _ => result.map(|response| waiting.memory.hold(response)),
        };
        if ending == Ending::Unanswered {
            self.counters().proposals_failed.add(1);
        }
        if self.streams.contains_key(&token) {
            self.stream_failed(token, result.err());
        } else {
            self.outputs.push_back(Output::Reply {
                token,
                result,
                ending,
            });
        }
    }

    fn done(&mut self, id: u64, result: Result<Bytes, Status>) {
        let Some(waiting) = self.waiting.get_mut(&id) else {
            return self.writes.finish(id, None);
        };
        self.writes.finish(id, waiting.admission.take());
        if let WaitFor::Promoted(promotion) = &waiting.what {
            let promotion = promotion.clone();
            return self.promotion_done(id, promotion, result);
        }
        if let WaitFor::Granted(attempt) = &waiting.what {
            let attempt = attempt.clone();
            return self.token_granted(id, &attempt, result);
        }
        let result = match waiting.what {
            WaitFor::NoSpaceAlarm => Err(error::NO_SPACE),
            WaitFor::Downgrade { before } => {
                result.map(|_| self.downgrade_answer(before, self.views.peek().revision))
            }
            WaitFor::Added { ref member } => {
                result.map(|members| member_calls::added_answer(member, members))
            }
            _ => result,
        };
        self.finish_as(id, result, true);
    }

    /// Proposes a lost write again if its client is still waiting, and otherwise frees its share of the write window. With
    /// Raft, this is the only place where a write is ever sent again.
    fn lost(&mut self, id: u64) {
        // If the process was frozen, a deadline may have passed without our timer having run yet.
        let is_overdue =
            |waiting: &PendingRequest| waiting.deadline.as_ref().is_some_and(|(at, _)| *at <= self.now);
        if self.waiting.get(&id).is_some_and(is_overdue) {
            self.timed_out(id);
        }
        let waiting = self.waiting.get(&id);
        let Some((data, is_given_up)) = waiting.and_then(|it| Some((it.proposal.clone()?, it.is_given_up)))
        else {
            return self.writes.finish(id, None);
        };
        match self.shared.check_fence() {
            Ok(()) if is_given_up => self.done(id, Err(error::NO_LEADER)),
            Ok(()) => self.to_raft.push(RaftRequest::Propose { id, data }),
            Err(status) => self.done(id, Err(status)),
        }
    }

    fn timed_out(&mut self, id: u64) {
        let Some(waiting) = self.waiting.get(&id) else {
            return;
        };
        let status = match (&waiting.deadline, &waiting.what) {
            (_, WaitFor::NoSpaceAlarm) => error::NO_SPACE,
            (Some((_, status)), _) if *status == error::TIMEOUT => self.timeout_status(waiting.started),
            (Some((_, status)), _) => status.clone(),
            (None, _) => return,
        };
        self.withdraw(id);
        self.finish(id, Err(status));
    }

    /// Why a request timed out (etcd: server.go, parseProposeCtxErr).
    fn timeout_status(&self, started: Instant) -> Status {
        let during_election = self.leader.elected_at.is_some_and(|elected| {
            // The previous leader is assumed to have failed two election timeouts before the election.
            let lost = elected
                .since_start()
                .saturating_sub(2 * self.config.election_timeout);
            started > Instant::from_start(lost) && started < elected
        });
        match during_election {
            true => error::TIMEOUT_DUE_TO_LEADER_FAIL,
            false => error::TIMEOUT,
        }
    }

    /// The deadline of a request that needs consensus: the member's timeout or the client's, whichever is earlier.
    fn consensus_deadline(&self, context: &Context) -> Option<(Instant, Status)> {
        let own = self.now + self.config.request_timeout;
        let at = context.deadline.map_or(own, |client| client.min(own));
        Some((at, error::TIMEOUT))
    }

    /// The deadline of a request that has no server-side timeout, so that only the client's deadline applies.
    fn client_deadline(context: &Context) -> Option<(Instant, Status)> {
        context.deadline.map(|at| (at, GIVEN_UP))
    }

    fn leader_changed(&mut self) {
        let leader = self.shared.raft_status.leader();
        if leader != MemberId::NONE {
            self.shared.request_failures.forget();
            self.leader.elected_at = Some(self.now);
            self.leader.absent_checks = 0;
        }
        for id in self.leader.transfers.clone() {
            if let Some(PendingRequest {
                what: WaitFor::Leader { to },
                ..
            }) = self.waiting.get(&id)
                && *to == leader
            {
                self.finish(id, Ok(Bytes::new()));
            }
        }
        self.repeat_read_index();
    }

    /// If there has been no leader for three election timeouts, ends the streams that require one (etcd:
    /// v3rpc/interceptor.go, monitorLeader). A fenced cluster's leader doesn't count, so that watchers move elsewhere.
    fn check_leader(&mut self) {
        if self.now < self.leader.next_check {
            return;
        }
        self.leader.next_check = self.now + self.config.election_timeout;
        if self.shared.raft_status.leader() != MemberId::NONE && !self.shared.is_fenced() {
            self.leader.absent_checks = 0;
            return;
        }
        self.leader.absent_checks += 1;
        if self.leader.absent_checks < NO_LEADER_CHECKS {
            return;
        }
        for token in self.streams_where(Stream::requires_leader) {
            self.end_stream(token, Err(error::NO_LEADER));
        }
    }

    /// The tokens of the matching streams, in ascending order.
    fn streams_where(&self, matches: impl Fn(&Stream) -> bool) -> Vec<Token> {
        let matching = self.streams.iter().filter(|(_, stream)| matches(stream));
        let mut tokens: Vec<Token> = matching.map(|(token, _)| *token).collect();
        tokens.sort_unstable();
        tokens
    }

    /// Fails all pending requests and ends all streams, because the member is stopping.
    fn stop(&mut self) {
        self.stopped = true;
        self.fail_all(&error::STOPPED);
    }

    fn fail_all(&mut self, status: &Status) {
        let mut ids: Vec<u64> = self.waiting.keys().copied().collect();
        ids.sort_unstable();
        for id in ids {
            self.withdraw(id);
            self.finish(id, Err(status.clone()));
        }
        self.end_streams(status);
    }

    fn end_streams(&mut self, status: &Status) {
        for token in self.streams_where(|_| true) {
            self.end_stream(token, Err(status.clone()));
        }
    }
}

impl std::fmt::Debug for Frontend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Frontend")
            .field("slot", &self.config.slot)
            .field("waiting", &self.waiting.len())
            .field("streams", &self.streams.len())
            .finish_non_exhaustive()
    }
}
