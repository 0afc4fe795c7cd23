//! Runs a job on its own thread, at most once at a time, and shares the result among all requests that are waiting for
//! it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use tokio::sync::watch;

/// A flag that is set while the job is running.
#[derive(Debug, Default)]
pub struct SingleRun(Arc<AtomicBool>);

impl SingleRun {
    /// Starts `work` on a new thread, unless it is already running. In both cases, a caller that has already subscribed
    /// to `results` will receive the result, provided that the thread can be spawned.
    pub fn start<T: Send + Sync + 'static>(
        &self,
        name: &str,
        results: &watch::Sender<T>,
        work: impl FnOnce() -> T + Send + 'static,
    ) {
        if self.0.swap(true, Ordering::AcqRel) {
            return;
        }
        let is_running = self.0.clone();
        let results = results.clone();
        let started = thread::Builder::new().name(name.to_owned()).spawn(move || {
            let result = work();
            // Clear the running flag before publishing the result. In the opposite order, a request could subscribe
            // just too late for this result, see the flag still set, and wait for a result that never comes.
            is_running.store(false, Ordering::Release);
            results.send_replace(result);
        });
        if started.is_err() {
            self.0.store(false, Ordering::Release);
        }
    }
}
