//! Request and response bodies that work the same over HTTP/1.1, HTTP/2 and WebSocket.

use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body as _, Frame, Incoming};
use tokio::sync::mpsc;

use super::gateway::Lines;

pub enum Inbound {
    /// The body of an HTTP/1.1 request.
    Http1(Incoming),
    /// An HTTP/2 stream. It is shared because the request's task drains it after the handler has finished.
    Http2(Rc<http2::Stream>),
    /// Messages of a WebSocket.
    Fed(mpsc::Receiver<Bytes>),
}

impl Inbound {
    /// Like [`Inbound::poll_next`], for a caller that needs the complete body. Over HTTP/2, a client that pauses before
    /// the end of the body is then treated as stalled.
    pub fn poll_rest(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, String>>> {
        if let Inbound::Http2(stream) = self {
            stream.await_rest();
        }
        self.poll_next(cx)
    }

    /// Returns the next bytes of the body, or `None` at the end. Taking them frees the same amount of flow-control
    /// window, so that the client can send more.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, String>>> {
        match self {
            Inbound::Fed(messages) => messages.poll_recv(cx).map(|bytes| bytes.map(Ok)),
            Inbound::Http1(incoming) => loop {
                let frame = match ready!(Pin::new(&mut *incoming).poll_frame(cx)) {
                    None => return Poll::Ready(None),
                    Some(Err(error)) => return Poll::Ready(Some(Err(error.to_string()))),
                    Some(Ok(frame)) => frame,
                };
                if let Ok(data) = frame.into_data() {
                    return Poll::Ready(Some(Ok(data)));
                }
            },
            Inbound::Http2(stream) => {
                let piece = ready!(stream.poll_data(cx));
                Poll::Ready(piece.map_err(|reset| reset.to_string()).transpose())
            }
        }
    }
}

pub struct Body(Inner);

enum Inner {
    Full(Option<Bytes>),
    Pieces(mpsc::Receiver<Option<Bytes>>),
    Lines(Box<Lines>),
}

impl Body {
    /// A complete body.
    pub fn full(bytes: impl Into<Bytes>) -> Body {
        let bytes = bytes.into();
        Body(Inner::Full(Some(bytes).filter(|bytes| !bytes.is_empty())))
    }

    /// An empty body.
    pub fn empty() -> Body {
        Body(Inner::Full(None))
    }

    /// Charges a complete body to `memory` until it is sent. The other kinds of body count their memory themselves.
    pub fn held_by(self, memory: &budget::Budget) -> Body {
        match self.0 {
            Inner::Full(bytes) => Body(Inner::Full(bytes.map(|bytes| memory.hold(bytes)))),
            _ => self,
        }
    }

    /// A body read from a channel, where `None` marks the end. If the channel closes before that, the response is
    /// aborted.
    pub fn pieces(pieces: mpsc::Receiver<Option<Bytes>>) -> Body {
        Body(Inner::Pieces(pieces))
    }

    /// A body that streams gateway responses, one line of JSON each.
    pub fn lines(lines: Lines) -> Body {
        Body(Inner::Lines(Box::new(lines)))
    }
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        match &mut self.0 {
            Inner::Full(bytes) => Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes)))),
            Inner::Pieces(pieces) => Poll::Ready(match ready!(pieces.poll_recv(cx)) {
                Some(piece) => piece.map(|piece| Ok(Frame::data(piece))),
                None => Some(Err(io::ErrorKind::UnexpectedEof.into())),
            }),
            Inner::Lines(lines) => lines
                .poll_next(cx)
                .map(|line| line.map(|line| Ok(Frame::data(line)))),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.0, Inner::Full(None))
    }

    fn size_hint(&self) -> hyper::body::SizeHint {
        match &self.0 {
            Inner::Full(bytes) => {
                hyper::body::SizeHint::with_exact(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64))
            }
            Inner::Pieces(_) | Inner::Lines(_) => hyper::body::SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client must not mistake a truncated response for a complete one.
    #[test]
    fn pieces_without_their_end_are_an_error() {
        for is_complete in [true, false] {
            let (sender, receiver) = mpsc::channel(2);
            sender.try_send(Some("piece".into())).unwrap();
            if is_complete {
                sender.try_send(None).unwrap();
            }
            drop(sender);
            let mut body = Body::pieces(receiver);
            let mut cx = Context::from_waker(std::task::Waker::noop());
            let mut next = || Pin::new(&mut body).poll_frame(&mut cx);
            assert!(matches!(next(), Poll::Ready(Some(Ok(_)))));
            let ending = next().map(|frame| frame.map(|frame| frame.is_ok()));
            assert_eq!(ending, Poll::Ready((!is_complete).then_some(false)));
        }
    }
}
