//! Examines the files of the member on this machine without changing them, to find out whether they are intact and
//! which entries they hold.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use api::etcdserverpb::Metadata;
use api::mvccpb::KeyValue;
use bbolt::Db;
use doubts::Doubt;
use mvcc::schema;
use prost::Message;
use state_machine::author::{HEADER, has_field};
use types::{ClusterId, LogIndex, MemberId, Revision, Term};
use wal::{Entry, EntryKind, Record, Records, Salvaged, snapfile};

use crate::error::Error;
use crate::exchange::Directories;
use crate::members::Members;
use crate::remains::{Remains, stamped_ms};

/// Only a request of the v2 API has this field, and its other fields mean something else.
const V2: u64 = 2;
/// The fields of `InternalRaftRequest` that hold a put, a deletion, a transaction and the revocation of a lease.
const WRITES: [u64; 4] = [4, 5, 6, 9];

/// The member on this machine, as far as its files can be read.
#[derive(Default)]
pub struct Local {
    /// The state of the files.
    pub files: Files,
    /// The cluster ID in the WAL.
    pub cluster_id: Option<ClusterId>,
    /// The member ID in the WAL.
    pub member_id: Option<MemberId>,
    /// The open data file. No member can start while we hold it open.
    pub db: Option<Db>,
    /// Whether the data file itself is missing or damaged. This is false if the problem is in the WAL, or if the WAL
    /// doesn't match the data file.
    pub has_damaged_data_file: bool,
    /// The commit index in the WAL beside a damaged data file.
    pub wal_commit: Option<LogIndex>,
    /// Whether the member has stopped because its cluster can't continue from these files, as its marker file shows.
    pub cannot_follow: bool,
    /// What can be saved if the WAL is damaged but the data file is not. The `Survivor` holds the data file and the
    /// entries that could be saved, and `Remains` is what we know about the lost entries.
    pub salvage: Option<(Survivor, Remains)>,
}

/// The state of the files of a member.
#[derive(Default, PartialEq, Eq)]
pub enum Files {
    /// There is no data.
    #[default]
    Empty,
    /// A process has locked the data file.
    InUse,
    /// The files are damaged, so a member could not start with them. The string describes the damage.
    Damaged(String),
    /// The data file and the WAL are valid, and belong together.
    Intact(Survivor),
}

/// The data of a stopped member whose data file is intact.
#[derive(Default, PartialEq, Eq)]
pub struct Survivor {
    /// The data file, or a newer one that was received from the leader and not installed yet.
    pub data_file: PathBuf,
    /// The consistent index of that file, and its term.
    pub applied: (LogIndex, Term),
    /// The highest index that is known to be committed.
    pub commit: LogIndex,
    /// All WAL entries that come after the data file. Even those after `commit` may have been acknowledged to a client.
    pub entries: Vec<Entry>,
    /// The last committed request in the WAL.
    pub last_request: Option<Entry>,
    /// Whether the member stopped because the leader's history differed from its own, as its marker file shows.
    pub met_other_history: bool,
}

impl Survivor {
    /// The index and the term of the last entry.
    pub fn last(&self) -> (LogIndex, Term) {
        self.entries
            .last()
            .map_or(self.applied, |entry| (entry.index, entry.term))
    }

    pub(crate) fn last_index(&self) -> LogIndex {
        self.last().0
    }

    pub(crate) fn last_term(&self) -> Term {
        self.last().1
    }

    /// Whether the last committed request came from a process that started after the Unix time `seconds`.
    ///
    /// We can tell from the request ID. Its bits 8 to 47 are initialized with the process's start time in milliseconds
    /// (etcd: pkg/idutil/id.go). After a restore, however, our IDs start some hours ahead of the clock, so a request
    /// that is stamped with an earlier time doesn't count.
    pub(crate) fn has_request_after(&self, seconds: i64) -> bool {
        let Some(request) = &self.last_request else {
            return false;
        };
        let ms = (seconds as u64).wrapping_mul(1000);
        // Shifting left by 16 drops the member ID from the top of the request ID. It also makes the comparison wrap
        // around at 48 bits, as the rest of the ID does.
        state_machine::request_id(&request.data).is_some_and(|id| (id.wrapping_sub(ms << 8) << 16) as i64 > 0)
            && stamped_ms(request).is_none_or(|stamped| stamped > ms)
    }

    /// Whether the member has the entry with this index and term, which must be a committed entry. If so, Raft's log
    /// matching property guarantees that it also has all earlier entries.
    pub(crate) fn has(&self, index: LogIndex, term: Term) -> bool {
        index <= self.commit
            || self
                .entries
                .iter()
                .any(|entry| (entry.index, entry.term) == (index, term))
    }
}

