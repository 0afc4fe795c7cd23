//! Users, roles and permissions: what is stored, and which requests are refused while authentication is on. All members
//! must agree, so each script must have the same result with and without restarts.

use api::authpb::{Permission, UserAddOptions};
use api::error;
use api::etcdserverpb::{self as pb, InternalRaftRequest as Request, RequestHeader};
use api::membershippb::ClusterVersionSetRequest;
use api::version::ReleaseLine;
use bytes::Bytes;
use mvcc::schema;
use prost::Message;
use state_machine::{Effect, EntryKind};

use crate::common::{Rig, options};

/// `$2a$` in base64.
const HASHED: &str = "JDJhJA==";

fn request(words: &[&str]) -> Request {
    let mut request = Request::default();
    let word = |at: usize| words.get(at).copied().unwrap_or_default().replace("\\0", "\0");
    match words[0] {
        "enable" => request.auth_enable = Some(Default::default()),
        "disable" => request.auth_disable = Some(Default::default()),
        "user" => {
            request.auth_user_add = Some(pb::AuthUserAddRequest {
                name: word(1),
                hashed_password: HASHED.to_owned(),
                options: (word(2) == "without").then_some(UserAddOptions { no_password: true }),
                ..Default::default()
            });
        }
        "plain" => {
            request.auth_user_add = Some(pb::AuthUserAddRequest {
                name: word(1),
                password: "secret".to_owned(),
                ..Default::default()
            });
        }
        "forget" => request.auth_user_delete = Some(pb::AuthUserDeleteRequest { name: word(1) }),
        "passwd" => {
            request.auth_user_change_password = Some(pb::AuthUserChangePasswordRequest {
                name: word(1),
                hashed_password: word(2),
                ..Default::default()
            });
        }
        "give" => {
            let (user, role) = (word(1), word(2));
            request.auth_user_grant_role = Some(pb::AuthUserGrantRoleRequest { user, role });
        }
        "take" => {
            let (name, role) = (word(1), word(2));
            request.auth_user_revoke_role = Some(pb::AuthUserRevokeRoleRequest { name, role });
        }
        "role" => request.auth_role_add = Some(pb::AuthRoleAddRequest { name: word(1) }),
        "drop" => request.auth_role_delete = Some(pb::AuthRoleDeleteRequest { role: word(1) }),
        "allow" => {
            let perm_type = ["read", "write", "both"]
                .iter()
                .position(|kind| *kind == words[2]);
            request.auth_role_grant_permission = Some(pb::AuthRoleGrantPermissionRequest {
                name: word(1),
                perm: perm_type.map(|kind| Permission {
                    perm_type: kind as i32,
                    key: word(3).into(),
                    range_end: word(4).into(),
                }),
            });
        }
        "forbid" => {
            request.auth_role_revoke_permission = Some(pb::AuthRoleRevokePermissionRequest {
                role: word(1),
                key: word(2).into(),
                range_end: word(3).into(),
            });
        }
        "put" => request.put = Some(put(&words[1..])),
        "del" => {
            request.delete_range = Some(pb::DeleteRangeRequest {
                key: word(1).into(),
                range_end: word(2).replace("prev", "").into(),
                prev_kv: words.contains(&"prev"),
            });
        }
        "get" => request.range = Some(range(&words[1..])),
        "txn" => {
            use pb::request_op::Request as Op;
            let op = |op| pb::RequestOp { request: Some(op) };
            let ops = words[1..].split(|word| *word == "|").map(|words| match words[0] {
                "put" => op(Op::RequestPut(put(&words[1..]))),
                "get" => op(Op::RequestRange(range(&words[1..]))),
                _ => op(Op::RequestTxn(pb::TxnRequest {
                    failure: vec![op(Op::RequestPut(put(&words[1..])))],
                    ..Default::default()
                })),
            });
            request.txn = Some(pb::TxnRequest {
                success: ops.collect(),
                ..Default::default()
            });
        }
        "compare" => {
            let compare = vec![pb::Compare {
                key: word(1).into(),
                ..Default::default()
            }];
            request.txn = Some(pb::TxnRequest {
                compare,
                ..Default::default()
            });
        }
        "lease" => request.lease_grant = Some(pb::LeaseGrantRequest { id: 7, ttl: 100 }),
        "revoke" => request.lease_revoke = Some(pb::LeaseRevokeRequest { id: 7 }),
        "login" => {
            request.authenticate = Some(pb::InternalAuthenticateRequest {
                name: word(1),
                simple_token: word(2),
                ..Default::default()
            });
        }
        "version" => request.cluster_version_set = Some(ClusterVersionSetRequest { ver: word(1) }),
        "status" => request.auth_status = Some(Default::default()),
        "list" => request.auth_user_list = Some(Default::default()),
        "roles" => request.auth_role_list = Some(Default::default()),
        "show" => request.auth_user_get = Some(pb::AuthUserGetRequest { name: word(1) }),
        "permissions" => request.auth_role_get = Some(pb::AuthRoleGetRequest { role: word(1) }),
        other => panic!("no command {other}"),
    }
    request
}

