//! Checks that synced records survive a crash at any point.
//!
//! The tests stop the simulated disk at every step of a workload, and then crash it in ways that lose, tear or keep the
//! unsynced writes. To prove that they can detect a missing sync, they also skip each kind of sync in turn and expect
//! data to be lost.

use std::collections::BTreeMap;

use disk::mem::{CrashMode, MemDisk};
use disk::{Disk, Open};
use wal::{Entry, Error};

use crate::common::checked_wal::{CheckedWal, newest_snapshot_record};
use crate::common::*;

/// The number of random crashes at each step.
const SEEDS: u64 = 6;
/// The number of random crashes at each step when a sync has been skipped and we are looking for the resulting data
/// loss.
const SEEDS_WITHOUT_SYNC: u64 = 40;
/// How many steps after a skipped sync we keep looking for data loss.
const STEPS_AFTER: u64 = 40;

/// Runs the operations of a test case. Only [`RANDOM_OPERATIONS`] uses the seed.
type Run = fn(&MemDisk, &mut CheckedWal, u64) -> Result<(), Error>;

#[derive(Clone, Copy)]
struct Case {
    seed: u64,
    prepare: fn() -> (MemDisk, CheckedWal),
    run: Run,
}

impl Case {
    /// Runs the workload until the disk stops at step `stop`. If `skip` is given, the sync with that number has no
    /// effect.
    fn stopped(&self, stop: u64, skip: Option<u64>) -> (MemDisk, CheckedWal) {
        let (memory, mut wal) = (self.prepare)();
        let first = memory.steps();
        memory.stop_at(first + stop);
        if let Some(nth) = skip {
            memory.skip_sync(memory.syncs() + nth);
        }
        let result = (self.run)(&memory, &mut wal, self.seed);
        assert!(result.is_ok() || memory.stopped(), "{:?}", result.err());
        (memory, wal)
    }

    /// Runs the whole workload and returns the disk's trace, which has one line per step. Lines that start with `#` are
    /// comments.
    fn trace(&self) -> Vec<String> {
        let (memory, mut wal) = (self.prepare)();
        memory.start_trace();
        (self.run)(&memory, &mut wal, self.seed).unwrap();
        memory.trace()
    }

    fn check_every_step(&self) {
        let trace = self.trace();
        let steps = trace.iter().filter(|line| !line.starts_with('#')).count() as u64;
        for stop in 1..=steps + 1 {
            let (memory, wal) = self.stopped(stop, None);
            for (seed, mode) in crashes(SEEDS) {
                let after = memory.crash(seed, mode);
                let twice = after.crash(0, CrashMode::KeepAll);
                let verdict = wal.verify(&after);
                let context = || {
                    format!(
                        "stop {stop} seed {seed} {mode:?}: {verdict:?}\n{}",
                        trace.join("\n")
                    )
                };
                assert!(verdict.is_ok(), "{}", context());
                if seed == 0 {
                    crash_again(&wal, &twice, stop);
                }
            }
        }
    }

    /// For every kind of sync, checks that a crash loses data if one sync of this kind is left out.
    fn check_every_sync(&self, kinds: &[&str]) {
        let mut seen: BTreeMap<String, bool> = BTreeMap::new();
        for (nth, at, kind) in syncs(&self.trace()) {
            if is_for_killed_processes(&kind) {
                continue;
            }
            let seen = seen.entry(kind).or_insert(false);
            *seen = *seen
                || (at + 1..at + STEPS_AFTER).any(|stop| {
                    let (memory, wal) = self.stopped(stop, Some(nth));
                    crashes(SEEDS_WITHOUT_SYNC)
                        .any(|(seed, mode)| wal.verify(&memory.crash(seed, mode)).is_err())
                });
        }
        let found: Vec<_> = seen.keys().map(String::as_str).collect();
        assert_eq!(found, kinds, "the kinds of sync in this test case");
        for (kind, seen) in seen {
            assert!(seen, "no test fails without this sync: {kind}");
        }
    }
}

/// Lists the seeds and modes to crash with: one crash that loses all unsynced writes, one that keeps them all, and
/// `seeds` random crashes.
fn crashes(seeds: u64) -> impl Iterator<Item = (u64, CrashMode)> {
    let random = (0..seeds).map(|seed| (seed, CrashMode::Any));
    [(0, CrashMode::LoseUnsynced), (0, CrashMode::KeepAll)]
        .into_iter()
        .chain(random)
}

/// Whether this kind of sync exists to protect the writes of a previous process that was killed. Such syncs are tested
/// by [`lost_after_a_kill`] instead.
fn is_for_killed_processes(kind: &str) -> bool {
    [
        "open: content after open",
        "open: content after write",
        "open: names after sync",
    ]
    .contains(&kind)
}

