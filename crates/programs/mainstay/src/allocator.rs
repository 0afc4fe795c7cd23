//! Tunes the system allocator, so that glibc returns unused memory to the kernel. The measurements behind these
//! settings are in docs/decisions/libraries.md.

/// Keeps the server's resident memory close to what it really uses. Must be called before other threads start.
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

    /// The minimum time between two releases of free memory.
    const TICK: Duration = Duration::from_secs(2);
    /// Limits the time spent on releasing memory, which locks each malloc arena in turn. The pause before the next
    /// release is normally the duration of the last release multiplied by this factor.
    const PAUSE_PER_RELEASE: u32 = 500;
    /// The maximum time between two releases of free memory.
    const PAUSE_MAX: Duration = Duration::from_secs(60);

    /// Makes threads share arenas. By default nearly every thread gets its own arena, whose free memory other threads
    /// can't use.
    pub fn limit_arenas() {
        let processors = thread::available_parallelism().map_or(1, usize::from);
        let arenas = i32::try_from(processors / 2).unwrap_or(i32::MAX).max(2);
        // SAFETY: the function takes two integers, and is called before other threads use the allocator. If it refuses
        // the value, nothing changes.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, arenas) };
    }

    /// Starts a thread that periodically returns free pages to the kernel. By itself, glibc only returns free memory at
    /// the end of an arena. A single small allocation there could therefore pin all the memory that was once used for a
    /// compaction or a burst of watch events.
    pub fn release_free_pages_periodically() {
        // Ignore a failure to spawn the thread, since the only consequence is higher memory use.
        let _ = thread::Builder::new().name("allocator".into()).spawn(|| {
            let mut schedule = Schedule::default();
            loop {
                let before = cpu_time();
                thread::sleep(TICK);
                let load = cpu_time().saturating_sub(before);
                if schedule.tick(load) {
                    let started = Instant::now();
                    // SAFETY: the function takes an integer, and locks each arena while it works on it.
                    unsafe { libc::malloc_trim(0) };
                    schedule.released(started.elapsed(), load);
                }
            }
        });
    }

    /// The CPU time that all threads of this process have used.
    fn cpu_time() -> Duration {
        let mut time = libc::timespec::default();
        // SAFETY: the pointer is to a live value of the right type. If the call fails, the value stays zero.
        unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) };
        Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
    }

    /// Decides when to release memory. A *load* is the CPU time that the process has used during one [`TICK`].
    #[derive(Default)]
    struct Schedule {
        pause: Duration,
        load_at_release: Duration,
    }

    impl Schedule {
        /// Returns whether it is time to release free memory. During an overload a release is slow, so the pause that
        /// follows it is long. We end that pause early when the load drops, because that is when there is the most
        /// memory to give back.
        fn tick(&mut self, load: Duration) -> bool {
            self.pause = self.pause.saturating_sub(TICK);
            self.pause.is_zero() || load < self.load_at_release / 4
        }

        fn released(&mut self, took: Duration, load: Duration) {
            self.pause = (took * PAUSE_PER_RELEASE).min(PAUSE_MAX);
            self.load_at_release = load;
        }
    }

    #[test]
    fn a_long_pause_ends_with_the_load_that_caused_it() {
        let ms = Duration::from_millis;
        for (load, ticks) in [(ms(1900), 10), (ms(100), 1)] {
            let mut schedule = Schedule::default();
            schedule.released(ms(40), ms(2000));
            assert_eq!((1..100).find(|_| schedule.tick(load)), Some(ticks), "{load:?}");
        }
    }
}
