//! Tests the search for an installed member. A temporary directory stands in for each machine's file system.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use super::*;

const UNIT: &str = include_str!("../../../../../packaging/etcd.service");
const SETTINGS: &str = "# m1\nETCD_NAME=m1\nETCD_INITIAL_ADVERTISE_PEER_URLS=\"https://10.0.0.1:2380\"\nETCD_PEER_KEY_FILE=/etc/etcd/member.key";
const MANIFEST: &str = "
kind: Pod
spec:
  containers:
  - name: etcd
    env:
    - {name: NODE, value: cp1}
    - {name: IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
    command:
    - etcd
    - --name=$(NODE)
    - --data-dir=/data/etcd
    - --initial-advertise-peer-urls=https://$(IP):2380
    - --peer-key-file=/pki/peer.key
    - --backup-target=file:///data/backups
    volumeMounts:
    - {name: data, mountPath: /data}
    - {name: pki, mountPath: /pki, subPath: etcd}
  volumes:
  - {name: data, hostPath: {path: /mnt/ssd}}
  - {name: pki, hostPath: {path: /etc/kubernetes/pki}}
";

struct Host(tempfile::TempDir);

impl Host {
    fn with(files: &[(&str, &str)]) -> Host {
        let host = Host(tempfile::tempdir().unwrap());
        files.iter().for_each(|(path, text)| host.write(path, text));
        host
    }

    /// A machine that was set up as described in docs/tutorials/first-cluster.md.
    fn by_the_docs() -> Host {
        Host::with(&[
            ("etc/systemd/system/etcd.service", UNIT),
            ("etc/default/etcd", SETTINGS),
        ])
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn write(&self, path: &str, text: &str) {
        fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        fs::write(self.path(path), text).unwrap();
    }

    fn start(&self, pid: u32, command: &str, env: &str) {
        self.write(&format!("proc/{pid}/cmdline"), &command.replace(' ', "\0"));
        self.write(&format!("proc/{pid}/environ"), &env.replace(' ', "\0"));
        symlink(self.0.path(), self.path(&format!("proc/{pid}/cwd"))).unwrap();
        symlink("/", self.path(&format!("proc/{pid}/root"))).unwrap();
    }

    fn find(&self, args: &str) -> Result<Installation, Error> {
        find(&Search {
            args: args.split_whitespace().map(str::to_owned).collect(),
            env: Vec::new(),
            root: self.0.path().to_owned(),
            default_host: || Some("10.0.0.9".to_owned()),
        })
    }
}

fn paste(step: Step) {
    let Step::Run(command) = step else {
        panic!("no command: {step}")
    };
    assert!(
        Command::new("sh")
            .args(["-c", &command])
            .status()
            .unwrap()
            .success(),
        "{command}"
    );
}

#[test]
fn the_unit_of_our_docs_is_found() {
    let host = Host::by_the_docs();
    host.write(
        "etc/passwd",
        "root:x:0:0::/:/bin/sh\netcd:x:998:997::/:/bin/false",
    );
    let member = host.find("").unwrap();
    assert_eq!(member.config.name, "m1");
    assert_eq!(member.config.data_dir, host.path("var/lib/etcd"));
    assert_eq!(
        PathBuf::from(&member.config.peer_tls.key_file),
        host.path("etc/etcd/member.key")
    );
    assert_eq!(member.owner, Some(Owner { uid: 998, gid: 997 }));
    assert!(member.origin.contains("etc/default/etcd"), "{}", member.origin);
    assert_eq!(member.start(), Step::Run("systemctl start etcd".into()));
    assert_eq!(member.start_with("join", "http://m2:2379"), None);
    assert_eq!(member.command("recover"), "mainstay recover");
}

#[test]
fn drop_ins_aliases_specifiers_and_variables_apply() {
    let unit =
        "[Service]\nEnvironment=ETCD_NAME=%H \"ARGS=--max-wals 9\"\nExecStart=/usr/bin/etcd --max-wals 1";
    let drop_in = "[Service]\nWorkingDirectory=/srv\nExecStart=\nExecStart=/usr/bin/nice -n -5 mainstay server $ARGS \\\n# why\n  --data-dir=${ETCD_NAME}.d";
    let host = Host::with(&[
        ("usr/lib/systemd/system/mainstay.service", unit),
        ("etc/systemd/system/etcd.service.d/a.conf", drop_in),
        (
            "etc/systemd/system/etcd-defrag.service",
            "[Service]\nExecStart=/usr/bin/etcdctl defrag",
        ),
        ("etc/hostname", "node7\n"),
    ]);
    symlink(
        "/usr/lib/systemd/system/mainstay.service",
        host.path("etc/systemd/system/etcd.service"),
    )
    .unwrap();
    let config = host.find("").unwrap().config;
    assert_eq!((config.max_wals, config.data_dir), (9, host.path("srv/node7.d")));
}

#[test]
fn a_static_pod_is_found_with_host_paths_while_it_runs_and_after_it_was_stopped() {
    let host = Host::with(&[("etc/kubernetes/manifests/etcd.yaml", MANIFEST)]);
    let running = host.find("").unwrap();
    paste(running.kind.stop());
    let stopped = host.find("").unwrap();
    assert_eq!(stopped.kind, running.kind);
    let config = &stopped.config;
    assert_eq!(
        (config.name.as_str(), &config.data_dir),
        ("cp1", &host.path("mnt/ssd/etcd"))
    );
    assert_eq!(
        config.initial_advertise_peer_urls[0].to_string(),
        "https://10.0.0.9:2380"
    );
    assert_eq!(
        PathBuf::from(&config.peer_tls.key_file),
        host.path("etc/kubernetes/pki/etcd/peer.key")
    );
    let target = format!("file://{}", host.path("mnt/ssd/backups").display());
    assert_eq!(config.backup.as_ref().unwrap().target, target);

    host.write("root/.profile", "");
    fs::rename(
        host.path("etc/kubernetes/etcd.yaml"),
        host.path("root/etcd.yaml.bak"),
    )
    .unwrap();
    paste(host.find("").unwrap().start());
    assert!(host.path("etc/kubernetes/manifests/etcd.yaml").exists());
}

#[test]
fn a_printed_change_of_a_setting_works() {
    let hosts = [
        Host::by_the_docs(),
        Host::with(&[("etc/kubernetes/manifests/etcd.yaml", MANIFEST)]),
        Host::with(&[("etc/etcd/etcd.conf.yml", "data-dir: /d")]),
    ];
    for host in hosts {
        for url in ["https://a:1", "https://b:1"] {
            paste(host.find("").unwrap().set("join", url));
            assert_eq!(host.find("").unwrap().config.join.endpoints, [url]);
        }
    }
}

#[test]
fn the_generated_file_of_k3s_is_found() {
    let host = Host::with(&[(
        "var/lib/rancher/k3s/server/db/etcd/config",
        "name: n-1f\ndata-dir: /d",
    )]);
    let member = host.find("").unwrap();
    assert_eq!(member.config.name, "n-1f");
    assert_eq!(member.kind.stop(), Step::Run("systemctl stop k3s".into()));
}

#[test]
fn a_running_server_is_found_and_other_programs_are_not() {
    let host = Host::with(&[("usr/lib/systemd/system/mainstay.service", UNIT)]);
    host.start(
        7,
        "mainstay server --data-dir d --discovery-password hunter2",
        "ETCD_NAME=p HOME=/",
    );
    host.start(8, "etcd grpc-proxy start", "");
    host.start(9, "mainstay recover", "");
    let member = host.find("").unwrap();
    assert_eq!((member.pid, &member.config.data_dir), (Some(7), &host.path("d")));
    let expected = format!(
        "cd {} && ETCD_NAME=p mainstay recover -- --data-dir d",
        host.0.path().display()
    );
    assert_eq!(member.command("recover"), expected);

    host.start(10, "etcd --name q", "");
    assert!(matches!(host.find(""), Err(Error::Several(all)) if all.len() == 2));
    assert_eq!(host.find("--name q").unwrap().pid, Some(10));
}

#[test]
fn another_server_matters_only_if_it_claims_to_be_the_installed_member() {
    let host = Host::by_the_docs();
    host.start(7, "etcd --name test", "");
    assert_eq!(host.find("").unwrap().config.name, "m1");
    host.start(
        8,
        "etcd --name m1 --initial-advertise-peer-urls https://10.0.0.1:2380",
        "",
    );
    assert!(matches!(host.find(""), Err(Error::Several(_))));
}

#[test]
fn given_settings_choose_amend_or_replace_the_installed_member() {
    let host = Host::by_the_docs();
    host.write("etc/kubernetes/manifests/etcd.yaml", MANIFEST);
    assert!(matches!(host.find(""), Err(Error::Several(_))));
    let dir = host.path("mnt/ssd/etcd");
    let chosen = host
        .find(&format!("--data-dir {} --max-wals=8", dir.display()))
        .unwrap()
        .config;
    assert_eq!(
        (chosen.name.as_str(), chosen.max_wals, &chosen.data_dir),
        ("cp1", 8, &dir)
    );
    let other = host.find("--data-dir /elsewhere").unwrap();
    let joining = "mainstay server --join=http://m1:2379 --data-dir /elsewhere";
    assert_eq!(
        other.start_with("join", "http://m1:2379"),
        Some(Step::Run(joining.into()))
    );
    assert_eq!(other.start_with("data-dir", "/new"), None);
    assert_eq!(
        (other.config.name.as_str(), other.kind),
        ("default", Kind::Process { pid: None })
    );
    let described = host
        .find(&format!(
            "--data-dir {} --listen-peer-urls http://127.0.0.1:1",
            dir.display()
        ))
        .unwrap();
    assert_eq!(described.config.name, "default");
    assert!(matches!(described.kind, Kind::StaticPod { .. }));
}

#[test]
fn what_cannot_be_read_is_an_error_and_never_a_default() {
    assert!(matches!(Host::with(&[]).find(""), Err(Error::NotFound)));
    let unit = |text| Host::with(&[("etc/systemd/system/etcd.service", text)]).find("");
    assert!(matches!(
        unit("EnvironmentFile=/etc/etcd.env\nExecStart=etcd"),
        Err(Error::Unreadable(..))
    ));
    for text in [
        "ExecStart=/opt/start.sh",
        "ExecStart=docker run etcd",
        "ExecStart=sh -c 'etcd --data-dir=/d/$(hostname)'",
    ] {
        assert!(matches!(unit(text), Err(Error::Unsupported { .. })), "{text}");
    }
    let manifest = MANIFEST.replace("hostPath: {path: /mnt/ssd}", "emptyDir: {}");
    let found = Host::with(&[("etc/kubernetes/manifests/etcd.yaml", &manifest)]).find("");
    assert!(matches!(found, Err(Error::Unsupported { .. })));
}

#[test]
fn the_supervisor_of_a_process_is_recognized() {
    let hosts = |source: &str| format!("1 2 8:1 {source} /etc/hosts rw");
    let hash = "0123456789abcdef".repeat(2);
    let container = Kind::Container {
        is_podman: false,
        id: hash[..12].to_owned(),
    };
    for (env, inner_pid, mounts, expected) in [
        (
            "SYSTEMD_EXEC_PID=7",
            7,
            String::new(),
            Kind::Systemd { unit: "db".into() },
        ),
        (
            "SYSTEMD_EXEC_PID=3",
            7,
            String::new(),
            Kind::Process { pid: Some(7) },
        ),
        (
            "",
            1,
            hosts(&format!("/var/lib/kubelet/pods/{hash}/etc-hosts")),
            Kind::kubeadm(),
        ),
        (
            "",
            1,
            hosts(&format!("/docker/containers/{hash}/hosts")),
            container,
        ),
        (
            "",
            5,
            hosts(&format!("/docker/containers/{hash}/hosts")),
            Kind::Process { pid: Some(7) },
        ),
    ] {
        let host = Host::with(&[
            ("proc/7/cgroup", "0::/system.slice/db.service\n"),
            ("proc/7/status", &format!("PPid:\t3\nNSpid:\t7\t{inner_pid}\n")),
            ("proc/7/mountinfo", &mounts),
        ]);
        host.start(7, "etcd", env);
        assert_eq!(host.find("").unwrap().kind, expected);
    }
}
