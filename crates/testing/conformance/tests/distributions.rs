//! Our own equivalents of how well-known installers start etcd. With each of them, a member must serve clients,
//! `doctor` must give the right verdict, and `recover` must bring the keys back from a backup.

use std::fs::{self, File};
use std::process::{Child, Command};

use conformance::keys::Keys;
use conformance::{Harness, Member, eventually, free_port};
use serde_json::Value;

// In these settings, a word that begins with `--` is a flag, and one that begins with `ETCD_` is a variable. Settings
// that begin with `#` are a configuration file. `Installation::new` replaces the words in braces.

const KUBEADM: &str = "--name=cp1 --data-dir={data} --initial-cluster=cp1=https://{peer}
    --listen-client-urls=https://{client},https://{spare} --advertise-client-urls=https://{client}
    --listen-peer-urls=https://{peer} --initial-advertise-peer-urls=https://{peer} --listen-metrics-urls=http://{metrics}
    --snapshot-count=10000 --feature-gates=InitialCorruptCheck=true --watch-progress-notify-interval=5s {tls}";

const TALOS: &str = "--name=cp1 --data-dir={data} --initial-cluster=cp1=https://{peer} --initial-cluster-state=new
    --listen-client-urls=https://{client} --listen-client-http-urls=https://{spare} --advertise-client-urls=https://{client}
    --listen-peer-urls=https://{peer} --initial-advertise-peer-urls=https://{peer} --auto-tls=false --peer-auto-tls=false
    --feature-gates=InitialCorruptCheck=true --feature-gates=CompactHashCheck=true --tls-min-version=TLS1.3 {tls}";

const OPENSHIFT: &str = "ETCD_NAME=master-0 ETCD_DATA_DIR={data} ETCD_INITIAL_CLUSTER=master-0=https://{peer}
    ETCD_QUOTA_BACKEND_BYTES=8589934592 ETCD_ENABLE_PPROF=true ETCD_SOCKET_REUSE_ADDRESS=true ETCD_IMAGE=registry/etcd
    ETCD_EXPERIMENTAL_MAX_LEARNERS=3 ETCD_EXPERIMENTAL_WARNING_APPLY_DURATION=200ms ETCD_STATIC_POD_VERSION=7
    ETCD_CIPHER_SUITES=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256
    --logger=zap --metrics=extensive --listen-metrics-urls=https://{metrics}
    --listen-client-urls=https://{client},unixs://{spare} --advertise-client-urls=https://{client}
    --listen-peer-urls=https://{peer} --initial-advertise-peer-urls=https://{peer} {tls}";

const K3S: &str = "# Written by the installer.
name: server-1a2b3c4d
data-dir: {data}
initial-cluster: server-1a2b3c4d=https://{peer}
listen-client-urls: https://{client}
listen-client-http-urls: https://{spare}
advertise-client-urls: https://{client}
listen-peer-urls: https://{peer}
initial-advertise-peer-urls: https://{peer}
listen-metrics-urls: http://{metrics}
heartbeat-interval: 500
election-timeout: 5000
experimental-initial-corrupt-check: true
experimental-watch-progress-notify-interval: 5000000000
log-outputs: [stderr]
socket-options: {reuse-address: true, reuse-port: true}
client-transport-security:
  {cert-file: {keys}server.crt, key-file: {keys}server.key, trusted-ca-file: {keys}ca.crt, client-cert-auth: true}
peer-transport-security:
  {cert-file: {keys}peer.crt, key-file: {keys}peer.key, trusted-ca-file: {keys}ca.crt, client-cert-auth: true}
";

