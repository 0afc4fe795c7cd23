//! Tests peer TLS in clusters that mix Mainstay and etcd. It covers certificates from a shared CA, self-signed
//! certificates, and a member whose certificate the others reject.

use conformance::cluster::Cluster;
use conformance::keys::Keys;
use conformance::{Harness, Program, Stop, eventually};

const MIXED: [Program; 3] = [
    Program::Etcd("3.7"),
    Program::Mainstay("3.7"),
    Program::Mainstay("3.7"),
];

/// Creates a CA and a certificate signed by it, and returns the member flags that use them for peer TLS.
fn peer_flags(cluster: &Cluster<'_>, name: &str) -> Vec<String> {
    let (keys, pair) = (Keys::new(&cluster.members[0].dir), format!("{name}-pair"));
    keys.pair(&pair, &keys.authority(name), "");
    keys.server("peer-", name, &pair)
}

/// Writes through each member, and compares their stores.
fn check_writes(cluster: &Cluster<'_>) {
    for at in 0..cluster.members.len() {
        cluster.put(at, &format!("through-{at}"));
    }
    cluster.agree(&[0, 1, 2]);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn members_accept_only_certificates_of_their_authority() {
    let harness = Harness::find();
    let mut cluster = Cluster::new(&harness, "peer-tls", &MIXED, &[]);
    cluster.scheme = "https";
    cluster.flags = peer_flags(&cluster, "good");
    cluster.start_all();
    check_writes(&cluster);
    for at in 0..3 {
        cluster.make_leader(at);
        cluster.put(at, &format!("led-{at}"));
    }
    // Both programs reject a member with a certificate of another authority.
    cluster.stop(2, Stop::Kill);
    let others = peer_flags(&cluster, "other");
    let others: Vec<&str> = others.iter().map(String::as_str).collect();
    cluster.spawn(2, &others);
    eventually("both members reject it", || {
        let rejects = |at: usize| cluster.server(at).log().contains("rejected connection");
        [0, 1].into_iter().all(rejects).then_some(())
    });
    cluster.put(0, "without the member");
    assert!(!cluster.members[2].healthy());
    cluster.restart(2, Stop::Kill);
    check_writes(&cluster);
    cluster.end();
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn members_with_self_signed_certificates_form_a_cluster() {
    let harness = Harness::find();
    let mut cluster = Cluster::new(&harness, "peer-auto-tls", &MIXED, &["--peer-auto-tls"]);
    cluster.scheme = "https";
    cluster.start_all();
    check_writes(&cluster);
    cluster.restart(1, Stop::Term);
    cluster.make_leader(1);
    check_writes(&cluster);
    cluster.end();
}
