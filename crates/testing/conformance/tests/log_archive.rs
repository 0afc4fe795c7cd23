//! Tests the log archive on running clusters, including while members are killed or the bucket fails. `cargo xtask verify
//! long/archive` runs longer versions of these tests.

use std::time::{Duration, Instant, SystemTime};
use std::{fs, thread};

use conformance::bucket::{Bucket, Fault};
use conformance::cluster::{Cluster, FREQUENT_SNAPSHOTS};
use conformance::{Harness, Member, Program, Stop, eventually, run};
use serde_json::Value;

use crate::backup::{ONCE, OURS, get_from_backups, hash, json, tool, with_target};

const EACH_SECOND: [&str; 2] = [ONCE, "--backup-log-interval=1s"];

/// How long the tests should keep running, if `MAINSTAY_ARCHIVE_MINUTES` asks for a long run.
fn long_form() -> Option<Duration> {
    let minutes: u64 = std::env::var("MAINSTAY_ARCHIVE_MINUTES").ok()?.parse().ok()?;
    Some(Duration::from_secs(minutes * 60))
}

/// Numbers the rounds of a test from 0, for at least `count` rounds. In a long run, it continues until the requested
/// time is up.
fn rounds(count: usize) -> impl Iterator<Item = usize> {
    let end = Instant::now() + long_form().unwrap_or_default();
    (0..).take_while(move |round| *round < count || Instant::now() < end)
}

fn metric(member: &Member, name: &str) -> u64 {
    member.metric(&format!("mainstay_backup_{name}"))
}

/// Runs `mainstay LINE` against the first member.
#[track_caller]
fn check(cluster: &Cluster<'_>, line: &str, code: i32) -> String {
    tool(cluster.harness, &cluster.members[0], line, code)
}

/// Waits until the first member sees that all acknowledged writes are in the backup target. Returns the revision.
pub(crate) fn wait_for_archive(cluster: &Cluster<'_>) -> u64 {
    cluster.ctl_until_success(0, &["get", "a"]);
    let status = &json(&cluster.ctl(0, &["endpoint", "status", "-w", "json"]))[0]["Status"];
    let index = status["raftIndex"].as_u64().expect("an index");
    eventually("the entries are archived", || {
        (metric(&cluster.members[0], "log_index") >= index).then_some(())
    });
    status["header"]["revision"].as_u64().expect("a revision")
}

/// Waits until the wall clock reaches the next whole second, and returns that time.
pub(crate) fn next_second() -> String {
    let now = || SystemTime::UNIX_EPOCH.elapsed().expect("a clock").as_secs();
    let second = now() + 1;
    eventually("the next second", || (now() >= second).then_some(()));
    run("date".as_ref(), &["-u", "+%FT%TZ", &format!("-d@{second}")])
        .1
        .trim()
        .to_owned()
}

fn uploader(cluster: &Cluster<'_>) -> usize {
    (0..3)
        .max_by_key(|at| metric(&cluster.members[*at], "log_uploaded_bytes_total"))
        .expect("a member")
}

pub(crate) fn gaps(cluster: &Cluster<'_>) -> Vec<Value> {
    let list = json(&check(cluster, "backup list -w json", 0));
    list.as_array()
        .expect("a list")
        .iter()
        .filter_map(|item| item.get("cause").cloned())
        .collect()
}

/// Summarizes a snapshot file for comparison, and then deletes it. Returns the file's key-value hash, and a list of its
/// revisions, leases, users and members.
fn content(cluster: &Cluster<'_>, file: &str) -> [String; 2] {
    let path = cluster.members[0].dir.join(file);
    let rows =
        ["key", "lease", "authUsers", "members", "members_removed"].map(|bucket| keys_in(&path, bucket));
    let hash = check(cluster, &format!("utl hashkv {file}"), 0);
    fs::remove_file(path).expect("the file");
    [hash, rows.join("-")]
}

