//! The work on the copy that replaces a damaged data file. It runs in background jobs, which `repair` starts.

use std::path::Path;
use std::sync::Arc;

use disk::Disk;
use mvcc::Store;
use state_machine::{Machine, Quota};
use types::{LogIndex, Term};
use wal::{CommittedReader, Reserve};

use crate::config::Config;
use crate::convert::{committed, raft_entry};
use crate::data_file_opening::{db_options, store_options};
use crate::message::LoadedCopy;

/// The [`cost`] of the entries in one commit of the copy, and of those that the apply stage keeps in memory for it.
pub(super) const BATCH_COST_MAX: usize = 16 << 20;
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
        let db = bbolt::Db::open_as(disk, path, &config.db_path(), db_options(config))?;
        db.find_free_pages()?;
        options.quota = Quota::UNLIMITED;
        let (store, _) = Store::open(db, store_options(config))?;
        let mut copy = LoadedCopy {
            machine: Machine::restore(store, options)?,
            reader: CommittedReader::new(disk.clone(), config.wal_dir()),
            reserve: Reserve::new(disk, path),
        };
        copy.commit()?;
        Ok(copy)
    }

    /// Applies the entries up to `goal`, which must be committed and in the WAL.
    pub(super) fn advance(&mut self, goal: (LogIndex, Term)) -> Result<(), Failure> {
        let (end, _) = self.machine.store().consistent();
        let entries = self.reader.read(end + 1, goal)?;
        let mut uncommitted = 0;
        for entry in entries.ok_or_else(|| format!("the WAL doesn't continue after entry {end}"))? {
            let entry = raft_entry(entry?);
            uncommitted += cost(&entry);
            self.machine.apply(&committed(entry), |_| false)?;
            if uncommitted > BATCH_COST_MAX {
                uncommitted = 0;
                self.commit()?;
            }
        }
        self.commit()
    }

    /// Finishes the compactions too, or their rows would count against the quota.
    fn commit(&mut self) -> Result<(), Failure> {
        self.machine.publish();
        let store = self.machine.store();
        self.reserve.check(store.pending().bytes)?;
        Ok(store.commit_and_compact()?)
    }
}

/// An estimate of the work that it takes to apply `entry`, in bytes.
pub(super) fn cost(entry: &raft::Entry) -> usize {
    ENTRY_COST + entry.data.len()
}
