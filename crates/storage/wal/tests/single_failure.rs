//! Injects a single failure at each step of a long workload. No acknowledged data may be lost, and the WAL must keep
//! working, either straight away or after being reopened.

use std::collections::BTreeMap;
use std::path::Path;

use disk::Disk;
use disk::mem::{CrashMode, MemDisk};
use types::{LogIndex, MemberId, Term};
use wal::{Entry, Error, HardState, SpareJob, Wal, snapfile};

use crate::common::*;

const SEGMENT_BYTES: u64 = 2000;

fn snap_dir() -> &'static Path {
    Path::new("/data/snap")
}

/// The state that a member recovers from its WAL at startup.
#[derive(Clone, Debug, Default, PartialEq)]
struct Model {
    entries: BTreeMap<LogIndex, Entry>,
    /// The term, and the candidate that got the vote.
    vote: (Term, MemberId),
    /// Term and index of the newest snapshot.
    snapshot: (Term, LogIndex),
}

#[derive(Debug)]
enum Op {
    Save(HardState, Vec<Entry>),
    /// The member makes a snapshot at this term and index.
    LocalSnapshot(u64, u64),
    /// The member receives a snapshot from its leader.
    ReceivedSnapshot(u64, u64),
    Spare,
    Purge,
    Restart,
}

impl Op {
    /// The states that the WAL may be in if this operation is interrupted. The last is the state after it completes.
    fn outcomes(&self, before: &Model) -> Vec<Model> {
        let mut all = vec![before.clone()];
        let mut now = before.clone();
        match self {
            Op::Save(state, entries) => {
                for entry in entries {
                    now.entries.split_off(&entry.index);
                    now.entries.insert(entry.index, entry.clone());
                    all.push(now.clone());
                }
                now.vote = (state.term, state.vote);
            }
            Op::LocalSnapshot(term, index) => {
                now.snapshot = (Term(*term), LogIndex(*index));
                now.entries = now.entries.split_off(&LogIndex(index + 1));
            }
            Op::ReceivedSnapshot(term, index) => {
                now.snapshot = (Term(*term), LogIndex(*index));
                now.entries.clear();
            }
            Op::Spare | Op::Purge | Op::Restart => {}
        }
        all.push(now);
        all
    }
}

fn operations() -> Vec<Op> {
    let save = |term, commit, indexes: std::ops::Range<u64>, bytes: usize| {
        let entries = indexes.map(|index| entry(term, index, payload(index + term, bytes)));
        Op::Save(state(term, 1, commit), entries.collect())
    };
    vec![
        save(1, 0, 1..4, 100),
        save(1, 3, 4..5, 3000),
        Op::Spare,
        save(1, 4, 5..7, 900),
        // Only the commit index changes.
        save(1, 5, 7..7, 0),
        Op::LocalSnapshot(1, 4),
        save(2, 5, 6..8, 1500),
        Op::Purge,
        Op::Restart,
        save(2, 7, 8..12, 700),
        Op::ReceivedSnapshot(3, 20),
        save(3, 20, 21..23, 200),
        Op::Spare,
        save(3, 23, 23..25, 1200),
        Op::LocalSnapshot(3, 23),
        Op::Purge,
        save(4, 24, 24..27, 300),
        Op::Restart,
        save(4, 26, 27..28, 50),
    ]
}

fn empty_disk() -> MemDisk {
    let memory = memory();
    memory.create_dir_all(snap_dir()).unwrap();
    memory.settle();
    memory
}

/// Opens the WAL as a member does, reading the entries that follow the newest valid snapshot record. The snapshot file
/// for that record must exist.
fn open_newest(memory: &MemDisk) -> Result<(Wal, Model), Error> {
    let (records, _) = wal::valid_snapshot_records(memory, dir())?;
    let newest = records.last().cloned().unwrap_or_default();
    if newest.index > LogIndex::ZERO {
        let name = format!("{:016x}-{:016x}.snap", newest.term, newest.index);
        snapfile::read(memory, &snap_dir().join(name))?;
    }
    let (mut wal, found) = Wal::open(&memory.shared(), dir(), &newest)?;
    wal.set_segment_bytes(SEGMENT_BYTES);
    let entries = found.entries.into_iter().map(|entry| (entry.index, entry));
    let model = Model {
        entries: entries.collect(),
        vote: (found.hard_state.term, found.hard_state.vote),
        snapshot: (newest.term, newest.index),
    };
    Ok((wal, model))
}