const KUBESPRAY: &str = "ETCD_NAME=etcd1 ETCD_DATA_DIR={data} ETCD_INITIAL_CLUSTER=etcd1=https://{peer}
    ETCD_INITIAL_CLUSTER_TOKEN=k8s_etcd ETCD_INITIAL_CLUSTER_STATE=new ETCD_PROXY=off ETCD_ENABLE_V2=true
    ETCD_LISTEN_CLIENT_URLS=https://{client},https://{spare} ETCD_ADVERTISE_CLIENT_URLS=https://{client}
    ETCD_LISTEN_PEER_URLS=https://{peer} ETCD_INITIAL_ADVERTISE_PEER_URLS=https://{peer} ETCD_METRICS=basic
    ETCD_HEARTBEAT_INTERVAL=250 ETCD_ELECTION_TIMEOUT=5000 ETCD_AUTO_COMPACTION_RETENTION=8
    ETCD_CERT_FILE={keys}peer.crt ETCD_KEY_FILE={keys}peer.key ETCD_TRUSTED_CA_FILE={keys}ca.crt ETCD_CLIENT_CERT_AUTH=true
    ETCD_PEER_CERT_FILE={keys}peer.crt ETCD_PEER_KEY_FILE={keys}peer.key ETCD_PEER_TRUSTED_CA_FILE={keys}ca.crt
    ETCD_PEER_CLIENT_CERT_AUTH=True";

/// The second client URL stands for the chart's service, which can't be reached from outside Kubernetes.
const BITNAMI: &str = "ETCD_NAME=etcd-0 ETCD_DATA_DIR={data} ETCD_INITIAL_CLUSTER=etcd-0=http://{peer}
    ETCD_LISTEN_CLIENT_URLS=http://{client} ETCD_ADVERTISE_CLIENT_URLS=http://{client},http://{spare}
    ETCD_LISTEN_PEER_URLS=http://{peer} ETCD_INITIAL_ADVERTISE_PEER_URLS=http://{peer} ETCD_LOG_LEVEL=info
    ETCD_AUTH_TOKEN=simple ETCD_AUTO_TLS=false ETCD_TRUSTED_CA_FILE= ETCD_ON_K8S=yes ETCD_DISASTER_RECOVERY=no
    ETCD_ROOT_PASSWORD=hunter2 ETCD_PORT=tcp://10.96.0.7:2379 ETCD_SERVICE_HOST=10.96.0.7 ETCD_SERVICE_PORT=2379";

/// Checks whose findings depend on the machine that runs the test.
const OF_TEST_MACHINE: &str = "disk-kind,disk-free,disk-sync,disk-commit,cpu-throttled,memory-limit";

