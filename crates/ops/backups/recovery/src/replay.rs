//! Brings the replacement for a damaged data file up to date, and checks the result against that file.
//!
//! A log doesn't always give the same result twice. Releases of etcd disagree on a few kinds of request, `--max-learners`
//! may have changed, and `--force-new-cluster` can raise the revision without an entry. So we replay the WAL before we
//! touch the damaged file, instead of leaving that to the next start, and compare the result with all that is left of it.
//! A copy that needs no replay is compared too, because the member that it comes from may have skipped writes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;

use api::raftpb::ConfChange;
use backup::{Replayer, Rules};
use bbolt::{Snapshot, Wait};
use mvcc::{RevKey, schema};
use prost::Message;
use state_machine::sum_buckets;
use types::{LogIndex, MemberId, Revision, Term};
use wal::{CommittedReader, Entry, EntryKind, SnapshotRecord};

use crate::error::Error;
use crate::exchange::Directories;

const BATCH_BYTES: usize = 4 << 20;
const BATCH_ENTRIES: usize = 1000;
const SHRINK_STEP_PAGES: u64 = 4096;

/// What a damaged data file says about the result of its log. A field is `None` if its page can't be read.
#[derive(Clone, Debug, Default)]
struct Expected {
    /// The last entry in the file.
    applied: Option<LogIndex>,
    revision: Option<Revision>,
    /// Every member that the cluster has ever accepted.
    accepted: Option<BTreeSet<MemberId>>,
}

/// The last entry in a damaged data file, if that can be read.
pub(crate) fn applied_in(rows: &Snapshot) -> Option<LogIndex> {
    schema::consistent_index(rows).ok().map(|(index, _)| index)
}

impl Expected {
    fn of(rows: &Snapshot) -> Expected {
        let Some(applied) = applied_in(rows) else {
            return Expected::default();
        };
        let members = schema::members(rows).ok().zip(schema::removed_members(rows).ok());
        Expected {
            applied: Some(applied),
            revision: aside::revision_of(rows).ok().map(|found| found.max(Revision(1))),
            accepted: members.map(|(now, removed)| now.iter().map(|it| it.id).chain(removed).collect()),
        }
    }

