//! A client inside the server, with which a recipe calls the member on behalf of its caller.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;

use api::error::{self, Code, Status};
use api::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseGrantResponse, PutRequest, RangeRequest,
    RangeResponse, RequestOp, ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest,
    WatchResponse, compare,
    range_request::{SortOrder, SortTarget},
    request_op::Request,
    response_op::Response,
    watch_request::RequestUnion,
};
use api::method::Method;
use api::mvccpb::KeyValue;
use bytes::Bytes;
use member::frontend::Context;
use prost::Message;
use types::{LeaseId, Revision};

use super::unknown;
use crate::front_thread::{Front, call};

/// The TTL of the lease that is granted if the caller has none: concurrency/session.go defaultSessionTTL.
const SESSION_SECONDS: i64 = 60;

/// Makes calls to the member with the credentials and deadline of the caller.
pub(super) struct Client {
    front: Rc<Front>,
    context: Context,
}

impl Client {
    pub(super) fn new(front: &Rc<Front>, context: Context) -> Client {
        Client {
            front: front.clone(),
            context,
        }
    }

    pub(super) async fn call<A: Message + Default>(
        &self,
        method: Method,
        request: &impl Message,
    ) -> Result<A, Status> {
        let message = request.encode_to_vec().into();
        let response = call::unary(&self.front, method, message, self.context.clone()).await;
        A::decode(response.map_err(passed_on)?)
            .map_err(|error| Status::with(Code::Internal, error.to_string()))
    }

    /// The lease of the keys that this call creates: the caller's, or a new one.
    pub(super) async fn session(&self, lease: LeaseId) -> Result<LeaseId, Status> {
        if lease != LeaseId::NONE {
            return Ok(lease);
        }
        let grant = LeaseGrantRequest {
            ttl: SESSION_SECONDS,
            id: 0,
        };
        let granted: LeaseGrantResponse = self.call(Method::LeaseGrant, &grant).await?;
        Ok(LeaseId(granted.id))
    }

    pub(super) async fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Status> {
        self.call(Method::Range, request).await
    }

    /// Executes `success` if `key` was created at `revision` (0: does not exist), else `failure`.
    pub(super) async fn if_created_at(
        &self,
        key: &Bytes,
        revision: Revision,
        success: Vec<Request>,
        failure: Vec<Request>,
    ) -> Result<TxnResponse, Status> {
        let request = if_created_at(key, revision, success, failure);
        self.call(Method::Txn, &request).await
    }

    /// Confirms that a call has won, once no older key is left. `write` is what the call stores in its key, which was
    /// created at `created` and last written by this call at `written`. Returns `None` if the key is gone.
    ///
    /// If another call with the same lease has written the key since, that call deletes the key when it is cancelled,
    /// which may already be under way. Writing the key once more makes the condition of that deletion fail. Calls that
    /// come later find the key at the head of the queue, and never delete it.
    pub(super) async fn claim(
        &self,
        key: &Bytes,
        created: Revision,
        written: Revision,
        write: Request,
    ) -> Result<Option<ResponseHeader>, Status> {
        let own = self.range(&get(key)).await?;
        let Some(kv) = own
            .kvs
            .first()
            .filter(|kv| Revision(kv.create_revision) == created)
        else {
            return Ok(None);
        };
        if Revision(kv.mod_revision) == written {
            return Ok(Some(own.header.unwrap_or_default()));
        }
        let claimed = self.if_created_at(key, created, vec![write], Vec::new()).await?;
        Ok(claimed.succeeded.then(|| claimed.header.unwrap_or_default()))
    }

    /// Watches `key`, or all keys from `key` to `range_end`.
    pub(super) fn watch(
        &self,
        key: Bytes,
        range_end: Bytes,
        start_revision: Revision,
    ) -> Result<Watch, Status> {
        let stream =
            call::Stream::open(&self.front, Method::Watch, self.context.clone()).map_err(passed_on)?;
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision: start_revision.0,
            ..Default::default()
        };
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        stream.message(request.encode_to_vec().into());
        Ok(Watch {
            stream,
            waiting: VecDeque::new(),
        })
    }

    /// Waits until all keys below `prefix` that were created at `revision` or before are deleted:
    /// concurrency/key.go waitDeletes. It watches only the newest of them, so each deletion wakes only one waiting
    /// client.
    pub(super) async fn wait_for_end(&self, prefix: &Bytes, revision: Revision) -> Result<(), Status> {
        loop {
            let mut request = under(prefix, SortOrder::Descend);
            request.max_create_revision = revision.0;
            let found = self.range(&request).await?;
            let Some(kv) = found.kvs.into_iter().next() else {
                return Ok(());
            };
            let seen = Revision(found.header.unwrap_or_default().revision);
            let mut watch = self.watch(kv.key, Bytes::new(), seen)?;
            let mut is_deleted = false;
            while !is_deleted {
                let Some(response) = watch.next().await? else {
                    return Err(unknown("lost watcher waiting for delete"));
                };
                is_deleted = response.events.iter().any(is_delete);
            }
        }
    }
}

