//! The `journal` commands, `snapshot save --from-kine` and `dev --journal`, with real PostgreSQL, etcd and kine.

#![allow(clippy::unwrap_used)]

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use conformance::journal::Database;
use conformance::{Harness, Member, Program, Question, Server, eventually, run};
use serde_json::{Value, json};

const ROOT: &str = "--user=root:secret";

/// Every command logs in, and on a busy machine the default cost can exceed etcdctl's timeout.
const CHEAP_LOGINS: &[&str] = &["--bcrypt-cost=4"];

/// Starts a member of the journal. `line` is its `--emulated-version`.
fn serve(database: &Database, member: &Member, line: &'static str) -> Server {
    member.start(&database.harness, Program::Mainstay(line), CHEAP_LOGINS)
}

/// Restores a file with the real etcdutl, and starts the real etcd on it.
fn restore(database: &Database, file: &str, member: &Member, line: &'static str) -> Server {
    let args = format!(
        "snapshot restore {} --data-dir={} --initial-cluster=default={peer} --initial-advertise-peer-urls={peer}",
        database.desk.dir.join(file).display(),
        member.data().display(),
        peer = member.peer(),
    );
    let (harness, args) = (Harness::find(), args.split(' ').collect::<Vec<_>>());
    let (is_ok, text) = run(&harness.etcd_program(line, "etcdutl"), &args);
    assert!(is_ok, "{text}");
    member.start(&harness, Program::Etcd(line), CHEAP_LOGINS)
}

fn ctl(member: &Member, line: &str) -> String {
    member.ctl(&Harness::find(), &line.split(' ').collect::<Vec<_>>())
}

fn ctl_json(member: &Member, line: &str) -> Value {
    serde_json::from_str(&ctl(member, &format!("{line} -w json"))).expect("JSON")
}

fn grant(member: &Member, line: &str) -> String {
    format!(
        "{:x}",
        ctl_json(member, &format!("lease grant {line}"))["ID"]
            .as_i64()
            .expect("a lease ID")
    )
}

/// The hash, the keys, the leases and the users, as root sees them.
fn contents(member: &Member) -> Value {
    let hash = &ctl_json(member, &format!("{ROOT} endpoint hashkv"))[0]["HashKV"];
    let listed = ctl(member, &format!("{ROOT} lease list"));
    let mut ids: Vec<&str> = listed.lines().skip(1).collect();
    ids.sort();
    let leases = ids.iter().map(|id| {
        let lease = ctl_json(member, &format!("{ROOT} lease timetolive {id} --keys"));
        json!([id, lease["granted-ttl"], lease["keys"]])
    });
    json!({
        "hash": [hash["hash"].as_u64().expect("a hash"), hash["compact_revision"], hash["header"]["revision"]],
        "keys": ctl_json(member, &format!("{ROOT} get a --from-key"))["kvs"],
        "leases": leases.collect::<Vec<_>>(),
        "users": ctl(member, &format!("{ROOT} user list")),
        "auth": ctl(member, &format!("{ROOT} auth status")),
        "app": ctl(member, "--user=app:word get app/ --prefix"),
    })
}

#[test]
#[ignore = "needs PostgreSQL and etcd: run `cargo xtask interop`"]
fn etcd_moves_into_a_journal_and_back_with_its_hash_leases_and_users() {
    let lines = Harness::find().pairs().iter().map(|(etcd, _)| etcd.line());
    for line in lines.filter(|line| *line != "3.8") {
        let database = Database::start(1);
        let [old, member, new] = ["old", "member", "new"].map(Member::new);
        let _etcd = old.start(&Harness::find(), Program::Etcd(line), CHEAP_LOGINS);
        let lease = grant(&old, "900");
        for step in [
            "put app/a 1",
            "put app/a 2",
            "put gone 1",
            "compaction 3 --physical",
            "del gone",
            &format!("put app/leased 1 --lease={lease}"),
            "user add root:secret",
            "user grant-role root root",
            "user add app:word",
            "role add app",
            "role grant-permission app read app/ --prefix",
            "user grant-role app app",
            "auth enable",
        ] {
            ctl(&old, step);
        }
        let import = format!("journal import --from-endpoints={}", old.endpoint());
        database.fails(&import, "--user");
        assert_eq!(database.json(&format!("{import} {ROOT}"))["revision"], 6);
        let _server = serve(&database, &member, line);
        assert_eq!(contents(&member), contents(&old), "{line}");
        assert_eq!(ctl(&member, &format!("{ROOT} get gone --rev=4")), "gone\n1\n");

        let lease = grant(&member, &format!("800 {ROOT}"));
        for step in [
            &format!("put app/b 1 --lease={lease}"),
            "del app/a",
            "user add new:word",
            "compaction 7 --physical",
        ] {
            ctl(&member, &format!("{ROOT} {step}"));
        }
        let expected = contents(&member);
        assert_eq!(
            database.json("journal status")["members"][0]["client_urls"],
            json!([member.endpoint()])
        );
        assert_eq!(database.json("journal snapshot --seal final.db")["revision"], 8);
        database.fails(
            &format!("ctl --endpoints={} {ROOT} put late 1", member.endpoint()),
            "Error",
        );
        assert_eq!(database.json("journal status")["halt"]["reason"], "sealed");
        let _etcd = restore(&database, "final.db", &new, line);
        assert_eq!(contents(&new), expected, "{line}");
    }
}

