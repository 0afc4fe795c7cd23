//! Members on a journal in one real PostgreSQL server. `.ci/run` runs these tests, so keep them short.

#![allow(clippy::unwrap_used)]

use std::fs;

use conformance::cluster::Cluster;
use conformance::journal::Database;
use conformance::{Harness, Member, Program, Question, Stop, copy, differences, eventually, free_port, page};

const OURS: Program = Program::Mainstay("");

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[track_caller]
fn refuses(cluster: &Cluster, at: usize, line: &str, expected: &str) {
    let (is_ok, text) = cluster.try_ctl(at, &words(line), "");
    assert!(!is_ok && text.contains(expected), "{line}: {text}");
}

/// Waits until member `at` lists exactly these members.
fn wait_for_names(cluster: &Cluster, at: usize, expected: &[&str]) {
    eventually(&format!("the members are {expected:?}"), || {
        let list = cluster.ctl(at, &["member", "list"]);
        let mut names: Vec<&str> = list.lines().filter_map(|line| line.split(", ").nth(2)).collect();
        names.sort_unstable();
        (names == expected).then_some(())
    });
}

#[test]
#[ignore = "needs PostgreSQL and etcd: run `cargo xtask interop`"]
fn members_share_keys_watches_leases_and_users() {
    let database = Database::start(0);
    database.ok("journal create");
    let cluster = Cluster::start(&database.harness, "journal-api", &[OURS; 2], &[]);
    let ctl = |at, line: &str| cluster.ctl(at, &words(line));
    let grant = |at, ttl: u32| words(&ctl(at, &format!("lease grant {ttl}")))[1].to_owned();

    ctl(1, &format!("put short 1 --lease={}", grant(0, 3)));
    ctl(0, "put a 1");
    assert_eq!(ctl(1, "get a"), "a\n1\n");
    let swap = "value(\"a\") = \"1\"\n\nput a 2\nput b 2\n\nget a\n\n";
    assert!(cluster.try_ctl(1, &["txn"], swap).1.starts_with("SUCCESS"));
    assert!(cluster.try_ctl(0, &["txn"], swap).1.starts_with("FAILURE"));
    assert_eq!(ctl(0, "del b"), "1\n");
    assert_eq!(ctl(1, "get a --rev=3"), "a\n1\n");

    let lease = grant(0, 900);
    ctl(1, &format!("put leased 1 --lease={lease}"));
    assert!(ctl(1, &format!("lease keep-alive --once {lease}")).contains("TTL(900)"));
    assert!(ctl(0, &format!("lease timetolive --keys {lease}")).contains("[leased]"));
    ctl(1, &format!("lease revoke {lease}"));
    assert_eq!(ctl(0, "get leased"), "");
    assert_eq!(ctl(1, "lock mutex echo held"), "held\n");

    for at in cluster.all() {
        let watch = Question {
            answers: 2,
            wait_ms: 60_000,
            ..Question::new(
                "etcdserverpb.Watch/Watch",
                r#"create_request { key: "short" start_revision: 3 }"#,
            )
        };
        let answer = cluster.ask_as(at, &[], &[watch]).remove(0);
        assert_eq!(answer.answers[1]["events"][0]["type"], "DELETE", "{answer:?}");
    }

    ctl(0, "compaction 4 --physical");
    refuses(&cluster, 1, "get a --rev=3", "compacted");
    ctl(1, "defrag");
    assert_eq!(ctl(0, "alarm list"), "");
    assert_eq!(cluster.agree(&cluster.all()), 2);
    ctl(
        1,
        &format!("snapshot save {}/saved.db", database.desk.dir.display()),
    );
    database.ok("journal snapshot exported.db");
    assert_eq!(
        database.json("utl hashkv saved.db"),
        database.json("utl hashkv exported.db")
    );

    for line in [
        "user add root:secret",
        "user grant-role root root",
        "user add app:word",
        "role add app",
        "role grant-permission app read a",
        "user grant-role app app",
        "auth enable",
    ] {
        ctl(0, line);
    }
    refuses(&cluster, 1, "get a", "user name is empty");
    assert_eq!(ctl(1, "--user=app:word get a"), "a\n2\n");
    refuses(&cluster, 1, "--user=app:word put a 3", "permission denied");
}

