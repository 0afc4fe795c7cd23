//! A simple model of etcd's store: a list of all revisions. Each query searches the whole list.

use std::collections::BTreeMap;

use api::mvccpb::KeyValue;
use mvcc::{KeyValueHash, RangeOptions, Rev, SortOrder, SortTarget};
use prost::Message;
use types::{LeaseId, LogIndex, Revision, Term};

#[derive(Clone, Debug)]
pub struct Row {
    pub rev: Rev,
    pub tombstone: bool,
    pub kv: KeyValue,
    /// The create revision and the version that etcd's index records for this row. Unlike the fields in `kv`, they are
    /// also set for a tombstone.
    pub create: Revision,
    pub version: i64,
}

#[derive(Clone, Debug)]
pub struct Model {
    /// All revisions, including compacted ones.
    pub rows: Vec<Row>,
    pub revision: Revision,
    pub compact_revision: Revision,
    pub consistent: (LogIndex, Term),
    pub meta: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Model {
    pub fn new() -> Model {
        Model {
            rows: Vec::new(),
            revision: Revision(1),
            compact_revision: Revision(-1),
            consistent: (LogIndex::ZERO, Term::ZERO),
            meta: BTreeMap::new(),
        }
    }

    pub fn newest(&self, key: &[u8], at: Revision) -> Option<&Row> {
        self.rows
            .iter()
            .rev()
            .find(|row| row.rev.main <= at && row.kv.key == key)
    }

    pub fn get(&self, key: &[u8], at: Revision) -> Option<&KeyValue> {
        self.newest(key, at)
            .filter(|row| !row.tombstone)
            .map(|row| &row.kv)
    }

    pub fn put(&mut self, rev: Rev, key: &[u8], value: &[u8], lease: LeaseId) {
        let before = self.newest(key, rev.main).filter(|row| !row.tombstone);
        let (create, version) = before.map_or((rev.main, 1), |row| (row.create, row.version + 1));
        let kv = KeyValue {
            key: key.to_vec().into(),
            create_revision: create.0,
            mod_revision: rev.main.0,
            version,
            value: value.to_vec().into(),
            lease: lease.0,
        };
        self.rows.push(Row {
            rev,
            tombstone: false,
            kv,
            create,
            version,
        });
    }

    pub fn delete(&mut self, rev: Rev, key: &[u8]) {
        let before = self.newest(key, rev.main).expect("the key exists");
        let (create, version) = (before.create, before.version + 1);
        let kv = KeyValue {
            key: key.to_vec().into(),
            ..KeyValue::default()
        };
        self.rows.push(Row {
            rev,
            tombstone: true,
            kv,
            create,
            version,
        });
    }

    pub fn keys(&self, key: &[u8], range_end: &[u8], at: Revision) -> Vec<KeyValue> {
        let mut newest: BTreeMap<&[u8], &Row> = BTreeMap::new();
        for row in self
            .rows
            .iter()
            .filter(|row| row.rev.main <= at && mvcc::covers(key, range_end, &row.kv.key))
        {
            newest.insert(&row.kv.key, row);
        }
        newest
            .into_values()
            .filter(|row| !row.tombstone)
            .map(|row| row.kv.clone())
            .collect()
    }

    /// Returns `(pairs, count, more)` or the name of the error, following etcd's server/etcdserver/txn/range.go.
    pub fn range(&self, ask: &RangeOptions<'_>) -> Result<(Vec<KeyValue>, i64, bool), &'static str> {
        if ask.revision > self.revision {
            return Err("future");
        }
        let at = if ask.revision <= Revision::ZERO {
            self.revision
        } else {
            ask.revision
        };
        if at < self.compact_revision {
            return Err("compacted");
        }
        let mut kvs = self.keys(ask.key, ask.range_end, at);
        let mut count = kvs.len() as i64;
        if ask.count_only {
            return Ok((Vec::new(), count, false));
        }
        let default_order = ask.sort_order == SortOrder::None
            || ask.sort_target == SortTarget::Key && ask.sort_order == SortOrder::Ascend;
        let filtered = ask.min_mod_revision.0
            + ask.max_mod_revision.0
            + ask.min_create_revision.0
            + ask.max_create_revision.0
            != 0;
        if default_order && !filtered && ask.limit > 0 {
            kvs.truncate(ask.limit as usize + 1);
            if ask.skip_total {
                count = kvs.len() as i64;
            }
        }
        kvs.retain(|kv| ask.max_mod_revision == Revision::ZERO || kv.mod_revision <= ask.max_mod_revision.0);
        kvs.retain(|kv| ask.min_mod_revision == Revision::ZERO || kv.mod_revision >= ask.min_mod_revision.0);
        kvs.retain(|kv| {
            ask.max_create_revision == Revision::ZERO || kv.create_revision <= ask.max_create_revision.0
        });
        kvs.retain(|kv| {
            ask.min_create_revision == Revision::ZERO || kv.create_revision >= ask.min_create_revision.0
        });
        let mut order = ask.sort_order;
        if ask.sort_target != SortTarget::Key && order == SortOrder::None {
            order = SortOrder::Ascend;
        }
        let compare = |a: &KeyValue, b: &KeyValue| match ask.sort_target {
            SortTarget::Key => a.key.cmp(&b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
            SortTarget::Value => a.value.cmp(&b.value),
        };
        match order {
            SortOrder::None => {}
            SortOrder::Ascend => kvs.sort_by(compare),
            SortOrder::Descend => kvs.sort_by(|a, b| compare(b, a)),
        }
        let more = ask.limit > 0 && kvs.len() as i64 > ask.limit;
        if more {
            kvs.truncate(ask.limit as usize);
        }
        for kv in kvs.iter_mut().filter(|_| ask.keys_only) {
            kv.value.clear();
        }
        Ok((kvs, count, more))
    }

    /// The revisions at or below `at` that survive a compaction at `at`. With `tombstones`, this includes tombstones at
    /// exactly `at`.
    pub fn kept(&self, at: Revision, tombstones: bool) -> Vec<Rev> {
        let mut newest: BTreeMap<&[u8], &Row> = BTreeMap::new();
        for row in self.rows.iter().filter(|row| row.rev.main <= at) {
            newest.insert(&row.kv.key, row);
        }
        let kept = newest
            .into_values()
            .filter(|row| !row.tombstone || tombstones && row.rev.main == at);
        kept.map(|row| row.rev).collect()
    }

    /// The rows in the data file after all compactions have finished.
    pub fn remaining_rows(&self) -> Vec<&Row> {
        let kept = self.kept(self.compact_revision, true);
        self.rows
            .iter()
            .filter(|row| row.rev.main > self.compact_revision || kept.contains(&row.rev))
            .collect()
    }

    pub fn hash(&self, compact_revision: Revision, revision: Revision, kept: &[Rev]) -> KeyValueHash {
        let mut hash = crc32c::crc32c(b"key");
        for row in self.rows.iter().filter(|row| row.rev.main <= revision) {
            let is_compacted =
                row.rev.main <= compact_revision && !kept.is_empty() && !kept.contains(&row.rev);
            if is_compacted || row.rev.main == compact_revision && row.tombstone {
                continue;
            }
            hash = crc32c::crc32c_append(hash, &row.rev.to_bytes());
            if row.tombstone {
                hash = crc32c::crc32c_append(hash, b"t");
            }
            hash = crc32c::crc32c_append(hash, &row.kv.encode_to_vec());
        }
        KeyValueHash {
            hash,
            compact_revision,
            revision,
        }
    }

    pub fn hash_kv(&self, revision: Revision) -> Result<KeyValueHash, &'static str> {
        if revision > Revision::ZERO && revision < self.compact_revision {
            return Err("compacted");
        }
        if revision > self.revision {
            return Err("future");
        }
        let revision = if revision == Revision::ZERO {
            self.revision
        } else {
            revision
        };
        Ok(self.hash(self.compact_revision, revision, &self.kept(revision, false)))
    }

    /// Returns the events in revisions `from..=to`. Each item holds the event's revision, its encoding without
    /// `prev_kv`, and its encoding with `prev_kv`.
    pub fn events(&self, from: Revision, to: Revision) -> Vec<(Rev, Vec<u8>, Vec<u8>)> {
        let rows = self.rows.iter().filter(|row| (from..=to).contains(&row.rev.main));
        rows.map(|row| {
            let mut kv = row.kv.clone();
            kv.mod_revision = row.rev.main.0;
            let is_create = !row.tombstone && row.kv.create_revision == row.kv.mod_revision;
            let before = row.rev.main - 1;
            let readable = before >= self.compact_revision && !is_create;
            let previous = if readable {
                self.get(&row.kv.key, before).cloned()
            } else {
                None
            };
            let event = api::mvccpb::Event {
                r#type: i32::from(row.tombstone),
                kv: Some(kv),
                prev_kv: None,
            };
            let with_previous = api::mvccpb::Event {
                prev_kv: previous,
                ..event.clone()
            };
            (row.rev, event.encode_to_vec(), with_previous.encode_to_vec())
        })
        .collect()
    }
}
