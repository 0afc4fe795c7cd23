//! TLS between clients and servers of etcd and Mainstay in all combinations. The tests create their own certificates.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use conformance::keys::Keys;
use conformance::{Harness, Member, Program, Server, Stop, eventually, free_port};
use rcgen::SanType;

const MAINSTAY: Program = Program::Mainstay("3.7");
const ETCD: Program = Program::Etcd("3.7");

/// Creates the test certificates. `stranger` is signed by a different CA than the rest, and `elsewhere` is valid only
/// for other IP addresses.
fn keys(member: &Member) -> Keys {
    let keys = Keys::new(&member.dir);
    let ca = keys.authority("ca");
    keys.pair("server", &ca, "");
    keys.pair("client", &ca, "");
    keys.pair_with("elsewhere", &ca, |params| {
        let addresses = [[10, 0, 0, 1], [10, 0, 0, 2]];
        params.subject_alt_names = addresses.map(|ip| SanType::IpAddress(ip.into())).into();
    });
    keys.pair("stranger", &keys.authority("other"), "");
    keys.pair_with("expired", &ca, |params| {
        params.not_before = rcgen::date_time_ymd(2020, 1, 1);
        params.not_after = rcgen::date_time_ymd(2020, 2, 1);
    });
    keys
}

/// Flags of a server with TLS for clients and peers.
fn flags(keys: &Keys, member: &Member) -> Vec<String> {
    let (client, peer) = (secure(&member.endpoint()), secure(&member.peer()));
    let mut flags = vec![
        format!("--listen-client-urls={client}"),
        format!("--advertise-client-urls={client}"),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--initial-cluster=default={peer}"),
    ];
    for prefix in ["", "peer-"] {
        flags.extend(keys.server(prefix, "ca", "server"));
    }
    flags
}

fn secure(url: &str) -> String {
    url.replace("http://", "https://")
}

fn texts(list: &[&str]) -> Vec<String> {
    list.iter().map(|text| (*text).to_string()).collect()
}

/// Starts a server and waits until its server log says that it serves clients.
fn start(harness: &Harness, member: &Member, program: Program, flags: &[String]) -> Server {
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let mut server = member.spawn(harness, program, &flags);
    eventually("clients are served", || {
        if let Some(status) = server.ended() {
            panic!("{program:?} ended ({status}):\n{}", server.log());
        }
        server.log().contains("serving client traffic").then_some(())
    });
    server
}

/// Runs either etcd's or Mainstay's etcdctl, as chosen by `client`. Returns whether it succeeded, and its stdout and
/// stderr combined.
fn ctl(
    harness: &Harness,
    client: Program,
    env: &[(&str, String)],
    flags: &[String],
    args: &[&str],
) -> (bool, String) {
    let mut command = match client {
        Program::Etcd(line) => Command::new(harness.etcd_program(line, "etcdctl")),
        Program::Mainstay(_) => {
            let mut command = Command::new(&harness.mainstay);
            command.arg("ctl");
            command
        }
    };
    command.envs(env.iter().map(|(name, value)| (*name, value.as_str())));
    let output = command.args(flags).args(args).output().expect("the client runs");
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.push_str(&String::from_utf8_lossy(&output.stderr));
    (output.status.success(), text)
}

fn endpoint(member: &Member) -> String {
    format!("--endpoints={}", secure(&member.endpoint()))
}

#[track_caller]
fn expect_success(harness: &Harness, member: &Member, client: Program, flags: &[String]) {
    let flags = [&[endpoint(member)], flags].concat();
    let (done, text) = ctl(harness, client, &[], &flags, &["put", "a", "b"]);
    assert!(done && text == "OK\n", "{client:?} {flags:?}: {text}");
    let (done, text) = ctl(harness, client, &[], &flags, &["get", "a"]);
    assert!(done && text == "a\nb\n", "{client:?} {flags:?}: {text}");
}

/// Runs a command that must fail, and returns its output.
#[track_caller]
fn expect_failure(harness: &Harness, member: &Member, client: Program, flags: &[String]) -> String {
    let flags = [
        &[endpoint(member)],
        flags,
        &texts(&["--command-timeout=1s", "--dial-timeout=1s"]),
    ]
    .concat();
    let (done, text) = ctl(harness, client, &[], &flags, &["get", "a"]);
    assert!(!done, "{client:?} {flags:?}: {text}");
    text
}

