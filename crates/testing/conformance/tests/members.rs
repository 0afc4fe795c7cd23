//! Tests membership changes in a cluster with one voter, by adding, updating and removing learners that aren't ready
//! for promotion. Mainstay must respond like etcd, and each must be able to start on the other's data directory.

use conformance::{Harness, Member, Program, Question, Stop, without};
use serde_json::{Value, json};

const ADD: &str = "etcdserverpb.Cluster/MemberAdd";
const UPDATE: &str = "etcdserverpb.Cluster/MemberUpdate";
const PROMOTE: &str = "etcdserverpb.Cluster/MemberPromote";
const REMOVE: &str = "etcdserverpb.Cluster/MemberRemove";
const LIST: &str = "etcdserverpb.Cluster/MemberList";
const MOVE: &str = "etcdserverpb.Maintenance/MoveLeader";

/// Sends a request and returns its response. Adds the method, the code, the message and the response to `seen`, without
/// the fields that differ from run to run.
fn ask(harness: &Harness, member: &Member, seen: &mut Vec<Value>, method: &str, request: &str) -> Value {
    let mut answer = harness
        .ask(&member.endpoint(), &[Question::new(method, request)])
        .remove(0);
    let whole = answer.answers.first().cloned().unwrap_or_default();
    for value in &mut answer.answers {
        without(
            value,
            &[
                "ID",
                "memberId",
                "clusterId",
                "raftTerm",
                "peerURLs",
                "clientURLs",
            ],
        );
    }
    // Put the members in a stable order. The server sorts them by ID, and IDs vary between runs because they depend on
    // the time at which a member was added.
    for members in answer
        .answers
        .iter_mut()
        .filter_map(|answer| answer["members"].as_array_mut())
    {
        members.sort_by_key(Value::to_string);
    }
    seen.push(json!([method, answer.code, answer.message, answer.answers]));
    whole
}

fn id_of(entry: &Value) -> String {
    entry["ID"].as_str().expect("a member has an ID").to_owned()
}

/// Adds a learner, updates it, fails to promote it, and removes it. The server restarts in between.
fn learners(harness: &Harness, member: &Member, first: Program, then: Program) -> Vec<Value> {
    let mut seen = Vec::new();
    let server = member.start(harness, first, &[]);
    let own = id_of(&ask(harness, member, &mut seen, LIST, "")["members"][0]);
    for bad in [
        "",
        "peerURLs: 'zz'",
        "peerURLs: 'http://a'",
        "peerURLs: 'http://a:1/path' isLearner: true",
    ] {
        ask(harness, member, &mut seen, ADD, bad);
    }
    let added = ask(
        harness,
        member,
        &mut seen,
        ADD,
        "peerURLs: 'http://127.0.0.1:9' isLearner: true",
    );
    assert_eq!(added["member"]["peerURLs"], json!(["http://127.0.0.1:9"]));
    let learner = id_of(&added["member"]);
    // Two additions must be refused: one whose peer URL is already in use, and one that exceeds the learner limit. The
    // first has an extra URL because member IDs are derived from the URLs and the current second. With identical URLs,
    // it could fail for a duplicate ID instead.
    ask(
        harness,
        member,
        &mut seen,
        ADD,
        "peerURLs: 'http://127.0.0.1:9' peerURLs: 'http://127.0.0.1:10' isLearner: true",
    );
    ask(
        harness,
        member,
        &mut seen,
        ADD,
        "peerURLs: 'http://127.0.0.1:8' isLearner: true",
    );
    for (method, request) in [
        (PROMOTE, format!("ID: {learner}")),
        (PROMOTE, format!("ID: {own}")),
        (PROMOTE, "ID: 5".to_owned()),
        (UPDATE, format!("ID: {learner} peerURLs: 'http://127.0.0.1:7'")),
        (UPDATE, "ID: 5 peerURLs: 'http://127.0.0.1:6'".to_owned()),
        (UPDATE, "".to_owned()),
        (REMOVE, "ID: 5".to_owned()),
        (REMOVE, "".to_owned()),
        (REMOVE, format!("ID: {own}")),
        (MOVE, format!("targetID: {learner}")),
        (MOVE, "targetID: 5".to_owned()),
        ("etcdserverpb.KV/Put", "key: 'k' value: 'v'".to_owned()),
        (LIST, "linearizable: true".to_owned()),
    ] {
        ask(harness, member, &mut seen, method, &request);
    }
    server.stop(Stop::Kill);
    let server = member.start(harness, then, &[]);
    let list = ask(harness, member, &mut seen, LIST, "linearizable: true");
    assert!(list.to_string().contains("http://127.0.0.1:7"), "{list}");
    ask(
        harness,
        member,
        &mut seen,
        "etcdserverpb.KV/Put",
        "key: 'k' value: 'v2'",
    );
    ask(harness, member, &mut seen, REMOVE, &format!("ID: {learner}"));
    ask(harness, member, &mut seen, REMOVE, &format!("ID: {learner}"));
    ask(harness, member, &mut seen, PROMOTE, &format!("ID: {learner}"));
    server.stop(Stop::Term);
    let server = member.start(harness, first, &[]);
    ask(harness, member, &mut seen, LIST, "linearizable: true");
    ask(harness, member, &mut seen, "etcdserverpb.KV/Range", "key: 'k'");
    // Test refused membership changes only after the last restart, because etcd wrongly accepts them when it replays
    // its WAL. Use new peer URLs here: member IDs are derived from the URLs and the current second, so reusing the
    // first learner's URL could produce its ID again.
    ask(
        harness,
        member,
        &mut seen,
        ADD,
        "peerURLs: 'http://127.0.0.1:19' isLearner: true",
    );
    let own_url = format!("peerURLs: '{}' isLearner: true", member.peer());
    for refused in [
        "peerURLs: 'http://127.0.0.1:19' peerURLs: 'http://127.0.0.1:20' isLearner: true",
        "peerURLs: 'http://127.0.0.1:18' isLearner: true",
        &own_url,
    ] {
        ask(harness, member, &mut seen, ADD, refused);
    }
    let list = ask(harness, member, &mut seen, LIST, "");
    let learner = list["members"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|entry| entry["isLearner"] == true);
    let learner = id_of(learner.expect("it was added"));
    ask(
        harness,
        member,
        &mut seen,
        UPDATE,
        &format!("ID: {learner} peerURLs: '{}'", member.peer()),
    );
    server.stop(Stop::Term);
    member.check_file(harness);
    seen
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn learners_are_added_and_removed_as_in_etcd() {
    let harness = Harness::find();
    for line in ["3.7", "3.6", "3.5"] {
        let member = Member::new(&format!("learners-{line}"));
        let expected = learners(&harness, &member, Program::Etcd(line), Program::Etcd(line));
        for (n, (first, then)) in [
            (Program::Mainstay(line), Program::Mainstay(line)),
            (Program::Mainstay(line), Program::Etcd(line)),
            (Program::Etcd(line), Program::Mainstay(line)),
        ]
        .into_iter()
        .enumerate()
        {
            if line != "3.7" && n == 0 && !harness.is_long {
                continue;
            }
            let member = member.twin(&format!("learners-{line}-{n}"));
            let found = learners(&harness, &member, first, then);
            for (place, (expected, found)) in expected.iter().zip(&found).enumerate() {
                assert_eq!(
                    expected, found,
                    "{line}, way {n}, answer {place}: etcd on the left"
                );
            }
        }
    }
}
