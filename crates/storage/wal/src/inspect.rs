//! Functions on a WAL that is not open: the snapshot records to start from, and a check.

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

/// The snapshot records from which a member can start, oldest first, and the last hard state. A record above the last
/// commit index is not valid (etcd: server/storage/wal/wal.go ValidSnapshotEntries).
///
/// Takes no lock and changes nothing. An incomplete last record is ignored.
pub fn valid_snapshot_records(
    disk: &dyn Disk,
    dir: &Path,
) -> Result<(Vec<SnapshotRecord>, HardState), Error> {
    let mut records = Records::open(disk, dir)?;
    let (mut snapshots, mut state) = (Vec::new(), HardState::default());
    while let Some(located) = records.next()? {
        // Most records are entries. Their checksums are verified, and decoding them would only take time.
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

/// The newest valid snapshot record at or below `index` after which the WAL has all entries.
///
/// `None` if there is none: old segments were purged, the member received a snapshot from its leader instead of some
/// entries, or the data file may have another history because of a restore. Takes no lock and changes nothing.
pub fn snapshot_record_before(
    disk: &dyn Disk,
    dir: &Path,
    index: LogIndex,
) -> Result<Option<SnapshotRecord>, Error> {
    let (snapshots, _) = valid_snapshot_records(disk, dir)?;
    let Some(from) = snapshots.iter().rfind(|snapshot| snapshot.index <= index) else {
        return Ok(None);
    };
    let mut records = Records::open_from(disk, dir, from.index)?;
    let mut replay = Replay::new(from);
    while let Some(located) = records.next()? {
        match replay.apply(&located) {
            Err(Error::Gap { .. }) => return Ok(None),
            result => result?,
        }
        // If the WAL has the entry at a later snapshot record, in the same term, then it has all entries before it.
        if located.kind == wire::SNAPSHOT
            && let Record::Snapshot(snapshot) = located.record()?
            && snapshots.contains(&snapshot)
            && snapshot.index > from.index
            && replay.term_of(snapshot.index) != Some(snapshot.term)
        {
            return Ok(None);
        }
    }
    // A restore writes its data file and a snapshot record in term 1 (etcd: etcdutl/snapshot/v3_snapshot.go), and the first
    // leader has term 2. The restored keys are in no entry, and the files from before a restore can have the same IDs.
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

/// Whether a data file with these members belongs to another cluster than the WAL that has `entries` after `from`.
pub fn has_other_members(from: &SnapshotRecord, entries: &[Entry], members: &[MemberId]) -> bool {
    let listed = from.conf_state.iter().flat_map(|state| &state.voters).copied();
    let changes = entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange);
    let changed = changes.filter_map(|entry| Some(ConfChange::decode(entry.data.clone()).ok()?.node_id()));
    let named: Vec<MemberId> = listed.chain(changed).map(MemberId).collect();
    // Old releases leave the members out of either file, and so does `etcdutl backup` of 3.5.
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
    /// All snapshot records, oldest first, including those that are not valid yet.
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