/// Checks which connections succeed, and which errors clients and servers report.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn clients_of_both_programs_connect_to_servers_of_both() {
    let harness = Harness::find();
    let unknown = "authentication handshake failed: tls: failed to verify certificate: x509: certificate signed by unknown authority";
    for server in [ETCD, MAINSTAY] {
        let member = Member::new("tls-both");
        let keys = keys(&member);
        let running = start(&harness, &member, server, &flags(&keys, &member));
        for client in [ETCD, MAINSTAY] {
            expect_success(&harness, &member, client, &keys.client("ca", "client"));
            let env = [
                ("ETCDCTL_CACERT", keys.path("ca.crt")),
                ("ETCDCTL_CERT", keys.path("client.crt")),
                ("ETCDCTL_KEY", keys.path("client.key")),
            ];
            let (done, text) = ctl(&harness, client, &env, &[endpoint(&member)], &["get", "a"]);
            assert!(done && text == "a\nb\n", "{client:?}: {text}");
            let skip = [
                keys.client("other", "client"),
                texts(&["--insecure-skip-tls-verify"]),
            ]
            .concat();
            expect_success(&harness, &member, client, &skip);
            let text = expect_failure(&harness, &member, client, &keys.client("other", "client"));
            // Our client fails at once, whereas etcd's retries until its deadline.
            assert!(
                text.contains(unknown) && text.contains("context deadline exceeded") == (client == ETCD),
                "{client:?} at {server:?}: {text}"
            );
            let text = expect_failure(&harness, &member, client, &keys.client("ca", ""));
            assert!(
                client == ETCD || text.contains("the server requires a client certificate"),
                "{server:?}: {text}"
            );
            expect_failure(&harness, &member, client, &keys.client("ca", "stranger"));
            let (done, text) = ctl(
                &harness,
                client,
                &[],
                &[
                    vec![endpoint(&member)],
                    texts(&["--cert=nowhere", "--key=nowhere"]),
                ]
                .concat(),
                &["get", "a"],
            );
            assert!(
                !done && text.contains("open nowhere: no such file or directory"),
                "{client:?}: {text}"
            );
            let half = [endpoint(&member), "--cert=x".into()];
            let (done, text) = ctl(&harness, client, &[], &half, &["get", "a"]);
            assert!(
                !done && text.contains("KeyFile and CertFile must both be present[key: , cert: x]"),
                "{client:?}: {text}"
            );
        }
        let log = running.log();
        for text in [
            "serving client traffic securely",
            "starting with client TLS",
            "starting with peer TLS",
            "remote error: tls: ",
            "tls: client didn't provide a certificate",
        ] {
            assert!(log.contains(text), "{server:?} did not say {text:?}:\n{log}");
        }
        running.stop(Stop::Term);
    }
}

/// The log lines about rejected connections, without the parts that differ from run to run.
fn rejections(server: &Server) -> Vec<String> {
    let mut found = Vec::new();
    for line in server
        .log()
        .lines()
        .filter(|line| line.contains("rejected connection on"))
    {
        let mut line: serde_json::Value = serde_json::from_str(line).expect("lines are JSON");
        let line = line.as_object_mut().expect("an object");
        let remote = line.remove("remote-addr").expect("a remote address");
        assert!(
            remote.as_str().is_some_and(|text| text.starts_with("127.0.0.1:")),
            "{remote}"
        );
        line.remove("ts");
        line.remove("caller");
        let text = serde_json::to_string(&line).expect("JSON");
        // Remove the time of the handshake from the error, because it differs between runs.
        found.push(match text.split_once("current time ") {
            Some((before, after)) => format!("{before}{}", after.get(20..).unwrap_or_default()),
            None => text,
        });
    }
    found.sort();
    found
}

