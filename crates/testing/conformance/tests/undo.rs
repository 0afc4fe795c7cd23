//! Tests `mainstay undo` for a key or a prefix.

use std::time::{SystemTime, UNIX_EPOCH};

use conformance::cluster::Cluster;
use conformance::journal::Database;
use conformance::{Harness, Member, Program, Server, Stop, eventually};

use crate::backup::{ONCE, OURS, json};
use crate::command_line::{Shell, alone};

#[test]
fn the_last_deletion_is_undone_from_the_history() {
    let (shell, _server, _member) = alone("undo", &[]);
    undo_from_the_history(&shell);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn undo_works_on_etcd() {
    for line in ["3.5", "3.7"] {
        let (harness, member) = (Harness::find(), Member::new("undo-etcd"));
        let _server = member.start(&harness, Program::Etcd(line), &[]);
        undo_from_the_history(&Shell::new(&harness, &member));
    }
}

fn undo_from_the_history(shell: &Shell) {
    shell.put("app/a=1 app/b=2 app/old=3 apple=4");
    shell.expect("undo app/ --prefix", 1, &["found no deletion under app/"]);
    shell.fill("app/many/", 1200);
    shell.ok("del app/old");
    shell.ok("del app/ --prefix");
    shell.ok("del apple");
    shell.put("app/b=newer app/c=new");
    shell.expect(
        "undo app/ --prefix",
        1,
        &[
            "removed 1202 keys",
            "1186 more",
            "1 key deleted just before, such as app/old",
            "--yes",
        ],
    );
    shell.in_terminal("undo app/ --prefix").asks().finish("n", 1);
    assert_eq!(shell.pairs("app"), "app/b=newer app/c=new");
    shell.in_terminal("undo app/ --prefix").asks().finish("y", 0);
    assert_eq!(shell.ok("get app/many/ --prefix").lines().count(), 2400);
    // Repeating the command doesn't go further back.
    shell.expect(
        "undo app/ --prefix --yes",
        0,
        &["nothing to change: 1 skipped, 1201 unchanged"],
    );
    shell.expect("undo app/ --prefix --overwrite --yes", 0, &["1 overwritten"]);
    shell.ok("del app/many/ --prefix");
    assert_eq!(shell.pairs("app"), "app/a=1 app/b=2 app/c=new");

    let revision = shell.put("app/a=wrong");
    shell.expect(
        "undo app/a --overwrite --dry-run",
        0,
        &[&format!("only its last change, add --before={revision}")],
    );
    shell.expect(
        &format!("undo app/a --before={revision} --deleted-only"),
        0,
        &["nothing to change"],
    );
    shell.expect("undo app/a --before-change=app/a --yes", 0, &["1 overwritten"]);
    assert_eq!(shell.pairs("app/a"), "app/a=1");
    shell.expect(
        "undo app/ --prefix --revision=999999",
        1,
        &["hasn't reached revision 999999"],
    );
    shell.ok(&format!("compaction {revision}"));
    shell.expect(
        "undo app/ --prefix",
        1,
        &["since the compaction at revision", "no backups"],
    );
    shell.expect(
        "undo app/ --prefix --revision=3",
        128,
        &["revision 3 is not in the cluster's history"],
    );
}

#[test]
fn a_key_that_changes_after_the_preview_is_left_alone() {
    let (shell, _server, _member) = alone("undo-race", &[]);
    let lease = |key| json(&shell.ok(&format!("get {key} -w json")))["kvs"][0]["lease"].take();
    shell.ok("put app/leased x --ttl=1h");
    let (lease, revision) = (lease("app/leased"), shell.put("app/a=1 app/b=2 app/c=3"));
    shell.ok("del app/ --prefix");
    shell.put("app/b=wrong");
    let terminal = shell
        .in_terminal(&format!("undo app/ --prefix --revision={revision}"))
        .asks();
    shell.put("app/a=theirs app/b=theirs");
    shell.ok(&format!("lease revoke {}", lease.as_str().expect("a lease")));
    let screen = terminal.finish("y", 1);
    for expected in [
        "app/a  skipped: it changed",
        "app/leased  skipped: its lease",
        "1 created, 3 skipped",
    ] {
        assert!(screen.contains(expected), "{screen}");
    }
    assert_eq!(shell.pairs("app/"), "app/a=theirs app/b=theirs app/c=3");
}

#[test]
fn nothing_is_written_if_the_address_leads_to_another_cluster_after_the_preview() {
    let (shell, server, member) = alone("undo-tunnel", &[]);
    shell.put("app/a=1");
    shell.ok("del app/a");
    let terminal = shell.in_terminal("undo app/ --prefix").asks();
    server.stop(Stop::Kill);
    std::fs::remove_dir_all(member.data()).expect("removed");
    let _other = member.start(&Harness::find(), OURS, &["--initial-cluster-token=other"]);
    assert!(terminal.finish("y", 1).contains("another cluster"));
    assert_eq!(shell.pairs("app/"), "");
}

#[test]
fn locks_and_keys_of_ended_leases_are_skipped_and_do_not_hide_a_deletion() {
    let (shell, _server, _member) = alone("undo-leases", &[]);
    let grant = || {
        shell
            .ok("lease grant 3600")
            .split(' ')
            .nth(1)
            .expect("an ID")
            .to_owned()
    };
    let (alive, ended) = (grant(), grant());
    let lock = format!("app/lock/{}", alive.trim_start_matches('0'));
    for (key, lease) in [
        ("app/alive", &alive),
        ("app/ended", &ended),
        (&lock, &alive),
        ("app/plain", &"0".into()),
    ] {
        shell.ok(&format!("put {key} x --lease={lease}"));
    }
    shell.ok("del app/ --prefix");
    shell.ok(&format!("put app/later x --lease={ended}"));
    shell.ok(&format!("lease revoke {ended}"));
    shell.ok("lock app/lock -- true");
    let reasons = [
        "removed 4 keys",
        "skipped: its lease has ended",
        "skipped: it belongs to a lock",
    ];
    shell.expect("undo app/ --prefix --yes", 0, &reasons);
    assert_eq!(shell.pairs("app/"), "app/alive=x app/plain=x");
    shell.ok(&format!("lease revoke {alive}"));
    assert_eq!(shell.pairs("app/"), "app/plain=x");
}

#[test]
fn a_key_stays_with_its_new_holder_but_loses_a_lease_that_it_never_had() {
    let (shell, _server, _member) = alone("undo-holder", &[]);
    shell.ok("put app/lock A --ttl=1h");
    let revision = shell.put("app/plain=x");
    shell.ok("put app/lock B --ttl=1h");
    shell.ok("put app/plain x --ttl=1h");
    let line = format!("undo app/ --prefix --revision={revision} --yes");
    shell.expect(&format!("{line} --deleted-only"), 0, &["its lease has changed"]);
    shell.expect(&line, 0, &["another lease holds it", "no longer expires"]);
    assert_eq!(shell.pairs("app/"), "app/lock=B app/plain=x");
    assert!(shell.ok("export app/ --prefix").contains("app/plain"));
}

#[test]
fn neither_undo_nor_import_rewinds_a_kubernetes_election() {
    let (shell, _server, _member) = alone("undo-election", &[]);
    let elect = |leader| {
        let pairs = [
            "/registry/leases/a/encrypted=WHO",
            r#"/r2/leases/a/b={"spec":{"holderIdentity":"WHO"}}"#,
            r#"/registry/configmaps/a/b={"metadata":{"annotations":{"control-plane.alpha.kubernetes.io/leader":"WHO"}}}"#,
        ];
        shell.put(&pairs.join(" ").replace("WHO", leader))
    };
    let revision = elect("A");
    shell.ok("export /r --prefix old.json");
    elect("B");
    shell.put("/registry/leases/a/new=B /registry/plain=x");
    shell.ok("del /registry/plain");
    shell.expect(
        &format!("undo /r --prefix --revision={revision}"),
        0,
        &["nothing to change: 3 skipped"],
    );
    shell.expect("import old.json --prune", 0, &["nothing to change: 4 skipped"]);
    shell.ok("del /registry/leases/a/new");
    shell.expect(
        "undo /r --prefix --yes",
        0,
        &["+ /registry/plain", "1 created, 1 skipped"],
    );
    shell.ok("del /registry/leases/a/encrypted");
    shell.expect("import old.json", 0, &["nothing to change: 3 skipped"]);
}

#[test]
fn the_limits_of_a_member_hold_up_no_other_key() {
    const LIMIT: usize = 10_000;
    let flags = [&*format!("--max-request-bytes={LIMIT}"), "--max-txn-ops=1"];
    let (shell, _server, _member) = alone("undo-limits", &flags);
    let fits = |size: &usize| shell.attempt(&format!("put app/big {}", "x".repeat(*size))).0 == Some(0);
    // The size of a request ID varies a little, so stay a few bytes below the largest value.
    let size = (0..LIMIT - 20).rev().find(fits).expect("a size") - 4;
    shell.put(&format!("app/a=1 app/big={} app/z=1", "x".repeat(size)));
    shell.ok("del app/ --prefix");
    shell.expect(
        "undo app/ --prefix --yes",
        1,
        &["app/big  skipped: it is too large", "2 created"],
    );
    assert_eq!(shell.pairs("app/"), "app/a=1 app/z=1");

    // The member refuses the first of the large values, and gRPC refuses the second.
    let keys = [("new/a", 1), ("new/b", LIMIT), ("new/c", 900_000), ("new/d", 1)];
    let keys = keys.map(|(key, size)| serde_json::json!({"key": key, "value": "x".repeat(size)}));
    shell.write("large.json", serde_json::json!({"keys": keys}).to_string());
    shell.expect(
        "import large.json --yes",
        1,
        &[
            "new/c  skipped: it is too large",
            "2 created, 2 skipped",
            "refused 2 keys",
        ],
    );
    assert_eq!(shell.pairs("new/"), "new/a=x new/d=x");
}

#[test]
fn a_backup_gives_back_missing_keys_but_no_lock() {
    let (shell, _server, _member) = with_backups("undo-put", "--backup-log-interval=0");
    let granted = shell.ok("lease grant 3600");
    let lease = granted.split(' ').nth(1).expect("an ID").trim_start_matches('0');
    shell.ok(&format!("put app/lock/{lease} x --lease={lease}"));
    shell.put("app/a=1 app/b=2");
    shell.ok("backup now");
    shell.ok("del app/ --prefix");
    shell.put("app/b=newer");
    shell.expect(
        "undo app/ --prefix --at=latest --deleted-only --yes",
        0,
        &[
            "from the backups",
            "it has a newer value",
            "it belongs to a lock",
            "1 created, 2 skipped",
        ],
    );
    assert_eq!(shell.pairs("app/"), "app/a=1 app/b=newer");
}

#[test]
fn an_argument_is_one_key_without_the_prefix_flag() {
    let (shell, _server, _member) = alone("undo-one-key", &[]);
    let revision = shell.put("user/1=a user/10=b");
    assert!(!shell.ok("export user/1").contains("user/10"));
    shell.expect("export user/", 1, &["there is no key user/", "add --prefix"]);
    shell.ok("del user/ --prefix");
    shell.expect("undo user --yes", 1, &["no deletion of user", "add --prefix"]);
    shell.expect(
        &format!("undo user --revision={revision} --yes"),
        1,
        &["there was no key user", "add --prefix"],
    );
    shell.expect("undo '' --yes", 128, &["the key is empty"]);
    shell.expect("undo user/1 --yes", 0, &["The key user/1 was deleted"]);
    assert_eq!(shell.pairs("user/"), "user/1=a");

    shell.put("user/1=wrong user/10=new");
    shell.ok(&format!("undo user/1 --revision={revision} --yes"));
    assert_eq!(shell.pairs("user/"), "user/1=a user/10=new");
}

/// Waits until the backups can restore a revision.
pub(crate) fn wait_until_archived(shell: &Shell, revision: i64) {
    let line = format!("backup verify --revision={revision}");
    eventually("the archive is current", || {
        (shell.attempt(&line).0 == Some(0)).then_some(())
    });
}

/// Waits for the next second to begin, and returns it as `--at` takes it.
pub(crate) fn next_second() -> String {
    let now = || {
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .expect("a time")
            .as_secs()
    };
    let second = now() + 1;
    eventually("the next second begins", || (now() >= second).then_some(()));
    let (_, text) = conformance::run(
        "date".as_ref(),
        &["-u", "-Iseconds", &format!("--date=@{second}")],
    );
    text.trim().to_owned()
}

#[test]
fn a_member_knows_the_revision_at_a_time_also_after_a_restart() {
    let (shell, server, member) = alone("undo-time", &[]);
    shell.put("app/a=1 app/b=2");
    let time = next_second();
    shell.put("app/a=wrong");
    shell.ok("del app/b");
    let result = json(&shell.ok(&format!("undo app/ --prefix --at={time} --yes -w json")));
    assert_eq!(
        (&result["revision"], &result["changed"], &result["source"]),
        (&3.into(), &2.into(), &"history".into())
    );
    assert_eq!(shell.pairs("app/"), "app/a=1 app/b=2");
    server.stop(Stop::Term);
    let _server = member.start(&Harness::find(), OURS, &[]);
    shell.expect(&format!("undo app/ --prefix --at={time}"), 0, &["at revision 3"]);
    std::fs::remove_dir_all(member.data().join("member/authors")).expect("removed");
    shell.expect(
        &format!("undo app/ --prefix --at={time}"),
        128,
        &["no member knows the revision at that time"],
    );
}

#[test]
#[ignore = "needs PostgreSQL: run `cargo xtask interop`"]
fn a_member_of_a_journal_knows_the_revision_at_a_time() {
    let (database, member) = (Database::start(0), Member::new("undo-journal"));
    database.ok("journal create");
    let _server = member.start(&database.harness, OURS, &[]);
    let shell = Shell::new(&database.harness, &member);
    shell.put("k=good");
    let time = next_second();
    shell.put("k=mistake");
    shell.ok(&format!("undo k --yes --at={time}"));
    assert_eq!(shell.pairs("k"), "k=good");
}

#[test]
fn a_member_that_has_lagged_still_knows_the_revision_at_a_time() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "undo-lag", 3);
    cluster.start_all();
    let (leader, follower) = (cluster.leader(), (cluster.leader() + 1) % 3);
    let [shell, lagging] = [leader, follower].map(|at| Shell::new(&harness, &cluster.members[at]));
    shell.put("k=ancient");
    cluster.server(follower).signal("STOP");
    shell.put("k=good");
    let line = format!("undo k --yes --at={}", next_second());
    cluster.server(follower).signal("CONT");
    cluster.ctl_until_success(follower, &["put", "k", "mistake"]);
    lagging.ok(&line);
    assert_eq!(shell.pairs("k"), "k=good");
}

