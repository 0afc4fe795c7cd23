//! Checks RBAC by calling each method as each kind of client. etcd 3.7 and Mainstay get the same users, roles, keys and
//! requests, and must return the same code, message and response unless docs/reference/differences.md lists the
//! difference.

use std::collections::BTreeSet;
use std::time::Duration;

use conformance::differences::{Observations, check_differences, observe_both, words};
use conformance::keys::Keys;
use conformance::{Answer, Harness, Member, Program, Question, Server, Stop, eventually, free_port, without};
use serde_json::Value;

/// The key ranges to test, in prototext. They lie inside, outside and across the boundaries of the permitted ranges,
/// and a few are edge cases.
const RANGES: &[&str] = &[
    "key: 'r/1'",
    "key: 'w/1'",
    "key: 'p/1'",
    "key: 'x/1'",
    "key: 'z/1'",
    "key: 'r' range_end: 's'",
    "key: 'r/1' range_end: 'r/2'",
    "key: 'r' range_end: 's0'",
    "key: 'q' range_end: 's'",
    "key: 'p/' range_end: 'p0'",
    "key: 'p/1' range_end: 'p1'",
    // This range spans two adjacent permissions of the same role.
    "key: 'a' range_end: 'c'",
    "key: 'a1' range_end: 'b1'",
    "key: 'c'",
    "key: 'z/1' range_end: '\\000'",
    "key: 'y' range_end: '\\000'",
    "key: '\\000' range_end: '\\000'",
    "key: 's' range_end: 'r'",
    "key: 'r/1' range_end: 'r/1'",
    "",
];

const ROLES: &[(&str, &[&str])] = &[
    ("reader", &["permType: READ key: 'r' range_end: 's'"]),
    ("writer", &["permType: WRITE key: 'w' range_end: 'x'"]),
    (
        "prefix",
        &[
            "permType: READWRITE key: 'p/' range_end: 'p0'",
            "permType: READ key: 'a' range_end: 'b'",
            "permType: READ key: 'b' range_end: 'c'",
        ],
    ),
    ("open", &["permType: READWRITE key: 'z' range_end: '\\000'"]),
    ("root", &[]),
];

/// Users with their roles. A user's password is its name.
const USERS: &[(&str, &[&str])] = &[
    ("root", &["root"]),
    ("admin", &["root"]),
    ("nothing", &[]),
    ("reader", &["reader"]),
    ("writer", &["writer"]),
    ("prefix", &["prefix"]),
    ("open", &["open"]),
    ("spare", &["open"]),
    ("changed", &["reader"]),
    ("again", &["reader"]),
    ("deleted", &["reader"]),
    ("demoted", &["reader"]),
];

/// Leases, each with the key that is attached to it. Lease 15 has none.
const LEASES: &[(i64, &str)] = &[(11, "r/l"), (12, "w/l"), (13, "p/l"), (14, "x/l"), (15, "")];

/// A client and its credentials.
#[derive(Clone, Copy, Default)]
struct Caller {
    name: &'static str,
    /// The user that logs in to get a token.
    login: &'static str,
    /// The token, if the client does not log in.
    token: Option<&'static str>,
    /// The header for the token, and the text before the token.
    header: Option<(&'static str, &'static str)>,
    /// The common name in its certificate.
    certificate: Option<&'static str>,
    /// Requests that root sends after this client has logged in.
    then: &'static [(&'static str, &'static str)],
}

const ANONYMOUS: Caller = Caller {
    name: "no credentials",
    login: "",
    token: None,
    header: None,
    certificate: None,
    then: &[],
};

const fn user(name: &'static str) -> Caller {
    Caller {
        name,
        login: name,
        ..ANONYMOUS
    }
}

const fn after(login: &'static str, then: &'static [(&'static str, &'static str)]) -> Caller {
    Caller {
        name: login,
        login,
        then,
        ..ANONYMOUS
    }
}

const fn forged(name: &'static str, token: &'static str) -> Caller {
    Caller {
        name,
        token: Some(token),
        ..ANONYMOUS
    }
}

const fn certified(name: &'static str, common_name: &'static str) -> Caller {
    Caller {
        name,
        certificate: Some(common_name),
        ..ANONYMOUS
    }
}

const NO_SPACE: &[(&str, &str)] = &[("Maintenance/Alarm", "action: ACTIVATE memberID: 7 alarm: NOSPACE")];

