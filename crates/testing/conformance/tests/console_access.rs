//! Tests the console's access control over HTTP, and the `ctl console` proxy.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use conformance::cluster::Cluster;
use conformance::console::Console;
use conformance::{Harness, Program, Stop, eventually, free_port, run};
use serde_json::{Value, json};

pub const OURS: Program = Program::Mainstay("3.7");

/// Runs each line as an etcdctl command against the first member.
pub fn ctl(cluster: &Cluster<'_>, lines: &[&str]) {
    for line in lines {
        cluster.ctl(0, &line.split(' ').collect::<Vec<_>>());
    }
}

/// Turns authentication on. The user alice may read and write `/app/`.
pub fn add_users(cluster: &mut Cluster<'_>) {
    ctl(
        cluster,
        &[
            "user add root:pw",
            "user add alice:pw",
            "role add app",
            "role grant-permission app readwrite /app/ --prefix",
            "user grant-role alice app",
            "auth enable",
        ],
    );
    cluster.client_flags.push("--user=root:pw".to_owned());
}

pub fn console(cluster: &Cluster<'_>, at: usize) -> Console {
    Console::new(cluster.members[at].client_port())
}

fn status(console: &Console, name: &str) -> u16 {
    console.call(name, json!({})).0
}

fn with(console: &Console, name: &'static str, value: &str) -> Console {
    let mut changed = console.clone();
    changed.headers.insert(name, value.to_owned());
    changed
}

