//! The mailbox through which other threads reach a front thread.

use std::sync::mpsc::Sender;
use std::sync::{Mutex, MutexGuard};

use member::frontend::FrontendJobDone;
use member::{Shared, ToFront};
use mutex::lock;
use tokio::sync::Notify;

/// A message for a front thread.
pub enum FromMember {
    /// From a stage.
    Stage(ToFront),
    /// The result of one of the front thread's own jobs.
    Job(FrontendJobDone),
    /// Asks for the usage statistics collected since the last such message.
    TakeUsage(Sender<usage_stats::Batch>),
    /// Asks for the watchers of a key, or for all watchers if the key is `None`.
    ListWatchers(Option<Box<[u8]>>, Sender<usage_stats::Watchers>),
}

/// A thread is woken once this many messages are queued, even if all of them could wait.
const QUIET_MESSAGES_MAX: usize = 64;

/// The message queue of one front thread. The thread takes all queued messages at once, so it only has to be woken for
/// the first message that can't wait.
#[derive(Default)]
pub struct Mailbox {
    queue: Mutex<Queue>,
    notify: Notify,
}

#[derive(Default)]
struct Queue {
    messages: Vec<FromMember>,
    /// Whether the thread has been woken for these messages.
    is_announced: bool,
}

impl Mailbox {
    /// Queues a message, and wakes the thread.
    pub fn put(&self, message: FromMember) {
        self.put_and_wake_if(message, || true);
    }

    /// Queues a message for front thread number `front`, whose mailbox this is. A new view only wakes the thread if one
    /// of its clients may be waiting for it.
    pub fn put_from_stage(&self, message: ToFront, shared: &Shared, front: usize) {
        let (events, is_followed) = match &message {
            ToFront::Published {
                events,
                precedes_replies,
                ..
            } => (events.clone(), *precedes_replies),
            _ => (None, false),
        };
        self.put_and_wake_if(FromMember::Stage(message), || {
            !is_followed && events.is_none_or(|events| shared.is_awaited(front, &events))
        });
    }

    /// Queues a message, and then asks `is_urgent` whether to wake the thread. Otherwise the message waits until the
    /// thread is woken for another reason, at the latest by [`Mailbox::flush`].
    fn put_and_wake_if(&self, message: FromMember, is_urgent: impl FnOnce() -> bool) {
        let mut queue = lock(&self.queue);
        queue.messages.push(message);
        if !queue.is_announced && (queue.messages.len() >= QUIET_MESSAGES_MAX || is_urgent()) {
            self.announce(queue);
        }
    }

    /// Wakes the thread if any message is waiting.
    pub fn flush(&self) {
        let queue = lock(&self.queue);
        if !queue.is_announced && !queue.messages.is_empty() {
            self.announce(queue);
        }
    }

    fn announce(&self, mut queue: MutexGuard<'_, Queue>) {
        queue.is_announced = true;
        drop(queue);
        self.notify.notify_one();
    }

    /// Moves the queued messages into `into`, which must be empty. The two vectors are swapped, so that their
    /// allocations are reused.
    pub fn take(&self, into: &mut Vec<FromMember>) {
        assert!(
            into.is_empty(),
            "a front thread handles all its messages before it takes more"
        );
        let mut queue = lock(&self.queue);
        queue.is_announced = false;
        std::mem::swap(&mut queue.messages, into);
    }

    /// Takes the published views at the head of the queue, which are the messages that may have been left waiting.
    pub fn take_views(&self) -> Vec<FromMember> {
        let is_view = |message: &&FromMember| matches!(message, FromMember::Stage(ToFront::Published { .. }));
        let messages = &mut lock(&self.queue).messages;
        let count = messages.iter().take_while(is_view).count();
        messages.drain(..count).collect()
    }

    /// Wakes the thread without a message, because its own frontend has new output.
    pub fn notify(&self) {
        self.notify.notify_one();
    }

    /// Waits for a wake-up.
    pub async fn notified(&self) {
        self.notify.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn a_message_that_can_wait_wakes_the_thread_later() {
        let mailbox = Mailbox::default();
        let put = |is_urgent| {
            mailbox.put_and_wake_if(FromMember::Stage(ToFront::Events(Vec::new())), || is_urgent);
        };
        // Acts as the thread, and returns how many messages it was woken for.
        let woken_for = || {
            let mut messages = Vec::new();
            let notified = std::pin::pin!(mailbox.notified());
            if notified.poll(&mut Context::from_waker(Waker::noop())).is_ready() {
                mailbox.take(&mut messages);
            }
            messages.len()
        };
        put(false);
        assert_eq!(woken_for(), 0);
        put(true);
        assert_eq!(woken_for(), 2);
        put(false);
        mailbox.flush();
        assert_eq!(woken_for(), 1);
        (0..QUIET_MESSAGES_MAX).for_each(|_| put(false));
        assert_eq!(woken_for(), QUIET_MESSAGES_MAX);
    }
}
