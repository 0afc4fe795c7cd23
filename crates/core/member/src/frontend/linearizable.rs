//! Serves reads, and makes linearizable reads wait until this member has applied everything that was committed when
//! they arrived.
//!
//! If this member is the only voter, it already knows the commit index, and most reads are served immediately.
//! Otherwise it asks raft for a read index. Only one such request is in flight at a time, and all reads that arrive
//! meanwhile share the next one. Every request gets a new ID, so that a late reply to an earlier request can't be
//! mistaken for the current one (etcd issue 20418).
//!
//! Once its index is applied, a small read whose pages are in memory runs directly on the front thread. Other reads
//! become jobs, and large ones may first have to wait for a permit in `read_queue`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use api::error::{self, Status};
use api::etcdserverpb::{AuthenticateRequest, DowngradeRequest, RangeRequest, TxnRequest};
use budget::{Budget, Reservation};
use bytes::Bytes;
use mvcc::{View, Wait};
use state_machine::Caller;
use types::{LogIndex, MemberId, Revision};

use super::encode::Header;
use super::identity::{Identity, auth_of};
use super::pieces::{Delivery, Recipient, piece_bytes};
use super::read::{Failure, Response};
use super::read_queue::{Permit, refusal};
use super::{
    Context, Credentials, Frontend, FrontendJob, GIVEN_UP, Outcome, Output, PendingRequest, RaftRequest,
    StreamedResponse, Token, WaitFor, read,
};
use crate::ids::IdMap;
use crate::router::JobKind;

/// How long to wait for a read index before the request is repeated (etcd: read.go, readIndexRetryTime).
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// A read that visits more keys than this runs on a pool thread, so that it does not delay other requests.
const INLINE_KEYS_MAX: usize = 2_000;

/// A read that is waiting, and what we know about its client.
#[derive(Debug)]
pub(super) struct PendingRead {
    read: Read,
    caller: Caller,
    credentials: Option<Arc<Credentials>>,
    recipient: Recipient,
    /// The client's deadline.
    deadline: Option<Instant>,
}

/// What a read asks for.
#[derive(Debug)]
pub(super) enum Read {
    Range(Box<RangeRequest>),
    /// A read-only transaction, with the memory reservation for its decoded operations.
    Txn(Box<TxnRequest>, #[allow(dead_code)] Reservation),
    Members,
    /// Lists the alarms of one type, or all alarms for `NONE`.
    Alarms(i32),
    Downgrade(DowngradeRequest),
    /// The start of a range stream. The request itself is stored with the stream.
    RangeStream,
    /// A request from another member, which asks whether a downgrade is under way.
    DowngradeForPeer,
    /// A login, with the client's address and its connection's budget. It waits like a read, so that the password is checked
    /// against up-to-date users.
    Authenticate(Box<AuthenticateRequest>, Option<IpAddr>, budget::Budget),
}

impl Read {
    fn pending(self, context: &Context) -> WaitFor {
        let memory = context.memory.clone();
        let delivery = context.delivery;
        WaitFor::Read(PendingRead {
            read: self,
            caller: context.caller.clone(),
            credentials: context.credentials.clone(),
            recipient: Recipient { memory, delivery },
            deadline: context.deadline,
        })
    }

    /// Reads the keys of a range or transaction. Returns `None` for other requests.
    fn run(&self, view: &View, header: Header, wait: Wait, max: Option<usize>) -> Option<ReadResult> {
        match self {
            Read::Range(request) => Some(read::range(view, request, header, wait, max)),
            Read::Txn(request, _) => Some(read::txn(view, request, header, wait, max)),
            _ => None,
        }
    }

