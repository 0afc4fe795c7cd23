//! A replacement for the standard library that uses shuttle's threads, locks and atomics.

pub use std::*;

pub mod sync {
    pub use shuttle::sync::{
        Condvar, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard, atomic, mpsc,
    };
    pub use std::sync::*;

    /// A `OnceLock` that lets the scheduler switch threads before each access.
    #[derive(Clone, Debug)]
    pub struct OnceLock<T>(std::sync::OnceLock<T>);

    impl<T> OnceLock<T> {
        pub fn new() -> Self {
            OnceLock(Default::default())
        }

        pub fn get(&self) -> Option<&T> {
            (**self).get()
        }
    }

    impl<T> std::ops::Deref for OnceLock<T> {
        type Target = std::sync::OnceLock<T>;

        fn deref(&self) -> &Self::Target {
            shuttle::thread::sleep(std::time::Duration::ZERO);
            &self.0
        }
    }
}

pub mod thread {
    use std::io;

    pub use shuttle::thread::*;

    /// Wraps shuttle's thread builder, which lacks `spawn_scoped`.
    pub struct Builder(shuttle::thread::Builder);

    impl Builder {
        pub fn new() -> Builder {
            Builder(shuttle::thread::Builder::new())
        }

        pub fn name(self, name: String) -> Builder {
            Builder(self.0.name(name))
        }

        pub fn stack_size(self, bytes: usize) -> Builder {
            Builder(self.0.stack_size(bytes))
        }

        pub fn spawn(self, work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
            self.0.spawn(work)
        }

        pub fn spawn_scoped<'scope, T: Send + 'scope>(
            self,
            scope: &'scope Scope<'scope, '_>,
            work: impl FnOnce() -> T + Send + 'scope,
        ) -> io::Result<ScopedJoinHandle<'scope, T>> {
            Ok(scope.spawn(work))
        }
    }
}

pub mod time {
    pub use std::time::*;

    /// A frozen clock, so that a seed produces the same schedules regardless of the machine's speed.
    #[derive(Clone, Copy, Debug)]
    pub struct Instant;

    impl Instant {
        pub fn now() -> Instant {
            Instant
        }

        pub fn elapsed(&self) -> Duration {
            Duration::ZERO
        }
    }
}
