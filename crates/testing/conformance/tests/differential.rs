//! Differential tests: for each release line, etcd and Mainstay get the same calls in the same state. Their status
//! codes, messages and responses must match, even for unusual or invalid calls.

use conformance::{Answer, Harness, Member, Program, Question, Stop, eventually, without};
use serde_json::{Value, json};

/// Fields that differ between two runs of one program.
const RANDOM_FIELDS: &[&str] = &[
    "clusterId",
    "memberId",
    "cluster_id",
    "member_id",
    "raftTerm",
    "raft_term",
    "raftIndex",
    "raftAppliedIndex",
    "leader",
    "dbSize",
    "dbSizeInUse",
    "memberID",
];

/// Makes responses comparable. Whitespace is normalised because Go's protobuf library varies it on purpose, and JSON
/// parser errors are reduced to their status code.
fn normalize(value: &mut Value) {
    match value {
        Value::String(text) => *text = text.split_whitespace().collect::<Vec<_>>().join(" "),
        Value::Array(list) => list.iter_mut().for_each(normalize),
        Value::Object(map) => {
            let of_etcd = |message: &Value| message.as_str().is_some_and(|m| m.starts_with("etcdserver"));
            let is_invalid = map.get("code") == Some(&json!(3));
            if is_invalid && map.get("message").is_some_and(|m| !of_etcd(m)) {
                map.insert("message".into(), json!("bad JSON"));
                // etcd 3.5 repeats the JSON parser's message in the `error` field, so normalise that too.
                map.entry("error").and_modify(|error| *error = json!("bad JSON"));
            }
            map.values_mut().for_each(normalize);
        }
        _ => {}
    }
}

/// Skipped for 3.5: requests that crash the real etcd 3.5, and JSON that its older parser treats differently.
const NOT_FOR_3_5: &[&str] = &[
    "sort_order: 7",
    "sort_order: 8",
    "sort_order: 9",
    "sort_order: -1",
    "sort_target: 7",
    "alarm: 9",
    "null",
    "\"NOPE\"",
    "\"YQ\"",
    "_-8=",
    ": 1e0",
];

/// A transaction that puts a key and then fails by reading a compacted revision. We skip it for releases before 3.7,
/// because there etcd's members disagree on whether the put takes effect, whereas Mainstay's members all store it (etcd
/// issue 18667, docs/reference/differences.md).
const NOT_BELOW_3_7: &str =
    "success: { request_put: { key: 'a' } } success: { request_range: { key: 'a' revision: 4 } }";

/// Sends the same calls to both programs and returns the differences.
fn differing(name: &str, line: &'static str, questions: &[Question], ignored: &[&str]) -> Vec<String> {
    let harness = Harness::find();
    let theirs = Member::new(&format!("{name}-{line}-go"));
    let ours = theirs.twin(&format!("{name}-{line}-ours"));
    let ask = |member: &Member, program| -> Vec<Answer> {
        let server = member.start(&harness, program, &[]);
        // etcd may serve clients before it has recorded its storage version.
        if line != "3.5" {
            eventually("the storage version is known", || {
                let status = harness.ask_one(&member.endpoint(), "etcdserverpb.Maintenance/Status", "");
                (status["storageVersion"] == json!(format!("{line}.0"))).then_some(())
            });
        }
        let mut answers = harness.ask(&member.endpoint(), questions);
        for (answer, question) in answers.iter_mut().zip(questions) {
            // These responses have no fixed order: etcd walks a Go map, or sends them from two threads.
            if question.method == "GET /readyz?verbose"
                || question
                    .request
                    .iter()
                    .any(|request| request.contains("progress_request"))
            {
                answer.answers.sort_by_key(ToString::to_string);
            }
            for value in &mut answer.answers {
                without(value, ignored);
                normalize(value);
            }
        }
        server.stop(Stop::Term);
        answers
    };
    let (expected, found) = (
        ask(&theirs, Program::Etcd(line)),
        ask(&ours, Program::Mainstay(line)),
    );
    expected
        .iter()
        .zip(&found)
        .zip(questions)
        .filter(|((expected, found), _)| expected != found)
        .map(|((expected, found), question)| {
            let text = format!(
                "{} {:.200}\netcd: {expected:?}\nMainstay: {found:?}",
                question.method,
                question.request.join(" | ")
            );
            text.chars().take(2000).collect()
        })
        .collect()
}

