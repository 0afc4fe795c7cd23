//! The JSON gateway, which offers the client API as POST requests under `/v3/`, compatible with etcd's grpc-gateway.
//!
//! `routes` maps the path to a method and `protojson` converts the request to protobuf. The call then goes straight to
//! the frontend, whereas etcd makes a gRPC call to itself. A streaming call responds with one line of JSON per message.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use api::error::{self, Code, Status};
use api::method::{Method, Shape};
use api::version::ReleaseLine;
use budget::{Purpose, Reservation};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use listener::route::{Recipe, Route};
use listener::status::{DEADLINE_EXCEEDED, timeout_unit};
use member::frontend::{self, Delivery, StreamPoll};
use tokio::sync::SemaphorePermit;

use super::body::{Body, Inbound};
use super::protojson::{self, Requests};
use super::{ClientAddress, ClientName, SharedConnection, json_pieces, json_response, routes, text_response};
use crate::metrics::UNKNOWN_VERSION;
use crate::requests::front_thread::stopping::is_endless;
use crate::requests::front_thread::{Common, Front, call};
use crate::requests::services::auth::Bearer;
use crate::requests::services::recipes::RunningRecipe;

/// A JSON request may be up to this many times the message size limit. Base64 encoding alone adds a third to the size.
const JSON_FACTOR: usize = 2;

/// The largest message that the front thread converts to or from JSON immediately. Larger messages would delay other
/// clients, so large responses are converted on a pool thread, and large requests first let other connections run.
const INLINE_BYTES_MAX: usize = 64 << 10;

/// The most bytes of a stream's responses that the front thread converts to JSON itself. This is far less than
/// [`INLINE_BYTES_MAX`], because one write can wake thousands of watchers, which then all run before any other client.
const STREAM_INLINE_BYTES_MAX: usize = 4 << 10;

/// How many requests a stream may forward before it lets other clients run.
const REQUESTS_PER_POLL: usize = 64;

/// Responds to a request for `/v3/{path}`.
pub async fn respond(front: Rc<Front>, path: &str, request: Request<Inbound>) -> Response<Body> {
    let line = front.common.config.emulated;
    let (head, body) = request.into_parts();
    let route = match routed(path, &head.method) {
        Ok(route) => route,
        Err(code) => return unrouted(code, line),
    };
    let connection = SharedConnection::of(&head.extensions);
    let delivery = match body {
        // A WebSocket needs each response as one message.
        Inbound::Fed(_) => Delivery::Whole,
        _ if matches!(route, Route::Member(Method::Range | Method::Txn)) => Delivery::Pieces,
        _ => Delivery::Whole,
    };
    let context = match context(&head.headers, front.now()) {
        Ok(context) => frontend::Context {
            client: head.extensions.get().and_then(|&ClientAddress(client)| client),
            certificate: head.extensions.get().and_then(|ClientName(name)| name.clone()),
            connection: connection.number,
            memory: connection.memory,
            delivery,
            ..context
        },
        Err(status) => return refuse(&status, line),
    };
    front.note_login(&context, front.now());
    let exchange = Exchange {
        memory: context.memory.reserve(Purpose::Requests, 0),
        front,
        route,
        context,
        body,
        requests: Requests::new(route),
    };
    let responded = match route.shape() {
        Shape::Unary => exchange.unary().await,
        Shape::ServerStream | Shape::Duplex => exchange.stream().await,
    };
    responded.unwrap_or_else(|status| refuse(&status, line))
}

/// Finds the gRPC method for a request's path. Returns an error code if the path is unknown or the HTTP method isn't
/// POST.
fn routed(path: &str, verb: &http::Method) -> Result<Route, Code> {
    let route = routes::route(path).ok_or(Code::NotFound)?;
    match *verb == http::Method::POST {
        true => Ok(route),
        false => Err(Code::Unimplemented),
    }
}

/// Whether a request for this path, such as `/v3/watch`, opens an [endless](is_endless) stream.
pub fn is_endless_call(path: &str) -> bool {
    let method = path.splitn(3, '/').nth(2);
    method.and_then(routes::route).is_some_and(is_endless)
}

