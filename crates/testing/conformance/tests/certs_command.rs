//! `mainstay certs`: clusters that run on the certificates and the settings that it prints, and renewals while they
//! run.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use conformance::cluster::Cluster;
use conformance::{Harness, Member, Stop, eventually, run};
use serde_json::Value;

/// Runs `mainstay certs` with the words of `line`, and returns its output.
fn certs(harness: &Harness, dir: &Path, line: &str) -> String {
    let dir = format!("--dir={}", dir.display());
    let args: Vec<&str> = ["certs", &dir].into_iter().chain(line.split(' ')).collect();
    let (is_done, text) = run(&harness.mainstay, &args);
    assert!(is_done, "{line}: {text}");
    text
}

/// Turns the printed variables that start with `prefix` into flags.
fn flags(printed: &str, prefix: &str) -> Vec<String> {
    let settings = printed
        .lines()
        .filter_map(|line| line.trim().strip_prefix(prefix)?.split_once('='));
    settings
        .map(|(name, value)| format!("--{}={value}", name.to_lowercase().replace('_', "-")))
        .collect()
}

/// Creates certificates, and starts the cluster with the printed settings. Returns the CA's directory.
fn start(cluster: &mut Cluster<'_>, more: &str) -> PathBuf {
    let dir = cluster.members[0].dir.join("certs");
    let members = cluster
        .initial(&cluster.all())
        .replace("--initial-cluster", "--member");
    let printed = certs(cluster.harness, &dir, &format!("create {members} --days=5"));
    (cluster.scheme, cluster.client_scheme) = ("https", "https");
    cluster.client_flags = flags(&printed, "export ETCDCTL_");
    for at in cluster.all() {
        spawn(cluster, &dir, at, more);
    }
    for at in cluster.all() {
        // The harness's readiness check needs plain HTTP, so we wait for a write instead.
        cluster.ctl_until_success(at, &["put", "started", "yes"]);
    }
    dir
}

fn spawn(cluster: &mut Cluster<'_>, dir: &Path, at: usize, more: &str) {
    let printed = certs(cluster.harness, dir, &format!("add --member=m{at}=127.0.0.1"));
    let printed = printed.replace("/etc/etcd", &format!("{}/m{at}", dir.display()));
    let mut own = flags(&printed, "ETCD_");
    own.push(format!("--listen-client-urls={}", cluster.endpoint(at)));
    own.extend(more.split_whitespace().map(String::from));
    cluster.spawn(at, &own.iter().map(String::as_str).collect::<Vec<_>>());
}

#[test]
fn a_running_cluster_picks_up_renewed_certificates_and_doctor_names_the_command() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "certs-renew", 2);
    let dir = start(&mut cluster, "--heartbeat-interval=20 --election-timeout=200");
    let report = eventually("doctor reports the expiry", || {
        let (_, report) = cluster.try_ctl(0, &["doctor", "-w=json", "--window=0s"], "");
        report.contains("(--peer-cert-file)").then_some(report)
    });
    assert!(report.contains("mainstay certs renew"), "{report}");
    assert!(!report.contains("kubeadm certs"), "{report}");

    let old_ca = dir.join("old.crt");
    fs::copy(dir.join("ca.crt"), &old_ca).expect("the CA exists");
    let renewed: Value =
        serde_json::from_str(&certs(&harness, &dir, "renew --ca --days=90 -w json")).expect("JSON");
    let member = &renewed["certificates"][1];
    assert_eq!(
        (&member["name"], &member["change"]),
        (&"m0".into(), &"renewed".into())
    );
    assert_eq!(member["days_left"], 90);

    // A client that still has the old CA certificate keeps working.
    cluster.client_flags[0] = format!("--cacert={}", old_ca.display());
    cluster.ctl_until_success(1, &["put", "renewed", "yes"]);

    // Only the next renewal adds this host name, so the handshake succeeds only if the member has reloaded.
    let ca = old_ca.display().to_string();
    assert!(!is_served_as(&cluster, &ca, "new.example.com"));
    certs(&harness, &dir, "renew m0=new.example.com");
    assert!(is_served_as(&cluster, &ca, "new.example.com"));

    // A restart makes the peers shake hands again.
    cluster.stop(1, Stop::Kill);
    spawn(
        &mut cluster,
        &dir,
        1,
        "--heartbeat-interval=20 --election-timeout=200",
    );
    cluster.ctl_until_success(1, &["put", "restarted", "yes"]);
}

