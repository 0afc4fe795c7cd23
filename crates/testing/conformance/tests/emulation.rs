//! Checks that a member emulating a release line gives the same responses and stores the same data as that etcd
//! release, and refuses the same data directories.

use conformance::cluster::Cluster;
use conformance::{
    Answer, Harness, Member, Program, Question, Stop, copy, differences, eventually, page, without,
};
use serde_json::{Value, json};

/// Fields that differ between two runs of one program.
const RANDOM_FIELDS: [&str; 6] = [
    "dbSize",
    "dbSizeInUse",
    "clusterId",
    "memberId",
    "raftTerm",
    "leader",
];

/// The responses of a server after a few writes.
fn responses(harness: &Harness, member: &Member, program: Program, line: &str) -> Vec<Answer> {
    let server = member.start(harness, program, &[]);
    member.ctl(harness, &["put", "a", "1"]);
    member.ctl(harness, &["put", "b", "2"]);
    // The members agree on the versions shortly after the start.
    eventually("the cluster version is known", || {
        let version = harness.ask_one(&member.endpoint(), "GET /version", "");
        (version["etcdcluster"] == json!(format!("{line}.0"))).then_some(())
    });
    if line != "3.5" {
        eventually("the storage version is known", || {
            let status = harness.ask_one(&member.endpoint(), "etcdserverpb.Maintenance/Status", "");
            (status["storageVersion"] == json!(format!("{line}.0"))).then_some(())
        });
    }
    let questions = [
        ("etcdserverpb.Maintenance/Status", ""),
        ("etcdserverpb.Maintenance/HashKV", ""),
        ("etcdserverpb.Maintenance/HashKV", "revision: 2"),
        ("etcdserverpb.KV/RangeStream", "key: \"a\" range_end: \"z\""),
        ("etcdserverpb.Cluster/MemberList", ""),
        ("etcdserverpb.Auth/AuthStatus", ""),
        ("GET /version", ""),
        ("GET /health", ""),
        ("POST /v3/maintenance/status", "{}"),
        ("POST /v3/maintenance/hashkv", "{\"revision\": \"2\"}"),
    ]
    .map(|(method, request)| Question::new(method, request));
    let mut answers = harness.ask(&member.endpoint(), &questions);
    let metrics = harness.ask(&member.endpoint(), &[Question::new("GET /metrics", "")]);
    let mut versions: Vec<Value> = metrics[0]
        .answers
        .iter()
        .filter(|line| {
            line.as_str().is_some_and(|line| {
                line.starts_with("etcd_server_version") || line.starts_with("etcd_cluster_version")
            })
        })
        .cloned()
        .collect();
    versions.sort_by_key(ToString::to_string);
    answers.push(Answer {
        code: metrics[0].code.clone(),
        message: "versions in /metrics".into(),
        answers: versions,
    });
    for answer in &mut answers {
        for value in &mut answer.answers {
            without(value, &RANDOM_FIELDS);
        }
    }
    server.stop(Stop::Term);
    answers
}

