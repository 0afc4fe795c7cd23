//! Response bodies: HTTP pages, unary gRPC responses and gRPC streams.
//!
//! A stream's messages wait in an `Outbox` until the client accepts them. The outbox never drops a message because it
//! is full, so backpressure depends on each service checking for room before it produces more.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use api::error::{Code, Status};
use budget::{Budget, Purpose, Reservation};
use bytes::{Buf, Bytes};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response};
use http2::{HeaderBlock, Stream};
use hyper::body::{Body, Frame, SizeHint};
use listener::connection::with_headers;
use listener::framing::Piece;
use listener::status;
use tokio::sync::Notify;

use crate::grpc::metrics::CallRecord;

/// An outbox counts as full once it holds this many bytes.
const QUEUE_BYTES_MAX: usize = 1 << 20;

/// The memory overhead of a queued message, in addition to its encoded bytes.
const MESSAGE_BYTES: usize = 200;

/// The body of a response.
pub enum Reply {
    /// Bytes without gRPC framing.
    Page(Option<Bytes>),
    /// A unary gRPC response: one message, followed by the status trailers.
    Message(Option<Piece>, Option<HeaderMap>),
    /// A streaming gRPC response, which sends messages until the service ends the call.
    Stream(Rc<Outbox>),
}

impl Reply {
    /// Builds the response to a unary call.
    pub fn to_call(result: Result<Bytes, Status>) -> Response<Reply> {
        match result {
            Ok(message) => {
                let trailers = status::trailers(&Ok(()));
                grpc(Reply::Message(Some(Piece::new(message)), Some(trailers)))
            }
            Err(status) => {
                let mut response = grpc(Reply::Page(None));
                status::put(response.headers_mut(), &Err(status));
                response
            }
        }
    }

    /// Creates a streaming response, whose messages come from `outbox`.
    pub fn to_stream(outbox: Rc<Outbox>) -> Response<Reply> {
        grpc(Reply::Stream(outbox))
    }
}

/// Sends a response over HTTP/2, as fast as the client accepts it.
pub async fn send(response: Response<Reply>, stream: &Stream) {
    let (head, mut body) = response.into_parts();
    let headers = with_headers(HeaderBlock::response(head.status.as_u16()), &head.headers);
    if body.is_end_stream() {
        return stream.end(Some(&headers));
    }
    stream.send_headers(&headers);
    let mut trailers = None;
    while let Some(Ok(frame)) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        trailers = frame
            .trailers_ref()
            .map(|fields| with_headers(HeaderBlock::default(), fields));
        if let Ok(piece) = frame.into_data() {
            stream.send_data(piece);
            poll_fn(|cx| stream.poll_capacity(cx)).await;
        }
    }
    stream.end(trailers.as_ref());
}

fn grpc(body: Reply) -> Response<Reply> {
    let mut response = Response::new(body);
    let kind = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}

impl Body for Reply {
    type Data = Piece;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Piece>, Infallible>>> {
        match &mut *self {
            Reply::Page(bytes) => Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(Piece::raw(bytes))))),
            Reply::Message(message, trailers) => {
                let message = message.take().map(Frame::data);
                Poll::Ready(message.or_else(|| trailers.take().map(Frame::trailers)).map(Ok))
            }
            Reply::Stream(outbox) => outbox.poll_frame(cx).map(|frame| frame.map(Ok)),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Reply::Page(None))
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Reply::Page(Some(bytes)) => SizeHint::with_exact(bytes.len() as u64),
            _ => SizeHint::default(),
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if let Reply::Stream(outbox) = self {
            outbox.close();
        }
    }
}

impl State {
    fn charge(&mut self) {
        let own = (self.bytes + self.taken_bytes).saturating_sub(self.shared_bytes);
        self.memory.set(self.memory.budget().cap(own));
    }
}

/// The queue of outgoing messages on one stream to a client.
pub struct Outbox {
    state: RefCell<State>,
    /// Wakes tasks that are waiting for room in the queue. Several outboxes may share one `Notify`.
    room: Rc<Notify>,
    closed: Notify,
    record: CallRecord,
    call: Reservation,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Piece>,
    bytes: usize,
    /// The size of the message most recently taken from the queue. It counts as unsent until the connection asks for
    /// the next message.
    taken_bytes: usize,
    /// How many of the unsent bytes are shared with other clients. These are charged to the proxy-wide memory budget
    /// instead of this client's.
    shared_bytes: usize,
    memory: Reservation,
    turns: u64,
    /// The status that follows the queued messages.
    end: Option<Result<(), Status>>,
    /// The client has received the status, or has gone.
    is_closed: bool,
    reader: Option<Waker>,
}

impl Outbox {
    /// Creates an empty outbox. Queued messages are charged to the same budget as the reservation `call`.
    pub fn new(record: CallRecord, room: Rc<Notify>, call: Reservation) -> Rc<Outbox> {
        Rc::new(Outbox {
            state: RefCell::new(State {
                memory: call.budget().reserve(Purpose::Responses, 0),
                ..State::default()
            }),
            call,
            room,
            closed: Notify::new(),
            record,
        })
    }

    /// The budget of the client's connection.
    pub fn budget(&self) -> &Budget {
        self.call.budget()
    }

    /// Queues a message.
    pub fn push(&self, piece: Piece) {
        self.push_shared(piece, 0);
    }

