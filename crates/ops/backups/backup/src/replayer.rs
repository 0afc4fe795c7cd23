//! Applies Raft entries to an offline data file, using the same state machine as a running member. A replay has no
//! clock, so a lease only expires when the replay reaches the entry that revoked it in the cluster.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::error;
use api::version::{MIN_CLUSTER_VERSION, ReleaseLine};
use disk::{Disk, Open, RealDisk};
use mvcc::{EventBatch, Store, schema};
use serde::{Deserialize, Serialize};
use state_machine::author::{Origin, Proposal};
use state_machine::{Committed, Machine, OpKind};
use types::{LogIndex, MemberId, Revision, Term};
use wal::{Entry, EntryKind, Reserve};

use crate::error::Error;

/// The replayer commits when its uncommitted changes exceed either of these limits.
const PENDING_BYTES_MAX: usize = 16 << 20;
const PENDING_OPS_MAX: usize = 20_000;

/// The member settings that affect an entry's result, which a replay must therefore reproduce. See
/// [`state_machine::Options`] for the fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct Rules {
    pub min_ttl: i64,
    pub checkpoint_persist: bool,
    pub learners_max: usize,
}

impl Default for Rules {
    /// The rules of a member with default flags.
    fn default() -> Rules {
        Rules {
            min_ttl: 2,
            checkpoint_persist: false,
            learners_max: 1,
        }
    }
}

/// The entries that a replay may apply differently from the cluster that first applied them.
#[derive(Clone, Debug, Default)]
pub struct Doubts {
    /// The first entry at each revision on which releases of etcd, or the members of one release, can disagree. That is a
    /// request without a permission, or a transaction that reads an unavailable revision or lacks space.
    pub requests: BTreeMap<Revision, LogIndex>,
    /// The first learner that was refused because of [`Rules::learners_max`].
    pub learner: Option<LogIndex>,
}

/// Applies further raft entries to an existing data file. It keeps the whole key index in memory, but only a bounded
/// number of pages and uncommitted changes.
///
/// Each commit is synced, so after an error or a crash the file is intact, and ends with an earlier entry. That also keeps
/// unsynced data from piling up, for which the WAL of a member on the same disk might have to wait.
pub struct Replayer {
    machine: Machine,
    file: Arc<dyn disk::File>,
    path: PathBuf,
    reserve: Reserve,
    doubts: Option<Doubts>,
    /// The origin of each new revision, once somebody has asked for that.
    pub(crate) origins: Option<BTreeMap<Revision, Origin>>,
}

impl Replayer {
    /// Opens an existing data file, which is then changed in place.
    pub fn open(data_file: &Path, rules: Rules) -> Result<Replayer, Error> {
        std::fs::metadata(data_file).map_err(Error::work_dir(data_file))?;
        Replayer::open_on(&RealDisk::shared(), data_file, rules)
    }

    /// Like [`Replayer::open`], but on any file system. A missing file is created as an empty store.
    pub fn open_on(disk: &Arc<dyn Disk>, data_file: &Path, rules: Rules) -> Result<Replayer, Error> {
        let db = bbolt::Db::open(disk, data_file, Default::default()).map_err(mvcc::Error::Backend)?;
        let file = disk
            .open(data_file, Open::Write)
            .map_err(Error::work_dir(data_file))?;
        let options = state_machine::Options {
            // The choice of etcd release line doesn't matter here. Wherever the lines apply entries differently, the
            // cluster version stored in the data decides.
            line: ReleaseLine::default(),
            cluster_id: 0,
            member_id: MemberId::NONE,
            // A replay needs no quota. Exceeding the quota only changes a request's response, and the resulting alarm
            // has its own entry in the log.
            quota: state_machine::Quota::from_config(-1),
            min_ttl: rules.min_ttl,
            checkpoint_persist: rules.checkpoint_persist,
            learners_max: rules.learners_max,
            seed: None,
        };
        let machine = Machine::restore(Store::open(db, Default::default())?.0, options)?;
        Ok(Replayer {
            machine,
            file,
            reserve: Reserve::new(disk, data_file),
            path: data_file.to_owned(),
            doubts: None,
            origins: None,
        })
    }

    /// Applies the entries that the file does not have yet. Each call starts a thread, so pass many entries at once.
    ///
    /// # Errors
    /// [`Error::Replay`] if an entry is missing or invalid, and [`Error::Store`] if reading or writing the data file
    /// fails.
    pub fn apply(&mut self, entries: &[Entry]) -> Result<(), Error> {
        self.apply_until(entries, Revision::MAX).map(drop)
    }