const USERS_BY_TOKEN: &[Caller] = &[
    ANONYMOUS,
    user("nothing"),
    user("reader"),
    user("writer"),
    user("prefix"),
    user("open"),
    user("root"),
    user("admin"),
    forged("forged", "abcdefghijklmnop.1"),
    Caller {
        name: "reader without space",
        ..after("reader", NO_SPACE)
    },
    Caller {
        name: "writer without space",
        ..after("writer", NO_SPACE)
    },
    Caller {
        name: "forged without space",
        then: NO_SPACE,
        ..forged("", "abcdefghijklmnop.1")
    },
    // These clients log in before root changes their user or role, and then keep using their old tokens.
    after(
        "again",
        &[
            ("Auth/UserDelete", "name: 'again'"),
            ("Auth/UserAdd", "name: 'again' password: 'again'"),
            ("Auth/UserGrantRole", "user: 'again' role: 'reader'"),
        ],
    ),
    Caller {
        name: "enabled again",
        ..after("reader", &[("Auth/AuthDisable", ""), ("Auth/AuthEnable", "")])
    },
    after(
        "changed",
        &[("Auth/UserChangePassword", "name: 'changed' password: 'changed'")],
    ),
    after("deleted", &[("Auth/UserDelete", "name: 'deleted'")]),
    after(
        "demoted",
        &[("Auth/UserRevokeRole", "name: 'demoted' role: 'reader'")],
    ),
];

const USERS_BY_CERTIFICATE: &[Caller] = &[
    certified("certificate of reader", "reader"),
    certified("certificate of root", "root"),
    certified("certificate of a stranger", "stranger"),
    certified("certificate without a name", ""),
    Caller {
        login: "writer",
        ..certified("certificate of reader, token of writer", "reader")
    },
    Caller {
        token: Some("abcdefghijklmnop.1"),
        ..certified("certificate of reader, forged token", "reader")
    },
];

/// Clients that send an invalid token, or a valid token in an unusual header. We test each with only a few requests.
const ODD_TOKENS: &[Caller] = &[
    forged("empty token", ""),
    forged("token without an index", "abcdefghijklmnop"),
    forged("token with an odd index", "abcdefghijklmnop.-1"),
    forged("token with two indexes", "abcdefghijklmnop.1.1"),
    forged(
        "signed token of another key",
        "eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9.eyJleHAiOjk5OTk5OTk5OTksInJldmlzaW9uIjoxLCJ1c2VybmFtZSI6InJvb3QifQ.AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA",
    ),
    forged(
        "unsigned token",
        "eyJhbGciOiJub25lIiwidHlwIjoiSldUIn0.eyJleHAiOjk5OTk5OTk5OTksInJldmlzaW9uIjoxLCJ1c2VybmFtZSI6InJvb3QifQ.",
    ),
    Caller {
        header: Some(("token", "Bearer ")),
        name: "token with Bearer",
        ..user("reader")
    },
    Caller {
        header: Some(("authorization", "")),
        name: "authorization",
        ..user("reader")
    },
    Caller {
        header: Some(("authorization", "Bearer ")),
        name: "authorization with Bearer",
        ..user("reader")
    },
    Caller {
        header: Some(("authorization", "bearer ")),
        name: "authorization with bearer",
        ..user("reader")
    },
    Caller {
        header: Some(("authorization", "Basic ")),
        name: "authorization with Basic",
        ..user("reader")
    },
    Caller {
        header: Some(("grpc-metadata-token", "")),
        name: "metadata of the gateway",
        ..user("reader")
    },
];

// ---- requests

type Questions = Vec<(String, Question)>;

fn question(method: &str, request: &str) -> (String, Question) {
    let (service, name) = method.split_once('/').expect("a service and a method");
    let package = match service {
        "Lock" => "v3lockpb",
        "Election" => "v3electionpb",
        "Health" => "grpc.health.v1",
        _ => "etcdserverpb",
    };
    let mut question = Question::new(&format!("{package}.{service}/{name}"), request);
    let is_stream = ["RangeStream", "Watch", "LeaseKeepAlive", "Snapshot", "Observe"].contains(&name);
    question.answers = usize::from(is_stream);
    if ["Lock", "Election"].contains(&service) {
        question.wait_ms = 1000;
    }
    (format!("{method} {request}").trim_end().to_owned(), question)
}

