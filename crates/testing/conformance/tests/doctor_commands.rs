//! Checks that the commands suggested by `doctor` and the console work when pasted into a shell on a member's machine.
//! The clusters require client certificates and a login, and the shell is given only the password.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;

use conformance::cluster::Cluster;
use conformance::console::Console;
use conformance::{Harness, Program, Stop, eventually};
use serde_json::{Value, json};

use crate::doctor::OF_TEST_MACHINE;

const OURS: Program = Program::Mainstay("3.7");
const DOCTOR: &str = "mainstay doctor --user=root --window=0s";

/// The operator's shell on the machine of one member.
#[derive(Clone)]
pub(crate) struct Machine {
    root: PathBuf,
}

impl Machine {
    /// Creates a machine in `dir` whose systemd runs a member with these flags and variables.
    pub(crate) fn new(harness: &Harness, dir: &Path, settings: &[String]) -> Machine {
        let root = dir.join("machine");
        let units = root.join("etc/systemd/system");
        for dir in [&units, &root.join("tools")] {
            fs::create_dir_all(dir).expect("created");
        }
        let (flags, variables): (Vec<_>, Vec<_>) =
            settings.iter().cloned().partition(|word| word.starts_with("--"));
        let variables: String = variables
            .iter()
            .map(|variable| format!("Environment={variable}\n"))
            .collect();
        let unit = format!(
            "[Service]\n{variables}ExecStart=/usr/bin/etcd {}\n",
            flags.join(" ")
        );
        fs::write(units.join("etcd.service"), unit).expect("written");
        // Paths in the systemd unit are resolved relative to the fake machine's root, so link the real directory into
        // it.
        let top: PathBuf = dir.components().take(2).collect();
        symlink(&top, root.join(top.file_name().expect("a name"))).expect("a link");
        symlink(&harness.mainstay, root.join("tools/mainstay")).expect("a link");
        // Replace `systemctl`, `docker` and similar tools with no-ops. A member detects whatever supervises this test
        // run as its own supervisor, so the commands that `doctor` suggests could otherwise affect the real machine.
        for supervisor in ["systemctl", "journalctl", "docker", "podman", "kubectl", "crictl"] {
            symlink("/bin/true", root.join("tools").join(supervisor)).expect("a link");
        }
        Machine { root }
    }

    /// The machine of the first member.
    pub(crate) fn of(cluster: &Cluster<'_>) -> Machine {
        let member = &cluster.members[0];
        let mut flags = vec![
            "--name=m0".to_owned(),
            format!("--data-dir={}", member.data().display()),
            format!("--listen-client-urls={}", cluster.endpoint(0)),
            format!("--advertise-client-urls={}", cluster.endpoint(0)),
            format!("--listen-peer-urls={}", cluster.peer(0)),
            format!("--initial-advertise-peer-urls={}", cluster.peer(0)),
            cluster.initial(&cluster.all()),
        ];
        flags.extend(cluster.flags.clone());
        Machine::new(cluster.harness, &member.dir, &flags)
    }

    /// Returns the exit code, the standard output and the errors of a command line.
    pub(crate) fn run(&self, line: &str) -> (i32, String, String) {
        let path = std::env::var("PATH").expect("a search path");
        let mut shell = Command::new("sh");
        shell
            .args(["-c", line])
            .current_dir(&self.root)
            .stdin(Stdio::null());
        shell
            .env("PATH", format!("{}/tools:{path}", self.root.display()))
            .env("MAINSTAY_ROOT", &self.root);
        if self.root.join("password").exists() {
            shell.env("ETCDCTL_PASSWORD", "secret");
        }
        let output = shell.output().expect("the shell runs");
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        (
            output.status.code().expect("it exits"),
            text(&output.stdout),
            text(&output.stderr),
        )
    }

    /// Waits until the report of `doctor` has all of these words, and returns it.
    fn report_with(&self, words: &[&str]) -> String {
        eventually(&format!("doctor says {words:?}"), || {
            let (code, report, errors) = self.run(DOCTOR);
            eprintln!("{report}{errors}");
            (code == 7 && words.iter().all(|word| report.contains(word))).then_some(report)
        })
    }