fn put(words: &[&str]) -> pb::PutRequest {
    pb::PutRequest {
        key: words[0].to_owned().into(),
        value: "v".into(),
        lease: if words.contains(&"leased") { 7 } else { 0 },
        prev_kv: words.contains(&"prev"),
        ..Default::default()
    }
}

fn range(words: &[&str]) -> pb::RangeRequest {
    pb::RangeRequest {
        key: words[0].to_owned().into(),
        range_end: words
            .get(1)
            .map(|word| word.replace("\\0", "\0"))
            .unwrap_or_default()
            .into(),
        ..Default::default()
    }
}

/// Runs a script in which each line is `command => answer`. With `restarts`, the machine restarts before each line.
///
/// `USER: command` runs as a user who has just logged in, and `USER@n: command` as one who logged in at auth revision
/// n. In a name, `~` stands for a byte that is not valid UTF-8.
fn run(script: &str, restarts: bool) -> Rig {
    run_as(ReleaseLine::V3_7, script, restarts)
}

fn run_as(release: ReleaseLine, script: &str, restarts: bool) -> Rig {
    let mut rig = Rig::new(release);
    for line in script.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let (line, expected) = line.split_once(" => ").unwrap_or((line, "ok"));
        let (who, command) = line.split_once(": ").unwrap_or(("", line));
        let (user, revision) = match who.split_once('@') {
            Some((user, revision)) => (user, revision.parse().unwrap()),
            None => (who, rig.machine.auth().revision()),
        };
        if restarts {
            rig = rig.restart(options(release)).unwrap();
        }
        let words: Vec<&str> = command.split_whitespace().collect();
        let mut request = request(&words);
        if !user.is_empty() {
            request.header = Some(RequestHeader {
                username: user.to_owned(),
                auth_revision: revision,
                ..Default::default()
            });
        }
        let data = rig.encode(request);
        let data: Bytes = data
            .iter()
            .map(|byte| if *byte == b'~' { 0xff } else { *byte })
            .collect();
        assert_eq!(
            state_machine::request_id(&data),
            Some(rig.next_index().0),
            "{line}"
        );
        let entry = rig.entry(EntryKind::Normal, data);
        let found = match rig.machine.apply(&entry, |_| true) {
            Ok(applied) => match applied.reply.unwrap().result {
                Ok(_) => "ok".to_owned(),
                Err(status) => status.message.trim_start_matches("etcdserver: ").to_owned(),
            },
            Err(error) => format!("fatal: {error}"),
        };
        assert_eq!(found, expected, "{line}, restarts: {restarts}");
    }
    rig
}

/// Runs the script with and without restarts, and returns the rows of users and roles.
fn check(script: &str) -> Vec<(Bytes, Bytes)> {
    let rows = |mut rig: Rig| {
        let buckets = [schema::AUTH, schema::AUTH_USERS, schema::AUTH_ROLES];
        buckets.map(|bucket| rig.rows(bucket)).concat()
    };
    let once = rows(run(script, false));
    assert_eq!(rows(run(script, true)), once);
    once
}

