//! Remembers which applied entries have changed nothing, so that the log archive can leave out their content. Without
//! this, even a client with no write permission could fill the backup target with its refused requests.

use std::collections::VecDeque;
use std::ops::Range;

use state_machine::{Applied, OpKind};
use types::LogIndex;

/// The maximum number of entry ranges that we remember (4 MiB in total). The list only gets this long while uploads to
/// the log archive are failing. Once it is full, further entries are archived with their content.
const RUNS_MAX: usize = 1 << 18;

/// Runs of consecutive entries without an effect, in ascending order.
#[derive(Default)]
pub(crate) struct VoidEntries(VecDeque<Range<LogIndex>>);

impl VoidEntries {
    /// Whether an entry that created no revision also left all other state unchanged. An error reply does not prove
    /// that: a lease grant over the quota returns an error but is still stored.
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
