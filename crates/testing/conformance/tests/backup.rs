//! Tests scheduled backups and the backup commands. The backups go to directories or to a fake S3 bucket with injected
//! failures, and some of the clusters include real etcd members.

use std::process::Command;
use std::{fs, thread};

use conformance::bucket::{Bucket, Fault};
use conformance::cluster::Cluster;
use conformance::{Harness, Member, Program, Stop, eventually, run};
use serde_json::Value;

pub(crate) const OURS: Program = Program::Mainstay("3.7");
const SAVED: &str = "saved a verified backup";
/// An interval so long that only one scheduled backup happens during a test.
pub(crate) const ONCE: &str = "--backup-interval=36500d";
const TOKEN: &str = "secret-token";

/// A harness that passes a backup target and S3 credentials in the environment.
pub(crate) fn with_target(url: &str) -> Harness {
    let env = [
        ("ETCD_BACKUP_TARGET", url),
        ("AWS_ACCESS_KEY_ID", "id"),
        ("AWS_SECRET_ACCESS_KEY", TOKEN),
        ("AWS_SESSION_TOKEN", TOKEN),
    ];
    Harness {
        env: env.map(|(name, value)| (name, value.to_owned())).into(),
        ..Harness::find()
    }
}

/// Runs `mainstay LINE` in a member's directory and checks the exit code. Returns stdout, plus stderr if it failed.
#[track_caller]
pub(crate) fn tool(harness: &Harness, member: &Member, line: &str, code: i32) -> String {
    let mut command = Command::new(&harness.mainstay);
    command
        .args(line.split(' '))
        .envs(harness.env.clone())
        .env("ETCDCTL_ENDPOINTS", member.endpoint());
    let output = command.current_dir(&member.dir).output().expect("it runs");
    let [out, errors] =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    assert_eq!(output.status.code(), Some(code), "{line}: {out}{errors}");
    if code == 0 { out } else { out + &errors }
}

/// Restores the state that `flags` select from the backups into a new member, and runs `get ARGUMENTS` there.
#[track_caller]
pub(crate) fn get_from_backups(harness: &Harness, flags: &str, arguments: &str) -> String {
    let copy = Member::new("backup-copy");
    let snapshot = format!("backup snapshot copy.db {flags}");
    tool(harness, &copy, snapshot.trim_end(), 0);
    // The copy must not inherit the backup target from the harness.
    let plain = Harness {
        mainstay: harness.mainstay.clone(),
        ..Harness::find()
    };
    let peer = copy.peer();
    let restore = format!(
        "utl snapshot restore copy.db --data-dir={} --initial-cluster=default={peer} --initial-advertise-peer-urls={peer}",
        copy.data().display()
    );
    tool(&plain, &copy, &restore, 0);
    let _server = copy.start(&plain, OURS, &[]);
    tool(&plain, &copy, &format!("ctl get {arguments}"), 0)
}

pub(crate) fn json(text: &str) -> Value {
    serde_json::from_str(text).expect("JSON")
}

pub(crate) fn hash(harness: &Harness, member: &Member) -> Value {
    json(&member.ctl(harness, &["endpoint", "hashkv", "-w", "json"]))[0]["HashKV"]["hash"].clone()
}

