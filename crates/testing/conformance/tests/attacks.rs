//! Attacks a member that has TLS and authentication enabled. Meanwhile a well-behaved client writes, reads and watches.
//! All of that client's requests must succeed, and the member's memory use must stay bounded.

use conformance::checking_client::CheckingClient;
use conformance::keys::Keys;
use conformance::{Harness, Member, Program, Stop, free_port};
use serde_json::Value;

const KINDS: &[&str] = &[
    "idle",
    "handshakes",
    "resets",
    "settings",
    "pings",
    "continuations",
    "headers",
    "garbage",
    "passwords",
    "tokens",
];

/// The limit for the member's anonymous memory, in kB.
const KILOBYTES_MAX: u64 = 1 << 20;

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_member_under_attack_serves_other_clients() {
    let harness = Harness::find();
    let seconds = if harness.is_long { "120" } else { "1" };
    let member = Member::new("attacks");
    let keys = Keys::new(&member.dir);
    keys.pair("member", &keys.authority("ca"), "");
    let client = format!("https://127.0.0.1:{}", free_port());
    let metrics = format!("http://127.0.0.1:{}", free_port());
    let peer = member.peer().replace("http", "https");
    let mut flags = vec![
        // A plain HTTP URL, for the health check and for creating the first users.
        format!("--listen-client-urls={client},{}", member.endpoint()),
        format!("--listen-metrics-urls={metrics}"),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--initial-cluster=default={peer}"),
        // Connections without a login share a quarter of this, which is too little for the 10,000 idle ones.
        "--client-memory-limit=1GiB".to_owned(),
        // Tokens expire during an attack, so that the client has to log in again.
        format!(
            "--auth-token=jwt,sign-method=ES256,priv-key={},ttl=20s",
            keys.path("member.key")
        ),
    ];
    // Don't require client certificates, or the attacks would all end at the handshake.
    flags.extend(keys.server("", "", "member"));
    flags.extend(keys.server("peer-", "ca", "member"));
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let mut server = member.start(&harness, Program::Mainstay("3.7"), &flags);
    member.ctl(&harness, &["user", "add", "root:root-secret"]);
    member.ctl(&harness, &["user", "grant-role", "root", "root"]);
    member.ctl(&harness, &["auth", "enable"]);

    let authority = keys.client("ca", "").remove(0);
    let login = [authority.as_str(), "--user=root:root-secret"];
    let mut steady = CheckingClient::start(&harness, "steady", std::slice::from_ref(&client), &login);
    let (pid, targets) = (server.id().to_string(), [client, peer, metrics].join(","));
    for kind in KINDS {
        let report = harness.tool(&[
            "attack",
            "-kind",
            kind,
            "-seconds",
            seconds,
            "-pid",
            &pid,
            "-endpoint",
            &targets,
            &authority,
        ]);
        assert!(server.ended().is_none(), "{kind}: {}", server.log());
        eprintln!("{kind}: {} other client: {}", report.trim(), steady.check());
        let report: Value = serde_json::from_str(&report).expect("the tool prints JSON");
        let number = |name: &str| report[name].as_u64().expect("a number");
        assert!(number("sent") > 0, "{kind}: {report}");
        assert!(number("kilobytes") < KILOBYTES_MAX, "{kind}: {report}");
        if harness.is_long && *kind == "idle" {
            let evicted = "closed the connections that held the most memory";
            assert!(server.log().contains(evicted), "{report}");
            assert!(number("sent") >= 10_000 && number("open") >= 5_000, "{report}");
        }
    }
    steady.end();
    server.stop(Stop::Term);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn large_and_unread_responses_need_bounded_memory() {
    let (harness, member) = (Harness::find(), Member::new("large-reads"));
    let server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    let endpoint = member.endpoint();
    let mut steady = CheckingClient::start(&harness, "steady", std::slice::from_ref(&endpoint), &[]);
    let send = |command, kind, span| {
        let report = harness.tool(&[command, "-kind", kind, span, "-endpoint", &endpoint]);
        serde_json::from_str::<Value>(&report).expect("the tool prints JSON")
    };
    let highest_megabytes = || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", server.id())).expect("it runs");
        let kilobytes = status
            .split_whitespace()
            .skip_while(|word| *word != "VmHWM:")
            .nth(1);
        kilobytes
            .and_then(|text| text.parse::<u64>().ok())
            .expect("a number")
            >> 10
    };
    // Sixteen clients each list the keys, 800 MB in total, and the tool checks that they all get the same result.
    harness.tool(&["lists", "-clients=16", "-endpoint", &endpoint]);
    assert!(highest_megabytes() < 400, "{}", highest_megabytes());
    assert_eq!(send("attack", "unread", "-seconds=0")["sent"], 1);
    assert!(highest_megabytes() < 800, "{}", highest_megabytes());
    steady.check();
    steady.end();
    // Overload the member twice: with watches that ask for 10 GB of events, and with 270 MB of transactions within a
    // second. The tool fails if it gets an unexpected error.
    for kind in ["watches", "transactions"] {
        harness.tool(&[
            "overload",
            "-kind",
            kind,
            "-rate=10000",
            "-for=1s",
            "-endpoint",
            &endpoint,
        ]);
    }
    assert!(highest_megabytes() < 1500, "{}", highest_megabytes());
    harness.tool(&["lists", "-clients=1", "-endpoint", &endpoint]);
    server.stop(Stop::Term);
}

/// A release must not contain failpoints, because they would let any local process crash the server.
#[test]
fn a_normal_build_has_no_failpoints() {
    let program = Harness::find().mainstay.display().to_string();
    let has = |text: &str| conformance::run("grep".as_ref(), &["-qF", text, &program]).0;
    assert!(has("listen-client-urls"), "the search does not work");
    assert!(!has("raftBeforeSave"), "the program was built with failpoints");
}
