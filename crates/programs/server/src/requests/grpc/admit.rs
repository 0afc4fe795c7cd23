//! Inspects the headers of an HTTP/2 request to decide whether it is a gRPC call, and extracts its deadline and
//! credentials. Invalid calls get the same responses as from grpc-go (internal/transport/http2_server.go
//! operateHeaders).

use api::error::{Code, Status};
use http::StatusCode;
use http2::{Head, HeaderBlock};
use listener::status;
use member::frontend;

use super::sender::ResponseEncoding;
use crate::requests::http::{HttpRoutes, is_gateway, is_known};
use crate::requests::services::auth::Bearer;

/// The services that a connection may use, and the user named in its client certificate.
#[derive(Clone, Debug)]
pub struct ConnectionPolicy {
    pub grpc: bool,
    /// The HTTP endpoints, or `None` if the listener serves only gRPC.
    pub http: Option<HttpRoutes>,
    /// The connection is encrypted.
    pub tls: bool,
    /// The address of the listener; `None` on a unix socket.
    pub local: Option<std::net::SocketAddr>,
    /// The client's address; `None` on a unix socket.
    pub remote: Option<std::net::SocketAddr>,
    /// Builds credentials from the client's certificate and token. The certificate counts only for gRPC calls, because
    /// in etcd, JSON gateway requests arrive with the gateway's own certificate (CVE-2018-16886).
    pub bearer: Bearer,
}

impl ConnectionPolicy {
    /// Decides whether a request is plain HTTP or gRPC. Returns the HTTP endpoints that should serve it, or `None` if
    /// it is a gRPC call.
    ///
    /// On TLS connections we decide as etcd does (embed/serve.go, grpcHandlerFunc). On plain-text connections, etcd
    /// passes everything to gRPC, which rejects other requests with status 415. We are more lenient, and still serve
    /// the paths of known HTTP endpoints.
    pub(super) fn http_routes(&self, target: &str, content_type: &str) -> Option<HttpRoutes> {
        if self.grpc && crate::requests::http::own_methods::PATHS.contains(&target) && is_grpc(content_type) {
            let credentials = self.bearer.credentials(None, None);
            return Some(HttpRoutes::Doctor {
                common_name: credentials.and_then(|credentials| credentials.common_name.clone()),
                client: self.remote.map(|remote| remote.ip()),
            });
        }
        let routes = self.http.as_ref()?;
        let path = target.split_once('?').map_or(target, |(path, _query)| path);
        let is_http = match (self.grpc, self.tls) {
            (false, _) => true,
            (true, true) => !content_type.contains("application/grpc") || is_gateway(path),
            (true, false) => !is_grpc(content_type) && is_known(path),
        };
        is_http.then(|| routes.clone())
    }

    /// Whether to disconnect a client that pings too often. etcd doesn't do so on TLS connections that serve both gRPC
    /// and HTTP, because it serves them with Go's net/http, which doesn't count pings.
    pub(super) fn counts_pings(&self) -> bool {
        !(self.tls && self.http.is_some())
    }
}

/// Whether a content type is gRPC's (grpc-go: internal/grpcutil/method.go ContentSubtype).
fn is_grpc(content_type: &str) -> bool {
    let rest = content_type.strip_prefix("application/grpc");
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['+', ';']))
}

/// A valid gRPC call, as its headers describe it.
pub(super) struct Admitted {
    pub(super) context: frontend::Context,
    pub(super) encoding: Option<String>,
    pub(super) response_encoding: ResponseEncoding,
}

/// The response to a request that is not a valid call.
pub(super) struct Refusal {
    http: StatusCode,
    status: Status,
}

impl Refusal {
    pub(super) fn into_response(self) -> HeaderBlock {
        ResponseEncoding::default().trailers_only(self.http, &Err(self.status))
    }
}