/// Waits for a verified backup that contains the member's current data.
fn wait_for_current(harness: &Harness, member: &Member, bucket: &Bucket) {
    let hash = hash(harness, member);
    eventually("a backup has the newest data", || {
        let manifest: Value = serde_json::from_slice(&bucket.objects(".json").pop()?).ok()?;
        (manifest["content"]["hash"] == hash && manifest["comparison"]["verified"] == true).then_some(())
    });
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn etcd_restores_the_newest_file_of_a_mixed_cluster() {
    thread::scope(|scope| {
        for line in ["3.5", "3.6", "3.7"] {
            scope.spawn(move || restore_with_etcd(line));
        }
    });
}

/// Creates the data directory of a member with etcd's own tool.
pub(crate) fn restore_file(harness: &Harness, line: &str, file: &std::path::Path, restored: &Member) {
    let (peer, data) = (restored.peer(), restored.data());
    let args = format!(
        "snapshot restore {} --data-dir={} --initial-cluster=default={peer} --initial-advertise-peer-urls={peer}",
        file.display(),
        data.display()
    );
    let (done, text) = run(
        &harness.etcd_program(line, "etcdutl"),
        &args.split(' ').collect::<Vec<_>>(),
    );
    assert!(done, "{text}");
}

fn restore_with_etcd(line: &'static str) {
    let bucket = Bucket::start();
    let mut harness = with_target(&bucket.url());
    harness.env.push(("ETCD_BACKUP_INTERVAL", "1s".to_owned()));
    // A backup is verified by comparing its hash with another member's. The only other member here runs etcd, so this
    // checks that verification works against etcd.
    let programs = [Program::Etcd(line), Program::Mainstay(line)];
    let cluster = Cluster::start(&harness, &format!("backup-{line}"), &programs, &[]);
    for key in ["a", "a", "b"] {
        cluster.put(0, key);
    }
    cluster.ctl(0, &["compaction", "4", "--physical"]);
    wait_for_current(&harness, &cluster.members[0], &bucket);

    let restored = Member::new(&format!("backup-restored-{line}"));
    let file = restored.dir.join("newest.db");
    tool(
        &harness,
        &cluster.members[0],
        &format!("backup snapshot {}", file.display()),
        0,
    );
    restore_file(&harness, line, &file, &restored);
    let _server = restored.start(&harness, Program::Etcd(line), &[]);
    assert_eq!(hash(&harness, &restored), hash(&harness, &cluster.members[0]));
    assert!(tool(&harness, &restored, "backup now", 0).contains("Verified"));
    let clusters = tool(&harness, &restored, "backup list", 1);
    for words in ["--cluster-id=", "(revision ", "), member "] {
        assert_eq!(clusters.matches(words).count(), 2, "{clusters}");
    }
}

#[test]
fn a_member_that_was_paused_catches_up_before_its_next_backup() {
    let bucket = Bucket::start();
    let harness = with_target(&bucket.url());
    let mut cluster = Cluster::own(&harness, "backup-paused", 3);
    cluster.flags = vec![ONCE.to_owned()];
    cluster.start_all();
    // The follower with the lowest ID has its turn as soon as a period begins.
    let id = |at: &usize| u64::from_str_radix(&cluster.id(*at), 16).expect("an ID");
    let paused = (0..3).min_by_key(id).expect("a member");
    let leader = (paused + 1) % 3;
    cluster.flags = vec!["--backup-interval=2s".to_owned()];
    cluster.restart(paused, Stop::Term);
    cluster.make_leader(leader);
    eventually("a backup", || {
        cluster.server(paused).log().contains(SAVED).then_some(())
    });

    cluster.server(paused).signal("STOP");
    // This is more than the socket buffers can hold.
    for _ in 0..20 {
        let (is_done, text) = cluster.try_ctl(leader, &["put", "large"], &"x".repeat(500_000));
        assert!(is_done, "{text}");
    }
    let revision = cluster.status(leader).expect("a status")["header"]["revision"].clone();
    let date = |offset| run("date".as_ref(), &["-u", "-d", offset, "+%Y%m%dT%H%M%S"]).1;
    let next_period = date("2 seconds");
    eventually("a backup is due", || (date("now") >= next_period).then_some(()));
    // The member wakes up believing that it has a leader, but can't catch up yet.
    let others = [leader, (leader + 1) % 3];
    others.iter().for_each(|at| cluster.server(*at).signal("STOP"));
    cluster.server(paused).signal("CONT");
    eventually("it misses its leader", || {
        (cluster.members[paused].metric("etcd_server_has_leader") == 0).then_some(())
    });
    others.iter().for_each(|at| cluster.server(*at).signal("CONT"));

    let manifest = eventually("a new backup", || {
        let mut manifests = bucket.objects(".json").into_iter();
        manifests.find_map(|bytes| {
            let manifest: Value = serde_json::from_slice(&bytes).ok()?;
            (manifest["id"].as_str()? >= next_period.trim()).then_some(manifest)
        })
    });
    assert_eq!(manifest["content"]["revision"], revision);
}

#[test]
fn backups_continue_without_the_member_that_made_them() {
    let bucket = Bucket::start();
    let harness = with_target(&bucket.url());
    let mut cluster = Cluster::start(&harness, "backup-turns", &[OURS; 3], &[]);
    let first = eventually("the target alone enables backups", || {
        (0..3).find(|at| cluster.server(*at).log().contains(SAVED))
    });
    let oldest = bucket.objects(".json").remove(0);
    let [second, third] = [1, 2].map(|step| (first + step) % 3);
    tool(&harness, &cluster.members[second], "backup now --name=kept", 0);

    cluster.flags = [
        "--backup-interval=1s",
        // Use a short log archive interval. A member only deletes old backups after it has checked where the log
        // archive ends, and that can take a whole interval.
        "--backup-log-interval=1s",
        "--backup-retention=0",
        "--backup-keep=none",
    ]
    .map(String::from)
    .into();
    cluster.restart(second, Stop::Term);
    cluster.stop(first, Stop::Kill);
    cluster.put(second, "a");
    wait_for_current(&harness, &cluster.members[second], &bucket);
    eventually("the oldest backup is pruned", || {
        (!bucket.objects(".json").contains(&oldest)).then_some(())
    });

    cluster.stop(second, Stop::Kill);
    let check = |line, code| tool(&harness, &cluster.members[third], line, code);
    assert!(check("backup now --name=alone", 4).contains("no quorum"));
    check("backup verify alone", 4);
    assert!(check("backup prune", 0).contains("last-verified"));
    check("backup verify kept", 0);
    check("backup delete kept", 0);
    check("backup verify kept", 1);
}

#[test]
fn a_frozen_member_does_not_hold_up_a_backup() {
    let (bucket, harness) = (Bucket::start(), Harness::find());
    let configured = with_target(&bucket.url());
    let mut cluster = Cluster::start(&harness, "backup-frozen", &[OURS; 3], &[]);
    // Followers are asked for their hashes in the order of their IDs, so the frozen one will be asked first.
    let mut order = cluster.all();
    order.sort_by_cached_key(|at| u64::from_str_radix(&cluster.id(*at), 16).expect("an ID"));
    let (frozen, maker) = (order[0], order[1]);
    cluster.stop(maker, Stop::Term);
    cluster.server(frozen).signal("STOP");
    cluster.harness = &configured;
    cluster.spawn(maker, &["--backup-interval=1s"]);
    eventually("the other two members verify a backup", || {
        cluster.server(maker).log().contains(SAVED).then_some(())
    });
}

#[test]
fn no_fault_of_the_target_passes_for_a_success() {
    let faults = [
        (("GET", "bucket", Fault::Status(403)), "denied", "cannot list"),
        (("GET", "bucket", Fault::LongToken), "target", "too long"),
        (("PUT", ".db.zst", Fault::Status(403)), "denied", "cannot write"),
        (("GET", ".db.zst", Fault::Status(403)), "denied", "cannot read"),
        (("PUT", ".db.zst", Fault::Status(500)), "target", "cannot write"),
        (("PUT", ".json", Fault::Status(503)), "target", "cannot write"),
        (("PUT", ".db.zst", Fault::Cut), "target", "cannot write"),
        (("GET", ".db.zst", Fault::Cut), "target", "cannot read"),
        (("PUT", ".db.zst", Fault::Discard), "read-back", "is missing"),
        (("PUT", ".json", Fault::Discard), "read-back", "is missing"),
        (("PUT", ".db.zst", Fault::Alter), "read-back", "SHA-256"),
        (("PUT", ".db.zst", Fault::Shorten), "read-back", "SHA-256"),
        (("PUT", ".json", Fault::Alter), "read-back", "other bytes"),
    ];
    thread::scope(|scope| {
        for (number, (fault, cause, words)) in faults.into_iter().enumerate() {
            scope.spawn(move || {
                let (bucket, member) = (Bucket::start(), Member::new(&format!("backup-fault-{number}")));
                let harness = with_target(&bucket.url());
                bucket.fail(Some(fault));
                let server = member.start(&harness, OURS, &["--backup-interval=1s"]);
                let error = tool(&harness, &member, "backup now", 1);
                assert!(
                    error.contains(words) && !error.contains(TOKEN),
                    "{fault:?}: {error}"
                );
                eventually(words, || server.log().contains(words).then_some(()));
                let findings = tool(&harness, &member, "ctl doctor -w json --command-timeout=30s", 7);
                assert!(
                    findings.contains("backup-failing") && findings.contains("backup-old"),
                    "{findings}"
                );
                let (page, log) = (member.metrics(), server.log());
                assert!(
                    page.contains(&format!("mainstay_backup_failing{{cause=\"{cause}\"}} 1")),
                    "{fault:?}: {log}"
                );
                assert!(page.contains("mainstay_backup_last_timestamp_seconds 0"));
                assert!(!log.contains("saved a") && !log.contains(TOKEN), "{log}");

                bucket.fail(None);
                eventually("the failure ends", || {
                    (!member.metrics().contains("mainstay_backup_failing")).then_some(())
                });
                tool(&harness, &member, "backup verify --all", 0);
            });
        }
    });
}

#[test]
fn a_stalled_upload_holds_no_pages_and_does_not_delay_the_stop() {
    let bucket = Bucket::start();
    let (plain, harness) = (Harness::find(), with_target(&bucket.url()));
    let mut cluster = Cluster::start(&plain, "backup-stall", &[OURS], &[ONCE]);
    // Write 24 MiB of noise, so that even the compressed backup is large enough to need a multipart upload.
    for _ in 0..24 {
        let noise: String = (0..1 << 20).map(|_| fastrand::alphanumeric()).collect();
        assert!(cluster.try_ctl(0, &["put", "a"], &noise).0);
    }
    tool(&harness, &cluster.members[0], "backup now", 0);
    bucket.fail(Some(("PUT", ".db.zst", Fault::Stall)));
    cluster.harness = &harness;
    cluster.restart(0, Stop::Term);
    eventually("the upload begins", || bucket.is_stalled().then_some(()));
    cluster.put(0, "a");
    cluster.ctl(0, &["compaction", "26", "--physical"]);
    cluster.ctl(0, &["defrag", "--command-timeout=60s"]);
    let status = json(&cluster.ctl(0, &["endpoint", "status", "-w", "json"]));
    assert!(
        status[0]["Status"]["dbSize"].as_u64().expect("a size") < 1 << 20,
        "{status}"
    );
    cluster.end();
    assert_eq!(bucket.objects(".json").len(), 1);
}

#[test]
fn deleted_keys_come_back_from_encrypted_backups() {
    let member = Member::new("backup-keys");
    let target = member.dir.join("target").display().to_string();
    let harness = with_target(&target);
    let check = |line: &str, code| tool(&harness, &member, line, code);
    let encrypt = format!("--backup-encrypt-to={}", check("backup keygen key", 0).trim());
    check("backup keygen key", 1);
    check("backup keygen other", 0);
    let server = member.start(&harness, OURS, &[&encrypt, ONCE]);
    eventually(SAVED, || server.log().contains(SAVED).then_some(()));
    assert!(check("backup now", 1).contains("is encrypted"));
    for lines in [
        ["put app/a secret-a", "put app/b secret-b", "put apq 1", "put z 1"],
        [
            "del ap --prefix",
            "put app/b newer",
            "put z 2",
            "compaction 8 --physical",
        ],
    ] {
        for line in lines {
            check(&format!("ctl {line}"), 0);
        }
        check(&format!("backup now {encrypt}"), 0);
    }
    assert_eq!(
        run("grep".as_ref(), &["-r", "secret-a", &target]),
        (false, String::new())
    );
    for line in [
        "undo z --revision=5",
        "undo z --revision=5 --backup-key-file=other",
        &format!("history z --since=1d --backup-target={target}"),
        "backup snapshot plain.db",
    ] {
        assert!(check(line, 1).contains("is encrypted"));
    }
    check("backup verify", 4);
    check("backup verify --all --backup-key-file=key", 0);
    check("backup snapshot plain.db --backup-key-file=key", 0);
    check("utl snapshot restore plain.db --data-dir=restored", 0);

    let found = json(&check(
        "history app/ --prefix --deleted --backup-key-file=key -w json",
        0,
    ));
    let deletions = found["changes"].as_array().expect("a list");
    assert!(deletions.iter().any(|change| change["key"] == "app/a"), "{found}");
    let undo = "undo app/ --prefix --backup-key-file=key";
    let keys = || check("ctl get a --from-key", 0).replace('\n', " ");
    check(&format!("{undo} --dry-run"), 0);
    assert_eq!(keys(), "app/b newer z 2 ");
    check(&format!("{undo} --yes"), 0);
    assert_eq!(keys(), "app/a secret-a app/b newer z 2 ");

    // The current backup interval already has a backup, so the member must not take another when it restarts.
    server.stop(Stop::Kill);
    let server = member.start(&harness, OURS, &[&encrypt, ONCE]);
    eventually("the member lists the target", || {
        (!member.metrics().contains("last_timestamp_seconds 0")).then_some(())
    });
    assert_eq!(
        check("backup verify --all --backup-key-file=key", 0)
            .matches("verified")
            .count(),
        3
    );

    // After a key change, the log archive needs a new base backup that the new key can decrypt.
    server.stop(Stop::Term);
    let encrypt = format!("--backup-encrypt-to={}", check("backup keygen new", 0).trim());
    let server = member.start(&harness, OURS, &[&encrypt, ONCE]);
    eventually(SAVED, || server.log().contains(SAVED).then_some(()));
}

#[test]
fn wrong_settings_stop_the_start_and_are_not_logged() {
    let member = Member::new("backup-settings");
    for (target, flag) in [
        ("s3://user:SECRET@bucket", ONCE),
        ("s3://bucket", "--backup-encrypt-to=AGE-SECRET-KEY-1"),
        ("s3://bucket", "--backup-interval=6"),
        ("s3://bucket", "--backup-log-interval=500ms"),
        ("s3://bucket", "--backup-log-hold=1G"),
        ("s3://bucket", "--backup-rate-limit=20"),
    ] {
        let mut server = member.spawn(&with_target(target), OURS, &[flag]);
        assert_eq!(server.wait().code(), Some(1));
        let log = server.log();
        assert!(
            log.contains("invalid --backup-") && !log.contains("SECRET"),
            "{log}"
        );
    }
}

#[test]
fn a_malformed_credential_url_fails_the_backup_and_not_the_member() {
    let member = Member::new("backup-malformed");
    let mut harness = with_target("s3://bucket?endpoint=http://127.0.0.1:1");
    harness.env.retain(|(name, _)| !name.starts_with("AWS_"));
    harness
        .env
        .push(("AWS_METADATA_ENDPOINT", "127.0.0.1:1".to_owned()));
    let server = member.start(&harness, OURS, &[ONCE]);
    eventually("the backups keep failing with advice", || {
        (server.log().matches("is malformed").count() >= 4).then_some(())
    });
    assert!(member.metrics().contains("mainstay_backup_failing{"));
    member.ctl(&harness, &["put", "a", "b"]);
}

#[test]
fn backups_resume_once_a_malformed_token_is_corrected() {
    use std::io::{Read, Write};

    let (bucket, member) = (Bucket::start(), Member::new("backup-token"));
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}/", listener.local_addr().expect("an address"));
    let [presented, issued] = ["presented", "issued"].map(|name| member.dir.join(name));
    let write = |path: &std::path::Path, token: &str| std::fs::write(path, token).expect("a token");
    write(&presented, "a\n");
    write(&issued, "b\\n");
    let mut harness = with_target(&bucket.url());
    let [id, secret] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|wanted| {
        let at = harness.env.iter().position(|(name, _)| *name == wanted);
        harness.env.remove(at.expect("a key")).1
    });
    harness.env.extend([
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", url),
        (
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
            presented.display().to_string(),
        ),
    ]);
    let source = issued.clone();
    std::thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            let _ = socket.read(&mut [0; 4096]);
            let token = std::fs::read_to_string(&source).unwrap_or_default();
            let keys = format!(r#""AccessKeyId":"{id}","SecretAccessKey":"{secret}","Token":"{token}""#);
            let _ = write!(
                socket,
                "HTTP/1.0 200 OK\r\n\r\n{{{keys},\"Expiration\":\"2999-01-01T00:00:00Z\"}}"
            );
        }
    });
    let server = member.start(&harness, OURS, &[ONCE]);
    let expect = |text: &str| eventually(text, || server.log().contains(text).then_some(()));
    expect("presented has a malformed token");
    write(&presented, "a");
    expect("the response has a malformed token");
    write(&issued, "b");
    expect("saved a verified backup");
}