fn agree(name: &str, questions: &[Question], ignored: &[&str]) {
    let all: Vec<String> = ["3.7", "3.6", "3.5"]
        .into_iter()
        .flat_map(|line| {
            let has = |q: &Question, part: &str| q.request.iter().any(|request| request.contains(part));
            let survived = |q: &&Question| {
                (line == "3.7" || !has(q, NOT_BELOW_3_7))
                    && (line != "3.5" || !NOT_FOR_3_5.iter().any(|part| has(q, part)))
            };
            let asked: Vec<Question> = questions.iter().filter(survived).cloned().collect();
            differing(name, line, &asked, ignored)
                .into_iter()
                .map(move |text| format!("{line}: {text}"))
        })
        .collect();
    assert!(
        all.is_empty(),
        "{} of {} differ:\n{}",
        all.len(),
        3 * questions.len(),
        all.join("\n\n")
    );
}

fn questions(table: &[(&str, &str)]) -> Vec<Question> {
    table
        .iter()
        .map(|(method, request)| {
            let method = match method.split_once(' ') {
                Some(_) => (*method).to_string(),
                None => format!("etcdserverpb.{method}"),
            };
            Question::new(&method, request)
        })
        .collect()
}

const KV: &[(&str, &str)] = &[
    ("KV/Range", ""),
    ("KV/Range", "range_end: 'z'"),
    ("KV/Range", "key: '\\000' range_end: '\\000'"),
    ("KV/Range", "key: 'a' limit: -1"),
    ("KV/Range", "key: 'a' revision: 1"),
    ("KV/Range", "key: 'a' revision: 2"),
    ("KV/Range", "key: 'a' revision: 9223372036854775807"),
    ("KV/Range", "key: 'a' revision: -1"),
    ("KV/Range", "key: 'a' sort_order: 7"),
    ("KV/Range", "key: 'a' sort_target: 7"),
    ("KV/Range", "key: 'a' sort_order: -1"),
    ("KV/Put", ""),
    ("KV/Put", "value: 'x'"),
    ("KV/Put", "key: 'a' value: '1'"),
    ("KV/Put", "key: 'b' value: '2' prev_kv: true"),
    ("KV/Put", "key: 'a' value: '3' prev_kv: true"),
    ("KV/Put", "key: 'a' value: '3' ignore_value: true"),
    ("KV/Put", "key: 'a' ignore_value: true"),
    ("KV/Put", "key: 'nokey' ignore_value: true"),
    ("KV/Put", "key: 'a' lease: 5 ignore_lease: true"),
    ("KV/Put", "key: 'nokey' ignore_lease: true"),
    ("KV/Put", "key: 'a' ignore_lease: true value: '4'"),
    ("KV/Put", "key: 'a' lease: 404"),
    ("KV/Put", "key: 'a' lease: -1"),
    ("KV/Put", "key: 'c' value: ''"),
    ("KV/Put", "key: '\\000' value: 'zero'"),
    ("KV/Put", "key: '\\377\\377' value: 'high'"),
    ("KV/Range", "key: 'a' range_end: 'a'"),
    ("KV/Range", "key: 'b' range_end: 'a'"),
    ("KV/Range", "key: 'a' range_end: '\\000'"),
    ("KV/Range", "key: '\\377' range_end: '\\000'"),
    ("KV/Range", "key: 'a' range_end: 'z' limit: 1"),
    ("KV/Range", "key: 'a' range_end: 'z' limit: -5"),
    ("KV/Range", "key: 'a' range_end: 'z' limit: 1 sort_order: DESCEND"),
    (
        "KV/Range",
        "key: 'a' range_end: 'z' limit: 1 sort_order: DESCEND sort_target: MOD",
    ),
    (
        "KV/Range",
        "key: 'a' range_end: 'z' sort_target: VALUE sort_order: ASCEND",
    ),
    (
        "KV/Range",
        "key: 'a' range_end: 'z' sort_target: VERSION sort_order: DESCEND",
    ),
    ("KV/Range", "key: 'a' range_end: 'z' sort_target: CREATE"),
    ("KV/Range", "key: 'a' range_end: 'z' sort_target: MOD"),
    ("KV/Range", "key: 'a' range_end: 'z' keys_only: true"),
    ("KV/Range", "key: 'a' range_end: 'z' count_only: true"),
    (
        "KV/Range",
        "key: 'a' range_end: 'z' count_only: true keys_only: true limit: 1",
    ),
    ("KV/Range", "key: 'a' range_end: 'z' count_only: true limit: 1"),
    ("KV/Range", "key: 'a' range_end: 'z' min_mod_revision: 4"),
    ("KV/Range", "key: 'a' range_end: 'z' max_mod_revision: 4"),
    (
        "KV/Range",
        "key: 'a' range_end: 'z' min_create_revision: 3 limit: 1",
    ),
    ("KV/Range", "key: 'a' range_end: 'z' max_create_revision: -3"),
    ("KV/Range", "key: 'a' range_end: 'z' min_mod_revision: 100"),
    (
        "KV/Range",
        "key: 'a' range_end: 'z' min_mod_revision: 4 count_only: true",
    ),
    (
        "KV/Range",
        "key: 'a' range_end: 'z' serializable: true revision: 3",
    ),
    ("KV/Range", "key: 'a' revision: 100"),
    ("KV/Range", "key: 'a' revision: 100 serializable: true"),
    ("KV/RangeStream", ""),
    ("KV/RangeStream", "key: 'a' range_end: 'z'"),
    ("KV/RangeStream", "key: 'a' range_end: 'z' limit: 2"),
    ("KV/RangeStream", "key: 'a' range_end: 'z' sort_order: DESCEND"),
    ("KV/RangeStream", "key: 'a' range_end: 'z' sort_target: MOD"),
    ("KV/RangeStream", "key: 'a' range_end: 'z' sort_order: ASCEND"),
    ("KV/RangeStream", "key: 'a' range_end: 'z' sort_order: 9"),
    ("KV/RangeStream", "key: 'a' range_end: 'z' count_only: true"),
    ("KV/RangeStream", "key: 'a' range_end: 'z' keys_only: true"),
    ("KV/RangeStream", "key: 'a' range_end: 'z' min_mod_revision: 4"),
    ("KV/RangeStream", "key: 'a' range_end: 'z' max_create_revision: 4"),
    ("KV/RangeStream", "key: 'a' range_end: 'z' revision: 100"),
    (
        "KV/RangeStream",
        "key: 'a' range_end: 'z' revision: 3 serializable: true",
    ),
    ("KV/RangeStream", "key: 'nokey'"),
    ("KV/DeleteRange", ""),
    ("KV/DeleteRange", "range_end: 'z'"),
    ("KV/DeleteRange", "key: 'nokey'"),
    ("KV/DeleteRange", "key: 'nokey' prev_kv: true"),
    ("KV/DeleteRange", "key: 'b' range_end: 'a'"),
    ("KV/DeleteRange", "key: 'b' prev_kv: true"),
    ("KV/DeleteRange", "key: 'x' range_end: '\\000' prev_kv: true"),
    ("KV/Txn", ""),
    ("KV/Txn", "compare: {}"),
    ("KV/Txn", "success: {}"),
    ("KV/Txn", "success: { request_put: {} }"),
    ("KV/Txn", "success: { request_range: {} }"),
    ("KV/Txn", "success: { request_delete_range: {} }"),
    ("KV/Txn", "success: { request_txn: {} }"),
    ("KV/Txn", "success: { request_txn: { compare: {} } }"),
    (
        "KV/Txn",
        "success: { request_put: { key: 'd' } } success: { request_put: { key: 'd' } }",
    ),
    (
        "KV/Txn",
        "success: { request_put: { key: 'd' } } success: { request_delete_range: { key: 'd' } }",
    ),
    (
        "KV/Txn",
        "success: { request_delete_range: { key: 'd' } } success: { request_put: { key: 'd' } }",
    ),
    (
        "KV/Txn",
        "success: { request_delete_range: { key: 'a' range_end: 'z' } } success: { request_put: { key: 'd' } }",
    ),
    (
        "KV/Txn",
        "success: { request_delete_range: { key: 'd' } } success: { request_delete_range: { key: 'd' } }",
    ),
    (
        "KV/Txn",
        "success: { request_put: { key: 'd' } } failure: { request_put: { key: 'd' } }",
    ),
    (
        "KV/Txn",
        "success: { request_put: { key: 'd' } } success: { request_txn: { success: { request_put: { key: 'd' } } } }",
    ),
    (
        "KV/Txn",
        "success: { request_txn: { success: { request_put: { key: 'd' } } failure: { request_put: { key: 'd' } } } }",
    ),
    (
        "KV/Txn",
        "success: { request_txn: { success: { request_put: { key: 'd' } } } } \
         success: { request_txn: { success: { request_put: { key: 'd' } } } }",
    ),
    (
        "KV/Txn",
        "success: { request_put: { key: 'e' value: '1' } } success: { request_range: { key: 'e' } } \
         success: { request_delete_range: { key: 'f' prev_kv: true } } success: { request_range: { key: 'a' range_end: 'z' } }",
    ),
    (
        "KV/Txn",
        "success: { request_put: { key: 'g' value: '1' } } success: { request_range: { key: 'g' keys_only: true } } \
         success: { request_range: { key: 'g' revision: 3 } }",
    ),
    (
        "KV/Txn",
        "success: { request_range: { key: 'a' revision: 1000 } }",
    ),
    ("KV/Txn", "success: { request_range: { key: 'a' revision: -4 } }"),
    ("KV/Txn", "success: { request_range: { key: 'a' sort_order: 8 } }"),
    ("KV/Txn", "success: { request_put: { key: 'a' lease: 404 } }"),
    (
        "KV/Txn",
        "success: { request_put: { key: 'ok' } } success: { request_put: { key: 'q' lease: 404 } }",
    ),
    (
        "KV/Txn",
        "success: { request_put: { key: 'nokey' ignore_value: true } }",
    ),
    (
        "KV/Txn",
        "success: { request_put: { key: 'nokey' ignore_lease: true } }",
    ),
    (
        "KV/Txn",
        "success: { request_put: { key: 'a' value: 'v' ignore_value: true } }",
    ),
    (
        "KV/Txn",
        "compare: { key: 'a' result: EQUAL target: VERSION version: 1 } success: { request_range: { key: 'a' } }",
    ),
    (
        "KV/Txn",
        "compare: { key: 'a' result: 9 target: VERSION version: 1 } success: { request_range: { key: 'a' } }",
    ),
    (
        "KV/Txn",
        "compare: { key: 'a' result: EQUAL target: 9 version: 1 } success: { request_range: { key: 'a' } }",
    ),
    (
        "KV/Txn",
        "compare: { key: 'a' result: EQUAL target: VALUE version: 1 }",
    ),
    ("KV/Txn", "compare: { key: 'a' result: EQUAL target: VALUE }"),
    (
        "KV/Txn",
        "compare: { key: 'a' result: GREATER target: VALUE value: '0' }",
    ),
    (
        "KV/Txn",
        "compare: { key: 'a' result: LESS target: VALUE value: '' }",
    ),
    (
        "KV/Txn",
        "compare: { key: 'nokey' result: EQUAL target: VALUE value: '' }",
    ),
    (
        "KV/Txn",
        "compare: { key: 'nokey' result: NOT_EQUAL target: VALUE value: 'x' }",
    ),
    (
        "KV/Txn",
        "compare: { key: 'nokey' result: EQUAL target: CREATE create_revision: 0 }",
    ),
    (
        "KV/Txn",
        "compare: { key: 'nokey' result: LESS target: MOD mod_revision: 1 }",
    ),
    (
        "KV/Txn",
        "compare: { key: 'nokey' result: EQUAL target: LEASE lease: 0 }",
    ),
    (
        "KV/Txn",
        "compare: { key: 'a' result: EQUAL target: LEASE lease: 0 }",
    ),
    (
        "KV/Txn",
        "compare: { key: 'a' range_end: 'z' result: GREATER target: CREATE create_revision: 0 }",
    ),
    (
        "KV/Txn",
        "compare: { key: 'a' range_end: 'z' result: GREATER target: VALUE value: '1' }",
    ),
    (
        "KV/Txn",
        "compare: { key: 'x' range_end: 'z' result: EQUAL target: VALUE value: '1' }",
    ),
    (
        "KV/Txn",
        "compare: { key: 'x' range_end: 'z' result: NOT_EQUAL target: VERSION version: 0 }",
    ),
    (
        "KV/Txn",
        "compare: { key: 'x' range_end: '\\000' result: EQUAL target: VERSION version: 0 }",
    ),
    ("KV/Compact", ""),
    ("KV/Compact", "revision: -1"),
    ("KV/Compact", "revision: 1000"),
    ("KV/Compact", "revision: 4"),
    ("KV/Compact", "revision: 4"),
    ("KV/Compact", "revision: 3 physical: true"),
    ("KV/Compact", "revision: 5 physical: true"),
    ("KV/Range", "key: 'a' revision: 4"),
    ("KV/Range", "key: 'a' revision: 5"),
    ("KV/RangeStream", "key: 'a' revision: 4"),
    ("KV/Txn", "success: { request_range: { key: 'a' revision: 4 } }"),
    (
        "KV/Txn",
        "success: { request_put: { key: 'a' } } success: { request_range: { key: 'a' revision: 4 } }",
    ),
    ("KV/Nope", ""),
    ("Nope/Range", ""),
];

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn kv_calls_return_the_same_as_in_etcd() {
    let mut asked = questions(KV);
    let many = |n: usize| {
        (0..n)
            .map(|n| format!("success: {{ request_put: {{ key: 'many{n}' }} }} "))
            .collect::<String>()
    };
    let compares = |n: usize| {
        (0..n)
            .map(|n| format!("compare: {{ key: 'many{n}' version: 0 }} "))
            .collect::<String>()
    };
    let big = |bytes: usize| format!("key: 'big' value: '{}'", "v".repeat(bytes));
    for text in [
        many(128),
        many(129),
        compares(128),
        compares(129),
        format!("{} {}", many(128), many(1).replace("success", "failure")),
        format!("success: {{ request_txn: {{ {} }} }}", many(129)),
        format!("success: {{ request_txn: {{ {} }} }}", compares(129)),
        // Each of these requests is invalid in two ways: it has too many operations, and the operations have no key.
        // Mainstay must report the same one of the two errors as etcd.
        "success: { request_put: {} } ".repeat(129),
        "compare: {} ".repeat(129),
    ] {
        asked.push(Question::new("etcdserverpb.KV/Txn", &text));
    }
    for bytes in [1_000_000, 1_572_800, 1_572_864, 1_600_000, 2_000_000, 2_200_000] {
        asked.push(Question::new("etcdserverpb.KV/Put", &big(bytes)));
    }
    agree("calls-kv", &asked, RANDOM_FIELDS);
}

