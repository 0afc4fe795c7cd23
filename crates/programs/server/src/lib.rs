//! The server process: the sockets, threads and clock that turn the `member` crate into a running etcd-compatible
//! server.
//!
//! The `member` crate holds the logic of a cluster member, but opens no sockets and starts no threads. It consists of a
//! frontend, which handles client requests, and four stages (raft, WAL, apply and backend) that exchange messages. This
//! crate delivers those messages, decides which thread runs what, and speaks gRPC and HTTP the way etcd does.
//!
//! # Modules
//!
//! - `startup` runs once. Begin with `startup::run`, which leads from the command line to the exit code, and
//!   `startup::server`, which starts and stops all the parts.
//! - `requests` is the path of a request, from its connection through gRPC or HTTP to the member's frontend.
//! - `driver` runs the member's stages and their jobs on threads.
//! - `peers` connects the stages to the other members.
//! - `background` runs beside the member: backups, `--auto-cluster`, fencing, self-repair and the audit log.
//! - `metrics` collects what Prometheus scrapes.
//!
//! # Threads
//!
//! | threads | work | module |
//! |---|---|---|
//! | front threads, one per core | client connections, small reads and watches | `requests::accept`, `requests::front_thread` |
//! | `stage`, three | whichever of the WAL, apply and backend stages has work | `driver` |
//! | `timer` | Raft ticks, and waking the stages at their deadlines | `driver::timer` |
//! | `transport` | all peer connections | `peers::transport` |
//! | `read`, four | reads of pages that are not in memory | `driver::pool` |
//! | `long`, three | compaction, defragmentation and corruption checks | `driver::pool` |
//! | `large-read`, `password` | large reads (at low priority) and password hashing | `driver::pool` |
//! | `archiver`, `backup`, `backup-log` | scheduled backups and the log archive | `background::backups` |
//! | `observer`, `usage`, and the console's pools | the web console and its statistics | `requests::console`, `background::usage_host` |
//!
//! The raft stage has no thread of its own. It never blocks, so the thread that brings it a message runs it on the
//! spot.
//!
//! # Memory limits
//!
//! Most limits are enforced by the `member` crate, and the server adds two. It drops peer messages when 128 MiB of them
//! are waiting for the raft stage (`driver::peer_queue_budget`). It also gives each client connection a memory budget
//! (`requests::accept::thread`), and charges it for the buffers, headers and request messages that the frontend
//! never sees.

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