#[test]
fn the_preflight_tries_the_settings_and_the_target() {
    let (bucket, member) = (Bucket::start(), Member::new("backup-preflight"));
    let harness = with_target(&bucket.url());
    // An unusable WAL directory makes `doctor` skip its slow disk test.
    let line = format!(
        "doctor --preflight -- --wal-dir=/proc/wal {}",
        crate::doctor::listeners(&member).join(" ")
    );
    let preflight = |flag: &str, code| tool(&harness, &member, &format!("{line} {flag}"), code);
    assert!(preflight("--backup-interval=6", 1).contains("invalid --backup-interval"));
    assert!(preflight("--backup-work-dir=missing", 7).contains("cannot write to missing"));
    assert!(!preflight(ONCE, 7).contains("Backups would fail"));
    bucket.fail(Some(("GET", "bucket", Fault::Status(403))));
    let report = preflight(ONCE, 7);
    assert!(
        report.contains("Backups would fail") && !report.contains(TOKEN),
        "{report}"
    );
}

#[test]
fn refused_requests_leave_no_content_in_the_log_archive() {
    let (bucket, member) = (Bucket::start(), Member::new("backup-refused"));
    let harness = with_target(&bucket.url());
    let _server = member.start(&harness, OURS, &[ONCE, "--backup-log-interval=1s"]);
    let check = |line: &str, code| tool(&harness, &member, line, code);
    let archived = || member.metric("mainstay_backup_log_revision");
    eventually("the log archive runs", || (archived() > 0).then_some(()));
    check("ctl user add root:pw", 0);
    check("ctl auth enable", 0);
    // Use random-looking digits as the value, so that compression can't shrink it to less than a third of its size.
    let noise: String = (1..6000u64).map(|n| n.wrapping_pow(23).to_string()).collect();
    let noise = &noise[..60_000];
    for request in ["put a", "del", "user get", "role delete"] {
        check(&format!("ctl {request} {noise}"), 1);
    }
    check("ctl put a b --user=root:pw", 0);
    eventually("the put is archived", || (archived() == 2).then_some(()));
    assert!(bucket.objects(".log").concat().len() < 10_000);
    assert_eq!(get_from_backups(&harness, "", "a --user=root:pw"), "a\nb\n");
}

