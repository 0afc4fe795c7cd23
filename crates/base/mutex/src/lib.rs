//! [`lock`], for code that does not need to handle poisoned mutexes.
//!
//! This is a crate of its own so that `cargo xtask threads` can compile it against its scheduled mutexes.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex even if it is poisoned: a panic ends the process anyway.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