/// The keys of one bucket in a data file, one on each line.
fn keys_in(path: &std::path::Path, bucket: &str) -> String {
    let options = bbolt::Options {
        read_only: true,
        ..bbolt::Options::default()
    };
    let db = bbolt::Db::open(&disk::RealDisk::shared(), path, options).expect("a data file");
    let snapshot = db.snapshot();
    let buckets = snapshot.buckets(bbolt::Wait::Block).expect("the buckets");
    assert!(
        buckets.iter().any(|name| name == bucket.as_bytes()),
        "no bucket {bucket}"
    );
    let mut cursor = snapshot
        .cursor(bucket.as_bytes(), bbolt::Wait::Block)
        .expect("a cursor");
    let mut keys = String::new();
    let mut row = cursor.first().expect("a readable page");
    while let Some((key, _)) = row {
        keys += &format!("{key:?}\n");
        row = cursor.next().expect("a readable page");
    }
    keys
}

fn expect_present_state(cluster: &Cluster<'_>) {
    wait_for_archive(cluster);
    let restored = json(&check(cluster, "backup verify --at=latest -w json", 0));
    assert_eq!(restored["hash"], hash(cluster.harness, &cluster.members[0]));
}

#[test]
fn each_second_of_a_run_with_faults_has_the_state_that_the_cluster_had() {
    let bucket = Bucket::start();
    let harness = with_target(&bucket.url());
    let flags = [
        EACH_SECOND[1],
        "--backup-interval=60s",
        "--strict-reconfig-check=false",
    ];
    let mut cluster = Cluster::start(&harness, "archive-moments", &[OURS; 3], &flags);
    let (mut revision, mut moments, mut learner) = (wait_for_archive(&cluster), Vec::new(), None);
    for round in rounds(4) {
        let fault = [
            Fault::Alter,
            Fault::Discard,
            Fault::Status(403),
            Fault::Shorten,
            Fault::Cut,
        ][round % 5];
        let failures = || {
            cluster
                .members
                .iter()
                .map(|member| metric(member, "failures_total"))
                .sum::<u64>()
        };
        let before = failures();
        bucket.fail(Some(("PUT", ".log", fault)));
        let ctl = |line: &str| cluster.ctl_until_success(0, &line.split(' ').collect::<Vec<_>>());
        let lease = ctl("lease grant 999999");
        let lease = lease.split(' ').nth(1).expect("an ID");
        ctl(&format!("put k{} {round} --lease={lease}", round % 3));
        ctl(&format!("user add u{round} --no-password"));
        ctl(&format!("compaction {revision} --physical"));
        if let Some(id) = learner.take() {
            ctl(&format!("member remove {id:x}"));
            ctl(&format!("lease revoke {lease}"));
        } else {
            learner = json(&ctl(
                "member add l --learner --peer-urls=http://127.0.0.1:1 -w json",
            ))["member"]["ID"]
                .as_u64();
        }
        eventually("an upload fails", || (failures() > before).then_some(()));
        bucket.fail(None);
        cluster.restart(
            if round % 4 == 3 {
                cluster.leader()
            } else {
                uploader(&cluster)
            },
            Stop::Kill,
        );
        revision = wait_for_archive(&cluster);
        check(&cluster, "ctl snapshot save live.db", 0);
        moments.push((content(&cluster, "live.db"), next_second()));
    }
    // Write once more, so that the log archive extends past the last point in time that we are going to restore.
    cluster.put(0, "end");
    wait_for_archive(&cluster);
    for (expected, time) in moments {
        check(&cluster, &format!("backup snapshot past.db --at={time}"), 0);
        assert_eq!(content(&cluster, "past.db"), expected, "{time}");
    }
    assert!(gaps(&cluster).is_empty());
}

