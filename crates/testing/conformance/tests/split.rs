//! Splits clusters in the ways that an operator might, and checks that only one side goes on accepting writes.

use std::fs;

use conformance::cluster::Cluster;
use conformance::{Harness, Program, Stop, eventually};

use crate::auto_cluster::{configure, get, lose_disk, set_list, wait_for_reason, wait_for_voters};

#[track_caller]
fn assert_fenced(cluster: &Cluster<'_>, at: usize) {
    wait_for_reason(cluster, at, "FENCED");
    for args in [&["put", "refused", "x"][..], &["lease", "grant", "60"]] {
        let (is_done, text) = cluster.try_ctl(at, args, "");
        assert!(!is_done && text.contains("refuses writes"), "{args:?}: {text}");
    }
}

#[track_caller]
fn assert_exits_with(cluster: &mut Cluster<'_>, at: usize, flags: &[&str], words: &str) {
    cluster.spawn(at, flags);
    assert!(!cluster.server(at).wait().success());
    let log = cluster.server(at).log();
    assert!(log.contains(words), "{log}");
}

/// Runs `mainstay recover` with the settings of a member.
#[track_caller]
fn recover(harness: &Harness, cluster: &Cluster<'_>, at: usize, args: &[&str]) -> String {
    let (is_done, text) = try_recover(harness, cluster, at, args);
    assert!(is_done, "{text}");
    text
}

fn try_recover(harness: &Harness, cluster: &Cluster<'_>, at: usize, args: &[&str]) -> (bool, String) {
    let own = [
        format!("--name=m{at}"),
        format!("--data-dir={}", cluster.members[at].data().display()),
        format!("--initial-advertise-peer-urls={}", cluster.peer(at)),
    ];
    let settings = Vec::from_iter(own.iter().chain(&cluster.flags).map(String::as_str));
    conformance::run(
        &harness.mainstay,
        &[&["recover"], args, &["--"], &settings].concat(),
    )
}

#[test]
fn a_forced_or_copied_member_gives_way_to_the_majority() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "split-forced", 3);
    configure(&mut cluster, &[0, 1, 2]);
    cluster.start_all();
    wait_for_voters(&cluster, &[0, 1, 2]);
    cluster.stop(0, Stop::Kill);
    cluster.put(1, "acknowledged");
    assert_exits_with(
        &mut cluster,
        0,
        &["--force-new-cluster"],
        "m1 is running with its data",
    );

    // With the others down, nothing speaks against the flag. The forced member then gets ahead of them.
    cluster.stop(1, Stop::Kill);
    cluster.stop(2, Stop::Kill);
    cluster.spawn(0, &["--force-new-cluster"]);
    (0..8).for_each(|_| cluster.put(0, "forced"));
    cluster.spawn(1, &[]);
    assert_fenced(&cluster, 0);
    // Neither the silence of the other side nor a restart lifts the fence.
    cluster.stop(1, Stop::Kill);
    cluster.stop(0, Stop::Term);
    cluster.spawn(0, &[]);
    assert_fenced(&cluster, 0);
    assert!(
        cluster
            .ctl(0, &["get", "forced", "--consistency=s"])
            .contains("forced")
    );

    cluster.spawn(1, &[]);
    cluster.spawn(2, &[]);
    assert_eq!(get(&cluster, 1, "acknowledged")["count"], 1);
    eventually("doctor names the split", || {
        cluster
            .try_ctl(1, &["doctor"], "")
            .1
            .contains("continues without m0")
            .then_some(())
    });
    cluster.stop(0, Stop::Kill);
    recover(&harness, &cluster, 0, &["--rejoin", &cluster.endpoint(1)]);
    cluster.spawn(0, &[]);
    wait_for_voters(&cluster, &[0, 1, 2]);
    assert_eq!(get(&cluster, 0, "acknowledged")["count"], 1);

    // A staging cluster made from copied volumes would talk to the original.
    cluster.stop(0, Stop::Term);
    let staging = cluster.members[0].with_other_ports();
    let (own, flags) = (
        std::mem::replace(&mut cluster.members[0], staging),
        std::mem::take(&mut cluster.flags),
    );
    let list = format!("--auto-cluster=m0={}", cluster.peer(0));
    assert_exits_with(&mut cluster, 0, &[&list], "still running at");
    let _staging = std::mem::replace(&mut cluster.members[0], own);
    cluster.flags = flags;

    fs::remove_dir_all(cluster.members[0].data()).expect("the test's own files");
    cluster.stop(1, Stop::Term);
    conformance::copy(&cluster.members[1].data(), &cluster.members[0].data());
    assert_exits_with(&mut cluster, 0, &[], "its data directory belongs to m1");
}

