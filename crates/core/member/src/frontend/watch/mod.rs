//! The watch hub delivers events to the watchers of one front thread. It tracks how far each watcher has got, and
//! queues responses for each stream. Like the rest of the frontend, it never reads a clock or blocks.
//!
//! A slow client must neither lose events nor make the member buffer them without limit. The hub therefore stops
//! queueing for such a client, and later reads the missed events back from the store. A watcher is in one of three
//! states:
//!
//! - *synced*: it receives events directly from each published batch.
//! - *behind*: it reads past events from the store, in scans shared with the other watchers that are behind.
//! - *parked*: it is behind, but has to wait because too much is queued for its stream or its connection.
//!
//! In every state, all of a watcher's events before its `next` revision have been queued or sent, and a revision's
//! events are always queued together. This is why each event is sent exactly once and in order.
//!
//! `index` finds the watchers of a key, `catch_up` scans the history, `stream` holds each stream's queue, and `backlog`
//! limits each connection. `shared_events` handles very large revisions, and `list` describes the watchers to
//! operators.

mod backlog;
mod catch_up;
mod index;
mod list;
mod shared_events;
mod stream;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api::clock::Instant;
use api::error::{self, Status};
use api::etcdserverpb::WatchCreateRequest;
use api::etcdserverpb::watch_create_request::FilterType;
use budget::{Budget, Purpose, Reservation};
use bytes::Bytes;
use failpoint::failpoint;
use mvcc::{Event, EventBatch, EventKind, View, Wait};
use types::Revision;

use self::backlog::Backlogs;
use self::index::{Index, Span, WatcherId};
use self::stream::{EncodedEvents, WatchStream};
use super::encode::{Header, WatchHead};
use super::{Frame, FrameCounts, Token};
use crate::ids::IdMap;
use crate::shared::counters::FrontCounters;
use crate::shared::interest::Interest;

pub(super) use self::catch_up::Step;
pub use self::list::WatcherInfo;

/// The watch ID in responses that belong to no watcher (etcd: clientv3.InvalidWatchID).
const NO_WATCH_ID: i64 = -1;

/// The estimated memory use of a watcher and its index entries, not counting its keys.
const WATCHER_BYTES: usize = 512;

const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WatcherState {
    Synced,
    Behind,
    Parked,
}

#[derive(Debug)]
struct Watcher {
    stream: Token,
    watch_id: i64,
    span: Span,
    /// The start revision in the request; 0 means "from now on".
    start: Revision,
    /// The first revision whose events the watcher has not received. For a synced watcher this can be out of date,
    /// because such a watcher has also received everything up to the hub's revision.
    next: Revision,
    /// The revision in the watcher's last progress notification. The client relies on having all events up to it.
    notified: Revision,
    state: WatcherState,
    /// When the watcher fell behind, by the logical clock of [`catch_up::CatchUp`]. A catch-up scan that started before
    /// then delivers no events to this watcher.
    behind_since: u64,
    no_put: bool,
    no_delete: bool,
    prev_kv: bool,
    fragment: bool,
    /// Whether to send a progress notification at the next interval, or `None` if the watcher didn't ask for them.
    /// Sending events sets this to false, because they already show progress.
    progress: Option<bool>,
    _memory: Reservation,
}

impl Watcher {
    fn wants(&self, kind: EventKind) -> bool {
        match kind {
            EventKind::Put => !self.no_put,
            EventKind::Delete => !self.no_delete,
        }
    }

    /// The event as this watcher receives it.
    fn encode(&self, event: &Event, view: &View, wait: Wait) -> Result<Bytes, mvcc::Error> {
        if self.prev_kv && !event.is_create() {
            event
                .encoded_with_previous(|| view.previous(event, wait))
                .cloned()
        } else {
            Ok(event.encoded().clone())
        }
    }
}