    /// Checks that the caller has permission for this read, according to the users and roles in `view`.
    fn check(&self, caller: &Caller, view: &View) -> Result<(), Status> {
        let auth = auth_of(view)?;
        match self {
            Read::Range(range) => auth.check_read(caller, &range.key, &range.range_end),
            Read::Txn(txn, _) => auth.check_read_txn(caller, txn),
            Read::Members | Read::Alarms(_) => auth.check_user(caller),
            Read::Downgrade(_) => auth.check_root(caller),
            // Range streams are checked chunk by chunk, and neither peer requests nor logins need a user.
            Read::RangeStream | Read::DowngradeForPeer | Read::Authenticate(..) => Ok(()),
        }
    }
}

type ReadResult = Result<Response, Failure>;
/// The result of a read job. It is either the complete response, or a streamed response together with its outline (a
/// copy with empty key-value pairs, used only for statistics).
type JobResult = Result<(Bytes, Option<Box<StreamedResponse>>), Failure>;

/// A range or transaction that is waiting for a permit or a pool thread. The job holds only a weak reference to it, so
/// the request and the view are freed as soon as the call ends.
pub(super) struct QueuedRead {
    read: Read,
    view: Arc<View>,
    header: Header,
    recipient: Recipient,
}

impl QueuedRead {
    /// Runs the read. Returns the complete response if the member has enough memory to buffer it. Otherwise returns a
    /// streamed response together with its outline, which is only for statistics.
    fn run(&self) -> JobResult {
        let memory = &self.recipient.memory;
        let bytes_max = self.recipient.whole_bytes_max();
        let response = self.read.run(&self.view, self.header, Wait::Block, bytes_max);
        match response.expect("only reads of keys are queued")? {
            Response::Whole(response) => Ok((memory.try_hold(response)?, None)),
            Response::Incomplete(results) => {
                let pieces = StreamedResponse::measure(self.view.clone(), &results, memory)?;
                Ok((results.outline(), Some(Box::new(pieces))))
            }
        }
    }
}

impl std::fmt::Debug for QueuedRead {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("QueuedRead")
    }
}

/// The result of an attempt to serve a read.
enum Served {
    Done(Result<Bytes, Status>),
    /// The response comes later, from a job or a proposal.
    Later,
}

/// The result of an attempt to serve a read on the front thread.
enum Inline {
    Done(Result<Bytes, Status>),
    NeedsJob(JobKind),
}

/// The pending reads, grouped by what they are waiting for.
#[derive(Debug, Default)]
pub(super) struct PendingReads {
    /// Reads that will share the next read index request.
    gathering: BTreeSet<u64>,
    in_flight: Option<ReadIndexRequest>,
    /// Requests that are waiting for an index to be applied, as (index, request ID).
    unapplied: BTreeSet<(LogIndex, u64)>,
    /// The index that each request in `unapplied` is waiting for.
    index_of: IdMap<u64, LogIndex>,
}

#[derive(Debug)]
struct ReadIndexRequest {
    /// The IDs of all attempts, oldest first.
    ids: Vec<u64>,
    reads: BTreeSet<u64>,
    retry_at: Instant,
}

impl PendingReads {
    pub(super) fn wait_for_index(&self) -> bool {
        !self.unapplied.is_empty()
    }

    pub(super) fn next_retry(&self) -> Option<Instant> {
        self.in_flight.as_ref().map(|in_flight| in_flight.retry_at)
    }

    pub(super) fn forget(&mut self, id: u64) {
        self.gathering.remove(&id);
        if let Some(in_flight) = &mut self.in_flight {
            in_flight.reads.remove(&id);
        }
        if let Some(index) = self.index_of.remove(&id) {
            self.unapplied.remove(&(index, id));
        }
    }
}

impl Frontend {
    /// Serves a read from the current view, without waiting for a read index.
    pub(super) fn read_now(&mut self, token: Token, read: Read, context: &Context) -> Outcome {
        self.read_applied(token, read, context, LogIndex::ZERO)
    }

    /// Serves a read from the current view. The caller must already have seen that `index` is applied.
    fn read_applied(&mut self, token: Token, read: Read, context: &Context, index: LogIndex) -> Outcome {
        let view = self.views.load();
        assert!(
            view.applied_index >= index,
            "a linearizable read needs a view at its read index {index}, but the view is at {}",
            view.applied_index
        );
        if let Err(status) = read.check(&context.caller, &view) {
            return Outcome::Done(Err(status));
        }
        let job = match self.inline(&read, &view, &context.memory) {
            Inline::Done(result) => {
                self.count_request(
                    crate::shared::request_failures::Kind::Read,
                    self.now,
                    &context.memory,
                    result.as_ref().err(),
                );
                return Outcome::Done(result);
            }
            Inline::NeedsJob(job) => job,
        };
        let id = self.wait(token, read.pending(context), Frontend::client_deadline(context));
        match self.serve(id, &view, Some(job)) {
            Served::Done(result) => {
                self.forget(id);
                Outcome::Done(result)
            }
            Served::Later => Outcome::Pending,
        }
    }

