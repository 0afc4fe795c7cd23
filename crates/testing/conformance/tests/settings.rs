//! Settings and commands that other people's scripts rely on.

use std::fs;
use std::process::{Command, Output};

use conformance::{Harness, Member, Program, Stop, eventually};

const MAINSTAY: Program = Program::Mainstay("");

fn ctl(member: &Member, line: &str) -> Output {
    let mut command = Command::new(Harness::find().mainstay);
    command.args(["ctl", "--command-timeout=60s", "--endpoints", &member.endpoint()]);
    command.args(line.split(' ')).current_dir(&member.dir);
    command.output().expect("etcdctl runs")
}

#[track_caller]
fn output_of(member: &Member, line: &str) -> Vec<u8> {
    let output = ctl(member, line);
    assert!(output.status.success(), "{line}: {output:?}");
    output.stdout
}

#[test]
fn a_bumped_revision_covers_the_whole_wal_and_reaches_new_members() {
    let (harness, member, joiner) = (Harness::find(), Member::new("bump"), Member::new("bump-joiner"));
    // A long batch interval keeps the put out of the data file, so that the next start finds it only in the WAL.
    let server = member.start(&harness, MAINSTAY, &["--backend-batch-interval=1h"]);
    output_of(&member, "put k v");
    server.stop(Stop::Kill);
    let flags = ["--force-new-cluster", "--force-new-cluster-bump-amount=700"];
    let _server = member.start(&harness, MAINSTAY, &flags);
    assert!(!ctl(&member, "get k --rev=2").status.success());
    output_of(&member, "put later v");
    let join = format!("--join={}", member.endpoint());
    let _joined = joiner.start(&harness, MAINSTAY, &["--name=joiner", &join]);
    for member in [&member, &joiner] {
        let found = eventually("the member serves reads", || {
            serde_json::from_slice::<serde_json::Value>(&ctl(member, "get k -w json").stdout).ok()
        });
        assert_eq!(found["header"]["revision"], 703);
        assert_eq!(found["kvs"][0]["mod_revision"], 2);
    }
}

/// After a revision bump, the member must refuse a data file from before the bump. Replaying the WAL onto that file
/// would give the later writes lower revisions than clients have already seen.
#[test]
fn a_data_file_from_before_a_bump_is_refused() {
    let (harness, member) = (Harness::find(), Member::new("bump-old-file"));
    let server = member.start(&harness, MAINSTAY, &[]);
    output_of(&member, "put k v");
    server.stop(Stop::Term);
    let path = member.db();
    let before = fs::read(&path).expect("the data file");
    let flags = ["--force-new-cluster", "--force-new-cluster-bump-amount=700"];
    let server = member.start(&harness, MAINSTAY, &flags);
    output_of(&member, "put later v");
    server.stop(Stop::Term);
    fs::write(&path, before).expect("the data file");
    let mut server = member.spawn(&harness, MAINSTAY, &[]);
    assert!(!server.wait().success());
    let log = server.log();
    assert!(log.contains("failed to find database snapshot file"), "{log}");
}

#[test]
fn snapshots_reach_pipes_and_links_and_status_checks_their_hash() {
    let member = Member::new("save");
    let _server = member.start(&Harness::find(), MAINSTAY, &[]);
    output_of(&member, "put k needle");
    let link = member.dir.join("link");
    std::os::unix::fs::symlink("linked", &link).expect("a link");
    output_of(&member, "snapshot save link");
    assert!(link.is_symlink());
    output_of(&member, "snapshot status linked");

    std::os::unix::fs::symlink("/proc/self/fd/1", member.dir.join("stdout")).expect("a link");
    let piped = output_of(&member, "snapshot save stdout");

    // Plant files where `snapshot save` puts its temporary file, as an attacker might. The snapshot must not be written
    // into them.
    let [planted, readable] = ["planted", "readable.part"].map(|name| member.dir.join(name));
    let spies = [&planted, &readable].map(|path| fs::File::create(path).expect("a file"));
    let sizes = || spies.each_ref().map(|spy| spy.metadata().expect("a file").len());
    std::os::unix::fs::symlink(&planted, member.dir.join("trap.part")).expect("a link");
    for name in ["trap", "readable"] {
        output_of(&member, &format!("snapshot save {name}"));
    }
    assert_eq!(sizes(), [0, 0]);

    // When the output path refers to an open file descriptor, as `/dev/stdout` does, the snapshot must be written into
    // that open file instead of replacing it.
    let descriptor = std::os::fd::AsRawFd::as_raw_fd(&spies[0]);
    output_of(
        &member,
        &format!("snapshot save /proc/{}/fd/{descriptor}", std::process::id()),
    );
    assert_ne!(sizes()[0], 0);

    let mut changed = piped.clone();
    for at in (0..piped.len()).filter(|at| piped[*at..].starts_with(b"needle")) {
        changed[at] ^= 1;
    }
    for (content, is_good) in [
        (&piped[..], true),
        (&changed, false),
        (&piped[..piped.len() - 1], false),
    ] {
        fs::write(member.dir.join("copy"), content).expect("a copy");
        assert_eq!(ctl(&member, "snapshot status copy").status.success(), is_good);
    }
}