fn row<'a>(rows: &'a [(Bytes, Bytes)], name: &str) -> &'a [u8] {
    &rows.iter().find(|(key, _)| key == name).unwrap().1
}

#[test]
fn users_are_stored_as_by_etcd() {
    let rows = check(
        r"user => user name is empty
          user a
          user a => user name already exists
          user b without
          plain c => fatal: entry 5: UserAdd has a password that is not hashed, as releases before etcd 3.5 wrote it; start this directory with etcd until a snapshot lies behind the entry",
    );
    assert_eq!(row(&rows, "a"), b"\n\x01a\x12\x04$2a$\x22\x00");
    assert_eq!(row(&rows, "b"), b"\n\x01b\x22\x02\x08\x01");
    assert_eq!(row(&rows, "authRevision"), [0, 0, 0, 0, 0, 0, 0, 3]);
}

#[test]
fn deleted_roles_disappear_from_their_users() {
    let rows = check(
        r"give a r => user name not found
          user a
          give a r => role name not found
          role r
          role r => role name already exists
          role s
          give a s
          give a r
          give a r
          give a root
          allow r none => permission not given
          allow r read => invalid auth management
          allow r read b a => invalid auth management
          allow x read a => role name not found
          allow r read b
          allow r write a c
          allow r both a d
          allow r both a c
          allow r read a d
          forbid r z => permission is not granted to the role
          forbid r b
          take a q => role is not granted to the user
          take a root
          drop q => role name not found
          drop s
          forget z => user name not found
          passwd z => user name not found
          passwd a YQ==
          passwd a ? => authentication failed, invalid user ID or password",
    );
    // The stored row of user `a` lists only the roles that the user still has.
    assert_eq!(row(&rows, "a"), b"\n\x01a\x12\x01a\x1a\x01r\x22\x00");
    // The permission for the range from `a` to `c` was granted first, and was later updated in place. The permission
    // for the range from `a` to `d` appears twice, because etcd only looks at the first permission with the same start
    // key when it decides whether to update or add.
    let expected = [
        &b"\n\x01r"[..],
        b"\x12\x08\x08\x02\x12\x01a\x1a\x01c",
        b"\x12\x08\x08\x02\x12\x01a\x1a\x01d",
        b"\x12\x06\x12\x01a\x1a\x01d",
    ];
    assert_eq!(row(&rows, "r"), expected.concat());
    assert!(rows.iter().all(|(key, _)| key != "s"));
}

const SETTLED: &str = r"enable => root user does not exist
    user root
    enable => root user does not have root role
    give root root
    role r
    allow r both a c
    allow r read d
    allow r write e
    user a
    give a r
    lease
    put k leased
    put ab
    enable
    ";

/// Changes to users advance the applied index like any other entry, so a restart between them makes no difference (etcd
/// issue 11651).
///
/// Operations inside a transaction need permissions too, including those that return previous values or attach leases
/// (CVE-2026-33343 and CVE-2026-44283).
#[test]
fn permissions_are_checked_when_an_entry_is_applied() {
    check(&format!(
        "{SETTLED}
         enable => user name is empty
         root: enable
         put a => user name is empty
         a: put ab
         a: put ab prev
         a: put c => permission denied
         a: put e
         a: put e prev => permission denied
         a: put d => permission denied
         a: put ab leased => permission denied
         a: get d
         a: get a c
         a: get a d => permission denied
         a: get a \\0 => permission denied
         a: del a c
         a: del e
         a: del b f => permission denied
         a: del e prev => permission denied
         root: del e
         a: txn put ab | get d
         a: txn put ab | get e => permission denied
         a: txn put ab prev
         a: txn put e prev => permission denied
         a: txn put ab leased => permission denied
         a: compare d
         a: compare e => permission denied
         a: txn nested e
         a: txn nested d => permission denied
         a: revoke => permission denied
         nobody: put ab => permission denied
         a@1: put ab => revision of auth store is old
         a: user b => permission denied
         nobody: user b => user name not found
         list => user name is empty
         root: forget root => invalid auth management
         root: take root root => invalid auth management
         root: drop root => invalid auth management
         root: forbid r a c
         a: put ab => permission denied
         root: revoke
         a: lease
         root: disable
         put c
         disable"
    ));
}

