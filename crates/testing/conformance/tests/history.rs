//! Tests `mainstay history` and the audit log.

use std::collections::BTreeMap;
use std::fs;

use conformance::cluster::{Cluster, SnapshotSettings};
use conformance::journal::Database;
use conformance::{Harness, Member, Program, Stop, eventually, run};
use serde_json::{Value, json};

use crate::backup::{OURS, get_from_backups, json};
use crate::command_line::{Shell, alone};
use crate::undo::{next_second, wait_until_archived, with_backups};

/// The changes that a command lists, each as its revision, kind, key and author.
fn changes(shell: &Shell, arguments: &str) -> Vec<String> {
    let listed = json(&shell.ok(&format!("history {arguments} -w json")));
    let words = |change: &Value| {
        let fields = ["revision", "change", "key", "user", "address"].map(|name| &change[name]);
        let known = fields.iter().filter(|field| !field.is_null());
        Vec::from_iter(known.map(|field| field.to_string().replace('"', ""))).join(" ")
    };
    listed["changes"]
        .as_array()
        .expect("a list")
        .iter()
        .map(words)
        .collect()
}

fn audit_flag(member: &Member) -> String {
    format!("--audit-log={}", member.dir.join("audit").display())
}

fn audit_lines(member: &Member) -> Vec<Value> {
    let text = fs::read_to_string(member.dir.join("audit")).unwrap_or_default();
    text.split_inclusive('\n')
        .filter(|line| line.ends_with('\n'))
        .map(json)
        .collect()
}

/// Waits for a line that has all the fields of `wanted`.
fn audited(member: &Member, wanted: Value) -> Value {
    let fits = |line: &Value| {
        wanted
            .as_object()
            .into_iter()
            .flatten()
            .all(|(name, value)| line[name] == *value)
    };
    eventually(&wanted.to_string(), || audit_lines(member).into_iter().find(fits))
}

