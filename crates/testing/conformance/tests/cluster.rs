//! Clusters of three members that run Mainstay, etcd, or both. They elect leaders, replicate, continue while one member
//! is down, and bring back a member that needs a snapshot.

use std::process::Command;

use conformance::cluster::{Cluster, FREQUENT_SNAPSHOTS};
use conformance::{Harness, Program, Stop};

const ALL: [usize; 3] = [0, 1, 2];

/// Each member leads, is stopped with SIGKILL or SIGTERM, and then catches up with the others.
fn check_restarts(harness: &Harness, name: &str, programs: [Program; 3]) {
    let mut cluster = Cluster::start(harness, name, &programs, &[]);
    for (round, how) in [Stop::Kill, Stop::Term].into_iter().enumerate() {
        for at in 0..3 {
            cluster.make_leader(at);
            for through in 0..3 {
                cluster.put(through, &format!("led-{round}-{at}-{through}"));
            }
            cluster.stop(at, how);
            for other in [(at + 1) % 3, (at + 2) % 3] {
                cluster.put(other, &format!("without-{round}-{at}-{other}"));
            }
            cluster.spawn(at, &[]);
            cluster.wait(at);
            assert_eq!(cluster.agree(&ALL), 3);
        }
    }
    // All members stop at the same time.
    for at in 0..3 {
        cluster.stop(at, Stop::Kill);
    }
    for at in 0..3 {
        cluster.spawn(at, &[]);
    }
    for at in 0..3 {
        cluster.wait(at);
    }
    cluster.put(0, "after all");
    assert_eq!(cluster.agree(&ALL), 3);
    cluster.end();
}

/// Checks that a follower catches up from a snapshot when the leader has already compacted the entries it needs. The
/// follower must also be able to restart if it is killed right after installing the snapshot.
fn catch_up(harness: &Harness, name: &str, leader: Program, lagging: Program, third: Program) {
    let mut cluster = Cluster::new(harness, name, &[leader, lagging, third], &[]);
    cluster.snapshots = Some(FREQUENT_SNAPSHOTS);
    cluster.start_all();
    cluster.make_leader(0);
    cluster.stop(1, Stop::Kill);
    let member = &cluster.members[0];
    let mut load = harness.start_load(&member.endpoint(), &member.journal(), &["-seed", "7"]);
    // etcd 3.5.12 always keeps 5,000 entries for a follower that lags behind.
    let rounds = if leader == Program::Etcd("3.5.12") { 7 } else { 1 };
    (0..rounds).for_each(|_| load.wait_for_lines(&member.journal(), 2500));
    load.end();
    cluster.make_leader(0);
    cluster.spawn(1, &[]);
    cluster.wait(1);
    assert_eq!(cluster.agree(&ALL), 3);
    let log = cluster.server(1).log();
    assert!(log.contains("\"applied snapshot\""), "{name}: {log}");
    cluster.stop(1, Stop::Kill);
    cluster.put(0, "later");
    cluster.spawn(1, &[]);
    cluster.wait(1);
    cluster.put(1, "last");
    assert_eq!(cluster.agree(&ALL), 3);
    cluster.end();
}