    /// Serves a read from a view that contains everything that was committed when the request arrived.
    pub(super) fn read_linearizable(&mut self, token: Token, read: Read, context: &Context) -> Outcome {
        if self.stopped {
            return Outcome::Done(Err(error::STOPPED));
        }
        match read {
            _ if !self.shared.is_fenced() => {}
            Read::Range(_) | Read::Txn(..) | Read::RangeStream => return Outcome::Done(Err(error::FENCED)),
            // A fenced leader hands out no read index. A password is compared again once the login has been applied.
            Read::Authenticate(..) | Read::Members => return self.read_now(token, read, context),
            _ => {}
        }
        let index = self.shared.raft_status.read_index();
        if let Some(index) = index.filter(|index| self.views.peek().applied_index >= *index) {
            return self.read_applied(token, read, context, index);
        }
        let deadline = Some(self.read_deadline(context.deadline));
        let id = self.wait(token, read.pending(context), deadline);
        self.wait_for_commits(id);
        Outcome::Pending
    }

    /// Makes the pending request `id` wait until this member has applied everything committed so far.
    pub(super) fn wait_for_commits(&mut self, id: u64) {
        match self.shared.raft_status.read_index() {
            Some(index) => self.wait_for_index(BTreeSet::from([id]), index),
            None => {
                self.reads.gathering.insert(id);
                self.request_read_index();
            }
        }
    }

    /// Fails if users or roles have changed during a long read, because the caller may no longer be allowed to see the
    /// result (etcd: v3_server.go, doSerialize).
    fn check_unchanged(&self, id: u64) -> Result<(), Status> {
        let checked_at = match self.waiting.get(&id).map(|waiting| &waiting.what) {
            Some(WaitFor::Read(PendingRead { caller, .. })) if caller.revision != 0 => caller.revision,
            _ => return Ok(()),
        };
        match auth_of(&self.views.peek())?.revision() == checked_at {
            true => Ok(()),
            false => Err(error::AUTH_OLD_REVISION),
        }
    }

    /// Serves a read at once if it is small and its pages are in memory. Otherwise returns the kind of job that it needs.
    fn inline(&mut self, read: &Read, view: &Arc<View>, memory: &Budget) -> Inline {
        if is_large(view, read) {
            return Inline::NeedsJob(JobKind::LargeRead);
        }
        let Some(result) = read.run(view, self.header(), Wait::Refuse, Some(piece_bytes(memory))) else {
            return Inline::NeedsJob(JobKind::Read);
        };
        let result = match result {
            Ok(Response::Whole(response)) => memory.try_hold(response).map_err(Failure::from),
            Ok(Response::Incomplete(_)) | Err(Failure::Store(mvcc::Error::OverBudget)) => {
                return Inline::NeedsJob(JobKind::LargeRead);
            }
            Err(Failure::Store(mvcc::Error::WouldBlock)) => return Inline::NeedsJob(JobKind::Read),
            Err(failure) => Err(failure),
        };
        self.count_read(read);
        Inline::Done(self.client_result(result))
    }

    /// Updates the read metrics. As in etcd, each comparison in a transaction counts as a range.
    fn count_read(&self, read: &Read) {
        let counters = self.counters();
        let ranges = match read {
            Read::Range(_) => 1,
            Read::Txn(request, _) => {
                let ops = request.success.len().max(request.failure.len());
                (request.compare.len() + ops) as u64
            }
            _ => return,
        };
        counters.ranges.add(ranges);
        counters.txns.add(u64::from(ranges > 1));
    }

    /// Gives a request whose time is up another timeout, if it only waits for this member to catch up and nothing
    /// prevents that. In etcd, only the client limits that wait (v3_server.go, linearizableReadLoop).
    pub(super) fn wait_longer(&mut self, id: u64) -> bool {
        let client = match self.waiting.get(&id).map(|waiting| &waiting.what) {
            Some(WaitFor::Read(read)) => read.deadline,
            Some(WaitFor::Grant(postponed)) => postponed.deadline(),
            _ => return false,
        };
        let status = &self.shared.raft_status;
        let is_catching_up = self.reads.index_of.contains_key(&id)
            && status.leader() != MemberId::NONE
            && !status.a_disk_is_full()
            && self.shared.distrusts_data().is_none();
        let may_wait = is_catching_up && client.is_none_or(|at| at > self.now);
        if may_wait {
            self.set_deadline(id, Some(self.read_deadline(client)));
        }
        may_wait
    }

