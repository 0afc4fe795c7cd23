//! The work on the copy that replaces a damaged data file. It runs in background jobs, which `repair` starts.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use disk::Disk;
use gocompat::log::Log;
use mvcc::Store;
use state_machine::{Machine, Quota};
use types::{LogIndex, Term};
use wal::{CommittedReader, snapfile};

use crate::config::Config;
use crate::convert::{committed, raft_entry};
use crate::data_file_opening::{db_options, set_aside, store_options};
use crate::error::Error;
use crate::message::{GoodCopy, LoadedCopy};

/// A round commits whenever it has applied entries of this [`cost`], since larger commits would delay the syncs of the WAL.
/// The stage only pauses for a round that needs a single commit.
pub(super) const COMMIT_COST: usize = 4 << 20;
/// Applying the smallest entry takes about as long as writing this many bytes.
const ENTRY_COST: usize = 512;

/// Whatever goes wrong with a copy, the member goes on without it, and only the text is reported.
pub(super) type Failure = Box<dyn std::error::Error + Send + Sync>;

impl LoadedCopy {
    pub(super) fn open(
        disk: &Arc<dyn Disk>,
        config: &Config,
        path: &Path,
        mut options: state_machine::Options,
    ) -> Result<LoadedCopy, Failure> {
        let db = bbolt::Db::open(disk, path, db_options(config))?;
        db.find_free_pages()?;
        options.quota = Quota::UNLIMITED;
        let (store, _) = Store::open(db, store_options(config))?;
        let mut copy = LoadedCopy {
            machine: Machine::restore(store, options)?,
            reader: CommittedReader::new(disk.clone(), config.wal_dir()),
        };
        copy.commit(true)?;
        Ok(copy)
    }

    /// Applies the entries up to `goal`, which must be committed and in the WAL. If there is no time to finish the
    /// compactions (`compacts`), the stage does that later.
    pub(super) fn advance(&mut self, goal: (LogIndex, Term), compacts: bool) -> Result<(), Failure> {
        let (end, _) = self.machine.store().consistent();
        if end == goal.0 {
            return Ok(());
        }
        let entries = self.reader.read(end + 1, goal)?;
        let mut uncommitted = 0;
        for entry in entries.ok_or_else(|| format!("the WAL doesn't continue after entry {end}"))? {
            let entry = raft_entry(entry?);
            uncommitted += cost(&entry);
            self.machine.apply(&committed(entry), |_| false)?;
            if uncommitted > COMMIT_COST {
                uncommitted = 0;
                self.commit(compacts)?;
            }
        }
        Ok(self.commit(compacts)?)
    }

    fn commit(&mut self, compacts: bool) -> Result<(), mvcc::Error> {
        self.machine.publish();
        let store = self.machine.store();
        match compacts {
            true => store.commit_and_compact(),
            false => store.commit_now(),
        }
    }
}

/// Makes the copy, which ends with the entry `index`, the data file.
pub(super) fn exchange(
    disk: &Arc<dyn Disk>,
    config: &Config,
    copy: &GoodCopy,
    index: LogIndex,
    unix_ms: u64,
    log: &dyn Log,
) -> Result<(), Error> {
    let rename = |from: &Path, to: PathBuf| {
        let renamed = disk
            .rename(from, &to)
            .and_then(|()| disk::sync_parent(&**disk, &to));
        renamed.map_err(|error| Error::io(&to, error)).map(|()| to)
    };
    let mut path = copy.path.clone();
    if !copy.is_own_file {
        // Under this name, a start after a crash finds the copy, and knows that the data file is missing on purpose.
        path = rename(&path, snapfile::db_path(&config.snap_dir(), index))?;
        set_aside(disk, config, aside::Reason::Repair, unix_ms, log)?;
    }
    rename(&path, config.db_path()).map(drop)
}

/// An estimate of the work that it takes to apply `entry`, in bytes.
pub(super) fn cost(entry: &raft::Entry) -> usize {
    ENTRY_COST + entry.data.len()
}