/// Transactions with one operation on a key: in the success branch, in the failure branch, or as a comparison.
fn txns(key: &str) -> Vec<String> {
    let key = format!("key: '{key}'");
    let compare = format!("compare {{ {key} target: VERSION version: 99 }}");
    let operations = [
        format!("request_range {{ {key} }}"),
        format!("request_put {{ {key} }}"),
        format!("request_put {{ {key} prev_kv: true }}"),
        format!("request_put {{ {key} lease: 11 }}"),
        format!("request_delete_range {{ {key} }}"),
        format!("request_delete_range {{ {key} prev_kv: true }}"),
        format!("request_txn {{ {compare} }}"),
        format!("request_txn {{ success {{ request_range {{ {key} }} }} }}"),
        format!("request_txn {{ failure {{ request_put {{ {key} }} }} }}"),
    ];
    let branches = operations
        .iter()
        .flat_map(|operation| ["success", "failure"].map(|branch| format!("{branch} {{ {operation} }}")));
    branches.chain([compare.clone()]).collect()
}

/// Requests that read and write keys. Deletions come last, because the other requests need the keys.
fn on_keys() -> Questions {
    let mut all = Questions::new();
    let mut ask = |method: &str, request: &str| all.push(question(method, request));
    for range in RANGES {
        ask("KV/Range", range);
        ask("KV/Range", &format!("{range} serializable: true"));
        ask("KV/RangeStream", range);
        ask("Watch/Watch", &format!("create_request {{ {range} }}"));
    }
    ask("KV/Range", "key: 'x/1' revision: 999999");
    ask("KV/Range", "key: 'x/1' revision: -1");
    ask("Watch/Watch", "create_request { key: 'x/1' start_revision: -1 }");
    for key in ["r/1", "w/1", "p/1", "x/1", "x", "z/1"] {
        for more in [
            "",
            "prev_kv: true",
            "ignore_value: true",
            "lease: 11",
            "lease: 12",
            "lease: 15",
            "lease: 99",
            "value: 'v' ignore_value: true",
        ] {
            ask("KV/Put", &format!("key: '{key}' {more}"));
        }
    }
    ask("KV/Txn", "");
    for key in ["r/t", "w/t", "p/t", "x/t"] {
        for txn in txns(key) {
            ask("KV/Txn", &txn);
        }
    }
    ask(
        "KV/Txn",
        "success { request_range { key: 'r/1' } } success { request_put { key: 'w/1' } }",
    );
    ask(
        "KV/Txn",
        "success { request_put { key: 'x/1' } } success { request_put { key: 'x/1' } }",
    );
    ask("KV/Compact", "revision: 1");
    ask("KV/Compact", "revision: 999999");
    for range in RANGES {
        ask("KV/DeleteRange", range);
        ask("KV/DeleteRange", &format!("{range} prev_kv: true"));
    }
    all
}

/// Requests for leases, locks and elections, both on keys that the roles permit and on keys that they don't.
fn on_leases() -> Questions {
    let mut all = Questions::new();
    let mut ask = |method: &str, request: &str| all.push(question(method, request));
    ask("Lease/LeaseGrant", "TTL: 10000");
    ask("Lease/LeaseGrant", "TTL: 10000 ID: 11");
    ask("Lease/LeaseLeases", "");
    let mut ids: Vec<i64> = LEASES.iter().map(|(id, _)| *id).collect();
    ids.push(99);
    for id in &ids {
        ask("Lease/LeaseKeepAlive", &format!("ID: {id}"));
        ask("Lease/LeaseTimeToLive", &format!("ID: {id}"));
        ask("Lease/LeaseTimeToLive", &format!("ID: {id} keys: true"));
    }
    for place in ["r", "w", "p", "x"] {
        ask("Lock/Lock", &format!("name: '{place}/lock' lease: 15"));
        ask("Lock/Unlock", &format!("key: '{place}/lock/f'"));
        let leader = format!("leader {{ name: '{place}/vote' key: '{place}/vote/f' rev: 1 lease: 15 }}");
        ask(
            "Election/Campaign",
            &format!("name: '{place}/vote' lease: 15 value: 'v'"),
        );
        ask("Election/Proclaim", &format!("{leader} value: 'v'"));
        ask("Election/Leader", &format!("name: '{place}/vote'"));
        ask("Election/Observe", &format!("name: '{place}/vote'"));
        ask("Election/Resign", &leader);
    }
    for id in &ids {
        ask("Lease/LeaseRevoke", &format!("ID: {id}"));
    }
    all
}

