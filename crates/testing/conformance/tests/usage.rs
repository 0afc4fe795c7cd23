//! Tests the numbers on the console's Space and Traffic pages with real members, through the console's API, `top` and
//! the metrics.

use std::io::{Read, Write};
use std::net::TcpStream;

use conformance::cluster::Cluster;
use conformance::console::Console;
use conformance::keys::Keys;
use conformance::{Harness, Member, Program, Question, Stop, eventually, run};
use serde_json::{Value, json};

const OURS: Program = Program::Mainstay("3.7");
const ROOT: &str = "--user=root:pw";

fn put(key: &str, bytes: usize) -> Question {
    let request = format!("key: {key:?} value: {:?}", "v".repeat(bytes));
    Question::new("etcdserverpb.KV/Put", &request)
}

fn fill(cluster: &Cluster<'_>, at: usize, flags: &[String], prefix: &str, keys: usize, bytes: usize) {
    let puts: Vec<_> = (0..keys).map(|n| put(&format!("{prefix}{n}"), bytes)).collect();
    for answer in cluster.ask_as(at, flags, &puts) {
        assert_eq!(answer.code, "OK", "{answer:?}");
    }
}

/// Adds root, and alice with the right to use `/app/`.
fn enable_auth(cluster: &Cluster<'_>) {
    let commands = "user add root:pw; user add alice:pw; role add app; user grant-role alice app; \
                    role grant-permission app readwrite /app/ --prefix; auth enable";
    for command in commands.split("; ") {
        cluster.ctl(0, &command.split(' ').collect::<Vec<_>>());
    }
}

fn signed_in(member: &Member, user: &str) -> Console {
    let mut console = Console::new(member.client_port());
    console.sign_in(user, "pw");
    console
}

/// Repeats a console request until the response has a row that satisfies `is_wanted`. Returns that row and the whole
/// response.
fn row(console: &Console, name: &str, request: Value, is_wanted: impl Fn(&Value) -> bool) -> (Value, Value) {
    eventually(&format!("{name} {request} has the row"), || {
        let response = console.ok(name, request.clone());
        let row = response["rows"]
            .as_array()?
            .iter()
            .find(|row| is_wanted(row))?
            .clone();
        Some((row, response))
    })
}

