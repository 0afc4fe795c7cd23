//! Runs the commands of etcdctl through every member of a Mainstay cluster. Members are killed, restart, lose their
//! disks, and are replaced as docs/guides/membership.md describes.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

use conformance::cluster::Cluster;
use conformance::{Harness, Program, Stop};

const MAINSTAY: Program = Program::Mainstay("3.7");

/// Runs an etcdctl command that does not end by itself, and kills it when it has printed the line `wanted`.
fn run_until(cluster: &Cluster<'_>, at: usize, args: &[&str], wanted: &str, then: impl FnOnce()) {
    let mut child = cluster
        .harness
        .etcdctl()
        .arg(format!("--endpoints={}", cluster.members[at].endpoint()))
        .args(args)
        .stdout(Stdio::piped())
        .spawn()
        .expect("etcdctl runs");
    then();
    let lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
    let mut seen = Vec::new();
    let found = lines.map_while(Result::ok).any(|line| {
        seen.push(line);
        seen.last().is_some_and(|line| line == wanted)
    });
    child.kill().expect("it is killed");
    child.wait().expect("it ends");
    assert!(found, "{args:?} through member {at}: {seen:?}");
}

fn keys(cluster: &Cluster<'_>, at: usize) {
    let key = format!("walk-{at}");
    cluster.ctl(at, &["put", &key, "1"]);
    for through in 0..cluster.members.len() {
        assert_eq!(cluster.ctl(through, &["get", &key]), format!("{key}\n1\n"));
    }
    let txn = format!("value(\"{key}\") = \"1\"\n\nput {key} 2\n\nput {key} 3\n\n");
    let (done, text) = cluster.try_ctl(at, &["txn"], &txn);
    assert!(done && text.contains("SUCCESS"), "{text}");
    let text = cluster.ctl(at, &["get", &key, "-w", "fields"]);
    let revision: i64 = text
        .lines()
        .find_map(|line| line.strip_prefix("\"ModRevision\" : "))
        .and_then(|number| number.parse().ok())
        .expect("a revision");
    // The watch begins at an old revision, and also receives a new event.
    let from = format!("--rev={revision}");
    run_until(cluster, at, &["watch", &key, &from], "4", || {
        cluster.ctl(at, &["put", &key, "4"]);
    });
    cluster.ctl(at, &["compact", &revision.to_string()]);
    let (done, text) = cluster.try_ctl(at, &["get", &key, "--rev=1"], "");
    assert!(
        !done && text.contains("required revision has been compacted"),
        "{text}"
    );
    assert_eq!(cluster.ctl(at, &["del", &key]), "1\n");
}

fn leases(cluster: &Cluster<'_>, at: usize) {
    let text = cluster.ctl(at, &["lease", "grant", "600"]);
    let lease = text.split(' ').nth(1).expect("an ID").to_owned();
    let key = format!("leased-{at}");
    cluster.ctl(at, &["put", &key, "x", "--lease", &lease]);
    for through in 0..cluster.members.len() {
        let text = cluster.ctl(through, &["lease", "keep-alive", "--once", &lease]);
        assert!(text.contains("keepalived with TTL(600)"), "{text}");
        let text = cluster.ctl(through, &["lease", "timetolive", &lease, "--keys"]);
        assert!(
            text.contains("granted with TTL(600s)") && text.contains(&key),
            "{text}"
        );
        assert!(cluster.ctl(through, &["lease", "list"]).contains(&lease));
    }
    cluster.ctl(at, &["lease", "revoke", &lease]);
    assert_eq!(cluster.ctl(at, &["get", &key]), "");
}

fn recipes(cluster: &Cluster<'_>, at: usize) {
    let lock = format!("lock-{at}");
    assert_eq!(cluster.ctl(at, &["lock", &lock, "echo", "held"]), "held\n");
    let election = format!("election-{at}");
    run_until(cluster, at, &["elect", &election, "me"], "me", || {});
}

