//! Queues the responses of one watch stream and turns them into messages. Small responses for the same watcher are
//! merged, and large ones are split into fragments if the client has asked for that.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use api::clock::Instant;
use bytes::Bytes;
use failpoint::failpoint;
use smallvec::SmallVec;
use types::Revision;

use super::backlog::{Backlogs, Share};
use super::index::WatcherId;
use crate::frontend::encode::{Header, WatchHead, event_field_len, watch_response};
use crate::frontend::{Frame, FrameCounts};

/// Once this many bytes are queued, the stream receives no further events. Its watchers catch up from the store after
/// the client has read some responses. A revision is always queued whole, so it can take the queue past this limit by
/// any amount.
pub(super) const QUEUE_BYTES_MAX: usize = 1 << 20;

/// Watchers that were paused (parked) by a full queue resume once it has shrunk below this many bytes.
pub(super) const QUEUE_BYTES_LOW: usize = QUEUE_BYTES_MAX / 2;

/// Events from several revisions are merged into one response as long as the response stays within this size.
const RESPONSE_BYTES_MAX: usize = 64 * 1024;

/// The approximate memory of a queued item besides its events.
const ITEM_BYTES: usize = 64;

/// If `pop` returns fewer bytes than this, we treat them as sent right away. We don't need to track them, because the
/// fixed amount of memory charged for every stream already covers them.
const TAKEN_BYTES_MIN: usize = 1 << 10;

/// The events of one response.
pub(super) type EncodedEvents = SmallVec<Bytes, 1>;

/// A queued message. Of its response header, only the revision is stored here. The other header fields are filled in
/// when the message is sent.
#[derive(Debug)]
enum Item {
    Control(WatchHead),
    Events {
        watch_id: i64,
        revision: Revision,
        events: EncodedEvents,
        bytes: usize,
        fragment: bool,
    },
}

/// The watch stream of a client.
#[derive(Debug)]
pub(super) struct WatchStream {
    queue: VecDeque<Item>,
    queued_bytes: usize,
    /// The bytes returned by the last `pop`. They count as unsent until the next `pop`.
    taken_bytes: usize,
    pub(super) share: Share,
    /// How many messages of each kind the last `pop` returned.
    pub(super) counts: FrameCounts,
    /// The number of queued events.
    pub(super) queued_events: u64,
    /// The watchers by the IDs that the client uses.
    pub(super) ids: BTreeMap<i64, WatcherId>,
    next_auto_id: i64,
    /// The watchers that are paused because too many bytes are waiting to be sent.
    pub(super) parked: BTreeSet<WatcherId>,
    /// When the next progress notifications are due, and the interval between them.
    pub(super) progress_at: Instant,
    pub(super) progress_interval: std::time::Duration,
    /// Whether the front thread has been told to poll the stream.
    pub(super) woken: bool,
}

impl WatchStream {
    pub(super) fn new(
        share: Share,
        progress_at: Instant,
        progress_interval: std::time::Duration,
    ) -> WatchStream {
        WatchStream {
            queue: VecDeque::with_capacity(1),
            queued_bytes: 0,
            taken_bytes: 0,
            share,
            counts: FrameCounts::default(),
            queued_events: 0,
            ids: BTreeMap::new(),
            next_auto_id: 0,
            parked: BTreeSet::new(),
            progress_at,
            progress_interval,
            woken: false,
        }
    }

    /// A watch ID for a client that does not choose one.
    pub(super) fn auto_id(&mut self) -> i64 {
        while self.ids.contains_key(&self.next_auto_id) {
            self.next_auto_id += 1;
        }
        let id = self.next_auto_id;
        self.next_auto_id += 1;
        id
    }

    /// Whether the stream or its connection has too many unsent bytes to receive further events.
    pub(super) fn is_blocked(&self, backlogs: &Backlogs) -> bool {
        self.queued_bytes >= QUEUE_BYTES_MAX || backlogs.is_full(&self.share)
    }

