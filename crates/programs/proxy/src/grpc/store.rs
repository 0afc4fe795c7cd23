//! The proxy's view of the key space. This layer over `members` applies `--namespace`, and implements
//! `--experimental-serializable-ordering`, which guarantees that a read never returns an older revision than an earlier
//! response did (client/v3/ordering).

use std::cell::Cell;
use std::time::Duration;

use api::error::{Code, Status};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    RangeRequest, RangeResponse, ResponseHeader, TxnRequest, WatchCreateRequest, WatchProgressRequest,
    WatchRequest, WatchResponse,
};
use api::method::Method;
use bytes::Bytes;
use client::Stream;
use logging::Log;
use prost::Message;
use types::Revision;

use crate::grpc::caller::Caller;
use crate::grpc::members::{Members, decode};
use crate::grpc::namespace::Namespace;

/// The pause between attempts, and the timeout per attempt, for the initial read in `begin_order`.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const ATTEMPT_MAX: Duration = Duration::from_secs(5);

/// How many times a read tries every member, looking for one whose revision is recent enough, before it gives up.
const ROUNDS: usize = 5;

/// The error for when every member is behind a revision that a client has already seen. The message matches etcd's.
const TOO_OLD: Status = Status::new(
    Code::Unknown,
    "etcdclient: no cluster members have a revision higher than the previously received revision",
);

/// The header of any response. Decoding skips all other fields.
#[derive(Clone, PartialEq, Message)]
struct OnlyHeader {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
}

/// The revision in the header of a response.
pub fn revision_of(response: &Bytes) -> Revision {
    let decoded = OnlyHeader::decode(response.clone()).unwrap_or_default();
    decoded
        .header
        .map_or(Revision::ZERO, |header| Revision(header.revision))
}

/// The cluster's key-value store, as seen through the proxy's namespace and ordering settings.
pub struct Store {
    pub members: Members,
    namespace: Namespace,
    /// The newest revision that any client has seen, or `None` if `--experimental-serializable-ordering` is off.
    newest: Option<Cell<Revision>>,
}

impl Store {
    pub fn new(members: Members, namespace: Namespace, is_ordered: bool) -> Store {
        Store {
            members,
            namespace,
            newest: is_ordered.then(|| Cell::new(Revision::ZERO)),
        }
    }

