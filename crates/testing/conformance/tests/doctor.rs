//! Tests `mainstay doctor` and `GET /doctor` with real members, files and sockets. The thresholds of the individual
//! checks are tested in the `doctor` crate.

use std::fs::{self, Permissions};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, SystemTime};

use conformance::bucket::{Bucket, Fault};
use conformance::cluster::Cluster;
use conformance::keys::Keys;
use conformance::{Harness, Member, Program, Stop, eventually, free_port, http};
use serde_json::Value;

const OURS: Program = Program::Mainstay("3.7");

/// The checks whose result depends on the machine that runs the tests.
pub const OF_TEST_MACHINE: &str =
    "disk-kind,disk-free,disk-sync,disk-commit,cpu-throttled,memory-limit,backup-volatile";

/// Runs the command. Returns its exit code and its report.
fn doctor(harness: &Harness, args: &[&str]) -> (i32, Value) {
    let output = Command::new(&harness.mainstay)
        .args(["doctor", "-w=json", "--window=0s", "--ignore", OF_TEST_MACHINE])
        .args(args)
        .envs(harness.env.clone())
        .env("ETCD_DISCOVERY_PASSWORD", "SECRET-variable")
        .output()
        .expect("it runs");
    eprintln!("{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    (
        output.status.code().expect("it exits"),
        serde_json::from_slice(&output.stdout).unwrap_or_default(),
    )
}

/// The names of the checks in a list of findings, sorted.
fn checks(findings: &Value) -> String {
    let findings = findings.as_array().into_iter().flatten();
    let names = findings.filter_map(|finding| finding["check"].as_str());
    let mut names: Vec<&str> = names
        .filter(|name| !OF_TEST_MACHINE.split(',').any(|other| other == *name))
        .collect();
    names.sort_unstable();
    names.join(" ")
}

fn get(port: u16, path: &str) -> Option<String> {
    let response = http(port, &format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n")).ok()?;
    Some(response.split_once("\r\n\r\n")?.1.to_owned())
}

/// Waits until `/doctor` reports findings from exactly the `expected` checks.
fn page_with(port: u16, expected: &str) -> Value {
    let mut last = String::new();
    eventually(expected, || {
        let page: Value = serde_json::from_str(&get(port, "/doctor")?).ok()?;
        if std::mem::replace(&mut last, checks(&page["findings"])) != last {
            eprintln!("/doctor has: {last}");
        }
        (last == expected).then_some(page)
    })
}

/// Starts a peer whose clock is decades behind, and returns its URL. It responds only to probes.
fn peer_with_wrong_clock() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut request = [0; 4096];
            let _ = stream.read(&mut request);
            let status = if request.starts_with(b"GET /raft/probing") {
                200
            } else {
                404
            };
            let date = httpdate::fmt_http_date(SystemTime::now() - Duration::from_secs(1 << 30));
            let body = r#"{"OK":true,"Now":"2001-01-01T00:00:00Z"}"#;
            let _ = stream.write_all(format!("HTTP/1.0 {status} X\r\nDate: {date}\r\n\r\n{body}").as_bytes());
        }
    });
    url
}

