//! Tests that a stalled or misbehaving client can't disturb other calls through the proxy.

use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, RangeRequest, RangeResponse};
use api::method::Method;
use bytes::Bytes;
use h2::{Ping, Reason};
use http::Request;
use prost::Message as _;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::spawn_local;

use super::{FakeMember, TestProxy, config, run};
use crate::grpc::caller::Caller;
use crate::grpc::members::Members;

/// Checks that a read gets its response.
async fn check_read(members: &Members, member: &mut FakeMember) {
    let (path, caller) = (Method::Range.path(), Caller::default());
    let request = RangeRequest::default();
    let (read, ()) = tokio::join!(members.request(path, &request, &caller), async {
        let response = RangeResponse {
            count: 7,
            ..RangeResponse::default()
        };
        member.answer::<RangeRequest>(Method::Range, &response).await;
    });
    let read: RangeResponse = read.unwrap();
    assert_eq!(read.count, 7);
}

#[test]
fn cancelled_requests_for_a_member_that_hangs_do_not_pile_up() {
    // A SETTINGS and a WINDOW_UPDATE frame with large windows, so that the socket fills up before the windows do.
    const GREETING: &[u8] = b"\0\0\x06\x04\0\0\0\0\0\0\x04\x70\0\0\0\0\0\x04\x08\0\0\0\0\0\x70\0\0\0";
    run(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        spawn_local(async move {
            let (mut socket, _) = listener.accept().await.unwrap();
            socket.write_all(GREETING).await.unwrap();
            std::future::pending::<()>().await;
        });
        let members = Members::new(config(&address), 2 << 20).unwrap();
        let request: Arc<[u8]> = vec![0; 1 << 20].into();
        for _ in 0..100 {
            let caller = Caller::proxy(Duration::from_millis(5));
            let message = Bytes::from_owner(request.clone());
            assert!(members.unary(Method::Put.path(), message, &caller).await.is_err());
        }
        assert!(Arc::strong_count(&request) < 40);
    });
}

/// When a client is slow, the proxy stops reading the member's response to that client. This must not stall other
/// calls.
#[test]
fn a_response_that_is_not_read_stalls_no_other_call() {
    run(async {
        let mut member = FakeMember::start(1000).await;
        let members = Members::new(member.config(), 2 << 20).unwrap();
        let mut unread = Vec::new();
        for _ in 0..16 {
            let caller = Caller::default();
            let stream = members.open(Method::Snapshot.path(), Bytes::new(), &caller).await;
            let mut call = member.call(Method::Snapshot).await;
            call.send_all(512 << 10).await;
            unread.push((stream.unwrap(), call));
        }
        check_read(&members, &mut member).await;
    });
}

#[test]
fn stalled_streams_do_not_block_other_calls_of_their_connection() {
    run(async {
        let mut member = FakeMember::start(1000).await;
        let proxy = TestProxy::start(&member, "").await;
        let mut stalled = Vec::new();
        for _ in 0..20 {
            // The proxy reads only the first request of a snapshot call.
            let mut stream = proxy.open(Method::Snapshot, &[]).await;
            stream.send_encoded(Bytes::new()).unwrap();
            let call = member.call(Method::Snapshot).await;
            stream.send_encoded(vec![0; 1 << 20].into()).unwrap();
            stalled.push((stream, call));
        }
        let read = RangeRequest {
            key: vec![1; 1 << 20].into(),
            ..RangeRequest::default()
        };
        let response = RangeResponse::default();
        let (found, _): (_, RangeRequest) = tokio::join!(
            proxy.call(Method::Range, &read),
            member.answer(Method::Range, &response)
        );
        assert_eq!(found, Ok(response));
    });
}

#[test]
fn waiting_locks_leave_room_for_other_calls() {
    run(async {
        let mut member = FakeMember::start(1).await;
        let members = Members::new(member.config(), 2 << 20).unwrap();
        let _lock = members
            .open("/v3lockpb.Lock/Lock", Bytes::new(), &Caller::default())
            .await;
        let _call = member.calls.recv().await;
        check_read(&members, &mut member).await;
    });
}

#[test]
fn watches_and_renewals_leave_room_for_other_calls() {
    run(async {
        let mut member = FakeMember::start(1).await;
        let members = Members::new(member.config(), 2 << 20).unwrap();
        let mut open = Vec::new();
        for method in [Method::Watch, Method::LeaseKeepAlive] {
            let stream = members.duplex(method.path(), &Caller::default()).await;
            open.push((stream.unwrap(), member.call(method).await));
        }
        check_read(&members, &mut member).await;
    });
}

