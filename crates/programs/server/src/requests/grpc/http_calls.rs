//! Serves plain HTTP requests that arrive on an HTTP/2 connection. Each runs in its own task, and uses the same
//! handlers as HTTP/1.1.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderValue, Method, Response};
use http2::{Head, HeaderBlock, Reason, Stream};
use hyper::body::Body as _;
use listener::connection::{http_request, with_headers};

use crate::requests::front_thread::Front;
use crate::requests::http::{Body, HttpRoutes, Inbound, SharedConnection, respond};

/// Responds to a request. Ends early if the client resets the stream.
pub async fn exchange(
    front: Rc<Front>,
    head: Head,
    stream: Stream,
    routes: HttpRoutes,
    connection: SharedConnection,
) {
    let stream = Rc::new(stream);
    let Some(mut request) = http_request(head, Inbound::Http2(stream.clone())) else {
        return stream.reset(Reason::Protocol);
    };
    let method = request.method().clone();
    let memory = connection.memory.clone();
    // Refusing a stream invites the client to retry, which is only safe for requests without side effects. Those are
    // GET requests and `/metrics`, which accepts any method.
    let may_refuse = method == Method::GET || request.uri().path().contains("/metrics");
    request.extensions_mut().insert(connection);
    let response = tokio::select! {
        biased;
        () = poll_fn(|cx| stream.poll_reset(cx)) => return,
        response = respond(front.clone(), request, routes) => response,
    };
    // Only long responses are refused for lack of memory. A short one, such as a health check's, needs no more memory
    // than its request already did.
    let is_long = response.body().size_hint().lower() >= memory.negligible_bytes() as u64;
    if may_refuse && is_long && !memory.has_room() {
        return stream.reset(Reason::RefusedStream);
    }
    send(response, &stream, method == Method::HEAD).await;
    tokio::select! {
        () = drain(Inbound::Http2(stream)) => {}
        () = front.stopped() => {}
    }
}

/// Reads and discards the rest of the request body. If we closed the stream instead, a client that is still sending
/// would get an error. We discard at most as many bytes as Go's net/http does (maxPostHandlerReadBytes).
async fn drain(mut body: Inbound) {
    const BYTES_MAX: usize = 256 << 10;
    let mut read = 0;
    while let Some(Ok(bytes)) = poll_fn(|cx| body.poll_next(cx)).await {
        read += bytes.len();
        if read > BYTES_MAX {
            return;
        }
    }
}

async fn send(response: Response<Body>, stream: &Stream, bodyless: bool) {
    // The gRPC method for `doctor` is served here too. It needs status trailers, or gRPC clients and proxies would
    // consider the response broken.
    let is_grpc = response
        .headers()
        .get(CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    let trailers =
        is_grpc.then(|| with_headers(HeaderBlock::default(), &listener::status::trailers(&Ok(()))));
    let (head, mut body) = head_and_body(response);
    if bodyless || body.is_end_stream() {
        return stream.end(Some(&head));
    }
    stream.send_headers(&head);
    while let Some(bytes) = poll_fn(|cx| next(stream, &mut body, cx)).await {
        stream.send_data(bytes);
    }
    stream.end(trailers.as_ref());
}

/// Adds the headers that hyper adds to HTTP/1.1 responses by itself.
fn head_and_body(response: Response<Body>) -> (HeaderBlock, Body) {
    let (mut parts, body) = response.into_parts();
    if let Some(length) = body.size_hint().exact() {
        parts.headers.insert(CONTENT_LENGTH, HeaderValue::from(length));
    }
    crate::requests::http::set_date(&mut parts.headers);
    let status = HeaderBlock::response(parts.status.as_u16());
    (with_headers(status, &parts.headers), body)
}

/// Polls for the next chunk of the response body, waiting until flow control allows sending more. Returns `None` at the
/// end of the body, or if the stream is reset.
fn next(stream: &Stream, body: &mut Body, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
    if stream.poll_reset(cx).is_ready() {
        return Poll::Ready(None);
    }
    ready!(stream.poll_capacity(cx));
    let frame = ready!(Pin::new(body).poll_frame(cx));
    if let Some(Err(_)) = frame {
        stream.reset(Reason::Cancel);
    }
    Poll::Ready(frame.and_then(|frame| frame.ok()?.into_data().ok()))
}
