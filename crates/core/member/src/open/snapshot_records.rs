//! Which snapshot record of the WAL a member starts from. Reads only.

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

/// For a data file that ends at `applied`, before the newest snapshot record: an older record after which the WAL has
/// every entry. A power failure leaves such a data file if the disk had not kept what it reported as synced.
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
