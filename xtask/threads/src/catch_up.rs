//! A concurrency test for the WAL read positions that a leader keeps for followers that are catching up.

use std::cell::RefCell;
use std::path::Path;
use std::thread::{self, JoinHandle};

use disk::Disk;
use disk::mem::MemDisk;
use raft::CatchUpRead;
use types::{LogIndex, MemberId, Term};
use wal::{EntryKind, Wal};

use crate::catch_up_reader::CatchUpReader;
use crate::message::ToRaft;
use crate::router::{Job, Router};

/// Runs each job on its own thread, and checks the entries that a job has read.
#[derive(Default)]
struct Threads(RefCell<Vec<JoinHandle<()>>>);

impl Router for Threads {
    fn to_raft(&self, ToRaft::CatchUpEntries(found): ToRaft) {
        let indexes: Vec<LogIndex> = found.entries.iter().map(|entry| entry.index).collect();
        assert_eq!(indexes, [found.wanted.previous + 1]);
    }

    fn job(&self, job: Job) {
        let thread = thread::spawn(move || job.0(&Threads::default()));
        self.0.borrow_mut().push(thread);
    }
}

/// Three WAL reads for a follower race with the release of its read position. Each read must find its entry, and no
/// file may stay open.
pub fn positions() {
    let (disk, dir) = (MemDisk::new(), Path::new("/wal"));
    let mut wal = Wal::create(&disk.shared(), dir, b"").unwrap();
    let entries = [1, 2, 3].map(LogIndex).map(|index| wal::Entry {
        kind: EntryKind::Normal,
        term: Term(1),
        index,
        data: "data".into(),
    });
    wal.save(None, &entries).unwrap();
    wal.close().unwrap();
    let (reader, threads) = (CatchUpReader::new(disk.shared(), dir.into()), Threads::default());
    for previous in [1, 2, 1].map(LogIndex) {
        let wanted = CatchUpRead {
            id: MemberId(2),
            term: Term(1),
            previous,
            last: LogIndex(3),
            bytes_max: 1,
        };
        reader.fetch(wanted, &threads);
    }
    reader.release(|_| false, &threads);
    for thread in threads.0.take() {
        thread.join().unwrap();
    }
    for file in disk.list(dir).unwrap() {
        disk.remove_file(&dir.join(file.name)).unwrap();
    }
    assert_eq!(disk.used_bytes(), 0, "a released position is open");
}
