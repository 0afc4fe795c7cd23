//! The interface between a member and the driver that runs it. Stages never call each other or start threads. They hand
//! messages and jobs to a [`Router`], which lets the server use real threads and the simulator control every step.

use std::time::Duration;

use gocompat::log::Log;
use journal_protocol::{Engine, Request};

use crate::error::Fatal;
use crate::measure::Measure;
use crate::message::{FrontendEvent, ToApply, ToBackend, ToFront, ToPeer, ToRaft, ToWal};
use crate::shared::Shared;

/// Delivers the stages' messages to their queues. The server implements it with threads, and the simulator by running
/// the stages in turn.
///
/// Methods must not block, and must not run a stage before the caller's `handle` has returned.
pub trait Router: Log {
    /// To the raft stage.
    fn to_raft(&self, message: ToRaft);
    /// To the WAL stage.
    fn to_wal(&self, message: ToWal);
    /// To the apply stage.
    fn to_apply(&self, message: ToApply);
    /// To the backend stage.
    fn to_backend(&self, message: ToBackend);
    /// Sends a message to the front thread with index `front`, counting from 0.
    fn to_front(&self, front: usize, message: ToFront);
    /// Sends a message to another member. If the queue is full, the message is dropped, and the drop must be reported
    /// as described for [`ToPeer`].
    fn to_peer(&self, message: ToPeer);
    /// To the engine of the journal. Only a member from [`crate::journal::open`] calls this.
    fn to_journal(&self, _message: ToJournal) {}
    /// To the thread pool.
    fn job(&self, job: Job);
    /// Reports that the member has failed and stopped acknowledging requests. The driver must exit with a non-zero
    /// code.
    fn fatal(&self, fatal: Fatal);
    /// Reports that the data file has a damaged page.
    fn damaged(&self) {}
    /// Reports whether the copy in [`ToApply::Repair`] has replaced the data file, and otherwise why not.
    fn repair_ended(&self, _result: Result<(), String>) {}
    /// Reports that the member has been removed from its cluster. It refuses requests from now on, so the driver should
    /// send its clients elsewhere. A leader may need another election timeout or two until it has [stopped](Router::stopped).
    fn removed(&self) {}
    /// Reports that a graceful shutdown is complete and everything is on disk.
    fn stopped(&self);
    /// Reports that a stage has begun or finished a piece of work. The driver timestamps the report for the metrics.
    fn measure(&self, _measure: Measure<'_>) {}
}

/// Stops the member after a fatal error. From now on it acknowledges no requests, and the process must exit.
pub(crate) fn fail(shared: &Shared, router: &dyn Router, fatal: Fatal) {
    shared.raft_status.set_stopped();
    for front in 0..shared.fronts {
        router.to_front(front, ToFront::Events(vec![FrontendEvent::Stopped]));
    }
    router.fatal(fatal);
}

/// Work for the engine of a journal.
pub enum ToJournal {
    /// A request for the main connection, and its timeout. The driver must answer with exactly one
    /// [`crate::FromJournal::Response`].
    Request(Box<Request>, Duration),
    /// A snapshot to store or to load, on another connection.
    Transfer(Box<Transfer>),
}

type Step = Box<dyn FnMut(&mut dyn Engine, &dyn Router) -> bool + Send>;

/// The transfer of a snapshot to or from a journal. It reports its result to the journal stage by itself.
pub struct Transfer {
    /// Whether the member can't go on without it. Otherwise, the driver should leave the database time for other work
    /// between the steps.
    pub is_urgent: bool,
    step: Step,
}

impl Transfer {
    pub(crate) fn new(
        is_urgent: bool,
        step: impl FnMut(&mut dyn Engine, &dyn Router) -> bool + Send + 'static,
    ) -> Transfer {
        let step = Box::new(step);
        Transfer { is_urgent, step }
    }

    /// Makes at most one call of the engine, and may wait for the disk. Returns whether there are more steps.
    pub fn step(&mut self, engine: &mut dyn Engine, router: &dyn Router) -> bool {
        (self.step)(engine, router)
    }
}

/// The kind of a job. A driver may limit the threads of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum JobKind {
    /// A read that needs pages from the disk. A client waits for it.
    Read,
    /// A read of many keys or bytes, or of one piece of a streamed response. This is a separate kind so that it doesn't
    /// delay small reads.
    LargeRead,
    /// A batch of a compaction.
    Compact,
    /// A hash of the store.
    Hash,
    /// A password hash or a signature, which needs tens of milliseconds of CPU time.
    Password,
    /// Reading the next part of a snapshot that is being streamed to a client.
    SnapshotStream,
    /// One step of a defragmentation.
    Defragment,
    /// One step of a pass that scrubs the WAL or the data file, or adds checksums to the latter.
    Scrub,
    /// Writing, verifying or removing an index checkpoint.
    Checkpoint,
    /// Opening the data file of a received snapshot.
    Install,
    /// Bringing the copy for a repair up to date, which needs a stack of [`state_machine::APPLY_STACK_BYTES`].
    Repair,
    /// Making that copy the data file, which amounts to a commit.
    Exchange,
    /// A read of old WAL entries that a lagging follower is waiting for.
    CatchUpRead,
    /// The preallocation of a WAL segment.
    Spare,
    /// The removal of files that are no longer needed.
    Purge,
}

type Work = Box<dyn FnOnce(&dyn Router) + Send>;

/// Work that may wait for the disk or take long. It runs on the thread pool.
pub struct Job {
    /// The kind of work.
    pub kind: JobKind,
    work: Work,
}

impl Job {
    /// A job that sends its result through the router.
    pub fn new(kind: JobKind, work: impl FnOnce(&dyn Router) + Send + 'static) -> Job {
        Job {
            kind,
            work: Box::new(work),
        }
    }

    /// Does the work.
    pub fn run(self, router: &dyn Router) {
        (self.work)(router);
    }
}
