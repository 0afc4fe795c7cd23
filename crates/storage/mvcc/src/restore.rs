//! Rebuilds the store's in-memory state from the data file (etcd: server/storage/mvcc/kvstore.go restore).
//!
//! The data file doesn't contain the key index, so opening a store scans the `key` bucket. The same scan validates each
//! row and finds the keys that are attached to leases. With a checkpoint, only the rows after it have to be scanned.

use bbolt::{Snapshot, Wait};
use bytes::Bytes;
use types::{LeaseId, Revision};

use crate::checkpoint::{Checkpoint, ROW_COST};
use crate::index::{IndexBuilder, KeyIndex, Newest, Row, VERSION_LIMIT};
use crate::schema::{self, Compactions, KEY};
use crate::{Error, Record, Rev, RevKey, View};

/// The highest revision that we accept in a data file. It leaves room for 2^56 further revisions before an overflow.
pub const REVISION_MAX: Revision = Revision(i64::MAX - (1 << 56));

/// The in-memory state that was rebuilt from a data file.
pub(crate) struct Restored {
    pub index: KeyIndex,
    /// The main revision of the last change.
    pub revision: Revision,
    /// The revision of the last finished compaction, or -1.
    pub compact_revision: Revision,
    pub compactions: Compactions,
    /// The keys with a lease, sorted by lease and key.
    pub attached: Vec<(LeaseId, Bytes)>,
    /// The work of the scan. See [`crate::Store::bytes_since_checkpoint`].
    pub scanned_bytes: u64,
}

/// Reads the revisions after `checkpoint`, which must fit the file, or all revisions.
pub(crate) fn restore(db: &Snapshot, checkpoint: Option<Checkpoint>) -> Result<Restored, Error> {
    let compactions = schema::compactions(db)?;
    let compact_revision = compactions.finished.unwrap_or(Revision(-1));
    let Checkpoint {
        mut index,
        mut leased,
        header,
    } = checkpoint.unwrap_or_default();
    if compact_revision > header.finished {
        index.compact(&[], compact_revision, usize::MAX);
    }
    let mut builder = IndexBuilder::on(index);
    let mut last = header.revision.max(Revision(1));
    let mut scanned_bytes = 0;
    let mut cursor = db.cursor(KEY.as_bytes(), Wait::Block)?;
    let mut next = cursor.seek(&Rev::new(header.revision + 1, 0).to_bytes())?;
    while let Some((row_key, value)) = next {
        let at = RevKey::decode(&row_key)?;
        let record = decode(&row_key, at, &value)?;
        let sub = u32::try_from(at.rev.sub)
            .map_err(|_| Error::corrupt(KEY, &row_key, "a transaction has fewer than 2^32 changes"))?;
        let row = Row {
            main: at.rev.main,
            sub,
            create: record.create,
            version: record.version,
            newest: Newest::of(&record),
            tombstone: at.tombstone,
        };
        if row.newest.leased && !row.tombstone {
            leased.push((record.lease, at.rev, Bytes::copy_from_slice(record.key)));
        }
        builder.push(record.key, row);
        last = at.rev.main;
        scanned_bytes += value.len() as u64 + ROW_COST;
        next = cursor.next()?;
    }
    let index = builder.finish();
    // A key is attached to a lease only if its newest revision says so.
    let newest = |key: &[u8]| index.get(key, Revision::MAX).map(|info| info.modified);
    let mut attached: Vec<_> = leased
        .into_iter()
        .filter(|(_, rev, key)| newest(key) == Some(*rev))
        .map(|(lease, _, key)| (lease, key))
        .collect();
    attached.sort_unstable();
    // A compaction, even an unfinished one, may have deleted the newest rows. The last remaining row can therefore be
    // older than the store's revision, so take the compaction revisions into account too.
    let revision = last
        .max(compact_revision)
        .max(compactions.scheduled.unwrap_or(Revision::ZERO));
    if revision > REVISION_MAX {
        let row_key = Rev::new(revision, 0).to_bytes();
        return Err(Error::corrupt(KEY, &row_key, "no store can reach this revision"));
    }
    Ok(Restored {
        index,
        revision,
        compact_revision,
        compactions,
        attached,
        scanned_bytes,
    })
}

/// The state of a file whose keys can't be read. Its revision is too low if even the last row is damaged.
pub(crate) fn restore_without_keys(db: &Snapshot) -> Result<Restored, Error> {
    let compactions = schema::compactions(db)?;
    let last = db
        .cursor(KEY.as_bytes(), Wait::Block)
        .and_then(|mut rows| rows.last());
    let last = last
        .ok()
        .flatten()
        .and_then(|(row, _)| Some(RevKey::decode(&row).ok()?.rev.main));
    Ok(Restored {
        index: KeyIndex::default(),
        revision: last
            .max(compactions.scheduled)
            .unwrap_or(Revision(1))
            .min(REVISION_MAX),
        compact_revision: compactions.finished.unwrap_or(Revision(-1)),
        compactions,
        attached: Vec::new(),
        scanned_bytes: 0,
    })
}

/// Does one step of the validation that a start from a checkpoint has skipped, for the rows of `view` from `from` on.
/// Also checks that the key index knows them. Returns where to continue, or `None` after the rows of revision `until`.
pub fn verify_rows(view: &View, from: Rev, until: Revision) -> Result<Option<Rev>, Error> {
    const STEP_BYTES: u64 = 8 << 20;
    // Until a compaction has finished, the file has rows that the index has already dropped.
    let finished = schema::compactions(&view.db)?.finished;
    let is_compacted = finished.unwrap_or(Revision(-1)) >= view.compact_revision;
    let mut cursor = view.db.cursor(KEY.as_bytes(), Wait::Block)?;
    let mut next = cursor.seek(&from.to_bytes())?;
    let mut bytes = 0;
    while let Some((row_key, value)) = next {
        let at = RevKey::decode(&row_key)?;
        let main = at.rev.main;
        if main > until {
            break;
        }
        if bytes >= STEP_BYTES {
            return Ok(Some(at.rev));
        }
        let record = decode(&row_key, at, &value)?;
        if !at.tombstone
            && (is_compacted || main > view.compact_revision)
            && (view.index.last_change(record.key, main)).is_none_or(|known| known.rev.main != main)
        {
            return Err(Error::corrupt(
                KEY,
                &row_key,
                "the pair's key has changed since it was written",
            ));
        }
        bytes += value.len() as u64 + ROW_COST;
        next = cursor.next()?;
    }
    Ok(None)
}

/// Decodes a row's value, rejecting anything that etcd could not have written.
fn decode<'a>(row_key: &[u8], at: RevKey, value: &'a [u8]) -> Result<Record<'a>, Error> {
    let corrupt = |why: &str| Error::corrupt(KEY, row_key, why);
    if value.is_empty() && !at.tombstone {
        // This is the row without a value that `etcdutl snapshot restore --bump-revision` writes to record the new
        // revision. We treat it as having an empty key, so no client can read it, but hashes and compactions still
        // include it.
        let main = at.rev.main;
        return Ok(Record {
            create: main,
            modified: main,
            version: 1,
            ..Record::default()
        });
    }
    let record = Record::decode(value).ok_or_else(|| corrupt("the value is not a key-value pair"))?;
    if record.key.is_empty() {
        return Err(corrupt("the pair has no key"));
    }
    if !at.tombstone && record.modified != at.rev.main {
        return Err(corrupt("the pair names another revision"));
    }
    if !at.tombstone && !(1..VERSION_LIMIT).contains(&record.version) {
        return Err(corrupt("the pair's version is out of range"));
    }
    Ok(record)
}