#[test]
fn recover_reads_a_compressed_snapshot() {
    let member = Member::new("recover-gzip");
    let server = member.start(&Harness::find(), MAINSTAY, &[]);
    output_of(&member, "snapshot save saved");
    server.stop(Stop::Kill);
    assert!(conformance::run("gzip".as_ref(), &[&member.dir.join("saved").to_string_lossy()]).0);
    let peer = format!("--initial-advertise-peer-urls={}", member.peer());
    let recover = |flags: &str| {
        output_of(
            &member,
            &format!("recover --snapshot=saved.gz {flags} -- --data-dir=new {peer}"),
        )
    };
    let plan = String::from_utf8_lossy(&recover("--dry-run")).into_owned();
    let confirmation = plan
        .split_whitespace()
        .filter(|word| word.starts_with("--confirm=") || word.starts_with("--gone="));
    recover(&confirmation.collect::<Vec<_>>().join(" "));
    output_of(&member, "snapshot status new/member/snap/db");
}

#[test]
fn a_peer_url_with_tls_as_the_endpoint_gets_a_tip() {
    let (harness, member) = (Harness::find(), Member::new("peer-tip"));
    let peer = member.peer().replace("http:", "https:");
    let flags = [
        "listen-peer-urls",
        "initial-advertise-peer-urls",
        "initial-cluster=default",
    ]
    .map(|flag| format!("--{flag}={peer}"));
    let _server = member.start(
        &harness,
        MAINSTAY,
        &[&flags[0], &flags[1], &flags[2], "--peer-auto-tls"],
    );
    eventually("etcdctl names the client port", || {
        let args = [
            "ctl",
            "get",
            "k",
            "--insecure-skip-tls-verify",
            "--command-timeout=1s",
            "--endpoints",
            &peer,
        ];
        conformance::run(&harness.mainstay, &args)
            .1
            .contains("(2379)")
            .then_some(())
    });
}

#[test]
fn the_v2_api_is_refused_in_a_cluster_of_3_5_and_preflight_says_so() {
    let (mut harness, member) = (Harness::find(), Member::new("leftover"));
    let server = member.start(&harness, Program::Mainstay("3.5"), &[]);
    eventually("the cluster has a version", || {
        conformance::page(member.client_port(), "/version")
            .contains("\"etcdcluster\":\"3.5")
            .then_some(())
    });
    server.stop(Stop::Term);
    harness.env.push(("ETCD_ENABLE_V2", "true".to_owned()));
    let mut preflight = Command::new(&harness.mainstay);
    preflight
        .args(["doctor", "--preflight", "--", "--data-dir"])
        .arg(member.data());
    let output = preflight.envs(harness.env.clone()).output().expect("doctor runs");
    assert!(
        !output.status.success() && format!("{output:?}").contains("v2 API"),
        "{output:?}"
    );
    let mut server = member.spawn(&harness, MAINSTAY, &[]);
    assert!(!server.wait().success() && server.log().contains("v2 API"));
}

#[test]
fn commands_that_need_a_login_say_so() {
    let member = Member::new("login-tip");
    let _server = member.start(&Harness::find(), MAINSTAY, &["--bcrypt-cost=4"]);
    output_of(&member, "user add root:secret");
    output_of(&member, "auth enable");
    for line in ["endpoint status", "defrag", "watch k"] {
        let errors = String::from_utf8_lossy(&ctl(&member, line).stderr).into_owned();
        assert!(errors.contains("tip: log in with --user"), "{line}: {errors}");
    }
}

#[test]
fn a_data_file_that_is_a_directory_is_explained() {
    let member = Member::new("db-directory");
    fs::create_dir_all(member.db()).expect("a directory");
    let mut server = member.spawn(&Harness::find(), MAINSTAY, &[]);
    assert!(!server.wait().success());
    assert!(
        server.log().contains("mount the whole data directory"),
        "{}",
        server.log()
    );
}
