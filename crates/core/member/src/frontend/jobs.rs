//! Jobs are how a front thread hands slow work to a pool thread: large reads, reads that need the disk, hashes,
//! snapshot chunks, password checks and history scans for watchers. Each job is kept short, and long work is split into
//! many jobs.

use super::{Frontend, Token};
use crate::router::JobKind;

/// A job for a pool thread.
pub struct FrontendJob {
    kind: JobKind,
    /// The call that this job reads keys for, if any.
    pub reads_for: Option<Token>,
    work: Box<dyn FnOnce() -> FrontendJobDone + Send>,
}

/// The result of a job, as a closure that passes it to the frontend.
pub struct FrontendJobDone(pub(super) Box<dyn FnOnce(&mut Frontend) + Send>);

impl FrontendJob {
    /// Creates a job that runs `work` on a pool thread. `work` returns a closure, which is then run on the front
    /// thread.
    pub(super) fn new<D>(kind: JobKind, work: impl FnOnce() -> D + Send + 'static) -> FrontendJob
    where
        D: FnOnce(&mut Frontend) + Send + 'static,
    {
        FrontendJob {
            kind,
            reads_for: None,
            work: Box::new(|| FrontendJobDone(Box::new(work()))),
        }
    }

    /// The kind of work.
    pub fn kind(&self) -> JobKind {
        self.kind
    }

    /// Does the work. May wait for the disk.
    pub fn run(self) -> FrontendJobDone {
        (self.work)()
    }
}

impl std::fmt::Debug for FrontendJob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("FrontendJob").field(&self.kind).finish()
    }
}
