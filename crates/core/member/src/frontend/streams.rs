//! Handles the streaming methods: `Watch`, `LeaseKeepAlive`, `RangeStream` and `Snapshot`.
//!
//! All streams have the same life cycle. The front thread opens a stream, passes in the client's messages, and polls
//! for frames until the stream ends. Each method keeps its own state in [`Kind`], except that watches are delegated to
//! the `watch` module. Backpressure works in both directions: a stream stops accepting requests while too many
//! responses are pending, and reads only a limited amount ahead of its client.

use std::collections::VecDeque;
use std::sync::Arc;

use api::clock::Instant;
use api::error::{self, Code, Status, undecodable};
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, RangeRequest, SnapshotRequest, WatchRequest,
};
use api::method::{Method, Shape};
use api::version::ReleaseLine;
use budget::{Budget, Purpose, Reservation};
use bytes::Bytes;
use mvcc::{View, Wait};
use prost::Message;
use state_machine::Caller;
use types::LeaseId;

use super::encode::Header;
use super::identity::{Identity, auth_of};
use super::linearizable::Read;
use super::read::Chunk;
use super::snapshot::SnapshotReader;
use super::{
    ApplyRequest, Context, Frame, Frontend, LeaderRequest, Origin, Outcome, Output, StreamPoll, Token,
    WaitFor, validate,
};
use crate::router::JobKind;

/// The number of bytes that a stream reads ahead of its client.
const READ_AHEAD_BYTES: usize = 512 * 1024;

/// The maximum number of pending lease renewals on one stream.
const RENEWALS_MAX: usize = 256;

/// The bytes charged to the memory budget for an open stream, and for each renewal until its response is sent.
const STREAM_BYTES: usize = 1 << 10;
const RENEWAL_BYTES: usize = 512;

/// An open stream.
#[derive(Debug)]
pub(super) struct Stream {
    pub(super) context: Context,
    /// The final status, once it is known. The queued messages are sent first.
    end: Option<Result<(), Status>>,
    /// Distinguishes this stream from earlier ones with the same token, because a job that was started for an earlier
    /// stream may finish after that stream has closed.
    serial: u64,
    /// The ID of the stream's pending request, while the stream is waiting for a log index or for the data file to be
    /// pinned.
    wait: Option<u64>,
    /// The user who sent the most recent message on this stream.
    caller: Caller,
    /// Whether a client message is postponed until this member applies the entry that grants its auth token.
    is_held: bool,
    kind: Kind,
    _memory: Reservation,
}

enum Kind {
    /// The state and the queue of a watch stream are kept in the watch hub.
    Watch,
    KeepAlive(KeepAlive),
    RangeStream(Source<Chunk>),
    Snapshot(Source<SnapshotReader>),
}

impl std::fmt::Debug for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Kind::Watch => "Watch",
            Kind::KeepAlive(_) => "KeepAlive",
            Kind::RangeStream(_) => "RangeStream",
            Kind::Snapshot(_) => "Snapshot",
        })
    }
}

/// The state of a `LeaseKeepAlive` stream. Renewals are kept in request order, because the responses must be sent in
/// that order.
#[derive(Default)]
struct KeepAlive {
    renewals: VecDeque<Renewal>,
    /// Whether the client has finished sending requests.
    finished: bool,
}

struct Renewal {
    id: u64,
    lease: LeaseId,
    /// The response header. We capture it before the renewal, so that a successful response can't carry the revision at
    /// which the lease was later revoked (etcd: v3rpc/lease.go).
    header: Header,
    ttl: Option<i64>,
    memory: Reservation,
}

/// The data behind a `RangeStream` or `Snapshot` stream. It is read in chunks, up to a limited number of bytes ahead of
/// the client.
struct Source<R> {
    /// Whether the request has arrived.
    started: bool,
    /// `None` while a job has taken the reader to read a chunk, and before the reader has been created.
    reader: Option<Box<R>>,
    queue: VecDeque<Bytes>,
    queued_bytes: usize,
    /// Whether a message has been queued, so that it is too late to refuse the stream.
    has_responded: bool,
    /// Whether the last poll returned messages, which the client may not have accepted yet.
    is_sending: bool,
}

impl<R> Default for Source<R> {
    fn default() -> Source<R> {
        Source {
            started: false,
            reader: None,
            queue: VecDeque::new(),
            queued_bytes: 0,
            has_responded: false,
            is_sending: false,
        }
    }
}