/// If a range ends before it begins, the result of its permission check depends on the shape of etcd's interval tree,
/// which changed in 3.7. All members must decide alike, using a tree built from the current permissions.
#[test]
fn ranges_are_permitted_as_by_the_release_of_all_members() {
    check(&format!(
        "{SETTLED}
         root: role t
         root: allow t write m n
         root: allow t write m p
         root: allow t write m
         root: give a t
         a: del n m => permission denied
         version 3.6.0
         a: del n m
         version 3.7.0
         a: del n m => permission denied
         a: del m p
         root: forbid t m p
         a: del m p => permission denied
         a: put m
         root: take a t
         a: put m => permission denied
         root: give a t
         a: put m
         root: drop t
         a: put m => permission denied"
    ));
}

/// etcd 3.6 and earlier remove a transaction's range reads before checking permissions, except on the member where the
/// client is waiting. That member may therefore refuse a transaction that the other members execute. To keep the same
/// data as they do, it has to store the transaction's writes anyway (etcd issue 18667).
#[test]
fn a_refused_txn_is_stored_as_on_members_without_a_waiting_client() {
    let revision = |script: &str| run(script, false).machine.store().revision();
    for (version, stored) in [("3.6.0", 1), ("3.7.0", 0)] {
        let script = format!("{SETTLED} version {version}");
        let refused = "a: txn put ab | get e => permission denied";
        assert_eq!(
            revision(&format!("{script}\n{refused}")),
            revision(&script) + stored,
            "{version}"
        );
    }
}

/// Up to 3.6, etcd accepts and stores names and passwords with any bytes (gogo/protobuf).
#[test]
fn names_need_not_be_utf8() {
    let rows = check(
        r"login x~ secr~t => authentication is not enabled
          user x~
          user x~ => user name already exists
          passwd x~ YQ==
          passwd x~ ~ => authentication failed, invalid user ID or password
          user y~
          forget y~
          role r~
          role s~
          role s~ => role name already exists
          drop s~
          allow r~ both a c
          allow r~ read d
          forbid r~ d
          give x~ s~ => role name not found
          give x~ r~
          take x~ s~ => role is not granted to the user
          user root
          give root root
          enable
          x~: put b
          x~: put d => permission denied
          x: put b => permission denied
          x~: user z => permission denied
          root: take x~ r~
          x~: put b => permission denied
          root: give x~ r~",
    );
    let user = b"\n\x02x\xff\x12\x01a\x1a\x02r\xff\x22\x00";
    assert!(
        rows.iter()
            .any(|(key, row)| key == &b"x\xff"[..] && row == &user[..])
    );
    let role = b"\n\x02r\xff\x12\x08\x08\x02\x12\x01a\x1a\x01c";
    assert!(
        rows.iter()
            .any(|(key, row)| key == &b"r\xff"[..] && row == &role[..])
    );
    assert!(
        rows.iter()
            .all(|(key, _)| key != &b"y\xff"[..] && key != &b"s\xff"[..])
    );
}

#[test]
fn users_see_themselves_and_their_roles() {
    check(&format!(
        "{SETTLED}
         show a => user name is empty
         a: show a
         a: show root => permission denied
         root: show a
         root: show z => user name not found
         a: list => permission denied
         a: roles => permission denied
         a: permissions r
         a: permissions root => permission denied
         nobody: permissions r => user name not found
         root: permissions root => role name not found
         root: permissions r
         root: list
         root: disable
         show root
         show z => user name not found
         roles"
    ));
}

