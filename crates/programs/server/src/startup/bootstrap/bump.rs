//! `--force-new-cluster-bump-amount`: raises the revision after `--force-new-cluster`.
//!
//! The members that were lost may have handed out revisions that the survivor never received. Skipping far enough ahead
//! ensures that clients never see those revision numbers again with different contents.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;

use backup::{Replayer, Rules};
use bbolt::{Batch, Db};
use disk::Disk;
use logging::Log;
use member::Config;
use mvcc::schema;
use recovery::new_cluster;
use types::Revision;
use wal::Wal;

use super::StartError;

/// Raises the revision by `amount`, and marks all older revisions as compacted. The member must be closed, and
/// `--force-new-cluster` must have committed its whole WAL. The work is done on a copy of the data file, so after a
/// crash the member has either its old revision or the new one.
///
/// The bump can't be expressed as a log entry, so the log must never be replayed across it. We therefore leave a gap in
/// the log: the copy is made to look like a snapshot from a leader, at an index for which the WAL has no entry. The
/// member installs this snapshot at its next start. Because of the gap, new members have to download the data file, the
/// log archive begins a new chain, and the WAL can't be replayed onto a data file from before the bump.
pub fn bump_revision(
    disk: &Arc<dyn Disk>,
    config: &Config,
    amount: u64,
    log: &Log,
) -> Result<(), StartError> {
    // If we crash, the next start will recognize this name as a temporary file and remove it.
    let copy = config.snap_dir().join("db.tmp.bump");
    let revision = bump_with(disk, config, amount, &copy).map_err(|error| {
        let _ = disk.remove_file(&copy);
        StartError::Settings(format!(
            "cannot raise the revision: {error}; correct this, or start without --force-new-cluster-bump-amount"
        ))
    })?;
    log.info("bumping latest revision")
        .num("bump-amount", amount)
        .num("new-latest-revision", revision.0)
        .emit();
    Ok(())
}

fn bump_with(
    disk: &Arc<dyn Disk>,
    config: &Config,
    amount: u64,
    copy: &Path,
) -> Result<Revision, Box<dyn Error>> {
    let path = config.db_path();
    let locked = Db::open(disk, &path, bbolt::Options::default())?;
    let (applied, _) = schema::consistent_index(&locked.snapshot())?;
    let start = wal::snapshot_record_before(&**disk, &config.wal_dir(), applied)?;
    let start = start.ok_or("the WAL does not reach back to the data file")?;
    let (wal, recovered) = Wal::open(disk, &config.wal_dir(), &start)?;
    std::fs::copy(&path, copy)?;

    // First apply the log entries that the data file doesn't contain yet. Transactions can compare revisions, so
    // applying them after the bump could give different results.
    let rules = Rules {
        min_ttl: 0,
        checkpoint_persist: config.lease_checkpoint_persist,
        learners_max: config.learners_max,
    };
    let mut replayer = Replayer::open(copy, rules)?;
    for entries in recovered.entries.chunks(1000) {
        replayer.apply(entries)?;
    }
    replayer.finish()?;

    let db = Db::open(disk, copy, bbolt::Options::default())?;
    let latest = new_cluster::revision_of(&db.snapshot())?.max(Revision(1));
    let revision = latest.saturating_add(i64::try_from(amount).unwrap_or(i64::MAX));
    if revision > mvcc::REVISION_MAX {
        return Err(format!("{amount} is too large, and 1000000000 is usually enough").into());
    }
    let mut batch = Batch::new();
    new_cluster::raise_revision(&mut batch, revision);
    let index = recovered.entries.last().map_or(start.index, |entry| entry.index) + 1;
    let term = recovered.hard_state.term + 1;
    new_cluster::put_consistent_index(&mut batch, index, term);
    db.commit(&batch)?;
    drop(db);
    let dirs = recovery::Directories {
        disk: disk.clone(),
        data: config.data_dir.clone(),
        wal: config.wal_dir.clone(),
    };
    recovery::repair::receive(&dirs, copy, wal, recovered.hard_state)?;
    Ok(revision)
}