    /// Runs the commands in order, skipping duplicates. All must succeed, and each text in `expected` must occur in one
    /// of the command lines.
    #[track_caller]
    pub(crate) fn paste<'a>(&self, commands: impl Iterator<Item = &'a str>, expected: &[&str]) {
        let mut done = BTreeSet::new();
        for command in commands.filter(|command| !command.is_empty() && done.insert(*command)) {
            let (code, output, errors) = self.run(command);
            assert_eq!(code, 0, "{command}\n{output}{errors}");
        }
        for words in expected {
            assert!(
                done.iter().any(|command| command.contains(words)),
                "{words}: {done:#?}"
            );
        }
    }
}

pub(crate) fn commands_in(report: &str) -> impl Iterator<Item = &str> {
    report
        .lines()
        .filter_map(|line| line.trim_start().strip_prefix("$ "))
}

/// Waits until the console of the first member shows a finding of this check, and returns the commands of all findings.
fn commands_in_console(cluster: &Cluster<'_>, check: &str) -> Vec<String> {
    let mut console = Console::new(cluster.members[0].client_port());
    console.sign_in("root", "secret");
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let findings = eventually(check, || {
        let findings = list(&console.ok("overview", json!({}))["findings"]);
        findings
            .iter()
            .any(|finding| finding["check"] == check)
            .then_some(findings)
    });
    let steps = findings.iter().flat_map(|finding| list(&finding["steps"]));
    let mut commands: Vec<String> = steps
        .map(|step| step["command"].as_str().expect("a text").to_owned())
        .collect();
    // Also test the command prefix that the console uses for its examples.
    let session = console.ok("session", json!({}));
    commands.push(format!(
        "{} get --consistency=s greeting",
        session["ctl"].as_str().expect("a text")
    ));
    commands
}

/// Starts three members with TLS and authentication. Also returns a command prefix for talking to the first member.
fn start<'a>(harness: &'a Harness, flags: &[&str]) -> (Cluster<'a>, Machine, String) {
    let ignored = format!("--doctor-ignore={OF_TEST_MACHINE}");
    let mut cluster = Cluster::new(
        harness,
        "doctor-paste",
        &[OURS; 3],
        &[flags, &[&ignored, "--bcrypt-cost=4"]].concat(),
    );
    cluster.enable_tls(&[]);
    cluster.start_all();
    let machine = Machine::of(&cluster);
    let ctl = format!(
        "mainstay ctl --command-timeout=30s --endpoints={} {}",
        cluster.endpoint(0),
        cluster.client_flags.join(" ")
    );
    machine.paste(
        [
            format!("{ctl} user add root:secret").as_str(),
            &format!("{ctl} auth enable"),
        ]
        .into_iter(),
        &[],
    );
    fs::write(machine.root.join("password"), "").expect("written");
    (cluster, machine, format!("{ctl} --user=root"))
}

#[test]
fn the_commands_of_doctor_and_of_the_console_repair_a_full_store() {
    let harness = Harness::find();
    let (cluster, machine, ctl) = start(
        &harness,
        &["--quota-backend-bytes=3000000", "--auto-disarm=false"],
    );
    let put = || machine.run(&format!("yes | head -c 400000 | {ctl} put /big/key"));
    let fill = || {
        eventually("the store is full", || {
            put().2.contains("space exceeded").then_some(())
        })
    };
    let is_repaired = || eventually("writes continue", || (put().0 == 0).then_some(()));

    fill();
    let (_, space, errors) = machine.run(&format!("{ctl} top space"));
    assert!(space.contains("/big/"), "{space}{errors}");
    let report = machine.report_with(&[
        "NOSPACE",
        "/big/",
        "A compaction frees",
        "--auto-compaction-retention",
    ]);
    assert_eq!(report.matches("ERROR").count(), 1, "{report}");
    machine.paste(commands_in(&report), &["compaction", "alarm disarm"]);
    is_repaired();

    // Variables that the shell already has are named once, and the commands don't repeat them.
    fill();
    let export = format!(
        "export ETCDCTL_ENDPOINTS={} ETCDCTL_USER=root",
        cluster.endpoint(0)
    );
    let flags = cluster.client_flags.join(" ");
    let report = eventually("doctor sees the alarm", || {
        let (_, report, _) = machine.run(&format!("{export}; mainstay doctor --window=0s {flags}"));
        report.contains("alarm disarm").then_some(report)
    });
    assert!(
        report.contains("the same ETCDCTL_ENDPOINTS, ETCDCTL_USER."),
        "{report}"
    );
    assert!(!report.contains("$ ETCDCTL_"), "{report}");
    let commands = Vec::from_iter(commands_in(&report).map(|command| format!("{export}; {command}")));
    machine.paste(
        commands.iter().map(String::as_str),
        &["compaction", "alarm disarm"],
    );
    is_repaired();

    fill();
    let commands = commands_in_console(&cluster, "alarm");
    machine.paste(
        commands.iter().map(String::as_str),
        &["top space", "compaction", "alarm disarm"],
    );
    is_repaired();
}

