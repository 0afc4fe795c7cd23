//! Splits clusters in the ways that an operator might. Only a replacement may stop a cluster that is serving, and any other
//! split is prevented at the start or reported.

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

/// Runs `recover` or `rejoin` with the settings of a member, and confirms whatever its dry run has shown.
#[track_caller]
fn offline(cluster: &Cluster<'_>, at: usize, command: &str, args: &[&str]) -> String {
    let (is_done, plan) = try_offline(cluster, at, command, &[args, &["--dry-run"]].concat());
    assert!(is_done, "{plan}");
    let (_, rest) = plan
        .split_once("A script confirms this by ")
        .expect("a confirmation");
    let answers = rest.lines().next().unwrap_or_default().split(' ');
    let (is_done, text) = try_offline(
        cluster,
        at,
        command,
        &Vec::from_iter(args.iter().copied().chain(answers)),
    );
    assert!(is_done, "{text}");
    plan + &text
}

pub fn try_offline(cluster: &Cluster<'_>, at: usize, command: &str, args: &[&str]) -> (bool, String) {
    let own = [
        format!("--name=m{at}"),
        format!("--data-dir={}", cluster.members[at].data().display()),
        format!("--initial-advertise-peer-urls={}", cluster.peer(at)),
    ];
    let settings = Vec::from_iter(own.iter().chain(&cluster.flags).map(String::as_str));
    conformance::run(
        &cluster.harness.mainstay,
        &[&[command], args, &["--"], &settings].concat(),
    )
}

pub fn cluster_id(cluster: &Cluster<'_>, at: usize) -> u64 {
    get(cluster, at, "any")["header"]["cluster_id"]
        .as_u64()
        .expect("a cluster ID")
}

#[track_caller]
fn wait_for_report(cluster: &Cluster<'_>, at: usize, words: &str) {
    eventually("status reports the split", || {
        let (has_passed, text) = cluster.try_ctl(at, &["status"], "");
        (!has_passed && text.contains(words)).then_some(())
    });
}

#[test]
fn a_forced_or_copied_member_does_not_serve_beside_the_majority() {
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
        "run 'mainstay recover'",
    );

    // Without the list, the flag works as in etcd.
    cluster.stop(1, Stop::Kill);
    cluster.stop(2, Stop::Kill);
    let flags = std::mem::take(&mut cluster.flags);
    cluster.spawn(0, &["--force-new-cluster"]);
    (0..8).for_each(|_| cluster.put(0, "forced"));
    cluster.stop(0, Stop::Term);
    cluster.flags = flags;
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
    wait_for_report(&cluster, 1, "m0 belongs to a separate cluster");
    cluster.stop(0, Stop::Kill);
    let text = offline(&cluster, 0, "rejoin", &[&cluster.endpoint(1), "--accept-loss"]);
    assert!(text.contains("1 key at revision 9"), "{text}");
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
fn separate_restores_wait_for_the_operator_and_report_a_split_of_their_making() {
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
    for at in [0, 1] {
        assert_fenced(&cluster, at);
        cluster.ctl(at, &["unfence"]);
        cluster.ctl(at, &["put", "key", "value"]);
    }
    for at in [0, 1] {
        wait_for_report(&cluster, at, "A separate cluster accepts writes");
        cluster.ctl(at, &["put", "key", "value"]);
    }
    // Both members have the same ID, but `doctor` must not give the URL of one as that of the other.
    for (ours, theirs) in [(0, 1), (1, 0)] {
        let (ours, theirs) = (cluster.endpoint(ours), cluster.endpoint(theirs));
        let alias = theirs.replace("127.0.0.1", "localhost");
        let endpoints = format!("--endpoints={ours},{alias},{theirs}");
        let report = eventually("doctor reaches both clusters", || {
            let args = ["doctor", "--window=0s", "-w=json", &endpoints];
            Some(conformance::run(&harness.mainstay, &args).1).filter(|it| it.contains("each has a leader"))
        });
        assert!(
            report.contains(&format!("\"text\":\"{ours} and http://")),
            "{report}"
        );
    }
    // With copied settings, one of them sends its clients to the other.
    cluster.stop(1, Stop::Term);
    cluster.spawn(1, &[&format!("--advertise-client-urls={}", cluster.endpoint(0))]);
    eventually("doctor sees where the advertised URL leads", || {
        let (_, report) = cluster.try_ctl(1, &["doctor", "--window=0s", "-w=json"], "");
        report
            .contains("has this cluster's ID, but has split off")
            .then_some(())
    });
}