#[test]
#[ignore = "needs PostgreSQL and etcd: run `cargo xtask interop`"]
fn members_come_and_go_by_themselves() {
    const LOADING: &str = "loading a snapshot from the journal";
    let database = Database::start(0);
    database.ok("journal create");
    let mut cluster = Cluster::start(&database.harness, "journal-members", &[OURS; 2], &[]);
    cluster.ctl(0, &["put", "a", "1"]);
    let id = cluster.id(1);
    for change in [
        "add m2 --peer-urls=http://127.0.0.1:1".to_owned(),
        "add m2 --peer-urls=http://127.0.0.1:1 --learner".to_owned(),
        format!("update {id} --peer-urls=http://127.0.0.1:1"),
        format!("promote {id}"),
        format!("remove {id}"),
    ] {
        refuses(&cluster, 0, &format!("member {change}"), "members of a journal");
    }
    let leader = cluster.leader();
    cluster.ctl(leader, &["move-leader", &cluster.id(1 - leader)]);
    assert_eq!(cluster.leader(), 1 - leader);

    // A process that finds its predecessor's cache replays only what is missing, and takes its place in the list.
    cluster.make_leader(1);
    cluster.stop(1, Stop::Kill);
    cluster.ctl(0, &["put", "b", "2"]);
    cluster.spawn(1, &[]);
    cluster.wait(1);
    assert!(!cluster.server(1).log().contains(LOADING));
    assert_ne!(cluster.id(1), id);
    assert_eq!(cluster.ctl(1, &words("get a c --consistency=s")), "a\n1\nb\n2\n");
    wait_for_names(&cluster, 0, &["m0", "m1"]);

    // An orderly stop removes the member at once, even if it leads.
    cluster.make_leader(1);
    cluster.stop(1, Stop::Term);
    let listed = database.json("journal status")["members"].take();
    assert!(listed[0]["name"] == "m0" && listed[1].is_null(), "{listed}");
    assert_eq!(cluster.leader(), 0);
    wait_for_names(&cluster, 0, &["m0"]);

    // Nothing is lost with all members and their disks.
    cluster.ctl(0, &["put", "c", "3"]);
    cluster.stop(0, Stop::Term);
    fs::remove_dir_all(cluster.members[0].data()).unwrap();
    fs::write(cluster.members[1].db(), [7; 20_000]).unwrap();
    cluster.start_all();
    for at in cluster.all() {
        assert!(cluster.server(at).log().contains(LOADING));
        assert_eq!(cluster.ctl(at, &words("get a d")), "a\n1\nb\n2\nc\n3\n");
        let member = &cluster.members[at];
        let mut shown = fs::read_to_string(member.dir.join("log")).unwrap() + &member.metrics();
        for path in ["/doctor", "/readyz?verbose", "/debug/vars"] {
            shown += &page(member.client_port(), path);
        }
        assert!(!shown.contains(database.postgres.password()), "{shown}");
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_member_that_cannot_start_says_why() {
    let (database, member) = (Database::start(0), Member::new("journal-errors"));
    let (url, password) = (database.postgres.url(), database.postgres.password());
    let exits = |url: &str, flags: &[&str], expected: &str| {
        let mut server = member.spawn(&database.harness_with(url), OURS, flags);
        let (status, log) = (server.wait(), server.log());
        assert!(!status.success() && log.contains(expected), "{expected}: {log}");
        assert!(!log.contains(password), "{log}");
    };
    exits(&url, &[], "mainstay journal create");
    database.ok("journal create");
    exits(&url, &["--journal-schema=typo"], "mainstay journal create");
    exits(&format!("{url}_typo"), &[], "postgres_typo");
    exits(&url.replace('@', "typo@"), &[], "password");
    assert!(!member.db().exists(), "a wrong URL must leave no data behind");

    // These two may pass, so the member waits instead of exiting.
    let nowhere = format!("127.0.0.1:{}", free_port());
    let unreachable = database.harness_with(&format!("postgres://mainstay:{password}@{nowhere}/postgres"));
    let mut strict = database.harness.clone();
    strict.env.push(("ETCD_JOURNAL_DURABILITY", "standby".to_owned()));
    for (harness, expected) in [(unreachable, &*nowhere), (strict, "--journal-durability=server")] {
        let mut server = member.spawn(&harness, OURS, &[]);
        eventually(expected, || {
            let is_warning = |line: &str| line.contains("warn") && line.contains(expected);
            server.log().lines().any(is_warning).then_some(())
        });
        assert!(server.ended().is_none() && !member.healthy());
        assert!(!server.log().contains(password), "{}", server.log());
    }

    database.ok("journal create --journal-schema=other");
    exits(&url, &["--journal-schema=other"], "has the data of cluster");

    fs::remove_dir_all(member.data()).unwrap();
    member.start(&Harness::find(), OURS, &[]).stop(Stop::Term);
    let before = member.dir.join("before");
    copy(&member.data(), &before);
    exits(&url, &[], "mainstay journal import");
    assert_eq!(differences(&before, &member.data()), "");
}
