//! Users, roles and tokens in clusters of etcd and Mainstay with TLS. All members have to give the same answers, store
//! the same bytes, and accept each other's tokens.

use std::path::Path;

use conformance::cluster::{Cluster, FREQUENT_SNAPSHOTS};
use conformance::keys::Keys;
use conformance::{Answer, Harness, Program, Question, Stop, eventually, run, without};

const ROOT: &str = "--user=root:root-secret";
const USER: &str = "--user=user:user-secret";
const NO_USER: &str = "--user=";

const DENIED: &str = "etcdserver: permission denied";

/// The users and roles that never change.
const SETUP: &[&[&str]] = &[
    &["user", "add", "root:root-secret"],
    &["user", "grant-role", "root", "root"],
    &["role", "add", "own"],
    &["role", "grant-permission", "own", "readwrite", "own"],
    &["role", "grant-permission", "own", "write", "w", "x"],
    &["user", "add", "user:user-secret"],
    &["user", "grant-role", "user", "own"],
    &["user", "add", "certified", "--no-password"],
    &["user", "grant-role", "certified", "own"],
    &["auth", "enable"],
];

/// The key ranges to test. The roles permit some of them fully, some partly and some not at all.
const RANGES: &[&str] = &[
    "key: 'own'",
    "key: 'foreign'",
    "key: 'k0' range_end: 'l6'",
    "key: 'k0' range_end: 'l7'",
    "key: 'w' range_end: 'x'",
    "key: 'x' range_end: '\\000'",
];

/// Request templates that are tried with every key range. `RANGE` is replaced by the range, and `KEY` by its first key.
const RANGE_REQUESTS: &[&str] = &[
    "KV/Range RANGE",
    "KV/Range RANGE serializable: true",
    "KV/Put KEY prev_kv: true",
    "KV/DeleteRange RANGE",
    "KV/DeleteRange RANGE prev_kv: true",
    "KV/Txn success { request_range { RANGE } } failure { request_put { KEY } }",
    "KV/Txn compare { RANGE target: VERSION } success { request_delete_range { RANGE } }",
];

const OTHER_REQUESTS: &[&str] = &[
    "Cluster/MemberList",
    "Lease/LeaseLeases",
    "Auth/AuthStatus",
    "Auth/UserList",
    "Auth/UserGet name: 'user'",
    "Auth/RoleList",
    "Auth/RoleGet role: 'own'",
];

/// A request such as `KV/Put key: 'a'`.
fn question(request: &str) -> Question {
    let (method, message) = request.split_once(' ').unwrap_or((request, ""));
    Question::new(&format!("etcdserverpb.{method}"), message)
}

/// Sends requests as a user. Returns their error messages, which are empty for those that succeed.
fn errors(cluster: &Cluster<'_>, at: usize, user: &str, requests: &[&str]) -> Vec<String> {
    let questions: Vec<Question> = requests.iter().copied().map(question).collect();
    let answers = cluster.ask_as(at, &[user.to_owned()], &questions);
    answers.into_iter().map(|answer| answer.message).collect()
}

/// The rows of a bucket in the data file of a stopped member.
fn rows(harness: &Harness, db: &Path, bucket: &str) -> Vec<(String, String)> {
    let (bbolt, db) = (harness.peers.join("bbolt"), db.to_string_lossy());
    let (done, keys) = run(&bbolt, &["keys", &db, bucket]);
    assert!(done, "{keys}");
    let value = |key: &str| {
        let (done, value) = run(&bbolt, &["get", "--format=hex", &db, bucket, key]);
        assert!(done, "{value}");
        (key.to_owned(), value)
    };
    keys.lines().map(value).collect()
}

/// A cluster with authentication. Each call to [`SecuredCluster::change_users`] replaces the user and role that the
/// previous call created.
struct SecuredCluster<'a> {
    cluster: Cluster<'a>,
    keys: Keys,
    rounds: usize,
}

