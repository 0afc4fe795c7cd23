//! Tests the console's Overview and Cluster pages and its event list against unhealthy clusters.

use conformance::cluster::Cluster;
use conformance::console::Console;
use conformance::{Harness, Member, Program, Stop, eventually};
use serde_json::{Value, json};

use crate::console_access::{OURS, add_users, console, ctl};

pub fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub fn page_with(tab: &Console, name: &str, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
    eventually(what, || Some(tab.ok(name, json!({}))).filter(&holds))
}

fn wait_for_event(tab: &Console, words: &str, cause: &str) {
    page_with(
        tab,
        "events",
        &format!("the event {words:?}, {cause:?}"),
        |page| {
            list(&page["events"])
                .any(|event| text(&event["text"]).contains(words) && text(&event["cause"]).contains(cause))
        },
    );
}

fn finding<'a>(page: &'a Value, check: &str, member: &str) -> Option<&'a Value> {
    list(&page["findings"]).find(|finding| finding["check"] == check && finding["member"] == member)
}

#[test]
fn the_last_member_accepts_a_password_and_names_the_missing_ones() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(
        &harness,
        "console-quorum",
        &[OURS; 3],
        &["--bcrypt-cost=4", "--console=read-write"],
    );
    let mut tab = console(&cluster, 0);
    wait_for_event(&tab, "is the leader", "");
    page_with(&tab, "overview", "all report", |page| {
        list(&page["members"]).all(|member| member["memory_bytes"].is_number())
    });
    add_users(&mut cluster);
    let stopped_ms = tab.ok("session", json!({}))["now_ms"].as_u64();
    cluster.stop(1, Stop::Kill);
    cluster.stop(2, Stop::Kill);
    tab.sign_in("alice", "pw");
    let page = page_with(&tab, "overview", "no leader, and two are down", |page| {
        let down = list(&page["members"]).filter(|member| member["down_since_ms"].as_u64() >= stopped_ms);
        finding(page, "no-leader", "").is_some() && down.count() == 2
    });
    assert_eq!(
        page["verdict"]["text"],
        "Only 1 of 3 voters is up, and a quorum is 2, so reads and writes fail."
    );
    let lost = &page["members"][1];
    assert!(
        lost["report"] == "unreachable" && lost["used_bytes"].is_number(),
        "{lost}"
    );
    // A leader without a quorum takes a moment to step down.
    eventually("m0 has no leader", || {
        (cluster.members[0].metric("etcd_server_has_leader") == 0).then_some(())
    });
    assert_eq!(tab.call("editing", json!({"on": true})).0, 503);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn events_and_figures_of_a_mixed_cluster() {
    let harness = Harness::find();
    let mut cluster = Cluster::new(
        &harness,
        "console-events",
        &[OURS, OURS, Program::Etcd("3.7")],
        &[],
    );
    cluster.enable_tls(&[]);
    for (at, flag) in ["--max-txn-ops=200", "--max-txn-ops=300", "--max-txn-ops=200"]
        .iter()
        .enumerate()
    {
        cluster.spawn(at, &[flag]);
    }
    (0..3).for_each(|at| cluster.wait(at));
    let tab = console(&cluster, 0);
    page_with(
        &tab,
        "cluster",
        "one setting differs, and etcd reports nothing",
        |page| {
            let differing = list(&page["settings"]).filter(|setting| setting["differs"] == true);
            let etcd = &page["members"][2];
            differing
                .map(|setting| text(&setting["name"]))
                .eq(["max-txn-ops"])
                && etcd["report"] == "not-reported"
                && etcd["state"] == "up"
        },
    );
    for at in [2, 1] {
        cluster.make_leader(at);
        let term = &eventually("a status", || cluster.status(at))["raftTerm"];
        wait_for_event(&tab, &format!("the leader in term {term}."), "");
    }
    wait_for_event(&tab, "m1 became the leader", "m2 transferred");
    let id = cluster.id(1);
    cluster.stop(1, Stop::Kill);
    wait_for_event(
        &tab,
        "became the leader",
        "connection to the previous leader m1 was lost",
    );
    ctl(
        &cluster,
        &[&format!(
            "snapshot save {}/copy",
            cluster.members[0].dir.display()
        )],
    );
    wait_for_event(&tab, "saved a snapshot", "");
    cluster.ctl_until_success(0, &["member", "remove", &id]);
    wait_for_event(&tab, "m1 was removed", "");
}