/// Builds a TLS ClientHello by hand, because current TLS libraries can't offer the obsolete versions that we test.
fn client_hello(version: [u8; 2], suite: [u8; 2]) -> Vec<u8> {
    // Groups and signature algorithms that every server accepts, so that only the version or the cipher suite can be
    // wrong.
    let extensions: &[u8] = &[0, 10, 0, 4, 0, 2, 0, 23, 0, 13, 0, 4, 0, 2, 4, 3];
    let mut body = Vec::from(version);
    body.extend([7; 32]);
    body.extend([0, 0, 2]);
    body.extend(suite);
    body.extend([1, 0, 0, 16]);
    body.extend(extensions);
    let length = u8::try_from(body.len()).expect("it is short");
    let mut record = vec![22, 3, 1, 0, length + 4, 1, 0, 0, length];
    record.extend(body);
    record
}

/// Sends `words`, which must not be a complete TLS handshake, and returns the TLS alert that the server replies with,
/// if any.
fn send_bytes(port: u16, words: &[u8]) -> Option<[u8; 2]> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("connected");
    stream.write_all(words).expect("sent");
    stream.shutdown(std::net::Shutdown::Write).expect("shut");
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer);
    match answer[..] {
        [21, _, _, 0, 2, level, what] => Some([level, what]),
        _ => None,
    }
}

/// Connects with these certificates, sends a request, and disconnects.
fn connect(port: u16, keys: &Keys, ca: &str, pair: &str) {
    let file = |end: &str| match pair {
        "" => String::new(),
        pair => keys.path(&format!("{pair}.{end}")),
    };
    let info = tls::Info {
        cert_file: file("crt"),
        key_file: file("key"),
        trusted_ca_file: keys.path(&format!("{ca}.crt")),
        ..tls::Info::default()
    };
    let side = tls::ClientSide::new(&info, &["h2"]).expect("a client");
    let name = "localhost".try_into().expect("a name");
    let mut connection = tls::rustls::ClientConnection::new(side.config(), name).expect("a client");
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("connected");
    let mut stream = tls::rustls::Stream::new(&mut connection, &mut stream);
    // Ignore errors here, because the test checks the outcome in the server's log.
    let request = b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    let _ = stream.write_all(request).and_then(|()| stream.flush());
    let _ = stream.read(&mut [0; 1]);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn rejected_connections_are_logged_as_in_etcd() {
    let harness = Harness::find();
    let mut logs = Vec::new();
    for program in [ETCD, MAINSTAY] {
        let mut alerts = Vec::new();
        let member = Member::new("tls-reject");
        let keys = keys(&member);
        let server = start(&harness, &member, program, &flags(&keys, &member));
        let peer = member
            .peer()
            .rsplit_once(':')
            .expect("a port")
            .1
            .parse()
            .expect("a port");
        for port in [member.client_port(), peer] {
            for words in [
                &b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"[..],
                &[0x80, 3, 3, 0, 1],
                &[0x16, 3],
                &client_hello([3, 1], [0xc0, 0x13]),
                &client_hello([3, 2], [0xc0, 0x13]),
                &client_hello([3, 3], [0xc0, 0x12]),
            ] {
                alerts.push(send_bytes(port, words));
            }
            connect(port, &keys, "other", "client");
            connect(port, &keys, "ca", "");
            connect(port, &keys, "ca", "stranger");
            // Only the peer port checks the certificate against the remote address.
            connect(port, &keys, "ca", "elsewhere");
            connect(port, &keys, "ca", "expired");
        }
        // Expect one log line per rejected connection. The certificate `elsewhere` (valid only for other IP addresses)
        // is rejected by the peer port but not by the client port.
        let found = eventually("all log lines", || {
            let found = rejections(&server);
            (found.len() >= 21).then_some(found)
        });
        server.stop(Stop::Term);
        logs.push((found, alerts));
    }
    assert_eq!(logs[1], logs[0], "Mainstay and etcd");
}

/// Each TLS handshake must use the certificate files as they are at that moment. If the files have become invalid, the
/// server keeps using the last valid certificate.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn changed_certificates_are_used_without_a_restart() {
    let harness = Harness::find();
    let member = Member::new("tls-reload");
    let keys = keys(&member);
    let server = start(&harness, &member, MAINSTAY, &flags(&keys, &member));
    expect_success(&harness, &member, ETCD, &keys.client("ca", "client"));
    let copy = |from: &str, to: &str| fs::copy(keys.path(from), keys.path(to)).expect("copied");
    for end in ["crt", "key"] {
        copy(&format!("server.{end}"), &format!("kept.{end}"));
    }
    copy("stranger.crt", "server.crt");
    expect_success(&harness, &member, MAINSTAY, &keys.client("ca", "client"));
    let log = server.log();
    assert!(
        log.contains("failed to create peer certificate")
            && log.contains("tls: private key does not match public key"),
        "{log}"
    );
    copy("stranger.key", "server.key");
    expect_success(&harness, &member, ETCD, &keys.client("other", "client"));
    expect_failure(&harness, &member, MAINSTAY, &keys.client("ca", "client"));
    fs::remove_file(keys.path("server.key")).expect("removed");
    expect_success(&harness, &member, MAINSTAY, &keys.client("other", "client"));
    assert!(
        server.log().contains("failed to find peer cert files"),
        "{}",
        server.log()
    );
    for end in ["crt", "key"] {
        copy(&format!("kept.{end}"), &format!("server.{end}"));
    }
    expect_success(&harness, &member, ETCD, &keys.client("ca", "client"));
    copy("ca.crt", "kept-ca.crt");
    copy("other.crt", "ca.crt");
    expect_success(&harness, &member, ETCD, &keys.client("kept-ca", "stranger"));
    expect_failure(&harness, &member, ETCD, &keys.client("kept-ca", "client"));
    server.stop(Stop::Term);
}