impl<'a> SecuredCluster<'a> {
    fn start(harness: &'a Harness, programs: [Program; 3], signs_tokens: bool) -> SecuredCluster<'a> {
        // Use the lowest bcrypt cost to keep logins fast.
        let mut cluster = Cluster::new(harness, "users", &programs, &["--bcrypt-cost=4"]);
        cluster.snapshots = Some(FREQUENT_SNAPSHOTS);
        let keys = cluster.enable_tls(&["certified"]);
        if signs_tokens {
            let key = keys.path("member.key");
            let flag = format!("--auth-token=jwt,sign-method=ES256,priv-key={key}");
            cluster.flags.push(flag);
        }
        cluster.start_all();
        for (number, args) in SETUP.iter().enumerate() {
            cluster.ctl(number % 3, args);
        }
        cluster.client_flags.push(ROOT.to_owned());
        SecuredCluster {
            cluster,
            keys,
            rounds: 0,
        }
    }

    /// Writes keys and changes users and roles through one member. This produces at least sixteen entries, so a stopped
    /// member will need a snapshot.
    fn change_users(&mut self, at: usize) {
        let (cluster, round) = (&self.cluster, self.rounds);
        eventually("a leader commits writes", || {
            cluster.ask(at, "etcdserverpb.KV/Put", "key: 'foreign'")
        });
        let writes = [
            "KV/Put key: 'own'",
            "KV/Put key: 'foreign'",
            "KV/Put key: 'written'",
            "KV/Range key: 'written'",
        ];
        assert_eq!(errors(cluster, at, USER, &writes), ["", DENIED, "", DENIED]);

        let (user, role) = (format!("user-{round}"), format!("role-{round}"));
        let mut changes = vec![format!("Auth/RoleAdd name: '{role}'")];
        // Add many permissions that share a start key. etcd orders them with Go's sort, which is unstable for thirteen
        // or more elements, and Mainstay must produce the same order.
        changes.extend((0..16).map(|n| {
            let range = format!("key: 'k{}' range_end: 'l{}'", 7 * n % 4, 5 * n % 7);
            format!("Auth/RoleGrantPermission name: '{role}' perm {{ permType: READWRITE {range} }}")
        }));
        changes.extend([
            format!("Auth/RoleRevokePermission role: '{role}' key: 'k0' range_end: 'l0'"),
            format!("Auth/UserAdd name: '{user}' password: 'secret'"),
            format!("Auth/UserGrantRole user: '{user}' role: '{role}'"),
            format!("Auth/UserGrantRole user: '{user}' role: 'own'"),
            format!("Auth/UserChangePassword name: '{user}' password: 'changed'"),
        ]);
        if let Some(last) = round.checked_sub(1) {
            changes.push(format!("Auth/RoleDelete role: 'role-{last}'"));
            changes.push(format!("Auth/UserDelete name: 'user-{last}'"));
        }
        let changes: Vec<&str> = changes.iter().map(String::as_str).collect();
        for (change, error) in changes.iter().zip(errors(cluster, at, ROOT, &changes)) {
            assert_eq!(
                error, "",
                "{change} through member {at} of {:?}",
                cluster.programs
            );
        }
        self.rounds += 1;
    }

    /// Lets a lease expire. The leader revokes it on behalf of no user, which must work even though writing the
    /// attached key requires a permission.
    fn expire_lease(&self, at: usize) {
        let text = self.cluster.ctl(at, &["lease", "grant", "2"]);
        let lease = text.split(' ').nth(1).expect("an ID");
        self.cluster
            .ctl(at, &["put", "foreign", "leased", "--lease", lease]);
        eventually("the lease expires", || {
            let (done, text) = self.cluster.try_ctl(at, &["get", "foreign"], "");
            (done && text.is_empty()).then_some(())
        });
    }

    /// Compares the stores of all members, and their answers to all kinds of clients.
    fn compare_members(&self) {
        assert_eq!(self.cluster.agree(&self.cluster.all()), 3);
        for at in self.cluster.all() {
            self.check_refusals(at);
            self.share_token(at);
        }
        let last_user = format!("--user=user-{}:changed", self.rounds - 1);
        self.compare_answers(&[ROOT.to_owned()]);
        self.compare_answers(&[USER.to_owned()]);
        self.compare_answers(&[last_user]);
        // The default client certificate has no common name, so this client is anonymous.
        self.compare_answers(&[NO_USER.to_owned()]);
        let mut certified = self.keys.client("ca", "certified");
        certified.push(NO_USER.to_owned());
        self.compare_answers(&certified);
    }

    /// A member refuses clients without a user, and users without permission. Health checks need no user.
    fn check_refusals(&self, at: usize) {
        let requests = [
            "KV/Range key: 'own'",
            "KV/Put key: 'own'",
            "KV/Range key: 'own' serializable: true",
            "Cluster/MemberList",
            "Lease/LeaseLeases",
            "Maintenance/Snapshot",
        ];
        // Use plain HTTP, because etcd treats a certificate without a common name as a user with an empty name.
        let plain = self.cluster.members[at].endpoint();
        let answers = self.cluster.harness.ask(&plain, &requests.map(question));
        for (request, answer) in requests.iter().zip(answers) {
            // Compare only the end of the message, because in one case etcd 3.5 uses the prefix "auth:" instead of
            // "etcdserver:".
            let is_refused = answer.message.ends_with(": user name is empty");
            assert!(is_refused, "{request} through member {at}: {answer:?}");
        }
        let reads = ["KV/Range key: 'own'", "KV/Range key: 'foreign'"];
        assert_eq!(
            errors(&self.cluster, at, USER, &reads),
            ["", DENIED],
            "member {at}"
        );
        assert!(self.cluster.members[at].healthy(), "member {at}");
    }

    /// Logs in at one member and uses the token at all of them.
    fn share_token(&self, issuer: usize) {
        let login = "name: 'user' password: 'user-secret'";
        let answer = self.cluster.ask(issuer, "etcdserverpb.Auth/Authenticate", login);
        let answer = answer.expect("the password is right");
        let token = answer["token"].as_str().expect("a token");
        let flags = [NO_USER.to_owned(), format!("--header=token={token}")];
        for at in self.cluster.all() {
            // Retry, because a member rejects the token until it has applied the log entry for the login.
            eventually("the token is accepted", || {
                let answer = self
                    .cluster
                    .ask_as(at, &flags, &[question("KV/Range key: 'own'")])
                    .remove(0);
                (answer.code == "OK").then_some(())
            });
        }
    }

    /// Checks that all members respond alike to a client with these flags. For KV requests we only compare the errors,
    /// because the requests themselves change the keys.
    fn compare_answers(&self, client: &[String]) {
        let on_ranges = RANGES.iter().flat_map(|range| {
            let key = range.split(" range_end").next().unwrap_or(range);
            let request =
                move |request: &&str| question(&request.replace("RANGE", range).replace("KEY", key));
            RANGE_REQUESTS.iter().map(request)
        });
        let others = OTHER_REQUESTS.iter().copied().map(question);
        let questions: Vec<Question> = on_ranges.chain(others).collect();
        let answers = |at: usize| -> Vec<Answer> {
            let mut answers = self.cluster.ask_as(at, client, &questions);
            for (answer, question) in answers.iter_mut().zip(&questions) {
                if question.method.contains(".Auth/") {
                    answer
                        .answers
                        .iter_mut()
                        .for_each(|answer| without(answer, &["header"]));
                } else {
                    answer.answers.clear();
                }
            }
            answers
        };
        let expected = answers(0);
        for at in [1, 2] {
            for ((question, found), expected) in questions.iter().zip(answers(at)).zip(&expected) {
                let programs = &self.cluster.programs;
                assert_eq!(
                    found, *expected,
                    "{client:?} {question:?}: members {at} and 0 of {programs:?}"
                );
            }
        }
        let allowed = expected.iter().filter(|answer| answer.code == "OK").count();
        let is_root = client == [ROOT];
        assert!(
            allowed > 0 && is_root == (allowed == questions.len()),
            "{client:?}: {expected:?}"
        );
    }

    /// Stops all members and compares the users, the roles and the auth revision in their data files.
    fn compare_files(mut self, harness: &Harness) {
        for at in self.cluster.all() {
            self.cluster.stop(at, Stop::Term);
            self.cluster.members[at].check_file(harness);
        }
        for bucket in ["auth", "authUsers", "authRoles"] {
            let stored = |at: usize| rows(harness, &self.cluster.members[at].db(), bucket);
            let expected = stored(0);
            assert!(!expected.is_empty(), "{bucket}");
            for at in [1, 2] {
                assert_eq!(
                    stored(at),
                    expected,
                    "{bucket} of members {at} and 0 of {:?}",
                    self.cluster.programs
                );
            }
        }
    }
}

/// Tests a cluster in which one of members 0 and 2 runs etcd and the other runs Mainstay. Each of the two takes a turn
/// at leading, restarting, installing a snapshot, and starting on the other's data directory.
fn check(harness: &Harness, programs: [Program; 3], signs_tokens: bool) {
    let mut secured = SecuredCluster::start(harness, programs, signs_tokens);
    for at in 0..3 {
        secured.change_users(at);
    }
    for at in [0, 2] {
        secured.cluster.make_leader(at);
        secured.change_users(at);
        secured.expire_lease(at);
        secured.cluster.restart(at, Stop::Kill);
        secured.change_users(1);
        // Make member 2 the leader while member 0 is down, and vice versa, so that each sends only one snapshot. etcd
        // keeps its raft log for 30 s after sending a snapshot, so a second lagging member would get entries instead of
        // a snapshot.
        secured.cluster.make_leader(2 - at);
        secured.cluster.stop(at, Stop::Kill);
        secured.change_users(1);
        secured.cluster.spawn(at, &[]);
        secured.cluster.wait(at);
        eventually("the member installs a snapshot", || {
            let log = secured.cluster.server(at).log();
            log.contains("\"applied snapshot\"").then_some(())
        });
        secured.compare_members();
    }
    // Swap the programs of members 0 and 2, then swap them back in reverse order so that both programs are always
    // present. A cluster of only etcd 3.8 would move to version 3.8, which Mainstay refuses.
    for order in [[0, 2], [2, 0]] {
        for at in order {
            secured.cluster.stop(at, Stop::Term);
            let is_first = secured.cluster.programs[at] == programs[0];
            secured.cluster.programs[at] = programs[if is_first { 2 } else { 0 }];
            secured.cluster.spawn(at, &[]);
            secured.cluster.wait(at);
            secured.change_users(at);
        }
        secured.compare_members();
    }
    for (one, other) in [(0, 2), (2, 0)] {
        secured.cluster.ctl(one, &["auth", "disable"]);
        secured
            .cluster
            .ctl_until_success(other, &[NO_USER, "put", "foreign", "without a user"]);
        secured.cluster.ctl(other, &["auth", "enable"]);
    }
    secured.change_users(1);
    secured.compare_members();
    secured.compare_files(harness);
}

/// Covers etcd issue 14571, in which a member lost all its permission data when it installed a snapshot.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn members_of_etcd_and_mainstay_enforce_the_same_permissions() {
    let harness = Harness::find();
    for &(etcd, ours) in harness.pairs() {
        check(&harness, [etcd, etcd, ours], false);
        if harness.is_long {
            check(&harness, [etcd, etcd, ours], true);
            check(&harness, [ours, ours, etcd], false);
            check(&harness, [ours, ours, etcd], true);
        }
    }
}