#[test]
fn history_shows_who_changed_what_also_after_a_crash() {
    let (shell, server, member) = alone("history", &[]);
    shell.ok(r#"put app/db {"pool":3,"password":"hunter2"}"#);
    let time = next_second();
    shell.ok(r#"put app/db {"pool":5,"password":"hunter3"}"#);
    shell.put("app/other=1 apple=2");
    shell.ok("del app/ --prefix");
    server.stop(Stop::Kill);
    let _server = member.start(&Harness::find(), OURS, &[]);
    let text = shell.ok("history app/db");
    assert!(
        text.contains("- pool: 3\n") && text.contains("+ pool: 5\n") && !text.contains("hunter"),
        "{text}"
    );
    let all = [
        "6 deleted app/other 127.0.0.1",
        "6 deleted app/db 127.0.0.1",
        "4 created app/other 127.0.0.1",
        "3 changed app/db 127.0.0.1",
        "2 created app/db 127.0.0.1",
    ];
    assert_eq!(changes(&shell, "app/ --prefix"), all);
    assert_eq!(changes(&shell, "app/ --prefix --deleted"), all[..2]);
    assert_eq!(changes(&shell, "app/ --prefix --limit=3"), all[..3]);
    assert_eq!(
        changes(&shell, &format!("app/ --prefix --since={time}")),
        all[..4]
    );
    assert_eq!(
        changes(&shell, &format!("app/ --prefix --until={time}")),
        all[4..]
    );
    shell.expect("undo app/ --prefix --dry-run", 0, &["deleted", "by 127.0.0.1"]);
    shell.expect("history app", 0, &["No change was found", "--prefix"]);

    shell.fill("many/", 2500);
    shell.ok("del many/ --prefix");
    assert_eq!(changes(&shell, "many/ --prefix --limit=0").len(), 5000);
}

#[test]
fn history_goes_on_in_the_log_archive() {
    let (shell, _server, _member) = with_backups(
        "history-archive",
        "--backup-log-interval=1s --console-mask-prefixes=vault/",
    );
    shell.put("k=first k=second");
    shell.ok("del k");
    shell.put("vault/a=hunter2 vault/a=hunter3");
    shell.ok("del vault/a");
    let revision = shell.put("other=x");
    shell.ok(&format!("compaction {revision} --physical"));
    let expected = [
        "4 deleted k 127.0.0.1",
        "3 changed k 127.0.0.1",
        "2 created k 127.0.0.1",
    ];
    eventually("the archive is current", || {
        (changes(&shell, "k") == expected).then_some(())
    });
    shell.expect("history k --since=1h", 0, &["- first\n", "+ second\n"]);
    eventually("the archive has it all", || {
        (changes(&shell, "vault/a").len() == 3).then_some(())
    });
    assert!(!(shell.ok("history vault/a") + &shell.ok("undo vault/ --prefix --dry-run")).contains("hunter"));
    shell.expect("undo k --dry-run", 0, &["by 127.0.0.1", "from the backups"]);
}

#[test]
fn the_backups_alone_show_the_moment_of_a_mistake_and_the_value_before_it() {
    let (shell, server, member) = with_backups("history-gone", "--backup-log-interval=1s");
    wait_until_archived(&shell, shell.put("k=good k=wrong"));
    server.stop(Stop::Kill);
    let target = format!("--backup-target=file://{}", member.dir.join("backups").display());
    shell.expect(
        &format!("history k {target}"),
        0,
        &[
            "revision 3",
            "- good\n",
            "+ wrong\n",
            "Only the backups were searched",
        ],
    );
    let old = get_from_backups(&Harness::find(), &format!("{target} --before=3"), "k");
    assert_eq!(old, "k\ngood\n");
}

#[test]
fn a_write_that_only_a_full_backup_shows_has_no_time() {
    let (shell, _server, _member) = with_backups("history-inferred", "--backup-log-interval=0");
    shell.put("k=first");
    shell.ok("backup now");
    shell.ok("del k");
    shell.ok(&format!("compaction {} --physical", shell.put("other=x")));
    let listed = json(&shell.ok("history k -w json"));
    let oldest = listed["changes"].as_array().and_then(|changes| changes.last());
    let oldest = oldest.expect("a change");
    assert!(
        oldest["change"] == "created" && oldest["time"].is_null(),
        "{listed}"
    );
}

#[test]
fn the_audit_log_has_changes_logins_and_refusals_but_no_secrets() {
    let (harness, member) = (Harness::find(), Member::new("audit"));
    let flags = [
        &audit_flag(&member),
        "--audit-log-reads",
        "--audit-log-ignore=quiet",
    ];
    let (_server, shell) = (
        member.start(&harness, OURS, &flags),
        Shell::new(&harness, &member),
    );
    for user in ["root", "app", "quiet"] {
        shell.ok(&format!("user add {user}:hunter2"));
        shell.ok(&format!("role add {user}"));
        shell.ok(&format!("user grant-role {user} {user}"));
        shell.ok(&format!("role grant-permission {user} readwrite --prefix app/"));
    }
    shell.ok("auth enable");
    let [root, app, quiet] = ["root", "app", "quiet"].map(|user| format!("--user={user}:hunter2"));
    shell.ok(&format!("put app/quiet hunter2 {quiet}"));
    shell.ok(&format!("put app/a hunter2 {app}"));
    shell.ok(&format!("put private hunter2 {root}"));
    shell.ok(&format!("put app/brief hunter2 --ttl=2s {app}"));
    shell.ok(&format!("get app/a {app}"));
    shell.ok(&format!("defrag {root}"));
    for line in [
        format!("put private hunter2 {quiet}"),
        format!("watch private {app}"),
        format!("history private {app}"),
        "get a --user=app:wrong".to_owned(),
        "get a --user=hunter2:app".to_owned(),
    ] {
        assert_ne!(shell.attempt(&line).0, Some(0), "{line}");
    }
    assert_eq!(changes(&shell, &format!("app/a {app}")), ["3 created app/a app"]);
    assert_eq!(
        changes(&shell, &format!("app/a {root}")),
        ["3 created app/a app 127.0.0.1"]
    );
    let denied = "etcdserver: permission denied";
    for wanted in [
        json!({"op": "UserGrantRole", "name": "app", "role": "app", "address": "127.0.0.1"}),
        json!({"op": "RoleGrantPermission", "permission": "readwrite", "key": "app/", "range_end": "app0"}),
        json!({"op": "Authenticate", "name": "app", "address": "127.0.0.1", "refused": null}),
        json!({"op": "Authenticate", "name": "app", "index": null}),
        json!({"op": "Put", "user": "app", "revision": 3, "put": ["app/a"]}),
        json!({"op": "Put", "user": "quiet", "key": "private", "refused": denied}),
        json!({"op": "Watch", "user": "app", "key": "private", "refused": denied}),
        json!({"op": "Range", "user": "app", "key": "app/a", "refused": null}),
        json!({"op": "Defragment", "user": "root"}),
        json!({"op": "LeaseRevoke", "internal": true, "user": null, "deleted": ["app/brief"]}),
    ] {
        audited(&member, wanted);
    }
    shell.expect(&format!("history app/brief {app}"), 0, &["(lease expired)"]);
    let text = fs::read_to_string(member.dir.join("audit")).expect("a log");
    assert!(
        !text.contains("hunter2") && !text.contains("app/quiet") && !text.contains("Gap"),
        "{text}"
    );
}

#[test]
fn the_audit_log_shows_what_was_really_read_and_survives_its_deletion() {
    let (harness, member) = (Harness::find(), Member::new("audit-reads"));
    let _server = member.start(&harness, OURS, &[&audit_flag(&member), "--audit-log-reads"]);
    audited(&member, json!({"op": "Start"}));
    fs::remove_file(member.dir.join("audit")).expect("removed");
    // The keys are a, b and c.
    let mut txn = json!({
        "success": [{"request_range": {"key": "YQ==", "range_end": "Yg=="}}],
        "failure": [{"request_range": {"key": "Yw=="}}],
    });
    for _ in 0..6 {
        txn = json!({"success": [{"request_txn": txn}]});
    }
    let tab = conformance::console::Console::new(member.client_port());
    for txn in [json!({"success": [{"request_txn": {}}]}), txn] {
        assert_eq!(tab.send("POST", "/v3/kv/txn", &txn.to_string()).status, 200);
    }
    tab.ok("keys", json!({"key": "YQ=="}));
    audited(&member, json!({"op": "Gap", "file": "deleted"}));
    audited(&member, json!({"op": "Console/keys", "range_end": "\\x00"}));
    audited(
        &member,
        json!({"op": "Txn", "ranges": [["a", "b"]], "keys": null}),
    );
    assert_eq!(
        audit_lines(&member)
            .iter()
            .filter(|line| line["op"] == "Txn")
            .count(),
        1
    );
}

#[test]
fn a_stuck_audit_log_stops_no_write_and_a_crash_then_leaves_a_gap() {
    let (harness, member) = (Harness::find(), Member::new("audit-stuck"));
    let path = member.dir.join("audit");
    assert!(run("mkfifo".as_ref(), &[&path.display().to_string()]).0);
    let (server, shell) = (
        member.start(&harness, OURS, &[&audit_flag(&member)]),
        Shell::new(&harness, &member),
    );
    shell.put("lost=1");
    shell.ok("defrag");
    assert_eq!(member.metric("mainstay_audit_log_behind"), 1);
    assert!(shell.attempt("doctor --window=0s").1.contains("audit log"));
    server.stop(Stop::Kill);
    fs::remove_file(&path).expect("removed");
    let _server = member.start(&harness, OURS, &[&audit_flag(&member)]);
    shell.put("next=1");
    let (gap, next) = (
        audited(&member, json!({"op": "Gap", "first_index": 1})),
        audited(&member, json!({"put": ["next"]})),
    );
    assert!(gap["last_index"].as_u64() < next["index"].as_u64());
}

/// Writes through each member while one after another is stopped, and checks each member's audit log by itself.
fn audit_through_failures(cluster: &mut Cluster<'_>, swapped: Option<Program>) {
    cluster.snapshots = Some(SnapshotSettings {
        count: 20,
        catchup_entries: 10,
    });
    let start = |cluster: &mut Cluster<'_>, at: usize| match cluster.programs[at] {
        Program::Etcd(_) => cluster.spawn(at, &[]),
        Program::Mainstay(_) => cluster.spawn(at, &[&audit_flag(&cluster.members[at])]),
    };
    cluster.all().into_iter().for_each(|at| start(cluster, at));
    let (mut written, ours) = (BTreeMap::new(), cluster.programs[0]);
    let mut write = |cluster: &Cluster<'_>, at: usize| {
        let key = format!("key{}", written.len());
        cluster.put(at, &key);
        written.insert(key, cluster.programs[at] == ours);
    };
    for (round, away) in [0, 1, 2, 0, 1, 2].into_iter().enumerate() {
        cluster.all().into_iter().for_each(|at| write(cluster, at));
        cluster.stop(away, Stop::Kill);
        // After the longer absence, the member needs a snapshot.
        (0..if round == 1 { 40 } else { 2 }).for_each(|_| write(cluster, (away + 1) % 3));
        if let (Some(etcd), 2) = (swapped, away) {
            cluster.programs[2] = if round == 2 { etcd } else { ours };
        }
        start(cluster, away);
        cluster.wait(away);
        cluster.make_leader(away);
    }
    write(cluster, 0);
    cluster.agree(&cluster.all());
    let last = format!("key{}", written.len() - 1);
    let logs = Vec::from_iter(cluster.members.iter().map(|member| {
        audited(member, json!({"put": [last]}));
        audit_lines(member)
    }));
    assert!(logs[1].iter().any(|line| line["op"] == "Gap") && logs[0].iter().all(|line| line["op"] != "Gap"));
    for (key, is_stamped) in written {
        let line = logs[0]
            .iter()
            .find(|line| line["put"][0] == key)
            .unwrap_or_else(|| panic!("{key} is missing"));
        assert_eq!(line["address"] == "127.0.0.1", is_stamped, "{line}");
        let covers = |gap: &Value| {
            (gap["first_index"].as_u64()..=gap["last_index"].as_u64()).contains(&line["index"].as_u64())
        };
        let is_same = |other: &Value| {
            ["index", "put", "address"]
                .iter()
                .all(|name| other[name] == line[name])
        };
        assert!(
            logs.iter()
                .all(|log| log.iter().any(|other| is_same(other) || covers(other))),
            "{line}"
        );
    }
}