/// The member must close connections that never finish their TLS handshake (CVE-2026-73500).
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn unfinished_handshakes_time_out_without_blocking_clients() {
    let harness = Harness::find();
    let member = Member::new("tls-slow");
    let keys = keys(&member);
    let server = start(&harness, &member, MAINSTAY, &flags(&keys, &member));
    let mut slow: Vec<TcpStream> = (0..100)
        .map(|at| {
            let mut stream = TcpStream::connect(("127.0.0.1", member.client_port())).expect("connected");
            // Each connection stalls at a different point: before sending anything, within the TLS record header, or
            // before the end of the record.
            let said: [&[u8]; 3] = [b"", &[22, 3], &[22, 3, 1, 2, 0, 1, 0]];
            stream.write_all(said[at % 3]).expect("sent");
            stream
        })
        .collect();
    expect_success(&harness, &member, ETCD, &keys.client("ca", "client"));
    for stream in &mut slow {
        stream
            .set_read_timeout(Some(Duration::from_secs(60)))
            .expect("a limit for a broken server");
        let read = stream.read_to_end(&mut Vec::new());
        assert!(
            read.as_ref()
                .err()
                .is_none_or(|error| error.kind() == std::io::ErrorKind::ConnectionReset),
            "{read:?}"
        );
    }
    eventually("the log gives the reason", || {
        server.log().contains("i/o timeout").then_some(())
    });
    expect_success(&harness, &member, ETCD, &keys.client("ca", "client"));
    server.stop(Stop::Term);
}

/// etcd and Mainstay must each reuse the self-signed certificates that the other generated in the data directory.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn generated_certificates_are_reused() {
    let harness = Harness::find();
    for order in [
        [ETCD, MAINSTAY, MAINSTAY, ETCD],
        [MAINSTAY, ETCD, MAINSTAY, MAINSTAY],
    ] {
        let member = Member::new("tls-auto");
        // Listen for clients on the same address both with and without TLS.
        let (client, peer) = (member.endpoint(), secure(&member.peer()));
        let flags = [
            format!("--listen-client-urls={},{client}", secure(&client)),
            format!("--advertise-client-urls={}", secure(&client)),
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
            format!("--initial-cluster=default={peer}"),
            "--auto-tls".into(),
            "--peer-auto-tls".into(),
            "--self-signed-cert-validity=3".into(),
        ];
        let cert = member.data().join("fixtures/client/cert.pem");
        let mut first = None;
        for program in order {
            let server = start(&harness, &member, program, &flags);
            let log = server.log();
            let made = log.matches("automatically generate certificates").count();
            assert_eq!(made, if first.is_none() { 2 } else { 0 }, "{program:?}:\n{log}");
            let now = fs::read(&cert).expect("a certificate");
            assert_eq!(first.get_or_insert(now.clone()), &now, "{program:?}");
            for client in [ETCD, MAINSTAY] {
                expect_success(
                    &harness,
                    &member,
                    client,
                    &[format!("--cacert={}", cert.display())],
                );
                expect_success(&harness, &member, client, &texts(&["--insecure-skip-tls-verify"]));
                let plain = [format!("--endpoints={}", member.endpoint())];
                let (done, text) = ctl(&harness, client, &[], &plain, &["get", "a"]);
                assert!(done && text == "a\nb\n", "{program:?} {client:?}: {text}");
            }
            server.stop(Stop::Term);
        }
        let mode = fs::metadata(member.data().join("fixtures/client/key.pem")).expect("a key");
        assert_eq!(
            std::os::unix::fs::PermissionsExt::mode(&mode.permissions()) & 0o777,
            0o600
        );
    }
}

