//! The outgoing message queues for a peer: one per stream, and one for the pipeline. Other threads push messages and
//! the transport's thread sends them. Pushing never blocks, so a slow peer can't hold up raft.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::task::{Context, Waker};

use mutex::lock;
use raft::Message;
use tokio::sync::Notify;

/// The result of a push.
#[derive(Debug)]
pub(crate) enum Pushed {
    /// The message is in the queue.
    Queued,
    /// The queue is full, so the message is dropped.
    Full,
    /// The queue is closed, so the message is handed back to be sent over another channel.
    Closed(Box<Message>),
}

/// What a stream should do next.
pub(crate) enum Taken {
    /// Send these messages.
    Messages(Vec<Message>),
    /// Wait for messages.
    Empty,
    /// Stop, because another stream has replaced this one or the peer was removed.
    Replaced,
}

/// The queue of outgoing messages for a stream. It only accepts messages while a stream is attached to it. When a new
/// stream attaches, it replaces the old stream and takes over the queued messages.
#[derive(Debug)]
pub(crate) struct StreamQueue {
    max: usize,
    state: Mutex<StreamState>,
}

#[derive(Debug, Default)]
struct StreamState {
    queue: VecDeque<Message>,
    /// The ID of the attached stream; 0 if there is none.
    owner: u64,
    waker: Option<Waker>,
}

impl StreamQueue {
    pub(crate) fn new(max: usize) -> StreamQueue {
        StreamQueue {
            max,
            state: Mutex::default(),
        }
    }

    pub(crate) fn push(&self, message: Box<Message>) -> Pushed {
        let waker = {
            let mut state = lock(&self.state);
            if state.owner == 0 {
                return Pushed::Closed(message);
            }
            if state.queue.len() >= self.max {
                return Pushed::Full;
            }
            state.queue.push_back(*message);
            state.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
        Pushed::Queued
    }

    pub(crate) fn is_attached(&self) -> bool {
        lock(&self.state).owner != 0
    }

    /// Attaches a stream. Returns whether it replaced another one.
    pub(crate) fn attach(&self, owner: u64) -> bool {
        let (replaced, waker) = {
            let mut state = lock(&self.state);
            let replaced = std::mem::replace(&mut state.owner, owner) != 0;
            (replaced, state.waker.take())
        };
        if let Some(waker) = waker {
            waker.wake();
        }
        replaced
    }

    /// Detaches a stream, and drops the messages that it has not taken. Returns false if another stream had replaced it.
    pub(crate) fn detach(&self, owner: u64) -> bool {
        let mut state = lock(&self.state);
        if state.owner != owner {
            return false;
        }
        state.owner = 0;
        state.queue = VecDeque::new();
        true
    }

    /// Ends the attached stream and drops its messages. Returns whether there was a stream.
    pub(crate) fn close(&self) -> bool {
        let (was_open, waker) = {
            let mut state = lock(&self.state);
            state.queue.clear();
            (std::mem::take(&mut state.owner) != 0, state.waker.take())
        };
        if let Some(waker) = waker {
            waker.wake();
        }
        was_open
    }

    /// Takes the next messages for a stream, with about `bytes_max` bytes of entries in total.
    pub(crate) fn poll_take(&self, owner: u64, bytes_max: u64, cx: &mut Context<'_>) -> Taken {
        let mut state = lock(&self.state);
        if state.owner != owner {
            return Taken::Replaced;
        }
        if state.queue.is_empty() {
            state.waker = Some(cx.waker().clone());
            return Taken::Empty;
        }
        let mut taken = 0;
        let mut bytes = 0;
        for message in &state.queue {
            taken += 1;
            bytes += message
                .entries
                .iter()
                .map(raft::Entry::encoded_bytes)
                .sum::<u64>();
            if bytes >= bytes_max {
                break;
            }
        }
        Taken::Messages(state.queue.drain(..taken).collect())
    }
}

/// The pipeline's queue. Unlike a stream's queue, it accepts messages from the start, even without a connection.
#[derive(Debug)]
pub(crate) struct PipelineQueue {
    max: usize,
    state: Mutex<PipelineState>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct PipelineState {
    messages: VecDeque<Message>,
    is_closed: bool,
}

impl PipelineQueue {
    pub(crate) fn new(max: usize) -> PipelineQueue {
        PipelineQueue {
            max,
            state: Mutex::default(),
            changed: Notify::new(),
        }
    }

    pub(crate) fn push(&self, message: Box<Message>) -> Pushed {
        {
            let mut state = lock(&self.state);
            if state.is_closed || state.messages.len() >= self.max {
                return Pushed::Full;
            }
            state.messages.push_back(*message);
        }
        self.changed.notify_one();
        Pushed::Queued
    }

