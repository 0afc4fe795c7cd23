//! Reads committed entries from a WAL while the member is still writing to it.
//!
//! The WAL is append-only, so it also contains entries that have been replaced. Their terms don't give them away, because
//! etcd's `--force-new-cluster` replaces entries with others of the same term. A read therefore makes two passes: the
//! first works out which records make up the committed raft log, and the second returns those. The reader takes no lock,
//! so it never delays the writer.

use std::path::PathBuf;
use std::sync::Arc;

use disk::Disk;
use types::{LogIndex, Term};

use crate::scan::{Position, Records};
use crate::{Entry, Error, Record, set_aside};

type Entries = Box<dyn Iterator<Item = Result<Entry, Error>>>;

/// A reader of committed entries.
pub struct CommittedReader {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The index and position of the previous read's first entry. Resuming there avoids rescanning the segment.
    bookmark: Option<(LogIndex, Position)>,
}

/// A stretch of the raft log whose entries have the same term, and were written one after the other.
#[derive(Clone, Copy)]
struct Run {
    first: LogIndex,
    term: Term,
    /// How many entries the scan had passed before this one.
    number: u64,
}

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
    /// the member received a snapshot instead. Segments that were set aside as damaged are read as far as possible.
    pub fn read(&mut self, first: LogIndex, last: (LogIndex, Term)) -> Result<Option<Entries>, Error> {
        let disk = &*self.disk;
        let dir = self.dir.clone();
        let bookmark = self.bookmark.take().filter(|(index, _)| *index <= first);
        let resumed = bookmark.and_then(|(_, at)| Records::open_at(disk, &dir, &at).ok());
        let records = match resumed.map_or_else(|| Records::open_from(disk, &dir, first), Ok) {
            Err(Error::NoSegment { .. }) => {
                let entries = set_aside::read(disk, &dir, first, last)?;
                return Ok(entries.map(|entries| Box::new(entries.into_iter().map(Ok)) as Entries));
            }
            records => records?,
        };
        let Some((start, runs)) = find_runs(records, first, last)? else {
            return Ok(None);
        };
        let mut records = Records::open_at(disk, &dir, &start)?;
        self.bookmark = Some((first, start));
        let mut next = number_of(&runs, first);
        Ok(Some(Box::new(first.through(last.0).map(move |index| {
            while let Some(located) = records.next()? {
                if let Record::Entry(entry) = located.record()? {
                    let is_wanted = next == number_of(&runs, index);
                    next = next.map(|number| number + 1);
                    if is_wanted && entry.index == index {
                        return Ok(entry);
                    }
                }
            }
            Err(Error::NoSegment {
                dir: dir.clone(),
                index,
            })
        }))))
    }
}

/// Scans the records until the entry `last` can't be replaced any more. Returns where the entry `first` is stored in the
/// WAL, and the raft log at the time that `last` was written.
fn find_runs(
    mut records: Records,
    first: LogIndex,
    last: (LogIndex, Term),
) -> Result<Option<(Position, Vec<Run>)>, Error> {
    let mut start = None;
    let mut runs = Vec::<Run>::new();
    let mut end = LogIndex::ZERO;
    let mut received = None;
    let mut number = 0;
    let mut found = None;
    loop {
        let crc = records.crc();
        let next = records.next().and_then(|located| {
            let with_place = located.map(|it| Ok((it.record()?, it.path, it.offset)));
            with_place.transpose()
        });
        let (record, path, offset) = match next {
            Ok(Some(next)) => next,
            Err(error) if found.is_none() => return Err(error),
            // What comes after `last` may be half written.
            Ok(None) | Err(_) => return Ok(found.flatten()),
        };
        match record {
            Record::State(state) if state.commit >= last.0 && found.is_some() => return Ok(found.flatten()),
            // If a snapshot record doesn't match the term in our log, a leader must have sent us that snapshot. The
            // entries written before such a record may never have been committed, so we can't return them.
            Record::Snapshot(at)
                if at.index >= first && run_of(&runs, at.index).is_none_or(|run| run.term != at.term) =>
            {
                received = Some(at.index);
            }
            Record::Entry(entry) => {
                let follows_snapshot = received.take().is_some_and(|index| entry.index > index);
                if entry.index == first {
                    start = Some(Position { path, offset, crc });
                } else if entry.index < first || entry.index > end.saturating_add(1) || follows_snapshot {
                    start = None;
                }
                runs.truncate(runs.partition_point(|run| run.first < entry.index));
                if entry.index != end.saturating_add(1)
                    || runs.last().is_none_or(|run| run.term != entry.term)
                {
                    let first = entry.index;
                    let term = entry.term;
                    runs.push(Run { first, term, number });
                }
                (end, number) = (entry.index, number + 1);
                if (entry.index, entry.term) == last {
                    found = Some(start.clone().map(|start| (start, runs.clone())));
                }
            }
            _ => {}
        }
    }
}

fn run_of(runs: &[Run], index: LogIndex) -> Option<Run> {
    Some(runs[runs.partition_point(|run| run.first <= index).checked_sub(1)?])
}

fn number_of(runs: &[Run], index: LogIndex) -> Option<u64> {
    run_of(runs, index).map(|run| run.number + index.since(run.first))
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
            let disk = disk::mem::MemDisk::new().shared();
            let dir = PathBuf::from("/wal");
            let mut wal = Wal::create(&disk, &dir, b"").unwrap();
            let mut reader = CommittedReader::new(disk, dir);
            // `log` models the raft log: `log[index]` is the term of that entry, and the round in which it was written.
            let mut log = vec![(Term(0), 0)];
            let mut term = Term(1);
            let mut commit = 0;
            let mut received = 0;
            for round in 0..60_u8 {
                let step = random.u8(..16);
                if step < 4 {
                    // Step 3 keeps the term, as etcd's `--force-new-cluster` does.
                    term += u64::from(step != 3);
                    log.truncate(random.usize(commit..log.len()) + 1);
                }
                if step == 0 {
                    log.resize(log.len() + random.usize(1..3), (term, round));
                    (commit, received) = (log.len() - 1, log.len() - 1);
                }
                if step == 0 || step == 4 {
                    let record = SnapshotRecord {
                        index: LogIndex(commit as u64),
                        term: log[commit].0,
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
                        data: vec![round].into(),
                    };
                    wal.save(None, &[entry]).unwrap();
                    log.push((term, round));
                }
                commit = random.usize(commit.max(1)..log.len());
                let first = random.usize(commit.saturating_sub(8).max(1)..=commit);
                let read = reader
                    .read(LogIndex(first as u64), (LogIndex(commit as u64), log[commit].0))
                    .unwrap();
                let found =
                    read.map(|all| Vec::from_iter(all.map(Result::unwrap).map(|it| (it.term, it.data[0]))));
                assert_eq!(
                    found.as_deref(),
                    (first > received).then(|| &log[first..=commit]),
                    "seed {seed}"
                );
                let last = (LogIndex(commit as u64), log[commit].0);
                if round == 59 {
                    let salvaged =
                        set_aside::read(&*reader.disk, &reader.dir, LogIndex(first as u64), last).unwrap();
                    let salvaged =
                        salvaged.map(|all| Vec::from_iter(all.iter().map(|it| (it.term, it.data[0]))));
                    assert_eq!(salvaged, found, "seed {seed}");
                }
            }
        }
    }
}