#[test]
fn watches_beyond_the_limit_of_a_connection_get_another_one() {
    run(async {
        let mut member = FakeMember::start(2).await;
        let members = Members::new(member.config(), 2 << 20).unwrap();
        let mut open = Vec::new();
        for _ in 0..5 {
            let stream = members.duplex(Method::Watch.path(), &Caller::default()).await;
            open.push((stream.unwrap(), member.call(Method::Watch).await));
        }
        let (first, call) = &mut open[0];
        call.respond(&RangeResponse::default());
        assert_eq!(first.next().await, Ok(Some(Bytes::new())));
    });
}

#[test]
fn each_renewal_reaches_a_member() {
    run(async {
        let mut member = FakeMember::start(1000).await;
        let proxy = TestProxy::start(&member, "").await;
        let request = LeaseKeepAliveRequest { id: 7 };
        let mut first = proxy.open(Method::LeaseKeepAlive, &[]).await;
        first.send(&request).unwrap();
        let mut call = member.call(Method::LeaseKeepAlive).await;
        assert_eq!(call.request::<LeaseKeepAliveRequest>().await, request);
        let mut second = proxy.open(Method::LeaseKeepAlive, &[]).await;
        second.send(&request).unwrap();
        let mut other = member.call(Method::LeaseKeepAlive).await;
        assert_eq!(other.request::<LeaseKeepAliveRequest>().await, request);
        // Neither waits behind the other.
        for (client, call, ttl) in [(&mut second, &mut other, 0), (&mut first, &mut call, 5)] {
            let response = LeaseKeepAliveResponse {
                header: None,
                id: 7,
                ttl,
            };
            call.respond(&response);
            assert_eq!(client.next().await, Ok(Some(response.encode_to_vec().into())));
        }
    });
}

#[test]
fn a_renewal_outlasts_a_member_that_has_no_leader_or_dies() {
    run(async {
        let mut member = FakeMember::start(1000).await;
        let proxy = TestProxy::start(&member, "").await;
        let request = LeaseKeepAliveRequest { id: 7 };
        let mut client = proxy.open(Method::LeaseKeepAlive, &[]).await;
        client.send(&request).unwrap();
        member
            .call(Method::LeaseKeepAlive)
            .await
            .end(Err(api::error::NO_LEADER));
        let _dying = member.call(Method::LeaseKeepAlive).await;
        member.disconnect();
        let response = LeaseKeepAliveResponse {
            header: None,
            id: 7,
            ttl: 5,
        };
        assert_eq!(request, member.answer(Method::LeaseKeepAlive, &response).await);
        assert_eq!(client.next().await, Ok(Some(response.encode_to_vec().into())));
    });
}

#[test]
fn a_token_that_a_member_might_not_accept_as_a_header_is_refused() {
    run(async {
        let member = FakeMember::start(1000).await;
        let proxy = TestProxy::start(&member, "").await;
        let token = "a".repeat(20_000);
        let mut stream = proxy.open(Method::Watch, &[("token", &token)]).await;
        let refusal = stream.next().await.unwrap_err();
        assert_eq!(refusal, api::error::INVALID_AUTH_TOKEN);
    });
}

#[test]
fn a_client_that_pings_too_often_is_disconnected() {
    run(async {
        let member = FakeMember::start(1000).await;
        for (flags, answers) in [
            ("--grpc-keepalive-min-time=1h", 3),
            ("--grpc-keepalive-min-time=1ns", 10),
        ] {
            let proxy = TestProxy::start(&member, flags).await;
            let socket = TcpStream::connect(&proxy.address).await.unwrap();
            let (mut sender, mut connection) = h2::client::handshake(socket).await.unwrap();
            let mut pings = connection.ping_pong().unwrap();
            let connection = spawn_local(connection);
            let request = Request::post(format!("http://{}{}", proxy.address, Method::Watch.path()))
                .header("content-type", "application/grpc")
                .body(())
                .unwrap();
            let (response, _requests) = sender.send_request(request, false).unwrap();
            let _call = response.await.unwrap();
            let mut answered = 0;
            while answered < 10 && pings.ping(Ping::opaque()).await.is_ok() {
                answered += 1;
            }
            assert_eq!(answered, answers, "{flags}");
            if answered < 10 {
                let error = connection.await.unwrap().unwrap_err();
                assert_eq!(error.reason(), Some(Reason::ENHANCE_YOUR_CALM), "{error}");
            }
        }
    });
}

