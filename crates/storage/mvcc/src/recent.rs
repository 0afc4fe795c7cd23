//! An in-memory log of the newest revisions. It holds every revision that is not in the data file yet, and keeps some
//! committed revisions as a cache.
//!
//! Revisions are stored in blocks of write-once slots. The writer can fill new slots while readers use earlier slots,
//! because everything that a view needs was written before the view was published. As a result, publishing copies
//! nothing and readers take no locks.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use types::Revision;

use crate::{Rev, RevKey};

/// The maximum number of revisions in a block.
const BLOCK_LEN: usize = 256;

/// We start a new block once the current block holds this many bytes. The newest block is never evicted, so without
/// this limit a few large values could keep a lot of memory in use.
const BLOCK_BYTES_MAX: usize = 2 << 20;
/// The minimum number of blocks that a `Directory` (the list of blocks shared with readers) has room for.
const DIRECTORY_LEN_MIN: usize = 128;

/// A row of the bucket `key`.
#[derive(Clone, Debug)]
pub(crate) struct RecentRevision {
    /// The key of the row.
    pub key: RevKey,
    /// The value of the row.
    pub record: Bytes,
}

#[derive(Debug)]
struct Block {
    first: Rev,
    slots: Box<[OnceLock<RecentRevision>]>,
}

impl Block {
    fn new(first: Rev) -> Arc<Block> {
        Arc::new(Block {
            first,
            slots: (0..BLOCK_LEN).map(|_| OnceLock::new()).collect(),
        })
    }

    /// Returns the first revision in this block that is at or after `rev`.
    fn first_from(&self, rev: Rev) -> Option<&RecentRevision> {
        let at = |position: usize| self.slots.get(position)?.get();
        // Most transactions change a single key, so the distance from the block's first main revision is usually the
        // right position. Try that position before searching.
        let guess = at((rev.main - self.first.main) as usize).filter(|recent| recent.key.rev == rev);
        guess.or_else(|| at(self.count_below(rev)))
    }

    fn count_below(&self, rev: Rev) -> usize {
        self.slots
            .partition_point(|slot| slot.get().is_some_and(|recent| recent.key.rev < rev))
    }
}

#[derive(Debug)]
struct Directory {
    blocks: Box<[OnceLock<Arc<Block>>]>,
}

impl Directory {
    /// Creates a directory that holds `blocks` and has room for at least as many again.
    fn new(blocks: impl ExactSizeIterator<Item = Arc<Block>>) -> Arc<Directory> {
        let len = (blocks.len() * 2).max(DIRECTORY_LEN_MIN);
        let cells: Box<[OnceLock<Arc<Block>>]> = (0..len).map(|_| OnceLock::new()).collect();
        for (cell, block) in cells.iter().zip(blocks) {
            cell.get_or_init(|| block);
        }
        Arc::new(Directory { blocks: cells })
    }
}

/// A reader's handle on the recent revisions. It can also see revisions newer than the reader's view, which the reader
/// must ignore.
#[derive(Clone, Debug)]
pub(crate) struct RecentRevisions {
    directory: Arc<Directory>,
}

impl RecentRevisions {
    /// Returns a handle that contains no revisions.
    pub(crate) fn empty() -> RecentRevisions {
        RecentRevisions {
            directory: Directory::new([].into_iter()),
        }
    }

    /// The oldest revision in memory.
    pub(crate) fn oldest(&self) -> Option<Rev> {
        self.directory.blocks.first()?.get().map(|block| block.first)
    }

    /// The record that was put at exactly this revision.
    pub(crate) fn get(&self, rev: Rev) -> Option<&Bytes> {
        let blocks = &self.directory.blocks;
        let after = blocks.partition_point(|block| block.get().is_some_and(|block| block.first <= rev));
        let found = blocks[after.checked_sub(1)?].get()?.first_from(rev)?;
        (found.key
            == RevKey {
                rev,
                tombstone: false,
            })
        .then_some(&found.record)
    }