const LEASES: &[(&str, &str)] = &[
    ("Lease/LeaseGrant", "ID: 1"),
    ("Lease/LeaseGrant", "ID: 1 TTL: 0"),
    ("Lease/LeaseGrant", "ID: 1 TTL: -5"),
    ("Lease/LeaseGrant", "ID: 2 TTL: 9000000000"),
    ("Lease/LeaseGrant", "ID: 2 TTL: 9000000001"),
    ("Lease/LeaseGrant", "ID: 3 TTL: 9223372036854775807"),
    ("Lease/LeaseGrant", "ID: -3 TTL: 100"),
    ("Lease/LeaseGrant", "ID: 4 TTL: 100"),
    ("Lease/LeaseGrant", "ID: 4 TTL: 100"),
    ("Lease/LeaseGrant", "ID: 5 TTL: 1"),
    ("Lease/LeaseRevoke", ""),
    ("Lease/LeaseRevoke", "ID: 404"),
    ("Lease/LeaseRevoke", "ID: -1"),
    ("Lease/LeaseTimeToLive", ""),
    ("Lease/LeaseTimeToLive", "ID: 404"),
    ("Lease/LeaseTimeToLive", "ID: 404 keys: true"),
    ("Lease/LeaseTimeToLive", "ID: -3"),
    ("KV/Put", "key: 'l' lease: 4"),
    ("KV/Put", "key: 'l2' lease: 4"),
    ("KV/Put", "key: 'l' ignore_lease: true value: 'x'"),
    ("KV/Range", "key: 'l' range_end: 'm'"),
    (
        "KV/Txn",
        "compare: { key: 'l' target: LEASE lease: 4 } success: { request_put: { key: 'm' lease: 4 } }",
    ),
    ("KV/Put", "key: 'm'"),
    ("KV/Put", "key: 'neg' lease: -3"),
    ("Lease/LeaseRevoke", "ID: 4"),
    ("Lease/LeaseRevoke", "ID: 4"),
    ("KV/Range", "key: 'l' range_end: 'z'"),
    ("Lease/LeaseRevoke", "ID: -3"),
    ("KV/Range", "key: 'l' range_end: 'z'"),
];

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn lease_calls_return_the_same_as_in_etcd() {
    let mut asked = questions(LEASES);
    for requests in [
        vec!["ID: 404"],
        vec![""],
        vec!["ID: -1"],
        vec!["ID: 2", "ID: 404", "ID: 2"],
    ] {
        asked.push(Question {
            method: "etcdserverpb.Lease/LeaseKeepAlive".into(),
            answers: requests.len(),
            request: requests.into_iter().map(String::from).collect(),
            wait_ms: 0,
        });
    }
    let ignored = [RANDOM_FIELDS, &["TTL"][..]].concat();
    // A lease's remaining TTL depends on timing, so we only compare the TTL that it was granted with.
    agree("calls-leases", &asked, &ignored);
}