#[test]
fn separate_restores_wait_for_the_operator_who_may_change_their_mind() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "split-restored", 2);
    cluster.spawn(0, &[&cluster.initial(&[0])]);
    cluster.put(0, "kept");
    let file = cluster.members[0].dir.join("snapshot").display().to_string();
    cluster.ctl(0, &["snapshot", "save", &file]);
    lose_disk(&mut cluster, 0);
    configure(&mut cluster, &[0, 1]);
    for at in [0, 1] {
        let data = format!("--data-dir={}", cluster.members[at].data().display());
        assert!(conformance::run(&harness.mainstay, &["snapshot", "restore", &file, &data]).0);
        cluster.spawn(at, &[]);
    }
    assert_fenced(&cluster, 1);
    for (kept, other) in [(0, 1), (1, 0)] {
        assert_fenced(&cluster, kept);
        cluster.ctl(kept, &["recover", "--keep"]);
        cluster.ctl(kept, &["put", "key", "value"]);
        eventually("the other side hears of the decision", || {
            cluster
                .try_ctl(other, &["doctor", "-w", "json", "--window=1s"], "")
                .1
                .contains("has replaced")
                .then_some(())
        });
        assert_fenced(&cluster, other);
    }
}

#[test]
fn a_drill_is_never_told_to_touch_the_real_members() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "split-drill", 2);
    let file = cluster.members[0].dir.join("snapshot").display().to_string();
    cluster.spawn(0, &[&cluster.initial(&[0])]);
    cluster.put(0, "kept");
    cluster.ctl(0, &["snapshot", "save", &file]);
    let drill = ["--as=copy", "--snapshot", &file];
    let plan = recover(&harness, &cluster, 1, &[&drill[..], &["--dry-run"]].concat());
    let answers = plan
        .split_whitespace()
        .filter(|word| word.starts_with("--gone=") || word.starts_with("--confirm="));
    let steps = recover(&harness, &cluster, 1, &Vec::from_iter(answers.chain(drill)));
    for harmful in ["replace", "stop all", "old or new"] {
        assert!(
            !plan.contains(harmful) && !steps.contains(harmful),
            "{plan}{steps}"
        );
    }
    // An operator who has lost the steps runs the command again, perhaps without its flags.
    let (_, again) = try_recover(&harness, &cluster, 1, &[]);
    assert!(again.contains("machine of the copy"), "{again}");
    cluster.spawn(1, &[]);
    cluster.put(1, "in the copy");
    cluster.put(0, "in the original");
}

