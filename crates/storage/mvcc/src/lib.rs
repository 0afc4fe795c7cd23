//! A member's multi-version key-value store, which keeps every revision of every key until it is compacted. The data
//! file uses etcd's schema.
//!
//! ```
//! use std::path::Path;
//!
//! use disk::mem::MemDisk;
//! use mvcc::{RangeOptions, Record, Store, StoreOptions, Wait};
//! use types::{LeaseId, LogIndex, Term};
//!
//! let disk = MemDisk::new().shared(); // or `RealDisk::shared()`
//! let db = bbolt::Db::open(&disk, Path::new("/db"), bbolt::Options::default())?;
//! let (mut store, views) = Store::open(db, StoreOptions::default())?;
//!
//! // Apply the raft entry with index 1 and term 1.
//! let mut txn = store.begin();
//! txn.put(b"sky", b"blue", LeaseId::NONE);
//! txn.end();
//! store.set_consistent(LogIndex(1), Term(1));
//! store.publish(); // readers see the change now
//!
//! // Any thread can read. A view never changes.
//! let view = views.load();
//! let sky = RangeOptions { key: b"sky", ..RangeOptions::default() };
//! let found = view.range(&sky, Wait::Block)?;
//! assert_eq!(Record::decode(&found.kvs[0]).unwrap().value, b"blue");
//!
//! // Write the changes to the data file.
//! if let Some(job) = store.take_commit(false) {
//!     let done = job.run(); // can run on another thread
//!     store.committed(done)?;
//! }
//! # Ok::<(), mvcc::Error>(())
//! ```
//!
//! A single [`Store`] applies all changes. It keeps the key index and the newest revisions in memory, so a write never
//! has to wait for the data file. Readers work on an immutable [`View`] and take no locks.
//!
//! Making a change visible and making it durable are separate steps. *Publishing* creates a new view for readers, while
//! a *commit* writes the accumulated changes to the data file. Commits can lag behind, because after a crash the member
//! replays the missing entries from its WAL.
//!
//! The crate never opens a file, starts a thread or reads a clock. Slow work is returned as a job that the caller can
//! run on any thread: see [`CommitJob`], [`CompactionScan`], [`HashKv`] and [`struct@Hash`].
//!
//! To follow a write, read `store` and `txn`, and then `commit`. A read goes from `view` through `reader`, which finds
//! the key's revision in `index` and its value in `recent` or in the data file. `events` serves watchers, `compaction`
//! discards old revisions, and `restore` rebuilds the index at startup, with the help of a `checkpoint`. [`schema`]
//! describes the buckets of the data file.
//!
//! In these modules, a *pair* is an `mvccpb.KeyValue` as clients see it, and a *row* is an entry in a bucket of the
//! data file.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod backend;
mod checkpoint;
mod commit;
mod compaction;
mod error;
mod events;
mod hash;
mod index;
mod range;
mod reader;
mod recent;
mod record;
mod restore;
mod revision;
pub mod schema;
mod store;
mod txn;
mod view;

pub use backend::Backend;
pub use bbolt::Wait;
pub use checkpoint::{Checkpoint, CheckpointError, damage_marker, write_checkpoint};
pub use commit::{CommitDone, CommitJob};
pub use compaction::{CompactionDone, CompactionNext, CompactionScan};
pub use error::Error;
pub use events::{Event, EventBatch, EventKind, History, HistoryLimits};
pub use hash::{FileStatus, Hash, HashKv, KeyValueHash, hash_kv_of_file, status_of_file};
pub use index::common_len;
pub use index::{KeyIndex, KeyInfo, Size};
pub use range::{RangeOptions, RangeResult, SortOrder, SortTarget, after_prefix, covers};
pub use reader::Reader;
pub use record::{Record, strip_value};
pub use restore::{REVISION_MAX, verify_rows};
pub use revision::{Rev, RevKey};
pub use store::{Pending, Published, Store, StoreOptions};
pub use txn::{Deleted, OpCounts, Put, WriteTxn};
pub use view::{Extra, View, ViewSource};
