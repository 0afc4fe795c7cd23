//! Tests that a real API server streams its lists, and serves fresh reads from its watch cache.
//!
//! The API server quietly falls back to plain range requests if either fails, so its responses alone would prove little.
//! We check its metrics and the member's as well.

use std::thread;

use conformance::cluster::Cluster;
use conformance::journal::Database;
use conformance::{Harness, Program, eventually};
use serde_json::{Value, json};

use crate::journal_kubernetes::{ApiServer, version};
use crate::replicas::add_replica;

const OURS: Program = Program::Mainstay("3.7");
const CONFIG_MAPS: &str = "/api/v1/namespaces/shop/configmaps";
/// The member through which we write, as a second API server would.
const OTHER: usize = 0;
/// The only member that the API server talks to.
const LOCAL: usize = 1;
/// How many large ConfigMaps there are. Together they need more than one chunk of a stream.
const LARGE: usize = 12;
/// On a busy machine, a member that we pause would otherwise give up on its leader.
const PATIENT: &str = "--election-timeout=5000";

#[test]
#[ignore = "needs kube-apiserver, curl and openssl"]
fn an_api_server_reads_through_a_follower() {
    let harness = Harness::find();
    let cluster = Cluster::start(&harness, "reads-follower", &[OURS; 3], &[PATIENT]);
    cluster.make_leader(OTHER);
    check(&cluster, &[]);
}

#[test]
#[ignore = "needs kube-apiserver, curl and openssl"]
fn an_api_server_reads_through_a_replica() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(&harness, "reads-replica", &[OURS], &[PATIENT]);
    assert_eq!(add_replica(&mut cluster, OURS), LOCAL);
    check(&cluster, &[]);
}

#[test]
#[ignore = "needs PostgreSQL, kube-apiserver, curl and openssl"]
fn an_api_server_reads_from_a_journal() {
    let database = Database::start(0);
    database.ok("journal create");
    check(
        &Cluster::start(&database.harness, "reads-journal", &[OURS; 2], &[]),
        &[],
    );
}

/// Release line 3.6 has no streams, and the flag makes the API server watch as it did before 1.38.
#[test]
#[ignore = "needs kube-apiserver, curl and openssl"]
fn an_api_server_still_reads_with_pages_and_previous_values() {
    let harness = Harness::find();
    let cluster = Cluster::start(
        &harness,
        "reads-older",
        &[Program::Mainstay("3.6"); 3],
        &[PATIENT],
    );
    cluster.make_leader(OTHER);
    check(&cluster, &["--feature-gates=WatchFromStorageWithoutPrevKV=false"]);
}

fn check(cluster: &Cluster, flags: &[&str]) {
    let text = "x".repeat(300_000);
    for n in 0..LARGE {
        store(cluster, &format!("large-{n}"), &text);
    }
    let api = ApiServer::start_with(&cluster.members[LOCAL].dir, &cluster.endpoint(LOCAL), flags);
    api.write(
        "POST",
        "/api/v1/namespaces",
        &json!({"metadata": {"name": "shop"}}),
    );
    let large = api.get(CONFIG_MAPS);
    let whole = items(&large).iter().filter(|it| it["data"]["text"] == text);
    assert_eq!(whole.count(), LARGE);
    check_lists(cluster, &api);
    check_cached_reads(cluster, &api);
    check_conflict(cluster, &api);
}

fn check_lists(cluster: &Cluster, api: &ApiServer) {
    // Events aren't cached, so each page comes from the store. The second must be of the same revision as the first.
    const EVENTS: &str = "/api/v1/namespaces/shop/events";
    let event = |name| json!({"metadata": {"generateName": name}, "involvedObject": {"namespace": "shop"}});
    api.create_many(EVENTS, &event("early-"), 5);
    let first = api.get(&format!("{EVENTS}?limit=3"));
    assert_eq!(first["metadata"]["remainingItemCount"], 2, "{first}");
    api.write("POST", EVENTS, &event("late-"));
    let token = first["metadata"]["continue"].as_str().expect("a token");
    let second = api.get(&format!("{EVENTS}?limit=3&continue={token}"));
    assert_eq!([items(&first).len(), items(&second).len()], [3, 2]);

    let (theirs, ours) = (api.metrics(), cluster.members[LOCAL].metrics());
    let streams = cluster.programs[LOCAL] == OURS;
    for resource in ["configmaps", "events"] {
        let has_sent = |how| {
            sum(
                &theirs,
                &format!("etcd_requests_total resource={resource} operation={how}"),
            ) > 0
        };
        assert_eq!(
            [has_sent("listStream"), has_sent("list")],
            [streams, !streams],
            "{resource}"
        );
    }
    assert_eq!(sum(&theirs, "etcd_request_errors_total operation=listStream"), 0);
    let calls = sum(
        &ours,
        "grpc_server_handled_total grpc_method=RangeStream grpc_code=OK",
    );
    let chunks = sum(&ours, "grpc_server_msg_sent_total grpc_method=RangeStream");
    assert_eq!(
        0 < calls && calls < chunks,
        streams,
        "{calls} streams, {chunks} chunks"
    );
}

