//! Requests while authentication is on: the rule of each method, permissions on keys, tokens, passwords, and requests
//! that are pending when users and roles change.

use std::sync::atomic::{AtomicBool, Ordering};

use api::auth::Claims;
use api::authpb::Permission;
use api::error;
use api::etcdserverpb::{self as pb, InternalRaftRequest, WatchCreateRequest, WatchResponse};
use state_machine::{Auth, Committed, EntryKind, Machine};
use types::{LeaseId, LogIndex, Revision, Term};

use super::super::authorize::Rule;
use super::*;

/// Fake password hashes and token signatures that are plain text, so that tests can read and forge them.
#[derive(Debug, Default)]
struct Readable {
    signs: bool,
    has_expired: AtomicBool,
}

impl Secrets for Readable {
    fn hash_password(&self, password: &str) -> Result<String, Status> {
        Ok(format!("#{password}"))
    }
    fn is_password(&self, password: &str, hash: &[u8]) -> bool {
        format!("#{password}").as_bytes() == hash
    }
    fn token_prefix(&self) -> Option<String> {
        (!self.signs).then(|| "abcd".to_owned())
    }
    fn sign(&self, claims: &Claims) -> Result<String, Status> {
        assert_eq!(claims.binding, Some(identity::binding(0, b"#pw")));
        Ok(format!("signed {} {}", claims.user, claims.revision))
    }
    fn verify(&self, token: &str) -> Option<Claims> {
        if self.has_expired.load(Ordering::SeqCst) {
            return None;
        }
        let (user, revision) = token.strip_prefix("signed ")?.split_once(' ')?;
        let (revision, binding) = revision
            .split_once(' ')
            .map_or((revision, None), |(revision, binding)| {
                (revision, Some(binding.to_owned()))
            });
        Some(Claims {
            binding,
            user: user.to_owned(),
            revision: revision.parse().ok()?,
        })
    }
}

/// Users and roles as the apply stage creates them: root, and a user `a` with the password `pw` that may read and write
/// the keys from `a` to `c`.
struct Users {
    machine: Machine,
    index: LogIndex,
}

impl Users {
    fn new() -> Users {
        let seam = MemDisk::new().shared();
        let db = bbolt::Db::open(&seam, Path::new("/db"), bbolt::Options::default()).unwrap();
        let (store, _) = Store::open(db, StoreOptions::default()).unwrap();
        let options = state_machine::Options {
            line: ReleaseLine::V3_7,
            cluster_id: 0,
            member_id: MEMBER,
            quota: state_machine::Quota::from_config(0),
            min_ttl: 1,
            checkpoint_persist: false,
            learners_max: 1,
            seed: None,
        };
        let machine = Machine::restore(store, options).unwrap();
        let mut users = Users {
            machine,
            index: LogIndex::ZERO,
        };
        let user = |name: &str, password: &str| pb::AuthUserAddRequest {
            name: name.to_owned(),
            hashed_password: password.to_owned(),
            ..Default::default()
        };
        users.change(|request| request.auth_user_add = Some(user("root", "")));
        // `#pw` in base64.
        users.change(|request| request.auth_user_add = Some(user("a", "I3B3")));
        users.change(|request| request.auth_role_add = Some(pb::AuthRoleAddRequest { name: "r".into() }));
        users.permit("a", "c");
        for (user, role) in [("root", "root"), ("a", "r")] {
            let (user, role) = (user.to_owned(), role.to_owned());
            users.change(|request| {
                request.auth_user_grant_role = Some(pb::AuthUserGrantRoleRequest { user, role });
            });
        }
        users
    }

    fn change(&mut self, fill: impl FnOnce(&mut InternalRaftRequest)) {
        self.index += 1;
        let mut request = InternalRaftRequest {
            header: Some(pb::RequestHeader {
                id: self.index.0,
                username: "root".to_owned(),
                auth_revision: self.machine.auth().revision(),
            }),
            ..Default::default()
        };
        fill(&mut request);
        let entry = Committed {
            index: self.index,
            term: Term(1),
            kind: EntryKind::Normal,
            data: request.encode_to_vec().into(),
        };
        let applied = self.machine.apply(&entry, |_| true).unwrap();
        applied.reply.unwrap().result.unwrap();
    }

    fn permit(&mut self, key: &'static str, range_end: &'static str) {
        let perm = Permission {
            perm_type: 2,
            key: key.into(),
            range_end: range_end.into(),
        };
        self.change(|request| {
            request.auth_role_grant_permission = Some(pb::AuthRoleGrantPermissionRequest {
                name: "r".to_owned(),
                perm: Some(perm),
            });
        });
    }

    fn forbid(&mut self, key: &'static str, range_end: &'static str) {
        self.change(|request| {
            request.auth_role_revoke_permission = Some(pb::AuthRoleRevokePermissionRequest {
                role: "r".to_owned(),
                key: key.into(),
                range_end: range_end.into(),
            });
        });
    }

    fn enable(&mut self) {
        self.change(|request| request.auth_enable = Some(Default::default()));
    }

    fn auth(&self) -> Arc<Auth> {
        self.machine.auth().clone()
    }
}

fn rig(signs: bool) -> Rig {
    Rig::with_secrets(
        config(ReleaseLine::V3_7),
        Arc::new(Readable {
            signs,
            ..Readable::default()
        }),
    )
}

/// A member with authentication on, where the token `x.0` belongs to the user `a` and `y.0` to root.
fn locked() -> (Rig, Users) {
    let (mut rig, mut users) = (rig(false), Users::new());
    users.enable();
    rig.set_auth(&users);
    for (user, token) in [("a", "x.0"), ("root", "y.0")] {
        rig.shared.tokens.grant(user.into(), token.to_owned(), rig.now);
    }
    (rig, users)
}

impl Rig {
    /// Gives the member the users and roles in `users`, as applying an auth entry would.
    fn set_auth(&mut self, users: &Users) {
        self.store.set_extra(Arc::new(state_machine::Shared {
            auth: users.auth(),
            ..state_machine::Shared::default()
        }));
        self.apply(|_| ());
    }

    /// Like `set_auth`, but also writes a key, and doesn't deliver the new view to the frontend.
    fn set_auth_unpublished(&mut self, users: &Users) -> mvcc::Published {
        self.store.set_extra(Arc::new(state_machine::Shared {
            auth: users.auth(),
            ..state_machine::Shared::default()
        }));
        self.apply_unpublished(|txn| txn.put(b"a", b"secret", LeaseId::NONE));
        self.store.publish()
    }
}

fn with_token(token: &str) -> Context {
    let token = Some(token.to_owned());
    let credentials = Credentials {
        token,
        ..Credentials::default()
    };
    Context {
        credentials: Some(Arc::new(credentials)),
        ..Context::default()
    }
}

