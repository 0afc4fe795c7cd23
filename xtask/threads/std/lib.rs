//! The standard library with the threads, locks and atomics of shuttle.

pub use shuttle::thread;
pub use std::*;

pub mod sync {
    pub use shuttle::sync::{Condvar, Mutex, MutexGuard, RwLock, atomic, mpsc};
    pub use std::sync::*;
}