#[test]
fn only_a_replacement_fences_the_old_cluster_and_its_replica() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "split-recovered", 4);
    let target = cluster.members[0].dir.join("backups");
    let target_flag = format!("--backup-target={}", target.display());
    cluster
        .flags
        .extend([target_flag.clone(), "--backup-log-interval=1s".to_owned()]);
    cluster.spawn(0, &[&cluster.initial(&[0])]);
    cluster.put(0, "kept");
    cluster.ctl_until_success(0, &["backup", "now", &target_flag]);
    let old = get(&cluster, 0, "kept")["header"]["cluster_id"]
        .as_u64()
        .expect("a cluster ID");
    let (confirm, from) = (format!("--confirm={old:x}"), format!("--cluster-id={old:x}"));
    cluster.stop(0, Stop::Term);

    let copy = recover(
        &harness,
        &cluster,
        1,
        &[&confirm, &from, "--gone=m0", "-w", "json"],
    );
    let copy = copy
        .lines()
        .find_map(|line| serde_json::from_str::<serde_json::Value>(line).ok())
        .expect("JSON");
    assert_eq!(copy["is_copy"], true);
    let records = target.join("decisions");
    fs::create_dir_all(&records).expect("the test's own files");
    fs::write(records.join(format!("7-replaces-{old:016x}.1")), "{}").expect("the test's own files");
    cluster.spawn(0, &[]);
    eventually("the unreadable record is noticed", || {
        cluster.server(0).log().contains("7-replaces").then_some(())
    });
    cluster.put(0, "after the drill");
    let flags = std::mem::take(&mut cluster.flags);
    cluster.spawn(3, &["--replica", &format!("--join={}", cluster.endpoint(0))]);
    cluster.put(3, "through the replica");
    cluster.stop(3, Stop::Kill);
    cluster.stop(0, Stop::Term);

    cluster.flags = flags;
    let gone = format!("--gone=m0,m3,{}", copy["new_cluster_id"].as_str().expect("an ID"));
    recover(
        &harness,
        &cluster,
        2,
        &[&confirm, &from, &gone, "--as=replacement"],
    );
    cluster.spawn(0, &[]);
    assert_fenced(&cluster, 0);
    cluster.spawn(2, &[]);
    cluster.put(2, "new");
    cluster.flags.clear();
    cluster.spawn(3, &["--replica", &format!("--join={}", cluster.endpoint(0))]);
    cluster.ctl_until_success(3, &["get", "kept", "--consistency=s"]);
    assert_fenced(&cluster, 3);
    assert!(!cluster.try_ctl(3, &["get", "kept"], "").0);

    cluster.ctl(0, &["recover", "--keep"]);
    assert_eq!(get(&cluster, 0, "refused")["count"], serde_json::Value::Null);
    cluster.put(3, "kept through the replica");
    assert_fenced(&cluster, 2);

    // Once the only voter is gone, the replica has the last copy.
    lose_disk(&mut cluster, 0);
    configure(&mut cluster, &[0]);
    cluster.spawn(0, &[]);
    wait_for_reason(&cluster, 0, &format!("{} has data", cluster.peer(3)));
}

/// Machines that share a backup target, and on each of which a cluster of one member can run.
fn sites<'a>(harness: &'a Harness, name: &str, machines: usize) -> Cluster<'a> {
    let mut cluster = Cluster::own(harness, name, machines);
    let target = cluster.members[0].dir.join("backups");
    fs::create_dir(&target).expect("the test's own files");
    cluster.flags = vec![
        format!("--backup-target={}", target.display()),
        "--backup-log-interval=1s".to_owned(),
    ];
    cluster
}

fn start_alone(cluster: &mut Cluster<'_>, at: usize) {
    cluster.spawn(
        at,
        &["--name=m0", &format!("--auto-cluster=m0={}", cluster.peer(at))],
    );
}

/// Starts the member at `to` on a copy of the disk of the stopped member at `from`.
fn move_disk(cluster: &mut Cluster<'_>, from: usize, to: usize) {
    let _ = fs::remove_dir_all(cluster.members[to].data());
    conformance::copy(&cluster.members[from].data(), &cluster.members[to].data());
    start_alone(cluster, to);
    eventually("the member has stored its new address", || {
        let (_, members) = cluster.try_ctl(to, &["member", "list"], "");
        members.contains(&cluster.peer(to)).then_some(())
    });
}

/// Waits until the cluster at `at` has a backup with that address, and has archived a new key.
fn put_and_archive(cluster: &Cluster<'_>, at: usize, key: &str) {
    cluster.put(at, key);
    let id = get(cluster, at, key)["header"]["cluster_id"]
        .as_u64()
        .expect("a cluster ID");
    let folder = cluster.members[0].dir.join(format!("backups/{id:016x}/full"));
    let line = [
        "backup",
        "get",
        key,
        "--at=latest",
        &cluster.flags[0],
        &format!("--cluster-id={id:x}"),
    ];
    eventually("the key and the address are in the target", || {
        let mut files = fs::read_dir(&folder).ok()?.flatten();
        let has_address = files
            .any(|file| fs::read_to_string(file.path()).is_ok_and(|text| text.contains(&cluster.peer(at))));
        let (_, text) = conformance::run(&cluster.harness.mainstay, &line);
        (has_address && text.lines().any(|line| line == key)).then_some(())
    });
}