/// The test cases for watches. Each has the requests to send on one stream, and the number of responses to wait for.
const WATCHES: &[(&[&str], usize)] = &[
    (&["create_request: {}"], 1),
    (&["create_request: { key: 'w' }"], 1),
    (&["create_request: { key: 'w' start_revision: -7 }"], 1),
    (&["create_request: { key: 'w' start_revision: 1 }"], 2),
    (&["create_request: { key: 'w' start_revision: 2 }"], 2),
    (&["create_request: { key: 'w' start_revision: 4 }"], 2),
    (
        &["create_request: { key: 'w' start_revision: 4 prev_kv: true }"],
        2,
    ),
    (
        &["create_request: { key: 'w' start_revision: 4 filters: NOPUT }"],
        2,
    ),
    (
        &["create_request: { key: 'w' start_revision: 4 filters: NODELETE }"],
        2,
    ),
    (&["create_request: { key: 'w' start_revision: 4 filters: 7 }"], 2),
    (
        &["create_request: { key: 'w' start_revision: 4 range_end: '\\000' }"],
        2,
    ),
    (
        &["create_request: { key: 'w' range_end: 'a' start_revision: 4 }"],
        1,
    ),
    (
        &["create_request: { key: 'w' range_end: 'w' start_revision: 4 }"],
        1,
    ),
    (&["create_request: { range_end: '\\000' start_revision: 4 }"], 2),
    (&["create_request: { key: 'w' start_revision: 1000000 }"], 1),
    (
        &[
            "create_request: { key: 'w' watch_id: 5 }",
            "create_request: { key: 'w' watch_id: 5 }",
        ],
        2,
    ),
    (&["create_request: { key: 'w' watch_id: -5 }"], 1),
    (
        &[
            "create_request: { key: 'w' watch_id: 1 }",
            "create_request: { key: 'w' }",
            "create_request: { key: 'w' }",
            "create_request: { key: 'w' }",
        ],
        4,
    ),
    (
        &["create_request: { key: 'w' }", "cancel_request: { watch_id: 0 }"],
        2,
    ),
    (
        &[
            "create_request: { key: 'w' watch_id: 3 }",
            "cancel_request: { watch_id: 3 }",
            "create_request: { key: 'w' watch_id: 3 }",
        ],
        3,
    ),
    (
        &["cancel_request: { watch_id: 9 }", "create_request: { key: 'w' }"],
        1,
    ),
    (&["", "create_request: { key: 'w' }"], 1),
    // A progress request gets no response while the stream has no watch, so the first response is the one to the create
    // request.
    (&["progress_request: {}", "create_request: { key: 'w' }"], 1),
    (&["create_request: { key: 'x' }", "progress_request: {}"], 2),
    (
        &["create_request: { key: 'w' start_revision: 4 fragment: true }"],
        2,
    ),
];

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn watch_calls_return_the_same_as_in_etcd() {
    let mut asked = questions(&[
        ("KV/Put", "key: 'w' value: '1'"),
        ("KV/Put", "key: 'w' value: '2'"),
        ("KV/Put", "key: 'w' value: '3'"),
        ("KV/DeleteRange", "key: 'w'"),
        (
            "KV/Txn",
            "success: { request_put: { key: 'w' value: '5' } } success: { request_put: { key: 'w2' value: '5' } }",
        ),
        ("KV/Compact", "revision: 3 physical: true"),
    ]);
    for (requests, answers) in WATCHES {
        asked.push(Question {
            method: "etcdserverpb.Watch/Watch".into(),
            request: requests.iter().map(ToString::to_string).collect(),
            answers: *answers,
            wait_ms: 0,
        });
    }
    agree("calls-watches", &asked, RANDOM_FIELDS);
}

