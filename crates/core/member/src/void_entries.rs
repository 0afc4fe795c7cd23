//! Remembers which applied entries have changed nothing, so that the log archive can leave out their content. Without
//! this, a client that may not write at all could still fill the backup target with the requests that were refused.

use std::collections::VecDeque;
use std::ops::Range;

use state_machine::{Applied, OpKind};
use types::LogIndex;

/// The limit of 4 MiB is only reached while uploads fail. Later entries are then archived in full.
const RUNS_MAX: usize = 1 << 18;

/// Runs of consecutive entries without an effect, in ascending order.
#[derive(Default)]
pub(crate) struct VoidEntries(VecDeque<Range<LogIndex>>);

impl VoidEntries {
    /// Whether an entry that created no revision has left the rest of the state alone as well. An error is not enough
    /// to tell: a lease grant that exceeds the quota is answered with an error, but it is stored and has effects.
    pub(crate) fn is_void(applied: &Applied) -> bool {
        let only_changes_keys = matches!(applied.op, Some(OpKind::Txn | OpKind::DeleteRange));
        applied.effects.is_empty() && (applied.refused.is_some() || only_changes_keys)
    }

    pub(crate) fn push(&mut self, index: LogIndex) {
        let has_room = self.0.len() < RUNS_MAX;
        match self.0.back_mut() {
            Some(run) if run.end == index => run.end += 1,
            _ if has_room => self.0.push_back(index..index + 1),
            _ => {}
        }
    }

    pub(crate) fn forget_before(&mut self, index: LogIndex) {
        self.0.drain(..self.0.partition_point(|run| run.end <= index));
    }

    pub(crate) fn runs(&self) -> Vec<Range<LogIndex>> {
        self.0.iter().cloned().collect()
    }
}
