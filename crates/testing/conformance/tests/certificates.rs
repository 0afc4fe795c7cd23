//! Certificates that are revoked or refused, and requests that other websites send through a browser.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use conformance::keys::Keys;
use conformance::{Harness, Member, Program, Stop, eventually, free_port, run};
use rcgen::{
    CertificateRevocationListParams, ExtendedKeyUsagePurpose, KeyIdMethod, RevokedCertParams, date_time_ymd,
};

#[test]
fn a_watch_ends_when_its_certificate_is_revoked() {
    let (harness, member) = (Harness::find(), Member::new("revoked-watch"));
    let keys = Keys::new(&member.dir);
    let ca = keys.authority("ca");
    keys.pair("member", &ca, "");
    keys.pair_with("watcher", &ca, |params| params.serial_number = Some(7.into()));
    let revoke = |serial: u64| {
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
        fs::write(keys.path("crl"), list.signed_by(&ca).expect("a list").der()).expect("written");
    };
    revoke(6);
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
    revoke(7);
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