    /// Updates the backlog of the connection. Call this after each change of the queue.
    pub(super) fn count_unsent(&mut self, backlogs: &mut Backlogs) {
        let bytes = self.unsent_bytes();
        backlogs.count(&mut self.share, bytes);
    }

    pub(super) fn has_room(&self) -> bool {
        self.queued_bytes < QUEUE_BYTES_LOW
    }

    /// The bytes in the queue, plus those that were handed to the connection but may not have been sent yet.
    pub(super) fn unsent_bytes(&self) -> usize {
        self.queued_bytes + self.taken_bytes
    }

    #[cfg(test)]
    pub(super) fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// The header revision of the first queued message, if that message contains events.
    pub(super) fn oldest_revision(&self) -> Option<Revision> {
        match self.queue.front()? {
            Item::Events { revision, .. } => Some(*revision),
            Item::Control(_) => None,
        }
    }

    pub(super) fn push_control(&mut self, head: WatchHead) {
        self.queued_bytes += ITEM_BYTES;
        self.queue.push_back(Item::Control(head));
    }

    /// Queues the events of one revision, keeping them together in one response. `revision` goes in the response
    /// header. If the previous response is small and belongs to the same watcher, the events are added to that
    /// response.
    pub(super) fn push_events(
        &mut self,
        watch_id: i64,
        revision: Revision,
        new: EncodedEvents,
        fragment: bool,
    ) {
        let new_bytes: usize = new.iter().map(event_field_len).sum();
        self.queued_bytes += new_bytes;
        self.queued_events += new.len() as u64;
        if let Some(Item::Events {
            watch_id: last_id,
            revision: last_revision,
            events,
            bytes,
            ..
        }) = self.queue.back_mut()
            && *last_id == watch_id
            && *bytes + new_bytes <= RESPONSE_BYTES_MAX
        {
            *last_revision = revision;
            *bytes += new_bytes;
            events.extend(new);
            return;
        }
        self.queued_bytes += ITEM_BYTES;
        self.queue.push_back(Item::Events {
            watch_id,
            revision,
            events: new,
            bytes: new_bytes,
            fragment,
        });
    }

    /// Takes messages from the queue, up to `bytes_max` bytes. For watchers that asked for fragmentation, responses are
    /// split at `fragment_bytes`.
    pub(super) fn pop(&mut self, bytes_max: usize, header: Header, fragment_bytes: usize) -> Vec<Frame> {
        let mut frames = Vec::new();
        let mut taken = 0;
        self.counts = FrameCounts::default();
        while taken < bytes_max {
            let Some(item) = self.queue.pop_front() else { break };
            failpoint!("beforeSendWatchResponse");
            let before = frames.len();
            match item {
                Item::Control(mut head) => {
                    self.queued_bytes -= ITEM_BYTES;
                    match head.created || head.canceled {
                        true => self.counts.controls += 1,
                        false => self.counts.progress += 1,
                    }
                    head.header = header.with_revision(head.header.revision);
                    frames.push(watch_response(&head, &[]));
                }
                Item::Events {
                    watch_id,
                    revision,
                    events,
                    bytes,
                    fragment,
                } => {
                    self.queued_bytes -= ITEM_BYTES + bytes;
                    self.queued_events -= events.len() as u64;
                    self.counts.events = self
                        .counts
                        .events
                        .saturating_add(u32::try_from(events.len()).unwrap_or(u32::MAX));
                    let head = WatchHead {
                        header: header.with_revision(revision),
                        watch_id,
                        ..WatchHead::default()
                    };
                    let limit = if fragment { fragment_bytes } else { usize::MAX };
                    put_fragments(&mut frames, head, &events, limit);
                }
            }
            taken += frames[before..].iter().map(Frame::len).sum::<usize>();
        }
        self.taken_bytes = if taken < TAKEN_BYTES_MIN { 0 } else { taken };
        frames
    }
}

