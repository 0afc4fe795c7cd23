//! Two members that exchange messages and snapshots over real sockets.

use std::net::TcpListener;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use disk::mem::MemDisk;
use raft::{Message, MessageKind};
use rafthttp::SnapshotTransfer;
use rafthttp::{Call, CallError, Count};
use socket2::SockRef;
use types::{LogIndex, MemberId, Term};

use crate::common::{self, Member, append, introduce, pair};

#[test]
fn messages_of_each_kind_arrive_in_order() {
    let (one, other) = pair();
    let mut appends = Vec::new();
    let mut others = Vec::new();
    for number in 1..=500 {
        appends.push(append(2, 1, number, number % 3));
        let kind = MessageKind::ALL[usize::try_from(number).unwrap() % MessageKind::ALL.len()];
        if !matches!(kind, MessageKind::Append | MessageKind::Snapshot) {
            let mut message = common::message(kind, 2, 1, number);
            message.context = Bytes::from(vec![1; 3]);
            message.reject = number % 2 == 0;
            message.entries = append(2, 1, 0, 1).entries;
            others.push(message);
        }
    }
    for message in appends.iter().chain(&others) {
        one.send(message.clone());
    }
    let all = appends.len() + others.len();
    let delivered = other.handler.wait("all messages", |record| {
        (record.delivered.len() == all).then(|| record.delivered.clone())
    });
    let (found_appends, found_others): (Vec<Message>, Vec<Message>) = delivered
        .into_iter()
        .partition(|message| message.kind == MessageKind::Append);
    assert_eq!(found_appends, appends);
    assert_eq!(found_others, others);
    // Messages also travel in the other direction.
    other.send(common::message(MessageKind::HeartbeatResponse, 1, 2, 5));
    one.handler.wait("a response", |record| {
        (record.delivered.len() == 1 && record.unreachable.is_empty()).then_some(())
    });
    assert!(
        one.transport.active_since(MemberId(2)).is_some()
            && other.transport.active_since(MemberId(1)).is_some()
    );
    assert_eq!(one.transport.active_since(MemberId(1)), None);
}

#[test]
fn a_message_of_forty_megabytes_arrives() {
    let (one, other) = pair();
    let mut message = append(2, 1, 10, 1);
    message.entries[0].data = vec![0xab; 40 << 20].into();
    one.send(message.clone());
    one.send(append(2, 1, 11, 1));
    let delivered = other.handler.wait("both messages", |record| {
        (record.delivered.len() == 2).then(|| record.delivered.clone())
    });
    assert_eq!(delivered[0], message);
}

#[test]
fn a_remote_receives_messages_through_the_pipeline() {
    let (one, other) = (Member::start(1), Member::start(2));
    common::add_remote(&one, 2, &other.url());
    for number in 1..=20 {
        one.send(append(2, 1, number, 1));
    }
    let delivered = other.handler.wait("all messages", |record| {
        (record.delivered.len() == 20).then(|| record.delivered.clone())
    });
    for number in 1..=20 {
        assert!(delivered.contains(&append(2, 1, number, 1)), "{number}");
    }
    // The receiver has learned the sender's URLs from the headers, and can respond.
    other.send(common::message(MessageKind::AppendResponse, 1, 2, 5));
    one.handler.wait("a response", |record| {
        let is_response = |message: &Message| message.kind == MessageKind::AppendResponse;
        record.delivered.iter().any(is_response).then_some(())
    });
    // A message to an unknown member causes that member to be reported as unreachable.
    other.send(common::message(MessageKind::AppendResponse, 9, 2, 5));
    other.handler.wait("a report", |record| {
        record.unreachable.contains(&MemberId(9)).then_some(())
    });
}

#[test]
fn messages_to_a_remote_are_sent_after_it_becomes_a_member() {
    let (one, other) = (Member::start(1), Member::start(2));
    common::add_remote(&one, 2, &other.url());
    // Block the transport's thread, so that the messages below stay queued until member 2, so far only known as a
    // remote sender, has been added as a member.
    let (block, blocked) = std::sync::mpsc::channel();
    let (release, released) = std::sync::mpsc::channel();
    one.transport.spawn(Box::new(|_| {
        Box::pin(async move {
            block.send(()).unwrap();
            released.recv().unwrap();
        })
    }));
    blocked.recv().unwrap();
    for number in 1..=20 {
        one.send(append(2, 1, number, 1));
    }
    one.transport.set_members([(MemberId(2), &[other.url()][..])]);
    release.send(()).unwrap();
    let delivered = other.handler.wait("all messages", |record| {
        (record.delivered.len() == 20).then(|| record.delivered.clone())
    });
    for number in 1..=20 {
        assert!(delivered.contains(&append(2, 1, number, 1)), "{number}");
    }
}