const MAINTENANCE: &[(&str, &str)] = &[
    ("KV/Put", "key: 'a' value: '1'"),
    ("KV/Put", "key: 'a' value: '2'"),
    ("KV/DeleteRange", "key: 'a'"),
    ("KV/Put", "key: 'a' value: '3'"),
    ("Maintenance/Status", ""),
    ("Maintenance/HashKV", ""),
    ("Maintenance/HashKV", "revision: -1"),
    ("Maintenance/HashKV", "revision: 1"),
    ("Maintenance/HashKV", "revision: 3"),
    ("Maintenance/HashKV", "revision: 1000"),
    ("KV/Compact", "revision: 4 physical: true"),
    ("Maintenance/HashKV", "revision: 3"),
    ("Maintenance/HashKV", "revision: 4"),
    ("Maintenance/HashKV", ""),
    ("Maintenance/Alarm", ""),
    ("Maintenance/Alarm", "action: GET alarm: NOSPACE"),
    ("Maintenance/Alarm", "action: ACTIVATE memberID: 77 alarm: 9"),
    ("Maintenance/Alarm", "action: ACTIVATE memberID: 77"),
    ("Maintenance/Alarm", ""),
    ("Maintenance/Alarm", "action: DEACTIVATE memberID: 77"),
    ("Maintenance/Alarm", "action: DEACTIVATE memberID: 77 alarm: 9"),
    (
        "Maintenance/Alarm",
        "action: DEACTIVATE memberID: 78 alarm: NOSPACE",
    ),
    (
        "Maintenance/Alarm",
        "action: ACTIVATE memberID: 77 alarm: NOSPACE",
    ),
    (
        "Maintenance/Alarm",
        "action: ACTIVATE memberID: 77 alarm: NOSPACE",
    ),
    ("Maintenance/Alarm", ""),
    ("KV/Put", "key: 'full'"),
    ("Maintenance/Status", ""),
    ("GET /health", ""),
    ("GET /livez", ""),
    ("GET /readyz", ""),
    ("GET /readyz?verbose", ""),
    (
        "Maintenance/Alarm",
        "action: DEACTIVATE memberID: 77 alarm: NOSPACE",
    ),
    (
        "Maintenance/Alarm",
        "action: ACTIVATE memberID: 77 alarm: CORRUPT",
    ),
    ("KV/Put", "key: 'corrupt'"),
    ("KV/Range", "key: 'a'"),
    ("Maintenance/Status", ""),
    ("GET /health", ""),
    (
        "Maintenance/Alarm",
        "action: DEACTIVATE memberID: 77 alarm: CORRUPT",
    ),
    ("KV/Put", "key: 'well'"),
    ("Maintenance/MoveLeader", ""),
    ("Maintenance/MoveLeader", "targetID: 77"),
    ("Maintenance/Defragment", ""),
    ("Maintenance/Downgrade", ""),
    ("Maintenance/Downgrade", "action: 7 version: '3.6.0'"),
    ("Maintenance/Downgrade", "version: '3.6.0'"),
    ("Maintenance/Downgrade", "version: '3.5.0'"),
    ("Maintenance/Downgrade", "version: '4.0.0'"),
    ("Maintenance/Downgrade", "version: 'x.y'"),
    ("Maintenance/Downgrade", "action: CANCEL version: '3.6.0'"),
    ("Maintenance/Nope", ""),
    ("Cluster/MemberList", ""),
    ("Cluster/MemberList", "linearizable: true"),
    ("Auth/AuthStatus", ""),
    ("KV/Range", "key: 'a' range_end: 'z'"),
    ("GET /version", ""),
    ("GET /nope", ""),
    ("GET /health?serializable=true", ""),
    ("POST /health", ""),
    ("POST /version", ""),
];

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn maintenance_calls_return_the_same_as_in_etcd() {
    let mut asked = questions(MAINTENANCE);
    for service in ["", "service: ''", "service: 'etcdserverpb.KV'", "service: 'nope'"] {
        asked.push(Question::new("grpc.health.v1.Health/Check", service));
    }
    agree("calls-maintenance", &asked, RANDOM_FIELDS);
}