#[test]
fn the_commands_work_while_members_are_down() {
    let harness = Harness::find();
    let (mut cluster, machine, ctl) = start(&harness, &["--strict-reconfig-check=false"]);
    // A hung member keeps its data file locked, so `doctor` has to learn the client URLs from its peers.
    cluster.server(0).signal("STOP");
    machine.report_with(&["m0 does not respond", "Not checked at all: m0."]);
    cluster.server(0).signal("CONT");

    cluster.stop(2, Stop::Kill);
    let report = machine.report_with(&["m2 does not respond", "If one more member fails"]);
    // `member replace` waits until the new member has started and become a voter.
    let shell = machine.clone();
    let pasting = thread::spawn(move || shell.paste(commands_in(&report), &["member replace"]));
    eventually("the new member is listed", || {
        machine
            .run(&format!("{ctl} member list"))
            .1
            .contains("unstarted")
            .then_some(())
    });
    fs::remove_dir_all(cluster.members[2].data()).expect("removed");
    cluster.spawn(2, &["--initial-cluster-state=existing"]);
    eventually("the replacement ends", || pasting.is_finished().then_some(()));
    pasting.join().expect("all commands have succeeded");

    cluster.stop(1, Stop::Kill);
    cluster.stop(2, Stop::Kill);
    let report = machine.report_with(&["First start the stopped members"]);
    machine.paste(commands_in(&report), &["recover --dry-run"]);
    let mut commands = commands_in_console(&cluster, "no-leader");
    // Skip the example that reads a key, because logging in requires a leader.
    commands.retain(|command| !command.ends_with(" greeting"));
    machine.paste(commands.iter().map(String::as_str), &["recover --dry-run"]);
}

#[test]
fn a_stopped_survivor_of_an_emptied_cluster_is_not_offered_for_replacement() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(&harness, "doctor-survivor", &[OURS; 3], &[]);
    let machine = Machine::of(&cluster);
    let put = |at: usize, cluster: &Cluster<'_>| {
        let line = format!("mainstay ctl --endpoints={} put k {at}", cluster.endpoint(at));
        eventually("a write", || (machine.run(&line).0 == 0).then_some(()));
    };
    put(0, &cluster);
    cluster.stop(0, Stop::Term);
    for at in [1, 2] {
        cluster.stop(at, Stop::Kill);
        fs::remove_dir_all(cluster.members[at].data()).expect("removed");
    }
    [1, 2].into_iter().for_each(|at| cluster.spawn(at, &[]));
    (0..10).for_each(|_| put(1, &cluster));
    cluster.spawn(0, &[]);
    cluster.server(0).wait();
    let report = machine.report_with(&["m0 may have the only copy"]);
    assert!(!report.contains("member replace"), "{report}");
    let (code, report, _) = machine.run(&format!(
        "mainstay doctor --offline={}",
        cluster.members[0].data().display()
    ));
    assert!(
        code == 7 && report.contains("only copy") && !report.contains("member replace"),
        "{report}"
    );
}