/// Tests Unix socket URLs with TLS (`unixs://`) and without it (`unix://`).
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn unix_sockets_support_tls() {
    let harness = Harness::find();
    for program in [ETCD, MAINSTAY] {
        let member = Member::new("tls-unix");
        let keys = keys(&member);
        // Clients use the socket's file name as the host name, so it must match the certificate.
        let (secure, plain) = (member.dir.join("localhost"), member.dir.join("plain"));
        let urls = format!("unixs://{},unix://{}", secure.display(), plain.display());
        let mut flags = flags(&keys, &member);
        flags.push(format!("--listen-client-urls={urls}"));
        flags.push(format!("--advertise-client-urls={urls}"));
        let server = start(&harness, &member, program, &flags);
        for client in [ETCD, MAINSTAY] {
            let get = |endpoint: String, flags: &[String]| {
                let flags = [&[format!("--endpoints={endpoint}")], flags].concat();
                ctl(&harness, client, &[], &flags, &["get", "a"])
            };
            let (done, text) = get(
                format!("unixs://{}", secure.display()),
                &keys.client("ca", "client"),
            );
            assert!(done, "{program:?} {client:?}: {text}");
            let (done, text) = get(format!("unix://{}", plain.display()), &[]);
            assert!(done, "{program:?} {client:?}: {text}");
            let (done, text) = get(
                format!("unixs://{}", plain.display()),
                &keys.client("ca", "client"),
            );
            assert!(!done, "{program:?} {client:?}: {text}");
        }
        server.stop(Stop::Term);
    }
}

/// Both programs report the same error for contradictory settings.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn contradictory_tls_settings_are_refused_as_in_etcd() {
    let harness = Harness::find();
    let member = Member::new("tls-settings");
    let keys = keys(&member);
    let client = secure(&member.endpoint());
    let https = [
        format!("--listen-client-urls={client}"),
        format!("--advertise-client-urls={client}"),
    ];
    let file = |flag: &str, name: &str| format!("--{flag}={}", keys.path(name));
    let pair = [file("cert-file", "server.crt"), file("key-file", "server.key")];
    let peer = secure(&member.peer());
    for (flags, text) in [
        (
            https.to_vec(),
            "TLS key/cert (--cert-file, --key-file) must be provided for client url",
        ),
        (
            vec![format!("--listen-peer-urls={peer}")],
            "KeyFile and CertFile are not presented",
        ),
        (
            vec![format!("--listen-metrics-urls=https://127.0.0.1:{}", free_port())],
            "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url",
        ),
        (
            [&https[..], &[file("cert-file", "server.crt")]].concat(),
            "KeyFile and CertFile must both be present[key: , cert: ",
        ),
        (
            [
                &https[..],
                &[file("cert-file", "server.crt"), file("key-file", "client.key")],
            ]
            .concat(),
            "tls: private key does not match public key",
        ),
        (
            [
                &https[..],
                &pair,
                &[format!("--listen-client-http-urls={client}")],
            ]
            .concat(),
            "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url",
        ),
        (
            [&https[..], &pair, &[file("trusted-ca-file", "nowhere.crt")]].concat(),
            "nowhere.crt: no such file or directory",
        ),
        (
            [&https[..], &pair, &[file("client-cert-file", "client.crt")]].concat(),
            "ClientKeyFile and ClientCertFile must both be present or both absent: key: , cert: ",
        ),
        (
            texts(&["--cipher-suites=TLS_RSA_WITH_AES_128_CBC_SHA,NONSENSE"]),
            "unexpected TLS cipher suite \\\"NONSENSE\\\"",
        ),
        (
            texts(&["--tls-min-version=TLS1.0"]),
            "unexpected TLS version \\\"TLS1.0\\\" (must be one of: TLS1.2, TLS1.3)",
        ),
        (
            texts(&["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"]),
            "min version (TLS1.3) is greater than max version (TLS1.2)",
        ),
        (
            texts(&[
                "--tls-min-version=TLS1.3",
                "--cipher-suites=TLS_AES_128_GCM_SHA256",
            ]),
            "cipher suites cannot be configured when only TLS1.3 is enabled",
        ),
        (
            [
                &https[..],
                &texts(&["--auto-tls", "--self-signed-cert-validity=0"]),
            ]
            .concat(),
            "selfSignedCertValidity is invalid,it should be greater than 0",
        ),
    ] {
        for program in [ETCD, MAINSTAY] {
            let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
            let mut server = member.spawn(&harness, program, &flags);
            assert!(!server.wait().success(), "{program:?} {flags:?}");
            let log = server.log();
            assert!(
                log.contains(text),
                "{program:?} {flags:?} ended without {text:?}:\n{log}"
            );
            drop(server);
            let _ = fs::remove_dir_all(member.data());
        }
    }
}

