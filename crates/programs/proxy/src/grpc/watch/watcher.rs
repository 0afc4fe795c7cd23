//! Tracks the watchers on one client's stream, and sends their responses to that client.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};

use api::etcdserverpb::{ResponseHeader, WatchResponse};
use budget::Reservation;
use bytes::Bytes;
use listener::framing::Piece;
use prost::Message;
use types::Revision;

use super::batch::{Batch, Options};
use super::group::Group;
use crate::grpc::reply::Outbox;

/// The watch ID in responses that belong to no watcher (etcd: clientv3.InvalidWatchID).
pub const NO_WATCH_ID: i64 = -1;

/// A watch stream of a client.
pub struct ClientStream {
    pub outbox: Rc<Outbox>,
    pub token: Option<String>,
    pub requires_leader: bool,
    pub watchers: RefCell<BTreeMap<i64, Rc<Watcher>>>,
    next_id: Cell<i64>,
    /// An upper bound on the revisions of all events queued for this client so far.
    newest_event: Cell<Revision>,
    /// Set while the client is waiting for a response to its progress request.
    progress: RefCell<Option<Progress>>,
}

struct Progress {
    /// The IDs of the watchers that haven't reported their revision yet.
    waiting: BTreeSet<i64>,
    /// The header with the lowest revision that any watcher has reported so far.
    reached: Option<ResponseHeader>,
}

/// A watcher of a client.
pub struct Watcher {
    /// Identifies the watcher across the whole proxy, whereas `id` is only unique within its stream.
    pub number: u64,
    pub id: i64,
    pub stream: Rc<ClientStream>,
    /// The first revision that the client wants.
    start: Revision,
    /// The first revision whose events the client has not received.
    next: Cell<Revision>,
    options: Options,
    /// Whether the client wants progress notifications.
    notify_progress: bool,
    group: RefCell<Weak<Group>>,
    _memory: Reservation,
}

impl ClientStream {
    pub fn new(outbox: Rc<Outbox>, token: Option<String>, requires_leader: bool) -> Rc<ClientStream> {
        Rc::new(ClientStream {
            outbox,
            token,
            requires_leader,
            watchers: RefCell::default(),
            next_id: Cell::new(0),
            newest_event: Cell::new(Revision::ZERO),
            progress: RefCell::default(),
        })
    }

    /// Returns the ID for a new watcher: `chosen`, or a free ID if `chosen` is 0. Returns `None` if `chosen` is already
    /// in use.
    pub fn take_id(&self, chosen: i64) -> Option<i64> {
        let watchers = self.watchers.borrow();
        if chosen != 0 {
            return (!watchers.contains_key(&chosen)).then_some(chosen);
        }
        while watchers.contains_key(&self.next_id.get()) {
            self.next_id.set(self.next_id.get().wrapping_add(1));
        }
        Some(self.next_id.replace(self.next_id.get().wrapping_add(1)))
    }

    /// Queues a response without events.
    pub fn respond(&self, response: &WatchResponse) {
        self.outbox.push(Piece::new(response.encode_to_vec().into()));
    }

    /// Queues the final response for a watcher, and removes the watcher from the stream.
    pub fn end_watcher(&self, response: &WatchResponse) {
        self.respond(response);
        self.watchers.borrow_mut().remove(&response.watch_id);
        // This may send a pending progress response, for a revision that the ended watcher never reached. We do it
        // last, so that the client learns of the watcher's end first.
        self.reached(response.watch_id, None);
    }

    /// Handles a client's progress request by finding out which revision all of its watchers have reached. As in etcd,
    /// a stream without watchers gets no response.
    pub fn request_progress(&self) {
        let watchers = self.watchers.borrow();
        if watchers.is_empty() {
            return;
        }
        *self.progress.borrow_mut() = Some(Progress {
            waiting: watchers.keys().copied().collect(),
            reached: None,
        });
        for watcher in watchers.values() {
            if let Some(group) = watcher.group.borrow().upgrade() {
                group.ask_for_progress();
            }
        }
    }