/// Starts a member with backups, about which the shell knows nothing.
pub(crate) fn with_backups(name: &str, flag: &str) -> (Shell, Server, Member) {
    let (harness, member) = (Harness::find(), Member::new(name));
    let target = format!("--backup-target=file://{}", member.dir.join("backups").display());
    let (shell, server) = (
        Shell::new(&harness, &member),
        member.start(
            &harness,
            OURS,
            &Vec::from_iter([&target, ONCE].into_iter().chain(flag.split(' '))),
        ),
    );
    eventually("there is a backup", || {
        (shell.attempt("backup verify").0 == Some(0)).then_some(())
    });
    (shell, server, member)
}

#[test]
fn undo_falls_back_on_the_log_archive_after_a_compaction() {
    let (shell, _server, _member) = with_backups("undo-archive", "--backup-log-interval=1s");
    shell.put("app/a=1 app/b=2");
    shell.ok("del app/ --prefix");
    shell.ok("lock app/lock -- true");
    let revision = shell.put("other=x");
    wait_until_archived(&shell, revision);
    shell.ok(&format!("compaction {revision}"));
    shell.expect(
        "history app/ --prefix --deleted",
        0,
        &["deleted app/a", "deleted app/b"],
    );
    shell.expect(
        "undo app/ --prefix --yes",
        0,
        &["removed 2 keys", "from the backups", "2 created"],
    );
    assert_eq!(shell.pairs("app/"), "app/a=1 app/b=2");
}

