//! Runs calls to the lock and election services on a front thread.
//!
//! The logic is in the `recipes` crate, where each call is a state machine that asks for requests, watches and pauses.
//! This module carries those out through the frontend. If the client goes away, the call continues in the background to
//! delete its key, so that it doesn't block other clients.

use std::cell::Cell;
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use api::error::{self, Code, Status, undecodable};
use api::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion};
use api::method::Method;
use budget::Purpose;
use bytes::Bytes;
use listener::route::Recipe;
use listener::status::DEADLINE_EXCEEDED;
use member::frontend::{self, Credentials, Frame, StreamPoll, Token};
use prost::Message;
use recipes::{Call, Input, Next};

use crate::requests::front_thread::stopping::STOP_GRACE;
use crate::requests::front_thread::{Front, call};

/// The approximate number of bytes that a call uses, not counting the copies of its request.
const CALL_BYTES: usize = 2 << 10;

type Boxed<T> = Pin<Box<dyn Future<Output = T>>>;

/// The responses of a running call. Dropping this cancels the call, which then deletes its key in the background.
pub struct RunningRecipe {
    /// Drives the call. `None` once the client has received its result.
    runner: Option<Box<Runner>>,
    /// The error to return if the call couldn't be started.
    refusal: Option<Status>,
    /// Resolves to the error with which the call ends once its deadline or [`STOP_GRACE`] has passed.
    cutoff: Boxed<Status>,
}

impl RunningRecipe {
    /// Starts a call with its request.
    pub fn start(
        front: &Rc<Front>,
        recipe: Recipe,
        message: Bytes,
        context: frontend::Context,
    ) -> RunningRecipe {
        let cutoff = Box::pin(cutoff(front.clone(), context.deadline));
        let bytes = CALL_BYTES + 8 * message.len();
        let runner = call_of(recipe, message).map(|call| Runner {
            front: front.clone(),
            // The internal requests get no deadline, because we need to know whether a write succeeded even after the
            // client has given up.
            context: frontend::Context {
                deadline: None,
                ..context
            },
            user: None,
            call,
            wait: Wait::Start,
            token: Rc::default(),
            bytes,
        });
        RunningRecipe {
            refusal: runner.as_ref().err().cloned(),
            runner: runner.ok().map(Box::new),
            cutoff,
        }
    }

    /// The next responses, or `None` after the end.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<StreamPoll>> {
        let failure = |status| StreamPoll {
            end: Some(Err(status)),
            ..StreamPoll::default()
        };
        let Some(runner) = &mut self.runner else {
            return Poll::Ready(self.refusal.take().map(failure));
        };
        if let Poll::Ready(status) = self.cutoff.as_mut().poll(cx) {
            self.cancel();
            return Poll::Ready(Some(failure(status)));
        }
        let polled = ready!(runner.poll(cx));
        if let Some(runner) = self.runner.take_if(|_| polled.end.is_some()) {
            runner.detach();
        }
        Poll::Ready(Some(polled))
    }

    fn cancel(&mut self) {
        if let Some(mut runner) = self.runner.take().filter(|runner| runner.has_started()) {
            runner.step(Input::Cancelled);
            runner.detach();
        }
    }
}

impl Drop for RunningRecipe {
    fn drop(&mut self) {
        self.cancel();
    }
}

async fn cutoff(front: Rc<Front>, deadline: Option<api::clock::Instant>) -> Status {
    let mut deadline = pin!(deadline.map(|at| call::until(&front, at)));
    let mut grace = pin!(async {
        front.stopped().await;
        call::pause(STOP_GRACE).await;
    });
    poll_fn(
        |cx| match deadline.as_mut().as_pin_mut().map(|deadline| deadline.poll(cx)) {
            Some(Poll::Ready(())) => Poll::Ready(DEADLINE_EXCEEDED),
            _ => grace.as_mut().poll(cx).map(|()| error::STOPPED),
        },
    )
    .await
}

fn call_of(recipe: Recipe, message: Bytes) -> Result<Call, Status> {
    fn decode<M: Message + Default>(recipe: Recipe, message: Bytes) -> Result<M, Status> {
        M::decode(message).map_err(|error| undecodable(recipe.shape(), &error.to_string()))
    }
    Ok(match recipe {
        Recipe::Lock => Call::lock(decode(recipe, message)?),
        Recipe::Unlock => Call::unlock(decode(recipe, message)?),
        Recipe::Campaign => Call::campaign(decode(recipe, message)?),
        Recipe::Proclaim => Call::proclaim(decode(recipe, message)?)?,
        Recipe::Leader => Call::leader(&decode(recipe, message)?),
        Recipe::Observe => Call::observe(&decode(recipe, message)?),
        Recipe::Resign => Call::resign(decode(recipe, message)?)?,
    })
}

/// Drives a call's state machine by performing the requests, watches and pauses that it asks for.
struct Runner {
    front: Rc<Front>,
    context: frontend::Context,
    /// The user that the client's auth token belonged to. We remember it so that we can still clean up after the token
    /// has expired.
    user: Option<Arc<str>>,
    call: Call,
    wait: Wait,
    /// The token of the latest request, while it is pending.
    token: Rc<Cell<Option<Token>>>,
    /// The memory to reserve if the call outlives its client.
    bytes: usize,
}

