//! Runs h2spec, the conformance suite for HTTP/2 servers, against a member.

use conformance::keys::Keys;
use conformance::{Harness, Member, Program, Stop, free_port, run};

#[test]
#[ignore = "needs h2spec: run `cargo xtask interop`"]
fn a_member_passes_all_of_h2spec_with_and_without_tls() {
    let harness = Harness::find();
    let member = Member::new("h2spec");
    let keys = Keys::new(&member.dir);
    keys.pair("member", &keys.authority("ca"), "");
    let secure_port = free_port();
    let mut flags = keys.server("", "", "member");
    flags.push(format!(
        "--listen-client-urls={},https://127.0.0.1:{secure_port}",
        member.endpoint()
    ));
    // One test case exceeds the stream limit, which would take a long time with the default limit.
    flags.push("--max-concurrent-streams=200".to_owned());
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let server = member.start(&harness, Program::Mainstay("3.7"), &flags);
    for (port, tls) in [
        (member.client_port(), &[][..]),
        (secure_port, &["--tls", "--insecure"]),
    ] {
        let port = format!("--port={port}");
        // The flow-control cases need a path whose response has a body.
        let args = [
            &[port.as_str(), "--path=/version", "--strict", "--timeout=20"],
            tls,
        ]
        .concat();
        let (_, report) = run(&harness.peers.join("h2spec"), &args);
        let failures = report
            .split_once("Failures:")
            .map_or(&*report, |(_, failures)| failures);
        assert!(
            report.contains("146 passed, 0 skipped, 0 failed"),
            "{tls:?}: {failures}"
        );
    }
    server.stop(Stop::Term);
}