fn with_certificate(name: &str) -> Context {
    let credentials = Credentials {
        common_name: Some(name.into()),
        ..Credentials::default()
    };
    Context {
        credentials: Some(Arc::new(credentials)),
        ..Context::default()
    }
}

fn range(key: &str, range_end: &str) -> pb::RangeRequest {
    pb::RangeRequest {
        key: key.to_owned().into(),
        range_end: range_end.to_owned().into(),
        serializable: true,
        ..Default::default()
    }
}

fn read(rig: &mut Rig, context: Context, key: &str, range_end: &str) -> Result<(), Status> {
    match rig.call_with(1, Method::Range, &range(key, range_end), context) {
        Outcome::Done(result) => result.map(drop),
        Outcome::Pending => panic!("{key}"),
    }
}

/// CVE-2023-32082 and CVE-2026-33413: every method must check that its caller is authorized.
#[test]
fn every_method_requires_the_user_of_its_rule() {
    for &method in Method::ALL {
        let rule = Rule::of(method, &Bytes::new());
        // `MemberAdd` needs a valid request, because an empty one would be refused before its user is checked.
        let message: Bytes = match method {
            Method::MemberAdd => pb::MemberAddRequest {
                peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
                is_learner: true,
            }
            .encode_to_vec()
            .into(),
            _ => Bytes::new(),
        };
        for (token, refusal) in [
            (
                None,
                matches!(rule, Rule::User | Rule::Root).then_some(error::USER_EMPTY),
            ),
            (
                Some("x.0"),
                (rule == Rule::Root).then_some(error::PERMISSION_DENIED),
            ),
            (Some("y.0"), None),
        ] {
            let (mut rig, _) = locked();
            let context = token.map_or_else(Context::default, with_token);
            let found = match method.shape() {
                Shape::Unary => match rig.call_raw(1, method, message.clone(), context) {
                    Outcome::Done(result) => result.err(),
                    Outcome::Pending => None,
                },
                _ => {
                    rig.front.stream_open(Token(1), method, context, rig.now).unwrap();
                    rig.front.stream_message(Token(1), Bytes::new(), rig.now);
                    rig.front
                        .stream_poll(Token(1), 1000, rig.now)
                        .end
                        .and_then(Result::err)
                }
            };
            let is_auth = |status: &Status| {
                [
                    error::USER_EMPTY,
                    error::PERMISSION_DENIED,
                    error::INVALID_AUTH_TOKEN,
                ]
                .contains(status)
            };
            if rule != Rule::Permissions {
                assert_eq!(found.filter(is_auth), refusal, "{method:?} {token:?}");
            }
        }
    }
    let alarm = |action: i32| pb::AlarmRequest {
        action,
        ..Default::default()
    };
    let rule = |action| Rule::of(Method::Alarm, &alarm(action).encode_to_vec().into());
    assert_eq!([0, 1, 2].map(rule), [Rule::User, Rule::Root, Rule::Root]);
}

#[test]
fn a_proposal_names_its_user() {
    let (mut rig, users) = locked();
    let revision = users.auth().revision();
    for (context, user, revision) in [
        (with_token("x.0"), "a", revision),
        (with_certificate("b"), "b", revision),
        (Context::default(), "", 0),
    ] {
        let put = pb::PutRequest {
            key: "z".into(),
            ..Default::default()
        };
        assert_eq!(rig.call_with(1, Method::Put, &put, context), Outcome::Pending);
        let [RaftRequest::Propose { id, data }] = &rig.decided()[..] else {
            panic!();
        };
        let entry = InternalRaftRequest::decode(data.clone()).unwrap();
        let header = pb::RequestHeader {
            id: *id,
            username: user.to_owned(),
            auth_revision: revision,
        };
        assert_eq!((entry.header, entry.put), (Some(header), Some(put)));
        rig.front.cancel(Token(1));
    }
}

#[test]
fn a_large_anonymous_write_is_proposed_only_if_authentication_has_been_disabled() {
    let put = pb::PutRequest {
        key: "z".into(),
        value: vec![0; 1000].into(),
        ..Default::default()
    };
    for is_disabled in [false, true] {
        let (mut rig, _) = locked();
        rig.shared.raft_status.set_read_gate(false);
        assert_eq!(rig.call(3, Method::Put, &put), Outcome::Pending);
        let [RaftRequest::ReadIndex { id }] = rig.decided()[..] else {
            panic!("the member must find out whether its users are current");
        };
        let index = rig.index + 1;
        rig.front.handle(FrontendEvent::ReadIndex { id, index }, rig.now);
        let mut users = Users::new();
        if !is_disabled {
            users.enable();
        }
        rig.set_auth(&users);
        assert_eq!(rig.reply(3), (!is_disabled).then_some(Err(error::USER_EMPTY)));
        let is_proposed = matches!(rig.decided()[..], [RaftRequest::Propose { .. }]);
        assert_eq!(is_proposed, is_disabled);
    }
}

#[test]
fn a_user_reads_only_permitted_keys() {
    let (mut rig, mut users) = locked();
    let denied = Err(error::PERMISSION_DENIED);
    let a = || with_token("x.0");
    for (context, key, end, expected) in [
        (a(), "a", "", Ok(())),
        (a(), "a", "c", Ok(())),
        (a(), "c", "", denied.clone()),
        (a(), "a", "\0", denied.clone()),
        (with_token("y.0"), "\0", "\0", Ok(())),
        (with_certificate("a"), "b", "", Ok(())),
        (with_certificate("nobody"), "b", "", denied.clone()),
        (with_certificate(""), "b", "", denied.clone()),
        (Context::default(), "b", "", Err(error::USER_EMPTY)),
        (with_token("z.0"), "b", "", Err(error::INVALID_AUTH_TOKEN)),
    ] {
        assert_eq!(read(&mut rig, context, key, end), expected, "{key:?} {end:?}");
    }
    // CVE-2026-33343: the reads of a transaction are checked in both branches.
    for (key, is_permitted) in [("a", true), ("d", false)] {
        let request = Some(pb::request_op::Request::RequestRange(range(key, "")));
        let txn = pb::TxnRequest {
            failure: vec![pb::RequestOp { request }],
            ..Default::default()
        };
        let Outcome::Done(found) = rig.call_with(1, Method::Txn, &txn, a()) else {
            panic!();
        };
        assert_eq!(found.is_ok(), is_permitted);
    }
    users.forbid("a", "c");
    rig.set_auth(&users);
    assert_eq!(read(&mut rig, a(), "a", ""), denied);
}

