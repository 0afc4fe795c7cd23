//! The timer thread, which sends ticks to raft and wakes the WAL and apply stages at their deadlines. The only stage
//! that it runs itself is raft, which never blocks, so a slow disk can't delay the ticks.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use api::clock::Instant;
use member::ToRaft;

use super::Driver;
use crate::clock::nanos;

/// The time at which a stage must next run, even if no message arrives for it.
pub(super) struct Alarm(AtomicU64);

impl Alarm {
    pub(super) fn off() -> Alarm {
        Alarm(AtomicU64::new(u64::MAX))
    }

    pub(super) fn due() -> Alarm {
        Alarm(AtomicU64::new(0))
    }

    /// Sets or clears the alarm, and returns its time in nanoseconds.
    pub(super) fn set(&self, at: Option<Instant>) -> u64 {
        let at = at.map_or(u64::MAX, nanos);
        self.0.store(at, Ordering::SeqCst);
        at
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }

    /// Whether the time has come. If so, this clears the alarm.
    fn is_due(&self, now: Instant) -> bool {
        let due = self.get() <= nanos(now);
        if due {
            self.0.store(u64::MAX, Ordering::SeqCst);
        }
        due
    }
}

impl Driver {
    /// Wakes the timer thread if it plans to sleep past `at`, so that it recomputes its wake-up time.
    pub(super) fn wake_timer_before(&self, at: u64) {
        if at < self.timer_wake.load(Ordering::SeqCst)
            && let Some(timer) = self.timer.get()
        {
            timer.unpark();
        }
    }
}

/// Starts the timer thread.
pub(super) fn start(driver: Arc<Driver>) -> std::io::Result<()> {
    let timer = driver.clone();
    let thread = thread::Builder::new()
        .name("timer".into())
        .spawn(move || run(&driver))?;
    let _ = timer.timer.set(thread.thread().clone());
    Ok(())
}

fn run(driver: &Driver) {
    let clock = driver.options.clock;
    let tick = driver.options.tick;
    let mut next_tick = clock.now() + tick;
    while !driver.closed.load(Ordering::SeqCst) {
        let now = clock.now();
        if now >= next_tick {
            driver.raft.push(ToRaft::Tick, true);
            // Flush WAL writes that weren't urgent, so that they wait for one tick at most.
            driver.wal.make_ready_if_queued();
            // The same goes for views that nobody was waiting for, which keep old pages of the data file in use.
            driver.fronts.iter().for_each(|mailbox| mailbox.flush());
            // If the process was paused, skip the missed ticks, because a burst of them could start an election.
            next_tick = (next_tick + tick).max(now);
        }
        if driver.apply_wake.is_due(now) {
            driver.apply.make_ready();
        }
        if driver.wal_wake.is_due(now) {
            driver.wal.make_ready();
        }
        driver.run_stages();
        let planned = nanos(next_tick);
        // Publish our wake-up time before reading the alarms, so that we can't miss an alarm that is set concurrently.
        // A stage that sets an alarm compares it with `timer_wake`, and unparks us if the alarm is earlier. This works
        // whether the stage sees `planned` or `until`, because we never sleep past either.
        driver.timer_wake.store(planned, Ordering::SeqCst);
        let until = planned.min(driver.apply_wake.get()).min(driver.wal_wake.get());
        driver.timer_wake.store(until, Ordering::SeqCst);
        let now = nanos(clock.now());
        if until > now {
            thread::park_timeout(Duration::from_nanos(until - now));
        }
    }
}
