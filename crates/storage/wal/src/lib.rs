//! The write-ahead log (WAL) and the snapshot files of a member, in etcd's formats.
//!
//! ```
//! use std::path::Path;
//!
//! use disk::mem::MemDisk;
//! use types::{LogIndex, MemberId, Term};
//! use wal::{Entry, EntryKind, HardState, SnapshotRecord, Wal};
//!
//! let disk = MemDisk::new().shared(); // or `RealDisk::shared()`
//! let dir = Path::new("/wal");
//! let state = HardState { term: Term(1), vote: MemberId(7), commit: LogIndex(0) };
//! let entry = Entry { kind: EntryKind::Normal, term: Term(1), index: LogIndex(1), data: "hello".into() };
//!
//! let mut wal = Wal::create(&disk, dir, b"IDs of the member and its cluster")?;
//! wal.save(Some(&state), &[entry.clone()])?; // durable when it returns
//! wal.close()?;
//!
//! let (_wal, recovered) = Wal::open(&disk, dir, &SnapshotRecord::default())?;
//! assert_eq!(recovered.entries, [entry]);
//! assert_eq!(recovered.hard_state, state);
//! # Ok::<(), wal::Error>(())
//! ```
//!
//! A member records raft entries and votes in the WAL before it acknowledges them, so that it can recover them after a
//! crash. Because the formats are etcd's, either program can continue a WAL that the other has written. Entry payloads
//! are opaque here: the crate knows nothing about keys or revisions. It also starts no threads and reads no clock, and
//! all I/O goes through `disk::Disk`, which lets tests simulate crashes and disk faults deterministically.
//!
//! A good place to start reading is `wal`, which appends and syncs, followed by `open`, which recovers the log at
//! startup. `scan` reads and verifies records, and `wire` encodes and decodes them. `spare` preallocates the next
//! segment, `zero_fill` prepares the blocks of the current segment, `purge` deletes old segments, and `scrub` finds
//! damaged ones and sets them aside. There are three read-only modules: `committed` for a WAL that is still
//! being written, `inspect` for queries and checks, and `salvage` for a damaged WAL. Finally, `snapfile` handles the
//! `.snap` files.
//!
//! # The format
//!
//! A WAL is a directory of segments. A segment is a sequence of frames, and a frame holds one record:
//!
//! ```text
//! byte 0  u64, little-endian: n in the low 56 bits; if there is padding, 0x80 | p in the top byte
//! byte 8  n bytes: walpb.Record { 1 type, 2 crc, 3 data }
//! 8 + n   p zero bytes, so that the next frame begins at a multiple of 8
//! ```
//!
//! Preallocated space reads as zeros, so a length of zero marks the end of a segment's content. The checksum in each
//! record is a running CRC-32C over the `data` of all records since the WAL was created. To carry it across files, each
//! segment begins with a record of type 4 that holds the checksum at the end of the previous segment. See
//! docs/reference/files.md for the complete format.
//!
//! # After a crash
//!
//! A crash in the middle of a write can leave an incomplete record (a torn write) at the end of the last segment.
//! [`Wal::open`] removes that record, as well as any stray bytes after the end of the content. Unless the disk is full,
//! it saves a copy of the segment first.
//!
//! Any other defect counts as damage. It is reported as an [`Error`] with the file name and byte offset, and the file
//! is left unchanged.
//!
//! The sectors of an unsynced write reach the disk in any order, so valid records after a hole don't prove damage. A
//! *sync point* does. It is a checksum record with an extra field that etcd ignores, and is only written when everything
//! before it has been synced. See [`Wal::enable_sync_points`].

mod committed;
mod error;
mod inspect;
mod open;
mod purge;
mod record;
mod reserve;
mod salvage;
mod scan;
mod scrub;
mod segment_name;
mod set_aside;
pub mod snapfile;
mod spare;
mod wal;
mod wire;
mod zero_fill;

pub use committed::CommittedReader;
pub use error::Error;
pub use inspect::{Summary, check, has_other_members, read, snapshot_record_before, valid_snapshot_records};
pub use open::Recovered;
pub use purge::{Segments, purge};
pub use record::{ConfState, Entry, EntryKind, HardState, Record, SnapshotRecord};
pub use reserve::Reserve;
pub use salvage::{Salvaged, salvage};
pub use scan::{Located, Records, Tail};
pub use scrub::{Scrub, Scrubbed};
pub use segment_name::{EXCHANGE_MARKER, JOIN_MARKER, awaits_join, broken_path, exists};
pub use spare::{Spare, SpareJob};
pub use wal::{Saved, Wal};

/// The size in bytes to which new segments are preallocated, and at which a segment counts as full. As in etcd, this is
/// 64 MB rather than 64 MiB (server/storage/wal/wal.go SegmentSizeBytes).
pub const SEGMENT_BYTES: u64 = 64 * 1000 * 1000;
