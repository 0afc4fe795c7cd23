//! All HTTP endpoints other than gRPC.
//!
//! HTTP/1.1 connections are served here with hyper, while HTTP/2 requests come in through `grpc`. Both end up in
//! [`respond`], which applies etcd's host and CORS checks and picks a handler: the JSON `gateway` (also over
//! `websocket`), `health`, `info` for `/version`, `/metrics` and `/doctor`, `vars`, or `console_page`. Requests from
//! other members take a separate path through `peer_endpoints`.

mod body;
mod console_page;
mod doctor_page;
mod gateway;
mod health;
mod info;
mod journal_facts;
mod json_pieces;
mod metered;
mod metrics_page;
pub(crate) mod own_methods;
pub mod peer_endpoints;
pub(crate) mod protojson;
mod repair_source;
pub(crate) mod routes;
mod vars;
mod websocket;

use std::convert::Infallible;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use budget::{Budget, Purpose};
use http::header::{ALLOW, CONTENT_TYPE, DATE, HOST, ORIGIN};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};

pub use self::gateway::is_endless_call;
use self::metered::{MessageEnd, Metered};
use crate::requests::front_thread::Front;
pub use body::{Body, Inbound};

/// The size limit for an HTTP/1.1 request head. It matches Go's DefaultMaxHeaderBytes plus the slack that
/// net/http/server.go adds.
const HEAD_BYTES_MAX: usize = (1 << 20) + (4 << 10);
/// The maximum number of headers in a request. Go has no such limit, and only restricts their total size.
const HEADERS_MAX: usize = 1000;
/// Memory estimates. `HEADER_BYTES` is the overhead of one parsed header beyond its text, and `CONNECTION_BYTES` covers
/// the buffers and tasks of a new HTTP/1.1 connection.
const HEADER_BYTES: usize = 128;
const CONNECTION_BYTES: usize = 24 << 10;

/// How long the client may take to send a request head (embed/serve.go, ReadHeaderTimeout). This also limits how
/// long a connection may be idle.
const HEAD_MAX: Duration = Duration::from_secs(5 * 60);

/// The endpoints that a listener serves over HTTP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HttpRoutes {
    /// All endpoints for clients.
    Client {
        /// Whether the connection uses TLS. If so, the `Host` header needs no check, because our certificate already
        /// proves the host name.
        tls: bool,
        /// The common name in the client's certificate. The console accepts it as a user name, but the JSON gateway
        /// ignores it.
        common_name: Option<Arc<str>>,
        has_console: bool,
        /// Whether the console may use the certificate. See [`listener::Socket::is_direct`].
        is_direct: bool,
        /// The client's address; `None` on a unix socket.
        client: Option<IpAddr>,
    },
    /// Only metrics and health checks, for `--listen-metrics-urls`.
    Metrics,
    /// Serves only our own methods, such as [`doctor::EXAMINE_METHOD`], which are available on every gRPC listener.
    Doctor {
        common_name: Option<Arc<str>>,
        client: Option<IpAddr>,
    },
}

/// A request extension that holds the client's address.
#[derive(Clone, Copy, Default)]
struct ClientAddress(Option<IpAddr>);

/// The common name in the certificate of a request's client.
#[derive(Clone)]
struct ClientName(Option<Arc<str>>);

/// A request extension that identifies the connection and holds its memory budget.
#[derive(Clone, Default)]
pub struct SharedConnection {
    /// See [`member::frontend::Context::connection`]. It is 0 for HTTP/1.1.
    pub number: u64,
    pub memory: Budget,
}

impl SharedConnection {
    fn of(extensions: &http::Extensions) -> SharedConnection {
        extensions.get().cloned().unwrap_or_default()
    }
}

/// Sets the `Date` header, which `doctor` uses to compare clocks. We don't leave this to hyper, whose cached date
/// stands still after the clock has been set back.
pub fn set_date(headers: &mut HeaderMap) {
    if let Ok(now) = HeaderValue::from_str(&httpdate::fmt_http_date(SystemTime::now())) {
        headers.insert(DATE, now);
    }
}