#[test]
fn undo_says_when_the_backups_are_behind() {
    let (shell, _server, _member) = with_backups("undo-behind", "--backup-log-interval=0");
    shell.put("app/a=1");
    shell.ok("del app/a");
    shell.ok(&format!("compaction {}", shell.put("other=x")));
    shell.expect("undo app/a --yes", 1, &["The backups end at", "try again"]);
}

#[test]
fn undo_finds_a_deletion_that_came_after_the_last_backup() {
    let (shell, _server, _member) = with_backups("undo-snapshot", "--backup-log-interval=0");
    shell.put("app/a=1 app/old=2");
    shell.ok("del app/old");
    shell.ok("backup now");
    shell.ok("del app/a");
    shell.ok(&format!("compaction {}", shell.put("other=x")));
    shell.expect(
        "undo app/ --prefix --yes",
        0,
        &["after the last backup", "1 created"],
    );
    assert_eq!(shell.pairs("app/"), "app/a=1");

    // The backups of another cluster are only used on request.
    let (stranger, _other, _dir) = alone("undo-stranger", &[]);
    let target = format!("--backup-target=file://{}", shell.dir.join("backups").display());
    stranger.ok(&format!("compaction {}", stranger.put("a=1 a=2 a=3")));
    stranger.expect(
        &format!("undo app/ --prefix --yes {target}"),
        1,
        &["no backups of this cluster"],
    );
    let id = json(&shell.ok("get a -w json"))["header"]["cluster_id"].take();
    stranger.ok(&format!(
        "undo app/ --prefix --at=latest --yes {target} --cluster-id={}",
        id.as_str().expect("an ID")
    ));
    assert_eq!(stranger.pairs("app/"), "app/a=1");
}

