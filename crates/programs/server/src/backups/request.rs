//! The request of the log archive for a backup outside the schedule.

use std::sync::Mutex;

use mutex::lock;

/// The thread of the log archive opens a request. The thread of backups notices it, and either thread closes it.
#[derive(Default)]
pub(super) struct BackupRequest(Mutex<Option<Open>>);

struct Open {
    is_new: bool,
}

impl BackupRequest {
    /// Does nothing while a request is open, because a new request makes the member wait for its turn again.
    pub(super) fn open(&self) {
        lock(&self.0).get_or_insert(Open { is_new: true });
    }

    pub(super) fn is_open(&self) -> bool {
        lock(&self.0).is_some()
    }

    /// Returns `true` once for each request, even if the previous one was still open at the last call.
    pub(super) fn take_new(&self) -> bool {
        lock(&self.0)
            .as_mut()
            .is_some_and(|open| std::mem::take(&mut open.is_new))
    }

    pub(super) fn close(&self) {
        *lock(&self.0) = None;
    }
}