/// Splits a response into fragments as etcd does (v3rpc/watch.go, sendFragments). A response smaller than `limit` is
/// not split. Each fragment holds as many events as fit below `limit`, but always at least one event.
fn put_fragments(frames: &mut Vec<Frame>, mut head: WatchHead, events: &[Bytes], limit: usize) {
    let whole = head.len() + events.iter().map(event_field_len).sum::<usize>();
    if whole < limit || events.len() < 2 {
        frames.push(watch_response(&head, events));
        return;
    }
    head.fragment = true;
    let head_len = head.len();
    let mut rest = events;
    while !rest.is_empty() {
        let mut len = head_len + event_field_len(&rest[0]);
        let mut count = 1;
        while let Some(event) = rest.get(count) {
            len += event_field_len(event);
            if len >= limit {
                break;
            }
            count += 1;
        }
        let (now, later) = rest.split_at(count);
        head.fragment = !later.is_empty();
        frames.push(watch_response(&head, now));
        rest = later;
    }
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::WatchResponse;
    use prost::Message;

    use super::*;

    fn decode(frames: &[Frame]) -> Vec<WatchResponse> {
        frames
            .iter()
            .map(|frame| WatchResponse::decode(Bytes::from(frame.parts.concat())).unwrap())
            .collect()
    }

    fn event(value_len: usize) -> Bytes {
        api::mvccpb::Event {
            kv: Some(api::mvccpb::KeyValue {
                key: "k".into(),
                value: vec![0; value_len].into(),
                ..Default::default()
            }),
            ..Default::default()
        }
        .encode_to_vec()
        .into()
    }

    /// `sizes` are the lengths of the event values, and `expected` the number of events in each message.
    fn check_fragments(sizes: &[usize], limit: usize, expected: &[usize]) {
        let mut frames = Vec::new();
        let events: Vec<Bytes> = sizes.iter().map(|size| event(*size)).collect();
        put_fragments(&mut frames, WatchHead::default(), &events, limit);
        let responses = decode(&frames);
        let counts: Vec<usize> = responses.iter().map(|r| r.events.len()).collect();
        assert_eq!(counts, expected, "{sizes:?} at {limit}");
        for (i, response) in responses.iter().enumerate() {
            assert_eq!(response.fragment, i + 1 < responses.len());
            assert!(frames[i].len() < limit || response.events.len() == 1);
        }
    }

    #[test]
    fn responses_are_split_below_the_limit() {
        check_fragments(&[10, 10, 10], 1000, &[3]);
        check_fragments(&[400, 400, 400], 1000, &[2, 1]);
        check_fragments(&[2000], 1000, &[1]);
        check_fragments(&[2000, 10, 10], 1000, &[1, 2]);
        check_fragments(&[10, 2000, 10], 1000, &[1, 1, 1]);
        check_fragments(&[100; 20], 1000, &[9, 9, 2]);
    }

    #[test]
    fn small_responses_of_one_watcher_are_joined() {
        let share = Backlogs::new().open(&budget::Budget::default());
        let mut stream = WatchStream::new(share, Instant::default(), std::time::Duration::from_secs(1));
        stream.push_events(1, Revision(5), [event(10)].into(), false);
        stream.push_events(1, Revision(6), [event(10)].into(), false);
        stream.push_events(2, Revision(6), [event(10)].into(), false);
        stream.push_events(1, Revision(7), [event(RESPONSE_BYTES_MAX)].into(), false);
        stream.push_events(1, Revision(8), [event(10)].into(), false);
        let responses = decode(&stream.pop(usize::MAX, Header::default(), 1000));
        let seen: Vec<_> = responses
            .iter()
            .map(|r| (r.watch_id, r.header.unwrap().revision, r.events.len()))
            .collect();
        assert_eq!(seen, [(1, 6, 2), (2, 6, 1), (1, 7, 1), (1, 8, 1)]);
        assert_eq!(stream.queued_bytes, 0);
    }
}