#[test]
fn the_archive_has_no_gap_while_its_uploader_is_killed_under_load() {
    let bucket = Bucket::start();
    let harness = with_target(&bucket.url());
    let flags: &[&str] = long_form().map_or(&[EACH_SECOND[1], "--backup-interval=3s"], |_| {
        &["--backup-interval=10m"]
    });
    let mut cluster = Cluster::start(&harness, "archive-kills", &[OURS; 3], flags);
    eventually("the first log file", || bucket.objects(".log").pop());
    for round in rounds(3) {
        let (victim, start) = (uploader(&cluster), Instant::now());
        let journal = cluster.members[0].dir.join(format!("journal-{round}"));
        let mut load = harness.start_load(
            &cluster.endpoint((victim + 1) % 3),
            &journal,
            &["-seed", &round.to_string()],
        );
        load.wait_for_lines(&journal, 200);
        cluster.restart(victim, Stop::Kill);
        load.end();
        if long_form().is_some() {
            thread::sleep(Duration::from_secs(10).saturating_sub(start.elapsed()));
            assert!(
                cluster
                    .members
                    .iter()
                    .all(|member| metric(member, "log_lag_seconds") <= 60)
            );
        }
    }
    // Long runs use the default archive interval, which is as long as the timeout in `wait_for_archive`. Sleep first,
    // so that the timeout can't expire before the next upload.
    thread::sleep(long_form().map_or(Duration::ZERO, |_| Duration::from_secs(30)));
    let revision = wait_for_archive(&cluster);
    let range = format!("a z --rev={revision} -w json");
    let restored = get_from_backups(&harness, &format!("--revision={revision}"), &range);
    let live = check(&cluster, &format!("ctl get {range}"), 0);
    assert_eq!(json(&restored)["kvs"], json(&live)["kvs"]);
    assert!(gaps(&cluster).is_empty());
    // Accept backups that are merely unverified, because the background client's frequent compactions can prevent
    // verification. None may be damaged.
    let mut verify = std::process::Command::new(&harness.mainstay);
    let output = verify
        .args(["backup", "verify", "--all"])
        .envs(harness.env.clone())
        .output()
        .expect("it runs");
    let rows = String::from_utf8_lossy(&output.stdout);
    assert!(
        rows.contains("replayed") && !rows.contains("damaged"),
        "{output:?}"
    );
}

#[test]
fn keys_that_no_backup_has_come_back_from_an_encrypted_archive() {
    let (bucket, keys) = (Bucket::start(), Member::new("archive-key"));
    let harness = with_target(&bucket.url());
    let encrypt = format!(
        "--backup-encrypt-to={}",
        tool(&harness, &keys, "backup keygen key", 0).trim()
    );
    let key = format!("--backup-key-file={}", keys.dir.join("key").display());
    let mut cluster = Cluster::start(
        &harness,
        "archive-keys",
        &[OURS],
        &[ONCE, EACH_SECOND[1], &encrypt],
    );
    wait_for_archive(&cluster);
    for line in [
        "put app/a 1",
        "put app/b 1",
        "put apq 1",
        "del ap --prefix",
        "put app/b 2",
        "compaction 6 --physical",
    ] {
        check(&cluster, &format!("ctl {line}"), 0);
    }
    wait_for_archive(&cluster);
    for line in [
        "undo app/a --revision=2",
        &format!("history app/a --backup-target={}", bucket.url()),
        "backup snapshot plain.db --at=latest",
    ] {
        assert!(check(&cluster, line, 1).contains("is encrypted"));
    }
    assert!(check(&cluster, "backup verify", 4).contains("checksums are right"));
    assert!(check(&cluster, &format!("backup verify {key}"), 0).contains("replayed"));
    let found = json(&check(
        &cluster,
        &format!("history app/ --prefix --deleted --since=1h {key} -w json"),
        0,
    ));
    let old = get_from_backups(&harness, &format!("{key} --before-change=apq"), "app/ --prefix");
    assert_eq!(old, "app/a\n1\napp/b\n1\n");
    let deletion = &found["changes"][0]["revision"];
    check(
        &cluster,
        &format!("undo app/ --prefix {key} --before={deletion} --deleted-only --yes"),
        0,
    );
    assert_eq!(check(&cluster, "ctl get a --from-key", 0), "app/a\n1\napp/b\n2\n");

    // Without its encryption setting, the member must refuse to upload both backups and log files.
    cluster.flags = vec![EACH_SECOND[1].to_owned(), "--backup-interval=1s".to_owned()];
    cluster.restart(0, Stop::Term);
    for is_of_archive in [false, true] {
        let is_refusal = |line: &str| {
            line.contains("this one would not be") && line.contains("log archive") == is_of_archive
        };
        eventually("the refusal", || {
            cluster.server(0).log().lines().any(is_refusal).then_some(())
        });
    }
    assert!(
        cluster.members[0]
            .metrics()
            .contains("mainstay_backup_failing{cause=\"settings\"}")
    );
    assert!(bucket.objects(".db.zst").is_empty() && bucket.objects(".log").is_empty());
    assert!(
        bucket
            .objects(".age")
            .iter()
            .all(|bytes| bytes.starts_with(b"age-encryption.org"))
    );
    cluster.flags.push("--backup-encrypt-to=none".to_owned());
    cluster.restart(0, Stop::Term);
    eventually("both continue", || {
        bucket.objects(".db.zst").pop().and(bucket.objects(".log").pop())
    });
}