fn check_cached_reads(cluster: &Cluster, api: &ApiServer) {
    const ROUNDS: u64 = 6;
    let one = format!("{CONFIG_MAPS}/small");
    let list = format!("{CONFIG_MAPS}?labelSelector=name=small");
    let both_metrics = || api.metrics() + &cluster.members[LOCAL].metrics();
    let before = both_metrics();
    let mut expected = Value::Null;
    for round in 0..ROUNDS {
        signal_local(cluster, "STOP");
        let stale = expected.take();
        // The rounds create, change and delete the object in turn.
        if round % 3 == 2 {
            cluster.ctl(OTHER, &["del", "/registry/configmaps/shop/small"]);
        } else {
            store(cluster, "small", &round.to_string());
            expected = json!({"text": round.to_string()});
        }
        // No event will bring the cache to this revision, so it needs a progress notification.
        cluster.put(OTHER, "unwatched");
        thread::scope(|scope| {
            let reads = [&one, &list].map(|path| scope.spawn(|| api.get(path)));
            // This is the control: a read that doesn't wait for the store finds the old state.
            let cached = api.get(&format!("{one}?resourceVersion=0"));
            signal_local(cluster, "CONT");
            assert_eq!(cached["data"], stale);
            let [got, listed] = reads.map(|read| read.join().expect("a response"));
            assert_eq!(got["data"], expected, "{got}");
            assert_eq!(got["reason"] == "NotFound", expected.is_null(), "{got}");
            assert_eq!(items(&listed).len(), usize::from(!expected.is_null()));
            assert_eq!(listed["items"][0]["data"], expected, "{listed}");
        });
    }

    let after = both_metrics();
    let growth = |series: &str| sum(&after, series) - sum(&before, series);
    let reads = "apiserver_watch_cache_consistent_read_total resource=configmaps";
    let from_cache = growth(&format!("{reads} success=true fallback=false"));
    assert!(from_cache >= 2 * ROUNDS, "{from_cache} reads from the cache");
    assert_eq!(growth(reads), from_cache, "some reads have fallen back");
    for operation in ["get", "list", "listStream"] {
        let requests = format!("etcd_requests_total resource=configmaps operation={operation}");
        assert_eq!(growth(&requests), 0, "{requests}");
    }
    // The progress requests that the member has received, and the notifications that have reached the cache.
    assert!(growth("grpc_server_msg_received_total grpc_method=Watch") >= ROUNDS);
    assert!(growth("etcd_bookmark_total resource=configmaps") >= ROUNDS);
}

/// An update that starts from a stale cache fails in the store. The API server then waits until its cache has reached the
/// revision in that response, and tries again.
fn check_conflict(cluster: &Cluster, api: &ApiServer) {
    let path = format!("{CONFIG_MAPS}/large-0");
    let conflicts = || {
        sum(
            &api.metrics(),
            "etcd_request_errors_total resource=configmaps operation=update",
        )
    };
    let before = conflicts();
    eventually("an update overtakes the cache", || {
        signal_local(cluster, "STOP");
        let revision = store(cluster, "large-0", "theirs");
        cluster.put(OTHER, "unwatched");
        let object = json!({"metadata": {"name": "large-0"}, "data": {"text": revision.to_string()}});
        thread::scope(|scope| {
            let update = scope.spawn(|| api.write("PUT", &path, &object));
            let cached = api.get(&format!("{path}?resourceVersion=0"));
            signal_local(cluster, "CONT");
            assert!(version(&cached) < revision);
            let updated = update.join().expect("a response");
            assert!(version(&updated) > revision);
            assert_eq!(api.get(&path), updated);
        });
        (conflicts() > before).then_some(())
    });
}

/// Writes a ConfigMap behind the API server's back, and returns its revision.
fn store(cluster: &Cluster, name: &str, text: &str) -> i64 {
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"text": text},
        "metadata": {"name": name, "namespace": "shop", "uid": name, "labels": {"name": name}}});
    let key = format!("/registry/configmaps/shop/{name}");
    let (_, output) = cluster.try_ctl(OTHER, &["put", &key, "-w=json"], &object.to_string());
    let response: Value = serde_json::from_str(&output).expect(&output);
    response["header"]["revision"].as_i64().expect("a revision")
}

fn signal_local(cluster: &Cluster, name: &str) {
    cluster.servers[LOCAL].as_ref().expect("it runs").signal(name);
}

fn items(list: &Value) -> &[Value] {
    list["items"]
        .as_array()
        .unwrap_or_else(|| panic!("not a list: {list}"))
}

/// Adds up the counters on a page of metrics that match `series`, which has the form `name label=value ...`.
fn sum(page: &str, series: &str) -> u64 {
    let (name, labels) = series.split_once(' ').expect("a label");
    let labels = Vec::from_iter(labels.split(' ').map(|label| label.replace('=', "=\"") + "\""));
    page.lines()
        .filter_map(|line| line.strip_prefix(name)?.strip_prefix('{')?.split_once("} "))
        .filter(|(found, _)| labels.iter().all(|label| found.split(',').any(|it| it == label)))
        .map(|(_, value)| value.parse::<u64>().expect("a count"))
        .sum()
}