#[test]
fn a_pending_read_is_checked_by_the_view_that_it_reads() {
    let (mut rig, mut users) = (rig(false), Users::new());
    rig.shared.raft_status.set_read_gate(false);
    let linearizable = pb::RangeRequest {
        serializable: false,
        ..range("a", "")
    };
    assert_eq!(rig.call(3, Method::Range, &linearizable), Outcome::Pending);
    let index = rig.index + 1;
    for ask in rig.decided() {
        let RaftRequest::ReadIndex { id } = ask else {
            panic!("{ask:?}");
        };
        rig.front.handle(FrontendEvent::ReadIndex { id, index }, rig.now);
    }
    users.enable();
    rig.set_auth(&users);
    assert_eq!(rig.reply(3), Some(Err(error::USER_EMPTY)));
}

#[test]
fn a_pending_read_outlasts_a_change_of_roles_that_leaves_its_permission() {
    for expected in [Ok(()), Err(error::PERMISSION_DENIED)] {
        let (mut rig, mut users) = locked();
        rig.shared.raft_status.set_read_gate(false);
        let linearizable = pb::RangeRequest {
            serializable: false,
            ..range("a", "")
        };
        let outcome = rig.call_with(3, Method::Range, &linearizable, with_token("x.0"));
        assert_eq!(outcome, Outcome::Pending);
        let [RaftRequest::ReadIndex { id }] = rig.decided()[..] else {
            panic!("no read index is requested");
        };
        let index = rig.index + 1;
        rig.front.handle(FrontendEvent::ReadIndex { id, index }, rig.now);
        match expected {
            Ok(()) => users.permit("x", "y"),
            Err(_) => users.forbid("a", "c"),
        }
        rig.set_auth(&users);
        assert_eq!(rig.reply(3).map(|result| result.map(drop)), Some(expected));
    }
}

/// A read from the disk can take long enough for its user to lose permission in the meantime.
#[test]
fn a_long_read_is_refused_if_users_change_during_it() {
    let (mut rig, mut users) = locked();
    for i in 0..100 {
        rig.put(&format!("a{i}"), "v");
    }
    rig.commit();
    rig.disk.set_cold(true);
    rig.hold_jobs = true;
    let outcome = rig.call_with(1, Method::Range, &range("a", "c"), with_token("x.0"));
    assert_eq!(outcome, Outcome::Pending);
    users.forbid("a", "c");
    rig.set_auth(&users);
    rig.hold_jobs = false;
    rig.drain();
    assert_eq!(rig.reply(1), Some(Err(error::AUTH_OLD_REVISION)));
}

#[test]
fn a_request_waits_for_the_entry_that_grants_its_token() {
    let (mut rig, _) = locked();
    let next = format!("new.{}", rig.index);
    rig.shared.raft_status.set_committed(rig.index + 1);
    let outcome = rig.call_with(1, Method::Range, &range("a", ""), with_token(&next));
    assert_eq!(outcome, Outcome::Pending);
    rig.front
        .stream_open(Token(2), Method::Watch, with_token(&next), rig.now)
        .unwrap();
    let watch = WatchCreateRequest {
        key: "a".into(),
        ..Default::default()
    };
    rig.watch(2, watch);
    rig.pass(Duration::from_secs(30));
    assert!(!rig.front.stream_is_ready(Token(2)));
    rig.shared.tokens.grant("a".into(), next, rig.now);
    rig.apply(|_| ());
    assert!(matches!(rig.reply(1), Some(Ok(_))));
    assert!(rig.front.stream_is_ready(Token(2)));
    let [created] = &rig.responses(2)[..] else {
        panic!()
    };
    assert!(created.created && !created.canceled);
}

/// A client that sends only one request half-closes its stream immediately afterwards.
#[test]
fn a_write_whose_token_arrives_after_its_deadline_is_not_proposed() {
    let (mut rig, _) = locked();
    let next = format!("new.{}", rig.index);
    rig.shared.raft_status.set_committed(rig.index + 1);
    let context = Context {
        deadline: Some(rig.now + Duration::from_secs(10)),
        ..with_token(&next)
    };
    let put = pb::PutRequest {
        key: "a".into(),
        ..Default::default()
    };
    assert_eq!(rig.call_with(1, Method::Put, &put, context), Outcome::Pending);
    rig.pass(Duration::from_secs(11));
    assert_eq!(rig.reply(1), Some(Err(crate::frontend::GIVEN_UP)));
    rig.shared.tokens.grant("a".into(), next, rig.now);
    rig.apply(|_| ());
    assert!(rig.decided().is_empty());
}

#[test]
fn a_half_close_does_not_overtake_a_message_that_waits_for_its_token() {
    let (mut rig, _) = locked();
    let next = format!("new.{}", rig.index);
    rig.shared.raft_status.set_committed(rig.index + 1);
    let requests: [(u64, Method, Bytes); 3] = [
        (1, Method::RangeStream, range("a", "").encode_to_vec().into()),
        (2, Method::Snapshot, Bytes::new()),
        (3, Method::LeaseKeepAlive, Bytes::new()),
    ];
    for (token, method, message) in requests {
        rig.front
            .stream_open(Token(token), method, with_token(&next), rig.now)
            .unwrap();
        rig.front.stream_message(Token(token), message, rig.now);
        rig.front.stream_finished(Token(token), rig.now);
        assert_eq!(rig.front.stream_poll(Token(token), 1000, rig.now).end, None);
    }
    rig.shared.tokens.grant("a".into(), next, rig.now);
    rig.apply(|_| ());
    let (chunks, end) = rig.receive::<pb::RangeStreamResponse>(1);
    assert_eq!((chunks.len(), end), (1, Some(Ok(()))));
    let (_, end) = rig.receive::<pb::SnapshotResponse>(2);
    assert_eq!(end, Some(Err(error::PERMISSION_DENIED)));
    let asked = rig.asked_apply();
    assert!(matches!(asked[..], [ApplyRequest::Leader { .. }]), "{asked:?}");
}

/// A client that logs in again may still send its old, invalid token with the `Authenticate` request.
#[test]
fn authenticate_ignores_an_invalid_token() {
    let (mut rig, _) = locked();
    let request = pb::AuthenticateRequest {
        name: "a".to_owned(),
        password: "pw".to_owned(),
    };
    let outcome = rig.call_with(1, Method::Authenticate, &request, with_token("z.0"));
    assert_eq!(outcome, Outcome::Pending);
}

