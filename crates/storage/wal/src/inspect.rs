//! Read-only queries on a WAL directory, such as finding the snapshot records that a member can start from and checking
//! for damage. Unlike [`crate::Wal::open`], these functions neither lock nor repair the segments.

use std::path::Path;

use api::raftpb::ConfChange;
use bytes::Bytes;
use disk::Disk;
use prost::Message;
use types::{LogIndex, MemberId, Term};

use crate::open::{Recovered, Replay};
use crate::scan::{Records, Tail};
use crate::wire;
use crate::{Entry, EntryKind, Error, HardState, Record, SnapshotRecord};

/// Returns the snapshot records that a member can start from, oldest first, and the last hard state. A snapshot record
/// is valid only if its index is at or below the last commit index (etcd: server/storage/wal/wal.go
/// ValidSnapshotEntries).
///
/// Takes no lock and changes nothing. An incomplete last record is ignored.
pub fn valid_snapshot_records(
    disk: &dyn Disk,
    dir: &Path,
) -> Result<(Vec<SnapshotRecord>, HardState), Error> {
    let mut records = Records::open(disk, dir)?;
    let mut snapshots = Vec::new();
    let mut state = HardState::default();
    while let Some(located) = records.next()? {
        // Most records are entries, which we don't need to decode here. `next` has already verified their checksums.
        if located.kind == wire::ENTRY {
            continue;
        }
        match located.record()? {
            Record::Snapshot(snapshot) => snapshots.push(snapshot),
            Record::State(new) => state = new,
            _ => {}
        }
    }
    snapshots.retain(|snapshot| snapshot.index <= state.commit);
    Ok((snapshots, state))
}

/// Finds the newest valid snapshot record at or below `index`, provided that the WAL contains every entry after it.
///
/// Returns `None` if there is no such record, for example because old segments were purged or because the leader sent a
/// snapshot in place of some entries. It also returns `None` if a restore may have given the data file a different
/// history from the WAL. Takes no lock and changes nothing.
pub fn snapshot_record_before(
    disk: &dyn Disk,
    dir: &Path,
    index: LogIndex,
) -> Result<Option<SnapshotRecord>, Error> {
    let (snapshots, _) = valid_snapshot_records(disk, dir)?;
    let Some(from) = snapshots.iter().rfind(|snapshot| snapshot.index <= index) else {
        return Ok(None);
    };
    // A snapshot record can be in a later segment than its entry, and so outlive it.
    let mut records = match Records::open_from(disk, dir, from.index) {
        Err(Error::NoSegment { .. }) => return Ok(None),
        records => records?,
    };
    let mut replay = Replay::new(from);
    while let Some(located) = records.next()? {
        match replay.apply(&located) {
            Err(Error::Gap { .. }) => return Ok(None),
            result => result?,
        }
        // We only need the terms, and the WAL may be larger than the memory.
        if let Some(last) = replay.recovered.entries.last_mut() {
            last.data = Default::default();
        }
        // Check that the log is continuous across any later snapshot record. For that, we must have replayed an entry
        // with the snapshot's index and term. If we haven't, the snapshot came from a leader, and the entries before it
        // may be missing or stale.
        if located.kind == wire::SNAPSHOT
            && let Record::Snapshot(snapshot) = located.record()?
            && snapshots.contains(&snapshot)
            && snapshot.index > from.index
            && replay.term_of(snapshot.index) != Some(snapshot.term)
        {
            return Ok(None);
        }
    }
    // Detect a WAL that was created by restoring a backup. Only a restore writes a snapshot record with term 1 (etcd:
    // etcdutl/snapshot/v3_snapshot.go), because the first leader has term 2.
    //
    // This matters because the data file could be from before the restore, and replaying entries on it would not
    // reproduce the restored keys. Comparing IDs wouldn't reveal such a file, since a restore can keep the same IDs.
    let is_restored = snapshots
        .iter()
        .any(|record| record.index > LogIndex::ZERO && record.term == Term(1));
    if snapshots.last() != Some(from) && (is_restored || replay.term_of(index) == Some(Term(1))) {
        return Ok(None);
    }
    Ok(Some(from.clone()))
}

/// The entries and the hard state that [`crate::Wal::open`] would return. Takes no lock and changes nothing.
pub fn read(disk: &dyn Disk, dir: &Path, from: &SnapshotRecord) -> Result<Recovered, Error> {
    let mut records = Records::open_from(disk, dir, from.index)?;
    let mut replay = Replay::new(from);
    while let Some(located) = records.next()? {
        replay.apply(&located)?;
    }
    records.check_tail()?;
    Ok(replay.recovered)
}

/// Whether a data file that lists `members` belongs to a different cluster from the WAL. That is the case if none of
/// these members appears in the snapshot record `from` or in the membership changes among the `entries` after it.
pub fn has_other_members(from: &SnapshotRecord, entries: &[Entry], members: &[MemberId]) -> bool {
    let listed = from.conf_state.iter().flat_map(|state| &state.voters).copied();
    let changes = entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange);
    let changed = changes.filter_map(|entry| Some(ConfChange::decode(entry.data.clone()).ok()?.node_id()));
    let named: Vec<MemberId> = listed.chain(changed).map(MemberId).collect();
    // We can only compare the members if both the WAL and the data file list them. Old etcd releases omit the list, and
    // so does `etcdutl backup` in 3.5.
    let is_complete = from.index == LogIndex::ZERO || from.conf_state.is_some();
    is_complete && !members.is_empty() && !named.is_empty() && !named.iter().any(|id| members.contains(id))
}

/// The content of a WAL, as [`check`] reports it.
#[derive(Clone, Debug, PartialEq)]
pub struct Summary {
    /// The IDs of the member and its cluster, as given to [`crate::Wal::create`].
    pub metadata: Bytes,
    /// The number of records of all kinds.
    pub records: u64,
    /// The number of entries, including those that were replaced later.
    pub entries: u64,
    /// The index of the last entry, or 0.
    pub last_index: LogIndex,
    /// All snapshot records, oldest first. This includes records that a member can't start from yet because their index
    /// is above the commit index.
    pub snapshot_records: Vec<SnapshotRecord>,
    /// The last hard state.
    pub hard_state: HardState,
    /// How the last segment ends.
    pub tail: Tail,
}

/// Reads and decodes all records, and reports the first damage. Takes no lock and changes nothing.
pub fn check(disk: &dyn Disk, dir: &Path) -> Result<Summary, Error> {
    let mut records = Records::open(disk, dir)?;
    let mut summary = Summary {
        metadata: Bytes::new(),
        records: 0,
        entries: 0,
        last_index: LogIndex::ZERO,
        snapshot_records: Vec::new(),
        hard_state: HardState::default(),
        tail: Tail::Clean(0),
    };
    let mut metadata: Option<Bytes> = None;
    while let Some(located) = records.next()? {
        summary.records += 1;
        match located.record_after(summary.last_index)? {
            Record::Entry(entry) => {
                summary.entries += 1;
                summary.last_index = entry.index;
            }
            Record::State(state) => summary.hard_state = state,
            Record::Snapshot(snapshot) => summary.snapshot_records.push(snapshot),
            Record::Metadata(found) => {
                if metadata.replace(found.clone()).is_some_and(|old| old != found) {
                    return Err(Error::MetadataConflict {
                        path: located.path.to_path_buf(),
                        offset: located.offset,
                    });
                }
            }
            Record::Crc(_) => {}
        }
    }
    records.check_tail()?;
    summary.metadata = metadata.unwrap_or_default();
    summary.tail = records.tail().unwrap_or(summary.tail);
    Ok(summary)
}