/// Recovers the WAL from a crash image, crashing a second time at every step of the recovery.
fn crash_again(wal: &CheckedWal, image: &MemDisk, seed: u64) {
    for stop in 1.. {
        let again = image.crash(0, CrashMode::KeepAll);
        again.stop_at(stop);
        let verdict = wal.verify(&again);
        if !again.stopped() {
            return;
        }
        assert!(verdict.is_err());
        let verdict = wal.verify(&again.crash(seed, CrashMode::Any));
        // Before the second crash, the first `verify` call may already have made its own test entry durable. Finding
        // that extra entry is not a failure.
        let has_next_entry = verdict
            .as_ref()
            .is_err_and(|text| text.contains("last entry Some((99"));
        assert!(
            verdict.is_ok() || has_next_entry,
            "stop {stop} seed {seed}: {verdict:?}"
        );
    }
}

/// Lists the syncs in a trace as `(number, step, kind)`. The kind names the operation, what was synced and the
/// preceding step, for example "save: content after write".
fn syncs(trace: &[String]) -> Vec<(u64, u64, String)> {
    let (mut found, mut op, mut step) = (Vec::new(), "", 0);
    let verb = |line: Option<&String>| -> String {
        let words = line.map(|line| line.split_whitespace()).into_iter().flatten();
        words.skip(1).take(1).collect()
    };
    for (at, line) in trace.iter().enumerate() {
        if let Some(note) = line.strip_prefix("# ") {
            op = note;
            continue;
        }
        step += 1;
        if line.contains("(sync ") {
            let kind = if line.contains("sync dir") {
                "names"
            } else {
                "content"
            };
            let before = verb(at.checked_sub(1).and_then(|at| trace.get(at)));
            let head = verb(trace.get(at + 1)) == "rename" && op != "create";
            let kind = if head { "head" } else { kind };
            let nth = found.len() as u64 + 1;
            found.push((nth, step, format!("{op}: {kind} after {before}")));
        }
    }
    found
}

fn batch(term: u64, first: u64, sizes: &[usize]) -> Vec<Entry> {
    let indexes = (first..).zip(sizes);
    indexes
        .map(|(index, &len)| entry(term, index, payload(index + term, len)))
        .collect()
}

const ALL_OPERATIONS: Case = Case {
    seed: 0,
    prepare: || (memory(), CheckedWal::default()),
    run: |disk, wal, _| {
        wal.create(disk)?;
        wal.save(disk, Some(state(1, 1, 0)), &batch(1, 1, &[10, 700, 0]))?;
        wal.save(disk, Some(state(1, 1, 2)), &[])?;
        wal.save(disk, None, &batch(1, 4, &[300, 900]))?;
        wal.append(disk, Some(state(1, 1, 5)), &batch(1, 6, &[40]))?;
        wal.append(disk, None, &batch(1, 7, &[1500]))?;
        assert!(wal.cut(disk)?);
        wal.save(disk, Some(state(2, 0, 5)), &[])?;
        // A new leader replaces entry 6.
        wal.save(disk, Some(state(2, 2, 5)), &batch(2, 6, &[20, 1100]))?;
        wal.prepare_spare(disk)?;
        wal.append(disk, Some(state(2, 2, 6)), &[])?;
        wal.save_snapshot_record(disk, &snapshot_record(2, 6))?;
        wal.append(disk, None, &batch(2, 8, &[600, 1]))?;
        wal.sync(disk)?;
        let saved = wal.save(disk, Some(state(2, 2, 8)), &batch(2, 10, &[1000]))?;
        assert!(saved.cut);
        wal.save(disk, None, &batch(2, 11, &[2600]))?;
        wal.save(disk, None, &batch(2, 12, &[2600]))?;
        wal.append(disk, Some(state(2, 2, 12)), &[])?;
        wal.save_snapshot_record(disk, &snapshot_record(2, 12))?;
        wal.release_and_purge(disk, 12)?;
        wal.save(disk, Some(state(2, 2, 13)), &batch(2, 13, &[5]))?;
        wal.append(disk, Some(state(3, 2, 13)), &batch(3, 14, &[3]))?;
        wal.close(disk)?;
        wal.open(disk)?;
        wal.save(disk, Some(state(3, 2, 14)), &batch(3, 15, &[513]))?;
        Ok(())
    },
};

#[test]
fn synced_records_survive_a_crash_at_any_step() {
    ALL_OPERATIONS.check_every_step();
}

/// The default number of random test cases, which `MAINSTAY_CRASH_CASES` overrides.
const RANDOM_CASES: u64 = 1;

