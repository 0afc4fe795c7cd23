//! Data directories that a member must refuse: it exits with an error that names the file, and leaves the directory
//! unchanged. If another process has locked the directory, the member waits.

use std::fs;
use std::path::{Path, PathBuf};

use conformance::{Harness, Member, Program, Question, Stop, copy, differences, eventually};

/// A test case: its name, a function that damages the data directory, and the texts that the member's last log line
/// must contain.
type Damage = (&'static str, fn(&Path), &'static [&'static str]);

fn files(dir: &Path, end: &str) -> Vec<PathBuf> {
    let mut found: Vec<PathBuf> = fs::read_dir(dir)
        .expect("the folder is there")
        .map(|entry| entry.expect("an entry").path())
        .filter(|path| path.to_string_lossy().ends_with(end))
        .collect();
    found.sort();
    found
}

fn segments(data: &Path) -> Vec<PathBuf> {
    files(&data.join("member/wal"), ".wal")
}

fn db(data: &Path) -> PathBuf {
    data.join("member/snap/db")
}

/// Changes the bytes of a file.
fn change(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).expect("the file is read");
    change(&mut bytes);
    fs::write(path, bytes).expect("the file is written");
}

/// The offset at which the last record ends in a preallocated WAL segment.
fn used(bytes: &[u8]) -> usize {
    bytes
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |last| (last + 8) / 8 * 8)
}

/// The number of pages in a data file, according to the newer of its two meta pages. Any space beyond those pages is
/// preallocated and unused.
fn pages(bytes: &[u8]) -> usize {
    let number = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
    let (first, second) = (number(64), number(4096 + 64));
    let newer = if first > second { 0 } else { 4096 };
    usize::try_from(number(newer + 56)).expect("a small file")
}

fn newest_snapshot(data: &Path) -> PathBuf {
    let mut found = files(&data.join("member/snap"), ".snap");
    found.pop().expect("there is a snapshot file")
}

const DAMAGES: &[Damage] = &[
    (
        "the WAL is missing",
        |data| fs::remove_dir_all(data.join("member/wal")).expect("removed"),
        &["member/"],
    ),
    (
        "the WAL has no segments",
        |data| {
            for path in segments(data) {
                fs::remove_file(path).expect("removed");
            }
        },
        &["member/"],
    ),
    (
        "the first byte of the data in the WAL is changed",
        |data| change(&segments(data)[0], |bytes| bytes[64] ^= 0x10),
        &[".wal"],
    ),
    (
        "a byte in the middle of the WAL is changed",
        |data| {
            change(&segments(data)[0], |bytes| {
                // The last byte of an entry, because no checksum covers padding, or the mark that follows a sync.
                let middle = used(bytes) / 2;
                let (mut end, mut next, mut is_entry) = (0, 0, false);
                while next < middle || !is_entry {
                    is_entry = bytes[next + 8..].starts_with(&[0x08, 2]);
                    let length = u32::from_le_bytes(bytes[next..next + 4].try_into().expect("four bytes"));
                    end = next + 8 + length as usize;
                    next = end.next_multiple_of(8);
                }
                bytes[end - 1] ^= 0x01;
            });
        },
        &["member/wal"],
    ),
    (
        "a WAL record is longer than its segment",
        |data| change(&segments(data)[0], |bytes| bytes[6] = 0x7f),
        &["member/wal"],
    ),
    (
        "the WAL ends before the consistent index",
        |data| {
            change(&segments(data)[0], |bytes| {
                let half = used(bytes) / 2 / 8 * 8;
                bytes[half..].fill(0);
            });
        },
        &["member/wal"],
    ),
    (
        "the segment is truncated",
        |data| {
            change(&segments(data)[0], |bytes| {
                // Records are aligned to eight bytes, so truncating at four bytes past a boundary always splits a
                // record.
                let half = used(bytes) / 16 * 8 + 4;
                bytes.truncate(half);
            });
        },
        &["member/wal"],
    ),
    (
        "the data file lacks its last page",
        |data| {
            change(&db(data), |bytes| {
                let pages = pages(bytes);
                bytes.truncate((pages - 1) * 4096);
            });
        },
        &["snap/db"],
    ),
    (
        "the data file has half of its pages",
        |data| {
            change(&db(data), |bytes| {
                let pages = pages(bytes);
                bytes.truncate(pages / 2 * 4096);
            });
        },
        &["snap/db"],
    ),
    (
        "both meta pages are damaged",
        |data| {
            change(&db(data), |bytes| {
                bytes[20] ^= 0xff;
                bytes[4096 + 20] ^= 0xff;
            });
        },
        &["snap/db"],
    ),
    (
        "all pages except the meta pages are zero",
        |data| change(&db(data), |bytes| bytes[8192..].fill(0)),
        &["snap/db"],
    ),
    (
        "all pages have wrong page IDs",
        |data| {
            change(&db(data), |bytes| {
                for page in bytes[8192..].chunks_mut(4096) {
                    page[0] ^= 0x55;
                }
            });
        },
        &["snap/db"],
    ),
    (
        "all pages have too many elements",
        |data| {
            change(&db(data), |bytes| {
                for page in bytes[8192..].chunks_mut(4096) {
                    page[10] = 0xff;
                    page[11] = 0xff;
                }
            });
        },
        &["snap/db"],
    ),
    (
        "the data file is no database",
        |data| change(&db(data), |bytes| bytes.fill(0x41)),
        &["snap/db"],
    ),
];

