//! Watch coalescing. All watchers of the same key range form a *group*, which needs only one watch on a member. Each
//! group has its own stream, so it can stop reading without holding up other groups.
//!
//! A watcher that starts at a past revision is served from the group's history of recent events. If the history doesn't
//! reach back far enough, the watcher starts a new group, which catches up and then merges into the main group. A
//! client that reads too slowly is split off in the same way. If all clients in a group are too slow, the group stops
//! reading, and after a few seconds closes its watch until they have room again.
//!
//! When the connection to a member breaks, the group resumes after its last event on another member, and its watchers
//! don't notice.
//!
//! Only watchers with the same auth token share a group, so the member can check their permissions as it would without us.

mod batch;
mod group;
mod watcher;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use api::error::{COMPACTED, Code, NO_LEADER, REQUEST_TOO_MANY_REQUESTS, Status};
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    RangeRequest, RangeResponse, ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse,
};
use api::method::Method;
use budget::{Budget, Purpose, Reservation};
use bytes::Bytes;
use tokio::sync::Notify;
use tokio::task::spawn_local;
use tokio::time::Instant;
use types::Revision;

use self::batch::{Batch, Options, revision};
use self::group::{Group, Span};
use self::watcher::{ClientStream, NO_WATCH_ID, Watcher};
use crate::grpc::caller::Caller;
use crate::grpc::metrics::{CallRecord, Metrics, add};
use crate::grpc::reply::Outbox;
use crate::grpc::requests::Requests;
use crate::grpc::store::Store;

/// Pause before a group tries to reach a member again, or repeats a request for progress.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How many times to retry a call after a "no leader" error, for each endpoint beyond the first. One retry per endpoint
/// wouldn't be enough, because concurrent calls advance the same round-robin counter, so a call's retries may land on
/// the same member several times.
const LEADER_ATTEMPTS: usize = 8;
/// The maximum number of watchers on one client stream. It stops a client that forgets to cancel its watches from using
/// up the memory that others need.
const STREAM_WATCHERS_MAX: usize = 1 << 14;
/// The estimated memory use of a watcher, not counting its key range.
const WATCHER_BYTES: usize = 512;
/// How often a group that is catching up sends a progress request, to find out whether it has received all events.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// How long a group keeps its watch on the member open after it has stopped reading because its clients are slow. The
/// member counts unsent events against our connection's memory budget, and all groups share that connection, so a
/// stalled watch must not stay open for long.
const UNREAD_MAX: Duration = Duration::from_secs(5);

// These error messages match etcd's (mvcc/watcher.go).
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// The watches of all clients.
pub struct Watches {
    store: Rc<Store>,
    metrics: Rc<Metrics>,
    /// The watcher groups for each key range. A range usually has only one group.
    groups: RefCell<HashMap<Span, Vec<Rc<Group>>>>,
    watchers_made: Cell<u64>,
    memory: Budget,
    /// Notified when any client's outbox has room again.
    room: Rc<Notify>,
    /// The most recent response header, reused in responses that refuse a watch.
    header: Cell<ResponseHeader>,
}

/// Why a group's watch on the member has ended.
enum Ended {
    /// The group has no watchers, or they have joined another group.
    Empty,
    /// We closed the watch because all of the group's clients are reading too slowly.
    Unread,
    /// We opened the watch without a start revision, but the member was already ahead of the group, so the watch would
    /// have skipped events.
    TooLate,
    /// The member has canceled the watch.
    Canceled(WatchResponse),
}

impl Watches {
    pub fn new(store: Rc<Store>, memory: Budget, metrics: Rc<Metrics>) -> Rc<Watches> {
        Rc::new(Watches {
            store,
            metrics,
            groups: RefCell::default(),
            watchers_made: Cell::new(0),
            memory,
            room: Rc::default(),
            header: Cell::default(),
        })
    }

    /// Creates the response queue for a client's watch stream.
    pub fn outbox(&self, record: CallRecord, call: Reservation) -> Rc<Outbox> {
        Outbox::new(record, self.room.clone(), call)
    }

