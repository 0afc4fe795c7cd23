//! Rolling migration under load: Mainstay replaces the members of an etcd cluster one by one on the same data
//! directories, and then etcd replaces them again. After each step, every member takes a turn as leader. Clients must
//! not notice any of this.

use std::time::Instant;

use conformance::checking_client::CheckingClient;
use conformance::cluster::{Cluster, SnapshotSettings};
use conformance::{Harness, Program, Stop};

/// Snapshot settings that compact the raft log often enough for some restarted members to need a snapshot.
const SNAPSHOTS: SnapshotSettings = SnapshotSettings {
    count: 1000,
    catchup_entries: 100,
};

/// How many operations must succeed through each member before the test moves leadership on.
const LED: u32 = 25;

/// Runs a rolling migration, in which each of the `steps` restarts one member with another program. `how` selects the
/// signal that stops the member in each step.
fn roll(
    harness: &Harness,
    programs: [Program; 3],
    name: &str,
    steps: &[(usize, Program)],
    how: impl Fn(usize) -> Stop,
) {
    let began = Instant::now();
    let mut cluster = Cluster::new(harness, name, &programs, &[]);
    cluster.snapshots = Some(SNAPSHOTS);
    cluster.start_all();
    let endpoints: Vec<String> = cluster.members.iter().map(|member| member.endpoint()).collect();
    let mut client = CheckingClient::start(
        harness,
        "endurance",
        &endpoints,
        &["-seed", &programs[0].line().replace('.', "")],
    );
    lead_all(&cluster, &mut client, 0);
    for (step, (at, program)) in steps.iter().enumerate() {
        cluster.stop(*at, how(step));
        cluster.programs[*at] = *program;
        cluster.spawn(*at, &[]);
        cluster.wait(*at);
        // Give every member a turn as leader. On alternate steps, end with the member that is replaced next, so that we
        // replace both leaders and followers.
        lead_all(&cluster, &mut client, at + 1 + step % 2);
        let counted = client.check();
        eprintln!("{name} {:?} {:.1?}: {counted}", cluster.programs, began.elapsed());
    }
    eprintln!("{name}: {}", client.end());
    for at in 0..3 {
        cluster.stop(at, how(at));
        cluster.members[at].check_file(harness);
    }
}

/// Makes each member the leader in turn, ending with member `last`.
fn lead_all(cluster: &Cluster<'_>, client: &mut CheckingClient, last: usize) {
    for at in 1..=3 {
        cluster.make_leader((last + at) % 3);
        client.wait(LED);
    }
}

/// The steps that switch the first `members` members to Mainstay and then back to etcd.
fn there_and_back(members: usize, etcd: Program, ours: Program) -> Vec<(usize, Program)> {
    let there = (0..members).map(|at| (at, ours));
    there.chain((0..members).map(|at| (at, etcd))).collect()
}

/// Runs all steps twice: first stopping members with SIGTERM, and then with SIGKILL.
fn roll_with_each_signal(harness: &Harness, programs: [Program; 3], steps: &[(usize, Program)]) {
    let line = programs[0].line();
    roll(harness, programs, &format!("rolling-term-{line}"), steps, |_| {
        Stop::Term
    });
    roll(harness, programs, &format!("rolling-kill-{line}"), steps, |_| {
        Stop::Kill
    });
}

/// Runs the rolling migration for one etcd release. A long run replaces all three members, once using SIGTERM and once
/// using SIGKILL. A normal run replaces all three only for 3.6, and a single member for the other releases.
fn check(release: &'static str) {
    let harness = Harness::find();
    let etcd = Program::Etcd(release);
    let line = etcd.line();
    let steps = there_and_back(3, etcd, Program::Mainstay(line));
    if harness.is_long {
        return roll_with_each_signal(&harness, [etcd; 3], &steps);
    }
    let alternate = |step: usize| {
        if step.is_multiple_of(2) {
            Stop::Kill
        } else {
            Stop::Term
        }
    };
    let steps = if line == "3.6" { &steps } else { &steps[..1] };
    roll(&harness, [etcd; 3], &format!("rolling-{line}"), steps, alternate);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn clients_do_not_notice_replaced_members_of_3_5() {
    check("3.5");
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn clients_do_not_notice_replaced_members_of_3_6() {
    check("3.6");
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn clients_do_not_notice_replaced_members_of_3_7() {
    check("3.7");
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn clients_do_not_notice_replaced_members_of_the_releases_of_kubeadm() {
    check("3.5.12");
    check("3.6.5");
}

/// The last member runs Mainstay throughout. If all members ran etcd 3.8, the cluster version would rise to 3.8, which
/// Mainstay doesn't support.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop --long`"]
fn clients_do_not_notice_replaced_members_of_etcds_next_release() {
    let harness = Harness::find();
    let (etcd, ours) = (Program::Etcd("3.8"), Program::Mainstay("3.7"));
    roll_with_each_signal(&harness, [etcd, etcd, ours], &there_and_back(2, etcd, ours));
}

/// Our followers campaign early when their leader dies, and our leaders take shortcuts for reads. etcd's members do
/// neither, and must not be disturbed by either.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_mixed_cluster_survives_the_death_of_each_kind_of_leader() {
    let harness = Harness::find();
    let (etcd, ours) = (Program::Etcd("3.7"), Program::Mainstay("3.7"));
    for programs in [[etcd, ours, ours], [etcd, etcd, ours]] {
        let mut cluster = Cluster::start(&harness, "mixed-failover", &programs, &[]);
        let endpoints: Vec<String> = cluster.members.iter().map(|member| member.endpoint()).collect();
        let mut client = CheckingClient::start(&harness, "endurance", &endpoints, &[]);
        for leader in [0, 2] {
            cluster.make_leader(leader);
            client.wait(LED);
            cluster.stop(leader, Stop::Kill);
            for survivor in [(leader + 1) % 3, (leader + 2) % 3] {
                // The deletion goes through Raft but changes nothing, because the client rejects revisions that it
                // didn't cause.
                cluster.ctl_until_success(survivor, &["del", "absent"]);
                cluster.ctl_until_success(survivor, &["get", "absent"]);
            }
            cluster.spawn(leader, &[]);
            cluster.wait(leader);
            client.check();
        }
        client.end();
        cluster.end();
    }
}
