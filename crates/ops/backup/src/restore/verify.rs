//! Checks log files by a replay. A quorum has confirmed the hash of each verified backup, so a replay that arrives at
//! that hash has the keys of the cluster.

use types::Revision;

use super::Restorer;
use super::replay::Goal;
use crate::error::Error;
use crate::inventory::Span;
use crate::point::Point;

impl Restorer<'_> {
    /// Replays a span to its end: from its first backup if `is_whole`, and otherwise from the one before its last.
    /// Returns the first state, and the number of backups whose hash the replay has reproduced.
    ///
    /// # Errors
    /// After [`Error::NoKey`], the log files are known to match their checksums.
    pub fn verify(&self, span: &Span<'_>, is_whole: bool) -> Result<(Point, usize), Error> {
        let skipped = if is_whole {
            0
        } else {
            span.bases.len().saturating_sub(2)
        };
        let start = span.bases[skipped].0;
        let outcome = self.compare(span, skipped);
        if matches!(outcome, Err(Error::NoKey(_))) {
            for file in span.files.iter().filter(|file| file.to.index > start.index) {
                self.archive.check_log(file)?;
                (self.progress)("checking", file.bytes, 0);
            }
        }
        outcome.map(|compared| (start, compared))
    }

    fn compare(&self, span: &Span<'_>, skipped: usize) -> Result<usize, Error> {
        let ((start, base), end) = (span.bases[skipped], Goal::index(span.to.index));
        let (mut replay, mut compared) = (self.replay(span, start, self.fetch(base)?, end)?, 0);
        for (point, entry) in &span.bases[skipped + 1..] {
            replay.run(Goal::index(point.index), &mut |_, _| {})?;
            let store = replay.replayer.machine().store();
            // The hash of a store without keys depends on the progress of its compaction.
            let Some(manifest) = entry
                .manifest()
                .filter(|manifest| manifest.comparison.verified && store.keys() > 0)
            else {
                continue;
            };
            if store
                .publish()
                .view
                .hash_kv(Revision::ZERO)?
                .finish(mvcc::Wait::Block)?
                .hash
                != manifest.content.hash
            {
                return Err(Error::Replay(format!(
                    "the result at {point} differs from the backup {}",
                    entry.id.short()
                )));
            }
            compared += 1;
        }
        replay.run(end, &mut |_, _| {}).map(|()| compared)
    }
}
