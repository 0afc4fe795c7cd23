//! Serves the JSON gateway over WebSocket, like etcd (github.com/tmc/grpc-websocket-proxy). The client's messages form
//! the body of the request, and each line of the response body is sent as one message.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use http::header::{
    AUTHORIZATION, CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
    SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use hyper::body::Body as _;
use hyper_util::rt::TokioIo;
use sha1::{Digest, Sha1};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Message, Role, WebSocketConfig};

use super::body::{Body, Inbound};
use super::metered::{MessageEnd, Metered};
use super::{ClientAddress, ClientName, SharedConnection, gateway, text_response};
use crate::requests::front_thread::Front;

/// The size of each connection's read buffer. Most messages are watch requests of about 100 bytes.
const READ_BUFFER_BYTES: usize = 4 << 10;

/// Longer messages are sent in fragments, because the library's write buffer never shrinks.
const FRAGMENT_BYTES: usize = 8 << 10;

/// The estimated memory of an idle WebSocket connection, including its API call.
const CONNECTION_BYTES: usize = 32 << 10;

/// Whether the request asks for an upgrade to WebSocket.
pub fn is_upgrade(request: &Request<Inbound>) -> bool {
    let names = |name, wanted: &str| {
        let values = request.headers().get_all(name).iter();
        let mut words = values
            .filter_map(|value| value.to_str().ok())
            .flat_map(|text| text.split(','));
        words.any(|word| word.trim().eq_ignore_ascii_case(wanted))
    };
    names(CONNECTION, "upgrade") && names(UPGRADE, "websocket")
}

/// Responds to a request for `/v3/{path}` that asks for a WebSocket.
pub fn respond(front: Rc<Front>, path: String, mut request: Request<Inbound>) -> Response<Body> {
    let header = |name| {
        request
            .headers()
            .get(name)
            .and_then(|value: &HeaderValue| value.to_str().ok())
    };
    let (Some(key), Some("13"), &Method::GET) = (
        header(SEC_WEBSOCKET_KEY),
        header(SEC_WEBSOCKET_VERSION),
        request.method(),
    ) else {
        return text_response(StatusCode::BAD_REQUEST, "Bad Request");
    };
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    if let Ok(accept) = HeaderValue::from_str(&accept(key)) {
        headers.insert(SEC_WEBSOCKET_ACCEPT, accept);
    }
    if header(SEC_WEBSOCKET_PROTOCOL).is_some_and(|protocol| protocol.starts_with("Bearer")) {
        headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
    }
    let (sender, messages) = mpsc::channel(1);
    let inner = inner_request(&request, messages);
    let upgrade = hyper::upgrade::on(&mut request);
    tokio::task::spawn_local(async move {
        let _connection = front.open_connection();
        let Ok(socket) = upgrade.await else { return };
        let memory = SharedConnection::of(inner.extensions()).memory;
        let client = inner.extensions().get().and_then(|&ClientAddress(client)| client);
        let _reservation = memory.reserve(budget::Purpose::Connections, CONNECTION_BYTES + path.len());
        tokio::select! {
            () = memory.evicted() => front.log_eviction(client),
            () = serve(front.clone(), path, inner, sender, TokioIo::new(socket)) => {}
        }
    });
    response
}

/// Computes the `Sec-WebSocket-Accept` header (RFC 6455, 4.2.2).
fn accept(key: &str) -> String {
    let mut hash = Sha1::new();
    hash.update(key);
    hash.update("258EAFA5-E914-47DA-95CA-C5AB0DC85B11");
    BASE64_STANDARD.encode(hash.finalize())
}