#[test]
#[ignore = "needs PostgreSQL and etcd: run `cargo xtask interop`"]
fn an_import_fails_if_the_source_is_written_to_but_not_if_a_lease_ends() {
    let (database, source) = (Database::start(1), Member::new("source"));
    let _etcd = source.start(&Harness::find(), Program::Etcd("3.7"), &[]);
    let lease = grant(&source, "900");
    for key in [
        &format!("a 1 --lease={lease}"),
        &format!("b 1 --lease={lease}"),
        "c 1",
    ] {
        ctl(&source, &format!("put {key}"));
    }
    let old_id = database.json("journal create")["cluster_id"].clone();
    for (change, expected) in [
        ("put d 1", "the key \"d\" has changed"),
        ("del c", "the key \"c\" has changed"),
        ("del b", "the key \"b\" has changed"),
        ("lease grant 900", "it has granted a lease"),
        ("role add new", "its users or roles have changed"),
        (&format!("lease revoke {lease}"), "Imported revision 7"),
    ] {
        assert_eq!(database.json("journal status")["cluster_id"], old_id);
        // Hold the import up after it has taken the snapshot.
        let mut session = database.postgres.session(0).unwrap();
        session.sql("BEGIN; LOCK mainstay.chunk IN SHARE MODE").unwrap();
        let import = database.spawn(&format!(
            "journal import --replace --from-endpoints={}",
            source.endpoint()
        ));
        database
            .postgres
            .wait_until(0, "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted")
            .unwrap();
        ctl(&source, change);
        session.sql("COMMIT").unwrap();
        let (is_ok, text) = database.finish(import);
        assert!(
            text.contains(expected) && is_ok == expected.starts_with("Imported"),
            "{change}: {text}"
        );
    }
}

/// Runs the commands that `journal status` suggests for a halted journal, exactly as printed.
fn follow_advice(database: &Database) {
    let status = database.json("journal status");
    let advice = status["halt"]["explanation"].as_str().expect("a halt");
    assert!(database.ok("journal status").contains(advice));
    for command in advice.split('`').skip(1).step_by(2) {
        database.ok(command.strip_prefix("mainstay ").expect("a command"));
    }
}

#[test]
#[ignore = "needs PostgreSQL and etcd: run `cargo xtask interop`"]
fn the_printed_commands_end_a_halt() {
    let (mut database, member) = (Database::start(2), Member::new("halted"));
    database.ok("journal create");
    let mut server = serve(&database, &member, "");
    ctl(&member, "put a 1");
    database.ok("journal snapshot --seal final.db");
    follow_advice(&database);
    assert!(!server.wait().success());
    let mut server = serve(&database, &member, "");

    database.postgres.detach(1).unwrap();
    ctl(&member, "put b 2");
    database.postgres.fail_over_to_lagging(1).unwrap();
    eventually("the journal halts", || {
        let (_, text) = database.finish(database.spawn("journal status"));
        text.contains("HALTED").then_some(())
    });
    database.fails("journal snapshot --seal short.db", "has lost writes");
    // The data file of the running member would do as well.
    eventually("the data file has the last write", || {
        let line = format!(
            "journal import --journal-schema=other --replace {}",
            member.db().display()
        );
        database
            .finish(database.spawn(&line))
            .1
            .contains("revision 3 ")
            .then_some(())
    });
    follow_advice(&database);
    assert!(!server.wait().success());
    let _server = serve(&database, &member, "");
    assert_eq!(ctl(&member, "get a --from-key"), "a\n1\nb\n2\n");
    assert_eq!(ctl_json(&member, "put c 3")["header"]["revision"], 1_000_000_004);
}

