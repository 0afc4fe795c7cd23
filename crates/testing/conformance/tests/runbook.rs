//! Follows the disaster recovery runbooks on simulated machines with an installed member. Like an operator, the tests
//! run `mainstay recover` without any settings and paste the commands that it prints.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::process::Command;

use conformance::cluster::{Cluster, FREQUENT_SNAPSHOTS};
use conformance::{Harness, Program, Stop, eventually, free_port};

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

/// Installs our systemd unit file, and a fake `systemctl` that only records its last command. The test harness starts
/// and stops the servers itself.
fn install_unit(cluster: &Cluster, at: usize, more: &str) {
    let unit = include_str!("../../../../packaging/etcd.service");
    write(cluster, at, "etc/systemd/system/etcd.service", unit);
    let settings = format!(
        "ETCD_NAME=m{at}\nETCD_DATA_DIR={}\nETCD_INITIAL_ADVERTISE_PEER_URLS={}\nETCD_ADVERTISE_CLIENT_URLS={}\n{more}",
        cluster.members[at].data().display(),
        cluster.peer(at),
        cluster.endpoint(at)
    );
    // The certificates are in member 0's directory. Each member's directory serves as the root of its simulated
    // machine, so the other members need a link to reach them.
    if at != 0 {
        let keys = cluster.members[0].dir.join("keys");
        let link = cluster.members[at]
            .dir
            .join(keys.strip_prefix("/").expect("an absolute path"));
        fs::create_dir_all(link.parent().expect("a directory")).expect("it is created");
        std::os::unix::fs::symlink(keys, link).expect("a link");
    }
    let variable = |flag: &String| {
        let (name, value) = flag[2..].split_once('=').unwrap_or((&flag[2..], "true"));
        format!("\nETCD_{}={value}", name.to_uppercase().replace('-', "_"))
    };
    let shared: String = cluster
        .flags
        .iter()
        .chain([&cluster.initial(&cluster.all())])
        .map(variable)
        .collect();
    write(cluster, at, "etc/default/etcd", &(settings + &shared));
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
    // The certificates have a different path inside the pod than on the host.
    let keys = cluster.members[0].dir.join("keys").display().to_string();
    let flags = cluster
        .flags
        .iter()
        .map(|flag| format!("    - {}\n", flag.replace(&keys, "/pki")));
    let mounts = format!(
        "{}    volumeMounts: [{{name: pki, mountPath: /pki}}, ",
        flags.collect::<String>()
    );
    let volumes = format!("volumes: [{{name: pki, hostPath: {{path: {keys}}}}}, ");
    let manifest = manifest
        .replace("    volumeMounts: [", &mounts)
        .replace("volumes: [", &volumes);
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
fn the_printed_commands_recover_a_static_pod_and_a_systemd_service_from_quorum_loss() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "runbook", 2);
    cluster.enable_tls(&[]);
    cluster.start_all();
    install_pod(&cluster, 0);
    install_unit(&cluster, 1, "");
    cluster.put(0, "saved");
    cluster.stop(1, Stop::Kill);
    fs::remove_dir_all(cluster.members[1].data()).expect("the disk is lost");

    let plan = eventually("the survivor has no leader", || {
        let plan = paste(&cluster, 0, "mainstay recover --dry-run || true");
        plan.contains("The plan is").then_some(plan)
    });
    assert!(after(&plan, "Settings").ends_with(MANIFEST), "{plan}");
    paste(&cluster, 0, after(&plan, "Stop this member:"));
    cluster.stop(0, Stop::Kill);
    let answers = after(&plan, "A script confirms this by");
    assert!(answers.starts_with("--gone=m1 "), "{plan}");
    let steps = paste(&cluster, 0, &format!("mainstay recover {answers}"));
    // Running the command again must repeat the next steps, in case the operator missed them.
    let again = paste(&cluster, 0, "mainstay recover || true");
    assert_eq!(after(&again, "usual settings:"), after(&steps, "usual settings:"));
    paste(&cluster, 0, after(&steps, "usual settings:"));
    // Run the command again. It must also work when the pod's manifest is already in place, as it would be for a pod
    // that keeps crashing.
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
fn a_damaged_data_file_is_rebuilt_from_the_wal_or_from_a_backup_and_the_wal() {
    let harness = Harness::find();
    for is_restored in [false, true] {
        let mut cluster = Cluster::own(&harness, "rebuild", 1);
        cluster.enable_tls(&[]);
        let dir = cluster.members[0].dir.display().to_string();
        cluster.snapshots = Some(FREQUENT_SNAPSHOTS);
        cluster.start_all();
        fs::create_dir(format!("{dir}/target")).expect("a target");
        install_unit(&cluster, 0, &format!("ETCD_BACKUP_TARGET={dir}/target"));
        cluster.put(0, "early");
        if is_restored {
            // Recover from a snapshot first, so that the keys exist only in the data file and not in the WAL.
            let file = format!("{dir}/saved.db");
            cluster.ctl(0, &["snapshot", "save", &file]);
            cluster.stop(0, Stop::Term);
            let recover = format!("mainstay recover --snapshot={file}");
            let plan = paste(&cluster, 0, &format!("{recover} --dry-run"));
            paste(
                &cluster,
                0,
                &format!("{recover} {}", after(&plan, "A script confirms this by")),
            );
            cluster.spawn(0, &[&format!("--backup-target={dir}/target")]);
            cluster.wait(0);
            eventually("the first backup", || {
                paste(&cluster, 0, "mainstay backup list || true")
                    .contains("Any second")
                    .then_some(())
            });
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

        let refusal = paste(&cluster, 0, "! mainstay recover");
        let steps = paste(&cluster, 0, after(&refusal, "run:"));
        let source = after(&steps, "The data comes from");
        assert_eq!(source.starts_with("the backup"), is_restored, "{steps}");
        let kept = after(&steps, "The damaged file is now")
            .split(". ")
            .next()
            .expect("a path");
        assert_eq!(fs::read(kept).expect("it is kept")[0], 0x55);
        cluster.spawn(0, &[]);
        cluster.wait(0);
        assert_eq!((keys(&cluster), cluster.id(0)), before);
    }
}

fn overwrite(cluster: &Cluster, at: usize, file: &str, offset: u64, bytes: &[u8]) {
    let path = cluster.members[at].data().join("member").join(file);
    let file = fs::File::options().write(true).open(path).expect("a file");
    file.write_all_at(bytes, offset).expect("written");
}

const SEGMENT: &str = "wal/0000000000000000-0000000000000000.wal";

/// Starts a member with damaged files and checks that it exits with an error. Then runs the command that the member's
/// log recommends, and returns that command's output.
fn follow_advice(cluster: &mut Cluster, at: usize) -> String {
    cluster.spawn(at, &["--auto-repair-limit=0"]);
    assert!(!cluster.server(at).wait().success());
    let log = cluster.servers[at].take().expect("it was started").log();
    let command = after(&log, "Run '").split('\'').next().expect("a command");
    paste(cluster, at, &format!("{command} || true"))
}

#[test]
fn a_lone_member_keeps_all_keys_when_its_wal_or_a_snapshot_file_is_damaged() {
    let harness = Harness::find();
    let check = |damage: &str, lost: &str| {
        let mut cluster = Cluster::own(&harness, "salvage", 1);
        // Emulate 3.6, because a 3.7 member never reads snapshot files and wouldn't notice damage to them.
        cluster.programs[0] = Program::Mainstay("3.6");
        cluster.snapshots = Some(FREQUENT_SNAPSHOTS);
        cluster.start_all();
        install_unit(&cluster, 0, "");
        (0..12).for_each(|n| cluster.put(0, &format!("early{n}")));
        if damage == "both" {
            // Configure a backup target and take one backup. The running member doesn't see the new setting, so later
            // writes won't be archived.
            let target = cluster.members[0].dir.join("target");
            fs::create_dir(&target).expect("a target");
            let settings = read(&cluster, 0, "etc/default/etcd");
            let settings = format!("{settings}\nETCD_BACKUP_TARGET={}", target.display());
            write(&cluster, 0, "etc/default/etcd", &settings);
            paste(&cluster, 0, "mainstay backup now");
        }
        cluster.stop(0, Stop::Term);
        let (db, old) = (cluster.members[0].db(), cluster.members[0].dir.join("old"));
        fs::copy(&db, &old).expect("copied");
        cluster.spawn(0, &[]);
        cluster.put(0, "late");
        let keys = |cluster: &Cluster| cluster.ctl_until_success(0, &["get", "", "--prefix"]);
        let before = keys(&cluster);
        cluster.stop(0, Stop::Term);
        let member = cluster.members[0].data().join("member");
        match damage {
            "zeros" => {
                // Restore the old data file, so that the last write exists only in the WAL, after the damaged part.
                fs::copy(&old, &db).expect("copied");
                overwrite(&cluster, 0, SEGMENT, 512, &[0; 512]);
            }
            "both" => {
                overwrite(&cluster, 0, "snap/db", 0, &[0x55; 8192]);
                overwrite(&cluster, 0, SEGMENT, 256, &[0x55; 64]);
            }
            "segment" => fs::remove_file(member.join(SEGMENT)).expect("removed"),
            _ => drop(paste(
                &cluster,
                0,
                &format!("truncate -s 9 {}/snap/*.snap", member.display()),
            )),
        }
        let plan = follow_advice(&mut cluster, 0);
        assert!(plan.contains(lost), "{damage}: {plan}");
        let command = match damage {
            "snap" => after(&plan, "run:").to_owned(),
            _ => format!("mainstay recover {}", after(&plan, "A script confirms this by")),
        };
        paste(&cluster, 0, &command);
        cluster.spawn(0, &[]);
        cluster.wait(0);
        assert_eq!(keys(&cluster), before, "{damage}");
    };
    std::thread::scope(|scope| {
        scope.spawn(|| check("zeros", "no known write"));
        scope.spawn(|| check("both", "and this member's WAL up to entry"));
        scope.spawn(|| check("segment", "only writes after entry"));
        scope.spawn(|| check("snap", "without losing a write"));
    });
}

/// Zeroes the WAL record of a put. That looks like the end of the WAL, although more records follow.
fn hide_put(cluster: &Cluster, at: usize, key: &str) {
    let mut bytes = vec![0; 1 << 16];
    let file = fs::File::open(cluster.members[at].data().join("member").join(SEGMENT)).expect("a segment");
    file.read_exact_at(&mut bytes, 0).expect("it is preallocated");
    let place = bytes.windows(key.len()).position(|found| found == key.as_bytes());
    let (place, mut frame) = (place.expect("the put is in the WAL"), 0..0);
    while frame.end <= place {
        let head = u64::from_le_bytes(bytes[frame.end..][..8].try_into().expect("eight bytes"));
        frame = frame.end..frame.end + 8 + (head as u32 as usize).next_multiple_of(8);
    }
    overwrite(cluster, at, SEGMENT, frame.start as u64, &vec![0; frame.len()]);
}

#[test]
fn only_a_lone_member_is_rebuilt_from_a_wal_that_has_lost_entries() {
    let harness = Harness::find();
    let check = |members: usize| {
        let mut cluster = Cluster::own(&harness, "forgotten", members);
        // Like one that etcd has written, this WAL has no sync points.
        (0..members).for_each(|at| cluster.spawn(at, &["--unsafe-no-fsync"]));
        cluster.wait(0);
        install_unit(&cluster, 0, "");
        ["kept", "hidden", "later", "last"]
            .iter()
            .for_each(|key| cluster.put(0, key));
        (0..members).for_each(|at| cluster.stop(at, Stop::Kill));
        fs::remove_file(cluster.members[0].db()).expect("removed");
        hide_put(&cluster, 0, "hidden");
        let output = paste(&cluster, 0, "! mainstay recover && ! mainstay repair");
        assert!(output.contains("recover on another member"), "{output}");
        assert_eq!(output.contains("--accept-loss"), members == 1, "{output}");
        assert!(!cluster.members[0].db().exists());
        if members > 1 {
            paste(&cluster, 0, "! mainstay repair --accept-loss");
            return;
        }
        paste(&cluster, 0, "mainstay repair --accept-loss");
        cluster.spawn(0, &[]);
        let keys = cluster.ctl_until_success(0, &["get", "", "--prefix"]);
        assert!(keys.contains("kept") && !keys.contains("later"), "{keys}");
    };
    std::thread::scope(|scope| {
        scope.spawn(|| check(1));
        scope.spawn(|| check(2));
    });
}

#[test]
fn a_member_is_replaced_only_when_it_is_down_and_by_the_printed_commands() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "closing", 3);
    cluster.enable_tls(&[]);
    // The last member advertises a port that closes each connection, as a member with too many clients does.
    let closing = TcpListener::bind(("127.0.0.1", free_port())).expect("a port");
    let advertised = format!(
        "--advertise-client-urls=https://{}",
        closing.local_addr().expect("an address")
    );
    std::thread::spawn(move || closing.incoming().for_each(drop));
    (0..2).for_each(|at| cluster.spawn(at, &[]));
    cluster.wait(0);
    cluster.spawn(2, &[&advertised]);
    cluster.put(2, "saved");
    cluster.make_leader(0);
    let peer = format!("--peer-urls={}", cluster.peer(2));
    let (_, text) = cluster.try_ctl(0, &["member", "replace", "m2", &peer, "--wait=1ms"], "");
    assert!(text.contains("still connected to the leader"), "{text}");
    let (_, text) = cluster.try_ctl(0, &["member", "replace", "m9", "--peer-urls=https://m9:1"], "");
    assert!(paste(&cluster, 2, after(&text, "run:")).contains("m2"));

    cluster.stop(2, Stop::Term);
    install_unit(&cluster, 2, "");
    overwrite(&cluster, 2, SEGMENT, 128, &[0x55; 64]);
    let advice = follow_advice(&mut cluster, 2);
    let rejoin = after(&advice, "from them, run:");
    let plan = paste(&cluster, 2, &format!("{rejoin} --dry-run"));
    let answer = after(&plan, "A script confirms this by");
    let steps = paste(&cluster, 2, &format!("{rejoin} {answer}"));
    paste(&cluster, 2, after(&steps, "where to join:"));
    let join = format!(
        "--join={}",
        after(&read(&cluster, 2, "etc/default/etcd"), "ETCD_JOIN=")
    );
    cluster.spawn(2, &[&join]);
    assert!(
        cluster
            .ctl_until_success(2, &["get", "saved", "--consistency=s"])
            .contains("saved")
    );
}

#[test]
fn a_backup_in_the_target_of_the_installed_member_is_encrypted_for_its_key() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "installed-key", 1);
    cluster.start_all();
    let dir = cluster.members[0].dir.display().to_string();
    let key = paste(
        &cluster,
        0,
        &format!("mainstay backup keygen {dir}/key 2>/dev/null"),
    );
    install_unit(
        &cluster,
        0,
        &format!("ETCD_BACKUP_TARGET={dir}/target\nETCD_BACKUP_ENCRYPT_TO={key}"),
    );
    let saved = paste(&cluster, 0, "mainstay backup now -w json");
    assert!(saved.contains(".age\""), "{saved}");
}