fn top(cluster: &Cluster<'_>, at: usize, args: &[&str]) -> (bool, String) {
    let command = [
        "ctl",
        "top",
        "--command-timeout=60s",
        "--endpoints",
        &cluster.endpoint(at),
    ];
    run(&cluster.harness.mainstay, &[&command[..], args].concat())
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn traffic_adds_up_the_clients_of_all_members() {
    let harness = Harness::find();
    let mut cluster = Cluster::new(
        &harness,
        "usage-traffic",
        &[OURS, OURS, Program::Etcd("3.7")],
        &["--bcrypt-cost=4"],
    );
    let keys = Keys::new(&cluster.members[0].dir);
    keys.pair("member", &keys.authority("ca"), "");
    cluster.flags.extend(keys.server("peer-", "ca", "member"));
    cluster.scheme = "https";
    cluster.start_all();
    enable_auth(&cluster);
    let alice = ["--user=alice:pw".to_owned()];
    fill(&cluster, 0, &alice, "/app/orders/", 60, 10);
    fill(&cluster, 1, &alice, "/app/orders/", 40, 10);
    cluster.ask_as(1, &alice, &[put("/denied/key", 1)]);
    let root = signed_in(&cluster.members[0], "root");
    let (_, all) = row(&root, "traffic", json!({"window": "1h"}), |row| {
        row["name"] == "/denied/" && row["count"]["errors"] == 1
    });
    assert!(all["members"][2]["error"].to_string().contains("etcd"), "{all}");
    assert!(all["latency"].to_string().contains("replication"), "{all}");
    let (first, all) = row(&root, "traffic", json!({"window": "1h"}), |row| {
        row["count"]["writes"] == 100
    });
    assert_eq!(first, all["rows"][0]);
    assert_eq!(
        [&first["name"], &first["client"]["label"]],
        ["/app/orders/", "alice (127.0.0.1)"]
    );
    assert!(
        first["client"]["agent"].to_string().contains("grpc-go"),
        "{first}"
    );
    for (mut request, writes) in [
        // The refused write only counts as an error.
        (json!({"view": "clients"}), 100),
        (json!({"view": "clients", "prefix": "/denied/"}), 0),
        (
            json!({"client": first["client"]["id"], "member": all["members"][1]["id"]}),
            40,
        ),
    ] {
        request["window"] = "1h".into();
        row(&root, "traffic", request, |row| {
            row["count"]["writes"] == writes && row["client"] == first["client"]
        });
    }
    // The last write was sent to another member. This member learns its author from the raft log.
    row(&root, "space", json!({}), |row| {
        row["last_write"]["by"] == "alice (127.0.0.1)"
    });
    let page = cluster.members[0].metrics();
    assert!(page.contains("mainstay_usage_stage_") && !page.contains("alice") && !page.contains("/app/"));

    cluster.stop(1, Stop::Kill);
    cluster.stop(2, Stop::Kill);
    let (is_ok, text) = top(&cluster, 0, &[ROOT, "--window=1d"]);
    assert!(
        is_ok && text.contains("/app/orders/") && text.contains("is not responding"),
        "{text}"
    );
    for (flag, expected) in [("--user=alice:pw", "root role"), ("--limit=1", "give --user")] {
        let (is_ok, text) = top(&cluster, 0, &[flag]);
        assert!(!is_ok && text.contains(expected), "{text}");
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn space_counts_as_etcdctl_does_and_shows_only_readable_prefixes() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(
        &harness,
        "usage-space",
        &[OURS],
        &["--bcrypt-cost=4", "--console-metrics"],
    );
    fill(&cluster, 0, &[], "/registry/pods/shop/", 12, 5000);
    cluster.restart(0, Stop::Kill);
    fill(&cluster, 0, &[], "/registry/pods/bank/", 5, 5000);
    fill(
        &cluster,
        0,
        &[],
        "/openshift.io/oauth/accesstokens/TOKEN",
        1,
        9000,
    );
    fill(&cluster, 0, &[], "/app/users/", 20, 10);
    cluster.ctl(0, &["del", "/registry/pods/shop/0"]);
    let lease = cluster.ctl(0, &["lease", "grant", "600"]);
    let lease = lease.split(' ').nth(1).expect("an ID");
    cluster.ctl(0, &["put", "/locks/a", "", "--lease", lease]);
    cluster.ctl(0, &["lease", "revoke", lease]);
    enable_auth(&cluster);

    let root = signed_in(&cluster.members[0], "root");
    let (_, space) = row(&root, "space", json!({}), |row| {
        row["name"] == "/locks/" && row["last_write"]["by"] == "127.0.0.1"
    });
    let first = &space["rows"][0];
    assert_eq!(
        json!([first["name"], first["old_revisions"]]),
        json!(["/registry/pods/", 2])
    );
    let counted = cluster.ctl(
        0,
        &[
            ROOT,
            "get",
            "/registry/pods/",
            "--prefix",
            "--count-only",
            "-w=fields",
        ],
    );
    assert!(
        counted.contains(&format!("\"Count\" : {}\n", first["keys"])),
        "{counted} {first}"
    );
    assert_eq!(
        space["largest"][0]["key"],
        json!({"text": "/openshift.io/oauth/accesstokens/‹masked›", "b64": null})
    );
    row(&root, "space", json!({"open": first["open"]}), |row| {
        row["name"] == "/registry/pods/bank/" && row["keys"] == 5
    });
    let (_, text) = top(&cluster, 0, &[ROOT, "space", "--by=namespace", "-w=json"]);
    assert_eq!(
        serde_json::from_str::<Value>(&text).expect(&text)["rows"][0]["name"],
        "shop"
    );
    let series = "mainstay_usage_prefix_keys{prefix=\"/registry/pods/\"} 16\n";
    eventually(series, || {
        cluster.members[0].metrics().contains(series).then_some(())
    });

    let alice = signed_in(&cluster.members[0], "alice");
    assert_eq!(alice.call("traffic", json!({})).0, 403);
    assert_eq!(
        Console::new(cluster.members[0].client_port())
            .call("space", json!({}))
            .0,
        401
    );
    for (request, keys) in [
        (json!({}), json!(20)),
        (json!({"by": "kind"}), json!(20)),
        (json!({"open": first["open"]}), Value::Null),
    ] {
        // Put root's response in the cache first, to check that it doesn't leak to alice.
        root.ok("space", request.clone());
        let own = alice.ok("space", request);
        assert_eq!(
            json!([own["rows"][0]["keys"], own["rows"][1], own["file"], own["others"]]),
            json!([keys, null, null, null])
        );
        assert!(
            ["pods", "oauth", "locks", "127.0.0.1"]
                .iter()
                .all(|name| !own.to_string().contains(name)),
            "{own}"
        );
    }
    cluster.ctl(0, &[ROOT, "user", "revoke-role", "alice", "app"]);
    assert!(!alice.ok("space", json!({})).to_string().contains("/app/"));
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_large_read_and_a_stalled_watcher_are_listed() {
    let harness = Harness::find();
    let cluster = Cluster::start(&harness, "usage-slow", &[OURS], &[]);
    let port = cluster.members[0].client_port();
    let console = Console::new(port);
    // Watch the prefix `/big/`, which the JSON gateway expects in base64.
    let body = json!({"create_request": {"key": "L2JpZy8=", "range_end": "L2JpZzA="}}).to_string();
    let mut stalled = TcpStream::connect(("127.0.0.1", port)).expect("a connection");
    let head = "POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nUser-Agent: stalled\r\nContent-Length";
    write!(stalled, "{head}: {}\r\n\r\n{body}", body.len()).expect("a request");
    stalled.read_exact(&mut [0]).expect("a response");

    fill(&cluster, 0, &[], "/big/", 20, 500_000);
    cluster.ctl(0, &["get", "/big/", "--prefix", "--limit=3"]);
    let (read, all) = row(&console, "traffic", json!({"view": "slow"}), |row| {
        row["method"] == "Range"
    });
    assert_eq!(
        json!([read["range"], read["keys"], read["client"]["address"]]),
        json!(["all of /big/", 3, "127.0.0.1"])
    );
    assert_eq!(read["bytes_out"].as_u64().map(|bytes| bytes / 1000), Some(1500));
    assert!(
        read["stages"].to_string().contains("\"read\"") && !all.to_string().contains("vvv"),
        "{all}"
    );

    let watchers = || json!({"view": "watchers"});
    let watcher = eventually("the buffers of the connection are full", || {
        fill(&cluster, 0, &[], "/big/", 1, 100_000);
        let watcher = console.ok("traffic", watchers())["rows"][0].clone();
        (watcher["behind"].as_u64()? > 0).then_some(watcher)
    });
    assert_eq!(
        [&watcher["range"], &watcher["client"]["agent"]],
        ["all of /big/", "stalled"]
    );
    fill(&cluster, 0, &[], "/big/", 30, 1);
    row(&console, "traffic", watchers(), |row| {
        row["behind"].as_u64() > watcher["behind"].as_u64()
    });
    for view in ["slow", "watchers"] {
        assert!(top(&cluster, 0, &[view]).1.contains("all of /big/"), "{view}");
    }
}

#[test]
fn nothing_is_counted_without_a_console() {
    let harness = Harness::find();
    let cluster = Cluster::start(&harness, "usage-off", &[OURS], &["--console=off"]);
    cluster.put(0, "key");
    assert!(!cluster.members[0].metrics().contains("mainstay_usage"));
    let (is_ok, text) = top(&cluster, 0, &[]);
    assert!(!is_ok && text.contains("--console=off"), "{text}");
}

#[test]
fn top_space_counts_again_after_a_burst() {
    let harness = Harness::find();
    let cluster = Cluster::start(&harness, "usage-burst", &[OURS], &[]);
    let ctl = format!(
        "{} ctl --command-timeout=30s --endpoints={}",
        harness.mainstay.display(),
        cluster.endpoint(0)
    );
    let put = |key: &str, bytes: usize| {
        let (is_done, text) = run(
            std::path::Path::new("sh"),
            &["-c", &format!("yes | head -c {bytes} | {ctl} put {key}")],
        );
        assert!(is_done, "{text}");
    };
    put("/small/a", 10);
    assert!(top(&cluster, 0, &["space"]).1.contains("/small/"));
    put("/burst/a", 1_000_000);
    eventually("the data file has grown", || {
        (cluster.members[0].metric("etcd_mvcc_db_total_size_in_use_in_bytes") > 1_000_000).then_some(())
    });
    // Vary the request, because an identical one could be answered from the cache.
    let (_, text) = top(&cluster, 0, &["space", "--sort=keys"]);
    assert!(text.contains("/burst/"), "{text}");
}