/// `etcd gateway` does not decrypt connections. It skips members that are down.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn the_gateway_forwards_tls_connections() {
    let harness = Harness::find();
    let member = Member::new("tls-gateway");
    let keys = keys(&member);
    let server = start(&harness, &member, MAINSTAY, &flags(&keys, &member));
    for program in [ETCD, MAINSTAY] {
        let (listen, dead) = (free_port(), free_port());
        let mut command = match program {
            ETCD => Command::new(harness.etcd_program("3.7", "etcd")),
            _ => Command::new(&harness.mainstay),
        };
        let log = member.dir.join("gateway.log");
        let file = fs::File::create(&log).expect("a log file");
        let mut gateway = command
            .args(["gateway", "start", "--retry-delay=1s"])
            .arg(format!("--listen-addr=127.0.0.1:{listen}"))
            .arg(format!(
                "--endpoints=https://127.0.0.1:{dead},127.0.0.1:{}",
                member.client_port()
            ))
            .stderr(file)
            .spawn()
            .expect("the gateway runs");
        let read = || fs::read_to_string(&log).unwrap_or_default();
        let says = |text: &str| eventually(text, || read().contains(text).then_some(()));
        says("ready to proxy client requests");
        for client in [ETCD, MAINSTAY] {
            let flags = [
                vec![format!("--endpoints=https://127.0.0.1:{listen}")],
                keys.client("ca", "client"),
            ]
            .concat();
            for _ in 0..2 {
                let (done, text) = ctl(&harness, client, &[], &flags, &["put", "a", "b"]);
                assert!(done && text == "OK\n", "{program:?} {client:?}: {text}");
            }
        }
        says("deactivated endpoint");
        says("failed to activate endpoint (stay inactive for another interval)");
        let listener = std::net::TcpListener::bind(("127.0.0.1", dead)).expect("the port is free");
        says("\"activated\"");
        drop(listener);
        gateway.kill().expect("killed");
        gateway.wait().expect("ended");
    }
    server.stop(Stop::Term);
    for (args, text) in [
        (
            &["gateway", "start", "--endpoints=nowhere"][..],
            "error parsing endpoint \"nowhere\"",
        ),
        (
            &[
                "gateway",
                "start",
                "--listen-addr=127.0.0.1:1",
                "--endpoints=127.0.0.1:1",
            ],
            "should not resolve to the gateway listen addr (127.0.0.1:1)",
        ),
    ] {
        for program in [harness.etcd_program("3.7", "etcd"), harness.mainstay.clone()] {
            let output = Command::new(&program).args(args).output().expect("it runs");
            let out = String::from_utf8_lossy(&output.stdout);
            assert!(
                output.status.code() == Some(1) && out.contains(text),
                "{program:?} {args:?}: {out}"
            );
        }
    }
}
