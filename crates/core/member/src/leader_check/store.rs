//! Checks whether a data file received as a snapshot could have evolved from this member's store. A snapshot has no log
//! entries to compare, so we sample the key revisions on both sides of our current revision instead.

use std::collections::BTreeSet;

use bbolt::{Snapshot, Wait};
use mvcc::{Error, Record, Rev, RevKey, View, schema};
use types::{LogIndex, Revision, Term};

/// We check at most this many rows of the received data file on each side of our own revision.
const ROWS_MAX: usize = 64;

/// Whether a store comes from a restore and no leader has changed it since. Term 1 only adds the initial members, so a
/// store that has keys at that term must have been restored.
pub(crate) fn is_freshly_restored(view: &View) -> bool {
    view.applied_term == Term(1) && view.revision > Revision(1)
}

/// Whether a data file's key bucket has any rows, meaning that a key has been written.
pub(crate) fn has_revisions(file: &Snapshot) -> Result<bool, Error> {
    Ok(file
        .cursor(schema::KEY.as_bytes(), Wait::Block)?
        .first()?
        .is_some())
}

/// Returns true if `file`, a data file at raft index `index`, cannot be a later state of our store `own`.
pub(crate) fn contradicts(file: &Snapshot, index: LogIndex, own: &View) -> Result<bool, Error> {
    if index < own.applied_index || own.revision <= Revision(1) {
        return Ok(false);
    }
    let reader = own.reader();
    let current = |key: &[u8]| reader.get(key, own.revision, Wait::Block);
    let mut cursor = file.cursor(schema::KEY.as_bytes(), Wait::Block)?;
    let last = cursor.last()?.map(|(row, _)| RevKey::decode(&row)).transpose()?;
    let compactions = schema::compactions(file)?;
    let their_revisions = [
        last.map(|row| row.rev.main),
        compactions.scheduled,
        compactions.finished,
    ];
    let reaches_our_revision = their_revisions
        .into_iter()
        .flatten()
        .any(|revision| revision >= own.revision);
    if !reaches_our_revision {
        return Ok(true);
    }
    if own.keys() == 0 && own.db.damage().is_some() {
        return Ok(false); // The member has started without its keys.
    }

    // Check the file's rows after our revision. If such a row says that its key was created at or before our revision,
    // we must have that key with the same create revision.
    let boundary = Rev::new(own.revision.saturating_add(1), 0).to_bytes();
    let mut row = cursor.seek(&boundary)?;
    for _ in 0..ROWS_MAX {
        let Some((_, value)) = &row else { break };
        let theirs = Record::decode(value);
        if let Some(theirs) = theirs.filter(|it| it.create > Revision::ZERO && it.create <= own.revision) {
            let ours = current(theirs.key)?;
            if ours.as_deref().and_then(Record::decode).map(|ours| ours.create) != Some(theirs.create) {
                return Ok(true);
            }
        }
        row = cursor.next()?;
    }

    // Check the file's rows up to our revision, newest first. For each key, the newest such row must match our current
    // version of the key. This holds however much the sender has compacted, because compaction deletes a key's oldest
    // rows first.
    let mut row = match cursor.seek(&boundary)? {
        Some(_) => cursor.prev()?,
        None => cursor.last()?,
    };
    let mut seen = BTreeSet::new();
    for _ in 0..ROWS_MAX {
        let Some((at, value)) = &row else { break };
        // A restore that bumps the revision leaves a row with an empty key, which we skip.
        if let Some(theirs) = Record::decode(value).filter(|theirs| !theirs.key.is_empty())
            && seen.insert(theirs.key.to_vec())
            && !RevKey::decode(at)?.tombstone
        {
            let ours = current(theirs.key)?;
            let ours = ours.as_deref().and_then(Record::decode);
            if ours.is_none_or(|ours| (ours.modified, ours.value) != (theirs.modified, theirs.value)) {
                return Ok(true);
            }
        }
        row = cursor.prev()?;
    }
    Ok(false)
}
