//! Write transactions, which apply the changes of one raft entry under a single main revision.
//!
//! Each put or delete immediately updates the key index, appends a row to the recent revisions and records an event for
//! watchers, all in memory. There is no rollback, so the caller has to validate a request before applying it. A
//! transaction borrows the store mutably, so no view can be published until it ends and readers never see half of it.

use std::cell::Cell;

use bytes::{Bytes, BytesMut};
use prost::encoding::encoded_len_varint;
use types::{LeaseId, Revision};

use crate::events::Previous;
use crate::index::{KeyRange, Newest};
use crate::record::{put_bytes, put_varint_field};
use crate::{
    Error, Event, EventKind, KeyInfo, RangeOptions, RangeResult, Reader, Record, Rev, RevKey, Store, Wait,
};

/// The size of an allocation that many records share.
const ARENA_BYTES: usize = 32 << 10;

/// A write transaction, whose reads see its own changes. It ends when [`WriteTxn::end`] is called or it is dropped, and
/// advances the store's revision by one if it changed anything.
pub struct WriteTxn<'a> {
    store: &'a mut Store,
    begin: Revision,
    changes: usize,
    counts: OpCounts,
    ranges: Cell<u64>,
}

/// Operation counts for metrics. As in etcd, they count calls rather than keys (server/storage/mvcc/metrics_txn.go).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpCounts {
    /// The number of range reads.
    pub ranges: u64,
    /// Puts.
    pub puts: u64,
    /// Range deletions, including those that matched no key.
    pub deletes: u64,
    /// Transactions with more than one operation.
    pub txns: u64,
    /// The size of all keys and values that were put.
    pub put_bytes: u64,
}

impl OpCounts {
    /// Adds the operations of a transaction.
    pub fn add(&mut self, done: OpCounts) {
        self.ranges += done.ranges;
        self.puts += done.puts;
        self.deletes += done.deletes;
        self.txns += u64::from(done.ranges + done.puts + done.deletes > 1);
        self.put_bytes += done.put_bytes;
    }
}

/// The result of [`WriteTxn::put`].
#[derive(Clone, Debug)]
pub struct Put {
    /// The main revision of the change, for the response header.
    pub revision: Revision,
    /// The previous state of the key. [`KeyInfo::leased`] tells whether it had a lease.
    pub previous: Option<KeyInfo>,
    /// The encoded pair.
    pub record: Bytes,
}

/// The result of [`WriteTxn::delete_range`]. It doesn't list every key, because all other writes would have to wait
/// while that list is built.
#[derive(Clone, Debug, Default)]
pub struct Deleted {
    /// The number of deleted keys.
    pub count: usize,
    /// The deleted keys that were attached to a lease, in ascending order.
    pub leased: Vec<Bytes>,
}