/// Starts a member and fills `segments` WAL segments while all uploads fail. It then restarts the member, which purges
/// any segments that `--backup-log-hold` doesn't keep for the log archive.
fn write_during_outage<'a>(harness: &'a Harness, bucket: &Bucket, segments: u32, hold: &str) -> Cluster<'a> {
    let flags = [
        ONCE,
        EACH_SECOND[1],
        "--max-wals=1",
        "--snapshot-count=3",
        "--max-request-bytes=9000000",
        &format!("--backup-log-hold={hold}"),
    ];
    let mut cluster = Cluster::start(harness, &format!("archive-hold-{hold}"), &[OURS], &flags);
    wait_for_archive(&cluster);
    bucket.fail(Some(("PUT", "", Fault::Status(403))));
    // These puts name a lease that doesn't exist, so they fail. They fill the WAL without growing the data file.
    for _ in 0..33 * segments {
        assert!(
            cluster
                .try_ctl(
                    0,
                    &["put", "a", "--lease=1", "--command-timeout=60s"],
                    &"x".repeat(2_000_000)
                )
                .1
                .contains("lease not found")
        );
    }
    for round in rounds(10) {
        cluster.ctl(0, &["put", "a", &round.to_string()]);
        thread::sleep(long_form().map_or(Duration::ZERO, |_| Duration::from_secs(1)));
    }
    cluster.restart(0, Stop::Term);
    cluster
}

#[test]
fn an_outage_loses_no_entry_that_fits_into_the_held_segments() {
    let bucket = Bucket::start();
    let harness = with_target(&bucket.url());
    let cluster = write_during_outage(&harness, &bucket, 1, "128MB");
    eventually("a segment is held", || {
        (metric(&cluster.members[0], "log_held_bytes") > 0).then_some(())
    });
    bucket.fail(None);
    expect_present_state(&cluster);
    assert_eq!(bucket.objects(".db.zst").len(), 1);
    eventually("it is released", || {
        (metric(&cluster.members[0], "log_held_bytes") == 0).then_some(())
    });
}

#[test]
fn the_only_base_of_the_archive_is_not_deleted_without_confirmation() {
    let bucket = Bucket::start();
    let harness = with_target(&bucket.url());
    let cluster = Cluster::start(&harness, "archive-base", &[OURS], &EACH_SECOND);
    cluster.put(0, "a");
    wait_for_archive(&cluster);
    let list = json(&check(&cluster, "backup list -w json", 0));
    let delete = format!("backup delete {}", list[0]["id"].as_str().expect("an ID"));
    cluster.put(0, "b");
    wait_for_archive(&cluster);
    check(&cluster, "backup now", 0);
    assert!(check(&cluster, &delete, 1).contains("the log archive needs this backup"));
    check(&cluster, &format!("{delete} --force"), 0);
    assert_eq!(gaps(&cluster), ["lost-file"]);
}