#[test]
fn members_of_mainstay_survive_restarts_and_send_snapshots() {
    let harness = Harness::find();
    let lines: &[&str] = if harness.is_long {
        &["3.7", "3.6", "3.5"]
    } else {
        &["3.7"]
    };
    for &line in lines {
        let ours = Program::Mainstay(line);
        check_restarts(&harness, &format!("cluster-ours-{line}"), [ours, ours, ours]);
        if harness.is_long {
            catch_up(&harness, &format!("cluster-among-ours-{line}"), ours, ours, ours);
        }
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn mixed_clusters_survive_restarts() {
    let harness = Harness::find();
    for &(etcd, ours) in harness.pairs() {
        let line = etcd.line();
        check_restarts(&harness, &format!("cluster-one-{line}"), [etcd, ours, etcd]);
        if harness.is_long {
            check_restarts(&harness, &format!("cluster-two-{line}"), [ours, etcd, ours]);
        }
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_follower_that_lags_behind_installs_a_snapshot() {
    let harness = Harness::find();
    for &(etcd, ours) in harness.pairs() {
        let line = etcd.line();
        catch_up(&harness, &format!("cluster-to-ours-{line}"), etcd, ours, ours);
        catch_up(&harness, &format!("cluster-to-go-{line}"), ours, etcd, ours);
    }
}

/// A killed etcd forgets that its last entry was committed, although its data file has that entry. Its snapshots are
/// then later than their labels, and here it can't commit anything until one of them has been installed.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_killed_etcd_regains_its_quorum_by_sending_a_snapshot() {
    let harness = Harness::find();
    for &(etcd, ours) in harness.pairs() {
        let name = format!("cluster-killed-{}", etcd.line());
        let mut cluster = Cluster::new(&harness, &name, &[etcd, ours, etcd], &[]);
        cluster.snapshots = Some(FREQUENT_SNAPSHOTS);
        cluster.start_all();
        cluster.make_leader(0);
        cluster.stop(1, Stop::Kill);
        // Taking a snapshot would save the commit index, so stop between two of them.
        for key in 0.. {
            cluster.put(0, &key.to_string());
            let index = cluster.status(0).expect("it runs")["raftIndex"].as_u64();
            if key > 30 && index.expect("an index") % (u64::from(FREQUENT_SNAPSHOTS.count) + 1) == 5 {
                break;
            }
        }
        // This commits the data file.
        cluster.ctl(0, &["defrag"]);
        cluster.stop(0, Stop::Kill);
        cluster.stop(2, Stop::Kill);
        (0..2).for_each(|at| cluster.spawn(at, &[]));
        (0..2).for_each(|at| cluster.wait(at));
        cluster.restart(1, Stop::Kill);
        cluster.put(1, "after");
        cluster.spawn(2, &[]);
        cluster.wait(2);
        assert_eq!(cluster.agree(&ALL), 3);
        cluster.end();
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn the_releases_of_kubeadm_exchange_snapshots_with_mainstay() {
    let harness = Harness::find();
    for release in ["3.5.12", "3.6.5"] {
        let etcd = Program::Etcd(release);
        let ours = Program::Mainstay(etcd.line());
        catch_up(&harness, &format!("cluster-to-ours-{release}"), etcd, ours, ours);
        catch_up(&harness, &format!("cluster-to-go-{release}"), ours, etcd, ours);
    }
}

/// `doctor` must report nothing for a healthy cluster, even if some members run etcd, and must report a member that is
/// down.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn the_doctor_finds_a_member_that_is_down() {
    let harness = Harness::find();
    let (etcd, ours) = harness.pairs()[0];
    let mut cluster = Cluster::start(&harness, "cluster-doctor", &[ours, etcd, ours], &[]);
    let doctor = |cluster: &Cluster<'_>| {
        let output = Command::new(&harness.mainstay)
            .args(["ctl", "doctor", "--compare-data", "-w=json"])
            .args(["--ignore", crate::doctor::OF_TEST_MACHINE, "--ignore=runs-etcd"])
            .arg(format!("--endpoints={}", cluster.endpoint(0)))
            .output()
            .expect("it runs");
        let report: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
        (output.status.code(), report)
    };
    let (code, report) = doctor(&cluster);
    assert_eq!(
        (code, &report["findings"]),
        (Some(0), &serde_json::json!([])),
        "{report}"
    );
    assert_eq!(report["skipped"], serde_json::json!([]), "{report}");
    cluster.stop(1, Stop::Kill);
    let (code, report) = doctor(&cluster);
    assert_eq!(code, Some(7), "{report}");
    let found = &report["findings"][0];
    assert_eq!(
        (&found["check"], &found["severity"]),
        (&"member-down".into(), &"error".into()),
        "{report}"
    );
    cluster.end();
}