/// Requests for members, maintenance and users. Later requests undo the changes of earlier ones, so that each client
/// finds the same state.
fn on_members() -> Questions {
    // One byte more than bcrypt accepts.
    const LONG: &str =
        "password: '1234567890123456789012345678901234567890123456789012345678901234567890123'";
    let long = ["Auth/UserAdd", "Auth/UserChangePassword", "Auth/Authenticate"]
        .map(|method| question(method, &format!("name: 'spare' {LONG}")));
    let others = [
        ("Health/Check", ""),
        ("Health/Watch", ""),
        ("Health/List", ""),
        ("Cluster/MemberList", ""),
        ("Cluster/MemberList", "linearizable: true"),
        ("Cluster/MemberAdd", ""),
        ("Cluster/MemberAdd", "peerURLs: 'PEER' isLearner: true"),
        ("Cluster/MemberRemove", "ID: 1"),
        ("Cluster/MemberUpdate", "ID: 1 peerURLs: 'http://127.0.0.1:2'"),
        ("Cluster/MemberUpdate", "ID: 1"),
        ("Cluster/MemberPromote", "ID: 1"),
        ("Maintenance/Status", ""),
        ("Maintenance/Alarm", ""),
        ("Maintenance/Alarm", "action: ACTIVATE memberID: 7 alarm: NOSPACE"),
        ("Lease/LeaseGrant", "TTL: 10000 ID: 98"),
        ("KV/Put", "key: 'r/1'"),
        ("KV/Txn", "success { request_put { key: 'r/1' } }"),
        ("Auth/UserAdd", "name: 'reader' password: 'p'"),
        (
            "Maintenance/Alarm",
            "action: DEACTIVATE memberID: 7 alarm: NOSPACE",
        ),
        ("Maintenance/Defragment", ""),
        ("Maintenance/Hash", ""),
        ("Maintenance/HashKV", ""),
        ("Maintenance/HashKV", "revision: 999999"),
        ("Maintenance/Snapshot", ""),
        ("Maintenance/MoveLeader", "targetID: 1"),
        ("Maintenance/Downgrade", "version: '3.6.0'"),
        ("Maintenance/Downgrade", "action: ENABLE version: '3.5.0'"),
        ("Maintenance/Downgrade", "action: CANCEL"),
        ("Maintenance/Downgrade", "version: 'x'"),
        ("Auth/AuthStatus", ""),
        ("Auth/Authenticate", "name: 'reader' password: 'reader'"),
        ("Auth/Authenticate", "name: 'reader' password: 'wrong'"),
        ("Auth/Authenticate", "name: 'reader'"),
        ("Auth/Authenticate", "name: 'stranger' password: 'stranger'"),
        ("Auth/Authenticate", "name: 'certified' password: ''"),
        ("Auth/Authenticate", ""),
        ("Auth/UserAdd", ""),
        ("Auth/UserAdd", "name: 'reader' password: 'p'"),
        ("Auth/UserAdd", "name: 'new' password: 'p'"),
        ("Auth/UserAdd", "name: 'new-2' options { no_password: true }"),
        ("Auth/UserAdd", "name: 'new-3' hashedPassword: 'x'"),
        ("Auth/Authenticate", "name: 'new-3' password: 'x'"),
        ("Auth/UserAdd", "name: 'new-4'"),
        ("Auth/Authenticate", "name: 'new-4'"),
        ("Auth/UserDelete", "name: 'new-4'"),
        ("Auth/UserGet", ""),
        ("Auth/UserGet", "name: 'reader'"),
        ("Auth/UserGet", "name: 'root'"),
        ("Auth/UserGet", "name: 'stranger'"),
        ("Auth/UserList", ""),
        ("Auth/UserChangePassword", "name: 'new' password: 'q'"),
        ("Auth/UserChangePassword", "name: 'new'"),
        ("Auth/UserChangePassword", "name: 'stranger' password: 'q'"),
        ("Auth/UserGrantRole", "user: 'new' role: 'reader'"),
        ("Auth/UserGrantRole", "user: 'new' role: 'none'"),
        ("Auth/UserGrantRole", "user: 'stranger' role: 'reader'"),
        ("Auth/UserRevokeRole", "name: 'new' role: 'reader'"),
        ("Auth/UserRevokeRole", "name: 'new' role: 'reader'"),
        ("Auth/UserRevokeRole", "name: 'root' role: 'root'"),
        ("Auth/UserDelete", "name: 'new'"),
        ("Auth/UserDelete", "name: 'new-2'"),
        ("Auth/UserDelete", "name: 'new-3'"),
        ("Auth/UserDelete", "name: 'stranger'"),
        ("Auth/UserDelete", "name: 'root'"),
        ("Auth/RoleAdd", ""),
        ("Auth/RoleAdd", "name: 'reader'"),
        ("Auth/RoleAdd", "name: 'new'"),
        ("Auth/RoleGet", ""),
        ("Auth/RoleGet", "role: 'reader'"),
        ("Auth/RoleGet", "role: 'prefix'"),
        ("Auth/RoleGet", "role: 'root'"),
        ("Auth/RoleGet", "role: 'none'"),
        ("Auth/RoleList", ""),
        ("Auth/RoleGrantPermission", "name: 'new' perm { key: 'k' }"),
        ("Auth/RoleGrantPermission", "name: 'new'"),
        ("Auth/RoleGrantPermission", "name: 'none' perm { key: 'k' }"),
        (
            "Auth/RoleGrantPermission",
            "name: 'new' perm { key: 'k' range_end: 'a' }",
        ),
        ("Auth/RoleRevokePermission", "role: 'new' key: 'k'"),
        ("Auth/RoleRevokePermission", "role: 'new' key: 'k'"),
        ("Auth/RoleDelete", "role: 'new'"),
        ("Auth/RoleDelete", "role: 'none'"),
        ("Auth/RoleDelete", "role: 'root'"),
        ("Auth/AuthEnable", ""),
        ("Auth/AuthDisable", ""),
        ("Auth/AuthStatus", ""),
    ]
    .map(|(method, request)| question(method, request));
    [long.as_slice(), &others].concat()
}

