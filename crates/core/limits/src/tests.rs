//! Runs writes against a real store.

use std::path::Path;

use api::clock::Instant;
use api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest};
use bytes::Bytes;
use mvcc::{Store, ViewSource};
use types::LeaseId;

use super::*;

struct Member {
    store: Store,
    views: ViewSource,
    limits: Limits,
}

impl Member {
    fn new(file: &str) -> Member {
        let db = bbolt::Db::open(
            &disk::mem::MemDisk::new().shared(),
            Path::new("/db"),
            Default::default(),
        );
        let (store, views) = Store::open(db.unwrap(), Default::default()).unwrap();
        let limits = Limits::default();
        limits.set_rules(Rules::parse(file.as_bytes()).unwrap());
        Member { store, views, limits }
    }

    fn admit(&self, write: Write<'_>) -> Result<Charge, String> {
        let client = Client {
            user: &Bytes::from("alice"),
            address: Some([10, 0, 0, 1].into()),
            may_write: &|key| !key.ends_with(b"forbidden"),
            may_read: &|key| !key.ends_with(b"secret"),
        };
        (self.limits.admit(write, &client, &self.views, Instant::default()))
            .map_err(|status| status.message.to_string())
    }

    /// Applies a put that has come through another member. `bytes` includes the key.
    fn apply(&mut self, key: &str, bytes: usize) {
        self.store
            .begin()
            .put(key.as_bytes(), &put(key, bytes).value, LeaseId::NONE);
        self.store.publish();
    }

    fn put(&mut self, key: &str, bytes: usize) -> bool {
        let admitted = self.admit(Write::Put(&put(key, bytes)));
        admitted.map(|_charge| self.apply(key, bytes)).is_ok()
    }

    fn delete(&mut self, key: &str) {
        self.store.begin().delete_range(key.as_bytes(), b"");
        self.store.publish();
    }

    fn report(&self) -> Vec<Row> {
        self.limits.report(&self.views.load(), Instant::default()).0
    }
}

fn put(key: &str, bytes: usize) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        value: vec![0; bytes - key.len()].into(),
        ..PutRequest::default()
    }
}

/// A transaction as Kubernetes sends it, except that `compared` may be another key.
fn put_if(compared: &str, revision: i64, put: PutRequest) -> TxnRequest {
    TxnRequest {
        compare: vec![Compare {
            key: compared.to_owned().into(),
            target: CompareTarget::Mod as i32,
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Compare::default()
        }],
        success: vec![RequestOp {
            request: Some(Request::RequestPut(put)),
        }],
        failure: Vec::new(),
    }
}

#[test]
fn a_mistake_in_the_file_is_reported_with_its_line() {
    for (line, problem) in [
        ("/b/", "needs a limit"),
        ("/b/ warn", "needs a limit"),
        ("/b/ bytes=1TB", "needs a size"),
        ("/b/ keys=-1", "whole number"),
        ("/b/ keys=1 keys=2", "each of them once"),
        ("/b/: 5", "only bytes="),
        ("/b/* keys=1", "needs no *"),
        ("/*/*/ keys=1", "one *"),
        ("\"/b/\" keys=1", "no quotes"),
        (r"/b\x2/ keys=1", "two hexadecimal digits"),
        (r"/\x61/ keys=2", "same prefix"),
    ] {
        let error = Rules::parse(format!("/a/ keys=1 # comment\r\n\n{line}").as_bytes())
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with("line 3: ") && error.contains(problem),
            "{line}: {error}"
        );
    }
    let summary = |file: &str| Rules::parse(file.as_bytes()).unwrap().summary();
    assert_eq!(
        summary("/a keys=1\n/b bytes=1KiB"),
        summary("#\n/b bytes=1024\n/a keys=1\n")
    );
    assert_ne!(summary("/a keys=1"), summary("/a keys=1 warn"));
    // Members of earlier releases report this digest.
    assert_eq!(
        summary("/a keys=1\n/t/*/x/ bytes=1KiB warn"),
        "2 with the digest 59256ba7"
    );
}

#[test]
fn all_limits_of_a_key_apply_but_a_tenants_own_line_overrides_the_pattern() {
    let file = "/t/ keys=9\n/t/*/ keys=9\n/t/*/tmp/ keys=9\n/t/b/ keys=9\n/t/b/x keys=9\n/*/b/ keys=9\n/u keys=9\n/w/*/ keys=9";
    let rules = Rules::parse(file.as_bytes()).unwrap();
    for (key, expected) in [
        ("/s", ""),
        ("/t/a", "/t/=/t/"),
        ("/t/a/tmp/1", "/t/*/tmp/=/t/a/tmp/ /t/*/=/t/a/ /t/=/t/"),
        ("/t/b/y", "/t/b/=/t/b/ /t/=/t/"),
        ("/t/c/", "/t/*/=/t/c/ /t/=/t/"),
        ("/v/b/1", "/*/b/=/v/b/"),
        ("/w/b/1", "/w/*/=/w/b/ /*/b/=/w/b/"),
    ] {
        let found = rules.matching(key.as_bytes()).into_iter();
        let found = found.map(|(at, prefix)| format!("{}={}", rules.sorted[at].text, prefix.escape_ascii()));
        assert_eq!(Vec::from_iter(found).join(" "), expected, "{key}");
    }
}