/// The routes of the JSON gateway, each with a valid body.
const ROUTES: &[(&str, &str)] = &[
    (
        "kv/put",
        "{\"key\": \"YQ==\", \"value\": \"MQ==\", \"prev_kv\": true}",
    ),
    ("kv/range", "{\"key\": \"YQ==\"}"),
    (
        "kv/txn",
        "{\"compare\": [{\"key\": \"YQ==\", \"target\": \"VERSION\", \"version\": \"1\"}], \"success\": [{\"requestPut\": {\"key\": \"Yg==\"}}, {\"request_range\": {\"key\": \"Yg==\"}}]}",
    ),
    ("kv/deleterange", "{\"key\": \"Yg==\", \"prev_kv\": true}"),
    ("kv/compaction", "{\"revision\": \"2\"}"),
    ("lease/grant", "{\"ID\": \"7\", \"TTL\": 100}"),
    ("lease/timetolive", "{\"ID\": 7, \"keys\": true}"),
    ("kv/lease/timetolive", "{\"ID\": 7}"),
    ("lease/leases", "{}"),
    ("kv/lease/leases", "{}"),
    ("lease/keepalive", "{\"ID\": 7}"),
    ("lease/revoke", "{\"ID\": 7}"),
    ("kv/lease/revoke", "{\"ID\": 7}"),
    ("cluster/member/list", "{}"),
    ("maintenance/alarm", "{\"action\": \"GET\"}"),
    ("maintenance/status", "{}"),
    ("maintenance/defragment", "{}"),
    ("maintenance/hashkv", "{\"revision\": \"3\"}"),
    ("maintenance/transfer-leadership", "{\"targetID\": \"77\"}"),
    (
        "maintenance/downgrade",
        "{\"action\": \"VALIDATE\", \"version\": \"3.6.0\"}",
    ),
    ("auth/status", "{}"),
    ("lock/unlock", "{\"key\": \"YQ==\"}"),
    ("election/leader", "{\"name\": \"YQ==\"}"),
    (
        "election/proclaim",
        "{\"leader\": {\"key\": \"YQ==\", \"rev\": \"1\", \"lease\": -1}}",
    ),
    (
        "election/resign",
        "{\"leader\": {\"key\": \"YQ==\", \"rev\": 1, \"lease\": \"-1\"}}",
    ),
];

