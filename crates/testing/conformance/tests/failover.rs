//! What becomes of the writes that are on their way to a leader when it is replaced.

use std::io::Write;
use std::net::TcpStream;
use std::thread;

use base64::prelude::{BASE64_STANDARD, Engine};
use conformance::cluster::Cluster;
use conformance::{Harness, Stop, eventually, post};
use serde_json::json;

#[test]
fn a_write_that_was_lost_with_the_leader_completes_exactly_once() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "lost-writes", 3);
    // A write is only sent again within two heartbeat intervals, and the machine may be busy.
    let timers = ["--heartbeat-interval=1000", "--election-timeout=5000"];
    cluster.flags.extend(timers.map(str::to_owned));
    cluster.start_all();
    let old = cluster.leader();
    // The read makes the leader send heartbeats, which let the followers bind their proposals to its term.
    cluster.ctl_until_success(old, &["get", "absent"]);
    cluster.server(old).signal("STOP");
    let request = |at: usize| json!({"key": BASE64_STANDARD.encode(at.to_string())});
    let writes = [(old + 1) % 3, (old + 2) % 3].map(|at| {
        let port = cluster.members[at].client_port();
        (at, thread::spawn(move || post(port, "kv/put", &request(at))))
    });
    for (at, _) in &writes {
        eventually("the write is under way", || {
            is_proposing(&cluster, *at).then_some(())
        });
    }
    cluster.stop(old, Stop::Kill);
    for (at, write) in writes {
        write
            .join()
            .expect("no writer panics")
            .expect("the write succeeds");
        let found = post(cluster.members[at].client_port(), "kv/range", &request(at));
        assert_eq!(found.expect("a response")["kvs"][0]["version"], "1");
    }
}

#[test]
fn a_lock_that_waits_for_a_leader_is_not_written_after_its_client_has_left() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "left-lock", 2);
    cluster.start_all();
    let port = cluster.members[0].client_port();
    let revision =
        || Some(post(port, "kv/range", &json!({"key": "eA=="})).ok()?["header"]["revision"].take());
    let lease = eventually("a lease", || post(port, "lease/grant", &json!({"TTL": 600})).ok())["ID"].take();
    let before = eventually("a read", revision);
    cluster.stop(1, Stop::Kill);
    eventually("there is no leader", || {
        (cluster.members[0].metric("etcd_server_has_leader") == 0).then_some(())
    });
    let body = json!({"name": "eA==", "lease": lease}).to_string();
    let mut client = TcpStream::connect(("127.0.0.1", port)).expect("connected");
    let head = format!(
        "POST /v3/lock/lock HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}",
        body.len()
    );
    write!(client, "{head}\r\n\r\n{body}").expect("sent");
    eventually("the write is waiting", || is_proposing(&cluster, 0).then_some(()));
    drop(client);
    cluster.spawn(1, &[]);
    eventually("the write is over", || (!is_proposing(&cluster, 0)).then_some(()));
    assert_eq!(eventually("a read", revision), before);
}

fn is_proposing(cluster: &Cluster<'_>, at: usize) -> bool {
    cluster.members[at].metric("etcd_server_proposals_pending") > 0
}

/// The others drop a removed leader's connections, so it can't always hand over. With etcd, its clients move on at once.
#[test]
fn a_removed_leader_closes_its_client_port_without_waiting_for_a_successor() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "removed-leader", 3);
    cluster.start_all();
    cluster.stop(0, Stop::Term);
    cluster.spawn(0, &["--election-timeout=50000"]);
    cluster.wait(0);
    cluster.make_leader(0);
    cluster.ctl_until_success(1, &["member", "remove", &cluster.id(0)]);
    let address = ("127.0.0.1", cluster.members[0].client_port());
    eventually("the port is closed", || TcpStream::connect(address).err());
    let log = cluster.server(0).log();
    assert!(!log.contains("leadership transfer failed"), "{log}");
    cluster.put(1, "afterwards");
}