#[test]
fn no_change_is_missing_after_kills_and_snapshots() {
    let harness = Harness::find();
    audit_through_failures(&mut Cluster::own(&harness, "audit-kills", 3), None);
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn stamps_pass_through_etcd_leaders_and_swaps() {
    let harness = Harness::find();
    for line in ["3.5", "3.6", "3.7"] {
        let mut cluster = Cluster::new(&harness, "audit-etcd", &[Program::Mainstay(line); 3], &[]);
        audit_through_failures(&mut cluster, Some(Program::Etcd(line)));
    }
}

#[test]
#[ignore = "needs PostgreSQL: run `cargo xtask interop`"]
fn a_journal_has_history_and_an_audit_log() {
    let (database, member) = (Database::start(0), Member::new("history-journal"));
    database.ok("journal create");
    let shell = Shell::new(&database.harness, &member);
    for value in ["1", "2"] {
        let server = member.start(&database.harness, OURS, &[&audit_flag(&member)]);
        shell.put(&format!("k={value}"));
        server.stop(Stop::Kill);
    }
    let _server = member.start(&database.harness, OURS, &[&audit_flag(&member)]);
    assert_eq!(
        changes(&shell, "k"),
        ["3 changed k 127.0.0.1", "2 created k 127.0.0.1"]
    );
    for revision in [2, 3] {
        audited(&member, json!({"revision": revision, "put": ["k"]}));
    }
}
