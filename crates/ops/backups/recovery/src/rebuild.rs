//! Replaces a damaged data file with an older state. The member's WAL must be intact, and must hold every entry that
//! follows that state.
//!
//! The member keeps its identity, its vote and every entry that it has acknowledged, so this is safe whatever state the
//! rest of the cluster is in.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use bbolt::Db;
use mvcc::schema;
use types::{LogIndex, MemberId, Term};
use wal::{EntryKind, Record, Salvaged, Tail};

use crate::error::Error;
use crate::exchange::Directories;
use crate::members::Members;

impl Directories {
    /// Whether the WAL has everything that follows the entry with this index and term. That is the case if it contains
    /// either the entry itself or a snapshot record for it. Index zero stands for the empty store.
    pub fn wal_continues(&self, (index, term): (LogIndex, Term)) -> Result<bool, Error> {
        let disk = &*self.disk;
        let dir = self.wal_dir();
        let Some(start) = wal::snapshot_record_before(disk, &dir, index)? else {
            return Ok(false);
        };
        if (start.index, start.term) == (index, term) {
            return Ok(true);
        }
        let entries = wal::read(disk, &dir, &start)?.entries;
        Ok(entries
            .iter()
            .any(|entry| (entry.index, entry.term) == (index, term)))
    }

    /// Finds the entries that come after a damaged part of the WAL. A starting member would mistake the damage for the
    /// end of the WAL, and so lose these entries. `applied` is the last entry in the member's data file.
    pub fn hidden_entries(&self, applied: LogIndex) -> Result<Option<RangeInclusive<LogIndex>>, Error> {
        let disk = &*self.disk;
        let dir = self.wal_dir();
        let mut end = LogIndex::ZERO;
        let readable = readable_end(&wal::check(disk, &dir)?);
        wal::salvage(disk, &dir, &mut |found| {
            if let Salvaged::Record(Record::Entry(entry)) = found {
                end = entry.index;
            }
        })?;
        let end = end.max(applied);
        Ok((end > readable).then(|| readable + 1..=end))
    }

    /// Finds the entries that the WAL may have lost, and that replacing the damaged data file would give up for good.
    ///
    /// `applied` is the last entry in that file. If it can't be read, any sign that the WAL once went further counts: a torn
    /// record, a last segment without spare room, a later `.snap` file, or the last entry in the backups, which `archived`
    /// returns.
    pub(crate) fn lost_entries<E: From<Error>>(
        &self,
        applied: Option<LogIndex>,
        archived: impl FnOnce() -> Result<LogIndex, E>,
    ) -> Result<Option<RangeInclusive<LogIndex>>, E> {
        if let Some(applied) = applied {
            return Ok(self.hidden_entries(applied)?);
        }
        let summary = wal::check(&*self.disk, &self.wal_dir()).map_err(Error::from)?;
        // An interrupted repair has made this check before it took the data file away.
        let is_resumed = !self.exists(&self.data_file())? && self.received_base()?.is_some();
        let may_go_on = match summary.tail {
            _ if is_resumed => false,
            Tail::Torn(_) => true,
            Tail::Clean(end) => self.last_segment_bytes()? == end,
        };
        let proved = archived()?.max(self.last_own_snapshot()?);
        Ok(self.hidden_entries(proved.max(readable_end(&summary) + u64::from(may_go_on)))?)
    }

    /// A segment is preallocated, and only cut down to its records when the next one begins.
    fn last_segment_bytes(&self) -> Result<u64, Error> {
        let dir = self.wal_dir();
        let last = self
            .names(&dir)?
            .into_iter()
            .filter(|name| name.ends_with(".wal"))
            .max();
        let path = dir.join(last.unwrap_or_default());
        (self
            .disk
            .open(&path, disk::Open::Read)
            .and_then(|file| file.len()))
        .map_err(Error::at(&path))
    }

    /// The index of the newest `.snap` file. One that came from a leader may be ahead of the WAL, and is left out.
    fn last_own_snapshot(&self) -> Result<LogIndex, Error> {
        let dir = disk::parent(&self.data_file());
        let names = self
            .names(&dir)?
            .into_iter()
            .filter(|name| name.ends_with(".snap"));
        let indexes =
            names.filter_map(|name| Some(wal::snapfile::read(&*self.disk, &dir.join(name)).ok()?.index));
        let own = indexes.filter(|index| {
            !self
                .exists(&wal::snapfile::db_path(&dir, *index))
                .unwrap_or(false)
        });
        Ok(own.max().unwrap_or_default())
    }