/// Serves one HTTP/1.1 connection until it ends.
pub async fn serve<S>(front: Rc<Front>, socket: S, routes: HttpRoutes, memory: Budget)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let _reservation = memory.reserve(Purpose::Connections, CONNECTION_BYTES);
    let is_in_body = Arc::new(AtomicBool::new(false));
    let socket = Metered::new(
        socket,
        &memory,
        HEAD_BYTES_MAX,
        MessageEnd::Write(is_in_body.clone()),
    );
    let handler = {
        let front = front.clone();
        service_fn(move |mut request: Request<Incoming>| {
            let front = front.clone();
            let routes = routes.clone();
            let memory = memory.clone();
            let is_in_body = is_in_body.clone();
            is_in_body.store(true, Ordering::Relaxed);
            async move {
                let _headers = memory.reserve(Purpose::Requests, request.headers().len() * HEADER_BYTES);
                request
                    .extensions_mut()
                    .insert(SharedConnection { number: 0, memory });
                let mut response = match rafthttp::host_refusal(&request) {
                    Some(reason) => {
                        text_response(StatusCode::BAD_REQUEST, format!("400 Bad Request{reason}"))
                    }
                    None => respond(front, request.map(Inbound::Http1), routes).await,
                };
                set_date(response.headers_mut());
                is_in_body.store(false, Ordering::Relaxed);
                Ok::<_, Infallible>(response)
            }
        })
    };
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_MAX)
        .max_headers(HEADERS_MAX)
        .max_buf_size(HEAD_BYTES_MAX)
        // Go writes `Content-Type`, not `content-type`. Scripts that search responses with `grep` may rely on it.
        .title_case_headers(true)
        .serve_connection(TokioIo::new(socket), handler);
    let connection = connection.with_upgrades();
    let mut connection = std::pin::pin!(connection);
    // Ignore errors: the client has disconnected, or did not send HTTP.
    tokio::select! {
        _ = connection.as_mut() => {}
        () = front.stopped() => {
            connection.as_mut().graceful_shutdown();
            let _ = connection.await;
        }
    }
}

/// Responds to a request.
pub async fn respond(front: Rc<Front>, mut request: Request<Inbound>, routes: HttpRoutes) -> Response<Body> {
    if let Some(location) = clean_location(request.uri()) {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
        response.headers_mut().insert(http::header::LOCATION, location);
        return response;
    }
    let memory = SharedConnection::of(request.extensions()).memory;
    let response = match routes {
        // Console requests bypass `guarded`, because the console does its own, stricter checks and must not send the
        // CORS headers that `guarded` adds.
        HttpRoutes::Client {
            has_console: true,
            is_direct,
            tls,
            common_name,
            client,
        } if ::console::is_console(request.uri().path()) || console_page::is_browser_at_root(&request) => {
            let connection = ::console::Connection {
                tls,
                address: client,
                common_name,
                may_be_proxy: !is_direct,
                memory: memory.clone(),
                login: None,
            };
            console_page::respond(&front, request, connection).await
        }
        HttpRoutes::Client {
            common_name: Some(_), ..
        } if is_gateway_call(&front, &request) && front.is_auth_enabled() => {
            text_response(StatusCode::BAD_REQUEST, NAME_IGNORED)
        }
        HttpRoutes::Client {
            tls,
            client,
            common_name,
            ..
        } => {
            request.extensions_mut().insert(ClientName(common_name));
            request.extensions_mut().insert(ClientAddress(client));
            guarded(front, request, tls).await
        }
        HttpRoutes::Doctor { common_name, client } => {
            let connection = ::console::Connection {
                tls: false,
                address: client,
                common_name,
                may_be_proxy: false,
                memory: memory.clone(),
                login: None,
            };
            own_methods::respond(&front, request.uri().path(), request.headers(), connection).await
        }
        HttpRoutes::Metrics => endpoint(&front, &request).await.unwrap_or_else(not_found),
    };
    response.map(|body| body.held_by(&memory))
}

/// Tells a gateway client why its certificate doesn't authenticate it (etcd: embed/serve.go accessController).
const NAME_IGNORED: &str =
    "CommonName of client sending a request against gateway will be ignored and not used as expected";

fn is_gateway_call(front: &Front, request: &Request<Inbound>) -> bool {
    front.common.config.enable_grpc_gateway && is_gateway(request.uri().path())
}