/// Whether the first member's client port presents a trusted certificate for `host`.
fn is_served_as(cluster: &Cluster<'_>, ca: &str, host: &str) -> bool {
    let info = tls::Info {
        trusted_ca_file: ca.to_owned(),
        ..tls::Info::default()
    };
    let config = tls::ClientSide::new(&info, &[])
        .expect("the CA is valid")
        .config();
    let name = host.to_owned().try_into().expect("a host name");
    let mut client = tls::rustls::ClientConnection::new(config, name).expect("a TLS client");
    let port = cluster.members[0].client_port();
    let mut socket = std::net::TcpStream::connect(("127.0.0.1", port)).expect("the member listens");
    client.complete_io(&mut socket).is_ok()
}

#[test]
fn mistakes_are_explained_and_create_nothing() {
    let (harness, scratch) = (Harness::find(), Member::new("certs-mistakes"));
    let dir = format!("--dir={}/certs", scratch.dir.display());
    for (line, expected) in [
        ("create", "--member <NAME=HOSTS>"),
        ("create --member=m1=0.0.0.0", "not an address"),
        ("create --member=m1 --client=mainstay-member", "reserved"),
        ("create --member=m1 --days=0", "1..=36500"),
        ("add --client=app", "there is no CA"),
        ("renew", "there is no CA"),
        ("list", "there is no CA"),
    ] {
        let args: Vec<&str> = ["certs", &dir].into_iter().chain(line.split(' ')).collect();
        let (is_done, text) = run(&harness.mainstay, &args);
        assert!(!is_done && text.contains(expected), "{line}: {text}");
        assert!(!scratch.dir.join("certs").exists(), "{line}");
    }
}

/// Fetches a URL with the strict checks that are the default since Python 3.13.
const PYTHON: &str = "import ssl, sys, urllib.request
context = ssl.create_default_context(cafile='ca.crt')
context.verify_flags |= ssl.VERIFY_X509_STRICT
context.load_cert_chain('root/client.crt', 'root/client.key')
urllib.request.urlopen(sys.argv[1], context=context)";

#[test]
#[ignore = "needs etcd, curl, openssl and Python: run `cargo xtask interop`"]
fn etcd_and_other_tls_libraries_accept_the_certificates_before_and_after_a_renewal() {
    let harness = Harness::find();
    for &(etcd, ours) in harness.pairs() {
        let mut cluster = Cluster::new(&harness, "certs-etcd", &[etcd, ours], &[]);
        let dir = start(&mut cluster, "--bcrypt-cost=4");
        certs(&harness, &dir, "add --client=app --anonymous-client=web");
        for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
            cluster.ctl(0, &line.split(' ').collect::<Vec<_>>());
        }
        let tool = |program: &str, args: &[&str]| {
            let mut command = Command::new(program);
            let output = command
                .args(args)
                .current_dir(&dir)
                .env("no_proxy", "*")
                .output()
                .expect(program);
            (
                output.status.success(),
                String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
            )
        };
        let curl = |pair: &str, url: String, more: &[&str]| {
            let (cert, key) = (format!("{pair}.crt"), format!("{pair}.key"));
            tool(
                "curl",
                &[
                    &[
                        "-sSf",
                        "--http1.1",
                        "--cacert",
                        "ca.crt",
                        "--cert",
                        &cert,
                        "--key",
                        &key,
                        &url,
                    ],
                    more,
                ]
                .concat(),
            )
        };
        let succeeds = |(is_done, text): (bool, String)| assert!(is_done, "{etcd:?}: {text}");
        for _ in ["created", "renewed"] {
            for (purpose, file) in [("sslserver", "m0/member.crt"), ("sslclient", "web/client.crt")] {
                succeeds(tool(
                    "openssl",
                    &[
                        "verify",
                        "-x509_strict",
                        "-CAfile",
                        "ca.crt",
                        "-purpose",
                        purpose,
                        file,
                    ],
                ));
            }
            for at in cluster.all() {
                let (client, peer) = (cluster.endpoint(at), cluster.peer(at));
                cluster.ctl_until_success(at, &["put", "user", "root"]);
                let login = ["-d", r#"{"name":"root","password":"secret"}"#];
                succeeds(curl(
                    "web/client",
                    format!("{client}/v3/auth/authenticate"),
                    &login,
                ));
                succeeds(tool("python3", &["-c", PYTHON, &format!("{client}/version")]));
                succeeds(curl("m1/member", format!("{peer}/members"), &[]));
                assert!(
                    !curl("root/client", format!("{peer}/members"), &[]).0,
                    "a client posed as a peer"
                );
            }
            certs(&harness, &dir, "renew --ca");
        }
        cluster.client_flags = flags(&certs(&harness, &dir, "add --client=app"), "export ETCDCTL_");
        let (_, text) = cluster.try_ctl(0, &["put", "user", "app"], "");
        assert!(text.contains("permission denied"), "{text}");
    }
}