#[test]
fn each_tenant_fills_its_own_limit_exactly() {
    let mut member = Member::new("/t/*/ keys=100 bytes=100kB");
    let mut fill = |tenant: &str, bytes| {
        (0..200)
            .filter(|n| member.put(&format!("/t/{tenant}/{n}"), bytes))
            .count()
    };
    assert_eq!([fill("small", 20), fill("large", 2500)], [100, 40]);
    assert!(member.put("/t/small/0", 5000) && member.put("/t/large/0", 20) && member.put("/u", 200_000));
    assert!(!member.put("/t/small/new", 20));
    member.delete("/t/small/1");
    assert!(member.put("/t/small/new", 20));
    let error = member.admit(Write::Put(&put("/t/large/new", 9000))).unwrap_err();
    assert!(
        error.contains("the prefix /t/large/ over its limit of 97.7 KiB"),
        "{error}"
    );
    let rows = member.report();
    let row = |at: usize| {
        (
            &rows[at].prefix[..],
            rows[at].keys,
            rows[at].refusals,
            &rows[at].refused_client[..],
        )
    };
    assert_eq!(
        [row(0), row(1)],
        [
            ("/t/small/", 100, 101, "alice at 10.0.0.1"),
            ("/t/large/", 40, 161, "alice at 10.0.0.1")
        ]
    );
}

#[test]
fn writes_in_flight_and_through_other_members_count() {
    let mut member = Member::new("/a/ keys=100");
    assert!(member.put("/a/first", 20));
    (0..59).for_each(|n| member.apply(&format!("/a/other{n}"), 20));
    let admit = |n| member.admit(Write::Put(&put(&format!("/a/{n}"), 20))).ok();
    let mut charges = Vec::from_iter((0..100).filter_map(admit));
    assert_eq!(charges.len(), 40);
    charges.pop();
    assert!(admit(100).is_some());
}

#[test]
fn a_full_prefix_accepts_small_updates_but_not_without_end() {
    for (limit, expected) in [("100kB", 20), ("1KiB", 20)] {
        let mut member = Member::new(&format!("/a/ bytes={limit}"));
        member.apply("/a/1", 100_000);
        assert!(!member.put("/a/1", 102_000) && !member.put("/a/2", 10));
        assert_eq!(
            (1..100).filter(|n| member.put("/a/1", 100_000 + 500 * n)).count(),
            expected
        );
        // Neither a change of another line nor many new accounts renew the allowance.
        member
            .limits
            .set_rules(Rules::parse(format!("/a/ bytes={limit}\n/*/t/ keys=0").as_bytes()).unwrap());
        (0..20).for_each(|n| assert!(!member.put(&format!("/{n}{}/t/", "x".repeat(1 << 20)), 2 << 20)));
        assert!(!member.put("/a/1", 110_500) && member.put("/a/1", 50_000));
    }
}

#[test]
fn a_refusal_reveals_nothing_about_a_key_that_the_client_may_not_read() {
    let mut member = Member::new("/a/ bytes=20");
    member.apply("/a/secret", 20);
    let admit = |revision| {
        member
            .admit(Write::Txn(&put_if("/a/secret", revision, put("/a/secret", 9000))))
            .is_ok()
    };
    assert_eq!([admit(1), admit(2)], [false; 2]);
}

#[test]
fn rewrites_in_flight_and_alternative_branches_take_no_extra_room() {
    let mut member = Member::new("/a/ keys=10");
    (0..9).for_each(|n| assert!(member.put(&format!("/a/{}", n / 2), 20)));
    let rewrites = Vec::from_iter((0..50).map(|_| member.admit(Write::Put(&put("/a/0", 20)))));
    assert!(rewrites.iter().all(Result::is_ok));
    (5..9).for_each(|n| assert!(member.put(&format!("/a/{n}"), 20)));
    let mut either = put_if("secret", 0, put("/a/x", 20));
    either.failure = put_if("", 0, put("/a/y", 20)).success;
    assert!(member.admit(Write::Txn(&either)).is_ok());
}