/// Damage to snapshot files, which only matters before 3.7. Those releases start from the newest snapshot file, whereas
/// 3.7 doesn't read snapshot files at all.
const DAMAGES_OF_3_6: &[Damage] = &[
    (
        "a byte of the newest snapshot file is changed",
        |data| change(&newest_snapshot(data), |bytes| bytes[40] ^= 1),
        &[".snap"],
    ),
    (
        "the newest snapshot file is truncated",
        |data| change(&newest_snapshot(data), |bytes| bytes.truncate(10)),
        &[".snap"],
    ),
    (
        "the newest snapshot file is empty",
        |data| change(&newest_snapshot(data), Vec::clear),
        &[".snap"],
    ),
];

/// Creates a data directory with more than one snapshot.
fn create_directory(harness: &Harness, program: Program, member: &Member) {
    let server = member.start(harness, program, &["--snapshot-count=20"]);
    let mut load = harness.start_load(&member.endpoint(), &member.journal(), &["-seed", "7"]);
    load.wait_for_lines(&member.journal(), 400);
    load.end();
    server.stop(Stop::Term);
}

/// Starts Mainstay on a directory. It must exit, name the cause in its last log line, and change nothing.
fn check_refused(
    harness: &Harness,
    member: &Member,
    line: &'static str,
    case: &str,
    words: &[&str],
) -> Result<(), String> {
    let pristine = member.dir.join("pristine");
    copy(&member.data(), &pristine);
    let mut server = member.spawn(harness, Program::Mainstay(line), &["--auto-repair-limit=0"]);
    let mut healthy = false;
    let status = eventually(case, || {
        healthy |= member.healthy();
        if healthy {
            return Some(None);
        }
        server.ended().map(Some)
    });
    let log = server.log();
    let Some(status) = status else {
        return Err(format!("{case}: the directory was served:\n{log}"));
    };
    let last = log.lines().last().unwrap_or_default();
    eprintln!("{case}: {status}: {last}");
    if status.code() != Some(1) {
        return Err(format!("{case}: {status}:\n{log}"));
    }
    if log.contains("panicked") {
        return Err(format!("{case}: panicked:\n{log}"));
    }
    let changed = differences(&pristine, &member.data());
    if !changed.is_empty() {
        return Err(format!("{case}: the directory was changed:\n{changed}"));
    }
    if let Some(word) = words.iter().find(|word| !last.contains(**word)) {
        return Err(format!("{case}: the last line does not name {word}: {last}"));
    }
    Ok(())
}