/// The watchers of a front thread.
#[derive(Debug)]
pub(super) struct Hub {
    settings: Settings,
    streams: IdMap<Token, WatchStream>,
    backlogs: Backlogs,
    watchers: IdMap<WatcherId, Watcher>,
    watchers_made: u64,
    synced: Index,
    synced_count: usize,
    /// The watchers that are catching up from the store, by key. Parked watchers, which wait for room on their stream,
    /// are not included.
    behind: Index,
    /// The watchers in `behind`, ordered by the first revision that they need.
    waiting: BTreeSet<(Revision, WatcherId)>,
    /// Synced watchers have received all events up to this revision.
    revision: Revision,
    /// The revision of the last published batch of events, or of the snapshot that replaced the store. The `revision`
    /// field can be ahead of `last_published`, because creating a watcher can advance `revision` to that of the newest
    /// view.
    last_published: Revision,
    catch_up: catch_up::CatchUp,
    progress: BTreeSet<(Instant, Token)>,
    wakes: Vec<Token>,
    jitter: u64,
    /// The number of events that are queued on all streams together.
    events_pending: u64,
    /// The number of events that have been taken from the queues to be sent.
    events_sent: u64,
}

/// The settings of a hub.
#[derive(Clone, Debug)]
pub(super) struct Settings {
    /// The size in bytes at which responses are split into fragments, for watchers that ask for fragmentation.
    pub(super) fragment_bytes: usize,
    /// The interval between progress notifications, without jitter.
    pub(super) progress_interval: Duration,
    /// The source of randomness for jitter and for the indexes.
    pub(super) seed: u64,
    /// Where the hub announces which keys are watched.
    pub(super) interest: Arc<Interest>,
}

impl Hub {
    pub(super) fn new(settings: Settings) -> Hub {
        Hub {
            jitter: settings.seed,
            synced: Index::new(settings.seed),
            behind: Index::new(settings.seed),
            settings,
            streams: IdMap::default(),
            backlogs: Backlogs::new(),
            watchers: IdMap::default(),
            watchers_made: 0,
            synced_count: 0,
            waiting: BTreeSet::new(),
            revision: Revision::ZERO,
            last_published: Revision::ZERO,
            catch_up: catch_up::CatchUp::default(),
            progress: BTreeSet::new(),
            wakes: Vec::new(),
            events_pending: 0,
            events_sent: 0,
        }
    }

    /// Whether there are watchers, so that batches must be published to this hub.
    pub(super) fn has_watchers(&self) -> bool {
        !self.watchers.is_empty()
    }

    /// Updates the metrics.
    pub(super) fn count(&self, counters: &FrontCounters) {
        counters.watch_streams.set(self.streams.len() as u64);
        counters.watchers.set(self.watchers.len() as u64);
        counters
            .watchers_behind
            .set((self.watchers.len() - self.synced_count) as u64);
        counters.events_pending.set(self.events_pending);
        counters.events_sent.set(self.events_sent);
    }

    /// Replaces the limit for the unsent bytes of a connection.
    pub(super) fn set_connection_bytes_max(&mut self, bytes: usize) {
        self.backlogs.connection_bytes = bytes;
    }

    /// Opens a stream.
    pub(super) fn open(&mut self, token: Token, memory: &Budget, now: Instant) {
        // Like etcd, add up to 10% of jitter, so that clients that connect together aren't all notified at once.
        let jitter = self.settings.progress_interval.mul_f64(self.chance() / 10.0);
        let interval = self.settings.progress_interval + jitter;
        let stream = WatchStream::new(self.backlogs.open(memory), now + interval, interval);
        self.progress.insert((stream.progress_at, token));
        self.streams.insert(token, stream);
    }

    /// Closes a stream and all its watchers.
    pub(super) fn close(&mut self, token: Token) {
        let Some(stream) = self.streams.remove(&token) else {
            return;
        };
        self.progress.remove(&(stream.progress_at, token));
        // Like etcd, count the discarded events as sent in the metrics.
        self.events_pending -= stream.queued_events;
        self.events_sent += stream.queued_events;
        self.backlogs.close(stream.share);
        for (_, id) in stream.ids {
            self.forget(id);
        }
    }

