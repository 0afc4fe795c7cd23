//! A learner joins a large cluster under constant load. It must catch up from a snapshot and be promoted. Neither the
//! sender nor the receiver may hold the snapshot in memory.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use conformance::cluster::Cluster;
use conformance::{Harness, Member, Program, Server, Stop, eventually};

const ADD: &str = "etcdserverpb.Cluster/MemberAdd";
const PROMOTE: &str = "etcdserverpb.Cluster/MemberPromote";
const STATUS: &str = "etcdserverpb.Maintenance/Status";
const HASH: &str = "etcdserverpb.Maintenance/HashKV";
const QUOTA: &str = "--quota-backend-bytes=8589934592";
const MAINSTAY: Program = Program::Mainstay("3.7");

/// How much the anonymous memory of the sender and of the receiver may grow, in kB.
const GROWTH_KILOBYTES_MAX: u64 = 64 << 10;

/// Samples a server's anonymous memory until `is_over` returns true, and returns the highest value in kB.
fn peak_memory(server: &Server, is_over: impl Fn() -> bool) -> u64 {
    let mut peak_memory = 0;
    while !is_over() {
        peak_memory = peak_memory.max(server.anonymous_kilobytes());
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    peak_memory
}

/// Ends the measurement, even if the test fails.
struct EndMeasurement<'a>(&'a AtomicBool);

impl Drop for EndMeasurement<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Fills a cluster with values of 1 KiB, and lets a learner join it under load.
fn join(harness: &Harness, writes: u32) {
    let mut cluster = Cluster::start(harness, "catch-up", &[MAINSTAY; 3], &[QUOTA]);
    let endpoints: Vec<String> = cluster.members.iter().map(Member::endpoint).collect();
    let endpoints = endpoints.join(",");
    fill(harness, &mut cluster, &endpoints, writes);
    cluster.make_leader(0);
    let load = harness.start_tool(&["overwrite", "-endpoint", &endpoints, "-clients=64"]);
    // Let memory use level off before measuring it, because the in-memory raft log and the buffers for client requests
    // take a while to fill.
    wait_for_revisions(&cluster, 7_000);

    let member = Member::new("catch-up-learner");
    let added = format!("peerURLs: '{}' isLearner: true", member.peer());
    let added = eventually("the learner is added", || cluster.ask(0, ADD, &added));
    let id = added["member"]["ID"].as_str().expect("an ID").to_owned();
    let flags = [
        "--name=learner".to_owned(),
        format!("{},learner={}", cluster.initial(&cluster.all()), member.peer()),
        "--initial-cluster-state=existing".to_owned(),
        QUOTA.to_owned(),
    ];
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let is_over = AtomicBool::new(false);
    let (sender, began) = (cluster.servers[0].as_ref().expect("it runs"), Instant::now());
    let before = sender.anonymous_kilobytes();
    let (learner, at_start, received, sent) = std::thread::scope(|scope| {
        let end = EndMeasurement(&is_over);
        let sent = scope.spawn(|| peak_memory(sender, || is_over.load(Ordering::SeqCst)));
        let learner = member.spawn(harness, MAINSTAY, &flags);
        let at_start = eventually("the learner listens for peers", || {
            let log = learner.log();
            log.contains("serving peer traffic")
                .then(|| learner.anonymous_kilobytes())
        });
        let received = peak_memory(&learner, || learner.log().contains("\"applying snapshot\""));
        eprintln!("catch-up: received after {:.1?}", began.elapsed());
        eventually("the learner is promoted", || {
            cluster.ask(0, PROMOTE, &format!("ID: {id}"))
        });
        // A learner can be promoted as soon as its raft log is up to date, even while it is still installing the
        // snapshot and applying the later entries. Wait until it has finished that too.
        eventually("the new voter is healthy", || member.healthy().then_some(()));
        drop(end);
        (
            learner,
            at_start,
            received,
            sent.join().expect("the memory was measured"),
        )
    });
    eprintln!(
        "catch-up: a healthy voter after {:.1?}; sender {before} kB, at most {sent} kB; receiver {at_start} kB, at most {received} kB \
         until it applies",
        began.elapsed()
    );
    load.end();
    let snapshots = learner.log().matches("\"applied snapshot\"").count();
    eprintln!("catch-up: {snapshots} snapshot(s)");
    check_same_keys(harness, &cluster, &member);
    learner.stop(Stop::Term);
    member.check_file(harness);
    for at in 0..3 {
        cluster.stop(at, Stop::Term);
    }
    assert!(
        sent.saturating_sub(before) < GROWTH_KILOBYTES_MAX,
        "the sender needed too much memory"
    );
    assert!(
        received.saturating_sub(at_start) < GROWTH_KILOBYTES_MAX,
        "the receiver needed too much memory"
    );
}

/// Fills the store quickly, using large batches. Those batches would distort the memory measurement, so we then push
/// them out of the raft log with small writes, and restart all members.
fn fill(harness: &Harness, cluster: &mut Cluster<'_>, endpoints: &str, writes: u32) {
    let began = Instant::now();
    let write = |args: &[&str]| harness.tool(&[&["overwrite", "-endpoint", endpoints], args].concat());
    write(&["-clients=16", "-batch=100", &format!("-writes={writes}")]);
    write(&["-writes=7000"]);
    for at in 0..3 {
        cluster.stop(at, Stop::Term);
        cluster.spawn(at, &[]);
        cluster.wait(at);
    }
    let size = cluster.ask(0, STATUS, "").expect("a status")["dbSize"].clone();
    eprintln!("catch-up: filled, dbSize {size}, in {:.1?}", began.elapsed());
}

/// Waits until the load has created this many revisions.
fn wait_for_revisions(cluster: &Cluster<'_>, by: i64) {
    let revision = || {
        let status = cluster.ask(0, STATUS, "")?;
        status["header"]["revision"].as_str()?.parse::<i64>().ok()
    };
    let start = eventually("a revision", revision);
    eventually("the load makes progress", || {
        (revision()? >= start + by).then_some(())
    });
}

/// The new voter must have the same keys as the other members.
fn check_same_keys(harness: &Harness, cluster: &Cluster<'_>, member: &Member) {
    eventually("all members have the same keys", || {
        let hash = cluster.ask(0, HASH, "")?;
        let own = harness.ask_one(&member.endpoint(), HASH, "");
        (own["hash"] == hash["hash"] && own["header"]["revision"] == hash["header"]["revision"]).then_some(())
    });
    assert_eq!(cluster.agree(&cluster.all()), 4);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_learner_catches_up_without_holding_the_snapshot_in_memory() {
    let harness = Harness::find();
    join(&harness, if harness.is_long { 1_000_000 } else { 60_000 });
}
