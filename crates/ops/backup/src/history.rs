//! Reconstructs the changes to a key range from a series of snapshots and replayed events. Compaction removes deleted
//! keys without a trace, so a key also counts as deleted if it is in one snapshot but not in the next.

use std::collections::BTreeSet;

use types::Revision;

use crate::snapshot::{KeyRange, Snapshot};

/// The state of a search: the last revision seen, and the keys that existed at that revision.
#[derive(Default)]
pub struct History {
    revision: Revision,
    keys: BTreeSet<Vec<u8>>,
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
}

/// The kind of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// The key was created or updated.
    Put,
    /// The key was deleted.
    Delete,
}

impl History {
    /// Records the next event of a replay, and returns it as a change if its key is in the range.
    pub(crate) fn record(&mut self, event: &mvcc::Event, range: KeyRange<'_>) -> Option<Change> {
        self.revision = event.rev.main;
        let key = Some(event.key())
            .filter(|key| mvcc::covers(range.0, range.1, key))?
            .to_vec();
        let (kind, readable_at) = match event.kind {
            mvcc::EventKind::Put => {
                self.keys.insert(key.clone());
                (ChangeKind::Put, self.revision)
            }
            mvcc::EventKind::Delete => {
                self.keys.remove(&key);
                (ChangeKind::Delete, self.revision - 1)
            }
        };
        Some(Change {
            key,
            revision: Some(self.revision),
            kind,
            readable_at: Some(readable_at),
        })
    }

    /// Moves on to the next snapshot, and returns the changes since the previous one.
    pub fn advance(&mut self, snapshot: &Snapshot, range: KeyRange<'_>) -> Result<Vec<Change>, mvcc::Error> {
        if snapshot.content.revision < self.revision {
            // The cluster was restored under the same ID and is reusing revision numbers, so start over.
            *self = History::default();
        }
        let oldest = snapshot.content.compact_revision;
        let (mut keys, mut changes) = (BTreeSet::new(), Vec::new());
        let mut vanished = self.keys.clone();
        snapshot.scan(range, |at, key, _| {
            let revision = at.rev.main;
            vanished.remove(key);
            let (kind, readable_at) = match at.tombstone {
                false => (ChangeKind::Put, Some(revision.max(oldest))),
                true if revision > oldest => (ChangeKind::Delete, Some(revision - 1)),
                true => (
                    ChangeKind::Delete,
                    self.keys.contains(key).then_some(self.revision),
                ),
            };
            match kind {
                ChangeKind::Put => keys.insert(key.to_vec()),
                ChangeKind::Delete => keys.remove(key),
            };
            if revision > self.revision {
                changes.push(Change {
                    key: key.to_vec(),
                    revision: Some(revision),
                    kind,
                    readable_at,
                });
            }
        })?;
        let readable_at = Some(self.revision);
        let vanished = vanished.into_iter().map(|key| Change {
            key,
            revision: None,
            kind: ChangeKind::Delete,
            readable_at,
        });
        (self.revision, self.keys) = (snapshot.content.revision, keys);
        Ok(vanished.chain(changes).collect())
    }
}
