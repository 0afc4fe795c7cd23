//! The `snapshot restore` command: its flags, and the lines that etcdutl logs. [`recovery::restore`] does the work.

use std::path::Path;

use recovery::restore::{Event, Options, Plan};
use serde_json::json;

use crate::flags::{Command, Kind, Parsed, command, flag, switch, text_flag};
use crate::progress::Progress;
use crate::{Failure, log};

pub(crate) const RESTORE: Command = command(
    &["snapshot", "restore"],
    "<filename> --data-dir <directory> [options]",
    "Creates the data directory for a member of a new cluster from a snapshot",
)
.flags(&[
    text_flag("data-dir", "The data directory to create, which must be empty if it exists (default: NAME.etcd)"),
    text_flag(
        "wal-dir",
        "A separate WAL directory to create (default: inside the data directory)",
    ),
    flag(
        "initial-cluster",
        Kind::Text,
        "default=http://localhost:2380",
        "All members of the new cluster, as name=url,name=url",
    ),
    flag(
        "initial-cluster-token",
        Kind::Text,
        "etcd-cluster",
        "Token from which the new cluster's ID is derived. Use a new token for each restore, the same on all members",
    ),
    flag(
        "initial-advertise-peer-urls",
        Kind::Text,
        "http://localhost:2380",
        "This member's peer URLs, as listed in --initial-cluster",
    ),
    flag(
        "name",
        Kind::Text,
        "default",
        "This member's name, as listed in --initial-cluster",
    ),
    switch(
        "skip-hash-check",
        "Don't check the snapshot's hash. Needed for a file copied from a data directory, which has no hash",
    ),
    flag(
        "initial-memory-map-size",
        Kind::Int,
        "0",
        "Accepted for compatibility and has no effect",
    ),
    flag(
        "bump-revision",
        Kind::Int,
        "0",
        "Raise the revision by this amount, so that clients don't see it go backwards. Requires --mark-compacted",
    ),
    switch(
        "mark-compacted",
        "Mark all earlier revisions as compacted, so that watchers read their keys again. Requires --bump-revision",
    ),
]);

pub(super) fn restore(parsed: &Parsed) -> Result<(), Failure> {
    let source = super::one_file(parsed, "snapshot restore")?;
    let bump = parsed.int("bump-revision");
    if bump < 0 || (bump > 0) != parsed.is("mark-compacted") {
        return Err(Failure::bad_args(
            "--mark-compacted required if --revision-bump > 0",
        ));
    }
    let plan = Plan::new(Options {
        snapshot: source.into(),
        data_dir: parsed.path("data-dir"),
        wal_dir: parsed.path("wal-dir"),
        name: parsed.text("name").to_owned(),
        initial_advertise_peer_urls: parsed.text("initial-advertise-peer-urls").to_owned(),
        initial_cluster: parsed.text("initial-cluster").to_owned(),
        initial_cluster_token: parsed.text("initial-cluster-token").to_owned(),
        skip_hash_check: parsed.is("skip-hash-check"),
        bump_revision: bump,
    })?;
    let fields = fields(source, &plan, parsed.int("initial-memory-map-size"));
    log::info("restoring snapshot", &fields);
    let mut progress = Progress::of_bytes("reading", 0);
    plan.run(&mut |event| match event {
        Event::Copied(done, total) => progress.set(done, total),
        Event::Trimming => log::info("Trimming membership information from the backend...", &[]),
        Event::Bumping(latest, main) => {
            log::info(
                "bumping latest revision",
                &[
                    ("latest-revision", json!(latest)),
                    ("bump-amount", json!(bump)),
                    ("new-latest-revision", json!(main)),
                ],
            );
            log::info("marking revision compacted", &[("revision", json!(main))]);
        }
        Event::Adding(member) => log::info(
            "added member",
            &[
                ("cluster-id", json!(format!("{:x}", plan.cluster_id))),
                ("local-member-id", json!("0")),
                ("added-peer-id", json!(format!("{:x}", member.id))),
                ("added-peer-peer-urls", json!(member.peer_urls)),
                ("added-peer-is-learner", json!(false)),
            ],
        ),
    })?;
    log::info("restored snapshot", &fields);
    Ok(())
}

/// The fields of the log lines at the start and the end of a restore (etcd: `snapshot/v3_snapshot.go`).
fn fields(source: &str, plan: &Plan, map_bytes: i64) -> [(&'static str, serde_json::Value); 5] {
    /// The memory map size that etcd logs if its flag for that size is 0. We log the same number, although Mainstay
    /// doesn't map the file into memory.
    const MAP_BYTES: i64 = 10 << 30;
    let path = |path: &Path| json!(path.display().to_string());
    [
        ("path", json!(source)),
        ("wal-dir", path(&plan.wal_dir)),
        ("data-dir", path(&plan.data_dir)),
        ("snap-dir", path(&plan.snap_dir())),
        (
            "initial-memory-map-size",
            json!(if map_bytes == 0 { MAP_BYTES } else { map_bytes }),
        ),
    ]
}
