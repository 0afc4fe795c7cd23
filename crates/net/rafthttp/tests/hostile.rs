//! Requests and streams that no well-behaved member would send. Each must get the right response without disturbing the
//! other members.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;

use bytes::BytesMut;
use raft::MessageKind;
use types::{LogIndex, MemberId, Term};

use crate::common::{self, CLUSTER, Member, append, identity, pair, raw};

fn request(method: &str, path: &str, headers: &str, body: &[u8]) -> Vec<u8> {
    let len = body.len();
    let head =
        format!("{method} {path} HTTP/1.1\r\n{headers}Connection: close\r\nContent-Length: {len}\r\n\r\n");
    [head.as_bytes(), body].concat()
}

/// A test case: the request's method, path, headers and body, followed by the expected status and response text.
type Row<'a> = (&'a str, &'a str, &'a str, &'a [u8], &'a str, &'a str);

/// The expected statuses and texts are those that etcd 3.5.33, 3.6.14 and 3.7.1 sent (rafthttp/http.go).
#[test]
fn invalid_requests_are_refused_as_in_go() {
    let (one, _other) = pair();
    one.handler.set(|record| record.removed.push(MemberId(7)));
    let valid = rafthttp::protobuf::encode(&append(1, 2, 1, 1));
    let known = identity(2);
    let to_me = format!("{known}X-Raft-To: 1\r\n");
    let mut snapshot_of_wrong_kind = BytesMut::new();
    rafthttp::message_codec::encode(&append(1, 2, 1, 1), &mut snapshot_of_wrong_kind);
    let absurd = [&0x7f_0000_0000_0002u64.to_be_bytes()[..], b"x"].concat();
    let snapshot_without_file = rafthttp::protobuf::encode(&common::message(MessageKind::Snapshot, 1, 2, 5));
    let wrong_to = rafthttp::protobuf::encode(&append(3, 2, 1, 1));
    let removed = rafthttp::protobuf::encode(&append(1, 7, 1, 1));
    let old = known.replace("3.7.1", "2.3.0");
    let new = known.replace("3.0.0", "9.0.0");
    let other_cluster = known.replace(&format!("{CLUSTER:x}"), "bad");
    let no_version = known.replace("3.7.1", "what");
    #[rustfmt::skip]
    let table: &[Row] = &[
        ("GET", "/raft", &known, b"", "405", "Method Not Allowed"),
        ("POST", "/raft", &old, &valid, "412", "incompatible version"),
        ("POST", "/raft", &new, &valid, "412", "incompatible version"),
        ("POST", "/raft", &no_version, &valid, "412", "incompatible version"),
        ("POST", "/raft", "Host: x\r\n", &valid, "412", "incompatible version"),
        ("POST", "/raft", &other_cluster, &valid, "412", "cluster ID mismatch"),
        ("POST", "/raft", &known, &[0xff], "400", "error unmarshalling raft message"),
        ("POST", "/raft", &known, &wrong_to, "500", "error processing raft message"),
        ("POST", "/raft", &known, &removed, "500", "error processing raft message"),
        ("POST", "/raft", &known, &snapshot_without_file, "500", "error processing raft message"),
        ("POST", "/raft", &known, &[0x08, 0], "204", ""),
        ("POST", "/raft", &known, b"", "204", ""),
        ("POST", "/raft", &known, &valid, "204", ""),
        ("GET", "/raft/snapshot", &known, b"", "405", "Method Not Allowed"),
        ("POST", "/raft/snapshot", &other_cluster, b"", "412", "cluster ID mismatch"),
        ("POST", "/raft/snapshot", &known, b"", "400", "failed to decode raft message (EOF)"),
        ("POST", "/raft/snapshot", &known, &absurd, "400", "failed to decode raft message (rafthttp: error limit exceeded)"),
        ("POST", "/raft/snapshot", &known, &[0; 5], "400", "failed to decode raft message (unexpected EOF)"),
        ("POST", "/raft/snapshot", &known, &snapshot_of_wrong_kind, "400", "wrong raft message type"),
        ("POST", "/raft/stream/msgapp/2", &to_me, b"", "405", "Method Not Allowed"),
        ("GET", "/raft/stream/msgapp/2", &known, b"", "412", "to field mismatch"),
        ("GET", "/raft/stream/msgapp/2", &other_cluster, b"", "412", "cluster ID mismatch"),
        ("GET", "/raft/stream/other/2", &to_me, b"", "404", "invalid path"),
        ("GET", "/raft/stream/msgapp/2/3", &to_me, b"", "404", "invalid path"),
        ("GET", "/raft/stream/msgapp/xyz", &to_me, b"", "404", "invalid from"),
        ("GET", "/raft/stream/message/7", &to_me, b"", "410", "removed member"),
        ("GET", "/raft/stream/message/9", &to_me, b"", "404", "error sender not found"),
        ("GET", "/raft/else", &known, b"", "404", "404 page not found"),
        ("GET", "/raft/probing", "", b"", "400", "400 Bad Request: missing required Host header"),
        ("GET", "/raft/probing", "Host: a/b\r\n", b"", "400", "400 Bad Request: malformed Host header"),
        ("POST", "/raft", "Host: a\r\nHost: b\r\n", b"", "400", "400 Bad Request"),
    ];
    for (method, path, headers, body, status, text) in table {
        let response = raw(one.address, &request(method, path, headers, body));
        let context = format!("{method} {path} {headers}: {response}");
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{context}");
        let (head, found) = response.split_once("\r\n\r\n").unwrap();
        let expected = if text.is_empty() { "" } else { &format!("{text}\n") };
        assert_eq!(found, expected, "{context}");
        let has_cluster = head.contains(&format!("x-etcd-cluster-id: {CLUSTER:x}"));
        let is_general = path.starts_with("/raft/else") || text.starts_with("400 Bad");
        assert_eq!(has_cluster, !matches!(*status, "405") && !is_general, "{context}");
    }
    // Raft received only the one valid message.
    assert_eq!(one.handler.wait("", |record| Some(record.delivered.len())), 1);
    assert_eq!(one.handler.files(), [""; 0]);
}

