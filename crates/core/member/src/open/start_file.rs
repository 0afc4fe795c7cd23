//! Opens the data file at startup.
//!
//! We compare the file with the WAL's newest snapshot record. If the file is behind that record, we either finish an
//! interrupted snapshot install or fall back to an older record. A file that needs a different etcd release is refused.

use std::path::Path;
use std::sync::Arc;

use api::version::{MIN_CLUSTER_VERSION, ReleaseLine, Version};
use bbolt::Db;
use disk::Disk;
use gocompat::log::{Log, LogLine};
use mvcc::schema;
use types::LogIndex;
use wal::{SnapshotRecord, snapfile};

use super::snapshot_records::{earlier_snapshot_record, newest_snapshot_record};
use crate::config::Config;
use crate::data_file_opening::{db_options, make_way_for_snapshot, open_read_only};
use crate::error::{Error, REPAIR};

/// Opens the data file in a directory without a WAL, and refuses it unless it is empty.
pub(super) fn open_new(disk: &Arc<dyn Disk>, config: &Config) -> Result<Db, Error> {
    let db = open_db(disk, config)?;
    let path = config.db_path();
    let (index, _) =
        schema::consistent_index(&db.snapshot()).map_err(|error| Error::damaged(&path, error))?;
    if index > LogIndex::ZERO {
        return Err(Error::Refused(format!(
            "{} holds data up to index {index}, but there is no WAL in {}: check --wal-dir. {REPAIR}",
            path.display(),
            config.wal_dir().display()
        )));
    }
    Ok(db)
}

/// Opens the data file in a directory that has a WAL. A missing file is created only if the WAL reaches back to the
/// first entry. Also returns the newest snapshot record, to save the caller another scan of the whole WAL.
pub(super) fn open_with_log(
    disk: &Arc<dyn Disk>,
    config: &Config,
    unix_ms: u64,
    log: &dyn Log,
) -> Result<(Db, SnapshotRecord), Error> {
    let path = config.db_path();
    // An empty file counts as missing, because opening it would initialize it.
    let exists = disk
        .metadata(&path)
        .map_err(|error| Error::io(&path, error))?
        .is_some_and(|found| found.len > 0);
    let default_wal_dir = config.member_dir().join("wal");
    if !exists && config.wal_dir() != default_wal_dir && wal::awaits_join(&**disk, &default_wal_dir) {
        return Err(Error::Refused(format!(
            "the data file is missing, and 'mainstay rejoin' has once run without --wal-dir, so {} may have \
             the old member; run it again with that flag",
            config.wal_dir().display()
        )));
    }
    // Lock the data file before reading the WAL, because another process may still be writing to the WAL.
    let held = exists.then(|| open_db(disk, config)).transpose()?;
    let start = newest_snapshot_record(&**disk, config)?;
    let received = snapfile::db_path(&config.snap_dir(), start.index);
    let index = match &held {
        Some(db) => {
            schema::consistent_index(&db.snapshot())
                .map_err(|error| Error::damaged(&path, error))?
                .0
        }
        None => LogIndex::ZERO,
    };
    let has_received = start.index > index
        && disk
            .metadata(&received)
            .map_err(|error| Error::io(&received, error))?
            .is_some();
    // Every commit of a key also records its index. If that row can't be found, a replay of the WAL would apply all
    // entries a second time.
    if let Some(db) = held.as_ref().filter(|_| !has_received && index == LogIndex::ZERO)
        && crate::leader_check::has_revisions(&db.snapshot()).map_err(|error| Error::damaged(&path, error))?
    {
        return Err(Error::damaged(&path, "it has keys, but no consistent index"));
    }
    if start.index > index {
        if !has_received && let Some(behind) = earlier_snapshot_record(&**disk, config, &start, index)? {
            log.log(
                LogLine::warn("the data file is older than the newest snapshot; the missing entries are read from the WAL")
                    .with("consistent-index", index)
                    .with("snapshot-index", start.index),
            );
            return Ok((open_checked(disk, config, held, &behind)?, start));
        }
        if !has_received {
            return Err(Error::Damaged {
                path: path.clone(),
                reason: format!(
                    "failed to find database snapshot file (snap: snapshot file doesn't exist): the data \
                     file is at index {index}, the newest snapshot at {}",
                    start.index
                ),
            });
        }
        check_received(disk, &received, start.index)?;
        if let Some(is_damaged) = held.map(|db| !db.check().is_empty()) {
            make_way_for_snapshot(disk, config, is_damaged, unix_ms, log)?;
        }
        log.log(
            LogLine::info("Recovering from snapshot backend")
                .with("snapshot-index", start.index)
                .with("path", received.display().to_string()),
        );
        disk.rename(&received, &path)
            .and_then(|()| disk::sync_parent(&**disk, &path))
            .map_err(|error| Error::io(&received, error))?;
        let db = open_db(disk, config)?;
        check(&db, config)?;
        return Ok((db, start));
    }
    Ok((open_checked(disk, config, held, &start)?, start))
}