fn maintenance(cluster: &Cluster<'_>, at: usize) {
    let text = cluster.ctl(at, &["defrag"]);
    assert!(text.contains("Finished defragmenting"), "{text}");
    let file = cluster.members[at].dir.join("copy.db");
    cluster.ctl(at, &["snapshot", "save", &file.to_string_lossy()]);
    cluster.harness.tool(&["check", &file.to_string_lossy()]);
    fs::remove_file(&file).expect("removed");
    assert_eq!(cluster.ctl(at, &["alarm", "list"]), "");
    assert_eq!(cluster.ctl(at, &["alarm", "disarm"]), "");
    let members = cluster.ctl(at, &["member", "list"]);
    assert_eq!(members.lines().count(), cluster.members.len(), "{members}");
    assert!(cluster.ctl(at, &["endpoint", "health"]).contains("is healthy"));
    assert_eq!(
        cluster
            .ctl(at, &["endpoint", "status", "--cluster"])
            .lines()
            .count(),
        cluster.members.len()
    );
    let role = format!("role-{at}");
    assert!(cluster.ctl(at, &["role", "add", &role]).contains("created"));
    assert!(cluster.ctl(at, &["role", "delete", &role]).contains("deleted"));
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn every_command_works_through_every_member() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(&harness, "walk-3", &[MAINSTAY; 3], &[]);
    for at in 0..3 {
        cluster.make_leader(at);
        for through in 0..3 {
            // Send requests through each member under each leader. To save time, a normal run skips some of the
            // combinations.
            if harness.is_long || through == at || through == (at + 1) % 3 {
                keys(&cluster, through);
                leases(&cluster, through);
            }
        }
        recipes(&cluster, at);
        maintenance(&cluster, at);
    }
    // Test a follower first and then the leader. Each is restarted after SIGKILL and after SIGTERM, then loses its disk
    // and is replaced.
    for leads in [false, true] {
        for how in [Stop::Kill, Stop::Term] {
            let leader = cluster.leader();
            let at = if leads { leader } else { (leader + 1) % 3 };
            cluster.stop(at, how);
            cluster.put((at + 1) % 3, "without");
            cluster.spawn(at, &[]);
            cluster.wait(at);
            cluster.put(at, "with");
            cluster.agree(&[0, 1, 2]);
        }
        let leader = cluster.leader();
        let at = if leads { leader } else { (leader + 1) % 3 };
        let through = (at + 1) % 3;
        lose_data(&mut cluster, at);
        cluster.replace(at, through, MAINSTAY, &[]);
        cluster.wait(at);
        cluster.put(at, "replaced");
        cluster.agree(&[0, 1, 2]);
        keys(&cluster, at);
        leases(&cluster, at);
        maintenance(&cluster, at);
    }
    cluster.end();
}

/// A member that has lost its data must not start again, whether it is one of the first members or was added later.
fn lose_data(cluster: &mut Cluster<'_>, at: usize) {
    let data = cluster.members[at].data();
    let kept = cluster.members[at].dir.join("kept");
    cluster.stop(at, Stop::Kill);
    fs::rename(&data, &kept).expect("put aside");
    cluster.spawn(at, &[]);
    let status = cluster.server(at).wait();
    let log = cluster.server(at).log();
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.contains("has already been bootstrapped"), "{log}");
    drop(fs::remove_dir_all(&data));
    fs::rename(&kept, &data).expect("put back");
    cluster.spawn(at, &[]);
    cluster.wait(at);
}

#[test]
fn five_members_continue_without_two() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(&harness, "walk-5", &[MAINSTAY; 5], &[]);
    for at in 0..5 {
        cluster.put(at, &format!("k{at}"));
        if harness.is_long {
            keys(&cluster, at);
            leases(&cluster, at);
            recipes(&cluster, at);
            maintenance(&cluster, at);
        }
    }
    leases(&cluster, 4);
    let leader = cluster.leader();
    let (one, other) = ((leader + 1) % 5, (leader + 2) % 5);
    cluster.stop(leader, Stop::Kill);
    cluster.stop(one, Stop::Kill);
    cluster.put(other, "three are enough");
    for at in [leader, one] {
        cluster.spawn(at, &[]);
    }
    for at in [leader, one] {
        cluster.wait(at);
    }
    let leader = cluster.leader();
    let through = (leader + 1) % 5;
    // The new member joins as a learner, as docs/guides/membership.md recommends.
    cluster.replace(leader, through, MAINSTAY, &["--learner"]);
    cluster.promote_learner(through);
    cluster.wait(leader);
    cluster.put(leader, "replaced");
    cluster.agree(&[0, 1, 2, 3, 4]);
    cluster.end();
}
