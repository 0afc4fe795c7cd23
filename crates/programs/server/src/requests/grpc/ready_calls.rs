//! Gives each call its own waker, so that a connection only polls the calls that are ready.

use std::sync::{Arc, Mutex};
use std::task::{Wake, Waker};

use mutex::lock;

/// The calls whose stream can be read or written again, or was reset.
#[derive(Default)]
pub(super) struct ReadyCalls {
    slots: Mutex<Vec<usize>>,
    connection: Mutex<Option<Waker>>,
}

impl ReadyCalls {
    /// A waker that marks one call as ready. Any thread may use it.
    pub(super) fn waker(self: &Arc<Self>, slot: usize) -> Waker {
        let ready = self.clone();
        Waker::from(Arc::new(SlotWaker { slot, ready }))
    }

    /// Takes the slots of the ready calls, without duplicates. The next call that becomes ready wakes `connection`.
    pub(super) fn take(&self, connection: &Waker) -> Vec<usize> {
        *lock(&self.connection) = Some(connection.clone());
        let mut slots = std::mem::take(&mut *lock(&self.slots));
        slots.sort_unstable();
        slots.dedup();
        slots
    }
}

struct SlotWaker {
    slot: usize,
    ready: Arc<ReadyCalls>,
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
