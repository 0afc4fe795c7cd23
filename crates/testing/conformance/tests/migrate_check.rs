//! `migrate check` against real etcd. Where it blames an old patch release, the tests also provoke the divergence that
//! it warns about.

use std::fs;
use std::process::Command;

use conformance::cluster::Cluster;
use conformance::{Harness, Member, Program, Question, Stop, eventually};
use serde_json::{Value, json};

use crate::doctor::OF_TEST_MACHINE;
use crate::doctor_commands::{Machine, commands_in};

const NESTED_PUT: &str =
    r#"success { request_txn { success { request_put { key: "nested" value: "1" } } } }"#;

/// Runs the check until its exit code, verdict and findings are `expected`, such as `7 not-ready: alarm`. Returns the
/// report. It can take several runs, because a cluster needs a moment to decide on its version.
#[track_caller]
fn expect(machine: &Machine, flags: &str, expected: &str) -> Value {
    let line = format!("mainstay migrate check -w json --ignore={OF_TEST_MACHINE} {flags}");
    eventually(expected, || {
        let (code, output, errors) = machine.run(&line);
        let report: Value = serde_json::from_str(&output).unwrap_or_default();
        let mut checks = names(&report["findings"]);
        checks.sort_unstable();
        checks.dedup();
        let verdict = report["verdict"].as_str().unwrap_or_default();
        let found = format!("{code} {verdict}: {}", checks.join(" "));
        eprintln!("{found}\n{output}{errors}");
        (found.trim_end() == expected).then_some(report)
    })
}

fn names(findings: &Value) -> Vec<&str> {
    let findings = findings.as_array().into_iter().flatten();
    findings.filter_map(|finding| finding["check"].as_str()).collect()
}

fn swap(cluster: &mut Cluster<'_>, at: usize) {
    cluster.programs[at] = Program::Mainstay(cluster.programs[at].line());
    cluster.restart(at, Stop::Term);
}

/// The machine of the first member, with a static pod manifest in place of the systemd unit.
fn kubeadm_node(cluster: &Cluster<'_>) -> Machine {
    let (machine, dir) = (Machine::of(cluster), &cluster.members[0].dir);
    let unit = dir.join("machine/etc/systemd/system/etcd.service");
    let text = fs::read_to_string(&unit).expect("a unit");
    fs::remove_file(unit).expect("removed");
    let command: Vec<&str> = text
        .split_once("/usr/bin/")
        .expect("a command")
        .1
        .split_whitespace()
        .collect();
    let mount = json!({"name": "all", "mountPath": dir});
    let container = json!({"name": "etcd", "command": command, "volumeMounts": [mount]});
    let volume = json!({"name": "all", "hostPath": {"path": dir}});
    let pod = json!({"kind": "Pod", "spec": {"containers": [container], "volumes": [volume]}});
    let manifests = dir.join("machine/etc/kubernetes/manifests");
    fs::create_dir_all(&manifests).expect("created");
    fs::write(manifests.join("etcd.yaml"), pod.to_string()).expect("written");
    machine
}

