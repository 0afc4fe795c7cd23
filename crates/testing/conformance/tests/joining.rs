//! Tests members that join a running cluster, must be refused, or were removed. The cases cover Mainstay members in
//! etcd clusters and the reverse.

use std::fs;

use conformance::cluster::Cluster;
use conformance::{Harness, Member, Program, Stop, eventually, run};
use serde_json::Value;

const MAINSTAY: Program = Program::Mainstay("3.7");
const ETCD: Program = Program::Etcd("3.7");

/// The fields of the last line of a server log.
fn last_line(log: &str) -> Value {
    let line = log
        .lines()
        .rev()
        .find(|line| line.starts_with('{'))
        .unwrap_or_default();
    serde_json::from_str(line).unwrap_or_default()
}

fn line_with(log: &str, text: &str) -> Option<Value> {
    let line = log.lines().find(|line| line.contains(text))?;
    serde_json::from_str(line).ok()
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn mainstay_and_etcd_join_each_others_clusters() {
    let harness = Harness::find();
    for &(etcd, ours) in harness.pairs() {
        for (was, joins) in [(etcd, ours), (ours, etcd)] {
            let name = format!("joining-{}-{was:?}", etcd.line()).replace(['(', ')', '"'], "");
            let mut programs = [was; 3];
            if etcd.line() == "3.8" {
                // Keep one 3.7 member in the cluster. Otherwise the cluster version would rise to 3.8, and Mainstay
                // couldn't join.
                programs[1] = ours;
            }
            let mut cluster = Cluster::start(&harness, &name, &programs, &[]);
            cluster.put(0, "before");
            let joining: &[(usize, &[&str])] = if harness.is_long {
                &[(2, &[]), (1, &["--learner"])]
            } else {
                &[(2, &[])]
            };
            for &(at, how) in joining {
                cluster.replace(at, 0, joins, how);
                if !how.is_empty() {
                    cluster.promote_learner(0);
                }
                cluster.wait(at);
                cluster.put(at, &format!("joined-{at}"));
                cluster.agree(&[0, 1, 2]);
            }
            // After a restart, a joined member finds the cluster in its data directory and needs no special flags.
            cluster.restart(2, Stop::Kill);
            cluster.make_leader(2);
            cluster.put(2, "after");
            cluster.agree(&[0, 1, 2]);
            cluster.end();
        }
    }
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_member_of_the_lower_release_joins_after_a_downgrade() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(&harness, "joining-downgraded", &[MAINSTAY; 3], &[]);
    // The leader is never restarted, so it has all entries in memory.
    cluster.make_leader(0);
    cluster.ctl_until_success(0, &["downgrade", "enable", "3.6"]);
    for at in cluster.all() {
        eventually("the cluster version follows", || {
            let version = harness.ask_one(&cluster.endpoint(at), "GET /version", "");
            (version["etcdcluster"] == "3.6.0").then_some(())
        });
    }
    // Members cannot join during a downgrade, so cancel it. Switch one member to 3.6 first, to keep the cluster version
    // from rising again.
    cluster.programs[1] = Program::Mainstay("3.6");
    cluster.restart(1, Stop::Term);
    cluster.ctl_until_success(0, &["downgrade", "cancel"]);
    cluster.agree(&[0, 1, 2]);
    cluster.replace(2, 0, Program::Etcd("3.6"), &[]);
    cluster.wait(2);
    cluster.put(2, "joined");
    cluster.agree(&[0, 1, 2]);
    cluster.end();
}

#[test]
fn a_forwarded_promotion_needs_and_carries_the_token_of_root() {
    let harness = Harness::find();
    for &(leader, follower) in harness.mixes() {
        let programs = [leader, follower, MAINSTAY];
        let flags = ["--bcrypt-cost=4", "--strict-reconfig-check=false"];
        let mut cluster = Cluster::start(&harness, "promotion-token", &programs, &flags);
        cluster.make_leader(0);
        cluster.replace(2, 0, MAINSTAY, &["--learner"]);
        eventually("the learner serves", || cluster.status(2));
        let learner = u64::from_str_radix(&cluster.id(2), 16).expect("an ID");
        cluster.ctl(0, &["user", "add", "root:secret"]);
        cluster.ctl(0, &["auth", "enable"]);

        let port = cluster
            .peer(0)
            .rsplit(':')
            .next()
            .and_then(|port| port.parse().ok());
        for header in ["", "Authorization: guess.1\r\n"] {
            let request = format!(
                "POST /members/promote/{learner} HTTP/1.1\r\nHost: m0\r\n{header}Connection: close\r\n\r\n"
            );
            let response = conformance::http(port.expect("a port"), &request).expect("a response");
            assert!(response.starts_with("HTTP/1.1 500"), "{programs:?}: {response}");
        }
        cluster.client_flags.push("--user=root:secret".to_owned());
        cluster.promote_learner(1);
        cluster.end();
    }
}

/// A third member tries to join a two-member cluster with wrong settings. Mainstay must exit with the same error as
/// etcd.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_member_that_cannot_join_exits_with_etcds_error() {
    let harness = Harness::find();
    for others in [ETCD, MAINSTAY] {
        let cluster = Cluster::start(
            &harness,
            &format!("not-joining-{others:?}").replace(['(', ')', '"'], ""),
            &[others; 2],
            &[],
        );
        let newcomer = Member::new("newcomer");
        let (peer, dead) = (newcomer.peer(), "http://127.0.0.1:1");
        let known = format!("{},m2={peer}", cluster.initial(&[0, 1]));
        let wrong = format!("--initial-cluster=m0={},m2={peer}", cluster.peer(0));
        let unreachable = format!("--initial-cluster=m0={dead},m2={peer}");
        for initial_cluster in [known, wrong, unreachable] {
            let ends = [ETCD, MAINSTAY].map(|program| {
                let member = newcomer.twin("newcomer-of");
                let flags = ["--name=m2", &initial_cluster, "--initial-cluster-state=existing"];
                let mut server = member.spawn(&harness, program, &flags);
                let status = server.wait();
                let line = last_line(&server.log());
                (
                    status.code(),
                    line["level"].clone(),
                    line["msg"].clone(),
                    sorted_words(&line["error"]),
                )
            });
            eprintln!("{others:?}: {:?}", ends[1]);
            assert_eq!(
                ends[0], ends[1],
                "{others:?}, {initial_cluster}: etcd on the left"
            );
        }
        cluster.end();
    }
}