    /// Waits for the next message. Returns `None` if the queue is closed and empty.
    pub(crate) async fn next(&self) -> Option<Message> {
        loop {
            {
                let mut state = lock(&self.state);
                if let Some(message) = state.messages.pop_front() {
                    return Some(message);
                }
                if state.is_closed {
                    // The queue is closed, and all waiting tasks need to find that out. `notify_one` wakes only one
                    // task, so each task wakes the next.
                    self.changed.notify_one();
                    return None;
                }
            }
            self.changed.notified().await;
        }
    }

    /// Accepts no more messages. Those in the queue are still sent.
    pub(crate) fn close(&self) {
        lock(&self.state).is_closed = true;
        self.changed.notify_one();
    }

    pub(crate) fn is_closed(&self) -> bool {
        lock(&self.state).is_closed
    }
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use super::*;
    use raft::{Entry, MessageKind};
    use types::{MemberId, Term};

    fn message(term: u64) -> Box<Message> {
        Box::new(Message::new(
            MessageKind::Append,
            MemberId(2),
            MemberId(1),
            Term(term),
        ))
    }

    fn terms(taken: Taken) -> Vec<u64> {
        match taken {
            Taken::Messages(messages) => messages.iter().map(|message| message.term.0).collect(),
            Taken::Empty => Vec::new(),
            Taken::Replaced => vec![u64::MAX],
        }
    }

    #[test]
    fn a_closed_pipeline_still_sends_its_messages() {
        fn ready<T>(future: impl Future<Output = T>) -> Poll<T> {
            std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop()))
        }
        let queue = PipelineQueue::new(2);
        assert!(ready(queue.next()).is_pending());
        for term in 1..=2 {
            assert!(matches!(queue.push(message(term)), Pushed::Queued));
        }
        queue.close();
        assert!(queue.is_closed());
        assert!(matches!(queue.push(message(3)), Pushed::Full));
        for term in 1..=2 {
            assert!(matches!(ready(queue.next()), Poll::Ready(Some(message)) if message.term == Term(term)));
        }
        for _connection in 0..2 {
            assert!(matches!(ready(queue.next()), Poll::Ready(None)));
        }
    }

    #[test]
    fn a_new_stream_takes_over_the_messages_of_the_old_one() {
        let mut cx = Context::from_waker(Waker::noop());
        let queue = StreamQueue::new(3);
        assert!(matches!(queue.push(message(1)), Pushed::Closed(_)));
        assert!(!queue.attach(7));
        for term in 1..=3 {
            assert!(matches!(queue.push(message(term)), Pushed::Queued));
        }
        assert!(matches!(queue.push(message(4)), Pushed::Full));
        assert!(queue.attach(8));
        assert_eq!(terms(queue.poll_take(7, 100, &mut cx)), [u64::MAX]);
        assert!(!queue.detach(7));
        assert_eq!(terms(queue.poll_take(8, 100, &mut cx)), [1, 2, 3]);
        assert_eq!(terms(queue.poll_take(8, 100, &mut cx)), [0; 0]);
        assert!(queue.detach(8));
        assert!(matches!(queue.push(message(1)), Pushed::Closed(_)));
        queue.attach(9);
        queue.push(message(5));
        assert!(queue.detach(9));
        queue.attach(10);
        assert_eq!(
            terms(queue.poll_take(10, 100, &mut cx)),
            [0; 0],
            "dropped messages are not sent"
        );
        assert!(queue.close() && !queue.close());
        assert_eq!(terms(queue.poll_take(10, 100, &mut cx)), [u64::MAX]);
    }

    #[test]
    fn a_stream_takes_about_as_many_bytes_as_it_asks_for() {
        let mut cx = Context::from_waker(Waker::noop());
        let queue = StreamQueue::new(10);
        queue.attach(1);
        for term in 1..=4 {
            let mut message = message(term);
            message.entries = vec![Entry {
                data: vec![0; 100].into(),
                ..Entry::default()
            }];
            queue.push(message);
        }
        assert_eq!(terms(queue.poll_take(1, 150, &mut cx)), [1, 2]);
        assert_eq!(terms(queue.poll_take(1, 1, &mut cx)), [3]);
        assert_eq!(terms(queue.poll_take(1, 150, &mut cx)), [4]);
    }

    #[test]
    fn the_pipeline_sends_messages_in_order() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let queue = PipelineQueue::new(2);
        assert!(matches!(queue.push(message(1)), Pushed::Queued));
        assert!(matches!(queue.push(message(2)), Pushed::Queued));
        assert!(matches!(queue.push(message(3)), Pushed::Full));
        for term in [1, 2] {
            assert_eq!(runtime.block_on(queue.next()).map(|next| next.term.0), Some(term));
        }
        let (next, ()) = runtime.block_on(async {
            tokio::join!(queue.next(), async {
                queue.push(message(4));
            })
        });
        assert_eq!(next.map(|next| next.term.0), Some(4));
    }
}