    /// The revisions from `from` on, in ascending order.
    pub(crate) fn iter_from(&self, from: Rev) -> impl Iterator<Item = &RecentRevision> {
        let blocks = &self.directory.blocks;
        let after = blocks.partition_point(|block| block.get().is_some_and(|block| block.first <= from));
        let start = after.saturating_sub(1);
        let skipped = blocks[start].get().map_or(0, |block| block.count_below(from));
        blocks[start..]
            .iter()
            .map_while(OnceLock::get)
            .enumerate()
            .flat_map(move |(at, block)| {
                let slots = &block.slots[if at == 0 { skipped } else { 0 }..];
                slots.iter().map_while(OnceLock::get)
            })
    }
}

/// Adds revisions, and drops old ones.
#[derive(Debug)]
pub(crate) struct RecentWriter {
    shared: RecentRevisions,
    /// The lowest revision that may be pushed next.
    next_min: Rev,
    /// The first revision and the size of each block.
    blocks: VecDeque<(Rev, usize)>,
    /// The number of filled slots in the last block.
    filled: usize,
}

impl RecentWriter {
    /// Creates an empty writer. `revision` is the newest main revision that the data file already contains.
    pub(crate) fn new(revision: Revision) -> RecentWriter {
        RecentWriter {
            shared: RecentRevisions::empty(),
            next_min: Rev::new(revision + 1, 0),
            blocks: VecDeque::new(),
            filled: BLOCK_LEN,
        }
    }

    pub(crate) fn reader(&self) -> &RecentRevisions {
        &self.shared
    }

    /// Adds a revision, which must be newer than all others.
    pub(crate) fn push(&mut self, key: RevKey, record: Bytes) {
        let Rev { main, sub } = key.rev;
        let min = self.next_min;
        assert!(
            key.rev >= min,
            "revision {main}.{sub} exists already: the next one is {}.{} or higher",
            min.main,
            min.sub
        );
        self.next_min = Rev::new(main, sub + 1);
        if self.filled == BLOCK_LEN || self.blocks.back().is_some_and(|last| last.1 >= BLOCK_BYTES_MAX) {
            if self.blocks.len() == self.shared.directory.blocks.len() {
                self.shared.directory = Directory::new(self.kept_blocks(0));
            }
            self.shared.directory.blocks[self.blocks.len()].get_or_init(|| Block::new(key.rev));
            self.blocks.push_back((key.rev, 0));
            self.filled = 0;
        }
        let bytes = size_of::<OnceLock<RecentRevision>>() + record.len();
        let last = self.blocks.len() - 1;
        let block = self.shared.directory.blocks[last]
            .get()
            .expect("the last block exists");
        block.slots[self.filled].get_or_init(|| RecentRevision { key, record });
        self.blocks[last].1 += bytes;
        self.filled += 1;
    }

    /// Drops the oldest blocks until at most `bytes_max` bytes remain. Revisions above `committed` are always kept,
    /// even beyond that limit, because they are not in the data file yet.
    pub(crate) fn trim(&mut self, committed: Revision, bytes_max: usize) {
        let mut bytes: usize = self.blocks.iter().map(|block| block.1).sum();
        let mut dropped = 0;
        // Only drop a block if all its revisions are in the data file. We check that by looking at the first revision
        // of the following block, which means that the last block is never dropped.
        while bytes > bytes_max
            && self
                .blocks
                .get(dropped + 1)
                .is_some_and(|next| next.0.main <= committed)
        {
            bytes -= self.blocks[dropped].1;
            dropped += 1;
        }
        if dropped > 0 {
            self.blocks.drain(..dropped);
            self.shared.directory = Directory::new(self.kept_blocks(dropped));
        }
    }