#[test]
fn a_backup_follows_a_gap() {
    let bucket = Bucket::start();
    let harness = with_target(&bucket.url());
    let mut cluster = write_during_outage(&harness, &bucket, 2, "128MB");
    // The log archive now has a gap, so the member starts a new backup. It must also release the WAL segment that it
    // was keeping for the archive, because that segment can't fill the gap and the backup may need the disk space.
    eventually("the backup has begun", || {
        let log = cluster.server(0).log();
        let (_, rest) = log.split_once("the log archive needs a new backup")?;
        rest.contains("backup failed").then_some(())
    });
    eventually("the segment is released", || {
        (metric(&cluster.members[0], "log_held_bytes") == 0).then_some(())
    });
    bucket.fail(Some(("PUT", ".log", Fault::Status(403))));
    eventually("a second backup", || {
        (bucket.objects(".json").len() > 1).then_some(())
    });
    bucket.fail(None);
    cluster.put(0, "b");
    expect_present_state(&cluster);
    assert_eq!(gaps(&cluster), ["not-archived"]);
    assert!(check(&cluster, "backup snapshot a.db --revision=3", 1).contains("--revision=1"));
    assert!(metric(&cluster.members[0], "log_gap_timestamp_seconds") > 0);
}

#[test]
fn a_stalled_target_delays_no_write_and_loses_no_second() {
    let bucket = Bucket::start();
    let harness = with_target(&bucket.url());
    let cluster = Cluster::start(&harness, "archive-stall", &[OURS], &EACH_SECOND);
    wait_for_archive(&cluster);
    bucket.fail(Some(("PUT", ".log", Fault::Stall)));
    cluster.put(0, "a");
    eventually("the upload stalls", || bucket.is_stalled().then_some(()));
    // Wait for two second boundaries after each write, because the first may pass before the member's archiver has
    // noticed the write.
    let write = |round: usize| {
        (
            cluster.ctl(0, &["put", "a", &round.to_string()]),
            next_second(),
            next_second(),
        )
            .2
    };
    let times: Vec<String> = rounds(2).map(write).collect();
    assert!(metric(&cluster.members[0], "log_lag_seconds") > 0);
    let last = format!("backup snapshot early.db --at={}", times.last().expect("a time"));
    assert!(check(&cluster, &last, 1).contains("the target ends at"));
    bucket.fail(None);
    cluster.put(0, "end");
    wait_for_archive(&cluster);
    for (round, time) in times.iter().enumerate() {
        assert_eq!(
            get_from_backups(&harness, &format!("--at={time}"), "a"),
            format!("a\n{round}\n")
        );
    }
}