const RANDOM_OPERATIONS: Case = Case {
    seed: 0,
    prepare: || (memory(), CheckedWal::default()),
    run: |disk, wal, seed| {
        let mut random = fastrand::Rng::with_seed(seed);
        let (mut term, mut last, mut commit, mut snapshot) = (1, 0, 0, 0);
        // The terms of the entries from index 1 on.
        let mut terms: Vec<u64> = Vec::new();
        wal.create(disk)?;
        for _ in 0..25 {
            let votes = state(term, random.u64(..2), commit);
            match random.u8(..12) {
                0 => wal.close(disk).and_then(|()| wal.open(disk))?,
                1 => wal.open(disk)?,
                2 => wal.prepare_spare(disk)?,
                3 => wal.sync(disk)?,
                4 => drop(wal.cut(disk)?),
                5 if commit > snapshot => {
                    snapshot = commit;
                    wal.append(disk, Some(votes), &[])?;
                    wal.save_snapshot_record(disk, &snapshot_record(terms[snapshot as usize - 1], snapshot))?;
                    wal.release_and_purge(disk, snapshot)?;
                }
                kind => {
                    let mut first = last + 1;
                    if kind == 6 {
                        term += 1;
                        first = random.u64(commit + 1..=last + 1);
                    }
                    let sizes: Vec<usize> = (0..random.usize(1..4))
                        .map(|_| [0, 5, 130, 600, 1700][random.usize(..5)])
                        .collect();
                    last = first + sizes.len() as u64 - 1;
                    terms.resize(first as usize - 1, term);
                    terms.resize(last as usize, term);
                    let new = state(term, 1, commit);
                    let new = random.bool().then_some(new);
                    if random.u8(..4) == 0 {
                        wal.append(disk, new, &batch(term, first, &sizes))?;
                    } else {
                        wal.save(disk, new, &batch(term, first, &sizes))?;
                        commit = random.u64(commit..=last);
                    }
                }
            }
        }
        Ok(())
    },
};

#[test]
fn random_operations_survive_a_crash_at_any_step() {
    let cases = std::env::var("MAINSTAY_CRASH_CASES");
    let cases = cases.map_or(RANDOM_CASES, |text| text.parse().unwrap());
    for seed in 0..cases {
        let case = Case {
            seed,
            ..RANDOM_OPERATIONS
        };
        case.check_every_step();
    }
}

#[test]
fn leaving_out_any_sync_loses_data() {
    ALL_OPERATIONS.check_every_sync(&[
        "close: content after close",
        "create: content after write",
        "create: names after rename",
        "create: names after sync",
        "cut: content after allocate",
        "cut: head after write",
        "cut: names after rename",
        "purge: names after remove",
        "save: content after write",
        "save: head after write",
        "save: names after rename",
        "snapshot: content after write",
        "sync: content after sync",
    ]);
}

/// Builds a payload that makes the WAL look damaged if a failed write leaves it behind and a shorter record overwrites
/// only its start.
///
/// Every aligned group of eight bytes reads as the length field of a 16-byte record, which then fails to decode. For
/// the alignment to work, the payload must start 28 bytes into its frame, so `len` must be between 128 and 16,383.
fn payload_of_lengths(len: usize) -> Vec<u8> {
    let frame = [0, 0, 0, 0, 16, 0, 0, 0];
    frame.iter().copied().cycle().take(len).collect()
}

/// Some writes fail halfway because the disk is full. Shorter writes succeed after them.
const FULL_DISK: Case = Case {
    seed: 0,
    prepare: || (memory(), CheckedWal::default()),
    run: |disk, wal, _| {
        wal.create(disk)?;
        wal.save(disk, Some(state(1, 1, 0)), &batch(1, 1, &[100]))?;
        for (index, len) in [(2, 2000), (3, 900), (4, 90)] {
            // The failing write stores half of its data, and the next save overwrites only some of those leftover
            // bytes.
            disk.fail_at(disk.steps() + 1, libc::ENOSPC);
            let long = [
                entry(1, index, payload_of_lengths(len)),
                entry(1, index + 1, payload_of_lengths(len)),
            ];
            match wal.save(disk, None, &long) {
                Err(error) if error.is_no_space() => {}
                other => return other.map(drop),
            }
            wal.save(disk, Some(state(1, 1, index - 1)), &batch(1, index, &[3]))?;
        }
        Ok(())
    },
};

#[test]
fn a_crash_after_a_full_disk_loses_no_synced_record() {
    FULL_DISK.check_every_step();
}