#[test]
fn a_removed_member_is_reported_on_its_machine_until_it_can_join() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(
        &harness,
        "doctor-removed",
        &[OURS; 3],
        &["--strict-reconfig-check=false"],
    );
    let machine = Machine::of(&cluster);
    let other = cluster.endpoint(1);
    let ctl = format!("mainstay ctl --endpoints={other}");
    cluster.stop(0, Stop::Term);
    eventually("m0 is removed", || {
        machine.run(&format!(
            "{ctl} member remove $({ctl} member list | grep ' m0,' | cut -d, -f1)"
        ));
        let (code, list, _) = machine.run(&format!("{ctl} member list"));
        (code == 0 && !list.contains(" m0,")).then_some(())
    });
    eventually("doctor misses m0", || {
        let (code, report, _) = machine.run("mainstay doctor --window=0s");
        (code != 0 && report.contains("m0, the member on this machine, does not respond")).then_some(())
    });
    eventually("doctor names the endpoint that it skips", || {
        let (_, _, errors) = machine.run(&format!("{ctl},{} doctor --window=0s", cluster.endpoint(0)));
        errors.contains("Skipping an endpoint").then_some(())
    });

    // Create the marker that `rejoin` leaves behind. While it exists, the member only starts if it is told to
    // join a cluster.
    let wal = cluster.members[0].data().join("member/wal");
    fs::remove_dir_all(cluster.members[0].data()).expect("removed");
    fs::create_dir_all(wal.join("fffffffffffffffe-0000000000000000.wal")).expect("created");
    let preflight = format!(
        "mainstay doctor --preflight -- --data-dir={}",
        cluster.members[0].data().display()
    );
    let report = machine.run(&preflight).1;
    assert!(
        report.contains("ETCD_JOIN [files]") && !report.contains("v2"),
        "{report}"
    );
    let report = machine.run(&format!("{preflight} --join={other}")).1;
    assert!(
        report.contains("checks found nothing") && !report.contains("[files]"),
        "{report}"
    );
}

#[test]
fn the_command_to_start_a_crashing_static_pod_keeps_its_manifest() {
    let harness = Harness::find();
    let cluster = Cluster::new(&harness, "doctor-crashing-pod", &[OURS], &[]);
    let machine = Machine::new(&harness, &cluster.members[0].dir, &[]);
    fs::remove_dir_all(machine.root.join("etc/systemd")).expect("removed");
    let manifest = machine.root.join("etc/kubernetes/manifests/etcd.yaml");
    fs::create_dir_all(manifest.parent().expect("a directory")).expect("created");
    let url = cluster.endpoint(0);
    let container = json!({
        "name": "etcd",
        "command": ["etcd", "--data-dir=/data", format!("--listen-client-urls={url}"), format!("--advertise-client-urls={url}")],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    });
    let volume = json!({"name": "data", "hostPath": {"path": "/var/lib/etcd"}});
    let pod = json!({"kind": "Pod", "spec": {"containers": [container], "volumes": [volume]}}).to_string();
    fs::write(&manifest, &pod).expect("written");
    fs::write(machine.root.join("etc/kubernetes/etcd.yaml"), "an outdated copy").expect("written");

    let (_, _, errors) = machine.run("mainstay doctor");
    assert!(errors.contains("could create a new, empty cluster"), "{errors}");
    let wal_dir = machine.root.join("var/lib/etcd/member/wal");
    fs::create_dir_all(&wal_dir).expect("created");
    fs::write(wal_dir.join("0000000000000000-0000000000000000.wal"), "").expect("written");
    let (_, _, errors) = machine.run("mainstay doctor");
    let commands = errors
        .lines()
        .filter_map(|line| Some(line.split_once("On this machine: ")?.1));
    machine.paste(commands, &["etcd.yaml"]);
    assert_eq!(fs::read_to_string(&manifest).expect("read"), pod);
}

#[test]
fn the_preflight_checks_the_installed_member_while_it_runs() {
    let harness = Harness::find();
    let cluster = Cluster::start(&harness, "preflight-installed", &[OURS], &["--pre-vote=false"]);
    let (code, report, errors) =
        Machine::of(&cluster).run(&format!("mainstay doctor --preflight --ignore={OF_TEST_MACHINE}"));
    let has_all = ["still running", "m0 has --pre-vote=false", "$ systemctl cat etcd"]
        .iter()
        .all(|words| report.contains(words));
    assert!(
        code == 0 && has_all && errors.contains("etcd.service"),
        "{report}{errors}"
    );
}
