//! Parks idle worker threads. Each new piece of work wakes one parked thread, if there is any.

use std::sync::{Condvar, Mutex, PoisonError};

use mutex::lock;

#[derive(Debug, Default)]
struct State {
    parked: usize,
    wakeups: usize,
    closed: bool,
}

/// A group of threads that park while they have no work.
#[derive(Debug, Default)]
pub struct WorkerParker {
    state: Mutex<State>,
    wakeup: Condvar,
}

impl WorkerParker {
    /// Wakes one thread, if there is a parked thread that has not been woken yet.
    pub fn wake_one(&self) {
        let mut state = lock(&self.state);
        if state.wakeups < state.parked {
            state.wakeups += 1;
            // Unlock first, because the woken thread may run at once and would block on the lock.
            drop(state);
            self.wakeup.notify_one();
        }
    }

    /// Wakes all threads and prevents them from parking again.
    pub fn close(&self) {
        lock(&self.state).closed = true;
        self.wakeup.notify_all();
    }

    /// Parks this thread until it is woken, unless `has_work` returns true. `has_work` runs under the lock that
    /// `wake_one` takes, so no wake-up is lost in between. Returns false after `close`.
    pub fn park_unless(&self, has_work: impl FnOnce() -> bool) -> bool {
        let mut state = lock(&self.state);
        state.parked += 1;
        if has_work() {
            state.parked -= 1;
            return !state.closed;
        }
        while state.wakeups == 0 && !state.closed {
            state = self.wakeup.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        state.parked -= 1;
        state.wakeups = state.wakeups.saturating_sub(1);
        !state.closed
    }
}