#[test]
fn a_cluster_that_goes_back_to_old_files_begins_another_chain() {
    let bucket = Bucket::start();
    let harness = with_target(&bucket.url());
    let mut cluster = Cluster::start(&harness, "archive-fork", &[OURS], &EACH_SECOND);
    // Add some revisions before the history forks, because `--at=latest` refuses a history that has lost half of its
    // revisions.
    for _ in 0..4 {
        cluster.ctl(0, &["put", "a", "zero"]);
    }
    wait_for_archive(&cluster);
    let (data, old) = (cluster.members[0].data(), cluster.members[0].dir.join("old"));
    cluster.stop(0, Stop::Term);
    conformance::copy(&data, &old);
    // Wait for the next second. Restore points have one-second resolution, so the following writes must not fall in the
    // same second as the first backup.
    next_second();
    // Fork the history three times, by restarting from the same old data directory and writing different values. The
    // second fork has the same indexes, terms and revisions as the first, and the third has fewer.
    let times = [("one", 2), ("two", 2), ("three", 1)].map(|(value, puts)| {
        fs::remove_dir_all(&data).expect("the data");
        conformance::copy(&old, &data);
        bucket.fail(Some(("GET", "bucket", Fault::Status(403))));
        cluster.start_all();
        for _ in 0..puts {
            cluster.ctl(0, &["put", "a", value]);
        }
        bucket.fail(None);
        wait_for_archive(&cluster);
        cluster.stop(0, Stop::Kill);
        if value != "one" {
            assert!(check(&cluster, "backup verify --at=latest", 1).contains("two histories"));
            check(&cluster, "backup accept-loss", 0);
        }
        (
            value,
            json(&check(&cluster, "backup verify --at=latest -w json", 0))["time"].take(),
            next_second(),
        )
    });
    assert_eq!(gaps(&cluster), ["fork"; 2]);
    for (value, time, _) in times {
        let at = format!("--at={}", time.as_str().expect("a time"));
        assert_eq!(
            get_from_backups(&harness, &at, "a --print-value-only").trim(),
            value
        );
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn one_member_archives_a_cluster_of_etcd_and_etcd_restores_the_result() {
    let bucket = Bucket::start();
    let mut harness = with_target(&bucket.url());
    harness.env.extend([
        ("ETCD_BACKUP_INTERVAL", "4s".to_owned()),
        ("ETCD_BACKUP_LOG_INTERVAL", "1s".to_owned()),
    ]);
    let mut cluster = Cluster::new(
        &harness,
        "archive-mixed",
        &[
            Program::Mainstay("3.5"),
            Program::Etcd("3.5"),
            Program::Etcd("3.5"),
        ],
        &[],
    );
    cluster.snapshots = Some(FREQUENT_SNAPSHOTS);
    cluster.start_all();
    wait_for_archive(&cluster);
    // The member misses these entries and catches up by snapshot, so it can't archive them.
    cluster.stop(0, Stop::Term);
    (0..30).for_each(|_| cluster.put(1, "c"));
    cluster.spawn(0, &[]);
    cluster.wait(0);
    wait_for_archive(&cluster);
    assert_eq!(gaps(&cluster), ["not-archived"]);
    cluster.restart(1, Stop::Term);
    for key in ["a", "b"] {
        cluster.put(1, key);
    }
    let revision = wait_for_archive(&cluster);
    check(
        &cluster,
        &format!("backup snapshot past.db --before={revision}"),
        0,
    );
    let restored = Member::new("archive-restored");
    crate::backup::restore_file(
        &harness,
        "3.5",
        &cluster.members[0].dir.join("past.db"),
        &restored,
    );
    let _server = restored.start(&harness, Program::Etcd("3.5"), &[]);
    assert_eq!(
        restored.ctl(&harness, &["get", "a", "z"]),
        cluster.ctl(1, &["get", "a", "z", &format!("--rev={}", revision - 1)])
    );
}

#[test]
fn a_member_that_stops_uploads_its_last_changes_or_warns() {
    let bucket = Bucket::start();
    let harness = with_target(&bucket.url());
    let member = Member::new("archive-stop");
    let stop_warns = |value: &str, fault| {
        let mut server = member.start(&harness, OURS, &[ONCE, "--backup-log-interval=1h"]);
        eventually("the log archive runs", || {
            (metric(&member, "log_index") > 0).then_some(())
        });
        bucket.fail(fault);
        member.ctl(&harness, &["put", "a", value]);
        run("sh".as_ref(), &["-c", &format!("kill {}", server.id())]);
        server.wait();
        server.log().contains("may lack the last changes")
    };
    // Allow a few attempts, because on an overloaded machine the final upload can outlast the shutdown timeout.
    assert!((0..5).any(|_| !stop_warns("1", None)));
    assert_eq!(get_from_backups(&harness, "", "a"), "a\n1\n");
    assert!(stop_warns("2", Some(("PUT", ".log", Fault::Stall))));
}