fn check_damages(program: Program, damages: &[Damage], name: &str) {
    let harness = Harness::find();
    let member = Member::new(name);
    create_directory(&harness, program, &member);
    let mut failures = Vec::new();
    let (Program::Etcd(line) | Program::Mainstay(line)) = program;
    for (case, damage, words) in damages {
        let twin = member.twin(&format!("{name}-damaged"));
        copy(&member.data(), &twin.data());
        damage(&twin.data());
        if let Err(failure) = check_refused(&harness, &twin, line, case, words) {
            failures.push(failure);
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn damaged_directories_of_etcd_are_refused() {
    check_damages(Program::Etcd("3.7"), DAMAGES, "damage-go");
}

#[test]
fn damaged_directories_of_mainstay_are_refused() {
    check_damages(Program::Mainstay("3.7"), DAMAGES, "damage-ours");
}

/// Mainstay rebuilds a lost data file by replaying the WAL. etcd refuses to start in this situation.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_missing_or_empty_data_file_is_rebuilt_from_a_complete_wal() {
    let harness = Harness::find();
    for (program, is_empty) in [(Program::Etcd("3.7"), false), (Program::Mainstay("3.7"), true)] {
        let member = Member::new("rebuilt");
        create_directory(&harness, program, &member);
        let db = db(&member.data());
        match is_empty {
            true => change(&db, Vec::clear),
            false => fs::remove_file(db).expect("removed"),
        }
        let server = member.start(&harness, Program::Mainstay("3.7"), &[]);
        member.verify(&harness);
        server.stop(Stop::Term);
        // etcd must be able to start on the rebuilt data file.
        let server = member.start(&harness, Program::Etcd("3.7"), &[]);
        member.verify(&harness);
        server.stop(Stop::Term);
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn damaged_snapshot_files_are_refused() {
    check_damages(Program::Etcd("3.6"), DAMAGES_OF_3_6, "damage-snap-go");
    check_damages(Program::Mainstay("3.6"), DAMAGES_OF_3_6, "damage-snap-ours");
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn mainstay_and_etcd_keep_the_users_of_a_directory() {
    let harness = Harness::find();
    for line in ["3.5", "3.6", "3.7"] {
        let member = Member::new(&format!("auth-{line}"));
        // etcdctl gives a login two seconds, which a busy machine can spend on the default hash.
        let server = member.start(&harness, Program::Etcd(line), &["--bcrypt-cost=4"]);
        member.ctl(&harness, &["put", "a", "secret"]);
        member.ctl(&harness, &["user", "add", "root:root"]);
        member.ctl(&harness, &["user", "grant-role", "root", "root"]);
        member.ctl(&harness, &["auth", "enable"]);
        server.stop(Stop::Term);
        let server = member.start(&harness, Program::Mainstay(line), &[]);
        let range = Question::new("etcdserverpb.KV/Range", "key: 'a' serializable: true");
        let gateway = Question::new("POST /v3/kv/range", "{\"key\":\"YQ==\"}");
        for answer in harness.ask(&member.endpoint(), &[range, gateway]) {
            assert!(
                !matches!(answer.code.as_str(), "OK" | "200 OK"),
                "{line}: {answer:?}"
            );
            assert!(!format!("{answer:?}").contains("c2VjcmV0"), "{line}: {answer:?}");
        }
        let text = member.ctl(&harness, &["--user=root:root", "get", "a"]);
        assert!(text.contains("secret"), "{line}: {text}");
        server.stop(Stop::Kill);
        let server = member.start(&harness, Program::Etcd(line), &[]);
        let text = member.ctl(&harness, &["--user=root:root", "get", "a"]);
        assert!(text.contains("secret"), "{line}: {text}");
        server.stop(Stop::Term);
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_member_waits_for_a_locked_directory() {
    let harness = Harness::find();
    for (first, second) in [
        (Program::Etcd("3.7"), Program::Mainstay("3.7")),
        (Program::Mainstay("3.7"), Program::Etcd("3.7")),
        (Program::Mainstay("3.7"), Program::Mainstay("3.7")),
    ] {
        let member = Member::new("locked");
        let holder = member.start(&harness, first, &[]);
        member.ctl(&harness, &["put", "a", "1"]);
        let other = member.with_other_ports();
        let mut waiter = other.spawn(&harness, second, &["--log-level=debug"]);
        // Wait for the warning about the locked directory, which etcd logs after ten seconds. It is the only sign that
        // the second process is waiting for the lock.
        eventually("the second process warns", || {
            assert!(waiter.ended().is_none(), "{second:?} ended:\n{}", waiter.log());
            waiter
                .log()
                .contains("db file is flocked by another process")
                .then_some(())
        });
        member.ctl(&harness, &["put", "b", "2"]);
        holder.stop(Stop::Term);
        waiter.wait_until_ready();
        assert!(
            other.ctl(&harness, &["get", "b"]).contains('2'),
            "{first:?} {second:?}"
        );
        waiter.stop(Stop::Term);
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn an_unwritable_directory_is_refused() {
    let harness = Harness::find();
    // Put a file in place of the directory. Removing write permission would not work when the tests run as root.
    for (case, program) in [("go", Program::Etcd("3.7")), ("ours", Program::Mainstay("3.7"))] {
        let member = Member::new(&format!("unwritable-{case}"));
        fs::write(member.data(), "a file").expect("written");
        let mut server = member.spawn(&harness, program, &[]);
        let status = server.wait();
        let log = server.log();
        let last = log.lines().last().unwrap_or_default();
        eprintln!("unwritable {case}: {status}: {last}");
        assert_eq!(status.code(), Some(1), "{log}");
        assert!(
            last.contains(&*member.data().to_string_lossy()),
            "the last line names the directory: {last}"
        );
        assert_eq!(fs::read(member.data()).expect("still a file"), b"a file");
    }
}
