//! Starts members with settings modelled on well-known etcd installers, such as kubeadm and Talos. In each setup, the
//! members must serve clients, `doctor` must give the right verdict, and `recover` must restore the keys from a backup
//! after all disks are lost.

use std::fs::{self, File};
use std::net::TcpListener;
use std::process::{Child, Command};

use conformance::keys::Keys;
use conformance::{Harness, Member, eventually, free_port};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose,
    SignatureAlgorithm,
};
use serde_json::Value;

use crate::doctor::{OF_TEST_MACHINE, forward};
use crate::doctor_commands::Machine;

// In these templates, words starting with `--` are flags and words starting with `ETCD_` are environment variables. A
// template starting with `#` is a configuration file.
//
// `Deployment::new` fills in the placeholders in braces. `{service}` is a load balancer in front of all members.
// `{inside}` stands for an address in a container network, so nothing listens there.

const KUBEADM: &str = "--name={name} --data-dir={data} --initial-cluster={cluster}
    --listen-client-urls=https://{client},https://{spare} --advertise-client-urls=https://{client}
    --listen-peer-urls=https://{peer} --initial-advertise-peer-urls=https://{peer} --listen-metrics-urls=http://{metrics}
    --snapshot-count=10000 --feature-gates=InitialCorruptCheck=true --watch-progress-notify-interval=5s {tls}";

const TALOS: &str = "--name={name} --data-dir={data} --initial-cluster={cluster} --initial-cluster-state=new
    --listen-client-urls=https://{client} --listen-client-http-urls=https://{spare} --advertise-client-urls=https://{client}
    --listen-peer-urls=https://{peer} --initial-advertise-peer-urls=https://{peer} --auto-tls=false --peer-auto-tls=false
    --feature-gates=InitialCorruptCheck=true --feature-gates=CompactHashCheck=true --tls-min-version=TLS1.3 {tls}";

const OPENSHIFT: &str = "ETCD_NAME={name} ETCD_DATA_DIR={data} ETCD_INITIAL_CLUSTER={cluster}
    ETCD_QUOTA_BACKEND_BYTES=8589934592 ETCD_ENABLE_PPROF=true ETCD_SOCKET_REUSE_ADDRESS=true ETCD_IMAGE=registry/etcd
    ETCD_EXPERIMENTAL_MAX_LEARNERS=3 ETCD_EXPERIMENTAL_WARNING_APPLY_DURATION=200ms ETCD_STATIC_POD_VERSION=7
    ETCD_CIPHER_SUITES=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256
    --logger=zap --metrics=extensive --listen-metrics-urls=https://{metrics}
    --listen-client-urls=https://{client},unixs://{spare} --advertise-client-urls=https://{client}
    --listen-peer-urls=https://{peer} --initial-advertise-peer-urls=https://{peer} {tls}";

const K3S: &str = "# Written by the installer.
name: {name}
data-dir: {data}
initial-cluster: {cluster}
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
  {cert-file: {keys}peer.crt, key-file: {keys}peer.key, trusted-ca-file: {keys}peer-ca.crt, client-cert-auth: true}
";

const KUBESPRAY: &str = "ETCD_NAME={name} ETCD_DATA_DIR={data} ETCD_INITIAL_CLUSTER={cluster}
    ETCD_INITIAL_CLUSTER_TOKEN=k8s_etcd ETCD_INITIAL_CLUSTER_STATE=new ETCD_PROXY=off ETCD_ENABLE_V2=true
    ETCD_LISTEN_CLIENT_URLS=https://{client},https://{spare} ETCD_ADVERTISE_CLIENT_URLS=https://{client}
    ETCD_LISTEN_PEER_URLS=https://{peer} ETCD_INITIAL_ADVERTISE_PEER_URLS=https://{peer} ETCD_METRICS=basic
    ETCD_HEARTBEAT_INTERVAL=250 ETCD_ELECTION_TIMEOUT=5000 ETCD_AUTO_COMPACTION_RETENTION=8
    ETCD_CERT_FILE={keys}peer.crt ETCD_KEY_FILE={keys}peer.key ETCD_TRUSTED_CA_FILE={keys}ca.crt ETCD_CLIENT_CERT_AUTH=true
    ETCD_PEER_CERT_FILE={keys}peer.crt ETCD_PEER_KEY_FILE={keys}peer.key ETCD_PEER_TRUSTED_CA_FILE={keys}ca.crt
    ETCD_PEER_CLIENT_CERT_AUTH=True";

