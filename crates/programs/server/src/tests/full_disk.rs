//! A member that is restarted on a full disk.

use disk::mem::MemDisk;

use super::*;

#[test]
fn a_member_on_a_full_disk_serves_reads_health_checks_and_snapshots() {
    let disk = MemDisk::new();
    let dir = Path::new("/data");
    let running = start_on(disk.shared(), dir, &[]);
    assert!(matches!(running.server.next_event(), Event::Ready));
    running.server.accept_clients();
    let mut client = Client::connect(&running.client);
    client.put("foo", "bar");
    drop(client);
    running.server.stop(TIMEOUT).unwrap();
    drop(running);

    disk.set_copy_on_write(true);
    disk.set_space(Some(0));
    let running = start_on(
        disk.shared(),
        dir,
        &["--listen-metrics-urls=http://127.0.0.1:0", "--serve-before-ready"],
    );
    let metrics = running
        .server
        .addresses
        .iter()
        .find(|(kind, _)| *kind == ListenerKind::Metrics);
    let metrics = &metrics.unwrap().1;
    assert_eq!(get(metrics, "/livez").0, 200);
    assert_eq!(get(metrics, "/readyz").0, 503);

    assert!(matches!(running.server.next_event(), Event::Readable));
    running.server.accept_clients();
    let (status, body) = get(&running.client, "/health");
    assert_eq!(status, 503);
    assert!(
        body.contains("RAFT NO LEADER: no space left for the WAL"),
        "{body}"
    );
    let mut client = Client::connect(&running.client);
    let range = pb::RangeRequest {
        key: "foo".into(),
        serializable: true,
        ..Default::default()
    };
    let response: pb::RangeResponse = client.unary("/etcdserverpb.KV/Range", &range).unwrap();
    assert_eq!(response.kvs[0].value, "bar");
    let put = pb::PutRequest::default();
    let refused = client.unary::<pb::PutResponse>(
        "/etcdserverpb.KV/Put",
        &pb::PutRequest {
            key: "foo".into(),
            ..put
        },
    );
    assert_eq!(
        refused.unwrap_err().1,
        "etcdserver: mvcc: database space exceeded"
    );
    let request =
        Client::request("/etcdserverpb.Maintenance/Snapshot").header("content-type", "application/grpc");
    let (messages, end) = client.exchange(request.body(()).unwrap(), framed(b""), true, usize::MAX);
    assert_eq!(end.unwrap().0, 0);
    assert!(messages.len() > 1);
    drop(client);

    disk.set_space(None);
    assert!(matches!(running.server.next_event(), Event::Ready));
    running.server.stop(TIMEOUT).unwrap();
}

#[test]
fn a_leader_whose_disk_fills_up_is_unhealthy_until_there_is_space_again() {
    let disk = MemDisk::new();
    let running = start_on(disk.shared(), Path::new("/data"), &[]);
    assert!(matches!(running.server.next_event(), Event::Ready));
    running.server.accept_clients();
    disk.set_copy_on_write(true);
    disk.set_space(Some(0));
    let put = pb::PutRequest {
        key: "foo".into(),
        ..Default::default()
    };
    let mut client = Client::connect(&running.client);
    let write = client.begin("/etcdserverpb.KV/Put", &put);
    eventually((503, true), || {
        let (status, body) = get(&running.client, "/health");
        (status, body.contains("NOSPACE: a disk of this member is full"))
    });
    disk.set_space(None);
    eventually(200, || get(&running.client, "/health").0);
    drop((write, client));
    running.server.stop(TIMEOUT).unwrap();
}