/// Like etcd (v3rpc/key.go), we validate a request before we identify its user.
#[test]
fn an_invalid_request_is_refused_before_its_user_is_checked() {
    let (mut rig, _) = locked();
    for token in ["x.0", "z.0"] {
        let mut refused = |method| match rig.call_raw(1, method, Bytes::new(), with_token(token)) {
            Outcome::Done(result) => result.err(),
            Outcome::Pending => None,
        };
        for method in [Method::Range, Method::Put, Method::DeleteRange] {
            assert_eq!(refused(method), Some(error::EMPTY_KEY), "{method:?} {token}");
        }
        assert_eq!(
            refused(Method::MemberAdd),
            Some(error::MEMBER_BAD_URLS),
            "{token}"
        );
    }
}

#[test]
fn an_unknown_token_is_refused_by_a_member_that_has_caught_up() {
    let (mut rig, _) = locked();
    for (token, index) in (1..).zip([rig.index, LogIndex::MAX]) {
        let context = with_token(&format!("new.{index}"));
        let outcome = rig.call_with(token, Method::Range, &range("a", ""), context);
        assert_eq!(outcome, Outcome::Pending);
        assert_eq!(rig.reply(token), Some(Err(error::INVALID_AUTH_TOKEN)));
    }
}

#[test]
fn a_signed_token_is_valid_until_users_change() {
    let (mut rig, mut users) = (rig(true), Users::new());
    users.enable();
    rig.set_auth(&users);
    let token = format!("signed a {}", users.auth().revision());
    assert_eq!(read(&mut rig, with_token(&token), "a", ""), Ok(()));
    assert_eq!(
        read(&mut rig, with_token(&token), "d", ""),
        Err(error::PERMISSION_DENIED)
    );
    let forged = with_token("signet a 9");
    assert_eq!(read(&mut rig, forged, "a", ""), Err(error::INVALID_AUTH_TOKEN));
    users.permit("d", "");
    rig.set_auth(&users);
    assert_eq!(
        read(&mut rig, with_token(&token), "a", ""),
        Err(error::AUTH_OLD_REVISION)
    );
}

#[test]
fn a_signed_token_is_verified_again_after_a_second() {
    let secrets = Arc::new(Readable {
        signs: true,
        ..Readable::default()
    });
    let mut rig = Rig::with_secrets(config(ReleaseLine::V3_7), secrets.clone());
    let mut users = Users::new();
    users.enable();
    rig.set_auth(&users);
    let token = format!("signed a {}", users.auth().revision());
    assert_eq!(read(&mut rig, with_token(&token), "a", ""), Ok(()));
    secrets.has_expired.store(true, Ordering::SeqCst);
    rig.pass(Duration::from_secs(1));
    assert_eq!(
        read(&mut rig, with_token(&token), "a", ""),
        Err(error::INVALID_AUTH_TOKEN)
    );
}

fn login(rig: &mut Rig, token: u64, name: &str, password: &str) -> Outcome {
    let request = pb::AuthenticateRequest {
        name: name.to_owned(),
        password: password.to_owned(),
    };
    rig.call(token, Method::Authenticate, &request)
}

/// Returns the request ID and the contents of the only proposed entry.
fn proposed(rig: &mut Rig) -> (u64, InternalRaftRequest) {
    let [RaftRequest::Propose { id, data }] = &rig.decided()[..] else {
        panic!();
    };
    (*id, InternalRaftRequest::decode(data.clone()).unwrap())
}

#[test]
fn the_right_password_returns_a_token() {
    for signs in [false, true] {
        let (mut rig, mut users) = (rig(signs), Users::new());
        assert_eq!(
            login(&mut rig, 1, "a", "pw"),
            Outcome::Done(Err(error::AUTH_NOT_ENABLED))
        );
        users.enable();
        rig.set_auth(&users);
        assert_eq!(login(&mut rig, 1, "a", "pw"), Outcome::Pending);
        let (id, entry) = proposed(&mut rig);
        let expected = pb::InternalAuthenticateRequest {
            name: "a".to_owned(),
            simple_token: if signs { "" } else { "abcd" }.to_owned(),
            ..Default::default()
        };
        assert_eq!(entry.authenticate, Some(expected));
        let answer = pb::AuthenticateResponse {
            token: "abcd.7".to_owned(),
            ..Default::default()
        };
        let result = Ok(answer.encode_to_vec().into());
        rig.front.handle(FrontendEvent::Done(id, result), rig.now);
        rig.drain();
        let answer = pb::AuthenticateResponse::decode(rig.reply(1).unwrap().unwrap()).unwrap();
        let expected = match signs {
            true => format!("signed a {}", users.auth().revision()),
            false => "abcd.7".to_owned(),
        };
        assert_eq!(answer.token, expected);
    }
}

#[test]
fn wrong_passwords_and_unknown_users_get_the_same_error() {
    let (mut rig, _) = locked();
    for (name, password) in [("a", "pW"), ("a", ""), ("nobody", "pw"), ("", "")] {
        rig.jobs_run = 0;
        assert_eq!(login(&mut rig, 1, name, password), Outcome::Pending);
        assert_eq!(rig.reply(1), Some(Err(error::AUTH_FAILED)));
        // A job hashes a password even for an unknown user, so that the response time doesn't reveal which users exist.
        assert_eq!(rig.jobs_run, 1, "{name}");
    }
    assert_eq!(rig.decided(), []);
}

/// A password login as `root` gets a specific error if `root` has no password. Everyone knows that `root` exists, so
/// this reveals no user name. etcdctl uses the error to warn about a lockout.
#[test]
fn a_password_for_root_without_one_gets_an_error_of_its_own() {
    let (mut rig, mut users) = (rig(false), Users::new());
    let options = Some(api::authpb::UserAddOptions { no_password: true });
    for name in ["root", "b"] {
        if name == "root" {
            let name = name.to_owned();
            users.change(|request| request.auth_user_delete = Some(pb::AuthUserDeleteRequest { name }));
        }
        users.change(|request| {
            request.auth_user_add = Some(pb::AuthUserAddRequest {
                name: name.to_owned(),
                options,
                ..Default::default()
            });
        });
    }
    users.change(|request| {
        let (user, role) = ("root".to_owned(), "root".to_owned());
        request.auth_user_grant_role = Some(pb::AuthUserGrantRoleRequest { user, role });
    });
    users.enable();
    rig.set_auth(&users);
    assert_eq!(
        login(&mut rig, 1, "root", ""),
        Outcome::Done(Err(error::NO_PASSWORD_USER))
    );
    assert_eq!(login(&mut rig, 1, "b", ""), Outcome::Pending);
    assert_eq!(rig.reply(1), Some(Err(error::AUTH_FAILED)));
}

