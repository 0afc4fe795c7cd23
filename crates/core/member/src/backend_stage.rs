//! The backend stage, which writes each batch of applied changes to the data file in one transaction with one sync. It
//! is a separate stage so that the apply stage never has to wait for that sync.

use std::sync::Arc;

use types::LogIndex;

use crate::error::invariant;
use crate::measure::{Measure, Work};
use crate::message::{ToApply, ToBackend};
use crate::router::Router;
use crate::shared::Shared;
use crate::side_files::journal_marker::{Marker, Record};

/// The backend stage.
pub struct BackendStage {
    pub(crate) shared: Arc<Shared>,
    /// The consistent index of the last commit.
    pub(crate) last_index: LogIndex,
    /// Where the member of a journal records its position.
    pub(crate) marker: Option<Marker>,
}

impl BackendStage {
    /// Drains `inputs`, commits each batch and reports the result to the apply stage. This blocks on disk I/O.
    pub fn handle(&mut self, inputs: &mut Vec<ToBackend>, router: &dyn Router) {
        for input in inputs.drain(..) {
            let ToBackend::Commit(job) = input else {
                self.record_position(router);
                continue;
            };
            let index = job.index();
            invariant!(
                index >= self.last_index,
                "the consistent index must never go back, but a commit at {index} follows one at {}",
                self.last_index
            );
            // A data file that is ahead of the WAL would keep the member from starting after a crash.
            invariant!(
                index <= self.shared.durable(),
                "the WAL must be durable up to entry {index} before that entry is committed to the data file"
            );
            self.last_index = index;
            router.measure(Measure::Begins(Work::Commit));
            self.record_position(router);
            let done = job.run();
            // Mark the commit as ended here, because a busy apply stage may not see the report for a long time.
            self.shared.inflight_commit.ended();
            router.measure(Measure::Ends(Work::Commit));
            router.to_apply(ToApply::FileCommitted(done));
        }
    }

    /// Records a position that is at or after the commit that follows. Without that, the next start can't use the data
    /// file and loads a snapshot, so a failure here costs time but no data.
    fn record_position(&self, router: &dyn Router) {
        let (Some(marker), Some(journal)) = (&self.marker, &self.shared.journal) else {
            return;
        };
        let status = journal.status();
        let (cluster_id, position) = status
            .evidence
            .unwrap_or((self.shared.cluster_id, status.position));
        let record = Record {
            cluster_id,
            member: self.shared.member_id,
            position,
        };
        self.shared.chores.report(
            "record the position in the journal",
            &marker.write(&record),
            router,
        );
    }
}