    fn kept_blocks(&self, skip: usize) -> impl ExactSizeIterator<Item = Arc<Block>> {
        let filled = self
            .shared
            .directory
            .blocks
            .iter()
            .map_while(OnceLock::get)
            .count();
        (skip..filled).map(|position| {
            self.shared.directory.blocks[position]
                .get()
                .expect("counted as filled")
                .clone()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(main: i64, sub: i64) -> RevKey {
        RevKey {
            rev: Rev::new(Revision(main), sub),
            tombstone: main % 7 == 0,
        }
    }

    fn filled(mains: std::ops::Range<i64>) -> RecentWriter {
        let mut writer = RecentWriter::new(Revision::ZERO);
        for main in mains {
            for sub in 0..main % 3 + 1 {
                writer.push(key(main, sub), Bytes::from(format!("{main}.{sub}")));
            }
        }
        writer
    }

    #[test]
    fn large_records_are_found_and_do_not_stay_in_memory() {
        let mut writer = RecentWriter::new(Revision::ZERO);
        let record = Bytes::from(vec![0; 1 << 20]);
        for main in 1..=200 {
            writer.push(key(main, 0), record.clone());
        }
        for main in 1..=200 {
            let later = writer.reader().iter_from(Rev::new(Revision(main), 1));
            assert!(later.map(|recent| recent.key.rev.main.0).eq(main + 1..=200));
            assert_eq!(
                writer.reader().get(Rev::new(Revision(main), 0)).is_some(),
                main % 7 != 0
            );
        }
        writer.trim(Revision(200), 0);
        assert_eq!(writer.reader().oldest(), Some(Rev::new(Revision(199), 0)));
    }

    #[test]
    fn all_added_revisions_are_found() {
        let writer = filled(5..100_000);
        let reader = writer.reader();
        assert_eq!(reader.oldest(), Some(Rev::new(Revision(5), 0)));
        for main in (0..100_010).step_by(37).chain([4, 5, 99_998]) {
            for sub in 0..3 {
                let exists = (5..100_000).contains(&main) && sub <= main % 3 && main % 7 != 0;
                let expected = exists.then(|| format!("{main}.{sub}"));
                let found = reader
                    .get(Rev::new(Revision(main), sub))
                    .map(|record| String::from_utf8(record.to_vec()).unwrap());
                assert_eq!(found, expected, "{main}.{sub}");
            }
            let next = reader
                .iter_from(Rev::new(Revision(main), 0))
                .next()
                .map(|recent| recent.key.rev.main);
            assert_eq!(next, (main < 100_000).then_some(Revision(main.max(5))));
        }
        assert_eq!(RecentWriter::new(Revision::ZERO).reader().oldest(), None);
        assert!(
            RecentWriter::new(Revision::ZERO)
                .reader()
                .iter_from(Rev::default())
                .next()
                .is_none()
        );
    }

    #[test]
    fn committed_revisions_above_the_size_limit_are_dropped() {
        let mut writer = filled(1..10_000);
        let before = writer.reader().clone();
        writer.trim(Revision(5_000), usize::MAX);
        assert_eq!(writer.reader().oldest(), Some(Rev::new(Revision(1), 0)));
        writer.trim(Revision(5_000), 0);
        let oldest = writer.reader().oldest().unwrap();
        assert!((4_000..=5_000).contains(&oldest.main.0), "{oldest:?}");
        assert_eq!(
            writer.reader().iter_from(Rev::new(Revision(5_001), 0)).count(),
            before.iter_from(Rev::new(Revision(5_001), 0)).count()
        );
        assert_eq!(before.oldest(), Some(Rev::new(Revision(1), 0)));
        writer.push(key(10_000, 0), Bytes::new());
        assert!(writer.reader().get(Rev::new(Revision(10_000), 0)).is_some());
        writer.trim(Revision::MAX, 0);
        assert!(
            writer.reader().get(Rev::new(Revision(10_000), 0)).is_some(),
            "the last block stays"
        );
    }

    #[test]
    #[should_panic(expected = "revision 7.0 exists already: the next one is 7.2 or higher")]
    fn a_revision_that_does_not_grow_is_a_bug() {
        let mut writer = filled(5..8);
        writer.push(key(7, 0), Bytes::new());
    }

    #[test]
    #[should_panic(expected = "revision 4.0 exists already: the next one is 5.0 or higher")]
    fn a_revision_that_the_data_file_has_is_a_bug() {
        RecentWriter::new(Revision(4)).push(key(4, 0), Bytes::new());
    }
}
