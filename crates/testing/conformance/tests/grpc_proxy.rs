//! Tests `etcd grpc-proxy`. Clients must get the same responses from the proxy as from the member behind it, and
//! identical watches must be coalesced into a single watch on the member.

use std::process::{Child, Command, Stdio};

use conformance::{Harness, Member, Program, Question, Stop, eventually, free_port, metric, page, run};

/// A running proxy. Dropping it kills the process.
struct Proxy {
    child: Child,
    port: u16,
}

impl Proxy {
    fn start(harness: &Harness, member: &Member, flags: &[&str]) -> Proxy {
        let port = free_port();
        let address = format!("127.0.0.1:{port}");
        let child = Command::new(&harness.mainstay)
            .args(["grpc-proxy", "start"])
            .arg(format!("--listen-addr={address}"))
            .arg(format!("--advertise-client-url={address}"))
            .arg(format!("--endpoints={}", member.endpoint()))
            .args(flags)
            .stderr(Stdio::null())
            .spawn()
            .expect("the proxy starts");
        let proxy = Proxy { child, port };
        eventually("the proxy is healthy", || {
            proxy
                .page("/proxy/health")
                .contains(r#""health":"true""#)
                .then_some(())
        });
        proxy
    }

    fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    fn page(&self, path: &str) -> String {
        page(self.port, path)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Requests that change nothing (reads, and writes that fail), so their responses don't depend on the order in which
/// they are sent.
fn reads() -> Vec<Question> {
    let mut questions: Vec<Question> = [
        ("etcdserverpb.KV/Range", r#"key: "a""#),
        ("etcdserverpb.KV/Range", r#"key: "a" serializable: true"#),
        ("etcdserverpb.KV/Range", r#"key: "a" range_end: "z" limit: 2 sort_order: DESCEND"#),
        ("etcdserverpb.KV/Range", r#"key: "a" range_end: "\0" count_only: true"#),
        ("etcdserverpb.KV/Range", r#"key: "a" revision: 2"#),
        ("etcdserverpb.KV/Range", r#"key: "a" revision: 1000"#),
        ("etcdserverpb.KV/Range", ""),
        ("etcdserverpb.KV/RangeStream", r#"key: "a" range_end: "z""#),
        ("etcdserverpb.KV/Put", ""),
        ("etcdserverpb.KV/Put", r#"key: "a" lease: 77"#),
        ("etcdserverpb.KV/Txn", r#"compare { key: "a" result: GREATER target: VERSION version: 0 } success { request_range { key: "a" } }"#),
        ("etcdserverpb.KV/Txn", r#"success { request_put { key: "x" } } success { request_put { key: "x" } }"#),
        ("etcdserverpb.KV/Compact", "revision: 1000"),
        ("etcdserverpb.Lease/LeaseTimeToLive", "ID: 5 keys: true"),
        ("etcdserverpb.Lease/LeaseRevoke", "ID: 77"),
        ("etcdserverpb.Lease/LeaseLeases", ""),
        ("etcdserverpb.Maintenance/Alarm", ""),
        ("etcdserverpb.Maintenance/HashKV", ""),
        ("etcdserverpb.Auth/AuthStatus", ""),
        ("etcdserverpb.Auth/UserGet", r#"name: "unknown""#),
        ("etcdserverpb.Auth/Authenticate", r#"name: "u" password: "p""#),
        ("v3electionpb.Election/Leader", r#"name: "none""#),
        ("v3lockpb.Lock/Unlock", ""),
        ("grpc.health.v1.Health/Check", ""),
    ]
    .into_iter()
    .map(|(method, request)| Question::new(method, request))
    .collect();
    for (requests, answers) in [
        (&[r#"create_request { key: "a" start_revision: 1 }"#][..], 2),
        (
            &[r#"create_request { key: "a" range_end: "z" start_revision: 2 prev_kv: true filters: NOPUT }"#],
            2,
        ),
        (&[r#"create_request { key: "b" range_end: "a" }"#], 1),
        (&[r#"create_request { key: "a" start_revision: -1 }"#], 1),
        (
            &[
                r#"create_request { key: "a" watch_id: 7 }"#,
                r#"create_request { key: "a" watch_id: 7 }"#,
                "cancel_request { watch_id: 7 }",
            ],
            3,
        ),
    ] {
        questions.push(Question {
            method: "etcdserverpb.Watch/Watch".to_owned(),
            request: requests.iter().map(|request| (*request).to_owned()).collect(),
            answers,
            wait_ms: 5000,
        });
    }
    questions.push(Question {
        method: "etcdserverpb.Lease/LeaseKeepAlive".to_owned(),
        request: vec!["ID: 77".to_owned(), "ID: 5".to_owned()],
        answers: 2,
        wait_ms: 5000,
    });
    questions
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_proxy_responds_like_its_member() {
    let harness = Harness::find();
    let member = Member::new("grpc-proxy");
    let server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    let proxy = Proxy::start(&harness, &member, &[]);
    // The writes go through the proxy, and the member must have them.
    for (method, request) in [
        ("etcdserverpb.Lease/LeaseGrant", "ID: 5 TTL: 600"),
        ("etcdserverpb.KV/Put", r#"key: "a" value: "1""#),
        ("etcdserverpb.KV/Put", r#"key: "b" value: "2" lease: 5"#),
        ("etcdserverpb.KV/Put", r#"key: "a" value: "3" prev_kv: true"#),
        ("etcdserverpb.KV/DeleteRange", r#"key: "b""#),
        (
            "etcdserverpb.KV/Txn",
            r#"success { request_put { key: "c" value: "4" } }"#,
        ),
    ] {
        harness.ask_one(&proxy.endpoint(), method, request);
    }
    let questions = reads();
    let ask = |endpoint: &str| {
        let mut results = harness.ask(endpoint, &questions);
        let answers = results.iter_mut().flat_map(|result| &mut result.answers);
        // The time that a lease has left depends on when we ask.
        for answer in answers.filter(|answer| answer.get("grantedTTL").is_some()) {
            conformance::without(answer, &["TTL"]);
        }
        results
    };
    let expected = ask(&member.endpoint());
    // Send everything twice, because the proxy answers a repeated serializable read from its cache.
    for _ in 0..2 {
        let found = ask(&proxy.endpoint());
        for ((question, expected), found) in questions.iter().zip(&expected).zip(found) {
            assert_eq!(found, *expected, "{question:?}");
        }
    }
    let hits = metric(&proxy.page("/proxy/metrics"), "etcd_grpc_proxy_cache_hits_total");
    assert!(hits > Some(0), "{hits:?}");
    assert!(proxy.page("/metrics").contains("etcd_server_has_leader 1"));
    assert!(proxy.page("/health").contains(r#"{"health":"true","reason":""}"#));
    server.stop(Stop::Term);
    assert!(proxy.page("/health").contains(r#""health":"false""#));
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_thousand_watchers_cost_the_member_one() {
    let harness = Harness::find();
    let member = Member::new("grpc-proxy-crowd");
    let flags = ["--watch-progress-notify-interval=5s"];
    let _server = member.start(&harness, Program::Mainstay("3.7"), &flags);
    let proxy = Proxy::start(&harness, &member, &[]);
    let endpoint = proxy.endpoint();
    std::thread::scope(|scope| {
        // The tool fails if a watcher misses an event or receives one twice.
        let crowd = scope.spawn(|| {
            let size = ["-connections=1000", "-watches=1", "-groups=1", "-writes=1000"];
            harness.tool(&[&["crowd", "-endpoint", &endpoint], &size[..]].concat())
        });
        let shared = "etcd_grpc_proxy_watchers_coalescing_total";
        eventually("all watchers share a watch", || {
            (metric(&proxy.page("/proxy/metrics"), shared) == Some(999)).then_some(())
        });
        assert_eq!(member.metric("etcd_debugging_mvcc_watcher_total"), 1);
        crowd.join().expect("each watcher receives each event once");
    });
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn proxies_with_a_leasing_prefix_never_show_an_old_value() {
    let harness = Harness::find();
    let member = Member::new("grpc-proxy-leasing");
    let _server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    let flags = ["--namespace=tenant/", "--experimental-leasing-prefix=_leasing/"];
    let proxies = [(); 2].map(|()| Proxy::start(&harness, &member, &flags));
    let read = r#"key: "k""#;
    for number in 0..10 {
        let writer = &proxies[number % 2];
        let put = format!(r#"key: "k" value: "{number}""#);
        harness.ask_one(&writer.endpoint(), "etcdserverpb.KV/Put", &put);
        let direct = r#"key: "tenant/k""#;
        let expected = harness.ask_one(&member.endpoint(), "etcdserverpb.KV/Range", direct);
        // Read twice through each proxy. The first read makes the proxy cache the key, and the second is served from
        // that cache.
        for proxy in proxies.iter().chain(&proxies) {
            let found = harness.ask_one(&proxy.endpoint(), "etcdserverpb.KV/Range", read);
            assert_eq!(found["kvs"][0]["value"], expected["kvs"][0]["value"], "{number}");
            assert_eq!(
                found["kvs"][0]["mod_revision"],
                expected["kvs"][0]["mod_revision"]
            );
        }
    }
}

#[test]
fn doctor_refuses_to_examine_a_proxy() {
    let harness = Harness::find();
    let member = Member::new("grpc-proxy-doctor");
    let _server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    let proxy = Proxy::start(&harness, &member, &[]);
    let (is_done, text) = run(&harness.mainstay, &["doctor", "--endpoints", &proxy.endpoint()]);
    assert!(
        !is_done && text.contains("this endpoint is a gRPC proxy"),
        "{text}"
    );
}

#[test]
fn etcdctl_skips_a_proxy_without_members() {
    let harness = Harness::find();
    let members = ["grpc-proxy-stopped", "grpc-proxy-running"].map(Member::new);
    let [stopped, _running] = members
        .each_ref()
        .map(|member| member.start(&harness, Program::Mainstay("3.7"), &[]));
    let proxy = Proxy::start(&harness, &members[0], &[]);
    stopped.stop(Stop::Kill);
    let endpoints = format!("--endpoints={},{}", proxy.endpoint(), members[1].endpoint());
    for user in ["--user=", "--user=root:secret"] {
        let (is_done, text) = run(&harness.mainstay, &["ctl", &endpoints, user, "put", "a", "b"]);
        assert!(is_done, "{user}: {text}");
    }
}
