//! Settings of the allocator, which is that of the system. docs/decisions/libraries.md has the measurements.

/// Keeps the memory of a server close to the memory that it uses. This must be called before other threads start.
pub fn configure() {
    #[cfg(target_env = "gnu")]
    {
        glibc::limit_arenas();
        glibc::release_free_pages_periodically();
    }
}

#[cfg(target_env = "gnu")]
#[allow(unsafe_code)]
mod glibc {
    use std::thread;
    use std::time::{Duration, Instant};

    /// The least time between two releases.
    const RELEASE_INTERVAL_MIN: Duration = Duration::from_secs(2);
    /// A release locks one arena after the other. The pause after it is at least this many times as long.
    const PAUSE_PER_RELEASE: u32 = 500;
    /// The most time between two releases.
    const RELEASE_INTERVAL_MAX: Duration = Duration::from_secs(60);

    /// Lets threads share arenas. By default, almost each thread has its own, and free memory in one is of no use to
    /// the others.
    pub fn limit_arenas() {
        let processors = thread::available_parallelism().map_or(1, usize::from);
        let arenas = i32::try_from(processors / 2).unwrap_or(i32::MAX).max(2);
        // SAFETY: the function takes two integers, and is called before other threads use the allocator. If it refuses
        // the value, nothing changes.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, arenas) };
    }

    /// Returns free pages to the kernel. By itself, glibc returns only the end of an arena, so one small allocation
    /// keeps all the memory of a past compaction or watch storm.
    pub fn release_free_pages_periodically() {
        // Without the thread, the server only needs more memory.
        let _ = thread::Builder::new().name("allocator".into()).spawn(|| {
            loop {
                let started = Instant::now();
                // SAFETY: the function takes an integer, and locks each arena while it works on it.
                unsafe { libc::malloc_trim(0) };
                let pause = started.elapsed() * PAUSE_PER_RELEASE;
                thread::sleep(pause.clamp(RELEASE_INTERVAL_MIN, RELEASE_INTERVAL_MAX));
            }
        });
    }
}