    /// Serves a client's `Watch` call.
    pub async fn serve(
        self: Rc<Self>,
        requests: Requests,
        outbox: Rc<Outbox>,
        caller: Caller,
    ) -> Result<(), Status> {
        let stream = ClientStream::new(outbox, caller.token.clone(), caller.requires_leader);
        let _open = OpenStream(stream.clone());
        self.serve_requests(&stream, requests, &caller).await
    }

    async fn serve_requests(
        self: &Rc<Self>,
        stream: &Rc<ClientStream>,
        mut requests: Requests,
        caller: &Caller,
    ) -> Result<(), Status> {
        while let Some(WatchRequest { request_union }) = requests.next(&stream.outbox).await? {
            match request_union {
                Some(RequestUnion::CreateRequest(create)) => self.create(stream, create, caller).await?,
                Some(RequestUnion::CancelRequest(cancel)) => self.cancel(stream, cancel.watch_id),
                Some(RequestUnion::ProgressRequest(_)) => stream.request_progress(),
                None => {}
            }
        }
        // As in etcd, keep the stream open and delivering events after the client has finished sending requests.
        std::future::pending().await
    }

    async fn create(
        self: &Rc<Self>,
        stream: &Rc<ClientStream>,
        mut request: WatchCreateRequest,
        caller: &Caller,
    ) -> Result<(), Status> {
        if request.key.is_empty() {
            // As in etcd, an empty key stands for the smallest possible key (v3rpc/watch.go).
            request.key = Bytes::from_static(b"\0");
        }
        let header = match self.check(&request.key, &request.range_end, caller).await {
            Ok(header) => header,
            Err(status) if matches!(status.code, Code::Unavailable | Code::DeadlineExceeded) => {
                return Err(status);
            }
            // A refusal is final, but the client would open a broken stream again. The member is only too busy for our read.
            Err(status) if status.code == Code::ResourceExhausted => {
                return Err(Status::with(Code::Unavailable, status.message));
            }
            Err(status) => {
                self.refuse(stream, &status.to_string());
                return Ok(());
            }
        };
        self.header.set(header);
        if request.start_revision < 0 {
            self.refuse(stream, &COMPACTED.message);
        } else if !is_range(&request.key, &request.range_end) {
            self.refuse(stream, EMPTY_RANGE);
        } else if let Some(id) = stream.take_id(request.watch_id) {
            self.add(stream, id, &request, header);
        } else {
            self.refuse(stream, DUPLICATE_ID);
        }
        Ok(())
    }

    fn add(
        self: &Rc<Self>,
        stream: &Rc<ClientStream>,
        id: i64,
        request: &WatchCreateRequest,
        header: ResponseHeader,
    ) {
        let next = match request.start_revision {
            0 => Revision(header.revision) + 1,
            start => Revision(start),
        };
        // Copy the keys, because slices would keep the whole request in memory.
        let span = Span {
            key: Bytes::copy_from_slice(&request.key),
            range_end: Bytes::copy_from_slice(&request.range_end),
            requires_leader: stream.requires_leader,
            token: stream.token.clone(),
        };
        let may_add = stream.watchers.borrow().len() < STREAM_WATCHERS_MAX;
        let bytes = WATCHER_BYTES + span.key.len() + span.range_end.len();
        let memory = stream
            .outbox
            .budget()
            .try_reserve(Purpose::Watchers, bytes)
            .ok()
            .filter(|_| may_add);
        let group = memory.as_ref().and_then(|_| self.group_for(&span, next));
        let Some((memory, group)) = memory.zip(group) else {
            return self.refuse(stream, &REQUEST_TOO_MANY_REQUESTS.message);
        };
        stream.respond(&WatchResponse {
            header: Some(header),
            watch_id: id,
            created: true,
            ..WatchResponse::default()
        });
        let options = Options::new(request.prev_kv, &request.filters);
        self.watchers_made.set(self.watchers_made.get() + 1);
        let number = self.watchers_made.get();
        let watcher = Watcher::new(number, id, stream, next, options, request.progress_notify, memory);
        stream.watchers.borrow_mut().insert(id, watcher.clone());
        group.join(watcher);
    }

