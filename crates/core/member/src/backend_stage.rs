//! The backend stage: writes batches to the data file, each in one transaction with one sync. Never looks into them.

use std::sync::Arc;

use crate::inflight_commit::InflightCommit;
use crate::measure::{Measure, Work};
use crate::message::{ToApply, ToBackend};
use crate::router::Router;

/// The backend stage.
#[derive(Debug)]
pub struct BackendStage {
    pub(crate) inflight_commit: Arc<InflightCommit>,
}

impl BackendStage {
    /// Commits each batch, and reports it to the apply stage. `inputs` is drained. Waits for the disk.
    pub fn handle(&mut self, inputs: &mut Vec<ToBackend>, router: &dyn Router) {
        for ToBackend::Commit(job) in inputs.drain(..) {
            router.measure(Measure::Begins(Work::Commit));
            let done = job.run();
            // The apply stage may be busy for a long time before it sees the report.
            self.inflight_commit.ended();
            router.measure(Measure::Ends(Work::Commit));
            router.to_apply(ToApply::FileCommitted(done));
        }
    }
}
