//! A group of watchers that share a single watch on a member. This module only tracks which events each watcher has
//! received, and leaves the I/O to its parent.
//!
//! The invariant is that every event before the group's `next` revision has been delivered to its watchers. The group
//! also keeps a short history of recent events, so that a watcher that is slightly behind can still join.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use api::etcdserverpb::ResponseHeader;
use budget::{Budget, Purpose, Reservation};
use bytes::Bytes;
use tokio::sync::Notify;
use types::Revision;

use super::batch::Batch;
use super::watcher::Watcher;
use crate::grpc::members::STREAM_BYTES;
use crate::grpc::metrics::Metrics;

/// How many bytes of past events a group remembers.
const RECENT_BYTES_MAX: usize = 256 << 10;
/// How many responses with past events a group remembers.
const RECENT_MAX: usize = 1000;

/// What watchers must have in common to share a group: the key range, whether they require a leader, and the auth token.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Span {
    pub key: Bytes,
    pub range_end: Bytes,
    pub requires_leader: bool,
    pub token: Option<String>,
}

/// A set of client watchers that are all served by a single watch on a member.
pub struct Group {
    pub span: Span,
    /// The first revision whose events the group has not received.
    next: Cell<Revision>,
    watchers: RefCell<BTreeMap<u64, Rc<Watcher>>>,
    recent: RefCell<Recent>,
    /// Set when the group's task should send a progress request to the member.
    pub wants_progress: Cell<bool>,
    /// Wakes the group's task when its state changes.
    pub changed: Notify,
    memory: Budget,
    _reservation: Reservation,
    metrics: Rc<Metrics>,
}

struct Recent {
    batches: VecDeque<(Rc<Batch>, Reservation)>,
    bytes: usize,
    /// The start of the history: `batches` holds every event from this revision on.
    from: Revision,
}

impl Group {
    /// Creates a group whose watch starts at revision `next`. Returns `None` if there is no memory for it.
    pub fn new(span: Span, next: Revision, memory: &Budget, metrics: &Rc<Metrics>) -> Option<Rc<Group>> {
        let length = span.key.len() + span.range_end.len() + span.token.as_ref().map_or(0, String::len);
        let reservation = memory
            .try_reserve(Purpose::Watchers, STREAM_BYTES + length)
            .ok()?;
        Some(Rc::new(Group {
            span,
            next: Cell::new(next),
            watchers: RefCell::default(),
            recent: RefCell::new(Recent {
                batches: VecDeque::new(),
                bytes: 0,
                from: next,
            }),
            wants_progress: Cell::new(false),
            changed: Notify::new(),
            memory: memory.clone(),
            _reservation: reservation,
            metrics: metrics.clone(),
        }))
    }

    pub fn next(&self) -> Revision {
        self.next.get()
    }

    pub fn len(&self) -> usize {
        self.watchers.borrow().len()
    }

    pub fn is_empty(&self) -> bool {
        self.watchers.borrow().is_empty()
    }

    /// Whether the group's history reaches back to revision `next`, so that a watcher can join there without a gap.
    pub fn covers(&self, next: Revision) -> bool {
        self.recent.borrow().from <= next
    }

    /// Adds a watcher, and gives it the events that it has missed.
    pub fn join(self: &Rc<Self>, watcher: Rc<Watcher>) {
        for (batch, _) in &self.recent.borrow().batches {
            watcher.deliver(batch);
        }
        if watcher.awaits_progress() {
            self.ask_for_progress();
        }
        watcher.set_group(self);
        self.change(|watchers| watchers.insert(watcher.number, watcher));
        // Wake the group's task. It may have stopped reading because the queues of all existing watchers were full.
        self.changed.notify_one();
    }

    /// Removes a watcher.
    pub fn leave(&self, watcher: &Watcher) {
        watcher.stream.outbox.stop_sharing();
        self.change(|watchers| watchers.remove(&watcher.number));
        self.changed.notify_one();
    }

    /// Removes all watchers.
    pub fn take_all(&self) -> Vec<Rc<Watcher>> {
        self.changed.notify_one();
        self.change(std::mem::take).into_values().collect()
    }

    /// Applies `change` to the set of watchers, and updates the metric that counts coalesced watchers.
    fn change<T>(&self, change: impl FnOnce(&mut BTreeMap<u64, Rc<Watcher>>) -> T) -> T {
        let mut watchers = self.watchers.borrow_mut();
        let shared = &self.metrics.watchers_shared;
        let of_others = shared.get() - watchers.len().saturating_sub(1);
        let result = change(&mut watchers);
        shared.set(of_others + watchers.len().saturating_sub(1));
        result
    }