/// Settings from Bitnami's Helm chart. Each member advertises two client URLs: its pod's, which is unreachable from
/// outside Kubernetes, and that of the shared service.
const BITNAMI: &str = "ETCD_NAME={name} ETCD_DATA_DIR={data} ETCD_INITIAL_CLUSTER={cluster}
    ETCD_LISTEN_CLIENT_URLS=http://{client} ETCD_ADVERTISE_CLIENT_URLS=http://{inside},http://{service}
    ETCD_LISTEN_PEER_URLS=http://{peer} ETCD_INITIAL_ADVERTISE_PEER_URLS=http://{peer} ETCD_LOG_LEVEL=info
    ETCD_AUTH_TOKEN=simple ETCD_AUTO_TLS=false ETCD_TRUSTED_CA_FILE= ETCD_ON_K8S=yes ETCD_DISASTER_RECOVERY=no
    ETCD_ROOT_PASSWORD=hunter2 ETCD_PORT=tcp://10.96.0.7:2379 ETCD_SERVICE_HOST=10.96.0.7 ETCD_SERVICE_PORT=2379";

/// Bitnami's image under Compose. Clients on the host reach the members only through published ports.
const COMPOSE: &str = "ETCD_NAME={name} ETCD_DATA_DIR={data} ETCD_INITIAL_CLUSTER={cluster}
    ETCD_INITIAL_CLUSTER_STATE=new ETCD_INITIAL_CLUSTER_TOKEN=etcd-cluster ETCD_VOLUME_DIR=/bitnami/etcd
    ETCD_LISTEN_CLIENT_URLS=http://{client} ETCD_ADVERTISE_CLIENT_URLS=http://{inside}
    ETCD_LISTEN_PEER_URLS=http://{peer} ETCD_INITIAL_ADVERTISE_PEER_URLS=http://{peer}";

/// How an installer issues its certificates.
#[derive(Clone, Copy, PartialEq)]
enum Pki {
    None,
    /// One CA signs RSA certificates.
    Rsa,
    /// One CA signs ECDSA certificates.
    Ecdsa,
    /// An intermediate CA signs the certificates. The CA file also contains an old root, left over from a CA rotation.
    Bundle,
    /// Peer and client certificates come from separate CAs, and each certificate file has its CA's certificate
    /// appended.
    TwoCas,
}

/// How the operator reaches the members.
#[derive(Clone, Copy, PartialEq)]
enum Reach {
    /// From a member's machine, where `doctor` needs no arguments.
    Installed,
    PublishedPorts,
    Service,
}

type Distribution = (&'static str, usize, Pki, Reach);

const DISTRIBUTIONS: [Distribution; 7] = [
    (KUBEADM, 3, Pki::Rsa, Reach::Installed),
    (TALOS, 1, Pki::Ecdsa, Reach::Installed),
    (OPENSHIFT, 1, Pki::Bundle, Reach::Installed),
    (K3S, 1, Pki::TwoCas, Reach::Installed),
    (KUBESPRAY, 1, Pki::Rsa, Reach::Installed),
    (BITNAMI, 3, Pki::None, Reach::Service),
    (COMPOSE, 3, Pki::None, Reach::PublishedPorts),
];

/// Writes `ca.crt`, `peer-ca.crt`, and the pairs `server`, `peer` and `client`.
fn issue_certificates(keys: &Keys, pki: Pki) {
    let algorithm: &SignatureAlgorithm = match pki {
        Pki::None => return,
        Pki::Rsa => &rcgen::PKCS_RSA_SHA256,
        Pki::Bundle => &rcgen::PKCS_ECDSA_P384_SHA384,
        Pki::Ecdsa | Pki::TwoCas => &rcgen::PKCS_ECDSA_P256_SHA256,
    };
    let key = || KeyPair::generate_for(algorithm).expect("a key");
    let write = |file: &str, text: String| fs::write(keys.path(file), text).expect("written");
    let of_ca = |name: &str| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyCertSign];
        params
    };
    let root = CertifiedIssuer::self_signed(of_ca("etcd-ca"), key()).expect("a CA");
    let (other, middle) = (keys.authority("other"), KeyPair::generate().expect("a key"));
    let middle = CertifiedIssuer::signed_by(of_ca("etcd-signer"), middle, &root).expect("a CA");
    write(
        "ca.crt",
        if pki == Pki::Bundle {
            other.pem() + &root.pem()
        } else {
            root.pem()
        },
    );
    write("peer-ca.crt", other.pem());
    for name in ["server", "peer", "client"] {
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).expect("a valid name");
        params.distinguished_name.push(DnType::CommonName, name);
        params.key_usages = vec![
            KeyUsagePurpose::DigitalSignature,
            KeyUsagePurpose::KeyEncipherment,
        ];
        params.extended_key_usages = vec![ClientAuth, ServerAuth];
        if name == "client" {
            (params.extended_key_usages, params.subject_alt_names) = (vec![ClientAuth], Vec::new());
        }
        let (ca, rest) = match pki {
            Pki::Bundle => (&middle, middle.pem()),
            Pki::TwoCas if name == "peer" => (&other, other.pem()),
            Pki::TwoCas => (&root, root.pem()),
            _ => (&root, String::new()),
        };
        let key = key();
        write(
            &format!("{name}.crt"),
            params.signed_by(&key, ca).expect("a certificate").pem() + &rest,
        );
        write(&format!("{name}.key"), key.serialize_pem());
    }
}