    /// Applies entries until the store reaches `revision`, and returns the events that they produced.
    pub(crate) fn apply_until(
        &mut self,
        entries: &[Entry],
        revision: Revision,
    ) -> Result<Arc<EventBatch>, Error> {
        let apply = || {
            for entry in entries {
                if self.machine.store().revision() < revision {
                    self.apply_entry(entry)?;
                }
            }
            let events = self.machine.publish().events;
            let store = self.machine.store();
            let pending = store.pending();
            if store.is_compacting() || pending.bytes > PENDING_BYTES_MAX || pending.ops > PENDING_OPS_MAX {
                self.commit()?;
            }
            Ok(events)
        };
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().stack_size(state_machine::APPLY_STACK_BYTES);
            let thread = thread
                .spawn_scoped(scope, apply)
                .map_err(|error| Error::Store(error.to_string()))?;
            thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    fn apply_entry(&mut self, entry: &Entry) -> Result<(), Error> {
        let (applied, _) = self.machine.store().consistent();
        match entry.index.since(applied) {
            0 => return Ok(()),
            1 => {}
            _ => return Err(Error::Replay(format!("the entry {} is missing", applied + 1))),
        }
        let committed = Committed {
            index: entry.index,
            term: entry.term,
            data: entry.data.clone(),
            kind: match entry.kind {
                EntryKind::Normal => state_machine::EntryKind::Normal,
                EntryKind::ConfChange => state_machine::EntryKind::ConfChange,
                EntryKind::ConfChangeV2 => state_machine::EntryKind::ConfChangeV2,
            },
        };
        let before = self.machine.store().revision();
        let applied = self.machine.apply(&committed, |_| self.doubts.is_some())?;
        if let Some(origins) = self
            .origins
            .as_mut()
            .filter(|_| self.machine.store().revision() > before)
        {
            origins.insert(before + 1, Proposal::of(&committed).origin());
        }
        let (Some(doubts), Some(status)) = (&mut self.doubts, applied.refused) else {
            return Ok(());
        };
        let fails_txn = [error::COMPACTED, error::FUTURE_REV, error::NO_SPACE].contains(&status);
        if status == error::PERMISSION_DENIED || fails_txn && applied.op == Some(OpKind::Txn) {
            doubts.requests.entry(before).or_insert(entry.index);
        } else if status == error::TOO_MANY_LEARNERS {
            doubts.learner.get_or_insert(entry.index);
        }
        Ok(())
    }

    /// Returns the doubts about the entries since the previous call. The first call starts the collection, which is off
    /// by default because it takes the work of answering each request.
    pub fn collect_doubts(&mut self) -> Doubts {
        self.doubts.replace(Doubts::default()).unwrap_or_default()
    }

    /// Changes the rules for the following entries.
    pub fn set_rules(&mut self, rules: Rules) {
        let options = self.machine.options_mut();
        options.min_ttl = rules.min_ttl;
        options.checkpoint_persist = rules.checkpoint_persist;
        options.learners_max = rules.learners_max;
    }

    /// The index and the term of the last applied entry, and the revision.
    pub fn position(&mut self) -> (LogIndex, Term, Revision) {
        let store = self.machine.store();
        (store.consistent().0, store.consistent().1, store.revision())
    }

    /// The state after the last applied entry.
    pub(crate) fn machine(&mut self) -> &mut Machine {
        &mut self.machine
    }

    /// Writes all changes, syncs the file and closes it.
    pub fn finish(mut self) -> Result<(), Error> {
        self.flush()?;
        self.file
            .sync_all()
            .map_err(|error| Error::Store(error.to_string()))
    }

    /// Writes all changes, and returns a read-only snapshot of the file.
    pub fn flush(&mut self) -> Result<bbolt::Snapshot, Error> {
        // During a downgrade, members lower the storage version in their data file without writing a log entry. A
        // replay has to do the same, because an older etcd would refuse a file with a higher version.
        let stored = schema::stored_version(&self.machine.store().db().snapshot())?;
        if let (Some(from), Some(to)) = (stored, self.machine.membership().version)
            && MIN_CLUSTER_VERSION < to
            && to < from
        {
            let migrated = schema::migrate(self.machine.store().backend(), from, to, ReleaseLine::default());
            migrated.map_err(|error| Error::Replay(error.to_string()))?;
        }
        self.commit()?;
        Ok(self.machine.store().db().snapshot())
    }

    /// Commits all changes, and finishes all compactions. The size of the result isn't known beforehand, so we look at
    /// the free space each time.
    fn commit(&mut self) -> Result<(), Error> {
        let store = self.machine.store();
        (self.reserve.check(store.pending().bytes)).map_err(Error::work_dir(&self.path))?;
        Ok(store.commit_and_compact()?)
    }
}
