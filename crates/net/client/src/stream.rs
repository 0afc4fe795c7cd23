//! One gRPC call over HTTP/2: messages in both directions, and the status at the end.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::task::{Context, Poll, ready};

use api::error::{Code, Status};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::{RecvStream, SendStream};
use http::HeaderMap;

/// The estimated memory of a queued message in addition to its bytes, including the headers of its call.
const MESSAGE_BYTES: usize = 2 << 10;

enum Response {
    Waiting(h2::client::ResponseFuture),
    Body(RecvStream),
    Ended,
}

/// A call in progress.
pub struct Stream {
    send: SendStream<Bytes>,
    response: Response,
    buffer: BytesMut,
    receive_bytes_max: usize,
    /// The bytes that all calls on the connection have queued for sending.
    backlog: Arc<AtomicUsize>,
    /// Held so that the connection can count its open calls. `None` if the connection had already ended.
    _open: Option<Arc<()>>,
}

impl Stream {
    pub(crate) fn new(
        send: SendStream<Bytes>,
        response: h2::client::ResponseFuture,
        receive_bytes_max: usize,
        backlog: Arc<AtomicUsize>,
        open: Option<Arc<()>>,
    ) -> Stream {
        Stream {
            send,
            response: Response::Waiting(response),
            buffer: BytesMut::new(),
            receive_bytes_max,
            backlog,
            _open: open,
        }
    }

    /// Sends a message.
    ///
    /// # Errors
    /// Fails if the message is too long for gRPC, or the connection is broken.
    pub fn send<M: prost::Message>(&mut self, message: &M) -> Result<(), Status> {
        self.send_frame(frame(message)?)
    }

    pub(crate) fn send_frame(&mut self, message: Bytes) -> Result<(), Status> {
        let unsent = crate::counted(message, MESSAGE_BYTES, &self.backlog);
        self.send.send_data(unsent, false).map_err(broken)
    }

    /// Sends a message that is already encoded.
    ///
    /// # Errors
    /// Fails if the message is too long for gRPC, or the connection is broken.
    pub fn send_encoded(&mut self, message: Bytes) -> Result<(), Status> {
        let prefix = prefix(message.len())?;
        self.send
            .send_data(Bytes::copy_from_slice(&prefix), false)
            .map_err(broken)?;
        self.send_frame(message)
    }

    /// Tells the server that no more requests will follow (a half-close). Responses can still be received.
    ///
    /// # Errors
    /// Fails if the connection is broken.
    pub fn finish(&mut self) -> Result<(), Status> {
        self.send.send_data(Bytes::new(), true).map_err(broken)
    }

    /// Returns the next message, or `None` if the call ended without an error.
    ///
    /// # Errors
    /// Returns the server's error status, or the error that broke the connection.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        std::future::poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Returns the length of the next message as soon as its prefix arrives, so that the caller can check its memory
    /// budget before receiving the rest.
    ///
    /// # Errors
    /// As for [`next`](Stream::next).
    pub async fn next_length(&mut self) -> Result<Option<usize>, Status> {
        std::future::poll_fn(|cx| self.poll_until(cx, |stream| stream.announced_length())).await
    }