#[test]
fn invalid_peer_urls_in_a_request_are_ignored() {
    let one = Member::start(1);
    let message = rafthttp::protobuf::encode(&append(1, 9, 1, 1));
    for urls in [
        "",
        "what",
        "http://a",
        "ftp://a:1",
        "http://127.0.0.1:1/path",
        ",",
    ] {
        let headers = format!("{}X-PeerURLs: {urls}\r\n", identity(9));
        let response = raw(one.address, &request("POST", "/raft", &headers, &message));
        assert!(response.starts_with("HTTP/1.1 204 "), "{urls}: {response}");
    }
    assert!(one.transport.urls_of(MemberId(9)).is_empty());
    // Send messages from 90 unknown senders. The member must remember the URLs of only 32 of them.
    for id in 10..100 {
        let headers = format!("{}X-PeerURLs: http://127.0.0.1:1\r\n", identity(id));
        raw(one.address, &request("POST", "/raft", &headers, &message));
    }
    let known = (10..100)
        .filter(|id| !one.transport.urls_of(MemberId(*id)).is_empty())
        .count();
    assert_eq!(known, 32);
}

#[test]
fn streams_with_invalid_frames_are_opened_again() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let one = Member::start(1);
    one.transport.set_members([(MemberId(2), &[url][..])]);
    let mut unknown_kind = BytesMut::new();
    rafthttp::message_codec::encode(&append(1, 2, 1, 1), &mut unknown_kind);
    let wrong = |to: u64, from: u64| {
        let mut bytes = BytesMut::new();
        rafthttp::message_codec::encode(&append(to, from, 1, 1), &mut bytes);
        bytes.to_vec()
    };
    one.handler.set(|record| record.removed.push(MemberId(7)));
    let bodies: Vec<Vec<u8>> = vec![
        u64::MAX.to_be_bytes().to_vec(),
        (1u64 << 29).to_be_bytes().to_vec(),
        [&3u64.to_be_bytes()[..], &[0xff; 3]].concat(),
        vec![3],
        vec![1, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff],
        wrong(5, 2),
        wrong(1, 7),
        Vec::new(),
    ];
    let answers = bodies.len() * 2;
    for (number, connection) in listener.incoming().take(answers).enumerate() {
        let mut connection = connection.unwrap();
        let mut lines = BufReader::new(connection.try_clone().unwrap()).lines();
        let first = lines.next().unwrap().unwrap();
        assert!(
            first.starts_with("GET /raft/stream/") || first.starts_with("GET /raft/probing"),
            "{first}"
        );
        while lines.next().is_some_and(|line| !line.unwrap().is_empty()) {}
        let body = &bodies[number % bodies.len()];
        let head = "HTTP/1.1 200 OK\r\nX-Server-Version: 3.7.1\r\nTransfer-Encoding: chunked\r\n\r\n";
        connection.write_all(head.as_bytes()).unwrap();
        if !body.is_empty() {
            write!(connection, "{:x}\r\n", body.len()).unwrap();
            connection.write_all(body).unwrap();
        }
    }
    assert_eq!(one.handler.wait("", |record| Some(record.delivered.len())), 0);
}

