//! The store behind the simulated lock service. It wraps the real state machine and records the history of one lock's
//! queue, from which it serves watchers.

use std::path::Path;

use api::error::Status;
use api::etcdserverpb::{self as pb, InternalRaftRequest};
use api::method::Method;
use api::mvccpb::{Event, KeyValue, event::EventType};
use bytes::Bytes;
use prost::Message;
use state_machine::{Committed, EntryKind, Machine, Options, Quota};
use types::{LeaseId, LogIndex, MemberId, Term};

/// The name of the lock or election.
pub const NAME: &str = "q";

pub fn key_of(lease: i64) -> Bytes {
    format!("{NAME}/{lease:x}").into()
}

pub fn lease_of(key: &[u8]) -> i64 {
    i64::from_str_radix(&String::from_utf8_lossy(&key[NAME.len() + 1..]), 16)
        .expect("a key ends with its lease")
}

pub struct Store {
    machine: Machine,
    index: LogIndex,
    last_lease: i64,
    revision: i64,
    queue: Vec<KeyValue>,
    /// Each change of the queue, oldest first. A deletion has version 0.
    history: Vec<KeyValue>,
}

impl Store {
    pub fn new() -> Store {
        let disk = disk::mem::MemDisk::new().shared();
        let db = bbolt::Db::open(&disk, Path::new("/db"), bbolt::Options::default())
            .expect("the disk has no faults");
        let (store, _) = mvcc::Store::open(db, mvcc::StoreOptions::default()).expect("the file is new");
        let options = Options {
            line: api::version::ReleaseLine::V3_7,
            cluster_id: 1,
            member_id: MemberId(1),
            quota: Quota::from_config(-1),
            min_ttl: 1,
            checkpoint_persist: false,
            learners_max: 1,
            seed: None,
        };
        Store {
            machine: Machine::restore(store, options).expect("the store is empty"),
            index: LogIndex::ZERO,
            last_lease: 0,
            revision: 1,
            queue: Vec::new(),
            history: Vec::new(),
        }
    }

    pub fn oldest(&self) -> Option<&KeyValue> {
        self.queue.iter().min_by_key(|kv| kv.create_revision)
    }

    pub fn has_lease(&self, lease: i64) -> bool {
        self.machine.leases().get(LeaseId(lease)).is_some()
    }

    /// Grants a lease, and returns its ID.
    pub fn grant(&mut self) -> i64 {
        let _ = self.apply(&recipes::Request {
            method: Method::LeaseGrant,
            message: Bytes::new(),
        });
        self.last_lease
    }

    pub fn revoke(&mut self, id: i64) {
        let message = pb::LeaseRevokeRequest { id }.encode_to_vec().into();
        let _ = self.apply(&recipes::Request {
            method: Method::LeaseRevoke,
            message,
        });
    }

    /// Returns the response, and the key that the request has changed.
    pub fn apply(&mut self, request: &recipes::Request) -> (Result<Bytes, Status>, Option<KeyValue>) {
        let (mut entry, message) = (InternalRaftRequest::default(), request.message.clone());
        match request.method {
            Method::LeaseGrant => {
                self.last_lease += 1;
                entry.lease_grant = Some(pb::LeaseGrantRequest {
                    id: self.last_lease,
                    ttl: 60,
                });
            }
            Method::LeaseRevoke => entry.lease_revoke = Message::decode(message).ok(),
            Method::Range => entry.range = Message::decode(message).ok(),
            _ => entry.txn = Message::decode(message).ok(),
        }
        let response = self.commit(entry);
        (response, self.note_change())
    }

    fn commit(&mut self, mut entry: InternalRaftRequest) -> Result<Bytes, Status> {
        self.index += 1;
        entry.header = Some(pb::RequestHeader {
            id: self.index.0,
            ..Default::default()
        });
        let committed = Committed {
            index: self.index,
            term: Term(1),
            kind: EntryKind::Normal,
            data: entry.encode_to_vec().into(),
        };
        let applied = self
            .machine
            .apply(&committed, |_| true)
            .expect("the entry is valid");
        applied.reply.expect("a client waits").result
    }

    /// Records and returns the key that the last request changed, if any. A request can't change several keys, because
    /// each lease has only one.
    fn note_change(&mut self) -> Option<KeyValue> {
        let revision = self.machine.store().revision().0;
        if std::mem::replace(&mut self.revision, revision) == revision {
            return None;
        }
        let range = pb::RangeRequest {
            key: NAME.into(),
            range_end: "\0".into(),
            ..Default::default()
        };
        let found = self.commit(InternalRaftRequest {
            range: Some(range),
            ..Default::default()
        });
        let found =
            pb::RangeResponse::decode(found.expect("the range is valid")).expect("the response is valid");
        let before = std::mem::replace(&mut self.queue, found.kvs);
        let deleted = before
            .into_iter()
            .find(|old| self.queue.iter().all(|kv| kv.key != old.key));
        let change = match deleted {
            Some(old) => KeyValue {
                key: old.key,
                mod_revision: revision,
                ..Default::default()
            },
            None => self.queue.iter().find(|kv| kv.mod_revision == revision)?.clone(),
        };
        self.history.push(change.clone());
        Some(change)
    }

    /// Returns the events for `watcher`. A watcher of a single key gets that key's events, and a watcher of a range
    /// gets the events of the lock's whole queue.
    pub fn events(&self, watcher: &pb::WatchCreateRequest) -> Vec<Event> {
        let first = self
            .history
            .partition_point(|kv| kv.mod_revision < watcher.start_revision);
        let event = |kv: &KeyValue| Event {
            r#type: if kv.version == 0 {
                EventType::Delete
            } else {
                EventType::Put
            }
            .into(),
            kv: Some(kv.clone()),
            ..Default::default()
        };
        self.history[first..]
            .iter()
            .filter(|kv| kv.key == watcher.key || !watcher.range_end.is_empty())
            .map(event)
            .collect()
    }
}
