//! Gives each call its own waker, so that a connection only polls the calls that are ready.

use std::sync::{Arc, Mutex};
use std::task::{Wake, Waker};

use mutex::lock;

/// The calls whose stream can be read or written again, or was reset.
#[derive(Default)]
pub(super) struct ReadyCalls {
    ready: Arc<Ready>,
    /// The waker of each slot, which all the calls in that slot use in turn.
    wakers: Vec<Waker>,
}

#[derive(Default)]
struct Ready {
    slots: Mutex<Vec<usize>>,
    connection: Mutex<Option<Waker>>,
}

impl ReadyCalls {
    /// A waker that marks one call as ready. Any thread may use it.
    pub(super) fn waker(&mut self, slot: usize) -> &Waker {
        for slot in self.wakers.len()..=slot {
            let ready = self.ready.clone();
            self.wakers.push(Arc::new(SlotWaker { slot, ready }).into());
        }
        &self.wakers[slot]
    }

    /// Takes the slots of the ready calls, without duplicates. The next call that becomes ready wakes `connection`.
    pub(super) fn take(&self, connection: &Waker) -> Vec<usize> {
        *lock(&self.ready.connection) = Some(connection.clone());
        let mut slots = std::mem::take(&mut *lock(&self.ready.slots));
        slots.sort_unstable();
        slots.dedup();
        slots
    }
}

struct SlotWaker {
    slot: usize,
    ready: Arc<Ready>,
}

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let mut slots = lock(&self.ready.slots);
        if slots.last() != Some(&self.slot) {
            slots.push(self.slot);
        }
        drop(slots);
        if let Some(connection) = lock(&self.ready.connection).take() {
            connection.wake();
        }
    }
}
