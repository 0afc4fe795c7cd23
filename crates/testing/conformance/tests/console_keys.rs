//! Tests the console's API calls for keys, history, watches, leases and editing, by sending HTTP requests to real
//! members.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine};
use conformance::cluster::Cluster;
use conformance::console::Console;
use conformance::{Harness, Member, Program, Server, Stop, eventually, run};
use serde_json::{Value, json};

const WRITABLE: &str = "--console=read-write";
const SECRET: &str = "/registry/secrets/shop/db";

/// A test fixture with a single member and a simulated console tab that has editing enabled.
struct Setup {
    server: Server,
    member: Member,
    tab: Console,
}

impl Setup {
    fn new(name: &str, flags: &[&str]) -> Setup {
        let member = Member::new(&format!("console-keys-{name}"));
        let flags = [&[WRITABLE, "--bcrypt-cost=4"], flags].concat();
        let server = member.start(&Harness::find(), Program::Mainstay(""), &flags);
        let mut tab = Console::new(member.client_port());
        tab.start_editing();
        Setup { server, member, tab }
    }

    /// Runs each etcdctl command in `commands`, a semicolon-separated list. All of them must succeed.
    fn ctl(&self, commands: &str) {
        let endpoint = self.member.endpoint();
        for command in commands.split(';') {
            let args: Vec<_> = ["ctl", "--endpoints", &endpoint]
                .into_iter()
                .chain(command.split_whitespace())
                .collect();
            let (succeeded, output) = run(&Harness::find().mainstay, &args);
            assert!(succeeded, "{command}: {output}");
        }
    }

    /// Turns authentication on, and signs in as a user who may change `/app/` and read `/shared/one`.
    fn become_alice(&mut self) {
        self.ctl(
            "user add root:pw; user grant-role root root; user add alice:pw; role add app; user grant-role alice app;
             role grant-permission app readwrite /app/ --prefix; role grant-permission app read /shared/one;
             role grant-permission app write /private/ --prefix; auth enable",
        );
        self.tab.sign_in("alice", "pw");
        self.tab.start_editing();
    }
}

fn gateway(tab: &Console, path: &str, request: Value) -> Value {
    let reply = tab.send("POST", &format!("/v3/{path}"), &request.to_string());
    assert_eq!(reply.status, 200, "{reply:?}");
    serde_json::from_str(&reply.body).unwrap()
}

fn b64(bytes: impl AsRef<[u8]>) -> String {
    BASE64_STANDARD.encode(bytes)
}