#[test]
fn a_target_that_will_not_survive_is_reported_at_the_start() {
    let (member, dir) = (
        Member::new("backup-volatile"),
        tempfile::tempdir_in("/dev/shm").expect("a directory"),
    );
    let harness = with_target(&format!("file://{}/new", dir.path().display()));
    let server = member.start(&harness, OURS, &[ONCE]);
    eventually("the warning", || {
        server.log().contains("not on persistent storage").then_some(())
    });
}

#[test]
fn a_missing_volume_is_not_filled_in_until_it_is_marked() {
    let member = Member::new("backup-unmounted");
    let target = member.dir.join("target");
    let harness = with_target(&target.display().to_string());
    let check = |line: &str, code| tool(&harness, &member, line, code);
    let start = || member.start(&harness, OURS, &[ONCE, "--backup-log-interval=1s"]);
    let expect_refusal = || {
        assert!(check("backup now", 1).contains("mainstay backup mark"));
        eventually("the member notices", || {
            member.metrics().contains("cause=\"unmarked\"").then_some(())
        });
    };
    let server = start();
    eventually(SAVED, || server.log().contains(SAVED).then_some(()));
    fs::rename(&target, member.dir.join("volume")).expect("the test's own files");
    expect_refusal();
    assert!(check("backup list", 1).contains("is not a directory"));
    server.stop(Stop::Kill);

    // Now the target is an empty mount point.
    fs::create_dir(&target).expect("the member hasn't created it");
    let _server = start();
    check("ctl put a b", 0);
    expect_refusal();
    assert_eq!(fs::read_dir(&target).expect("a directory").count(), 0);
    check("backup mark", 0);
    eventually("the put is archived", || {
        (member.metric("mainstay_backup_log_revision") == 2).then_some(())
    });
    assert_eq!(get_from_backups(&harness, "", "a"), "a\nb\n");
}