/// Kills a process when the test ends.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The transaction with which Kubernetes creates, updates or deletes an object. They are all that kine accepts.
fn txn(key: &str, mod_revision: i64, put_with_lease: Option<i64>) -> Question {
    let key = format!("key: \"{}\"", key.as_bytes().escape_ascii());
    let success = match put_with_lease {
        Some(lease) => format!(r#"request_put {{ {key} value: "\x00\xff\x07" lease: {lease} }}"#),
        None => format!("request_delete_range {{ {key} }}"),
    };
    let mut request =
        format!("compare {{ {key} target: MOD mod_revision: {mod_revision} }} success {{ {success} }}");
    if mod_revision != 0 {
        request += &format!(" failure {{ request_range {{ {key} }} }}");
    }
    Question::new("etcdserverpb.KV/Txn", &request)
}

#[test]
#[ignore = "needs PostgreSQL and kine: run `cargo xtask interop`"]
fn kine_moves_into_a_journal_with_every_revision() {
    for is_sqlite in [true, false] {
        let (database, harness) = (Database::start(1), Harness::find());
        let [kine, member, etcd] = ["kine", "member", "etcd"].map(Member::new);
        database
            .postgres
            .sql(0, "CREATE SCHEMA kine AUTHORIZATION mainstay")
            .unwrap();
        let endpoint = format!(
            "--endpoint={}?sslmode=disable&search_path=kine",
            database.postgres.url_of(&[0])
        );
        let mut command = Command::new(harness.peers.join("kine"));
        command
            .arg(format!("--listen-address=127.0.0.1:{}", kine.client_port()))
            .arg("--metrics-bind-address=0");
        command
            .args((!is_sqlite).then_some(endpoint))
            .current_dir(&kine.dir)
            .stderr(Stdio::null());
        let _kine = Process(command.spawn().expect("kine runs"));
        eventually("kine listens", || {
            TcpStream::connect(("127.0.0.1", kine.client_port())).ok()
        });
        let write = |questions: &[Question]| {
            let answers = harness.ask(&kine.endpoint(), questions);
            assert!(
                answers
                    .iter()
                    .all(|answer| answer.code == "OK" && answer.answers[0]["succeeded"] == true),
                "{answers:?}"
            );
            let revision = answers.last().unwrap().answers[0]["header"]["revision"].to_string();
            revision.trim_matches('"').parse::<i64>().unwrap()
        };
        // Each page ends with a key that is a prefix of the next one, which careless paging would skip.
        let pods = (0..1100).map(|at| format!("/registry/pods/{:03}{}", at / 5, "\u{1}".repeat(at % 5)));
        let others = ["/bootstrap/k3s", "#early", "late", "übrig"].map(String::from);
        write(
            &pods
                .chain(others)
                .map(|key| txn(&key, 0, Some(0)))
                .collect::<Vec<_>>(),
        );
        write(&[txn("/registry/events/a", 0, Some(3660))]);
        for (key, second) in [("/deleted", None), ("/updated", Some(0))] {
            write(&[txn(key, write(&[txn(key, 0, Some(0))]), second)]);
        }
        let list = |member: &Member| {
            let mut listed = ctl_json(member, "get ! \u{10ffff}");
            conformance::without(&mut listed, &["version"]);
            let mut pairs = listed["kvs"].as_array().cloned().unwrap();
            pairs.retain(|pair| pair["key"] != STANDARD.encode("compact_rev_key"));
            (listed["header"]["revision"].as_i64().unwrap(), pairs)
        };
        let (revision, pairs) = list(&kine);
        assert!(pairs.len() >= 1106, "{}", pairs.len());

        database.fails(
            &format!("journal import --from-endpoints={}", kine.endpoint()),
            "--from-kine",
        );
        database.fails(
            &format!("snapshot save kine.db --endpoints={}", kine.endpoint()),
            "--from-kine",
        );
        database.ok(&format!(
            "snapshot save --from-kine kine.db --endpoints={}",
            kine.endpoint()
        ));
        database.ok("journal import kine.db");
        let _member = serve(&database, &member, "");
        let _etcd = restore(&database, "kine.db", &etcd, "3.7");
        for new in [&member, &etcd] {
            assert!(list(new) == (revision, pairs.clone()), "sqlite: {is_sqlite}");
            let lease = ctl(new, "lease timetolive e4c --keys");
            assert!(
                lease.contains("TTL(3660s)") && lease.contains("/registry/events/a"),
                "{lease}"
            );
            database.fails(
                &format!("ctl --endpoints={} get a --rev={}", new.endpoint(), revision - 1),
                "compacted",
            );
            assert_eq!(
                ctl_json(new, "put /updated 2")["header"]["revision"],
                revision + 1
            );
        }
        database.fails(
            &format!("snapshot save --from-kine x.db --endpoints={}", etcd.endpoint()),
            "not kine",
        );
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn mistakes_with_a_database_are_explained_and_change_nothing() {
    let database = Database::start(1);
    let (url, password) = (database.postgres.url(), database.postgres.password());
    for command in ["journal status", "journal snapshot a.db"] {
        database.fails(command, "journal create");
    }
    database.fails(
        &format!("journal create --journal={}", url.replace(password, "wrong")),
        "password",
    );
    std::fs::write(database.desk.dir.join("text"), "not a snapshot").unwrap();
    database.fails("journal import text", "text is not a snapshot");
    database.fails("journal import missing.db", "no such file");
    database.fails("journal status", "journal create");

    let creators: Vec<Child> = (0..4).map(|_| database.spawn("journal create")).collect();
    let said: Vec<(bool, String)> = creators.into_iter().map(|child| database.finish(child)).collect();
    assert!(said.iter().all(|(is_ok, _)| *is_ok), "{said:?}");
    assert_eq!(
        said.iter()
            .filter(|(_, text)| text.starts_with("Created"))
            .count(),
        1,
        "{said:?}"
    );
    let member = Member::new("mistakes");
    let server = serve(&database, &member, "");
    database.ok(&format!("ctl --endpoints={} put a 1", member.endpoint()));
    drop(server);

    let before = database.json("journal status");
    database.ok("journal snapshot a.db");
    database.fails("journal import a.db", "--replace");
    database.fails(
        "journal import a.db --replace --bump-revision=9223372036854775807",
        "too large",
    );
    database.fails("journal import text --replace", "is not a snapshot");
    database.fails("journal snapshot --seal missing/a.db", "no such file");
    assert_eq!(database.json("journal create")["created"], false);
    let after = database.json("journal status");
    assert_eq!(
        [&after["cluster_id"], &after["halt"]],
        [&before["cluster_id"], &Value::Null]
    );
    for is_new in [true, false] {
        let imported = database.json("journal import a.db --journal-schema=copy");
        assert_eq!(
            [&imported["created"], &imported["revision"]],
            [&json!(is_new), &json!(2)]
        );
    }
}

#[test]
fn mistakes_on_the_command_line_never_show_the_password() {
    let harness = Harness::find();
    for (line, expected) in [
        ("journal create", "no database is given"),
        ("journal URL", "unrecognized subcommand"),
        ("journal import URL", "belongs in --journal=URL"),
        ("journal import --from-endpoints=URL", "belongs in --journal=URL"),
        ("journal import a --bump-revision --journal=URL", "invalid value"),
        ("journal import --journal=URL", "usage: journal import"),
        ("journal import a --bump-revision=-1", "negative"),
        ("journal create --journal=URL --journal-schema=", "empty"),
        (
            "journal create --journal=URL --journal-durability=none",
            "standby or server",
        ),
        (
            "journal create --journal=mysql://u:hunter2@db",
            "must be a URL that begins with postgres://",
        ),
        ("dev --journal=URL", "unexpected value"),
    ] {
        let line = line.replace("URL", "postgres://u:hunter2@db/x?password=hunter2");
        let (is_ok, text) = run(&harness.mainstay, &line.split(' ').collect::<Vec<_>>());
        assert!(
            !is_ok && text.contains(expected) && !text.contains("hunter2"),
            "{line}: {text}"
        );
    }
}

#[test]
#[ignore = "needs PostgreSQL and a network namespace"]
fn a_development_journal_works_as_printed_and_leaves_nothing_behind() {
    let (harness, desk) = (Harness::find(), Member::new("dev-journal"));
    // Another test uses the same fixed ports, so this one needs its own network. PostgreSQL won't run as root there.
    let script =
        "ip link set lo up && exec unshare --map-user=1000 --map-group=1000 \"$0\" dev --journal --members=2";
    let mut command = Command::new("unshare");
    command
        .args(["--map-root-user", "--net", "--ipc", "sh", "-c", script])
        .arg(&harness.mainstay);
    let mut dev = Process(
        command
            .env("TMPDIR", &desk.dir)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap(),
    );
    let lines = BufReader::new(dev.0.stdout.take().unwrap())
        .lines()
        .map(Result::unwrap);
    let lines: Vec<String> = lines.take_while(|line| !line.contains("Ctrl-C")).collect();
    let printed: Vec<String> = lines
        .into_iter()
        .skip_while(|line| !line.contains("export"))
        .collect();
    let script = printed.join("\n") + "\"$0\" ctl put a 1; \"$0\" ctl --endpoints=localhost:22379 get a";
    let target = format!("--target={}", dev.0.id());
    let args = [
        &target,
        "--user",
        "--net",
        "--preserve-credentials",
        "sh",
        "-ec",
        &script,
        harness.mainstay.to_str().unwrap(),
    ];
    let (is_ok, text) = run(Path::new("nsenter"), &args);
    assert!(
        is_ok && text.contains("http://localhost:22379") && text.ends_with("OK\na\n1\n"),
        "{text}"
    );
    conformance::signal(&dev.0, "TERM");
    assert!(dev.0.wait().unwrap().success());
    assert_eq!(std::fs::read_dir(&desk.dir).unwrap().count(), 0);
}
