//! OpenTelemetry spans for gRPC calls, with etcd's names and attributes. Each sampled call has a span, as in otelgrpc
//! (stats_handler.go), with a child span for the operation, such as a put (etcd: server/etcdserver/v3_server.go).

use std::net::SocketAddr;
use std::sync::Arc;

use api::error::{Code, Status};
use api::etcdserverpb as pb;
use api::method::Method;
use bytes::Bytes;
use http2::Head;
use listener::route::Route;
use member::frontend::is_read_only;
use otlp::{Span, Tracer, Value};
use pb::request_op::Request;
use pb::watch_request::RequestUnion;
use prost::Message;

/// The spans of a call in progress.
pub(super) struct CallTrace {
    call: Span,
    operation: Option<Span>,
}

impl CallTrace {
    /// Begins the span of a call. Returns `None` if the call is not sampled.
    pub(super) fn begin(
        tracer: &Arc<Tracer>,
        head: &Head,
        route: Route,
        local: Option<SocketAddr>,
    ) -> Option<Box<CallTrace>> {
        let name = &route.path()[1..];
        let mut call = tracer.begin(|name| head.get(name), name)?;
        call.set("rpc.method", name);
        call.set("rpc.system.name", "grpc");
        if let Some(local) = local {
            call.set("server.address", &local.ip().to_canonical().to_string()[..]);
            call.set("server.port", i64::from(local.port()));
        }
        Some(Box::new(CallTrace {
            call,
            operation: None,
        }))
    }

    /// Begins the span of the operation that a request message asks for.
    pub(super) fn request(&mut self, route: Route, message: &Bytes) {
        self.end_operation();
        let Route::Member(method) = route else {
            return;
        };
        let Some((name, attributes)) = operation(method, message) else {
            return;
        };
        let mut operation = self.call.child(name);
        for (key, value) in attributes {
            operation.set(key, value);
        }
        self.operation = Some(operation);
        if method == Method::Watch {
            // End the span at once, because a watch can last for months and a stream can carry thousands of watches.
            self.end_operation();
        }
    }

    /// Called for each response on a stream. For a lease renewal, the response ends the operation's span. Other
    /// operations have several responses, so their spans stay open.
    pub(super) fn response(&mut self, route: Route) {
        if route == Route::Member(Method::LeaseKeepAlive) {
            self.end_operation();
        }
    }

    fn end_operation(&mut self) {
        if let Some(operation) = self.operation.take() {
            operation.end();
        }
    }

    /// Ends all spans.
    pub(super) fn end(mut self, error: Option<&Status>) {
        self.end_operation();
        let code = error.map_or(Code::Ok, |error| error.code);
        self.call.set("rpc.response.status_code", &code_name(code)[..]);
        if let Some(error) = error
            && is_failure(code)
        {
            self.call.fail(&error.message);
        }
        self.call.end();
    }
}

/// Whether a status code indicates a server error, as opposed to a mistake by the client.
fn is_failure(code: Code) -> bool {
    matches!(
        code,
        Code::Unknown
            | Code::DeadlineExceeded
            | Code::Unimplemented
            | Code::Internal
            | Code::Unavailable
            | Code::DataLoss
    )
}

/// The name of a code in the specification of gRPC, such as `INVALID_ARGUMENT`.
fn code_name(code: Code) -> String {
    match code {
        Code::Ok => "OK".to_owned(),
        Code::Canceled => "CANCELLED".to_owned(),
        _ => {
            let mut name = String::new();
            for letter in code.name().chars() {
                if letter.is_ascii_uppercase() && !name.is_empty() {
                    name.push('_');
                }
                name.push(letter.to_ascii_uppercase());
            }
            name
        }
    }
}

