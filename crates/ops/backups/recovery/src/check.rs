//! Reads all files of a stopped member, and reports what is wrong and how to repair it. This verifies the WAL, the
//! snapshot files and the data file separately, and then checks that they belong together. It never changes a file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::etcdserverpb::{AlarmType, Metadata};
use api::version::ReleaseLine;
use bbolt::{Db, Options};
use disk::{Disk, RealDisk};
use doubts::Doubt;
use mvcc::{Store, StoreOptions, Wait, schema};
use prost::Message;
use serde_json::json;
use state_machine::{Machine, Quota};
use types::{LogIndex, MemberId, Revision, Term};
use wal::{Record, Records, SnapshotRecord, Summary, Tail, snapfile};

use crate::error::Error;
use crate::restore::Unfinished;
use crate::snapshot::OnProgress;

/// The advice for any kind of damage.
pub const REPAIR: &str =
    "run 'mainstay recover --dry-run' on its machine to see what can be saved or rebuilt";

/// The result of a check. Each text is a sentence for the operator.
#[derive(Default)]
pub struct Report {
    /// Problems that keep the member from starting, or from serving correct data.
    pub problems: Vec<String>,
    /// Reasons why Mainstay would refuse files that are intact. Replacing the member wouldn't help with these.
    pub refusals: Vec<String>,
    /// Observations that need no repair.
    pub notes: Vec<String>,
    /// Facts read from the files, such as the member ID and revision.
    pub facts: Vec<(&'static str, serde_json::Value)>,
}

/// The files of a member.
struct Files {
    disk: Arc<dyn Disk>,
    snap_dir: PathBuf,
    wal_dir: PathBuf,
    db: PathBuf,
}

/// The content of the WAL.
struct Log {
    summary: Summary,
    /// The snapshot records from which a member can start, oldest first.
    snapshots: Vec<SnapshotRecord>,
}

/// Checks the member whose data directory is `dir`. Pass `wal_dir` if the WAL isn't in its default place.
///
/// # Errors
/// If no check was possible. Damage is not an error.
pub fn check(dir: &Path, wal_dir: Option<&Path>, progress: OnProgress<'_>) -> Result<Report, Error> {
    examine(dir, &files_of(dir, wal_dir)?, progress)
}

/// For `doctor --preflight`, looks for data in a member's files that etcd accepts but Mainstay refuses. This takes no
/// lock, so it also works while the member is running.
pub fn for_preflight(data_dir: &Path, wal_dir: &Path, joins: bool) -> doctor::Files {
    let disk = RealDisk::shared();
    let mut files = doctor::Files::default();
    if matches!(wal::exists(&*disk, wal_dir), Ok(false)) {
        return files;
    }
    // Try twice, because a running member may change its WAL while we read it.
    let look = || v2_data(&*disk, &data_dir.join("member/snap"), wal_dir);
    let refusal = match look().or_else(|_| look()) {
        Ok(found) => found,
        // `rejoin` has replaced the WAL with a marker that tells the member to join a cluster. That is fine if the
        // member is configured to join.
        Err(wal::Error::MustJoin(_)) if joins => None,
        Err(error @ (wal::Error::MustJoin(_) | wal::Error::Exchanging(_))) => Some(error.to_string()),
        Err(error) => Some(format!(
            "the WAL cannot be searched for keys of the v2 API: {error}"
        )),
    };
    files.refusals.extend(refusal);
    files
}

/// Whether the member stopped itself because its history had diverged from the leader's, or may have.
pub fn has_met_other_history(data_dir: &Path) -> bool {
    Doubt::Diverged.path(data_dir).exists()
}

/// Whether the member has stopped for that reason, or because its own files didn't fit the leader's.
pub fn has_stopped_for_a_leader(data_dir: &Path) -> bool {
    has_met_other_history(data_dir) || Doubt::CannotFollow.path(data_dir).exists()
}

/// Whether the directory is the cache of a journal's member.
pub fn is_journal_cache(data_dir: &Path) -> bool {
    data_dir.join("member/journal").exists()
}

/// Looks for data of etcd's v2 API, both in the newest snapshot file and in the WAL entries after that snapshot.
/// Returns a description if it finds any.
fn v2_data(disk: &dyn Disk, snap_dir: &Path, wal_dir: &Path) -> Result<Option<String>, wal::Error> {
    let (mut records, _) = wal::valid_snapshot_records(disk, wal_dir)?;
    let newest = records.pop().unwrap_or_default();
    let path = snap_dir.join(format!("{:016x}-{:016x}.snap", newest.term, newest.index));
    let has_keys = snapfile::read(disk, &path)
        .is_ok_and(|file| state_machine::v2store::parse(&file.data).is_ok_and(|store| store.has_user_data));
    let is_write =
        |entry: &wal::Entry| entry.kind == wal::EntryKind::Normal && state_machine::is_v2_write(&entry.data);
    let place = match has_keys {
        true => &path,
        false if wal::read(disk, wal_dir, &newest)?.entries.iter().any(is_write) => wal_dir,
        false => return Ok(None),
    };
    Ok(Some(format!(
        "{} has keys or writes of the v2 API, so Mainstay refuses to start; delete all v2 keys with etcd 3.5, and then restart \
         each member of etcd once with --snapshot-count=1",
        place.display()
    )))
}

fn files_of(dir: &Path, wal_dir: Option<&Path>) -> Result<Files, Error> {
    let member_dir = dir.join("member");
    if Unfinished::is_in(dir) {
        return Err(Error::UnfinishedRestore(dir.to_owned()));
    }
    if !member_dir.is_dir() {
        return Err(Error::NotADataDir(dir.to_owned()));
    }
    if is_journal_cache(dir) {
        return Err(Error::JournalCache(dir.to_owned()));
    }
    let snap_dir = member_dir.join("snap");
    Ok(Files {
        disk: RealDisk::shared(),
        db: snap_dir.join("db"),
        snap_dir,
        wal_dir: wal_dir.map_or_else(|| member_dir.join("wal"), Path::to_owned),
    })
}

fn examine(dir: &Path, files: &Files, progress: OnProgress<'_>) -> Result<Report, Error> {
    let mut report = Report::default();
    let db = open_data_file(dir, files, &mut report)?;
    let log = match read_log(files) {
        Ok(log) => Some(log),
        Err(text) => {
            report.problems.push(text);
            None
        }
    };
    if let Some(log) = &log {
        describe_log(files, log, &mut report);
        if let Ok(Some(text)) = v2_data(&*files.disk, &files.snap_dir, &files.wal_dir) {
            report.refusals.push(text);
        }
    }
    let recorded = doubts::read(&*files.disk, dir).unwrap_or_else(|error| {
        report
            .problems
            .push(format!("{}: {error}", doubts::dir(dir).display()));
        Default::default()
    });
    if recorded.contains(&Doubt::Diverged) {
        report.refusals.push(
            "the member has stopped because the leader had another history, so it may have the only copy of the data; do not \
             replace it, and run 'mainstay recover --dry-run'"
                .to_owned(),
        );
    }
    if recorded.contains(&Doubt::CannotFollow) {
        let found = "the member has stopped because its cluster can't continue from these files";
        report.problems.push(format!("{found}; {REPAIR}"));
    }
    check_snapshot_files(files, &mut report)?;
    if let Some(db) = &db {
        check_data_file(files, db, log.as_ref(), &mut report, progress);
        if mvcc::damage_marker(dir, db).is_some_and(|marker| marker.exists()) {
            let found = "the member has found a damaged row in the data file while it was running";
            report.problems.push(format!("{found}; {REPAIR}"));
        }
    }
    Ok(report)
}

/// Opens the data file, or reports why it can't be used. Opening locks the file, which fails if the member is running,
/// and also keeps the member from starting during the check.
fn open_data_file(dir: &Path, files: &Files, report: &mut Report) -> Result<Option<Db>, Error> {
    let found = files.disk.metadata(&files.db).map_err(Error::at(&files.db))?;
    if found.is_none_or(|file| file.len == 0) {
        report_missing_data_file(files, report);
        return Ok(None);
    }
    match open_read_only(files, &files.db) {
        Ok(db) => Ok(Some(db)),
        Err(bbolt::Error::Locked { .. }) => Err(Error::Running(dir.to_owned())),
        Err(error) => {
            report.problems.push(problem(&error, error.is_damage()));
            Ok(None)
        }
    }
}

fn open_read_only(files: &Files, path: &Path) -> Result<Db, bbolt::Error> {
    let options = Options {
        read_only: true,
        ..Options::default()
    };
    Db::open(&files.disk, path, options)
}

fn report_missing_data_file(files: &Files, report: &mut Report) {
    let missing = format!("the data file {} is missing", files.db.display());
    // If the WAL still has its initial snapshot record at index 0, it holds every entry since the cluster began, so the
    // member can recreate the data file.
    let initial = wal::snapshot_record_before(&*files.disk, &files.wal_dir, LogIndex::ZERO);
    if !matches!(initial, Ok(Some(_))) {
        report.problems.push(format!("{missing}; {REPAIR}"));
    } else if wal::awaits_join(&*files.disk, &files.snap_dir.with_file_name("wal")) {
        report.problems.push(format!(
            "{missing}, and 'mainstay rejoin' has run without --wal-dir; run it again with that flag"
        ));
    } else {
        report.notes.push(format!(
            "{missing}; the next start creates it from the WAL, which is complete"
        ));
    }
}

/// Formats an error for the operator, and appends the repair advice if `is_damage` is set.
fn problem(error: &impl std::fmt::Display, is_damage: bool) -> String {
    match is_damage {
        true => format!("{error}; {REPAIR}"),
        false => error.to_string(),
    }
}

/// Reads the whole WAL. The error is a sentence for the operator.
fn read_log(files: &Files) -> Result<Log, String> {
    let disk = &*files.disk;
    let dir = &*files.wal_dir;
    if !wal::exists(disk, dir).map_err(|error| error.to_string())? {
        return Err(format!(
            "there is no WAL in {}; if the member has a --wal-dir, give it here as well, otherwise {REPAIR}",
            dir.display()
        ));
    }
    let summary = wal::check(disk, dir).map_err(|error| problem(&error, error.is_damage()))?;
    let (snapshots, _) = wal::valid_snapshot_records(disk, dir).map_err(|error| error.to_string())?;
    Ok(Log { summary, snapshots })
}

fn describe_log(files: &Files, log: &Log, report: &mut Report) {
    let dir = files.wal_dir.display();
    match Metadata::decode(log.summary.metadata.clone()) {
        Ok(metadata) if metadata.node_id() != 0 => {
            let id = |id: u64| json!(format!("{id:x}"));
            report.facts.push(("member", id(metadata.node_id())));
            report.facts.push(("cluster", id(metadata.cluster_id())));
        }
        _ => report
            .problems
            .push(format!("the WAL in {dir} names no member; {REPAIR}")),
    }
    report.facts.push(("last entry", json!(log.summary.last_index)));
    if let Tail::Torn(offset) = log.summary.tail {
        report.notes.push(format!(
            "the last record of the WAL in {dir}, at byte {offset}, was never written completely; the next start removes \
             it"
        ));
    }
}

fn check_snapshot_files(files: &Files, report: &mut Report) -> Result<(), Error> {
    let listed = files.disk.list(&files.snap_dir);
    let listed = listed.map_err(Error::at(&files.snap_dir))?;
    for entry in listed.iter().filter(|entry| entry.name.ends_with(".snap")) {
        let path = files.snap_dir.join(&entry.name);
        if path.metadata().is_ok_and(|file| file.len() == 0) {
            // An empty snapshot file is harmless. It is left behind by a crash between creating the file and writing to
            // it.
            let note = format!("{} is empty; the member starts without it", path.display());
            report.notes.push(note);
        } else if let Err(error) = snapfile::read(&*files.disk, &path) {
            report.problems.push(format!(
                "{error}; rename the file to {}.broken, and the member starts without it",
                entry.name
            ));
        }
    }
    Ok(())
}

/// Checks the pages of the data file, then its content, then whether it fits the WAL.
fn check_data_file(files: &Files, db: &Db, log: Option<&Log>, report: &mut Report, progress: OnProgress<'_>) {
    let path = files.db.display();
    let mut done = 0;
    let total = db.size_in_use();
    let violations = db.check_with_progress(&mut |bytes| {
        done += bytes;
        progress(done, total);
    });
    if let Some(first) = violations.first() {
        report.problems.push(format!(
            "the data file {path} is damaged, first at {first} ('mainstay snapshot status' with that file lists everything); {REPAIR}"
        ));
        return;
    }
    if let Err(text) = read_store(db, log, report) {
        report.problems.push(format!("the data file {path}: {text}"));
        return;
    }
    let Some(log) = log else { return };
    match schema::consistent_index(&db.snapshot()) {
        Ok((applied, term)) => {
            report.facts.push(("applied entry", json!(applied)));
            if let Err(text) = check_fits_wal(files, log, db, applied, term, report) {
                report.problems.push(text);
            }
        }
        Err(error) => report.problems.push(format!("the data file {path}: {error}")),
    }
}

/// Reads the store as a member does at its start.
fn read_store(db: &Db, log: Option<&Log>, report: &mut Report) -> Result<(), String> {
    let rows = db.snapshot();
    let text = |error: mvcc::Error| problem(&error, error.is_damage());
    let line = ReleaseLine::V3_7;
    if let Some(version) = schema::storage_version(&rows).map_err(text)?
        && schema::migration(version, line.version(), line).is_err()
    {
        return Err(format!(
            "a newer release has written it, and its storage version is {version}; run that release"
        ));
    }
    let names = rows.buckets(Wait::Block).map_err(|error| error.to_string())?;
    // Only these two buckets have to exist. The member creates the others when it needs them.
    for name in [schema::KEY, schema::META] {
        if !names.iter().any(|found| found == name.as_bytes()) {
            return Err(format!("the bucket {name:?} is missing; {REPAIR}"));
        }
    }
    let (mut store, views) = Store::open(db.clone(), StoreOptions::default()).map_err(text)?;
    let view = views.load();
    let hash = view
        .hash_kv(Revision::ZERO)
        .and_then(|hash| hash.finish(Wait::Block));
    let hash = hash.map_err(text)?;
    report.facts.extend([
        ("revision", json!(hash.revision)),
        ("compact revision", json!(hash.compact_revision)),
        ("hash", json!(hash.hash)),
    ]);
    check_leases(&rows, &mut store, report).map_err(text)?;
    note_alarms(&rows, report).map_err(text)?;
    let member = log.and_then(|log| Metadata::decode(log.summary.metadata.clone()).ok());
    let member_id = MemberId(member.as_ref().map_or(0, Metadata::node_id));
    if schema::removed_members(&rows).map_err(text)?.contains(&member_id) {
        report.problems.push(format!(
            "member {member_id:x} was removed from its cluster; move the directory away, and start the member with --join"
        ));
    }
    let options = state_machine::Options {
        line,
        cluster_id: member.map_or(0, |member| member.cluster_id()),
        member_id,
        quota: Quota::from_config(0),
        min_ttl: 0,
        checkpoint_persist: false,
        learners_max: 0,
        seed: None,
    };
    Machine::restore(store, options).map_err(|error| error.to_string())?;
    Ok(())
}

/// Reports the keys whose lease doesn't exist.
fn check_leases(rows: &bbolt::Snapshot, store: &mut Store, report: &mut Report) -> Result<(), mvcc::Error> {
    let leases = schema::leases(rows)?;
    let mut lost = store.take_attached();
    lost.retain(|(id, _)| leases.binary_search_by_key(id, |lease| lease.id).is_err());
    if let Some((id, key)) = lost.first() {
        report.problems.push(format!(
            "{} keys have a lease that does not exist, so they never expire; the first is {} with lease {id:x}: start the \
             member, then put or delete them",
            lost.len(),
            gocompat::quote(key)
        ));
    }
    Ok(())
}

fn note_alarms(rows: &bbolt::Snapshot, report: &mut Report) -> Result<(), mvcc::Error> {
    for alarm in schema::alarms(rows)? {
        let name = match AlarmType::try_from(alarm.kind) {
            Ok(AlarmType::Nospace) => "NOSPACE",
            _ => "CORRUPT",
        };
        report.notes.push(format!(
            "member {:x} has raised the alarm {name}; remove its cause, then run etcdctl alarm disarm",
            alarm.member_id
        ));
    }
    Ok(())
}

/// Checks that the WAL and the data file belong together, and that the WAL has every entry that the data file hasn't
/// applied yet.
fn check_fits_wal(
    files: &Files,
    log: &Log,
    db: &Db,
    applied: LogIndex,
    term: Term,
    report: &mut Report,
) -> Result<(), String> {
    let disk = &*files.disk;
    let dir = &*files.wal_dir;
    let path = files.db.display();
    let newest = log.snapshots.last().cloned().unwrap_or_default();
    let last = log.summary.last_index.max(newest.index);
    if applied > last {
        return Err(format!(
            "the WAL in {} ends at entry {last}, but {path} has entries up to {applied}; bring back the missing segments, or \
             {REPAIR}",
            dir.display()
        ));
    }
    let before = wal::snapshot_record_before(disk, dir, applied)
        .map_err(|error| problem(&error, error.is_damage()))?;
    let Some(before) = before else {
        let received = snapfile::db_path(&files.snap_dir, newest.index);
        if newest.index > applied && received.exists() {
            report.notes.push(format!(
                "{} was received from the leader; the next start installs it",
                received.display()
            ));
            return check_received(files, &received);
        }
        return Err(format!(
            "the WAL in {} lacks entries after {applied}, where {path} ends, or a restore lies between the two; bring back the \
             right files, or {REPAIR}",
            dir.display()
        ));
    };
    let rows = schema::members(&db.snapshot()).map_err(|error| error.to_string())?;
    let members: Vec<MemberId> = rows.iter().map(|row| row.id).collect();
    let entries = wal::read(disk, dir, &before)
        .map_err(|error| error.to_string())?
        .entries;
    if applied > LogIndex::ZERO && wal::has_other_members(&before, &entries, &members) {
        return Err(format!(
            "{path} belongs to another cluster than the WAL in {}; bring the right files together, or {REPAIR}",
            dir.display()
        ));
    }
    if newest.index > applied {
        report.notes.push(format!(
            "{path} is older than the newest snapshot, at entry {}; the next start reads the missing entries from the WAL",
            newest.index
        ));
    }
    match term_of(files, applied).map_err(|error| error.to_string())? {
        Some(found) if term != Term::ZERO && found != term => Err(format!(
            "entry {applied} has term {found} in the WAL and term {term} in {path}, so they belong to different members; \
             bring the right files together, or {REPAIR}"
        )),
        _ => Ok(()),
    }
}

/// Checks the pages of a data file that was received from the leader as a snapshot.
fn check_received(files: &Files, path: &Path) -> Result<(), String> {
    let db = open_read_only(files, path).map_err(|error| error.to_string())?;
    match db.check().first() {
        Some(first) => Err(format!(
            "{} is damaged, first at {first}; {REPAIR}",
            path.display()
        )),
        None => Ok(()),
    }
}

/// The term of an entry in the WAL. If another entry or a snapshot has overwritten it, the last record counts.
fn term_of(files: &Files, index: LogIndex) -> Result<Option<Term>, wal::Error> {
    let mut records = Records::open_from(&*files.disk, &files.wal_dir, index)?;
    let mut term = None;
    while let Some(located) = records.next()? {
        match located.record()? {
            Record::Entry(entry) if entry.index == index => term = Some(entry.term),
            Record::Snapshot(snapshot) if snapshot.index == index => term = Some(snapshot.term),
            _ => {}
        }
    }
    Ok(term)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use bbolt::raw::{PageKind, RawFile, RawMeta};
    use disk::Open;
    use types::LeaseId;
    use wal::{Entry, EntryKind, HardState, Wal};

    use super::*;

    /// Creates a member's files, with five entries in the WAL, of which the data file has applied three.
    fn create(dir: &Path, term: u64) -> Files {
        let disk = RealDisk::shared();
        let snap_dir = dir.join("member/snap");
        fs::create_dir_all(&snap_dir).unwrap();
        let files = Files {
            disk: disk.clone(),
            db: snap_dir.join("db"),
            snap_dir,
            wal_dir: dir.join("member/wal"),
        };
        let metadata = Metadata {
            node_id: Some(7),
            cluster_id: Some(8),
        };
        let mut wal = Wal::create(&disk, &files.wal_dir, &metadata.encode_to_vec()).unwrap();
        let entry = |index| Entry {
            kind: EntryKind::Normal,
            term: Term(term),
            index: LogIndex(index),
            data: vec![b'x'; 1000].into(),
        };
        let state = HardState {
            term: Term(term),
            vote: MemberId(7),
            commit: LogIndex(5),
        };
        wal.save(Some(&state), &(1..=5).map(entry).collect::<Vec<_>>())
            .unwrap();
        wal.close().unwrap();

        let db = Db::open(&disk, &files.db, Options::default()).unwrap();
        let (mut store, _) = Store::open(db, StoreOptions::default()).unwrap();
        for n in 0..500u32 {
            let mut txn = store.begin();
            txn.put(&n.to_be_bytes(), b"value", LeaseId(i64::from(n == 9)));
            txn.end();
        }
        schema::put_lease(
            store.backend(),
            &schema::Lease {
                id: LeaseId(1),
                ttl: 60,
                remaining_ttl: 0,
            },
        );
        store.set_consistent(LogIndex(3), Term(1));
        store.publish();
        let done = store.take_commit(true).unwrap().run();
        store.committed(done).unwrap();
        files
    }

    /// Overwrites the header of a page of this kind.
    fn damage_page(files: &Files, kind: PageKind) {
        let file = RawFile::open(&*files.disk, &files.db, Open::Write).unwrap();
        let (_, meta) = file.newest_meta().unwrap().unwrap();
        let is_wanted = |id: &u64| file.header(*id).is_ok_and(|header| header.kind == kind);
        // Search from the end, because the low pages date from the file's creation and have been freed since.
        let id = (4..meta.high_water).rev().find(is_wanted).unwrap();
        let mut bytes = fs::read(&files.db).unwrap();
        bytes[id as usize * file.page_size() + 10] ^= 1;
        fs::write(&files.db, bytes).unwrap();
    }

    fn segment(files: &Files) -> PathBuf {
        files.wal_dir.join("0000000000000000-0000000000000000.wal")
    }

    /// The offset of the first WAL record that holds an entry with this index.
    fn offset_of(files: &Files, index: u64) -> u64 {
        let mut records = Records::open(&*files.disk, &files.wal_dir).unwrap();
        loop {
            let located = records.next().unwrap().unwrap();
            if matches!(located.record(), Ok(Record::Entry(entry)) if entry.index == LogIndex(index)) {
                return located.offset;
            }
        }
    }

    fn cut(files: &Files, offset: u64) {
        let file = files.disk.open(&segment(files), Open::Write).unwrap();
        file.set_len(offset).unwrap();
    }

    /// Applies `damage` to a member's files, and asserts that the check reports a problem containing `expected`. If
    /// `expected` is empty, the check must find no problems.
    fn check(damage: impl FnOnce(&Files), expected: &str) {
        let dir = tempfile::tempdir().unwrap();
        let files = create(dir.path(), 1);
        damage(&files);
        let content = |path: &Path| fs::read(path).unwrap_or_default();
        let before = (content(&files.db), content(&segment(&files)));
        let report = examine(Path::new("dir"), &files, &mut |_, _| ()).unwrap();
        assert_eq!(before, (content(&files.db), content(&segment(&files))));
        match expected {
            "" => assert_eq!(report.problems, Vec::<String>::new()),
            text => {
                let problems = report.problems.join("\n");
                assert!(problems.contains(text), "{text}: {problems}");
            }
        }
    }

    #[test]
    fn a_sound_member_has_no_problems() {
        check(|_| (), "");
    }

    #[test]
    fn a_wal_that_a_join_has_left_in_another_directory_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = create(dir.path(), 1);
        let default_dir = std::mem::replace(&mut files.wal_dir, dir.path().join("wal"));
        fs::rename(&default_dir, &files.wal_dir).unwrap();
        fs::create_dir(&default_dir).unwrap();
        fs::write(default_dir.join(wal::JOIN_MARKER), "").unwrap();
        fs::remove_file(&files.db).unwrap();
        let problems = examine(Path::new("dir"), &files, &mut |_, _| ())
            .unwrap()
            .problems
            .join("\n");
        assert!(problems.contains("has run without --wal-dir"), "{problems}");
    }