#[test]
fn a_member_reports_its_problems_until_they_are_repaired() {
    let (harness, member) = (Harness::find(), Member::new("doctor-page"));
    let keys = Keys::new(&member.dir);
    let ca = keys.authority("ca");
    keys.pair_with("peer", &ca, |params| {
        params.not_after = rcgen::date_time_ymd(2020, 1, 1);
        params.subject_alt_names.clear();
    });
    let key = keys.path("peer.key");
    fs::set_permissions(&key, Permissions::from_mode(0o600)).expect("the key exists");
    let (port, peer) = (free_port(), member.peer().replace("http", "https"));
    let mut flags = keys.server("peer-", "ca", "peer");
    flags.extend([
        format!("--listen-metrics-urls=http://127.0.0.1:{port}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--initial-cluster=default={peer}"),
    ]);
    let mut flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    flags.extend([
        "--unsafe-no-fsync",
        "--doctor-ignore=member-single,typo",
        "--host-whitelist=localhost",
    ]);
    let server = member.start(&harness, OURS, &flags);
    eventually("a warning", || {
        server.log().contains("unknown check").then_some(())
    });

    let metrics = eventually("requests of /metrics alone run the checks", || {
        get(port, "/metrics")
            .filter(|page| page.contains(r#"findings{check="certificate",severity="error"} 1"#))
    });
    assert!(metrics.contains(r#"findings{check="member-single",severity="note"} 0"#));
    let page = page_with(port, "certificate certificate-name unsafe-no-fsync");
    assert_eq!(checks(&page["ignored"]), "member-single");
    let foreign = http(
        member.client_port(),
        "GET /doctor HTTP/1.0\r\nHost: other\r\n\r\n",
    );
    assert!(foreign.expect("a response").contains(" 421 "));

    fs::write(&key, "garbage").expect("written");
    page_with(port, "certificate-file unsafe-no-fsync");
    keys.pair("peer", &ca, "");
    page_with(member.client_port(), "unsafe-no-fsync");

    // Replace the key file with a named pipe. Opening the pipe blocks, which imitates a disk that has stopped
    // responding.
    fs::remove_file(&key).expect("removed");
    assert!(conformance::run(Path::new("mkfifo"), &[&key]).0);
    let timed_out = || get(port, "/doctor").filter(|page| page.contains("have not finished"));
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| eventually("the page times out", timed_out));
        }
    });
    eventually("metrics", || get(port, "/metrics"));
    let threads = fs::read_dir(format!("/proc/{}/task", server.id()))
        .expect("it runs")
        .flatten();
    let names = threads.filter_map(|thread| fs::read_to_string(thread.path().join("comm")).ok());
    assert_eq!(names.filter(|name| name == "doctor\n").count(), 1);
    server.stop(Stop::Term);
}

