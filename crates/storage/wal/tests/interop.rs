//! Checks compatibility by running etcd's own WAL package on the same directories as ours.
//!
//! Run these tests with `cargo xtask verify tests/formats`, which sets `MAINSTAY_GO_WALTOOL` to a colon-separated list
//! of builds of the program in `go/`. `MAINSTAY_WALTOOL_ROUNDS` sets the number of random cases.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};

use disk::{Disk, Open, RealDisk};
use types::{LogIndex, Term};
use wal::snapfile::{self, Snapshot};
use wal::{ConfState, Entry, EntryKind, SnapshotRecord, Wal};

use crate::common::*;

const ROUNDS: u64 = 40;

/// Serialises the tests. Between `fork` and `exec`, a child process shares the file locks of every running test, so a
/// concurrent test could find its own WAL locked.
fn one_at_a_time() -> MutexGuard<'static, ()> {
    static RUNNING: Mutex<()> = Mutex::new(());
    RUNNING.lock().unwrap_or_else(PoisonError::into_inner)
}

fn tools() -> Vec<PathBuf> {
    let list = std::env::var("MAINSTAY_GO_WALTOOL");
    let list = list.expect("MAINSTAY_GO_WALTOOL is set: run `cargo xtask verify tests/formats`");
    list.split(':').map(PathBuf::from).collect()
}

fn rounds() -> u64 {
    let text = std::env::var("MAINSTAY_WALTOOL_ROUNDS");
    text.map_or(ROUNDS, |text| text.parse().unwrap())
}