    /// Ends all watchers of a stream, but keeps the messages that are already queued for it.
    pub(super) fn cancel_all(&mut self, token: Token) {
        if let Some(stream) = self.streams.get_mut(&token) {
            for id in std::mem::take(&mut stream.ids).into_values() {
                self.forget(id);
            }
        }
    }

    /// Whether the stream accepts further requests. A client that does not read the responses has to wait.
    pub(super) fn is_ready(&self, token: Token) -> bool {
        self.streams
            .get(&token)
            .is_some_and(|stream| stream.is_empty() || !stream.is_blocked(&self.backlogs))
    }

    /// Creates a watcher. `view` must be the newest view, and must have been loaded after calling `Shared::want_views`,
    /// so that no events are missed.
    pub(super) fn create(&mut self, token: Token, request: WatchCreateRequest, view: &View) {
        let Some(stream) = self.streams.get(&token) else {
            return;
        };
        let bytes = WATCHER_BYTES + request.key.len() + request.range_end.len();
        let Ok(memory) = self
            .backlogs
            .budget(&stream.share)
            .try_reserve(Purpose::Watchers, bytes)
        else {
            return self.refuse(token, error::REQUEST_TOO_MANY_REQUESTS.message, view);
        };
        if request.start_revision < 0 {
            return self.refuse(token, error::COMPACTED.message, view);
        }
        let Some(span) = span_of(&request) else {
            return self.refuse(token, EMPTY_RANGE, view);
        };
        match self.take_id(token, request.watch_id) {
            Some(watch_id) => self.add(token, watch_id, span, &request, view, memory),
            None => self.refuse(token, DUPLICATE_ID, view),
        }
    }

    /// Responds that a watcher was not created.
    pub(super) fn refuse(&mut self, token: Token, reason: impl Into<Cow<'static, str>>, view: &View) {
        let head = WatchHead {
            created: true,
            canceled: true,
            cancel_reason: reason.into(),
            ..WatchHead::new(view.revision, NO_WATCH_ID)
        };
        self.send(token, head);
    }

    /// Whether [`Self::cancel_unless`] would leave all watchers of a stream alone.
    pub(super) fn all_pass(
        &self,
        token: Token,
        check: impl Fn(&Bytes, &Bytes) -> Result<(), Status>,
    ) -> bool {
        self.streams.get(&token).is_none_or(|stream| {
            stream.ids.values().all(|id| {
                let (key, range_end) = self.watchers[id].span.to_request();
                check(&key, &range_end).is_ok()
            })
        })
    }

    /// Cancels each watcher of a stream for which `check` fails. `check` receives the key and range end in the same
    /// form as in a watch request.
    pub(super) fn cancel_unless(
        &mut self,
        token: Token,
        view: &View,
        check: impl Fn(&Bytes, &Bytes) -> Result<(), Status>,
    ) {
        let Some(stream) = self.streams.get(&token) else {
            return;
        };
        let refused = stream.ids.iter().filter_map(|(watch_id, id)| {
            let (key, range_end) = self.watchers[id].span.to_request();
            let status = check(&key, &range_end).err()?;
            Some((*watch_id, *id, status))
        });
        for (watch_id, id, status) in refused.collect::<Vec<_>>() {
            if let Some(stream) = self.streams.get_mut(&token) {
                stream.ids.remove(&watch_id);
            }
            self.forget(id);
            let head = WatchHead {
                canceled: true,
                // The reason includes the status code, because clients match on both code and message before they fetch
                // a new token.
                cancel_reason: status.to_string().into(),
                ..WatchHead::new(view.revision.max(self.revision), watch_id)
            };
            self.send(token, head);
        }
    }

    fn take_id(&mut self, token: Token, chosen: i64) -> Option<i64> {
        let stream = self.streams.get_mut(&token)?;
        match chosen {
            0 => Some(stream.auto_id()),
            id if stream.ids.contains_key(&id) => None,
            id => Some(id),
        }
    }