#[test]
fn a_member_without_a_quorum_reports_its_peers_and_their_clocks() {
    let (harness, member, port) = (Harness::find(), Member::new("doctor-clock"), free_port());
    let cluster = format!(
        "--initial-cluster=default={},b={}",
        member.peer(),
        peer_with_wrong_clock()
    );
    let metrics = format!("--listen-metrics-urls=http://127.0.0.1:{port}");
    let _server = member.spawn(&harness, OURS, &[&cluster, &metrics]);
    page_with(port, "clock member-down member-even no-leader");
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_cluster_without_a_leader_is_examined_without_a_login() {
    let harness = Harness::find();
    let examine = |program| {
        let mut cluster = Cluster::start(&harness, "doctor-login", &[program; 3], &["--bcrypt-cost=4"]);
        cluster.ctl(0, &["user", "add", "root:secret"]);
        cluster.ctl(0, &["auth", "enable"]);
        cluster.stop(1, Stop::Kill);
        cluster.stop(2, Stop::Kill);
        let args = [
            "--endpoints",
            &cluster.endpoint(0).replace("http://", ""),
            "--user=root:secret",
            "--command-timeout=3s",
        ];
        let (code, report) = doctor(&harness, &args);
        assert_eq!(
            (
                code,
                checks(&report["findings"]).contains("member-down no-leader")
            ),
            (7, true),
            "{program:?}: {report}"
        );
    };
    thread::scope(|scope| {
        scope.spawn(|| examine(Program::Etcd("3.7")));
        examine(OURS);
    });
}

#[test]
fn bundles_have_no_secrets() {
    let (harness, member) = (Harness::find(), Member::new("doctor-bundle"));
    let keys = Keys::new(&member.dir);
    keys.pair("peer", &keys.authority("ca"), "");
    let tls = keys.server("peer-", "ca", "peer");
    let mut flags = vec![
        "--initial-cluster-token=SECRET-token",
        "--discovery-user=SECRET-user",
        "--bcrypt-cost=4",
        "--warning-apply-duration=1ns",
    ];
    flags.extend(tls.iter().map(String::as_str));
    let _server = member.start(
        &harness,
        OURS,
        &[&flags[..], &["--discovery-password=SECRET-flag"]].concat(),
    );
    member.ctl(&harness, &["put", "/SECRET/a/b/SECRET-key", "SECRET-value"]);
    member.ctl(&harness, &["user", "add", "SECRET-name:SECRET-password"]);
    member.ctl(&harness, &["user", "add", "root:SECRET-root"]);
    member.ctl(&harness, &["auth", "enable"]);

    let (online, preflight) = (keys.path("online.json"), keys.path("preflight.json"));
    let (code, report) = doctor(
        &harness,
        &[
            "--endpoints",
            &member.endpoint(),
            "--user=root:SECRET-root",
            "--bundle",
            &online,
        ],
    );
    assert_eq!(code, 0, "{report}");
    let before_start = |bundle: &str| {
        let own = listeners(&member);
        let own: Vec<&str> = own.iter().map(String::as_str).collect();
        doctor(
            &harness,
            &[&["--preflight", "--bundle", bundle, "--"], &own[..], &flags].concat(),
        )
        .0
    };
    assert_eq!(before_start(&preflight), 0);
    assert_eq!(before_start(&online), 1, "a file is never replaced");

    let read = |path: &str| fs::read_to_string(path).expect("a file");
    assert_eq!(read(&online).matches("etcd_mvcc_put_total 1").count(), 2);
    let private_key = read(&keys.path("peer.key"));
    // "SECRET" as text, base64, hex and a list of bytes, followed by the prefix of a bcrypt hash.
    let secrets = ["SECRET", "U0VDUkVU", "534543524554", "83,69,67", "$2a$"];
    for text in [read(&online), read(&preflight)] {
        let text: String = text.split_whitespace().collect();
        assert!(
            text.contains("election-timeout") && text.contains("peer.crt"),
            "{text}"
        );
        for secret in private_key.lines().filter(|line| line.len() > 20).chain(secrets) {
            assert!(!text.contains(secret), "{secret}");
        }
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn the_preflight_reaches_peers_only_with_their_authority() {
    let (harness, member) = (Harness::find(), Member::new("doctor-peers"));
    let mut cluster = Cluster::new(&harness, "doctor-peers", &[OURS, Program::Etcd("3.7")], &[]);
    let keys = cluster.enable_tls(&[]);
    keys.pair("foreign", &keys.authority("other"), "");
    cluster.start_all();
    for (pair, expected) in [("member", ""), ("foreign", "certificate-file peers peers")] {
        let mut flags = keys.server("peer-", "ca", pair);
        flags.extend(listeners(&member));
        flags.push(format!("{},default={}", cluster.initial(&[0, 1]), member.peer()));
        // An unusable WAL directory makes `doctor` skip its slow disk test.
        let mut args = vec![
            "--preflight",
            "--ignore=data-dir,file-rights",
            "--",
            "--wal-dir=/proc/wal",
        ];
        args.extend(flags.iter().map(String::as_str));
        let (code, report) = doctor(&harness, &args);
        assert_eq!((code, &*checks(&report["findings"])), (0, expected), "{report}");
    }
}

/// The flags for the directory and the ports of a member.
pub(crate) fn listeners(member: &Member) -> [String; 5] {
    [
        format!("--data-dir={}", member.data().display()),
        format!("--listen-client-urls={}", member.endpoint()),
        format!("--advertise-client-urls={}", member.endpoint()),
        format!("--listen-peer-urls={}", member.peer()),
        format!("--initial-advertise-peer-urls={}", member.peer()),
    ]
}

#[test]
fn a_machine_is_examined_before_the_start_and_after_the_stop() {
    let (harness, member) = (Harness::find(), Member::new("doctor-stopped"));
    let own = listeners(&member);
    let own: Vec<&str> = own.iter().map(String::as_str).collect();
    let found = |args: &[&str]| {
        let (code, report) = doctor(&harness, args);
        format!("{code}: {}", checks(&report["findings"]))
    };
    let preflight = |more: &[&str]| found(&[&["--preflight", "--"], &own[..], more].concat());
    assert_eq!(
        preflight(&[&format!("--initial-cluster=default={}", member.peer())]),
        "0: "
    );
    assert_eq!(fs::read_dir(&member.dir).expect("a directory").count(), 0);
    assert_eq!(preflight(&["--no-such-flag"]), "1: ");
    // `a..b` is not a valid host name, so resolving it fails without sending any DNS query.
    let others = format!("--initial-cluster=b={},c=http://a..b:1", peer_with_wrong_clock());
    assert_eq!(
        preflight(&[
            &others,
            "--wal-dir=/proc/wal",
            "--force-new-cluster",
            "--pre-vote=false"
        ]),
        "7: checks-off clock data-dir force-new-cluster names peers start-settings"
    );

    let server = member.start(&harness, OURS, &[]);
    assert_eq!(preflight(&[]), "0: data-dir");
    server.signal("STOP");
    let impatient = [&["--command-timeout=200ms", "--preflight", "--"], &own[..]].concat();
    assert_eq!(found(&impatient), "7: data-dir ports ports");
    server.signal("CONT");
    let of_other_member = format!("--listen-peer-urls=http://127.0.0.1:{}", free_port());
    assert_eq!(preflight(&[&of_other_member]), "7: data-dir ports");
    let offline = format!("--offline={}", member.data().display());
    assert_eq!(found(&[&offline]), "1: ");
    server.stop(Stop::Term);
    assert_eq!(found(&[&offline]), "0: ");
    fs::write(member.db(), [7; 20_000]).expect("written");
    assert_eq!(found(&[&offline]), "7: files");
}

#[test]
fn endpoints_of_two_clusters_are_an_error() {
    let harness = Harness::find();
    let members = ["doctor-split-1", "doctor-split-2"].map(Member::new);
    let _servers = members.each_ref().map(|member| member.start(&harness, OURS, &[]));
    let endpoints = members.each_ref().map(Member::endpoint).join(",");
    let (code, report) = doctor(&harness, &["--endpoints", &endpoints]);
    assert_eq!((code, &report["health"]), (7, &Value::from("unavailable")));
    assert_eq!(report["findings"][0]["check"], "endpoints");
}

#[test]
fn a_member_is_checked_wherever_it_responds_and_only_root_sees_its_details() {
    let (harness, member, metrics) = (Harness::find(), Member::new("doctor-reach"), free_port());
    let flags = [
        format!("--listen-client-http-urls=http://127.0.0.1:{}", free_port()),
        format!("--listen-metrics-urls=http://127.0.0.1:{metrics}"),
        format!("--advertise-client-urls=http://127.0.0.1:{}", free_port()),
        "--unsafe-no-fsync".to_owned(),
        "--bcrypt-cost=4".to_owned(),
    ];
    let _server = member.spawn(&harness, OURS, &flags.each_ref().map(String::as_str));
    let endpoints = format!("--endpoints={}", member.endpoint());
    for line in ["user add root:SECRET", "user add app:SECRET", "auth enable"] {
        let args: Vec<&str> = ["ctl", &endpoints].into_iter().chain(line.split(' ')).collect();
        eventually(line, || {
            conformance::run(&harness.mainstay, &args).0.then_some(())
        });
    }
    let found = |user: &str| {
        let (code, report) = doctor(
            &harness,
            &[
                &endpoints,
                "--command-timeout=30s",
                "--ignore=unchecked,member-single",
                user,
            ],
        );
        assert!(!report.to_string().contains("SECRET"), "{report}");
        format!("{code}: {}", checks(&report["findings"]))
    };
    eventually("root sees everything", || {
        (found("--user=root:SECRET") == "7: client-url unsafe-no-fsync").then_some(())
    });
    assert_eq!(found("--user=app:SECRET"), "1: client-url unchecked");
    assert!(found("--user=").starts_with("1: unchecked"));
    assert_eq!(found("--user=root:wrong"), "2: ");
    let page = page_with(metrics, "member-single unsafe-no-fsync").to_string();
    assert!(
        !page.contains("127.0.0.1") && !page.contains("doctor-reach"),
        "{page}"
    );
}

#[test]
fn the_printed_command_repairs_a_stale_peer_url() {
    repair_stale_peer_url(OURS);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn the_stale_peer_url_of_etcd_is_found_on_its_machine() {
    repair_stale_peer_url(Program::Etcd("3.7"));
}

fn repair_stale_peer_url(program: Program) {
    let (harness, member) = (Harness::find(), Member::new("doctor-paste"));
    member.start(&harness, program, &[]).stop(Stop::Term);
    let member = member.with_other_ports();
    let _server = member.start(&harness, program, &[]);
    // Mainstay reports its settings itself, so it needs no installation.
    if program != OURS {
        install(&member);
    }
    let endpoints = format!("--endpoints={}", member.endpoint());
    let line = || {
        let output = Command::new(&harness.mainstay)
            .args(["doctor", &endpoints, "--window=0s", "--command-timeout=30s"])
            .env("MAINSTAY_ROOT", &member.dir)
            .output()
            .expect("it runs");
        String::from_utf8_lossy(&output.stdout)
            .lines()
            .find(|line| line.contains("member update"))
            .map(|line| line.trim_start_matches([' ', '$']).to_owned())
    };
    let (is_done, text) = conformance::run(Path::new("sh"), &["-c", &eventually("a command", line)]);
    assert!(is_done, "{text}");
    assert_eq!(line(), None);
}

/// Writes a systemd unit for the member, which a command finds if `MAINSTAY_ROOT` is the member's folder.
fn install(member: &Member) {
    let units = member.dir.join("etc/systemd/system");
    fs::create_dir_all(&units).expect("created");
    let [_, urls @ ..] = listeners(member);
    let unit = format!(
        "[Service]\nExecStart=/usr/bin/etcd --data-dir=/data {}\n",
        urls.join(" ")
    );
    fs::write(units.join("etcd.service"), unit).expect("written");
}

#[test]
fn the_installed_member_is_found_without_arguments() {
    let (harness, member) = (Harness::find(), Member::new("doctor-installed"));
    let _server = member.start(&harness, OURS, &[]);
    install(&member);
    let output = Command::new(&harness.mainstay)
        .args(["doctor", "--window=0s", "--command-timeout=30s"])
        .env("MAINSTAY_ROOT", &member.dir)
        .output()
        .expect("it runs");
    let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
    let flag = format!("--endpoints={}", member.endpoint());
    assert!(
        text.contains("The settings come from") && text.contains(&flag),
        "{text}"
    );

    member.ctl(&harness, &["put", "where", "installed"]);
    let reaches_member = |args: &[&str]| {
        let output = Command::new(&harness.mainstay)
            .args(args)
            .args(["get", "where", "--command-timeout=2s"])
            .env("MAINSTAY_ROOT", &member.dir)
            .output()
            .expect("it runs");
        String::from_utf8_lossy(&output.stdout).contains("installed")
    };
    // Another test may have a server at the default endpoint for a while, and we would then have to choose.
    eventually("get finds the member", || reaches_member(&[]).then_some(()));
    assert!(!reaches_member(&["ctl"]));
    assert!(!reaches_member(&["--endpoints=127.0.0.1:1"]));
}

#[test]
#[ignore = "needs a network namespace"]
fn commands_use_the_installed_member_unless_there_is_a_choice() {
    if !crate::srv::is_inside("doctor::commands_use_the_installed_member_unless_there_is_a_choice") {
        return;
    }
    let harness = Harness::find();
    let remote = Member::new("default-remote");
    let tunnel = TcpListener::bind("127.0.0.1:2379").expect("the port");
    forward(tunnel, vec![remote.client_port()]);

    for scheme in ["http", "https"] {
        let member = Member::new(&format!("default-{scheme}"));
        let keys = Keys::new(&member.dir);
        keys.pair("own", &keys.authority("ca"), "");
        let url = member.endpoint().replace("http", scheme);
        let mut flags = listeners(&member)
            .map(|flag| flag.replace(&member.endpoint(), &url))
            .to_vec();
        if scheme == "https" {
            flags.extend(keys.server("", "ca", "own"));
        }
        let units = member.dir.join("etc/systemd/system");
        fs::create_dir_all(&units).expect("created");
        let unit = format!("[Service]\nExecStart=/usr/bin/etcd {}\n", flags.join(" "));
        // The paths in a unit are relative to `MAINSTAY_ROOT`.
        let unit = unit.replace(&*member.dir.to_string_lossy(), "");
        fs::write(units.join("etcd.service"), unit).expect("written");
        let server = member.spawn(&harness, OURS, &Vec::from_iter(flags.iter().map(String::as_str)));
        eventually("the member is ready", || {
            server
                .log()
                .contains("ready to serve client requests")
                .then_some(())
        });
        let expect = |line: &str, wanted: &str| {
            let output = Command::new(&harness.mainstay)
                .args(line.split(' '))
                .env("MAINSTAY_ROOT", &member.dir)
                .output()
                .expect("it runs");
            let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
            assert!(text.contains(wanted), "{scheme}, {line}: {text}");
        };
        expect("put where installed", "OK");
        expect("del where", "1");
        expect("history where", "deleted");
        expect("undo where --yes", "1 created");
        expect("get where", "installed");
        expect("status -w json", &url);

        let _remote = remote.start(&harness, OURS, &[]);
        remote.ctl(&harness, &["put", "where", "remote"]);
        expect("del where", "Choose one with --endpoints");
        expect("undo where --yes", "Choose one with --endpoints");
        server.stop(Stop::Kill);
        expect("del where", "Choose one with --endpoints");
        expect("ctl get where", "remote");
    }
}

/// Passes each connection to the next of these ports that accepts it, like a published port or a load balancer.
pub(crate) fn forward(listener: TcpListener, mut ports: Vec<u16>) {
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            ports.rotate_left(1);
            let Some(server) = ports
                .iter()
                .find_map(|port| TcpStream::connect(("127.0.0.1", *port)).ok())
            else {
                continue;
            };
            for (from, to) in [(&client, &server), (&server, &client)] {
                let (mut from, mut to) = (
                    from.try_clone().expect("a socket"),
                    to.try_clone().expect("a socket"),
                );
                let _ = to.set_nodelay(true);
                thread::spawn(move || {
                    let _ = std::io::copy(&mut from, &mut to);
                    let _ = to.shutdown(std::net::Shutdown::Write);
                });
            }
        }
    });
}

#[test]
fn all_members_are_checked_through_one_load_balancer() {
    let (harness, listener) = (Harness::find(), TcpListener::bind("127.0.0.1:0").expect("a port"));
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    let advertised = format!("--advertise-client-urls={url}");
    let cluster = Cluster::start(
        &harness,
        "doctor-shared",
        &[OURS; 3],
        &[&advertised, "--pre-vote=false"],
    );
    let ports: Vec<u16> = cluster.members.iter().map(Member::client_port).collect();
    forward(listener, ports);
    eventually("one finding names all three members", || {
        let (code, report) = doctor(&harness, &["--endpoints", &url, "--command-timeout=30s"]);
        eprintln!("{report}");
        let names_all = ["m0", "m1", "m2"]
            .iter()
            .all(|name| report["findings"].to_string().contains(name));
        (code == 0 && checks(&report["findings"]) == "checks-off" && names_all).then_some(())
    });
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_member_of_etcd_passes_only_if_the_operator_accepts_the_gap() {
    let (harness, member) = (Harness::find(), Member::new("doctor-etcd"));
    let endpoints = format!("--endpoints={}", member.endpoint());
    let found = |ignored: &str| {
        let (code, report) = doctor(&harness, &[&endpoints, "--command-timeout=30s", ignored]);
        format!("{code}: {}", checks(&report["findings"]))
    };
    let server = member.start(&harness, Program::Etcd("3.7"), &[]);
    assert_eq!(found("--ignore=member-single"), "1: runs-etcd");
    assert_eq!(found("--ignore=member-single,runs-etcd"), "0: ");
    server.stop(Stop::Kill);
    let _server = member.start(&harness, Program::Etcd("3.7"), &["--unsafe-no-fsync"]);
    assert_eq!(found("--ignore=member-single,runs-etcd"), "7: unsafe-no-fsync");
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn the_preflight_finds_the_v2_api_while_etcd_runs() {
    let (harness, member) = (Harness::find(), Member::new("preflight-v2"));
    let own = listeners(&member);
    let preflight = |more: &[&str]| {
        let (code, report) = doctor(
            &harness,
            &[
                &["--preflight", "--"],
                &own.each_ref().map(String::as_str)[..],
                more,
            ]
            .concat(),
        );
        format!("{code}: {}", checks(&report["findings"]))
    };
    let server = member.start(&harness, Program::Etcd("3.5"), &["--enable-v2"]);
    eventually("a cluster version", || {
        get(member.client_port(), "/version").filter(|page| page.contains("3.5.0"))
    });
    assert_eq!(preflight(&[]), "0: data-dir");
    assert_eq!(preflight(&["--enable-v2"]), "1: ");
    let put = "PUT /v2/keys/a?value=b HTTP/1.0\r\nHost: localhost\r\n\r\n";
    assert!(
        http(member.client_port(), put)
            .expect("a response")
            .contains(" 201 ")
    );
    assert_eq!(preflight(&[]), "7: data-dir files");
    server.stop(Stop::Term);

    // Take a snapshot, which moves the v2 key from the WAL into the snapshot file.
    let server = member.start(&harness, Program::Etcd("3.5"), &["--snapshot-count=1"]);
    eventually("a snapshot", || {
        server.log().contains("saved snapshot").then_some(())
    });
    server.stop(Stop::Term);
    let (is_fine, text) = conformance::run(&harness.mainstay, &["utl", "check", &own[0]]);
    assert!(
        !is_fine && text.contains(".snap has keys or writes of the v2 API"),
        "{text}"
    );
}

#[test]
fn the_preflight_tries_each_permission_that_backups_need() {
    let (mut harness, member, bucket) = (Harness::find(), Member::new("preflight-bucket"), Bucket::start());
    harness.env = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]
        .map(|name| (name, "x".to_owned()))
        .into();
    let (own, target) = (listeners(&member), format!("--backup-target={}", bucket.url()));
    let initial = format!("--initial-cluster=default={}", member.peer());
    let complaints = |fault| {
        bucket.fail(fault);
        // An unusable WAL directory makes `doctor` skip its slow disk test.
        let args = [
            "--preflight",
            "--ignore=data-dir",
            "--",
            "--wal-dir=/proc/wal",
            &target,
            &initial,
        ];
        doctor(
            &harness,
            &[&args[..], &own.each_ref().map(String::as_str)].concat(),
        )
        .1["findings"]
            .to_string()
    };
    assert_eq!(complaints(None), "[]");
    assert!(bucket.objects("").is_empty());
    assert!(complaints(Some(("PUT", "", Fault::Status(403)))).contains("cannot write"));
    assert!(complaints(Some(("PUT", "", Fault::Alter))).contains("other bytes"));
    assert!(complaints(Some(("DELETE", "", Fault::Status(403)))).contains("cannot delete"));
}

#[test]
fn an_empty_start_under_a_new_cluster_id_is_an_error() {
    let (harness, member) = (Harness::find(), Member::new("doctor-new-id"));
    let (endpoints, target) = (
        format!("--endpoints={}", member.endpoint()),
        format!("--backup-target={}/backups", member.dir.display()),
    );
    let server = member.start(&harness, OURS, &[]);
    for args in [&["put", "k", "v"][..], &["backup", "now", &target]] {
        let (is_done, text) = conformance::run(
            &harness.mainstay,
            &[&["ctl", &endpoints, "--command-timeout=30s"], args].concat(),
        );
        assert!(is_done, "{text}");
    }
    server.stop(Stop::Kill);
    fs::remove_dir_all(member.data()).expect("removed");
    let _server = member.start(&harness, OURS, &[&target, "--initial-cluster-token=changed"]);
    eventually("doctor notices the loss", || {
        let (code, report) = doctor(&harness, &[&endpoints]);
        (code == 7 && report.to_string().contains("the cluster token has changed too")).then_some(())
    });
}
