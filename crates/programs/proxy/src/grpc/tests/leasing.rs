//! Tests `--experimental-leasing-prefix`, with which the proxy serves reads from its cache, while writes are in flight.

use api::error::{Code, Status};
use api::etcdserverpb as pb;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::method::Method;
use api::mvccpb::event::EventType;
use api::mvccpb::{Event, KeyValue};
use prost::Message;

use super::{Call, FakeMember, TestProxy, run};

/// The lease IDs of the proxy under test and of another proxy.
const OWN: i64 = 7;
const OTHER: i64 = 8;

const KEY: &str = "k";
const LEASING_KEY: &str = "_leasing/k";

/// Starts a proxy with leasing enabled. Returns the fake member, the proxy, and the proxy's watch on the leasing keys.
async fn start() -> (FakeMember, TestProxy, Call) {
    let mut member = FakeMember::start(1000).await;
    let proxy = TestProxy::start(&member, "--experimental-leasing-prefix=_leasing/").await;
    let granted = pb::LeaseGrantResponse {
        id: OWN,
        ttl: 3600,
        ..pb::LeaseGrantResponse::default()
    };
    member
        .answer::<pb::LeaseGrantRequest>(Method::LeaseGrant, &granted)
        .await;
    member
        .answer::<pb::RangeRequest>(Method::Range, &range("", 1))
        .await;
    let mut owners = member.call(Method::Watch).await;
    let _: pb::WatchRequest = owners.request().await;
    (member, proxy, owners)
}

fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader {
        revision,
        ..pb::ResponseHeader::default()
    })
}

fn range(value: &'static str, revision: i64) -> pb::RangeResponse {
    let kv = KeyValue {
        key: KEY.into(),
        value: value.into(),
        ..KeyValue::default()
    };
    pb::RangeResponse {
        header: header(revision),
        kvs: vec![kv],
        ..pb::RangeResponse::default()
    }
}

/// A transaction response that contains the result of one operation.
fn txn(succeeded: bool, response: Response, revision: i64) -> pb::TxnResponse {
    pb::TxnResponse {
        header: header(revision),
        succeeded,
        responses: vec![pb::ResponseOp {
            response: Some(response),
        }],
    }
}

/// The response to a read that acquired the key by creating its leasing key.
fn acquired(value: &'static str, revision: i64) -> pb::TxnResponse {
    txn(true, Response::ResponseRange(range(value, revision)), revision)
}

fn written(revision: i64) -> pb::TxnResponse {
    txn(true, Response::ResponsePut(pb::PutResponse::default()), revision)
}

/// The response to a write that was refused because `lease` owns the key.
fn owned_by(lease: i64, created: i64) -> pb::TxnResponse {
    let kv = KeyValue {
        key: LEASING_KEY.into(),
        create_revision: created,
        lease,
        ..KeyValue::default()
    };
    let range = pb::RangeResponse {
        kvs: vec![kv],
        ..pb::RangeResponse::default()
    };
    txn(false, Response::ResponseRange(range), created)
}

fn first_of(txn: &pb::TxnRequest) -> Option<&Request> {
    txn.success.first()?.request.as_ref()
}

/// Whether a transaction carries a client's put of `KEY`, as opposed to a change of its leasing key.
fn is_write(txn: &pb::TxnRequest) -> bool {
    matches!(first_of(txn), Some(Request::RequestPut(put)) if put.key == KEY)
}

/// Reads the key through the proxy.
async fn read(proxy: &TestProxy) -> String {
    let request = pb::RangeRequest {
        key: KEY.into(),
        ..pb::RangeRequest::default()
    };
    let response: pb::RangeResponse = proxy.call(Method::Range, &request).await.unwrap();
    String::from_utf8(response.kvs[0].value.to_vec()).unwrap()
}

/// Reads the key through the proxy, and has the fake member answer the resulting call.
async fn read_from(
    proxy: &TestProxy,
    member: &mut FakeMember,
    method: Method,
    response: &impl Message,
) -> String {
    let answer = async {
        let mut call = member.call(method).await;
        call.respond(response);
        call.end(Ok(()));
    };
    tokio::join!(read(proxy), answer).0
}