    /// The member's timeout or the client's deadline, whichever is earlier, with its error.
    pub(super) fn read_deadline(&self, client: Option<Instant>) -> (Instant, Status) {
        let own = self.now + self.config.request_timeout;
        client
            .filter(|at| *at <= own)
            .map_or((own, error::TIMEOUT), |at| (at, GIVEN_UP))
    }

    fn wait_for_index(&mut self, reads: BTreeSet<u64>, index: LogIndex) {
        for id in reads {
            self.reads.unapplied.insert((index, id));
            self.reads.index_of.insert(id, index);
        }
        // Usually the index has been applied already, and then there is no need to involve the apply stage.
        self.serve_applied(&self.views.load());
        if self.reads.wait_for_index() {
            self.shared.interests[self.config.slot].reads.set(true);
            self.want_views();
            self.serve_applied(&self.views.load());
        }
    }

    /// Serves the reads whose index is applied in `view`.
    pub(super) fn serve_applied(&mut self, view: &Arc<View>) {
        while let Some((index, id)) = self.reads.unapplied.first().copied() {
            if index > view.applied_index {
                return;
            }
            self.reads.unapplied.pop_first();
            self.reads.index_of.remove(&id);
            if self
                .waiting
                .get(&id)
                .is_some_and(|waiting| matches!(waiting.what, WaitFor::Grant(_) | WaitFor::CurrentUsers(..)))
            {
                self.granted.push(id);
                continue;
            }
            let served = match self.identify_again(id, view) {
                Ok(newer) => self.serve(id, newer.as_ref().unwrap_or(view), None),
                Err(status) => Served::Done(Err(status)),
            };
            if let Served::Done(result) = served {
                self.finish(id, result);
            }
        }
    }

    /// Identifies the user of a read once more if users or roles have changed while it was waiting. etcd only does so after
    /// the wait, so such a change doesn't fail the read.
    ///
    /// The read must then use the view that this returns. It is the newest, because we keep no older versions of the tokens.
    fn identify_again(&mut self, id: u64, view: &View) -> Result<Option<Arc<View>>, Status> {
        let credentials = match self.waiting.get(&id).map(|waiting| &waiting.what) {
            Some(WaitFor::Read(PendingRead {
                read: Read::Range(_) | Read::Txn(..),
                caller,
                credentials: Some(credentials),
                ..
            })) if caller.revision != auth_of(view)?.revision() => credentials.clone(),
            _ => return Ok(None),
        };
        let newest = self.views.load();
        if let Identity::Known(known) = self.identify_in(&newest, Some(&credentials), true)?
            && let Some(WaitFor::Read(PendingRead { caller, .. })) =
                self.waiting.get_mut(&id).map(|waiting| &mut waiting.what)
        {
            *caller = known;
        }
        Ok(Some(newest))
    }

    /// Serves a pending read. If [`Frontend::inline`] has already found that the read needs a job, `job` is the kind of
    /// job.
    fn serve(&mut self, id: u64, view: &Arc<View>, job: Option<JobKind>) -> Served {
        let Some(PendingRequest {
            what:
                WaitFor::Read(PendingRead {
                    read,
                    caller: user,
                    recipient,
                    deadline,
                    ..
                }),
            caller,
            ..
        }) = self.waiting.get_mut(&id)
        else {
            return Served::Later;
        };
        let (token, deadline) = (*caller, *deadline);
        let recipient = std::mem::take(recipient);
        if let Err(status) = read.check(user, view) {
            return Served::Done(Err(status));
        }
        let read = match read {
            Read::DowngradeForPeer => Read::DowngradeForPeer,
            read => std::mem::replace(read, Read::Members),
        };
        let job = match job.map_or_else(|| self.inline(&read, view, &recipient.memory), Inline::NeedsJob) {
            Inline::Done(result) => return Served::Done(result),
            Inline::NeedsJob(job) => job,
        };
        self.count_read(&read);
        let header = self.header();
        let view = Arc::clone(view);
        match read {
            Read::Range(_) | Read::Txn(..) => {
                let read = QueuedRead {
                    read,
                    view,
                    header,
                    recipient,
                };
                self.read_in_job(id, job, read)
            }
            Read::Members => Served::Done(Ok(self.members())),
            Read::Alarms(kind) => Served::Done(Ok(self.alarms(kind, view.revision))),
            Read::Downgrade(request) => self.downgrade_now(id, &request, &view),
            Read::DowngradeForPeer => Served::Done(Ok(self.is_downgrading())),
            Read::Authenticate(request, client, memory) => {
                // Our own timeout is for consensus. As in etcd, a login waits for the CPU as long as its client does.
                self.set_deadline(id, deadline.map(|at| (at, GIVEN_UP)));
                match self.check_password(id, *request, client, memory) {
                    Ok(()) => Served::Later,
                    Err(status) => Served::Done(Err(status)),
                }
            }
            Read::RangeStream => {
                self.forget(id);
                self.range_stream_may_read(token);
                Served::Later
            }
        }
    }

