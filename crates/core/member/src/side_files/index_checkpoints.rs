//! The files of index checkpoints, in `member/index`. They are only a cache, so failing to read or write one is
//! just a warning.
//!
//! The data file names the one checkpoint that is valid for it, in its stamp ([`bbolt::Db::set_stamp`]). etcd and all
//! other writers erase the stamp, which voids the checkpoint. `apply/checkpoints.rs` decides when to write one, and
//! docs/decisions/index-checkpoints.md explains the design.

use std::collections::HashMap;
use std::io;
use std::num::NonZeroU64;
use std::path::PathBuf;

use disk::{Disk, File, Open};
use gocompat::log::{Log, LogLine};
use mvcc::{Checkpoint, CheckpointError, View};
use types::{LeaseId, Revision};

use crate::config::Config;
use crate::error::Error;

/// We sync after this many bytes, because a WAL sync may have to wait for all of them to be written.
const SYNC_BYTES: u64 = 2 << 20;

/// A complete checkpoint.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Saved {
    /// The number in its file name.
    pub(crate) number: u32,
    checksum: u32,
    pub(crate) revision: Revision,
    pub(crate) bytes: u64,
}

impl Saved {
    pub(crate) fn stamp(self) -> Option<NonZeroU64> {
        NonZeroU64::new(u64::from(self.number) << 32 | u64::from(self.checksum))
    }
}

fn dir(config: &Config) -> PathBuf {
    config.member_dir().join("index")
}

fn path(config: &Config, number: u32) -> PathBuf {
    dir(config).join(format!("{number:08x}.idx"))
}

/// Records that `db` contradicts its checkpoint. See [`mvcc::damage_marker`].
pub(crate) fn mark_damaged(disk: &dyn Disk, config: &Config, db: &bbolt::Db) -> io::Result<()> {
    let path = mvcc::damage_marker(&config.data_dir, db).ok_or(io::ErrorKind::NotFound)?;
    disk.open(&path, Open::WriteOrCreate)?;
    disk::sync_parent(disk, &path)
}

/// Refuses a data file in which an earlier run has found damage.
pub(crate) fn refuse_damaged(disk: &dyn Disk, config: &Config, db: &bbolt::Db) -> Result<(), Error> {
    match mvcc::damage_marker(&config.data_dir, db) {
        Some(path) if matches!(disk.metadata(&path), Ok(Some(_))) => Err(Error::damaged(
            &config.db_path(),
            format!(
                "an earlier run found a damaged row in it (if you have since put a good copy in its place, delete {})",
                path.display()
            ),
        )),
        _ => Ok(()),
    }
}

/// Loads the checkpoint that the data file names, if there is one and it is usable.
pub(crate) fn load(
    disk: &dyn Disk,
    config: &Config,
    db: &bbolt::Db,
    log: &dyn Log,
) -> Option<(Checkpoint, Saved)> {
    let stamp = db.stamp()?.get();
    let number = (stamp >> 32) as u32;
    let checksum = stamp as u32;
    let path = path(config, number);
    let read = || {
        let file = disk.open(&path, Open::Read)?;
        let mut reader = Reader {
            file: &*file,
            offset: 0,
        };
        let checkpoint = Checkpoint::read(&mut reader, checksum, &db.snapshot())?;
        Ok::<_, CheckpointError>((checkpoint, reader.offset))
    };
    match read() {
        Ok((checkpoint, bytes)) => {
            let revision = checkpoint.revision();
            log.log(LogLine::info("loaded the index checkpoint").with("revision", revision));
            let saved = Saved {
                number,
                checksum,
                revision,
                bytes,
            };
            Some((checkpoint, saved))
        }
        Err(error) => {
            log.log(
                LogLine::info("can't use the index checkpoint; reading the whole data file instead")
                    .with("path", path.display().to_string())
                    .with("reason", error.to_string()),
            );
            None
        }
    }
}

/// Writes a checkpoint of `view`, and makes it durable. See [`mvcc::write_checkpoint`].
pub(crate) fn save(
    disk: &dyn Disk,
    config: &Config,
    view: &View,
    leases: Option<&HashMap<bytes::Bytes, LeaseId>>,
    number: u32,
) -> Result<Saved, CheckpointError> {
    disk::create_dir_synced(disk, &dir(config))?;
    let file = disk.open(&path(config, number), Open::Truncate)?;
    let sync = || match config.unsafe_no_fsync {
        true => Ok(()),
        false => file.sync_data(),
    };
    let mut bytes = 0;
    let mut synced = 0;
    let checksum = mvcc::write_checkpoint(view, leases, &mut |block| {
        file.write_at(block, bytes)?;
        bytes += block.len() as u64;
        if bytes - synced >= SYNC_BYTES {
            synced = bytes;
            sync()?;
        }
        Ok(())
    })?;
    sync()?;
    disk.sync_dir(&dir(config))?;
    Ok(Saved {
        number,
        checksum,
        revision: view.revision,
        bytes,
    })
}

/// Removes all checkpoints except `kept`.
pub(crate) fn sweep(disk: &dyn Disk, config: &Config, kept: Option<Saved>, log: &dyn Log) {
    let dir = dir(config);
    let kept = kept.map(|kept| path(config, kept.number));
    for entry in disk.list(&dir).unwrap_or_default() {
        let path = dir.join(entry.name);
        if Some(&path) != kept.as_ref()
            && let Err(error) = disk.remove_file(&path)
        {
            log.log(
                LogLine::warn("failed to remove an old index checkpoint")
                    .with("path", path.display().to_string())
                    .with("error", error.to_string()),
            );
        }
    }
}

struct Reader<'a> {
    file: &'a dyn File,
    offset: u64,
}

impl io::Read for Reader<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(buf, self.offset)?;
        self.offset += read as u64;
        Ok(read)
    }
}
