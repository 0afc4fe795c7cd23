//! The directories of a member: creates them, checks that they are writable, and removes leftover files.

use std::path::Path;

use disk::{Disk, Open};
use gocompat::log::{Log, LogLine};

use crate::config::Config;
use crate::error::Error;

/// The permissions that etcd gives its directories, and expects.
const DIR_MODE: u32 = 0o700;

/// Like [`create`], for a member with a WAL.
pub(super) fn prepare(disk: &dyn Disk, config: &Config, log: &dyn Log) -> Result<(), Error> {
    if crate::side_files::journal_marker::is_cache(disk, &config.data_dir) {
        return Err(Error::Refused(format!(
            "{} is the cache of a member whose log is in a journal. Start it with --journal, or choose another \
             --data-dir. To leave the journal, use 'mainstay journal snapshot'",
            config.data_dir.display()
        )));
    }
    create(disk, config, log)
}

/// Creates missing directories, and checks that all are writable (etcd: client/pkg/fileutil, TouchDirAll).
pub(super) fn create(disk: &dyn Disk, config: &Config, log: &dyn Log) -> Result<(), Error> {
    for dir in [config.data_dir.clone(), config.member_dir(), config.snap_dir()] {
        touch(disk, &dir, log).map_err(|error| match error {
            Error::Io { path, source } => Error::Directory { path, source },
            error => error,
        })?;
    }
    if wal::exists(disk, &config.wal_dir())? {
        write_probe(disk, &config.wal_dir())?;
    }
    Ok(())
}

/// Removes files left by an interrupted defragmentation or snapshot transfer. The caller must hold the directory's
/// lock.
pub(super) fn remove_leftovers(disk: &dyn Disk, config: &Config, log: &dyn Log) -> Result<(), Error> {
    for path in wal::snapfile::remove_leftovers(disk, &config.snap_dir())? {
        log.log(LogLine::info("removed a leftover file").with("path", path.display().to_string()));
    }
    Ok(())
}

fn touch(disk: &dyn Disk, dir: &Path, log: &dyn Log) -> Result<(), Error> {
    match disk.metadata(dir).map_err(|error| Error::io(dir, error))? {
        None => disk::create_dir_synced(disk, dir).map_err(|error| Error::io(dir, error))?,
        Some(found) if !found.is_dir => {
            return Err(Error::Refused(format!(
                "{} is not a directory: choose another --data-dir",
                dir.display()
            )));
        }
        Some(found) if found.mode & 0o777 != DIR_MODE => log.log(
            LogLine::warn("check file permission").with(
                "error",
                format!(
                    "directory {:?} exist, but the permission is {:o}. The recommended permission is {DIR_MODE:o} to prevent possible unprivileged access to the data",
                    dir.display().to_string(),
                    found.mode & 0o777
                ),
            ),
        ),
        Some(_) => {}
    }
    write_probe(disk, dir)
}

fn write_probe(disk: &dyn Disk, dir: &Path) -> Result<(), Error> {
    let probe = dir.join(".touch");
    disk.open(&probe, Open::Truncate)
        .and_then(|_| disk.remove_file(&probe))
        .map_err(|source| Error::Io {
            path: dir.to_path_buf(),
            source,
        })
}