/// Checks that the emulated release may use the open data file `held`. If there is no data file, creates one, provided
/// that the WAL after `start` is readable to its end.
fn open_checked(
    disk: &Arc<dyn Disk>,
    config: &Config,
    held: Option<Db>,
    start: &SnapshotRecord,
) -> Result<Db, Error> {
    match held {
        Some(db) => {
            check(&db, config)?;
            Ok(db)
        }
        None => {
            super::wal_dir::read_wal(&**disk, config, start)?;
            // Only the data file could show that the rest of the WAL was never written, rather than lost.
            if let wal::Tail::Torn(_) = wal::check(&**disk, &config.wal_dir())?.tail {
                let reason = "it is missing or empty, and the WAL breaks off too";
                return Err(Error::damaged(&config.db_path(), reason));
            }
            open_db(disk, config)
        }
    }
}

/// Refuses a data file received from the leader if it is older than its snapshot record in the WAL. Call this before
/// the file replaces anything. Replay starts at the record, so the entries between the file's index and the record's
/// would be silently lost (etcd: `server/etcdserver/bootstrap.go`, `recoverSnapshot`).
fn check_received(disk: &Arc<dyn Disk>, received: &Path, start_index: LogIndex) -> Result<(), Error> {
    let db = open_read_only(disk, received).map_err(|error| open_error(received, error))?;
    let (index, _) =
        schema::consistent_index(&db.snapshot()).map_err(|error| Error::damaged(received, error))?;
    if index < start_index {
        return Err(Error::Damaged {
            path: received.to_path_buf(),
            reason: format!(
                "database file ({} index {index}) does not match with snapshot (index {start_index}): the entries \
                 between them are missing",
                received.display()
            ),
        });
    }
    Ok(())
}

pub(super) fn open_db(disk: &Arc<dyn Disk>, config: &Config) -> Result<Db, Error> {
    let path = config.db_path();
    Db::open(disk, &path, db_options(config)).map_err(|error| open_error(&path, error))
}

pub(super) fn open_error(path: &Path, error: bbolt::Error) -> Error {
    match error {
        bbolt::Error::Locked { .. } => Error::Locked {
            path: path.to_path_buf(),
        },
        bbolt::Error::Io { source, file, .. } => Error::Io { path: file, source },
        error => Error::damaged(path, error),
    }
}

/// Detects the release line of the member in `data_dir` from the cluster and storage versions in its data file. Returns
/// `None` if the file has neither.
///
/// # Errors
///
/// Returns [`Error::Locked`] if another process holds the directory, in which case you should wait and try again.
pub fn release_line(disk: &Arc<dyn Disk>, data_dir: &Path) -> Result<Option<ReleaseLine>, Error> {
    let path = data_dir.join("member/snap/db");
    let found = disk.metadata(&path).map_err(|error| Error::io(&path, error))?;
    if found.is_none_or(|file| file.len == 0) {
        return Ok(None);
    }
    let db = match open_read_only(disk, &path) {
        Ok(db) => db,
        Err(bbolt::Error::Locked { .. }) => return Err(Error::Locked { path }),
        // Ignore other errors here. Opening the member later either repairs the file or reports what is wrong with it.
        Err(_) => return Ok(None),
    };
    let rows = db.snapshot();
    // Ignore the minimum version, which is a placeholder until a new cluster's members have heard from each other.
    let cluster = schema::cluster_version(&rows).ok().flatten();
    let cluster = cluster.filter(|version| *version > MIN_CLUSTER_VERSION);
    // The storage version is higher than the cluster version while a downgrade is under way.
    let stored = schema::stored_version(&rows).ok().flatten();
    let downgrade = schema::downgrade(&rows).ok().flatten();
    // Ignore a leftover storage version. If etcd 3.5 runs on a snapshot restored from a newer release, the newer
    // release's storage version stays in the file.
    let is_left_over =
        cluster == Some(ReleaseLine::V3_5.version()) && !downgrade.is_some_and(|it| it.enabled);
    let stored = stored.filter(|_| !is_left_over);
    Ok(cluster.max(stored).map(ReleaseLine::of))
}