/// Writes the key through the proxy.
async fn put(proxy: &TestProxy) -> Result<pb::PutResponse, Status> {
    let request = pb::PutRequest {
        key: KEY.into(),
        value: "new".into(),
        ..pb::PutRequest::default()
    };
    proxy.call(Method::Put, &request).await
}

/// Writes the key through the proxy, and has the fake member answer the resulting call.
async fn write(proxy: &TestProxy, member: &mut FakeMember, revision: i64) {
    let response = written(revision);
    let (result, request) = tokio::join!(put(proxy), answer_txn(member, &response));
    result.unwrap();
    assert!(is_write(&request));
}

async fn answer_txn(member: &mut FakeMember, response: &pb::TxnResponse) -> pb::TxnRequest {
    member.answer(Method::Txn, response).await
}

/// Tells the proxy that a leasing key was deleted.
fn delete_leasing_key(owners: &mut Call, revision: i64) {
    let kv = KeyValue {
        key: LEASING_KEY.into(),
        mod_revision: revision,
        ..KeyValue::default()
    };
    owners.respond(&pb::WatchResponse {
        events: vec![Event {
            r#type: EventType::Delete.into(),
            kv: Some(kv),
            prev_kv: None,
        }],
        ..pb::WatchResponse::default()
    });
}

/// If a write gets no response, the member may still apply it at any later time. The proxy can therefore no longer
/// trust its cached value for that key.
#[test]
fn a_write_without_a_response_gives_up_its_key() {
    run(async {
        let (mut member, proxy, _owners) = start().await;
        let first = read_from(&proxy, &mut member, Method::Txn, &acquired("old", 5)).await;
        assert_eq!(
            [first, read(&proxy).await],
            ["old", "old"],
            "the second read needs no member"
        );
        let fail = async {
            let call = member.call(Method::Txn).await;
            call.end(Err(Status::new(Code::Unavailable, "lost")));
        };
        let (result, ()) = tokio::join!(put(&proxy), fail);
        assert_eq!(result.unwrap_err().message, "lost");
        for value in ["old", "new"] {
            let kept = txn(false, Response::ResponseRange(range(value, 6)), 6);
            let found = read_from(&proxy, &mut member, Method::Txn, &kept).await;
            assert_eq!(found, value);
        }
    });
}

#[test]
fn a_read_that_outlasts_a_write_is_not_stored() {
    run(async {
        let (mut member, proxy, _owners) = start().await;
        read_from(&proxy, &mut member, Method::Txn, &acquired("old", 5)).await;
        let mut writing = Box::pin(put(&proxy));
        let mut write = tokio::select! {
            _ = &mut writing => panic!("the write needs the member"),
            call = member.call(Method::Txn) => call,
        };
        let answer_late = async {
            let mut late = member.call(Method::Range).await;
            write.respond(&written(6));
            write.end(Ok(()));
            writing.await.unwrap();
            late.respond(&range("old", 5));
            late.end(Ok(()));
        };
        assert_eq!(tokio::join!(read(&proxy), answer_late).0, "old");
        let value = read_from(&proxy, &mut member, Method::Range, &range("new", 6)).await;
        assert_eq!(value, "new");
    });
}

#[test]
fn a_read_works_if_the_leasing_key_cannot_be_written() {
    run(async {
        let (mut member, proxy, _owners) = start().await;
        for refusal in [api::error::LEASE_NOT_FOUND, api::error::NO_SPACE] {
            let answer = async {
                member.call(Method::Txn).await.end(Err(refusal));
                let _: pb::RangeRequest = member.answer(Method::Range, &range("value", 5)).await;
            };
            assert_eq!(tokio::join!(read(&proxy), answer).0, "value");
        }
    });
}

#[test]
fn a_session_that_has_missed_events_revokes_its_lease() {
    run(async {
        let (mut member, _proxy, mut owners) = start().await;
        owners.respond(&pb::WatchResponse {
            canceled: true,
            compact_revision: 9,
            ..pb::WatchResponse::default()
        });
        let revoked: pb::LeaseRevokeRequest = member.call(Method::LeaseRevoke).await.request().await;
        assert_eq!(revoked.id, OWN);
    });
}

