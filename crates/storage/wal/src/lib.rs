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
//! The crate knows nothing of keys and revisions, starts no thread and reads no clock.
//!
//! Start with `wal`, which appends and syncs, and `open`, which recovers the log at startup with the help of `scan`.
//! `spare` preallocates the next segment and `purge` deletes old ones. `committed` reads a WAL that is still being
//! written, `salvage` reads a damaged one, and `snapfile` handles the `.snap` files.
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
//! A length of zero ends the content of a segment, because preallocated space reads as zero. One running CRC-32C
//! covers the `data` of all records since the WAL was created. Each segment begins with a record of type 4 that holds
//! the checksum at the end of the previous segment. docs/reference/files.md draws the whole format.
//!
//! # After a crash
//!
//! A write that a crash has interrupted leaves an incomplete record at the end of the last segment. [`Wal::open`]
//! removes it, as well as any bytes after a length of zero, and keeps a copy of the segment unless the disk is full.
//! Other defects are damage: they lead to an [`Error`] that names the file and the byte, and the file is left unchanged.

mod committed;
mod error;
mod inspect;
mod open;
mod purge;
mod record;
mod salvage;
mod scan;
mod segment_name;
pub mod snapfile;
mod spare;
mod wal;
mod wire;

pub use committed::CommittedReader;
pub use error::Error;
pub use inspect::{Summary, check, has_other_members, read, snapshot_record_before, valid_snapshot_records};
pub use open::Recovered;
pub use purge::{Segments, purge};
pub use record::{ConfState, Entry, EntryKind, HardState, Record, SnapshotRecord};
pub use salvage::{Salvaged, salvage};
pub use scan::{Located, Records, Tail};
pub use segment_name::{EXCHANGE_MARKER, JOIN_MARKER, awaits_join, exists};
pub use spare::{Spare, SpareJob};
pub use wal::{Saved, Wal};

/// The size from which on a segment is full, and to which a new one is preallocated. It is decimal, as in etcd
/// (server/storage/wal/wal.go SegmentSizeBytes).
pub const SEGMENT_BYTES: u64 = 64 * 1000 * 1000;
