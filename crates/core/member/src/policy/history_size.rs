//! Keeps track of how much space the history takes, and so of what a compaction at any revision would free.

use std::collections::VecDeque;

use types::Revision;

/// How many samples we take while the history grows by the size of the quota.
const SAMPLES_PER_QUOTA: u64 = 1000;

/// The size of a store's history, by revision.
#[derive(Debug)]
pub(crate) struct HistorySize {
    /// In ascending order. The first stands for the last compaction.
    samples: VecDeque<Sample>,
    newest: Sample,
}

/// The state of the store at one revision.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) revision: Revision,
    /// The bytes that have been overwritten or deleted so far. Only differences between samples have a meaning.
    pub(crate) obsolete: i64,
}

impl HistorySize {
    /// Begins with `bytes` of history, of which we don't know how it is spread over the revisions.
    pub(crate) fn new(now: Sample, bytes: u64) -> HistorySize {
        let start = Sample {
            revision: Revision::ZERO,
            obsolete: now.obsolete - bytes as i64,
        };
        HistorySize {
            samples: [start, now].into(),
            newest: now,
        }
    }

    pub(crate) fn record(&mut self, now: Sample, quota_bytes: u64) {
        let step = (quota_bytes / SAMPLES_PER_QUOTA) as i64;
        if self
            .samples
            .back()
            .is_none_or(|last| now.obsolete - last.obsolete > step)
        {
            self.samples.push_back(now);
        }
        self.newest = now;
    }

    /// Forgets what a finished compaction at `revision` has removed.
    pub(crate) fn compacted(&mut self, revision: Revision) {
        while self.samples.get(1).is_some_and(|next| next.revision <= revision) {
            self.samples.pop_front();
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.freed_at(&self.newest)
    }

    /// The oldest revision at which a compaction would free half of the history. `None` if there is next to none.
    pub(crate) fn middle(&self) -> Option<Revision> {
        let mut later = self.samples.iter().skip(1);
        let middle = later.find(|sample| 2 * self.freed_at(sample) >= self.bytes())?;
        Some(middle.revision)
    }

    fn freed_at(&self, sample: &Sample) -> u64 {
        (sample.obsolete - self.samples[0].obsolete).max(0) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_middle_of_the_history_goes_by_bytes() {
        let sample = |revision, obsolete| Sample {
            revision: Revision(revision),
            obsolete,
        };
        let mut history = HistorySize::new(sample(10, 0), 100);
        for (revision, obsolete) in [(20, 100), (21, 900), (90, 1000), (99, 1001)] {
            history.record(sample(revision, obsolete), 10_000);
        }
        // Each row has a compaction, the bytes that remain, and the next compaction.
        for (compacted, bytes, middle) in [(5, 1101, Some(21)), (21, 101, Some(90)), (90, 1, None)] {
            history.compacted(Revision(compacted));
            assert_eq!((history.bytes(), history.middle()), (bytes, middle.map(Revision)));
        }
    }
}
