//! The lock and election services. They are recipes on top of the other calls, as in etcd
//! (server/etcdserver/api/v3lock and v3election). A recipe waits with a watch and never polls.

mod client;
mod election;
mod lock;

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use api::error::{Code, Status, undecodable};
use bytes::Bytes;
use listener::route::Recipe;
use listener::status::DEADLINE_EXCEEDED;
use member::frontend::{self, StreamPoll};
use prost::Message;

use self::client::Client;
use crate::front_thread::Front;
use crate::front_thread::call::until;

type Boxed<T> = Pin<Box<dyn Future<Output = T>>>;

/// The responses of a running recipe. Dropping this cancels the recipe, which then deletes its queue key.
pub struct RunningRecipe {
    /// `None` after the end.
    running: Option<Boxed<Result<(), Status>>>,
    deadline: Option<Boxed<()>>,
    outbox: Outbox,
}

impl RunningRecipe {
    /// Starts a recipe with its request.
    pub fn start(
        front: &Rc<Front>,
        recipe: Recipe,
        message: Bytes,
        context: frontend::Context,
    ) -> RunningRecipe {
        let outbox = Outbox::default();
        let until_deadline = context.deadline;
        let running = run(Client::new(front, context), recipe, message, outbox.clone());
        let deadline = until_deadline.map(|at| {
            let passed: Boxed<()> = Box::pin(until(front, at));
            passed
        });
        RunningRecipe {
            running: Some(Box::pin(running)),
            deadline,
            outbox,
        }
    }

    /// The next response, or `None` after the end.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<StreamPoll>> {
        let Some(running) = &mut self.running else {
            return Poll::Ready(None);
        };
        let ended = match running.as_mut().poll(cx) {
            Poll::Ready(end) => Some(end),
            Poll::Pending => {
                let deadline = self.deadline.as_mut();
                let passed = deadline.is_some_and(|deadline| deadline.as_mut().poll(cx).is_ready());
                passed.then_some(Err(DEADLINE_EXCEEDED))
            }
        };
        let message = self.outbox.0.borrow_mut().take();
        if ended.is_some() {
            self.running = None;
        } else if message.is_none() {
            return Poll::Pending;
        }
        Poll::Ready(Some(StreamPoll {
            more: ended.is_none(),
            frames: message.into_iter().map(frontend::Frame::from).collect(),
            end: ended,
            ..StreamPoll::default()
        }))
    }
}

/// Holds one response on its way from a recipe to the client.
#[derive(Clone, Default)]
struct Outbox(Rc<RefCell<Option<Bytes>>>);

impl Outbox {
    /// Hands a response over as soon as the previous one was taken. No waker is needed: after each response the
    /// caller calls `poll_next` again, which polls the recipe.
    async fn send(&self, message: Vec<u8>) {
        let mut message = Some(Bytes::from(message));
        poll_fn(|_| {
            let mut slot = self.0.borrow_mut();
            if slot.is_some() {
                return Poll::Pending;
            }
            *slot = message.take();
            Poll::Ready(())
        })
        .await;
    }
}

fn decode<M: Message + Default>(recipe: Recipe, message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| undecodable(recipe.shape(), &error.to_string()))
}

async fn run(client: Client, recipe: Recipe, message: Bytes, outbox: Outbox) -> Result<(), Status> {
    let response = match recipe {
        Recipe::Lock => lock::lock(&client, decode(recipe, message)?)
            .await?
            .encode_to_vec(),
        Recipe::Unlock => lock::unlock(&client, decode(recipe, message)?)
            .await?
            .encode_to_vec(),
        Recipe::Campaign => election::campaign(&client, decode(recipe, message)?)
            .await?
            .encode_to_vec(),
        Recipe::Proclaim => election::proclaim(&client, decode(recipe, message)?)
            .await?
            .encode_to_vec(),
        Recipe::Leader => election::leader(&client, decode(recipe, message)?)
            .await?
            .encode_to_vec(),
        Recipe::Observe => return election::observe(&client, decode(recipe, message)?, &outbox).await,
        Recipe::Resign => election::resign(&client, decode(recipe, message)?)
            .await?
            .encode_to_vec(),
    };
    outbox.send(response).await;
    Ok(())
}

/// An error of the recipe itself. Go's gRPC gives such errors the code `Unknown`.
const fn unknown(text: &'static str) -> Status {
    Status::new(Code::Unknown, text)
}