#[test]
fn doctor_names_an_unrelated_cluster_at_an_advertised_url() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "split-unrelated", 2);
    cluster.spawn(0, &[&cluster.initial(&[0])]);
    cluster.wait(0);
    let copied = format!("--advertise-client-urls={}", cluster.endpoint(0));
    cluster.spawn(1, &[&cluster.initial(&[1]), &copied]);
    let words = format!("the data of another cluster, {:x}", cluster_id(&cluster, 0));
    eventually("doctor sees where the advertised URL leads", || {
        let (_, report) = cluster.try_ctl(1, &["doctor", "--window=0s", "-w=json"], "");
        report.contains(&words).then_some(())
    });
}

#[test]
fn a_member_that_has_joined_one_twin_does_not_count_for_the_other() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "split-twins", 3);
    cluster.spawn(0, &[&cluster.initial(&[0])]);
    cluster.put(0, "kept");
    cluster.stop(0, Stop::Term);
    conformance::copy(&cluster.members[0].data(), &cluster.members[1].data());
    for at in [0, 1] {
        cluster.spawn(at, &[]);
        cluster.put(at, "own");
    }
    cluster.spawn(2, &[&format!("--join={}", cluster.endpoint(0))]);
    cluster.put(2, "joined");

    for (order, foreign) in [([1, 0, 2], &[0, 2][..]), ([2, 0, 1], &[1]), ([0, 1, 2], &[1])] {
        let endpoints = order.map(|at| cluster.endpoint(at)).join(",");
        let args = ["doctor", "--window=0s", "-w=json", "--endpoints", &endpoints];
        eventually(&format!("doctor sets {foreign:?} apart from {order:?}"), || {
            let report = conformance::run(&harness.mainstay, &args).1;
            let is_apart = |at: &usize| report.contains(&format!("{} belong to", cluster.endpoint(*at)));
            (Vec::from_iter((0..3).filter(is_apart)) == foreign).then_some(())
        });
    }
}

#[test]
fn a_single_member_that_takes_up_a_longer_list_serves_once_it_has_grown() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "split-growing", 2);
    cluster.spawn(0, &[&cluster.initial(&[0])]);
    cluster.put(0, "kept");
    cluster.stop(0, Stop::Term);
    configure(&mut cluster, &[0, 1]);
    cluster.spawn(0, &[]);
    assert_fenced(&cluster, 0);
    cluster.spawn(1, &[]);
    wait_for_voters(&cluster, &[0, 1]);
    assert_eq!(get(&cluster, 1, "kept")["count"], 1);
}