fn check_same_responses(line: &'static str) {
    let harness = Harness::find();
    let theirs = Member::new(&format!("emulation-go-{line}"));
    let ours = theirs.twin(&format!("emulation-ours-{line}"));
    let expected = responses(&harness, &theirs, Program::Etcd(line), line);
    let found = responses(&harness, &ours, Program::Mainstay(line), line);
    assert_eq!(expected.len(), found.len());
    let differing: Vec<String> = expected
        .iter()
        .zip(&found)
        .filter(|(expected, found)| expected != found)
        .map(|(expected, found)| format!("etcd: {expected:?}\nMainstay: {found:?}"))
        .collect();
    assert!(differing.is_empty(), "{line}:\n{}", differing.join("\n"));
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn an_emulated_3_5_member_answers_like_etcd_3_5() {
    check_same_responses("3.5");
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn an_emulated_3_6_member_answers_like_etcd_3_6() {
    check_same_responses("3.6");
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_3_7_member_answers_like_etcd_3_7() {
    check_same_responses("3.7");
}

/// Checks that a member emulating release `older` refuses a data directory written by release `newer`, and leaves it
/// unchanged.
fn check_newer_is_refused(newer: &'static str, older: &'static str, words: &str) {
    let harness = Harness::find();
    let member = Member::new(&format!("newer-{newer}-{older}"));
    let server = member.start(&harness, Program::Etcd(newer), &[]);
    member.ctl(&harness, &["put", "a", "1"]);
    eventually("the storage version is known", || {
        let status = harness.ask_one(&member.endpoint(), "etcdserverpb.Maintenance/Status", "");
        (status["storageVersion"] == json!(format!("{newer}.0"))).then_some(())
    });
    server.stop(Stop::Term);
    for program in [Program::Etcd(older), Program::Mainstay(older)] {
        let twin = member.twin(&format!(
            "newer-{newer}-{older}-{}",
            program == Program::Etcd(older)
        ));
        copy(&member.data(), &twin.data());
        let mut server = twin.spawn(&harness, program, &[]);
        let status = server.wait();
        let log = server.log();
        assert!(
            !status.success(),
            "{program:?} accepted a directory of {newer}:\n{log}"
        );
        assert_eq!(status.code(), Some(1), "{program:?}:\n{log}");
        // etcd's other goroutines may still log something after the fatal error.
        let fatal = log.lines().rfind(|line| line.contains(r#""level":"fatal""#));
        assert!(
            fatal.is_some_and(|line| line.contains(words)),
            "{program:?} says {words:?}:\n{log}"
        );
        if program == Program::Mainstay(older) {
            let last = log.lines().last().unwrap_or_default();
            assert!(
                [words, newer, older].iter().all(|text| last.contains(text)) && !last.contains("panic"),
                "the last line names the problem and both versions: {last}"
            );
            assert_eq!(differences(&member.data(), &twin.data()), "", "{program:?}");
        }
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn an_emulated_3_6_member_refuses_a_directory_of_3_7() {
    check_newer_is_refused("3.7", "3.6", "version \\\"3.7.0\\\" is not supported");
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn an_emulated_3_5_member_refuses_a_directory_of_3_6() {
    check_newer_is_refused(
        "3.6",
        "3.5",
        "invalid downgrade; server version is lower than determined cluster version",
    );
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn an_emulated_release_line_limits_the_cluster_version() {
    let harness = Harness::find();
    let member = Member::new("stays");
    let show = |member: &Member| {
        let status = harness.ask_one(&member.endpoint(), "etcdserverpb.Maintenance/Status", "");
        let version = harness.ask_one(&member.endpoint(), "GET /version", "");
        (version["etcdcluster"].clone(), status["storageVersion"].clone())
    };
    // Upgrade one minor version at a time. Restarting with the same emulated version must not raise the stored
    // versions.
    for (line, stored) in [
        ("3.5", json!("")),
        ("3.5", json!("")),
        ("3.6", json!("3.6.0")),
        ("3.6", json!("3.6.0")),
        ("3.7", json!("3.7.0")),
    ] {
        let server = member.start(&harness, Program::Mainstay(line), &["--snapshot-count=10"]);
        eventually(&format!("versions of {line}"), || {
            let (cluster, storage) = show(&member);
            let stored = if line == "3.5" {
                Value::Null
            } else {
                stored.clone()
            };
            (cluster == json!(format!("{line}.0")) && storage == stored).then_some(())
        });
        for key in 0..25 {
            member.ctl(&harness, &["put", &format!("key{key}"), line]);
        }
        let (cluster, _) = show(&member);
        assert_eq!(cluster, json!(format!("{line}.0")), "after writes");
        server.stop(Stop::Term);
    }
}

/// Mainstay without `--emulated-version`.
const DEFAULT: Program = Program::Mainstay("");

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_cluster_keeps_its_release_when_mainstay_takes_over() {
    let harness = Harness::find();
    let lines: &[&str] = if harness.is_long {
        &["3.5", "3.6"]
    } else {
        &["3.6"]
    };
    for &line in lines {
        let etcd = Program::Etcd(line);
        let mut cluster = Cluster::start(&harness, &format!("takes-over-{line}"), &[etcd; 3], &[]);
        cluster.put(0, "before");
        // Switch the cluster to Mainstay. Member 1 is replaced by a new, empty member, while the other two keep their
        // data directories.
        cluster.replace(1, 0, DEFAULT, &[]);
        cluster.wait(1);
        for at in [0, 2] {
            cluster.programs[at] = DEFAULT;
            cluster.restart(at, Stop::Term);
        }
        cluster.put(0, "as-mainstay");
        cluster.agree(&[0, 1, 2]);
        for at in [0, 1, 2] {
            let version = harness.ask_one(&cluster.endpoint(at), "GET /version", "");
            let server = version["etcdserver"].as_str().unwrap_or_default();
            assert!(server.starts_with(line), "{line}: {version}");
            assert_eq!(version["etcdcluster"], json!(format!("{line}.0")));
        }
        // Switch back to the original etcd release, on the same data directories.
        for at in [0, 1, 2] {
            cluster.programs[at] = etcd;
            cluster.restart(at, Stop::Term);
        }
        cluster.put(1, "as-etcd");
        cluster.agree(&[0, 1, 2]);
        cluster.end();
    }
}

/// The restore must write the cluster version to the snapshot file, because etcd 3.5 reads it from nowhere else.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_restored_snapshot_of_3_5_keeps_its_cluster_version() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(&harness, "restored-version", &[Program::Mainstay("3.5")], &[]);
    let (file, endpoint) = (
        cluster.members[0].dir.join("saved.db").display().to_string(),
        cluster.endpoint(0),
    );
    let version = || harness.ask_one(&endpoint, "GET /version", "")["etcdcluster"].clone();
    eventually("the cluster version", || (version() == "3.5.0").then_some(()));
    cluster.ctl(0, &["snapshot", "save", &file]);
    cluster.restore(&file);
    cluster.programs[0] = Program::Etcd("3.5");
    cluster.start_all();
    assert_eq!(version(), "3.5.0");
}

/// etcd's own restore leaves the cluster version out of the snapshot file, so the leader has to supply it.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_leader_tells_restored_members_of_3_5_the_cluster_version() {
    let harness = Harness::find();
    let (etcd, ours) = (Program::Etcd("3.5"), Program::Mainstay("3.5"));
    let mut cluster = Cluster::start(&harness, "restored-mixed", &[ours, ours, etcd], &[]);
    let has_version =
        |cluster: &Cluster| page(cluster.members[2].client_port(), "/version").contains(r#""3.5.0""#);
    eventually("the cluster version", || has_version(&cluster).then_some(()));
    cluster.put(0, "a");
    let file = cluster.members[0].dir.join("saved.db").display().to_string();
    cluster.ctl(0, &["snapshot", "save", &file]);
    cluster.restore(&file);
    (0..2).for_each(|at| cluster.spawn(at, &[]));
    cluster.wait(0);
    cluster.spawn(2, &[]);
    eventually("etcd has the cluster version", || {
        has_version(&cluster).then_some(())
    });
}

/// The new member joins while the cluster has no leader, so it can't learn the cluster version from the raft log. It
/// must still emulate the cluster's release, both after joining and after a restart.
#[test]
fn a_member_that_restarts_directly_after_its_join_keeps_the_release_line() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(&harness, "joined-restart", &[Program::Mainstay("3.6"); 3], &[]);
    cluster.make_leader(0);
    cluster.prepare_replacement(2, 0, DEFAULT, &["--learner"]);
    cluster.stop(1, Stop::Kill);
    eventually("the leader steps down", || {
        (cluster.members[0].metric("etcd_server_has_leader") == 0).then_some(())
    });
    for _ in ["join", "restart"] {
        cluster.spawn(2, &["--initial-cluster-state=existing"]);
        let peer = cluster.peer(2);
        let port = peer.rsplit(':').next().and_then(|port| port.parse().ok());
        let versions = eventually("the member responds to its peers", || {
            Some(page(port.expect("a port"), "/version")).filter(|page| page.contains("etcdserver"))
        });
        assert!(versions.contains(r#""etcdserver":"3.6."#), "{versions}");
        cluster.stop(2, Stop::Kill);
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn an_upgrade_that_only_the_wal_contains_is_followed() {
    let harness = Harness::find();
    let member = Member::new("upgrade-in-wal");
    let server = member.start(&harness, Program::Mainstay("3.6"), &[]);
    member.ctl(&harness, &["put", "a", "1"]);
    server.stop(Stop::Term);
    let older = member.dir.join("older");
    std::fs::copy(member.db(), &older).expect("a copy of the data file");
    let version = |part: &str, wanted: &str| {
        eventually(&format!("{part} is {wanted}"), || {
            let version = harness.ask_one(&member.endpoint(), "GET /version", "");
            version[part].as_str()?.starts_with(wanted).then_some(())
        });
    };
    let server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    version("etcdcluster", "3.7");
    server.stop(Stop::Kill);
    // Put back the older data file, as if a power failure had lost the writes since then.
    std::fs::copy(&older, member.db()).expect("the older data file");
    let server = member.start(&harness, DEFAULT, &[]);
    version("etcdserver", "3.7");
    assert!(member.ctl(&harness, &["get", "a"]).contains('1'));
    server.stop(Stop::Term);
}
