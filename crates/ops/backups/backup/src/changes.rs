//! Reconstructs the changes to a key range from a series of snapshots and replayed events. Compaction removes deleted
//! keys without a trace, so a key also counts as deleted if it is in one snapshot but not in the next.

use std::collections::BTreeMap;
use std::sync::Arc;

use mvcc::Record;
use state_machine::author::Origin;
use types::{LeaseId, Revision};

use crate::snapshot::{KeyRange, Snapshot};

const VALUE_BYTES_MAX: usize = 512 << 20;

/// Which changes to read from the backups.
#[derive(Clone, Copy, Debug)]
pub struct Search<'a> {
    /// The keys.
    pub range: KeyRange<'a>,
    /// Leaves out the changes that the backups had recorded before this time.
    pub since: i64,
    /// Leaves out the changes of the other kind.
    pub only: Option<ChangeKind>,
    /// Whether the changes come with their values.
    pub values: Values,
}

/// Whether a search fills in [`Change::pair`] and [`Change::previous`].
#[derive(Clone, Copy, Debug)]
pub enum Values {
    /// It does, for which it has to keep the values of the whole range in memory.
    Included,
    /// It doesn't.
    Omitted,
}

/// The state of a search: the last revision seen, and the keys that existed at that revision with their leases.
#[derive(Default)]
pub struct ChangeTracker {
    revision: Revision,
    keys: BTreeMap<Vec<u8>, LeaseId>,
    values: Option<LastPairs>,
}

/// The last known pair of each key, as far as they fit into [`VALUE_BYTES_MAX`].
#[derive(Default)]
struct LastPairs {
    pairs: BTreeMap<Vec<u8>, Arc<[u8]>>,
    bytes: usize,
}

/// One change of a key.
#[derive(Debug, PartialEq, Eq)]
pub struct Change {
    /// The key.
    pub key: Vec<u8>,
    /// The revision of the change, or `None` if it is unknown because the change has been compacted away.
    pub revision: Option<Revision>,
    /// Whether the key was written or deleted.
    pub kind: ChangeKind,
    /// A revision at which the value can be read from the backups. For a put, this is the written value. For a
    /// deletion, it is the key's last known value.
    pub readable_at: Option<Revision>,
    /// The lease that the key had at `readable_at`, or 0.
    pub lease: LeaseId,
    /// Who made the change, if the log archive has its entry.
    pub origin: Origin,
    /// Whether the change was inferred from a full backup, so that it may be much older than the time given for it.
    pub is_inferred: bool,
    /// The encoded pair that a put has stored, if values were asked for.
    pub pair: Option<Arc<[u8]>>,
    /// The same for the last put of the key that we have seen before.
    pub previous: Option<Arc<[u8]>>,
}

/// The kind of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// The key was created or updated.
    Put,
    /// The key was deleted.
    Delete,
}

impl ChangeTracker {
    pub(crate) fn with_values() -> ChangeTracker {
        ChangeTracker {
            values: Some(LastPairs::default()),
            ..ChangeTracker::default()
        }
    }

    /// Records the next event of a replay, and returns it as a change if its key is in the range.
    pub(crate) fn record(&mut self, event: &mvcc::Event, range: KeyRange<'_>) -> Option<Change> {
        self.revision = event.rev.main;
        let key = Some(event.key())
            .filter(|key| mvcc::covers(range.0, range.1, key))?
            .to_vec();
        let (kind, readable_at) = match event.kind {
            mvcc::EventKind::Put => (ChangeKind::Put, self.revision),
            mvcc::EventKind::Delete => (ChangeKind::Delete, self.revision - 1),
        };
        let lease = track(&mut self.keys, &key, kind, event.kv()).unwrap_or_default();
        let change = Change::new(key, Some(self.revision), kind, Some(readable_at), lease);
        Some(change.with_values(&mut self.values, event.kv()))
    }

    /// Moves on to the next snapshot, and returns the changes since the previous one.
    pub fn advance(&mut self, snapshot: &Snapshot, range: KeyRange<'_>) -> Result<Vec<Change>, mvcc::Error> {
        if snapshot.content.revision < self.revision {
            // The cluster was restored under the same ID and is reusing revision numbers, so start over.
            (self.revision, self.keys) = Default::default();
            self.values = self.values.take().map(|_| LastPairs::default());
        }
        let oldest = snapshot.content.compact_revision;
        let mut keys = BTreeMap::new();
        let mut changes = Vec::new();
        let mut vanished = self.keys.clone();
        snapshot.scan(range, |at, key, pair| {
            let revision = at.rev.main;
            vanished.remove(key);
            let (kind, readable_at) = match at.tombstone {
                false => (ChangeKind::Put, Some(revision.max(oldest))),
                true if revision > oldest => (ChangeKind::Delete, Some(revision - 1)),
                true => (
                    ChangeKind::Delete,
                    self.keys.contains_key(key).then_some(self.revision),
                ),
            };
            let lease = track(&mut keys, key, kind, pair).or(self.keys.get(key).copied());
            if revision > self.revision {
                let change = Change::new(
                    key.to_vec(),
                    Some(revision),
                    kind,
                    readable_at,
                    lease.unwrap_or_default(),
                );
                changes.push(change.with_values(&mut self.values, pair));
            }
        })?;
        let readable_at = Some(self.revision);
        let vanished = Vec::from_iter(vanished.into_iter().map(|(key, lease)| {
            Change::new(key, None, ChangeKind::Delete, readable_at, lease).with_values(&mut self.values, &[])
        }));
        (self.revision, self.keys) = (snapshot.content.revision, keys);
        Ok(vanished.into_iter().chain(changes).collect())
    }
}

impl Change {
    /// When the change was made, in Unix seconds, if that is known.
    pub fn time(&self) -> Option<i64> {
        self.origin.unix_ms.map(|ms| (ms / 1000) as i64)
    }

    fn new(
        key: Vec<u8>,
        revision: Option<Revision>,
        kind: ChangeKind,
        readable_at: Option<Revision>,
        lease: LeaseId,
    ) -> Change {
        Change {
            key,
            revision,
            kind,
            readable_at,
            lease,
            origin: Origin::default(),
            is_inferred: false,
            pair: None,
            previous: None,
        }
    }

    fn with_values(mut self, values: &mut Option<LastPairs>, pair: &[u8]) -> Change {
        let Some(values) = values else { return self };
        self.previous = values.pairs.remove(&self.key);
        values.bytes -= self.previous.as_ref().map_or(0, |previous| previous.len());
        self.pair = (self.kind == ChangeKind::Put).then(|| pair.into());
        if let Some(pair) = self.pair.clone().filter(|_| values.bytes < VALUE_BYTES_MAX) {
            values.bytes += pair.len();
            values.pairs.insert(self.key.clone(), pair);
        }
        self
    }
}

/// Applies a change to `keys`. Returns the lease that the key has after a put, or had before a deletion.
fn track(
    keys: &mut BTreeMap<Vec<u8>, LeaseId>,
    key: &[u8],
    kind: ChangeKind,
    pair: &[u8],
) -> Option<LeaseId> {
    if kind == ChangeKind::Delete {
        return keys.remove(key);
    }
    let lease = Record::decode(pair).map(|record| record.lease);
    keys.insert(key.to_vec(), lease.unwrap_or_default());
    lease
}