/// Builds the request that is passed to the gateway. It keeps the connection, the client's address and the auth token,
/// but no other headers. Browsers can't set `Authorization` on a WebSocket, so they send the token as a second
/// subprotocol after `Bearer`.
fn inner_request(upgrade: &Request<Inbound>, messages: mpsc::Receiver<Bytes>) -> Request<Inbound> {
    let headers = upgrade.headers();
    let mut request = Request::new(Inbound::Fed(messages));
    let client = upgrade.extensions().get::<ClientAddress>();
    request
        .extensions_mut()
        .insert(client.copied().unwrap_or_default());
    request
        .extensions_mut()
        .insert(SharedConnection::of(upgrade.extensions()));
    if let Some(name) = upgrade.extensions().get::<ClientName>() {
        request.extensions_mut().insert(name.clone());
    }
    *request.method_mut() = Method::POST;
    let protocols = headers.get(SEC_WEBSOCKET_PROTOCOL);
    let token = protocols.and_then(|protocols| protocols.to_str().ok()?.strip_prefix("Bearer,"));
    let bearer = token.and_then(|token| HeaderValue::from_str(token.trim()).ok());
    if let Some(token) = bearer.or_else(|| headers.get(AUTHORIZATION).cloned()) {
        request.headers_mut().insert(AUTHORIZATION, token);
    }
    request
}

/// Relays messages in both directions until the client disconnects or the call ends.
async fn serve(
    front: Rc<Front>,
    path: String,
    inner: Request<Inbound>,
    messages: mpsc::Sender<Bytes>,
    socket: impl AsyncRead + AsyncWrite + Unpin,
) {
    let memory = SharedConnection::of(inner.extensions()).memory;
    let bytes_max = gateway::pending_bytes_max(&front);
    let socket = Metered::new(socket, &memory, bytes_max.saturating_mul(2), MessageEnd::Reported);
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_BYTES)
        .write_buffer_size(FRAGMENT_BYTES / 2)
        .max_frame_size(Some(bytes_max))
        .max_message_size(Some(bytes_max));
    let mut socket = WebSocketStream::from_raw_socket(socket, Role::Server, Some(config)).await;
    let mut responding = pin!(gateway::respond(front.clone(), &path, inner));
    let mut stopped = pin!(front.stopped());
    let mut body: Option<Body> = None;
    loop {
        tokio::select! {
            is_open = receive(&mut socket, &messages) => {
                if !is_open {
                    return;
                }
            }
            response = &mut responding, if body.is_none() => body = Some(response.into_body().held_by(&memory)),
            lines = next(&mut body), if body.is_some() => {
                let Some(lines) = lines else {
                    break;
                };
                for frame in String::from_utf8_lossy(&lines).lines().flat_map(fragments) {
                    if socket.feed(frame).await.is_err() {
                        return;
                    }
                }
                if socket.flush().await.is_err() {
                    return;
                }
            }
            () = &mut stopped, if body.is_none() => break,
        }
    }
    // Closing only fails if the client has already disconnected, so ignore the result.
    let _ = socket.close(None).await;
}

/// The frames of a text message (RFC 6455, 5.4).
fn fragments(text: &str) -> impl Iterator<Item = Message> {
    let parts = text.as_bytes().chunks(FRAGMENT_BYTES);
    let count = parts.len();
    parts.enumerate().map(move |(at, part)| {
        let code = OpCode::Data(if at == 0 { Data::Text } else { Data::Continue });
        Message::Frame(Frame::message(part.to_vec(), code, at + 1 == count))
    })
}

/// Passes the client's next message to the call. Returns false if the connection has ended. This is cancel-safe:
/// dropping the future loses no message.
async fn receive<S>(socket: &mut WebSocketStream<Metered<S>>, messages: &mpsc::Sender<Bytes>) -> bool
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    // Flush before reading, or pongs would pile up for a client that sends pings but never reads.
    if socket.flush().await.is_err() {
        return false;
    }
    // For backpressure, wait until the call has room for a message before reading one. If the call accepts no more
    // messages at all, the channel is closed and `permit` is an error.
    let permit = messages.reserve().await;
    let Some(Ok(message)) = socket.next().await else {
        return false;
    };
    if message.is_text() || message.is_binary() {
        socket.get_mut().end_message();
        if let Ok(permit) = permit {
            permit.send(message.into_data());
        }
    }
    true
}

async fn next(body: &mut Option<Body>) -> Option<Bytes> {
    let body = body.as_mut()?;
    let frame = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await?;
    frame.ok()?.into_data().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_accept_header_matches_the_example_of_the_rfc() {
        assert_eq!(accept("dGhlIHNhbXBsZSBub25jZQ=="), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }
}
