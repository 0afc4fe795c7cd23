//! Tests a single member's long-term behaviour: quota, leases, compaction, snapshots, downgrade and recovery. Most
//! scenarios run against both etcd and Mainstay, and the results must match.

use std::fs;
use std::os::unix::process::ExitStatusExt;

use conformance::{Harness, Member, Program, Question, Stop, agree, copy, eventually, run, without};
use serde_json::{Value, json};

const KV_PUT: &str = "etcdserverpb.KV/Put";
const KV_RANGE: &str = "etcdserverpb.KV/Range";
const STATUS: &str = "etcdserverpb.Maintenance/Status";
const DOWNGRADE: &str = "etcdserverpb.Maintenance/Downgrade";

/// Sends the requests to `member`. Returns the responses, minus the fields that can differ even between two runs of the
/// same program.
fn facts(harness: &Harness, member: &Member, questions: &[(&str, &str)]) -> Vec<Value> {
    let questions: Vec<Question> = questions
        .iter()
        .map(|(method, request)| Question::new(method, request))
        .collect();
    harness
        .ask(&member.endpoint(), &questions)
        .into_iter()
        .zip(&questions)
        .map(|(mut answer, question)| {
            for value in &mut answer.answers {
                without(
                    value,
                    &[
                        "clusterId",
                        "memberId",
                        "memberID",
                        "raftTerm",
                        "raftIndex",
                        "raftAppliedIndex",
                        "dbSize",
                        "dbSizeInUse",
                        "leader",
                    ],
                );
            }
            let request: String = question.request.join(" ").chars().take(60).collect();
            json!([
                question.method,
                request,
                answer.code,
                answer.message,
                answer.answers
            ])
        })
        .collect()
}