    /// Makes the group's task send a progress request to the member as soon as possible.
    pub fn ask_for_progress(&self) {
        self.wants_progress.set(true);
        self.changed.notify_one();
    }

    /// Whether any watcher in this group has a client that is waiting for a progress response.
    pub fn awaits_progress(&self) -> bool {
        self.watchers
            .borrow()
            .values()
            .any(|watcher| watcher.awaits_progress())
    }

    /// Whether one of the watchers can receive another response.
    pub fn has_room(&self) -> bool {
        let watchers = self.watchers.borrow();
        watchers.is_empty() || watchers.values().any(|watcher| watcher.has_room())
    }

    /// A counter that changes whenever a watcher's full queue gets room again.
    pub fn turns(&self) -> u64 {
        let watchers = self.watchers.borrow();
        watchers
            .values()
            .map(|watcher| watcher.stream.outbox.turns())
            .sum()
    }

    /// Whether every watcher's client is reading its events fast enough.
    pub fn is_current(&self) -> bool {
        self.watchers
            .borrow()
            .values()
            .all(|watcher| watcher.is_current())
    }

    /// Delivers a batch to the watchers. Watchers whose clients are too slow don't receive it, and are removed from the
    /// group and returned instead. At least one watcher always stays.
    pub fn deliver(&self, mut batch: Batch) -> Vec<Rc<Watcher>> {
        batch.payer = (self.len() > 1).then(|| (self.memory.clone(), self.len()));
        let batch = Rc::new(batch);
        // Decide which watchers are too slow before queuing anything. Queuing could fill a client's queue halfway
        // through, and we would then keep some of its watchers and remove others.
        let slow: Vec<Rc<Watcher>> = self.change(|watchers| {
            // If no client has room, keep only the client with the shortest queue. If we kept all of them, a stalled
            // client's queue would grow each time another client made room.
            let streams = watchers.values().map(|watcher| &watcher.stream);
            let fastest = streams.min_by_key(|stream| stream.outbox.bytes());
            let stays = |watcher: &Watcher| {
                watcher.has_room() || fastest.is_some_and(|stream| Rc::ptr_eq(stream, &watcher.stream))
            };
            let slow = watchers.values().filter(|watcher| !stays(watcher));
            let slow: Vec<u64> = slow.map(|watcher| watcher.number).collect();
            slow.iter().filter_map(|number| watchers.remove(number)).collect()
        });
        slow.iter()
            .for_each(|watcher| watcher.stream.outbox.stop_sharing());
        let watchers = self.watchers.borrow();
        watchers.values().for_each(|watcher| watcher.deliver(&batch));
        drop(watchers);
        self.next.set(self.next.get().max(batch.last() + 1));
        self.remember(batch);
        slow
    }

    fn remember(&self, batch: Rc<Batch>) {
        let mut recent = self.recent.borrow_mut();
        loop {
            let fits = recent.bytes + batch.len() <= RECENT_BYTES_MAX && recent.batches.len() < RECENT_MAX;
            // The history of recent events is only an optimization, so the histories of all groups together may use at
            // most a sixteenth of the memory limit.
            let is_spare = self.memory.total_for(Purpose::Events) + batch.len() <= self.memory.limit() / 16;
            if fits
                && is_spare
                && let Ok(reservation) = self.memory.try_reserve(Purpose::Events, batch.len())
            {
                recent.bytes += batch.len();
                recent.batches.push_back((batch, reservation));
                return;
            }
            let Some((oldest, _)) = recent.batches.pop_front() else {
                recent.from = batch.last() + 1;
                return;
            };
            recent.bytes -= oldest.len();
            recent.from = oldest.last() + 1;
        }
    }

    /// Forgets all past events, so that no watcher joins from an earlier revision.
    pub fn forget_recent(&self) {
        let mut recent = self.recent.borrow_mut();
        recent.batches.clear();
        (recent.bytes, recent.from) = (0, self.next());
    }

    /// Handles a progress notification, which says that all events up to the header's revision have been sent.
    /// `is_response` is true if it answers our progress request, and false if it is a periodic notification.
    pub fn progress(&self, header: &ResponseHeader, is_response: bool) {
        self.next.set(self.next.get().max(Revision(header.revision) + 1));
        // Iterate over a copy, because watchers may leave the group while we notify them.
        let watchers: Vec<Rc<Watcher>> = self.watchers.borrow().values().cloned().collect();
        for watcher in watchers {
            watcher.progress(header, is_response);
        }
    }
}