impl Local {
    /// Checks every page of the data file and every record of the WAL, and adds the members that they mention to
    /// `members`. `progress` is called with the number of bytes checked in each step.
    ///
    /// # Errors
    /// If this user may not read the files. Damage is not an error.
    pub fn read(
        dirs: &Directories,
        members: &mut Members,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Local, Error> {
        let path = dirs.data_file();
        if let Err(error) = dirs.disk.open(&path, disk::Open::Read)
            && error.kind() == ErrorKind::PermissionDenied
        {
            return Err(Error::Io(path, error));
        }
        let identity = identity(dirs, &dirs.wal_dir())
            .or_else(|| salvaged_identity(dirs))
            .unwrap_or_default();
        let mut local = Local {
            cluster_id: identity.cluster_id.map(ClusterId),
            member_id: identity.node_id.map(MemberId),
            cannot_follow: dirs.has_doubt(Doubt::CannotFollow).unwrap_or(false),
            ..Local::default()
        };
        local.files = match local.examine(dirs, members, progress) {
            Ok(files) => files,
            Err(Error::Pages(bbolt::Error::Locked { .. })) => Files::InUse,
            Err(error) if error.is_denied() => return Err(error),
            Err(error) => {
                match local.has_damaged_data_file {
                    true => local.wal_commit = crate::replay::Log::read(dirs).ok().map(|log| log.commit),
                    false => local.salvage = local.salvage(dirs, members, progress),
                }
                Files::Damaged(error.to_string())
            }
        };
        Ok(local)
    }

    /// The usable data of the stopped member, which may lack some entries if its WAL is damaged.
    pub fn survivor(&self) -> Option<&Survivor> {
        match &self.files {
            Files::Intact(survivor) => Some(survivor),
            _ => self.salvage.as_ref().map(|(survivor, _)| survivor),
        }
    }

    /// The last entry that the stopped member knows to be committed, if its files say so.
    pub(crate) fn commit(&self) -> Option<LogIndex> {
        self.survivor()
            .map(|survivor| survivor.commit)
            .or(self.wal_commit)
    }

    /// The index of the last entry that was applied to the data file, or zero if that index can't be read.
    pub fn applied(&self) -> LogIndex {
        let end = self
            .db
            .as_ref()
            .and_then(|db| schema::consistent_index(&db.snapshot()).ok());
        end.map_or(LogIndex::ZERO, |(index, _)| index)
    }

    /// The newest put in the data file.
    pub(crate) fn last_write(&self) -> Option<KeyValue> {
        let mut cursor = self
            .db
            .as_ref()?
            .snapshot()
            .cursor(schema::KEY.as_bytes(), bbolt::Wait::Block)
            .ok()?;
        let (_, mut value) = cursor.last().ok()??;
        loop {
            let write = KeyValue::decode(value).ok()?;
            // A deletion is stored as a bare key.
            if write.version > 0 {
                return Some(write);
            }
            (_, value) = cursor.prev().ok()??;
        }
    }

    /// Whether the member may have changed keys after the given index and revision. A write that is only in the WAL
    /// counts, even though applying it might change nothing.
    pub fn has_writes_after(&self, index: LogIndex, revision: Revision) -> bool {
        let is_later_write = |entry: &Entry| entry.index > index && is_write(entry);
        let stored = self
            .db
            .as_ref()
            .and_then(|db| crate::new_cluster::revision_of(&db.snapshot()).ok());
        stored.is_some_and(|stored| stored > revision)
            || self
                .survivor()
                .is_some_and(|survivor| survivor.entries.iter().any(is_later_write))
    }

    /// Saves what it can from a member with a damaged WAL. It starts from the data file alone, and adds the WAL entries
    /// that provably follow on from that file.
    fn salvage(
        &self,
        dirs: &Directories,
        members: &mut Members,
        progress: &mut dyn FnMut(u64),
    ) -> Option<(Survivor, Remains)> {
        let db = self.db.clone()?;
        let (applied, applied_term) = schema::consistent_index(&db.snapshot()).ok()?;
        let rows = schema::members(&db.snapshot()).ok()?;
        let is_own = |id| rows.iter().any(|row| row.id == id) || members.is_removed(id);
        if applied == LogIndex::ZERO
            || !self.member_id.is_none_or(is_own)
            || is_known_as_damaged(dirs, &db).ok()?
            || !db.check_with_progress(progress).is_empty()
        {
            return None;
        }
        // Loading the keys finds damage that leaves the page structure valid.
        mvcc::Store::open(db, mvcc::StoreOptions::default()).ok()?;
        let mut remains = dirs.remains_after((applied, applied_term)).ok()??;
        let entries = std::mem::take(&mut remains.entries);
        let commit = remains.commit.clamp(applied, remains.reached);
        members.add_entries(&entries, commit);
        let survivor = Survivor {
            data_file: dirs.data_file(),
            applied: (applied, applied_term),
            commit,
            last_request: last_request(remains.last_request.iter().chain(&entries), commit),
            entries,
            met_other_history: may_have_diverged(dirs),
        };
        Some((survivor, remains))
    }

    /// Checks the data file and the WAL, and returns any damage as an error. Even then, it fills in `db` and
    /// `has_damaged_data_file`, from which the caller decides what can be saved.
    fn examine(
        &mut self,
        dirs: &Directories,
        members: &mut Members,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Files, Error> {
        let disk = &*dirs.disk;
        let wal_dir = dirs.wal_dir();
        let mut path = dirs.data_file();
        // If the default WAL directory has a join marker, `rejoin` has deliberately moved away the data file that
        // belonged to this WAL. A missing data file then doesn't count as damage.
        let has_wal = wal::exists(disk, &wal_dir)? && !dirs.exists(&wal_dir.join(wal::JOIN_MARKER))?;
        let is_member = has_wal && !wal::awaits_join(disk, &dirs.data.join("member/wal"));
        let (mut applied, mut applied_term) = open(dirs, &path)
            .and_then(|db| {
                self.db = db;
                read_rows(self.db.as_ref(), members)
            })
            .inspect_err(|error| {
                let is_locked = matches!(error, Error::Pages(bbolt::Error::Locked { .. }));
                self.has_damaged_data_file = is_member && !is_locked;
            })?;
        if !has_wal {
            return match applied {
                LogIndex::ZERO => Ok(Files::Empty),
                _ => Err(Error::Damaged(format!(
                    "there is no WAL in {} (check --wal-dir)",
                    wal_dir.display()
                ))),
            };
        }
        let (records, _) = wal::valid_snapshot_records(disk, &wal_dir)?;
        let newest = records.last().map_or(LogIndex::ZERO, |record| record.index);
        let mut db = self.db.clone();
        // Prefer a newer data file that was received from the leader, but not installed yet.
        let received = snapfile::db_path(&disk::parent(&path), newest);
        if newest > applied && dirs.exists(&received)? {
            db = open(dirs, &received)?;
            (applied, applied_term) = read_rows(db.as_ref(), members)?;
            path = received;
        }
        let damaged = |text: &str| Error::Damaged(format!("{} {text}", path.display()));
        let start = wal::snapshot_record_before(disk, &wal_dir, applied)?;
        let Some(db) = db else {
            self.has_damaged_data_file = is_member;
            return Err(damaged("is missing"));
        };
        let start =
            start.ok_or_else(|| damaged("ends before the WAL begins, or a restore lies between the two"))?;
        let wal::Recovered {
            mut entries,
            hard_state,
            ..
        } = wal::read(disk, &wal_dir, &start)?;
        let rows = schema::members(&db.snapshot())?;
        let in_file: Vec<MemberId> = rows.iter().map(|row| row.id).collect();
        if applied > LogIndex::ZERO && wal::has_other_members(&start, &entries, &in_file) {
            return Err(damaged("belongs to another cluster than the WAL"));
        }
        let commit = hard_state
            .commit
            .min(entries.last().map_or(LogIndex::ZERO, |entry| entry.index))
            .max(applied);
        // An idle member may have no request after its last snapshot record, so fall back to the earlier part of the
        // WAL.
        let last_request = last_request(entries.iter(), commit).or_else(|| {
            let remains = dirs.remains_after((applied, applied_term)).ok()??;
            last_request(remains.last_request.iter(), commit)
        });
        let later = entries.split_off(entries.partition_point(|entry| entry.index <= applied));
        members.add_entries(&later, commit);
        // A data file from etcd 3.5 may lack members or list a voter as a learner, so add the WAL's voters too.
        for id in start.conf_state.iter().flat_map(|state| &state.voters) {
            members.add(state_machine::Member {
                id: MemberId(*id),
                ..state_machine::Member::default()
            });
        }
        let (wal_index, wal_term) = entries
            .last()
            .map_or((start.index, start.term), |entry| (entry.index, entry.term));
        // The term is zero if the data file doesn't record it.
        let terms_differ = applied_term != Term::ZERO && applied_term != wal_term;
        if wal_index != applied || terms_differ {
            return Err(damaged("has entries that the WAL lacks"));
        }
        if let Some(violation) = db.check_with_progress(progress).first() {
            self.has_damaged_data_file = is_member && path == dirs.data_file();
            return Err(damaged(&format!("is invalid at {violation}")));
        }
        if is_known_as_damaged(dirs, &db)? {
            self.has_damaged_data_file = is_member;
            return Err(damaged(
                "has a damaged row, which its member found while it was running",
            ));
        }
        // Also load the keys, as a starting member does. Damage inside a large value leaves the page structure valid,
        // so it only shows up at this stage.
        if applied > LogIndex::ZERO
            && let Err(error) = mvcc::Store::open(db, mvcc::StoreOptions::default())
        {
            self.has_damaged_data_file = is_member && path == dirs.data_file();
            return Err(error.into());
        }
        if applied == LogIndex::ZERO && later.is_empty() {
            // The files belong to a new member that has not received any data yet.
            return Ok(Files::Empty);
        }
        Ok(Files::Intact(Survivor {
            data_file: path,
            applied: (wal_index, wal_term),
            commit,
            entries: later,
            last_request,
            met_other_history: may_have_diverged(dirs),
        }))
    }
}

fn is_known_as_damaged(dirs: &Directories, db: &Db) -> Result<bool, Error> {
    mvcc::damage_marker(&dirs.data, db).map_or(Ok(false), |marker| dirs.exists(&marker))
}

/// If the member's doubts can't be read, we have to assume that it has the only copy of its data.
fn may_have_diverged(dirs: &Directories) -> bool {
    dirs.has_doubt(Doubt::Diverged).unwrap_or(true)
}

fn last_request<'a>(entries: impl DoubleEndedIterator<Item = &'a Entry>, commit: LogIndex) -> Option<Entry> {
    entries
        .rev()
        .filter(|entry| entry.index <= commit && entry.kind == EntryKind::Normal)
        .find(|entry| has_field(&entry.data, &[HEADER]))
        .cloned()
}

fn is_write(entry: &Entry) -> bool {
    entry.kind == EntryKind::Normal && has_field(&entry.data, &WRITES) && !has_field(&entry.data, &[V2])
}

/// Opens a data file for reading, unless it is missing or empty.
pub(crate) fn open(dirs: &Directories, path: &Path) -> Result<Option<Db>, Error> {
    if dirs
        .disk
        .metadata(path)
        .map_err(Error::at(path))?
        .is_none_or(|file| file.len == 0)
    {
        return Ok(None);
    }
    Ok(Some(dirs.open_read_only(path)?))
}

/// Adds the data file's members to `members`, and returns its consistent index and term.
fn read_rows(db: Option<&Db>, members: &mut Members) -> Result<(LogIndex, Term), Error> {
    let Some(rows) = db.map(Db::snapshot) else {
        return Ok((LogIndex::ZERO, Term::ZERO));
    };
    members.add_file(&rows)?;
    Ok(schema::consistent_index(&rows)?)
}

/// The cluster and member IDs at the start of a WAL.
pub(crate) fn identity(dirs: &Directories, wal_dir: &Path) -> Option<Metadata> {
    let mut records = Records::open(&*dirs.disk, wal_dir).ok()?;
    loop {
        if let Record::Metadata(bytes) = records.next().ok()??.record().ok()? {
            return Metadata::decode(bytes).ok();
        }
    }
}

/// Finds the cluster and member IDs in a damaged WAL. Every segment repeats them, so they survive the loss of the first
/// segment.
fn salvaged_identity(dirs: &Directories) -> Option<Metadata> {
    let mut metadata = None;
    let mut note = |found| {
        if let Salvaged::Record(Record::Metadata(bytes)) = found {
            metadata = Metadata::decode(bytes).ok();
        }
    };
    wal::salvage(&*dirs.disk, &dirs.wal_dir(), &mut note).ok()?;
    metadata
}

#[cfg(test)]
mod tests {
    use state_machine::wire::put_message;

    use super::*;

    #[test]
    fn a_transaction_is_a_write_however_deeply_it_is_nested() {
        let wrap = |field, inner: &[u8]| {
            let mut outer = Vec::new();
            put_message(&mut outer, field, inner);
            outer
        };
        let entry = |data: Vec<u8>| Entry {
            index: LogIndex(5),
            term: Term(2),
            kind: EntryKind::Normal,
            data: data.into(),
        };
        let success = 2;
        let request_txn = 4;
        let txn = 6;
        let compaction = 7;
        let nested = (0..200).fold(Vec::new(), |inner, _| wrap(success, &wrap(request_txn, &inner)));
        assert!(is_write(&entry(wrap(txn, &nested))));
        assert!(!is_write(&entry(wrap(compaction, &[]))));
    }
}