/// The response for an unknown path or a wrong HTTP method. etcd 3.5 uses grpc-gateway v1, which answers in plain text.
fn unrouted(code: Code, line: ReleaseLine) -> Response<Body> {
    let (http, message) = match code {
        Code::NotFound => (StatusCode::NOT_FOUND, "Not Found"),
        _ => (StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed"),
    };
    match line {
        ReleaseLine::V3_5 => text_response(http, message),
        ReleaseLine::V3_6 | ReleaseLine::V3_7 => refuse(&Status::new(code, message), line),
    }
}

fn refuse(status: &Status, line: ReleaseLine) -> Response<Body> {
    let http = protojson::http_status(status.code);
    let mut response = json_response(http, protojson::error(status, line));
    // grpc-gateway repeats the message in this header (runtime/errors.go DefaultHTTPErrorHandler).
    if let (Code::Unauthenticated, Ok(text)) = (status.code, HeaderValue::from_str(&status.message)) {
        response
            .headers_mut()
            .insert(http::header::WWW_AUTHENTICATE, text);
    }
    response
}

/// Builds the context of a call from the request's headers (grpc-gateway: runtime/context.go, annotateContext).
fn context(headers: &HeaderMap, now: api::clock::Instant) -> Result<frontend::Context, Status> {
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let deadline = match header("grpc-timeout").filter(|text| !text.is_empty()) {
        None => None,
        Some(text) => match timeout(text) {
            Some(Some(span)) => Some(now + span),
            // 0 means no deadline.
            Some(None) => None,
            None => {
                return Err(Status::with(
                    Code::InvalidArgument,
                    format!("invalid grpc-timeout: {text}"),
                ));
            }
        },
    };
    // Limit the token to the length that gRPC allows. HTTP/1.1 permits far longer headers, and a stream checks its
    // token for every request.
    let token = header("grpc-metadata-token");
    let authorization = header("authorization").or(header("grpc-metadata-authorization"));
    if token
        .or(authorization)
        .is_some_and(|token| token.len() > listener::connection::HEADERS_MAX as usize)
    {
        return Err(error::INVALID_AUTH_TOKEN);
    }
    Ok(frontend::Context {
        deadline,
        agent: Some(usage_stats::name(header("user-agent").unwrap_or_default().as_bytes()).into()),
        // The gateway treats headers with the prefix `Grpc-Metadata-` as gRPC metadata.
        require_leader: header("grpc-metadata-hasleader") == Some("true"),
        // Ignore the name in the client's certificate (CVE-2018-16886).
        credentials: Bearer::default().credentials(token, authorization),
        ..frontend::Context::default()
    })
}

/// Parses a `grpc-timeout` value, which is a number and a unit. Returns `Some(None)` for 0, which means no timeout, and
/// `None` if the text is invalid. A negative number gives a timeout that has already expired.
fn timeout(text: &str) -> Option<Option<std::time::Duration>> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let nanos = timeout_unit(unit)?;
    let count: i64 = digits.parse().ok()?;
    if count == 0 {
        return Some(None);
    }
    let count = u64::try_from(count).unwrap_or(0);
    Some(Some(std::time::Duration::from_nanos(count.saturating_mul(nanos))))
}

/// An HTTP request to the gateway, together with the API call that it maps to.
struct Exchange {
    front: Rc<Front>,
    route: Route,
    context: frontend::Context,
    body: Inbound,
    requests: Requests,
    /// The memory reserved for the request buffer. It stays at the size of the longest request so far, because the
    /// buffer never shrinks.
    memory: Reservation,
}

impl Exchange {
    /// Returns the first request of the body and ignores further ones. The whole body is read even after an error,
    /// because a client does not read the response while it is still sending.
    async fn only_request(&mut self) -> Result<Bytes, Status> {
        let mut buffered = Ok(());
        while let Some(bytes) = poll_fn(|cx| self.body.poll_rest(cx)).await {
            let bytes = bytes.map_err(|error| Status::with(Code::InvalidArgument, error))?;
            if buffered.is_ok() {
                buffered = self.buffer(&bytes);
            }
        }
        buffered?;
        if self.requests.pending_bytes() > INLINE_BYTES_MAX {
            self.front.next_busy_turn().await;
        }
        // An empty body is an empty message.
        let message = self.requests.next(true)?.unwrap_or_default();
        check_size(message.len(), self.front.message_bytes_max())?;
        Ok(message)
    }