/// Tests this race: a read acquires the key, but its response is delayed. Meanwhile, a write finds that this proxy owns
/// the key, and gives it up. When the read's response finally arrives, its old value must not be cached.
#[test]
fn a_late_response_does_not_bring_back_a_key() {
    run(async {
        let (mut member, proxy, mut owners) = start().await;
        let member_side = async {
            let mut late = member.call(Method::Txn).await;
            let write = async {
                answer_txn(&mut member, &owned_by(OWN, 5)).await;
                answer_txn(&mut member, &pb::TxnResponse::default()).await;
                delete_leasing_key(&mut owners, 6);
                assert!(is_write(&answer_txn(&mut member, &written(7)).await));
            };
            let (result, ()) = tokio::join!(put(&proxy), write);
            result.unwrap();
            late.respond(&acquired("old", 5));
            late.end(Ok(()));
            // The proxy deletes the leasing key once more, in case the late read created it.
            answer_txn(&mut member, &pb::TxnResponse::default()).await;
        };
        let (concurrent, ()) = tokio::join!(read(&proxy), member_side);
        assert_eq!(concurrent, "old");
        let found = read_from(&proxy, &mut member, Method::Txn, &acquired("new", 8)).await;
        assert_eq!(found, "new");
    });
}

/// Tests this race: a write is waiting for another proxy to give up the key. When that proxy does, a read acquires the
/// key for our proxy and caches its value. The write then succeeds, and must invalidate the cached value.
#[test]
fn a_write_replaces_the_value_that_a_read_has_stored_while_it_waited() {
    run(async {
        let (mut member, proxy, mut owners) = start().await;
        let member_side = async {
            answer_txn(&mut member, &owned_by(OTHER, 3)).await;
            answer_txn(&mut member, &pb::TxnResponse::default()).await;
            let reading = read(&proxy);
            // The waiting write retries periodically, so its transactions can arrive before the read's.
            let acquire = async {
                loop {
                    let mut call = member.call(Method::Txn).await;
                    let request = call.request().await;
                    let is_read = matches!(first_of(&request), Some(Request::RequestRange(_)));
                    call.respond(&match is_read {
                        true => acquired("old", 5),
                        false => owned_by(OTHER, 3),
                    });
                    call.end(Ok(()));
                    if is_read {
                        return;
                    }
                }
            };
            assert_eq!(tokio::join!(reading, acquire).0, "old");
            delete_leasing_key(&mut owners, 4);
            while !is_write(&answer_txn(&mut member, &written(6)).await) {}
        };
        let (result, ()) = tokio::join!(put(&proxy), member_side);
        result.unwrap();
        let found = read_from(&proxy, &mut member, Method::Range, &range("new", 6)).await;
        assert_eq!(found, "new");
    });
}

/// Tests this race: after a write has cleared the cached value, a read asks the member for the new value. Before the
/// response arrives, the key is given up, acquired again and written. The late response must not be cached.
#[test]
fn a_late_response_is_not_stored_for_a_newer_owner() {
    run(async {
        let (mut member, proxy, _owners) = start().await;
        read_from(&proxy, &mut member, Method::Txn, &acquired("1", 5)).await;
        write(&proxy, &mut member, 6).await;
        let member_side = async {
            let mut late = member.call(Method::Range).await;
            let delete = pb::DeleteRangeRequest {
                key: "a".into(),
                range_end: "z".into(),
                ..pb::DeleteRangeRequest::default()
            };
            let release = async {
                answer_txn(&mut member, &pb::TxnResponse::default()).await;
                let deleted = Response::ResponseDeleteRange(pb::DeleteRangeResponse::default());
                answer_txn(&mut member, &txn(true, deleted, 7)).await;
            };
            let deleting = proxy.call::<pb::DeleteRangeResponse>(Method::DeleteRange, &delete);
            tokio::join!(deleting, release).0.unwrap();
            read_from(&proxy, &mut member, Method::Txn, &acquired("2", 8)).await;
            write(&proxy, &mut member, 9).await;
            late.respond(&range("old", 6));
            late.end(Ok(()));
        };
        let (concurrent, ()) = tokio::join!(read(&proxy), member_side);
        assert_eq!(concurrent, "old");
        let found = read_from(&proxy, &mut member, Method::Range, &range("new", 9)).await;
        assert_eq!(found, "new");
    });
}