#[test]
fn leaving_out_any_sync_on_a_full_disk_loses_data() {
    FULL_DISK.check_every_sync(&[
        "create: content after write",
        "create: names after rename",
        "create: names after sync",
        "save: content after allocate",
        "save: content after write",
    ]);
}

/// A WAL whose last entry is incomplete after a crash.
fn torn() -> (MemDisk, CheckedWal) {
    let (memory, mut wal) = (memory(), CheckedWal::default());
    wal.create(&memory).unwrap();
    wal.save(&memory, Some(state(1, 1, 1)), &batch(1, 1, &[100, 50]))
        .unwrap();
    let end = content(&memory, &segment(FIRST)).len() as u64;
    let copy = memory.crash(0, CrashMode::KeepAll);
    wal = CheckedWal::default();
    let (mut other, _) = open(&copy.shared()).unwrap();
    other
        .save(None, &[entry(1, 3, payload_of_lengths(3000))])
        .unwrap();
    drop(other);
    let bytes = content(&copy, &segment(FIRST));
    let file = memory.open(&segment(FIRST), Open::Write).unwrap();
    file.write_at(&bytes[end as usize..], end).unwrap();
    file.write_at(&[0; 512], 1024).unwrap();
    file.set_len(10_000).unwrap();
    memory.settle();
    wal.written_before(Some(state(1, 1, 1)), &batch(1, 1, &[100, 50]));
    (memory, wal)
}

const REPAIR: Case = Case {
    seed: 0,
    prepare: torn,
    run: |disk, wal, _| {
        wal.open(disk)?;
        wal.save(disk, Some(state(1, 1, 2)), &batch(1, 3, &[3]))?;
        Ok(())
    },
};

#[test]
fn a_crash_at_any_step_of_a_repair_loses_no_synced_record() {
    REPAIR.check_every_step();
}

/// A crash has lost the start of a write. The WAL therefore seems to end there (the length field is zero), but the rest
/// of the write follows as stray bytes.
const GARBAGE: Case = Case {
    seed: 0,
    prepare: || {
        let (memory, wal) = torn();
        let file = memory.open(&segment(FIRST), Open::Write).unwrap();
        let end = wal::check(&memory, dir()).unwrap().tail;
        let wal::Tail::Torn(end) = end else {
            panic!("{end:?}")
        };
        file.write_at(&[0; 8], end).unwrap();
        memory.settle();
        (memory, wal)
    },
    run: REPAIR.run,
};

#[test]
fn bytes_after_the_last_record_are_never_read_as_records() {
    GARBAGE.check_every_step();
    GARBAGE.check_every_sync(&["open: content after allocate", "save: content after write"]);
}

#[test]
fn a_second_repair_keeps_the_copy_of_the_first() {
    let (memory, wal) = torn();
    let (first, original) = (
        segment(&format!("{FIRST}.broken")),
        read(&memory, &segment(FIRST)),
    );
    let file = memory.open(&first, disk::Open::CreateNew).unwrap();
    file.write_at(b"records", 0).unwrap();
    wal.verify(&memory).unwrap();
    assert!(read(&memory, &first) == b"records");
    assert!(read(&memory, &segment(&format!("{FIRST}.2.broken"))) == original);
}

#[test]
fn leaving_out_any_sync_of_a_repair_loses_data() {
    // The original may only be truncated once its `.broken` copy is complete and durable.
    let (before, _) = torn();
    let original = read(&before, &segment(FIRST));
    let lost = |memory: &MemDisk, wal: &CheckedWal| {
        crashes(SEEDS_WITHOUT_SYNC).any(|(seed, mode)| {
            let after = memory.crash(seed, mode);
            let shortened = read(&after, &segment(FIRST)).len() < original.len();
            let copy = segment(&format!("{FIRST}.broken"));
            let exists = after.metadata(&copy).unwrap().is_some();
            let is_complete = exists && read(&after, &copy) == original;
            (shortened && !is_complete) || wal.verify(&after).is_err()
        })
    };
    let trace = REPAIR.trace();
    let all = syncs(&trace);
    let kinds: Vec<&str> = all.iter().map(|(_, _, kind)| kind.as_str()).collect();
    let want = [
        "open: content after write",
        "open: names after sync",
        "open: content after set",
        "open: names after sync",
        "open: names after sync",
        "save: content after write",
    ];
    assert_eq!(kinds, want);
    let steps = trace.iter().filter(|line| !line.starts_with('#')).count() as u64;
    for stop in 1..=steps + 1 {
        let (memory, wal) = REPAIR.stopped(stop, None);
        assert!(!lost(&memory, &wal), "stop {stop}");
    }
    // Check that skipping any one sync can lose data. We leave out the fourth and fifth syncs, because they only matter
    // after a process was killed, which the next test covers.
    for (nth, at, kind) in all.iter().filter(|(nth, _, _)| ![4, 5].contains(nth)) {
        let seen = (at + 1..=steps + 1).any(|stop| {
            let (memory, wal) = REPAIR.stopped(stop, Some(*nth));
            lost(&memory, &wal)
        });
        assert!(seen, "no test fails without this sync: {kind}");
    }
}