#[test]
fn a_password_changed_during_authentication_returns_no_token() {
    let (mut rig, mut users) = locked();
    assert_eq!(login(&mut rig, 1, "a", "pw"), Outcome::Pending);
    let (id, _) = proposed(&mut rig);
    users.change(|request| {
        request.auth_user_change_password = Some(pb::AuthUserChangePasswordRequest {
            name: "a".to_owned(),
            hashed_password: "I25ldw==".to_owned(),
            ..Default::default()
        });
    });
    rig.set_auth(&users);
    let result = Ok(pb::AuthenticateResponse::default().encode_to_vec().into());
    rig.front.handle(FrontendEvent::Done(id, result), rig.now);
    assert_eq!(rig.reply_now(1), Some(Err(error::AUTH_FAILED)));
}

/// CVE-2021-28235: the raft entry must contain only the password's hash, never the password itself.
#[test]
fn passwords_are_hashed_before_they_are_proposed() {
    let (mut rig, _) = locked();
    let add = pb::AuthUserAddRequest {
        name: "b".to_owned(),
        password: "secret".to_owned(),
        ..Default::default()
    };
    assert_eq!(
        rig.call_with(1, Method::UserAdd, &add, with_token("x.0")),
        Outcome::Done(Err(error::PERMISSION_DENIED))
    );
    let root = with_token("y.0");
    assert_eq!(
        rig.call_with(1, Method::UserAdd, &add, root.clone()),
        Outcome::Pending
    );
    let added = proposed(&mut rig).1.auth_user_add.unwrap();
    // `#secret` in base64.
    assert_eq!(
        (&added.password[..], &added.hashed_password[..]),
        ("", "I3NlY3JldA==")
    );
    let change = pb::AuthUserChangePasswordRequest {
        name: "b".to_owned(),
        password: "secret".to_owned(),
        ..Default::default()
    };
    assert_eq!(
        rig.call_with(2, Method::UserChangePassword, &change, root),
        Outcome::Pending
    );
    let changed = proposed(&mut rig).1.auth_user_change_password.unwrap();
    assert_eq!(
        (&changed.password[..], &changed.hashed_password[..]),
        ("", "I3NlY3JldA==")
    );
}

fn login_from(rig: &mut Rig, token: u64, client: &str, name: &str, password: &str) {
    let request = pb::AuthenticateRequest {
        name: name.to_owned(),
        password: password.to_owned(),
    };
    let context = Context {
        client: Some(client.parse().unwrap()),
        ..Context::default()
    };
    let outcome = rig.call_with(token, Method::Authenticate, &request, context);
    assert_eq!(outcome, Outcome::Pending);
}

/// The last case has a different user log in from the guesser's own address, as happens when both are behind a proxy.
#[test]
fn a_client_that_guesses_passwords_does_not_delay_others() {
    let others = [
        ("10.0.0.1", "10.0.0.2", "a"),
        ("2001:db8::1", "2001:db8:0:1::1", "a"),
        ("10.0.0.1", "10.0.0.1", "root"),
    ];
    for (guesser, other, guessed) in others {
        let (mut rig, _) = locked();
        rig.hold_jobs = true;
        for token in 1..=1100 {
            // Vary the guesser's IPv6 address within its /64 prefix. All of these addresses must count as one client.
            let guesser = match guesser.strip_suffix(":1") {
                Some(network) => format!("{network}:{token}"),
                None => guesser.to_owned(),
            };
            login_from(&mut rig, token, &guesser, guessed, "guess");
            // The first 1025 logins are accepted: one is being checked and 1024 fill the queue.
            let refused = (token > 1025).then_some(Err(error::REQUEST_TOO_MANY_REQUESTS));
            assert_eq!(rig.reply_now(token), refused, "{token}");
        }
        login_from(&mut rig, 2000, other, "a", "pw");
        assert_eq!(rig.reply_now(1025), Some(Err(error::REQUEST_TOO_MANY_REQUESTS)));
        rig.run_jobs(2);
        assert_eq!(proposed(&mut rig).1.authenticate.unwrap().name, "a");
    }
}

#[test]
fn a_busy_known_client_does_not_delay_a_first_login() {
    let (mut rig, _) = locked();
    login_from(&mut rig, 1, "10.0.0.1", "a", "pw");
    proposed(&mut rig);
    rig.hold_jobs = true;
    (2..=200).for_each(|token| login_from(&mut rig, token, "10.0.0.1", "a", "outdated"));
    login_from(&mut rig, 1000, "10.0.0.2", "a", "pw");
    rig.run_jobs(2);
    assert_eq!(proposed(&mut rig).1.authenticate.unwrap().name, "a");
}

#[test]
fn a_known_client_logs_in_before_many_new_clients() {
    let (mut rig, _) = locked();
    login_from(&mut rig, 1, "10.0.0.1", "a", "pw");
    proposed(&mut rig);
    rig.hold_jobs = true;
    for token in 2..=200 {
        login_from(&mut rig, token, &format!("10.0.1.{token}"), "a", "guess");
    }
    login_from(&mut rig, 1000, "10.0.0.1", "a", "pw");
    rig.run_jobs(2);
    assert_eq!(proposed(&mut rig).1.authenticate.unwrap().name, "a");
}

#[test]
fn a_login_on_a_follower_outlasts_a_long_queue() {
    let (mut rig, users) = locked();
    rig.shared.raft_status.set_read_gate(false);
    rig.hold_jobs = true;
    assert_eq!(login(&mut rig, 1, "a", "pw"), Outcome::Pending);
    let index = rig.index + 1;
    for ask in rig.decided() {
        let RaftRequest::ReadIndex { id } = ask else {
            panic!("{ask:?}");
        };
        rig.front.handle(FrontendEvent::ReadIndex { id, index }, rig.now);
    }
    rig.set_auth(&users);
    rig.pass(Duration::from_secs(60));
    assert_eq!(rig.reply(1), None);
    rig.run_jobs(1);
    assert_eq!(proposed(&mut rig).1.authenticate.unwrap().name, "a");
}

/// If a client disconnects while its login is queued, its password is never hashed.
#[test]
fn cancelled_logins_need_no_job() {
    let (mut rig, _) = locked();
    rig.hold_jobs = true;
    for token in 1..=500 {
        login(&mut rig, token, "root", "guess");
    }
    for token in 1..=500 {
        rig.front.cancel(Token(token));
    }
    assert_eq!(login(&mut rig, 2000, "a", "pw"), Outcome::Pending);
    rig.run_jobs(2);
    assert_eq!(proposed(&mut rig).1.authenticate.unwrap().name, "a");
}

const NO_NAME: &str = "rpc error: code = InvalidArgument desc = etcdserver: user name is empty";

fn watch_of(key: &'static str, range_end: &'static str) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.into(),
        range_end: range_end.into(),
        ..Default::default()
    }
}

fn summary(responses: &[WatchResponse]) -> Vec<(i64, &str, usize)> {
    let summary = |response: &'_ WatchResponse| response.events.len();
    let seen = responses.iter();
    seen.map(|response| (response.watch_id, &response.cancel_reason[..], summary(response)))
        .collect()
}