struct Run<'a> {
    memory: &'a MemDisk,
    /// `None` while the WAL is closed or after a failure has made it unusable.
    wal: Option<Wal>,
    failures: usize,
    /// How many of the failures poisoned the WAL.
    poisoned: usize,
}

impl Run<'_> {
    fn attempt(&mut self, op: &Op) -> Result<(), Error> {
        let memory = self.memory;
        if let Op::Restart = op
            && let Some(wal) = self.wal.take()
        {
            wal.close()?;
        }
        if self.wal.is_none() {
            self.wal = Some(open_newest(memory)?.0);
        }
        let wal = self.wal.as_mut().unwrap();
        match op {
            Op::Save(state, entries) => {
                let saved = wal.save(Some(state), entries)?;
                // Failing to start a new segment counts as a failure, although the save itself succeeded.
                self.failures += usize::from(saved.cut_failed.is_some());
            }
            Op::LocalSnapshot(term, index) => {
                snapfile::write(memory, snap_dir(), &snapshot(*term, *index, "{}"))?;
                wal.save_snapshot_record(&snapshot_record(*term, *index))?;
                wal.release_to(LogIndex(*index));
            }
            Op::ReceivedSnapshot(term, index) => {
                snapfile::write(memory, snap_dir(), &snapshot(*term, *index, "{}"))?;
                wal.save_snapshot_record(&snapshot_record(*term, *index))?;
                wal.append(Some(&state(*term, 1, *index)), &[])?;
                wal.sync()?;
            }
            Op::Spare => {
                if let Some(job) = wal.spare_job() {
                    match SpareJob::run(job) {
                        Ok(spare) => wal.put_spare(spare),
                        Err(error) => {
                            wal.spare_failed();
                            return Err(error);
                        }
                    }
                }
            }
            Op::Purge => {
                wal::purge(memory, dir(), 2)?;
                snapfile::purge(memory, snap_dir(), 2)?;
            }
            Op::Restart => {}
        }
        Ok(())
    }
}

/// The snapshot, the vote, and the terms and indexes of the entries.
fn brief(model: &Model) -> String {
    let entries = model.entries.values().map(|entry| (entry.term, entry.index));
    let entries: Vec<(Term, LogIndex)> = entries.collect();
    format!("{:?} {:?} {entries:?}", model.snapshot, model.vote)
}

/// Simulates each kind of crash, and checks that the WAL then recovers to one of the `expected` states.
fn check_crashes(memory: &MemDisk, expected: &[Model], context: &str) {
    for mode in CrashMode::ALL {
        for seed in 0..3 {
            let after = memory.crash(seed, mode);
            let found = open_newest(&after).map(|(_, found)| found);
            let found = found.unwrap_or_else(|error| panic!("{context}, {mode:?} {seed}: {error}"));
            let is_expected = expected.iter().any(|model| {
                // Check the vote separately from the entries. When a member receives a snapshot, it writes the snapshot
                // record before the hard state, so a crash can leave the new snapshot with the old vote.
                (&model.entries, model.snapshot) == (&found.entries, found.snapshot)
                    && expected
                        .iter()
                        .any(|model| model.vote == found.vote || found.vote.0 == found.snapshot.0)
            });
            let expected = expected.iter().map(brief).collect::<Vec<_>>();
            assert!(
                is_expected,
                "{context}, {mode:?} {seed}: {:?} not in {expected:?}",
                brief(&found)
            );
        }
    }
}