    fn add(
        &mut self,
        token: Token,
        watch_id: i64,
        span: Span,
        request: &WatchCreateRequest,
        view: &View,
        memory: Reservation,
    ) {
        if self.synced_count == 0 {
            // No watcher is receiving live events, so the hub can jump ahead to this view and skip the batches that it
            // hasn't received yet.
            self.revision = self.revision.max(view.revision);
        }
        let current = view.revision.max(self.revision);
        let start = Revision(request.start_revision);
        let filtered = |filter: FilterType| request.filters.contains(&(filter as i32));
        self.settings.interest.add(span.prefix());
        self.watchers_made += 1;
        let id = self.watchers_made;
        let watcher = Watcher {
            stream: token,
            watch_id,
            span,
            start,
            // A watch without a start revision must start after every revision that a read could have returned, even if
            // this hub hasn't received that revision's events yet.
            next: if start == Revision::ZERO {
                current + 1
            } else {
                start
            },
            notified: Revision::ZERO,
            state: WatcherState::Synced,
            behind_since: 0,
            no_put: filtered(FilterType::Noput),
            no_delete: filtered(FilterType::Nodelete),
            prev_kv: request.prev_kv,
            fragment: request.fragment,
            progress: request.progress_notify.then_some(true),
            _memory: memory,
        };
        let next = watcher.next;
        let stream = self.streams.get_mut(&token).expect("looked up by the caller");
        stream.ids.insert(watch_id, id);
        self.watchers.insert(id, watcher);
        if next > self.revision {
            self.add_synced(id);
        } else {
            self.add_behind(id);
        }
        let head = WatchHead {
            created: true,
            ..WatchHead::new(current, watch_id)
        };
        self.send(token, head);
    }

    /// Cancels a watcher. An unknown ID is not an error, because the watcher may have ended in the meantime.
    pub(super) fn cancel(&mut self, token: Token, watch_id: i64, view: &View) {
        let stream = self.streams.get_mut(&token);
        let Some(id) = stream.and_then(|stream| stream.ids.remove(&watch_id)) else {
            return;
        };
        self.forget(id);
        let head = WatchHead {
            canceled: true,
            ..WatchHead::new(view.revision.max(self.revision), watch_id)
        };
        self.send(token, head);
    }

    /// Answers a progress request with the hub's revision, provided that every watcher on the stream has received all
    /// events up to it. Otherwise nothing is sent, and the client has to ask again.
    pub(super) fn request_progress(&mut self, token: Token) {
        failpoint!("beforeProgressIfSync");
        let Some(stream) = self.streams.get(&token) else {
            return;
        };
        let current = |id: &WatcherId| self.watchers.get(id).is_some_and(|w| self.is_current(w));
        if !stream.ids.is_empty() && stream.ids.values().all(current) {
            for id in stream.ids.values() {
                self.watchers.get_mut(id).expect("just found").notified = self.revision;
            }
            self.send_progress(token, NO_WATCH_ID);
        }
    }

    /// Whether the watcher may be sent a progress notification. It must have received everything up to the hub's
    /// revision, and that revision must not be before its start revision (etcd: watchable_store.go, progressIfSync).
    fn is_current(&self, watcher: &Watcher) -> bool {
        watcher.state == WatcherState::Synced
            && self.revision >= watcher.start
            && self.revision + 1 >= watcher.next
    }

    fn send_progress(&mut self, token: Token, watch_id: i64) {
        self.send(token, WatchHead::new(self.revision, watch_id));
    }

