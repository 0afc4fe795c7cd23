//! A full store, with three members.

use conformance::cluster::Cluster;
use conformance::{Harness, Program, eventually};

/// The time limit of 30 s is checked in virtual time, in `crates/core/member/tests/retention.rs`.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_full_store_accepts_writes_again_after_a_compaction_alone() {
    let harness = Harness::find();
    let flags = ["--quota-backend-bytes=2000000"];
    let cluster = Cluster::start(&harness, "space", &[Program::Mainstay("3.7"); 3], &flags);
    let value = "x".repeat(200_000);
    for at in cluster.all() {
        eventually("the store is full", || {
            let (_, text) = cluster.try_ctl(at, &["put", "a"], &value);
            text.contains("database space exceeded").then_some(())
        });
    }
    assert!(
        cluster
            .ctl_until_success(0, &["alarm", "list"])
            .contains("NOSPACE")
    );
    let revision = eventually("a status", || cluster.status(0))["header"]["revision"].to_string();
    cluster.ctl(0, &["compaction", &revision]);
    for at in cluster.all() {
        cluster.put(at, "b");
    }
    assert_eq!(cluster.ctl_until_success(0, &["alarm", "list"]), "");
    cluster.end();
}
