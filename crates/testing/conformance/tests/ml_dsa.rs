//! Tests the post-quantum (ML-DSA) certificates that kubeadm 1.38 can issue.
//!
//! The files in `golden` come from `kubeadm init phase certs etcd-ca` and `etcd-peer`, with each `encryptionAlgorithm`
//! and a validity of 100 years. Their keys are in PKCS #8, and hold only the seed. A peer certificate is valid for
//! servers and for clients, so we use it in every role.

use std::path::Path;

use conformance::cluster::Cluster;
use conformance::keys::Keys;
use conformance::{Harness, Program, copy, eventually};

use crate::journal_kubernetes::ApiServer;

const ALGORITHMS: [&str; 3] = ["ml-dsa-44", "ml-dsa-65", "ml-dsa-87"];

/// Makes both ports of a cluster present and require certificates with this algorithm.
fn enable_tls(cluster: &mut Cluster<'_>, algorithm: &str) -> Keys {
    let keys = Keys::new(&cluster.members[0].dir);
    let golden = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../testing/conformance/tests/golden/."
    );
    copy(Path::new(golden), Path::new(&keys.path("")));
    let ca = format!("{algorithm}-ca");
    cluster.flags.extend(keys.server("", &ca, algorithm));
    cluster.flags.extend(keys.server("peer-", &ca, algorithm));
    (cluster.scheme, cluster.client_scheme) = ("https", "https");
    cluster.client_flags = keys.client(&ca, algorithm);
    keys
}

#[test]
fn both_ports_work_and_doctor_says_that_etcd_cannot_take_over() {
    let harness = Harness::find();
    for (algorithm, foreign) in ALGORITHMS.into_iter().zip(ALGORITHMS.into_iter().cycle().skip(1)) {
        // With two members, every write needs the peer port.
        let mut cluster = Cluster::own(&harness, algorithm, 2);
        let keys = enable_tls(&mut cluster, algorithm);
        cluster.start_all();
        cluster.ctl_until_success(0, &["put", "key", algorithm]);
        assert!(cluster.ctl_until_success(1, &["get", "key"]).contains(algorithm));

        let report = eventually("doctor reports the algorithm", || {
            let (_, report) = cluster.try_ctl(0, &["doctor", "--window=0s"], "");
            report.contains("[certificate-algorithm]").then_some(report)
        });
        for flag in ["--cert-file", "--trusted-ca-file", "--peer-cert-file"] {
            assert!(report.contains(flag), "{report}");
        }
        assert!(!report.contains("[certificate-file]"), "{report}");

        // All of kubeadm's CAs have the same name, so only the signature tells them apart.
        cluster.client_flags = keys.client(&format!("{algorithm}-ca"), foreign);
        eventually("the member rejects a certificate of another CA", || {
            let (is_served, output) = cluster.try_ctl(0, &["get", "key", "--command-timeout=1s"], "");
            assert!(!is_served, "{output}");
            cluster
                .server(0)
                .log()
                .contains("signed by unknown authority")
                .then_some(())
        });
    }
}

#[test]
#[ignore = "needs kube-apiserver, curl and openssl"]
fn an_api_server_connects() {
    let harness = Harness::find();
    for algorithm in ALGORITHMS {
        let mut cluster = Cluster::own(&harness, "ml-dsa-kubernetes", 1);
        let pair = enable_tls(&mut cluster, algorithm).path(algorithm);
        cluster.start_all();
        let _api = ApiServer::start_with(
            &cluster.members[0].dir,
            &cluster.endpoint(0),
            &[
                &format!("--etcd-cafile={pair}-ca.crt"),
                &format!("--etcd-certfile={pair}.crt"),
                &format!("--etcd-keyfile={pair}.key"),
            ],
        );
        let roles = cluster.ctl(0, &["get", "/registry/clusterroles/", "--prefix", "--keys-only"]);
        assert!(roles.contains("cluster-admin"), "{roles}");
    }
}

/// etcd's own releases are built with Go 1.26. Once they use a newer Go, update docs/guides/tls.md and `doctor`'s check
/// `certificate-algorithm`.
#[test]
#[ignore = "needs an etcd built with Go 1.26: run `cargo xtask verify tests/black-box`"]
fn an_etcd_that_is_built_with_an_old_go_refuses_to_start() {
    let harness = Harness::find();
    for algorithm in ALGORITHMS {
        let mut cluster = Cluster::new(&harness, "ml-dsa-old-go", &[Program::Etcd("3.7-go1.26")], &[]);
        enable_tls(&mut cluster, algorithm);
        cluster.spawn(0, &[]);
        assert!(!cluster.server(0).wait().success());
        let log = cluster.server(0).log();
        assert!(log.contains("failed to parse private key"), "{log}");
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn an_etcd_that_is_built_with_a_new_go_can_be_a_peer() {
    let harness = Harness::find();
    for algorithm in ALGORITHMS {
        let programs = [Program::Etcd("3.7"), Program::Mainstay("3.7")];
        let mut cluster = Cluster::new(&harness, "ml-dsa-etcd", &programs, &[]);
        enable_tls(&mut cluster, algorithm);
        cluster.start_all();
        cluster.ctl_until_success(0, &["put", "key", algorithm]);
        assert!(cluster.ctl_until_success(1, &["get", "key"]).contains(algorithm));
    }
}
