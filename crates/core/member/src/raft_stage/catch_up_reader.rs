//! Reads old entries back from the WAL for followers that have fallen behind the in-memory log, which spares them a
//! full snapshot.
//!
//! Reads run as background jobs and cover only entries that were synced before the read was requested. The reader
//! remembers where each follower's last read ended, so that the next read need not scan the segment again.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use disk::Disk;
use mutex::lock;
use raft::CatchUpRead;
use types::{LogIndex, MemberId, Term};
use wal::{Record, Records};

use crate::convert::raft_entry;
use crate::message::{CatchUpEntries, ToRaft};
use crate::router::{Job, JobKind, Router};

/// How many followers have their read position cached. Reads for any others start at the beginning of a segment.
const POSITIONS_MAX: usize = 4;

/// Reads the WAL for followers that catch up.
pub(crate) struct CatchUpReader {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    positions: Arc<Mutex<Positions>>,
}

/// Where each follower's last read ended, which is usually where its next read begins. `None` while a read is running.
type Positions = BTreeMap<MemberId, Option<Position>>;

/// A read position in the WAL. It keeps the following segments open, so they stay readable even if they are purged.
struct Position {
    records: Records,
    term: Term,
    /// The index of the last entry of `term` before this position.
    index: LogIndex,
}

impl CatchUpReader {
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: PathBuf) -> CatchUpReader {
        CatchUpReader {
            disk,
            dir,
            positions: Arc::default(),
        }
    }

    /// Drops the cached read positions of the followers that no longer need them, according to `needs`.
    pub(crate) fn release(&self, needs: impl Fn(MemberId) -> bool, router: &dyn Router) {
        let mut released = Vec::new();
        lock(&self.positions).retain(|id, position| {
            let kept = needs(*id);
            if !kept {
                released.extend(position.take());
            }
            kept
        });
        if !released.is_empty() {
            // Drop the positions in a background job. They may hold the last handle of a deleted segment, and closing
            // that handle frees the file's blocks, which can be slow.
            router.job(Job::new(JobKind::CatchUpRead, move |_: &dyn Router| {
                drop(released)
            }));
        }
    }

    /// Reads entries in a job, and sends them to the raft stage.
    pub(crate) fn fetch(&self, wanted: CatchUpRead, router: &dyn Router) {
        let disk = self.disk.clone();
        let dir = self.dir.clone();
        let positions = self.positions.clone();
        let mut all = lock(&positions);
        if all.len() < POSITIONS_MAX {
            all.entry(wanted.id).or_default();
        }
        drop(all);
        router.job(Job::new(JobKind::CatchUpRead, move |router: &dyn Router| {
            let last = lock(&positions).get_mut(&wanted.id).and_then(Option::take);
            let last = last.filter(|last| last.term == wanted.term && last.index == wanted.previous);
            let mut found = last.and_then(|last| read(last, wanted));
            if found.is_none() {
                // Reopen the WAL. Either no matching position was cached, or the position was opened before the
                // segments that we need existed.
                let first = Records::open_from(&*disk, &dir, wanted.previous).ok();
                found = first.and_then(|records| {
                    let term = wanted.term;
                    let index = wanted.previous;
                    read(Position { records, term, index }, wanted)
                });
            }
            let entries = found.map_or_else(Vec::new, |(next, entries)| {
                // Cache the new position, unless `release` has removed this follower during the read.
                if let Some(position) = lock(&positions).get_mut(&wanted.id) {
                    *position = Some(next);
                }
                entries
            });
            router.to_raft(ToRaft::CatchUpEntries(Box::new(CatchUpEntries {
                wanted,
                entries,
            })));
        }));
    }
}

