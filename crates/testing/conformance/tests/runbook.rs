//! Emergencies on machines that have an installed member. The operator types `mainstay recover` without settings, and
//! pastes the commands that it prints.

use std::fs;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::process::Command;

use conformance::cluster::{Cluster, FREQUENT_SNAPSHOTS};
use conformance::{Harness, Program, Stop, eventually};

const OURS: Program = Program::Mainstay("3.7");
const MANIFEST: &str = "etc/kubernetes/manifests/etcd.yaml";

fn write(cluster: &Cluster, at: usize, path: &str, text: &str) {
    let path = cluster.members[at].dir.join(path);
    fs::create_dir_all(path.parent().expect("a directory")).expect("it is created");
    fs::write(&path, text).expect("a file");
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("a mode");
}

fn read(cluster: &Cluster, at: usize, path: &str) -> String {
    fs::read_to_string(cluster.members[at].dir.join(path)).expect(path)
}

/// Installs our unit, and a `systemctl` that only records its last command. The harness runs the servers.
fn install_unit(cluster: &Cluster, at: usize, more: &str) {
    let unit = include_str!("../../../../packaging/etcd.service");
    write(cluster, at, "etc/systemd/system/etcd.service", unit);
    let settings = format!(
        "ETCD_NAME=m{at}\nETCD_DATA_DIR={}\nETCD_INITIAL_ADVERTISE_PEER_URLS={}\nETCD_ADVERTISE_CLIENT_URLS={}\n{more}",
        cluster.members[at].data().display(),
        cluster.peer(at),
        cluster.endpoint(at)
    );
    write(cluster, at, "etc/default/etcd", &settings);
    write(
        cluster,
        at,
        "bin/systemctl",
        "#!/bin/sh\necho \"$@\" > \"$MAINSTAY_ROOT/systemctl\"",
    );
}

fn install_pod(cluster: &Cluster, at: usize) {
    let manifest = format!(
        "kind: Pod
spec:
  containers:
  - name: etcd
    command:
    - etcd
    - --name=m{at}
    - --data-dir=/var/lib/etcd
    - --initial-advertise-peer-urls={}
    - --advertise-client-urls={}
    volumeMounts: [{{name: data, mountPath: /var/lib/etcd}}]
  volumes: [{{name: data, hostPath: {{path: {}}}}}]
",
        cluster.peer(at),
        cluster.endpoint(at),
        cluster.members[at].data().display()
    );
    write(cluster, at, MANIFEST, &manifest);
}

/// Runs a line in a shell on the machine of a member, and returns its output.
#[track_caller]
fn paste(cluster: &Cluster, at: usize, line: &str) -> String {
    let root = &cluster.members[at].dir;
    let ours = cluster.harness.mainstay.parent().expect("a directory");
    let output = Command::new("sh")
        .args(["-c", line])
        .env("MAINSTAY_ROOT", root)
        .env(
            "PATH",
            format!("{}/bin:{}:/usr/bin:/bin", root.display(), ours.display()),
        )
        .output()
        .expect("it runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{line}: {text}");
    text
}

#[track_caller]
fn after<'a>(output: &'a str, label: &str) -> &'a str {
    let found = output.lines().find_map(|line| line.split_once(label));
    found.unwrap_or_else(|| panic!("{label}: {output}")).1.trim()
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn the_printed_commands_recover_a_static_pod_and_a_systemd_service_from_quorum_loss() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(&harness, "runbook", &[OURS; 2], &[]);
    install_pod(&cluster, 0);
    install_unit(&cluster, 1, "");
    cluster.put(0, "saved");
    cluster.stop(1, Stop::Kill);
    fs::remove_dir_all(cluster.members[1].data()).expect("the disk is lost");

    let plan = eventually("the survivor has no leader", || {
        let plan = paste(&cluster, 0, "mainstay recover --plan || true");
        plan.contains("The plan is").then_some(plan)
    });
    assert!(after(&plan, "Settings").ends_with(MANIFEST), "{plan}");
    paste(&cluster, 0, after(&plan, "Stop this member:"));
    cluster.stop(0, Stop::Kill);
    let answers = after(&plan, "A script confirms this by");
    assert!(answers.starts_with("--gone=m1 "), "{plan}");
    let steps = paste(&cluster, 0, &format!("mainstay recover {answers}"));
    paste(&cluster, 0, after(&steps, "usual settings:"));
    assert!(read(&cluster, 0, MANIFEST).contains("--name=m0"));
    cluster.spawn(0, &[]);
    cluster.wait(0);

    let steps = paste(&cluster, 1, after(&steps, "old or new:"));
    paste(&cluster, 1, after(&steps, "where to join:"));
    paste(&cluster, 1, after(&steps, "Start this member:"));
    assert_eq!(read(&cluster, 1, "systemctl"), "start etcd\n");
    let join = format!(
        "--join={}",
        after(&read(&cluster, 1, "etc/default/etcd"), "ETCD_JOIN=")
    );
    cluster.spawn(1, &[&join]);
    assert!(
        cluster
            .ctl_until_success(1, &["get", "saved", "--consistency=s"])
            .contains("saved")
    );
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_damaged_data_file_is_rebuilt_from_the_wal_or_from_a_backup_and_the_wal() {
    let harness = Harness::find();
    for is_restored in [false, true] {
        let mut cluster = Cluster::new(&harness, "rebuild", &[OURS], &[]);
        let dir = cluster.members[0].dir.display().to_string();
        cluster.snapshots = Some(FREQUENT_SNAPSHOTS);
        cluster.start_all();
        install_unit(&cluster, 0, &format!("ETCD_BACKUP_TARGET={dir}/target"));
        cluster.put(0, "early");
        if is_restored {
            // The keys of a recovered cluster are in no entry of its WAL.
            let file = format!("{dir}/saved.db");
            cluster.ctl(0, &["snapshot", "save", &file]);
            cluster.stop(0, Stop::Term);
            let recover = format!("mainstay recover --snapshot={file}");
            let plan = paste(&cluster, 0, &format!("{recover} --plan"));
            paste(
                &cluster,
                0,
                &format!("{recover} {}", after(&plan, "A script confirms this by")),
            );
            cluster.spawn(0, &[]);
            cluster.wait(0);
            let endpoint = cluster.endpoint(0);
            paste(
                &cluster,
                0,
                &format!("mainstay backup now --endpoints={endpoint} --backup-target={dir}/target"),
            );
        }
        cluster.put(0, "late");
        let keys = |cluster: &Cluster| cluster.ctl_until_success(0, &["get", "", "--prefix"]);
        let before = (keys(&cluster), cluster.id(0));
        cluster.stop(0, Stop::Term);
        let file = fs::File::options()
            .write(true)
            .open(cluster.members[0].db())
            .expect("a file");
        file.write_all_at(&[0x55; 8192], 0)
            .expect("both meta pages are overwritten");

        let steps = paste(&cluster, 0, "mainstay recover");
        let source = after(&steps, "rebuild the data file from");
        assert_eq!(source.starts_with("the backup"), is_restored, "{steps}");
        let kept = after(&steps, "The damaged file is now")
            .split(". ")
            .next()
            .expect("a path");
        assert_eq!(fs::read(kept).expect("it is kept")[0], 0x55);
        cluster.spawn(0, &[]);
        assert_eq!((keys(&cluster), cluster.id(0)), before);
    }
}