/// The leader connects to a new member before that member's raft log has told it who the leader is.
#[test]
fn the_members_of_a_joined_cluster_may_connect_at_once() {
    let (one, other) = (Member::start(1), Member::start(2));
    one.transport.join([(MemberId(2), &[other.url()][..])]);
    one.transport.set_members([]);
    other.transport.set_members([(MemberId(1), &[one.url()][..])]);
    one.wait_for_streams(&other);
    // Once the raft log has listed member 2, a later member list without it removes it as usual.
    one.transport.set_members([(MemberId(2), &[other.url()][..])]);
    one.transport.set_members([]);
    assert!(one.transport.urls_of(MemberId(2)).is_empty());
}

#[test]
fn a_stopped_peer_is_reported_and_found_again_after_its_restart() {
    let (one, other) = pair();
    let address = other.address;
    drop(other);
    one.handler.wait("the loss", |record| {
        (record.unreachable.contains(&MemberId(2))
            && record.counts.contains(&Count::Disconnected(MemberId(2))))
        .then_some(())
    });
    assert_eq!(one.transport.active_since(MemberId(2)), None);
    one.handler.set(|record| record.lines.clear());
    let again = Member::start_on(2, TcpListener::bind(address).unwrap());
    introduce(&one, &again);
    one.wait_for_streams(&again);
    one.send(append(2, 1, 1, 1));
    again
        .handler
        .wait("a message", |record| (!record.delivered.is_empty()).then_some(()));
}

#[test]
fn a_member_with_a_new_url_is_reached_there() {
    let (one, other) = pair();
    let third = Member::start(3);
    let (old, new) = (third.url(), Member::start(4));
    one.transport
        .set_members([(MemberId(2), &[other.url()][..]), (MemberId(3), &[old][..])]);
    one.handler.wait("a stream's dial", |record| {
        let text = "added remote peer";
        (record.lines.iter().filter(|line| line.msg == text).count() == 2).then_some(())
    });
    drop(third);
    // The member moves to the port that member 4 had.
    let address = new.address;
    drop(new);
    let moved = Member::start_on(3, TcpListener::bind(address).unwrap());
    one.transport.set_members([
        (MemberId(2), &[other.url()][..]),
        (MemberId(3), &[moved.url()][..]),
    ]);
    moved.transport.set_members([(MemberId(1), &[one.url()][..])]);
    moved.handler.wait("its streams", |record| {
        let text = "established TCP streaming connection with remote peer";
        (record.lines.iter().filter(|line| line.msg == text).count() == 4).then_some(())
    });
    one.send(append(3, 1, 1, 1));
    moved
        .handler
        .wait("a message", |record| (!record.delivered.is_empty()).then_some(()));
}

#[test]
fn messages_are_dropped_and_reported_if_the_pipeline_is_full() {
    let one = Member::start(1);
    // This port never responds.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", silent.local_addr().unwrap());
    common::add_remote(&one, 2, &url);
    for number in 1..=100 {
        one.send(append(2, 1, number, 1));
    }
    // Of the 100 messages, 64 fit into the queue, and each of the 4 connections may have taken one more. The other 32
    // to 36 are dropped.
    one.handler.wait("the drops", |record| {
        let reports = record.unreachable.len();
        assert!(reports <= 36, "{reports}");
        (reports >= 32).then_some(())
    });
    assert_eq!(one.transport.active_since(MemberId(2)), None);
}