/// Reads at least one of the wanted entries, and returns the entries with the position that follows them. Returns
/// `None` if the WAL does not have them.
///
/// Only entries of the wanted term are read. This skips entries that were later overwritten, because each index is
/// written only once per term.
fn read(mut position: Position, wanted: CatchUpRead) -> Option<(Position, Vec<raft::Entry>)> {
    let mut entries = Vec::new();
    let mut bytes = 0;
    while position.index < wanted.last && bytes < wanted.bytes_max {
        let Ok(Some(record)) = position.records.next() else {
            break;
        };
        let Ok(Record::Entry(entry)) = record.record() else {
            continue;
        };
        if entry.term != wanted.term || entry.index <= position.index {
            continue;
        }
        if entry.index != position.index + 1 {
            return None;
        }
        position.index = entry.index;
        let entry = raft_entry(entry);
        bytes += entry.encoded_bytes();
        entries.push(entry);
    }
    (!entries.is_empty()).then_some((position, entries))
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::path::{Path, PathBuf};

    use bytes::Bytes;
    use disk::Disk;
    use disk::mem::MemDisk;
    use raft::CatchUpRead;
    use types::{LogIndex, MemberId, Term};
    use wal::{Records, Wal};

    use super::{CatchUpReader, POSITIONS_MAX, Position, read};
    use crate::error::Fatal;
    use crate::message::{ToApply, ToBackend, ToFront, ToPeer, ToRaft, ToWal};
    use crate::router::{Job, Router};

    /// A router that queues jobs until the test runs them, and collects the entries they read.
    #[derive(Default)]
    struct Pool {
        jobs: RefCell<Vec<Job>>,
        found: RefCell<Vec<(u64, Vec<u64>)>>,
    }

    impl Pool {
        fn run(&self) {
            for job in self.jobs.take() {
                job.run(self);
            }
        }
    }

    impl gocompat::log::Log for Pool {
        fn log(&self, _line: gocompat::log::LogLine) {}
    }

    impl Router for Pool {
        fn to_raft(&self, message: ToRaft) {
            if let ToRaft::CatchUpEntries(found) = message {
                let indexes = found.entries.iter().map(|entry| entry.index.0).collect();
                self.found.borrow_mut().push((found.wanted.id.0, indexes));
            }
        }
        fn to_wal(&self, _message: ToWal) {}
        fn to_apply(&self, _message: ToApply) {}
        fn to_backend(&self, _message: ToBackend) {}
        fn to_front(&self, _front: usize, _message: ToFront) {}
        fn to_peer(&self, _message: ToPeer) {}
        fn job(&self, job: Job) {
            self.jobs.borrow_mut().push(job);
        }
        fn fatal(&self, fatal: Fatal) {
            panic!("{fatal:?}");
        }
        fn stopped(&self) {}
    }

    /// Reads the entries after index `previous` for follower `id`, and returns their indexes.
    fn fetch(reader: &CatchUpReader, pool: &Pool, id: u64, previous: u64) -> Vec<u64> {
        let wanted = CatchUpRead {
            id: MemberId(id),
            term: Term(1),
            previous: LogIndex(previous),
            last: LogIndex(10),
            bytes_max: 150,
        };
        reader.fetch(wanted, pool);
        pool.run();
        let (to, found) = pool.found.borrow_mut().pop().unwrap();
        assert_eq!(to, id);
        found
    }

    /// A WAL of ten entries, one or two per segment.
    fn reader() -> (MemDisk, CatchUpReader) {
        let disk = MemDisk::new();
        let dir = PathBuf::from("/wal");
        let mut wal = Wal::create(&disk.shared(), &dir, b"").unwrap();
        wal.set_segment_bytes(300);
        for index in 1..=10 {
            wal.save(None, &entries(1, index..=index)).unwrap();
            wal.cut_if_full().unwrap();
        }
        wal.close().unwrap();
        let reader = CatchUpReader::new(disk.shared(), dir);
        (disk, reader)
    }

    fn remove_all(disk: &MemDisk) {
        for entry in disk.list(Path::new("/wal")).unwrap() {
            disk.remove_file(&Path::new("/wal").join(entry.name)).unwrap();
        }
    }

    #[test]
    fn each_follower_continues_where_its_last_read_ended() {
        let (disk, reader) = reader();
        let pool = Pool::default();
        assert_eq!(fetch(&reader, &pool, 2, 1), [2, 3]);
        assert_eq!(fetch(&reader, &pool, 3, 4), [5, 6]);
        // With the files deleted, only a cached position can still serve a read.
        remove_all(&disk);
        assert_eq!(fetch(&reader, &pool, 2, 3), [4, 5]);
        assert_eq!(fetch(&reader, &pool, 3, 6), [7, 8]);
        assert_eq!(fetch(&reader, &pool, 2, 5), [6, 7]);
        assert!(fetch(&reader, &pool, 4, 5).is_empty());
    }

    #[test]
    fn a_follower_that_has_caught_up_keeps_no_file_open() {
        let (disk, reader) = reader();
        let pool = Pool::default();
        for id in [2, 3] {
            assert_eq!(fetch(&reader, &pool, id, 1), [2, 3]);
        }
        remove_all(&disk);
        reader.release(|id| id == MemberId(3), &pool);
        assert!(disk.used_bytes() > 0, "a job closes the files");
        pool.run();
        assert!(disk.used_bytes() > 0);
        assert!(fetch(&reader, &pool, 2, 3).is_empty());
        assert_eq!(fetch(&reader, &pool, 3, 3), [4, 5]);
        // Release the follower's position while a read for that follower is still running.
        let wanted = CatchUpRead {
            id: MemberId(3),
            term: Term(1),
            previous: LogIndex(5),
            last: LogIndex(10),
            bytes_max: 150,
        };
        reader.fetch(wanted, &pool);
        reader.release(|_| false, &pool);
        pool.run();
        assert_eq!(disk.used_bytes(), 0);
    }

    #[test]
    fn positions_are_kept_for_a_limited_number_of_followers() {
        let (disk, reader) = reader();
        let pool = Pool::default();
        let ids = 2..2 + POSITIONS_MAX as u64;
        for id in ids.clone().chain([99]) {
            assert_eq!(fetch(&reader, &pool, id, 1), [2, 3]);
        }
        assert_eq!(
            fetch(&reader, &pool, 99, 3),
            [4, 5],
            "each read starts from the beginning"
        );
        remove_all(&disk);
        assert!(fetch(&reader, &pool, 99, 5).is_empty());
        for id in ids {
            assert_eq!(fetch(&reader, &pool, id, 3), [4, 5]);
        }
    }

    fn entries(term: u64, indexes: std::ops::RangeInclusive<u64>) -> Vec<wal::Entry> {
        indexes
            .map(|index| wal::Entry {
                kind: wal::EntryKind::Normal,
                term: Term(term),
                index: LogIndex(index),
                data: Bytes::from(vec![b'x'; 100]),
            })
            .collect()
    }

    /// Reads the entries of term 2 that follow index `previous`, up to entry 10 and limited to `bytes_max`. Checks that
    /// their indexes are `expected`.
    fn check(previous: u64, bytes_max: u64, expected: Option<std::ops::RangeInclusive<u64>>) {
        let disk = MemDisk::new().shared();
        let dir = Path::new("/wal");
        let mut wal = Wal::create(&disk, dir, b"").unwrap();
        // A leader of term 2 replaces the entries from 4 on.
        wal.save(None, &entries(1, 1..=6)).unwrap();
        wal.save(None, &entries(2, 4..=9)).unwrap();
        wal.save(None, &entries(2, 10..=12)).unwrap();
        let records = Records::open_from(&*disk, dir, LogIndex(previous)).unwrap();
        let wanted = CatchUpRead {
            id: MemberId(2),
            term: Term(2),
            previous: LogIndex(previous),
            last: LogIndex(10),
            bytes_max,
        };
        let position = Position {
            records,
            term: Term(2),
            index: LogIndex(previous),
        };
        let found = read(position, wanted).map(|(position, entries)| {
            assert!(entries.iter().all(|entry| entry.term == Term(2)));
            assert_eq!(entries.last().map(|entry| entry.index), Some(position.index));
            entries.iter().map(|entry| entry.index.0).collect::<Vec<_>>()
        });
        assert_eq!(found, expected.map(Iterator::collect));
    }

    #[test]
    fn only_entries_of_the_wanted_term_are_read() {
        check(4, 1 << 20, Some(5..=10));
        check(9, 1 << 20, Some(10..=10));
    }

    #[test]
    fn a_read_ends_at_the_byte_limit() {
        check(4, 150, Some(5..=6));
        check(4, 1, Some(5..=5));
    }

    #[test]
    fn a_gap_fails_the_read() {
        check(1, 1 << 20, None);
    }
}