#[test]
fn a_drill_is_never_told_to_touch_the_real_members() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "split-drill", 2);
    let file = cluster.members[0].dir.join("snapshot").display().to_string();
    cluster.spawn(0, &[&cluster.initial(&[0])]);
    cluster.put(0, "kept");
    cluster.ctl(0, &["snapshot", "save", &file]);
    let text = offline(&cluster, 1, "recover", &["--as=copy", "--snapshot", &file]);
    for harmful in ["replace", "stop all", "old or new"] {
        assert!(!text.contains(harmful), "{text}");
    }
    // An operator who has lost the steps runs the command again, perhaps without its flags.
    let (_, again) = try_offline(&cluster, 1, "recover", &[]);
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
    let from = format!("--cluster-id={:x}", cluster_id(&cluster, 0));
    cluster.stop(0, Stop::Term);

    let (is_done, text) = try_offline(
        &cluster,
        1,
        "recover",
        &["--gone=m0", &from.replace("cluster-id", "confirm")],
    );
    assert!(!is_done && text.contains("add --as=replacement"), "{text}");
    offline(&cluster, 1, "recover", &["--as=copy"]);
    assert!(!target.join("decisions").exists());
    cluster.spawn(0, &[]);
    cluster.put(0, "after the drill");
    let flags = std::mem::take(&mut cluster.flags);
    cluster.spawn(3, &["--replica", &format!("--join={}", cluster.endpoint(0))]);
    cluster.put(3, "through the replica");
    cluster.stop(3, Stop::Kill);
    cluster.stop(0, Stop::Term);

    cluster.flags = flags;
    offline(&cluster, 2, "recover", &[&from, "--as=replacement"]);
    cluster.spawn(0, &[]);
    assert_fenced(&cluster, 0);
    cluster.spawn(2, &[]);
    cluster.put(2, "new");
    cluster.flags.clear();
    cluster.spawn(3, &["--replica", &format!("--join={}", cluster.endpoint(0))]);
    cluster.ctl_until_success(3, &["get", "kept", "--consistency=s"]);
    assert_fenced(&cluster, 3);
    assert!(!cluster.try_ctl(3, &["get", "kept"], "").0);

    // An expiry rule deletes the record, and the new cluster writes it again.
    fs::remove_dir_all(target.join("decisions")).expect("the test's own files");
    eventually("the record is back", || {
        fs::read_dir(target.join("decisions")).ok()?.next()?.ok()
    });

    cluster.ctl(0, &["unfence"]);
    assert_eq!(get(&cluster, 0, "refused")["count"], serde_json::Value::Null);
    cluster.put(3, "kept through the replica");
    cluster.ctl(2, &["put", "the other cluster", "goes on"]);

    // Once the only voter is gone, the replica has the last copy.
    lose_disk(&mut cluster, 0);
    configure(&mut cluster, &[0]);
    cluster.spawn(0, &[]);
    wait_for_reason(&cluster, 0, &format!("{} has data", cluster.peer(3)));
}

#[test]
fn a_member_that_cannot_read_the_records_serves_and_says_so() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "split-unreadable", 1);
    let target = cluster.members[0].dir.join("backups");
    fs::create_dir_all(&target).expect("the test's own files");
    let target_flag = format!("--backup-target={}", target.display());
    cluster.spawn(
        0,
        &[&cluster.initial(&[0]), &target_flag, "--backup-log-interval=1s"],
    );
    cluster.put(0, "before");
    let is_failing = || cluster.members[0].metrics().contains("mainstay_backup_failing{");

    // Unlike missing permissions, a file in the folder's place also stops root.
    fs::write(target.join("decisions"), "").expect("the test's own files");
    eventually("the failure is reported", || is_failing().then_some(()));
    let (_, text) = cluster.try_ctl(0, &["doctor", "--window=0s"], "");
    assert!(text.contains("backup-failing"), "{text}");
    cluster.put(0, "meanwhile");
    fs::remove_file(target.join("decisions")).expect("the test's own files");
    eventually("the failure has ended", || (!is_failing()).then_some(()));
}

#[test]
fn an_unrelated_cluster_that_is_listed_by_mistake_is_reported_and_stops_nobody() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "split-unrelated", 2);
    cluster.spawn(1, &[&format!("--auto-cluster=m1={}", cluster.peer(1))]);
    configure(&mut cluster, &[0]);
    cluster.spawn(0, &[]);
    (0..2).for_each(|at| cluster.put(at, "own"));
    set_list(&cluster, &[0, 1]);
    for at in 0..2 {
        wait_for_report(&cluster, at, "A separate cluster accepts writes");
        cluster.ctl(at, &["put", "key", "value"]);
    }
    let (_, text) = cluster.try_ctl(1, &["doctor", "--window=0s"], "");
    assert!(
        text.contains("correct that list") && !text.contains("rejoin"),
        "{text}"
    );
    set_list(&cluster, &[0]);
    cluster.ctl_until_success(0, &["status"]);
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
    let id = cluster_id(&cluster, 0);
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
    let keep = ["unfence", "--endpoints", &cluster.endpoint(0)];
    assert!(conformance::run(&harness.mainstay, &keep).0);
    cluster.put(1, "kept");
}