    fn buffer(&mut self, bytes: &[u8]) -> Result<(), Status> {
        let needed = self.requests.pending_bytes() + bytes.len();
        self.memory
            .try_set(needed.max(self.memory.bytes()))
            .inspect_err(|_| self.front.note_refused_memory(self.memory.budget()))
            .map_err(|_| error::REQUEST_TOO_MANY_REQUESTS)?;
        self.requests.push(bytes);
        check_size(self.requests.pending_bytes(), pending_bytes_max(&self.front))
    }

    async fn unary(mut self) -> Result<Response<Body>, Status> {
        let message = self.only_request().await?;
        // Do not execute a call whose deadline has passed.
        if self.context.deadline.is_some_and(|at| at <= self.front.now()) {
            return Err(DEADLINE_EXCEEDED);
        }
        let _permit = permit(&self.front, self.context.deadline).await?;
        let route = Route::find(self.route.path(), self.front.common.config.emulated)?;
        let metrics = self.front.metrics();
        metrics.started(route);
        metrics.by_version(UNKNOWN_VERSION, Shape::Unary);
        metrics.received(route, message.len());
        let mut pieces = None;
        let answering = async {
            match route {
                Route::Recipe(recipe) => self.recipe(recipe, message).await,
                Route::Member(method) => {
                    let called = call::unary_or_pieces(&self.front, method, message, self.context.clone());
                    let response;
                    (response, pieces) = called.await?;
                    Ok(response)
                }
                Route::Health(_) => Err(Status::new(Code::NotFound, "Not Found")),
            }
        };
        let result = match self.context.deadline {
            None => answering.await,
            Some(at) => tokio::select! {
                biased;
                () = call::until(&self.front, at) => Err(DEADLINE_EXCEEDED),
                result = answering => result,
            },
        };
        let code = result.as_ref().err().map_or(Code::Ok, |status| status.code);
        metrics.handled(route, code);
        if let Some(pieces) = pieces {
            metrics.sent(route, pieces.total_bytes());
            let mut response = from_grpc(json_response(StatusCode::OK, ""));
            *response.body_mut() = json_pieces::body(self.front.clone(), route, result?, pieces).await?;
            return Ok(response);
        }
        metrics.response(route, &result, true);
        let result = result?;
        let is_large = result.len() > INLINE_BYTES_MAX;
        let convert = move || protojson::response(route, result);
        let response = match is_large {
            true => self.front.in_background(convert).await.ok_or(error::STOPPED)?,
            false => convert(),
        }?;
        Ok(from_grpc(json_response(StatusCode::OK, response)))
    }

    async fn recipe(&self, recipe: Recipe, message: Bytes) -> Result<Bytes, Status> {
        let mut recipe = RunningRecipe::start(&self.front, recipe, message, self.context.clone());
        poll_fn(|cx| match recipe.poll_next(cx) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(None) => Poll::Ready(Err(error::CANCELED)),
            Poll::Ready(Some(polled)) => Poll::Ready(match (polled.frames.into_iter().next(), polled.end) {
                (Some(frame), _) => Ok(frame.parts.concat().into()),
                (None, Some(Err(status))) => Err(status),
                (None, _) => Err(error::CANCELED),
            }),
        })
        .await
    }

    async fn stream(mut self) -> Result<Response<Body>, Status> {
        let line = self.front.common.config.emulated;
        let route = Route::find(self.route.path(), line)?;
        let message = match route.shape() {
            Shape::Duplex => None,
            Shape::Unary | Shape::ServerStream => Some(self.only_request().await?),
        };
        let permit = acquire_permit(&self.front, self.context.deadline).await?;
        self.front.metrics().started(route);
        self.front.metrics().by_version(UNKNOWN_VERSION, route.shape());
        let source = match (route, message) {
            (Route::Recipe(recipe), message) => {
                let message = message.unwrap_or_default();
                Source::Recipe(RunningRecipe::start(
                    &self.front,
                    recipe,
                    message,
                    self.context.clone(),
                ))
            }
            (Route::Member(method), message) => self.open(method, message).unwrap_or_else(Source::Refused),
            (Route::Health(_), _) => return Err(Status::new(Code::NotFound, "Not Found")),
        };
        let front = self.front.clone();
        // An HTTP/2 connection may carry other calls too, so it decides for itself whether it lingers.
        let lingers = is_endless(route) && !matches!(self.body, Inbound::Http2(_));
        let lingering = lingers.then(|| front.linger());
        let stopped = Box::pin(async move {
            front.closed().await;
            drop(lingering);
        });
        let mut lines = Lines {
            duplex: route.shape() == Shape::Duplex,
            deadline: self.context.deadline.map(|at| {
                let passed: Pin<Box<dyn Future<Output = ()>>> = Box::pin(call::until(&self.front, at));
                passed
            }),
            exchange: self,
            sent_any: false,
            stopped,
            source: Some(source),
            converting: None,
            begun: None,
            _permit: permit,
        };
        // Wait for the first response, because it determines the HTTP status code (grpc-gateway: runtime/handler.go,
        // ForwardResponseStream).
        let first = poll_fn(|cx| lines.poll_part(cx)).await;
        let Some(part) = first? else {
            return Ok(Response::new(Body::empty()));
        };
        let http = part.failure.map_or(StatusCode::OK, protojson::http_status);
        lines.begun = Some(part.text);
        let mut response = from_grpc(json_response(http, ""));
        *response.body_mut() = Body::lines(lines);
        Ok(response)
    }

    fn open(&self, method: Method, message: Option<Bytes>) -> Result<Source, Status> {
        let stream = call::Stream::open(&self.front, method, self.context.clone())?;
        if let Some(message) = message {
            stream.message(message);
            stream.finish();
        }
        Ok(Source::Member(stream))
    }
}

