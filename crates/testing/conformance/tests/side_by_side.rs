//! Starts etcd 3.7 and Mainstay with empty directories and compares them: flags, invalid flags, metrics, HTTP
//! endpoints, the JSON gateway and gRPC. docs/reference/differences.md must list every difference with a reason.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use conformance::differences::{Observations, check_differences, observe_both, words};
use conformance::{Answer, Harness, Member, Program, Question, Stop, eventually, run};
use serde_json::{Value, json};

const ETCD: Program = Program::Etcd("3.7");

fn program(harness: &Harness, program: Program) -> Command {
    let mut command = match program {
        Program::Etcd(line) => Command::new(harness.etcd_program(line, "etcd")),
        Program::Mainstay(_) => Command::new(&harness.mainstay),
    };
    command.stdin(Stdio::null());
    command
}

fn side(program: Program) -> &'static str {
    if program == ETCD { "etcd" } else { "ours" }
}

// ---- flags

/// Parses the flags and their defaults from the output of `--help`. etcd prints some defaults in quotes, and omits
/// others altogether.
fn help(harness: &Harness, which: Program) -> Observations {
    let mut program = program(harness, which);
    if which != ETCD {
        program.arg("server");
    }
    let output = program.arg("--help").output().expect("it runs");
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.push_str(&String::from_utf8_lossy(&output.stderr));
    text.lines()
        .filter_map(|line| {
            let line = line.strip_prefix("  --")?;
            let (name, default) = line.split_once(' ').unwrap_or((line, ""));
            let default = default.trim().trim_matches('\'');
            // Normalise durations, so that `1m0s` compares equal to `1m`.
            let short = default.strip_suffix("m0s").map(|minutes| {
                minutes
                    .strip_suffix("h0")
                    .map_or(format!("{minutes}m"), |h| format!("{h}h"))
            });
            Some((format!("--{name}"), short.unwrap_or_else(|| default.to_string())))
        })
        .collect()
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn flags_have_etcds_defaults() {
    let harness = Harness::find();
    let (theirs, mut ours) = observe_both(&harness, help);
    for (name, default) in &mut ours {
        // Where etcd's help shows no default, ignore the default in Mainstay's help.
        if theirs.get(name).is_some_and(String::is_empty) {
            default.clear();
        }
    }
    check_differences("help", &theirs, &ours);
}

/// The outcome of a start with these flags: "serves", or the exit code and the last error.
fn outcome(harness: &Harness, which: Program, member: &Member, flags: &[&str]) -> String {
    let log = member.dir.join("wrong.log");
    let file = fs::File::create(&log).expect("a log file");
    let (client, peer) = (member.endpoint(), member.peer());
    let mut child = program(harness, which)
        .env_clear()
        .current_dir(&member.dir)
        .arg(format!("--data-dir={}", member.data().display()))
        .arg(format!("--listen-client-urls={client}"))
        .arg(format!("--advertise-client-urls={client}"))
        .arg(format!("--listen-peer-urls={peer}"))
        .arg(format!("--initial-advertise-peer-urls={peer}"))
        .arg(format!("--initial-cluster=default={peer}"))
        .args(flags)
        .stdout(file.try_clone().expect("a log file"))
        .stderr(file)
        .stdin(Stdio::null())
        .spawn()
        .expect("it starts");
    let said = || String::from_utf8_lossy(&fs::read(&log).unwrap_or_default()).into_owned();
    let code = eventually(&format!("{which:?} {flags:?} serves or ends"), || {
        if let Some(status) = child.try_wait().expect("the process has a status") {
            return Some(format!(
                "exit {}",
                status.code().map_or("by signal".into(), |c| c.to_string())
            ));
        }
        let serves = said().contains("ready to serve client requests") || member.healthy();
        serves.then(|| "serves".to_string())
    });
    let _ = child.kill();
    let _ = child.wait();
    let _ = fs::remove_dir_all(member.data());
    if code == "serves" {
        return code;
    }
    let here = member.dir.display().to_string();
    format!("{code}: {}", last_error(&said()).replace(&here, "DIR"))
}

/// Extracts the error from a failed program's output. In order of preference, that is a Go panic, the last log line
/// more severe than `info`, or the first line (which precedes the usage text).
fn last_error(text: &str) -> String {
    let complaint = text.lines().rev().find_map(|line| {
        let line: Value = serde_json::from_str(line).ok()?;
        let level = line["level"].as_str()?;
        let part = |name: &str| line[name].as_str().map(str::to_string);
        let words: Vec<String> = [part("msg"), part("error")].into_iter().flatten().collect();
        (!["debug", "info"].contains(&level)).then(|| words.join(": "))
    });
    let first = || {
        text.lines()
            .find(|line| !line.trim().is_empty())
            .unwrap_or_default()
    };
    // Go prints panics as plain text after the last log line.
    let panic = text.lines().find(|line| line.starts_with("panic: "));
    panic
        .map(str::to_string)
        .or(complaint)
        .unwrap_or_else(|| first().to_string())
}

/// Command lines that should be refused, because of an invalid value or contradictory flags. The test also tries the
/// value "x" for every flag, so that case isn't listed here.
const WRONG: &[&[&str]] = &[
    &["--nope"],
    &["--nope=1"],
    &["---name=x"],
    &["positional"],
    &["--name"],
    &["--snapshot-count=-1"],
    &["--heartbeat-interval=0"],
    &["--heartbeat-interval=-1"],
    &["--heartbeat-interval=1000"],
    &["--election-timeout=100"],
    &["--election-timeout=60000"],
    &["--election-timeout=0"],
    &["--max-request-bytes=-1"],
    &["--max-txn-ops=0"],
    &["--quota-backend-bytes=-1"],
    &["--listen-client-urls=127.0.0.1:2379"],
    &["--listen-client-urls=http://example.com:1"],
    &["--listen-client-urls=http://127.0.0.1"],
    &["--listen-client-urls=http://127.0.0.1:1/path"],
    &["--listen-client-urls="],
    &["--advertise-client-urls="],
    &["--listen-peer-urls="],
    &["--initial-cluster="],
    &["--initial-cluster=other=http://127.0.0.1:1"],
    &["--initial-cluster-state=both"],
    &["--name="],
    &["--name=other"],
    &["--data-dir=/proc/nope"],
    &[
        "--auto-compaction-mode=periodic",
        "--auto-compaction-retention=-1",
    ],
    &[
        "--auto-compaction-mode=revision",
        "--auto-compaction-retention=1h",
    ],
    &["--auto-compaction-retention=1x"],
    &["--log-outputs=stdout,default"],
    &["--log-outputs=/nope/log"],
    &["--log-format=text"],
    &["--log-level=trace"],
    &["--enable-log-rotation"],
    &[
        "--enable-log-rotation",
        "--log-outputs=DIR/a.log",
        "--log-rotation-config-json=x",
    ],
    &["--log-rotation-config-json={\"maxsize\": \"x\"}"],
    &["--config-file=/nope"],
    &["--config-file=/dev/null"],
    &["--cert-file=/nope"],
    &[
        "--cert-file=/nope",
        "--key-file=/nope",
        "--listen-client-urls=https://127.0.0.1:0",
    ],
    &["--listen-client-urls=https://127.0.0.1:0"],
    &["--client-cert-auth"],
    &["--peer-client-cert-auth"],
    &["--trusted-ca-file=/nope"],
    &["--peer-trusted-ca-file=/nope"],
    &["--cipher-suites=TLS_NOPE"],
    &[
        "--cipher-suites=TLS_AES_128_GCM_SHA256",
        "--tls-min-version=TLS1.3",
    ],
    &["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"],
    &["--tls-min-version=SSL3"],
    &["--client-cert-allowed-hostname=x"],
    &["--peer-cert-allowed-cn=x", "--peer-cert-allowed-hostname=y"],
    &["--discovery=http://127.0.0.1:1"],
    &["--discovery-token=x"],
    &["--discovery-endpoints=127.0.0.1:1"],
    &["--discovery-srv=nope.invalid"],
    &["--force-new-cluster=x"],
    &["--feature-gates=Nope=true"],
    &["--feature-gates=InitialCorruptCheck=x"],
    &["--feature-gates=InitialCorruptCheck"],
    &["--feature-gates=AllAlpha=true"],
    &["--metrics=all"],
    &["--listen-metrics-urls=https://127.0.0.1:0"],
    &["--auth-token=nope"],
    &["--auth-token=jwt"],
    &["--bcrypt-cost=1"],
    &["--bcrypt-cost=99"],
    &["--max-learners=0"],
    &["--grpc-keepalive-min-time=-1s"],
    &["--grpc-keepalive-interval=1"],
    &["--compaction-batch-limit=-1"],
    &["--compaction-sleep-interval=-1s"],
    &["--watch-progress-notify-interval=1ns"],
    &["--watch-progress-notify-interval=-1s"],
    &["--corrupt-check-time=-1s"],
    &["--compact-hash-check-time=0s"],
    &["--downgrade-check-time=0s"],
    &["--socket-reuse-port=x"],
    &["--v2-deprecation=gone"],
    &["--pre-vote=x"],
    &["--host-whitelist="],
    &["--cors=nope"],
    &["--enable-pprof=maybe"],
    &["--unsafe-no-fsync=2"],
    &["--backend-bbolt-freelist-type=list"],
    &["--backend-batch-interval=-1ms"],
    &["--memory-mlock=x"],
    &["--distributed-tracing-sampling-rate=-1"],
    &["--distributed-tracing-sampling-rate=1000001"],
    &[
        "--enable-distributed-tracing",
        "--distributed-tracing-address=nope",
    ],
    &[
        "--enable-distributed-tracing",
        "--distributed-tracing-sampling-rate=-1",
    ],
    &[
        "--enable-distributed-tracing",
        "--distributed-tracing-sampling-rate=1000001",
    ],
    &["--warning-apply-duration=x"],
    &["--max-concurrent-streams=-1"],
    &["--experimental-initial-corrupt-check"],
    &["--experimental-nope"],
    &["--enable-v2=false"],
    &["--enable-v2=true"],
    &["--proxy=off"],
    &["--proxy=on"],
    &["--v2-deprecation=not-yet"],
    &["--wal-dir=/proc/nope"],
    &["--version", "--nope"],
];

/// Records how the program reacts to invalid flags. It is started once with each flag in `names` set to "x", and once
/// for each entry of `WRONG`.
fn wrong_flags(harness: &Harness, which: Program, names: &BTreeSet<String>) -> Observations {
    let member = Member::new(&format!("wrong-flags-{}", side(which)));
    let single = names.iter().map(|name| vec![format!("{name}=x")]);
    let table = WRONG
        .iter()
        .map(|flags| flags.iter().map(ToString::to_string).collect());
    single
        .chain(table)
        .map(|flags: Vec<String>| {
            let here = member.dir.display().to_string();
            let given: Vec<String> = flags.iter().map(|flag| flag.replace("DIR", &here)).collect();
            let given: Vec<&str> = given.iter().map(String::as_str).collect();
            (flags.join(" "), outcome(harness, which, &member, &given))
        })
        .collect()
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn invalid_flags_fail_as_in_etcd() {
    let harness = Harness::find();
    let names: BTreeSet<String> = help(&harness, ETCD).into_keys().collect();
    let (theirs, ours) = observe_both(&harness, |harness, which| wrong_flags(harness, which, &names));
    check_differences("flag", &theirs, &ours);
}

// ---- metrics

/// The type of each metric, the names of its labels, and the bounds of its buckets.
fn metrics(harness: &Harness, which: Program) -> Observations {
    let member = Member::new(&format!("metrics-{}", side(which)));
    let server = member.start(harness, which, &["--metrics=extensive"]);
    for args in [
        &["put", "a", "1"][..],
        &["get", "a"],
        &["del", "a"],
        &["lease", "grant", "100"],
    ] {
        member.ctl(harness, args);
    }
    let page = conformance::http(
        member.client_port(),
        // Use HTTP/1.0, so that the response doesn't use chunked encoding.
        "GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n",
    )
    .expect("an answer");
    server.stop(Stop::Term);
    let mut types: BTreeMap<&str, &str> = BTreeMap::new();
    let mut labels: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for line in page.lines() {
        if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            types.insert(name, kind);
        } else if !line.starts_with('#')
            && let Some((series, _)) = line.rsplit_once(' ')
        {
            let (name, set) = series.split_once('{').unwrap_or((series, ""));
            let of = ["", "_bucket", "_sum", "_count"]
                .iter()
                .filter_map(|end| name.strip_suffix(end))
                .find_map(|base| types.get_key_value(base));
            if let Some((base, _)) = of {
                labels.entry(base).or_default().extend(label_names(set));
            }
        }
    }
    types
        .iter()
        .map(|(name, kind)| {
            let labels: Vec<&str> = labels
                .get(name)
                .into_iter()
                .flatten()
                .map(String::as_str)
                .collect();
            ((*name).to_string(), format!("{kind} {{{}}}", labels.join(",")))
        })
        .collect()
}

/// Extracts the label names from a metric's label set. For histogram buckets and quantiles the label's value is kept
/// too, because dashboards rely on those values.
fn label_names(set: &str) -> Vec<String> {
    set.trim_end_matches('}')
        .split("\",")
        .filter_map(|label| label.split_once("=\""))
        .map(|(name, value)| match name {
            "le" | "quantile" => format!("{name}={}", value.trim_end_matches('"')),
            _ => name.to_string(),
        })
        .collect()
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn metrics_have_etcds_names_types_labels_and_buckets() {
    let harness = Harness::find();
    let (theirs, ours) = observe_both(&harness, metrics);
    check_differences("metric", &theirs, &ours);
}

// ---- requests

/// The comparable part of a response: the code, the message, and the shape of the rest.
fn shape(answer: &Answer) -> String {
    let mut answers: Vec<Value> = answer.answers.iter().map(shape_of).collect();
    answers.dedup();
    format!(
        "{} {} {}",
        answer.code,
        words(&answer.message),
        Value::Array(answers)
    )
}

fn shape_of(value: &Value) -> Value {
    match value {
        Value::String(_) => json!("text"),
        Value::Number(_) => json!(0),
        Value::Array(list) => {
            // Sort the list ourselves, because the server orders members by their IDs, which are random.
            let mut shapes: Vec<Value> = list.iter().map(shape_of).collect();
            shapes.sort_by_key(ToString::to_string);
            shapes.dedup();
            Value::Array(shapes)
        }
        Value::Object(map) => map
            .iter()
            // Skip fields that vary between runs. A snapshot's remaining bytes depend on the file size, and the compact
            // revision of a hash depends on timing.
            .filter(|(key, _)| !key.starts_with("remaining") && !key.starts_with("compact"))
            .map(|(key, value)| {
                let said = value
                    .as_str()
                    .filter(|_| ["message", "error", "reason"].contains(&key.as_str()));
                let shape = match (key.as_str(), said) {
                    ("code", _) => value.clone(),
                    (_, Some(text)) => json!(parser_words(text)),
                    _ => shape_of(value),
                };
                (key.clone(), shape)
            })
            .collect::<serde_json::Map<_, _>>()
            .into(),
        other => other.clone(),
    }
}

/// Normalises an error message. Each JSON parser words its errors differently, so all parse errors are replaced with
/// the same text.
fn parser_words(text: &str) -> String {
    let text = words(text);
    let of_parser = [
        "proto:",
        "syntax error",
        "unexpected",
        "invalid character",
        "EOF",
        "parse",
        "the body is not a valid",
    ];
    if of_parser.iter().any(|word| text.starts_with(word)) && !text.starts_with("etcdserver") {
        return "bad JSON".to_string();
    }
    text
}

fn ask(harness: &Harness, endpoint: &str, names: Vec<String>, questions: &[Question]) -> Observations {
    let answers = harness.ask(endpoint, questions);
    names.into_iter().zip(answers.iter().map(shape)).collect()
}

/// Returns edge-case requests with unusual values for every field of every method, generated by the interop tool's
/// `edges` command.
fn edges(harness: &Harness, form: &[&str]) -> (Vec<String>, Vec<Question>) {
    let text = harness.tool(&[&["edges"], form].concat());
    text.lines()
        .map(|line| {
            let line: Value = serde_json::from_str(line).expect("the tool prints JSON");
            let text = |value: &Value| value.as_str().unwrap_or_default().to_string();
            let question = Question {
                method: text(&line["method"]),
                request: line["request"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .map(text)
                    .collect(),
                answers: line["answers"].as_u64().map_or(0, |n| n as usize),
                wait_ms: line["wait_ms"].as_u64().unwrap_or_default(),
            };
            (text(&line["label"]), question)
        })
        .unzip()
}

fn edge_answers(harness: &Harness, form: &[&str], name: &str) -> (Observations, Observations) {
    let (labels, questions) = edges(harness, form);
    observe_both(harness, |harness, which| {
        let member = Member::new(&format!("{name}-{}", side(which)));
        let server = member.start(harness, which, &[]);
        let answers = ask(harness, &member.endpoint(), labels.clone(), &questions);
        server.stop(Stop::Term);
        answers
    })
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn odd_requests_to_every_method_answer_as_in_etcd() {
    let harness = Harness::find();
    let (theirs, ours) = edge_answers(&harness, &[], "grpc-edges");
    check_differences("grpc", &theirs, &ours);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn bodies_for_every_gateway_route_answer_as_in_etcd() {
    let harness = Harness::find();
    let (mut theirs, mut ours) = edge_answers(&harness, &["-gateway"], "gateway-edges");
    // Skip `Observe`, because its response depends on how quickly the server notices that an earlier candidate has
    // disconnected. `locks.rs` covers elections instead.
    for observations in [&mut theirs, &mut ours] {
        observations.retain(|label, _| !label.starts_with("Election/Observe"));
    }
    check_differences("json", &theirs, &ours);
}

// ---- endpoints

const PATHS: &[&str] = &[
    "/",
    "/health",
    "/health?serializable=true",
    "/health?serializable=nope",
    "/health?exclude=NOSPACE",
    "/health?exclude=NOPE",
    "/health/",
    "/livez",
    "/livez?verbose",
    "/livez?exclude=serializable_read",
    "/livez?exclude=serializable_read&verbose",
    "/livez?exclude=nope",
    "/livez?allowlist=serializable_read",
    "/livez/serializable_read",
    "/livez/serializable_read?verbose",
    "/livez/data_corruption",
    "/livez/nope",
    "/livez/",
    "/readyz",
    "/readyz?exclude=data_corruption",
    "/readyz?exclude=nope&verbose",
    "/readyz/data_corruption",
    "/readyz/serializable_read",
    "/readyz/linearizable_read",
    "/readyz/non_learner",
    "/readyz/nope",
    "/version",
    "/version/",
    "/debug/vars",
    "/debug/requests",
    "/debug/pprof/",
    "/debug/pprof/cmdline",
    "/debug/pprof/nope",
    "/config/local/log",
    "/v2",
    "/v2/keys",
    "/v2/members",
    "/v3",
    "/v3/",
    "/v3/nope",
    "/v3alpha/kv/range",
    "/v3beta/kv/range",
    "/etcdserverpb.KV/Range",
    "/nope",
    "//version",
    "/a/../version",
];

const PEER_PATHS: &[&str] = &[
    "/",
    "/version",
    "/health",
    "/livez",
    "/metrics",
    "/members",
    "/members/",
    "/members/promote/1",
    "/members/promote/x",
    "/leases",
    "/leases/internal",
    "/downgrade/enabled",
    "/members/hashkv",
    "/raft",
    "/raft/probing",
    "/raft/stream/message/1",
    "/raft/snapshot",
    "/v3/kv/range",
    "/nope",
];

fn endpoints(harness: &Harness, which: Program) -> Observations {
    let member = Member::new(&format!("endpoints-{}", side(which)));
    let server = member.start(harness, which, &[]);
    let mut all = Observations::new();
    for (place, endpoint, paths) in [
        ("client", member.endpoint(), PATHS),
        ("peer", member.peer(), PEER_PATHS),
    ] {
        let (names, questions): (Vec<_>, Vec<_>) = paths
            .iter()
            .flat_map(|path| {
                ["GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS"].map(|verb| format!("{verb} {path}"))
            })
            .map(|method| (format!("{place} {method}"), Question::new(&method, "")))
            .unzip();
        all.extend(ask(harness, &endpoint, names, &questions));
    }
    server.stop(Stop::Term);
    all
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn every_http_endpoint_answers_as_in_etcd() {
    let harness = Harness::find();
    let (theirs, ours) = observe_both(&harness, endpoints);
    check_differences("http", &theirs, &ours);
}

// ---- versions

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn the_version_flag_prints_the_version_of_etcd() {
    let harness = Harness::find();
    let (_, theirs) = run(&harness.etcd_program("3.7", "etcd"), &["--version"]);
    let (_, ours) = run(&harness.mainstay, &["--version"]);
    let first = |text: &str| text.lines().next().map(str::to_string);
    assert_eq!(first(&theirs), first(&ours));
    assert!(Path::new(&harness.mainstay).exists());
}
