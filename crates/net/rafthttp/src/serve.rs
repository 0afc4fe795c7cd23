//! The server on the peer port: HTTP/1.1, with one task for each connection (rafthttp/http.go). It serves raft's own
//! paths, and passes requests for other paths to the member.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api::url;
use gocompat::log::LogLine;
use http::header::{ALLOW, CONNECTION};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioTimer;
use tokio::sync::oneshot;
use types::MemberId;

use crate::body::{self, Outbound, ReadError};
use crate::callbacks::{Count, HttpRequest, HttpResponse, Responder};
use crate::headers::{self, CLUSTER_ID, FROM, PEER_URLS, TO, VERSION};
use crate::host_header::host_refusal;
use crate::io::{Connection, READ_TIMEOUT, with_deadline};
use crate::message_codec::MESSAGE_BYTES_MAX;
use crate::peer::StreamKind;
use crate::protobuf::{self, Received};
use crate::receive_budget::{Reservation, Sender};
use crate::remotes::Remotes;
use crate::shared::Shared;
use crate::stream_writer::StreamWriter;
use crate::{pipeline, prober, snapshot_receiver, snapshot_sender, stream_reader};

/// How long a write may go without progress before it fails (etcd: rafthttp/peer.go, ConnWriteTimeout).
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum request body for paths outside `/raft`. Real lease and promotion requests are far smaller.
const REQUEST_BYTES_MAX: u64 = 1 << 20;

/// Serves a connection until it ends.
pub(crate) async fn serve(
    shared: Arc<Shared>,
    remotes: Remotes,
    socket: impl Connection + 'static,
    address: Option<SocketAddr>,
) {
    let service = service_fn(|request: Request<Incoming>| {
        let shared = shared.clone();
        let remotes = remotes.clone();
        async move {
            match respond(&shared, &remotes, request, address).await {
                Some(response) => Ok::<_, NoResponse>(response),
                None => Err(NoResponse),
            }
        }
    });
    let io = with_deadline(socket, WRITE_TIMEOUT);
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        // This also limits how long a connection may be idle.
        .header_read_timeout(READ_TIMEOUT)
        .serve_connection(io, service);
    // Ignore the error. It only means that the peer has closed the connection, or doesn't speak HTTP.
    let _ = connection.await;
}

/// Makes hyper close the connection without sending a response.
#[derive(Debug, thiserror::Error)]
#[error("there is no response")]
struct NoResponse;

impl From<Infallible> for NoResponse {
    fn from(never: Infallible) -> NoResponse {
        match never {}
    }
}

async fn respond(
    shared: &Arc<Shared>,
    remotes: &Remotes,
    request: Request<Incoming>,
    address: Option<SocketAddr>,
) -> Option<Response<Outbound>> {
    if let Some(reason) = host_refusal(&request) {
        return Some(response_from(HttpResponse::error(
            400,
            &format!("400 Bad Request{reason}"),
        )));
    }
    // Refuse requests from web pages, to prevent cross-site request forgery. Browsers add an `Origin` header to every
    // request that could change state, and members never send that header.
    if request.headers().contains_key(http::header::ORIGIN) {
        return Some(response_from(HttpResponse::error(
            403,
            "peer URLs do not serve websites",
        )));
    }
    let path = request.uri().path();
    if let Some(refusal) = shared.handler.refusal().filter(|_| path != snapshot_sender::PATH) {
        return Some(response_from(refusal));
    }
    if path == pipeline::PATH {
        return Some(response_from(
            raft_message(shared, remotes, request, address).await,
        ));
    }
    if path == snapshot_sender::PATH {
        return Some(response_from(snapshot(shared, remotes, request, address).await));
    }
    if path.starts_with("/raft/stream/") {
        return Some(stream(shared, remotes, &request));
    }
    if path == prober::PATH {
        return Some(response_from(prober::respond(shared.handler.is_disk_full())));
    }
    if path.starts_with("/raft/") {
        return Some(response_from(HttpResponse::error(404, "404 page not found")));
    }
    forward(shared, request, address).await.map(response_from)
}