#[test]
fn auth_status_needs_the_root_role_up_to_3_6() {
    for (release, refused) in [
        (ReleaseLine::V3_5, " => permission denied"),
        (ReleaseLine::V3_6, " => permission denied"),
        (ReleaseLine::V3_7, ""),
    ] {
        run_as(
            release,
            &format!("{SETTLED} root: status\n a: status{refused}"),
            false,
        );
    }
}

#[test]
fn users_and_roles_are_listed_as_by_etcd() {
    let mut rig = run(&format!("{SETTLED} root: role root\n root: disable"), false);
    let mut answer = |command: &str| {
        let words: Vec<&str> = command.split_whitespace().collect();
        let applied = rig.apply(request(&words), true).unwrap();
        applied.reply.unwrap().result.unwrap()
    };
    let users = pb::AuthUserListResponse::decode(answer("list")).unwrap();
    assert_eq!(users.users, ["a", "root"]);
    assert!(users.header.unwrap().revision > 1);
    let roles = pb::AuthRoleListResponse::decode(answer("roles")).unwrap();
    assert_eq!(roles.roles, ["r", "root"]);
    let user = pb::AuthUserGetResponse::decode(answer("show a")).unwrap();
    assert_eq!(user.roles, ["r"]);
    let mut permissions = |role: &str| {
        let answer = answer(&format!("permissions {role}"));
        let found = pb::AuthRoleGetResponse::decode(answer).unwrap().perm.into_iter();
        let found = found.map(|found| (found.perm_type, found.key, found.range_end));
        found.collect::<Vec<_>>()
    };
    let permission = |kind, key: &'static str, end: &'static str| (kind, key.into(), end.into());
    let expected = [
        permission(2, "a", "c"),
        permission(0, "d", ""),
        permission(1, "e", ""),
    ];
    assert_eq!(permissions("r"), expected);
    // The `root` role permits everything, regardless of which permissions are stored for it.
    assert_eq!(permissions("root"), [permission(2, "", "\0")]);
}

#[test]
fn all_members_make_the_same_token() {
    let script = format!("{SETTLED} root: user b without\n");
    let login = |command: &str, waits| {
        let mut rig = run(&script, false);
        let words: Vec<&str> = command.split_whitespace().collect();
        let index = rig.index;
        let applied = rig.apply(request(&words), waits).unwrap();
        let answer = applied.reply.map(|reply| reply.result);
        (index, answer, applied.effects)
    };
    for waits in [true, false] {
        let (index, answer, effects) = login("login a abcd", waits);
        let token = format!("abcd.{index}");
        let granted = Effect::TokenGranted {
            user: "a".into(),
            token: token.clone(),
        };
        assert_eq!(effects, [granted]);
        let answer = answer.map(|answer| pb::AuthenticateResponse::decode(answer.unwrap()).unwrap());
        assert_eq!(answer.map(|answer| answer.token), waits.then_some(token));
    }
    // A member that uses JWTs proposes logins without a token prefix. They must not grant a simple token, which would
    // consist of just an index and be easy to guess.
    assert_eq!(login("login a", true).2, []);
    for user in ["b", "z"] {
        let (_, answer, effects) = login(&format!("login {user} abcd"), true);
        assert_eq!((answer, effects), (Some(Err(error::AUTH_FAILED)), vec![]));
    }
}

#[test]
fn tokens_are_revoked_with_their_user_or_password() {
    let mut rig = run(SETTLED, false);
    let user = Some(Bytes::from("a"));
    for (command, revoked) in [
        ("take a r", None),
        ("passwd a YQ==", Some(user.clone())),
        ("forget a", Some(user)),
        ("disable", Some(None)),
    ] {
        let words: Vec<&str> = command.split_whitespace().collect();
        let mut request = request(&words);
        request.header = Some(RequestHeader {
            username: "root".to_owned(),
            auth_revision: rig.machine.auth().revision(),
            ..Default::default()
        });
        let effects = rig.apply(request, false).unwrap().effects;
        let expected = revoked.map(|user| Effect::TokensRevoked { user });
        assert_eq!(effects[0], Effect::AuthChanged, "{command}");
        assert_eq!(effects.get(1), expected.as_ref(), "{command}");
    }
}