#[test]
fn keeping_a_moved_cluster_fences_its_old_disks_through_the_target() {
    let harness = Harness::find();
    let mut cluster = sites(&harness, "split-moved", 3);
    start_alone(&mut cluster, 0);
    cluster.put(0, "old");
    // Both clusters will talk to this replica.
    cluster.spawn(2, &["--replica", &format!("--join={}", cluster.endpoint(0))]);
    cluster.put(2, "through the replica");
    cluster.stop(0, Stop::Term);
    move_disk(&mut cluster, 0, 1);
    cluster.put(2, "after the move");
    assert!(
        cluster
            .try_ctl(2, &["recover", "--keep"], "")
            .1
            .contains("has no vote")
    );
    cluster.ctl(1, &["recover", "--keep"]);
    eventually("the target has the decision", || {
        fs::read_dir(cluster.members[0].dir.join("backups/decisions"))
            .ok()?
            .next()?
            .ok()
    });

    start_alone(&mut cluster, 0);
    eventually("the old cluster gives way", || {
        cluster
            .server(0)
            .log()
            .contains("has replaced its cluster")
            .then_some(())
    });
    assert_fenced(&cluster, 0);
    cluster.ctl(1, &["put", "new", "x"]);
}

#[test]
fn a_cluster_that_has_failed_over_and_moved_back_restores_its_own_data() {
    let harness = Harness::find();
    let mut cluster = sites(&harness, "split-failback", 2);
    cluster.flags.push("--auto-restore".to_owned());
    start_alone(&mut cluster, 0);
    put_and_archive(&cluster, 0, "old");
    lose_disk(&mut cluster, 0);
    start_alone(&mut cluster, 1);
    put_and_archive(&cluster, 1, "failed over");
    cluster.stop(1, Stop::Term);
    move_disk(&mut cluster, 1, 0);
    put_and_archive(&cluster, 0, "moved back");
    lose_disk(&mut cluster, 0);
    start_alone(&mut cluster, 0);
    assert_eq!(get(&cluster, 0, "moved back")["count"], 1);
}

#[test]
fn keeping_a_cluster_that_was_restored_elsewhere_fences_its_original() {
    let harness = Harness::find();
    let mut cluster = sites(&harness, "split-failover", 2);
    cluster.flags.push("--auto-restore".to_owned());
    start_alone(&mut cluster, 0);
    put_and_archive(&cluster, 0, "old");
    cluster.stop(0, Stop::Kill);
    start_alone(&mut cluster, 1);
    cluster.put(1, "new");
    start_alone(&mut cluster, 0);
    cluster.put(0, "a copy doesn't stop it");
    cluster.ctl(1, &["recover", "--keep"]);
    assert_fenced(&cluster, 0);
}

#[test]
fn keeping_a_cluster_spares_an_unrelated_one_that_is_listed_by_mistake() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "split-unrelated", 2);
    start_alone(&mut cluster, 1);
    configure(&mut cluster, &[0]);
    cluster.spawn(0, &[]);
    (0..2).for_each(|at| cluster.put(at, "own"));
    set_list(&cluster, &[0, 1]);
    assert_fenced(&cluster, 0);
    let (is_done, text) = cluster.try_ctl(0, &["recover", "--keep"], "");
    assert!(!is_done && text.contains("correct the list"), "{text}");
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_fenced_voter_takes_the_leadership_from_etcd() {
    let harness = Harness::find();
    let programs = [
        Program::Mainstay("3.7"),
        Program::Etcd("3.7"),
        Program::Etcd("3.7"),
    ];
    let mut cluster = Cluster::start(&harness, "split-etcd", &programs, &[]);
    cluster.put(0, "old");
    let id = get(&cluster, 0, "old")["header"]["cluster_id"]
        .as_u64()
        .expect("a cluster ID");
    cluster.make_leader(1);
    cluster.stop(0, Stop::Term);
    let target = cluster.members[0].dir.join("backups");
    fs::create_dir_all(target.join("decisions")).expect("the test's own files");
    fs::write(
        target.join(format!("decisions/{:016x}-replaces-{id:016x}.1", 7)),
        "",
    )
    .expect("written");
    cluster.spawn(0, &[&format!("--backup-target={}", target.display())]);
    assert_fenced(&cluster, 0);
    eventually("the fenced member leads", || {
        (cluster.leader() == 0).then_some(())
    });
    for args in [["put", "refused", "x"], ["get", "old", "--keys-only"]] {
        assert!(
            !cluster
                .try_ctl(1, &[&args[..], &["--command-timeout=1s"]].concat(), "")
                .0
        );
    }
    let keep = ["recover", "--keep", "--endpoints", &cluster.endpoint(0)];
    assert!(conformance::run(&harness.mainstay, &keep).0);
    cluster.put(1, "kept");
}
