//! Checks what an operator sees of a member: metrics, HTTP endpoints and log lines. Names, labels and fields must be
//! those of etcd, and counters must be equal after the same requests.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::net::UnixDatagram;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use conformance::cluster::Cluster;
use conformance::{Harness, Member, Program, Question, Stop, eventually, http};

const KV: &str = "etcdserverpb.KV";

/// A parsed `/metrics` page, with the type of each metric and the value of each series.
struct Page {
    kinds: BTreeMap<String, String>,
    series: BTreeMap<String, f64>,
}

impl Page {
    fn of(port: u16) -> Page {
        // Use HTTP/1.0 to avoid chunked encoding, because a chunk boundary could fall in the middle of a line.
        let text = http(port, "GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").expect("a page");
        let (_, body) = text.split_once("\r\n\r\n").expect("headers and a body");
        let (mut kinds, mut series) = (BTreeMap::new(), BTreeMap::new());
        for line in body.lines() {
            if let Some(rest) = line.strip_prefix("# TYPE ") {
                let (name, kind) = rest.split_once(' ').expect("a name and a kind");
                kinds.insert(name.to_string(), kind.to_string());
            } else if !line.starts_with('#')
                && let Some((name, value)) = line.rsplit_once(' ')
                && let Ok(value) = value.parse()
            {
                series.insert(name.to_string(), value);
            }
        }
        Page { kinds, series }
    }

    fn value(&self, series: &str) -> f64 {
        let found = self.series.get(series);
        *found.unwrap_or_else(|| panic!("{series} is not on the page"))
    }

    /// The names of all series, with member IDs and Go versions removed from their labels.
    fn shape(&self) -> BTreeSet<String> {
        self.series.keys().map(|series| without_ids(series)).collect()
    }
}

fn without_ids(series: &str) -> String {
    let mut out = series.to_string();
    for label in ["server_id", "Local", "Remote", "server_go_version"] {
        out = blank(&out, label);
    }
    if series.starts_with("go_info") {
        out = blank(&out, "version");
    }
    out
}

/// Returns `text` with the value of `label` removed.
fn blank(text: &str, label: &str) -> String {
    let start = format!("{label}=\"");
    let Some(at) = text.find(&start) else {
        return text.to_string();
    };
    let rest = &text[at + start.len()..];
    let end = rest.find('"').unwrap_or(rest.len());
    format!("{}{}", &text[..at + start.len()], &rest[end..])
}

fn get(port: u16, path: &str) -> String {
    request(port, "GET", path)
}

