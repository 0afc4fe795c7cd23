//! Reads committed entries from a WAL while the member is still writing to it.
//!
//! The WAL is append-only, so it also contains entries that a later leader has replaced. To avoid returning those, a
//! read makes two passes: the first works out which term each index has in the committed raft log, and the second
//! returns the entries with matching terms. The reader takes no lock, so it never delays the writer.

use std::path::PathBuf;
use std::sync::Arc;

use disk::Disk;
use types::{LogIndex, Term};

use crate::scan::{Position, Records};
use crate::{Entry, Error, Record};

/// A reader of committed entries.
pub struct CommittedReader {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The index and position of the previous read's first entry. Resuming there avoids rescanning the segment.
    bookmark: Option<(LogIndex, Position)>,
}

/// Maps indexes to terms. It holds one pair for each term, in ascending order: the index of the term's first entry, and
/// the term.
type Terms = Vec<(LogIndex, Term)>;

impl CommittedReader {
    /// Creates a reader for the WAL in `dir`. No file is opened until the first read.
    pub fn new(disk: Arc<dyn Disk>, dir: PathBuf) -> CommittedReader {
        CommittedReader {
            disk,
            dir,
            bookmark: None,
        }
    }

    /// Returns the entries from index `first` up to and including `last`, which is given as an index and a term.
    ///
    /// The caller must know that `last` is committed and synced, which implies that the entries before it are committed
    /// too (Raft paper, 5.3). Returns `None` if any of the entries is not in the WAL, because it was purged or because
    /// the member received a snapshot instead.
    pub fn read(
        &mut self,
        first: LogIndex,
        last: (LogIndex, Term),
    ) -> Result<Option<impl Iterator<Item = Result<Entry, Error>> + use<>>, Error> {
        let (disk, dir) = (&*self.disk, self.dir.clone());
        let bookmark = self.bookmark.take().filter(|(index, _)| *index <= first);
        let resumed = bookmark.and_then(|(_, at)| Records::open_at(disk, &dir, &at).ok());
        let records = match resumed.map_or_else(|| Records::open_from(disk, &dir, first), Ok) {
            Err(Error::NoSegment { .. }) => return Ok(None),
            records => records?,
        };
        let Some((start, terms)) = find_terms(records, first, last)? else {
            return Ok(None);
        };
        let mut records = Records::open_at(disk, &dir, &start)?;
        self.bookmark = Some((first, start));
        Ok(Some(first.through(last.0).map(move |index| {
            while let Some(located) = records.next()? {
                if let Record::Entry(entry) = located.record()?
                    && entry.index == index
                    && Some(entry.term) == term_of(&terms, index)
                {
                    return Ok(entry);
                }
            }
            Err(Error::NoSegment {
                dir: dir.clone(),
                index,
            })
        })))
    }
}

/// Scans the records up to the entry `last`, allowing for entries that a later leader replaced. Returns where the entry
/// `first` is stored in the WAL, and which term each index had in the raft log at the time that `last` was written.
fn find_terms(
    mut records: Records,
    first: LogIndex,
    last: (LogIndex, Term),
) -> Result<Option<(Position, Terms)>, Error> {
    let (mut start, mut terms, mut end, mut received) = (None, Terms::new(), LogIndex::ZERO, None);
    loop {
        let crc = records.crc();
        let Some(located) = records.next()? else {
            return Ok(None);
        };
        match located.record()? {
            // If a snapshot record doesn't match the term in our log, a leader must have sent us that snapshot. The
            // entries written before such a record may never have been committed, so we can't return them.
            Record::Snapshot(at) if at.index >= first && term_of(&terms, at.index) != Some(at.term) => {
                received = Some(at.index);
            }
            Record::Entry(entry) => {
                let follows_snapshot = received.take().is_some_and(|index| entry.index > index);
                if entry.index == first {
                    start = Some(Position {
                        path: located.path,
                        offset: located.offset,
                        crc,
                    });
                } else if entry.index < first || entry.index > end.saturating_add(1) || follows_snapshot {
                    start = None;
                }
                terms.truncate(terms.partition_point(|(index, _)| *index < entry.index));
                if terms.last().is_none_or(|(_, term)| *term != entry.term) {
                    terms.push((entry.index, entry.term));
                }
                end = entry.index;
                if (entry.index, entry.term) == last {
                    return Ok(start.map(|start| (start, terms)));
                }
            }
            _ => {}
        }
    }
}

fn term_of(terms: &Terms, index: LogIndex) -> Option<Term> {
    let runs = terms.partition_point(|(first, _)| *first <= index);
    Some(terms[runs.checked_sub(1)?].1)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::{EntryKind, SnapshotRecord, Wal};

    #[test]
    fn replaced_entries_and_those_before_a_received_snapshot_are_never_read() {
        for seed in 0..100 {
            let mut random = fastrand::Rng::with_seed(seed);
            let (disk, dir) = (disk::mem::MemDisk::new().shared(), PathBuf::from("/wal"));
            let mut wal = Wal::create(&disk, &dir, b"").unwrap();
            let mut reader = CommittedReader::new(disk, dir);
            // `log` models the raft log: `log[index]` is the term of that entry.
            let (mut log, mut term, mut commit, mut received) = (vec![Term(0)], Term(1), 0, 0);
            for _ in 0..60 {
                let step = random.u8(..16);
                if step < 4 {
                    term += 1;
                    log.truncate(random.usize(commit..log.len()) + 1);
                }
                if step == 0 {
                    log.resize(log.len() + random.usize(1..3), term);
                    (commit, received) = (log.len() - 1, log.len() - 1);
                }
                if step == 0 || step == 4 {
                    let record = SnapshotRecord {
                        index: LogIndex(commit as u64),
                        term: log[commit],
                        conf_state: Some(Default::default()),
                    };
                    wal.save_snapshot_record(&record).unwrap();
                }
                if step == 5 {
                    wal.cut().unwrap();
                }
                for _ in 0..random.u8(1..4) {
                    let entry = Entry {
                        kind: EntryKind::Normal,
                        term,
                        index: LogIndex(log.len() as u64),
                        data: "x".into(),
                    };
                    wal.save(None, &[entry]).unwrap();
                    log.push(term);
                }
                commit = random.usize(commit.max(1)..log.len());
                let first = random.usize(commit.saturating_sub(8).max(1)..=commit);
                let read = reader
                    .read(LogIndex(first as u64), (LogIndex(commit as u64), log[commit]))
                    .unwrap();
                let terms: Option<Vec<Term>> = read.map(|all| all.map(|entry| entry.unwrap().term).collect());
                assert_eq!(
                    terms.as_deref(),
                    (first > received).then(|| &log[first..=commit]),
                    "seed {seed}"
                );
            }
        }
    }
}
