//! The events that watchers receive.
//!
//! Live events are created by write transactions and handed out in a batch each time the store publishes a view. A
//! watcher that is behind catches up with [`View::history`], which rebuilds events from the stored rows. An event
//! caches its protobuf encoding, so all watchers that share the event also share the work of encoding it.

use std::sync::OnceLock;

use bytes::{BufMut, Bytes, BytesMut};
use prost::encoding::{encode_varint, encoded_len_varint};
use types::Revision;

use crate::record::{put_bytes, put_varint_field};
use crate::schema::KEY;
use crate::{Error, KeyInfo, Record, Rev, RevKey, View, Wait};

/// The kind of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key was written.
    Put,
    /// The key was deleted.
    Delete,
}

/// Where to find the key-value pair that an event replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Previous {
    /// The event created the key.
    None,
    At(Rev),
    /// The previous revision has to be looked up in the index.
    Unknown,
}

impl Previous {
    pub(crate) fn of(info: Option<KeyInfo>, rev: Rev) -> Previous {
        match info {
            None => Previous::None,
            // The key was already written earlier in this transaction. `prev_kv` must be the value from before the
            // transaction, so we have to look it up later.
            Some(info) if info.modified.main == rev.main => Previous::Unknown,
            Some(info) => Previous::At(info.modified),
        }
    }
}

/// One change of one key.
#[derive(Debug)]
pub struct Event {
    /// The revision of the change.
    pub rev: Rev,
    /// The kind of the change.
    pub kind: EventKind,
    is_create: bool,
    previous: Previous,
    kv: Bytes,
    encoded: OnceLock<Bytes>,
    encoded_with_previous: OnceLock<Bytes>,
}

impl Event {
    pub(crate) fn new(rev: Rev, kind: EventKind, kv: Bytes, is_create: bool, previous: Previous) -> Event {
        Event {
            rev,
            kind,
            is_create,
            previous,
            kv,
            encoded: OnceLock::new(),
            encoded_with_previous: OnceLock::new(),
        }
    }

    /// The key.
    pub fn key(&self) -> &[u8] {
        Record::decode(&self.kv).map_or(&[], |record| record.key)
    }

    /// The event's encoded `mvccpb.KeyValue`. For a deletion, it contains only the key and the mod revision.
    pub fn kv(&self) -> &Bytes {
        &self.kv
    }

    /// Whether the event created the key, in which case there is no previous key-value pair.
    pub fn is_create(&self) -> bool {
        self.is_create
    }

    /// The encoded `mvccpb.Event` without `prev_kv`.
    pub fn encoded(&self) -> &Bytes {
        self.encoded.get_or_init(|| self.encode(None))
    }

    /// The encoded `mvccpb.Event` including `prev_kv`. The result is cached, so `look_up` is only called until it first
    /// succeeds. It would normally call [`crate::View::previous`].
    pub fn encoded_with_previous<E>(
        &self,
        look_up: impl FnOnce() -> Result<Option<Bytes>, E>,
    ) -> Result<&Bytes, E> {
        if let Some(encoded) = self.encoded_with_previous.get() {
            return Ok(encoded);
        }
        let encoded = match look_up()? {
            Some(previous) => self.encode(Some(&previous)),
            None => self.encoded().clone(),
        };
        Ok(self.encoded_with_previous.get_or_init(|| encoded))
    }

    fn encode(&self, previous: Option<&Bytes>) -> Bytes {
        let field_len = |bytes: &Bytes| 1 + encoded_len_varint(bytes.len() as u64) + bytes.len();
        let mut out = BytesMut::with_capacity(2 + field_len(&self.kv) + previous.map_or(0, field_len));
        put_varint_field(&mut out, 1, i64::from(self.kind == EventKind::Delete));
        for (tag, message) in [(0x12, Some(&self.kv)), (0x1a, previous)] {
            // Don't use `put_bytes`, which omits empty fields: protobuf encodes a present message even if it is empty.
            if let Some(message) = message {
                out.put_u8(tag);
                encode_varint(message.len() as u64, &mut out);
                out.put_slice(message);
            }
        }
        out.freeze()
    }
}

/// The events that occurred between two calls of [`crate::Store::publish`], in revision order.
#[derive(Debug, Default)]
pub struct EventBatch {
    /// The events. All events of one main revision are in the same batch.
    pub events: Vec<Event>,
    /// The revision of the store after these events.
    pub revision: Revision,
}

impl EventBatch {
    /// The events, grouped by main revision.
    pub fn revisions(&self) -> impl Iterator<Item = (Revision, &[Event])> {
        self.events
            .chunk_by(|a, b| a.rev.main == b.rev.main)
            .map(|group| (group[0].rev.main, group))
    }
}