/// The words of an error, sorted because etcd lists members in random order. Quoted URLs are dropped, because they
/// depend on which member etcd happened to compare last.
fn sorted_words(error: &Value) -> Vec<String> {
    let text = error.as_str().unwrap_or_default();
    let mut words: Vec<String> = text
        .split(|c: char| c.is_whitespace() || "[]{},&".contains(c))
        .filter(|word| !word.starts_with("\"http"))
        .map(str::to_owned)
        .collect();
    words.sort();
    words
}

/// Removes a member from the cluster while it is down, and then starts it again.
#[test]
fn a_removed_member_exits_and_says_why() {
    let harness = Harness::find();
    let only_ours = harness.is_long.then_some(&(MAINSTAY, MAINSTAY));
    for &(others, gone) in harness.mixes().iter().chain(only_ours) {
        let name = format!("removed-{others:?}-{gone:?}").replace(['(', ')', '"'], "");
        let mut cluster = Cluster::start(&harness, &name, &[others, others, gone], &[]);
        let id = cluster.id(2);
        cluster.stop(2, Stop::Kill);
        cluster.ctl_until_success(0, &["member", "remove", &id]);
        cluster.spawn(2, &[]);
        let status = cluster.server(2).wait();
        let log = cluster.server(2).log();
        let words = "the member has been permanently removed from the cluster";
        assert!(log.contains(words), "{others:?}, {gone:?}: {status}\n{log}");
        // etcd's exit code is 0 or 1, depending on a race between its threads.
        assert!(
            gone == ETCD || status.code() == Some(0),
            "{others:?}, {gone:?}: {status}"
        );
        cluster.servers[2] = None;
        cluster.put(0, "two are left");
        cluster.agree(&[0, 1]);
        cluster.end();
    }
}