struct Installation {
    harness: Harness,
    member: Member,
    flags: Vec<String>,
    variables: Vec<(String, String)>,
    /// The flags with which a client reaches the member.
    client_flags: Vec<String>,
}

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Installation {
    /// `more` holds further settings, as names and values.
    fn new(settings: &str, more: impl Fn(&Member) -> Vec<(&'static str, String)>) -> Installation {
        let member = Member::new("distribution");
        let keys = Keys::new(&member.dir);
        let ca = keys.authority("ca");
        for name in ["server", "peer", "client"] {
            keys.pair(name, &ca, name);
        }
        let tls = [
            keys.server("", "ca", "server"),
            keys.server("peer-", "ca", "peer"),
        ];
        let address = || format!("127.0.0.1:{}", free_port());
        let (client, mut text) = (address(), settings.to_owned());
        for (word, value) in [
            ("{client}", client.clone()),
            ("{peer}", address()),
            ("{spare}", address()),
            ("{metrics}", address()),
            ("{data}", member.data().display().to_string()),
            ("{keys}", keys.path("")),
            ("{tls}", tls.concat().join(" ")),
        ] {
            text = text.replace(word, &value);
        }
        let (scheme, mut client_flags) = match text.contains("https://") {
            true => ("https", keys.client("ca", "client")),
            false => ("http", Vec::new()),
        };
        client_flags.push(format!("--endpoints={scheme}://{client}"));
        let is_file = text.starts_with('#');
        for (name, value) in more(&member) {
            text += &match is_file {
                true => format!("{name}: {value}\n"),
                false => format!(" --{name}={value}"),
            };
        }
        if is_file {
            fs::write(member.dir.join("config"), text).expect("a configuration file");
            text = "--config-file=config".to_owned();
        }
        let (flags, variables): (Vec<_>, Vec<_>) =
            text.split_whitespace().partition(|word| word.starts_with("--"));
        let variables = variables.iter().filter_map(|word| word.split_once('='));
        Installation {
            harness: Harness::find(),
            flags: flags.into_iter().map(str::to_owned).collect(),
            variables: variables
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .collect(),
            member,
            client_flags,
        }
    }

    fn log(&self) -> String {
        fs::read_to_string(self.member.dir.join("log")).expect("a server log")
    }

    /// Starts a server, and waits until it serves reads.
    fn start(&self, command: &mut Command) -> Process {
        command
            .args(&self.flags)
            .envs(self.variables.clone())
            .current_dir(&self.member.dir);
        command.stderr(File::create(self.member.dir.join("log")).expect("a server log"));
        let mut server = Process(command.spawn().expect("the server runs"));
        eventually("the member serves reads", || {
            assert!(matches!(server.0.try_wait(), Ok(None)), "{}", self.log());
            let is_ready = self.log().contains("ready to serve client requests");
            (is_ready && self.run("get k").0).then_some(())
        });
        server
    }

    /// Runs a command of `mainstay ctl`. One that ends with `--` gets the member's settings. Returns whether it
    /// succeeded, its standard output, and its errors.
    fn run(&self, line: &str) -> (bool, String, String) {
        let mut command = Command::new(&self.harness.mainstay);
        command
            .args(["ctl", "--command-timeout=30s"])
            .args(&self.client_flags);
        command.args(line.split(' ')).current_dir(&self.member.dir);
        if line.ends_with("--") {
            command.args(&self.flags).envs(self.variables.clone());
        }
        let output = command.output().expect("the command runs");
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        (
            output.status.success(),
            text(&output.stdout),
            text(&output.stderr),
        )
    }

    #[track_caller]
    fn output_of(&self, line: &str) -> String {
        let (is_done, output, errors) = self.run(line);
        assert!(is_done, "{line}: {output}{errors}");
        output
    }

    /// `doctor` must find the one fault that we have planted, which shows that it has checked the member, and no other error.
    #[track_caller]
    fn expect_verdict(&self, command: &str) {
        let (_, output, errors) = self.run(&format!("--ignore={OF_TEST_MACHINE} -w=json {command}"));
        let report: Value = serde_json::from_str(&output).unwrap_or_default();
        let findings = report["findings"].as_array().into_iter().flatten();
        let (planted, others): (Vec<_>, Vec<_>) =
            findings.partition(|finding| finding.to_string().contains("unsafe-no-fsync"));
        let is_right = !planted.is_empty() && others.iter().all(|finding| finding["severity"] != "error");
        assert!(is_right, "{command}: {output}{errors}");
    }
}

fn check(settings: &str) {
    let target = |member: &Member| format!("file://{}/backups", member.dir.display());
    let installation = Installation::new(settings, |member| {
        vec![
            ("backup-target", target(member)),
            ("unsafe-no-fsync", "true".to_owned()),
        ]
    });
    let start = || installation.start(Command::new(&installation.harness.mainstay).arg("server"));
    installation.expect_verdict("doctor --preflight --");
    let server = start();
    installation.output_of("put k precious");
    let target = format!("--backup-target={}", target(&installation.member));
    installation.output_of(&format!("backup now {target}"));
    installation.output_of(&format!("backup verify {target}"));
    assert!(!installation.log().contains("hunter2"));

    drop(server);
    fs::remove_dir_all(installation.member.data()).expect("the data is lost");
    let plan = installation.output_of("recover --plan --");
    let confirmation = plan
        .split_whitespace()
        .filter(|word| word.starts_with("--confirm=") || word.starts_with("--gone="));
    installation.output_of(&format!(
        "recover {} --",
        confirmation.collect::<Vec<_>>().join(" ")
    ));
    let _server = start();
    assert_eq!(installation.output_of("get k"), "k\nprecious\n");
    installation.expect_verdict("doctor");
}

#[test]
fn kubeadm() {
    check(KUBEADM);
}

#[test]
fn talos() {
    check(TALOS);
}

#[test]
fn k3s() {
    check(K3S);
}

#[test]
fn openshift() {
    check(OPENSHIFT);
}

#[test]
fn kubespray() {
    check(KUBESPRAY);
}

#[test]
fn bitnami() {
    check(BITNAMI);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn etcd_starts_with_the_same_settings() {
    for settings in [KUBEADM, TALOS, OPENSHIFT, K3S, KUBESPRAY, BITNAMI] {
        let installation = Installation::new(settings, |_| Vec::new());
        installation.start(&mut Command::new(
            installation.harness.etcd_program("3.7", "etcd"),
        ));
    }
}