/// Changes the code of the member's error to `Unknown`, as etcd does: its recipes call through etcd's client
/// library, whose errors have no gRPC code. The errors of a member that serves no such calls at
/// present keep their codes, so that clients try another member.
fn passed_on(status: Status) -> Status {
    let withholds_data = status.code == Code::Unavailable && status.message.starts_with("mainstay:");
    match withholds_data
        || status == error::NO_LEADER
        || status.message == error::NOT_SUPPORTED_FOR_LEARNER.message
    {
        true => status,
        false => Status {
            code: Code::Unknown,
            ..status
        },
    }
}

pub(super) fn is_delete(event: &api::mvccpb::Event) -> bool {
    event.r#type() == api::mvccpb::event::EventType::Delete
}

/// The key with which a caller waits in the queue of a lock or election. Dropping this deletes the key, because a
/// caller that disconnects would otherwise block those behind it.
pub(super) struct QueueKey<'a> {
    client: &'a Client,
    method: Method,
    /// The request that deletes the key.
    cleanup: Option<Bytes>,
}

impl<'a> QueueKey<'a> {
    /// Deletes `key` on drop.
    fn new(client: &'a Client, key: &Bytes) -> QueueKey<'a> {
        let request = DeleteRangeRequest {
            key: key.clone(),
            ..Default::default()
        };
        QueueKey {
            client,
            method: Method::DeleteRange,
            cleanup: Some(request.encode_to_vec().into()),
        }
    }

    /// For the time before the key exists: if the call has granted its own lease, `key` cannot belong to another
    /// call, so it is deleted on drop. Returns `None` for a lease of the caller, whose key may have existed before.
    pub(super) fn for_new_lease(client: &'a Client, brought: LeaseId, key: &Bytes) -> Option<QueueKey<'a>> {
        (brought == LeaseId::NONE).then(|| QueueKey::new(client, key))
    }

    /// Deletes `key` on drop, unless it was written after `revision`. A repeated call writes the key, because this deletion can
    /// arrive later.
    pub(super) fn written_at(client: &'a Client, key: &Bytes, revision: Revision) -> QueueKey<'a> {
        let request = if_written_at(key, revision, vec![delete(key)], Vec::new());
        QueueKey {
            client,
            method: Method::Txn,
            cleanup: Some(request.encode_to_vec().into()),
        }
    }

    /// Keeps the key.
    pub(super) fn keep(mut self) {
        self.cleanup = None;
    }
}

impl Drop for QueueKey<'_> {
    fn drop(&mut self) {
        if let Some(request) = self.cleanup.take() {
            call::detached(&self.client.front, self.method, request, &self.client.context);
        }
    }
}

/// A watch, as a stream of responses.
pub(super) struct Watch {
    stream: call::Stream,
    waiting: VecDeque<WatchResponse>,
}

impl Watch {
    /// The next response, or `None` after the end. A cancelled watch is an error.
    pub(super) async fn next(&mut self) -> Result<Option<WatchResponse>, Status> {
        loop {
            if let Some(response) = self.waiting.pop_front() {
                return match (response.compact_revision, response.canceled) {
                    (0, false) => Ok(Some(response)),
                    // clientv3/watch.go WatchResponse.Err.
                    (0, true) if response.cancel_reason.is_empty() => Err(passed_on(error::FUTURE_REV)),
                    (0, true) => Err(Status::with(Code::Unknown, response.cancel_reason)),
                    (_, _) => Err(passed_on(error::COMPACTED)),
                };
            }
            let polled = poll_fn(|cx| self.stream.poll_next(cx)).await;
            let Some(polled) = polled else {
                return Ok(None);
            };
            for frame in polled.frames {
                let message = Bytes::from(frame.parts.concat());
                let response = WatchResponse::decode(message);
                let response = response.map_err(|error| Status::with(Code::Internal, error.to_string()))?;
                self.waiting.push_back(response);
            }
            if let Some(Err(status)) = polled.end {
                return Err(passed_on(status));
            }
        }
    }
}

/// The oldest or the newest key below `prefix`.
pub(super) fn under(prefix: &Bytes, order: SortOrder) -> RangeRequest {
    RangeRequest {
        key: prefix.clone(),
        range_end: end_of(prefix),
        limit: 1,
        sort_order: order.into(),
        sort_target: SortTarget::Create.into(),
        ..Default::default()
    }
}

/// The end of the range of all keys that begin with `prefix`: clientv3/op.go getPrefix.
pub(super) fn end_of(prefix: &Bytes) -> Bytes {
    api::keys::prefix_end(prefix).into()
}

/// The queue key of a lease: the prefix and the lease ID in hexadecimal. Go formats it as a signed number.
pub(super) fn key_of(prefix: &Bytes, lease: LeaseId) -> Bytes {
    let sign = if lease.0 < 0 { "-" } else { "" };
    let digits = format!("{sign}{:x}", lease.0.unsigned_abs());
    [prefix, digits.as_bytes()].concat().into()
}

/// A put with a lease.
pub(super) fn put(key: &Bytes, value: Bytes, lease: LeaseId) -> Request {
    Request::RequestPut(PutRequest {
        key: key.clone(),
        value,
        lease: lease.0,
        ..Default::default()
    })
}

/// A put that changes only the revision of an existing key.
pub(super) fn touch(key: &Bytes, lease: LeaseId) -> Request {
    Request::RequestPut(PutRequest {
        key: key.clone(),
        lease: lease.0,
        ignore_value: true,
        ..Default::default()
    })
}

pub(super) fn get(key: &Bytes) -> RangeRequest {
    RangeRequest {
        key: key.clone(),
        ..Default::default()
    }
}

pub(super) fn delete(key: &Bytes) -> Request {
    Request::RequestDeleteRange(DeleteRangeRequest {
        key: key.clone(),
        ..Default::default()
    })
}

fn if_created_at(
    key: &Bytes,
    revision: Revision,
    success: Vec<Request>,
    failure: Vec<Request>,
) -> TxnRequest {
    let ops = |requests: Vec<Request>| {
        let op = |request| RequestOp {
            request: Some(request),
        };
        requests.into_iter().map(op).collect()
    };
    TxnRequest {
        compare: vec![Compare {
            result: compare::CompareResult::Equal.into(),
            target: compare::CompareTarget::Create.into(),
            key: key.clone(),
            range_end: Bytes::new(),
            target_union: Some(compare::TargetUnion::CreateRevision(revision.0)),
        }],
        success: ops(success),
        failure: ops(failure),
    }
}

/// A transaction that executes `success` if `key` was last written at `revision` (0: does not exist), else `failure`.
pub(super) fn if_written_at(
    key: &Bytes,
    revision: Revision,
    success: Vec<Request>,
    failure: Vec<Request>,
) -> TxnRequest {
    let mut request = if_created_at(key, revision, success, failure);
    request.compare[0].target = compare::CompareTarget::Mod.into();
    request.compare[0].target_union = Some(compare::TargetUnion::ModRevision(revision.0));
    request
}

/// The first key in the response to operation `index` of a transaction.
pub(super) fn found(response: &TxnResponse, index: usize) -> Option<&KeyValue> {
    match response.responses.get(index)?.response.as_ref()? {
        Response::ResponseRange(range) => range.kvs.first(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_keys_and_range_ends_match_go() {
        let key = |lease| key_of(&Bytes::from_static(b"a/"), lease);
        assert_eq!(key(LeaseId(7_587_895_283_904_021_000)), "a/694d9e8eedf60208");
        assert_eq!(
            (key(LeaseId(10)), key(LeaseId(-3))),
            ("a/a".into(), "a/-3".into())
        );
        assert_eq!(end_of(&Bytes::from_static(b"a/")), "a0");
        assert_eq!(end_of(&Bytes::from_static(b"a\xff")), "b");
        assert_eq!(end_of(&Bytes::from_static(b"\xff\xff")), "\0");
    }
}
