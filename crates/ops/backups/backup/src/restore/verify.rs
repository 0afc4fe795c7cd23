//! Verifies the log archive by replaying it. A quorum has confirmed each verified backup's hash, so a replay that
//! reproduces that hash has the same keys and values as the cluster had.

use types::Revision;

use super::Restorer;
use super::replay::Goal;
use crate::error::Error;
use crate::inventory::Span;
use crate::point::Point;

impl Restorer<'_> {
    /// Replays a span to its end, starting from its first backup if `is_whole` is set and from its second-to-last
    /// backup otherwise. Returns the starting point and the number of backups whose hash the replay reproduced.
    ///
    /// # Errors
    /// Fails if a file is damaged or the replay diverges. [`Error::NoKey`] is only returned after the log files'
    /// checksums have been verified.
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
        let (start, base) = span.bases[skipped];
        let end = Goal::index(span.to.index);
        let mut replay = self.replay(span, start, self.fetch(base)?, end)?;
        let mut compared = 0;
        for (point, entry) in &span.bases[skipped + 1..] {
            replay.run(Goal::index(point.index), &mut |_, _, _| {})?;
            let store = replay.replayer.machine().store();
            // Skip the comparison for an empty store, whose hash depends on how far its compaction has progressed.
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
        replay.run(end, &mut |_, _, _| {}).map(|()| compared)
    }
}