fn all_questions() -> Questions {
    [on_keys(), on_leases(), on_members()].concat()
}

/// A few requests, for clients that are refused every time.
fn few_questions() -> Questions {
    [
        ("KV/Range", "key: 'r/1'"),
        ("KV/Range", "key: 'r/1' serializable: true"),
        ("KV/Put", "key: 'r/1'"),
        ("Watch/Watch", "create_request { key: 'r/1' }"),
        ("Lease/LeaseLeases", ""),
        ("Maintenance/Status", ""),
        ("Auth/AuthStatus", ""),
        ("Auth/UserGet", "name: 'reader'"),
    ]
    .iter()
    .map(|(method, request)| question(method, request))
    .collect()
}

fn gateway_questions() -> Questions {
    // Request bodies for the JSON gateway. The base64 keys decode to `r/1` and `x/1`.
    const BODIES: &[(&str, &str)] = &[
        ("kv/range", "{\"key\":\"ci8x\"}"),
        ("kv/range", "{\"key\":\"eC8x\"}"),
        ("kv/put", "{\"key\":\"eC8x\"}"),
        ("kv/txn", "{\"success\":[{\"requestRange\":{\"key\":\"eC8x\"}}]}"),
        ("watch", "{\"create_request\":{\"key\":\"eC8x\"}}"),
        ("lease/leases", "{}"),
        ("lease/keepalive", "{\"ID\":15}"),
        ("cluster/member/list", "{}"),
        ("maintenance/status", "{}"),
        ("maintenance/snapshot", "{}"),
        ("maintenance/alarm", "{\"action\":\"ACTIVATE\"}"),
        ("auth/user/list", "{}"),
        ("auth/status", "{}"),
        (
            "auth/authenticate",
            "{\"name\":\"reader\",\"password\":\"wrong\"}",
        ),
    ];
    BODIES
        .iter()
        .map(|(path, body)| {
            let mut question = Question::new(&format!("POST /v3/{path}"), body);
            question.answers = 1;
            (format!("POST {path} {body}"), question)
        })
        .collect()
}

