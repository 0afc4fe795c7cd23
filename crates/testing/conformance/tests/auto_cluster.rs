//! Follows clusters that run with `--auto-cluster` through their life, without a single membership command.

use std::fs;

use conformance::cluster::Cluster;
use conformance::{Harness, Program, Stop, eventually, page};

use crate::split::{cluster_id, try_offline};
use serde_json::Value;

/// Makes the cluster read its list from a file, and elect its leaders quickly.
pub fn configure(cluster: &mut Cluster<'_>, listed: &[usize]) {
    let file = cluster.members[0].dir.join("list");
    cluster
        .flags
        .push(format!("--auto-cluster-file={}", file.display()));
    cluster
        .flags
        .extend(["--heartbeat-interval=50", "--election-timeout=500"].map(str::to_owned));
    set_list(cluster, listed);
}

pub fn set_list(cluster: &Cluster<'_>, listed: &[usize]) {
    let list = cluster.initial(listed).replace("--initial-cluster=", "");
    fs::write(cluster.members[0].dir.join("list"), list).expect("the test's own files");
}

/// Waits until exactly the listed members vote, at their current addresses and under the IDs that they now have.
pub fn wait_for_voters(cluster: &Cluster<'_>, listed: &[usize]) {
    eventually(&format!("the voters are {listed:?}"), || {
        let (_, text) = cluster.try_ctl(listed[0], &["member", "list"], "");
        let is_voter = |&at: &usize| {
            let id = cluster
                .status(at)
                .and_then(|status| status["header"]["member_id"].as_u64());
            let (peer, client) = (cluster.peer(at), cluster.endpoint(at));
            id.is_some_and(|id| text.contains(&format!("{id:x}, started, m{at}, {peer}, {client}, false")))
        };
        (text.lines().count() == listed.len() && listed.iter().all(is_voter)).then_some(())
    });
}

pub fn wait_for_reason(cluster: &Cluster<'_>, at: usize, words: &str) {
    let health = || page(cluster.members[at].client_port(), "/health");
    eventually(&format!("m{at} says {words:?}"), || {
        health().contains(words).then_some(())
    });
}

pub fn lose_disk(cluster: &mut Cluster<'_>, at: usize) {
    cluster.stop(at, Stop::Kill);
    fs::remove_dir_all(cluster.members[at].data()).expect("the test's own files");
}

pub fn get(cluster: &Cluster<'_>, at: usize, key: &str) -> Value {
    let output = cluster.ctl_until_success(at, &["get", key, "-w", "json"]);
    serde_json::from_str(output.lines().next().unwrap_or_default()).expect("JSON")
}

#[test]
fn one_list_forms_repairs_shrinks_grows_and_moves_a_cluster() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "auto-life", 3);
    configure(&mut cluster, &[0, 1, 2]);
    cluster.spawn(0, &[]);
    cluster.spawn(1, &[]);
    wait_for_reason(&cluster, 0, "m2 at");
    assert!(page(cluster.members[0].client_port(), "/livez").contains("ok"));
    cluster.spawn(2, &[]);
    wait_for_voters(&cluster, &[0, 1, 2]);
    cluster.put(0, "kept");

    let lost = cluster.id(0);
    lose_disk(&mut cluster, 0);
    cluster.spawn(0, &[]);
    wait_for_voters(&cluster, &[0, 1, 2]);
    assert_ne!(cluster.id(0), lost);

    set_list(&cluster, &[0, 1]);
    assert!(cluster.server(2).wait().success());
    set_list(&cluster, &[0, 1, 2]);
    cluster.spawn(2, &[]);
    wait_for_voters(&cluster, &[0, 1, 2]);
    assert_eq!(
        crate::last_copy::inspect_copies(&harness, &cluster.members[2]).len(),
        1
    );

    // With all addresses changed, no quorum is left at the addresses that the membership has.
    let mut old_members = Vec::new();
    for at in cluster.all() {
        cluster.stop(at, Stop::Kill);
        let moved = cluster.members[at].with_other_ports();
        old_members.push(std::mem::replace(&mut cluster.members[at], moved));
    }
    set_list(&cluster, &[0, 1, 2]);
    cluster.start_all();
    wait_for_voters(&cluster, &[0, 1, 2]);
    let kept = get(&cluster, 2, "kept");
    assert_eq!(kept["count"], 1);
    let cluster_id = kept["header"]["cluster_id"].as_u64();

    for at in [0, 1] {
        lose_disk(&mut cluster, at);
    }
    for at in [0, 1] {
        cluster.spawn(at, &[]);
    }
    wait_for_reason(&cluster, 0, "run 'mainstay recover' on m2");
    assert!(
        cluster
            .try_ctl(0, &["doctor"], "")
            .1
            .contains("is waiting for its cluster: m2 has data")
    );

    // The members without data keep running during the recovery.
    let cluster_id = format!("{:x}", cluster_id.expect("a cluster ID"));
    cluster.stop(2, Stop::Kill);
    let (data, confirm) = (cluster.members[2].data(), format!("--confirm={cluster_id}"));
    let data = format!("--data-dir={}", data.display());
    let args = [
        "recover",
        &confirm,
        "--gone=m0,m1",
        "--",
        "--name=m2",
        &data,
        &cluster.flags[0],
    ];
    let (is_recovered, text) = conformance::run(&harness.mainstay, &args);
    assert!(is_recovered, "{text}");
    cluster.spawn(2, &[]);
    wait_for_voters(&cluster, &[0, 1, 2]);
    assert_eq!(get(&cluster, 0, "kept")["count"], 1);
}