/// The maximum number of bytes of a JSON body that we buffer before parsing them.
pub fn pending_bytes_max(front: &Front) -> usize {
    front.message_bytes_max().saturating_mul(JSON_FACTOR)
}

fn check_size(bytes: usize, bytes_max: usize) -> Result<(), Status> {
    match bytes > bytes_max {
        true => Err(Status::with(
            Code::ResourceExhausted,
            format!("grpc: received message larger than max ({bytes} vs. {bytes_max})"),
        )),
        false => Ok(()),
    }
}

/// Waits for a permit to make one more gateway call.
async fn permit(front: &Front, deadline: Option<api::clock::Instant>) -> Result<SemaphorePermit<'_>, Status> {
    let acquired = front.common.gateway_calls.acquire();
    let permit = match deadline {
        None => acquired.await,
        Some(at) => tokio::select! {
            permit = acquired => permit,
            () = call::until(front, at) => return Err(DEADLINE_EXCEEDED),
        },
    };
    permit.map_err(|_| error::STOPPED)
}

/// A permit that is returned when this is dropped.
struct GatewayPermit(std::sync::Arc<Common>);

impl Drop for GatewayPermit {
    fn drop(&mut self) {
        self.0.gateway_calls.add_permits(1);
    }
}

/// Waits for a permit to make a gateway call. Unlike `permit`, this returns an owned guard, for streaming calls that
/// outlive the request handler.
async fn acquire_permit(
    front: &Front,
    deadline: Option<api::clock::Instant>,
) -> Result<GatewayPermit, Status> {
    permit(front, deadline).await?.forget();
    Ok(GatewayPermit(front.common.clone()))
}

/// Adds the one header that grpc-gateway forwards from its inner gRPC call.
fn from_grpc(mut response: Response<Body>) -> Response<Body> {
    response.headers_mut().insert(
        "grpc-metadata-content-type",
        HeaderValue::from_static("application/grpc"),
    );
    response
}

/// The source of a stream's responses.
enum Source {
    Member(call::Stream),
    Recipe(RunningRecipe),
    /// The stream could not be opened. This is reported as an error within the stream, because clients such as Patroni
    /// look for that format.
    Refused(Status),
}

impl Source {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<StreamPoll>> {
        match self {
            Source::Member(stream) => stream.poll_next(cx),
            Source::Recipe(recipe) => recipe.poll_next(cx),
            Source::Refused(status) => Poll::Ready(Some(ended(status.clone()))),
        }
    }
}