    /// If ordering is enabled, waits until a linearizable read succeeds. Its revision becomes the lower bound for all
    /// reads, so that restarting the proxy can't take clients back in time.
    pub async fn begin_order(&self, log: &Log) {
        if self.newest.is_none() {
            return;
        }
        log.info("waiting for linearized read from cluster to recover ordering")
            .emit();
        let request = RangeRequest {
            key: Bytes::from_static(b"_"),
            keys_only: true,
            ..RangeRequest::default()
        };
        loop {
            let caller = Caller::proxy(ATTEMPT_MAX);
            let read = self
                .request::<RangeResponse>(Method::Range, &request, &caller)
                .await;
            let Err(status) = read else { return };
            log.warn("ordering recovery failed, retrying in 1s")
                .error(&status.message)
                .emit();
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Whether this response is at least as new as everything that clients have already seen. Always true if
    /// `--experimental-serializable-ordering` is off.
    pub fn is_new_enough(&self, response: &Bytes) -> bool {
        let newest = self.newest.as_ref();
        newest.is_none_or(|newest| revision_of(response) >= newest.get())
    }

    /// Sends a request to a member. With ordering enabled, a read whose response is older than what clients have
    /// already seen is retried on other members. Writes are never retried.
    pub async fn call(&self, method: Method, message: Bytes, caller: &Caller) -> Result<Bytes, Status> {
        let message = self.namespace.add(method, message)?;
        let Some(newest) = &self.newest else {
            let response = self.members.unary(method.path(), message, caller).await?;
            return self.namespace.remove_from(method, response);
        };
        let required = match is_read(method, &message) {
            true => newest.get(),
            false => Revision::ZERO,
        };
        for _ in 0..=ROUNDS * self.members.endpoints().len() {
            let response = self.members.unary(method.path(), message.clone(), caller).await?;
            let revision = revision_of(&response);
            if revision >= required {
                newest.set(newest.get().max(revision));
                return self.namespace.remove_from(method, response);
            }
        }
        Err(TOO_OLD)
    }

    /// Like `call`, but encodes the request and decodes the response.
    pub async fn request<R: Message + Default>(
        &self,
        method: Method,
        message: &impl Message,
        caller: &Caller,
    ) -> Result<R, Status> {
        decode(self.call(method, message.encode_to_vec().into(), caller).await?)
    }

    /// Opens a call with one request and a stream of responses.
    pub async fn open(&self, method: Method, message: Bytes, caller: &Caller) -> Result<Stream, Status> {
        let message = self.namespace.add(method, message)?;
        self.members.open(method.path(), message, caller).await
    }

    /// Strips the namespace prefix from a response on a stream from `open`.
    pub fn received(&self, method: Method, response: Bytes) -> Result<Bytes, Status> {
        self.namespace.remove_from(method, response)
    }

    /// Starts a watch on a stream of its own.
    pub async fn watch(&self, mut request: WatchCreateRequest, caller: &Caller) -> Result<Watching, Status> {
        self.namespace
            .add_to_range(&mut request.key, &mut request.range_end);
        let mut stream = self.members.duplex(Method::Watch.path(), caller).await?;
        let union = Some(RequestUnion::CreateRequest(request));
        stream.send(&WatchRequest { request_union: union })?;
        Ok(Watching {
            stream,
            namespace: self.namespace.clone(),
        })
    }
}

fn is_read(method: Method, message: &Bytes) -> bool {
    fn writes(txn: &TxnRequest) -> bool {
        txn.success
            .iter()
            .chain(&txn.failure)
            .any(|op| match &op.request {
                Some(Request::RequestRange(_)) => false,
                Some(Request::RequestTxn(txn)) => writes(txn),
                _ => true,
            })
    }
    match method {
        Method::Range => true,
        Method::Txn => TxnRequest::decode(message.clone()).is_ok_and(|txn| !writes(&txn)),
        _ => false,
    }
}

/// A watch that the proxy has opened on a member.
pub struct Watching {
    stream: Stream,
    namespace: Namespace,
}

impl Watching {
    /// Returns the next response. This is cancel safe, so it can be used in `select!`.
    pub async fn next(&mut self) -> Result<WatchResponse, Status> {
        const ENDED: Status = Status::new(Code::Unavailable, "the member has ended the watch");
        let mut response: WatchResponse = decode(self.stream.next().await?.ok_or(ENDED)?)?;
        for event in &mut response.events {
            for kv in event.kv.iter_mut().chain(&mut event.prev_kv) {
                self.namespace.remove(&mut kv.key);
            }
        }
        Ok(response)
    }

    /// Asks for a progress notification.
    pub async fn request_progress(&mut self) -> Result<(), Status> {
        let union = Some(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        self.stream.send(&WatchRequest { request_union: union })
    }
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::{PutRequest, RequestOp};

    use super::*;

    #[test]
    fn the_revision_is_read_without_the_keys() {
        let response = RangeResponse {
            header: Some(ResponseHeader {
                revision: 7,
                ..ResponseHeader::default()
            }),
            count: 3,
            ..RangeResponse::default()
        };
        assert_eq!(revision_of(&response.encode_to_vec().into()), Revision(7));
        assert_eq!(revision_of(&Bytes::from_static(b"\xff")), Revision::ZERO);
    }

    #[test]
    fn only_reads_may_be_repeated() {
        let txn = |request| {
            let inner = TxnRequest {
                failure: vec![RequestOp {
                    request: Some(request),
                }],
                ..TxnRequest::default()
            };
            let outer = TxnRequest {
                success: vec![RequestOp {
                    request: Some(Request::RequestTxn(inner)),
                }],
                ..TxnRequest::default()
            };
            Bytes::from(outer.encode_to_vec())
        };
        assert!(is_read(Method::Range, &Bytes::new()));
        assert!(!is_read(Method::Put, &Bytes::new()));
        assert!(is_read(
            Method::Txn,
            &txn(Request::RequestRange(RangeRequest::default()))
        ));
        assert!(!is_read(
            Method::Txn,
            &txn(Request::RequestPut(PutRequest::default()))
        ));
    }
}
