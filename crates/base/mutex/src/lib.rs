//! Provides [`lock`], for code that does not need to handle poisoned mutexes.
//!
//! This is a separate crate so that `cargo xtask verify sim/threads` can compile it against shuttle's mutexes, which
//! let tests control how threads interleave.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex and ignores poisoning. There is no need to handle poisoning, because a panic ends the whole process.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