    /// Checks the permission to read the range. Returns the header with the current revision.
    async fn check(&self, key: &Bytes, range_end: &Bytes, caller: &Caller) -> Result<ResponseHeader, Status> {
        let read = RangeRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            limit: 1,
            serializable: true,
            count_only: true,
            ..RangeRequest::default()
        };
        // Prefer a member that has a leader, because one without may be partitioned and report an old revision.
        let mut attempts = self.leader_attempts();
        loop {
            let caller = Caller {
                requires_leader: caller.requires_leader || attempts > 0,
                ..caller.clone()
            };
            match self.store.request(Method::Range, &read, &caller).await {
                Err(status) if attempts > 0 && status.code == Code::Unavailable => attempts -= 1,
                result => return result.map(|found: RangeResponse| found.header.unwrap_or_default()),
            }
        }
    }

    fn leader_attempts(&self) -> usize {
        LEADER_ATTEMPTS * self.store.members.endpoints().len().saturating_sub(1)
    }

    fn refuse(&self, stream: &ClientStream, reason: &str) {
        stream.respond(&WatchResponse {
            header: Some(self.header.get()),
            watch_id: NO_WATCH_ID,
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..WatchResponse::default()
        });
    }

    fn cancel(&self, stream: &ClientStream, id: i64) {
        let watcher = stream.watchers.borrow().get(&id).cloned();
        if let Some(watcher) = watcher {
            if let Some(group) = watcher.group() {
                group.leave(&watcher);
            }
            let mut header = self.header.get();
            header.revision = header.revision.max((watcher.next() - 1).0);
            stream.end_watcher(&WatchResponse {
                header: Some(header),
                watch_id: id,
                canceled: true,
                ..WatchResponse::default()
            });
        }
    }

    /// Finds a group that can serve a watcher from revision `next` on, or starts a new group. Returns `None` if there
    /// is no memory for a new group.
    fn group_for(self: &Rc<Self>, span: &Span, next: Revision) -> Option<Rc<Group>> {
        let groups = self.groups.borrow();
        let fitting = groups.get(span).into_iter().flatten();
        let fitting = fitting.filter(|group| group.covers(next));
        let found = fitting.max_by_key(|group| group.next()).cloned();
        drop(groups);
        found.or_else(|| self.begin_group(span, next))
    }

    fn begin_group(self: &Rc<Self>, span: &Span, next: Revision) -> Option<Rc<Group>> {
        let group = Group::new(span.clone(), next, &self.memory, &self.metrics)?;
        let mut groups = self.groups.borrow_mut();
        groups.entry(span.clone()).or_default().push(group.clone());
        spawn_local(self.clone().run(group.clone()));
        Some(group)
    }

    /// The task of a group. It keeps a watch open on a member, reconnecting as needed, until the group has no watchers
    /// left.
    async fn run(self: Rc<Self>, group: Rc<Group>) {
        // If the group is up to date, its next revision is still in the future, and members send no progress
        // notifications to a watch that starts in the future. Such a group therefore first tries a watch without a
        // start revision ("from now").
        let mut from_now = group.next() > Revision(self.header.get().revision);
        let mut attempts = self.leader_attempts();
        while !group.is_empty() {
            match self.follow(&group, &mut from_now, &mut attempts).await {
                Ok(Ended::TooLate) => from_now = false,
                Ok(Ended::Empty) => break,
                Ok(Ended::Unread) => self.wait_for_room(&group).await,
                Ok(Ended::Canceled(response)) => {
                    self.forget(&group);
                    return self.canceled(&group, &response);
                }
                Err(status) if is_refusal(status.code) => {
                    self.forget(&group);
                    let refusal = WatchResponse {
                        header: Some(self.header.get()),
                        canceled: true,
                        cancel_reason: status.to_string(),
                        ..WatchResponse::default()
                    };
                    return self.canceled(&group, &refusal);
                }
                Err(status) if attempts > 0 && status.message == NO_LEADER.message => attempts -= 1,
                // These clients asked to fail if there is no leader, so end their streams. They will reconnect and wait
                // for a leader.
                Err(status) if group.span.requires_leader && status.message == NO_LEADER.message => {
                    for watcher in group.take_all() {
                        watcher.stream.outbox.end(Err(NO_LEADER));
                    }
                }
                Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
        }
        self.forget(&group);
    }

    fn forget(&self, group: &Rc<Group>) {
        let mut groups = self.groups.borrow_mut();
        if let Some(of_span) = groups.get_mut(&group.span) {
            of_span.retain(|other| !Rc::ptr_eq(other, group));
            if of_span.is_empty() {
                groups.remove(&group.span);
            }
        }
    }

    /// Opens the group's watch on a member, and delivers its events. `attempts` counts the remaining retries after "no
    /// leader" errors, and is reset once a member accepts the watch.
    async fn follow(
        self: &Rc<Self>,
        group: &Rc<Group>,
        from_now: &mut bool,
        attempts: &mut usize,
    ) -> Result<Ended, Status> {
        let request = WatchCreateRequest {
            key: group.span.key.clone(),
            range_end: group.span.range_end.clone(),
            start_revision: if *from_now { 0 } else { group.next().0 },
            progress_notify: true,
            prev_kv: true,
            ..WatchCreateRequest::default()
        };
        let caller = Caller {
            token: group.span.token.clone(),
            requires_leader: group.span.requires_leader,
            ..Caller::default()
        };
        let mut watching = self.store.watch(request, &caller).await?;
        // Progress requests have to be repeated, because a member ignores them while the watch is catching up, and
        // because a request may have been lost with the previous watch.
        let mut repeat_at = Some(Instant::now() + RETRY_PAUSE);
        let mut pause = RETRY_PAUSE;
        loop {
            if !group.has_room()
                && tokio::time::timeout(UNREAD_MAX, self.wait_for_room(group))
                    .await
                    .is_err()
            {
                return Ok(Ended::Unread);
            }
            if group.is_empty() {
                return Ok(Ended::Empty);
            }
            if group.wants_progress.take() {
                watching.request_progress().await?;
                repeat_at.get_or_insert(Instant::now() + pause);
            }
            let is_alone = self
                .groups
                .borrow()
                .get(&group.span)
                .is_none_or(|groups| groups.len() < 2);
            tokio::select! {
                response = watching.next() => {
                    let response = response?;
                    if response.canceled {
                        return Ok(Ended::Canceled(response));
                    }
                    if response.created {
                        *attempts = self.leader_attempts();
                        if *from_now && response.header.is_some_and(|header| Revision(header.revision) >= group.next()) {
                            return Ok(Ended::TooLate);
                        }
                        // If this watch breaks, first try to reopen it without a start revision.
                        *from_now = true;
                    }
                    self.receive(group, response);
                }
                () = group.changed.notified() => {}
                () = tokio::time::sleep_until(repeat_at.unwrap_or_else(Instant::now)), if repeat_at.is_some() => {
                    repeat_at = None;
                    let is_open = group.awaits_progress();
                    group.wants_progress.update(|wants| wants || is_open);
                    pause = if is_open { PROGRESS_INTERVAL.min(2 * pause) } else { RETRY_PAUSE };
                }
                () = tokio::time::sleep(PROGRESS_INTERVAL), if !is_alone => group.wants_progress.set(true),
            }
        }
    }

    async fn wait_for_room(&self, group: &Group) {
        // Stop waiting as soon as any queue has had room, even if it is full again by now. A busier group that writes
        // to the same client may always refill the queue before this task runs. To avoid starving this group, we then
        // deliver one response anyway.
        let turns = group.turns();
        while !group.has_room() && group.turns() == turns {
            tokio::select! {
                () = self.room.notified() => {}
                () = group.changed.notified() => {}
            }
        }
    }

    fn receive(self: &Rc<Self>, group: &Rc<Group>, mut response: WatchResponse) {
        let header = response.header.unwrap_or_default();
        if response.created {
            if Revision(header.revision) + 1 < group.next() {
                // The revision went backwards, so the cluster may have been restored from a snapshot. The events that
                // we remember may no longer exist there, so new watchers must not receive them.
                group.forget_recent();
            }
            return;
        }
        if response.events.is_empty() {
            group.progress(&header, response.watch_id == NO_WATCH_ID);
        } else {
            response.events.retain(|event| revision(event) >= group.next());
            if response.events.is_empty() {
                return;
            }
            let batch = Batch::new(header, response.events);
            // Watchers that are too slow for this batch move to a new group, which starts at the batch's first
            // revision. Starting earlier would gain nothing, since they have received all earlier events, and it could
            // fail because those revisions may have been compacted.
            let next = batch.first();
            let slow = group.deliver(batch);
            add(&self.metrics.events_shared, group.len().saturating_sub(1) as u64);
            self.separate(&group.span, slow, next);
        }
        self.merge(group);
    }

    /// Moves slow watchers into a new group that starts at revision `next`. If there is no memory for the group, their
    /// streams are closed, as in etcd, and the clients reconnect and resume after their last event.
    fn separate(self: &Rc<Self>, span: &Span, watchers: Vec<Rc<Watcher>>, next: Revision) {
        if watchers.is_empty() {
            return;
        }
        let group = self.begin_group(span, next);
        for watcher in watchers {
            match &group {
                Some(group) => group.join(watcher),
                None => watcher.stream.outbox.end(Err(Status::with(
                    Code::Unavailable,
                    REQUEST_TOO_MANY_REQUESTS.message,
                ))),
            }
        }
    }

    /// Moves the watchers of `group` into another group for the same key range, if that group can continue their events
    /// without a gap.
    fn merge(&self, group: &Rc<Group>) {
        if !group.is_current() {
            return;
        }
        let groups = self.groups.borrow();
        let mut others = groups.get(&group.span).into_iter().flatten();
        let target = others.find(|other| {
            !Rc::ptr_eq(other, group)
                && !other.is_empty()
                && other.next() >= group.next()
                && other.covers(group.next())
        });
        let Some(target) = target.cloned() else { return };
        drop(groups);
        group
            .take_all()
            .into_iter()
            .for_each(|watcher| target.join(watcher));
    }

    /// Handles the member's cancellation of a group's watch.
    ///
    /// After a compaction, only watchers that need compacted revisions are canceled. For any other cancellation, we
    /// assume that the auth token which opened the watch is no longer accepted. Its clients are disconnected, so that
    /// they reconnect with a fresh one.
    fn canceled(self: &Rc<Self>, group: &Rc<Group>, response: &WatchResponse) {
        let (canceled, others): (Vec<_>, Vec<_>) =
            group
                .take_all()
                .into_iter()
                .partition(|watcher| match response.compact_revision {
                    0 => true,
                    compacted => watcher.next().max(group.next()) < Revision(compacted),
                });
        for watcher in canceled {
            if response.compact_revision == 0 {
                let reason = response.cancel_reason.clone();
                watcher
                    .stream
                    .outbox
                    .end(Err(Status::with(Code::Unavailable, reason)));
                continue;
            }
            watcher.stream.end_watcher(&WatchResponse {
                watch_id: watcher.id,
                created: false,
                ..response.clone()
            });
        }
        let needed = others.iter().map(|watcher| watcher.next()).min();
        let next = group.next().max(needed.unwrap_or_default());
        self.separate(&group.span, others, next);
    }
}

/// Removes the watchers of a client when its stream ends.
struct OpenStream(Rc<ClientStream>);

impl Drop for OpenStream {
    fn drop(&mut self) {
        for watcher in self.0.watchers.take().into_values() {
            if let Some(group) = watcher.group() {
                group.leave(&watcher);
            }
        }
    }
}

/// Whether an error with this code is permanent, so that retrying with the same auth token would be pointless.
fn is_refusal(code: Code) -> bool {
    matches!(
        code,
        Code::Unauthenticated | Code::PermissionDenied | Code::InvalidArgument | Code::Unimplemented
    )
}

/// Whether a key range is non-empty. An empty `range_end` means a single key, and `\0` means that the range is
/// unbounded.
fn is_range(key: &Bytes, range_end: &Bytes) -> bool {
    range_end.is_empty() || **range_end == *b"\0" || range_end > key
}

#[cfg(test)]
mod tests;