/// Refuses a data file that a newer release wrote, or that this release must not open during a downgrade.
pub(super) fn check(db: &Db, config: &Config) -> Result<(), Error> {
    let path = config.db_path();
    let rows = db.snapshot();
    let damaged = |error: mvcc::Error| Error::damaged(&path, error);
    let server = config.line.release();
    if config.line != ReleaseLine::V3_5
        && let Some(stored) = schema::storage_version(&rows).map_err(damaged)?
        && let Err(unsupported) = schema::migration(stored, config.line.version(), config.line)
    {
        return Err(Error::Refused(format!(
            "{}: {unsupported}: the data was written by a newer release than {server}; \
             run that release, or let it downgrade the storage first",
            path.display()
        )));
    }
    if let Some(cluster) = schema::cluster_version(&rows).map_err(damaged)?
        && cluster.minor_only() > config.line.version()
    {
        return Err(Error::BelowCluster {
            path,
            server,
            cluster,
        });
    }
    if config.line == ReleaseLine::V3_5
        && let Some(downgrade) = schema::downgrade(&rows).map_err(damaged)?
        && downgrade.enabled
        && downgrade.target_version.parse().map(Version::minor_only) != Ok(config.line.version())
    {
        return Err(Error::Refused(format!(
            "{}: invalid downgrade; server version is not allowed to join when downgrade is enabled \
             (current-server-version {server}, target-cluster-version {})",
            path.display(),
            downgrade.target_version
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use bbolt::Batch;

    #[test]
    fn the_release_of_a_directory_is_that_of_its_cluster() {
        let found = |cluster: &'static str, stored: &'static str| {
            let disk = disk::mem::MemDisk::new().shared();
            disk.create_dir_all(Path::new("/member/snap")).unwrap();
            let db = Db::open(&disk, Path::new("/member/snap/db"), bbolt::Options::default()).unwrap();
            let mut batch = Batch::new();
            for (bucket, key, value) in [
                (schema::CLUSTER, "clusterVersion", cluster),
                (schema::META, "storageVersion", stored),
            ] {
                batch.create_bucket(bucket.as_bytes());
                if !value.is_empty() {
                    batch.put(bucket.as_bytes(), key.into(), value.into());
                }
            }
            db.commit(&batch).unwrap();
            drop(db);
            release_line(&disk, Path::new("/")).unwrap()
        };
        assert_eq!(found("3.5.0", ""), Some(ReleaseLine::V3_5));
        assert_eq!(found("3.6.0", "3.6.0"), Some(ReleaseLine::V3_6));
        assert_eq!(found("3.7.0", "3.7.0"), Some(ReleaseLine::V3_7));
        // During a downgrade, the cluster version (3.6) is lowered before the storage version (3.7). The file still
        // needs 3.7.
        assert_eq!(found("3.6.0", "3.7.0"), Some(ReleaseLine::V3_7));
        // etcd 3.5 has run on a data file that was restored from a 3.6 snapshot.
        assert_eq!(found("3.5.0", "3.6.0"), Some(ReleaseLine::V3_5));
        // A new cluster reports the placeholder version 3.0.0 until it knows the versions of all its members.
        assert_eq!(found("3.0.0", ""), None);
        assert_eq!(found("", ""), None);
        let empty = disk::mem::MemDisk::new().shared();
        assert_eq!(release_line(&empty, Path::new("/")).unwrap(), None);
    }
}
