//! Unary calls that are cancelled while the connection stays open.

use super::*;

/// Finds the line of the metrics page that starts with `line`, and returns its value. Returns 0 if there is none.
fn metric(address: &str, line: &str) -> u64 {
    let (_, page) = get(address, "/metrics");
    let value = page.lines().find_map(|found| found.strip_prefix(line));
    value.map_or(0, |value| value.trim().parse().unwrap())
}

/// The put stays pending because the quorum needs a second member that never starts.
#[test]
fn a_waiting_call_is_dropped_when_its_client_cancels_it() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path(), &[]);
    let address = &running.client[..];
    let mut client = Client::connect(address);
    let second = pb::MemberAddRequest {
        peer_ur_ls: vec!["http://127.0.0.1:1".to_string()],
        ..Default::default()
    };
    let _: pb::MemberAddResponse = client.unary("/etcdserverpb.Cluster/MemberAdd", &second).unwrap();
    let put = pb::PutRequest {
        key: Bytes::from_static(b"k"),
        ..Default::default()
    };
    let given_up = concat!(
        "grpc_server_handled_total{grpc_code=\"Canceled\",grpc_method=\"Put\",",
        "grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"}"
    );
    // Makes a round trip to the server. Requests are handled in order, so once this returns, the server has seen all
    // earlier ones.
    let catch_up = |client: &mut Client| {
        let path = "/etcdserverpb.Maintenance/Status";
        let _: pb::StatusResponse = client.unary(path, &pb::StatusRequest::default()).unwrap();
    };
    // On a slow machine, the member's request timeout may end the call before we cancel it, so retry until we get there
    // first.
    eventually(true, || {
        let call = client.begin("/etcdserverpb.KV/Put", &put);
        catch_up(&mut client);
        let waits = metric(address, "etcd_server_proposals_pending") > 0;
        drop(call);
        catch_up(&mut client);
        waits && metric(address, given_up) > 0
    });
    eventually(0, || metric(address, "etcd_server_proposals_pending"));
    drop(client);
    running.server.stop(TIMEOUT).unwrap();
}

#[test]
fn a_cancelled_lock_deletes_its_key_as_its_user() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path(), &["--bcrypt-cost=4"]);
    let (address, root) = (&running.client[..], r#"{"name":"root","password":"p"}"#);
    for (path, body) in [
        ("lease/grant", r#"{"ID":1,"TTL":600}"#),
        ("lease/grant", r#"{"ID":2,"TTL":600}"#),
        ("lock/lock", r#"{"name":"bA==","lease":1}"#),
        ("auth/user/add", root),
        ("auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("auth/enable", "{}"),
    ] {
        assert_eq!(post(address, &format!("/v3/{path}"), body).0, 200, "{path}");
    }
    let login: serde_json::Value =
        serde_json::from_str(&post(address, "/v3/auth/authenticate", root).1).unwrap();
    let (token, body) = (login["token"].as_str().unwrap(), r#"{"name":"bA==","lease":2}"#);
    let mut waiter = TcpStream::connect(address).unwrap();
    let head = format!(
        "host: x\r\nauthorization: {token}\r\ncontent-length: {}",
        body.len()
    );
    write!(waiter, "POST /v3/lock/lock HTTP/1.1\r\n{head}\r\n\r\n{body}").unwrap();
    eventually(2, || metric(address, "etcd_mvcc_put_total"));
    drop(waiter);
    eventually(1, || metric(address, "etcd_mvcc_delete_total"));
    running.server.stop(TIMEOUT).unwrap();
}

/// The cleanup stays pending because deleting the key needs a quorum, and the second member never starts.
#[test]
fn the_cleanup_of_a_cancelled_lock_counts_for_the_memory_budget() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path(), &[]);
    let (address, memory) = (&running.client[..], &running.server.common.shared.memory);
    post(address, "/v3/lease/grant", r#"{"ID":1,"TTL":600}"#);
    post(address, "/v3/lease/grant", r#"{"ID":2,"TTL":600}"#);
    post(address, "/v3/lock/lock", r#"{"name":"bA==","lease":1}"#);
    let (mut waiter, body) = (
        TcpStream::connect(address).unwrap(),
        r#"{"name":"bA==","lease":2}"#,
    );
    let head = format!("host: x\r\ncontent-length: {}", body.len());
    write!(waiter, "POST /v3/lock/lock HTTP/1.1\r\n{head}\r\n\r\n{body}").unwrap();
    eventually(2, || metric(address, "etcd_mvcc_put_total"));
    post(
        address,
        "/v3/cluster/member/add",
        r#"{"peerURLs":["http://127.0.0.1:1"]}"#,
    );
    drop(waiter);
    eventually(true, || {
        memory.total_for(budget::Purpose::Connections) == 0 && memory.used() > 0
    });
    running.server.stop(TIMEOUT).unwrap();
}
