//! Minimal forms of the types that the files under test import.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc::Sender;
use std::thread::Thread;
use std::time::Duration;

use crate::stage::Stage;
use crate::timer::Alarm;

pub type ToFront = u8;
pub struct Batch;
pub struct Watchers;

pub enum ToRaft {
    Tick,
}

pub mod frontend {
    pub struct FrontendJobDone;
}

pub mod clock {
    pub type Instant = std::time::Duration;

    /// A clock that stands still, so no tick can make up for a lost wake-up.
    #[derive(Clone, Copy)]
    pub struct Clock;

    impl Clock {
        pub fn now(self) -> Instant {
            Instant::from_secs(1)
        }
    }

    pub fn nanos(at: Instant) -> u64 {
        at.as_nanos() as u64
    }
}

pub struct Options {
    pub clock: clock::Clock,
    pub tick: Duration,
}

/// The fields that the timer thread uses. Its stages only report that they have run.
pub struct Driver {
    pub raft: Stage<(), ToRaft>,
    pub wal: Stage<Sender<()>, ()>,
    pub apply: Stage<Sender<()>, ()>,
    pub wal_wake: Alarm,
    pub apply_wake: Alarm,
    pub timer_wake: AtomicU64,
    pub timer: OnceLock<Thread>,
    pub closed: AtomicBool,
    pub options: Options,
}

impl Driver {
    pub fn new() -> Driver {
        Driver {
            raft: Stage::empty(),
            wal: Stage::empty(),
            apply: Stage::empty(),
            wal_wake: Alarm::off(),
            apply_wake: Alarm::off(),
            timer_wake: AtomicU64::new(0),
            timer: OnceLock::new(),
            closed: AtomicBool::new(false),
            options: Options {
                clock: clock::Clock,
                tick: Duration::from_secs(1),
            },
        }
    }

    pub fn run_stages(&self) {
        for stage in [&self.wal, &self.apply] {
            stage.run_ready(|ran, _| _ = ran.send(()));
        }
    }
}
