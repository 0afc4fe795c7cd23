//! What an operator sees of a cluster on a journal: `doctor`, the health pages, the console, metrics and backups.

#![allow(clippy::unwrap_used)]

use conformance::cluster::Cluster;
use conformance::console::Console;
use conformance::journal::Database;
use conformance::{Program, Stop, eventually, metric, page};
use serde_json::{Value, json};

const OURS: Program = Program::Mainstay("");

/// Waits until `doctor` has a finding of `check`, and returns it.
fn finding(database: &Database, endpoint: &str, check: &str) -> Value {
    eventually(&format!("doctor reports {check}"), || {
        let line = format!("doctor --endpoints={endpoint} --window=1s -w json");
        let (_, text) = database.finish(database.spawn(&line));
        assert!(
            !text.contains("quorum") && !text.contains("mainstay recover"),
            "{text}"
        );
        let report: Value = serde_json::from_str(text.lines().next()?).ok()?;
        let mut findings = report["findings"].as_array()?.iter();
        findings.find(|finding| finding["check"] == check).cloned()
    })
}

/// Waits for a verdict of the console, and returns its Cluster page.
fn verdict(port: u16, words: &str) -> Value {
    eventually(&format!("the console says {words}"), || {
        let page = Console::new(port).ok("cluster", json!({}));
        page["verdict"]["text"].as_str()?.contains(words).then_some(page)
    })
}

#[test]
#[ignore = "needs PostgreSQL and etcd: run `cargo xtask interop`"]
fn an_outage_and_a_halt_are_explained_everywhere() {
    let mut database = Database::start(1);
    database.ok("journal create");
    let harness = database.harness.clone();
    let mut cluster = Cluster::start(&harness, "journal-doctor", &[OURS; 2], &[]);
    let (endpoint, port) = (cluster.endpoint(0), cluster.members[0].client_port());

    let note = finding(&database, &endpoint, "journal-database");
    assert!(
        note["text"].as_str().unwrap().contains("only one standby"),
        "{note}"
    );
    let shown = eventually("the console shows the database and both members", || {
        let shown = Console::new(port).ok("cluster", json!({}));
        (shown["journal"]["database"].is_object() && shown["verdict"]["up"] == 2).then_some(shown)
    });
    for text in [shown.to_string(), page(port, "/doctor")] {
        assert!(text.contains("postgres://") && !text.contains(database.postgres.password()));
    }
    // The compose test checks all other queries, but has no journal.
    let metrics = cluster.members[0].metrics();
    for file in [
        include_str!("../../../../deploy/helm/mainstay/files/alerts.yaml"),
        include_str!("../../../../deploy/helm/mainstay/files/dashboard.json"),
    ] {
        for (at, _) in file.match_indices("mainstay_journal_") {
            let name = file[at..].split('{').next().unwrap();
            assert!(metrics.contains(&format!("\n{name}")), "{name}");
        }
    }
    assert_eq!(metric(&metrics, "mainstay_journal_connected"), Some(1));

    let cache = cluster.members[1].data();
    let cache = cache.display();
    for (line, expected) in [
        (
            format!("ctl --endpoints={endpoint} member replace m1 --peer-urls=http://a:1"),
            "start a new member",
        ),
        (
            format!("migrate check --endpoints={endpoint}"),
            "journal snapshot",
        ),
        (
            format!("recover --dry-run -- --data-dir={cache}"),
            "no quorum to recover",
        ),
        (format!("doctor --offline={cache}"), "only the cache"),
        (
            "doctor --preflight -- --journal-schema=typo".to_owned(),
            "The journal can't be used",
        ),
    ] {
        database.fails(&line, expected);
    }

    cluster.stop(1, Stop::Kill);
    assert_eq!(
        finding(&database, &endpoint, "member-down")["severity"],
        "warning"
    );
    verdict(port, "m1 doesn't respond");

    database.postgres.stop(1).unwrap();
    finding(&database, &endpoint, "journal-connection");
    verdict(port, "can't use the journal");
    for (path, expected) in [
        ("/readyz", "the journal is unavailable"),
        ("/health", "the journal is unavailable"),
        ("/livez", " 200 "),
        ("/metrics", "mainstay_journal_connected 0"),
    ] {
        assert!(page(port, path).contains(expected), "{path}");
    }

    database.postgres.restart(1).unwrap();
    cluster.ctl_until_success(0, &["put", "a", "1"]);
    database.ok("journal snapshot --seal final.db");
    // The metrics show the halt at once, but its reason only arrives with the member's next round of checks.
    eventually("doctor says why the journal is halted", || {
        let halt = finding(&database, &endpoint, "journal-halted");
        halt["text"].as_str()?.contains("has sealed it").then_some(())
    });
    verdict(port, "The journal is halted");
    assert!(page(port, "/readyz?exclude=linearizable_read").contains("the journal is halted"));
    assert_eq!(cluster.members[0].metric("mainstay_journal_halted"), 1);
}

#[test]
#[ignore = "needs PostgreSQL and etcd: run `cargo xtask interop`"]
fn scheduled_backups_are_verified_and_compressed_and_can_be_imported() {
    let database = Database::start(0);
    database.ok("journal create");
    let target = format!("--backup-target=file://{}/backups", database.desk.dir.display());
    let flags = [&*target, "--backup-interval=2s"];
    let cluster = Cluster::start(&database.harness, "journal-backups", &[OURS; 2], &flags);
    cluster.ctl(0, &["put", "a", "1"]);
    let written = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    eventually("a later backup is verified", || {
        let name = "mainstay_backup_last_verified_timestamp_seconds";
        (metric(&cluster.members[0].metrics(), name)? > written + 1).then_some(())
    });
    for at in cluster.all() {
        let log = cluster.servers[at].as_ref().unwrap().log();
        assert!(!log.contains("without compression"), "{log}");
    }
    database.ok(&format!("backup snapshot {target} backup.db"));
    assert_eq!(
        database.json("journal import --journal-schema=copy backup.db")["revision"],
        2
    );
}

#[test]
#[ignore = "needs PostgreSQL and etcd: run `cargo xtask interop`"]
fn a_member_without_a_cache_does_not_fill_in_a_missing_backup_volume() {
    let database = Database::start(0);
    database.ok("journal create");
    let volume = database.desk.dir.join("backups");
    let target = format!("--backup-target=file://{}", volume.display());
    let flags = [&*target, "--backup-interval=2s"];
    let mut cluster = Cluster::start(&database.harness, "journal-unmounted", &[OURS], &flags);
    let wait_for_backup = |cluster: &Cluster<'_>| {
        let name = "mainstay_backup_last_verified_timestamp_seconds";
        eventually("a backup is verified", || {
            metric(&cluster.members[0].metrics(), name).filter(|at| *at > 0)
        });
    };
    wait_for_backup(&cluster);
    cluster.stop(0, Stop::Kill);
    std::fs::remove_dir_all(cluster.members[0].data()).unwrap();
    std::fs::remove_dir_all(&volume).unwrap();
    std::fs::create_dir(&volume).unwrap();
    cluster.start_all();
    eventually("the member misses its files", || {
        let has_noticed = cluster.server(0).log().contains("has none of its files");
        assert_eq!(std::fs::read_dir(&volume).unwrap().count(), 0);
        has_noticed.then_some(())
    });
    database.ok(&format!("backup mark {target}"));
    wait_for_backup(&cluster);
}
