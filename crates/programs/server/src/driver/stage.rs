//! A stage's message queue, and the protocol that lets any thread run the stage.
//!
//! A stage has no thread of its own. A thread that queues a message calls `run_ready`, or wakes a worker that does.
//! Only one thread runs the stage at a time. No message is left behind:
//!
//! 1. Thread A runs the stage and has taken the queue.
//! 2. Thread B queues a message, sets `ready`, sees that A is `busy`, and returns.
//! 3. A clears `busy`, reads `ready` again, and runs the stage for B's message.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use mutex::lock;

/// A stage `S` that handles batches of `M`.
pub struct Stage<S, M> {
    queue: Mutex<Vec<M>>,
    /// The queue has messages that must be handled now.
    ready: AtomicBool,
    /// Set while a thread is running the stage. It also starts out set, and stays so until `install` is called.
    busy: AtomicBool,
    body: Mutex<Body<S, M>>,
}

struct Body<S, M> {
    /// `None` before `install` and after `remove`.
    stage: Option<S>,
    batch: Vec<M>,
}

impl<S, M> Stage<S, M> {
    /// Creates the queue before the stage itself exists. Messages accumulate until `install` is called.
    pub fn empty() -> Stage<S, M> {
        Stage {
            queue: Mutex::new(Vec::new()),
            ready: AtomicBool::new(false),
            busy: AtomicBool::new(true),
            body: Mutex::new(Body {
                stage: None,
                batch: Vec::new(),
            }),
        }
    }

    /// Installs the stage, which can run from now on.
    pub fn install(&self, stage: S) {
        lock(&self.body).stage = Some(stage);
        self.busy.store(false, Ordering::SeqCst);
    }

    /// Queues a message. Only an `urgent` message makes the stage runnable, so other messages wait until the stage runs
    /// for another reason.
    pub fn push(&self, message: M, urgent: bool) {
        lock(&self.queue).push(message);
        if urgent {
            self.ready.store(true, Ordering::SeqCst);
        }
    }

    /// Lets the stage run even if nothing urgent is queued.
    pub fn make_ready(&self) {
        self.ready.store(true, Ordering::SeqCst);
    }

    /// Lets the stage run if anything is queued.
    pub fn make_ready_if_queued(&self) {
        if !lock(&self.queue).is_empty() {
            self.make_ready();
        }
    }

    /// Whether the stage has work and no thread runs it.
    pub fn is_runnable(&self) -> bool {
        self.ready.load(Ordering::SeqCst) && !self.busy.load(Ordering::SeqCst)
    }

    /// Runs the stage until it has no more work, unless another thread is already running it. Returns whether this
    /// thread ran the stage.
    pub fn run_ready(&self, mut handle: impl FnMut(&mut S, &mut Vec<M>)) -> bool {
        let mut ran = false;
        while self.ready.load(Ordering::SeqCst) {
            if self.busy.swap(true, Ordering::SeqCst) {
                // Another thread is running the stage. It checks `ready` again after clearing `busy`, so our message
                // won't be missed.
                return ran;
            }
            if self.ready.swap(false, Ordering::SeqCst) {
                let mut body = lock(&self.body);
                let body = &mut *body;
                std::mem::swap(&mut *lock(&self.queue), &mut body.batch);
                if let Some(stage) = &mut body.stage {
                    handle(stage, &mut body.batch);
                    ran = true;
                }
                body.batch.clear();
            }
            let was_busy = self.busy.swap(false, Ordering::SeqCst);
            assert!(was_busy, "a stage runs on one thread at a time");
        }
        ran
    }

    /// Drops the stage and closes its files. Later messages are discarded.
    pub fn remove(&self) {
        lock(&self.body).stage = None;
    }

    /// Whether more work has arrived while the calling thread was running the stage.
    pub fn has_more(&self) -> bool {
        self.ready.load(Ordering::SeqCst)
    }

    /// Calls `reach` with the stage, so that tests can inspect its state.
    #[cfg(test)]
    fn with<R>(&self, reach: impl FnOnce(&mut S) -> R) -> R {
        reach(lock(&self.body).stage.as_mut().unwrap())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn no_message_is_left_behind_when_threads_race() {
        const THREADS: u64 = 4;
        const EACH: u64 = 2000;
        let stage = Arc::new(Stage::empty());
        stage.install(0u64);
        let threads: Vec<_> = (0..THREADS)
            .map(|_| {
                let stage = stage.clone();
                std::thread::spawn(move || {
                    for _ in 0..EACH {
                        stage.push(1, true);
                        stage.run_ready(|sum, batch| *sum += batch.drain(..).sum::<u64>());
                    }
                })
            })
            .collect();
        for thread in threads {
            thread.join().unwrap();
        }
        assert_eq!(stage.with(|sum| *sum), THREADS * EACH);
        assert!(!stage.is_runnable());
    }

    #[test]
    fn a_message_that_is_not_urgent_waits_for_one_that_is() {
        let stage = Stage::empty();
        stage.push(0, true);
        assert!(!stage.is_runnable(), "the stage is not installed");
        stage.install(Vec::new());
        let run = |stage: &Stage<Vec<u8>, u8>| stage.run_ready(|seen, batch| seen.append(batch));
        assert!(run(&stage));
        stage.push(1, false);
        assert!(!stage.is_runnable() && !run(&stage));
        stage.push(2, true);
        assert!(run(&stage));
        stage.push(3, false);
        stage.make_ready_if_queued();
        assert!(run(&stage));
        stage.make_ready_if_queued();
        assert!(!run(&stage));
        assert_eq!(stage.with(|seen| seen.clone()), [0, 1, 2, 3]);
        stage.remove();
        stage.push(4, true);
        assert!(!run(&stage) && !stage.is_runnable());
    }
}
