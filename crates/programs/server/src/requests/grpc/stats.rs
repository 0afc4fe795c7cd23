//! Logs etcd's "request stats" line for slow unary calls, or for all unary calls at the debug level (etcd:
//! v3rpc/interceptor.go logUnaryRequestStats).

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use api::error::Status;
use api::etcdserverpb as pb;
use api::method::Method;
use bytes::Bytes;
use logging::{Level, Log, request, timestamp};
use prost::Message;

use crate::requests::front_thread::large_responses::RangeSummary;

/// Counts and sizes of a request and its response. A field is -1 for methods that etcd does not examine.
struct Stats {
    request_count: i64,
    request_size: i64,
    response_count: i64,
    response_size: i64,
    content: String,
}

/// The level at which to log a call, or `None` if it shouldn't be logged.
pub(super) fn level(log: &Log, is_slow: bool) -> Option<Level> {
    match log.is_on(Level::Debug) {
        true => Some(Level::Debug),
        false => (is_slow && log.is_on(Level::Warn)).then_some(Level::Warn),
    }
}

/// The request of a finished call.
pub(super) struct Request {
    pub method: Method,
    pub message: Bytes,
    pub remote: Option<SocketAddr>,
    pub took: Duration,
}

/// Logs a finished call. For a large response that is streamed in pieces, `result` lacks the keys and values, and
/// `omitted_bytes` is their size.
pub(super) fn log_call(
    log: &Log,
    level: Level,
    request: &Request,
    result: &Result<Bytes, Status>,
    omitted_bytes: usize,
) {
    let Request { method, took, .. } = *request;
    // Go prints "@" for the client of a unix socket.
    let remote = request
        .remote
        .map_or("@".to_string(), |remote| remote.to_string());
    let stats = stats(method, &request.message, result.as_ref().ok());
    log.line(level, "request stats")
        .text("start time", timestamp(SystemTime::now() - took))
        .span("time spent", took)
        .text("remote", &remote)
        .text("response type", method.path())
        .num("request count", stats.request_count)
        .num("request size", stats.request_size)
        .num("response count", stats.response_count)
        .num("response size", stats.response_size + omitted_bytes as i64)
        .text("request content", stats.content)
        .emit();
}

fn stats(method: Method, message: &Bytes, response: Option<&Bytes>) -> Stats {
    let sized = |request_count, response_count, content| Stats {
        request_count,
        request_size: length(message),
        response_count,
        response_size: response.map_or(0, length),
        content,
    };
    match method {
        Method::Range => {
            let request = pb::RangeRequest::decode(message.clone()).unwrap_or_default();
            let count = response.and_then(|response| RangeSummary::decode(&response[..]).ok());
            sized(
                0,
                count.map_or(0, |response| response.count),
                request::range(&request),
            )
        }
        Method::Put => {
            let request = pb::PutRequest::decode(message.clone()).unwrap_or_default();
            sized(1, 0, request::put(&request))
        }
        Method::DeleteRange => {
            let request = pb::DeleteRangeRequest::decode(message.clone()).unwrap_or_default();
            let deleted =
                response.and_then(|response| pb::DeleteRangeResponse::decode(response.clone()).ok());
            let deleted = deleted.map_or(0, |response| response.deleted);
            sized(0, deleted, request::delete_range(&request))
        }
        Method::Txn => {
            let response = response.and_then(|response| pb::TxnResponse::decode(response.clone()).ok());
            let Some(response) = response else {
                return sized(0, 0, String::new());
            };
            let request = pb::TxnRequest::decode(message.clone()).unwrap_or_default();
            // Only one of the two branches was executed.
            let ops = match response.succeeded {
                true => &request.success,
                false => &request.failure,
            };
            let size: usize = ops.iter().map(Message::encoded_len).sum();
            Stats {
                request_size: i64::try_from(size).unwrap_or(i64::MAX),
                ..sized(
                    i64::try_from(ops.len()).unwrap_or(i64::MAX),
                    0,
                    request::txn(&request),
                )
            }
        }
        _ => Stats {
            request_count: -1,
            request_size: -1,
            response_count: -1,
            response_size: -1,
            content: String::new(),
        },
    }
}

fn length(bytes: &Bytes) -> i64 {
    i64::try_from(bytes.len()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_as_etcd_counts_them() {
        let put: Bytes = pb::PutRequest {
            key: "k".into(),
            value: "secret".into(),
            ..Default::default()
        }
        .encode_to_vec()
        .into();
        let found = stats(Method::Put, &put, Some(&Bytes::from_static(b"1234")));
        assert_eq!((found.request_count, found.request_size), (1, put.len() as i64));
        assert_eq!((found.response_count, found.response_size), (0, 4));
        assert_eq!(found.content, "key:\"k\" value_size:6 ");
        let range = pb::RangeResponse {
            count: 7,
            ..Default::default()
        };
        let found = stats(Method::Range, &Bytes::new(), Some(&range.encode_to_vec().into()));
        assert_eq!(found.response_count, 7);
        assert_eq!(stats(Method::Status, &put, None).request_count, -1);
    }
}