/// The responses of a stream as lines of JSON.
pub struct Lines {
    exchange: Exchange,
    /// Whether the body may contain further requests.
    duplex: bool,
    sent_any: bool,
    /// Completes when the server stops, which ends the stream.
    stopped: Pin<Box<dyn Future<Output = ()>>>,
    deadline: Option<Pin<Box<dyn Future<Output = ()>>>>,
    /// `None` after the end of the stream.
    source: Option<Source>,
    /// The conversion of the responses that we took from `source` last. We take no more until it has finished.
    converting: Option<Pin<Box<dyn Future<Output = Converted>>>>,
    /// Lines that have been produced but not sent yet. This includes the stream's first lines, which we read early to
    /// choose the HTTP status code.
    begun: Option<Bytes>,
    _permit: GatewayPermit,
}

impl Drop for Lines {
    /// If the stream hasn't ended, the client must have disconnected, so count the call as cancelled.
    fn drop(&mut self) {
        if self.source.is_some() {
            let route = self.exchange.route;
            self.exchange.front.metrics().handled(route, Code::Canceled);
        }
    }
}

/// Lines that are sent together.
struct Part {
    text: Bytes,
    /// The error code, if the part contains only an error.
    failure: Option<Code>,
}

/// A stream's responses as lines of JSON.
#[derive(Default)]
struct Converted {
    text: String,
    /// Why a response couldn't be converted.
    failure: Option<Status>,
    /// The status of the stream, if it ends after these responses.
    end: Option<Result<(), Status>>,
}

/// Converts a stream's responses to JSON, on a pool thread unless they are small.
async fn to_lines(front: Rc<Front>, route: Route, polled: StreamPoll) -> Converted {
    let StreamPoll { frames, end, .. } = polled;
    let mut bytes = 0;
    for frame in &frames {
        front.metrics().sent(route, frame.len());
        bytes += frame.len();
    }
    let convert = move || {
        let mut converted = Converted {
            end,
            ..Converted::default()
        };
        for frame in frames {
            match protojson::response(route, frame.parts.concat().into()) {
                Ok(message) => converted.text.push_str(&format!("{{\"result\":{message}}}\n")),
                Err(status) => converted.failure = Some(status),
            }
        }
        converted
    };
    if bytes <= STREAM_INLINE_BYTES_MAX {
        return convert();
    }
    front.in_background(convert).await.unwrap_or_else(|| Converted {
        end: Some(Err(error::STOPPED)),
        ..Converted::default()
    })
}