#[test]
fn other_websites_and_hosts_are_refused() {
    let harness = Harness::find();
    let cluster = Cluster::start(
        &harness,
        "console-origin",
        &[OURS],
        &["--host-whitelist=*,known.example"],
    );
    let tab = console(&cluster, 0);
    for (name, value, expected) in [
        ("Origin", &*cluster.endpoint(0), 200),
        ("Origin", "http://127.0.0.1:1", 403),
        ("Origin", "null", 403),
        ("Origin", "http://ä", 403),
        ("Sec-Fetch-Site", "same-origin", 200),
        ("Sec-Fetch-Site", "same-site", 403),
        ("Content-Type", "text/plain; application/json", 403),
        ("X-Mainstay-Console", "", 403),
        ("Host", "Known.example:1", 200),
        ("Host", "[::1]:1", 200),
        ("Host", "127.0.0.1.evil.example", 403),
        ("Host", "*", 403),
        ("Cookie", &"x".repeat(40_000), 413),
    ] {
        assert_eq!(
            status(&with(&tab, name, value), "events"),
            expected,
            "{name}: {value}"
        );
    }
    for (method, path, body, expected) in [
        ("GET", "/console/", "", 200),
        ("GET", "/console", "", 302),
        ("GET", "/console/api/events", "{}", 403),
        ("OPTIONS", "/console/api/events", "{}", 403),
        ("POST", "/console/api/events", "{", 400),
        ("POST", "/console/api/events", &*"[".repeat(60_000), 400),
        ("POST", "/console/api/events", &*" ".repeat(65_537), 413),
        ("POST", "/console/api/editing", r#"{"on":true}"#, 403),
        ("POST", "/console/api/none", "{}", 404),
    ] {
        let reply = tab.send(method, path, body);
        assert_eq!(
            (reply.status, reply.header("x-frame-options")),
            (expected, Some("DENY")),
            "{method} {path}"
        );
        assert!(
            reply.head.contains("frame-ancestors 'none'") && !reply.head.contains("Access-Control"),
            "{reply:?}"
        );
    }
    // nginx takes this for a path below /metrics.
    assert_eq!(
        tab.send("POST", "/metrics/a%2fb%2fc/../../v3/kv/range", "{}")
            .status,
        307
    );
    let page = tab.send("GET", "/console/", "");
    let cached = with(&tab, "If-None-Match", page.header("etag").expect("a tag"));
    assert_eq!(cached.send("GET", "/console/", "").status, 304);
}

#[test]
fn only_listeners_that_serve_keys_serve_the_console() {
    let (harness, port) = (Harness::find(), free_port());
    let mut cluster = Cluster::new(&harness, "console-listeners", &[OURS], &[]);
    for (listener, flag, expected) in [
        ("client-http", "--console=read-only", 200),
        ("client-http", "--enable-grpc-gateway=false", 404),
        ("client", "--enable-grpc-gateway=false", 404),
        ("client", "--console=off", 404),
        ("metrics", "--console=read-only", 404),
        ("peer", "--console=read-only", 404),
    ] {
        cluster.spawn(
            0,
            &[&format!("--listen-{listener}-urls=http://127.0.0.1:{port}"), flag],
        );
        eventually("it listens", || {
            std::net::TcpStream::connect(("127.0.0.1", port)).ok()
        });
        let tab = Console::new(port);
        assert_eq!(
            [status(&tab, "session"), tab.send("GET", "/console/", "").status],
            [expected; 2],
            "{listener} {flag}"
        );
        assert_eq!(tab.send("GET", "/mainstay/report/status", "").status, 404);
        cluster.stop(0, Stop::Kill);
    }
}

#[test]
fn a_session_follows_the_changes_of_its_user() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(&harness, "console-session", &[OURS], &["--bcrypt-cost=4"]);
    add_users(&mut cluster);
    let mut tab = console(&cluster, 0);
    assert_eq!(
        ["health", "overview", "cluster", "events", "editing"].map(|name| status(&tab, name)),
        [401; 5]
    );
    tab.sign_in("alice", "pw");
    for (change, is_root) in [
        ("user grant-role alice root", true),
        ("user revoke-role alice root", false),
    ] {
        ctl(&cluster, &[change]);
        assert_eq!(tab.ok("session", json!({}))["root"], is_root);
    }
    assert!(
        tab.send("POST", "/v3/kv/range", r#"{"key":"L2FwcC8="}"#)
            .body
            .contains("user name is empty")
    );
    let ends: [&dyn Fn(&Console); 3] = [
        &|tab| drop(tab.ok("sign-out", json!({}))),
        &|_| {
            assert!(
                cluster
                    .try_ctl(0, &["user", "passwd", "alice", "--interactive=false"], "pw\n")
                    .0
            )
        },
        &|_| ctl(&cluster, &["user delete alice", "user add alice:pw"]),
    ];
    for end in ends {
        tab.sign_in("alice", "pw");
        assert_eq!(status(&tab, "events"), 200);
        end(&tab);
        assert_eq!(status(&tab, "events"), 401);
    }
    ctl(&cluster, &["user add robot --no-password"]);
    let attempt = |user, password| tab.call("sign-in", json!({"user": user, "password": password}));
    assert_eq!(attempt("robot", ""), attempt("SECRET", ""));
    // Nobody can lock root out by guessing, not even from the same address.
    assert_eq!(
        ["SECRET", "", "a", "b", "c", "pw"].map(|password| attempt("root", password).0),
        [401, 401, 401, 401, 401, 200]
    );
    let log = eventually("the failures are logged", || {
        Some(cluster.server(0).log()).filter(|log| log.matches("sign-in failed").count() == 7)
    });
    assert!(!log.contains("SECRET"));
    // An empty `--auth-token` disables password logins over gRPC, so the console must refuse them too.
    cluster.flags.push("--auth-token=".to_owned());
    cluster.restart(0, Stop::Term);
    assert_eq!(attempt("root", "pw").0, 401);
}

#[test]
fn a_change_needs_the_flag_the_switch_and_the_permission() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(&harness, "console-editing", &[OURS], &["--bcrypt-cost=4"]);
    let is_read_only = |tab: &Console| {
        ["save", "delete", "put-back"]
            .iter()
            .all(|name| tab.call(name, json!({})).1["error"]["kind"] == "read-only")
    };
    let mut root = console(&cluster, 0);
    assert!(is_read_only(&with(&root, "X-Mainstay-Editing", "1")));
    cluster.flags.push("--console=read-write".to_owned());
    cluster.restart(0, Stop::Term);
    assert!(is_read_only(&root));
    root.start_editing();
    add_users(&mut cluster);
    root.sign_in("root", "pw");
    assert!(is_read_only(&root), "the token is older than the session");
    root.start_editing();
    let mut alice = with(&root, "Cookie", "");
    alice.sign_in("alice", "pw");
    assert!(is_read_only(&alice), "the token belongs to root");

    let save = |tab: &Console, key: &str| {
        tab.call("save", json!({"key": key, "text": "SECRET", "expected": 0}))
            .0
    };
    assert_eq!(save(&root, "/hidden"), 200);
    ctl(&cluster, &["role grant-permission app read /shared"]);
    alice.start_editing();
    assert_eq!([save(&alice, "/app/a"), save(&alice, "/shared")], [200, 403]);
    alice.ok("editing", json!({"on": false}));
    assert!(is_read_only(&alice));
    for name in ["events", "overview"] {
        let [of_root, of_alice] = [&root, &alice].map(|tab| tab.ok(name, json!({})).to_string());
        assert!(
            of_root.contains("/hidden") && !of_root.contains("SECRET") && !of_alice.contains("/hidden"),
            "{name}"
        );
    }
}

