//! A state machine backed by an in-memory disk, for tests that apply entries one by one.

use std::path::Path;
use std::sync::Arc;

use api::etcdserverpb::InternalRaftRequest;
use api::raftpb;
use api::version::ReleaseLine;
use bytes::Bytes;
use prost::Message;
use state_machine::{Applied, Committed, EntryKind, Error, Machine, Options, Quota};
use types::{LogIndex, MemberId, Term};

/// The member and cluster IDs of a single-member etcd with default settings. The golden files were recorded with that
/// setup.
pub const MEMBER: MemberId = MemberId(0x8e9e_05c5_2164_694d);
pub const CLUSTER: u64 = 0xcdf8_1819_4e3a_8c32;
/// The term in which a new single member applies its first requests.
pub const TERM: Term = Term(2);

pub struct Rig {
    pub machine: Machine,
    pub index: LogIndex,
    db: bbolt::Db,
}

pub fn options(line: ReleaseLine) -> Options {
    Options {
        line,
        cluster_id: CLUSTER,
        member_id: MEMBER,
        quota: Quota::from_config(0),
        min_ttl: 2,
        checkpoint_persist: false,
        learners_max: 1,
        seed: None,
    }
}

fn new_db() -> bbolt::Db {
    let disk = disk::mem::MemDisk::new().shared();
    bbolt::Db::open(&disk, Path::new("/db"), bbolt::Options::default()).unwrap()
}

pub fn restore(db: &bbolt::Db, options: Options) -> Result<Machine, Error> {
    let (store, _) = mvcc::Store::open(db.clone(), mvcc::StoreOptions::default()).unwrap();
    let mut machine = Machine::restore(store, options)?;
    machine.publish();
    Ok(machine)
}

impl Rig {
    pub fn new(line: ReleaseLine) -> Rig {
        Rig::with(options(line))
    }

    pub fn with(options: Options) -> Rig {
        let db = new_db();
        let machine = restore(&db, options).unwrap();
        Rig {
            machine,
            index: LogIndex::ZERO,
            db,
        }
    }

    /// Restarts the machine. All applied entries are committed to the data file first.
    pub fn restart(mut self, options: Options) -> Result<Rig, Error> {
        self.commit();
        let Rig { machine, index, db } = self;
        drop(machine);
        Ok(Rig {
            machine: restore(&db, options)?,
            index,
            db,
        })
    }

    pub fn commit(&mut self) {
        while let Some(job) = self.machine.store().take_commit(true) {
            let done = job.run();
            assert!(done.is_ok());
            self.machine.store().committed(done).unwrap();
            if self.machine.store().pending().ops == 0 {
                break;
            }
        }
        self.machine.publish();
    }

    pub fn view(&mut self) -> Arc<mvcc::View> {
        self.machine.publish().view
    }

    /// The index of the next entry. An entry that failed was not applied, so the next one takes its index.
    pub fn next_index(&mut self) -> LogIndex {
        self.index.min(self.machine.store().consistent().0) + 1
    }

    pub fn entry(&mut self, kind: EntryKind, data: Bytes) -> Committed {
        self.index = self.next_index();
        Committed {
            index: self.index,
            term: TERM,
            kind,
            data,
        }
    }

    /// Encodes a request as it would be proposed, using the index of the next entry as its request ID.
    pub fn encode(&mut self, mut request: InternalRaftRequest) -> Bytes {
        request.header.get_or_insert_default().id = self.next_index().0;
        request.encode_to_vec().into()
    }

    pub fn apply(&mut self, request: InternalRaftRequest, waits: bool) -> Result<Applied, Error> {
        let data = self.encode(request);
        let entry = self.entry(EntryKind::Normal, data);
        self.machine.apply(&entry, |id| {
            assert_eq!(id, entry.index.0);
            waits
        })
    }

    pub fn apply_conf_change(&mut self, change: raftpb::ConfChange, waits: bool) -> Result<Applied, Error> {
        let entry = self.entry(EntryKind::ConfChange, change.encode_to_vec().into());
        self.machine.apply(&entry, |_| waits)
    }

    /// The rows of a bucket, including uncommitted ones. The key bucket is an exception: its rows only appear after a
    /// commit.
    pub fn rows(&mut self, bucket: &'static str) -> Vec<(Bytes, Bytes)> {
        self.machine.store().backend().scan(bucket).unwrap()
    }
}
