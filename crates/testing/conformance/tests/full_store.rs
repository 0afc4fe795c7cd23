//! Tests the limits on prefixes, and a store that Kubernetes is about to fill.

use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use conformance::cluster::Cluster;
use conformance::journal::Database;
use conformance::{Harness, Program, Stop, eventually, run};
use serde_json::{Value, json};

use crate::console_access::{add_users, console};
use crate::journal_kubernetes::ApiServer;

const OURS: Program = Program::Mainstay("3.7");

fn is_refused(cluster: &Cluster, at: usize, key: &str) -> bool {
    let (is_done, text) = cluster.try_ctl(at, &["put", key, "value"], "");
    assert!(is_done || text.contains("over its limit of"), "{text}");
    !is_done
}

fn wait_for_output(cluster: &Cluster, command: &str, expected: &str) -> String {
    let mut args = Vec::from_iter(command.split(' ').map(str::to_owned));
    args.push(format!("--endpoints={}", cluster.endpoint(0)));
    args.extend(cluster.client_flags.clone());
    let args = Vec::from_iter(args.iter().map(String::as_str));
    eventually(&format!("{command} says {expected}"), || {
        let text = run(&cluster.harness.mainstay, &args).1;
        Some(Vec::from_iter(text.split_whitespace()).join(" ")).filter(|text| text.contains(expected))
    })
}

#[test]
fn limits_follow_their_file_and_outlast_a_bad_one() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "limits-file", 1);
    let file = cluster.members[0].dir.join("limits");
    let write = |text: &str| fs::write(&file, text).expect("written");
    cluster.flags.push(format!("--limits-file={}", file.display()));
    write("\n/a/ keys=many");
    cluster.spawn(0, &[]);
    assert!(!cluster.server(0).wait().success());
    assert!(
        cluster
            .server(0)
            .log()
            .contains("line 2: keys= needs a whole number")
    );

    write("/a/ keys=1 warn");
    cluster.start_all();
    assert!(!is_refused(&cluster, 0, "/a/1") && !is_refused(&cluster, 0, "/a/2"));
    wait_for_output(&cluster, "status", "/a/ 200%, would refuse 127.0.0.1");
    // The member can't save its copy at first, and has to try again.
    let copy = cluster.members[0].data().join("member/limits");
    let has_copy = |text: &str| (fs::read_to_string(&copy).ok()? == text).then_some(());
    eventually("the first copy", || has_copy("/a/ keys=1 warn"));
    fs::create_dir(copy.with_extension("tmp")).expect("created");
    write("/a/ keys=2");
    wait_for_output(&cluster, "top limits", "/a/ enforce 100% 2 2");
    fs::remove_dir(copy.with_extension("tmp")).expect("removed");
    eventually("the second copy", || has_copy("/a/ keys=2"));
    assert!(is_refused(&cluster, 0, "/a/3"));

    write("/a/ keys=100\n/b/");
    wait_for_output(&cluster, "doctor", "line 2: the prefix needs a limit");
    assert!(is_refused(&cluster, 0, "/a/3"));
    cluster.restart(0, Stop::Kill);
    assert!(is_refused(&cluster, 0, "/a/3"));
    wait_for_output(&cluster, "top limits", "The previous limits stay in force");
    write("");
    eventually("the limit is gone", || {
        (!is_refused(&cluster, 0, "/a/3")).then_some(())
    });
}