#[test]
fn a_member_that_starts_during_a_recovery_waits_for_it() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "auto-make-way", 1);
    configure(&mut cluster, &[0]);
    let member = &cluster.members[0];
    fs::create_dir_all(member.data().join("member/snap")).expect("the test's own files");
    // These are the two locks that `mainstay recover` holds.
    let locks = [fs::File::open(member.data()), fs::File::create(member.db())].map(|file| {
        let file = file.expect("the test's own files");
        file.lock().expect("nobody else has the lock");
        file
    });
    cluster.spawn(0, &[]);
    wait_for_reason(&cluster, 0, "is working on its data directory");
    for file in locks.iter().rev() {
        file.unlock().expect("we have the lock");
    }
    cluster.put(0, "afterwards");
}

#[test]
fn a_cluster_without_disks_waits_until_a_person_restores_it() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "auto-recover", 2);
    configure(&mut cluster, &[0, 1]);
    let target = cluster.members[0].dir.join("backups");
    let target_flag = format!("--backup-target={}", target.display());
    cluster
        .flags
        .extend([target_flag.clone(), "--backup-log-interval=1s".to_owned()]);
    let spawn_all =
        |cluster: &mut Cluster<'_>| cluster.all().into_iter().for_each(|at| cluster.spawn(at, &[]));
    spawn_all(&mut cluster);
    wait_for_reason(&cluster, 0, "it can't be read");
    fs::create_dir(&target).expect("the test's own files");

    // For the second restore, the operator has to choose between the backups of two clusters.
    for key in ["first", "second"] {
        wait_for_voters(&cluster, &[0, 1]);
        cluster.put(0, key);
        let before = get(&cluster, 0, key)["header"]["revision"]
            .as_i64()
            .expect("a revision");
        let id = cluster_id(&cluster, 0);
        let endpoints = format!("--endpoints={}", cluster.endpoint(0));
        let (is_saved, text) =
            conformance::run(&harness.mainstay, &["backup", "now", &target_flag, &endpoints]);
        assert!(is_saved, "{text}");
        lose_disk(&mut cluster, 0);
        cluster.stop(1, Stop::Kill);
        fs::rename(cluster.members[1].data(), cluster.members[1].dir.join(key))
            .expect("the test's own files");
        spawn_all(&mut cluster);
        wait_for_reason(&cluster, 1, "run 'mainstay recover'");
        let mut args = vec![
            "--gone=m1".to_owned(),
            format!("--confirm={id:x}"),
            "--as=replacement".to_owned(),
        ];
        let mut attempt = |flag: Option<String>| {
            args.extend(flag);
            try_offline(
                &cluster,
                0,
                "recover",
                &Vec::from_iter(args.iter().map(String::as_str)),
            )
        };
        let (mut is_done, mut text) = attempt(None);
        if key == "second" {
            assert!(!is_done && text.contains("(replaced)"), "{text}");
            (is_done, text) = attempt(Some(format!("--cluster-id={id:x}")));
        }
        assert!(is_done && text.contains("starts by itself"), "{text}");
        let found = get(&cluster, 0, key);
        assert_eq!(found["count"], 1);
        assert!(found["header"]["revision"].as_i64().expect("a revision") > before);
    }

    // No cluster needs its target in order to serve.
    wait_for_voters(&cluster, &[0, 1]);
    let unmounted = target.with_extension("unmounted");
    cluster
        .all()
        .into_iter()
        .for_each(|at| cluster.stop(at, Stop::Kill));
    fs::rename(&target, &unmounted).expect("the test's own files");
    spawn_all(&mut cluster);
    cluster.put(1, "without the target");
    fs::rename(&unmounted, &target).expect("the test's own files");

    // A disk of the first cluster comes back, and must not revive that cluster.
    lose_disk(&mut cluster, 1);
    fs::rename(cluster.members[1].dir.join("first"), cluster.members[1].data())
        .expect("the test's own files");
    cluster.spawn(1, &[]);
    eventually("the old disk is fenced", || {
        cluster
            .server(1)
            .log()
            .contains("has replaced its cluster")
            .then_some(())
    });
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn an_etcd_cluster_takes_up_the_mode_and_leaves_it_again() {
    let harness = Harness::find();
    for &(etcd, _) in harness.pairs().iter().filter(|(etcd, _)| etcd.line() != "3.8") {
        let mut cluster = Cluster::start(&harness, "auto-swap", &[etcd; 3], &[]);
        cluster.put(0, "kept");
        let version = |cluster: &Cluster<'_>| {
            cluster.status(0).expect("a status")["version"]
                .as_str()
                .expect("a version")[..3]
                .to_owned()
        };
        let before = version(&cluster);
        configure(&mut cluster, &[0, 1, 2]);
        lose_disk(&mut cluster, 0);
        cluster.programs = vec![Program::Mainstay(""); 3];
        cluster.spawn(0, &[]);
        wait_for_reason(&cluster, 0, "runs without --auto-cluster");
        for at in [1, 2] {
            cluster.restart(at, Stop::Term);
        }
        wait_for_voters(&cluster, &[0, 1, 2]);
        assert_eq!(version(&cluster), before);
        (cluster.programs, cluster.flags) = (vec![etcd; 3], Vec::new());
        for at in cluster.all() {
            cluster.restart(at, Stop::Term);
        }
        cluster.put(0, "after");
        assert_eq!(cluster.agree(&[0, 1, 2]), 3);
    }
}

