//! etcd accepts some requests that most protobuf decoders refuse, namely deeply nested transactions and fields with the
//! wrong wire type. Once they are in the raft log of a mixed cluster, Mainstay must apply them too, including after a
//! restart.

use conformance::cluster::Cluster;
use conformance::{Harness, Program, Question, Stop};

const TXN: &str = "etcdserverpb.KV/Txn";
const PUT: &str = "etcdserverpb.KV/Put";
const RANGE: &str = "etcdserverpb.KV/Range";

/// Builds a transaction that puts a key and contains `depth` levels of nested transactions. The nesting goes in the
/// failure branch, which doesn't run, because clients couldn't decode a deeply nested response.
fn nested(depth: usize, key: &str) -> String {
    let put = format!("success {{ request_put {{ key: '{key}' value: 'v' }} }}");
    let open = "failure { request_txn { ".repeat(depth);
    let close = "} } ".repeat(depth);
    format!("{put} {open} {put} {close}")
}

/// A hand-encoded put of the key `w` with wrong protobuf wire types: `lease` is encoded as a string and `prev_kv` as a
/// group.
const WRONG_WIRE: &str = "hex:0a01771201761a036162632324";

fn check(harness: &Harness, line: &'static str) {
    let (etcd, ours) = (Program::Etcd(line), Program::Mainstay(line));
    let mut cluster = Cluster::start(harness, &format!("nesting-{line}"), &[etcd, ours, etcd], &[]);
    for leader in [0, 1] {
        cluster.make_leader(leader);
        for depth in [10, 48, 60, 127] {
            let key = format!("{leader}-{depth}");
            let done = cluster.ask(0, TXN, &nested(depth, &key));
            assert!(done.is_some(), "{line} {key}");
            let found = cluster.ask(1, RANGE, &format!("key: '{key}'")).expect("a range");
            assert_eq!(found["count"], "1", "{line} {key}");
        }
        // Nest deeper than the limit on operations per transaction allows.
        let question = Question::new(TXN, &nested(129, "no"));
        let refused = harness.ask(&cluster.members[0].endpoint(), &[question]).remove(0);
        assert_eq!(refused.message, "etcdserver: too many operations in txn request");
        // etcd 3.5 and 3.6 refuse this request before they propose it.
        let question = Question::new(PUT, WRONG_WIRE);
        let answer = harness.ask(&cluster.members[0].endpoint(), &[question]).remove(0);
        let expected = if line == "3.7" { "OK" } else { "Internal" };
        assert_eq!(answer.code, expected, "{line}: {answer:?}");
        assert_eq!(cluster.agree(&[0, 1, 2]), 3);
    }
    // Mainstay reads all of these entries from its WAL.
    cluster.restart(1, Stop::Kill);
    cluster.put(1, "after");
    assert_eq!(cluster.agree(&[0, 1, 2]), 3);
    cluster.end();
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn entries_that_only_etcd_decodes_are_applied() {
    let harness = Harness::find();
    let lines: &[&'static str] = if harness.is_long {
        &["3.7", "3.6", "3.5"]
    } else {
        &["3.7"]
    };
    for line in lines {
        check(&harness, line);
    }
}