fn put(tab: &Console, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> i64 {
    let response = gateway(tab, "kv/put", json!({"key": b64(key), "value": b64(value)}));
    response["header"]["revision"].as_str().unwrap().parse().unwrap()
}

fn put_all(tab: &Console, keys: impl Iterator<Item = impl AsRef<[u8]>>) {
    let puts: Vec<_> = keys
        .map(|key| json!({"request_put": {"key": b64(key)}}))
        .collect();
    gateway(tab, "kv/txn", json!({"success": puts}));
}

fn stored(tab: &Console, key: &str) -> Value {
    gateway(tab, "kv/range", json!({"key": b64(key)}))["kvs"][0].clone()
}

fn grant(tab: &Console, id: i64) {
    gateway(tab, "lease/grant", json!({"ID": id, "TTL": 900}));
}

fn golden(name: &str) -> Vec<u8> {
    std::fs::read(
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../../ops/web/console-values/testdata")
            .join(name),
    )
    .unwrap()
}

/// Extracts the field at the JSON pointer `pointer` from each row.
fn column(rows: &Value, pointer: &str) -> Value {
    rows.as_array()
        .unwrap()
        .iter()
        .map(|row| row.pointer(pointer).cloned())
        .collect()
}

/// Calls a paginated console endpoint until the last page, and returns all the rows.
fn all_rows(tab: &Console, name: &str, mut request: Value) -> Value {
    let mut rows = Vec::new();
    loop {
        let mut response = tab.ok(name, request.clone());
        rows.append(response["rows"].as_array_mut().unwrap());
        if response["cursor"].is_null() {
            return rows.into();
        }
        request[if name == "history" { "before" } else { "cursor" }] = response["cursor"].take();
    }
}

/// Calls each console endpoint that doesn't take a specific key, and returns the responses as one string.
fn all_lists(tab: &Console) -> String {
    let calls = [
        ("keys", json!({})),
        ("keys", json!({"prefix": "/"})),
        ("keys", json!({"separator": ""})),
        ("search", json!({"query": "*"})),
        ("search", json!({"query": "*", "values": true})),
        ("search", json!({"query": "login", "values": true})),
        ("watch", json!({"from": 1})),
        ("leases", json!({})),
        ("locks", json!({})),
    ];
    calls
        .map(|(name, request)| tab.ok(name, request).to_string())
        .concat()
}

/// Calls each console endpoint that takes a key, and returns the responses. Endpoints that modify the key are given a
/// wrong expected revision, so nothing changes.
fn all_about(tab: &Console, key: &str, revision: i64) -> Vec<(u16, Value)> {
    let request = json!({"key": key, "revision": revision, "from": revision, "expected": 1, "all": true});
    let mut edited = request.clone();
    edited["text"] = json!("x");
    let plain = [
        "key", "reveal", "history", "compare", "watch", "delete", "put-back",
    ];
    let plain = plain.map(|name| tab.call(name, request.clone()));
    [
        &plain[..],
        &["preview", "save"].map(|name| tab.call(name, edited.clone())),
    ]
    .concat()
}

#[test]
fn secrets_appear_in_no_response() {
    let setup = Setup::new(
        "mask",
        &["--console-mask-prefixes=/vault/", "--console-mask-fields=pin"],
    );
    let (tab, secret) = (&setup.tab, golden("secret.bin"));
    grant(tab, 1);
    setup.ctl("put /vault/1 hunter2 --lease=1; put /openshift.io/oauth/accesstokens/hunter2 x --lease=1");
    let mut seen = String::new();
    for (key, old, new) in [
        (SECRET, &secret[..], &secret[..secret.len() - 9]),
        ("/copy", &golden("secret.yaml"), &secret),
        ("/compressed", &secret, &golden("secret.compressed")),
        ("/card", br#"{"pin":"hunter2"}"#, br#"{"pin":"hunter3"}"#),
    ] {
        let (old, new) = (put(tab, key, old), put(tab, key, new));
        seen += &json!([all_about(tab, key, old), all_about(tab, key, new)]).to_string();
        // Only the JSON document can be edited. The next test covers guesses at its secret.
        for name in ["save", "compare"].into_iter().filter(|_| key != "/card") {
            let guess = json!({"key": key, "expected": new, "from": new, "text": "guess"});
            assert_eq!(tab.call(name, guess).0, 400);
        }
    }
    seen += &(all_lists(tab) + &setup.server.log());
    assert!(seen.contains("login: ‹masked, 21 bytes›") && seen.contains("pin: changed"));
    for form in ["hunter", "aHVudGVy"] {
        assert!(!seen.contains(form), "{seen}");
        for values in [true, false] {
            assert_eq!(
                all_rows(tab, "search", json!({"query": form, "values": values})),
                json!([])
            );
        }
    }
    assert_eq!(
        tab.ok("keys", json!({"prefix": "/openshift.io/oauth/accesstokens/h"}))["count"],
        0
    );
}

#[test]
fn an_edit_keeps_a_masked_field_without_revealing_it() {
    let setup = Setup::new("masked-edit", &[]);
    let tab = &setup.tab;
    let opened = put(tab, "/db", r#"{"pool": 3, "password": "hunter2"}"#);
    let source = tab.ok("key", json!({"key": "/db"}))["source"].take();
    assert_eq!(source, r#"{"pool": 3, "password": "‹masked 1›"}"#);
    let edited = source.as_str().unwrap().replace('3', "5");
    let preview = |text: &str| tab.ok("preview", json!({"key": "/db", "from": opened, "text": text}));
    assert_eq!(preview(&edited)["summary"], "pool: 3 → 5");
    let [right, wrong] = ["hunter2", "hunter3"].map(|guess| preview(&edited.replace("‹masked 1›", guess)));
    assert_eq!(right, wrong, "a preview must not confirm a guess");

    let save = |expected: i64, text: &str| {
        tab.call(
            "save",
            json!({"key": "/db", "expected": expected, "base": opened, "text": text}),
        )
    };
    assert_eq!(save(opened, &edited.replace("password", "note")).0, 400);
    // In the other client's version, the first placeholder would stand for a different secret.
    let latest = put(tab, "/db", r#"{"token": "hunter4"}"#);
    let conflict = save(opened, &edited).1;
    assert!(
        conflict["conflict"].is_object() && !conflict.to_string().contains("hunter"),
        "{conflict}"
    );
    assert_eq!(save(latest, &edited).0, 200);
    assert_eq!(
        stored(tab, "/db")["value"],
        b64(r#"{"pool": 5, "password": "hunter2"}"#)
    );
}

#[test]
fn a_list_shows_short_values_and_when_they_changed() {
    let setup = Setup::new("previews", &[]);
    let cases = [
        ("/a", "x".repeat(5000), Value::Null),
        ("/b", "x".repeat(200), json!("x".repeat(120) + "…")),
        ("/c", "\0".to_owned(), Value::Null),
        (
            "/d",
            r#"{"n":1,"token":"abc"}"#.to_owned(),
            json!(r#"{ "n": 1, "token": "‹masked, 3 bytes›" }"#),
        ),
        ("/password", "abc".to_owned(), json!("‹masked, 3 bytes›")),
        ("/password-reset", "true".to_owned(), json!("true")),
    ];
    for (key, value, _) in &cases {
        put(&setup.tab, key, value);
    }
    let rows = eventually("every key has a time", || {
        let rows = all_rows(&setup.tab, "keys", json!({"prefix": "/"}));
        let has_times = rows.as_array()?.iter().all(|row| row["changed_ms"].is_u64());
        has_times.then_some(rows)
    });
    assert_eq!(column(&rows, "/value"), json!(cases.map(|(.., shown)| shown)));
}

#[test]
fn space_adds_up_many_small_siblings() {
    let setup = Setup::new("siblings", &["--max-txn-ops=2000"]);
    let tab = &setup.tab;
    put_all(tab, (0..1500).map(|tenant| format!("/tenants/{tenant}/plan")));
    put(tab, "/tenants/large/data", "x".repeat(20_000));
    put_all(tab, ["/app/a/1", "/app/b/1"].iter());
    let rows = eventually("all keys are counted", || {
        Some(tab.ok("space", json!({}))).filter(|page| page["revision"] == 4)
    })["rows"]
        .take();
    assert_eq!(
        column(&rows, "/name"),
        json!([
            "/tenants/ (1500 small prefixes)",
            "/tenants/large/",
            "/app/a/",
            "/app/b/"
        ])
    );
    assert_eq!(column(&rows, "/keys"), json!([1500, 1, 1, 1]));
    let opened = tab.ok("space", json!({"open": rows[0]["open"]}));
    assert_eq!([&opened["rows"][0]["keys"], &opened["others"]["keys"]], [1, 1300]);
}

#[test]
fn objects_look_as_in_kubectl_and_a_reveal_is_logged() {
    let setup = Setup::new("objects", &["--console-reveal"]);
    let tab = &setup.tab;
    for name in ["pod", "deployment", "configmap", "custom", "secret"] {
        let (key, bytes) = (
            format!("/registry/{name}s/shop/db"),
            golden(&format!("{name}.bin")),
        );
        let revision = put(tab, &key, &bytes);
        let yaml = String::from_utf8(golden(&format!("{name}.yaml"))).unwrap();
        let version = yaml
            .lines()
            .find(|line| line.starts_with("  resourceVersion"))
            .unwrap();
        let shown = tab.ok(if key == SECRET { "reveal" } else { "key" }, json!({"key": key}));
        assert_eq!(
            shown["value"]["text"],
            yaml.replace(version, &format!("  resourceVersion: \"{revision}\""))
        );

        let change = json!({"key": key, "expected": revision, "revision": revision, "text": "x"});
        assert_eq!(
            ["save", "put-back", "delete"].map(|name| tab.call(name, change.clone()).0),
            [400, 400, 200]
        );
        assert!(tab.ok("key", json!({"key": key}))["warning"].is_string());
        tab.ok(
            "put-back",
            json!({"key": key, "expected": 0, "revision": revision}),
        );
        assert_eq!(stored(tab, &key)["value"], b64(bytes));
    }
    let found = all_rows(tab, "search", json!({"query": "LISTEN*8080", "values": true}));
    assert_eq!(column(&found, "/title"), json!(["ConfigMap db in shop"]));
    assert_eq!(found[0]["excerpt"], "listen 8080;");
    let is_logged = |line: &str| line.contains("revealed") && line.contains(SECRET);
    eventually("the line of the reveal", || {
        setup.server.log().lines().any(is_logged).then_some(())
    });
}

#[test]
fn save_never_overwrites_another_change() {
    let setup = Setup::new("conflict", &[]);
    let tab = &setup.tab;
    let save = |expected: i64| {
        tab.ok(
            "save",
            json!({"key": "/a", "expected": expected, "text": "yours"}),
        )
    };
    let (opened, latest) = (put(tab, "/a", "original"), put(tab, "/a", "theirs"));
    let conflict = &save(opened)["conflict"];
    for side in ["yours", "theirs", "original"] {
        assert_eq!(conflict[side]["text"], side);
    }
    setup.ctl(&format!("put /b 1; compact {}", latest + 1));
    for expected in [opened, 0, -1, latest + 1] {
        assert_eq!(save(expected)["conflict"]["latest"], latest);
    }
    assert!(tab.ok("delete", json!({"key": "/a", "expected": opened}))["conflict"].is_object());
    for name in ["save", "delete", "put-back"] {
        let request = json!({"key": "/a", "expected": latest, "revision": latest, "text": "x"});
        assert_eq!(
            Console::new(setup.member.client_port()).call(name, request).0,
            403
        );
    }
    assert_eq!(stored(tab, "/a")["mod_revision"], latest.to_string());
    assert_eq!(save(latest)["revision"], latest + 2);
    assert_eq!(stored(tab, "/a")["value"], b64("yours"));
    setup.ctl("del /a");
    assert_eq!(save(latest + 2)["conflict"]["latest"], 0);
    assert_eq!(stored(tab, "/a"), Value::Null);
}

#[test]
fn history_has_each_revision_and_puts_a_deleted_key_back() {
    let mut setup = Setup::new("history", &[]);
    setup.become_alice();
    setup.ctl(
        r#"--user=alice:pw put /app/a {"n":3}; --user=root:pw put /b 1; --user=root:pw put /app/a {"n":5};
        --user=root:pw put /b 2; --user=root:pw del /app/a"#,
    );
    let tab = &setup.tab;
    let history = || all_rows(tab, "history", json!({"key": "/app/a"}));
    let at = |revision: i64| tab.call("key", json!({"key": "/app/a", "revision": revision}));
    assert_eq!(at(0).1["older"], 4);
    tab.ok("put-back", json!({"key": "/app/a", "expected": 0, "revision": 4}));
    assert_eq!(at(0).1["source"], r#"{"n":5}"#);
    assert_eq!(
        column(&history(), "/kind"),
        json!(["create", "delete", "update", "create"])
    );
    assert_eq!(
        json!([2, 4, 6, 7].map(|revision| at(revision).1["newer"].take())),
        json!([4, 6, 7, null])
    );
    assert_eq!(
        tab.ok("compare", json!({"key": "/app/a", "from": 2, "to": 7}))["summary"],
        "n: 3 → 5"
    );
    let preview = tab.ok("preview", json!({"key": "/app/a", "from": 7, "text": "{\n"}));
    assert_eq!(preview["warnings"].as_array().unwrap().len(), 2);
    assert_eq!(
        column(&history(), "/origin/by"),
        json!(["alice", "root", "root", "alice"])
    );
    assert!(
        column(&history(), "/origin/time")
            .as_array()
            .unwrap()
            .iter()
            .all(Value::is_u64)
    );

    // The key's value from revision 4 survives this compaction, because it is still the current value at revision 5.
    setup.ctl("--user=root:pw compact 5 --physical");
    assert_eq!(column(&history(), "/revision"), json!([7, 6, 4]));
    assert_eq!([2, 4, 99].map(|revision| at(revision).0), [410, 200, 400]);
    for expected in 7..67 {
        tab.ok("save", json!({"key": "/app/a", "expected": expected, "text": ""}));
    }
    assert_eq!(
        column(&history(), "/revision"),
        (6..=67).rev().chain([4]).collect::<Value>()
    );
}

#[test]
fn user_sees_only_readable_keys() {
    let mut setup = Setup::new("rights", &["--console-reveal"]);
    (1..=3).for_each(|id| grant(&setup.tab, id));
    setup.ctl("put /private/1 login --lease=1; put /private/2 x --lease=2; put /app/a x --lease=1");
    put_all(
        &setup.tab,
        [
            "/app/b/c",
            "/app0private",
            "/shared/one",
            "/shared/one-private",
            "!private",
        ]
        .iter(),
    );
    put(&setup.tab, "/registry/leases/private/a", golden("lease.bin"));
    setup.become_alice();
    let tab = &setup.tab;
    assert!(!all_lists(tab).contains("private"), "{}", all_lists(tab));
    let top = tab.ok("keys", json!({"prefix": "/"}));
    assert_eq!(
        json!([top["count"], top["restricted"], column(&top["rows"], "/count")]),
        json!([3, true, [2, 1]])
    );
    assert_eq!(
        tab.ok("keys", json!({"separator": "", "limit": 3}))["cursor"],
        Value::Null
    );
    let search = tab.ok("search", json!({"query": "x"}));
    assert_eq!([&search["searched"], &search["count"]], [3, 3]);
    let leases = tab.ok("leases", json!({}));
    assert_eq!(
        json!([leases["count"], column(&leases["rows"], "/count")]),
        json!([null, [1]])
    );
    let refusals = all_about(tab, "/private/1", 2);
    assert!(refusals.iter().all(|(status, _)| *status == 403), "{refusals:?}");
    assert_eq!(refusals, all_about(tab, "/private/none", 2));
    assert_eq!(
        tab.ok("key", json!({"key": "/shared/one"}))["watchers"],
        Value::Null
    );
    assert_eq!(
        tab.call("save", json!({"key": "/shared/one", "expected": 5, "text": ""}))
            .0,
        403
    );
    let anonymous = all_about(&Console::new(setup.member.client_port()), "/app/a", 4);
    assert!(anonymous.iter().all(|(status, _)| *status == 401));
}

#[test]
fn tree_reaches_each_binary_key_of_an_old_revision() {
    fn walk(tab: &Console, prefix: &Value, separator: &str, found: &mut Vec<Vec<u8>>) {
        let request = json!({"prefix": prefix, "separator": separator, "limit": 2, "revision": 2});
        for row in all_rows(tab, "keys", request).as_array().unwrap() {
            let before = found.len();
            if row["count"].is_null() {
                found.push(
                    BASE64_URL_SAFE_NO_PAD
                        .decode(row["key"]["b64"].as_str().unwrap())
                        .unwrap(),
                );
            } else {
                walk(tab, &row["key"], separator, found);
                assert_eq!(row["count"], found.len() - before);
            }
        }
    }
    let setup = Setup::new("tree", &[]);
    let key = |number: usize| {
        (0..=number / 64)
            .map(|digit| b"\0/0\xff"[number >> (2 * digit) & 3])
            .collect()
    };
    let keys: BTreeSet<Vec<u8>> = (0..3 * 64).map(key).collect();
    put_all(&setup.tab, keys.iter());
    setup.ctl("del / --prefix; put new 1");
    for separator in ["/", "", "\0", "//"] {
        let mut found = Vec::new();
        walk(&setup.tab, &Value::Null, separator, &mut found);
        assert!(found.iter().eq(&keys), "{separator:?}: {found:?}");
    }
}

#[test]
fn large_store_opens_in_one_call_and_is_searched_in_slices() {
    let setup = Setup::new("large", &["--max-txn-ops=1000"]);
    let (tab, folders) = (&setup.tab, if Harness::find().is_long { 1000 } else { 20 });
    for folder in 0..folders {
        put_all(
            tab,
            (0..1000).map(|item| format!("/big/{folder:04}/item-{item:03}-of-{folder}.json")),
        );
    }
    let top = tab.ok("keys", json!({"prefix": "/"}));
    assert_eq!(column(&top["rows"], "/count"), json!([folders * 1000]));
    assert_eq!(
        column(&all_rows(tab, "keys", json!({"prefix": "/big/"})), "/count"),
        json!(vec![1000; folders])
    );
    let found = all_rows(
        tab,
        "search",
        json!({"query": format!("777-OF-{}.", folders - 1)}),
    );
    assert_eq!(found.as_array().unwrap().len(), 1);

    put(tab, "/last", "needle");
    let request = json!({"query": "needle", "values": true});
    assert!(tab.ok("search", request.clone())["cursor"].is_string());
    assert_eq!(
        column(&all_rows(tab, "search", request), "/name"),
        json!(["/last"])
    );

    let from = tab.ok("watch", json!({}))["next"].take();
    setup.ctl("del /big/000 --prefix");
    let flood = tab.ok("watch", json!({"from": from}));
    assert_eq!(flood["events"].as_array().unwrap().len(), 2000);
    assert_eq!(flood["omitted"], json!([{"prefix": "/big/", "count": 8000}]));
}

#[test]
fn watch_misses_nothing_across_a_restart_and_reports_a_compaction() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(&harness, "console-keys-watch", &[Program::Mainstay(""); 3], &[]);
    let [tab, other] = [0, 1].map(|at| Console::new(cluster.members[at].client_port()));
    let mut next = tab.ok("watch", json!({"prefix": "/a/"}))["next"].take();
    let mut follow = |last: i64| {
        let mut events = Vec::new();
        eventually("the events", || {
            let mut response = tab.ok("watch", json!({"prefix": "/a/", "from": next}));
            events.append(response["events"].as_array_mut().unwrap());
            next = response["next"].take();
            (next == last + 1).then(|| json!(events))
        })
    };
    assert_eq!(
        column(&follow(put(&other, "/a/1", "x")), "/kind"),
        json!(["create"])
    );
    cluster.stop(0, Stop::Kill);
    cluster.wait(1);
    put(&other, "/a/1", "y");
    put_all(&other, ["/a/2", "/b", "/a/3"].iter());
    cluster.spawn(0, &[]);
    cluster.wait(0);
    let events = follow(4);
    assert_eq!(column(&events, "/key/text"), json!(["/a/1", "/a/2", "/a/3"]));
    assert_eq!(events[0]["summary"], "x → y");

    gateway(&tab, "kv/compaction", json!({"revision": 4}));
    grant(&tab, 1);
    gateway(&tab, "kv/put", json!({"key": b64("/lock/1"), "lease": 1}));
    // The remaining calls must work without a quorum.
    (1..3).for_each(|at| cluster.stop(at, Stop::Kill));
    let late = tab.ok("watch", json!({"key": "/a/2", "from": 2}));
    assert_eq!(
        json!([late["gap"], column(&late["events"], "/revision")]),
        json!([{"from": 2, "to": 3}, [4]])
    );
    let locks = eventually("the loss of the leader", || {
        Some(tab.ok("locks", json!({}))).filter(|locks| locks["uncertain"] == true)
    });
    assert_eq!(locks["rows"][0]["holder"]["lease"], "1");
    assert_eq!(tab.ok("leases", json!({}))["rows"][0]["count"], 1);
}

#[test]
fn locks_show_their_queues_and_changes_keep_the_lease() {
    let setup = Setup::new("locks", &[]);
    let tab = &setup.tab;
    (1..=110).for_each(|id| grant(tab, id));
    gateway(tab, "lock/lock", json!({"name": b64("/job"), "lease": 0xb}));
    for (key, lease) in [("/job/c", 0xc), ("/job/a", 0xa), ("/no-lock/a", 1)] {
        gateway(tab, "kv/put", json!({"key": b64(key), "lease": lease}));
    }
    gateway(
        tab,
        "election/campaign",
        json!({"name": b64("/vote"), "lease": 1, "value": b64("node-1")}),
    );
    setup.ctl("put /service/pg/leader pg-1 --lease=1; put /service/pg/members/pg-1 {}");
    put(tab, "/registry/leases/kube-system/manager", golden("lease.bin"));
    let rows = &tab.ok("locks", json!({}))["rows"];
    assert_eq!(
        column(rows, "/kind"),
        json!(["kubernetes", "lock", "patroni", "election"])
    );
    assert_eq!(
        [0, 2, 3].map(|at| &rows[at]["holder"]["who"]),
        ["control-1", "pg-1", "node-1"]
    );
    assert_eq!(
        json!([rows[1]["holder"]["lease"], column(&rows[1]["waiters"], "/lease")]),
        json!(["b", ["c", "a"]])
    );
    assert!((1..=900).contains(&rows[1]["holder"]["remaining"].as_i64().unwrap()));
    let leases = all_rows(tab, "leases", json!({}));
    assert_eq!(
        column(&leases, "/id"),
        (1..=110).map(|id| format!("{id:x}")).collect::<Value>()
    );
    assert_eq!(
        json!([leases[0]["count"], leases[1]["note"]]),
        json!([3, "no keys"])
    );

    let put_back = |key: &str, expected: &Value, revision: &Value| {
        tab.call(
            "put-back",
            json!({"key": key, "expected": expected, "revision": revision}),
        )
        .0
    };
    let revision_of = |key: &str| tab.ok("key", json!({"key": key}))["latest"].take();
    let (none, leader) = (json!(0), "/service/pg/leader");
    for (key, lease, status) in [("/job/b", "11", 400), ("/vote/1", "1", 400), (leader, "1", 200)] {
        let old = revision_of(key);
        let saved = tab.ok("save", json!({"key": key, "expected": old, "text": "x"}));
        assert_eq!(stored(tab, key)["lease"], lease);
        tab.ok("delete", json!({"key": key, "expected": saved["revision"]}));
        let preview = tab.ok(
            "compare",
            json!({"key": key, "from": saved["revision"].as_i64().unwrap() + 1, "to": old}),
        );
        assert!(
            preview["warnings"].to_string().contains("expires with its lease"),
            "{preview}"
        );
        assert_eq!(put_back(key, &none, &old), status, "{key}");
        assert_eq!(stored(tab, key)["lease"] == lease, status == 200, "{key}");
    }
    let old = revision_of(leader);
    setup.ctl("put /service/pg/leader pg-2 --lease=2");
    assert_eq!(put_back(leader, &revision_of(leader), &old), 400);
    setup.ctl("lease revoke 1; lease revoke 2");
    assert_eq!(
        tab.ok("key", json!({"key": leader}))["origin"]["cause"],
        "lease revoked"
    );
    assert_eq!(
        (put_back(leader, &none, &old), stored(tab, leader)),
        (404, Value::Null)
    );
}

#[test]
fn an_election_of_the_node_library_has_decimal_lease_ids() {
    let setup = Setup::new("node-election", &[]);
    for (lease, name) in [(7_587_890_123_456_789_012_i64, "first"), (26, "second")] {
        grant(&setup.tab, lease);
        setup.ctl(&format!("put election/jobs/{lease} {name} --lease={lease:x}"));
    }
    let row = &setup.tab.ok("locks", json!({}))["rows"][0];
    assert_eq!(
        json!([
            row["kind"],
            row["name"],
            row["holder"]["who"],
            column(&row["waiters"], "/who")
        ]),
        json!(["election", "election/jobs", "first", ["second"]])
    );
}

#[test]
fn long_keys_do_not_break_paging_and_long_texts_are_cut() {
    let setup = Setup::new("long", &[]);
    let (tab, long) = (&setup.tab, "x".repeat(50_000));
    put_all(tab, (0..8).map(|n| format!("{n}{long}{}", ["", "/a"][n % 2])));
    for (name, request) in [("keys", json!({"limit": 1})), ("search", json!({"query": "x"}))] {
        assert_eq!(all_rows(tab, name, request).as_array().unwrap().len(), 8);
    }
    put(
        tab,
        "a",
        format!("{}{}1{}", "[".repeat(120), "1,".repeat(20_000), "]".repeat(120)),
    );
    let whole = tab.ok("key", json!({"key": "a", "all": true}));
    assert_eq!(whole["value"]["text"].as_str().unwrap().len(), 4 << 20);
}

#[test]
fn a_call_decompresses_only_a_few_large_objects() {
    let setup = Setup::new("compressed", &[]);
    let tab = &setup.tab;
    for key in ["a", "a", "a", "a", "b", "c", "d", "e"] {
        put(tab, key, golden("largest.compressed"));
    }
    for (name, request) in [
        ("keys", json!({})),
        ("search", json!({"query": "kind: Widget", "values": true})),
        ("history", json!({"key": "a"})),
    ] {
        let page = tab.ok(name, request);
        let rows = page["rows"].as_array().unwrap().len();
        assert!(
            (1..=3).contains(&rows) && !page["cursor"].is_null(),
            "{name}: {page}"
        );
    }
}

#[test]
fn traffic_names_the_main_writer_of_kubernetes_objects() {
    let setup = Setup::new("writers", &[]);
    for manager in ["kyverno", "kyverno", "kyverno", "kubectl"] {
        let entries = [(1, "helm"), (3, manager), (2, "flux")]
            .map(|(day, name)| json!({"manager": name, "time": format!("2026-01-0{day}T00:00:00Z")}));
        let object =
            json!({"apiVersion": "a.io/v1", "kind": "Report", "metadata": {"managedFields": entries}});
        put(&setup.tab, "/registry/a.io/reports/shop/1", object.to_string());
    }
    eventually("the writer is named", || {
        let traffic = setup.tab.ok("traffic", json!({"window": "1h"}));
        (traffic["rows"][0]["writer"] == json!({"name": "kyverno", "writes": 3, "sampled": 4})).then_some(())
    });
}