    /// The body of [`next`](Stream::next). It is a plain function so that it is compiled only once, in this crate (see
    /// [`BoxFuture`](crate::BoxFuture)).
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        self.poll_until(cx, Stream::take_message)
    }

    /// Receives data until `find` returns `Some`, or until the call ends.
    fn poll_until<T>(
        &mut self,
        cx: &mut Context<'_>,
        find: fn(&mut Stream) -> Result<Option<T>, Status>,
    ) -> Poll<Result<Option<T>, Status>> {
        loop {
            if let Some(found) = find(self)? {
                return Poll::Ready(Ok(Some(found)));
            }
            match &mut self.response {
                Response::Ended => return Poll::Ready(Ok(None)),
                Response::Waiting(response) => {
                    let head = ready!(Pin::new(response).poll(cx)).map_err(broken)?;
                    let (head, body) = head.into_parts();
                    if let Some(status) = status_of(&head.headers) {
                        self.response = Response::Ended;
                        status?;
                        continue;
                    }
                    if head.status != 200 {
                        return Poll::Ready(Err(Status::with(
                            Code::Unknown,
                            format!(
                                "unexpected HTTP status code received from server: {}",
                                head.status
                            ),
                        )));
                    }
                    self.response = Response::Body(body);
                }
                Response::Body(body) => match ready!(body.poll_data(cx)) {
                    Some(chunk) => {
                        let chunk = chunk.map_err(broken)?;
                        body.flow_control()
                            .release_capacity(chunk.len())
                            .map_err(broken)?;
                        self.buffer.extend_from_slice(&chunk);
                    }
                    None => {
                        let trailers = ready!(body.poll_trailers(cx))
                            .map_err(broken)?
                            .unwrap_or_default();
                        self.response = Response::Ended;
                        status_of(&trailers).unwrap_or_else(|| {
                            Err(Status::new(
                                Code::Internal,
                                "server closed the stream without sending trailers",
                            ))
                        })?;
                    }
                },
            }
        }
    }

    fn announced_length(&self) -> Result<Option<usize>, Status> {
        let Some(head) = self.buffer.get(..5) else {
            return Ok(None);
        };
        let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
        if head[0] != 0 {
            return Err(Status::new(
                Code::Unimplemented,
                "the server sent a compressed message, which the client did not ask for",
            ));
        }
        if length > self.receive_bytes_max {
            let max = self.receive_bytes_max;
            return Err(Status::with(
                Code::ResourceExhausted,
                format!("grpc: received message larger than max ({length} vs. {max})"),
            ));
        }
        Ok(Some(length))
    }

    fn take_message(&mut self) -> Result<Option<Bytes>, Status> {
        let announced = self.announced_length()?;
        let Some(length) = announced.filter(|length| self.buffer.len() >= 5 + length) else {
            return Ok(None);
        };
        self.buffer.advance(5);
        let message = self.buffer.split_to(length).freeze();
        // An idle stream would otherwise keep the allocation of its largest message.
        if self.buffer.is_empty() {
            self.buffer = BytesMut::new();
        }
        Ok(Some(message))
    }
}

/// Encodes a message with its gRPC length prefix.
pub(crate) fn frame<M: prost::Message>(message: &M) -> Result<Bytes, Status> {
    let length = message.encoded_len();
    let mut frame = BytesMut::with_capacity(5 + length);
    frame.put_slice(&prefix(length)?);
    message
        .encode(&mut frame)
        .map_err(|error| Status::with(Code::Internal, error.to_string()))?;
    Ok(frame.freeze())
}

/// The five-byte gRPC message prefix: a compression flag followed by the length.
fn prefix(length: usize) -> Result<[u8; 5], Status> {
    const TOO_LONG: Status = Status::new(
        Code::ResourceExhausted,
        "the request is longer than gRPC can carry",
    );
    let [a, b, c, d] = u32::try_from(length).map_err(|_| TOO_LONG)?.to_be_bytes();
    Ok([0, a, b, c, d])
}

pub(crate) fn broken(error: h2::Error) -> Status {
    // A server that stops gracefully says which calls it hasn't looked at (RFC 9113, 8.7).
    let unprocessed = if error.is_go_away() {
        h2::Reason::NO_ERROR
    } else {
        h2::Reason::REFUSED_STREAM
    };
    if error.is_remote() && error.reason() == Some(unprocessed) {
        return api::error::NO_CONNECTION;
    }
    Status::with(Code::Unavailable, format!("error reading from server: {error}"))
}

/// The status in headers or trailers, if there is one.
fn status_of(headers: &HeaderMap) -> Option<Result<(), Status>> {
    let code = headers.get("grpc-status")?.to_str().ok()?.parse().unwrap_or(2);
    let code = Code::from_number(code);
    if code == Code::Ok {
        return Some(Ok(()));
    }
    let message = headers
        .get("grpc-message")
        .map(|value| percent_decode(value.as_bytes()))
        .unwrap_or_default();
    // Use one of etcd's predefined errors only if both the message and the code match, because the lock service sends
    // some of the same messages with a different code.
    let known = api::error::from_message(&message).filter(|known| known.code == code);
    Some(Err(known.unwrap_or_else(|| Status::with(code, message))))
}

fn percent_decode(bytes: &[u8]) -> String {
    let mut out = Vec::with_capacity(bytes.len());
    let mut rest = bytes;
    while let Some((&first, tail)) = rest.split_first() {
        let hex = (first == b'%').then(|| tail.get(..2)).flatten();
        let byte = hex
            .and_then(|hex| std::str::from_utf8(hex).ok())
            .and_then(|hex| u8::from_str_radix(hex, 16).ok());
        match byte {
            Some(byte) => {
                out.push(byte);
                rest = &tail[2..];
            }
            None => {
                out.push(first);
                rest = tail;
            }
        }
    }
    String::from_utf8_lossy(&out).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percent_encoded_messages() {
        assert_eq!(percent_decode(b"a%20b%zz%4"), "a b%zz%4");
        assert_eq!(percent_decode("gr%C3%BC%C3%9Fe".as_bytes()), "grüße");
    }
}