#[test]
fn a_new_stream_replaces_the_old_one_of_its_kind() {
    let (one, other) = pair();
    let ask = || {
        let headers = format!("{}X-Raft-To: 1\r\n", identity(2));
        let mut stream = std::net::TcpStream::connect(one.address).unwrap();
        let head = format!("GET /raft/stream/message/2 HTTP/1.1\r\n{headers}\r\n");
        stream.write_all(head.as_bytes()).unwrap();
        stream
    };
    let mut stream = ask();
    // Our request has replaced the stream of the real member 2, which notices the loss and opens a new stream.
    other.handler.wait("the loss", |record| {
        let text = "lost TCP streaming connection with remote peer";
        record.lines.iter().any(|line| line.msg == text).then_some(())
    });
    one.handler.wait("its return", |record| {
        let text = "closed TCP streaming connection with remote peer";
        (record.lines.iter().filter(|line| line.msg == text).count() >= 2).then_some(())
    });
    // The real member's new stream replaces ours, which must end cleanly with the final chunk of its HTTP body.
    let mut seen = Vec::new();
    stream
        .set_read_timeout(Some(std::time::Duration::from_secs(60)))
        .unwrap();
    stream.read_to_end(&mut seen).unwrap();
    assert!(seen.ends_with(b"\r\n0\r\n\r\n"), "{seen:?}");
    one.send(common::message(MessageKind::Heartbeat, 2, 1, 5));
    other
        .handler
        .wait("a message", |record| (!record.delivered.is_empty()).then_some(()));
}

/// Starts sending a snapshot of a few megabytes as member `from`, but stops after the first bytes and leaves the
/// connection open.
fn begin_snapshot(to: &Member, from: u64) -> std::net::TcpStream {
    let mut message = common::message(MessageKind::Snapshot, to.id.0, from, 5);
    message.snapshot = Some(raft::Snapshot {
        index: LogIndex(9),
        term: Term(5),
        ..raft::Snapshot::default()
    });
    let mut body = BytesMut::new();
    rafthttp::message_codec::encode(&message, &mut body);
    body.extend_from_slice(&[1; 1000]);
    let head = format!(
        "POST /raft/snapshot HTTP/1.1\r\n{}Connection: close\r\nContent-Length: 5000000\r\n\r\n",
        identity(from)
    );
    let mut stream = std::net::TcpStream::connect(to.address).unwrap();
    stream.write_all(&[head.as_bytes(), &body].concat()).unwrap();
    stream
}

