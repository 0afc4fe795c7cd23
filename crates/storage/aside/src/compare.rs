//! Finds out whether one data file has all the writes of another. A higher index or revision doesn't show that, because
//! a cluster that has lost writes uses their numbers again, so we compare the histories row by row.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use bbolt::{Snapshot, Wait};
use bytes::Bytes;
use mvcc::schema::{self, Rows};
use mvcc::{Error, Record, RevKey};
use types::{LeaseId, Revision};

/// What has become of an old data file's writes in a new one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The new file has the last write to each of the old file's keys, users and roles.
    Included,
    /// Compaction hides part of the old history. All that is left of it agrees, and each key that the hidden part
    /// wrote has been written again since, or had a lease.
    Superseded,
    /// The new file doesn't have this, such as `the key "a"`. Nothing shows whether it was changed later, or was never
    /// written in the new history.
    Unknown(String),
    /// The new file lacks writes.
    Lacks {
        /// The number of puts and deletions that are certainly missing.
        changes: u64,
        /// One of their keys.
        key: Vec<u8>,
    },
    /// The histories of the keys, users or roles differ in some other way.
    Differs,
}

/// The revision history in a data file, as one side of a comparison.
#[derive(Clone, Copy)]
pub struct History<'a> {
    /// The data file.
    pub rows: &'a Snapshot,
    /// Where its history ends.
    pub revision: Revision,
    /// No row after this revision has been deleted.
    pub compacted: Revision,
}

impl<'a> History<'a> {
    /// The history as the file itself records it.
    pub fn of(rows: &'a Snapshot) -> Result<History<'a>, Error> {
        Ok(History {
            rows,
            revision: revision_of(rows)?,
            compacted: compacted(rows)?,
        })
    }
}

/// The current revision of a data file. It takes compactions into account, because they may have deleted the rows of
/// the last revisions.
pub fn revision_of(rows: &Snapshot) -> Result<Revision, Error> {
    let last = rows.cursor(schema::KEY.as_bytes(), Wait::Block)?.last()?;
    let last = last.map(|(row, _)| RevKey::decode(&row)).transpose()?;
    Ok(compacted(rows)?.max(last.map_or(Revision::ZERO, |key| key.rev.main)))
}

/// The revision up to which compaction may have deleted rows.
pub fn compacted(rows: &Snapshot) -> Result<Revision, Error> {
    let compactions = schema::compactions(rows)?;
    let revisions = [compactions.scheduled, compactions.finished];
    Ok(revisions.into_iter().flatten().max().unwrap_or(Revision::ZERO))
}

/// Reads both files once, and keeps at most their key names in memory.
pub fn compare(old: History<'_>, new: History<'_>) -> Result<Comparison, Error> {
    let auth = compare_auth(old.rows, new.rows)?;
    let mut walk = Walk {
        old_revision: old.revision,
        old_compacted: old.compacted,
        new_compacted: new.compacted,
        differs: auth == Comparison::Differs,
        ..Walk::default()
    };
    let mut old = old.rows.cursor(schema::KEY.as_bytes(), Wait::Block)?;
    let mut new = new.rows.cursor(schema::KEY.as_bytes(), Wait::Block)?;
    let mut old_row = old.first()?;
    let mut new_row = new.first()?;
    loop {
        // Take the earlier of the two rows. `Less` means that only the old file has it, and `Greater` only the new one.
        let (side, (at, value)) = match (&old_row, &new_row) {
            (Some(old), Some(new)) => (old.cmp(new), old.min(new)),
            (Some(old), None) => (Ordering::Less, old),
            (None, Some(new)) => (Ordering::Greater, new),
            (None, None) => return Ok(walk.finish(auth)),
        };
        match (Record::decode(value), side) {
            (None, _) => walk.differs |= side.is_ne(),
            // Raising the revision leaves a row without a key.
            (Some(record), _) if record.key.is_empty() => {}
            (Some(record), Ordering::Less) => walk.only_old(RevKey::decode(at)?, &record),
            (Some(record), Ordering::Equal) => walk.shared(RevKey::decode(at)?, &record),
            (Some(record), Ordering::Greater) => walk.only_new(RevKey::decode(at)?, &record),
        }
        if side.is_le() {
            old_row = old.next()?;
        }
        if side.is_ge() {
            new_row = new.next()?;
        }
    }
}

/// What the rows have shown so far, in the order of their revisions.
#[derive(Default)]
struct Walk {
    old_revision: Revision,
    old_compacted: Revision,
    new_compacted: Revision,
    /// The revision of the last row that both files have. It says nothing about other keys, since
    /// two histories can have the same write.
    last_shared: Revision,
    /// The keys of the old rows that the new file may have compacted, and whether each may have a lasting value
    /// that the new file has never overwritten.
    hidden: BTreeMap<Vec<u8>, bool>,
    /// The keys whose latest value is only in the new file, although the old file has passed its revision.
    unmatched: BTreeSet<Vec<u8>>,
    /// How many old rows the new file lacks although it can't have compacted them, and the key of the first.
    lacking: u64,
    first_lacking: Option<Vec<u8>>,
    differs: bool,
}

impl Walk {
    fn shared(&mut self, at: RevKey, record: &Record<'_>) {
        self.last_shared = at.rev.main;
        self.hidden.remove(record.key);
        self.unmatched.remove(record.key);
    }