impl<R> Source<R> {
    /// Queues a message. Only the first one can be refused for lack of memory: a download that is under way slows down
    /// instead, because aborting it would waste all the work so far.
    fn push(&mut self, message: Bytes, memory: &Budget) -> Result<(), Status> {
        let message = match std::mem::replace(&mut self.has_responded, true) {
            true => memory.hold(message),
            false => (memory.try_hold(message)).map_err(|_| error::REQUEST_TOO_MANY_REQUESTS)?,
        };
        self.queued_bytes += message.len();
        self.queue.push_back(message);
        Ok(())
    }

    fn pop(&mut self, bytes_max: usize) -> Vec<Frame> {
        let mut frames = Vec::new();
        let mut bytes = 0;
        while bytes < bytes_max {
            let Some(message) = self.queue.pop_front() else {
                break;
            };
            bytes += message.len();
            frames.push(Frame::from(message));
        }
        self.queued_bytes -= bytes;
        self.is_sending = !frames.is_empty();
        frames
    }

    /// Takes the reader out if another chunk should be read now. While memory is short, that is only the case once all
    /// earlier chunks have been sent.
    fn take_to_read(&mut self, memory: &Budget) -> Option<Box<R>> {
        let is_drained = self.queue.is_empty() && !self.is_sending;
        let may_read = is_drained || (self.queued_bytes < READ_AHEAD_BYTES && memory.has_room());
        self.reader.take_if(|_| may_read)
    }

    /// Whether the stream should be polled again once the client has accepted the messages from this poll.
    fn has_more(&self) -> bool {
        !self.queue.is_empty() || (self.is_sending && self.reader.is_some())
    }
}

impl Stream {
    fn method(&self) -> Method {
        match self.kind {
            Kind::Watch => Method::Watch,
            Kind::KeepAlive(_) => Method::LeaseKeepAlive,
            Kind::RangeStream(_) => Method::RangeStream,
            Kind::Snapshot(_) => Method::Snapshot,
        }
    }

    pub(super) fn requires_leader(&self) -> bool {
        self.context.require_leader && self.end.is_none()
    }
}

impl Frontend {
    /// Opens a stream. If this returns an error, the call has ended and `token` can be reused.
    pub fn stream_open(
        &mut self,
        token: Token,
        method: Method,
        context: Context,
        now: Instant,
    ) -> Result<(), Status> {
        self.begin(now);
        if self.stopped {
            return Err(error::STOPPED);
        }
        if self.shared.awaits_promotion() && method != Method::Snapshot {
            return Err(self.unmet_precondition(error::NOT_SUPPORTED_FOR_LEARNER));
        }
        self.check_leader_required(&context)?;
        if let (Method::Snapshot, Some(refusal)) = (method, self.shared.distrusts_data()) {
            // etcdctl only asks one member for a snapshot, and would retry `Unavailable` for ever.
            return Err(Status::with(Code::FailedPrecondition, refusal.message));
        } else if let Some(refusal) = self.shared.withholds_data() {
            return Err(refusal);
        }
        let memory = context
            .memory
            .try_reserve(Purpose::Requests, STREAM_BYTES)
            .map_err(|_| error::REQUEST_TOO_MANY_REQUESTS)?;
        let kind = match method {
            Method::Watch => {
                self.hub.open(token, &context.memory, now);
                Kind::Watch
            }
            Method::LeaseKeepAlive => Kind::KeepAlive(KeepAlive::default()),
            Method::RangeStream if self.config.line < ReleaseLine::V3_7 => {
                // Older etcd releases don't have this method, so return grpc-go's error for an unknown method.
                return Err(Status::new(
                    Code::Unimplemented,
                    "unknown method RangeStream for service etcdserverpb.KV",
                ));
            }
            Method::RangeStream => Kind::RangeStream(Source::default()),
            Method::Snapshot => Kind::Snapshot(Source::default()),
            _ => return Err(Status::new(Code::Internal, "mainstay: not a streaming method")),
        };
        if context.require_leader {
            if self.leader.required_by == 0 {
                self.leader.next_check = now + self.config.election_timeout;
            }
            self.leader.required_by += 1;
        }
        self.streams_opened += 1;
        let stream = Stream {
            context,
            end: None,
            serial: self.streams_opened,
            wait: None,
            caller: Caller::default(),
            is_held: false,
            kind,
            _memory: memory,
        };
        self.streams.insert(token, stream);
        Ok(())
    }

