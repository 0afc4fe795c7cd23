//! Minimal stand-ins for the types that the files under test import, and a helper that runs a scenario's threads.

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::thread::{self, Thread};
use std::time::Duration;

use member::{ToApply, ToBackend, ToRaft, ToWal};

use crate::mailbox::Mailbox;
use crate::stage::Stage;
use crate::timer::Alarm;
use crate::worker_parker::WorkerParker;

pub mod dial {
    pub struct Dialer;
}

pub mod headers {
    pub struct Identity {
        pub id: types::MemberId,
    }
}

pub mod message {
    pub struct CatchUpEntries {
        pub wanted: raft::CatchUpRead,
        pub entries: Vec<raft::Entry>,
    }

    pub enum ToRaft {
        CatchUpEntries(Box<CatchUpEntries>),
    }
}

pub mod router {
    pub use member::JobKind;

    pub trait Router {
        fn to_raft(&self, message: crate::message::ToRaft);
        fn job(&self, job: Job);
    }

    pub struct Job(pub Box<dyn FnOnce(&dyn Router) + Send>);

    impl Job {
        pub fn new(_: JobKind, work: impl FnOnce(&dyn Router) + Send + 'static) -> Job {
            Job(Box::new(work))
        }
    }
}

/// The member as the console sees it.
pub mod source {
    use member::{ClusterInfo, MemberInfo};

    #[derive(Clone, Copy)]
    pub enum PeerState {
        Reported,
        NotReported,
        Unreachable,
    }

    pub struct Shared {
        pub member_id: types::MemberId,
    }

    impl Shared {
        /// A cluster with one other member.
        pub fn cluster_info(&self) -> ClusterInfo {
            ClusterInfo {
                members: vec![MemberInfo::default()],
                ..ClusterInfo::default()
            }
        }
    }

    pub trait Member: Sync {
        fn ask_peer(&self, peer: &MemberInfo, name: &str) -> Result<bytes::Bytes, PeerState>;

        fn shared(&self) -> Shared {
            Shared {
                member_id: types::MemberId(1),
            }
        }

        fn now_ms(&self) -> u64 {
            0
        }
    }
}

pub mod clock {
    use api::clock::Instant;

    /// A frozen clock, so that a timer tick can't hide a lost wake-up.
    #[derive(Clone, Copy)]
    pub struct Clock;

    impl Clock {
        pub fn now(self) -> Instant {
            Instant::from_start(std::time::Duration::from_secs(1))
        }
    }

    pub fn nanos(at: Instant) -> u64 {
        at.since_start().as_nanos() as u64
    }
}

pub struct Options {
    pub clock: clock::Clock,
    pub tick: Duration,
}

/// A stage that handles its messages with a closure, which each scenario supplies.
type AnyStage<M> = Stage<Box<dyn FnMut(&mut Vec<M>, &Driver) + Send>, M>;

/// A cut-down version of the server's driver, with only the parts needed to test the timer and the passing of work
/// between stages.
pub struct Driver {
    pub raft: AnyStage<ToRaft>,
    pub wal: AnyStage<ToWal>,
    pub apply: AnyStage<ToApply>,
    pub backend: AnyStage<ToBackend>,
    pub workers: WorkerParker,
    pub fronts: [Mailbox; 3],
    /// Only set if the stages are those of a real member.
    pub shared: OnceLock<Arc<member::Shared>>,
    pub wal_wake: Alarm,
    pub apply_wake: Alarm,
    pub timer_wake: AtomicU64,
    pub timer: OnceLock<Thread>,
    pub closed: AtomicBool,
    pub options: Options,
}

impl Driver {
    pub fn new() -> Arc<Driver> {
        Arc::new(Driver {
            raft: Stage::empty(),
            wal: Stage::empty(),
            apply: Stage::empty(),
            backend: Stage::empty(),
            workers: WorkerParker::default(),
            fronts: Default::default(),
            shared: OnceLock::new(),
            wal_wake: Alarm::off(),
            apply_wake: Alarm::off(),
            timer_wake: AtomicU64::new(0),
            timer: OnceLock::new(),
            closed: AtomicBool::new(false),
            options: Options {
                clock: clock::Clock,
                tick: Duration::from_secs(1),
            },
        })
    }

    pub fn start_workers(self: &Arc<Driver>) {
        for driver in std::iter::repeat_n(self.clone(), 3) {
            thread::spawn(move || driver.work());
        }
    }

    pub fn run_raft_here(&self) -> bool {
        self.raft.run_ready(|handle, batch| handle(batch, self))
    }

    pub fn run_wal(&self) -> bool {
        self.run(&self.wal)
    }

    pub fn run_apply(&self) -> bool {
        self.run(&self.apply)
    }

    pub fn run_backend(&self) -> bool {
        self.run(&self.backend)
    }

    fn run<M>(&self, stage: &AnyStage<M>) -> bool {
        stage.run_ready(|handle, batch| {
            handle(batch, self);
            self.follow_up(|| stage.has_more());
        })
    }
}

/// Runs `work` on `threads` threads, passing each its thread number, and returns the results.
pub fn in_parallel<T: Send + 'static>(threads: u8, work: impl Fn(u8) -> T + Send + Sync + 'static) -> Vec<T> {
    let work = Arc::new(work);
    let spawn = |number| {
        let work = work.clone();
        thread::spawn(move || work(number))
    };
    let handles: Vec<_> = (0..threads).map(spawn).collect();
    handles.into_iter().map(|handle| handle.join().unwrap()).collect()
}
