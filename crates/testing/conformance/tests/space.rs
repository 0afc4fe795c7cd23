//! Tests how a three-member cluster recovers after its store has reached the quota.

use conformance::cluster::Cluster;
use conformance::{Harness, Program, eventually};

/// This test doesn't check that writes resume within 30 s. `crates/core/member/tests/retention.rs` does that, using a
/// simulated clock.
#[test]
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