    /// Queues a message that other clients receive too. Its `shared_bytes` are already charged to the proxy-wide memory
    /// budget, so this client isn't charged for them. Otherwise, sending one large event to many healthy clients would
    /// get them disconnected for using too much memory.
    pub fn push_shared(&self, piece: Piece, shared_bytes: usize) {
        let mut state = self.state.borrow_mut();
        if state.is_closed || state.end.is_some() {
            return;
        }
        self.record.sent();
        state.bytes += piece.remaining() + MESSAGE_BYTES;
        state.shared_bytes += shared_bytes;
        state.charge();
        state.queue.push_back(piece);
        wake(&mut state);
    }

    /// Charges this client in full for its unsent messages, including those shared with other clients. This is needed
    /// when a watcher leaves its group: once the other clients have received their copies, only this client keeps the
    /// messages in memory.
    pub fn stop_sharing(&self) {
        let mut state = self.state.borrow_mut();
        state.shared_bytes = 0;
        state.charge();
    }

    /// Ends the call after the queued messages. Only the first status counts.
    pub fn end(&self, result: Result<(), Status>) {
        let mut state = self.state.borrow_mut();
        if !state.is_closed && state.end.is_none() {
            self.record
                .end(result.as_ref().map_or_else(|status| status.code, |()| Code::Ok));
            state.end = Some(result);
            wake(&mut state);
        }
    }

    /// Whether another message may be queued.
    pub fn has_room(&self) -> bool {
        self.state.borrow().bytes < QUEUE_BYTES_MAX
    }

    /// The memory of the queued messages.
    pub fn bytes(&self) -> usize {
        self.state.borrow().bytes
    }

    /// Counts how many times the queue has gone from full to having room again.
    pub fn turns(&self) -> u64 {
        self.state.borrow().turns
    }

    /// Whether the client is keeping up, which we assume while its queue is less than half full.
    pub fn is_current(&self) -> bool {
        self.state.borrow().bytes < QUEUE_BYTES_MAX / 2
    }

    pub async fn wait_for_room(&self) {
        while !self.has_room() {
            self.room.notified().await;
        }
    }

    /// Waits until the client has gone.
    pub async fn closed(&self) {
        while !self.state.borrow().is_closed {
            self.closed.notified().await;
        }
    }

    fn close(&self) {
        let mut state = self.state.borrow_mut();
        state.is_closed = true;
        state.queue.clear();
        (state.bytes, state.taken_bytes) = (0, 0);
        state.charge();
        drop(state);
        self.closed.notify_waiters();
        self.room.notify_waiters();
    }

    fn poll_frame(&self, cx: &mut Context<'_>) -> Poll<Option<Frame<Piece>>> {
        let mut state = self.state.borrow_mut();
        let sent = std::mem::take(&mut state.taken_bytes);
        state.shared_bytes = state.shared_bytes.saturating_sub(sent).min(state.bytes);
        state.charge();
        if let Some(piece) = state.queue.pop_front() {
            let had_room = state.bytes < QUEUE_BYTES_MAX;
            state.taken_bytes = piece.remaining() + MESSAGE_BYTES;
            state.bytes = state.bytes.saturating_sub(state.taken_bytes);
            if !had_room && state.bytes < QUEUE_BYTES_MAX {
                state.turns += 1;
                self.room.notify_waiters();
            }
            return Poll::Ready(Some(Frame::data(piece)));
        }
        if state.is_closed {
            return Poll::Ready(None);
        }
        match state.end.take() {
            Some(result) => {
                state.is_closed = true;
                Poll::Ready(Some(Frame::trailers(status::trailers(&result))))
            }
            None => {
                state.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

fn wake(state: &mut State) {
    if let Some(reader) = state.reader.take() {
        reader.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::metrics::Metrics;

    fn outbox() -> Rc<Outbox> {
        Outbox::new(
            CallRecord::new(&Rc::new(Metrics::default()), None),
            Rc::default(),
            Reservation::default(),
        )
    }

    fn next(reply: &mut Reply) -> Option<Frame<Piece>> {
        let mut cx = Context::from_waker(Waker::noop());
        match Pin::new(reply).poll_frame(&mut cx) {
            Poll::Ready(Some(Ok(frame))) => Some(frame),
            Poll::Ready(None) | Poll::Pending => None,
        }
    }

    #[test]
    fn the_status_follows_the_queued_messages() {
        let outbox = outbox();
        let mut reply = Reply::Stream(outbox.clone());
        assert!(next(&mut reply).is_none());
        outbox.push(Piece::new(Bytes::from_static(b"a")));
        outbox.end(Err(api::error::NO_LEADER));
        outbox.push(Piece::new(Bytes::from_static(b"b")));
        assert_eq!(next(&mut reply).unwrap().into_data().ok().unwrap().remaining(), 6);
        let trailers = next(&mut reply).unwrap().into_trailers().ok().unwrap();
        assert_eq!(trailers["grpc-status"], "14");
        assert!(next(&mut reply).is_none());
    }

    #[test]
    fn a_full_queue_has_room_again_when_the_client_reads() {
        let outbox = outbox();
        let mut reply = Reply::Stream(outbox.clone());
        outbox.push(Piece::new(Bytes::from(vec![0; QUEUE_BYTES_MAX])));
        assert!(!outbox.has_room());
        assert!(next(&mut reply).is_some());
        assert!(outbox.has_room() && outbox.is_current());
        outbox.push(Piece::new(Bytes::from(vec![0; QUEUE_BYTES_MAX])));
        drop(reply);
        assert!(outbox.has_room(), "the memory of a lost client is free");
    }
}