#[test]
fn a_user_can_undo_within_their_own_prefix() {
    let (shell, _server, _member) = alone("undo-user", &["--bcrypt-cost=4"]);
    shell.put("app/a=1 other/a=1");
    let time = next_second();
    shell.ok("del '' --prefix --yes");
    for line in [
        "user add root:secret",
        "user grant-role root root",
        "role add app",
        "role grant-permission app readwrite app/ --prefix",
        "user add app:secret",
        "user grant-role app app",
        "auth enable",
    ] {
        shell.ok(line);
    }
    shell.expect(
        "undo other/ --prefix --yes --user=app:secret",
        1,
        &["permission denied"],
    );
    shell.expect(
        &format!("undo app/ --prefix --at={time}"),
        1,
        &["log in with --user"],
    );
    shell.expect(
        &format!("undo app/ --prefix --at={time} --dry-run --user=app:secret"),
        0,
        &["1 to create"],
    );
    shell.expect("undo app/ --prefix --yes --user=app:secret", 0, &["1 created"]);

    // The user may write both keys, but not read the range between them.
    for key in ["y", "z"] {
        shell.ok(&format!(
            "role grant-permission app readwrite {key} --user=root:secret"
        ));
    }
    shell.write("two.yaml", "keys: [{key: y, value: x}, {key: z, value: x}]");
    shell.expect("import two.yaml --yes --user=app:secret", 0, &["2 created"]);

    shell.ok("role grant-permission app read '' --prefix --user=root:secret");
    shell.ok("put a 1 --user=root:secret");
    shell.ok("del a b --user=root:secret");
    shell.expect(
        "undo a --prefix --yes --user=app:secret",
        1,
        &["a  skipped: you may not", "1 created, 1 skipped"],
    );
}

