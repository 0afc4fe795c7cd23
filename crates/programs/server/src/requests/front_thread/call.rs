//! An async interface to calls and streams, for the JSON gateway, the HTTP endpoints and the lock and election
//! services. `grpc` implements [`Owner`] directly instead, which avoids a future per call.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use api::error::Status;
use api::method::Method;
use bytes::Bytes;
use member::frontend::{Context, PeerRequest, StreamPoll, StreamedResponse, Token};

use super::{Front, Owner, Started};

/// Waits between two calls, without blocking the front thread.
pub async fn pause(duration: Duration) {
    tokio::time::sleep(duration).await;
}

/// Lets work continue on this front thread after its client has left.
pub fn detach(work: impl Future<Output = ()> + 'static) {
    tokio::task::spawn_local(work);
}

#[derive(Default)]
struct Waiter {
    response: RefCell<Option<Result<Bytes, Status>>>,
    /// Set if the response is large and is streamed in pieces. `response` then holds only the outline, which is the
    /// response without its keys and values.
    pieces: RefCell<Option<Box<StreamedResponse>>>,
    woken: RefCell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl Waiter {
    fn notify(&self) {
        if let Some(waker) = self.waker.borrow_mut().take() {
            waker.wake();
        }
    }
}

impl Owner for Waiter {
    fn reply(
        &self,
        _slot: usize,
        _token: Token,
        result: Result<Bytes, Status>,
        pieces: Option<Box<StreamedResponse>>,
    ) {
        *self.pieces.borrow_mut() = pieces;
        let previous = self.response.replace(Some(result));
        assert!(previous.is_none(), "a call is finished at most once");
        self.notify();
    }

    fn wake(&self, _slot: usize) {
        *self.woken.borrow_mut() = true;
        self.notify();
    }
}

/// Cancels the call if its future is dropped.
struct Pending<'a> {
    front: &'a Front,
    token: Option<Token>,
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        if let Some(token) = self.token {
            self.front.cancel(token);
        }
    }
}

/// Makes a unary call.
pub async fn unary(front: &Front, method: Method, message: Bytes, context: Context) -> Result<Bytes, Status> {
    let (response, _) = unary_or_pieces(front, method, message, context).await?;
    Ok(response)
}

/// Makes a unary call, and keeps its token in `token` while it is pending.
pub async fn unary_with_token(
    front: &Front,
    method: Method,
    message: Bytes,
    context: Context,
    token: &Cell<Option<Token>>,
) -> Result<Bytes, Status> {
    let start = |owner: &Rc<dyn Owner>| {
        let started = front.call(owner, 0, method, message, context);
        if let Started::Pending(pending) = started {
            token.set(Some(pending));
        }
        started
    };
    let response = wait_for_response(front, &Rc::default(), start).await;
    token.set(None);
    response
}

/// Makes a unary call whose response may come in pieces, if [`Context::delivery`] allows it. In that case the returned
/// bytes are only the outline of the response, without its keys and values.
pub async fn unary_or_pieces(
    front: &Front,
    method: Method,
    message: Bytes,
    context: Context,
) -> Result<(Bytes, Option<Box<StreamedResponse>>), Status> {
    let waiter = Rc::default();
    let start = |owner: &Rc<dyn Owner>| front.call(owner, 0, method, message, context);
    let response = wait_for_response(front, &waiter, start).await?;
    Ok((response, waiter.pieces.take()))
}

/// Makes a call that another member forwarded.
pub async fn peer(front: &Front, call: PeerRequest, context: Context) -> Result<Bytes, Status> {
    wait_for_response(front, &Rc::default(), |owner| {
        front.peer_call(owner, 0, call, context)
    })
    .await
}

async fn wait_for_response(
    front: &Front,
    waiter: &Rc<Waiter>,
    start: impl FnOnce(&Rc<dyn Owner>) -> Started,
) -> Result<Bytes, Status> {
    let owner: Rc<dyn Owner> = waiter.clone();
    let token = match start(&owner) {
        Started::Done(result) => return result,
        Started::Pending(token) => token,
    };
    let mut pending = Pending {
        front,
        token: Some(token),
    };
    let result = poll_fn(|cx| match waiter.response.borrow_mut().take() {
        Some(result) => Poll::Ready(result),
        None => {
            *waiter.waker.borrow_mut() = Some(cx.waker().clone());
            Poll::Pending
        }
    })
    .await;
    pending.token = None;
    result
}

/// Waits until `at`.
pub fn until(front: &Front, at: api::clock::Instant) -> impl Future<Output = ()> + use<> {
    tokio::time::sleep_until(front.common.clock.to_std(at).into())
}

/// A streaming call, such as a watch. Dropping it cancels the call.
pub struct Stream {
    front: Rc<Front>,
    waiter: Rc<Waiter>,
    token: Option<Token>,
}

impl Stream {
    pub fn open(front: &Rc<Front>, method: Method, context: Context) -> Result<Stream, Status> {
        let waiter = Rc::new(Waiter::default());
        let owner: Rc<dyn Owner> = waiter.clone();
        let token = front.stream_open(&owner, 0, method, context)?;
        // Start out as woken, because the first response may already be available.
        *waiter.woken.borrow_mut() = true;
        Ok(Stream {
            front: front.clone(),
            waiter,
            token: Some(token),
        })
    }

    /// Whether the stream accepts another request. Check again after each [`Stream::poll_next`].
    pub fn is_ready(&self) -> bool {
        self.token.is_some_and(|token| self.front.stream_is_ready(token))
    }

    /// Passes a client's request message to the frontend.
    pub fn message(&self, message: Bytes) {
        if let Some(token) = self.token {
            self.front.stream_message(token, message);
        }
    }

    /// Tells the frontend that the client will send no more requests.
    pub fn finish(&self) {
        if let Some(token) = self.token {
            self.front.stream_finished(token);
        }
    }

    /// The next responses, or `None` after the end of the stream.
    pub fn poll_next(&mut self, cx: &mut std::task::Context<'_>) -> Poll<Option<StreamPoll>> {
        let Some(token) = self.token else {
            return Poll::Ready(None);
        };
        if self.waiter.woken.replace(false) {
            let polled = self.front.stream_poll(token);
            if polled.end.is_some() {
                self.token = None;
            }
            if polled.more {
                *self.waiter.woken.borrow_mut() = true;
            }
            if polled.end.is_some() || !polled.frames.is_empty() {
                return Poll::Ready(Some(polled));
            }
        }
        *self.waiter.waker.borrow_mut() = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        if let Some(token) = self.token {
            self.front.stream_close(token);
        }
    }
}