#[test]
fn snapshots_of_unknown_senders_do_not_block_a_member() {
    let (one, other) = pair();
    let wait_for_transfers = |count: usize| {
        other.handler.wait("snapshot transfers", |record| {
            let text = "receiving database snapshot";
            (record.lines.iter().filter(|line| line.msg == text).count() == count).then_some(())
        });
    };
    let mut strangers: Vec<_> = (11..15).map(|id| begin_snapshot(&other, id)).collect();
    wait_for_transfers(4);
    let mut response = String::new();
    let mut fifth = begin_snapshot(&other, 15);
    fifth.read_to_string(&mut response).unwrap();
    assert!(
        response.contains("too many snapshots are being received"),
        "{response}"
    );
    let member = begin_snapshot(&other, one.id.0);
    wait_for_transfers(5);
    response.clear();
    let mut twice = begin_snapshot(&other, one.id.0);
    twice.read_to_string(&mut response).unwrap();
    assert!(
        response.contains("another snapshot from this member is being received"),
        "{response}"
    );
    // Once a snapshot transfer has ended, another sender can start a new transfer.
    drop(member);
    strangers.pop();
    let ended = |id: u64| {
        other.handler.wait("the end of a snapshot", |record| {
            let failed = rafthttp::Count::SnapshotReceiveFailed(Some(MemberId(id)));
            record.counts.contains(&failed).then_some(())
        });
    };
    ended(14);
    let _next = begin_snapshot(&other, 16);
    wait_for_transfers(6);
}

#[test]
fn unfinished_requests_cannot_exhaust_the_memory() {
    let one = Member::start(1);
    let head = format!(
        "POST /raft HTTP/1.1\r\n{}Connection: close\r\nContent-Length: 500000000\r\n\r\n",
        identity(9)
    );
    let begin = || {
        let mut stream = std::net::TcpStream::connect(one.address).unwrap();
        stream.write_all(head.as_bytes()).unwrap();
        stream
    };
    let piece = vec![7; 1 << 20];
    let (mut first, mut second) = (begin(), begin());
    // Keep sending on both requests until they exceed the sender's memory budget, at which point one of them is
    // refused.
    let mut sent = 0;
    while first.write_all(&piece).is_ok() && second.write_all(&piece).is_ok() {
        sent += 2;
        assert!(sent < 300, "{sent} MiB of two requests");
    }
    let failed = one.handler.wait("a failure", |record| {
        let is_failure = |count: &&rafthttp::Count| matches!(count, rafthttp::Count::ReceiveFailed(_));
        record.counts.iter().find(is_failure).cloned()
    });
    assert!(matches!(failed, rafthttp::Count::ReceiveFailed(_)));
}

#[test]
fn unfinished_requests_of_unknown_senders_do_not_block_a_member() {
    let (one, other) = pair();
    let open = || {
        let head = format!(
            "POST /raft HTTP/1.1\r\n{}Connection: close\r\nContent-Length: 500000000\r\n\r\n",
            identity(9)
        );
        let mut stream = std::net::TcpStream::connect(one.address).unwrap();
        stream.write_all(head.as_bytes()).unwrap();
        // If this request is refused, the loop below opens it again.
        let _ = stream.write_all(&vec![7; (32 << 20) - (8 << 10)]);
        stream
    };
    let mut held = [open(), open()];
    let garbage = vec![0xff; 32 << 10];
    let post = |from: u64, body: &[u8]| raw(one.address, &request("POST", "/raft", &identity(from), body));
    // Send small requests until one is refused. That shows that the two unfinished requests in `held` have used up the
    // memory budget for unknown members at this address.
    let mut found = String::new();
    for _ in 0..4000 {
        found = post(9, &garbage);
        if found.contains("error reading raft message") {
            break;
        }
        assert!(found.contains("error unmarshalling raft message"), "{found}");
        // The server may refuse a request in `held` instead of the small request, if their bytes arrive at the same
        // time. In that case, open the refused request again.
        for stream in &mut held {
            if stream.write_all(&[7]).is_err() {
                *stream = open();
            }
        }
    }
    assert!(found.contains("error reading raft message"), "{found}");
    let mut message = append(1, other.id.0, 1, 1);
    message.entries[0].data = garbage.clone().into();
    let response = post(other.id.0, &rafthttp::protobuf::encode(&message));
    assert!(response.starts_with("HTTP/1.1 204 "), "{response}");
    one.handler.wait("the member's message", |record| {
        record.delivered.contains(&message).then_some(())
    });
    let response = raw(one.address, &request("POST", "/leases", "Host: x\r\n", &garbage));
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
}
