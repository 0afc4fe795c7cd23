//! Tests how members handle revoked or unacceptable certificates, and cross-site requests that another website makes
//! through a user's browser.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use conformance::cluster::Cluster;
use conformance::keys::{Authority, Keys};
use conformance::{Harness, Member, Program, Stop, eventually, free_port, run};
use rcgen::{
    CertificateRevocationListParams, ExtendedKeyUsagePurpose, KeyIdMethod, RevokedCertParams, date_time_ymd,
};

/// Writes the file `crl` with one revoked certificate.
fn revoke(keys: &Keys, ca: &Authority, serial: u64) {
    let list = CertificateRevocationListParams {
        this_update: date_time_ymd(2020, 1, 1),
        next_update: date_time_ymd(2099, 1, 1),
        crl_number: serial.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    fs::write(keys.path("crl"), list.signed_by(ca).expect("a list").der()).expect("written");
}

#[test]
fn a_member_is_cut_off_when_its_peer_certificate_is_revoked() {
    let harness = Harness::find();
    let mut cluster = Cluster::new(&harness, "revoked-peer", &[Program::Mainstay("3.7"); 2], &[]);
    cluster.scheme = "https";
    let keys = Keys::new(&cluster.members[0].dir);
    let ca = keys.authority("ca");
    revoke(&keys, &ca, 6);
    for (at, name) in ["strict", "revoked"].into_iter().enumerate() {
        keys.pair_with(name, &ca, |params| {
            params.serial_number = Some((at as u64 + 10).into())
        });
        let mut flags = keys.server("peer-", "ca", name);
        // Give the revocation list to member 0 only. Since its peers know nothing of the revocation, member 0 has to
        // close both its outgoing and its incoming connections itself.
        flags.extend((at == 0).then(|| format!("--peer-crl-file={}", keys.path("crl"))));
        cluster.spawn(at, &flags.iter().map(String::as_str).collect::<Vec<_>>());
    }
    cluster.wait(0);
    revoke(&keys, &ca, 11);
    eventually("neither member has a connection to the other", || {
        let is_active = |line: &str| line.starts_with("etcd_network_active_peers{") && !line.ends_with(" 0");
        let is_alone = |member: &Member| !member.metrics().lines().any(is_active) && !member.healthy();
        cluster.members.iter().all(is_alone).then_some(())
    });
}

#[test]
fn a_watch_ends_when_its_certificate_is_revoked() {
    let (harness, member) = (Harness::find(), Member::new("revoked-watch"));
    let keys = Keys::new(&member.dir);
    let ca = keys.authority("ca");
    keys.pair("member", &ca, "");
    keys.pair_with("watcher", &ca, |params| params.serial_number = Some(7.into()));
    revoke(&keys, &ca, 6);
    let secure = format!("https://127.0.0.1:{}", free_port());
    let mut flags = keys.server("", "ca", "member");
    flags.push(format!("--listen-client-urls={},{secure}", member.endpoint()));
    flags.push(format!("--client-crl-file={}", keys.path("crl")));
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let server = member.start(&harness, Program::Mainstay("3.7"), &flags);
    let mut watcher = Command::new(&harness.mainstay)
        .args(["ctl", "--endpoints", &secure])
        .args(keys.client("ca", "watcher"))
        .args(["watch", "a"])
        .stderr(Stdio::null())
        .spawn()
        .expect("the client starts");
    let has_watchers = |count| (member.metric("etcd_debugging_mvcc_watcher_total") == count).then_some(());
    eventually("the watch begins", || has_watchers(1));
    revoke(&keys, &ca, 7);
    eventually("the watch ends", || has_watchers(0));
    let _ = watcher.kill();
    watcher.wait().expect("the client ends");
    server.stop(Stop::Term);
}

#[test]
fn peer_urls_refuse_requests_of_websites() {
    let (harness, member) = (Harness::find(), Member::new("peer-origin"));
    let server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    let mut socket = TcpStream::connect(member.peer().trim_start_matches("http://")).expect("connected");
    let request = b"GET /members HTTP/1.1\r\nHost: a\r\nOrigin: null\r\n\r\n";
    socket.write_all(request).expect("sent");
    let mut status = [0; 12];
    socket.read_exact(&mut status).expect("a response");
    assert_eq!(&status, b"HTTP/1.1 403");
    server.stop(Stop::Term);
}

#[test]
fn preflight_verifies_the_peer_certificate_in_both_roles() {
    let (harness, member) = (Harness::find(), Member::new("preflight-roles"));
    let keys = Keys::new(&member.dir);
    let ca = keys.authority("ca");
    keys.pair("good", &ca, "");
    keys.pair("stranger", &keys.authority("other"), "");
    keys.pair_with("server-only", &ca, |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]
    });
    for (pair, role) in [
        ("good", None),
        ("stranger", Some("server")),
        ("server-only", Some("client")),
    ] {
        let mut flags = keys.server("peer-", "ca", pair);
        flags.push(format!("--data-dir={}", member.data().display()));
        let mut args = vec!["doctor", "--preflight", "--"];
        args.extend(flags.iter().map(String::as_str));
        let (_, report) = run(&harness.mainstay, &args);
        let words = report.split_whitespace().collect::<Vec<_>>().join(" ");
        let refused = words.split_once("refuse it as the certificate of a ");
        assert_eq!(
            refused.and_then(|(_, rest)| rest.split('.').next()),
            role,
            "{report}"
        );
    }
}

#[test]
fn preflight_names_what_the_client_port_would_refuse() {
    let (harness, member) = (Harness::find(), Member::new("preflight-clients"));
    let keys = Keys::new(&member.dir);
    let ca = keys.authority("ca");
    keys.pair("good", &ca, "");
    keys.pair("public", &keys.authority("other"), "");
    // Go accepts a critical inhibitAnyPolicy extension, and we don't.
    keys.pair_with("unusual", &ca, |params| {
        let mut extension = rcgen::CustomExtension::from_oid_content(&[2, 5, 29, 54], vec![2, 1, 0]);
        extension.set_criticality(true);
        params.custom_extensions.push(extension);
    });
    fs::write(
        keys.path("short.crt"),
        include_str!("../../../net/tls/tests/golden/openssl-rsa-1024.crt"),
    )
    .expect("written");
    for (ca, own, of_client, expected) in [
        ("ca", "good", "good", None),
        ("ca", "public", "good", None),
        ("ca", "unusual", "good", Some("as the certificate of a server")),
        ("ca", "good", "unusual", Some("as the certificate of a client")),
        ("short", "good", "", Some("less than 2,048 bits")),
    ] {
        // An unusable WAL directory makes `doctor` skip its slow disk test.
        let end = ["--", "--wal-dir=/proc/wal"].map(String::from).into();
        let flags = [keys.client(ca, of_client), end, keys.server("", ca, own)].concat();
        let args = ["doctor", "--preflight"]
            .into_iter()
            .chain(flags.iter().map(String::as_str));
        let (_, report) = run(&harness.mainstay, &args.collect::<Vec<_>>());
        let finding = report.lines().find(|line| line.ends_with("[certificate-file]"));
        let is_right = expected.map_or(finding.is_none(), |words| {
            finding.is_some_and(|line| line.contains(words))
        });
        assert!(
            is_right && report.contains("checks found nothing"),
            "{ca} {own} {of_client}: {report}"
        );
    }
}
