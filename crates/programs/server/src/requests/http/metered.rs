//! Estimates the buffer memory of the HTTP/1.1 and WebSocket libraries, so that it can be charged to the connection's
//! budget. They don't report their buffer sizes, so we count the bytes that they read from the socket.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use budget::{Budget, Purpose, Reservation};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// hyper enlarges its buffer whenever a read fills it, and never shrinks it while the connection is idle.
const READ_BYTES_MAX: usize = 15 << 10;

/// A socket wrapper that estimates how much memory the library reading from it uses, assuming that the library buffers
/// each message in full. Such buffers never shrink, so the size of the longest message stays reserved until the socket
/// is closed.
pub(super) struct Metered<S> {
    socket: S,
    /// The bytes that were read since the last message ended.
    read_bytes: usize,
    /// The maximum buffer size of the library that reads from this socket.
    bytes_max: usize,
    message_end: MessageEnd,
    memory: Reservation,
}

/// How a [`Metered`] socket learns that its reader has taken a message out of its buffer.
pub(super) enum MessageEnd {
    /// A message ends when a response is written to the socket, as in HTTP/1.1. Its body isn't buffered, and is read
    /// while the flag is set.
    Write(Arc<AtomicBool>),
    /// A message ends when the socket's owner calls [`Metered::end_message`].
    Reported,
}

impl<S> Metered<S> {
    pub(super) fn new(socket: S, memory: &Budget, bytes_max: usize, message_end: MessageEnd) -> Metered<S> {
        Metered {
            socket,
            read_bytes: 0,
            bytes_max,
            message_end,
            memory: memory.reserve(Purpose::Connections, 0),
        }
    }

    pub(super) fn end_message(&mut self) {
        self.read_bytes = 0;
    }

    fn before_write(&mut self) -> Pin<&mut S>
    where
        S: Unpin,
    {
        if let MessageEnd::Write(_) = self.message_end {
            self.end_message();
        }
        Pin::new(&mut self.socket)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Metered<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let mut part = ReadBuf::new(buf.initialize_unfilled_to(buf.remaining().min(READ_BYTES_MAX)));
        ready!(Pin::new(&mut this.socket).poll_read(cx, &mut part))?;
        let bytes = part.filled().len();
        buf.advance(bytes);
        if matches!(&this.message_end, MessageEnd::Write(is_in_body) if is_in_body.load(Ordering::Relaxed)) {
            this.end_message();
        }
        this.read_bytes = this.bytes_max.min(this.read_bytes + bytes);
        this.memory.set(this.read_bytes.max(this.memory.bytes()));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Metered<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.before_write().poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.before_write().poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn a_long_head_stays_charged_but_a_long_body_does_not() {
        for (is_in_body, charged) in [(false, 600_000), (true, READ_BYTES_MAX)] {
            let (input, end) = (vec![0; 600_000], MessageEnd::Write(Arc::new(is_in_body.into())));
            let mut socket = Metered::new(&input[..], &Budget::new(1 << 30), 1 << 20, end);
            socket.read_exact(&mut input.clone()).await.unwrap();
            assert_eq!(socket.memory.bytes(), charged);
        }
    }
}
