//! A minimal HTTP/1.1 client for requests to other members. It doesn't follow redirects or use a proxy.

use std::error::Error as _;
use std::time::{Duration, Instant};

use api::url::Url;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use tokio::task::{AbortHandle, spawn_local};

use crate::body::{self, Outbound};
use crate::callbacks::HttpResponse;
use crate::dial::{DialError, Dialer, io_error_text};
use crate::headers::to_texts;
use crate::io::with_deadline;

/// How long an idle connection is kept for reuse. An etcd peer closes idle connections after five seconds, so we stay
/// below that.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// The largest response to a [`Call`].
const RESPONSE_BYTES_MAX: u64 = 16 << 20;

/// Why a request is being made. Each purpose has separate limits, so that one kind of request can't starve another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// A lease renewal forwarded for a client. The lease will expire if it is delayed too long.
    Renewal,
    /// Any other request that is made on behalf of a client.
    ClientRequest,
    /// A request that this member makes for itself.
    Internal,
}

/// A request to another member.
#[derive(Clone, Debug)]
pub struct Call {
    /// Why the request is made, which determines the concurrency limits that apply to it.
    pub purpose: Purpose,
    /// `GET` or `POST`.
    pub method: &'static str,
    /// The path, with the query if there is one.
    pub path: String,
    /// Header names, in lower case, and their values.
    pub headers: Vec<(String, String)>,
    /// The body. A `GET` may have one, too.
    pub body: Bytes,
    /// How long the whole call may take.
    pub timeout: Duration,
}

impl Call {
    /// A `GET` that this member makes for itself, without a body.
    pub fn get(path: &str, timeout: Duration) -> Call {
        Call {
            purpose: Purpose::Internal,
            method: "GET",
            path: path.to_owned(),
            headers: Vec::new(),
            body: Bytes::new(),
            timeout,
        }
    }
}

/// Why a call has no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The peer could not be reached, or closed the connection.
    #[error("{0}")]
    Failed(String),
    /// The call took too long.
    #[error("context deadline exceeded")]
    Timeout,
    /// Too many requests of this purpose are in flight.
    #[error("too many requests to other members are under way")]
    Busy,
}

/// A response whose body has not been read yet.
pub(crate) type ResponseHead = Response<Incoming>;

/// A request that failed before any response arrived.
pub(crate) struct SendError {
    pub(crate) reason: String,
    /// The request, if no byte of it was sent.
    pub(crate) unsent: Option<Box<Request<Outbound>>>,
}

/// An HTTP/1.1 connection, and the task that drives it.
pub(crate) struct HttpConnection {
    sender: SendRequest<Outbound>,
    task: AbortHandle,
    last_used: Instant,
}

impl Drop for HttpConnection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl HttpConnection {
    /// Connects. The connection ends if a write makes no progress for `write_timeout`.
    pub(crate) async fn open(
        dialer: &Dialer,
        url: &Url,
        write_timeout: Duration,
    ) -> Result<HttpConnection, DialError> {
        let stream = dialer.dial(url).await?;
        let io = with_deadline(stream, write_timeout);
        let (sender, connection) = http1::handshake(io).await.map_err(|error| error.to_string())?;
        let task = spawn_local(async move {
            // We can ignore a connection error here, because the task that is waiting for the response receives it too.
            let _ = connection.await;
        });
        Ok(HttpConnection {
            sender,
            task: task.abort_handle(),
            last_used: Instant::now(),
        })
    }

    /// Whether the connection can take another request now.
    pub(crate) fn is_fresh(&self) -> bool {
        self.sender.is_ready() && self.may_be_kept()
    }

    /// Whether the connection is open and was used recently.
    pub(crate) fn may_be_kept(&self) -> bool {
        !self.sender.is_closed() && self.last_used.elapsed() < IDLE_TIMEOUT
    }

    /// Sends a request and waits for the head of the response. The error contains the request if no byte of it was
    /// sent, so that it may be sent again on another connection.
    pub(crate) async fn try_send(&mut self, request: Request<Outbound>) -> Result<ResponseHead, SendError> {
        let text_of = |error: &hyper::Error| {
            if error.is_incomplete_message() || error.is_closed() {
                return "EOF".to_owned();
            }
            // This may be a TLS error, because the other member can still refuse our certificate after our side of the
            // handshake has succeeded.
            let source = error.source().and_then(|source| source.downcast_ref());
            source.map_or_else(|| error.to_string(), io_error_text)
        };
        if let Err(error) = self.sender.ready().await {
            return Err(SendError {
                reason: text_of(&error),
                unsent: Some(Box::new(request)),
            });
        }
        match self.sender.try_send_request(request).await {
            Ok(response) => {
                self.last_used = Instant::now();
                Ok(response)
            }
            Err(mut error) => Err(SendError {
                reason: text_of(error.error()),
                unsent: error.take_message().map(Box::new),
            }),
        }
    }

    /// Like [`HttpConnection::try_send`], for requests that won't be retried.
    pub(crate) async fn send(&mut self, request: Request<Outbound>) -> Result<ResponseHead, String> {
        let sent = self.try_send(request).await;
        sent.map_err(|error| error.reason)
    }

    /// Like [`HttpConnection::send`], but fails if the response headers don't arrive within `timeout`.
    pub(crate) async fn send_within(
        &mut self,
        request: Request<Outbound>,
        timeout: Duration,
    ) -> Result<ResponseHead, String> {
        let sent = tokio::time::timeout(timeout, self.send(request)).await;
        sent.unwrap_or_else(|_| Err("i/o timeout".to_owned()))
    }
}

/// Builds a request, adding the `Host` header to `headers`.
pub(crate) fn request(
    method: Method,
    url: &Url,
    path: &str,
    headers: HeaderMap,
    body: Outbound,
) -> Result<Request<Outbound>, String> {
    let mut request = Request::builder()
        .method(method)
        .uri(path)
        .body(body)
        .map_err(|error| error.to_string())?;
    *request.headers_mut() = headers;
    let host = HeaderValue::from_str(url.address()).map_err(|error| error.to_string())?;
    request.headers_mut().insert(HOST, host);
    Ok(request)
}

/// Builds the HTTP request for a [`Call`].
pub(crate) fn request_for(url: &Url, call: Call) -> Result<Request<Outbound>, String> {
    let mut headers = HeaderMap::new();
    for (name, value) in &call.headers {
        let name = HeaderName::try_from(name).map_err(|error| error.to_string())?;
        let value = HeaderValue::from_str(value).map_err(|error| error.to_string())?;
        headers.insert(name, value);
    }
    let method = Method::from_bytes(call.method.as_bytes()).map_err(|error| error.to_string())?;
    request(method, url, &call.path, headers, Outbound::full(call.body))
}

/// Reads the whole response. The caller must set a timeout.
pub(crate) async fn read_response(mut response: ResponseHead) -> Result<HttpResponse, String> {
    let body = body::read_all(response.body_mut(), RESPONSE_BYTES_MAX).await;
    let body = body.map_err(|error| error.to_string())?;
    Ok(HttpResponse {
        status: response.status().as_u16(),
        headers: to_texts(response.headers()),
        body,
    })
}

/// Adds the content type of a body.
pub(crate) fn with_content_type(mut headers: HeaderMap, kind: &'static str) -> HeaderMap {
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    headers
}
