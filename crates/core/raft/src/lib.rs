//! The raft consensus algorithm, without I/O, clocks or threads, by the rules of etcd's raft.
//!
//! [`Raft`] is a plain struct that decides what one member of a cluster has to do. Events go in by method calls: time
//! passes ([`Raft::tick`]), a message arrives ([`Raft::step`]), a client wants to write ([`Raft::propose`]) or to read
//! ([`Raft::read_index`]). The work that follows from them comes out of [`Raft::poll`] as an [`Output`]. The crate
//! never opens a file or a socket, never reads a clock, and does not know what the entries mean.
//!
//! To read the implementation, start with the public methods in `core`. `step` dispatches incoming messages to the
//! rules in `election`, `replication` and `read_index`, and `membership` handles changes to the cluster. `log` holds
//! the entries that are in memory, and `progress` is what a leader knows about each follower.
//!
//! # The caller's duties
//!
//! After each batch of calls, call [`Raft::poll`] until it returns `None`. For each [`Output`], in the order in which
//! they came:
//!
//! 1. **Persist.** Write `snapshot`, then `entries`, then `hard_state` to the WAL. If `write` has a number, sync the
//!    WAL and report the number by [`Raft::persisted`]. Without a number no sync is needed.
//! 2. **Send** `messages` in their order. A message whose `after` is not 0 promises something that is in the WAL: it
//!    may leave only when the write with that number, and all writes before it, are synced. A message of kind
//!    [`MessageKind::Snapshot`] needs the caller to add the snapshot; report by [`Raft::report_snapshot`] whether it
//!    arrived.
//! 3. **Install** `snapshot` in the application, then call [`Raft::snapshot_installed`]. The installed state must not
//!    become durable before the write with the snapshot is synced, or the member could not restart from its WAL.
//! 4. **Apply** `committed` in order, each entry once. Pass each membership change to [`Raft::apply_conf_change`], then
//!    report progress by [`Raft::applied`]. Until [`Raft::durable_index`] has reached an entry, its effects must not
//!    become durable.
//! 5. **Serve** the reads in `read_states`, each as soon as its index is applied.
//!
//! Persisting, sending and applying may run at the same time, and the next outputs may be polled while earlier writes
//! are on their way to the disk. Keep the order within each of them, and the waits for the disk in steps 2 to 4.
//!
//! From time to time, call [`Raft::compact`] to free memory. If [`Raft::step`] or [`Raft::apply_conf_change`] returns a
//! [`Fatal`] error, stop the member. To restart it, pass what is in its WAL to [`Raft::new`] as [`Restored`].
//!
//! # Example
//!
//! A cluster of one voter that keeps its WAL in a `Vec`:
//!
//! ```
//! use bytes::Bytes;
//! use raft::{ConfState, Config, Entry, Raft, Restored};
//! use types::MemberId;
//!
//! /// Does what the core asks for, until there is nothing left to do.
//! fn work(raft: &mut Raft, wal: &mut Vec<Entry>, applied: &mut Vec<Bytes>) {
//!     while let Some(output) = raft.poll() {
//!         wal.extend(output.entries);
//!         if let Some(write) = output.write {
//!             // A real member syncs its WAL here.
//!             raft.persisted(write);
//!         }
//!         for entry in output.committed {
//!             applied.push(entry.data);
//!             raft.applied(entry.index);
//!         }
//!     }
//! }
//!
//! let conf_state = ConfState { voters: vec![MemberId(1)], ..ConfState::default() };
//! let mut raft = Raft::new(Config::new(MemberId(1), 7), Restored { conf_state, ..Restored::default() })?;
//! let (mut wal, mut applied) = (Vec::new(), Vec::new());
//!
//! raft.campaign();
//! work(&mut raft, &mut wal, &mut applied);
//! raft.propose(vec![Bytes::from("hello")])?;
//! work(&mut raft, &mut wal, &mut applied);
//!
//! // A leader begins its term with an empty entry.
//! assert_eq!(applied, ["", "hello"]);
//! assert_eq!(wal.len(), 2);
//! # Ok::<(), raft::Error>(())
//! ```
//!
//! # Differences from Go
//!
//! The rules are those of go.etcd.io/raft/v3 v3.7.0. `tests/oracle.rs` compares this core with v3.7.0 and v3.6.0 step
//! by step, `tests/interactions.rs` runs the Go module's own test scripts, and `cargo xtask mutants raft` checks that
//! the tests notice defects. The core differs where Go has a gap or trusts its peers:
//!
//! - A request for votes leaves only when the candidate's vote for itself is durable. etcd does the same around Go's
//!   core.
//! - Committed entries come out before this member's disk has them, if the disks of a quorum do.
//! - A write counts as durable as soon as its number is reported, even if a new term has begun since. Entries that were
//!   replaced in between do not count.
//! - A lone voter answers reads only after its first commit in the term, because the commit index on its disk may be
//!   old.
//! - A removed leader asks the last remaining voter before it answers a read.
//! - If a membership change makes the quorum smaller, reads that the new quorum has confirmed are answered at once, not
//!   with the next heartbeat.
//! - After a restart, applied entries count as committed, and the term is at least that of the last entry.
//! - A message that no correct member sends is rejected before it changes anything. A leader that contradicts committed
//!   entries is a fatal error; Go would acknowledge its entries.
//! - A follower that received a snapshot gets the entries that were written during the transfer from the leader's WAL
//!   ([`Raft::enable_catch_up_reads`]).
//! - A ConfChangeV2 or a joint configuration is a fatal error: no etcd writes one.
#![cfg_attr(test, allow(clippy::unwrap_used))]

#[macro_use]
mod invariant;

mod catch_up;
mod config;
mod core;
mod election;
mod error;
mod jitter;
mod log;
mod membership;
mod message;
mod output;
mod progress;
mod quorum;
mod read_index;
mod read_queue;
mod replication;
mod step;

pub use config::{Config, Restored};
pub use core::Raft;
pub use error::{Dropped, Error, Fatal};
pub use message::{
    ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, HardState, Message, MessageKind, Snapshot,
};
pub use output::{CatchUpRead, Outgoing, Output, PeerState, PeerStatus, ReadState, Role, SoftState, Status};
