//! Decides which thread runs the next stage. A stage with work never waits for another stage that is blocked.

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
            // A failpoint may stop the raft stage, but not the clients or the stage that this thread serves.
            true => self.workers.wake_one(),
            false => _ = self.run_raft_here(),
        }
    }

    /// Wakes one worker for each stage with work, except for the `kept` stages that the caller runs itself.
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
            // The raft stage may queue work for several stages, and this thread may block in the first one.
            if self.run_raft_here() || failpoint::ENABLED {
                self.wake_workers(1);
            }
            // Clients wait for the WAL and then for apply, but never for the backend.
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
        // The raft stage may just have queued the next WAL write. Committed entries must not wait for its sync.
        self.wake_workers(usize::from(!has_more()));
    }
}