/// Bodies that are invalid or odd for every route.
const BODIES: &[&str] = &[
    "",
    "{",
    "[]",
    "null",
    "\"text\"",
    "{} {}",
    "{} x",
    "{\"nope\": 1}",
    "{\"key\": 5}",
    "{\"key\": \"not base64!\"}",
    "{\"revision\": \"x\"}",
    "{\"revision\": 1.5}",
    "{\"ID\": \"x\"}",
    "{\"action\": \"NOPE\"}",
    "{\"action\": 1}",
];

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn gateway_calls_return_the_same_as_in_etcd() {
    let mut asked = Vec::new();
    for (route, good) in ROUTES {
        asked.push(Question::new(&format!("POST /v3/{route}"), good));
        asked.push(Question::new(&format!("GET /v3/{route}"), ""));
        asked.push(Question::new(&format!("PUT /v3/{route}"), good));
    }
    for path in [
        "/v3/",
        "/v3/nope",
        "/v3/kv/range/",
        "/v3beta/kv/range",
        "/v3alpha/kv/range",
    ] {
        asked.push(Question::new(&format!("POST {path}"), "{}"));
    }
    for (key, limit) in [("YQ==", "\"1\""), ("YQ", "1"), ("YQ==", "1e0"), ("_-8=", "\"1\"")] {
        asked.push(Question::new(
            "POST /v3/kv/range",
            &format!("{{\"key\": \"{key}\", \"range_end\": \"AA==\", \"limit\": {limit}, \"sort_order\": \"DESCEND\"}}"),
        ));
    }
    for (body, answers) in [
        ("{\"create_request\": {\"key\": \"YQ==\"}}", 1),
        (
            "{\"create_request\": {\"key\": \"YQ==\", \"start_revision\": \"1\"}}",
            2,
        ),
        (
            "{\"create_request\": {\"key\": \"YQ==\", \"start_revision\": \"3\"}}",
            1,
        ),
    ] {
        asked.push(Question {
            answers,
            ..Question::new("POST /v3/watch", body)
        });
    }
    let ignored = [RANDOM_FIELDS, &["TTL", "hash", "ID"][..]].concat();
    agree("calls-gateway", &asked, &ignored);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn odd_gateway_bodies_return_the_same_as_in_etcd() {
    let asked: Vec<Question> = BODIES
        .iter()
        .flat_map(|body| {
            // If the first message of a stream is invalid, etcd answers 200 with an empty body, or does not answer at
            // all. Mainstay returns the error.
            ROUTES
                .iter()
                .filter(|(route, _)| *route != "lease/keepalive")
                .map(move |(route, _)| Question::new(&format!("POST /v3/{route}"), body))
        })
        .collect();
    // If only one of the two servers accepts a request, their revisions and counts differ in all later responses.
    // Ignore those fields, so that the difference is reported only once.
    let ignored = [
        RANDOM_FIELDS,
        &[
            "TTL",
            "hash",
            "ID",
            "revision",
            "leases",
            "count",
            "compact_revision",
        ][..],
    ]
    .concat();
    agree("bodies-gateway", &asked, &ignored);
}
