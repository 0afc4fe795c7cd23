//! The Raft consensus algorithm as a pure state machine, compatible with etcd's implementation.
//!
//! [`Raft`] is a plain struct that decides what one member of a cluster has to do. You feed it events by calling
//! methods when time passes ([`Raft::tick`]), a message arrives ([`Raft::step`]), or a client wants to write
//! ([`Raft::propose`]) or read ([`Raft::read_index`]). [`Raft::poll`] then returns the resulting work as an [`Output`].
//!
//! The crate has no I/O, clocks or threads, and doesn't interpret the entries, so its behaviour is deterministic and
//! can be simulated. It follows the same rules as etcd's Go library because members of both kinds must work together in
//! one cluster.
//!
//! To read the implementation, start with the public methods in `core`. `step` dispatches incoming messages to the
//! rules in `election`, `replication` and `read_index`, and `membership` handles changes to the cluster. `log` holds
//! the entries that are in memory, `progress` tracks what a leader knows about each follower, and `catch_up` serves
//! lagging followers from the WAL. `early_election` replaces a dead leader without waiting for the timeout, and
//! `early_commit` lets a follower commit without waiting for the leader.
//!
//! # The caller's duties
//!
//! After each batch of calls, call [`Raft::poll`] until it returns `None`, and process the outputs in order:
//!
//! 1. **Persist.** Write `snapshot`, then `entries`, then `hard_state` to the WAL. If `write` is set, sync the WAL
//!    and pass that write number to [`Raft::persisted`]. Otherwise no sync is needed.
//! 2. **Send** `messages` in order. If a message's `after` isn't 0, hold it back until the write with that number
//!    and all earlier writes are synced, because it makes a promise about the WAL. For a
//!    [`MessageKind::Snapshot`] message, attach the snapshot and report the result with [`Raft::report_snapshot`].
//! 3. **Install** `snapshot` in the application, then call [`Raft::snapshot_installed`]. The installed state must
//!    not become durable before the snapshot's WAL write is synced, or the member couldn't restart from its WAL.
//! 4. **Apply** each entry in `committed` once, in order. Pass membership changes to [`Raft::apply_conf_change`],
//!    then report progress with [`Raft::applied`]. An entry's effects must not become durable until
//!    [`Raft::durable_index`] has reached it.
//! 5. **Serve** each read in `read_states` as soon as its index has been applied.
//!
//! Persisting, sending and applying may run concurrently, and you may poll again while earlier writes are still in
//! progress. Each of the three must stay in order, and must respect the waits for the disk in steps 2 to 4.
//!
//! Call [`Raft::compact`] from time to time to free memory. If [`Raft::step`] or [`Raft::apply_conf_change`] returns a
//! [`Fatal`] error, stop the member. To restart a member, pass the contents of its WAL to [`Raft::new`] as
//! [`Restored`].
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
//! - A vote request is only sent once the candidate's own vote is durable. etcd enforces this outside Go's core.
//! - Committed entries can be applied before they are on this member's disk, as long as a quorum has stored them.
//! - A write counts as durable as soon as its number is reported, even if a new term has begun since. Entries that were
//!   replaced in the meantime don't count.
//! - A lone voter only answers reads after its first commit in the term, because the commit index on its disk may be
//!   stale.
//! - A removed leader asks the last remaining voter before it answers a read.
//! - If a membership change shrinks the quorum, reads that the new quorum has confirmed are answered without waiting
//!   for the next heartbeat.
//! - After a restart, applied entries count as committed, and the term is at least the last entry's term.
//! - A message that no correct member would send is rejected before it changes anything. A leader that contradicts
//!   committed entries causes a fatal error, whereas Go would acknowledge its entries.
//! - After receiving a snapshot, a follower gets the entries written during the transfer from the leader's WAL
//!   ([`Raft::enable_catch_up_reads`]).
//! - A `ConfChangeV2` or a joint configuration is a fatal error, since etcd never writes either.
//!
//! # Shortcuts
//!
//! With [`Config::shortcuts`], which the server always sets, three kinds of message are left out:
//!
//! - The heartbeats for a follower's read, if that follower and the leader already form a quorum. With three voters,
//!   such a read takes two messages instead of six. `read_index` explains why this is safe.
//! - The heartbeats that a read would send to learners, whose answers don't count.
//! - The response to an append that only brings a new commit index for entries that were already acknowledged.
//!
//! Such members also commit early, so a follower's commit index can be ahead of its leader's. Only a read index is sure
//! to cover every entry that a member has applied. And while they have no leader, they refuse a vote request of an older
//! term instead of ignoring it.
#![cfg_attr(test, allow(clippy::unwrap_used))]

#[macro_use]
mod invariant;

mod catch_up;
mod config;
mod core;
mod early_commit;
mod early_election;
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