/// Serves a client request after checking its host against `--host-whitelist` and its origin against `--cors` (etcd:
/// embed/serve.go, accessController).
async fn guarded(front: Rc<Front>, request: Request<Inbound>, tls: bool) -> Response<Body> {
    let config = &front.common.config;
    let header = |name| {
        request
            .headers()
            .get(name)
            .and_then(|value: &HeaderValue| value.to_str().ok())
    };
    // HTTP/2 requests have the host in `:authority`.
    let host = request.uri().authority().map(|authority| authority.as_str());
    let authority = host.or_else(|| header(HOST)).unwrap_or_default();
    // A browser presents its client certificate no matter which website makes the request. Any website could therefore
    // act as the user, so we refuse other websites even with `--cors=*`.
    let has_certificate = tls && config.client_tls.demands_certificates();
    if has_certificate && is_from_other_website(request.headers(), authority, &config.cors) {
        return text_response(StatusCode::FORBIDDEN, OTHER_WEBSITE);
    }
    let host = host_name(authority);
    let any = |list: &[String]| list.iter().any(|item| item == "*");
    let known = |list: &[String], text: &str| list.iter().any(|item| item == text);
    if !tls && !any(&config.host_whitelist) && !known(&config.host_whitelist, host) {
        front
            .common
            .log
            .warn("rejecting HTTP request to prevent DNS rebinding attacks")
            .text("host", host)
            .emit();
        return text_response(
            StatusCode::MISDIRECTED_REQUEST,
            format!(
                "The Host header of the request is not one that this server knows (CVE-2018-5702). Add it: --host-whitelist {host:?}"
            ),
        );
    }
    let origin = header(ORIGIN).unwrap_or_default().to_string();
    // If `--cors` is empty, all origins are allowed (etcd: AccessController.OriginAllowed).
    let allowed = match (
        any(&config.cors) || config.cors.iter().all(String::is_empty),
        &*origin,
    ) {
        (true, _) => Some("*"),
        (false, origin) if known(&config.cors, origin) => Some(origin),
        (false, _) => None,
    };
    let allowed = allowed.and_then(|origin| HeaderValue::from_str(origin).ok());
    let mut response = if request.method() == Method::OPTIONS {
        Response::new(Body::empty())
    } else {
        route(front, request).await
    };
    if let Some(origin) = allowed {
        let headers = response.headers_mut();
        let fixed = HeaderValue::from_static;
        headers.insert(
            "access-control-allow-methods",
            fixed("POST, GET, OPTIONS, PUT, DELETE"),
        );
        headers.insert("access-control-allow-origin", origin);
        headers.insert(
            "access-control-allow-headers",
            fixed("accept, content-type, authorization"),
        );
    }
    response
}

const OTHER_WEBSITE: &str = "Other websites may not use the client certificate of a browser. To allow one, list its origin in --cors.";

/// Whether a browser sent this request on behalf of another website, meaning one that is neither this server nor listed
/// by name in `cors`.
///
/// We tell from the `Origin` and `Sec-Fetch-Site` headers. Other clients aren't affected, because they don't send these
/// headers. WebSocket libraries do send `Origin`, but set it to the server itself.
fn is_from_other_website(headers: &HeaderMap, authority: &str, cors: &[String]) -> bool {
    let site = headers.get("sec-fetch-site").map(HeaderValue::as_bytes);
    let origin = headers
        .get(ORIGIN)
        .map(|origin| origin.to_str().unwrap_or("null"));
    match (origin, site) {
        (Some(origin), _) if cors.iter().any(|listed| listed != "*" && listed == origin) => false,
        (_, Some(site)) => !matches!(site, b"same-origin" | b"none"),
        (Some(origin), None) => origin
            .split_once("://")
            .is_none_or(|(_, rest)| !rest.eq_ignore_ascii_case(authority)),
        (None, None) => false,
    }
}

/// The host of a `Host` header without its port and brackets.
fn host_name(host: &str) -> &str {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) => name,
        _ => host,
    };
    name.trim_start_matches('[').trim_end_matches(']')
}

/// Whether a path belongs to the JSON gateway.
pub fn is_gateway(path: &str) -> bool {
    path.starts_with("/v3/") || path.starts_with("/v3beta/")
}

/// Whether a path is one of the HTTP endpoints.
pub fn is_known(path: &str) -> bool {
    let first = path.split('/').nth(1).unwrap_or_default();
    let whole = matches!(path, "/metrics" | "/doctor" | "/health" | "/version");
    whole || is_gateway(path) || matches!(first, "livez" | "readyz" | "debug" | "console")
}

/// Where to redirect a request for a path such as `/v3//kv/range`, as etcd does. We mustn't just serve that page, because a
/// proxy that only lets some paths through may have read the path differently.
fn clean_location(uri: &Uri) -> Option<HeaderValue> {
    if !uri.path().contains("//") && !uri.path().split('/').any(|segment| matches!(segment, "." | "..")) {
        return None;
    }
    let mut segments = Vec::new();
    for segment in uri.path().split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            segment => segments.push(segment),
        }
    }
    // Browsers take a leading `/\` for the start of another host's name.
    let mut path = format!("/{}", segments.join("/").replace('\\', "%5C"));
    if let Some(query) = uri.query() {
        path.push_str(&format!("?{query}"));
    }
    HeaderValue::from_str(&path).ok()
}