    /// Checks the revision of a copy, which may only be higher if the copy has applied more entries.
    fn check_revision(&self, revision: Revision, is_ahead: bool) -> Result<(), Error> {
        match self.revision {
            Some(wanted) if revision < wanted || (revision > wanted && !is_ahead) => {
                Err(Error::Contradiction(format!(
                    "it leads to revision {revision}, but the damaged file has {wanted}"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Whether the cluster has accepted the member that `entry` is about, if we can tell.
    fn has_accepted(&self, entry: &Entry) -> Option<bool> {
        if entry.kind != EntryKind::ConfChange || entry.index > self.applied? {
            return None;
        }
        let accepted = self.accepted.as_ref()?;
        let change = ConfChange::decode(entry.data.clone()).ok()?;
        Some(accepted.contains(&MemberId(change.node_id())))
    }
}

/// The part of a WAL that a start would read.
pub(crate) struct Log {
    pub snapshot: SnapshotRecord,
    pub commit: LogIndex,
    entries: Vec<(LogIndex, Term)>,
}

impl Log {
    pub fn read(dirs: &Directories) -> Result<Log, Error> {
        let disk = &*dirs.disk;
        let dir = dirs.wal_dir();
        let (mut records, _) = wal::valid_snapshot_records(disk, &dir)?;
        let snapshot = records.pop().unwrap_or_default();
        let log = wal::read(disk, &dir, &snapshot)?;
        Ok(Log {
            snapshot,
            commit: log.hard_state.commit,
            entries: log
                .entries
                .iter()
                .map(|entry| (entry.index, entry.term))
                .collect(),
        })
    }

    /// Stands in for the WAL of a running member, which may be large or damaged. Its data file ends with the entry `applied`.
    pub fn running(applied: (LogIndex, Term), committed: (LogIndex, Term)) -> Log {
        Log {
            snapshot: SnapshotRecord {
                index: applied.0,
                term: applied.1,
                conf_state: None,
            },
            commit: committed.0,
            entries: vec![committed],
        }
    }

    /// The last entry up to `index`, or else the snapshot.
    pub fn last_up_to(&self, index: LogIndex) -> (LogIndex, Term) {
        let entry = self.entries.iter().rfind(|entry| entry.0 <= index);
        entry.map_or((self.snapshot.index, self.snapshot.term), |entry| *entry)
    }
}

/// Applies `entries` to the data file at `path`, without checking the result.
pub(crate) fn apply_all(path: &Path, rules: Rules, entries: &[Entry]) -> Result<(), backup::Error> {
    let mut replayer = Replayer::open(path, rules)?;
    for batch in entries.chunks(BATCH_ENTRIES) {
        replayer.apply(batch)?;
    }
    replayer.finish()
}

/// Applies the entries that the damaged file had to the copy at `path`, which ends with the entry `end`. For an `end` of
/// zero, the file must not exist yet. The copy must have the WAL's history, and is synced afterwards.
/// [`Rules::learners_max`] only applies if the damaged file doesn't say which learners were accepted.
///
/// Returns an entry that may have had another outcome in the cluster, if the damaged file can't tell.
///
/// # Errors
/// [`Error::Replay`] if the WAL lacks an entry, and [`Error::Contradiction`] if the result differs from `damaged`.
/// The copy may have some of the entries after any error.
pub(crate) fn catch_up(
    dirs: &Directories,
    log: &Log,
    damaged: Option<&Snapshot>,
    path: &Path,
    end: LogIndex,
    rules: Rules,
) -> Result<Option<LogIndex>, Error> {
    let expected = damaged.map(Expected::of).unwrap_or_default();
    let last = log.last_up_to(expected.applied.unwrap_or(log.commit));
    let (last_index, _) = last;
    if end >= last_index && end > LogIndex::ZERO {
        // The copy needs no replay, so we only compare it.
        if let Some(damaged) = damaged
            && let Some(applied) = expected.applied
            && applied <= end
        {
            let copy = dirs.open_read_only(path)?.snapshot();
            let is_ahead = applied < end;
            expected.check_revision(aside::revision_of(&copy)?.max(Revision(1)), is_ahead)?;
            if damaged.has_checksums() {
                compare(&copy, damaged, is_ahead)?;
            }
        }
        return Ok(None);
    }
    let mut replayer = Replayer::open_on(&dirs.disk, path, rules).map_err(Error::Replay)?;
    if end >= last_index {
        // There are no entries yet, so the new, empty file is the result.
        return replayer.finish().map(|()| None).map_err(Error::Replay);
    }
    let mut reader = CommittedReader::new(dirs.disk.clone(), dirs.wal_dir());
    let Some(entries) = reader.read(end + 1, last)? else {
        let text = format!("the WAL doesn't continue after entry {end}");
        return Err(Error::Replay(backup::Error::Replay(text)));
    };
    let mut uncertain = replay(&mut replayer, entries, last_index, &expected, rules)?;
    if let Some(damaged) = damaged
        && expected.applied == Some(last_index)
    {
        let (_, _, revision) = replayer.position();
        expected.check_revision(revision, false)?;
        // Without checksums, a row that differs is more likely to be damaged itself.
        if damaged.has_checksums() || !uncertain.requests.is_empty() {
            let replayed = replayer.flush().map_err(Error::Replay)?;
            let unreadable = compare(&replayed, damaged, false)?;
            // Wherever the damaged file is readable, it has just confirmed the outcome.
            uncertain
                .requests
                .retain(|revision, _| unreadable.iter().any(|range| range.contains(revision)));
        }
    }
    replayer.finish().map_err(Error::Replay)?;
    Ok(uncertain.requests.into_values().next().or(uncertain.learner))
}

/// Defragments the copy at `path` until it is no larger than `bytes_max`, or can't get any smaller. A log doesn't record
/// defragmentations, so a replay leaves the file at its peak size, which may well exceed the quota.
pub(crate) fn shrink(dirs: &Directories, path: &Path, bytes_max: u64) -> Result<(), Error> {
    if dirs.open_read_only(path)?.size() <= bytes_max {
        return Ok(());
    }
    let db = bbolt::Db::open(&dirs.disk, path, bbolt::Options::default())?;
    let mut shrink = bbolt::Shrink::new(&db);
    while db.size() > bytes_max && !shrink.is_done() {
        match shrink.step(SHRINK_STEP_PAGES) {
            Err(error) if error.is_out_of_space() => break,
            result => result?,
        }
    }
    Ok(())
}

/// The replayed entries that may have had another outcome in the cluster.
struct Uncertain {
    /// The first such request at each revision.
    requests: BTreeMap<Revision, LogIndex>,
    /// The first refused learner about which the damaged file says nothing.
    learner: Option<LogIndex>,
}

/// Applies `entries`, which end with the entry `last`.
fn replay(
    replayer: &mut Replayer,
    entries: impl Iterator<Item = Result<Entry, wal::Error>>,
    last: LogIndex,
    expected: &Expected,
    rules: Rules,
) -> Result<Uncertain, Error> {
    let mut uncertain = Uncertain {
        // This first call turns the collection on.
        requests: replayer.collect_doubts().requests,
        learner: None,
    };
    let mut batch = Vec::new();
    let mut bytes = 0;
    for entry in entries {
        let entry = entry?;
        let is_accepted = expected.has_accepted(&entry);
        bytes += entry.data.len() + size_of::<Entry>();
        // Each membership change needs its own rules, so a batch can't have two.
        let ends_batch = entry.kind == EntryKind::ConfChange || bytes >= BATCH_BYTES || entry.index >= last;
        batch.push(entry);
        if !ends_batch {
            continue;
        }
        // If we know what the cluster has decided, choose a limit that forces the same decision.
        let learners_max = match is_accepted {
            Some(true) => usize::MAX,
            Some(false) => 0,
            None => rules.learners_max,
        };
        replayer.set_rules(Rules {
            learners_max,
            ..rules
        });
        replayer.apply(&batch).map_err(Error::Replay)?;
        batch.clear();
        bytes = 0;

        let found = replayer.collect_doubts();
        if is_accepted.is_none() {
            uncertain.learner = uncertain.learner.or(found.learner);
        }
        for (revision, index) in found.requests {
            uncertain.requests.entry(revision).or_insert(index);
        }
    }
    Ok(uncertain)
}

/// Checks a copy against all that can still be read in the damaged file. A copy that `is_ahead` has applied more entries, so
/// only the history of its keys can be compared. Returns the revisions for which the damaged file doesn't show which write
/// came next.
fn compare(copy: &Snapshot, damaged: &Snapshot, is_ahead: bool) -> Result<Vec<Range<Revision>>, Error> {
    if !is_ahead {
        compare_buckets(copy, damaged)?;
    }
    compare_keys(copy, damaged, is_ahead)
}

fn compare_buckets(copy: &Snapshot, damaged: &Snapshot) -> Result<(), Error> {
    for ((bucket, wanted), (_, found)) in sum_buckets(damaged).into_iter().zip(sum_buckets(copy)) {
        if wanted.is_some() && found != wanted {
            return Err(Error::Contradiction(format!(
                "it differs from the damaged file in the bucket {bucket}"
            )));
        }
    }
    Ok(())
}

/// Walks through the revisions of both files in order. See [`compare`].
fn compare_keys(copy: &Snapshot, damaged: &Snapshot, is_ahead: bool) -> Result<Vec<Range<Revision>>, Error> {
    let cursor = |rows: &Snapshot| rows.cursor(schema::KEY.as_bytes(), Wait::Block);
    let copy_compactions = schema::compactions(copy)?;
    let damaged_compactions = schema::compactions(damaged)?;
    // Only a compaction explains why a row is in just one of the files: either that file hasn't finished it, or the row is a
    // tombstone, which some releases keep.
    let is_left_over = |key: RevKey, is_in_copy: bool| {
        let (finished, scheduled) = match is_in_copy {
            true => (copy_compactions.finished, damaged_compactions.scheduled),
            false => (
                damaged_compactions.finished,
                damaged_compactions.scheduled.max(copy_compactions.scheduled),
            ),
        };
        let Some(scheduled) = scheduled else {
            return false;
        };
        let is_unfinished = finished.is_none_or(|finished| finished < scheduled);
        key.rev.main <= scheduled && (key.tombstone || is_unfinished)
    };
    let mut copy_cursor = cursor(copy)?;
    let mut damaged_cursor = cursor(damaged).ok();
    let mut copy_row = copy_cursor.first()?;
    // All rows with smaller names have been compared or skipped.
    let mut from = Vec::new();
    // The last revision on which both files agree, and whether we have skipped anything since.
    let mut confirmed = Revision::ZERO;
    let mut has_skipped = false;
    let mut unreadable = Vec::new();
    loop {
        // Each step is a new search, because a cursor can't go on after a damaged page.
        let damaged_row = match damaged_cursor.as_mut().map(|cursor| cursor.seek(&from)) {
            Some(Ok(None)) => None,
            Some(Ok(Some((name, value)))) if name >= from => Some((name, value)),
            // The page is unreadable or out of order. The copy's rows show us where to try next.
            _ => {
                has_skipped = true;
                let Some((name, _)) = &copy_row else { break };
                if from < *name {
                    from = name.to_vec();
                } else {
                    from = successor(name);
                    copy_row = copy_cursor.next()?;
                }
                continue;
            }
        };
        if damaged_row.is_none() && is_ahead {
            break;
        }
        let Some((name, _)) = copy_row.iter().chain(&damaged_row).min().cloned() else {
            break;
        };
        let key = RevKey::decode(&name)?;
        let is_in_copy = copy_row.as_ref().is_some_and(|(found, _)| *found == name);
        let is_in_damaged = damaged_row.as_ref().is_some_and(|(found, _)| *found == name);
        if copy_row == damaged_row {
            if has_skipped {
                unreadable.push(confirmed..key.rev.main);
            }
            has_skipped = false;
            confirmed = key.rev.main;
        } else if (is_in_copy && is_in_damaged) || !is_left_over(key, is_in_copy) {
            return Err(Error::Contradiction(format!(
                "it differs from the damaged file at revision {}",
                key.rev.main
            )));
        }
        from = successor(&name);
        if is_in_copy {
            copy_row = copy_cursor.next()?;
        }
    }
    if has_skipped {
        unreadable.push(confirmed..Revision::MAX);
    }
    Ok(unreadable)
}

/// The smallest row name after `name`.
fn successor(name: &[u8]) -> Vec<u8> {
    [name, &[0]].concat()
}

#[cfg(test)]
mod tests {
    use api::authpb;
    use api::etcdserverpb::{self as pb, request_op::Request};
    use disk::mem::{CrashMode, MemDisk};

    use super::*;

    /// Writes a WAL and its data file. A capital letter is a put of a value that fills a page, and a small one is the same
    /// put in a transaction that reads a future revision. A digit compacts up to that revision, `+` grants a lease,
    /// and `-` is a checkpoint of that lease.
    fn member(disk: &MemDisk, writes: &str) -> Directories {
        let dirs = Directories {
            disk: disk.shared(),
            data: "/data".into(),
            wal: None,
        };
        dirs.create(&disk::parent(&dirs.data_file())).unwrap();
        let entries = Vec::from_iter((1..).zip(writes.bytes()).map(|(index, letter)| {
            let put = pb::PutRequest {
                key: "key".into(),
                value: vec![letter; 3000].into(),
                ..Default::default()
            };
            let read = pb::RangeRequest {
                revision: 1000,
                ..Default::default()
            };
            let mut request = pb::InternalRaftRequest::default();
            if letter.is_ascii_uppercase() {
                request.put = Some(put);
            } else if letter == b'+' {
                request.lease_grant = Some(pb::LeaseGrantRequest { id: 1, ttl: 900 });
            } else if letter == b'-' {
                let checkpoints = vec![pb::LeaseCheckpoint {
                    id: 1,
                    remaining_ttl: 600,
                }];
                request.lease_checkpoint = Some(pb::LeaseCheckpointRequest { checkpoints });
            } else if letter.is_ascii_digit() {
                request.compaction.get_or_insert_default().revision = (letter - b'0').into();
            } else {
                let ops = [Request::RequestPut(put), Request::RequestRange(read)];
                request.txn.get_or_insert_default().success =
                    ops.map(|op| pb::RequestOp { request: Some(op) }).into();
            }
            request.id = index;
            Entry {
                index: LogIndex(index),
                term: Term(2),
                kind: EntryKind::Normal,
                data: request.encode_to_vec().into(),
            }
        }));
        let mut wal = wal::Wal::create(&dirs.disk, &dirs.wal_dir(), &[]).unwrap();
        wal.save(None, &entries).unwrap();
        let mut replayer = Replayer::open_on(&dirs.disk, &dirs.data_file(), Rules::default()).unwrap();
        replayer.apply(&entries).unwrap();
        replayer.finish().unwrap();
        dirs
    }

    fn damaged_file(writes: &str, damaged: u8) -> Snapshot {
        let dirs = member(&MemDisk::new(), writes);
        let file = dirs.disk.open(&dirs.data_file(), disk::Open::Write).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(&mut bytes, 0).unwrap();
        let at = bytes.windows(100).position(|it| it == [damaged; 100]).unwrap();
        file.write_at(b"?", at as u64).unwrap();
        dirs.open_read_only(&dirs.data_file()).unwrap().snapshot()
    }

    #[test]
    fn a_copy_that_needs_no_replay_must_agree_too() {
        // Each row has the writes in the damaged file, the damaged one, the writes in the copy, and the outcome.
        for (stored, damaged, copied, expected) in [
            ("ABCDEFGHIJKL", b'F', "ABCDEFGHIJKL", "Ok(None)"),
            ("ABCDEFGHIJKL", b'F', "ABCDEFGHIJKLMN", "Ok(None)"),
            ("ABCDEFGHIJKL", b'L', "ABCDEFGHIJKLMN", "Ok(None)"),
            ("ABCDEFGHIJKL", b'F', "ABCDEFGHIJKL9M", "Ok(None)"),
            ("ABCD3EFGHIJKL", b'H', "ABCD3EFGHIJKL6", "Ok(None)"),
            ("ABCDEFGHIJKL", b'F', "ABCDEFGHIJkl", "leads to revision 11"),
            ("ABCDEFGHIJKL", b'F', "ABCDEFGHIJklM", "leads to revision 12"),
            ("ABCDEFGHIJKl", b'F', "ABCDEFGHIJKL", "leads to revision 13"),
            ("ABCDEFGHIJKL", b'F', "ABCDEFGHIJklMNO", "at revision 12"),
            ("ABCDEFGHIJKL", b'L', "AbCDEFGHIJKLM5", "at revision 5"),
            ("ABCDEFGHIJKL", b'L', "AXCDEFGHIJKL", "at revision 3"),
        ] {
            let dirs = member(&MemDisk::new(), copied);
            let rows = damaged_file(stored, damaged);
            let log = Log::read(&dirs).unwrap();
            let end = LogIndex(copied.len() as u64);
            let outcome = catch_up(&dirs, &log, Some(&rows), &dirs.data_file(), end, Rules::default());
            assert!(
                format!("{outcome:?}").contains(expected),
                "{stored} {copied}: {outcome:?}"
            );
        }
    }

    #[test]
    fn a_replay_must_agree_with_all_that_is_left_of_the_damaged_file() {
        // Each row has the writes in the WAL, those in the data file, the damaged one, and the outcome.
        for (logged, stored, damaged, expected) in [
            ("ABCDEFGHIJKL", "ABCDEFGHIJKL", b'F', "Ok(None)"),
            ("ABCDEFGHIJKL", "ABCDEFGHIJKL", b'L', "Ok(None)"),
            (
                "ABCDEFGHIJKL",
                "ABCDEFGHIJKX",
                b'A',
                "differs from the damaged file at revision 13",
            ),
            (
                "ABCDEFGHIJKL",
                "AXCDEFGHIJKL",
                b'L',
                "differs from the damaged file at revision 3",
            ),
            ("AbCDEFGHIJKL", "ABCDEFGHIJKL", b'G', "leads to revision 12"),
            (
                "AbCDEFGHIJKL",
                "ABCDEFGHIJKL",
                b'L',
                "differs from the damaged file at revision 3",
            ),
            ("AbCDEFGHIJKL", "AbCDEFGHIJKL", b'L', "Ok(None)"),
            ("ABCDEfGHIJKL", "ABCDEFgHIJKL", b'F', "Ok(Some(6))"),
            ("ABCDEFGHIJKl", "ABCDEFGHIJKL", b'L', "Ok(Some(12))"),
        ] {
            let dirs = member(&MemDisk::new(), logged);
            let rows = damaged_file(stored, damaged);
            let log = Log::read(&dirs).unwrap();
            let path = dirs.data.join("copy");
            let outcome = format!(
                "{:?}",
                catch_up(&dirs, &log, Some(&rows), &path, LogIndex::ZERO, Rules::default())
            );
            assert!(outcome.contains(expected), "{logged} {stored}: {outcome}");
        }
    }

    #[test]
    fn a_copy_must_have_the_same_users_roles_and_leases() {
        let user = |role: &str, password: &'static str| {
            let user = authpb::User {
                password: password.into(),
                roles: vec![role.into()],
                ..Default::default()
            };
            user.encode_to_vec()
        };
        let role = |keys: [&'static str; 2]| {
            let mut role = authpb::Role::default();
            role.key_permission.extend(keys.map(|key| authpb::Permission {
                key: key.into(),
                ..Default::default()
            }));
            role.encode_to_vec()
        };
        // The protobuf of lease 1, with a TTL below 128 seconds.
        let lease = |ttl| vec![8, 1, 16, ttl];
        let lease_name = 1u64.to_be_bytes();
        // Each row has a bucket, a name, the values in the damaged file and in the copy, and whether they count as equal.
        for (bucket, name, stored, copied, is_same) in [
            (
                schema::AUTH_USERS,
                &b"u"[..],
                user("a", "x"),
                user("a", "y"),
                true,
            ),
            (schema::AUTH_USERS, b"u", user("a", "x"), user("b", "x"), false),
            (schema::AUTH_ROLES, b"r", role(["a", "b"]), role(["b", "a"]), true),
            (
                schema::AUTH_ROLES,
                b"r",
                role(["a", "b"]),
                role(["a", "c"]),
                false,
            ),
            (schema::AUTH, b"authEnabled", vec![1], vec![0], false),
            (schema::LEASE, &lease_name, lease(1), lease(2), true),
            (schema::LEASE, &lease_name, lease(100), lease(101), false),
        ] {
            let [damaged, copy] = [stored, copied].map(|value| {
                let dirs = member(&MemDisk::new(), "ABC");
                let db = bbolt::Db::open(&dirs.disk, &dirs.data_file(), Default::default()).unwrap();
                let mut batch = bbolt::Batch::new();
                batch.put(bucket.as_bytes(), name.to_vec().into(), value.into());
                db.commit(&batch).unwrap();
                db.snapshot()
            });
            match compare(&copy, &damaged, false) {
                Ok(_) => assert!(is_same, "{bucket}"),
                Err(error) => assert!(!is_same && error.to_string().ends_with(bucket), "{error}"),
            }
        }
    }

    #[test]
    fn a_replayed_copy_survives_a_power_failure() {
        let disk = MemDisk::new();
        let mut dirs = member(&disk, "ABC");
        let rows = crate::local::open(&dirs, &dirs.data_file())
            .unwrap()
            .unwrap()
            .snapshot();
        let log = Log::read(&dirs).unwrap();
        let path = dirs.data.join("copy");
        catch_up(&dirs, &log, Some(&rows), &path, LogIndex::ZERO, Rules::default()).unwrap();
        disk::sync_parent(&*dirs.disk, &path).unwrap();
        dirs.disk = disk.crash(0, CrashMode::LoseUnsynced).shared();
        assert_eq!(dirs.end_if_intact(&path), Some((LogIndex(3), Term(2))));
    }

    /// A checkpoint that is stored, but not cleared by the next renewal, would end the lease early.
    #[test]
    fn a_replay_stores_lease_checkpoints_if_the_member_does() {
        for (checkpoint_persist, remaining) in [(false, 0), (true, 600)] {
            let dirs = member(&MemDisk::new(), "+-");
            let (path, last) = (dirs.data.join("copy"), (LogIndex(2), Term(2)));
            let rules = Rules {
                checkpoint_persist,
                ..Rules::default()
            };
            catch_up(
                &dirs,
                &Log::running(last, last),
                None,
                &path,
                LogIndex::ZERO,
                rules,
            )
            .unwrap();
            let leases = schema::leases(&dirs.open_read_only(&path).unwrap().snapshot()).unwrap();
            assert_eq!(leases[0].remaining_ttl, remaining);
        }
    }

    #[test]
    fn a_replay_does_not_take_the_last_of_the_disk() {
        for (free_bytes, fits) in [(1 << 20, true), (90_000, false)] {
            let disk = MemDisk::new();
            let dirs = member(&disk, "ABCDEFGHIJKLMNOPQRSTUVWXYZ");
            let mut log = Log::read(&dirs).unwrap();
            log.commit = LogIndex(26);
            disk.set_space(Some(disk.used_bytes() + free_bytes));
            match catch_up(
                &dirs,
                &log,
                None,
                &dirs.data.join("copy"),
                LogIndex::ZERO,
                Rules::default(),
            ) {
                Ok(_) => assert!(fits),
                Err(error) => assert!(!fits && error.to_string().contains("would stay free"), "{error}"),
            }
        }
    }

    #[test]
    fn a_power_failure_during_a_replay_leaves_the_copy_intact() {
        for seed in 0..200 {
            let disk = MemDisk::new();
            let mut dirs = member(&disk, "ABCDEFGHIJKL");
            let path = dirs.data.join("copy");
            let mut log = Log::read(&dirs).unwrap();
            log.commit = LogIndex(6);
            catch_up(&dirs, &log, None, &path, LogIndex::ZERO, Rules::default()).unwrap();
            disk::sync_parent(&*dirs.disk, &path).unwrap();
            log.commit = LogIndex(12);
            disk.stop_at(disk.steps() + seed % 20);
            drop(catch_up(&dirs, &log, None, &path, LogIndex(6), Rules::default()));
            dirs.disk = disk.crash(seed, CrashMode::Torn).shared();
            let end = dirs.end_if_intact(&path).map(|(index, _)| index.0);
            assert!(matches!(end, Some(6 | 12)), "seed {seed}: {end:?}");
        }
    }
}