#[test]
fn a_transaction_is_charged_for_whatever_it_may_add() {
    let mut member = Member::new("/a/ keys=1 bytes=10kB");
    member.apply("/a/old", 20);
    // Each row has the compared key, its revision, the written key, its size, and whether that is accepted.
    for (compared, revision, key, bytes, expected) in [
        ("/a/new", 0, "/a/new", 20, false),
        ("/a/old", 0, "/a/old", 9000, true),
        ("/a/old", 2, "/a/old", 9000, true),
        ("/a/old", 2, "/a/old", 90_000, false),
        // These revisions will never come back.
        ("/a/old", 1, "/a/old", 90_000, true),
        ("/a/gone", 1, "/a/gone", 90_000, true),
        // Another write could bring these about first.
        ("flag", 3, "/a/new", 20, false),
        ("/a/old", 3, "/a/old", 90_000, false),
        ("/a/late", 3, "/a/late", 90_000, false),
        ("/a/late", 3, "/a/late", 9000, true),
    ] {
        let admitted = member.admit(Write::Txn(&put_if(compared, revision, put(key, bytes))));
        assert_eq!(
            admitted.is_ok(),
            expected,
            "{compared} at {revision}, {bytes} bytes"
        );
    }
}

#[test]
fn a_warning_or_a_write_without_permission_is_not_refused() {
    let mut member = Member::new("/a/ keys=0 warn\n/b/ keys=0\n/c/*/ keys=1");
    assert!(member.put("/a/1", 9) && member.admit(Write::Put(&put("/b/forbidden", 20))).is_ok());
    let rows = Vec::from_iter(
        member
            .report()
            .into_iter()
            .map(|row| (row.prefix, row.mode, row.refusals)),
    );
    let expected = [
        ("/a/", Mode::Warn, 1),
        ("/b/", Mode::Enforce, 0),
        ("/c/*/", Mode::Enforce, 0),
    ];
    assert_eq!(
        rows,
        expected.map(|(prefix, mode, refusals)| (prefix.to_owned(), mode, refusals))
    );
}

const QUOTA: u64 = 10_000_000;

/// Tells the guard about a store with this much history, and returns the percentage of the quota that is needed.
fn measure(member: &Member, history_bytes: u64) -> u64 {
    let needed = member.store.reader().size(b"").stored_bytes();
    member.limits.set_fullness(Some(Fullness {
        quota: QUOTA,
        used: needed + history_bytes,
        needed,
    }));
    needed * 100 / QUOTA
}

#[test]
fn no_number_of_resources_fills_the_store() {
    for (resources, stops_at) in [(1, 85), (3, 85), (19, 90)] {
        let mut member = Member::new("");
        let key = |n| format!("/registry/x.io/kind{}/ns/{n}", n % resources);
        for n in 0..1500 {
            measure(&member, 0);
            member.put(&key(n), 10_000);
        }
        assert_eq!(measure(&member, 0), stops_at);
        assert_eq!(member.report().len(), resources);
        let error = member.admit(Write::Put(&put(&key(0), 12_000))).unwrap_err();
        assert!(error.contains("no more kind0.x.io can be enlarged"), "{error}");
        assert!(member.put(&key(0), 10_300) && member.put("/registry/pods/ns/new", 9000));
        (0..30).for_each(|n| member.delete(&key(n)));
        measure(&member, 0);
        assert!(member.put(&key(0), 10_000));
    }
}

#[test]
fn no_number_of_small_updates_fills_the_store() {
    let mut member = Member::new("");
    for bytes in (8000..11_000).step_by(500) {
        for n in 0..1000 {
            measure(&member, 0);
            member.put(&format!("/registry/secrets/ns/{n}"), bytes);
        }
    }
    assert_eq!(measure(&member, 0), 90);
}

#[test]
fn resources_have_the_names_that_kubectl_knows() {
    for (key, name) in [
        ("/registry/minions/a", "nodes"),
        ("/registry/controllers/ns/a", "replicationcontrollers"),
        ("/registry/services/specs/ns/a", "services"),
        ("/registry/services/endpoints/ns/a", "endpoints"),
    ] {
        assert_eq!(crate::kubernetes::name(key.as_bytes()).unwrap(), name);
    }
}

#[test]
fn only_the_leases_of_nodes_are_exempt() {
    let mut member = Member::new("");
    (0..90).for_each(|n| member.apply(&format!("/registry/leases/ns/{n}"), 100_000));
    measure(&member, 0);
    assert!(!member.put("/registry/leases/ns/new", 500));
    assert!(member.put("/registry/leases/kube-node-lease/new", 500));
}

#[test]
fn a_burst_of_large_writes_leaves_room_for_small_ones() {
    let member = Member::new("");
    measure(&member, QUOTA / 100 * 90);
    let admit = |bytes| member.admit(Write::Put(&put("a", bytes))).ok();
    let charges = Vec::from_iter((0..100).map_while(|_| admit(99_000)));
    assert_eq!(charges.len(), 8);
    assert_eq!(Vec::from_iter((0..20).map_while(|_| admit(1000))).len(), 20);
}