fn nospace(harness: &Harness, member: &Member, program: Program) -> Vec<Value> {
    let flags = ["--quota-backend-bytes=1048576"];
    let server = member.start(harness, program, &flags);
    let value = "v".repeat(100_000);
    let full = (0..50)
        .find_map(|n| {
            let put = Question::new(KV_PUT, &format!("key: 'big{n}' value: '{value}'"));
            let answer = harness.ask(&member.endpoint(), &[put]).remove(0);
            (answer.code != "OK").then_some(answer)
        })
        .expect("the quota is reached");
    let mut seen = vec![json!([full.code, full.message])];
    let look = [
        ("etcdserverpb.Maintenance/Alarm", ""),
        ("GET /health", ""),
        ("GET /health?exclude=NOSPACE", ""),
        (KV_PUT, "key: 's' value: 'x'"),
        ("etcdserverpb.Lease/LeaseGrant", "ID: 5 TTL: 100"),
        ("etcdserverpb.KV/Txn", "success: { request_put: { key: 's' } }"),
        ("etcdserverpb.KV/Txn", "success: { request_range: { key: 's' } }"),
        (KV_RANGE, "key: 's'"),
    ];
    seen.extend(facts(harness, member, &look));
    server.stop(Stop::Term);
    let server = member.spawn(harness, program, &flags);
    eventually("the server answers", || {
        let answer = harness
            .ask(&member.endpoint(), &[Question::new(KV_RANGE, "key: 's'")])
            .remove(0);
        (answer.code == "OK").then_some(())
    });
    seen.extend(facts(harness, member, &look));
    let revision = harness.ask_one(&member.endpoint(), KV_RANGE, "key: 's'")["header"]["revision"]
        .as_str()
        .and_then(|text| text.parse::<i64>().ok())
        .expect("a revision");
    let compact = format!("revision: {} physical: true", revision + 1);
    // etcd and Mainstay may fit a different number of puts into the quota, so we don't compare the revisions in these
    // responses.
    let mut way_back = facts(
        harness,
        member,
        &[
            ("etcdserverpb.KV/DeleteRange", "key: 'big' range_end: 'bih'"),
            ("etcdserverpb.KV/Compact", &compact),
            ("etcdserverpb.Maintenance/Defragment", ""),
            (KV_PUT, "key: 's' value: 'still refused'"),
            (
                "etcdserverpb.Maintenance/Alarm",
                "action: DEACTIVATE alarm: NOSPACE",
            ),
            ("etcdserverpb.Maintenance/Alarm", ""),
            (KV_PUT, "key: 's' value: 'back'"),
            (KV_RANGE, "key: 's' count_only: true"),
            ("GET /health", ""),
        ],
    );
    seen.append(&mut way_back);
    server.stop(Stop::Term);
    for fact in &mut seen {
        without(fact, &["revision", "deleted"]);
        if let Some(list) = fact.as_array_mut()
            && list[0] == json!("etcdserverpb.KV/Compact")
        {
            list[1] = Value::Null;
        }
    }
    seen
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_full_member_refuses_writes_until_space_is_freed() {
    agree("nospace", nospace);
}

fn leases(harness: &Harness, member: &Member, program: Program) -> Vec<Value> {
    let server = member.start(harness, program, &[]);
    let mut seen = facts(
        harness,
        member,
        &[
            ("etcdserverpb.Lease/LeaseGrant", "ID: 7 TTL: 1"),
            (KV_PUT, "key: 'x' lease: 7"),
            (KV_PUT, "key: 'y' lease: 7"),
            (KV_PUT, "key: 'w' lease: 7"),
            ("etcdserverpb.Lease/LeaseGrant", "ID: 9 TTL: 1000"),
            (KV_PUT, "key: 'z' lease: 9"),
            ("etcdserverpb.Lease/LeaseLeases", ""),
        ],
    );
    eventually("the lease expires", || {
        let left = harness.ask_one(&member.endpoint(), KV_RANGE, "key: 'w' range_end: 'z'");
        left["kvs"].is_null().then_some(())
    });
    let mut events = harness.ask(
        &member.endpoint(),
        &[Question {
            answers: 2,
            wait_ms: 0,
            ..Question::new(
                "etcdserverpb.Watch/Watch",
                "create_request: { key: '\\000' range_end: '\\000' start_revision: 6 }",
            )
        }],
    );
    let first = events.remove(0);
    let mut history = json!([first.code, first.answers]);
    without(&mut history, &["clusterId", "memberId", "raftTerm"]);
    seen.push(history);
    seen.extend(facts(
        harness,
        member,
        &[
            (KV_RANGE, "key: '\\000' range_end: '\\000'"),
            ("etcdserverpb.Lease/LeaseTimeToLive", "ID: 7 keys: true"),
        ],
    ));
    let mut server = server;
    for stop in [Stop::Term, Stop::Kill] {
        server.stop(stop);
        server = member.start(harness, program, &[]);
        let time = harness.ask_one(
            &member.endpoint(),
            "etcdserverpb.Lease/LeaseTimeToLive",
            "ID: 9 keys: true",
        );
        let left: i64 = time["TTL"]
            .as_str()
            .and_then(|ttl| ttl.parse().ok())
            .unwrap_or(-1);
        assert!(
            (800..=1000).contains(&left),
            "{program:?} after a restart: {time}"
        );
        seen.push(json!([time["grantedTTL"], time["keys"]]));
    }
    seen.extend(facts(harness, member, &[("etcdserverpb.Lease/LeaseLeases", "")]));
    server.stop(Stop::Term);
    seen
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn leases_expire_together_with_their_keys_and_survive_restarts() {
    agree("leases", leases);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn acknowledged_writes_survive_sigterm() {
    let harness = Harness::find();
    let member = Member::new("sigterm");
    for round in 0..3 {
        let server = member.start(&harness, Program::Mainstay("3.7"), &[]);
        if member.journal().exists() {
            eprintln!("sigterm round {round}: {}", member.verify(&harness).trim());
        }
        let mut load = harness.start_load(
            &member.endpoint(),
            &member.journal(),
            &["-seed", &round.to_string()],
        );
        // Like etcd, the server ignores these signals.
        server.signal(["USR1", "USR2", "ALRM"][round]);
        load.wait_for_lines(&member.journal(), 200);
        let status = server.stop(Stop::Term);
        assert_eq!(status.signal(), Some(15), "{status}");
        load.end();
    }
    let server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    member.verify(&harness);
    server.stop(Stop::Term);
    member.check_file(&harness);
}

fn storage(harness: &Harness, member: &Member, wanted: &str) {
    eventually(&format!("storage version {wanted}"), || {
        let status = harness.ask_one(&member.endpoint(), STATUS, "");
        (status["storageVersion"] == json!(wanted)).then_some(())
    });
}

fn downgrade(harness: &Harness, member: &Member, program: Program) -> Vec<Value> {
    let server = member.start(harness, program, &[]);
    member.ctl(harness, &["put", "a", "1"]);
    storage(harness, member, "3.7.0");
    let mut seen = facts(
        harness,
        member,
        &[
            (DOWNGRADE, "action: VALIDATE version: '3.6.0'"),
            (DOWNGRADE, "action: VALIDATE version: '3.6'"),
            (DOWNGRADE, "action: VALIDATE version: '3.5.0'"),
            (DOWNGRADE, "action: VALIDATE version: '3.7.0'"),
            (DOWNGRADE, "action: VALIDATE version: 'what'"),
            (DOWNGRADE, "action: VALIDATE"),
            (DOWNGRADE, "action: CANCEL"),
            (DOWNGRADE, "action: 9 version: '3.6.0'"),
            (DOWNGRADE, "action: ENABLE version: '3.5.0'"),
            (DOWNGRADE, "action: ENABLE version: '3.6.0'"),
        ],
    );
    storage(harness, member, "3.6.0");
    eventually("the cluster version follows", || {
        let version = harness.ask_one(&member.endpoint(), "GET /version", "");
        (version["etcdcluster"] == json!("3.6.0")).then_some(())
    });
    seen.extend(facts(
        harness,
        member,
        &[
            (DOWNGRADE, "action: ENABLE version: '3.6.0'"),
            (DOWNGRADE, "action: VALIDATE version: '3.6.0'"),
            (STATUS, ""),
            ("GET /version", ""),
            (DOWNGRADE, "action: CANCEL"),
        ],
    ));
    storage(harness, member, "3.7.0");
    seen.extend(facts(
        harness,
        member,
        &[
            (STATUS, ""),
            ("GET /version", ""),
            (DOWNGRADE, "action: ENABLE version: '3.6.0'"),
        ],
    ));
    storage(harness, member, "3.6.0");
    member.ctl(harness, &["put", "b", "2"]);
    server.stop(Stop::Term);
    let server = member.start(harness, Program::Etcd("3.6"), &[]);
    seen.extend(facts(
        harness,
        member,
        &[(KV_RANGE, "key: 'a' range_end: 'z'"), ("GET /version", "")],
    ));
    member.ctl(harness, &["put", "c", "3"]);
    server.stop(Stop::Term);
    member.check_file(harness);
    seen
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_member_is_downgraded_to_3_6() {
    agree("downgrade", downgrade);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn force_new_cluster_recovers_one_of_three_members() {
    let harness = Harness::find();
    let members: Vec<Member> = (0..3).map(|n| Member::new(&format!("three-{n}"))).collect();
    let cluster: Vec<String> = members
        .iter()
        .enumerate()
        .map(|(n, member)| format!("m{n}={}", member.peer()))
        .collect();
    let cluster = format!("--initial-cluster={}", cluster.join(","));
    let mut servers: Vec<_> = members
        .iter()
        .enumerate()
        .map(|(n, member)| {
            member.spawn(
                &harness,
                Program::Etcd("3.7"),
                &[&format!("--name=m{n}"), &cluster],
            )
        })
        .collect();
    for server in &mut servers {
        server.wait_until_ready();
    }
    let member = &members[0];
    let mut load = harness.start_load(&member.endpoint(), &member.journal(), &["-seed", "3"]);
    load.wait_for_lines(&member.journal(), 400);
    load.end();
    for server in servers {
        server.stop(Stop::Term);
    }
    let state = |program| {
        let twin = member.twin("three-alone");
        copy(&member.data(), &twin.data());
        copy(&member.journal(), &twin.journal());
        let server = twin.start(&harness, program, &["--name=m0", "--force-new-cluster"]);
        twin.verify(&harness);
        twin.ctl(&harness, &["put", "after", "1"]);
        let first = twin.state(&harness, &[]);
        server.stop(Stop::Term);
        // `--force-new-cluster` is only needed for one start. Afterwards both Mainstay and etcd must start on the
        // directory without it.
        for program in [Program::Mainstay("3.7"), Program::Etcd("3.7")] {
            let server = twin.start(&harness, program, &["--name=m0"]);
            assert_eq!(twin.state(&harness, &[]), first, "{program:?} after the recovery");
            server.stop(Stop::Term);
        }
        twin.check_file(&harness);
        first
    };
    let (theirs, ours) = (state(Program::Etcd("3.7")), state(Program::Mainstay("3.7")));
    assert_eq!(theirs["members"].as_array().map(Vec::len), Some(1), "{theirs}");
    assert_eq!(theirs, ours);
}

fn compacts(harness: &Harness, member: &Member, program: Program) -> Vec<Value> {
    let server = member.start(
        harness,
        program,
        &[
            "--auto-compaction-mode=periodic",
            "--auto-compaction-retention=2s",
        ],
    );
    for n in 0..5 {
        member.ctl(harness, &["put", "a", &n.to_string()]);
    }
    let seen = eventually("old revisions are compacted", || {
        let old = harness
            .ask(
                &member.endpoint(),
                &[Question::new(KV_RANGE, "key: 'a' revision: 3")],
            )
            .remove(0);
        (old.code != "OK").then(|| vec![json!([old.code, old.message])])
    });
    let now = harness.ask_one(&member.endpoint(), KV_RANGE, "key: 'a'");
    assert_eq!(now["header"]["revision"], json!("6"));
    server.stop(Stop::Term);
    seen
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn old_revisions_are_compacted_periodically() {
    agree("compacts", compacts);
}

fn count(member: &Member, folder: &str, end: &str) -> usize {
    fs::read_dir(member.data().join("member").join(folder)).map_or(0, |entries| {
        entries
            .filter_map(Result::ok)
            .filter(|entry| entry.file_name().to_string_lossy().ends_with(end))
            .count()
    })
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn old_snapshots_and_segments_are_purged() {
    let harness = Harness::find();
    let member = Member::new("purge");
    let flags = [
        "--snapshot-count=10",
        "--snapshot-catchup-entries=10",
        "--max-snapshots=2",
        "--max-wals=2",
    ];
    for round in 0..3 {
        for program in [Program::Mainstay("3.7"), Program::Etcd("3.7")] {
            let server = member.start(&harness, program, &flags);
            if member.journal().exists() {
                member.verify(&harness);
            }
            let mut load = harness.start_load(
                &member.endpoint(),
                &member.journal(),
                &["-seed", &round.to_string()],
            );
            load.wait_for_lines(&member.journal(), 200);
            load.end();
            server.stop(if round == 1 { Stop::Kill } else { Stop::Term });
            member.check_file(&harness);
        }
    }
    // Run once with `--max-snapshots=0` (unlimited), so that the next start has surplus snapshot files to purge.
    let server = member.start(
        &harness,
        Program::Mainstay("3.7"),
        &["--snapshot-count=10", "--max-snapshots=0"],
    );
    let mut load = harness.start_load(&member.endpoint(), &member.journal(), &["-seed", "9"]);
    load.wait_for_lines(&member.journal(), 200);
    load.end();
    server.stop(Stop::Term);
    assert!(
        count(&member, "snap", ".snap") > 2,
        "the member left snapshots to purge"
    );
    let server = member.start(&harness, Program::Mainstay("3.7"), &flags);
    eventually("two snapshots are left", || {
        (count(&member, "snap", ".snap") <= 2 && count(&member, "wal", ".wal") <= 2).then_some(())
    });
    member.verify(&harness);
    server.stop(Stop::Term);
    let server = member.start(&harness, Program::Etcd("3.7"), &flags);
    member.verify(&harness);
    server.stop(Stop::Term);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_snapshot_taken_under_load_is_complete() {
    let harness = Harness::find();
    let member = Member::new("snapshot");
    let server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    let mut load = harness.start_load(&member.endpoint(), &member.journal(), &["-seed", "1"]);
    load.wait_for_lines(&member.journal(), 500);
    for (n, program) in [
        harness.etcd_program("3.7", "etcdctl"),
        harness.etcd_program("3.5", "etcdctl"),
        harness.mainstay.clone(),
    ]
    .into_iter()
    .enumerate()
    {
        let file = member.dir.join(format!("snapshot-{n}.db"));
        let file = file.to_string_lossy();
        let endpoint = format!("--endpoints={}", member.endpoint());
        let mut args = vec!["snapshot", "save", &*file, &endpoint];
        if program == harness.mainstay {
            args.insert(0, "ctl");
        }
        let (done, text) = run(&program, &args);
        assert!(done, "{program:?}: {text}");
        load.wait_for_lines(&member.journal(), 50);
        let (done, text) = run(
            &harness.etcd_program("3.7", "etcdutl"),
            &["snapshot", "status", &file, "-w", "json"],
        );
        assert!(done, "{text}");
        let text = text.lines().find(|line| line.starts_with('{')).expect("JSON");
        let status: Value = serde_json::from_str(text).expect("JSON");
        assert!(
            status["revision"].as_i64().is_some_and(|rev| rev > 100),
            "{status}"
        );

        let restored = Member::new(&format!("restored-{n}"));
        let data = restored.data();
        let data = format!("--data-dir={}", data.display());
        let initial = format!("--initial-cluster=default={}", restored.peer());
        let advertise = format!("--initial-advertise-peer-urls={}", restored.peer());
        let (done, text) = run(
            &harness.etcd_program("3.7", "etcdutl"),
            &["snapshot", "restore", &file, &data, &initial, &advertise],
        );
        assert!(done, "{text}");
        let etcd = restored.start(&harness, Program::Etcd("3.7"), &[]);
        let now = harness.ask_one(
            &restored.endpoint(),
            KV_RANGE,
            "key: 'load' range_end: 'loae' count_only: true",
        );
        assert_eq!(now["header"]["revision"], json!(status["revision"].to_string()));
        etcd.stop(Stop::Term);
    }
    load.end();
    server.stop(Stop::Term);
}

/// Starts the server twice, making a few writes each time. Returns the messages that it logged above the `info` level.
fn warnings(harness: &Harness, member: &Member, program: Program) -> Vec<Value> {
    let mut said = Vec::new();
    for _ in 0..2 {
        let server = member.start(harness, program, &[]);
        for n in 0..5 {
            member.ctl(harness, &["put", "a", &n.to_string()]);
        }
        said.extend(server.log().lines().filter_map(|line| {
            let line: Value = serde_json::from_str(line).expect("each line is JSON");
            (line["level"] != json!("info")).then(|| line["msg"].clone())
        }));
        server.stop(Stop::Term);
    }
    said
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn normal_operation_logs_no_more_warnings_than_in_etcd() {
    let harness = Harness::find();
    let theirs = Member::new("complaints-go");
    let ours = theirs.twin("complaints-ours");
    let usual = warnings(&harness, &theirs, Program::Etcd("3.7"));
    let mut found = warnings(&harness, &ours, Program::Mainstay("3.7"));
    found.retain(|line| !usual.contains(line));
    assert!(found.is_empty(), "only Mainstay logs these: {found:?}");
}
