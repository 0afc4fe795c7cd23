//! The mailbox through which other threads reach a front thread.

use std::sync::Mutex;
use std::sync::mpsc::Sender;

use member::ToFront;
use member::frontend::FrontendJobDone;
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

/// The message queue of one front thread. The thread takes all queued messages at once, so only a message that finds
/// the queue empty has to wake it.
#[derive(Default)]
pub struct Mailbox {
    messages: Mutex<Vec<FromMember>>,
    notify: Notify,
}

impl Mailbox {
    /// Queues a message, and wakes the thread if the mailbox was empty.
    pub fn put(&self, message: FromMember) {
        let first = {
            let mut messages = lock(&self.messages);
            messages.push(message);
            messages.len() == 1
        };
        if first {
            self.notify.notify_one();
        }
    }

    /// Moves the queued messages into `into`, which must be empty. The two vectors are swapped, so that their
    /// allocations are reused.
    pub fn take(&self, into: &mut Vec<FromMember>) {
        assert!(
            into.is_empty(),
            "a front thread handles all its messages before it takes more"
        );
        std::mem::swap(&mut *lock(&self.messages), into);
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