/// CVE-2026-73499: permissions must be checked for the range end exactly as the client sent it.
#[test]
fn a_watch_needs_permission_to_read_its_range() {
    let (mut rig, _) = locked();
    rig.front
        .stream_open(Token(1), Method::Watch, with_token("x.0"), rig.now)
        .unwrap();
    for (key, range_end) in [("a", ""), ("a", "\0"), ("", ""), ("d", ""), ("a", "c")] {
        rig.watch(1, watch_of(key, range_end));
    }
    // The reason must be the full gRPC error text, because etcd's Go client reads it to decide whether to fetch a new
    // token.
    let denied = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    assert_eq!(
        summary(&rig.responses(1)),
        [
            (0, "", 0),
            (-1, denied, 0),
            (-1, denied, 0),
            (-1, denied, 0),
            (1, "", 0)
        ]
    );
    rig.open(2, Method::Watch);
    rig.watch(2, watch_of("a", ""));
    assert_eq!(summary(&rig.responses(2)), [(-1, NO_NAME, 0)]);
}

#[test]
fn watchers_are_cancelled_when_their_user_loses_the_permission() {
    let (mut rig, mut users) = (rig(false), Users::new());
    users.permit("b", "");
    rig.set_auth(&users);
    // Both streams begin before authentication is enabled.
    rig.open(1, Method::Watch);
    rig.watch(1, watch_of("a", ""));
    rig.front
        .stream_open(Token(2), Method::Watch, with_certificate("a"), rig.now)
        .unwrap();
    rig.watch(2, watch_of("a", ""));
    rig.watch(2, watch_of("b", ""));
    rig.responses(1);
    rig.responses(2);

    users.enable();
    rig.set_auth(&users);
    rig.put("a", "1");
    assert_eq!(
        rig.receive::<api::etcdserverpb::WatchResponse>(1),
        (vec![], Some(Err(error::AUTH_JUST_ENABLED)))
    );
    assert_eq!(summary(&rig.responses(2)), [(0, "", 1)]);

    rig.put("a", "2");
    users.forbid("a", "c");
    rig.set_auth(&users);
    rig.put("a", "secret");
    rig.put("b", "3");
    let expected = [
        (0, "", 1),
        (
            0,
            "rpc error: code = PermissionDenied desc = etcdserver: permission denied",
            0,
        ),
        (1, "", 1),
    ];
    assert_eq!(summary(&rig.responses(2)), expected);
}

#[test]
fn a_watcher_whose_certificate_is_not_enough_may_log_in_once_authentication_is_enabled() {
    for (name, key) in [("shared", "a"), ("a", "d")] {
        let (mut rig, mut users) = (rig(false), Users::new());
        rig.set_auth(&users);
        rig.front
            .stream_open(Token(1), Method::Watch, with_certificate(name), rig.now)
            .unwrap();
        rig.watch(1, watch_of(key, ""));
        rig.responses(1);
        users.enable();
        rig.set_auth(&users);
        rig.put(key, "secret");
        assert_eq!(
            rig.receive::<WatchResponse>(1),
            (vec![], Some(Err(error::AUTH_JUST_ENABLED)))
        );
    }
}

#[test]
fn a_watcher_does_not_pass_to_a_new_user_of_the_same_name() {
    let (mut rig, mut users) = locked();
    (rig.front
        .stream_open(Token(1), Method::Watch, with_token("x.0"), rig.now))
    .unwrap();
    rig.watch(1, watch_of("a", ""));
    rig.responses(1);
    let added = pb::AuthUserAddRequest {
        name: "a".into(),
        ..Default::default()
    };
    let granted = pb::AuthUserGrantRoleRequest {
        user: "a".into(),
        role: "r".into(),
    };
    users.change(|request| request.auth_user_delete = Some(pb::AuthUserDeleteRequest { name: "a".into() }));
    users.change(|request| request.auth_user_add = Some(added));
    users.change(|request| request.auth_user_grant_role = Some(granted));
    rig.shared.tokens.revoke(Some(&"a".into()));
    rig.set_auth(&users);
    rig.put("a", "secret");
    assert_eq!(
        summary(&rig.responses(1)),
        [(0, &*error::PERMISSION_DENIED.to_string(), 0)]
    );
}

/// A frontend is told about views one at a time, but new requests read the newest view straight away. A watcher can
/// therefore have been created from a newer view than the one that the frontend is currently handling.
#[test]
fn permissions_of_watchers_are_checked_in_the_newest_view() {
    let denied = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    let (mut rig, mut users) = locked();
    let watch = |rig: &mut Rig, stream: u64, token: &str, start_revision: i64| {
        rig.front
            .stream_open(Token(stream), Method::Watch, with_token(token), rig.now)
            .unwrap();
        let create = WatchCreateRequest {
            start_revision,
            ..watch_of("a", "")
        };
        rig.watch(stream, create);
    };
    watch(&mut rig, 1, "x.0", 0);
    users.forbid("a", "c");
    let older = rig.set_auth_unpublished(&users);
    users.permit("a", "c");
    let newer = rig.set_auth_unpublished(&users);
    watch(&mut rig, 2, "x.0", 0);
    for published in [older, newer] {
        rig.front
            .published(&published.view, Some(&published.events), rig.now);
    }
    rig.settle();
    assert_eq!(summary(&rig.responses(1)), [(0, "", 0), (0, "", 2)]);
    assert_eq!(summary(&rig.responses(2)), [(0, "", 0)]);
    rig.front.stream_close(Token(1));
    rig.front.stream_close(Token(2));

    // The watcher on stream 3 has to wait for the disk, and loses its permission meanwhile. Creating a watcher on
    // stream 4 then advances the frontend to the newest revision, whose events must not reach stream 3.
    rig.commit();
    rig.disk.set_cold(true);
    rig.hold_jobs = true;
    watch(&mut rig, 3, "x.0", 1);
    users.forbid("a", "c");
    rig.set_auth_unpublished(&users);
    watch(&mut rig, 4, "y.0", 0);
    rig.hold_jobs = false;
    rig.settle();
    assert_eq!(summary(&rig.responses(3)), [(0, "", 0), (0, denied, 0)]);
}