    fn read_in_job(&mut self, id: u64, kind: JobKind, read: QueuedRead) -> Served {
        let Some(PendingRequest {
            what: WaitFor::Read(PendingRead { deadline, .. }),
            queued_read,
            ..
        }) = self.waiting.get_mut(&id)
        else {
            return Served::Later;
        };
        let deadline = *deadline;
        let connection = read.recipient.memory.id();
        let needs_permit = kind == JobKind::LargeRead && read.recipient.delivery != Delivery::Whole;
        *queued_read = Some(Arc::new(read));
        if needs_permit {
            self.large_reads.push(id, connection);
            self.set_deadline(id, Some(refusal(self.now, deadline)));
        } else {
            self.start_read_job(id, kind, None);
        }
        Served::Later
    }

    /// Starts as many queued large reads as there are free permits.
    pub(super) fn start_large_reads(&mut self) {
        while let Some((id, permit)) = self.large_reads.pop() {
            if let Some(&WaitFor::Read(PendingRead { deadline, .. })) =
                self.waiting.get(&id).map(|waiting| &waiting.what)
            {
                // From here on only the client's deadline applies. As in etcd, the member's own timeout covers just the
                // wait for the read index (v3_server.go, Range).
                self.set_deadline(id, deadline.map(|at| (at, GIVEN_UP)));
                self.start_read_job(id, JobKind::LargeRead, Some(permit));
            }
        }
    }

    fn start_read_job(&mut self, id: u64, kind: JobKind, permit: Option<Permit>) {
        let Some(waiting) = self.waiting.get(&id) else {
            return;
        };
        let read = waiting.queued_read.as_ref().map(Arc::downgrade);
        let mut job = FrontendJob::new(kind, move || {
            let result = read.and_then(|read| Some(read.upgrade()?.run()));
            move |frontend: &mut Frontend| frontend.read_job_done(id, result, permit)
        });
        job.reads_for = Some(waiting.caller);
        self.outputs.push_back(Output::Job(job));
    }

    /// Delivers the result of a read job. `result` is `None` if the call ended before the job started.
    fn read_job_done(&mut self, id: u64, result: Option<JobResult>, permit: Option<Permit>) {
        let Some(result) = result else { return };
        let result = self.client_result(result);
        match result.and_then(|response| self.check_unchanged(id).map(|()| response)) {
            Ok((outline, Some(mut pieces))) => {
                let Some(waiting) = self.forget(id) else { return };
                self.count_outcome(&waiting, None);
                pieces.permit = permit;
                self.outputs.push_back(Output::LargeReply {
                    token: waiting.caller,
                    outline,
                    pieces,
                });
            }
            result => self.finish(id, result.map(|(response, _)| response)),
        }
    }

    fn downgrade_now(&mut self, id: u64, request: &DowngradeRequest, view: &View) -> Served {
        match self.downgrade_checked(request) {
            Ok(Some(proposal)) => {
                if let Some(waiting) = self.waiting.get_mut(&id) {
                    waiting.what = WaitFor::Done;
                }
                self.propose_downgrade(id, &proposal);
                Served::Later
            }
            Ok(None) => {
                let cluster = self.shared.cluster_info().cluster_version;
                Served::Done(Ok(self.downgrade_answer(cluster, view.revision)))
            }
            Err(status) => Served::Done(Err(status)),
        }
    }

