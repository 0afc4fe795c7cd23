//! A non-blocking counting semaphore built on an atomic counter.

use std::sync::atomic::{AtomicUsize, Ordering};

/// One of a limited number of permits. Dropping it releases the permit.
pub(crate) struct Permit<'a>(&'a AtomicUsize);

impl<'a> Permit<'a> {
    /// Takes a permit, unless `max` are taken already.
    pub(crate) fn take(taken: &'a AtomicUsize, max: usize) -> Option<Permit<'a>> {
        if taken.fetch_add(1, Ordering::SeqCst) < max {
            return Some(Permit(taken));
        }
        taken.fetch_sub(1, Ordering::SeqCst);
        None
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}