    /// Whether the stream can accept its client's next message. This is false when the client sends requests faster
    /// than they are answered, or faster than it reads the responses. In that case, hold the message back and check
    /// again after each `stream_poll`.
    pub fn stream_is_ready(&self, token: Token) -> bool {
        match self.streams.get(&token) {
            Some(Stream { is_held: true, .. }) => false,
            Some(Stream {
                kind: Kind::Watch, ..
            }) => self.hub.is_ready(token),
            Some(Stream {
                kind: Kind::KeepAlive(keep_alive),
                context,
                ..
            }) => match keep_alive.renewals.len() {
                // Always allow one renewal at a time, so that leases don't expire when memory is short.
                0 => true,
                pending => pending < RENEWALS_MAX && context.memory.has_room(),
            },
            _ => true,
        }
    }

    /// Handles a message from the client. Any error is reported later, by `stream_poll`.
    pub fn stream_message(&mut self, token: Token, message: Bytes, now: Instant) {
        self.begin(now);
        self.take_message(token, message, false);
    }

    /// Handles a client message on the stream `token`. `waited` is true if the message has already been postponed once,
    /// to wait for the entry that grants its auth token.
    pub(super) fn take_message(&mut self, token: Token, message: Bytes, waited: bool) {
        let Some(stream) = self.streams.get_mut(&token) else {
            return;
        };
        stream.is_held = false;
        if stream.end.is_some() {
            return;
        }
        let method = stream.method();
        let context = stream.context.clone();
        let caller = match self.identify(&context, waited) {
            Ok(Identity::NotKnownYet) => {
                if let Some(stream) = self.streams.get_mut(&token) {
                    stream.is_held = true;
                }
                // Charge the memory budget for the postponed message, because it stays in memory until the wait ends,
                // even if its stream closes.
                let memory = context.memory.reserve(Purpose::Requests, message.len());
                return self.postpone_message(token, memory.attach(message));
            }
            Ok(Identity::Known(caller)) => {
                self.attribute_to(token, &caller);
                self.authorize(method, &message, &caller).map(|()| caller)
            }
            Err(status) => Err(status),
        };
        let result = match (method, caller) {
            (Method::Watch, caller) => {
                decode(message).map(|request| self.watch_request(token, request, caller))
            }
            (_, Err(status)) => Err(self.first_error(method, &message).unwrap_or(status)),
            (_, Ok(caller)) => self.take_request(token, message, caller),
        };
        if let Err(status) = result {
            self.end_stream(token, Err(status));
        }
    }

    /// Handles a client message on any stream other than a watch stream.
    fn take_request(&mut self, token: Token, message: Bytes, caller: Caller) -> Result<(), Status> {
        let Some(stream) = self.streams.get_mut(&token) else {
            return Ok(());
        };
        stream.caller = caller;
        match stream.kind {
            Kind::Watch => Ok(()),
            Kind::KeepAlive(_) if self.shared.is_fenced() => Err(error::FENCED),
            Kind::KeepAlive(_) => decode(message).map(|request| self.keep_alive(token, &request)),
            Kind::RangeStream(_) => decode(message).and_then(|request| self.range_stream(token, request)),
            Kind::Snapshot(_) => decode(message).map(|request| self.snapshot(token, &request)),
        }
    }

    /// Handles a half-close, after which the client sends no more messages. A watch stream keeps delivering events.
    pub fn stream_finished(&mut self, token: Token, _now: Instant) {
        let Some(stream) = self.streams.get_mut(&token) else {
            return;
        };
        match &mut stream.kind {
            Kind::Watch => {}
            Kind::KeepAlive(keep_alive) => {
                keep_alive.finished = true;
                self.outputs.push_back(Output::Wake(token));
            }
            Kind::RangeStream(Source { started, .. }) | Kind::Snapshot(Source { started, .. })
                if *started || stream.is_held => {}
            Kind::RangeStream(_) | Kind::Snapshot(_) => {
                const NO_REQUEST: Status = Status::new(
                    Code::Internal,
                    "cardinality violation: received no request message from non-client-streaming RPC",
                );
                self.end_stream(token, Err(NO_REQUEST));
            }
        }
    }