/// CVE-2023-32082. Permissions are checked on the keys in the response, because keys can be attached to the lease after
/// the request has arrived.
#[test]
fn lease_keys_are_returned_only_to_users_who_may_read_them() {
    let (mut rig, _) = locked();
    for (token, wants_keys, key, is_told) in [
        ("x.0", true, "a", true),
        ("x.0", true, "d", false),
        ("y.0", true, "d", true),
        ("x.0", false, "", true),
    ] {
        let request = pb::LeaseTimeToLiveRequest {
            id: 7,
            keys: wants_keys,
        };
        rig.call_with(1, Method::LeaseTimeToLive, &request, with_token(token));
        let [ApplyRequest::Leader { id, .. }] = rig.asked_apply()[..] else {
            panic!();
        };
        let info = LeaseInfo {
            keys: wants_keys.then(|| key.into()).into_iter().collect(),
            ..LeaseInfo::default()
        };
        let result = Ok(Some(info));
        rig.front.handle(FrontendEvent::Lease(id, result), rig.now);
        let found = rig.reply_now(1).unwrap();
        assert_eq!(found.is_ok(), is_told, "{token} {key}: {found:?}");
    }
}

/// A snapshot download that is under way when authentication is enabled continues. Any download that starts later needs
/// a logged-in user.
#[test]
fn a_snapshot_needs_a_user_while_authentication_is_on() {
    let (mut rig, mut users) = (rig(false), Users::new());
    for i in 0..300 {
        rig.put(&format!("k{i}"), &"v".repeat(5000));
    }
    rig.commit();
    let file = rig.views.load().db.clone();
    let answer = |rig: &mut Rig| {
        for ask in rig.asked_apply() {
            let ApplyRequest::Pin { id } = ask else { panic!() };
            let result = Ok(file.stream());
            rig.front.handle(FrontendEvent::Pinned(id, result), rig.now);
        }
    };
    for token in 2..=4 {
        rig.open(token, Method::Snapshot);
    }
    rig.send(2, &pb::SnapshotRequest {});
    answer(&mut rig);
    rig.send(3, &pb::SnapshotRequest {});
    users.enable();
    rig.set_auth(&users);
    answer(&mut rig);
    rig.send(4, &pb::SnapshotRequest {});
    assert_eq!(rig.asked_apply(), []);
    let (messages, end) = rig.receive::<pb::SnapshotResponse>(2);
    assert_eq!(end, Some(Ok(())));
    assert!(messages.len() > 2);
    for token in 3..=4 {
        let (messages, end) = rig.receive::<pb::SnapshotResponse>(token);
        assert_eq!(messages, [], "{token}");
        assert_eq!(end, Some(Err(error::USER_EMPTY)), "{token}");
    }
}

/// A request forwarded by another member needs no credentials, because that member has already checked the client's
/// user.
#[test]
fn other_members_need_no_user() {
    let (mut rig, _) = locked();
    let calls = [
        PeerRequest::Leader(LeaderRequest::TimeToLive {
            lease: LeaseId(7),
            keys: true,
        }),
        PeerRequest::HashKv {
            revision: Revision::ZERO,
        },
        PeerRequest::Leader(LeaderRequest::Renew { lease: LeaseId(7) }),
    ];
    let context = Context::default();
    for (token, call) in (11..).map(Token).zip(calls) {
        let outcome = rig.front.peer_call(token, call.clone(), &context, rig.now);
        assert_eq!(outcome, Outcome::Pending, "{call:?}");
    }
    let outcome = rig
        .front
        .peer_call(Token(14), PeerRequest::DowngradeEnabled, &context, rig.now);
    assert_eq!(outcome, Outcome::Done(Ok(Bytes::from_static(b"false"))));
}

/// The member may have been down during `auth enable`, so it can't trust its own auth state yet.
#[test]
fn a_member_that_is_not_ready_forwards_no_request_that_only_it_would_check() {
    let mut rig = rig(false);
    rig.shared.set_readable(true);
    let alarm = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Activate.into(),
        ..Default::default()
    };
    let refused = Outcome::Done(Err(error::NO_LEADER));
    assert_eq!(rig.call(1, Method::Alarm, &alarm), refused);
    for method in [Method::Compact, Method::MemberRemove, Method::LeaseGrant] {
        assert_eq!(rig.call(1, method, &()), refused, "{method:?}");
    }
    assert_ne!(rig.call(1, Method::Status, &()), refused);
    rig.open(3, Method::LeaseKeepAlive);
    rig.send(3, &pb::LeaseKeepAliveRequest { id: 1 });
    assert_eq!(
        rig.asked_apply()
            .iter()
            .filter(|request| matches!(request, ApplyRequest::Leader { .. }))
            .count(),
        1
    );
    rig.shared.set_ready();
    assert_eq!(rig.call(2, Method::Alarm, &alarm), Outcome::Pending);
}

#[test]
fn only_a_user_can_raise_the_alarm_nospace() {
    let (mut rig, mut users) = (
        Rig::with(FrontendConfig {
            quota_bytes: 1,
            ..config(ReleaseLine::V3_7)
        }),
        Users::new(),
    );
    users.enable();
    rig.set_auth(&users);
    let put = pb::PutRequest::default();
    assert_eq!(
        rig.call(1, Method::Put, &put),
        Outcome::Done(Err(error::USER_EMPTY))
    );
    assert_eq!(
        rig.call_with(2, Method::Put, &put, with_certificate("a")),
        Outcome::Pending
    );
    rig.shared.set_readable(true);
    let refused = rig.call_with(3, Method::Put, &put, with_certificate("a"));
    assert_eq!(
        refused,
        Outcome::Done(Err(error::NO_SPACE)),
        "the user may be deleted"
    );
}

/// The member may have been down during `auth enable`, so it can't tell yet whether clients may read its data.
#[test]
fn a_member_that_has_not_caught_up_reveals_only_its_status() {
    let mut rig = rig(false);
    rig.put("a", "secret");
    rig.shared.set_readable(false);
    let refusal = rig.shared.withholds_data().unwrap();
    assert_eq!(read(&mut rig, Context::default(), "a", ""), Err(refusal.clone()));
    for method in [Method::Txn, Method::Compact] {
        assert_eq!(rig.call(1, method, &()), Outcome::Done(Err(error::NO_CONNECTION)));
        rig.shared
            .raft_status
            .set_leader(types::Term(2), types::MemberId::NONE);
        let context = Context {
            require_leader: true,
            ..Context::default()
        };
        assert_eq!(
            rig.call_with(1, method, &(), context),
            Outcome::Done(Err(error::NO_CONNECTION))
        );
    }
    for method in [
        Method::MemberList,
        Method::HashKv,
        Method::Hash,
        Method::LeaseLeases,
        Method::Defragment,
    ] {
        assert_eq!(
            rig.call(1, method, &()),
            Outcome::Done(Err(refusal.clone())),
            "{method:?}"
        );
    }
    for method in [
        Method::Watch,
        Method::Snapshot,
        Method::RangeStream,
        Method::LeaseKeepAlive,
    ] {
        let opened = rig
            .front
            .stream_open(Token(2), method, Context::default(), rig.now);
        assert_eq!(opened, Err(refusal.clone()), "{method:?}");
    }
    assert!(matches!(rig.call(1, Method::Status, &()), Outcome::Done(Ok(_))));
    let health_check = Context {
        is_health_check: true,
        ..Context::default()
    };
    assert_eq!(read(&mut rig, health_check, "a", ""), Ok(()));
    rig.shared.set_ready();
    assert_eq!(read(&mut rig, Context::default(), "a", ""), Ok(()));
}