/// Decides from a request's headers whether to admit it as a gRPC call. `now` is the time at which it arrived.
pub(super) fn admit(
    head: &Head,
    policy: &ConnectionPolicy,
    now: api::clock::Instant,
) -> Result<Admitted, Refusal> {
    let content_type = head.get("content-type").unwrap_or_default();
    if !is_grpc(content_type) {
        return Err(Refusal {
            http: StatusCode::UNSUPPORTED_MEDIA_TYPE,
            status: Status::with(
                Code::InvalidArgument,
                format!("invalid gRPC request content-type {content_type:?}"),
            ),
        });
    }
    let deadline = match head.get("grpc-timeout").map(status::parse_timeout) {
        None => None,
        Some(Ok(span)) => Some(now + span),
        Some(Err(status)) => {
            return Err(Refusal {
                http: StatusCode::BAD_REQUEST,
                status,
            });
        }
    };
    let method = head.get(":method").unwrap_or_default();
    if method != "POST" {
        return Err(Refusal {
            http: StatusCode::METHOD_NOT_ALLOWED,
            status: Status::with(
                Code::Internal,
                format!("Received a HEADERS frame with :method \"{method}\" which should be POST"),
            ),
        });
    }
    let encoding = head.get("grpc-encoding");
    Ok(Admitted {
        context: frontend::Context {
            deadline,
            require_leader: head.get("hasleader") == Some("true"),
            is_comparing: head.get("mainstay-compare") == Some("true"),
            credentials: policy
                .bearer
                .credentials(head.get("token"), head.get("authorization")),
            client: policy.remote.map(|remote| remote.ip()),
            ..frontend::Context::default()
        },
        encoding: encoding.map(str::to_string),
        response_encoding: ResponseEncoding {
            subtype: subtype(content_type).map(Box::from),
            compressed: encoding == Some("gzip"),
        },
    })
}

/// Extracts the part of a content type after `application/grpc+`, which the response has to echo.
fn subtype(content_type: &str) -> Option<&str> {
    let rest = content_type.strip_prefix("application/grpc")?;
    rest.get(1..).filter(|subtype| !subtype.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_repeats_the_content_subtype_of_its_request() {
        for (request, response) in [
            ("application/grpc", None),
            ("application/grpc+", None),
            ("application/grpc+proto", Some("proto")),
            ("application/grpc;x", Some("x")),
        ] {
            assert_eq!(subtype(request), response);
        }
    }

    #[test]
    fn grpc_and_http_requests_are_distinguished() {
        let policy = |grpc, http: bool, tls| ConnectionPolicy {
            grpc,
            http: http.then_some(HttpRoutes::Client {
                is_direct: true,
                tls,
                common_name: None,
                has_console: false,
                client: None,
            }),
            tls,
            local: None,
            remote: None,
            bearer: Bearer::default(),
        };
        let clear = policy(true, true, false);
        let tls = policy(true, true, true);
        let grpc_alone = policy(true, false, true);
        let http_alone = policy(false, true, false);
        const GRPC: &str = "application/grpc+proto";
        for (policy, path, content_type, is_http) in [
            (&clear, "/etcdserverpb.KV/Range", GRPC, false),
            (&clear, "/etcdserverpb.KV/Range", "application/json", false),
            (&clear, "/v3/kv/range", "application/json", true),
            (&clear, "/v3/kv/range", GRPC, false),
            (&clear, "/health", "", true),
            (&clear, "/health?serializable=true", "", true),
            (&clear, "/healthy", "", false),
            (&clear, "/readyz/non_learner", "", true),
            (&tls, "/etcdserverpb.KV/Range", GRPC, false),
            (&tls, "/etcdserverpb.KV/Range", "x application/grpc", false),
            (&tls, "/etcdserverpb.KV/Range", "", true),
            (&tls, "/v3/kv/range", GRPC, true),
            (&tls, "/nope", "", true),
            (&grpc_alone, "/health", "", false),
            (&http_alone, "/etcdserverpb.KV/Range", GRPC, true),
        ] {
            let routes = policy.http_routes(path, content_type);
            assert_eq!(routes.is_some(), is_http, "{policy:?} {path} {content_type}");
        }
        assert!(clear.counts_pings() && grpc_alone.counts_pings() && !tls.counts_pings());
    }
}