/// Limits for one call of [`View::history`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryLimits {
    /// Once the returned key-value pairs add up to this many bytes, stop at the end of the current revision.
    pub bytes_max: usize,
    /// Once this many rows have been read, stop at the end of the current revision.
    pub rows_max: usize,
}

/// The result of [`View::history`].
#[derive(Debug, Default)]
pub struct History {
    /// The events of the requested keys, in revision order.
    pub events: Vec<Event>,
    /// The first revision that was not read, which is where the next call should start. If the whole requested range
    /// has been read, this is beyond the end of that range.
    pub next: Revision,
}

/// Collects the events of [`View::history`].
struct HistoryReader<'a> {
    to: Revision,
    limits: HistoryLimits,
    wanted: &'a mut dyn FnMut(&[u8]) -> bool,
    history: History,
    bytes: usize,
    rows: usize,
    /// The main revision of the last row.
    last: Revision,
}

impl HistoryReader<'_> {
    /// Adds the event for a row to the history, if its key is wanted. Returns `false` if reading should stop, because
    /// the row is past the requested revisions or a limit has been reached.
    fn add_row(&mut self, at: RevKey, value: &Bytes) -> Result<bool, Error> {
        let main = at.rev.main;
        let is_full = self.bytes >= self.limits.bytes_max || self.rows >= self.limits.rows_max;
        if main > self.to || is_full && main > self.last && self.rows > 0 {
            self.history.next = main;
            return Ok(false);
        }
        self.last = main;
        self.rows += 1;
        let record = Record::decode(value)
            .ok_or_else(|| Error::corrupt(KEY, &at.rev.to_bytes(), "the value is not a key-value pair"))?;
        if (self.wanted)(record.key) {
            let event = event(at, &record, value);
            self.bytes += event.kv.len();
            self.history.events.push(event);
        }
        Ok(true)
    }
}

fn event(at: RevKey, record: &Record<'_>, value: &Bytes) -> Event {
    if !at.tombstone {
        let is_create = record.create == record.modified;
        let previous = if is_create {
            Previous::None
        } else {
            Previous::Unknown
        };
        return Event::new(at.rev, EventKind::Put, value.clone(), is_create, previous);
    }
    let mut kv = BytesMut::with_capacity(value.len() + 11);
    put_bytes(&mut kv, 1, record.key);
    put_varint_field(&mut kv, 3, at.rev.main.0);
    Event::new(at.rev, EventKind::Delete, kv.freeze(), false, Previous::Unknown)
}

/// See [`View::history`].
pub(crate) fn history(
    view: &View,
    from: Revision,
    to: Revision,
    limits: HistoryLimits,
    wanted: &mut dyn FnMut(&[u8]) -> bool,
    wait: Wait,
) -> Result<History, Error> {
    if from < view.compact_revision {
        return Err(Error::Compacted);
    }
    let to = to.min(view.revision);
    let history = History {
        events: Vec::new(),
        next: to.max(from.saturating_sub(1)).saturating_add(1),
    };
    let mut reader = HistoryReader {
        to,
        limits,
        wanted,
        history,
        bytes: 0,
        rows: 0,
        last: Revision::ZERO,
    };
    rows(view, Rev::new(from.max(Revision::ZERO), 0), wait, |at, value| {
        reader.add_row(at, value)
    })?;
    Ok(reader.history)
}

/// See [`View::rows`].
pub(crate) fn rows(
    view: &View,
    start: Rev,
    wait: Wait,
    mut found: impl FnMut(RevKey, &Bytes) -> Result<bool, Error>,
) -> Result<(), Error> {
    let mut in_memory = start;
    // Read from the data file first, unless the in-memory cache of recent revisions begins before `start`. We compare
    // sub revisions too, because that cache may begin in the middle of a transaction.
    if view.recent.oldest().is_none_or(|oldest| oldest >= start) {
        in_memory = start.max(Rev::new(view.committed_revision.saturating_add(1), 0));
        let mut cursor = view.db.cursor(KEY.as_bytes(), wait)?;
        let mut next = cursor.seek(&start.to_bytes())?;
        while let Some((key, value)) = next {
            if !found(RevKey::decode(&key)?, &value)? {
                return Ok(());
            }
            next = cursor.next()?;
        }
    }
    for recent in view.recent.iter_from(in_memory) {
        if !found(recent.key, &recent.record)? {
            break;
        }
    }
    Ok(())
}

/// See [`View::previous`].
pub(crate) fn previous(view: &View, event: &Event, wait: Wait) -> Result<Option<Bytes>, Error> {
    let before = event.rev.main - 1;
    if event.is_create || before < view.compact_revision {
        return Ok(None);
    }
    let reader = view.reader();
    match event.previous {
        Previous::None => Ok(None),
        Previous::At(rev) => reader.record(rev, wait).map(Some),
        Previous::Unknown => reader.get(event.key(), before, wait),
    }
}