    fn only_old(&mut self, at: RevKey, record: &Record<'_>) {
        if at.rev.main > self.new_compacted {
            self.lacking += 1;
            self.first_lacking.get_or_insert_with(|| record.key.to_vec());
        } else {
            let is_lasting = !at.tombstone && record.lease == LeaseId::NONE;
            self.hidden.insert(record.key.to_vec(), is_lasting);
        }
    }

    fn only_new(&mut self, at: RevKey, record: &Record<'_>) {
        if at.rev.main > self.old_revision {
            match self.hidden.get_mut(record.key) {
                Some(is_lasting) => *is_lasting = false,
                // The old file would know a key that was created in its own time.
                None => {
                    self.differs |= self.last_shared < record.create && record.create <= self.old_revision
                }
            }
        } else if at.rev.main > self.old_compacted {
            // The old file has passed this revision and can't have compacted it, so it should have the row.
            self.differs = true;
        } else if at.tombstone {
            self.unmatched.remove(record.key);
        } else {
            self.unmatched.insert(record.key.to_vec());
        }
    }

    /// Combines the result for the keys with that for the users and roles. The worse one counts.
    fn finish(self, auth: Comparison) -> Comparison {
        if let Some(key) = self.first_lacking {
            return Comparison::Lacks {
                changes: self.lacking,
                key,
            };
        }
        if self.differs || !self.unmatched.is_empty() {
            return Comparison::Differs;
        }
        if self.hidden.is_empty() || auth != Comparison::Included {
            return auth;
        }
        match self.hidden.into_iter().find(|(_, is_lasting)| *is_lasting) {
            Some((key, _)) => unknown("key", &key),
            None => Comparison::Superseded,
        }
    }
}

/// Users and roles have no history. Every change except `auth enable` raises their revision, so without a higher
/// revision, a difference means another history. With a higher one, it may mean either.
fn compare_auth(old: &Snapshot, new: &Snapshot) -> Result<Comparison, Error> {
    // The number is big-endian, so its bytes compare as it does. A missing row (`None`) is lower than any revision.
    let revision =
        |rows: &Snapshot| -> Result<Option<Bytes>, Error> { rows.row(schema::AUTH, b"authRevision") };
    let lacks_auth_enable = schema::auth_enabled(old)? && !schema::auth_enabled(new)?;
    let mut differs = lacks_auth_enable;
    let mut missing = lacks_auth_enable.then(|| unknown("command", b"auth enable"));
    for (kind, bucket) in [("user", schema::AUTH_USERS), ("role", schema::AUTH_ROLES)] {
        let old = old.rows(bucket)?;
        let new = new.rows(bucket)?;
        differs |= old != new;
        let only_old = old.iter().find(|row| new.binary_search(row).is_err());
        missing = missing.or(only_old.map(|(name, _)| unknown(kind, name)));
    }
    if differs && revision(new)? <= revision(old)? {
        return Ok(Comparison::Differs);
    }
    Ok(missing.unwrap_or(Comparison::Included))
}

fn unknown(kind: &str, name: &[u8]) -> Comparison {
    Comparison::Unknown(format!("the {kind} \"{}\"", name.escape_ascii()))
}