    /// Delivers a batch of events to the synced watchers. `view` already contains the batch.
    pub(super) fn publish(&mut self, view: &View, batch: &EventBatch) {
        for (revision, events) in batch.revisions() {
            let last = std::mem::replace(&mut self.last_published, revision);
            assert!(
                revision > last,
                "revisions must be published once and in order, but {revision} follows {last}"
            );
            if revision <= self.revision {
                continue;
            }
            if revision > self.revision + 1 && self.synced_count > 0 {
                // We have missed some revisions, for example because a snapshot was installed. Every watcher now has to
                // catch up from the store, starting at its own position.
                self.demote_all(view.revision);
                return;
            }
            self.revision = revision;
            self.publish_revision(view, revision, events);
        }
        self.revision = self.revision.max(batch.revision);
    }

    /// Makes the watchers catch up from `view`, after a snapshot has replaced the whole store.
    pub(super) fn replaced(&mut self, view: &View) {
        self.last_published = view.revision;
        self.demote_all(view.revision);
    }

    fn publish_revision(&mut self, view: &View, revision: Revision, events: &[Event]) {
        let mut found: Vec<(WatcherId, usize)> = Vec::new();
        for (at, event) in events.iter().enumerate() {
            self.synced.for_each(event.key(), |id| found.push((id, at)));
            if self.are_too_many(found.len(), events) {
                let is_due =
                    |watcher: &Watcher| watcher.state == WatcherState::Synced && watcher.next <= revision;
                let due = self.watchers.iter().filter(|(_, watcher)| is_due(watcher));
                let due = due.map(|(id, _)| *id).collect();
                for id in self.queue_shared_events(due, events, view, revision).1 {
                    self.fall_behind(id, revision);
                }
                return;
            }
        }
        if events.len() > 1 {
            found.sort_unstable();
        }
        for group in found.chunk_by(|a, b| a.0 == b.0) {
            let id = group[0].0;
            let watcher = &self.watchers[&id];
            if revision < watcher.next {
                continue;
            }
            let picked = group.iter().map(|(_, at)| &events[*at]);
            if !self.queue_events(id, picked, view, revision) {
                self.fall_behind(id, revision);
            }
        }
    }

    /// Marks a watcher as behind because it couldn't receive the events of `revision`. It will read them from the store
    /// later. If its stream is blocked, the watcher is parked.
    fn fall_behind(&mut self, id: WatcherId, revision: Revision) {
        self.remove_from_index(id);
        self.watcher_mut(id).next = revision;
        self.add_behind(id);
    }