    /// Returns the next frames for the client, up to about `bytes_max` bytes but at least one frame if any is queued.
    /// Call this after [`Output::Wake`]. If the result has `more` set, call it again once the frames are sent.
    pub fn stream_poll(&mut self, token: Token, bytes_max: usize, now: Instant) -> StreamPoll {
        self.begin(now);
        let header = self.header();
        let Some(stream) = self.streams.get_mut(&token) else {
            return StreamPoll::default();
        };
        let mut poll = StreamPoll::default();
        match &mut stream.kind {
            Kind::Watch => {
                (poll.frames, poll.more, poll.counts) = self.hub.poll(token, bytes_max.max(1), header);
            }
            Kind::KeepAlive(keep_alive) => {
                poll.frames = keep_alive.pop();
                if keep_alive.finished && keep_alive.renewals.is_empty() && !stream.is_held {
                    stream.end.get_or_insert(Ok(()));
                }
            }
            Kind::RangeStream(source) => poll.frames = source.pop(bytes_max.max(1)),
            Kind::Snapshot(source) => poll.frames = source.pop(bytes_max.max(1)),
        }
        self.read_ahead(token);
        if let Some(stream) = self.streams.get_mut(&token) {
            poll.more |= match &stream.kind {
                Kind::RangeStream(source) => source.has_more(),
                Kind::Snapshot(source) => source.has_more(),
                Kind::Watch | Kind::KeepAlive(_) => false,
            };
            if !poll.more
                && let Some(end) = stream.end.take()
            {
                poll.end = Some(end);
                self.stream_close(token);
            }
        }
        poll
    }

    /// Frees the stream and its token, because the stream has ended or its client has gone.
    pub fn stream_close(&mut self, token: Token) {
        let Some(stream) = self.streams.remove(&token) else {
            return;
        };
        if stream.context.require_leader {
            self.leader.required_by -= 1;
        }
        if let Some(id) = stream.wait {
            self.forget(id);
        }
        match stream.kind {
            Kind::Watch => self.hub.close(token),
            Kind::KeepAlive(keep_alive) => {
                for renewal in keep_alive.renewals {
                    // A renewal that waited for a leader would extend the lease of a client that is gone.
                    let withdrawal = ApplyRequest::Withdraw { id: renewal.id };
                    self.to_apply.extend(renewal.ttl.is_none().then_some(withdrawal));
                    self.abandon(renewal.id);
                }
            }
            // Nothing to clean up. A job that is still running drops its result when it finds that the stream is gone.
            Kind::RangeStream(_) | Kind::Snapshot(_) => {}
        }
    }

    fn stream_of(&mut self, token: Token, serial: u64) -> Option<&mut Stream> {
        self.streams
            .get_mut(&token)
            .filter(|stream| stream.serial == serial)
    }

    /// Ends a stream once its queued messages have been sent.
    pub(super) fn end_stream(&mut self, token: Token, end: Result<(), Status>) {
        if let Some(stream) = self.streams.get_mut(&token) {
            stream.end.get_or_insert(end);
            if matches!(stream.kind, Kind::Watch) {
                // Stop the watchers, or new events could keep the queue from ever draining.
                self.hub.cancel_all(token);
            }
            self.outputs.push_back(Output::Wake(token));
        }
    }

    /// Ends all snapshot downloads, and releases their pages without waiting for their clients.
    pub(super) fn end_snapshots(&mut self) {
        const TOO_SLOW: Status = Status::new(
            api::error::Code::Aborted,
            "mainstay: this download was so slow that the old data that it holds nearly filled the store; try again",
        );
        let holders = self
            .streams
            .iter_mut()
            .filter_map(|(token, stream)| match &mut stream.kind {
                Kind::Snapshot(source) => source.reader.take().map(|_| *token),
                _ => None,
            });
        for token in Vec::from_iter(holders) {
            self.end_stream(token, Err(TOO_SLOW));
        }
    }

    /// Ends a stream with `error`, if there is one, after a request that the stream was waiting for has failed or timed
    /// out.
    pub(super) fn stream_failed(&mut self, token: Token, error: Option<Status>) {
        if let Some(status) = error {
            self.end_stream(token, Err(status));
        }
    }