#[test]
fn only_root_learns_who_is_refused_and_members_with_other_limits_still_agree() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "limits-tenants", 3);
    cluster.flags.push("--bcrypt-cost=4".to_owned());
    let file = cluster.members[0].dir.join("limits");
    fs::write(&file, "/app/*/ keys=1\n/other/ keys=0").expect("written");
    let flag = format!("--limits-file={}", file.display());
    (0..2).for_each(|at| cluster.spawn(at, &[&flag]));
    cluster.spawn(2, &[]);
    (0..3).for_each(|at| cluster.wait(at));
    add_users(&mut cluster);
    let root = std::mem::replace(&mut cluster.client_flags, vec!["--user=alice:pw".to_owned()]);
    assert!(!is_refused(&cluster, 1, "/app/acme/1") && is_refused(&cluster, 1, "/app/acme/2"));
    assert!(!is_refused(&cluster, 1, "/app/zenith/1") && !is_refused(&cluster, 2, "/app/acme/2"));
    assert!(
        cluster
            .try_ctl(1, &["put", "/other/1", ""], "")
            .1
            .contains("permission denied")
    );
    cluster.client_flags = root;
    wait_for_output(&cluster, "status", "/app/acme/ 200%, refusing alice at 127.0.0.1");
    let report = wait_for_output(
        &cluster,
        "doctor --window=0s",
        "/app/acme/ uses 200 % of its limit. Writes were refused",
    );
    assert!(report.contains("--limits-file differs"), "{report}");
    let metrics = cluster.members[1].metrics();
    assert!(
        metrics.contains("mainstay_limit_hit{limit=\"/app/*/\",mode=\"enforce\"} 1")
            && !metrics.contains("acme")
    );
    cluster.agree(&cluster.all());

    let mut alice = console(&cluster, 1);
    alice.sign_in("alice", "pw");
    assert_eq!(alice.call("limits", json!({})).0, 403);
    cluster.client_flags = vec!["--user=alice:pw".to_owned()];
    assert!(!wait_for_output(&cluster, "status", "Health").contains("acme"));
}

/// Plays Kubernetes, with one controller that rewrites an object and another that creates them without end.
fn fill_as_kubernetes(harness: &Harness) {
    let mut cluster = Cluster::own(harness, "full-store", 1);
    let file = cluster.members[0].dir.join("limits");
    fs::write(&file, "/registry/events/ keys=0").expect("written");
    cluster.flags = vec![
        "--quota-backend-bytes=8000000".to_owned(),
        "--auto-compaction-retention=1h".to_owned(),
        format!("--limits-file={}", file.display()),
    ];
    cluster.start_all();
    cluster.put(0, "compact_rev_key");
    assert!(is_refused(&cluster, 0, "/registry/events/default/1"));
    let put = |key: &str| {
        eventually("the store has room", || {
            let result = cluster.try_ctl(0, &["put", key], &"x".repeat(200_000));
            assert!(!result.1.contains("space exceeded"), "{}", result.1);
            Some(result).filter(|(_, text)| !text.contains("room for small writes"))
        })
    };
    assert!((0..60).all(|_| put("/registry/configmaps/default/status").0));
    let report = |n: usize| format!("/registry/kyverno.io/reports/default/{n}");
    let (count, (_, refusal)) = (0..)
        .map(|n| (n, put(&report(n))))
        .find(|(_, (is_done, _))| !is_done)
        .expect("a refusal");
    assert!(
        refusal.contains("no more reports.kyverno.io can be created"),
        "{refusal}"
    );
    assert!((25..39).contains(&count), "{count}");
    assert!(put(&report(0)).0);
    cluster.put(0, "/registry/pods/default/new");
    wait_for_output(&cluster, "status", "New reports.kyverno.io are refused");
    cluster.ctl(0, &["del", "--prefix", &report(1)]);
    eventually("new objects are accepted again", || {
        put(&report(100)).0.then_some(())
    });
}