    /// Queues the events of one revision for a watcher, leaving out those that it filters. `header` is the revision to
    /// put in the response header. Returns false, and queues nothing, if the stream's queue is full or a needed page is
    /// not in memory.
    fn queue_events<'a>(
        &mut self,
        id: WatcherId,
        events: impl Iterator<Item = &'a Event>,
        view: &View,
        header: Revision,
    ) -> bool {
        let watcher = &self.watchers[&id];
        let stream = self
            .streams
            .get_mut(&watcher.stream)
            .expect("a watcher has a stream");
        let mut wanted = events.filter(|event| watcher.wants(event.kind)).peekable();
        let Some(revision) = wanted.peek().map(|event| event.rev.main) else {
            return true;
        };
        assert!(
            revision > watcher.notified,
            "a progress notification must not overtake an event, but revision {revision} follows progress at {}",
            watcher.notified
        );
        if stream.is_blocked(&self.backlogs) {
            return false;
        }
        let encoded: Result<EncodedEvents, mvcc::Error> = wanted
            .map(|event| watcher.encode(event, view, Wait::Refuse))
            .collect();
        let Ok(encoded) = encoded else {
            return false;
        };
        // Check again that the stream has room. Encoding a huge revision takes a while, and other front threads may
        // have used up the memory meanwhile by encoding the same revision for their own watchers.
        if encoded.len() > 64 && stream.is_blocked(&self.backlogs) {
            return false;
        }
        self.events_pending += encoded.len() as u64;
        stream.push_events(watcher.watch_id, header, encoded, watcher.fragment);
        stream.count_unsent(&mut self.backlogs);
        let token = watcher.stream;
        let watcher = self.watcher_mut(id);
        if watcher.progress.is_some() {
            watcher.progress = Some(false);
        }
        self.wake(token);
        true
    }

    /// Makes the synced watchers catch up from the store, after it was replaced or batches were missed. A watcher whose
    /// start revision is still in the future stays synced (etcd issues 15271, 20221).
    fn demote_all(&mut self, revision: Revision) {
        let mut ids: Vec<WatcherId> = self
            .streams
            .values()
            .flat_map(|stream| stream.ids.values().copied())
            .filter(|id| self.watchers[id].state == WatcherState::Synced)
            .collect();
        ids.sort_unstable();
        let given = self.revision + 1;
        self.revision = self.revision.max(revision);
        for id in ids {
            let watcher = self.watcher_mut(id);
            watcher.next = watcher.next.max(given);
            if self.watchers[&id].next <= self.revision {
                self.remove_from_index(id);
                self.add_behind(id);
            }
        }
    }

    /// Takes messages from a stream's queue, up to about `bytes_max` bytes, to send to its client. Returns the frames,
    /// whether to poll again, and the message counts for the metrics.
    pub(super) fn poll(
        &mut self,
        token: Token,
        bytes_max: usize,
        header: Header,
    ) -> (Vec<Frame>, bool, FrameCounts) {
        let fragment_bytes = self.settings.fragment_bytes;
        let Some(stream) = self.streams.get_mut(&token) else {
            return (Vec::new(), false, FrameCounts::default());
        };
        stream.woken = false;
        let before = stream.queued_events;
        let frames = stream.pop(bytes_max, header, fragment_bytes);
        let sent = before - stream.queued_events;
        self.events_pending -= sent;
        self.events_sent += sent;
        stream.count_unsent(&mut self.backlogs);
        // If we returned frames, ask for another poll even if the queue is now empty. That next poll tells us that the
        // frames have been sent.
        let more = stream.unsent_bytes() > 0;
        let counts = stream.counts;
        if stream.has_room() && !stream.parked.is_empty() {
            match self.backlogs.is_full(&stream.share) {
                true => self.backlogs.wait(&mut stream.share, token),
                false => self.unpark_all(token),
            }
        }
        (frames, more, counts)
    }

    /// The bytes that are queued for a stream.
    #[cfg(test)]
    pub(super) fn queued_bytes(&self, token: Token) -> usize {
        self.streams[&token].queued_bytes()
    }

    /// The streams that have had new messages since the last call.
    pub(super) fn take_wakes(&mut self) -> Vec<Token> {
        std::mem::take(&mut self.wakes)
    }

    /// When the next progress notification or the next search for stalled streams is due.
    pub(super) fn next_tick(&self) -> Option<Instant> {
        let progress = self.progress.first().filter(|_| self.has_watchers());
        let progress = progress.map(|(at, _)| *at);
        progress.into_iter().chain(self.backlogs.next_tick()).min()
    }

    /// Sends the progress notifications that are due, and checks for stalled streams.
    pub(super) fn tick(&mut self, now: Instant) {
        self.backlogs.tick(now);
        while let Some((at, token)) = self.progress.first().copied() {
            if at > now {
                return;
            }
            self.progress.pop_first();
            let stream = self
                .streams
                .get_mut(&token)
                .expect("closing a stream removes its timer");
            stream.progress_at = now + stream.progress_interval;
            self.progress.insert((stream.progress_at, token));
            let ids: Vec<(i64, WatcherId)> = stream.ids.iter().map(|(a, b)| (*a, *b)).collect();
            for (watch_id, id) in ids {
                let Some(due) = self.watchers[&id].progress else {
                    continue;
                };
                // Skip the notification if the client isn't reading its messages, as etcd does when its channel is
                // full. We try again at the next interval.
                if due && self.is_ready(token) && self.is_current(&self.watchers[&id]) {
                    self.watcher_mut(id).notified = self.revision;
                    self.send_progress(token, watch_id);
                }
                self.watcher_mut(id).progress = Some(true);
            }
        }
    }

    fn send(&mut self, token: Token, head: WatchHead) {
        if let Some(stream) = self.streams.get_mut(&token) {
            stream.push_control(head);
            stream.count_unsent(&mut self.backlogs);
            self.wake(token);
        }
    }

    fn wake(&mut self, token: Token) {
        if let Some(stream) = self.streams.get_mut(&token)
            && !stream.woken
        {
            stream.woken = true;
            self.wakes.push(token);
        }
    }

    fn watcher_mut(&mut self, id: WatcherId) -> &mut Watcher {
        self.watchers
            .get_mut(&id)
            .expect("indexes hold living watchers alone")
    }

    fn add_synced(&mut self, id: WatcherId) {
        let watcher = self.watchers.get_mut(&id).expect("just made or found");
        watcher.state = WatcherState::Synced;
        self.synced.insert(&watcher.span, id);
        self.synced_count += 1;
        if let Some(stream) = self.streams.get_mut(&watcher.stream) {
            stream.share.caught_up();
        }
    }

    fn add_behind(&mut self, id: WatcherId) {
        let since = self.catch_up.arrival();
        let watcher = self.watchers.get_mut(&id).expect("just made or found");
        watcher.behind_since = since;
        let stream = self
            .streams
            .get_mut(&watcher.stream)
            .expect("a watcher has a stream");
        if stream.is_blocked(&self.backlogs) || self.backlogs.must_wait(&stream.share) {
            watcher.state = WatcherState::Parked;
            stream.parked.insert(id);
            // The stream is blocked by either its connection or its own queue. If the queue has room, wait for room on
            // the connection. If not, the watcher resumes once a later poll has drained the queue.
            if stream.has_room() {
                self.backlogs.wait(&mut stream.share, watcher.stream);
            }
        } else {
            watcher.state = WatcherState::Behind;
            self.behind.insert(&watcher.span, id);
            self.waiting.insert((watcher.next, id));
        }
    }

    /// Removes a watcher from the indexes.
    fn remove_from_index(&mut self, id: WatcherId) {
        let watcher = &self.watchers[&id];
        match watcher.state {
            WatcherState::Synced => {
                self.synced.remove(&watcher.span, id);
                self.synced_count -= 1;
            }
            WatcherState::Behind => {
                self.behind.remove(&watcher.span, id);
                self.waiting.remove(&(watcher.next, id));
            }
            WatcherState::Parked => {
                if let Some(stream) = self.streams.get_mut(&watcher.stream) {
                    stream.parked.remove(&id);
                }
            }
        }
    }

    fn unpark_all(&mut self, token: Token) {
        let stream = self
            .streams
            .get_mut(&token)
            .expect("a closed stream does not wait");
        for id in std::mem::take(&mut stream.parked) {
            failpoint!("beforeMoveVictims");
            self.add_behind(id);
        }
    }

    fn forget(&mut self, id: WatcherId) {
        self.remove_from_index(id);
        if let Some(watcher) = self.watchers.remove(&id) {
            self.settings.interest.remove(watcher.span.prefix());
        }
    }

    /// A pseudo-random number in the range `0.0..1.0`.
    fn chance(&mut self) -> f64 {
        self.jitter = self
            .jitter
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.jitter >> 40) as f64 / (1u64 << 24) as f64
    }
}

/// The key or key range that a request watches, or `None` if the range is empty. An empty key stands for the smallest
/// possible key, and the range end `"\0"` means that there is no upper bound.
fn span_of(request: &WatchCreateRequest) -> Option<Span> {
    let key = match request.key.is_empty() {
        true => Bytes::from_static(&[0]),
        // Copy the key, because a slice would keep the whole request buffer alive.
        false => Bytes::copy_from_slice(&request.key),
    };
    match &request.range_end[..] {
        [] => Some(Span::Key(key)),
        [0] => Some(Span::Range(key, None)),
        end if key[..] < *end => Some(Span::Range(key, Some(Bytes::copy_from_slice(end)))),
        _ => None,
    }
}