    #[test]
    fn damage_of_the_data_file_is_reported() {
        check(
            |files| damage_page(files, PageKind::Leaf),
            "is damaged, first at page",
        );
        check(
            |files| damage_page(files, PageKind::Branch),
            "is damaged, first at page",
        );
        // The WAL is complete, so the next start can create the data file again.
        check(|files| fs::remove_file(&files.db).unwrap(), "");
        let remove_both = |files: &Files| {
            fs::remove_file(&files.db).unwrap();
            fs::remove_dir_all(&files.wal_dir).unwrap();
        };
        check(remove_both, "data file");
        let shorten = |files: &Files| {
            let bytes = fs::read(&files.db).unwrap();
            fs::write(&files.db, &bytes[..20_000]).unwrap();
        };
        check(shorten, "cut short");
        let overwrite_metas = |files: &Files| {
            let mut bytes = fs::read(&files.db).unwrap();
            bytes[..8192].fill(0);
            fs::write(&files.db, bytes).unwrap();
        };
        check(overwrite_metas, "neither meta page is valid");
        let name_missing_freelist = |files: &Files| {
            let file = RawFile::open(&*files.disk, &files.db, Open::Write).unwrap();
            for id in 0..2 {
                let mut meta: RawMeta = file.meta(id).unwrap();
                meta.freelist = meta.root;
                meta.checksum = meta.sum();
                file.write_meta(id, &meta).unwrap();
            }
        };
        check(name_missing_freelist, "it is not the freelist");
    }