    /// Requests a read index for the gathered reads, unless a request is in flight.
    fn request_read_index(&mut self) {
        if self.reads.in_flight.is_some() || self.reads.gathering.is_empty() {
            return;
        }
        let id = self.ids.next_id();
        self.reads.in_flight = Some(ReadIndexRequest {
            ids: vec![id],
            reads: std::mem::take(&mut self.reads.gathering),
            retry_at: self.now + RETRY_AFTER,
        });
        self.to_raft.push(RaftRequest::ReadIndex { id });
    }

    /// Retries the in-flight read index request under a new ID. If this member has become the only voter, it uses its
    /// own commit index instead.
    pub(super) fn repeat_read_index(&mut self) {
        if let Some(index) = self.shared.raft_status.read_index() {
            let mut reads = std::mem::take(&mut self.reads.gathering);
            if let Some(in_flight) = self.reads.in_flight.take() {
                reads.extend(in_flight.reads);
            }
            if !reads.is_empty() {
                self.wait_for_index(reads, index);
            }
            return;
        }
        if let Some(in_flight) = &mut self.reads.in_flight {
            let id = self.ids.next_id();
            in_flight.ids.push(id);
            in_flight.retry_at = self.now + RETRY_AFTER;
            self.to_raft.push(RaftRequest::ReadIndex { id });
        }
    }

    pub(super) fn retry_read_index(&mut self) {
        let Some(in_flight) = &self.reads.in_flight else {
            return;
        };
        if in_flight.reads.is_empty() {
            // Give up on this read index request, because all reads that waited for it have timed out or were
            // cancelled.
            self.counters().read_indexes_failed.add(1);
            self.reads.in_flight = None;
            self.request_read_index();
        } else if in_flight.retry_at <= self.now {
            self.counters().read_indexes_slow.add(1);
            self.repeat_read_index();
        }
    }

    pub(super) fn read_index_known(&mut self, id: u64, index: Result<LogIndex, Status>) {
        // Ignore replies to earlier requests, whose index may be too old for the reads that are waiting now.
        if !self
            .reads
            .in_flight
            .as_ref()
            .is_some_and(|in_flight| in_flight.ids.contains(&id))
        {
            return;
        }
        if let Some(in_flight) = self.reads.in_flight.take() {
            match index {
                Ok(index) => self.wait_for_index(in_flight.reads, index),
                Err(status) => {
                    for id in in_flight.reads {
                        match self.waiting.get(&id).map(|waiting| &waiting.what) {
                            Some(WaitFor::Grant(_)) => self.granted.push(id),
                            _ => self.finish(id, Err(status.clone())),
                        }
                    }
                }
            }
        }
        self.request_read_index();
    }
}

/// Whether a read visits too many keys to run on the front thread without delaying other requests.
fn is_large(view: &View, read: &Read) -> bool {
    let mut left = INLINE_KEYS_MAX + 1;
    match read {
        Read::Range(request) => left -= range_cost(view, request, left),
        Read::Txn(request, _) => {
            for compare in &request.compare {
                left -= view.reader().visit_cost(&compare.key, &compare.range_end, left);
            }
            // Count both branches, because we don't know yet which one will run.
            for range in read::ranges(&request.success).chain(read::ranges(&request.failure)) {
                left -= range_cost(view, range, left);
            }
        }
        _ => {}
    }
    left == 0
}

/// Estimates how many keys a range request would visit. Stops counting at `keys_max`.
fn range_cost(view: &View, request: &RangeRequest, keys_max: usize) -> usize {
    let reader = view.reader();
    let key = &request.key[..];
    let end = &request.range_end[..];
    let Ok(at) = reader.check_revision(Revision(request.revision)) else {
        return 0;
    };
    if end.is_empty() {
        return 1.min(keys_max);
    }
    let options = state_machine::read::range_options(request);
    let counted = reader.count_cost(key, end, at, keys_max);
    if request.count_only {
        return counted;
    }
    let visited_max = match usize::try_from(request.limit) {
        Ok(limit @ 1..) if options.is_default_order() && !options.has_filters() => limit,
        _ => usize::MAX,
    };
    counted + reader.visit_cost(key, end, visited_max.min(keys_max - counted))
}
