//! The handle by which the server reads one request and sends its response.

use std::cell::RefCell;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};

use crate::error::Reason;
use crate::hpack::HeaderBlock;
use crate::streams::{State, Streams};

/// One request and its response.
///
/// Only one task at a time may wait on a stream, because the `poll` methods share a single waker. Sending has no effect
/// once the stream has been reset or the response has ended. Dropping the handle before the response has ended resets
/// the stream.
pub struct Stream {
    pub(crate) streams: Rc<RefCell<Streams>>,
    pub(crate) key: usize,
}

/// The stream was reset, or its connection has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the stream was reset")]
pub struct Reset;

impl Stream {
    /// Takes the request bytes received so far, and reopens the flow-control window by that amount. Returns `None` at
    /// the end of the request.
    pub fn poll_data(&self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Reset>> {
        let ready = self.poll_until(cx, |state| state.has_request_ended || !state.received.is_empty());
        ready.map(|()| {
            if self.is_reset() {
                return Err(Reset);
            }
            let received = self.streams.borrow_mut().take_received(self.key);
            Ok((!received.is_empty()).then(|| received.into()))
        })
    }

    /// Records that the server can't continue until the client sends more of the request. If nothing arrives, the
    /// stream then counts as stalled instead of idle, and may be reset. This lasts until [`Stream::poll_data`] next
    /// returns bytes.
    pub fn await_rest(&self) {
        self.streams.borrow_mut().states[self.key].awaits_rest = true;
    }

    /// Waits until the stream's send queue is empty. Long responses must call this between chunks to get backpressure.
    pub fn poll_capacity(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.poll_until(cx, |state| state.queued_bytes == 0)
    }

    /// Waits until [`Stream::is_reset`].
    pub fn poll_reset(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.poll_until(cx, |state| state.is_reset)
    }

    /// Whether the stream was reset, or its connection ended while it was open.
    pub fn is_reset(&self) -> bool {
        self.streams.borrow().states[self.key].is_reset
    }

    /// Sends the response headers and leaves the stream open for a body.
    pub fn send_headers(&self, headers: &HeaderBlock) {
        self.if_open(|streams| streams.output.headers(streams.states[self.key].id, headers, 0));
    }

    /// Sends a chunk of the body. Data that can't be sent yet is queued, and the queue has no size limit. Use
    /// [`Stream::poll_capacity`] between chunks to keep it short.
    pub fn send_data(&self, data: impl Buf) {
        self.if_open(|streams| streams.send(self.key, data));
    }

    /// Ends the response. `last_block` holds the trailers. For a response without a body, it holds the response headers
    /// instead.
    pub fn end(&self, last_block: Option<&HeaderBlock>) {
        self.if_open(|streams| streams.end(self.key, last_block));
    }

    /// Ends the stream without a complete response.
    pub fn reset(&self, reason: Reason) {
        self.if_open(|streams| streams.reset(self.key, reason));
    }

    fn if_open(&self, send: impl FnOnce(&mut Streams)) {
        let mut streams = self.streams.borrow_mut();
        if streams.states[self.key].can_send() {
            send(&mut streams);
        }
    }

    fn poll_until(&self, cx: &mut Context<'_>, is_ready: impl FnOnce(&State) -> bool) -> Poll<()> {
        let state = &mut self.streams.borrow_mut().states[self.key];
        if is_ready(state) {
            return Poll::Ready(());
        }
        match &mut state.waker {
            Some(waker) => waker.clone_from(cx.waker()),
            None => state.waker = Some(cx.waker().clone()),
        }
        Poll::Pending
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.streams.borrow_mut().dropped(self.key);
    }
}
