//! What becomes of the writes that are on their way to a leader when it is replaced.

use std::thread;

use base64::prelude::{BASE64_STANDARD, Engine};
use conformance::cluster::Cluster;
use conformance::{Harness, Stop, eventually, post};
use serde_json::json;

#[test]
fn a_write_that_was_lost_with_the_leader_completes_exactly_once() {
    let harness = Harness::find();
    let mut cluster = Cluster::own(&harness, "lost-writes", 3);
    cluster.start_all();
    for returns in [true, false] {
        let old = cluster.leader();
        let followers = [(old + 1) % 3, (old + 2) % 3];
        // The read makes the leader send heartbeats, which let the followers bind their proposals to its term.
        cluster.ctl_until_success(old, &["get", "absent"]);
        cluster.server(old).signal("STOP");
        let key = |at: usize| BASE64_STANDARD.encode(format!("{returns}/{at}"));
        let write = |at: usize| {
            let (port, request) = (cluster.members[at].client_port(), json!({"key": key(at)}));
            (at, thread::spawn(move || post(port, "kv/put", &request)))
        };
        let mut writes = Vec::from(followers.map(write));
        writes.extend(returns.then(|| write(old)));
        for (at, write) in &writes[..2] {
            eventually(
                "the write is under way, or done if the leader is to return",
                || {
                    let is_pending = cluster.members[*at].metric("etcd_server_proposals_pending") > 0;
                    (write.is_finished() || is_pending && !returns).then_some(())
                },
            );
        }
        match returns {
            true => cluster.server(old).signal("CONT"),
            false => cluster.stop(old, Stop::Kill),
        }
        for (at, write) in writes {
            write
                .join()
                .expect("no writer panics")
                .expect("the write succeeds");
            let found = post(
                cluster.members[at].client_port(),
                "kv/range",
                &json!({"key": key(at)}),
            );
            assert_eq!(
                found.expect("a response")["kvs"][0]["version"],
                "1",
                "through member {at}"
            );
        }
    }
}
