//! Finds the last deletion in a range of keys: first in the cluster's history, and then in the backups.

use api::etcdserverpb as pb;
use api::mvccpb::KeyValue;
use backup::{ChangeKind, Search, Values};
use bytes::Bytes;
use types::{LeaseId, Revision};

use crate::error::{Error, Searched};
use crate::keys;
use crate::options::Deleted;
use crate::reader::Reader;
use crate::rules::is_lock;
use crate::watch::{self, Watched};

/// How many revisions the search covers at first, and how many times further each round goes back.
const FIRST_WINDOW: i64 = 10_000;
const WINDOW_GROWTH: i64 = 10;

/// Keys that were deleted together.
#[derive(Default)]
pub(crate) struct Deletion {
    /// The last known revision at which the keys existed.
    pub(crate) before: i64,
    keys: Vec<DeletedKey>,
    /// The last revision that wrote one of the keys, if we know it.
    pub(crate) written: Option<i64>,
    /// When the keys were gone, in Unix seconds, according to the backups.
    time: Option<i64>,
    /// Who deleted them, according to the backups.
    author: Option<String>,
}

struct DeletedKey {
    name: Bytes,
    lease: LeaseId,
}

/// The deletions in the cluster's own history, oldest first.
struct Recent {
    deletions: Vec<Deletion>,
    /// The revision of the compaction, if that has ended the search before it found a key that can be restored.
    stopped_at: Option<i64>,
}

impl Deletion {
    /// The keys that can always be restored, because they had no lease and were no locks.
    pub(crate) fn permanent_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.without_locks()
            .filter(|key| key.lease == LeaseId::NONE)
            .map(|key| &key.name)
    }

    fn without_locks(&self) -> impl Iterator<Item = &DeletedKey> {
        self.keys.iter().filter(|key| !is_lock(&key.name, key.lease.0))
    }

    fn add(&mut self, key: &[u8], lease: LeaseId) {
        // Copy the key, so that it doesn't keep the response with all its values in memory.
        let name = Bytes::copy_from_slice(key);
        self.keys.push(DeletedKey { name, lease });
    }
}

