//! The server process: the sockets, threads and clock that turn the `member` crate into a running etcd-compatible
//! server.
//!
//! The `member` crate holds the logic of a cluster member, but opens no sockets and starts no threads. It consists of a
//! frontend, which handles client requests, and four stages (raft, WAL, apply and backend) that exchange messages. This
//! crate delivers those messages, decides which thread runs what, and speaks gRPC and HTTP the way etcd does.
//!
//! # Modules
//!
//! Start with `run`, which leads from the command line to the exit code, and `server`, which starts and stops all the
//! parts. `embedded` is the counterpart of `run` for a server inside another program. If the member has to discover or
//! join a cluster first, `bootstrap` contacts the other members. `root_user` can turn authentication on before the
//! first client is served.
//!
//! A client connection arrives in `accept`, and is then served by `grpc` or by `http` (the JSON gateway, health checks
//! and metrics). Both pass their calls to `front_thread`, which owns the member's frontend, or to `services` for locks
//! and elections. `driver` runs the member's stages, and `peers` connects them to the other members.
//!
//! The remaining modules attach other crates to the running member: `backups` takes scheduled backups, `console` and
//! `usage_host` run the web console and its statistics, and `metrics` collects what Prometheus scrapes.
//!
//! # Threads
//!
//! | threads | work | module |
//! |---|---|---|
//! | front threads, one per core | client connections, small reads and watches | `accept`, `front_thread` |
//! | `stage`, three | whichever of the WAL, apply and backend stages has work | `driver` |
//! | `timer` | Raft ticks, and waking the stages at their deadlines | `driver::timer` |
//! | `transport` | all peer connections | `peers` |
//! | `read`, four | reads of pages that are not in memory | `driver::pool` |
//! | `long`, three | compaction, defragmentation and corruption checks | `driver::pool` |
//! | `large-read`, `password` | large reads (at low priority) and password hashing | `driver::pool` |
//! | `archiver`, `backup`, `backup-log` | scheduled backups and the log archive | `backups` |
//! | `observer`, `usage`, and the console's pools | the web console and its statistics | `console`, `usage_host` |
//!
//! The raft stage has no thread of its own. It never blocks, so the thread that brings it a message runs it on the
//! spot.
//!
//! # Memory limits
//!
//! Most limits are enforced by the `member` crate, and the server adds two. It drops peer messages when 128 MiB of them
//! are waiting for the raft stage (`driver::peer_queue_budget`). It also gives each client connection a memory budget
//! (`accept::thread`), and charges it for the buffers, headers and request messages that the frontend never sees.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod background;
mod clock;
mod driver;
mod metrics;
mod peers;
mod requests;
mod startup;
#[cfg(test)]
mod tests;

pub use background::auto_cluster::HelmHook;
pub use startup::embedded::Embedded;
pub use startup::process_lookup::listener_on;
pub use startup::run::run;
