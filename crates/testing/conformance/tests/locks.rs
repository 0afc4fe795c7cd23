//! Tests locks and elections through the JSON gateway while clients wait or disconnect, leases expire, and the member
//! restarts. The scenarios run against both etcd and Mainstay, and the results must match.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::thread::{JoinHandle, spawn};
use std::time::Duration;

use conformance::{Harness, Member, Program, Stop, agree, eventually, run, signal, without};
use serde_json::{Value, json};

fn request(path: &str, body: &Value) -> String {
    let body = body.to_string();
    let length = body.len();
    format!(
        "POST /v3/{path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    )
}

fn ask(port: u16, request: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    // No lock in these tests takes this long to acquire.
    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
    stream.write_all(request.as_bytes())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

/// The HTTP status and the response, without the fields that differ between two runs of one program.
fn post(port: u16, path: &str, body: &Value) -> Value {
    let answer = ask(port, &request(path, body)).expect("the server answers");
    // Go's protobuf library deliberately mixes plain and non-breaking spaces in its messages.
    let answer = answer.replace('\u{a0}', " ");
    let (head, body) = answer.split_once("\r\n\r\n").expect("an answer has a head");
    let status = head.split(' ').nth(1).unwrap_or_default().to_string();
    let mut body: Value = serde_json::from_str(body).unwrap_or_else(|_| json!(body));
    without(
        &mut body,
        &["cluster_id", "member_id", "raft_term", "revision", "rev"],
    );
    json!([path, status, body])
}

/// Sends a request from another thread, because the response takes time.
fn wait_for(port: u16, path: &'static str, body: Value) -> JoinHandle<Value> {
    spawn(move || post(port, path, &body))
}

/// Base64, which JSON uses for bytes.
fn bytes(text: &str) -> String {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut out = String::new();
    for three in text.as_bytes().chunks(3) {
        let bits = (0..3).fold(0_usize, |bits, n| {
            bits << 8 | three.get(n).map_or(0, |b| usize::from(*b))
        });
        for n in 0..4 {
            let letter = char::from(LETTERS[bits >> (18 - 6 * n) & 63]);
            out.push(if n <= three.len() { letter } else { '=' });
        }
    }
    out
}

fn grant(port: u16, lease: i64, seconds: i64) {
    post(port, "lease/grant", &json!({ "ID": lease, "TTL": seconds }));
}

/// Waits until this many keys are in the queue of a lock or an election.
fn wait_for_queue(port: u16, name: &str, wanted: usize) {
    eventually("the expected number of clients in the queue", || {
        let (from, to) = (bytes(&format!("{name}/")), bytes(&format!("{name}0")));
        let found = post(port, "kv/range", &json!({ "key": from, "range_end": to }));
        let count = found[2]["kvs"].as_array().map_or(0, Vec::len);
        (count == wanted).then_some(())
    });
}

fn locks(harness: &Harness, member: &Member, program: Program) -> Vec<Value> {
    let server = member.start(harness, program, &[]);
    let port = member.client_port();
    let lock = |name: &str, lease: i64| json!({ "name": bytes(name), "lease": lease.to_string() });
    let mut facts = vec![
        post(port, "lock/lock", &lock("l", 404)),
        post(port, "lock/lock", &json!({ "name": 5 })),
        post(port, "lock/unlock", &json!({})),
        post(port, "lock/unlock", &json!({ "key": bytes("none") })),
    ];
    for lease in 7..10 {
        grant(port, lease, 100);
    }
    facts.push(post(port, "lock/lock", &lock("l", 7)));
    // The owner may ask for the lock again, and its key keeps its value.
    post(
        port,
        "kv/put",
        &json!({ "key": bytes("l/7"), "value": bytes("owner"), "lease": 7 }),
    );
    facts.push(post(port, "lock/lock", &lock("l", 7)));
    facts.push(post(port, "kv/range", &json!({ "key": bytes("l/7") }))[2]["kvs"][0]["value"].clone());
    let waiter = wait_for(port, "lock/lock", lock("l", 8));
    wait_for_queue(port, "l", 2);
    let mut leaver = TcpStream::connect(("127.0.0.1", port)).expect("the server listens");
    leaver
        .write_all(request("lock/lock", &lock("l", 9)).as_bytes())
        .expect("the server reads");
    wait_for_queue(port, "l", 3);
    drop(leaver);
    wait_for_queue(port, "l", 2);
    facts.push(post(port, "lock/unlock", &json!({ "key": bytes("l/7") })));
    facts.push(waiter.join().expect("the waiting client has a response"));

    // An expired lease releases its lock. A client whose lease expires while it waits does not get the lock.
    grant(port, 10, 2);
    grant(port, 11, 100);
    facts.push(post(port, "lock/lock", &lock("m", 10)));
    facts.push(post(port, "lock/lock", &lock("m", 11)));
    grant(port, 12, 2);
    let late = wait_for(port, "lock/lock", lock("m", 12));
    wait_for_queue(port, "m", 2);
    wait_for_queue(port, "m", 1);
    facts.push(post(port, "lock/unlock", &json!({ "key": bytes("m/b") })));
    facts.push(late.join().expect("the second client has a response"));

    // Locks survive a restart of the server.
    server.stop(Stop::Term);
    let server = member.start(harness, program, &[]);
    facts.push(post(port, "lock/lock", &lock("l", 8)));
    let waiter = wait_for(port, "lock/lock", lock("l", 9));
    wait_for_queue(port, "l", 2);
    post(port, "lease/revoke", &json!({ "ID": 8 }));
    facts.push(waiter.join().expect("the waiting client has a response"));
    server.stop(Stop::Term);
    facts
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn locks_behave_as_in_etcd() {
    agree("locks", locks);
}

fn elections(harness: &Harness, member: &Member, program: Program) -> Vec<Value> {
    let server = member.start(harness, program, &[]);
    let port = member.client_port();
    let campaign =
        |lease: i64, value: &str| json!({ "name": bytes("e"), "lease": lease, "value": bytes(value) });
    let name = json!({ "name": bytes("e") });
    let mut facts = vec![
        post(port, "election/leader", &name),
        post(port, "election/campaign", &campaign(404, "x")),
        post(port, "election/proclaim", &json!({})),
        post(port, "election/resign", &json!({})),
        post(port, "election/resign", &json!({ "leader": { "lease": 404 } })),
        post(port, "election/observe", &json!({ "name": 5 })),
    ];
    for lease in 20..23 {
        grant(port, lease, 100);
    }
    facts.push(post(port, "election/campaign", &campaign(20, "one")));
    // The leader may campaign again with another value.
    facts.push(post(port, "election/campaign", &campaign(20, "one more")));
    facts.push(post(port, "election/leader", &name));
    let second = wait_for(port, "election/campaign", campaign(21, "two"));
    wait_for_queue(port, "e", 2);
    let mut leaver = TcpStream::connect(("127.0.0.1", port)).expect("the server listens");
    leaver
        .write_all(request("election/campaign", &campaign(22, "three")).as_bytes())
        .expect("the server reads");
    wait_for_queue(port, "e", 3);
    drop(leaver);
    wait_for_queue(port, "e", 2);
    post(port, "lease/revoke", &json!({ "ID": 20 }));
    facts.push(second.join().expect("the second is elected"));
    let gone = json!({ "name": bytes("e"), "key": bytes("e/14"), "rev": 2, "lease": 21 });
    let proclaim = json!({ "leader": gone, "value": bytes("again") });
    facts.push(post(port, "election/proclaim", &proclaim));
    facts.push(post(port, "election/resign", &json!({ "leader": gone })));
    facts.push(post(port, "election/leader", &name));
    server.stop(Stop::Term);
    facts
}

#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn elections_behave_as_in_etcd() {
    agree("elections", elections);
}

/// A client cancels a lock call and retries it with the same lease, so both calls use the same key. The cancelled call
/// cleans up by deleting its key, and that deletion can arrive after the retry. It must not remove the retry's key.
#[test]
fn a_cancelled_call_does_not_delete_the_key_of_a_repeated_one() {
    let harness = Harness::find();
    let member = Member::new("repeated-locks");
    let server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    let port = member.client_port();
    for (path, name) in [("lock/lock", "l"), ("election/campaign", "e")] {
        (1..=3).for_each(|lease| grant(port, lease, 100));
        let body = |lease: i64| json!({ "name": bytes(name), "lease": lease });
        let leaver = |lease| {
            let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("the server listens");
            socket
                .write_all(request(path, &body(lease)).as_bytes())
                .expect("the server reads");
            socket
        };
        let version = || {
            post(port, "kv/range", &json!({ "key": bytes(&format!("{name}/2")) }))[2]["kvs"][0]["version"]
                .clone()
        };
        post(port, path, &body(1));
        let first = leaver(2);
        wait_for_queue(port, name, 2);
        let repeated = wait_for(port, path, body(2));
        eventually("the key is written again", || (version() == "2").then_some(()));
        drop(first);
        // We need to know when the first call's cleanup has run. Start and cancel another call: once that call's key is
        // gone, the earlier cleanup must have been proposed too.
        let last = leaver(3);
        wait_for_queue(port, name, 3);
        drop(last);
        wait_for_queue(port, name, 2);
        post(port, "lease/revoke", &json!({ "ID": 1 }));
        assert_eq!(repeated.join().expect("it has a response")[1], "200");
        assert_eq!(version(), "2");
        for lease in [2, 3] {
            post(port, "lease/revoke", &json!({ "ID": lease }));
        }
    }
    server.stop(Stop::Term);
}

/// Two lock calls with the same lease share one key. When the later call is cancelled, it deletes that key unless
/// someone has written to it since. The earlier call must therefore rewrite the key when it wins the lock, or it could
/// lose the lock to that deletion.
#[test]
fn a_winner_disarms_the_deletion_of_a_later_call_with_its_lease() {
    let harness = Harness::find();
    let member = Member::new("claimed-locks");
    let server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    let port = member.client_port();
    for (path, name) in [("lock/lock", "l"), ("election/campaign", "e")] {
        (1..=2).for_each(|lease| grant(port, lease, 100));
        let body = |lease: i64| json!({ "name": bytes(name), "lease": lease });
        let key = bytes(&format!("{name}/2"));
        post(port, path, &body(1));
        let winner = wait_for(port, path, body(2));
        wait_for_queue(port, name, 2);
        // Imitate the later lock call by hand: write the shared key now, and send the conditional deletion further
        // down.
        post(port, "kv/put", &json!({ "key": key, "lease": 2 }));
        let written = post(port, "kv/range", &json!({ "key": key }))[2]["kvs"][0]["mod_revision"].clone();
        post(port, "lease/revoke", &json!({ "ID": 1 }));
        assert_eq!(winner.join().expect("it has a response")[1], "200");
        let deletion = json!({
            "compare": [{ "key": key, "target": "MOD", "mod_revision": written }],
            "success": [{ "request_delete_range": { "key": key } }],
        });
        assert_eq!(post(port, "kv/txn", &deletion)[1], "200");
        assert_eq!(
            post(port, "kv/range", &json!({ "key": key }))[2]["count"],
            "1",
            "{path}"
        );
        post(port, "lease/revoke", &json!({ "ID": 2 }));
    }
    server.stop(Stop::Term);
}

/// A waiting lock or campaign call must fail if its key is deleted. This differs from etcd, which lets the call succeed
/// even though the client has lost its place in the queue.
#[test]
#[ignore = "needs etcd: run `cargo xtask interop`"]
fn a_call_fails_if_its_key_is_deleted_while_it_waits() {
    let harness = Harness::find();
    for (program, status) in [(Program::Etcd("3.7"), "200"), (Program::Mainstay("3.7"), "500")] {
        let member = Member::new("deleted-locks");
        let _server = member.start(&harness, program, &[]);
        let port = member.client_port();
        for (path, name) in [("lock/lock", "l"), ("election/campaign", "e")] {
            (1..=2).for_each(|lease| grant(port, lease, 100));
            let body = |lease: i64| json!({ "name": bytes(name), "lease": lease });
            post(port, path, &body(1));
            let waiter = wait_for(port, path, body(2));
            wait_for_queue(port, name, 2);
            let key = json!({ "key": bytes(&format!("{name}/2")) });
            post(port, "kv/deleterange", &key);
            if name == "l" {
                post(port, "kv/put", &key);
            }
            post(port, "lease/revoke", &json!({ "ID": 1 }));
            let response = waiter.join().expect("it has a response");
            assert_eq!(response[1], status, "{program:?}: {response}");
        }
    }
}

/// `etcdctl lock` and the server's lock service use the same keys, so each must wait for a lock that the other holds.
#[test]
fn etcdctl_and_the_lock_service_share_one_queue() {
    let harness = Harness::find();
    let member = Member::new("tool-locks");
    let server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    let port = member.client_port();
    let endpoints = format!("--endpoints={}", member.endpoint());
    let show = [
        "ctl",
        &endpoints,
        "lock",
        "t",
        "--",
        "sh",
        "-c",
        "echo key=$ETCD_LOCK_KEY; exit 3",
    ];
    let (done, text) = run(&harness.mainstay, &show);
    assert!(
        !done && text.contains("key=t/") && text.contains("exit status 3"),
        "{text}"
    );
    grant(port, 30, 100);
    post(port, "lock/lock", &json!({ "name": bytes("t"), "lease": 30 }));
    let mut waiter = Command::new(&harness.mainstay)
        .args(["ctl", &endpoints, "lock", "t", "true"])
        .spawn()
        .expect("the tool runs");
    wait_for_queue(port, "t", 2);
    assert!(waiter.try_wait().expect("the tool is there").is_none());
    post(port, "lock/unlock", &json!({ "key": bytes("t/1e") }));
    assert!(waiter.wait().expect("the tool ends").success());
    wait_for_queue(port, "t", 0);
    server.stop(Stop::Term);
}

/// Any change to users invalidates signed tokens, so etcdctl has to log in again before it can release the lock.
#[test]
fn a_lock_is_released_after_a_change_of_users() {
    let harness = Harness::find();
    let member = Member::new("signed-locks");
    let secret = member.journal().with_file_name("secret");
    std::fs::write(&secret, "a secret").expect("the directory is writable");
    let flag = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", secret.display());
    let server = member.start(&harness, Program::Mainstay("3.7"), &[&flag]);
    let endpoints = format!("--endpoints={}", member.endpoint());
    let ctl = |flags: &[&str], args: &[&str]| {
        let (done, text) = run(&harness.mainstay, &[&["ctl", &endpoints], flags, args].concat());
        assert!(done, "{args:?}: {text}");
    };
    ctl(&[], &["user", "add", "root:secret"]);
    ctl(&[], &["user", "grant-role", "root", "root"]);
    ctl(&[], &["auth", "enable"]);
    let root = "--user=root:secret";
    let program = harness.mainstay.to_string_lossy();
    let change = [&program, "ctl", &endpoints, root, "user", "add", "new:secret"];
    ctl(&[root], &[&["lock", "t", "--"], &change[..]].concat());
    ctl(&[root], &["lock", "t", "true"]);
    // Lease renewals must also log in again when their token becomes invalid.
    let mut holder = Command::new(&harness.mainstay)
        .args(["ctl", &endpoints, root, "lock", "--ttl=6", "u"])
        .stdout(Stdio::null())
        .spawn()
        .expect("the tool runs");
    let renewals = || member.metric("etcd_debugging_lease_renewed_total");
    let wait_for_renewals = |more| {
        let wanted = renewals() + more;
        eventually("the lease is renewed", || (renewals() >= wanted).then_some(()));
    };
    wait_for_renewals(1);
    ctl(&[root], &["role", "add", "r"]);
    wait_for_renewals(2);
    signal(&holder, "TERM");
    assert!(holder.wait().expect("the tool ends").success());
    server.stop(Stop::Term);
}

#[test]
fn the_command_under_a_lock_is_stopped_when_the_lease_ends() {
    let harness = Harness::find();
    let member = Member::new("lost-locks");
    let server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    let endpoints = format!("--endpoints={}", member.endpoint());
    let program = harness.mainstay.to_string_lossy();
    // Do the work in a subshell, to check that the command's child processes are killed too.
    let revoke = format!("{program} ctl {endpoints} lease revoke ${{ETCD_LOCK_KEY#t/}}");
    let script = format!("({revoke} && sleep 25 && echo still working); true");
    let (done, text) = run(
        &harness.mainstay,
        &[
            "ctl", &endpoints, "lock", "--ttl=3", "t", "--", "sh", "-c", &script,
        ],
    );
    assert!(!done && text.contains("session expired"), "{text}");
    assert!(!text.contains("still working"), "{text}");
    server.stop(Stop::Term);
}

#[test]
fn a_lock_that_is_taken_is_given_up_after_the_wait_timeout() {
    let harness = Harness::find();
    let member = Member::new("taken-lock");
    let server = member.start(&harness, Program::Mainstay("3.7"), &[]);
    let endpoints = format!("--endpoints={}", member.endpoint());
    let program = harness.mainstay.to_string_lossy();
    let script = format!(
        "{program} lock t --wait-timeout=1s -- echo ran twice; {program} get t/ --prefix --count-only -w fields"
    );
    let (done, text) = run(
        &harness.mainstay,
        &["lock", &endpoints, "t", "--", "sh", "-c", &script],
    );
    assert!(done && text.contains("the holder of the key t/"), "{text}");
    assert!(
        !text.contains("ran twice") && text.contains(r#""Count" : 1"#),
        "{text}"
    );
    server.stop(Stop::Term);
}

#[test]
fn a_stopping_leader_serves_its_followers_and_lets_its_lock_calls_finish_or_clean_up() {
    let harness = Harness::find();
    let mut cluster = conformance::cluster::Cluster::own(&harness, "draining-leader", 3);
    cluster.flags.push("--election-timeout=4000".to_owned());
    cluster.start_all();
    let leader = cluster.leader();
    let [stopping, other] = [leader, (leader + 1) % 3].map(|at| cluster.members[at].client_port());
    let calls = [1, 2, 3].map(|lease| join_queue(stopping, lease));
    cluster.server(leader).signal("TERM");
    eventually("the port is closed", || {
        TcpStream::connect(("127.0.0.1", stopping)).err()
    });
    // If the leader left this to its successor, the lock would be released too late.
    assert_eq!(post(other, "lease/timetolive", &json!({ "ID": 1 }))[1], "200");
    post(other, "lock/unlock", &json!({ "key": bytes("l/1") }));
    let statuses = calls.map(|call| call.join().expect("a response")[1].take());
    assert_eq!(statuses, ["200", "200", "503"]);
    cluster.server(leader).wait();
    wait_for_queue(other, "l", 1);
}

/// Lease renewals share this rule, and a client with one endpoint would otherwise lose its lock in a slow restart.
#[test]
fn a_stopping_member_serves_its_streams_until_its_requests_have_finished() {
    let harness = Harness::find();
    let mut cluster = conformance::cluster::Cluster::own(&harness, "draining-streams", 3);
    cluster.start_all();
    let [stopping, other] = [0, 1].map(|at| cluster.members[at].client_port());
    cluster.put(1, "key-before");
    let events = cluster.members[0].dir.join("events");
    let mut watch = Command::new(&harness.mainstay)
        .args([
            "ctl",
            "watch",
            "--prefix",
            "key",
            "--rev=1",
            "--endpoints",
            &cluster.endpoint(0),
        ])
        .stdout(std::fs::File::create(&events).expect("created"))
        .stderr(Stdio::null())
        .spawn()
        .expect("it starts");
    let wait_for_event = |key| {
        eventually(key, || {
            std::fs::read_to_string(&events).ok()?.contains(key).then_some(())
        })
    };
    wait_for_event("key-before");
    let mut json_watch = watch_through_gateway(stopping, "key-meanwhile");
    assert!(json_watch.any(|line| line.contains("created")));
    let calls = [1, 2].map(|lease| join_queue(stopping, lease));
    cluster.server(0).signal("TERM");
    eventually("the port is closed", || {
        TcpStream::connect(("127.0.0.1", stopping)).err()
    });
    post(other, "kv/put", &json!({ "key": bytes("key-meanwhile") }));
    wait_for_event("key-meanwhile");
    assert!(json_watch.any(|line| line.contains("events")));
    watch.kill().and_then(|()| watch.wait()).expect("it ends");
    drop(calls.map(JoinHandle::join));
}

/// Watches `key` over HTTP/1.1, and returns the lines of the response.
fn watch_through_gateway(port: u16, key: &str) -> impl Iterator<Item = String> {
    let body = json!({ "create_request": { "key": bytes(key) } });
    let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("it connects");
    socket
        .write_all(request("watch", &body).as_bytes())
        .expect("it sends");
    BufReader::new(socket).lines().map_while(Result::ok)
}

/// Starts a call for the lock "l" with a new lease, whose ID is also its place in the queue.
fn join_queue(port: u16, lease: i64) -> JoinHandle<Value> {
    grant(port, lease, 600);
    let call = wait_for(port, "lock/lock", json!({ "name": bytes("l"), "lease": lease }));
    wait_for_queue(port, "l", lease as usize);
    call
}