/// Runs the tool. Returns its output, and whether it succeeded.
fn run(tool: &Path, args: &[&str]) -> (String, bool) {
    let output = Command::new(tool).args(args).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(
        output.status.code().is_some_and(|code| code < 2),
        "{args:?}: {text}\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    (text, output.status.success())
}

fn utf8(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Generates random operations. Mainstay and etcd take turns to run them.
struct Operations {
    random: fastrand::Rng,
    term: u64,
    last: u64,
    commit: u64,
    /// Term and index of the last snapshot record.
    snapshot: (u64, u64),
}

enum Operation {
    /// Saves entries. The fields are their term, the first index, the number of entries, the size of each entry, and
    /// the commit index.
    Save(u64, u64, u64, usize, u64),
    Commit(u64, u64),
    Snapshot(u64, u64),
}

impl Operations {
    fn next(&mut self) -> Operation {
        let random = &mut self.random;
        match random.u8(..10) {
            0 => {
                self.commit = random.u64(self.commit..=self.last);
                Operation::Commit(self.term, self.commit)
            }
            1 if self.commit > self.snapshot.1 => {
                self.snapshot = (self.term, self.commit);
                Operation::Snapshot(self.term, self.commit)
            }
            kind => {
                // A new leader may replace entries that are not committed.
                let first = if kind == 2 {
                    self.term += 1;
                    random.u64(self.commit + 1..=self.last + 1)
                } else {
                    self.last + 1
                };
                let count = random.u64(1..4);
                self.last = first + count - 1;
                let bytes = [0, 3, 100, 700, 5000][random.usize(..5)];
                self.commit = random.u64(self.commit..=self.last);
                Operation::Save(self.term, first, count, bytes, self.commit)
            }
        }
    }
}

fn write_ours(
    disk: &std::sync::Arc<dyn Disk>,
    dir: &Path,
    operations: &[Operation],
    create: bool,
    from: (u64, u64),
) {
    let mut wal = if create {
        Wal::create(disk, dir, b"metadata").unwrap()
    } else {
        let from = SnapshotRecord {
            index: LogIndex(from.1),
            term: Term(from.0),
            conf_state: None,
        };
        Wal::open(disk, dir, &from).unwrap().0
    };
    wal.set_segment_bytes(9000);
    for operation in operations {
        match *operation {
            Operation::Save(term, first, count, bytes, commit) => {
                let entry = |i: u64| Entry {
                    kind: if i % 3 == 1 {
                        EntryKind::ConfChangeV2
                    } else {
                        EntryKind::Normal
                    },
                    ..entry(term, first + i, go_payload(first + i, bytes))
                };
                let entries: Vec<_> = (0..count).map(entry).collect();
                wal.save(Some(&state(term, 1, commit)), &entries).unwrap();
            }
            Operation::Commit(term, commit) => drop(wal.save(Some(&state(term, 1, commit)), &[]).unwrap()),
            Operation::Snapshot(term, index) => wal.save_snapshot_record(&two_voters(term, index)).unwrap(),
        }
    }
    wal.close().unwrap();
}

fn two_voters(term: u64, index: u64) -> SnapshotRecord {
    let conf_state = ConfState {
        voters: vec![1, 2],
        ..ConfState::default()
    };
    SnapshotRecord {
        index: LogIndex(index),
        term: Term(term),
        conf_state: Some(conf_state),
    }
}

fn write_go(tool: &Path, dir: &Path, operations: &[Operation], create: bool, from: (u64, u64)) {
    let mut ops = vec!["segment:9000".to_owned()];
    ops.push(if create {
        "create".into()
    } else {
        format!("open:{}:{}", from.1, from.0)
    });
    for operation in operations {
        ops.push(match operation {
            Operation::Save(term, first, count, bytes, commit) => {
                format!("save:{term}:{first}:{count}:{bytes}:{commit}")
            }
            Operation::Commit(term, commit) => format!("commit:{term}:{commit}"),
            Operation::Snapshot(term, index) => format!("snapshot:{term}:{index}"),
        });
    }
    let mut args = vec!["write", utf8(dir)];
    args.extend(ops.iter().map(String::as_str));
    let (text, succeeded) = run(tool, &args);
    assert!(succeeded, "{text}");
}

/// Checks that Mainstay and etcd read the same content, from the start and after a snapshot record.
fn check_same(tool: &Path, disk: &std::sync::Arc<dyn Disk>, dir: &Path, snapshot: (u64, u64)) {
    for (term, index) in [(0, 0), snapshot] {
        let from = SnapshotRecord {
            index: LogIndex(index),
            term: Term(term),
            conf_state: None,
        };
        let (wal, recovered) = Wal::open(disk, dir, &from).unwrap();
        drop(wal);
        let (go, succeeded) = run(tool, &["dump", utf8(dir), &index.to_string(), &term.to_string()]);
        assert!(succeeded, "{go}");
        assert_eq!(describe(&recovered), go);
        assert_eq!(recovered.repaired, None);
    }
    let (records, _) = wal::valid_snapshot_records(&**disk, dir).unwrap();
    let (go, succeeded) = run(tool, &["snapshots", utf8(dir)]);
    assert!(succeeded, "{go}");
    assert_eq!(describe_snapshot_records(&records), go);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask verify tests/formats`"]
fn mainstay_and_etcd_take_turns_to_write_one_wal() {
    let _running = one_at_a_time();
    let disk = RealDisk::shared();
    for tool in tools() {
        for seed in 0..rounds() / 4 {
            let tmp = tempfile::tempdir().unwrap();
            let dir = tmp.path().join("wal");
            let mut generator = Operations {
                random: fastrand::Rng::with_seed(seed),
                term: 1,
                last: 0,
                commit: 0,
                snapshot: (0, 0),
            };
            for turn in 0..4 {
                let from = generator.snapshot;
                let operations: Vec<Operation> = (0..8).map(|_| generator.next()).collect();
                if (seed + turn) % 2 == 0 {
                    write_ours(&disk, &dir, &operations, turn == 0, from);
                } else {
                    write_go(&tool, &dir, &operations, turn == 0, from);
                }
                check_same(&tool, &disk, &dir, generator.snapshot);
            }
        }
    }
}

/// Damages the last segment in various ways. Mainstay must accept, repair or refuse it just as etcd does, and a repair
/// must truncate the file at the same byte.
#[test]
#[ignore = "needs etcd: run `cargo xtask verify tests/formats`"]
fn damage_is_repaired_and_refused_as_by_etcd() {
    let _running = one_at_a_time();
    let disk = RealDisk::shared();
    for tool in tools() {
        let tmp = tempfile::tempdir().unwrap();
        let original = tmp.path().join("wal");
        let operations = [
            Operation::Save(1, 1, 3, 700, 2),
            Operation::Snapshot(1, 2),
            Operation::Save(1, 4, 1, 3000, 2),
            Operation::Save(2, 4, 3, 0, 4),
            Operation::Save(2, 7, 2, 600, 8),
        ];
        write_ours(&disk, &original, &operations, true, (0, 0));
        let last = names(&*disk, &original).pop().unwrap();
        // Cut off most of the preallocated space, so that the file is faster to copy.
        let end = content(&*disk, &original.join(&last)).len() as u64;
        let file = disk.open(&original.join(&last), Open::Write).unwrap();
        file.set_len(end + 4096 - end % 8).unwrap();
        for seed in 0..rounds() {
            let (ours, theirs) = (
                tmp.path().join(format!("ours{seed}")),
                tmp.path().join(format!("go{seed}")),
            );
            for copy in [&ours, &theirs] {
                disk::copy_tree(&*disk, &original, &*disk, copy).unwrap();
                damage(&*disk, &copy.join(&last), end, seed);
            }
            check_same_outcome(&tool, &disk, &ours, &theirs, &last, seed);
        }
    }
}

fn check_same_outcome(
    tool: &Path,
    disk: &std::sync::Arc<dyn Disk>,
    ours: &Path,
    theirs: &Path,
    last: &str,
    seed: u64,
) {
    let (go, succeeded) = run(tool, &["dump", utf8(theirs), "0", "0"]);
    match Wal::open(disk, ours, &SnapshotRecord::default()) {
        Ok((wal, recovered)) => {
            drop(wal);
            let repaired = if recovered.repaired.is_some() {
                "repaired\n"
            } else {
                ""
            };
            assert_eq!(repaired.to_owned() + &describe(&recovered), go, "seed {seed}");
            assert!(succeeded, "seed {seed}");
            if recovered.repaired.is_some() {
                let broken = format!("{last}.broken");
                let same = |name: &str| read(&**disk, &ours.join(name)) == read(&**disk, &theirs.join(name));
                assert!(same(last) && same(&broken), "seed {seed}");
            }
        }
        // A deliberate difference: etcd drops or misreads these records (see docs/reference/differences.md).
        Err(wal::Error::Undecodable {
            what: "the length of the record" | "the type of the record" | "the hard state",
            ..
        }) => {}
        Err(error) => assert!(
            !succeeded,
            "seed {seed}: etcd opens the WAL, and Mainstay returns {error}\n{go}"
        ),
    }
}

fn damage(disk: &dyn Disk, path: &Path, end: u64, seed: u64) {
    let mut random = fastrand::Rng::with_seed(seed);
    let file = disk.open(path, Open::Write).unwrap();
    let at = random.u64(200..end);
    match seed % 4 {
        0 => file.set_len(at).unwrap(),
        1 => {
            let sector = at / 512 * 512;
            file.write_at(&[0; 512], sector.max(200)).unwrap();
        }
        2 => {
            let mut byte = [0];
            file.read_at(&mut byte, at).unwrap();
            file.write_at(&[byte[0] ^ 1 << random.u8(..8)], at).unwrap();
        }
        _ => {
            let from = at / 512 * 512;
            file.set_len(from.max(200)).unwrap();
            file.set_len(end + 4096 - end % 8).unwrap();
        }
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask verify tests/formats`"]
fn mainstay_and_etcd_write_the_same_snapshot_file() {
    let _running = one_at_a_time();
    let disk = RealDisk::shared();
    for tool in tools() {
        let tmp = tempfile::tempdir().unwrap();
        let snapshot = Snapshot {
            index: LogIndex(11),
            term: Term(2),
            conf_state: two_voters(2, 11).conf_state.unwrap(),
            data: "{\"Root\":{}}".into(),
        };
        let path = snapfile::write(&*disk, tmp.path(), &snapshot).unwrap();
        let (go, succeeded) = run(&tool, &["snap", utf8(&path)]);
        assert!(succeeded, "{go}");
        assert_eq!(go, describe_snapshot(&snapshot));
        let ours = read(&*disk, &path);
        disk.remove_file(&path).unwrap();
        let (text, succeeded) = run(&tool, &["savesnap", utf8(tmp.path()), "2", "11", "{\"Root\":{}}"]);
        assert!(succeeded, "{text}");
        assert_eq!(read(&*disk, &path), ours, "the same bytes");
    }
}
