//! The fallback channel for when no stream to a peer is open: each message is sent in its own POST request (etcd:
//! rafthttp/pipeline.go).

use std::sync::Arc;

use bytes::Bytes;
use gocompat::log::{Level, LogLine};
use http::{HeaderMap, Method, StatusCode};
use raft::{Message, MessageKind};

use crate::body::{self, Outbound};
use crate::callbacks::Count;
use crate::client::{self, HttpConnection, IDLE_TIMEOUT, ResponseHead};
use crate::headers::{self, CLUSTER_ID, CLUSTER_MISMATCH, INCOMPATIBLE_VERSION};
use crate::io::READ_TIMEOUT;
use crate::peer::{PIPELINE, Peer};
use crate::protobuf;
use crate::shared::Shared;

/// The number of connections over which the pipeline sends POST requests to one peer (etcd: rafthttp/pipeline.go,
/// connPerPipeline).
pub(crate) const CONNECTIONS: usize = 4;
/// The maximum size of a response body.
const RESPONSE_BYTES_MAX: u64 = 64 << 10;
/// The path for messages.
pub(crate) const PATH: &str = "/raft";

/// Sends messages on one of the connections, until the task is aborted or the queue is closed and empty.
pub(crate) async fn run(shared: Arc<Shared>, peer: Arc<Peer>) {
    let mut connection = None;
    while let Some(message) = next(&peer, &mut connection).await {
        let bytes = Bytes::from(protobuf::encode(&message));
        let len = bytes.len() as u64;
        let url = peer.url();
        if message.kind == MessageKind::Propose {
            // Always send a proposal on a new connection. A request that fails on a reused connection is retried, and a
            // proposal that is sent twice could be applied twice. Go doesn't retry partly sent requests either.
            connection = None;
        }
        match post(&shared, &peer, &url, bytes, &mut connection).await {
            Ok(()) => {
                // If the queue is closed, a new `Peer` has replaced this one, and it is up to the new `Peer` to report
                // whether the member is active.
                if !peer.pipeline.is_closed() {
                    peer.activate();
                }
                shared.count(Count::Sent(peer.id, len));
            }
            Err(reason) => {
                connection = None;
                peer.failed(&url);
                peer.deactivate(PIPELINE, "write", &reason);
                shared.handler.unreachable(peer.id);
                shared.count(Count::SendFailed(peer.id));
            }
        }
    }
}

/// Waits for the next message. Closes the connection if it stays idle for too long.
async fn next(peer: &Peer, connection: &mut Option<HttpConnection>) -> Option<Message> {
    if connection.is_some() {
        if let Ok(next) = tokio::time::timeout(IDLE_TIMEOUT, peer.pipeline.next()).await {
            return next;
        }
        *connection = None;
    }
    peer.pipeline.next().await
}

async fn post(
    shared: &Shared,
    peer: &Peer,
    url: &api::url::Url,
    bytes: Bytes,
    kept: &mut Option<HttpConnection>,
) -> Result<(), String> {
    let attempt = async |connection: &mut HttpConnection| {
        let body = Outbound::full(bytes.clone());
        let headers = client::with_content_type(identity_headers(shared), "application/protobuf");
        let request = client::request(Method::POST, url, PATH, headers, body)?;
        let mut response = connection.send_within(request, READ_TIMEOUT).await?;
        let text = body::read_all(response.body_mut(), RESPONSE_BYTES_MAX).await;
        let text = text.map_err(|error| error.to_string())?;
        Ok::<_, String>((response, text))
    };
    // The peer may have just closed an idle connection, so if a reused connection fails, retry on a new one.
    let reused = match kept.take().filter(HttpConnection::is_fresh) {
        Some(mut connection) => {
            let exchange = attempt(&mut connection).await;
            exchange.ok().map(|exchange| (connection, exchange))
        }
        None => None,
    };
    let (connection, (response, text)) = match reused {
        Some(exchange) => exchange,
        None => {
            let mut connection = HttpConnection::open(&shared.dialer, url, READ_TIMEOUT).await?;
            let exchange = attempt(&mut connection).await?;
            (connection, exchange)
        }
    };
    check_response(shared, peer, url, PATH, &response, &text)?;
    *kept = Some(connection);
    Ok(())
}

/// The headers that identify this member.
pub(crate) fn identity_headers(shared: &Shared) -> HeaderMap {
    let mut headers = HeaderMap::new();
    shared.identity.write(&mut headers);
    headers
}

/// Checks the response to a POST request (etcd: rafthttp/util.go, checkPostResponse). We don't take status 403 to mean
/// that this member has been removed from the cluster. We find out about a removal when we try to open a stream.
pub(crate) fn check_response(
    shared: &Shared,
    peer: &Peer,
    url: &api::url::Url,
    path: &str,
    response: &ResponseHead,
    body: &[u8],
) -> Result<(), String> {
    let text = String::from_utf8_lossy(body);
    match (response.status(), text.strip_suffix('\n').unwrap_or(&text)) {
        (StatusCode::NO_CONTENT, _) => Ok(()),
        (StatusCode::PRECONDITION_FAILED, INCOMPATIBLE_VERSION) => {
            shared.log(
                LogLine::new(Level::Error, "request sent was ignored by peer")
                    .with_id("remote-peer-id", peer.id),
            );
            Err(INCOMPATIBLE_VERSION.to_owned())
        }
        (StatusCode::PRECONDITION_FAILED, CLUSTER_MISMATCH) => {
            let theirs = headers::get(response.headers(), CLUSTER_ID);
            shared.log(
                LogLine::new(
                    Level::Error,
                    "request sent was ignored due to cluster ID mismatch",
                )
                .with_id("remote-peer-id", peer.id)
                .with("remote-peer-cluster-id", theirs.unwrap_or_default())
                .with_id("local-member-cluster-id", shared.identity.cluster_id),
            );
            Err(CLUSTER_MISMATCH.to_owned())
        }
        (StatusCode::PRECONDITION_FAILED, text) => {
            Err(format!("unhandled error {text:?} when precondition failed"))
        }
        (status, _) => {
            let reason = status.canonical_reason().unwrap_or_default();
            Err(format!(
                "unexpected http status {reason} while posting to \"{url}{path}\""
            ))
        }
    }
}