/// A running `ctl console`.
struct Proxy(Child);

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts the proxy, and opens its link as a browser would.
fn open_proxy(cluster: &Cluster<'_>, flags: &[String]) -> (Proxy, Console) {
    let (port, mut link) = (free_port(), String::new());
    let mut command = Command::new(&cluster.harness.mainstay);
    command.args([
        "ctl",
        "console",
        &format!("--port={port}"),
        &format!("--endpoints=https://127.0.0.1:1,{}", cluster.endpoint(0)),
    ]);
    let mut proxy = Proxy(
        command
            .args(flags)
            .stdout(Stdio::piped())
            .spawn()
            .expect("it runs"),
    );
    BufReader::new(proxy.0.stdout.take().expect("a pipe"))
        .read_line(&mut link)
        .expect("a line");
    let link = link
        .trim()
        .strip_prefix(&format!("http://127.0.0.1:{port}"))
        .expect("a link");
    let mut tab = Console::new(port);
    assert_eq!(tab.send("GET", "/?token=wrong", "").status, 403);
    let reply = tab.send("GET", link, "");
    assert_eq!(tab.send("GET", link, "").status, 403);
    tab.base = reply.header("location").expect("a redirect").to_owned();
    assert_eq!(status(&tab, "session"), 403);
    tab.keep_cookie(&reply);
    (proxy, tab)
}

#[test]
fn a_certificate_signs_in_and_the_proxy_lends_it_to_one_browser() {
    let harness = Harness::find();
    let mut cluster = Cluster::new(&harness, "console-proxy", &[OURS], &["--bcrypt-cost=4"]);
    let keys = cluster.enable_tls(&["alice", "unknown"]);
    cluster.start_all();
    add_users(&mut cluster);
    let user = |tab: &Console| -> Value {
        let session = tab.ok("session", json!({}));
        json!([session["user"], session["via"], status(tab, "overview")])
    };
    let (_proxy, tab) = open_proxy(&cluster, &keys.client("ca", "alice"));
    assert_eq!(user(&tab), json!(["alice", "certificate", 200]));
    assert!(tab.send("GET", &tab.base, "").head.contains("frame-ancestors"));
    assert_eq!(
        tab.send("GET", &format!("{}../version", tab.base), "").status,
        403
    );
    assert_eq!(
        status(&with(&tab, "Origin", "http://127.0.0.1:1"), "session"),
        403
    );

    let (_proxy, tab) = open_proxy(
        &cluster,
        &[keys.client("ca", "unknown"), vec!["--user=root:pw".to_owned()]].concat(),
    );
    assert_eq!(user(&tab), json!(["root", "password", 200]));
    tab.ok("sign-out", json!({}));
    assert_eq!(user(&tab), json!([null, null, 401]));

    let (done, text) = run(
        &harness.mainstay,
        &[
            "ctl",
            "console",
            "--endpoints",
            &cluster.endpoint(0),
            &keys.client("ca", "")[0],
        ],
    );
    assert!(!done && text.contains("--cert"), "{text}");
}

#[test]
#[ignore = "needs curl: run `cargo xtask interop`"]
fn a_certificate_that_may_be_a_proxys_is_recorded_but_signs_nobody_in() {
    let harness = Harness::find();
    let mut cluster = Cluster::new(&harness, "console-http1", &[OURS], &["--bcrypt-cost=4"]);
    let keys = cluster.enable_tls(&["alice"]);
    let log = cluster.members[0].dir.join("audit");
    (cluster.flags).extend([
        format!("--audit-log={}", log.display()),
        "--audit-log-reads".to_owned(),
    ]);
    cluster.start_all();
    ctl(&cluster, &["put /app/key needle"]);
    let (url, flags) = (
        format!("{}/console/api/key", cluster.endpoint(0)),
        keys.client("ca", "alice"),
    );
    let is_read = |version: &str| {
        let mut args = vec![
            version,
            &url,
            "--json",
            r#"{"key":"/app/key"}"#,
            "-HX-Mainstay-Console:1",
        ];
        args.extend(flags.iter().flat_map(|flag| flag.splitn(2, '=')));
        run("curl".as_ref(), &args).1.contains("needle")
    };
    assert!(is_read("--http1.1"));
    let line = eventually("the read is recorded", || {
        let text = std::fs::read_to_string(&log).ok()?;
        text.lines()
            .find(|line| line.contains("Console/key"))
            .map(str::to_owned)
    });
    assert!(line.contains("alice"), "{line}");
    add_users(&mut cluster);
    assert_eq!(["--http2", "--http1.1"].map(is_read), [true, false]);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn an_open_peer_url_has_no_names_while_clients_need_a_login() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(&harness, "console-peer", &[OURS], &["--bcrypt-cost=4"]);
    let port = cluster
        .peer(0)
        .rsplit(':')
        .next()
        .and_then(|port| port.parse().ok());
    let stranger = Console::new(port.expect("a port"));
    let members = stranger.send("GET", "/members", "");
    let id = members.header("x-etcd-cluster-id").expect("an ID");
    let stranger = with(&stranger, "X-Etcd-Cluster-ID", id);
    let ask = |name| {
        stranger
            .send("GET", &format!("/mainstay/report/{name}"), "")
            .status
    };
    let names = ["status", "traffic-1m", "slow", "watchers"];
    assert_eq!(names.map(ask), [200; 4]);
    add_users(&mut cluster);
    assert_eq!(names.map(ask), [200, 403, 403, 403]);
}