/// Whether a member's own copy of the store has the key that `NESTED_PUT` writes.
fn has_nested_key(cluster: &Cluster<'_>, at: usize, flags: &[&str]) -> bool {
    !cluster.ctl(at, &[&["get", "nested"], flags].concat()).is_empty()
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_kubernetes_cluster_with_tls_is_ready_before_and_during_the_migration() {
    let harness = Harness::find();
    for release in ["3.5.12", "3.6.5", "3.5", "3.6", "3.7"] {
        let mut cluster = Cluster::new(&harness, "migrate-ready", &[Program::Etcd(release); 3], &[]);
        cluster.enable_tls(&[]);
        cluster.start_all();
        cluster.put(0, "/registry/namespaces/default");
        cluster.put(0, "compact_rev_key");
        let machine = kubeadm_node(&cluster);
        let report = expect(&machine, "", "0 ready:");
        let text = report["not_checked"][0]["text"].as_str().expect("a text");
        assert!(
            !text.contains("m0") && text.contains("m1") && text.contains("m2"),
            "{text}"
        );
        assert_eq!(
            names(&report["not_checked"]).contains(&"scripts"),
            release != "3.7"
        );
        if release != "3.6.5" {
            continue;
        }
        let printed = machine.run("mainstay migrate check --compare-data=false").1;
        machine.paste(commands_in(&printed), &["snapshot save", "--compare-data"]);
        swap(&mut cluster, 1);
        let report = expect(&machine, "--compare-data", "0 ready:");
        let members = report["members"].as_array().expect("a list");
        assert_eq!(members.iter().filter(|it| it["program"] == "mainstay").count(), 1);
        cluster.stop(2, Stop::Term);
        expect(&machine, "", "7 not-ready: member-down");
        cluster.programs[2] = cluster.programs[1];
        cluster.spawn(2, &[]);
        cluster.wait(2);
        swap(&mut cluster, 0);
        expect(&machine, "", "0 migrated:");
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn only_a_release_that_skips_permission_checks_is_refused_with_authentication() {
    let harness = Harness::find();
    for (release, is_old) in [("3.6.5", true), ("3.5.12", true), ("3.6", false), ("3.5", false)] {
        let programs = [Program::Etcd(release); 3];
        let mut cluster = Cluster::start(&harness, "migrate-auth", &programs, &["--bcrypt-cost=4"]);
        cluster.ctl(0, &["user", "add", "root:secret"]);
        cluster.ctl(0, &["auth", "enable"]);
        let machine = Machine::of(&cluster);
        if is_old {
            let found = "7 not-ready: anonymous-calls release-auth release-nospace";
            expect(&machine, "--user=root:secret", found);
            expect(&machine, "", &format!("{found} unchecked"));
        } else {
            expect(&machine, "--user=root:secret", "0 ready:");
            expect(&machine, "", "1 incomplete: unchecked");
        }
        // Ignore the verdict, and let a client without a login write through a nested transaction.
        swap(&mut cluster, 2);
        cluster.ask_as(0, &[], &[Question::new("etcdserverpb.KV/Txn", NESTED_PUT)]);
        let stored = [0, 2].map(|at| has_nested_key(&cluster, at, &["--user=root:secret"]));
        assert_eq!(stored, [is_old, false], "{release}");
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_release_that_stores_nested_puts_is_refused_once_the_database_is_full() {
    let harness = Harness::find();
    let programs = [Program::Etcd("3.6.5"); 3];
    let mut cluster = Cluster::start(&harness, "migrate-full", &programs, &[]);
    let machine = Machine::of(&cluster);
    expect(&machine, "", "0 ready: release-nospace");
    swap(&mut cluster, 2);
    let id = u64::from_str_radix(&cluster.id(0), 16).expect("an ID");
    let alarm = format!("action: ACTIVATE memberID: {id} alarm: NOSPACE");
    eventually("the alarm is raised", || {
        cluster.ask(0, "etcdserverpb.Maintenance/Alarm", &alarm)
    });
    expect(&machine, "", "7 not-ready: alarm release-nospace");
    cluster
        .ask(0, "etcdserverpb.KV/Txn", NESTED_PUT)
        .expect("etcd accepts it");
    assert_eq!([0, 2].map(|at| has_nested_key(&cluster, at, &[])), [true, false]);
}

/// Before 3.5.20, etcd never updates a member in its data file. Mainstay repairs that, so the check doesn't report it.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn members_that_joined_as_learners_or_have_moved_are_no_hazard() {
    let harness = Harness::find();
    let etcd = Program::Etcd("3.5.12");
    // The changes are in the WAL in the first round, and in a snapshot file in the second.
    for snapshots in ["--snapshot-count=10000", "--snapshot-count=1"] {
        let mut cluster = Cluster::start(&harness, "migrate-members", &[etcd; 3], &[snapshots]);
        cluster.replace(2, 0, etcd, &["--learner"]);
        cluster.promote_learner(0);
        cluster.wait(2);
        let urls = format!("--peer-urls={},http://127.0.0.2:1", cluster.peer(1));
        cluster.ctl_until_success(0, &["member", "update", &cluster.id(1), &urls]);
        (0..3).for_each(|at| cluster.put(at, "key"));
        let expected = cluster.ctl(0, &["member", "list"]);
        for program in [Program::Mainstay("3.5"), etcd] {
            cluster.programs[2] = program;
            cluster.restart(2, Stop::Term);
            assert_eq!(cluster.ctl(2, &["member", "list"]), expected, "{program:?}");
        }
    }
}

/// Before 3.5.16, etcd drops a deletion at the compacted revision, which Mainstay keeps. The check doesn't report that,
/// so the hashes must agree. Otherwise the initial corruption check, which kubeadm turns on, would stop a member.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_deletion_at_the_compacted_revision_is_no_hazard() {
    let harness = Harness::find();
    let flags = ["--experimental-initial-corrupt-check=true"];
    let mut cluster = Cluster::start(&harness, "migrate-compact", &[Program::Etcd("3.5.12"); 3], &flags);
    cluster.put(0, "kept");
    for at in [1, 2, 1] {
        cluster.put(0, "deleted");
        let deleted: Value =
            serde_json::from_str(&cluster.ctl(0, &["del", "deleted", "-w=json"])).expect("JSON");
        cluster.put(0, "kept");
        cluster.ctl(
            0,
            &[
                "compaction",
                "--physical",
                &deleted["header"]["revision"].to_string(),
            ],
        );
        assert_eq!(cluster.agree(&[0, 1, 2]), 3);
        // The last round gives a member back to etcd, with a data file that still has the deletion.
        cluster.programs[at] = match cluster.programs[at] {
            Program::Etcd(_) => Program::Mainstay("3.5"),
            Program::Mainstay(_) => Program::Etcd("3.5.12"),
        };
        cluster.restart(at, Stop::Term);
        assert_eq!(cluster.agree(&[0, 1, 2]), 3);
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn an_unfinished_start_or_upgrade_is_not_ready() {
    let harness = Harness::find();
    let programs = ["3.6", "3.6", "3.7"].map(Program::Etcd);
    let mut cluster = Cluster::new(&harness, "migrate-version", &programs, &[]);
    (0..2).for_each(|at| cluster.spawn(at, &[]));
    (0..2).for_each(|at| cluster.wait(at));
    let machine = Machine::of(&cluster);
    let report = expect(
        &machine,
        "--ignore=member-down,member-unstarted",
        "7 not-ready: cluster-version",
    );
    assert!(report["findings"].to_string().contains("undecided"));
    cluster.programs[2] = Program::Etcd("3.6");
    cluster.spawn(2, &[]);
    cluster.wait(2);
    expect(&machine, "", "0 ready:");
    cluster.programs[2] = Program::Etcd("3.7");
    cluster.restart(2, Stop::Term);
    expect(&machine, "", "7 not-ready: cluster-version");
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn the_v2_api_and_its_keys_are_found() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(&harness, "migrate-v2", &[Program::Etcd("3.5")], &["--enable-v2"]);
    let request = "PUT /v2/keys/old?value=1 HTTP/1.0\r\n\r\n";
    conformance::http(cluster.members[0].client_port(), request).expect("a response");
    let endpoints = format!("--endpoints={}", cluster.endpoint(0));
    let machine = Machine::of(&cluster);
    expect(&machine, &endpoints, "7 not-ready: downtime etcd-settings v2-api");
    cluster.flags.clear();
    cluster.restart(0, Stop::Term);
    fs::remove_dir_all(cluster.members[0].dir.join("machine")).expect("removed");
    expect(&Machine::of(&cluster), "", "7 not-ready: downtime files");
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn keys_that_etcd_ignores_in_its_configuration_file_are_found() {
    let (harness, member) = (Harness::find(), Member::new("migrate-file"));
    let (file, client, peer) = (member.dir.join("etcd.yaml"), member.endpoint(), member.peer());
    let text = format!(
        "name: default\ndata-dir: {}\nlisten-client-urls: {client}\nadvertise-client-urls: {client}\n\
         listen-peer-urls: {peer}\ninitial-advertise-peer-urls: {peer}\ninitial-cluster: default={peer}\n\
         auto-compaction-retention: '1'\nmax-learners: 2\nlog-format:\n",
        member.data().display()
    );
    fs::write(&file, text).expect("written");
    let flag = format!("--config-file={}", file.display());
    let _server = member.start(&harness, Program::Etcd("3.5"), &[&flag]);
    let machine = Machine::new(&harness, &member.dir, &[flag]);
    expect(&machine, "", "7 not-ready: downtime etcd-settings");
    let printed = machine.run("mainstay migrate check").1;
    assert!(
        printed.contains("max-learners in") && !printed.contains("log-format"),
        "{printed}"
    );
    machine.paste(commands_in(&printed), &["sed"]);
    expect(&machine, "", "0 ready: downtime etcd-settings");
}

#[test]
fn a_cluster_of_mainstay_is_reported_as_migrated_and_a_missing_one_as_an_error() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "migrate-done", 1);
    cluster.start_all();
    let report = expect(&Machine::of(&cluster), "", "0 migrated:");
    assert_eq!(report["not_checked"], json!([]));
    cluster.stop(0, Stop::Kill);
    let output = Command::new(&harness.mainstay)
        .args(["migrate", "check", "--endpoints", &cluster.endpoint(0)])
        .output()
        .expect("it runs");
    assert_eq!((output.status.code(), output.stdout), (Some(1), Vec::new()));
}