    /// Whether every watcher has received all events up to `revision` and none after it. Only then is it safe to send a
    /// progress response, because a client that reconnects resumes right after that revision. Withholding the response
    /// is harmless, since the client will ask again.
    fn is_exactly_at(&self, revision: Revision) -> bool {
        let watchers = self.watchers.borrow();
        let is_at = |watcher: &Rc<Watcher>| (watcher.start - 1..watcher.next()).contains(&revision);
        self.newest_event.get() <= revision && watchers.values().all(is_at)
    }

    /// Records a watcher's revision for the pending progress request (`None` if the watcher has ended). Once all
    /// watchers have reported, the client gets its response.
    fn reached(&self, id: i64, header: Option<&ResponseHeader>) {
        let mut progress = self.progress.borrow_mut();
        let Some(state) = progress.as_mut() else {
            return;
        };
        if !state.waiting.remove(&id) {
            return;
        }
        if let Some(header) = header
            && state
                .reached
                .is_none_or(|reached| header.revision < reached.revision)
        {
            state.reached = Some(*header);
        }
        if !state.waiting.is_empty() {
            return;
        }
        if let Some(Progress {
            reached: Some(header),
            ..
        }) = progress.take()
            && self.is_exactly_at(Revision(header.revision))
        {
            self.respond(&WatchResponse {
                header: Some(header),
                watch_id: NO_WATCH_ID,
                ..WatchResponse::default()
            });
        }
    }
}

impl Watcher {
    pub fn new(
        number: u64,
        id: i64,
        stream: &Rc<ClientStream>,
        next: Revision,
        options: Options,
        notify_progress: bool,
        memory: Reservation,
    ) -> Rc<Watcher> {
        Rc::new(Watcher {
            number,
            id,
            stream: stream.clone(),
            start: next,
            next: Cell::new(next),
            options,
            notify_progress,
            group: RefCell::default(),
            _memory: memory,
        })
    }

    pub fn next(&self) -> Revision {
        self.next.get()
    }

    pub fn group(&self) -> Option<Rc<Group>> {
        self.group.borrow().upgrade()
    }

    pub fn set_group(&self, group: &Rc<Group>) {
        *self.group.borrow_mut() = Rc::downgrade(group);
    }

    pub fn has_room(&self) -> bool {
        self.stream.outbox.has_room()
    }

    pub fn is_current(&self) -> bool {
        self.stream.outbox.is_current()
    }

    pub fn awaits_progress(&self) -> bool {
        let progress = self.stream.progress.borrow();
        progress
            .as_ref()
            .is_some_and(|state| state.waiting.contains(&self.id))
    }

    /// Queues the events that this watcher hasn't received yet. The encoded events are shared, and only the header and
    /// watch ID are encoded per watcher.
    pub fn deliver(&self, batch: &Batch) {
        let next = self.next.get();
        if batch.last() < next {
            return;
        }
        self.next.set(batch.last() + 1);
        let events = batch.encoded(next, self.options);
        if events.is_empty() {
            return;
        }
        self.stream.newest_event.update(|newest| newest.max(batch.last()));
        let head = WatchResponse {
            header: Some(batch.header),
            watch_id: self.id,
            ..WatchResponse::default()
        };
        let head = Bytes::from(head.encode_to_vec());
        let shared_bytes = batch.shared_bytes(&events);
        self.stream
            .outbox
            .push_shared(Piece::from_parts(vec![head, events]), shared_bytes);
    }

    /// Records that this watcher has received all events up to the header's revision. If `is_response` is set, this
    /// counts towards answering the client's progress request. Otherwise the client gets a progress notification, if it
    /// asked for those. Does nothing if the watcher is already past that revision.
    pub fn progress(&self, header: &ResponseHeader, is_response: bool) {
        if Revision(header.revision) + 1 < self.next.get() {
            return;
        }
        self.next.set(Revision(header.revision) + 1);
        if is_response {
            self.stream.reached(self.id, Some(header));
        } else if self.notify_progress {
            self.stream.respond(&WatchResponse {
                header: Some(*header),
                watch_id: self.id,
                ..WatchResponse::default()
            });
        }
    }
}
