//! A database file in the format of [bbolt](https://github.com/etcd-io/bbolt), with buckets of sorted keys, snapshots
//! for readers and atomic commits. Both etcd and Mainstay keep their data in such a file.
//!
//! ```
//! use std::path::Path;
//!
//! use bbolt::{Batch, Db, Options, Wait};
//! use disk::mem::MemDisk;
//!
//! let disk = MemDisk::new().shared(); // or `RealDisk::shared()`
//! let db = Db::open(&disk, Path::new("/db"), Options::default())?;
//! let mut batch = Batch::new();
//! batch.create_bucket(b"colors");
//! batch.put(b"colors", "sky".into(), "blue".into());
//! db.commit(&batch)?; // durable when it returns
//!
//! let snapshot = db.snapshot(); // never changes
//! let mut batch = Batch::new();
//! batch.put(b"colors", "sky".into(), "grey".into());
//! db.commit(&batch)?;
//! assert_eq!(snapshot.get(b"colors", b"sky", Wait::Block)?.unwrap(), "blue");
//! # Ok::<(), bbolt::Error>(())
//! ```
//!
//! This is an independent implementation that can exchange files with bbolt in both directions. Unlike bbolt, it never
//! maps the file into memory. All I/O goes through `disk::Disk`, so a read can decline to wait for the device (see
//! [`Wait`]) and tests can simulate crashes. The crate starts no threads and reads no clock. The file format is
//! described in docs/reference/files.md.
//!
//! A good place to start reading is `db`, which owns the file. Reads go through `snapshot` and `cursor`, which get
//! their pages from `pager` and its `cache`. A commit builds new pages in `tree` and `node`, and allocates them from
//! `allocator`. `shrink` makes the file smaller while it is in use, `check` looks for damage, and `raw` lets tests
//! cause some.
//!
//! Throughout the crate, a *state* is the content of the file after one commit, numbered by its transaction ID (txid).
//! A *run* is a sequence of adjacent pages, such as a large page and its overflow pages.
//!
//! # How a commit works
//!
//! 1. [`Db::commit`] reads only the leaves that the [`Batch`] changes. It merges the changes into new leaves, and
//!    creates new branches above them up to a new root. No page of the current state is overwritten.
//! 2. It writes the new pages and syncs the file.
//! 3. It writes the meta page with the number `txid % 2`, which names the new root, and syncs again.
//!
//! The other meta page still describes the previous state, whose pages are all intact. A crash at any moment
//! therefore leaves either the old state or the new one.
//!
//! # When a page is reused
//!
//! A replaced page is reused only when no reader can reach it. Suppose that commit 3 writes a page and commit 6
//! replaces it, so that states 3, 4 and 5 contain the page. It becomes available to the first commit after commit 6
//! that finds no [`Snapshot`] of those three states.
//!
//! An older snapshot, here of state 2, can delay reuse as well. To save bookkeeping, commit 3 records which pages it
//! wrote only if it finds a snapshot older than state 2. Without that record, we have to assume that every earlier
//! state contains the page.
//!
//! # Damaged files
//!
//! Every page is validated when it is read. Invalid content leads to [`Error::Corrupt`], never to a panic, and never
//! to an allocation larger than the file.
//!
//! bbolt's format has no checksums, so we add our own where bbolt doesn't look (`seal`). Every read verifies them, and so
//! does a copy of the file (`audit`). A commit by another program voids them, until [`Protect`] has added them again.
//! [`Scrub`] looks for damage in pages that nobody reads.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod allocator;
mod audit;
mod batch;
mod buffers;
mod cache;
mod check;
mod compact;
mod cursor;
mod db;
mod error;
mod meta;
mod node;
mod open;
mod page;
mod pager;
mod protect;
pub mod raw;
mod reachable;
mod scrub;
mod seal;
mod shrink;
mod snapshot;
mod stream;
mod tree;
mod usage;

pub use batch::Batch;
pub use compact::compact;
pub use cursor::Cursor;
pub use db::{Commit, Db, Options};
pub use error::{Error, Violation};
pub use meta::is_meta_page;
pub use protect::Protect;
pub use scrub::Scrub;
pub use shrink::Shrink;
pub use snapshot::{Location, Snapshot, Wait};
pub use stream::Stream;
pub use usage::{BucketUsage, PageUsage};
