//! Time limits for calls that can't be interrupted, such as those to a network file system.

use std::sync::{Mutex, mpsc};
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use mutex::lock;

/// Runs calls that may never return on threads of their own, and remembers the last one that we have given up on.
#[derive(Default)]
pub struct MayHang(Mutex<Option<JoinHandle<()>>>);

impl MayHang {
    /// Creates one without any call.
    pub const fn new() -> MayHang {
        MayHang(Mutex::new(None))
    }

    /// Returns the result of `call`, or `None` if that takes longer than `limit`. While an earlier call still hangs, the
    /// answer is `None` at once, so that threads don't pile up.
    pub fn within<T: Send + 'static>(
        &self,
        limit: Duration,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        if lock(&self.0).as_ref().is_some_and(|thread| !thread.is_finished()) {
            return None;
        }
        let (sender, result) = mpsc::channel();
        let thread = Builder::new().spawn(move || drop(sender.send(call()))).ok()?;
        result
            .recv_timeout(limit)
            .inspect_err(|_| *lock(&self.0) = Some(thread))
            .ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_call_begins_while_another_hangs() {
        let calls = MayHang::new();
        let (release, released) = mpsc::channel::<()>();
        assert_eq!(calls.within(Duration::ZERO, move || released.recv()), None);
        assert_eq!(calls.within(Duration::MAX, || 1), None);
        drop(release);
        while calls.within(Duration::MAX, || 1) != Some(1) {
            std::thread::yield_now();
        }
    }
}