async fn route(front: Rc<Front>, request: Request<Inbound>) -> Response<Body> {
    let path = request.uri().path();
    let gateway = path
        .strip_prefix("/v3/")
        .or_else(|| path.strip_prefix("/v3beta/"));
    if let (Some(path), true) = (gateway, front.common.config.enable_grpc_gateway) {
        let path = path.to_string();
        if websocket::is_upgrade(&request) {
            return websocket::respond(front, path, request);
        }
        return gateway::respond(front, &path, request).await;
    }
    match path {
        "/version" => return only_get(&request, || info::version(&front)),
        "/debug/vars" => return only_get(&request, || vars::vars(&front)),
        _ => {}
    }
    endpoint(&front, &request).await.unwrap_or_else(not_found)
}

/// The endpoints that client and metrics listeners share.
async fn endpoint(front: &Rc<Front>, request: &Request<Inbound>) -> Result<Response<Body>, ()> {
    match request.uri().path() {
        "/metrics" => Ok(info::metrics(front, request).await),
        "/doctor" if request.method() != Method::GET => Ok(method_not_allowed()),
        "/doctor" => {
            // Only requests on client URLs have this extension.
            let is_client_url = request.extensions().get::<ClientAddress>().is_some();
            Ok(info::doctor(front, is_client_url).await)
        }
        "/health" => Ok(health::health(front, request).await),
        path if path.starts_with("/livez") || path.starts_with("/readyz") => {
            health::checks(front, request).await.ok_or(())
        }
        _ => Err(()),
    }
}

fn not_found((): ()) -> Response<Body> {
    text_response(StatusCode::NOT_FOUND, "404 page not found")
}

/// A plain-text response with the headers of Go's `http.Error`.
fn text_response(status: StatusCode, text: impl Into<String>) -> Response<Body> {
    let mut response = Response::new(Body::full(format!("{}\n", text.into())));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(
        CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    headers.insert("x-content-type-options", HeaderValue::from_static("nosniff"));
    response
}

fn json_response(status: StatusCode, text: impl Into<bytes::Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::full(text));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

fn only_get(request: &Request<Inbound>, respond: impl FnOnce() -> Response<Body>) -> Response<Body> {
    if request.method() == Method::GET {
        return respond();
    }
    method_not_allowed()
}

fn method_not_allowed() -> Response<Body> {
    let mut response = text_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response
        .headers_mut()
        .insert(ALLOW, HeaderValue::from_static("GET"));
    response
}

/// The values of a query parameter. We don't percent-decode them, because the only values that we accept are names of
/// alarms and checks, which need no escaping.
fn query<'a>(request: &'a Request<Inbound>, name: &'a str) -> impl Iterator<Item = &'a str> {
    let pairs = request.uri().query().unwrap_or_default().split('&');
    pairs.filter_map(move |pair| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        (key == name).then_some(value)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_of_other_websites_are_recognised() {
        let cors = ["*", "https://listed"].map(String::from);
        for (origin, site, expected) in [
            ("", "", false),
            ("", "none", false),
            ("https://etcd:2379", "", false),
            ("https://etcd:2379", "same-origin", false),
            ("https://listed", "cross-site", false),
            ("https://other", "", true),
            ("https://etcd:8443", "", true),
            ("https://etcd:8443", "same-site", true),
            ("null", "", true),
            ("", "cross-site", true),
        ] {
            let mut headers = HeaderMap::new();
            for (name, value) in [("origin", origin), ("sec-fetch-site", site)] {
                if !value.is_empty() {
                    headers.insert(name, HeaderValue::from_static(value));
                }
            }
            assert_eq!(
                is_from_other_website(&headers, "etcd:2379", &cors),
                expected,
                "{headers:?}"
            );
        }
    }

    #[test]
    fn host_names_have_no_port_and_no_brackets() {
        for (host, name) in [
            ("localhost:2379", "localhost"),
            ("a.b", "a.b"),
            ("[::1]:2379", "::1"),
            ("[::1]", "::1"),
            ("", ""),
        ] {
            assert_eq!(host_name(host), name);
        }
    }

    #[test]
    fn a_path_loses_empty_segments_and_dots() {
        for (uri, cleaned) in [
            ("/v3//kv/range?a=//", "/v3/kv/range?a=//"),
            ("//", "/"),
            ("/a/.././../version", "/version"),
            ("http://x:1//health", "/health"),
            ("//\\other", "/%5Cother"),
            ("/v3/", "/v3/"),
            ("*", "*"),
        ] {
            let found = clean_location(&uri.parse().unwrap());
            assert_eq!(
                found,
                (uri != cleaned).then(|| HeaderValue::from_static(cleaned)),
                "{uri}"
            );
        }
    }
}
