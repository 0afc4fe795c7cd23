//! The proxy's KV service (grpcproxy/kv.go). Serializable reads are answered from the response cache where possible,
//! and writes invalidate the ranges that they touch. Linearizable reads never use that cache, but may be answered by
//! `leasing` if it is enabled.

use std::cell::RefCell;
use std::rc::Rc;

use api::error::{COMPACTED, Status};
use api::etcdserverpb as pb;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::method::Method;
use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;
use types::Revision;

use crate::grpc::cache::{Cache, Found};
use crate::grpc::caller::Caller;
use crate::grpc::leasing::{Leasing, written_ranges};
use crate::grpc::metrics::{Metrics, add};
use crate::grpc::store::Store;

/// A write that touches more ranges than this clears the whole cache, because each range costs a full scan.
const INVALIDATED_RANGES_MAX: usize = 128;

/// The proxy's KV service, which handles clients' reads and writes.
pub struct Kv {
    store: Rc<Store>,
    leasing: Option<Rc<Leasing>>,
    cache: RefCell<Cache>,
    metrics: Rc<Metrics>,
}

impl Kv {
    pub fn new(store: Rc<Store>, leasing: Option<Rc<Leasing>>, metrics: Rc<Metrics>) -> Kv {
        Kv {
            store,
            leasing,
            cache: RefCell::default(),
            metrics,
        }
    }

    /// Runs `Range`, and charges the response to `memory` unless it is shared with the cache.
    pub async fn read(
        &self,
        message: Bytes,
        caller: &Caller,
        memory: &budget::Budget,
    ) -> Result<Bytes, Status> {
        let Ok(request) = pb::RangeRequest::decode(message.clone()) else {
            // Forward the undecodable message anyway, so that the client gets the member's own error.
            return self.store.call(Method::Range, message, caller).await;
        };
        let token = caller.token.as_ref();
        if request.serializable {
            let found = self.cache.borrow_mut().get(Instant::now(), token, &request);
            match found {
                Found::Response(response) if self.store.is_new_enough(&response) => {
                    add(&self.metrics.cache_hits, 1);
                    return Ok(response);
                }
                Found::Compacted => {
                    add(&self.metrics.cache_hits, 1);
                    return Err(COMPACTED);
                }
                Found::Response(_) | Found::Nothing => add(&self.metrics.cache_misses, 1),
            }
        }
        let began = self.cache.borrow().begin_read(Instant::now());
        let leased = match &self.leasing {
            Some(leasing) => leasing.read(&request, caller).await?,
            None => None,
        };
        let response = match leased {
            Some(response) => response.encode_to_vec().into(),
            None => self.store.call(Method::Range, message, caller).await?,
        };
        let mut cache = self.cache.borrow_mut();
        cache.add(began, token, &request, response.clone());
        self.metrics.cached.set(cache.len());
        memory
            .try_hold(response)
            .map_err(|_| api::error::REQUEST_TOO_MANY_REQUESTS)
    }

    /// Runs `Put`, `DeleteRange` or `Txn`.
    pub async fn write(&self, method: Method, message: Bytes, caller: &Caller) -> Result<Bytes, Status> {
        let Some(request) = decode(method, &message) else {
            return self.store.call(method, message, caller).await;
        };
        let mut ranges = Vec::new();
        written_ranges(&request, &mut ranges);
        // A decoded transaction can be a hundred times as large as its message, so we don't wait with one needlessly.
        let leasing = self
            .leasing
            .as_ref()
            .filter(|_| !ranges.is_empty() && !has_empty_key(&ranges))
            .zip(Some(request));
        ranges.truncate(INVALIDATED_RANGES_MAX + 1);
        ranges.shrink_to_fit();
        if ranges.is_empty() {
            return self.store.call(method, message, caller).await;
        }
        self.invalidate(&ranges);
        let result = match leasing {
            Some((leasing, request)) => leasing.write(request, caller).await.map(encode),
            _ => self.store.call(method, message, caller).await,
        };
        // Invalidate again, because a read may have cached an old value while the write was in flight.
        self.invalidate(&ranges);
        result
    }

    fn invalidate(&self, ranges: &[(Bytes, Bytes)]) {
        if ranges.len() > INVALIDATED_RANGES_MAX {
            return self.invalidate_all();
        }
        let mut cache = self.cache.borrow_mut();
        for (key, range_end) in ranges {
            cache.invalidate(key, range_end);
        }
        self.metrics.cached.set(cache.len());
    }

    /// Clears the cache. Call this after a request that changes keys which it doesn't name, such as a lease revocation.
    pub fn invalidate_all(&self) {
        self.invalidate(&[(Bytes::new(), Bytes::from_static(b"\0"))]);
    }

    /// Runs `Compact`.
    pub async fn compact(&self, message: Bytes, caller: &Caller) -> Result<Bytes, Status> {
        let response = self.store.call(Method::Compact, message.clone(), caller).await?;
        if let Ok(request) = pb::CompactionRequest::decode(message) {
            self.cache.borrow_mut().compact(Revision(request.revision));
        }
        Ok(response)
    }
}

fn decode(method: Method, message: &Bytes) -> Option<Request> {
    let message = message.clone();
    match method {
        Method::Put => pb::PutRequest::decode(message).ok().map(Request::RequestPut),
        Method::DeleteRange => {
            let request = pb::DeleteRangeRequest::decode(message);
            request.ok().map(Request::RequestDeleteRange)
        }
        Method::Txn => pb::TxnRequest::decode(message).ok().map(Request::RequestTxn),
        _ => None,
    }
}

fn encode(response: Response) -> Bytes {
    let encoded = match response {
        Response::ResponseRange(range) => range.encode_to_vec(),
        Response::ResponsePut(put) => put.encode_to_vec(),
        Response::ResponseDeleteRange(delete) => delete.encode_to_vec(),
        Response::ResponseTxn(txn) => txn.encode_to_vec(),
    };
    encoded.into()
}

/// Whether a write names an empty key, which the member will reject.
fn has_empty_key(ranges: &[(Bytes, Bytes)]) -> bool {
    ranges.iter().any(|(key, _)| key.is_empty())
}