/// Receives a raft message that was sent as a request of its own.
async fn raft_message(
    shared: &Arc<Shared>,
    remotes: &Remotes,
    mut request: Request<Incoming>,
    address: Option<SocketAddr>,
) -> HttpResponse {
    if request.method() != Method::POST {
        return wrong_method("POST");
    }
    let cluster = format!("{:x}", shared.identity.cluster_id);
    if let Err(error) = shared.identity.check(request.headers(), &*shared.handler) {
        return HttpResponse::error(412, error).with(CLUSTER_ID, &cluster);
    }
    add_remote(shared, remotes, request.headers());
    let failed = |text: &'static str, body: &'static str, error: String| {
        shared.log(
            LogLine::warn(text)
                .with_id("local-member-id", shared.identity.id)
                .with("error", error),
        );
        shared.count(Count::ReceiveFailed(address_text(address)));
        HttpResponse::error(400, body).with(CLUSTER_ID, &cluster)
    };
    let mut reservation = Reservation::new(&shared.budget, sender(shared, request.headers(), address));
    let body = request.body_mut();
    let bytes = match body::read_within(body, MESSAGE_BYTES_MAX, &mut reservation).await {
        Ok(bytes) => bytes,
        Err(error) => {
            let text = "failed to read Raft message";
            return failed(text, "error reading raft message", error.to_string());
        }
    };
    let len = bytes.len() as u64;
    let message = match protobuf::decode(bytes) {
        Ok(Received::Message(message)) => message,
        Ok(Received::LinkHeartbeat | Received::Ignored(_)) => {
            shared.count(Count::Received(MemberId::NONE, len));
            return no_content(&cluster);
        }
        Err(error) => {
            let text = "failed to unmarshal Raft message";
            return failed(text, "error unmarshalling raft message", error.to_string());
        }
    };
    shared.count(Count::Received(message.from, len));
    // Refuse the message with status 500, as etcd does. Status 403 would make a healthy sender conclude that it has
    // been removed from the cluster, and stop.
    if !stream_reader::accepts(shared, &message) {
        return HttpResponse::error(500, "error processing raft message")
            .with(CLUSTER_ID, &cluster)
            .with(CONNECTION.as_str(), "close");
    }
    shared.deliver(&mut vec![message]);
    no_content(&cluster)
}

fn no_content(cluster: &str) -> HttpResponse {
    HttpResponse {
        status: 204,
        ..HttpResponse::default()
    }
    .with(CLUSTER_ID, cluster)
}

async fn snapshot(
    shared: &Arc<Shared>,
    remotes: &Remotes,
    mut request: Request<Incoming>,
    address: Option<SocketAddr>,
) -> HttpResponse {
    if request.method() != Method::POST {
        shared.count(Count::SnapshotReceiveFailed(None));
        return wrong_method("POST");
    }
    let cluster = format!("{:x}", shared.identity.cluster_id);
    if let Err(error) = shared.identity.check(request.headers(), &*shared.handler) {
        shared.count(Count::SnapshotReceiveFailed(None));
        return HttpResponse::error(412, error).with(CLUSTER_ID, &cluster);
    }
    add_remote(shared, remotes, request.headers());
    let reservation = Reservation::new(&shared.budget, sender(shared, request.headers(), address));
    let response =
        snapshot_receiver::run(shared, request.body_mut(), &address_text(address), reservation).await;
    response.with(CLUSTER_ID, &cluster)
}

/// Opens a stream to the peer that sent the request.
fn stream(shared: &Arc<Shared>, remotes: &Remotes, request: &Request<Incoming>) -> Response<Outbound> {
    if request.method() != Method::GET {
        return response_from(wrong_method("GET"));
    }
    let mut response = match admit_stream(shared, remotes, request) {
        Ok((peer, kind)) => {
            let writer = StreamWriter::attach(shared, &peer, kind);
            Response::new(Outbound::Stream(Box::pin(writer)))
        }
        Err(refusal) => response_from(refusal),
    };
    let own = response.headers_mut();
    headers::put(own, VERSION, &shared.identity.version.to_string());
    headers::put(own, CLUSTER_ID, &format!("{:x}", shared.identity.cluster_id));
    response
}

type Admitted = (Arc<crate::peer::Peer>, StreamKind);