    /// Adds the members that any readable WAL record mentions. Use this when the data file can't be read.
    pub fn add_members_in_wal(&self, members: &mut Members) -> Result<(), Error> {
        let mut changes = Vec::new();
        let mut commit = LogIndex::ZERO;
        wal::salvage(&*self.disk, &self.wal_dir(), &mut |found| match found {
            Salvaged::Record(Record::Entry(entry)) if entry.kind == EntryKind::ConfChange => {
                changes.push(entry)
            }
            Salvaged::Record(Record::State(state)) => commit = state.commit,
            Salvaged::Record(Record::Snapshot(snapshot)) => {
                for id in snapshot.conf_state.iter().flat_map(|state| &state.voters) {
                    members.add(state_machine::Member {
                        id: MemberId(*id),
                        ..state_machine::Member::default()
                    });
                }
            }
            _ => {}
        })?;
        members.add_entries(&changes, commit);
        Ok(())
    }

    /// Adds the members in the newest readable `.snap` file, which unlike the WAL's snapshot records has their URLs.
    pub(crate) fn add_members_in_snapshot_file(&self, members: &mut Members) -> Result<(), Error> {
        let dir = disk::parent(&self.data_file());
        let names = self
            .names(&dir)?
            .into_iter()
            .rev()
            .filter(|name| name.ends_with(".snap"));
        let mut documents = names.filter_map(|name| wal::snapfile::read(&*self.disk, &dir.join(name)).ok());
        if let Some(parsed) = documents.find_map(|file| state_machine::v2store::parse(&file.data).ok()) {
            parsed
                .membership
                .members
                .into_values()
                .for_each(|member| members.add(member));
        }
        Ok(())
    }

    /// The `.snap` files that are damaged. They hold no keys, and a member starts without them.
    pub fn damaged_snapshot_files(&self) -> Result<Vec<PathBuf>, Error> {
        let dir = disk::parent(&self.data_file()).to_owned();
        let names = self
            .names(&dir)?
            .into_iter()
            .filter(|name| name.ends_with(".snap"));
        let is_damaged =
            |path: &PathBuf| wal::snapfile::read(&*self.disk, path).is_err_and(|error| error.is_damage());
        Ok(names.map(|name| dir.join(name)).filter(is_damaged).collect())
    }

    /// Renames a damaged `.snap` file as etcd does, so that the member ignores it.
    pub fn set_aside(&self, snapshot_file: &Path) -> Result<(), Error> {
        self.rename(snapshot_file, &wal::broken_path(&*self.disk, snapshot_file)?)
    }

    /// Finds the newest intact data file that the member has received from a leader as a snapshot, provided that the
    /// WAL has the entries that follow it.
    pub fn received_base(&self) -> Result<Option<PathBuf>, Error> {
        let dir = disk::parent(&self.data_file()).to_owned();
        let mut names = self.names(&dir)?;
        names.retain(|name| name.ends_with(".snap.db"));
        names.sort_unstable();
        for path in names.iter().rev().map(|name| dir.join(name)) {
            if let Some(end) = self.end_if_intact(&path)
                && self.wal_continues(end)?
            {
                return Ok(Some(path));
            }
        }
        Ok(None)
    }

    /// Opens a data file, or a copy of one, for reading.
    pub(crate) fn open_read_only(&self, path: &Path) -> Result<Db, bbolt::Error> {
        let options = bbolt::Options {
            read_only: true,
            ..bbolt::Options::default()
        };
        Db::open(&self.disk, path, options)
    }

    /// The index and term of the last entry in a data file, or `None` if the file has any damaged page.
    pub fn end_if_intact(&self, path: &Path) -> Option<(LogIndex, Term)> {
        let db = self.open_read_only(path).ok()?;
        let end = schema::consistent_index(&db.snapshot()).ok()?;
        db.check().is_empty().then_some(end)
    }

    /// Sets the data file aside, with this reason and time. The file `base` then
    /// becomes the data file. Returns the new path of the old file, or `None` if there was none. If this is
    /// interrupted, the data file is simply missing, and the repair can be repeated.
    pub fn replace_data_file(
        &self,
        base: &Path,
        reason: aside::Reason,
        unix_ms: u64,
    ) -> Result<Option<PathBuf>, Error> {
        let file = self.data_file();
        let mut kept = None;
        if self.exists(&file)? {
            self.check_unused(&file)?;
            let old = self.unused_folder(reason, unix_ms)?;
            kept = Some(
                old.take_data_file(&self.disk, &file)
                    .map_err(Error::at(&old.path))?,
            );
        }
        self.rename(base, &file)?;
        Ok(kept)
    }
}

fn readable_end(summary: &wal::Summary) -> LogIndex {
    let snapshots = summary.snapshot_records.iter().map(|record| record.index);
    snapshots.fold(summary.last_index, LogIndex::max)
}