/// Runs the following scenario, and returns a description of any data that was lost:
///
/// 1. A process is killed at step `stop`. Its writes reach the kernel, but some are not synced.
/// 2. The next process opens the WAL, and relies on the content. The sync with the number `skip` does nothing.
/// 3. The machine crashes.
fn lost_after_a_kill(case: &Case, stop: u64, skip: Option<u64>) -> Option<String> {
    let (memory, mut wal) = case.stopped(stop, None);
    wal.kill();
    memory.resume();
    if !wal::exists(&memory, dir()).unwrap() {
        return None;
    }
    if let Some(nth) = skip {
        memory.skip_sync(memory.syncs() + nth);
    }
    let newest = newest_snapshot_record(&memory).unwrap();
    let (mut wal, mut read) = wal::Wal::open(&memory.shared(), dir(), &newest).unwrap();
    let lost = |read: &wal::Recovered| {
        crashes(SEEDS).find_map(|(seed, mode)| {
            let after = memory.crash(seed, mode).shared();
            match wal::Wal::open(&after, dir(), &newest) {
                Ok((_, found)) if describe(&found) == describe(read) => None,
                Ok((_, found)) => Some(format!("stop {stop}: {} entries", found.entries.len())),
                Err(error) => Some(format!("stop {stop}: {error}")),
            }
        })
    };
    let at_once = lost(&read);
    // A newly appended entry must survive too, which requires the segment's file name to be durable.
    let next = read.entries.last().map_or(newest.index, |last| last.index).0 + 1;
    read.entries.push(entry(9, next, "next"));
    wal.save(None, &[entry(9, next, "next")]).unwrap();
    at_once.or_else(|| lost(&read))
}

#[test]
fn records_of_a_killed_process_are_durable_after_the_next_open() {
    let trace = ALL_OPERATIONS.trace();
    let steps = trace.iter().filter(|line| !line.starts_with('#')).count() as u64;
    for stop in 1..=steps + 1 {
        assert_eq!(lost_after_a_kill(&ALL_OPERATIONS, stop, None), None);
    }
    for nth in 1..=3 {
        let seen = (1..=steps).any(|stop| lost_after_a_kill(&ALL_OPERATIONS, stop, Some(nth)).is_some());
        assert!(seen, "no test fails without sync {nth} of `Wal::open`");
    }
}

/// After a failed sync, the kernel still returns the written data, and later syncs report success without writing it.
/// See `Wal::rewrite_tail`.
#[test]
fn records_that_an_earlier_process_failed_to_sync_are_durable_after_the_next_open() {
    for failed_appends in [0, 2] {
        let memory = memory();
        let mut wal = CheckedWal::default();
        wal.create(&memory).unwrap();
        wal.save(&memory, Some(state(1, 1, 1)), &batch(1, 1, &[100, 50]))
            .unwrap();
        wal.kill();
        let (mut wal, _) = open(&memory.shared()).unwrap();
        memory.fail_sync(memory.syncs() + 1, 5);
        assert!(wal.save(None, &[entry(1, 3, "lost".repeat(4096))]).is_err());
        drop(wal);
        // If the disk is full during `open`, rewriting the records is postponed until the next sync.
        memory.set_copy_on_write(true);
        memory.set_space((failed_appends > 0).then_some(0));
        let (mut wal, read) = open(&memory.shared()).unwrap();
        memory.set_space(None);
        wal.append(None, &[entry(1, 4, "kept")]).unwrap();
        // The second failed append erases what the first one left behind, and then syncs the file. After that sync, the
        // WAL must still do the rewrite that `open` postponed.
        for _ in 0..failed_appends {
            memory.set_space(Some(0));
            assert!(
                wal.append(None, &[entry(1, 5, "refused")])
                    .unwrap_err()
                    .is_no_space()
            );
            memory.set_space(None);
        }
        wal.sync().unwrap();
        for (seed, mode) in crashes(SEEDS) {
            let (_, found) = open(&memory.crash(seed, mode).shared()).unwrap();
            assert_eq!(read.entries.len(), 3, "the kernel still shows it");
            assert_eq!(found.entries.len(), 4, "{mode:?} {seed}");
        }
    }
}