/// Runs all operations, retrying any that fail. With `reopen`, the WAL is closed and reopened before each retry.
/// Returns the number of failures and how many of them poisoned the WAL.
fn run_all(memory: &MemDisk, reopen: bool, context: &str) -> (usize, usize) {
    let shared = memory.shared();
    let mut run = Run {
        memory,
        wal: None,
        failures: 0,
        poisoned: 0,
    };
    let created = Wal::create(&shared, dir(), b"metadata").or_else(|error| {
        run.failures += 1;
        run.poisoned += usize::from(error.is_poison());
        assert!(
            error.is_poison() || matches!(error, Error::Io { .. }),
            "{context}: {error}"
        );
        Wal::create(&shared, dir(), b"metadata")
    });
    let mut wal = created.unwrap_or_else(|error| panic!("{context}: {error}"));
    wal.set_segment_bytes(SEGMENT_BYTES);
    run.wal = Some(wal);
    let mut model = Model::default();
    for (number, op) in operations().iter().enumerate() {
        let mut attempts = 0;
        loop {
            let failures = run.failures;
            let mut outcomes = op.outcomes(&model);
            let context = format!("{context}, operation {number} ({attempts} failed)");
            let result = run.attempt(op);
            attempts += 1;
            assert!(attempts < 4, "{context}: {op:?} never works");
            match result {
                Ok(()) => {
                    model = outcomes.pop().unwrap();
                    if attempts > 1 || run.failures > failures {
                        check_crashes(memory, std::slice::from_ref(&model), &context);
                    }
                    break;
                }
                Err(error) => {
                    run.failures += 1;
                    run.poisoned += usize::from(error.is_poison());
                    check_crashes(memory, &outcomes, &context);
                    match &error {
                        Error::Io { .. } if !reopen => continue,
                        Error::Io { .. } | Error::Poisoned { .. } => {}
                        _ => panic!("{context}: {error}"),
                    }
                    if let Some(wal) = run.wal.take()
                        && !error.is_poison()
                    {
                        wal.close().unwrap_or_else(|error| panic!("{context}: {error}"));
                    }
                    let opened = open_newest(memory);
                    let (wal, found) = opened.unwrap_or_else(|error| panic!("{context}: {error}"));
                    let same =
                        |model: &&Model| (&model.entries, model.snapshot) == (&found.entries, found.snapshot);
                    let known = outcomes.iter().rev().find(same);
                    assert!(known.is_some(), "{context}: {:?}", brief(&found));
                    (run.wal, model) = (Some(wal), found);
                }
            }
        }
    }
    check_crashes(memory, std::slice::from_ref(&model), context);
    let last: Vec<u64> = model.entries.keys().map(|index| index.0).collect();
    assert_eq!(
        (model.snapshot, last),
        ((Term(3), LogIndex(23)), vec![24, 25, 26, 27]),
        "{context}"
    );
    (run.failures, run.poisoned)
}

#[test]
fn any_single_step_may_fail() {
    let whole = empty_disk();
    assert_eq!(run_all(&whole, false, "without a fault"), (0, 0));
    let first = empty_disk().steps() + 1;
    assert!(whole.steps() - first > 80, "{} steps", whole.steps());
    let mut failed = 0;
    for step in first..=whole.steps() {
        for errno in [libc::ENOSPC, libc::EIO, libc::EDQUOT] {
            for (halfway, reopen) in [(false, false), (false, true), (true, false), (true, true)] {
                // Skip writes that fail halfway because the disk is full, since crash.rs covers them.
                if halfway && errno != libc::EIO {
                    continue;
                }
                let memory = empty_disk();
                match halfway {
                    true => memory.fail_at(step, errno),
                    false => memory.refuse_at(step, errno),
                }
                let context = format!("step {step}, errno {errno}, halfway {halfway}, reopen {reopen}");
                failed += usize::from(run_all(&memory, reopen, &context).0 > 0);
            }
        }
    }
    assert!(failed > 500, "{failed} runs saw an error");
}

#[test]
fn opening_any_single_file_may_fail() {
    let whole = empty_disk();
    run_all(&whole, false, "without a fault");
    let first = empty_disk().opens() + 1;
    for nth in first..=whole.opens() {
        for errno in [libc::EMFILE, libc::ENFILE, libc::EIO] {
            for reopen in [false, true] {
                let memory = empty_disk();
                memory.fail_open(nth, errno);
                let context = format!("opening {nth}, errno {errno}, reopen {reopen}");
                // Running out of file descriptors must not poison the WAL, because each operation opens its files
                // before it syncs anything.
                assert_eq!(run_all(&memory, reopen, &context), (1, 0), "{context}");
            }
        }
    }
}

/// A crash while joining must leave either the join marker or the new WAL. With neither, the member would bootstrap an
/// empty cluster at its next start.
#[test]
fn a_crash_leaves_the_join_marker_or_the_new_wal() {
    let dir = Path::new("/data/wal");
    for step in 0.. {
        let disk = MemDisk::new();
        disk.create_dir_all(&dir.join(wal::JOIN_MARKER)).unwrap();
        disk.settle();
        disk.stop_at(disk.steps() + step);
        let is_created = Wal::create(&disk.shared(), dir, b"member").is_ok();
        for (seed, mode) in (0..20).zip(CrashMode::ALL.into_iter().cycle()) {
            match Wal::open(
                &disk.crash(seed, mode).shared(),
                dir,
                &wal::SnapshotRecord::default(),
            ) {
                Ok(_) => {}
                Err(Error::MustJoin(_)) if !is_created => {}
                Err(error) => panic!("step {step}: {error}"),
            }
        }
        if !disk.stopped() {
            return assert!(is_created);
        }
    }
}