impl Lines {
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let mut text = match self.begun.take() {
            Some(text) => text,
            None => match std::task::ready!(self.poll_part(cx)) {
                Ok(Some(part)) => part.text,
                Ok(None) | Err(_) => return Poll::Ready(None),
            },
        };
        // Send one line at a time, because clients such as etcd3gw parse each HTTP chunk as one response.
        let end = text.iter().position(|byte| *byte == b'\n');
        let line = text.split_to(end.map_or(text.len(), |end| end + 1));
        self.begun = Some(text).filter(|rest| !rest.is_empty());
        Poll::Ready(Some(line))
    }

    /// Polls for the next lines of the response. Fails only if the client's first request is invalid.
    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Part>, Status>> {
        if let Err(status) = self.forward_requests(cx) {
            self.source = None;
            return Poll::Ready(Err(status));
        }
        let Some(source) = &mut self.source else {
            return Poll::Ready(Ok(None));
        };
        if let Some(converting) = &mut self.converting {
            let converted = std::task::ready!(converting.as_mut().poll(cx));
            self.converting = None;
            return Poll::Ready(Ok(self.part(converted)));
        }
        let polled = match source.poll_next(cx) {
            Poll::Pending if self.stopped.as_mut().poll(cx).is_ready() => ended(error::STOPPED),
            Poll::Pending => {
                let deadline = self.deadline.as_mut();
                if !deadline.is_some_and(|deadline| deadline.as_mut().poll(cx).is_ready()) {
                    return Poll::Pending;
                }
                ended(DEADLINE_EXCEEDED)
            }
            Poll::Ready(None) => return Poll::Ready(Ok(None)),
            Poll::Ready(Some(polled)) => polled,
        };
        let mut converting = Box::pin(to_lines(self.exchange.front.clone(), self.exchange.route, polled));
        let Poll::Ready(converted) = converting.as_mut().poll(cx) else {
            self.converting = Some(converting);
            return Poll::Pending;
        };
        Poll::Ready(Ok(self.part(converted)))
    }

    fn part(&mut self, converted: Converted) -> Option<Part> {
        let route = self.exchange.route;
        let (mut out, mut failure) = (converted.text, converted.failure);
        let front = &self.exchange.front;
        if let Some(end) = converted.end {
            let status = end.err();
            let code = status.as_ref().map_or(Code::Ok, |status| status.code);
            front.metrics().handled(route, code);
            failure = failure.or(status);
            self.source = None;
        }
        let alone = out.is_empty();
        if let Some(status) = &failure {
            out.push_str(&protojson::stream_error(status, front.common.config.emulated));
            out.push('\n');
            self.source = None;
        }
        let failure = failure.filter(|_| alone).map(|status| status.code);
        let text = self.exchange.context.memory.hold(out.into());
        (!text.is_empty()).then_some(Part { text, failure })
    }

    /// Passes the client's requests to the call. Fails if the first request is invalid. If a later request is invalid,
    /// we only stop reading, so the client still gets the responses to its earlier requests.
    fn forward_requests(&mut self, cx: &mut Context<'_>) -> Result<(), Status> {
        let Some(Source::Member(stream)) = self.source.as_ref().filter(|_| self.duplex) else {
            return Ok(());
        };
        for _ in 0..REQUESTS_PER_POLL {
            if !stream.is_ready() {
                return Ok(());
            }
            let exchange = &mut self.exchange;
            let read = match exchange.requests.next(false) {
                Ok(None) => match exchange.body.poll_next(cx) {
                    Poll::Pending => return Ok(()),
                    Poll::Ready(Some(Ok(bytes))) => exchange.buffer(&bytes).map(|()| None),
                    Poll::Ready(Some(Err(_)) | None) => {
                        let last = exchange.requests.next(true);
                        self.duplex = false;
                        last
                    }
                },
                read => read,
            };
            match read {
                Ok(Some(message)) => {
                    self.sent_any = true;
                    stream.message(message);
                }
                Ok(None) => {}
                Err(status) if !self.sent_any => return Err(status),
                Err(_) => self.duplex = false,
            }
            if !self.duplex {
                stream.finish();
                // Close the channel, or the WebSocket task would wait forever for us to take its next message.
                if let Inbound::Fed(messages) = &mut self.exchange.body {
                    messages.close();
                }
                return Ok(());
            }
        }
        // There may be more requests. Polling `yield_now` once wakes this task again after the other sockets have had a
        // turn.
        let _ = std::pin::pin!(tokio::task::yield_now()).poll(cx);
        Ok(())
    }
}

fn ended(status: Status) -> StreamPoll {
    StreamPoll {
        end: Some(Err(status)),
        ..StreamPoll::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// The expected responses come from real etcd binaries of each release line.
    #[test]
    fn requests_without_a_call_get_the_response_of_their_release_line() {
        let get = http::Method::GET;
        let put = http::Method::PUT;
        let post = http::Method::POST;
        for (path, verb, old, new) in [
            ("", &post, 404, 404),
            ("nope", &post, 404, 404),
            ("nope", &get, 404, 404),
            ("kv/range/", &post, 404, 404),
            ("kv/range", &get, 405, 501),
            ("watch", &put, 405, 501),
        ] {
            let code = routed(path, verb).unwrap_err();
            for (line, status, content) in [
                (ReleaseLine::V3_5, old, "text/plain; charset=utf-8"),
                (ReleaseLine::V3_6, new, "application/json"),
                (ReleaseLine::V3_7, new, "application/json"),
            ] {
                let response = unrouted(code, line);
                assert_eq!(response.status(), status, "{line:?} {verb} {path}");
                assert_eq!(response.headers()[http::header::CONTENT_TYPE], content);
            }
        }
        assert_eq!(routed("kv/range", &post), Ok(Route::Member(Method::Range)));
        assert_eq!(routed("lock/lock", &post), Ok(Route::Recipe(Recipe::Lock)));
    }

    #[test]
    fn timeouts_are_parsed_as_in_grpc_gateway() {
        for (text, span) in [
            ("5S", Some(Some(Duration::from_secs(5)))),
            ("1000000000000u", Some(Some(Duration::from_secs(1_000_000)))),
            ("-5S", Some(Some(Duration::ZERO))),
            ("0n", Some(None)),
            ("S", None),
            ("5", None),
            ("5s", None),
            ("x5S", None),
            ("5\u{e4}", None),
        ] {
            assert_eq!(timeout(text), span, "{text}");
        }
    }
}