impl Reader<'_> {
    pub(crate) fn last_deletion_of(&mut self, key: &[u8]) -> Result<Deletion, Error> {
        let last = self.deletions(&keys::only(key, keys::NOW))?.pop();
        last.ok_or_else(|| Error::NoDeletionOf(Bytes::copy_from_slice(key), self.searched.clone()))
    }

    /// Returns recent deletions in a range, oldest first. The list ends with the last one that removed a key which can
    /// be restored, because leases expire and locks are released all the time. If there is no such deletion, it ends
    /// with the very last one.
    pub(crate) fn deletions(&mut self, range: &pb::RangeRequest) -> Result<Vec<Deletion>, Error> {
        if self.options.is_foreign {
            // Nothing in this cluster's history applies, including its compaction.
            return self.search_backups(range, 0);
        }
        let recent = self.search_cluster(range)?;
        let Some(compacted) = recent.stopped_at else {
            return Ok(recent.deletions);
        };
        if let Err(error) = self.backups() {
            self.searched = Searched::SinceCompaction {
                revision: compacted,
                reason: error.to_string(),
            };
            return Ok(recent.deletions);
        }
        let older = self.search_backups(range, compacted)?;
        let has_restorable = older.last().is_some_and(|last| self.is_restorable(last));
        if has_restorable || recent.deletions.is_empty() {
            Ok(older)
        } else {
            Ok(recent.deletions)
        }
    }

    /// Finds out when a deletion happened.
    pub(crate) fn describe(&self, deletion: &Deletion) -> Deleted {
        let time = if self.has_opened_backups() {
            deletion.time
        } else {
            self.time_of(deletion.before + 1)
        };
        Deleted {
            keys: deletion.keys.len(),
            time,
            author: deletion.author.clone(),
        }
    }

    fn search_cluster(&mut self, range: &pb::RangeRequest) -> Result<Recent, Error> {
        let mut window = FIRST_WINDOW;
        let mut compacted = None;
        loop {
            let member = self.connect()?;
            let newest = member.newest_revision(range)?;
            // A deletion at the revision of the compaction is of no use, since the state before it is gone.
            let oldest = compacted.unwrap_or(0) + 1;
            let first = (newest - window + 1).max(oldest);
            let mut deletions = Vec::new();
            let watch = watch::deletions(&member, range, first..=newest, |revision, old| {
                let deletion = deletion_after(&mut deletions, revision - 1);
                deletion.add(&old.key, LeaseId(old.lease));
                deletion.written = deletion.written.max(Some(old.mod_revision));
            });
            if let Watched::Compacted(revision) = member.runtime.block_on(watch)? {
                compacted = Some(revision);
                continue;
            }
            if self.trim_to_last_restorable(&mut deletions)? {
                return Ok(Recent {
                    deletions,
                    stopped_at: None,
                });
            }
            if first == oldest {
                return Ok(Recent {
                    deletions,
                    stopped_at: compacted,
                });
            }
            window = window.saturating_mul(WINDOW_GROWTH);
        }
    }

    /// Like [`Reader::deletions`], for those that the cluster has lost in its compaction at the revision `compacted`.
    fn search_backups(&mut self, range: &pb::RangeRequest, compacted: i64) -> Result<Vec<Deletion>, Error> {
        let backups = self.backups().map_err(Error::Backups)?;
        let blind_spots = backups.blind_spots(Revision(compacted));
        let starts = backups.search_starts(backup::now());
        for text in &blind_spots {
            self.host.note(text);
        }
        self.searched = Searched::Backups {
            is_complete: blind_spots.is_empty(),
        };

        let mut deletions = Vec::from_iter(self.lost_since_backups(range, compacted)?);
        if self.trim_to_last_restorable(&mut deletions)? {
            return Ok(deletions);
        }
        for since in starts {
            deletions = self.archived(range, since)?;
            if self.trim_to_last_restorable(&mut deletions)? {
                break;
            }
        }
        Ok(deletions)
    }

    /// Drops the deletions after the last one with a key that can be restored. Returns false if there is none.
    fn trim_to_last_restorable(&mut self, deletions: &mut Vec<Deletion>) -> Result<bool, Error> {
        // Each lease costs a request, and those before the last permanent key can't change the result.
        let last_permanent = deletions
            .iter()
            .rposition(|deletion| deletion.permanent_keys().next().is_some());
        let candidates = &deletions[last_permanent.unwrap_or(0)..];
        self.check_leases(
            candidates
                .iter()
                .flat_map(Deletion::without_locks)
                .map(|key| key.lease),
        )?;
        let Some(last) = deletions
            .iter()
            .rposition(|deletion| self.is_restorable(deletion))
        else {
            return Ok(false);
        };
        deletions.truncate(last + 1);
        Ok(true)
    }

    /// Whether one of the keys can be restored. Their leases must have been checked.
    fn is_restorable(&self, deletion: &Deletion) -> bool {
        deletion.without_locks().any(|key| self.is_alive(key.lease))
    }

    /// The keys that disappeared between the newest state in the backups and the start of the cluster's history.
    fn lost_since_backups(
        &mut self,
        range: &pb::RangeRequest,
        compacted: i64,
    ) -> Result<Option<Deletion>, Error> {
        let before = match self.backups().map_err(Error::Backups)?.newest_revision() {
            Some(Revision(newest)) if newest < compacted => newest,
            _ => return Ok(None),
        };
        let at = |revision| pb::RangeRequest {
            revision,
            ..range.clone()
        };
        let old = self.read(at(before), None)?;
        let kept = self.present(at(compacted))?;
        let is_kept = |kv: &KeyValue| kept.binary_search_by(|other| other.key.cmp(&kv.key)).is_ok();
        let mut deletion = Deletion {
            before,
            ..Deletion::default()
        };
        for kv in old.iter().filter(|kv| !is_kept(kv)) {
            deletion.add(&kv.key, LeaseId(kv.lease));
        }
        if deletion.keys.is_empty() {
            return Ok(None);
        }
        self.host
            .note("The deletion came after the last backup, so any changes between the two are lost.");
        Ok(Some(deletion))
    }

    /// The deletions that the backups record since a Unix time.
    fn archived(&mut self, range: &pb::RangeRequest, since: i64) -> Result<Vec<Deletion>, Error> {
        let search = Search {
            range: (&range.key, &range.range_end),
            since,
            only: Some(ChangeKind::Delete),
            values: Values::Omitted,
        };
        let mut deletions = Vec::new();
        let backups = self.backups().map_err(Error::Backups)?;
        let searched = backups.changes(search, &mut |_, change| {
            let Some(before) = change.readable_at else { return };
            let deletion = deletion_after(&mut deletions, before.0);
            deletion.add(&change.key, change.lease);
            deletion.time = change.time();
            deletion.author = change.origin.author();
        });
        let damage = searched.map_err(Error::Backups)?;
        if !damage.is_empty() {
            return Err(Error::Damaged(damage));
        }
        Ok(deletions)
    }
}

/// The deletion that follows the revision `before`. Keys arrive in order, so it is either the last one or a new one.
fn deletion_after(deletions: &mut Vec<Deletion>, before: i64) -> &mut Deletion {
    if deletions.last().is_none_or(|last| last.before != before) {
        deletions.push(Deletion {
            before,
            ..Deletion::default()
        });
    }
    deletions.last_mut().expect("we have added one to an empty list")
}