/// A member of another cluster connects to the peer URLs of this one. It must not cause an election.
#[test]
fn a_member_of_another_cluster_is_rejected() {
    let harness = Harness::find();
    for &(others, stranger) in harness.mixes() {
        let name = format!("stranger-{others:?}").replace(['(', ')', '"'], "");
        let mut cluster = Cluster::new(&harness, &name, &[others, others, stranger], &[]);
        for at in [0, 1] {
            cluster.spawn(at, &[]);
        }
        for at in [0, 1] {
            cluster.wait(at);
        }
        let term = |cluster: &Cluster<'_>| cluster.status(0).expect("a status")["raftTerm"].clone();
        let before = term(&cluster);
        cluster.spawn(2, &["--initial-cluster-token=another"]);
        eventually("both members reject it", || {
            let seen = |cluster: &mut Cluster<'_>, at: usize| {
                cluster.server(at).log().contains("cluster ID mismatch")
            };
            (seen(&mut cluster, 0) && seen(&mut cluster, 1)).then_some(())
        });
        assert!(cluster.server(2).ended().is_none(), "{}", cluster.server(2).log());
        assert!(!cluster.members[2].healthy());
        cluster.put(0, "undisturbed");
        assert_eq!(term(&cluster), before, "no election");
        cluster.stop(2, Stop::Kill);
        cluster.end();
    }
}

/// A member whose data differs from its peers' must fail the corruption check at startup.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_member_whose_data_differs_does_not_start() {
    let harness = Harness::find();
    const CHECK: &str = "--feature-gates=InitialCorruptCheck=true";
    let mut ends = Vec::new();
    let mixes = [
        (ETCD, ETCD),
        (ETCD, MAINSTAY),
        (MAINSTAY, MAINSTAY),
        (MAINSTAY, ETCD),
    ];
    for &(others, damaged) in &mixes[..if harness.is_long { 4 } else { 3 }] {
        let name = format!("first-check-{others:?}-{damaged:?}").replace(['(', ')', '"'], "");
        let mut cluster = Cluster::start(&harness, &name, &[others, others, damaged], &[CHECK]);
        cluster.put(0, "needle-in-the-haystack");
        cluster.put(0, "and-another");
        cluster.agree(&[0, 1, 2]);
        // An undamaged member passes the check.
        cluster.restart(2, Stop::Term);
        cluster.stop(2, Stop::Term);
        cluster.members[2].drop_checksums();
        let db = cluster.members[2].db();
        let mut bytes = fs::read(&db).expect("the data file");
        let places: Vec<usize> = (0..bytes.len() - 30)
            .filter(|&at| bytes[at..].starts_with(b"needle-in-the-haystack"))
            .collect();
        assert!(!places.is_empty());
        for at in places {
            // Change every copy of the value in the data file in the same way, so that the file stays valid and only
            // its hash differs.
            bytes[at + 1] ^= 1;
        }
        fs::write(&db, bytes).expect("written");
        cluster.spawn(2, &[]);
        let status = cluster.server(2).wait();
        let log = cluster.server(2).log();
        let line = line_with(&log, "checkInitialHashKV failed");
        let line = line.unwrap_or_else(|| panic!("{others:?}, {damaged:?}: {status}\n{log}"));
        let found = line_with(&log, "found different hash values from remote peer");
        ends.push((
            status.code(),
            line["level"].clone(),
            line["error"]
                .as_str()
                .map(|error| error.contains("found data inconsistency with peers")),
            found.map(|line| line["level"].clone()),
        ));
        cluster.servers[2] = None;
        cluster.put(0, "two continue");
        cluster.end();
    }
    eprintln!("{:?}", ends[0]);
    assert!(ends.iter().all(|other| *other == ends[0]), "{ends:?}");
}

#[test]
fn etcdctl_skips_a_learner_among_its_endpoints() {
    let harness = Harness::find();
    let mut cluster = Cluster::start(&harness, "joining-learner-first", &[MAINSTAY; 3], &[]);
    cluster.replace(2, 0, MAINSTAY, &["--learner"]);
    cluster.wait(2);
    let endpoints = format!("--endpoints={},{}", cluster.endpoint(2), cluster.endpoint(0));
    for user in ["--user=", "--user=root:secret"] {
        let (is_done, text) = run(&harness.mainstay, &["ctl", &endpoints, user, "put", "a", "b"]);
        assert!(is_done, "{user}: {text}");
    }
}
