//! Members on a journal while real PostgreSQL servers fail over, and while members and commands are killed.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, thread};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use conformance::checking_client::CheckingClient;
use conformance::cluster::Cluster;
use conformance::journal::Database;
use conformance::{Member, Program, Server, Stop, copy, eventually, http, page};
use local_postgres::OldPrimary;
use serde_json::{Value, json};

const OURS: Program = Program::Mainstay("");

/// Sends a request to the JSON gateway. Returns `None` unless it succeeds.
fn post(member: &Member, path: &str, request: &Value) -> Option<Value> {
    let body = request.to_string();
    let head = format!(
        "POST /v3/{path} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {}",
        body.len()
    );
    let response = http(member.client_port(), &format!("{head}\r\n\r\n{body}")).ok()?;
    let response: Value = serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()?;
    response["header"].is_object().then_some(response)
}

/// The gateway writes 64-bit numbers as strings.
fn number(value: &Value) -> i64 {
    value
        .as_str()
        .and_then(|text| text.parse().ok())
        .expect("a number")
}

/// Returns the revision of the write.
fn put(member: &Member, key: &str, value: &[u8]) -> Option<i64> {
    let request = json!({"key": STANDARD.encode(key), "value": STANDARD.encode(value)});
    post(member, "kv/put", &request).map(|response| number(&response["header"]["revision"]))
}

/// Makes the log longer without changing the store, by deleting a huge key that doesn't exist.
fn pad_log(member: &Member, bytes: usize) -> Option<Value> {
    post(
        member,
        "kv/deleterange",
        &json!({"key": "eHh4".repeat(bytes / 3)}),
    )
}

/// A member's hash of all revisions up to `revision`, or up to the latest acknowledged one for 0.
fn hash(member: &Member, revision: i64) -> u64 {
    eventually("a hash", || {
        post(member, "kv/range", &json!({"key": "eA=="}))?;
        post(member, "maintenance/hashkv", &json!({"revision": revision}))?["hash"].as_u64()
    })
}

/// The same hash, computed from nothing but the database.
fn exported_hash(database: &Database, schema: &str, revision: i64) -> u64 {
    database.ok(&format!("journal snapshot --journal-schema={schema} export.db"));
    let hash = database.json(&format!("utl hashkv --rev={revision} export.db"))["hash"].as_u64();
    fs::remove_file(database.desk.dir.join("export.db")).expect("the export is removed");
    hash.expect("a hash")
}

/// Waits until a member serves. Like a supervisor, it restarts a member that has exited for a reason that only needs that.
fn supervise(cluster: &mut Cluster, at: usize) {
    eventually(&format!("member {at} serves"), || {
        if cluster.server(at).ended().is_some() {
            let log = cluster.server(at).log();
            assert!(
                log.contains("was out of date") || log.contains("a similar ID"),
                "{log}"
            );
            cluster.spawn(at, &[]);
        }
        cluster.members[at].healthy().then_some(())
    });
}