fn request(port: u16, method: &str, path: &str) -> String {
    let text = format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    http(port, &text).expect("an answer")
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn all_series_of_etcd_exist_from_the_start() {
    let harness = Harness::find();
    for flag in ["--metrics=basic", "--metrics=extensive"] {
        let look = |name: &str, program| {
            let member = Member::new(name);
            let server = member.start(&harness, program, &[flag]);
            // The cluster version is set shortly after the start.
            let page = eventually("the version is set", || {
                let page = Page::of(member.client_port());
                let set = page
                    .series
                    .keys()
                    .any(|name| name.contains("op=\"ClusterVersionSet\""));
                (set && page.kinds.contains_key("etcd_cluster_version")).then_some(page)
            });
            server.stop(Stop::Term);
            page
        };
        let theirs = look("metrics-shape-go", Program::Etcd("3.7"));
        let mut ours = look("metrics-shape-ours", Program::Mainstay("3.7"));
        for own in [
            "mainstay_build_info",
            "mainstay_client_memory_bytes",
            "mainstay_client_memory_evictions_total",
            "mainstay_client_memory_limit_bytes",
            "mainstay_client_memory_refusals_total",
            "mainstay_data_differs",
            "mainstay_data_file_damaged",
            "mainstay_data_file_protected_ratio",
            "mainstay_data_file_repaired",
            "mainstay_data_file_scrubs_total",
            "mainstay_data_file_stalled",
            "mainstay_wal_damaged",
            "mainstay_wal_repairs_total",
            "mainstay_disk_full",
            "mainstay_doctor_findings",
            "mainstay_emergency_compactions_total",
            "mainstay_jobs_failing",
            "mainstay_requests_failing",
            "mainstay_limits_refusals_total",
            "mainstay_fenced",
            "mainstay_is_replica",
            "mainstay_outvoted",
            "mainstay_sidelined",
            "mainstay_wal_stalled",
        ] {
            assert!(ours.kinds.remove(own).is_some(), "{own}");
            ours.series.retain(|name, _| !name.starts_with(own));
        }
        ours.kinds.retain(|name, _| !name.starts_with("mainstay_usage_"));
        ours.series.retain(|name, _| !name.starts_with("mainstay_usage_"));
        assert_eq!(theirs.kinds, ours.kinds, "{flag}");
        let (theirs, ours) = (theirs.shape(), ours.shape());
        let missing: Vec<&String> = theirs.difference(&ours).collect();
        let more: Vec<&String> = ours.difference(&theirs).collect();
        assert!(
            missing.is_empty() && more.is_empty(),
            "{flag}: missing {missing:?}, more {more:?}"
        );
    }
}

/// Series that must have the same values after the same requests.
const COUNTED: &[&str] = &[
    "etcd_mvcc_put_total",
    "etcd_mvcc_delete_total",
    "etcd_mvcc_txn_total",
    "etcd_debugging_mvcc_keys_total",
    "etcd_debugging_mvcc_current_revision",
    "etcd_debugging_mvcc_compact_revision",
    "etcd_debugging_mvcc_total_put_size_in_bytes",
    "etcd_debugging_mvcc_db_compaction_keys_total",
    "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count",
    "etcd_debugging_mvcc_events_total",
    "etcd_debugging_mvcc_pending_events_total",
    "etcd_debugging_mvcc_slow_watcher_total",
    "etcd_debugging_mvcc_watch_stream_total",
    "etcd_debugging_mvcc_watcher_total",
    "etcd_debugging_lease_granted_total",
    "etcd_debugging_lease_revoked_total",
    "etcd_debugging_lease_renewed_total",
    "etcd_debugging_lease_ttl_total_count",
    "etcd_debugging_lease_ttl_total_sum",
    "etcd_debugging_server_lease_expired_total",
    "etcd_disk_backend_defrag_duration_seconds_count",
    "etcd_disk_backend_snapshot_duration_seconds_count",
    "etcd_disk_defrag_inflight",
    "etcd_mvcc_hash_rev_duration_seconds_count",
    "etcd_network_client_grpc_received_bytes_total",
    "etcd_server_has_leader",
    "etcd_server_is_leader",
    "etcd_server_leader_changes_seen_total",
    "etcd_server_proposals_pending",
    "etcd_server_proposals_failed_total",
    "etcd_server_quota_backend_bytes",
    "etcd_server_health_failures",
    "etcd_server_client_requests_total{client_api_version=\"3.7\",type=\"stream\"}",
    "etcd_server_apply_duration_seconds_count{op=\"Put\",success=\"true\",version=\"v3\"}",
    "etcd_server_apply_duration_seconds_count{op=\"Put\",success=\"false\",version=\"v3\"}",
    "etcd_server_apply_duration_seconds_count{op=\"LeaseRevoke\",success=\"true\",version=\"v3\"}",
    "etcd_server_request_duration_seconds_count{success=\"true\",type=\"Put\"}",
    "etcd_server_request_duration_seconds_count{success=\"true\",type=\"ReadonlyTxn\"}",
    "etcd_server_request_duration_seconds_count{success=\"false\",type=\"Range\"}",
    "etcd_server_healthchecks_total{name=\"linearizable_read\",status=\"success\",type=\"readyz\"}",
    "etcd_server_healthcheck{name=\"serializable_read\",type=\"livez\"}",
];

/// Starts a server, sends it a fixed set of requests, and returns the counters that must match between etcd and
/// Mainstay. These include the per-method gRPC counters.
fn count_requests(harness: &Harness, member: &Member, program: Program) -> BTreeMap<String, f64> {
    let server = member.start(harness, program, &["--metrics=extensive"]);
    for n in 0..5 {
        member.ctl(harness, &["put", &format!("key{n}"), &"v".repeat(n)]);
    }
    member.ctl(harness, &["get", "key", "--prefix"]);
    member.ctl(harness, &["del", "key4"]);
    member.ctl(harness, &["del", "nothing"]);
    let ask =
        |method: &str, request: &str| harness.ask(&member.endpoint(), &[Question::new(method, request)]);
    let compare = "compare: { target: MOD result: GREATER key: 'key0' mod_revision: 0 }";
    let put = "success: { request_put: { key: 'a' value: 'bc' } }";
    let range = "success: { request_range: { key: 'key0' } }";
    ask(&format!("{KV}/Txn"), &format!("{compare} {put} {range}"));
    ask(&format!("{KV}/Txn"), &format!("{compare} {range}"));
    ask(&format!("{KV}/Put"), "key: 'x' lease: 77");
    ask(&format!("{KV}/Range"), "key: 'x' revision: 1000");
    ask(&format!("{KV}/Put"), "");
    for method in ["MemberPromote", "MemberRemove"] {
        ask(&format!("etcdserverpb.Cluster/{method}"), "ID: 77");
    }
    let list = harness.ask_one(&member.endpoint(), "etcdserverpb.Cluster/MemberList", "");
    let own = list["members"][0]["ID"].as_str().expect("an ID").to_string();
    ask("etcdserverpb.Cluster/MemberPromote", &format!("ID: {own}"));
    member.ctl(harness, &["compaction", "4", "--physical"]);
    let granted = member.ctl(harness, &["lease", "grant", "100"]);
    let lease = granted.split_whitespace().nth(1).expect("an ID").to_string();
    member.ctl(harness, &["put", "leased", "v", "--lease", &lease]);
    member.ctl(harness, &["lease", "keep-alive", "--once", &lease]);
    member.ctl(harness, &["lease", "revoke", &lease]);
    member.ctl(harness, &["lease", "grant", "1"]);
    watch(harness, member);
    member.ctl(harness, &["defrag"]);
    let saved = member.dir.join("saved");
    member.ctl(harness, &["snapshot", "save", &saved.to_string_lossy()]);
    member.ctl(harness, &["endpoint", "hashkv"]);
    get(member.client_port(), "/readyz");
    get(member.client_port(), "/livez");
    eventually("the short lease expires", || {
        let page = Page::of(member.client_port());
        (page.value("etcd_debugging_server_lease_expired_total") >= 1.0).then_some(())
    });
    // Some metrics are updated just after an entry is applied, so send one more request to let them settle.
    member.ctl(harness, &["del", "nothing"]);
    let page = Page::of(member.client_port());
    check_sizes(harness, member, &page);
    server.stop(Stop::Term);
    let calls = page.series.iter().filter(|(name, _)| {
        let counts = [
            "grpc_server_started",
            "grpc_server_handled_total",
            "grpc_server_msg_received",
            "grpc_server_msg_sent",
        ];
        let of_call = counts.iter().any(|start| name.starts_with(start)) && name.contains("etcdserverpb");
        // Skip the status counters for `LeaseKeepAlive`. Whether a disconnected stream counts as finished or as
        // cancelled depends on timing.
        let of_call = of_call && !(name.contains("handled_total") && name.contains("\"LeaseKeepAlive\""));
        // Skip the message counter for `Snapshot`, because it depends on the size of the data file.
        let of_call = of_call && !(name.contains("msg_sent") && name.contains("\"Snapshot\""));
        of_call || name.starts_with("etcd_server_learner_promote_failures")
    });
    let calls: BTreeMap<String, f64> = calls.map(|(name, count)| (name.clone(), *count)).collect();
    let counted = COUNTED.iter().map(|name| ((*name).to_string(), page.value(name)));
    counted.chain(calls).collect()
}

/// Runs a watcher that receives two events, and checks that the server's metrics count the watcher until it
/// disconnects.
fn watch(harness: &Harness, member: &Member) {
    let mut watcher = Watcher(
        Command::new(harness.etcd_program("3.7", "etcdctl"))
            .args(["--endpoints", &member.endpoint(), "watch", "watched"])
            .stdout(Stdio::null())
            .spawn()
            .expect("etcdctl runs"),
    );
    let counts = |name: &str, count: f64| {
        eventually(name, || {
            (Page::of(member.client_port()).value(name) == count).then_some(())
        });
    };
    counts("etcd_debugging_mvcc_watcher_total", 1.0);
    counts("etcd_debugging_mvcc_watch_stream_total", 1.0);
    member.ctl(harness, &["put", "watched", "1"]);
    member.ctl(harness, &["put", "watched", "2"]);
    counts("etcd_debugging_mvcc_events_total", 2.0);
    watcher.end();
    counts("etcd_debugging_mvcc_watch_stream_total", 0.0);
}

struct Watcher(Child);

impl Watcher {
    fn end(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.end();
    }
}

/// Checks that the size metrics agree with the server's own `Status` response, since etcd's and Mainstay's files differ
/// in size and can't be compared directly. Also checks that the number of open file descriptors is plausible.
fn check_sizes(harness: &Harness, member: &Member, page: &Page) {
    // Retry, because a commit between fetching the metrics and fetching the status can change the file size.
    eventually("the metrics have the size of the status", || {
        let page = Page::of(member.client_port());
        let status = harness.ask_one(&member.endpoint(), "etcdserverpb.Maintenance/Status", "");
        let size = page.value("etcd_mvcc_db_total_size_in_bytes");
        assert!(page.value("etcd_mvcc_db_total_size_in_use_in_bytes") <= size);
        (status["dbSize"].as_str()?.parse() == Ok(size)).then_some(())
    });
    let (used, limit) = (page.value("os_fd_used"), page.value("os_fd_limit"));
    assert!(used > 5.0 && used < limit, "{used} of {limit}");
    for name in [
        "etcd_disk_wal_fsync_duration_seconds_count",
        "etcd_disk_wal_write_bytes_total",
        "etcd_disk_backend_commit_duration_seconds_sum",
        "etcd_network_client_grpc_sent_bytes_total",
        "process_resident_memory_bytes",
        "process_cpu_seconds_total",
        "go_threads",
        "etcd_debugging_mvcc_db_compaction_last",
    ] {
        assert!(page.value(name) > 0.0, "{name}");
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn metrics_have_etcds_values_after_the_same_requests() {
    let harness = Harness::find();
    let member = Member::new("metrics-values-go");
    let theirs = count_requests(&harness, &member, Program::Etcd("3.7"));
    // Reuse the addresses so that the member ID, and with it the encoded size of responses, is the same.
    let twin = member.twin("metrics-values-ours");
    let ours = count_requests(&harness, &twin, Program::Mainstay("3.7"));
    let names: BTreeSet<&String> = theirs.keys().chain(ours.keys()).collect();
    let wrong: Vec<String> = names
        .into_iter()
        .filter(|name| theirs.get(*name) != ours.get(*name))
        .map(|name| format!("{name}: etcd {:?}, ours {:?}", theirs.get(name), ours.get(name)))
        .collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The status, the important headers and the body of a response.
fn summary(answer: &str) -> String {
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((answer, ""));
    let status = head.lines().next().unwrap_or_default();
    let mut out = status.to_string();
    for wanted in ["content-type:", "allow:", "x-content-type-options:"] {
        let line = head
            .lines()
            .find(|line| line.to_ascii_lowercase().starts_with(wanted));
        out.push_str(&format!(" | {}", line.unwrap_or_default().to_ascii_lowercase()));
    }
    // Sort the lines, because etcd lists its health checks in random order. The body of `/metrics` is left out, since
    // other tests compare it.
    let mut lines: Vec<&str> = body.lines().collect();
    lines.sort_unstable();
    if !head.contains("version=0.0.4") && !head.contains("application/json; charset=utf-8") {
        out.push_str(&format!(" | {}", lines.join(" / ")));
    }
    out
}

/// Requests without a `Host` header, with two of them, or with an invalid one. CVE-2018-1098, CVE-2018-1099.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn host_headers_are_checked_as_in_etcd() {
    let harness = Harness::find();
    let heads = [
        "GET /version HTTP/1.1",
        "GET http://x/version HTTP/1.1",
        "GET /version HTTP/1.1\r\nHost: a\r\nHost: b",
        "GET /version HTTP/1.1\r\nHost: a b",
        "GET /version HTTP/1.1\r\nHost: a/b",
        "GET /version HTTP/1.0",
        "GET /version HTTP/1.1\r\nHost:",
    ];
    let look = |name: &str, program| {
        let member = Member::new(name);
        let server = member.start(&harness, program, &[]);
        let peer = member
            .peer()
            .rsplit(':')
            .next()
            .and_then(|port| port.parse().ok());
        let ports = [member.client_port(), peer.expect("a port")];
        let answers = ports.map(|port| {
            heads.map(|head| {
                let request = format!("{head}\r\nConnection: close\r\n\r\n");
                let answer = http(port, &request).expect("an answer");
                let code = answer.split(' ').nth(1).unwrap_or_default();
                format!("{head}: {code}")
            })
        });
        server.stop(Stop::Term);
        answers
    };
    let theirs = look("hosts-go", Program::Etcd("3.7"));
    let ours = look("hosts-ours", Program::Mainstay("3.7"));
    assert_eq!(ours, theirs);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn http_endpoints_answer_as_in_etcd() {
    let harness = Harness::find();
    let paths = [
        "/health",
        "/health?serializable=true",
        "/health?exclude=NOSPACE",
        "/health?exclude=NOSPACE&exclude=CORRUPT",
        "/livez",
        "/livez?verbose",
        "/livez?exclude=serializable_read",
        "/livez/serializable_read",
        "/livez/zz",
        "/livez/",
        "/readyz",
        "/readyz?verbose",
        "/readyz?verbose&exclude=non_learner&exclude=zz",
        "/readyz/data_corruption",
        "/readyz/linearizable_read?verbose",
        "/readyz/non_learner",
        "/livezz",
        "/version",
        "/metrics",
        "/debug/vars",
        "/debug/pprof/",
        "/",
        "/v2/keys",
        "/nothing",
    ];
    let look = |name: &str, program, alarm: bool| {
        let member = Member::new(name);
        let (only_http, metrics) = (conformance::free_port(), conformance::free_port());
        let flags = [
            format!("--listen-metrics-urls=http://127.0.0.1:{metrics}"),
            format!("--listen-client-http-urls=http://127.0.0.1:{only_http}"),
            "--quota-backend-bytes=100000".to_string(),
        ];
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let mut server = member.spawn(&harness, program, &flags);
        eventually("the server is ready", || {
            assert!(server.ended().is_none(), "{}", server.log());
            http(
                only_http,
                "GET /health HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n",
            )
            .is_ok_and(|answer| answer.contains("\"true\""))
            .then_some(())
        });
        eventually("the storage has the newest version", || {
            get(only_http, "/version")
                .contains("\"storage\":\"3.7")
                .then_some(())
        });
        if alarm {
            let put = Question::new(
                &format!("{KV}/Put"),
                &format!("key: 'k' value: '{}'", "v".repeat(90_000)),
            );
            eventually("the quota is reached", || {
                (harness
                    .ask(&member.endpoint(), std::slice::from_ref(&put))
                    .remove(0)
                    .code
                    != "OK")
                    .then_some(())
            });
        }
        let mut seen = Vec::new();
        for (listener, port) in [("http", only_http), ("metrics", metrics)] {
            for path in paths {
                for method in ["GET", "POST", "HEAD"] {
                    seen.push(format!(
                        "{listener} {method} {path}: {}",
                        summary(&request(port, method, path))
                    ));
                }
            }
        }
        server.stop(Stop::Term);
        seen
    };
    for alarm in [false, true] {
        let theirs = look("endpoints-go", Program::Etcd("3.7"), alarm);
        let ours = look("endpoints-ours", Program::Mainstay("3.7"), alarm);
        let wrong: Vec<String> = theirs
            .iter()
            .zip(&ours)
            .filter(|(theirs, ours)| theirs != ours)
            .map(|(theirs, ours)| format!("etcd {theirs}\nMainstay {ours}"))
            .collect();
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    }
}

/// The field names of a JSON object, in order.
fn field_names(line: &str) -> Vec<String> {
    let (mut names, mut depth, mut chars) = (Vec::new(), 0, line.chars().peekable());
    while let Some(c) = chars.next() {
        match c {
            '{' | '[' => depth += 1,
            '}' | ']' => depth -= 1,
            '"' => {
                let mut text = String::new();
                while let Some(c) = chars.next() {
                    match c {
                        '\\' => {
                            chars.next();
                        }
                        '"' => break,
                        c => text.push(c),
                    }
                }
                if depth == 1 && chars.peek() == Some(&':') {
                    names.push(text);
                }
            }
            _ => {}
        }
    }
    names
}

/// The first log line with this message.
fn line_of(log: &str, message: &str) -> Option<String> {
    let wanted = format!("\"msg\":\"{message}\"");
    log.lines()
        .find(|line| line.contains(&wanted))
        .map(str::to_string)
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn log_lines_that_scripts_read_have_etcds_fields() {
    let harness = Harness::find();
    let messages = [
        "request stats",
        "finished scheduled compaction",
        "defragmenting",
        "finished defragmenting directory",
        "published local member to cluster through raft",
        "ready to serve client requests",
        "Skipping defragmentation",
        "failed to apply request",
        "apply request took too long",
        "storing new hash",
        "starting defragment",
        "finished defragment",
        "sending database snapshot to client",
        "successfully sent database snapshot to client",
        "updated storage version",
        "cluster version is updated",
    ];
    let look = |name: &str, program| {
        let member = Member::new(name);
        let flags = [
            "--warning-apply-duration=1ns",
            "--log-level=debug",
            "--bootstrap-defrag-threshold-megabytes=1000",
        ];
        let server = member.start(&harness, program, &flags);
        member.ctl(&harness, &["put", "k", "secret"]);
        member.ctl(&harness, &["get", "k"]);
        harness.ask(
            &member.endpoint(),
            &[Question::new(&format!("{KV}/Put"), "key: 'x' lease: 77")],
        );
        member.ctl(&harness, &["compaction", "2", "--physical"]);
        member.ctl(&harness, &["defrag"]);
        let saved = member.dir.join("saved");
        member.ctl(&harness, &["snapshot", "save", &saved.to_string_lossy()]);
        let log = eventually("all log lines exist", || {
            let log = server.log();
            messages
                .iter()
                .all(|message| line_of(&log, message).is_some())
                .then_some(log)
        });
        server.stop(Stop::Term);
        log
    };
    let theirs = look("log-lines-go", Program::Etcd("3.7"));
    let ours = look("log-lines-ours", Program::Mainstay("3.7"));
    for message in messages {
        let fields = |log: &str| field_names(&line_of(log, message).unwrap_or_default());
        assert_eq!(fields(&theirs), fields(&ours), "{message}");
    }
    // The warning about a slow read must have etcd's `prefix` field, and the log must never contain stored values.
    for log in [&theirs, &ours] {
        assert!(
            log.contains("\"prefix\":\"read-only range \",\"request\":\"key:\\\"k\\\""),
            "{log}"
        );
        assert!(log.contains("put:<key:\\\"k\\\" value_size:6 >"), "{log}");
    }
    assert!(!ours.contains("secret"), "{ours}");
    for line in ours.lines() {
        let parsed: Result<serde_json::Value, _> = serde_json::from_str(line);
        let parsed = parsed.unwrap_or_else(|error| panic!("{line}: {error}"));
        assert_ne!(parsed["level"], "error", "{line}");
        assert!(
            !line.contains("driver/router.rs"),
            "the caller of a stage's log line is the stage itself: {line}"
        );
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn server_logs_rotate_and_have_a_console_format() {
    let harness = Harness::find();
    let member = Member::new("log-files");
    let path = member.dir.join("logs/etcd.log");
    let outputs = format!("--log-outputs={},stderr", path.display());
    let rotation = "--log-rotation-config-json={\"maxsize\": 1, \"maxbackups\": 2, \"compress\": true}";
    let flags = [
        &outputs,
        "--enable-log-rotation",
        rotation,
        "--log-format=console",
        "--log-level=debug",
    ];
    let server = member.start(&harness, Program::Mainstay("3.7"), &flags);
    let names = || -> Vec<String> {
        let entries = std::fs::read_dir(member.dir.join("logs")).expect("the folder of the log");
        entries
            .map(|entry| {
                entry
                    .expect("an entry")
                    .file_name()
                    .to_string_lossy()
                    .into_owned()
            })
            .collect()
    };
    // Each request causes a log line that contains its key.
    let key = "k".repeat(6000);
    let puts = vec![Question::new(&format!("{KV}/Put"), &format!("key: '{key}'")); 100];
    eventually("a log file is rotated and compressed", || {
        harness.ask(&member.endpoint(), &puts);
        names().iter().any(|name| name.ends_with(".log.gz")).then_some(())
    });
    server.stop(Stop::Term);
    assert!(names().len() <= 4, "{:?}", names());
    let log = std::fs::read_to_string(&path).expect("the log");
    let stopped = log
        .lines()
        .find(|line| line.contains("\tclosed etcd server\t"))
        .expect("the last log line");
    let parts: Vec<&str> = stopped.split('\t').collect();
    assert_eq!(
        (parts.len(), parts[1], parts[3]),
        (5, "info", "closed etcd server")
    );
    assert!(
        parts[4].starts_with("{\"name\": \"default\", \"data-dir\": "),
        "{stopped}"
    );
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_data_file_with_much_free_space_is_defragmented_at_the_start() {
    let harness = Harness::find();
    let scenario = |name: &str, program| {
        let member = Member::new(name);
        let server = member.start(&harness, program, &[]);
        let value = "v".repeat(1_000_000);
        for n in 0..5 {
            let put = Question::new(&format!("{KV}/Put"), &format!("key: 'k{n}' value: '{value}'"));
            harness.ask(&member.endpoint(), &[put]);
        }
        member.ctl(&harness, &["put", "other", "kept"]);
        member.ctl(&harness, &["del", "k", "--prefix"]);
        member.ctl(&harness, &["compaction", "8", "--physical"]);
        server.stop(Stop::Term);
        let size = |member: &Member| -> u64 {
            let status = harness.ask_one(&member.endpoint(), "etcdserverpb.Maintenance/Status", "");
            let size = status["dbSize"].as_str().and_then(|text| text.parse().ok());
            size.expect("a size")
        };
        // With a threshold of 100 MB the member must skip defragmentation at startup, and with 3 MB it must defragment.
        let mut seen = Vec::new();
        for megabytes in [100, 3] {
            let flag = format!("--bootstrap-defrag-threshold-megabytes={megabytes}");
            let server = member.start(&harness, program, &[&flag]);
            let log = server.log();
            for message in ["Skipping defragmentation", "finished defragmenting directory"] {
                seen.push(line_of(&log, message).is_some());
            }
            assert_eq!(
                member
                    .ctl(&harness, &["get", "other", "--print-value-only"])
                    .trim(),
                "kept"
            );
            seen.push(size(&member) < 1_000_000);
            server.stop(Stop::Term);
        }
        member.check_file(&harness);
        seen
    };
    let expected = [true, false, false, false, true, true];
    assert_eq!(scenario("bootstrap-defrag-go", Program::Etcd("3.7")), expected);
    assert_eq!(
        scenario("bootstrap-defrag-ours", Program::Mainstay("3.7")),
        expected
    );
}

/// A member without a leader must not tell systemd that it is ready, because a rolling restart would then move on to
/// the next member too early.
#[test]
fn systemd_is_not_notified_by_a_member_that_accepts_clients_without_a_leader() {
    let mut harness = Harness::find();
    let member = Member::new("notify-no-leader");
    let socket = member.dir.join("socket");
    let daemon = UnixDatagram::bind(&socket).expect("a socket");
    let server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    member.ctl(
        &harness,
        &["member", "add", "absent", "--peer-urls=http://127.0.0.1:1"],
    );
    server.stop(Stop::Term);
    harness.env.push(("NOTIFY_SOCKET", socket.display().to_string()));
    let server = member.spawn(&harness, Program::Mainstay("3.7"), &[]);
    eventually("the member accepts clients", || {
        server.log().contains("not ready yet, but serving").then_some(())
    });
    server.stop(Stop::Term);
    daemon.set_nonblocking(true).expect("a socket");
    let mut message = [0; 256];
    while let Ok(len) = daemon.recv(&mut message) {
        assert!(!message[..len].starts_with(b"READY"));
    }
}

#[test]
fn systemd_is_only_notified_by_a_joining_member_once_it_votes() {
    let mut harness = Harness::find();
    let systemd = Member::new("notify-learner");
    let socket = systemd.dir.join("socket");
    let daemon = UnixDatagram::bind(&socket).expect("a socket");
    (daemon.set_read_timeout(Some(Duration::from_secs(60)))).expect("a socket with a limit");
    let until_ready = || {
        let mut message = [0; 256];
        while !message.starts_with(b"READY") {
            daemon.recv(&mut message).expect("a message");
        }
    };
    harness.env.push(("NOTIFY_SOCKET", socket.display().to_string()));
    let mut cluster = Cluster::own(&harness, "notify-learner", 3);
    cluster.start_all();
    (0..3).for_each(|_| until_ready());
    cluster.prepare_replacement(2, 0, Program::Mainstay("3.7"), &["--learner"]);
    cluster.spawn(2, &["--initial-cluster-state=existing", "--auto-promote"]);
    until_ready();
    let members = cluster.ctl(0, &["member", "list"]);
    assert!(!members.contains("true"), "{members}");
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn systemd_is_notified_when_clients_are_served() {
    let harness = Harness::find();
    for (program, args) in [
        (harness.etcd_program("3.7", "etcd"), [].as_slice()),
        (harness.mainstay.clone(), &["server"]),
    ] {
        let member = Member::new("notify");
        let socket = member.dir.join("socket");
        let daemon = UnixDatagram::bind(&socket).expect("a socket");
        daemon
            .set_read_timeout(Some(Duration::from_secs(30)))
            .expect("a socket with a limit");
        let (client, peer) = (member.endpoint(), member.peer());
        let mut child = Watcher(
            Command::new(&program)
                .args(args)
                .arg(format!("--data-dir={}", member.data().display()))
                .args([
                    format!("--listen-client-urls={client}"),
                    format!("--advertise-client-urls={client}"),
                    format!("--listen-peer-urls={peer}"),
                    format!("--initial-advertise-peer-urls={peer}"),
                    format!("--initial-cluster=default={peer}"),
                    "--log-outputs=/dev/null".to_string(),
                ])
                .env("NOTIFY_SOCKET", &socket)
                .spawn()
                .expect("a server"),
        );
        let mut message = [0; 64];
        let len = daemon.recv(&mut message).expect("a message");
        assert_eq!(&message[..len], b"READY=1", "{program:?}");
        // The member has told systemd that it is ready, so it must accept requests straight away.
        member.ctl(&harness, &["put", "k", "v"]);
        child.end();
    }
}