/// Losing the connection to the member would affect every client, since they all share it.
#[test]
fn responses_to_canceled_calls_do_not_end_the_connection() {
    run(async {
        let mut member = FakeMember::start(20_000).await;
        let client = client::Client::connect(&member.config(), None).await.unwrap();
        let mut kept = client.stream(Method::Watch.path(), &[]).await.unwrap();
        let mut kept_call = member.call(Method::Watch).await;
        let message = api::etcdserverpb::WatchResponse::default();
        // h2 remembers up to 8,192 canceled calls, and by default tolerates 1,024 responses to those that it has forgotten.
        let (mut streams, mut calls) = (Vec::new(), Vec::new());
        for _ in 0..10_000 {
            streams.push(client.stream(Method::Watch.path(), &[]).await.unwrap());
            calls.push(member.call(Method::Watch).await);
        }
        calls.iter_mut().for_each(|call| call.respond(&message));
        kept_call.respond(&message);
        drop(streams);
        assert!(kept.next().await.unwrap().is_some());
        // That response may have arrived just before the connection ended. A new call gives the client time to notice, but
        // might reconnect, so only the old call can show that the connection has survived.
        let mut later = client.stream(Method::Watch.path(), &[]).await.unwrap();
        let mut later_call = member.call(Method::Watch).await;
        later_call.respond(&message);
        assert!(later.next().await.unwrap().is_some());
        kept_call.respond(&message);
        assert!(kept.next().await.unwrap().is_some());
    });
}

#[test]
fn a_transaction_with_many_writes_removes_cached_reads() {
    use api::etcdserverpb::{PutRequest, RequestOp, TxnRequest, TxnResponse, request_op};
    run(async {
        let mut member = FakeMember::start(1000).await;
        let proxy = TestProxy::start(&member, "").await;
        let read = RangeRequest {
            key: "999".into(),
            serializable: true,
            ..RangeRequest::default()
        };
        let put = |number: u32| RequestOp {
            request: Some(request_op::Request::RequestPut(PutRequest {
                key: number.to_string().into(),
                ..PutRequest::default()
            })),
        };
        let txn = TxnRequest {
            success: (0..1000).map(put).collect(),
            ..TxnRequest::default()
        };
        for count in [0, 1] {
            let (value, written) = (
                RangeResponse {
                    count,
                    ..RangeResponse::default()
                },
                TxnResponse::default(),
            );
            let (found, _): (_, RangeRequest) = tokio::join!(
                proxy.call(Method::Range, &read),
                member.answer(Method::Range, &value)
            );
            assert_eq!(found, Ok(value));
            let (result, _): (_, TxnRequest) = tokio::join!(
                proxy.call(Method::Txn, &txn),
                member.answer(Method::Txn, &written)
            );
            assert_eq!(result, Ok(written));
        }
    });
}

#[test]
fn a_list_is_refused_by_its_announced_length_while_memory_is_short() {
    run(async {
        let mut member = FakeMember::start(100).await;
        let proxy = TestProxy::start(&member, "").await;
        let memory = &proxy.services.memory;
        let _others = memory.reserve(budget::Purpose::Responses, memory.limit() / 4 * 3);
        let announce = async {
            let mut call = member.call(Method::Range).await;
            let prefix = Bytes::from_static(&[0, 0x10, 0, 0, 0]);
            call.responses.send_data(prefix, false).unwrap();
            call
        };
        let request = api::etcdserverpb::RangeRequest::default();
        let (result, _call) = tokio::join!(proxy.call::<()>(Method::Range, &request), announce);
        assert_eq!(result, Err(api::error::REQUEST_TOO_MANY_REQUESTS));
    });
}

#[test]
fn only_a_write_that_was_refused_unread_is_sent_again() {
    run(async {
        let mut member = FakeMember::start(1000).await;
        let proxy = TestProxy::start(&member, "").await;
        let mut put = proxy.open(Method::Put, &[]).await;
        put.send(&()).and_then(|()| put.finish()).unwrap();
        for status in [api::error::NO_CONNECTION, api::error::TIMEOUT] {
            member.call(Method::Put).await.end(Err(status));
        }
        assert_eq!(put.next().await, Err(api::error::TIMEOUT));
    });
}
