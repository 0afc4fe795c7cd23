//! Decides which thread runs which stage next.
//!
//! Waking a thread adds latency, so a worker that finishes one stage carries on with the next where it can. However, a
//! stage with work must never wait behind a stage that is blocked on the disk. Before a worker enters a stage that may
//! block, it therefore wakes other workers for the remaining stages.

use super::Driver;

impl Driver {
    /// Runs the raft stage on this thread and wakes workers for the other stages. Every thread that is not a worker
    /// must call this after it has queued messages.
    pub fn run_stages(&self) {
        self.run_raft();
        self.wake_workers(0);
    }

    fn run_raft(&self) {
        match failpoint::ENABLED {
            // A failpoint may pause the raft stage, so run it on a worker. Pausing this thread would also stall the
            // clients or the stage that it serves.
            true => self.workers.wake_one(),
            false => _ = self.run_raft_here(),
        }
    }

    /// Wakes one worker for each runnable stage, minus the `kept` stages that the caller will run itself.
    fn wake_workers(&self, kept: usize) {
        let runnable = [
            self.wal.is_runnable(),
            self.apply.is_runnable(),
            self.backend.is_runnable(),
        ];
        let count = runnable.into_iter().filter(|runnable| *runnable).count();
        for _ in kept..count {
            self.workers.wake_one();
        }
    }

    fn has_work(&self) -> bool {
        self.wal.is_runnable()
            || self.apply.is_runnable()
            || self.backend.is_runnable()
            || self.raft.is_runnable()
    }

    pub(super) fn work(&self) {
        loop {
            // The raft stage may queue work for several stages. This thread may block in the first, so wake workers for
            // the rest.
            if self.run_raft_here() || failpoint::ENABLED {
                self.wake_workers(1);
            }
            // The order is by urgency: clients wait for the WAL and then for apply, but never for the backend.
            let ran = self.run_wal() || self.run_apply() || self.run_backend();
            if !ran && !self.workers.park_unless(|| self.has_work()) {
                return;
            }
        }
    }

    /// After a batch, runs the raft stage and wakes workers. If the current stage has more work, this thread
    /// continues with it; otherwise it takes one of the other stages.
    pub(super) fn follow_up(&self, has_more: impl FnOnce() -> bool) {
        self.run_raft();
        // Check `has_more` only now, because the raft stage may just have queued the next WAL write. If so, another
        // worker must apply the committed entries, or they would wait for that write's sync.
        self.wake_workers(usize::from(!has_more()));
    }
}