/// The long form has 100 failovers and 500 kills. testing.md lists what the `endurance` client checks.
#[test]
#[ignore = "needs PostgreSQL and etcd: run `cargo xtask interop`"]
fn a_history_is_linearizable_through_failovers_and_kills() {
    const KILLS_PER_FAILOVER: usize = 5;
    let mut database = Database::start(2);
    database.ok("journal create");
    let flags = ["--journal-snapshot-bytes=65536"];
    let mut cluster = Cluster::start(&database.harness, "journal-history", &[OURS; 3], &flags);
    let endpoints = Vec::from_iter(cluster.members.iter().map(Member::endpoint));
    let mut client = CheckingClient::start(&database.harness, "endurance", &endpoints, &["-pause=20ms"]);
    let (mut random, began) = (fastrand::Rng::with_seed(42), Instant::now());
    let failovers = if database.harness.is_long { 100 } else { 6 };
    for round in 1..=failovers {
        let fate = [OldPrimary::Killed, OldPrimary::Running][round % 2];
        // Usually members die one by one, but every fifth round begins with the loss of all of them and their disks.
        let loses_all = round % 5 == 0;
        let (mut postgres, moment) = (Some(&mut database.postgres), random.usize(..KILLS_PER_FAILOVER));
        let old_primary = thread::scope(|scope| {
            let mut failover = None;
            for kill in 0..KILLS_PER_FAILOVER {
                let is_total = loses_all && kill < 3;
                let at = if is_total { kill } else { random.usize(..3) };
                if !is_total {
                    supervise(&mut cluster, at);
                }
                if let Some(postgres) = postgres.take_if(|_| kill == moment) {
                    failover = Some(scope.spawn(move || postgres.fail_over(fate).unwrap()));
                }
                cluster.stop(at, Stop::Kill);
                if is_total || random.bool() {
                    fs::remove_dir_all(cluster.members[at].data()).unwrap();
                }
                match (is_total, kill) {
                    (true, 2) => (0..3).for_each(|at| cluster.spawn(at, &[])),
                    (true, _) => {}
                    (false, _) => cluster.spawn(at, &[]),
                }
            }
            failover.unwrap().join().unwrap()
        });
        (0..3).for_each(|at| supervise(&mut cluster, at));
        // The old primary may still be running, and must not get in the way.
        client.wait(10);
        pad_log(&cluster.members[round % 3], 500_000);
        database.postgres.rebuild(old_primary).unwrap();
        if round % 3 == 0 {
            // In such a storm, hardly any member lives long enough to take over, store snapshots and expire leases.
            cluster.leader();
            client.wait(30);
        }
        if round % 25 == 3 {
            eprintln!("{round} failovers in {:.0?}: {}", began.elapsed(), client.check());
        }
    }
    let report: Value = serde_json::from_str(&client.end()).unwrap();
    eprintln!("{failovers} failovers in {:.0?}: {report}", began.elapsed());
    let revision = report["revision"].as_i64().unwrap();
    let exported = exported_hash(&database, "mainstay", revision);
    for member in &cluster.members {
        assert_eq!(hash(member, revision), exported);
    }
    let status = database.json("journal status");
    assert!(
        status["log"]["first_row"].as_u64() > Some(1),
        "nothing was trimmed: {status}"
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn an_asynchronous_failover_halts_the_journal_and_the_printed_commands_bring_all_writes_back() {
    const HEARTBEATS: &str = "SELECT sum(heartbeat) FROM mainstay.member";
    let mut database = Database::start(2);
    database.ok("journal create");
    let mut cluster = Cluster::start(&database.harness, "journal-loss", &[OURS; 3], &[]);
    // Member 2 never sees the lost writes, so it has no reason of its own not to use their revisions again.
    cluster.server(2).signal("STOP");
    database.postgres.detach(1).unwrap();
    let written: BTreeMap<String, i64> = (0..100)
        .map(|n| format!("lost/{n}"))
        .map(|key| {
            (
                STANDARD.encode(&key),
                put(&cluster.members[1], &key, b"1").unwrap(),
            )
        })
        .collect();
    (0..2).for_each(|at| cluster.server(at).signal("STOP"));
    database.postgres.fail_over_to_lagging(1).unwrap();

    // Give that member a head start on the new primary.
    let before = database.postgres.sql(1, HEARTBEATS).unwrap();
    cluster.server(2).signal("CONT");
    let early = database.spawn(&format!("ctl --endpoints={} put early 1", cluster.endpoint(2)));
    let has_tried = format!("SELECT ({HEARTBEATS}) >= {before} + 3");
    database.postgres.wait_until(1, &has_tried).unwrap();
    (0..2).for_each(|at| cluster.server(at).signal("CONT"));
    let (has_written, text) = database.finish(early);
    assert!(!has_written, "a revision was used again: {text}");

    for at in cluster.all() {
        eventually("the member logs the halt", || {
            cluster
                .server(at)
                .log()
                .contains("the journal is halted")
                .then_some(())
        });
        let ctl = format!("ctl --endpoints={}", cluster.endpoint(at));
        database.fails(&format!("{ctl} put late 1"), "corrupt cluster");
        database.fails(&format!("{ctl} get late"), "corrupt cluster");
        assert_eq!(database.ok(&format!("{ctl} get early --consistency=s")), "");
        assert!(page(cluster.members[at].client_port(), "/readyz").contains(" 503 "));
    }
    let status = database.json("journal status");
    let advice = status["halt"]["explanation"].as_str().unwrap();
    for command in advice.split('`').skip(1).step_by(2) {
        database.ok(command.strip_prefix("mainstay ").unwrap());
    }

    for at in cluster.all() {
        assert!(!cluster.server(at).wait().success());
    }
    cluster.start_all();
    let everything = json!({"key": "AA==", "range_end": "AA=="});
    for member in &cluster.members {
        let listed = post(member, "kv/range", &everything).unwrap();
        let pairs = listed["kvs"].as_array().unwrap().iter();
        let found = pairs.map(|pair| {
            (
                pair["key"].as_str().unwrap().to_owned(),
                number(&pair["mod_revision"]),
            )
        });
        assert_eq!(BTreeMap::from_iter(found), written);
    }
    assert!(put(&cluster.members[2], "new", b"1").unwrap() > 1_000_000_000);
}

#[test]
#[ignore = "needs PostgreSQL and etcd: run `cargo xtask interop`"]
fn renewed_leases_survive_an_outage_and_a_frozen_leader() {
    const TTL: Duration = Duration::from_secs(10);
    let mut database = Database::start(2);
    database.ok("journal create");
    let mut cluster = Cluster::start(&database.harness, "journal-leases", &[OURS; 3], &[]);
    cluster.make_leader(0);
    let (followers, ttl) = (
        [1, 2].map(|at| cluster.endpoint(at)),
        format!("-ttl={}", TTL.as_secs()),
    );
    let mut holder = CheckingClient::start(&database.harness, "leases", &followers, &["-count=10000", &ttl]);
    holder.wait(1);

    (0..3).for_each(|server| database.postgres.kill(server).unwrap());
    thread::sleep(3 * TTL);
    (0..3).for_each(|server| database.postgres.restart(server).unwrap());
    holder.wait(1);

    // When this leader wakes up, all its timers have run out.
    cluster.make_leader(0);
    cluster.server(0).signal("STOP");
    thread::sleep(2 * TTL);
    cluster.server(0).signal("CONT");
    cluster.wait(0);
    holder.wait(1);
    let count = |at: usize| {
        let listed = post(&cluster.members[at], "lease/leases", &json!({}))?;
        Some(listed["leases"].as_array().map_or(0, Vec::len))
    };
    assert_eq!([0, 1, 2].map(count), [Some(10_000); 3]);

    drop(holder);
    eventually("the abandoned leases expire", || {
        count(0).filter(|left| *left == 0)
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn the_death_of_the_leader_hardly_extends_a_lease() {
    const TTL: Duration = Duration::from_secs(15);
    let database = Database::start(2);
    database.ok("journal create");
    let mut cluster = Cluster::start(&database.harness, "journal-expiry", &[OURS; 3], &[]);
    cluster.make_leader(0);
    let asked_at = Instant::now();
    post(&cluster.members[1], "lease/grant", &json!({"TTL": TTL.as_secs()})).unwrap();
    // The worst moment is just before the leader would have revoked the lease.
    thread::sleep(TTL.saturating_sub(asked_at.elapsed() + Duration::from_millis(200)));
    cluster.stop(0, Stop::Kill);
    eventually("the lease expires", || {
        let listed = post(&cluster.members[2], "lease/leases", &json!({}))?;
        listed["leases"].is_null().then_some(())
    });
    let late = asked_at
        .elapsed()
        .checked_sub(TTL)
        .expect("the lease has lived for its TTL");
    eprintln!("the lease ended {late:.1?} late");
    // We promise four seconds, but only the long form runs with nothing else on the machine.
    let limit = if database.harness.is_long {
        Duration::from_secs(4)
    } else {
        TTL
    };
    assert!(late <= limit, "{late:?}");
}

/// A proxy for PostgreSQL that stalls a process at the end of a chosen transaction, so that a test can kill it there.
struct Tripwire {
    url: String,
    /// For connections that are opened from now on, how many more transactions may end.
    allowance: Arc<Mutex<Arc<AtomicUsize>>>,
}

impl Tripwire {
    fn start(database: &Database) -> Tripwire {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let (own, port) = (
            listener.local_addr().expect("an address"),
            database.postgres.port(0),
        );
        let url = database
            .postgres
            .url()
            .replace(&format!("127.0.0.1:{port}"), &own.to_string());
        let allowance = Arc::new(Mutex::new(Arc::new(AtomicUsize::new(usize::MAX))));
        let current = allowance.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let allowance = current.lock().expect("the lock").clone();
                thread::spawn(move || relay(&client, port, &allowance));
            }
        });
        let url = url + "?sslmode=disable";
        Tripwire { url, allowance }
    }

    /// Makes the connections that are opened from now on stall at the end of their transaction number `step`. Runs
    /// `begin`, and waits for that stall or for `has_finished`. Returns the result of `begin` in either case, and whether
    /// the stall came first.
    fn run<T>(
        &self,
        step: usize,
        begin: impl FnOnce() -> T,
        has_finished: impl Fn(&mut T) -> bool,
    ) -> (T, bool) {
        let allow = |count| {
            let allowance = Arc::new(AtomicUsize::new(count));
            *self.allowance.lock().expect("the lock") = allowance.clone();
            allowance
        };
        let (left, mut begun) = (allow(step), begin());
        let is_stalled = eventually(&format!("step {step} or the end"), || {
            let is_stalled = left.load(Ordering::SeqCst) == 0;
            (is_stalled || has_finished(&mut begun)).then_some(is_stalled)
        });
        allow(usize::MAX);
        (begun, is_stalled)
    }
}

fn relay(client: &TcpStream, port: u16, allowance: &AtomicUsize) -> io::Result<()> {
    /// The message ReadyForQuery, outside of a transaction.
    const IDLE: &[u8] = b"Z\0\0\0\x05I";
    let server = &TcpStream::connect(("127.0.0.1", port))?;
    client.set_nodelay(true).and(server.set_nodelay(true))?;
    thread::scope(|scope| {
        scope.spawn(|| {
            let _ = io::copy(&mut { client }, &mut { server });
            server.shutdown(Shutdown::Both)
        });
        loop {
            let mut header = [0; 5];
            { server }.read_exact(&mut header)?;
            let [_, length @ ..] = header;
            let mut message = header.to_vec();
            server
                .take(u64::from(u32::from_be_bytes(length)) - 4)
                .read_to_end(&mut message)?;
            let spend = |left: usize| Some(left.saturating_sub(1));
            if message == IDLE && allowance.try_update(Ordering::SeqCst, Ordering::SeqCst, spend) <= Ok(1) {
                return Ok(());
            }
            { client }.write_all(&message)?;
        }
    })
}

/// With these flags and the data of [`fill`], each [`PADDING`] causes one snapshot of two chunks.
const SMALL_SNAPSHOTS: [&str; 2] = ["--journal-snapshot-bytes=1800000", "--max-request-bytes=3000000"];
const PADDING: usize = 1_900_000;

fn fill(member: &Member) {
    for key in ["a", "b", "c"] {
        put(member, key, &vec![7; 400_000]).expect("a write");
    }
}

/// Makes a snapshot due, and returns the last index before that.
fn ask_for_snapshot(member: &Member) -> i64 {
    let status = post(member, "maintenance/status", &json!({})).expect("a status");
    pad_log(member, PADDING).expect("a write");
    number(&status["raftIndex"])
}

/// Whether the server has stored a snapshot that goes beyond `index`, and has trimmed the log.
fn has_stored(server: &Server, index: i64) -> bool {
    let log = server.log();
    let mut lines = log
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok());
    lines.any(|line| {
        line["msg"] == "stored a snapshot in the journal" && line["snapshot-index"].as_i64() > Some(index)
    })
}

fn store_snapshot(member: &Member, server: &Server) {
    let index = ask_for_snapshot(member);
    eventually("a snapshot is stored", || has_stored(server, index).then_some(()));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_kill_at_each_step_of_a_snapshot_and_a_trim_loses_nothing() {
    let (database, member) = (Database::start(0), Member::new("journal-snapshots"));
    let wire = Tripwire::start(&database);
    let harness = database.harness_with(&wire.url);
    database.ok("journal create");
    let mut server = member.start(&harness, OURS, &SMALL_SNAPSHOTS);
    fill(&member);
    let mut steps_after_commit = 0;
    for step in 1.. {
        // This must succeed whatever the last kill has left behind, and must clear that away.
        pad_log(&member, PADDING).unwrap();
        // A restarted member may first make up for the interrupted snapshot, so wait for one that has the new padding.
        let padded = format!(
            "SELECT min(last_index) FROM mainstay.log WHERE bytes > (SELECT max(bytes) FROM mainstay.log) - {PADDING}"
        );
        let padded: i64 = database.postgres.sql(0, &padded).unwrap().parse().unwrap();
        eventually("a snapshot is stored", || {
            has_stored(&server, padded - 1).then_some(())
        });
        let status = database.json("journal status");
        assert_eq!(
            status["log"]["first_row"], status["snapshots"][1]["row"],
            "{status}"
        );
        let leftovers = format!(
            "SELECT (SELECT count(*) FROM mainstay.chunk) = (SELECT sum(chunks) FROM mainstay.snapshot HAVING count(*) = 2), \
             (SELECT count(*) FROM mainstay.log) < {} - {} + 10",
            status["log"]["last_row"], status["log"]["first_row"]
        );
        assert_eq!(
            database.postgres.sql(0, &leftovers).unwrap(),
            "t|t",
            "step {step}"
        );

        put(&member, &format!("step/{step}"), b"1").unwrap();
        let expected = hash(&member, 0);
        let (_, is_stalled) = wire.run(
            step,
            || ask_for_snapshot(&member),
            |index| has_stored(&server, *index),
        );
        server.stop(Stop::Kill);
        if !is_stalled {
            eprintln!("a snapshot and a trim have {step} steps");
            break;
        }
        steps_after_commit +=
            usize::from(database.json("journal status")["snapshots"][0] != status["snapshots"][0]);
        assert_eq!(exported_hash(&database, "mainstay", 0), expected, "step {step}");
        server = member.start(&harness, OURS, &SMALL_SNAPSHOTS);
        assert_eq!(hash(&member, 0), expected, "step {step}");
    }
    assert!(steps_after_commit >= 2, "no kill has hit the trim");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_kill_at_each_step_of_a_start_does_no_harm() {
    let database = Database::start(0);
    let [leader, member] = ["journal-leader", "journal-starter"].map(Member::new);
    let wire = Tripwire::start(&database);
    let wired = database.harness_with(&wire.url);
    database.ok("journal create");
    let server = leader.start(&database.harness, OURS, &SMALL_SNAPSHOTS);
    let keep_cache = |name: &str| {
        member.start(&database.harness, OURS, &[]).stop(Stop::Term);
        copy(&member.data(), &member.dir.join(name));
    };
    keep_cache("trimmed");
    fill(&leader);
    (0..2).for_each(|_| store_snapshot(&leader, &server));
    keep_cache("recent");
    put(&leader, "missed", b"1").unwrap();
    fs::create_dir(member.dir.join("empty")).unwrap();
    let expected = hash(&leader, 0);

    for cache in ["empty", "trimmed", "recent"] {
        let is_killed_at = |step: &usize| {
            fs::remove_dir_all(member.data()).unwrap();
            copy(&member.dir.join(cache), &member.data());
            let is_ready = |server: &mut Server| server.log().contains("ready to serve client requests");
            let (victim, is_stalled) = wire.run(*step, || member.spawn(&wired, OURS, &[]), is_ready);
            assert!(is_stalled || victim.log().contains("loading a snapshot") == (cache != "recent"));
            victim.stop(Stop::Kill);
            let next = member.start(&database.harness, OURS, &[]);
            assert_eq!(hash(&member, 0), expected, "{cache} cache, step {step}");
            next.stop(Stop::Term);
            is_stalled
        };
        let steps = (1..).take_while(is_killed_at).count();
        eprintln!("a start with the {cache} cache has {steps} steps");
        assert!(steps >= 5);
    }
    // Each process has removed the one that was killed before it.
    let members = &database.json("journal status")["members"];
    assert_eq!(members.as_array().unwrap().len(), 1, "{members}");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_kill_at_each_step_of_an_import_leaves_all_or_nothing() {
    let (database, source) = (Database::start(0), Member::new("journal-source"));
    let wire = Tripwire::start(&database);
    database.ok("journal create");
    let server = source.start(&database.harness, OURS, &[]);
    let [old, new] = ["old.db", "new.db"].map(|file| {
        put(&source, file, &vec![7; 700_000]).unwrap();
        database.ok(&format!("snapshot save --endpoints={} {file}", source.endpoint()));
        hash(&source, 0)
    });
    server.stop(Stop::Term);

    for replaces in [false, true] {
        let is_killed_at = |step: &usize| {
            let schema = format!("import_{replaces}_{step}");
            let mut import = format!("journal import --journal-schema={schema}");
            if replaces {
                database.ok(&format!("{import} old.db"));
                import += " --replace";
            }
            let mut command = database.command(&format!("{import} new.db"));
            command
                .env("ETCD_JOURNAL", &wire.url)
                .env("TMPDIR", &database.desk.dir);
            let (mut victim, is_stalled) = wire.run(
                *step,
                || command.spawn().unwrap(),
                |victim| victim.try_wait().unwrap().is_some(),
            );
            victim.kill().unwrap();
            let (is_ok, text) = database.finish(victim);
            assert!(is_stalled || is_ok, "{text}");

            let status = database.spawn(&format!("journal status --journal-schema={schema}"));
            let (exists, text) = database.finish(status);
            assert!(
                exists || (!replaces && text.contains("journal create")),
                "step {step}: {text}"
            );
            if exists {
                let found = exported_hash(&database, &schema, 0);
                assert!(found == new || (replaces && found == old), "step {step}");
            }
            database.ok(&format!("{import} new.db"));
            assert_eq!(exported_hash(&database, &schema, 0), new, "step {step}");
            is_stalled
        };
        let steps = (1..).take_while(is_killed_at).count();
        eprintln!("an import has {steps} steps");
        assert!(steps >= 5);
    }
}