    #[test]
    fn damage_of_the_wal_is_reported() {
        check(|files| cut(files, offset_of(files, 3)), "ends at entry 2");
        // A torn write at the end of the WAL is fine, as long as the data file hasn't applied that entry.
        check(|files| cut(files, offset_of(files, 5) + 600), "");
        check(
            |files| fs::remove_dir_all(&files.wal_dir).unwrap(),
            "there is no WAL",
        );
        let flip = |files: &Files| {
            let offset = offset_of(files, 2) + 100;
            let file = files.disk.open(&segment(files), Open::Write).unwrap();
            file.write_at(b"y", offset).unwrap();
        };
        check(flip, "checksum mismatch");
        let replace = |files: &Files| {
            let other = tempfile::tempdir().unwrap();
            let other = create(other.path(), 2);
            fs::copy(segment(&other), segment(files)).unwrap();
        };
        check(replace, "different members");
    }

    /// That happens to a former leader that receives a snapshot, or a copy for its repair.
    #[test]
    fn a_snapshot_may_replace_an_entry_of_an_older_term() {
        let install = |files: &Files| {
            let (index, term) = (LogIndex(5), Term(2));
            let (mut wal, _) = Wal::open(&files.disk, &files.wal_dir, &Default::default()).unwrap();
            let record = wal::SnapshotRecord {
                index,
                term,
                conf_state: Some(Default::default()),
            };
            wal.save_snapshot_record(&record).unwrap();
            wal.close().unwrap();
            let db = Db::open(&files.disk, &files.db, Options::default()).unwrap();
            let (mut store, _) = Store::open(db, StoreOptions::default()).unwrap();
            store.set_consistent(index, term);
            store.publish();
            let done = store.take_commit(true).unwrap().run();
            store.committed(done).unwrap();
        };
        check(install, "");
    }

    #[test]
    fn damage_of_a_snapshot_file_is_reported() {
        let write = |files: &Files| fs::write(files.snap_dir.join("1-1.snap"), "x").unwrap();
        check(write, "not a valid snapshot file");
    }

    #[test]
    fn a_key_without_its_lease_is_reported() {
        let remove = |files: &Files| {
            let db = Db::open(&files.disk, &files.db, Options::default()).unwrap();
            let mut batch = bbolt::Batch::new();
            batch.delete(b"lease", 1i64.to_be_bytes().to_vec().into());
            db.commit(&batch).unwrap();
        };
        check(remove, "a lease that does not exist");
    }

    #[test]
    fn the_files_of_a_running_member_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let files = create(dir.path(), 1);
        let _held = Db::open(&files.disk, &files.db, Options::default()).unwrap();
        let refused = examine(Path::new("dir"), &files, &mut |_, _| ()).err().unwrap();
        assert!(matches!(refused, Error::Running(_)), "{refused:?}");
    }
}