/// A response without the fields that differ between members and between runs.
fn fact(mut answer: Answer) -> String {
    const RANDOM_FIELDS: &[&str] = &[
        "header",
        "blob",
        "remainingBytes",
        "remaining_bytes",
        "token",
        "hash",
        "compactRevision",
        "dbSize",
        "dbSizeInUse",
        "dbSizeQuota",
        "raftIndex",
        "raftTerm",
        "raftAppliedIndex",
        "leader",
        "clientURLs",
        "peerURLs",
        "TTL",
        "createRevision",
        "modRevision",
        "rev",
        "hashRevision",
        "authRevision",
        "create_revision",
        "mod_revision",
    ];
    if answer.answers.is_empty() && ["OK", "DeadlineExceeded"].contains(&answer.code.as_str()) {
        // An `Observe` stream without messages may be ended by etcd or by the client's deadline, whichever comes first,
        // so treat both results alike.
        return "silence".to_owned();
    }
    for answer in &mut answer.answers {
        without(answer, RANDOM_FIELDS);
        hide_long_ids(answer);
        // The server sorts these lists by ID, and IDs differ between runs, so sort them again now that the IDs are
        // hidden.
        for list in ["leases", "members"] {
            if let Some(Value::Array(list)) = answer.get_mut(list) {
                list.sort_by_key(ToString::to_string);
            }
        }
    }
    let answers = Value::Array(answer.answers);
    words(&format!("{} {} {answers}", answer.code, answer.message))
}

/// Hides member IDs, and lease IDs that the server chose.
fn hide_long_ids(value: &mut Value) {
    match value {
        Value::Object(map) => {
            for (key, value) in map.iter_mut() {
                let is_long = value.as_str().is_some_and(|id| id.len() > 6);
                match ["ID", "memberID"].contains(&key.as_str()) && is_long {
                    true => *value = "chance".into(),
                    false => hide_long_ids(value),
                }
            }
        }
        Value::Array(list) => list.iter_mut().for_each(hide_long_ids),
        _ => {}
    }
}

// ---- members

/// A member with users and roles. Clients reach it with TLS and without.
struct Subject<'a> {
    harness: &'a Harness,
    member: Member,
    keys: Keys,
    secure: String,
    server: Server,
    /// A prefix for the names under which this member's responses are recorded.
    prefix: &'static str,
}