#[test]
fn a_cluster_of_one_refuses_a_second_voter_that_could_never_start() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "auto-by-hand", 1);
    configure(&mut cluster, &[0]);
    cluster.spawn(0, &[]);
    wait_for_voters(&cluster, &[0]);
    let (is_added, text) = cluster.try_ctl(0, &["member", "add", "m1", "--peer-urls=http://127.0.0.1:1"], "");
    assert!(!is_added && text.contains("add it to the list"), "{text}");
}

#[test]
fn a_member_that_has_run_by_accident_founds_no_cluster_beside_a_target() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "auto-leftover", 3);
    cluster.spawn(0, &[&cluster.initial(&[0])]);
    cluster.wait(0);
    cluster.stop(0, Stop::Term);
    configure(&mut cluster, &[0, 1, 2]);
    let target = cluster.members[0].dir.join("backups");
    fs::create_dir(&target).expect("the test's own files");
    cluster
        .flags
        .push(format!("--backup-target={}", target.display()));
    (0..3).for_each(|at| cluster.spawn(at, &[]));
    wait_for_reason(&cluster, 1, "never held a key");
    // It must not have left a backup either, or the advice would lead nowhere.
    lose_disk(&mut cluster, 0);
    cluster.spawn(0, &[]);
    wait_for_voters(&cluster, &[0, 1, 2]);
}
