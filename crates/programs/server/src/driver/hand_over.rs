//! Decides which thread runs which stage next.
//!
//! Waking a thread adds latency, so a worker that finishes one stage carries on with the next where it can. However, a
//! stage with work must never wait behind a stage that is blocked on the disk. Before a worker enters a stage that may
//! block, it therefore wakes other workers for the remaining stages.
//!
//! The WAL, apply and backend stages may block, so only workers run them. The raft stage never blocks, so any thread may.

use super::Driver;

/// Whether the thread that wakes workers can run one of the waiting stages itself.
enum ThisThread {
    Free,
    Busy,
}

impl Driver {
    /// Runs the raft stage on this thread and wakes workers for the other stages. Every thread that is not a worker
    /// must call this after it has queued messages.
    pub fn run_stages(&self) {
        self.run_raft();
        self.wake_workers(ThisThread::Busy);
    }

    fn run_raft(&self) {
        match failpoint::ENABLED {
            // With failpoints enabled, the raft stage may be paused, so we run it on a worker. If it were paused on
            // this thread, it would also stall whatever else this thread serves.
            true => self.workers.wake_one(),
            false => _ = self.run_raft_here(),
        }
    }

    /// Wakes one worker for each runnable stage, except for the stage that this thread will take if it is free.
    fn wake_workers(&self, this_thread: ThisThread) {
        let runnable = [
            self.wal.is_runnable(),
            self.apply.is_runnable(),
            self.backend.is_runnable(),
        ];
        let count = runnable.into_iter().filter(|runnable| *runnable).count();
        let needed = match this_thread {
            ThisThread::Free => count.saturating_sub(1),
            ThisThread::Busy => count,
        };
        for _ in 0..needed {
            self.workers.wake_one();
        }
    }

    fn has_work(&self) -> bool {
        self.wal.is_runnable()
            || self.apply.is_runnable()
            || self.backend.is_runnable()
            || self.raft.is_runnable()
    }

    /// A worker's main loop, which runs stages or sleeps until the member stops.
    pub(super) fn work(&self) {
        loop {
            // The raft stage may have queued work for several stages. This thread takes one of them and may block in
            // it, so wake other workers for the rest.
            if self.run_raft_here() || failpoint::ENABLED {
                self.wake_workers(ThisThread::Free);
            }
            // The order is by urgency: clients wait for the WAL and then for apply, but never for the backend.
            let ran = self.run_wal() || self.run_apply() || self.run_backend();
            if ran {
                continue;
            }
            let is_stopping = !self.workers.park_unless(|| self.has_work());
            if is_stopping {
                return;
            }
        }
    }

    /// Called after a stage has handled a batch. Runs the raft stage, and wakes workers for the stages that this thread
    /// won't run next. If `has_more` returns true, this thread stays with its current stage. Otherwise it is free to
    /// take one of the others.
    pub(super) fn follow_up(&self, has_more: impl FnOnce() -> bool) {
        self.run_raft();
        // Call `has_more` only after the raft stage has run, because raft may just have queued the next WAL write. In
        // that case this thread stays with the WAL, and another worker has to apply the committed entries so that they
        // don't wait for the next sync.
        self.wake_workers(match has_more() {
            true => ThisThread::Busy,
            false => ThisThread::Free,
        });
    }
}
