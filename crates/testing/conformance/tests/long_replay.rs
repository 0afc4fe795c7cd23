//! Measures `mainstay recover` on a long log archive, which a real member writes first. `MAINSTAY_REPLAY_ENTRIES` sets
//! the length, and `verify --release` asks for five million entries.

use std::io::Write;
use std::process::Command;

use conformance::cluster::Cluster;
use conformance::{Harness, Member, Stop};
use serde_json::Value;

use crate::backup::{ONCE, OURS, json, tool};
use crate::log_archive::wait_for_archive;

/// The history is compacted after each round of writes.
const ROUNDS: u64 = 10;
const WRITES_PER_KEY: u64 = 50;
const VALUE_BYTES: u64 = 256;

#[test]
#[ignore = "needs the interop tool and GNU time: run `cargo xtask interop`"]
fn recover_replays_every_entry() {
    let entries: u64 =
        std::env::var("MAINSTAY_REPLAY_ENTRIES").map_or(10_000, |text| text.parse().expect("a number"));
    let (keys, writes) = (entries / WRITES_PER_KEY, entries.div_ceil(ROUNDS));
    let (harness, storage) = (Harness::find(), Member::new("replay-target"));
    let target = format!("--backup-target=file://{}", storage.dir.display());
    let flags = [&target, ONCE, "--backup-log-interval=1s", "--unsafe-no-fsync"];
    let mut cluster = Cluster::start(&harness, "replay", &[OURS], &flags);
    wait_for_archive(&cluster);
    let endpoint = cluster.endpoint(0);
    let load =
        format!("overwrite -endpoint={endpoint} -keys={keys} -size={VALUE_BYTES} -writes={writes} -compact");
    for _ in 0..ROUNDS {
        harness.tool(&Vec::from_iter(load.split(' ')));
        // Uploads have a low priority. If they fell too far behind, the member would start over with a new backup.
        wait_for_archive(&cluster);
    }
    let original = read_all(&harness, &cluster.members[0]);
    cluster.stop(0, Stop::Kill);

    // The only backup is that of the empty store, so every write has to come from the log archive.
    let list = json(&tool(
        &harness,
        &storage,
        &format!("backup list {target} -w json"),
        0,
    ));
    let backups = list
        .as_array()
        .expect("a list")
        .iter()
        .filter(|row| row["id"].is_string());
    assert_eq!(Vec::from_iter(backups.map(|row| &row["revision"])), [1], "{list}");

    let copy = Member::new("replay-copy");
    let cluster_id = original["header"]["cluster_id"].as_u64().expect("an ID");
    let cost = recover(&harness, &copy, &target, cluster_id);
    let _server = copy.start(&harness, OURS, &[]);
    let restored = read_all(&harness, &copy);
    assert!(restored["kvs"] == original["kvs"], "the keys differ");
    // A key's version counts its writes, including those that were overwritten later.
    let pairs = restored["kvs"].as_array().expect("keys");
    let replayed: u64 = pairs.iter().filter_map(|pair| pair["version"].as_u64()).sum();
    assert_eq!(replayed, ROUNDS * writes);

    if std::env::var_os("MAINSTAY_REPLAY_ENTRIES").is_some() {
        // The test runner would hide the output of `println!`.
        writeln!(
            std::io::stdout(),
            "\nresult: {replayed} entries restored in {cost}"
        )
        .expect("an output");
    }
}

fn read_all(harness: &Harness, member: &Member) -> Value {
    json(&member.ctl(
        harness,
        &["get", "", "--prefix", "--command-timeout=60s", "-w", "json"],
    ))
}

/// Creates the member's data directory from the target, and describes the time and the memory that it took.
fn recover(harness: &Harness, member: &Member, target: &str, cluster_id: u64) -> String {
    let report = member.dir.join("cost.json");
    let output = Command::new("time")
        .args(["--format", r#"{"seconds": %e, "kibibytes": %M}"#, "--output"])
        .args([&report, &harness.mainstay])
        .args([
            "recover",
            target,
            "--as=copy",
            "--gone=m0",
            &format!("--confirm={cluster_id:x}"),
            "--",
        ])
        .arg(format!("--data-dir={}", member.data().display()))
        .arg(format!("--initial-advertise-peer-urls={}", member.peer()))
        .output()
        .expect("GNU time runs");
    assert!(output.status.success(), "{output:?}");
    let cost = json(&std::fs::read_to_string(report).expect("a report"));
    let mebibytes = cost["kibibytes"].as_u64().expect("a size").div_ceil(1024);
    format!("{} s, with a peak of {mebibytes} MiB of memory", cost["seconds"])
}