impl<'a> WriteTxn<'a> {
    pub(crate) fn new(store: &'a mut Store) -> WriteTxn<'a> {
        let begin = store.revision;
        WriteTxn {
            store,
            begin,
            changes: 0,
            counts: OpCounts::default(),
            ranges: Cell::new(0),
        }
    }

    /// The revision for the response header: the revision at which the transaction began, plus one if it has changed
    /// anything.
    pub fn revision(&self) -> Revision {
        self.begin + i64::from(self.changes > 0)
    }

    /// The number of changes so far.
    pub fn changes(&self) -> usize {
        self.changes
    }

    /// Writes a key-value pair, without accessing the data file.
    pub fn put(&mut self, key: &[u8], value: &[u8], lease: LeaseId) -> Put {
        self.counts.puts += 1;
        self.counts.put_bytes += (key.len() + value.len()) as u64;
        let rev = self.next_rev();
        let newest = Newest::of(&Record {
            key,
            value,
            lease,
            ..Record::default()
        });
        let previous = self.store.index.put(key, index_rev(rev), newest);
        let (create, version) = previous.map_or((rev.main, 1), |info| (info.create, info.version + 1));
        let record = Record {
            key,
            create,
            modified: rev.main,
            version,
            value,
            lease,
        };
        let arena = reserve(&mut self.store.arena, record.encoded_len());
        record.encode(arena);
        let record = arena.split().freeze();
        self.store.pending.bytes += record.len();
        self.store.recent.push(
            RevKey {
                rev,
                tombstone: false,
            },
            record.clone(),
        );
        let event = Event::new(
            rev,
            EventKind::Put,
            record.clone(),
            create == rev.main,
            Previous::of(previous, rev),
        );
        self.store.events.push(event);
        Put {
            revision: rev.main,
            previous,
            record,
        }
    }

    /// Deletes all keys of a range in ascending order. [`RangeOptions::range_end`] defines the range. Needs no file
    /// access.
    pub fn delete_range(&mut self, key: &[u8], range_end: &[u8]) -> Deleted {
        self.counts.deletes += 1;
        let main = self.begin + 1;
        let Store {
            index,
            arena,
            recent,
            events,
            pending,
            ..
        } = &mut *self.store;
        let range = KeyRange::new(key, range_end);
        let mut deleted = Deleted::default();
        if !range_end.is_empty() {
            events.reserve(index.count(range, Revision::MAX) as usize);
        }
        index.delete_range(range, |key, previous| {
            let rev = Rev::new(main, (self.changes + deleted.count) as i64);
            // A deletion needs two encodings: the stored tombstone has only the key, and the watch event has the key
            // followed by the mod revision. The tombstone is a prefix of the event's encoding, so they share one buffer.
            let arena = reserve(arena, key.len() + 2 * (1 + encoded_len_varint(u64::MAX)));
            put_bytes(arena, 1, key);
            let stored_len = arena.len();
            put_varint_field(arena, 3, main.0);
            let event_kv = arena.split().freeze();
            let record = event_kv.slice(..stored_len);
            pending.bytes += stored_len;
            if previous.leased {
                deleted.leased.push(record.slice(stored_len - key.len()..));
            }
            recent.push(RevKey { rev, tombstone: true }, record);
            let before = Previous::of(Some(previous), rev);
            events.push(Event::new(rev, EventKind::Delete, event_kv, false, before));
            deleted.count += 1;
            index_rev(rev)
        });
        pending.ops += deleted.count;
        self.changes += deleted.count;
        deleted
    }

    fn next_rev(&mut self) -> Rev {
        let rev = Rev::new(self.begin + 1, self.changes as i64);
        self.changes += 1;
        self.store.pending.ops += 1;
        rev
    }

    /// Runs a range request, which sees the changes of this transaction.
    pub fn range(&self, options: &RangeOptions<'_>) -> Result<RangeResult, Error> {
        self.count_range();
        self.reader().range(options, Wait::Block)
    }

    /// Adds one range read to the operation counts. Call this after reading a range through [`WriteTxn::reader`].
    pub fn count_range(&self) {
        self.ranges.set(self.ranges.get() + 1);
    }

    /// Returns a reader that sees the changes made so far in this transaction.
    pub fn reader(&self) -> Reader<'_> {
        Reader {
            revision: self.revision(),
            ..self.store.reader()
        }
    }

    /// Ends the transaction. Returns whether it has changed something.
    pub fn end(self) -> bool {
        self.changes > 0
    }
}

impl Drop for WriteTxn<'_> {
    fn drop(&mut self) {
        self.store.revision = self.revision();
        self.counts.ranges = self.ranges.get();
        self.store.counts.add(self.counts);
    }
}

/// Converts a revision to the representation that the index uses.
fn index_rev(rev: Rev) -> (Revision, u32) {
    let sub = u32::try_from(rev.sub).expect("memory cannot hold a transaction with 2^32 changes");
    (rev.main, sub)
}

/// Reserves space for a record. Small records share an allocation, and large ones have their own.
fn reserve(arena: &mut BytesMut, len: usize) -> &mut BytesMut {
    if arena.capacity() < len {
        *arena = BytesMut::with_capacity(len.max(if len > ARENA_BYTES / 4 { len } else { ARENA_BYTES }));
    }
    arena
}
