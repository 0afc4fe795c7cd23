//! Work on a thread of its own, whose result all concurrent requests share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use tokio::sync::watch;

/// Whether the thread runs.
#[derive(Debug, Default)]
pub struct SingleRun(Arc<AtomicBool>);

impl SingleRun {
    /// Starts `work` unless it runs. A caller that has subscribed to `results` before gets a new value, unless the
    /// system refuses a thread.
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
            // In this order, a request that finds the thread running always receives its result.
            is_running.store(false, Ordering::Release);
            results.send_replace(result);
        });
        if started.is_err() {
            self.0.store(false, Ordering::Release);
        }
    }
}