#[test]
fn the_steps_for_a_full_store_make_it_writable() {
    let harness = Harness::find();
    let flags = [
        "--quota-backend-bytes=4000000",
        "--auto-disarm=false",
        "--bcrypt-cost=4",
    ];
    let mut cluster = Cluster::start(&harness, "console-quota", &[OURS], &flags);
    let (mut root, mut alice) = (console(&cluster, 0), console(&cluster, 0));
    wait_for_event(&root, "is the leader", "");
    add_users(&mut cluster);
    root.sign_in("root", "pw");
    alice.sign_in("alice", "pw");
    let value = "x".repeat(200_000);
    let put = || cluster.try_ctl(0, &["put", "/hidden/logs/1"], &value);
    eventually("the store is full", || {
        put().1.contains("space exceeded").then_some(())
    });
    wait_for_event(&root, "NOSPACE of m0 was raised", "quota");
    let page = page_with(&root, "overview", "the alarm, with its prefix", |page| {
        finding(page, "alarm", "m0").is_some_and(|alarm| alarm["growth"]["prefix"]["text"] == "/hidden/logs/")
    });
    assert_eq!(page["verdict"]["word"], "Unavailable");
    for name in ["health", "overview", "cluster", "events"] {
        assert!(
            !alice.ok(name, json!({})).to_string().contains("hidden"),
            "{name}"
        );
    }
    let steps = list(&finding(&page, "alarm", "m0").expect("the alarm")["steps"]);
    ctl(
        &cluster,
        &steps
            .filter_map(|step| Some(text(&step["command"]).split_once("mainstay ctl ")?.1))
            // These lines run with etcd's own etcdctl, which has no `top` command.
            .filter(|line| !line.starts_with("top "))
            .collect::<Vec<_>>(),
    );
    assert_eq!(put(), (true, "OK\n".to_owned()));
    wait_for_event(&root, "compacted", "");
    wait_for_event(&root, "disarmed", "");
}

#[test]
fn refused_writes_are_errors_in_the_figures_and_the_charts() {
    let (shell, _server, member) = crate::command_line::alone("console-errors", &["--quota-backend-bytes=1"]);
    let tab = Console::new(member.client_port());
    let page = page_with(&tab, "overview", "a point with errors", |page| {
        shell.expect("put a 1", 1, &["space exceeded"]);
        let is_positive = |rate: &Value| rate.as_f64() > Some(0.0);
        is_positive(&page["figures"]["errors"]) && list(&page["series"]["errors"]).any(is_positive)
    });
    assert_eq!(page["figures"]["writes"], 0.0);
    assert!(list(&page["series"]["writes"]).all(|rate| rate == 0.0));
    let mut points = list(&page["series"]["errors"]).zip(list(&page["series"]["write_p99_ms"]));
    assert!(points.all(|(errors, latency)| errors == 0.0 || latency.is_null()));
}

/// A library for `LD_PRELOAD` that delays each sync.
const SLOW_DISK: &str = "#include <sys/syscall.h>\n#include <unistd.h>\n\
                         int fdatasync(int fd) { usleep(140000); return syscall(SYS_fdatasync, fd); }\n";

#[test]
fn the_slow_disk_of_another_member_is_blamed() {
    let (harness, scratch) = (Harness::find(), Member::new("console-library"));
    let slow = harness.preloading(SLOW_DISK, &scratch.dir);
    let mut cluster = Cluster::new(&harness, "console-disk", &[OURS; 3], &[]);
    // Turn off fsync on the other members, so that their disks aren't also reported as slow on a slow test machine.
    (0..2).for_each(|at| cluster.spawn(at, &["--unsafe-no-fsync"]));
    cluster.harness = &slow;
    cluster.spawn(2, &[]);
    (0..3).for_each(|at| cluster.wait(at));
    let tab = console(&cluster, 0);
    let page = page_with(&tab, "overview", "the disk of m2 is slow", |page| {
        tab.send("POST", "/v3/kv/put", r#"{"key":"YQ=="}"#);
        finding(page, "disk-sync", "m2").is_some_and(|finding| finding["severity"] == "warning")
    });
    // The other two members make a quorum without waiting for this disk, so it deserves a warning and no more.
    assert_eq!(page["verdict"]["word"], "Healthy", "{page}");
    assert_eq!(
        finding(&page, "disk-sync", "m2"),
        list(&page["findings"]).find(|it| it["severity"] == "warning")
    );
    assert!(
        list(&page["findings"]).all(|finding| finding["check"] != "round-trip"),
        "{page}"
    );
    page_with(&tab, "cluster", "the verdict", |page| {
        text(&page["latency_verdict"]).starts_with("The disk of m2")
    });
}