#[test]
fn a_removed_member_learns_of_its_removal() {
    let (one, other) = pair();
    one.handler.set(|record| record.removed.push(MemberId(2)));
    one.transport.set_members([]);
    other.handler.wait("the removal", |record| {
        (record.removed_from_cluster > 0).then_some(())
    });
    // Messages from the removed member are refused.
    let before = one.handler.wait("", |record| Some(record.delivered.len()));
    let response = common::raw(
        one.address,
        &post("/raft", 2, &rafthttp::protobuf::encode(&append(1, 2, 1, 1))),
    );
    assert!(response.starts_with("HTTP/1.1 500 "), "{response}");
    assert!(response.contains("error processing raft message\n"), "{response}");
    assert_eq!(
        one.handler.wait("", |record| Some(record.delivered.len())),
        before
    );
}

fn post(path: &str, from: u64, body: &[u8]) -> Vec<u8> {
    let identity = common::identity(from);
    let head = format!(
        "POST {path} HTTP/1.1\r\n{identity}Connection: close\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    [head.as_bytes(), body].concat()
}

/// A data file of a few megabytes, and its content.
fn data_file() -> (bbolt::Snapshot, Vec<u8>) {
    let disk = MemDisk::new().shared();
    let db = bbolt::Db::open(&disk, Path::new("/db"), bbolt::Options::default()).unwrap();
    let mut batch = bbolt::Batch::new();
    batch.create_bucket(b"key");
    for number in 0..3000u32 {
        let value = vec![number as u8; 1000];
        batch.put(b"key", number.to_be_bytes().to_vec().into(), value.into());
    }
    db.commit(&batch).unwrap();
    let snapshot = db.snapshot();
    let mut bytes = Vec::new();
    let mut stream = snapshot.stream();
    while let Some(chunk) = stream.next_chunk().unwrap() {
        bytes.extend_from_slice(&chunk);
    }
    (snapshot, bytes)
}

fn snapshot_message(index: u64) -> Message {
    let mut message = common::message(MessageKind::Snapshot, 2, 1, 5);
    message.snapshot = Some(raft::Snapshot {
        index: LogIndex(index),
        term: Term(5),
        conf_state: raft::ConfState {
            voters: vec![MemberId(1), MemberId(2)],
            ..raft::ConfState::default()
        },
        data: Bytes::from_static(b"{}"),
    });
    message
}

#[test]
fn a_snapshot_arrives_with_its_data_file() {
    let (one, other) = pair();
    let (db, bytes) = data_file();
    let message = snapshot_message(9);
    one.transport.send_snapshot(transfer(message.clone(), &db));
    one.handler.wait("a report", |record| {
        (record.snapshots_sent == [(MemberId(2), true)]).then_some(())
    });
    other.handler.wait("a snapshot", |record| {
        let (file, with) = record.accepted.first()?;
        assert!(*file == bytes && *with == message);
        Some(())
    });
    assert_eq!(other.handler.files(), [""; 0]);
}

#[test]
fn a_snapshot_that_cannot_be_sent_is_reported() {
    let (one, other) = pair();
    let to = |id| Message {
        to: MemberId(id),
        ..snapshot_message(9)
    };
    let (db, _) = data_file();
    one.transport.send_snapshot(transfer(to(7), &db));
    one.handler.wait("a report", |record| {
        (record.snapshots_sent == [(MemberId(7), false)]).then_some(())
    });
    drop(other);
    one.transport.send_snapshot(transfer(to(2), &db));
    one.handler.wait("a second report", |record| {
        (record.snapshots_sent == [(MemberId(7), false), (MemberId(2), false)]).then_some(())
    });
}

#[test]
fn a_snapshot_that_has_failed_is_sent_again_in_small_segments() {
    let (one, listener) = (Member::start(1), TcpListener::bind("127.0.0.1:0").unwrap());
    common::add_remote(&one, 2, &format!("http://{}", listener.local_addr().unwrap()));
    let (db, _) = data_file();
    let [first, second] = [1, 2].map(|attempts| {
        one.transport.send_snapshot(transfer(snapshot_message(9), &db));
        let segment_bytes = SockRef::from(&listener.accept().unwrap().0).tcp_mss().unwrap();
        one.handler.wait("a report", |record| {
            (record.snapshots_sent.len() == attempts).then_some(())
        });
        segment_bytes
    });
    assert!(first > 1024 && second <= 1024, "{first} and {second} bytes");
}

#[test]
fn an_incomplete_snapshot_leaves_no_file() {
    let (_one, other) = pair();
    let mut body = bytes::BytesMut::new();
    rafthttp::message_codec::encode(&snapshot_message(9), &mut body);
    body.extend_from_slice(&[1; 100_000]);
    // The request's `Content-Length` promises ten more bytes than we send.
    let mut request = post("/raft/snapshot", 1, &[&body[..], &[0; 10]].concat());
    request.truncate(request.len() - 10);
    {
        use std::io::Write;
        let mut stream = std::net::TcpStream::connect(other.address).unwrap();
        stream.write_all(&request).unwrap();
    }
    other.handler.wait("a failure", |record| {
        record
            .counts
            .contains(&Count::SnapshotReceiveFailed(Some(MemberId(1))))
            .then_some(())
    });
    assert_eq!(other.handler.files(), [""; 0]);
    // Send a data file that arrives completely, but that the member refuses as damaged.
    let mut body = bytes::BytesMut::new();
    rafthttp::message_codec::encode(&snapshot_message(9), &mut body);
    body.extend_from_slice(b"damaged");
    let response = common::raw(other.address, &post("/raft/snapshot", 1, &body));
    assert!(response.starts_with("HTTP/1.1 500 "), "{response}");
    assert!(
        response.contains("failed to save KV snapshot (it is damaged)"),
        "{response}"
    );
    assert_eq!(other.handler.wait("", |record| Some(record.accepted.len())), 1);
}

#[test]
fn requests_outside_of_raft_are_passed_to_the_member() {
    let (one, other) = pair();
    let timeout = Duration::from_secs(10);
    let mut call = Call::get("/members/hashkv?x=y", timeout);
    call.headers = vec![("authorization".into(), "token".into())];
    call.body = Bytes::from_static(b"{}");
    let response = one.call(&other.url(), call).unwrap();
    assert_eq!(response.status, 200);
    assert_eq!(response.header("x-kind"), Some("answer"));
    assert_eq!(response.body, "GET /members/hashkv b\"{}\"");
    other.handler.wait("the request", |record| {
        let request = record.requests.first()?;
        assert_eq!(request.query, "x=y");
        assert_eq!(request.header("authorization"), Some("token"));
        Some(())
    });
    // If the handler drops a request without responding, the connection is closed, as it is in Go when a handler
    // panics.
    assert_eq!(
        one.call(&other.url(), Call::get("/silent", timeout)),
        Err(CallError::Failed("EOF".into()))
    );
    let url = api::url::parse_list(&other.url()).unwrap().remove(0);
    let response = rafthttp::call_and_wait(&common::dialer(), &url, Call::get("/a", timeout)).unwrap();
    assert_eq!(response.body, "GET /a b\"\"");
    let closed = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let refused = one.call(&format!("http://{closed}"), Call::get("/a", timeout));
    assert_eq!(
        refused,
        Err(CallError::Failed(format!(
            "dial tcp {closed}: connect: connection refused"
        )))
    );
}

fn transfer(message: raft::Message, db: &bbolt::Snapshot) -> Box<SnapshotTransfer> {
    Box::new(SnapshotTransfer {
        message,
        size: db.size(),
        chunks: Box::new(db.stream().into_chunks()),
    })
}

#[test]
fn a_peer_is_reported_down_once_its_streams_have_closed_and_its_port_refuses() {
    let (one, other) = pair();
    // Member 3 has never been there, so its port refuses from the start.
    let members = [
        (one.id, one.url()),
        (other.id, other.url()),
        (MemberId(3), "http://127.0.0.1:1".into()),
    ];
    let members = members.map(|(id, url)| (id, [url]));
    one.transport
        .set_members(members.iter().map(|(id, urls)| (*id, &urls[..])));
    drop(other);
    let down = (one.handler).wait("reports", |record| {
        (record.down.len() >= 20).then(|| record.down.clone())
    });
    assert!(down.iter().all(|id| *id == MemberId(2)), "{down:?}");
}

#[test]
fn a_probe_tells_whether_the_other_disk_is_full() {
    let (one, other) = pair();
    other.handler.set(|record| record.is_disk_full = true);
    for (member, expected) in [(&one, (other.id, true)), (&other, (one.id, false))] {
        (member.handler).wait("a probe", |record| {
            record.probed.contains(&expected).then_some(())
        });
    }
}