impl<'a> Subject<'a> {
    fn start(harness: &'a Harness, program: Program, prefix: &'static str, flags: &[&str]) -> Subject<'a> {
        let (side, keep_alarms) = match program {
            Program::Etcd(_) => ("etcd", None),
            // On a slow machine, our member would clear the NOSPACE alarm before a caller has asked all its questions.
            Program::Mainstay(_) => ("ours", Some("--auto-disarm=false")),
        };
        let member = Member::new(&format!("permissions-{}-{side}", prefix.trim()));
        let keys = certificates(&member);
        let secure = format!("https://127.0.0.1:{}", free_port());
        let own = [
            format!("--listen-client-urls={},{secure}", member.endpoint()),
            "--bcrypt-cost=4".to_owned(),
            "--unsafe-no-fsync".to_owned(),
        ];
        let certified = keys.server("", "ca", "server");
        let secret = keys.path("server.key");
        let flags: Vec<String> = flags.iter().map(|flag| flag.replace("SECRET", &secret)).collect();
        let flags: Vec<&str> = own
            .iter()
            .chain(&certified)
            .chain(&flags)
            .map(String::as_str)
            .chain(keep_alarms)
            .collect();
        let server = member.start(harness, program, &flags);
        let subject = Subject {
            harness,
            member,
            keys,
            secure,
            server,
            prefix,
        };
        subject.populate();
        subject
    }

    /// Creates the roles and users.
    fn populate(&self) {
        let mut all = Questions::new();
        let mut ask = |method: &str, request: &str| all.push(question(method, request));
        for (role, permissions) in ROLES {
            ask("Auth/RoleAdd", &format!("name: '{role}'"));
            for permission in *permissions {
                ask(
                    "Auth/RoleGrantPermission",
                    &format!("name: '{role}' perm {{ {permission} }}"),
                );
            }
        }
        for (user, roles) in USERS {
            ask("Auth/UserAdd", &format!("name: '{user}' password: '{user}'"));
            for role in *roles {
                ask("Auth/UserGrantRole", &format!("user: '{user}' role: '{role}'"));
            }
        }
        ask("Auth/UserAdd", "name: 'certified' options { no_password: true }");
        let (_, questions): (Vec<_>, Vec<_>) = all.into_iter().unzip();
        for (question, answer) in questions
            .iter()
            .zip(self.harness.ask(&self.member.endpoint(), &questions))
        {
            assert_eq!(answer.code, "OK", "{question:?}: {answer:?}");
        }
    }

    /// Logs in and returns a token, or `None` while authentication is disabled.
    fn login(&self, user: &str) -> Option<String> {
        let (_, question) = question("Auth/Authenticate", &format!("name: '{user}' password: '{user}'"));
        let answer = self.harness.ask(&self.member.endpoint(), &[question]).remove(0);
        let token = answer.answers.first().map(|answer| answer["token"].clone());
        let is_off = answer.message == "etcdserver: authentication is not enabled";
        assert!(token.is_some() || is_off, "{user}: {answer:?}");
        token.and_then(|token| token.as_str().map(str::to_owned))
    }

    fn enable(&self) {
        let (_, enable) = question("Auth/AuthEnable", "");
        self.harness.ask(&self.member.endpoint(), &[enable]);
    }

    /// Restores keys, leases and alarms for the next client, and enables authentication.
    fn reset(&self) {
        self.enable();
        let mut all = Questions::new();
        let mut ask = |method: &str, request: &str| all.push(question(method, request));
        ask(
            "Maintenance/Alarm",
            "action: DEACTIVATE memberID: 7 alarm: NOSPACE",
        );
        ask("KV/DeleteRange", "key: '\\000' range_end: '\\000'");
        for key in [
            "a/1", "b/1", "c", "p/1", "r/1", "w/1", "x/1", "z/1", "r/t", "w/t", "p/t", "x/t",
        ] {
            ask("KV/Put", &format!("key: '{key}' value: 'of {key}'"));
        }
        for (id, key) in LEASES {
            ask("Lease/LeaseRevoke", &format!("ID: {id}"));
            ask("Lease/LeaseGrant", &format!("ID: {id} TTL: 1000"));
            if !key.is_empty() {
                ask("KV/Put", &format!("key: '{key}' lease: {id}"));
            }
        }
        self.as_root(all);
    }

    fn as_root(&self, questions: Questions) {
        let token = self.login("root").map(|token| format!("-header=token={token}"));
        let (names, questions): (Vec<_>, Vec<_>) = questions.into_iter().unzip();
        let answers = self
            .harness
            .ask_as(&self.member.endpoint(), token.as_slice(), &questions);
        for (name, answer) in names.iter().zip(answers) {
            let may_fail = name.starts_with("Lease/LeaseRevoke");
            assert!(may_fail || answer.code == "OK", "{name}: {answer:?}");
        }
    }

    /// Sends `questions` with the credentials of `caller`, and records the responses in `observations`. Requests for
    /// the JSON gateway go first.
    fn ask(&self, caller: &Caller, questions: Questions, observations: &mut Observations) {
        self.reset();
        let token = match (caller.login, caller.token) {
            ("", token) => token.map(str::to_owned),
            (user, _) => self.login(user),
        };
        for (method, request) in caller.then {
            self.as_root(vec![question(method, request)]);
        }
        let token = token.as_deref();
        self.ask_with(caller, token, "Authorization", gateway_questions(), observations);
        self.ask_with(caller, token, "token", questions, observations);
    }

    fn ask_with(
        &self,
        caller: &Caller,
        token: Option<&str>,
        header: &str,
        questions: Questions,
        observations: &mut Observations,
    ) {
        let (header, before) = caller.header.unwrap_or((header, ""));
        // Always send an `Accept` header. Without it, etcd may run a gateway request as the user named in the server's
        // own certificate.
        let mut flags = vec!["-header=Accept=*/*".to_owned()];
        flags.extend(token.map(|token| format!("-header={header}={before}{token}")));
        let mut endpoint = self.member.endpoint();
        if let Some(name) = caller.certificate {
            endpoint.clone_from(&self.secure);
            flags.extend(self.keys.client("ca", &format!("client-{name}")));
        }
        let (names, mut questions): (Vec<_>, Vec<_>) = questions.into_iter().unzip();
        for request in questions.iter_mut().flat_map(|question| &mut question.request) {
            // The placeholder `PEER` stands for the peer URL of an existing member.
            *request = request.replace("PEER", &self.member.peer());
        }
        let answers = self.harness.ask_as(&endpoint, &flags, &questions);
        for (name, answer) in names.iter().zip(answers) {
            let mut name = format!("{}{}: {name}", self.prefix, caller.name);
            while observations.contains_key(&name) {
                name.push_str(", again");
            }
            observations.insert(name, fact(answer));
        }
    }
}