#[test]
fn kubernetes_cannot_fill_a_store() {
    fill_as_kubernetes(&Harness::find());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn kubernetes_cannot_fill_a_journal() {
    let database = Database::start(2);
    database.ok("journal create");
    fill_as_kubernetes(&database.harness);
}

/// What the clients of an API server have experienced.
#[derive(Debug, Default)]
struct Outcome {
    /// The attempts and the failures.
    leases: [u64; 2],
    pods: [u64; 2],
    /// What `kubectl create` says about one more custom resource.
    refusal: String,
    /// Whether one can be created after `kubectl delete`.
    has_recovered: bool,
}

/// Runs two controllers against a real API server, while a node renews its Lease and pods are created. One creates objects
/// of three resources without end, and the other rewrites a large one.
fn run_away(harness: &Harness, programs: &[Program]) -> Outcome {
    const GROUPS: [&str; 3] = ["example.com", "example.net", "example.org"];
    const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
    // However slow the machine is, we go on until the reports would have filled the quota with room to spare.
    const REPORTS_MIN: u64 = 1200;
    // We rewrite the large ConfigMap once per batch of reports. On a timer, the rewrites would crowd out the reports
    // on a slow machine.
    const REPORTS_PER_REWRITE: u64 = 10;
    let (duration, quota) = (if harness.is_long { 600 } else { 60 }, 96 << 20);
    let cluster = Cluster::start(
        harness,
        "run-away",
        programs,
        &[&format!("--quota-backend-bytes={quota}")],
    );
    let dir = &cluster.members[0].dir;
    // As with kubeadm, the API server only talks to its own member.
    let interval = format!(
        "--etcd-compaction-interval={}s",
        if harness.is_long { 300 } else { 30 }
    );
    let api = ApiServer::start_with(
        dir,
        &cluster.endpoint(0),
        &[&interval, "--disable-admission-plugins=ServiceAccount"],
    );
    let reports = |group: &str| format!("/apis/{group}/v1/namespaces/default/reports");
    let report = |group: &str| json!({"apiVersion": format!("{group}/v1"), "kind": "Report", "metadata": {"generateName": "r-"}, "text": "x".repeat(100_000)});
    let is_stored = |response: Value| response["metadata"]["uid"].is_string();
    for group in GROUPS {
        let definition = json!({"metadata": {"name": format!("reports.{group}")}, "spec": {
            "group": group, "scope": "Namespaced", "names": {"plural": "reports", "kind": "Report"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema":
                {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}]}});
        api.write(
            "POST",
            "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
            &definition,
        );
        eventually("the custom resource is served", || {
            is_stored(api.send("POST", &reports(group), &report(group))).then_some(())
        });
    }
    // The API server only writes this key when its first compaction is due.
    let deadline = Instant::now() + Duration::from_secs(600);
    while cluster
        .ctl_until_success(0, &["get", "compact_rev_key"])
        .is_empty()
    {
        assert!(Instant::now() < deadline, "the API server doesn't compact");
        std::thread::sleep(Duration::from_secs(1));
    }
    let mut lease = api.write("POST", LEASE, &json!({"metadata": {"name": "node"}}));
    let large = |step: u64| json!({"metadata": {"name": "large"}, "data": {"text": format!("{step}{}", "x".repeat(500_000))}});
    api.write("POST", "/api/v1/namespaces/default/configmaps", &large(0));

    let (end, mut outcome) = (Instant::now() + Duration::from_secs(duration), Outcome::default());
    let attempts = AtomicU64::new(0);
    let goes_on = || Instant::now() < end || attempts.load(Ordering::SeqCst) < REPORTS_MIN;
    let repeat = |pause_ms: u64, step: &mut dyn FnMut(u64) -> bool| {
        let mut counts = [0; 2];
        while goes_on() {
            counts = [counts[0] + 1, counts[1] + u64::from(!step(counts[0] + 1))];
            std::thread::sleep(Duration::from_millis(pause_ms));
        }
        counts
    };
    let pod =
        json!({"metadata": {"generateName": "pod-"}, "spec": {"containers": [{"name": "a", "image": "a"}]}});
    std::thread::scope(|scope| {
        let (sender, rewrites) = mpsc::sync_channel(1);
        scope.spawn(|| {
            let sender = sender; // This thread must own it, so that the other one ends when it is dropped.
            for group in GROUPS.iter().cycle().take_while(|_| goes_on()) {
                api.create_many(&reports(group), &report(group), REPORTS_PER_REWRITE);
                let step = attempts.fetch_add(REPORTS_PER_REWRITE, Ordering::SeqCst) + 1;
                sender.send(step).expect("the other controller runs");
                std::thread::sleep(Duration::from_millis(200));
            }
        });
        scope.spawn(|| {
            for step in rewrites {
                api.send("PUT", "/api/v1/namespaces/default/configmaps/large", &large(step));
            }
        });
        scope.spawn(|| {
            outcome.pods = repeat(5000, &mut |_| {
                is_stored(api.send("POST", "/api/v1/namespaces/default/pods", &pod))
            })
        });
        outcome.leases = repeat(1000, &mut |step| {
            lease["spec"]["leaseTransitions"] = json!(step);
            let response = api.send("PUT", &format!("{LEASE}/node"), &lease);
            lease = if is_stored(response.clone()) {
                response.clone()
            } else {
                api.get(&format!("{LEASE}/node"))
            };
            is_stored(response)
        });
    });

    fs::write(dir.join("report.json"), report(GROUPS[0]).to_string()).expect("written");
    let kubectl = |line: &str| {
        let mut command = Command::new("kubectl");
        command.args([
            &format!("--server=https://127.0.0.1:{}", api.port),
            "--token=secret",
            "--insecure-skip-tls-verify",
        ]);
        let output = command
            .args(line.split(' '))
            .env("HOME", dir)
            .current_dir(dir)
            .output()
            .expect("kubectl runs");
        (
            output.status.success(),
            String::from_utf8_lossy(&output.stderr).into_owned(),
        )
    };
    outcome.refusal = kubectl("create --filename=report.json --validate=false").1;
    // The API server gives up on a request after a minute, so a busy machine needs several.
    let mut deletions = (0..5).map(|_| kubectl(&format!("delete --raw={}", reports(GROUPS[0]))));
    if deletions.any(|(is_done, error)| {
        eprint!("{error}");
        is_done
    }) {
        let began = Instant::now();
        while !outcome.has_recovered && began.elapsed() < Duration::from_secs(60) {
            outcome.has_recovered = kubectl("create --filename=report.json --validate=false").0;
        }
    }
    drop(api);
    if outcome.has_recovered {
        cluster.agree(&cluster.all());
    }
    eprintln!("{programs:?}: {outcome:?}");
    outcome
}

fn assert_unharmed(outcome: &Outcome) {
    assert!(
        outcome.leases[1] + outcome.pods[1] == 0 && outcome.has_recovered,
        "{outcome:?}"
    );
    assert!(
        outcome
            .refusal
            .contains("no more reports.example.com can be created"),
        "{outcome:?}"
    );
}

#[test]
#[ignore = "needs kube-apiserver, kubectl, curl and openssl"]
fn runaway_controllers_do_not_stop_a_real_api_server() {
    assert_unharmed(&run_away(&Harness::find(), &[OURS; 3]));
}

#[test]
#[ignore = "needs etcd"]
fn the_guard_waits_until_the_last_voter_has_left_etcd() {
    let harness = Harness::find();
    let programs = [OURS, OURS, Program::Etcd("3.7")];
    let mut cluster = Cluster::start(&harness, "guard-mixed", &programs, &[]);
    // Only our first member has a small quota, so that the free pages in etcd's file don't matter.
    cluster.stop(0, Stop::Term);
    cluster.spawn(0, &["--quota-backend-bytes=8000000"]);
    cluster.put(0, "compact_rev_key");
    for n in 0..36 {
        let key = format!("/registry/secrets/default/{n}");
        let (is_done, text) = cluster.try_ctl(0, &["put", &key], &"x".repeat(200_000));
        assert!(is_done, "{text}");
    }
    cluster.programs[2] = OURS;
    cluster.restart(2, Stop::Term);
    eventually("the smallest quota is guarded everywhere", || {
        let metrics = cluster.members[2].metrics();
        metrics.contains("refusing{resource=\"secrets\"} 1").then_some(())
    });
}

/// This is the control, which shows that the load is enough.
#[test]
#[ignore = "needs etcd, kube-apiserver, kubectl, curl and openssl"]
fn runaway_controllers_stop_etcd() {
    assert!(run_away(&Harness::find(), &[Program::Etcd("3.7"); 3]).leases[1] > 0);
}
