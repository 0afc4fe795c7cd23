//! `--root-password-file`, which turns authentication on before the first client is served.

use std::io::{Read, Write};
use std::net::TcpStream;

use conformance::cluster::Cluster;
use conformance::{Harness, Stop, eventually};

const DIFFERS: &str = "differs from --root-password-file";

/// Writes a password file, and returns the flag that names it.
fn flag(cluster: &Cluster<'_>, content: &str) -> String {
    let path = cluster.members[0].dir.join("password");
    std::fs::write(&path, content).expect("a password file");
    format!("--root-password-file={}", path.display())
}

#[test]
fn members_that_start_together_serve_no_client_before_authentication_is_on() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "root-password", 3);
    let flag = flag(&cluster, "first line\nsecond line\n");
    // Each request is sent before there is a quorum, so it is the first that its member sees.
    let mut early = Vec::new();
    for at in cluster.all() {
        cluster.spawn(at, &[&flag, "--bcrypt-cost=4"]);
        let address = cluster.endpoint(at).replace("http://", "");
        let mut socket = eventually("a listener", || TcpStream::connect(&address).ok());
        let request = "POST /v3/kv/put HTTP/1.0\r\nContent-Length: 14\r\n\r\n{\"key\":\"YQ==\"}";
        socket.write_all(request.as_bytes()).expect("a sent request");
        early.push(socket);
    }
    for (at, mut socket) in early.into_iter().enumerate() {
        cluster.wait(at);
        let mut response = String::new();
        socket.read_to_string(&mut response).expect("a response");
        assert!(response.contains("user name is empty"), "{response}");
    }
    let roles = cluster.ctl(0, &["--user=root:first line", "role", "list"]);
    assert_eq!(roles, "root\n");
    for at in cluster.all() {
        let log = cluster.server(at).log();
        assert!(!log.contains("first line") && !log.contains(DIFFERS), "{log}");
    }
}

#[test]
fn an_unfinished_set_up_is_completed_and_an_existing_password_is_kept() {
    let harness = Harness::find();
    let steps: [&[&str]; 4] = [
        &["user", "add", "root:old"],
        &["role", "add", "root"],
        &["user", "grant-role", "root", "root"],
        &["auth", "enable"],
    ];
    for done in 1..=steps.len() {
        let mut cluster = Cluster::own(&harness, "root-password-kept", 1);
        cluster.flags.push("--bcrypt-cost=4".to_owned());
        cluster.start_all();
        for step in &steps[..done] {
            cluster.ctl(0, step);
        }
        cluster.flags.push(flag(&cluster, "new"));
        cluster.restart(0, Stop::Kill);
        cluster.ctl(0, &["--user=root:old", "put", "a", "b"]);
        for user in ["--user=", "--user=root:new"] {
            let (succeeded, output) = cluster.try_ctl(0, &[user, "get", "a"], "");
            assert!(!succeeded, "after {done} steps, {user}: {output}");
        }
        eventually("a warning", || cluster.server(0).log().find(DIFFERS));
    }
}

#[test]
fn the_member_exits_rather_than_lock_the_operator_out() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "root-password-refused", 1);
    cluster.start_all();
    cluster.ctl(0, &["user", "add", "root", "--no-password"]);
    cluster.stop(0, Stop::Kill);
    for (content, expected) in [
        ("\n", "must be a password of 1 to 72 bytes"),
        (&"x".repeat(73), "must be a password of 1 to 72 bytes"),
        ("secret", "would lock you out"),
    ] {
        cluster.spawn(0, &[&flag(&cluster, content)]);
        assert!(!cluster.server(0).wait().success());
        let log = cluster.server(0).log();
        assert!(log.contains(expected), "{log}");
    }
    cluster.start_all();
    cluster.ctl(0, &["user", "delete", "root"]);
}