/// There are two reasons why a token's auth revision can be higher than this member's. The token may come from a member
/// that is ahead of this one, or from a history that a restore has discarded.
#[test]
fn a_signed_token_with_a_future_revision_counts_only_if_the_member_reaches_it() {
    let (mut rig, mut users) = (rig(true), Users::new());
    users.enable();
    rig.set_auth(&users);
    let next = users.auth().revision() + 1;
    rig.shared.raft_status.set_committed(rig.index + 2);
    let token = |revision| with_token(&format!("signed root {revision}"));
    for (call, method) in [(1, Method::Range), (2, Method::Put), (3, Method::Status)] {
        let key = pb::PutRequest {
            key: "a".into(),
            ..Default::default()
        };
        assert_eq!(
            rig.call_with(call, method, &key, token(next + 1)),
            Outcome::Pending
        );
    }
    assert_eq!(
        rig.call_with(4, Method::Range, &range("a", ""), token(next)),
        Outcome::Pending
    );
    rig.put("unrelated", "write");
    assert_eq!(rig.reply(4), None);
    users.permit("d", "");
    rig.set_auth(&users);
    assert!(rig.reply(4).unwrap().is_ok());
    for call in 1..=3 {
        assert_eq!(rig.reply(call), Some(Err(error::AUTH_OLD_REVISION)), "{call}");
    }
    assert!(rig.decided().is_empty());
}

#[test]
fn a_token_of_version_1_2_stays_bound_to_its_password() {
    let (mut rig, mut users) = (rig(true), Users::new());
    users.enable();
    rig.set_auth(&users);
    for (hash, is_valid) in [("#pw", true), ("#old", false)] {
        let token = format!(
            "signed a {} {}",
            users.auth().revision(),
            identity::old_binding(0, hash.as_bytes())
        );
        let outcome = rig.call_with(1, Method::Status, &(), with_token(&token));
        assert_eq!(matches!(outcome, Outcome::Done(Ok(_))), is_valid);
    }
}

#[test]
fn a_signed_token_is_bound_to_its_cluster_and_its_password() {
    let (mut rig, mut users) = (rig(true), Users::new());
    users.enable();
    rig.set_auth(&users);
    let revision = users.auth().revision();
    let status = |rig: &mut Rig, cluster_id, hash: &[u8]| {
        let token = format!("signed a {revision} {}", identity::binding(cluster_id, hash));
        match rig.call_with(1, Method::Status, &(), with_token(&token)) {
            Outcome::Done(result) => result.map(drop),
            Outcome::Pending => panic!("the status is known"),
        }
    };
    assert_eq!(status(&mut rig, 1, b"#pw"), Err(error::INVALID_AUTH_TOKEN));
    assert_eq!(status(&mut rig, 0, b"#salted by another etcd 3.4"), Ok(()));
    // As in etcd, an unrelated auth change leaves the token valid for requests that involve no keys.
    users.permit("d", "");
    rig.set_auth(&users);
    assert_eq!(status(&mut rig, 0, b"#pw"), Ok(()));
    let changed = pb::AuthUserChangePasswordRequest {
        name: "a".to_owned(),
        hashed_password: "I25ldw==".to_owned(),
        ..Default::default()
    };
    users.change(|request| request.auth_user_change_password = Some(changed));
    rig.set_auth(&users);
    assert_eq!(status(&mut rig, 0, b"#pw"), Err(error::AUTH_OLD_REVISION));
}

#[test]
fn a_privileged_request_does_not_wait_out_the_loss_of_its_leader() {
    let removal = pb::MemberRemoveRequest { id: 99 }.encode_to_vec();
    // Each row has the time for which the request waits, and the term after that. It began in term 2.
    for (method, message, millis, term, has_failed) in [
        (Method::UserDelete, &[][..], 900, 3, false),
        (Method::UserDelete, &[], 1100, 3, true),
        (Method::UserDelete, &[], 1100, 2, false),
        (Method::MemberRemove, &removal, 0, 3, true),
    ] {
        let mut rig = Rig::new();
        let status = &rig.shared.raft_status;
        status.set_read_gate(false);
        status.set_leader(types::Term(2), types::MemberId(2));
        let outcome = rig.call_raw(1, method, message.to_vec().into(), Context::default());
        assert_eq!(outcome, Outcome::Pending);
        let [RaftRequest::ReadIndex { id }] = rig.decided()[..] else {
            panic!("{method:?} was proposed without a read index");
        };
        rig.now = rig.now + std::time::Duration::from_millis(millis);
        (rig.shared.raft_status).set_leader(types::Term(term), types::MemberId(term));
        let index = rig.index;
        rig.front.handle(FrontendEvent::ReadIndex { id, index }, rig.now);
        rig.drain();
        let failure = has_failed.then_some(Err(error::TIMEOUT_DUE_TO_LEADER_FAIL));
        assert_eq!(rig.reply(1), failure, "{method:?} after {millis} ms");
    }
}

#[test]
fn a_member_that_is_cut_off_proposes_privileged_requests_only_by_current_users() {
    for method in [Method::Compact, Method::MemberUpdate, Method::UserDelete] {
        for is_revoked in [false, true] {
            let (mut rig, _) = locked();
            rig.shared.raft_status.set_read_gate(false);
            let update = pb::MemberUpdateRequest {
                id: 1,
                peer_ur_ls: vec!["http://a:1".to_owned()],
            };
            let message = if method == Method::MemberUpdate {
                update.encode_to_vec()
            } else {
                Vec::new()
            };
            assert_eq!(
                rig.call_raw(1, method, message.into(), with_token("y.0")),
                Outcome::Pending
            );
            let [RaftRequest::ReadIndex { id }] = rig.decided()[..] else {
                panic!("{method:?} was proposed without a read index");
            };
            let index = rig.index + 1;
            rig.front.handle(FrontendEvent::ReadIndex { id, index }, rig.now);
            if is_revoked {
                rig.shared.tokens.revoke(None);
            }
            rig.put("missed", "entry");
            assert_eq!(rig.reply(1), is_revoked.then_some(Err(error::INVALID_AUTH_TOKEN)));
            assert_eq!(rig.decided().len(), usize::from(!is_revoked), "{method:?}");
        }
    }
}