struct Deployment {
    harness: Harness,
    members: Vec<Member>,
    /// The flags and variables of each member.
    settings: Vec<Vec<String>>,
    /// The machine of the first member.
    machine: Machine,
    /// The flags with which a client reaches the cluster.
    client_flags: String,
    target: String,
}

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Deployment {
    /// Prepares a cluster with the settings of one installer. If `is_ours` is set, the members also take backups, and
    /// each is given one deliberate problem for `doctor` to find.
    fn new((template, count, pki, reach): Distribution, is_ours: bool) -> Deployment {
        let harness = Harness::find();
        let members: Vec<Member> = (0..count).map(|_| Member::new("distribution")).collect();
        let keys = Keys::new(&members[0].dir);
        issue_certificates(&keys, pki);
        let tls = [
            keys.server("", "ca", "server"),
            keys.server("peer-", "ca", "peer"),
        ];
        let (scheme, mut client_flags) = match pki {
            Pki::None => ("http", Vec::new()),
            _ => ("https", keys.client("ca", "client")),
        };
        let address = |port: u16| format!("127.0.0.1:{port}");
        let publish = |ports: Vec<u16>| {
            let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
            let address = listener.local_addr().expect("an address").to_string();
            forward(listener, ports);
            address
        };
        let ports = || members.iter().map(Member::client_port);
        let service = publish(ports().collect());
        let endpoints = match reach {
            Reach::Installed => ports().map(address).collect(),
            Reach::PublishedPorts => ports().map(|port| publish(vec![port])).collect(),
            Reach::Service => vec![service.clone()],
        };
        let endpoints: Vec<String> = endpoints
            .iter()
            .map(|address| format!("{scheme}://{address}"))
            .collect();
        client_flags.push(format!("--endpoints={}", endpoints.join(",")));
        let listed = members
            .iter()
            .enumerate()
            .map(|(at, member)| format!("node-{at}={}", member.peer().replace("http", scheme)));
        let cluster = listed.collect::<Vec<_>>().join(",");
        let target = format!("file://{}/backups", members[0].dir.display());
        let settings_of = |(at, member): (usize, &Member)| {
            let mut text = template.to_owned();
            for (word, value) in [
                ("{name}", format!("node-{at}")),
                ("{cluster}", cluster.clone()),
                ("{client}", address(member.client_port())),
                ("{peer}", member.peer().replace("http://", "")),
                ("{service}", service.clone()),
                ("{spare}", address(free_port())),
                ("{inside}", address(free_port())),
                ("{metrics}", address(free_port())),
                ("{data}", member.data().display().to_string()),
                ("{keys}", keys.path("")),
                ("{tls}", tls.concat().join(" ")),
            ] {
                text = text.replace(word, &value);
            }
            let is_file = text.starts_with('#');
            for (name, value) in [("backup-target", target.as_str()), ("unsafe-no-fsync", "true")]
                .iter()
                .filter(|_| is_ours)
            {
                text += &match is_file {
                    true => format!("{name}: {value}\n"),
                    false => format!(" --{name}={value}"),
                };
            }
            if is_file {
                let file = member.dir.join("config");
                fs::write(&file, text).expect("a configuration file");
                text = format!("--config-file={}", file.display());
            }
            text.split_whitespace().map(str::to_owned).collect()
        };
        let settings: Vec<Vec<String>> = members.iter().enumerate().map(settings_of).collect();
        Deployment {
            machine: Machine::new(&harness, &members[0].dir, &settings[0]),
            client_flags: client_flags.join(" "),
            harness,
            members,
            settings,
            target,
        }
    }

    fn log(&self, at: usize) -> String {
        fs::read_to_string(self.members[at].dir.join("log")).expect("a server log")
    }

    /// Starts the first `count` members, and waits until they serve.
    fn start(&self, count: usize, program: impl Fn() -> Command) -> Vec<Process> {
        let spawn = |at: usize| {
            let (flags, variables): (Vec<_>, Vec<_>) =
                self.settings[at].iter().partition(|word| word.starts_with("--"));
            let (mut command, dir) = (program(), &self.members[at].dir);
            command
                .args(flags)
                .envs(variables.iter().filter_map(|word| word.split_once('=')));
            command
                .current_dir(dir)
                .stderr(File::create(dir.join("log")).expect("a server log"));
            Process(command.spawn().expect("the server runs"))
        };
        let mut servers: Vec<Process> = (0..count).map(spawn).collect();
        for (at, server) in servers.iter_mut().enumerate() {
            eventually("the member is ready", || {
                assert!(matches!(server.0.try_wait(), Ok(None)), "{}", self.log(at));
                self.log(at)
                    .contains("ready to serve client requests")
                    .then_some(())
            });
        }
        eventually("the cluster serves reads", || {
            (self.machine.run(&self.ctl("get k")).0 == 0).then_some(())
        });
        servers
    }

    fn ctl(&self, words: &str) -> String {
        format!("mainstay ctl --command-timeout=30s {} {words}", self.client_flags)
    }

    #[track_caller]
    fn output_of(&self, line: &str) -> String {
        let (code, output, errors) = self.machine.run(line);
        assert_eq!(code, 0, "{line}: {output}{errors}");
        output
    }

    /// Expects `doctor` to report the deliberate problem on each of `count` members, which proves that it checked them.
    /// It must report no other error and no incomplete check.
    fn expect_verdict(&self, command: &str, count: usize) {
        eventually(command, || {
            let line =
                format!("{command} --command-timeout=30s --window=0s --ignore={OF_TEST_MACHINE} -w=json");
            let (_, output, errors) = self.machine.run(&line);
            eprintln!("{line}: {output}{errors}");
            let report: Value = serde_json::from_str(&output).ok()?;
            let (planted, others): (Vec<_>, Vec<_>) = report["findings"]
                .as_array()?
                .iter()
                .partition(|finding| finding["check"] == "unsafe-no-fsync");
            let planted = Value::from_iter(planted.into_iter().cloned()).to_string();
            let is_harmless = |finding: &&Value| {
                finding["severity"] != "error"
                    && finding["check"] != "unchecked"
                    && finding["check"] != "certificate-file"
            };
            ((0..count).all(|at| planted.contains(&format!("node-{at}"))) && others.iter().all(is_harmless))
                .then_some(())
        });
    }
}

