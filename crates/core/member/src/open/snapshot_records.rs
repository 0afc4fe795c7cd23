//! Chooses the snapshot record from which a member replays its WAL at startup.

use disk::Disk;
use types::LogIndex;
use wal::SnapshotRecord;

use crate::config::Config;
use crate::error::Error;

/// The newest valid snapshot record.
pub(super) fn newest_snapshot_record(disk: &dyn Disk, config: &Config) -> Result<SnapshotRecord, Error> {
    let (records, _) = wal::valid_snapshot_records(disk, &config.wal_dir())?;
    Ok(records.into_iter().next_back().unwrap_or_default())
}

/// Finds an older snapshot record from which the WAL can replay everything that the data file lacks. We need one if the
/// data file, which is at index `applied`, is behind the `newest` record. This happens after a power failure on a disk
/// that lost data it had reported as synced.
pub(super) fn earlier_snapshot_record(
    disk: &dyn Disk,
    config: &Config,
    newest: &SnapshotRecord,
    applied: LogIndex,
) -> Result<Option<SnapshotRecord>, Error> {
    if newest.index <= applied {
        return Ok(None);
    }
    Ok(wal::snapshot_record_before(disk, &config.wal_dir(), applied)?)
}