type Attributes = Vec<(&'static str, Value)>;

/// The name and the attributes of an operation. `None` if etcd has no span for it.
fn operation(method: Method, message: &Bytes) -> Option<(&'static str, Attributes)> {
    let message = message.clone();
    Some(match method {
        Method::Range | Method::RangeStream => {
            let request = pb::RangeRequest::decode(message).ok()?;
            let mut attributes = vec![
                ("range_begin", request.key[..].into()),
                ("range_end", request.range_end[..].into()),
                ("rev", request.revision.into()),
                ("limit", request.limit.into()),
                ("count_only", request.count_only.into()),
            ];
            if method == Method::RangeStream {
                return Some(("range_streaming", attributes));
            }
            attributes.push(("keys_only", request.keys_only.into()));
            ("range", attributes)
        }
        Method::Put => {
            let request = pb::PutRequest::decode(message).ok()?;
            ("put", vec![("key", request.key[..].into())])
        }
        Method::DeleteRange => {
            let request = pb::DeleteRangeRequest::decode(message).ok()?;
            let attributes = vec![
                ("range_begin", request.key[..].into()),
                ("range_end", request.range_end[..].into()),
            ];
            ("delete_range", attributes)
        }
        Method::Txn => ("txn", txn(&pb::TxnRequest::decode(message).ok()?)),
        Method::Compact => {
            let request = pb::CompactionRequest::decode(message).ok()?;
            let attributes = vec![
                ("is_physical", request.physical.into()),
                ("rev", request.revision.into()),
            ];
            ("compact", attributes)
        }
        Method::LeaseGrant => {
            let request = pb::LeaseGrantRequest::decode(message).ok()?;
            let attributes = vec![("id", request.id.into()), ("ttl", request.ttl.into())];
            ("lease_grant", attributes)
        }
        Method::LeaseRevoke => {
            let request = pb::LeaseRevokeRequest::decode(message).ok()?;
            ("lease_revoke", vec![("id", request.id.into())])
        }
        Method::LeaseKeepAlive => {
            let request = pb::LeaseKeepAliveRequest::decode(message).ok()?;
            ("lease_renew", vec![("id", request.id.into())])
        }
        Method::Watch => {
            let request = pb::WatchRequest::decode(message).ok()?;
            let Some(RequestUnion::CreateRequest(watch)) = request.request_union else {
                return None;
            };
            let attributes = vec![
                ("key", watch.key[..].into()),
                ("range_end", watch.range_end[..].into()),
                ("start_rev", watch.start_revision.into()),
                ("progress_notify", watch.progress_notify.into()),
                ("prev_kv", watch.prev_kv.into()),
                ("fragment", watch.fragment.into()),
            ];
            ("watch", attributes)
        }
        _ => return None,
    })
}

/// The span attributes of a transaction (etcd: server/etcdserver/tracing.go). The lease is -1 if there is no put.
fn txn(request: &pb::TxnRequest) -> Attributes {
    let ops = || request.success.iter().filter_map(|op| op.request.as_ref());
    let compared = request.compare.iter().map(|compare| &compare.key[..]);
    let written = ops().map(|op| match op {
        Request::RequestRange(range) => &range.key[..],
        Request::RequestPut(put) => &put.key[..],
        Request::RequestDeleteRange(range) => &range.key[..],
        Request::RequestTxn(_) => &[],
    });
    let kind = ops().next().map_or("", |op| match op {
        Request::RequestRange(_) => "range",
        Request::RequestPut(_) => "put",
        Request::RequestDeleteRange(_) => "delete_range",
        Request::RequestTxn(_) => "txn",
    });
    let lease = ops().find_map(|op| match op {
        Request::RequestPut(put) => Some(put.lease),
        _ => None,
    });
    let length = |length: usize| Value::from(i64::try_from(length).unwrap_or(i64::MAX));
    vec![
        ("compare_first_key", first(compared)),
        ("success_first_key", first(written)),
        ("success_first_type", kind.into()),
        ("success_first_lease", lease.unwrap_or(-1).into()),
        ("compare_len", length(request.compare.len())),
        ("success_len", length(request.success.len())),
        ("failure_len", length(request.failure.len())),
        ("read_only", is_read_only(request).into()),
    ]
}

/// The first key that is not empty.
fn first<'a>(mut keys: impl Iterator<Item = &'a [u8]>) -> Value {
    keys.find(|key| !key.is_empty()).unwrap_or_default().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_have_the_names_of_the_specification() {
        for (code, name) in [
            (Code::Ok, "OK"),
            (Code::Canceled, "CANCELLED"),
            (Code::Internal, "INTERNAL"),
            (Code::InvalidArgument, "INVALID_ARGUMENT"),
        ] {
            assert_eq!(code_name(code), name);
        }
    }

    /// The expected values come from etcd's tests/integration/tracing_test.go.
    #[test]
    fn a_transaction_has_the_attributes_of_etcd() {
        let compare = pb::Compare {
            key: "cmp_key".into(),
            ..Default::default()
        };
        let put = Request::RequestPut(pb::PutRequest {
            key: "op_key".into(),
            lease: 1234,
            ..Default::default()
        });
        let range = Request::RequestRange(pb::RangeRequest::default());
        let request = pb::TxnRequest {
            compare: vec![compare],
            success: [put, range]
                .map(|request| pb::RequestOp {
                    request: Some(request),
                })
                .into(),
            failure: Vec::new(),
        };
        let (name, attributes) = operation(Method::Txn, &request.encode_to_vec().into()).unwrap();
        let expected = [
            ("compare_first_key", "cmp_key".into()),
            ("success_first_key", "op_key".into()),
            ("success_first_type", "put".into()),
            ("success_first_lease", 1234.into()),
            ("compare_len", 1.into()),
            ("success_len", 2.into()),
            ("failure_len", 0.into()),
            ("read_only", false.into()),
        ];
        assert_eq!((name, &attributes[..]), ("txn", &expected[..]));
    }
}
