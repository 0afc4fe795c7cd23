//! The contract between members and a *journal*: a log that an external database, the *engine*, orders and stores in
//! place of Raft and the WAL.
//!
//! The log is a sequence of [`Row`]s. Each holds one [`Batch`] of entries and lease renewals from one member, and is
//! linked to its predecessor by a hash chain. A member talks to the engine in [`Round`]s, which append at most one batch
//! and then read the rows that are new. After anything unexpected it sends a [`Resume`], which fences off its earlier
//! requests and checks that the engine still has everything that the member has seen.
//!
//! **A member applies only rows that it has read in a transaction of its own, whose synchronous commit has succeeded.**
//! A row can be visible long before a standby has it, but a standby always has a prefix of the primary's log. The
//! success of a later commit therefore proves that the row will survive a failover. docs/decisions/journal.md has the
//! whole argument.
//!
//! This crate has no I/O. [`Tables`] defines what each request does, and serves as the engine of the simulator. The
//! `journal` crate does the same on PostgreSQL, and the journal stage in `member` decides what to send.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod engine;
mod request;
mod row;
mod snapshot;
mod tables;
mod timing;

pub use engine::{Description, Engine, Error, ErrorKind, Founding, Located, Snapshot};
pub use request::{
    Append, Appended, Caller, CompactionHash, Confirmed, Expiries, Halt, MemberRow, Overview, Profile,
    Report, Request, Response, Resume, Round, Rows,
};
pub use row::{BATCH_BYTES_MAX, Batch, Damage, ENTRY_BYTES_MAX, Hash, Position, ROW_OVERHEAD_BYTES, Row};
pub use snapshot::{CHUNK_BYTES, Download, Upload};
pub use tables::{ID_BITS, Tables};
pub use timing::{OVERDUE_AFTER, retry_pause};