/// Creates a CA, a server certificate, and a client certificate for each common name that the tests use.
fn certificates(member: &Member) -> Keys {
    let keys = Keys::new(&member.dir);
    let ca = keys.authority("ca");
    keys.pair("server", &ca, "root");
    for name in USERS_BY_CERTIFICATE
        .iter()
        .filter_map(|caller| caller.certificate)
    {
        keys.pair(&format!("client-{name}"), &ca, name);
    }
    keys
}

// ---- tests

fn simple_tokens(harness: &Harness, program: Program) -> Observations {
    let mut observations = Observations::new();
    let subject = Subject::start(harness, program, "", &[]);
    for caller in USERS_BY_TOKEN.iter().chain(USERS_BY_CERTIFICATE) {
        subject.ask(caller, all_questions(), &mut observations);
    }
    for caller in ODD_TOKENS {
        subject.ask(caller, few_questions(), &mut observations);
    }
    subject.server.stop(Stop::Term);
    observations
}

/// A signed token becomes invalid after any change of users or roles, even one by its own user.
fn signed_tokens(harness: &Harness, program: Program) -> Observations {
    let mut observations = Observations::new();
    let flag = "--auth-token=jwt,sign-method=HS256,priv-key=SECRET,ttl=10m";
    let subject = Subject::start(harness, program, "signed ", &[flag]);
    for caller in USERS_BY_TOKEN {
        let questions = match caller.name {
            "reader" | "root" => all_questions(),
            _ => few_questions(),
        };
        subject.ask(caller, questions, &mut observations);
    }
    subject.server.stop(Stop::Term);
    observations
}

/// Each use extends a simple token's lifetime, so the test waits for longer than the TTL between uses.
fn expired_tokens(harness: &Harness, program: Program) -> Observations {
    const TTL: Duration = Duration::from_secs(1);
    let mut observations = Observations::new();
    for (prefix, flag) in [
        ("expired ", "--auth-token-ttl=1"),
        (
            "expired signed ",
            "--auth-token=jwt,sign-method=HS256,priv-key=SECRET,ttl=1s",
        ),
    ] {
        let subject = Subject::start(harness, program, prefix, &[flag]);
        subject.enable();
        let token = subject.login("reader").expect("authentication is on");
        let flags = [format!("-header=token={token}")];
        let (_, status) = question("Auth/AuthStatus", "");
        eventually("the token has expired", || {
            std::thread::sleep(2 * TTL);
            let answers =
                subject
                    .harness
                    .ask_as(&subject.member.endpoint(), &flags, std::slice::from_ref(&status));
            (answers[0].code == "Unauthenticated").then_some(())
        });
        let reader = user("reader");
        subject.ask_with(
            &reader,
            Some(&token),
            "Authorization",
            gateway_questions(),
            &mut observations,
        );
        subject.ask_with(&reader, Some(&token), "token", few_questions(), &mut observations);
        subject.server.stop(Stop::Term);
    }
    observations
}

fn all_callers(harness: &Harness, program: Program) -> Observations {
    std::thread::scope(|scope| {
        let others = [signed_tokens, expired_tokens].map(|look| scope.spawn(move || look(harness, program)));
        let mut observations = simple_tokens(harness, program);
        for other in others {
            observations.extend(other.join().expect("the member answered"));
        }
        observations
    })
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn every_client_has_the_same_permissions_as_in_etcd() {
    let harness = Harness::find();
    let asked: BTreeSet<String> = all_questions()
        .iter()
        .map(|(_, question)| question.method.rsplit_once('.').expect("a package").1.to_owned())
        .collect();
    let known = harness.tool(&["edges"]);
    for line in known.lines() {
        let line: Value = serde_json::from_str(line).expect("the tool prints JSON");
        let method = line["method"].as_str().and_then(|method| method.rsplit_once('.'));
        let method = method.expect("a package").1;
        assert!(asked.contains(method), "{method} is not called");
    }
    let (theirs, ours) = observe_both(&harness, all_callers);
    check_differences("permission", &theirs, &ours);
}
