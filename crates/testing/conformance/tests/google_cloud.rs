//! Backups in fake-gcs-server, an emulator of Google Cloud Storage. It has no multipart uploads, so all files stay small.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use conformance::cluster::Cluster;
use conformance::{Harness, Member, Stop};

use crate::backup::{ONCE, OURS, get_from_backups, hash, json, tool};
use crate::log_archive::{gaps, wait_for_archive};

#[test]
#[ignore = "needs fake-gcs-server: run `cargo xtask interop`"]
fn backups_and_the_log_archive_are_saved_verified_and_restored() {
    let (mut harness, operator) = (Harness::find(), Member::new("gcs-operator"));
    let account = operator.dir.join("account.json");
    // The emulator exits when its input closes, so it doesn't outlive a failed test.
    let mut emulator = Command::new(harness.peers.join("fake-gcs-server"))
        .arg(&account)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the emulator runs");
    let mut output = BufReader::new(emulator.stdout.take().expect("a pipe")).lines();
    let endpoint = output.next().and_then(Result::ok).expect("the emulator's URL");
    let target = (
        "ETCD_BACKUP_TARGET",
        format!("gs://backups/etcd/main?endpoint={endpoint}"),
    );

    harness.env = vec![target.clone(), ("GOOGLE_BEARER_TOKEN", "wrong".to_owned())];
    assert!(tool(&harness, &operator, "backup list", 1).contains("401 Unauthorized"));

    harness.env = vec![
        target,
        ("GOOGLE_APPLICATION_CREDENTIALS", account.display().to_string()),
    ];
    let mut cluster = Cluster::start(&harness, "gcs", &[OURS], &[ONCE, "--backup-log-interval=1s"]);
    wait_for_archive(&cluster);
    let put = |value| {
        cluster.ctl(0, &["put", "a", value]);
        wait_for_archive(&cluster)
    };
    let first = put("1");
    tool(&harness, &cluster.members[0], "backup now --name=by-hand", 0);
    put("2");
    let live = hash(&harness, &cluster.members[0]);
    assert_eq!(cluster.members[0].metric("mainstay_backup_failures_total"), 0);
    assert!(gaps(&cluster).is_empty());
    cluster.stop(0, Stop::Kill);

    let run = |line| tool(&harness, &operator, line, 0);
    assert!(run("backup verify --all").contains("replayed"));
    assert!(run("backup list").contains("by-hand"));
    run("backup delete by-hand --force");
    assert!(!run("backup list").contains("by-hand"));

    // Only the log archive has the key now.
    assert_eq!(json(&run("backup verify --at=latest -w json"))["hash"], live);
    assert_eq!(
        get_from_backups(&harness, &format!("--revision={first}"), "a"),
        "a\n1\n"
    );
    assert_eq!(get_from_backups(&harness, "", "a"), "a\n2\n");
    emulator.wait().expect("the emulator exits");
}
