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
    /// Starts `work` unless it is already running. Either way, a caller that subscribed to `results` beforehand will
    /// receive a new value, unless the thread can't be spawned.
    pub fn start<T: Send + Sync + 'static>(
        &self,
        name: &str,
        results: &watch::Sender<T>,
        work: impl FnOnce() -> T + Send + 'static,
    ) {
        if self.0.swap(true, Ordering::AcqRel) {
            return;
        }
        let (is_running, results) = (self.0.clone(), results.clone());
        let started = thread::Builder::new().name(name.to_owned()).spawn(move || {
            let result = work();
            // Clear the flag before publishing, so that a request that still saw the flag set always receives the
            // result.
            is_running.store(false, Ordering::Release);
            results.send_replace(result);
        });
        if started.is_err() {
            self.0.store(false, Ordering::Release);
        }
    }
}