#[test]
fn the_advice_for_keys_that_were_deleted_one_by_one_restores_them_all() {
    let (shell, _server, _member) = alone("undo-script", &[]);
    shell.put("app/old=x");
    shell.ok("del app/old");
    shell.put("app/a=1 app/b=2 app/c=3");
    for key in ["a", "b", "c"] {
        shell.ok(&format!("del app/{key}"));
    }
    let preview = shell.ok("undo app/ --prefix --dry-run");
    assert!(
        preview.contains("Older deletions removed 1 key, such as app/old"),
        "{preview}"
    );
    let flags = preview
        .split("back, add ")
        .nth(1)
        .and_then(|rest| rest.split('.').next())
        .expect("advice");
    shell.ok(&format!("undo app/ --prefix --yes {flags}"));
    assert_eq!(shell.pairs("app/"), "app/a=1 app/b=2 app/c=3");
}

#[test]
fn each_kubernetes_object_comes_back_in_a_revision_of_its_own() {
    let (shell, _server, _member) = alone("undo-revisions", &[]);
    let secrets = "/registry/secrets/shop/a=x /registry/secrets/shop/b=x /registry/secrets/shop/c=x";
    let namespace =
        r#"/custom/namespaces/shop={"metadata":{}} /custom/secrets/shop/a=x /custom/secrets/shop/b=x"#;
    for (pairs, undo, revisions) in [
        ("/app/a=x /app/b=x", "/app/ --prefix", 1),
        (secrets, "/registry/ --prefix", 3),
        (namespace, "/custom/ --namespace=shop", 3),
    ] {
        let revision = shell.put(pairs);
        shell.ok("del / --prefix");
        let before = shell.put("marker=x");
        shell.ok(&format!("undo {undo} --revision={revision} --yes"));
        assert_eq!(shell.pairs("/"), pairs);
        assert_eq!(shell.put("marker=x"), before + revisions + 1, "{undo}");
    }
}