    /// Handles a request on a watch stream. Refusing to create a watcher never ends the stream, whatever the reason
    /// (etcd: v3rpc/watch.go, recvLoop).
    fn watch_request(&mut self, token: Token, request: WatchRequest, caller: Result<Caller, Status>) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                self.want_views();
                // Recheck the permissions of the existing watchers first. Creating a watcher can advance the hub to the
                // newest view of the store. Existing watchers that are catching up would then receive events up to that
                // view too, so they must still be permitted in it.
                let view = self.recheck_watchers();
                let permitted = caller.and_then(|caller| {
                    auth_of(&view)?.check_read(&caller, &watched_key(&create.key), &create.range_end)?;
                    Ok(caller)
                });
                self.attribute(|| {
                    super::Attribution::Watcher(token, create.clone(), permitted.clone().map(drop))
                });
                match permitted {
                    Ok(caller) => {
                        if let Some(stream) = self.streams.get_mut(&token) {
                            stream.caller = caller;
                        }
                        self.hub.create(token, create, &view);
                    }
                    Err(_) if create.start_revision < 0 => self.hub.create(token, create, &view),
                    // The reason includes the status code, because clients match on both code and message before they
                    // fetch a new token.
                    Err(status) => self.hub.refuse(token, status.to_string(), &view),
                }
            }
            Some(RequestUnion::CancelRequest(cancel)) => {
                let view = self.views.load();
                self.hub.cancel(token, cancel.watch_id, &view);
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.hub.request_progress(token);
                if self.shared.journal.is_some() {
                    self.to_raft.push(super::RaftRequest::CatchUp);
                }
            }
            // etcd ignores unknown requests.
            None => {}
        }
    }

    /// Cancels the watchers whose users are no longer allowed to read the watched keys. (etcd lets them continue until
    /// their streams end.)
    ///
    /// The check uses the newest view, and returns that view. The view that is currently being published would be
    /// unsuitable, because it may be older than a watcher and lack the permission that allowed the watcher.
    pub(super) fn recheck_watchers(&mut self) -> Arc<View> {
        let view = self.views.load();
        let Ok(auth) = auth_of(&view) else {
            return view;
        };
        let checked_at = (auth.is_enabled(), auth.revision());
        let before = std::mem::replace(&mut self.checked_at, checked_at);
        if before == checked_at || !auth.is_enabled() {
            return view;
        }
        for token in self.streams_where(|stream| matches!(stream.kind, Kind::Watch)) {
            let stream = &self.streams[&token];
            let context = stream.context.clone();
            let known = stream.caller.clone();
            // Identify the user again, since authentication may have been off when the stream began. If the token has
            // expired in the meantime, fall back to the stream's last known user.
            let caller = match self.identify_in(&view, context.credentials.as_deref(), true) {
                Ok(Identity::Known(caller)) if !caller.user.is_empty() => caller,
                _ if auth.has_replaced(&known) => {
                    self.hub
                        .cancel_unless(token, &view, |_, _| Err(error::PERMISSION_DENIED));
                    continue;
                }
                _ => known,
            };
            let revision = match caller.user.is_empty() {
                true => 0,
                false => auth.revision(),
            };
            let caller = Caller { revision, ..caller };
            let check = |key: &Bytes, range_end: &Bytes| auth.check_read(&caller, key, range_end);
            // Even a client with a password had no token until now, so it is anonymous or has the name in its certificate.
            // It only fetches a token for a new stream.
            if !before.0 && (caller.user.is_empty() || !self.hub.all_pass(token, check)) {
                self.end_stream(token, Err(error::AUTH_JUST_ENABLED));
                continue;
            }
            self.hub.cancel_unless(token, &view, check);
        }
        view
    }

    fn keep_alive(&mut self, token: Token, request: &LeaseKeepAliveRequest) {
        let header = self.header().with_revision(self.views.peek().revision);
        let deadline = Some((self.now + self.config.request_timeout, error::TIMEOUT));
        let id = self.wait(token, WaitFor::Renewed, deadline);
        let lease = LeaseId(request.id);
        if let Some(Stream {
            kind: Kind::KeepAlive(keep_alive),
            context,
            ..
        }) = self.streams.get_mut(&token)
        {
            keep_alive.renewals.push_back(Renewal {
                id,
                lease,
                header,
                ttl: None,
                memory: context.memory.reserve(Purpose::Requests, RENEWAL_BYTES),
            });
        }
        let caller = self.streams.get(&token).map(|stream| stream.caller.clone());
        self.to_apply.push(ApplyRequest::Leader {
            id,
            request: LeaderRequest::Renew { lease },
            origin: Origin::Client,
            caller: caller.unwrap_or_default(),
            auth_token: None,
        });
    }

    pub(super) fn renewed(&mut self, id: u64, result: Result<Option<i64>, Status>) {
        if let Some(WaitFor::RenewedForPeer { lease }) = self.waiting.get(&id).map(|waiting| &waiting.what) {
            return self.renewed_for_peer(id, *lease, result);
        }
        let Some(waiting) = self.forget(id) else {
            return;
        };
        self.count_outcome(&waiting, result.as_ref().err());
        let token = waiting.caller;
        let Some(Stream {
            kind: Kind::KeepAlive(keep_alive),
            ..
        }) = self.streams.get_mut(&token)
        else {
            return;
        };
        match result {
            Ok(ttl) => {
                if let Some(renewal) = keep_alive.renewals.iter_mut().find(|renewal| renewal.id == id) {
                    // Report a TTL of 0 if the lease does not exist.
                    renewal.ttl = Some(ttl.unwrap_or(0));
                }
                if keep_alive.renewals.front().is_some_and(|first| first.id == id) {
                    self.outputs.push_back(Output::Wake(token));
                }
            }
            Err(status) => self.end_stream(token, Err(status)),
        }
    }

    fn range_stream(&mut self, token: Token, request: RangeRequest) -> Result<(), Status> {
        validate::check_range_stream(&request)?;
        let header = self.header();
        let serializable = request.serializable;
        let chunk = Box::new(Chunk::new(request, header, self.config.request_bytes_max));
        let Some(Stream {
            kind: Kind::RangeStream(source),
            context,
            caller,
            ..
        }) = self.streams.get_mut(&token)
        else {
            return Ok(());
        };
        let stream_caller = caller.clone();
        if source.started {
            return Err(Status::new(Code::Internal, "mainstay: more than one request"));
        }
        source.started = true;
        source.reader = Some(chunk);
        let context = Context {
            caller: stream_caller,
            ..context.clone()
        };
        if serializable {
            self.range_stream_may_read(token);
            return Ok(());
        }
        match self.read_linearizable(token, Read::RangeStream, &context) {
            Outcome::Done(Err(status)) => return Err(status),
            Outcome::Done(Ok(_)) => {}
            Outcome::Pending => self.note_wait(token),
        }
        Ok(())
    }

    /// Links the most recently registered pending request to this stream, so that closing the stream cancels it.
    fn note_wait(&mut self, token: Token) {
        let id = self.last_wait;
        if self.waiting.contains_key(&id)
            && let Some(stream) = self.streams.get_mut(&token)
        {
            stream.wait = Some(id);
        }
    }

    /// Starts reading a range stream, whose read index (if it needs one) has now been applied.
    pub(super) fn range_stream_may_read(&mut self, token: Token) {
        // Users or roles may have changed during the wait.
        let context = self.streams.get(&token).map(|stream| stream.context.clone());
        let identity = context.map(|context| self.identify(&context, true));
        if let Some(stream) = self.streams.get_mut(&token) {
            stream.wait = None;
            if let Some(Ok(Identity::Known(caller))) = identity {
                stream.caller = caller;
            }
        }
        self.read_ahead(token);
    }

    /// Reads ahead of the client as far as allowed. The read runs on this thread if the pages are in memory, and in a
    /// background job otherwise.
    fn read_ahead(&mut self, token: Token) {
        let Some(stream) = self.streams.get_mut(&token) else {
            return;
        };
        if stream.end.is_some() {
            return;
        }
        let serial = stream.serial;
        match &mut stream.kind {
            // The stream may be polled while it is still waiting for its read index, and must not read yet.
            Kind::RangeStream(_) if stream.wait.is_some() => {}
            Kind::RangeStream(source) => {
                let Some(mut chunk) = source.take_to_read(&stream.context.memory) else {
                    return;
                };
                let view = self.views.load();
                let (key, range_end) = chunk.range();
                let permitted =
                    auth_of(&view).and_then(|auth| auth.check_read(&stream.caller, key, range_end));
                if let Err(status) = permitted {
                    return self.end_stream(token, Err(status));
                }
                let kind = match chunk.read(&view, Wait::Refuse) {
                    Err(mvcc::Error::WouldBlock) => JobKind::Read,
                    Err(mvcc::Error::OverBudget) => JobKind::LargeRead,
                    result => return self.range_chunk_read(token, serial, chunk, result),
                };
                self.push_job(kind, move || {
                    let result = chunk.read(&view, Wait::Block);
                    move |frontend: &mut Frontend| frontend.range_chunk_read(token, serial, chunk, result)
                });
            }
            Kind::Snapshot(source) => {
                if let Some(mut reader) = source.take_to_read(&stream.context.memory) {
                    self.push_job(JobKind::SnapshotStream, move || {
                        let result = reader.read();
                        move |frontend: &mut Frontend| {
                            frontend.snapshot_read(token, serial, reader, result);
                        }
                    });
                }
            }
            Kind::Watch | Kind::KeepAlive(_) => {}
        }
    }

    fn range_chunk_read(
        &mut self,
        token: Token,
        serial: u64,
        chunk: Box<Chunk>,
        result: Result<Bytes, mvcc::Error>,
    ) {
        self.counters().ranges.add(1);
        let result = self.client_result(result);
        let Some(Stream {
            kind: Kind::RangeStream(source),
            end,
            context,
            ..
        }) = self.stream_of(token, serial)
        else {
            return;
        };
        match result.and_then(|message| source.push(message, &context.memory)) {
            Ok(()) if chunk.is_finished() => *end = Some(Ok(())),
            Ok(()) => source.reader = Some(chunk),
            Err(status) => *end = Some(Err(status)),
        }
        self.outputs.push_back(Output::Wake(token));
    }

    fn snapshot(&mut self, token: Token, _request: &SnapshotRequest) {
        let Some(Stream {
            kind: Kind::Snapshot(source),
            context,
            caller,
            ..
        }) = self.streams.get_mut(&token)
        else {
            return;
        };
        let what = WaitFor::PinnedForStream(caller.clone());
        if std::mem::replace(&mut source.started, true) {
            return;
        }
        let deadline = Frontend::client_deadline(context);
        let id = self.wait(token, what, deadline);
        self.note_wait(token);
        self.to_apply.push(ApplyRequest::Pin { id });
    }

    pub(super) fn snapshot_ready(&mut self, token: Token, reader: Box<SnapshotReader>) {
        if let Some(Stream {
            kind: Kind::Snapshot(source),
            ..
        }) = self.streams.get_mut(&token)
        {
            source.reader = Some(reader);
            self.read_ahead(token);
        }
    }

    fn snapshot_read(
        &mut self,
        token: Token,
        serial: u64,
        reader: Box<SnapshotReader>,
        result: Result<Vec<Bytes>, mvcc::Error>,
    ) {
        let result = self.scan_result(result);
        let Some(Stream {
            kind: Kind::Snapshot(source),
            end,
            context,
            ..
        }) = self.stream_of(token, serial)
        else {
            return;
        };
        let push = |message| source.push(message, &context.memory);
        match result.and_then(|messages| messages.into_iter().try_for_each(push)) {
            Ok(()) if reader.is_finished() => *end = Some(Ok(())),
            Ok(()) => source.reader = Some(reader),
            Err(status) => *end = Some(Err(status)),
        }
        self.outputs.push_back(Output::Wake(token));
        self.read_ahead(token);
    }
}

/// The key to check permissions for, where an empty key means the smallest possible key.
///
/// The range end must be checked exactly as the client sent it. Normalizing it first would check only the first key of
/// an unbounded range (CVE-2026-73499).
fn watched_key(key: &Bytes) -> Bytes {
    match key.is_empty() {
        true => Bytes::from_static(&[0]),
        false => key.clone(),
    }
}

fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| undecodable(Shape::Duplex, &error.to_string()))
}

impl KeepAlive {
    fn pop(&mut self) -> Vec<Frame> {
        let mut frames = Vec::new();
        while let Some(Renewal {
            lease,
            header,
            ttl: Some(ttl),
            memory,
            ..
        }) = self.renewals.front_mut()
        {
            let response = LeaseKeepAliveResponse {
                header: Some(header.to_message()),
                id: lease.0,
                ttl: *ttl,
            };
            frames.push(Frame::from(
                std::mem::take(memory).attach(response.encode_to_vec().into()),
            ));
            self.renewals.pop_front();
        }
        frames
    }
}