#[test]
fn lost_data_is_reported_until_the_loss_is_accepted() {
    let member = Member::new("backup-loss");
    let harness = with_target(&member.dir.join("target").display().to_string());
    let check = |line: &str, code| tool(&harness, &member, line, code);
    let start = |log: &str| member.start(&harness, OURS, &[ONCE, &format!("--backup-log-interval={log}")]);
    let endpoints = format!("--endpoints={}", member.endpoint());
    let is_reported = || {
        run(&harness.mainstay, &["doctor", &endpoints])
            .1
            .contains("without its data")
    };
    let server = start("0");
    check("ctl put a old", 0);
    check("backup now", 0);
    server.stop(Stop::Kill);
    fs::remove_dir_all(member.data()).expect("the test's own files");
    let server = start("0");
    eventually("the loss is recorded", || {
        server.log().contains("data that this member lacks").then_some(())
    });
    for line in ["ctl put b 1", "ctl put b 2", "backup now"] {
        check(line, 0);
    }
    server.stop(Stop::Kill);
    let _server = start("1s");
    eventually("doctor remembers", || is_reported().then_some(()));
    assert!(check("backup verify --at=latest", 1).contains("two histories"));
    check("backup accept-loss", 0);
    eventually("the finding ends", || (!is_reported()).then_some(()));
    check("backup verify --at=latest", 0);
}