#[test]
fn a_namespace_is_written_after_its_objects() {
    let (shell, _server, _member) = alone("undo-order", &[]);
    let revision = shell.put(r#"/registry/namespaces/shop={"metadata":{}} /registry/secrets/shop/a=x"#);
    let undo = format!("undo --namespace=shop --revision={revision} --yes");
    let warning = "a controller may replace a missing object";
    shell.ok("del /registry/ --prefix");
    assert!(!shell.ok(&undo).contains(warning));
    let oldest = shell.ok("ctl get /registry/ --prefix --keys-only --sort-by=CREATE --limit=1");
    assert_eq!(oldest.trim(), "/registry/secrets/shop/a");

    shell.ok("del /registry/secrets/shop/a");
    assert!(shell.ok(&undo).contains(warning));
}

#[test]
fn a_kubernetes_object_comes_back_without_its_deletion_timestamp() {
    let (shell, _server, _member) = alone("undo-finalizer", &[]);
    let claim = r#"/registry/persistentvolumeclaims/shop/data={"metadata":{"name":"data"}}"#;
    shell.put(claim);
    let marked = shell.put(&claim.replace("name", "deletionTimestamp"));
    shell.ok("del /registry/ --prefix");
    shell.ok("undo /registry/ --prefix --yes");
    shell.expect(
        &format!("undo /registry/ --prefix --revision={marked} --yes"),
        0,
        &["1 unchanged"],
    );
    assert_eq!(shell.pairs("/"), claim);
}

#[test]
fn backups_of_a_history_that_a_restore_has_abandoned_are_refused() {
    let (harness, member) = (Harness::find(), Member::new("undo-timeline"));
    let (shell, server) = (Shell::new(&harness, &member), member.start(&harness, OURS, &[]));
    let target = format!("--backup-target=file://{}", member.dir.join("backups").display());
    shell.put("app/a=abandoned b=abandoned");
    shell.ok(&format!("backup now {target}"));
    // An empty start with the same settings has the same cluster ID, as has a restore with the old token.
    server.stop(Stop::Term);
    std::fs::remove_dir_all(member.data()).expect("a data directory");
    let _server = member.start(&harness, OURS, &[]);
    shell.put("app/a=real b=real");
    shell.ok("del app/a");
    shell.ok(&format!("compaction {}", shell.put("other=1 other=2")));
    shell.expect(
        &format!("undo app/ --prefix --yes {target}"),
        1,
        &["don't match the cluster's data"],
    );
}

#[test]
fn keys_that_would_fill_the_store_come_back_by_way_of_a_backup() {
    let (shell, _server, member) = alone("undo-room", &["--quota-backend-bytes=3000000"]);
    (0..18).for_each(|n| _ = shell.put(&format!("app/{n}={}", "x".repeat(100_000))));
    shell.ok("del app/ --prefix");
    // This also brings the size of the data file up to date.
    let target = format!("--backup-target=file://{}/rescue", member.dir.display());
    shell.ok(&format!("backup now {target}"));
    shell.expect("undo app/ --prefix --dry-run", 0, &["app/0"]);
    shell.expect("undo app/ --prefix --yes", 1, &["quota", "--physical 20"]);
    shell.ok("ctl compaction --physical 20");
    shell.expect(&format!("undo app/ --prefix --yes {target}"), 0, &["18 created"]);
}