/// After a restart, a member replays entries that its data file already includes, and they must have no effect (etcd
/// issue 11651).
#[test]
fn etcd_11651_a_change_of_users_is_not_applied_twice() {
    let mut rig = run("role r", false);
    let data = rig.encode(request(&["allow", "r", "read", "a"]));
    let entry = rig.entry(EntryKind::Normal, data);
    rig.machine.apply(&entry, |_| false).unwrap();
    let revision = rig.machine.auth().revision();
    let mut rig = rig.restart(options(ReleaseLine::V3_7)).unwrap();
    rig.machine.apply(&entry, |_| false).unwrap();
    assert_eq!(rig.machine.auth().revision(), revision);
}

/// Permissions must be in force as soon as a data file has been loaded, before any entry is applied (etcd issue 14571).
#[test]
fn etcd_14571_the_first_view_of_a_data_file_has_its_permissions() {
    let view = run(SETTLED, false)
        .restart(options(ReleaseLine::V3_7))
        .unwrap()
        .view();
    let auth = &state_machine::Shared::of(&view).unwrap().auth;
    let caller = state_machine::Caller {
        user: "a".into(),
        revision: auth.revision(),
    };
    let read = |key: &'static str| auth.check_read(&caller, &key.into(), &Bytes::new());
    assert_eq!((read("d"), read("e")), (Ok(()), Err(error::PERMISSION_DENIED)));
}

#[test]
fn the_checks_outside_of_raft_follow_the_permissions() {
    let script = "user root\n role root\n give root root\n user u without\n role r\n allow r read a\n give u r\n enable";
    let auth = run(script, false).machine.auth().clone();
    assert!(auth.lacks_password(b"u") && !auth.lacks_password(b"root"));
    let caller = state_machine::Caller {
        user: "u".into(),
        revision: auth.revision(),
    };
    assert!(auth.check_user(&caller).is_ok());
    assert!(auth.check_user(&state_machine::Caller::default()).is_err());
    for (key, is_ok) in [("a", true), ("b", false)] {
        let txn = request(&["txn", "get", key]).txn.unwrap();
        assert_eq!(auth.check_read_txn(&caller, &txn).is_ok(), is_ok);
        let read = api::authpb::permission::Type::Read;
        assert_eq!(auth.check_lease_keys(&caller, [&key.into()], read).is_ok(), is_ok);
    }
}

#[test]
fn only_the_first_grant_of_a_role_raises_the_auth_revision() {
    let revision = |grants| {
        run(
            &format!("user u\n role r\n{}", "give u r\n".repeat(grants)),
            false,
        )
        .machine
        .auth()
        .revision()
    };
    assert_eq!([1, 2].map(revision), [revision(0) + 1; 2]);
}

#[test]
fn a_grant_replaces_the_permission_with_the_same_range_and_refuses_an_empty_range() {
    let mut twice = run("role r\n allow r read a\n allow r both b\n allow r read b", false);
    assert!(
        twice
            .apply(request(&["allow", "r", "read", "c", "c"]), true)
            .unwrap()
            .refused
            .is_some()
    );
    let mut once = run("role r\n allow r read a\n allow r read b", false);
    assert_eq!(twice.rows("authRoles"), once.rows("authRoles"));
}

#[test]
fn a_login_without_its_token_keeps_only_the_request_id() {
    let mut rig = run("role r", false);
    let mut entry = |words| rig.encode(request(words));
    assert_eq!(
        state_machine::without_token(&entry(&["login", "u", "secret"])).unwrap(),
        entry(&["login"])
    );
    assert_eq!(state_machine::without_token(&entry(&["put", "a"])), None);
}

#[test]
fn a_name_that_is_too_long_for_the_data_file_is_refused_when_it_is_applied() {
    let (longest, too_long) = ("a".repeat(32_768), "a".repeat(32_769));
    check(&format!(
        "user {longest}
         role {longest}
         user {too_long} => request is too large
         role {too_long} => request is too large"
    ));
}