fn check(settings: &str) {
    let distribution = DISTRIBUTIONS
        .into_iter()
        .find(|(other, ..)| *other == settings)
        .expect("it is listed");
    let (deployment, (_, count, _, reach)) = (Deployment::new(distribution, true), distribution);
    let server = || {
        let mut command = Command::new(&deployment.harness.mainstay);
        command.arg("server");
        command
    };
    let doctor = match reach {
        Reach::Installed => "mainstay doctor".to_owned(),
        _ => format!("mainstay doctor {}", deployment.client_flags),
    };
    let servers = deployment.start(count, server);
    deployment.expect_verdict("mainstay doctor --preflight", 1);
    deployment.output_of(&deployment.ctl("put k precious"));
    deployment.expect_verdict(&doctor, count);
    for command in ["now", "verify"] {
        deployment
            .output_of(&deployment.ctl(&format!("backup {command} --backup-target={}", deployment.target)));
    }
    assert!(!deployment.log(0).contains("hunter2"));

    drop(servers);
    for member in &deployment.members {
        fs::remove_dir_all(member.data()).expect("the data is lost");
    }
    // The load balancer still accepts connections although all members are gone. `recover` can't tell it from a live
    // member, so we pass its URL in `--unrelated`.
    let unrelated = match reach {
        Reach::Service => deployment.client_flags.replace("--endpoints", "--unrelated"),
        _ => String::new(),
    };
    let plan = deployment.output_of(&format!(
        "mainstay recover --as=replacement {unrelated} --dry-run"
    ));
    let confirmation = plan
        .lines()
        .find_map(|line| line.strip_prefix("A script confirms this by "));
    deployment.output_of(&format!(
        "mainstay recover --as=replacement {unrelated} {}",
        confirmation.expect(&plan)
    ));
    let _servers = deployment.start(1, server);
    assert_eq!(deployment.output_of(&deployment.ctl("get k")), "k\nprecious\n");
    deployment.expect_verdict(&doctor, 1);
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
fn bitnami_chart() {
    check(BITNAMI);
}

#[test]
fn bitnami_under_compose() {
    check(COMPOSE);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn etcd_starts_with_the_same_settings() {
    for distribution in DISTRIBUTIONS {
        let deployment = Deployment::new(distribution, false);
        deployment.start(distribution.1, || {
            Command::new(deployment.harness.etcd_program("3.7", "etcd"))
        });
    }
}