enum Wait {
    Start,
    Input(Boxed<Input>),
    Watch(call::Stream, VecDeque<Frame>),
    Nothing,
}

impl Runner {
    fn has_started(&self) -> bool {
        !matches!(self.wait, Wait::Start)
    }

    /// Runs the call until it has something for its client, or is done.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<StreamPoll> {
        loop {
            let input = match &mut self.wait {
                Wait::Start => Input::Start,
                Wait::Input(input) => ready!(input.as_mut().poll(cx)),
                Wait::Watch(stream, frames) => Input::Watched(ready!(poll_watch(stream, frames, cx))),
                Wait::Nothing => {
                    return Poll::Ready(StreamPoll {
                        end: Some(Ok(())),
                        ..StreamPoll::default()
                    });
                }
            };
            let polled = self.step(input);
            if polled.end.is_some() || !polled.frames.is_empty() {
                return Poll::Ready(polled);
            }
        }
    }

    fn step(&mut self, input: Input) -> StreamPoll {
        if self.user.is_none() && matches!(input, Input::Response(Ok(_))) {
            self.user = self.front.user_of(&self.context);
        }
        let is_cancelled = matches!(input, Input::Cancelled);
        let step = self.call.step(
            input,
            self.front
                .common
                .driver
                .peer_kinds
                .cluster(&self.front.common.shared),
        );
        if is_cancelled || step.end.is_some() {
            self.context = self.cleanup_context();
        }
        let front = self.front.clone();
        let context = self.context.clone();
        match step.next {
            Next::Request(request) => {
                self.token = Rc::default();
                let token = self.token.clone();
                let response = async move {
                    let method = request.method;
                    let message = request.message;
                    Input::Response(call::unary_with_token(&front, method, message, context, &token).await)
                };
                self.wait = Wait::Input(Box::pin(response));
            }
            Next::Watch(watchers) => self.wait = watch(&front, watchers, context),
            // The call needs the outcome of its write, but if that is still waiting for a leader, it must not be sent.
            Next::KeepWaiting if is_cancelled => self
                .token
                .take()
                .into_iter()
                .for_each(|token| front.give_up(token)),
            Next::KeepWaiting => {}
            Next::Pause(pause) => {
                self.wait = Wait::Input(Box::pin(async move {
                    call::pause(pause).await;
                    Input::Resumed
                }));
            }
            Next::Done => self.wait = Wait::Nothing,
        }
        StreamPoll {
            more: step.end.is_none(),
            frames: step.messages.into_iter().map(Frame::from).collect(),
            end: step.end,
            ..StreamPoll::default()
        }
    }

    /// Returns the request context for deleting the call's lock or election key. The client's auth token may have
    /// expired during a long wait, so we authenticate by user name instead. That user's current permissions still
    /// apply.
    ///
    /// The deletion skips the write queue, because other clients are blocked until the key is gone.
    fn cleanup_context(&self) -> frontend::Context {
        let by_name = |name| {
            Arc::new(Credentials {
                token: None,
                common_name: Some(name),
            })
        };
        frontend::Context {
            skips_queue: true,
            client: self.context.client,
            certificate: self.context.source().1.map(Arc::from),
            credentials: self
                .user
                .clone()
                .map(by_name)
                .or_else(|| self.context.credentials.clone()),
            ..frontend::Context::default()
        }
    }

    /// Finishes the call in the background after its client has gone. We poll it once immediately, so that its next
    /// request is sent even if the server is about to stop.
    fn detach(mut self) {
        if self.poll(&mut Context::from_waker(Waker::noop())).is_ready() {
            return;
        }
        // The client's connection may be gone, so charge the cleanup to the member-wide memory budget. If that budget
        // is exhausted, we skip the cleanup, and the lock or election key stays until its lease expires.
        let root = &self.front.common.shared.memory;
        if let Ok(reservation) = root.try_reserve(Purpose::Requests, self.bytes) {
            // A stopping server waits for its connections, and so for this cleanup too.
            let connection = self.front.open_connection();
            call::detach(async move {
                poll_fn(|cx| self.poll(cx)).await;
                drop((reservation, connection));
            });
        }
    }
}

fn watch(front: &Rc<Front>, watchers: Vec<WatchCreateRequest>, context: frontend::Context) -> Wait {
    let stream = match call::Stream::open(front, Method::Watch, context) {
        Ok(stream) => stream,
        Err(status) => return Wait::Input(Box::pin(async { Input::Watched(Err(status)) })),
    };
    for create in watchers {
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        stream.message(request.encode_to_vec().into());
    }
    Wait::Watch(stream, VecDeque::new())
}

fn poll_watch(
    stream: &mut call::Stream,
    frames: &mut VecDeque<Frame>,
    cx: &mut Context<'_>,
) -> Poll<Result<WatchResponse, Status>> {
    loop {
        if let Some(frame) = frames.pop_front() {
            let response = WatchResponse::decode(Bytes::from(frame.parts.concat()));
            return Poll::Ready(response.map_err(|error| Status::with(Code::Internal, error.to_string())));
        }
        let polled = ready!(stream.poll_next(cx)).ok_or(error::STOPPED)?;
        polled.end.transpose()?;
        frames.extend(polled.frames);
    }
}