fn admit_stream(
    shared: &Arc<Shared>,
    remotes: &Remotes,
    request: &Request<Incoming>,
) -> Result<Admitted, HttpResponse> {
    shared
        .identity
        .check(request.headers(), &*shared.handler)
        .map_err(|error| HttpResponse::error(412, error))?;
    let path = request.uri().path();
    let kinds = StreamKind::ALL.into_iter();
    let mut found = kinds.filter_map(|kind| path.strip_prefix(kind.path()).map(|id| (kind, id)));
    let Some((kind, id)) = found.next().filter(|(_, id)| !id.contains('/')) else {
        return Err(HttpResponse::error(404, "invalid path"));
    };
    let line = |text: &'static str| {
        LogLine::warn(text)
            .with_id("local-member-id", shared.identity.id)
            .with_id("remote-peer-id-stream-handler", shared.identity.id)
    };
    let Some(from) = headers::parse_id(id) else {
        shared.log(line("failed to parse path into ID").with("path", id.to_owned()));
        return Err(HttpResponse::error(404, "invalid from"));
    };
    let line = |text| line(text).with_id("remote-peer-id-from", from);
    if shared.handler.is_removed(from) {
        shared.log(line("rejected stream from remote peer because it was removed"));
        return Err(HttpResponse::error(410, "removed member"));
    }
    let cluster = format!("{:x}", shared.identity.cluster_id);
    let Some(peer) = shared.peer(from).filter(|peer| !peer.is_remote) else {
        // We don't know the sender as a member. That happens briefly when it has just been added to the cluster, and we
        // haven't applied the log entry that adds it yet.
        add_remote_with(shared, remotes, from, request.headers());
        shared.log(line("failed to find remote peer in cluster").with("cluster-id", cluster));
        return Err(HttpResponse::error(404, "error sender not found"));
    };
    let to = headers::get(request.headers(), TO).unwrap_or_default();
    if to != format!("{:x}", shared.identity.id) {
        shared.log(
            line("ignored streaming request; ID mismatch")
                .with("remote-peer-id-header", to.to_owned())
                .with("cluster-id", cluster),
        );
        return Err(HttpResponse::error(412, "to field mismatch"));
    }
    Ok((peer, kind))
}

/// Formats the sender's address for the server log and the metrics. As in Go, a Unix socket's client appears as "@".
fn address_text(address: Option<SocketAddr>) -> String {
    address.map_or_else(|| "@".to_owned(), |address| address.to_string())
}

/// Determines which sender's budget a request is charged to.
fn sender(shared: &Shared, headers: &HeaderMap, address: Option<SocketAddr>) -> Sender {
    let from = headers::get(headers, FROM).and_then(headers::parse_id);
    let peer = from.and_then(|from| shared.peer(from));
    match peer.filter(|peer| !peer.is_remote) {
        Some(peer) => Sender::Member(peer.id),
        None => Sender::UnknownMember(address.map(|address| address.ip())),
    }
}

/// Registers an unknown sender as a *remote*, so that we can reply to it at the URLs in its request headers (etcd:
/// rafthttp/util.go, addRemoteFromRequest).
fn add_remote(shared: &Shared, remotes: &Remotes, headers: &HeaderMap) {
    if let Some(from) = headers::get(headers, FROM).and_then(headers::parse_id) {
        add_remote_with(shared, remotes, from, headers);
    }
}

fn add_remote_with(shared: &Shared, remotes: &Remotes, from: MemberId, headers: &HeaderMap) {
    let known =
        from == shared.identity.id || shared.peers().contains_key(&from) || shared.handler.is_removed(from);
    let texts = headers::get(headers, PEER_URLS).unwrap_or_default();
    if known || texts.is_empty() {
        return;
    }
    // Invalid URLs are ignored here, whereas etcd refuses the request.
    if let Ok(urls) = url::parse_all(texts.split(',')) {
        remotes.add(from, urls);
    }
}

/// Passes a request outside of `/raft`, such as a lease renewal, on to the member's own HTTP handler.
async fn forward(
    shared: &Shared,
    mut request: Request<Incoming>,
    address: Option<SocketAddr>,
) -> Option<HttpResponse> {
    let mut reservation = Reservation::new(
        &shared.budget,
        Sender::Unidentified(address.map(|address| address.ip())),
    );
    let body = request.body_mut();
    let body = match body::read_within(body, REQUEST_BYTES_MAX, &mut reservation).await {
        Ok(body) => body,
        Err(ReadError::TooLarge) => return Some(HttpResponse::error(413, "http: request body too large")),
        Err(_) => return None,
    };
    let (responder, response) = oneshot::channel();
    let http_request = HttpRequest {
        method: request.method().as_str().to_owned(),
        path: request.uri().path().to_owned(),
        query: request.uri().query().unwrap_or_default().to_owned(),
        headers: headers::to_texts(request.headers()),
        body,
    };
    shared.handler.serve_http(http_request, Responder(responder));
    response.await.ok()
}

fn wrong_method(allowed: &str) -> HttpResponse {
    HttpResponse::error(405, "Method Not Allowed").with(ALLOW.as_str(), allowed)
}

fn response_from(parts: HttpResponse) -> Response<Outbound> {
    let mut response = Response::new(Outbound::full(parts.body));
    let status = StatusCode::from_u16(parts.status);
    *response.status_mut() = status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    for (name, value) in &parts.headers {
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_str(value)) {
            response.headers_mut().insert(name, value);
        }
    }
    response
}
