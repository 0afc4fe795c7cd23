//! Queues replies and notifications for the front threads. They are sent only after the entries that caused them have
//! been published, so that a client can read its own write.

use std::sync::Arc;

use api::error::Status;
use bytes::Bytes;
use state_machine::ReplyAfter;

use crate::message::{FrontendEvent, ToFront};
use crate::router::Router;
use crate::shared::Shared;

pub(super) struct Replies {
    shared: Arc<Shared>,
    by_front: Vec<Vec<FrontendEvent>>,
    held: Vec<Held>,
}

/// A reply that is held back until a compaction has finished or the NOSPACE alarm has been raised.
pub(super) struct Held {
    pub(super) after: ReplyAfter,
    pub(super) id: u64,
    pub(super) result: Result<Bytes, Status>,
}

impl Replies {
    pub(super) fn new(shared: Arc<Shared>) -> Replies {
        Replies {
            by_front: vec![Vec::new(); shared.fronts],
            shared,
            held: Vec::new(),
        }
    }

    /// Queues an event for the front thread that issued request `id`. IDs issued by other processes are ignored.
    pub(super) fn push(&mut self, id: u64, event: FrontendEvent) {
        let mut fronts = self.shared.fronts_of(id);
        let Some(last) = fronts.next_back() else { return };
        for front in fronts {
            self.by_front[front].push(event.clone());
        }
        self.by_front[last].push(event);
    }

    /// Queues an event for all front threads.
    pub(super) fn push_all(&mut self, event: &FrontendEvent) {
        for events in &mut self.by_front {
            events.push(event.clone());
        }
    }

    pub(super) fn hold(&mut self, held: Held) {
        self.held.push(held);
    }

    /// Removes and returns the held-back replies whose condition, according to `ended`, is now met.
    #[must_use]
    pub(super) fn release(&mut self, ended: impl Fn(&ReplyAfter) -> bool) -> Vec<Held> {
        let held = std::mem::take(&mut self.held).into_iter();
        let (released, held) = held.partition(|held| ended(&held.after));
        self.held = held;
        released
    }

    /// Whether [`Replies::send`] has anything for this front thread.
    pub(super) fn has_any_for(&self, front: usize) -> bool {
        self.by_front.get(front).is_some_and(|events| !events.is_empty())
    }

    pub(super) fn send(&mut self, router: &dyn Router) {
        for (front, events) in self.by_front.iter_mut().enumerate() {
            if !events.is_empty() {
                router.to_front(front, ToFront::Events(std::mem::take(events)));
            }
        }
    }
}
